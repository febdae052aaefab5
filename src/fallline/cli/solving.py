"""`solve` and `resume`: run a solver, and continue a run that was interrupted."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json as json_format
import os
import sys
import warnings
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Annotated, Any, Literal

import jax
from cyclopts import Parameter
from jaxtyping import PyTree

from .._stored.options import upgrade_command
from ..core._atomic_write import write_atomically
from ..core.algorithms.solver import Solver
from ..core.checkpoints.checkpoint import Checkpoint, CheckpointError
from ..core.errors import InputError
from ..core.results.calls import DEFAULT_ORACLE_COSTS
from ..core.results.records import environment, matches_schema, write_json
from ..core.results.result import suppress_divergence_warnings
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running import loop
from ..core.running._interrupts import deferring_interrupts
from ..core.running.stopping import gradient_norm
from ..report import folder as reports
from ..report._staging import staged_folder
from ..report.outputs import write_outputs
from .app import (
    EXIT_CODES,
    NOT_CONVERGED,
    Flag,
    OptionFlags,
    SetFlags,
    TableReaderFlags,
    app,
    check_seed,
    format_command_line,
    print_file_readings,
    print_json,
    print_metrics,
    use_precision,
)
from .target import (
    CommandProblem,
    add_reader_options,
    choose_solver,
    confirm_foreign_code,
    find_problem,
    parse_settings,
    translate_optax_errors,
)

_CALL_FILE = "solve.json"  # in the folder of the checkpoints, for `resume`
_FORMAT_VERSION = 1
_CALL_FIELD_TYPES = {  # the fields of `_SolveCall` in that file
    "problem": str,
    "solver": (str, None),
    "set": [str],
    "option": [str],
    "steps": int,
    "tolerance": (int, float, None),
    "init": (str, None),
    "seed": (int, None),
    "precision": ("32", "64"),
    "out": (str, None),
}


@dataclasses.dataclass(frozen=True)
class _SolveCall:
    """The arguments of `solve` that determine its result, and the folder of its report."""

    problem: str
    solver: str | None
    set: tuple[str, ...]
    option: tuple[str, ...]
    steps: int
    tolerance: float | None
    init: str | None
    seed: int | None  # None stands for 0, except that a private solver then draws secret noise
    precision: str
    out: str | None


@app.command
def solve(
    problem: str,
    /,
    *,
    with_: Annotated[str | None, Parameter(name="--with")] = None,
    set_: SetFlags = (),
    data: Annotated[Path | None, Parameter(allow_leading_hyphen=True)] = None,
    option: OptionFlags = (),
    steps: int = 10_000,
    tolerance: float | None = None,
    init: Path | None = None,
    seed: int | None = None,
    precision: Literal["32", "64"] = "64",
    out: Path | None = None,
    checkpoint: Path | None = None,
    json: Flag = False,
    quiet: Flag = False,
    reader: TableReaderFlags = None,
) -> int:
    """Minimize a problem from its initial point.

    Parameters
    ----------
    problem
        A built-in problem, or `file.py:function` for your own function. The initial point is `x0` in the same file:
        an array, a pytree of arrays, or a function that draws one from a JAX random key.
    with_
        A method that `list` shows, or an optimizer of Optax: `adam`, `lbfgs`, … Some built-in problems have a default.
    set_
        NAME=VALUE, an option of the solver; repeat for more.
    data
        A file with your data, for a built-in problem with the option `data`; `-` reads a table from standard input.
    option
        NAME=VALUE, an option of a built-in problem; repeat for more.
    steps
        The step limit.
    tolerance
        Stop at this gradient norm; by default the solver decides, mostly at 1e-6.
    init
        A `.npz` or `.npy` file with the initial point.
    seed
        Seed for the initial point and for random methods; by default 0. A private method's noise is secret without it.
    precision
        Floating-point precision in bits.
    out
        A new folder for the report: the solution, a web page, figures, arrays, and the command that repeats the run.
    checkpoint
        A new folder where the run is saved every few seconds, for `fallline resume`.
    json
        Print the result as JSON.
    quiet
        Print nothing but errors.
    """
    check_seed(seed or 0)

    # `--option` configures the problem, and `--set` configures the solver. `--data` is short for `--option data=FILE`.
    problem_options = option
    if data is not None:
        is_piped = str(data) == "-" or data.is_fifo()
        if is_piped and checkpoint is not None:  # `resume` must read the data again, which a pipe does not allow
            raise InputError("--data", got=data, expected="a file, which `resume` can read again, with --checkpoint")
        problem_options = (*problem_options, f"data={data if is_piped else data.resolve()}")

    # `reader` collects the flags that say how to parse the data file. They become options of the problem too.
    problem_options = add_reader_options(problem_options, reader, problem)

    call = _SolveCall(
        problem=problem,
        solver=with_,
        set=set_,
        option=problem_options,
        steps=steps,
        tolerance=tolerance,
        init=None if init is None else str(init),
        seed=seed,
        precision=precision,
        out=None if out is None else str(out),
    )

    # Check the output folders before the run starts.
    if out is not None:
        reports.check_report_folder(out)
    if checkpoint is not None:
        if (checkpoint / _CALL_FILE).exists():
            expected = f"a new or an empty folder (fallline resume {checkpoint} continues the run that is there)"
            raise InputError("--checkpoint", got=checkpoint, expected=expected)
        reports.check_report_folder(checkpoint, "--checkpoint")
    return _run_call(call, checkpoint, json, quiet)


@app.command
def resume(
    folder: Path,
    /,
    *,
    steps: int | None = None,
    out: Path | None = None,
    trust: Flag = False,
    json: Flag = False,
    quiet: Flag = False,
) -> int:
    """Continue a run that was interrupted or killed. The result is the same as without the interruption.

    Parameters
    ----------
    folder
        The checkpoint folder that was given to `solve --checkpoint`.
    steps
        A new step limit, for a run that has reached its limit.
    out
        A new folder for the report, instead of the folder that was given to `solve --out`.
    trust
        Run a Python file that came with the folder without asking.
    json
        Print the result as JSON.
    quiet
        Print nothing but errors.
    """
    working_directory, call = _read_saved_call(folder)
    checkpoint_folder = folder.resolve()
    if not os.path.isdir(working_directory):
        raise InputError(
            "FOLDER", got=checkpoint_folder, expected=f"a run whose working directory still exists, {working_directory}"
        )

    # If the problem is a Python file that may come from somebody else, ask the user before running it.
    confirm_foreign_code(call.problem, checkpoint_folder / _CALL_FILE, working_directory, trust=trust)

    if out is not None:
        # A new report folder must be empty.
        reports.check_report_folder(out)
        call = dataclasses.replace(call, out=str(out.resolve()))
    elif call.out is not None:
        # The original report folder may already hold an earlier report, but only one of the run in this checkpoint.
        original_report_folder = working_directory / call.out
        call = dataclasses.replace(call, out=str(original_report_folder))
        reports.check_report_folder(original_report_folder, checkpoint=checkpoint_folder)
    if steps is not None:
        call = dataclasses.replace(call, steps=steps)

    with contextlib.chdir(working_directory):  # relative paths in the call refer to this folder
        return _run_call(call, checkpoint_folder, json, quiet)


def _read_saved_call(folder: Path) -> tuple[Path, _SolveCall]:
    """Read the command line that `solve` has saved in a checkpoint `folder`, as the JSON file `_CALL_FILE`.

    Return the working directory of that command, and its arguments. Raise `InputError` if the file cannot be read, and
    `CheckpointError` if it is damaged.
    """
    file = folder / _CALL_FILE
    expected = f"a folder with the {_CALL_FILE} that `fallline solve --checkpoint` wrote"
    damage_error = CheckpointError(f"FOLDER: {file} is damaged; expected {expected}")
    try:
        saved = json_format.loads(file.read_text("utf-8"))
    except OSError as error:
        raise InputError("FOLDER", got=folder, expected=f"{expected} ({error.strerror})") from None
    except (ValueError, RecursionError) as error:
        raise damage_error from error

    # `matches_schema` checks that a JSON object has these keys, with values of these types.
    if matches_schema(saved, {"format": int}) and saved["format"] != _FORMAT_VERSION:
        raise CheckpointError(
            f"FOLDER: {file} of format {saved['format']} cannot be read; expected format {_FORMAT_VERSION}"
        )
    if not matches_schema(saved, {"format": int, "folder": str, "call": _CALL_FIELD_TYPES}):
        raise damage_error

    working_directory = saved["folder"]
    call = _call_from_json(saved["call"])

    paths = (working_directory, call.problem, call.init, call.out)
    if any(path and "\0" in path for path in paths):  # no file system takes this character
        raise damage_error
    try:
        check_seed(call.seed or 0)
    except InputError as error:
        raise damage_error from error
    return Path(working_directory), call


def _call_from_json(saved_call: dict[str, Any]) -> _SolveCall:
    """Rebuild the arguments of `solve` from their JSON form."""
    fields: dict[str, Any] = {name: saved_call[name] for name in _CALL_FIELD_TYPES}

    # JSON has turned the repeated flags `--set` and `--option` from tuples into lists.
    fields |= {"set": tuple(fields["set"]), "option": tuple(fields["option"])}
    if fields["solver"] is not None:
        fields["solver"], fields["set"] = upgrade_command(fields["solver"], fields["set"])

    # Releases up to 0.10.0 stored the default seed as 0, which a private run must not take for the user's choice.
    if fields["seed"] == 0 and not saved_call.get("has_seed"):
        fields["seed"] = None
    return _SolveCall(**fields)


def _run_call(call: _SolveCall, checkpoint: Path | None, json: bool, quiet: bool) -> int:
    """Run the optimization that `call` describes, write and print its results, and return the exit code.

    `checkpoint` is the folder in which the run is saved. If the folder holds a saved run, that run continues.
    """
    use_precision(call.precision)
    target = find_problem(call.problem, parse_settings("--option", call.option))
    solver_options = parse_settings("--set", call.set)
    solver = _choose_solver(call, target, solver_options)
    if solver.is_private:
        _check_key_stays_out_of_report(call, checkpoint)
        target = target.without_views_of_data()
    elif call.seed is None:
        call = dataclasses.replace(call, seed=0)
    stopping_rule = (target.stop or "auto") if call.tolerance is None else gradient_norm(call.tolerance)

    # There are two ways to run. A built-in problem may bring its own routine, a driver, which chooses the start and the
    # solver. It is used only if the user has chosen neither. Otherwise the usual loop runs.
    leaves_choices_open = call.solver is None and call.init is None
    driver = target.driver if leaves_choices_open else None
    if driver is not None:
        start = None
        run_solver = driver
        if call.tolerance is None:
            stopping_rule = "auto"  # the driver also chooses when to stop
    else:
        draw_start = target.initial_point_function(call.init)
        start = draw_start(jax.random.key(call.seed or 0))
        run_solver = functools.partial(loop.run, target.problem, start, solver)

    if not (json or quiet):
        print_file_readings(target.read_summaries)
    progress = False if quiet else "auto"

    with _supervise_run(call, solver.name, checkpoint):
        raw_solution = run_solver(
            steps=call.steps, stop=stopping_rule, key=call.seed, checkpoint=checkpoint, progress=progress
        )

    # The problem may change the status, for example if the solution does not explain the data.
    solution = target.review_solution(raw_solution)

    # Report the solver under the user's name for it, or else under the name of the solver that has really run.
    solver_name = call.solver or (solver.name if driver is None else solution.status.solver)
    record = _describe_run(call, target, solution, {"name": solver_name, "options": solver_options}, checkpoint)
    if solver.is_private:
        record["private"] = {"success": solution.success, "warnings": list(solution.warnings)}

    # The total work is a weighted sum of the oracle calls. A problem may declare these weights as `prices`.
    oracle_costs = getattr(target.problem, "prices", DEFAULT_ORACLE_COSTS)
    if call.out is not None:
        initial_point = start if driver is None else _find_initial_point_of_driver(driver, call.seed or 0)
        draw_pictures = target.view
        pictures = {} if draw_pictures is None else draw_pictures(initial_point, solution.x)
        with staged_folder(Path(call.out)) as folder:
            record |= _write_outputs(folder, target, solution)
            reports.write_run(folder, solution, initial_point, record, pictures, oracle_costs)

    if json:
        print_json({**record, **reports.summarize_solution(solution, oracle_costs), **environment()})
    elif not quiet:
        _print_run(solution, record, call.out, checkpoint)
    if solver.is_private and solution.success:  # It ends when its budget is spent, and never by a tolerance.
        return 0
    return EXIT_CODES.get(solution.status.ending, NOT_CONVERGED)


def _check_key_stays_out_of_report(call: _SolveCall, checkpoint: Path | None) -> None:
    """Refuse to keep a private run's checkpoints, which hold its key, in the report that is meant to be shared."""
    if checkpoint and call.out and checkpoint.resolve().is_relative_to(Path(call.out).resolve()):
        expected = "a folder outside of --out: the checkpoints of a private run are as secret as its data"
        raise InputError("--checkpoint", got=checkpoint, expected=expected)


