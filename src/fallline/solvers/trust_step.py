"""One step of the trust-region method, written once for NumPy on the host and for JAX in compiled code.

`trust_region` describes the method. Here points are flat vectors, and an `Oracle` gives the derivatives.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import numpy as np

from ..parts.backends import backend_of
from ..parts.trust_region import boundary_step, decrease_of, next_radius, truncated_step

__all__ = [
    "Box",
    "Iterate",
    "Model",
    "Oracle",
    "Trial",
    "advance",
    "first_radius",
    "newton_scale",
    "spectral_step",
    "truncated",
]

Array = Any  # NumPy's or JAX's

_ACCEPTED = 1e-4  # η
_MOST_PRODUCTS = 500  # for one step
_SHARES = 12  # halvings of a step that meets a bound
_NARROW = 1e-3  # the ratio of the least curvature to the largest below which a valley counts as narrow
_MOST_BEND = 0.75  # the largest ratio of twice the second-order correction to the step


class Oracle(Protocol):
    """A problem of flat points.

    `rounding`: the relative error of its numbers; `is_squares`: whether it is a sum of squares; `is_curved`: whether
    its Hessian may then be asked too.
    """

    rounding: float
    is_squares: bool
    is_curved: bool

    def rounded(self, x: Array) -> Array:
        """The nearest point that the precision can hold."""

    def first_order(self, x: Array, above: Array) -> tuple[Array, Array]:
        """Value and gradient; the gradient may be NaN where the value is `above` this."""
        ...

    def noise(self, x: Array) -> Array:
        """The error of the value beyond its own rounding."""

    def hessian(self, x: Array) -> Array:
        """The dense Hessian."""

    def triangle(self, x: Array) -> Array:
        """R of the QR factorization of the Jacobian with the residuals as a last column, of shape (n, n + 1)."""

    def bend(self, x: Array, change: Array) -> Array:
        """Jᵀ times the second derivative of the residuals along a step."""


class Box(NamedTuple):
    """Flat bounds, infinite where there is none, or both None."""

    lower: Any = None
    upper: Any = None

    def free(self, x: Array, gradient: Array) -> Any:
        """Which coordinates can move: those whose bound the objective does not push against."""
        if self.lower is None:
            return True
        held = ((x <= self.lower) & (gradient > 0)) | ((x >= self.upper) & (gradient < 0))
        return ~held & (self.lower < self.upper)

    def free_part(self, x: Array, gradient: Array) -> Array:
        """The gradient, with 0 for coordinates that cannot move, where it may be infinite."""
        return gradient if self.lower is None else backend_of(x).xp.where(self.free(x, gradient), gradient, 0)

    def snapped(self, x: Array, point: Array, rounding: float) -> Array:
        """The point after a step from `x`, with coordinates that rounding has put beside their bound moved to it."""
        if self.lower is None:
            return point
        xp = backend_of(x).xp
        close = 4 * rounding * xp.maximum(xp.abs(x), xp.abs(point))
        point = xp.where(point - self.lower <= close, self.lower, point)
        return xp.where(self.upper - point <= close, self.upper, point)

    def within(self, x: Array, directions: list[Array], decrease: Callable[[Array], Array]) -> Array:
        """The step kept within the bounds; `decrease` gives what the model promises for each row of steps.

        Each coordinate stops at its bound: on the way along one of the directions, among which the gradient always
        leads down. What promises most is taken.
        """
        xp = backend_of(x).xp
        shares = 2.0 ** -xp.arange(_SHARES, dtype=x.dtype)[:, None]
        changes = (
            xp.clip(x + xp.concatenate([shares * direction for direction in directions]), self.lower, self.upper) - x
        )
        return changes[xp.argmax(decrease(changes))]


class Iterate(NamedTuple):
    """`model` belongs to `x` unless the point `is_new`. `first_value` and `first_gradient` show what is small."""

    x: Array
    value: Array
    gradient: Array
    model: Any
    radius: Array
    is_new: Array
    first_value: Array
    first_gradient: Array
    done: Array


class Trial(NamedTuple):
    """A step from the point, and what the model says about it."""

    change: Array
    radius: Array
    length: Array  # in the coordinates in which the radius is measured
    slope: Array  # the derivative along the whole step
    promised: Array  # the decrease of the model
    unbounded: Array  # the same for the step before it met the bounds
    on_boundary: Array
    is_convex: Array
    gain: Array  # the decrease that Newton's step promises
    gain_for: Callable[[Array], Array]  # the same for another gradient


def advance(oracle: Oracle, box: Box, now: Iterate, model: Any, trial: Trial) -> Iterate:
    """Try a step: accept or reject it, choose the next radius, and see whether the run is done."""
    (xp, select, _, _), eps = backend_of(now.x), oracle.rounding
    # A sum that began at f₀ and comes to f is exact to eps |f|, and below eps² f₀ nothing is left of it.
    size = xp.maximum(xp.abs(now.value), eps**2 * xp.abs(now.first_value))
    rounding = 10 * eps * size + oracle.noise(now.x)
    point = box.snapped(now.x, oracle.rounded(now.x + trial.change), eps)
    point = select(xp.isfinite(point).all(), point, now.x)
    still = (point == now.x).all()
    exhausted = ~(trial.unbounded > rounding) | still  # also where the model is not finite
    value, gradient = oracle.first_order(point, now.value + rounding)

    # Where the promised decrease is within the rounding errors of the value, the gradient decides.
    ratio = select(exhausted, xp.ones_like(value), (now.value - value) / trial.promised)
    slopes = box.free_part(point, gradient)
    finer = exhausted & (value <= now.value + rounding)
    finer = backend_of(now.x).cond(finer, lambda: trial.gain_for(slopes) < 0.25 * trial.gain, lambda: finer)
    better = select(exhausted, finer, (ratio > _ACCEPTED) & (trial.promised > 0))
    accepted = better & ~still & xp.isfinite(value) & xp.isfinite(slopes).all()
    ratio = select(accepted, ratio, -xp.ones_like(ratio))
    radius = next_radius(trial.radius, trial.length, trial.on_boundary, ratio, trial.slope, value - now.value)
    done = ((trial.gain <= eps * size) & trial.is_convex) | (exhausted & ~accepted)
    point, value, gradient = select(accepted, (point, value, gradient), now[:3])
    return Iterate(point, value, gradient, model, radius, accepted, now.first_value, now.first_gradient, done)


def first_radius(oracle: Oracle, now: Iterate, scale: Array, slope: Array) -> Array:
    """The radius; at first the size of the start for least squares (Moré), else the length `slope` of a gradient step,
    and at least so much that the value changes by more than rounding errors.
    """
    xp, select, cond, _ = backend_of(now.x)

    def first() -> Array:
        size = xp.linalg.norm(scale * now.x)
        radius = select(size > 0, size, slope) if oracle.is_squares else slope
        least = 1e3 * oracle.rounding * xp.abs(now.value) / select(slope > 0, slope, xp.inf)
        return select(radius > 0, xp.maximum(radius, least), xp.ones_like(radius))

    return cond(now.radius > 0, lambda: now.radius, first)


# ---- few coordinates: the exact minimum of the model -------------------------------------------------


class Model(NamedTuple):
    """The quadratic model at a point, in the coordinates Vᵀ D s, in which its Hessian is diagonal."""

    scale: Array
    eigenvalues: Array
    vectors: Array
    slopes: Array
    flat: Array  # eigenvalues up to this are rounding errors
    noise: Array  # and along those directions, slopes up to this

    def gain(self, slopes: Array) -> Array:
        """By how much Newton's step would lower the model if the gradient had these slopes."""
        xp, slopes = backend_of(slopes).xp, _without_noise(slopes, self.eigenvalues, self.flat, self.noise)
        return 0.5 * (slopes**2 / xp.maximum(xp.abs(self.eigenvalues), self.flat)).sum()


