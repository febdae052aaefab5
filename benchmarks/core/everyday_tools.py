"""Every tool of the catalog against the tool that is commonly used for its job.

    python -m benchmarks.core.everyday_tools [--again] [--data development] [tool ...]

Each side runs in a new process on one core. Times are CPU seconds of the whole first call, with compiling, without
imports and loading data. Each result is recorded at once, and a job that has one is left out unless `--again` is given.

The new data decide the standings. Tune on the development data only; their results are printed and not recorded.
"""

from __future__ import annotations

import argparse
import functools
import json
import math
import sys
from collections.abc import Callable
from pathlib import Path

import fallline
from benchmarks.jobs.registry import Job, Sides, load_jobs
from benchmarks.jobs.running import (
    OURS,
    PEER,
    drop_deleted_jobs,
    import_modules,
    measure_side,
    read_tables,
    run_in_fork,
    use_one_core,
)
from benchmarks.recording import RESULTS, record
from fallline.claims._standing import STANDINGS, Row, judge, summarize, summarize_suites

MAX_SECONDS = 120.0
DECIDING = "jobs that decide"
LIMITS = "jobs outside the paper's scope"


def run_job(job: Job, make_sides: Callable[[], Sides]) -> Row:
    """Measure both sides of a job, and return its row of the table."""
    import_modules(job)
    ours = measure_side(make_sides, OURS, MAX_SECONDS)
    peer = measure_side(make_sides, PEER, MAX_SECONDS)

    standard_error = 0.0
    if job.test_size is not None:
        standard_error = math.sqrt(peer.error * (1 - peer.error) / job.test_size)

    return {
        "error": job.measure,
        "fallline": ours.error if math.isfinite(ours.error) else "no answer",
        "peer": job.peer,
        "its error": peer.error if math.isfinite(peer.error) else "no answer",
        "CPU s": ours.seconds,
        "its CPU s": peer.seconds,
        "time / peer's": ours.seconds / peer.seconds,
        "verdict": judge(ours.error, ours.seconds, peer.error, peer.seconds, standard_error),
        "version": fallline.__version__,
    }


def save(tables: dict[str, dict[str, Row]]) -> None:
    """Write the results, and the standings that the package carries."""
    tables = {title: dict(sorted(rows.items())) for title, rows in tables.items()}
    for title, rows in tables.items():
        record(title, rows)
    save_standings(tables[DECIDING])


def save_standings(rows: dict[str, Row]) -> None:
    """Write the standings that follow from these jobs and from the recorded suites."""
    standings = json.dumps(summarize(rows) | summarize_suites(RESULTS / "suites"), indent=1, ensure_ascii=False)
    Path(str(STANDINGS)).write_text(standings + "\n", "utf-8")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tools", nargs="*", help="as `fallline list` names them, or 'tool, task'; by default all")
    parser.add_argument("--again", action="store_true", help="replace recorded results")
    parser.add_argument("--data", choices=("new", "development"), default="new")
    options = parser.parse_args()
    use_one_core()

    drop_deleted_jobs("everyday_tools")
    recorded = read_tables("everyday_tools")
    tables = {title: recorded.get(title, {}) for title in (DECIDING, LIMITS)}
    save_standings(tables[DECIDING])
    has_failed = False
    for job in load_jobs(options.tools):
        is_new = options.data == "new"
        data_name, make_sides = job.new if is_new else job.development
        heading = f"{job.tool}, {job.task}: {data_name}"
        rows = tables[LIMITS if job.is_limit else DECIDING]
        if is_new and heading in rows and not options.again:
            continue

        try:
            row = run_job(job, functools.partial(make_sides, 1) if is_new else make_sides)
        except (ImportError, ChildProcessError) as error:
            print(f"{heading}: not measured, {error}", flush=True)
            has_failed = True
            continue

        cells = [f"{cell:.4g}" if isinstance(cell, float) else cell for cell in row.values()]
        print(heading, *cells, sep=" | ", flush=True)
        if is_new:
            rows[heading] = row
            run_in_fork(save, tables)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
