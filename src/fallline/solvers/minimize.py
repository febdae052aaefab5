"""`minimize` with a default solver: it ends at a minimum, or says what the point is instead."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import jax
import numpy as np
import optax
from jaxtyping import Array, PyTree

from .._engine.compiled_solver import DEFAULT_STEPS, CompiledSolver
from .._engine.journal import ALGORITHM, has_descended_first
from .._engine.loop import RunOptions
from .._engine.problem.problem import HostProblem
from .._engine.problem.programs import NO_DERIVATIVE_ERRORS
from .._engine.problem.specification import ProblemSpec, find_processes, full_precision, open_host_problem
from .._engine.solver import GIVEN_SOLVER_STEPS, DefaultSolver
from .._engine.whole_call import solve_call
from ..core.algorithms._marks import plan_run
from ..core.algorithms.solver import Solver
from ..core.checkpoints.changed_runs import has_changed, restart_solver_if_changed
from ..core.checkpoints.checkpoint import Checkpoint, CheckpointError, read_checkpoint
from ..core.checkpoints.saved_run import SavedRun
from ..core.compilation.debugging import allows_nonfinite, rerun_with_nan_debugging
from ..core.errors import InputError, check_flag, is_inside_jax_transform, is_traced
from ..core.objectives.binding import check_against_plain_call
from ..core.objectives.constrained import Constrained
from ..core.objectives.constraint_forms import list_named_constraints
from ..core.objectives.prepared import PreparedProblem, prepare_problem
from ..core.objectives.problem import Problem
from ..core.objectives.stream import Stream
from ..core.results.result import suppress_divergence_warnings, warn_if_diverged
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running import loop
from ..core.running._job import (
    accepts_run_options,
    acting_together,
    current_team,
    mark_if_stopped,
)
from ..core.running.hosts import is_sharded
from ..core.running.progress import Progress, compile_clock
from ..core.running.setup import prepare_run
from ..core.running.stopping import StoppingRule
from ..core.tracing._masked_derivatives import masking_derivatives
from ..parts._ignored import warn_of_ignored_options
from ..parts.tuning.tuned import Tuned
from ..parts.workers import Workers, check_workers
from ._blocked_run import raise_if_blocked
from ._default_precision import review_for_float32
from ._results import (
    Outcome,
    build_solution,
    finalize_solution,
    round_solution,
)
from ._routes import run_by_route
from .review import review_bilevel_training, review_final_point

__all__ = ["minimize"]


@accepts_run_options
@allows_nonfinite
def minimize(
    problem: Problem | Callable[..., PyTree],
    x0: PyTree,
    solver: Solver | optax.GradientTransformation | None = None,
    *,
    lower: PyTree = None,
    upper: PyTree = None,
    constraints: PyTree = None,
    fixed: PyTree = None,
    starts: PyTree = None,
    args: tuple = (),
    has_aux: bool = False,
    steps: int | None = None,
    stop: StoppingRule | None | str = "auto",
    key: Array | int | None = None,
    record: Sequence[str] | None = None,
    every: int | None = None,
    callback: Callable[[Progress], object] | None = None,
    checkpoint: Checkpoint | str | Path | None = None,
    progress: bool | str = "auto",
    seconds: float | None = None,
    throw: bool = False,
    certify: bool = True,
    workers: Workers | None = None,
) -> Solution:
    """Minimize an objective from an initial point.

    Without a solver the default one is used, which needs no settings: Newton's method, or a quasi-Newton method where
    a Hessian is costly. The point where it ends is certified; from a saddle the run continues. It has converged only
    where the certificate finds no descent direction.

    **Arguments:**
    - `problem`: a callable `fn(x, *args) -> scalar`, or a `Problem`, such as `Residuals(model, x, y)` for a fit. The
      default solver also takes functions written in NumPy, and computes their derivatives by finite differences.
    - `x0`: any pytree of floating or complex arrays, or an Equinox or Flax NNX model. The default solver may compute
      in float64 whatever its dtype; `docs/reference/default_solver.md#precision` has the rules for all solvers.
      For a function in PyTorch it is a pytree of tensors or a module, which is not changed. Derivatives then come from
      autograd, and the solution has tensors or a trained copy of the module, on the same device.
    - `solver`: another method, such as `optimizer(optax.adam, learning_rate=1e-2)`. Its result is not certified.
      Some methods measure their default step size from a small problem first, except inside `jit` and `vmap`.
    - `lower`, `upper`: bounds: a number for all variables, or a pytree like `x0`, in which leaves may be missing.
      An initial point outside them is moved to them. Only the default solver takes them, and `fixed` and `starts`.
    - `constraints`: a function `c(x, *args)` whose results should all be 0; or SciPy's `LinearConstraint` or
      `NonlinearConstraint`; or a list of these. An interior-point method solves such problems, or an augmented
      Lagrangian method if Hessians are costly.
    - `fixed`: what stays as it is in `x0`: flags in a pytree like `x0`, such as `{"c": True}`.
    - `starts`: a number N searches for a lower minimum, with about the work of N further descents. The search replaces
      the components of a mixture or a network one at a time, or else hops between minima and restarts, as `key`
      decides. A pytree like `x0` with one more leading axis gives initial points instead. The solution is the lowest
      minimum that was found, `multistart` says how often it was reached, and `minima` has the certificates of up to 10.
      `steps` limits each descent; budgets, time limits and checkpoints cover all together.
    - `workers`: who makes the descents of that search, whose result does not depend on it. None runs compiled descents
      in a thread for each core, and all others here. A number, or −1 for all cores, also starts processes for the
      others, and 1 is always serial. A function like `map`, such as that of a Dask, Ray or MPI executor, gets them all.
    - `args`, `has_aux`: further arguments of the callable; whether it returns `(scalar, aux)`. A sparse matrix
      becomes JAX's `BCOO` or a sparse tensor where exact derivatives need that.
    - `steps`: the step limit: by default 10,000, or 1,000 for another solver.
    - `stop`: a stopping rule; `"auto"` takes the solver's own rule, `gradient_norm(1e-6)` for most; None runs to the
      step limit.
    - `key`: a key of `jax.random`, or a seed. Needed where solver or problem is random. Step `t` uses
      `fold_in(key, t)`. A private solver draws a secret one, except inside `jit` and `vmap`.
    - `record`: names of the scalars to keep in the history: what the problem measures (the default: `value` and
      `gradient_norm`), scalars of the solver's state, or counts such as `calls.gradient`. If the solver does not
      compute a metric itself, the loop does, and `calls` includes the cost. Inside `jit`, `vmap` and derivatives the
      default solver keeps only what is named here. A private solver measures only `model_norm`, unless `record` or
      `stop` names an exact metric.
    - `every`: steps between two records: 1 by default, or one pass over the data for minibatches. Metrics that the
      solver does not compute are known at the records only, so stopping rules are checked only there. On minibatches
      they are usually estimated from a fixed sample of the rows, at most every 16 steps, unless you give `every` or a
      rule that reads them. Beside estimates, a `call_budget` is checked at every step.
    - `callback`: called with a `Progress` a few times a second and at the end, as a `Monitor` may be; a true answer
      ends the run.
    - `checkpoint`: a folder for this run alone, or a `Checkpoint`. The run is saved there every few seconds; the same
      call then continues it, and the result is bitwise identical to that of an uninterrupted run, with or without a
      checkpoint. A run that ended at its step limit continues with a larger `steps`. If the folder cannot be written, a
      warning says so and the run continues.
    - `progress`: a bar on stderr; `"auto"` shows it in a terminal or a notebook after a second.
    - `seconds`: a time limit for this call, compiling included. It returns the point so far, with the status "budget".
    - `throw`: raise `RunError` unless the run converged.
    - `certify`: False skips the default solver's certificate, and its escapes from saddles. `success` then means only
      that the descent has converged, and a warning in the solution says so. It has no effect inside `jit` and `vmap`.

    If a function in JAX or PyTorch raises a numerical error at a trial point, the default solver shortens its step, and
    `warnings` names the error. If every shorter step fails too, the error is raised, with the best point as its `x`.

    Derivatives with respect to `args` pass through the default solver, by the implicit function theorem.

    **Final tests:** with a `solver` and `stop="auto"`, the last point of a small problem gets two more tests.
    - A Newton test follows a stalled run on a smooth problem of up to 100 variables. If the Hessian is positive
      definite and a Newton step gains only rounding errors, the status becomes *converged*.
    - A direct search follows a run of up to 12 (upper-level) variables that stalled, or reached a limit of at least 500
      steps. It sets `success`, but not the status, if it gains less than 3% of both the value and its total decrease.
      The gain must also be small beside the noise or the progress of the run's second half. The test fails at a minimum
      of 0 and, without constraints, where a direction is flat. It takes up to a few thousand values, which `calls` does
      not count.

    Each test compiles once. Neither runs inside `jit`, for NumPy functions or noisy simulators, or under constraints
    other than a simulator's set and the linear ones of a `CoupledBilevel`.

    A `Bilevel` with minibatches, in PyTorch or with more than 64 lower variables, gets another test. Its lower level is
    trained again with the initial upper variables, which `calls` does not count. `success` needs an upper loss below
    that baseline by 1% and by two standard errors.

    **Returns:** a `Solution`. With the default solver it has a `certificate`, and for `Residuals` or a negative
    log-likelihood the `uncertainty` of the parameters; both are None inside `jit` and `vmap`. A diverging run stops at
    the step where a metric is no longer finite, and returns the point before it (inside `jit`: the last point known to
    be finite). The first Ctrl-C ends the run and returns the current point. The history keeps at most about 100,000
    records: when there are more, every second one is dropped, except the last one and the one with the lowest value.

    **Raises:** `InputError` before anything is compiled where an argument cannot be used, or where the checkpoint
    belongs to another run; `CheckpointError` where it is damaged.

    **Example:**

    ```pycon
    >>> import fallline as fl
    >>> solution = fl.minimize(lambda x: (x[0] ** 2 - 4) ** 2 + (x[1] - 3) ** 2, [1.0, 0.0], upper=2.5)
    >>> print(solution.x, solution.certificate.verdict)
    [2.  2.5] local minimum
    ```
    """
    start_time = time.perf_counter()
    check_flag("throw", throw)
    check_flag("certify", certify)
    if workers is not None:
        check_workers(workers)
        warn_of_ignored_options(
            "without `starts`, which only the default solver takes", workers=starts is None and workers != 1
        )
    options = RunOptions(stop, key, record, every, callback, progress, seconds)
    spec = ProblemSpec(problem, x0, args, has_aux, constraints, lower, upper, fixed)
    run = functools.partial(
        _run,
        solver=solver,
        steps=steps,
        options=options,
        checkpoint=checkpoint,
        start_time=start_time,
        throw=throw,
        certify=certify,
        workers=workers,
    )
    return run_by_route(
        run,
        spec,
        starts,
        is_default_solver=solver is None,
        is_private=isinstance(solver, Solver) and solver.is_private,
        has_checkpoint=checkpoint is not None,
        throw=throw,
    )


def _run(
    spec: ProblemSpec,
    starts: PyTree,
    *,
    solver: Solver | optax.GradientTransformation | None,
    steps: int | None,
    options: RunOptions,
    checkpoint: Checkpoint | str | Path | None,
    start_time: float,
    throw: bool,
    certify: bool,
    workers: Workers | None,
) -> Outcome:
    """Run the user's solver, or else the default one: compiled inside a JAX transformation, or on the host."""
    if solver is not None:
        solver, max_steps = plan_run(solver, steps, GIVEN_SOLVER_STEPS)
        _check_solver(solver, spec, starts)
        return Outcome(_run_given_solver(spec, solver, max_steps, options, checkpoint, start_time, throw=throw))

    max_steps = DEFAULT_STEPS if steps is None else steps
    if is_inside_jax_transform():
        solution = _run_default_compiled(spec, starts, max_steps, options, checkpoint)
        solution = _record_time(solution, start_time)
        can_raise = not is_traced(solution.status.code)
        return Outcome(solution.raise_for_status() if throw and can_raise else solution)

    outcome = _run_default_on_host(
        spec, starts, max_steps, options, checkpoint, start_time, certify=certify, workers=workers
    )
    if throw:
        outcome.solution.raise_for_status()
    warn_if_diverged(outcome.solution.status)
    return outcome


