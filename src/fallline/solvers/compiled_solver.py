"""The default solver as one compiled loop: inside `jit` and `vmap`, and where its state is saved or recorded."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..core import loop
from ..core.checkpoint import Checkpoint
from ..core.constrained import Constrained
from ..core.errors import check_count, is_traced, is_transformed
from ..core.prepared import Prepared
from ..core.solution import Solution
from ..core.solver import Solver
from ..core.status import Ending
from ..core.stopping import StoppingRule
from .host_loop import RunOptions
from .implicit_derivatives import followed
from .interior_point import InteriorPoint
from .trust_region import TrustRegion

__all__ = ["DEFAULT_STEPS", "CompiledSolver"]

DEFAULT_STEPS = 10_000  # long valleys take thousands


@dataclasses.dataclass(frozen=True)
class CompiledSolver:
    """A problem, its flat bounds or None, the step limit, and the options of the run."""

    prepared: Prepared
    lower: Any
    upper: Any
    steps: int
    options: RunOptions

    @property
    def method(self) -> TrustRegion | InteriorPoint:
        """The method for the problem."""
        if isinstance(self.prepared.problem, Constrained):
            return InteriorPoint(self.lower, self.upper)
        return TrustRegion(self.lower, self.upper, leaves_saddles=is_transformed())

    def first_method(self, steps: int, *, in_one_run: bool) -> Solver:
        """The method that a run begins with: for equality constraints alone their own, if there are steps to spare."""
        problem = self.prepared.problem
        if not isinstance(problem, Constrained) or problem.inequalities or self.lower is not None:
            return self.method
        from .equality_constraints import PATIENCE, Equations  # it loads the subpackage `constrained`

        check_count("steps", steps, 0)
        return Equations(falls_back=in_one_run) if steps >= 2 * PATIENCE else self.method

    def solve(self, start: PyTree, checkpoint: Checkpoint | str | Path | None = None) -> Solution:
        """The solution from a point of arrays, without a certificate."""
        stop = self.options.stop
        has_budget = isinstance(stop, StoppingRule) and not all(rule.converges for rule in stop.leaves())
        # A second run would spend a budget again. A run with a checkpoint may go on with more steps.
        in_one_run = is_transformed() or checkpoint is not None or has_budget
        first = self.first_method(self.steps if checkpoint is None else DEFAULT_STEPS, in_one_run=in_one_run)
        found = loop.run(self.prepared, start, first, steps=self.steps, checkpoint=checkpoint, **vars(self.options))
        if _has_given_up(first, found):
            left = self.steps - int(found.steps)
            found = _joined(found, loop.run(self.prepared, start, self.method, steps=left, **vars(self.options)))
        is_unjudged = is_traced(found.status.code) and isinstance(self.method, InteriorPoint)
        return _unless_infeasible(found) if is_unjudged else found

    def differentiable(self, checkpoint: Checkpoint | str | Path | None) -> Solution:
        """The solution inside `jit`, `vmap` or a derivative. Only its result follows the derivative."""
        prepared, record = self.prepared, self.options.record
        given = prepared.problem, prepared.x
        still, x = jax.tree.map(lambda a: jax.lax.stop_gradient(a) if is_traced(a) else a, given)
        # In a batch, histories of the length of the step limit would fill the memory.
        options = dataclasses.replace(self.options, record=() if record is None else record)
        plain = dataclasses.replace(self, prepared=Prepared(still, x, lambda x: x, still), options=options)
        found = followed(prepared.problem, plain.solve(x, checkpoint), self.method)
        return dataclasses.replace(found, x=prepared.rebuild(found.x), history={} if record is None else found.history)


def _has_given_up(first: Any, found: Solution) -> bool:
    """Whether the solver of equations has ended the run and left the problem to the other method."""
    return not isinstance(first, TrustRegion | InteriorPoint) and not first.falls_back and bool(found.state.has_failed)


def _joined(before: Solution, after: Solution) -> Solution:
    """Two runs as one."""
    taken = int(before.steps)
    history = {name: np.concatenate([before.history[name], rows]) for name, rows in after.history.items()}
    history["step"][len(before.history["step"]) :] += taken
    status = dataclasses.replace(after.status, step=after.status.step + taken)
    calls = before.calls + after.calls
    return dataclasses.replace(after, steps=after.steps + taken, status=status, history=history, calls=calls)


def _unless_infeasible(found: Solution) -> Solution:
    """A solution without a certificate, which has not converged where its method came to rest off the constraints."""
    is_off = found.status.converged & found.state.done & ~found.state.is_feasible
    code = jnp.where(is_off, jnp.int32(Ending.INFEASIBLE), found.status.code)
    return dataclasses.replace(found, status=dataclasses.replace(found.status, code=code))
