"""Every tool of the catalog against the tool that is commonly used for its job.

    python -m benchmarks.core.everyday_tools [--again] [tool ...]            # errors; the machine may be busy
    python -m benchmarks.core.everyday_tools --times [--again] [tool ...]    # times; nothing else may run
    python -m benchmarks.core.everyday_tools --data development [tool ...]   # only prints

Each side runs all its repetitions in a new process on one core. Times are CPU seconds of the whole first call, with
compiling, without imports and loading data. The errors of a job that trains for equal time depend on the clock, so
`--times` measures them too, and nothing else does. Each result is recorded at once, and a job that has one is left out
unless `--again` is given.

The new data decide the standings. Tune on the development data only.
"""

from __future__ import annotations

import argparse
import functools
import json
import math
import statistics
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NotRequired, TypedDict

import fallline
from benchmarks.jobs.registry import Job, Sides, load_jobs
from benchmarks.jobs.running import (
    OURS,
    PEER,
    Measurement,
    import_modules,
    measure_side,
    read_tables,
    run_in_fork,
    use_one_core,
)
from benchmarks.recording import RESULTS, record
from fallline.claims._standing import STANDINGS, TIME_RATIO, Row, judge, round_time, summarize, summarize_suites

DECIDING = "jobs that decide"
PAPER_FORMS = "the same jobs with `paper=True`"
LIMITS = "jobs outside the paper's scope"
RUNS = "runs: all jobs"


class Errors(TypedDict):
    """The errors of both sides for these seeds. None stands for no answer."""

    seeds: list[int]
    ours: list[float | None]
    peer: list[float | None]
    version: str


class Times(TypedDict):
    """The CPU seconds of both sides' first calls."""

    ours: float
    peer: float
    version: str


class Runs(TypedDict):
    """What is recorded of a job. The tables and the standings are derived from it."""

    errors: NotRequired[Errors]
    times: NotRequired[Times]


def run_job(job: Job, make_sides: Callable[[int], Sides], seeds: Sequence[int]) -> tuple[Errors, Times]:
    """Measure both sides of a job. `make_sides` takes a seed."""
    import_modules(job)
    repetitions = [functools.partial(make_sides, seed) for seed in seeds]
    ours = measure_side(repetitions, OURS, job.max_seconds)
    peer = measure_side(repetitions, PEER, job.max_seconds)

    def list_errors(calls: list[Measurement]) -> list[float | None]:
        return [call.error if math.isfinite(call.error) else None for call in calls]

    errors = Errors(seeds=list(seeds), ours=list_errors(ours), peer=list_errors(peer), version=fallline.__version__)
    return errors, Times(ours=ours[0].seconds, peer=peer[0].seconds, version=fallline.__version__)


def count_decimals(value: float, digits: int) -> int:
    """Return the decimal places that give a number so many significant digits. They are negative for a large one."""
    return digits - 1 - math.floor(math.log10(abs(value))) if value else 0


def format_rounded(value: float, decimals: int, standard_error: float | None, sign: str = "") -> str:
    """Write a number with at most so many decimal places, and with none that its standard error leaves open."""
    if standard_error:
        # The standard error keeps one digit, or two if the first is 1, where rounding could change it by a third.
        decimals = min(decimals, count_decimals(standard_error / 2, 1))
    return f"{round(value, decimals):{sign}z,.{max(decimals, 0)}f}"


def describe_errors(errors: Errors) -> Row:
    """Return the cells of a row that compare the errors."""
    ours, peer = ([math.nan if error is None else error for error in side] for side in (errors["ours"], errors["peer"]))

    # A peer that runs out of time now and then is slow, which says nothing about the quality of its answers.
    answered = [run for run, error in enumerate(peer) if math.isfinite(error)]
    if answered:
        ours = [ours[run] for run in answered]
        peer = [peer[run] for run in answered]
    quality, difference, standard_error = judge(ours, peer)

    def format_mean(side: list[float]) -> str:
        mean = statistics.fmean(side)
        return "no answer" if math.isnan(mean) else format_rounded(mean, count_decimals(mean, 3), standard_error)

    difference_cell = ""
    if standard_error is not None:
        # Beyond the fourth digit of the errors, a difference is far below the 1% that counts.
        decimals = count_decimals(statistics.fmean(peer), 4)
        difference_cell = format_rounded(difference, decimals, standard_error, sign="+")
        if round(standard_error, decimals):  # an error below the last digit would be shown as 0
            difference_cell += f" ± {format_rounded(standard_error, decimals, standard_error)}"

    return {
        "runs": len(ours),
        "fallline": format_mean(ours),
        "its error": format_mean(peer),
        "difference": difference_cell,
        "quality": quality,
    }


