"""A problem in variables that all have about the same curvature, and its certificate back in the user's units.

In the user's units a stiff variable hides the gradient and the curvature of the others.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from jaxtyping import Array, PyTree

from ...._deprecated import serve_old_names
from ....core.arrays import trees
from ....core.objectives.problem import DerivativeErrors, Problem
from ...trust_region.truncated import equilibrating_scale

__all__ = ["Rescaled", "convert_fields_to_user_units", "estimate_equilibrating_units", "find_equilibrating_units"]

_RUIZ_SWEEPS = 12  # of Ruiz's method; each halves the logarithm of the remaining imbalance
_ESTIMATED_SWEEPS = 5  # of four products each; they leave a factor of 2 from an imbalance of ten decades
_MAX_EXPONENT_FRACTION = 3 / 8  # of a format's largest exponent; below ½, the product of two units cannot overflow
_UNITLESS_FIELDS = ("value_tolerance", "dimension", "symmetry_dimension", "method", "failure_probability")


def find_equilibrating_units(hessian: np.ndarray) -> np.ndarray:
    """Find scale factors d ≥ 1 such that all rows of diag(d) H diag(d) have about the same largest entry (Ruiz 2001).

    The factors are powers of two, so that scaling by them rounds nothing. A variable without curvature gets 1.
    """
    magnitudes = np.abs(hessian.astype(np.float64))
    has_curvature = magnitudes.any(axis=1)
    factors = np.ones(len(magnitudes))
    if not (has_curvature.any() and np.isfinite(magnitudes).all()):
        return factors

    # Each sweep divides a factor by the square root of the largest entry in its row of the scaled matrix.
    for _ in range(_RUIZ_SWEEPS):
        row_maxima = factors * np.max(magnitudes * factors, axis=1)
        factors[has_curvature] /= np.sqrt(row_maxima[has_curvature])
    factors[has_curvature] = _round_units(factors[has_curvature], hessian.dtype)
    return factors


def estimate_equilibrating_units(multiply: Callable[[np.ndarray], np.ndarray], n: int, dtype: np.dtype) -> np.ndarray:
    """Estimate such scale factors from a few products with a Hessian of `n` variables."""
    scale, _ = equilibrating_scale(lambda v: multiply(v.astype(dtype)), np.ones(n), _ESTIMATED_SWEEPS)
    return _round_units(1 / scale, dtype)


def _round_units(factors: np.ndarray, dtype: np.dtype) -> np.ndarray:
    """Make the smallest factor 1, and round to powers of two. A cap keeps products of two from overflowing."""
    exponents = np.round(np.log2(factors / factors.min()))
    max_exponent = int(_MAX_EXPONENT_FRACTION * np.finfo(dtype).maxexp)
    return 2.0 ** np.clip(exponents, 0, max_exponent)


class Rescaled(Problem):
    """The problem of u = x / units, a pytree like x; `units` is a flat vector."""

    inner: Problem
    units: np.ndarray

    def _times_units(self, u: PyTree) -> PyTree:
        return trees.unflatten(self.units * trees.flatten(u), u)

    def value(self, x: PyTree) -> Array:
        return self.inner.value(self._times_units(x))

    def value_and_gradient(self, x: PyTree) -> tuple[Array, PyTree]:
        value, gradient = self.inner.value_and_gradient(self._times_units(x))
        return value, self._times_units(gradient)

    def hessian(self, x: PyTree) -> Callable[[PyTree], PyTree]:
        product = self.inner.hessian(self._times_units(x))
        return lambda v: self._times_units(product(self._times_units(v)))

    def hvp(self, x: PyTree, v: PyTree) -> PyTree:
        return self.hessian(x)(v)

    def errors(self, x: PyTree) -> DerivativeErrors:
        largest = float(np.max(self.units))
        errors = self.inner.errors(x if largest == 1 else self._times_units(x))
        return DerivativeErrors(errors.gradient * largest, errors.hvp * largest**2, errors.calls)

    def kinks(self, x: PyTree) -> list[str]:
        return self.inner.kinks(x)

    @property
    def lower_bound(self) -> Array | float | None:
        return self.inner.lower_bound

    @property
    def label(self) -> str:
        return self.inner.label


def convert_fields_to_user_units(
    scaled_fields: dict[str, Any],
    unscaled_fields: dict[str, Any],
    units: np.ndarray,
    eigenvector: np.ndarray | None,
    template: PyTree,
) -> dict[str, Any]:
    """Convert the fields of a `Certificate` for the variables u = x / units back to the user's variables x.

    **Arguments:**
    - `scaled_fields`: the fields from the test in u.
    - `unscaled_fields`: the fields from an earlier test in x. They supply whatever is not converted.
    - `units`: the scale factor of each variable, which is at least 1.
    - `eigenvector`: the direction of least curvature in u, if it was computed.
    - `template`: a point with the pytree structure of x.
    """
    fields = unscaled_fields | {name: scaled_fields[name] for name in _UNITLESS_FIELDS if name in scaled_fields}
    fields |= _convert_descent_fields(scaled_fields, units, template)

    # A step in u grows by at most the largest unit in x, and so does the bound on the distance to the minimum.
    scaled_distance = scaled_fields.get("distance")
    fields["distance"] = None if scaled_distance is None else scaled_distance * float(units.max())

    # Stationarity is judged by gradient_norm / gradient_scale. Choose the scale in x that gives the same ratio as in u.
    scaled_norm = scaled_fields["gradient_norm"]
    if scaled_norm > 0 and "gradient_scale" in scaled_fields:
        fields["gradient_scale"] = scaled_fields["gradient_scale"] * unscaled_fields["gradient_norm"] / scaled_norm

    if eigenvector is not None:
        fields |= _convert_curvature_fields(scaled_fields, units, eigenvector)
    elif scaled_fields.get("lower", 0) > 0:
        fields["lower"] = scaled_fields["lower"] / float(units.max()) ** 2
    return fields


def _convert_descent_fields(scaled_fields: dict[str, Any], units: np.ndarray, template: PyTree) -> dict[str, Any]:
    """Convert the step to a lower point from the variables u = x / units to x, with the pytree structure of `template`.

    The step has a unit `direction`, a length (`step`), and a `decrease` of the value. Each is None if it is missing.
    """
    decrease = scaled_fields.get("decrease")
    scaled_length = scaled_fields.get("step")
    if scaled_length is None:
        return {"direction": None, "step": None, "decrease": decrease}
    change = units * scaled_length * np.asarray(trees.flatten(scaled_fields["direction"]), np.float64)
    length = float(np.linalg.norm(change))
    return {"direction": trees.unflatten(change / length, template), "step": length, "decrease": decrease}


def _convert_curvature_fields(scaled_fields: dict[str, Any], scales: np.ndarray, v: np.ndarray) -> dict[str, Any]:
    """Convert a certificate's fields about the least eigenvalue from the variables u = x / scales to x.

    Let D = diag(scales), with all scales at least 1. If H is the Hessian in x, the Hessian in u is A = D H D. The
    approximate eigenvector `v` of A has the norm 1, and corresponds to the direction w = D v in x.
    """
    rayleigh_quotient = scaled_fields["rayleigh"]  # ρ = vᵀAv, which equals wᵀHw
    residual_norm = scaled_fields["residual"]  # ‖Av − ρv‖
    eigenvalue_bound = scaled_fields["lower"]  # a lower bound on the least eigenvalue of A
    squared_length = float(np.sum((scales * v) ** 2))  # ‖w‖²

    # The residual of w is at most ‖Hw‖ = ‖D⁻¹Av‖. Since D ≥ I, that is at most ‖Av‖, and thus at most |ρ| + ‖Av − ρv‖.
    residual_bound = abs(rayleigh_quotient) + residual_norm

    # A positive bound shrinks by at most the square of the largest scale. A negative bound stays valid.
    shrink_factor = float(scales.max()) ** 2 if eigenvalue_bound > 0 else 1

    # Normalizing w divides each curvature by ‖w‖², including the tolerance, and the residual by ‖w‖.
    return {
        "rayleigh": rayleigh_quotient / squared_length,
        "curvature_tolerance": scaled_fields["curvature_tolerance"] / squared_length,
        "residual": residual_bound / squared_length**0.5,
        "lower": eigenvalue_bound / shrink_factor,
    }


serve_old_names(__name__)
