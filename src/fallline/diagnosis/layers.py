"""Find dead, copied, blocked and idle parts of a network's layers, and make other weights for trial training runs."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np
from jaxtyping import PyTree

from ..core.models import Layer, is_weight
from .batches import sample_entries
from .measurements import GradientStatistics, compute_batch_losses, mark_varying_gradient_entries
from .result import LayerReport
from .training import Training

__all__ = [
    "add_movement_to_reports",
    "build_layer_reports",
    "compute_relative_weight_size",
    "flag_blocked_layers",
    "mark_data_dependent_parameters",
    "mark_revivable_parameters",
    "perturb_weights",
    "reinitialize_parameters",
    "rescale_unusual_weights",
]

_TEST_BATCHES = range(3)  # on which other weights are tried: three show whether a gradient varies
_NUM_NEARBY_POINT_BATCHES = 8  # on which a nearby point is tried
_NEARBY_DISTANCE = 1e-3  # of that point, relative to the size of the weights

# The standard deviation of new weights, times √fan-in.
_DEFAULT_GAIN = 3**-0.5  # as in `torch.nn.Linear`
_HE_GAIN = 2**0.5

_NORM_SCALE_NAMES = ("weight", "scale", "gamma")  # of the factors of a normalization
_USUAL_WEIGHT_SIZE_RANGE = (0.05, 2.0)  # of weights, relative to 1/√fan-in, which are not rescaled
_USUAL_EMBEDDING_RMS_RANGE = (0.02, 0.5)  # root mean squares of an embedding that count as the size 1
_MAX_USUAL_OFFSET = 0.9  # of biases from 0 and of scales from 1, so that scales of 0 are unusual
_SADDLE_NOISE = 0.2  # relative to the size of the weights, to leave a saddle

_MIN_TEST_NOISE = 0.1  # that is added to an array to see whether the loss depends on it, even if it is 0
_MIN_LOSS_CHANGE = 1e-5  # relative, above rounding, which shows that it does
_MIN_UPDATED_FRACTION = 0.1  # of an array's entries with a gradient must change, or else it is idle
_DUPLICATE_ROW_TOLERANCE = 1e-3  # relative distance of rows that are copies
_NUM_RANDOM_PROJECTIONS = 8  # random ones, which keep the distances of rows well enough to tell copies


def _is_matrix(layer: Layer) -> bool:
    return is_weight(layer.name, layer.shape) and layer.role != "normalization"


def _module_name(layer: Layer) -> str:
    """Return the name that a weight shares with its bias."""
    return layer.name.rpartition(".")[0] or layer.name


def _rms(values: np.ndarray) -> float:
    return float(np.sqrt(np.einsum("i,i", values, values, dtype=np.float64) / values.size))


def compute_relative_weight_size(layer: Layer, values: np.ndarray) -> float | None:
    """Return the root mean square of weights relative to that of usual initial ones, 1/√fan-in; None for biases."""
    if not _is_matrix(layer):
        return None
    rms = _rms(values)
    if layer.role == "embedding":
        return rms / float(np.clip(rms, *_USUAL_EMBEDDING_RMS_RANGE))
    return rms * layer.fan_in**0.5


# ---- other weights -----------------------------------------------------------------------------------


def _get_neutral_value(layer: Layer) -> float:
    """Return the usual initial value of an array that is no weight matrix: 1 for a normalization's scale, else 0."""
    return 1.0 if layer.name.endswith(_NORM_SCALE_NAMES) else 0.0


def _draw_initial_values(layer: Layer, rng: np.random.Generator, gain: float) -> np.ndarray | float:
    """Return normal weights with the standard deviation gain/√fan-in; or 1 for a scale, and 0 for a bias."""
    if not _is_matrix(layer):
        return _get_neutral_value(layer)
    return gain / layer.fan_in**0.5 * rng.standard_normal(layer.flat_slice.stop - layer.flat_slice.start, np.float32)


