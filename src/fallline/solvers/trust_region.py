"""The default solver: Newton's method within a trust region. It uses negative curvature, and so leaves saddles.

Solves min f(x), for f twice differentiable, within bounds if there are any. Around each point it minimizes a quadratic
model exactly, within a ball in which the model is trusted:

    s_t = argmin { gᵀs + ½ sᵀHs : ‖D s‖ ≤ Δ_t },        x_{t+1} = x_t + s_t  if f falls by at least η · model's decrease

| symbol | here                                                                                              |
|--------|---------------------------------------------------------------------------------------------------|
| H      | the Hessian; for a sum of squares JᵀJ, and the Hessian once JᵀJ promises no more (Levenberg, Marquardt) |
| D      | `scale`: the units of the coordinates, √|Hᵢᵢ| or the norms of the columns of J                     |
| Δ      | `radius`                                                                                          |

For a sum of squares the step is bent by its second-order correction where that is small (geodesic acceleration).

With more than 200 coordinates the model is minimized by conjugate gradients, which need only products with the Hessian,
and D is 1. They do not notice saddles where the gradient is small: there Lanczos' method looks for a way out.

Source: J. J. Moré and D. C. Sorensen, *Computing a Trust Region Step*, SIAM J. Sci. Stat. Comput. 4 (1983); J. J. Moré,
*The Levenberg–Marquardt Algorithm: Implementation and Theory*, 1978, for the scaling; M. K. Transtrum and J. P. Sethna,
*Improvements to the Levenberg–Marquardt Algorithm for Nonlinear Least-Squares Minimization*, 2012 (arXiv 1201.5885);
T. Steihaug, *The Conjugate Gradient Method and Trust Regions in Large Scale Optimization*, SIAM J. Numer. Anal. 20
(1983).

Guarantee: every limit point is second-order stationary if the Hessian is continuous and the level set of the start is
bounded.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, ClassVar, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, PyTree

from ..core import trees
from ..core.calls import Calls
from ..core.chunk import choose
from ..core.problem import Problem
from ..core.solver import Solver, State
from ..core.squares import LeastSquares
from ..core.stopping import StoppingRule
from ..parts.linalg import leading_eigenvector
from ..parts.trust_region import boundary_step, decrease_of, next_radius, truncated_step

__all__ = ["TrustRegion", "trust_region"]

MOST_EXACT = 200  # coordinates up to which the Hessian is computed and factorized
_ACCEPTED = 1e-4  # η
_MOST_PRODUCTS = 500  # for one step
_CURVATURE_STEPS = 48  # of Lanczos' method, for a way out of a saddle
_LENGTHS = 24  # that are tried along it
_BLOCK = 64  # products that are computed at once
_SHARES = 12  # halvings of a step that meets a bound
_MOST_BEND = 0.75  # the largest ratio of twice the second-order correction to the step


class Model(eqx.Module):
    """The quadratic model at a point, in the coordinates Vᵀ D s, in which its Hessian is diagonal."""

    scale: Float[Array, " n"]
    eigenvalues: Float[Array, " n"]
    vectors: Float[Array, "n n"]
    slopes: Float[Array, " n"]
    flat: Float[Array, ""]  # eigenvalues up to this are rounding errors
    noise: Float[Array, ""]  # and along those directions, slopes up to this

    def gain(self, slopes: Array) -> Array:
        """By how much Newton's step would lower the model if the gradient had these slopes."""
        slopes = _without_noise(slopes, self.eigenvalues, self.flat, self.noise)
        return 0.5 * jnp.sum(slopes**2 / jnp.maximum(jnp.abs(self.eigenvalues), self.flat))


def _without_noise(slopes: Array, eigenvalues: Array, flat: Array, noise: Array) -> Array:
    """The slopes, 0 where the objective is constant up to rounding errors: a step there would be huge and random."""
    return jnp.where((jnp.abs(eigenvalues) <= flat) & (jnp.abs(slopes) <= noise), 0, slopes)


class Trial(NamedTuple):
    """A step from the point, and what the model says about it."""

    change: Float[Array, " n"]
    length: Float[Array, ""]  # in the coordinates in which the radius is measured
    slope: Float[Array, ""]  # the derivative along the whole step
    promised: Float[Array, ""]  # the decrease of the model
    unbounded: Float[Array, ""]  # the same for the step before it met the bounds
    on_boundary: Bool[Array, ""]
    is_convex: Bool[Array, ""]
    gain: Float[Array, ""]  # the decrease that Newton's step promises
    gain_for: Callable[[Array], Array]  # the same for another gradient


