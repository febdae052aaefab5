"""An active-set Newton method for minima of ReLU networks at nondifferentiable points (kinks).

The minima of a loss with ReLUs lie on kinks, where some pre-activations z_b are exactly 0. Gradient methods stop near
these points with a gradient that cannot vanish there. This solver holds a set B of kinks and takes Newton's steps along
them, with the Lagrangian L = F + Σ λ_b z_b of the smooth piece F on which the point is:

    min_d  ∇Fᵀd + ½ dᵀ∇²L d   with  z_b + ∇z_bᵀd = 0 for b ∈ B,  ‖d‖ ≤ Δ

A kink that a step meets, and behind which the loss rises, joins B. One whose multiplier says that the loss falls on one
side, λ_b < 0 or λ_b > μ_b (see `relu_local_optimality`), leaves it. Before the run ends, the kinks on which the point
rests join B too.

Each coordinate is counted in units that come from the Hessian, so that those of the data do not matter.

Source: C. Yun, S. Sra and A. Jadbabaie, *Efficiently testing local optimality and escaping saddles for ReLU networks*,
ICLR 2019 (arXiv 1809.10858), for the conditions. The solver is our own: an active-set method, as for quadratic
programs.

Guarantee: the loss never rises.

Use it where another optimizer stopped, in float64 and with up to some thousand parameters: each step computes a dense
Hessian. Far from a minimum it takes a step for each kink that it meets.
"""

from __future__ import annotations

from typing import ClassVar, NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, Int, PyTree, Scalar

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_nonnegative
from ..core.models.torch_problem import TorchProblem
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running.stopping import StoppingRule
from ..core.tracing.pieces import Kinked, Pieces
from ..parts.trust_region import boundary_step, decrease_of

__all__ = ["Polish", "polish"]

_MAX_COORDINATES = 5000  # each step diagonalizes a dense Hessian

# The line search evaluates the loss at the first kinks that a step crosses, and at these fractions of the step.
_MAX_CROSSED_KINKS = 24
_STEP_FRACTIONS = (1.0, 0.5, 0.25, 0.1, 0.01)

_INITIAL_RELATIVE_RADIUS = 0.1  # of the trust region, relative to the point's size
_EQUILIBRATION_ROUNDS = 30  # each takes the square root of the imbalance that is left
_PREACTIVATION_ERROR_IN_EPS = 64  # that a pre-activation accumulates, in units of the machine epsilon

_ALREADY_TESTED = -1  # replaces the tolerance on |z| of a kink that was activated because the point rested on it


class PolishState(State):
    """The state of `polish`. Its arrays have an entry for each kink z = 0 of the loss.

    - `preactivations`: z.
    - `is_active`: the active set B, on whose kinks the steps stay; `multipliers`: their λ.
    - `representatives`: for each kink, the one that stands for it. Repeated examples have the same kinks.
    - `radius`: that of the trust region. If it is infinite, the next step chooses it anew.
    - `resting_tolerances`: the |z| up to which the point rests on a kink, or −1 if the kink was activated for that
      reason before.
    """

    preactivations: Float[Array, " gaps"]
    is_on_positive_side: Bool[Array, " gaps"]
    is_active: Bool[Array, " gaps"]
    multipliers: Float[Array, " gaps"]
    representatives: Int[Array, " gaps"]
    radius: Float[Array, ""]
    resting_tolerances: Float[Array, " gaps"]


class _NormalSpace(NamedTuple):
    """The QR factorization of the active kinks' normals ∇z_b, padded with zero columns to a fixed shape.

    `is_dependent` marks the kinks whose normal depends on the earlier ones, and which need not be active.
    """

    basis: Float[Array, "n n"]
    triangular_factor: Float[Array, "n n"]
    is_dependent: Bool[Array, " n"]

    @staticmethod
    def factorize(normals: Float[Array, "n n"], is_active: Bool[Array, " n"]) -> _NormalSpace:
        """Factorize the normals. The diagonal gets a 1 for each dependent or padded row, so that solves stay finite."""
        basis, triangle = jnp.linalg.qr(normals.T)
        pivots = jnp.abs(jnp.diagonal(triangle))
        is_dependent = is_active & (pivots <= jnp.finfo(pivots.dtype).eps ** 0.75 * jnp.linalg.norm(normals, axis=1))
        padding = jnp.where(is_active & ~is_dependent, 0, 1).astype(normals.dtype)
        return _NormalSpace(basis * is_active, triangle + jnp.diag(padding), is_dependent)

    def project_on_tangents(self, vectors: Array) -> Array:
        """Keep the part of a vector, or of each column, that leaves all z_b unchanged."""
        return vectors - self.basis @ (self.basis.T @ vectors)

    def solve_min_norm_step(self, changes: Float[Array, " n"]) -> Float[Array, " n"]:
        """Find the shortest step that changes the z_b by these amounts."""
        return self.basis @ jax.scipy.linalg.solve_triangular(self.triangular_factor, changes, trans=1)

    def solve_multipliers(self, gradient: Float[Array, " n"]) -> Float[Array, " n"]:
        """Find the λ that minimize ‖gradient + Σ λ_b ∇z_b‖."""
        return -jax.scipy.linalg.solve_triangular(self.triangular_factor, self.basis.T @ gradient)


