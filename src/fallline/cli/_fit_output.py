"""Show the fit of one data set: as text, as JSON, and as a report."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from ..core.results.certificate import Verdict
from ..core.results.records import environment, format_metrics
from ..data.reading import escape_control_characters
from ..fitting.formula import Formula
from ..fitting.result import Fit
from ..problems.instance import OutputFile, OutputTable
from ..report.fit import FitPlot, choose_curve_points, write_fit
from ._fit_one import Bounds, FitData, confidence_half_width, other_minima
from .app import EXIT_CODES, NOT_CONVERGED, print_file_readings, print_json, wrap_text

if TYPE_CHECKING:
    from .fit_data import FitColumns

__all__ = ["NamedColumns", "SingleFit", "as_sheet", "show_fit"]

_MAX_CURVE_POINTS = 500  # more would not show in a figure

NamedColumns = list[tuple[str, np.ndarray | list[str]]]  # not a dictionary, since two columns may have the same name


class SingleFit(NamedTuple):
    """The `result` of fitting the equation `left_side` = `model` to `data`, taken from these `columns` of a table."""

    result: Fit
    left_side: Formula
    model: Formula
    data: FitData
    columns: FitColumns
    bounds: Bounds
    loss: str | None


def show_fit(fit: SingleFit, heading: Mapping[str, str], report_folder: Path | None, *, json: bool, quiet: bool) -> int:
    """Write the report, print the fit, and return the exit code. `heading` has command and formula."""
    about = {**heading, **_as_json(fit)}
    if report_folder is not None:
        picture = _make_picture(fit)
        outputs = _make_outputs(fit)
        write_fit(report_folder, about, picture, _format_parameters(fit.result), _describe_search(fit), outputs)

    if json:
        print_json(about)
    elif not quiet:
        _print_fit(fit, about, report_folder)
    return EXIT_CODES.get(fit.result.solution.status.ending, NOT_CONVERGED)


def as_sheet(columns: NamedColumns) -> OutputTable:
    """Turn pairs of a heading and a column into a table for a CSV file."""
    return OutputTable([heading for heading, _ in columns], [values for _, values in columns])


def _as_json(fit: SingleFit) -> dict[str, Any]:
    """Return the JSON record of a fit, which `--json` prints and the report stores."""
    result = fit.result
    solution = result.solution
    row_count = len(fit.data.targets)

    # A fixed parameter has equal bounds.
    free_parameter_count = sum(lower < upper for lower, upper in fit.bounds.values())

    # The certificate says what kind of point was reached. Without one, only the status of the run is known.
    verdict = solution.status if solution.certificate is None else solution.certificate.verdict
    record: dict[str, Any] = {
        "rows": row_count,
        "degrees of freedom": row_count - free_parameter_count,
        "status": solution.status.name,
        "verdict": str(verdict),
        "parameters": _values_and_errors(result),
        "measures": solution.measures,  # the goodness of fit, such as R² and χ²
    }

    # Only a robust loss has a scale.
    if result.loss_scale is not None:
        record["loss scale"] = result.loss_scale

    # With `--prove`: whether global optimality was proved, and the proved lower bound on χ².
    if solution.proof is not None:
        record["proved"] = solution.proof.is_complete
        record["least χ²"] = solution.lower_bound

    versions_and_device = environment()
    return {
        **record,
        "warnings": list(solution.warnings),
        "starts": {"tried": result.search.tried, "ended here": result.search.reached},
        "other minima": [{"R²": r2, "parameters": point} for r2, point in other_minima(result)],
        "read": [fit.columns.read_summary.as_json_dict()],
        **versions_and_device,
    }


def _print_fit(fit: SingleFit, record: Mapping[str, Any], report_folder: Path | None) -> None:
    """Print the data that were read, the solution, and any other local minima.

    If the fit has not converged, advice goes to stderr.
    """
    solution = fit.result.solution
    print_file_readings([fit.columns.read_summary])
    title = f"{record['formula']}, {record['rows']} rows, {record['degrees of freedom']} degrees of freedom"
    print(escape_control_characters(title))
    if fit.result.loss_scale is not None:
        print(f"{fit.loss} loss of scale {fit.result.loss_scale:.3g} (--loss-scale)")

    print(solution)
    if solution.uncertainty is None:  # with standard errors, `print(solution)` lists the parameters itself
        print("\n".join(f"  {name}  {value}" for name, value in _format_parameters(fit.result)))

    print(_describe_search(fit))
    for minimum in record["other minima"]:
        parameter_text = format_metrics(minimum["parameters"], digits=3)  # formats any named numbers: "a 1.23, b 4.56"
        line = f"another minimum: R² {minimum['R²']:.3g} at {parameter_text}"
        print(wrap_text(line, first_indent="", later_indent="  "))
    if report_folder is not None:
        print(f"report: {report_folder / 'index.html'}")
    if not solution.status.converged:
        print(f"fallline: {solution.status.name}: {solution.status.advice}", file=sys.stderr)


def _values_and_errors(result: Fit) -> dict[str, dict[str, float | None]]:
    """Return each parameter's value and standard error. The error is None if it is unknown."""
    uncertainty = result.solution.uncertainty
    errors = {}
    if uncertainty is not None:
        errors = dict(zip(uncertainty.names, uncertainty.standard_errors.tolist(), strict=True))
    return {name: {"value": value, "standard error": errors.get(name)} for name, value in result.solution.x.items()}


