"""`SmoothingStage`: the state of the method of multipliers for kinks such as |z|, between two smoothed problems."""

import dataclasses

import numpy as np

from ...core.checkpoints.fields import import_fields
from ...core.tracing._relaxed_program import INFINITY_SUBSTITUTE
from ...core.tracing._slope_sets import SubgradientSet
from ..named_arrays import NamedArrays
from ..problem.active_set import variable_sizes_of
from ..problem.problem import HostProblem
from .relaxation import Relaxation, RelaxationState, draw_nearby_points, rounding_length_scales

__all__ = ["SmoothingStage"]

_CONCAVE_WIDTH = 1e-2  # of a gap's own size; a wider relaxation of a network is another function, with other minima
_FIRST_PROXIMAL_COST = 1e-2  # of the value: what it costs in the first stage to move a variable by its size

_NEGLIGIBLE_FRACTION = 1e-3  # a length below this fraction of another one is too small to serve as a width


@dataclasses.dataclass
class SmoothingStage:
    """The point `x`, the kinks' `slopes` θ and `widths` 1/ρ, and the constraints' `multipliers` and `penalties`.

    Only a problem with concave kinks has a proximal term. Without it a network would rescale its units, which changes
    nothing but widens their relaxations. The `best_point` is the lowest feasible one so far.
    """

    x: np.ndarray
    slopes: np.ndarray
    widths: np.ndarray
    multipliers: np.ndarray
    penalties: np.ndarray
    best_point: np.ndarray
    proximal_weight: float = 0.0
    best_value: float = np.inf
    index: int = 0
    retries: int = 0

    @property
    def relaxation_state(self) -> RelaxationState:
        """The parameters of the relaxation."""
        return RelaxationState(self.slopes, 1 / self.widths)

    @staticmethod
    def initial(relaxation: Relaxation, x: np.ndarray, width_factor: float = 1.0) -> SmoothingStage:
        """Return the first stage of the method of multipliers for kinks, at the point `x`.

        Each kink is smoothed over some width around it. `width_factor` multiplies these widths, and divides the
        penalties of the constraints.
        """
        problem = relaxation.problem

        arguments = relaxation.gaps(x)
        widths = width_factor * SmoothingStage._choose_widths(relaxation, x, arguments)
        penalties = _first_penalties(problem, x) / width_factor
        subgradients = relaxation.layout.map_blocks(SubgradientSet.subgradient, arguments)

        stage = SmoothingStage(
            x=x,
            slopes=subgradients,
            widths=widths,
            multipliers=np.zeros(len(penalties)),
            penalties=penalties,
            best_point=x,
        )

        # A concave kink, such as −|z|, enters the objective with a negative weight.
        weights = relaxation.kink_weights(x, stage.relaxation_state, stage.multipliers)
        has_concave_kinks = np.any(weights < 0)
        if not has_concave_kinks:
            return stage

        # Wide smoothing of concave kinks would change the minima. So make each width a small fraction of the typical
        # change of its argument, unless that change is negligible.
        typical_changes = width_factor * relaxation.typical_gap_changes(x, rounding_length_scales(x))
        is_change_usable = typical_changes > _NEGLIGIBLE_FRACTION * widths
        narrow_widths = _CONCAVE_WIDTH * np.where(is_change_usable, typical_changes, widths)

        proximal_weight = _FIRST_PROXIMAL_COST * abs(problem.objective.value(x))
        return dataclasses.replace(stage, widths=narrow_widths, proximal_weight=proximal_weight)

    @staticmethod
    def _choose_widths(relaxation: Relaxation, x: np.ndarray, arguments: np.ndarray) -> np.ndarray:
        """Choose the width over which each kink is smoothed, from the kinks' `arguments` at `x`.

        The kinks of one array operation, such as abs(z) for a vector z, share one width: their mean distance from the
        kink. If that distance is tiny, the width is the mean change of z when each xᵢ changes by max(|xᵢ|, 1).
        """
        layout = relaxation.layout  # It has one block for each array operation.
        distances = layout.map_blocks(SubgradientSet.distance_to_kink, arguments)
        mean_distances = layout.map_blocks(_finite_mean, distances)
        changes = relaxation.typical_gap_changes(x, variable_sizes_of(x))
        mean_changes = layout.map_blocks(_finite_mean, changes)

        widths = np.where(mean_distances > _NEGLIGIBLE_FRACTION * mean_changes, mean_distances, mean_changes)
        return np.where(widths > 0, widths, 1)

    @staticmethod
    def from_checkpoint(state: NamedArrays) -> SmoothingStage:
        """Rebuild a stage from its fields in a checkpoint."""
        fields = import_fields(SmoothingStage, state)
        return SmoothingStage(**{name: array if array.ndim else array.item() for name, array in fields.items()})


def _finite_mean(_: SubgradientSet, rows: np.ndarray) -> float:
    finite = rows[rows < INFINITY_SUBSTITUTE / 2]
    return float(np.mean(finite)) if finite.size else 0.0


def _first_penalties(problem: HostProblem, x: np.ndarray) -> np.ndarray:
    """Return the first penalty ρ of each constraint c, for the augmented Lagrangian at `x`.

    It is chosen so that over a typical step, the penalty term ½ρ Δc² is five times the objective's change.
    """
    constraints = problem.constraints
    if constraints is None:
        return np.zeros(0)

    def evaluate(point: np.ndarray) -> np.ndarray:
        """Return the values of the constraints, and then that of the objective."""
        return np.append(constraints.function.values(point), problem.objective.value(point))

    values = evaluate(x)

    # Take each function's largest change over a few random steps of a tenth of the variables' sizes.
    changes = np.fmax.reduce(
        [np.abs(evaluate(point) - values) for point in draw_nearby_points(problem, x, 0.1 * variable_sizes_of(x))]
    )
    changes = np.where((changes > 0) & np.isfinite(changes), changes, 1)
    constraint_changes, objective_change = changes[:-1], changes[-1]
    return 10 * objective_change / constraint_changes**2
