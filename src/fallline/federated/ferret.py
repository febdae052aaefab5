"""Ferret: clients train all parameters of a large model, and send a few numbers.

    client i:   local steps from x to y;   sends a seed, and γ_i = V_iᵀ(y − x)
    server:     sends all seeds, the w_i γ_i, and η_s
    all:        m ← β m + Σ_i w_i V_i γ_i,   x ← x + η_s m

The K columns of V_i are random directions with E[V_i V_iᵀ] = I, which anybody can draw from the seed. Block-wise, each
array of the model has its own K_l of them, in proportion to √d_l ‖Δ_l‖ for its size d_l and its change Δ_l.

| paper  | here                           |
|--------|--------------------------------|
| K      | `directions`                   |
| η_s, β | `server_step_size`, `momentum` |

Source: Y. Shu, W. Hu, S.-K. Ng, B. K. H. Low and F. R. Yu, *Ferret: Federated Full-Parameter Tuning at Scale for Large
Language Models*, ICML 2025 (arXiv 2409.06277), Algorithm 1.

Guarantee: the server's estimate of the mean change has no bias. For d parameters its mean squared error is about
(d/K) Σ w_i² ‖Δ_i‖²; with `shared` directions (d/K) ‖Σ w_i Δ_i‖², which for N clients who agree is N times more.

Departures: the directions are sparse: each coordinate has a random sign, and belongs to one of them. So encoding and
decoding cost O(d) for any K, where the paper's `dense` ones cost O(K d) for the same error. The entries of those are
uniform, which the paper's normal numbers within ±1/√d are up to O(1/d). The K_l are those of the least squared error.
A client downloads the model if that is shorter than the updates that it has missed. The default η_s is ours: it
minimizes −η a + η² (a + c)/2, where a is the slope of the loss along Δ and c its curvature along the error of the
estimate. Each client measures both on one batch. For local steps that solve a quadratic problem this gives about
N K/(N K + d).

Use it where communication is what costs, and a noisy step does no harm. With error feedback
(`fallline.distributed.double_squeeze`) compression costs less accuracy, but every client has to keep a memory.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple, Unpack

import equinox as eqx
import jax
from jaxtyping import Array, Float, Int, PyTree

from ..core.arrays import _arrays as arrays
from ..core.arrays._keys import fold_into_key, split_keys
from ..core.errors import InputError, check_count, check_flag, check_fraction
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..distributed._schedules import ScalarOrSchedule
from ..distributed.cluster.sharded import Batch, Sharded
from ..distributed.protocol.client import Client, evaluate_schedule
from ..distributed.protocol.federation import AggregatedReplies, Network, Reply, Task, UpdateLog
from ..parts._number_types import Count, Scalar
from ._ferret.projection import Projection, Sketch
from .local import ClientContext, ClientOptions, FedAvg, make_fed_avg_fields

__all__ = ["ferret"]

_PARAMETERS_PER_DIRECTION = 1024  # by default, for a large model
_MIN_DEFAULT_DIRECTIONS = 1021  # 4 kB; a prime, so that a direction does not stay in one column of a matrix

_SMALL_NOISE = 0.03  # noise of this fraction of the model's norm is always allowed
_SMOOTHING = 0.7  # the weight of the past in the running means of slope and curvature

# Measuring slope and curvature costs about two local steps, so a large model does it only every few rounds.
_LARGE_MODEL_PARAMETERS = 10**6
_PROBE_INTERVAL = 4

# The slope is a secant over this fraction of the change: long beside rounding errors, and within 13% for a quadratic.
_SECANT_LENGTH = 0.25

_VALUES_PER_PROBE = 4  # evaluations of the loss that one measurement of slope and curvature takes

# These numbers are folded into a client's key. The local steps have used the numbers 0 and 1.
_SKETCH_KEY_TAG = 2
_NOISE_KEY_TAG = 3


class Update(NamedTuple):
    """All that a client needs to repeat a step of the server: the weighted sketches, stacked, and η_s."""

    sketches: Sketch
    step_size: Float[Array, ""]


class Server(NamedTuple):
    """The server's memory."""

    seed: Array  # of shared directions that are not redrawn
    norms: Float[Array, " blocks"]  # the mean of the clients' last changes, for shared budgets
    velocity: PyTree
    shape: Float[Array, " 2"]  # the running means of the slope a and the curvature c
    version: Int[Array, ""]
    client_versions: Int[Array, " clients"]  # the version from which each client can replay
    update: Update


