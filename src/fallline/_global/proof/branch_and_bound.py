"""Best-first branch and bound, a batch of boxes at a time."""

from __future__ import annotations

import numpy as np

from .bounds import BoxBounds, IntervalBounder
from .intervals import EPS, Interval
from .open_boxes import BoxBatch, OpenBoxes

__all__ = ["BranchAndBound"]

_MAX_NUMBERS_PER_BATCH = 3_000_000  # in the models of a batch: 24 MB, and about a tenth of a second
_MAX_BOXES_PER_BATCH = 4096  # beyond it, NumPy's overhead is already negligible
# every fourth batch takes the largest boxes, or those at a pole would keep all others waiting
_LARGEST_FIRST_PERIOD = 4
_NUM_CANDIDATES = 8  # boxes of each batch with the lowest bound, and as many with the lowest estimate
_MIN_WIDTH = 1e-250  # of a box at 0; smaller ones vanish in the allowance for underflow
_MIN_SCORE_SHARE = 1e-3  # is added to each variable's fraction, so that none is left unsplit for ever
_WIDTH_POWER = 0.25  # with it, a variable with the score 0 is split when it is 1e12 times wider than the others
_GEOMETRIC_RATIO = 100.0  # of the ends, from which an interval is split at their geometric mean, as suits a scale