class _LocalModel(NamedTuple):
    """The quadratic model of the loss and the linearized active kinks, in coordinates divided by `coordinate_scales`.

    Arrays over the active kinks are padded to the number n of coordinates. A padded entry of `active_indices` is the
    number of all kinks, which is out of range.
    """

    active_indices: Int[Array, " n"]
    is_on_positive_side: Bool[Array, " gaps"]  # of the smooth piece; the active kinks count as negative
    preactivations: Float[Array, " n"]
    coordinate_scales: Float[Array, " n"]
    gradient: Float[Array, " n"]
    hessian: Float[Array, "n n"]  # of the Lagrangian
    normals: Float[Array, "n n"]
    unscaled_normal_lengths: Float[Array, " n"]
    normal_space: _NormalSpace


class _NewtonStep(NamedTuple):
    """A trust-region step along the active kinks, in scaled coordinates."""

    step: Float[Array, " n"]
    tangent_length: Scalar
    reaches_boundary: Scalar
    predicted_decrease: Scalar
    tangent_gradient_norm: Scalar
    max_curvature: Scalar


class _LineMinimum(NamedTuple):
    """The lowest point along a step: its fraction of the step, its loss, and the kink there (out of range for none)."""

    step_fraction: Scalar
    value: Scalar
    kink_index: Int[Array, ""]


class _KinkTest(NamedTuple):
    """The active kinks' multipliers, and the one kink across which the loss falls fastest."""

    multipliers: Float[Array, " n"]
    steepest_kink: Int[Array, ""]
    steepest_descent_rate: Scalar
    falls_on_positive_side: Scalar
    stationarity: Scalar  # the size of the steepest descent along or across the kinks, in the original coordinates


def _with_kinks(problem: Problem) -> Kinked:
    """Return a problem whose kinks can be read. A call of PyTorch would hide them, so its loss is translated."""
    return Kinked.of(problem.translated() if isinstance(problem, TorchProblem) else problem)


