"""The end of a module's training: the clients' own models, running statistics, and the losses."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import cast

import numpy as np
from jaxtyping import PyTree

from ...core.arrays import _arrays as arrays
from ...core.models.tensors import arrays_by_path, import_torch, is_tensor, map_arrays
from ...core.results.result import warn_if_diverged
from ...distributed.client import Client
from ...distributed.federation import FederationState
from ...distributed.sharded import Sharded
from .._result import Evaluation, find_data_warnings, mark_diverged, report_excluded_clients
from ..assessment import explain_loss_failure
from ..trained import Trained
from .client import ModuleClient
from .data import ArrayData, as_pytree
from .loss import Weights
from .rounds import RoundLoop
from .simulation import MAX_AVERAGED_CLIENTS, Simulation

Model = tuple[Weights, PyTree]  # with its running statistics, or None
BatchTransform = Callable[[PyTree], PyTree]


def build_training_result(
    simulation: Simulation, run: RoundLoop, clients: Sequence[PyTree], *, is_evaluated: bool, has_local_statistics: bool
) -> Trained:
    """Finish a simulated training of a PyTorch module, and build the result of `train`.

    Losses are computed only if `is_evaluated`. With `has_local_statistics` each client keeps its own running
    statistics.
    """
    loss = simulation.loss
    warn_if_diverged(run.status)

    # Run what the method does once after its last round. Below, a model is a pair (weights, running statistics).
    state = simulation.run_phase("finish", run.carry.state)
    common_model = state.x, simulation.average_statistics(state.x)
    own_models, is_personal = _find_personal_models(
        simulation, state, common_model, has_local_statistics=has_local_statistics
    )
    models = [own_models.get(client, common_model) for client in range(len(clients))]

    evaluation = _evaluate(simulation, run, models, clients) if is_evaluated else Evaluation.unknown(len(clients))
    left_out = report_excluded_clients(np.asarray(state.missed), simulation.is_finite, simulation.given_weights)
    remarks = list(simulation.method.remarks(cast(Sharded, simulation.problem), state))
    if run.carry.step_size:
        remarks.append(f"the step size is {run.carry.step_size:.3g}, by short trials")

    common_module = loss.export(*common_model)
    return Trained(
        x=common_module,
        common=common_module,
        is_personal=is_personal,
        losses=evaluation.final_losses,
        losses_before=evaluation.initial_losses,
        is_tested=bool(simulation.test_data),
        left_out=left_out,
        status=run.status,
        history=run.history,
        calls=state.calls,
        state=state,
        remarks=(*remarks, *simulation.remarks),
        shortfalls=evaluation.failure_reasons,
        doubts=(*evaluation.data_warnings, *run.warnings, *loss.buffers.describe_resized()),
        baseline=evaluation.baseline,
        is_evaluated=is_evaluated,
        own_model=functools.partial(_export_client_model, loss.export, models) if own_models else None,
    )


def _find_personal_models(
    simulation: Simulation, state: FederationState, common: Model, *, has_local_statistics: bool
) -> tuple[dict[int, Model], bool]:
    """Find the clients whose model differs from the `common` one. A model is a pair (weights, running statistics).

    A client has its own if the method gives it personal weights, or if `has_local_statistics` lets it keep its own
    running statistics. Return these models by client, and whether any has personal weights. Clients whose data were
    never read are skipped.
    """
    loss = simulation.loss
    _, common_statistics = common
    own_models: dict[int, Model] = {}
    is_personal = False
    for number, data in enumerate(simulation.training_data):
        if not simulation.was_read(number):
            continue
        client = cast(Client, ModuleClient(simulation.problem, data, number, int(state.rounds)))
        with loss.borrow_module(data.name):
            personal_weights = simulation.method.personal_model(client, state.clients[number], state.x, state.server)
        is_personal |= personal_weights is not None

        has_single_row = isinstance(data, ArrayData) and data.size <= 1  # one row gives no estimate of a variance
        can_estimate_statistics = bool(loss.statistics) and not has_single_row
        if personal_weights is not None or (has_local_statistics and can_estimate_statistics):
            client_weights = personal_weights or state.x
            statistics = (
                simulation.estimate_statistics(number, client_weights) if can_estimate_statistics else common_statistics
            )
            own_models[number] = client_weights, statistics
    return own_models, is_personal


def _evaluate(simulation: Simulation, run: RoundLoop, models: Sequence[Model], clients: Sequence[PyTree]) -> Evaluation:
    """Test each client's model, and compare the training loss with those of the start and of a constant prediction.

    `models` has a pair (weights, running statistics) for each client. The result has each client's test loss before and
    after the training and for the constant, the reasons why the training failed, and doubts about the data.
    """
    loss = simulation.loss

    # Test the initial model with the module's own buffers, by setting the trained ones aside meanwhile.
    trained_buffers = loss.buffers.values
    loss.buffers.values = {}
    before = _test_models(simulation, [(loss.x, None)] * len(clients))
    loss.buffers.values = trained_buffers
    after = mark_diverged(_test_models(simulation, models), before)

    def weights_of(client: int) -> Weights:
        return models[client][0]

    # A model predicts a constant if its inputs are replaced by their mean. The transform is None if that is impossible.
    # `run.initial_carry.measure` is the training loss before the first round.
    use_mean_inputs = _make_mean_input_transform(simulation)
    training_loss = simulation.estimate_training_loss(weights_of)
    constant_loss = None if use_mean_inputs is None else simulation.estimate_training_loss(weights_of, use_mean_inputs)
    shortfalls = explain_loss_failure(training_loss, run.initial_carry.measure, constant_loss)
    evaluation = Evaluation.unknown(len(clients))._replace(
        initial_losses=before, final_losses=after, failure_reasons=shortfalls
    )
    if use_mean_inputs is None:
        return evaluation

    evaluation = evaluation._replace(constant_losses=_test_models(simulation, models, use_mean_inputs))
    if simulation.has_loaders:  # doubts are about the columns of whole arrays, which loaders do not provide
        return evaluation
    dtype = arrays.real_dtype(loss.x)
    doubts = find_data_warnings(as_pytree(clients), dtype, "standardize the columns", shortfalls, run.status)
    return evaluation._replace(data_warnings=doubts)


def _export_client_model(export: Callable[..., PyTree], models: Sequence[Model], client: int) -> PyTree:
    return export(*models[client])


def _test_models(
    simulation: Simulation, models: Sequence[Model], transform: BatchTransform = lambda batch: batch
) -> np.ndarray:
    """Compute each client's loss on its held-out data, or else on its training data. It is NaN without any.

    `models` has a pair (weights, running statistics) for each client, and `transform` is applied to each batch first.
    """
    loss = simulation.loss

    def read_batches(client: int) -> Iterable[PyTree]:
        """Return the batches on which a client is tested. There are none if the run has never read its data."""
        if simulation.test_data and simulation.is_finite[client]:
            return simulation.test_data[client].read_all()
        if not simulation.was_read(client):
            return ()
        if simulation.has_loaders or loss.is_large:  # a whole pass would be costly
            return simulation.sample_batches(client)
        return simulation.training_data[client].read_all()

    def test(client: int, x: Weights, statistics: PyTree) -> float:
        data = (simulation.test_data or simulation.training_data)[client]
        with loss.attribute_errors_to(data.name):
            return loss.mean_value(x, map(transform, read_batches(client)), "testing", statistics)

    with loss.borrow_module():
        return np.array([test(client, *model) for client, model in enumerate(models)])


def _make_mean_input_transform(simulation: Simulation) -> BatchTransform | None:
    """Return the function that replaces the inputs of a batch by their mean, so that the model predicts a constant.

    The inputs are taken to be the largest tensor of a batch. The result is None unless they are dense floats, and there
    is another tensor to predict. The mean is over the first batches of a few clients.
    """
    to_device = simulation.loss.to_device
    first_batches = [
        simulation.training_data[client].sample(1)[0] for client in simulation.monitored_clients[:MAX_AVERAGED_CLIENTS]
    ]
    batches = [arrays_by_path(to_device(batch)) for batch in first_batches]

    # Adding the number of axes breaks a tie in favor of the tensor with more of them.
    sizes = {path: a.numel() + a.ndim for path, a in batches[0].items() if is_tensor(a)}
    if len(sizes) < 2:
        return None
    input_path = max(sizes, key=sizes.__getitem__)
    first_inputs = batches[0][input_path]
    if not first_inputs.is_floating_point() or first_inputs.is_sparse:
        return None

    # Sequences may differ in length. Only those like the first are averaged, and others get the mean of all entries.
    all_inputs = [batch[input_path] for batch in batches if input_path in batch]
    mean = import_torch().cat([a for a in all_inputs if a.shape[1:] == first_inputs.shape[1:]]).nanmean(0)

    def replace(path: str, array: PyTree) -> PyTree:
        if path != input_path:
            return array
        constant = mean if array.shape[1:] == mean.shape else mean.mean()
        return constant.expand(array.shape)

    return lambda batch: map_arrays(replace, to_device(batch))
