"""The columns of a table that a formula uses, as numbers."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np

from ..core.errors import InputError
from ..data.cells import approximate_cell_value
from ..data.dates import SECONDS_PER_UNIT, format_dates
from ..data.reading import ReadSummary
from ..data.table import Table
from ..fitting.data_sets import differentiate_left_side
from ..fitting.equation import parse_equation
from ..fitting.formula import FORMULA_ARGUMENT, Formula, Tree
from ._fit_ranges import ColumnRange, mask_rows_in_ranges

__all__ = ["FitColumns", "read_columns", "read_equation"]

_MAX_OFFSET_TO_RANGE = 30  # an input that is farther from 0, in units of its range, makes parameters hard to determine


class FitColumns(NamedTuple):
    """The rows of a fit: each column's `values`, the `targets` that are fitted, and the line of each row.

    A column of dates has numbers in `values`, its unit and origin in `labels`, and its dates as text in `dates`.
    The column of standard errors has those of the `targets`. `group_labels` has a label for each row, if rows are
    grouped.
    """

    values: dict[str, np.ndarray]
    targets: np.ndarray
    line_numbers: np.ndarray
    labels: dict[str, str]
    dates: dict[str, list[str]]
    read_summary: ReadSummary
    group_labels: Sequence[str] = ()


class _TimeAxis(NamedTuple):
    """How dates become numbers: the count of `unit`s since `origin`. `is_time_of_day` marks times of day."""

    origin: np.datetime64
    unit: str
    is_time_of_day: bool

    def describe(self) -> str:
        return f"{self.unit} since {format_dates(self.origin, self.is_time_of_day)[0]}"

    def to_numbers(self, times: np.ndarray | np.datetime64) -> np.ndarray:
        return np.asarray((times - self.origin) / np.timedelta64(SECONDS_PER_UNIT[self.unit], "s"))

    def parse(self, text: str) -> float:
        """Convert an endpoint of `--range`."""
        return float(self.to_numbers(_parse_time("--range", text, self.is_time_of_day)))


def input_columns(table: Table, model: Formula) -> list[str]:
    """Return the names in a formula that are columns of the table. The others are parameters."""
    return [name for name in model.names if name in (*table.names, *table.aliases)]


def read_equation(
    text: str, table: Table, sigma_column: str | None, parameters: Collection[str], group_columns: Collection[str] = ()
) -> tuple[Formula, Formula]:
    """Parse an equation over the columns of a table, and return its left side and its model.

    Column names that were taken from a comment line in the file are only a guess. If parsing fails with such names, the
    columns are renamed in place to x, y, column3, and so on, and parsing is tried again.

    **Arguments:**
    - `sigma_column`, `group_columns`: the columns of standard errors and of group labels.
    - `parameters`: the names that the user has declared as parameters.
    """
    try:
        return _parse_for_table(text, table, sigma_column, parameters, group_columns)
    except InputError as error:
        positional_names = table.positional_names()

        # Renaming must not move a name to another column. For example, columns named (y, x) would be swapped.
        would_change_meaning = any(
            name in positional_names and name != positional_name
            for name, positional_name in zip(table.names, positional_names, strict=True)
        )
        has_user_named_columns = bool(table.options.columns)
        are_names_guessed = table.layout.header_in_comment and not has_user_named_columns
        if would_change_meaning or not are_names_guessed:
            raise

        table.rename_columns(positional_names)
        try:
            return _parse_for_table(text, table, sigma_column, parameters, group_columns)
        except InputError:
            # Report the first error, which refers to the file's own column names.
            raise error from None


def _parse_for_table(
    text: str, table: Table, sigma_column: str | None, parameters: Collection[str], group_columns: Collection[str]
) -> tuple[Formula, Formula]:
    """Parse an equation into its left side and its model, and choose the fitted column if the text has no left side.

    The fitted column is the first column of measurements, as opposed to text, dates or row numbers. `sigma_column` and
    the `group_columns` are never chosen.

    If no column holds measurements, the parser's first choice is fitted anyway. If that column is the table's index, an
    `InputError` is raised instead.
    """
    names = [*table.names, *table.aliases]
    sigma_columns = [table.resolve_column_name(sigma_column, "--sigma")] if sigma_column else []
    excluded_columns = [*sigma_columns, *group_columns]

    def parse() -> tuple[Formula, Formula]:
        """Parse the text. A missing left side becomes the first column that is not in `excluded_columns`."""
        return parse_equation(text, names, parameters=parameters, reserved_columns=excluded_columns)

    first_left_side, first_model = parse()
    left_side, model = first_left_side, first_model

    # While the fitted column is unsuitable, add it to `excluded_columns` and parse again, so that the next is chosen.
    while True:
        fitted_column = left_side.names[0]

        # If a column is still on the left after it was excluded, the parser did not choose it: the user wrote it.
        is_written_by_user = fitted_column in excluded_columns
        if is_written_by_user:
            return first_left_side, first_model
        if _holds_measurements(table, fitted_column):
            return left_side, model

        excluded_columns.append(fitted_column)
        try:
            left_side, model = parse()
        except InputError:  # no column is left
            if first_left_side.names[0] == table.index_column:
                raise  # fitting the row numbers would be meaningless
            return first_left_side, first_model


def _holds_measurements(table: Table, name: str) -> bool:
    """Return whether a column has numbers that are no index. One that counts the rows qualifies only as `y`."""
    if name == table.index_column or table.column_kind(name) != "numbers":
        return False
    return name == "y" or not table.is_row_counter(name)


def read_columns(
    table: Table,
    left_side: Formula,
    model: Formula,
    sigma_column: str | None,
    unit: str | None,
    origin: str | None,
    *,
    ranges: Sequence[ColumnRange] = (),
    group_columns: Sequence[str] = (),
    shared_time_columns: Sequence[str] = (),
) -> FitColumns:
    """Read the columns that the equation `left_side` = `model` needs as numbers, and evaluate the left side.

    Only the rows that have all needed values and lie within the `ranges` are kept.

    **Arguments:**
    - `sigma_column`: the column of standard errors, or None.
    - `unit`, `origin`: a date becomes the number of units since the origin. None chooses a default from the dates.
    - `group_columns`: the columns whose texts divide the rows into groups.
    - `shared_time_columns`: the date columns that determine the defaults, if several fits must share one time axis.
    """
    sigma_names = [] if sigma_column is None else [sigma_column]
    range_names = [span.column for span in ranges]
    names = list(dict.fromkeys([*input_columns(table, model), *left_side.names, *sigma_names, *range_names]))
    date_names = [name for name in names if table.column_kind(name) == "dates"]
    row_labels = _read_row_labels(table, group_columns)
    raw_columns = _read_complete_rows(table, names, date_names, group_columns, row_labels)

    # Convert dates and durations to numbers.
    duration_names = [name for name in names if table.is_duration(name)]
    if date_names:
        are_times_of_day = _are_times_of_day(table, date_names)
        if shared_time_columns:
            times = [_read_dates(table, name, row_labels) for name in shared_time_columns]
        else:
            times = [raw_columns.values[name] for name in date_names]
        time_axis = _choose_time_axis(np.concatenate(times), unit, origin, is_time_of_day=are_times_of_day)
        dated_columns = _convert_dates(raw_columns, date_names, time_axis)
        parse_time = time_axis.parse
    else:
        _reject_unused_time_flags(unit, origin, has_durations=bool(duration_names))
        dated_columns = raw_columns
        parse_time = None
    columns = _convert_durations(dated_columns, duration_names, unit or "seconds")

    # Ranges are in the converted units, so they are applied only now.
    if ranges:
        is_in_ranges = mask_rows_in_ranges(ranges, columns.values, parse_time)
        columns = _keep_rows(columns, is_in_ranges)
    return _add_targets_and_errors(columns, left_side, model, sigma_column)


def _read_dates(table: Table, name: str, row_labels: np.ndarray | None) -> np.ndarray:
    """Read the column `name` as dates. `row_labels` has the group of each row of the table, or is None."""
    selection = table.select(dates=[name], series_labels=row_labels)
    return selection.columns[name]


def _reject_unused_time_flags(unit: str | None, origin: str | None, *, has_durations: bool) -> None:
    """Raise an `InputError` if a formula without dates cannot use the given `--time-origin` or `--time-unit`."""
    expected = "a formula with a column of dates"
    if origin:
        raise InputError("--time-origin", got=origin, expected=expected)
    if unit and not has_durations:  # a unit also applies to durations
        raise InputError("--time-unit", got=unit, expected=expected)


def _add_targets_and_errors(
    columns: FitColumns, left_side: Formula, model: Formula, sigma_column: str | None
) -> FitColumns:
    """Complete the data of a fit with the values of the equation's left side, and with their standard errors.

    An input that lies far from 0, such as a year, also gets a note that advises the user to center it.
    """
    with_notes = _advise_centering_of_inputs(columns, model)
    with_targets = with_notes._replace(targets=_compute_targets(with_notes, left_side))
    if sigma_column is None:
        return with_targets
    return _prepare_errors(with_targets, left_side, model, sigma_column)


def _read_row_labels(table: Table, group_columns: Sequence[str]) -> np.ndarray | None:
    """Join the texts in the `group_columns` to one label for each row. Return None if there are no such columns."""
    if not group_columns:
        return None
    text_columns = [table.read_texts(name) for name in group_columns]
    return np.array([", ".join(row) for row in zip(*text_columns, strict=True)])


def _read_complete_rows(
    table: Table,
    names: list[str],
    date_names: list[str],
    group_columns: Sequence[str],
    group_of_each_row: np.ndarray | None,
) -> FitColumns:
    """Read the columns `names`, from the rows that have a value in all of them and in the `group_columns`.

    The columns `date_names` are read as dates, and the others as numbers. `group_of_each_row` has the group of each row
    of the table, or is None.

    The result is incomplete. Its `targets` and `dates` are empty placeholders, which the caller fills in later.
    """
    number_names = [name for name in names if name not in date_names]
    extra_group_columns = [name for name in group_columns if name not in names]

    # Group columns that are not among `names` are read as text. `select` calls a group of rows a series.
    values, kept_rows, read_summary = table.select(
        number_names, date_names, extra_group_columns, series_labels=group_of_each_row
    )
    return FitColumns(
        values={name: values[name] for name in names},
        targets=np.zeros(0),
        line_numbers=table.line_numbers[kept_rows],
        labels={name: name for name in names},  # the axis labels, so far without units
        dates={},  # the dates as text, which their conversion fills in
        read_summary=read_summary,
        group_labels=() if group_of_each_row is None else group_of_each_row[kept_rows].tolist(),
    )


def _are_times_of_day(table: Table, date_names: Sequence[str]) -> bool:
    """Check these columns of dates, and return whether all of them have only times of day."""
    for name in date_names:
        table.check_times_unambiguous(name)
    all_dates = [table.read_dates(name) for name in date_names]
    return all(dates is not None and dates.clock for dates in all_dates)


def _choose_time_axis(times: np.ndarray, unit: str | None, origin: str | None, *, is_time_of_day: bool) -> _TimeAxis:
    """Choose the origin and the unit with which dates are converted to numbers.

    The default origin is the earliest of the `times`. The default unit is days if all times are whole dates. Otherwise
    it is days or hours if the times span at least two such units, and else seconds.
    """
    origin_time = times.min() if origin is None else _parse_time("--time-origin", origin, is_time_of_day)
    if unit:
        return _TimeAxis(origin_time, unit, is_time_of_day)

    span_seconds = np.ptp(times) / np.timedelta64(1, "s")
    are_whole_days = not is_time_of_day and np.all(times == times.astype("datetime64[D]"))
    if are_whole_days or span_seconds >= 2 * SECONDS_PER_UNIT["days"]:
        default_unit = "days"
    elif span_seconds >= 2 * SECONDS_PER_UNIT["hours"]:
        default_unit = "hours"
    else:
        default_unit = "seconds"
    return _TimeAxis(origin_time, default_unit, is_time_of_day)


def _convert_dates(columns: FitColumns, date_names: Sequence[str], axis: _TimeAxis) -> FitColumns:
    """Replace dates by numbers on this axis of time. Keep them as text too, and note the unit and the origin."""
    values = dict(columns.values)
    labels = dict(columns.labels)
    dates = {}
    read_summary = columns.read_summary
    for name in date_names:
        dates[name] = format_dates(values[name], axis.is_time_of_day)
        values[name] = axis.to_numbers(values[name])
        labels[name] = f"{name} ({axis.describe()})"
        read_summary = read_summary.with_notes(f"{name} is in {axis.describe()} (--time-unit, --time-origin)")
    return columns._replace(values=values, labels=labels, dates=dates, read_summary=read_summary)


def _convert_durations(columns: FitColumns, duration_names: Sequence[str], unit: str) -> FitColumns:
    """Convert durations from seconds to this unit, and replace the reader's note about them."""
    values = dict(columns.values)
    labels = dict(columns.labels)
    read_summary = columns.read_summary
    for name in duration_names:
        values[name] = values[name] / SECONDS_PER_UNIT[unit]
        labels[name] = f"{name} ({unit})"
        other_notes = [note for note in read_summary.notes if not note.endswith("durations are read as seconds")]
        read_summary = dataclasses.replace(read_summary, notes=(*other_notes, f"{name} is in {unit} (--time-unit)"))
    return columns._replace(values=values, labels=labels, read_summary=read_summary)


