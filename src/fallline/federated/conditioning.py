"""Defaults that suit the data: before the first round, `train` measures a change of variables and a step size.

1. If the inputs of the model's first layer are far from standardized, the method steps in the weights that this layer
   would have for standardized ones.
2. A model of at most one layer and 200 parameters is whitened as a whole, if it is badly conditioned or badly scaled:
   by the gradients of its examples, and then by its Hessian. Without derivatives, differences take their place.
3. The step size is cut to 1/L, where L is the largest curvature among the clients. A network of 10,000 or more
   parameters takes a longer one, up to 4 times the default, if short trials of SGD show that this trains faster.
   For a PyTorch module, `double_squeeze` and `topk_sparsified`, the default is cut if SGD blows up with it.

Each stage leaves alone what suits the paper's step size. All read sums over at most 4,096 rows of the clients, which is
why a private method measures nothing.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from typing import NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, Float, PyTree

from ..core.algorithms.solver import Solver
from ..core.arrays import trees
from ..core.compilation.compiling import jit_run_once
from ..core.errors import InputError
from ..core.objectives import model_state
from ..core.objectives._row_blocks import row_count
from ..core.results.calls import Calls
from ..core.tracing._cpu_rewrites import optimized_for_cpu
from ..core.tracing.layer_inputs import Layer, layer_inputs
from ..distributed._measured_round import MeasuredRound
from ..distributed._numerics.example_gradients import (
    MAX_DENSE_PARAMETERS,
    compute_row_differences,
    example_gradients,
    find_whitening_matrix,
)
from ..distributed.cluster.sharded import Batch
from ..distributed.protocol.method import Method
from ..parts._power_iteration import power_iteration
from ..parts.tuning._step_trial import MIN_WIDE_NETWORK_PARAMETERS, find_stable_step_size, step_size_by_trial
from ._modules.jax_callback import TorchLoss
from ._training.variables import Changed, StandardLayer, Variables, Whitened
from .clients import Clients, find_model_layers, take_rows

__all__ = [
    "NO_DERIVATIVE_ERRORS",
    "ConditionedSetup",
    "Sample",
    "condition_problem",
    "draw_row_sample",
    "find_whitening_basis",
    "is_small_model",
]

NO_DERIVATIVE_ERRORS = (NotImplementedError, TypeError, ValueError)  # what JAX raises for a callback or a custom rule

# The sample is small enough to be cheap, and has enough rows of each of its clients to show their curvature.
_MAX_SAMPLE_ROWS = 4096
_MAX_SAMPLE_ENTRIES = 2**20
_MIN_ROWS_PER_CLIENT = 64

# The default step size suits scales in this range, and mean inputs up to so many standard deviations.
_MIN_SCALE = 0.1
_MAX_SCALE = 5.0
_MAX_OFFSET = 3.0

# From these ratios of the largest to the smallest scale on, a change of variables pays.
_MAX_INPUT_RANGE_RATIO = 30.0
_MAX_STEP_LENGTH_RATIO = 5.0

_MAX_STANDARDIZED_INPUT = 6  # the scale of an input is raised so that its rare values do not become huge
_POWER_ITERATIONS = 12  # enough for the largest curvature to about a digit
_DIFFERENCE_STEP = 0.1  # in units of the whitened variables


class Sample(NamedTuple):
    """The same number of rows from each of some clients, shape (clients, rows, …), and the fraction of each client.

    The weights of a client's rows sum to 1; rows that only fill up have 0.
    """

    batches: Batch
    client_weights: Float[np.ndarray, " clients"]

    @property
    def pooled_batch(self) -> Batch:
        """All its rows as one batch."""
        rows, weights, _ = self.batches
        is_real = weights > 0  # and not padding
        pooled_weights = weights * self.client_weights[:, None].astype(weights.dtype)
        return Batch(take_rows(rows, is_real), pooled_weights[is_real])


def draw_row_sample(problem: Clients, dtype: DTypeLike) -> Sample:
    """Draw a reproducible sample of rows from the clients who have a positive weight.

    Small data are taken whole. The sampled arrays have the axes (clients, rows, …). The weights of each client's rows
    sum to 1, and so do the weights of the sampled clients.
    """
    rng = np.random.default_rng(0)
    candidates = np.flatnonzero(problem.weights)
    entries_per_row = sum(array.size // len(array) for array in jax.tree.leaves(problem.rows))

    max_total_rows = int(np.clip(_MAX_SAMPLE_ENTRIES // entries_per_row, _MIN_ROWS_PER_CLIENT, _MAX_SAMPLE_ROWS))

    # Divide the allowed rows evenly among the clients, but give each enough for an estimate of its curvature.
    rows_per_client = min(problem.largest, max(_MIN_ROWS_PER_CLIENT, max_total_rows // len(candidates)))

    chosen_clients = np.sort(rng.permutation(candidates)[: max_total_rows // rows_per_client])

    # `problem.data` has each client's offset and length within `problem.rows`.
    all_first_rows, all_sizes = problem.data
    first_rows = np.asarray(all_first_rows)[chosen_clients]
    sizes = np.asarray(all_sizes)[chosen_clients]

    def draw_offsets(size: int) -> np.ndarray:
        """Draw distinct rows of a client of this size, and repeat them if the client has too few."""
        distinct_offsets = np.sort(rng.permutation(size)[:rows_per_client])
        return np.resize(distinct_offsets, rows_per_client)

    indices = first_rows[:, None] + np.array([draw_offsets(size) for size in sizes])
    rows = jax.tree.map(lambda array: np.asarray(array)[indices], problem.rows)

    # Repeated rows get the weight 0.
    is_distinct = np.arange(rows_per_client) < sizes[:, None]
    row_weights = is_distinct / np.minimum(sizes, rows_per_client)[:, None]
    stacked_batch = Batch(rows, cast(Array, row_weights.astype(dtype)))
    client_weights = np.asarray(problem.weights, np.float64)[chosen_clients]
    return Sample(stacked_batch, client_weights / client_weights.sum())


class ConditionedSetup(NamedTuple):
    """Problem and start in the variables z, the method with its measured step size, and the calls that this took."""

    problem: Clients
    start: PyTree
    method: Solver
    variables: Variables
    calls: Calls
    remarks: tuple[str, ...]


def condition_problem(
    problem: Clients,
    x: PyTree,
    method: Solver,
    sample: Sample,
    *,
    stored_step_size: float | None = None,
) -> ConditionedSetup:
    """Choose a change of variables and a step size from a sample of the data, unless the user has fixed them.

    A choice is skipped if it needs derivatives that JAX cannot compute.

    `stored_step_size` is the step size in the run's checkpoint, if there is one.

    Return the problem and the start in the new variables, together with the adapted method.
    """
    setup = ConditionedSetup(problem, start=x, method=method, variables=Variables(), calls=Calls(), remarks=())
    if isinstance(method, MeasuredRound):
        return _stabilize_step_size(setup, method, sample, stored_step_size)
    if not isinstance(method, Method):  # Only the federated methods, a subclass of `Solver`, can be adapted.
        return setup
    is_torch = isinstance(problem.loss, TorchLoss)

    has_batch_normalization = model_state.has_running_statistics(problem.rebuild)
    may_change_variables = not (is_torch or has_batch_normalization)

    user_left_variables_open = method.tunable == "variables"

    earlier_variables = method.inherited_variables()
    if earlier_variables is not None:
        # The method continues an earlier training, so it must use that training's change of variables. The start is
        # always converted to these variables, so that it remains the same model.
        setup = _standardize(setup, earlier_variables, sample, may_skip_conversion=False)
    elif user_left_variables_open and may_change_variables:
        setup = _choose_variables(setup, method, sample)

    # Tune the step size only if the method still has a default one. A user's choice makes that default None.
    if method.differentiates and method.default_step_size is not None:
        if is_torch:
            return _stabilize_step_size(setup, method, sample, stored_step_size)
        with contextlib.suppress(*NO_DERIVATIVE_ERRORS):
            setup = _choose_step_size(setup, method, sample, stored_step_size)
    return setup


def _choose_variables(setup: ConditionedSetup, method: Method, sample: Sample) -> ConditionedSetup:
    """Standardize the inputs of the model's first layer, and then whiten the parameters of a small model."""
    original_problem = setup.problem
    x = setup.start
    if len(_find_layers(original_problem, x)) >= method.least_layers:
        standard_layer = _measure_first_layer(original_problem, x, method, sample)
        setup = _standardize(setup, Variables(standard_layer), sample, may_skip_conversion=True)
    if not method.needs_layers and is_small_model(original_problem, x, sample):
        with contextlib.suppress(*NO_DERIVATIVE_ERRORS):
            setup = _whiten(setup, method, sample)
    return setup


