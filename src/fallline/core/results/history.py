"""The records of a run. Their number is limited, so that memory does not grow with the length of the run."""

from __future__ import annotations

import math

import numpy as np

__all__ = ["MAX_RECORDS", "History"]

MAX_RECORDS = 100_000


class History:
    """Records, numbered from 0. Each is a row of quantities; in a sweep, one row for each run.

    Up to `most` evenly spaced records are kept: when there are more, every second one is dropped. The last record is
    always kept, and so is the one (for each run) with the lowest finite number in the column `best`, if that is given.
    What is kept does not depend on the chunks in which records arrive: a resumed run has the same history.
    """

    def __init__(self, first_records: np.ndarray, best_column: int | None = None, max_records: int = MAX_RECORDS):
        """Start a history with `first_records`, of shape (records, quantities) or (records, runs, quantities).

        At most `max_records` evenly spaced records are kept. `best_column` is the index of a quantity whose lowest
        record is kept in any case, for each run, or None.
        """
        self._best_column = best_column
        self._max_records = max_records

        # The grid holds the records number 0, spacing, 2·spacing, ..., in blocks as they arrived. It starts with an
        # empty block of the right shape.
        self._blocks = [first_records[:0]]
        self._grid_size = 0
        self._spacing = 1
        self._num_received = 0

        # Records that are kept also if they are off the grid, each as (number, row).
        self._last = (0, first_records[0])
        self._best_by_run: dict[int, tuple[int, np.ndarray]] = {}
        num_runs = first_records[0, ..., 0].size if best_column is not None else 0
        self._best_values = np.full(num_runs, np.inf)

        self.extend(first_records)

    @staticmethod
    def from_table(
        numbers: np.ndarray, rows: np.ndarray, best_column: int | None = None, max_records: int = MAX_RECORDS
    ) -> History:
        """Rebuild a history from the record numbers and rows that its method `numbers_and_rows` has returned.

        `best_column` is the column whose lowest record is always kept, and `max_records` the limit on the evenly spaced
        records.
        """
        history = History(rows[:1], best_column, max_records)
        history._num_received = int(numbers[-1]) + 1

        # Only records whose number is a multiple of the spacing are on the grid. Double the spacing as often as
        # `extend` would have done for so many records.
        while math.ceil(history._num_received / history._spacing) > history._max_records:
            history._spacing *= 2
        grid_rows = rows[numbers % history._spacing == 0]
        history._blocks = [grid_rows]
        history._grid_size = len(grid_rows)

        # The last record and the best ones are kept apart, since they may be off the grid.
        history._last = (int(numbers[-1]), rows[-1])
        history._update_best(numbers, rows)
        return history

    def extend(self, rows: np.ndarray) -> None:
        """Add the next records, and thin out the stored records if there are too many.

        The records whose number is a multiple of the current spacing form the grid. Only the grid, the best records and
        the last record are stored.
        """
        if not len(rows):
            return
        numbers = np.arange(self._num_received, self._num_received + len(rows))
        self._num_received += len(rows)
        self._update_best(numbers, rows)
        self._last = (int(numbers[-1]), rows[-1].copy())

        first_on_grid = -numbers[0] % self._spacing
        grid_rows = rows[first_on_grid :: self._spacing]
        self._blocks.append(grid_rows.copy())  # A view would keep the whole array in memory.
        self._grid_size += len(grid_rows)

        # If the grid has grown too large, drop every second record, which doubles the spacing.
        while self._grid_size > self._max_records:
            every_second_row = np.concatenate(self._blocks)[::2].copy()
            self._blocks = [every_second_row]
            self._grid_size = len(every_second_row)
            self._spacing *= 2

    def _update_best(self, numbers: np.ndarray, rows: np.ndarray) -> None:
        """Update each run's best record from the new records `rows`, which have the given `numbers`.

        The best record has the lowest finite value in the column `_best_column`.
        """
        if self._best_column is None:
            return
        values = rows[..., self._best_column].reshape(len(rows), -1)  # (records, runs)
        finite_values = np.where(np.isfinite(values), values, np.inf)
        lowest_row_by_run = np.argmin(finite_values, axis=0)
        lowest_value_by_run = np.min(finite_values, axis=0)
        improved_runs = np.flatnonzero(lowest_value_by_run < self._best_values)

        # Copy each needed row only once, since several runs may have their best value in the same row.
        needed_rows = set(lowest_row_by_run[improved_runs].tolist())
        records = {row: (int(numbers[row]), rows[row].copy()) for row in needed_rows}
        for run in improved_runs.tolist():
            self._best_by_run[run] = records[lowest_row_by_run[run]]
        self._best_values = np.minimum(self._best_values, lowest_value_by_run)

    def numbers_and_rows(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the numbers and the rows of all stored records, in ascending order.

        These are the evenly spaced records of the grid, each run's best record, and the last one.
        """
        rows = np.concatenate(self._blocks)
        numbers = np.arange(len(rows)) * self._spacing

        # Each of these is a pair (number, row). Those on the grid are included already.
        special_records = (*self._best_by_run.values(), self._last)
        off_grid = {number: row for number, row in special_records if number % self._spacing != 0}
        if not off_grid:
            return numbers, rows

        numbers = np.append(numbers, list(off_grid))
        rows = np.concatenate([rows, list(off_grid.values())])
        order = np.argsort(numbers)
        return numbers[order], rows[order]
