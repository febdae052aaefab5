"""`Answer`: the result of a call, with the solver whose problem has given it."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import numpy as np

from ...core.results._multistart import Multistart
from ...core.results.certificate import Certificate, Verdict
from ...core.results.status import Ending
from ..loop import Run
from ..solver import DefaultSolver, Solved

__all__ = ["Answer", "RoundedPoint", "continue_run"]


class RoundedPoint(NamedTuple):
    """A flat point that float32 can hold, and the value of the user's own function there."""

    x: np.ndarray
    value: float


class Answer(NamedTuple):
    """The `best` solution of a `solver`, and after a search its `minima` and its `record`.

    If the solver's problem is widened, `rounded` is the point that the user gets.
    """

    solver: DefaultSolver
    best: Solved
    minima: tuple[Certificate, ...] = ()
    record: Multistart | None = None
    warnings: tuple[str, ...] = ()
    rounded: RoundedPoint | None = None

    def with_warnings(self, *warnings: str) -> Answer:
        """Return the answer with these warnings too, each of them once."""
        return self._replace(warnings=tuple(dict.fromkeys((*self.warnings, *warnings))))

    def without_success(self, reason: str) -> Answer:
        """Take back the convergence and the verdict, and add the reason as a warning."""
        run, certificate, model, _ = self.best
        if run.status.ending is Ending.CONVERGED:
            run = run._replace(status=dataclasses.replace(run.status, code=np.int32(Ending.UNCERTIFIED), cause=reason))
        if certificate is not None:
            certificate = dataclasses.replace(certificate, verdict=Verdict.INCONCLUSIVE, reason=reason)
        return self._replace(best=Solved(run, certificate, model), minima=()).with_warnings(reason)


def continue_run(solver: DefaultSolver, run: Run, x: np.ndarray) -> Solved:
    """Spend the steps that a run has left on a descent from `x`, and certify its end."""
    return solver.finish_and_certify(solver.run_algorithm(x, max(solver.steps - run.steps, 0), run))