_MIN_BOXES_PER_BATCH = 2
_QUOTIENT_ROUNDING = 4 * EPS  # bounds the relative rounding error of a quotient of a difference
_POSITION_ROUNDING = 8 * EPS  # bounds the rounding error of a position in a box, relative to the box's magnitude
_MAJORITY_SHARE = 0.5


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

        # On [0.5, 2.5], floor(x) takes the values 0, 1 and 2. So the box must be extended down to the integer 0.
        root_lower = np.where(self._is_integer, np.floor(lower), lower)
        self._initial_half_widths = upper / 2 - root_lower / 2  # Unlike upper − lower, this cannot overflow.
        root = BoxBatch(
            lower=np.array([root_lower]),
            upper=np.array([upper]),
            value_bounds=np.array([-np.inf]),
            depths=np.zeros(1, int),
        )
        self._open_boxes = OpenBoxes(root)

        # This is the lowest bound of all boxes that will not be examined again.
        self._discarded_bound = np.inf

        # The first batch is the root. Later batches are sized by the measured cost of a box.
        self._batch_size = 1
        self._batch_count = 0

        self.num_examined = 0
        self.unsplittable_boxes: list[np.ndarray] = []

    @property
    def lower_bound(self) -> float:
        """A value below which no feasible point of the initial box lies."""
        return min(self._open_boxes.lowest_bound, self._discarded_bound)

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
        boxes = Interval(batch.lower, batch.upper)
        num_boxes, n = boxes.lower.shape
        if num_boxes == 0:
            return np.zeros((0, n), boxes.lower.dtype)

        with np.errstate(all="ignore"):
            result = self._bounder(boxes, cutoff)
            self.num_examined += num_boxes

            num_fitting_boxes = _MAX_NUMBERS_PER_BATCH // result.work_per_box
            self._batch_size = int(np.clip(num_fitting_boxes, _MIN_BOXES_PER_BATCH, _MAX_BOXES_PER_BATCH))

            open_batch, open_result = self._discard_boxes(batch, result, cutoff)
            contracted, split_scores = self._contract_boxes(open_batch, open_result, cutoff)
            self._open_boxes.put(self._bisect(contracted, split_scores))

        objective_bounds = open_result.lower
        lowest_by_estimate = np.argsort(open_result.midpoint_estimate)[:_NUM_CANDIDATES]
        lowest_by_bound = np.argsort(objective_bounds)[:_NUM_CANDIDATES]
        promising = contracted.select(np.union1d(lowest_by_estimate, lowest_by_bound))
        return promising.lower / 2 + promising.upper / 2

    def _discard_boxes(self, batch: BoxBatch, result: BoxBounds, cutoff: float) -> tuple[BoxBatch, BoxBounds]:
        """Discard the boxes that hold no feasible point with a value up to `cutoff`, according to the bounder's result.

        Return the other boxes with their improved bounds, and their part of the `result`.
        """
        new_bounds, parent_bounds = result.lower, batch.value_bounds
        best_bounds = np.maximum(new_bounds, parent_bounds)

        # If a box was narrowed to nothing, all of its values exceed the cutoff. So the cutoff is a valid bound.
        is_empty = (result.narrowed_boxes.lower > result.narrowed_boxes.upper).any(axis=1)
        bounds = np.where(is_empty, np.maximum(best_bounds, cutoff), best_bounds)

        is_open = (bounds <= cutoff) & (bounds < np.inf) & ~is_empty
        self._record_discarded_bounds(bounds[~is_open])  # These still count for the overall bound.
        return batch._replace(value_bounds=bounds).select(is_open), result.select(is_open)

    def _take_batch(self, cutoff: float) -> BoxBatch:
        """Take the next open boxes, without those that the cutoff has overtaken or that lack a required integer."""
        self._batch_count += 1
        batch = self._open_boxes.take(self._batch_size, largest_first=self._batch_count % _LARGEST_FIRST_PERIOD == 0)
        self._record_discarded_bounds(batch.value_bounds[batch.value_bounds > cutoff])

        lower = np.where(self._is_integer, np.ceil(batch.lower), batch.lower)
        upper = np.where(self._is_integer, np.floor(batch.upper), batch.upper)
        is_open = (batch.value_bounds <= cutoff) & (lower <= upper).all(axis=1)
        return batch._replace(lower=lower, upper=upper).select(is_open)

    def _record_discarded_bounds(self, bounds: np.ndarray) -> None:
        """Account for the bounds of boxes that will not be examined again."""
        self._discarded_bound = float(bounds.min(initial=self._discarded_bound))

    def _contract_boxes(self, batch: BoxBatch, result: BoxBounds, cutoff: float) -> tuple[BoxBatch, np.ndarray]:
        """Cut off the parts of the boxes in which the objective is proved to exceed `cutoff`, or no point is feasible.

        The bounder's `result` gives two such proofs: an affine lower bound, and boxes from constraint propagation.

        Return the smaller boxes and their new split scores. A variable's score says how useful it is to split the box
        along that variable. Each score shrinks by the same factor as the variable's width.
        """
        old_boxes = Interval(batch.lower, batch.upper)
        cut_lower, cut_upper = _cut_by_affine_bound(old_boxes, result.affine_minimum, result.affine_gradient, cutoff)

        # Intersect with the boxes from propagation, by clipping both corners into them. The upper corner is also kept
        # at or above the new lower corner. So an empty intersection becomes a box without width, which is safe.
        new_lower = np.clip(cut_lower, result.narrowed_boxes.lower, result.narrowed_boxes.upper)
        new_upper = np.clip(cut_upper, new_lower, result.narrowed_boxes.upper)

        # The final lower bound must hold on the removed parts too. There, `cutoff` is a lower bound, so record it.
        if (new_lower > old_boxes.lower).any() or (new_upper < old_boxes.upper).any():
            self._record_discarded_bounds(np.array([cutoff]))

        # A variable without width gives 0 / 0 = NaN, which `fmin` replaces by 1.
        remaining_fraction = self._relative_widths(Interval(new_lower, new_upper)) / self._relative_widths(old_boxes)
        return batch._replace(lower=new_lower, upper=new_upper), result.split_scores * np.fmin(remaining_fraction, 1)

    def _relative_widths(self, boxes: Interval) -> np.ndarray:
        """Return the widths relative to the initial box, or to the size of the variable where that is less."""
        scales = np.minimum(self._initial_half_widths, boxes.magnitude)
        return np.nan_to_num((boxes.upper / 2 - boxes.lower / 2) / scales)

    def _bisect(self, batch: BoxBatch, split_scores: np.ndarray) -> BoxBatch:
        """Split each box of a batch in two, and return the halves, which inherit its lower bound.

        `split_scores` says how much each variable weakens each box's bound. Boxes that cannot be split are discarded,
        and their middles are added to `self.unsplittable_boxes`.
        """
        boxes = Interval(batch.lower, batch.upper)
        middle = _find_split_points(boxes)
        can_split = (boxes.lower < middle) & (middle < boxes.upper) & (boxes.upper - boxes.lower > _MIN_WIDTH)
        score_shares = np.nan_to_num(split_scores / split_scores.sum(axis=1, keepdims=True))
        is_split_variable = self._choose_split_variables(boxes, score_shares, can_split)

        # At a pole the bound is −∞, and most of the score belongs to variables that are too narrow to be split.
        unsplittable_share = np.sum(score_shares * ~can_split, axis=1)
        is_at_pole = (batch.value_bounds == -np.inf) & (unsplittable_share > _MAJORITY_SHARE)
        is_unsplittable = is_at_pole | ~can_split.any(axis=1)
        self._record_discarded_bounds(batch.value_bounds[is_unsplittable])
        self.unsplittable_boxes.extend(middle[is_unsplittable])

        # The upper half of an integer variable starts at the next integer, so that the halves share none.
        above_middle = np.where(self._is_integer, np.floor(middle) + 1, middle)
        children = batch._replace(depths=batch.depths + 1)
        lower_halves = children._replace(upper=np.where(is_split_variable, middle, boxes.upper))
        upper_halves = children._replace(lower=np.where(is_split_variable, above_middle, boxes.lower))
        return _concatenate_batches(lower_halves.select(~is_unsplittable), upper_halves.select(~is_unsplittable))

    def _choose_split_variables(self, boxes: Interval, score_shares: np.ndarray, can_split: np.ndarray) -> np.ndarray:
        """Return a mask with the axes (box, variable), which marks the one variable to split in each box.

        The variable with the largest share of the score wins. A minimum share and a slight preference for wide
        variables ensure that every variable is split at some time.
        """
        priorities = (score_shares + _MIN_SCORE_SHARE) * self._relative_widths(boxes) ** _WIDTH_POWER
        chosen_variables = np.argmax(np.where(can_split, priorities, -1), axis=1)
        _, n = can_split.shape
        return np.arange(n) == chosen_variables[:, None]


