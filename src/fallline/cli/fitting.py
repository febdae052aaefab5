"""`fit`: fit a formula to the columns of a file."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import numpy as np
from cyclopts import Parameter

from ..core.errors import InputError, check_choice, check_positive
from ..data.options import TableOptions
from ..fitting.formula import FORMULA_ARGUMENT
from ..report.folder import check_report_folder
from ._fit_one import Bounds, FitData, ValuesByName, fit_formula, start_and_bound_options
from ._fit_output import SingleFit, show_fit
from .app import Flag, TableReaderFlags, app, format_command_line, use_precision
from .target import parse_settings

if TYPE_CHECKING:
    from ..data.table import Table
    from .fit_data import FitColumns

RepeatedFlag = Annotated[tuple[str, ...], Parameter(consume_multiple=False, negative=())]


@app.command
def fit(
    data: Annotated[Path, Parameter(allow_leading_hyphen=True)],
    formula: Annotated[str, Parameter(allow_leading_hyphen=True)],
    /,
    *,
    sigma: str | None = None,
    start: RepeatedFlag = (),
    lower: RepeatedFlag = (),
    upper: RepeatedFlag = (),
    fix: RepeatedFlag = (),
    local: Flag = False,
    prove: Flag = False,
    loss: Literal["linear", "soft_l1", "huber", "cauchy", "arctan", "poisson"] | None = None,
    loss_scale: float | None = None,
    range: Annotated[RepeatedFlag, Parameter(allow_leading_hyphen=True)] = (),
    by: RepeatedFlag = (),
    each: RepeatedFlag = (),
    shared: RepeatedFlag = (),
    parameters: RepeatedFlag = (),
    time_unit: Literal["seconds", "minutes", "hours", "days", "weeks", "years"] | None = None,
    time_origin: str | None = None,
    out: Path | None = None,
    json: Flag = False,
    quiet: Flag = False,
    reader: TableReaderFlags = None,
) -> int:
    """Fit a formula to data: its parameters with their errors, and whether other minima are near.

    For example: `fallline fit data.csv "y = a*exp(-b*x) + c"`

    Parameters
    ----------
    data
        A table: a text file such as .csv, a workbook, a Parquet file, or - for standard input. Without a header its
        columns are x, y, column3, …
    formula
        Names of columns are data, all other names are parameters. `signal = …` says which column is fitted; by default
        it is y, or the first column of numbers that the formula does not use. Quote a name with signs: 'Temp-C'.
    sigma
        The column with the measurement uncertainties of the fitted one, in its units.
    start
        Initial values of parameters, such as a=1,b=0.5. Those of the others are found by a multistart search.
    lower
        Lower bounds of parameters, such as a=0,b=0.
    upper
        Upper bounds of parameters.
    fix
        Parameters that are held at a value, such as c=0.
    local
        Stay at the minimum that --start leads to, even if the fit is poor.
    prove
        Find the best fit between the bounds, and prove it within a minute. Every parameter needs --lower and --upper.
    loss
        How residuals count: least squares (linear), a robust loss against outliers, or poisson for counts.
    loss_scale
        The size of residuals from which a robust loss counts them less. By default it is estimated.
    range
        The part of the input that is fitted, such as 0:10, t=2: or 2024-01-01..2024-06-30. Several are joined.
    by
        A column of labels: the rows of each label are fitted on their own.
    each
        Columns that are each fitted as y, such as A1,A2, A1:H12, 'Abs*' or all.
    shared
        Parameters that all data sets of --by or --each have in common, such as k,c.
    parameters
        Names that are parameters although they look like a constant or a misspelled column, such as e,X.
    time_unit
        The unit in which dates are counted. By default days, or hours or seconds for a short time series.
    time_origin
        The date that counts as 0, such as 2024-01-01. By default the earliest one.
    out
        A new folder for the report: a page with data, curve and residuals, and parameters and fitted values as CSV.
    json
        Print the result as JSON.
    quiet
        Print nothing but errors.
    """
    from ..data.table import read_table  # only the commands that read a table load Arrow
    from ._fit_parts import FitRequest, equation_for_each, split_by_columns, split_by_groups
    from ._fit_ranges import read_ranges
    from ._fit_several import fit_data_sets, show_data_set_fits
    from .fit_data import input_columns, read_columns, read_equation

    use_precision("64")
    table = read_table(data, reader)

    # A name that any flag treats as a parameter is one, even if it resembles a column or a constant.
    parameter_items = _split_at_commas((*parameters, *start, *lower, *upper, *fix, *shared))
    declared_parameters = {item.partition("=")[0].strip() for item in parameter_items}
    group_columns = _find_group_columns(table, by)
    fitted_columns: list[str] = []
    if each:
        reserved = [*group_columns, table.resolve_column_name(sigma, "--sigma")] if sigma else group_columns
        left, model, fitted_columns = equation_for_each(formula, table, each, reserved, declared_parameters)
    else:
        left, model = read_equation(formula, table, sigma, declared_parameters, group_columns)

    inputs = input_columns(table, model)
    parameter_names = [name for name in model.names if name not in inputs]
    starts, bounds = _parse_starts_and_bounds(parameter_names, start, lower, upper, fix)
    sigma_column = None if sigma is None else table.resolve_column_name(sigma, "--sigma")
    ranges = read_ranges(range, table, inputs)

    has_several_sets = bool(by or each)
    options = _loss_options(loss, loss_scale, sigma) | {"local": local, "progress": False if quiet else "auto"}
    if prove:
        _check_provable(bounds, local=local, has_several_sets=has_several_sets)
        options["prove"] = True
    _check_shared(shared, parameter_names, has_several_sets=has_several_sets)
    if out is not None:
        check_report_folder(out)

    switches = [switch for switch, is_set in (("--local", local), ("--prove", prove)) if is_set]
    flags = {
        "sigma": sigma,
        "start": start,
        "lower": lower,
        "upper": upper,
        "fix": fix,
        "parameters": parameters,
        "loss": loss,
        "loss-scale": loss_scale,
        "range": range,
        "by": by,
        "each": each,
        "shared": shared,
        "time-unit": time_unit,
        "time-origin": time_origin,
    }
    command = format_command_line("fit", str(data), formula, *_reader_flags(reader), *switches, **flags)
    heading = {"command": command, "formula": f"{left.text} = {model.text}"}

    if has_several_sets:
        request = FitRequest(left, model, sigma_column, time_unit, time_origin, ranges, group_columns)
        parts = split_by_columns(table, request, fitted_columns) if each else split_by_groups(table, request)
        options |= start_and_bound_options(starts, bounds) | {"shared": _split_at_commas(shared)}
        members = fit_data_sets(model, parts, parameter_names, options)
        return show_data_set_fits(members, left, model, parts, heading, out, json=json, quiet=quiet)

    columns = read_columns(table, left, model, sigma_column, time_unit, time_origin, ranges=ranges)
    _check_rows(columns, parameter_names, loss)
    input_values = {name: columns.values[name] for name in inputs}
    if not input_values:  # a constant has no input, but `fallline.fit` needs one
        input_values = {"line": columns.line_numbers.astype(float)}
    fit_data = FitData(
        inputs=input_values,
        targets=columns.targets,
        sigma=None if sigma_column is None else columns.values[sigma_column],
    )
    result = fit_formula(model, fit_data, starts, bounds, **options)
    if result is None:
        got = f"{model.text!r}, which has no finite value for some rows wherever it starts"
        raise InputError(
            FORMULA_ARGUMENT, got, expected="a formula that is defined for all rows, or other values by --start"
        )

    outcome = SingleFit(result, left, model, fit_data, columns, bounds, loss)
    return show_fit(outcome, heading, out, json=json, quiet=quiet)


def _find_group_columns(table: Table, items: Sequence[str]) -> list[str]:
    """Look up the columns of `--by`. An item is split at its commas, unless it is a column's name as it stands."""
    names = []
    for item in items:
        names += [item] if item in table.names else _split_at_commas([item])
    return [table.resolve_column_name(name, "--by") for name in names]