def reinitialize_parameters(training: Training, coordinate_mask: np.ndarray | None = None) -> PyTree:
    """Return the parameters with new initial values: 0 for biases, 1 for scales, and random weights.

    By default, all parameters are replaced, and the weights have the default size of `torch.nn.Linear`. If the flat
    `coordinate_mask` is given, only the marked entries are replaced. Their weights then have the larger size of He
    initialization, which ReLU units need.

    Source: K. He et al., *Delving Deep into Rectifiers*, ICCV 2015.
    """
    parameters = training.model.flat(training.x).copy()
    generator = np.random.default_rng(0)
    for layer in training.layers:
        values = parameters[layer.flat_slice]  # a view
        if coordinate_mask is None:
            np.copyto(values, _draw_initial_values(layer, generator, _DEFAULT_GAIN))
        else:
            np.copyto(values, _draw_initial_values(layer, generator, _HE_GAIN), where=coordinate_mask[layer.flat_slice])
    return training.model.point(parameters)


def _copy_with_usual_scales(training: Training) -> np.ndarray:
    """Return a copy of the parameters as a flat vector, in which each array has a usual magnitude.

    Weights that are too large or too small are scaled to PyTorch's default, and all-zero weights are drawn anew. Biases
    far from 0 and normalization scales far from 1 are reset.
    """
    parameters = training.model.flat(training.x).copy()
    generator = np.random.default_rng(0)
    min_usual_scale, max_usual_scale = _USUAL_WEIGHT_SIZE_RANGE
    for layer in training.layers:
        values = parameters[layer.flat_slice]  # a view, so changes go into `parameters`

        if not _is_matrix(layer):
            neutral_value = _get_neutral_value(layer)
            if _rms(values - neutral_value) > _MAX_USUAL_OFFSET:
                values[:] = neutral_value
            continue

        scale = compute_relative_weight_size(layer, values)
        assert scale is not None
        if scale == 0:  # zeros cannot be rescaled
            values[:] = _draw_initial_values(layer, generator, _DEFAULT_GAIN)
        elif not min_usual_scale <= scale <= max_usual_scale:
            default_rms = (3 * layer.fan_in) ** -0.5  # as in `torch.nn.Linear`
            values *= default_rms / _rms(values)
    return parameters


def rescale_unusual_weights(training: Training) -> PyTree:
    """Return the parameters with arrays of an unusual size scaled to the usual one, or new where that cannot help."""
    return training.model.point(_copy_with_usual_scales(training))


def perturb_weights(training: Training, reports: Sequence[LayerReport]) -> PyTree:
    """Return the parameters with noise on the weights: of a fifth of their size, or all of it if units are copies."""
    flat = training.model.flat(training.x).copy()
    random = np.random.default_rng(0)
    for layer, report in zip(training.layers, reports, strict=True):
        if _is_matrix(layer):
            weights = flat[layer.flat_slice]  # a view
            size = _rms(weights) or layer.fan_in**-0.5
            deviation = size if report.copies else _SADDLE_NOISE * size
            weights += deviation * random.standard_normal(weights.size, np.float32)
    return training.model.point(flat)


# ---- which coordinates learn -------------------------------------------------------------------------


def mark_data_dependent_parameters(training: Training, gradients: GradientStatistics) -> np.ndarray:
    """Return a flat mask of the parameters whose gradient differs between batches.

    The statistics in `gradients` already have this mask for the current point. But a layer that is initialized to 0
    passes no gradient to the layers before it. So if the mask is False for a whole layer, a random nearby point is
    tested too.
    """
    current_mask = gradients.data_dependent_mask
    if all(current_mask[layer.flat_slice].any() for layer in training.layers):
        return current_mask

    distance = _NEARBY_DISTANCE * _estimate_typical_magnitude(training)
    offset = training.draw_random_vector(seed=2)
    offset *= distance
    nearby_point = training.add_to_parameters(training.x, offset)

    batch_indices = range(min(_NUM_NEARBY_POINT_BATCHES, len(training.batches)))
    return current_mask | mark_varying_gradient_entries(training, nearby_point, batch_indices)


def _estimate_typical_magnitude(training: Training) -> float:
    """Return the median magnitude in a sample of the nonzero parameters, or 0 if the sample has only zeros."""
    magnitudes = np.abs(sample_entries(training.model.flat(training.x)))
    return float(np.median(magnitudes[magnitudes > 0])) if magnitudes.any() else 0.0