def _keep_rows(columns: FitColumns, is_in_range: np.ndarray) -> FitColumns:
    """Drop the rows outside of `--range`, and note their lines."""
    if is_in_range.all():
        return columns
    return columns._replace(
        values={name: column[is_in_range] for name, column in columns.values.items()},
        line_numbers=columns.line_numbers[is_in_range],
        dates={name: list(itertools.compress(texts, is_in_range)) for name, texts in columns.dates.items()},
        read_summary=columns.read_summary.with_dropped_lines("outside --range", columns.line_numbers[~is_in_range]),
        group_labels=list(itertools.compress(columns.group_labels, is_in_range)),
    )


def _advise_centering_of_inputs(columns: FitColumns, model: Formula) -> FitColumns:
    """Advise to subtract an origin from each input that is far from 0, such as a year, unless the model does so."""
    read_summary = columns.read_summary
    for name in model.names:
        if name not in columns.values or _is_column_shifted(model.tree, name):
            continue
        column = columns.values[name]
        if 0 < _MAX_OFFSET_TO_RANGE * np.ptp(column) < column.min():
            shifted = f"({name} - {column.min():.12g})"
            note = f"{name} is far from 0: with {shifted} the parameters are better determined"
            read_summary = read_summary.with_notes(note)
    return columns._replace(read_summary=read_summary)