class TrustRegionState(State):
    """`gradient` is a flat vector. `model` belongs to `x` unless the point `is_new`; then the next step computes it.

    With many coordinates there is no model. `first_value` and `first_gradient`, a norm, show what is small.
    """

    model: Model | None
    radius: Float[Array, ""]
    is_new: Bool[Array, ""]
    first_value: Float[Array, ""]
    first_gradient: Float[Array, ""]


class TrustRegion(Solver):
    """See the module's docstring. The bounds are flat vectors, infinite where there is none, or both None.

    `leaves_saddles`: whether, with many coordinates, the solver itself looks for negative curvature where it ends.
    """

    needs: ClassVar[frozenset[str]] = frozenset({"gradient", "hvp"})
    takes_few_steps: ClassVar[bool] = True

    lower: Any = None
    upper: Any = None
    leaves_saddles: bool = eqx.field(static=True, default=True)

    def stopping(self) -> StoppingRule | None:
        return None  # it ends by `done`

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> TrustRegionState:
        flat = trees.flatten(x)
        value, gradient = _first_order(problem, x, flat)
        zero, nothing, model = jnp.zeros((), flat.dtype), jnp.zeros_like(flat), None
        if flat.size <= MOST_EXACT:
            model = Model(nothing, nothing, jnp.zeros((flat.size, flat.size), flat.dtype), nothing, zero, zero)
        calls = Calls(gradient=1, **({"tangent": 0} if isinstance(problem, LeastSquares) else {}))
        norm = self._slope(flat, gradient)
        state = TrustRegionState(x, calls, model, zero, jnp.bool_(True), value, norm, value=value, gradient=gradient)
        return dataclasses.replace(state, gradient_norm=norm, done=jnp.bool_(False))

    def step(self, problem: Problem, state: TrustRegionState, *, key: Array | None) -> TrustRegionState:
        flat, eps = trees.flatten(state.x), jnp.finfo(state.value.dtype).eps
        propose = self._truncated if state.model is None else self._exact
        model, radius, trial, calls = propose(problem, state, flat)
        # A sum that began at f₀ and comes to f is exact to eps |f|, and below eps² f₀ nothing is left of it.
        size = jnp.maximum(jnp.abs(state.value), eps**2 * jnp.abs(state.first_value))
        rounding = 10 * eps * size
        point = self._at_bounds(flat, flat + trial.change)
        still = jnp.all(point == flat)
        exhausted = ~(trial.unbounded > rounding) | still  # also where the model is not finite
        value, gradient = _first_order(problem, trees.unflatten(point, state.x), flat)

        # Where the promised decrease is within the rounding errors of the value, the gradient decides.
        ratio = jnp.where(exhausted, 1, (state.value - value) / trial.promised)
        slopes = self._free_part(point, gradient)
        finer = (value <= state.value + rounding) & (trial.gain_for(slopes) < 0.25 * trial.gain)
        better = jnp.where(exhausted, finer, (ratio > _ACCEPTED) & (trial.promised > 0))
        accepted = better & ~still & jnp.isfinite(value) & jnp.all(jnp.isfinite(slopes))
        radius = next_radius(
            radius, trial.length, trial.on_boundary, jnp.where(accepted, ratio, -1), trial.slope, value - state.value
        )
        arrived = (trial.gain <= eps * size) & trial.is_convex
        done = arrived | (exhausted & ~accepted)
        flat, value, gradient = choose(accepted, (point, value, gradient), (flat, state.value, state.gradient))
        if state.model is None and self.leaves_saddles:
            calls = calls + Calls(gradient=done, value=done * 2 * _LENGTHS, hvp=done * 2 * _CURVATURE_STEPS)
            stay = (jnp.bool_(False), flat, value, gradient)
            found = jax.lax.cond(done, lambda: self._below(problem, state.x, flat, value, gradient), lambda: stay)
            moved, flat, value, gradient = found
            accepted, done = accepted | moved, done & ~moved
        return TrustRegionState(
            trees.unflatten(flat, state.x),
            state.calls + calls + Calls(gradient=1),
            model,
            radius,
            accepted,
            state.first_value,
            state.first_gradient,
            value=value,
            gradient=gradient,
            gradient_norm=self._slope(flat, gradient),
            done=done,
        )

    def _slope(self, flat: Array, gradient: Array) -> Array:
        """The norm of the gradient in the coordinates that can move."""
        return jnp.linalg.norm(self._free_part(flat, gradient))

    # ---- few coordinates: the exact minimum of the model -------------------------------------------

    def _exact(self, problem: Problem, state: TrustRegionState, flat: Array) -> tuple[Model, Array, Trial, Calls]:
        model, calls = self._model(problem, state, flat)
        radius = jnp.where(state.radius > 0, state.radius, _first_radius(problem, model, flat, state.value))
        move, shift = boundary_step(model.eigenvalues, model.slopes, radius, model.flat)
        promised = unbounded = decrease_of(move, model.eigenvalues, model.slopes)
        change = model.vectors @ move / model.scale
        if isinstance(problem, LeastSquares):
            change = change + _bend(problem, state.x, change, model, shift)
            calls = calls + Calls(hvp=1)
        if self.lower is not None:
            change = jnp.where(self._free(flat, state.gradient), change, 0)  # rounding errors would leave the bound
            change, move = self._within(flat, change, model, radius)
            promised = decrease_of(move, model.eigenvalues, model.slopes)
        length, slope = jnp.linalg.norm(move), jnp.sum(move * model.slopes)
        is_convex, gain = model.eigenvalues[0] >= -model.flat, model.gain(model.slopes)

        def gain_for(gradient: Array) -> Array:
            return model.gain(model.vectors.T @ (gradient / model.scale))

        trial = Trial(change, length, slope, promised, unbounded, shift > 0, is_convex, gain, gain_for)
        return model, radius, trial, calls

    def _model(self, problem: Problem, state: TrustRegionState, flat: Array) -> tuple[Model, Calls]:
        """The model at the point, and the oracle calls that it took."""
        n, free, model = flat.size, self._free(flat, state.gradient), state.model
        assert model is not None
        newton = functools.partial(_newton_model, problem, state.x, flat, state.gradient, free)
        asked = jnp.where(state.is_new, n, 0)
        if not isinstance(problem, LeastSquares):
            return jax.lax.cond(state.is_new, newton, lambda: model), Calls(hvp=asked)

        def gauss_newton() -> tuple[Model, Array]:
            """JᵀJ; once that promises hardly any decrease, the whole Hessian shows whether this is a minimum."""
            found = _gauss_newton_model(problem, state.x, free, model.scale)
            exact = found.gain(found.slopes) <= jnp.sqrt(jnp.finfo(flat.dtype).eps) * state.value
            return jax.lax.cond(exact, lambda: newton(found.scale), lambda: found), exact

        found, exact = jax.lax.cond(state.is_new, gauss_newton, lambda: (model, jnp.bool_(False)))
        return found, Calls(tangent=asked, hvp=n * exact)

    # ---- many coordinates: products with the Hessian -----------------------------------------------

    def _truncated(self, problem: Problem, state: TrustRegionState, flat: Array) -> tuple[None, Array, Trial, Calls]:
        free = self._free(flat, state.gradient)
        product, gradient = self._product(problem, state.x, free), self._free_part(flat, state.gradient)
        size = jnp.linalg.norm(gradient)
        radius = jnp.where(state.radius > 0, state.radius, size)
        tolerance = jnp.minimum(0.1, jnp.sqrt(size / state.first_gradient))
        change, promised, on_boundary, asked = truncated_step(product, gradient, radius, tolerance, _MOST_PRODUCTS)
        unbounded = promised
        if self.lower is not None and self.upper is not None:
            change = jnp.clip(flat + change, self.lower, self.upper) - flat
            promised = -jnp.vdot(change, gradient + product(change) / 2)
            asked = asked + 1
        length, slope = jnp.linalg.norm(change), jnp.vdot(change, gradient)

        def gain_for(other: Array) -> Array:
            return unbounded * jnp.vdot(other, other) / jnp.maximum(size**2, jnp.finfo(size.dtype).tiny)

        trial = Trial(change, length, slope, promised, unbounded, on_boundary, ~on_boundary, unbounded, gain_for)
        return None, radius, trial, Calls(hvp=asked)

    def _product(self, problem: Problem, x: PyTree, free: Any) -> Callable[[Array], Array]:
        """The product of the Hessian with a flat vector, in the coordinates that can move."""
        hessian = problem.hessian(x)
        return lambda v: free * trees.flatten(hessian(trees.unflatten(free * v, x)))

    def _below(
        self, problem: Problem, like: PyTree, flat: Array, value: Array, gradient: Array
    ) -> tuple[Array, Array, Array, Array]:
        """A lower point along the most negative curvature: whether there is one, the point, its value and gradient."""
        product = self._product(problem, trees.unflatten(flat, like), self._free(flat, gradient))
        start = jax.random.normal(jax.random.key(0), flat.shape, flat.dtype)
        start = start / jnp.linalg.norm(start)
        _, direction = leading_eigenvector(lambda v: -product(v), start, _CURVATURE_STEPS)
        direction = direction + 1e-3 * self._free(flat, gradient) * start  # opens the other ways out of the saddle too
        lengths = jnp.maximum(jnp.linalg.norm(flat), 1) * 2.0 ** -jnp.arange(_LENGTHS, dtype=flat.dtype)

        def at(length: Array) -> Array:
            point = flat + length * direction
            return point if self.lower is None else jnp.clip(point, self.lower, self.upper)

        lengths = jnp.concatenate([lengths, -lengths])
        values = jax.lax.map(lambda length: problem.value(trees.unflatten(at(length), like)), lengths)
        best = jnp.nanargmin(values)
        there = at(lengths[best])
        after, slopes = _first_order(problem, trees.unflatten(there, like), flat)
        rounding = 100 * jnp.finfo(flat.dtype).eps * jnp.abs(value)
        moved = (after < value - rounding) & jnp.all(jnp.isfinite(slopes))
        return (moved, *choose(moved, (there, after, slopes), (flat, value, gradient)))

    # ---- bounds ------------------------------------------------------------------------------------

    def _free(self, flat: Array, gradient: Array) -> Any:
        """Which coordinates can move: those whose bound the objective does not push against."""
        if self.lower is None or self.upper is None:
            return True
        held = ((flat <= self.lower) & (gradient > 0)) | ((flat >= self.upper) & (gradient < 0))
        return ~held & (self.lower < self.upper)

    def _free_part(self, flat: Array, gradient: Array) -> Array:
        """The gradient, with 0 for coordinates that cannot move, where it may be infinite."""
        return jnp.where(self._free(flat, gradient), gradient, 0)

    def _at_bounds(self, flat: Array, point: Array) -> Array:
        """The point, with coordinates that rounding has put beside their bound moved to it."""
        if self.lower is None or self.upper is None:
            return point
        close = 4 * jnp.finfo(flat.dtype).eps * jnp.maximum(jnp.abs(flat), jnp.abs(point))
        point = jnp.where(jnp.abs(point - self.lower) <= close, self.lower, point)
        return jnp.where(jnp.abs(point - self.upper) <= close, self.upper, point)

    def _within(self, flat: Array, change: Array, model: Model, radius: Array) -> tuple[Array, Array]:
        """The step kept within the bounds, and the same in the coordinates of the model.

        Each coordinate stops at its bound: on the way along the whole step, or along the gradient, which always leads
        down. What promises most is taken.
        """
        slope = -(model.vectors @ model.slopes) / model.scale
        slope = slope * radius / jnp.maximum(jnp.linalg.norm(model.slopes), jnp.finfo(flat.dtype).tiny)
        shares = 2.0 ** -jnp.arange(_SHARES, dtype=flat.dtype)[:, None]
        changes = jnp.clip(flat + jnp.concatenate([shares * change, shares * slope]), self.lower, self.upper) - flat
        moves = (model.scale * changes) @ model.vectors
        best = jnp.argmax(jax.vmap(lambda move: decrease_of(move, model.eigenvalues, model.slopes))(moves))
        return changes[best], moves[best]


