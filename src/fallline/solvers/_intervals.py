"""Confidence intervals of single parameters, for `fit` and `minimize` alike."""

from __future__ import annotations

import dataclasses
import functools

import jax
import numpy as np

from .._engine.certificate.measurements import Edge
from .._engine.problem.objectives import Squares
from .._engine.problem.problem import HostProblem
from .._engine.problem.specification import full_precision
from .._engine.solver import SHORT_RUN_STEPS, DefaultSolver
from ..core.errors import InputError, check_fraction, check_positive
from ..core.objectives.trial_errors import tolerating_trial_errors
from .covariance import MAX_PROFILED_PARAMETERS, Uncertainty
from .profile import Refit, RefitsExhausted, find_profile_endpoint

__all__ = [
    "Profiler",
    "add_intervals_at_bounds",
    "build_refit",
    "confidence_interval",
    "limit_refits",
    "refit_with_fixed_variable",
    "two_sided_quantile",
]


# A refit is feasible if it violates the constraints by at most the larger of a number and so many rounding errors.
_FEASIBILITY_TOLERANCE = 1e-6
_FEASIBILITY_ROUNDINGS = 1e3

_MIN_RELATIVE_ERROR = 1e-13  # a smaller standard error is lost in rounding, so the interval is a point
_FALLBACK_RELATIVE_STEP = 1e-3  # the first step of a profile, where the derivatives suggest none
_MAX_RELATIVE_STEP = 10  # limits the first step where the objective is nearly flat
_LIKELIHOOD_RISE = 0.5  # how much a negative log-likelihood rises at one standard error

# The ceiling on the gradients for intervals that the user has not requested.
_MAX_WORK_IN_FITS = 3
_MIN_CHEAP_GRADIENTS = 200  # With a cheap Hessian they take less time than compiling, and give about three intervals.


def refit_with_fixed_variable(
    problem: HostProblem, starts: np.ndarray, index: int, value: float
) -> tuple[np.ndarray, float]:
    """Minimize with the variable `index` fixed at `value`, from the best of the rows of `starts`.

    Return the minimizer and its objective value, which is infinite if no feasible point was found.
    """
    restricted = problem.with_fixed_variables(np.arange(len(problem.lower)) == index, value)
    starts_in_bounds = [restricted.clip_to_bounds(start) for start in starts]
    best_start = min(starts_in_bounds, key=lambda x: np.nan_to_num(restricted.objective.value(x), nan=np.inf))
    run = DefaultSolver(restricted).run_algorithm(best_start, SHORT_RUN_STEPS)

    tolerance = max(_FEASIBILITY_TOLERANCE, _FEASIBILITY_ROUNDINGS * restricted.machine_epsilon)
    is_feasible = restricted.constraints is None or restricted.infeasibility(run.x) <= tolerance
    if is_feasible and np.isfinite(run.value):
        return run.x, run.value
    return run.x, np.inf


def build_refit(problem: HostProblem, x: np.ndarray, edge: Edge | None) -> Refit:
    """Return the `Refit` for profiles around the solution `x`, which may lie at the `edge` of a range."""
    if edge is None:
        return functools.partial(refit_with_fixed_variable, problem)
    bounded = edge.bound_variables(problem, x)

    def refit(starts: np.ndarray, index: int, value: float) -> tuple[np.ndarray, float]:
        if edge.signs[index] * (value - x[index]) > 0:  # The profile is level out there, but its values may be noise.
            return x, problem.objective.value(x)
        return refit_with_fixed_variable(bounded, np.concatenate([starts, edge.pull_back(starts)]), index, value)

    return refit


