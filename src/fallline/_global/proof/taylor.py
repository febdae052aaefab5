"""Taylor models of second order: a quadratic polynomial on a box, with a rigorous bound of its error.

A box is scaled to d ∈ [−1, 1]ⁿ. The basis is dⱼ, dⱼdₖ and the Chebyshev polynomial 2dⱼ² − 1, so that every basis
function ranges over [−1, 1]. Wherever a function u has a value in the box,

    |u(d) − center − Σ terms[α] · basis_α(d)| ≤ error   and   range.lower ≤ u(d) ≤ range.upper.

Every rule adds its rounding errors to `error`, as a multiple of the sum of the absolute values of all that it adds up.
So a finite error also shows that nothing has overflowed. The last axis of all arrays is that of the boxes.

Source: K. Makino and M. Berz, *Taylor models and other validated functional inclusion methods* (2003), with
interpolation in the place of Taylor expansions.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import numpy as np

from . import intervals
from .elementary import ElementaryFunction
from .intervals import EPS, UNDERFLOW_ALLOWANCE, Interval

__all__ = [
    "EVERYWHERE",
    "NOWHERE",
    "SOMEWHERE",
    "Attribution",
    "Monomial",
    "Summand",
    "TaylorModel",
    "combine_attributions",
    "compose",
    "from_range",
    "linear_combination",
    "model_of_variable",
    "multiply_models",
    "square_model",
    "where",
]  # fmt: skip

type Monomial = tuple[int, ...]
"""The indices of the one or two variables of a basis function."""

type Attribution = dict[int, np.ndarray]
"""The fraction of an amount that each variable causes. It guides the splitting of boxes, and no bound rests on it."""

NOWHERE, SOMEWHERE, EVERYWHERE = (np.full((1, 1), level, np.int8) for level in range(3))
"""Where in a box a function is known to have a value; `SOMEWHERE` means that nothing is known."""


# products of linear terms that a rule keeps; beyond 12 variables they cost more than they gain
_MAX_TERM_PRODUCTS = 150
_MAX_ATTRIBUTED_AMOUNT = 1e150  # that is attributed to a variable; sums of these do not overflow
_LOG_WIDTH_AT_ZERO = 1.5  # a bisection halves a factor that contains 0, as it does one whose ends differ by e^1.5
_LOG_WIDTH_AT_POLE = 20.0  # the other factor matters only once the pole is excluded
# above max|s³ − s| / 3! = 0.0642, with room for rounding and for nodes off by `_MAX_NODE_ERROR`
_INTERPOLATION_ERROR_FACTOR = 0.07
_MAX_NODE_ERROR = 1e-3  # of an interval's rounded midpoint, relative to its radius, up to which it is interpolated

# Rigorous bounds on the number of roundings in a rule, apart from those that grow with the number of terms.
_SUM_ROUNDINGS = 4
_PRODUCT_ROUNDINGS = 8
_PARABOLA_ROUNDINGS = 16

# Relative rounding errors of a few operations.
_RADIUS_ROUNDING = 4 * EPS  # of the sum of a model's three bounds
_CENTER_ROUNDING = 2 * EPS  # of center ± radius
_NODE_ROUNDING = 2 * EPS  # of the midpoint or the radius of an interval
_COEFFICIENT_ROUNDING = 4 * EPS  # of the coefficients of an interpolating parabola

_LEBESGUE_CONSTANT = 2  # rounded up, for interpolation at three equidistant nodes
_MAX_SQUARE_SLOPE = 3  # bounds the derivative 2s of s², for s slightly beyond [−1, 1]


@dataclasses.dataclass(frozen=True)
class TaylorModel:
    """Taylor models of shape `(functions, boxes)`; either axis may be broadcast.

    Each function lies in `range`, and within `error` of the polynomial with the constant `center` and the coefficients
    `terms`. `error_sources` attributes the error to the variables. `defined` says where the function has a value.
    """

    range: Interval
    center: np.ndarray
    terms: dict[Monomial, np.ndarray]
    error: np.ndarray
    error_sources: Attribution
    defined: np.ndarray = dataclasses.field(default_factory=lambda: EVERYWHERE)

    @functools.cached_property
    def linear_bound(self) -> np.ndarray:
        """A bound on the magnitude of the linear part."""
        return _sum_magnitudes([term for monomial, term in self.terms.items() if len(monomial) == 1])

    @functools.cached_property
    def quadratic_bound(self) -> np.ndarray:
        """A bound on the magnitude of the quadratic part."""
        return _sum_magnitudes([term for monomial, term in self.terms.items() if len(monomial) == 2])

    @functools.cached_property
    def total_bound(self) -> np.ndarray:
        """A bound on the magnitude of the polynomial with its error."""
        return np.abs(self.center) + self.linear_bound + self.quadratic_bound + self.error

    @functools.cached_property
    def width_sources(self) -> Attribution:
        """The fraction of the model's width that each variable causes."""
        return self.attribute_to_variables(linear_weight=1.0, quadratic_weight=1.0)

    def attribute_to_variables(self, linear_weight: float, quadratic_weight: float) -> Attribution:
        """Return the fraction of the following sum that each variable causes, as a dictionary by the variable's index:

            error + linear_weight · Σ |linear coefficients| + quadratic_weight · Σ |quadratic coefficients|.

        The fractions add up to 1. A linear term counts for its variable. A quadratic term counts half for each of its
        two variables.
        """
        num_variables = len(self.error_sources)
        if num_variables < 2:
            return self.error_sources

        # Cap all amounts, so that their sum cannot overflow. Keep the error positive, so that the sum is not 0.
        error = _limit_amount(self.error)
        contributions = {index: error * fraction for index, fraction in self.error_sources.items()}

        # A monomial is a tuple of variable indices: (i,) for a linear term, and (i, j) for a quadratic term.
        for monomial, coefficient in self.terms.items():
            weight_per_variable = linear_weight if len(monomial) == 1 else quadratic_weight / 2
            if weight_per_variable == 0:
                continue
            contribution = weight_per_variable * np.fmin(np.abs(coefficient), _MAX_ATTRIBUTED_AMOUNT)
            for index in monomial:
                contributions[index] = contributions[index] + contribution
        return _normalize_to_fractions(contributions)

    def with_cached_bounds(self, *, linear_bound: np.ndarray, quadratic_bound: np.ndarray) -> TaylorModel:
        """Fill the caches of these two properties with known values, and return the model itself."""
        vars(self).update(linear_bound=linear_bound, quadratic_bound=quadratic_bound)
        return self

    def map(self, select: Callable[[np.ndarray], np.ndarray]) -> TaylorModel:
        """Apply the same selection of functions or boxes to each of the model's arrays."""
        return TaylorModel(
            range=self.range.map(select),
            center=select(self.center),
            terms={monomial: select(term) for monomial, term in self.terms.items()},
            error=select(self.error),
            error_sources={index: select(fraction) for index, fraction in self.error_sources.items()},
            defined=select(self.defined),
        )


