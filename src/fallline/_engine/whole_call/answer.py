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

__all__ = ["Answer", "continue_run"]


class Answer(NamedTuple):
    """The `best` solution of a `solver`, and after a search its `minima` and its `record`.

    If the solver's problem is widened, `rounded_value` is the user's own value at the point in float32.
    """

    solver: DefaultSolver
    best: Solved
    minima: tuple[Certificate, ...] = ()
    record: Multistart | None = None
    warnings: tuple[str, ...] = ()
    rounded_value: float | None = None

    def with_warnings(self, *warnings: str) -> Answer:
        """Return the answer with these warnings too, each of them once."""
        return self._replace(warnings=tuple(dict.fromkeys((*self.warnings, *warnings))))

    def without_success(self, reason: str) -> Answer:
        """Take back the convergence and the verdict, and add the reason as a warning."""
        run, certificate, model = self.best
        if run.status.ending is Ending.CONVERGED:
            run = run._replace(status=dataclasses.replace(run.status, code=np.int32(Ending.UNCERTIFIED), cause=reason))
        if certificate is not None:
            certificate = dataclasses.replace(certificate, verdict=Verdict.INCONCLUSIVE, reason=reason)
        return self._replace(best=Solved(run, certificate, model), minima=()).with_warnings(reason)


def continue_run(solver: DefaultSolver, run: Run, x: np.ndarray) -> Solved:
    """Spend the steps that a run has left on a descent from `x`, and certify its end."""
    return solver.finish_and_certify(solver.run_algorithm(x, max(solver.steps - run.steps, 0), run))
