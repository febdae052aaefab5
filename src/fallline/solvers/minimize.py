"""`minimize` with a default solver: it ends at a minimum, or says what the point is instead."""

from __future__ import annotations

import dataclasses
import functools
import operator
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..certification.bounds import flat_bounds, held_at_start
from ..certification.certify import certify, escape
from ..core import inputs, loop, trees
from ..core.binding import bind
from ..core.calls import Calls
from ..core.certificate import Certificate, Verdict
from ..core.checkpoint import Checkpoint
from ..core.constrained import Constrained
from ..core.constraint_forms import with_constraints
from ..core.errors import InputError, check_count, check_flag, is_traced, is_transformed
from ..core.problem import Objective, Problem
from ..core.progress import Progress
from ..core.solution import Solution
from ..core.solver import Solver
from ..core.status import Ending, Status
from ..core.stopping import StoppingRule
from ..core.sweep import sweep
from .covariance import uncertainty
from .implicit_derivatives import followed
from .interior_point import InteriorPoint
from .trust_region import TrustRegion

__all__ = ["minimize"]

Default = TrustRegion | InteriorPoint

_STEPS = 1000
_DEFAULT_STEPS = 10_000  # the default solver's: long valleys take thousands, of some microseconds each
_MOST_ESCAPES = 10
_BESIDE = 1e-3  # how far, relative to the step out of a saddle, the run goes on from its end
_SHAKEN = (0.1, 0.3, 1.0)  # how far runs from beside a flat end begin, for each coordinate relative to its size
_LOWER = 1e-6  # by how much, relatively, its value must be lower to count
_SEARCH_STEPS = 300  # of each start; the distinct points that they reach go on from there
_MOST_MINIMA = 10
_SHARED = ("args", "has_aux", "progress")  # arguments of `minimize` that `certify` and `sweep` take too
_SAME = 1e-4  # how close, in every coordinate, two points are that count as one
_HIDDEN = 1e-2  # the largest error of products, relative to the largest curvature, with which a flat end counts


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
    if constraints is not None:
        problem = with_constraints(problem, constraints, *inputs.split(x0), args, has_aux)
        args, has_aux = (), False
    given: dict[str, Any] = {"args": args, "has_aux": has_aux, "stop": stop, "key": key, "record": record}
    given |= {"every": every, "callback": callback, "progress": progress}
    if solver is not None:
        if any(option is not None for option in (lower, upper, fixed, starts)):
            name = solver.name if isinstance(solver, Solver) else type(solver).__name__
            expected = "None with lower, upper, fixed or starts, which only the default solver takes"
            raise InputError("solver", name, expected)
        if constraints is not None and isinstance(solver, Solver) and "constraint" not in solver.needs:
            raise InputError("solver", solver.name, "None with constraints, or a solver that asks for them")
        limit = _STEPS if steps is None else steps
        return loop.run(problem, x0, solver, steps=limit, checkpoint=checkpoint, throw=throw, **given)
    check_flag("throw", throw)
    limit, follows = _DEFAULT_STEPS if steps is None else steps, is_transformed()
    point, rebuild = inputs.split(x0)
    box = held_at_start(fixed, point, *flat_bounds(lower, upper, point))
    chosen: Default = InteriorPoint(*box)
    if not isinstance(problem, Constrained):
        chosen = TrustRegion(*box, leaves_saddles=follows)
    if not follows:
        return _solved(problem, x0, chosen, starts, limit, checkpoint, throw, given)
    # The run itself does not follow the derivative: its result does.
    bound = bind(problem, point, rebuild, args=args, has_aux=has_aux)
    still, start = jax.tree.map(lambda a: jax.lax.stop_gradient(a) if is_traced(a) else a, (bound, point))
    given |= {"args": (), "has_aux": False}
    if record is None:  # in a batch, histories of the length of the step limit would fill the memory
        given |= {"record": ()}
    found = followed(bound, _solved(still, start, chosen, starts, limit, checkpoint, throw, given), chosen)
    return dataclasses.replace(found, x=rebuild(found.x), history={} if record is None else found.history)