def _sum_magnitudes(terms: Sequence[np.ndarray]) -> np.ndarray:
    """Return an upper bound on Σ|terms|, which includes the rounding errors of the sum."""
    if not terms:
        return np.zeros((1, 1))
    return functools.reduce(np.add, map(np.abs, terms)) * (1 + (len(terms) + 2) * EPS)


def _limit_amount(amount: np.ndarray) -> np.ndarray:
    """Make an amount finite and positive, so that it can be normalized."""
    return np.fmin(amount, _MAX_ATTRIBUTED_AMOUNT) + 1 / _MAX_ATTRIBUTED_AMOUNT


def _normalize_to_fractions(amounts: dict[int, np.ndarray]) -> Attribution:
    scale = 1 / functools.reduce(np.add, amounts.values())
    return {index: amount * scale for index, amount in amounts.items()}


def combine_attributions(
    parts: Iterable[tuple[np.ndarray, Attribution]], reduce: Callable[[np.ndarray], np.ndarray] = lambda a: a
) -> Attribution:
    """Return the fraction of a sum of amounts that each variable causes.

    Each of the `parts` is an amount with the fraction of it that each variable causes. `reduce` adds up any further
    axes of the amounts.
    """
    parts = list(parts)
    variables = {index for _, fractions in parts for index in fractions}
    if len(variables) < 2:
        return {index: np.ones((1, 1)) for index in variables}

    totals: dict[int, np.ndarray] = {}
    for amount, fractions in parts:
        amount = _limit_amount(amount)
        for index, fraction in fractions.items():
            _accumulate(totals, index, reduce(amount * fraction))
    return _normalize_to_fractions(totals)