def _check_solver(solver: Solver, spec: ProblemSpec, starts: PyTree) -> None:
    """Raise an `InputError` unless `solver` is one of this library, with no argument that only the default takes."""
    if not isinstance(solver, Solver):
        raise InputError(
            "solver", got=type(solver).__name__, expected="a fallline solver; wrap Optax ones in optimizer(...)"
        )
    if any(argument is not None for argument in (spec.lower, spec.upper, spec.fixed, starts)):
        expected = "None with lower, upper, fixed or starts, which only the default solver takes"
        raise InputError("solver", got=solver.name, expected=expected)


def _run_given_solver(
    spec: ProblemSpec,
    solver: Solver,
    steps: int,
    options: RunOptions,
    checkpoint: Checkpoint | str | Path | None,
    start_time: float,
    *,
    throw: bool,
) -> Solution:
    """Run a solver that the user has chosen in the compiled loop, and test the point at which it ends.

    The solution's time counts from `start_time`. With `throw`, a run that has not converged raises a `RunError`.
    """
    prepared = _trace_problem_for(solver, spec)

    # Some solvers measure default settings, such as a step size, on the problem.
    tuned_solver, start = _tune_solver(solver, prepared, steps, options, checkpoint)

    # Inside a JAX transformation only the loop itself can raise. Elsewhere the error must wait for the final tests,
    # which may change the status.
    raises_in_loop = throw and is_inside_jax_transform()
    raises_at_end = throw and not raises_in_loop
    solution = loop.run(
        prepared, start, tuned_solver, steps=steps, checkpoint=checkpoint, throw=raises_in_loop, **vars(options)
    )

    if not solver.is_private:  # These tests read the data, which a private run must not reveal.
        is_stop_auto = isinstance(options.stop, str)  # "auto" is the only string that the loop accepts.
        solution = review_final_point(solution, prepared, spec.args, uses_solver_stopping_rule=is_stop_auto)
        solution = review_bilevel_training(
            solution, prepared, tuned_solver, options.key, uses_solver_stopping_rule=is_stop_auto
        )
    timed_solution = _record_time(solution, start_time)
    return timed_solution.raise_for_status() if raises_at_end else timed_solution


