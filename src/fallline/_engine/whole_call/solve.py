"""The default solver from the user's arguments to its answer, with one journal of checkpoints for all its runs."""

import dataclasses
import time

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.checkpoints.checkpoint import Checkpoint
from ...core.errors import check_count
from ...parts.workers import Workers
from ..account import LOGGER
from ..answer import Answer
from ..journal import Journal
from ..multistart import Rounds, plan_search, solve_from_starts
from ..problem.specification import ProblemSpec
from ..solver import DefaultSolver
from .precision import solve_in_float64
from .rows import join_if_rows_interact, solve_on_all_rows

__all__ = ["solve_call"]


def solve_call(
    spec: ProblemSpec,
    solver: DefaultSolver,
    starts: PyTree,
    workers: Workers | None,
    checkpoint: Checkpoint | None,
) -> Answer:
    """Minimize the problem of `spec`, which the `solver` holds. A run in the `checkpoint` continues."""
    check_count("steps", solver.steps, 0)
    start = solver.problem.flat_start
    plan = None if starts is None else plan_search(solver, starts)
    LOGGER.info("route for %d variables in %s: %s", len(start), solver.problem.dtype, solver.problem.route)

    problem, warnings = join_if_rows_interact(solver.problem)
    solver = dataclasses.replace(solver, problem=problem, start_time=time.perf_counter())
    if checkpoint is not None:
        journal = Journal(checkpoint, problem, start, solver.options, plan)
        steps = max(solver.steps, journal.steps) if plan is None else solver.steps
        if not np.array_equal(journal.origin, start):
            start = journal.origin
            problem = dataclasses.replace(problem, template=problem.tree(start))
        solver = dataclasses.replace(solver, problem=problem, steps=steps, journal=journal)

    has_64_bits = jax.config.read("jax_enable_x64")  # A widened search runs under another setting.

    def solve(solver: DefaultSolver) -> Answer:
        if plan is None:
            return Answer(solver, solver.solve(start))
        with Rounds(solver.problem, workers, spec, plan.num_starts, has_64_bits=has_64_bits) as rounds:
            return solve_from_starts(solver, plan, rounds)

    if problem.dtype == np.float64:
        answer = solve_on_all_rows(solver, solve)
    else:
        answer = solve_in_float64(spec, solver, solve, is_search=plan is not None)

    if solver.journal is not None:
        solver.journal.save(answer.best.run)
    return answer.with_warnings(*warnings)
