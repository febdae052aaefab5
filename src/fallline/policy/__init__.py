"""Policies: an agent, or a team of them, learns from rewards how to act in a simulated environment."""

from .environment import Environment, as_environment
from .networks import Policy
from .normalized_policy_gradient import normalized_policy_gradient, policy_gradient, tracked_gradient
from .rollout import Episodes, PolicyProblem
from .tasks import point_mass

__all__ = [
    "Environment",
    "Episodes",
    "Policy",
    "PolicyProblem",
    "as_environment",
    "normalized_policy_gradient",
    "point_mass",
    "policy_gradient",
    "tracked_gradient",
]
