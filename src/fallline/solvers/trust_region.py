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

`trust_step` has the step, which `minimize` drives from the host (`host_trust_region`). This is its compiled form, for
`jit`, `vmap`, sweeps and checkpoints. With more than 200 coordinates it minimizes the model by conjugate gradients, and
D is 1. They do not notice saddles where the gradient is small: there Lanczos' method looks for negative curvature.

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
from collections.abc import Callable
from typing import Any, ClassVar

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
from .trust_step import Box, Iterate, Model, advance, spectral_step, truncated

__all__ = ["TrustRegion", "trust_region"]

MOST_EXACT = 200  # coordinates up to which the Hessian is computed and factorized
_CURVATURE_STEPS = 48  # of Lanczos' method, for a way out of a saddle
_LENGTHS = 24  # that are tried along it
_BLOCK = 64  # products that are computed at once


class TrustRegionState(State):
    """`gradient` is a flat vector; `Iterate` describes the other fields. With many coordinates there is no model."""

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

    @property
    def box(self) -> Box:
        """The bounds."""
        return Box(self.lower, self.upper)

    def stopping(self) -> StoppingRule | None:
        return None  # it ends by `done`

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> TrustRegionState:
        flat = trees.flatten(x)
        value, gradient = _Traced(problem, x).first_order(flat)
        zero, nothing, model = jnp.zeros((), flat.dtype), jnp.zeros_like(flat), None
        if flat.size <= MOST_EXACT:
            model = Model(nothing, nothing, jnp.zeros((flat.size, flat.size), flat.dtype), nothing, zero, zero)
        calls = Calls(gradient=1, **({"tangent": 0} if isinstance(problem, LeastSquares) else {}))
        norm = jnp.linalg.norm(self.box.free_part(flat, gradient))
        state = TrustRegionState(x, calls, model, zero, jnp.bool_(True), value, norm, value=value, gradient=gradient)
        return dataclasses.replace(state, gradient_norm=norm, done=jnp.bool_(False))

    def step(self, problem: Problem, state: TrustRegionState, *, key: Array | None) -> TrustRegionState:
        oracle, box, flat = _Traced(problem, state.x), self.box, trees.flatten(state.x)
        now = Iterate(flat, *(getattr(state, name) for name in Iterate._fields[1:]))
        if state.model is None:
            model, (trial, asked) = None, truncated(box, now, oracle.products(flat), 1.0)
            calls = Calls(hvp=asked)
        else:
            model, trial, is_exact = spectral_step(oracle, box, now)
            calls = Calls(hvp=flat.size * is_exact)
            if oracle.is_squares:
                calls += Calls(tangent=flat.size * state.is_new, hvp=1)
        now = advance(oracle, box, now, model, trial)
        if model is None and self.leaves_saddles:
            done = now.done
            calls += Calls(gradient=done, value=done * 2 * _LENGTHS, hvp=done * 2 * _CURVATURE_STEPS)
            now = jax.lax.cond(done, lambda: self._below(oracle, now), lambda: now)
        fields = now._asdict() | {"x": trees.unflatten(now.x, state.x)}
        norm = jnp.linalg.norm(box.free_part(now.x, now.gradient))
        return TrustRegionState(calls=state.calls + calls + Calls(gradient=1), gradient_norm=norm, **fields)

    def _below(self, oracle: _Traced, now: Iterate) -> Iterate:
        """A lower point along the most negative curvature, if there is one."""
        flat, free, product = now.x, self.box.free(now.x, now.gradient), oracle.products(now.x)
        start = jax.random.normal(jax.random.key(0), flat.shape, flat.dtype)
        start = start / jnp.linalg.norm(start)
        _, direction = leading_eigenvector(lambda v: -product(free * v) * free, start, _CURVATURE_STEPS)
        direction = direction + 1e-3 * free * start  # opens the other ways out of the saddle too
        lengths = jnp.maximum(jnp.linalg.norm(flat), 1) * 2.0 ** -jnp.arange(_LENGTHS, dtype=flat.dtype)

        def at(length: Array) -> Array:
            point = flat + length * direction
            return point if self.lower is None else jnp.clip(point, self.lower, self.upper)

        lengths = jnp.concatenate([lengths, -lengths])
        values = jax.lax.map(lambda length: oracle.problem.value(oracle.tree(at(length))), lengths)
        there = at(lengths[jnp.nanargmin(values)])
        after, slopes = oracle.first_order(there)
        moved = (after < now.value - 100 * oracle.rounding * jnp.abs(now.value)) & jnp.all(jnp.isfinite(slopes))
        return choose(moved, now._replace(x=there, value=after, gradient=slopes, is_new=moved, done=~moved), now)


