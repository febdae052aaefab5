"""The trust-region interior-point method, driven from the host one compiled step at a time."""

import functools

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.algorithms.solver import init_solver_state
from ...core.arrays import trees
from ...core.compilation.compiling import jit_with_problem
from ...core.objectives.problem import Problem
from ..loop import IterationMonitor
from ..problem.problem import HostProblem
from .interior_point import InteriorPoint
from .interior_point_state import InteriorPointState

__all__ = ["interior_point_on_host"]

_RECORDED_SCALARS = ("radius", "barrier", "first_barrier", "penalty", "first_value")


@jit_with_problem
def _compiled_init(problem: Problem, x: PyTree, method: InteriorPoint) -> InteriorPointState:
    return init_solver_state(method, problem, x, None)


@jit_with_problem
def _compiled_step(problem: Problem, x: PyTree, method: InteriorPoint, state: InteriorPointState) -> InteriorPointState:
    return trees.cast_like(method.step(problem, state, key=None), state)


def interior_point_on_host(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> None:
    """Run the compiled interior-point method one step at a time, from `x` or from the monitor's checkpoint.

    The `monitor` records each iterate, and ends the run. No multipliers are returned, because the iterates stay off
    their bounds and so the multipliers would not show the active set.
    """
    # The host problem works on flat NumPy vectors. The compiled method needs its JAX form, which works on pytrees.
    prepared = problem.traced()
    assert prepared is not None
    jax_problem = prepared.problem
    method = InteriorPoint(*problem.traced_bounds)
    x0_pytree = problem.tree(x)
    state = jax.device_get(_compiled_init(jax_problem, x0_pytree, method))

    saved_arrays = monitor.restart_state
    if saved_arrays is None:
        _report_state(problem, monitor, state, previous_calls={})
    else:
        structure = jax.tree.structure(state)
        state = structure.unflatten([saved_arrays[str(index)] for index in range(structure.num_leaves)])

    while not monitor.has_ended:
        previous_calls = state.calls.as_dict()
        # `x0_pytree` does not affect the step. Its size only selects how much the compiler optimizes.
        state = jax.device_get(_compiled_step(jax_problem, x0_pytree, method, state))
        was_last_step = _report_state(problem, monitor, state, previous_calls)
        if not was_last_step:
            monitor.mark_restart_point(functools.partial(_checkpoint_arrays, state))


def _checkpoint_arrays(state: InteriorPointState) -> dict[str, np.ndarray]:
    """Return the state's arrays for a checkpoint, named by their positions in its pytree."""
    return {str(index): leaf for index, leaf in enumerate(jax.tree.leaves(state))}


def _report_state(
    problem: HostProblem, monitor: IterationMonitor, state: InteriorPointState, previous_calls: dict[str, int]
) -> bool:
    """Count the calls since `previous_calls`, record the state, and return whether the monitor ends the run."""
    problem.objective.calls.update(state.calls.as_dict())
    problem.objective.calls.subtract(previous_calls)
    point = problem.flattener.flatten(state.x).astype(np.float64)
    scalars = {name: getattr(state, name) for name in _RECORDED_SCALARS} | {"renewals": state.num_rescalings}
    return monitor(point, state.value, state.stationarity, state.infeasibility, done=state.done, **scalars)
