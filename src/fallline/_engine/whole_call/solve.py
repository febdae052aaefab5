"""The default solver from the user's arguments to its answer, with one journal of checkpoints for all its runs."""

from __future__ import annotations

import dataclasses
import time

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.checkpoints._revisions import FIRST_REVISION_WITH_FLOAT64, revision_of_run
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.checkpoints.saved_run import SavedRun
from ...core.errors import check_count
from ...parts.workers import Workers
from ..account import LOGGER
from ..journal import Journal, is_host_journal
from ..multistart import Rounds, plan_search, solve_from_starts
from ..problem.specification import ProblemSpec
from ..solver import DefaultSolver
from .answer import Answer
from .precision import solve_in_float64
from .rounding import name_precision_if_doubtful
from .rows import join_if_rows_interact, solve_on_all_rows

__all__ = ["solve_call"]


def solve_call(
    spec: ProblemSpec,
    solver: DefaultSolver,
    starts: PyTree,
    workers: Workers | None,
    checkpoint: Checkpoint | None,
    saved: SavedRun | None,
) -> Answer:
    """Minimize the problem of `spec`, which the `solver` holds. `saved` is the run that the `checkpoint` holds."""
    check_count("steps", solver.steps, 0)
    start = solver.problem.flat_start
    plan = None if starts is None else plan_search(solver, starts)
    LOGGER.info("route for %d variables in %s: %s", len(start), solver.problem.dtype, solver.problem.route)
    is_of_earlier_release = saved is not None and revision_of_run("default solver", saved) < FIRST_REVISION_WITH_FLOAT64

    problem, warnings = join_if_rows_interact(solver.problem, keeps_batches=is_of_earlier_release)
    solver = dataclasses.replace(solver, problem=problem, start_time=time.perf_counter())
    if checkpoint is not None:
        if plan is None and saved is not None and not is_host_journal(saved):
            return Answer(solver, solver.resume_compiled(start, checkpoint, saved))
        journal = Journal(checkpoint, problem, start, solver.options, saved, search=plan or ())
        steps = max(solver.steps, journal.steps) if plan is None else solver.steps
        solver = dataclasses.replace(solver, steps=steps, journal=journal)
        start = journal.origin

    has_64_bits = jax.config.read("jax_enable_x64")  # A widened search runs under another setting.

    def solve(solver: DefaultSolver) -> Answer:
        if plan is None:
            return Answer(solver, solver.solve(start))
        with Rounds(solver.problem, workers, spec, plan.num_starts, has_64_bits=has_64_bits) as rounds:
            return Answer(solver, *solve_from_starts(solver, plan, rounds))

    if problem.dtype == np.float64:
        answer = solve_on_all_rows(solver, solve)
    elif is_of_earlier_release:
        answer = name_precision_if_doubtful(solve_on_all_rows(solver, solve))
    else:
        answer = solve_in_float64(spec, solver, solve, is_search=plan is not None)

    if solver.journal is not None:
        solver.journal.save(answer.best.run)
    return answer.with_warnings(*warnings)
