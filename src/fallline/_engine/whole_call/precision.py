"""A problem in float32 is finished and judged in float64.

A cheap problem runs in float64 from its start, since a second compilation would cost more than float32 saves. A costly
one descends in float32 first. So does a neural network, which in float64 may go on gaining a little for ever.
"""

import dataclasses
import sys
from collections.abc import Callable

import jax
import numpy as np

from ...core.arrays.memory import device_memory_bytes
from ...core.errors import InputError
from ...core.results.status import NO_STOPPING_RULE, Ending
from ...core.running.progress import Progress
from ...core.tracing._widening import keep_user_precision, narrow_array
from ..answer import Answer, continue_run
from ..loop import Run, RunOptions
from ..plan import MAX_DENSE_SPECTRUM_SIZE
from ..problem.functions import MAX_DENSE_VARIABLES
from ..problem.problem import HostProblem
from ..problem.specification import ProblemSpec
from ..problem.widening import can_widen, widen_problem
from ..settling import CONVERGENCE_WINDOW
from ..solved import Solved
from ..solver import SHORT_RUN_STEPS, DefaultSolver
from .rounding import choose_after_rounding, name_precision_if_doubtful
from .rows import solve_on_all_rows

__all__ = ["solve_in_float64"]

# The array entries of a cheap gradient, which takes about ten milliseconds. A network needs ten times as many.
_MAX_CHEAP_WORK = 3e6
_MAX_CHEAP_NETWORK_WORK = 3e5

_MIN_FINISHING_STEPS = 500  # On raw data, float32 may stall after a dozen steps of the hundreds that are needed.
_MIN_NETWORK_STEPS = 2 * CONVERGENCE_WINDOW  # Fewer cannot show that a network has settled.
_MAX_WIDE_STEPS = 1000  # A statistical model needs a few hundred. One that needs more behaves as a network.
_STEP_COST_RATIO = 2  # of float64 to float32
_BYTES_PER_ENTRY = 32  # of an intermediate array in float64, with its derivatives in a product with the Hessian


def solve_in_float64(
    spec: ProblemSpec, solver: DefaultSolver, solve: Callable[[DefaultSolver], Answer], *, is_search: bool
) -> Answer:
    """Return the answer to the problem of `spec`, which the `solver` has in float32. `solve` runs a whole call."""
    problem = solver.problem

    def solve_in_float32() -> Answer:
        return solve_on_all_rows(solver, solve)

    if not (can_widen(spec, problem) and _is_affordable(problem)):
        return name_precision_if_doubtful(solve_in_float32())
    if not _is_cheap(problem):
        descent = solve_on_all_rows(solver, solve if is_search else _descend)
        return _finish(spec, descent, is_certified=is_search).with_warnings(*descent.warnings)

    steps = solver.steps if is_search else min(solver.steps, _limit_wide_steps(problem))
    wide = _solve_widened(spec, dataclasses.replace(solver, steps=steps), problem.flat_start, solve)
    if wide is not None and wide.best.termination is Ending.STEP_LIMIT and steps < solver.steps:
        run = wide.best.run
        if problem.route.descends_first or _is_nearly_zero(problem, run):
            narrow = _continue_in_float32(solver, run)
            if problem.route.descends_first or narrow.best.termination is not Ending.UNCERTIFIED:
                return narrow
        wide = _solve_widened(spec, solver, run.x, lambda solver: Answer(solver, continue_run(solver, run, run.x)))
    if wide is None:
        return name_precision_if_doubtful(solve_in_float32())
    return choose_after_rounding(problem, wide, solve_in_float32)


def _limit_wide_steps(problem: HostProblem) -> int:
    """Return the number of steps after which a run in float64 may be one that never ends, as a network's does."""
    if problem.constraints is not None:
        return sys.maxsize
    if problem.route.descends_first:
        return _MAX_WIDE_STEPS if problem.route.is_network else sys.maxsize
    return SHORT_RUN_STEPS if problem.objective.function.work.multiplies_matrices else sys.maxsize


def _is_cheap(problem: HostProblem) -> bool:
    """Return whether the run takes few steps, as Newton's method does, or has cheap gradients."""
    route = problem.route
    if not route.descends_first:
        return True
    is_large_network = route.is_network and route.cost.n > MAX_DENSE_VARIABLES
    max_work = _MAX_CHEAP_NETWORK_WORK if is_large_network else _MAX_CHEAP_WORK
    return not route.has_layers and route.cost.gradient_work <= max_work