def _first_radius(problem: Problem, model: Model, flat: Array, value: Array) -> Array:
    """The size of the start for least squares (Moré), else that of a gradient step; at least so much that the value
    changes by more than rounding errors.
    """
    size, slope = jnp.linalg.norm(model.scale * flat), jnp.linalg.norm(model.slopes)
    radius = jnp.where(size > 0, size, slope) if isinstance(problem, LeastSquares) else slope
    least = 1e3 * jnp.finfo(flat.dtype).eps * jnp.abs(value) / jnp.where(slope > 0, slope, jnp.inf)
    return jnp.where(radius > 0, jnp.maximum(radius, least), 1)


def _first_order(problem: Problem, x: PyTree, like: Array) -> tuple[Array, Array]:
    """Value and flat gradient, in the dtype of the flat point."""
    value, gradient = problem.value_and_gradient(x)
    return value.astype(like.dtype), trees.flatten(gradient).astype(like.dtype)


# ---- the quadratic model -----------------------------------------------------------------------------


def _newton_model(
    problem: Problem, x: PyTree, flat: Array, gradient: Array, free: Any, scale: Array | None = None
) -> Model:
    """The second-order Taylor polynomial."""
    eps, n = jnp.finfo(flat.dtype).eps, flat.size
    hessian = problem.hessian(x)
    rows = _rows(lambda v: trees.flatten(hessian(trees.unflatten(v, x))), jnp.eye(n, dtype=flat.dtype))
    if free is not True:  # at a bound, the derivatives of a coordinate that cannot move may be infinite
        rows, gradient = jnp.where(jnp.outer(free, free), rows, 0), jnp.where(free, gradient, 0)
    if scale is None:
        # A coordinate without curvature is expected to move by its own size at most.
        curvature = jnp.maximum(jnp.abs(jnp.diagonal(rows)), jnp.abs(gradient) / jnp.maximum(jnp.abs(flat), 1))
        scale = jnp.sqrt(jnp.maximum(curvature, eps**2 * jnp.max(curvature)))
        scale = jnp.where(scale > 0, scale, 1)
    if free is not True:  # it is on its own, with slope 0
        rows = rows + jnp.diag(jnp.where(free, 0, scale**2))
    scaled = rows / jnp.outer(scale, scale)
    eigenvalues, vectors = jnp.linalg.eigh((scaled + scaled.T) / 2)
    largest = jnp.max(jnp.abs(eigenvalues))
    flat_below = jnp.maximum(n * eps * largest, jnp.finfo(flat.dtype).tiny / eps)
    slopes, noise = vectors.T @ (gradient / scale), n * eps * largest * jnp.linalg.norm(scale * flat)
    return Model(scale, eigenvalues, vectors, _without_noise(slopes, eigenvalues, flat_below, noise), flat_below, noise)


