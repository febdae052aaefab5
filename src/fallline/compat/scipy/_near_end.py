"""Cheap steps from the point at which one of SciPy's methods has stopped: to full precision, or to a lower point."""

from __future__ import annotations

import numpy as np
from scipy.optimize import Bounds
from scipy.optimize import minimize as scipy_minimize  # bound here, so that ours can be put in its place

from ..._engine.certificate.rule import default_tolerance
from ..._engine.constrained.multipliers import estimate_multipliers, onto_bounds
from ..._engine.loop import IterationMonitor
from ..._engine.problem.active_set import ActiveSet, sizes_of
from ..._engine.problem.problem import HostProblem

__all__ = ["find_escape", "refine_by_newton", "search_by_simplex"]

_NEWTON_STEPS = 3  # from two correct digits, quadratic convergence needs no more
_MAX_STEP = 0.05  # relative to each variable's size; a longer step needs a trust region
_LAST_STEP = 1e-4  # relative; it leaves an error of about its square, which is all that values resolve
_NEGLIGIBLE = 1e-10  # relative step that is within the errors of differences
_FLAT = 1e-6  # relative curvature that second differences cannot tell from 0
_PRODUCT_STEP = 1e-3  # relative; long enough for gradients in float32 or by forward differences
_FORWARD_STEP = 2.0**-26  # √ε
_DEPTH = 1e-3  # of a saddle, relative to the value; the loss of a network has shallower ones nearly everywhere
_SIMPLEX = 1e-6  # relative edge at the start; on a longer one a curved valley of kinks is not straight
_SIMPLEX_CALLS = 200  # for each variable, Nelder–Mead's own limit


def refine_by_newton(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray | None:
    """Take Newton's steps on the active set while they are short. A `Method` of the default solver."""
    tolerance = default_tolerance(problem.rounding)
    constraints = problem.constraints
    x = onto_bounds(problem, x)
    multipliers = None if constraints is None else estimate_multipliers(problem, x, tolerance)
    is_done = False
    while True:
        model = ActiveSet(problem, x, multipliers)
        following = None if is_done or monitor.step + 1 >= _NEWTON_STEPS else _take_step(model, tolerance)
        measures = [model.value, np.linalg.norm(model.lagrangian_gradient[model.free])]
        measures += [] if constraints is None else [model.infeasibility]
        if monitor(x, *measures, done=following is None) or following is None:
            return multipliers
        is_done = bool(np.all(np.abs(following[0] - x) <= _LAST_STEP * sizes_of(x)))
        x, multipliers = following


def _take_step(model: ActiveSet, tolerance: float) -> tuple[np.ndarray, np.ndarray | None] | None:
    """Point and multipliers after Newton's step; None if that is negligible, long, or no improvement."""
    problem = model.problem
    # Along a flat direction the step would undo SciPy's choice among the minima, which is often that of least norm.
    factor = model.factor(0) if model.is_finite and model.num_free and model.factor(-_FLAT) else None
    if factor is None:
        return None
    step, multipliers = model.newton(factor)
    change = model.to_variables(step)
    is_negligible = np.all(np.abs(change) <= _NEGLIGIBLE * sizes_of(model.x))
    if is_negligible or not np.all(np.abs(change) <= _MAX_STEP * sizes_of(model.x)):
        return None
    x = problem.inside(model.x + change)
    merit = model.value + 10 * problem.rounding * abs(model.value)
    if problem.constraints is None:
        return (x, None) if problem.objective.value(x) <= merit else None
    is_inequality = problem.constraints.least < problem.constraints.most
    keeps_signs = np.all((multipliers * model.multipliers)[is_inequality] >= 0)
    # An exact penalty: removing a violation may raise the value by its multiplier.
    merit += 2 * np.abs(multipliers[model.active]) @ np.abs(model.residuals)
    is_better = keeps_signs and problem.objective.value(x) <= merit and problem.infeasibility(x) <= tolerance
    return (x, multipliers) if is_better else None


def find_escape(problem: HostProblem, x: np.ndarray, products: int) -> np.ndarray | None:
    """A lower point along negative curvature that so many Lanczos steps find; None if they find none.

    The mean of the values on both sides must be lower, so that what is left of the gradient does not count.
    """
    sizes = sizes_of(x)
    sizes *= np.minimum(x - problem.lower, problem.upper - x) >= _PRODUCT_STEP * sizes

    def compute_gradient(point: np.ndarray) -> np.ndarray:
        return sizes * problem.objective.function.rough_jacobian(point, _FORWARD_STEP)[0]

    value = problem.objective.value(x)
    gradient = compute_gradient(x)
    basis = np.zeros((0, len(x)))
    images = [np.random.default_rng(0).standard_normal(len(x)) * (sizes > 0)]
    for _ in range(min(products, np.count_nonzero(sizes))):
        v = images[-1] - (basis @ images[-1]) @ basis
        if not np.linalg.norm(v) > _FLAT * np.linalg.norm(images[-1]):  # an invariant subspace, or NaN
            break
        basis = np.vstack([basis, v / np.linalg.norm(v)])
        images.append((compute_gradient(x + _PRODUCT_STEP * sizes * basis[-1]) - gradient) / _PRODUCT_STEP)
    if not (len(basis) and np.isfinite(images).all()):
        return None
    projected = basis @ np.transpose(images[1:])
    curvatures, vectors = np.linalg.eigh((projected + projected.T) / 2)
    least_decrease = max(_DEPTH * abs(value), _PRODUCT_STEP**2 * curvatures[-1])
    for length in 4.0 ** -np.arange(5):
        if not -curvatures[0] * length**2 / 2 > least_decrease:
            break
        points = [problem.inside(x + side * sizes * (vectors[:, 0] @ basis)) for side in (length, -length)]
        values = [problem.objective.value(point) for point in points]
        if np.mean(values) < value - least_decrease:
            return points[int(np.argmin(values))]
    return None


def search_by_simplex(problem: HostProblem, x: np.ndarray) -> float:
    """The lowest value that Nelder–Mead finds from a small simplex. It follows kinks on which gradients mislead."""
    inward = np.where(problem.upper - x >= x - problem.lower, 1, -1)
    simplex = np.vstack([x, x + np.diag(_SIMPLEX * sizes_of(x) * inward)])
    options = {"initial_simplex": simplex, "maxfev": _SIMPLEX_CALLS * len(x), "xatol": 0, "fatol": 0}
    bounds = Bounds(problem.lower, problem.upper)  # pyright: ignore[reportArgumentType]
    return scipy_minimize(problem.objective.value, x, method="Nelder-Mead", bounds=bounds, options=options).fun
