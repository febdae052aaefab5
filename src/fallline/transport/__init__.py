"""Optimal transport: match two point clouds, or two distributions."""

from .cost import Cost, costs
from .expert_router import expert_router
from .monge_gap import gap, monge_gap
from .monge_map import MongeMap
from .plan import Plan
from .sinkhorn import sinkhorn
from .sinkhorn_newton_sparse import NewtonPlan, sinkhorn_newton_sparse
from .sparse_plan import SparsePlan
from .sparsity_constrained_ot import sparsity_constrained_ot

__all__ = [
    "Cost",
    "MongeMap",
    "NewtonPlan",
    "Plan",
    "SparsePlan",
    "costs",
    "expert_router",
    "gap",
    "monge_gap",
    "sinkhorn",
    "sinkhorn_newton_sparse",
    "sparsity_constrained_ot",
]
