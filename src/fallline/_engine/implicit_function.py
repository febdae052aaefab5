"""The derivative of a solution with respect to the data of its equations, by the implicit function theorem."""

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

    The derivative along a change d of the data is computed only on demand, as

        −(∂F/∂z)⁻¹ (∂F/∂data) d.

    **Arguments:**
    - `equations`: F, with one value for each entry of z. Dependent equations give a derivative that is not finite.
    - `is_one_sided`: whether the equations hold on only one side of the data. A derivative then gives a warning.
    """
    float_data, other_data = eqx.partition(data, eqx.is_inexact_array)

    def residual(z: Array, float_data: PyTree) -> Array:
        return equations(z, eqx.combine(float_data, other_data))

    @jax.custom_jvp
    def identity(z: Array, float_data: PyTree) -> Array:
        return z

    @identity.defjvp
    def implicit_jvp(primals: tuple[Array, PyTree], tangents: tuple[Array, PyTree]) -> tuple[Array, Array]:
        z = identity(*primals)  # For second derivatives, z must depend on the data here too.
        _, float_data = primals
        _, data_tangent = tangents
        jax.debug.callback(_warn_if_one_sided, is_one_sided)

        _, residual_change = jax.jvp(lambda data: residual(z, data), (float_data,), (data_tangent,))  # (∂F/∂data) d
        jacobian = jax.jacfwd(lambda z: residual(z, float_data))(z)  # ∂F/∂z
        return z, -jnp.linalg.solve(jacobian, residual_change)

    return identity(jax.lax.stop_gradient(solution), float_data)
