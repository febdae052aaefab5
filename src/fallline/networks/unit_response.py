"""Which hidden unit would lower the loss of a network most, if it were added?

Adding c max(uᵀx, 0) to a model with the residuals r changes the loss ½ Σ r² by c Σ rᵢ max(uᵀxᵢ, 0), to first order.
This sum is the response of the unit u. It is the potential of mean-field dynamics, the rate at which birth–death
dynamics copies or removes a unit, and what the dual of the convex program bounds. For the units that a network has,
`units.unit_potentials` reads the same number from the gradient, without the data.
"""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from ..parts._number_types import Count

__all__ = ["best_unit", "strongest_unit", "unit_response"]

_STEP_DECAY = 1e-3  # the length of the last steps on the sphere, relative to that of the first
_WHITENED_STEP_LENGTH = 0.2  # of the first steps from a start among the examples; longer ones would leave them


def unit_response(
    inputs: Float[Array, "n d"], residuals: Float[Array, "*outputs n"], units: Float[Array, "m d"]
) -> Float[Array, "*outputs m"]:
    """Compute Σ rᵢ max(uᵀxᵢ, 0) for each row u of `units`. For units with a bias the inputs have a column of ones."""
    return residuals @ jax.nn.relu(inputs @ units.T)


def strongest_unit(
    inputs: Float[Array, "n d"], residuals: Float[Array, " n"], starts: Float[Array, "m d"], steps: Count = 200
) -> tuple[Float[Array, " d"], Float[Array, ""]]:
    """Search by ascents from `starts` for the unit of norm 1 with the largest |response|. Return it and its response.

    The response has many maxima: there may be a stronger unit, so that this is no bound.
    """
    unit = best_unit(lambda units: jnp.abs(unit_response(inputs, residuals, units)), inputs, starts, steps)
    return unit, unit_response(inputs, residuals, unit[None])[0]


def best_unit(
    merits: Callable[[Array], Array], inputs: Float[Array, "n d"], starts: Float[Array, "m d"], steps: Count = 200
) -> Float[Array, " d"]:
    """Search for the weights u of a ReLU unit, with ‖u‖ = 1, that maximize `merits`.

    If the `inputs` are small, far from 0 or correlated, then nearly all units are active on the same examples, and a
    plain gradient ascent misses the other units. So each start begins two ascents: one in the original coordinates, and
    one in coordinates that whiten the inputs.

    **Arguments:**
    - `merits`: maps a matrix with one unit in each row to a nonnegative number for each unit.
    - `starts`: the initial units, one in each row.
    - `steps`: the number of steps of each ascent.
    """
    # A unit w in whitened coordinates is the unit `w @ whitening` in the original coordinates.
    whitening = _compute_whitening(inputs)
    whitened_starts = _make_whitened_starts(starts, inputs, whitening)

    def plain_merits(units: Array) -> Array:
        return merits(_normalize_rows(units))

    def whitened_merits(units: Array) -> Array:
        return plain_merits(units @ whitening)

    plain_unit = _ascend_on_sphere(plain_merits, starts, first_step_length=1.0, steps=steps)
    whitened_unit = _ascend_on_sphere(whitened_merits, whitened_starts, _WHITENED_STEP_LENGTH, steps)
    finalists = _normalize_rows(jnp.stack([plain_unit, whitened_unit @ whitening]))
    return finalists[jnp.argmax(merits(finalists))]


def _make_whitened_starts(starts: Array, inputs: Array, whitening: Array) -> Array:
    """Turn `starts` into ReLU units in whitened coordinates, each with its kink at one of the examples in `inputs`."""
    # Pair the starts with evenly spaced examples.
    example_indices = np.linspace(0, len(inputs) - 1, len(starts)).astype(int)
    examples = _normalize_rows(inputs[example_indices] @ whitening.T)

    # Directions in which the inputs hardly vary have a zero row in `whitening`, and are left out.
    is_resolved_axis = jnp.any(whitening != 0, axis=1)
    units = starts[:, : len(whitening)] * is_resolved_axis

    # A unit has its kink at an example if it is orthogonal to that example.
    return units - jnp.sum(units * examples, axis=1, keepdims=True) * examples


def _ascend_on_sphere(
    merit_function: Callable[[Array], Array], starts: Array, first_step_length: float, steps: Count
) -> Array:
    """Maximize `merit_function` on the unit sphere by normalized gradient ascent from each row of `starts`.

    `merit_function` gives one nonnegative number for each row. Step t has the length

        first_step_length · _STEP_DECAY^(t / steps).

    Return the single best point that any of the ascents has visited.
    """

    def step(t: Array, carry: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        points, best_points, best_merits = carry
        current_merits, pullback = jax.vjp(merit_function, points)
        best_points = jnp.where((current_merits > best_merits)[:, None], points, best_points)
        best_merits = jnp.fmax(current_merits, best_merits)

        # The rows are independent, so the gradient of the sum of the merits has each row's own gradient.
        (gradients,) = pullback(jnp.ones_like(current_merits))
        step_length = first_step_length * _STEP_DECAY ** (t / steps)
        return _normalize_rows(points + step_length * _normalize_rows(gradients)), best_points, best_merits

    points = _normalize_rows(starts)
    initial_carry = (points, points, jnp.zeros_like(points[:, 0]))
    _, best_points, best_merits = jax.lax.fori_loop(0, steps, step, initial_carry)
    return best_points[jnp.argmax(best_merits)]


def _compute_whitening(inputs: Float[Array, "n d"]) -> Float[Array, "k d"]:
    """Return B for which X Bᵀ has orthonormal columns. Its rows are 0 where the inputs X are hardly above rounding."""
    column_scales = jnp.max(jnp.abs(inputs), axis=0)
    column_scales = jnp.where(column_scales > 0, column_scales, jnp.inf)
    _, singular_values, axes = jnp.linalg.svd(inputs / column_scales, full_matrices=False)
    is_resolved = singular_values > jnp.finfo(singular_values.dtype).eps ** 0.5 * singular_values[0]
    return axes / jnp.where(is_resolved, singular_values, jnp.inf)[:, None] / column_scales


def _normalize_rows(rows: Array) -> Array:
    """Scale each row to norm 1. A zero row stays zero."""
    squared_norms = jnp.sum(rows**2, axis=1, keepdims=True)
    return rows / jnp.sqrt(jnp.where(squared_norms > 0, squared_norms, 1))
