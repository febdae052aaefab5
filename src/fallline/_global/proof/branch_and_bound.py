"""Best-first branch and bound, a batch of boxes at a time."""

from __future__ import annotations

import numpy as np

from .bounds import Bounder, Bounds
from .intervals import EPS, Interval

__all__ = ["BranchAndBound"]

MAX_BYTES = 256 * 2**20  # of the open boxes; taking a batch from them needs as much again
_BATCH_NUMBERS = 3_000_000  # in the models of a batch: 24 MB, and about a tenth of a second
_MAX_BATCH = 4096  # beyond it, NumPy's overhead is already negligible
_CANDIDATES = 16  # midpoints of each batch at which the caller may look for a lower value
_MIN_WIDTH = 1e-80  # relative to the first box; near 0, floating-point numbers would allow a thousand bisections
_MIN_SHARE = 1e-3  # of the blame, so that no variable is left whole for ever
_WIDTH_POWER = 0.25  # with it, a variable without blame is split when it is 1e12 times wider than the others


class BranchAndBound:
    """The boxes that may still hold a value below the cutoff, and a bound for all that were discarded.

    **Attributes:** `examined` — number of boxes that were bounded; `stuck` — midpoints of open boxes that are too small
    to split.
    """

    def __init__(self, bounder: Bounder, lower: np.ndarray, upper: np.ndarray):
        self._bounder = bounder
        self._half_widths = upper / 2 - lower / 2
        self._boxes = np.concatenate([lower, upper])[None]
        self._bounds = np.array([-np.inf])
        self._count, self._batch = 1, 1
        self._discarded = np.inf
        self._stuck_bound = np.inf
        self.examined = 0
        self.stuck: list[np.ndarray] = []

    @property
    def lower_bound(self) -> float:
        """No feasible point of the first box has a lower value."""
        return float(self._bounds[: self._count].min(initial=min(self._discarded, self._stuck_bound)))

    @property
    def is_empty(self) -> bool:
        """Whether no box is left to split."""
        return not self._count

    @property
    def is_full(self) -> bool:
        """Whether the next batch may exceed the limit of memory."""
        return self._count + 2 * _MAX_BATCH > self._capacity

    @property
    def _capacity(self) -> int:
        return max(MAX_BYTES // (8 * (self._boxes.shape[1] + 1)), 4 * _MAX_BATCH)

    def step(self, cutoff: float) -> np.ndarray:
        """Bound the lowest boxes, discard what is above `cutoff`, and split the rest. Returns promising points."""
        boxes, inherited = self._take()
        is_open = inherited <= cutoff
        self._discard(inherited[~is_open])
        boxes, inherited = Interval(boxes.lower[is_open], boxes.upper[is_open]), inherited[is_open]
        if not len(inherited):
            return boxes.lower
        with np.errstate(all="ignore"):
            found = self._bounder(boxes, cutoff)
            self.examined += len(inherited)
            self._batch = int(np.clip(_BATCH_NUMBERS // found.work, 2, _MAX_BATCH))
            bounds = np.maximum(found.lower, inherited)
            is_open = (bounds <= cutoff) & (bounds < np.inf)
            self._discard(bounds[~is_open])
            found = Bounds(*(field[is_open] for field in found[:-1]), found.work)
            boxes = self._contracted(Interval(boxes.lower[is_open], boxes.upper[is_open]), found, cutoff)
            self._split(boxes, bounds[is_open], found.blame)
        promising = np.union1d(
            np.argsort(found.estimate)[: _CANDIDATES // 2], np.argsort(found.lower)[: _CANDIDATES // 2]
        )
        promising = promising[np.argsort(found.lower[promising])]
        return boxes.lower[promising] / 2 + boxes.upper[promising] / 2

    def _discard(self, bounds: np.ndarray) -> None:
        self._discarded = float(bounds.min(initial=self._discarded))

    def _contracted(self, boxes: Interval, found: Bounds, cutoff: float) -> Interval:
        """The boxes without the slabs on which the affine bound is above the cutoff."""
        midpoint, radius = boxes.midpoint_and_radius()
        room = (cutoff - found.at_corner)[:, None]
        reach = (room / np.abs(found.slope) * (1 + 4 * EPS) - 1) * radius  # from the midpoint, uphill
        reach = reach + 8 * EPS * (radius + np.abs(midpoint))
        is_cut = (reach < radius) & (room >= 0)
        upper = np.where(is_cut & (found.slope > 0), np.clip(midpoint + reach, *boxes), boxes.upper)
        lower = np.where(is_cut & (found.slope < 0), np.clip(midpoint - reach, *boxes), boxes.lower)
        if is_cut.any():
            self._discard(np.array([cutoff]))
        found.blame[...] *= np.where(radius > 0, (upper / 2 - lower / 2) / radius, 0)
        return Interval(lower, upper)

    def _split(self, boxes: Interval, bounds: np.ndarray, blame: np.ndarray) -> None:
        lower, upper = boxes
        midpoint, widths = lower / 2 + upper / 2, (upper / 2 - lower / 2) / self._half_widths
        can_split = (lower < midpoint) & (midpoint < upper) & (widths > _MIN_WIDTH)
        shares = np.nan_to_num(blame / blame.sum(axis=1, keepdims=True))
        axes = np.argmax(np.where(can_split, (shares + _MIN_SHARE) * widths**_WIDTH_POWER, -1), axis=1)

        is_at_pole = (bounds == -np.inf) & (np.sum(shares * ~can_split, axis=1) > 0.5)
        is_stuck = is_at_pole | ~can_split.any(axis=1)
        self._stuck_bound = float(bounds[is_stuck].min(initial=self._stuck_bound))
        self.stuck.extend(midpoint[is_stuck])

        is_axis = np.arange(lower.shape[1]) == axes[:, None]
        first = np.hstack([lower, np.where(is_axis, midpoint, upper)])[~is_stuck]
        second = np.hstack([np.where(is_axis, midpoint, lower), upper])[~is_stuck]
        self._put(np.vstack([first, second]), np.tile(bounds[~is_stuck], 2))

    def _take(self) -> tuple[Interval, np.ndarray]:
        """Remove the boxes with the lowest bounds. The last ones fill their places."""
        size = min(self._batch, self._count)
        taken = np.argpartition(self._bounds[: self._count], size - 1)[:size]
        boxes, bounds = self._boxes[taken], self._bounds[taken]
        last = np.setdiff1d(np.arange(self._count - size, self._count), taken)
        self._count -= size
        holes = taken[taken < self._count]
        self._boxes[holes], self._bounds[holes] = self._boxes[last], self._bounds[last]
        return Interval(*np.hsplit(boxes, 2)), bounds

    def _put(self, boxes: np.ndarray, bounds: np.ndarray) -> None:
        end = self._count + len(bounds)
        if end > len(self._bounds):
            added = max(min(2 * end, self._capacity), end) - len(self._bounds)
            self._boxes, self._bounds = np.pad(self._boxes, ((0, added), (0, 0))), np.pad(self._bounds, (0, added))
        self._boxes[self._count : end], self._bounds[self._count : end] = boxes, bounds
        self._count = end
