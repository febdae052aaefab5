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
from typing import NamedTuple, TypeAlias, TypeVar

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

Monomial: TypeAlias = tuple[int, ...]
"""The indices of the one or two variables of a basis function."""

Attribution: TypeAlias = dict[int, np.ndarray]
"""The fraction of an amount that each variable causes. It guides the splitting of boxes, and no bound rests on it."""

NOWHERE, SOMEWHERE, EVERYWHERE = (np.full((1, 1), level, np.int8) for level in range(3))
"""Where in a box a function is known to have a value; `SOMEWHERE` means that nothing is known."""

_Key = TypeVar("_Key")

_MAX_TERM_PRODUCTS = (
    150  # products of linear terms that a rule keeps; beyond 12 variables they cost more than they gain
)
_MAX_ATTRIBUTED_AMOUNT = 1e150  # that is attributed to a variable; sums of these do not overflow
_LOG_WIDTH_AT_ZERO = 1.5  # a bisection halves a factor that contains 0, as it does one whose ends differ by e^1.5
_LOG_WIDTH_AT_POLE = 20.0  # the other factor matters only once the pole is excluded
_INTERPOLATION_ERROR_FACTOR = (
    0.07  # above max|s³ − s| / 3! = 0.0642, with room for rounding and for nodes off by `_MAX_NODE_ERROR`
)
_MAX_NODE_ERROR = 1e-3  # of an interval's rounded midpoint, relative to its radius, up to which it is interpolated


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
        """Return the fraction of the model's spread that each variable causes, as a dictionary by the variable's index.

        The spread is the error, plus `linear_weight` times the magnitudes of the linear terms, plus `quadratic_weight`
        times those of the quadratic ones. `error_sources` has the same fractions for the error alone. A monomial is a
        tuple of one or two variable indices.
        """
        if len(self.error_sources) < 2:  # a single variable causes everything
            return self.error_sources
        error = _limit_amount(self.error)
        amounts = {index: error * fraction for index, fraction in self.error_sources.items()}
        for monomial, term in self.terms.items():
            weight = linear_weight if len(monomial) == 1 else quadratic_weight / 2  # half for each of its variables
            if weight == 0:
                continue
            amount = weight * np.fmin(np.abs(term), _MAX_ATTRIBUTED_AMOUNT)
            for index in monomial:
                amounts[index] = amounts[index] + amount
        return _normalize_to_fractions(amounts)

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


def _accumulate(sums: dict[_Key, np.ndarray], key: _Key, addend: np.ndarray) -> None:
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

    def choose_entries(first: dict[_Key, np.ndarray], second: dict[_Key, np.ndarray]) -> dict[_Key, np.ndarray]:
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


