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
    "Check that the loss has a lower bound, and try a smaller step size if the method has one",
    Ending.STALLED: "value and gradient norm stayed exactly the same for 100 steps: the floating-point precision does "
    "not allow further progress",
    Ending.INTERRUPTED: "stopped by the user; the solution holds the point reached",
    Ending.POOR_FIT: "the method finished, but its answer does not explain the data. Check the units of the data, and "
    "that the model suits them. If the method has an option `noise`, raise it for noisier data",
    Ending.UNCERTIFIED: "the method finished, but this is not proved to be a minimum; `certificate` has the evidence",
    Ending.INFEASIBLE: "no point that meets the constraints was found; another initial point may find one",
}

# Stands in the place of a stopping rule's index while no rule is met, and where the solver itself has ended the run.
NO_STOPPING_RULE = -1


def _ending_name(ending: Ending) -> str:
    return ending.name.lower().replace("_", " ")


class Status(eqx.Module):
    """How a run ended, and at which step.

    **Fields:** `code`, an `Ending` as int32 scalar; `step`, int32 scalar; `test`, the index of the stopping rule that
    was met (−1: the solver's own test). All three batch under `vmap`. `cause`: the solver's explanation of a
    divergence, if it has one. `algorithm_ids`: the algorithms that ran, where the name `solver` does not tell them.
    """

    code: Any
    step: Any
    test: Any
    rule_descriptions: tuple[str, ...] = eqx.field(static=True, default=())
    solver: str = eqx.field(static=True, default="solver")
    cause: str = eqx.field(static=True, default="")
    algorithm_ids: tuple[str, ...] = eqx.field(static=True, default=(), kw_only=True)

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
        if index == NO_STOPPING_RULE and self.ending is Ending.BUDGET:
            return "the time limit"
        return f"{self.solver}'s own test" if index == NO_STOPPING_RULE else self.rule_descriptions[index]

    @property
    def advice(self) -> str:
        """What to try if the run did not converge; empty if it did."""
        if self.ending is Ending.STALLED and self.cause:
            return "further steps would not help"
        return _ADVICE.get(self.ending, "")

    def __str__(self) -> str:
        """Say how and at which step the run ended. For a batch of runs, count the runs with each ending."""
        is_batch = np.ndim(self.code) > 0
        if is_batch:
            return self._count_endings()

        step = int(self.step)
        rule_description = self.met
        if self._has_converged_by_solver_test():
            summary = f"converged at step {step}"
        elif rule_description:
            summary = f"{self.name} by {rule_description} at step {step}"
        else:
            summary = f"{self.name} at step {step}"
        return f"{summary}: {self.cause}" if self.cause else summary

    def _count_endings(self) -> str:
        """Count the runs of a batch by their endings, as in "3 × converged, 1 × diverged"."""
        codes, counts = np.unique(np.asarray(self.code), return_counts=True)
        names = [_ending_name(Ending(int(code))) for code in codes]
        return ", ".join(f"{count} × {name}" for name, count in zip(names, counts, strict=True))

    def _has_converged_by_solver_test(self) -> bool:
        """Tell whether the run has converged by the solver's own test, as opposed to a stopping rule."""
        return self.ending is Ending.CONVERGED and int(self.test) == NO_STOPPING_RULE

    def __repr__(self) -> str:
        return f"<Status: {self}>"
