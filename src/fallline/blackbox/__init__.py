"""Derivative-free (black-box) optimization: simulators, discontinuous functions, external code."""

from .consensus_based_optimization import consensus_based_optimization, consensus_hopping
from .estimators import central_differences, forward_differences
from .problem import simulator
from .search import Found, search
from .zeroth_order_cg import (
    accelerated_zeroth_order_cg,
    paper_schedule,
    projected_zeroth_order_cg,
    zeroth_order_cg,
)
from .zeroth_order_descent import truncated_zeroth_order_sgd, zeroth_order_cubic_newton, zeroth_order_sgd

__all__ = [
    "Found",
    "accelerated_zeroth_order_cg",
    "central_differences",
    "consensus_based_optimization",
    "consensus_hopping",
    "forward_differences",
    "paper_schedule",
    "projected_zeroth_order_cg",
    "search",
    "simulator",
    "truncated_zeroth_order_sgd",
    "zeroth_order_cg",
    "zeroth_order_cubic_newton",
    "zeroth_order_sgd",
]
