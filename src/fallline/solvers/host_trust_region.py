"""The trust-region method driven from the host, with the linear algebra that suits the problem.

| problem                                   | the model is minimized by                                      |
|-------------------------------------------|----------------------------------------------------------------|
| up to 200 variables                       | eigenvalues or singular values; Cholesky where it is convex    |
| sparse, or dense with up to 3,000         | factorizations of H + μD², sparse or dense                     |
| larger and dense                          | conjugate gradients, scaled by a stochastic estimate of D      |

Where second derivatives come from differences, SciPy's BFGS first goes as far as it gets with first ones.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import numpy as np

from ..parts.host.differences import Numerical
from ..parts.host.functions import MOST_DENSE
from ..parts.host.matrices import Factor, Matrix, dense, entries, plus_diagonal, scaled
from ..parts.host.objectives import Scalar, Squares
from ..parts.host.problem import HostProblem
from .host_loop import Watch
from .trust_step import Box, Iterate, Model, Trial, advance, first_radius, newton_scale, spectral_step, truncated

__all__ = ["trust_region_on_host"]

_FEW = 32  # variables up to which eigenvalues are as quick as a factorization
_MOST_BFGS = 100  # variables; its limited-memory form takes more
_COSTLY = 100_000  # residuals from which their second derivatives are computed only where Gauss-Newton is slow
_SLOW = 25  # steps
_CREEPING = 200  # steps toward a degenerate zero after nothing is left of the first value
_MOST_SHIFTS = 30
_NEAR = (0.7, 1.2)  # the length of a step on the boundary, relative to the radius
_PROBES = 4  # products with which the scale is estimated again at each point


def trust_region_on_host(problem: HostProblem, x: np.ndarray, watch: Watch) -> None:
    """A `Method`."""
    oracle, objective = _Host(problem), problem.objective
    box = Box(problem.lower, problem.upper) if problem.is_bounded else Box()
    is_cheaper = type(objective) is Scalar and isinstance(objective.function, Numerical) and len(x) > 2
    if is_cheaper and objective.function.is_approximate:
        if (end := _quasi_newton(problem, box, x, watch)) is None:
            return
        x = end
    value, gradient = oracle.first_order(x, np.inf)
    norm = np.linalg.norm(box.free_part(x, gradient))
    if watch.step < 0 and watch(x, value, norm):
        return
    nothing = np.zeros(len(x))
    model = Model(nothing, nothing, nothing, nothing, 0.0, 0.0)
    now = Iterate(x, value, gradient, model, np.float64(0), np.True_, np.float64(watch.rows[0][0]), norm, np.False_)
    propose = _by_factors if objective.function.has_matrices(x) else _by_products
    is_costly = oracle.is_squares and len(objective.function.values(x)) > _COSTLY
    vanished = 0
    while True:
        oracle.is_curved = not objective.function.is_approximate and (not is_costly or watch.step > _SLOW)
        now = advance(oracle, box, now, *propose(oracle, box, now))
        vanished = vanished + 1 if abs(now.value) <= oracle.rounding**2 * abs(now.first_value) else 0
        done = now.done or vanished > _CREEPING
        if watch(now.x, now.value, np.linalg.norm(box.free_part(now.x, now.gradient)), done=done):
            return


class _Host:
    """A problem as an `Oracle` on the host."""

    is_curved = True

    def __init__(self, problem: HostProblem):
        self.problem, self.rounding = problem, problem.rounding
        self.objective: Any = problem.objective
        self.is_squares = isinstance(self.objective, Squares)
        self._hessian: tuple[Any, Matrix] = None, None

    def rounded(self, x: np.ndarray) -> np.ndarray:
        return x if self.problem.dtype == np.float64 else self.problem.inside(x)

    def first_order(self, x: np.ndarray, above: Any) -> tuple[np.float64, np.ndarray]:
        value, gradient = self.objective.first_order(x, above)
        return np.float64(value), gradient

    def noise(self, x: np.ndarray) -> float:
        return self.objective.noise(x)

    def matrix(self, x: np.ndarray) -> Matrix:
        """The Hessian, dense or sparse."""
        if self._hessian[0] is not x:
            self._hessian = x, self.objective.hessian(x)
        return self._hessian[1]

    def hessian(self, x: np.ndarray) -> np.ndarray:
        return dense(self.matrix(x))

    def triangle(self, x: np.ndarray) -> np.ndarray:
        return self.objective.triangle(x)

    def bend(self, x: np.ndarray, change: np.ndarray) -> np.ndarray:
        return self.objective.bend(x, change) if np.isfinite(change).all() else np.zeros(len(x))


# ---- with matrices -----------------------------------------------------------------------------------


def _by_factors(oracle: _Host, box: Box, now: Iterate) -> tuple[Any, Trial]:
    n, model = len(now.x), now.model
    if n <= (MOST_DENSE if oracle.is_squares else _FEW) or (isinstance(model, Model) and not now.is_new):
        return spectral_step(oracle, box, now)[:2]
    if now.is_new:
        model = _factorized(oracle, box, now)
        if n <= MOST_DENSE and not model.is_convex:
            return spectral_step(oracle, box, now)[:2]
    assert isinstance(model, _Factorized)
    steepest = np.linalg.norm(model.slopes)
    radius = first_radius(oracle, now, model.scale, steepest)
    if not now.radius > 0 and model.is_convex and not oracle.is_squares:
        radius = max(radius, min(np.linalg.norm(model.newton), 1e3 * radius))
    move, on_boundary = model.step(radius)
    promised = unbounded = model.decrease(move)
    change = move / model.scale
    if box.lower is not None and np.any((now.x + change < box.lower) | (now.x + change > box.upper)):
        downhill = -model.slopes / model.scale * radius / max(steepest, np.finfo(float).tiny)
        stopped = np.clip(now.x + change, box.lower, box.upper) - now.x
        along = model.following(stopped * model.scale, np.abs(stopped - change) > 1e-12 * np.abs(change), on_boundary)
        directions = [change, along / model.scale, downhill]
        change = box.within(now.x, directions, lambda changes: model.decrease(changes * model.scale))
        move = change * model.scale
        promised = model.decrease(move)

    def gain_for(gradient: np.ndarray) -> np.float64:
        return model.gain(gradient / model.scale)

    along = np.linalg.norm(move), move @ model.slopes, promised, unbounded
    states = np.bool_(on_boundary), np.bool_(model.is_convex)
    return model, Trial(change, np.float64(radius), *along, *states, model.gain(model.slopes), gain_for)


def _factorized(oracle: _Host, box: Box, now: Iterate) -> _Factorized:
    """JᵀJ for a sum of squares while that promises a decrease, else the Hessian."""
    free, gradient = np.broadcast_to(box.free(now.x, now.gradient), len(now.x)), box.free_part(now.x, now.gradient)
    before = now.model if isinstance(now.model, _Factorized) else None
    if not oracle.is_squares:
        hessian = oracle.matrix(now.x)
        diagonal = np.where(free & np.isfinite(hessian.diagonal()), hessian.diagonal(), 0)
        return _Factorized(hessian, gradient, newton_scale(diagonal, now.x, gradient, oracle.rounding), free, before)
    matrix = oracle.objective.gauss_newton(now.x)
    scale = np.fmax(now.model.scale, np.sqrt(np.where(free, matrix.diagonal(), 0)))
    found = _Factorized(matrix, gradient, np.where(scale > 0, scale, 1), free, before)
    if oracle.is_curved and found.gain(found.slopes) <= oracle.rounding**0.5 * now.value:
        return _Factorized(oracle.matrix(now.x), gradient, found.scale, free, found)
    return found


class _Factorized:
    """The quadratic model in the coordinates D s, and its minimum within a radius (Moré and Sorensen 1983)."""

    def __init__(
        self, hessian: Matrix, gradient: np.ndarray, scale: np.ndarray, free: np.ndarray, before: _Factorized | None
    ):
        factors = free / scale
        self.scale, self.slopes, self.free = scale, gradient / scale, free
        self.matrix = scaled(hessian, factors, factors)
        np.nan_to_num(entries(self.matrix), copy=False, nan=0.0, posinf=0.0, neginf=0.0)
        self.largest = max(float(abs(self.matrix).sum(axis=1).max()), 1e-100)
        self.flat = 10 * np.finfo(float).eps * self.largest  # curvature up to this is a rounding error
        self.unshifted = self._factor(self.flat, before and before.unshifted)
        self.shifted: Factor | None = before and before.shifted
        self.is_convex, self.shift = self.unshifted.has_inertia(), before.shift if before else 0.0
        self.newton = -self.unshifted.solve(self.slopes) if self.is_convex else -self.slopes

    def _factor(self, shift: float, before: Factor | None) -> Factor:
        return Factor(plus_diagonal(self.matrix, np.where(self.free, shift, 1)), definite=True, before=before)

    def gain(self, slopes: np.ndarray) -> np.float64:
        """The decrease of Newton's step for these slopes; with negative curvature, that of a gradient step."""
        if slopes is self.slopes:
            return np.float64(-slopes @ self.newton / 2)
        return np.float64(slopes @ (self.unshifted.solve(slopes) if self.is_convex else slopes) / 2)

    def decrease(self, moves: np.ndarray) -> Any:
        """How much lower the model is after a step, or after each row of steps."""
        return -np.sum(moves * (self.slopes + 0.5 * (self.matrix @ moves.T).T), axis=-1)

    def step(self, radius: float) -> tuple[np.ndarray, bool]:
        """The minimum within the radius, and whether it is on the boundary."""
        if self.is_convex and np.linalg.norm(self.newton) <= _NEAR[1] * radius:
            return self.newton, False
        steepest = float(np.linalg.norm(self.slopes))
        low, high = self.flat, steepest / radius + (0 if self.is_convex else 1.01 * self.largest)
        best = -self.slopes * min(1 / self.largest, radius / steepest) if steepest else self.slopes
        shift = self._next(self.unshifted, self.flat, self.newton, radius) if self.is_convex else self.shift
        for _ in range(_MOST_SHIFTS):
            shift = shift if low < shift <= high else max(np.sqrt(low * high), low + 1e-3 * (high - low))
            factor = self.shifted = self._factor(shift, self.shifted)
            if not factor.has_inertia():
                low = shift
                continue
            move = -factor.solve(self.slopes)
            length, self.shift = float(np.linalg.norm(move)), shift
            if _NEAR[0] * radius <= length <= _NEAR[1] * radius:
                return move, True
            if length > radius:
                low = shift
            else:
                best, high = move, shift
                if not self.is_convex and high <= 2 * low:
                    return self._to_boundary(factor, move, radius), True
            shift = self._next(factor, shift, move, radius)
        return best, True

    def following(self, move: np.ndarray, stops: np.ndarray, is_shifted: bool) -> np.ndarray:
        """The step in which the coordinates that do not stop at a bound are the best for those that do."""
        goes, held = self.free & ~stops, np.where(stops, move, 0)
        shifts = np.where(goes, self.shift if is_shifted else self.flat, 1)
        factor = Factor(plus_diagonal(scaled(self.matrix, 1.0 * goes, 1.0 * goes), shifts), definite=True)
        return held - factor.solve(goes * (self.slopes + self.matrix @ held)) if factor.has_inertia() else move

    def _next(self, factor: Factor, shift: float, move: np.ndarray, radius: float) -> float:
        """Newton's method for 1/‖s(μ)‖ = 1/Δ."""
        square = move @ move
        return float(shift + square / (move @ factor.solve(move)) * (np.sqrt(square) / radius - 1))

    def _to_boundary(self, factor: Factor, move: np.ndarray, radius: float) -> np.ndarray:
        """The "hard case": the step is lengthened along the least curvature, which inverse iteration finds."""
        v = np.random.default_rng(0).standard_normal(len(move)) * self.free
        for _ in range(6):
            v = factor.solve(v)
            v /= np.linalg.norm(v)
        along = move @ v
        longer = move + (np.array([[1], [-1]]) * np.sqrt(along**2 + radius**2 - move @ move) - along) * v
        return max([move, *longer], key=self.decrease)


