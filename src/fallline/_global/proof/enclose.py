"""The Taylor models of all steps of a schedule on many boxes, with the rules for kinks, jumps and branches.

A function has no value where one of its operations is outside its domain. As with NaN, a comparison with such an
operand is false, and a branch that is not taken does not count.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence

import numpy as np

from . import intervals, taylor
from .elementary import enclose_atan2, look_up_elementary
from .intervals import EPS, UNDERFLOW_ALLOWANCE, Interval
from .schedule import Operand, ScheduleStep
from .taylor import EVERYWHERE, NOWHERE, SOMEWHERE, Summand, TaylorModel

__all__ = ["enclose_steps", "gather_operand_models"]

_ONE = np.ones((1, 1))
_ZERO = np.zeros((1, 1))
_FALSE_MASK = np.zeros((1, 1), bool)
_MAX_FLOAT32 = 1e38  # a number beyond it may have overflowed in the user's precision


def enclose_steps(steps: Sequence[ScheduleStep], boxes: Interval) -> list[TaylorModel]:
    """Compute the Taylor models of the results of each step. `boxes` has the shape `(boxes, variables)`."""
    results: list[TaylorModel] = []
    for step in steps:
        operands = [gather_operand_models(results, operand) for operand in step.operands]
        results.append(_enclose_step(step, operands, boxes))
    return results


def _enclose_step(step: ScheduleStep, operand_models: list[TaylorModel], boxes: Interval) -> TaylorModel:
    """Compute the Taylor models of one vectorized operation (a `step`) on all `boxes`, from those of its operands."""
    match step.operation:
        case "variable":
            index = int(step.parameter)
            # The arrays of a model have the shape (functions, boxes), and a variable is a single function.
            variable_range = Interval(boxes.lower[None, :, index].copy(), boxes.upper[None, :, index].copy())
            return taylor.model_of_variable(index, variable_range)
        case "constant":
            values = step.constants.lower  # Both ends of these intervals are equal.
            return _enclose_constants(values)
        case "linear":
            return _enclose_linear_combination(step, operand_models)
        case "power":
            exponent = step.parameter
            (base,) = operand_models
            if exponent == 2:
                return taylor.square_model(base)
            return taylor.compose(look_up_elementary("power", exponent), base)
        case name if name in _ENCLOSURE_RULES:  # products, kinks, jumps and branches
            return _ENCLOSURE_RULES[name](*operand_models)
        case name:  # a smooth function of one variable
            return taylor.compose(look_up_elementary(name), operand_models[0])


def _enclose_linear_combination(step: ScheduleStep, operand_models: list[TaylorModel]) -> TaylorModel:
    """Return the Taylor model of offset + Σ weights · operand, with the weights and the offset of a linear `step`."""
    summands = [
        Summand(operand.weights, model, operand.are_signs)
        for operand, model in zip(step.operands, operand_models, strict=True)
    ]
    return taylor.linear_combination(summands, offset=step.constants)


def gather_operand_models(step_models: Sequence[TaylorModel], operand: Operand) -> TaylorModel:
    """Return the Taylor models of an operand: the rows `operand.rows` of the results of the step `operand.step_index`.

    A model's arrays have the shape (rows, boxes). An axis of length 1 stays as it is, to be broadcast.
    """
    model = step_models[operand.step_index]
    num_rows = _count_rows(model)

    # No copy is needed if the model is the same for all rows, or if all rows are selected in their order.
    if num_rows == 1 or _selects_all_rows(operand.rows, num_rows):
        return model

    def select_rows(array: np.ndarray) -> np.ndarray:
        return array if len(array) == 1 else array[operand.rows]

    # Selecting from the model's cached bounds is cheaper than computing them again.
    return model.map(select_rows).with_cached_bounds(
        linear_bound=select_rows(model.linear_bound), quadratic_bound=select_rows(model.quadratic_bound)
    )


def _count_rows(model: TaylorModel) -> int:
    """Return the number of rows to which all arrays of a model broadcast."""
    arrays = (*model.range, model.center, model.error, model.defined)
    return max(len(array) for array in (*arrays, *model.terms.values(), *model.error_sources.values()))


def _selects_all_rows(indices: np.ndarray, num_rows: int) -> bool:
    """Return whether `indices` is [0, 1, …, num_rows − 1], either as a vector or as a matrix with that one row."""
    all_rows = np.arange(num_rows)
    return np.array_equal(indices, all_rows) or np.array_equal(indices, all_rows[None])


def _enclose_constants(values: np.ndarray) -> TaylorModel:
    """Return the models of constants. NaN has no value, and an infinite constant is a number beyond all others."""
    largest = np.finfo(np.float64).max
    lower = np.fmin(np.fmax(values, -np.inf), largest)
    upper = np.fmax(np.fmin(values, np.inf), -largest)
    return taylor.from_range(Interval(lower, upper), {}, np.where(np.isnan(values), NOWHERE, EVERYWHERE))


def _enclose_by_range(
    bounds: Interval, operands: Sequence[TaylorModel], defined: np.ndarray | None = None
) -> TaylorModel:
    """Return the constant model of a result that is not smooth. By default it has a value where its operands do."""
    widths = [(operand.range.upper - operand.range.lower, operand.width_sources) for operand in operands]
    if defined is None:
        defined = functools.reduce(np.minimum, (operand.defined for operand in operands))
    return taylor.from_range(Interval(*np.broadcast_arrays(*bounds)), taylor.combine_attributions(widths), defined)


def _subtract(a: TaylorModel, b: TaylorModel) -> TaylorModel:
    summands = [Summand(_ONE[None], a, are_signs=True), Summand(-_ONE[None], b, are_signs=True)]
    return taylor.linear_combination(summands, offset=Interval(_ZERO, _ZERO))


def _relax_ramp(argument: Interval) -> tuple[np.ndarray, np.ndarray]:
    """Enclose max(δ, 0) between two parallel lines: return t and gap with 0 ≤ max(δ, 0) − tδ ≤ gap on the interval.

    The slope t ∈ [0, 1] is that of the secant, rounded so that 1 − t is exact.
    """
    negative_part = np.maximum(-argument.lower, 0)
    positive_part = np.maximum(argument.upper, 0)
    secant_slope = np.fmin(positive_part / (positive_part + negative_part), 1)
    slope = np.where(negative_part == 0, 1, np.where(positive_part == 0, 0, secant_slope))
    slope = (slope + 1) - 1  # drops the bits that 1 − slope would lose

    gap_at_upper_end = np.where(slope < 1, (1 - slope) * positive_part, 0)
    gap_at_lower_end = np.where(slope > 0, slope * negative_part, 0)
    return slope, np.maximum(gap_at_upper_end, gap_at_lower_end) * (1 + 2 * EPS) + UNDERFLOW_ALLOWANCE


def _enclose_maximum(a: TaylorModel, b: TaylorModel) -> TaylorModel:
    """Enclose max(a, b) = b + max(a − b, 0), between its secant and a parallel line."""
    difference = _subtract(a, b)
    slope, gap = _relax_ramp(difference.range)
    bounds = Interval(np.maximum(a.range.lower, b.range.lower), np.maximum(a.range.upper, b.range.upper))
    summands = [
        Summand(slope[None], _drop_unused_error(a, slope)),
        Summand(1 - slope[None], _drop_unused_error(b, 1 - slope)),
    ]
    model = taylor.linear_combination(summands, offset=Interval(_ZERO, gap), known_range=bounds)
    return _attribute_gap(model, gap, difference)


def _drop_unused_error(u: TaylorModel, weight: np.ndarray) -> TaylorModel:
    """Remove a model's error where its weight is 0, since that error may be infinite, as in max(x, −∞)."""
    if np.isfinite(u.error).all():
        return u
    return dataclasses.replace(u, error=np.where(weight == 0, 0, u.error))


