"""The default solver from one initial point: run the plan's algorithm, certify its end, and leave saddles."""

import contextlib
import dataclasses
import functools
import time
from collections.abc import Callable, Generator
from typing import NamedTuple

import numpy as np

from ..core.arrays import trees
from ..core.arrays.memory import check_fits_in_memory
from ..core.results.certificate import Certificate, Verdict
from ..core.results.status import NO_STOPPING_RULE, Ending
from ..core.running._host_loop import HostLoop
from .account import count_work, logging_stage
from .allowance import choose_max_work, limit_work
from .certificate.budget import RunSummary
from .certificate.examine import ExaminedPoint, certify_point
from .certificate.limits import CertificateLimits
from .certificate.measurements import Flatness
from .compiled_solver import DEFAULT_STEPS, CompiledSolver
from .constrained.augmented_lagrangian import descend_under_constraints
from .constrained.barrier_host import barrier_on_host
from .constrained.interior_point_host import interior_point_on_host
from .costly_hessian import can_finish_by_newton, descend_by_quasi_newton, finish_by_newton
from .faint_slopes import find_faint_slope
from .flat_directions import (
    MIN_TERM_GAIN,
    UnexplainedFlatness,
    find_descent_behind_hinge,
    find_dormant_variables,
    is_exact_fit,
    search_behind_edge,
)
from .journal import Journal
from .kinks.method import solve_with_kinks
from .loop import HostMethod, Pause, Run, RunOptions, StepCallback, run_on_host, view_of_point
from .noisy_range import exclude_noisy_ranges
from .nonsmooth_search import nonsmooth_search
from .perturbations import random_direction
from .plan import Algorithm, choose_plan, descends_by_differences
from .problem.active_set import variable_sizes_of
from .problem.differences import Numerical
from .problem.domain_errors import log_failures
from .problem.functions import MAX_DENSE_VARIABLES
from .problem.problem import HostProblem
from .restarts import MIN_RELATIVE_DECREASE, SHORT_RUN_STEPS, Restarts
from .runaway_variables import find_runaway_variables, is_still_in_valley
from .solved import (
    FINAL_TERMINATIONS,
    Solved,
    choose_attempt,
    explain_collapse,
    explain_underflow,
    mark_if_infeasible,
    match_status_to_certificate,
)
from .trust_region.host import trust_region_on_host
from .wrong_units import WrongUnits, find_variables_in_wrong_units

__all__ = ["DEFAULT_STEPS", "GIVEN_SOLVER_STEPS", "MIN_RELATIVE_DECREASE", "SHORT_RUN_STEPS", "DefaultSolver"]

GIVEN_SOLVER_STEPS = 1000  # the step limit of any other solver
_MAX_ESCAPES = 10  # each one lowers the value; more mean a function without a minimum, or noise
_FLOOR_STEPS = 50  # of a descent onto the floor of a valley, which begins close to it
_MAX_CURVED_MOVE = 0.1  # relative; a straight move along a curved valley leaves its floor sooner
_ESCAPES_BEFORE_SEARCH = 2  # a run that stops again and again above a lower point is jammed on kinks
_ESCAPE_NOISE = 1e-3  # random part of the step out of a saddle, which opens its other descent directions too
_NEWTON_ALGORITHMS = {"trust-region", "filter-line-search"}  # those that can follow a descent, and form Hessians
_SEARCH_STEPS_PER_VARIABLE = 200  # of BFGS across kinks, whose linear rate falls with the number of variables
_FIRST_METHOD_STEPS = 500  # after which the plan's second algorithm takes over; the first needs a few dozen or fails
_KKT_BYTES_PER_ENTRY = 48.0  # six copies of the dense matrix in float64, while it is factorized
_ESCAPE_NOISE_FRACTIONS = 10.0 ** -np.arange(0, 12, 2)  # tried in turn, down to about the rounding of the step
_SEARCH_EXTRA_VARIABLES = 5  # are added to the number of variables, so that tiny problems get enough steps too
_SEARCH_MIN_DECREASE = 1e-3  # of a certificate's tolerance: the relative decrease that makes such a search useful
_HIGHS_INFEASIBLE = 2  # a status of `scipy.optimize.milp`

