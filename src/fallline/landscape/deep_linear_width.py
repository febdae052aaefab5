"""Deep linear networks: how wide they must be for gradient descent to reach a global minimum.

Solves min ℓ = ½ ‖U X − Y‖²_F over the weights of a network without activations or biases,

    U = W_L ⋯ W_1 / √(m^{L−1} d_out),   W_1 of shape (m, d_in), W_L of shape (d_out, m), the others (m, m)
    W_l ← W_l − η ∂ℓ/∂W_l in all layers at once,   ∂ℓ/∂W_l = a (W_L ⋯ W_{l+1})ᵀ (U X − Y) (W_{l−1} ⋯ W_1 X)ᵀ

from entries that are independent and N(0, 1), with a = 1 / √(m^{L−1} d_out). For narrow and deep networks it makes no
progress or diverges; for wide ones it converges at a rate that does not depend on the depth.

| paper                    | here                                             |
|--------------------------|--------------------------------------------------|
| L, m                     | `depth`, `width`                                 |
| f(·; W_1 … W_L) = U      | `multiply_scaled_layers`                                     |
| η = d_out / (3L ‖XᵀX‖₂)  | `compute_theorem_step_size`                                      |
| r, κ = λ_max / λ_r       | from `compute_gram_eigenvalues`: those of XᵀX that are not 0  |
| OPT = min_Φ ½ ‖ΦX − Y‖²_F | `DeepLinear.lower_bound`                        |
| 1 − ηLλ_r / (4 d_out)    | `certified_rate`                                 |

Source: S. S. Du and W. Hu, *Width Provably Matters in Optimization for Deep Linear Neural Networks*,
ICML 2019 (arXiv 1901.08572), abstract and main theorem.

Guarantee: for m ≥ C L max{r κ³ d_out (1 + ‖Φ*‖²), r κ³ log(r/δ), log L} with a C that the paper leaves
open, with probability at least 1 − δ, ℓ(t) − OPT ≤ (1 − ηLλ_r / (4 d_out))ᵗ (ℓ(0) − OPT) for all t: O(κ log(1/ε))
steps, whatever the depth. Narrow networks need exp(Ω(L)) steps (Shamir 2019).

Departures: none in the iterates. The abstract was at hand when this was written; the constants in η, in the rate
and in the width are recalled, and confirmed by measurement only. `infinite_width_factor` is not the paper's.

The smallest possible C is not known: widths far below `required_width(…, C=1)` already work, so that number is not a
necessary condition. The formula for η is for wide networks; with m = 1 it diverges. The theorem is about gradient
descent; `DeepLinear` can be used with any solver.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.typing import DTypeLike
from jaxtyping import Array, Bool, Float, Scalar
from numpy.typing import ArrayLike

from ..core.algorithms.optimizer import optimizer
from ..core.arrays import trees
from ..core.arrays.inputs import as_floats, cast_to_run_precision
from ..core.errors import (
    InputError,
    check_count,
    check_fraction,
    check_nonnegative,
    check_positive,
    is_traced,
    warn_user,
)
from ..core.models.tensors import without_tensors
from ..core.objectives.problem import Problem
from ..core.results.status import Ending
from ..core.running.setup import as_random_key
from ..core.running.sweep import sweep

__all__ = [
    "DeepLinear",
    "WidthSweep",
    "certified_rate",
    "compute_gram_eigenvalues",
    "compute_theorem_step_size",
    "deep_linear_width",
    "draw_initial_weights",
    "infinite_width_factor",
    "multiply_scaled_layers",
    "required_width",
]

Weights = Sequence[Float[Array, "rows columns"]]

_STEP_SIZE_TOLERANCE = 1e-6  # relative; a step size that exceeds the theorem's by less does so by rounding
_MAX_DENSE_SIDE = 32  # beyond this, a full decomposition of every layer would take longer than the descent


class DeepLinear(Problem):
    """The loss ½ ‖U X − Y‖²_F of a list of weights W_1 … W_L, whose scaled product is U.

    Its lower bound is OPT, the least value over all linear maps, which every width of at least
    min(d_in, d_out) attains.

    **Arguments:** `X` of shape (d_in, n) and `Y` of shape (d_out, n): a column for each example.

    **Raises:** `InputError` for data of another kind, and for X = 0; and when it is evaluated, for weights whose
    product does not have the shape (d_out, d_in).
    """

    inputs: Float[Array, "d_in n"]
    targets: Float[Array, "d_out n"]
    optimum: Float[np.ndarray, ""]

    def __init__(self, X: ArrayLike, Y: ArrayLike):
        inputs = _as_matrix("X", X)
        targets = _as_matrix("Y", Y)
        residual = targets - compute_least_squares_fit(inputs, targets)
        self.inputs, self.targets = cast_to_run_precision((inputs, targets))
        self.optimum = np.asarray(0.5 * np.sum(residual**2), jax.dtypes.canonicalize_dtype(float))

    def value(self, x: Weights) -> Float[Array, ""]:
        _check_weights(x, len(self.inputs), len(self.targets))
        residual = jnp.matmul(multiply_scaled_layers(x), jnp.asarray(self.inputs), precision="highest") - self.targets
        return 0.5 * jnp.sum(residual**2)

    @property
    def lower_bound(self) -> Scalar:
        return cast(Scalar, self.optimum)


def multiply_scaled_layers(weights: Weights) -> Float[Array, "d_out d_in"]:
    """Multiply the layers to the network's linear map U.

    Each layer is divided by the square root of its number of rows before the next multiplication. Otherwise the product
    of the weights, and m^{(L−1)/2}, would overflow in float32 (at m = 256 from L = 33 on, their squares from 17 on).
    """
    *earlier_layers, last = weights
    product = last / math.sqrt(last.shape[0])
    for weight in reversed(earlier_layers):
        product = jnp.matmul(product, weight, precision="highest") / math.sqrt(weight.shape[0])
    return product


def draw_initial_weights(
    key: Array | int, d_in: int, width: int, depth: int, d_out: int, dtype: DTypeLike = float
) -> list[Float[Array, "rows columns"]]:
    """Draw W_1 … W_L with independent N(0, 1) entries. The loss there is of order ‖X‖²_F + ‖Y‖²_F at any width.

    **Arguments:** `key` — a JAX PRNG key or an integer seed; `depth` L counts the matrices.

    **Raises:** `InputError` for sizes below 1.
    """
    for name, size in {"d_in": d_in, "width": width, "depth": depth, "d_out": d_out}.items():
        check_count(name, size, 1)
    sizes = [d_in, *[width] * (depth - 1), d_out]
    layer_keys = jax.random.split(as_random_key(key, "initial_weights"), depth)
    return [
        jax.random.normal(layer_key, (fan_out, fan_in), dtype)
        for layer_key, fan_in, fan_out in zip(layer_keys, sizes[:-1], sizes[1:], strict=True)
    ]


# ---- quantities of the theorem --------------------------------------------------------------------


def compute_gram_eigenvalues(X: ArrayLike) -> Float[np.ndarray, " r"]:
    """Compute the r nonzero eigenvalues of XᵀX in decreasing order. The first over the last is κ.

    **Raises:** `InputError` where X is no finite real matrix, or zero.
    """
    singular_values, _ = _thin_svd(X)
    return singular_values**2


def compute_least_squares_fit(X: ArrayLike, Y: ArrayLike) -> Float[np.ndarray, "d_out n"]:
    """Compute Φ* X, the least-squares fit of Y by a linear map of X, in float64.

    **Raises:** `InputError` for arrays that are no finite real matrices with as many columns, and for X = 0.
    """
    _, row_basis = _thin_svd(X)
    targets = _as_matrix("Y", Y)
    if targets.shape[1] != row_basis.shape[1]:
        raise InputError("Y", got=trees.describe_array(targets), expected=f"{row_basis.shape[1]} columns, as X has")
    return np.asarray(targets, np.float64) @ row_basis.T @ row_basis


def compute_theorem_step_size(X: ArrayLike, depth: int, d_out: int) -> float:
    """Compute the theorem's step size η = d_out / (3L ‖XᵀX‖₂) for the depth L."""
    check_count("depth", depth, 1)
    check_count("d_out", d_out, 1)
    return float(d_out / (3 * depth * compute_gram_eigenvalues(X)[0]))