def _enclose_absolute(u: TaylorModel) -> TaylorModel:
    """Enclose |u| = 2 max(u, 0) − u, between its secant and a parallel line."""
    slope, gap = _relax_ramp(u.range)
    bounds = Interval(u.range.mignitude, u.range.magnitude)
    model = taylor.linear_combination(
        [Summand(2 * slope[None] - 1, u)], offset=Interval(_ZERO, 2 * gap), known_range=bounds
    )
    return _attribute_gap(model, gap, u)


def _attribute_gap(model: TaylorModel, gap: np.ndarray, argument: TaylorModel) -> TaylorModel:
    """Attribute the part of a model's error that is the gap at a kink to the variables of the kink's argument."""
    other_error = np.maximum(model.error - gap / 2, 0)
    parts = [(other_error, model.error_sources), (gap / 2, argument.width_sources)]
    return dataclasses.replace(model, error_sources=taylor.combine_attributions(parts))


def _enclose_logaddexp(a: TaylorModel, b: TaylorModel) -> TaylorModel:
    """Enclose log(eᵃ + eᵇ) = u + softplus(v − u), where u is the operand with the higher lower bound."""
    lower = _enclose_logaddexp_of_numbers(a.range.lower, b.range.lower).lower
    upper = _enclose_logaddexp_of_numbers(a.range.upper, b.range.upper).upper

    is_a_larger = a.range.lower >= b.range.lower
    larger = taylor.where(is_a_larger, a, b)
    smaller = taylor.where(is_a_larger, b, a)
    excess = taylor.compose(look_up_elementary("softplus"), _subtract(smaller, larger))
    summands = [Summand(_ONE[None], larger, are_signs=True), Summand(_ONE[None], excess, are_signs=True)]
    return taylor.linear_combination(summands, offset=Interval(_ZERO, _ZERO), known_range=Interval(lower, upper))


