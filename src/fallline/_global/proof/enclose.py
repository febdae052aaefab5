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


def _enclose_step(step: ScheduleStep, operands: list[TaylorModel], boxes: Interval) -> TaylorModel:
    """Compute the Taylor models of one step's results on all `boxes`, from those of its `operands`.

    A step is one operation on many nodes of the expression graph. Its `parameter` is the index of a variable or the
    exponent of a power. Its `constants` are the values of constants, or the offsets of linear combinations.
    """
    match step.operation:
        case "variable":
            index = int(step.parameter)
            return taylor.model_of_variable(index, boxes.map(lambda corners: corners[None, :, index].copy()))
        case "constant":
            return _enclose_constants(step.constants.lower)
        case "linear":
            pairs = zip(step.operands, operands, strict=True)
            summands = [Summand(operand.weights, model, operand.are_signs) for operand, model in pairs]
            return taylor.linear_combination(summands, offset=step.constants)
        case "power" if step.parameter == 2:
            return taylor.square_model(operands[0])
        case name if name in _ENCLOSURE_RULES:  # products, kinks, jumps and branches
            return _ENCLOSURE_RULES[name](*operands)
        case name:  # a smooth function of one variable
            return taylor.compose(look_up_elementary(name, step.parameter), operands[0])


def gather_operand_models(step_models: Sequence[TaylorModel], operand: Operand) -> TaylorModel:
    """Return the Taylor models of an operand: the rows `operand.rows` of the results of the step `operand.step_index`.

    A model's arrays have the shape (rows, boxes). An axis of length 1 stays as it is, to be broadcast. The operand of a
    linear step has a further first axis of summands in its `rows`.
    """
    model = step_models[operand.step_index]
    arrays = (*model.range, model.center, model.error, model.defined, *model.terms.values())
    row_count = max(len(array) for array in (*arrays, *model.error_sources.values()))

    # No copy is needed if the model is the same for all rows, or if all rows are selected in their order.
    has_one_summand = operand.rows.shape[:-1] == (1,)
    flat_rows = operand.rows[0] if has_one_summand else operand.rows
    if row_count == 1 or np.array_equal(flat_rows, np.arange(row_count)):
        return model

    def select_rows(array: np.ndarray) -> np.ndarray:
        return array if len(array) == 1 else array[operand.rows]

    # Selecting from the model's cached bounds is cheaper than computing them again. `vars` fills the cache.
    selected = model.map(select_rows)
    vars(selected).update(
        linear_bound=select_rows(model.linear_bound), quadratic_bound=select_rows(model.quadratic_bound)
    )
    return selected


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

    On a box that decides the condition, it is that of the chosen branch. On any other box, only the hull of the
    branches' ranges is kept. A model's `defined` says whether it has a value everywhere in a box, nowhere, or perhaps
    somewhere.
    """
    is_true = condition.range.lower > 0.5
    is_decided = is_true | (condition.range.upper < 0.5)
    chosen = taylor.where(is_true, if_true, if_false)
    if is_decided.all():
        return chosen

    # A branch without any value on the box does not widen the hull.
    false_range = intervals.where(if_false.defined == NOWHERE, if_true.range, if_false.range)
    true_range = intervals.where(if_true.defined == NOWHERE, false_range, if_true.range)
    hull = Interval(np.minimum(false_range.lower, true_range.lower), np.maximum(false_range.upper, true_range.upper))
    defined = np.where(if_false.defined == if_true.defined, if_true.defined, SOMEWHERE)

    # Attribute the hull's width to the variables of both branches and of the condition, which guides the splitting.
    widths = [(branch.range.upper - branch.range.lower, branch.width_sources) for branch in (if_false, if_true)]
    error_sources = taylor.combine_attributions([*widths, (hull.upper - hull.lower, condition.width_sources)])
    return taylor.where(is_decided, chosen, taylor.from_range(hull, error_sources, defined))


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