class Polish(Solver):
    """The solver that `polish` builds. The module's docstring has the algorithm."""

    needs: ClassVar[frozenset[str]] = frozenset({"gradient", "hvp"})
    takes_few_steps: ClassVar[bool] = True
    small_point: ClassVar[int] = 200

    tolerance: float = 0.0

    def stopping(self) -> StoppingRule | None:
        return None  # the state's own test `done` ends a run

    def check(self, problem: Problem, x: PyTree) -> None:
        """Raise an `InputError` if `x` is too large for a dense Hessian, or if the objective has unsupported kinks.

        The solver must be able to evaluate the smooth piece on either side of a kink, as it can for `relu` or `abs`.
        """
        size = trees.flat_size(x)
        if size > _MAX_COORDINATES:
            expected = f"at most {_MAX_COORDINATES}: each step computes a dense Hessian"
            raise InputError("x0", got=f"{size} coordinates", expected=expected)

        unsupported = self._find_unsupported_kinks(problem, x)
        if unsupported:
            expected = "kinks of relu, leaky_relu, abs, clip, maximum or where; write max pooling with jnp.maximum"
            if any("callback" in name for name in unsupported):
                expected = "a loss in JAX, or a plain function of a PyTorch module: other code hides its kinks"
            raise InputError(
                "problem", got=f"an objective with kinks of {', '.join(sorted(unsupported))}", expected=expected
            )

    @staticmethod
    def _find_unsupported_kinks(problem: Problem, x: PyTree) -> set[str]:
        """Name the objective's nonsmooth operations for which the smooth piece on a given side cannot be evaluated."""
        # Tracing the objective makes `kinks` record the nonsmooth operations.
        kinks = Pieces()
        objective = _with_kinks(problem).objective
        jax.eval_shape(lambda x: kinks.gaps(objective, x), x)

        operations = zip(kinks.operation_names, kinks.has_sides, strict=True)
        without_sides = {name for name, has_sides in operations if not has_sides}

        # A comparison such as x == 0 matters at single points only, so it is allowed.
        return (without_sides | set(kinks.unlocated_kinks)) - {"comparison"}

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> PolishState:
        """Build the initial state, in which no kink is active.

        A kink is a surface z = 0 of a pre-activation z. An active kink is one on which the steps must stay. Repeated
        examples produce identical kinks, called twins, and one twin represents them all.
        """
        value, gradient = problem.value_and_gradient(x)

        piecewise_loss = _with_kinks(problem)
        preactivations, representative_twins = piecewise_loss.with_twins(x)
        is_on_positive_side = preactivations > 0
        on_kink_tolerances = _rounding_error(preactivations)  # The point lies on a kink if |z| is at most this.
        no_active_kinks = jnp.zeros(preactivations.shape, bool)
        return PolishState(
            x=x,
            calls=Calls(gradient=1, value=1, hvp=0),
            preactivations=preactivations,
            is_on_positive_side=is_on_positive_side,
            is_active=no_active_kinks,
            multipliers=jnp.zeros_like(preactivations),
            representatives=representative_twins,
            radius=jnp.full_like(value, jnp.inf, preactivations.dtype),  # The first step chooses the trust radius.
            resting_tolerances=on_kink_tolerances,
            value=value,
            gradient_norm=trees.norm(gradient),
            done=jnp.bool_(False),
        )

    def step(self, problem: Problem, state: PolishState, *, key: Array | None) -> PolishState:
        """Take a trust-region Newton step along the active kinks, and update the active set.

        A kink is a surface z = 0 of a pre-activation z. An active kink is treated as an equality constraint. A kink
        becomes active when the line search stops on it, and is released when the loss falls across it.
        """
        piecewise_loss = _with_kinks(problem)
        flat_x = trees.flatten(state.x)
        n = flat_x.size
        no_kink = state.preactivations.size  # an index that is out of range
        eps = jnp.finfo(flat_x.dtype).eps
        negligible_decrease = jnp.maximum(eps, self.tolerance) * jnp.abs(state.value)

        # Minimize a quadratic model of the loss within the trust region. The model uses scaled coordinates.
        model = _build_local_model(piecewise_loss, state)
        length_scale = _measure_length_scale(flat_x, model)
        is_radius_unset = jnp.isinf(state.radius) | (state.radius == 0)
        radius = jnp.where(is_radius_unset, _INITIAL_RELATIVE_RADIUS * length_scale, state.radius)
        newton = _solve_trust_region(model, radius)

        line_minimum = _search_line(piecewise_loss, state, model.coordinate_scales * newton.step, negligible_decrease)
        is_accepted = line_minimum.value <= state.value + negligible_decrease
        stops_on_kink = is_accepted & (line_minimum.kink_index < no_kink)
        step_fraction = jnp.where(is_accepted, line_minimum.step_fraction, 0)
        x = trees.unflatten(flat_x + step_fraction * model.coordinate_scales * newton.step, state.x)
        preactivations, representatives = piecewise_loss.with_twins(x)
        next_radius = _update_radius(radius, newton, line_minimum, is_accepted, stops_on_kink)

        # Activate the kink that stopped the step, or else release a kink across which the loss falls.
        kink_test = _test_active_kinks(piecewise_loss, state, model, newton.step)
        has_converged_along_kinks = newton.predicted_decrease <= negligible_decrease
        is_release_useful = _is_release_useful(kink_test, newton, negligible_decrease, has_converged_along_kinks)
        releases_kink = ~stops_on_kink & is_release_useful
        released_kink = jnp.where(releases_kink, kink_test.steepest_kink, no_kink)
        activated_kink = jnp.where(is_accepted, line_minimum.kink_index, no_kink)
        is_active = _update_active_set(state.is_active, model, activated_kink, released_kink)

        # Record the point's side of each kink. A released kink and its copies get the side on which the loss falls.
        has_moved = is_accepted & (line_minimum.step_fraction > 0)
        sides_after_move = jnp.where(has_moved, preactivations > 0, state.is_on_positive_side)
        is_released_copy = state.representatives == released_kink
        sides = jnp.where(is_released_copy, kink_test.falls_on_positive_side, sides_after_move)

        # Before the run ends, activate the kinks on which the point lies by chance, to test their multipliers too.
        radius_has_collapsed = next_radius <= eps * length_scale
        is_at_rest = ~releases_kink & ~stops_on_kink & (has_converged_along_kinks | radius_has_collapsed)
        is_untested, on_kink_tolerances = _select_untested_kinks(
            preactivations, representatives, is_active, state.resting_tolerances, is_at_rest=is_at_rest, max_active=n
        )
        resets_radius = jnp.any(is_untested) | (releases_kink & radius_has_collapsed)

        # A loss that is not finite is passed on too, so that the failure shows in the state.
        reports_new_value = is_accepted | ~jnp.isfinite(line_minimum.value)
        multipliers = jnp.zeros_like(state.multipliers).at[model.active_indices].set(kink_test.multipliers, mode="drop")
        return PolishState(
            x=x,
            calls=state.calls + Calls(gradient=1 + n, hvp=n, value=2 + _MAX_CROSSED_KINKS + len(_STEP_FRACTIONS)),
            preactivations=preactivations,
            is_on_positive_side=sides,
            is_active=is_active | is_untested,
            multipliers=multipliers,
            representatives=representatives,
            radius=jnp.where(resets_radius, jnp.inf, next_radius),
            resting_tolerances=on_kink_tolerances,
            value=jnp.where(reports_new_value, line_minimum.value, state.value),
            gradient_norm=kink_test.stationarity,
            done=is_at_rest & ~jnp.any(is_untested),
        )