@contextlib.contextmanager
def _supervise_run(call: _SolveCall, solver_name: str, checkpoint: Path | None) -> Generator[None]:
    """Prepare a run for `fallline resume`, and adapt its errors, warnings and interrupts to the command line."""
    with (
        _restart_advice(checkpoint),
        _save_call_for_resume(checkpoint, call),
        translate_optax_errors(solver_name, call.set),
        suppress_divergence_warnings(),
        deferring_interrupts(may_raise=False),  # Ctrl-C ends the run with its result so far, not with an exception
    ):
        yield


@contextlib.contextmanager
def _restart_advice(checkpoint: Path | None) -> Generator[None]:
    """Add advice to the error about a damaged checkpoint, unless it names an older one to continue from."""
    try:
        yield
    except CheckpointError as error:
        assert checkpoint is not None
        if len(Checkpoint(checkpoint).files()) > 1:
            raise
        raise CheckpointError(f"{error}; remove it to start again from the beginning") from None


def _find_initial_point_of_driver(driver: Callable[..., Solution], seed: int) -> PyTree:
    """Return the initial point that a problem's driver chooses, by a run of no steps."""
    with warnings.catch_warnings(action="ignore"):  # the run itself has given them
        return driver(steps=0, key=seed, progress=False).x


def _describe_run(
    call: _SolveCall, target: CommandProblem, solution: Solution, solver: dict[str, Any], checkpoint: Path | None
) -> dict[str, Any]:
    """Return the JSON record of a run's arguments, with the problem's own metrics at the final point as "measure".

    `solver` has the solver's name and options. `target.describe_readings()` adds an account of the data files that were
    read.
    """
    return {
        "command": _format_command(call),
        "problem": target.describe_problem(),
        "solver": solver,
        "steps": call.steps,
        "tolerance": call.tolerance,
        "seed": call.seed,
        "precision": int(call.precision),
        "init": call.init,
        "checkpoint": None if checkpoint is None else str(checkpoint.resolve()),
        "measure": target.compute_metrics(solution.x),
        **target.describe_readings(),
    }


