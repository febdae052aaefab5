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
        """Start a history.

        **Arguments:**
        - `first_records`: an array of shape (records, quantities), or (records, runs, quantities) for several runs.
        - `best_column`: the index of a quantity, or None. The record at which this quantity is lowest is always kept.
        - `max_records`: the largest number of evenly spaced records that are kept.
        """
        self._best_column = best_column
        self._max_records = max_records
        self._num_received = 0

        # The records number 0, spacing, 2 · spacing, ... are stored as a list of arrays, to be concatenated later.
        no_records = first_records[:0]
        self._spaced_records = [no_records]
        self._num_spaced = 0
        self._spacing = 1

        # The last record and each run's best record are stored separately, as pairs (record number, record).
        first_record = first_records[0]
        self._last = (0, first_record)
        self._best_by_run: dict[int, tuple[int, np.ndarray]] = {}

        num_runs = math.prod(first_record.shape[:-1])
        self._best_values = np.full(0 if best_column is None else num_runs, np.inf)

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
        history._spaced_records = [grid_rows]
        history._num_spaced = len(grid_rows)

        # The last record and the best ones are kept apart, since they may be off the grid.
        history._last = (int(numbers[-1]), rows[-1])
        history._update_best(numbers, rows)
        return history

    def extend(self, records: np.ndarray) -> None:
        """Add the next records, and thin out the stored records if there are too many.

        Three kinds of records are stored: the best, the last, and those whose number is a multiple of the spacing.
        """
        if not len(records):
            return
        numbers = np.arange(self._num_received, self._num_received + len(records))
        self._num_received += len(records)
        self._update_best(numbers, records)
        self._last = (int(numbers[-1]), records[-1].copy())

        is_multiple = numbers % self._spacing == 0
        new_spaced_records = records[is_multiple]
        self._spaced_records.append(new_spaced_records)
        self._num_spaced += len(new_spaced_records)

        while self._num_spaced > self._max_records:
            every_second_record = np.concatenate(self._spaced_records)[::2].copy()
            self._spaced_records = [every_second_record]
            self._num_spaced = len(every_second_record)
            self._spacing *= 2

    def _update_best(self, numbers: np.ndarray, rows: np.ndarray) -> None:
        """Update the best record of each run, given a batch of new records.

        `rows[k]` is the record with the number `numbers[k]`. In a sweep, one record holds the metrics of all runs. The
        best record of a run is the one in which that run has its lowest finite value in the column `_best_column`.
        """
        if self._best_column is None:
            return
        values = rows[..., self._best_column].reshape(len(rows), -1)  # (records, runs)
        finite_values = np.where(np.isfinite(values), values, np.inf)
        lowest_row_by_run = np.argmin(finite_values, axis=0)
        lowest_value_by_run = np.min(finite_values, axis=0)
        improved_runs = np.flatnonzero(lowest_value_by_run < self._best_values)

        # Each run keeps the whole record, with its number. Runs whose best record is the same share one copy.
        needed_rows = set(lowest_row_by_run[improved_runs].tolist())
        record_copies = {row: (int(numbers[row]), rows[row].copy()) for row in needed_rows}
        for run in improved_runs.tolist():
            self._best_by_run[run] = record_copies[lowest_row_by_run[run]]
        self._best_values = np.minimum(self._best_values, lowest_value_by_run)

    def numbers_and_rows(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the numbers and the rows of all stored records, in ascending order.

        These are the evenly spaced records, each run's best record, and the last one.
        """
        rows = np.concatenate(self._spaced_records)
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