def _accumulate[Key](sums: dict[Key, np.ndarray], key: Key, addend: np.ndarray) -> None:
    sums[key] = sums[key] + addend if key in sums else addend


def model_of_variable(index: int, bounds: Interval) -> TaylorModel:
    """Return the exact model midpoint + radius · d of a variable, which defines its scaled coordinate d."""
    midpoint, radius = bounds.midpoint_and_radius()
    return TaylorModel(
        range=bounds,
        center=midpoint,
        terms={(index,): radius},
        error=np.zeros((1, 1)),
        error_sources={index: np.ones((1, 1))},
    )


def from_range(bounds: Interval, error_sources: Attribution, defined: np.ndarray) -> TaylorModel:
    """Return the constant model of a function of which only the range is known."""
    midpoint, radius = bounds.midpoint_and_radius()
    return TaylorModel(
        range=bounds, center=midpoint, terms={}, error=radius, error_sources=error_sources, defined=defined
    )


def where(condition: np.ndarray, a: TaylorModel, b: TaylorModel) -> TaylorModel:
    """Return the Taylor model that equals `a` where the mask `condition` holds, and `b` elsewhere.

    `error_sources` holds the fraction of the error that each variable causes.
    """

    def choose_entries[Key](first: dict[Key, np.ndarray], second: dict[Key, np.ndarray]) -> dict[Key, np.ndarray]:
        """Choose between two dictionaries of arrays, in which a missing key stands for 0."""
        return {key: np.where(condition, first.get(key, 0.0), second.get(key, 0.0)) for key in first | second}

    # The allowance keeps the sum of the fractions positive.
    fractions = choose_entries(a.error_sources, b.error_sources)
    error_sources = {index: fraction + UNDERFLOW_ALLOWANCE for index, fraction in fractions.items()}
    return TaylorModel(
        range=intervals.where(condition, a.range, b.range),
        center=np.where(condition, a.center, b.center),
        terms=choose_entries(a.terms, b.terms),
        error=np.where(condition, a.error, b.error),
        error_sources=error_sources,
        defined=np.where(condition, a.defined, b.defined),
    )


def _tighten_range(model: TaylorModel, compute_width_shares: Callable[[], Attribution]) -> TaylorModel:
    """Intersect the range of a Taylor model with the range of its polynomial ± error.

    On a box where ± error is wider than the whole range, the polynomial is useless. It is dropped there, and the model
    becomes just the interval of the range.

    `compute_width_shares()` returns the fraction of the range's width that each variable causes. It is called only if a
    polynomial is dropped.
    """
    unrounded_radius = model.linear_bound + model.quadratic_bound + model.error
    radius = unrounded_radius * (1 + _RADIUS_ROUNDING) + _CENTER_ROUNDING * np.abs(model.center)

    # A polynomial that has overflowed says nothing. It gets the center NaN, which `fmax` and `fmin` ignore.
    is_finite = np.isfinite(radius)
    center = np.where(is_finite, model.center, np.nan)
    lower = np.fmax(model.range.lower, center - radius)
    intersected_upper = np.fmin(model.range.upper, center + radius)

    # The intersection is empty only if the function is defined nowhere in the box. Any interval is valid then.
    upper = np.maximum(intersected_upper, lower)
    tightened = dataclasses.replace(model, range=Interval(lower, upper))

    # Compare the error with half the range's width. Halving before subtracting avoids an overflow.
    keeps_polynomial = is_finite & (model.error <= upper / 2 - lower / 2)
    if keeps_polynomial.all():
        # The polynomial is unchanged, so reuse the bounds of its linear and quadratic parts.
        return tightened.with_cached_bounds(linear_bound=model.linear_bound, quadratic_bound=model.quadratic_bound)
    range_only = from_range(tightened.range, compute_width_shares(), model.defined)
    return where(keeps_polynomial, tightened, range_only)  # This module's `where` selects between models.


class Summand(NamedTuple):
    """The sum Σ weights · operands along a first axis. Each weight may have been rounded, unless all `are_signs`."""

    weights: np.ndarray
    operands: TaylorModel
    are_signs: bool = False


