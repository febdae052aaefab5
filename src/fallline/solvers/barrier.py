"""The default solver for constraints on the host: a primal-dual barrier method with a filter line search.

Solves min f(x) subject to l ≤ x ≤ u and a ≤ c(x) ≤ b. Each inequality gets a slack, so that with v = (x, s) only
equations h(v) = 0 and bounds are left. A barrier keeps v off its bounds, and falls to 0:

    φ(v) = f(x) − μ Σ log(v − l) − μ Σ log(u − v)

A step solves the Newton system of φ + λᵀh, dense or sparse, shifted until its inertia is that of a minimum. It is
accepted where it lowers φ or ‖h‖ against all earlier points. Where no step is, the method first lowers ‖h‖ alone. At
the end the point moves onto its active bounds, and Newton's method on the active constraints gives the last digits.

| symbol | here                                                    |
|--------|---------------------------------------------------------|
| μ, λ   | `barrier`, `multipliers`                                |
| z      | `forces`: how strongly each bound pushes, about μ/gap   |

Source: A. Wächter and L. T. Biegler, *On the Implementation of an Interior-Point Filter Line-Search Algorithm for
Large-Scale Nonlinear Programming*, Math. Program. 106 (2006).

Departures: variables, objective and constraints are scaled both up and down, and again where the run has gone far. The
run ends by the decrease that a step promises, which has no units. The restoration is Levenberg and Marquardt's method.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ..certification.active_set import polished
from ..parts.host.matrices import Factor, Matrix, entries, plus_diagonal, saddle_matrix, scaled, summed
from ..parts.host.problem import HostProblem
from .barrier_problem import Point, Slacked
from .host_loop import Watch

__all__ = ["barrier_on_host"]

_EPS = float(np.finfo(np.float64).eps)
_REGULAR = 1e-10  # on the diagonal, so that the system can be factorized without pivoting and with repeated constraints
_HARDEST = 1e-15
_MARGIN, _ARMIJO = 1e-5, 1e-4  # of the filter, and of the line search
_BALANCE = 1e10  # by how much a force may differ from μ/gap
_PATIENCE = 10  # steps near the end after which no more digits are expected
_RESTARTS = 3  # with new scales, or from beside a point where the violation does not fall
_STALE = 1e4  # by how much the scales may be off at the end
_WAITING = 40  # steps in which the violation has not fallen, after which it is lowered alone
_MOST_RESTORING = 200  # steps
_FARTHEST = 1e30


def barrier_on_host(problem: HostProblem, x: np.ndarray, watch: Watch) -> np.ndarray:
    """A `Method`."""
    attempt = 0
    while True:
        run = _Barrier(Slacked(problem, x), x, watch)
        is_stuck = run.solve()
        x, multipliers = run.end()
        if watch.ending or attempt == _RESTARTS:
            break
        if is_stuck and not attempt:  # the violation may have a maximum or a saddle here
            x = problem.inside(x + 1e-2 * np.maximum(np.abs(x), 1) * np.random.default_rng(0).standard_normal(len(x)))
        elif not run.of.is_stale(x, _STALE):
            break
        attempt += 1
    if not watch.ending:
        x, multipliers = polished(problem, x, multipliers)
        watch(x, *run.of.measures(x, multipliers), done=True)
    return multipliers


class _Step(NamedTuple):
    change: np.ndarray
    multipliers: np.ndarray


class _Barrier:
    """One run in the scaled variables of `Slacked`."""

    def __init__(self, of: Slacked, x: np.ndarray, watch: Watch):
        self.of, self.watch = of, watch
        self.here = of.with_derivatives(of.at(of.start(x)))
        self.barrier = 0.1 if of.count else 0.0
        self.forces = of.bounded * 1.0
        self.multipliers = np.zeros(len(self.here.violation))
        self.filter: list[tuple[float, float]] = []
        self.most_violation, self.little_violation = (k * max(1.0, self.here.norm) for k in (1e4, 1e-4))
        self.shift = 0.0  # the last one that the inertia has needed
        self.softness = _REGULAR  # of the constraints
        self.factor: Factor | None = None
        self.earlier: list[tuple[float, np.ndarray]] = []  # barriers, each with the stiffness of the bounds at its end

    def _report(self) -> bool:
        x = self.of.point(self.here.place)
        return self.watch(x, *self.of.measures_at(self.here, self.multipliers, self.forces))

    def solve(self) -> bool:
        """Run to the end; whether that is a point whose violation does not fall."""
        of, is_settled, patience = self.of, False, _PATIENCE
        if (self.watch.step < 0 or not self.here.is_finite) and self._report():
            return False
        self._estimate_multipliers()
        lowest, waiting, restored_norms = np.inf, 0, list[float]()
        while np.max(np.abs(self.here.place)) < _FARTHEST:
            while self.barrier > 1.5 * self._least() and (is_settled or self._error() <= 10 * self.barrier):
                self.earlier.append((self.barrier, self._stiffness()))
                self.barrier = max(self._least(), min(0.2 * self.barrier, self.barrier**1.5))
                self.filter, is_settled, patience = [], False, _PATIENCE
            if is_settled:
                break
            here = self.here
            if (solve := self._newton()) is None:
                return self._restore() is not True
            slope = here.gradient + of.barrier_gradient(here.place, self.barrier)
            step = solve(slope + of.pull(here, self.multipliers), here.violation)
            # Nearly dependent constraints, as in a long chain, yield to the softness: most of their violation stays.
            is_yielding = self.softness * np.abs(step.multipliers).sum() > 0.1 * here.norm > 1e-12 * len(here.violation)
            self.softness = max(self.softness / 10, _HARDEST) if is_yielding else self.softness
            gain = abs(slope @ step.change) + np.abs(self.multipliers * here.violation).sum()
            size, gap = max(abs(here.value), 1e-16), of.gap(here)
            noise = 10 * of.problem.rounding * size + of.noise(here)
            is_tiny = np.max(np.abs(step.change) / (1 + np.abs(here.place))) <= 10 * of.problem.rounding
            is_near = gain <= 1e-7 * max(size, 1e-6) + 100 * noise and gap <= max(1e-7, 100 * of.problem.rounding)
            patience = patience - 1 if is_near else _PATIENCE
            is_solved = gain <= 1e-13 * size + noise + 0.1 * self.barrier and gap <= max(1e-11, self.barrier)
            is_settled = is_solved or not patience or (is_tiny and gap <= 1e-7)
            lowest, waiting = (here.norm, 0) if here.norm < 0.9 * lowest or gap <= 1e-6 else (lowest, waiting + 1)
            if waiting > _WAITING or not self._search(solve, step, slope, noise):
                if gap <= max(1e-9, 100 * of.problem.rounding) or is_near:
                    is_settled = True
                elif (restored := self._restore()) is not True:
                    return restored is False
                else:
                    lowest, restored_norms = np.inf, [*restored_norms[-3:], self.here.norm]
                    if len(restored_norms) > 3 and min(restored_norms) > 0.99 * max(restored_norms):
                        return True  # the run returns to the same violation
            if self._report():
                break
        return False

    def _least(self) -> float:
        """The last barrier: its part of the value does not count, or the gaps would be lost to rounding."""
        of = self.of
        resolved = 100 * of.problem.rounding * np.max(self.forces * np.abs(self.here.place), initial=0)
        return max(1e-9 * max(abs(self.here.value), 1e-6) / max(of.count, 1), float(resolved))

    def _stiffness(self) -> np.ndarray:
        return self.forces / self.of.gaps(self.here.place)

    def _error(self) -> float:
        """How far the point is from the minimum for this barrier."""
        of, here, forces = self.of, self.here, self.forces
        dual = here.gradient + of.pull(here, self.multipliers) - forces[0] + forces[1]
        products = (forces * np.where(of.bounded, of.gaps(here.place), 0) - self.barrier)[of.bounded]
        large = max(1.0, (np.abs(self.multipliers).sum() + forces.sum()) / (100 * (len(here.violation) + of.count)))
        return max(np.max(np.abs(dual)) / large, np.max(np.abs(here.violation)), np.max(np.abs(products)) / large)

    # ---- Newton's system ---------------------------------------------------------------------------

    def _system(
        self, whole: Matrix, diagonal: np.ndarray, softness: float
    ) -> Callable[[np.ndarray, np.ndarray], _Step] | None:
        """The solver of [[H + diagonal, Jᵀ], [J, −softness]] without the slacks; None unless its inertia is right."""
        of, n = self.of, self.of.n
        below = np.full(len(self.multipliers), -softness)
        below[of.inequalities] -= 1 / diagonal[n:]
        matrix = plus_diagonal(whole, np.concatenate([np.where(of.sizes > 0, diagonal[:n], 1), below]))
        factor = self.factor = Factor(matrix, before=self.factor)
        if not factor.has_inertia(len(below)):
            return None

        def solve(slope: np.ndarray, violation: np.ndarray) -> _Step:
            right = -np.concatenate([slope[:n], violation])
            right[n + of.inequalities] -= slope[n:] / diagonal[n:]
            found = factor.refined(right)
            slacks = (found[n + of.inequalities] - slope[n:]) / diagonal[n:]
            return _Step(np.concatenate([found[:n] * (of.sizes > 0), slacks]), found[n:])

        return solve

    def _without_hessian(self, diagonal: np.ndarray, softness: float) -> Callable[..., _Step] | None:
        jacobian = self.here.jacobian
        nothing = np.zeros((self.of.n,) * 2) if isinstance(jacobian, np.ndarray) else summed([], self.of.n)
        return self._system(saddle_matrix(nothing, jacobian), diagonal, softness)

    def _estimate_multipliers(self) -> None:
        """Those with the least error of the first-order conditions, unless they are huge."""
        here = self.here
        self.multipliers = np.zeros(len(here.violation))
        if solve := self._without_hessian(np.ones(len(here.place)), 1e-8):
            found = solve(here.gradient - self.forces[0] + self.forces[1], self.multipliers).multipliers
            self.multipliers = found if np.max(np.abs(found)) <= 1e3 * len(found) else self.multipliers

    def _newton(self) -> Callable[[np.ndarray, np.ndarray], _Step] | None:
        of, here = self.of, self.here
        hessian = scaled(of.hessian(here, self.multipliers), of.sizes, of.sizes)
        np.nan_to_num(entries(hessian), copy=False, nan=0.0, posinf=0.0, neginf=0.0)
        whole, diagonal, shift = saddle_matrix(hessian, here.jacobian), self._stiffness().sum(axis=0), 0.0
        while shift < _FARTHEST:
            if solve := self._system(whole, diagonal + shift + _REGULAR, self.softness):
                self.shift = shift or self.shift
                return solve
            shift = (
                shift * (8 if self.shift else 100) if shift else max(self.shift / 3, _REGULAR) if self.shift else 1e-4
            )
        return None

    # ---- the line search ---------------------------------------------------------------------------

    def _merit(self, point: Point) -> float:
        return point.value - self.barrier * float(np.log(self.of.gaps(point.place)[self.of.bounded]).sum())

    def _longest(self, change: np.ndarray) -> float:
        """The part of a step that ends a little short of the bounds."""
        return _share(self.of.gaps(self.here.place), np.stack([change, -change]), self.barrier)

    def _search(self, solve: Callable[..., _Step], step: _Step, slope: np.ndarray, noise: float) -> bool:
        """Move along the step to a point that the filter accepts; whether there is one."""
        of, here, merit = self.of, self.here, self._merit(self.here)
        rate, share = float(slope @ step.change), self._longest(step.change)
        noise += 10 * _EPS * abs(merit)

        def accepts(there: Point, share: float) -> bool:
            after = self._merit(there)
            if not (np.isfinite(after) and there.norm <= self.most_violation):
                return False
            if any(there.norm >= norm and after >= value + noise for norm, value in self.filter):
                return False
            is_descent = rate < 0 and share * np.float64(-rate) ** 2.3 > np.float64(here.norm) ** 1.1
            if is_descent and here.norm <= self.little_violation:
                return after <= merit + _ARMIJO * share * rate + noise
            entry = (1 - _MARGIN) * here.norm, merit - 1e-8 * here.norm
            if there.norm <= entry[0] or after <= entry[1] + noise * (there.norm <= 1e-12):
                self.filter.append(entry)
                return True
            return False

        least = 0.05 * (min(_MARGIN, 1e-8 * here.norm / -rate) if rate < 0 else _MARGIN)
        is_first, longest = True, share
        while share >= min(max(least, 1e-10), longest) and np.isfinite(rate):
            there = of.at(here.place + share * step.change)
            if accepts(there, share) and self._move(there, step, share):
                return True
            left, before, part = here.violation, there.norm, share
            for _ in range(4 * (is_first and here.norm <= there.norm < np.inf)):  # second-order corrections
                left = part * left + there.violation
                corrected = solve(slope + of.pull(here, self.multipliers), left)
                part = self._longest(corrected.change)
                there = of.at(here.place + part * corrected.change)
                if accepts(there, share) and self._move(there, corrected, part):
                    return True
                if not there.norm < 0.99 * before:
                    break
                before = there.norm
            is_first, share = False, share / 2
        return False

    def _move(self, there: Point, step: _Step, share: float) -> bool:
        of, there = self.of, self.of.with_derivatives(there)
        if not there.is_finite:
            return False
        gaps = of.gaps(self.here.place)
        moves = self.barrier / gaps - self.forces * (1 + np.stack([step.change, -step.change]) / gaps)
        forces = self.forces + _share(self.forces, moves, self.barrier) * moves
        level = self.barrier / of.gaps(there.place)
        self.here, self.forces = there, np.clip(forces, level / _BALANCE, level * _BALANCE)
        self.multipliers = self.multipliers + share * step.multipliers
        if not np.max(np.abs(self.multipliers)) < 1e14:
            self._estimate_multipliers()
        return True

    # ---- where no step is accepted -----------------------------------------------------------------

    def _restore(self) -> bool | None:
        """Lower the violation alone; whether it has fallen enough, or None if the watch has ended the run."""
        of, first, damping, slow = self.of, self.here, 1e-4, 0
        self.filter.append(((1 - _MARGIN) * first.norm, self._merit(first) - 1e-8 * first.norm))
        for _ in range(_MOST_RESTORING):
            here, gaps = self.here, of.gaps(self.here.place)
            slope = of.pull(here, here.violation)
            # A variable that is pushed toward a near bound gets stiff (Coleman and Li 1996).
            solve = self._without_hessian(damping + np.abs(slope) / np.where(slope > 0, gaps[0], gaps[1]), 1.0)
            change = solve(np.zeros_like(slope), here.violation).change if solve else np.zeros_like(slope)
            there = of.at(here.place + np.clip(change, -0.99 * gaps[0], 0.99 * gaps[1]))
            before, after = np.linalg.norm(here.violation), np.linalg.norm(there.violation)
            if not (
                after < before and np.isfinite(self._merit(there)) and (there := of.with_derivatives(there)).is_finite
            ):
                if (damping := 10 * damping) > 1e10:
                    break
                continue
            self.here, damping, slow = there, max(damping / 10, 1e-14), (slow + 1) * (after > (1 - 1e-5) * before)
            if there.norm <= 0.1 * first.norm or slow > 4:
                break
            if self._report():
                return None
        if not self.here.norm <= 0.9 * first.norm:
            return False
        merit = self._merit(self.here)
        self.filter = [entry for entry in self.filter if self.here.norm < entry[0] or merit < entry[1]]
        self.forces = np.minimum(self.barrier / of.gaps(self.here.place), 1e3)
        self._estimate_multipliers()
        return True

    # ---- the end -----------------------------------------------------------------------------------

    def end(self) -> tuple[np.ndarray, np.ndarray]:
        """The point on its active bounds, and the multipliers, which are 0 for inequalities that are not active.

        As the barrier falls, an active bound gets stiffer in proportion, and an inactive one softer (Tapia 1980).
        """
        of, place = self.of, self.here.place
        earlier = [entry for entry in self.earlier if entry[0] >= 1e3 * self.barrier]
        gaps = of.gaps(place)
        active = (gaps <= 1e-10 * (1 + np.abs(place))) & (self.forces > gaps)
        if earlier:
            barrier, stiffness = earlier[-1]
            active |= (self._stiffness() > np.sqrt(barrier / self.barrier) * stiffness) & (gaps <= 1e-3)
        x = np.where(active[0, : of.n], of.problem.lower, of.point(place))
        x = np.where(active[1, : of.n], of.problem.upper, x)
        multipliers = self.multipliers.copy()
        multipliers[of.inequalities[~active[:, of.n :].any(axis=0)]] = 0
        return x if of.admits(x) else of.point(place), of.unscaled(multipliers)


def _share(gaps: np.ndarray, changes: np.ndarray, barrier: float) -> float:
    """The largest part of the changes, at most 1, that leaves a little of each gap."""
    falling = changes < 0
    return min(
        1.0, max(0.99, 1 - max(barrier, 1e-8)) * float(np.min(gaps[falling] / -changes[falling], initial=np.inf))
    )