def _print_run(solution: Solution, record: dict[str, Any], report_folder: str | None, checkpoint: Path | None) -> None:
    """Print the solution and the files that were written, and on stderr what to do if it has not converged."""
    print(solution)
    print_metrics(record["measure"])
    if report_folder is not None:
        for file_name, description in record.get("outputs", {}).items():
            print(f"{description}: {Path(report_folder) / file_name}")
        print(f"report: {Path(report_folder) / 'index.html'}")
    if not (solution.success if "private" in record else solution.status.converged):
        print(f"fallline: {solution.status.name}: {_convergence_advice(solution, checkpoint)}", file=sys.stderr)


def _write_outputs(folder: Path, target: CommandProblem, solution: Solution) -> dict[str, Any]:
    """Write the files that hold the answer in the user's terms, and return the JSON entry that lists them."""
    outputs = target.outputs(solution.x)
    write_outputs(folder, outputs)
    return {"outputs": {name: output.description for name, output in outputs.items()}} if outputs else {}


def _choose_solver(call: _SolveCall, target: CommandProblem, chosen: dict[str, Any]) -> Solver:
    """The solver that the call names, or the problem's default."""
    if call.solver is not None:
        return choose_solver(call.solver, chosen, call.seed or 0)
    if target.solver is None:
        raise InputError("--with", got="nothing", expected=f"a method or an optimizer: {target.name} has no default")
    if chosen:
        raise InputError("--set", got=", ".join(chosen), expected="none without --with: they are options of a solver")
    return target.solver


