"""`Measurements`: the bounds, errors and witnesses that a source of curvature returns. They hold no verdict."""

import dataclasses
import enum
from typing import Literal, NamedTuple

import numpy as np

from ...core.results.calls import Calls
from ..problem.problem import HostProblem

__all__ = ["Edge", "Finding", "Flatness", "FreeHessian", "LowerPoint", "Measurements", "Shape"]


class FreeHessian(NamedTuple):
    """The dense Hessian in the variables that no bound holds, in the user's units."""

    is_free: np.ndarray
    matrix: np.ndarray


class LowerPoint(NamedTuple):
    """A feasible point, and the amount by which its value is below that of the examined point."""

    x: np.ndarray
    decrease: float


class Shape(enum.Enum):
    """What a test has shown of the objective around a point, in the directions that it covers."""

    SLOPED = enum.auto()  # The value falls to first order, or the point is infeasible or has no finite value.
    CURVES_DOWN = enum.auto()  # The value falls because of negative curvature.
    UNKNOWN = enum.auto()
    FLAT = enum.auto()  # Neither a slope nor a negative curvature counts, but no rise is proved.
    RISES = enum.auto()  # apart from symmetries
    AT_LOWER_BOUND = enum.auto()


class Finding(NamedTuple):
    """A shape and the reason for it, with a lower point if one was measured, and what has prevented a proof."""

    shape: Shape
    reason: str
    lower_point: LowerPoint | None = None
    obstacle: Literal["kink", "plateau", "corner", "asymptote", "budget"] | None = None

    @property
    def is_minimum(self) -> bool:
        """Whether the point is a minimum in the directions that the test covers."""
        return self.shape in (Shape.RISES, Shape.AT_LOWER_BOUND)

    @property
    def may_be_minimum(self) -> bool:
        """Whether the point is stationary, with no negative curvature and no known lower point."""
        return self.is_minimum or (self.shape is Shape.FLAT and self.lower_point is None)


class Edge(NamedTuple):
    """The variables at the edge of their range: `signs` is ±1 for those that escape to ±∞, and otherwise 0.

    `is_idle` marks the variables that have no effect in that limit. In the point `near_x` the escaping variables just
    begin to have an effect, and in `far_x` they are as far out as was tested.
    """

    signs: np.ndarray
    is_idle: np.ndarray
    near_x: np.ndarray
    far_x: np.ndarray

    @property
    def is_undetermined(self) -> np.ndarray:
        """The mask of the escaping and the idle variables."""
        return (self.signs != 0) | self.is_idle

    def pull_back(self, points: np.ndarray) -> np.ndarray:
        """Return these points with the escaping variables at `near_x`, from where a descent can move them inward."""
        return np.where(self.signs != 0, self.near_x, points)

    def fix_variables(self, problem: HostProblem, x: np.ndarray) -> HostProblem:
        """Return the problem of the other variables, with the escaping and the idle ones fixed at `x`."""
        return problem.with_fixed_variables(self.is_undetermined, x)

    def bound_variables(self, problem: HostProblem, x: np.ndarray) -> HostProblem:
        """Return the problem in which no variable escapes beyond `x`, where only rounding noise is left to gain."""
        lower = np.where(self.signs < 0, x, problem.lower)
        upper = np.where(self.signs > 0, x, problem.upper)
        return dataclasses.replace(problem, lower=lower, upper=upper)


class Flatness(NamedTuple):
    """Where the Hessian may leave the point undetermined, in the user's variables. Each is None if it is unknown.

    **Fields:**
    - `newton_step`: Newton's step, which stays long on an asymptote.
    - `curvatures`: about the magnitudes of the Hessian's diagonal; infinite for a variable that a bound holds.
    - `flat_part`: the projection of the point onto the directions without curvature.
    - `flat_direction`: a random direction without curvature.
    - `hessian`: the Hessian, if it was formed as a dense matrix of moderate size. Held variables have zeros.
    - `edge`: the variables at the edge of their range, if the others are at a minimum.
    """

    newton_step: np.ndarray | None = None
    curvatures: np.ndarray | None = None
    flat_part: np.ndarray | None = None
    flat_direction: np.ndarray | None = None
    hessian: np.ndarray | None = None
    edge: Edge | None = None

    def estimate_terms(self, x: np.ndarray) -> np.ndarray:
        """Return Hᵢᵢxᵢ², the size of each variable's term in the objective. It is 0 if unknown or held by a bound."""
        return np.zeros(len(x)) if self.curvatures is None else np.nan_to_num(self.curvatures, posinf=0) * x**2


@dataclasses.dataclass
class Measurements:
    """The numbers of a `Certificate`, which defines them, in the user's units. A source fills them in as it goes."""

    value: float
    tolerance: float
    dimension: int
    gradient_norm: float = np.nan
    gradient_scale: float = np.nan
    gradient_error: float = 0.0
    predicted_decrease: float | None = None
    lower_bound: float | None = None
    value_tolerance: float | None = None

    method: str | None = None
    rayleigh: float | None = None
    residual: float | None = None
    lower: float | None = None
    largest: float | None = None
    spread: float | None = None
    curvature_tolerance: float | None = None
    product_error: float = 0.0
    lanczos_steps: int | None = None
    failure_probability: float | None = None
    symmetry_dimension: int = 0
    symmetry_residual: float | None = None

    distance: float | None = None
    smooth_radius: float | None = None
    multipliers: dict[str, float] = dataclasses.field(default_factory=dict)
    infeasibility: float | None = None
    calls: Calls = dataclasses.field(default_factory=Calls)
    seconds: float = 0.0

    # These are no fields of a certificate.
    on_face: Finding = Finding(Shape.UNKNOWN, "nothing was measured")
    flatness: Flatness = Flatness()
    free_hessian: FreeHessian | None = None  # if products have formed it, on a problem without constraints
    has_wrong_hessian: bool = False  # whether differences of the gradient contradict it
    was_stopped: bool = False  # by the user or the clock

    @property
    def is_feasible(self) -> bool:
        """Whether the constraints hold within the tolerance."""
        return (self.infeasibility or 0) <= self.tolerance

    def record_flatness(self, **fields: np.ndarray | None) -> None:
        """Store some fields of `flatness`."""
        self.flatness = self.flatness._replace(**fields)

    def constraint_multipliers(self, num_constraints: int) -> np.ndarray:
        """Return the multipliers of the constraints as the vector λ of the Lagrangian f + λᵀc."""
        return -np.array([self.multipliers.get(f"constraint {row}", 0.0) for row in range(num_constraints)])