def _trace_problem_for(solver: Solver, spec: ProblemSpec) -> PreparedProblem:
    """Trace the user's problem with JAX, and check that the `solver` can use it and that the trace is faithful."""
    required_oracles = solver.needs  # names such as "gradient"
    prepared = prepare_problem(
        spec.problem,
        spec.x0,
        args=spec.args,
        has_aux=spec.has_aux,
        constraints=spec.constraints,
        required_oracles=required_oracles,
        is_private=solver.is_private,
    )

    # Look for constraints that the user has passed as an argument, and that the traced problem leaves to the solver.
    # They need a solver that uses the oracle "constraint", or else the default solver (`solver=None`).
    has_constraints = spec.constraints is not None and isinstance(prepared.problem, Constrained)
    solver_supports_constraints = "constraint" in required_oracles
    if has_constraints and not solver_supports_constraints:
        raise InputError("solver", got=solver.name, expected="None with constraints, or a solver that asks for them")

    check_against_plain_call(prepared.user_problem, prepared.problem, prepared.x, prepared.rebuild)
    return prepared


def _run_default_on_host(
    spec: ProblemSpec,
    starts: PyTree,
    steps: int,
    options: RunOptions,
    checkpoint: Checkpoint | str | Path | None,
    start_time: float,
    *,
    certify: bool,
    workers: Workers | None,
) -> Outcome:
    """Run the default solver from Python, from the initial point or from several `starts`, and certify the result.

    The problem is converted to functions of one NumPy vector, in the precision of the point or of a checkpoint.
    The solution's time counts from `start_time`.
    """
    compile_seconds_before = compile_clock.seconds
    has_32_bit_result = not jax.config.read("jax_enable_x64")

    # A stored run of this algorithm continues in its precision and on its route.
    saved = None if checkpoint is None else Checkpoint.of(checkpoint).load()
    resumed = None if saved is None or has_changed(ALGORITHM, saved) else saved
    if resumed is not None:
        spec = dataclasses.replace(spec, descends_first=has_descended_first(resumed))

    with (
        open_host_problem(spec, may_use_float64=resumed is None or not _is_float32(resumed.x)) as problem,
        acting_together(find_processes(spec, problem)),
        suppress_divergence_warnings(),
    ):
        _check_shared_checkpoint(checkpoint, saved)
        solver = DefaultSolver(problem, steps, options, certifies=certify)
        answer = solve_call(spec, solver, starts, workers, None if checkpoint is None else Checkpoint.of(checkpoint))
        keeps_64_bits = False
        if has_32_bit_result and problem.dtype == np.float64:
            answer, keeps_64_bits = review_for_float32(spec, answer)
        with jax.enable_x64(answer.rounded is not None or jax.config.read("jax_enable_x64")):
            solution = build_solution(answer.solver, answer.best, answer.minima)
            raise_if_blocked(answer.solver.problem, answer.best.run)
        solution = dataclasses.replace(solution, multistart=answer.record, warnings=solution.warnings + answer.warnings)
        if problem.dtype != np.float64:
            solution = round_solution(solution, problem, answer.rounded)
        if solution.status.ending is Ending.DIVERGED:
            _raise_at_first_nan_if_debugging(problem)

    # Outside of the block, the arrays get the precision that the user has set for JAX.
    solution = mark_if_stopped(solution)
    solution = finalize_solution(solution, problem, start_time, compile_seconds_before, keeps_64_bits=keeps_64_bits)
    return Outcome(solution, answer.torch_rows)