def _find_split_points(boxes: Interval) -> np.ndarray:
    """Return the midpoint of each interval, or the geometric mean of one that spans orders of magnitude."""
    spans_scales = (boxes.mignitude > 0) & (boxes.magnitude > _GEOMETRIC_RATIO * boxes.mignitude)
    geometric_mean = np.sign(boxes.upper) * np.sqrt(boxes.mignitude) * np.sqrt(boxes.magnitude)
    return np.where(spans_scales, geometric_mean, boxes.lower / 2 + boxes.upper / 2)


def _cut_by_affine_bound(boxes: Interval, minimum: np.ndarray, gradient: np.ndarray, cutoff: float) -> Interval:
    """Shrink each box to the part in which an affine lower bound of the objective is at most `cutoff`.

    In coordinates d ∈ [−1, 1]ⁿ of the box, the bound has this `minimum` and the `gradient` g. For gⱼ > 0, the bound is
    at least minimum + gⱼ (dⱼ + 1), so a value up to the cutoff needs

        dⱼ ≤ (cutoff − minimum) / gⱼ − 1.

    For gⱼ < 0, the same holds with both signs reversed.
    """
    midpoint, radius = boxes.midpoint_and_radius()
    allowed_rise = (cutoff - minimum)[:, None]

    # Both steps round outward, so that no valid point is lost.
    max_coordinate = allowed_rise / np.abs(gradient) * (1 + _QUOTIENT_ROUNDING) - 1
    max_distance = max_coordinate * radius + _POSITION_ROUNDING * (radius + np.abs(midpoint))

    is_cut = (max_distance < radius) & (allowed_rise >= 0)
    lower = np.where(is_cut & (gradient < 0), midpoint - max_distance, boxes.lower)
    upper = np.where(is_cut & (gradient > 0), midpoint + max_distance, boxes.upper)
    return Interval(lower, upper)


def _concatenate_batches(first: BoxBatch, second: BoxBatch) -> BoxBatch:
    """Return the boxes of both batches as one batch."""
    return BoxBatch(*(np.concatenate(field_pair) for field_pair in zip(first, second, strict=True)))
