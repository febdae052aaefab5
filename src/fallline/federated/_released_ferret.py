"""Ferret as release 0.3.0 ran it. Only its stored runs come here, so its fields and its steps must not change."""

from __future__ import annotations

import math
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, Int, PyTree

from ..core.arrays import trees
from ..core.arrays._arrays import count_bytes
from ..core.errors import InputError
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..distributed.client import evaluate_schedule
from ..distributed.federation import Network, Reply, Task, UpdateLog
from ..distributed.sharded import Batch, Sharded
from ..parts._number_types import Count, Scalar
from .directions import budgets, decode, encode, generate_direction
from .local import ClientContext, FedAvg

_SMALL_NOISE = 0.03  # noise of this fraction of the model's norm is always allowed
_SMOOTHING = 0.7  # the weight of the past in the running means of slope and curvature


class Update(NamedTuple):
    """All that a client needs to repeat a step of the server."""

    seed: Array
    budget: Int[Array, " blocks"]
    coefficients: Float[Array, " K"]
    step_size: Float[Array, ""]


class Server(NamedTuple):
    """The server's memory.

    It has the `seed` of the first round, the clients' mean `norms` of each block's last change, the `velocity` of the
    momentum, the running means of slope and curvature (`shape`), and the last `update` with its `version`.
    """

    seed: Array
    norms: Float[Array, " blocks"]
    velocity: Float[Array, " d"]
    shape: Float[Array, " 2"]
    version: Int[Array, ""]
    update: Update