def _without_noise(slopes: Array, eigenvalues: Array, flat: Array, noise: Array) -> Array:
    """The slopes, 0 where the objective is constant up to rounding errors: a step there would be huge and random."""
    xp = backend_of(slopes).xp
    return xp.where((xp.abs(eigenvalues) <= flat) & (xp.abs(slopes) <= noise), 0, slopes)


def spectral_step(oracle: Oracle, box: Box, now: Iterate) -> tuple[Model, Trial, Array]:
    """The model, its minimum within radius and bounds, and whether the Hessian was computed for it."""
    xp, _, cond, _ = backend_of(now.x)
    free = box.free(now.x, now.gradient)
    model, is_exact = cond(now.is_new, lambda: _model(oracle, now, free), lambda: (now.model, xp.bool_(False)))
    steepest = xp.linalg.norm(model.slopes)
    radius = first_radius(oracle, now, model.scale, steepest)
    move, shift = boundary_step(model.eigenvalues, model.slopes, radius, model.flat)
    promised = unbounded = decrease_of(move, model.eigenvalues, model.slopes)
    change = model.vectors @ move / model.scale
    if oracle.is_squares:  # a free step in a round valley needs no correction
        is_narrow, straight = (shift > 0) | (model.eigenvalues[0] < _NARROW * model.eigenvalues[-1]), change
        change = cond(is_narrow, lambda: straight + _bend(oracle, box, now.x, straight, model, shift), lambda: straight)
    if box.lower is not None:

        def decrease(changes: Array) -> Array:
            return decrease_of((model.scale * changes) @ model.vectors, model.eigenvalues, model.slopes)

        downhill = -(model.vectors @ model.slopes) / model.scale * radius / xp.maximum(steepest, _tiny(now.x))
        change, downhill = xp.where(free, change, 0), xp.where(free, downhill, 0)
        beyond, whole = now.x + change - xp.clip(now.x + change, box.lower, box.upper), change

        def within() -> Array:
            along = xp.where(free, whole - _following(model, shift, beyond), 0)
            return box.within(now.x, [whole, xp.where(xp.isfinite(along), along, whole), downhill], decrease)

        change = cond((beyond != 0).any() | ~(decrease(whole) > 0), within, lambda: whole)
        move, promised = (model.scale * change) @ model.vectors, decrease(change)

    def gain_for(gradient: Array) -> Array:
        return model.gain(model.vectors.T @ (gradient / model.scale))

    along = xp.linalg.norm(move), move @ model.slopes, promised, unbounded
    is_convex = model.eigenvalues[0] >= -model.flat
    return model, Trial(change, radius, *along, shift > 0, is_convex, model.gain(model.slopes), gain_for), is_exact


