"""Which hidden unit would lower the loss of a network most, if it were added?

Adding c max(uᵀx, 0) to a model with the residuals r changes the loss ½ Σ r² by c Σ rᵢ max(uᵀxᵢ, 0), to first order.
This sum is the response of the unit u. It is the potential of mean-field dynamics, the rate at which birth–death
dynamics copies or removes a unit, and what the dual of the convex program bounds. For the units that a network has,
`units.unit_potentials` reads the same number from the gradient, without the data.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float

__all__ = ["best_unit", "strongest_unit", "unit_response"]

_LAST = 1e-3  # the length of the last steps on the sphere, where the first have 1


def unit_response(
    inputs: Float[Array, "n d"], residuals: Float[Array, "*outputs n"], units: Float[Array, "m d"]
) -> Float[Array, "*outputs m"]:
    """Σ rᵢ max(uᵀxᵢ, 0) for each unit u, one a row. For units with a bias the inputs have a column of ones."""
    return residuals @ jax.nn.relu(inputs @ units.T)


def strongest_unit(
    inputs: Float[Array, "n d"], residuals: Float[Array, " n"], starts: Float[Array, "m d"], steps: Any = 200
) -> tuple[Float[Array, " d"], Float[Array, ""]]:
    """The unit with ‖u‖ = 1 of the largest |response| that ascent from `starts` finds, and that response.

    The response has many maxima: there may be a stronger unit, so that this is no bound.
    """
    unit = best_unit(lambda units: jnp.abs(unit_response(inputs, residuals, units)), starts, steps)
    return unit, unit_response(inputs, residuals, unit[None])[0]


def best_unit(merits: Callable[[Array], Array], starts: Float[Array, "m d"], steps: Any = 200) -> Float[Array, " d"]:
    """The best unit on the paths of ascents on the sphere. `merits` gives each of m units a number from 0 on."""

    def directed(units: Array) -> Array:
        sizes = jnp.linalg.norm(units, axis=1, keepdims=True)
        return units / jnp.where(sizes > 0, sizes, 1)

    def step(i: Array, carry: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        units, best, most = carry
        merit, back = jax.vjp(merits, units)
        best, most = jnp.where((merit > most)[:, None], units, best), jnp.maximum(merit, most)
        return directed(units + _LAST ** (i / steps) * directed(*back(jnp.ones_like(merit)))), best, most

    units = directed(starts)
    _, best, most = jax.lax.fori_loop(0, steps, step, (units, units, jnp.zeros_like(units[:, 0])))
    return best[jnp.argmax(most)]
