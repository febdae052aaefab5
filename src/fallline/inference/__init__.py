"""Inference: intervals that hold, approximate posteriors, generators that are checked, and bounds for new data."""

from typing import TYPE_CHECKING, Any

from .adversarial_learning import alice, gan, symmetric_vae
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
from .birthday import Diversity, birthday_support, diversity
from .confidence_distributions import bootstrap_draws, confidence_distributions, likelihood_draws
from .critic import CriticDistance
from .density_ratio import LogRatio, adversarial_loss, log_ratio
from .forecasting import Backtest, Forecast, backtest, forecast
from .gan_generalization import (
    SmoothedCriticDistance,
    critic_distance,
    critic_samples_needed,
    empirical_wasserstein,
    gaussian_critic_distance,
    smoothed_critic_distance,
)
from .joint_matching import AdversarialModel
from .predictive import Predictive
from .restricted_critics import InvertibleGenerator, invertible_generator
from .sgld_generalization import GeneralizationBound, examples_needed, running_bound, sghmc, sgld, sgld_generalization

if TYPE_CHECKING:
    from .estimators import ConfidenceRegressor

__all__ = [
    "AdversarialModel",
    "AdversarialRisk",
    "Backtest",
    "ConfidenceRegressor",
    "CriticDistance",
    "Diversity",
    "Forecast",
    "GeneralizationBound",
    "InvertibleGenerator",
    "LogRatio",
    "MonotoneNetwork",
    "Predictive",
    "SmoothedCriticDistance",
    "adversarial_loss",
    "adversarial_risk",
    "alice",
    "backtest",
    "birthday_support",
    "bootstrap_draws",
    "confidence_distributions",
    "critic_distance",
    "critic_samples_needed",
    "diversity",
    "empirical_wasserstein",
    "examples_needed",
    "forecast",
    "from_mlp",
    "gan",
    "gaussian_critic_distance",
    "interval",
    "invertible_generator",
    "likelihood_draws",
    "log_ratio",
    "monotone_network",
    "projected_gradient_attack",
    "running_bound",
    "sghmc",
    "sgld",
    "sgld_generalization",
    "smoothed_critic_distance",
    "supremum_transform",
    "symmetric_vae",
    "transformed_loss",
    "tree_transform",
]


def __getattr__(name: str) -> Any:
    """The estimator loads at its first use, since scikit-learn takes a second."""
    if name == "ConfidenceRegressor":
        from .estimators import ConfidenceRegressor

        return ConfidenceRegressor
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
