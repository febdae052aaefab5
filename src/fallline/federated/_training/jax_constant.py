"""The best constant prediction of a model that trains in JAX; see `constant_fit`."""

from __future__ import annotations

from typing import NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.compilation.compiling import jit_adaptive_effort
from ...core.objectives.model_state import Statistics
from ...core.tracing._cpu_rewrites import optimized_for_cpu
from ...distributed.cluster.sharded import Batch
from .._modules.loss import LARGE_MODEL_PARAMETERS
from ..clients import Clients, take_rows
from ..conditioning import NO_DERIVATIVE_ERRORS, ConditionedSetup, Sample
from .constant_fit import (
    MAX_FITTED_ROWS,
    ROUNDING,
    TRIED_INPUTS,
    choose_fitted_arrays,
    count_affordable_evaluations,
    fit_constant,
    is_discrete,
    list_input_indices,
)
from .variables import Changed, Variables


class ConstantModel(NamedTuple):
    """A model z which always gets `input_row` as the data's array `input_index`.

    z is in the variables of the steps, but is not whitened. Whitening can magnify rounding errors along directions in
    which the loss is constant, such as a shift of all logits, and these errors would stall the fit's line search.
    """

    z: PyTree
    statistics: Statistics | None
    input_index: int
    input_row: Array
    loss: float = np.nan  # on a sample of the training rows
    spread: float = np.nan  # the standard deviation of its losses over these

    def replace_inputs(self, problem: Clients) -> Clients:
        """Return the problem with the model's input in all rows, for which an array of one row stands."""
        return eqx.tree_at(lambda p: jax.tree.leaves(p.rows)[self.input_index], problem, self.input_row)

    def with_own_variables(self, problem: Clients) -> Clients:
        """Return the problem in the model's variables, and with its running statistics."""
        if isinstance(problem.rebuild, Changed):
            unwhitened = Variables(problem.rebuild.variables.standardization)
            problem = eqx.tree_at(lambda p: p.rebuild.variables, problem, unwhitened)
        return cast(Clients, problem.in_mode(statistics=self.statistics))

    def pose(self, problem: Clients) -> Clients:
        """Return the problem whose value at z is the loss of the constant prediction."""
        return self.with_own_variables(self.replace_inputs(problem))


def find_constant_models(
    setup: ConditionedSetup, sample: Sample, trained: PyTree, statistics: Statistics | None, training_rows: float
) -> list[ConstantModel]:
    """Return the constant predictions that the run's result `trained` must beat, a fitted one first.

    `statistics` are the initial running statistics. The list is empty for a loss without targets.
    """
    columns = [np.asarray(leaf) for leaf in jax.tree.leaves(sample.pooled_batch.rows)]
    whitening = setup.variables.whitening
    start, unwhitened = (z if whitening is None else whitening(z) for z in (setup.start, trained))

    def describe(model: ConstantModel) -> ConstantModel:
        batch = _draw_constant_batch(sample.pooled_batch, model)
        losses = np.asarray(_compute_losses(model.with_own_variables(setup.problem), model.z, batch))
        return model._replace(loss=float(np.asarray(batch.weights) @ losses), spread=float(np.std(losses)))

    def list_constants(index: int) -> list[ConstantModel]:
        inputs = np.asarray(jax.tree.leaves(setup.problem.rows)[index])
        mean_row = inputs[:1] if is_discrete(inputs) else inputs.mean(0, np.float64, keepdims=True).astype(inputs.dtype)
        initial = ConstantModel(start, statistics, index, jax.device_put(mean_row))
        fitted = _fit_candidate(setup, sample, initial, unwhitened, training_rows)
        constants = [] if fitted is None else [fitted]
        if fitted is None or is_discrete(inputs):
            trained_statistics = None if statistics is None else setup.problem.statistics(trained)
            rows = np.random.default_rng(0).permutation(len(inputs))[:TRIED_INPUTS]
            tried = [ConstantModel(unwhitened, trained_statistics, index, jax.device_put(inputs[[i]])) for i in rows]
            constants.append(min(map(describe, [initial, *tried]), key=lambda model: model.loss))
        return constants

    candidates = map(list_constants, list_input_indices(columns))
    constants = max(candidates, key=lambda models: min(model.loss for model in models), default=[])

    # An autoencoder has no targets, and so the same loss in all rows.
    return constants if any(model.spread > ROUNDING * abs(model.loss) for model in constants) else []


def _fit_candidate(
    setup: ConditionedSetup, sample: Sample, model: ConstantModel, trained: PyTree, training_rows: float
) -> ConstantModel | None:
    """Fit a model for one choice of the inputs. Return None without derivatives, or if the fit would cost much."""
    batch = _draw_constant_batch(sample.pooled_batch, model)
    problem = model.with_own_variables(setup.problem)
    leaves, structure = jax.tree.flatten(model.z)
    indices = choose_fitted_arrays([leaf.shape for leaf in leaves])

    def build_model(arrays: list[np.ndarray]) -> PyTree:
        replacements = dict(zip(indices, arrays, strict=True))
        return jax.tree.unflatten(structure, [replacements.get(i, leaf) for i, leaf in enumerate(leaves)])

    def value_and_gradient(arrays: list[np.ndarray]) -> tuple[float, list[np.ndarray]]:
        (value, _), gradient = jax.device_get(_differentiate(problem, build_model(arrays), batch))
        gradient_leaves = jax.tree.leaves(gradient)
        return float(value), [gradient_leaves[i] for i in indices]

    is_large = trees.flat_size(setup.start) >= LARGE_MODEL_PARAMETERS
    max_evaluations = count_affordable_evaluations(training_rows / len(batch.weights), is_large=is_large)
    initial_arrays, trained_arrays = (
        [np.asarray(parts[i]) for i in indices] for parts in (leaves, jax.tree.leaves(trained))
    )
    try:
        fitted = fit_constant(value_and_gradient, initial_arrays, trained_arrays, max_evaluations, is_large=is_large)
    except NO_DERIVATIVE_ERRORS:
        return None
    if fitted is None:
        return None
    (value, losses), _ = jax.device_get(_differentiate(problem, build_model(fitted), batch))
    return model._replace(z=build_model(fitted), loss=float(value), spread=float(np.std(losses)))


def _draw_constant_batch(pooled: Batch, model: ConstantModel) -> Batch:
    """Draw some of the pooled rows, and give them the model's input."""
    indices = np.random.default_rng(0).permutation(len(pooled.weights))[:MAX_FITTED_ROWS]
    leaves, structure = jax.tree.flatten(take_rows(pooled.rows, indices))
    leaves[model.input_index] = np.repeat(np.asarray(model.input_row), len(indices), axis=0)
    weights = pooled.weights[indices]
    return Batch(jax.tree.unflatten(structure, leaves), weights / weights.sum())


@jit_adaptive_effort
@optimized_for_cpu
def _compute_losses(problem: Clients, z: PyTree, batch: Batch) -> Array:
    return problem.losses(z, batch.rows)


@jit_adaptive_effort
@optimized_for_cpu
def _differentiate(problem: Clients, z: PyTree, batch: Batch) -> tuple[tuple[Array, Array], PyTree]:
    """Return the mean loss with the rows' losses, and its gradient."""

    def mean_loss(z: PyTree) -> tuple[Array, Array]:
        losses = problem.losses(z, batch.rows)
        return jnp.sum(batch.weights * losses), losses

    return jax.value_and_grad(mean_loss, has_aux=True)(z)
