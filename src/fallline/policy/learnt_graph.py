"""Acyclic graphs, fixed or learned, that say which agents of a team see which others' actions.

G[j, i] = 1 says that agent i sees the action of agent j before it acts. A learnt graph is G = U ∘ (Pᵀ M P), where the
permutation P puts the agents in an order, M has ones above its diagonal, and U opens or closes each edge. Every edge
goes forward in that order, so there is no cycle, whatever the network returns.
"""

from __future__ import annotations

import graphlib
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.arrays.inputs import as_floats
from ..core.errors import InputError, check_choice
from .gumbel_sinkhorn import best_permutation, soft_permutation, straight_through
from .networks import Network

__all__ = ["FIXED_GRAPH_NAMES", "Drawn", "FixedGraph", "LearntGraph", "compute_edge_density"]

FIXED_GRAPH_NAMES = ("empty", "line", "complete")


class Drawn(NamedTuple):
    """A sampled graph: the `order` in which the agents act, the open `edges` U, and the Gumbel `noise` behind them."""

    order: Int[Array, "... agents"]
    edges: Bool[Array, "... agents agents"]
    noise: Float[Array, "... layers agents agents"]

    @property
    def adjacency(self) -> Bool[Array, "... agents agents"]:
        """The open edges that lead forward in the order. Entry [j, i] says whether agent i sees the action of j."""
        positions = jnp.argsort(self.order)
        return self.edges & (positions[..., :, None] < positions[..., None, :])


class FixedGraph(eqx.Module):
    """The same graph in every state: one of `FIXED_GRAPH_NAMES`, or a matrix G. A cycle raises `InputError`."""

    edges: tuple[tuple[bool, ...], ...] = eqx.field(static=True)
    order: tuple[int, ...] = eqx.field(static=True)
    noise_layers = 0

    def __init__(self, graph: str | ArrayLike, agents: int):
        adjacency = _read_adjacency(graph, agents)
        parents = {agent: np.flatnonzero(adjacency[:, agent]).tolist() for agent in range(agents)}
        try:
            self.order = tuple(graphlib.TopologicalSorter(parents).static_order())
        except graphlib.CycleError as error:
            cycle = " → ".join(map(str, error.args[1]))
            raise InputError(
                "graph", got=f"the cycle {cycle}", expected="no cycle: one of these agents must act first"
            ) from None
        self.edges = tuple(tuple(row) for row in adjacency.tolist())

    def draw(self, observations: Array, noise: Array) -> Drawn:
        return Drawn(jnp.array(self.order, jnp.int32), jnp.array(self.edges), noise)

    def replay(self, observations: Array, sampled_graph: Drawn) -> tuple[Array, None]:
        return sampled_graph.edges.astype(observations.dtype), None


def _read_adjacency(graph: str | ArrayLike, agents: int) -> Bool[np.ndarray, "agents agents"]:
    """Convert a graph's name or matrix to a boolean matrix, whose entry [j, i] says that agent i sees agent j."""
    if isinstance(graph, str):
        check_choice("graph", graph, FIXED_GRAPH_NAMES)

        # In a named graph, each agent sees a fixed number of the agents that come directly before it.
        visible_predecessors = {"empty": 0, "line": 1, "complete": agents}[graph]
        j, i = np.indices((agents, agents))
        return (j < i) & (i - j <= visible_predecessors)

    def as_numbers(leaf: PyTree) -> PyTree:
        """Convert booleans to integers, since `as_floats` rejects booleans."""
        is_boolean = np.asarray(leaf).dtype == bool
        return 1 * leaf if is_boolean else leaf

    expected = f"a name, or a matrix ({agents}, {agents}) of 0 and 1 whose entry [j, i] says that i sees j"
    matrix = np.asarray(as_floats("graph", jax.tree.map(as_numbers, graph), expected, ndim=2))
    if matrix.shape != (agents, agents) or not np.isin(matrix, (0, 1)).all():
        raise InputError("graph", got=matrix, expected=expected)
    return matrix > 0


class LearntGraph(eqx.Module):
    """A graph that depends on what the team observes. Its network scores the agents' order and each edge."""

    network: Network
    noise_layers = 3  # of Gumbel noise: one for the order, and two whose difference is the logistic noise of the edges

    def _score_order_and_edges(self, observations: Array, noise: Array) -> tuple[Array, Array, Array]:
        """Return the noisy scores of the order, the noisy logits of the edges, and those logits without noise."""
        order_logits, edge_logits = self.network(observations.ravel()).reshape(2, *noise.shape[1:])
        return jax.nn.log_sigmoid(order_logits) + noise[0], edge_logits + noise[1] - noise[2], edge_logits

    def draw(self, observations: Float[Array, "agents features"], noise: Array) -> Drawn:
        """Sample the graph to act on. Sinkhorn's scaling would not change the best order, so it is left out here."""
        order_scores, edge_scores, _ = self._score_order_and_edges(observations, noise)
        return Drawn(order=best_permutation(order_scores), edges=edge_scores > 0, noise=noise)

    def replay(self, observations: Float[Array, "agents features"], sampled_graph: Drawn) -> tuple[Array, Array]:
        """Rebuild the adjacency matrix of a sampled graph, so that it can be differentiated.

        `sampled_graph` holds a random order of the agents, a 0/1 matrix of candidate edges, and the Gumbel noise that
        produced both. The straight-through estimator uses these discrete samples in the forward pass, and smooth
        approximations of them in the backward pass.

        Return the adjacency matrix, and a vector with the logit of each edge from an earlier to a later agent in the
        order.
        """
        # All three results are matrices of shape (agents, agents).
        order_scores, noisy_edge_logits, edge_logits = self._score_order_and_edges(observations, sampled_graph.noise)
        agent_count = len(order_scores)
        hard_permutation = jax.nn.one_hot(sampled_graph.order, agent_count, dtype=order_scores.dtype)
        permutation = straight_through(hard_permutation, soft_permutation(order_scores))

        # An edge is in the graph if it is a candidate and goes from an earlier to a later agent, which rules out
        # cycles. `forward_mask` says that for positions in the order, and the permutation converts it to the agents'
        # indices.
        forward_mask = jnp.triu(jnp.ones_like(order_scores), 1)
        off_diagonal = forward_mask + forward_mask.T  # ones everywhere except on the diagonal
        candidate_edges = straight_through(sampled_graph.edges, jax.nn.sigmoid(noisy_edge_logits)) * off_diagonal
        adjacency = candidate_edges * (permutation.T @ forward_mask @ permutation)

        # Convert the logits the other way, from agents to positions. The forward edges are then above the diagonal.
        ordered_logits = hard_permutation @ edge_logits @ hard_permutation.T
        return adjacency, ordered_logits[np.triu_indices(agent_count, 1)]


def compute_edge_density(adjacency: Array) -> Array:
    """Count the edges, as a fraction of the most that a graph without cycles can have."""
    agents = adjacency.shape[-1]
    return jnp.sum(adjacency, axis=(-2, -1)) / (agents * (agents - 1) / 2)
