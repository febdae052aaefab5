"""Inference: prediction intervals, variational inference, meta-learning, GANs, generalization bounds."""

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
from .choices import Strategy, strategy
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
from .local_posterior import Langevin, langevin
from .niw_meta import LearntPrior, TaskPosterior, niw_meta
from .objectives import elbo, iwelbo, marginal, p_wake, q_wake
from .predictive import Predictive
from .programmable_vi import VariationalFit, fit
from .restricted_critics import InvertibleGenerator, invertible_generator
from .sgld_generalization import GeneralizationBound, examples_needed, running_bound, sghmc, sgld, sgld_generalization
from .surrogate_program import expectation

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
    "Langevin",
    "LearntPrior",
    "LogRatio",
    "MonotoneNetwork",
    "Predictive",
    "SmoothedCriticDistance",
    "Strategy",
    "TaskPosterior",
    "VariationalFit",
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
    "elbo",
    "empirical_wasserstein",
    "examples_needed",
    "expectation",
    "fit",
    "forecast",
    "from_mlp",
    "gan",
    "gaussian_critic_distance",
    "interval",
    "invertible_generator",
    "iwelbo",
    "langevin",
    "likelihood_draws",
    "log_ratio",
    "marginal",
    "monotone_network",
    "niw_meta",
    "p_wake",
    "projected_gradient_attack",
    "q_wake",
    "running_bound",
    "sghmc",
    "sgld",
    "sgld_generalization",
    "smoothed_critic_distance",
    "strategy",
    "supremum_transform",
    "symmetric_vae",
    "transformed_loss",
    "tree_transform",
]


if not TYPE_CHECKING:  # or a type checker would accept any name

    def __getattr__(name: str) -> Any:
        """The estimator loads at its first use, since scikit-learn takes a second."""
        if name == "ConfidenceRegressor":
            from .estimators import ConfidenceRegressor

            return ConfidenceRegressor
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
