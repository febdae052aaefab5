"""`run`: check the arguments, prepare a run of any solver, and execute it."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from jaxtyping import Array, PyTree

from ..algorithms.solver import Solver
from ..checkpoints.changed_runs import restart_solver_if_changed
from ..checkpoints.checkpoint import Checkpoint
from ..compilation.debugging import allows_nonfinite
from ..errors import InputError, check_flag
from ..objectives.host_calls import reraising_callback_errors
from ..objectives.prepared import PreparedProblem, prepare_problem
from ..objectives.problem import Problem
from ..objectives.stream import Stream
from ..results.result import warn_if_diverged
from ..results.solution import Solution
from ._job import accepts_run_options, current_job
from .execution import RunExecutor
from .privacy import review_private_run
from .private_key import choose_private_key
from .progress import Progress
from .setup import RunSetup, prepare_run, with_spaced_records, with_subsampled_records
from .stopping import StoppingRule
from .stream_run import make_stream_run, open_stream

__all__ = ["execute_run", "run"]


@accepts_run_options
@allows_nonfinite
def run(
    problem: Problem | PreparedProblem | Callable[..., Any],
    x0: PyTree,
    solver: Solver,
    *,
    args: tuple = (),
    has_aux: bool = False,
    steps: int = 1000,
    stop: StoppingRule | None | str = "auto",
    key: Array | int | None = None,
    record: Sequence[str] | None = None,
    every: int | None = None,
    callback: Callable[[Progress], Any] | None = None,
    checkpoint: Checkpoint | str | Path | None = None,
    progress: bool | str = "auto",
    seconds: float | None = None,
    throw: bool = False,
    default_every: int | None = None,
    measures_result: bool = True,
) -> Solution:
    """Run a solver from `x0`. Arguments, result and errors are those of `fallline.minimize` with a solver.

    Two more arguments serve the library's own tools:
    - `default_every`: the number of steps between records if the user gives no `every`.
    - `measures_result`: whether the final metrics must be computed on all data. If False, a subsample may be used,
      which suits a caller that evaluates the final point itself.

    The decorator `accepts_run_options` passes `callback`, `checkpoint`, `progress` and `seconds` on to the loop, so
    this function does not need to.
    """
    start_time = time.perf_counter()
    check_flag("throw", throw)
    is_key_secret = False
    if isinstance(solver, Solver) and solver.is_private:
        key, is_key_secret = choose_private_key(key, checkpoint)
    record_interval = default_every if every is None else every

    user_problem = problem.user_problem if isinstance(problem, PreparedProblem) else problem

    # A stream of batches needs a loop of its own, in which Python hands each step its batch.
    if isinstance(user_problem, Stream):
        if isinstance(problem, PreparedProblem):
            prepared_stream, start = problem, x0
        else:
            prepared_stream = prepare_problem(
                user_problem, x0, args=args, has_aux=has_aux, required_oracles=solver.needs
            )
            start = prepared_stream.x
        batch_problem, batch_solver, reader = open_stream(
            prepared_stream, solver, tracks_position=checkpoint is not None
        )
        with closing(reader):
            setup = prepare_run(
                batch_problem,
                start,
                batch_solver,
                args=(),
                has_aux=False,
                steps=steps,
                stop=stop,
                key=key,
                record=record,
                every=1 if record_interval is None else record_interval,
            )
            setup = restart_solver_if_changed(setup, is_stream=True)
            executor = make_stream_run(user_problem, setup, reader)
            return execute_run(executor, start_time, throw, is_key_secret=is_key_secret)

    setup = prepare_run(
        problem, x0, solver, args, has_aux, steps=steps, stop=stop, key=key, record=record, every=record_interval
    )

    setup = restart_solver_if_changed(setup)

    # By default, records are estimated on a subsample of the data.
    if every is None:
        setup = _with_default_records(setup, stop, checkpoint)
        if default_every is None and setup.plan.uses_subsample:
            setup = with_spaced_records(setup)
    if not measures_result:
        setup = _with_subsampled_final_metrics(setup)

    def untraced_objective(x: PyTree) -> Array:
        """Call the user's original objective, so that `jax.debug_nans` can locate a NaN after a divergence."""
        point = setup.rebuild(x)
        return user_problem.value(point) if isinstance(user_problem, Problem) else user_problem(point, *args)

    return execute_run(RunExecutor(setup, untraced_objective), start_time, throw, is_key_secret=is_key_secret)


def _with_subsampled_final_metrics(setup: RunSetup) -> RunSetup:
    """If a run estimates its records on a subsample, return a setup that estimates the final metrics there too."""
    if not setup.plan.uses_subsample:
        return setup
    return dataclasses.replace(setup, plan=dataclasses.replace(setup.plan, estimates_result=True))


def _with_default_records(
    setup: RunSetup, stop: StoppingRule | None | str, checkpoint: Checkpoint | str | Path | None
) -> RunSetup:
    """Estimate the records on a subsample, unless the run continues one with exact records."""
    estimating = with_subsampled_records(setup, has_user_rule=not isinstance(stop, str))
    if estimating.plan.uses_subsample and checkpoint is not None:
        saved = Checkpoint.of(checkpoint).load()
        if saved is not None and not saved.about.get("estimates"):
            return setup
    return estimating


def execute_run(prepared_run: RunExecutor, start_time: float, throw: bool, *, is_key_secret: bool) -> Solution:
    """Execute a prepared run, and return its solution. With `throw`, a run that does not converge raises `RunError`."""
    setup = prepared_run.setup

    def review(solution: Solution) -> Solution:
        if not setup.solver.is_private:
            return solution
        return review_private_run(solution, setup.solver, setup.problem, is_seeded=not is_key_secret)

    # `prepare_run` sets `keep_last_finite` exactly when the call is inside `jit` or `vmap`. The run is then one traced
    # loop, during which no Python code can run.
    is_inside_transformation = setup.plan.keep_last_finite
    if is_inside_transformation:
        with current_job() as job:
            job.refuse_host_options()
        if throw:
            raise InputError("throw", got=True, expected="False inside jit or vmap; check the status outside")
        return review(prepared_run.run_inside_jit())

    setup.solver.check(prepared_run.problem, setup.x)
    try:
        with reraising_callback_errors():
            solution = review(prepared_run.run_in_chunks(start_time))
    except ValueError as error:
        # JAX cannot differentiate a `while_loop` in reverse mode. Reword that error, and let any other error pass.
        if "Reverse-mode differentiation" not in str(error):
            raise
        expected = "one that JAX can differentiate: with lax.scan, or fori_loop between fixed numbers"
        raise InputError("problem", got=f"{setup.problem.label} with a while_loop", expected=expected) from error

    if throw:
        return solution.raise_for_status()
    warn_if_diverged(solution.status)
    return solution