def certified_rate(X: ArrayLike, depth: int, d_out: int, step_size: float) -> float:
    """Compute the factor 1 − ηLλ_r / (4 d_out) by which the excess loss falls in each step of a wide network.

    **Raises:** `InputError` for values out of range. Warns where η is above the theorem's.
    """
    effective_steps = _effective_steps(X, depth, d_out, step_size)
    excess_factor = 3 * effective_steps[0]  # the step size over the theorem's
    if excess_factor > 1 + _STEP_SIZE_TOLERANCE:
        warn_user(f"step_size: {step_size:g} is {excess_factor:.4g} times the theorem's; no rate is guaranteed for it")
    return float(1 - effective_steps[-1] / 4)


def infinite_width_factor(X: ArrayLike, depth: int, d_out: int, step_size: float) -> float:
    """Compute the slowest factor of the excess loss per step at infinite width: max_i (1 − ηLλ_i / d_out)².

    With the theorem's η that is (1 − 1/(3κ))². Weights hardly move then, and the residual in the i-th
    eigendirection of XᵀX is multiplied by 1 − ηLλ_i / d_out in each step.
    """
    return float(np.max((1 - _effective_steps(X, depth, d_out, step_size)) ** 2))


def _effective_steps(X: ArrayLike, depth: int, d_out: int, step_size: float) -> Float[np.ndarray, " r"]:
    """Compute ηLλ_i / d_out, the fraction of the residual that a step removes along each eigenvector of XᵀX."""
    check_count("depth", depth, 1)
    check_count("d_out", d_out, 1)
    check_positive("step_size", step_size)
    return step_size * depth * compute_gram_eigenvalues(X) / d_out