# ---- without matrices --------------------------------------------------------------------------------


def _by_products(oracle: _Host, box: Box, now: Iterate) -> tuple[Model, Trial]:
    product, scale = oracle.objective.products(now.x), now.model.scale
    if now.is_new:
        scale = _equilibrating(product, scale if scale.any() else np.ones(len(scale)), 1 if scale.any() else 6)
    return now.model._replace(scale=scale), truncated(box, now, product, scale)[0]


def _equilibrating(product: Callable[[np.ndarray], np.ndarray], scale: np.ndarray, sweeps: int) -> np.ndarray:
    """A better D, with which the rows of D⁻¹HD⁻¹ have equal norms (Bradley and Murray 2011).

    The random signs are the same at each point, so that D settles where H does.
    """
    signs = np.random.default_rng(0).choice([-1.0, 1.0], (_PROBES, len(scale)))
    for _ in range(sweeps):
        norms = np.sqrt(np.mean([(product(z / scale) / scale) ** 2 for z in signs], axis=0))
        scale = scale * np.sqrt(np.where((norms > 0) & np.isfinite(norms), norms, 1))
    return scale


# ---- without second derivatives ----------------------------------------------------------------------


def _quasi_newton(problem: HostProblem, box: Box, x: np.ndarray, watch: Watch) -> np.ndarray | None:
    """The point where SciPy's BFGS or L-BFGS-B ends; None if the watch has ended the run."""
    from scipy.optimize import Bounds, OptimizeResult, minimize

    objective: Any = problem.objective
    norm = np.nan

    def both(x: np.ndarray) -> tuple[float, np.ndarray]:
        nonlocal norm
        x = problem.inside(x)
        value, gradient = objective.value(x), objective.function.rough_jacobian(x)[0]
        objective.calls["gradient"] += 1
        if not (np.isfinite(value) and np.isfinite(gradient).all()):
            return np.inf, np.zeros(len(x))
        norm = np.linalg.norm(box.free_part(x, gradient))
        return value, gradient

    def callback(intermediate_result: OptimizeResult) -> None:
        if not intermediate_result.fun < watch.rows[-1][0]:
            raise StopIteration
        if watch(problem.inside(intermediate_result.x), intermediate_result.fun, norm):
            raise StopIteration

    if np.isfinite(value := both(x)[0]) and not watch(x, value, norm):
        name = "BFGS" if box.lower is None and len(x) <= _MOST_BFGS else "L-BFGS-B"
        bounds = None if box.lower is None else Bounds(box.lower, box.upper)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", module="scipy")  # its line search may fail: the trust region goes on
            minimize(both, x, jac=True, method=name, bounds=bounds, callback=callback, options={"maxiter": watch.steps})
    return x if watch.step < 0 else None if watch.ending else watch.x
