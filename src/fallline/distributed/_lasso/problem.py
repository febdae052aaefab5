"""The objective of the network lasso, and the state of its ADMM."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, Int, PyTree

from ...core.arrays import trees
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls
from ..cluster.sharded import Sharded
from ..serverless.replicas import ReplicaState

__all__ = ["Admm", "Coupled", "LassoState"]


class Admm(NamedTuple):
    """What ADMM carries besides the models.

    `z` has a copy of the model at each end of each edge, and `u` its scaled multiplier. `have_met` says whether the two
    copies of an edge are equal, and `rho` is the penalty parameter. The largest dual residual so far serves as a unit
    for gradients. `memories` belong to the nodes' solvers.
    """

    z: Float[Array, "2 edges d"]
    u: Float[Array, "2 edges d"]
    have_met: Bool[Array, " edges"]
    rho: Float[Array, ""]
    max_dual_residual: Float[Array, ""]
    memories: PyTree


class LassoState(ReplicaState):
    """The state after a round; `residual` is the larger one of the two relative residuals."""

    admm: Admm
    rounds: Int[Array, ""]
    residual: Float[Array, ""]


class Coupled(Problem):
    """The objective of the network lasso, divided by the number of nodes, as a function of the stacked models."""

    oracles: ClassVar[frozenset[str]] = frozenset({"value", "workers"})
    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(value=1)

    nodes: Sharded
    method: Any  # a NetworkLasso

    @property
    def prices(self) -> Mapping[str, float]:
        return self.nodes.prices

    def value(self, x: PyTree) -> Float[Array, ""]:
        def node_loss(model: PyTree, data: PyTree) -> Array:
            batch = self.nodes.all_of(data)
            return jnp.sum(batch.weights * self.nodes.losses(model, batch.rows))

        vectors = jax.vmap(trees.flatten)(x)
        (i, j), strengths = self.method.edge_endpoints_and_strengths(len(vectors))
        penalties = strengths * self.method.penalty(self.method.edge_distances(vectors[i] - vectors[j]))
        losses = self.nodes.workers.map_and_gather(node_loss, x, self.nodes.data)
        return (jnp.sum(losses) + jnp.sum(penalties)) / len(vectors)

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        return {"value": self.value(x)}