def _check_shared_checkpoint(checkpoint: Checkpoint | str | Path | None, saved: SavedRun | None) -> None:
    """Raise an `InputError` unless all processes of the call would continue from the same step."""
    team = current_team()
    expected = "the same folder in all of them, on a file system that they share"
    team.check_same("checkpoint", int(checkpoint is None), expected)
    team.check_same("checkpoint", -1 if saved is None else saved.steps, expected)


def _raise_at_first_nan_if_debugging(problem: HostProblem) -> None:
    """If the user has turned on `jax.debug_nans`, evaluate the initial point again so that JAX can locate a NaN."""
    prepared = problem.traced()
    if prepared is None:  # The function is not written in JAX.
        return
    user_problem, initial_point = prepared.user_problem, problem.template

    def evaluate(x: PyTree) -> object:
        return user_problem.value_and_gradient(problem.rebuild(x))

    rerun_with_nan_debugging(lambda: initial_point, evaluate)


def _tune_solver(
    solver: Solver,
    prepared: PreparedProblem,
    steps: int,
    options: RunOptions,
    checkpoint: Checkpoint | str | Path | None,
) -> tuple[Solver, PyTree]:
    """Let the solver choose its default settings, such as a step size, from measurements on the problem.

    The solver stays as it is if it cannot measure. A run that continues from a checkpoint keeps its measurements.
    Also return the start, which is the stored point if an earlier algorithm has measured nothing.
    """
    if not _can_tune(solver, prepared):
        return solver, prepared.x

    # Bad arguments must raise before the measurement compiles anything.
    setup = prepare_run(
        prepared,
        prepared.x,
        solver,
        args=(),
        has_aux=False,
        steps=steps,
        stop=options.stop,
        key=options.key,
        record=options.record,
        every=options.every,
    )
    try:
        tuned_solver = solver.tuned(prepared.problem, prepared.x)
    except InputError:
        raise
    except NO_DERIVATIVE_ERRORS:  # If the method itself needs that derivative too, the run will report it.
        return solver, prepared.x

    if checkpoint is None or not isinstance(tuned_solver, Tuned):
        return tuned_solver, prepared.x
    restarted = restart_solver_if_changed(setup, algorithm="measured defaults")
    start = prepared.x if restarted is setup else restarted.x

    # The measurements in a readable checkpoint replace the new ones.
    with contextlib.suppress(CheckpointError, InputError):
        return tuned_solver.continuing(read_checkpoint(checkpoint).arrays), start
    return tuned_solver, start