def mark_revivable_parameters(training: Training, data_dependent_mask: np.ndarray) -> np.ndarray:
    """Return a flat mask of the parameters whose gradient depends on the data, now or with other weights.

    `data_dependent_mask` is the mask for the current weights. Two more points are tested: weights of the usual size
    with random signs, and their negatives. Changing the signs revives a dead ReLU. The mask stays False for parameters
    that belong to inputs that are always 0, to tokens that no batch has, or to unused parts of the model.
    """
    if _are_all_units_alive(training.layers, data_dependent_mask):
        return data_dependent_mask

    test_weights = _copy_with_usual_scales(training)

    # Flip a random half of the signs. This is done in place, to save memory.
    keeps_sign = np.random.default_rng(0).integers(0, 2, size=training.size, dtype=bool)
    np.negative(test_weights, out=test_weights, where=~keeps_sign)
    mask = data_dependent_mask | mark_varying_gradient_entries(
        training, training.model.point(test_weights), _TEST_BATCHES
    )

    # Then flip all signs.
    test_weights = -test_weights
    return mask | mark_varying_gradient_entries(training, training.model.point(test_weights), _TEST_BATCHES)


def _are_all_units_alive(layers: Sequence[Layer], data_dependent_mask: np.ndarray) -> bool:
    """Return whether every unit of every layer has a parameter whose gradient depends on the data."""
    for layer, is_unit_alive in zip(layers, _mark_units(layers, data_dependent_mask), strict=True):
        # An embedding has a unit for each token, and most tokens occur in no batch. So one living unit is enough there.
        is_layer_alive = is_unit_alive.any() if layer.role == "embedding" else is_unit_alive.all()
        if not is_layer_alive:
            return False
    return True


def build_layer_reports(
    training: Training, mean_gradient: np.ndarray, revivable_mask: np.ndarray, data_dependent_mask: np.ndarray
) -> list[LayerReport]:
    """Return a report for each layer, with the size of its weights and counts of its units (neurons or channels).

    The three arrays have one entry for each parameter. `data_dependent_mask` marks the parameters whose gradient
    depends on the batch now. `revivable_mask` marks those for which it does so with some weights. A unit is dead if it
    is revivable but not data dependent.
    """
    flat_weights = training.model.flat(training.x)
    revivable_units = _mark_units(training.layers, revivable_mask)
    data_dependent_units = _mark_units(training.layers, data_dependent_mask)

    reports: list[LayerReport] = []
    for layer, is_revivable, is_data_dependent in zip(
        training.layers, revivable_units, data_dependent_units, strict=True
    ):
        weights = _reshape_to_unit_rows(layer, flat_weights[layer.flat_slice])
        gradients = _reshape_to_unit_rows(layer, mean_gradient[layer.flat_slice])
        report = LayerReport(
            name=layer.name,
            shape=layer.shape,
            trace=None,  # the trace of the Hessian is measured later
            learns=bool(np.any(data_dependent_mask[layer.flat_slice])),
            units=int(np.sum(is_revivable)),  # units that can never learn are not counted
            dead=int(np.sum(is_revivable & ~is_data_dependent)),
            copies=_count_duplicate_units(weights, gradients, np.flatnonzero(is_data_dependent)),
            size=compute_relative_weight_size(layer, flat_weights[layer.flat_slice]),
        )
        reports.append(report)
    return reports


def flag_blocked_layers(
    training: Training, reports: Sequence[LayerReport], revivable_mask: np.ndarray
) -> list[LayerReport]:
    """Return the reports with `blocked` set for each array that affects the loss but can never get a gradient.

    `revivable_mask` marks the parameters that get a gradient from the data, at least with other weights. An array
    without such parameters is blocked if adding noise to the array changes the loss.
    """

    def can_get_gradient(array: Layer) -> bool:
        return bool(revivable_mask[array.flat_slice].any())

    arrays_without_gradient = [array for array in training.layers if not can_get_gradient(array)]
    if not arrays_without_gradient:
        return list(reports)
    blocked_names = _find_arrays_affecting_loss(training, arrays_without_gradient)
    return [dataclasses.replace(report, blocked=report.name in blocked_names) for report in reports]


def _find_arrays_affecting_loss(training: Training, arrays: Sequence[Layer]) -> set[str]:
    """Return the names of those parameter `arrays` for which added noise changes the loss.

    The arrays of one module, such as its weight and its bias, are tested together.
    """
    # One test of all arrays together often settles the question.
    current_losses = compute_batch_losses(training, training.x, _TEST_BATCHES)
    if not _does_noise_change_losses(training, arrays, current_losses):
        return set()

    arrays_by_module: dict[str, list[Layer]] = {}
    for array in arrays:
        arrays_by_module.setdefault(_module_name(array), []).append(array)
    if len(arrays_by_module) == 1:
        return {array.name for array in arrays}

    names: set[str] = set()
    for module_arrays in arrays_by_module.values():
        if _does_noise_change_losses(training, module_arrays, current_losses):
            names.update(array.name for array in module_arrays)
    return names


