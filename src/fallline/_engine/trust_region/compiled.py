"""The trust-region method as a `Solver`, for compiled code. `solvers.trust_region` describes it."""

import dataclasses
from collections.abc import Callable
from typing import Any, ClassVar, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike, Bool, Float, PyTree

from ...core.algorithms.solver import Solver, State
from ...core.arrays import trees
from ...core.objectives.problem import Problem
from ...core.objectives.squares import LeastSquares
from ...core.results.calls import Calls
from ...core.running.chunk import select_tree
from ...core.running.stopping import StoppingRule
from ...parts.linalg import leading_eigenvector
from ..certificate.rule import is_gain_negligible, is_step_short
from ..constrained.batched_cond import step_where
from ..problem.functions import MAX_DENSE_VARIABLES
from ..rounding import POINT_ERROR_IN_EPSILONS, default_tolerance
from .spectral import Model, newton_model, spectral_step
from .step import Box, Iterate, TrialStep, accept_or_reject_step, reported_radius
from .truncated import equilibrating_scale, truncated_cg_step

__all__ = ["TracedOracle", "TrustRegion"]

_LANCZOS_STEPS = 48  # of Lanczos' method: they find an eigenvalue that is 1% of the spectrum's width below the rest
_ESCAPE_HALVINGS = 24  # halvings of the step along negative curvature, down to the precision of float32
_CLEARLY_NEGATIVE_FRACTION = 1e-2  # of the largest curvature; float32 leaves far less in a minimum's flat directions
_PRODUCTS_PER_BLOCK = 64  # products that are computed at once; more gain no speed
# of equilibration at each step, since the state holds no scale; one is exact for a diagonal Hessian
_EQUILIBRATION_SWEEPS = 2
_ESCAPE_ROUNDINGS = 100  # an escape from a saddle must lower the value by this many machine epsilons
_ESCAPE_NOISE = 1e-3  # the size of the random part of the unit direction in which a saddle is left
_LONG_STEP_FRACTION = 0.03  # of the point's scaled norm; a bent valley is still nearly straight over so much
_FLAT_DIRECTIONS = 6  # random ones; a product of variables has the right sign in half of them
_ZERO_MINIMUM_GAIN = 0.1  # a Newton step that promises this fraction of the value points to a minimum near 0


class TrustRegionState(State):
    """`gradient` is a flat vector; `Iterate` describes the other fields. With many coordinates there is no model."""

    model: Model | None
    radius: Float[Array, ""]
    was_accepted: Bool[Array, ""]
    first_value: Float[Array, ""]
    first_gradient_norm: Float[Array, ""]

    @property
    def has_given_up(self) -> Bool[Array, ""]:
        """Whether the radius has collapsed at a point that is not stationary."""
        return self.radius == 0


class _Escape(NamedTuple):
    """An iterate, and the products with the Hessian that the search for it has taken."""

    iterate: Iterate
    num_products: Array