def _can_tune(solver: Solver, prepared: PreparedProblem) -> bool:
    """Return whether the solver measures its settings, and the problem has concrete, fixed data on one device."""
    overrides_tuned = type(solver).tuned is not Solver.tuned  # The base class's method measures nothing.
    if not overrides_tuned or is_inside_jax_transform() or isinstance(prepared.problem, Stream):
        return False
    if jax.process_count() > 1:
        return False
    return not any(map(is_sharded, jax.tree.leaves((prepared.problem, prepared.x))))


def _is_float32(x: PyTree) -> bool:
    return any(np.asarray(leaf).dtype.name in ("float32", "complex64") for leaf in jax.tree.leaves(x))


def _run_default_compiled(
    spec: ProblemSpec, starts: PyTree, steps: int, options: RunOptions, checkpoint: Checkpoint | str | Path | None
) -> Solution:
    """Run the compiled form of the default solver, which works inside `jit`, `vmap` and derivatives."""
    if starts is not None:
        raise InputError("starts", got="several starts", expected="None inside jit, vmap and derivatives")
    for argument, constraint in list_named_constraints(spec.constraints):
        if np.any(getattr(constraint, "keep_feasible", False)):
            raise InputError(argument, got="keep_feasible=True", expected="False inside jit, vmap and derivatives")
    with full_precision(), masking_derivatives():
        prepared = spec.prepare_for_jax()
        x, lower, upper = spec.clipped_point_and_bounds(prepared.x)
        return CompiledSolver(prepared.with_point(x), lower, upper, steps, options).solve_differentiably(checkpoint)


def _record_time(solution: Solution, start_time: float) -> Solution:
    """Set `seconds` to the time of the whole call. A traced solution has no time, and stays as it is."""
    if solution.seconds is None:
        return solution
    return dataclasses.replace(solution, seconds=time.perf_counter() - start_time)
