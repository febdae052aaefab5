"""How time and memory grow with the size of a problem, for the benchmarks named after it.

Times are CPU times: of the first call at each size, which compiles, and the least of several later calls. Memory is the
peak of a later call beyond the data and whatever was there before it. The exponents are the slopes of log time and log
memory of the later calls against log n, by least squares.
"""

from __future__ import annotations

import ctypes
import gc
import re
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

import fallline as fl
from benchmarks.recording import record
from benchmarks.timing import report

__all__ = ["Error", "Run", "grow"]

Run = Callable[[], Any]
Error = Callable[[Any], float]  # of what the run returns
ROUNDS, PATIENCE = 3, 1.0  # runs of each size, and the seconds after which one more is not begun

# M_ARENA_MAX: all threads share one heap. Their own heaps keep freed memory, which would serve later runs unseen.
ctypes.CDLL(None).mallopt(-8, 1)


def resident(field: str) -> int:
    """Bytes: `VmRSS` now, `VmHWM` at the peak."""
    found = re.search(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())
    assert found is not None
    return 1024 * int(found[1])


def measured(run: Run) -> tuple[Any, float, int]:
    """What a run returns, its CPU seconds, and the bytes that it takes."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)  # so that freed memory does not serve this run unseen
    Path("/proc/self/clear_refs").write_text("5")  # the peak begins anew
    before, began = resident("VmRSS"), time.process_time()
    answer = jax.block_until_ready(run())
    return answer, time.process_time() - began, resident("VmHWM") - before


def slope(sizes: list[int], values: list[float]) -> float:
    return float(np.polyfit(np.log(sizes), np.log(values), 1)[0])


def grow(families: Mapping[str, tuple[Callable[[int], tuple[Run, Error | None]], list[int]]]) -> None:
    """Report a row for each family: a function from a size to a run with its error, if it has one, and the sizes.

    The function's docstring describes the problem. A run whose error is not below 1e-6 stops the benchmark.
    """
    rows: dict[str, Any] = {}
    for name, (make, sizes) in families.items():
        first, seconds, memory, steps = [], [], [], []
        for n in sizes:
            run, error = make(n)
            first.append(measured(run)[1])
            runs = [measured(run)]
            while len(runs) < ROUNDS and sum(spent for _, spent, _ in runs) < PATIENCE:
                runs.append(measured(run))
            answer = runs[0][0]
            seconds.append(min(spent for _, spent, _ in runs))
            memory.append(max(1.0, *(taken for *_, taken in runs)))
            assert error is None or error(answer) < 1e-6, f"{name}, {n}: {answer}, error {error(answer):.1e}"
            if isinstance(answer, fl.Solution) and error is not None:
                steps.append(int(answer.steps))
        rows[name] = {
            "problem": getattr(make, "func", make).__doc__,
            "sizes n": ", ".join(map(str, sizes)),
            "first call, s": ", ".join(f"{spent:.1f}" for spent in first),
            "later calls, ms": ", ".join(f"{1e3 * spent:.0f}" for spent in seconds),
            "time exponent": round(slope(sizes, seconds), 1),
            "MB": ", ".join(f"{taken / 1e6:.1f}" for taken in memory),
            "memory exponent": round(slope(sizes, memory), 1),
            "iterations": ", ".join(map(str, steps)),
        }
        print(name, file=sys.stderr, flush=True)
        record("method", shown(rows))  # an interrupted run keeps its finished rows
    report("method", shown(rows))


def shown(rows: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """The rows without their empty cells."""
    return {name: {column: cell for column, cell in row.items() if cell != ""} for name, row in rows.items()}
