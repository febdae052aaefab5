"""Ferret as release 0.3.0 ran it. Only its stored runs come here, so its fields and its steps must not change."""

from __future__ import annotations

import math
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, Int, PyTree

from ...core.arrays import trees
from ...core.arrays._arrays import count_bytes
from ...core.errors import InputError
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls
from ...distributed.cluster.sharded import Batch, Sharded
from ...distributed.protocol.client import evaluate_schedule
from ...distributed.protocol.federation import Network, Reply, Task, UpdateLog
from ...parts._number_types import Count, Scalar
from ..local import ClientContext, FedAvg
from .directions import budgets, decode, encode, generate_direction

_SMALL_NOISE = 0.03  # noise of this fraction of the model's norm is always allowed
_SMOOTHING = 0.7  # the weight of the past in the running means of slope and curvature

_GRADIENTS_PER_PROBE = 3  # for the slope and the curvature: one at the model, and one on either side of it


def _simulate_compression_error(change_blocks: list[Array], directions_per_block: Array, key: Array) -> Array:
    """Draw a vector that is about as long as the error of compressing a change to random directions.

    With K directions for a block Δ of the change, each entry of the error has the standard deviation ‖Δ‖ / √K.
    """
    # The entries of a random direction have the variance 1/3, which the factor √3 raises to 1.
    scales = [
        trees.norm(block) * jnp.sqrt(3 / direction_count)
        for block, direction_count in zip(change_blocks, directions_per_block, strict=True)
    ]
    return jnp.concatenate([scale * generate_direction(key, i, change_blocks[i]) for i, scale in enumerate(scales)])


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

        `work` is the task that the clients run, and `server` is the server's memory. Return the new model and memory.
        """
        # The model is divided into blocks. A block whose last change was larger gets more directions.
        seed = jax.random.key_data(key) if self.redrawn else server.seed  # new directions, or those of the first round
        directions_per_block = budgets(server.norms, self.directions)

        # The task needs x. With `is_replayed`, x is not counted as sent, since real clients rebuild it from updates.
        replies = network.ask(work, (x, (seed, directions_per_block)), chosen, self.project, is_replayed=True)
        compressed_change, slope_and_curvature = replies.mean
        coefficients, block_norms = compressed_change
        step_size, running_means = self._choose_server_step(network, server, slope_and_curvature)

        # Every client downloads this compact update, unless the flag `was_answered` is false for lack of replies.
        update = Update(seed, directions_per_block, coefficients, jnp.asarray(step_size, coefficients.dtype))
        download_bytes = float(network.num_clients * count_bytes(update))
        network.count_download(network.was_answered * download_bytes)

        new_x, velocity = self.replay_update(x, server.velocity, update)
        return new_x, Server(
            seed=server.seed,
            norms=block_norms if self.blockwise else server.norms,
            velocity=velocity,
            shape=running_means,  # running means of the loss's slope and curvature
            version=server.version + 1,
            update=update,
        )

    def _choose_server_step(
        self, network: Network, server: Server, slope_and_curvature: Array | None
    ) -> tuple[PyTree, Array]:
        """Return the server's step size, and the updated running means of the loss's slope and curvature.

        `slope_and_curvature` has this round's measurements, or is None if the user has set the step size. Otherwise the
        best step size η minimizes the quadratic model

            −η · slope + η² (slope + curvature) / 2.
        """
        old_means = server.shape  # the shape of the loss: its slope and its curvature
        if slope_and_curvature is None:
            return evaluate_schedule(self.server_step_size, network.round), old_means

        new_means = _SMOOTHING * old_means + (1 - _SMOOTHING) * slope_and_curvature
        slope, curvature = new_means
        best_step_size = jnp.where(slope > 0, slope / (slope + jnp.maximum(curvature, 0)), 0)

        # In the long run, momentum multiplies each step by 1 / (1 − momentum). The step size makes up for that.
        return (1 - self.momentum) * best_step_size, new_means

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

        The reply's message has the client's change and the array [slope, curvature], from which the server chooses its
        step size. The array is None if the user has set that step size.

        For an optional curriculum, `order` ranks the examples, and `first[k]` is the number of top-ranked examples from
        which step k draws.
        """
        reply, local_model = super().train_locally(context, key, order, first)
        if self.server_step_size is not None:
            return reply._replace(message=(reply.message, None)), local_model

        # Measure on the batch of the first local step, so that the slope has the same sampling noise as the change. The
        # key is split as in the parent's `train_locally`, which reproduces that batch.
        client = context.client
        batch_key, noise_key = jax.random.split(key)
        batch_of_step = client.batches(self.max_local_steps(client.problem), batch_key, order, first)
        first_batch = batch_of_step(jnp.int32(0))

        # The parent's message is a pair: the change as a list of blocks, and the norms of these blocks.
        change_blocks, _block_norms = reply.message
        slope_and_curvature = self.measure_slope_and_curvature(context, change_blocks, first_batch, noise_key)
        calls = reply.calls + Calls(local_gradient=_GRADIENTS_PER_PROBE)
        return reply._replace(message=(reply.message, slope_and_curvature), calls=calls), local_model

    def measure_slope_and_curvature(
        self, context: ClientContext, blocks: list[Array], batch: Batch, key: Array
    ) -> Float[Array, " 2"]:
        """Measure how fast the loss falls along a client's change, and its curvature along the compression error.

        `blocks` is the change, as a list of vectors. Return the array [slope, curvature], from which the server
        computes

            step size = slope / (slope + curvature).
        """
        x = context.x

        # With the model, the server has sent how many random directions compress each block.
        _seed, directions_per_block = context.server_extras

        # The noise is a random vector that imitates the compression error.
        noise = _simulate_compression_error(blocks, directions_per_block, key)
        max_step_size = self.max_server_step_size(x, trees.norm(noise))

        def value_and_derivative(sign: Array) -> tuple[Array, Array]:
            """Return the loss at x + sign · max_step_size · noise, and its derivative along the change."""
            point = trees.unflatten(trees.flatten(x) + sign * max_step_size * noise, x)
            value, gradient = context.client.gradient(point, batch)
            return value, jnp.vdot(trees.flatten(gradient), jnp.concatenate(blocks), precision="highest")

        # Entries 0, 1 and 2 belong to x, to the point behind x and to the point ahead of x. The slope is taken at x,
        # and the curvature is a central second difference.
        values, derivatives = jax.lax.map(value_and_derivative, jnp.array([0, -1, 1], noise.dtype))
        slope = -derivatives[0]
        curvature = (values[1] + values[2] - 2 * values[0]) / max_step_size**2

        # This bound solves slope / (slope + curvature) ≤ max_step_size for the curvature.
        min_curvature = slope * (1 / max_step_size - 1)
        return jnp.stack([slope, jnp.maximum(curvature, min_curvature)])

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
