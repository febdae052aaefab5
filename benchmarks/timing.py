"""Interleaved timings: every competitor runs once in each round, so that noise hits all alike."""

from __future__ import annotations

import collections
import contextlib
import importlib.metadata
import json
import multiprocessing
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

from benchmarks.recording import RESULTS, record


def timed[Answer](call: Callable[[], Answer], rounds: int = 1) -> tuple[float, Answer]:
    """The least CPU seconds of `rounds` calls, and the last answer."""
    began = time.process_time()
    answer = call()
    seconds = time.process_time() - began
    for _ in range(rounds - 1):
        later_seconds, answer = timed(call)
        seconds = min(seconds, later_seconds)
    return seconds, answer


def interleaved(
    runs: dict[str, Callable[[], Any]],
    rounds: int = 15,
    warm: int = 2,
    pick: Callable[[list[float]], float] = statistics.median,
    clock: Callable[[], float] = time.perf_counter,
) -> dict[str, float]:
    """Median seconds of each run over `rounds` rounds, after `warm` rounds that do not count.

    `pick=min` takes the least instead: for runs of milliseconds, on cores that others use too. There
    `clock=time.process_time`, CPU time, is fair to runs in one thread.
    """
    seconds: dict[str, list[float]] = {name: [] for name in runs}
    for i in range(warm + rounds):
        for name, run in runs.items():
            began = clock()
            run()
            if i >= warm:
                seconds[name].append(clock() - began)
    return {name: pick(times) for name, times in seconds.items()}


def first_and_later(
    runs: dict[str, Callable[[], Any]],
    rounds: int = 3,
    quality: Callable[[Any], dict[str, Any]] = lambda answer: {},
) -> dict[str, dict[str, Any]]:
    """A row for each run: the CPU seconds of its first call, the least of `rounds` later calls, and `quality(answer)`.

    The runs must not have been called before, and must wait for their answers.
    """
    rows = {}
    answers = {}
    for name, run in runs.items():
        began = time.process_time()
        answers[name] = run()
        rows[name] = {"first call, s": time.process_time() - began}
    for name, seconds in interleaved(runs, rounds, 0, min, time.process_time).items():
        rows[name]["later calls, s"] = seconds
    return {name: row | quality(answers[name]) for name, row in rows.items()}


def cpu_clock() -> contextlib.AbstractContextManager[object]:
    """A block in which fallline's time limits and timings count CPU time, which other processes do not change."""
    return mock.patch.object(time, "perf_counter", time.process_time)


def versioned(distribution: str) -> str:
    """The name of an installed package with its version."""
    return f"{distribution} {importlib.metadata.version(distribution)}"


def report(title: str, rows: dict[str, Any], limit: str = "") -> None:
    """Print one comparison, and record it."""
    print(f"\n{title}" + (f"   (goal: {limit})" if limit else ""))
    for name, value in rows.items():
        print(f"  {name:44s} {value:.4g}" if isinstance(value, float) else f"  {name:44s} {value}")
    record(title, rows)


def measure_rows(tables: dict[str, dict[str, Callable[[], dict[str, float]]]]) -> None:
    """Measure each row in a new process. The command line may name a table and its rows; the others then stay."""
    script = Path(sys.argv[0])
    file = RESULTS / script.parent.name / f"{script.stem}.json"
    found = json.loads(file.read_text("utf-8"))["tables"] if file.exists() else {}
    for title in sys.argv[1:2] or tables:
        for name in sys.argv[2:] or tables[title]:
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
                found.setdefault(title, {})[name] = pool.submit(tables[title][name]).result()
    for title in filter(found.__contains__, tables):
        report(title, {name: found[title][name] for name in tables[title] if name in found[title]})


def profile(title: str, run: Callable[[], Any], most: int = 8) -> None:
    """Print the operations of XLA on which a compiled run spends most, in percent of all of them."""
    import jax

    with tempfile.TemporaryDirectory() as folder:
        with jax.profiler.trace(folder):
            run()
        trace = jax.profiler.ProfileData.from_file(str(next(Path(folder).rglob("*.xplane.pb"))))
    spent = collections.Counter[str]()
    for line in (line for plane in trace.planes for line in plane.lines):
        around = []  # loops and conditions, whose own time is what their bodies leave
        for event in sorted(line.events, key=lambda event: event.start_ns):
            if "hlo_op" in dict(event.stats):
                around = [(name, end) for name, end in around if end > event.start_ns]
                if around:
                    spent[around[-1][0]] -= event.duration_ns
                around.append((event.name.partition(".")[0], event.end_ns))
                spent[around[-1][0]] += event.duration_ns
    report(f"profile: {title}", {name: round(100 * ns / spent.total()) for name, ns in spent.most_common(most)})