def _tighten_range(model: TaylorModel, attribute_width: Callable[[], Attribution]) -> TaylorModel:
    """Intersect the range of a Taylor model with the range of its polynomial ± error.

    Where the error is wider than the range, the model is replaced by the range alone. `attribute_width()` then says
    which variables cause the width of the range.
    """
    radius = (model.linear_bound + model.quadratic_bound + model.error) * (1 + 4 * EPS) + 2 * EPS * np.abs(model.center)
    center = np.where(np.isfinite(radius), model.center, np.nan)  # `fmax` and `fmin` skip NaN
    lower = np.fmax(model.range.lower, center - radius)
    upper = np.maximum(np.fmin(model.range.upper, center + radius), lower)  # they cross only where there is no value
    tightened = dataclasses.replace(model, range=Interval(lower, upper))

    is_better_than_range = np.isfinite(radius) & (model.error <= upper / 2 - lower / 2)
    if is_better_than_range.all():
        # The terms are unchanged, so the cached bounds on them are copied.
        vars(tightened).update(linear_bound=model.linear_bound, quadratic_bound=model.quadratic_bound)
        return tightened
    range_only = from_range(tightened.range, attribute_width(), model.defined)
    return where(is_better_than_range, tightened, range_only)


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

    A model is center + Σ terms · monomials ± error, with a range. Each summand has arrays of weights and of models,
    whose first axis is summed. `known_range` replaces the range from interval arithmetic, if the caller has a better
    range.
    """
    center, error = offset.midpoint_and_radius()
    bounds = offset
    magnitude = np.abs(center) + error  # of all that is added up, for the rounding errors
    defined = EVERYWHERE
    terms: dict[Monomial, np.ndarray] = {}
    error_parts: list[tuple[np.ndarray, Attribution]] = []
    for weights, operands, are_signs in summands:
        if known_range is None:
            bounds = intervals.add(intervals.weighted_sum(weights, operands.range, are_signs=are_signs), bounds)
        center = center + _sum_first_axis(weights * operands.center)
        for monomial, term in operands.terms.items():
            _accumulate(terms, monomial, _sum_first_axis(weights * term))

        weighted_error = np.abs(weights) * operands.error
        error = error + _sum_first_axis(weighted_error)
        error_parts.append((weighted_error, operands.error_sources))
        magnitude = magnitude + _sum_first_axis(np.abs(weights) * operands.total_bound)

        # The sum has a value only where all of its operands do. The levels of `defined` ascend from nowhere to
        # everywhere.
        has_summed_axis = operands.defined.ndim == 3
        defined = np.minimum(defined, operands.defined.min(axis=0) if has_summed_axis else operands.defined)

    # Add the rounding errors of this computation, and an allowance for underflow.
    additions = sum(len(summand.weights) for summand in summands)
    error = error + (additions + 4) * EPS * magnitude + UNDERFLOW_ALLOWANCE
    error_sources = combine_attributions(error_parts, _sum_first_axis)
    result_range = bounds if known_range is None else known_range
    model = TaylorModel(result_range, center, terms, error, error_sources, defined)
    return _tighten_range(model, attribute_width=lambda: model.width_sources)


def _list_linear_terms(terms: dict[Monomial, np.ndarray]) -> list[tuple[int, np.ndarray]]:
    """List the index of the variable and the coefficient for each linear term."""
    return [(monomial[0], term) for monomial, term in terms.items() if len(monomial) == 1]


def multiply_models(a: TaylorModel, b: TaylorModel) -> TaylorModel:
    """Return the Taylor model of the product of two models. Terms above the second order go into the error.

    A model is center + Σ terms · monomials ± error, with a range. The error is also attributed to the variables, which
    guides the splitting of boxes.
    """
    center, terms, truncation, num_linear_terms = _multiply_polynomials(a, b)

    # With polynomials P, Q and errors ε, δ: (P + ε)·b = P·Q + P·δ + ε·b.
    error_from_a = a.error * b.range.magnitude
    error_from_b = b.error * (np.abs(a.center) + a.linear_bound + a.quadratic_bound)
    rounding = (num_linear_terms + 8) * EPS * (a.total_bound * b.total_bound + error_from_a) + UNDERFLOW_ALLOWANCE
    error = truncation + error_from_a + error_from_b + rounding
    error_sources = combine_attributions(
        [
            (error_from_a, a.error_sources),
            (error_from_b, b.error_sources),
            (truncation / 2, a.width_sources),
            (truncation / 2, b.width_sources),
        ]
    )
    defined = np.minimum(a.defined, b.defined)
    model = TaylorModel(intervals.multiply(a.range, b.range), center, terms, error, error_sources, defined)

    def attribute_width() -> Attribution:
        """Attribute the width of the product to the two factors, by their relative widths."""
        return combine_attributions((_log_width(factor.range), factor.width_sources) for factor in (a, b))

    return _tighten_range(model, attribute_width)


def _multiply_polynomials(
    a: TaylorModel, b: TaylorModel
) -> tuple[np.ndarray, dict[Monomial, np.ndarray], np.ndarray, int]:
    """Multiply the quadratic polynomials of two Taylor models, and truncate the product after the second order.

    Return the product's center and terms, a bound on the truncated terms, and the number of linear terms of `a` that
    were multiplied out.
    """
    # Multiply each center with the terms of the other model, and bound the products of third and fourth order.
    center = a.center * b.center
    terms = {monomial: b.center * term for monomial, term in a.terms.items()}
    for monomial, term in b.terms.items():
        _accumulate(terms, monomial, a.center * term)
    truncation = a.linear_bound * b.quadratic_bound + a.quadratic_bound * (b.linear_bound + b.quadratic_bound)

    # The products of two linear terms are truncated too if there are too many.
    linear_a = _list_linear_terms(a.terms)
    linear_b = _list_linear_terms(b.terms)
    if len(linear_a) * len(linear_b) > _MAX_TERM_PRODUCTS:
        return center, terms, truncation + a.linear_bound * b.linear_bound, 0

    for (j, a_j), (k, b_k) in itertools.product(linear_a, linear_b):
        term = a_j * b_k
        if j == k:  # The monomial of a square is 2d² − 1, and d² = ½ + ½(2d² − 1).
            term = term / 2
            center = center + term
        _accumulate(terms, (min(j, k), max(j, k)), term)
    return center, terms, truncation, len(linear_a)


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
    # g(u) is defined on a whole box if u's range there lies within g's domain, and contains no pole.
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
    function: ElementaryFunction, argument: Interval, end_values: tuple[np.ndarray, np.ndarray]
) -> _Parabola:
    """Interpolate a function by a parabola at the ends and the midpoint of an interval, with a rigorous remainder.

    `end_values` are the function's values at the ends of `argument`. The parabola is g0 + g1 s + g2 s², where s runs
    from −1 to 1 over the interval. The remainder is infinite if the interval is too narrow for its midpoint to be
    resolved.
    """
    left, right = end_values
    midpoint = argument.lower / 2 + argument.upper / 2
    radius = argument.upper / 2 - argument.lower / 2
    middle = function.value(midpoint)
    g1 = (right - left) / 2
    g2 = (right + left) / 2 - middle

    # The parabola misses the function at the three nodes, by the rounding of the values and of the nodes themselves.
    node_error = 2 * EPS * (np.abs(midpoint) + UNDERFLOW_ALLOWANCE) / radius + 2 * EPS
    value_error = (function.accuracy + 4 * EPS) * (np.abs(left) + np.abs(middle) + np.abs(right)) + UNDERFLOW_ALLOWANCE
    error_at_nodes = value_error + node_error * (np.abs(g1) + 3 * np.abs(g2))

    # The error of interpolation is bounded by the third derivative. Errors at the nodes are magnified by the Lebesgue
    # constant, which is below 2 for three equidistant nodes.
    remainder = _INTERPOLATION_ERROR_FACTOR * function.third_derivative_bound(argument, radius) + 2 * error_at_nodes
    remainder = np.where(node_error <= _MAX_NODE_ERROR, remainder, np.inf)
    return _Parabola(g0=middle, g1=g1, g2=g2, remainder=remainder, origin=midpoint, unit=radius)


def _substitute_into_parabola(
    u: TaylorModel, parabola: _Parabola, bounds: Interval, defined: np.ndarray
) -> TaylorModel:
    """Return the Taylor model of g0 + g1 s + g2 s² ± remainder, where s = (u − origin) / unit for the model `u`.

    A model is center + Σ terms · monomials ± error. `bounds` is the range of the result, and `defined` says where it
    has a value. Terms above the second order go into the error.
    """
    g0, g1, g2, remainder, origin, unit = parabola

    # Compute the model of s. `s_linear` and `s_quadratic` bound the magnitudes of its two kinds of terms.
    scale = 1 / unit
    s_center = (u.center - origin) * scale
    s_error = u.error * scale
    s_linear = u.linear_bound * scale
    s_quadratic = u.quadratic_bound * scale
    s_terms = {monomial: term * scale for monomial, term in u.terms.items()}

    # Expand around the center of s: value, first derivative, and g2 times the square of the linear part.
    center = g0 + s_center * (g1 + g2 * s_center)
    derivative = g1 + 2 * g2 * s_center
    terms = {monomial: derivative * term for monomial, term in s_terms.items()}
    truncation = s_quadratic * (2 * s_linear + s_quadratic)  # bounds the third and fourth order of s²
    linear_terms = sorted(_list_linear_terms(s_terms), key=lambda pair: pair[0])
    if len(linear_terms) ** 2 > _MAX_TERM_PRODUCTS:
        truncation = truncation + s_linear**2
        linear_terms = []
    center = _add_square(center, terms, g2, linear_terms)  # also adds to `terms` in place

    # The error has four parts: the parabola's remainder with the truncated terms, the error of s as the parabola passes
    # it on, rounding, and underflow.
    new_error = remainder + np.abs(g2) * truncation
    inherited_error = s_error * (np.abs(derivative) + np.abs(g2) * (2 * (s_linear + s_quadratic) + s_error))
    s_bound = np.abs(s_center) + s_linear + s_quadratic + s_error
    magnitude = np.abs(g0) + s_bound * (np.abs(g1) + np.abs(g2) * s_bound) + remainder
    rounding = (len(linear_terms) + 16) * EPS * magnitude
    underflow = UNDERFLOW_ALLOWANCE * (1 + np.abs(g1) + np.abs(g2))
    error = new_error + inherited_error + rounding + underflow

    # Attribute the error to the variables, which guides the splitting, and intersect the range with the polynomial's.
    error_sources = combine_attributions([(new_error, u.width_sources), (inherited_error, u.error_sources)])
    return _tighten_range(TaylorModel(bounds, center, terms, error, error_sources, defined), lambda: u.width_sources)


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