def limit_refits(problem: HostProblem, refit: Refit) -> Refit:
    """Return a `Refit` that raises `RefitsExhausted` once its runs have cost a few times as much as the fit so far."""
    fit_gradients = problem.count_calls()["gradient"]
    min_gradients = 0 if problem.route.descends_first else _MIN_CHEAP_GRADIENTS
    ceiling = fit_gradients + max(_MAX_WORK_IN_FITS * fit_gradients, min_gradients)

    def limited_refit(starts: np.ndarray, index: int, value: float) -> tuple[np.ndarray, float]:
        if problem.count_calls()["gradient"] >= ceiling:
            raise RefitsExhausted
        return refit(starts, index, value)

    return limited_refit


def two_sided_quantile(level: float, degrees_of_freedom: int | None) -> float:
    """Return the half-width, in standard errors, of a two-sided confidence interval at this `level`.

    It is the quantile of Student's distribution with `degrees_of_freedom` degrees of freedom, or for None of the normal
    one.
    """
    from scipy import special

    check_positive("level", level)
    check_fraction("level", level)
    probability = (1 + level) / 2
    if degrees_of_freedom is None:
        return float(special.ndtri(probability))
    return float(special.stdtrit(degrees_of_freedom, probability))


def confidence_interval(
    problem: HostProblem,
    uncertainty: Uncertainty,
    i: int,
    quantile: float,
    default_rise: float,
    method: str,
    refit: Refit | None = None,
) -> tuple[float, float]:
    """Return the confidence interval of parameter `i`, which reaches `quantile` standard errors to each side.

    For example, `quantile` is 1.96 for a 95% interval. The `method` "normal" uses the standard error itself. The method
    "profile" minimizes over the other parameters, and finds the two points where the objective has increased by
    quantile² · Δ.

    Δ is the increase at a distance of one standard error, such as ½ for a negative log-likelihood. It is
    `uncertainty.rise[i]`, or `default_rise` for a parameter that has no finite standard error.
    """
    # These are the fitted parameters.
    x = uncertainty.values
    standard_error = uncertainty.standard_errors[i]
    if method == "normal":
        return x[i] - quantile * standard_error, x[i] + quantile * standard_error

    if standard_error <= _MIN_RELATIVE_ERROR * abs(x[i]) or problem.lower[i] == problem.upper[i]:
        return x[i], x[i]

    assert uncertainty.rise is not None
    has_usable_error = np.isfinite(standard_error) and standard_error > 0
    delta = uncertainty.rise[i] if has_usable_error else default_rise
    target_increase = quantile**2 * delta

    with (
        jax.enable_x64(problem.dtype == np.float64),
        full_precision(),
        np.errstate(all="ignore"),
        tolerating_trial_errors(),
    ):
        step = _first_profile_step(problem, uncertainty, i, quantile, target_increase)
        min_value = problem.objective.uncounted_value(x)
        refit = refit or functools.partial(refit_with_fixed_variable, problem)
        lower_end = find_profile_endpoint(
            refit, x, min_value, i, step=-step, rise=target_increase, bound=problem.lower[i]
        )
        upper_end = find_profile_endpoint(
            refit, x, min_value, i, step=step, rise=target_increase, bound=problem.upper[i]
        )
    return float(lower_end), float(upper_end)


def _first_profile_step(
    problem: HostProblem, uncertainty: Uncertainty, i: int, quantile: float, rise: float
) -> np.ndarray:
    """Guess the step from the minimum to the upper end of parameter `i`'s confidence interval.

    That end is `quantile` standard errors away, or where the objective has increased by `rise`.
    """
    x = uncertainty.values
    error = uncertainty.standard_errors[i]
    if np.isfinite(error):
        # The other parameters follow as their covariances with parameter `i` predict.
        finite_covariance = uncertainty.determined
        return quantile * np.nan_to_num(finite_covariance[i]) / error

    # The parameter is at a bound, or the data do not determine it. Then it moves alone.
    length = _estimate_profile_step(problem, x, i, rise)
    if length == 0:  # The derivatives suggest no length.
        parameter_size = abs(x[i]) if x[i] != 0 else 1
        length = _FALLBACK_RELATIVE_STEP * parameter_size
    step = np.zeros(len(x))
    step[i] = length
    return step


