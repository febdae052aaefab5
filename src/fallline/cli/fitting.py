"""`fit`: fit a formula to the columns of a file."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from cyclopts import Parameter

from ..core.certificate import Verdict
from ..core.errors import InputError, check_choice
from ..core.records import environment, in_words
from ..data.table import Table, read_table
from ..fitting.curve import Data, Fit, Point
from ..fitting.curve import fit as fit_formula
from ..fitting.formula import ARGUMENT, FUNCTIONS, Formula, parse
from ..report.fit import Picture, write_fit
from ..report.folder import check_folder
from .app import EXIT, NOT_CONVERGED, Flag, app, command_line, print_json, use_precision, wrap
from .target import parse_settings

Values = Annotated[tuple[str, ...], Parameter(consume_multiple=False, negative=())]

_POINTS = 500  # of the drawn curve


@app.command
def fit(
    data: Path,
    formula: Annotated[str, Parameter(allow_leading_hyphen=True)],
    /,
    *,
    sigma: str | None = None,
    start: Values = (),
    lower: Values = (),
    upper: Values = (),
    out: Path | None = None,
    json: Flag = False,
    quiet: Flag = False,
) -> int:
    """Fit a formula to data: its parameters with their errors, and whether other minima are near.

    For example: `fallline fit data.csv "y = a*exp(-b*x) + c"`

    Parameters
    ----------
    data
        A text file with columns of numbers, such as .csv. Its first line may name them; otherwise they are x, y,
        column3, …
    formula
        Names of columns are data, all other names are parameters. `signal = …` says which column is fitted; by default
        it is y, or the first one that the formula does not use.
    sigma
        The column with the standard errors of the fitted one, in its units.
    start
        Where parameters start, such as a=1,b=0.5. The others start at many places.
    lower
        Lower bounds of parameters, such as a=0,b=0.
    upper
        Upper bounds of parameters.
    out
        A new folder for the report: a page with data, curve, confidence band and residuals.
    json
        Print the result as JSON.
    quiet
        Print nothing but errors.
    """
    use_precision("64")
    table = read_table(data)
    left, model = _read(formula, table, sigma)
    names = [name for name in model.names if name not in table.names]
    given = _values("--start", start, names)
    low, high = _values("--lower", lower, names), _values("--upper", upper, names)
    bounds = {name: (low.get(name, -math.inf), high.get(name, math.inf)) for name in names}
    for name, (least, most) in bounds.items():
        if not least < most:
            raise InputError("--upper", f"{name}={most:g}", f"more than its lower bound, {least:g}")
        if not least <= given.get(name, least) <= most:
            raise InputError("--start", f"{name}={given[name]:g}", f"a number from {least:g} to {most:g}, its bounds")
    if len(table.rows) < len(names):
        expected = f"at least as many as the formula has parameters, {len(names)}: {', '.join(names)}"
        raise InputError("DATA", f"{len(table.rows)} rows", expected)
    known = _data(table, left, model, sigma)
    if out is not None:
        check_folder(out)
    found = fit_formula(model, known, given, bounds, progress=False if quiet else "auto")
    if found is None:
        got = f"{model.text!r}, which has no finite value for some rows wherever it starts"
        raise InputError(ARGUMENT, got, "a formula that is defined for all rows, or other values by --start")
    solution = found.solution
    verdict = str(solution.status) if solution.certificate is None else str(solution.certificate.verdict)
    about: dict[str, Any] = {
        "command": command_line("fit", str(data), formula, sigma=sigma, start=start, lower=lower, upper=upper),
        "formula": f"{left.text} = {model.text}",
        "rows": len(table.rows),
        "degrees of freedom": len(table.rows) - len(names),
        "status": solution.status.name,
        "verdict": verdict,
        "parameters": _parameters(found),
        "measures": solution.measures,
        "starts": {"tried": found.starts, "ended here": found.reached},
        "other minima": [{"R²": share, "parameters": point} for share, point in found.others],
        **environment(),
    }
    if out is not None:
        write_fit(out, about, _picture(found, left.text), _rows(found), _search(found))
    if json:
        print_json(about)
    elif not quiet:
        print(f"{about['formula']}, {len(table.rows)} rows, {len(table.rows) - len(names)} degrees of freedom")
        print(solution)
        if solution.uncertainty is None:
            print("\n".join(f"  {name}  {value}" for name, value in _rows(found)))
        print(_search(found))
        for share, point in found.others:
            print(wrap(f"another minimum: R² {share:.3g} at {in_words(point, 3)}", "", "  "))
        if out is not None:
            print(f"report: {out / 'index.html'}")
        if not solution.status.converged:
            print(f"fallline: {solution.status.name}: {solution.status.advice}", file=sys.stderr)
    return EXIT.get(solution.status.ending, NOT_CONVERGED)


def _read(text: str, table: Table, sigma: str | None) -> tuple[Formula, Formula]:
    """The two sides of the formula, of which the left one has columns only."""
    if sigma is not None:
        check_choice("--sigma", sigma, table.names)
    left, equals, right = text.partition("=")
    model = parse(right if equals else left)
    columns = ", ".join(table.names)
    if not set(model.names) & set(table.names):
        functions = ", ".join(FUNCTIONS)
        raise InputError(ARGUMENT, f"{text!r} without a column", f"one of {columns}, and functions such as {functions}")
    if set(model.names) <= set(table.names):
        raise InputError(ARGUMENT, f"{text!r} without a parameter", f"a name that is no column ({columns})")
    if equals:
        target = parse(left)
        for name in target.names:
            check_choice(f"{ARGUMENT}, left of '='", name, table.names)
        if target.names:
            return target, model
        raise InputError(ARGUMENT, f"{text!r} without a column left of '='", f"one of {columns}")
    unused = [name for name in table.names if name not in model.names and name != sigma]
    if not unused:
        raise InputError(ARGUMENT, f"{text!r}, which uses all columns ({columns})", "one that is left to be fitted")
    return parse("y" if "y" in unused else unused[0]), model


def _data(table: Table, left: Formula, model: Formula, sigma: str | None) -> Data:
    inputs = {name: table.numbers(name) for name in model.names if name in table.names}
    with np.errstate(all="ignore"):
        targets = np.asarray(left({name: table.numbers(name) for name in left.names}, np))
    if not np.isfinite(targets).all():
        line = table.rows[int(np.argmin(np.isfinite(targets)))][0]
        raise InputError(ARGUMENT, f"{left.text!r}, which is not finite in line {line}", "finite numbers to fit")
    errors = None if sigma is None else table.numbers(sigma)
    if errors is not None and not (errors > 0).all():
        row = int(np.argmin(errors > 0))
        got = f"{errors[row]:g} in column {sigma}, line {table.rows[row][0]}"
        raise InputError("--sigma", got, "standard errors above 0")
    return Data(inputs, targets, errors)


def _values(flag: str, items: Sequence[str], names: Sequence[str]) -> Point:
    """The numbers of `a=1,b=0.5`."""
    found = parse_settings(flag, [part for item in items for part in item.split(",")])
    for name, value in found.items():
        check_choice(flag, name, names)
        if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
            raise InputError(flag, f"{name}={value}", "a finite number")
    return {name: float(value) for name, value in found.items()}


def _parameters(found: Fit) -> dict[str, dict[str, Any]]:
    sure = found.solution.uncertainty
    errors = {} if sure is None else dict(zip(sure.names, sure.standard_errors.tolist(), strict=True))
    return {name: {"value": value, "standard error": errors.get(name)} for name, value in found.solution.x.items()}


def _rows(found: Fit) -> list[tuple[str, str]]:
    """Each parameter with its value and error in words."""
    if found.solution.uncertainty is None:
        return [(name, f"{value:.6g}") for name, value in found.solution.x.items()]
    lines = str(found.solution.uncertainty).splitlines()
    return [(name, said) for name, said in (line.split(maxsplit=1) for line in lines)]


def _search(found: Fit) -> str:
    """What is known of other fits."""
    names = list(found.solution.x)
    certificate = found.solution.certificate
    if (certificate and certificate.verdict is Verdict.GLOBAL_MINIMUM) or found.formula.linear(names) == names:
        return "No parameters fit better."
    if found.starts == 1:
        return "One start was tried: others may lead to a better fit."
    return f"{found.starts} starts were tried: {found.reached} led to a fit as good as this, none to a better one."


def _picture(found: Fit, target: str) -> Picture:
    """Over the formula's column; where it has several, over the fitted values."""
    data, fitted = found.data, found.at(found.data.inputs)
    if len(data.inputs) == 1:
        ((label, x),) = data.inputs.items()
        line = np.linspace(x.min(), x.max(), _POINTS)
        grid = {label: line}
    else:
        order = np.argsort(fitted)
        label, x, line = "fitted value", fitted, fitted[order]
        grid = {name: values[order] for name, values in data.inputs.items()}
    return Picture((label, target), x, data.targets, data.sigma, fitted, line, found.at(grid), found.band(grid))
