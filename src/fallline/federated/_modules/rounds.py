"""The rounds of a module in the host loop, with the records and the stopping rules of a compiled run."""

from __future__ import annotations

import dataclasses
import json
import math
import time
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from jaxtyping import PyTree

from ...core.algorithms.solver import get_algorithm_ids
from ...core.arrays import _arrays as arrays
from ...core.checkpoints._identity import checkpoint_mismatch_error
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.checkpoints.stream_identity import (
    LOSS_ROUNDING,
    MAX_TESTED_BATCHES,
    fits_no_batch,
    has_other_loss,
    has_other_rows,
    hash_selection,
    summarize_rows,
    unconfirmed_data_error,
)
from ...core.errors import InputError, check_choice, check_count
from ...core.models.tensors import arrays_by_path, as_array, import_torch, is_tensor
from ...core.models.torch_state import locking_module
from ...core.results.calls import DEFAULT_ORACLE_COSTS, Calls
from ...core.results.status import NO_STOPPING_RULE, Ending, Status
from ...core.running._host_loop import StateLoop, run_host_loop
from ...core.running._job import using_point_transform
from ...core.running._metric_log import MetricLog
from ...core.running.options import LoopOptions
from ...core.running.setup import parse_stopping_rules
from ...core.running.stopping import RunObservation
from ...distributed.protocol.federation import FederationState
from .data import ArrayData, LoaderData, LoaderExhausted
from .loss import Weights
from .methods import get_base_method
from .probe import probe_loss
from .simulation import Simulation
from .step_trial import choose_step_size

DEFAULT_RECORD_INTERVAL = 10  # rounds between two records, by default
_RECORDED_SCALARS = ("rounds", "bytes_up", "bytes_down", "batch_value")  # the scalars of the state

_METHOD_LABEL = "method, which knows the number of rounds,"  # as it stands within the sentence of an error message

_MODE_WITHOUT_DROPOUT = "records"  # the mode of `ModuleLoss` that has no dropout, but uses the batch's statistics


class Carry(NamedTuple):
    """All that a resumed run continues from."""

    state: FederationState
    metric: float  # at the last record
    step_size: float  # 0 unless trials have chosen it
    loader_positions: np.ndarray  # as JSON
    first_loss: float  # of one batch at the start, by which another loss is noticed
    first_batch: np.uint32  # its checksum, since a loader may shuffle in its own way; 0 without numbers
    rule_states: PyTree
    buffers: list[np.ndarray]  # see `Buffers.as_list`
    met_rule_index: int = NO_STOPPING_RULE
    has_diverged: bool = False
    row_summaries: Sequence[np.ndarray] = ()  # of each loader, by which other data are noticed
    first_batches: np.ndarray = np.zeros(0, np.uint32)  # the checksums of all monitored clients
    probed_rows: np.ndarray = np.zeros((0, 0))  # these two are from `probe_loss`
    probed_loss: np.ndarray = np.zeros(0)
    selections: np.ndarray = np.zeros(0, np.uint32)  # the `hash_selection` of each loader