def _enclose_logaddexp_of_numbers(a: np.ndarray, b: np.ndarray) -> Interval:
    larger = np.maximum(a, b)
    smaller = np.minimum(a, b)
    difference = intervals.add(Interval(smaller, smaller), Interval(-larger, -larger))
    difference = Interval(difference.lower, np.minimum(difference.upper, 0))
    return intervals.add(Interval(larger, larger), look_up_elementary("softplus").range(difference))


def _enclose_staircase(function: Callable[[np.ndarray], np.ndarray], u: TaylorModel) -> TaylorModel:
    """Enclose a nondecreasing function with jumps, such as `floor`, that NumPy computes exactly."""
    return _enclose_by_range(u.range.map(function), [u])


def _enclose_rounding(u: TaylorModel) -> TaylorModel:
    """Enclose the nearest integer, under any rule for ties."""

    def round_ties_down(t: np.ndarray) -> np.ndarray:
        is_tie = np.abs(t - np.trunc(t)) == 0.5  # the fractional part of a floating-point number is exact
        return np.where(is_tie, np.floor(t), np.rint(t))

    return _enclose_by_range(Interval(round_ties_down(u.range.lower), -round_ties_down(-u.range.upper)), [u])


def _enclose_truth(is_true: np.ndarray, is_false: np.ndarray, operand: TaylorModel) -> TaylorModel:
    """Enclose a truth value 0 or 1, given the boxes on which it is certain. Without an operand's value it is false."""
    is_true = is_true & (operand.defined == EVERYWHERE)
    is_false = is_false | (operand.defined == NOWHERE)
    return _enclose_by_range(Interval(1.0 * is_true, 1.0 - is_false), [operand], EVERYWHERE)


def _enclose_comparison(relation: str, a: TaylorModel, b: TaylorModel) -> TaylorModel:
    """Enclose the truth value of a < b ("lt"), a ≤ b ("le") or a = b ("eq")."""
    difference = _subtract(a, b)
    is_less = (difference.range.upper < 0) | (a.range.upper < b.range.lower)
    is_greater = (difference.range.lower > 0) | (a.range.lower > b.range.upper)
    is_at_most = is_less | (difference.range.upper <= 0)
    is_at_least = is_greater | (difference.range.lower >= 0)

    if relation == "lt":
        return _enclose_truth(is_true=is_less, is_false=is_at_least, operand=difference)
    if relation == "le":
        return _enclose_truth(is_true=is_at_most, is_false=is_greater, operand=difference)
    return _enclose_truth(is_true=is_at_most & is_at_least, is_false=is_less | is_greater, operand=difference)


