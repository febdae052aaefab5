"""Cheap steps from the point at which one of SciPy's methods has stopped: to full precision, or to a lower point."""

from __future__ import annotations

import numpy as np
from scipy.optimize import Bounds

from ..._engine.constrained.multipliers import estimate_multipliers, move_onto_nearby_bounds
from ..._engine.loop import IterationMonitor
from ..._engine.problem.active_set import ActiveSetModel, variable_sizes_of
from ..._engine.problem.problem import HostProblem
from ...parts._private_scipy import scipy_minimize

__all__ = ["find_saddle_escape", "refine_by_newton", "search_by_nelder_mead"]

_MAX_NEWTON_STEPS = 3  # from two correct digits, quadratic convergence needs no more
_MAX_STEP = 0.05  # relative to each variable's size; a longer step needs a trust region
_FINAL_STEP_LENGTH = 1e-4  # relative; it leaves an error of about its square, which is all that values resolve
_NEGLIGIBLE_STEP = 1e-10  # relative step that is within the errors of differences
_FLAT_CURVATURE = 1e-6  # relative curvature that second differences cannot tell from 0
_HESSIAN_DIFFERENCE_STEP = 1e-3  # relative; long enough for gradients in float32 or by forward differences
_GRADIENT_DIFFERENCE_STEP = 2.0**-26  # √ε
_BREAKDOWN_TOLERANCE = 1e-6  # a Lanczos vector that orthogonalization shrinks by this factor adds no new direction
_PENALTY_MARGIN = 2  # the weight of an exact penalty must exceed the multiplier, here by this factor
_MIN_SADDLE_DEPTH = 1e-3  # relative to the value; the loss of a network has shallower saddles nearly everywhere
_ESCAPE_LENGTHS = 4.0 ** -np.arange(5)  # the relative steps that are tried along negative curvature
_ALLOWED_ROUNDING_ERRORS = 10  # a step may raise the value by so many rounding errors
_SIMPLEX_EDGE = 1e-6  # relative edge at the start; on a longer one a curved valley of kinks is not straight
_SIMPLEX_CALLS = 200  # for each variable, Nelder–Mead's own limit