def _check_shared(shared: Sequence[str], parameter_names: Sequence[str], *, has_several_sets: bool) -> None:
    """Raise an `InputError` unless `--shared` names parameters, and there are data sets that can share them."""
    for name in _split_at_commas(shared):
        check_choice("--shared", name, parameter_names)
    if shared and not has_several_sets:
        raise InputError(
            "--shared", got=",".join(shared), expected="none without several data sets: give --by or --each too"
        )


def _check_rows(columns: FitColumns, parameter_names: Sequence[str], loss: str | None) -> None:
    """Raise an `InputError` if there are fewer rows than parameters, or if counts for a Poisson loss are negative."""
    row_count = len(columns.targets)
    if row_count < len(parameter_names):
        parameters = f"{len(parameter_names)}: {', '.join(parameter_names)}"
        raise InputError(
            "DATA", got=f"{row_count} rows", expected=f"at least as many as the formula has parameters, {parameters}"
        )
    if loss == "poisson" and columns.targets.min() < 0:
        got = f"poisson for {columns.targets.min():g} in line {columns.line_numbers[np.argmin(columns.targets)]}"
        raise InputError("--loss", got, expected="counts of at least 0")


def _reader_flags(reader: TableOptions | None) -> list[str]:
    """Write the flags that repeat these options of the table reader."""
    options = (reader or TableOptions()).explicit_options()
    return [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]


