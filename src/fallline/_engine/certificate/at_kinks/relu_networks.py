"""The symmetries of ReLU networks, and their units whose weights are all 0."""

import numpy as np

from ....core.errors import join_first_names
from ....parts._unit_scalings import find_rescaling_directions, find_rotation_directions, name_unused_slices
from ....parts.linalg import row_basis
from ...rounding import SUM_ERROR_IN_EPSILONS
from ..by_products.curvature import judge_negative_curvature
from ..by_products.examination import DescentStep, Examination
from ..by_products.face import deflate
from ..by_products.spectrum import Spectrum
from ..measurements import Finding, Shape
from .nonsmooth import RANK_TOLERANCE
from .traced import KinkState

__all__ = ["find_duplicate_unit_symmetries", "find_relu_symmetries", "judge_zero_weight_units"]

_SYMMETRY_CURVATURE = 1e-7  # curvature below this, relative to the largest, may be that of a symmetry
_PROBE_LENGTH = 1e-2  # relative step at which a term of high order still changes the gradient
_SAME_VALUE_TOLERANCE = 1e-12  # relative difference of values that count as equal
_ZERO_WEIGHT_SIZE = RANK_TOLERANCE  # relative to the point's norm; a smaller weight counts as 0
_MIN_RESCALING_LENGTH = RANK_TOLERANCE**0.5  # relative to the point's norm; a shorter direction counts as 0
_MAX_NAMES_SHOWN = 4  # in the reason for a verdict

# The search for small weights that revive a unit whose weights are all 0.
_NUM_RANDOM_STARTS = 8  # random starts
_SPHERE_STEPS = 30  # gradient steps from each, after which the steps have shrunk to a twentieth
_TRIAL_WEIGHT_SIZE = 1e-4  # relative size of the weights; terms of degree 2 then keep half of their digits
_SPHERE_STEP_DECAY = 0.9  # each gradient step on the sphere is this fraction of the step before


def _are_variables_without_effect(examination: Examination, state: KinkState, is_unused: np.ndarray) -> bool:
    """Return whether the variables in the mask `is_unused` really have no effect on the objective near the point.

    Their first and second derivatives are 0, but that is not enough. In x² − x·y² at 0, the variable y has an effect
    of third order. So these variables are moved at random, and the gradient must stay the same. At a point on kinks,
    the gradient may change only along the normals of the kinks.
    """
    max_offsets = _PROBE_LENGTH * (np.abs(examination.flat_point) + 1)

    # Away from kinks, the step must not reach one. Dividing by √n bounds its Euclidean norm. On kinks, the gradient is
    # that of a smooth piece, so no limit is needed.
    if state.conditions is None:  # The point is on no kink.
        max_offsets = np.minimum(max_offsets, state.kinks.clearance / np.sqrt(examination.n))
    step = is_unused * max_offsets * np.random.default_rng(0).uniform(-1, 1, examination.n)

    _, gradient = examination.smooth_face.value_and_gradient(0 * step)
    _, gradient_after = examination.smooth_face.value_and_gradient(step)
    gradient_change = gradient_after - gradient
    if gradient_change[is_unused].any():
        return False

    tangential_change = gradient_change
    if state.conditions is not None:
        tangential_change = deflate(gradient_change, row_basis(state.conditions.normals, RANK_TOLERANCE))
    return bool(np.linalg.norm(tangential_change) <= RANK_TOLERANCE * np.linalg.norm(gradient_change))


def _may_be_relu_network(examination: Examination) -> bool:
    """Whether to look for the symmetries of a function with kinks: it has 64 bits, and no bounds or constraints."""
    return examination.dtype == np.float64 and not examination.face.has_limits


def find_relu_symmetries(examination: Examination, spectrum: Spectrum) -> np.ndarray:
    """Return, as rows, the directions in which a ReLU network stays the same function.

    These are the axes of the weights of inactive units, which the certificate's explanation then names, and the
    rescalings that multiply a unit's input weights and divide its output weights by the same factor.
    """
    no_directions = np.zeros((0, examination.n))
    state = examination.kink_state
    hessian = examination.hessian
    if state is None or hessian is None or not _may_be_relu_network(examination):
        return no_directions
    is_used = hessian.any(axis=0) | (examination.gradient != 0)
    if state.conditions is not None:
        is_used |= state.conditions.normals.any(axis=0)
    is_unused = ~is_used

    # Such a variable may still act through higher derivatives, and is then no symmetry.
    if is_unused.any() and not _are_variables_without_effect(examination, state, is_unused):
        return no_directions

    names = name_unused_slices(state.point, is_unused) if examination.face.is_whole else None
    if names:
        listed_names = join_first_names(names, _MAX_NAMES_SHOWN)
        examination.reason_suffix += f"; units are inactive, so that {listed_names} have no effect here"

    # Each unused variable gets its own unit vector, so zero its entry in the rescalings. Drop rescalings that vanish.
    unused_unit_vectors = np.eye(len(is_unused))[is_unused]
    all_rescalings = find_rescaling_directions(state.objective, state.point, examination.random)
    rescalings = all_rescalings * is_used
    is_nonzero = np.linalg.norm(rescalings, axis=1) > _MIN_RESCALING_LENGTH * examination.point_scale
    return np.concatenate([unused_unit_vectors, rescalings[is_nonzero]])


