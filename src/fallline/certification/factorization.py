"""The certificate of the default solver, from factorizations of the Hessian: dense or sparse, of any size.

A minimum is proved as in `certify`: the curvature along the active constraints is positive beyond its errors, Newton's
step gains nothing that counts, and the Hessian hardly changes along it. Values around the point must then rise as the
model says, which wrong derivatives and kinks do not.
"""

from __future__ import annotations

import time
from typing import Any

import numpy as np

from ..core.calls import Calls
from ..core.certificate import Certificate, Verdict
from ..core.constrained import dependent
from ..parts.host.functions import MOST_DENSE
from ..parts.host.matrices import Factor, dense, submatrix
from .active_set import ActiveSet, largest_row
from .newton_step import MOST_CHANGE

__all__ = ["certify_by_factors"]

_FLAT = 1e-4  # curvature up to this counts as zero; the model's is about 1
_MATCH = 0.3  # how far the rise of the value may be from that of the model, relative to it
_RISES = (1.0, 1e3, 1e6, 1e9, 1e12)  # that are tried, relative to the least one that can be measured


def certify_by_factors(at: ActiveSet) -> Certificate:
    """What kind of point the model belongs to.

    A bound whose multiplier is negligible may hide negative curvature, so a way down is also sought without it.
    """
    found, problem = _certificate(at), at.problem
    pushed = ~at.free & (problem.lower < problem.upper)
    if not (found.is_minimum and pushed.any()):
        return found
    with np.errstate(all="ignore"):
        slopes = np.abs(at.force) - 10 * problem.objective.gradient_error(at.x)
        is_weak = pushed & (slopes * np.maximum(np.abs(at.x), 1) <= found.tolerance * abs(at.value))
        if not is_weak.any():
            return found
        released = _certificate(ActiveSet(problem, at.x, at.multipliers, holds=~is_weak))
    return found if released.step is None else released


def _certificate(at: ActiveSet) -> Certificate:
    clock, problem = time.perf_counter(), at.problem
    before, tolerance = problem.objective.calls.copy(), max(1e-6, 1e3 * problem.rounding)
    facts: dict[str, Any] = {"value": at.value, "lower_bound": problem.lower_bound, "multipliers": _multipliers(at)}
    facts |= {"gradient_norm": float(np.linalg.norm(at.force[at.free])), "gradient_scale": np.nan}
    facts |= {"dimension": max(at.k - at.m, 0), "infeasibility": at.gap if problem.constraints else None}
    with np.errstate(all="ignore"):
        verdict, reason = _Judge(at, tolerance, facts).verdict()
        if problem.constraints and at.gap <= tolerance and (repeated := _dependent(at)):
            reason += f"; {repeated}"
    x, calls = problem.rebuild(problem.tree(at.x)), Calls(**(problem.objective.calls - before))
    return Certificate(
        verdict, reason, x, tolerance=tolerance, calls=calls, seconds=time.perf_counter() - clock, **facts
    )


def _multipliers(at: ActiveSet) -> dict[str, float]:
    pushed = np.flatnonzero(~at.free & (at.problem.lower < at.problem.upper))
    found = {at.problem.names[i]: float(at.force[i]) for i in pushed}
    return found | {f"constraint {i}": -float(at.multipliers[i]) for i in np.flatnonzero(at.active)}


def _dependent(at: ActiveSet) -> str:
    """Which constraints repeat or contradict each other, in words, where they are few enough to find out."""
    rows = at.problem.constraints
    assert rows is not None
    excess = rows.excess(at.x) * (at.gaps > 1e-6)
    held = (rows.least == rows.most) | (excess != 0)
    if np.count_nonzero(held) > MOST_DENSE or len(at.x) > MOST_DENSE:
        return ""
    return dependent(dense(submatrix(at.rows, held, None)), excess[held], np.flatnonzero(held))