def _following(model: Model, shift: Array, beyond: Array) -> Array:
    """The change with these nonzero entries in which the other coordinates follow as the shifted model says."""
    xp, stops = backend_of(beyond).xp, beyond != 0
    inverse = (model.vectors / (model.eigenvalues + xp.maximum(shift, model.flat))) @ model.vectors.T
    system = xp.where(xp.outer(stops, stops), inverse, 0)
    system = system + xp.diag(
        xp.where(stops, 10 * np.finfo(beyond.dtype).eps * xp.abs(xp.diagonal(system)) + _tiny(beyond), 1)
    )
    return inverse @ xp.linalg.solve(system, beyond * model.scale) / model.scale


def _tiny(x: Array) -> float:
    return float(np.finfo(x.dtype).tiny)


def _model(oracle: Oracle, now: Iterate, free: Any) -> tuple[Model, Array]:
    """JᵀJ for a sum of squares; once that promises hardly any decrease, the Hessian shows whether this is a minimum."""
    xp, _, cond, _ = backend_of(now.x)
    if not oracle.is_squares:
        return _newton_model(oracle, now, free), xp.bool_(True)
    found = _gauss_newton_model(oracle, now, free)
    is_exact = (found.gain(found.slopes) <= oracle.rounding**0.5 * now.value) & oracle.is_curved
    return cond(is_exact, lambda: _newton_model(oracle, now, free, found.scale), lambda: found), is_exact


def newton_scale(diagonal: Array, x: Array, gradient: Array, rounding: float) -> Array:
    """The units of the coordinates. One without curvature is expected to move by its own size at most."""
    xp = backend_of(x).xp
    curvature = xp.maximum(xp.abs(diagonal), xp.abs(gradient) / xp.maximum(xp.abs(x), 1))
    scale = xp.sqrt(xp.maximum(curvature, rounding**2 * curvature.max()))
    return xp.where(scale > 0, scale, 1)


