"""Robust losses, and residuals for Poisson counts and for errors in x. `xp` is the module `numpy` or `jax.numpy`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

import jax.numpy as jnp

__all__ = ["LOSSES", "deviance_residuals", "loss_derivatives", "orthogonal_residuals"]

LOSSES: Mapping[str, Callable[..., Any]] = {
    "linear": lambda z, xp=jnp: z,
    "soft_l1": lambda z, xp=jnp: 2 * z / (xp.sqrt(1 + z) + 1),
    "huber": lambda z, xp=jnp: xp.where(z <= 1, z, 2 * xp.sqrt(xp.maximum(z, 1)) - 1),
    "cauchy": lambda z, xp=jnp: xp.log1p(z),
    "arctan": lambda z, xp=jnp: xp.arctan(z),
}
"""ρ(z) of a squared residual z, named as in SciPy's `least_squares`."""

_NUM_PROJECTION_STEPS = 4  # Gauss-Newton steps toward the nearest point of the curve
_DIFFERENCE_STEP = 1e-2  # of the central difference for the curve's derivative, relative to the error of x
# below this relative residual of a count, its deviance comes from a series, to avoid cancellation
_SERIES_RADIUS = 1e-2


def loss_derivatives(loss: str, z: Any, xp: ModuleType) -> tuple[Any, Any]:
    """Return the derivatives ρ'(z) and ρ''(z) of the named robust loss ρ, at the squared residuals z."""
    match loss:
        case "soft_l1":
            return (1 + z) ** -0.5, -0.5 * (1 + z) ** -1.5
        case "huber":
            return xp.maximum(z, 1) ** -0.5, xp.where(z <= 1, 0, -0.5 * xp.maximum(z, 1) ** -1.5)
        case "cauchy":
            return 1 / (1 + z), -((1 + z) ** -2.0)
        case "arctan":
            return 1 / (1 + z**2), -2 * z / (1 + z**2) ** 2
        case _:
            return xp.ones_like(z), xp.zeros_like(z)


def deviance_residuals(means: Any, counts: Any, xp: ModuleType) -> Any:
    """Return the deviance residuals of Poisson counts with the predicted `means`.

    Half their sum of squares is the negative log-likelihood, up to a constant. For a count k > 0 with the mean μ, let
    u = μ/k − 1. Then the residual is

        u √(k h(u)),  where h(u) = 2 (u − log(1 + u)) / u².

    For k = 0 the residual is √(2μ).
    """
    # Each branch of a `where` gets harmless arguments where it is not selected, so that no derivative is NaN.
    is_positive = counts > 0
    safe_counts = xp.where(is_positive, counts, 1)
    u = xp.where(is_positive, means / safe_counts - 1, 0)

    # Near u = 0 the formula for h suffers from cancellation, so the Taylor series Σ 2 (−u)ʲ / (j + 2) is used there.
    is_small = xp.abs(u) < _SERIES_RADIUS
    large_u = xp.where(is_small, 1, u)
    small_u = xp.where(is_small, u, 0)
    h_by_series = sum(2 * (-small_u) ** j / (j + 2) for j in range(1, 8)) + 1
    h_by_formula = 2 * (1 - xp.log1p(large_u) / large_u) / large_u  # With u², a huge mean would overflow to h = 0.
    h = xp.where(is_small, h_by_series, h_by_formula)

    residuals_of_positive_counts = u * xp.sqrt(safe_counts * h)
    residuals_of_zero_counts = xp.sqrt(2 * xp.where(is_positive, 1, means))
    return xp.where(is_positive, residuals_of_positive_counts, residuals_of_zero_counts)


def orthogonal_residuals(curve: Callable[[Any], Any], x: Any, y: Any, sigma_x: Any, sigma: Any, xp: ModuleType) -> Any:
    """Return the signed distance of each point (x, y) from the curve, in units of its errors `sigma_x` and `sigma`.

    The squared distance is the minimum over the shift s of

        s² + (curve(x + s · sigma_x) − y)² / sigma².

    The curve is replaced by a tangent, so that curve − y ≈ r + d · s. With the variance v = sigma² + d², the minimizer
    is then s = −d · r / v, and the distance is r / √v. Each of a few Gauss-Newton steps takes a new tangent at that s.
    """
    step = _DIFFERENCE_STEP * sigma_x

    def linearize(shift: Any) -> tuple[Any, Any, Any]:
        """Return d, r and v for the tangent at x + shift · sigma_x, with d from a central difference."""
        tangent_point = x + shift * sigma_x
        derivative = (curve(tangent_point + step) - curve(tangent_point - step)) / (2 * _DIFFERENCE_STEP)
        residual = curve(tangent_point) - y - derivative * shift
        residual_variance = sigma**2 + derivative**2
        return derivative, residual, residual_variance

    derivative, residual, variance = linearize(0.0)
    for _ in range(_NUM_PROJECTION_STEPS):
        derivative, residual, variance = linearize(-derivative * residual / variance)
    return residual / xp.sqrt(variance)
