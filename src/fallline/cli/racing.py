"""`race`: compare several solvers on one problem, at equal cost."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from cyclopts import Parameter

from ..core.algorithms.solver import Solver
from ..core.errors import InputError, check_choice, check_count
from ..core.results.records import environment
from ..core.results.status import Ending
from ..core.running._interrupts import deferring_interrupts
from ..report import folder as reports
from ..report.race import row_as_json, write_race
from ..solvers.race import Race
from ..solvers.race import race as run_race
from .app import (
    DIVERGED,
    INTERRUPTED,
    Flag,
    OptionFlags,
    SetFlags,
    TableReaderFlags,
    app,
    format_command_line,
    print_file_readings,
    print_json,
    use_precision,
)
from .target import add_reader_options, choose_solver, find_problem, parse_settings, translate_optax_errors

_DEFAULT_SEEDS = 3

WeightFlags = Annotated[tuple[str, ...], Parameter(name="--weights", consume_multiple=False, negative=())]


@app.command
def race(
    problem: str,
    /,
    *,
    with_: Annotated[str, Parameter(name="--with")],
    set_: SetFlags = (),
    option: OptionFlags = (),
    cost: float = 1000.0,
    weights: WeightFlags = (),
    seeds: int | None = None,
    init: Path | None = None,
    precision: Literal["32", "64"] = "64",
    out: Path | None = None,
    json: Flag = False,
    quiet: Flag = False,
    reader: TableReaderFlags = None,
) -> int:
    """Benchmark several solvers from the same initial points, with the same budget of function evaluations.

    Parameters
    ----------
    problem
        A built-in problem, or `file.py:function`, as for `solve`.
    with_
        Solvers as for `solve`, separated by commas. LABEL=SOLVER gives one another name, so that it can run twice:
        `slow=adam,fast=adam`.
    set_
        SOLVER.NAME=VALUE, an option of that solver; repeat for more.
    option
        NAME=VALUE, an option of a built-in problem; repeat for more.
    cost
        The budget of each run, in gradient evaluations.
    weights
        ORACLE=WEIGHT, the cost of a call; repeat for more. By default gradient=1, value=0.5, hvp=2, and minibatch=1
        times its fraction of the data.
    seeds
        The number of seeds (0, 1, 2, …) with which each solver runs, for initial points and random methods; by
        default 3. A private solver needs this option.
    init
        A `.npz` or `.npy` file with the initial point of all runs.
    precision
        Floating-point precision in bits.
    out
        A new folder for the report: page, figure, table, curves, and the command that repeats the race.
    json
        Print the table as JSON.
    quiet
        Print nothing but errors.
    """
    use_precision(precision)
    option = add_reader_options(option, reader, problem)
    target = find_problem(problem, parse_settings("--option", option))
    solver_names = _parse_solver_labels(with_)
    solver_options = _parse_solver_options(solver_names, set_)
    solvers: dict[str, Solver] = {
        label: choose_solver(name, solver_options[label], 0) for label, name in solver_names.items()
    }
    if seeds is None and any(solver.is_private for solver in solvers.values()):
        expected = "a number, to benchmark a private solver on public data: a race shows its seeds and exact losses"
        raise InputError("--seeds", got="nothing", expected=expected)
    seeds = _DEFAULT_SEEDS if seeds is None else seeds
    check_count("--seeds", seeds, 1)
    starts = target.initial_point_function(None if init is None else str(init))
    if out is not None:
        reports.check_report_folder(out)

    with translate_optax_errors(with_, set_), deferring_interrupts(may_raise=False):
        result = run_race(
            target.problem,
            starts,
            solvers,
            cost=cost,
            weights=parse_settings("--weights", weights),
            keys=range(seeds),
            progress=False if quiet else "auto",
        )

    flags = {"with": with_, "set": set_, "option": option, "cost": f"{cost:.17g}", "weights": weights}
    about = {
        "command": format_command_line("race", problem, **flags, seeds=seeds, init=init, precision=precision),
        "problem": target.describe_problem(),
        "solvers": {label: {"name": name, "options": solver_options[label]} for label, name in solver_names.items()},
        "cost": cost,
        "weights": dict(result.weights),
        "minibatch_share": result.minibatch_share,
        "seeds": seeds,
        "precision": int(precision),
        "init": None if init is None else str(init),
        "interrupted": result.interrupted,
        **target.describe_readings(),
    }
    if out is not None:
        write_race(out, result, about)

    if json:
        print_json({**about, "table": [row_as_json(row) for row in result.table()], **environment()})
    elif not quiet:
        print_file_readings(target.read_summaries)
        print(str(result).partition("\n\npaired differences")[0])  # Scripts may take every further line for a solver.
        if out is not None:
            print(f"report: {out / 'index.html'}")
        if result.interrupted:
            print("fallline: interrupted: stopped by the user; the table has the runs so far", file=sys.stderr)
    return _exit_code(result)


def _parse_solver_labels(with_: str) -> dict[str, str]:
    """Parse `--with`, such as `slow=adam,lbfgs`, into the names of solvers by label. A label defaults to the name."""
    solver_names: dict[str, str] = {}
    for item in with_.split(","):
        label, equals, name = (part.strip() for part in item.partition("="))
        name = name if equals else label
        if not label or not name or "." in label:
            raise InputError(
                "--with", got=repr(with_), expected="solvers separated by commas, each SOLVER or LABEL=SOLVER"
            )
        if label in solver_names:
            raise InputError(
                "--with", got=f"{label} twice", expected="each label once: write LABEL=SOLVER for another one"
            )

        solver_names[label] = name
    return solver_names


def _parse_solver_options(solver_names: Mapping[str, str], set_: tuple[str, ...]) -> dict[str, dict[str, Any]]:
    """Parse the items `LABEL.NAME=VALUE` of `--set` into the options of each solver, by its label."""
    solver_options: dict[str, dict[str, Any]] = {label: {} for label in solver_names}
    labels = {label.replace("-", "_"): label for label in solver_names}  # as `parse_settings` spells them
    for key, value in parse_settings("--set", set_).items():
        label, dot, name = key.partition(".")
        if not dot or not name:
            raise InputError("--set", got=repr(key), expected="SOLVER.NAME=VALUE")
        check_choice("--set", label, labels)
        solver_options[labels[label]][name] = value
    return solver_options


def _exit_code(result: Race) -> int:
    """Return the exit code of a race, which has failed only if it was interrupted or all runs have diverged."""
    if result.interrupted:
        return INTERRUPTED
    endings = {run.status.ending for runs in result.solutions.values() for run in runs}
    return DIVERGED if endings == {Ending.DIVERGED} else 0