class Ferret(FedAvg):
    """The method of `ferret`. A client remembers its seed if that is not redrawn. A momentum of None is 0."""

    momentum: Scalar | None
    directions: int | None = eqx.field(static=True)
    blockwise: bool = eqx.field(static=True)
    redrawn: bool = eqx.field(static=True)
    shared: bool = eqx.field(static=True)
    dense: bool = eqx.field(static=True)

    def make_projection(self, x: PyTree) -> Projection:
        """Build the codec for this model."""
        sizes = tuple(arrays.flat_size(block) for block in (jax.tree.leaves(x) if self.blockwise else [x]))
        count = self.directions
        if count is None:
            odd_count = sum(sizes) // _PARAMETERS_PER_DIRECTION | 1
            count = max(_MIN_DEFAULT_DIRECTIONS, odd_count, len(sizes))
        if not self.dense:  # with a sparse direction for every parameter, the codec is already exact
            count = min(count, max(sum(sizes), len(sizes)))
        return Projection(sizes, count, is_dense=self.dense)

    def count_sketches(self, problem: Sharded) -> int:
        """Count the independent estimates in a round."""
        return 1 if self.shared else self.sampled or problem.workers.count

    # ---- the server

    def init_server_memory(self, problem: Sharded, x: PyTree, key: Array) -> Server:
        """Build the server's memory before the first round."""
        xp = arrays.small_array_namespace(x)
        dtype = arrays.real_dtype(x)
        projection = self.make_projection(x)
        seed = xp.asarray(jax.random.key_data(key))

        # The norms of the last change decide how many random directions each block of the model gets. There is no
        # change yet, so assume that all its entries are 1.
        block_norms = xp.sqrt(xp.array(projection.sizes, dtype))

        # A sketch is a compressed change of the model, with `projection.count` coefficients. A round's update has one
        # sketch if the clients share their directions, and otherwise one per client. It starts as zeros.
        sketch_template = Sketch(seed, projection.allocate_directions(block_norms), xp.zeros(projection.count, dtype))
        sketch_count = self.count_sketches(problem)
        zero_sketches = jax.tree.map(lambda leaf: xp.zeros((sketch_count, *leaf.shape), leaf.dtype), sketch_template)
        return Server(
            seed=seed,
            norms=block_norms,
            velocity=None if self.momentum is None else arrays.zeros_like(x),
            shape=xp.zeros(2, dtype),
            version=xp.int32(0),  # the number of updates so far
            client_versions=xp.zeros(problem.workers.count, xp.int32),
            update=Update(sketches=zero_sketches, step_size=xp.zeros((), dtype)),
        )

    def exchange(
        self, network: Network, work: Task, chosen: Array, x: PyTree, server: PyTree, key: Array
    ) -> tuple[PyTree, PyTree]:
        """Collect the clients' compressed changes, and apply their weighted mean to the model.

        Each client sends a sketch, which holds the coefficients of its change along random directions. Unless the user
        has set the server's step size, each client also measures a slope and a curvature that determine this step size.

        `work` is the task that the clients run, and `server` is the server's memory. Return the new model and memory.
        """
        xp = network.xp
        if self.shared:  # All clients use the same directions.
            sketches, block_norms, slope_and_curvature = self._collect_mean_sketch(
                network, work, chosen, x, server, key
            )
        else:
            sketches, slope_and_curvature = _collect_client_sketches(network, work, chosen, x)
            block_norms = server.norms

        step_size, running_means = self._choose_server_step(network, server.shape, slope_and_curvature)
        update = Update(sketches, xp.asarray(step_size, sketches.coefficients.dtype))

        client_versions = self.sync_client_versions(network, chosen, x, server)

        # The server applies the update in the same way as the clients will.
        new_x, velocity = self.replay_update(x, server.velocity, update)
        return new_x, Server(
            seed=server.seed,
            # The norms of the change's blocks decide how many directions each block gets in the next round.
            norms=block_norms,
            velocity=velocity,
            shape=running_means,
            version=server.version + 1,  # the number of updates so far
            client_versions=client_versions,
            update=update,
        )

    def _collect_mean_sketch(
        self, network: Network, work: Task, chosen: Array, x: PyTree, server: Server, key: Array
    ) -> tuple[Sketch, Array, Array | None]:
        """Choose random directions for all clients, and collect the mean coefficients of their changes along these.

        Return the mean sketch as a stack of one, the mean norm of the changes in each block of the model, and the mean
        array [slope, curvature] or None if that was not measured.
        """
        draws_new_directions = self.redrawn
        seed = network.xp.asarray(jax.random.key_data(key)) if draws_new_directions else server.seed
        directions_per_block = self.make_projection(x).allocate_directions(server.norms)
        directions = seed, directions_per_block

        # x does not travel, since the clients rebuild it from the server's updates.
        replies = network.ask(work, (x, directions), chosen, self.project, is_replayed=True)
        compressed_change, slope_and_curvature = replies.mean
        coefficients, block_norms = compressed_change
        stack_of_one = jax.tree.map(lambda array: array[None], Sketch(seed, directions_per_block, coefficients))
        return stack_of_one, block_norms, slope_and_curvature

    def _choose_server_step(
        self, network: Network, running_means: Array, slope_and_curvature: Array | None
    ) -> tuple[PyTree, Array]:
        """Return the server's step size, and the updated running means of the slope and the curvature.

        `slope_and_curvature` has this round's measurements, or is None if the user has set the step size. Otherwise the
        step size η minimizes the quadratic model

            −η · slope + η² (slope + curvature) / 2.

        With momentum β, the result is (1 − β) η.
        """
        if slope_and_curvature is None:
            return evaluate_schedule(self.server_step_size, network.round), running_means

        xp = network.xp
        new_means = _SMOOTHING * running_means + (1 - _SMOOTHING) * slope_and_curvature
        slope, curvature = new_means
        step_size = xp.maximum(slope, 0) / xp.where(slope > 0, slope + xp.maximum(curvature, 0), 1)
        if self.momentum is None:
            return step_size, new_means
        return (1 - self.momentum) * step_size, new_means

    def sync_client_versions(
        self, network: Network, chosen: Array, x: PyTree, server: Server
    ) -> Int[Array, " clients"]:
        """Count what the chosen clients download, and return the version from which each client can now replay updates.

        A client gets the updates that it has missed, or the model if that is shorter. The model comes without the
        velocity, so with momentum that client cannot replay later updates.
        """
        xp = network.xp
        was_asked = network.make_client_mask(chosen)
        model_bytes = float(arrays.count_bytes(x))
        missed_bytes = (server.version - server.client_versions) * float(arrays.count_bytes(server.update))
        network.count_download(xp.sum(was_asked * xp.minimum(missed_bytes, model_bytes)))
        has_no_momentum = self.momentum is None or self.momentum == 0
        can_replay = (missed_bytes < model_bytes) | has_no_momentum
        return xp.where(was_asked & can_replay, server.version, server.client_versions)

    def update_log(self, server: PyTree) -> UpdateLog:
        return UpdateLog(server.version, server.update, server.velocity)

    def replay_update(self, x: PyTree, carried: PyTree, update: PyTree) -> tuple[PyTree, PyTree]:
        sketches, step_size = update
        projection = self.make_projection(x)
        if self.momentum is None:
            return projection.add_decoded(x, sketches._replace(coefficients=step_size * sketches.coefficients)), None
        velocity = arrays.cast_like(projection.add_decoded(arrays.scale(self.momentum, carried), sketches), carried)
        return arrays.cast_like(arrays.add_scale(x, step_size, velocity), x), velocity

    # ---- a client

    def init_client_memory(self, client: Client, x: PyTree, key: Array) -> PyTree:
        if self.redrawn or self.shared:
            return None
        return arrays.small_array_namespace(x).asarray(jax.random.key_data(key))

    def train_locally(
        self, context: ClientContext, key: Array, order: Array | None = None, first: Count | None = None
    ) -> tuple[Reply, PyTree]:
        """Take a client's local steps and compress their change. Return the reply and the last local model.

        The reply's message has the change in the form that is sent, and the array [slope, curvature] from which the
        server chooses its step size. The array is None if the user has set that step size.

        For an optional curriculum, `order` ranks the examples, and `first[k]` is the number of top-ranked examples from
        which step k draws.
        """
        reply, local_model = super().train_locally(context, key, order, first)
        xp = arrays.small_array_namespace(local_model)
        change = reply.message

        # The model is compressed block by block. A block with a larger change gets more random directions.
        block_norms = self.make_projection(change).block_norms(change)

        sketch_seed = xp.asarray(jax.random.key_data(fold_into_key(key, _SKETCH_KEY_TAG)))
        noise_seed = xp.asarray(jax.random.key_data(fold_into_key(key, _NOISE_KEY_TAG)))
        change_message, directions_per_block = self._make_payload(context, change, block_norms, sketch_seed)
        if self.server_step_size is not None:
            return reply._replace(message=(change_message, None)), local_model

        # Measure on the batch of the first local step, so that the slope has the same sampling noise as the change. The
        # key is split as in the parent's `train_locally`, which reproduces that batch.
        client = context.client
        batch_key, _ = split_keys(key, 2)
        batch_of_step = client.batches(self.max_local_steps(client.problem), batch_key, order, first)
        first_batch = batch_of_step(xp.int32(0))
        slope_and_curvature, measurement_calls = self._measure_if_due(
            context, change, block_norms, directions_per_block, first_batch, noise_seed
        )
        return reply._replace(
            message=(change_message, slope_and_curvature), calls=reply.calls + measurement_calls
        ), local_model

    def _make_payload(
        self, context: ClientContext, change: PyTree, block_norms: Array, new_seed: Array
    ) -> tuple[PyTree, Array]:
        """Return what a client sends for its change, and the number of random directions for each block of the model.

        If all clients share the directions, the payload is the pair (change, block norms), which the network compresses
        later. Otherwise the payload is a `Sketch` along the client's own directions.
        """
        if self.shared:
            _shared_seed, directions_per_block = context.server_extras
            return (change, block_norms), directions_per_block

        projection = self.make_projection(change)
        directions_per_block = projection.allocate_directions(block_norms)
        stored_seed = context.memory  # A client that keeps its directions remembers their seed.
        seed = new_seed if self.redrawn else stored_seed
        coefficients = projection.encode(change, seed, directions_per_block)
        return Sketch(seed, directions_per_block, coefficients), directions_per_block

    def _measure_if_due(
        self,
        context: ClientContext,
        change: PyTree,
        block_norms: Array,
        directions_per_block: Array,
        batch: Batch,
        noise_seed: Array,
    ) -> tuple[Array, Calls]:
        """Measure the loss's slope along a client's change, and the loss's curvature along the compression error.

        A large model is measured only every few rounds. In the other rounds both numbers are 0. The server uses only
        the ratio of their running means, which zeros do not change.

        **Arguments:**
        - `block_norms`: the norm of the change in each block of the model.
        - `directions_per_block`: the number of random directions to which each block is compressed.
        - `noise_seed`: the seed of a random vector that imitates the compression error.

        Return the array [slope, curvature] and the oracle calls, which are 0 without a measurement.
        """
        client = context.client
        xp = arrays.small_array_namespace(change)
        projection = self.make_projection(change)

        # The server averages several independent compressions, which divides the squared error by their number.
        relative_squared_errors = projection.relative_errors(directions_per_block) / self.count_sketches(client.problem)
        error_norms = block_norms * xp.sqrt(relative_squared_errors)
        change_norm = xp.linalg.norm(block_norms)

        def measure() -> Array:
            return self.measure_slope_and_curvature(context, change, change_norm, error_norms, batch, noise_seed)

        def return_zeros() -> Array:
            return xp.zeros(2, block_norms.dtype)

        is_due = sum(projection.sizes) < _LARGE_MODEL_PARAMETERS or client.round % _PROBE_INTERVAL == 0
        return arrays.call_if_else(is_due, measure, return_zeros), Calls(local_value=_VALUES_PER_PROBE * is_due)

    def measure_slope_and_curvature(
        self, context: ClientContext, change: PyTree, distance: Array, errors: Array, batch: Batch, seed: Array
    ) -> Array:
        """Measure how fast the loss falls along a client's change, and the loss's curvature along random noise.

        The noise imitates the error of compressing the change. The server takes the step size slope / (slope +
        curvature) from these two numbers.

        **Arguments:**
        - `distance`: the norm of the `change`.
        - `errors`: the expected norm of that error in each block of the model's parameters.
        - `seed`: the seed of the random signs that simulate this noise.

        Return the array [slope, curvature].
        """
        x = context.x
        xp = arrays.small_array_namespace(x)

        # Limit the server's step size, so that the noise of its step has a norm of at most `max_noise`: twice the norm
        # of the change, or a small fraction of the model's norm if that is more.
        noise_norm = xp.linalg.norm(errors)
        max_noise = xp.maximum(2 * distance, _SMALL_NOISE * arrays.norm(x))
        safe_noise_norm = noise_norm + (noise_norm == 0)
        max_step = xp.where(noise_norm > max_noise, max_noise / safe_noise_norm, 1)

        def batch_loss(point: PyTree) -> Array:
            return context.client.batch_value(arrays.cast_like(point, x), batch)

        # The slope is a forward difference along the change.
        center_loss = batch_loss(x)
        slope = (center_loss - batch_loss(arrays.add_scale(x, _SECANT_LENGTH, change))) / _SECANT_LENGTH

        # The curvature is a central difference along the noise, at the largest step size. `add_noise` adds to x a
        # random vector with the given norm in each block. Both signs use the same vector.
        projection = self.make_projection(x)
        side_losses = sum(batch_loss(projection.add_noise(x, sign * max_step * errors, seed)) for sign in (-1, 1))
        measured_curvature = (side_losses - 2 * center_loss) / max_step**2

        # This floor on the curvature ensures that slope / (slope + curvature) ≤ max_step.
        curvature = xp.maximum(measured_curvature, slope * (1 / max_step - 1))
        return xp.stack([slope, curvature]).astype(arrays.real_dtype(x))

    def project(self, reply: PyTree, message: PyTree) -> PyTree:
        """Replace the change in a client's reply by its coefficients along the shared directions."""
        (change, norms), slope_and_curvature = reply
        _, (seed, budget) = message
        return (self.make_projection(change).encode(change, seed, budget), norms), slope_and_curvature

    # ---- before a run

    def check(self, problem: Problem, x: PyTree) -> None:
        super().check(problem, x)
        count = len(jax.tree.leaves(x))
        if self.blockwise and self.directions is not None and self.directions < count:
            raise InputError(
                "directions", got=self.directions, expected=f"at least one for each of the model's {count} arrays"
            )

    def for_deployment(self) -> Ferret:
        return self if self.momentum else dataclasses.replace(self, momentum=None)  # then nobody keeps a velocity


