"""Estimate the probability T[c, k] that an example of the class c gets the label k.

The surest predictions of each class are taken to be true, and their labels are counted (the anchor points of Patrini
and others, 2017; from memory). Most counts are too small for a rate of their own. So all errors share one rate, apart
from those that are significantly more frequent: the systematic ones.
"""

from __future__ import annotations

import numpy as np
import scipy
from jaxtyping import Float, Int

__all__ = ["count_anchor_labels", "estimate_transitions"]

Probabilities = Float[np.ndarray, "n classes"]
Labels = Int[np.ndarray, " n"]

_ANCHOR_FRACTION = 0.5  # of each class's predictions; with more, the model's own errors would count as wrong labels
_FALSE_ALARM_RATE = 0.1  # over all pairs of classes; a false alarm only makes one rate less precise
_POOLING_ROUNDS = 3  # each takes the systematic errors out of the shared rate, which may reveal weaker ones
_MIN_RIGHT_RATE = 0.02  # keeps every label possible for its own class


def count_anchor_labels(probabilities: Probabilities, labels: Labels, fraction: float) -> Int[np.ndarray, "c c"]:
    """Count in row c the labels of the surest `fraction` of the examples whose predicted class is c."""
    classes = probabilities.shape[1]
    predictions = np.argmax(probabilities, axis=1)
    counts = np.zeros((classes, classes), int)
    for predicted_class in np.unique(predictions):
        members = predictions == predicted_class
        confidence = probabilities[members, predicted_class]
        is_anchor = confidence >= np.quantile(confidence, 1 - fraction)
        counts[predicted_class] = np.bincount(labels[members][is_anchor], minlength=classes)
    return counts


def estimate_transitions(
    probabilities: Probabilities, labels: Labels, fraction: float = _ANCHOR_FRACTION
) -> Float[np.ndarray, "c c"]:
    """Estimate T from the class probabilities of models that have not seen these examples."""
    counts = count_anchor_labels(probabilities, labels, fraction)
    classes = len(counts)
    totals = np.broadcast_to(counts.sum(axis=1, keepdims=True), counts.shape)
    is_error = ~np.eye(classes, dtype=bool)

    is_random = is_error
    shared_rate = 0.0
    for _ in range(_POOLING_ROUNDS):
        # Half an error more keeps the rate positive.
        shared_rate = (counts[is_random].sum() + 0.5) / (totals[is_random].sum() + classes)
        p_values = scipy.special.bdtrc(counts - 1, totals, shared_rate)
        is_random = is_error & (p_values > _FALSE_ALARM_RATE / is_error.sum())

    error_rates = is_error * np.where(is_random, shared_rate, counts / (totals + 1))
    transitions = error_rates + np.diag(np.maximum(1 - error_rates.sum(axis=1), _MIN_RIGHT_RATE))
    return transitions / transitions.sum(axis=1, keepdims=True)
