"""The uncertainty of fitted parameters: covariance, standard errors, and intervals where these would mislead.

For `Residuals` the covariance is s² (JᵀJ)⁻¹, where s² is the variance of the residuals, or 1 if the errors of the data
are absolute. Under a robust loss it is Huber's sandwich estimate. For a negative log-likelihood it is H⁻¹. With
constraints, these inverses are taken along the active ones.

A standard error describes a parabola. Where the objective is none, one standard error away, the interval comes from the
profile instead, and ends where the value has risen as much as at one standard error of a parabola.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Literal

import numpy as np

from .._engine.problem.active_set import ActiveSetModel
from .._engine.problem.functions import MAX_DENSE_VARIABLES
from .._engine.problem.matrices import scaled, submatrix
from .._engine.problem.objectives import Squares
from ..core.errors import InputError, check_choice
from ..core.results._outcome import Outcome
from ._inverse_curvature import InverseCurvature, invert_curvature
from .identifiability import find_determined_combinations
from .profile import Refit, RefitsExhausted, find_profile_endpoint

__all__ = ["MAX_PROFILED_PARAMETERS", "Uncertainty", "estimate_uncertainty", "format_to_error", "invert_curvature"]

_MAX_PARAMETERS = 5000  # their covariance matrix takes 200 MB

MAX_PROFILED_PARAMETERS = 12  # up to so many parameters get an interval from the profile
_PARABOLA_TOLERANCE = 0.2  # the relative difference allowed between the rise at one standard error and a parabola's
_MIN_RISE_TO_NOISE = 100  # a smaller rise cannot be compared with a parabola's
_MIN_RELATIVE_ERROR = 1e-12  # a step of a smaller standard error is lost in rounding

# Rounding errors of the model get a warning if they exceed so many roundings of the data, and this fraction of the
# residuals. If that part of the residuals is below the last fraction of the data, the fit is exact and gets none.
_MIN_DATA_ROUNDINGS = 1e3
_MIN_ROUNDING_FRACTION = 0.03
_EXACT_FIT_FRACTION = 1e-9

# averaging residuals over so many pairs of points leaves 1/30 of the rounding errors' variance
_NUM_AVERAGED_PAIRS = 16
_MAX_PERTURBATION = 1000  # in units of the last place; so many change every rounding


@dataclasses.dataclass(frozen=True, eq=False)
class Uncertainty(Outcome):
    """The uncertainty of fitted parameters.

    **Fields:**
    - `names`, `values`: one for each real coordinate.
    - `covariance`: of shape `(n, n)`, with infinite variances where the data do not determine a parameter, and NaN for
      parameters that are fixed or at a bound.
    - `intervals`: by name, 68% intervals from the profile for parameters whose standard error would mislead.
    - `freedom`: the number of data minus that of parameters. None for a likelihood.
    - `variance`: s², the reduced χ². None for a likelihood.
    - `rise`: how much the objective rises at one standard error of each parameter, with the others fitted again.
    - `flat`: the directions that the data do not determine, as rows, if there are any.
    - `rest`: in that case, the covariance orthogonal to these directions.
    - `errors`: the standard errors, if they are stored because their squares may be out of range.
    - `unprofiled`: the parameters that are missing from `intervals` because their profiles would have taken far longer
      than the fit. `interval` computes them.
    """

    names: tuple[str, ...]
    values: np.ndarray
    covariance: np.ndarray
    intervals: dict[str, tuple[float, float]]
    freedom: int | None = None
    variance: float | None = None
    rise: np.ndarray | None = None
    flat: np.ndarray | None = None
    rest: np.ndarray | None = None
    errors: np.ndarray | None = None
    # It holds the problem with its compiled code, and so is neither pickled nor saved.
    profiler: Callable[[Uncertainty, int, float, str], tuple[float, float]] | None = dataclasses.field(
        default=None, repr=False
    )
    unprofiled: tuple[str, ...] = ()

    def __getstate__(self) -> dict[str, object]:
        return {**vars(self), "profiler": None}

    def interval(
        self, name: str | int, level: float = 0.95, *, method: Literal["profile", "normal"] = "profile"
    ) -> tuple[float, float]:
        """A confidence interval of the parameter with this name, or with this index among `names`.

        "profile" minimizes over the other parameters for each value of this one, as MINOS does, and is also valid at a
        bound and where the objective is no parabola. "normal" is the value ± a multiple of the standard error.
        """
        check_choice("method", method, ("profile", "normal"))
        count = len(self.names)
        is_index = isinstance(name, int | np.integer) and -count <= name < count
        name = self.names[int(name)] if is_index else str(name)
        check_choice("name", name, self.names)
        if self.profiler is None:
            got = "one that was loaded or unpickled, or that belongs to a Fit"
            raise InputError("solution", got, expected="the result of minimize itself; a Fit has its own interval")
        return self.profiler(self, self.names.index(name), level, method)

    def times(self, units: np.ndarray) -> Uncertainty:
        """Return the uncertainty of rescaled parameters, where parameter i is multiplied by `units[i]` > 0.

        The result cannot compute new profile intervals, because those would need the problem in the new units.
        """
        factors = units
        factor_by_name = dict(zip(self.names, factors.tolist(), strict=True))

        def scale_covariance(covariance: np.ndarray) -> np.ndarray:
            return covariance * factors[:, None] * factors

        undetermined_directions, determined_covariance = self.flat, self.rest
        with np.errstate(all="ignore"):
            intervals = {
                name: (lower * factor_by_name[name], upper * factor_by_name[name])
                for name, (lower, upper) in self.intervals.items()
            }
            return dataclasses.replace(
                self,
                values=self.values * factors,
                covariance=scale_covariance(self.covariance),
                intervals=intervals,
                flat=None if undetermined_directions is None else undetermined_directions * factors,
                rest=None if determined_covariance is None else scale_covariance(determined_covariance),
                # The standard errors are stored explicitly, because the scaled variances may overflow or underflow.
                errors=self.standard_errors * factors,
                profiler=None,
            )

    @property
    def determined(self) -> np.ndarray:
        """The covariance across the directions `flat`, which is finite for all parameters that were fitted."""
        return self.covariance if self.rest is None else self.rest

    @property
    def standard_errors(self) -> np.ndarray:
        """The square roots of the variances, shape `(n,)`."""
        return np.sqrt(np.diag(self.covariance)) if self.errors is None else self.errors

    @property
    def correlation(self) -> np.ndarray:
        """The covariance in units of the standard errors, shape `(n, n)`."""
        errors = self.standard_errors
        with np.errstate(all="ignore"):
            correlation = self.covariance / errors / errors[:, None]
            diagonal = errors / errors  # exactly 1, or NaN where the error is not finite and positive
            return np.where(np.eye(len(errors), dtype=bool), diagonal, correlation)

    def __str__(self) -> str:
        width = max(map(len, self.names))
        return "\n".join(f"  {name:{width}}  {text}" for name, text in zip(self.names, self.in_words(), strict=True))

    def in_words(self) -> list[str]:
        """Return a line of text for each parameter, with its value and its uncertainty, such as "1.234  ± 0.056"."""
        lines = []
        for name, value, error in zip(self.names, self.values, self.standard_errors, strict=True):
            lines.append(f"{format_to_error(value, error)}  {self._describe_error(name, value, error)}")
        return lines

    def _describe_error(self, name: str, value: float, error: float) -> str:
        """Describe the uncertainty of the parameter with this name, value and standard error."""
        is_fixed_or_at_bound = np.isnan(error)

        # A parameter has a profile interval if it is at a bound, or if the objective is far from quadratic in it.
        if name in self.intervals:
            # Each end is rounded to two significant digits of its distance from the value.
            lower, upper = (format_to_error(end, error=abs(end - value)) for end in self.intervals[name])
            reason = "at a bound" if is_fixed_or_at_bound else "the objective is no parabola here"
            return f"from {lower} to {upper}: {reason}"

        if is_fixed_or_at_bound:
            return "at a bound: use `interval`" if name in self.unprofiled else "held"
        if np.isinf(error):
            return "not determined by the data"
        two_digit_error = format_to_error(error, error)
        if name in self.unprofiled:
            return f"± {two_digit_error}, but the objective is no parabola here: use `interval`"
        return f"± {two_digit_error}"


def format_to_error(number: float, error: float) -> str:
    """Format a number down to the second significant digit of its error, or to six digits without a usable error."""
    if not (np.isfinite(number) and np.isfinite(error) and error > 0):
        return f"{number:.6g}"

    decimals = 1 - int(np.floor(np.log10(error)))  # the place of that digit after the decimal point
    magnitude = max(abs(number), error)
    is_short_without_exponent = 1e-4 <= magnitude < 1e7 and decimals <= 10
    if is_short_without_exponent:
        return f"{number:.{max(decimals, 0)}f}"

    exponent = int(np.floor(np.log10(magnitude)))
    mantissa_decimals = np.clip(exponent + decimals, 0, 9)
    return f"{number:.{mantissa_decimals}e}"


def estimate_uncertainty(model: ActiveSetModel, refit: Refit | None) -> tuple[Uncertainty | None, tuple[str, ...]]:
    """Estimate the uncertainty of the parameters at a minimum. Return it, or None if it is unknown, with warnings.

    `model` is the quadratic model at the minimum, in the parameters that are neither fixed nor at a bound. `refit`
    minimizes with one parameter fixed, for the profile intervals of parameters whose standard errors would mislead.
    With None there are no such intervals.
    """
    problem = model.problem

    objective, error_model = problem.objective, problem.statistics
    n = len(model.x)
    if error_model is None or not model.is_finite:  # neither a fit nor a likelihood, or no derivatives
        return None, ()
    if n > _MAX_PARAMETERS:
        return None, (f"no standard errors: they are computed for at most {_MAX_PARAMETERS} parameters",)
    if model.num_free == 0:
        return _uncertainty_without_free_parameters(model), ()

    is_plain_least_squares = isinstance(objective, Squares) and not error_model.is_likelihood and objective.loss is None
    inverse_curvature = invert_curvature(model, uses_gauss_newton=is_plain_least_squares)
    if inverse_curvature is None:
        cause = "the data do not determine" if problem.dtype == np.float64 else f"{problem.dtype} does not resolve"
        return None, (f"no standard errors: {cause} all parameters",)

    # A fit, whether plain or robust, may have to estimate the errors of its data from the residuals.
    if isinstance(objective, Squares) and not error_model.is_likelihood:
        uncertainty = _least_squares_uncertainty(
            model, objective, inverse_curvature, has_absolute_errors=error_model.is_absolute
        )
    else:
        # The covariance of a likelihood is its inverse Hessian itself.
        uncertainty = _expand_to_all_parameters(model, inverse_curvature, free_covariance=inverse_curvature.matrix)
    if uncertainty is None:
        return None, ()

    if refit is not None and n <= MAX_DENSE_VARIABLES:
        uncertainty = _add_profile_intervals(model, uncertainty, inverse_curvature.matrix, refit)

    has_undetermined_directions = uncertainty.flat is not None
    warnings = (
        (_describe_undetermined(model, inverse_curvature),)
        if has_undetermined_directions
        else _rounding_warnings(model)
    )
    return uncertainty, warnings


def _uncertainty_without_free_parameters(model: ActiveSetModel) -> Uncertainty:
    """Return the uncertainty if all parameters are fixed or at a bound. All of its numbers are NaN."""
    n = len(model.x)
    return Uncertainty(model.problem.names, model.x, np.full((n, n), np.nan), intervals={}, rise=np.full(n, np.nan))


def _least_squares_uncertainty(
    model: ActiveSetModel, objective: Squares, inverse: InverseCurvature, *, has_absolute_errors: bool
) -> Uncertainty | None:
    """Compute the covariance of a least-squares fit from its inverse curvature and its residuals.

    `model` is the quadratic model at the minimum. `has_absolute_errors` says that the errors of the data are known.

    Return None if the errors must be estimated from the residuals, but no degree of freedom is left.
    """
    # A solver ends where rounding errors happen to lower the residuals, which would understate their variance.
    # Averaging the residuals over nearby points removes most of those errors.
    residuals = _averaged_residuals(model) if _has_notable_cancellation(model) else objective.function.values(model.x)

    num_fitted_parameters = _count_fitted_directions(model, inverse)  # net of constraints and of redundancies
    degrees_of_freedom = len(residuals) - num_fitted_parameters
    if degrees_of_freedom < 1 and not has_absolute_errors:
        return None
    divisor = max(degrees_of_freedom, 1)
    variance = float(residuals @ residuals) / divisor

    has_robust_loss = objective.loss is not None
    if has_robust_loss:
        # This is Huber's sandwich estimate. Row i of `scores` is the gradient of the loss of residual i.
        jacobian = submatrix(objective.function.jacobian(model.x), rows=None, columns=model.is_free)
        loss_derivatives = objective.loss_derivatives(model.x)
        scores = scaled(jacobian, left=loss_derivatives)
        covariance = inverse.matrix @ (scores.T @ scores @ inverse.matrix) * (len(residuals) / divisor)
    else:
        covariance = inverse.matrix * (1 if has_absolute_errors else variance)

    uncertainty = _expand_to_all_parameters(model, inverse, covariance)
    return dataclasses.replace(uncertainty, freedom=degrees_of_freedom, variance=variance)


def _count_fitted_directions(model: ActiveSetModel, inverse: InverseCurvature) -> int:
    """Count the directions of the parameters that the active constraints leave free and that the data determine."""
    has_tangent_basis = model.num_active and len(model.x) <= MAX_DENSE_VARIABLES
    tangent_dimension = model.tangent_basis.shape[1] if has_tangent_basis else model.num_free - model.num_active
    return tangent_dimension - len(inverse.flat_directions)


def _expand_to_all_parameters(
    model: ActiveSetModel, inverse: InverseCurvature, free_covariance: np.ndarray
) -> Uncertainty:
    """Build the uncertainty of all parameters from the covariance of the free parameters.

    A parameter that is fixed or at a bound gets the variance NaN. A parameter that takes part in a direction of zero
    curvature gets an infinite variance.

    **Arguments:**
    - `model`: the quadratic model at the minimum, with the Hessian H.
    - `inverse`: has the pseudoinverse H⁻¹ as `matrix`, and the directions of zero curvature as `flat_directions`.
    - `free_covariance`: the covariance of the free parameters.
    """
    n = len(model.x)
    free = np.flatnonzero(model.is_free)
    if model.num_free == n:
        covariance = free_covariance.copy()
    else:
        covariance = np.full((n, n), np.nan)
        covariance[np.ix_(free, free)] = free_covariance

    # If parameter i moves by its standard error and the others are fitted again, the objective increases by ½ ·
    # varianceᵢ / (H⁻¹)ᵢᵢ. For a likelihood, whose covariance is H⁻¹, this is ½. Profile intervals need it later.
    variances = np.diagonal(free_covariance)
    inverse_hessian_diagonal = np.diagonal(inverse.matrix)
    objective_increase = np.full(n, np.nan)
    objective_increase[free] = 0.5 * variances / inverse_hessian_diagonal
    uncertainty = Uncertainty(model.problem.names, model.x, covariance, intervals={}, rise=objective_increase)

    # The entries of the flat directions have been set to exactly 0 for all parameters that are determined.
    undetermined_indices = free[inverse.flat_directions.any(axis=0)]
    if len(undetermined_indices) == 0:
        return uncertainty

    flat_directions = np.zeros((len(inverse.flat_directions), n))
    flat_directions[:, free] = inverse.flat_directions
    with_infinite_variances = covariance.copy()
    with_infinite_variances[undetermined_indices, undetermined_indices] = np.inf  # only these diagonal entries

    # Store the directions as `flat`. `rest` keeps the finite covariance, which is valid orthogonally to them.
    return dataclasses.replace(uncertainty, covariance=with_infinite_variances, flat=flat_directions, rest=covariance)


def _describe_undetermined(model: ActiveSetModel, inverse: InverseCurvature) -> str:
    """Write the warning that names the undetermined parameters, and the combinations of them that are determined."""
    is_undetermined = inverse.flat_directions.any(axis=0)
    indices = np.flatnonzero(model.is_free)[is_undetermined]
    names = [model.problem.names[i] for i in indices]
    if model.problem.dtype != np.float64:
        return (
            f"{model.problem.dtype} does not resolve {', '.join(names)}: start from float64 for their standard errors"
        )
    message = f"the data do not determine {', '.join(names)}"

    def change_at(values: np.ndarray) -> float:
        problem = model.problem
        x = model.x.copy()
        x[indices] = values
        is_allowed = np.all((problem.lower <= x) & (x <= problem.upper)) and problem.may_evaluate(x)
        return problem.objective.value(x) - model.value if is_allowed else np.nan

    flat_directions = inverse.flat_directions[:, is_undetermined]
    determined = find_determined_combinations(names, model.x[indices], flat_directions, change_at)
    if determined:
        message += f", only {' and '.join(determined)}"
    return message


def _cancellation_error(model: ActiveSetModel) -> float:
    """Estimate the norm of the rounding errors in the residuals that arise where large terms of the model cancel."""
    if model.gram_factor is None:
        return 0.0
    return model.problem.machine_epsilon * float(np.linalg.norm(model.gram_factor * model.x[model.is_free]))


def _averaged_residuals(model: ActiveSetModel) -> np.ndarray:
    """Average the residuals over pairs of points very near the minimum, which reduces their rounding errors.

    The solver ends where these errors happen to lower the sum of squares, which would understate the variance.
    """
    function = model.problem.objective.function
    last_place = np.spacing(model.x.astype(model.problem.dtype)) * model.is_free
    generator = np.random.default_rng(0)
    steps = last_place * generator.integers(
        -_MAX_PERTURBATION, _MAX_PERTURBATION + 1, (_NUM_AVERAGED_PAIRS, len(model.x))
    )
    return np.mean([function.probe(model.problem.clip_to_bounds(model.x + step)) for step in (*steps, *-steps)], axis=0)


def _rounding_warnings(model: ActiveSetModel) -> tuple[str, ...]:
    """Return a warning if cancellation in the fitted function makes rounding errors a notable part of the residuals.

    `model` is the quadratic model at the minimum. The result is a tuple with one message, or an empty tuple.
    """
    if not _has_notable_cancellation(model):
        return ()
    fraction = min(_cancellation_error(model) / _residual_norm(model), 1)
    advice = "subtract an origin from inputs that are far from 0"
    return (f"rounding errors of the model are about {fraction:.0%} of the residuals: {advice}",)


def _has_notable_cancellation(model: ActiveSetModel) -> bool:
    """Return whether cancellation in the fitted function makes rounding errors a notable part of the residuals."""
    cancellation_error = _cancellation_error(model)
    data_norm = model.problem.objective.magnitude  # It is 0 if the objective has no data.

    # The error must far exceed ε · ‖data‖, the rounding error of the data itself. The constant is that margin.
    data_rounding_limit = _MIN_DATA_ROUNDINGS * model.problem.machine_epsilon * data_norm
    is_from_cancellation = data_rounding_limit > 0 and cancellation_error > data_rounding_limit

    # The error must also exceed a fraction of the residuals. But if that part of the residuals is tiny compared with
    # the data, the fit is exact. Its residuals are then only rounding errors, which is no reason for concern.
    notable_part_of_residuals = _MIN_ROUNDING_FRACTION * _residual_norm(model)
    is_inexact_fit = notable_part_of_residuals > _EXACT_FIT_FRACTION * data_norm
    return bool(is_from_cancellation and is_inexact_fit and cancellation_error > notable_part_of_residuals)


def _residual_norm(model: ActiveSetModel) -> float:
    """Return ‖r‖ at the minimum of a least-squares fit, whose value is ½‖r‖²."""
    return np.sqrt(2 * abs(model.value))


def _add_profile_intervals(
    model: ActiveSetModel, uncertainty: Uncertainty, inverse_hessian: np.ndarray, refit: Refit
) -> Uncertainty:
    """Return the uncertainty with 68% profile intervals for the parameters whose standard errors would mislead.

    A standard error misleads if the objective does not rise like a parabola over that distance.

    **Arguments:**
    - `model`: the quadratic model at the minimum.
    - `inverse_hessian`: has rows and columns only for the parameters that are neither fixed nor at a bound.
    - `refit`: minimizes the objective with one parameter fixed.
    """
    # For each parameter, this is how much a parabola would rise at a distance of one standard error.
    expected_rises = uncertainty.rise
    assert expected_rises is not None
    errors = uncertainty.standard_errors
    noise = _objective_noise(model, degrees_of_freedom=uncertainty.freedom)

    # The test for a parabola steps along a straight line, which violates curved constraints. So it evaluates the
    # Lagrangian instead of the objective.
    lagrangian_at_minimum = model.lagrangian(model.x)

    # `i` indexes all parameters. `free_index` indexes only the free ones, as `inverse_hessian` does.
    intervals = {}
    unprofiled = []
    for free_index, i in enumerate(np.flatnonzero(model.is_free).tolist()):
        expected_rise = float(expected_rises[i])
        has_usable_error = _MIN_RELATIVE_ERROR * abs(model.x[i]) < errors[i] < np.inf

        # The rise must be far above the noise of the objective, or else its shape cannot be tested.
        is_measurable = has_usable_error and expected_rise > _MIN_RISE_TO_NOISE * noise
        if len(intervals) + len(unprofiled) == MAX_PROFILED_PARAMETERS or not is_measurable:
            continue

        # Parameter i moves by its standard error. In a quadratic model, parameter j then follows by (H⁻¹)ᵢⱼ / (H⁻¹)ᵢᵢ
        # times as much.
        step = np.zeros(len(model.x))
        step[model.is_free] = errors[i] * inverse_hessian[free_index] / inverse_hessian[free_index, free_index]
        if not _rises_like_parabola(model, step, lagrangian_at_minimum, expected_rise):
            find_end = functools.partial(
                find_profile_endpoint, refit, model.x, min_value=model.value, i=i, rise=expected_rise
            )
            try:
                lower_end = find_end(step=-step, bound=model.problem.lower[i])
                upper_end = find_end(step=step, bound=model.problem.upper[i])
                intervals[uncertainty.names[i]] = lower_end, upper_end
            except RefitsExhausted:
                unprofiled.append(uncertainty.names[i])
    return dataclasses.replace(uncertainty, intervals=intervals, unprofiled=tuple(unprofiled))


def _rises_like_parabola(model: ActiveSetModel, step: np.ndarray, min_lagrangian: float, expected_rise: float) -> bool:
    """Return whether the Lagrangian rises by about `expected_rise` at one `step` to each side of the minimum.

    A side that lies outside the bounds is not tested.
    """
    for x in (model.x - step, model.x + step):
        is_within_bounds = np.array_equal(x, np.clip(x, model.problem.lower, model.problem.upper))
        if is_within_bounds:
            ratio = (model.lagrangian(x) - min_lagrangian) / expected_rise
            is_as_expected = abs(ratio - 1) <= _PARABOLA_TOLERANCE
            if not is_as_expected:
                return False
    return True


def _objective_noise(model: ActiveSetModel, degrees_of_freedom: int | None) -> float:
    """Estimate the error of a value of the objective near the minimum: its noise, rounding, and cancellation."""
    noise = model.problem.objective.noise(model.x) + model.problem.machine_epsilon * abs(model.value)
    cancellation = _cancellation_error(model)
    typical_residual = np.sqrt(2 * abs(model.value) / ((degrees_of_freedom or 0) + model.num_free))
    return noise + cancellation * (cancellation + typical_residual)
