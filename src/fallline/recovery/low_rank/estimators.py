"""Matrix completion and robust PCA as estimators of scikit-learn. They compute on the host, in float64."""

from ._imputer import LowRankImputer
from ._rating_predictor import RatingPredictor
from ._robust_low_rank import RobustLowRank

__all__ = ["LowRankImputer", "RatingPredictor", "RobustLowRank"]