def _sum_first_axis(array: np.ndarray) -> np.ndarray:
    return array[0] if len(array) == 1 else array.sum(axis=0)


def linear_combination(
    summands: Sequence[Summand], offset: Interval, known_range: Interval | None = None
) -> TaylorModel:
    """Return the Taylor model of Σ weights · operands over all `summands`, plus a number from the interval `offset`.

    A Taylor model is a polynomial with an error bound: center + Σ terms[m] · m ± error, over the monomials m. Each
    summand has an array of weights and a stack of models, which are summed over their first axis. `known_range`
    replaces the range from interval arithmetic, if the caller has a better range.
    """
    center, error = offset.midpoint_and_radius()
    total_magnitude = np.abs(center) + error  # The rounding error is proportional to this sum of magnitudes.
    terms: dict[Monomial, np.ndarray] = {}
    errors_and_sources: list[tuple[np.ndarray, Attribution]] = []

    for weights, stacked_models, _ in summands:
        center = center + _sum_first_axis(weights * stacked_models.center)
        for monomial, term in stacked_models.terms.items():
            _accumulate(terms, monomial, _sum_first_axis(weights * term))

        weighted_error = np.abs(weights) * stacked_models.error
        error = error + _sum_first_axis(weighted_error)

        errors_and_sources.append((weighted_error, stacked_models.error_sources))

        total_magnitude = total_magnitude + _sum_first_axis(np.abs(weights) * stacked_models.total_bound)

    num_additions = sum(len(summand.weights) for summand in summands)
    rounding_error = (num_additions + _SUM_ROUNDINGS) * EPS * total_magnitude
    model = TaylorModel(
        range=_range_of_sum(summands, offset) if known_range is None else known_range,
        center=center,
        terms=terms,
        error=error + rounding_error + UNDERFLOW_ALLOWANCE,
        # Average the fractions, weighted by the errors. They later decide along which variable a box is split.
        error_sources=combine_attributions(errors_and_sources, reduce=_sum_first_axis),
        defined=_where_sum_is_defined(summands),
    )

    return _tighten_range(model, compute_width_shares=lambda: model.width_sources)


def _range_of_sum(summands: Sequence[Summand], offset: Interval) -> Interval:
    """Enclose offset + Σ weights · operands in interval arithmetic."""
    total = offset
    for weights, operands, are_plus_or_minus_one in summands:  # Weights of ±1 cause no rounding errors.
        total = intervals.add(intervals.weighted_sum(weights, operands.range, are_signs=are_plus_or_minus_one), total)
    return total


def _where_sum_is_defined(summands: Sequence[Summand]) -> np.ndarray:
    """Return the lowest level `defined` of all operands, in the order NOWHERE < SOMEWHERE < EVERYWHERE."""
    lowest_level = EVERYWHERE
    for summand in summands:
        # The axes are (function, box), after a further first axis if several operands are summed.
        levels = summand.operands.defined
        lowest_level = np.minimum(lowest_level, levels.min(axis=0) if levels.ndim == 3 else levels)
    return lowest_level


def _list_linear_terms(terms: dict[Monomial, np.ndarray]) -> list[tuple[int, np.ndarray]]:
    """List the index of the variable and the coefficient for each linear term."""
    return [(monomial[0], term) for monomial, term in terms.items() if len(monomial) == 1]


def multiply_models(a: TaylorModel, b: TaylorModel) -> TaylorModel:
    """Return the Taylor model (polynomial ± error) of a · b. Terms above the second order go into the error."""
    product = _multiply_polynomials(a, b)

    # With a = P ± ε and b = Q ± δ, the product is P·Q + ε·b + P·δ.
    error_from_a = a.error * b.range.magnitude
    error_from_b = b.error * (np.abs(a.center) + a.linear_bound + a.quadratic_bound)

    # The rounding error is proportional to the size of all summands. `total_bound` is a bound of |polynomial| + error,
    # so the product of the two bounds covers P·Q and P·δ. It may not cover `error_from_a`, which uses the range of b,
    # so that term is added.
    total_magnitude = a.total_bound * b.total_bound + error_from_a
    rounding_error = (product.num_added_products + _PRODUCT_ROUNDINGS) * EPS * total_magnitude + UNDERFLOW_ALLOWANCE

    # Estimate which fraction of the error each variable causes, which later decides where to split the box. A model has
    # such fractions for its error (`error_sources`) and for its width (`width_sources`). Average them with the weights
    # below. The truncated terms come from the widths of both factors, half from each.
    error_sources = combine_attributions(
        [
            (error_from_a, a.error_sources),
            (error_from_b, b.error_sources),
            (product.truncation_error / 2, a.width_sources),
            (product.truncation_error / 2, b.width_sources),
        ]
    )
    model = TaylorModel(
        range=intervals.multiply(a.range, b.range),
        center=product.center,
        terms=product.terms,
        error=product.truncation_error + error_from_a + error_from_b + rounding_error,
        error_sources=error_sources,
        defined=np.minimum(a.defined, b.defined),  # The levels are ordered as NOWHERE < SOMEWHERE < EVERYWHERE.
    )
    return _tighten_range(model, compute_width_shares=lambda: _share_product_width(a, b))


