"""Structure learning: fit a directed acyclic graph (DAG) to the columns of a table."""

from .cycles import Acyclicity, Repaired, acyclicity, kkt_residual, repair
from .graph import Graph, OrderFit
from .notears_topo import notears_topo
from .order import OrderLoss

__all__ = [
    "Acyclicity",
    "Graph",
    "OrderFit",
    "OrderLoss",
    "Repaired",
    "acyclicity",
    "kkt_residual",
    "notears_topo",
    "repair",
]
