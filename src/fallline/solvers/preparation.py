"""The arguments of `minimize` as a problem for the default solver, in float64 where the start has that precision."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Generator
from typing import Any

import jax
import numpy as np
from jaxtyping import PyTree

from ..certification.bounds import flat_bounds, held_at_start, moved_inside
from ..certification.certify import full_precision
from ..core import inputs
from ..core.constrained import Constrained
from ..core.constraint_forms import listed
from ..core.errors import InputError, check_flag
from ..core.prepared import Prepared, prepare_problem
from ..core.problem import Objective, Problem
from ..core.tracing.pointwise import needs_32_bits
from ..parts.host.constraints import host_constraints
from ..parts.host.conversion import host_problem
from ..parts.host.problem import HostProblem

__all__ = ["Statement", "hosted"]


@dataclasses.dataclass(frozen=True)
class Statement:
    """The arguments of `minimize` that state a problem."""

    problem: Problem | Callable[..., Any]
    x0: PyTree
    args: tuple = ()
    has_aux: bool = False
    constraints: Any = None
    lower: PyTree = None
    upper: PyTree = None
    fixed: PyTree = None

    def bounded(self, x: PyTree) -> tuple[PyTree, Any, Any]:
        """The start as arrays, moved to its bounds if it is beyond them; and the flat bounds, or both None."""
        lower, upper = flat_bounds(self.lower, self.upper, x)
        x = moved_inside(x, lower, upper)
        return x, *held_at_start(self.fixed, x, lower, upper)

    def traced(self) -> Prepared:
        """The problem for JAX."""
        x0 = inputs.without_integers(self.x0)
        return prepare_problem(self.problem, x0, args=self.args, has_aux=self.has_aux, constraints=self.constraints)

    def on_host(self) -> HostProblem:
        """The problem for the host, in the precision that JAX has now."""
        check_flag("has_aux", self.has_aux)
        problem, constraints, args = self.problem, self.constraints, self.args
        if isinstance(problem, Constrained):
            if listed(constraints):
                raise InputError("constraints", "given twice", f"None with {problem.label}, which has its own")
            function, own = problem.constraints, problem.args
            limits = {"lb": problem.least, "ub": problem.most, "fun": staticmethod(lambda x: function(x, *own))}
            problem, constraints = problem.objective, type("Constraint", (), limits)()
        if not isinstance(problem, Problem):
            problem = Objective(problem, args, has_aux=self.has_aux)
        elif (args and not listed(constraints)) or (self.has_aux and not getattr(problem, "has_aux", False)):
            self.traced()  # raises the error
        x, rebuild = inputs.split(inputs.without_integers(self.x0))
        x, lower, upper = self.bounded(x)
        infinite = np.full(sum(a.size * (1 + np.iscomplexobj(a)) for a in jax.tree.leaves(x)), np.inf)
        bounds = (-infinite, infinite) if lower is None else (np.asarray(a, np.float64) for a in (lower, upper))
        found = host_problem(problem, x, rebuild, *bounds)
        if not listed(constraints):
            return found
        rows = host_constraints(found, constraints, args)

        @functools.cache
        def traced() -> Prepared | None:
            with contextlib.suppress(InputError):
                return None if found.traced() is None or rows.kept.any() else self.traced()

        return dataclasses.replace(found, constraints=rows, traced=traced)


@contextlib.contextmanager
def hosted(statement: Statement, *, widens: bool = True) -> Generator[HostProblem]:
    """The problem for the time of a `with` block, in which JAX has 64 bits if it `widens` and the start has them.

    A function that works only in float32, or would compute something else in 64, stays in 32.
    """
    with full_precision():
        if widens and not jax.config.read("jax_enable_x64") and inputs.is_float64(statement.x0):
            with jax.enable_x64(True):
                try:
                    problem = statement.on_host()
                except InputError:
                    problem = None
                if problem is not None and not _needs_32_bits(problem):
                    yield problem
                    return
        yield statement.on_host()


def _needs_32_bits(problem: HostProblem) -> bool:
    function: Any = problem.objective.function
    traced = getattr(function, "problem", None)
    if not isinstance(traced, Problem):
        return False
    program: Any = getattr(traced, "program", None) or getattr(traced, "model", None)
    return needs_32_bits(
        program.jaxpr if hasattr(program, "jaxpr") else jax.make_jaxpr(traced.value)(problem.like).jaxpr
    )