def find_duplicate_unit_symmetries(examination: Examination, spectrum: Spectrum) -> np.ndarray:
    """Return, as rows, the directions in which duplicate units of a ReLU network can redistribute their weights.

    For example, two parallel units under weight decay can trade weight as long as their total squared norm is fixed.
    Their weights then move along a circle on which the value is constant. The tangents of such circles are sought among
    the null vectors of the Hessian.

    The result is empty if the problem is no ReLU network. If tangents are found, a remark on duplicate units is
    appended to the certificate's explanation.
    """
    no_directions = np.zeros((0, examination.n))
    if examination.kink_state is None or not _may_be_relu_network(examination) or spectrum.eigendecomposition is None:
        return no_directions
    eigenvalues, eigenvectors = spectrum.eigendecomposition
    null_vectors = eigenvectors[:, np.abs(eigenvalues) <= _SYMMETRY_CURVATURE * spectrum.hessian_norm].T
    if not len(null_vectors):
        return no_directions

    def measure_rises(displacements: np.ndarray) -> np.ndarray:
        """Return f(x + d) − f(x) for each row d, and exactly 0 for a rounding error."""
        rises = -np.array([examination.measure_decrease(displacement) for displacement in displacements])
        return np.where(np.abs(rises) <= _SAME_VALUE_TOLERANCE * abs(examination.value), 0, rises)

    circle_tangents = find_rotation_directions(examination.flat_point, null_vectors, measure_rises)
    if len(circle_tangents):
        examination.reason_suffix += "; units that do the same can share their weights in many ways"
    return circle_tangents


def judge_zero_weight_units(examination: Examination) -> Finding | None:
    """Return the verdict on a minimum of the other units if some have only zero weights, and else None.

    Small weights for these units that lower the value count as negative curvature. Without any, nothing is proved.
    """
    state = examination.kink_state
    if state is None or state.conditions is None or not len(state.conditions.asleep):
        return None
    is_zero = np.abs(examination.flat_point) <= _ZERO_WEIGHT_SIZE * examination.point_scale
    if not is_zero.any():
        return None
    descent = _search_zero_weights(examination, is_zero)
    names = join_first_names(name_unused_slices(state.point, is_zero), _MAX_NAMES_SHOWN)

    if descent is not None:
        curvature = -2 * descent.decrease / descent.step**2  # of the parabola through the lower point
        finding = judge_negative_curvature(examination, descent.direction, curvature)
        reason = f"units have no weights, {names} are 0, but small ones lower the value: {finding.reason}"
        return Finding(finding.shape, reason)

    earlier_remarks = examination.reason_suffix
    reason = (
        f"without the units that have no weights, {names}, this is a local minimum{earlier_remarks}; a search found "
        "no weights for them that lower the value, which proves nothing: remove these units to certify the rest"
    )
    return Finding(Shape.UNKNOWN, reason)


def _search_zero_weights(examination: Examination, is_zero: np.ndarray) -> DescentStep | None:
    """Try to lower the value by giving small values to the weights that the mask `is_zero` marks.

    A ReLU unit computes b · relu(a·z). If a step t·v sets both a and b, the output is proportional to t². So the length
    t does not matter, and only the direction v is optimized: by gradient steps on the unit sphere, from a few random
    starts.
    """
    distance = _TRIAL_WEIGHT_SIZE * examination.point_scale
    best = DescentStep(np.zeros(examination.n), distance, decrease=-np.inf)
    for _ in range(_NUM_RANDOM_STARTS):
        v = is_zero * examination.random.standard_normal(examination.n)
        for iteration in range(_SPHERE_STEPS):
            v = v / np.linalg.norm(v)
            value, gradient = examination.face.value_and_gradient(distance * v)
            if examination.value - value > best.decrease:
                best = DescentStep(v, distance, examination.value - value)

            # Step against the part of the gradient that is tangent to the sphere, with a shrinking length.
            tangent = np.where(is_zero, gradient, 0)
            tangent -= (tangent @ v) * v
            tangent_norm = float(np.linalg.norm(tangent))
            if not tangent_norm > 0:
                break
            v = v - tangent / tangent_norm * _SPHERE_STEP_DECAY**iteration

    rounding_error = SUM_ERROR_IN_EPSILONS * float(np.finfo(examination.dtype).eps) * abs(examination.value)
    return best if best.decrease > rounding_error else None
