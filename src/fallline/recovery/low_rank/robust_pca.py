"""Robust PCA by gradient descent and thresholding: find a low-rank matrix although some entries are grossly wrong.

Solves Y = M + S for M = UVᵀ of rank r and S with at most an α-fraction of entries in each row and each column,
by gradient descent on

    f(U, V; S) = ½ ‖UVᵀ + S − Y‖² + ⅛ ‖UᵀU − VᵀV‖²

where S is computed from the residual at each point: T_α keeps an entry that is among the ⌈α n₂⌉ largest of its row and
among the ⌈α n₁⌉ largest of its column (ties included), and sets the others to 0.

    start:  S₀ = T_α[Y],   LΣRᵀ ≈ Y − S₀ of rank r,   U = LΣ^{1/2},   V = RΣ^{1/2}
    loop:   S = T_{γα}[Y − UVᵀ],   G = UVᵀ + S − Y,   D = UᵀU − VᵀV
            U ← Π_U(U − η (G V + ½ U D)),   V ← Π_V(V − η (Gᵀ U − ½ V D))

Π scales rows down to the norm √(2μr/n) ‖U₀‖. Where only some entries are seen, G is 0 on the others, and with a
fraction p seen, T keeps the γpα-fraction, also at the start, and the first term of f is divided by p.

| paper     | here                              |
|-----------|-----------------------------------|
| Y, Ω      | `y`, `observed`                   |
| (U, V)    | `x`, `Factors`                    |
| S         | the second of `RobustPCA.parts`   |
| α, γ      | `alpha`, `gamma`                  |
| η σ₁      | `step_size`                       |
| μ         | `incoherence`                     |

Source: X. Yi, D. Park, Y. Chen and C. Caramanis, *Fast Algorithms for Robust PCA via Gradient Descent*, NeurIPS 2016
(arXiv 1605.07784), Algorithms 1 and 2; Y. Chi, Y. M. Lu and Y. Chen, *Nonconvex Optimization Meets Low-Rank Matrix
Factorization: An Overview* (2019), Section VI.

Guarantee: for M of condition number κ with μ-incoherent factors and α ≲ 1/(μ κ^{1/2} r^{3/2} + μκr) the error falls
like (1 − c/κ)ᵗ, a step costs O(r n₁ n₂); with some entries seen, p ≳ μ²r² log n/n times a polynomial of κ. The
theorem's wording is not verified.

Departures: if ties would more than double the number of entries that T keeps in a row or column, they do not count as
errors. The paper keeps all ties, which in a constant matrix is every entry. The projection is off unless an incoherence
is given. σ₁ is computed from Y − S₀, since the outliers determine that of Y. The thresholds of rows and columns are
found by bisection instead of sorting (`parts.selection`).

By default `robust_pca` runs on the host. It starts from the data clipped around their medians, solves for each factor
by least squares in place of a gradient step, and takes as errors the residuals above 4.5 times the medians of their row
and their column, so that it needs no α. In its last sweeps a ridge shrinks the components that are not far above the
noise; for exact data it is 0. A long matrix starts from the fit of a sample of its rows.

Use it where few entries are wrong, at any place and by any amount. A given α must be at least the *largest* fraction of
errors in any row or column, not the average one. For gradient descent a single row with more large errors spoils the
initial point; if α is too large, true entries are ignored (with three times the fraction: 7 % error after 300 steps);
if it is too small, errors remain; and the number of steps grows with the condition number of M.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from typing import Any, ClassVar, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Bool, Float

from ...core.algorithms.solver import ONE_GRADIENT_CALL, Solver, State, evaluate
from ...core.arrays import trees
from ...core.arrays.inputs import as_float64, as_floats, as_numpy, check_numeric_leaves
from ...core.errors import InputError, check_flag, check_positive, is_inside_jax_transform, is_traced
from ...core.objectives.problem import Problem
from ...core.running._job import accepts_run_options
from ...core.running.options import RecordOptions
from ...core.running.setup import as_random_key
from ...core.running.stopping import StoppingRule
from ...parts._ignored import warn_of_ignored_options
from ...parts._number_types import Count, Scalar
from ...parts.generators import generator
from ...parts.linalg import leading_svd
from ...parts.selection import threshold_of_largest
from .._stored_start import StoredStart, factor_shapes, read_stored_start
from .._unmeasured import flag_undetermined_lines
from ..losses import Loss
from ..operators import Operator, as_plain
from ..problem import Recovery
from ..recover import make_initial_point, run_recovery
from ..result import Recovered
from ..structures import Factors, TwoFactors
from ._robust_factors import DEFAULT_NOISE, run_robust_recovery
from .column_units import find_large_columns, restore_column_units, solve_or_retry_standardized

__all__ = [
    "ObservedMatrix",
    "RobustPCA",
    "Trimmed",
    "mark_largest_entries",
    "robust_pca",
    "robust_pca_start",
    "trimmed_gradient",
]

_BALANCE_WEIGHT = 1.0  # ⅛ ‖UᵀU − VᵀV‖²
_SAMPLE_ROWS = 256  # rows that tell the size of a column
# if ties make T keep more than so many times its share of a row or column, they do not count as errors
_MAX_TIE_FACTOR = 2
_ROUNDING_SLACK = 1e-6  # so that ⌈0.1 · 300⌉ is 30 in spite of rounding errors
_DEFAULT_GAMMA = 1.5  # the default of `robust_pca`
_VALID_ALPHA = 0.1  # stands in for a missing `alpha` while `gamma` is checked


@jax.jit
def mark_largest_entries(a: Float[Array, "n1 n2"], fraction: Scalar) -> Bool[Array, "n1 n2"]:
    """Mark the entries of `a` that are among the largest `fraction`, by magnitude, of both their row and their column.

    Entries that tie with the threshold are marked too, unless they would more than double the count in a line.
    """
    sizes = jnp.abs(a)
    is_marked = jnp.bool_(True)
    for axis in (1, 0):
        count = jnp.maximum(jnp.ceil(fraction * a.shape[axis] * (1 - _ROUNDING_SLACK)), 1)
        threshold = threshold_of_largest(a, count, axis=axis)
        has_many_ties = jnp.sum(sizes >= threshold, axis=axis, keepdims=True) > _MAX_TIE_FACTOR * count
        is_marked = is_marked & (sizes >= threshold) & ~(has_many_ties & (sizes == threshold))
    return is_marked


@functools.partial(jax.jit, static_argnames="rank")
def trimmed_svd(y: Float[Array, "n1 n2"], fraction: Scalar, rank: int, key: Array) -> tuple[Array, Array, Array]:
    """Return U, σ and V of the truncated SVD of `y`, with the entries that `mark_largest_entries` marks set to 0."""
    clean = jnp.where(mark_largest_entries(y, fraction), 0, y)
    return leading_svd(lambda right: clean @ right, lambda left: clean.T @ left, y.shape, rank, key, y.dtype)


class Trimmed(Loss):
    """The squared error ½ Σ (u − y)² of a matrix, without the largest γα-fraction of each row and column.

    **Arguments:** `alpha`, `gamma` — see `RobustPCA`; `seen` — the fraction of entries that are observed.
    """

    phaseless: ClassVar[bool] = False
    step_size: ClassVar[float | None] = 0.5

    alpha: Scalar
    gamma: Scalar
    observed_fraction: Scalar

    def __init__(self, alpha: float, gamma: float = 1.5, seen: Scalar = 1.0):
        """Check the arguments: 0 < alpha < 1, and 1 < gamma ≤ 1 / alpha.

        `alpha` bounds the fraction of errors in each row and column, of which the loss leaves out `gamma` times as
        many. `seen` is the fraction of the entries that are observed.
        """
        check_numeric_leaves("seen", seen)
        check_positive("alpha", alpha)
        check_positive("gamma", gamma)

        if not is_traced((alpha, gamma)):
            if not alpha < 1:
                raise InputError("alpha", got=alpha, expected="a number above 0 and below 1")
            if not gamma > 1:
                raise InputError("gamma", got=gamma, expected="a number above 1")
            if not gamma * alpha <= 1:
                raise InputError("gamma", got=gamma, expected=f"at most 1 / alpha = {1 / alpha:g}")

        self.alpha = alpha
        self.gamma = gamma
        self.observed_fraction = seen

    def errors(self, off: Float[Array, "n1 n2"]) -> Bool[Array, "n1 n2"]:
        """Mark the entries that count as gross errors, judging by the residuals `off`."""
        return mark_largest_entries(jax.lax.stop_gradient(off), self.gamma * self.alpha * self.observed_fraction)

    def trusted(self, off: Array) -> Array:
        return ~self.errors(off)

    def value(self, u: Array, y: Array, relative: Array) -> Float[Array, ""]:
        return self.value_and_dual(u, y, relative)[0]

    def dual(self, u: Array, y: Array, relative: Array) -> Array:
        return self.value_and_dual(u, y, relative)[1]

    def value_and_dual(self, u: Array, y: Array, relative: Array) -> tuple[Float[Array, ""], Array]:
        residuals = u - y
        trusted_residuals = jnp.where(self.errors(residuals), 0, residuals)
        return jnp.sum(trusted_residuals**2) / 2, trusted_residuals

    def unit(self, y: Array, count: Count) -> Scalar:
        """Estimate the largest singular value of the low-rank part, from the data without their largest entries."""
        return trimmed_svd(y, self.start_fraction(), 1, jax.random.key(0))[1][0] / self.observed_fraction

    def start_fraction(self) -> Array | float:
        """Return the fraction of each row and column that counts as errors at the start.

        If only some entries are observed, the number of errors among them varies, so the fraction gets the margin γ.
        """
        return self.alpha * self.observed_fraction * jnp.where(self.observed_fraction < 1, self.gamma, 1)


class _ReleasedTrimmed(Trimmed):  # pyright: ignore[reportUnusedClass]
    """A name of `Trimmed` in saved results."""


class ObservedMatrix(Operator):
    """Keeps the entries of a matrix where `observed` is 1, and sets the others to 0; with None it keeps all."""

    matrix: tuple[int, int] = eqx.field(static=True)
    observed: Float[Array, "n1 n2"] | None

    @property
    def shape(self) -> tuple[int, ...]:
        return self.matrix

    @property
    def out_shape(self) -> tuple[int, ...]:
        return self.matrix

    @property
    def dtype(self) -> Any:
        return jnp.float32 if self.observed is None else self.observed.dtype

    @property
    def column_numbers(self) -> Any:
        return np.arange(self.matrix[1], dtype=np.int32)

    def mv(self, x: Array) -> Array:
        return x if self.observed is None else self.observed * x

    def adjoint(self, v: Array) -> Array:
        return self.mv(v)

    def squared_row_norms(self) -> Float[Array, ...]:
        return jnp.ones(()) if self.observed is None else self.observed


class RobustPCA(Recovery):
    """Find a low-rank matrix from data with gross errors, Y = UVᵀ + S. The point is `Factors(U, V)`.

    This is a `Recovery` with the loss `Trimmed`, scaled by σ₁. Any gradient-based solver can be used.

    **Arguments:**
    - `y`: the matrix, of shape (n1, n2).
    - `rank`: r, of the low-rank part.
    - `alpha`: α, a bound on the fraction of errors in every row and every column.
    - `gamma`: γ > 1 with γα ≤ 1: during the descent a fraction γα counts as errors.
    - `observed`: booleans of the shape of `y`, True for known entries; by default all that are not masked.

    **Raises:** `InputError` for values out of range, and for data that are not a finite matrix.
    """

    structure: TwoFactors  # type: ignore[override]
    loss: Trimmed  # type: ignore[override]

    def __init__(self, y: Any, rank: int, alpha: float, *, gamma: float = 1.5, observed: Any = None):
        """Set the unknown entries to 0, and pose the problem with an operator that keeps the known ones."""
        y, observed = _convert_matrix(y, observed)
        seen = 1.0
        mask = None
        if observed is not None:
            mask = jnp.asarray(observed).astype(y.dtype)
            seen = jnp.mean(mask)
            y = jnp.where(observed, y, 0)
        op = ObservedMatrix((int(y.shape[0]), int(y.shape[1])), mask)
        super().__init__(op, y, TwoFactors(rank, _BALANCE_WEIGHT), Trimmed(alpha, gamma, seen))

    def parts(self, x: Factors) -> tuple[Float[Array, "n1 n2"], Float[Array, "n1 n2"]]:
        """Return the low-rank part UVᵀ, and the sparse part: the residuals that count as gross errors."""
        low_rank = self.structure.lift(x)
        residuals = self.y - self.op.mv(low_rank)
        return low_rank, jnp.where(self.loss.errors(residuals), residuals, 0)


def _convert_matrix(y: Any, observed: Any) -> tuple[Any, Any]:
    """Convert `y` to the precision of the run, and return it with the mask of its known entries.

    There are two optional sources for the mask: the boolean array `observed`, and the mask of `y` if that is a NumPy
    masked array. An entry is known if neither source excludes it. Without either source, the returned mask is None.
    """
    is_masked = np.ma.getmaskarray(y) if np.ma.is_masked(y) else None
    y = as_floats("y", y, "a matrix of real numbers", ndim=2, requires_finite=False)
    if is_masked is not None and observed is None:
        observed = ~is_masked

    # Check the mask, and combine the two sources if both are given.
    if observed is not None:
        observed = observed if isinstance(observed, jax.Array) else as_plain("observed", observed)
        if np.shape(observed) != np.shape(y) or observed.dtype != np.bool_:
            raise InputError(
                "observed", got=trees.describe_array(observed), expected=f"booleans of the shape of y, {np.shape(y)}"
            )
        observed = observed if is_masked is None else observed & ~is_masked
        if not is_traced(observed) and not np.any(observed):
            raise InputError("observed", got="no entry", expected="at least one")
    return y, observed


def robust_pca_start(problem: RobustPCA, key: Array) -> Factors:
    """Return balanced factors of the truncated SVD of the data, without their largest entries.

    The data are divided by the fraction of entries that are observed.
    """
    if not isinstance(problem, RobustPCA):
        raise InputError("problem", got=type(problem).__name__, expected="a RobustPCA problem")
    loss = problem.loss
    key = as_random_key(key, "the initial point")
    left, values, right = trimmed_svd(jnp.asarray(problem.y), loss.start_fraction(), problem.structure.rank, key)
    roots = jnp.sqrt(values / loss.observed_fraction)
    return Factors(left * roots, right * roots)


class TrimmedGradientState(State):
    """`bounds` are the largest norms that rows of U and of V may have."""

    bounds: Factors


class TrimmedGradient(Solver):
    """Gradient descent on two factors, whose rows are clipped to the norm that the `incoherence` allows."""

    step_size: Scalar
    incoherence: Scalar
    tolerance: Scalar

    def stopping(self) -> StoppingRule | None:
        return None  # `done` tests the gradient relative to the size of the point

    @property
    def name(self) -> str:
        return "trimmed_gradient"

    def init(self, problem: Problem, x: Factors, *, key: Array | None) -> TrimmedGradientState:
        bounds = Factors(*(row_norm_bound(factor, self.incoherence) for factor in x))
        return TrimmedGradientState(
            **self._fields_at(problem, clip_rows(x, bounds)), bounds=bounds, calls=ONE_GRADIENT_CALL
        )

    def step(self, problem: Problem, state: TrimmedGradientState, *, key: Array | None) -> TrimmedGradientState:
        x = jax.tree.map(lambda a, g: (a - self.step_size * g).astype(a.dtype), state.x, state.gradient)
        evaluated = self._fields_at(problem, clip_rows(x, state.bounds))
        return TrimmedGradientState(**evaluated, bounds=state.bounds, calls=state.calls + ONE_GRADIENT_CALL)

    def _fields_at(self, problem: Problem, x: Factors) -> dict[str, Any]:
        """Evaluate the problem at `x`, and test whether the gradient is negligible beside the point."""
        evaluated = evaluate(problem, x)
        tolerance = jnp.maximum(self.tolerance, 4 * jnp.finfo(trees.real_dtype(x)).eps)
        return {**evaluated, "done": evaluated["gradient_norm"] <= tolerance * trees.norm(x)}


def row_norm_bound(factor: Float[Array, "n r"], incoherence: Scalar) -> Float[Array, ""]:
    """Return the bound √(2μr/n) ‖U‖ on the rows of an n × r factor U with the incoherence μ, in the spectral norm."""
    n, rank = factor.shape
    wide = factor.astype(jnp.promote_types(factor.dtype, jnp.float32))
    largest = jnp.linalg.eigvalsh(jnp.matmul(wide.T, wide, precision="highest"))[-1]
    return jnp.sqrt(2 * incoherence * rank / n * largest)


def clip_rows(x: Factors, bounds: Factors) -> Factors:
    """Scale the rows of each factor that are longer than its bound down to that bound."""

    def clip(a: Array, bound: Array) -> Array:
        norms = jnp.linalg.norm(a, axis=1, keepdims=True)
        return (a * jnp.minimum(1, bound / jnp.where(norms > 0, norms, 1))).astype(a.dtype)

    return jax.tree.map(clip, x, bounds)


def trimmed_gradient(
    step_size: float = 0.5, *, incoherence: float = math.inf, tolerance: float = 1e-8
) -> TrimmedGradient:
    """The solver of `robust_pca` (Yi et al. 2016), for the problem `RobustPCA` from `robust_pca_start`.

    **Arguments:**
    - `step_size`: η in units of 1/σ₁.
    - `incoherence`: μ. Rows are scaled down to the norm √(2μr/n) ‖U₀‖; by default they are not.
    - `tolerance`: the run ends when ‖∇f‖ is at most this times ‖x‖ (at least 4 times the machine epsilon).

    A step takes one gradient. `problem.parts(solution.x)` gives the low-rank and the sparse part.

    **Raises:** `InputError` for numbers that are not positive.
    """
    check_positive("step_size", step_size)
    if not (isinstance(incoherence, float) and incoherence == math.inf):
        check_positive("incoherence", incoherence)
    check_positive("tolerance", tolerance)
    return TrimmedGradient(step_size, incoherence, tolerance)


@accepts_run_options
def robust_pca(
    y: npt.ArrayLike,
    rank: int,
    alpha: float | None = None,
    *,
    gamma: float = 1.5,
    observed: npt.ArrayLike | None = None,
    step_size: float | None = None,
    incoherence: float = math.inf,
    noise: float | None = None,
    steps: int = 1000,
    stop: StoppingRule | None | str = "auto",
    key: Array | int = 0,
    standardize: bool | None = None,
    paper: bool = False,
    **options: Unpack[RecordOptions],
) -> Recovered:
    """Find a low-rank matrix although some entries of the data are grossly wrong (Yi et al. 2016).

    **Arguments:**
    - `y`, `rank`, `alpha`, `gamma`, `observed`: see `RobustPCA`. Without `alpha` the errors are told from the size of
      the residuals; less than half of each row and of each column may be wrong.
    - `step_size`, `incoherence`: see `trimmed_gradient`. With one of these, and inside `jit`, the run is the paper's
      gradient descent, by default with `alpha=0.1`.
    - `noise`: the largest relative misfit of the entries without errors, as for `recover`. The default is 0.1. Except
      with gradient descent, it also accepts a fit that clearly beats the columns' means and leaves little but noise.
    - `steps`, `stop`, `key`, `options`: as for `recover`.
    - `standardize`: whether each column is divided by its median absolute entry, so that errors are told from true
      entries in all of them alike. By default that is a second attempt, where large columns have spoiled the first.
      `x` is in the units that were given.
    - `paper`: whether to run the paper's gradient descent in any case. No second attempt is made.

    **Returns:** the `Solution`, with its `misfit`. `x` is `Factors(U, V)`, and the matrix is `x.left @ x.right.T`.
    `RobustPCA(y, rank, alpha).parts(x)` gives the matrix and the errors. `RobustLowRank` is the estimator for
    scikit-learn.

    **Raises:** `InputError` where an argument cannot be used.

    **Example:** Recover a matrix of rank 2 in which 2% of the entries are off by 50.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> matrix = rng.normal(size=(100, 2)) @ rng.normal(size=(2, 100))
    >>> result = fl.recovery.robust_pca(matrix + 50 * (rng.random(matrix.shape) < 0.02), rank=2)
    >>> print(f"largest error {np.abs(result.x.left @ result.x.right.T - matrix).max():.2f}")
    largest error 0.00
    ```
    """
    check_flag("paper", paper)
    check_flag("standardize", False if standardize is None else standardize)
    if paper:
        standardize = bool(standardize)

    # The default method runs in NumPy. It needs concrete data, and none of the settings of gradient descent.
    uses_default_method = step_size is None and isinstance(incoherence, float) and incoherence == math.inf
    if uses_default_method and not paper and not (is_inside_jax_transform() or is_traced((y, alpha, gamma, observed))):
        return _solve_on_host(
            y, rank, alpha, gamma, observed, noise, steps, key, standardize, {**options, "stop": stop}
        )

    # Otherwise use the paper's gradient descent.
    noise = DEFAULT_NOISE if noise is None else noise
    alpha = 0.1 if alpha is None else alpha
    step_size = 0.5 if step_size is None else step_size
    observed = _convert_matrix(y, observed)[1]
    problem = RobustPCA(y, rank, alpha, gamma=gamma, observed=observed)

    # Standardizing divides each column by its median magnitude, which is not known for traced data.
    column_sizes = np.zeros(problem.op.shape[1])
    if not is_traced(problem.y):
        column_sizes = _column_sizes(np.asarray(problem.y))
    elif standardize:
        raise InputError("standardize", got=True, expected="False inside jit")
    units = np.where(column_sizes > 0, column_sizes, 1).astype(problem.y.dtype)
    solver = trimmed_gradient(step_size, incoherence=incoherence)
    checked_key = as_random_key(key, "the initial point")
    names = getattr(y, "columns", None)
    start = _read_stored_start(options, problem.op.shape, rank, units if standardize else None) or robust_pca_start

    def solve(standardize: bool, options: Mapping[str, Any]) -> Recovered:
        """Run gradient descent from the paper's initial point, on standardized columns if `standardize` says so."""
        scaled_problem = (
            RobustPCA(problem.y / units, rank, alpha, gamma=gamma, observed=observed) if standardize else problem
        )
        x0 = make_initial_point(scaled_problem, start, checked_key)
        result = run_recovery(
            scaled_problem, x0, solver, noise=noise, steps=steps, stop=stop, key=checked_key, **options
        )
        if not standardize:
            return result

        # Convert the factors back to the given units, with a warning about columns whose variation the fit misses.
        masked_data = np.ma.masked_array(as_numpy(y), False if observed is None else ~np.asarray(observed), np.float64)
        deviations = np.ma.filled((masked_data - masked_data.mean(axis=0)).std(axis=0), 0)
        return restore_column_units("y", result, units, deviations, names)

    # Run in the given units or with standardized columns, and report the rows and columns that are undetermined.
    result = solve_or_retry_standardized("y", solve, standardize, column_sizes, options, names)
    return (
        result
        if observed is None or is_traced(result)
        else _flag_undetermined_lines(result, np.asarray(observed), rank)
    )


def _read_stored_start(
    options: Mapping[str, Any], shape: tuple[int, ...], rank: int, column_units: np.ndarray | None
) -> StoredStart | None:
    find_column_units = None if column_units is None else lambda: column_units
    return read_stored_start("robust PCA", options, factor_shapes(shape, rank), find_column_units)


def _flag_undetermined_lines(result: Recovered, is_observed: np.ndarray, rank: int) -> Recovered:
    """Add to a result the rows and columns that the entries marked in `is_observed` leave undetermined."""
    rows, columns = np.nonzero(is_observed)
    return flag_undetermined_lines(
        result, rows, columns, (len(is_observed), is_observed.shape[1]), rank, is_symmetric=False
    )


def _column_sizes(y: np.ndarray) -> np.ndarray:
    """Return the median magnitude of the nonzero entries of each column, from a sample of the rows."""
    stride = math.ceil(len(y) / _SAMPLE_ROWS)
    return np.ma.median(np.ma.masked_equal(np.abs(y[::stride]), 0), axis=0).filled(0)


def _read_known_entries(y: npt.ArrayLike, is_observed: np.ndarray | None) -> np.ndarray:
    """Return the matrix with 0 at unobserved entries. Float32 is kept to avoid a copy, and the rest becomes float64."""
    entries = y if is_observed is None else np.where(is_observed, as_numpy(y), 0)
    matrix = as_numpy(entries)
    if matrix.dtype.name in ("float32", "float64") and np.isfinite(matrix).all():
        return matrix
    return as_float64("y", entries, "a matrix of real numbers")


def _solve_on_host(
    y: Any,
    rank: int,
    alpha: float | None,
    gamma: float,
    observed: Any,
    noise: float | None,
    steps: int,
    key: Array | int,
    standardize: bool | None,
    options: Mapping[str, Any],
) -> Recovered:
    """Check the arguments of `robust_pca`, and run its default method in NumPy, if need be on standardized columns.

    The arguments are those of `robust_pca`. `alpha` bounds the fraction of gross errors in each row and column, and the
    fit may discard `gamma` times that fraction.
    """
    # The matrix rounded to the run's precision gives only the shape and the result's dtype.
    rounded, observed_mask = _convert_matrix(y, observed)
    is_observed = None if observed_mask is None else np.asarray(observed_mask)

    # The objects `Trimmed` and `TwoFactors` are discarded. They only check `alpha`, `gamma` and `rank`.
    Trimmed(_VALID_ALPHA if alpha is None else alpha, gamma)
    is_gamma_ignored = alpha is None and gamma != _DEFAULT_GAMMA
    warn_of_ignored_options("without `alpha`", gamma=is_gamma_ignored)
    TwoFactors(rank).check(ObservedMatrix(rounded.shape, None))
    if noise is not None:
        check_positive("noise", noise)

    matrix = _read_known_entries(y, is_observed)
    if not matrix.any():
        raise InputError("y", got="all zeros", expected="data of a signal other than 0")

    # Standardizing divides each column by its median magnitude in a sample of the rows.
    column_sizes = _column_sizes(matrix[:: math.ceil(len(matrix) / _SAMPLE_ROWS)].astype(np.float64))
    names = getattr(y, "columns", None)
    column_divisors = np.where(column_sizes > 0, column_sizes, 1)  # a column of zeros is not scaled
    start = _read_stored_start(options, matrix.shape, rank, column_divisors if standardize else None)

    def solve(is_standardized: bool, run_options: Mapping[str, Any]) -> Recovered:
        """Fit the matrix, with each column divided by its typical entry if `is_standardized`."""
        scaled = matrix / column_divisors if is_standardized else matrix

        # Beside large columns, all that the fit misses of the others would pass for noise.
        has_hidden_columns = not is_standardized and len(find_large_columns(column_sizes)) > 0
        limit = DEFAULT_NOISE if noise is None and has_hidden_columns else noise
        settings: dict[str, Any] = {"noise": limit, "steps": steps, "dtype": rounded.dtype, "options": run_options}
        error_fraction = None if alpha is None else gamma * alpha
        random = generator(key, "the initial point")
        result = run_robust_recovery(scaled, is_observed, int(rank), error_fraction, start, rng=random, **settings)

        # Convert the factors back to the given units, with a warning about columns whose variation the fit misses.
        if is_standardized:
            result = restore_column_units(
                "y", result, column_divisors, _compute_column_deviations(matrix, is_observed), names
            )
        if run_options.get("throw"):
            result.raise_for_status()
        return result

    result = solve_or_retry_standardized("y", solve, standardize, column_sizes, options, names)

    # Report the rows and columns that the observed entries leave undetermined.
    return result if is_observed is None else _flag_undetermined_lines(result, is_observed, rank)


def _compute_column_deviations(matrix: np.ndarray, is_observed: np.ndarray | None) -> np.ndarray:
    """Return the standard deviation of the observed entries of each column, or 0 for a column without any."""
    is_missing = False if is_observed is None else ~is_observed
    observed_entries = np.ma.masked_array(matrix, mask=is_missing, dtype=np.float64)
    return np.ma.filled(observed_entries.std(axis=0), 0)
