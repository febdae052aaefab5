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
from ...core.arrays._arrays import is_finite
from ...core.arrays._keys import draw_permutation, fold_into_key, numpy_seed_from_key, split_keys
from ...core.errors import InputError, check_count
from ...distributed.cluster.sharded import Sharded
from ...distributed.protocol.federation import Federation, FederationState
from .._training.client_data import DEFAULT_HELD_OUT_FRACTION
from .._training.streams import count_items, has_loaders, is_loader
from ..clients import convert_client_data, normalize_client_weights, split_train_test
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

        # All loaders must order the columns of data frames alike. So they share this list, in which the first loader to
        # read a data frame stores it as the reference.
        shared_reference_table = []
        self._open_loader = functools.partial(LoaderData, tracks=has_checkpoint, tables=shared_reference_table)

        with jax.enable_x64(True):  # the module's precision decides, not JAX's
            if self.has_loaders or has_loaders(held_out):
                self.training_data, self.test_data = self._read_with_loaders(clients, held_out)
            else:
                self.training_data, self.test_data = self._read_arrays(clients, held_out)
        methods.check_data(method, self.training_data[0])

        # `given_weights` follow the user's argument. In `effective_weights`, a client with NaN or infinite data gets 0.
        self.has_finite_data = self._find_finite_clients()
        row_counts = self._count_rows(weights)
        self.given_weights = normalize_client_weights("size" if weights is None else weights, np.array(row_counts))
        if not self.given_weights[self.has_finite_data].any():
            self._raise_for_nonfinite_arrays()
        effective_weights = normalize_client_weights(self.given_weights * self.has_finite_data, np.array(row_counts))

        self.monitored_clients = self._choose_monitored_clients(effective_weights)

        # Some methods work layer by layer, and need a list of the module's layers.
        layers = methods.find_needed_layers(method, loss, self.training_data[self.monitored_clients[0]])
        self.problem = ModuleClients(loss, max(row_counts), effective_weights, batch_size, layers)
        self.method = methods.prepare_method(method, self.problem, rounds)

    def _raise_for_nonfinite_arrays(self) -> None:
        """Raise an `InputError` if any array of the clients' training data or test data is not finite."""
        inputs.check_finite("clients", [data.rows for data in self.training_data if isinstance(data, ArrayData)])
        inputs.check_finite("held_out", [data.rows for data in self.test_data if isinstance(data, ArrayData)])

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
        self,
        model: Callable[[int], Weights],
        transform: Callable[[PyTree], PyTree] = lambda batch: batch,
        mode: str = "records",
        clients: Sequence[int] | None = None,
    ) -> float:
        """Estimate the training loss from a sample of the batches of each client, by default of the monitored ones.

        `model(client)` gives the parameters for a client, and `transform` is applied to each batch first.

        Return the weighted mean of the clients' finite losses. The result is NaN if the clients with finite losses have
        less than half of the total weight.
        """
        clients = self.monitored_clients if clients is None else clients

        def client_loss(client: int) -> float:
            batches = self.sample_batches(client)
            batch_count = math.ceil(len(batches) * len(self.monitored_clients) / len(clients))  # More get fewer each.
            with self.loss.attribute_errors_to(self.training_data[client].name):
                return self.loss.mean_value(model(client), map(transform, batches[:batch_count]), mode)

        with self.loss.borrow_module():
            losses = np.array([client_loss(client) for client in clients])
        weights = self.problem.weights[clients]
        is_finite = np.isfinite(losses)
        if 2 * weights[is_finite].sum() < weights.sum():
            return math.nan
        return float(np.average(losses[is_finite], weights=weights[is_finite]))

    def was_read(self, client: int) -> bool:
        """Whether a client has finite arrays, or a loader that the run has opened."""
        if not self.has_finite_data[client]:
            return False
        data = self.training_data[client]
        return isinstance(data, ArrayData) or client in self.monitored_clients or data.position["taken"] > 0

    def list_read_clients(self) -> list[int]:
        """List the clients with a weight whose data can be measured without opening another loader."""
        return [client for client, weight in enumerate(self.problem.weights) if weight > 0 and self.was_read(client)]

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
        shuffled_clients = np.random.default_rng(0).permutation(len(weights))
        eligible_clients = [client for client in shuffled_clients if weights[client] > 0 and self.was_read(client)]

        finite_estimates = []
        used_clients = []
        for client in eligible_clients[:MAX_AVERAGED_CLIENTS]:
            estimate = self.estimate_statistics(client, x)
            if arrays.is_finite(estimate):
                finite_estimates.append(estimate)
                used_clients.append(client)
        if not used_clients:
            return None

        # An estimate is a list with one array for each statistic.
        estimates_by_statistic = zip(*finite_estimates, strict=True)
        return [np.average(estimates, axis=0, weights=weights[used_clients]) for estimates in estimates_by_statistic]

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
        """Wrap each client's training data and test data, when some of these are data loaders.

        Rows cannot be split off a loader. So `held_out` must be None, 0, or a list with the test data of each client.

        Return the list of training data and the list of test data. The second list is empty without test data.
        """
        test_sources = self._list_test_sources(held_out, len(clients))
        self._check_loaders(clients, test_sources)

        # All arrays must have the same structure as the first arrays that were given.
        array_sources = (as_pytree(source) for source in (*clients, *test_sources) if not is_loader(source))
        template = next(array_sources, None)

        def wrap(name: str, client: int, source: PyTree) -> ArrayData | LoaderData:
            if is_loader(source):
                seed = numpy_seed_from_key(fold_into_key(self.key, 0)) + client
                return self._open_loader(source, name, seed=seed)
            (rows,) = convert_client_data([as_pytree(source)], name, template, is_numbered=False)
            return ArrayData(rows, self._batch_size, name)

        training = [wrap(f"clients[{i}]", i, source) for i, source in enumerate(clients)]
        testing = [wrap(f"held_out[{i}]", i, source) for i, source in enumerate(test_sources)]
        return training, testing

    def _list_test_sources(self, held_out: PyTree, client_count: int) -> Sequence[PyTree]:
        """Return `held_out` as a list with the test data of each client, or an empty list for None or 0."""
        if held_out is None or (np.isscalar(held_out) and held_out == 0):
            return []
        if not isinstance(held_out, list | tuple) or len(held_out) != client_count:
            got = held_out if np.isscalar(held_out) else trees.describe_array(held_out)
            expected = f"a list with arrays or a loader for each of {client_count} clients, since there are loaders"
            raise InputError("held_out", got=got, expected=expected)
        return held_out

    def _check_loaders(self, clients: Sequence[PyTree], test_sources: Sequence[PyTree]) -> None:
        """Refuse training data that mix loaders with arrays, and test loaders that have no length."""
        for i, source in enumerate(clients):
            if self.has_loaders and not is_loader(source):
                expected = "a loader, as other clients have"
                raise InputError(f"clients[{i}]", got=trees.describe_array(source), expected=expected)
        for i, source in enumerate(test_sources):
            if is_loader(source) and count_items(source) == 0:
                expected = "arrays, or a loader with a length"
                raise InputError(f"held_out[{i}]", got="a loader without a length, or an empty one", expected=expected)

    def _find_finite_clients(self) -> np.ndarray:
        """Return for each client whether all its arrays are finite. Loaders are not read for this."""
        are_finite = np.ones(len(self.training_data), bool)
        for client, data in (*enumerate(self.training_data), *enumerate(self.test_data)):
            if isinstance(data, ArrayData) and not is_finite(data.rows):
                are_finite[client] = False
        return are_finite

    def _count_rows(self, weights: str | ArrayLike | None) -> list[int]:
        """Return each client's number of rows, from which weights by size are computed.

        Counting the rows of a loader may need a pass over its data, so loaders may get substitute counts. If the
        substitutes change the weights, `self.remarks` says so.
        """
        loaders = [data for data in self.training_data if isinstance(data, LoaderData)]
        if not loaders:
            return [data.size for data in self.training_data]

        equal_counts = [1] * len(loaders)
        weighs_by_size = weights is None or (isinstance(weights, str) and weights == "size")
        if not weighs_by_size:  # The counts will not be used.
            return equal_counts

        # `batches_per_pass` is 0 for a loader without a length.
        all_have_length = all(loader.batches_per_pass for loader in loaders)
        if not all_have_length:
            if weights is not None:  # The user has explicitly asked for "size".
                expected = "a number for each client, since a loader has no length"
                raise InputError("weights", got='"size"', expected=expected)
            self.remarks = ("all clients have the same weight, since a loader has no length",)
            return equal_counts

        # If each round samples only some clients, a loader may never be needed. Do not read it only to count its rows.
        is_counting_costly = self._clients_per_round and not all(loader.stated_size for loader in loaders)
        if is_counting_costly:
            self.remarks = ("the clients' weights are the numbers of their batches",)
            return [loader.batches_per_pass for loader in loaders]
        return [loader.size for loader in loaders]

    def _choose_monitored_clients(self, weights: np.ndarray) -> list[int]:
        """Choose the clients on whose data the training loss and the step size are measured.

        Usually these are all clients with a positive weight. If the method samples clients and measuring is costly,
        only the clients of the first round are candidates.
        """
        candidates = range(len(weights))
        if self._clients_per_round:  # This count is None if every round uses all clients.
            # A round takes the first clients of a random permutation. Reproduce the permutation of round 1, by deriving
            # its key as `Federation.run_phase` and `FedAvg.round` do.
            server_key, _ = split_keys(fold_into_key(self.key, 1), 2)
            choice_key, _ = split_keys(server_key, 2)
            candidates = draw_permutation(choice_key, len(weights)).tolist()

            is_measuring_costly = self.has_loaders or self.loss.is_large
            if is_measuring_costly:
                candidates = candidates[: self._clients_per_round]

        monitored = [client for client in candidates if weights[client] > 0]
        if monitored:
            return monitored
        heaviest_client = int(np.argmax(weights))
        return [heaviest_client]
