"""Bounds on the error for new data: generalization of noisy training, and risk under adversarial attacks."""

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
from .gan_generalization import (
    SmoothedCriticDistance,
    critic_distance,
    critic_samples_needed,
    empirical_wasserstein,
    gaussian_critic_distance,
    smoothed_critic_distance,
)
from .restricted_critics import InvertibleGenerator, invertible_generator
from .sgld_generalization import GeneralizationBound, examples_needed, running_bound, sghmc, sgld, sgld_generalization

__all__ = [
    "AdversarialRisk",
    "CriticDistance",
    "Diversity",
    "GeneralizationBound",
    "InvertibleGenerator",
    "MonotoneNetwork",
    "SmoothedCriticDistance",
    "adversarial_risk",
    "birthday_support",
    "critic_distance",
    "critic_samples_needed",
    "diversity",
    "empirical_wasserstein",
    "examples_needed",
    "from_mlp",
    "gaussian_critic_distance",
    "interval",
    "invertible_generator",
    "monotone_network",
    "projected_gradient_attack",
    "running_bound",
    "sghmc",
    "sgld",
    "sgld_generalization",
    "smoothed_critic_distance",
    "supremum_transform",
    "transformed_loss",
    "tree_transform",
]
