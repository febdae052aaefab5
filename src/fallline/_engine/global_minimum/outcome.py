"""The end of a global run: its status, and the verdict that a complete proof gives."""

from __future__ import annotations

import dataclasses

import numpy as np

from ...core.results._proof import Proof
from ...core.results.certificate import Certificate, Verdict
from ...core.results.status import SOLVER_TEST_INDEX, Ending
from ..certificate.rule import default_tolerance
from ..solver import DefaultSolver, Solved

__all__ = ["conclude_run"]


def conclude_run(solver: DefaultSolver, best_result: Solved, proof: Proof, *, was_interrupted: bool) -> Solved:
    """Give the best local solution the status of the whole global run, and a certificate if it has none.

    A complete `proof` makes the solution a global minimum. `was_interrupted` says that the user has stopped the run.
    """
    ending = best_result.termination
    cause = best_result.run.status.cause
    if was_interrupted and not proof.is_complete:
        ending = Ending.INTERRUPTED
        cause = ""
    elif proof.value == np.inf:  # This is the best value of a feasible point.
        ending = Ending.INFEASIBLE
        cause = "no feasible point was found"
    elif proof.is_complete:
        best_result = _with_proof(solver, best_result, proof)
        ending = Ending.CONVERGED
        cause = ""
    elif ending is Ending.INTERRUPTED:  # not by the user, but by the time limit of a local run
        ending = Ending.UNCERTIFIED
        cause = "the time limit has ended the default solver"

    # `SOLVER_TEST_INDEX` says that no stopping rule of the user's has ended the run.
    status = dataclasses.replace(
        best_result.run.status, code=np.int32(ending), cause=cause, test=np.int32(SOLVER_TEST_INDEX)
    )
    concluded = best_result._replace(run=best_result.run._replace(status=status))
    if concluded.certificate is not None:
        return concluded
    return concluded._replace(certificate=_inconclusive_certificate(solver, concluded))


def _inconclusive_certificate(solver: DefaultSolver, best_result: Solved) -> Certificate:
    """Return the certificate of a point that was not examined, since a limit was reached or the solver left it."""
    problem = solver.problem
    run = best_result.run
    return Certificate(
        verdict=Verdict.INCONCLUSIVE,
        reason=str(run.status.cause) or "the run was stopped before its best point was examined",
        x=problem.rebuild(problem.tree(run.x)),
        value=run.value,
        gradient_norm=np.nan,
        gradient_scale=np.nan,
        tolerance=default_tolerance(problem.rounding),
        dimension=len(run.x),
    )


def _with_proof(solver: DefaultSolver, best_result: Solved, proof: Proof) -> Solved:
    """Return the best solution with the verdict "global minimum" and the lower bound of a complete proof.

    The certificate keeps its local measurements, but loses any step to a lower point. A solution without a certificate
    is certified first.
    """
    if best_result.certificate is None:
        best_result = solver.certify(best_result.run)
    assert best_result.certificate is not None
    certificate = dataclasses.replace(
        best_result.certificate,
        verdict=Verdict.GLOBAL_MINIMUM,
        reason="interval arithmetic excludes a lower value, up to the gap",
        lower_bound=proof.lower_bound,
        value_tolerance=proof.tolerance,
        direction=None,
        step=None,
        decrease=None,
    )
    return best_result._replace(certificate=certificate)
