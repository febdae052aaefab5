"""The default solver from one initial point: run, certify, leave saddles, and estimate the standard errors."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ..certification.active_set import ActiveSet
from ..certification.certify import Limits, certified
from ..certification.factorization import certify_by_factors
from ..core import trees
from ..core.certificate import Certificate, Verdict
from ..core.checkpoint import Checkpoint
from ..core.errors import InputError
from ..core.memory import check_allocation
from ..core.prepared import Prepared
from ..core.solution import Solution
from ..core.status import OWN_TEST, Ending, Status
from ..parts.host.compiled import Compiled
from ..parts.host.functions import MOST_DENSE
from ..parts.host.problem import HostProblem
from ..parts.kinks import nearest_kinks
from .barrier import barrier_on_host
from .compiled_solver import DEFAULT_STEPS, CompiledSolver
from .covariance import Uncertainty, uncertainty
from .host_loop import HostState, Run, RunOptions, measures_of, run_on_host
from .host_trust_region import trust_region_on_host

__all__ = ["DEFAULT_STEPS", "LOWER", "SEARCH_STEPS", "STEPS", "DefaultSolver", "Solved"]

STEPS = 1000  # the step limit of any other solver
SEARCH_STEPS = 300  # of each run that only looks for a lower point
LOWER = 1e-6  # by how much, relatively, a value must be lower to count
_MOST_ESCAPES = 10
_BESIDE = 1e-3  # how far, relative to the step out of a saddle, the run goes on from its end
_PERTURBATIONS = (0.1, 0.3, 1.0)  # how far runs from beside a flat end begin, for each coordinate relative to its size
_HIDDEN = 1e-2  # the largest error of products, relative to the largest curvature, with which a flat end counts
_MOST_EXAMINED = 500  # variables and constraints for the general certificate, where factorizations give one too
_BARRIER_STEPS = 500  # after which a small problem with constraints goes to the compiled interior point


class Solved(NamedTuple):
    """A run with the certificate of its end, and the model there, if they were computed."""

    run: Run
    certificate: Certificate | None = None
    model: ActiveSet | None = None

    @property
    def ending(self) -> Ending:
        """How the run has ended."""
        return self.run.status.ending


@dataclasses.dataclass(frozen=True)
class DefaultSolver:
    """A problem, the step limit of all runs together, and their options. `each_step` is that of `Watch`."""

    problem: HostProblem
    steps: int = DEFAULT_STEPS
    options: RunOptions = RunOptions(progress=False)
    each_step: Callable[[np.ndarray, float], Any] | None = None

    def solve(self, start: np.ndarray, checkpoint: Checkpoint | str | Path | None = None) -> Solved:
        """The certified end of the run from a flat point."""
        has_second = self.problem.constraints is not None and self.options.stop == "auto" and self._is_small()
        has_second = has_second and self.steps > 2 * _BARRIER_STEPS
        is_narrow = has_second and self.problem.dtype != np.float64 and self.problem.traced() is not None
        if checkpoint is not None or self._needs_compiled() or is_narrow:
            return self._certified(self._compiled(start, self.steps, checkpoint))
        found = self._certified(self.run(start, _BARRIER_STEPS if has_second else self.steps))
        if not has_second or found.ending in (Ending.CONVERGED, Ending.INTERRUPTED):
            return found
        left = self.steps - found.run.steps
        if self._examinable() is not None:  # a trust region succeeds on some problems where a line search does not
            other = self._certified(self._compiled(start, left).after(found.run))
            return other if other.ending is Ending.CONVERGED else found
        return (
            self._certified(self.run(found.run.x, left).after(found.run))
            if found.ending is Ending.STEP_LIMIT
            else found
        )

    def finish(self, run: Run) -> Solved:
        """The certified end of a run, which continues if it was cut short."""
        if run.status.ending is Ending.STEP_LIMIT and run.steps < self.steps:
            run = self.run(run.x, self.steps - run.steps).after(run)
        return self._certified(run)

    def run(self, start: np.ndarray, steps: int) -> Run:
        """One run on the host, without a certificate."""
        problem, given = self.problem, (self.problem.inside(start), steps, self.options, self.each_step)
        if problem.constraints is None:
            return run_on_host("TrustRegion", trust_region_on_host, problem, *given)
        if not all(function.has_matrices(given[0]) for function in problem.functions):
            size = len(start) + len(problem.constraints.least)
            got = f"{len(start)} variables with dense derivatives and {size - len(start)} constraints"
            check_allocation("x0", got, 48.0 * size**2, "fewer variables, or sparse derivatives")
        return run_on_host("InteriorPoint", barrier_on_host, problem, *given)

    def solution(self, solved: Solved, minima: tuple[Certificate, ...] = ()) -> Solution:
        """The result in the user's form, with the standard errors of a converged fit."""
        problem, (run, certificate, model) = self.problem, solved
        errors, warnings = None, ()
        if solved.ending is Ending.CONVERGED and problem.statistics is not None:
            errors, warnings = self.uncertainty(model or ActiveSet(problem, run.x, self._multipliers(solved)))
        point, calls = problem.tree(run.x), problem.calls()
        words = dict.fromkeys(words for function in problem.functions for words in function.derivatives)
        return Solution(
            problem.rebuild(point),
            run.measures,
            run.status,
            np.int32(run.steps),
            run.history,
            calls,
            state=run.state or HostState(point, calls, run.multipliers, **run.measures),
            aux=problem.aux(run.x),
            certificate=certificate,
            uncertainty=errors,
            minima=minima,
            warnings=warnings,
            derivatives="; ".join(words),
            x64=problem.rebuild(problem.tree(run.x)) if problem.dtype == np.float64 else None,
        )

    def uncertainty(self, model: ActiveSet) -> tuple[Uncertainty | None, tuple[str, ...]]:
        """That of the parameters at a minimum, and the warnings about it."""
        with np.errstate(all="ignore"):
            return uncertainty(model, self.refit)

    def refit(self, starts: np.ndarray, place: int, value: float) -> tuple[np.ndarray, float]:
        """A `Refit`; the objective is infinite where no point is feasible."""
        held = self.problem.holding(place, value)
        start = min(map(held.inside, starts), key=lambda x: np.nan_to_num(held.objective.value(x), nan=np.inf))
        run = DefaultSolver(held).run(start, SEARCH_STEPS)
        is_feasible = run.multipliers is None or ActiveSet(held, run.x, run.multipliers).gap <= 1e-6
        return run.x, run.value if is_feasible and np.isfinite(run.value) else np.inf

    # ---- the compiled loop -------------------------------------------------------------------------

    def _is_small(self) -> bool:
        rows = self.problem.constraints
        return len(self.problem.lower) + (len(rows.least) if rows else 0) <= _MOST_EXAMINED

    def _needs_compiled(self) -> bool:
        """Whether the history is to hold scalars of the compiled solver's state."""
        record = self.options.record
        return record is not None and not (
            isinstance(record, list | tuple) and set(record) <= {*measures_of(self.problem)}
        )

    def _bounds(self) -> tuple[Any, Any]:
        problem = self.problem
        return (
            (problem.lower.astype(problem.dtype), problem.upper.astype(problem.dtype))
            if problem.is_bounded
            else (None, None)
        )

    def compiled(self, steps: int) -> CompiledSolver | None:
        """The compiled form of this solver; None unless JAX can trace the problem."""
        prepared = self.problem.traced()
        return prepared and CompiledSolver(prepared, *self._bounds(), steps, self.options)

    def _compiled(self, start: np.ndarray, steps: int, checkpoint: Checkpoint | str | Path | None = None) -> Run:
        if (solver := self.compiled(steps)) is None:
            argument, given = ("record", self.options.record) if checkpoint is None else ("checkpoint", checkpoint)
            raise InputError(argument, given, "None with keep_feasible, or with a NumPy function outside `Oracles`")
        found = solver.solve(self.problem.tree(start), checkpoint)
        self.problem.objective.calls.update(found.calls.as_dict())
        state, measures = jax.tree.map(np.asarray, (found.state, found.measures))
        return Run(
            self.problem.form.flatten(state.x).astype(np.float64), measures, found.status, found.history, None, state
        )

    def _multipliers(self, solved: Solved) -> np.ndarray | None:
        """Those of the constraints; after a compiled run its certificate has them."""
        rows, certificate = self.problem.constraints, solved.certificate
        if rows is None or solved.run.multipliers is not None or certificate is None:
            return solved.run.multipliers
        return np.array([-certificate.multipliers.get(f"constraint {i}", 0.0) for i in range(len(rows.least))])

    # ---- the certificate ---------------------------------------------------------------------------

    def _examinable(self) -> Prepared | None:
        """The problem for the general certificate, if JAX has all the derivatives that this takes."""
        functions = [part for whole in self.problem.functions for part in getattr(whole, "parts", [whole])]
        is_partial = any(isinstance(function, Compiled) and not function.has_all_modes for function in functions)
        return None if is_partial else self.problem.traced()

    def certify(self, run: Run, *, is_thorough: bool = True) -> Solved:
        """The certificate by factorizations; where that proves no minimum, or cannot apply, the general one.

        Unless it `is_thorough`, only the first is tried.
        """
        problem, x, model, first = self.problem, run.x, None, None
        has_model = problem.constraints is None or run.multipliers is not None
        has_model = has_model and (problem.constraints is not None or problem.objective.function.has_matrices(x))
        is_smooth = all(function.is_smooth for function in problem.functions)
        is_plain = is_smooth and problem.dtype == np.float64
        if has_model and (is_plain or not is_thorough or len(x) > MOST_DENSE or self._examinable() is None):
            with np.errstate(all="ignore"):
                model = ActiveSet(problem, x, run.multipliers)
            first = certify_by_factors(model)
            if not is_thorough or (first.is_minimum and (is_smooth or self._is_clear_of_kinks(x, first))):
                return Solved(run, first, model)
            if (is_smooth and not self._is_small()) or (problem.constraints and not self._is_small()):
                return Solved(run, self._unless_kinked(first, is_smooth), model)
        if (prepared := self._examinable()) is None:
            return Solved(run, first or self._unexamined(run), model)
        limits = Limits(key=0, progress=self.options.progress)
        general = certified(prepared.at(problem.tree(x)), *self._bounds(), limits, time.perf_counter()).certificate
        problem.objective.calls.update(general.calls.as_dict())
        # In the coordinates that whiten a fit, a slope shows that the Hessian loses in its flat directions.
        is_sloped = first is not None and first.verdict is Verdict.NOT_STATIONARY and model and model.basis is not None
        is_flat = general.verdict is Verdict.SECOND_ORDER_STATIONARY and general.step is None
        if first is not None and first.step is not None and general.is_minimum:  # a lower point was measured
            return Solved(run, first, model)
        direction = None if general.direction is None else jax.tree.map(np.asarray, general.direction)
        return Solved(run, first if is_sloped and is_flat else dataclasses.replace(general, direction=direction), model)

    def _is_clear_of_kinks(self, x: np.ndarray, certificate: Certificate) -> bool:
        if (prepared := self._examinable()) is None:  # values around the point have been compared with the model
            return True
        if self.problem.constraints is not None:
            return False
        size = float(np.linalg.norm(x))
        kinks = nearest_kinks(prepared.problem, self.problem.tree(x), np.random.default_rng(0), size)
        return not kinks.on and not kinks.unknown and kinks.radius > (certificate.distance or 0)

    def _unless_kinked(self, certificate: Certificate, is_smooth: bool) -> Certificate:
        if is_smooth or not certificate.is_minimum:
            return certificate
        reason = "the derivatives indicate a local minimum, but the functions have kinks that were not located"
        return dataclasses.replace(certificate, verdict=Verdict.SECOND_ORDER_STATIONARY, reason=reason)

    def _unexamined(self, run: Run) -> Certificate:
        """The certificate of a problem that is too large for the differences of its Hessian."""
        reason = f"second derivatives of {len(run.x)} variables by differences would take too long: give the gradient"
        x, norm = self.problem.rebuild(self.problem.tree(run.x)), float(run.measures["gradient_norm"])
        return Certificate(Verdict.INCONCLUSIVE, reason, x, run.value, norm, np.nan, 1e-6, len(run.x))

    def _certified(self, run: Run) -> Solved:
        """The run with its certificate. From a saddle it continues, and from beside a point that is flat or sloped."""
        found = Solved(run)
        for escapes in range(_MOST_ESCAPES + 1):
            if run.status.ending not in (Ending.CONVERGED, Ending.STEP_LIMIT):
                return Solved(run)
            found, left = self.certify(run), self.steps - run.steps
            assert found.certificate is not None
            if left <= 0 or escapes == _MOST_ESCAPES or found.certificate.is_minimum:
                break
            if found.certificate.step is not None:
                run = self._again(self._below(found), left, run)
                continue
            has_own_end = run.status.ending is Ending.CONVERGED and int(run.status.test) == OWN_TEST
            if not has_own_end or (lower := self._lower(run, left, found.certificate.verdict)) is None:
                break
            run = lower
        return _judged(found)

    def _again(self, start: np.ndarray, steps: int, before: Run) -> Run:
        return (self._compiled(start, steps) if self._needs_compiled() else self.run(start, steps)).after(before)

    def _below(self, solved: Solved) -> np.ndarray:
        """The lower point that a certificate has found, moved a little so that all other ways down are open too."""
        certificate, problem = solved.certificate, self.problem
        assert certificate is not None
        step, decrease = certificate.step or 0.0, certificate.decrease or 0.0
        x = solved.run.x + step * np.asarray(trees.flatten(certificate.direction), np.float64)
        aside = _BESIDE * abs(step) * np.maximum(np.abs(x), 1) * _random_direction(x.size)
        with np.errstate(all="ignore"):
            for share in 10.0 ** -np.arange(0, 12, 2):  # no more than a part of the decrease is given back
                if problem.objective.value(problem.inside(x + share * aside)) < solved.run.value - decrease / 2:
                    return problem.inside(x + share * aside)
        return problem.inside(x)

    def _lower(self, run: Run, left: int, verdict: Verdict) -> Run | None:
        """A run to a lower value: from the same point with a new radius and scale, or from starts beside a flat one,
        where a way down may be curved.
        """
        moves = np.sqrt(run.x.size) * np.maximum(np.abs(run.x), 1) * _random_direction(run.x.size)
        is_flat = verdict is Verdict.SECOND_ORDER_STATIONARY and self._is_small()
        is_sloped = verdict is Verdict.NOT_STATIONARY and self.problem.constraints is None
        quiet = dataclasses.replace(self, each_step=None)
        for distance in _PERTURBATIONS if is_flat else (0.0,) * is_sloped:
            other = quiet._again(self.problem.inside(run.x + distance * moves), min(left, SEARCH_STEPS), run)
            is_feasible = other.measures.get("infeasibility", 0) <= max(1e-9, run.measures.get("infeasibility", 0))
            if other.value < run.value - LOWER * abs(run.value) and is_feasible:
                if other.status.ending is Ending.STEP_LIMIT and other.steps < self.steps:
                    return self._again(other.x, self.steps - other.steps, other)
                return other
        return None


def _random_direction(n: int) -> np.ndarray:
    v = np.random.default_rng(n).standard_normal(n)
    return v / np.linalg.norm(v)


def _judged(found: Solved) -> Solved:
    """The run, which has converged only if its certificate finds no way down."""
    certificate, status = found.certificate, found.run.status
    if certificate is None:
        return found
    # Errors of differences can hide curvature that is far from zero.
    is_exact = certificate.product_error <= _HIDDEN * (certificate.largest or 0)
    flat_end = certificate.verdict is Verdict.SECOND_ORDER_STATIONARY and certificate.step is None and is_exact
    ending, cause = status.ending, status.cause
    if certificate.is_minimum or (flat_end and ending is Ending.CONVERGED):
        ending = Ending.CONVERGED
    elif certificate.infeasibility is not None and certificate.infeasibility > certificate.tolerance:
        ending, cause = Ending.INFEASIBLE, certificate.reason
    elif ending is Ending.CONVERGED:
        ending, cause = Ending.UNCERTIFIED, certificate.reason
    status = Status(np.int32(ending), status.step, status.test, status.tests, status.solver, cause)
    return found._replace(run=found.run._replace(status=status))
