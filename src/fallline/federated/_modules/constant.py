"""The best constant prediction of a module; see `_training/constant_fit.py`."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
from jaxtyping import PyTree

from ...core.arrays import _arrays as arrays
from ...core.models.tensors import arrays_by_path, as_array, import_torch, is_tensor, map_arrays
from .._training.constant_fit import MAX_FITTED_ROWS, choose_fitted_arrays, count_affordable_evaluations, fit_constant
from .loss import Weights, count_rows, is_unlabeled
from .simulation import MAX_AVERAGED_CLIENTS, Simulation

BatchTransform = Callable[[PyTree], PyTree]

MAX_FITTED_BATCHES = 32  # A small batch costs nearly as much as a usual one.


def fit_constant_weights(
    simulation: Simulation, transform: BatchTransform, trained: Weights, training_batches: int
) -> Weights | None:
    """Fit the module to a sample of the batches, whose inputs `transform` makes constant.

    Return None for a loss without targets, or if the fit would cost much beside the `training_batches`.
    """
    loss = simulation.loss
    batches, batch_weights = _sample_weighted_batches(simulation)
    all_names = list(loss.x)
    names = [all_names[i] for i in choose_fitted_arrays([tensor.shape for tensor in loss.x.values()])]

    def build_weights(fitted: list[np.ndarray]) -> Weights:
        return loss.x | {name: arrays.convert_like(a, loss.x[name]) for name, a in zip(names, fitted, strict=True)}

    has_targets = False  # An autoencoder has none, and so the same loss in all batches.

    def value_and_gradient(fitted: list[np.ndarray]) -> tuple[float, list[np.ndarray]]:
        nonlocal has_targets
        x = build_weights(fitted)
        values = np.zeros(len(batches))
        mean_gradient = [np.zeros_like(array) for array in fitted]
        for i, batch in enumerate(batches):
            value, gradient = loss.gradient(x, transform(batch), "testing", 0, only=names)
            values[i] = 0 if is_unlabeled(value, gradient) else float(value)
            for total, name in zip(mean_gradient, names, strict=True):
                total += batch_weights[i] * as_array(gradient[name])
        has_targets |= not np.allclose(values, values[0], atol=0)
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
    return build_weights(fitted) if fitted and has_targets else None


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


def make_constant_input_transforms(simulation: Simulation) -> list[BatchTransform]:
    """For each array that may hold a batch's inputs, return a function that replaces it by its mean.

    The mean is estimated from the first batch of a few clients. The list is empty if the inputs cannot be identified.
    """
    to_device = simulation.loss.to_device
    clients = simulation.list_read_clients()[:MAX_AVERAGED_CLIENTS]
    first_batches = [simulation.training_data[client].sample(1)[0] for client in clients]
    batches = [arrays_by_path(to_device(batch)) for batch in first_batches]
    return [_make_transform(batches, path, to_device) for path in list_input_paths(batches[0])]


def list_columns(batch: PyTree) -> list[np.ndarray]:
    """Return the tensors of a batch that have rows, as arrays."""
    return [as_array(array) for array in arrays_by_path(batch).values() if is_tensor(array) and array.ndim > 0]


def list_input_paths(array_by_path: dict[str, PyTree]) -> list[str]:
    """List the paths of the arrays that may hold a batch's inputs."""
    input_path = _find_input_path(array_by_path)
    if input_path is None:
        return []

    paths = [input_path]
    first_path, first = next((path, array) for path, array in array_by_path.items() if is_tensor(array))
    if first_path != input_path and first.ndim > 1 and first.is_floating_point() and not first.is_sparse:
        paths.append(first_path)
    return paths


def _make_transform(batches: list[dict[str, PyTree]], input_path: str, to_device: BatchTransform) -> BatchTransform:
    """Return a function that replaces the array at `input_path` by its mean over the `batches`."""
    # Sequences may differ in length. Only the inputs with the row shape of the first batch are averaged.
    row_shape = batches[0][input_path].shape[1:]
    all_inputs = [batch[input_path] for batch in batches if input_path in batch]
    matching_inputs = [inputs for inputs in all_inputs if inputs.shape[1:] == row_shape]
    inputs = import_torch().cat(matching_inputs)
    if inputs.is_floating_point():
        constant_row = inputs.nanmean(0)
        constant_entry = constant_row.mean()
    else:  # Tokens have no mean.
        constant_row = inputs[0]
        constant_entry = constant_row.max()

    def replace(path: str, array: PyTree) -> PyTree:
        """Replace the inputs by the constant row. Inputs of another shape get one number in all entries."""
        if path != input_path:
            return array
        constant = constant_row if array.shape[1:] == row_shape else constant_entry
        return constant.expand(array.shape).contiguous()

    return lambda batch: map_arrays(replace, to_device(batch))


def _find_input_path(array_by_path: dict[str, PyTree]) -> str | None:
    """Return the path of a batch's largest tensor, which is assumed to hold the model's inputs.

    Return None if that tensor is sparse, or if the batch has no second tensor to predict.
    """
    # Adding the number of axes breaks a tie in favor of the tensor with more axes.
    sizes = {path: array.numel() + array.ndim for path, array in array_by_path.items() if is_tensor(array)}
    if len(sizes) < 2:
        return None
    largest_path = max(sizes, key=sizes.__getitem__)
    largest = array_by_path[largest_path]
    if largest.is_sparse or largest.is_complex():
        return None
    if largest.is_floating_point():
        return largest_path

    # A language model may take its targets from its inputs. So tokens count only beside one tensor that is no mask.
    other, *further = (array_by_path[path] for path in sizes if path != largest_path)
    is_mask = other.shape == largest.shape and bool(other.max() <= 1 or largest.max() <= 1)
    return None if further or is_mask or other.equal(largest) else largest_path