def _gauss_newton_model(problem: LeastSquares, x: PyTree, free: Any, before: Array) -> Model:
    """½‖r + J s‖², from a singular value decomposition: the matrix JᵀJ would have half of the digits only."""
    eps, n = jnp.finfo(before.dtype).eps, before.size
    r, derivative = jax.linearize(lambda x: problem.residuals(x).astype(before.dtype), x)
    a, b = problem.weights(r)
    columns = _rows(lambda v: a * derivative(trees.unflatten(v, x)), jnp.eye(n, dtype=before.dtype))
    # The scale never falls, so that a coordinate that had an effect is not moved far where it has none.
    scale = jnp.maximum(before, jnp.linalg.norm(columns, axis=1))
    scale = jnp.where(scale > 0, scale, 1)
    columns = columns if free is True else jnp.where(free[:, None], columns, 0)
    system = jnp.concatenate([columns / scale[:, None], (b * r)[None]]).T
    system = jnp.pad(system, ((0, max(0, n + 1 - r.size)), (0, 0)))
    triangle = jnp.linalg.qr(system, mode="r")
    left, singular, right = jnp.linalg.svd(triangle[:n, :n])
    slopes = singular * (left.T @ triangle[:n, n])
    flat_below = jnp.maximum((n * eps * singular[0]) ** 2, jnp.finfo(before.dtype).tiny / eps)
    noise = n * eps * singular[0] * jnp.linalg.norm(b * r)
    slopes = _without_noise(slopes, singular**2, flat_below, noise)
    return Model(scale, singular[::-1] ** 2, right[::-1].T, slopes[::-1], flat_below, noise)


