"""How a run ended."""

from __future__ import annotations

import enum
from typing import Any

import equinox as eqx
import numpy as np

__all__ = ["Ending", "Status"]


class Ending(enum.IntEnum):
    """The ways in which a run ends. A run that has not ended is `RUNNING`."""

    RUNNING = 0
    CONVERGED = 1
    STEP_LIMIT = 2
    BUDGET = 3
    DIVERGED = 4
    STALLED = 5
    INTERRUPTED = 6
    POOR_FIT = 7
    UNCERTIFIED = 8
    INFEASIBLE = 9


_ADVICE = {
    Ending.STEP_LIMIT: "raise `steps`, or look at the history",
    Ending.BUDGET: "the budget was spent before another rule was met",
    Ending.DIVERGED: "value or gradient is not finite at the next point; the solution holds the point before it. "
    "Try a smaller step size",
    Ending.STALLED: "value and gradient norm stayed exactly the same for 100 steps: the floating-point precision does "
    "not allow further progress",
    Ending.INTERRUPTED: "stopped by the user; the solution holds the point reached",
    Ending.POOR_FIT: "the method finished, but its answer does not explain the data. Check the units of the data, and "
    "that the model suits them. If the method has an option `noise`, raise it for noisier data",
    Ending.UNCERTIFIED: "the method finished, but this is not proved to be a minimum; `certificate` has the evidence",
    Ending.INFEASIBLE: "no point that meets the constraints was found; another initial point may find one",
}

SOLVER_TEST_INDEX = -1  # stands in the place of a stopping rule's index where the solver itself has ended the run


def _ending_name(ending: Ending) -> str:
    return ending.name.lower().replace("_", " ")


class Status(eqx.Module):
    """How a run ended, and at which step.

    **Fields:** `code`, an `Ending` as int32 scalar; `step`, int32 scalar; `test`, the index of the stopping rule that
    was met (−1: the solver's own test). All three batch under `vmap`. `cause`: the solver's explanation of a
    divergence, if it has one.
    """

    code: Any
    step: Any
    test: Any
    tests: tuple[str, ...] = eqx.field(static=True, default=())
    solver: str = eqx.field(static=True, default="solver")
    cause: str = eqx.field(static=True, default="")

    @property
    def ending(self) -> Ending:
        """The ending as an enumeration (not under `jit` or `vmap`)."""
        return Ending(int(self.code))

    @property
    def name(self) -> str:
        """The ending in words: `"converged"`, `"step limit"`, …"""
        return _ending_name(self.ending)

    @property
    def converged(self) -> Any:
        """Whether the run ended by a rule other than a budget or a time limit; an array under `jit` or `vmap`."""
        return self.code == Ending.CONVERGED

    @property
    def met(self) -> str | None:
        """The rule that ended the run, as in the user's code."""
        if self.ending not in (Ending.CONVERGED, Ending.BUDGET):
            return None
        index = int(self.test)
        if index == SOLVER_TEST_INDEX and self.ending is Ending.BUDGET:
            return "the time limit"
        return f"{self.solver}'s own test" if index == SOLVER_TEST_INDEX else self.tests[index]

    @property
    def advice(self) -> str:
        """What to try if the run did not converge; empty if it did."""
        return _ADVICE.get(self.ending, "")

    def __str__(self) -> str:
        """Say how and at which step the run ended; for a batch of runs, count the runs with each ending."""
        if np.ndim(self.code):
            codes, counts = np.unique(np.asarray(self.code), return_counts=True)
            endings = [_ending_name(Ending(int(code))) for code in codes]
            return ", ".join(f"{count} × {ending}" for ending, count in zip(endings, counts, strict=True))

        step = int(self.step)

        # `test` is `SOLVER_TEST_INDEX` if the solver itself ended the run. `met` describes the stopping rule that did,
        # if any.
        if self.ending is Ending.CONVERGED and int(self.test) == SOLVER_TEST_INDEX:
            text = f"converged at step {step} ({self.solver})"
        elif self.met:
            text = f"{self.name} by {self.met} at step {step}"
        else:
            text = f"{self.name} at step {step}"
        return f"{text}: {self.cause}" if self.cause else text

    def __repr__(self) -> str:
        return f"<Status: {self}>"
