"""scikit-learn warns of each estimator of its own that another version has pickled, also inside one of ours."""

import contextlib
import warnings

from sklearn.exceptions import InconsistentVersionWarning


@contextlib.contextmanager
def allowing_nested_estimators():
    """Allow that warning for the two classes that `test_pickles.py` shows to be whole, and no other warning."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", InconsistentVersionWarning)
        yield
    assert {getattr(warning.message, "estimator_name", warning) for warning in caught} <= {"KMeans", "NearestNeighbors"}
