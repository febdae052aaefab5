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
from .choices import Strategy, strategy
from .local_posterior import Langevin, langevin
from .niw_meta import LearntPrior, TaskPosterior, niw_meta
from .objectives import elbo, iwelbo, marginal, p_wake, q_wake
from .programmable_vi import VariationalFit, expectation, fit
from .sgld_generalization import GeneralizationBound, examples_needed, running_bound, sghmc, sgld, sgld_generalization

__all__ = [
    "AdversarialRisk",
    "GeneralizationBound",
    "Langevin",
    "LearntPrior",
    "MonotoneNetwork",
    "Strategy",
    "TaskPosterior",
    "VariationalFit",
    "adversarial_risk",
    "elbo",
    "examples_needed",
    "expectation",
    "fit",
    "from_mlp",
    "interval",
    "iwelbo",
    "langevin",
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
    "strategy",
    "supremum_transform",
    "transformed_loss",
    "tree_transform",
]