def required_width(
    depth: int, rank: int, kappa: float, d_out: int, phi_norm: float, delta: float, C: float = 1.0
) -> float:
    """Compute the width at which gradient descent provably trains a deep linear network to a global minimum.

    For inputs X, the width is

        C L max{r κ³ d_out (1 + ‖Φ*‖²), r κ³ log(r/δ), log L}.

    **Arguments:**
    - `depth`: L; `d_out`: the number of outputs.
    - `rank`, `kappa`: the rank r of X, and the condition number κ of XᵀX.
    - `phi_norm`: the spectral norm of the least-squares map Φ*.
    - `delta`: the probability δ of failure.
    - `C`: the theorem's constant. Its value is not known, so only the growth of the result is meaningful.

    **Raises:** `InputError` for values out of range.
    """
    check_count("depth", depth, 1)
    check_count("rank", rank, 1)
    check_count("d_out", d_out, 1)
    check_positive("kappa", kappa)
    if kappa < 1:
        raise InputError("kappa", got=kappa, expected="a number of at least 1")
    check_nonnegative("phi_norm", phi_norm)
    check_positive("delta", delta)
    check_positive("C", C)
    check_fraction("delta", delta)

    conditioning = rank * kappa**3
    target_term = conditioning * d_out * (1 + phi_norm**2)
    confidence_term = conditioning * math.log(rank / delta)
    return C * depth * max(target_term, confidence_term, math.log(depth))


# ---- the sweep ------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class WidthSweep:
    """Gradient descent over a grid; the leading axes of the arrays are depths, widths, seeds.

    **Fields:**
    - `depths`, `widths`, `seeds`: the grid; `optimum`: OPT.
    - `gaps`: ℓ(t) − OPT before the first step and after each; infinite from where a run diverged.
    - `drift`: the largest ‖W_l(T) − W_l(0)‖₂ / ‖W_l(0)‖₂ of all layers; infinite where the run diverged.
    - `rate`: the certified factor per step; `limit`: the factor for infinite width. Neither depends on the depth.
    """

    depths: tuple[int, ...]
    widths: tuple[int, ...]
    seeds: tuple[int, ...]
    optimum: float
    gaps: Float[np.ndarray, "depths widths seeds times"]
    drift: Float[np.ndarray, "depths widths seeds"]
    rate: float
    limit: float

    @property
    def ratio(self) -> Float[np.ndarray, "depths widths seeds"]:
        """The final gap divided by the first."""
        return self.gaps[..., -1] / self.gaps[..., 0]

    @property
    def violations(self) -> Bool[np.ndarray, "depths widths seeds times"]:
        """Where the gap is above the theorem's bound by more than rounding errors."""
        relative_bound = self.rate ** np.arange(self.gaps.shape[-1])
        return self.gaps > np.maximum(relative_bound, self._relative_rounding_floor) * self.gaps[..., :1]

    @property
    def factor(self) -> Float[np.ndarray, "depths widths seeds"]:
        """The factor per step: the geometric mean over all steps until the gap is as small as rounding errors."""
        relative = self.gaps / self.gaps[..., :1]
        steps = np.maximum(np.sum(relative > self._relative_rounding_floor, axis=-1) - 1, 1)
        return np.take_along_axis(relative, steps[..., None], axis=-1)[..., 0] ** (1 / steps)

    def steps_to(self, target: float) -> Float[np.ndarray, "depths widths seeds"]:
        """Steps until the gap is `target` times the first; infinite where it never was."""
        reached = self.gaps <= target * self.gaps[..., :1]
        return np.where(reached.any(axis=-1), reached.argmax(axis=-1), np.inf)

    def success(self, target: float = 1e-3) -> Float[np.ndarray, "depths widths"]:
        """The fraction of seeds whose final gap is at most `target` times the first."""
        return np.mean(self.ratio <= target, axis=-1)

    @property
    def _relative_rounding_floor(self) -> float:
        """The smallest gap that is not only rounding error, relative to the first."""
        return float(100 * np.finfo(self.gaps.dtype).eps) ** 2


