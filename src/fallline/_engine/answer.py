"""`Answer`: the result of a call, with the solver whose problem has given it."""

import dataclasses
from typing import NamedTuple

import numpy as np

from ..core.models._torch_row_mean import RowMeanProblem
from ..core.results._multistart import Multistart
from ..core.results.certificate import Certificate, Verdict
from ..core.results.status import Ending, Status
from .loop import Run
from .problem.passes import PassFunction
from .solved import Solved
from .solver import DefaultSolver

__all__ = ["Answer", "RoundedPoint", "continue_run", "withdraw_success"]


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
        status, certificate = withdraw_success(run.status, certificate, reason)
        best = Solved(run._replace(status=status), certificate, model)
        return self._replace(best=best, minima=()).with_warnings(reason)

    @property
    def torch_rows(self) -> RowMeanProblem | None:
        """The rows in PyTorch that have given the answer. Running statistics must come from the same blocks."""
        function = self.solver.problem.objective.function
        return function.in_torch if isinstance(function, PassFunction) else None


def withdraw_success(status: Status, certificate: Certificate | None, reason: str) -> tuple[Status, Certificate | None]:
    """Take back a convergence and a verdict. The other minima of a search must be dropped with them."""
    if status.ending is Ending.CONVERGED:
        status = dataclasses.replace(status, code=np.int32(Ending.UNCERTIFIED), cause=reason)
    return status, certificate and dataclasses.replace(certificate, verdict=Verdict.INCONCLUSIVE, reason=reason)


def continue_run(solver: DefaultSolver, run: Run, x: np.ndarray) -> Solved:
    """Spend the steps that a run has left on a descent from `x`, and certify its end."""
    return solver.finish_and_certify(solver.run_algorithm(x, max(solver.steps - run.steps, 0), run))
