"""The uncertainty of fitted parameters: covariance, standard errors, and intervals where these would mislead.

For `Residuals` the covariance is s² (JᵀJ)⁻¹, where s² is the variance of the residuals, or 1 if the errors of the data
are absolute. Under a robust loss it is Huber's sandwich estimate. For a negative log-likelihood it is H⁻¹. With
constraints, these inverses are taken along the active ones.

A standard error describes a parabola. Where the objective is none, one standard error away, the interval comes from the
profile instead, and ends where the value has risen as much as at one standard error of a parabola.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Literal, NamedTuple, cast

import numpy as np

from .._deprecated import serve_old_names
from .._engine.problem.active_set import ActiveSetModel
from .._engine.problem.factor import Factor
from .._engine.problem.functions import MAX_DENSE_VARIABLES
from .._engine.problem.matrices import dense, plus_diagonal, saddle_matrix, scaled, submatrix
from .._engine.problem.objectives import Squares
from ..core.errors import InputError, check_choice
from .identifiability import find_determined_combinations
from .profile import Refit, find_profile_endpoint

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

_NUM_AVERAGED_PAIRS = (
    16  # averaging residuals over so many pairs of points leaves 1/30 of the rounding errors' variance
)
_MAX_PERTURBATION = 1000  # in units of the last place; so many change every rounding

# The shifts of the diagonal let a singular sparse system be factorized. Its inverse then has entries above the limit.
_HESSIAN_SHIFT = 1e-15
_CONSTRAINT_SHIFT = -1e-12
_MAX_INVERSE_DIAGONAL = 1e13

_MIN_FLAT_COMPONENT = 1e-6  # a parameter with a smaller component in the flat directions is determined
_MAX_COUPLING = 0.03  # the most that inexact derivatives may add to that threshold


@dataclasses.dataclass(frozen=True, eq=False)
class Uncertainty:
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
        """Return the uncertainty of the parameters after each parameter is multiplied by its positive entry of `units`.

        The undetermined directions (`flat`) and the covariance orthogonal to them (`rest`) are scaled too. The standard
        errors are stored explicitly, because their squares may overflow or underflow. The profiler is dropped, because
        it works in the old units.
        """
        row_units = units[:, None]
        unit_of = dict(zip(self.names, units.tolist(), strict=True))
        with np.errstate(all="ignore"):
            intervals = {
                name: (lower * unit_of[name], upper * unit_of[name]) for name, (lower, upper) in self.intervals.items()
            }
            return dataclasses.replace(
                self,
                values=self.values * units,
                covariance=self.covariance * row_units * units,
                intervals=intervals,
                flat=None if self.flat is None else self.flat * units,
                rest=None if self.rest is None else self.rest * row_units * units,
                errors=self.standard_errors * units,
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
        """Return a line for each parameter: its value with its standard error, its interval, or why it has neither.

        A standard error of NaN means that the parameter is fixed or at a bound, and an infinite one that it is
        undetermined. `format_to_error(number, error)` formats a number to two significant digits of the error.
        """
        lines = []
        for name, value, error in zip(self.names, self.values, self.standard_errors, strict=True):
            if name in self.intervals:
                lower, upper = (format_to_error(end, abs(end - value)) for end in self.intervals[name])
                reason = "at a bound" if np.isnan(error) else "the objective is no parabola here"
                error_text = f"from {lower} to {upper}: {reason}"
            elif np.isnan(error):
                error_text = "held"
            elif np.isinf(error):
                error_text = "not determined by the data"
            else:
                error_text = f"± {format_to_error(error, error)}"
            lines.append(f"{format_to_error(value, error)}  {error_text}")
        return lines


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


class _InverseCurvature(NamedTuple):
    """The pseudoinverse of a curvature matrix, and its directions of zero curvature as rows of `flat_directions`."""

    matrix: np.ndarray
    flat_directions: np.ndarray


def estimate_uncertainty(model: ActiveSetModel, refit: Refit) -> tuple[Uncertainty | None, tuple[str, ...]]:
    """Estimate the uncertainty of the parameters at a minimum. Return it, or None if it is unknown, with warnings.

    `model` is the quadratic model at the minimum, in the variables that no bound holds (`num_free`). `refit` minimizes
    with one parameter fixed, for the profile intervals of parameters whose standard errors would mislead.
    """
    problem = model.problem
    objective = problem.objective
    n = len(model.x)
    if problem.statistics is None or not model.is_finite:  # neither a fit nor a likelihood, or no derivatives
        return None, ()
    if n > _MAX_PARAMETERS:
        return None, (f"no standard errors: they are computed for at most {_MAX_PARAMETERS} parameters",)
    if not model.num_free:
        return Uncertainty(problem.names, model.x, np.full((n, n), np.nan), intervals={}, rise=np.full(n, np.nan)), ()

    # The covariance of a likelihood is its inverse Hessian. That of a least-squares fit also needs the residuals, and
    # uses JᵀJ unless its loss is robust.
    squares = objective if isinstance(objective, Squares) and not problem.statistics.is_likelihood else None
    inverse = invert_curvature(model, uses_gauss_newton=squares is not None and squares.loss is None)
    if inverse is None:
        return None, ("no standard errors: the data do not determine all parameters",)

    if squares is None:
        estimate = _expand_to_all_parameters(model, inverse, inverse.matrix)
    else:
        estimate = _least_squares_uncertainty(
            model, squares, inverse, has_absolute_errors=problem.statistics.is_absolute
        )
    if estimate is None:
        return None, ()

    # Only a small problem gets profile intervals. `flat` has the directions that the data do not determine, if any.
    if n <= MAX_DENSE_VARIABLES:
        estimate = dataclasses.replace(estimate, intervals=_profile_intervals(model, estimate, inverse.matrix, refit))
    if estimate.flat is None:
        return estimate, _rounding_warnings(model)
    return estimate, (_describe_undetermined(model, inverse),)


def _least_squares_uncertainty(
    model: ActiveSetModel, objective: Squares, inverse: _InverseCurvature, *, has_absolute_errors: bool
) -> Uncertainty | None:
    """Compute the covariance of a least-squares fit from its inverse curvature and its residuals.

    `model` is the quadratic model at the minimum. `has_absolute_errors` says that the errors of the data are known.

    Return None if the errors must be estimated from the residuals, but no degree of freedom is left.
    """
    has_notable_rounding_errors = bool(_rounding_warnings(model))
    residuals = _averaged_residuals(model) if has_notable_rounding_errors else objective.function.values(model.x)

    degrees_of_freedom = len(residuals) - _count_fitted_directions(model, inverse)
    if degrees_of_freedom < 1 and not has_absolute_errors:
        return None
    divisor = max(degrees_of_freedom, 1)
    variance = float(residuals @ residuals) / divisor

    if objective.loss is None:
        covariance = inverse.matrix * (1 if has_absolute_errors else variance)
    else:
        # A robust loss gets Huber's sandwich estimate. Row i of `scores` is the gradient of the loss of residual i.
        jacobian = submatrix(objective.function.jacobian(model.x), rows=None, columns=model.is_free)
        scores = scaled(jacobian, objective.forces(model.x))
        covariance = inverse.matrix @ (scores.T @ scores @ inverse.matrix) * (len(residuals) / divisor)

    estimate = _expand_to_all_parameters(model, inverse, covariance)
    return dataclasses.replace(estimate, freedom=degrees_of_freedom, variance=variance)


def _count_fitted_directions(model: ActiveSetModel, inverse: _InverseCurvature) -> int:
    """Count the directions of the parameters that the active constraints leave free and that the data determine."""
    has_tangent_basis = model.num_active and len(model.x) <= MAX_DENSE_VARIABLES
    tangent_dimension = model.tangent_basis.shape[1] if has_tangent_basis else model.num_free - model.num_active
    return tangent_dimension - len(inverse.flat_directions)


def _expand_to_all_parameters(
    model: ActiveSetModel, inverse: _InverseCurvature, free_covariance: np.ndarray
) -> Uncertainty:
    """Build the uncertainty of all parameters from the covariance of the free parameters.

    A parameter that is fixed or at a bound gets the variance NaN. A parameter that takes part in a direction of zero
    curvature gets an infinite variance.

    `model` is the quadratic model at the minimum. `inverse` holds the pseudoinverse of its curvature, and the
    directions of zero curvature.
    """
    n = len(model.x)
    free = np.flatnonzero(model.is_free)
    if model.num_free == n:
        covariance = free_covariance.copy()
    else:
        covariance = np.full((n, n), np.nan)
        covariance[np.ix_(free, free)] = free_covariance

    # At a distance σᵢ, the profile of a quadratic with the Hessian H has risen by σᵢ² / (2 (H⁻¹)ᵢᵢ).
    rise = np.full(n, np.nan)
    rise[free] = 0.5 * np.diagonal(free_covariance) / np.diagonal(inverse.matrix)

    undetermined = free[inverse.flat_directions.any(axis=0)]
    if not len(undetermined):
        return Uncertainty(model.problem.names, model.x, covariance, intervals={}, rise=rise)

    flat = np.zeros((len(inverse.flat_directions), n))
    flat[:, free] = inverse.flat_directions
    finite_covariance = covariance.copy()
    covariance[undetermined, undetermined] = np.inf  # only these diagonal entries
    return Uncertainty(
        model.problem.names, model.x, covariance, intervals={}, rise=rise, flat=flat, rest=finite_covariance
    )


def _describe_undetermined(model: ActiveSetModel, inverse: _InverseCurvature) -> str:
    """Write the warning that names the undetermined parameters, and the combinations of them that are determined."""
    is_undetermined = inverse.flat_directions.any(axis=0)
    indices = np.flatnonzero(model.is_free)[is_undetermined]
    names = [model.problem.names[i] for i in indices]
    message = f"the data do not determine {', '.join(names)}"

    determined = find_determined_combinations(names, model.x[indices], inverse.flat_directions[:, is_undetermined])
    if determined:
        message += f", only {' and '.join(determined)}"
    return message


def _cancellation_error(model: ActiveSetModel) -> float:
    """Estimate the norm of the rounding errors in the residuals that arise where large terms of the model cancel."""
    if model.gram_factor is None:
        return 0.0
    return model.problem.rounding * float(np.linalg.norm(model.gram_factor * model.x[model.is_free]))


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
    return np.mean([function.probe(model.problem.inside(model.x + step)) for step in (*steps, *-steps)], axis=0)


def _rounding_warnings(model: ActiveSetModel) -> tuple[str, ...]:
    """Return a warning if cancellation in a fit's model makes rounding errors a notable part of the residuals.

    `model` is the quadratic model at the minimum, whose value is half the squared norm of the residuals.

    The result is a tuple with one message, or an empty tuple.
    """
    residual_norm = np.sqrt(2 * abs(model.value))
    rounding_error = _cancellation_error(model)
    data_magnitude = getattr(model.problem.objective, "magnitude", 0)  # the norm of the targets

    # The errors must far exceed the rounding of the data itself, and be a notable fraction of residuals that are not
    # those of an exact fit.
    is_from_cancellation = 0 < _MIN_DATA_ROUNDINGS * model.problem.rounding * data_magnitude < rounding_error
    is_notable = rounding_error > _MIN_ROUNDING_FRACTION * residual_norm > _EXACT_FIT_FRACTION * data_magnitude
    if not (is_from_cancellation and is_notable):
        return ()

    fraction = min(rounding_error / residual_norm, 1)
    advice = "subtract an origin from inputs that are far from 0"
    return (f"rounding errors of the model are about {fraction:.0%} of the residuals: {advice}",)


def invert_curvature(model: ActiveSetModel, *, uses_gauss_newton: bool) -> _InverseCurvature | None:
    """Invert the curvature of a quadratic model in its free variables, along its active constraints.

    The curvature is the Gauss–Newton matrix JᵀJ if `uses_gauss_newton`, and otherwise the Hessian.

    Return the pseudoinverse with the directions of zero curvature, or None if a large problem has a singular matrix.
    """
    if len(model.x) > MAX_DENSE_VARIABLES:
        return _invert_by_factorization(model, uses_gauss_newton=uses_gauss_newton)

    # A small matrix is inverted from a factor R for which RᵀR equals the matrix.
    rounding_error = model.num_free * model.problem.rounding
    if uses_gauss_newton:
        assert model.gram_factor is not None
        return _invert_from_gram_factor(model, model.gram_factor, tolerance=rounding_error + 3 * model.jacobian_error)
    hessian_factor = _factor_hessian(model, rounding_error)

    # Finite differences may hide a small curvature c in one direction. That direction can then be coupled to the other
    # directions by up to √c.
    coupling = 0.0
    if model.problem.objective.function.is_approximate:
        coupling = min(model.eigenvalue_error**0.5, _MAX_COUPLING)
    return _invert_from_gram_factor(model, hessian_factor, tolerance=rounding_error, coupling=coupling)


def _factor_hessian(model: ActiveSetModel, rounding_error: float) -> np.ndarray:
    """Return a matrix R in the user's units for which RᵀR equals the model's Hessian along the active constraints.

    Eigenvalues count as 0 if they are within the relative `rounding_error` and the error of the Hessian.
    """
    # For the Jacobian A of the active constraints, adding AᵀA adds curvature only across the constraints.
    eigenvalues, eigenvectors = np.linalg.eigh(dense(model.hessian + model.jacobian.T @ model.jacobian))
    is_curved = eigenvalues > rounding_error * eigenvalues[-1] + model.eigenvalue_error

    # Undo the model's scaling of the variables, and its change of basis if it has one.
    factor = np.sqrt(np.where(is_curved, eigenvalues, 0))[:, None] * eigenvectors.T / model.scales
    if model.whitening_basis is None:
        return factor
    return factor @ np.linalg.inv(model.whitening_basis[model.is_free])


def _invert_by_factorization(model: ActiveSetModel, *, uses_gauss_newton: bool) -> _InverseCurvature | None:
    """Invert the curvature of a large problem along its active constraints, by factorizing its KKT matrix.

    `model` is the quadratic model, whose matrices are in the free variables divided by `model.scales`. The curvature is
    JᵀJ if `uses_gauss_newton`, and otherwise the Hessian. Return None if it is singular or not positive along the
    constraints.
    """
    if uses_gauss_newton:
        gauss_newton = cast(Squares, model.problem.objective).gauss_newton(model.x)
        curvature = model.scale_matrix(submatrix(gauss_newton, model.is_free, model.is_free))
    else:
        curvature = model.hessian

    # Tiny shifts of the diagonal let a singular matrix be factorized. It then shows by a huge inverse.
    shifts = np.repeat([_HESSIAN_SHIFT, _CONSTRAINT_SHIFT], [model.num_free, model.num_active])
    kkt_matrix = plus_diagonal(saddle_matrix(curvature, model.jacobian), shifts)
    factor = Factor(kkt_matrix, definite=not model.num_active)
    if not factor.has_inertia(model.num_active):  # at a minimum, one eigenvalue is negative for each constraint
        return None

    # The leading block of the inverse KKT matrix is the inverse curvature along the constraints.
    unit_columns = np.eye(model.num_free + model.num_active, model.num_free, order="F")
    leading_block = factor.solve(unit_columns)[: model.num_free]
    if np.max(np.diagonal(leading_block)) > _MAX_INVERSE_DIAGONAL:
        return None
    return _InverseCurvature(
        matrix=leading_block * model.scales * model.scales[:, None], flat_directions=np.zeros((0, model.num_free))
    )


def _invert_from_gram_factor(
    model: ActiveSetModel, gram_factor: np.ndarray, tolerance: float, coupling: float = 0.0
) -> _InverseCurvature:
    """Compute the pseudoinverse of RᵀR along the active constraints, from the SVD of R = `gram_factor`.

    Singular values below `tolerance` times the largest count as zero, and their directions are flat. A parameter is
    still determined if its component in these directions is below about `tolerance` + `coupling`.
    """
    tangents = model.tangent_basis if model.num_active else np.eye(model.num_free)
    _, singular_values, right_vectors = np.linalg.svd(
        (gram_factor * model.balanced_sizes) @ tangents, full_matrices=True
    )
    singular_values = np.concatenate([singular_values, np.zeros(len(right_vectors) - len(singular_values))])
    is_curved = singular_values > tolerance * np.max(singular_values, initial=0)

    directions = right_vectors @ tangents.T
    inverse_root = directions[is_curved].T / singular_values[is_curved] * model.balanced_sizes[:, None]
    flat_directions = directions[~is_curved]
    is_undetermined = np.linalg.norm(flat_directions, axis=0) > _MIN_FLAT_COMPONENT + tolerance + coupling
    return _InverseCurvature(
        matrix=inverse_root @ inverse_root.T,
        flat_directions=np.where(is_undetermined, flat_directions, 0) * model.balanced_sizes,
    )


def _profile_intervals(
    model: ActiveSetModel, estimate: Uncertainty, inverse: np.ndarray, refit: Refit
) -> dict[str, tuple[float, float]]:
    """Return 68% profile intervals, by name, for the parameters whose standard errors would mislead.

    A standard error misleads if the objective does not rise like a parabola over that distance.

    **Arguments:**
    - `model`: the quadratic model at the minimum.
    - `inverse`: the inverse curvature of the model's free variables.
    - `refit`: minimizes the objective with one parameter fixed.
    """
    assert estimate.rise is not None
    problem = model.problem
    errors = estimate.standard_errors
    noise = _objective_noise(model, estimate.freedom)
    min_lagrangian = model.lagrangian(model.x)

    intervals = {}
    for free_index, i in enumerate(np.flatnonzero(model.is_free).tolist()):
        rise = float(estimate.rise[i])  # A parabola would rise by this much at one standard error.
        has_usable_error = _MIN_RELATIVE_ERROR * abs(model.x[i]) < errors[i] < np.inf
        is_measurable = has_usable_error and rise > _MIN_RISE_TO_NOISE * noise
        if len(intervals) == MAX_PROFILED_PARAMETERS or not is_measurable:
            continue

        # Step by one standard error, while the other parameters follow as the quadratic model predicts.
        step = np.zeros(len(model.x))
        step[model.is_free] = errors[i] * inverse[free_index] / inverse[free_index, free_index]
        if not _rises_like_parabola(model, step, min_lagrangian, rise):
            lower_end = find_profile_endpoint(refit, model.x, model.value, i, -step, rise, problem.lower[i])
            upper_end = find_profile_endpoint(refit, model.x, model.value, i, step, rise, problem.upper[i])
            intervals[estimate.names[i]] = lower_end, upper_end
    return intervals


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
    noise = model.problem.objective.noise(model.x) + model.problem.rounding * abs(model.value)
    cancellation = _cancellation_error(model)
    typical_residual = np.sqrt(2 * abs(model.value) / ((degrees_of_freedom or 0) + model.num_free))
    return noise + cancellation * (cancellation + typical_residual)


serve_old_names(__name__)
