"""Recognize activations that JAX builds from several operations, such as GELU, to know their steepest slope."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

__all__ = ["ACTIVATION_TEST_POINTS", "find_activation_lipschitz"]

_POSITIVE_TEST_POINTS = np.concatenate([np.arange(1, 41) / 8, np.geomspace(1e-4, 1e4, 25)])
ACTIVATION_TEST_POINTS = np.concatenate([-_POSITIVE_TEST_POINTS, [0], _POSITIVE_TEST_POINTS]).astype(np.float32)
"""The arguments at which a function is compared with the known ones, from −10⁴ over 0 to 10⁴."""

# These tolerances allow for the rounding errors of an activation in float32.
_RELATIVE_TOLERANCE = 1e-5
_ABSOLUTE_TOLERANCE = 2e-6


def _smooth_activations() -> list[tuple[Callable[[np.ndarray], np.ndarray], float]]:
    """List the activations without parameters, each with the largest absolute value of its derivative, rounded up."""
    from scipy.special import expit, ndtr  # here, because the import takes a quarter of a second

    return [
        (lambda z: z * ndtr(z), 1.12891),  # GELU, steepest at √2
        (lambda z: z * (1 + np.tanh(np.sqrt(2 / np.pi) * (z + 0.044715 * z**3))) / 2, 1.129),  # its approximation
        (lambda z: z * expit(z), 1.09984),  # SiLU
        (lambda z: np.logaddexp(z, 0), 1.0),  # softplus
    ]


def find_activation_lipschitz(values: np.ndarray) -> float | None:
    """Recognize an activation by its `values` at `ACTIVATION_TEST_POINTS`, and return its Lipschitz constant.

    Return None if it is not a leaky ReLU, an ELU or one of the known smooth activations.
    """
    z = ACTIVATION_TEST_POINTS.astype(np.float64)
    values = np.asarray(values, np.float64)
    if not np.isfinite(values).all():
        return None

    def matches(expected: np.ndarray, absolute_tolerance: float = _ABSOLUTE_TOLERANCE) -> bool:
        return np.allclose(values, expected, rtol=_RELATIVE_TOLERANCE, atol=absolute_tolerance)

    # Try a leaky ReLU with any two slopes. The first probe is negative, and the last is positive.
    left_slope = values[0] / z[0]
    right_slope = values[-1] / z[-1]
    if matches(z * np.where(z > 0, right_slope, left_slope), absolute_tolerance=0):
        return max(abs(left_slope), abs(right_slope))

    # Try an ELU with any α, or SELU. It tends to −α far to the left, and has the slope α just left of 0.
    alpha = -values[np.argmin(z)]
    if matches(np.where(z > 0, right_slope * z, alpha * np.expm1(np.minimum(z, 0)))):
        return max(abs(alpha), abs(right_slope))

    for activation, lipschitz_constant in _smooth_activations():
        if matches(activation(z)):
            return lipschitz_constant
    return None
