"""How sure the parameters of a fit are: covariance, standard errors, and intervals where these would mislead.

For `Residuals` the covariance is s² (JᵀJ)⁻¹, where s² is the variance of the residuals, or 1 if the errors of the data
are absolute. Under a robust loss it is Huber's sandwich estimate. For a negative log-likelihood it is H⁻¹.

A standard error describes a parabola. Where the objective is none, one standard error away, the interval comes from the
profile instead: the parameter is fixed at a value, the others are fitted again, and the interval ends where the value
has risen as much as at one standard error of a parabola.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..certification.spectrum import hessian_rows
from ..certification.value_search import values_along
from ..core import trees
from ..core.compiling import with_problem
from ..core.problem import Problem
from ..core.residuals import Residuals

__all__ = ["Uncertainty", "uncertainty"]

_MOST_PARAMETERS = 200
_POOR = 0.2  # how far the rise at one standard error may be from that of a parabola, relative to it
_PROFILED = 12  # up to so many parameters get an interval from the profile
_SECANT_STEPS = 8
_FARTHEST = 100.0  # standard errors; an interval that is longer counts as open

Refit = Callable[[np.ndarray, int, float], tuple[np.ndarray, float]]
"""`refit(start, i, value)`: the best flat point with coordinate i fixed at a value, and the objective there."""


@dataclasses.dataclass(frozen=True, eq=False)
class Uncertainty:
    """How sure the parameters are.

    `names`: one for each real coordinate, whose values are `values`; `covariance`: shape `(n, n)`, with infinite
    variances where the data do not determine a parameter, and NaN for those at a bound or fixed; `intervals`: by name,
    68% intervals from the profile for parameters whose standard error would mislead; `freedom`: the number of data
    minus that of parameters; `variance`: s², the reduced χ² (both None for a likelihood).
    """

    names: tuple[str, ...]
    values: np.ndarray
    covariance: np.ndarray
    intervals: dict[str, tuple[float, float]]
    freedom: int | None = None
    variance: float | None = None

    @property
    def standard_errors(self) -> np.ndarray:
        """The roots of the variances, shape `(n,)`."""
        return np.sqrt(np.diag(self.covariance))

    @property
    def correlation(self) -> np.ndarray:
        """The covariance in units of the standard errors, shape `(n, n)`."""
        errors = self.standard_errors
        with np.errstate(invalid="ignore"):
            return self.covariance / np.outer(errors, errors)

    def __str__(self) -> str:
        width = max(map(len, self.names))
        lines = []
        for name, value, error in zip(self.names, self.values, self.standard_errors, strict=True):
            if name in self.intervals:
                low, high = (_rounded(end, abs(end - value)) for end in self.intervals[name])
                sure = f"from {low} to {high}: the objective is no parabola here"
            elif np.isnan(error):
                sure = "held"
            elif np.isinf(error):
                sure = "not determined by the data"
            else:
                sure = f"± {_rounded(error, error)}"
            lines.append(f"  {name:{width}}  {_rounded(value, error)}  {sure}")
        return "\n".join(lines)


def _rounded(number: float, error: float) -> str:
    """The number with as many decimals as two digits of its error have."""
    if not (np.isfinite(number) and np.isfinite(error) and error > 0):
        return f"{number:.6g}"
    decimals = 1 - int(np.floor(np.log10(error)))
    large = max(abs(number), error)
    if 1e-4 <= large < 1e7 and decimals <= 10:
        return f"{number:.{max(decimals, 0)}f}"
    return f"{number:.{np.clip(int(np.floor(np.log10(large))) + decimals, 0, 9)}e}"


def uncertainty(
    problem: Problem,
    x: PyTree,
    is_likelihood: bool,
    free: np.ndarray,
    refit: Refit,
) -> Uncertainty | None:
    """The uncertainty at a minimum; None for a loss that says nothing about it, and for too many parameters.

    **Arguments:** `free` — which coordinates are neither fixed nor at a bound.
    """
    flat = np.asarray(trees.flatten(x), np.float64)
    n = flat.size
    if n > _MOST_PARAMETERS or not free.any():
        return None
    freedom, variance = None, None
    eps = float(jnp.finfo(trees.real_dtype(x)).eps)

    def curved_inverse() -> np.ndarray:
        """H⁻¹ from the second derivatives."""
        rows = hessian_rows(problem, x, np.zeros(n, trees.real_dtype(x)), np.eye(n))
        return _inverse(_root(np.asarray(rows, np.float64)[np.ix_(free, free)]), np.sqrt(n * eps))

    if isinstance(problem, Residuals):
        factor, meat, squares, count = _information(problem, x)
        freedom = int(count) - int(free.sum())
        if freedom < 1 and not problem.absolute_sigma:
            return None
        variance = float(squares) / max(freedom, 1)
        if problem.loss == "linear":
            inverse = _inverse(np.asarray(factor, np.float64)[:, free], n * eps)
            known = np.where(np.isinf(inverse), 0, inverse)
            inside = known * (1 if problem.absolute_sigma else variance)
        else:
            meat, inverse = np.asarray(meat, np.float64)[:, free], curved_inverse()
            known = np.where(np.isinf(inverse), 0, inverse)
            inside = known @ (meat.T @ meat) @ known * (int(count) / max(freedom, 1))
        inside = np.where(np.isinf(inverse), np.inf, inside)
    elif is_likelihood:
        inside = inverse = curved_inverse()
    else:
        return None
    covariance, curved = np.full((n, n), np.nan), np.full((n, n), np.nan)
    covariance[np.ix_(free, free)], curved[np.ix_(free, free)] = inside, inverse
    found = Uncertainty(trees.coordinate_names(x), flat, covariance, {}, freedom, variance)
    return dataclasses.replace(found, intervals=_intervals(problem, x, flat, found, curved, refit))


@with_problem
def _information(problem: Residuals, x: PyTree) -> tuple[Array, Array, Array, int]:
    """Triangular factors of JᵀWJ and of Σ ψᵢ² JᵢᵀJᵢ, the sum of squares, and the number of residuals."""
    flat = trees.flatten(x)
    r, derivative = jax.linearize(problem.residuals, x)
    columns = jax.vmap(lambda v: derivative(trees.unflatten(v, x)))(jnp.eye(flat.size, dtype=flat.dtype))
    a, b = problem.weights(r)
    bread = jnp.linalg.qr((a * columns).T, mode="r")
    meat = bread if problem.loss == "linear" else jnp.linalg.qr((a * b * r * columns).T, mode="r")
    return bread, meat, jnp.sum(r**2), r.size


def _root(hessian: np.ndarray) -> np.ndarray:
    """R with RᵀR = H, for a Hessian at a minimum; curvature below 0 is a rounding error."""
    scale = np.sqrt(np.maximum(np.abs(np.diag(hessian)), np.finfo(np.float64).tiny))
    values, vectors = np.linalg.eigh(hessian / np.outer(scale, scale))
    return np.sqrt(np.maximum(values, 0))[:, None] * vectors.T * scale


def _inverse(factor: np.ndarray, tolerance: float) -> np.ndarray:
    """(RᵀR)⁻¹ from R, with infinite variances for the parameters of directions that the data do not determine: those
    whose singular value is below `tolerance` times the largest one.
    """
    scale = np.linalg.norm(factor, axis=0)
    scale[scale == 0] = 1
    _, singular, right = np.linalg.svd(factor / scale, full_matrices=True)
    n = len(scale)
    singular = np.concatenate([singular, np.zeros(n - len(singular))])
    known = singular > tolerance * singular[0]
    vectors = right[known].T / singular[known]
    inverse = vectors @ vectors.T
    open_ = np.flatnonzero(np.linalg.norm(right[~known], axis=0) > 1e-6)
    inverse[open_, open_] = np.inf
    return inverse / np.outer(scale, scale)


def _intervals(
    problem: Problem,
    x: PyTree,
    flat: np.ndarray,
    found: Uncertainty,
    inverse: np.ndarray,
    refit: Refit,
) -> dict[str, tuple[float, float]]:
    """Profile intervals of the parameters along whose standard errors the objective is no parabola; `inverse` is H⁻¹,
    up to a factor that is the same for all entries.
    """
    errors = found.standard_errors
    sound = np.flatnonzero(np.isfinite(errors) & (errors > 0))
    if not len(sound):
        return {}
    # Along these directions the other parameters follow as the parabola says.
    rows = np.zeros((len(flat), len(flat)))
    slopes = inverse[sound] / np.diag(inverse)[sound, None]
    rows[sound] = np.nan_to_num(errors[sound, None] * slopes, posinf=0.0)
    expected = np.full(len(flat), np.nan)
    expected[sound] = 0.5 * errors[sound] ** 2 / np.diag(inverse)[sound]
    dtype = trees.real_dtype(x)
    values = np.asarray(values_along(problem, x, rows.astype(dtype), np.array([0, 1, -1], dtype)), np.float64)
    rises = (values[:, 1:] - values[:, :1]) / expected[:, None]
    poor = [i for i in sound if not np.all(np.abs(rises[i] - 1) <= _POOR)]
    intervals = {}
    for i in map(int, poor[:_PROFILED]):
        ends = [_end(flat, i, sign * rows[i], float(values[i, 0]), float(expected[i]), refit) for sign in (-1, 1)]
        intervals[found.names[i]] = (ends[0], ends[1])
    return intervals


def _end(
    flat: np.ndarray,
    i: int,
    step: np.ndarray,
    lowest: float,
    expected: float,
    refit: Refit,
) -> float:
    """Where the profile of coordinate i has risen by `expected`, starting in the direction of `step`."""
    reached, height, share = 0.0, 0.0, 1.0  # in standard errors; the root of the rise, which is 1 at the end
    start, at = flat, 0.0
    for _ in range(_SECANT_STEPS):
        start, value = refit(start + (share - at) * step, i, float(flat[i] + share * step[i]))
        at = share
        root = float(np.sqrt(max(value - lowest, 0.0) / expected))
        if abs(root - 1) < 1e-3:
            break
        slope = (root - height) / (share - reached) if share != reached else 1.0
        reached, height = share, root
        share = float(np.clip(share + (1 - root) / slope, 0.2 * share, 4 * share)) if slope > 0 else 4 * share
        if share > _FARTHEST:
            return float(np.sign(step[i]) * np.inf)
    return float(flat[i] + at * step[i])
