"""Methods without a server, in which each worker has its own copy of the model, and the copies may differ."""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, PyTree

from ...core.algorithms.solver import State
from ...core.arrays import trees
from ...core.errors import InputError
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls
from ...parts._number_types import Scalar
from ...parts.linalg import leading_eigenvector
from ..cluster.sharded import Sharded
from ..cluster.workers import Workers
from ..protocol.method import Answer, Method
from .graphs import Graph, graph_for

__all__ = [
    "Arrivals",
    "OnGraph",
    "ReplicaState",
    "Replicated",
    "describe_nonfinite_workers",
    "draw_arrivals",
    "estimate_curvature_range",
    "format_worker_list",
    "full_gradient",
    "lossy_mean",
    "mean_model",
    "replicate",
    "stack_copies",
    "unflatten_replicas",
]

_LANCZOS_STEPS = 20  # enough for a rough estimate of an extreme eigenvalue
_MAX_LISTED_WORKERS = 8  # a message names so many, and then ends in an ellipsis


class ReplicaState(State):
    """`replicas` has the model of each worker as a vector, and `x` is their mean."""

    replicas: Float[Array, "workers d"]

    @property
    def models(self) -> PyTree:
        """The replicas in the form of `x`, with a leading axis of workers."""
        return unflatten_replicas(self.replicas, self.x)

    @property
    def disagreement(self) -> Float[Array, ""]:
        """The root of the replicas' mean squared distance from their mean, over the norm of the mean."""
        deviation = jnp.sqrt(jnp.sum(jnp.var(self.replicas, axis=0)))
        return jnp.where(deviation > 0, deviation / trees.norm(self.x), 0)


class Replicated(Method):
    """A method whose state is a `ReplicaState`."""

    def answer(self, problem: Problem, state: Any, key: Array) -> Answer:
        remark = f"the model is the mean of replicas that differ from it by {float(state.disagreement):.2g} of its norm"
        return Answer(state.x, None, state, (remark,))

    def cause(self, problem: Problem, state: Any, *, key: Array | None) -> str:
        assert isinstance(problem, Sharded)
        return describe_nonfinite_workers(_have_finite_gradients(problem, state.replicas, state.x))


class OnGraph(Replicated):
    """A method whose workers talk along the edges of a `graph`. None stands for the default of `graph_for`."""

    runs_on_mesh: ClassVar[bool] = False

    graph: Graph | None

    def check(self, problem: Problem, x: PyTree) -> None:
        assert isinstance(problem, Sharded)
        graph_for(problem.workers.count, self.graph)
        if problem.workers.mesh is not None and not self.runs_on_mesh:
            raise InputError("mesh", got="one", expected=f"None: {self.name} simulates its graph on one device")


def stack_copies(tree: PyTree, count: int) -> PyTree:
    """Repeat each array for so many workers, along a new leading axis."""
    return jax.tree.map(lambda a: jnp.broadcast_to(a, (count, *jnp.shape(a))), tree)


def replicate(workers: Workers, tree: PyTree) -> PyTree:
    """Give every worker a copy of the arrays, on the device that runs it."""

    def copy_on_device(_: PyTree, shared: PyTree) -> tuple[PyTree, None]:
        return stack_copies(shared, workers.workers_per_device), None

    replicas, _ = workers.run_on_devices(copy_on_device)((), tree)
    return replicas


def unflatten_replicas(replicas: Float[Array | np.ndarray, "workers d"], template: PyTree) -> PyTree:
    """Reshape the workers' vectors to models such as `template`, with a leading axis of workers."""
    return jax.vmap(lambda v: trees.unflatten(v, template))(replicas)


def mean_model(replicas: Float[Array, "workers d"], template: PyTree) -> PyTree:
    """Average the workers' vectors to a model such as `template`, by a product: XLA sums slowly over this axis."""
    total = jnp.matmul(jnp.ones(len(replicas), replicas.dtype), replicas, precision="highest")
    return trees.unflatten(total / len(replicas), template)


def full_gradient(problem: Sharded, local_data: PyTree, v: Float[Array, " d"], template: PyTree) -> Float[Array, " d"]:
    """Compute a worker's gradient on all its data `local_data`, at the vector v of a model such as `template`.

    It counts as one `local_gradient`, and is NaN where the loss is not finite.
    """
    value, gradient = problem.local_gradient(trees.unflatten(v, template), problem.all_of(local_data))
    return jnp.where(jnp.isfinite(value), trees.flatten(gradient), jnp.nan)