@contextlib.contextmanager
def _save_call_for_resume(folder: Path | None, call: _SolveCall) -> Generator[None]:
    """Save `call` in the checkpoint folder, if there is one, so that `fallline resume` can repeat it.

    If the block raises an `InputError`, the call was unusable, and the file is put back as it was before.
    """
    if folder is None:
        yield
        return

    file = folder / _CALL_FILE
    previous_content = file.read_bytes() if file.exists() else None

    saved_call = {**dataclasses.asdict(call), "has_seed": call.seed is not None}
    try:
        write_json(file, {"format": _FORMAT_VERSION, "folder": str(Path.cwd()), "call": saved_call})
    except OSError as error:
        if previous_content is None:
            raise InputError("--checkpoint", got=folder, expected=f"a folder to write in ({error.strerror})") from None
        # The run can still continue from its checkpoint; `minimize` warns that no new ones are written.

    try:
        yield
    except InputError:
        with contextlib.suppress(OSError):  # the InputError is more important
            if previous_content is None:
                file.unlink()
            else:
                with write_atomically(file) as restored:
                    restored.write(previous_content)
        raise


def _format_command(call: _SolveCall) -> str:
    """Write the shell command that repeats this call, without its report."""
    flags = {
        "with": call.solver,
        "set": call.set,
        "option": call.option,
        "steps": call.steps,
        "tolerance": call.tolerance,
        "init": call.init,
        "seed": call.seed,
        "precision": call.precision,
    }
    return format_command_line("solve", call.problem, **flags)


def _convergence_advice(solution: Solution, checkpoint: Path | None) -> str:
    """Say what to do about a run that has not converged, including how to resume it if that can help."""
    advice = solution.status.advice
    if checkpoint is not None and solution.status.ending is Ending.INTERRUPTED:
        return f"{advice}; continue with: fallline resume {checkpoint}"
    if checkpoint is not None and solution.status.ending is Ending.STEP_LIMIT:
        return f"{advice}; continue with: fallline resume {checkpoint} --steps N"
    return advice