class _Traced:
    """A problem as an `Oracle` for compiled code."""

    is_curved = True

    def __init__(self, problem: Any, like: PyTree):
        self.problem, self.like, self.is_squares = problem, like, isinstance(problem, LeastSquares)
        self.rounding = float(jnp.finfo(trees.real_dtype(like)).eps)

    def tree(self, x: Array) -> PyTree:
        return trees.unflatten(x, self.like)

    def rounded(self, x: Array) -> Array:
        return x

    def noise(self, x: Array) -> float:
        return 0.0

    def first_order(self, x: Array, above: Any = None) -> tuple[Array, Array]:
        value, gradient = self.problem.value_and_gradient(self.tree(x))
        return value.astype(x.dtype), trees.flatten(gradient).astype(x.dtype)

    def products(self, x: Array) -> Callable[[Array], Array]:
        hessian = self.problem.hessian(self.tree(x))
        return lambda v: trees.flatten(hessian(self.tree(v)))

    def hessian(self, x: Array) -> Array:
        return _rows(self.products(x), jnp.eye(x.size, dtype=x.dtype))

    def _residuals(self, x: Array) -> Array:
        return self.problem.residuals(self.tree(x)).astype(x.dtype)

    def triangle(self, x: Array) -> Array:
        r, derivative = jax.linearize(self._residuals, x)
        a, b = self.problem.weights(r)
        columns = _rows(lambda v: a * derivative(v), jnp.eye(x.size, dtype=x.dtype))
        columns = jnp.where(jnp.isfinite(columns).all(axis=1, keepdims=True), columns, 0)  # held at a bound
        system = jnp.pad(jnp.concatenate([columns, (b * r)[None]]).T, ((0, max(0, x.size + 1 - r.size)), (0, 0)))
        return jnp.linalg.qr(system, mode="r")[: x.size]

    def bend(self, x: Array, change: Array) -> Array:
        def slope(x: Array) -> Array:
            return jax.jvp(self._residuals, (x,), (change,))[1]

        (r, pull), second = jax.vjp(self._residuals, x), jax.jvp(slope, (x,), (change,))[1]
        return pull(self.problem.weights(r)[0] ** 2 * second)[0]


def _rows(product: Callable[[Array], Array], basis: Array) -> Array:
    """The products of many vectors, in blocks that bound the memory."""
    n = len(basis)
    if n <= _BLOCK:
        return jax.vmap(product)(basis)
    block = next(k for k in range(_BLOCK, 0, -1) if n % k == 0)  # a smaller last block would be compiled separately
    return jax.lax.map(product, basis, batch_size=block)


def trust_region() -> TrustRegion:
    """The solver that `minimize` uses by default: Newton's method within a trust region.

    It needs no settings, leaves strict saddles, and ends where Newton's step changes the value by rounding errors only.

    **Returns:** a solver for `minimize`, `sweep`, `race` and `sequence`. It runs compiled, and its result is not
    certified.

    **Example:**

    ```pycon
    >>> import fallline as fl
    >>> print(fl.minimize(lambda x: (x - 3) ** 2, 0.0, fl.trust_region()).x)
    3.0
    ```
    """
    return TrustRegion()
