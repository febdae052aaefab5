"""The first test of a large network: does a step against the gradient lower the loss?

Networks are rarely trained to a stationary point. One gradient and a few values show that, in the memory of five
vectors. Only where they do not is the Hessian needed.
"""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ....core.arrays import trees
from ....core.compilation.compiling import jit_with_problem
from ....core.errors import InputError
from ....core.models.torch_problem import TorchProblem
from ....core.objectives.prepared import PreparedProblem
from ....core.objectives.problem import Problem
from ....core.results.calls import Calls
from ....core.results.certificate import Certificate
from ..limits import CertificateLimits
from ..measurements import Finding, Measurements, Shape
from ..verdict import issue_certificate

__all__ = [
    "GradientAtPoint",
    "certify_by_gradient_step",
    "evaluate_jax_gradient",
    "evaluate_module_gradient",
    "is_large_network",
    "is_value_near_zero",
    "keep_module_precision",
]

# beyond both, in arrays and in coordinates, a point counts as a large network
_MIN_NETWORK_ARRAYS = 8
_MIN_NETWORK_COORDINATES = 200_000
# the decrease that the first step aims at, relative to |f|; and of each further one
_FIRST_DECREASE = 0.4
_STEP_FACTOR = 0.25
_LINEAR_DECREASE_RANGE = 0.2, 2.0  # a decrease within these multiples of the predicted one is due to the gradient
_HALF_PRECISION_THRESHOLD = 1e-4  # a larger machine epsilon belongs to a 16-bit format


def keep_module_precision(problem: object) -> AbstractContextManager[object]:
    """Return a context in which a PyTorch module of 64 bits keeps them, whatever JAX is set to."""
    is_float64_module = isinstance(problem, TorchProblem) and problem.model.dtype == np.float64
    return jax.enable_x64(True) if is_float64_module else nullcontext()


def is_large_network(point: PyTree) -> bool:
    """Whether a point has as many arrays and coordinates as a network."""
    return len(jax.tree.leaves(point)) > _MIN_NETWORK_ARRAYS and trees.flat_size(point) > _MIN_NETWORK_COORDINATES


class GradientAtPoint(NamedTuple):
    """The value and the gradient at `flat_point`. `machine_epsilon` is that of the coarsest parameter.

    `value_after_step(change)` returns the value at the point plus a vector, which it may overwrite.
    """

    value: float
    gradient: np.ndarray
    value_after_step: Callable[[np.ndarray], float]
    machine_epsilon: float
    flat_point: np.ndarray


def is_value_near_zero(
    value: float, point: np.ndarray, value_after_step: Callable[[np.ndarray], float], tolerance: float
) -> bool:
    """Whether a value is as small as beside a minimum of value 0: relative to that at the origin, or next to it."""
    if max(point.max(), -point.min()) <= tolerance**0.5:
        return True
    try:
        return not abs(value) > tolerance * abs(value_after_step(-point))
    except InputError:  # a loss that is not defined there
        return True


def evaluate_jax_gradient(prepared: PreparedProblem) -> GradientAtPoint:
    """Compute the value and the gradient of a JAX problem at its point."""
    problem = prepared.problem
    x = prepared.x
    value, gradient, flat = shifted_value_and_gradient(problem, x, np.zeros(trees.flat_size(x), trees.real_dtype(x)))
    return GradientAtPoint(
        value=float(value),
        gradient=np.asarray(gradient),
        value_after_step=lambda change: float(shifted_value_and_gradient(problem, x, change)[0]),
        machine_epsilon=float(np.finfo(gradient.dtype).eps),
        flat_point=np.asarray(flat),
    )


@jit_with_problem
def shifted_value_and_gradient(problem: Problem, x: PyTree, shift: np.ndarray) -> tuple[Array, Array, Array]:
    """Return the value and the flat gradient at x + shift, and x as one vector."""
    flat = trees.flatten(x)
    value, gradient = problem.value_and_gradient(trees.unflatten(flat + shift, x))
    return value, trees.flatten(gradient), flat


def evaluate_module_gradient(problem: TorchProblem, x: PyTree) -> GradientAtPoint:
    """Compute the value and the gradient of a PyTorch module's loss, without a detour through JAX."""
    model = problem.model
    flat = problem.flatten_point(x)
    value, gradient = model.gradient(flat, None, 0)
    return GradientAtPoint(
        value=value,
        gradient=gradient,
        value_after_step=lambda change: model.loss(np.add(change, flat, out=change), None, 0),
        machine_epsilon=model.machine_epsilon,
        flat_point=flat,
    )


