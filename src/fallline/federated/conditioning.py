"""Defaults that suit the data: before the first round, `train` measures a change of variables and a step size.

1. If the inputs of the model's first layer are far from standardized, the method steps in the weights that this layer
   would have for standardized ones.
2. A model of at most one layer and 200 parameters is whitened as a whole, if it is badly conditioned or badly scaled:
   by the gradients of its examples, and then by its Hessian. Without derivatives, differences take their place.
3. The step size is cut to 1/L, where L is the largest curvature among the clients. A network of 10,000 or more
   parameters takes a longer one, up to 4 times the default, if short trials of SGD show that this trains faster.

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

from .._deprecated import serve_old_names
from ..core.algorithms.solver import Solver
from ..core.arrays import trees
from ..core.compilation.compiling import jit_run_once
from ..core.errors import InputError
from ..core.objectives import model_state
from ..core.objectives._row_blocks import row_count
from ..core.results.calls import Calls
from ..core.tracing._convolutions import with_fast_convolutions
from ..core.tracing.layer_inputs import Layer, layer_inputs
from ..distributed.federation import Method
from ..distributed.sharded import Batch
from ..distributed.slopes import MAX_DENSE_PARAMETERS, compute_row_differences, example_gradients, find_whitening_matrix
from ..parts._power_iteration import power_iteration
from ..parts.tuning._step_trial import MIN_WIDE_NETWORK_PARAMETERS, step_size_by_trial
from ._torch_loss import TorchLoss
from .clients import Clients, find_model_layers, take_rows
from .variables import Changed, StandardLayer, Variables, Whitened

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
    """Draw a fixed sample of rows from the clients who have a weight. It has all rows, unless they are many.

    Its arrays have the axes (clients, rows, …), and the weights of each client's rows sum to 1. The sample also has the
    clients' own weights, rescaled to sum to 1.
    """
    rng = np.random.default_rng(0)
    candidates = np.flatnonzero(problem.weights)
    entries_per_row = sum(a.size // len(a) for a in jax.tree.leaves(problem.rows))
    max_rows = int(np.clip(_MAX_SAMPLE_ENTRIES // entries_per_row, _MIN_ROWS_PER_CLIENT, _MAX_SAMPLE_ROWS))

    # Take enough rows of a client to show its curvature, and as many clients as then fit.
    rows_per_client = min(problem.largest, max(_MIN_ROWS_PER_CLIENT, max_rows // len(candidates)))
    chosen_clients = np.sort(rng.permutation(candidates)[: max_rows // rows_per_client])

    # `problem.data` has each client's first index in `problem.rows`, and its size. A client with too few rows repeats
    # them, with the weight 0.
    first_rows, sizes = (np.asarray(a)[chosen_clients] for a in problem.data)
    offsets = [np.resize(np.sort(rng.permutation(size)[:rows_per_client]), rows_per_client) for size in sizes]
    indices = first_rows[:, None] + np.array(offsets)
    is_real = np.arange(rows_per_client) < sizes[:, None]
    row_weights = is_real / np.minimum(sizes, rows_per_client)[:, None]

    rows = jax.tree.map(lambda a: np.asarray(a)[indices], problem.rows)
    client_weights = np.asarray(problem.weights, np.float64)[chosen_clients]
    return Sample(Batch(rows, cast(Array, row_weights.astype(dtype))), client_weights / client_weights.sum())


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
    keep_variables: bool = False,
    stored_step_size: float | None = None,
) -> ConditionedSetup:
    """Measure from a sample of the data what the user has left to the method: a change of variables and the step size.

    Return the problem and the start in the new variables, with the adapted method. With `keep_variables` only the step
    size is measured. `stored_step_size` is the step size in the run's checkpoint, if it has one.
    """
    setup = ConditionedSetup(problem, x, method, Variables(), Calls(), remarks=())
    if not isinstance(method, Method):
        return setup
    is_torch = isinstance(problem.loss, TorchLoss)
    may_change_variables = not (keep_variables or is_torch or model_state.has_running_statistics(problem.rebuild))

    # A method that continues an earlier training keeps that training's variables. Otherwise, if the user's settings
    # allow it, standardize the first layer's inputs, and whiten a small model as a whole.
    inherited = method.inherited_variables()
    if inherited is not None:
        setup = _standardize(setup, inherited, sample, may_restart=False)
    elif method.measured == "variables" and may_change_variables:
        if len(_find_layers(problem, x)) >= method.least_layers:
            standard = _measure_first_layer(problem, x, method, sample)
            setup = _standardize(setup, Variables(standard), sample, may_restart=True)
        if not method.needs_layers and is_small_model(problem, x, sample):
            with contextlib.suppress(*NO_DERIVATIVE_ERRORS):
                setup = _whiten(setup, method, sample)

    # `default_step_size` is None if the user has chosen one. A stage is skipped if JAX cannot differentiate the loss.
    if method.differentiates and not is_torch and method.default_step_size is not None:
        with contextlib.suppress(*NO_DERIVATIVE_ERRORS):
            setup = _choose_step_size(setup, method, sample, stored_step_size)
    return setup


def is_small_model(problem: Clients, x: PyTree, sample: Sample) -> bool:
    """Whether the model is no network, and has so few parameters that the sample determines a matrix of them."""
    is_real_and_wide = all(a.dtype in (np.float32, np.float64) for a in jax.tree.leaves(x))
    if (
        not is_real_and_wide
        or model_state.has_running_statistics(problem.rebuild)
        or isinstance(problem.loss, TorchLoss)
    ):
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
    """Return the change of variables that standardizes the first layer's inputs, or None if they need none."""
    layer = _find_layers(problem, x)[0]
    has_bias = layer.bias is not None
    dtype = trees.real_dtype(x)
    inputs = np.asarray(_first_layer_inputs(problem, x, sample.pooled_batch.rows))
    if np.iscomplexobj(inputs) or not np.isfinite(inputs).all():
        return None
    if has_bias:
        inputs = inputs[:, :-1]  # the bias multiplies a column of ones
    inputs = inputs.astype(np.float64)

    # The scale of an input is its root mean square about the center, raised so that rare values do not become huge.
    center = inputs.mean(axis=0) * has_bias  # only a bias can absorb a shift
    max_deviation = np.abs(inputs - center).max(axis=0)
    scale = np.maximum(np.sqrt(np.mean((inputs - center) ** 2, axis=0)), max_deviation / _MAX_STANDARDIZED_INPUT)
    varies = max_deviation > 4 * np.finfo(dtype).eps * np.abs(center)  # by more than rounding
    if not varies.any():
        return None
    scale = np.where(varies, scale, np.maximum(np.abs(center), 1))  # a constant input has no spread to go by

    # Leave the layer alone if its inputs have similar ranges, a size that suits the step size, and small means.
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
    setup: ConditionedSetup, variables: Variables, sample: Sample, *, may_restart: bool
) -> ConditionedSetup:
    """Pose the problem in variables that standardize the inputs of the first layer, if `variables` has such a part.

    Random initial weights are meant for standardized inputs, and saturate a network on others. So with `may_restart`
    they are read as weights in the new variables, unless they are clearly better as they were given.
    """
    if variables.standard is None:
        return setup

    # Convert the initial weights to the new variables, so that the model stays the same function.
    x = setup.start
    setup = _change_variables(setup, variables, variables.standard.inverse(x))
    remark = "the steps are those for standardized inputs of the first layer"

    has_nonzero_weights = np.any(jax.tree.leaves(x)[variables.standard.layer.weights])
    if may_restart and has_nonzero_weights:
        # Compare that start with one that takes the same numbers as weights for the standardized inputs.
        given_loss = float(_batch_loss(setup.problem, setup.start, sample.pooled_batch))
        reread_loss = float(_batch_loss(setup.problem, x, sample.pooled_batch))
        setup = setup._replace(calls=setup.calls + Calls(value=2))
        is_pretrained = given_loss < reread_loss - abs(reread_loss) / 5  # lower by a fifth
        if np.isfinite(reread_loss) and not is_pretrained:
            setup = setup._replace(start=x)
            remark += ", and x0 is read as weights for standardized inputs"
    return setup._replace(remarks=(*setup.remarks, remark))


