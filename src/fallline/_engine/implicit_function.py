"""The derivative of a solution with respect to the data of its equations, by the implicit function theorem."""

from __future__ import annotations

from collections.abc import Callable

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, PyTree

from ..core.errors import warn_user

__all__ = ["solution_of"]


def _warn_if_one_sided(is_one_sided: Bool[Array, ...]) -> None:
    if is_one_sided.any():
        warn_user("a bound is only just active at this solution: its derivative holds on one side alone")


def solution_of(
    equations: Callable[[Array, PyTree], Float[Array, " n"]],
    solution: Float[Array, " n"],
    data: PyTree,
    is_one_sided: Bool[Array, ""],
) -> Float[Array, " n"]:
    """Return the `solution` z of F(z, data) = 0 as a function of the data that JAX can differentiate.

    Its derivative along a change d of the data is −(∂F/∂z)⁻¹ (∂F/∂data) d, which is computed only on demand.

    **Arguments:**
    - `equations`: F, with as many values as z has entries. If they depend on each other, the derivative is not finite.
    - `is_one_sided`: whether they hold on one side of the data only. Computing a derivative then gives a warning.
    """
    # Only the floating arrays among the data can have a derivative.
    float_data, other_data = eqx.partition(data, eqx.is_inexact_array)

    # The function returns z as it is. Its custom derivative is that of the implicit function theorem.
    @jax.custom_jvp
    def identity(z: Array, float_data: PyTree) -> Array:
        return z

    @identity.defjvp
    def implicit_jvp(primals: tuple[Array, PyTree], tangents: tuple[Array, PyTree]) -> tuple[Array, Array]:
        z = identity(*primals)  # for second derivatives, z must depend on the data here too
        _, float_data = primals
        _, data_tangent = tangents
        jax.debug.callback(_warn_if_one_sided, is_one_sided)

        # Compute (∂F/∂data) d and ∂F/∂z.
        _, change = jax.jvp(lambda data: equations(z, eqx.combine(data, other_data)), (float_data,), (data_tangent,))
        jacobian = jax.jacfwd(lambda z: equations(z, eqx.combine(float_data, other_data)))(z)
        return z, -jnp.linalg.solve(jacobian, change)

    return identity(jax.lax.stop_gradient(solution), float_data)