def _share_product_width(a: TaylorModel, b: TaylorModel) -> Attribution:
    """Return each variable's share of the width of a · b. A factor counts with the width of its logarithm."""
    return combine_attributions((_log_width(factor.range), factor.width_sources) for factor in (a, b))


class _TruncatedProduct(NamedTuple):
    """The product of two quadratic polynomials, truncated after the second order."""

    center: np.ndarray
    terms: dict[Monomial, np.ndarray]
    truncation_error: np.ndarray
    num_added_products: int  # the most products of linear terms in one coefficient, which sets its rounding error


def _multiply_polynomials(a: TaylorModel, b: TaylorModel) -> _TruncatedProduct:
    """Multiply the quadratic polynomials of two Taylor models, and truncate the product after the second order.

    The polynomials are in variables dⱼ ∈ [−1, 1]. Their basis functions are dⱼ, dⱼdₖ, and 2dⱼ² − 1 for the squares.

    The result includes a bound on the dropped terms. It also has `num_added_products`: the most products of linear
    terms that are added into one coefficient. That count sets the rounding error.
    """
    center = a.center * b.center
    terms = {monomial: b.center * term for monomial, term in a.terms.items()}
    for monomial, term in b.terms.items():
        _accumulate(terms, monomial, a.center * term)

    # Bound the dropped products of third and fourth order.
    truncation_error = a.linear_bound * b.quadratic_bound + a.quadratic_bound * (b.linear_bound + b.quadratic_bound)

    linear_a = _list_linear_terms(a.terms)
    linear_b = _list_linear_terms(b.terms)
    if len(linear_a) * len(linear_b) > _MAX_TERM_PRODUCTS:
        return _TruncatedProduct(
            center, terms, truncation_error + a.linear_bound * b.linear_bound, num_added_products=0
        )

    for (j, a_j), (k, b_k) in itertools.product(linear_a, linear_b):
        coefficient = a_j * b_k
        if j == k:  # dⱼ² = ½ + ½(2dⱼ² − 1)
            coefficient = coefficient / 2
            center = center + coefficient
        _accumulate(terms, (min(j, k), max(j, k)), coefficient)
    return _TruncatedProduct(center, terms, truncation_error, num_added_products=len(linear_a))


def _log_width(bounds: Interval) -> np.ndarray:
    """Return the width of log|u| on an interval, which is what a factor u adds to that of a product."""
    width = np.where(bounds.mignitude > 0, np.log(bounds.magnitude / bounds.mignitude), _LOG_WIDTH_AT_ZERO)
    return np.where(np.isfinite(bounds.magnitude), width, _LOG_WIDTH_AT_POLE)


class _Parabola(NamedTuple):
    """The function g0 + g1 s + g2 s² ± remainder, with s = (u − origin) / unit."""

    g0: np.ndarray
    g1: np.ndarray
    g2: np.ndarray
    remainder: np.ndarray
    origin: np.ndarray
    unit: np.ndarray


def square_model(u: TaylorModel) -> TaylorModel:
    """Return the model of u², by expanding it around the center of u."""
    bounds = Interval(intervals.round_down(u.range.mignitude**2), intervals.round_up(u.range.magnitude**2))
    one = np.ones((1, 1))
    parabola = _Parabola(g0=u.center**2, g1=2 * u.center, g2=one, remainder=0 * one, origin=u.center, unit=one)
    return _substitute_into_parabola(u, parabola, bounds, u.defined)