def _build_local_model(piecewise_loss: Kinked, state: PolishState) -> _LocalModel:
    """Expand the loss to second order and the active kinks to first order, in scaled coordinates.

    A kink is a surface z = 0 of a pre-activation z, and an active kink is treated as an equality constraint. The loss
    is replaced by its smooth piece F on the negative side of the active kinks. The Hessian of the model is the
    Hessian of the Lagrangian, which has a multiplier λ_b for each active kink b:

        F + Σ λ_b z_b.
    """

    # Repeated examples produce identical kinks. `representatives[b]` is the index of the one that stands for kink b.

    # Gather the active kinks into arrays of a fixed length, the number of coordinates. The padding has an index out of
    # range, and a pre-activation and a multiplier of 0.
    kink_count = state.preactivations.size
    (indices,) = jnp.nonzero(state.is_active, size=trees.flat_size(state.x), fill_value=kink_count)
    preactivations = jnp.take(state.preactivations, indices, mode="fill", fill_value=0)
    multipliers = jnp.take(state.multipliers, indices, mode="fill", fill_value=0)

    # A kink counts as active if its representative is active. All such kinks go to the negative side.
    is_active_or_copy = state.is_active[state.representatives]
    is_on_positive_side = state.is_on_positive_side & ~is_active_or_copy

    # The normals of the kinks are the gradients ∇z_b.
    lagrangian = piecewise_loss.piece(is_on_positive_side, indices, multipliers)
    lagrangian_gradient, hessian, normals = lagrangian.second_order(state.x)

    # Subtract Σ λ_b ∇z_b to get the gradient of F alone.
    gradient = lagrangian_gradient - multipliers @ normals

    # Rescale the coordinates so that the largest entry in each row of the Hessian is about 1.
    scales = _compute_equilibration_scales(hessian)
    scaled_normals = normals * scales
    return _LocalModel(
        active_indices=indices,
        is_on_positive_side=is_on_positive_side,
        preactivations=preactivations,
        coordinate_scales=scales,
        gradient=gradient * scales,
        hessian=hessian * jnp.outer(scales, scales),
        normals=scaled_normals,
        unscaled_normal_lengths=jnp.linalg.norm(normals, axis=1),
        normal_space=_NormalSpace.factorize(scaled_normals, indices < kink_count),
    )


def _measure_length_scale(flat_x: Array, model: _LocalModel) -> Scalar:
    """Return a typical length in the model's scaled coordinates, to which the trust radius can be compared.

    The scaled Hessian has entries of about 1, so the norm of the gradient is about the length of a Newton step. The
    result is the larger of this length and the norm of the point.
    """
    return jnp.maximum(jnp.linalg.norm(flat_x / model.coordinate_scales), jnp.linalg.norm(model.gradient))


