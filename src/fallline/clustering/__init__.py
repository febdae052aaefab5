"""Clustering and classification: k-means, few-shot labeling, classifiers on binary measurements."""

from typing import TYPE_CHECKING, Any

from ..parts.k_means import KMeans, assign, k_means_plus_plus, lloyd
from .few_shot_accuracy import few_shot_accuracy
from .power_k_means import power_k_means
from .simple_binary_classification import simple_binary_classification
from .transductive_few_shot import FewShot, transductive_few_shot

if TYPE_CHECKING:
    from .estimators import PowerKMeans, SimpleBinaryClassifier, TransductiveFewShot

__all__ = [
    "FewShot",
    "KMeans",
    "PowerKMeans",
    "SimpleBinaryClassifier",
    "TransductiveFewShot",
    "assign",
    "few_shot_accuracy",
    "k_means_plus_plus",
    "lloyd",
    "power_k_means",
    "simple_binary_classification",
    "transductive_few_shot",
]


if not TYPE_CHECKING:  # or a type checker would accept any name

    def __getattr__(name: str) -> Any:
        """Import an estimator at its first use, because importing scikit-learn takes a second."""
        if name in ("PowerKMeans", "SimpleBinaryClassifier", "TransductiveFewShot"):
            from . import estimators

            return getattr(estimators, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
