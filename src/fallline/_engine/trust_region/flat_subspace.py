"""A quadratic model that holds the flat directions, in few dimensions where variables are too many for a dense one."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array

from ...core.arrays import trees
from ...parts.trust_region import truncated_step
from .compiled import TracedOracle, TrustRegionState
from .spectral import Model, min_eigenvalue_error
from .truncated import equilibrating_scale

__all__ = ["FlatSubspace", "model_flat_subspace"]

_NUM_FLATTEST = 12  # variables, or about four terms of a model; each costs a vector of memory
_MOVE_LENGTH = 0.25  # in sizes of the variables; a valley has bent by then, and its quadratic terms still prevail
_MAX_CG_STEPS = 200  # Flat directions that take more are hard to tell from those of little curvature.


class FlatSubspace(NamedTuple):
    """A model that holds the flat directions, the indices of the flattest variables, and the Hessian's diagonal."""

    model: Model
    suspects: Array
    curvatures: Array  # exact for the suspects, and estimated for the others


def model_flat_subspace(oracle: TracedOracle, state: TrustRegionState, is_free: Array) -> FlatSubspace:
    """Return the dense model of a final state, or a Rayleigh–Ritz model if it has none.

    The subspace holds the flattest variables, a random flat direction, the part of the point in flat directions, and
    the Newton step by which the curved directions follow a move along the random one.
    """
    x, gradient, eps = trees.flatten(state.x), state.gradient, oracle.machine_epsilon
    if (model := state.model) is not None:
        curvatures = model.scale**2 * jnp.abs(model.eigenvectors**2 @ model.eigenvalues)
        return FlatSubspace(model, jnp.arange(x.size), curvatures)

    sizes = jnp.maximum(jnp.abs(x), 1)
    hessian_product = oracle.products(x)

    def free_product(v: Array) -> Array:
        return jnp.where(is_free, jnp.nan_to_num(hessian_product(is_free * v), posinf=0, neginf=0), 0)

    noise = is_free * jax.random.normal(jax.random.key(0), x.shape, x.dtype)
    scale, _ = equilibrating_scale(free_product, 1 / sizes, sweeps=2)

    def scaled_product(v: Array) -> Array:  # A variable that cannot move gets the curvature 1.
        return jnp.where(is_free, free_product(v / scale) / scale, v)

    def take_newton_step(v: Array, slopes: Array) -> Array:
        return v + truncated_step(scaled_product, slopes, 2 * jnp.linalg.norm(v), eps**0.5, _MAX_CG_STEPS)[0]

    def remove_curved_part(v: Array) -> Array:  # The second pass removes what the first one's tolerance has left.
        return jax.lax.fori_loop(0, 2, lambda _, v: take_newton_step(v, scaled_product(v)), v)

    random_flat, flat_part = jax.lax.map(remove_curved_part, jnp.stack([noise, is_free * scale * x]))
    rates = jnp.abs(random_flat) / scale / sizes
    _, flattest = jax.lax.top_k(rates / rates.max() + jnp.abs(random_flat) / jnp.abs(random_flat).max(), _NUM_FLATTEST)

    move = _MOVE_LENGTH * jnp.nan_to_num(random_flat / jnp.linalg.norm(rates), posinf=0, neginf=0)
    _, moved_gradient = oracle.first_order(x + move / scale)
    curved_move = take_newton_step(move, jnp.where(is_free, moved_gradient / scale, 0))
    directions = jnp.nan_to_num(jnp.stack([random_flat, flat_part, curved_move]))
    basis, _ = jnp.linalg.qr(jnp.concatenate([jax.nn.one_hot(flattest, x.size, dtype=x.dtype), directions]).T)
    projected_hessian = jax.lax.map(lambda v: scaled_product(v) @ basis, basis.T)
    eigenvalues, rotation = jnp.linalg.eigh(projected_hessian)
    eigenvectors = basis @ rotation

    # The rows of the scaled Hessian have the norm 1, although all of the subspace may be flat.
    error = jnp.maximum(len(eigenvalues) * eps * jnp.maximum(eigenvalues[-1], 1), min_eigenvalue_error(x, eps))
    coordinates = jnp.where(is_free, gradient / scale, 0) @ eigenvectors
    model = Model(scale, eigenvalues, eigenvectors, coordinates, error, error * jnp.linalg.norm(scale * x))
    curvatures = free_product(jnp.sign(noise))  # A dormant variable has a row of zeros.
    exact_curvatures = projected_hessian.diagonal()[:_NUM_FLATTEST] * (is_free * scale**2)[flattest]
    return FlatSubspace(model, flattest, jnp.abs(curvatures.at[flattest].set(exact_curvatures)))