def _is_affordable(problem: HostProblem) -> bool:
    """Return False if memory is short, and for a large network, which would go on for as long as its whole run."""
    function = problem.objective.function
    work = problem.route.cost.program if problem.route.descends_first else function.work
    if _BYTES_PER_ENTRY * work.evaluation / function.num_blocks > device_memory_bytes():
        return False
    return _is_cheap(problem) or not problem.route.is_network or len(problem.lower) <= MAX_DENSE_SPECTRUM_SIZE


def _descend(solver: DefaultSolver) -> Answer:
    return Answer(solver, Solved(solver.run_algorithm(solver.problem.flat_start, solver.steps)))


def _finish(spec: ProblemSpec, descent: Answer, *, is_certified: bool) -> Answer:
    """Continue a descent in float64, for about its own cost. The winner of a search `is_certified` in float32."""
    solver, run = descent.solver, descent.best.run

    def judge_in_float32() -> Answer:
        if is_certified:
            return descent
        return solve_on_all_rows(solver, lambda solver: Answer(solver, solver.finish_and_certify(run)))

    has_settled = run.status.ending in (Ending.CONVERGED, Ending.UNCERTIFIED) and run.status.test == NO_STOPPING_RULE
    if is_certified:  # In a search, `steps` limits each descent alone.
        solver = dataclasses.replace(solver, steps=solver.steps + run.steps, restarts_nearby=False)

    def finish(solver: DefaultSolver) -> Answer:
        min_steps = _MIN_NETWORK_STEPS if solver.problem.route.has_layers else _MIN_FINISHING_STEPS
        steps = min(max(min_steps, run.steps // _STEP_COST_RATIO), solver.steps - run.steps)
        finished = solver.run_algorithm(run.x, steps, run)
        is_too_long = finished.status.ending is Ending.STEP_LIMIT
        return Answer(solver, Solved(finished) if is_too_long else solver.finish_and_certify(finished))

    is_interpolating = solver.problem.route.has_layers and _is_nearly_zero(solver.problem, run)
    may_finish = has_settled and run.steps < solver.steps and not is_interpolating
    wide = _solve_widened(spec, solver, run.x, finish) if may_finish else None
    if wide is None:
        return name_precision_if_doubtful(judge_in_float32())
    if wide.best.termination is Ending.STEP_LIMIT and wide.best.certificate is None:
        return _keep_search(_continue_in_float32(solver, wide.best.run), descent)
    return choose_after_rounding(solver.problem, _keep_search(wide, descent), judge_in_float32)


def _is_nearly_zero(problem: HostProblem, run: Run) -> bool:
    """Return whether a long descent has brought the loss to nearly 0, where a network in float64 would never end."""
    return abs(run.value) < problem.machine_epsilon * run.first_value and run.steps > _MIN_NETWORK_STEPS


def _continue_in_float32(solver: DefaultSolver, run: Run) -> Answer:
    """Take over a run that has used up its steps in float64."""
    answer = solve_on_all_rows(solver, lambda solver: Answer(solver, continue_run(solver, run, run.x)))
    return name_precision_if_doubtful(answer)


def _keep_search(finished: Answer, search: Answer) -> Answer:
    """Return a finished answer with the record and the other minima of the search that has led to it, if any has."""
    if search.record is None:
        return finished
    certificate = finished.best.certificate
    winner = (certificate,) if certificate and finished.best.termination is Ending.CONVERGED else ()
    others = tuple(minimum for minimum in search.minima if minimum is not search.best.certificate)
    record = dataclasses.replace(search.record, best_value=finished.best.run.value)
    return finished._replace(minima=winner + others, record=record)


def _solve_widened(
    spec: ProblemSpec, solver: DefaultSolver, x: np.ndarray, solve: Callable[[DefaultSolver], Answer]
) -> Answer | None:
    """Return the answer of the widened problem, whose run begins at `x`, or None if it is not the user's."""
    wide = widen_problem(spec, solver.problem, x)
    if wide is None:
        return None
    wide_solver = dataclasses.replace(solver, problem=wide, options=_narrow_callback(solver.options, solver.problem))
    try:
        with jax.enable_x64(True):
            return solve_on_all_rows(wide_solver, solve)
    except InputError as error:
        if error.argument == "lower_bound":  # Rounded data may break a true bound by more than float64 allows.
            return None
        raise


def _narrow_callback(options: RunOptions, problem: HostProblem) -> RunOptions:
    """Return the options of a widened run, whose callback still sees the user's own `problem` and precision."""
    callback = options.callback
    if callback is None:
        return options

    def report(progress: Progress) -> object:
        def read_state() -> object:
            return jax.tree.map(narrow_array, progress.state())

        prepared = problem.traced()
        return callback(dataclasses.replace(progress, state=read_state, problem=prepared and prepared.problem))

    return dataclasses.replace(options, callback=keep_user_precision(report))
