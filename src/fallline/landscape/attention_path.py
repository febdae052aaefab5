"""Training of softmax attention, and its regularization path: the best W of each norm R, for R → ∞.

With labels Yᵢ = ±1 and a head h, a vector or any function, that reads what attention returns,

    L(W) = mean log (1 + exp(−Yᵢ h(Xᵢᵀ softmax(XᵢWzᵢ))))          path:  argmin L(W)  over ‖W‖ ≤ R

The path has the same limits in direction as training without regularization: see `transformers_as_svm`.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import detached
from ..core.errors import InputError, call_or_raise_input_error, check_choice, check_flag, check_positive
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..core.running._host_loop import HostLoop, ProgressView
from ..core.running._job import accepts_run_options
from ..parts.ellipsoids import nearest_in_ball
from ..parts.endings import ended
from ..parts.scaling import column_scales, unscaled, warn_if_unscaled
from .attention_inputs import read_attention_samples

__all__ = ["AttentionPath", "attention_loss", "attention_path"]

_MAX_RELATIVE_GAP = 0.05  # a point is stationary if its Frank–Wolfe gap is below this fraction of what it has gained
_MAX_STEPS = 1000  # for each radius

# Each step tries all of these at once: fractions of the Frank–Wolfe step, and lengths of a preconditioned step in units
# of the scores.
_FRANK_WOLFE_STEP_FRACTIONS = 0.5 ** np.arange(24)
_PRECONDITIONED_STEP_LENGTHS = 2.0 ** np.arange(-12, 12)

_DEFAULT_NUM_RADII = 7
_LARGEST_DEFAULT_RADIUS = 64  # in units of the scores, at which softmax attention has long been saturated

Head = Array | Callable[[Array], Array]

_Data = tuple[Array, Array, Array, Head]
"""The tokens, the queries, the labels and the head."""


def attention_loss(
    W: Array | tuple[Array, Array], tokens: Array, queries: Array, labels: Array, head: Head
) -> Float[Array, ""]:
    """Compute the mean logistic loss of one attention layer, with one query in each sample.

    **Arguments:** `W` of shape (d, e), or a pair (K, Q) with W = KQᵀ; `tokens` of shape (n, T, d), `queries` (n, e),
    `labels` (n,), 1 or −1; `head`: a vector of length d, or a function from such a vector to a number.
    """
    matrix = W[0] @ W[1].T if isinstance(W, tuple) else W
    attention = jax.nn.softmax(jnp.einsum("ntd,de,ne->nt", tokens, matrix, queries), axis=1)
    attended = jnp.einsum("nt,ntd->nd", attention, tokens)
    outputs = jax.vmap(head)(attended) if callable(head) else attended @ head
    return jnp.mean(jax.nn.softplus(-labels * outputs))


@dataclasses.dataclass(frozen=True, eq=False)
class AttentionPath(Result):
    """The regularization path of an attention layer, a `Result` whose `x` are the weights.

    **Fields:**
    - `radii`: the bounds on the norm; `weights` and `losses`: the best matrix for each bound, and its loss.
    - `gaps`: by how much the linearized loss can still fall in each ball.
    - `baseline`: the loss of W = 0.
    - `steps`: the total number of steps for all radii.
    - `interrupted`: whether Ctrl-C has left out the larger radii.
    """

    radii: Float[np.ndarray, " r"]
    weights: Float[np.ndarray, "r d e"]
    losses: Float[np.ndarray, " r"]
    gaps: Float[np.ndarray, " r"] | float = 0.0
    baseline: float = math.nan
    steps: int = 0
    warnings: tuple[str, ...] = ()
    interrupted: bool = False

    @property
    def x(self) -> Float[np.ndarray, "r d e"]:
        return self.weights

    @property
    def status(self) -> Status:
        if self.interrupted:
            return ended("attention_path", Ending.INTERRUPTED, self.steps)
        rounding = 1e-12  # for a radius at which nothing can be gained
        is_stationary = np.all(self.gaps <= _MAX_RELATIVE_GAP * (self.baseline - self.losses) + rounding)
        return ended("attention_path", Ending.CONVERGED if is_stationary else Ending.STEP_LIMIT, self.steps)

    @property
    def quality(self) -> Quality:
        return Quality("last loss", float(self.losses[-1]), self.baseline, "even attention")

    def correlations(self, W: ArrayLike) -> Float[np.ndarray, " r"]:
        """Compute the cosine of the angle between each matrix and `W`, such as that of a `TokenSVM`."""
        reference = np.asarray(detached(W), float)
        norm_products = np.linalg.norm(self.weights, axis=(1, 2)) * np.linalg.norm(reference)
        return np.sum(self.weights * reference, axis=(1, 2)) / norm_products

    def __str__(self) -> str:
        rows = zip(self.radii, self.losses, strict=True)
        return self.summary("norm      loss", *(f"{radius:<10.4g}{loss:.6g}" for radius, loss in rows))


@accepts_run_options
def attention_path(
    tokens: ArrayLike,
    queries: ArrayLike,
    labels: ArrayLike,
    head: Head,
    radii: Sequence[float] | None = None,
    norm: str = "frobenius",
    *,
    standardize: bool = False,
    progress: bool | str = "auto",
) -> AttentionPath:
    """Compute the regularization path: minimize `attention_loss` subject to ‖W‖ ≤ R, for growing radii R.

    Each minimization starts from the previous solution, and takes Frank–Wolfe steps (Frank and Wolfe 1956) in float64.
    The loss is not convex, so the solutions are local minima. If the coordinates of the tokens differ far in scale,
    the steps in the Frobenius norm are preconditioned. Ctrl-C ends the path after the current radius.

    **Arguments:**
    - `tokens`, `queries`: n samples, each with T tokens and one query, of shapes (n, T, d) and (n, e).
    - `labels`: the class of each sample, as 1 and −1 or as 1 and 0.
    - `head`: the fixed classifier that is applied to the output of attention, as a function or a vector of weights.
    - `radii`: the values of R. The default is 1, 2, 4, … 64 if tokens and queries have the average norm 1, and is
      rescaled for other norms. With preconditioning, the largest default radius is chosen so that even the token
      coordinate of least variance can saturate the softmax.
    - `norm`: "frobenius" or "nuclear".
    - `standardize`: whether the norms and the default radii refer to standardized tokens. The weights are in the units
      of `tokens` either way. If False, a warning reports coordinates whose scales are very uneven.
    - `progress`: as for `minimize`.

    **Raises:** `InputError` for data of another kind.
    """
    check_choice("norm", norm, ("frobenius", "nuclear"))
    samples = read_attention_samples(tokens, queries, None)
    sample_count, _, token_size = samples.tokens.shape
    if len(samples.query_shape) > 1:
        raise InputError(
            "queries", got=f"shape {np.shape(queries)}", expected=f"({sample_count}, e): one for each sample"
        )
    signs = _read_labels(labels, samples.query_shape)
    check_flag("standardize", standardize)

    # Standardizing the tokens is equivalent to multiplying each row of W by a factor, its entry of `row_scales`.
    scaled_tokens, row_scales, warnings = _scale_tokens(
        samples.tokens, standardize=standardize, has_radii=radii is not None
    )
    needs_preconditioner = norm == "frobenius" and _has_uneven_scales(scaled_tokens)
    deviations = _coordinate_deviations(scaled_tokens) if needs_preconditioner else None
    if radii is None:
        radii = _default_radii(scaled_tokens, samples.queries, deviations)
    sorted_radii = _read_radii(radii)

    with jax.enable_x64(True):
        # A linear head is given as its vector of weights.
        head_or_vector = head if callable(head) else jnp.asarray(_read_head_vector(head, token_size))
        data = (jnp.asarray(samples.tokens), jnp.asarray(samples.queries), jnp.asarray(signs), head_or_vector)
        path = _follow_regularization_path(data, sorted_radii, row_scales, deviations, is_nuclear=norm == "nuclear")
    return dataclasses.replace(path, warnings=warnings)


def _has_uneven_scales(tokens: np.ndarray) -> bool:
    """Return whether some coordinates of the tokens, which are given as rows, vary far less than others."""
    scaling_problems = unscaled(tokens)
    return len(scaling_problems) > 0


def _scale_tokens(
    tokens: np.ndarray, *, standardize: bool, has_radii: bool
) -> tuple[np.ndarray, np.ndarray, tuple[str, ...]]:
    """Standardize the tokens if that is requested, or else warn if they are badly scaled.

    Attention does not change when all tokens are shifted, so standardizing the tokens only rescales the rows of W.
    `has_radii` says whether the user gave radii. The default radii depend on the mean of the tokens too.

    Return a matrix with one token in each row, the scales of the rows of W as a column, and the warnings.
    """
    token_size = tokens.shape[-1]
    token_rows = tokens.reshape(-1, token_size)
    if standardize:
        statistics = column_scales(token_rows)
        return statistics.standardize(token_rows), statistics.scale[:, None], ()
    warnings = warn_if_unscaled("tokens", token_rows, origin_matters=not has_radii)
    return token_rows, np.ones((token_size, 1)), warnings


def _follow_regularization_path(
    data: _Data, radii: np.ndarray, row_scales: np.ndarray, deviations: np.ndarray | None, *, is_nuclear: bool
) -> AttentionPath:
    """Minimize the attention loss in balls of growing radii, each time starting from the previous solution.

    **Arguments:**
    - `data`: the tokens, the queries, the labels, and the head (the classifier on the output of attention).
    - `row_scales`: a factor for each row of the weights W, of shape (d, 1). The minimization works on the scaled
      weights `row_scales` · W, and the radii bound their norm.
    - `deviations`: the standard deviations of the tokens' coordinates, which precondition the steps, or None.
    - `is_nuclear`: whether the norm is the nuclear norm instead of the Frobenius norm.

    Return the path. After Ctrl-C, the path holds only the radii that were finished.
    """
    tokens, queries, _, _ = data
    start = jnp.zeros((tokens.shape[2], queries.shape[1]))

    def loss(W: Array) -> Array:
        return attention_loss(W, *data)

    # Trace the loss once, so that an error in the user's head is reported as an error of that argument.
    call_or_raise_input_error("head", "a function", lambda: jax.eval_shape(loss, start))
    loss_at_zero = float(loss(start))
    scales = jnp.asarray(row_scales)
    preconditioner = None if deviations is None else jnp.asarray(deviations)
    solutions: list[_BallSolution] = []

    def show_progress() -> ProgressView:
        return ProgressView(len(solutions), {"loss": float(solutions[-1].loss)})

    with HostLoop("attention_path", len(radii), show_progress) as loop:
        for radius in radii:
            solution = _minimize_in_ball(data, start, scales, preconditioner, jnp.asarray(radius), is_nuclear)
            solutions.append(solution)
            start = solution.W
            should_stop = loop.report_and_check_stop(is_last=len(solutions) == len(radii))
            if should_stop:
                break

    # The Frank–Wolfe gap of a solution says how far the linearized loss can still fall within the ball.
    frank_wolfe_gaps = np.array([solution.gap for solution in solutions])
    scaled_weights = np.array([solution.W for solution in solutions])
    return AttentionPath(
        radii=radii[: len(solutions)],
        weights=scaled_weights / row_scales,
        losses=np.array([solution.loss for solution in solutions]),
        gaps=frank_wolfe_gaps,
        baseline=loss_at_zero,
        steps=sum(int(solution.steps) for solution in solutions),
        interrupted=len(solutions) < len(radii),
    )


def _read_labels(labels: ArrayLike, shape: tuple[int, ...]) -> np.ndarray:
    """Convert the user's labels, which are ±1 or else 1 and 0, to ±1."""
    expected = f"an array of shape {shape} with entries 1 and −1, or 1 and 0"
    try:
        signs = np.asarray(labels, float)
    except TypeError, ValueError:
        raise InputError("labels", got=trees.describe_array(labels), expected=expected) from None

    are_bits = np.all((signs == 0) | (signs == 1))
    if are_bits and signs.any():
        signs = 2 * signs - 1
    if signs.shape != shape or not np.all(np.abs(signs) == 1):
        raise InputError("labels", got=trees.describe_array(labels), expected=expected)
    return signs