def _solved(
    problem: Any,
    x0: PyTree,
    chosen: Default,
    starts: PyTree,
    limit: int,
    checkpoint: Checkpoint | str | Path | None,
    throw: bool,
    given: Mapping[str, Any],
) -> Solution:
    """The solution of the default solver, certified unless this is traced."""
    clock, stop = time.perf_counter(), given["stop"]
    has_budget = isinstance(stop, StoppingRule) and not all(rule.converges for rule in stop.leaves())

    def run(start: PyTree, checkpoint: Checkpoint | str | Path | None = None) -> Solution:
        # A second run would spend a budget again. A run with a checkpoint may go on with more steps.
        in_one_run = is_transformed() or checkpoint is not None or has_budget
        first = _first(problem, chosen, limit if checkpoint is None else _DEFAULT_STEPS, in_one_run=in_one_run)
        found = loop.run(problem, start, first, steps=limit, checkpoint=checkpoint, **given)
        if _has_given_up(first, found):
            found = _joined(found, loop.run(problem, start, chosen, steps=limit - int(found.steps), **given))
        return found if is_traced(found.status.code) else _certified(problem, found, chosen, limit, given)

    if starts is None:
        found = run(x0, checkpoint)
        if is_traced(found.status.code):
            return _unless_infeasible(found) if isinstance(chosen, InteriorPoint) else found
    else:
        if checkpoint is not None:
            raise InputError("checkpoint", checkpoint, "None with several starts")
        ends, size, calls = _ends(problem, *inputs.split(x0), starts, chosen, limit, given)
        found = _best([run(end) for end in ends], size)
        found = dataclasses.replace(found, calls=found.calls + calls)
    if found.status.ending is Ending.CONVERGED and isinstance(chosen, TrustRegion):
        uncertain = _uncertainty(problem, found, chosen, given["args"], given["has_aux"])
        found = dataclasses.replace(found, uncertainty=uncertain)
    found = dataclasses.replace(found, seconds=time.perf_counter() - clock)
    return found.raise_for_status() if throw else found


def _first(problem: Any, chosen: Default, limit: int, *, in_one_run: bool) -> Solver:
    """The solver that a run begins with: for equations alone their own, if `limit` leaves steps to fall back."""
    if not isinstance(problem, Constrained) or problem.inequalities or chosen.lower is not None:
        return chosen
    from .equality_constraints import PATIENCE, Equations  # it loads a room

    check_count("steps", limit, 0)
    return Equations(falls_back=in_one_run) if limit >= 2 * PATIENCE else chosen


def _has_given_up(first: Any, found: Solution) -> bool:
    """Whether the solver of equations has ended the run and left the problem to the other method."""
    return not isinstance(first, Default) and not first.falls_back and bool(found.state.has_failed)


def _certified(problem: Any, found: Solution, solver: Default, limit: int, given: Mapping[str, Any]) -> Solution:
    """The solution with its certificate. From a saddle the run goes on, up to `limit` steps in total."""
    point, _ = inputs.split(found.x)
    bounds = (solver.lower, solver.upper)
    lower, upper = (None if bound is None else trees.unflatten(bound, point) for bound in bounds)
    examined: dict[str, Any] = {name: given[name] for name in _SHARED} | {"lower": lower, "upper": upper}
    for escapes in range(_MOST_ESCAPES + 1):
        if found.status.ending not in (Ending.CONVERGED, Ending.STEP_LIMIT):
            break
        found = dataclasses.replace(found, certificate=certify(problem, found.x, key=0, **examined))
        left, certificate = limit - int(found.steps), found.certificate
        if left <= 0 or escapes == _MOST_ESCAPES:
            break
        if certificate.step is not None:
            beside = _beside(escape(certificate), _BESIDE * abs(certificate.step), solver)
            found = _joined(found, loop.run(problem, beside, solver, steps=left, **given))
        elif certificate.verdict is Verdict.SECOND_ORDER_STATIONARY:
            before = found
            found = _shaken(problem, found, solver, left, given)
            if found.steps == before.steps:
                break
        else:
            break
    return _judged(found)


