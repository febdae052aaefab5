"""The arguments of `train` as the clients of a module."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import cast

import jax
import numpy as np
from jaxtyping import Array, PyTree
from numpy.typing import ArrayLike

from ...core.arrays import _arrays as arrays
from ...core.arrays import inputs, trees
from ...core.arrays._keys import draw_permutation, fold_into_key, numpy_seed_from_key, split_keys
from ...core.errors import InputError, check_count
from ...distributed.federation import Federation, FederationState
from ...distributed.sharded import Sharded
from .._client_data import DEFAULT_HELD_OUT_FRACTION
from ..clients import convert_client_data, is_finite, normalize_client_weights, split_train_test
from ..streams import count_items, has_loaders, is_loader
from . import methods
from .client import ModuleClients
from .data import MAX_SAMPLE_BATCHES, ArrayData, LoaderData, as_pytree
from .loss import ModuleLoss, Weights
from .network import ModuleNetwork

MAX_AVERAGED_CLIENTS = 32  # clients whose running statistics or inputs are averaged; more would hardly change the mean
_CHEAP_BATCHES = 200  # of a small model, whose losses take a fraction of a second


class Simulation:
    """The `method`, its `problem`, and the data for `training_data` and `test_data`; the latter may be empty.

    `monitored_clients` lists the clients whose data are measured: with loaders only those of the first round.
    """

    def __init__(
        self,
        loss: ModuleLoss,
        clients: Sequence[PyTree],
        method: Federation,
        key: Array,
        *,
        rounds: int,
        batch_size: int | None,
        held_out: float | Sequence[PyTree] | None,
        weights: str | ArrayLike | None,
        has_checkpoint: bool,
    ):
        """Read the clients' data, compute their weights, and prepare the method for them.

        `has_checkpoint` says that the run has a checkpoint, for which the loaders must track their positions.
        """
        if batch_size is not None:
            check_count("batch_size", batch_size, 1)
            batch_size = int(batch_size)
        self.loss = loss
        self.key = key
        self.remarks: tuple[str, ...] = ()
        self.has_loaders = has_loaders(clients)
        self._batch_size = batch_size
        self._clients_per_round = methods.get_base_method(method).sampled  # clients in each round, or None for all
        self._open_loader = functools.partial(LoaderData, tracks=has_checkpoint, tables=[])

        with jax.enable_x64(True):  # the module's precision decides, not JAX's
            if self.has_loaders or has_loaders(held_out):
                self.training_data, self.test_data = self._read_with_loaders(clients, held_out)
            else:
                self.training_data, self.test_data = self._read_arrays(clients, held_out)
        methods.check_data(method, self.training_data[0])

        # A client whose arrays are not finite gets no weight. If nobody is left, `check_finite` raises the error.
        self.is_finite = self._find_finite_clients()
        sizes = self._count_rows(weights)
        self.given_weights = normalize_client_weights("size" if weights is None else weights, np.array(sizes))
        if not self.given_weights[self.is_finite].any():
            inputs.check_finite("clients", [data.rows for data in self.training_data if isinstance(data, ArrayData)])
            inputs.check_finite("held_out", [data.rows for data in self.test_data if isinstance(data, ArrayData)])
        weights = normalize_client_weights(self.given_weights * self.is_finite, np.array(sizes))

        # The panel is the list of clients on whose data the losses and the step size are measured.
        self.monitored_clients = self._choose_monitored_clients(weights)
        layers = methods.find_needed_layers(method, loss, self.training_data[self.monitored_clients[0]])
        self.problem = ModuleClients(loss, max(sizes), weights, batch_size, layers)
        self.method = methods.prepare_method(method, self.problem, rounds)

    def initial_state(self) -> FederationState:
        """Build the state before the first round."""
        key = fold_into_key(self.key, 0)
        memories = [
            methods.init_client_memory(self.method, self.problem, self.loss.x, i, key)
            for i in range(len(self.training_data))
        ]
        return methods.init_federation_state(self.method, self.problem, key, memories)

    def run_phase(self, phase: str, state: FederationState, step_size: float = 0.0) -> FederationState:
        """Run the method's `"round"` or `"finish"`, with a measured step size unless that is 0. Return the state."""
        method = cast(Federation, self.method.with_step_size(step_size)) if step_size else self.method
        key = fold_into_key(self.key, int(state.rounds) + 1)
        network = functools.partial(ModuleNetwork, self.training_data)
        return method.run_phase(phase, cast(Sharded, self.problem), state, key, network)

    def sample_batches(self, client: int) -> list[PyTree]:
        """Return the batches that stand for a client's training data; the panel together has those of a round."""
        steps = methods.get_base_method(self.method).local_steps
        if self.has_loaders:
            return self.training_data[client].sample(steps)
        total_batches = steps * (self._clients_per_round or len(self.monitored_clients))
        if not self.loss.is_large:
            total_batches = max(total_batches, _CHEAP_BATCHES)
        return self.training_data[client].sample(math.ceil(total_batches / len(self.monitored_clients)))

    def estimate_training_loss(
        self, model: Callable[[int], Weights], transform: Callable[[PyTree], PyTree] = lambda batch: batch
    ) -> float:
        """Estimate the training loss on the panel's samples, at `model(client)` and after a transform of each batch.

        Clients whose loss is not finite do not count. If they have more than half of the weight, the result is NaN.
        """

        def client_value(client: int) -> float:
            with self.loss.attribute_errors_to(self.training_data[client].name):
                return self.loss.mean_value(model(client), map(transform, self.sample_batches(client)), "records")

        with self.loss.borrow_module():
            values = np.array([client_value(client) for client in self.monitored_clients])
        weights = self.problem.weights[self.monitored_clients]
        is_counted = np.isfinite(values)
        if 2 * weights[is_counted].sum() < weights.sum():
            return math.nan
        return float(np.average(values[is_counted], weights=weights[is_counted]))

    def was_read(self, client: int) -> bool:
        """Whether a client has finite arrays, or a loader that the run has opened."""
        if not self.is_finite[client]:
            return False
        data = self.training_data[client]
        return isinstance(data, ArrayData) or client in self.monitored_clients or data.position["taken"] > 0

    def estimate_statistics(self, client: int, x: Weights) -> list[np.ndarray]:
        """Estimate the running statistics of a model on a client's data."""
        data = self.training_data[client]
        with self.loss.borrow_module(data.name):
            return self.loss.estimate_statistics(x, data.sample(MAX_SAMPLE_BATCHES))

    def average_statistics(self, x: Weights) -> list[np.ndarray] | None:
        """Estimate the running statistics of the model x on some clients, and return their weighted mean.

        Up to `MAX_AVERAGED_CLIENTS` clients are used, in a fixed random order. Return None if the module has no running
        statistics, or if no client's estimate is finite.
        """
        if self.loss.statistics is None:
            return None
        weights = self.problem.weights
        order = np.random.default_rng(0).permutation(len(weights))
        clients = [client for client in order if weights[client] > 0 and self.was_read(client)][:MAX_AVERAGED_CLIENTS]

        estimates = {client: self.estimate_statistics(client, x) for client in clients}
        estimates = {client: estimate for client, estimate in estimates.items() if arrays.is_finite(estimate)}
        if not estimates:
            return None
        by_buffer = zip(*estimates.values(), strict=True)
        return [np.average(values, axis=0, weights=weights[list(estimates)]) for values in by_buffer]

    def export(self, x: Weights) -> PyTree:
        """Build the complete common module for these weights, with its buffers and its running statistics."""
        return self.loss.export(x, self.average_statistics(x))

    def _read_arrays(
        self, clients: Sequence[PyTree], held_out: PyTree
    ) -> tuple[list[ArrayData | LoaderData], list[ArrayData | LoaderData]]:
        """Divide the clients' arrays into data for training and for testing, of which there may be none."""
        held_out = DEFAULT_HELD_OUT_FRACTION if held_out is None else as_pytree(held_out)
        training_rows, testing_rows = split_train_test(as_pytree(clients), held_out)
        training = [ArrayData(rows, self._batch_size, f"clients[{i}]") for i, rows in enumerate(training_rows)]
        testing = [ArrayData(rows, self._batch_size, f"clients[{i}], held out") for i, rows in enumerate(testing_rows)]
        if not any(data.size for data in testing):
            testing = []
        return [*training], [*testing]

    def _read_with_loaders(
        self, clients: Sequence[PyTree], held_out: PyTree
    ) -> tuple[list[ArrayData | LoaderData], list[ArrayData | LoaderData]]:
        """Return each client's data for training and for testing, where at least one of the two comes from loaders.

        Rows cannot be split off a loader, so `held_out` must be None, 0, or a list with the test data of each client.
        Without test data the second list is empty.
        """
        if held_out is None or (np.isscalar(held_out) and held_out == 0):
            held_out = []
        elif not isinstance(held_out, list | tuple) or len(held_out) != len(clients):
            expected = f"a list with arrays or a loader for each of {len(clients)} clients, since there are loaders"
            raise InputError(
                "held_out", got=held_out if np.isscalar(held_out) else trees.describe_array(held_out), expected=expected
            )
        for i, data in enumerate(clients):
            if self.has_loaders and not is_loader(data):
                raise InputError(
                    f"clients[{i}]", got=trees.describe_array(data), expected="a loader, as other clients have"
                )
        for i, data in enumerate(held_out):
            if is_loader(data) and count_items(data) == 0:
                raise InputError(
                    f"held_out[{i}]", got="a loader without a length", expected="arrays, or a loader with a length"
                )

        # All arrays must have the form of the first ones.
        first_arrays = next((as_pytree(data) for data in (*clients, *held_out) if not is_loader(data)), None)

        def read(name: str, client: int, data: PyTree) -> ArrayData | LoaderData:
            if is_loader(data):
                return self._open_loader(data, name, seed=numpy_seed_from_key(fold_into_key(self.key, 0)) + client)
            (rows,) = convert_client_data([as_pytree(data)], name, first_arrays, is_numbered=False)
            return ArrayData(rows, self._batch_size, name)

        training = [read(f"clients[{i}]", i, data) for i, data in enumerate(clients)]
        testing = [read(f"held_out[{i}]", i, data) for i, data in enumerate(held_out)]
        return training, testing

    def _find_finite_clients(self) -> np.ndarray:
        """Return for each client whether all its arrays are finite. Loaders are not read for this."""
        are_finite = np.ones(len(self.training_data), bool)
        for client, data in (*enumerate(self.training_data), *enumerate(self.test_data)):
            if isinstance(data, ArrayData) and not is_finite(data.rows):
                are_finite[client] = False
        return are_finite

    def _count_rows(self, weights: str | ArrayLike | None) -> list[int]:
        """Return each client's number of rows, for weighing the clients by size, or numbers that stand in for them.

        With loaders all are 1 if the weights do not depend on sizes, or if a loader has no length. They are numbers of
        batches if rows cannot be counted cheaply. A substitution that changes the weights is noted in `self.remarks`.
        """
        loaders = [data for data in self.training_data if isinstance(data, LoaderData)]
        if not loaders:
            return [data.size for data in self.training_data]

        weighs_by_size = weights is None or (isinstance(weights, str) and weights == "size")
        if not weighs_by_size:
            return [1] * len(loaders)
        if not all(loader.batches_per_pass for loader in loaders):
            if weights is not None:
                raise InputError(
                    "weights", got='"size"', expected="a number for each client, since a loader has no length"
                )
            self.remarks = ("all clients have the same weight, since a loader has no length",)
            return [1] * len(loaders)

        # A loader without a `stated_size` would have to be opened to count its rows, even if its client is never
        # sampled.
        if self._clients_per_round and not all(loader.stated_size for loader in loaders):
            self.remarks = ("the clients' weights are the numbers of their batches",)
            return [loader.batches_per_pass for loader in loaders]
        return [loader.size for loader in loaders]

    def _choose_monitored_clients(self, weights: np.ndarray) -> list[int]:
        """Choose the clients whose data are measured: all, or if that is costly those of the first round."""
        candidates = range(len(weights))
        if self._clients_per_round:
            # These are the splits by which `Federation.run_phase` and `FedAvg.round` derive the key of the first
            # sample.
            server_key, _ = split_keys(fold_into_key(self.key, 1), 2)
            choice_key, _ = split_keys(server_key, 2)
            candidates = draw_permutation(choice_key, len(weights)).tolist()
            if self.has_loaders or self.loss.is_large:
                candidates = candidates[: self._clients_per_round]
        panel = [client for client in candidates if weights[client] > 0]
        return panel or [int(np.argmax(weights))]
