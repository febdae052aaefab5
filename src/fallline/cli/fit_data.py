"""The columns of a table that a formula uses, as numbers."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import numpy as np

from ..core.errors import InputError
from ..data.dates import UNITS, Dates, in_words
from ..data.reading import Reading
from ..data.table import Table
from ..fitting.data_sets import slopes_of
from ..fitting.equation import parse_equation
from ..fitting.formula import ARGUMENT, Formula, Tree

__all__ = ["Columns", "read_columns", "read_equation"]

_FAR = 30  # times its range


class Columns(NamedTuple):
    """The rows of a fit: each column's `values`, the `targets` that are fitted, and the line of each row.

    A column of dates has numbers in `values`, its unit and origin in `labels`, and its dates as text in `dates`.
    The column of standard errors has those of the `targets`.
    """

    values: dict[str, np.ndarray]
    targets: np.ndarray
    lines: np.ndarray
    labels: dict[str, str]
    dates: dict[str, list[str]]
    reading: Reading


def read_equation(text: str, table: Table, sigma: str | None, parameters: Collection[str]) -> tuple[Formula, Formula]:
    """The two sides of the equation. Columns that only a comment names are also `x` and `y`."""
    try:
        return _equation(text, table, sigma, parameters)
    except InputError as error:
        names, plain = table.names, table.positional_names()
        moved = any(name in plain and name != other for name, other in zip(names, plain, strict=True))
        if not table.layout.header_in_comment or table.options.columns or moved:
            raise
        table.rename(plain)
        try:
            return _equation(text, table, sigma, parameters)
        except InputError:
            raise error from None


def _equation(text: str, table: Table, sigma: str | None, parameters: Collection[str]) -> tuple[Formula, Formula]:
    """Without a left side, text, dates and row numbers are not fitted while another column is left."""
    reserved = [table.find(sigma, "--sigma")] if sigma else []
    first = found = parse_equation(text, table.names, parameters=parameters, reserved=reserved)
    while (name := found[0].names[0]) not in reserved:
        if name != table.index and table.kind(name) == "numbers" and (name == "y" or not table.counts_rows(name)):
            return found
        reserved.append(name)
        try:
            found = parse_equation(text, table.names, parameters=parameters, reserved=reserved)
        except InputError:
            if first[0].names[0] == table.index:
                raise
            break
    return first


def read_columns(
    table: Table, left: Formula, model: Formula, sigma: str | None, unit: str | None, origin: str | None
) -> Columns:
    """The columns of an equation, and of `sigma`, in the rows that have them all.

    Dates become the number of `unit`s since `origin`, by default since the earliest one.
    """
    names = list(dict.fromkeys([*(name for name in model.names if name in table.names), *left.names]))
    names += [sigma] if sigma is not None and sigma not in names else []
    dated = [name for name in names if table.kind(name) == "dates"]
    values, rows, reading = table.select([name for name in names if name not in dated], dated)
    lines, labels, dates = table.lines[rows], {name: name for name in names}, dict[str, list[str]]()
    if dated:
        clock = all((table.dates(name) or Dates(values[name])).clock for name in dated)
        times = np.concatenate([values[name] for name in dated])
        zero = times.min() if origin is None else _origin(origin, clock)
        span = np.ptp(times) / np.timedelta64(1, "s")
        whole_days = not clock and np.all(times == times.astype("datetime64[D]"))
        unit = unit or next((u for u in ("days", "hours") if whole_days or span >= 2 * UNITS[u]), "seconds")
        since = f"{unit} since {in_words(zero, clock)[0]}"
        for name in dated:
            dates[name], labels[name] = in_words(values[name], clock), f"{name} ({since})"
            values[name] = (values[name] - zero) / np.timedelta64(UNITS[unit], "s")
            reading = reading.noting(f"{name} is in {since} (--time-unit, --time-origin)")
    elif unit or origin:
        raise InputError("--time-unit" if unit else "--time-origin", unit or origin, "a formula with a column of dates")
    for name in (name for name in model.names if name in values and not _is_shifted(model.tree, name)):
        if 0 < _FAR * np.ptp(values[name]) < values[name].min():
            shifted = f"({name} - {values[name].min():.12g})"
            reading = reading.noting(f"{name} is far from 0: with {shifted} the parameters are better determined")
    with np.errstate(all="ignore"):
        targets = np.asarray(left(values, np))
    if not np.isfinite(targets).all():
        got = f"{left.text!r}, which is not finite in line {lines[np.argmin(np.isfinite(targets))]}"
        raise InputError(ARGUMENT, got, "finite numbers to fit")
    if sigma is not None and not (values[sigma] > 0).all():
        row = int(np.argmin(values[sigma] > 0))
        got = f"{values[sigma][row]:g} in column {sigma}, line {lines[row]}"
        raise InputError("--sigma", got, "standard errors above 0")
    if sigma is not None and not isinstance(left.tree, str):
        values[sigma] = _propagated(left, model, values, sigma, lines)
        labels[sigma] = f"standard error of {left.text}"
        said = f"{sigma} is in the units of {left.names[0]}, and is propagated to {left.text} by its derivative"
        reading = reading.noting(said)
    return Columns({name: values[name] for name in names}, targets, lines, labels, dates, reading)


def _propagated(
    left: Formula, model: Formula, values: dict[str, np.ndarray], sigma: str, lines: np.ndarray
) -> np.ndarray:
    """The standard errors of the left side, to first order, from those of its column."""
    name, *others = left.names
    if others:
        got = f"{sigma} for {left.text!r}, which has the columns {', '.join(left.names)}"
        raise InputError("--sigma", got, "one column left of =, whose standard errors they are; move the others right")
    if sigma in (name, *model.names):
        got = f"{sigma} for {left.text!r}, a column that the formula also uses"
        raise InputError("--sigma", got, f"a column of its own with the standard errors of {name}")
    errors = np.abs(slopes_of(left, values[name])) * values[sigma]
    if not (usable := np.isfinite(errors) & (errors > 0)).all():
        got = f"{sigma} for {left.text!r}, whose derivative is 0 or not finite in line {lines[np.argmin(usable)]}"
        raise InputError("--sigma", got, f"a left side that can carry the standard errors, such as {name} alone")
    return errors


def _is_shifted(tree: Tree, name: str) -> bool:
    """Whether something is subtracted from the column, or added to it."""
    if not isinstance(tree, tuple):
        return False
    return (tree[0] in ("+", "-") and name in tree[1:]) or any(_is_shifted(part, name) for part in tree[1:])


def _origin(text: str, clock: bool) -> np.datetime64:
    try:
        found = np.datetime64(f"1970-01-01T{text}" if clock else text, "us")
    except ValueError:
        found = np.datetime64("NaT", "us")
    if np.isnat(found):
        raise InputError("--time-origin", repr(text), "a time such as 12:00" if clock else "a date such as 2024-01-31")
    return found