def compose(function: ElementaryFunction, u: TaylorModel) -> TaylorModel:
    """Return the Taylor model of g(u), for an elementary function g and a Taylor model u.

    g is replaced by the parabola that interpolates it at the ends and the midpoint of u's range.
    """
    domain_lower, domain_upper = function.domain
    is_inside = (u.range.lower >= domain_lower) & (u.range.upper <= domain_upper)
    for pole in function.poles:
        is_inside &= (u.range.lower > pole) | (u.range.upper < pole)
    is_outside = (u.range.upper < domain_lower) | (u.range.lower > domain_upper)
    function_defined = np.where(is_inside, EVERYWHERE, np.where(is_outside, NOWHERE, SOMEWHERE))
    defined = np.minimum(u.defined, function_defined)  # The levels ascend from NOWHERE to EVERYWHERE.

    argument = function.clip_to_domain(u.range)
    end_values = function.value(argument.lower), function.value(argument.upper)
    result_range = function.range(argument, end_values)
    parabola = _interpolate_by_parabola(function, argument, end_values)
    return _substitute_into_parabola(u, parabola, result_range, defined)


def _interpolate_by_parabola(
    function: ElementaryFunction, interval: Interval, end_values: tuple[np.ndarray, np.ndarray]
) -> _Parabola:
    """Interpolate a function by a parabola at the ends and the midpoint of an interval, with a rigorous remainder.

    The parabola is g0 + g1 s + g2 s², where s = (t − midpoint) / radius runs from −1 to 1. The remainder is infinite if
    the interval is too narrow to resolve s.
    """
    left_value, right_value = end_values
    midpoint = interval.lower / 2 + interval.upper / 2
    radius = interval.upper / 2 - interval.lower / 2
    middle_value = function.value(midpoint)
    g1 = (right_value - left_value) / 2
    g2 = (right_value + left_value) / 2 - middle_value

    # The parabola misses the function at the nodes for two reasons. First, the values and coefficients are rounded.
    relative_value_error = function.accuracy + _COEFFICIENT_ROUNDING
    sum_of_values = np.abs(left_value) + np.abs(middle_value) + np.abs(right_value)
    value_error = relative_value_error * sum_of_values + UNDERFLOW_ALLOWANCE

    # Second, the nodes are not exactly at s = −1, 0, 1. That error in s is multiplied by the slope g1 + 2 g2 s.
    s_error = _NODE_ROUNDING * (np.abs(midpoint) + UNDERFLOW_ALLOWANCE) / radius + _NODE_ROUNDING
    max_slope = np.abs(g1) + _MAX_SQUARE_SLOPE * np.abs(g2)
    error_at_nodes = value_error + s_error * max_slope

    # Between the nodes, the third derivative bounds the error, and the Lebesgue constant magnifies the nodes' errors.
    interpolation_error = _INTERPOLATION_ERROR_FACTOR * function.third_derivative_bound(interval, radius)
    total_error = interpolation_error + _LEBESGUE_CONSTANT * error_at_nodes
    remainder = np.where(s_error <= _MAX_NODE_ERROR, total_error, np.inf)
    return _Parabola(g0=middle_value, g1=g1, g2=g2, remainder=remainder, origin=midpoint, unit=radius)


