"""`minimize` with a default solver: it ends at a minimum, or says what the point is instead."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
from jaxtyping import Array, PyTree

from ..certification.bounds import flat_bounds, held_at_start
from ..certification.certify import full_precision
from ..core import loop
from ..core.checkpoint import Checkpoint
from ..core.constrained import Constrained
from ..core.debugging import allows_nonfinite
from ..core.errors import InputError, check_flag, is_traced, is_transformed
from ..core.prepared import Prepared, prepare_problem
from ..core.problem import Problem
from ..core.progress import Progress
from ..core.solution import Solution
from ..core.solver import Solver
from ..core.stopping import StoppingRule
from .default_solver import DEFAULT_STEPS, STEPS, DefaultSolver, RunOptions
from .implicit_derivatives import followed
from .interior_point import InteriorPoint
from .multistart import multistart
from .trust_region import TrustRegion

__all__ = ["minimize"]


@allows_nonfinite
def minimize(
    problem: Problem | Callable[..., Any],
    x0: PyTree,
    solver: Solver | None = None,
    *,
    lower: PyTree = None,
    upper: PyTree = None,
    constraints: Any = None,
    fixed: PyTree = None,
    starts: PyTree = None,
    args: tuple = (),
    has_aux: bool = False,
    steps: int | None = None,
    stop: StoppingRule | None | str = "auto",
    key: Array | int | None = None,
    record: Sequence[str] | None = None,
    every: int | None = None,
    callback: Callable[[Progress], Any] | None = None,
    checkpoint: Checkpoint | str | Path | None = None,
    progress: bool | str = "auto",
    throw: bool = False,
) -> Solution:
    """Minimize an objective from a starting point.

    Without a solver the default one is used, which needs no settings (`trust_region`). The point where it ends is
    certified; from a saddle the run goes on. It has converged only where the certificate finds no way down.

    **Arguments:**
    - `problem`: a callable `fn(x, *args) -> scalar`, or a `Problem`, such as `Residuals(model, x, y)` for a fit.
    - `x0`: any pytree of floating or complex arrays, or an Equinox or Flax NNX model. Its dtype is
      the dtype of the run.
    - `solver`: another method, such as `optimizer(optax.adam, learning_rate=1e-2)`. Its result is not certified.
    - `lower`, `upper`: bounds: a number for all coordinates, or a pytree like `x0`, in which leaves may be missing.
      Only the default solver takes them, and `fixed` and `starts`.
    - `constraints`: a function `c(x, *args)` whose results should all be 0; or SciPy's `LinearConstraint` or
      `NonlinearConstraint`; or a list of these. Equations alone go to `constrained.exact_augmented_lagrangian` first;
      all else, and what that does not solve, to an interior-point method.
    - `fixed`: what stays as it is in `x0`: flags in a pytree like `x0`, such as `{"c": True}`.
    - `starts`: further starts: a pytree like `x0` with one more leading axis. All run in one compiled `sweep`; the
      solution is the lowest minimum, and `minima` has the certificates of all that were found, up to 10.
    - `args`, `has_aux`: further arguments of the callable; whether it returns `(scalar, aux)`.
    - `steps`: the step limit: by default 10,000, or 1,000 for another solver.
    - `stop`: a stopping rule; `"auto"` takes the solver's own rule, `gradient_norm(1e-6)` for most; None runs to the
      step limit.
    - `key`: a key of `jax.random`, or a seed. Needed where solver or problem is random. Step `t` uses
      `fold_in(key, t)`.
    - `record`: names of the scalars to keep in the history: what the problem measures (the default: `value` and
      `gradient_norm`), scalars of the solver's state, or counts such as `calls.gradient`. If the solver does not
      compute a measure itself, the loop does, and `calls` includes the cost. Inside `jit`, `vmap` and derivatives the
      default solver keeps only what is named here.
    - `every`: steps between two records: 1 by default, or one pass over the data for minibatches. Measures that the
      solver does not compute are known at the records only, so stopping rules are checked only there.
    - `callback`: called with a `Progress` about twice a second, as a `Monitor` may be; a true answer ends the run.
    - `checkpoint`: a folder for this run alone, or a `Checkpoint`. The run is saved there every few seconds; the same
      call then continues it, and ends with the same bits as a run without a break. A run that ended at its step limit
      continues with a larger `steps`. If the folder cannot be written, a warning says so and the run goes on.
    - `progress`: a bar on stderr; `"auto"` shows it in a terminal after a second.
    - `throw`: raise `RunError` unless the run converged.

    Derivatives with respect to `args` pass through the default solver, by the implicit function theorem.

    **Returns:** a `Solution`. With the default solver it has a `certificate`, and for `Residuals` or a negative
    log-likelihood the `uncertainty` of the parameters; both are None inside `jit` and `vmap`. A diverging run stops at
    the step where a measure is no longer finite, and returns the point before it (inside `jit`: the last point known to
    be finite). The first Ctrl-C ends the run and returns the current point. The history keeps at most about 100,000
    records: when there are more, every second one is dropped, except the last one and the one with the lowest value.

    **Raises:** `InputError` before anything is compiled where an argument cannot be used, or where the checkpoint
    belongs to another run; `CheckpointError` where it is damaged.
    """
    clock = time.perf_counter()
    check_flag("throw", throw)
    options = RunOptions(stop, key, record, every, callback, progress)
    if solver is not None:
        if not isinstance(solver, Solver):
            raise InputError("solver", type(solver).__name__, "a fallline solver; wrap Optax ones in optimizer(...)")
        if any(option is not None for option in (lower, upper, fixed, starts)):
            expected = "None with lower, upper, fixed or starts, which only the default solver takes"
            raise InputError("solver", solver.name, expected)
        prepared = prepare_problem(problem, x0, args=args, has_aux=has_aux, constraints=constraints, needs=solver.needs)
        if constraints is not None and isinstance(prepared.problem, Constrained) and "constraint" not in solver.needs:
            raise InputError("solver", solver.name, "None with constraints, or a solver that asks for them")
        limit = STEPS if steps is None else steps
        found = loop.run(prepared, prepared.x, solver, steps=limit, checkpoint=checkpoint, throw=throw, **vars(options))
        return _timed(found, clock)
    if starts is not None and checkpoint is not None:
        raise InputError("checkpoint", checkpoint, "None with several starts")

    with full_precision():
        prepared = prepare_problem(problem, x0, args=args, has_aux=has_aux, constraints=constraints)
        box = held_at_start(fixed, prepared.x, *flat_bounds(lower, upper, prepared.x))
        is_constrained = isinstance(prepared.problem, Constrained)
        method = InteriorPoint(*box) if is_constrained else TrustRegion(*box, leaves_saddles=is_transformed())
        default = DefaultSolver(prepared, method, DEFAULT_STEPS if steps is None else steps, options)
        solve = _differentiable if is_transformed() else _solved
        found = _timed(solve(default, starts, checkpoint), clock)
    return found.raise_for_status() if throw and not is_traced(found.status.code) else found


def _solved(default: DefaultSolver, starts: PyTree, checkpoint: Checkpoint | str | Path | None) -> Solution:
    found = default.solve(default.prepared.x, checkpoint) if starts is None else multistart(default, starts)
    return found if is_traced(found.status.code) else default.with_uncertainty(found)


def _differentiable(default: DefaultSolver, starts: PyTree, checkpoint: Checkpoint | str | Path | None) -> Solution:
    """The solution inside `jit`, `vmap` or a derivative. The run does not follow the derivative: its result does."""
    prepared, record = default.prepared, default.options.record
    still, x = jax.tree.map(lambda a: jax.lax.stop_gradient(a) if is_traced(a) else a, (prepared.problem, prepared.x))
    # In a batch, histories of the length of the step limit would fill the memory.
    options = dataclasses.replace(default.options, record=() if record is None else record)
    plain = dataclasses.replace(default, prepared=Prepared(still, x, lambda x: x, still), options=options)
    found = followed(prepared.problem, _solved(plain, starts, checkpoint), default.method)
    return dataclasses.replace(found, x=prepared.rebuild(found.x), history={} if record is None else found.history)


def _timed(found: Solution, clock: float) -> Solution:
    """The solution with the time of the whole call, unless it is traced."""
    return found if found.seconds is None else dataclasses.replace(found, seconds=time.perf_counter() - clock)