def certify_by_gradient_step(
    evaluation: GradientAtPoint, tolerance: float, limits: CertificateLimits, start_time: float
) -> Certificate | None:
    """Try shorter and shorter steps against the gradient, for one that lowers the value about as predicted.

    Return a certificate, without its point, if such a step exists, if the precision is too low for more tests, or if
    the time limit since `start_time` is over. Return None if the Hessian must decide.
    """
    value = evaluation.value
    gradient_norm = float(np.linalg.norm(evaluation.gradient))
    calls = Calls(gradient=1)

    def conclude(shape: Shape, reason: str, gradient_scale: float = np.nan) -> Certificate:
        measurements = Measurements(
            value, tolerance, evaluation.gradient.size, gradient_norm, gradient_scale, calls=calls
        )
        measurements.seconds = time.perf_counter() - start_time
        return issue_certificate(None, measurements, Finding(shape, reason))

    if not np.isfinite(value):
        return conclude(Shape.SLOPED, "the value is not finite here")
    if not np.isfinite(gradient_norm):
        return conclude(Shape.UNKNOWN, "the gradient is not finite here")

    # Near a minimum of value 0 every decrease is large relative to the value, so this test says nothing there.
    is_near_zero_minimum, probe_calls = _detect_zero_minimum(evaluation, tolerance)
    calls += probe_calls
    is_half_precision = evaluation.machine_epsilon > _HALF_PRECISION_THRESHOLD
    if is_near_zero_minimum and not is_half_precision:
        return None

    relative_decrease = _FIRST_DECREASE
    min_relative_decrease = max(tolerance, evaluation.machine_epsilon / 2)
    min_ratio, max_ratio = _LINEAR_DECREASE_RANGE
    while gradient_norm > 0 and relative_decrease > min_relative_decrease:
        if limits.is_late(start_time):
            reason = f"{limits.time_limit_text} was reached before the verdict was certain"
            return conclude(Shape.UNKNOWN, reason)

        predicted = relative_decrease * abs(value)
        calls += Calls(value=1)
        decrease = _measure_gradient_step(evaluation, gradient_norm, predicted)
        is_as_predicted = min_ratio * predicted < decrease < max_ratio * predicted
        is_significant = decrease > min_relative_decrease * abs(value)
        if is_as_predicted and is_significant:
            reason = (
                f"the gradient norm is {gradient_norm:.2e}, and a step against it lowers the value by {decrease:.2g}"
            )
            # The decrease grows with the square of the gradient, and is negligible up to tolerance · |value|.
            negligible_norm = gradient_norm * (tolerance * abs(value) / decrease) ** 0.5
            return conclude(Shape.SLOPED, f"{reason}: keep minimizing", gradient_scale=negligible_norm / tolerance)
        relative_decrease *= _STEP_FACTOR

    if is_half_precision:
        reason = "no step against the gradient lowers the value by more than 16 bits resolve: call module.float() first"
        return conclude(Shape.UNKNOWN, reason)
    return None


def _measure_gradient_step(evaluation: GradientAtPoint, gradient_norm: float, predicted_decrease: float) -> float:
    """Step against the gradient until the linear model predicts this decrease, and return the true decrease."""
    step = evaluation.gradient / -gradient_norm  # a unit vector, which is scaled in place to save memory
    step *= predicted_decrease / gradient_norm
    return evaluation.value - evaluation.value_after_step(step)


def _detect_zero_minimum(first_order: GradientAtPoint, tolerance: float) -> tuple[bool, Calls]:
    """Return whether the point is near a minimum of value 0, and the calls that were made.

    Near such a minimum, a short step uphill multiplies the value by a large factor.
    """
    value = first_order.value
    uphill_value = first_order.value_after_step(np.copysign(tolerance**0.5, first_order.gradient))
    is_multiplied = abs(value) <= tolerance**0.5 * abs(uphill_value)
    if not is_multiplied:
        return False, Calls(value=1)

    # A step in all weights can also make the loss of a deep network explode, so a second test must agree.
    is_near_zero = is_value_near_zero(value, first_order.flat_point, first_order.value_after_step, tolerance)
    return is_near_zero, Calls(value=2)
