"""The list of jobs."""

from __future__ import annotations

import dataclasses
import functools
import importlib
import pkgutil
from collections.abc import Callable
from pathlib import Path

from fallline.claims.registry import entry

Sides = tuple[Callable[[], object], Callable[[], object], Callable[[object], float]]
"""Our call, the peer's, and the error of what either returns. A lower error is better."""


@dataclasses.dataclass(frozen=True)
class Job:
    """One task of a tool, with the data that the tool was developed on and data that are new to it.

    **Attributes:**
    - `tool`: an id of the catalog.
    - `measure`: what the error is.
    - `development`, `new`: the name of a data set, and a function that builds the sides on it from a seed. The seed
      draws the sample or the split, and the random start. The function of the new data first takes a scale, which is 1
      for the standing.
    - `repetitions`: the number of seeds. One is enough where both sides reach the same optimum or tolerance, or where
      their errors differ by more than a fifth of the peer's.
    - `max_seconds`: the CPU time after which a call is ended.
    - `depends_on_clock`: whether the sides work for a fixed time, so that their errors need an idle machine.
    - `size`: what the scale multiplies, or None if the job is not run at ten times its size.
    - `order`: the exponent of the scale in the method's known cost.
    - `scaled`: builds the sides for measuring growth, where the new data cannot be scaled.
    - `is_limit`: whether the job is outside what the method's paper is for. Then it decides no standing.
    - `imports`: modules to load before the clock starts, separated by spaces.
    - `call`: what our side calls, below `fallline`, unless that is the tool's first function in the catalog.
    - `has_paper_form`: whether that call may run another algorithm than the paper's. Our side then takes `paper=True`.
    - `is_paper_form`: whether the job is the result of `in_paper_form`.
    """

    tool: str
    task: str
    measure: str
    peer: str
    development: tuple[str, Callable[[int], Sides]]
    new: tuple[str, Callable[[int, int], Sides]]
    repetitions: int = 5
    depends_on_clock: bool = False
    max_seconds: float = 120.0
    size: str | None = None
    order: float = 1
    scaled: Callable[[int], Sides] | None = None
    is_limit: bool = False
    imports: str = ""
    call: str = ""
    has_paper_form: bool = False
    is_paper_form: bool = False

    @property
    def measured_call(self) -> str:
        """The call to which the job's standing belongs."""
        method = entry(self.tool)
        call = self.call or f"{method.room}.{method.function}"
        return f"{call.partition('(')[0]}(paper=True)" if self.is_paper_form else call

    def in_paper_form(self) -> Job:
        """Return the same job, with the same data and peer, in which our side runs the paper's algorithm."""

        def switch(name: str, make_sides: Callable[..., Sides]) -> tuple[str, Callable[..., Sides]]:
            def make_paper_sides(*scale_and_seed: int) -> Sides:
                ours, peer, compute_error = make_sides(*scale_and_seed)
                return functools.partial(ours, paper=True), peer, compute_error

            return name, make_paper_sides

        return dataclasses.replace(
            self, development=switch(*self.development), new=switch(*self.new), is_paper_form=True
        )

    @property
    def seeds(self) -> list[int]:
        """A single run has the seed 0. Repetitions leave it out, since its result showed which jobs need them."""
        return [0] if self.repetitions == 1 else list(range(1, self.repetitions + 1))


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