def estimate_curvature_range(problem: Sharded, x: PyTree) -> tuple[Float[Array, ""], Float[Array, ""], Calls]:
    """Estimate the extreme eigenvalues of the workers' Hessians at x.

    Return the smallest eigenvalue of any worker, the largest magnitude of any, and the oracle calls that this took. The
    estimates come from Lanczos' method, so they lie inside the true range.
    """
    vector = trees.flatten(x)

    # Lanczos' method needs a start without structure. This one is irregular, yet needs no random key.
    start = jnp.sin(jnp.arange(1, vector.size + 1, dtype=vector.dtype) ** 1.5)
    steps = min(vector.size, _LANCZOS_STEPS)

    def extreme_eigenvalues(data: PyTree) -> Array:
        """Return the smallest and the largest eigenvalue of the Hessian of the worker with these data."""
        # The gradient is taken at the flat vector v. The argument x only supplies the model's shapes.
        _, hessian_product = jax.linearize(lambda v: full_gradient(problem, data, v, x), vector)

        def extreme_eigenvalue(sign: Array) -> Array:
            """Return the largest eigenvalue for the sign 1. For −1 return the smallest, by negating the Hessian."""
            unit_start = start / trees.norm(start)

            # The first result of `leading_eigenvector` is the eigenvalue.
            return sign * leading_eigenvector(lambda u: sign * hessian_product(u), unit_start, steps)[0]

        return jax.lax.map(extreme_eigenvalue, jnp.array([-1, 1], vector.dtype))

    # `run_on_devices` passes (divided inputs, shared inputs), and expects (divided results, shared results). Here the
    # data are divided, and the gathered eigenvalues of all workers are shared. The other two are empty.
    def on_device(data: PyTree, _: PyTree) -> tuple[None, Array]:
        return None, problem.workers.gather(jax.lax.map(extreme_eigenvalues, data))

    _, eigenvalues = problem.workers.run_on_devices(on_device)(problem.data, ())
    return jnp.min(eigenvalues), jnp.max(jnp.abs(eigenvalues)), Calls(hvp=2 * steps)


@eqx.filter_jit
def _have_finite_gradients(problem: Sharded, replicas: Array, template: PyTree) -> Bool[Array, " workers"]:
    """Check for each worker whether its loss and its gradient are finite at its own model."""

    def on_device(local: PyTree, like: PyTree) -> tuple[None, Array]:
        def is_finite(worker: PyTree) -> Array:
            data, model = worker
            return jnp.isfinite(full_gradient(problem, data, model, like)).all()

        return None, problem.workers.gather(jax.lax.map(is_finite, local))

    _, are_finite = problem.workers.run_on_devices(on_device)((problem.data, replicas), template)
    return are_finite


def format_worker_list(numbers: np.ndarray) -> str:
    """Name workers for a message, as in "worker 3" or "workers 0, 2"."""
    noun = "workers" if len(numbers) > 1 else "worker"
    listed = [str(number) for number in numbers[:_MAX_LISTED_WORKERS]]
    if len(numbers) > _MAX_LISTED_WORKERS:
        listed.append("…")
    return f"{noun} {', '.join(listed)}"


def describe_nonfinite_workers(is_finite: Bool[Array, " workers"]) -> str:
    """Return a sentence that names the workers whose loss or gradient is not finite, or "" if there are none."""
    failed = np.flatnonzero(~np.asarray(is_finite))
    if not failed.size:
        return ""
    return f"loss or gradient is not finite at {format_worker_list(failed)}"


class Arrivals(NamedTuple):
    """Whether a worker's block reaches the worker who averages it (its server), and whether the mean comes back."""

    reaches_server: Bool[Array, "workers blocks"]
    reaches_worker: Bool[Array, "workers blocks"]


def draw_arrivals(workers: int, blocks: int, loss_rate: Scalar | np.ndarray, key: Array) -> Arrivals:
    """Draw a different server for each block, and the fate of each message. What a worker sends to itself arrives.

    **Arguments:** `loss_rate` — one probability, or one for each sender (row) and receiver (column).
    """
    # One array holds all draws. Its first column orders the workers at random.
    draws = jax.random.uniform(key, (2, workers, blocks + 1))
    servers = jnp.argsort(draws[0, :, 0])[:blocks]
    rates = jnp.broadcast_to(loss_rate, (workers, workers))
    is_server = jnp.arange(workers)[:, None] == servers
    return Arrivals(
        reaches_server=is_server | (draws[0, :, 1:] >= rates[:, servers]),
        reaches_worker=is_server | (draws[1, :, 1:] >= rates[servers].T),
    )


def lossy_mean(vectors: Float[Array, "workers d"], arrived: Arrivals, fallback: Scalar) -> Float[Array, "workers d"]:
    """Average the workers' vectors block by block, over a network that loses messages.

    The mean of a block includes only the copies that `arrived.reaches_server` marks. A worker receives that mean if
    `arrived.reaches_worker` says so, and otherwise gets `fallback` for the block. Both masks have the shape
    (workers, blocks).
    """
    worker_count, size = vectors.shape
    block_count = arrived.reaches_server.shape[1]
    padding = -size % block_count
    blocks = jnp.pad(vectors, ((0, 0), (0, padding))).reshape(worker_count, block_count, -1)
    block_size = blocks.shape[2]

    copies_per_block = jnp.sum(arrived.reaches_server, axis=0, dtype=vectors.dtype)
    weights = (arrived.reaches_server / copies_per_block).astype(vectors.dtype)
    means = jnp.einsum("wb,wbs->bs", weights, blocks, precision="highest").ravel()[:size]
    has_mean = jnp.repeat(arrived.reaches_worker, block_size, axis=1)[:, :size]
    return jnp.where(has_mean, means, fallback)
