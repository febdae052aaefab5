"""Infer the structure of a model from its values at trial points: its linear parameters, and the terms of its sum."""

from __future__ import annotations

import itertools
from typing import NamedTuple

import numpy as np

from ...core.running._job import is_stop_requested
from .curves import ResidualEvaluator
from .projection import VariableProjection

__all__ = ["Term", "find_linear_parameters", "find_terms"]

_TRIALS_AFTER_STOP = 4  # more than one, since the model may fail at some
_ROUNDING_TOLERANCE = 1e-11  # relative changes of the residuals below this may be rounding errors


class Term(NamedTuple):
    """The indices of the nonlinear parameters of one term, such as a peak, and of its amplitudes."""

    nonlinear_indices: list[int]
    amplitude_indices: list[int]


def find_linear_parameters(
    evaluator: ResidualEvaluator, trial_points: np.ndarray, free_indices: list[int], random: np.random.Generator
) -> list[int]:
    """Find numerically a set of parameters in which the model is jointly linear, and return their indices.

    The set grows greedily from the `free_indices`. A parameter joins if the residuals stay linear along a random step
    in all parameters of the enlarged set. The test is made at each row of `trial_points`.
    """
    linear_indices: list[int] = []
    at_trials = evaluator(trial_points)
    for parameter in free_indices:
        # After a time limit or Ctrl-C, a few trials give a rough answer soon.
        if is_stop_requested():
            trial_points = trial_points[:_TRIALS_AFTER_STOP]
            at_trials = at_trials[:_TRIALS_AFTER_STOP]

        tested = [*linear_indices, parameter]
        step = trial_points[:, tested] * random.uniform(0.3, 1.9, (len(trial_points), len(tested)))
        forward = trial_points.copy()
        backward = trial_points.copy()
        forward[:, tested] += step
        backward[:, tested] -= step
        if _second_differences_vanish(at_trials, evaluator(forward), evaluator(backward)):
            linear_indices.append(parameter)
    return linear_indices


def _second_differences_vanish(at_center: np.ndarray, at_forward: np.ndarray, at_backward: np.ndarray) -> bool:
    """Return whether r(p + h) + r(p − h) − 2 r(p) is zero up to rounding, given a row of residuals r for each trial.

    Only the trials at which the step h has a visible effect count, and there must be at least one such trial.
    """
    first_difference = np.max(np.abs(at_forward - at_backward), axis=1)
    second_difference = np.max(np.abs(at_forward + at_backward - 2 * at_center), axis=1)
    magnitude = np.max(np.abs(at_center), axis=1)

    is_informative = np.isfinite(first_difference + second_difference) & (first_difference > 1e-9 * magnitude)
    is_straight = second_difference <= 1e-9 * first_difference + 1e-13 * magnitude
    return bool(is_informative.any() and is_straight[is_informative].all())


def find_terms(projection: VariableProjection, trial_points: np.ndarray, nonlinear_indices: list[int]) -> list[Term]:
    """Discover the terms of a model that is a sum, by changing each nonlinear parameter at the `trial_points`.

    The linear parameters are the amplitudes in

        residuals = offset + amplitudes · design.

    Each amplitude multiplies one row of the design. For example, a in `a*exp(-k*x)` multiplies the row exp(−kx).
    Amplitudes whose rows depend on the same nonlinear parameters form one term. The offset holds all summands without
    an amplitude, and each of them becomes a further term. Terms may share parameters, as peaks of a common width do.
    """
    # `offset` has the shape (trials, residuals), and `design` has the shape (trials, amplitudes, residuals).
    offset, design = projection.linearize(trial_points)
    amplitude_depends_on = np.zeros((len(projection.linear_indices), trial_points.shape[1]), bool)
    changed_offsets: dict[int, np.ndarray] = {}
    for parameter in nonlinear_indices:
        new_offset, new_design = projection.linearize(_change_parameters(trial_points, [parameter]))

        # The comparison gives a flag for each trial and amplitude. A change in any trial shows a dependence.
        amplitude_depends_on[:, parameter] = _differ_beyond_rounding(new_design, design).any(axis=0)
        if _differ_beyond_rounding(new_offset, offset).any():
            changed_offsets[parameter] = new_offset

    terms = _group_amplitudes(projection.linear_indices, amplitude_depends_on)

    # Parameters whose effects on the offset simply add up belong to different summands.
    for parameter_group in _group_by_interaction(projection, trial_points, offset, changed_offsets):
        terms.append(Term(parameter_group, amplitude_indices=[]))

    # Parameters that had no visible effect must still be searched for.
    assigned = {parameter for term in terms for parameter in term.nonlinear_indices}
    unassigned = [parameter for parameter in nonlinear_indices if parameter not in assigned]
    if unassigned:
        terms.append(Term(unassigned, amplitude_indices=[]))
    return terms