# ---- a small model


def find_whitening_basis(
    problem: Clients, x: PyTree, batch: Batch, differentiates: bool
) -> tuple[Float[np.ndarray, "d d"], Float[np.ndarray, " d"], float, Calls] | None:
    """Find a basis of steps in the parameters that whitens the examples' gradients.

    To first order, each step changes the examples' losses by their typical size, and different steps do so without
    correlation. Unless the method `differentiates`, central differences estimate the gradients in two passes: along the
    coordinates, and then along the steps that this gives.

    **Returns:** the steps as columns, the derivatives of the mean loss along them, the root mean square of the losses,
    and the oracle calls. None where the losses are 0, flat or not finite.
    """
    dtype = trees.real_dtype(x)
    size = trees.flat_size(x)
    weights = np.asarray(batch.weights, np.float64)
    if differentiates:
        steps = np.eye(size)
        passes = 1
        calls = Calls(gradient=1)
    else:
        steps = np.diag(_DIFFERENCE_STEP * np.maximum(np.abs(np.asarray(trees.flatten(x))), 1))
        passes = 2
        calls = Calls(value=passes * (2 * size + 1))

    mean_derivatives = np.zeros(size)
    typical_loss = 0.0
    for _ in range(passes):
        if differentiates:
            losses, derivatives = example_gradients(problem, x, batch.rows)
        else:
            steps = _DIFFERENCE_STEP * steps
            losses, derivatives = compute_row_differences(problem, x, batch.rows, steps.astype(dtype))

        # `derivatives` has a row for each example, and a column for each of the current steps.
        derivatives = np.asarray(derivatives, np.float64)
        typical_loss = float(np.sqrt(weights @ np.asarray(losses, np.float64) ** 2))
        if not (0 < typical_loss < np.inf and np.isfinite(derivatives).all() and derivatives.any()):
            return None

        transform = typical_loss * find_whitening_matrix(np.sqrt(weights)[:, None] * derivatives, dtype)
        steps = steps @ transform
        mean_derivatives = weights @ derivatives @ transform
    return steps, mean_derivatives, typical_loss, calls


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
    """Pose a badly conditioned or badly scaled problem in variables in which its curvature is about 1.

    The new variables z give the parameters x + steps · z, so they start at 0. The columns of `steps` whiten the
    examples' gradients, and are then corrected by the Hessian. Without derivatives that correction is left out, and the
    minimum is about 1 away. A problem that needs no change keeps its variables.
    """
    problem = setup.problem
    x = setup.start
    batch = sample.pooled_batch
    dtype = trees.real_dtype(x)
    whitened = find_whitening_basis(problem, x, batch, method.differentiates)
    if whitened is None:
        return setup
    steps, _, typical_loss, calls = whitened

    is_curved = True
    if method.differentiates:
        hessian = steps.T @ np.asarray(_hessian_times(problem, x, batch, steps.astype(dtype)), np.float64)
        if not np.isfinite(hessian).all():
            return setup

        # A nonnegative loss f with the gradient g has a curvature of at least g²/2f nearby. Along the whitened steps, g
        # and f are both the typical loss. That bound is the floor for the Hessian's eigenvalues.
        eigenvalues, eigenvectors = np.linalg.eigh((hessian + hessian.T) / 2)
        curvatures = np.maximum(np.abs(eigenvalues), typical_loss / 2)
        steps = steps @ (eigenvectors / np.sqrt(curvatures) @ eigenvectors.T)
        calls = calls + Calls(hvp=len(steps))
        is_curved = np.abs(eigenvalues).max() > typical_loss / 4
    setup = setup._replace(calls=setup.calls + calls)

    # Keep the model's own variables if the steps are about equally long in all directions, and of a usual size.
    lengths = np.linalg.svd(steps, compute_uv=False)
    longest, shortest = lengths[0], lengths[-1]
    is_well_conditioned = longest < _MAX_STEP_LENGTH_RATIO * shortest
    is_well_scaled = shortest > _MIN_SCALE and longest < _MAX_SCALE
    does_scale_matter = is_curved and not _is_scale_free(method)
    if is_well_conditioned and (is_well_scaled or not does_scale_matter):
        return setup

    variables = Variables(setup.variables.standard, Whitened(np.asarray(trees.flatten(x)), steps.astype(dtype)))
    setup = _change_variables(setup, variables, start=jax.tree.map(np.zeros_like, x))
    return setup._replace(remarks=(*setup.remarks, "the steps are in variables that even out the loss's curvature"))