def _compute_targets(columns: FitColumns, left_side: Formula) -> np.ndarray:
    """Evaluate the left side of the equation for each row, and raise an `InputError` where it is not finite."""
    with np.errstate(all="ignore"):
        targets = np.asarray(left_side(columns.values, np))
    is_finite = np.isfinite(targets)
    if not is_finite.all():
        got = f"{left_side.text!r}, which is not finite in line {columns.line_numbers[np.argmin(is_finite)]}"
        raise InputError(FORMULA_ARGUMENT, got, expected="finite numbers to fit")
    return targets


def _prepare_errors(columns: FitColumns, left_side: Formula, model: Formula, sigma_column: str) -> FitColumns:
    """Check that the standard errors in `sigma_column` are positive, and convert them to errors of the left side.

    If the left side is an expression such as log(y), the returned columns hold the propagated errors under
    `sigma_column`.
    """
    is_positive = columns.values[sigma_column] > 0
    if not is_positive.all():
        first_bad_row = int(np.argmin(is_positive))
        bad_sigma = columns.values[sigma_column][first_bad_row]
        got = f"{bad_sigma:g} in column {sigma_column}, line {columns.line_numbers[first_bad_row]}"
        raise InputError("--sigma", got, expected="standard errors above 0")

    is_plain_column = isinstance(left_side.tree, str)
    if is_plain_column:
        return columns

    note = (
        f"{sigma_column} is in the units of {left_side.names[0]}, "
        f"and is propagated to {left_side.text} by its derivative"
    )
    return columns._replace(
        values={
            **columns.values,
            sigma_column: _propagate_errors(left_side, model, columns.values, sigma_column, columns.line_numbers),
        },
        labels={**columns.labels, sigma_column: f"standard error of {left_side.text}"},
        read_summary=columns.read_summary.with_notes(note),
    )


