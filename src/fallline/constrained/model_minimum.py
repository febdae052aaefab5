"""Minimize a convex model of an objective over a set by ADMM, with a bound on the remaining error.

    min_{y ∈ C} m(y) = g(r + K(y − x)) + ⟨c, y − x⟩ + ½ ‖y − x‖²_B,   g convex and g(tz) = t g(z) for t ≥ 0

by the alternating direction method of multipliers, on copies z of r + K(y − x) and w ∈ C of y. The multipliers p and q
of the copies bound the minimum from below (s = c + Kᵀp, d = w − x):

    m ≥ ⟨p, r⟩ − ½‖d‖²_B + min_{y ∈ C} ⟨s + Bd, y − x⟩,  and for B ≻ 0   m ≥ ⟨p, r⟩ − ⟨q, d⟩ − ½ ‖s + q‖²_{B⁻¹}

Source: S. Boyd, N. Parikh, E. Chu, B. Peleato and J. Eckstein, *Distributed Optimization and Statistical Learning via
the Alternating Direction Method of Multipliers* (2011), Sections 3.3 and 3.4.1.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.scipy.linalg import cho_factor, cho_solve
from jaxtyping import Array, Float, Scalar

__all__ = ["Copies", "ModelMinimum", "Pieces", "minimize_model_by_admm"]

_STEPS_PER_ROUND = 50  # a round shares one factorization, and ends with one evaluation of the bound
_MAX_ROUNDS = 20
_REQUIRED_FRACTION = 0.5  # of the possible decrease; any fixed fraction keeps the outer method convergent

# Residual balancing: the penalties change where one residual is this many times the other, and within these limits.
_MAX_IMBALANCE = 5
_MIN_SCALE = 1e-6
_MAX_SCALE = 1e6

VectorMap = Callable[[Array], Array]


class Pieces(NamedTuple):
    """The model g(residual + jacobian d) + ⟨slope, d⟩ of a flat step d.

    `value` is the convex function g, and `prox` its proximal map `(v, step) -> z`.
    """

    residual: Float[Array, " m"]
    jacobian: Float[Array, "m n"]
    slope: Float[Array, " n"]
    value: Callable[[Array], Array]
    prox: Callable[[Array, Array], Array]


class Copies(NamedTuple):
    """The state of ADMM, from which the next model's minimization starts.

    `z` is the copy of g's argument and `w` the copy of the point that lies in the set. `p` and `q` are their
    multipliers. `common_factor` multiplies all penalties, and keeps the primal and dual residuals balanced.
    `factor_by_entry` is a further factor of the penalty on each entry of `w`, which falls where the set's constraint is
    not active.
    """

    z: Float[Array, " m"]
    w: Float[Array, " n"]
    p: Float[Array, " m"]
    q: Float[Array, " n"]
    common_factor: Float[Array, ""]
    factor_by_entry: Float[Array, " n"]


class ModelMinimum(NamedTuple):
    """The best point so far, the model's `decrease` from x to it, and an upper bound `gap` on any such decrease."""

    target: Float[Array, " n"]
    decrease: Float[Array, ""]
    gap: Float[Array, ""]
    admm_state: Copies


def minimize_model_by_admm(
    pieces: Pieces,
    quadratic: Float[Array, "n n"] | None,
    x: Float[Array, " n"],
    project: VectorMap,
    lmo: VectorMap,
    average: VectorMap,
    copies: Copies | None = None,
) -> ModelMinimum:
    """Minimize a convex model around `x` over a set, until at least half of the possible decrease is reached.

    For a step d, the model is g(residual + jacobian d) + ⟨slope, d⟩ + ½ dᵀ quadratic d. ADMM runs in rounds of several
    steps, and gives up after `_MAX_ROUNDS` rounds.

    **Arguments:**
    - `pieces`: the model's convex function g, residual, jacobian and slope.
    - `project`, `lmo`: the projection onto the set, and the set's linear minimization oracle.
    - `average`: for a Cartesian product of sets, the map that averages a vector's entries within each of these sets.
      It lets ADMM choose a separate penalty for each set.
    - `copies`: the state of ADMM for an earlier model nearby, as a warm start, or None.

    **Returns:** the best point (`target`), its `decrease` of the model, an upper bound on the largest possible decrease
    (`gap`), and ADMM's state. The bound is infinite if the set is unbounded, unless the quadratic is positive definite.
    """
    admm = _ADMM(pieces, quadratic, x, project, lmo, average)

    def run_round(carry: tuple[ModelMinimum, Array]) -> tuple[ModelMinimum, Array]:
        """Run one round of ADMM, and keep the best point and the tightest bound so far."""
        best, rounds = carry
        new_admm_state = admm.run_round(best.admm_state)
        feasible_point = new_admm_state.w  # ADMM's copy of the point, which lies in the set
        decrease = admm.value_at_x - admm.model_value(feasible_point)
        max_possible_decrease = admm.value_at_x - admm.lower_bound(new_admm_state)
        is_better = decrease > best.decrease
        best = ModelMinimum(
            target=jnp.where(is_better, feasible_point, best.target),
            decrease=jnp.where(is_better, decrease, best.decrease),
            gap=jnp.minimum(best.gap, max_possible_decrease),
            admm_state=new_admm_state,
        )
        return best, rounds + 1

    def should_continue(carry: tuple[ModelMinimum, Array]) -> Array:
        best, rounds = carry
        rounding_allowance = 4 * jnp.finfo(x.dtype).eps * jnp.abs(admm.value_at_x)

        # Go on until the decrease reaches the required fraction of `gap`, the bound on the largest possible decrease.
        may_gain_much_more = _REQUIRED_FRACTION * best.gap > best.decrease + rounding_allowance
        return may_gain_much_more & (rounds < _MAX_ROUNDS)

    # The first candidate is x itself, with no decrease and no bound yet.
    if copies is None:
        copies = admm.initial_state()
    zero = jnp.zeros((), x.dtype)
    initial = ModelMinimum(target=x, decrease=zero, gap=zero + jnp.inf, admm_state=copies)
    best, _ = jax.lax.while_loop(should_continue, run_round, (initial, jnp.int32(0)))

    # Rounding must not leave the bound below the decrease that was reached.
    return best._replace(gap=jnp.maximum(best.gap, best.decrease))