def _group_amplitudes(amplitude_indices: list[int], depends_on: np.ndarray) -> list[Term]:
    """Make one term of all amplitudes that multiply functions of the same nonlinear parameters.

    `depends_on` has a mask of these parameters for each amplitude. An amplitude with an empty mask, such as a constant
    background, needs no search and gets no term.
    """
    amplitudes_by_parameters: dict[tuple[int, ...], list[int]] = {}
    for amplitude, mask in zip(amplitude_indices, depends_on, strict=True):
        if mask.any():
            parameters = tuple(np.flatnonzero(mask).tolist())
            amplitudes_by_parameters.setdefault(parameters, []).append(amplitude)
    return [Term(list(parameters), amplitudes) for parameters, amplitudes in amplitudes_by_parameters.items()]


def _group_by_interaction(
    projection: VariableProjection, trial_points: np.ndarray, r: np.ndarray, r_changed: dict[int, np.ndarray]
) -> list[list[int]]:
    """Split nonlinear parameters into groups that enter the residuals additively, and return each group's indices.

    Let r be the residuals with all linear parameters set to 0. Two parameters i and j interact if

        r(both changed) + r − r(i changed) − r(j changed) ≠ 0.

    To change a parameter is to give it its value from another trial point. A group consists of the parameters that a
    chain of interactions links.

    **Arguments:**
    - `r`: r at the `trial_points`.
    - `r_changed`: maps the index i of each parameter that affects r to r(i changed).
    """
    base_points = trial_points.copy()
    base_points[:, projection.linear_indices] = 0

    def interact(i: int, j: int) -> bool:
        """Tell whether the mixed difference exceeds the rounding errors of its four terms."""
        r_both_changed = projection.evaluator(_change_parameters(base_points, [i, j]))
        mixed_difference = r_both_changed + r - r_changed[i] - r_changed[j]
        magnitudes = np.abs(r_both_changed) + np.abs(r) + np.abs(r_changed[i]) + np.abs(r_changed[j])

        # The helper compares two vectors relative to their size. Comparing magnitudes + difference with magnitudes
        # therefore tests whether the difference is significant relative to the magnitudes.
        magnitudes_plus_difference = mixed_difference + magnitudes
        return bool(_differ_beyond_rounding(magnitudes_plus_difference, magnitudes).any())

    # Each parameter joins all earlier groups with which it interacts into one.
    groups: list[list[int]] = []
    for parameter in r_changed:
        linked = [group for group in groups if any(interact(parameter, other) for other in group)]
        merged = sorted([parameter, *itertools.chain.from_iterable(linked)])
        groups = [group for group in groups if group not in linked] + [merged]
    return groups


def _change_parameters(trial_points: np.ndarray, parameters: list[int]) -> np.ndarray:
    """Give these parameters in each trial the values that they have in the trial before."""
    changed = trial_points.copy()
    changed[:, parameters] = np.roll(trial_points[:, parameters], 1, axis=0)
    return changed


def _differ_beyond_rounding(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Mark the vectors along the last axis that differ by more than rounding errors. Those with NaN do not."""
    return np.max(np.abs(a - b), axis=-1) > _ROUNDING_TOLERANCE * np.max(np.abs(a) + np.abs(b), axis=-1) + 1e-60
