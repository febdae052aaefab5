"""The default solver from one initial point: run, certify, leave saddles, and estimate the standard errors."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..certification.certify import Certified, Limits, certified
from ..core import loop, trees
from ..core.certificate import Certificate, Verdict
from ..core.checkpoint import Checkpoint
from ..core.constrained import Constrained
from ..core.errors import check_count, is_traced, is_transformed
from ..core.prepared import Prepared
from ..core.problem import Objective
from ..core.progress import Progress
from ..core.solution import Solution
from ..core.solver import Solver
from ..core.status import Ending, Status
from ..core.stopping import StoppingRule
from .covariance import Uncertainty, uncertainty
from .interior_point import InteriorPoint
from .trust_region import TrustRegion

__all__ = ["DEFAULT_STEPS", "LOWER", "SEARCH_STEPS", "STEPS", "DefaultSolver", "RunOptions"]

STEPS = 1000  # the step limit of any other solver
DEFAULT_STEPS = 10_000  # long valleys take thousands, of some microseconds each
SEARCH_STEPS = 300  # of each run that only looks for a lower point
LOWER = 1e-6  # by how much, relatively, a value must be lower to count
_MOST_ESCAPES = 10
_BESIDE = 1e-3  # how far, relative to the step out of a saddle, the run goes on from its end
_PERTURBATIONS = (0.1, 0.3, 1.0)  # how far runs from beside a flat end begin, for each coordinate relative to its size
_HIDDEN = 1e-2  # the largest error of products, relative to the largest curvature, with which a flat end counts


@dataclasses.dataclass(frozen=True)
class RunOptions:
    """The arguments of `minimize` that every run of the loop takes."""

    stop: StoppingRule | None | str = "auto"
    key: Array | int | None = None
    record: Sequence[str] | None = None
    every: int | None = None
    callback: Callable[[Progress], Any] | None = None
    progress: bool | str = "auto"

    def run(
        self,
        prepared: Prepared,
        x: PyTree,
        solver: Solver,
        steps: int,
        checkpoint: Checkpoint | str | Path | None = None,
    ) -> Solution:
        """One run of the loop from the point `x`."""
        return loop.run(prepared, x, solver, steps=steps, checkpoint=checkpoint, **vars(self))


@dataclasses.dataclass(frozen=True)
class DefaultSolver:
    """A problem, the method for it with its bounds, the step limit of all runs together, and their options."""

    prepared: Prepared
    method: TrustRegion | InteriorPoint
    steps: int
    options: RunOptions

    def solve(self, start: PyTree, checkpoint: Checkpoint | str | Path | None = None) -> Solution:
        """The solution from a point, certified unless this is traced."""
        stop = self.options.stop
        has_budget = isinstance(stop, StoppingRule) and not all(rule.converges for rule in stop.leaves())
        # A second run would spend a budget again. A run with a checkpoint may go on with more steps.
        in_one_run = is_transformed() or checkpoint is not None or has_budget
        first = self.first_method(self.steps if checkpoint is None else DEFAULT_STEPS, in_one_run=in_one_run)
        found = self.options.run(self.prepared, start, first, self.steps, checkpoint)
        if _has_given_up(first, found):
            found = _joined(found, self._run(start, self.steps - int(found.steps)))
        if is_traced(found.status.code):
            return _unless_infeasible(found) if isinstance(self.method, InteriorPoint) else found
        return self._certified(found)

    def first_method(self, steps: int, *, in_one_run: bool) -> Solver:
        """The method that a run begins with: for equality constraints alone their own, if there are steps to spare."""
        problem = self.prepared.problem
        if not isinstance(problem, Constrained) or problem.inequalities or self.method.lower is not None:
            return self.method
        from .equality_constraints import PATIENCE, Equations  # it loads the subpackage `constrained`

        check_count("steps", steps, 0)
        return Equations(falls_back=in_one_run) if steps >= 2 * PATIENCE else self.method

    def within_bounds(self, flat: np.ndarray) -> PyTree:
        """A flat vector as a point within the bounds."""
        lower, upper, like = self.method.lower, self.method.upper, self.prepared.x
        flat = np.asarray(flat, trees.real_dtype(like))
        return trees.unflatten(flat if lower is None else np.clip(flat, lower, upper), like)

    def with_uncertainty(self, found: Solution) -> Solution:
        """A converged solution with the covariance of its parameters, where the problem defines one."""
        if found.status.ending is not Ending.CONVERGED or not isinstance(self.method, TrustRegion):
            return found
        prepared, point = self.prepared, found.state.x
        flat = np.asarray(trees.flatten(point))
        lower = np.full_like(flat, -np.inf) if self.method.lower is None else np.asarray(self.method.lower)
        upper = np.full_like(flat, np.inf) if self.method.upper is None else np.asarray(self.method.upper)

        def refit(start: np.ndarray, i: int, value: float) -> tuple[np.ndarray, float]:
            low, high = lower.copy(), upper.copy()
            low[i] = high[i] = value
            begin = trees.unflatten(np.clip(start.astype(flat.dtype), low, high), point)
            held = RunOptions(progress=False).run(prepared, begin, TrustRegion(low, high), STEPS)
            return np.asarray(trees.flatten(held.state.x), np.float64), float(held.value)

        likelihood = isinstance(prepared.declared, Objective) and prepared.declared.is_likelihood
        errors = uncertainty(prepared.problem, point, likelihood, (flat > lower) & (flat < upper), refit)
        return dataclasses.replace(found, uncertainty=errors, warnings=(*found.warnings, *_undetermined(errors)))

    def _run(self, start: PyTree, steps: int) -> Solution:
        return self.options.run(self.prepared, start, self.method, steps)

    def _certified(self, found: Solution) -> Solution:
        """The solution with its certificate. From a saddle the run goes on."""
        bounds = [None if bound is None else np.asarray(bound) for bound in (self.method.lower, self.method.upper)]
        limits = Limits(key=0, progress=self.options.progress)
        for escapes in range(_MOST_ESCAPES + 1):
            if found.status.ending not in (Ending.CONVERGED, Ending.STEP_LIMIT):
                break
            there = certified(self.prepared.at(found.state.x), bounds[0], bounds[1], limits, time.perf_counter())
            found, left = dataclasses.replace(found, certificate=there.certificate), self.steps - int(found.steps)
            if left <= 0 or escapes == _MOST_ESCAPES:
                break
            if there.certificate.step is not None:
                found = _joined(found, self._run(self._below(found.state.x, there), left))
            elif there.certificate.verdict is Verdict.SECOND_ORDER_STATIONARY:
                before, found = found, self._perturbed(found, left)
                if found.steps == before.steps:
                    break
            else:
                break
        return _judged(found)

    def _below(self, point: PyTree, there: Certified) -> PyTree:
        """The lower point that a certificate has found, moved a little so that all other ways down are open too."""
        step, decrease = there.certificate.step or 0.0, there.certificate.decrease or 0.0
        flat = np.asarray(trees.flatten(point)) + step * np.asarray(trees.flatten(there.certificate.direction))
        moves = _BESIDE * abs(step) * np.maximum(np.abs(flat), 1)
        if there.curvatures is not None:  # no variable gives back more than a small part of the decrease
            with np.errstate(divide="ignore", over="ignore"):
                moves = np.fmin(moves, np.sqrt(_BESIDE * decrease / np.abs(there.curvatures)))
        return self.within_bounds(flat + moves * _random_direction(flat.size))

    def _perturbed(self, found: Solution, left: int) -> Solution:
        """The solution, or a lower one from a start beside it.

        Where the second derivatives are flat, a way down may be curved, and runs from close by find it.
        """
        flat, value = np.asarray(trees.flatten(found.state.x)), float(found.value)
        moves = np.sqrt(flat.size) * np.maximum(np.abs(flat), 1) * _random_direction(flat.size)
        for distance in _PERTURBATIONS:
            other = self._run(self.within_bounds(flat + distance * moves), min(left, SEARCH_STEPS))
            if float(other.value) < value - LOWER * abs(value):
                return _joined(found, other)
            found = dataclasses.replace(found, calls=found.calls + other.calls)
        return found


def _random_direction(n: int) -> np.ndarray:
    v = np.random.default_rng(n).standard_normal(n)
    return v / np.linalg.norm(v)


def _undetermined(errors: Uncertainty | None) -> tuple[str, ...]:
    """A warning that names the parameters without a finite standard error, if there are any."""
    names = (
        [] if errors is None else [n for n, e in zip(errors.names, errors.standard_errors, strict=True) if e == np.inf]
    )
    return (f"the data do not determine {', '.join(names)}",) if names else ()


def _has_given_up(first: Any, found: Solution) -> bool:
    """Whether the solver of equations has ended the run and left the problem to the other method."""
    return not isinstance(first, TrustRegion | InteriorPoint) and not first.falls_back and bool(found.state.has_failed)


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
