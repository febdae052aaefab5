"""The end of a module's training: the clients' own models, running statistics, and the losses."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import cast

import numpy as np
from jaxtyping import PyTree

from ...core.arrays import _arrays as arrays
from ...core.errors import InputError
from ...core.results.result import warn_if_diverged
from ...distributed.cluster.sharded import Sharded
from ...distributed.protocol.client import Client
from ...distributed.protocol.federation import FederationState
from ...distributed.protocol.uplink import rule_memory
from .._training.assessment import (
    Gain,
    count_effective_rows,
    explain_chance_gain,
    explain_held_out_failure,
    explain_loss_failure,
    has_class_targets,
)
from .._training.constant_fit import SPREAD_ROWS
from .._training.extrapolation import compute_trial_losses, explain_unfinished_fit
from .._training.idle_rows import TrialModel
from .._training.result import Evaluation, find_data_warnings, mark_diverged, report_excluded_clients
from .._training.shuffling import ShuffleTest, Unshuffled, run_shuffle_test
from ..clients import take_rows
from ..trained import Trained, mean_ignoring_nan
from .client import ModuleClient
from .constant import MAX_FITTED_BATCHES, BatchTransform, Constant, list_columns, list_constants
from .data import ArrayData, as_pytree
from .loss import Weights
from .rounds import RoundLoop
from .simulation import Simulation

Model = tuple[Weights, PyTree]  # with its running statistics, or None


def build_training_result(
    simulation: Simulation, run: RoundLoop, clients: Sequence[PyTree], *, is_evaluated: bool, has_local_statistics: bool
) -> Trained:
    """Finish a simulated training run of a PyTorch module, and build the result of `train`.

    Losses are computed only if `is_evaluated`. With `has_local_statistics` each client keeps its own running
    statistics.
    """
    warn_if_diverged(run.status)

    # Run what the method does once after its last round. Below, a model is a pair (weights, running statistics).
    state = simulation.run_phase("finish", run.carry.state)
    common_model = state.x, simulation.average_statistics(state.x)
    own_models, is_personal = _find_personal_models(
        simulation, state, common_model, has_local_statistics=has_local_statistics
    )
    models = [own_models.get(client, common_model) for client in range(len(clients))]

    evaluation = _evaluate(simulation, run, models, clients) if is_evaluated else Evaluation.unknown(len(clients))

    missed_by_excluded_client = report_excluded_clients(
        np.asarray(state.missed_requests), simulation.has_finite_data, simulation.given_weights
    )
    remarks = list(simulation.method.remarks(cast(Sharded, simulation.problem), state))
    if run.carry.step_size:
        remarks.append(f"the step size is {run.carry.step_size:.3g}, by short trials")

    buffer_warnings = simulation.loss.buffers.describe_resized()
    common_module = simulation.loss.export(*common_model)
    return Trained(
        # `x` is the common module even if the clients have personal models. `own_model` gives those.
        x=common_module,
        common=common_module,
        is_personal=is_personal,
        losses=evaluation.final_losses,
        losses_before=evaluation.initial_losses,
        is_tested=bool(simulation.test_data),
        left_out=missed_by_excluded_client,
        status=run.status,
        history=run.history,
        calls=state.calls,
        state=state,
        # The summary has three kinds of sentences: neutral remarks, reasons for a failure, and warnings.
        remarks=(*remarks, *simulation.remarks),
        shortfalls=evaluation.failure_reasons,
        doubts=(*simulation.method.describe_doubts(), *evaluation.data_warnings, *run.warnings, *buffer_warnings),
        baseline=evaluation.baseline,
        is_evaluated=is_evaluated,
        own_model=functools.partial(_export_client_model, simulation.loss.export, models) if own_models else None,
    )


def _find_personal_models(
    simulation: Simulation, state: FederationState, common: Model, *, has_local_statistics: bool
) -> tuple[dict[int, Model], bool]:
    """Build the models of the clients whose model differs from the `common` model.

    A model is a pair (weights, running statistics). A client's model differs if the method gives the client personal
    weights, or if `has_local_statistics` lets the client keep its own statistics.

    Return these models by client number, and whether any client has personal weights.
    """
    loss = simulation.loss
    _, common_statistics = common
    own_models: dict[int, Model] = {}
    any_personal_weights = False
    for number, data in enumerate(simulation.training_data):
        if not simulation.was_read(number):
            continue
        client = cast(Client, ModuleClient(simulation.problem, data, number, int(state.rounds)))
        with loss.borrow_module(data.name):
            memory = rule_memory(state.clients[number])
            personal_weights = simulation.method.personal_model(client, memory, state.x, state.server)
        has_personal_weights = personal_weights is not None
        any_personal_weights |= has_personal_weights

        has_single_row = isinstance(data, ArrayData) and data.size <= 1  # One row gives no estimate of a variance.
        can_estimate_statistics = bool(loss.statistics) and not has_single_row
        weights = personal_weights or state.x
        if can_estimate_statistics and (has_personal_weights or has_local_statistics):
            own_models[number] = weights, simulation.estimate_statistics(number, weights)
        elif has_personal_weights:
            own_models[number] = weights, common_statistics
    return own_models, any_personal_weights


def _evaluate(simulation: Simulation, run: RoundLoop, models: Sequence[Model], clients: Sequence[PyTree]) -> Evaluation:
    """Test each client's trained model, and check whether the training has worked.

    `models` has a pair (weights, running statistics) for each client. `clients` has the data as the user gave them.

    Return each client's test loss for the initial model, the trained model and a constant prediction. The result also
    has the reasons for a failure, and warnings about the data.
    """
    with _using_initial_buffers(simulation):
        initial_losses = _test_models(simulation, [(simulation.loss.x, None)] * len(clients))
    final_losses = mark_diverged(_test_models(simulation, models), initial_losses)

    constant = None
    constant_losses = np.full(len(clients), np.nan)

    def test(constant: Constant) -> np.ndarray:
        if constant.weights is None:
            return _test_models(simulation, models, constant.transform)
        with _using_initial_buffers(simulation):
            return _test_models(simulation, [(constant.weights, None)] * len(clients), constant.transform)

    def estimate_lowest(constants: list[Constant]) -> float:
        return min(_estimate_constant_loss(simulation, models, constant) for constant in constants)

    state = run.carry.state
    with contextlib.suppress(InputError):  # A loss may refuse equal inputs.
        with _using_initial_buffers(simulation):
            candidates = list_constants(simulation, state.x, int(state.calls.local_gradient))
        if candidates:
            constants = max(candidates, key=estimate_lowest) if len(candidates) > 1 else candidates[0]
            constant_losses = min(map(test, constants), key=mean_ignoring_nan)
            constant = constants[0]

    test_sizes = [data.size for data in simulation.test_data] or [0] * len(clients)
    held_out = Gain.on_held_out_rows(final_losses, constant_losses, test_sizes)
    failure_reasons = _check_training_loss(simulation, run, models, constant, held_out)
    evaluation = Evaluation(initial_losses, final_losses, constant_losses, failure_reasons)
    if simulation.test_data and not failure_reasons:
        failure_reasons = explain_held_out_failure(mean_ignoring_nan(final_losses), evaluation.baseline)
        evaluation = evaluation._replace(failure_reasons=failure_reasons)
    if constant is None or simulation.has_loaders:  # The warnings examine the columns of whole arrays of inputs.
        return evaluation

    dtype = arrays.real_dtype(simulation.loss.x)
    advice = "standardize the columns"
    data_warnings = find_data_warnings(as_pytree(clients), dtype, advice, failure_reasons, run.status)
    return evaluation._replace(data_warnings=data_warnings)


@contextlib.contextmanager
def _using_initial_buffers(simulation: Simulation) -> Generator[None]:
    """Evaluate the module with its original buffers in this block."""
    buffers = simulation.loss.buffers
    trained_values = buffers.values
    buffers.values = {}
    try:
        yield
    finally:
        buffers.values = trained_values


def _estimate_constant_loss(simulation: Simulation, models: Sequence[Model], constant: Constant) -> float:
    """Estimate the training loss of a constant prediction, on all clients that the run has read."""
    clients = simulation.list_read_clients()
    weights = constant.weights
    if weights is None:
        return simulation.estimate_training_loss(lambda client: models[client][0], constant.transform, clients=clients)
    with _using_initial_buffers(simulation):
        return simulation.estimate_training_loss(lambda _: weights, constant.transform, "testing", clients)


def _check_training_loss(
    simulation: Simulation, run: RoundLoop, models: Sequence[Model], constant: Constant | None, held_out: Gain | None
) -> tuple[str, ...]:
    """Compare the final training loss with the initial loss, and with the loss of a constant prediction.

    Return the reason why the training has failed, or an empty tuple.
    """

    def weights_of(client: int) -> Weights:
        weights, _ = models[client]
        return weights

    # The clients of the first round may have only a few of the classes, so all that the run has read are measured.
    clients = simulation.list_read_clients()
    estimate = functools.partial(simulation.estimate_training_loss, clients=clients)
    initial_loss = run.initial_carry.metric
    if len(clients) > len(simulation.monitored_clients):
        with _using_initial_buffers(simulation):
            initial_loss = estimate(lambda _: simulation.loss.x)
    final_loss = estimate(weights_of)
    batch = simulation.loss.to_device(simulation.training_data[clients[0]].sample(1)[0])
    sources = [simulation.training_data[client] for client in clients]
    rows = 0.0
    if all(data.batches_per_pass for data in sources):  # Otherwise a loader may repeat a few rows without end.
        rows = count_effective_rows(simulation.problem.weights[clients], np.array([data.size for data in sources]))
    shapes = [tensor.shape for tensor in simulation.loss.x.values()]
    copies = len({id(weights_of(client)) for client in clients})

    def estimate_trial(trial: TrialModel) -> float:
        return estimate(lambda client: trial(simulation.loss.x, weights_of(client)))

    if constant is None:
        if failures := explain_loss_failure(final_loss, initial_loss, None):
            return failures
        test = _test_by_shuffling(simulation, models, is_personal=copies > 1)
        failures = test.explain_failure(shapes, copies, rows, is_held_out=bool(simulation.test_data))
        return failures or explain_unfinished_fit(compute_trial_losses(estimate_trial, test, shapes), test)

    constant_loss = _estimate_constant_loss(simulation, models, constant)
    ablated_loss = None if constant.weights is None else estimate(weights_of, constant.transform)
    failures = explain_loss_failure(final_loss, initial_loss, constant_loss, ablated=ablated_loss)
    if failures:
        return failures

    training = Gain(final_loss, constant_loss, rows) if rows else None
    has_classes = has_class_targets(list_columns(batch))
    spread = np.nan if has_classes else _measure_spread(simulation, clients, constant)
    return explain_chance_gain(training, held_out, shapes, copies, spread, has_classes=has_classes)


def _test_by_shuffling(
    simulation: Simulation, models: Sequence[Model], *, is_personal: bool
) -> ShuffleTest | Unshuffled:
    """Run the permutation test on a sample of the held-out rows, or else of the training rows."""
    loss = simulation.loss
    sources = simulation.test_data or simulation.training_data
    clients = simulation.list_read_clients()
    samples = {client: sources[client].sample(math.ceil(MAX_FITTED_BATCHES / len(clients))) for client in clients}
    owners = [client for client, sample in samples.items() for _ in sample]
    batches = [loss.to_device(batch) for sample in samples.values() for batch in sample]

    def compute_batch_loss(model: Model, batch: PyTree) -> float:
        weights, statistics = model
        return loss.mean_value(weights, [batch], "testing", statistics)

    def compute_loss(batches: list[PyTree]) -> float:
        return mean_ignoring_nan(np.array(list(map(compute_batch_loss, [models[i] for i in owners], batches))))

    with loss.borrow_module():
        return run_shuffle_test(
            batches,
            owners if is_personal else None,
            loss.x,
            compute_loss,
            lambda x, row: compute_batch_loss((x, None), row),
        )


def _measure_spread(simulation: Simulation, clients: Sequence[int], constant: Constant) -> float:
    """Return the standard deviation of a constant's losses on single rows; NaN for loaders or trained weights."""
    transform, weights = constant
    tables = [data for client in clients if isinstance(data := simulation.training_data[client], ArrayData)]
    if not tables or weights is None:
        return np.nan
    random = np.random.default_rng(0)
    chosen = (tables[index] for index in random.integers(len(tables), size=SPREAD_ROWS))
    rows = [transform(take_rows(data.rows, random.integers(data.size, size=1))) for data in chosen]
    with _using_initial_buffers(simulation), simulation.loss.borrow_module():
        return float(np.std([simulation.loss.mean_value(weights, [row], "testing") for row in rows]))