class RoundLoop:
    """Runs a simulation. Afterwards it has the last `carry`, the `status`, the `history` and `warnings`."""

    def __init__(
        self, simulation: Simulation, rounds: int, is_evaluated: bool, options: LoopOptions, metrics: MetricLog | None
    ):
        """Check the options of the loop, and run all rounds.

        The run monitors one metric: the training loss if `is_evaluated`, and otherwise the norm of the model. The
        option `every` gives the number of rounds between its evaluations. Stopping rules can use only this metric.
        """
        self._metrics = metrics
        self._simulation = simulation
        self._metric_name = "value" if is_evaluated else "model_norm"
        self._checkpoint = options.get("checkpoint")
        self._loaders = [data for data in simulation.training_data if isinstance(data, LoaderData)]
        stop = options.get("stop", "auto")
        self._rules = parse_stopping_rules(
            stop, default=None, metric_names=(self._metric_name,), lower_bound=None, label="Clients"
        )
        self._start_time = time.perf_counter()

        every = options.get("every")
        self._record_interval = DEFAULT_RECORD_INTERVAL if every is None else every
        check_count("every", self._record_interval, 1)

        record = options.get("record")
        self._recorded_names = (self._metric_name,) if record is None else record
        if not isinstance(self._recorded_names, list | tuple):
            raise InputError("record", got=repr(record), expected="a tuple of names, such as ('value', 'bytes_up')")
        for name in self._recorded_names:
            check_choice("record", name, (self._metric_name, *_RECORDED_SCALARS))
        self._run(rounds)

    def _run(self, rounds: int) -> None:
        """Run the rounds, and store the outcome in the attributes `carry`, `history`, `status` and `warnings`.

        A carry is the whole state of the loop. `self.initial_carry` keeps the state before the first round.
        """
        simulation = self._simulation
        checkpoint_identity = self._describe_run()
        self.initial_carry = self._make_initial_carry()

        def has_met_stopping_rule(carry: Carry) -> bool:
            return carry.met_rule_index != NO_STOPPING_RULE

        # Within this block, `export` turns the weights into a complete module for callbacks and metrics. The first
        # argument is a change of variables, and a module has none.
        with using_point_transform(lambda x: x, simulation.export, self._metrics):
            loop_result = run_host_loop(
                simulation.method.name,
                self.initial_carry,
                self._advance,
                rounds,
                count=lambda carry: int(carry.state.rounds),
                is_done=has_met_stopping_rule,
                compute_metrics=self._read_metrics,
                get_point=self._read_point,
                identity=checkpoint_identity,
                template=self._make_template,
                verify=lambda resumed: self._check_same_run(resumed, rounds),
            )

        # The final state may come straight from a checkpoint, so the buffers and the loaders must be set from it.
        self.carry = loop_result.state
        self._restore_from_carry(self.carry)

        self.history = {
            name: loop_result.history[name][:: self._record_interval] for name in (*self._recorded_names, "step")
        }
        if self.history["step"][-1] < loop_result.step:
            self.carry = self._compute_metric(self.carry)
            last_record = self._read_metrics(self.carry) | {"step": loop_result.step}
            self.history = {name: np.append(column, last_record[name]) for name, column in self.history.items()}
        if self._metrics is not None:
            self.history |= self._metrics.columns(self.history["step"])

        self.status = self._make_status(loop_result.stop_reason or Ending.STEP_LIMIT, loop_result.step)
        self.warnings: tuple[str, ...] = ()

        # The host loop calls a round a "step". It reports the step limit also if the data have ended early.
        has_loader_run_out = self.status.ending is Ending.STEP_LIMIT and loop_result.step < rounds
        if has_loader_run_out:
            self.warnings = (f"the stream ended after {loop_result.step} of {rounds} steps",)

    def _describe_run(self) -> dict[str, object]:
        """Return the settings that must be unchanged when a run resumes from a checkpoint.

        The keys are the names by which an error message reports a difference. A setting of None is not compared.
        """
        simulation = self._simulation
        training_rows = [data.rows for data in simulation.training_data if isinstance(data, ArrayData)]
        test_rows = [data.rows for data in simulation.test_data if isinstance(data, ArrayData)]

        if self._loaders:  # Loaders are identified by their lengths.
            client_fingerprint = tuple(loader.batches_per_pass for loader in self._loaders)
        else:  # Arrays are identified by the number of clients and by their contents.
            client_fingerprint = len(simulation.training_data), training_rows
        with locking_module(simulation.loss.module):
            initial_module = dict(simulation.loss.module.state_dict())
        return {
            "rounds": None,  # A resumed run may take more rounds.
            "loss": None,  # `_restore_from_carry` compares the loss's value on the first batch instead.
            "clients": client_fingerprint,
            "held_out": test_rows,
            "key": simulation.key,
            "stop": tuple(rule.describe() for rule in self._rules),
            "every": self._record_interval,
            "record": tuple(self._recorded_names),
            _METHOD_LABEL: simulation.method,
            "x0": initial_module,
        }

    def _make_status(self, ending: Ending, steps: int) -> Status:
        """Build the status of the finished run.

        `ending` and `steps` are what the host loop has reported. A divergence or a stopping rule overrides the ending.
        """
        met_rule_index = self.carry.met_rule_index
        has_met_rule = met_rule_index != NO_STOPPING_RULE
        cause = ""
        if self.carry.has_diverged:
            ending = Ending.DIVERGED
            cause = "the replies of the clients, or the losses of most of them, are not finite"
            steps += 1  # The round that failed counts too.
        elif has_met_rule:
            ending = Ending.CONVERGED if self._rules[met_rule_index].converges else Ending.BUDGET

        # A `Status` calls the stopping rules `tests`, and the index of the rule that was met `test`.
        return Status(
            code=np.int32(ending),
            step=np.int32(steps),
            test=np.int32(met_rule_index),
            rule_descriptions=tuple(rule.describe() for rule in self._rules),
            solver=self._simulation.method.name,
            algorithm_ids=get_algorithm_ids(self._simulation.method),
            cause=cause,
        )

    def _make_initial_carry(self) -> Carry:
        """Build the loop's state before the first round, and measure the initial loss or the norm of the model."""
        simulation = self._simulation

        # A checkpoint stores the loss on one batch. A resumed run compares it, to notice a changed loss function.
        if self._checkpoint is None:
            first_loss = 0.0
            first_batch_checksum = np.uint32(0)
        else:
            first_loss, first_batch_checksum = self._evaluate_first_batch()

        carry = Carry(
            state=simulation.initial_state(),
            metric=0.0,  # computed below
            step_size=0.0,  # 0 until trials have chosen a step size
            loader_positions=self._encode_positions(),
            first_loss=first_loss,
            first_batch=first_batch_checksum,
            rule_states=[rule.init() for rule in self._rules],
            buffers=simulation.loss.buffers.as_list(),
        )
        if self._checkpoint is not None and self._loaders:
            checksums = [_hash_batches(data.sample(1)) for data in self._monitored_data()]
            summaries = [summarize_rows(data.loader) for data in self._loaders]
            probed_rows, probed_loss = probe_loss(simulation.loss, self._monitored_data()[0].sample(1)[0])
            carry = carry._replace(
                row_summaries=summaries,
                first_batches=np.array(checksums, np.uint32),
                probed_rows=probed_rows,
                probed_loss=np.array([probed_loss]),
                selections=np.array([hash_selection(data.loader) for data in self._loaders], np.uint32),
            )
        return self._compute_metric(carry)

    def _make_template(self) -> Carry:
        """Return the form of a stored carry. What a release up to 0.10.0 has not stored stays empty."""
        summaries = [np.zeros((0, 0)) for _ in self.initial_carry.row_summaries]
        return self.initial_carry._replace(
            row_summaries=summaries,
            first_batches=np.zeros(0),
            probed_rows=np.zeros((0, 0)),
            probed_loss=np.zeros(0),
            selections=np.zeros(0),
        )

    def _monitored_data(self) -> list[ArrayData | LoaderData]:
        return [self._simulation.training_data[client] for client in self._simulation.monitored_clients]

    def _evaluate_first_batch(self) -> tuple[float, np.uint32]:
        """Return the initial model's loss on the first batch of one client, and the batch's checksum."""
        simulation = self._simulation
        data = simulation.training_data[simulation.monitored_clients[0]]
        with simulation.loss.borrow_module(data.name):
            batches = data.sample(1)
            loss = simulation.loss.mean_value(simulation.loss.x, batches, _MODE_WITHOUT_DROPOUT)
        return loss, _hash_batches(batches)

    def _advance(self, carry: Carry, number: int) -> Carry:
        """Run the round with this `number`, counted from 1, and return the loop's new carry.

        A successful round increments `carry.state.rounds`. If a loader runs out or the round diverges, the old carry is
        returned. The host loop then sees the unchanged count, and stops.
        """
        simulation = self._simulation
        self._restore_from_carry(carry)
        carry = self._ensure_step_size(carry)
        try:
            federation_state = simulation.run_phase("round", carry.state, carry.step_size)
        except LoaderExhausted:
            if number == 1:  # The data must suffice for at least one round.
                raise
            return carry

        # The carry also records the module's buffers and how far each loader has been read.
        buffers = simulation.loss.buffers.as_list()
        new_carry = carry._replace(state=federation_state, loader_positions=self._encode_positions(), buffers=buffers)
        is_metric_due = number % self._record_interval == 0
        if is_metric_due:
            new_carry = self._compute_metric(new_carry)
        if not arrays.is_finite((federation_state.x, federation_state.batch_value, new_carry.metric)):
            return carry._replace(has_diverged=True)
        return self._check_stopping_rules(new_carry, is_measured=is_metric_due)

    def _ensure_step_size(self, carry: Carry) -> Carry:
        """Choose the step size by short trials on a few clients, unless the user or an earlier round has set it."""
        simulation = self._simulation
        needs_step_size = simulation.method.tunable and not carry.step_size
        if not needs_step_size:
            return carry
        step_size, calls = choose_step_size(simulation.loss, get_base_method(simulation.method), self._monitored_data())
        return _add_calls(carry._replace(step_size=step_size), calls)

    def _restore_from_carry(self, carry: Carry) -> None:
        """Set the module's buffers and the loaders' positions from the loop state `carry`."""
        self._simulation.loss.buffers.load_list(carry.buffers)
        if self._checkpoint is None:
            return

        positions = json.loads(carry.loader_positions.tobytes())
        for loader, position in zip(self._loaders, positions, strict=True):
            loader.position = position

    def _check_same_run(self, resumed: StateLoop[Carry], rounds: int) -> None:
        """Raise `InputError` if the loop was restored from a run with another loss, or with other data in loaders."""
        assert self._checkpoint is not None
        if differing_part := self._find_other_data_or_loss(resumed.state, resumed.history.get("value", np.zeros(0))):
            raise checkpoint_mismatch_error(Checkpoint.of(self._checkpoint).folder, differing_part)
        is_finished = int(resumed.state.state.rounds) >= rounds or resumed.state.met_rule_index != NO_STOPPING_RULE
        if is_finished and not self._confirms_data(resumed.state):
            raise unconfirmed_data_error(Checkpoint.of(self._checkpoint).folder)

    def _confirms_data(self, stored: Carry) -> bool:
        """Whether loaders that show no difference from the `stored` carry have given evidence of the same data."""
        present = self.initial_carry
        if not len(stored.first_batches):  # The checkpoint has nothing to compare.
            return True
        knows_rows = all(np.size(summary) for summary in (*stored.row_summaries, *present.row_summaries))
        has_same_rows = knows_rows and np.array_equal(stored.selections, present.selections)
        return has_same_rows or np.array_equal(stored.first_batches, present.first_batches)

    def _find_other_data_or_loss(self, stored: Carry, history: np.ndarray) -> str | None:
        """Name what differs from the run with the `stored` carry, whose loss of each round is in `history`."""
        present = self.initial_carry
        if any(map(has_other_rows, stored.row_summaries, present.row_summaries)):
            return "data set"

        # A loader may give another first batch in each run. `first_batch` is that batch's checksum, or 0 if unknown.
        has_same_batch = stored.first_batch != 0 and stored.first_batch == present.first_batch
        are_comparable = has_same_batch or not self._loaders
        has_same_loss = np.isclose(stored.first_loss, present.first_loss, rtol=LOSS_ROUNDING, equal_nan=True)
        if are_comparable and not has_same_loss:
            return "loss"
        if has_other_loss((stored.probed_rows, stored.probed_loss), (present.probed_rows, present.probed_loss)):
            return "loss"

        if are_comparable and np.array_equal(stored.first_batches, present.first_batches[: len(stored.first_batches)]):
            return None
        self._simulation.loss.buffers.load_list(stored.buffers)
        records = history[:: self._record_interval].tolist()
        losses = self._losses_of_first_batches(stored.state.x)
        return "data set or loss" if fits_no_batch(losses, records, float(stored.state.batch_value)) else None

    def _losses_of_first_batches(self, x: Weights) -> Iterator[float]:
        """Yield the mean loss at `x` over the monitored clients' first batches, their second ones, and so on."""
        loss = self._simulation.loss
        for index in range(MAX_TESTED_BATCHES):
            batches = [batch for data in self._monitored_data() for batch in data.sample(index + 1)[index:]]
            if not batches:
                return
            with loss.borrow_module():
                value = loss.mean_value(x, batches, _MODE_WITHOUT_DROPOUT)
            yield value

    def _read_point(self, carry: Carry) -> Weights:
        """Return the weights of a carry, and let its buffers go into the module that is made of them."""
        self._simulation.loss.buffers.load_list(carry.buffers)
        return carry.state.x

    def _encode_positions(self) -> np.ndarray:
        """Return the loaders' positions as the bytes of JSON, since a checkpoint holds only arrays."""
        positions = [] if self._checkpoint is None else [data.position for data in self._loaders]
        return np.frombuffer(json.dumps(positions).encode(), np.uint8)

    def _compute_metric(self, carry: Carry) -> Carry:
        """Compute what the run records: the training loss, or the norm of the model if it is not evaluated."""
        if self._metric_name == "model_norm":
            return carry._replace(metric=arrays.norm(carry.state.x))
        return _add_calls(
            carry._replace(metric=self._simulation.estimate_training_loss(lambda _: carry.state.x)), Calls(value=1)
        )

    def _read_metrics(self, carry: Carry) -> dict[str, float]:
        scalars = {
            name: float(getattr(carry.state, name)) for name in self._recorded_names if name != self._metric_name
        }
        return {self._metric_name: carry.metric, **scalars}

    def _check_stopping_rules(self, carry: Carry, *, is_measured: bool) -> Carry:
        """Evaluate the stopping rules after a round.

        `is_measured` says whether this round has computed the monitored metric. If not, the rules that need the metric
        are skipped.

        Return the carry with the rules' new `memories`, and with the index of the first rule that is met.
        """
        if not self._rules:
            return carry

        observation = self._observe_run(carry)
        first_met_index = NO_STOPPING_RULE
        memories = list(carry.rule_states)
        for index, rule in enumerate(self._rules):
            can_evaluate = is_measured or self._metric_name not in rule.needs
            if can_evaluate:
                is_met, memories[index] = rule(observation, memories[index])
                if is_met and first_met_index == NO_STOPPING_RULE:
                    first_met_index = index
        return carry._replace(met_rule_index=first_met_index, rule_states=memories)

    def _observe_run(self, carry: Carry) -> RunObservation:
        """Collect what the stopping rules look at: the metric, the oracle calls with their prices, and the time."""
        # The prices are in units of one pass over all data. A loader of unknown length counts as one batch.
        data_by_client = self._simulation.training_data
        total_batch_count = math.fsum(data.batches_per_pass or 1 for data in data_by_client)
        prices = {
            **DEFAULT_ORACLE_COSTS,
            "local_gradient": 1 / total_batch_count,
            "local_value": DEFAULT_ORACLE_COSTS["value"] / len(data_by_client),
        }
        seconds: PyTree = time.perf_counter() - self._start_time
        return RunObservation(
            measures={self._metric_name: carry.metric},
            lower_bound=None,
            calls=carry.state.calls,
            # All counted calls are the solver's own, so both counts are equal.
            solver_calls=carry.state.calls,
            prices=prices,
            seconds=seconds,
        )


def _hash_batches(batches: list[PyTree]) -> np.uint32:
    """Compute a checksum of the numbers in some batches. Sparse tensors and objects are skipped."""
    checksum = 0
    for array in arrays_by_path(batches).values():
        if is_tensor(array) and array.layout == import_torch().strided:
            checksum = zlib.crc32(as_array(array).tobytes(), checksum)
        elif not is_tensor(array) and array.dtype != object:
            checksum = zlib.crc32(array.tobytes(), checksum)
    return np.uint32(checksum)


def _add_calls(carry: Carry, calls: Calls) -> Carry:
    return carry._replace(state=dataclasses.replace(carry.state, calls=carry.state.calls + calls))
