"""The rounds of a module in the host loop, with the records and the stopping rules of a compiled run."""

from __future__ import annotations

import dataclasses
import json
import math
import time
import zlib
from typing import NamedTuple

import numpy as np
from jaxtyping import PyTree

from ...core.arrays import _arrays as arrays
from ...core.checkpoints._identity import checkpoint_mismatch_error
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.errors import InputError, check_choice, check_count
from ...core.models.tensors import arrays_by_path, as_array, import_torch, is_tensor
from ...core.results.calls import DEFAULT_ORACLE_COSTS, Calls
from ...core.results.status import SOLVER_TEST_INDEX, Ending, Status
from ...core.running._host_loop import run_host_loop
from ...core.running._job import using_point_transform
from ...core.running._metric_log import MetricLog
from ...core.running.options import LoopOptions
from ...core.running.setup import parse_stopping_rules
from ...core.running.stopping import RunObservation
from ...distributed.federation import FederationState
from .._torch_loss import TORCH_CALL_LOCK
from .data import ArrayData, LoaderData, LoaderExhausted
from .loss import Weights
from .methods import get_base_method
from .simulation import Simulation
from .step_trial import choose_step_size

DEFAULT_RECORD_INTERVAL = 10  # rounds between two records, by default
_RECORDED_SCALARS = ("rounds", "bytes_up", "bytes_down", "batch_value")  # the scalars of the state
_LOSS_ROUNDING = 1e-2  # relative difference of a loss that rounding may cause, in 16 bits


class Carry(NamedTuple):
    """All that a resumed run continues from."""

    state: FederationState
    measure: float  # at the last record
    step_size: float  # 0 unless trials have chosen it
    positions: np.ndarray  # of the loaders, as JSON
    first_loss: float  # of one batch at the start, by which another loss is noticed
    first_batch: np.uint32  # its checksum, since a loader may shuffle in its own way; 0 without numbers
    memories: PyTree  # of the stopping rules
    buffers: list[np.ndarray]  # see `Buffers.as_list`
    met: int = SOLVER_TEST_INDEX  # the index of the stopping rule that is met; this default stands for none
    has_diverged: bool = False