def _does_noise_change_losses(training: Training, layers: Sequence[Layer], current_losses: np.ndarray) -> bool:
    """Return whether noise on the given layers changes the losses of the test batches by different amounts."""
    noisy_parameters = training.model.flat(training.x).copy()
    generator = np.random.default_rng(0)
    for layer in layers:
        values = noisy_parameters[layer.flat_slice]  # a view
        values += max(_rms(values), _MIN_TEST_NOISE) * generator.standard_normal(values.size, np.float32)
    changes = compute_batch_losses(training, training.model.point(noisy_parameters), _TEST_BATCHES) - current_losses
    if not np.isfinite(changes).all():
        return True

    # A penalty on the weights changes the loss of every batch alike, so only the spread of the changes counts.
    return np.ptp(changes) > _MIN_LOSS_CHANGE * np.max(np.abs(current_losses + changes))


def add_movement_to_reports(
    training: Training, reports: Sequence[LayerReport], x: PyTree, data_dependent_mask: np.ndarray
) -> list[LayerReport]:
    """Return the layers' reports, updated with how far each layer moves from the present parameters to `x`.

    `x` is the end of a trial. The fields `moved` and `idle` of each report are set.
    """
    start = training.model.flat(training.x)
    end = training.model.flat(x)
    updated_reports: list[LayerReport] = []
    for report, layer in zip(reports, training.layers, strict=True):
        with np.errstate(over="ignore", invalid="ignore"):
            change = (end[layer.flat_slice] - start[layer.flat_slice])[data_dependent_mask[layer.flat_slice]]
        rms_change = _rms(change) if change.size else 0.0
        if not np.isfinite(rms_change):
            rms_change = np.inf
        is_idle = bool(np.count_nonzero(change) < _MIN_UPDATED_FRACTION * change.size)
        updated_reports.append(dataclasses.replace(report, moved=rms_change, idle=is_idle))
    return updated_reports


def _reshape_to_unit_rows(layer: Layer, flat: np.ndarray) -> np.ndarray:
    """Reshape the flat entries of a layer to one row for each unit."""
    if not layer.shape:
        return flat.reshape(1, -1)
    unit_axis = layer.units
    return np.moveaxis(flat.reshape(layer.shape), unit_axis, 0).reshape(layer.shape[unit_axis], -1)


def _mark_units(layers: Sequence[Layer], coordinates: np.ndarray) -> list[np.ndarray]:
    """For each array, mark the units of which a weight or the bias is among the marked `coordinates`."""
    # A weight and its bias have the same module and as many units, and share their marks.
    marks: dict[tuple[str, int], np.ndarray] = {}
    keys: list[tuple[str, int]] = []
    for layer in layers:
        is_marked = np.any(_reshape_to_unit_rows(layer, coordinates[layer.flat_slice]), axis=1)
        key = (_module_name(layer), len(is_marked))
        marks[key] = marks.get(key, is_marked) | is_marked
        keys.append(key)
    return [marks[key] for key in keys]


def _count_duplicate_units(weights: np.ndarray, gradients: np.ndarray, living_rows: np.ndarray) -> int:
    """Count the living units that are copies of others, with equal weights and equal gradients. Each unit is a row."""
    if min(len(living_rows), weights.shape[1]) < 2:
        return 0

    # Random projections keep distances, and sorting by one of them brings copies together.
    directions = (
        np.random.default_rng(0).standard_normal((weights.shape[1], _NUM_RANDOM_PROJECTIONS)).astype(weights.dtype)
    )
    with np.errstate(over="ignore", invalid="ignore"):
        projected_weights = (weights @ directions)[living_rows].astype(np.float64)
        projected_gradients = (gradients @ directions)[living_rows].astype(np.float64)
        order = np.argsort(projected_weights[:, 0])
        is_copy = _equals_previous_row(projected_weights[order]) & _equals_previous_row(projected_gradients[order])
        return int(np.sum(is_copy))


def _equals_previous_row(rows: np.ndarray) -> np.ndarray:
    return np.linalg.norm(np.diff(rows, axis=0), axis=1) <= _DUPLICATE_ROW_TOLERANCE * np.linalg.norm(rows[1:], axis=1)
