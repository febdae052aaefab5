"""The server's checkpoints: the state of the method as arrays, and the records of the clients in the header."""

from __future__ import annotations

import base64
import functools
from collections.abc import Mapping
from pathlib import Path

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.arrays._arrays import to_numpy
from ...core.checkpoints.array_file import read_arrays, reporting_damaged_file
from ...core.checkpoints.changed_runs import SPENT_BUDGET, refuse_if_changed
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.errors import InputError
from ...core.running._metric_log import MetricLog
from ...core.tracing.fingerprint import fingerprint
from .._modules.buffers import BufferChanges, CarriedBuffers
from .._modules.loss import ModuleLoss
from .._training.restarts import TRAINING_IN_PYTORCH, refuse_other_privacy_plan
from .agreement import Agreement, NodeMessage
from .messenger import Messenger


class ServerCheckpoints:
    """The checkpoints of one run. `stored_header` is that of the latest file, or None if there is none.

    **Raises:** `InputError` if the latest file belongs to a run with other settings, or with an earlier algorithm.
    """

    def __init__(self, checkpoint: Checkpoint | None, agreement: Agreement):
        self._checkpoint = checkpoint
        self.agreement = agreement
        self.stored_header: Mapping[str, PyTree] | None = None
        if checkpoint is not None and (files := checkpoint.files()):
            self._refuse_changed_run(checkpoint)
            self._read(files[-1])

    def _refuse_changed_run(self, checkpoint: Checkpoint) -> None:
        """Refuse the run of an earlier algorithm. The server cannot start anew alone, since the nodes have its `x0`."""
        method = self.agreement.method
        refuse_other_privacy_plan(method, checkpoint)
        reason = SPENT_BUDGET if method.is_private else "the server and all nodes must get its point as `x0`"
        refuse_if_changed(method.name, checkpoint, reason)
        if isinstance(self.agreement.user_model, ModuleLoss):
            refuse_if_changed(TRAINING_IN_PYTORCH, checkpoint, reason)

    def _read(self, file: Path) -> None:
        self._stored_arrays, header = read_arrays(file)
        self.stored_header = header
        with reporting_damaged_file(file):
            differing = [name for name, setting in self._identity.items() if header["identity"].get(name) != setting]
        if differing:
            expected = f"a folder of the same run; it has another {differing[0]}"
            raise InputError("checkpoint", got=file.parent, expected=expected)

    @functools.cached_property
    def _identity(self) -> dict[str, str]:
        """What a checkpoint must agree on. More rounds are allowed, unless noise was planned for their number."""
        agreement = self.agreement
        identity = {
            **agreement.settings_fingerprint,
            "start": fingerprint(jax.tree.leaves(to_numpy(agreement.x))),
            "key": fingerprint(agreement.key),
            "weights": str(np.asarray(agreement.weights).tolist()),
        }
        if not agreement.method.is_private:
            del identity["rounds"]
        return identity

    def restore(self, messenger: Messenger, metrics: MetricLog) -> None:
        """Put the stored state and records in the place of those of a new run."""
        header = self.stored_header
        assert header is not None
        messenger.state = messenger.party.restore_state(self._stored_arrays, messenger.state)
        del self._stored_arrays  # they are as large as the model
        messenger.run_id = header["run"]
        messenger.step_size = header.get("step_size")
        messenger.accepted_reply_counts = list(header["taken"])
        messenger.committed_reply_counts = list(header["taken"])
        messenger.initial_losses = header["before"]
        metrics.restore(header)
        if isinstance(self.agreement.user_model, ModuleLoss):
            buffers = self.agreement.user_model.buffers
            buffers.values = _decode_buffers(header.get("buffers", {}), buffers)

    def save(self, messenger: Messenger, metrics: MetricLog, *, begins_private_round: bool) -> None:
        """Write a checkpoint, if there is a folder.

        `begins_private_round` says that a private round is about to begin. Such a checkpoint must be written, or a
        resumed run would spend that round's privacy twice. A failure to write any other one is only logged.
        """
        if self._checkpoint is None:
            return

        # The keys belong to the file format, and cannot change.
        header = {
            "kind": "federation",
            "identity": self._identity,
            "is_open": begins_private_round,
            "run": messenger.run_id,
            "seats": messenger.roster.client_identities,
            "table": messenger.roster.data_description,
            "taken": messenger.committed_reply_counts,
            "before": messenger.initial_losses,
            "step_size": messenger.step_size,
            "buffers": _encode_buffers(messenger.changed_buffers),
            **metrics.as_header(),
        }
        try:
            self._checkpoint.save(int(messenger.state.rounds), to_numpy(messenger.state), header)
        except OSError as error:
            if begins_private_round:
                raise
            messenger.log_line(f"the checkpoint cannot be written ({error.strerror or error}); the run continues")


def _encode_buffers(changes: BufferChanges) -> dict[int, str]:
    """Return a module's buffers as text for the header of a checkpoint, whose arrays are those of the state."""
    return {number: base64.b64encode(value.tobytes()).decode() for number, value in changes.items()}


def _decode_buffers(encoded: Mapping[str, str], buffers: CarriedBuffers) -> BufferChanges:
    contents = [np.frombuffer(base64.b64decode(text), np.uint8) for text in encoded.values()]
    _, changes = NodeMessage({"buffers": [int(number) for number in encoded]}, contents).split_buffers(buffers)
    return changes