def _weight_sketches(network: Network, replies: AggregatedReplies, chosen: Array) -> tuple[Sketch, Array | None]:
    """Scale each chosen client's sketch by the client's weight, so that the sketches add up to the mean change.

    A sketch is a compressed change of the model. A client may also have sent two measurements of its loss: the slope
    along its change, and the curvature along a simulated compression error.

    Return the scaled sketches, and the combined array [slope, curvature] or None if these were not measured.
    """
    xp = network.xp
    stacked_messages = replies.mean  # For a stacked request, this field holds all messages instead of their mean.
    sketches, measurements = stacked_messages

    # A client that did not reply has the loss NaN, and gets no weight. The other weights are rescaled to sum to 1.
    raw_weights = xp.where(xp.isnan(replies.losses), 0, network.problem.weights)[chosen]
    safe_total = xp.where(replies.total_weight > 0, replies.total_weight, 1)
    weights = (raw_weights / safe_total).astype(sketches.coefficients.dtype)
    weighted_sketches = sketches._replace(coefficients=weights[:, None] * sketches.coefficients)
    if measurements is None:
        return weighted_sketches, None

    # Column 0 has the clients' slopes, and column 1 has their curvatures.
    slope = weights @ measurements[:, 0]

    # Independent errors combine with squared weights, and so do their curvatures. Each of the n clients has already
    # divided its error's variance by n, as for equal weights. The factor n undoes that division.
    client_count = len(chosen)
    curvature_weights = client_count * weights**2
    curvature = curvature_weights @ measurements[:, 1]
    return weighted_sketches, xp.stack([slope, curvature])


