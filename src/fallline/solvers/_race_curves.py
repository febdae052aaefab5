"""The curves of a race's metrics, as columns, as data frames, and as a mean over the keys."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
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


def align_runs(runs: Sequence[RunCurves], metric: str, axis: str) -> tuple[np.ndarray, np.ndarray]:
    """Return positions on an axis, and each run's metric there. Runs of different lengths are cut to the shortest."""
    if len({tuple(run.columns["cost"]) for run in runs}) == 1:
        return np.mean([run.columns[axis] for run in runs], axis=0), np.array([run.columns[metric] for run in runs])
    shortest = min((run.columns[axis] for run in runs), key=lambda positions: positions[-1])
    return shortest, np.array([np.interp(shortest, run.columns[axis], run.columns[metric]) for run in runs])


def tabulate_curves(runs: Sequence[RunCurves]) -> pd.DataFrame:
    """Return a row for each record of each run."""
    import pandas as pd

    frames = [pd.DataFrame({"method": r.method, "solver": r.solver, "key": r.key, **r.columns}) for r in runs]
    return pd.concat(frames, ignore_index=True)


def tabulate_means(runs: Sequence[RunCurves], target: tuple[str, float] | None) -> pd.DataFrame:
    """Return for each solver the mean and the standard error of where its runs ended, or first reached a target."""
    import pandas as pd

    table = {}
    for solver in dict.fromkeys(run.solver for run in runs):
        ends = pd.DataFrame([_summarize_run(run, target) for run in runs if run.solver == solver])
        errors = compute_standard_error(ends.to_numpy(float))
        means = ends.to_numpy(float).mean(0)
        statistics = {"mean": dict(zip(ends, means, strict=True)), "sem": dict(zip(ends, errors, strict=True))}
        table[solver] = {(name, kind): statistics[kind][name] for name in ends for kind in statistics}
    return pd.DataFrame.from_dict(table, orient="index").rename_axis("solver")


def _summarize_run(run: RunCurves, target: tuple[str, float] | None) -> Mapping[str, float]:
    """Return the last record of a run. With a target, return whether and when a record first reached it."""
    if target is None:
        return {
            name: np.nan if run.has_diverged and name not in AXES else column[-1]
            for name, column in run.columns.items()
        }
    metric, level = target
    values = run.columns[metric]
    has_reached = values >= level if values[0] < level else values <= level
    first = {name: run.columns[name][has_reached.argmax()] for name in AXES if name in run.columns}
    return {"reached": float(has_reached.any()), **(first if has_reached.any() else dict.fromkeys(first, np.nan))}