def _default_radii(tokens: np.ndarray, queries: np.ndarray, deviations: np.ndarray | None) -> list[float]:
    """Space the radii geometrically, from scores of about 1 to saturated attention.

    If the coordinates' `deviations` are given, the last radius also saturates the coordinate that varies least.
    """
    token_norm = np.mean(np.linalg.norm(tokens, axis=1))
    query_norm = np.mean(np.linalg.norm(queries, axis=1))
    ratio = 2.0
    if deviations is not None:
        ratio = (_LARGEST_DEFAULT_RADIUS * token_norm / deviations.min()) ** (1 / (_DEFAULT_NUM_RADII - 1))
    return (ratio ** np.arange(_DEFAULT_NUM_RADII) / (token_norm * query_norm)).tolist()


def _read_radii(radii: Sequence[float]) -> np.ndarray:
    """Check that the user's radii are positive numbers, and sort them."""
    is_sequence = np.iterable(radii) and not isinstance(radii, str)
    values = list(radii) if is_sequence else []
    if not values:
        raise InputError("radii", got=repr(radii), expected="a sequence of numbers above 0")
    for radius in values:
        check_positive("radii", radius)
    return np.sort(np.asarray(values, float))


def _coordinate_deviations(tokens: Float[np.ndarray, "tokens d"]) -> Float[np.ndarray, "d 1"]:
    """Compute the standard deviation of each coordinate. A constant coordinate gets the largest one."""
    deviations = tokens.std(axis=0)
    return np.where(np.ptp(tokens, axis=0) > 0, deviations, deviations.max())[:, None]