def deep_linear_width(
    X: ArrayLike,
    Y: ArrayLike,
    *,
    depths: Sequence[int],
    widths: Sequence[int],
    seeds: Sequence[int] = (0, 1, 2),
    steps: int = 300,
    step_scale: float = 1.0,
) -> WidthSweep:
    """Train deep linear networks by gradient descent for each combination of depth, width and random seed.

    The loss is ℓ = ½ ‖UX − Y‖², where U is the scaled product of the layers (see `DeepLinear`). The optimality gap is
    ℓ minus its global minimum.

    **Arguments:**
    - `X` of shape (d_in, n), `Y` of shape (d_out, n); the runs are in X's precision.
    - `depths`, `widths`, `seeds`: the grid; `steps`: the number of steps of each run.
    - `step_scale`: a factor for the step size η = d_out / (3L ‖XᵀX‖₂) at the depth L. With this η, wide networks
      provably converge.

    All seeds of one depth and width run in one compiled loop.

    **Returns:** a `WidthSweep` with the optimality gaps of all runs.

    **Raises:** `InputError` for numbers and data that cannot be used. Warns if the step size exceeds η.

    **Example:** At depth 16 gradient descent converges from all three seeds at width 64, and from none at width 2.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> X, Y = rng.normal(size=(2, 20)), rng.normal(size=(2, 20))
    >>> gaps = fl.landscape.deep_linear_width(X, Y, depths=[16], widths=[2, 64]).gaps[0]
    >>> print(gaps[..., -1] < 1e-4 * gaps[..., 0])
    [[False False False]
     [ True  True  True]]
    ```
    """
    check_positive("step_scale", step_scale)
    depths = _as_counts("depths", depths, minimum=1)
    widths = _as_counts("widths", widths, minimum=1)
    seeds = _as_counts("seeds", seeds, minimum=0)
    check_count("steps", steps, 1)
    inputs = _as_matrix("X", X)
    targets = _as_matrix("Y", Y)

    # Train on the least-squares fit of Y instead of Y. The gradients stay the same, because the residual of the fit is
    # orthogonal to all outputs of a network. The loss is then the optimality gap itself, free of cancellation.
    optimum = float(DeepLinear(inputs, targets).optimum)
    problem = DeepLinear(inputs, compute_least_squares_fit(inputs, targets).astype(inputs.dtype))

    d_out = len(targets)
    step_sizes = [step_scale * compute_theorem_step_size(inputs, depth, d_out) for depth in depths]

    # Theory gives two factors by which the gap shrinks per step: a proved bound for wide networks, and the limit for
    # infinite width. Neither depends on the depth, so the first depth stands for all.
    proved_factor = certified_rate(inputs, depths[0], d_out, step_sizes[0])
    limit_factor = infinite_width_factor(inputs, depths[0], d_out, step_sizes[0])

    # A run's drift is the largest relative change of a layer's weights during training.
    gaps = []
    drifts = []
    for depth, step_size in zip(depths, step_sizes, strict=True):
        runs = [_descend_from_each_seed(problem, depth, width, seeds, steps, step_size) for width in widths]
        gaps.append([run_gaps for run_gaps, _ in runs])
        drifts.append([run_drifts for _, run_drifts in runs])
    return WidthSweep(
        depths=depths,
        widths=widths,
        seeds=seeds,
        optimum=optimum,
        gaps=np.array(gaps),
        drift=np.array(drifts),
        rate=proved_factor,
        limit=limit_factor,
    )