def _substitute_into_parabola(
    u: TaylorModel, parabola: _Parabola, result_range: Interval, defined: np.ndarray
) -> TaylorModel:
    """Return the Taylor model of g(s) = g0 + g1 s + g2 s² ± remainder, where s = (u − origin) / unit.

    `u` and the result are Taylor models: quadratic polynomials with an error bound. `result_range` is a known range of
    g, and `defined` says on which boxes g has a value.
    """
    g0, g1, g2, remainder, origin, unit = parabola
    s = _shift_and_scale(u, origin, scale=1 / unit)
    slope = g1 + 2 * g2 * s.center  # g′ at the center of s
    polynomial = _expand_parabola(s, value=g0 + s.center * (g1 + g2 * s.center), slope=slope, g2=g2)
    parabola_error = remainder + np.abs(g2) * polynomial.truncation_error

    # An error δ in s changes g by δ · (g′(s) + g2 δ), where g′(s) = slope + 2 g2 (s − center).
    max_deviation = s.linear_bound + s.quadratic_bound
    error_from_u = s.error * (np.abs(slope) + np.abs(g2) * (2 * max_deviation + s.error))

    # The rounding error is proportional to the largest possible size of the terms of g(s), and to the number of rounded
    # operations. `num_added_products` counts those that came from expanding the square.
    max_abs_s = np.abs(s.center) + s.linear_bound + s.quadratic_bound + s.error
    magnitude = np.abs(g0) + max_abs_s * (np.abs(g1) + np.abs(g2) * max_abs_s) + remainder
    rounding_error = (polynomial.num_added_products + _PARABOLA_ROUNDINGS) * EPS * magnitude
    underflow_error = UNDERFLOW_ALLOWANCE * (1 + np.abs(g1) + np.abs(g2))

    # `error_sources` has the fraction of the error that each variable causes, which later decides where to split the
    # box. The parabola's error grows with the width of u, so it takes the fractions of that width (`width_sources`).
    # The error from u takes the fractions of u's error.
    model = TaylorModel(
        range=result_range,
        center=polynomial.center,
        terms=polynomial.terms,
        error=parabola_error + error_from_u + rounding_error + underflow_error,
        error_sources=combine_attributions([(parabola_error, u.width_sources), (error_from_u, u.error_sources)]),
        defined=defined,
    )
    return _tighten_range(model, compute_width_shares=lambda: u.width_sources)


class _Polynomial(NamedTuple):
    """A quadratic polynomial ± error, with bounds on the magnitudes of its linear and its quadratic part."""

    center: np.ndarray
    terms: dict[Monomial, np.ndarray]
    error: np.ndarray
    linear_bound: np.ndarray
    quadratic_bound: np.ndarray


def _shift_and_scale(u: TaylorModel, origin: np.ndarray, scale: np.ndarray) -> _Polynomial:
    """Return (u − origin) · scale, for a positive scale. The caller must account for the rounding errors."""
    return _Polynomial(
        center=(u.center - origin) * scale,
        terms={monomial: term * scale for monomial, term in u.terms.items()},
        error=u.error * scale,
        linear_bound=u.linear_bound * scale,
        quadratic_bound=u.quadratic_bound * scale,
    )


def _expand_parabola(s: _Polynomial, *, value: np.ndarray, slope: np.ndarray, g2: np.ndarray) -> _TruncatedProduct:
    """Expand value + slope · (L + Q) + g2 · (L + Q)² up to the second order, for the linear and quadratic parts of `s`.

    The returned truncation error bounds what is dropped from (L + Q)², without the factor g2.
    """
    terms = {monomial: slope * term for monomial, term in s.terms.items()}
    truncation = s.quadratic_bound * (2 * s.linear_bound + s.quadratic_bound)  # This bounds 2LQ + Q².

    linear_terms = sorted(_list_linear_terms(s.terms), key=lambda pair: pair[0])
    if len(linear_terms) ** 2 > _MAX_TERM_PRODUCTS:
        return _TruncatedProduct(value, terms, truncation + s.linear_bound**2, num_added_products=0)

    # Add g2 · L², which changes both the constant and, in place, the `terms`.
    center = _add_square(value, terms, g2, linear_terms)
    return _TruncatedProduct(center, terms, truncation, num_added_products=len(linear_terms))


def _add_square(
    center: np.ndarray,
    terms: dict[Monomial, np.ndarray],
    factor: np.ndarray,
    linear_terms: list[tuple[int, np.ndarray]],
) -> np.ndarray:
    """Add factor · (Σ cⱼ dⱼ)² to the polynomial with this constant `center` and these `terms`.

    `linear_terms` holds the pairs (j, cⱼ), sorted by j. The dictionary `terms` is updated in place.

    Return the new center.
    """
    for position, (j, c_j) in enumerate(linear_terms):
        scaled = factor * c_j
        half_square = scaled * c_j / 2  # the basis has 2d² − 1, and d² = ½ + ½(2d² − 1)
        center = center + half_square
        _accumulate(terms, (j, j), half_square)

        doubled = 2 * scaled
        for k, c_k in linear_terms[position + 1 :]:
            _accumulate(terms, (j, k), doubled * c_k)
    return center
