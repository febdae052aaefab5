"""Inference: intervals that hold, approximate posteriors, generators that are checked, and bounds for new data."""

from typing import TYPE_CHECKING, Any

from .adversarial_risk import (
    AdversarialRisk,
    MonotoneNetwork,
    adversarial_risk,
    from_mlp,
    interval,
    monotone_network,
    projected_gradient_attack,
    supremum_transform,
    transformed_loss,
    tree_transform,
)
from .confidence_distributions import bootstrap_draws, confidence_distributions, likelihood_draws
from .forecasting import Backtest, Forecast, backtest, forecast
from .predictive import Predictive
from .sgld_generalization import GeneralizationBound, examples_needed, running_bound, sghmc, sgld, sgld_generalization

if TYPE_CHECKING:
    from .estimators import ConfidenceRegressor

__all__ = [
    "AdversarialRisk",
    "Backtest",
    "ConfidenceRegressor",
    "Forecast",
    "GeneralizationBound",
    "MonotoneNetwork",
    "Predictive",
    "adversarial_risk",
    "backtest",
    "bootstrap_draws",
    "confidence_distributions",
    "examples_needed",
    "forecast",
    "from_mlp",
    "interval",
    "likelihood_draws",
    "monotone_network",
    "projected_gradient_attack",
    "running_bound",
    "sghmc",
    "sgld",
    "sgld_generalization",
    "supremum_transform",
    "transformed_loss",
    "tree_transform",
]


def __getattr__(name: str) -> Any:
    """The estimator loads at its first use, since scikit-learn takes a second."""
    if name == "ConfidenceRegressor":
        from .estimators import ConfidenceRegressor

        return ConfidenceRegressor
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
