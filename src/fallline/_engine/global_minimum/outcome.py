"""The end of a global run: its status, and the verdict that a complete proof gives."""

import dataclasses

import numpy as np

from ...core.results._proof import Proof
from ...core.results.certificate import Certificate, Verdict
from ...core.results.status import NO_STOPPING_RULE, Ending
from ..certificate.verdict import PROVED_LOWEST
from ..solved import Solved
from ..solver import DefaultSolver

__all__ = ["conclude_run"]


def conclude_run(solver: DefaultSolver, result: Solved, proof: Proof, *, was_interrupted: bool) -> Solved:
    """Give the best local solution the status of the whole global run, and a certificate if it has none.

    A complete `proof` makes the solution a global minimum. `was_interrupted` says that the user has stopped the run.
    """
    has_feasible_point = proof.value != np.inf  # The proof's value stays infinite until a feasible point is found.
    if was_interrupted and not proof.is_complete:
        ending, cause = Ending.INTERRUPTED, ""
    elif not has_feasible_point:
        ending, cause = Ending.INFEASIBLE, "no feasible point was found"
    elif proof.is_complete:
        result = _with_proof(solver, result, proof)
        ending, cause = Ending.CONVERGED, ""
    elif result.termination is Ending.INTERRUPTED:  # not by the user, but by the time limit of a local run
        ending, cause = Ending.UNCERTIFIED, "the time limit has ended the default solver"
    else:
        ending, cause = result.termination, result.run.status.cause

    status = dataclasses.replace(result.run.status, code=np.int32(ending), cause=cause, test=np.int32(NO_STOPPING_RULE))
    result = result._replace(run=result.run._replace(status=status))
    if result.certificate is not None:
        return result
    return result._replace(certificate=_inconclusive_certificate(solver, result))


def _inconclusive_certificate(solver: DefaultSolver, best_result: Solved) -> Certificate:
    """Return an inconclusive certificate for a result whose point was never tested for optimality."""
    problem = solver.problem
    run = best_result.run
    return Certificate(
        verdict=Verdict.INCONCLUSIVE,
        reason=str(run.status.cause) or "the run was stopped before its best point was examined",
        x=problem.rebuild(problem.tree(run.x)),
        value=run.value,
        gradient_norm=np.nan,
        gradient_scale=np.nan,
        tolerance=problem.tolerance,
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
        verdict=PROVED_LOWEST.verdict,
        reason=PROVED_LOWEST.reason,
        lower_bound=proof.lower_bound,
        value_tolerance=proof.tolerance,
        direction=None,
        step=None,
        decrease=None,
    )
    return best_result._replace(certificate=certificate)