def _is_release_useful(
    kink_test: _KinkTest, newton: _NewtonStep, negligible_decrease: Scalar, has_converged_along_kinks: Scalar
) -> Scalar:
    """Decide whether to release the active kink (equality constraint) across which the loss falls fastest.

    A parabola with the slope s and the curvature c falls by s² / 2c. This decrease must not be negligible. The slope
    across the kink must also exceed the slope along the active kinks, unless the steps along them have converged.
    """
    slope = kink_test.steepest_descent_rate
    is_decrease_noticeable = slope**2 > 2 * newton.max_curvature * negligible_decrease
    is_best_direction = (slope > newton.tangent_gradient_norm) | has_converged_along_kinks
    return is_decrease_noticeable & is_best_direction


def _select_untested_kinks(
    preactivations: Array,
    representatives: Array,
    is_active: Array,
    tolerances: Array,
    *,
    is_at_rest: Scalar,
    max_active: int,
) -> tuple[Array, Array]:
    """Select the inactive kinks z = 0 on which the point lies, if the solver has come to rest.

    The point lies on a kink if the pre-activation has |z| ≤ tolerance. A selected kink gets a negative tolerance, so
    that it is never selected again. Among identical kinks, only the one that `representatives` names is selected.

    Return the mask of the selected kinks, and the new tolerances.
    """
    was_tested = tolerances < 0
    widened_tolerances = jnp.where(was_tested, tolerances, jnp.maximum(tolerances, _rounding_error(preactivations)))
    is_on_kink = jnp.abs(preactivations) <= widened_tolerances
    is_representative = representatives == jnp.arange(preactivations.size)
    is_candidate = is_at_rest & ~is_active & is_on_kink & is_representative

    free_slots = max_active - jnp.sum(is_active)
    is_selected = is_candidate & (jnp.cumsum(is_candidate) <= free_slots)
    return is_selected, jnp.where(is_selected, _ALREADY_TESTED, widened_tolerances)


def _solve_trust_region(model: _LocalModel, radius: Scalar) -> _NewtonStep:
    """Compute a trust-region step as the sum of a normal step and a tangent step.

    The active kinks are equality constraints z = 0. The normal step is the shortest step that satisfies the linearized
    constraints. The tangent step then minimizes the quadratic model along the constraints, and only its length is
    bounded by `radius`. Both steps are in the model's coordinates.
    """
    normal_space = model.normal_space
    n = len(model.gradient)
    float_info = jnp.finfo(model.gradient.dtype)
    normal_step = normal_space.solve_min_norm_step(-model.preactivations)

    # Project both sides of the Hessian: PHP, with the projector P on the tangent space.
    tangent_hessian = normal_space.project_on_tangents(normal_space.project_on_tangents(model.hessian).T)
    max_curvature = jnp.maximum(jnp.max(jnp.abs(tangent_hessian)), float_info.tiny)

    # PHP is 0 along the normals. Adding a large curvature there keeps the step tangent. No eigenvalue of PHP exceeds n
    # · max_curvature, so twice that is large enough.
    eigenvalues, eigenvectors = jnp.linalg.eigh(
        tangent_hessian + 2 * n * max_curvature * normal_space.basis @ normal_space.basis.T
    )

    # Solve the trust-region subproblem in the eigenbasis. Its multiplier is positive if the radius limits the step.
    gradient_in_eigenbasis = eigenvectors.T @ normal_space.project_on_tangents(
        model.gradient + model.hessian @ normal_step
    )

    # The last argument is the threshold up to which an eigenvalue counts as 0.
    step_in_eigenbasis, boundary_multiplier = boundary_step(
        eigenvalues, gradient_in_eigenbasis, radius, float_info.eps * max_curvature
    )
    return _NewtonStep(
        step=normal_step + eigenvectors @ step_in_eigenbasis,
        tangent_length=jnp.linalg.norm(step_in_eigenbasis),
        reaches_boundary=boundary_multiplier > 0,
        predicted_decrease=decrease_of(step_in_eigenbasis, eigenvalues, gradient_in_eigenbasis),
        tangent_gradient_norm=jnp.linalg.norm(gradient_in_eigenbasis),
        max_curvature=max_curvature,
    )