_METHODS: dict[Algorithm, tuple[str, HostMethod]] = {
    Algorithm.TRUST_REGION: ("TrustRegion", functools.partial(solve_with_kinks, trust_region_on_host)),
    Algorithm.BARRIER: ("InteriorPoint", functools.partial(solve_with_kinks, barrier_on_host)),
    Algorithm.INTERIOR_POINT: ("InteriorPoint", interior_point_on_host),
    Algorithm.NONSMOOTH_SEARCH: ("BFGS", nonsmooth_search),
    Algorithm.QUASI_NEWTON: ("QuasiNewton", descend_by_quasi_newton),
    Algorithm.AUGMENTED_LAGRANGIAN: ("AugmentedLagrangian", descend_under_constraints),
    Algorithm.NEWTON_POLISH: ("TrustRegion", functools.partial(trust_region_on_host, has_descended=True)),
    Algorithm.NEWTON_FINISH: ("TrustRegion", finish_by_newton),
}


class _Runaway(NamedTuple):
    """A run that has ended on an asymptote, with that finding."""

    run: Run
    finding: UnexplainedFlatness


@dataclasses.dataclass(frozen=True)
class DefaultSolver:
    """The default solver for one problem. `steps` limits the iterations of all its runs together.

    Unless it `certifies`, a run ends where its algorithm has converged, and has no certificate.
    """

    problem: HostProblem
    steps: int = DEFAULT_STEPS
    options: RunOptions = RunOptions(progress=False)
    step_callback: StepCallback | None = None
    journal: Journal | None = None
    certifies: bool = True
    restarts_nearby: bool = True  # from a point that the certificate leaves undecided
    start_time: float | None = None  # from which the stopping rules of all runs count
    max_work: float = np.inf  # beyond which restarts and searches end, unless they still lower the value

    def solve(self, start: np.ndarray) -> Solved:
        """Minimize from a flat point, and certify the result."""
        return self.finish_and_certify(self.run_algorithm(start, self._first_algorithm_step_limit(start)))

    def continue_descent(
        self, x: np.ndarray, start: np.ndarray, first_value: float, *, has_settled: bool = False
    ) -> Solved:
        """Finish and certify a descent that has led from `start` to `x`. The certificate reads its whole way."""
        # Quasi-Newton steps by differences would have to learn the curvature again, for more than a Hessian costs.
        algorithm = Algorithm.NEWTON_POLISH if has_settled and descends_by_differences(self.problem) else None
        run = self.run_algorithm(x, self._first_algorithm_step_limit(x), algorithm=algorithm)
        return self.finish_and_certify(run._replace(start=start, first_value=first_value))

    def _first_algorithm_step_limit(self, start: np.ndarray) -> int:
        """Return the step limit of the plan's first algorithm, which leaves room for a second one."""
        has_second = len(choose_plan(self.problem, start).algorithms) > 1
        return min(self.steps, _FIRST_METHOD_STEPS) if has_second else self.steps

    def finish_and_certify(self, run: Run) -> Solved:
        """Finish a run, certify its final point, and escape from saddles.

        The problem's plan lists one or two algorithms. If there are two, the first gets only part of the step limit
        `self.steps`. The second gets the remaining steps if the first has neither converged nor been stopped.
        """
        # The caller may have stopped the run at a lower step limit. If so, let the first algorithm use its full share.
        first_limit = self._first_algorithm_step_limit(run.x)
        if run.status.ending is Ending.STEP_LIMIT and run.steps < first_limit:
            run = self.run_algorithm(run.x, first_limit - run.steps, previous_run=run)
        solved = self._certify_and_escape(run)

        algorithms = choose_plan(self.problem, run.x).algorithms
        remaining_steps = self.steps - solved.run.steps
        stopping_test_index = int(solved.run.status.test)
        has_met_user_rule = stopping_test_index != NO_STOPPING_RULE
        is_converged_or_stopped = solved.termination in FINAL_TERMINATIONS
        if is_converged_or_stopped or remaining_steps <= 0 or has_met_user_rule:
            return solved

        if len(algorithms) > 1 and run.start is not None:
            if solved.termination is Ending.INFEASIBLE and _has_empty_polyhedron(self.problem, run.x):
                return solved

            retry = self.run_algorithm(run.start, remaining_steps, previous_run=solved.run, algorithm=algorithms[1])
            return choose_attempt(solved, self._certify_and_escape(retry), self.problem)

        if solved.termination is Ending.STEP_LIMIT:
            # No second algorithm can run, so the steps that were reserved for it go back to the first.
            continued_run = self.run_algorithm(solved.run.x, remaining_steps, previous_run=solved.run)
            return self._certify_and_escape(continued_run)
        return solved

    def run_algorithm(
        self,
        start: np.ndarray,
        steps: int,
        previous_run: Run | None = None,
        *,
        algorithm: Algorithm | None = None,
        is_tentative: bool = False,
        pause: Pause | None = None,
    ) -> Run:
        """Run one algorithm from `start` for at most `steps` iterations, without a certificate.

        **Arguments:**
        - `previous_run`: a run whose history and step count the result continues.
        - `algorithm`: by default, the first algorithm of the problem's plan.
        - `is_tentative`: whether the run may be discarded. The step callback and the checkpoints do not show such runs.
        - `pause`: keeps the run's last restart point. If it has one already, the run goes on from there.
        """
        problem = self.problem
        start = problem.clip_to_bounds(start)
        _check_kkt_matrix_fits(problem, start)

        journal_entry = None
        if self.journal is not None:
            journal_entry = self.journal.open_next_entry(start, previous_run, is_tentative=is_tentative)
            if pause is not None:
                journal_entry.restart = journal_entry.restart or pause.restart

        algorithm = algorithm or choose_plan(problem, start).algorithms[0]
        name, method = _METHODS[algorithm]
        step_callback = None if is_tentative else self.step_callback
        if previous_run is not None and (is_tentative or algorithm is Algorithm.NONSMOOTH_SEARCH):
            method = limit_work(method, self.max_work, previous_run, is_tentative=is_tentative)
        stage = "descent" if previous_run is None else "restart" if is_tentative else "further descent"
        store = journal_entry or pause
        with logging_stage(problem, f"{stage} ({algorithm}, {problem.dtype})"):
            run = run_on_host(name, method, problem, start, steps, self.options, step_callback, store, self.start_time)
        if pause is not None and journal_entry is not None:
            pause.restart = journal_entry.restart
        if not run.status.algorithm_ids:
            run = run._replace(status=dataclasses.replace(run.status, algorithm_ids=(algorithm.replace(" ", "-"),)))
        return run.appended_to(previous_run)

    def to_compiled_solver(self, steps: int) -> CompiledSolver | None:
        """The compiled form of this solver; None unless JAX can trace the problem."""
        prepared = self.problem.traced()
        return prepared and CompiledSolver(prepared, *self.problem.traced_bounds, steps, self.options)

    def _examine(self, run: Run) -> ExaminedPoint:
        """Certify the last point of a run, for at most a few times the work so far."""
        has_newton_steps = not _NEWTON_ALGORITHMS.isdisjoint(run.status.algorithm_ids)
        summary = RunSummary(count_work(self.problem), has_newton_steps, run.start, run.first_value)
        limits = CertificateLimits(key=0, progress=self.options.progress)
        with logging_stage(self.problem, "certificate"):
            return certify_point(self.problem, run.x, run.multipliers, limits, time.perf_counter(), summary)

    def certify(self, run: Run) -> Solved:
        """Certify the last point of a run, without any escape."""
        examined = self._examine(run)
        return Solved(run, examined.certificate, examined.model, examined.flatness.edge)

    @contextlib.contextmanager
    def interruptible_after(self, run: Run) -> Generator[HostLoop]:
        """Let Ctrl-C, the callback and the time limit end this block of work at the last point of a `run`.

        The `stop_reason` of the yielded loop then says why.
        """
        view = functools.partial(view_of_point, self.problem, run.x, run.steps, run.measures, self.options)
        loop = HostLoop(
            "minimize", self.steps, view, display_options={"callback": self.options.callback, "progress": False}
        )
        with loop, loop.interrupting_long_steps():
            yield loop

    def _certify_and_escape(self, run: Run) -> Solved:
        with log_failures(is_probing=True) as failures:
            solved = self._escape_until_certified(run)
        # A probe's exception may be why no minimum was found.
        failures.raise_unless_avoided(has_succeeded=solved.termination is not Ending.UNCERTIFIED)
        return solved

    def _escape_until_certified(self, run: Run) -> Solved:
        """Certify the final point of a run, and continue from a lower point for as long as it is not a minimum.

        Each escape uses the first of these ways that applies and succeeds:
        1. a search across kinks, which is made at most once,
        2. the descent step that the certificate has found,
        3. short restarts nearby,
        4. an aimed restart from a point that is flat without a reason, which is otherwise no success.

        Before these, Newton's method once finishes a run that has left out some or all of its steps. Where the Hessian
        is costly, that replaces the first.

        Return the last run with its certificate. A run that has diverged or was stopped gets no certificate, and one
        that has ended in rounding noise returns to the optimum before that noise.
        """
        if not self.certifies:
            before_noise = self._solve_before_noise(Solved(run))
            return Solved(mark_if_infeasible(before_noise.run if before_noise else run, self.problem))
        solved = Solved(run)
        examined = unexplained = runaway = None
        asymptote_reason = None
        may_finish_by_newton = True
        may_search_kinks = not self.problem.route.descends_first
        for num_escapes in range(_MAX_ESCAPES + 1):
            if run.status.ending not in (Ending.CONVERGED, Ending.STEP_LIMIT):
                return explain_collapse(Solved(run), self.problem)
            with self.interruptible_after(run) as loop:
                examined = self._examine(run)
            if loop.stop_reason:
                return Solved(run.with_ending(loop.stop_reason))
            assert examined is not None
            certificate = examined.certificate
            if certificate.obstacle == "asymptote":
                asymptote_reason = certificate.reason
            flatness = examined.flatness
            solved = Solved(run, certificate, examined.model, flatness.edge)
            probe_units = functools.cache(functools.partial(find_variables_in_wrong_units, self.problem, run, flatness))
            remaining_steps = self.steps - run.steps
            is_last = remaining_steps <= 0 or num_escapes == _MAX_ESCAPES
            if is_last or solved.passes_tests_of_minimum:
                unexplained = self._find_unexplained_flatness(solved, flatness, probe_units)
                lower_run = None if is_last else self._restart_as_aimed(run, unexplained, certificate.tolerance)
                if lower_run is None:
                    break
                run = lower_run
                continue

            limited = dataclasses.replace(self, max_work=choose_max_work(self.problem, run))
            if before_noise := limited._solve_before_noise(solved):
                solved, unexplained = before_noise, None
                break

            has_converged = _has_converged_by_own_test(run)
            lower_run = None
            if has_converged and may_finish_by_newton and _may_gain_from_newton(run, certificate, self.problem):
                may_finish_by_newton = False
                if can_finish_by_newton(self.problem):
                    lower_run = self.run_algorithm(run.x, remaining_steps, run, algorithm=Algorithm.NEWTON_FINISH)
            needs_search = has_converged and may_search_kinks and self._should_search_kinks(certificate, num_escapes)
            if lower_run is None and needs_search:
                may_search_kinks = False
                lower_run = limited._search_across_kinks(run)
            if lower_run is None and certificate.step is not None:
                escape_point = self._choose_escape_point(run, certificate)
                lower_run = self.run_algorithm(escape_point, remaining_steps, previous_run=run)
            if lower_run is None and has_converged and self.restarts_nearby:
                lower_run = limited._restart_nearby(run, examined) or self._restart_in_other_units(run, probe_units())
            unexplained = self._find_unexplained_flatness(solved, flatness, probe_units) if lower_run is None else None
            if unexplained and unexplained.obstacle == "asymptote":
                runaway = _Runaway(run, unexplained)
            lower_run = lower_run or self._restart_as_aimed(run, unexplained, certificate.tolerance)
            if lower_run is None:
                break
            run = lower_run
        if runaway and not unexplained and solved.is_flat_minimum and is_still_in_valley(solved.run, runaway.run):
            unexplained = runaway.finding
        if unexplained and solved.certificate:
            changes = {"verdict": Verdict.INCONCLUSIVE, "reason": unexplained.reason, "obstacle": unexplained.obstacle}
            solved = Solved(solved.run, dataclasses.replace(solved.certificate, **changes), solved.model)
        solved = explain_underflow(match_status_to_certificate(solved, self.problem), asymptote_reason)
        return explain_collapse(solved, self.problem)

    def _find_unexplained_flatness(
        self, solved: Solved, flatness: Flatness, probe_units: Callable[[], WrongUnits]
    ) -> UnexplainedFlatness | None:
        """Test a flat or undecided end for dormant and runaway variables, and for those in wrong units."""
        problem, run = self.problem, solved.run
        if problem.is_quadratic_program or is_exact_fit(problem, run, flatness):
            return None
        if solved.passes_tests_of_minimum:
            return find_descent_behind_hinge(problem, run, flatness)
        judged = match_status_to_certificate(solved, problem)
        if not judged.is_flat_minimum:
            # Far in a tail, the derivatives may show a slope or a kink that no value confirms.
            has_obstacle = solved.certificate is not None and solved.certificate.obstacle not in (None, "kink")
            is_undecided = judged.termination is Ending.UNCERTIFIED and not has_obstacle
            may_be_in_tail = is_undecided and not problem.route.descends_first
            return find_dormant_variables(problem, run, flatness) if may_be_in_tail else None

        def descend(restricted: HostProblem, x: np.ndarray) -> Run:
            return dataclasses.replace(self, problem=restricted).run_algorithm(x, _FLOOR_STEPS, run, is_tentative=True)

        dormant = find_dormant_variables(problem, run, flatness) or find_descent_behind_hinge(problem, run, flatness)
        if dormant:
            return dormant
        slope = find_faint_slope(problem, run, flatness.hessian)
        if slope and not all(np.allclose(x, run.x, rtol=_MAX_CURVED_MOVE) for x in slope.restarts):
            return slope
        return find_runaway_variables(problem, run, flatness, descend) or slope or probe_units().finding

    def _restart_as_aimed(self, run: Run, unexplained: UnexplainedFlatness | None, min_gain: float) -> Run | None:
        """Return an aimed restart that ends lower than a run that has converged in unexplained flatness, or None."""
        if unexplained is None or not _has_converged_by_own_test(run):
            return None
        return self._try_starts(run, unexplained.restarts, min_gain)

    def _solve_before_noise(self, solved: Solved) -> Solved | None:
        """If a run has ended in rounding noise, return the optimum before that noise. Otherwise return None."""
        run = solved.run
        if not _has_converged_by_own_test(run):
            return None
        has_failed = match_status_to_certificate(solved, self.problem).termination is not Ending.CONVERGED
        if solved.edge is not None and not has_failed:
            return None
        bounded = exclude_noisy_ranges(self.problem, run, has_failed=has_failed)
        if bounded is None:
            return None
        steps = min(self.steps - run.steps, max(run.steps, SHORT_RUN_STEPS))
        retry = dataclasses.replace(self, problem=bounded).run_algorithm(run.x, steps, run, is_tentative=True)
        if retry.status.ending is not Ending.CONVERGED:
            return None

        # A fast oscillation looks like noise too, so a flat minimum is not given up for a higher one.
        retried = self.certify(retry)
        return retried if retried.edge or (has_failed and retried.passes_tests_of_minimum) else None

    def _restart_nearby(self, run: Run, examined: ExaminedPoint) -> Run | None:
        """Return a restart near the end of a run that ends lower, or None."""
        edge = examined.flatness.edge
        solver = self if edge is None else dataclasses.replace(self, problem=edge.bound_variables(self.problem, run.x))
        lower_run = Restarts(solver.problem, self.steps, solver.run_algorithm).find_lower_run(run, examined)
        if lower_run is None and edge is not None:
            return self._try_starts(run, search_behind_edge(self.problem, run, edge), MIN_TERM_GAIN)
        return lower_run

    def _restart_in_other_units(self, run: Run, wrong_units: WrongUnits) -> Run | None:
        """Return a restart from rescaled variables that ends lower, or None. These restarts have their own budget."""
        limited = dataclasses.replace(self, max_work=choose_max_work(self.problem, run))
        return limited._try_starts(run, wrong_units.starts, MIN_TERM_GAIN)

    def _try_starts(self, run: Run, starts: list[np.ndarray], min_gain: float) -> Run | None:
        return Restarts(self.problem, self.steps, self.run_algorithm).try_starts(run, starts, min_gain)

    def _should_search_kinks(self, certificate: Certificate, num_escapes: int) -> bool:
        """Return whether to search across kinks from a certified point, after `num_escapes` escapes from other points.

        If the certificate has found a descent step, the search is postponed until repeated escapes suggest that the run
        is jammed on kinks. By differences those are costly, so one sign of a kink suffices.
        """
        is_jammed = certificate.obstacle == "kink" and descends_by_differences(self.problem)
        if certificate.step is not None and not is_jammed and num_escapes < _ESCAPES_BEFORE_SEARCH:
            return False
        return self._may_be_on_kink(certificate)

    def _may_be_on_kink(self, certificate: Certificate) -> bool:
        """Whether a small problem may have stopped on a kink that the method of multipliers does not know."""
        problem = self.problem
        may_have_kinks = any(
            isinstance(part, Numerical) or part.uses_differences or not part.is_smooth
            for part in problem.unstacked_functions
        )
        is_small = len(problem.lower) <= MAX_DENSE_VARIABLES
        return _is_unresolved(certificate) and may_have_kinks and not problem.must_stay_feasible and is_small

    def _search_across_kinks(self, run: Run) -> Run | None:
        """Continue a run by BFGS for nonsmooth functions. Return the continued run, or None if it is of no use.

        The continued run is returned if it ends at a feasible point, and one of these holds:
        - It has lowered the value.
        - It began at an infeasible point.
        - It was stopped early, which the caller needs to know.
        """
        problem = self.problem
        remaining_steps = self.steps - run.steps
        max_search_steps = min(remaining_steps, _SEARCH_STEPS_PER_VARIABLE * (len(run.x) + _SEARCH_EXTRA_VARIABLES))
        continued_run = self.run_algorithm(
            run.x, max_search_steps, previous_run=run, algorithm=Algorithm.NONSMOOTH_SEARCH
        )

        # The search normally ends by using up `max_search_steps`, so relabel that ending as converged. Keep the ending
        # only if the total number of steps, including those of `run`, has reached the user's limit.
        if continued_run.status.ending is Ending.STEP_LIMIT and continued_run.steps < self.steps:
            continued_run = continued_run.with_ending(Ending.CONVERGED)

        tolerance = problem.tolerance
        if problem.infeasibility(continued_run.x) > tolerance:
            return None
        began_infeasible = problem.infeasibility(run.x) > tolerance
        is_lower = continued_run.value < run.value - _SEARCH_MIN_DECREASE * tolerance * abs(run.value)
        was_stopped = continued_run.status.ending is not Ending.CONVERGED
        return continued_run if is_lower or began_infeasible or was_stopped else None

    def _choose_escape_point(self, run: Run, certificate: Certificate) -> np.ndarray:
        """Return the lower point that a certificate has found near a run's end, moved a little at random.

        The certificate has a unit `direction`, a `step` along it, and the `decrease` there. A saddle may have further
        directions of descent, and the random move gives the point a component along them.
        """
        problem = self.problem

        # These fields are optional in a certificate, but are set if it has found a lower point.
        step = certificate.step or 0.0
        decrease = certificate.decrease or 0.0
        lower_point = run.x + step * np.asarray(trees.flatten(certificate.direction), np.float64)
        random_move = _ESCAPE_NOISE * abs(step) * variable_sizes_of(lower_point) * random_direction(lower_point.size)

        with np.errstate(all="ignore"):
            for fraction in _ESCAPE_NOISE_FRACTIONS:
                candidate = problem.clip_to_bounds(lower_point + fraction * random_move)
                if problem.objective.value(candidate) < run.value - decrease / 2:
                    return candidate
        return problem.clip_to_bounds(lower_point)


