"""The elementary functions: their ranges on intervals, and bounds of their third derivatives.

The functions of NumPy and SciPy are assumed to have the right sign and a relative error below their `accuracy`.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from .intervals import EPS, Interval, round_down, round_up

__all__ = ["ElementaryFunction", "enclose_atan2", "look_up_elementary"]

_DEFAULT_ACCURACY = 2.0**-46  # 64 units in the last place; NumPy tests its functions to 4
_ERF_ACCURACY = 2.0**-40  # Cephes documents 6e-14 for erfc
_PI_ROUNDED_UP = math.nextafter(math.pi, 4)

_REALS = (-math.inf, math.inf)
_NONNEGATIVE = (0.0, math.inf)
_UNIT_INTERVAL = (-1.0, 1.0)

_LN2_ROUNDED_UP = 0.7


def _add_no_extrema(argument: Interval, hull: Interval) -> Interval:
    """Return the range of a monotone function, which is the hull of its values at the ends."""
    return hull


class ElementaryFunction(NamedTuple):
    """A function g of one variable.

    **Fields:**
    - `value`: g itself, whose relative error is below `accuracy`.
    - `third_derivative_bound(t, r)`: a bound on r³ · max|g‴| over the interval t, computed without needless overflow.
      It is infinite or NaN where g is not smooth.
    - `domain`, `image`: closed intervals; `poles`: points at which g has no finite value.
    - `add_extrema(t, hull)`: widens the hull of the values at the ends of t by the extrema inside t.
    """

    value: Callable[[np.ndarray], np.ndarray]
    third_derivative_bound: Callable[[Interval, np.ndarray], np.ndarray]
    domain: tuple[float, float] = _REALS
    image: tuple[float, float] = _REALS
    poles: tuple[float, ...] = ()
    add_extrema: Callable[[Interval, Interval], Interval] = _add_no_extrema
    accuracy: float = _DEFAULT_ACCURACY

    def clip_to_domain(self, argument: Interval) -> Interval:
        """Intersect an interval with the domain. A bound of zero gets the sign of the interior, as poles need it."""
        return argument.map(lambda bound: np.clip(bound, *self.domain)).with_signed_zeros()

    def range(self, argument: Interval, end_values: tuple[np.ndarray, np.ndarray] | None = None) -> Interval:
        """Enclose the range on an interval within the domain. Pass the values at its ends if they are known."""
        left, right = end_values or (self.value(argument.lower), self.value(argument.upper))
        lower = np.minimum(round_down(left, self.accuracy), round_down(right, self.accuracy))
        upper = np.maximum(round_up(left, self.accuracy), round_up(right, self.accuracy))
        lower, upper = self.add_extrema(argument, Interval(lower, upper))
        return Interval(np.maximum(lower, self.image[0]), np.minimum(upper, self.image[1]))


def _may_contain_phase(argument: Interval, period: float, phase: float) -> np.ndarray:
    """Tell whether an interval may contain (k + phase) · period for an integer k."""
    min_k = argument.lower / period - phase
    max_k = argument.upper / period - phase
    rounding = 4 * EPS * (argument.magnitude / period + 1)
    is_excluded = np.floor(max_k + rounding) < np.ceil(min_k - rounding)
    return ~is_excluded  # so that NaN excludes nothing


def _add_sinusoid_extrema(peak_phase: float, argument: Interval, hull: Interval) -> Interval:
    """Widen a range by the extrema ±1 of a sinusoid whose maxima lie at this fraction of its period."""
    lower = np.where(_may_contain_phase(argument, math.tau, peak_phase + 0.5), -1, hull.lower)
    upper = np.where(_may_contain_phase(argument, math.tau, peak_phase), 1, hull.upper)
    return Interval(lower, upper)


def _add_tangent_poles(argument: Interval, hull: Interval) -> Interval:
    has_pole = _may_contain_phase(argument, math.pi, 0.5)
    return Interval(np.where(has_pole, -np.inf, hull.lower), np.where(has_pole, np.inf, hull.upper))


def _add_turning_point(argument: Interval, hull: Interval, *, point: float, minimum: float, maximum: float) -> Interval:
    """Widen the range of a function that is monotone on both sides of `point`, by the extremes that it has there."""
    is_inside = (argument.lower < point * (1 + EPS)) & (argument.upper > point * (1 - EPS))
    lower = np.where(is_inside, np.minimum(hull.lower, minimum), hull.lower)
    upper = np.where(is_inside, np.maximum(hull.upper, maximum), hull.upper)
    return Interval(lower, upper)


def _make_power(p: float) -> ElementaryFunction:
    """Describe the function t^p for interval arithmetic, for a fractional, odd or even exponent p.

    The range on an interval follows from the values at its ends, except for an extremum or a pole at t = 0.
    """

    def power(t: np.ndarray) -> np.ndarray:
        return np.sqrt(np.abs(t)) if p == 0.5 else np.power(t, p)

    def third_derivative_bound(t: Interval, radius: np.ndarray) -> np.ndarray:
        """Bound radius³ · max|p(p − 1)(p − 2) t^(p − 3)| over the interval t, which has this radius."""
        smallest_abs_t, largest_abs_t = t.mignitude, t.magnitude
        worst_t = largest_abs_t if p >= 3 else smallest_abs_t

        # The factor t⁻³ is combined with radius³, because either alone could overflow.
        return abs(p * (p - 1) * (p - 2)) * round_up(worst_t**p) * (radius / worst_t) ** 3

    poles = (0.0,) if p < 0 else ()

    # A fractional power is defined only for t ≥ 0. The `abs` keeps `power` from receiving a negative number.
    is_fractional = p % 1 != 0
    if is_fractional:
        return ElementaryFunction(
            lambda t: power(np.abs(t)), third_derivative_bound, domain=_NONNEGATIVE, image=_NONNEGATIVE, poles=poles
        )

    # An odd power is monotone on each side of 0. For p < 0 it reaches both −∞ and ∞ at 0, so an interval that contains
    # 0 must have its range widened to these extremes.
    is_odd = p % 2 == 1
    if is_odd:
        add_pole = functools.partial(_add_turning_point, point=0.0, minimum=-math.inf, maximum=math.inf)
        return ElementaryFunction(
            power, third_derivative_bound, poles=poles, add_extrema=add_pole if poles else _add_no_extrema
        )

    # An even power has an extremum at t = 0: the minimum 0 for p > 0, and a pole with the value ∞ for p < 0.
    add_extremum_at_zero = _extremum_at(point=0.0, value=math.inf if p < 0 else 0.0)
    return ElementaryFunction(
        power, third_derivative_bound, image=_NONNEGATIVE, poles=poles, add_extrema=add_extremum_at_zero
    )


def _extremum_at(*, point: float, value: float) -> Callable[[Interval, Interval], Interval]:
    """Return the rule that extends a function's range to this `value`, if the argument's interval contains `point`."""
    return functools.partial(_add_turning_point, point=point, minimum=value, maximum=value)


def _xlogx(t: np.ndarray) -> np.ndarray:
    return np.where(t == 0, -0.0, t * np.log(t))


def _one_minus_square(t: np.ndarray) -> np.ndarray:
    return (1 - t) * (1 + t)  # accurate near ±1


# Each of these bounds r³ times the magnitude of a third derivative on the interval t.


def _bound_tan_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    square = np.maximum(np.tan(t.lower) ** 2, np.tan(t.upper) ** 2)
    return np.where(_may_contain_phase(t, math.pi, 0.5), np.inf, 2 * (1 + square) * (1 + 3 * square) * r**3)


def _bound_asin_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return (1 + 2 * t.magnitude**2) / _one_minus_square(t.magnitude) ** 2.5 * r**3


def _bound_atan_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    hypotenuse = np.hypot(1, t.mignitude)
    return np.minimum(2 * r**3, 6 * (r / hypotenuse) ** 3 / hypotenuse)


def _bound_erf_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    tail_bound = 5 * (1 + t.mignitude**2) * round_up(np.exp(-(t.mignitude**2)))
    return np.minimum(2.26, tail_bound) * r**3  # the maximum is 4/√π = 2.257


def _bound_exp_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return round_up(np.exp(t.upper)) * r**3


def _bound_hyperbolic_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return np.cosh(t.magnitude) * r**3


def _bound_tanh_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return np.minimum(2, 16 * round_up(np.exp(-2 * t.mignitude))) * r**3


def _bound_logistic_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return np.minimum(0.125, round_up(np.exp(-t.mignitude))) * r**3


def _bound_softplus_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return np.minimum(0.1, round_up(np.exp(-t.mignitude))) * r**3  # the maximum is 0.0962


def _bound_exp2_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return round_up(np.exp2(t.upper)) * (_LN2_ROUNDED_UP * r) ** 3  # g‴ = (ln 2)³ 2ᵗ


def _bound_log_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return 2 * (r / t.lower) ** 3  # g‴ = 2 / t³


def _bound_log1p_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return 2 * (r / (1 + t.lower)) ** 3  # g‴ = 2 / (1 + t)³


def _bound_xlogx_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return r * (r / t.lower) ** 2  # g‴ = −1 / t²


def _bound_cbrt_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return np.cbrt(t.mignitude) * (r / t.mignitude) ** 3 * 10 / 27  # g‴ = (10 / 27) ∛t / t³


def _bound_sinusoid_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return r**3  # |g‴| ≤ 1


def _bound_asinh_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return 2 * (r / np.hypot(1, t.mignitude)) ** 3  # |g‴| = |2t² − 1| / (1 + t²)^2.5 ≤ 2 / (1 + t²)^1.5


def _bound_acosh_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return 3 * (r / (t.lower - 1)) ** 3  # g‴ = (2t² + 1) / (t² − 1)^2.5 ≤ 3 / (t − 1)³


def _bound_atanh_third_derivative(t: Interval, r: np.ndarray) -> np.ndarray:
    return 8 * (r / _one_minus_square(t.magnitude)) ** 3  # g‴ = (2 + 6t²) / (1 − t²)³ ≤ 8 / (1 − t²)³


@functools.cache
def _tabulate_functions() -> dict[str, ElementaryFunction]:
    """Return the table of the elementary functions for interval arithmetic, by name.

    Each entry holds the function itself and a rule that bounds its third derivative on an interval. The domain, image,
    poles and interior extrema follow where the function has any.
    """
    from scipy import special

    min_xlogx = -1 / math.e * (1 + 4 * EPS)  # rounded down
    add_xlogx_minimum = _extremum_at(point=1 / math.e, value=min_xlogx)
    add_cosh_minimum = _extremum_at(point=0.0, value=1.0)
    add_sin_extrema = functools.partial(_add_sinusoid_extrema, 0.25)  # The maxima lie at a quarter of the period.
    add_cos_extrema = functools.partial(_add_sinusoid_extrema, 0.0)
    return {
        "exp": ElementaryFunction(np.exp, _bound_exp_third_derivative, image=_NONNEGATIVE),
        "exp2": ElementaryFunction(np.exp2, _bound_exp2_third_derivative, image=_NONNEGATIVE),
        "expm1": ElementaryFunction(np.expm1, _bound_exp_third_derivative, image=(-1.0, math.inf)),
        "log": ElementaryFunction(np.log, _bound_log_third_derivative, domain=_NONNEGATIVE, poles=(0.0,)),
        "log1p": ElementaryFunction(np.log1p, _bound_log1p_third_derivative, domain=(-1.0, math.inf), poles=(-1.0,)),
        "xlogx": ElementaryFunction(
            _xlogx, _bound_xlogx_third_derivative, domain=_NONNEGATIVE, poles=(0.0,), add_extrema=add_xlogx_minimum
        ),
        "cbrt": ElementaryFunction(np.cbrt, _bound_cbrt_third_derivative),
        "sin": ElementaryFunction(
            np.sin, _bound_sinusoid_third_derivative, image=_UNIT_INTERVAL, add_extrema=add_sin_extrema
        ),
        "cos": ElementaryFunction(
            np.cos, _bound_sinusoid_third_derivative, image=_UNIT_INTERVAL, add_extrema=add_cos_extrema
        ),
        "tan": ElementaryFunction(np.tan, _bound_tan_third_derivative, add_extrema=_add_tangent_poles),
        "asin": ElementaryFunction(np.arcsin, _bound_asin_third_derivative, domain=_UNIT_INTERVAL),
        "acos": ElementaryFunction(np.arccos, _bound_asin_third_derivative, domain=_UNIT_INTERVAL, image=_NONNEGATIVE),
        "atan": ElementaryFunction(np.arctan, _bound_atan_third_derivative),
        "sinh": ElementaryFunction(np.sinh, _bound_hyperbolic_third_derivative),
        "cosh": ElementaryFunction(
            np.cosh, _bound_hyperbolic_third_derivative, image=(1.0, math.inf), add_extrema=add_cosh_minimum
        ),
        "tanh": ElementaryFunction(np.tanh, _bound_tanh_third_derivative, image=_UNIT_INTERVAL),
        "asinh": ElementaryFunction(np.arcsinh, _bound_asinh_third_derivative),
        "acosh": ElementaryFunction(
            np.arccosh, _bound_acosh_third_derivative, domain=(1.0, math.inf), image=_NONNEGATIVE
        ),
        "atanh": ElementaryFunction(
            np.arctanh, _bound_atanh_third_derivative, domain=_UNIT_INTERVAL, poles=(-1.0, 1.0)
        ),
        "logistic": ElementaryFunction(special.expit, _bound_logistic_third_derivative, image=(0.0, 1.0)),
        "softplus": ElementaryFunction(
            lambda t: np.logaddexp(t, 0), _bound_softplus_third_derivative, image=_NONNEGATIVE
        ),
        "erf": ElementaryFunction(
            special.erf, _bound_erf_third_derivative, image=_UNIT_INTERVAL, accuracy=_ERF_ACCURACY
        ),
        "erfc": ElementaryFunction(special.erfc, _bound_erf_third_derivative, image=(0.0, 2.0), accuracy=_ERF_ACCURACY),
    }


def look_up_elementary(name: str, exponent: float = 0.0) -> ElementaryFunction:
    """Look up the function of a node of an expression graph. Only "power" uses the exponent."""
    return _make_power(exponent) if name == "power" else _tabulate_functions()[name]


def enclose_atan2(y: Interval, x: Interval) -> Interval:
    """Enclose the range of atan2 on a rectangle. Away from the cut along the negative axis, extremes lie at corners."""
    corners = [np.arctan2(y_bound, x_bound) for y_bound in y for x_bound in x]
    lower = functools.reduce(np.minimum, (round_down(corner, _DEFAULT_ACCURACY) for corner in corners))
    upper = functools.reduce(np.maximum, (round_up(corner, _DEFAULT_ACCURACY) for corner in corners))
    meets_cut = (x.lower <= 0) & (y.lower <= 0) & (y.upper >= 0)
    return Interval(np.where(meets_cut, -_PI_ROUNDED_UP, lower), np.where(meets_cut, _PI_ROUNDED_UP, upper))
