"""EXTRA: gradient descent on a graph, in step, with a correction that makes it exact at a constant step size.

    x ← W x − α ∇f(x) + c,      c ← c + (W − I) x / 2       (both with the old x)

Row i of x is the model of node i, and W has Metropolis' weights, 1 / (1 + the larger degree) on each edge.
"""

from __future__ import annotations

import dataclasses

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.errors import check_positive
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running.stopping import StoppingRule, gradient_norm
from ..parts._number_types import Scalar
from .cluster.sharded import Sharded
from .protocol.method import DEFAULT_STEP_SIZE, choose_tunable_settings
from .serverless.graphs import Graph, as_graph, graph_for
from .serverless.replicas import OnGraph, ReplicaState, full_gradient, mean_model, stack_copies

__all__ = ["Extra", "extra"]


class ExtraState(ReplicaState):
    """The state after a round, in which each edge carries two `messages` of the size of a model."""

    correction: Float[Array, "nodes d"]
    messages: Int[Array, ""]


class Extra(OnGraph):
    """The solver of `extra`."""

    step_size: Scalar

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> ExtraState:
        assert isinstance(problem, Sharded)
        replicas = stack_copies(trees.flatten(x), problem.workers.count)
        return ExtraState(
            x=x,
            calls=Calls(local_gradient=0),
            replicas=replicas,
            correction=jnp.zeros_like(replicas),
            messages=jnp.int32(0),
        )

    def step(self, problem: Problem, state: ExtraState, *, key: Array | None) -> ExtraState:
        """Mix each node's model with those of its neighbors, take a gradient step, and add the correction.

        With the nodes' models as the rows of X, this is X ← W X − α ∇f(X) + C and C ← C + (W − I) X / 2, both with the
        old X. The mixing matrix W has Metropolis' weights: 1 / (1 + the larger degree of the two nodes) on each edge.
        """
        assert isinstance(problem, Sharded)
        models = state.replicas
        edges = graph_for(problem.workers.count, self.graph).edges
        i, j = edges.T

        # Compute `mixing_step` = (W − I) X edge by edge: the two nodes of an edge move toward each other.
        degrees = jnp.zeros(len(models), models.dtype).at[edges].add(1)
        edge_flows = (models[j] - models[i]) / (1 + jnp.maximum(degrees[i], degrees[j]))[:, None]
        mixing_step = jnp.zeros_like(models).at[i].add(edge_flows).at[j].add(-edge_flows)

        gradients = jax.vmap(lambda data, model: full_gradient(problem, data, model, state.x))(problem.data, models)
        models = models + mixing_step - self.step_size * gradients + state.correction
        return dataclasses.replace(
            state,
            x=mean_model(models, state.x),
            calls=state.calls + Calls(local_gradient=len(models)),
            replicas=models,
            correction=state.correction + mixing_step / 2,
            messages=state.messages + edges.size,  # two for each edge
        )

    def stopping(self) -> StoppingRule:
        return gradient_norm(1e-6)


def extra(step_size: float | None = None, graph: Graph | ArrayLike | None = None) -> Extra:
    """EXTRA, the synchronous method beside `dadao`, for `fallline.federated.train` and `Sharded` problems.

    **Arguments:** `step_size` — α; convex, L-smooth losses converge below (1 + the least eigenvalue of W) / L. By
    default as for `fed_avg`. `graph` — as for `dadao`; its weights are not used. A gradient reads all rows of its
    node.

    **Raises:** `InputError` for a step size that is not positive, and for a disconnected graph.

    **Source:** W. Shi, Q. Ling, G. Wu and W. Yin, *EXTRA: An Exact First-Order Algorithm for Decentralized Consensus
    Optimization*, SIAM J. Optim. 25, 2015 (arXiv 1404.6264).
    """
    tunable = choose_tunable_settings(step_size)
    if step_size is None:
        step_size = DEFAULT_STEP_SIZE
    check_positive("step_size", step_size)
    return Extra(graph=None if graph is None else as_graph(graph), step_size=step_size, tunable=tunable)
