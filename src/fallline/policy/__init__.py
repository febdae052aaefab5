"""Reinforcement learning: policy gradients for one agent, and for cooperative multi-agent tasks."""

from .bayesian_network_actor_critic import bayesian_network_actor_critic, team_ppo
from .environment import Environment, as_environment
from .markov_game import MarkovGame
from .networks import Policy
from .normalized_policy_gradient import normalized_policy_gradient, policy_gradient, tracked_gradient
from .rollout import Episodes, PolicyProblem
from .tasks import aloha, coordination_game, point_mass
from .team import TeamPolicy, TeamProblem

__all__ = [
    "Environment",
    "Episodes",
    "MarkovGame",
    "Policy",
    "PolicyProblem",
    "TeamPolicy",
    "TeamProblem",
    "aloha",
    "as_environment",
    "bayesian_network_actor_critic",
    "coordination_game",
    "normalized_policy_gradient",
    "point_mass",
    "policy_gradient",
    "team_ppo",
    "tracked_gradient",
]
