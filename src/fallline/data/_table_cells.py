"""The cells of a table in the user's own text and order, so that only its gaps change when it is written back."""

from __future__ import annotations

import dataclasses
import functools

import numpy as np
from pyarrow import ChunkedArray

from .arrow import cells_matching, is_text_column, pa
from .arrow import compute as pc
from .cells import CODE_PATTERN, MAX_INSPECTED_COLUMNS
from .numbers import read_numbers
from .table import Table

__all__ = ["TableCells"]

_PEEKED_ROWS = 1000  # which show the notation of a column


@dataclasses.dataclass(frozen=True)
class TableCells:
    """A table, of which the `rows` and the columns `value_names` were read as a matrix."""

    table: Table
    rows: np.ndarray
    value_names: list[str]

    @functools.cached_property
    def incomplete_code_names(self) -> list[str]:
        """The columns of codes that have gaps. An estimate between two codes would mean nothing."""
        names = []
        for name in self.value_names:
            numbers = self.table.read_numbers(name)[self.rows]
            is_gap = np.isnan(numbers)
            has_gaps_among_integers = is_gap.any() and np.all(numbers[~is_gap] % 1 == 0)
            if has_gaps_among_integers and cells_matching(self._take_texts(name), CODE_PATTERN).any():
                names.append(name)
        return names

    def fill_gaps(self, matrix: np.ndarray) -> list[np.ndarray]:
        """Return all columns as text, with the entries of `matrix` in their gaps unless these are NaN."""
        estimates_by_name = dict(zip(self.value_names, matrix.T, strict=True))
        code_names = set(self.incomplete_code_names)
        columns = []
        for name in self.table.names:
            texts = self._take_texts(name).to_numpy()
            if name in estimates_by_name and name not in code_names:
                estimates = estimates_by_name[name]
                is_filled = np.isnan(self.table.read_numbers(name)[self.rows]) & ~np.isnan(estimates)
                texts[is_filled] = self._format_numbers(name, estimates[is_filled])
            columns.append(texts.astype(np.dtypes.StringDType()))  # This takes far less memory than Python's strings.
        return columns

    def _take_texts(self, name: str) -> ChunkedArray:
        return pc.cast(self.table.get_cells(name), pa.string()).fill_null("").take(self.rows)

    def _format_numbers(self, name: str, numbers: np.ndarray) -> list[str]:
        """Write numbers with the decimal separator and the percent sign of their column."""
        cells = self.table.get_cells(name)[:_PEEKED_ROWS]
        has_percent = bool(len(numbers)) and is_text_column(cells) and cells_matching(cells, "%").any()
        factor = 100 if has_percent and self.table.options.percent == "fraction" else 1
        suffix = "%" if has_percent else ""
        return [f"{number!r}{suffix}".replace(".", self._decimal_mark) for number in (factor * numbers).tolist()]

    @functools.cached_property
    def _decimal_mark(self) -> str:
        """A comma if the first cells of some column have other values with a decimal point than they were given."""
        if self.table.options.decimal_mark:
            return self.table.options.decimal_mark
        for name in self.value_names[:MAX_INSPECTED_COLUMNS]:
            numbers = self.table.read_numbers(name)[:_PEEKED_ROWS]
            with_point = read_numbers(self.table.get_cells(name)[:_PEEKED_ROWS], ".", (), "", set).values
            if not np.all(np.isnan(numbers) | (with_point == numbers) | (with_point / 100 == numbers)):
                return ","
        return "."