def _split_at_commas(items: Sequence[str]) -> list[str]:
    return [part.strip() for item in items for part in item.split(",")]


def _parse_starts_and_bounds(
    names: Sequence[str], start: Sequence[str], lower: Sequence[str], upper: Sequence[str], fix: Sequence[str]
) -> tuple[ValuesByName, Bounds]:
    """Parse and check the NAME=VALUE items of `--start`, `--lower`, `--upper` and `--fix`.

    Return the initial values that were given, and (lower, upper) for each parameter in `names`. A fixed parameter
    starts at its value, and has that value as both bounds.
    """
    starts = _parse_numbers("--start", start, names)
    fixed = _parse_numbers("--fix", fix, names)
    lower_bounds = _parse_numbers("--lower", lower, names)
    upper_bounds = _parse_numbers("--upper", upper, names)

    bounds = {}
    for name in names:
        low = lower_bounds.get(name, -math.inf)
        high = upper_bounds.get(name, math.inf)
        if not low < high:
            raise InputError(
                "--upper", got=f"{name}={high:g}", expected=f"more than its lower bound, {low:g}; --fix holds a value"
            )
        for flag, values in (("--start", starts), ("--fix", fixed)):
            if name in values and not low <= values[name] <= high:
                raise InputError(
                    flag, got=f"{name}={values[name]:g}", expected=f"a number from {low:g} to {high:g}, its bounds"
                )
        bounds[name] = (fixed[name], fixed[name]) if name in fixed else (low, high)
    return starts | fixed, bounds


def _check_provable(bounds: Bounds, *, local: bool, has_several_sets: bool) -> None:
    """Raise an `InputError` unless `--prove` can be used: for one global fit, with finite bounds on all parameters."""
    if local or has_several_sets:
        raise InputError(
            "--prove", got="--local" if local else "several data sets", expected="neither --local, --by nor --each"
        )
    unbounded = [name for name, (low, high) in bounds.items() if not (math.isfinite(low) and math.isfinite(high))]
    if unbounded:
        got = f"no finite bounds for {', '.join(unbounded)}"
        raise InputError("--prove", got, expected="--lower and --upper for every parameter that is not fixed")


def _loss_options(loss: str | None, scale: float | None, sigma: str | None) -> dict[str, Any]:
    """Check that `--loss`, `--loss-scale` and `--sigma` go together. Return the first two for `fallline.fit`."""
    if scale is not None:
        check_positive("--loss-scale", scale)
        if loss in (None, "linear", "poisson"):
            raise InputError("--loss-scale", got=scale, expected="none without a robust --loss, such as soft_l1")
    if loss == "poisson" and sigma is not None:
        raise InputError("--sigma", got=sigma, expected="none with --loss poisson: counts have errors of their own")
    return {"loss": loss or "linear", "loss_scale": scale}


def _parse_numbers(flag: str, items: Sequence[str], names: Sequence[str]) -> ValuesByName:
    """Parse items such as `a=1,b=0.5` into finite numbers for some of the parameters `names`."""
    values = parse_settings(flag, _split_at_commas(items))
    for name, value in values.items():
        check_choice(flag, name, names)
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        if not (is_number and math.isfinite(value)):
            raise InputError(flag, got=f"{name}={value}", expected="a finite number")
    return {name: float(value) for name, value in values.items()}