def _shaken(problem: Any, found: Solution, solver: Default, left: int, given: Mapping[str, Any]) -> Solution:
    """The solution, or a lower one from a start beside it.

    Where the second derivatives are flat, a way down may be curved, and runs from close by find it.
    """
    n, value = trees.flat_size(inputs.split(found.x)[0]), float(found.value)
    for distance in _SHAKEN:
        start = _beside(found.x, distance * np.sqrt(n), solver)
        other = loop.run(problem, start, solver, steps=min(left, _SEARCH_STEPS), **given)
        if float(other.value) < value - _LOWER * abs(value):
            return _joined(found, other)
        found = dataclasses.replace(found, calls=found.calls + other.calls)
    return found


def _beside(x: PyTree, distance: float, solver: Default) -> PyTree:
    """A point at about this distance from `x` in a random direction, from which all ways out of a saddle are open."""
    point, rebuild = inputs.split(x)
    flat = np.asarray(trees.flatten(point))
    v = np.random.default_rng(flat.size).standard_normal(flat.shape)
    moved = flat + (distance / np.linalg.norm(v) * np.maximum(np.abs(flat), 1) * v).astype(flat.dtype)
    return rebuild(_within(trees.unflatten(moved, point), solver))


# ---- several starts ----------------------------------------------------------------------------------


def _ends(
    problem: Any,
    point: PyTree,
    rebuild: Callable[[PyTree], PyTree],
    starts: PyTree,
    solver: Default,
    limit: int,
    given: Mapping[str, Any],
) -> tuple[list[PyTree], np.ndarray, Calls]:
    """Where runs from all starts end: distinct points, the lowest feasible ones first; the size of each coordinate
    among the starts; and the oracle calls of all runs.
    """
    try:
        several, _ = inputs.split(starts)
    except InputError as error:
        raise InputError("starts", trees.describe(starts), "floating arrays in a pytree like x0") from error
    shapes = [np.shape(leaf) for leaf in jax.tree.leaves(several)]
    expected = [np.shape(leaf) for leaf in jax.tree.leaves(point)]
    count = shapes[0][0] if shapes and shapes[0] else 0
    if not count or shapes != [(count, *shape) for shape in expected]:
        raise InputError("starts", f"shapes {shapes}", f"one more leading axis than x0, of shapes {expected}")
    begins = [point, *(jax.tree.map(lambda a, i=i: jnp.asarray(a[i]), several) for i in range(count))]
    lanes = iter(begins)
    shared: dict[str, Any] = {name: given[name] for name in _SHARED}
    found = sweep(
        problem,
        lambda _: rebuild(_within(trees.cast_like(next(lanes), point), solver)),
        _first(problem, solver, limit, in_one_run=True),
        range(count + 1),
        steps=min(limit, _SEARCH_STEPS),
        record=(),
        **shared,
    )
    rows, values = jax.vmap(trees.flatten)(inputs.split(found.x)[0]), np.asarray(found.value, np.float64)
    infeasible = ~np.asarray(found.state.is_feasible) if isinstance(solver, InteriorPoint) else np.zeros(count + 1)
    ascending = [rows[i] for i in np.lexsort((values, infeasible)) if np.isfinite(values[i])]
    size = np.max([np.abs(trees.flatten(begin)) for begin in begins], axis=0)
    size = np.where(size > 0, size, 1)
    ends = [trees.unflatten(ascending[i], point) for i in _distinct(ascending, size)[:_MOST_MINIMA]] or [point]
    return [rebuild(end) for end in ends], size, jax.tree.map(lambda a: np.int32(np.sum(a)), found.calls)


def _within(x: PyTree, solver: Default) -> PyTree:
    """The start, moved into the bounds."""
    return x if solver.lower is None else trees.unflatten(jnp.clip(trees.flatten(x), solver.lower, solver.upper), x)


def _distinct(rows: Sequence[Any], size: np.ndarray) -> list[int]:
    """The places of the flat points that differ from all before them; `size`: of each coordinate."""
    kept: dict[int, np.ndarray] = {}
    for i, row in enumerate(np.asarray(row, np.float64) for row in rows):
        if all(np.any(np.abs(row - other) > _SAME * np.maximum(np.abs(row), size)) for other in kept.values()):
            kept[i] = row
    return list(kept)


