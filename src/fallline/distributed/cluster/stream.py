"""`ShardedStream`: rounds on batches that a loader yields."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import ClassVar

import equinox as eqx
import jax
from jax.sharding import Mesh
from jaxtyping import Array, PyTree

from ...core.algorithms.solver import Solver
from ...core.errors import InputError, check_count
from ...core.objectives import model_state
from ...core.objectives.problem import Problem
from ...core.objectives.stream import Stream
from ..co2 import CO2
from ..round import Round
from ..unreliable_network import UnreliableNetwork
from .sharded import Sharded, shard
from .workers import Workers

__all__ = ["ShardedStream"]


class ShardedStream(Stream):
    """A `fallline.Stream` for a `Round`, `co2` or `unreliable_network`. Each round divides one batch among the workers.

    **Arguments:**
    - `loss`: `loss(x, batch) -> losses` of shape `(rows of the batch,)`; `batches`, `prefetch`: as for `Stream`. Every
      process must read the same batches. Rows that remain after equal shares are dropped.
    - `workers`: their number; `mesh`: as for `Sharded`.
    - `batch_size`: the rows of its share that a worker draws for a gradient, in local steps; None for all.

    ```pycon
    >>> import fallline as fl, numpy as np
    >>> stream = fl.distributed.ShardedStream(lambda x, rows: (x[0] - rows) ** 2, [np.arange(8.0)], workers=2)
    >>> run = fl.minimize(stream, np.zeros(1), fl.distributed.double_squeeze(0.1), steps=100)
    >>> round(float(run.x[0]), 3)
    3.5
    ```
    """

    workers: Workers
    batch_size: int | None = eqx.field(static=True)

    def __init__(
        self,
        loss: Callable[..., Array],
        batches: Iterable[PyTree],
        workers: int,
        batch_size: int | None = None,
        *,
        mesh: Mesh | None = None,
        prefetch: int = 2,
    ):
        super().__init__(loss, batches, prefetch=prefetch)
        check_count("workers", workers, 1)
        if batch_size is not None:
            check_count("batch_size", batch_size, 1)
        self.workers = Workers(workers, mesh)
        self.batch_size = batch_size

    def check_solver(self, solver: Solver) -> None:
        if not isinstance(solver, Round | CO2 | UnreliableNetwork):
            raise InputError(
                "solver", got=solver.name, expected="a Round, co2 or unreliable_network, for a ShardedStream"
            )

    def placed(self, batch: PyTree) -> PyTree:
        data = shard(batch, self.workers.count)
        return jax.device_put(data) if self.workers.mesh is None else self.workers.put_on_devices(data)

    def problem_of(self, data: PyTree) -> Problem:
        return _OneRound(self.loss, data, self.batch_size, self.workers.mesh)


class _OneRound(Sharded):
    """The problem of a single round: the workers' shares of one batch of the stream."""

    measures: ClassVar[tuple[str, ...]] = ("value",)

    def __init__(self, loss: Callable[..., Array], data: PyTree, batch_size: int | None, mesh: Mesh | None):
        super().__init__(loss, data, batch_size, mesh=mesh)

    def advance_statistics(
        self, x: PyTree, statistics: model_state.Statistics, key: Array | None
    ) -> tuple[Problem, model_state.Statistics]:
        """Return this problem, and the mean of the running statistics after each worker's share of its batch."""

        def advance(own: PyTree, shared: PyTree) -> PyTree:
            x, statistics = shared
            _, updated = model_state.call_loss(self.loss, self.rebuild, x, own, None, statistics)
            return updated

        def on_device(data: PyTree, shared: PyTree) -> tuple[None, PyTree]:
            return None, self.workers.gather(self.workers.map_workers(advance, data, shared))

        _, by_worker = self.workers.run_on_devices(on_device)(self.data, (x, statistics))
        return self, model_state.mean_statistics(by_worker, self.weights)
