"""The server's memory in a retired form of Ferret, which stored results hold."""

from __future__ import annotations

from typing import NamedTuple

from jaxtyping import Array, Float, Int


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
