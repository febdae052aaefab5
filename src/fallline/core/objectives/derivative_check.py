"""A check of derivatives that a user wrote by hand, against differences of what they should be the derivatives of.

A correct derivative may seem wrong: at a kink, or where the step of the differences does not suit the function. So a
derivative is rejected only if no step confirms it, at any of several points.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, NoReturn

import numpy as np

from ..errors import InputError
from .host_functions import HostObjective, Vector, coordinate_scales, machine_epsilon_of

__all__ = ["check_derivatives"]

_TOLERANCE = 1e-3  # relative error of a derivative along a random direction
_DIFFERENCE_STEPS = (6e-6, 1e-4, 1e-2)  # relative steps of the differences; the first one nearly always decides
_SHORT_STEPS = (1e-8, 1e-10)  # can only confirm a derivative: a function may round its arguments to 32 bits
_NUM_POINTS = 3  # it is unlikely that all of them lie at kinks
_POINT_OFFSET = 1e-3  # relative distance of these points from the start, which may be special
_ERROR_MARGIN = 10  # a mismatch counts only if it is so many times the error of the difference quotient

_Function = Callable[[Vector], np.ndarray]


class _Mismatch(NamedTuple):
    """A point, a direction and a step at which a central difference contradicts the user's derivative."""

    point: Vector
    direction: Vector
    step: float


def check_derivatives(objective: HostObjective, x: Vector) -> None:
    """Compare gradient and Hessian–vector products with differences along a random direction close to `x`.

    **Raises:** `InputError` naming a coordinate where the derivative is wrong, with its value and the right one.
    """
    objective.value(x)  # raises an error if the function fails, or returns no real number
    if objective.functions.gradient is not None:
        _check_gradient(objective, x)
        if objective.functions.hvp is not None:
            _check_products(objective, x)


def _check_gradient(objective: HostObjective, x: Vector) -> None:
    """Raise `InputError` if differences of the value contradict the gradient, naming a coordinate that is wrong."""

    def directional_derivative(x: Vector, v: Vector) -> tuple[np.ndarray, float]:
        """Return the derivative along `v`, and its typical size for directions that are scaled like `x`."""
        gradient = objective.gradient(x)
        return gradient @ v, float(np.linalg.norm(gradient * coordinate_scales(x)))

    mismatch = _find_mismatch(objective.value, directional_derivative, x)
    if mismatch is None:
        return
    point, direction, step = mismatch
    gradient = objective.gradient(point)

    def error_in(coordinates: np.ndarray) -> float:
        """Return the error of the derivative along the part of the direction in these coordinates."""
        v = np.zeros_like(direction)
        v[coordinates] = direction[coordinates]
        return abs(float(_central_difference(objective.value, point, v, step) - gradient @ v))

    # Find a wrong coordinate by bisection: keep the half of the coordinates that has the larger error.
    suspects = np.arange(len(x))
    while len(suspects) > 1:
        suspects = max(np.array_split(suspects, 2), key=error_in)
    worst = int(suspects[0])

    unit_vector = np.eye(1, len(x), worst)[0]
    estimate = _central_difference(objective.value, point, unit_vector, step * coordinate_scales(x)[worst])
    _raise_wrong_derivative(objective, "gradient", worst, gradient, float(estimate))


def _check_products(objective: HostObjective, x: Vector) -> None:
    """Raise `InputError` if differences of the gradient contradict the Hessian–vector product."""

    def directional_derivative(x: Vector, v: Vector) -> tuple[np.ndarray, float]:
        """Return the user's product H v, which is the derivative of the gradient along `v`, and its norm."""
        product = objective.product(x, v)
        return product, float(np.linalg.norm(product))

    mismatch = _find_mismatch(objective.gradient, directional_derivative, x)
    if mismatch is None:
        return

    point, direction, step = mismatch

    product = objective.product(point, direction)
    estimate = _central_difference(objective.gradient, point, direction, step)
    worst = int(np.argmax(np.abs(estimate - product)))
    _raise_wrong_derivative(objective, "hvp", worst, product, estimate[worst])


def _raise_wrong_derivative(
    objective: HostObjective, name: str, index: int, derivative: Vector, estimate: float
) -> NoReturn:
    """Report that the entry `index` of the user's "gradient" or "hvp" differs from its finite-difference estimate."""
    coordinate = objective.flattener.coordinate_name(index)
    got = f"{derivative[index]:.6g} for {coordinate} near x0, from {objective.functions.label(name)}"
    differenced = "value" if name == "gradient" else "gradient"
    raise InputError(name, got, expected=f"{estimate:.6g}, as differences of the {differenced} show")


def _find_mismatch(
    function: _Function, directional_derivative: Callable[[Vector, Vector], tuple[np.ndarray, float]], x: Vector
) -> _Mismatch | None:
    """Compare a derivative with central differences of its `function`, at a few random points near `x`.

    `directional_derivative(x, v)` returns the derivative along `v`, and its typical size, to which the tolerance is
    relative. A correct derivative can seem wrong at a kink, so the result is None unless it is clearly wrong at all of
    the points. Otherwise it is the last point, with the direction and the step that show the error.
    """
    rng = np.random.default_rng(0)
    n = len(x)
    mismatch = None
    for _ in range(_NUM_POINTS):
        point = x + _POINT_OFFSET * coordinate_scales(x) * rng.standard_normal(n)
        # No entry of the direction is near 0, so that every coordinate is tested.
        direction = coordinate_scales(x) * rng.uniform(0.5, 1.5, n) * rng.choice((-1, 1), n)
        derivative, typical_size = directional_derivative(point, direction)

        step = _find_contradicting_step(function, point, direction, derivative, typical_size)
        if step is None:
            return None
        mismatch = _Mismatch(point, direction, step)
    return mismatch


def _find_contradicting_step(
    function: _Function, x: Vector, v: Vector, derivative: np.ndarray, typical_size: float
) -> float | None:
    """Return the first step whose central difference clearly contradicts the `derivative` along `v`.

    The result is None if any step confirms the derivative, or if the differences are too uncertain to tell.
    """
    contradicting_step = None
    for step in (*_DIFFERENCE_STEPS, *_SHORT_STEPS):
        estimate = _central_difference(function, x, v, step)
        error = float(np.linalg.norm(estimate - derivative))
        if error <= _TOLERANCE * max(typical_size, float(np.linalg.norm(estimate))):
            return None

        may_contradict = contradicting_step is None and step in _DIFFERENCE_STEPS
        if may_contradict and error > _ERROR_MARGIN * _difference_error(function, x, v, step):
            contradicting_step = step
    return contradicting_step


def _difference_error(function: _Function, x: Vector, v: Vector, step: float) -> float:
    """Estimate a central difference's error by rounding, noise and kinks, from how much it varies with the step."""
    estimates = [_central_difference(function, x, v, fraction * step) for fraction in np.linspace(0.4, 1, 5)]
    value = function(x)
    return float(np.max(np.std(estimates, axis=0)) + machine_epsilon_of(value) * np.linalg.norm(value) / step)


def _central_difference(function: _Function, x: Vector, v: Vector, step: float) -> np.ndarray:
    return np.subtract(function(x + step * v), function(x - step * v), dtype=np.float64) / (2 * step)
