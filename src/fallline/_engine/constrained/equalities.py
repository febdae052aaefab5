"""The state of a retired solver for equality constraints, which stored solutions hold."""

from jaxtyping import Array, Bool, Float, Int

from ...constrained.exact_augmented_lagrangian import AugmentedLagrangianState
from ...core.algorithms.solver import State
from .interior_point_state import InteriorPointState

__all__ = ["EquationsState"]


class EquationsState(State):
    """The states of an exact augmented Lagrangian, and of the interior-point method that took over if it failed."""

    lagrangian_state: AugmentedLagrangianState
    fallback_state: InteriorPointState | None
    num_lagrangian_steps: Int[Array, ""]
    has_failed: Bool[Array, ""]
    first_value: Float[Array, ""]
    first_norm: Float[Array, ""]
    multipliers: Float[Array, " m"]
    stationarity: Float[Array, ""]
    infeasibility: Float[Array, ""]
