"""Ferret: clients train all parameters of a large model, and send a few numbers.

    client i:   local steps from x to y;   sends γ_i = Vᵀ(y − x)/(K σ²)
    server:     m ← β m + V Σ_i w_i γ_i,   x ← x + η_s m

The K columns of V are random directions that everybody draws from the round's seed, one at a time
(`fallline.federated.directions`). Block-wise, each array of the model has its own K_l of them, so that drawing takes
Σ K_l d_l numbers instead of K d.

| paper  | here                           |
|--------|--------------------------------|
| K      | `directions`                   |
| η_s, β | `server_step_size`, `momentum` |

Source: Y. Shu, W. Hu, S.-K. Ng, B. K. H. Low and F. R. Yu, *Ferret: Federated Full-Parameter Tuning at Scale for Large
Language Models*, ICML 2025 (arXiv 2409.06277), Algorithm 1.

Guarantee: the server's estimate of the mean change Δ has no bias, and its mean squared error is (d + κ − 2)/K · ‖Δ‖²
for d parameters, with κ ≈ 1.8. The rate is that of FedAvg up to the factor d/K (the theorem as recalled).

Departures: the server sends its model, where the paper's clients rebuild it from the coefficients of all rounds; so
only the way up is short. The K_l sum to K and follow the norms of the last round's changes, so that all clients have
the same and their coefficients can be averaged. The authors' code keeps one V for all rounds, and estimates Δ/3. The
default η_s is ours.

Use it where uploading is what costs, and a noisy step does no harm. With error feedback
(`fallline.distributed.double_squeeze`) compression costs less accuracy, but every client has to keep a memory.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, PyTree

from ..core import trees
from ..core.errors import InputError, check_count, check_flag, check_fraction
from ..core.problem import Problem
from ..distributed.federation import Network
from ..distributed.sharded import Sharded
from .directions import budgets, decode, encode
from .local import ClientOptions, FedAvg, Visit, settings

__all__ = ["ferret"]


class Server(NamedTuple):
    """The seed of the first round, the clients' mean norm of each block's last change, and m."""

    seed: Array
    norms: Float[Array, " blocks"]
    velocity: Float[Array, " d"]


class Ferret(FedAvg):
    """See the module's docstring."""

    momentum: Any
    directions: int = eqx.field(static=True)
    blockwise: bool = eqx.field(static=True)
    redrawn: bool = eqx.field(static=True)

    def server_memory(self, problem: Sharded, x: PyTree, key: Array) -> Server:
        sizes = jnp.array([block.size for block in self.blocks(x)], trees.real_dtype(x))
        return Server(jax.random.key_data(key), jnp.sqrt(sizes), jnp.zeros_like(trees.flatten(x)))

    def exchange(self, network: Network, work: Any, chosen: Array, x: PyTree, server: PyTree, key: Array) -> Any:
        seed, budget = jax.random.key_data(key) if self.redrawn else server.seed, budgets(server.norms, self.directions)
        coefficients, norms = network.ask(work, (x, (seed, budget)), chosen, self.project).mean
        change = decode(coefficients, [block.size for block in self.blocks(x)], budget, jax.random.wrap_key_data(seed))
        velocity = self.momentum * server.velocity + jnp.concatenate(change)
        server = Server(server.seed, norms if self.blockwise else server.norms, velocity)
        return self.moved(network, x, trees.unflatten(velocity, x)), server

    def moved(self, network: Network, x: PyTree, change: PyTree) -> PyTree:
        if self.server_step_size is not None:
            return super().moved(network, x, change)
        length = 2 * math.sqrt(self.directions / (self.directions + trees.flat_size(x)))
        return optax.tree.add_scale(x, min(length, 1.0) * (1 - self.momentum), change)

    def report(self, visit: Visit, y: PyTree) -> tuple[PyTree, PyTree]:
        blocks = self.blocks(optax.tree.sub(y, visit.x))
        return (blocks, jnp.stack([trees.norm(block) for block in blocks]) if self.blockwise else None), None

    def project(self, said: PyTree, message: PyTree) -> PyTree:
        """What a client sends in the place of its change."""
        (blocks, norms), (_, (seed, budget)) = said, message
        return encode(blocks, self.directions, budget, jax.random.wrap_key_data(seed)), norms

    def blocks(self, x: PyTree) -> list[Array]:
        """A model as vectors."""
        parts = jax.tree.leaves(x) if self.blockwise else [x]
        return [trees.flatten(part).astype(trees.real_dtype(x)) for part in parts]

    def check(self, problem: Problem, x: PyTree) -> None:
        super().check(problem, x)
        if self.blockwise and self.directions < (count := len(jax.tree.leaves(x))):
            raise InputError("directions", self.directions, f"at least one for each of the model's {count} arrays")


def ferret(
    step_size: Any = None,
    directions: int = 200,
    *,
    server_step_size: Any = None,
    momentum: float = 0.0,
    blockwise: bool = False,
    redrawn: bool = True,
    **options: Unpack[ClientOptions],
) -> Ferret:
    """Ferret (Shu et al. 2025), a method for `train`. A simulation draws the directions once for all clients.

    **Arguments:**
    - `directions`: K, the numbers that a client sends in a round; block-wise it sends one more for each array.
    - `server_step_size`: η_s, a number or a schedule. By default (1 − β) min(1, 2 √(K/(K + d))), so that a step with
      its noise is at most twice as long as FedAvg's. That suits networks. Where the local steps go most of the way to
      the minimum, as in a well-conditioned linear model, it diverges: take K/(K + d) there.
    - `momentum`: β, at least 0 and below 1.
    - `blockwise`: whether each array of the model has directions of its own.
    - `redrawn`: False keeps the first round's directions, so that the model stays in their span.
    - `step_size`, `options`: as for `fed_avg`.

    **Raises:** `InputError` for a number out of range; and when a run begins, for fewer directions than blocks.
    """
    check_count("directions", directions, 1)
    check_fraction("momentum", momentum)
    check_flag("blockwise", blockwise)
    check_flag("redrawn", redrawn)
    given = {"server_step_size": server_step_size}
    fields = settings(step_size, options) | given if server_step_size is None else settings(step_size, options | given)
    return Ferret(**fields, momentum=1.0 * momentum, directions=int(directions), blockwise=blockwise, redrawn=redrawn)
