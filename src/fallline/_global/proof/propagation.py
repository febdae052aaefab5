"""Constraint propagation: from the allowed ranges of some results back to the variables.

Each step narrows the ranges of its operands to the values that can give an allowed result (the algorithm HC4 of
Benhamou, Goualard, Granvilliers and Puget, 1999). In one pass it finds that the amplitude of a huge exponential must be
tiny, which takes hundreds of bisections. A step without a rule, such as a branch, narrows nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from .elementary import look_up_elementary
from .intervals import EPS, UNDERFLOW_ALLOWANCE, Interval, multiply, round_down, round_up
from .schedule import Operand, ScheduleStep

__all__ = ["narrow_boxes"]

_INVERSES = {"exp": "log", "log": "exp", "expm1": "log1p", "log1p": "expm1", "tanh": "atanh"}


def narrow_boxes(
    steps: Sequence[ScheduleStep],
    ranges: Sequence[Interval],
    allowed_ranges: Sequence[tuple[Operand, Interval]],
    boxes: Interval,
) -> Interval:
    """Shrink each box to the part in which some results of a computation can lie in their allowed ranges.

    One backward pass carries the allowed ranges (targets) from each step to its operands, and at last to the variables.

    **Arguments:**
    - `steps`: the operations of the computation, in order.
    - `ranges`: the range of each step on these boxes, of the shape (rows, boxes).
    - `allowed_ranges`: pairs of a result and the range that it must lie in.

    Return the narrowed boxes. A box of which nothing is left has a lower corner above its upper corner.
    """
    targets = _TargetRanges(steps, ranges, num_boxes=len(boxes.lower))
    for operand, bounds in allowed_ranges:
        targets.restrict(operand, bounds)

    lower = boxes.lower.copy()
    upper = boxes.upper.copy()
    is_empty = np.zeros(len(lower), bool)
    for index in reversed(range(len(steps))):
        step = steps[index]
        target = targets.ranges.pop(index, None)
        if target is None:  # nothing restricts this step
            continue
        is_empty |= (target.lower > target.upper).any(axis=0)

        if step.operation == "variable":
            lower[:, int(step.parameter)] = target.lower[0]
            upper[:, int(step.parameter)] = target.upper[0]
        elif _is_narrower(target, ranges[index]):  # otherwise the target tells nothing new
            operand_ranges = [_select_rows(ranges[operand.step_index], operand.rows) for operand in step.operands]
            preimages = _find_preimages(step, target, operand_ranges)  # none for a step without a rule
            for operand, preimage in zip(step.operands, preimages, strict=False):
                targets.restrict(operand, preimage, targets.is_needed[index])
    return Interval(np.where(is_empty[:, None], np.inf, lower), upper)


class _TargetRanges:
    """The `ranges` in which the results of some steps must lie, by the index of the step.

    `is_needed` marks the rows of each step that an allowed result depends on. Only these must have a value; the others
    may belong to a branch that is not taken.
    """

    def __init__(self, steps: Sequence[ScheduleStep], initial_ranges: Sequence[Interval], num_boxes: int):
        self._steps = steps
        self._initial_ranges = initial_ranges
        self._num_boxes = num_boxes
        self.ranges: dict[int, Interval] = {}
        self.is_needed = [np.zeros(step.num_nodes, bool) for step in steps]

    def restrict(self, operand: Operand, bounds: Interval, mask: np.ndarray | None = None) -> None:
        """Intersect the target ranges of an operand's rows with `bounds`, in place, and mark these rows as needed.

        The operand is the rows `operand.rows` of the results of the step `operand.step_index`. Its last axis runs over
        the results of the step that uses it, among which `mask` selects. `bounds` broadcasts to the shape of these rows
        plus an axis of boxes. NaN is no bound.
        """
        selection = slice(None) if mask is None or mask.all() else mask  # a slice copies nothing
        rows = operand.rows[..., selection]
        self.is_needed[operand.step_index][rows] = True

        # A step's target starts as a copy of its range from the forward pass.
        if operand.step_index not in self.ranges:
            shape = self._steps[operand.step_index].num_nodes, self._num_boxes
            initial = self._initial_ranges[operand.step_index]
            self.ranges[operand.step_index] = initial.map(lambda bound: np.broadcast_to(bound, shape).copy())
        target = self.ranges[operand.step_index]

        bounds_shape = (*operand.rows.shape, self._num_boxes)
        bounds = bounds.map(lambda bound: np.broadcast_to(bound, bounds_shape)[..., selection, :])

        # A row may be used several times, and then takes the tightest of its bounds.
        _scatter_reduce(np.fmax, target.lower, rows, bounds.lower)
        _scatter_reduce(np.fmin, target.upper, rows, bounds.upper)


def _is_narrower(a: Interval, b: Interval) -> bool:
    return bool((a.lower > b.lower).any() or (a.upper < b.upper).any())


def _select_rows(bounds: Interval, rows: np.ndarray) -> Interval:
    return bounds.map(lambda bound: bound if len(bound) == 1 else bound[rows])


def _scatter_reduce(reduce: np.ufunc, target: np.ndarray, rows: np.ndarray, values: np.ndarray) -> None:
    """Combine each row of `values` into the row of `target` that `rows` names, in place, by a ufunc such as `np.fmax`.

    Indices may repeat. This is what `reduce.at(target, rows, values)` does, which is slow in NumPy.
    """
    values = values.reshape(rows.size, -1)
    if len(target) == 1:  # all values go into the only row
        reduce(target[0], reduce.reduce(values, axis=0), out=target[0])
        return

    # Sort the values by their row, and reduce each run of equal rows.
    rows = rows.ravel()
    order = np.argsort(rows, kind="stable")
    distinct_rows, run_starts = np.unique(rows[order], return_index=True)
    values = values[order]
    if len(distinct_rows) < len(rows):
        values = reduce.reduceat(values, run_starts, axis=0)
    target[distinct_rows] = reduce(target[distinct_rows], values)


def _find_preimages(step: ScheduleStep, target: Interval, operands: list[Interval]) -> list[Interval]:
    """Return for each operand of a step a range outside of which the step's result cannot lie in `target`.

    `operands` are their present ranges, and `step.parameter` is the exponent of a power. A bound of NaN is no bound.
    The list is empty for an operation without a rule.
    """
    match step.operation:
        case "linear":
            return _find_summand_preimages(step, target, operands)
        case "mul":
            return [_enclose_other_factor(target, operands[1]), _enclose_other_factor(target, operands[0])]
        case "abs":
            return [_invert_absolute(target, operands[0])]
        case "max" | "logaddexp":  # the result is at least each operand
            at_most_target = Interval(np.full((1, 1), -np.inf), target.upper)
            return [at_most_target, at_most_target]
        case "power" if step.parameter == -1:
            return [_enclose_other_factor(Interval(np.ones((1, 1)), np.ones((1, 1))), target)]
        case "power" if step.parameter == 2:  # |x| is the square root of the result
            return [_invert_absolute(_enclose_elementary("power", target, 0.5), operands[0])]
        case "power" if step.parameter == 0.5:
            return [_enclose_elementary("power", Interval(np.maximum(target.lower, 0), target.upper), 2.0)]
        case name if name in _INVERSES:
            return [_enclose_elementary(_INVERSES[name], target)]
        case _:
            return []


def _enclose_elementary(name: str, argument: Interval, exponent: float = 0.0) -> Interval:
    """Enclose the range of an elementary function on an interval."""
    function = look_up_elementary(name, exponent)
    return function.range(function.clip_to_domain(argument))


def _enclose_other_factor(product: Interval, factor: Interval) -> Interval:
    """Enclose the other factor of a product. Where both the product and this factor can be 0, it can be anything."""
    lower, upper = multiply(product, _enclose_elementary("power", factor, -1.0))
    is_unconstrained = (product.mignitude == 0) & (factor.mignitude == 0)
    return Interval(np.where(is_unconstrained, -np.inf, lower), np.where(is_unconstrained, np.inf, upper))


def _invert_absolute(magnitude: Interval, operand: Interval) -> Interval:
    """Return the hull of those values of the operand whose absolute value lies in `magnitude`."""
    is_negative_branch_excluded = operand.lower > -magnitude.lower
    is_positive_branch_excluded = operand.upper < magnitude.lower
    lower = np.where(is_negative_branch_excluded, magnitude.lower, -magnitude.upper)
    upper = np.where(is_positive_branch_excluded, -magnitude.lower, magnitude.upper)
    return Interval(lower, upper)


def _find_summand_preimages(step: ScheduleStep, target: Interval, operands: list[Interval]) -> list[Interval]:
    """Return for each operand of a linear combination the range that lets the result lie in `target`.

    A summand (weight · operand) must lie in the target minus the offset and the range of all other summands. `operands`
    are the present ranges, and `step.constants` is the interval of the offset. All bounds are rounded outward.
    """
    summands = []
    for operand, bounds in zip(step.operands, operands, strict=True):
        ends = operand.weights * bounds.lower, operand.weights * bounds.upper
        summands.append(Interval(np.minimum(*ends), np.maximum(*ends)))

    # No summand can rise above its own minimum by more than the target's upper end exceeds the sum of all minima. The
    # same holds for a fall below its maximum.
    max_rise = _bound_slack(target.upper, step.constants.lower, [summand.lower for summand in summands], step)
    max_fall = _bound_slack(-target.lower, -step.constants.upper, [-summand.upper for summand in summands], step)

    # Divide each summand's limits by its weight. A negative weight swaps them.
    preimages = []
    for operand, summand in zip(step.operands, summands, strict=True):
        weights = np.where(operand.weights == 0, np.nan, operand.weights)  # NaN gives no bound
        at_min_summand = (summand.upper - max_fall) / weights
        at_max_summand = (summand.lower + max_rise) / weights
        lower = np.where(weights > 0, at_min_summand, at_max_summand)
        upper = np.where(weights > 0, at_max_summand, at_min_summand)
        preimages.append(Interval(round_down(lower, 2 * EPS), round_up(upper, 2 * EPS)))
    return preimages


def _bound_slack(limit: np.ndarray, offset: np.ndarray, parts: list[np.ndarray], step: ScheduleStep) -> np.ndarray:
    """Bound limit − offset − Σ parts from above, with the rounding error of adding one of the step's parts again."""
    additions = sum(len(operand.weights) for operand in step.operands)
    magnitude = np.abs(limit) + np.abs(offset) + sum(np.abs(part).sum(axis=0) for part in parts)
    slack = limit - offset - sum(part.sum(axis=0) for part in parts)
    return round_up(slack + (additions + 8) * EPS * magnitude + UNDERFLOW_ALLOWANCE)
