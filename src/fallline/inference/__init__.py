"""Bounds on the error for new data: generalization of noisy training, and risk under adversarial attacks."""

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
from .critic import CriticDistance
from .density_ratio import LogRatio, adversarial_loss, log_ratio
from .gan_generalization import (
    SmoothedCriticDistance,
    critic_distance,
    critic_samples_needed,
    empirical_wasserstein,
    gaussian_critic_distance,
    smoothed_critic_distance,
)
from .joint_matching import AdversarialModel
from .restricted_critics import InvertibleGenerator, invertible_generator
from .sgld_generalization import GeneralizationBound, examples_needed, running_bound, sghmc, sgld, sgld_generalization

__all__ = [
    "AdversarialModel",
    "AdversarialRisk",
    "CriticDistance",
    "Diversity",
    "GeneralizationBound",
    "InvertibleGenerator",
    "LogRatio",
    "MonotoneNetwork",
    "SmoothedCriticDistance",
    "adversarial_loss",
    "adversarial_risk",
    "alice",
    "birthday_support",
    "critic_distance",
    "critic_samples_needed",
    "diversity",
    "empirical_wasserstein",
    "examples_needed",
    "from_mlp",
    "gan",
    "gaussian_critic_distance",
    "interval",
    "invertible_generator",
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