class _ADMM:
    """ADMM for the model g(r + Kd) + ⟨c, d⟩ + ½ dᵀBd of a step d from x, where x + d must lie in a set."""

    def __init__(
        self,
        pieces: Pieces,
        quadratic: Float[Array, "n n"] | None,
        x: Float[Array, " n"],
        project: VectorMap,
        lmo: VectorMap,
        average: VectorMap,
    ):
        """Store the model g(r + Kd) + ⟨c, d⟩ + ½ dᵀBd of a step d from x, and choose ADMM's two penalties.

        ADMM splits off a copy z of g's argument and a copy w of the point x + d, which stays in the set.

        **Arguments:**
        - `pieces`: the convex function g, and the arrays r, K and c.
        - `quadratic`: the matrix B, or None for 0.
        - `project`, `lmo`: the projection onto the set, and the set's linear minimization oracle.
        - `average`: a map that replaces entries by means. If the set is a Cartesian product, each factor has its own
          mean. For two factors of two coordinates each, it maps (1, 3, 10, 20) to (2, 2, 15, 15).
        """
        self.r = pieces.residual
        self.K = pieces.jacobian
        self.c = pieces.slope
        self.g = pieces.value
        self.prox = pieces.prox  # the proximal map of g
        self.has_quadratic = quadratic is not None
        self.B = jnp.zeros((x.size, x.size), x.dtype) if quadratic is None else quadratic
        self.x = x
        self.project = project
        self.lmo = lmo
        self.average = average
        self.value_at_x = self.g(self.r)

        # The penalty on z is g(r) / ‖r‖², so that penalty · ‖z‖² has the same size as g at z = r.
        self.z_penalty = jnp.ones((), x.dtype)
        if self.r.size > 0:
            squared_norm = jnp.maximum(jnp.sum(self.r**2), jnp.finfo(x.dtype).tiny)
            self.z_penalty = jnp.where(self.value_at_x > 0, self.value_at_x / squared_norm, 1)

        # The penalty on w matches the curvature that the other terms have in each coordinate. It is averaged over each
        # factor of the set, so that the update of w remains a Euclidean projection.
        curvatures = average(self.z_penalty * jnp.sum(self.K**2, axis=0) + jnp.diag(self.B))
        self.w_penalty = jnp.where(curvatures > 0, curvatures, 1)

    def initial_state(self) -> Copies:
        """Begin at the step 0, without multipliers."""
        return Copies(
            z=self.r,
            w=self.x,
            p=jnp.zeros_like(self.r),
            q=jnp.zeros_like(self.x),
            common_factor=jnp.ones((), self.x.dtype),
            factor_by_entry=jnp.ones_like(self.x),
        )

    def model_value(self, y: Array) -> Scalar:
        """Evaluate the model at the point y."""
        d = y - self.x
        return self.g(self.r + self.K @ d) + self.c @ d + d @ self.B @ d / 2

    def lower_bound(self, state: Copies) -> Scalar:
        """Bound the minimum of the model g(r + Kd) + ⟨c, d⟩ + ½ dᵀBd over the set from below, by weak duality.

        The state's multiplier p is a subgradient of g, and g is positively homogeneous. So the model is at least

            ⟨p, r⟩ + ⟨c + Kᵀp, d⟩ + ½ dᵀBd.

        The last two terms are bounded in two ways, and the better bound is used.
        """
        subgradient = state.p
        feasible_point = state.w
        normal = state.q  # the outward normal of the set at the feasible point
        d0 = feasible_point - self.x
        linear_term = self.c + subgradient @ self.K

        # First bound: the convex quadratic lies above its tangent at d0, which is ⟨gradient, d⟩ − ½ d0ᵀB d0.
        # The linear minimization oracle minimizes that tangent over the set.
        gradient = linear_term + self.B @ d0
        bounds = [jnp.vdot(gradient, self.lmo(gradient) - self.x) - d0 @ self.B @ d0 / 2]

        # Second bound: on the set, ⟨normal, d − d0⟩ ≤ 0. Add this term and minimize over all d. The minimum is
        # −⟨normal, d0⟩ − ½ sᵀB⁻¹s with the slope s = linear_term + normal. It is NaN for a singular B.
        if self.has_quadratic:
            slope = linear_term + normal
            bounds.append(-jnp.vdot(normal, d0) - slope @ cho_solve(cho_factor(self.B), slope) / 2)

        bound_values = jnp.stack(bounds)
        return subgradient @ self.r + jnp.max(jnp.where(jnp.isnan(bound_values), -jnp.inf, bound_values))

    def run_round(self, state: Copies) -> Copies:
        """Take a round of ADMM steps with fixed penalties, and then adapt the penalties.

        The model is a function of the step d from the point x:

            g(r + Kd) + ⟨c, d⟩ + ½ dᵀBd,    for a convex function g.

        ADMM keeps two copies, and drives each toward its original with a multiplier and a penalty:

            copy    original    multiplier    penalty
            z       r + Kd      p             σ
            w       x + d       q             τ (one for each entry)

        The copy w always lies in the set. `state` holds the copies, the multipliers, and two factors on the penalties.
        """
        sigma = state.common_factor * self.z_penalty
        tau = state.common_factor * self.w_penalty * state.factor_by_entry
        hessian = self.B + sigma * self.K.T @ self.K + jnp.diag(tau)
        inverse = cho_solve(cho_factor(hessian), jnp.eye(self.x.size, dtype=self.x.dtype))

        def step(_index: Array, last_two: tuple[Copies, Copies]) -> tuple[Copies, Copies]:
            """Update the step d, then the copies z of g's argument and w of the point, and their multipliers."""
            old, _older = last_two

            # Minimize the augmented Lagrangian, a quadratic in d. Its gradient at d = 0 is c, plus a multiplier term
            # and a penalty term for each copy. For z these are `z_term`, and for w they are q and `w_penalty_term`.
            z_term = (old.p + sigma * (self.r - old.z)) @ self.K
            w_penalty_term = tau * (self.x - old.w)
            gradient = self.c + z_term + old.q + w_penalty_term
            d = -inverse @ gradient

            # Update the copy z of g's argument by g's proximal map, and then its multiplier.
            argument = self.r + self.K @ d
            z = self.prox(argument + old.p / sigma, 1 / sigma)
            p = old.p + sigma * (argument - z)

            # Update the copy w of the point by a projection, and then its multiplier.
            unprojected = self.x + d + old.q / tau
            w = self.project(unprojected)
            q = tau * (unprojected - w)
            return state._replace(z=z, w=w, p=p, q=q), old

        # The loop carries the last two states, whose difference gives the residuals for adapting the penalties.
        new, old = jax.lax.fori_loop(0, _STEPS_PER_ROUND, step, (state, state))
        new_common_factor = _balance_scale(state.common_factor, new, old, sigma, tau)
        new_factor_by_entry = self._relax_inactive_penalties(state, new)
        return new._replace(common_factor=new_common_factor, factor_by_entry=new_factor_by_entry)

    def _relax_inactive_penalties(self, before: Copies, after: Copies) -> Array:
        """Cut the penalty tenfold on each factor of the set that is inactive, where it only slows the steps."""
        is_active = self.average(jnp.abs(after.q)) > 0
        min_hold = 100 * jnp.finfo(self.x.dtype).eps  # keeps the linear system regular
        return jnp.where(is_active, 1, jnp.maximum(before.factor_by_entry / 10, min_hold))


def _balance_scale(scale: Scalar, new: Copies, old: Copies, sigma: Scalar, tau: Array) -> Scalar:
    """Adapt the scale of ADMM's penalties σ and τ, so that the primal and the dual residual stay of one size."""
    tiny = jnp.finfo(new.w.dtype).tiny
    primal = jnp.sum((new.p - old.p) ** 2) / sigma + jnp.sum((new.q - old.q) ** 2 / tau)
    dual = sigma * jnp.sum((new.z - old.z) ** 2) + jnp.sum(tau * (new.w - old.w) ** 2)
    ratio = jnp.sqrt((primal + tiny) / (dual + tiny))

    is_unbalanced = (ratio > _MAX_IMBALANCE) | (ratio < 1 / _MAX_IMBALANCE)
    factor = jnp.where(is_unbalanced, jnp.sqrt(jnp.clip(ratio, 0.1, 10)), 1)  # at most √10 in a round
    return jnp.clip(scale * factor, _MIN_SCALE, _MAX_SCALE)
