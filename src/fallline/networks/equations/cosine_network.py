"""Networks with one hidden layer of cosines: how they are read off a sum of sines, and trained to be like another one.

A product of sines is a sum of 2^(d−1) ridge functions:

    ∏_i sin(a_i) = 2^(1−d) Σ_s cos(sᵀa − π/2 Σ_i s_i),   s ∈ {1} × {−1, 1}^(d−1)
"""

from __future__ import annotations

import itertools
from typing import cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, PyTree

from ...parts.adam import decaying_adam
from ...parts.dense import affine

__all__ = [
    "CosineNetwork",
    "distill_cosine_network",
    "keep_largest_modes",
    "sine_series_to_network",
    "sparsify_by_sampling",
]

_ROUNDING_LEVEL = 1e-13  # coefficients that together are a smaller part of the norm are rounding errors
_NUM_TRAINING_POINTS = 2048  # two networks are compared at so many points, and tested at as many others
_BATCH_SIZE = 256
_ADAM_STEPS = 2000
_RELATIVE_ADAM_RATE = 0.03  # times the initial distance, since larger steps would spoil a good start
_NATURAL_GRADIENT_STEPS = 40

# The damping of natural gradients, relative to the mean eigenvalue, and its factors after a success and a failure.
_INITIAL_DAMPING = 1e-3
_DAMPING_DECREASE = 0.25
_DAMPING_INCREASE = 8.0

Grid = Float[np.ndarray, "..."]
_Parameters = Float[Array, "units d+2"]
"""A row for each unit: its outer weight a, its bias b, and its weights w."""


class CosineNetwork(eqx.Module):
    """x ↦ Σ_j a_j cos(w_jᵀx + b_j), with NumPy's arrays in float64.

    Call it within `jax.enable_x64(True)` for errors below 1e-5.
    """

    weights: Float[Array, "units d"]
    biases: Float[Array, " units"]
    outer: Float[Array, " units"]

    def __call__(self, x: Float[Array, "*rows d"]) -> Float[Array, " *rows"]:
        """Evaluate the network at each row."""
        return jnp.matmul(jnp.cos(affine(x, self.weights, self.biases)), self.outer, precision="highest")


def keep_largest_modes(c: Grid, num_modes: int) -> Grid:
    """Keep the `num_modes` largest of the coefficients c, except those at rounding level, and zero the rest."""
    order = np.argsort(-np.abs(c), axis=None, kind="stable")
    tail_norms = np.sqrt(np.cumsum(c.flat[order[::-1]] ** 2))[::-1]  # of each coefficient with all smaller ones
    is_significant = tail_norms[:num_modes] > _ROUNDING_LEVEL * tail_norms[0]
    indices = order[:num_modes][is_significant]

    truncated = np.zeros_like(c)
    truncated.flat[indices] = c.flat[indices]
    return truncated


def sparsify_by_sampling(c: Grid, num_modes: int, rng: np.random.Generator) -> Grid:
    """Sparsify coefficients c by Maurey's sampling: average `num_modes` modes, drawn with probabilities |c_k| / Σ|c|.

    Each is scaled by Σ|c|, so that the expectation is c. The mean squared error in L² is (2^(−d) (Σ|c|)² − ‖u‖²) /
    count.
    """
    total = np.sum(np.abs(c))
    if not total:
        return c
    draws = rng.multinomial(num_modes, np.abs(c).ravel() / total).reshape(c.shape)
    return np.sign(c) * draws * total / num_modes


def numpy_cosine_network(weights: np.ndarray, biases: np.ndarray, output_weights: np.ndarray) -> CosineNetwork:
    """Build a network of NumPy arrays, which keep float64 whatever JAX is set to."""
    return CosineNetwork(cast(Array, weights), cast(Array, biases), cast(Array, output_weights))


def sine_series_to_network(c: Grid) -> CosineNetwork:
    """Build the network for Σ_k c_k ∏_i sin(π k_i x_i), with 2^(d−1) units for each coefficient that is not 0."""
    dimension = c.ndim
    modes = np.argwhere(c) if np.any(c) else np.zeros((1, dimension), int)
    signs = np.array([(1, *rest) for rest in itertools.product((1, -1), repeat=dimension - 1)])
    return numpy_cosine_network(
        weights=(np.pi * (modes[:, None] + 1) * signs).reshape(-1, dimension),
        biases=np.tile(-np.pi / 2 * signs.sum(1), len(modes)),
        output_weights=np.repeat(c[tuple(modes.T)] / len(signs), len(signs)),
    )


def distill_cosine_network(
    initial_network: CosineNetwork, target_network: CosineNetwork, rng: np.random.Generator, use_natural_gradients: bool
) -> tuple[CosineNetwork, float]:
    """Train all weights of `initial_network` to match the values and gradients of `target_network`.

    The training minimizes the H¹ distance at random points in the unit cube. It uses natural gradients if
    `use_natural_gradients` is set, and Adam otherwise.

    **Returns:** the trained network, and its L² distance from `target_network` at separate random test points.
    """
    points = rng.uniform(size=(2 * _NUM_TRAINING_POINTS, initial_network.weights.shape[1]))
    training_points, test_points = np.split(points, 2)

    with jax.enable_x64(True):
        # `_pack_parameters(network, s)` gives a row (output weight / s, bias, input weights…) for each unit.
        targets = _evaluate_in_batches(_pack_parameters(target_network, 1.0), points)
        training_targets, test_targets = np.split(targets, 2)

        # The training sees both networks divided by the root mean square of the target values.
        scale = np.sqrt(np.mean(targets[:, 0] ** 2))
        initial_parameters = _pack_parameters(initial_network, scale)
        scaled_targets = training_targets / scale

        # Only Adam uses these indices.
        minibatches = rng.integers(_NUM_TRAINING_POINTS, size=(_ADAM_STEPS, _BATCH_SIZE))
        if use_natural_gradients:
            trained_parameters = np.asarray(
                _train_by_natural_gradients(initial_parameters, training_points, scaled_targets)
            )
        else:
            trained_parameters = np.asarray(
                _train_by_adam(initial_parameters, training_points, scaled_targets, minibatches)
            )
        errors = scale * _evaluate_in_batches(trained_parameters, test_points)[:, 0] - test_targets[:, 0]

    network = numpy_cosine_network(
        weights=trained_parameters[:, 2:],
        biases=trained_parameters[:, 1],
        output_weights=trained_parameters[:, 0] * scale,
    )
    return network, float(np.sqrt(np.mean(errors**2)))