def _estimate_profile_step(problem: HostProblem, x: np.ndarray, i: int, rise: float) -> float:
    """Estimate the change of parameter `i` alone that raises the objective by `rise`. Return 0 if none is found."""
    objective = problem.objective
    unit_vector = np.eye(1, len(x), i)[0]
    max_step = _MAX_RELATIVE_STEP * max(abs(x[i]), 1)
    if isinstance(objective, Squares):
        step = np.sqrt(2 * rise) / np.linalg.norm(objective.function.jacobian(x) @ unit_vector)
        if problem.lower[i] < x[i] < problem.upper[i]:  # At the edge of its range, a parameter has no slope.
            step = np.fmin(step, max_step)
    else:
        curvature = unit_vector @ objective.products(x)(unit_vector)
        step_by_curvature = np.sqrt(2 * rise / curvature)
        step_by_gradient = rise / abs(objective.gradient(x)[i])
        step = np.fmin(np.fmin(step_by_gradient, step_by_curvature), max_step)
    return float(np.nan_to_num(step, posinf=0))


def add_intervals_at_bounds(problem: HostProblem, uncertainty: Uncertainty, refit: Refit) -> Uncertainty:
    """Add 68% profile intervals for the parameters of a likelihood that are at a bound, and have no standard error."""
    is_likelihood = problem.statistics is not None and problem.statistics.is_likelihood
    if isinstance(problem.objective, Squares) or not is_likelihood:
        return uncertainty
    is_at_bound = np.isnan(uncertainty.standard_errors) & (problem.lower < problem.upper)
    intervals = dict(uncertainty.intervals)
    unprofiled = uncertainty.unprofiled
    for i in np.flatnonzero(is_at_bound)[:MAX_PROFILED_PARAMETERS].tolist():
        try:
            intervals[uncertainty.names[i]] = confidence_interval(
                problem, uncertainty, i, quantile=1.0, default_rise=_LIKELIHOOD_RISE, method="profile", refit=refit
            )
        except RefitsExhausted:
            unprofiled += (uncertainty.names[i],)
    return dataclasses.replace(uncertainty, intervals=intervals, unprofiled=unprofiled)


@dataclasses.dataclass(frozen=True)
class Profiler:
    """Computes intervals after a run, on request. It holds the problem, and its objective `value` at the solution."""

    problem: HostProblem
    value: float
    edge: Edge | None = None

    def __call__(self, uncertainty: Uncertainty, i: int, level: float, method: str) -> tuple[float, float]:
        """Compute the confidence interval of parameter `i` at this `level`, by the method "profile" or "normal"."""
        self._check_data_unchanged(uncertainty.values)

        # Unless the errors of the data are known, their variance was estimated from the residuals.
        statistics = self.problem.statistics
        if statistics is None or statistics.is_likelihood or statistics.is_absolute:
            quantile = two_sided_quantile(level, None)
            variance = 1
        else:
            quantile = two_sided_quantile(level, uncertainty.freedom)
            variance = uncertainty.variance or 0
        refit = build_refit(self.problem, uncertainty.values, self.edge)
        return confidence_interval(self.problem, uncertainty, i, quantile, _LIKELIHOOD_RISE * variance, method, refit)

    def _check_data_unchanged(self, x: np.ndarray) -> None:
        """Raise an `InputError` if the objective at the solution `x` is no longer what it was in the run."""
        problem = self.problem
        with jax.enable_x64(problem.dtype == np.float64), full_precision():
            # The objective caches its last value, which a call at a nearby point clears.
            problem.objective.uncounted_value(problem.clip_to_bounds(x * (1 + 1e-6) + 1e-12))
            value = problem.objective.uncounted_value(x)
        is_unchanged = abs(value - self.value) <= problem.machine_epsilon**0.5 * abs(self.value)
        if not is_unchanged:
            raise InputError(
                "solution", got="one whose data have changed since the run", expected="unchanged data, or a new run"
            )