def _read_head_vector(head: ArrayLike, size: int) -> Float[np.ndarray, " d"]:
    expected = f"a finite vector of length {size}, or a function of such vectors"
    try:
        vector = np.asarray(detached(head), float)
    except TypeError, ValueError:
        raise InputError("head", got=trees.describe_array(head), expected=expected) from None
    if vector.shape != (size,) or not np.all(np.isfinite(vector)):
        raise InputError("head", got=trees.describe_array(head), expected=expected)
    return vector


class _BallSolution(NamedTuple):
    """The best matrix in a ball, its loss, its Frank–Wolfe gap, and the number of steps that were taken."""

    W: Array
    loss: Array
    gap: Array
    steps: Array


@eqx.filter_jit
def _minimize_in_ball(
    data: _Data,
    start: Array,
    row_scales: Array,
    deviations: Array | None,
    radius: Array,
    is_nuclear: bool,
) -> _BallSolution:
    """Minimize the attention loss of W / `row_scales` subject to ‖W‖ ≤ `radius`, by the Frank–Wolfe method.

    Each iteration tries steps of many lengths. The method stops when no trial step lowers the loss.

    **Arguments:**
    - `data`: the tokens, the queries, the labels and the head.
    - `deviations`: the standard deviations of the tokens' coordinates, or None. If they are given, gradient steps that
      are preconditioned by them are tried too.
    - `is_nuclear`: whether the norm is the nuclear norm instead of the Frobenius norm.
    """
    _, queries, _, _ = data

    def loss(W: Array) -> Array:
        return attention_loss(W / row_scales, *data)

    def step(carry: tuple[Array, Array, Array, Array]) -> tuple[Array, Array, Array, Array]:
        """Evaluate all trial steps at once, and move to the best of them if it lowers the loss."""
        W, value, _, steps = carry
        gradient = jax.grad(loss)(W)

        # A Frank–Wolfe step goes a fraction of the way to the point of the ball where the linearized loss is least.
        direction = _minimize_linear_over_ball(gradient, radius, is_nuclear) - W
        trials = W + _FRANK_WOLFE_STEP_FRACTIONS[:, None, None] * direction
        if deviations is not None:
            trials = jnp.concatenate([trials, _preconditioned_trials(W, gradient, deviations, queries, radius)])

        values = jax.vmap(loss)(trials)
        best = jnp.argmin(values)
        has_improved = values[best] < value
        return jnp.where(has_improved, trials[best], W), jnp.minimum(value, values[best]), has_improved, steps + 1

    def should_continue(carry: tuple[Array, Array, Array, Array]) -> Array:
        _, _, has_improved, steps = carry
        return has_improved & (steps < _MAX_STEPS)

    initial_carry = (start, loss(start), jnp.bool_(True), jnp.int32(0))
    W, value, _, steps = jax.lax.while_loop(should_continue, step, initial_carry)

    # The Frank–Wolfe gap is 0 exactly at a stationary point.
    gradient = jax.grad(loss)(W)
    gap = jnp.vdot(gradient, W - _minimize_linear_over_ball(gradient, radius, is_nuclear))
    return _BallSolution(W=W, loss=value, gap=gap, steps=steps)


def _minimize_linear_over_ball(gradient: Array, radius: Array, is_nuclear: bool) -> Array:
    """Find the matrix in a nuclear or Frobenius ball that has the least inner product with the gradient."""
    if is_nuclear:
        left, _, right = jnp.linalg.svd(gradient, full_matrices=False)
        return -radius * jnp.outer(left[:, 0], right[0])
    return -radius * gradient / jnp.maximum(jnp.linalg.norm(gradient), jnp.finfo(gradient.dtype).tiny)


def _preconditioned_trials(W: Array, gradient: Array, deviations: Array, queries: Array, radius: Array) -> Array:
    """Take projected gradient steps of many lengths, in the metric in which the tokens' coordinates vary alike."""
    score_change = jnp.linalg.norm(gradient / deviations) * jnp.mean(jnp.linalg.norm(queries, axis=1))
    steps = (
        _PRECONDITIONED_STEP_LENGTHS[:, None, None]
        * gradient
        / deviations**2
        / jnp.where(score_change > 0, score_change, 1)
    )
    return jax.vmap(lambda trial: nearest_in_ball(trial, deviations**2, radius))(W - steps)
