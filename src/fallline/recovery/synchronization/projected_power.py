"""The projected power method: maximize a quadratic form over a set whose projection is easy.

For a symmetric or Hermitian A and a set of points of equal norm, max xᴴAx over the set by

    x ← P((A + αI) x)

P maps a point to the nearest one of the set: entries of modulus 1, rotations, rows of a simplex. Without P, and with
the norm kept, this is the power method for the leading eigenvector.

| paper | here                                             |
|-------|--------------------------------------------------|
| A     | `matrix`, or a function x ↦ Ax                   |
| P     | `project`                                        |
| α     | `shift`                                          |

Sources: N. Boumal, *Nonconvex Phase Synchronization* (2016), Algorithm 1; Y. Chen and E. J. Candès, *The Projected
Power Method: An Efficient Algorithm for Joint Alignment from Pairwise Differences* (2018), Algorithm 1.

Guarantee: with α ≥ −λ_min(A) no step lowers the objective. With less, a run can end in a cycle of two points, and is
then not settled.

`phase_synchronization` and `joint_alignment` use it. Use it alone for other sets.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Unpack, cast

import equinox as eqx
import jax
import jax.core
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jax.tree_util import Partial
from jaxtyping import Array, Bool, Float, Int

from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.compilation.compiling import jit_adaptive_effort
from ...core.errors import (
    InputError,
    call_or_raise_input_error,
    check_count,
    check_nonnegative,
    is_inside_jax_transform,
    is_traced,
)
from ...core.results.result import Quality, Result
from ...core.results.status import Ending, Status
from ...core.running import _host_loop
from ...core.running._job import accepts_run_options, stop_flags, termination_from_flags
from ...core.running.options import WatchOptions, check_options
from ...parts._number_types import Count, Scalar
from ...parts.endings import converged_if
from .pairs import Rows

__all__ = ["PowerRun", "check_stopping_settings", "projected_power", "run_power_iteration"]

_MIN_TOLERANCE_IN_EPS = 8  # smaller relative changes are rounding errors
_STEPS_PER_CHUNK = 50  # steps between two looks at Ctrl-C
_MAX_STEPS = 2**31 - 1  # steps are counted in int32

Map = Callable[[Array], Array]


class PowerRun(eqx.Module, Result):
    """What `projected_power` returns, a `Result`.

    **Fields:** `x`, the last point; `steps`; `change`, the length of the last step relative to that of `x`; `settled`,
    whether that is below the tolerance; `values`, xᴴAx at the start and at `x`; `interrupted`, whether it was
    stopped, and `out_of_time`, by `seconds`.
    """

    x: Array
    steps: Int[Array, ""]
    change: Float[Array, ""]
    settled: Bool[Array, ""]
    values: Float[Array, " 2"] | np.ndarray | None = None
    interrupted: bool = eqx.field(static=True, default=False)
    out_of_time: bool = eqx.field(static=True, default=False, kw_only=True)

    @property
    def status(self) -> Status:
        otherwise = termination_from_flags(self.interrupted, self.out_of_time) or Ending.STEP_LIMIT
        return converged_if("projected_power", self.settled, self.steps, otherwise)

    @property
    def warnings(self) -> tuple[str, ...]:
        return ()

    @property
    def quality(self) -> Quality | None:
        if self.values is None or is_traced(self.values) or np.ndim(self.steps):
            return None
        initial_value, final_value = map(float, self.values)
        return Quality("value", final_value, initial_value, "the initial point", higher_is_better=True)

    def __str__(self) -> str:
        if isinstance(self.steps, jax.core.Tracer) or np.ndim(self.steps):
            return repr(self)
        ending = "settled" if self.settled else "not settled"
        change = f"which changed x by {float(self.change):.1e} of its length"
        return self.summary(f"{ending} at step {int(self.steps)}, {change}")


@accepts_run_options
def projected_power(
    matrix: npt.ArrayLike | Map,
    project: Map,
    x0: npt.ArrayLike,
    *,
    shift: float = 0.0,
    tolerance: float = 1e-10,
    steps: int = 1000,
    **options: Unpack[WatchOptions],
) -> PowerRun:
    """Maximize xᴴAx over a set by x ← P((A + αI)x).

    **Arguments:**
    - `matrix`: A, of shape (n, n), or a function x ↦ Ax.
    - `project`: P, a function from an array of the shape of `x0` to the nearest point of the set.
    - `x0`: the initial point, real or complex. It is projected before the first step. Its shape must be (n,) or (n, k),
      unless `matrix` is a function, which allows any shape.
    - `shift`: α, at least 0, in the units of A.
    - `tolerance`: the run ends when the length of a step is at most `tolerance` times the length of x. A tolerance
      below 8 machine epsilons is raised to that.
    - `steps`: the maximum number of steps.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a `PowerRun`: `x`, `steps`, `change`, `settled`.

    `projected_power` can be used inside `jit`. Each new function object causes a new compilation. To avoid that when
    only data change, pass `jax.tree_util.Partial(function, data)`.

    **Raises:** `InputError` where an argument cannot be used.
    """
    check_options(options, WatchOptions)
    start = jnp.asarray(as_floats("x0", x0, "a floating or complex array", allows_complex=True))
    if callable(matrix):
        product = matrix
    else:
        n = len(start) if start.ndim else 1
        expected = f"a function, or a matrix of shape (n, n), where x0 has n = {n} rows"
        entries = np.asarray(as_floats("matrix", matrix, expected, ndim=2, allows_complex=True))
        if start.ndim not in (1, 2) or entries.shape != (n, n):
            raise InputError("matrix", got=trees.describe_array(entries), expected=expected)
        start = start.astype(jnp.result_type(start, entries))
        product = Partial(_multiply, Rows(entries))

    if not callable(project):
        raise InputError("project", got=repr(project), expected="a function from a point to the nearest one of the set")
    check_nonnegative("shift", shift)
    check_stopping_settings(tolerance, steps)
    return run_power_iteration(product, project, start, shift, tolerance, steps)


def _multiply(matrix: Rows, x: Array) -> Array:
    return matrix(x.reshape(len(x), -1)).reshape(x.shape)


def check_stopping_settings(tolerance: Scalar, steps: Count) -> None:
    """Refuse a tolerance or a step limit that is out of range."""
    check_nonnegative("tolerance", tolerance)
    check_count("steps", steps, 1)
    if not is_traced(steps) and steps > _MAX_STEPS:
        raise InputError("steps", got=steps, expected=f"at most {_MAX_STEPS}")


def run_power_iteration(
    product: Map, project: Map, x0: Array, shift: Scalar, tolerance: Scalar, steps: Count
) -> PowerRun:
    """Iterate x ← project(product(x) + shift · x) until x settles, for at most `steps` steps.

    Under a JAX transformation this is one compiled loop. Otherwise it runs in compiled chunks of steps, between which
    the host can report progress and be interrupted.

    The result's field `values` has two numbers: the objective xᴴ product(x) at the start, and at the end.
    """
    dtype = trees.real_dtype(x0)
    shift_array = np.asarray(shift, dtype)
    tolerance_array = np.asarray(tolerance, dtype)
    product = _as_pytree(product)
    project = _as_pytree(project)
    if is_inside_jax_transform():
        return _run(product, project, x0, shift_array, tolerance_array, np.int32(steps))

    def run_chunk(previous: PowerRun, limit: int) -> PowerRun:
        """Continue the run up to the step `limit`, and keep its step count and its initial value."""
        steps_taken = int(previous.steps)
        chunk = _run(product, project, previous.x, shift_array, tolerance_array, np.int32(limit - steps_taken))
        chunk_start_value, end_value = np.asarray(chunk.values)
        previous_start_value, _ = np.asarray(previous.values)
        start_value = chunk_start_value if steps_taken == 0 else previous_start_value
        values = np.array([start_value, end_value])
        return dataclasses.replace(chunk, steps=np.int32(steps_taken + int(chunk.steps)), values=values)

    def compute_metrics(run: PowerRun) -> dict[str, float]:
        _, end_value = np.asarray(run.values)
        return {"value": float(end_value), "change": float(run.change)}

    initial_fields = {
        "x": x0,
        "steps": np.int32(0),
        "change": np.full_like(shift_array, np.inf),
        "settled": np.False_,
        "values": np.full(2, np.nan),  # not known yet
    }
    start = PowerRun(**jax.device_put(initial_fields))
    loop = _host_loop.run_host_loop(
        "projected_power",
        start,
        run_chunk,
        int(steps),
        chunk=_STEPS_PER_CHUNK,
        count=lambda run: int(run.steps),
        is_done=lambda run: bool(run.settled) or math.isnan(run.change),
        compute_metrics=compute_metrics,
        get_point=lambda run: run.x,
    )

    # Record whether the run was interrupted or ran out of time.
    return dataclasses.replace(loop.state, **stop_flags())


def _as_pytree(function: Map) -> Map:
    """Wrap a plain function, so that it can be an argument of compiled code."""
    return cast(Map, function) if isinstance(function, eqx.Module | Partial) else Partial(function)


def _check_map(argument: str, function: Map, x0: Array) -> None:
    """Require a function that keeps the shape of x0, and does not make a real point complex."""
    output = call_or_raise_input_error(argument, "a function", lambda: jax.eval_shape(function, x0))
    if getattr(output, "shape", None) != x0.shape or (jnp.iscomplexobj(output) and not jnp.iscomplexobj(x0)):
        raise InputError(
            argument,
            got=f"a function to {trees.describe_array(output)}",
            expected=f"one to {trees.describe_array(x0)}, as x0 is",
        )


@jit_adaptive_effort
def _run(product: Map, project: Map, x0: Array, shift: Array, tolerance: Array, max_steps: Array) -> PowerRun:
    """Iterate x ← project(product(x) + shift · x) in one compiled loop, from the projection of `x0`.

    The loop ends after `max_steps` steps, or when the relative change of x is at most `tolerance` or is NaN. The
    result's `values` are the objective xᴴ product(x) at the start and at the end.
    """
    _check_map("matrix", product, x0)
    _check_map("project", project, x0)
    tolerance = jnp.maximum(tolerance, _MIN_TOLERANCE_IN_EPS * jnp.finfo(tolerance.dtype).eps)

    def step(run: PowerRun) -> PowerRun:
        x = project(product(run.x) + (shift * run.x).astype(x0.dtype)).astype(x0.dtype)
        change = trees.norm(x - run.x) / trees.norm(x)
        last_finite_x = jnp.where(jnp.isfinite(change), x, run.x)
        return PowerRun(last_finite_x, run.steps + 1, change, settled=change <= tolerance)

    def should_continue(run: PowerRun) -> Array:
        return (run.steps < max_steps) & ~run.settled & ~jnp.isnan(run.change)

    initial_change = jnp.asarray(jnp.inf, tolerance.dtype)
    start = PowerRun(project(x0).astype(x0.dtype), steps=jnp.int32(0), change=initial_change, settled=jnp.bool_(False))
    final = jax.lax.while_loop(should_continue, step, start)
    values = jax.lax.map(lambda x: jnp.real(jnp.vdot(x, product(x))), jnp.stack([start.x, final.x]))
    return PowerRun(final.x, final.steps, final.change, final.settled, values)
