"""The default solver from the user's arguments to its answer, with one journal of checkpoints for all its runs."""

from __future__ import annotations

import dataclasses
import time
from pathlib import Path

import numpy as np
from jaxtyping import PyTree

from ...core.checkpoints._revisions import revision_of_run
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.errors import check_count
from ...core.models._torch_row_mean import RowMeanProblem
from ..journal import Journal, is_host_journal
from ..multistart import plan_search, solve_from_starts
from ..problem.passes import PassFunction
from ..problem.specification import ProblemSpec
from ..solver import DefaultSolver
from .answer import Answer
from .precision import solve_in_float64
from .rounding import name_precision_if_doubtful
from .rows import join_if_rows_interact, solve_on_all_rows

__all__ = ["solve_call"]

_FIRST_REVISION_WITH_FLOAT64 = 4  # The restart points of earlier runs hold values of their blocks, in float32.


def solve_call(
    spec: ProblemSpec, solver: DefaultSolver, starts: PyTree, checkpoint: Checkpoint | str | Path | None
) -> Answer:
    """Minimize the problem of `spec`, which the `solver` holds. `starts` and `checkpoint` are the user's arguments."""
    check_count("steps", solver.steps, 0)
    start = solver.problem.flat_start
    plan = None if starts is None else plan_search(solver, starts)
    checkpoint = None if checkpoint is None else Checkpoint.of(checkpoint)
    saved = checkpoint and checkpoint.load()
    is_of_earlier_release = (
        saved is not None and revision_of_run("default solver", saved) < _FIRST_REVISION_WITH_FLOAT64
    )

    problem, warnings = join_if_rows_interact(solver.problem, keeps_batches=is_of_earlier_release)
    solver = dataclasses.replace(solver, problem=problem, start_time=time.perf_counter())
    if checkpoint is not None:
        if plan is None and saved is not None and not is_host_journal(saved):
            return Answer(solver, solver.solve(start, checkpoint))
        journal = Journal(checkpoint, problem, start, solver.options, saved, search=plan or ())
        steps = max(solver.steps, journal.steps) if plan is None else solver.steps
        solver = dataclasses.replace(solver, steps=steps, journal=journal)
        start = journal.origin

    def solve(solver: DefaultSolver) -> Answer:
        if plan is None:
            return Answer(solver, solver.solve(start))
        return Answer(solver, *solve_from_starts(solver, starts))

    if problem.dtype == np.float64:
        answer = solve_on_all_rows(solver, solve)
    elif is_of_earlier_release:
        answer = name_precision_if_doubtful(solve_on_all_rows(solver, solve))
    else:
        answer = solve_in_float64(spec, solver, solve, is_search=plan is not None)

    if solver.journal is not None:
        solver.journal.save(answer.best.run)

    # The running statistics of the returned module must come from the blocks that have given the answer.
    function = answer.solver.problem.objective.function
    if isinstance(spec.problem, RowMeanProblem) and isinstance(function, PassFunction) and function.in_torch:
        spec.problem.model.blocks = function.in_torch.model.blocks
    return answer.with_warnings(*warnings)