def _pack_parameters(network: CosineNetwork, scale: float) -> np.ndarray:
    """Arrange the parameters of the network divided by `scale` as one row for each unit."""
    return np.column_stack([network.outer / scale, network.biases, network.weights])


def _evaluate_in_batches(parameters: np.ndarray, points: Float[np.ndarray, "n d"]) -> Float[np.ndarray, "n d+1"]:
    """Compute values and gradients at a few points at a time, since the network may have very many units."""
    batches = np.split(points, len(points) // _BATCH_SIZE)
    return np.concatenate([_values_and_gradients(parameters, batch) for batch in batches])


@jax.jit
def _values_and_gradients(parameters: _Parameters, points: Float[Array, "n d"]) -> Float[Array, "n d+1"]:
    """Return a row for each point, with the value of the network and then its gradient."""
    outer = parameters[:, 0]
    biases = parameters[:, 1]
    weights = parameters[:, 2:]

    phases = points @ weights.T + biases
    return jnp.column_stack([jnp.cos(phases) @ outer, -jnp.sin(phases) @ (outer[:, None] * weights)])


@jax.jit
def _train_by_natural_gradients(parameters: _Parameters, points: Array, targets: Array) -> _Parameters:
    """Fit the network's values and gradients at `points` to `targets` by Levenberg–Marquardt steps.

    These are damped natural gradient steps in the H¹ metric. `parameters` has a row for each unit, and `targets` a row
    with the value and the gradient at each point. A step that does not lower the squared error is rejected, and the
    damping grows. Return the new parameters.
    """

    def compute_residuals(parameters: Array) -> Array:
        return (_values_and_gradients(parameters, points) - targets).ravel()

    def unit_outputs(unit: Array) -> Array:
        return _values_and_gradients(unit[None], points).ravel()

    def step(carry: tuple[Array, Array], _: None) -> tuple[tuple[Array, Array], None]:
        parameters, damping = carry

        # The network is a sum of units, so the Jacobian is assembled from those of the single units. Their axes (units,
        # residuals, parameters of a unit) are rearranged into a matrix with a row for each residual.
        unit_jacobians = jax.vmap(jax.jacfwd(unit_outputs))(parameters)
        jacobian = jnp.moveaxis(unit_jacobians, 0, 1).reshape(unit_jacobians.shape[1], -1)
        gram = jacobian.T @ jacobian
        residuals = compute_residuals(parameters)

        # The damping is relative to the mean eigenvalue of the Gram matrix.
        ridge = damping * jnp.trace(gram) / len(gram) * jnp.eye(len(gram))
        direction = jax.scipy.linalg.solve(gram + ridge, jacobian.T @ residuals, assume_a="pos")

        trial = parameters - direction.reshape(parameters.shape)
        is_better = jnp.sum(compute_residuals(trial) ** 2) < jnp.sum(residuals**2)
        damping = damping * jnp.where(is_better, _DAMPING_DECREASE, _DAMPING_INCREASE)
        return (jnp.where(is_better, trial, parameters), damping), None

    (parameters, _), _ = jax.lax.scan(step, (parameters, jnp.asarray(_INITIAL_DAMPING)), None, _NATURAL_GRADIENT_STEPS)
    return parameters


@jax.jit
def _train_by_adam(parameters: _Parameters, points: Array, targets: Array, minibatches: Array) -> _Parameters:
    """Fit the network's values and gradients at `points` to `targets` by Adam, with a step size that falls to 0.

    `parameters` has a row for each unit, and `targets` a row with the value and the gradient at each point. Each row of
    `minibatches` has the indices of the points for one step. Return the new parameters.
    """

    def loss(parameters: Array, indices: Array) -> Array:
        residuals = _values_and_gradients(parameters, points[indices]) - targets[indices]
        return jnp.mean(jnp.sum(residuals**2, axis=1))

    # The step size is in proportion to the initial error, since larger steps would spoil a good start.
    initial_distance = jnp.sqrt(loss(parameters, jnp.arange(len(points))))
    adam = decaying_adam(_RELATIVE_ADAM_RATE * initial_distance, _ADAM_STEPS)

    def step(carry: tuple[PyTree, optax.OptState], indices: Array) -> tuple[tuple[PyTree, optax.OptState], None]:
        parameters, adam_state = carry
        updates, adam_state = adam.update(jax.grad(loss)(parameters, indices), adam_state)
        return (optax.apply_updates(parameters, updates), adam_state), None

    (parameters, _), _ = jax.lax.scan(step, (parameters, adam.init(parameters)), minibatches)
    return parameters
