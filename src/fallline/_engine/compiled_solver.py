"""The default solver as one compiled loop, for use inside `jit` and `vmap`."""

import dataclasses
from pathlib import Path

import jax
import jax.numpy as jnp
from jaxtyping import Array, ArrayLike, PyTree

from ..core.arrays import trees
from ..core.checkpoints.checkpoint import Checkpoint
from ..core.compilation.compiling import jit_adaptive_effort
from ..core.errors import is_inside_jax_transform, is_traced
from ..core.objectives.constrained import Constrained
from ..core.objectives.prepared import PreparedProblem
from ..core.objectives.problem import Problem
from ..core.results.solution import Solution
from ..core.results.status import NO_STOPPING_RULE, Ending
from ..core.running import loop
from .certificate.kkt.compiled_check import meets_first_order_conditions
from .certificate.kkt.compiled_flatness import has_unexplained_flatness
from .constrained.interior_point import InteriorPoint
from .constrained.interior_point_state import Bounds, InteriorPointState
from .constrained.reduced_problem import eliminate_active_constraints
from .implicit_derivatives import attach_implicit_derivatives
from .loop import RunOptions
from .trust_region.compiled import TrustRegion, TrustRegionState

__all__ = ["DEFAULT_STEPS", "CompiledSolver"]

DEFAULT_STEPS = 10_000  # long valleys take thousands


@dataclasses.dataclass(frozen=True)
class CompiledSolver:
    """The default solver for a problem that JAX has traced.

    `lower` and `upper` are flat bounds, or both None. `steps` is the limit on the number of iterations.
    """

    prepared: PreparedProblem
    lower: ArrayLike | None
    upper: ArrayLike | None
    steps: int
    options: RunOptions

    @property
    def method(self) -> TrustRegion | InteriorPoint:
        """The interior-point method if the problem has constraints, and otherwise the trust-region method."""
        if isinstance(self.prepared.problem, Constrained):
            return InteriorPoint(self.lower, self.upper)
        return TrustRegion(
            self.lower, self.upper, leaves_saddles=is_inside_jax_transform(), is_in_batch=is_inside_jax_transform()
        )

    def solve_differentiably(self, checkpoint: Checkpoint | str | Path | None) -> Solution:
        """Solve the problem inside `jit`, `vmap` or a derivative, and return a solution that JAX can differentiate.

        The iterations run on a copy of the problem without gradients. The implicit function theorem then gives the
        solution its derivative with respect to the problem's data.
        """
        prepared = self.prepared
        method = self.method

        detached_problem, start = jax.tree.map(_stop_gradient_if_traced, (prepared.problem, prepared.x))
        prepared_for_loop = PreparedProblem(
            problem=detached_problem, x=start, rebuild=lambda x: x, user_problem=detached_problem
        )

        # Under `vmap`, histories would fill the memory, so nothing is recorded unless the user asks for it.
        is_history_requested = self.options.record is not None
        options = self.options if is_history_requested else dataclasses.replace(self.options, record=())
        raw_solution = loop.run(
            prepared_for_loop, start, method, steps=self.steps, checkpoint=checkpoint, **vars(options)
        )
        checked_solution = self._correct_status(raw_solution, detached_problem, start)

        solution = attach_implicit_derivatives(prepared.problem, checked_solution, method)
        x_in_user_structure = prepared.rebuild(solution.x)
        return dataclasses.replace(
            solution, x=x_in_user_structure, history=solution.history if is_history_requested else {}
        )

    def _correct_status(self, solution: Solution, problem: Problem, start: PyTree) -> Solution:
        """Correct the status of a solution by cheap tests, since no full certificate can run in traced code."""
        method = self.method
        if isinstance(method, InteriorPoint):
            solution = _mark_infeasible(solution)
            assert isinstance(problem, Constrained)
            bounds = jax.lax.stop_gradient(method.bounds(problem, trees.flatten(solution.state.x)))
            is_refuted = _is_refuted_under_constraints(problem, solution.state, trees.flatten(start), *bounds)
        else:
            is_refuted = _is_refuted(method, problem, solution.state, start)
        return _set_termination_where(solution, _has_converged_by_own_test(solution) & is_refuted, Ending.UNCERTIFIED)


@jit_adaptive_effort  # Under `vmap` alone, each of these many operations would be compiled separately.
def _is_refuted(method: TrustRegion, problem: Problem, state: TrustRegionState, start: PyTree) -> Array:
    """Return whether the value still falls from the end of a run, as on x³, or is flat without a reason."""
    if state.model is not None:  # It is from before the last step, and for least squares has the run's largest scales.
        state = method.examine(problem, state.x, state.first_value)
    return has_unexplained_flatness(problem, problem, state, trees.flatten(start), method.box)


@jit_adaptive_effort
def _is_refuted_under_constraints(
    problem: Constrained, state: InteriorPointState, start: Array, lower: Array, upper: Array
) -> Array:
    """Return whether the end of a run fails the first-order conditions, or the tests of `_is_refuted`.

    The bounds cover the slacks too.
    """
    reduced = eliminate_active_constraints(problem, state, Bounds(lower, upper))
    end = TrustRegion(*reduced.box).examine(reduced, state.x, state.first_value)
    is_unexplained = has_unexplained_flatness(reduced, problem, end, start, reduced.box)
    return is_unexplained | ~meets_first_order_conditions(state, start, lower, upper)


def _has_converged_by_own_test(solution: Solution) -> Array:
    """Return whether the method has converged by its own test, and not by a stopping rule of the user's."""
    return jnp.logical_and(solution.status.code == Ending.CONVERGED, solution.status.test == NO_STOPPING_RULE)


def _stop_gradient_if_traced(leaf: PyTree) -> PyTree:
    return jax.lax.stop_gradient(leaf) if is_traced(leaf) else leaf


def _mark_infeasible(solution: Solution) -> Solution:
    """Set the status to *infeasible* where the method has ended at a point that violates the constraints."""
    state = solution.state
    is_infeasible = state.done & ~state.is_feasible & (solution.status.code != Ending.DIVERGED)
    return _set_termination_where(solution, is_infeasible, Ending.INFEASIBLE)


def _set_termination_where(solution: Solution, condition: ArrayLike, ending: Ending) -> Solution:
    code = jnp.where(condition, jnp.int32(ending), solution.status.code)
    return dataclasses.replace(solution, status=dataclasses.replace(solution.status, code=code))
