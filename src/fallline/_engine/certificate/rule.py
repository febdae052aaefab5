"""The rule that reads the shape of a face from its measurements, for `minimize`, `certify`, `fit` and `compat.scipy`.

A source of curvature measures `Evidence` on one face, and `classify_face` judges the problem that is restricted to
that face. A minimum there needs all of:

1. the curvature along the active constraints is positive beyond its errors;
2. Newton's step promises no decrease that counts, and is short;
3. the Hessian hardly changes along that step, so that a minimum is near (Kantorovich 1948);
4. no measured value contradicts the derivatives.

Whether the face suffices is for `kkt/` to show. The thresholds are functions of arrays, so that batches of fits
and compiled code apply the same ones.
"""

import abc
import enum

import numpy as np
from jaxtyping import Array

from ...core.errors import InputError
from ...parts.backends import backend_of
from .measurements import Finding, Shape

__all__ = [
    "AT_LOWER_BOUND",
    "AT_VERTEX",
    "MAX_CONTRACTION",
    "MAX_HESSIAN_CHANGE",
    "NO_LOWER_VALUE",
    "ON_CONE",
    "CurvatureSign",
    "Evidence",
    "check_lower_bound",
    "classify_face",
    "describe_saddle",
    "is_gain_negligible",
    "is_violation_small",
    "is_nondegenerate_minimum",
    "is_step_short",
    "length_scales",
]

MAX_HESSIAN_CHANGE = 0.25  # half of Kantorovich's limit, since the change is measured at the step's end only
MAX_CONTRACTION = 0.25  # of the second Newton step over the first; beside x⁴ the ratio is 8/27

Numbers = np.ndarray | Array | float


# ---- thresholds --------------------------------------------------------------------------------------


def is_gain_negligible(gain: Numbers, value: Numbers, tolerance: float, errors: Numbers = 0.0) -> np.ndarray | Array:
    """Whether a promised decrease is small beside the value, or within its `errors`."""
    xp = backend_of(gain, value).xp
    return gain <= tolerance * xp.abs(value) + errors


def is_violation_small(violation: Numbers, terms: Numbers, tolerance: float) -> np.ndarray | Array:
    """Whether a step that is short beside the variables removes a violation. `terms` is |∇c|ᵀ|x|."""
    xp = backend_of(violation, terms).xp
    return xp.abs(violation) <= tolerance * terms


def is_step_short(step: Numbers, x: Numbers, tolerance: float, unit: Numbers = 1.0) -> np.ndarray | Array:
    """Whether Newton's step is small beside each variable, on the last axis. A constant in the value cannot hide this.

    A gain is quadratic in the step, hence the root of the tolerance.
    """
    xp = backend_of(step, x).xp
    return xp.all(xp.abs(step) <= tolerance**0.5 * xp.maximum(xp.abs(x), unit), axis=-1)


def length_scales(
    sizes: np.ndarray, root_curvatures: np.ndarray, has_size: np.ndarray, unit: Numbers = 1.0
) -> np.ndarray:
    """Return each variable's length, beside which a step is short where the value is near 0: its size, at most 1.

    A variable whose minimum may be at 0 has no size. It borrows that of the others, at equal curvature.
    `root_curvatures` are the square roots of the Hessian's diagonal.
    """
    if not has_size.any():
        return np.broadcast_to(unit, sizes.shape)
    # The median alone may be that of variables with a far origin.
    small, typical = np.quantile((root_curvatures * sizes)[has_size], [0.1, 0.5], method="lower")
    return np.minimum(unit, np.maximum(sizes, min(typical, 10 * small) / root_curvatures))


def is_nondegenerate_minimum(
    x: np.ndarray, value: np.ndarray, step: np.ndarray, gain: np.ndarray, hessian_change: np.ndarray, tolerance: float
) -> np.ndarray:
    """Apply conditions 2 and 3 to a batch of points. Their Newton steps are NaN where condition 1 fails.

    The points may have bounds, but no constraints. So the multipliers are entries of the gradient, and the first-order
    conditions hold if the step moves every variable that `Box.is_free` marks.
    """
    is_stationary = is_gain_negligible(gain, value, tolerance) & is_step_short(step, x, tolerance)
    return np.asarray(is_stationary & (hessian_change <= MAX_HESSIAN_CHANGE))


def check_lower_bound(value: float, bound: float | None, tolerance: float, errors: float) -> None:
    """Refuse a declared lower bound that the value is below. The bound may be less exact than the value."""
    if bound is not None and bound - value > max(tolerance * abs(bound), errors):
        raise InputError(
            "lower_bound", got=bound, expected=f"a number that the objective never goes below; here it is {value}"
        )


# ---- evidence ----------------------------------------------------------------------------------------


# The findings that need no `Evidence`.
AT_VERTEX = Finding(Shape.RISES, "every variable is fixed by an active bound or constraint")
ON_CONE = Finding(Shape.RISES, "the curvature is positive in every feasible direction without a slope")
AT_LOWER_BOUND = Finding(Shape.AT_LOWER_BOUND, "the value meets the declared lower bound")
NO_LOWER_VALUE = Finding(
    Shape.UNKNOWN, "negative curvature, but no step along it lowers the value by more than rounding"
)


