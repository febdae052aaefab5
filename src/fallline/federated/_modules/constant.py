"""The best constant prediction of a module; see `_training/constant_fit.py`."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from jaxtyping import PyTree

from ...core.arrays import _arrays as arrays
from ...core.models.tensors import Tensor, arrays_by_path, as_array, import_torch, is_tensor, map_arrays
from .._training.constant_fit import (
    MAX_FITTED_ROWS,
    ROUNDING,
    TRIED_INPUTS,
    choose_fitted_arrays,
    count_affordable_evaluations,
    fit_constant,
    has_rows,
    list_input_indices,
    repeat_row,
)
from .loss import ModuleLoss, Weights, count_rows, is_unlabeled
from .simulation import Simulation

BatchTransform = Callable[[PyTree], PyTree]

MAX_FITTED_BATCHES = 32  # A small batch costs nearly as much as a usual one.


class Constant(NamedTuple):
    """A `transform` that gives all rows of a batch one input, and the `weights` that get it; None for the trained."""

    transform: BatchTransform
    weights: Weights | None


def list_constants(simulation: Simulation, trained: Weights, training_batches: int) -> list[list[Constant]]:
    """For each array that may hold the inputs, list the constant predictions to beat, a fitted one first.

    The list is empty for a loss without targets. Fits that would cost much beside the `training_batches` are left out.
    """
    loss = simulation.loss
    batches, batch_weights = _sample_weighted_batches(simulation)
    first = arrays_by_path(batches[0])

    def compute_losses(constant: Constant, batches: list[PyTree]) -> np.ndarray:
        weights = constant.weights or trained
        with loss.borrow_module():
            return np.nan_to_num([loss.value(weights, constant.transform(batch), "records", 0) for batch in batches])

    def list_for_inputs(path: str) -> list[Constant]:
        sources = [inputs for batch in batches if (inputs := arrays_by_path(batch).get(path)) is not None]
        rows = [(source, row) for row in range(TRIED_INPUTS) for source in sources if row < len(source)]
        tried = [_make_transform(loss, path, source, row) for source, row in rows[:TRIED_INPUTS]]

        # Sequences may differ in length. Only the inputs with the row shape of the first batch are averaged.
        is_real = first[path].is_floating_point()
        matching = import_torch().cat([source for source in sources if source.shape[1:] == first[path].shape[1:]])
        transform = _make_transform(loss, path, matching.nanmean(0, keepdim=True), 0) if is_real else tried[0]

        # An autoencoder has no targets, and so the same loss for a batch of equal rows as for any other.
        equal_rows = map_arrays(lambda _, a: repeat_row(a, 0, a.shape) if has_rows(a) else a, batches[0])
        losses = compute_losses(Constant(transform, None), [equal_rows, *batches])
        if np.allclose(losses, losses[0], rtol=ROUNDING, atol=0):
            return []

        weights = _fit_weights(loss, list(map(transform, batches)), batch_weights, trained, training_batches)
        constants = [] if weights is None else [Constant(transform, weights)]
        if weights is None or not is_real:
            unfitted = [Constant(transform, loss.x), *(Constant(own, None) for own in tried)]
            constants.append(min(unfitted, key=lambda constant: batch_weights @ compute_losses(constant, batches)))
        return constants

    return list(filter(None, map(list_for_inputs, list_input_paths(batches[0]))))


def _fit_weights(
    loss: ModuleLoss, batches: list[PyTree], batch_weights: np.ndarray, trained: Weights, training_batches: int
) -> Weights | None:
    """Fit the module to batches with constant inputs. Return None if that is impossible or would cost much."""
    all_names = list(loss.x)
    names = [all_names[i] for i in choose_fitted_arrays([tensor.shape for tensor in loss.x.values()])]

    def build_weights(fitted: list[np.ndarray]) -> Weights:
        return loss.x | {name: arrays.convert_like(a, loss.x[name]) for name, a in zip(names, fitted, strict=True)}

    def value_and_gradient(fitted: list[np.ndarray]) -> tuple[float, list[np.ndarray]]:
        x = build_weights(fitted)
        values = np.zeros(len(batches))
        mean_gradient = [np.zeros_like(array) for array in fitted]
        for i, batch in enumerate(batches):
            value, gradient = loss.gradient(x, batch, "testing", 0, only=names)
            values[i] = 0 if is_unlabeled(value, gradient) else float(value)
            for total, name in zip(mean_gradient, names, strict=True):
                total += batch_weights[i] * as_array(gradient[name])
        return float(batch_weights @ values), mean_gradient

    max_evaluations = count_affordable_evaluations(training_batches / len(batches), is_large=loss.is_large)
    initial_arrays, trained_arrays = ([as_array(x[name]) for name in names] for x in (loss.x, trained))
    with loss.borrow_module():
        try:
            fitted = fit_constant(
                value_and_gradient, initial_arrays, trained_arrays, max_evaluations, is_large=loss.is_large
            )
        except RuntimeError:  # cuDNN's recurrent layers have no gradient in evaluation mode.
            return None
    return build_weights(fitted) if fitted else None


def _sample_weighted_batches(simulation: Simulation) -> tuple[list[PyTree], np.ndarray]:
    """Return training batches of all clients that the run has read, and the batches' weights in the mean loss.

    Each client may have its own classes. So many clients share batches, rather than some being left out.
    """
    clients = simulation.list_read_clients()
    groups = np.array_split(clients, min(len(clients), MAX_FITTED_BATCHES))
    batches = []
    weights = []
    for group in groups:
        client_weights = simulation.problem.weights[group]
        if len(group) > 1:
            first_batches = [simulation.loss.to_device(simulation.training_data[i].sample(1)[0]) for i in group]
            chosen = [_mix_rows(first_batches, client_weights)]
        else:
            data = simulation.training_data[group[0]]
            batch_count = min(MAX_FITTED_ROWS / count_rows(data.sample(1)[0]), MAX_FITTED_BATCHES)
            chosen = simulation.sample_batches(group[0])[: math.ceil(batch_count / len(groups))]
            chosen = list(map(simulation.loss.to_device, chosen))
        sizes = np.array([count_rows(batch) for batch in chosen])
        batches.extend(chosen)
        weights.extend(client_weights.sum() * sizes / sizes.sum())
    return batches, np.array(weights) / sum(weights)


def _mix_rows(batches: list[PyTree], weights: np.ndarray) -> PyTree:
    """Return one batch with rows of all, in proportion to the `weights`, or the first if their rows do not match."""
    tables = [arrays_by_path(batch) for batch in batches]
    sizes = [count_rows(batch) for batch in batches]
    row_shapes = {path: array.shape[1:] for path, array in tables[0].items()}
    for table, size in zip(tables, sizes, strict=True):
        shapes = {path: array.shape for path, array in table.items() if is_tensor(array) and not array.is_sparse}
        if shapes != {path: (size, *row_shape) for path, row_shape in row_shapes.items()}:
            return batches[0]

    row_count = max(*sizes, len(batches))
    quantiles = (np.arange(row_count) + 0.5) / row_count
    owners = np.searchsorted(np.cumsum(weights) / weights.sum(), quantiles)

    def mix(path: str, _array: PyTree) -> PyTree:
        return import_torch().stack([tables[owner][path][i % sizes[owner]] for i, owner in enumerate(owners)])

    return map_arrays(mix, batches[0])


def list_columns(batch: PyTree) -> list[np.ndarray]:
    """Return the dense tensors of a batch that have rows, as arrays."""
    return [as_array(array) for array in arrays_by_path(batch).values() if has_rows(array)]


def list_input_paths(batch: PyTree) -> list[str]:
    """List the paths of the tensors that may hold a batch's inputs."""
    paths = [path for path, array in arrays_by_path(batch).items() if has_rows(array)]
    return [paths[index] for index in list_input_indices(list_columns(batch))]


def _make_transform(loss: ModuleLoss, input_path: str, source: Tensor, row: int) -> BatchTransform:
    """Return a function that gives all rows of the array at `input_path` this row of the `source`."""

    def replace(path: str, array: PyTree) -> PyTree:
        return repeat_row(source, row, array.shape) if path == input_path else array

    return lambda batch: map_arrays(replace, loss.to_device(batch))
