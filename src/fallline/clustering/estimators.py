"""Methods of this subpackage as estimators of scikit-learn.

All compare points by distances or angles, so the units of the columns matter. With `standardize=True` they center and
scale each column inside; without it they warn where one column hides the others.
"""

from ._binary_classifier import SimpleBinaryClassifier
from ._few_shot_estimator import TransductiveFewShot
from ._k_means_estimator import PowerKMeans

__all__ = ["PowerKMeans", "SimpleBinaryClassifier", "TransductiveFewShot"]