def _rows(product: Callable[[Array], Array], basis: Array) -> Array:
    """The products of many vectors, in blocks that bound the memory."""
    n = len(basis)
    if n <= _BLOCK:
        return jax.vmap(product)(basis)
    block = next(k for k in range(_BLOCK, 0, -1) if n % k == 0)  # a smaller last block would be compiled separately
    return jax.lax.map(product, basis, batch_size=block)


def _bend(problem: LeastSquares, x: PyTree, change: Array, model: Model, shift: Array) -> Array:
    """Half of the second-order correction of a step, or 0 where it is not small."""
    v = trees.unflatten(change, x)

    def slope(x: PyTree) -> Array:
        return jax.jvp(problem.residuals, (x,), (v,))[1]

    (r, pull), second = jax.vjp(problem.residuals, x), jax.jvp(slope, (x,), (v,))[1]
    a, _ = problem.weights(r)
    force = model.vectors.T @ (trees.flatten(pull(a**2 * second)[0]) / model.scale)
    bend = -model.vectors @ (force / (model.eigenvalues + jnp.maximum(shift, model.flat)))
    ratio = 2 * jnp.linalg.norm(bend) / jnp.linalg.norm(model.scale * change)
    return jnp.where(ratio <= _MOST_BEND, 0.5 * bend / model.scale, 0)


def trust_region() -> TrustRegion:
    """The solver that `minimize` uses by default: Newton's method within a trust region.

    It needs no settings, leaves strict saddles, and ends where Newton's step changes the value by rounding errors only.
    """
    return TrustRegion()