def _search_line(piecewise_loss: Kinked, state: PolishState, step: Array, negligible_decrease: Scalar) -> _LineMinimum:
    """Find the lowest loss along a step, among the first kinks that the step crosses and a few fixed fractions.

    A kink is a surface on which the loss is not differentiable. `step` is a change of the flattened point `state.x`.

    Return the best fraction of the step, the loss there, and the index of the kink at that point. The index equals the
    number of kinks if the point is on no kink.
    """
    crossing_fractions = _estimate_crossings(piecewise_loss, state, step)
    no_kink = crossing_fractions.size  # This index is out of range.

    # The candidates are the first kinks within the step, and the fixed fractions, which lie on no kink.
    kink_fractions, kink_indices = _find_smallest(crossing_fractions, _MAX_CROSSED_KINKS)
    crossed_kinks = jnp.where(kink_fractions < 1, kink_indices, no_kink)
    fractions = jnp.concatenate([jnp.minimum(kink_fractions, 1), jnp.asarray(_STEP_FRACTIONS, step.dtype)])
    candidate_kinks = jnp.concatenate([crossed_kinks, jnp.full(len(_STEP_FRACTIONS), no_kink)])
    values = piecewise_loss.along(state.x, step, fractions)  # the loss at x + fraction · step

    # Among values that differ negligibly prefer the farthest point, so that the last step reaches the minimum itself.
    best = jnp.argmin(jnp.where(jnp.isfinite(values), values - negligible_decrease * fractions, jnp.inf))
    best_kink = jnp.minimum(candidate_kinks[best], no_kink)
    return _LineMinimum(step_fraction=fractions[best], value=values[best], kink_index=best_kink)


def _find_smallest(values: Array, count: int) -> tuple[Array, Array]:
    """Return the `count` smallest values in ascending order, and their indices.

    If there are too few values, the result is filled with infinity, whose indices are out of range.
    """
    padded = jnp.concatenate([values, jnp.full(count, jnp.inf, values.dtype)])
    negated_smallest, indices = jax.lax.top_k(-padded, count)
    return -negated_smallest, indices


def _estimate_crossings(piecewise_loss: Kinked, state: PolishState, step: Array) -> Array:
    """Estimate at which fraction of the `step` each kink of the loss is crossed.

    A kink is a surface z = 0 of a pre-activation z. If z changes by Δz to first order, the fraction is |z| / |Δz|. The
    fraction is infinite for kinks that the step does not approach, and for active kinks, on which the step stays.
    """
    _, preactivation_changes = jax.jvp(piecewise_loss.gaps, (state.x,), (trees.unflatten(step, state.x),))

    # A change within the rounding error counts as 0. Such changes occur if a kink's normal is a linear combination of
    # the active kinks' normals.
    scale = jnp.max(jnp.maximum(jnp.abs(preactivation_changes), jnp.abs(state.preactivations)), initial=0)
    rounding_error = _PREACTIVATION_ERROR_IN_EPS * jnp.finfo(step.dtype).eps * scale
    is_approached = jnp.where(
        state.is_on_positive_side, preactivation_changes < -rounding_error, preactivation_changes > rounding_error
    )

    # Repeated examples produce identical kinks ("twins"). Only the one that represents them all is tested.
    is_representative = state.representatives == jnp.arange(state.preactivations.size)

    is_candidate = is_approached & ~state.is_active & is_representative
    safe_changes = jnp.where(is_candidate, jnp.abs(preactivation_changes), 1)
    return jnp.where(is_candidate, jnp.abs(state.preactivations) / safe_changes, jnp.inf)


def _update_radius(
    radius: Scalar, newton_step: _NewtonStep, line_minimum: _LineMinimum, is_accepted: Scalar, stops_on_kink: Scalar
) -> Scalar:
    """Double the radius after a full step to the boundary, and shrink it unless a kink was what cut the step short."""
    after_full_step = jnp.where(newton_step.reaches_boundary, 2, 1) * radius
    after_short_step = jnp.where(stops_on_kink, radius, line_minimum.step_fraction * newton_step.tangent_length)
    after_success = jnp.where(line_minimum.step_fraction == 1, after_full_step, after_short_step)
    return jnp.where(is_accepted, after_success, newton_step.tangent_length / 4)


