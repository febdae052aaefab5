"""The list of jobs."""

from __future__ import annotations

import dataclasses
import importlib
import pkgutil
from collections.abc import Callable
from pathlib import Path

Sides = tuple[Callable[[], object], Callable[[], object], Callable[[object], float]]
"""Our call, the peer's, and the error of what either returns. A lower error is better."""


@dataclasses.dataclass(frozen=True)
class Job:
    """One task of a tool, with the data that the tool was developed on and data that are new to it.

    **Attributes:**
    - `tool`: an id of the catalog.
    - `measure`: what the error is.
    - `development`, `new`: the name of a data set, and a function that builds the sides on it. That of the new data
      takes a scale, which is 1 for the standing.
    - `size`: what the scale multiplies, or None if the job is not run at ten times its size.
    - `order`: the exponent of the scale in the method's known cost.
    - `scaled`: builds the sides for measuring growth, where the new data cannot be scaled.
    - `test_size`: the number of examples behind an error rate, which sets its standard error.
    - `is_limit`: whether the job is outside what the method's paper is for. Then it decides no standing.
    - `imports`: modules to load before the clock starts, separated by spaces.
    """

    tool: str
    task: str
    measure: str
    peer: str
    development: tuple[str, Callable[[], Sides]]
    new: tuple[str, Callable[[int], Sides]]
    size: str | None = None
    order: float = 1
    scaled: Callable[[int], Sides] | None = None
    test_size: int | None = None
    is_limit: bool = False
    imports: str = ""


JOBS: list[Job] = []


def compare(tool: str, task: str, measure: str, peer: str, **details: object) -> None:
    """Register a job. `details` are the other attributes of `Job`."""
    JOBS.append(Job(tool, task, measure, peer, **details))


def load_jobs(tools: list[str]) -> list[Job]:
    """Import the modules that register jobs, and return the jobs of these tools, or all for an empty list.

    "tool, task" stands for one job of a tool.
    """
    for module in pkgutil.walk_packages([str(Path(__file__).parent)], f"{__package__}."):
        importlib.import_module(module.name)

    def get_names(job: Job) -> set[str]:
        return {job.tool, f"{job.tool}, {job.task}"}

    unknown = set(tools).difference(*map(get_names, JOBS))
    if unknown:
        raise SystemExit(f"There is no job for {', '.join(sorted(unknown))}.")
    return [job for job in JOBS if not tools or get_names(job) & set(tools)]
