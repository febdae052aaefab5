"""Check whether the labels of a training run's batches are sorted, or all equal."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from .signs import FaultSign, Remedy, make_fault_sign

_MIN_BATCHES = 8  # fewer say little about the order of a data set
_MIN_LABELS = 32
_MIN_GROUP_SIZE = 8  # smaller batches are joined, since their means vary widely by chance
_MIN_GROUPS = 4
_MIN_BETWEEN_BATCH_VARIANCE = 0.6  # of the labels' variance lies between batches; after shuffling it is 1 / batch size
_MIN_AUTOCORRELATION = 0.4  # of consecutive batches; a sampler that draws few classes for each batch has about 0


def check_label_order(labels: Sequence[np.ndarray], location: str, remedy: Remedy | None = None) -> FaultSign | None:
    """Return a fault report if all labels are equal, or if the examples are sorted by their labels.

    `labels` has the array of labels of each batch, in order. `location` names the labels in the message. `remedy` is
    attached to the report, so that a short training run with shuffled examples can test it.
    """
    # Skip scalars and empty arrays, and convert one-hot rows to class numbers.
    batches = [
        array.argmax(-1) if _is_one_hot(array) else array.reshape(len(array), -1)
        for array in labels
        if array.ndim and len(array)
    ]

    # Only tasks with one label for each example are judged.
    has_one_label_per_example = all(batch.size == len(batch) for batch in batches)
    if len(batches) < _MIN_BATCHES or not has_one_label_per_example:
        return None
    all_labels = np.concatenate([batch.ravel() for batch in batches])
    if all_labels.size < _MIN_LABELS or not np.isfinite(all_labels).all():
        return None

    distinct_labels = np.unique(all_labels)
    if len(distinct_labels) == 1:
        sentence = f"all {all_labels.size} labels of the first {len(batches)} batches are {distinct_labels[0]:g}"
        advice = "if the examples are sorted, shuffle them (shuffle=True); if not, check how the labels are made"
        return make_fault_sign("constant labels", sentence, advice, location)

    # Labels count as classes if they are whole numbers that each occur at least four times on average.
    are_classes = (
        bool(np.all(distinct_labels == np.round(distinct_labels))) and len(distinct_labels) <= all_labels.size / 4
    )

    batch_size = max(int(np.median([len(batch) for batch in batches])), _MIN_GROUP_SIZE)
    between_batch_fraction = _measure_sorting(all_labels, batch_size, are_classes)
    if between_batch_fraction is None:
        return None
    sentence = (
        f"the examples are sorted by their labels: {between_batch_fraction:.0%} of the labels' variance lies between "
        f"batches, against {1 / batch_size:.0%} after shuffling"
    )
    advice = "shuffle the examples in each epoch (shuffle=True)"
    return make_fault_sign("examples not shuffled", sentence, advice, location, is_certain=are_classes, remedy=remedy)


def _measure_sorting(labels: np.ndarray, batch_size: int, are_classes: bool) -> float | None:
    """Return the fraction of the labels' variance that lies between batches if they look sorted; otherwise None.

    The labels are cut into consecutive batches of `batch_size`. They look sorted if that fraction is large and the
    means of neighboring batches are correlated. With `are_classes`, each label counts as its one-hot vector.
    """
    batch_count = labels.size // batch_size
    if batch_count < _MIN_GROUPS:
        return None

    if are_classes:
        classes, class_numbers = np.unique(labels, return_inverse=True)
        batches = class_numbers[: batch_count * batch_size].reshape(batch_count, -1)

        # The mean of one-hot vectors is the class frequencies p, and their total variance is 1 − Σ p².
        batch_means = np.stack([np.bincount(batch, minlength=len(classes)) for batch in batches]) / batch_size
        total_variance = 1 - float(np.sum(batch_means.mean(axis=0) ** 2))
    else:
        batch_means = labels[: batch_count * batch_size].reshape(batch_count, -1).mean(axis=1, keepdims=True)
        total_variance = float(np.var(labels))

    centered = batch_means - batch_means.mean(axis=0)
    variance_between = float(np.sum(centered**2)) / batch_count
    looks_shuffled = variance_between <= _MIN_BETWEEN_BATCH_VARIANCE * total_variance

    # This tests the lag-1 autocorrelation of the batch means. It is low for a sampler that draws few classes per batch.
    lag_one_products = np.sum(centered[1:] * centered[:-1])
    neighbors_differ = lag_one_products < _MIN_AUTOCORRELATION * batch_count * variance_between
    return None if looks_shuffled or neighbors_differ else variance_between / total_variance


def _is_one_hot(labels: np.ndarray) -> bool:
    """Return whether each row of a matrix has a single 1 among zeros."""
    if labels.ndim != 2 or labels.shape[1] <= 1:
        return False
    return bool(np.all((labels == 0) | (labels == 1)) and np.all(labels.sum(axis=1) == 1))
