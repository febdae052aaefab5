"""Test a model of label errors on the trusted rows, since different models can explain the labels equally well."""

from __future__ import annotations

import numpy as np
import scipy
from jaxtyping import Float

from ._label_transitions import Labels, Probabilities

__all__ = ["bound_unverified", "find_inflated_class", "measure_balanced_accuracy"]

Scores = Float[np.ndarray, "n classes"]

_INFLATION_P_VALUE = 0.01  # over all classes; a false alarm costs the success of a good answer


def bound_unverified(overlap: float, trusted_error_rate: float, trusted_count: int) -> float:
    """Bound the fraction of labels that the model takes for hard examples, although they may be wrong.

    `overlap` is the fraction of labels that the model contradicts without doubting them. The labels alone cannot tell
    whether these are hard examples, or errors that depend on the features. Only hard examples also occur among the
    trusted rows, which measure their rate to within a standard error.
    """
    unconfirmed = max(overlap - trusted_error_rate, 0.0)
    standard_error = (overlap * (1 - overlap) / trusted_count) ** 0.5
    return min(unconfirmed + standard_error, overlap)


def find_inflated_class(
    scores: Scores, corrected_labels: Labels, trusted_scores: Scores, trusted_labels: Labels
) -> int | None:
    """Return a class whose trusted rows lie significantly deeper inside it than its supposed examples do, or None.

    If most labels of a region are wrong, the region passes for a part of a class, and every trusted row may still be
    classified correctly. But those of that class then avoid the region. The scores are logits.
    """
    classes = scores.shape[1]
    p_values = np.ones(classes)
    for label in np.unique(corrected_labels):
        margins = np.sort(_compute_margins(scores[corrected_labels == label], label))
        trusted_margins = _compute_margins(trusted_scores[trusted_labels == label], label)
        ranks = np.searchsorted(margins, trusted_margins) / len(margins)

        # These ranks are uniform if both are samples of one class, as in the test of Mann and Whitney.
        standard_error = np.sqrt((1 / len(ranks) + 1 / len(margins)) / 12)
        p_values[label] = scipy.special.ndtr((0.5 - ranks.mean()) / standard_error)
    return int(np.argmin(p_values)) if p_values.min() < _INFLATION_P_VALUE / classes else None


def _compute_margins(scores: Scores, label: int) -> Float[np.ndarray, " n"]:
    return scores[:, label] - np.delete(scores, label, axis=1).max(axis=1)


def measure_balanced_accuracy(probabilities: Probabilities, labels: Labels, priors: Float[np.ndarray, " c"]) -> float:
    """Return the mean recall of the classes, for predictions that take all classes to be equally frequent."""
    is_correct = np.argmax(probabilities / priors, axis=1) == labels
    return float(np.mean(np.bincount(labels, is_correct) / np.bincount(labels)))
