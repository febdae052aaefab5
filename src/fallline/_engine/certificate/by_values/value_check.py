"""Condition 3 of the theorem: the functions follow their derivatives, and no feasible point nearby is lower.

Where the function follows its derivatives in mixed directions, a few calls suffice. Where it does not, its
derivatives are no evidence, and a minimum stands only after a search over the feasible directions.
"""

import numpy as np

from ....core.objectives._plain_calls import TraceMismatch
from ...problem.active_set import ActiveSetModel
from ...problem.compiled import Compiled
from ...problem.differences import Numerical
from ...problem.functions import MAX_DENSE_VARIABLES
from ...problem.problem import HostProblem
from ..budget import Budget
from ..measurements import Finding, LowerPoint, Measurements, Shape
from .corner_faces import find_shortening_ratios, search_faces
from .differentiability import PROBE_DISTANCES, has_other_slope_along, is_differentiable_along
from .direction_search import search_descent_directions
from .neighborhood import FeasibleRay, Neighborhood
from .plateau import find_discontinuity

__all__ = ["check_by_values"]

_PROBED_DISTANCES = PROBE_DISTANCES[:2]  # the test of differentiability needs these values too
_NUM_RAYS_ON_KINKS = 8  # where an exact test has covered the kinks, values only guard against a fault of that test
# fraction of the predicted change by which the true one differs where the slopes nearly vanish
_MAX_RELATIVE_REMAINDER = 0.1

_SEARCH_NOTE = "derivatives do not suffice here, but a search found no direction of descent"
_WRONG_GRADIENT = "the values have a slope that the gradient lacks: check the gradient, or leave it out"
_UNTESTED_FACES_NOTE = (
    "this is a minimum unless a kink hides on one of the corner's many faces: write the functions with jax.numpy, or "
    "declare Objective(fn, smooth=True)"
)


def check_by_values(
    budget: Budget,
    measurements: Measurements,
    finding: Finding,
    model: ActiveSetModel | None,
    *,
    has_tested_kinks: bool,
) -> Finding:
    """Check a `finding` from derivatives against function values around `budget.x`. Return it, or a corrected one.

    `model` is the quadratic model there, if any. `has_tested_kinks` says that an exact test covers the kinks.
    """
    problem, x = budget.problem, budget.x
    if not finding.may_be_minimum:
        # At a jump or on a plateau, finite differences show a slope or a curvature that does not exist.
        may_be_artifact = finding.shape in (Shape.SLOPED, Shape.UNKNOWN)
        if may_be_artifact and measurements.is_feasible and problem.objective.function.uses_differences:
            discontinuity = find_discontinuity(problem, x, measurements.tolerance)
            return finding if discontinuity is None else discontinuity._replace(lower_point=finding.lower_point)
        if _is_gradient_contradicted(problem, x, measurements, finding):
            reason = "the gradient is not 0, but the value rises against it: a kink at this point, or a wrong gradient"
            return Finding(Shape.UNKNOWN, reason)
        return finding

    if not _does_compiled_code_match_python(problem, x):
        return Finding(Shape.UNKNOWN, f"here a function {TraceMismatch.TRACING}; start again from this point")
    if np.all(problem.lower == problem.upper):
        return finding
    are_kinks_covered = has_tested_kinks or _holds_at_kinks(problem, finding)
    return _search_around(budget, measurements, finding, model, are_kinks_covered)


def _is_gradient_contradicted(
    problem: HostProblem, x: np.ndarray, measurements: Measurements, finding: Finding
) -> bool:
    """Return whether a slope rests on a gradient against which the value rises, as for x + 2|x| at 0."""
    rests_on_gradient = finding.shape is Shape.SLOPED and finding.lower_point is None
    is_untraced = isinstance(problem.objective.function, Numerical)  # JAX would have located the kink.
    if not (rests_on_gradient and is_untraced and problem.constraints is None):
        return False
    gradient = problem.objective.gradient(x)
    neighborhood = Neighborhood(problem, x, measurements.value, measurements, jacobian=None)
    ray = FeasibleRay(neighborhood, -gradient / np.max(np.abs(gradient)))
    never_falls = all(ray.change_at(distance) >= 0 for distance in PROBE_DISTANCES)
    return never_falls and not is_differentiable_along(ray, gradient)


def _does_compiled_code_match_python(problem: HostProblem, x: np.ndarray) -> bool:
    """Return whether the compiled functions give the same values near `x` as the user's Python functions."""
    for function in problem.functions:
        for part, part_x in function.parts_at(x):
            compare = part.matches_plain_calls_near if isinstance(part, Compiled) else None
            if compare is not None and not compare(part_x):
                return False
    return True


def _holds_at_kinks(problem: HostProblem, finding: Finding) -> bool:
    """Whether a finding rests on a declared lower bound, or on kinks that were located in the traced program."""
    if finding.shape is Shape.AT_LOWER_BOUND and finding.obstacle:
        return True
    return not problem.uses_differences and problem.has_kinks and problem.traced() is not None


