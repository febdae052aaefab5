"""A problem in variables that all have about the same curvature, and its certificate back in the user's units.

In the user's units a stiff variable hides the gradient and the curvature of the others.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.objectives.problem import DerivativeErrors, Problem

__all__ = ["Rescaled", "convert_fields_to_user_units", "find_equilibrating_units"]

_RUIZ_SWEEPS = 12  # of Ruiz's method; each halves the logarithm of the remaining imbalance


def find_equilibrating_units(hessian: np.ndarray) -> np.ndarray:
    """Find units d ≥ 1 with which all rows of diag(d) H diag(d) have about the same largest entry (Ruiz 2001).

    The units are powers of two, so that scaling by them rounds nothing. A variable without curvature keeps the unit 1.
    """
    max_exponent = np.finfo(hessian.dtype).maxexp * 3 // 8
    magnitudes = np.abs(hessian.astype(np.float64))
    has_curvature = magnitudes.any(axis=1)
    units = np.ones(len(magnitudes))
    if not (has_curvature.any() and np.isfinite(magnitudes).all()):
        return units

    # Each sweep divides a unit by the square root of the largest entry in its row of the scaled matrix.
    for _ in range(_RUIZ_SWEEPS):
        row_maxima = units * np.max(magnitudes * units, axis=1)
        units[has_curvature] /= np.sqrt(row_maxima[has_curvature])

    # Make the smallest unit 1, and round all units to powers of two.
    exponents = np.round(np.log2(units / units[has_curvature].min()))
    return np.where(has_curvature, 2.0 ** np.clip(exponents, 0, max_exponent), 1)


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
        return DerivativeErrors(errors.gradient * largest, errors.product * largest**2, errors.calls)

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
    """Convert the fields of a certificate for the variables u = x / units back to the user's variables x.

    **Arguments:**
    - `scaled_fields`: the fields from the test in u.
    - `unscaled_fields`: the fields from the test in x, which fill in the rest.
    - `units`: the unit of each variable, which is at least 1.
    - `eigenvector`: the direction of least curvature in u, if it was computed.
    - `template`: a point with the pytree structure of x.
    """
    # The lower point and the distance of the plain test are reset to None.
    fields = {**unscaled_fields, **dict.fromkeys(("direction", "step", "decrease", "distance"))}
    unitless = ("value_tolerance", "dimension", "symmetry_dimension", "method", "failure_probability", "decrease")
    fields |= {name: scaled_fields[name] for name in unitless if name in scaled_fields}
    max_unit = float(units.max())

    if scaled_fields["gradient_norm"] > 0 and "gradient_scale" in scaled_fields:  # the ratio of the two stays the same
        fields["gradient_scale"] = (
            scaled_fields["gradient_scale"] * unscaled_fields["gradient_norm"] / scaled_fields["gradient_norm"]
        )
    if scaled_fields.get("step") is not None:
        change = units * scaled_fields["step"] * np.asarray(trees.flatten(scaled_fields["direction"]), np.float64)
        length = float(np.linalg.norm(change))
        fields |= {"step": length, "direction": trees.unflatten(change / length, template)}
    if scaled_fields.get("distance") is not None:
        fields["distance"] = scaled_fields["distance"] * max_unit

    if eigenvector is not None:
        # The direction is units · eigenvector in x, so its Rayleigh quotient is divided by that vector's squared
        # length.
        squared_length = float(np.sum((units * eigenvector) ** 2))
        fields |= {name: scaled_fields[name] / squared_length for name in ("rayleigh", "curvature_tolerance")}
        # ‖Hv − ρv‖ is at most ‖Hv‖, and no unit is below 1.
        fields["residual"] = (abs(scaled_fields["rayleigh"]) + scaled_fields["residual"]) / squared_length**0.5

        # `lower` bounds the least eigenvalue. A positive one shrinks by at most max_unit²; a negative one stays valid.
        fields["lower"] = scaled_fields["lower"] / (max_unit**2 if scaled_fields["lower"] > 0 else 1)
    return fields
