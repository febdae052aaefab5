"""The best constant prediction of a model that trains in JAX; see `constant_fit`."""

from __future__ import annotations

import operator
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
from .constant_fit import MAX_FITTED_ROWS, choose_fitted_arrays, count_affordable_evaluations, fit_constant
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
    spread: float = np.nan  # the standard deviation of its losses over the rows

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


def fit_constant_model(
    setup: ConditionedSetup, sample: Sample, trained: PyTree, statistics: Statistics | None, training_rows: float
) -> ConstantModel | None:
    """Fit the model, with its initial running `statistics`, to a sample of the targets. `trained` is the run's result.

    Return None for a loss without targets or derivatives, or if the fit would cost much beside `training_rows`.
    """
    constant_problem = setup.problem.with_mean_inputs()
    if constant_problem is None:
        return None
    constant_leaves = jax.tree.leaves(constant_problem.rows)
    input_index = int(np.argmin([len(leaf) for leaf in constant_leaves]))
    whitening = setup.variables.whitening
    start = setup.start
    if whitening is not None:
        start, trained = whitening(start), whitening(trained)
    candidates = [ConstantModel(start, statistics, input_index, constant_leaves[input_index])]

    first = constant_leaves[0]
    if input_index != 0 and first.ndim > 1 and jnp.issubdtype(first.dtype, jnp.floating):
        candidates.append(ConstantModel(start, statistics, 0, jnp.mean(first, axis=0, keepdims=True)))

    fits = []
    for candidate in candidates:
        fit = _fit_candidate(setup, sample, candidate, trained, training_rows)
        if fit is None:
            break
        fits.append(fit)
    _, model = max(fits, key=operator.itemgetter(0), default=(None, None))
    return model


def _fit_candidate(
    setup: ConditionedSetup, sample: Sample, model: ConstantModel, trained: PyTree, training_rows: float
) -> tuple[float, ConstantModel] | None:
    """Fit a model for one choice of the inputs. Return its loss on the sample, and the fitted model."""
    batch = _draw_constant_batch(sample.pooled_batch, model)
    problem = model.with_own_variables(setup.problem)
    leaves, structure = jax.tree.flatten(model.z)
    indices = choose_fitted_arrays([leaf.shape for leaf in leaves])

    def build_model(arrays: list[np.ndarray]) -> PyTree:
        replacements = dict(zip(indices, arrays, strict=True))
        return jax.tree.unflatten(structure, [replacements.get(i, leaf) for i, leaf in enumerate(leaves)])

    has_targets = False  # An autoencoder has none, and so the same loss in all rows.

    def value_and_gradient(arrays: list[np.ndarray]) -> tuple[float, list[np.ndarray]]:
        nonlocal has_targets
        (value, losses), gradient = jax.device_get(_differentiate(problem, build_model(arrays), batch))
        has_targets |= not np.allclose(losses, losses[0], atol=0)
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
    if not (fitted and has_targets):
        return None
    (value, losses), _ = jax.device_get(_differentiate(problem, build_model(fitted), batch))
    return float(value), model._replace(z=build_model(fitted), spread=float(np.std(losses)))


def _draw_constant_batch(pooled: Batch, model: ConstantModel) -> Batch:
    """Draw some of the pooled rows, and give them the model's input."""
    indices = np.random.default_rng(0).permutation(len(pooled.weights))[:MAX_FITTED_ROWS]
    leaves, structure = jax.tree.flatten(take_rows(pooled.rows, indices))
    leaves[model.input_index] = np.repeat(np.asarray(model.input_row), len(indices), axis=0)
    weights = pooled.weights[indices]
    return Batch(jax.tree.unflatten(structure, leaves), weights / weights.sum())


@jit_adaptive_effort
@optimized_for_cpu
def _differentiate(problem: Clients, z: PyTree, batch: Batch) -> tuple[tuple[Array, Array], PyTree]:
    """Return the mean loss with the rows' losses, and its gradient."""

    def mean_loss(z: PyTree) -> tuple[Array, Array]:
        losses = problem.losses(z, batch.rows)
        return jnp.sum(batch.weights * losses), losses

    return jax.value_and_grad(mean_loss, has_aux=True)(z)