def _descend_from_each_seed(
    problem: DeepLinear, depth: int, width: int, seeds: tuple[int, ...], steps: int, learning_rate: float
) -> tuple[Float[np.ndarray, "seeds times"], Float[np.ndarray, " seeds"]]:
    """Train a deep linear network of one depth and width by gradient descent, once for each seed.

    Return the loss curves and the drifts of the runs. A run's drift is the largest relative change of any layer, in the
    spectral norm. The losses and the drift are infinite after a run has diverged.
    """

    def initialize(key: Array) -> list[Float[Array, "rows columns"]]:
        return draw_initial_weights(key, len(problem.inputs), width, depth, len(problem.targets), problem.inputs.dtype)

    descent = optimizer(optax.sgd, learning_rate=learning_rate)
    runs = sweep(problem, initialize, descent, seeds, steps=steps, stop=None, record=("value",))
    endings = np.asarray(runs.status.code)
    if np.any(endings == Ending.INTERRUPTED):
        raise KeyboardInterrupt
    has_diverged = endings == Ending.DIVERGED

    recorded_losses = _expand_records(np.asarray(runs.history["value"]), np.asarray(runs.history["step"]), steps)

    # A run that ended early keeps its final loss for the remaining steps.
    final_losses = np.where(has_diverged, np.inf, np.asarray(runs.value))
    losses = np.where(np.isnan(recorded_losses), final_losses[:, None], recorded_losses)

    drifts = np.full(len(seeds), np.inf)
    for run in np.flatnonzero(~has_diverged):
        initial_layers = initialize(jax.random.key(seeds[run]))
        final_layers = [layer_of_all_runs[run] for layer_of_all_runs in runs.x]
        layer_pairs = zip(final_layers, initial_layers, strict=True)
        drifts[run] = max(_spectral_norm(final - initial) / _spectral_norm(initial) for final, initial in layer_pairs)
    return losses, drifts


def _expand_records(
    records: Float[np.ndarray, "runs records"], record_steps: np.ndarray, steps: int
) -> Float[np.ndarray, "runs times"]:
    """Expand values that were recorded only at `record_steps` to one value for each of the steps 0, …, `steps`.

    Each record is repeated until the next record. The steps after the last record get NaN.
    """
    recorded_length = record_steps[-1] + 1
    repetitions = np.diff(record_steps, append=recorded_length)
    values = np.full((len(records), steps + 1), np.nan, records.dtype)
    values[:, :recorded_length] = np.repeat(records, repetitions, axis=1)
    return values


def _spectral_norm(matrix: ArrayLike) -> float:
    """Compute the largest singular value, by an iterative method if the matrix is large."""
    matrix = np.asarray(matrix)
    side = min(matrix.shape)
    if side <= _MAX_DENSE_SIDE or not matrix.any():
        return float(np.linalg.norm(matrix, ord=2))
    from scipy.sparse.linalg import svds

    singular_values = svds(matrix, k=1, v0=np.ones(side, matrix.dtype), return_singular_vectors=False)
    return float(np.asarray(singular_values)[0])


# ---- checks ---------------------------------------------------------------------------------------


def _thin_svd(X: ArrayLike) -> tuple[Float[np.ndarray, " r"], Float[np.ndarray, "r n"]]:
    """Return the singular values of X that are above its rounding errors, and their right singular vectors as rows."""
    matrix = _as_matrix("X", X)
    _, singular_values, right_vectors = np.linalg.svd(np.asarray(matrix, np.float64), full_matrices=False)
    rank = int(np.sum(singular_values > max(matrix.shape) * float(jnp.finfo(matrix.dtype).eps) * singular_values[0]))
    if rank == 0:
        raise InputError("X", got=f"{trees.describe_array(matrix)} of rank 0", expected="a matrix that is not zero")
    return singular_values[:rank], right_vectors[:rank]


def _as_matrix(name: str, value: ArrayLike) -> Float[np.ndarray, "rows columns"]:
    """Check the user's data, and return them as a matrix on the host. Numbers in 64 bits keep all their bits."""
    if is_traced(value):
        raise InputError(name, got="a traced value", expected="a concrete array, whose rank can be computed")
    matrix = as_floats(name, value, "a real array of two axes, a column for each example", ndim=2)
    original = without_tensors(value)
    return np.asarray(original if trees.is_floating(original) else matrix)


def _check_weights(x: object, d_in: int, d_out: int) -> None:
    """Refuse anything but a list of matrices that can be multiplied, from `d_in` inputs to `d_out` outputs."""
    shapes = [np.shape(weight) for weight in x] if isinstance(x, list | tuple) else []
    if shapes and all(len(shape) == 2 for shape in shapes):
        output_sizes, input_sizes = zip(*shapes, strict=True)
        if (d_in, *output_sizes) == (*input_sizes, d_out):
            return
    description = ", ".join(map(str, shapes)) or type(x).__name__
    raise InputError(
        "x0", got=description, expected=f"a list of matrices W_1 … W_L whose product has the shape ({d_out}, {d_in})"
    )


def _as_counts(name: str, numbers: Sequence[int], minimum: int) -> tuple[int, ...]:
    """Check that there is at least one number, and that all are whole and at least `minimum`."""
    try:
        values = np.ravel(numbers).tolist()
    except ValueError:  # the rows have different lengths
        raise InputError(name, got=numbers, expected="whole numbers") from None
    if not values:
        raise InputError(name, got="none", expected="at least one")
    for value in values:
        check_count(name, value, minimum)
    return tuple(map(int, values))