class CurvatureSign(enum.Enum):
    """What is proved about the least eigenvalue of the Hessian along the active constraints."""

    NEGATIVE = enum.auto()
    FLAT = enum.auto()  # not below 0 by more than the tolerance
    POSITIVE = enum.auto()
    NO_DIRECTION = enum.auto()  # constraints, kinks and symmetries leave none


class Evidence(abc.ABC):
    """Measurements at one point. `classify_face` asks for each at most once, in the order of the methods here."""

    has_symmetry = False  # whether directions of a symmetry were left out
    confidence_text = ""  # words that qualify a statement on the curvature, such as its probability
    flat_reason = "no curvature is negative; higher derivatives decide along the flat directions"
    vertex_reason = AT_VERTEX.reason

    @abc.abstractmethod
    def check_first_order(self) -> Finding | None:
        """The finding that needs no curvature: a violated constraint, a steep gradient, unusable derivatives."""

    @abc.abstractmethod
    def classify_curvature(self) -> CurvatureSign | Finding:
        """The sign of the least curvature, or why it is not known."""

    @abc.abstractmethod
    def search_curvature_descent(self) -> Finding:
        """The finding at negative curvature: a saddle only if the value was measured to fall because of it."""

    def is_at_lower_bound(self) -> bool:
        """Whether the value is not above the declared lower bound, whatever the gradient."""
        return False

    @abc.abstractmethod
    def check_remaining_decrease(self) -> Finding | None:
        """The finding if Newton's step, or a step along a flat direction, still gains what counts."""

    def meets_lower_bound(self) -> bool:
        """Whether the value is within its errors of the declared lower bound."""
        return False

    def check_remaining_distance(self) -> Finding | None:
        """The finding if Newton's step is not short."""
        return None

    def measure_hessian_change(self) -> tuple[float, float]:
        """The relative change of the Hessian along Newton's step, and the second step over the first."""
        return np.inf, np.inf

    def confirm_by_values(self, finding: Finding) -> Finding:
        """The finding, unless values around the point contradict it."""
        return finding


# ---- the rule ----------------------------------------------------------------------------------------


def classify_face(evidence: Evidence) -> Finding:
    """Return the shape of a face. The measurements are asked for one by one, until one of them settles it.

    Each `check_…` method returns a finding if its test fails, and otherwise None. Before a minimum is reported,
    `confirm_by_values` samples the objective around the point, and weakens the finding if the values contradict it.
    """
    if finding := evidence.check_first_order():
        return finding

    sign_or_finding = evidence.classify_curvature()
    if isinstance(sign_or_finding, Finding):
        return sign_or_finding
    if sign_or_finding is CurvatureSign.NEGATIVE:
        return evidence.search_curvature_descent()

    if sign_or_finding is CurvatureSign.NO_DIRECTION:
        return evidence.confirm_by_values(Finding(Shape.RISES, evidence.vertex_reason))

    # The strict test of the declared lower bound: a value at the bound is a global minimum, whatever the gradient.
    if evidence.is_at_lower_bound():
        return evidence.confirm_by_values(AT_LOWER_BOUND)

    if finding := evidence.check_remaining_decrease():
        return finding

    # The lenient test of the lower bound: at a stationary point, the value may miss the bound by its errors.
    if evidence.meets_lower_bound():
        return evidence.confirm_by_values(AT_LOWER_BOUND)
    if sign_or_finding is CurvatureSign.FLAT:
        return evidence.confirm_by_values(Finding(Shape.FLAT, evidence.flat_reason))

    # The curvature is positive. The predicted minimum must also be close to the point.
    if finding := evidence.check_remaining_distance():
        return finding
    return evidence.confirm_by_values(_apply_kantorovich_test(evidence))


def _apply_kantorovich_test(evidence: Evidence) -> Finding:
    """Return that the face rises if a minimum is proved to be near, and otherwise that it is flat.

    The Hessian must be positive definite. By Kantorovich's theorem, a minimum is near if the Hessian hardly changes
    along Newton's step. In addition, the second Newton step must be much shorter than the first.
    """
    hessian_change, second_to_first_step = evidence.measure_hessian_change()
    if hessian_change <= MAX_HESSIAN_CHANGE and second_to_first_step <= MAX_CONTRACTION:
        scope = " across the symmetry" if evidence.has_symmetry else ""
        return Finding(Shape.RISES, f"all curvature{scope} is positive{evidence.confidence_text}")
    reason = (
        f"all curvature is positive{evidence.confidence_text}, but its relative change along Newton's step is "
        f"{hessian_change:.2g}: it is not proved that a minimum is near"
    )
    return Finding(Shape.FLAT, reason)


def describe_saddle(curvature: float) -> str:
    """Return the reason of the verdict "strict saddle"."""
    return f"curvature {curvature:.3e} along v, and a step along it lowers the value"
