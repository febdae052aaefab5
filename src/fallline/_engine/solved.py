"""The end of a run of the default solver, and the status and the reason that its certificate gives it."""

import dataclasses
from typing import NamedTuple

from ..core.results.certificate import Certificate, Verdict
from ..core.results.status import Ending
from .certificate.measurements import Edge
from .collapse import explain_failure_by_collapse
from .loop import Run
from .problem.active_set import ActiveSetModel
from .problem.problem import HostProblem
from .rounding import NEAR_UNDERFLOW

_SAME_VALUE_FRACTION = 0.01  # of a certificate's tolerance: 1e-8, or ten units of rounding in float32
_MAX_PRODUCT_ERROR = 1e-2  # relative to the largest curvature; larger errors of differences can hide a saddle
FINAL_TERMINATIONS = (Ending.CONVERGED, Ending.INTERRUPTED, Ending.BUDGET)  # after which no other algorithm is tried


class Solved(NamedTuple):
    """A run with the certificate of its end, and the model there, if they were computed.

    `edge` has the escaping variables of an optimum at the edge of a range.
    """

    run: Run
    certificate: Certificate | None = None
    model: ActiveSetModel | None = None
    edge: Edge | None = None

    @property
    def termination(self) -> Ending:
        """Status of the run."""
        return self.run.status.ending

    @property
    def passes_tests_of_minimum(self) -> bool:
        """Whether the point has passed every test of a minimum that could be made, so that no restart would help."""
        return self.certificate is not None and (self.certificate.is_minimum or self.certificate.obstacle == "corner")

    @property
    def is_flat_minimum(self) -> bool:
        """Whether the run has converged at a point with flat directions, as a continuous symmetry has them."""
        return (
            self.termination is Ending.CONVERGED and self.certificate is not None and not self.passes_tests_of_minimum
        )

    def is_flat_minimum_with_value(self, value: float) -> bool:
        """Whether this is a minimum with flat directions and with this value.

        The images of such a minimum under a symmetry are different points, so only the value identifies them.
        """
        tolerance = _SAME_VALUE_FRACTION * (self.certificate.tolerance if self.certificate else 0)
        return self.is_flat_minimum and abs(value - self.run.value) <= tolerance * max(abs(value), tolerance)


def choose_attempt(first: Solved, second: Solved, problem: HostProblem) -> Solved:
    """Choose between a failed attempt and that of a second algorithm, which has begun again at the initial point.

    1. If the second has failed too, keep the first.
    2. If the second has converged, or the first has diverged, take the second.
    3. Otherwise the user or a budget has stopped the second. Return its status with the better of the two points: the
       less infeasible one or, if both are feasible, the lower one.
    """
    has_second_failed = second.termination not in FINAL_TERMINATIONS
    if has_second_failed:
        return first
    if second.termination is Ending.CONVERGED or first.termination is Ending.DIVERGED:
        return second

    def rank(run: Run) -> tuple[float, float]:
        return max(problem.infeasibility(run.x), problem.tolerance), run.value

    if rank(first.run) < rank(second.run):
        status = dataclasses.replace(second.run.status, cause="the point is the end of the first algorithm")
        return Solved(first.run._replace(status=status, history=second.run.history))
    return second


def _began_feasible(run: Run, problem: HostProblem) -> bool:
    """Whether the initial point meets the constraints exactly, which shows that the problem is not infeasible."""
    assert problem.constraints is not None
    return run.start is not None and not problem.constraints.excess(run.start).any()


def mark_if_infeasible(run: Run, problem: HostProblem) -> Run:
    """Return a run without a certificate, which has not converged if it violates the constraints."""
    if run.status.ending is not Ending.CONVERGED:
        return run
    if problem.infeasibility(run.x) <= problem.tolerance:
        return run
    ending = Ending.UNCERTIFIED if _began_feasible(run, problem) else Ending.INFEASIBLE
    return run.with_ending(ending, "the last point violates the constraints")


def match_status_to_certificate(solved: Solved, problem: HostProblem) -> Solved:
    """Return the result with a status that agrees with its certificate.

    The first case that applies decides:
    - Converged: the certificate proves a minimum. It also suffices that the algorithm has converged at a second-order
      stationary point, near which no lower point is known, or that the point is an optimum at the edge of a range.
    - Infeasible: the final point violates the constraints, and the run did not begin at a feasible point.
    - Uncertified: the algorithm claims convergence, but the certificate does not confirm it.
    """
    certificate = solved.certificate
    if certificate is None:
        return solved
    status = solved.run.status

    # Hessian–vector products may come from finite differences, whose error could hide a saddle.
    largest_eigenvalue = certificate.largest or 0
    has_accurate_hessian = certificate.product_error <= _MAX_PRODUCT_ERROR * largest_eigenvalue

    has_descent_step = certificate.step is not None
    looks_like_minimum = certificate.verdict is Verdict.SECOND_ORDER_STATIONARY and not has_descent_step
    has_arrived = status.ending is Ending.CONVERGED or solved.edge is not None
    is_flat_minimum = looks_like_minimum and has_accurate_hessian and has_arrived
    is_infeasible = (certificate.infeasibility or 0) > certificate.tolerance

    ending = status.ending
    cause = status.cause
    if solved.passes_tests_of_minimum or is_flat_minimum:
        ending = Ending.CONVERGED
    elif is_infeasible and not _began_feasible(solved.run, problem):
        ending = Ending.INFEASIBLE
        cause = certificate.reason
    elif ending is Ending.CONVERGED:
        ending = Ending.UNCERTIFIED
        cause = certificate.reason
        if looks_like_minimum:
            cause += "; but finite differences are too inexact here to rule out a saddle"

    return solved._replace(run=solved.run.with_ending(ending, cause))


def explain_collapse(solved: Solved, problem: HostProblem) -> Solved:
    """Return a result whose failure is explained by a collapse if there is one, since other reasons would mislead."""
    run = solved.run
    has_diverged_without_cause = solved.termination is Ending.DIVERGED and not run.status.cause
    if run.start is None or not (solved.termination is Ending.UNCERTIFIED or has_diverged_without_cause):
        return solved
    reason = explain_failure_by_collapse(problem, run.start, run.x, run.first_value)
    return _blame_asymptote(solved, reason) if reason else solved


def explain_underflow(solved: Solved, asymptote_reason: str | None) -> Solved:
    """Return a failure with the reason of an asymptote that it has followed into underflow, which mimics a kink."""
    has_underflowed = solved.termination is Ending.UNCERTIFIED and abs(solved.run.value) <= NEAR_UNDERFLOW
    return _blame_asymptote(solved, asymptote_reason) if has_underflowed and asymptote_reason else solved


def _blame_asymptote(solved: Solved, reason: str) -> Solved:
    """Return a failure whose status and certificate name an asymptote, with this `reason`."""
    certificate = solved.certificate and dataclasses.replace(solved.certificate, reason=reason, obstacle="asymptote")
    return solved._replace(run=solved.run.with_ending(solved.termination, reason), certificate=certificate)
