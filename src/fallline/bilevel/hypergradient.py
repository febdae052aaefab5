"""The gradient of ψ(x) = min f(x, y) over the solutions y of the lower level, from dense second derivatives.

    ∇ψ = ∇_x f − [0, ∇²_xy g] · (∇² L)† · [0, ∇_y f],   L(λ, y) = g(x, y) + Σ λ_i h_i(y)

† is the pseudo-inverse, so that the lower level may have many solutions; h has the constraints that are active at y.

Source: J. Kwon, D. Kwon, S. Wright and R. Nowak, *On Penalty Methods for Nonconvex Bilevel Optimization and First-Order
Stochastic Approximation*, ICLR 2024 (arXiv 2309.01753), Theorem 3.1 (its number from memory).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, PyTree

from ..core import trees
from ..core.errors import InputError, guard
from .problem import Bilevel

__all__ = ["reference_hypergradient"]


def reference_hypergradient(
    problem: Bilevel, point: tuple[PyTree, PyTree], *, active: Callable[[PyTree], Any] | None = None
) -> PyTree:
    """∇ψ(x), to judge a method on a small problem; see the module's docstring.

    **Arguments:**
    - `point`: the pair (x, y), where y minimizes f(x, ·) among the solutions of the lower level.
    - `active`: h, a function of y with the constraints that hold with equality there, as one array; their multipliers
      are found from ∇_y L = 0. None for a lower level without constraints at y.

    The cost grows with the cube of the size of y. Directions count as flat where the curvature is below 1e-10 of the
    largest (in float32 1e-5).

    **Returns:** a pytree like x.

    **Raises:** `InputError` for a problem of another kind, and for a point that is no pair.
    """
    if not isinstance(problem, Bilevel):
        raise InputError("problem", type(problem).__name__, "a Bilevel problem")
    problem.check(point)
    x, y = (jax.tree.map(jnp.asarray, part) for part in point)
    if active is not None:
        guard("active", "a function", lambda: jax.eval_shape(active, y))
    return _hypergradient(problem, x, y, active)


@eqx.filter_jit
def _hypergradient(problem: Bilevel, x: PyTree, y: PyTree, active: Callable[[PyTree], Any] | None) -> PyTree:
    def lower(flat: Array) -> Array:
        return problem.lower_value(x, trees.unflatten(flat, y), problem.lower_data)

    def held(flat: Array) -> Array:
        return jnp.zeros(0, flat.dtype) if active is None else jnp.ravel(active(trees.unflatten(flat, y)))

    at = trees.flatten(y)
    normals = jax.jacobian(held)(at)
    multipliers = -jnp.linalg.pinv(normals.T) @ jax.grad(lower)(at)
    bent = jax.hessian(lambda flat: lower(flat) + held(flat) @ multipliers)(at)
    system = jnp.block([[jnp.zeros((len(normals), len(normals)), at.dtype), normals], [normals.T, bent]])
    f_x, f_y = problem.upper_gradient(x, y, problem.upper_data)
    right = jnp.concatenate([jnp.zeros(len(normals), at.dtype), trees.flatten(f_y)])
    flat = 1e-10 if at.dtype == jnp.float64 else 1e-5
    solved = (jnp.linalg.pinv(system, rtol=flat, hermitian=True) @ right)[len(normals) :]
    cross = problem.lower_product(x, y, trees.unflatten(solved, y), problem.lower_data)[0]
    return jax.tree.map(jnp.subtract, f_x, cross)
