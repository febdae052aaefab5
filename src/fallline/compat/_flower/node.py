"""A node of a federated training run on Flower, which starts a new process for each message from the server."""

from __future__ import annotations

import dataclasses
import functools
import logging
from collections.abc import Callable, Mapping
from pathlib import Path

import jax
from flwr.app import Context, Message, RecordDict
from jax.experimental.compilation_cache import compilation_cache
from jaxtyping import PyTree

from ...core.checkpoints.array_file import read_arrays, reporting_damaged_file, write_arrays
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.errors import FalllineError
from ...federated._deployment.agreement import Agreement, NodeMessage
from ...federated._deployment.node import handle_message
from .records import read_records, write_records

_RECORD_PREFIX = "fallline: "  # tells our records in the state of a node from the user's
_REQUESTS_THAT_CHANGE_STATE = ("start", "ask")

_log = logging.getLogger("flwr")


@dataclasses.dataclass(frozen=True)
class FlowerNode:
    """What the `ClientApp` runs. `agreement` has the arguments that all parties share; `apps` describes the others."""

    agreement: Agreement
    load: Callable[[Context], PyTree]
    on_node: Callable[[Context, PyTree], object]
    cache: str | Path | None
    folder: Path | None

    def reply(self, message: Message, context: Context) -> Message:
        """Answer a request of the server, and return the reply as a Flower message.

        An error of this library is reported in the reply, and any other error is raised. With a differentially private
        method, every error is only logged on the node, and the reply gives no details.
        """
        _enable_compilation_cache(self.cache)
        try:
            response = self._answer(message, context)
        except Exception as error:
            if self.agreement.method.is_private:  # the text of any error may quote private data
                _log.exception("this node cannot answer")
                response = NodeMessage({"error": "it failed, and its own log says why"})
            elif isinstance(error, FalllineError):
                response = NodeMessage({"error": str(error)})
            else:
                raise

        # The server orders and recognizes the nodes by their partition ids, which it reads from the field "place".
        response.header["place"] = _partition_id(context)
        return Message(write_records(response), reply_to=message)

    def _answer(self, message: Message, context: Context) -> NodeMessage:
        """Restore this node's state from earlier requests, compute the reply to a request, and save the new state.

        If the run has a checkpoint folder, the state is kept in a file. Otherwise the state is kept in Flower's
        context, which is lost at a restart.
        """
        state_file = self._state_file(context)
        stored_entries = _read_context(context.state) if state_file is None else _read_file(state_file)
        request = read_records(message.content)

        # The user has supplied two functions of Flower's context. `load` returns this node's data, and `on_node`
        # receives the final model.
        on_training_end = functools.partial(self.on_node, context)
        node_data = self.load(context)

        # The server and all nodes share the method, the model and the settings. The handler changes `stored_entries` in
        # place.
        reply = handle_message(self.agreement, node_data, request, stored_entries, on_training_end)

        if request.header["kind"] in _REQUESTS_THAT_CHANGE_STATE:
            if state_file is None:
                _write_context(context.state, stored_entries)
            else:
                _write_file(state_file, stored_entries)
        return reply

    def _state_file(self, context: Context) -> Path | None:
        """Return this node's file in the folder of the checkpoint, or None if there is no checkpoint."""
        if self.folder is None:
            return None
        partition = _partition_id(context)
        number = context.node_id if partition is None else partition  # a restart changes the node's id
        return Path(Checkpoint.of(self.folder).folder) / f"node-{number}"


def _partition_id(context: Context) -> int | None:
    """Return the `partition-id` in a node's configuration, if it has one."""
    partition = context.node_config.get("partition-id")
    return None if partition is None else int(partition)


def _read_context(records: RecordDict) -> dict[str, NodeMessage]:
    """Return the entries of a node's state from the records of its context."""
    names = [name for name in records.config_records if name.startswith(_RECORD_PREFIX)]
    return {name.removeprefix(_RECORD_PREFIX): read_records(records, name) for name in names}


def _write_context(records: RecordDict, state: Mapping[str, NodeMessage]) -> None:
    """Replace the state of a node in the records of its context. The user's own records stay."""
    outdated = [name for name in records if name.startswith(_RECORD_PREFIX)]
    for name in outdated:
        del records[name]
    for name, entry in state.items():
        records.update(write_records(entry, _RECORD_PREFIX + name))


def _read_file(file: Path) -> dict[str, NodeMessage]:
    """Return the entries of a node's state from its file, or none if there is no file yet."""
    if not file.exists():
        return {}
    arrays, header = read_arrays(file)
    state: dict[str, NodeMessage] = {}
    with reporting_damaged_file(file):
        for name, (fields, array_count) in header["letters"].items():
            state[name] = NodeMessage(fields, [arrays[f"[{name!r}][{index}]"] for index in range(array_count)])
    return state


def _write_file(file: Path, state: Mapping[str, NodeMessage]) -> None:
    """Save the state of a node. The file's header gets each entry's JSON fields and its number of arrays."""
    arrays = {name: list(entry.arrays) for name, entry in state.items()}
    descriptions = {name: (entry.header, len(entry.arrays)) for name, entry in state.items()}
    write_arrays(file, arrays, {"kind": "node", "letters": descriptions})


def _enable_compilation_cache(folder: str | Path | None) -> None:
    """Let JAX keep all compiled programs in this folder for later processes, unless it has such a folder already."""
    has_cache = jax.config.values["jax_compilation_cache_dir"] is not None
    if folder is None or has_cache:
        return
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
    compilation_cache.set_cache_dir(str(Path(folder).expanduser()))
    compilation_cache.reset_cache()  # JAX has looked for a cache already, when it made the model
