"""The finite-difference scheme of the whole library: each step is measured, not fixed.

A step balances the measured rounding error of the function against its measured higher differences. So it depends on
neither the units nor the origin of a variable. No point beyond the bounds is evaluated.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

__all__ = [
    "FLOAT64_EPS",
    "MAX_RELATIVE_STEP",
    "DerivativeEstimate",
    "estimate_noise",
    "estimate_noise_over_step",
    "estimate_partial_derivative",
]

FLOAT64_EPS = float(np.finfo(np.float64).eps)
MAX_RELATIVE_STEP = 0.1  # of max(|x|, 1); over a longer distance a difference is no longer local

_MAX_TRIALS = 8  # each trial changes the step by up to 1e3, so that 24 decades are covered
_ACCEPTED_ERROR = 1e-8  # relative error, about √ε, at which no other step is tried
_TARGET_ERROR = 1e-11  # relative rounding error that a step aims at where no truncation error shows
_MAX_RELATIVE_ERROR = 1e6  # also stands for the relative error of a quantity that is 0
_ROUNDING_AMPLIFICATION = 20  # the higher differences amplify rounding errors by about this factor
_MAX_TERM_DECAY = 0.3  # above it the Taylor terms do not decay, so the formula for the optimal step does not apply
_FACTOR_FOR_FAR_TOO_LONG_STEP = 0.01  # a step whose Taylor terms do not decay shrinks at least by this factor
_DOMAIN_BACKOFF = 100  # a step that leaves the function's domain is divided by this
_MIN_SIGNAL_TO_NOISE = 10  # a quadratic term counts as resolved from this multiple of the rounding error on
_NOISE_STEPS = (1e-10, 1e-7)  # relative; the longer one resolves a function that rounds its argument to 32 bits
_DISTANT_STEP = 1e-6  # relative; eight of them reach the usual step of a central difference
_REPEATED_STEP = 0.73e-10  # relative; no multiple of the first step, whose samples may have aliased the noise
_REPEATED_SAMPLES = 17  # seven samples miss a rounding that flips at every third point one time in ten
_MAX_STEP_IN_LENGTHS = 10  # Near an exact fit of ordinary data, a shorter step would seldom pass its check.
_SHORT_STEP_IN_LENGTHS = 1e-3  # It leaves ten digits of a second difference.
_MAX_NOISE_AT_SHORT_STEP = 1e-3  # of the second difference; more makes the error bound so large that it hides descents
_MAX_CURVATURE_MISMATCH = 1e-6  # relative; noise that was not measured spoils more digits at the short step
_MAX_UNEXPLAINED_RATIO = 100  # of the roughness to the known noise; two estimates of one noise differ far less
_SAMPLE_ROUNDINGS = 10  # the rounding error of a short sum, in machine epsilons

# Limits within which the high-order differences of samples count as noise.
_MAX_RATIO_BETWEEN_ORDERS = 4  # of the largest to the smallest estimate
_MAX_NOISE_WITHOUT_KINK = 3e-2  # relative to the range of the samples
_MAX_NOISE_WITH_POSSIBLE_KINK = 1e-4  # likewise
_MIN_TYPICAL_DISTURBANCE = 0.1  # of the median to the largest disturbance; below it, a kink may be the cause

VectorFunction = Callable[[np.ndarray], np.ndarray]


class DerivativeEstimate(NamedTuple):
    """A derivative, the step recommended for a nearby point, and an estimate of the norm of its error."""

    value: np.ndarray
    step: float
    error: float


def estimate_noise(
    function: VectorFunction, x: np.ndarray, value_at_x: np.ndarray, lower: np.ndarray, upper: np.ndarray
) -> float:
    """Estimate twice the standard deviation of a function's noise, from fourth differences along a short line from `x`.

    The result is 0 where the function is constant or not finite along the line.

    Source: Moré and Wild, *Estimating Computational Noise*, SIAM J. Sci. Comput. 33 (2011).
    """
    sample = functools.partial(_sample_line, function, x, lower, upper)
    for step in _NOISE_STEPS:
        values = np.array([value_at_x, *sample(step, range(1, 7))])

        # The step is long enough if at least half of the moves change the value.
        num_changes = np.count_nonzero(np.diff(values, axis=0).any(axis=1))
        if not np.isfinite(values).all() or 2 * num_changes < len(values):
            continue

        # Where large terms cancel, the noise has few levels, and three fourth differences may all vanish by chance.
        deviation = max(_noise_deviation(values, order=4), FLOAT64_EPS * np.linalg.norm(value_at_x))
        if _noise_deviation(values, order=3) > _MAX_RATIO_BETWEEN_ORDERS * deviation:
            more_values = np.array([*values, *sample(step, range(7, 13))])
            values = more_values if np.isfinite(more_values).all() else values
        return _noise_level(values)
    return 0.0


def _noise_level(values: np.ndarray) -> float:
    """Return twice the deviation of the noise at the first of the `values`, or 0 if it belongs to far larger ones."""
    deviation = float(_noise_deviation(values, order=4))
    sizes = np.linalg.norm(values, axis=1)
    return 0.0 if 0 < sizes[0] < deviation < _SAMPLE_ROUNDINGS * FLOAT64_EPS * sizes.max() else 2 * deviation


def _noise_deviation(values: np.ndarray, order: int) -> np.floating:
    """Estimate the standard deviation of the noise in equally spaced values, from their differences of this order."""
    num_differences = len(values) - order
    variance_gain = math.comb(2 * order, order)  # of one such difference, over the variance of the noise
    return np.sqrt(np.sum(np.diff(values, order, axis=0) ** 2) / (num_differences * variance_gain))


def estimate_noise_over_step(
    function: VectorFunction,
    x: np.ndarray,
    value_at_x: np.ndarray,
    lower: np.ndarray,
    upper: np.ndarray,
    step: float = _DISTANT_STEP,
    known_noise: float = np.inf,
) -> float:
    """Estimate a function's noise level from samples near `x`.

    The noise at `x` alone can be misleadingly small, as at an exact fit. So the function is sampled at 9 points on a
    line from `x`, within the bounds and with the relative spacing `step`. By default, the line is about as long as the
    step of a central difference. Differences of high order remove the smooth part of the samples, and leave the noise.

    Return the noise level, defined as two standard deviations, or 0 if the differences do not look like noise.
    `known_noise` is the result of `estimate_noise`. If the samples contradict it, that measurement is repeated.
    """
    sample = functools.partial(_sample_line, function, x, lower, upper)
    values = np.array([value_at_x, *sample(step, range(1, 9))])

    # The fourth differences give the estimate. The third and the fifth differences serve as a check.
    deviations = [_noise_deviation(values, order) for order in (3, 4, 5)]
    _, fourth_order_deviation, _ = deviations

    # A kink can look like noise, but it disturbs the samples in only one place. If the samples are rough along the
    # whole line, a kink is not the cause, and more noise is accepted.
    max_relative_noise = _MAX_NOISE_WITHOUT_KINK if _is_rough_throughout(values) else _MAX_NOISE_WITH_POSSIBLE_KINK

    # True noise gives similar estimates at all orders, and is small compared with the range of the values.
    orders_agree = max(deviations) <= _MAX_RATIO_BETWEEN_ORDERS * min(deviations)
    if orders_agree and fourth_order_deviation <= max_relative_noise * np.linalg.norm(np.ptp(values, axis=0)):
        return _noise_level(values)

    # Samples that turn more often than at a kink show noise on a plateau, or a fast oscillation. Only noise shows on a
    # short line too.
    slopes = np.sign(np.diff(values.sum(axis=1)))
    turns = np.count_nonzero(np.diff(slopes[slopes != 0]))
    explained = max(known_noise, FLOAT64_EPS * float(np.linalg.norm(value_at_x)))
    if orders_agree and turns > 1 and fourth_order_deviation > _MAX_UNEXPLAINED_RATIO * explained:
        near_values = np.array([value_at_x, *sample(_REPEATED_STEP, range(1, _REPEATED_SAMPLES))])
        near_deviation = _noise_deviation(near_values, order=4)
        return 2 * float(near_deviation) if np.isfinite(near_deviation) else 0.0
    return 0.0


def _is_rough_throughout(values: np.ndarray) -> np.bool_:
    """Tell whether equally spaced samples, the rows of `values`, are irregular along most of their line.

    Noise disturbs all second differences. A kink disturbs only the two second differences that straddle it.
    """
    second_differences = np.diff(values, 2, axis=0)
    disturbances = np.linalg.norm(second_differences - np.median(second_differences, axis=0), axis=1)
    return np.median(disturbances) > _MIN_TYPICAL_DISTURBANCE * disturbances.max()


def _sample_line(
    function: VectorFunction, x: np.ndarray, lower: np.ndarray, upper: np.ndarray, step: float, multiples: range
) -> list[np.ndarray]:
    """Return the values at these multiples of a relative `step` along a line from `x`, within the bounds."""
    direction = _line_direction(x, lower, upper)
    return [function(np.clip(x + i * step * direction, lower, upper)) for i in multiples]


def _line_direction(x: np.ndarray, lower: np.ndarray, upper: np.ndarray) -> np.ndarray:
    """Return a direction with entries of about the size of those of `x`, each pointing away from its nearer bound."""
    inward = np.where(upper - x >= x - lower, 1, -1)
    uneven = 1 + np.sin(np.arange(len(x))) / 2  # so that the line is not along a symmetry
    return np.where(x != 0, np.abs(x), 1) * inward * uneven


def estimate_partial_derivative(
    function: VectorFunction,
    x: np.ndarray,
    value_at_x: np.ndarray,
    index: int,
    noise: float,
    *,
    uses_five_points: bool,
    bounds: tuple[float, float] = (-np.inf, np.inf),
    first_step: float = 0.0,
) -> DerivativeEstimate:
    """Differentiate a vector function with respect to `x[index]` by finite differences, with an adaptive step.

    Each trial estimates the rounding error and the truncation error of its step. It then proposes a step that would
    balance the two errors. The trial with the smallest relative error gives the result.

    **Arguments:**
    - `value_at_x`: the value of the function at `x`.
    - `noise`: the norm of the error of the function's values. It must be positive.
    - `uses_five_points`: whether the stencil has five points instead of three. Five points can choose the step even
      where the derivative is 0, as at a minimum.
    - `bounds`: the lower and the upper bound of `x[index]`.
    - `first_step`: the step to try first, or 0 for the default.

    **Returns:** the derivative, the proposed step, and an estimate of the absolute error. The derivative is NaN if no
    trial had finite values.
    """
    half_width = 2 if uses_five_points else 1

    # The ratio of truncation error to rounding error grows like step^exponent. With three points, the errors of the
    # first derivative are h² and 1/h. Five points measure those of the second derivative, h² and 1/h².
    exponent = 4 if uses_five_points else 3
    magnitude = abs(float(x[index]))
    min_step, max_step = _find_step_limits(x, index, bounds, half_width)
    step = min(first_step or _default_first_step(magnitude, exponent), max_step)

    best = DerivativeEstimate(value=np.full(len(value_at_x), np.nan), step=step, error=np.inf)
    best_relative_error = np.inf
    unit_length = np.inf  # over which the quadratic term is 1
    for _ in range(_MAX_TRIALS):
        # Round the step so that the variable plus the step is exactly representable.
        step = (magnitude + max(step, min_step)) - magnitude

        # Row k − 1 is the Taylor term hᵏ f⁽ᵏ⁾(x) / k! for the step h. So the derivative is the first row divided by h.
        terms = _taylor_terms(function, x, value_at_x, index, step, half_width, bounds)
        term_norms = np.sqrt(np.einsum("ij,ij->i", terms, terms)).tolist()
        if not np.isfinite(sum(term_norms)):  # The stencil has left the function's domain.
            step = step / _DOMAIN_BACKOFF
            max_step = step
            continue

        # The rounding error is the noise of the values, or the effect of rounding the argument if that is larger.
        rounding_error = max(noise, FLOAT64_EPS * magnitude * term_norms[0] / step)
        relative_errors = _estimate_errors(term_norms, rounding_error)

        # The last argument is the factor that would lead to the textbook step, ε^(1/exponent) · max(|x|, 1).
        step_factor = _step_factor(
            relative_errors, exponent, uses_five_points, _textbook_step(magnitude, exponent) / step
        )
        proposed_step = min(step * step_factor, max_step)

        # Keep the most accurate trial, or the latest one while no trial has a finite error. Store the proposed step
        # with it, as a first step for later calls.
        if relative_errors.total < best_relative_error or not np.isfinite(best_relative_error):
            absolute_error = (rounding_error + _extrapolate_truncation_error(relative_errors, exponent)) / step
            best = DerivativeEstimate(value=terms[0] / step, step=proposed_step, error=absolute_error)
            best_relative_error = relative_errors.total
            unit_length = step / math.sqrt(term_norms[1]) if term_norms[1] else np.inf

        if relative_errors.total <= _ACCEPTED_ERROR or _is_similar_step(max(proposed_step, min_step), step):
            break
        step = proposed_step

    # A linear coefficient shows no truncation error, and so would keep its first step while it shrinks to the size of
    # tiny data. Mixed differences need a step within the length over which the variable or the value doubles.
    length = max(unit_length * math.sqrt(np.linalg.norm(value_at_x)), magnitude)
    if uses_five_points and 0 < _MAX_STEP_IN_LENGTHS * length < best.step:
        step = (magnitude + _SHORT_STEP_IN_LENGTHS * length) - magnitude
        terms = _taylor_terms(function, x, value_at_x, index, step, half_width, bounds)
        quadratic_term = float(np.linalg.norm(terms[1]))
        is_clear = noise <= _MAX_NOISE_AT_SHORT_STEP * quadratic_term
        if is_clear and math.isclose(quadratic_term, (step / unit_length) ** 2, rel_tol=_MAX_CURVATURE_MISMATCH):
            rounding_error = max(noise, FLOAT64_EPS * magnitude * float(np.linalg.norm(terms[0])) / step)
            return DerivativeEstimate(value=terms[0] / step, step=step, error=rounding_error / step)
    return best


def _default_first_step(magnitude: float, exponent: int) -> float:
    """Return the step ε^(1/exponent) · |x| for a variable x of this magnitude. If x is 0, its magnitude counts as 1."""
    return FLOAT64_EPS ** (1 / exponent) * (magnitude or 1)


def _textbook_step(magnitude: float, exponent: int) -> float:
    """Return the textbook finite-difference step ε^(1/exponent) · max(|x|, 1) for a variable x of this magnitude."""
    return FLOAT64_EPS ** (1 / exponent) * max(magnitude, 1)


def _extrapolate_truncation_error(errors: _StepErrors, exponent: int) -> float:
    """Estimate the Taylor term `exponent` − 1 orders above the leading term, assuming a geometric decay."""
    return errors.leading_term * errors.term_decay ** (exponent - 1)


def _is_similar_step(proposed_step: float, step: float) -> bool:
    """Tell whether two steps are within a factor of 5 of each other, so that another trial would gain little."""
    return 0.2 * step <= proposed_step <= 5 * step


def _find_step_limits(x: np.ndarray, index: int, bounds: tuple[float, float], half_width: int) -> tuple[float, float]:
    """Return the shortest and the longest finite-difference step that is allowed for the variable `x[index]`.

    A step must exceed the spacing of floats at the variable, and must be short enough to stay local. A one-sided
    stencil spans 2·`half_width` steps, which must fit between the variable's `bounds` with room to spare.
    """
    lower, upper = bounds
    magnitude = abs(float(x[index]))
    interval_length = float(x[index] - lower) + float(upper - x[index])
    min_step = 4 * FLOAT64_EPS * magnitude
    max_step = min(MAX_RELATIVE_STEP * max(magnitude, 1), interval_length / (3 * half_width))
    return min_step, max_step


def _taylor_terms(
    function: VectorFunction,
    x: np.ndarray,
    value_at_x: np.ndarray,
    index: int,
    step: float,
    half_width: int,
    bounds: tuple[float, float],
) -> np.ndarray:
    """Estimate the Taylor terms hᵏ f⁽ᵏ⁾(x) / k! along `x[index]`, for the step h and k = 1, ..., 2·`half_width`.

    They are the coefficients of the polynomial through the function's values on a stencil of 2·`half_width` + 1 equally
    spaced points. The result has a row for each k.
    """
    # The stencil starts `first_offset` steps from `x`. It is central if that fits within the bounds, and otherwise
    # one-sided, away from the nearer bound.
    lower, upper = bounds
    distance_below = float(x[index] - lower)
    distance_above = float(upper - x[index])
    if min(distance_below, distance_above) >= half_width * step:
        first_offset = -half_width
    elif distance_above >= distance_below:
        first_offset = 0
    else:
        first_offset = -2 * half_width

    values = []
    for offset in range(first_offset, first_offset + 2 * half_width + 1):
        if offset == 0:
            values.append(value_at_x)
        else:
            point = x.copy()
            point[index] = min(max(x[index] + offset * step, lower), upper)
            values.append(function(point))

    # This inverse of a Vandermonde matrix, without its first row, maps the values to the coefficients.
    return _taylor_matrix(half_width, first_offset) @ (np.array(values) - value_at_x)


class _StepErrors(NamedTuple):
    """The errors of a finite difference with one step, relative to the Taylor term that it is to resolve."""

    leading_term: float  # the norm of that term
    relative_rounding: float
    term_decay: float  # the largest term of higher order; 0 if it is hidden by rounding errors

    @property
    def total(self) -> float:
        """The sum of the relative rounding and truncation errors."""
        return self.relative_rounding + self.term_decay**2


def _estimate_errors(norms: list[float], rounding_error: float) -> _StepErrors:
    """Compare the rounding error and the higher Taylor terms of a finite-difference step with its leading term.

    **Arguments:**
    - `norms`: the norms of the Taylor terms, starting with the linear term. A stencil of three points gives two terms,
      and a stencil of five points gives four.
    - `rounding_error`: the absolute rounding error of the function's values.

    **Returns:** the norm of the leading term, and two ratios to that norm: of the rounding error, and of the largest
    higher term.
    """
    if len(norms) == 2:
        leading_term, higher_term = norms
    else:
        # The linear term vanishes at a minimum, so the quadratic term serves as the leading term. If the quadratic term
        # is lost in rounding errors, the larger of the two terms is used.
        linear, quadratic, cubic, quartic = norms
        is_quadratic_resolved = quadratic >= _MIN_SIGNAL_TO_NOISE * rounding_error
        leading_term = quadratic if is_quadratic_resolved else max(linear, quadratic)
        higher_term = max(cubic, quartic)

    def relative(error: float) -> float:
        return min(error / leading_term, _MAX_RELATIVE_ERROR) if leading_term else _MAX_RELATIVE_ERROR

    # Higher differences amplify rounding errors. A higher term below the amplified error is noise, and counts as 0.
    is_higher_term_resolved = higher_term > _ROUNDING_AMPLIFICATION * rounding_error
    return _StepErrors(
        leading_term=leading_term,
        relative_rounding=relative(rounding_error),
        term_decay=relative(higher_term) if is_higher_term_resolved else 0.0,
    )


def _step_factor(errors: _StepErrors, exponent: int, uses_five_points: bool, factor_to_textbook_step: float) -> float:
    """Return the factor, between 1e-3 and 1e3, by which to multiply a finite-difference step h to balance its errors.

    **Arguments:**
    - `errors`: the relative errors at h. `errors.term_decay` is the ratio (higher Taylor terms) / (leading term). It
      grows with h, and is 0 if the higher terms are lost in rounding. Its square is the relative truncation error.
    - `exponent`: the ratio (truncation error) / (rounding error) is proportional to h^exponent.
    - `uses_five_points`: whether the stencil has five points instead of three.
    - `factor_to_textbook_step`: the textbook step ε^(1/exponent) · max(|x|, 1), divided by h.
    """
    is_more_accurate_than_needed = uses_five_points and errors.total < _TARGET_ERROR
    if is_more_accurate_than_needed:
        # Shorten the step, because it is reused for mixed second derivatives and may be too long for them. The rounding
        # error of a second difference is proportional to 1/h², so this factor raises it to the target.
        factor_to_target_error = (errors.total / _TARGET_ERROR) ** 0.5

        # Do not go below the textbook step, since the function may have more noise than was measured.
        factor = min(max(factor_to_target_error, factor_to_textbook_step), 1)
    elif errors.term_decay:
        # The truncation error is visible. Choose the factor that makes it equal to the rounding error.
        relative_truncation = errors.term_decay**2
        factor = (errors.relative_rounding / relative_truncation) ** (1 / exponent)
    else:
        # No truncation error is visible, so the step is lengthened. The rounding error of a first difference falls
        # like 1/h.
        factor = max(errors.relative_rounding / _TARGET_ERROR, 1)

    is_far_too_long = errors.term_decay > _MAX_TERM_DECAY
    if is_far_too_long:
        factor = min(factor, _FACTOR_FOR_FAR_TOO_LONG_STEP)
    return min(max(factor, 1e-3), 1e3)


@functools.cache
def _taylor_matrix(half_width: int, first: int) -> np.ndarray:
    """The matrix from values at first, first + 1, … to the Taylor coefficients at 0, from the linear one on."""
    return np.linalg.inv(np.vander(np.arange(first, first + 2 * half_width + 1.0), increasing=True))[1:]