def _test_active_kinks(piecewise_loss: Kinked, state: PolishState, model: _LocalModel, step: Array) -> _KinkTest:
    """Estimate the active kinks' multipliers after a step, and find the kink across which the loss falls fastest.

    A kink z = 0 has the normal ∇z and a multiplier λ. Across the kink, the gradient of the loss jumps by μ∇z. The loss
    falls at the rate

        −λ ‖∇z‖ on the negative side,    (λ − μ) ‖∇z‖ on the positive side.

    So the loss rises on both sides if 0 < λ < μ. `model` and `step` are in scaled coordinates. Multiplying a
    gradient by `model.coordinate_scales` converts it to these coordinates.
    """
    # The multipliers are fitted to the model's gradient after the step.
    multipliers = model.normal_space.solve_multipliers(model.gradient + model.hessian @ step)

    # This gradient is taken before the step, at `state.x`, like the gradients with which it is compared below.
    lagrangian_gradient = model.gradient + multipliers @ model.normals

    # Differentiate the Lagrangian with each kink in turn on its positive side. Identical kinks from repeated examples
    # move together.
    lagrangian = piecewise_loss.piece(model.is_on_positive_side, model.active_indices, multipliers)
    positive_side_gradients = model.coordinate_scales * lagrangian.switched(state.x, twins=state.representatives)

    # Project each jump of the gradient on the kink's normal, which gives μ.
    jumps = positive_side_gradients - lagrangian_gradient
    normal_lengths = jnp.linalg.norm(model.normals, axis=1)
    safe_lengths = jnp.where(normal_lengths > 0, normal_lengths, 1)
    mu = jnp.sum(jumps * model.normals, axis=1) / safe_lengths**2

    fall_rates = jnp.maximum(-multipliers, multipliers - mu) * normal_lengths
    steepest = jnp.argmax(fall_rates)

    # The stationarity combines the slopes along and across the kinks, in the original coordinates. Each rate has the
    # factor ‖∇z‖, so exchange the scaled length for the unscaled one.
    unscaled_fall_rates = jnp.maximum(fall_rates, 0) * model.unscaled_normal_lengths / safe_lengths
    slope_across = jnp.max(unscaled_fall_rates)
    slope_along = jnp.linalg.norm(lagrangian_gradient / model.coordinate_scales)
    return _KinkTest(
        multipliers=multipliers,
        steepest_kink=model.active_indices[steepest],
        steepest_descent_rate=fall_rates[steepest],
        falls_on_positive_side=multipliers[steepest] - mu[steepest] > -multipliers[steepest],
        stationarity=jnp.hypot(slope_along, slope_across),
    )


def _update_active_set(is_active: Array, model: _LocalModel, added_kink: Array, released_kink: Array) -> Array:
    """Add one kink to the active set, and remove one and all that are dependent. An index out of range is ignored."""
    dependent_indices = jnp.where(model.normal_space.is_dependent, model.active_indices, is_active.size)
    is_dependent = jnp.zeros_like(is_active).at[dependent_indices].set(True, mode="drop")
    is_active = is_active.at[added_kink].set(True, mode="drop")
    return is_active.at[released_kink].set(False, mode="drop") & ~is_dependent


def _rounding_error(preactivations: Float[Array, " gaps"]) -> Float[Array, " gaps"]:
    """Estimate what rounding leaves of these pre-activations after a step onto their kinks."""
    return _PREACTIVATION_ERROR_IN_EPS * jnp.finfo(preactivations.dtype).eps * jnp.abs(preactivations)


def _compute_equilibration_scales(hessian: Float[Array, "n n"]) -> Float[Array, " n"]:
    """Find units of the coordinates in which the largest entry of each row of the Hessian is about 1."""

    def improve(_round: Array, units: Array) -> Array:
        row_maxima = jnp.max(jnp.abs(hessian) * units, axis=1) * units
        return units / jnp.sqrt(jnp.where(row_maxima > 0, row_maxima, 1))

    return jax.lax.fori_loop(0, _EQUILIBRATION_ROUNDS, improve, jnp.ones(len(hessian), hessian.dtype))


def polish(tolerance: float = 0.0) -> Polish:
    """Refine a point to a nondifferentiable minimum, for ReLU networks with up to some thousand parameters.

    Run it in float64, then call `fallline.certify`: `minimize(loss, x, fallline.landscape.polish())`.

    **Arguments:** `tolerance`: the run ends where a step promises to lower the loss by at most this fraction. By
    default it goes on down to rounding errors.
    """
    check_nonnegative("tolerance", tolerance)
    return Polish(tolerance)
