"""Convotron: learn the filter of one convolutional layer, with overlapping patches and no initial point to choose.

The model is the mean over k patches P_i x of an input, with one filter w of r weights,

    f_w(x) = (1/k) Σ_i σ(wᵀP_i x),      σ(z) = z for z ≥ 0, αz for z < 0

and from w = 0 each step is

    w ← w + η (y − f_w(x)) Σ_i P_i x

That is the step of gradient descent without the derivative σ'. With P = E[(Σ_i P_i x)(Σ_i P_i x)ᵀ], w* the true
filter and inputs as likely as their negatives,

    E[w⁺ − w*] = (I − η (1 + α)/(2k) P)(w − w*),      w* = 2k/(1 + α) P⁻¹ E[y Σ_i P_i x]

so the step converges for all η < 4k/((1 + α) λ_max(P)). The second formula is `filter_from_moments`.

| paper      | here                                                             |
|------------|------------------------------------------------------------------|
| P_1 … P_k  | `patches`, the indices of each patch in an input            |
| α          | `leak`                                                           |
| η          | `step_size`, in units of 2k/((1 + α) λ_max(P))                   |

Source: S. Goel, A. Klivans and R. Meka, *Learning One Convolutional Layer with Overlapping Patches*, ICML 2018
(arXiv 1802.02547), Algorithm 1.

Guarantee: for symmetric inputs and E[y | x] = f_{w*}(x) the error falls linearly, at a rate of λ_min/λ_max of P; with
noise, T steps on fresh examples leave an error of order 1/√T.

Departures: the step uses all examples at once unless `batch_size` is given; with it the answer is the average of the
iterates with weights t². The update is recalled from the paper, the two formulas above are derived and were checked.

Use it where the filter of such a model is wanted and the inputs are centered and symmetric; add −x to the data where
they are not. The derivative-free step is the point: with σ' the iteration can end at other filters.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Any, ClassVar

import equinox as eqx
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import ONE_GRADIENT_CALL, ONE_MINIBATCH_CALL, Solver, State
from ..core.arrays import trees
from ..core.arrays.inputs import as_floats, detached
from ..core.errors import (
    InputError,
    check_count,
    check_counts,
    check_flag,
    check_fraction,
    check_positive,
    is_traced,
    join_first_names,
    warn_user,
)
from ..core.objectives.problem import EmpiricalRisk
from ..core.results.calls import Calls
from ..core.results.result import suppress_divergence_warnings, warn_if_diverged
from ..core.running import loop
from ..core.running.progress import check_progress_option
from ..core.running.stopping import StoppingRule
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts._number_types import Scalar
from ..parts.averaging import Averaged
from ._unmeasured import find_null_space_support
from .result import Recovered, judge_recovery
from .trivial import BesideMean, compare_with_data_mean

__all__ = ["OneFilter", "convotron", "filter_from_moments", "patch_indices"]

_RANK_TOLERANCE = 8  # machine epsilons: a smaller singular value of the patch sums, with columns of norm 1, counts as 0
_MAX_STANDARD_ERRORS = 6.0  # standard errors by which a mean may be off 0 before a warning
_MIN_INPUTS_FOR_TEST = 30  # with no more inputs than these, the standard error is too uncertain for that warning
_MIN_NORM_RATIO = 100.0  # machine epsilons: a weight whose inputs are this much smaller than another's is lost
_MAX_CONDITION = 100.0  # above this condition number of P the default steps are preconditioned
_TOLERANCE = 1e-12  # a run ends at a step this small relative to the filter


def patch_indices(shape: Sequence[int], filter_shape: Sequence[int], stride: int = 1) -> Int[np.ndarray, "k r"]:
    """Return one row for each patch of a convolution, with the patch's indices in a flattened input of this shape.

    **Raises:** `InputError` for a filter that does not fit.
    """
    check_count("stride", stride, 1)
    check_counts("shape", shape, 1)
    check_counts("filter_shape", filter_shape, 1)
    shape = tuple(map(int, shape))
    filter_shape = tuple(map(int, filter_shape))
    if len(shape) != len(filter_shape) or any(width > size for width, size in zip(filter_shape, shape, strict=True)):
        raise InputError("filter_shape", got=filter_shape, expected=f"a shape that fits into that of an input, {shape}")

    indices = np.arange(math.prod(shape)).reshape(shape)
    offsets = [range(0, size - width + 1, stride) for width, size in zip(filter_shape, shape, strict=True)]
    patches = []
    for corner in itertools.product(*offsets):
        window = tuple(slice(start, start + width) for start, width in zip(corner, filter_shape, strict=True))
        patches.append(indices[window].ravel())
    return np.stack(patches)


def _convert_examples(X: npt.ArrayLike, y: npt.ArrayLike) -> tuple[Array | np.ndarray, Array | np.ndarray]:
    """Return the inputs and the targets as floating arrays, and check that their shapes fit together."""
    expected = "a real array of shape (n, length) or (n, height, width)"
    inputs = as_floats("X", X, expected)
    if np.ndim(inputs) < 2:
        raise InputError("X", got=trees.describe_array(X), expected=expected)
    n = len(inputs)
    targets = as_floats("y", y, f"a real array of shape ({n},)", ndim=1)
    if len(targets) != n:
        raise InputError(
            "y", got=trees.describe_array(y), expected=f"a real array of shape ({n},), a number for each input"
        )
    return inputs, targets


def _check_full_rank(patch_sums: Float[Array, "n r"], r_factor: Float[np.ndarray, "r r"]) -> None:
    """Raise `InputError` unless the matrix `patch_sums` has full column rank, so that the filter is determined.

    Each row of `patch_sums` is the sum of one input's patches, and each column belongs to one weight of the filter.
    `r_factor` is the factor R of its QR decomposition, which has the same rank and the same column norms.
    """
    # The columns are normalized, so that the rank does not depend on the units of the inputs.
    norms = np.linalg.norm(r_factor, axis=0)
    tolerance = _RANK_TOLERANCE * jnp.finfo(patch_sums.dtype).eps
    rank = int(np.linalg.matrix_rank(r_factor / np.where(norms > 0, norms, 1), tolerance))
    if rank == len(norms):
        return

    got = (
        f"{len(patch_sums)} inputs whose patches leave out {len(norms) - rank} of {len(norms)} directions of the filter"
    )

    # Name the first five weights that the inputs do not determine.
    undetermined_weights = np.flatnonzero(find_null_space_support(np.asarray(patch_sums)))
    if len(undetermined_weights):
        got += f" (in the weights {join_first_names([str(k) for k in undetermined_weights], 5)})"
    raise InputError("X", got, expected="more inputs, which vary in all of them at the precision of the run")


class OneFilter(EmpiricalRisk):
    """½ (f_w(x) − y)² over the examples, and the direction of a step as a further oracle. Points are filters.

    **Arguments:**
    - `X`, of shape (n, length) or (n, height, width): the inputs, as likely as their negatives; `y`, of shape (n,).
    - `filter_shape`: a length, or a height and a width; `stride`: the distance of patches. Or `patches`, an integer
      array of shape (k, r): the indices of each patch in the flattened input.
    - `first_alone`: the step uses the first patch alone, for Gaussian inputs; the others must not overlap it.
    - `leak`: α, the slope of σ below 0; `batch_size`: how many examples a step sees, by default all.

    **Raises:** `InputError` for data and numbers that cannot be used, and where no patch sees some direction of the
    filter. Warns where the inputs are not centered.
    """

    oracles: ClassVar[frozenset[str]] = EmpiricalRisk.oracles | {"pull"}
    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(value=1)

    patch_indices: Any = None  # a row for each patch, into a flattened input
    filter_shape: tuple[int, ...] = eqx.field(static=True, default=())
    leak: Scalar | np.ndarray = 0.0
    largest_eigenvalue: Scalar | np.ndarray = 1.0  # λ_max(P)
    inverse_root: Any = None  # R with R Rᵀ = P⁻¹ if P is ill-conditioned, else None

    def __init__(
        self,
        X: npt.ArrayLike,
        y: npt.ArrayLike,
        filter_shape: int | Sequence[int] | None = None,
        *,
        stride: int = 1,
        patches: npt.ArrayLike | None = None,
        first_alone: bool = False,
        leak: float = 0.0,
        batch_size: int | None = None,
    ):
        """Cut the inputs `X` into patches, and compute the constants that scale the steps.

        The steps depend on P = mean of s sᵀ over the examples, where s is the sum of an example's patches.

        **Arguments:**
        - `patches`: the indices of each patch in a flattened input, one row for each patch.
        - `first_alone`: whether s is only the first patch, instead of the sum.
        - `leak`: the slope of the activation for negative inputs.
        """
        check_fraction("leak", leak)
        check_flag("first_alone", first_alone)
        inputs, targets = _convert_examples(X, y)
        n, *input_shape = np.shape(inputs)

        patch_index_rows, self.filter_shape = _locate_patches(input_shape, filter_shape, stride, patches)
        self.patch_indices = patch_index_rows
        if first_alone and np.isin(patch_index_rows[1:], patch_index_rows[0]).any():
            raise InputError("first_alone", got=True, expected="False: other patches overlap the first")

        flat_inputs = jnp.asarray(inputs).reshape(n, -1)

        input_patches = flat_inputs[:, patch_index_rows]  # of shape (examples, patches, filter size)
        patch_sums = input_patches[:, 0] if first_alone else jnp.sum(input_patches, axis=1)

        # With the QR decomposition of the patch sums, P = RᵀR / n.
        r_factor = np.asarray(np.linalg.qr(np.asarray(patch_sums, float), mode="r"))
        _check_full_rank(patch_sums, r_factor)
        _warn_if_not_centered(np.asarray(flat_inputs))

        _warn_if_scales_differ(r_factor, eps=float(jnp.finfo(patch_sums.dtype).eps))

        # The base class stores the examples and draws minibatches of them.
        super().__init__((input_patches, patch_sums, targets), batch_size, lower_bound=0.0)

        # The leak and the largest eigenvalue of P are stored as arrays, so that changing them needs no new compilation.
        dtype = trees.real_dtype(patch_sums)
        self.leak = np.asarray(leak, dtype)
        largest_eigenvalue = np.linalg.norm(r_factor, 2) ** 2 / n
        self.largest_eigenvalue = np.asarray(largest_eigenvalue, dtype)

        # An ill-conditioned P gets a preconditioner: the matrix √n R⁻¹, whose product with its transpose is P⁻¹.
        is_ill_conditioned = np.linalg.cond(r_factor) ** 2 > _MAX_CONDITION
        self.inverse_root = (np.linalg.inv(r_factor) * math.sqrt(n)).astype(dtype) if is_ill_conditioned else None

    def predict(self, x: Float[Array, ...], patches: Float[Array, "n k r"]) -> Float[Array, " n"]:
        """Return the outputs of the filter `x` for the patches `X.reshape(len(X), -1)[:, problem.places]`."""
        z = jnp.asarray(patches) @ x.ravel()
        return jnp.mean(jnp.where(z >= 0, z, self.leak * z), axis=1)

    def losses(self, x: Float[Array, ...], batch: PyTree) -> Float[Array, " n"]:
        patches, _, targets = batch
        return (self.predict(x, patches) - targets) ** 2 / 2

    def measure(self, x: Float[Array, ...]) -> dict[str, Float[Array, ""]]:
        return {"value": self.value(x)}

    def pull(self, x: Float[Array, ...], batch: PyTree) -> tuple[Float[Array, ""], Float[Array, ...]]:
        """Return the mean loss and Convotron's direction: the mean of residual times the sum of the input's patches."""
        patches, patch_sums, targets = batch
        residuals = self.predict(x, patches) - targets
        loss = jnp.mean(residuals**2) / 2
        direction = residuals @ jnp.asarray(patch_sums) / len(residuals)
        return loss, direction.reshape(x.shape)

    def misfit(self, x: Float[Array, ...]) -> Float[Array, ""]:
        """Return the relative error ‖f(X) − y‖ / ‖y‖ of the layer f with the filter `x`."""
        patches, _, y = self.data
        largest = jnp.max(jnp.abs(jnp.asarray(y)))
        unit = jnp.where(largest > 0, largest, 1)  # squares of tiny numbers are 0
        size = jnp.linalg.norm(y / unit)
        return jnp.linalg.norm((self.predict(x, patches) - y) / unit) / jnp.where(size > 0, size, 1)

    def beside_mean(self, x: Float[Array, ...]) -> BesideMean:
        """Compare the misfit of the filter `x` with that of the mean of the targets."""
        patches, _, y = self.data
        return compare_with_data_mean(self.predict(x, patches) - y, jnp.asarray(y))


class ConvotronState(State):
    """The state of Convotron. `direction` is that at `x` from all examples, or None with minibatches."""

    direction: Float[Array, ...] | None


class Convotron(Solver):
    """Gradient descent without the derivative of the activation. `step_size` is in units of 2k/((1 + α) λ_max(P)).

    With `preconditions`, steps are multiplied by λ_max(P) P⁻¹/2. The symbols are those of the module's docstring.
    """

    needs: ClassVar[frozenset[str]] = frozenset({"pull"})

    step_size: Scalar
    tolerance: Scalar
    preconditions: bool = eqx.field(static=True, default=False)

    def stopping(self) -> StoppingRule | None:
        return None  # `done`: the last step was small

    def init(self, problem: Any, x: Float[Array, ...], *, key: Array | None) -> ConvotronState:
        """Start at the filter `x`. Without minibatches, compute the first direction."""
        if problem.random:
            return ConvotronState(x, calls=Calls(minibatch=0), direction=None, batch_value=jnp.zeros((), x.dtype))
        value, direction = problem.pull(x, problem.data)
        return ConvotronState(x, calls=ONE_GRADIENT_CALL, direction=direction, value=value, done=jnp.bool_(False))

    def step(self, problem: Any, state: ConvotronState, *, key: Array | None) -> ConvotronState:
        """Take one step of Convotron, which is gradient descent without the derivative of the activation.

        For each example, let r be its residual and s the sum of its patches. The filter moves against the direction d =
        mean of r s. With P = mean of s sᵀ, the step is proportional to

            d / λ_max(P)       without preconditioning,
            (1/2) P⁻¹ d        with preconditioning.

        Without minibatches, the run is done once the next step is negligible.
        """
        compute_loss_and_direction = problem.pull

        # The step size is in units of 2k / (1 + α), for k patches. α is the activation's slope for negative inputs.
        patch_count = len(problem.patch_indices)
        negative_slope = problem.leak
        step_size = self.step_size * 2 * patch_count / (1 + negative_slope)

        def compute_step(direction: Any) -> Array:
            if not self.preconditions:
                return step_size / problem.largest_eigenvalue * direction
            whitened = jnp.matmul(direction.ravel(), problem.inverse_root, precision="highest")
            preconditioned = jnp.matmul(problem.inverse_root, whitened, precision="highest")
            return step_size / 2 * preconditioned.reshape(direction.shape)

        # With minibatches, each step draws its own direction, and there is no test of convergence.
        if problem.random:
            loss, direction = compute_loss_and_direction(state.x, problem.sample(key))
            x = _subtract(state.x, compute_step(direction))
            return ConvotronState(x, calls=state.calls + ONE_MINIBATCH_CALL, direction=None, batch_value=loss)

        x = _subtract(state.x, compute_step(state.direction))
        value, direction = compute_loss_and_direction(x, problem.data)

        negligible_length = jnp.maximum(self.tolerance, jnp.finfo(x.dtype).eps) * trees.norm(x)
        calls = state.calls + ONE_GRADIENT_CALL
        is_done = trees.norm(compute_step(direction)) <= negligible_length
        return ConvotronState(x, calls=calls, direction=direction, value=value, done=is_done)


def _subtract(x: Float[Array, ...], step: Float[Array, ...]) -> Float[Array, ...]:
    return (x - step).astype(x.dtype)


def filter_from_moments(problem: OneFilter) -> Float[np.ndarray, ...]:
    """Estimate the filter by one linear regression of the targets on the sums of the patches.

    This is w* = 2k/(1 + α) P⁻¹ E[y Σ_i P_i x] for the sample. It needs more examples than `convotron`.

    **Raises:** `InputError` for another kind of problem.
    """
    if not isinstance(problem, OneFilter):
        raise InputError("problem", got=type(problem).__name__, expected="a OneFilter problem")
    _, sums, y = (np.asarray(a, float) for a in problem.data)
    weights = 2 * len(problem.patch_indices) / (1 + float(problem.leak)) * np.linalg.lstsq(sums, y, rcond=0)[0]
    return weights.reshape(problem.filter_shape)


def convotron(
    X: npt.ArrayLike,
    y: npt.ArrayLike,
    filter_shape: int | Sequence[int] | None = None,
    *,
    step_size: float | None = None,
    noise: float = 0.1,
    steps: int = 20_000,
    key: Array | int = 0,
    stride: int = 1,
    patches: npt.ArrayLike | None = None,
    first_alone: bool = False,
    leak: float = 0.0,
    batch_size: int | None = None,
    progress: bool | str = "auto",
) -> Recovered:
    """Learn the filter of f(x) = mean over patches of σ(⟨w, patch⟩) from examples (Goel, Klivans and Meka 2018).

    **Arguments:**
    - `X`, `y`, `filter_shape`, `stride`, `patches`, `first_alone`, `leak`, `batch_size`: see `OneFilter`.
    - `step_size`: 1 by default, and 0.1 with minibatches. The unit is 2k / ((1 + α) λ_max(P)). Here k is the number of
      patches, α is `leak`, and P is the second-moment matrix of the sum of an input's patches. If P is ill-conditioned,
      the default steps are preconditioned: the matrix (1/2) P⁻¹ replaces 1/λ_max(P), which keeps the fixed point.
      Preconditioned steps can diverge for inputs far from Gaussian. The run is then repeated without preconditioning,
      as in the paper.
    - `noise`: the largest relative misfit, ‖f(X) − y‖ / ‖y‖, with which a run counts as converged; see `recover`.
    - `steps`: the step limit; `key`: for minibatches.
    - `progress`: as for `minimize`.

    **Returns:** the `Solution`, with its `misfit`; `x` is the filter.

    **Raises:** `InputError` where an argument cannot be used.

    **Example:** Learn a filter of three weights from examples of the layer's output.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> X = np.random.default_rng(0).normal(size=(500, 8))
    >>> X = np.concatenate([X, -X])
    >>> patches = np.lib.stride_tricks.sliding_window_view(X, 3, axis=1)
    >>> y = np.maximum(patches @ [1.0, -2.0, 0.5], 0).mean(axis=1)
    >>> print(fl.recovery.convotron(X, y, 3).x.round(2))
    [ 1.  -2.   0.5]
    ```
    """
    check_progress_option(progress)
    problem = OneFilter(
        X, y, filter_shape, stride=stride, patches=patches, first_alone=first_alone, leak=leak, batch_size=batch_size
    )
    warn_of_ignored_options(
        "with `patches`",
        filter_shape=patches is not None and filter_shape is not None,
        stride=patches is not None and differs_from_default(stride, 1),
    )

    is_ill_conditioned = problem.inverse_root is not None  # only then does the problem store a preconditioner
    is_preconditioned = step_size is None and is_ill_conditioned
    if step_size is None:
        step_size = 1.0 if batch_size is None else 0.1
    check_positive("step_size", step_size)
    check_positive("noise", noise)
    input_patches, _, _ = problem.data
    start = jnp.zeros(problem.filter_shape, jnp.result_type(input_patches))

    def run_from_zero(solver: Solver) -> Recovered:
        """Run the solver from the zero filter, and judge its misfit. With minibatches, the iterates are averaged."""
        solver = solver if batch_size is None else Averaged(solver)
        return judge_recovery(problem, loop.run(problem, start, solver, steps=steps, key=key, progress=progress), noise)

    with suppress_divergence_warnings():
        result = run_from_zero(Convotron(step_size, _TOLERANCE, preconditions=is_preconditioned))

        # A misfit above 1 (or NaN) is worse than that of the zero filter, so the run is repeated with plain steps.
        if is_preconditioned and not is_traced(result.misfit) and not result.misfit <= 1:
            result = run_from_zero(Convotron(step_size, _TOLERANCE, preconditions=False))
    warn_if_diverged(result.status)
    return result


def _locate_patches(
    input_shape: Sequence[int], filter_shape: int | Sequence[int] | None, stride: int, patches: npt.ArrayLike | None
) -> tuple[np.ndarray, tuple[int, ...]]:
    """Return a row of indices into a flattened input for each patch, and the shape of the filter.

    The user gives either these indices, as `patches`, or else `filter_shape` and `stride`.
    """
    if patches is not None:
        indices = _convert_patches(patches, math.prod(input_shape))
        return indices, indices.shape[1:]
    if filter_shape is None:
        raise InputError(
            "filter_shape", got=None, expected="the filter's length, or its height and width; or `patches`"
        )

    # A single number is the filter's length along every axis.
    sides = filter_shape if isinstance(filter_shape, Sequence | np.ndarray) else [filter_shape] * len(input_shape)
    return patch_indices(input_shape, sides, stride), tuple(map(int, sides))


def _warn_if_scales_differ(r_factor: np.ndarray, eps: float) -> None:
    """Warn if one weight of the filter has such small inputs that rounding errors keep it from being learned.

    `r_factor` is R from the QR decomposition of the inputs that the weights multiply, with a column for each weight.
    """
    norms = np.linalg.norm(r_factor, axis=0)
    if norms.min() < _MIN_NORM_RATIO * eps * norms.max():
        warn_user(f"X: in these units weight {norms.argmax()} of the filter hides weight {norms.argmin()} in rounding")


def _convert_patches(patches: npt.ArrayLike, length: int) -> Int[np.ndarray, "k r"]:
    """Return the user's patches as a matrix of indices, and check that they fit an input of this length."""
    expected = f"an array of shape (k, r) of whole numbers from 0 to {length - 1}"
    try:
        indices = np.asarray(detached(patches))
    except ValueError:
        raise InputError("patches", got="patches of different lengths", expected=expected) from None
    if indices.ndim != 2 or not np.issubdtype(indices.dtype, np.integer) or 0 in indices.shape:
        raise InputError("patches", got=trees.describe_array(patches), expected=expected)
    if indices.min() < 0 or indices.max() >= length:
        raise InputError("patches", got=f"numbers from {indices.min()} to {indices.max()}", expected=expected)
    return indices


def _warn_if_not_centered(rows: Float[np.ndarray, "n d"]) -> None:
    """Warn if the mean of a coordinate of the inputs is far from 0, because the learned filter is then biased."""
    standard_errors = np.std(rows, axis=0) / math.sqrt(len(rows))
    z_scores = np.abs(np.mean(rows, axis=0)) / np.where(standard_errors > 0, standard_errors, 1)
    worst = float(np.max(z_scores))
    if worst > _MAX_STANDARD_ERRORS and len(rows) > _MIN_INPUTS_FOR_TEST:
        warn_user(
            f"X: the mean of a coordinate is {worst:.0f} standard errors from 0, and the filter will be biased; "
            "subtract the mean, or add the negative of each input with its own target"
        )