def _collect_client_sketches(network: Network, work: Task, chosen: Array, x: PyTree) -> tuple[Sketch, Array | None]:
    """Collect a sketch from each chosen client, along random directions that the client has drawn itself.

    Return the stacked sketches times the clients' weights, and the array [slope, curvature] if that was measured.
    """
    shared_directions = None

    # x does not travel, since the clients rebuild it from the server's updates.
    replies = network.ask(work, (x, shared_directions), chosen, is_replayed=True, is_stacked=True)
    return _weight_sketches(network, replies, network.xp.asarray(chosen))


def ferret(
    step_size: ScalarOrSchedule | None = None,
    directions: int | None = None,
    *,
    server_step_size: ScalarOrSchedule | None = None,
    momentum: float = 0.0,
    blockwise: bool = False,
    redrawn: bool = True,
    shared: bool = False,
    dense: bool = False,
    **options: Unpack[ClientOptions],
) -> Ferret:
    """Ferret (Shu et al. 2025), a method for `train`.

    Each client takes local steps, and sends only the coefficients of its change along K random directions.

    **Arguments:**
    - `directions`: K. A client sends these K numbers in a round, and a few more for each block of the model. The
      default is the number of parameters divided by 1,024, but at least 1,021. Unless the directions are `dense`, K is
      capped at the number of parameters. At that cap the compression is exact.
    - `server_step_size`: η_s, a number or a schedule. By default it is measured during the run, as described below.
    - `momentum`: β, at least 0 and below 1.
    - `blockwise`: whether each array of the model is a block with its own directions. Otherwise the model is one block.
    - `redrawn`: False keeps the first round's directions, so that the model stays in their span.
    - `shared`: whether all N clients use the same directions. A round's download is then K numbers instead of N K.
    - `dense`: whether every direction has all coordinates of its block, as in the paper.
    - `step_size`, `options`: as for `fed_avg`.

    To measure η_s, each client evaluates the loss of one batch four times. This happens in every round, or in every
    fourth round for a model with a million parameters or more. The measured η_s is at most 1 − β. It is also limited so
    that the compression error moves the model by at most twice a client's step, or by 3% of the model's norm if that is
    more.

    A client downloads the updates of all rounds that it has missed. If the model is shorter than these updates, the
    client downloads the model instead. With `momentum`, that client must then download the model in every later round.
    The counters `state.bytes_up` and `state.bytes_down` leave out the model that a node gets on joining and at the end.

    **Returns:** a method for `train`, or a solver of `Clients` for `minimize`.

    **Raises:** `InputError` for a number out of range; and when a run begins, for fewer directions than blocks.

    **Example:** Linear regression over four clients, each of which sends one random projection of its update.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> features = np.random.default_rng(0).normal(size=(4, 100, 2))
    >>> clients = [(X, X @ [2.0, -1.0]) for X in features]
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> method = fl.federated.ferret(0.02, directions=1)
    >>> print(fl.federated.train(loss, np.zeros(2), clients, method, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    if directions is not None:
        check_count("directions", directions, 1)
        directions = int(directions)
    check_fraction("momentum", momentum)
    check_flag("blockwise", blockwise)
    check_flag("redrawn", redrawn)
    check_flag("shared", shared)
    check_flag("dense", dense)

    # `make_fed_avg_fields` checks the options as `fed_avg` does, which needs a server step size. Here None means that
    # it is measured in each round, so it is filled in afterward.
    if server_step_size is None:
        fields = make_fed_avg_fields(step_size, options)
        fields["server_step_size"] = None
    else:
        fields = make_fed_avg_fields(step_size, {**options, "server_step_size": server_step_size})
    return Ferret(
        **fields,
        momentum=1.0 * momentum,
        directions=directions,
        blockwise=blockwise,
        redrawn=redrawn,
        shared=shared,
        dense=dense,
    )
