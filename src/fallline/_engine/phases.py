"""What the phases of one run remember. Each restart point stores these fields under their names, which must stay."""

import dataclasses
from collections.abc import Mapping

import numpy as np

__all__ = ["Phases", "SampleState"]


@dataclasses.dataclass
class DescentState:
    """The quasi-Newton steps. `earlier_gradients` and `first_step_of_estimate` are None until they begin."""

    phase: float = 1
    earlier_gradients: float | None = None
    first_step_of_estimate: float | None = None
    has_switched_to_dense: bool = False
    has_central_differences: bool = False
    has_steepened: bool = False  # whether the gradient has ever grown as it does in a collapse
    is_sparse: bool | None = None


@dataclasses.dataclass
class SampleState:
    """The stages on growing samples of the rows."""

    sample_blocks: float = 1
    has_all_rows: bool = False


@dataclasses.dataclass
class NewtonState:
    """The Newton steps after a descent: their budgets, and the window of steps that is compared with that descent."""

    is_newton_phase: bool = False
    has_crawled: bool = False  # whether Gauss–Newton's model has proved useless
    detection_budget: float = 0
    max_products: float | None = None
    decrease_to_beat: float = 0
    window_step: float = 0
    window_products: float = 0


class Phases:
    """The states of all phases, at their beginning or as they were `stored`."""

    def __init__(self, stored: Mapping[str, np.ndarray] = {}):
        self.descent = DescentState()
        self.samples = SampleState()
        self.newton = NewtonState()
        for state in vars(self).values():
            vars(state).update({name: float(stored[name]) for name in vars(state) if name in stored})

    def export(self) -> dict[str, float]:
        """Return the fields that are set, by name."""
        fields = (field for state in vars(self).values() for field in vars(state).items())
        return {name: number for name, number in fields if number is not None}
