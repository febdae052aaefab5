"""The report of a race: a page with a figure and a table, the curves as CSV, and everything as JSON."""

from __future__ import annotations

import csv
from pathlib import Path

import numpy as np

from ..core.results.records import environment, write_json
from ..solvers.race import Race, Row
from . import figures
from ._staging import writes_atomically
from .outputs import escape_spreadsheet_formula
from .page import JsonObject, Section, describe_environment, input_files_section, write_page

__all__ = ["row_as_json", "write_race"]

_FILE_DESCRIPTIONS = [
    ("race.json", "all of this as JSON"),
    ("curves.csv", "every record of every run: the calls that the solver made itself, their cost, and the value"),
    ("race.svg", "the picture"),
]


def row_as_json(row: Row) -> dict[str, object]:
    """Convert a row of a race's table to plain values."""
    return {**row._asdict(), "calls": row.calls.as_dict()}


@writes_atomically
def write_race(folder: Path, result: Race, record: JsonObject) -> None:
    """Write the report of a race between solvers into an empty folder: the page, a figure, the curves as CSV, and JSON.

    `record` is the JSON record of the race's settings (`problem`, `solvers`, `seeds`, `command`, …).
    """
    rows = result.table()
    _write_curves(folder / "curves.csv", result)
    write_json(folder / "race.json", {**record, "table": [row_as_json(row) for row in rows], **environment()})
    svg = figures.draw_race(result, record["problem"]["lower_bound"])
    (folder / "race.svg").write_text(svg, encoding="utf-8")

    write_page(
        folder / "index.html",
        title=f"{record['problem']['name']}: {', '.join(record['solvers'])} at equal cost",
        lead=_describe_winners(result, record["seeds"]),
        sections=[
            Section("Value against cost", figures=[(svg, _figure_caption(result, record["seeds"]))]),
            Section("Where they ended", grid=[result.columns, *(row.in_words() for row in rows)]),
            *input_files_section(record),
            _describe_settings(result, record),
            Section("Files", table=_FILE_DESCRIPTIONS),
            Section("To repeat it", code=record["command"]),
        ],
        footer=describe_environment(environment()),
    )


def _write_curves(path: Path, result: Race) -> None:
    """Write every record of every run as a line of CSV."""
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(["solver", "key", "step", *(f"calls.{oracle}" for oracle in result.oracles), "cost", "value"])
        for solver, curves in result.curves.items():
            label = escape_spreadsheet_formula(solver)
            for key, curve in zip(result.keys, curves, strict=False):
                calls = [curve.calls.get(oracle, np.zeros_like(curve.step)) for oracle in result.oracles]
                columns = [column.tolist() for column in (curve.step, *calls, curve.cost, curve.value)]
                writer.writerows([label, key, *record] for record in zip(*columns, strict=True))


def _describe_winners(result: Race, seeds: int) -> str:
    """Say in one sentence which solvers of a race have reached the lowest value."""
    rows = result.table()  # The best solver comes first.
    lowest = rows[0].value
    if np.isnan(lowest):
        return f"No solver reached a value within the cost {result.cost:g}."

    *other_winners, last_winner = [row.name for row in rows if row.value == lowest]
    subject = f"{', '.join(other_winners)} and {last_winner} are" if other_winners else f"{last_winner} is"
    sentence = f"{subject} lowest at the cost {result.cost:g}: {lowest:.6g}"
    if seeds > 1:
        sentence += f" in the median of {seeds} seeds"
    return f"Interrupted. {sentence}." if result.interrupted else f"{sentence}."


def _figure_caption(result: Race, seeds: int) -> str:
    subject = f"The {'last' if result.judges_end else 'lowest'} value reached within a cost"
    if seeds > 1:
        subject += f", the median of {seeds} seeds and a band from the lowest to the highest"
    return f"{subject}. A dot marks where a solver ended by itself. The cost counts only the solver's own oracle calls."


def _describe_settings(result: Race, record: JsonObject) -> Section:
    """Build the page's section on a race's settings: the problem, the solvers with their options, and the budget.

    `record` is the JSON record of the settings. Rows without a value are left out.
    """
    problem = record["problem"]
    rows = [("problem", problem["description"]), ("what is known", problem["answer"])]
    rows += [(f"problem: {name}", str(value)) for name, value in problem["options"].items()]

    for label, solver in record["solvers"].items():
        description = ", ".join(f"{name} {value}" for name, value in solver["options"].items()) or "default options"
        if solver["name"] != label:
            description = f"{solver['name']}: {description}"
        rows.append((f"solver: {label}", description))

    # The price of an oracle (value, gradient, …) is what one call counts toward the budget `result.cost`.
    prices = [f"{oracle} {result.weights[oracle]:g}" for oracle in result.oracles]
    if result.minibatch_share != 1:
        prices.append(f"a minibatch times its fraction of the data, {result.minibatch_share:.4g}")
    rows += [
        ("prices", ", ".join(prices)),
        ("cost", f"{result.cost:g}"),
        ("seeds", str(record["seeds"])),
        ("init", record["init"]),
        ("precision", f"{record['precision']} bits"),
    ]
    return Section("What was run", table=[(name, value) for name, value in rows if value])