class Ferret(FedAvg):
    """Shared dense directions, budgets by the norms alone, and a server step from three more gradients."""

    momentum: Scalar
    directions: int = eqx.field(static=True)
    blockwise: bool = eqx.field(static=True)
    redrawn: bool = eqx.field(static=True)

    # ---- the server

    def init_server_memory(self, problem: Sharded, x: PyTree, key: Array) -> Server:
        dtype = trees.real_dtype(x)
        seed = jax.random.key_data(key)
        norms = jnp.sqrt(jnp.array(self.block_sizes(x), dtype))
        no_update = Update(
            seed, budgets(norms, self.directions), jnp.zeros(self.directions, dtype), jnp.zeros((), dtype)
        )
        velocity = jnp.zeros(trees.flat_size(x), dtype)
        return Server(seed, norms, velocity, shape=jnp.zeros(2, dtype), version=jnp.int32(0), update=no_update)

    def exchange(
        self, network: Network, work: Task, chosen: Array, x: PyTree, server: PyTree, key: Array
    ) -> tuple[PyTree, PyTree]:
        """Collect the coefficients of the clients' mean change along shared random directions, and step along it.

        Return the new model and the server's new memory. `budget` divides the directions among the model's blocks, by
        the norms of their last changes. Unless the user has set the server's step size, the clients also report the
        loss's slope along the change and its curvature along the codec's noise.
        """
        seed = jax.random.key_data(key) if self.redrawn else server.seed
        budget = budgets(server.norms, self.directions)
        replies = network.ask(work, (x, (seed, budget)), chosen, self.project, is_replayed=True)
        (coefficients, norms), slope_and_curvature = replies.mean

        # `server.shape` holds the running means of slope and curvature. The best step size η minimizes −η slope + η²
        # (slope + curvature)/2.
        running_means = server.shape
        if slope_and_curvature is None:
            step_size = evaluate_schedule(self.server_step_size, network.round)
        else:
            running_means = _SMOOTHING * server.shape + (1 - _SMOOTHING) * slope_and_curvature
            slope, curvature = running_means
            best_step_size = jnp.where(slope > 0, slope / (slope + jnp.maximum(curvature, 0)), 0)
            step_size = (1 - self.momentum) * best_step_size

        # Every client downloads this compact update, and repeats the server's step from it.
        update = Update(seed, budget, coefficients, jnp.asarray(step_size, coefficients.dtype))
        network.count_download(network.was_answered * float(network.num_clients * count_bytes(update)))
        x, velocity = self.replay_update(x, server.velocity, update)
        if not self.blockwise:
            norms = server.norms
        return x, Server(server.seed, norms, velocity, running_means, server.version + 1, update)

    def update_log(self, server: PyTree) -> UpdateLog:
        return UpdateLog(server.version, server.update, server.velocity)

    @eqx.filter_jit
    def replay_update(self, x: PyTree, carried: PyTree, update: PyTree) -> tuple[PyTree, PyTree]:
        change = decode(update.coefficients, self.block_sizes(x), update.budget, jax.random.wrap_key_data(update.seed))
        velocity = (self.momentum * carried + jnp.concatenate(change)).astype(carried.dtype)
        return trees.cast_like(optax.tree.add_scale(x, update.step_size, trees.unflatten(velocity, x)), x), velocity

    # ---- a client

    def train_locally(
        self, context: ClientContext, key: Array, order: Array | None = None, first: Count | None = None
    ) -> tuple[Reply, PyTree]:
        """Take a client's local steps, and return its reply and its last local model.

        The reply's message is a pair: the change, as `make_client_message` gives it, and the slope and curvature from
        which the server chooses its step size. The second is None if the user has set that step size.
        """
        reply, y = super().train_locally(context, key, order, first)
        if self.server_step_size is not None:
            return reply._replace(message=(reply.message, None)), y

        # Probe on the batch of the first local step, whose sampling noise is then in the slope as it is in the change.
        client = context.client
        batch_key, noise_key = jax.random.split(key)
        batch = client.batches(self.max_local_steps(client.problem), batch_key, order, first)(jnp.int32(0))
        change_blocks, _ = reply.message
        slope_and_curvature = self.measure_slope_and_curvature(context, change_blocks, batch, noise_key)
        calls = reply.calls + Calls(local_gradient=3)
        return reply._replace(message=(reply.message, slope_and_curvature), calls=calls), y

    def measure_slope_and_curvature(
        self, context: ClientContext, blocks: list[Array], batch: Batch, key: Array
    ) -> Float[Array, " 2"]:
        """Measure how fast the loss falls along the change `blocks`, and its curvature along the codec's noise.

        Return both as one array. The curvature is a central difference at the longest step that the server may take.
        The server's step size is slope / (slope + curvature), so the curvature is raised until that is no longer.
        """
        x = context.x
        _, budget = context.server_extras

        # Simulate the codec's error for `count` directions by one random direction, whose entries have the variance
        # 1/3.
        scales = [trees.norm(block) * jnp.sqrt(3 / count) for block, count in zip(blocks, budget, strict=True)]
        noise = jnp.concatenate([scale * generate_direction(key, i, blocks[i]) for i, scale in enumerate(scales)])
        length = self.max_server_step_size(x, trees.norm(noise))

        def value_and_derivative(sign: Array) -> tuple[Array, Array]:
            point = trees.unflatten(trees.flatten(x) + sign * length * noise, x)
            value, gradient = context.client.gradient(point, batch)
            return value, jnp.vdot(trees.flatten(gradient), jnp.concatenate(blocks), precision="highest")

        # Evaluate at x itself, and at x ∓ length · noise.
        values, derivatives = jax.lax.map(value_and_derivative, jnp.array([0, -1, 1], noise.dtype))
        slope = -derivatives[0]
        curvature = (values[1] + values[2] - 2 * values[0]) / length**2
        return jnp.stack([slope, jnp.maximum(curvature, slope * (1 / length - 1))])

    def max_server_step_size(self, x: PyTree, noise: Array) -> Array:
        """Return the server's step size at which the noise is twice FedAvg's step, or small beside the model."""
        at_twice_the_step = 2 * math.sqrt(self.directions / (self.directions + trees.flat_size(x)))
        at_small_noise = _SMALL_NOISE * trees.norm(x) / jnp.where(noise > 0, noise, 1)
        return jnp.clip(at_small_noise, min(at_twice_the_step, 1), 1)

    def make_client_message(self, context: ClientContext, y: PyTree) -> tuple[PyTree, PyTree]:
        blocks = self.flatten_to_blocks(optax.tree.sub(y, context.x))
        norms = jnp.stack([trees.norm(block) for block in blocks]) if self.blockwise else None
        return (blocks, norms), None

    def project(self, reply: PyTree, message: PyTree) -> PyTree:
        """Replace the change in a client's reply by its coefficients along the directions that the server named."""
        (blocks, norms), slope_and_curvature = reply
        _, (seed, budget) = message
        coefficients = encode(blocks, self.directions, budget, jax.random.wrap_key_data(seed))
        return (coefficients, norms), slope_and_curvature

    def flatten_to_blocks(self, x: PyTree) -> list[Array]:
        """Flatten a model to one vector for each block."""
        parts = jax.tree.leaves(x) if self.blockwise else [x]
        return [trees.flatten(part).astype(trees.real_dtype(x)) for part in parts]

    def block_sizes(self, x: PyTree) -> list[int]:
        """Return the length of each block."""
        return [trees.flat_size(part) for part in (jax.tree.leaves(x) if self.blockwise else [x])]

    def check(self, problem: Problem, x: PyTree) -> None:
        super().check(problem, x)
        count = len(jax.tree.leaves(x))
        if self.blockwise and self.directions < count:
            raise InputError(
                "directions", got=self.directions, expected=f"at least one for each of the model's {count} arrays"
            )
