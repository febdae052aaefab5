"""The workers of a round: all simulated on one device, or an equal number of them on each device of a mesh.

A "stage" is a function of stacked arrays, with one entry for each worker on this device, and of shared arrays.
`run_on_devices` runs it on every device. Inside of it, `map_workers` maps over the workers on this device,
`gather` collects the entries of all workers on every device, and `transpose` collects on each device its blocks from
all workers. With one device the last two do nothing, so that the same code runs a simulation and a real system.

With `exact=True` the results are equal bit for bit, simulated or real, on any number of devices. Then the workers run
one after another in a compiled loop with barriers, which prevent the compiler from fusing their work in a way that
depends on their number. By default, small models run side by side under `vmap`, which is faster and agrees up to
rounding. For large models that would be slower, and need memory for all workers at once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from jaxtyping import Array, Int, PyTree

from ...core.errors import InputError, check_count

__all__ = ["WORKER_AXIS", "Workers", "mesh_of"]

WORKER_AXIS = "workers"
_MAX_VECTORIZED_SIZE = 1 << 20  # of the shared arrays; with larger ones, `vmap` is slower than a loop over the workers
_MAX_UNROLLED_ROWS = 64  # a longer sum is a loop, which keeps the compiled program small


def mesh_of(devices: list[Any] | None = None) -> Mesh:
    """Build a mesh of all devices of all processes, or of the given ones, to distribute workers over."""
    if devices is None:
        devices = jax.devices()
    elif not isinstance(devices, list | tuple) or not all(isinstance(device, jax.Device) for device in devices):
        raise InputError("devices", got=repr(devices), expected="a list of devices of JAX, or None for all")
    return Mesh(np.asarray(devices), (WORKER_AXIS,))


class Workers(eqx.Module):
    """`count` workers, numbered from 0.

    **Arguments:** `mesh` — a mesh with the single axis `"workers"`, over devices of one or several processes; each
    device gets an equal share of the workers, in order. None simulates all on one device. `exact` — whether the bits
    must not depend on the devices.

    **Raises:** `InputError` if the shares would not be equal.
    """

    count: int = eqx.field(static=True)
    mesh: Mesh | None = eqx.field(static=True)
    exact: bool = eqx.field(static=True)

    def __init__(self, count: int, mesh: Mesh | None = None, *, exact: bool = False):
        """Check that the mesh has the one axis of workers, and that its devices get equally many."""
        check_count("count", count, 1)
        if mesh is not None:
            expected = f"a mesh with one axis named {WORKER_AXIS!r}: see mesh_of"
            if not isinstance(mesh, Mesh):
                raise InputError("mesh", got=type(mesh).__name__, expected=expected)
            if mesh.axis_names != (WORKER_AXIS,):
                raise InputError("mesh", got=f"axes {mesh.axis_names}", expected=expected)
            if count % mesh.size:
                expected = f"a multiple of the {mesh.size} devices of the mesh, for equal shares"
                raise InputError("workers", got=count, expected=expected)
        self.count = int(count)
        self.mesh = mesh
        self.exact = exact

    @property
    def num_devices(self) -> int:
        """The number of devices."""
        return 1 if self.mesh is None else self.mesh.size

    @property
    def workers_per_device(self) -> int:
        """The number of workers on each device."""
        return self.count // self.num_devices

    def local_worker_ids(self) -> Int[Array, " local"]:
        """Return the numbers of the workers on this device. Call it inside `run_on_devices`."""
        first = 0 if self.mesh is None else jax.lax.axis_index(WORKER_AXIS) * self.workers_per_device
        return first + jnp.arange(self.workers_per_device)

    def put_on_devices(self, stacked: PyTree) -> PyTree:
        """Place arrays with a leading worker axis on the devices as `run_on_devices` needs them."""
        if self.mesh is None:
            return stacked
        sharding = NamedSharding(self.mesh, PartitionSpec(WORKER_AXIS))

        def place(leaf: Array | np.ndarray) -> Array:
            if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
                return leaf
            host = np.asarray(leaf)
            return jax.make_array_from_callback(host.shape, sharding, lambda index: host[index])

        return jax.tree.map(place, stacked)

    def run_on_devices(
        self, stage: Callable[[PyTree, PyTree], tuple[PyTree, PyTree]]
    ) -> Callable[..., tuple[PyTree, PyTree]]:
        """Run `stage(stacked, shared) -> (stacked, shared)` on every device. Shared results must be equal on all."""
        if self.mesh is None:
            return stage
        specs = (PartitionSpec(WORKER_AXIS), PartitionSpec())
        return jax.shard_map(stage, mesh=self.mesh, in_specs=specs, out_specs=specs, check_vma=False)

    def can_vectorize(self, shared: PyTree) -> bool:
        """Whether workers who share these arrays run under `vmap`."""
        return not self.exact and sum(jnp.size(leaf) for leaf in jax.tree.leaves(shared)) <= _MAX_VECTORIZED_SIZE

    def map_workers(self, work: Callable[[PyTree, PyTree], PyTree], stacked: PyTree, shared: PyTree) -> PyTree:
        """Call `work(entry, shared)` for each entry along the leading axis of `stacked`, and stack the results."""
        results, _ = self.map_with_memory(lambda entry, _, shared: (work(entry, shared), None), stacked, None, shared)
        return results

    def map_with_memory(
        self,
        work: Callable[[PyTree, PyTree, PyTree], tuple[PyTree, PyTree]],
        stacked: PyTree,
        stacked_memories: PyTree,
        shared: PyTree,
    ) -> tuple[PyTree, PyTree]:
        """Call `work(entry, memory, shared) -> (result, new memory)` for each worker.

        `stacked` has each worker's entry along its leading axis, and `stacked_memories` has the state that each worker
        keeps between calls. `shared` is the same for all workers.

        The workers normally run together under `vmap`. They run one after another if the shared arrays are large, or if
        `self.exact` demands results that are reproducible bit for bit.

        Return the stacked results and the new memories.
        """
        if self.can_vectorize(shared):
            return jax.vmap(work, in_axes=(0, 0, None))(stacked, stacked_memories, shared)

        def run_worker(carry: PyTree, index_and_entry: PyTree) -> tuple[PyTree, PyTree]:
            memories, shared = carry
            index, entry = index_and_entry
            memory = jax.tree.map(lambda a: jax.lax.dynamic_index_in_dim(a, index, keepdims=False), memories)

            # The barriers keep the compiler from fusing a worker's code with its surroundings, which could change
            # rounding.
            entry, memory, shared = jax.lax.optimization_barrier((entry, memory, shared))
            result, memory = jax.lax.optimization_barrier(work(entry, memory, shared))

            def store(stack: Array, new: Array) -> Array:
                return jax.lax.dynamic_update_index_in_dim(stack, new.astype(stack.dtype), index, 0)

            return (jax.tree.map(store, memories, memory), shared), result

        indices = jnp.arange(jax.tree.leaves(stacked)[0].shape[0])
        (memories, _), results = jax.lax.scan(run_worker, (stacked_memories, shared), (indices, stacked))
        return results, memories

    def map_and_gather(self, work: Callable[..., PyTree], *stacked: PyTree) -> PyTree:
        """Compute `vmap(work)(*stacked)`: each device does the work of its own workers, and all get the results."""

        def on_device(local: PyTree, _: PyTree) -> tuple[None, PyTree]:
            return None, self.gather(jax.vmap(work)(*local))

        _, results = self.run_on_devices(on_device)(stacked, ())
        return results

    def gather(self, stacked: PyTree) -> PyTree:
        """Collect the entries of all workers, in order, on every device. Call it inside `run_on_devices`."""
        if self.mesh is None:
            return stacked
        return jax.tree.map(lambda a: jax.lax.all_gather(a, WORKER_AXIS, tiled=True), stacked)

    def transpose(self, stacked: PyTree) -> PyTree:
        """Exchange (local workers, all blocks, …) for (all workers, this device's blocks, …), in `run_on_devices`."""
        if self.mesh is None:
            return stacked
        return jax.tree.map(lambda a: jax.lax.all_to_all(a, WORKER_AXIS, 1, 0, tiled=True), stacked)

    def mean(self, stacked: PyTree) -> PyTree:
        """Average arrays over all workers, with the result on every device. Call it inside `run_on_devices`.

        Each device sums one slice of the coordinates over all workers, in the order of the workers. So no device has to
        receive the whole arrays of all workers.
        """

        def average(array: Array) -> Array:
            if self.mesh is None:
                return jax.lax.optimization_barrier(sum_in_fixed_order(array)) / self.count
            local_worker_count, *shape = array.shape
            size = int(np.prod(shape))

            # Cut each worker's vector into one slice for each device.
            padding = -size % self.num_devices
            vectors = jnp.pad(array.reshape(local_worker_count, size), ((0, 0), (0, padding)))
            slices = vectors.reshape(local_worker_count, self.num_devices, -1)

            # This device receives its own slice from every worker, and sums these slices.
            received_slices = self.transpose(slices)
            slice_sum = jax.lax.optimization_barrier(sum_in_fixed_order(received_slices))
            total = self.gather(slice_sum).reshape(-1)[:size].reshape(shape)
            return total / self.count

        # The barrier keeps later computations from being fused with this sum, which could change its rounding.
        return jax.lax.optimization_barrier(jax.tree.map(average, stacked))


def sum_in_fixed_order(stacked: Array) -> Array:
    """Sum over the leading axis in a fixed order, so that the rounding does not depend on the other axes."""
    if stacked.shape[0] <= _MAX_UNROLLED_ROWS:
        total = stacked[0]
        for row in range(1, stacked.shape[0]):
            total = total + stacked[row]
        return total
    return jax.lax.fori_loop(1, stacked.shape[0], lambda i, total: total + stacked[i], stacked[0])