class TrustRegion(Solver):
    """The method of `solvers.trust_region`. The bounds are flat vectors, infinite where there is none, or both None.

    `leaves_saddles`: whether the solver itself looks for a way down where it ends, along negative or zero curvature.
    `is_in_batch`: whether it may run under `vmap` and is not differentiated; members that are done then cost nothing.
    """

    needs: ClassVar[frozenset[str]] = frozenset({"gradient", "hvp"})
    takes_few_steps: ClassVar[bool] = True

    lower: ArrayLike | None = None
    upper: ArrayLike | None = None
    leaves_saddles: bool = eqx.field(static=True, default=True)
    is_in_batch: bool = eqx.field(static=True, default=False)

    @property
    def box(self) -> Box:
        """The bounds."""
        return Box(self.lower, self.upper)

    def stopping(self) -> StoppingRule | None:
        return None  # it ends by `done`

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> TrustRegionState:
        """Evaluate the initial point, and return the first state. The first step will choose the radius."""
        flat_x = trees.flatten(x)
        value, flat_gradient = TracedOracle(problem, x).first_order(flat_x)
        gradient_norm = jnp.linalg.norm(self.box.projected_gradient(flat_x, flat_gradient))

        # The set of counters must not change inside a compiled loop. A sum of squares will later count products with
        # its Jacobian ("tangent"), so that counter must exist from the start.
        calls = Calls(gradient=1, tangent=0) if isinstance(problem, LeastSquares) else Calls(gradient=1)

        # The shapes in the state must not change either. So a small problem starts with a placeholder for its dense
        # model. A large problem never has such a model.
        model = _placeholder_model(flat_x) if flat_x.size <= MAX_DENSE_VARIABLES else None
        unset_radius = jnp.zeros((), flat_x.dtype)
        return TrustRegionState(
            x=x,
            calls=calls,
            model=model,
            radius=unset_radius,
            was_accepted=jnp.bool_(True),  # so that the first step builds a model
            first_value=value,
            first_gradient_norm=gradient_norm,
            value=value,
            gradient=flat_gradient,
            gradient_norm=gradient_norm,
            done=jnp.bool_(False),
        )

    def examine(self, problem: Problem, x: PyTree, first_value: Array) -> TrustRegionState:
        """Return the state with Newton's model at `x`, where another method has ended."""
        state = self.init(problem, x, key=None)
        end = _iterate_from_state(state)
        model = newton_model(TracedOracle(problem, x), end, self.box.is_free(end.x, end.gradient))
        return dataclasses.replace(state, model=model, first_value=first_value)

    def step(self, problem: Problem, state: TrustRegionState, *, key: Array | None) -> TrustRegionState:
        if self.is_in_batch:
            return step_where(~jnp.asarray(state.done), TrustRegion._step, state, self, problem)
        return self._step(problem, state)

    def _step(self, problem: Problem, state: TrustRegionState) -> TrustRegionState:
        """Take one trust-region step, and return the next state."""
        oracle = TracedOracle(problem, state.x)
        box = self.box
        old = _iterate_from_state(state)

        model, trial, scale, calls = _propose_step(oracle, box, old)
        new = accept_or_reject_step(oracle, box, old, model, trial)

        # A collapse shows as a run that ends with a rejected step on the boundary of the trust region.
        has_radius_collapsed = new.done & trial.on_boundary & ~new.was_accepted
        is_stuck = has_radius_collapsed & ~_is_stationary(box, new, scale, eps=oracle.machine_epsilon)

        # Conjugate gradients may miss negative curvature, and no model shows a flat saddle.
        if self.leaves_saddles and (model is None or self.is_in_batch):
            new, escape_calls = self._escape_saddle_if_done(oracle, new)
            calls += escape_calls

        fields = new._asdict()
        fields["x"] = trees.unflatten(new.x, state.x)

        # The state has no status field, so a special value of the radius signals that the method is stuck.
        fields["radius"] = reported_radius(new.radius, new.done, is_stuck)
        gradient_norm = jnp.linalg.norm(box.projected_gradient(new.x, new.gradient))
        return TrustRegionState(calls=state.calls + calls + Calls(gradient=1), gradient_norm=gradient_norm, **fields)

    def _escape_saddle_if_done(self, oracle: TracedOracle, current: Iterate) -> tuple[Iterate, Calls]:
        """Search for a lower point if the run has ended without positive curvature. Return the iterate and the cost."""
        model = current.model
        is_needed = current.done & (model is None or model.eigenvalues[0] <= model.eigenvalue_error)
        num_values = 2 * _ESCAPE_HALVINGS * (_FLAT_DIRECTIONS + 2 * (model is None))
        parts = self, oracle.problem, oracle.template
        end = _Escape(current, num_products=jnp.int32(0))
        if self.is_in_batch:
            escape = step_where(is_needed, TrustRegion._escape_saddle, end, *parts)
        else:
            escape = jax.lax.cond(is_needed, lambda: TrustRegion._escape_saddle(*parts, end), lambda: end)
        return escape.iterate, Calls(gradient=is_needed, value=is_needed * num_values, hvp=escape.num_products)

    def _escape_saddle(self, problem: Problem, template: PyTree, end: _Escape) -> _Escape:
        """Search for a lower point along the most negative curvature, a long Newton step, or flat directions.

        If the search succeeds, return an iterate from which the run continues. Otherwise return that of the `end`.
        """
        current, num_products = end
        oracle = TracedOracle(problem, template)
        x, model = current.x, current.model
        is_free = self.box.is_free(x, current.gradient)
        min_decrease = _ESCAPE_ROUNDINGS * oracle.machine_epsilon * jnp.abs(current.value)
        max_length = jnp.maximum(jnp.linalg.norm(x), 1)
        if model is None:
            multiply_by_hessian = oracle.products(x)
            random_vector = jax.random.normal(jax.random.key(0), x.shape, x.dtype)
            random_unit_vector = random_vector / jnp.linalg.norm(random_vector)
            eigenvalue, eigenvector = leading_eigenvector(
                lambda v: -multiply_by_hessian(is_free * v) * is_free, random_unit_vector, _LANCZOS_STEPS
            )

            # A small random part breaks symmetries, so that later steps can also use other directions of descent.
            curved_direction = eigenvector + _ESCAPE_NOISE * is_free * random_unit_vector
            random_product = multiply_by_hessian(random_unit_vector)
            is_flat = is_free & (random_product == 0)
            flat_directions = is_flat * jax.random.normal(jax.random.key(1), (_FLAT_DIRECTIONS, x.size), x.dtype)
            flat_directions /= jnp.sqrt(jnp.maximum(is_flat.sum(), 1))

            # Noise in the values can shrink the radius until no step in it gains enough to be measured.
            scale, num_probes = equilibrating_scale(multiply_by_hessian, jnp.ones_like(x), _EQUILIBRATION_SWEEPS)
            widened = current._replace(radius=_LONG_STEP_FRACTION * jnp.linalg.norm(scale * x))
            long_trial, num_cg_steps = truncated_cg_step(self.box, widened, multiply_by_hessian, scale, jnp.inf)
            valley_direction = jnp.nan_to_num(long_trial.step / jnp.linalg.norm(long_trial.step))
            directions = jnp.vstack([curved_direction, valley_direction, flat_directions])
            num_products += 2 * _LANCZOS_STEPS + 1 + num_probes + num_cg_steps

            # Near a saddle of large data, only a step far longer than x changes the value.
            is_saddle = eigenvalue > _CLEARLY_NEGATIVE_FRACTION * jnp.max(jnp.abs(is_free * random_product))
            max_length = jnp.maximum(max_length, jnp.where(is_saddle, jnp.sqrt(jnp.abs(current.value) / eigenvalue), 0))
        else:
            coordinates = np.random.default_rng(0).standard_normal((_FLAT_DIRECTIONS, x.size)).astype(x.dtype)
            directions = jax.vmap(model.to_step)(coordinates * (model.eigenvalues <= model.eigenvalue_error))
            directions /= jnp.linalg.norm(directions, axis=1, keepdims=True)
            min_decrease += oracle.machine_epsilon * jnp.abs(current.first_value)  # An exact fit has only noise left.

        positive_lengths = max_length * 2.0 ** -jnp.arange(_ESCAPE_HALVINGS, dtype=x.dtype)
        lengths = jnp.concatenate([positive_lengths, -positive_lengths])

        def point_at(trial: Array) -> Array:
            return jnp.clip(x + lengths[trial % len(lengths)] * directions[trial // len(lengths)], *self.box)

        trials = jnp.arange(len(lengths) * len(directions))
        values = jax.lax.map(lambda trial: problem.value(oracle.unflatten(point_at(trial))), trials)
        lowest_point = point_at(jnp.nanargmin(values))

        value, gradient = oracle.first_order(lowest_point)
        has_succeeded = (value < current.value - min_decrease) & jnp.all(jnp.isfinite(gradient))

        # The next step builds a new model, and chooses a new radius.
        fresh = current._replace(radius=0 * current.radius, was_accepted=jnp.bool_(True), done=jnp.bool_(False))
        lower = fresh._replace(x=lowest_point, value=value, gradient=gradient)
        return _Escape(select_tree(has_succeeded, lower, current), num_products)


def _propose_step(oracle: TracedOracle, box: Box, current: Iterate) -> tuple[Model | None, TrialStep, Array, Calls]:
    """Compute a trust-region step from a dense model if the iterate has one, and otherwise by conjugate gradients.

    Return the dense model or None, the trial step, the scale of the variables, and the calls that were made.
    """
    if current.model is None:
        product = oracle.products(current.x)
        scale, num_probes = equilibrating_scale(product, jnp.ones_like(current.x), _EQUILIBRATION_SWEEPS)
        min_gain = default_tolerance(oracle.machine_epsilon) * jnp.abs(current.value)
        trial, num_products = truncated_cg_step(box, current, product, scale, min_gain)
        return None, trial, scale, Calls(hvp=num_probes + num_products)

    model, trial, used_hessian = spectral_step(oracle, box, current)
    calls = Calls(hvp=current.x.size * used_hessian)
    if oracle.is_least_squares:  # Count the Jacobian at a new point, and the geodesic acceleration.
        calls += Calls(tangent=current.x.size * current.was_accepted, hvp=1)
    return model, trial, model.scale, calls


def _is_stationary(box: Box, current: Iterate, scale: Array, eps: float) -> Array:
    """Return whether the iterate is a stationary point without clearly negative curvature, judged by Newton's step.

    Without a dense model, the Hessian is approximated by diag(`scale`²). `eps` is the machine epsilon.
    """
    model = current.model
    if model is None:
        scaled_gradient = box.projected_gradient(current.x, current.gradient) / scale
        step = -scaled_gradient / scale
        predicted_decrease = jnp.vdot(scaled_gradient, scaled_gradient) / 2
        is_convex = True
    else:
        step = model.newton_step(model.gradient_coordinates)
        predicted_decrease = model.gain(model.gradient_coordinates)
        is_convex = model.eigenvalues[0] >= -_CLEARLY_NEGATIVE_FRACTION * jnp.abs(model.eigenvalues).max()

    # Usually the predicted decrease must be negligible beside the value, or beside the change that a few rounding
    # errors in x cause.
    tolerance = default_tolerance(eps)
    change_by_rounding = jnp.sum((POINT_ERROR_IN_EPSILONS * eps * scale * current.x) ** 2) / 2
    has_negligible_decrease = is_gain_negligible(predicted_decrease, current.value, tolerance, change_by_rounding)

    # If the step would remove much of the value, the minimum is near 0, and the relative test above cannot pass. Then
    # accept a short step instead. Passing x = 0 makes the tolerance for the step absolute, not relative to x.
    removes_much_of_value = predicted_decrease >= _ZERO_MINIMUM_GAIN * jnp.abs(current.value)
    has_short_step = is_step_short(step, x=jnp.zeros_like(step), tolerance=tolerance)
    return jnp.asarray(has_negligible_decrease | (has_short_step & removes_much_of_value)) & is_convex


def _placeholder_model(flat_x: Array) -> Model:
    """Return a dense model of zeros, with the shapes and the dtype that a model at `flat_x` has."""
    scalar, vector, matrix = (jnp.zeros((flat_x.size,) * rank, flat_x.dtype) for rank in range(3))
    return Model(vector, vector, matrix, vector, eigenvalue_error=scalar, gradient_error=scalar)


def _iterate_from_state(state: TrustRegionState) -> Iterate:
    """Return the `Iterate` with the same fields as the state, except that its point is a flat vector."""
    return Iterate(*(getattr(state, name) for name in Iterate._fields))._replace(x=trees.flatten(state.x))


class TracedOracle:
    """A problem as an `Oracle` for compiled code."""

    may_use_hessian = True
    max_gauss_newton_gain = 0.0
    has_hessian_jumps = False

    def __init__(self, problem: Any, template: PyTree):
        self.problem = problem
        self.template = template
        self.is_least_squares = isinstance(problem, LeastSquares)
        self.machine_epsilon = float(jnp.finfo(trees.real_dtype(template)).eps)

    def unflatten(self, x: Array) -> PyTree:
        return trees.unflatten(x, self.template)

    def rounded(self, x: Array) -> Array:
        return x

    def noise(self, x: Array) -> float:
        return 0.0

    def first_order(self, x: Array, above: Array | None = None) -> tuple[Array, Array]:
        value, gradient = self.problem.value_and_gradient(self.unflatten(x))
        return value.astype(x.dtype), trees.flatten(gradient).astype(x.dtype)

    def products(self, x: Array) -> Callable[[Array], Array]:
        hessian = self.problem.hessian(self.unflatten(x))
        return lambda v: trees.flatten(hessian(self.unflatten(v)))

    def hessian(self, x: Array, indices: Array | slice = slice(None)) -> Array:
        """Return the Hessian with respect to the variables with these `indices`."""
        axes = jax.nn.one_hot(jnp.arange(x.size)[indices], x.size, dtype=x.dtype)
        return _multiply_rows(self.products(x), axes)[:, indices]

    def _residuals(self, x: Array) -> Array:
        return self.problem.residuals(self.unflatten(x)).astype(x.dtype)

    def augmented_r_factor(self, x: Array) -> Array:
        """Return R of the QR factorization of [J r], with both weighted for the loss."""
        residuals, jacobian_product = jax.linearize(self._residuals, x)
        row_weights, residual_weights = self.problem.weights(residuals)
        columns = _multiply_rows(lambda v: row_weights * jacobian_product(v), jnp.eye(x.size, dtype=x.dtype))
        columns = jnp.where(jnp.isfinite(columns).all(axis=1, keepdims=True), columns, 0)  # held at a bound

        system = jnp.concatenate([columns, (residual_weights * residuals)[None]]).T
        missing_rows = max(0, x.size + 1 - residuals.size)
        return jnp.linalg.qr(jnp.pad(system, ((0, missing_rows), (0, 0))), mode="r")[: x.size]

    def geodesic_term(self, x: Array, change: Array) -> Array:
        """Return Jᵀ times the second derivative of the residuals along a step, weighted for the loss."""

        def directional_derivative(x: Array) -> Array:
            return jax.jvp(self._residuals, (x,), (change,))[1]

        residuals, pull_back = jax.vjp(self._residuals, x)
        _, second_derivative = jax.jvp(directional_derivative, (x,), (change,))
        row_weights, _ = self.problem.weights(residuals)
        return pull_back(row_weights**2 * second_derivative)[0]


def _multiply_rows(product: Callable[[Array], Array], basis: Array) -> Array:
    """The products of many vectors, in blocks that bound the memory."""
    n = len(basis)
    if n <= _PRODUCTS_PER_BLOCK:
        return jax.vmap(product)(basis)
    # A smaller last block would be compiled separately.
    block = next(k for k in range(_PRODUCTS_PER_BLOCK, 0, -1) if n % k == 0)
    return jax.lax.map(product, basis, batch_size=block)