def _may_gain_from_newton(run: Run, certificate: Certificate, problem: HostProblem) -> bool:
    """Return whether a run has saved Hessians, and has ended at a point that more of them may resolve.

    They will not if the certificate is merely over budget, or on an asymptote or a plateau. Differences also cannot
    resolve a kink.
    """
    has_small_gradient = certificate.predicted_decrease is not None
    is_settled = certificate.obstacle in ("budget", "asymptote", "plateau") and has_small_gradient
    if is_settled or not _is_unresolved(certificate):
        return False
    if problem.route.descends_first:
        return True
    has_saved_hessians = "trust-region" not in run.status.algorithm_ids or bool(run.scalars.get("has_idle_directions"))
    can_resolve = certificate.obstacle != "kink" and problem.objective.function.has_matrices(run.x)
    return descends_by_differences(problem) and has_saved_hessians and can_resolve


def _is_unresolved(certificate: Certificate) -> bool:
    return certificate.verdict in (Verdict.INCONCLUSIVE, Verdict.NOT_STATIONARY)


def _check_kkt_matrix_fits(problem: HostProblem, x: np.ndarray) -> None:
    """Raise an `InputError` if a constrained problem needs a dense KKT matrix that would not fit into memory."""
    if problem.constraints is None or problem.route.descends_first:
        return
    if all(function.has_matrices(x) for function in problem.functions):
        return
    num_constraints = len(problem.constraints.lower_limits)
    description = f"{len(x)} variables with dense derivatives and {num_constraints} constraints"
    num_bytes = _KKT_BYTES_PER_ENTRY * (len(x) + num_constraints) ** 2
    check_fits_in_memory("x0", description, num_bytes, "fewer variables, or sparse derivatives")


def _has_empty_polyhedron(problem: HostProblem, x: np.ndarray) -> bool:
    """Whether the constraints are matrices, and HiGHS finds that no point within the bounds meets them."""
    constraints = problem.constraints
    if constraints is None or not constraints.function.is_linear:
        return False
    from scipy.optimize import LinearConstraint, milp  # Unlike `linprog`, `milp` takes rows with two limits.

    rows = LinearConstraint(constraints.function.jacobian(x), constraints.lower_limits, constraints.upper_limits)  # pyright: ignore[reportArgumentType]
    return milp(np.zeros(len(x)), constraints=rows, bounds=(problem.lower, problem.upper)).status == _HIGHS_INFEASIBLE


def _has_converged_by_own_test(run: Run) -> bool:
    """Return whether a run has converged by the algorithm's own test, and not by a stopping rule of the user's."""
    return run.status.ending is Ending.CONVERGED and int(run.status.test) == NO_STOPPING_RULE