class RoundLoop:
    """Runs a simulation. Afterwards it has the last `carry`, the `status`, the `history` and `warnings`."""

    def __init__(
        self, simulation: Simulation, rounds: int, is_evaluated: bool, options: LoopOptions, metrics: MetricLog | None
    ):
        """Check the options of the loop, and run all rounds.

        The run is measured by its training loss ("value") if `is_evaluated`, and otherwise by the norm of the model.
        That measure is computed once in `every` rounds, and is the only one that stopping rules can use.
        """
        self._metrics = metrics
        self._simulation = simulation
        self._metric_name = "value" if is_evaluated else "model_norm"
        self._checkpoint = options.get("checkpoint")
        self._loaders = [data for data in simulation.training_data if isinstance(data, LoaderData)]
        stop = options.get("stop", "auto")
        self._rules = parse_stopping_rules(
            stop, None, (self._metric_name,), None, "Clients"
        )  # there is no default rule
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
        """Run the host loop, and set the attributes `initial_carry`, `carry`, `history`, `status` and `warnings`.

        A carry is the loop's whole state: `initial_carry` is that before the first round, and `carry` the last one.
        """
        simulation = self._simulation
        identity = self._describe_run()
        self.initial_carry = self._make_initial_carry()

        # Callbacks and metrics get complete modules. `met` is the index of a stopping rule that is met, or
        # `SOLVER_TEST_INDEX`.
        with using_point_transform(lambda x: x, simulation.export, self._metrics):
            loop = run_host_loop(
                simulation.method.name,
                self.initial_carry,
                self._advance,
                rounds,
                count=lambda carry: int(carry.state.rounds),
                is_done=lambda carry: carry.met != SOLVER_TEST_INDEX,
                compute_metrics=self._read_metrics,
                get_point=self._read_point,
                identity=identity,
            )

        # Bring the module's buffers and the loaders to the final state, which may come straight from a checkpoint.
        self.carry = loop.state
        self._restore_from_carry(self.carry)

        history = loop.history
        self.history = {name: history[name][:: self._record_interval] for name in (*self._recorded_names, "step")}
        if self._metrics is not None:
            self.history |= self._metrics.columns(self.history["step"])

        self.status = self._make_status(loop.stop_reason or Ending.STEP_LIMIT, loop.step)

        # The loop ends early without a reason of its own only if a loader has run out.
        self.warnings: tuple[str, ...] = ()
        if self.status.ending is Ending.STEP_LIMIT and loop.step < rounds:
            self.warnings = (f"the stream ended after {loop.step} of {rounds} steps",)

    def _describe_run(self) -> dict[str, object]:
        """Return the settings that a checkpoint must agree on, under the names that its error message uses.

        An entry of None exempts the argument of that name from the comparison.
        """
        simulation = self._simulation

        # Loaders are identified by their lengths, and arrays by their contents.
        if self._loaders:
            clients = tuple(loader.batches_per_pass for loader in self._loaders)
        else:
            clients = (
                len(simulation.training_data),
                [data.rows for data in simulation.training_data if isinstance(data, ArrayData)],
            )
        with TORCH_CALL_LOCK:
            initial_module = dict(simulation.loss.module.state_dict())
        return {
            "rounds": None,
            "loss": None,  # `_restore_from_carry` compares the loss's value on a first batch instead
            "clients": clients,
            "held_out": [data.rows for data in simulation.test_data if isinstance(data, ArrayData)],
            "key": simulation.key,
            "stop": tuple(rule.describe() for rule in self._rules),
            "every": self._record_interval,
            "record": tuple(self._recorded_names),
            "method, which knows the number of rounds,": simulation.method,
            "x0": initial_module,
        }

    def _make_status(self, ending: Ending, steps: int) -> Status:
        """Build the status from the loop's own `ending`, unless the run has diverged or met a stopping rule.

        `carry.met` is the index of the rule that was met, or `SOLVER_TEST_INDEX` if there is none.
        """
        carry = self.carry
        cause = ""
        if carry.has_diverged:
            ending = Ending.DIVERGED
            cause = "the replies of the clients, or the losses of most of them, are not finite"
            steps += 1  # the round that failed
        elif carry.met != SOLVER_TEST_INDEX:
            ending = Ending.CONVERGED if self._rules[carry.met].converges else Ending.BUDGET
        rule_descriptions = tuple(rule.describe() for rule in self._rules)
        return Status(
            np.int32(ending),
            np.int32(steps),
            np.int32(carry.met),
            rule_descriptions,
            self._simulation.method.name,
            cause,
        )

    def _make_initial_carry(self) -> Carry:
        """Build the loop's state before the first round, with the initial measurement of the loss or the model's norm.

        With a checkpoint it has the loss on one batch and that batch's checksum, by which a resumed run notices that
        the loss function has changed. A `step_size` of 0 means that no trials have chosen one yet.
        """
        simulation = self._simulation
        first_loss = 0.0
        first_batch_checksum = np.uint32(0)
        if self._checkpoint is not None:
            data = simulation.training_data[simulation.monitored_clients[0]]
            with simulation.loss.borrow_module(data.name):
                batches = data.sample(1)
                first_loss = simulation.loss.mean_value(simulation.loss.x, batches, "records")
            first_batch_checksum = _hash_batches(batches)

        carry = Carry(
            state=simulation.initial_state(),
            measure=0.0,
            step_size=0.0,
            positions=self._encode_positions(),
            first_loss=first_loss,
            first_batch=first_batch_checksum,
            memories=[rule.init() for rule in self._rules],
            buffers=simulation.loss.buffers.as_list(),
        )
        return self._compute_metric(carry)

    def _advance(self, carry: Carry, number: int) -> Carry:
        """Run the round with this number, counted from 1, and return the loop's new state.

        If the data run out or the round diverges, the count of rounds in the state stays as it was, which ends the
        loop.
        """
        simulation = self._simulation
        self._restore_from_carry(carry)

        # If the user has left the step size open, short trials on a few clients choose it before the first round.
        needs_step_size = simulation.method.measured and not carry.step_size
        if needs_step_size:
            trial_data = [simulation.training_data[client] for client in simulation.monitored_clients]
            step_size, calls = choose_step_size(simulation.loss, get_base_method(simulation.method), trial_data)
            carry = _add_calls(carry._replace(step_size=step_size), calls)

        try:
            state = simulation.run_phase("round", carry.state, carry.step_size)
        except LoaderExhausted:  # a loader has ended, which is an error only if no round could be run
            if number == 1:
                raise
            return carry

        buffers = simulation.loss.buffers.as_list()
        new_carry = carry._replace(state=state, positions=self._encode_positions(), buffers=buffers)
        is_recorded = number % self._record_interval == 0
        if is_recorded:
            new_carry = self._compute_metric(new_carry)
        if not arrays.is_finite((state.x, state.batch_value, new_carry.measure)):
            return carry._replace(has_diverged=True)
        return self._check_stopping_rules(new_carry, is_measured=is_recorded)

    def _restore_from_carry(self, carry: Carry) -> None:
        """Set the module's buffers and the loaders' positions to those in the loop state `carry`.

        The carry may come from a checkpoint. Then its loss on the first batch must match this run's
        (`self.initial_carry`), or an error says that the loss function has changed.
        """
        self._simulation.loss.buffers.load_list(carry.buffers)
        if self._checkpoint is None:
            return

        # A loader may shuffle in its own way, so the first losses can be compared only if the checksums of the first
        # batches agree. A checksum of 0 says nothing.
        has_same_batch = carry.first_batch != 0 and carry.first_batch == self.initial_carry.first_batch
        has_same_loss = np.isclose(carry.first_loss, self.initial_carry.first_loss, rtol=_LOSS_ROUNDING, equal_nan=True)
        if (has_same_batch or not self._loaders) and not has_same_loss:
            raise checkpoint_mismatch_error(Checkpoint.of(self._checkpoint).folder, "loss")

        for loader, position in zip(self._loaders, json.loads(carry.positions.tobytes()), strict=True):
            loader.position = position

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
            return carry._replace(measure=arrays.norm(carry.state.x))
        return _add_calls(
            carry._replace(measure=self._simulation.estimate_training_loss(lambda _: carry.state.x)), Calls(value=1)
        )

    def _read_metrics(self, carry: Carry) -> dict[str, float]:
        scalars = {
            name: float(getattr(carry.state, name)) for name in self._recorded_names if name != self._metric_name
        }
        return {self._metric_name: carry.measure, **scalars}

    def _check_stopping_rules(self, carry: Carry, *, is_measured: bool) -> Carry:
        """Evaluate the stopping rules, and return the carry with their new memories and the first rule that is met.

        `met` is that rule's index, or `SOLVER_TEST_INDEX` for none. Rules that need the loss or the model's norm are
        skipped unless it `is_measured` in this round.
        """
        if not self._rules:
            return carry

        # Budgets count oracle calls in units of a pass over all data.
        clients = self._simulation.training_data
        batches_per_pass = math.fsum(data.batches_per_pass or 1 for data in clients)
        prices = {
            **DEFAULT_ORACLE_COSTS,
            "local_gradient": 1 / batches_per_pass,
            "local_value": DEFAULT_ORACLE_COSTS["value"] / len(clients),
        }
        seconds: PyTree = time.perf_counter() - self._start_time

        # `RunObservation` is what a rule gets to see: the measures, the oracle calls with their prices, and the time.
        progress = RunObservation(
            {self._metric_name: carry.measure}, None, carry.state.calls, carry.state.calls, prices, seconds
        )

        first_met = SOLVER_TEST_INDEX
        memories = list(carry.memories)
        for index, rule in enumerate(self._rules):
            if is_measured or self._metric_name not in rule.needs:
                is_met, memories[index] = rule(progress, memories[index])
                if is_met and first_met == SOLVER_TEST_INDEX:
                    first_met = index
        return carry._replace(met=first_met, memories=memories)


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
