"""The trust-region method as a Python loop over NumPy arrays, with dense, sparse or matrix-free steps."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ..loop import IterationMonitor
from ..named_arrays import NamedArrays
from ..plan import descends_by_differences, uses_products
from ..problem.functions import MAX_DENSE_VARIABLES
from ..problem.matrices import MAX_SMALL_MATRIX_ROWS, Matrix, dense
from ..problem.objectives import Squares
from ..problem.problem import HostProblem
from ..rounding import MIN_RESOLVED_STEP, NEAR_UNDERFLOW, vanishing_level
from .factorized import FactorizedModel
from .idle_directions import without_idle_directions
from .line_search import shorten_step
from .quasi_newton import descend_by_differences
from .spectral import Model, newton_scale, spectral_step, step_length_excess
from .step import Box, Iterate, TrialStep, accept_or_reject_step, current_or_initial_radius, needs_exact_hessian
from .truncated import equilibrating_scale, truncated_cg_step

__all__ = ["trust_region_on_host"]

_MANY_RESIDUALS = 100_000  # residuals from which their second derivatives are computed only where Gauss–Newton is slow
_SLOW_GAUSS_NEWTON_STEPS = 25  # iterations after which Gauss–Newton counts as slow
_MAX_CRAWLING_GAIN = 1e-3  # relative, in so many iterations; a hard fit that follows its valley gains more in each
# Residuals count as large if a Gauss–Newton step cannot remove this fraction of the value (Fletcher and Xu 1987).
_LARGE_RESIDUAL_GAIN = 0.2
_MAX_STEPS_AT_ZERO = 200  # iterations toward a degenerate zero after nothing is left of the first value
_SETTLED_SCALE_RATIO = 2.0  # factor by which no scale changes in the last of the first sweeps
# of equilibration at the first point, enough for 20 decades; later points take one more each
_FIRST_EQUILIBRATION_SWEEPS = 6

_MAX_FIRST_RADIUS_GROWTH = 1e3  # the first radius grows by at most this factor in order to admit Newton's step
_UNSET_RADIUS = np.float64(0)  # until the first step chooses the radius


class _ScaleAndShift(NamedTuple):
    """What one model passes to the next: the scale D, and the shift μ of its last step."""

    scale: np.ndarray
    shift: float = 0.0


def trust_region_on_host(
    problem: HostProblem,
    x: np.ndarray,
    monitor: IterationMonitor,
    *,
    is_finish: bool = False,
    has_descended: bool = False,
) -> None:
    """Run the trust-region method from `x`, or from the monitor's checkpoint, until the `monitor` ends the run.

    The monitor records the iterates, including the last one, so nothing is returned. If Hessians would need costly
    finite differences, quasi-Newton steps come first, and Newton's steps leave out the idle directions. A run that
    `is_finish` does neither, and one that `has_descended` only the latter.
    """
    oracle = _HostOracle(problem)
    box = Box(problem.lower, problem.upper) if problem.is_bounded else Box()
    descends_first = descends_by_differences(problem) and not is_finish
    oracle.follows_descent = descends_first

    # Only the trust-region phase saves a radius. A checkpoint without a radius is resumed by quasi-Newton steps.
    checkpoint = monitor.restart_state
    if checkpoint is not None and "radius" in checkpoint:
        iterate = _restore_iterate(monitor.x, checkpoint)
        # "vanished" counts the latest iterations in a row whose value was practically 0.
        _run_iterations(oracle, box, iterate, steps_at_zero=int(checkpoint["vanished"]), monitor=monitor)
        return

    start = descend_by_differences(problem, box, x, monitor) if descends_first and not has_descended else x
    if monitor.has_ended:
        return

    iterate = _first_iterate(oracle, box, start, monitor)
    if iterate is not None:
        _run_iterations(oracle, box, iterate, steps_at_zero=0, monitor=monitor)


def _run_iterations(
    oracle: _HostOracle, box: Box, current: Iterate, steps_at_zero: int, monitor: IterationMonitor
) -> None:
    """Take trust-region steps from the iterate `current`, and report each step until the `monitor` ends the run.

    `steps_at_zero` counts the consecutive iterations so far whose value is practically 0.
    After too many such iterations the run counts as converged.
    """
    monitor.name_algorithm("trust-region")
    function = oracle.objective.function
    propose_step = _step_by_products if uses_products(oracle.problem, current.x) else _step_by_matrices
    is_large_least_squares = oracle.is_least_squares and len(function.values(current.x)) > _MANY_RESIDUALS

    while not monitor.has_ended:
        is_slow = monitor.step > _SLOW_GAUSS_NEWTON_STEPS
        oracle.may_use_hessian = (is_slow or not is_large_least_squares) and not function.uses_differences
        if is_slow:
            newton = monitor.phases.newton
            newton.has_crawled = newton.has_crawled or _is_crawling(monitor)
            oracle.max_gauss_newton_gain = np.inf if newton.has_crawled else _LARGE_RESIDUAL_GAIN
        model, trial = propose_step(oracle, box, current)

        # Where the Hessian jumps, the model may be poor, so a line search may shorten the step.
        step_fraction = 1.0
        if oracle.has_hessian_jumps:
            trial, step_fraction = shorten_step(oracle, current, trial)
        previous = current
        current = accept_or_reject_step(oracle, box, previous, model, trial)

        steps_at_zero = steps_at_zero + 1 if _is_at_zero(oracle, previous, current) else 0
        done = current.done or steps_at_zero > _MAX_STEPS_AT_ZERO or _is_below_resolution(oracle, current, trial)
        has_ended = _report_iterate(monitor, oracle, box, current, step_fraction, done=done)
        if current.was_accepted and not has_ended:
            monitor.mark_restart_point(functools.partial(_restart_state, current, steps_at_zero))


def _is_crawling(monitor: IterationMonitor) -> bool:
    """Return whether the latest steps have hardly lowered the value, whatever their models have promised."""
    earlier_value, latest_value = (float(monitor.history_rows[row][0]) for row in (-1 - _SLOW_GAUSS_NEWTON_STEPS, -1))
    return earlier_value - latest_value < _MAX_CRAWLING_GAIN * abs(latest_value)


def _is_at_zero(oracle: _HostOracle, previous: Iterate, current: Iterate) -> bool:
    """Return whether nothing is left of the first value, or the step has stalled near underflow."""
    has_stalled = abs(current.value) <= NEAR_UNDERFLOW and previous.value - current.value < abs(current.value)
    return has_stalled or abs(current.value) <= vanishing_level(current.first_value, oracle.machine_epsilon)


def _report_iterate(
    monitor: IterationMonitor, oracle: _HostOracle, box: Box, current: Iterate, step_fraction: float, *, done: bool
) -> bool:
    """Record an iterate with the scalars that `record` may name, and return whether the monitor ends the run."""
    gradient_norm = np.linalg.norm(box.projected_gradient(current.x, current.gradient))
    return monitor(
        current.x,
        current.value,
        gradient_norm,
        done=done,
        fraction=step_fraction,
        radius=current.radius,
        is_new=current.was_accepted,
        first_gradient=current.first_gradient_norm,
        has_idle_directions=oracle.has_idle_directions,
    )


def _is_below_resolution(oracle: _HostOracle, current: Iterate, trial: TrialStep) -> bool:
    """Return whether a scalar objective with finite differences has a Newton step too short to give more digits."""
    is_newton_step = trial.is_convex and not trial.on_boundary
    if oracle.objective.function.uses_differences and not oracle.is_least_squares and is_newton_step:
        return bool(np.all(np.abs(trial.step) <= MIN_RESOLVED_STEP * np.minimum(np.abs(current.x), 1)))
    return False


def _first_iterate(oracle: _HostOracle, box: Box, x: np.ndarray, monitor: IterationMonitor) -> Iterate | None:
    """Evaluate the initial point `x`, and return the iterate before the first step. Return None if the run ends there.

    The point is reported to the `monitor`, unless an earlier method of the same run has begun the history.
    """
    oracle.objective.function.noise(x)  # The noise of an earlier run may not hold here.

    # The oracle skips the gradient if the value exceeds `above`, so an infinite limit always gives the gradient.
    value, gradient = oracle.first_order(x, above=np.inf)
    gradient_norm = np.linalg.norm(box.projected_gradient(x, gradient))

    is_history_empty = monitor.step < 0  # The step count is −1 until the first report.
    if is_history_empty:
        has_ended = monitor(
            x, value, gradient_norm, radius=0.0, is_new=True, first_value=value, first_gradient=gradient_norm
        )
        if has_ended:
            return None

    # Each model passes the variables' scales on to the next model. There is none yet, so start with scales of 0.
    placeholder_model = _ScaleAndShift(scale=np.zeros(len(x)))
    return Iterate(
        x=x,
        value=value,
        gradient=gradient,
        model=placeholder_model,
        radius=_UNSET_RADIUS,
        was_accepted=np.True_,  # so that the first step builds a model
        # These later serve as references for what is small: the first value of the whole run, which may have begun with
        # another method, and the norm of the gradient at `x`.
        first_value=np.float64(monitor.first_value),
        first_gradient_norm=gradient_norm,
        done=np.False_,
    )


def _restart_state(current: Iterate, steps_at_zero: int) -> dict[str, np.ndarray | float]:
    """Return what a checkpoint stores of an iterate after an accepted step."""
    return {
        "value": current.value,
        "gradient": current.gradient,
        "radius": current.radius,
        "first_value": current.first_value,
        "first_gradient": current.first_gradient_norm,
        "scale": current.model.scale,
        "shift": getattr(current.model, "shift", 0.0),
        "vanished": steps_at_zero,
    }


def _restore_iterate(x: np.ndarray, state: NamedArrays) -> Iterate:
    """Rebuild the iterate at `x` from its `_restart_state`. Indexing with `()` makes a stored array a scalar."""
    return Iterate(
        x=x,
        value=state["value"][()],
        gradient=state["gradient"],
        model=_ScaleAndShift(state["scale"], float(state["shift"])),
        radius=state["radius"][()],
        was_accepted=np.True_,
        first_value=state["first_value"][()],
        first_gradient_norm=state["first_gradient"][()],
        done=np.False_,
    )


class _HostOracle:
    """A problem as an `Oracle` on the host."""

    may_use_hessian = True
    max_gauss_newton_gain = 0.0
    follows_descent = False
    has_idle_directions = False

    def __init__(self, problem: HostProblem):
        self.problem = problem
        self.objective = problem.objective
        self.machine_epsilon = problem.machine_epsilon
        self.has_hessian_jumps = self.objective.function.has_hessian_jumps
        # Gauss–Newton would lack the curvature of a relaxed kink, which holds the point on it.
        self.is_least_squares = isinstance(self.objective, Squares) and not self.has_hessian_jumps
        self._cached_hessian: tuple[np.ndarray | None, Matrix] = None, None

    @property
    def squares_objective(self) -> Squares:
        """The objective, if it is a sum of squares."""
        assert isinstance(self.objective, Squares)
        return self.objective

    def rounded(self, x: np.ndarray) -> np.ndarray:
        return x if self.problem.dtype == np.float64 else self.problem.clip_to_bounds(x)

    def first_order(self, x: np.ndarray, above: float) -> tuple[np.float64, np.ndarray]:
        value, gradient = self.objective.first_order(x, above)
        return np.float64(value), gradient

    def noise(self, x: np.ndarray) -> float:
        return self.objective.noise(x)

    def dense_or_sparse_hessian(self, x: np.ndarray) -> Matrix:
        """The Hessian, dense or sparse."""
        if self._cached_hessian[0] is not x:
            self._cached_hessian = x, self.objective.hessian(x)
        return self._cached_hessian[1]

    def hessian(self, x: np.ndarray) -> np.ndarray:
        return dense(self.dense_or_sparse_hessian(x))

    def augmented_r_factor(self, x: np.ndarray) -> np.ndarray:
        return self.squares_objective.augmented_r_factor(x)

    def geodesic_term(self, x: np.ndarray, change: np.ndarray) -> np.ndarray:
        return self.squares_objective.geodesic_term(x, change) if np.isfinite(change).all() else np.zeros(len(x))


def _step_by_matrices(oracle: _HostOracle, box: Box, current: Iterate) -> tuple[Model | FactorizedModel, TrialStep]:
    """Return the quadratic model at the iterate and its trust-region step, from a dense or sparse Hessian.

    The step comes from an eigendecomposition (a `Model`) where that is cheap or needed. Otherwise it comes from
    Cholesky factors (a `FactorizedModel`).
    """
    # The SVD of a Jacobian keeps more digits, and idle directions are eigenvectors. So these have a higher size limit.
    n = len(current.x)
    needs_eigenvalues = oracle.is_least_squares or oracle.follows_descent
    max_diagonalized_size = MAX_DENSE_VARIABLES if needs_eigenvalues else MAX_SMALL_MATRIX_ROWS
    if n <= max_diagonalized_size:
        return _step_by_eigenvalues(oracle, box, current)

    # If the previous step was rejected, the point has not changed, so reuse its model. `_step_by_eigenvalues` reuses
    # `current.model` by itself.
    model: Model | FactorizedModel = _factorized_model(oracle, box, current) if current.was_accepted else current.model

    # Negative curvature is better handled by eigenvalues, if a dense matrix is affordable.
    if isinstance(model, Model) or (not model.is_convex and n <= MAX_DENSE_VARIABLES):
        return _step_by_eigenvalues(oracle, box, current)
    return model, _step_by_factorization(oracle, box, current, model)


def _step_by_factorization(oracle: _HostOracle, box: Box, current: Iterate, model: FactorizedModel) -> TrialStep:
    """Return the trust-region step of a factorized model at the iterate."""
    radius = current_or_initial_radius(oracle, current, model.scale, gradient_norm=np.linalg.norm(model.gradient))

    # Before the first step, the radius is unset. Widen the first radius so that it admits Newton's step
    # (`descent_step`), unless that step is huge. A least-squares problem keeps its first radius.
    has_taken_step = current.radius > _UNSET_RADIUS
    if not has_taken_step and model.is_convex and not oracle.is_least_squares:
        newton_length = np.linalg.norm(model.descent_step)
        radius = max(radius, min(newton_length, _MAX_FIRST_RADIUS_GROWTH * radius))
    trial = model.trial(box, current, radius)
    if model.is_convex:
        return trial

    # A model with negative curvature has no minimum, so its step may be far too long. Each variable has a limit on its
    # move that depends on its size. If the step exceeds these limits by some ratio, divide the radius by it.
    excess_ratio = step_length_excess(current.x, trial.step)
    return model.trial(box, current, radius / excess_ratio) if excess_ratio > 1 else trial


def _step_by_eigenvalues(oracle: _HostOracle, box: Box, current: Iterate) -> tuple[Model, TrialStep]:
    """Return the diagonalized quadratic model at the iterate, and its trust-region step."""
    model, trial, _used_hessian = spectral_step(oracle, box, current)
    if not oracle.follows_descent:
        return model, trial

    # The usual first radius would grow toward Newton's step by doublings, each with a Hessian of its own.
    if current.was_accepted:
        model, oracle.has_idle_directions = without_idle_directions(model, current)
    radius = current.radius
    if radius == _UNSET_RADIUS and model.eigenvalues[0] > model.eigenvalue_error:
        radius = _MAX_FIRST_RADIUS_GROWTH * trial.radius
    return spectral_step(oracle, box, current._replace(model=model, radius=radius, was_accepted=np.False_))[:2]


def _factorized_model(oracle: _HostOracle, box: Box, current: Iterate) -> FactorizedModel:
    """Build and factorize the quadratic model at a new point, in the variables without an active bound.

    A least-squares problem gets the Gauss–Newton matrix JᵀJ for as long as that promises a decrease.
    """
    x = current.x
    eps = oracle.machine_epsilon
    is_free = np.broadcast_to(box.is_free(x, current.gradient), len(x))
    gradient = box.projected_gradient(x, current.gradient)

    # The step solves (H + μI) s = −g for some shift μ. A factorized previous model supplies a first guess of μ, and its
    # sparse orderings.
    previous_model = current.model
    shift = getattr(previous_model, "shift", 0.0)
    previous_if_factorized = previous_model if isinstance(previous_model, FactorizedModel) else None

    def factorize(matrix: Matrix, scale: np.ndarray, orderings_from: FactorizedModel | None) -> FactorizedModel:
        return FactorizedModel(matrix, gradient, scale=scale, is_free=is_free, shift=shift, previous=orderings_from)

    if not oracle.is_least_squares:
        hessian = oracle.dense_or_sparse_hessian(x)
        diagonal = np.where(is_free & np.isfinite(hessian.diagonal()), hessian.diagonal(), 0)
        return factorize(hessian, newton_scale(diagonal, x, gradient, eps), orderings_from=previous_if_factorized)

    # The scale of a variable is the largest norm that its column of J has had (Moré 1978).
    gram = oracle.squares_objective.gauss_newton(x)
    largest_norms = np.fmax(previous_model.scale, np.sqrt(np.where(is_free, gram.diagonal(), 0)))
    scale = np.where(largest_norms > 0, largest_norms, 1)
    gauss_newton_model = factorize(gram, scale, orderings_from=previous_if_factorized)

    if needs_exact_hessian(oracle, current.value, gauss_newton_model.newton_gain):
        return factorize(oracle.dense_or_sparse_hessian(x), scale, orderings_from=gauss_newton_model)
    return gauss_newton_model


def _step_by_products(oracle: _HostOracle, box: Box, current: Iterate) -> tuple[_ScaleAndShift, TrialStep]:
    """Return the updated scale, and a step by truncated conjugate gradients."""
    product: Callable[[np.ndarray], np.ndarray] = oracle.objective.products(current.x)
    scale = current.model.scale
    if not scale.any():
        scale = _find_first_scale(product, len(scale))
    elif current.was_accepted:
        scale, _ = equilibrating_scale(product, scale, 1)
    return _ScaleAndShift(scale), truncated_cg_step(box, current, product, scale)[0]


def _find_first_scale(product: Callable[[np.ndarray], np.ndarray], n: int) -> np.ndarray:
    """Equilibrate the Hessian of n variables at the first point, until its scale settles."""
    scale = np.ones(n)
    for _ in range(_FIRST_EQUILIBRATION_SWEEPS):
        previous = scale
        scale, _ = equilibrating_scale(product, previous, 1)
        if np.all((scale < _SETTLED_SCALE_RATIO * previous) & (previous < _SETTLED_SCALE_RATIO * scale)):
            break
    return scale
