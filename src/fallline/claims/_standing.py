"""How each tool stands against its everyday alternative, as measured by its jobs or by its public suite.

A standing has two parts that are never traded for each other: the quality of the answers, and the ratio of time. It
belongs to the call that was measured. Where that may run another algorithm than the paper's, the paper's form has a
standing of its own, from the same jobs.
"""

from __future__ import annotations

import functools
import json
import math
import statistics
from collections.abc import Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import NamedTuple

from .registry import Entry

__all__ = [
    "PAPER_ROW",
    "QUALITIES",
    "STANDINGS",
    "Comparison",
    "Standing",
    "judge",
    "standing",
    "summarize",
    "summarize_suites",
]

STANDINGS = resources.files("fallline").joinpath("claims", "standings.json")

QUALITIES = ("better", "equal", "worse")
TIME_RATIO = "time / peer's"  # a column of the benchmark's table

_CONFIDENCE = 0.95
_MIN_DIFFERENCE = 0.01  # of the peer's error; a smaller one is too small to choose a tool by, however certain it is

PAPER_ROW = "the paper's form"  # of a suite's table


class _Suite(NamedTuple):
    """A public suite, its strongest peer of the same kind, and the calls of its rows "fallline" and `PAPER_ROW`."""

    name: str
    peer: str
    call: str
    paper_call: str = ""


# The tools that have a public suite in place of jobs.
_SUITES = {
    "confidence-distributions": _Suite("forecasts", "AutoETS", "inference.forecast", "inference.forecast(paper=True)"),
    "consensus-based-optimization": _Suite(
        "simulators", "CMA-ES with restarts", "blackbox.search", "blackbox.consensus_based_optimization"
    ),
    "normalized-policy-gradient": _Suite("agents", "PPO", "policy.policy_gradient"),
    "power-k-means": _Suite(
        "clusters", "scikit-learn, ten starts", "clustering.PowerKMeans", "clustering.PowerKMeans(paper=True)"
    ),
    "programmable-vi": _Suite("posteriors", "NumPyro's SVI", "inference.fit"),
}

Row = Mapping[str, str | float]


class Comparison(NamedTuple):
    """Our quality on one job, with the mean of our error minus the peer's. A single run has no standard error."""

    quality: str
    difference: float
    standard_error: float | None = None


class Standing(NamedTuple):
    """A `call` beside its `peer` on one `job`. `time_ratio` is our time over the peer's, if one is recorded."""

    quality: str
    time_ratio: float | None
    peer: str
    job: str
    call: str

    def describe_quality(self) -> str:
        """Say how good the answers are, as in "better in quality than a grid (two ridge penalties)"."""
        link = "to" if self.quality == "equal" else "than"
        return f"{self.quality} in quality {link} {self.peer} ({self.job})"

    def format_time_ratio(self) -> str:
        """Write the ratio of time as a number, or say that there is none."""
        return "not recorded" if self.time_ratio is None else f"{self.time_ratio:,g}"

    def __str__(self) -> str:
        time = "with no recorded time" if self.time_ratio is None else f"in {self.format_time_ratio()} times its time"
        return f"{self.describe_quality()}, {time}"


def judge(errors: Sequence[float], peer_errors: Sequence[float]) -> Comparison:
    """Compare the errors of paired runs, in each of which both sides had the same data.

    The quality is equal unless the mean difference exceeds 1% of the peer's mean error and, with several runs,
    Student's 95% interval of the paired differences excludes zero. An error that is not finite stands for no answer.
    """
    from scipy.special import stdtrit

    if not all(map(math.isfinite, errors)):
        return Comparison("worse", math.nan)
    if not all(map(math.isfinite, peer_errors)):
        return Comparison("better", math.nan)

    differences = [error - peer_error for error, peer_error in zip(errors, peer_errors, strict=True)]
    difference = statistics.fmean(differences)
    threshold = _MIN_DIFFERENCE * abs(statistics.fmean(peer_errors))

    standard_error = None
    if len(differences) > 1:
        standard_error = statistics.stdev(differences) / math.sqrt(len(differences))
        quantile = float(stdtrit(len(differences) - 1, (1 + _CONFIDENCE) / 2))
        threshold = max(threshold, quantile * standard_error)

    if abs(difference) <= threshold:
        return Comparison("equal", difference, standard_error)
    return Comparison("worse" if difference > 0 else "better", difference, standard_error)


def round_time(value: float) -> float:
    """Round a time or a ratio of times to two digits, since a single measurement has no more."""
    return float(f"{value:.2g}")


def summarize(rows: Mapping[str, Row], *, paper: bool = False) -> dict[str, Standing]:
    """Return each tool's standing on its worst job. The rows are headed "tool, task: data".

    Of two jobs with the same quality, the one with the larger ratio of time is the worse. `paper` says that the rows
    are those of the papers' forms.
    """
    standings_by_tool: dict[str, list[Standing]] = {}
    for heading, row in rows.items():
        tool, _, job = heading.partition(", ")
        cell = row[TIME_RATIO]
        time_ratio = None if isinstance(cell, str) else cell
        of_job = Standing(str(row["quality"]), time_ratio, str(row["peer"]), job.partition(":")[0], str(row["call"]))
        standings_by_tool.setdefault(_make_key(tool, paper), []).append(of_job)

    def rank(of_job: Standing) -> tuple[int, float]:
        return QUALITIES.index(of_job.quality), of_job.time_ratio or 0.0

    return {tool: max(standings, key=rank) for tool, standings in sorted(standings_by_tool.items())}


def summarize_suites(folder: Path) -> dict[str, Standing]:
    """Compare the numbers of right answers in the suites whose results are in `folder`, and their total times."""
    standings = {}
    for tool, suite in _SUITES.items():
        file = folder / f"{suite.name}.json"
        if not file.exists():
            continue
        table = json.loads(file.read_text("utf-8"))["tables"]["tool"]
        standings[tool] = _judge_suite(suite, suite.call, table["fallline"], table[suite.peer])
        if PAPER_ROW in table:
            standings[_make_key(tool, paper=True)] = _judge_suite(
                suite, suite.paper_call, table[PAPER_ROW], table[suite.peer]
            )
    return standings


def _judge_suite(suite: _Suite, call: str, ours: Mapping[str, float], theirs: Mapping[str, float]) -> Standing:
    quality = "equal"
    if ours["right"] != theirs["right"]:
        quality = "better" if ours["right"] > theirs["right"] else "worse"
    time_ratio = round_time(ours["CPU s"] / theirs["CPU s"]) if "CPU s" in ours and "CPU s" in theirs else None
    job = f"the suite of {suite.name}, {ours['right']} right against {theirs['right']}"
    return Standing(quality, time_ratio, suite.peer, job, call)


def standing(row: Entry, *, paper: bool = False) -> Standing | None:
    """Return the standing of a tool, or with `paper` the separate one of its paper's form.

    A demonstration has none, and neither has a form that was not measured.
    """
    return _read_standings().get(_make_key(row.id, paper)) if row.use == "tool" else None


def _make_key(tool: str, paper: bool) -> str:
    return f"{tool}, paper" if paper else tool


@functools.cache
def _read_standings() -> dict[str, Standing]:
    recorded = json.loads(STANDINGS.read_text(encoding="utf-8"))
    return {tool: Standing(**fields) for tool, fields in recorded.items()}