def make_row(job: Job, errors: Errors, times: Times | None) -> Row:
    """Return a job's row of the table."""
    row = {"call": job.measured_call, "error": job.measure, "peer": job.peer, **describe_errors(errors)}
    if times is None:
        return row | {"CPU s": "", TIME_RATIO: "not recorded"}
    return row | {"CPU s": round_time(times["ours"]), TIME_RATIO: round_time(times["ours"] / times["peer"])}


def get_heading(job: Job) -> str:
    form = ", paper's form" if job.is_paper_form else ""
    return f"{job.tool}, {job.task}: {job.new[0]}{form}"


def load_both_forms(tools: list[str]) -> list[Job]:
    """Return the jobs of these tools as `load_jobs` does, followed by their paper forms."""
    jobs = load_jobs(tools)
    return jobs + [job.in_paper_form() for job in jobs if job.has_paper_form]


def choose_table(job: Job) -> str:
    if job.is_limit:
        return LIMITS
    return PAPER_FORMS if job.is_paper_form else DECIDING


def read_runs() -> dict[str, Runs]:
    return read_tables("everyday_tools").get(RUNS, {})


def has_errors(job: Job, recorded: Runs) -> bool:
    return "errors" in recorded and recorded["errors"]["seeds"] == job.seeds


def save(runs: dict[str, Runs]) -> None:
    """Write the runs of the present jobs, their tables, and the standings that the package carries."""
    jobs = {get_heading(job): job for job in load_both_forms([])}
    runs = {heading: runs[heading] for heading in sorted(runs) if heading in jobs}

    tables: dict[str, dict[str, Row]] = {DECIDING: {}, PAPER_FORMS: {}, LIMITS: {}}
    for heading, of_job in runs.items():
        job = jobs[heading]
        if has_errors(job, of_job):
            tables[choose_table(job)][heading] = make_row(job, of_job["errors"], of_job.get("times"))
    for title, rows in (tables | {RUNS: runs}).items():
        record(title, rows)

    standings = summarize(tables[DECIDING]) | summarize(tables[PAPER_FORMS], paper=True)
    standings |= summarize_suites(RESULTS / "suites")
    fields = {tool: standing._asdict() for tool, standing in standings.items()}
    Path(str(STANDINGS)).write_text(json.dumps(fields, indent=1, ensure_ascii=False) + "\n", "utf-8")


def record_job(job: Job, *, is_timed: bool, again: bool) -> None:
    """Measure and record what is missing of a job's errors, or with `is_timed` what needs an idle machine."""
    heading = get_heading(job)
    recorded = read_runs().get(heading, Runs())
    measures_errors = is_timed == job.depends_on_clock and (again or not has_errors(job, recorded))
    measures_times = is_timed and (again or measures_errors or "times" not in recorded)
    if not (measures_errors or measures_times):
        return

    errors, times = run_job(job, functools.partial(job.new[1], 1), job.seeds if measures_errors else job.seeds[:1])
    if measures_errors:
        recorded["errors"] = errors
        print(heading, *describe_errors(errors).values(), sep=" | ", flush=True)
    if measures_times:
        recorded["times"] = times
        print(f"{heading} | {times['ours']:.3g} s against {times['peer']:.3g} s", flush=True)
    run_in_fork(save, read_runs() | {heading: recorded})


def try_job(job: Job) -> None:
    """Print how a job goes on its development data."""
    data_name, make_sides = job.development
    errors, times = run_job(job, make_sides, job.seeds)
    seconds = f"{times['ours']:.3g} s against {times['peer']:.3g} s"
    print(
        f"{job.measured_call}, {job.task}: {data_name}",
        *describe_errors(errors).values(),
        seconds,
        sep=" | ",
        flush=True,
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tools", nargs="*", help="as `fallline list` names them, or 'tool, task'; by default all")
    parser.add_argument("--again", action="store_true", help="replace recorded results")
    parser.add_argument("--times", action="store_true", help="measure times, and errors that depend on the clock")
    parser.add_argument("--tables", action="store_true", help="run nothing; derive the tables and the standings again")
    parser.add_argument("--data", choices=("new", "development"), default="new")
    options = parser.parse_args()
    use_one_core()

    if options.tables:
        save(read_runs())
        return 0

    has_failed = False
    for job in load_both_forms(options.tools):
        try:
            if options.data == "new":
                record_job(job, is_timed=options.times, again=options.again)
            else:
                try_job(job)
        except (ImportError, ChildProcessError) as error:
            print(f"{job.tool}, {job.task}: not measured, {error}", flush=True)
            has_failed = True
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
