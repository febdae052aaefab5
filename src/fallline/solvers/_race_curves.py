"""The curves of a race's metrics, as columns, as data frames, and as a mean over the keys."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from ._race_records import Trace

if TYPE_CHECKING:
    import pandas as pd

AXES = ("steps", "rounds", "epochs", "cost", "seconds", "bytes")  # against which a curve can be drawn


class RunCurves(NamedTuple):
    """One run, with the `method` of its `solver`. `columns` has its `AXES`, its value and its metrics."""

    method: str
    solver: str
    key: int
    columns: Trace
    has_diverged: bool


def compute_standard_error(values: np.ndarray) -> np.ndarray:
    """Return the standard error of the mean along the first axis; NaN for a single value."""
    if len(values) < 2:
        return np.full(values.shape[1:], np.nan)
    with np.errstate(invalid="ignore", over="ignore"):
        # After the shift, equal values have no scatter from rounding.
        return np.std(values - values[0], axis=0, ddof=1) / np.sqrt(len(values))


def tabulate_means(runs: Sequence[RunCurves], target: tuple[str, float] | None) -> pd.DataFrame:
    """Return for each solver the mean and the standard error of where its runs ended, or first reached a target."""
    import pandas as pd

    solvers = pd.Index([run.solver for run in runs], name="solver")
    ends = map(_read_end, runs) if target is None else _find_first_arrivals(runs, *target)
    statistics = [
        ("mean", lambda column: column.to_numpy().mean()),
        ("sem", lambda column: float(compute_standard_error(column.to_numpy()))),
    ]
    return pd.DataFrame(ends, solvers, dtype=float).groupby("solver", sort=False).agg(statistics)


def _read_end(run: RunCurves) -> dict[str, float]:
    """Return the last record of a run. One that has diverged has no results."""
    end = {name: column[-1] for name, column in run.columns.items()}
    return end | {name: np.nan for name in end if run.has_diverged and name not in AXES}


def _find_first_arrivals(runs: Sequence[RunCurves], metric: str, level: float) -> Iterator[dict[str, float]]:
    """Yield for each run whether it has reached the level of a metric, and the `AXES` of the first record that did."""
    # All runs go in one direction. Else one that starts beyond the level would reach it by getting worse.
    must_rise = np.mean([run.columns[metric][0] for run in runs]) < level
    for run in runs:
        values = run.columns[metric]
        has_reached = values >= level if must_rise else values <= level
        first = {name: run.columns[name][has_reached.argmax()] for name in AXES if name in run.columns}
        yield {"reached": float(has_reached.any()), **(first if has_reached.any() else dict.fromkeys(first, np.nan))}
