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

from .._deprecated import serve_old_names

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
    multipliers. `scale` multiplies all penalties. `hold` is a further factor of the penalty on each entry of `w`, which
    falls where the set's constraint is not active.
    """

    z: Float[Array, " m"]
    w: Float[Array, " n"]
    p: Float[Array, " m"]
    q: Float[Array, " n"]
    scale: Float[Array, ""]
    hold: Float[Array, " n"]


class ModelMinimum(NamedTuple):
    """The best point so far, the model's `decrease` from x to it, and an upper bound `gap` on any such decrease."""

    target: Float[Array, " n"]
    decrease: Float[Array, ""]
    gap: Float[Array, ""]
    copies: Copies


def minimize_model_by_admm(
    pieces: Pieces,
    quadratic: Float[Array, "n n"] | None,
    x: Float[Array, " n"],
    project: VectorMap,
    lmo: VectorMap,
    average: VectorMap,
    copies: Copies | None = None,
) -> ModelMinimum:
    """Minimize a convex model around `x` over a set, until half of the possible decrease is reached or for 1000 steps.

    For a step d, the model is g(residual + jacobian d) + ⟨slope, d⟩ as given by `pieces`, plus ½ dᵀ quadratic d.

    The set may be a Cartesian product. It is given by its projection and its linear minimization oracle `lmo`.
    `average` replaces the entries of a vector by their mean over each factor of the product, so that the factors may
    have different units. `copies` is the state of ADMM for an earlier model nearby, which serves as a warm start.

    The result's `gap` bounds the possible decrease. It is infinite if the set is unbounded, unless the quadratic is
    positive definite.
    """
    admm = _ADMM(pieces, quadratic, x, project, lmo, average)

    def run_round(carry: tuple[ModelMinimum, Array]) -> tuple[ModelMinimum, Array]:
        """Run one round of ADMM, and keep the best point and the tightest bound so far."""
        best, rounds = carry
        copies = admm.run_round(best.copies)
        decrease = admm.value_at_x - admm.model_value(copies.w)
        is_better = decrease > best.decrease
        best = ModelMinimum(
            target=jnp.where(is_better, copies.w, best.target),
            decrease=jnp.where(is_better, decrease, best.decrease),
            gap=jnp.minimum(best.gap, admm.value_at_x - admm.lower_bound(copies)),
            copies=copies,
        )
        return best, rounds + 1

    def should_continue(carry: tuple[ModelMinimum, Array]) -> Array:
        best, rounds = carry
        rounding = 4 * jnp.finfo(x.dtype).eps * jnp.abs(admm.value_at_x)
        is_insufficient = _REQUIRED_FRACTION * best.gap > best.decrease + rounding
        return is_insufficient & (rounds < _MAX_ROUNDS)

    # The first candidate is x itself, with no decrease and no bound yet.
    if copies is None:
        copies = admm.initial_state()
    zero = jnp.zeros((), x.dtype)
    initial = ModelMinimum(target=x, decrease=zero, gap=zero + jnp.inf, copies=copies)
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

        ADMM splits off a copy z of g's argument and a copy w of the point x + d, which stays in the set. The set is
        given by its projection and its linear minimization oracle `lmo`. If it is a product of sets, `average` replaces
        the entries of a vector by their mean over each factor.
        """
        self.r, self.K, self.c, self.g, self.prox = pieces
        self.has_quadratic = quadratic is not None
        self.B = jnp.zeros((x.size, x.size), x.dtype) if quadratic is None else quadratic
        self.x = x
        self.project = project
        self.lmo = lmo
        self.average = average
        self.value_at_x = self.g(self.r)

        # The penalty on the copy of g's argument is the curvature of a parabola through (0, 0) and (r, g(r)).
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
            scale=jnp.ones((), self.x.dtype),
            hold=jnp.ones_like(self.x),
        )

    def model_value(self, y: Array) -> Scalar:
        """Evaluate the model at the point y."""
        d = y - self.x
        return self.g(self.r + self.K @ d) + self.c @ d + d @ self.B @ d / 2

    def lower_bound(self, state: Copies) -> Scalar:
        """Bound the minimum of the model g(r + Kd) + ⟨c, d⟩ + ½ dᵀBd over the set from below, by weak duality.

        The state's multiplier p is a subgradient of g, and g is positively homogeneous. So the model is at least

            ⟨p, r⟩ + ⟨c + Kᵀp, d⟩ + ½ dᵀBd.

        This quadratic in d is bounded in two ways, and the better bound is returned. In the state, w is a feasible
        point, and q is normal to the set at w.
        """
        d = state.w - self.x
        linear_term = self.c + state.p @ self.K

        # Replace the quadratic by its tangent at d, and minimize over the set.
        gradient = linear_term + self.B @ d
        bounds = [jnp.vdot(gradient, self.lmo(gradient) - self.x) - d @ self.B @ d / 2]

        # Or replace the set by its tangent half-space, and minimize the quadratic. This is NaN for a singular B.
        if self.has_quadratic:
            lagrangian_slope = linear_term + state.q
            bounds.append(
                -jnp.vdot(state.q, d) - lagrangian_slope @ cho_solve(cho_factor(self.B), lagrangian_slope) / 2
            )

        bound_values = jnp.stack(bounds)
        return state.p @ self.r + jnp.max(jnp.where(jnp.isnan(bound_values), -jnp.inf, bound_values))

    def run_round(self, state: Copies) -> Copies:
        """Take a round of ADMM steps with fixed penalties, and then adapt the penalties.

        The model is g(r + Kd) + ⟨c, d⟩ + ½ dᵀBd in the step d. The copy z of r + Kd has the multiplier p and the
        penalty σ. The copy w of x + d, which lies in the set, has the multiplier q and the penalties τ.
        """
        # `scale` balances the primal and dual residuals. `hold` lowers τ where the set's constraint is not active.
        sigma = state.scale * self.z_penalty
        tau = state.scale * self.w_penalty * state.hold
        hessian = self.B + sigma * self.K.T @ self.K + jnp.diag(tau)
        inverse = cho_solve(cho_factor(hessian), jnp.eye(self.x.size, dtype=self.x.dtype))

        def step(_index: Array, last_two: tuple[Copies, Copies]) -> tuple[Copies, Copies]:
            """Update the step d, then the copies z of g's argument and w of the point, and their multipliers."""
            old, _ = last_two

            # Minimize the augmented Lagrangian, a quadratic in d with this gradient at d = 0.
            gradient = self.c + (old.p + sigma * (self.r - old.z)) @ self.K + old.q + tau * (self.x - old.w)
            d = -inverse @ gradient

            argument = self.r + self.K @ d
            z = self.prox(argument + old.p / sigma, 1 / sigma)
            p = old.p + sigma * (argument - z)

            unprojected = self.x + d + old.q / tau
            w = self.project(unprojected)
            q = tau * (unprojected - w)
            return state._replace(z=z, w=w, p=p, q=q), old

        # The loop carries the last two states, whose difference gives the residuals for adapting the penalties.
        new, old = jax.lax.fori_loop(0, _STEPS_PER_ROUND, step, (state, state))
        return new._replace(
            scale=_balance_scale(state.scale, new, old, sigma, tau), hold=self._relax_inactive_penalties(state, new)
        )

    def _relax_inactive_penalties(self, before: Copies, after: Copies) -> Array:
        """Cut the penalty tenfold on each factor of the set that is inactive, where it only slows the steps."""
        is_active = self.average(jnp.abs(after.q)) > 0
        min_hold = 100 * jnp.finfo(self.x.dtype).eps  # keeps the linear system regular
        return jnp.where(is_active, 1, jnp.maximum(before.hold / 10, min_hold))


def _balance_scale(scale: Scalar, new: Copies, old: Copies, sigma: Scalar, tau: Array) -> Scalar:
    """Adapt the scale of ADMM's penalties σ and τ, so that the primal and the dual residual stay of one size."""
    tiny = jnp.finfo(new.w.dtype).tiny
    primal = jnp.sum((new.p - old.p) ** 2) / sigma + jnp.sum((new.q - old.q) ** 2 / tau)
    dual = sigma * jnp.sum((new.z - old.z) ** 2) + jnp.sum(tau * (new.w - old.w) ** 2)
    ratio = jnp.sqrt((primal + tiny) / (dual + tiny))

    is_unbalanced = (ratio > _MAX_IMBALANCE) | (ratio < 1 / _MAX_IMBALANCE)
    factor = jnp.where(is_unbalanced, jnp.sqrt(jnp.clip(ratio, 0.1, 10)), 1)  # at most √10 in a round
    return jnp.clip(scale * factor, _MIN_SCALE, _MAX_SCALE)


serve_old_names(__name__)