def _newton_model(oracle: Oracle, now: Iterate, free: Any, scale: Array | None = None) -> Model:
    """The second-order Taylor polynomial."""
    xp, eps, n = backend_of(now.x).xp, oracle.rounding, now.x.size
    rows, gradient = oracle.hessian(now.x), now.gradient
    if free is not True:  # at a bound, the derivatives of a coordinate that cannot move may be infinite
        rows, gradient = xp.where(xp.outer(free, free), rows, 0), xp.where(free, gradient, 0)
    rows = xp.where(xp.isfinite(rows), rows, 0)  # so are those of a root where it leaves its bound
    scale = newton_scale(xp.diagonal(rows), now.x, gradient, eps) if scale is None else scale
    scaled = rows / scale / xp.expand_dims(scale, 1)
    if free is not True:  # it is on its own, with slope 0
        scaled = scaled + xp.diag(xp.where(free, 0, xp.ones_like(scale)))
    eigenvalues, vectors = xp.linalg.eigh((scaled + scaled.T) / 2)
    largest = xp.abs(eigenvalues).max()
    flat = xp.maximum(n * eps * largest, _tiny(now.x) / eps)
    slopes, noise = vectors.T @ (gradient / scale), n * eps * largest * xp.linalg.norm(scale * now.x)
    return Model(scale, eigenvalues, vectors, _without_noise(slopes, eigenvalues, flat, noise), flat, noise)


def _gauss_newton_model(oracle: Oracle, now: Iterate, free: Any) -> Model:
    """½‖r + J s‖², from a singular value decomposition: the matrix JᵀJ would have half of the digits only."""
    xp, eps, n = backend_of(now.x).xp, oracle.rounding, now.x.size
    triangle, size = oracle.triangle(now.x), xp.sqrt(2 * xp.abs(now.value))
    norms = xp.linalg.norm(triangle[:, :n], axis=0)
    # The scale never falls, so that a coordinate that had an effect is not moved far where it has none.
    scale = xp.maximum(now.model.scale, norms)
    # One whose effect is lost in rounding errors stays where it is: any step that counts for it would be huge.
    effects = norms * xp.maximum(xp.abs(now.x), 1)
    counts = (effects > 100 * eps * xp.minimum(size, effects.max())) & free
    scale = xp.where(scale > 0, scale, 1)
    left, singular, right = xp.linalg.svd(xp.where(counts, triangle[:, :n] / scale, 0))
    flat = xp.maximum((n * eps * singular[0]) ** 2, _tiny(now.x) / eps)
    noise = n * eps * singular[0] * size
    slopes = _without_noise(singular * (left.T @ triangle[:, n]), singular**2, flat, noise)
    vectors = xp.where(counts[:, None], right[::-1].T, 0)
    return Model(scale, singular[::-1] ** 2, vectors, slopes[::-1], flat, noise)


def _bend(oracle: Oracle, box: Box, x: Array, change: Array, model: Model, shift: Array) -> Array:
    """Half of the second-order correction of a step, or 0 where it is not small."""
    xp = backend_of(x).xp
    inside = change if box.lower is None else xp.clip(x + change, box.lower, box.upper) - x
    force = model.vectors.T @ (oracle.bend(x, inside) / model.scale)
    bend = -model.vectors @ (force / (model.eigenvalues + xp.maximum(shift, model.flat)))
    ratio = 2 * xp.linalg.norm(bend) / xp.linalg.norm(model.scale * change)
    return xp.where(ratio <= _MOST_BEND, 0.5 * bend / model.scale, 0)


# ---- many coordinates: products with the Hessian -----------------------------------------------------


def truncated(box: Box, now: Iterate, product: Callable[[Array], Array], scale: Array) -> tuple[Trial, Array]:
    """The step of conjugate gradients in the coordinates `scale` · s, and the number of products."""
    xp, select, _, _ = backend_of(now.x)
    free, slopes = box.free(now.x, now.gradient), box.free_part(now.x, now.gradient)
    gradient = slopes / scale

    def scaled(v: Array) -> Array:
        return free * product(free * v / scale) / scale

    size = xp.linalg.norm(gradient)
    radius = select(now.radius > 0, now.radius, size)
    tolerance = xp.minimum(0.1, xp.sqrt(xp.linalg.norm(slopes) / now.first_gradient))
    move, promised, on_boundary, asked = truncated_step(scaled, gradient, radius, tolerance, _MOST_PRODUCTS)
    unbounded = promised
    if box.lower is not None:
        move = (xp.clip(now.x + move / scale, box.lower, box.upper) - now.x) * scale
        promised, asked = -move @ (gradient + scaled(move) / 2), asked + 1

    def gain_for(other: Array) -> Array:
        return unbounded * ((other / scale) ** 2).sum() / xp.maximum(size**2, _tiny(now.x))

    along = xp.linalg.norm(move), move @ gradient, promised, unbounded
    return Trial(move / scale, radius, *along, on_boundary, ~on_boundary, unbounded, gain_for), asked