def _format_parameters(result: Fit) -> list[tuple[str, str]]:
    """Return each parameter's name, with its value and error as text."""
    uncertainty = result.solution.uncertainty
    if uncertainty is None:
        return [(name, f"{value:.6g}") for name, value in result.solution.x.items()]
    return list(zip(uncertainty.names, uncertainty.in_words(), strict=True))


def _describe_search(fit: SingleFit) -> str:
    """Say in a sentence whether other parameters may fit better."""
    solution = fit.result.solution
    if solution.proof is not None and solution.proof.is_complete:
        return "It is proved that no parameters within the bounds fit better."

    names = list(solution.x)
    is_global_minimum = solution.certificate and solution.certificate.verdict is Verdict.GLOBAL_MINIMUM

    # The problem is convex if the model is linear in all parameters, and the loss is no robust one, which has a scale.
    is_convex = fit.model.find_linear_names(names) == names and fit.result.loss_scale is None
    if is_global_minimum or (is_convex and solution.success):
        return "No parameters fit better."

    # Without a guarantee, report how many starts of the multistart search agreed.
    search = fit.result.search
    if search.tried == 1:
        return "One start was tried: others may lead to a better fit."
    return f"{search.tried} starts were tried: {search.reached} led to a fit as good as this, none to a better one."


def _make_picture(fit: SingleFit) -> FitPlot:
    """Prepare the plot of the data and the fitted curve.

    The horizontal axis shows the model's input if there is exactly one input, and otherwise the fitted values.
    """
    result = fit.result
    data = fit.data
    fitted = result.predict(data.inputs)

    if len(data.inputs) == 1:
        ((name, x),) = data.inputs.items()
        x_label = fit.columns.labels.get(name, name)
        curve_x = choose_curve_points(x)
        curve_inputs = {name: curve_x}
        model_terms = result.predict(curve_inputs, components=True)
    else:
        x = fitted
        x_label = "fitted value"

        # Draw the curve through a subset of the rows, evenly spaced in the order of their fitted values.
        evenly_spaced_ranks = np.linspace(0, len(fitted) - 1, min(len(fitted), _MAX_CURVE_POINTS)).astype(int)
        curve_rows = np.argsort(fitted)[evenly_spaced_ranks]
        curve_x = fitted[curve_rows]
        curve_inputs = {name: values[curve_rows] for name, values in data.inputs.items()}
        model_terms = {}

    # The syntax tree of the left side is a string for a plain column, but not for an expression such as log(y).
    y_label = fit.columns.labels[fit.left_side.tree] if isinstance(fit.left_side.tree, str) else fit.left_side.text
    return FitPlot(
        axis_labels=(x_label, y_label),
        x=x,
        targets=data.targets,
        sigma=data.sigma,
        fitted=fitted,
        curve_x=curve_x,
        curve_y=result.predict(curve_inputs),
        band_half_width=confidence_half_width(result, curve_inputs),
        terms=model_terms,
    )


def _make_outputs(fit: SingleFit) -> dict[str, OutputFile]:
    """Build the report's two CSV files, by file name: the parameters, and the data rows with their fitted values.

    Each table is first collected as a list of (heading, column) pairs.
    """
    estimates = _values_and_errors(fit.result)
    parameter_table: NamedColumns = [("parameter", list(estimates))]
    for key in ("value", "standard error"):
        parameter_table.append((key, np.array([estimate[key] for estimate in estimates.values()], float)))

    columns = fit.columns
    row_table: NamedColumns = [("line", columns.line_numbers), *columns.dates.items()]
    row_table += [(columns.labels[name], values) for name, values in columns.values.items()]

    # If the left side is an expression such as log(y), and not a plain column name, add its values too.
    if not isinstance(fit.left_side.tree, str):
        row_table.append((fit.left_side.text, columns.targets))

    fitted = fit.result.predict(fit.data.inputs)
    row_table += [("fitted", fitted), ("residual", columns.targets - fitted)]
    band_half_width = confidence_half_width(fit.result, fit.data.inputs)
    if band_half_width is not None:
        row_table += [("lower 95%", fitted - band_half_width), ("upper 95%", fitted + band_half_width)]
    return {
        "parameters.csv": OutputFile("the parameters with their standard errors", as_sheet(parameter_table)),
        "fitted.csv": OutputFile(
            "each row with its fitted value, its residual and the confidence band", as_sheet(row_table)
        ),
    }