def is_small_model(problem: Clients, x: PyTree, sample: Sample) -> bool:
    """Return whether the model x is small enough to estimate a dense preconditioner from the sample.

    Such a model is a JAX model in float32 or float64, with at most one layer and without running statistics. The sample
    must have at least two rows for each parameter.
    """
    has_supported_dtypes = all(array.dtype in (np.float32, np.float64) for array in jax.tree.leaves(x))
    if not has_supported_dtypes:
        return False
    if model_state.has_running_statistics(problem.rebuild) or isinstance(problem.loss, TorchLoss):
        return False
    sample_rows = int(np.count_nonzero(sample.batches.weights))
    max_parameters = min(MAX_DENSE_PARAMETERS, sample_rows // 2)
    return trees.flat_size(x) <= max_parameters and len(_find_layers(problem, x)) <= 1


def _find_layers(problem: Clients, x: PyTree) -> list[Layer]:
    """Find the model's dense and convolutional layers; there may be none."""
    try:
        return find_model_layers(problem, x)
    except InputError:
        return []


def _change_variables(setup: ConditionedSetup, variables: Variables, start: PyTree) -> ConditionedSetup:
    """Pose the problem in these variables, which replace any earlier ones, with a start that is given in them."""
    rebuild = setup.problem.rebuild
    if isinstance(rebuild, Changed):
        rebuild = rebuild.rebuild
    problem = eqx.tree_at(lambda p: p.rebuild, setup.problem, Changed(rebuild, variables))
    return setup._replace(problem=problem, start=start, variables=variables)


# ---- the first layer


@jit_run_once
def _first_layer_inputs(problem: Clients, x: PyTree, rows: PyTree) -> Float[Array, "places inputs"]:
    _, inputs = layer_inputs(lambda x, rows: problem.without_blocks().losses(x, rows), x, rows)
    return inputs[0]


def _is_scale_free(method: Method) -> bool:
    """Whether the method finds its own step size, so that a factor common to all variables means nothing to it."""
    return method.default_step_size is None


def _measure_first_layer(problem: Clients, x: PyTree, method: Method, sample: Sample) -> StandardLayer | None:
    """Find the center and the scale that standardize each input of the model's first layer.

    Return None if the inputs are already well scaled, or if they are constant, complex or not finite.
    """
    layer = _find_layers(problem, x)[0]
    has_bias = layer.bias_index is not None
    dtype = trees.real_dtype(x)
    inputs_with_ones = np.asarray(_first_layer_inputs(problem, x, sample.pooled_batch.rows))
    if np.iscomplexobj(inputs_with_ones) or not np.isfinite(inputs_with_ones).all():
        return None

    # With a bias, the last column consists of ones. Only a layer with a bias can absorb a shift of its inputs.
    inputs = (inputs_with_ones[:, :-1] if has_bias else inputs_with_ones).astype(np.float64)
    center = inputs.mean(axis=0) * has_bias  # 0 without a bias
    max_deviation = np.abs(inputs - center).max(axis=0)
    varies = max_deviation > 4 * np.finfo(dtype).eps * np.abs(center)  # A few rounding errors do not count.
    if not varies.any():
        return None

    # The scale is the root mean square deviation. That is tiny for an input that is almost always 0, so a floor keeps
    # every standardized value within ±`_MAX_STANDARDIZED_INPUT`.
    rms_deviation = np.sqrt(np.mean((inputs - center) ** 2, axis=0))
    scale_if_varying = np.maximum(rms_deviation, max_deviation / _MAX_STANDARDIZED_INPUT)
    scale_if_constant = np.maximum(np.abs(center), 1)
    scale = np.where(varies, scale_if_varying, scale_if_constant)

    # Leave the inputs alone if they have similar ranges, a moderate size, and means near 0. The size does not matter to
    # a scale-free method, which finds its own step size.
    are_uneven = max_deviation.max() > _MAX_INPUT_RANGE_RATIO * max_deviation[varies].min()
    have_usual_size = _is_scale_free(method) or _MIN_SCALE < scale[varies].max() < _MAX_SCALE
    are_centered = np.all(np.abs(center) <= _MAX_OFFSET * np.where(varies, scale, 1))
    if have_usual_size and are_centered and not are_uneven:
        return None
    return StandardLayer(layer, center.astype(dtype), scale.astype(dtype))


@jit_run_once
def _batch_loss(problem: Clients, x: PyTree, batch: Batch) -> Float[Array, ""]:
    return jnp.sum(batch.weights * problem.losses(x, batch.rows))


def _standardize(
    setup: ConditionedSetup, variables: Variables, sample: Sample, *, may_skip_conversion: bool
) -> ConditionedSetup:
    """Change to variables in which the first layer has standardized inputs.

    The initial weights are converted, so that the model computes the same function as before. But random initial
    weights are already meant for standardized inputs. With `may_skip_conversion`, such weights keep their values. They
    are recognized by their loss on the `sample` of the data.

    The setup is returned unchanged if `variables` has no standardization.
    """
    # The standardization maps the new variables to the model's parameters, so its inverse converts x.
    if variables.standardization is None:
        return setup

    x = setup.start
    converted_x = variables.standardization.inverse(x)  # the same model as x
    new_setup = _change_variables(setup, variables, converted_x)
    remark = "the steps are those for standardized inputs of the first layer"

    # Weights that are all zero are no random initialization, so they are always converted.
    has_nonzero_weights = np.any(jax.tree.leaves(x)[variables.standardization.layer.weights_index])
    if may_skip_conversion and has_nonzero_weights:
        new_setup = new_setup._replace(calls=new_setup.calls + Calls(value=2))  # for comparing two losses
        if _looks_untrained(new_setup.problem, x, converted_x, sample):
            new_setup = new_setup._replace(start=x)
            remark += ", and x0 is read as weights for standardized inputs"
    return new_setup._replace(remarks=(*new_setup.remarks, remark))


def _looks_untrained(problem: Clients, x: PyTree, converted_x: PyTree, sample: Sample) -> bool:
    """Return whether the initial weights x can be used as they are in a `problem` with standardized inputs.

    `converted_x` computes on the standardized inputs what x computes on the original ones. The weights count as
    pretrained, and must be converted, if that lowers the loss by more than a fifth.
    """
    converted_loss = float(_batch_loss(problem, converted_x, sample.pooled_batch))
    unconverted_loss = float(_batch_loss(problem, x, sample.pooled_batch))
    is_pretrained = converted_loss < unconverted_loss - abs(unconverted_loss) / 5
    return bool(np.isfinite(unconverted_loss)) and not is_pretrained


# ---- a small model


def find_whitening_basis(
    problem: Clients, x: PyTree, batch: Batch, differentiates: bool
) -> tuple[Float[np.ndarray, "d d"], Float[np.ndarray, " d"], float, Calls] | None:
    """Find a basis of the parameter space in which the examples' gradients are uncorrelated and equally large.

    To first order, a step by one basis vector changes the examples' losses by about their root mean square. If the
    method `differentiates`, the gradients are exact. Otherwise central differences estimate them.

    **Returns:** the basis vectors as columns, the derivatives of the mean loss along them, the root mean square of the
    losses, and the oracle calls. None where the losses are 0, flat or not finite.
    """
    if not differentiates:
        return _find_whitening_basis_by_differences(problem, x, batch)

    losses, gradients = example_gradients(problem, x, batch.rows)
    coordinate_axes = np.eye(trees.flat_size(x))
    whitening = _whiten_directions(coordinate_axes, losses, gradients, batch, trees.real_dtype(x))
    return None if whitening is None else (*whitening, Calls(gradient=1))


def _find_whitening_basis_by_differences(
    problem: Clients, x: PyTree, batch: Batch
) -> tuple[np.ndarray, np.ndarray, float, Calls] | None:
    """Estimate a basis that whitens the examples' gradients, from two passes of central differences.

    The first pass starts from a rough basis along the coordinate axes. The second pass refines the first pass's basis.

    Return the basis vectors as columns, the derivatives of the mean loss along them, the root mean square of the
    losses, and the oracle calls. Return None if the losses are 0, flat or not finite.
    """
    dtype = trees.real_dtype(x)

    def refine(basis: np.ndarray) -> tuple[np.ndarray, np.ndarray, float] | None:
        """Estimate the examples' derivatives along the basis vectors, and compute a better basis from them."""
        steps = _DIFFERENCE_STEP * basis
        losses, differences = compute_row_differences(problem, x, batch.rows, steps.astype(dtype))
        return _whiten_directions(steps, losses, differences, batch, dtype)

    # The rough basis vectors are a fraction of the parameters' magnitudes. As for any basis, `refine` then steps by a
    # fraction of each vector.
    magnitudes = np.maximum(np.abs(np.asarray(trees.flatten(x))), 1)
    first_pass = refine(np.diag(_DIFFERENCE_STEP * magnitudes))
    if first_pass is None:
        return None
    first_basis, _, _ = first_pass
    second_pass = refine(first_basis)

    values_per_pass = 2 * trees.flat_size(x) + 1
    return None if second_pass is None else (*second_pass, Calls(value=2 * values_per_pass))


def _whiten_directions(
    directions: np.ndarray, losses: Array | np.ndarray, derivatives: Array | np.ndarray, batch: Batch, dtype: np.dtype
) -> tuple[np.ndarray, np.ndarray, float] | None:
    """Combine the columns of `directions` into a basis along which the examples' derivatives are uncorrelated.

    `losses` has an entry for each example of the batch. `derivatives` has a row for each example, and a column for each
    direction. `dtype` is the precision in which they were computed.

    Return the basis, the derivatives of the mean loss along its columns, and the root mean square of the losses.
    Return None if the losses are 0, flat or not finite.
    """
    weights = np.asarray(batch.weights, np.float64)
    derivatives = np.asarray(derivatives, np.float64)
    rms_loss = float(np.sqrt(weights @ np.asarray(losses, np.float64) ** 2))
    is_usable = 0 < rms_loss < np.inf and np.isfinite(derivatives).all() and derivatives.any()
    if not is_usable:
        return None

    transform = rms_loss * find_whitening_matrix(np.sqrt(weights)[:, None] * derivatives, dtype)
    return directions @ transform, weights @ derivatives @ transform, rms_loss


def _make_hessian_product(problem: Clients, x: PyTree, batch: Batch) -> Callable[[Array], Array]:
    """Return the function v ↦ Hv. It takes two reverse passes, which custom derivatives allow too."""

    def flat_gradient(v: Array) -> Array:
        _, gradient = problem.local_gradient(trees.unflatten(v, x), batch)
        return trees.flatten(gradient)

    _, pullback = jax.vjp(flat_gradient, trees.flatten(x))
    return lambda v: pullback(v)[0]


@jit_run_once
def _hessian_times(problem: Clients, x: PyTree, batch: Batch, steps: Float[np.ndarray, "d d"]) -> Float[Array, "d d"]:
    return jax.vmap(_make_hessian_product(problem, x, batch), in_axes=1, out_axes=1)(cast(Array, steps))


def _whiten(setup: ConditionedSetup, method: Method, sample: Sample) -> ConditionedSetup:
    """Precondition the problem by a linear change of variables, after which the curvature is about 1.

    The new variables z start at 0, and give the parameters

        x + basis @ z.

    The columns of the basis whiten the examples' gradients. If the method uses derivatives, the Hessian then corrects
    the basis. A problem that is already well conditioned and well scaled keeps its variables.
    """
    x = setup.start
    dtype = trees.real_dtype(x)
    batch = sample.pooled_batch
    whitening = find_whitening_basis(setup.problem, x, batch, method.differentiates)
    if whitening is None:
        return setup
    basis, _derivatives, typical_loss, calls = whitening

    is_loss_flat = False  # Only the Hessian can show that the loss has no notable curvature.
    if method.differentiates:
        hessian_times_basis = np.asarray(_hessian_times(setup.problem, x, batch, basis.astype(dtype)), np.float64)
        hessian_in_basis = basis.T @ hessian_times_basis
        if not np.isfinite(hessian_in_basis).all():
            return setup

        # The typical loss sets the scale below which a curvature counts as negligible.
        basis, has_curvature = _rescale_by_hessian(basis, hessian_in_basis, typical_loss)
        is_loss_flat = not has_curvature

        # Each basis vector has cost one Hessian-vector product.
        calls = calls + Calls(hvp=len(basis))
    setup_with_calls = setup._replace(calls=setup.calls + calls)

    # Keep the variables if the basis is nearly a multiple of the identity, with a factor of moderate size. Any factor
    # will do if the loss is flat, or if the method finds its own step size.
    is_any_scale_fine = is_loss_flat or _is_scale_free(method)
    if _is_nearly_isotropic(basis, must_have_usual_scale=not is_any_scale_fine):
        return setup_with_calls

    # The whitening is applied on top of any standardization of the first layer's inputs.
    whitened = Whitened(origin=np.asarray(trees.flatten(x)), matrix=basis.astype(dtype))
    variables = Variables(setup.variables.standardization, whitened)
    changed = _change_variables(setup_with_calls, variables, start=jax.tree.map(np.zeros_like, x))
    return changed._replace(remarks=(*changed.remarks, "the steps are in variables that even out the loss's curvature"))


def _rescale_by_hessian(basis: np.ndarray, hessian: np.ndarray, typical_loss: float) -> tuple[np.ndarray, bool]:
    """Multiply a whitening basis by |H|^(−1/2), where H is the loss's Hessian in that basis.

    A nonnegative loss f with the slope g has a curvature of at least g² / (2 f) nearby. In a whitening basis, both f
    and g are about `typical_loss`. So the magnitudes of the eigenvalues of H are raised to at least `typical_loss` / 2.

    Return the new basis, and whether the Hessian shows any notable curvature.
    """
    eigenvalues, eigenvectors = np.linalg.eigh((hessian + hessian.T) / 2)
    curvatures = np.maximum(np.abs(eigenvalues), typical_loss / 2)
    inverse_root = eigenvectors / np.sqrt(curvatures) @ eigenvectors.T
    is_curved = bool(np.abs(eigenvalues).max() > typical_loss / 4)
    return basis @ inverse_root, is_curved


def _is_nearly_isotropic(basis: np.ndarray, *, must_have_usual_scale: bool) -> bool:
    """Return whether a basis stretches all directions about equally, so that it is not worth a change of variables.

    With `must_have_usual_scale`, its singular values must also lie between `_MIN_SCALE` and `_MAX_SCALE`.
    """
    singular_values = np.linalg.svd(basis, compute_uv=False)
    largest, smallest = singular_values[0], singular_values[-1]
    is_well_conditioned = largest < _MAX_STEP_LENGTH_RATIO * smallest
    is_well_scaled = smallest > _MIN_SCALE and largest < _MAX_SCALE
    return bool(is_well_conditioned and (is_well_scaled or not must_have_usual_scale))


# ---- the step size


def _choose_step_size(
    setup: ConditionedSetup, method: Method, sample: Sample, stored_step_size: float | None
) -> ConditionedSetup:
    """Replace the method's default step size by a step size that suits the data.

    Usually the default is capped at 1/L, where L is the largest curvature among the clients. For a wide network, short
    trials may find a longer step.

    Return the setup with the adapted method, the oracle calls spent, and a remark for the user.
    """
    default_step_size = method.default_step_size
    assert default_step_size is not None

    start = setup.start
    is_wide = trees.flat_size(start) >= MIN_WIDE_NETWORK_PARAMETERS and len(_find_layers(setup.problem, start)) > 1
    if is_wide:
        step_size, reason, new_calls = _choose_step_size_by_trials(setup, sample, default_step_size)

        # A resumed run keeps the result of its first trials, which a checkpoint has rounded to float32.
        if stored_step_size is not None and not math.isclose(stored_step_size, step_size, rel_tol=1e-6):
            step_size, reason = stored_step_size, "as in the checkpoint"
    else:
        step_size, reason, new_calls = _choose_step_size_by_curvature(setup, sample, default_step_size)

    calls = setup.calls + new_calls
    if step_size == default_step_size:
        return setup._replace(calls=calls)
    remark = f"the step size is {step_size:.3g}, {reason}"
    return setup._replace(method=method.with_step_size(step_size), calls=calls, remarks=(*setup.remarks, remark))


def _stabilize_step_size(
    setup: ConditionedSetup, method: Method | MeasuredRound, sample: Sample, stored_step_size: float | None
) -> ConditionedSetup:
    """Shorten the default step size if SGD blows up with it. This needs no second derivatives."""
    default = method.default_step_size
    assert default is not None

    rows = sample.pooled_batch.rows
    step_size, rows_used = find_stable_step_size(setup.problem.without_blocks(), setup.start, rows, None, default)
    setup = setup._replace(calls=setup.calls + Calls(gradient=math.ceil(rows_used / row_count(rows))))

    # A checkpoint may have rounded its step size to float32.
    if stored_step_size is not None and not math.isclose(stored_step_size, step_size, rel_tol=1e-6):
        step_size = stored_step_size
    if math.isclose(step_size, default, rel_tol=1e-6):
        return setup
    remark = f"the step size is {step_size:.3g}, by short trials"
    return setup._replace(method=method.with_step_size(step_size), remarks=(*setup.remarks, remark))


def _choose_step_size_by_curvature(
    setup: ConditionedSetup, sample: Sample, default_step_size: float
) -> tuple[float, str, Calls]:
    """Cap the default step size at 1 / curvature. Return the result, the reason for the user, and the oracle calls."""
    step_size = _cap_by_curvature(setup, sample, default_step_size)
    return step_size, "by the largest curvature among the clients", Calls(hvp=_POWER_ITERATIONS)


def _choose_step_size_by_trials(
    setup: ConditionedSetup, sample: Sample, default_step_size: float
) -> tuple[float, str, Calls]:
    """Choose a step size by short trials of SGD. Return the result, the reason for the user, and the oracle calls."""
    trial_reason = "by short trials"
    trial_step_size, trial_calls = _run_step_size_trials(setup, sample, default_step_size)
    if trial_step_size > default_step_size:
        # The trials mix the rows of all clients. Their step size may be too long for an unusual client.
        return trial_step_size / 2, trial_reason, trial_calls

    # Near a minimum, short trials favor steps that are too short. So take the stable step size if that is longer.
    stable_step_size, stable_reason, stable_calls = _choose_step_size_by_curvature(setup, sample, default_step_size)
    calls = trial_calls + stable_calls
    if stable_step_size > trial_step_size:
        return stable_step_size, stable_reason, calls
    return trial_step_size, trial_reason, calls


def _run_step_size_trials(setup: ConditionedSetup, sample: Sample, initial_step_size: float) -> tuple[float, Calls]:
    """Run short trials of SGD on the pooled sample. Return the best step size and the oracle calls spent."""
    rows = sample.pooled_batch.rows
    step_size, rows_used = step_size_by_trial(
        setup.problem.without_blocks(), setup.start, rows, setup.problem.batch_size, initial_step_size
    )
    return step_size, Calls(gradient=math.ceil(rows_used / row_count(rows)))


def _cap_by_curvature(setup: ConditionedSetup, sample: Sample, step_size: float) -> float:
    """Return min(step_size, 1/L) for the largest curvature L among the clients, or `step_size` if L is not finite."""
    curvature = float(_largest_curvature(setup.problem, setup.start, sample.batches))
    is_too_long = 1 < step_size * curvature < np.inf
    return 1 / curvature if is_too_long else step_size


@jit_run_once
@optimized_for_cpu
def _largest_curvature(problem: Clients, x: PyTree, batches: Batch) -> Float[Array, ""]:
    """Estimate the largest curvature among the clients from below. Estimates that are not finite do not count."""
    start = jnp.sin(jnp.arange(1, trees.flat_size(x) + 1, dtype=trees.real_dtype(x)) ** 1.5)  # irregular, without a key

    def client_curvature(batch: Batch) -> Array:
        return power_iteration(_make_hessian_product(problem, x, batch), start, _POWER_ITERATIONS)[1]

    curvatures = jax.lax.map(client_curvature, batches)
    return jnp.max(jnp.where(jnp.isfinite(curvatures), curvatures, 0))