def _export_client_model(export: Callable[..., PyTree], models: Sequence[Model], client: int) -> PyTree:
    return export(*models[client])


def _test_models(
    simulation: Simulation, models: Sequence[Model], transform: BatchTransform = lambda batch: batch
) -> np.ndarray:
    """Compute each client's loss on its held-out data, or else on its training data.

    `models` has a pair (weights, running statistics) for each client, and `transform` is applied to each batch first. A
    client without any batches gets the loss NaN.
    """
    loss = simulation.loss

    def read_batches(client: int) -> Iterable[PyTree]:
        """Return the batches on which a client is tested. There are none if the run has never read its data."""
        if simulation.test_data and simulation.has_finite_data[client]:
            return simulation.test_data[client].read_all()
        if not simulation.was_read(client):
            return ()
        if simulation.has_loaders or loss.is_large:  # A whole pass is costly for loaders and large models.
            return simulation.sample_batches(client)
        return simulation.training_data[client].read_all()

    def test(client: int, x: Weights, statistics: PyTree) -> float:
        # The data object is needed only for its name, which appears in error messages.
        named_data = (simulation.test_data or simulation.training_data)[client]
        with loss.attribute_errors_to(named_data.name):
            return loss.mean_value(x, map(transform, read_batches(client)), "testing", statistics)

    with loss.borrow_module():
        return np.array([test(client, *model) for client, model in enumerate(models)])
