"""The trust-region method as a Python loop over NumPy arrays, with dense, sparse or matrix-free steps."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ..loop import IterationMonitor
from ..named_arrays import NamedArrays
from ..plan import LinearAlgebra, choose_plan
from ..problem.differences import Numerical
from ..problem.functions import MAX_DENSE_VARIABLES
from ..problem.matrices import MAX_SMALL_MATRIX_ROWS, Matrix, dense
from ..problem.objectives import Squares
from ..problem.problem import HostProblem
from .factorized import FactorizedModel
from .line_search import shorten_step
from .quasi_newton import run_bounded_lbfgs
from .step import (
    Box,
    Iterate,
    Model,
    TrialStep,
    accept_or_reject_step,
    current_or_initial_radius,
    equilibrating_scale,
    newton_scale,
    spectral_step,
    step_length_excess,
    truncated_cg_step,
)

__all__ = ["trust_region_on_host"]

_MANY_RESIDUALS = 100_000  # residuals from which their second derivatives are computed only where Gauss–Newton is slow
_SLOW_GAUSS_NEWTON_STEPS = 25  # iterations after which Gauss–Newton counts as slow
_MAX_STEPS_AT_ZERO = 200  # iterations toward a degenerate zero after nothing is left of the first value
_SETTLED_SCALE_RATIO = 2.0  # factor by which no scale changes in the last of the first sweeps
_MIN_RESOLVED_STEP = 1e-9  # relative length of Newton's step below which differences give no more digits
_FIRST_EQUILIBRATION_SWEEPS = (
    6  # of equilibration at the first point, enough for 20 decades; later points take one more each
)


class _ScaleAndShift(NamedTuple):
    """What one model passes to the next: the scale D, and the shift μ of its last step."""

    scale: np.ndarray
    shift: float = 0.0


def trust_region_on_host(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> None:
    """Run the trust-region method from `x`, or from the monitor's checkpoint, until the `monitor` ends the run.

    The monitor records the iterates, including the last one, so nothing is returned. Where second derivatives would
    come from finite differences, L-BFGS runs first.
    """
    oracle = _HostOracle(problem)
    function = problem.objective.function
    box = Box(problem.lower, problem.upper) if problem.is_bounded else Box()

    # A checkpoint with a radius is this method's own, and any other is one of L-BFGS. Its entry "vanished" counts the
    # iterations at the value 0.
    state = monitor.restart_state
    if state is not None and "radius" in state:
        _run_iterations(oracle, box, _restore_iterate(monitor.x, state), int(state["vanished"]), monitor)
        return

    # With two variables a Hessian by differences costs no more than a line search.
    has_costly_hessian = isinstance(function, Numerical) and function.is_approximate and len(x) > 2
    if has_costly_hessian and not oracle.is_squares:
        x = run_bounded_lbfgs(problem, box, x, monitor)
    if monitor.has_ended:
        return

    first = _first_iterate(oracle, box, x, monitor)
    if first is not None:
        _run_iterations(oracle, box, first, 0, monitor)


def _run_iterations(
    oracle: _HostOracle, box: Box, current: Iterate, steps_at_zero: int, monitor: IterationMonitor
) -> None:
    """Take trust-region steps from the iterate `current`, and report each step until the `monitor` ends the run.

    `steps_at_zero` counts the consecutive iterations so far whose value is negligible compared with the first value.
    After too many such iterations the run counts as converged.
    """
    function = oracle.objective.function
    uses_products = choose_plan(oracle.problem, current.x).linear_algebra is LinearAlgebra.PRODUCTS
    propose_step = _step_by_products if uses_products else _step_by_matrices
    has_many_residuals = oracle.is_squares and len(function.values(current.x)) > _MANY_RESIDUALS

    while not monitor.has_ended:
        # A large fit gets its exact Hessian only after Gauss–Newton steps have proved slow.
        is_hessian_worthwhile = not has_many_residuals or monitor.step > _SLOW_GAUSS_NEWTON_STEPS
        oracle.may_use_hessian = is_hessian_worthwhile and not function.is_approximate
        model, trial = propose_step(oracle, box, current)

        # If the Hessian has jumps, a line search may keep only a fraction of the step.
        fraction = 1.0
        if oracle.is_piecewise:
            trial, fraction = shorten_step(oracle, current, trial)
        current = accept_or_reject_step(oracle, box, current, model, trial)

        is_at_zero = abs(current.value) <= oracle.rounding**2 * abs(current.first_value)
        steps_at_zero = steps_at_zero + 1 if is_at_zero else 0
        done = current.done or steps_at_zero > _MAX_STEPS_AT_ZERO or _is_below_resolution(oracle, current, trial)

        gradient_norm = np.linalg.norm(box.projected_gradient(current.x, current.gradient))
        scalars = {"radius": current.radius, "is_new": current.is_new, "first_gradient": current.first_gradient}
        has_ended = monitor(current.x, current.value, gradient_norm, done=done, fraction=fraction, **scalars)
        was_accepted = current.is_new
        if was_accepted and not has_ended:
            monitor.mark_restart_point(functools.partial(_restart_state, current, steps_at_zero))


def _is_below_resolution(oracle: _HostOracle, current: Iterate, trial: TrialStep) -> bool:
    """Return whether a scalar objective with finite differences has a Newton step too short to give more digits."""
    is_newton_step = trial.is_convex and not trial.on_boundary
    if oracle.objective.function.is_approximate and not oracle.is_squares and is_newton_step:
        return bool(np.all(np.abs(trial.step) <= _MIN_RESOLVED_STEP * np.minimum(np.abs(current.x), 1)))
    return False


def _first_iterate(oracle: _HostOracle, box: Box, x: np.ndarray, monitor: IterationMonitor) -> Iterate | None:
    """Evaluate the initial point `x`, and return the iterate before the first step. Return None if the run ends there.

    The point is reported to the `monitor`, unless an earlier method of the same run has begun the history.
    """
    # Measuring the noise at `x` also resets the steps of finite differences, which may be left from another run.
    oracle.objective.function.noise(x)
    value, gradient = oracle.first_order(x, np.inf)  # with no limit on the value, the gradient is always computed
    gradient_norm = np.linalg.norm(box.projected_gradient(x, gradient))

    if monitor.step < 0:  # no other method has recorded the initial point
        has_ended = monitor(
            x, value, gradient_norm, radius=0.0, is_new=True, first_value=value, first_gradient=gradient_norm
        )
        if has_ended:
            return None

    return Iterate(
        x=x,
        value=value,
        gradient=gradient,
        model=_ScaleAndShift(scale=np.zeros(len(x))),
        radius=np.float64(0),  # the first step chooses it
        is_new=np.True_,
        first_value=np.float64(monitor.first_value),
        first_gradient=gradient_norm,
        done=np.False_,
    )


def _restart_state(current: Iterate, steps_at_zero: int) -> dict[str, np.ndarray | float]:
    """Return what a checkpoint stores of an iterate after an accepted step."""
    return {
        "value": current.value,
        "gradient": current.gradient,
        "radius": current.radius,
        "first_value": current.first_value,
        "first_gradient": current.first_gradient,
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
        is_new=np.True_,
        first_value=state["first_value"][()],
        first_gradient=state["first_gradient"][()],
        done=np.False_,
    )


class _HostOracle:
    """A problem as an `Oracle` on the host."""

    may_use_hessian = True

    def __init__(self, problem: HostProblem):
        self.problem = problem
        self.objective = problem.objective
        self.rounding = problem.rounding
        self.is_piecewise = self.objective.function.is_piecewise
        # Gauss–Newton would lack the curvature of a relaxed kink, which holds the point on it.
        self.is_squares = isinstance(self.objective, Squares) and not self.is_piecewise
        self._cached_hessian: tuple[np.ndarray | None, Matrix] = None, None

    @property
    def squares_objective(self) -> Squares:
        """The objective, if it is a sum of squares."""
        assert isinstance(self.objective, Squares)
        return self.objective

    def rounded(self, x: np.ndarray) -> np.ndarray:
        return x if self.problem.dtype == np.float64 else self.problem.inside(x)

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

    def triangle(self, x: np.ndarray) -> np.ndarray:
        return self.squares_objective.triangle(x)

    def bend(self, x: np.ndarray, change: np.ndarray) -> np.ndarray:
        return self.squares_objective.bend(x, change) if np.isfinite(change).all() else np.zeros(len(x))


def _step_by_matrices(oracle: _HostOracle, box: Box, current: Iterate) -> tuple[Model | FactorizedModel, TrialStep]:
    """Return the quadratic model at the iterate and its trust-region step, from a dense or sparse Hessian.

    The step comes from eigenvalues for a small problem, and for a medium problem with negative curvature. Otherwise
    it comes from factorizations. A model is built only at a new point, and is reused after a rejected step.
    """
    n = len(current.x)
    model = current.model
    is_small = n <= (MAX_DENSE_VARIABLES if oracle.is_squares else MAX_SMALL_MATRIX_ROWS)
    has_eigenvalues = isinstance(model, Model) and not current.is_new  # from the step that was just rejected
    if is_small or has_eigenvalues:
        return _step_by_eigenvalues(oracle, box, current)

    if current.is_new:
        model = _factorized_model(oracle, box, current)
        if n <= MAX_DENSE_VARIABLES and not model.is_convex:
            return _step_by_eigenvalues(oracle, box, current)
    assert isinstance(model, FactorizedModel)

    radius = current_or_initial_radius(oracle, current, model.scale, np.linalg.norm(model.gradient))
    is_first_step = not current.radius > 0  # the radius is 0 until the first step chooses it
    if is_first_step and model.is_convex and not oracle.is_squares:  # try Newton's step, unless it is huge
        radius = max(radius, min(np.linalg.norm(model.newton_step), 1e3 * radius))
    trial = model.trial(box, current, radius)

    # With negative curvature no minimum limits the step. Shrink it if a variable would move too far for its size.
    if not model.is_convex:
        excess = step_length_excess(current.x, trial.step)
        if excess > 1:
            trial = model.trial(box, current, radius / excess)
    return model, trial


def _step_by_eigenvalues(oracle: _HostOracle, box: Box, current: Iterate) -> tuple[Model, TrialStep]:
    """Return the diagonalized quadratic model at the iterate, and its trust-region step."""
    model, trial, _used_hessian = spectral_step(oracle, box, current)
    return model, trial


def _factorized_model(oracle: _HostOracle, box: Box, current: Iterate) -> FactorizedModel:
    """Build and factorize the quadratic model at a new point, in the variables that no bound holds.

    A sum of squares gets the Gauss–Newton matrix JᵀJ for as long as that promises a decrease. `current.model` still
    belongs to the previous point. Its shift μ, its scale and its sparse orderings are carried over where it has them.
    """
    x = current.x
    free = np.broadcast_to(box.is_free(x, current.gradient), len(x))
    gradient = box.projected_gradient(x, current.gradient)
    shift = getattr(current.model, "shift", 0.0)
    previous = current.model if isinstance(current.model, FactorizedModel) else None

    if not oracle.is_squares:
        hessian = oracle.dense_or_sparse_hessian(x)
        diagonal = np.where(free & np.isfinite(hessian.diagonal()), hessian.diagonal(), 0)
        scale = newton_scale(diagonal, x, gradient, oracle.rounding)
        return FactorizedModel(hessian, gradient, scale, free, shift, previous)

    # The scale of a variable is the largest norm that its column of J has had (Moré 1978).
    gram = oracle.squares_objective.gauss_newton(x)
    scale = np.fmax(current.model.scale, np.sqrt(np.where(free, gram.diagonal(), 0)))
    model = FactorizedModel(gram, gradient, np.where(scale > 0, scale, 1), free, shift, previous)

    # Near a stationary point, only the exact Hessian shows whether it is a minimum.
    if oracle.may_use_hessian and model.newton_gain <= oracle.rounding**0.5 * current.value:
        return FactorizedModel(oracle.dense_or_sparse_hessian(x), gradient, model.scale, free, shift, model)
    return model


def _step_by_products(oracle: _HostOracle, box: Box, current: Iterate) -> tuple[_ScaleAndShift, TrialStep]:
    """Return the updated scale, and a step by truncated conjugate gradients."""
    product: Callable[[np.ndarray], np.ndarray] = oracle.objective.products(current.x)
    scale = current.model.scale
    if not scale.any():
        scale = _find_first_scale(product, len(scale))
    elif current.is_new:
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
