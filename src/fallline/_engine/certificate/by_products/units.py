"""Units in which all variables have about the same curvature. In the user's, a stiff variable hides the others.

For a positive diagonal D, the matrices H and DHD have the same inertia (Sylvester), so any units give a valid verdict.
"""

import numpy as np

from .face import Product

__all__ = ["choose_units", "estimate_curvatures", "measure_curvatures"]

_RUIZ_SWEEPS = 12  # each halves the logarithm of the remaining imbalance
_MAX_ESTIMATED_SWEEPS = 5  # they leave a factor of 2 from an imbalance of ten decades
_PROBES_PER_SWEEP = 4  # random vectors, which estimate the norms of the rows to about a third
_MAX_ESTIMATE_NOISE = 30.0  # ratio of the estimates of equal rows; a sweep with a smaller ratio has nothing to correct
_MIN_UNIT_RATIO = 4.0  # Units that differ less hide nothing, and the user's make the numbers easier to read.
_MAX_EXPONENT_FRACTION = 3 / 8  # of a format's largest exponent; below ½, the product of two units cannot overflow


def measure_curvatures(hessian: np.ndarray) -> np.ndarray:
    """Return a curvature cᵢ for each variable, with which all rows of Hᵢⱼ / √(cᵢcⱼ) have the largest entry 1.

    This is Ruiz's method (2001). A row of zeros gets 0, and so do all rows of a matrix that is not finite.
    """
    magnitudes = np.abs(hessian)
    has_curvature = magnitudes.any(axis=1) & np.isfinite(magnitudes).all()
    factors = np.ones(len(magnitudes))
    for _ in range(_RUIZ_SWEEPS):
        row_maxima = factors * np.max(magnitudes * factors, axis=1)
        factors[has_curvature] /= np.sqrt(row_maxima[has_curvature])
    return np.where(has_curvature, factors**-2, 0)


def estimate_curvatures(multiply: Product, floors: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """Estimate a curvature cᵢ for each variable, such that the rows of Hᵢⱼ / √(cᵢcⱼ) have about the norm 1.

    Each sweep estimates these norms from products of H with random signs, and corrects the scales √cᵢ (Bradley and
    Murray 2011). In the scales, no curvature counts as less than its entry of `floors`.
    """
    n = len(floors)
    curvatures = np.ones(n)
    scales = np.ones(n)
    for _ in range(_MAX_ESTIMATED_SWEEPS):
        row_squares = np.zeros(n)
        for _ in range(_PROBES_PER_SWEEP):
            signs = random.choice([-1.0, 1.0], n)
            row_squares += (multiply(signs / scales) / scales) ** 2
        curvatures = np.nan_to_num(scales**2 * np.sqrt(row_squares / _PROBES_PER_SWEEP), posinf=0)

        has_curvature = curvatures > 0
        if not has_curvature.any():
            break
        new_scales = np.sqrt(np.where(has_curvature, np.maximum(curvatures, floors), curvatures.max()))
        corrections = (new_scales / scales)[has_curvature] ** 2
        scales = new_scales
        if corrections.max() <= _MAX_ESTIMATE_NOISE * corrections.min():  # The rows are equal up to sampling noise.
            break
    return curvatures


def choose_units(curvatures: np.ndarray, floors: np.ndarray, normals: np.ndarray, dtype: np.dtype) -> np.ndarray:
    """Return each variable's unit: √(largest curvature / its curvature), as a power of 2 so that scaling is exact.

    Curvatures count as at least their `floors`. `normals` is the Jacobian of the active constraints.
    """
    has_curvature = curvatures > 0
    if not has_curvature.any():
        return np.ones(len(curvatures))
    floored = np.maximum(curvatures, floors)
    units = np.where(has_curvature, np.sqrt(floored[has_curvature].max() / floored), 1)

    # Scale up a variable without curvature until, in some row of the Jacobian, it matches the largest curved entry.
    max_curved_entries = np.max(np.abs(normals) * units * has_curvature, axis=1, keepdims=True)
    max_units_by_row = np.where(max_curved_entries > 0, max_curved_entries / np.abs(normals), np.inf)
    balancing_units = np.min(max_units_by_row, axis=0, initial=np.inf)
    units = np.where(has_curvature | np.isinf(balancing_units), units, balancing_units)

    max_exponent = int(_MAX_EXPONENT_FRACTION * np.finfo(dtype).maxexp)
    units = 2.0 ** np.clip(np.floor(np.log2(units)), 0, max_exponent)
    return units if units.max() >= _MIN_UNIT_RATIO else np.ones(len(units))
