"""The rounding errors that the solver and the certificates allow for."""

from typing import overload

import numpy as np
from jaxtyping import Array

__all__ = [
    "LANCZOS_STEP_ERROR_IN_EPSILONS",
    "MAX_NULL_CURVATURE",
    "MIN_RESOLVED_STEP",
    "NEAR_UNDERFLOW",
    "POINT_ERROR_IN_EPSILONS",
    "RESOLUTION_IN_EPSILONS",
    "SUM_ERROR_IN_EPSILONS",
    "default_tolerance",
    "underflow_level",
    "vanishing_level",
]

# The relative error of a long sum, such as an objective's value: 10⁴ errors of random sign add up to 100.
SUM_ERROR_IN_EPSILONS = 100

# The relative error of each variable at a point that a solver has found. It is generous, since the last step comes from
# a rounded gradient and so misses the nearest float.
POINT_ERROR_IN_EPSILONS = 30

RESOLUTION_IN_EPSILONS = 100  # A shorter length, relative to the point, is lost in rounding.
MIN_RESOLVED_STEP = 1e-9  # relative length of Newton's step below which differences give no more digits
MAX_NULL_CURVATURE = 1e-5  # in a Hessian with a unit diagonal; second differences err by no more
LANCZOS_STEP_ERROR_IN_EPSILONS = 10  # the error that each step adds to a Ritz value, relative to ‖H‖
NEAR_UNDERFLOW = 1e-140  # a tiny value: steps stall from about 1e-153 on, where the squares of derivatives underflow


def default_tolerance(eps: float) -> float:
    """Return the relative gain that counts as none: 1e-6, or the rounding error of a long sum if that is more."""
    return max(1e-6, 1e3 * eps)


def underflow_level(dtype: np.dtype[np.floating]) -> float:
    """Return the size below which a value may have underflowed on the way, as its square does."""
    return float(np.finfo(dtype).tiny) ** 0.5


@overload
def vanishing_level(first_value: float, machine_epsilon: float) -> float: ...
@overload
def vanishing_level(first_value: Array, machine_epsilon: float) -> Array: ...
def vanishing_level(first_value: float | Array, machine_epsilon: float) -> float | Array:
    """Return the size below which nothing is left of a run's first value: squares of rounded residuals are as large."""
    return machine_epsilon**2 * abs(first_value)
