"""Best-first branch and bound, a batch of boxes at a time."""

from __future__ import annotations

import numpy as np

from .bounds import BoxBounds, IntervalBounder
from .intervals import EPS, Interval
from .open_boxes import BoxBatch, OpenBoxes

__all__ = ["BranchAndBound"]

_MAX_NUMBERS_PER_BATCH = 3_000_000  # in the models of a batch: 24 MB, and about a tenth of a second
_MAX_BOXES_PER_BATCH = 4096  # beyond it, NumPy's overhead is already negligible
_LARGEST_FIRST_PERIOD = (
    4  # every fourth batch takes the largest boxes, or those at a pole would keep all others waiting
)
_NUM_CANDIDATES = 8  # boxes of each batch with the lowest bound, and as many with the lowest estimate
_MIN_WIDTH = 1e-250  # of a box at 0; smaller ones vanish in the allowance for underflow
_MIN_LOOSENESS = 1e-3  # is added to each variable's fraction, so that none is left unsplit for ever
_WIDTH_POWER = 0.25  # with it, a variable without looseness is split when it is 1e12 times wider than the others
_GEOMETRIC_RATIO = 100.0  # of the ends, from which an interval is split at their geometric mean, as suits a scale


class BranchAndBound:
    """Keeps the boxes that may still hold a value below the cutoff, and one lower bound for all that were discarded.

    **Attributes:** `num_examined` — the number of boxes that were bounded; `unsplittable_boxes` — the midpoints of open
    boxes that are too small to split.
    """

    def __init__(self, bounder: IntervalBounder, lower: np.ndarray, upper: np.ndarray):
        """Start with one open box, between the corners `lower` and `upper`. `bounder` gives lower bounds on boxes.

        A variable that the problem reads only through `floor` counts as an integer.
        """
        self._bounder = bounder
        self._is_integer = np.isin(np.arange(len(lower)), bounder.integer_variables)
        lower = np.where(self._is_integer, np.floor(lower), lower)
        self._initial_half_widths = upper / 2 - lower / 2  # halves do not overflow

        root = BoxBatch(np.array([lower]), np.array([upper]), value_bounds=np.array([-np.inf]), depths=np.zeros(1, int))
        self._open_boxes = OpenBoxes(root)
        self._closed_bound = np.inf  # of the boxes that are discarded or stuck
        self._batch_size = 1  # it adapts to the work of one box
        self._batch_count = 0

        self.num_examined = 0
        self.unsplittable_boxes: list[np.ndarray] = []

    @property
    def lower_bound(self) -> float:
        """A value below which no feasible point of the initial box lies."""
        return min(self._open_boxes.lowest_bound, self._closed_bound)

    @property
    def is_empty(self) -> bool:
        """Whether no box is left to split."""
        return self._open_boxes.count == 0

    @property
    def is_full(self) -> bool:
        """Whether the next batch may exceed the limit of memory."""
        return not self._open_boxes.has_capacity_for(self._batch_size)

    def step(self, cutoff: float) -> np.ndarray:
        """Bound a batch of open boxes, discard those whose lower bound exceeds `cutoff`, and shrink and split the rest.

        Return the midpoints of a few promising boxes as rows: the boxes with the lowest bounds, and the boxes with the
        lowest estimated values.
        """
        batch = self._take_batch(cutoff)
        if len(batch.value_bounds) == 0:
            return batch.lower  # an empty array of points

        with np.errstate(all="ignore"):
            result = self._bounder(Interval(batch.lower, batch.upper), cutoff)
            self.num_examined += len(batch.value_bounds)

            # Size the next batch by `work_per_box`, the count of numbers that one box needs.
            self._batch_size = int(np.clip(_MAX_NUMBERS_PER_BATCH // result.work_per_box, 2, _MAX_BOXES_PER_BATCH))

            # A box keeps its parent's bound if that is higher. One that was narrowed to nothing is above the cutoff.
            is_empty = (result.narrowed_boxes.lower > result.narrowed_boxes.upper).any(axis=1)
            box_bounds = np.maximum(np.maximum(result.lower, batch.value_bounds), np.where(is_empty, cutoff, -np.inf))
            is_open = (box_bounds <= cutoff) & (box_bounds < np.inf) & ~is_empty
            self._record_closed_bounds(box_bounds[~is_open])  # their bounds still count for the overall bound

            open_result = result.select(is_open)
            open_batch = batch._replace(value_bounds=box_bounds).select(is_open)
            contracted, looseness = self._contract_boxes(open_batch, open_result, cutoff)
            self._open_boxes.put(self._bisect(contracted, looseness))

        lowest_by_estimate = np.argsort(open_result.midpoint_estimate)[:_NUM_CANDIDATES]
        lowest_by_bound = np.argsort(open_result.lower)[:_NUM_CANDIDATES]
        promising = np.union1d(lowest_by_estimate, lowest_by_bound)
        return contracted.lower[promising] / 2 + contracted.upper[promising] / 2

    def _take_batch(self, cutoff: float) -> BoxBatch:
        """Take the next open boxes, without those that the cutoff has overtaken or that lack a required integer."""
        self._batch_count += 1
        batch = self._open_boxes.take(self._batch_size, largest_first=self._batch_count % _LARGEST_FIRST_PERIOD == 0)
        self._record_closed_bounds(batch.value_bounds[batch.value_bounds > cutoff])

        lower = np.where(self._is_integer, np.ceil(batch.lower), batch.lower)
        upper = np.where(self._is_integer, np.floor(batch.upper), batch.upper)
        is_open = (batch.value_bounds <= cutoff) & (lower <= upper).all(axis=1)
        return batch._replace(lower=lower, upper=upper).select(is_open)

    def _record_closed_bounds(self, bounds: np.ndarray) -> None:
        """Account for the bounds of boxes that will not be examined again."""
        self._closed_bound = float(bounds.min(initial=self._closed_bound))

    def _contract_boxes(self, batch: BoxBatch, box_bounds: BoxBounds, cutoff: float) -> tuple[BoxBatch, np.ndarray]:
        """Cut off the parts of the boxes in which the objective is proved to exceed `cutoff`, or no point is feasible.

        `box_bounds` gives two such proofs. One is the boxes that constraint propagation has narrowed. The other is an
        affine lower bound of the objective, in coordinates that run from −1 to 1 over each box.

        Return the smaller boxes, and each variable's score for being split (looseness), scaled down with its width.
        """
        boxes = Interval(batch.lower, batch.upper)
        midpoint, radius = boxes.midpoint_and_radius()

        # Along each variable, the affine bound rises from its lowest corner, and reaches the cutoff at this distance
        # uphill of the midpoint. Beyond it, the box is cut off.
        slack = (cutoff - box_bounds.affine_minimum)[:, None]
        distance = (slack / np.abs(box_bounds.affine_gradient) * (1 + 4 * EPS) - 1) * radius
        distance = distance + 8 * EPS * (radius + np.abs(midpoint))  # rounded outward
        is_cut = (distance < radius) & (slack >= 0)
        upper = np.where(is_cut & (box_bounds.affine_gradient > 0), midpoint + distance, boxes.upper)
        lower = np.where(is_cut & (box_bounds.affine_gradient < 0), midpoint - distance, boxes.lower)

        # Intersect with what propagation has left. Where the two have nothing in common, any remainder will do.
        lower = np.clip(lower, box_bounds.narrowed_boxes.lower, box_bounds.narrowed_boxes.upper)
        upper = np.clip(upper, lower, box_bounds.narrowed_boxes.upper)
        if (lower > boxes.lower).any() or (upper < boxes.upper).any():
            self._record_closed_bounds(np.array([cutoff]))  # the bound of the parts that were cut off

        remaining_fraction = self._relative_widths(Interval(lower, upper)) / self._relative_widths(boxes)
        return batch._replace(lower=lower, upper=upper), box_bounds.looseness * np.fmin(remaining_fraction, 1)

    def _relative_widths(self, boxes: Interval) -> np.ndarray:
        """Return the widths relative to the initial box, or to the size of the variable where that is less."""
        scales = np.minimum(self._initial_half_widths, boxes.magnitude)
        return np.nan_to_num((boxes.upper / 2 - boxes.lower / 2) / scales)

    def _bisect(self, batch: BoxBatch, looseness: np.ndarray) -> BoxBatch:
        """Split each box of a batch in two, and return the halves, which inherit its lower bound.

        `looseness` scores how much each variable loosens each box's bound. The variable with the highest score is
        split, with a slight preference for wide ones. Boxes that cannot be split are closed, and their middles are
        added to `self.unsplittable_boxes`.
        """
        lower = batch.lower
        upper = batch.upper
        middle = _find_split_points(Interval(lower, upper))
        can_split = (lower < middle) & (middle < upper) & (upper - lower > _MIN_WIDTH)

        fractions = np.nan_to_num(looseness / looseness.sum(axis=1, keepdims=True))
        scores = (fractions + _MIN_LOOSENESS) * self._relative_widths(Interval(lower, upper)) ** _WIDTH_POWER
        split_variable = np.argmax(np.where(can_split, scores, -1), axis=1)
        is_split = np.arange(lower.shape[1]) == split_variable[:, None]  # a mask of the shape (boxes, variables)

        # A box without a finite bound lies at a pole if the variables that are mostly to blame cannot be split.
        is_at_pole = (batch.value_bounds == -np.inf) & (np.sum(fractions * ~can_split, axis=1) > 0.5)
        is_stuck = is_at_pole | ~can_split.any(axis=1)
        self._record_closed_bounds(batch.value_bounds[is_stuck])
        self.unsplittable_boxes.extend(middle[is_stuck])

        children = batch._replace(depths=batch.depths + 1)
        lower_halves = children._replace(upper=np.where(is_split, middle, upper)).select(~is_stuck)

        # The upper half of an integer variable starts at the next integer, so that the halves share none.
        above_middle = np.where(self._is_integer, np.floor(middle) + 1, middle)
        upper_halves = children._replace(lower=np.where(is_split, above_middle, lower)).select(~is_stuck)
        return BoxBatch(*map(np.concatenate, zip(lower_halves, upper_halves, strict=True)))


def _find_split_points(boxes: Interval) -> np.ndarray:
    """Return the midpoint of each interval, or the geometric mean of one that spans orders of magnitude."""
    spans_scales = (boxes.mignitude > 0) & (boxes.magnitude > _GEOMETRIC_RATIO * boxes.mignitude)
    geometric_mean = np.sign(boxes.upper) * np.sqrt(boxes.mignitude) * np.sqrt(boxes.magnitude)
    return np.where(spans_scales, geometric_mean, boxes.lower / 2 + boxes.upper / 2)