class _Judge:
    """The tests in their order; `facts` collects the fields of the certificate."""

    def __init__(self, at: ActiveSet, tolerance: float, facts: dict[str, Any]):
        self.at, self.problem, self.tolerance, self.facts = at, at.problem, tolerance, facts

    def verdict(self) -> tuple[Verdict, str]:
        at = self.at
        if not np.isfinite(at.value):
            return Verdict.NOT_STATIONARY, "the value is not finite here"
        if at.gap > self.tolerance:
            assert self.problem.constraints is not None
            worst, why = int(np.argmax(at.gaps)), _dependent(at)
            off = abs(self.problem.constraints.excess(at.x)[worst])
            return Verdict.NOT_STATIONARY, f"constraint {worst} is off by {off:.2g}" + f", since {why}" * bool(why)
        if not at.k:
            return Verdict.LOCAL_MINIMUM, "every variable is fixed by an active bound or constraint"
        if not at.is_finite:
            return Verdict.INCONCLUSIVE, "the derivatives are not finite here"
        self._describe()
        if (factor := at.factor(at.problem.rounding)) is not None:
            v, least = at.softest(factor)
            is_vertex = bool(at.m) and np.linalg.norm(at.jacobian @ v) > 1e-4  # no direction is left
            for lower in [1.0] if is_vertex else [least / 2, least / 50]:
                if lower > 2 * at.error and at.factor(-lower) is not None:
                    found = self._convex(factor, None if is_vertex else v, lower - at.error)
                    # Inexact multipliers give a direction that is flat along the constraints a trace of curvature.
                    if not (at.m and lower < _FLAT**2 and found[0] is Verdict.NOT_STATIONARY):
                        return found
        if at.error > 0.1:
            reason = "second differences do not agree: a kink at this point, or a function too inexact for them"
            return Verdict.INCONCLUSIVE, reason
        if (factor := at.factor(1e-8 + 3 * at.error) or at.factor(_FLAT + 3 * at.error)) is not None:
            return self._flat(factor)
        return self._saddle()

    def _describe(self) -> None:
        """The curvature in the user's units, which the verdict does not depend on."""
        at, facts = self.at, self.facts
        inverse = None if at.basis is None else np.linalg.inv(at.basis[at.free])
        hessian = at.raw if inverse is None else inverse.T @ at.raw @ inverse
        largest = largest_row(hessian)
        sizes = np.abs(at.x[at.free])
        self.rounding_rise = 0.5 * float(np.abs(hessian.diagonal()) @ (30 * self.problem.rounding * sizes) ** 2)
        self.noise = self.problem.objective.noise(at.x) + 10 * self.problem.rounding * abs(at.value)
        facts |= {"rayleigh": largest, "residual": 2 * largest, "largest": largest, "method": "factorization"}
        if at.k <= MOST_DENSE:
            along = np.linalg.qr(at.sizes[:, None] * at.tangents)[0] if at.m else None
            values = np.linalg.eigvalsh(dense(hessian) if along is None else along.T @ (hessian @ along))
            facts["dimension"] = len(values)
            if len(values):
                largest = float(np.max(np.abs(values)))
                facts |= {"rayleigh": float(values[0]), "largest": largest, "spread": float(np.ptp(values))}
                facts["residual"] = at.k * self.problem.rounding * largest
        errors = float(np.linalg.norm(self.problem.objective.gradient_error(at.x)[at.free]))
        is_approximate = any(function.is_approximate for function in self.problem.functions)
        facts |= {"gradient_error": errors, "product_error": at.error * largest * is_approximate}
        facts |= {"curvature_tolerance": _FLAT * largest, "gradient_scale": largest * max(np.linalg.norm(sizes), 1)}

    def _step(self, factor: Factor) -> tuple[np.ndarray, np.ndarray, float, bool]:
        """Newton's step as a change of x, the multipliers after it, what it gains, and whether that counts."""
        at = self.at
        move, multipliers = at.newton(factor)
        change = at.lifted(move)
        gain = 0.5 * abs(float(at.slopes @ move)) + abs(float(at.multipliers[at.active] @ at.off))
        allowed = self.tolerance * abs(at.value) + self.rounding_rise + 3 * self.noise
        if (errors := self.problem.objective.gradient_error(at.x)).any():
            blur = at.lowered(errors * np.sign(np.sin(1.0 + np.arange(len(errors)) ** 2)))
            allowed += min(4 * abs(blur @ factor.solve(np.concatenate([blur, np.zeros(at.m)]))[: at.k]), 100 * allowed)
        # Where the value is near 0, nothing is relative to it: the step must be short, as far as differences can tell.
        is_at_zero = np.max(np.abs(change)) <= 1e-9 and abs(at.value) <= 1e-16
        if errors.any() and gain >= 0.1 * abs(at.value):
            is_at_zero |= np.all(np.abs(change) <= min(at.error, self.tolerance**0.5) * np.minimum(np.abs(at.x), 1))
        return change, multipliers, gain, not (gain <= allowed or is_at_zero)

    def _unfinished(self, gain: float) -> tuple[Verdict, str]:
        return Verdict.NOT_STATIONARY, f"the value can still fall by {gain:.1e}: keep minimizing"

    def _meets_bound(self, gain: float) -> bool:
        if (bound := self.problem.lower_bound) is None:
            return False
        met = 100 * self.problem.rounding * abs(bound) + self.rounding_rise + self.noise + 0.01 * gain
        if magnitude := getattr(self.problem.objective, "magnitude", 0):  # residuals that count beside the data
            met = min(met, (self.tolerance * magnitude) ** 2)
        self.facts["value_tolerance"] = met
        return self.at.value - gain <= bound + met

    def _convex(self, factor: Factor, v: np.ndarray | None, lower: float) -> tuple[Verdict, str]:
        """The verdict where all curvature is at least `lower`; `v` is about the direction of the least."""
        at, facts, problem = self.at, self.facts, self.problem
        longest = float(np.max(at.units)) if at.basis is None else float(np.linalg.norm(at.basis * at.units))
        facts["lower"] = lower / longest**2
        if v is not None and at.k > MOST_DENSE:
            facts["rayleigh"] = float(v @ (at.hessian @ v) / np.sum(at.lifted(v) ** 2))
        change, multipliers, gain, counts = self._step(factor)
        if counts:
            return self._unfinished(gain)
        if np.any(np.abs(change) > self.tolerance**0.5 * np.maximum(np.abs(at.x), 1)):
            reason = f"the gradient is small, but a variable is still wrong by {np.max(np.abs(change)):.1e}"
            return Verdict.NOT_STATIONARY, f"{reason}: keep minimizing; there may be no minimum"
        if self._meets_bound(gain):
            return Verdict.GLOBAL_MINIMUM, "the value meets the declared lower bound"
        if not self._rises(factor, v, gain):
            return (
                Verdict.INCONCLUSIVE,
                "the values around the point do not rise as the derivatives say: it may be a kink",
            )
        farther = change + 10 * problem.rounding * np.abs(at.x) * np.where(change < 0, -1, 1) * at.free
        there = at.hessian_at(problem.inside(at.x + farther), multipliers)
        relative = max(largest_row(at.scaled(there - at.raw)) - at.error, 0) / lower
        if not relative <= MOST_CHANGE:
            reason = f"all curvature is positive, but its relative change along Newton's step is {relative:.2g}"
            return Verdict.SECOND_ORDER_STATIONARY, f"{reason}: it is not proved that a minimum is near"
        facts["distance"] = 1.2 * float(np.linalg.norm(farther))
        if v is None:
            return Verdict.LOCAL_MINIMUM, "every variable is fixed by an active bound or constraint"
        return Verdict.LOCAL_MINIMUM, "all curvature is positive"

    def _rises(self, factor: Factor, softest: np.ndarray | None, gain: float) -> bool:
        """Whether the Lagrangian rises on both sides as the model says: along the least curvature, and at random."""
        at, problem = self.at, self.problem
        if softest is None or (problem.constraints and problem.constraints.kept.any()):
            return True
        here, mixed = at.lagrangian(at.x), np.cos(np.arange(at.k) ** 2.0)
        least = max(1e-9 * abs(at.value), 1e3 * (self.noise + gain) + self.rounding_rise, 1e-280)
        is_near_zero = least > 1e-8 * abs(at.value)  # then the size of the terms that cancel in the value is unknown

        def matches(v: np.ndarray, rise: float) -> bool:
            change = at.lifted(v) * np.sqrt(2 * rise / (v @ (at.hessian @ v)))
            points = [x for x in (at.x + change, at.x - change) if np.all((x >= problem.lower) & (x <= problem.upper))]
            return all(abs((at.lagrangian(x) - here) / rise - 1) <= _MATCH for x in points)

        rises = [least * factor for factor in _RISES[: None if is_near_zero else 2]] + [1e-12] * (least < 1e-24)
        directions = softest, at.along(factor, mixed) if at.m else mixed
        return all(any(matches(v, rise) for rise in rises) for v in directions)

    def _flat(self, factor: Factor) -> tuple[Verdict, str]:
        """The verdict where no curvature is negative, but some is zero."""
        at = self.at
        change, _, gain, counts = self._step(factor)
        self.facts["lower"] = -self.facts["curvature_tolerance"]
        if counts:
            return self._unfinished(gain)
        if self._meets_bound(0.0):
            return Verdict.GLOBAL_MINIMUM, "the value meets the declared lower bound"
        longest = float(np.max(np.abs(change) / np.maximum(np.abs(at.x), 1)))
        if longest > 0 and self._way_out(factor, [change / longest]):
            return self._unfinished(self.facts["decrease"])
        reason = "no curvature is negative; higher derivatives decide along the flat directions"
        return Verdict.SECOND_ORDER_STATIONARY, reason

    def _saddle(self) -> tuple[Verdict, str]:
        """The verdict where some curvature is negative."""
        at, shift = self.at, _FLAT + 3 * self.at.error
        while (factor := at.factor(shift := 2 * shift)) is None:
            if shift > 1e6:
                return Verdict.INCONCLUSIVE, "the Hessian could not be factorized"
        v, curvature = at.softest(factor)
        _, _, gain, counts = self._step(factor)
        direction = at.lifted(v)
        self.facts["rayleigh"] = along = curvature / float(direction @ direction)
        direction /= np.max(np.abs(direction) / np.maximum(np.abs(at.x), 1))
        has_way = curvature < 0 and self._way_out(factor, [direction, -direction], 0.0)
        if counts:
            return Verdict.NOT_STATIONARY, f"negative curvature, and the value can fall by {gain:.1e}: keep minimizing"
        if not has_way:
            return (
                Verdict.INCONCLUSIVE,
                "negative curvature, but no step along it lowers the value by more than rounding",
            )
        return Verdict.STRICT_SADDLE, f"curvature {along:.3e} along v, and a step along it lowers the value"

    def _way_out(self, factor: Factor, directions: list[np.ndarray], tolerance: float | None = None) -> bool:
        """Search along the directions for a feasible point whose value is lower by what counts, and store it."""
        at, problem, rows = self.at, self.problem, self.problem.constraints
        tolerance = self.tolerance if tolerance is None else tolerance
        best, lowest = None, at.value - tolerance * abs(at.value) - 10 * self.noise - self.rounding_rise
        offset = at.value - at.lagrangian(at.x)  # what a slight violation gains does not count
        for change in (direction * 4.0**-k for direction in directions for k in range(16)):
            x = problem.inside(at.x + change)
            if rows is not None:
                limits = (rows.function.values(at.x))[at.active] - at.off
                for _ in range(8):  # back to the active constraints
                    if np.isfinite(off := rows.function.values(x)[at.active] - limits).all():
                        x = problem.inside(x + at.lifted(at.newton(factor, off)[0]))
                if not np.all(np.abs(rows.excess(x)) <= 1e-9 * (abs(at.rows) @ np.maximum(np.abs(x), 1))):
                    continue
            value = problem.objective.value(x)
            if (value := value if rows is None else max(value, at.lagrangian(x) + offset)) < lowest:
                best, lowest = x, value
        if best is not None:
            step = float(np.linalg.norm(best - at.x))
            decrease = at.value - problem.objective.value(best)
            self.facts |= {"direction": problem.tree((best - at.x) / step), "step": step, "decrease": decrease}
        return best is not None
