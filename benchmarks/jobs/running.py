"""Run one side of a job in a new process on one core, and measure its error, time and memory."""

from __future__ import annotations

import contextlib
import importlib
import io
import json
import math
import multiprocessing
import os
import resource
import signal
import time
import warnings
from collections.abc import Callable, MutableSequence
from typing import NamedTuple

import jax
from threadpoolctl import threadpool_limits

from benchmarks.jobs.registry import Job, Sides, load_jobs
from benchmarks.recording import RESULTS
from fallline.claims.registry import catalog

OURS = 0
PEER = 1

# Loading the data and computing the error count toward the time that a process may live, but not toward its limit.
_WALL_TIME_FACTOR = 5

_MIN_SECONDS = 0.001  # the resolution of the process's clock while its timer runs


class Measurement(NamedTuple):
    """One call. `seconds` are CPU seconds, and `megabytes` is the peak of the process. NaN stands for no answer."""

    error: float
    seconds: float
    megabytes: float


def use_one_core() -> None:
    """Restrict this process and its children to one core."""
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})


def read_tables(name: str) -> dict[str, dict[str, dict[str, str | float]]]:
    """Return the recorded tables of a benchmark in `benchmarks.core`, or none."""
    file = RESULTS / "core" / f"{name}.json"
    return json.loads(file.read_text("utf-8"))["tables"] if file.exists() else {}


def drop_deleted_jobs(name: str) -> None:
    """Remove the recorded rows of jobs that no longer exist, and keep the date and the hardware of the others."""
    file = RESULTS / "core" / f"{name}.json"
    if not file.exists():
        return
    content = json.loads(file.read_text("utf-8"))
    jobs = {f"{job.tool}, {job.task}" for job in load_jobs([])}
    for title, rows in content["tables"].items():
        content["tables"][title] = {heading: row for heading, row in rows.items() if heading.partition(":")[0] in jobs}
    file.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n", "utf-8")


def import_modules(job: Job) -> None:
    """Load what a job's sides import, so that their times do not include it."""
    common = ["pandas", "fallline.core.results.records", "fallline.solvers.minimize"]
    for module in [*common, f"fallline.{catalog()[job.tool].room}", *job.imports.split()]:
        importlib.import_module(module)


def run_in_fork(function: Callable[..., None], *arguments: object, timeout: float = 600) -> None:
    """Call a function in a fork of this process, which shares the imports, but no compiled code.

    The fork would hang if this process had started JAX's threads.
    """
    process = multiprocessing.get_context("fork").Process(target=function, args=arguments, daemon=True)
    process.start()
    process.join(timeout)
    process.kill()
    if process.exitcode not in (0, -signal.SIGPROF):
        raise ChildProcessError(f"its process ended with the code {process.exitcode}")


def measure_side(make_sides: Callable[[], Sides], side: int, max_seconds: float) -> Measurement:
    """Measure the whole first call of `OURS` or the `PEER`, which is ended after `max_seconds` of CPU time."""
    figures = multiprocessing.RawArray("d", Measurement(error=math.nan, seconds=max_seconds, megabytes=math.nan))
    run_in_fork(_measure_here, make_sides, side, max_seconds, figures, timeout=_WALL_TIME_FACTOR * max_seconds)
    return Measurement(*figures)


def _measure_here(
    make_sides: Callable[[], Sides], side: int, max_seconds: float, figures: MutableSequence[float]
) -> None:
    """Run one side in this process, and write its `Measurement` to `figures`."""
    warnings.simplefilter("ignore")
    with threadpool_limits(1), contextlib.redirect_stdout(io.StringIO()):
        *calls, compute_error = make_sides()

        signal.setitimer(signal.ITIMER_PROF, max_seconds)  # ends the process, also inside compiled code
        start = time.process_time()
        answer = jax.block_until_ready(calls[side]())
        seconds = max(time.process_time() - start, _MIN_SECONDS)
        signal.setitimer(signal.ITIMER_PROF, 0)

        megabytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        figures[:] = Measurement(float(compute_error(answer)), seconds, megabytes)