def _search_around(
    budget: Budget, measurements: Measurements, finding: Finding, model: ActiveSetModel | None, has_tested_kinks: bool
) -> Finding:
    """Look for a lower point: on a few rays if the derivatives can be trusted, and else in all feasible directions."""
    problem, x = budget.problem, budget.x
    if model is None:
        neighborhood = Neighborhood(problem, x, problem.objective.value(x), measurements, jacobian=None)
    else:
        neighborhood = Neighborhood(problem, model.x, model.value, measurements, model.constraint_jacobian)
    random = np.random.default_rng(0)

    if has_tested_kinks:
        rays = [FeasibleRay(neighborhood, neighborhood.draw_direction(random)) for _ in range(_NUM_RAYS_ON_KINKS)]
        lower_point = _probe_rays(rays)
        return finding if lower_point is None else _refute_minimum(x, lower_point)

    gradient = problem.objective.gradient(x) if model is None else model.objective_gradient
    generic_direction, direction_off_bounds = _draw_two_directions(neighborhood, gradient, random)
    ray_off_bounds = FeasibleRay(neighborhood, direction_off_bounds)
    rays = [FeasibleRay(neighborhood, generic_direction), ray_off_bounds]
    is_differentiable = all(is_differentiable_along(ray, gradient) for ray in rays)
    are_derivatives_trusted = is_differentiable and not _is_degenerate_corner(ray_off_bounds, gradient)

    faces = search_faces(neighborhood, gradient, measurements, random)
    if faces.lower_point is not None:
        return _refute_minimum(x, faces.lower_point)
    are_derivatives_trusted &= not faces.has_kinks

    lower_point = _probe_rays(rays) if are_derivatives_trusted else search_descent_directions(neighborhood, random)
    if lower_point is not None:
        return _refute_minimum(x, lower_point)

    # Nothing lower was found. Without trusted derivatives, the certificate must say that it rests on the search.
    if not are_derivatives_trusted:
        if _is_too_large_to_search(problem):
            reason = f"the function has no derivative here, and {len(x)} variables are too many to search"
            return Finding(Shape.UNKNOWN, reason, obstacle="kink")
        finding = finding._replace(reason=f"{finding.reason}; {_SEARCH_NOTE}")
    if not is_differentiable and not problem.has_kinks:
        measurements.distance = None  # It comes from Newton's step, whose gradient the values contradict.
        has_own_gradient = not problem.objective.function.has_differenced_jacobian
        if has_own_gradient and any(has_other_slope_along(ray, gradient, measurements.tolerance) for ray in rays):
            return Finding(Shape.UNKNOWN, _WRONG_GRADIENT)
    if not faces.is_complete and finding.shape is Shape.RISES:
        return Finding(Shape.FLAT, f"{finding.reason}; {_UNTESTED_FACES_NOTE}", obstacle="corner")
    return finding


def _draw_two_directions(
    neighborhood: Neighborhood, gradient: np.ndarray, random: np.random.Generator
) -> list[np.ndarray]:
    """Draw two mixed directions. At a corner, the second moves only the variables at bounds, each for an equal rise.

    Otherwise a steep or a strongly curved variable would hide a kink between the others.
    """
    plain = neighborhood.draw_direction(random)
    balanced = neighborhood.draw_direction(random)
    if np.count_nonzero(neighborhood.inward_signs) > 1:
        balanced *= neighborhood.is_at_bound
    rises_off_bounds = np.abs(gradient * balanced * neighborhood.inward_signs)
    return [plain, balanced / find_shortening_ratios(rises_off_bounds)]


def _is_degenerate_corner(ray: FeasibleRay, gradient: np.ndarray) -> bool:
    """Return whether the point is in a corner of the bounds, with slopes too small to prove a minimum.

    `ray` leads from the corner into the box. The slopes are too small if the linear model is inaccurate even over a
    short step along the ray. The curvature then decides, and finite differences along the axes may get it wrong. For
    example, x² + y² − 3·min(x, y)² rises along both axes, but falls along x = y.

    Only small problems with finite differences are tested.
    """
    neighborhood = ray.neighborhood
    is_corner = np.count_nonzero(neighborhood.is_at_bound) > 1
    is_small = len(neighborhood.x) <= MAX_DENSE_VARIABLES
    if not (is_corner and is_small and neighborhood.problem.objective.function.uses_differences):
        return False

    point = ray.point_in_bounds(float(_PROBED_DISTANCES.min()))
    predicted_change = float(gradient @ (point - neighborhood.x))
    max_remainder = _MAX_RELATIVE_REMAINDER * abs(predicted_change)

    # If rounding errors would hide such a remainder, the linear model cannot be confirmed.
    if neighborhood.value_rounding_error > max_remainder:
        return True
    remainder = abs(neighborhood.value_change_at(point) - predicted_change)
    return remainder > max_remainder + neighborhood.value_rounding_error


def _probe_rays(rays: list[FeasibleRay]) -> LowerPoint | None:
    """Evaluate a few feasible points on each ray, and follow a ray on which one of them is lower."""
    for ray in rays:
        points = (ray.feasible_point(distance) for distance in _PROBED_DISTANCES)
        has_lower_point = any(point is not None and ray.neighborhood.is_clearly_lower(point) for point in points)
        if has_lower_point and (lower := ray.follow_descent()):
            return lower
    return None


def _refute_minimum(x: np.ndarray, lower_point: LowerPoint) -> Finding:
    """Return the finding that the value falls from `x` to a lower point."""
    distance = np.linalg.norm(lower_point.x - x)
    reason = (
        f"the derivatives show no way down, but the value falls by {lower_point.decrease:.2g} over a distance of "
        f"{distance:.1e} in a feasible direction"
    )
    return Finding(Shape.SLOPED, reason, lower_point)


def _is_too_large_to_search(problem: HostProblem) -> bool:
    """Return whether a problem has derivatives by differences, and too many variables to optimize a direction."""
    uses_differences = problem.uses_differences or any(
        isinstance(part, Compiled) and part.has_differenced_jacobian for part in problem.unstacked_functions
    )
    return uses_differences and len(problem.lower) > MAX_DENSE_VARIABLES