# ---- the step size


def _choose_step_size(
    setup: ConditionedSetup, method: Method, sample: Sample, stored_step_size: float | None
) -> ConditionedSetup:
    """Cut the default step size to 1/L for the largest curvature L, unless trials on a wide network favor a longer one.

    Return `setup` with the adapted method, the oracle calls spent, and a remark for the user. A wide network that
    resumes from a checkpoint keeps the step size `stored_step_size`.
    """
    problem = setup.problem
    start = setup.start
    default_step_size = method.default_step_size
    assert default_step_size is not None
    calls = setup.calls
    step_size = 0.0  # stays 0 without trials
    reason = "by short trials"

    is_wide = trees.flat_size(start) >= MIN_WIDE_NETWORK_PARAMETERS and len(_find_layers(problem, start)) > 1
    if is_wide:
        rows = sample.pooled_batch.rows
        step_size, tried_rows = step_size_by_trial(
            problem.without_blocks(), start, rows, problem.batch_size, default_step_size
        )
        calls += Calls(gradient=math.ceil(tried_rows / row_count(rows)))

    if step_size > default_step_size:
        # The trial mixes the clients' rows. On a skewed client its best step size may be too long, so take half.
        step_size /= 2
    else:
        # Near a minimum a short trial favors steps that are too short, so 1/L serves as a floor for its result.
        curvature = float(_largest_curvature(problem, start, sample.batches))
        calls += Calls(hvp=_POWER_ITERATIONS)
        stable_step_size = 1 / curvature if 1 < default_step_size * curvature < np.inf else default_step_size
        if stable_step_size > step_size:
            step_size = stable_step_size
            reason = "by the largest curvature among the clients"

    # A checkpoint has only the digits of float32.
    if is_wide and stored_step_size is not None and not math.isclose(stored_step_size, step_size, rel_tol=1e-6):
        step_size = stored_step_size
        reason = "as in the checkpoint"

    setup = setup._replace(calls=calls)
    if step_size == default_step_size:
        return setup
    remark = f"the step size is {step_size:.3g}, {reason}"
    return setup._replace(method=method.with_step_size(step_size), remarks=(*setup.remarks, remark))


@jit_run_once
@with_fast_convolutions
def _largest_curvature(problem: Clients, x: PyTree, batches: Batch) -> Float[Array, ""]:
    """Estimate the largest curvature among the clients from below. Estimates that are not finite do not count."""
    start = jnp.sin(jnp.arange(1, trees.flat_size(x) + 1, dtype=trees.real_dtype(x)) ** 1.5)  # irregular, without a key

    def client_curvature(batch: Batch) -> Array:
        return power_iteration(_make_hessian_product(problem, x, batch), start, _POWER_ITERATIONS)[1]

    curvatures = jax.lax.map(client_curvature, batches)
    return jnp.max(jnp.where(jnp.isfinite(curvatures), curvatures, 0))


serve_old_names(__name__)
