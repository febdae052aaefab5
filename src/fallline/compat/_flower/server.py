"""The server of a federated training run, on Flower's `Grid`, which carries its messages to the nodes."""

from __future__ import annotations

import dataclasses
import functools
import logging
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from flwr.app import Context, Message
from flwr.serverapp import Grid
from jaxtyping import PyTree

from ...core.checkpoints._folder_lock import folder_in_use_error, lock_folder
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.errors import RunError
from ...core.running._metric_log import MetricLog, Metrics
from ...federated._deployment.agreement import Agreement, NodeMessage
from ...federated._deployment.server import Server
from ...federated.trained import Trained
from .records import read_reply, write_records

_POLL_SECONDS = 0.5  # between two counts of the connected nodes; short beside the start of a node's process

_log = logging.getLogger("flwr")


@dataclasses.dataclass(frozen=True)
class FlowerServer:
    """What the `ServerApp` runs. `agreement` has the arguments that all parties share; `apps` describes the others."""

    agreement: Agreement
    min_nodes: int
    timeout: float
    folder: Path | None
    metrics: Metrics
    every: int
    callback: Callable[[int, PyTree], object] | None
    on_server: Callable[[Context, Trained], object]

    def run(self, grid: Grid, context: Context) -> None:
        """Wait for the nodes, run all rounds of the training, and hand the result to the user's `on_server`."""
        if self.folder is None:
            return self._train(grid, context, None)
        folder = Path(Checkpoint.of(self.folder / "server").folder)
        with lock_folder(folder) as is_available:
            if not is_available:
                raise folder_in_use_error(self.folder)
            return self._train(grid, context, folder)

    def _train(self, grid: Grid, context: Context, checkpoint: Path | None) -> None:
        node_ids = self._wait_for_nodes(grid)
        metric_log = MetricLog(self.metrics, every=self.every)  # evaluates the user's metrics every so many rounds

        def list_connected_nodes() -> list[int]:
            return list(grid.get_node_ids())

        # The `Server` knows nothing of Flower, so it reaches the nodes through functions.
        server = Server(
            self.agreement,
            nodes=node_ids,
            deliver_messages=functools.partial(self._exchange, grid),
            log_line=_log.warning,
            connected=list_connected_nodes,
            patience=self.timeout,  # the seconds to wait while no node answers
            checkpoint=checkpoint,
            metrics=metric_log,
        )
        training_result = server.train(self.callback, self._log_round)
        _log.info("%s", training_result)
        self.on_server(context, training_result)

    def _wait_for_nodes(self, grid: Grid) -> list[int]:
        """Return the ids of all connected nodes, as soon as there are `min_nodes`.

        **Raises:** `RunError` if there are fewer after the timeout.
        """
        deadline = time.monotonic() + self.timeout
        while True:
            nodes = list(grid.get_node_ids())
            if len(nodes) >= self.min_nodes:
                return nodes
            if time.monotonic() > deadline:
                raise RunError(
                    f"{len(nodes)} nodes are connected after {self.timeout:g} s, "
                    f"where nodes={self.min_nodes} asks for more"
                )
            time.sleep(_POLL_SECONDS)

    def _exchange(self, grid: Grid, requests: Mapping[int, NodeMessage]) -> dict[int, NodeMessage]:
        """Send each connected node its request. Return the replies that come in time, by the id of their node."""
        recipients = requests.keys() & set(grid.get_node_ids())
        if not recipients:
            return {}
        lifetime = float(self.timeout)
        messages = [Message(write_records(requests[node]), node, "train", ttl=lifetime) for node in recipients]
        replies = grid.send_and_receive(messages, timeout=self.timeout)
        return {reply.metadata.src_node_id: read_reply(reply) for reply in replies}

    def _log_round(self, number: int) -> None:
        _log.info("round %d of %d", number, self.agreement.rounds)