def _enclose_select(condition: TaylorModel, if_false: TaylorModel, if_true: TaylorModel) -> TaylorModel:
    """Return the Taylor model of `where(condition, if_true, if_false)`, where the condition has the values 0 and 1.

    On a box where the condition is constant, the model is that of the chosen branch. On any other box, the model is
    only an interval: the hull, which is the smallest interval that contains the ranges of both branches.
    """
    is_true = condition.range.lower > 0.5
    is_decided = is_true | (condition.range.upper < 0.5)
    chosen = taylor.where(is_true, if_true, if_false)
    if is_decided.all():
        return chosen

    hull = _hull_of_defined_ranges(if_false, if_true)

    # `defined` says whether a function has a value EVERYWHERE, SOMEWHERE or NOWHERE on the box. If the branches differ
    # in this, only SOMEWHERE is certain.
    defined = np.where(if_false.defined == if_true.defined, if_true.defined, SOMEWHERE)

    # Estimate which fraction of the error each variable causes, which later decides where to split the box. A model's
    # `width_sources` are such fractions for its own width. Average them with the weights below. The condition has the
    # weight of the whole hull, because the hull is needed only while the condition is undecided.
    error_fraction_by_variable = taylor.combine_attributions(
        [
            (if_false.range.upper - if_false.range.lower, if_false.width_sources),
            (if_true.range.upper - if_true.range.lower, if_true.width_sources),
            (hull.upper - hull.lower, condition.width_sources),
        ]
    )
    return taylor.where(is_decided, chosen, taylor.from_range(hull, error_fraction_by_variable, defined))


def _hull_of_defined_ranges(a: TaylorModel, b: TaylorModel) -> Interval:
    """Return the hull of the ranges of two models. On a box where one model has no value, use the other's range."""
    hull = Interval(np.minimum(a.range.lower, b.range.lower), np.maximum(a.range.upper, b.range.upper))
    hull_if_a_is_defined = intervals.where(b.defined == NOWHERE, a.range, hull)
    return intervals.where(a.defined == NOWHERE, b.range, hull_if_a_is_defined)


def _enclose_sign_of_power(base: TaylorModel, exponent: TaylorModel) -> TaylorModel:
    """Enclose the sign of a power: 1 for a base ≥ 0. A negative base gives ±1 at integer exponents, else no value."""
    has_integer_exponent = np.floor(exponent.range.upper) >= exponent.range.lower
    is_nonnegative = base.range.lower >= 0
    has_no_value = (base.range.upper < 0) & ~has_integer_exponent
    defined = np.where(is_nonnegative, EVERYWHERE, np.where(has_no_value, NOWHERE, SOMEWHERE))
    lower = np.where(is_nonnegative | ~has_integer_exponent, 1.0, -1.0)
    return _enclose_by_range(Interval(lower, _ONE), [base, exponent], np.minimum(defined, base.defined))


def _enclose_atan2(y: TaylorModel, x: TaylorModel) -> TaylorModel:
    """Enclose atan2 as atan(y/x) where x > 0 on the whole box, and elsewhere by its range alone."""
    by_range = _enclose_by_range(enclose_atan2(y.range, x.range), [y, x])
    ratio = taylor.multiply_models(y, taylor.compose(look_up_elementary("power", -1.0), x))
    return taylor.where(x.range.lower > 0, taylor.compose(look_up_elementary("atan"), ratio), by_range)


_ENCLOSURE_RULES: dict[str, Callable[..., TaylorModel]] = {
    "mul": taylor.multiply_models,
    "max": _enclose_maximum,
    "logaddexp": _enclose_logaddexp,
    "abs": _enclose_absolute,
    "select": _enclose_select,
    "atan2": _enclose_atan2,
    "sign_of_power": _enclose_sign_of_power,
    "round": _enclose_rounding,
    "is_defined": lambda u: _enclose_truth(np.isfinite(u.range.magnitude), _FALSE_MASK, u),
    "is_finite": lambda u: _enclose_truth(u.range.magnitude < _MAX_FLOAT32, _FALSE_MASK, u),
    **{name: functools.partial(_enclose_comparison, name) for name in ("lt", "le", "eq")},
    **{name: functools.partial(_enclose_staircase, getattr(np, name)) for name in ("floor", "ceil", "trunc", "sign")},
}
