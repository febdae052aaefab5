"""The tests at kinks, where the Hessian does not describe the objective, and the symmetries of ReLU networks.

The exact conditions are published methods of `landscape`, which is imported at its first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from ...core.calls import Calls
from ...core.certificate import Verdict
from ...core.errors import first_names
from ...parts.kinks import Kinks, nearest_kinks
from .curvature import saddle
from .examination import ORDINARY, Examination
from .newton_step import first_order
from .rule import Finding, gain_is_negligible
from .spectrum import Spectrum
from .stationarity import descent
from .value_search import Lower, revived

if TYPE_CHECKING:
    from ...landscape.relu_local_optimality import KinkConditions

__all__ = [
    "beside_kinks",
    "can_cross",
    "free_directions",
    "kinks_around",
    "on_a_kink",
    "on_kinks",
    "shared_directions",
    "sloped",
    "units_asleep",
]

_CLOSE_KINK = 1e-3  # a kink within this times ‖x‖ may be why the gradient does not vanish
_DEPENDENT = 1e-9  # rows whose independent part is below this count as dependent
_MOST_NORMALS = 2**25  # entries of the gradients of all kinks at a point
_FREE = 1e-7  # curvature below this, relative to the largest, may be that of a symmetry
_GAP_ERROR = 1e-11  # of a gap that counts as 0, relative to its terms
_EQUAL = 1e-12  # relative difference of values that count as equal


def kinks_around(at: Examination) -> Kinks:
    """The kinks around the point, if the objective has any."""
    if not at.problem.kinks(at.point):
        return Kinks()
    kinks = nearest_kinks(at.problem, at.point, at.random, at.size, at.rounding)
    at.facts.update(smooth_radius=kinks.radius)
    return kinks


def can_cross(at: Examination, kinks: Kinks) -> bool:
    """Whether the exact test for points on kinks applies: there are some, and their gradients fit into memory."""
    if kinks.places is None or not at.subject.is_free or at.dtype != np.float64:
        return False
    return 0 < kinks.places.size * at.n <= _MOST_NORMALS


def on_kinks(at: Examination, kinks: Kinks) -> Finding | None:
    """The verdict where the first-order conditions at the kinks give one. Else `at.problem` becomes the piece along the
    kinks, for the tests that follow.
    """
    from ...landscape.relu_local_optimality import kink_conditions

    def conditions(zero: float) -> KinkConditions:
        assert kinks.places is not None
        at.calls += Calls(gradient=2 * kinks.places.size + 2)
        return kink_conditions(at.problem, at.point, kinks.places, zero)

    tolerance, where = at.settings.tolerance, f"the point is on kinks ({_words(kinks)})"
    zero = max(tolerance * at.scale * min(at.radius, ORDINARY), at.gradient_noise)
    found = conditions(zero)
    slope = float(np.linalg.norm(found.rest))
    at.facts.update(gradient_norm=slope, gradient_scale=zero / tolerance)
    if found.unclear:
        return at.undecided(f"{where}, and {found.unclear}")
    way = None if at.subject.is_rescaled else found.descent
    counts = None if way is None else descent(at, [way])
    # A slope across a kink that is small for the largest curvature may still lower the value by much. The slope along
    # the kinks is left to Newton's step.
    strict = max(float(np.sqrt(2 * at.scale * tolerance * abs(at.value))), at.gradient_noise, 1.01 * slope)
    is_in_doubt = bool(found.flat) or found.descent is not None or (found.limits <= 0).any()
    if way is None and (strict < zero or slope > zero) and is_in_doubt and not (closer := conditions(strict)).unclear:
        if closer.descent is None:
            found = closer
        elif counts := descent(at, [closer.descent]):
            way = closer.descent
    if way is None and found.descent is not None:
        counts, way = descent(at, [found.descent]), found.descent
    if way is not None:
        falls = at.decreases(way[None], at.ladder)[0]
        best = int(np.argmax(falls))
        advice = at.endless() or "continue with fallline.landscape.polish"
        reason = f"{where}, and the value falls to first order: {advice}"
        if falls[best] > 0:
            reason += at.way_out(Lower(way, float(at.ladder[best]), float(falls[best])))
        return Finding(Verdict.NOT_STATIONARY, reason, is_measured=counts is not None)
    if not _is_tight(at, found):
        reason = "the point is close to kinks, but the value can still fall on the way to them: rescale small variables"
        return Finding(Verdict.INCONCLUSIVE, reason, is_measured=True)
    at.conditions, at.problem, at.gradient, at.hessian = found, found.piece, found.rest, None
    at.where = f", and the value rises across the kinks at this point ({_words(kinks)})"
    return None


def _is_tight(at: Examination, found: KinkConditions) -> bool:
    """Whether the piece has the value of the objective. In small units a kink at a short distance may still be far."""
    value, _, _ = first_order(found.piece, at.point, np.zeros(at.n, at.dtype))
    at.calls += Calls(gradient=1)
    # Beside a minimum of 0 nothing is relative to the value, and a variable at 0 has the errors of the whole point.
    is_beside_zero = abs(float(value)) <= at.settings.tolerance * abs(at.value)
    sizes = np.full(at.n, at.size) if is_beside_zero else np.abs(at.flat)
    terms = float(np.abs(found.limits) @ np.abs(found.normals) @ sizes)
    errors = max(_GAP_ERROR, 30 * at.rounding) * terms + at.rounding**2
    return bool(gain_is_negligible(at.value - float(value), at.value, at.settings.tolerance, errors))


def sloped(at: Examination, kinks: Kinks) -> Finding:
    """The verdict where the gradient is not zero: not stationary, unless the point is a minimum at a kink."""
    if kinks.radius < at.radius:
        falls = at.decreases(-at.gradient[None] / at.norm, at.ladder)
        if not falls.max() > 100 * at.rounding * abs(at.value):
            where = f"at the point ({_words(kinks)})" if _words(kinks) else f"about {kinks.radius:.1e} away"
            return at.undecided(f"no step along −∇f lowers the value: there is a kink {where}")
    reason, hint = f"the gradient norm is {at.norm:.2e}", ""
    if endless := at.endless():
        return Finding(Verdict.NOT_STATIONARY, f"{reason}, but {endless}", is_measured=True)
    if kinks.radius < _CLOSE_KINK * at.radius:
        hint = f"; there are kinks {kinks.radius:.1e} away: fallline.landscape.polish leads to a minimum on them"
    return Finding(Verdict.NOT_STATIONARY, f"{reason}: keep minimizing{hint}", is_measured=True)


def on_a_kink(at: Examination, kinks: Kinks) -> Finding:
    """The verdict at a kink to which the exact test does not apply."""
    if kinks.unknown:
        unknown = f"the distance to the kinks of {_words(kinks)} is unknown, and at a kink the Hessian proves nothing"
        return at.undecided(unknown)
    return at.undecided(f"the point is at a kink, where the Hessian proves nothing: {_words(kinks)}")


def beside_kinks(at: Examination, limit: float) -> Finding | None:
    """The verdict where, on a side of a kink on which the value is flat to first order, its curvature decides."""
    if at.conditions is None or not at.conditions.flat:
        return None
    from ...landscape.flat_sides import flat_sides

    direction, curvature = flat_sides(at.objective, at.point, at.conditions)
    if curvature > limit:
        return None
    if curvature < -limit:
        return saddle(at, direction.astype(at.dtype), curvature)
    reason = f"no curvature is below −{limit:.1e}, but beside a kink the value is flat; higher derivatives decide"
    return Finding(Verdict.SECOND_ORDER_STATIONARY, reason)


def free_directions(at: Examination, hessian: np.ndarray) -> np.ndarray:
    """Directions, as rows, in which a network with ReLUs stays the same function: rescaled and inactive units."""
    if at.dtype != np.float64 or not at.subject.is_free or not at.objective.kinks(at.point):
        return np.zeros((0, at.n))
    from ...landscape.unit_scalings import inactive_coordinates, unit_scalings

    normals = np.zeros((1, at.n)) if at.conditions is None else at.conditions.normals
    unused = ~(hessian.any(axis=0) | normals.any(axis=0) | (np.asarray(at.gradient) != 0))
    if at.subject.has_names and (names := inactive_coordinates(at.point, unused)):
        at.where += f"; units are inactive, so that {first_names(names, 4)} have no effect here"
    scalings = unit_scalings(at.objective, at.point, at.random) * ~unused
    remaining = np.linalg.norm(scalings, axis=1) > _DEPENDENT**0.5 * at.radius
    return np.concatenate([np.eye(len(unused))[unused], scalings[remaining]])


def shared_directions(at: Examination, spectrum: Spectrum) -> np.ndarray:
    """Directions, as rows, in which units that do the same share their weights in another way."""
    nothing = np.zeros((0, at.n))
    if at.dtype != np.float64 or not at.subject.is_free or not at.objective.kinks(at.point) or not spectrum.eigen:
        return nothing
    from ...landscape.unit_scalings import shared_weights

    values, vectors = spectrum.eigen
    free = vectors[:, np.abs(values) <= _FREE * spectrum.largest].T

    def rises(changes: np.ndarray) -> np.ndarray:
        rise = -at.decreases(changes, np.ones(1))[:, 0]
        return np.where(np.abs(rise) <= _EQUAL * abs(at.value), 0, rise)

    found = shared_weights(at.flat, free, rises) if len(free) else nothing
    if len(found):
        at.where += "; units that do the same can share their weights in many ways"
    return found


def units_asleep(at: Examination) -> Finding | None:
    """The verdict at a minimum of all but those units that have no weights, as weight decay leaves them."""
    if at.conditions is None or not len(at.conditions.asleep):
        return None
    from ...landscape.unit_scalings import inactive_coordinates

    zero = np.abs(at.flat) <= _DEPENDENT * at.radius
    lower, used = revived(at.objective, at.point, at.value, np.flatnonzero(zero), at.radius, at.random)
    at.calls += used
    names = first_names(inactive_coordinates(at.point, zero), 4)
    if lower is not None:
        curvature = -2 * lower.decrease / lower.step**2
        verdict, reason, _ = saddle(at, lower.direction, curvature)
        return Finding(verdict, f"units have no weights, {names} are 0, but small ones lower the value: {reason}")
    reason = (
        f"without the units that have no weights, {names}, this is a local minimum{at.where}; a search found no "
        "weights for them that lower the value, which proves nothing: remove these units to certify the rest"
    )
    return Finding(Verdict.INCONCLUSIVE, reason)


def _words(kinks: Kinks) -> str:
    """The kinks at the point, and those that cannot be located, in words."""
    return ", ".join([*(f"{count} of {name}" for name, count in sorted(kinks.on.items())), *kinks.unknown])
