"""Profile intervals: one parameter is varied, and the others are fitted again for each of its values.

The interval ends where the objective has risen by a given amount, or at a bound.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

__all__ = ["Refit", "RefitsExhausted", "find_profile_endpoint"]

Refit = Callable[[np.ndarray, int, float], tuple[np.ndarray, float]]
"""`refit(starts, i, value)`: the best flat point with coordinate i fixed at a value, and the objective there. The run
begins at the lowest of the rows `starts`.
"""

_MAX_REFITS = 30
_MAX_DISTANCE = 100.0  # in multiples of the first step; a longer interval counts as unbounded
_MAX_GROWTH = 4  # of the distance from one trial to the next, until the end is bracketed
_HEIGHT_TOLERANCE = 1e-4
_BRACKET_TOLERANCE = 1e-6  # the relative width at which a bracket has closed on a jump of the profile
_MAX_SECANT_HEIGHT = 3  # if the outer end of the bracket is higher, the profile is too steep for a secant
_MIN_LOGARITHMIC_RATE = 0.1  # a parameter whose relative change per step is larger may be a scale factor


class RefitsExhausted(Exception):
    """A `Refit` has used up the work that is allowed for intervals which the user has not requested."""


class _ProfilePoint(NamedTuple):
    """A point of the profile.

    `distance` from the minimum is in multiples of the first step. `height` is the square root of the objective's rise,
    relative to the rise that is sought. For a parabola the two are equal.
    """

    distance: float
    height: float


def find_profile_endpoint(
    refit: Refit, x: np.ndarray, min_value: float, i: int, step: np.ndarray, rise: float, bound: float
) -> float:
    """Find the value of parameter `i` at which its profile has risen by `rise`, on one side of the minimum `x`.

    The profile is the objective minimized over the other parameters. A safeguarded secant method solves

        height = √((profile − min_value) / rise) = 1.

    **Arguments:**
    - `refit`: `refit(starts, i, fixed_value)` minimizes the objective with parameter `i` held at `fixed_value`. It
      returns the fitted parameters and the objective there.
    - `min_value`: the objective at `x`.
    - `step`: a vector such that x + step would be the endpoint if the profile were a parabola. A distance d stands for
      the value x[i] + d · step[i].
    - `bound`: the parameter's bound on this side, which may be infinite. It is returned if the profile stays too low.
    """
    bound_distance = (bound - x[i]) / step[i]
    if not bound_distance > 0:  # the parameter is at its bound already
        return float(x[i])

    # `inner` and `outer` bracket the answer, and `inner_fit` is the vector of parameters fitted at `inner`.
    inner = previous_trial = _ProfilePoint(distance=0.0, height=0.0)
    outer = _ProfilePoint(distance=np.inf, height=np.inf)
    inner_fit = x
    distance = min(1.0, bound_distance)

    for _ in range(_MAX_REFITS):
        is_at_bound = distance == bound_distance
        fixed_value = bound if is_at_bound else float(x[i] + distance * step[i])

        starts = _predict_starts(x, inner_fit, step, distance - inner.distance, i, fixed_value)
        trial_fit, profile_value = refit(starts, i, fixed_value)
        trial = _ProfilePoint(distance, height=float(np.sqrt(max(profile_value - min_value, 0.0) / rise)))
        if abs(trial.height - 1) < _HEIGHT_TOLERANCE or (trial.height < 1 and is_at_bound):
            return fixed_value

        if trial.height < 1:
            inner = trial
            inner_fit = trial_fit
        else:
            outer = trial
        distance = _next_distance(previous_trial, trial, inner, outer, bound_distance)
        previous_trial = trial

        # Stop if the bracket has closed on a jump of the profile, or if there is no bracket very far out.
        if outer.distance < np.inf:
            if outer.distance - inner.distance <= _BRACKET_TOLERANCE * outer.distance:
                break
        elif distance > _MAX_DISTANCE and not np.isfinite(bound):
            return float(np.sign(step[i]) * np.inf)
    return float(x[i] + distance * step[i])


def _next_distance(
    previous: _ProfilePoint, latest: _ProfilePoint, inner: _ProfilePoint, outer: _ProfilePoint, bound_distance: float
) -> float:
    """Choose where to seek the height 1 next: by the secant through the last two trials, or else by bisection.

    `inner` is below that height and `outer` above it. Until an `outer` is known, the distance grows by limited factors.
    """
    slope = (latest.height - previous.height) / (latest.distance - previous.distance)
    secant_distance = latest.distance + (1 - latest.height) / slope if 0 < slope < np.inf else np.inf

    is_bracketed = outer.distance < np.inf
    if not is_bracketed:
        return min(secant_distance, _MAX_GROWTH * latest.distance, bound_distance)
    if inner.distance < secant_distance < outer.distance and outer.height < _MAX_SECANT_HEIGHT:
        return secant_distance
    return (inner.distance + outer.distance) / 2


def _predict_starts(
    minimizer: np.ndarray, last_fit: np.ndarray, direction: np.ndarray, step_size: float, i: int, new_value: float
) -> np.ndarray:
    """Return starting points, as rows, for a refit in which parameter `i` is fixed at `new_value`.

    `last_fit` is the result of the previous refit, and is the first starting point. `direction` is the tangent of the
    profile at the `minimizer`. A parameter p of `last_fit` can be extrapolated by a step t in two ways:

        linearly:       p + t · direction,
        exponentially:  p · exp(t · direction / minimizer).

    Each t gives two starting points. One is linear in all parameters. The other is exponential in the parameters that
    may be scale factors, such as a in a·exp(k·year). The first t is `step_size`, which takes parameter `i` linearly to
    `new_value`.
    """
    relative_change_per_step = np.divide(direction, minimizer, out=np.zeros(len(minimizer)), where=minimizer != 0)

    # A parameter may be a scale factor if one step changes it by a large fraction of its value.
    may_be_scale_factor = np.abs(relative_change_per_step) > _MIN_LOGARITHMIC_RATE

    # The second t takes parameter `i` exponentially to `new_value`, if that is possible.
    step_sizes = [step_size]
    keeps_sign = new_value * last_fit[i] > 0
    if keeps_sign and relative_change_per_step[i] != 0:
        step_sizes.append(np.log(new_value / last_fit[i]) / relative_change_per_step[i])

    guesses = [last_fit]
    for t in step_sizes:
        linear_guess = last_fit + t * direction
        exponential_guess = last_fit * np.exp(t * relative_change_per_step)
        guesses.append(np.where(may_be_scale_factor, exponential_guess, linear_guess))
        guesses.append(linear_guess)
    return np.array(guesses)