def _best(runs: list[Solution], size: np.ndarray) -> Solution:
    """The lowest feasible one of several solutions, with the distinct minima among all of them and the calls of all."""
    ascending = sorted(runs, key=lambda run: (run.status.ending is Ending.INFEASIBLE, float(run.value)))
    most = float(ascending[0].value) + _LOWER * abs(float(ascending[0].value))
    converged = [run for run in ascending if run.status.ending is Ending.CONVERGED and float(run.value) <= most]
    best = (converged or ascending)[0]  # of equal ones, one that has converged
    proved = [run.certificate for run in ascending if run.certificate is not None and run.certificate.is_minimum]
    minima = tuple(proved[i] for i in _distinct([trees.flatten(inputs.split(c.x)[0]) for c in proved], size))
    calls = functools.reduce(operator.add, [run.calls for run in runs])
    return dataclasses.replace(best, minima=minima, calls=calls)


# ---- the parts of a solution -------------------------------------------------------------------------


def _joined(before: Solution, after: Solution) -> Solution:
    """Two runs, of which the second began near the end of the first, as one."""
    taken = int(before.steps)
    history = {name: np.concatenate([before.history[name], rows]) for name, rows in after.history.items()}
    history["step"][len(before.history["step"]) :] += taken
    return dataclasses.replace(
        after,
        steps=after.steps + taken,
        status=dataclasses.replace(after.status, step=after.status.step + taken),
        history=history,
        calls=before.calls + after.calls,
        compile_seconds=(before.compile_seconds or 0) + (after.compile_seconds or 0),
    )


def _judged(found: Solution) -> Solution:
    """The solution, which has converged only if its certificate finds no way down."""
    certificate: Certificate | None = found.certificate
    if certificate is None:
        return found
    # Errors of differences can hide curvature that is far from zero.
    is_exact = certificate.product_error <= _HIDDEN * (certificate.largest or 0)
    flat_end = certificate.verdict is Verdict.SECOND_ORDER_STATIONARY and certificate.step is None and is_exact
    ending, cause = found.status.ending, found.status.cause
    if certificate.is_minimum or (flat_end and ending is Ending.CONVERGED):
        ending = Ending.CONVERGED
    elif certificate.infeasibility is not None and certificate.infeasibility > certificate.tolerance:
        ending, cause = Ending.INFEASIBLE, certificate.reason
    elif ending is Ending.CONVERGED:
        ending, cause = Ending.UNCERTIFIED, certificate.reason
    status = found.status
    status = Status(np.int32(ending), status.step, status.test, status.tests, status.solver, cause)
    return dataclasses.replace(found, status=status, calls=found.calls + certificate.calls)


def _unless_infeasible(found: Solution) -> Solution:
    """A solution without a certificate, which has not converged where its method came to rest off the constraints."""
    is_off = found.status.converged & found.state.done & ~found.state.is_feasible
    code = jnp.where(is_off, jnp.int32(Ending.INFEASIBLE), found.status.code)
    return dataclasses.replace(found, status=dataclasses.replace(found.status, code=code))


def _uncertainty(problem: Any, found: Solution, solver: TrustRegion, args: tuple, has_aux: bool) -> Any:
    point, rebuild = inputs.split(found.x)
    bound = bind(problem, point, rebuild, args=args, has_aux=has_aux)
    flat = np.asarray(trees.flatten(point))
    infinite = np.full_like(flat, np.inf)
    lower = -infinite if solver.lower is None else np.asarray(solver.lower)
    upper = infinite if solver.upper is None else np.asarray(solver.upper)

    def refit(start: np.ndarray, i: int, value: float) -> tuple[np.ndarray, float]:
        low, high = lower.copy(), upper.copy()
        low[i] = high[i] = value
        start = np.clip(start.astype(flat.dtype), low, high)
        held = loop.run(bound, trees.unflatten(start, point), TrustRegion(low, high), steps=_STEPS, progress=False)
        return np.asarray(trees.flatten(held.x), np.float64), float(held.value)

    likelihood = isinstance(problem, Objective) and problem.is_likelihood
    return uncertainty(bound, point, likelihood, (flat > lower) & (flat < upper), refit)