def _propagate_errors(
    left_side: Formula, model: Formula, values: dict[str, np.ndarray], sigma_column: str, line_numbers: np.ndarray
) -> np.ndarray:
    """Propagate standard errors through the left side f(y) of the equation, to first order: σ_f = |f′(y)| σ_y.

    `values` holds the columns by name, `sigma_column` names the column of σ_y, and `line_numbers` has each row's line
    in the file, for error messages.
    """
    # The left side must depend on a single column y, or else it is unclear to which column the errors belong.
    fitted_column, *other_columns = left_side.names
    if other_columns:
        got = f"{sigma_column} for {left_side.text!r}, which has the columns {', '.join(left_side.names)}"
        raise InputError(
            "--sigma", got, expected="one column left of =, whose standard errors they are; move the others right"
        )

    # The column of standard errors must not also be a variable of the equation.
    if sigma_column in (fitted_column, *model.names):
        got = f"{sigma_column} for {left_side.text!r}, a column that the formula also uses"
        raise InputError("--sigma", got, expected=f"a column of its own with the standard errors of {fitted_column}")

    derivatives = differentiate_left_side(left_side, values[fitted_column])
    errors = np.abs(derivatives) * values[sigma_column]

    # The fit divides by the propagated errors, so they must be positive and finite.
    is_usable = np.isfinite(errors) & (errors > 0)
    if not is_usable.all():
        first_bad_line = line_numbers[np.argmin(is_usable)]
        got = f"{sigma_column} for {left_side.text!r}, whose derivative is 0 or not finite in line {first_bad_line}"
        raise InputError(
            "--sigma", got, expected=f"a left side that can carry the standard errors, such as {fitted_column} alone"
        )
    return errors


def _is_column_shifted(tree: Tree, name: str) -> bool:
    """Return whether a formula's syntax tree adds something to the column `name`, or subtracts something from it."""
    if not isinstance(tree, tuple):
        return False
    operator, *operands = tree
    if operator in ("+", "-") and name in operands:
        return True
    return any(_is_column_shifted(operand, name) for operand in operands)


def _parse_time(flag: str, text: str, is_time_of_day: bool) -> np.datetime64:
    """Parse a date, or with `is_time_of_day` a time of day as h, h:mm or h:mm:ss. An error names the `flag`."""
    try:
        if is_time_of_day:
            # Pad to h:mm:ss, which `approximate_cell_value` converts to seconds. A time of day is stored as that many
            # seconds after the epoch.
            missing_fields = 2 - text.count(":")
            seconds = approximate_cell_value(text + ":00" * missing_fields)
            time = np.datetime64(round(seconds * 1e6), "us")
        else:
            time = np.datetime64(text, "us")
    except ValueError, OverflowError:
        time = np.datetime64("NaT", "us")

    if np.isnat(time):
        raise InputError(
            flag, got=repr(text), expected="a time such as 12:00" if is_time_of_day else "a date such as 2024-01-31"
        )
    return time