def refine_by_newton(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray | None:
    """Refine `x` by a few short Newton steps, during which the active bounds and constraints stay active.

    Each iterate is passed to `monitor`, which may end the run. The caller reads the refined point from the monitor.

    Return the last Lagrange multipliers, or None without constraints.
    """
    tolerance = problem.tolerance
    has_constraints = problem.constraints is not None
    x = move_onto_nearby_bounds(problem, x)
    multipliers = estimate_multipliers(problem, x, tolerance) if has_constraints else None

    was_last_step_tiny = False
    while True:
        # This is the quadratic model of the Lagrangian, in the variables that are not at an active bound.
        model = ActiveSetModel(problem, x, multipliers)

        # Try the next step before recording x, since the record must say whether x is the last iterate. `monitor.step`
        # is the index of the last recorded iterate, which is one step behind x.
        steps_taken = monitor.step + 1
        may_step = not was_last_step_tiny and steps_taken < _MAX_NEWTON_STEPS
        next_iterate = _take_step(model, tolerance) if may_step else None

        must_stop = _record_iterate(monitor, x, model, is_last=next_iterate is None)
        if must_stop or next_iterate is None:
            return multipliers

        # A tiny step means convergence. The next pass of the loop then records the new point, and takes no step.
        next_x, multipliers = next_iterate
        was_last_step_tiny = bool(np.all(np.abs(next_x - x) <= _FINAL_STEP_LENGTH * variable_sizes_of(x)))
        x = next_x


def _record_iterate(monitor: IterationMonitor, x: np.ndarray, model: ActiveSetModel, *, is_last: bool) -> bool:
    """Pass the iterate `x` to the monitor, with the measures of its quadratic `model`. Return whether to stop."""
    gradient_norm = np.linalg.norm(model.lagrangian_gradient[model.is_free])
    if model.problem.constraints is None:
        return monitor(x, model.value, gradient_norm, done=is_last)
    return monitor(x, model.value, gradient_norm, model.infeasibility, done=is_last)


def _take_step(model: ActiveSetModel, tolerance: float) -> tuple[np.ndarray, np.ndarray | None] | None:
    """Take one Newton step on a quadratic model, and return the new point and its Lagrange multipliers.

    The multipliers are None without constraints. The new point may violate the constraints by at most `tolerance`.

    Return None if the model is not strictly convex, or if the step is negligible, too long, or no improvement.
    """
    if not model.is_finite or model.num_free == 0:
        return None

    # Factorizing H − δI, for a small δ, succeeds only if the Hessian H has no flat direction. A flat direction means
    # that there are many minima. SciPy often finds the one of least norm, and a step would move away from it.
    is_strictly_convex = model.factorize_shifted(shift=-_FLAT_CURVATURE) is not None
    if not is_strictly_convex:
        return None

    # The step itself uses H without a shift.
    factorization = model.factorize_shifted(shift=0)
    if factorization is None:
        return None

    # The length of the step is measured relative to max(|x|, 1).
    scaled_step, multipliers = model.newton_step(factorization)
    step = model.step_to_user_units(scaled_step)
    variable_sizes = variable_sizes_of(model.x)
    is_negligible = np.all(np.abs(step) <= _NEGLIGIBLE_STEP * variable_sizes)
    is_short = np.all(np.abs(step) <= _MAX_STEP * variable_sizes)
    if is_negligible or not is_short:
        return None

    next_x = model.problem.clip_to_bounds(model.x + step)
    if not _is_improvement(model, next_x, multipliers, tolerance):
        return None
    has_constraints = model.problem.constraints is not None
    return next_x, (multipliers if has_constraints else None)


def _is_improvement(model: ActiveSetModel, x: np.ndarray, multipliers: np.ndarray, tolerance: float) -> bool:
    """Return whether the point `x`, with its Lagrange multipliers, is at least as good as the point `model.x`.

    The value may rise by a few rounding errors, plus the cost of removing the old point's constraint violations. The
    new point may violate the constraints by at most `tolerance`. The multipliers of inequalities must keep their signs.
    """
    problem = model.problem
    max_value = model.value + _ALLOWED_ROUNDING_ERRORS * problem.machine_epsilon * abs(model.value)
    if problem.constraints is None:
        return bool(problem.objective.value(x) <= max_value)

    # The old point may owe a low value to violated constraints. To first order, removing a violation r costs
    # |multiplier| · |r|. Allow that rise, with a safety factor.
    active_multipliers = multipliers[model.is_active]
    old_violations = model.constraint_residuals  # the model has residuals only for the active constraints
    allowed_rise = _PENALTY_MARGIN * np.abs(active_multipliers) @ np.abs(old_violations)

    # The multiplier of an inequality must not change its sign.
    lower_limits, upper_limits = problem.constraints.lower_limits, problem.constraints.upper_limits
    is_inequality = lower_limits < upper_limits
    keeps_signs = np.all((multipliers * model.multipliers)[is_inequality] >= 0)
    if not keeps_signs:
        return False
    return bool(problem.objective.value(x) <= max_value + allowed_rise and problem.infeasibility(x) <= tolerance)


def find_saddle_escape(problem: HostProblem, x: np.ndarray, max_products: int) -> np.ndarray | None:
    """Search for a point below a possible saddle `x`, along a direction of negative curvature.

    The direction comes from at most `max_products` Lanczos steps on the Hessian. Steps are tried on both sides of `x`,
    and the mean of the two values must be lower than the value at `x`. The mean cancels any remaining slope.

    Return the lower of the two points, or None if the search fails.
    """
    # Each variable is measured in units of max(|x|, 1). A variable next to a bound gets the scale 0, and stays fixed.
    magnitudes = variable_sizes_of(x)
    distance_to_bound = np.minimum(x - problem.lower, problem.upper - x)
    can_move = distance_to_bound >= _HESSIAN_DIFFERENCE_STEP * magnitudes
    scales = np.where(can_move, magnitudes, 0.0)

    value = problem.objective.value(x)
    basis, hessian_products = _run_lanczos(problem, x, scales, max_products)
    if len(basis) == 0 or not np.isfinite(hessian_products).all():
        return None

    # The Ritz vector of the lowest Ritz value is the direction of the most negative curvature found.
    projected_hessian = basis @ np.transpose(hessian_products)
    curvatures, eigenvectors = np.linalg.eigh((projected_hessian + projected_hessian.T) / 2)
    lowest_curvature, highest_curvature = curvatures[0], curvatures[-1]
    direction = eigenvectors[:, 0] @ basis

    # Ignore a decrease that is small relative to the value. Also ignore a decrease below h² λ_max, which is about the
    # change of the value over the step h of the finite differences for the Hessian.
    min_decrease = max(_MIN_SADDLE_DEPTH * abs(value), _HESSIAN_DIFFERENCE_STEP**2 * highest_curvature)

    # Try shorter and shorter steps, as long as the curvature predicts a sufficient decrease.
    for length in _ESCAPE_LENGTHS:
        predicted_decrease = -lowest_curvature * length**2 / 2
        if not predicted_decrease > min_decrease:
            break
        step = length * scales * direction
        points = [problem.clip_to_bounds(x + step), problem.clip_to_bounds(x - step)]
        values = [problem.objective.value(point) for point in points]
        if np.mean(values) < value - min_decrease:
            return points[int(np.argmin(values))]
    return None


def _run_lanczos(
    problem: HostProblem, x: np.ndarray, scales: np.ndarray, max_products: int
) -> tuple[np.ndarray, list[np.ndarray]]:
    """Return an orthonormal basis of a Krylov space of the Hessian at `x`, as rows, and the Hessian times each row.

    The basis has at most `max_products` rows, and starts from a random vector. Each variable is measured in units of
    its entry of `scales`; those with the scale 0 stay fixed. The products are forward differences of the gradient.
    """

    def compute_scaled_gradient(point: np.ndarray) -> np.ndarray:
        """Return the gradient in the scaled variables: the user's, or else one by forward differences."""
        jacobian = problem.objective.function.rough_jacobian(point, step=_GRADIENT_DIFFERENCE_STEP)
        gradient_row = jacobian[0]  # the Jacobian of a scalar function has one row
        return scales * gradient_row

    gradient = compute_scaled_gradient(x)
    basis = np.zeros((0, len(x)))
    products = []
    candidate = np.random.default_rng(0).standard_normal(len(x)) * (scales > 0)
    for _ in range(min(max_products, np.count_nonzero(scales))):
        # Orthogonalize against all earlier rows. Stop if nothing is left, as in an invariant subspace, or at NaN.
        orthogonal_part = candidate - (basis @ candidate) @ basis
        norm = np.linalg.norm(orthogonal_part)
        if not norm > _BREAKDOWN_TOLERANCE * np.linalg.norm(candidate):
            break
        basis = np.vstack([basis, orthogonal_part / norm])

        shifted_point = x + _HESSIAN_DIFFERENCE_STEP * scales * basis[-1]
        hessian_product = (compute_scaled_gradient(shifted_point) - gradient) / _HESSIAN_DIFFERENCE_STEP
        products.append(hessian_product)
        candidate = hessian_product
    return basis, products


def search_by_nelder_mead(problem: HostProblem, x: np.ndarray) -> float:
    """The lowest value that Nelder–Mead finds from a small simplex. It follows kinks on which gradients mislead."""
    inward = np.where(problem.upper - x >= x - problem.lower, 1, -1)
    simplex = np.vstack([x, x + np.diag(_SIMPLEX_EDGE * variable_sizes_of(x) * inward)])
    options = {"initial_simplex": simplex, "maxfev": _SIMPLEX_CALLS * len(x), "xatol": 0, "fatol": 0}
    bounds = Bounds(problem.lower, problem.upper)  # pyright: ignore[reportArgumentType]
    return scipy_minimize(problem.objective.value, x, method="Nelder-Mead", bounds=bounds, options=options).fun
