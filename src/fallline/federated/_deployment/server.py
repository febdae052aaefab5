"""The server of a real federation: it runs the rounds, and waits and repeats them while no node answers."""

from __future__ import annotations

import dataclasses
import functools
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
from jaxtyping import PyTree

from ...core.algorithms.solver import get_algorithm_ids
from ...core.arrays._arrays import is_finite
from ...core.checkpoints._identity import checkpoint_mismatch_error
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.results.result import warn_if_diverged
from ...core.results.status import NO_STOPPING_RULE, Ending, Status
from ...core.running._metric_log import MetricLog
from ...distributed.protocol.federation import FederationState
from .._modules.party import ModuleParty
from .._modules.rounds import DEFAULT_RECORD_INTERVAL
from ..trained import Trained
from .agreement import Agreement, NodeMessage
from .baseline import has_enough_held_out_rows
from .checkpoints import ServerCheckpoints
from .messenger import Messenger
from .remote_network import RemoteNetwork
from .replies import as_number
from .result import build_result
from .roster import DeliverMessages

__all__ = ["Server"]

_POLL_SECONDS = 0.5  # between two looks for nodes


class Server(Messenger):
    """Runs the rounds of a new run, or resumes those of a checkpoint.

    **Arguments:**
    - `agreement`: the method, the model and the settings that the server and all nodes share.
    - `deliver_messages`: takes a message for each of some nodes, and returns the answers that came in time.
    - `log_line`: takes sentences.
    - `connected`: returns the nodes that can be reached now, by default `nodes`.
    - `patience`: the seconds for which the run waits while no node answers.
    - `checkpoint`: a folder, in which the run is saved after every round, and from which it resumes.
    - `metrics`: the user's functions of the model, whose values make the history.

    **Raises:** `RunError` if no node agrees; `InputError` for the checkpoint of another run.
    """

    def __init__(
        self,
        agreement: Agreement,
        nodes: Sequence[int],
        deliver_messages: DeliverMessages,
        log_line: Callable[[str], object],
        *,
        connected: Callable[[], Sequence[int]] | None = None,
        patience: float = 0.0,
        checkpoint: str | Path | None = None,
        metrics: MetricLog | None = None,
    ):
        self.metrics = metrics or MetricLog({}, DEFAULT_RECORD_INTERVAL)
        self.list_connected_nodes = connected or (lambda: nodes)
        self.patience = patience
        self.checkpoint = None if checkpoint is None else Checkpoint.of(checkpoint)
        self._checkpoints = ServerCheckpoints(self.checkpoint, agreement.for_one_party())

        stored_header = self._checkpoints.stored_header
        super().__init__(self._checkpoints.agreement, nodes, deliver_messages, log_line, stored_header)
        if stored_header is not None:
            self._checkpoints.restore(self, self.metrics)
            log_line(f"resuming after round {int(self.state.rounds)}")
            if stored_header["is_open"]:  # replies of the next round may have left the clients
                self.state = _skip_round(self.state)

    def train(
        self, callback: Callable[[int, PyTree], object] | None, report: Callable[[int], None] = lambda number: None
    ) -> Trained:
        """Run all rounds. `report(round)` and `callback(round, model)` follow each; a true result ends the run."""
        self._start_clients(range(len(self.nodes)), has_checkpoint=self.checkpoint is not None)
        if self.checkpoint is not None and self._checkpoints.stored_header is not None:
            self._check_same_nodes(self.checkpoint)
        self._record_metrics(self._export_model)
        ending, cause = self._run_rounds(callback, report)
        self._record_metrics(self._export_model, is_last=True)
        result = self._finish(ending, cause)
        warn_if_diverged(result.status)
        return result

    def _check_same_nodes(self, checkpoint: Checkpoint) -> None:
        """Raise `InputError` if a node of a resumed run has started with other data or another loss."""
        for client, answer in self.start_answers.items():
            if answer.get("has_other_loss"):
                raise checkpoint_mismatch_error(checkpoint.folder, f"loss on client {client}")

        # Rows that differ at each reading are only augmented, which a second start shows.
        suspects = [client for client, answer in self.start_answers.items() if answer.get("has_other_data")]
        self._start_clients(suspects, has_checkpoint=True)
        for client in suspects:
            answer = self.start_answers[client]
            if answer.get("has_other_data") and answer.get("has_steady_data"):
                raise checkpoint_mismatch_error(checkpoint.folder, f"data set on client {client}")

    def _run_rounds(
        self, callback: Callable[[int, PyTree], object] | None, report: Callable[[int], None]
    ) -> tuple[Ending, str]:
        """Run rounds until the last one, a failure or the user's callback ends them. Return how they ended, and why.

        After each round the metrics are recorded, a checkpoint is written, and `report(round)` and `callback(round,
        model)` are called. A true result of the callback ends the run.
        """
        while self.state.rounds < self.agreement.rounds:
            new_state = self._run_round_with_retries()
            if new_state is None:
                return Ending.INTERRUPTED, f"no node has answered for {self.patience:g} s"

            # Keep the last finite model, but count who was left out in the failed round.
            if not is_finite((new_state.x, new_state.batch_value)):
                self.state = dataclasses.replace(self.state, missed_requests=new_state.missed_requests)
                return Ending.DIVERGED, "the replies of the nodes are not finite"

            self._commit_round(new_state)

            # Exporting may ask all nodes for their running statistics, so do it at most once, and only on demand.
            export_once = functools.cache(self._export_model)
            self._record_metrics(export_once)
            self._checkpoints.save(self, self.metrics, begins_private_round=False)
            report(int(new_state.rounds))
            if callback is not None and callback(int(new_state.rounds), export_once()):
                return Ending.INTERRUPTED, ""
        return Ending.STEP_LIMIT, ""

    def _export_model(self) -> PyTree:
        """Return the complete present model. Its running statistics take a message to the nodes."""
        return self.agreement.user_model.export(self.state.x, self._collect_statistics())

    def _record_metrics(self, model: Callable[[], PyTree], *, is_last: bool = False) -> None:
        if self.metrics.is_due(int(self.state.rounds), is_last=is_last):
            self.metrics.record(int(self.state.rounds), model())

    def _run_round_with_retries(self) -> FederationState | None:
        """Run one round, and repeat the attempt as long as no node answers.

        A private method must not repeat a round, since that would release a second noisy reply. So each failed attempt
        of a private method uses up a round.

        Return the new state, or None after `self.patience` seconds or when no rounds are left.
        """
        deadline = time.monotonic() + self.patience
        while self.state.rounds < self.agreement.rounds:
            is_ready = self._admit_nodes() and self._choose_step_size()
            if is_ready:
                new_state = self._attempt_round()
                if new_state is not None:
                    return new_state
            if time.monotonic() >= deadline:
                return None
            time.sleep(_POLL_SECONDS)
        return None

    def _attempt_round(self) -> FederationState | None:
        """Run one round and return the new state, or return None if no node answered.

        After None, the caller tries again. A differentially private method then goes on to the next round, and any
        other method repeats this round. Non-finite replies count as answers, so that the caller sees the divergence.
        """
        is_private = self.agreement.method.is_private
        if is_private:  # Record that the round has begun, so that a resumed run does not repeat it.
            self._checkpoints.save(self, self.metrics, begins_private_round=True)
        self.has_nonfinite_reply = False  # `_run_phase` sets this flag when it reads such a reply.
        new_state = self._run_phase("round")

        has_usable_reply = is_finite(new_state.batch_value)  # This mean loss is NaN without a usable reply.
        was_answered = has_usable_reply or self.has_nonfinite_reply
        if was_answered:
            return new_state

        # Forget the replies of this failed round. The committed counts are those after the last complete round.
        self.accepted_reply_counts = list(self.committed_reply_counts)
        if is_private:  # Repeating the round would spend its privacy budget twice.
            self.state = _skip_round(self.state)
        return None

    def _choose_step_size(self) -> bool:
        """Take the smallest step size of the nodes' trials, if one is needed. Return whether rounds can begin."""
        needs_trials = isinstance(self.party, ModuleParty) and self.party.method.tunable
        if self.step_size is not None or not needs_trials:
            return True
        answers = self.send_to_clients(
            NodeMessage({"kind": "trial"}), np.flatnonzero(self.party.problem.weights).tolist()
        )
        step_sizes = [as_number(message.header.get("step_size")) or 0 for message in answers.values()]
        self.step_size = min((size for size in step_sizes if 0 < size < np.inf), default=None)
        return self.step_size is not None

    def _admit_nodes(self) -> bool:
        """Admit the nodes that have newly connected. Return whether any client can be reached."""
        connected = self.list_connected_nodes()
        for client in self.roster.admit(connected):
            self.client_versions.pop(client, None)  # so that it is started again
        return any(node in connected for node in self.nodes)

    def _run_phase(self, phase: str) -> FederationState:
        """Run the method's `"round"` or `"finish"` with the real nodes, and return the new state."""
        key = self.agreement.key_for_step(int(self.state.rounds) + 1)
        network = functools.partial(RemoteNetwork, self, phase)
        return self.party.method.run_phase(phase, self.party.problem, self.state, key, network)

    def _finish(self, ending: Ending, cause: str) -> Trained:
        """Run the method's last phase, and send the final model to all nodes, which answer with their losses."""
        self._admit_nodes()
        self.state = self._run_phase("finish")
        rounds = int(self.state.rounds)
        running_statistics = self._collect_statistics()
        message = NodeMessage.pack((self.state.x, self.state.server, running_statistics), kind="end", round=rounds)
        message.header["is_held_out"] = has_enough_held_out_rows(self)
        answers = self.send_to_clients(message)

        status = Status(
            code=np.int32(ending),
            step=np.int32(rounds),
            test=np.int32(NO_STOPPING_RULE),
            rule_descriptions=(),
            solver=self.party.method.name,
            algorithm_ids=get_algorithm_ids(self.party.method),
            cause=cause,
        )
        return build_result(self, answers, running_statistics, self.metrics.as_history(rounds), status)


def _skip_round(state: FederationState) -> FederationState:
    """Count a private round that has failed: asking again would release a second noisy reply."""
    return dataclasses.replace(state, rounds=state.rounds + 1)
