"""Low-rank matrix completion: a matrix from some of its entries, by its factors.

Solves, with p̂ = |Ω| / (n1 n2) the fraction of the entries that are known,

    min (1/2p̂) ‖P_Ω(L Rᵀ − M)‖² + (λ/8) ‖LᵀL − RᵀR‖²,      symmetric: min (1/4p̂) ‖P_Ω(X Xᵀ − M)‖²

from a spectral initialization, the truncated SVD of the sparse matrix P_Ω(M)/p̂. With E = P_Ω(L Rᵀ − M)/p̂ and B = LᵀL
− RᵀR, gradient descent is

    L ← L − (η/σ₁) (E R + (λ/2) L B),   R ← R − (η/σ₁) (Eᵀ L − (λ/2) R B);      X ← X − (η/σ₁) E X

| `method`                      | step                                                                         |
|-------------------------------|------------------------------------------------------------------------------|
| `gradient`                    | the one above: no projection is needed, rows stay small by themselves        |
| `projected_gradient`          | then row ← row · min(1, c / ‖row‖), c = √(2 μ r σ₁ / n)                      |
| `scaled_gradient`             | each gradient over the other factor's Gram matrix: `scaled_gradient`         |
| `alternating_least_squares`   | ridge regressions, row by row: `completion_least_squares`                    |
| `singular_value_projection`   | on the matrix itself, truncated to the rank: `singular_value_projection`     |

| paper   | here                                                 |
|---------|------------------------------------------------------|
| Ω, M    | `rows`, `columns`, `values`                          |
| η, λ, μ | `step_size` (0.2 with `psd`, else 0.5), `balance`, `incoherence` |

Source: Y. Chi, Y. Lu and Y. Chen, *Nonconvex Optimization Meets Low-Rank Matrix Factorization: An Overview*,
IEEE Transactions on Signal Processing 67 (2019), Section V-C.

Guarantee: for a μ-incoherent matrix with n²p ≳ μ³ r³ n log³ n and constant condition number κ, gradient descent
contracts by 1 − c/κ in the Frobenius, the spectral and the entrywise norm (Ma, Wang, Chi and Chen 2018); noise of size
σ leaves an error of order σ √(nr/p).

Departures: the spectral initialization leaves out rows and columns with more than twice the average number of entries,
as Keshavan, Montanari and Oh (2010) do, because they would dominate its singular vectors. Where one singular value of
the data is much larger than the others, sampling noise hides the others in the spectral initialization. So alternating
least squares, which does not need a good initial point, starts at random (on a hyperspectral scene its error is 0.044,
and 0.81 from the spectral initialization).

The default, `"auto"`, is alternating least squares on the host, in which the ridge, the offsets of rows and columns and
the noise are estimated from the data; for exact data the ridge falls to 0. Where held-out entries show that the full
covariance of a table predicts them better, the answer is the matrix of the given rank nearest to those predictions.
If at most a quarter of the entries is known, as of ratings, a faster fit of one component at a time comes first. It is
the answer if its residuals are noise.

Alternating least squares takes the fewest steps; with a ridge it also works with noise and with rows that have few
entries. Use scaled gradient descent where the singular values differ much. How many entries are needed was measured on
random 400 × 400 matrices of rank 5, in multiples of the r (n1 + n2 − r) degrees of freedom: gradient descent succeeds
with 4; with 3 it diverges for η = 0.5 and nearly converges for η = 0.2. Singular value projection diverges with 6 and
succeeds with 10.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
import optax
from jaxtyping import Array, Float, Int, PyTree

from ...core.algorithms.optimizer import optimizer
from ...core.algorithms.solver import Solver
from ...core.arrays import trees
from ...core.arrays.inputs import as_floats, as_numpy
from ...core.errors import (
    InputError,
    check_choice,
    check_count,
    check_flag,
    check_nonnegative,
    check_positive,
    warn_user,
)
from ...core.running._job import accepts_run_options, set_job
from ...core.running.options import RecordOptions
from ...core.running.setup import as_random_key
from ...core.running.stopping import StoppingRule
from ...parts._ignored import warn_of_ignored_options
from ...parts._number_types import Scalar
from ...parts._paper import check_paper, name_algorithm
from ...parts.generators import generator
from .._stored_start import StoredStart, factor_shapes, read_stored_start
from .._unmeasured import flag_undetermined_lines
from ..operators import as_indices, as_plain, check_shape
from ..operators.entries import Entries, check_once
from ..problem import Recovery
from ..recover import make_initial_point, run_recovery
from ..result import Recovered
from ..starts import spectral
from ..structures import PSD, Factors, TwoFactors, degrees_of_freedom
from ._completion import complete_matrix
from ._factor_model import fit_factors
from ._factorizations import balance_factors
from ._known_entries import KnownEntries
from .column_units import find_large_columns, restore_column_units, solve_or_retry_standardized, warn_of_lost_columns
from .completion_least_squares import completion_least_squares
from .scaled_gradient import scaled_gradient
from .singular_value_projection import singular_value_projection

__all__ = ["METHODS", "make_completion_problem", "matrix_completion", "observed", "trimmed_spectral_start"]

METHODS = (
    "gradient",
    "projected_gradient",
    "scaled_gradient",
    "alternating_least_squares",
    "singular_value_projection",
)
"""The methods of `matrix_completion`, by name."""

_TWO_FACTOR_METHODS = ("alternating_least_squares", "singular_value_projection")
_DEFAULT_BALANCE = 0.5
# entries for each degree of freedom, measured as described above
_MIN_OVERSAMPLING = 4.0
_MIN_OVERSAMPLING_TO_PROJECT = 10.0
_LARGE_MEAN = 3.0  # standard deviations from 0, from which on the mean of the entries is one large singular value
_MAX_RELATIVE_DEGREE = 2.0  # times the average number of entries: rows and columns with more are left out of the start
_EXACT_FIT_MISFIT = 1e-6  # a fit with a smaller misfit counts as exact


def observed(
    matrix: Any,
) -> tuple[Int[np.ndarray, " m"], Int[np.ndarray, " m"], Float[np.ndarray, " m"], tuple[int, int]]:
    """Return the rows, columns and values of a matrix's known entries, and its shape.

    These are the first arguments of `matrix_completion(*observed(matrix), rank)`.

    **Arguments:** `matrix` — an array of shape (n1, n2) with NaN for missing entries, or a `scipy.sparse` matrix, whose
    stored entries (zeros too) are the known ones.

    **Raises:** `InputError` for anything else, and if there is no known entry.
    """
    if hasattr(matrix, "tocoo"):
        entries = matrix.tocoo()
        rows = entries.row
        columns = entries.col
        values = entries.data
        shape = entries.shape
    else:
        expected = "a real array of shape (n1, n2), or a sparse one"
        dense = np.asarray(as_floats("matrix", matrix, expected, ndim=2, requires_finite=False))
        rows, columns = np.nonzero(~np.isnan(dense))
        values = dense[rows, columns]
        shape = dense.shape
    if not len(values):
        raise InputError("matrix", got="no known entry", expected="at least one")
    return rows.astype(np.int32), columns.astype(np.int32), values, (int(shape[0]), int(shape[1]))


def make_completion_problem(
    rows: npt.ArrayLike,
    columns: npt.ArrayLike,
    values: npt.ArrayLike,
    shape: tuple[int, int],
    rank: int,
    *,
    psd: bool = False,
    balance: float = 0.5,
) -> Recovery:
    """Return the problem that `matrix_completion` solves for the same arguments. Its entries are sorted by rows."""
    i, j, v, shape = _convert_entries(rows, columns, values, shape)
    structure = PSD(rank) if psd else TwoFactors(rank, balance)
    if psd:
        structure.check(Entries(i, j, shape))  # first, since only square matrices can be mirrored
        i, j, v = _mirror_entries(i, j, v, shape[0])
    order = np.lexsort((j, i))
    op = Entries(i[order], j[order], shape)
    structure.check(op)
    warn_of_insufficient_entries(i, j, shape, rank, psd)
    return Recovery(op, jnp.asarray(v[order]), structure)


def _convert_entries(
    rows: npt.ArrayLike, columns: npt.ArrayLike, values: npt.ArrayLike, shape: tuple[int, int]
) -> tuple[np.ndarray, np.ndarray, np.ndarray, tuple[int, int]]:
    """Return the rows, columns and values of the known entries as arrays, and the matrix's shape as two integers.

    Raise `InputError` unless the three arrays are equally long and all values are finite.
    """
    shape = check_shape("shape", shape)
    values = as_floats("values", values, "a real floating array of shape (m,)", ndim=1, requires_finite=False)
    i = as_plain("rows", rows)
    j = as_plain("columns", columns)
    v = np.asarray(values)

    if not i.shape == j.shape == v.shape:
        got = f"{trees.describe_array(v)} with rows {trees.describe_array(i)} and columns {trees.describe_array(j)}"
        raise InputError("values", got, expected="as many of each")

    bad = np.flatnonzero(~np.isfinite(v))
    if len(bad):
        got = f"{v[bad[0]]} at the entry ({i[bad[0]]}, {j[bad[0]]})"
        raise InputError("values", got, expected="finite numbers; leave out what was not observed")
    return i, j, v, shape


@accepts_run_options
def matrix_completion(
    rows: Int[Array | np.ndarray, " m"],
    columns: Int[Array | np.ndarray, " m"],
    values: Float[Array | np.ndarray, " m"],
    shape: tuple[int, int],
    rank: int,
    *,
    method: str | Solver = "auto",
    psd: bool = False,
    step_size: float | None = None,
    balance: float = 0.5,
    ridge: float = 0.0,
    incoherence: float | None = None,
    x0: str | Callable[[Recovery, Array], PyTree] | PyTree = "auto",
    steps: int = 1000,
    noise: float | None = None,
    stop: StoppingRule | None | str = "auto",
    key: Array | int = 0,
    standardize: bool | None = None,
    paper: bool = False,
    **options: Unpack[RecordOptions],
) -> Recovered:
    """Complete a matrix of low rank from some of its entries.

    **Arguments:**
    - `rows`, `columns`, `values`: the known entries, each once, of a matrix of this `shape`; see `observed`.
    - `rank`: the rank of the completed matrix.
    - `method`: one of `METHODS`, or any solver for the problem. `"auto"` regularizes as the data call for; see the
      module. With `psd`, `step_size`, `ridge` or `x0` it is alternating least squares where there is a ridge, a row or
      column has fewer entries than `rank`, or the columns are uneven or far from 0; else gradient descent.
    - `psd`: whether the matrix is positive semidefinite, X Xᵀ. Entries of one triangle are enough.
    - `step_size`: η, which does not depend on the units of the data; each method has its default.
    - `balance`: λ of the penalty on LᵀL − RᵀR, for the two gradient methods on `Factors`.
    - `ridge`: of alternating least squares, in the units of the data; needed where a row has fewer entries than `rank`.
    - `incoherence`: μ ≥ 1 for projected gradient descent; by default computed from the initial point.
    - `x0`: `"spectral"`, `"random"` (at the data's scale), a function `(problem, key) -> x0`, or a point. `"auto"` is
      random for alternating least squares, else spectral.
    - `noise`: as for `recover`, of the known entries. By default 0.1, and `"auto"` also accepts a larger misfit where
      the residuals are noise and held-out entries are predicted better than by the means of the columns.
    - `steps`, `stop`, `key`, `options`: as for `recover`.
    - `standardize`: whether each column is scaled, so that all count alike in the fit and its misfit. By default they
      are where their deviations differ; for other methods that is a second attempt, where large columns have spoiled
      the first. `x` is in the units that were given. Not with `psd`, nor with a point as `x0`.
    - `paper`: whether `"auto"` means the paper's gradient descent on any data. No second attempt is made.

    **Returns:** the `Solution`, with its `misfit` and `held_out_error`; `x` is `Factors(L, R)`, with `psd` X.
    `undetermined` has the rows and columns with fewer entries than `rank`, and the "separate" ones, which no
    chain of entries ties to the others. `LowRankImputer` and `RatingPredictor` are
    estimators for scikit-learn, which also choose the rank.

    **Warns:** where a row or column has no entry, of an option that the method does not use, and where there are fewer
    than four times as many entries as degrees of freedom (ten times for singular value projection), unless held-out
    entries show that these suffice.

    **Raises:** `InputError` for entries that cannot be used, a rank above the smaller dimension, and a method that does
    not fit.

    **Example:** Complete a 60 × 50 matrix of rank 2 with half of its entries missing.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> matrix = rng.normal(size=(60, 2)) @ rng.normal(size=(2, 50))
    >>> known = np.where(rng.random(matrix.shape) < 0.5, matrix, np.nan)
    >>> result = fl.recovery.matrix_completion(*fl.recovery.observed(known), rank=2)
    >>> print(f"largest error {np.abs(result.x.left @ result.x.right.T - matrix).max():.3f}")
    largest error 0.000
    ```
    """
    is_named = isinstance(method, str)
    check_paper(paper, "the paper's methods are those that have a name", method=not is_named)
    if is_named:
        check_choice("method", method, ("auto", *METHODS))
    check_nonnegative("ridge", ridge)
    check_flag("psd", psd)
    if psd and is_named and method in _TWO_FACTOR_METHODS:
        raise InputError("psd", got=True, expected=f"False with {method}, whose point is two factors")
    check_flag("standardize", False if standardize is None else standardize)
    is_x0_point = not (isinstance(x0, str) or callable(x0))
    if standardize and (psd or is_x0_point):
        raise InputError("standardize", got=True, expected="False with psd=True, and with a point as `x0`")
    if incoherence is not None:
        check_positive("incoherence", incoherence)
    if noise is not None:
        check_positive("noise", noise)
    check_nonnegative("balance", balance)

    if paper:
        method = "gradient" if method == "auto" else method
        standardize = bool(standardize)
    is_auto = is_named and method == "auto"
    is_x0_auto = isinstance(x0, str) and x0 == "auto"
    is_plain = not psd and step_size is None and not ridge and is_x0_auto

    def read_start(shapes: list[tuple[int, ...]]) -> StoredStart | None:
        def find_column_units() -> np.ndarray:
            sizes = _column_sizes(make_completion_problem(rows, columns, values, shape, rank))
            return np.where(sizes > 0, sizes, 1)

        return read_stored_start("matrix completion", options, shapes, find_column_units if standardize else None)

    if is_auto and is_plain:
        warn_of_ignored_options(
            'with method="auto"', balance=balance != _DEFAULT_BALANCE, incoherence=incoherence is not None
        )
        return _complete_on_host(
            rows, columns, values, shape, rank, noise, steps, key, standardize, read_start, {**options, "stop": stop}
        )

    needs_no_penalty = is_named and method in (*_TWO_FACTOR_METHODS, "scaled_gradient")
    used_balance = 0.0 if needs_no_penalty else balance
    problem = make_completion_problem(rows, columns, values, shape, rank, psd=psd, balance=used_balance)
    assert isinstance(problem.op, Entries)
    noise = 0.1 if noise is None else noise
    may_regularize = is_auto and not psd and step_size is None
    if may_regularize and not ridge and _fewest_entries(problem.op) < rank:
        ridge = _estimate_ridge(problem, rank)
    sizes = _column_sizes(problem)
    units = np.where(sizes > 0, sizes, 1)
    has_defaults = not psd and step_size is None and isinstance(x0, str) and isinstance(stop, str)
    checked_key = as_random_key(key, "the initial point")
    stored_start = read_start(factor_shapes(problem.op.shape, rank, psd=psd))

    def solve(standardize: bool, options: Mapping[str, Any]) -> Recovered:
        """Choose the method and the initial point, and run it, on standardized columns if `standardize` says so."""
        scaled_problem = problem
        chosen = method
        if standardize:
            y = np.asarray(problem.y) / units[np.asarray(problem.op.column_numbers)]
            scaled_problem = Recovery(problem.op, y.astype(problem.y.dtype), problem.structure)
        if is_auto:
            is_regression = (may_regularize and ridge) or (has_defaults and _is_ill_conditioned(scaled_problem, sizes))
            chosen = "alternating_least_squares" if is_regression else "gradient"
            if chosen != "gradient":
                scaled_problem = eqx.tree_at(lambda p: p.structure.balance, scaled_problem, 0.0)

        name = chosen if isinstance(chosen, str) else "a solver of your own"
        warn_of_ignored_options(
            f"with {name} and psd=True" if psd else f"with {name}",
            step_size=step_size is not None and (not is_named or name == "alternating_least_squares"),
            balance=balance != _DEFAULT_BALANCE and (psd or name in (*_TWO_FACTOR_METHODS, "scaled_gradient")),
            ridge=bool(ridge) and name != "alternating_least_squares",
            incoherence=incoherence is not None and name != "projected_gradient",
        )

        start = x0
        if is_x0_auto:
            start = "random" if name == "alternating_least_squares" else "spectral"
        if isinstance(start, str) and start == "spectral":
            start = trimmed_spectral_start
        point = make_initial_point(scaled_problem, stored_start or start, checked_key)
        if isinstance(chosen, str):
            solver = _make_solver(chosen, scaled_problem, point, step_size, ridge, incoherence)
        else:
            solver = chosen
        result = run_recovery(
            scaled_problem, point, solver, noise=noise, steps=steps, stop=stop, key=checked_key, **options
        )
        if name in ("gradient", "projected_gradient"):  # Their solvers are Optax's, and know no paper.
            result = name_algorithm(result, f"factored-{name}")
        return (
            restore_column_units("values", result, units, _column_deviations(columns, values, units))
            if standardize
            else result
        )

    if psd:
        return solve(False, options)
    if ridge or is_x0_point:  # both are in the units that were given
        standardize = bool(standardize)
    return solve_or_retry_standardized("values", solve, standardize, sizes, options)


def _complete_on_host(
    rows: npt.ArrayLike,
    columns: npt.ArrayLike,
    values: npt.ArrayLike,
    shape: tuple[int, int],
    rank: int,
    noise: float | None,
    steps: int,
    key: Array | int,
    standardize: bool | None,
    read_start: Callable[[list[tuple[int, ...]]], StoredStart | None],
    options: Mapping[str, Any],
) -> Recovered:
    """Check the arguments of `matrix_completion`, run its default method in NumPy, and add warnings about the data.

    The arguments are those of `matrix_completion`. The fit is computed in float64, and its factors are returned in the
    precision of the run.
    """
    # The values rounded to the run's precision serve only for checks and for the result's dtype.
    row_indices, column_indices, rounded_values, shape = _convert_entries(rows, columns, values, shape)
    row_indices = np.asarray(as_indices("rows", row_indices, shape[0]))
    column_indices = np.asarray(as_indices("columns", column_indices, shape[1]))
    check_once(row_indices, column_indices, width=shape[1])  # no entry may be listed twice
    check_count("rank", rank, 1)
    if rank > min(shape):
        raise InputError("rank", got=rank, expected=f"at most the smaller dimension, {min(shape)}")
    if not rounded_values.any():
        raise InputError("values", got="all zeros", expected="data of a signal other than 0")
    _warn_of_empty_lines(row_indices, column_indices, shape)

    # The fit needs the entries sorted by rows, with the original values in float64.
    order = np.argsort(row_indices.astype(np.int64) * shape[1] + column_indices, kind="stable")
    known = KnownEntries(row_indices[order], column_indices[order], as_numpy(values).astype(np.float64)[order], shape)
    random = generator(key, "the initial point")
    result = complete_matrix(
        known,
        int(rank),
        noise=noise,
        steps=steps,
        standardize=standardize,
        rng=random,
        dtype=rounded_values.dtype,
        options=options,
        stored_start=read_start(factor_shapes(shape, rank)),
    )

    result = _report_few_entries(result, len(row_indices), shape, rank)

    # Warn of columns whose variation is lost in rounding, and of rows and columns that the entries do not determine.
    result = warn_of_lost_columns("values", result, known.columns, known.values)
    result = flag_undetermined_lines(result, row_indices, column_indices, shape, rank, is_symmetric=False)
    if options.get("throw"):
        result.raise_for_status()
    return result


def _report_few_entries(result: Recovered, entry_count: int, shape: tuple[int, int], rank: int) -> Recovered:
    """Tell the user if the known entries are few for the degrees of freedom of a matrix of this shape and rank.

    If held-out entries have not confirmed the fit, a Python warning is issued. A confirmed fit only gets a message in
    `result.warnings`, and a confirmed exact fit gets no message.
    """
    is_confirmed = result.held_out_error is not None and result.success
    if not is_confirmed:
        _warn_of_few_entries(entry_count, shape, rank, psd=False, min_oversampling=_MIN_OVERSAMPLING)
        return result

    free_parameters, matrix_size = degrees_of_freedom(shape, rank, psd=False)
    needed_count = _MIN_OVERSAMPLING * free_parameters

    # There is no message if even the complete matrix would have too few entries.
    is_needed_count_attainable = needed_count < matrix_size
    if result.misfit > _EXACT_FIT_MISFIT and entry_count < needed_count and is_needed_count_attainable:
        message = "the entries are too few to tell weak components from noise: `held_out_error` says what was reached"
        return dataclasses.replace(result, warnings=(*result.warnings, message))
    return result


def _estimate_ridge(problem: Recovery, rank: int) -> float:
    """Estimate a ridge as the variance of the noise over that of the factors' entries, by a short factor-model fit."""
    assert isinstance(problem.op, Entries)
    op = problem.op
    y = np.asarray(problem.y, np.float64)
    known = KnownEntries(np.asarray(op.rows), np.asarray(op.columns), y, op.matrix_shape)
    with set_job(None):  # no stage of the user's run
        model = fit_factors(known, int(rank), 20, np.random.default_rng(0))
    left, right = balance_factors(model.left.means, model.right.means)
    ridge = model.noise[0] / np.sqrt(np.mean(left**2) * np.mean(right**2))
    # The floor keeps the regressions regular in float32. Two digits give the same run with any version of NumPy.
    return float(f"{max(ridge, 1e-4 * np.sqrt(np.mean(y**2))):.2g}")


def _column_deviations(
    columns: npt.ArrayLike, values: npt.ArrayLike, units: Float[np.ndarray, " n2"]
) -> Float[np.ndarray, " n2"]:
    """Return each column's standard deviation in float64, or 0 where it is a rounding error beside its unit."""
    entries = as_numpy(values).astype(np.float64)
    indices = as_plain("columns", columns)
    counts = np.maximum(np.bincount(indices, minlength=len(units)), 1)
    means = np.bincount(indices, entries, len(units)) / counts
    deviations = np.sqrt(np.bincount(indices, (entries - means[indices]) ** 2, len(units)) / counts)
    return np.where(deviations > 1e-14 * units, deviations, 0)


def _column_sizes(problem: Recovery) -> Float[np.ndarray, " n2"]:
    """Return the mean absolute entry of each column."""
    columns = np.asarray(problem.op.column_numbers)
    count = problem.op.shape[1]
    return np.bincount(columns, np.abs(np.asarray(problem.y)), count) / np.maximum(np.bincount(columns, None, count), 1)


def _is_ill_conditioned(problem: Recovery, sizes: Float[np.ndarray, " n2"]) -> bool:
    """Return whether uneven columns or a mean make one singular value large, and least squares can be used instead."""
    assert isinstance(problem.op, Entries) and isinstance(problem.structure, TwoFactors)
    y = np.asarray(problem.y, np.float64)
    rank = problem.structure.rank
    is_uneven = len(find_large_columns(sizes)) > 0 or abs(y.mean()) > _LARGE_MEAN * y.std()
    return bool(rank > 1 and is_uneven and _fewest_entries(problem.op) >= rank)


def _make_solver(
    method: str, problem: Recovery, x0: PyTree, step_size: float | None, ridge: float, incoherence: float | None
) -> Solver:
    """Create the solver for one of `METHODS`, with the method's default if `step_size` is None.

    Only alternating least squares uses `ridge`. Only projected gradient descent uses the initial point `x0` and the
    `incoherence`, from which it computes its bounds on the norms of the factors' rows.
    """
    if method == "scaled_gradient":
        return scaled_gradient() if step_size is None else scaled_gradient(step_size)

    if method == "singular_value_projection":
        assert isinstance(problem.structure, TwoFactors)

        # `problem.y` has the known entries, and `problem.op.shape` is the matrix's shape. False means not symmetric.
        _warn_of_few_entries(
            len(problem.y), problem.op.shape, problem.structure.rank, False, _MIN_OVERSAMPLING_TO_PROJECT
        )
        return singular_value_projection() if step_size is None else singular_value_projection(step_size)

    if method == "alternating_least_squares":
        assert isinstance(problem.op, Entries) and isinstance(problem.structure, TwoFactors)
        fewest_entries = _fewest_entries(problem.op)

        # Without a ridge, a row or column with fewer entries than the rank has a singular regression.
        if ridge == 0 and fewest_entries < problem.structure.rank:
            got = f"0 with {fewest_entries} entries in a row or column"
            raise InputError("ridge", got, expected=f"above 0, or at least {problem.structure.rank} entries in each")
        return completion_least_squares(ridge)

    # The two remaining methods take plain gradient steps. Their default step size is smaller for a symmetric matrix.
    if step_size is None:
        step_size = 0.2 if isinstance(problem.structure, PSD) else 0.5
    check_positive("step_size", step_size)
    if method == "gradient":
        return optimizer(optax.sgd, learning_rate=step_size)

    # The remaining method is projected gradient descent. A symmetric problem has only one factor, and one bound.
    bounds = jax.tree.map(lambda factor: _row_norm_bound(factor, incoherence), x0)
    left_bound, right_bound = bounds if isinstance(bounds, Factors) else (bounds, bounds)
    return optimizer(_projected_sgd, learning_rate=step_size, left=left_bound, right=right_bound)


def _row_norm_bound(factor: Float[Array, "n r"], incoherence: float | None) -> Float[Array, ""]:
    """Return the bound √(2 μ r / n) ‖F‖ on the norms of the rows of an n × r factor F with the incoherence μ.

    By default μ is that of F itself: n max ‖Uᵢ‖² / r, for an orthonormal basis U of its columns.
    """
    n, r = factor.shape
    if incoherence is None:
        basis = jnp.linalg.qr(factor)[0]
        mu = n / r * jnp.max(jnp.sum(basis**2, axis=1))
    else:
        check_positive("incoherence", incoherence)
        mu = incoherence
    return jnp.sqrt(2 * mu * r / n) * jnp.linalg.norm(factor, ord=2)


def _projected_sgd(learning_rate: Scalar, left: PyTree, right: PyTree) -> optax.GradientTransformation:
    """Gradient descent that scales rows of a factor down to the norm `left`, or `right`, after each step."""

    def update(updates: PyTree, state: optax.OptState, params: PyTree | None = None) -> tuple[PyTree, optax.OptState]:
        def step(gradient: Array, factor: Array, bound: Array) -> Array:
            moved = factor - learning_rate * gradient
            lengths = jnp.linalg.norm(moved, axis=1, keepdims=True)
            clipped = moved * jnp.where(lengths > bound, bound / jnp.where(lengths > 0, lengths, 1), 1)
            return (clipped - factor).astype(factor.dtype)

        bounds = Factors(left, right) if isinstance(params, Factors) else left
        return jax.tree.map(step, updates, params, bounds), state

    return optax.GradientTransformation(lambda params: optax.EmptyState(), update)


def trimmed_spectral_start(problem: Recovery, key: Array) -> PyTree:
    """Return the spectral start without the rows and columns that have over twice the average number of entries."""
    assert isinstance(problem.op, Entries)
    kept = True
    for degrees, indices in zip(_count_line_entries(problem.op), (problem.op.rows, problem.op.columns), strict=True):
        kept = kept & (degrees <= _MAX_RELATIVE_DEGREE * degrees.mean())[np.asarray(indices)]
    if np.all(kept):
        return spectral(problem, key)
    return spectral(eqx.tree_at(lambda p: p.y, problem, jnp.where(kept, problem.y, 0)), key)


def _count_line_entries(op: Entries) -> tuple[Int[np.ndarray, " n1"], Int[np.ndarray, " n2"]]:
    """Return the number of entries in each row, and in each column."""
    n1, n2 = op.shape
    return np.bincount(np.asarray(op.rows), minlength=n1), np.bincount(np.asarray(op.columns), minlength=n2)


def _fewest_entries(op: Entries) -> int:
    """Return the smallest number of entries in any row or column."""
    return min(int(degrees.min()) for degrees in _count_line_entries(op))


def _mirror_entries(
    rows: np.ndarray, columns: np.ndarray, values: np.ndarray, n: int
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """List each entry of a symmetric n × n matrix once at (i, j) and once at (j, i). Reject values that disagree.

    Return the rows, columns and values. Diagonal entries appear once.
    """
    # Fold each entry into the upper triangle, and identify it by its flat index there.
    upper_indices = np.minimum(rows, columns).astype(np.int64) * n + np.maximum(rows, columns)
    flat_indices, first_occurrences, unique_positions = np.unique(upper_indices, return_index=True, return_inverse=True)
    upper_values = values[first_occurrences]

    # An entry given at both (i, j) and (j, i) must have the same value at both.
    conflicts = np.flatnonzero(values != upper_values[unique_positions])
    if len(conflicts):
        i = int(rows[conflicts[0]])
        j = int(columns[conflicts[0]])
        raise InputError(
            "values", got=f"different ones at ({i}, {j}) and ({j}, {i})", expected="equal ones: psd=True is symmetric"
        )

    upper_rows, upper_columns = np.divmod(flat_indices, n)
    is_off_diagonal = upper_rows != upper_columns
    return (
        np.concatenate([upper_rows, upper_columns[is_off_diagonal]]),
        np.concatenate([upper_columns, upper_rows[is_off_diagonal]]),
        np.concatenate([upper_values, upper_values[is_off_diagonal]]),
    )


def warn_of_insufficient_entries(i: np.ndarray, j: np.ndarray, shape: tuple[int, int], rank: int, psd: bool) -> None:
    """Warn if the entries at the rows `i` and columns `j` leave a row or column empty, or are too few for the rank."""
    _warn_of_empty_lines(i, j, shape)
    _warn_of_few_entries(int(np.sum(i <= j)) if psd else len(i), shape, rank, psd, _MIN_OVERSAMPLING)


def _warn_of_empty_lines(i: np.ndarray, j: np.ndarray, shape: tuple[int, int]) -> None:
    """Warn of rows and columns that have none of the entries at the rows `i` and columns `j`."""
    n1, n2 = shape
    for name, indices, n in (("rows", i, n1), ("columns", j, n2)):
        empty = np.flatnonzero(np.bincount(indices, minlength=n) == 0)
        if len(empty):
            warn_user(f"{len(empty)} {name} without an entry (the first is {empty[0]}): they cannot be completed")


def _warn_of_few_entries(m: int, shape: tuple[int, ...], rank: int, psd: bool, min_oversampling: float) -> None:
    """Warn if m entries are fewer than `min_oversampling` times the degrees of freedom, and not the whole matrix."""
    freedom, unknowns = degrees_of_freedom(shape, rank, psd)
    if m < min(min_oversampling * freedom, unknowns):
        times = f"{m} entries are {m / freedom:.2g} times the {freedom} degrees of freedom"
        message = f"{times}; the method needs at least {min_oversampling:g} times (in theory n²p ≳ μ³ r³ n log³ n)"
        warn_user(message)
