"""`Fit`, the result of `fit`: parameters by name, goodness of fit, bands, derived quantities and intervals."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import html
import math
from collections.abc import Callable, Hashable, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree
from numpy.typing import ArrayLike

from .._engine.problem.active_set import ActiveSetModel
from .._engine.problem.conversion import real_vector
from .._engine.problem.matrices import dense
from .._engine.problem.problem import HostProblem
from .._engine.solved import Solved
from .._engine.solver import DefaultSolver
from .._stored.bytecode import dump_with_code, load_with_code
from ..core.errors import InputError, check_choice
from ..core.results._outcome import escape_unprintable
from ..core.results._proof import Proof
from ..core.results.certificate import Certificate
from ..core.results.result import Quality, Result
from ..core.results.solution import Solution
from ..core.results.status import Status
from ..core.running._job import mark_if_stopped
from ..solvers._intervals import confidence_interval, two_sided_quantile
from ..solvers._results import build_solution
from ..solvers.covariance import Uncertainty, format_to_error, invert_curvature
from ._fitted_curve import Curve
from ._model_probe import ModelProbe, keep_values, probe_model
from ._task import Task
from .data_sets import Reader
from .model import as_function_of_parameters

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

__all__ = ["Band", "Curve", "Estimate", "Fit", "Search", "reduce_with_pickled_model"]

_MEDIAN_OF_CHI2 = 0.455  # the median square of a standard normal variable

# These limits keep printed results short.
_MAX_WARNINGS = 3
_MAX_PRINTED_PARAMETERS = 40
_MAX_HTML_PARAMETERS = 200
_MAX_LISTED_LABELS = 16


class Estimate(NamedTuple):
    """A quantity and its standard error: two numbers, or two arrays of one shape."""

    value: Any
    error: Any

    def __str__(self) -> str:
        if np.ndim(self.value):
            return f"{self.value} ± {self.error}"
        return f"{format_to_error(self.value, self.error)} ± {format_to_error(self.error, self.error)}"


class Band(NamedTuple):
    """The values of the model, and the lower and upper limits of an interval around each."""

    value: np.ndarray
    lower: np.ndarray
    upper: np.ndarray


class Search(NamedTuple):
    """A summary of the search for initial values.

    It `tried` so many starts, of which `reached` led to a fit as good as the result. `others` are other local minima.
    """

    tried: int = 1
    reached: int = 1
    others: Sequence[np.ndarray] = ()


_ONE_START = Search()


class Fit(Result):
    """The result of `fit`. `print` and a notebook show it.

    **Parameters:** `x` (or `params`) and `errors` by name; `names`, `values`, `covariance` and `correlation` in
    their order. A standard error is NaN for a parameter that is fixed or at a bound, and infinite where the data do not
    determine it.

    **Goodness of fit:** `chi2`, the sum of the squared weighted residuals (for counts the deviance); `reduced_chi2`,
    `r2`, `aic` and `bic`; the numbers of `points` that were used and `omitted`, and the degrees of `freedom`.
    `residuals` are the data minus the model, and `weighted_residuals` those whose squares add up to `chi2`.
    `loss_scale` is the scale of a robust loss. `origins` has the date that counts as 0, for each input of dates.

    **How it ended:** `success`, `status`, `warnings`, `certificate`; the `search` for initial values; the whole
    `solution`. `warnings` also say where the residuals show a poor fit.

    These numbers stay as they are if the model changes later, as one does that reads the variable of a loop. What needs
    new values of the model then raises an `InputError`.
    """

    _probe = ModelProbe()

    def __init__(
        self,
        solver: DefaultSolver,
        solved: Solved,
        search: Search = _ONE_START,
        *,
        curves: list[Curve],
        reader: Reader,
        units: float | np.ndarray = 1.0,
        build_problem: Callable[[], HostProblem] | None = None,
        task: Task | None = None,
    ):
        """Collect the result of a finished run `solved` of the default solver, and judge its residuals.

        **Arguments:**
        - `search`: a summary of the search for initial values.
        - `curves`: the data sets, each with its model.
        - `reader`, `task`: the converter of new inputs for `predict`, and the model and options of the call of `fit`.
        - `units`: the scales of the parameters. The solver's variables are the parameters divided by these scales.
        - `build_problem`: rebuilds the solver's problem after unpickling.
        """
        self._problem = solver.problem
        self._build_problem = build_problem
        self._reader = reader
        self._task = task
        self.curves = curves

        other_minima = [x * units for x in search.others]
        self.search = search._replace(others=other_minima)
        self.origins = reader.origins  # For each input of dates, this has the date that counts as day 0.

        solver_run = solved.run
        self.names = solver.problem.names
        self.values = solver_run.x * units  # These are the fitted parameters.
        self.value = solver_run.value  # This is the objective at the minimum.

        # The private attributes stay in the solver's scaled variables, and their names are part of the file format.
        solution_in_solver_units = mark_if_stopped(build_solution(solver, solved))
        self._x = solver_run.x
        self._units = units * np.ones(len(self._x))
        self._uncertainty_in_solver_units = solution_in_solver_units.uncertainty
        self._multipliers = solver_run.multipliers

        # The public attributes are in the user's units.
        self.solution = _rescale_solution(solution_in_solver_units, self._x, self._units)
        self.status: Status = self.solution.status
        self.certificate: Certificate | None = self.solution.certificate
        self.uncertainty: Uncertainty | None = self.solution.uncertainty
        self._record_statistics(solved)
        self.warnings: tuple[str, ...] = self._collect_warnings()
        if curves[0].model.formula is None:
            with contextlib.suppress(Exception):  # a function that runs only under `jit` can still be fitted
                self._keep_model_values()

    def _keep_model_values(self) -> None:
        """Evaluate the user's function now, since it may give other values later."""
        first = self.curves[0]
        self._probe = probe_model(first.model, self.values[first.parameter_indices], first.data, self._fitted[0])
        _ = self._fitted_at_used_points

    @functools.cached_property
    def _fitted(self) -> list[ArrayLike]:
        """The model's values at the inputs of each data set."""
        return [keep_values(each.model, self.values[each.parameter_indices], each.data.x) for each in self.curves]

    @functools.cached_property
    def _fitted_at_used_points(self) -> list[ArrayLike]:
        if not self.omitted:
            return self._fitted
        return [keep_values(each.model, self.values[each.parameter_indices], each.used_inputs) for each in self.curves]

    def _check_model(self) -> None:
        self._probe.check(self.curves[0].model)

    def _record_statistics(self, solved: Solved) -> None:
        """Set χ², the numbers of points and of degrees of freedom, and the judgment of each data set's residuals."""
        # The solver's residuals are (model − data) / sigma. The public ones have the opposite sign.
        residuals = self._problem.objective.function.values(self._x)
        point_count = len(residuals)
        self.weighted_residuals = -residuals
        self.chi2 = float(residuals @ residuals)
        self.points = point_count

        data_set_problems = [curve.problem for curve in self.curves]
        self.omitted = sum(problem.num_omitted for problem in data_set_problems)
        first_problem = data_set_problems[0]  # All data sets have the same loss.
        self.loss_scale = float(first_problem.loss_scale) if first_problem.is_robust else None

        # Absolute errors are taken as they are. Other errors are rescaled by the reduced χ².
        has_absolute_errors = first_problem.absolute_sigma or first_problem.loss == "poisson"
        self._is_absolute = has_absolute_errors

        # The degrees of freedom are the points minus the free parameters. If the error analysis has counted them, its
        # number is preferred, since it does not subtract parameters that the data leave undetermined.
        free_count = self._count_free_parameters(solved)
        analyzed_degrees_of_freedom = self.uncertainty.freedom if self.uncertainty else None
        self.freedom = analyzed_degrees_of_freedom or (point_count - free_count)
        self._judge_data_sets(residuals, free_count)

    def _count_free_parameters(self, solved: Solved) -> int:
        """Count the parameters that are not fixed, less one for each constraint that is active at the solution."""
        problem = self._problem
        free_count = int(np.count_nonzero(problem.lower < problem.upper))
        if problem.constraints is not None and solved.model:
            free_count -= solved.model.num_active
        return free_count

    def _judge_data_sets(self, residuals: np.ndarray, free_count: int) -> None:
        """Set `judgments` by testing each data set's residuals, with an equal share of the free parameters for each."""
        if len(self.curves) > 1:
            residuals_by_curve = [part.values(x) for part, x in self._problem.objective.function.parts_at(self._x)]
        else:
            residuals_by_curve = [residuals]
        free_per_curve = math.ceil(free_count / len(self.curves))
        self.judgments = [
            curve.judge_residuals(self.values, free_per_curve, curve_residuals)
            for curve, curve_residuals in zip(self.curves, residuals_by_curve, strict=True)
        ]

    def _collect_warnings(self) -> tuple[str, ...]:
        """Collect the warnings of the solver, of the model's signature, and of the tests of the residuals."""
        warnings = list(self.solution.warnings)

        # A Poisson fit fails if the model's mean runs against 0 at some point.
        if not self.success and any(curve.predicts_zero_counts(self.values) for curve in self.curves):
            warnings.append("the model reaches 0, below which counts have no likelihood: bound it by `lower`")
        warnings += self.curves[0].model.warnings
        if len(self.curves) == 1:
            return (*warnings, *self.judgments[0].warnings)

        pairs = zip(self.curves, self.judgments, strict=True)
        labeled = [f"{curve.label!r}: {warning}" for curve, judgment in pairs for warning in judgment.warnings]
        warnings += labeled[:_MAX_WARNINGS]
        if len(labeled) > _MAX_WARNINGS:
            warnings.append(f"and {len(labeled) - _MAX_WARNINGS} more warnings on other data sets")
        return tuple(warnings)

    @functools.cached_property
    def _problem(self) -> HostProblem:
        """The problem of the default solver, which is built again after unpickling."""
        assert self._build_problem is not None
        with jax.enable_x64(True):
            return self._build_problem()

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle everything but the problem, which holds compiled code."""
        return reduce_with_pickled_model(
            self, {name: value for name, value in vars(self).items() if name != "_problem"}
        )

    # ---- parameters --------------------------------------------------------------------------------

    @property
    def x(self) -> dict[str, float]:
        """The parameters by name."""
        return dict(zip(self.names, self.values.tolist(), strict=True))

    params = x

    @property
    def proof(self) -> Proof | None:
        """What `prove=True` has shown about χ²; under a robust loss, about the sum of the residuals' losses."""
        return self.solution.proof and self.solution.proof.times(2)

    @property
    def covariance(self) -> np.ndarray:
        """The covariance matrix of the parameters; NaN if the fit has not converged, or has no degree of freedom."""
        if self.uncertainty is None:
            return np.full((len(self.names), len(self.names)), np.nan)
        return self.uncertainty.covariance

    @property
    def correlation(self) -> np.ndarray:
        """The correlation matrix of the parameters; NaN where `covariance` is not finite."""
        return self.covariance if self.uncertainty is None else self.uncertainty.correlation

    @property
    def errors(self) -> dict[str, float]:
        """The standard errors by name."""
        errors = np.full(len(self.names), np.nan) if self.uncertainty is None else self.uncertainty.standard_errors
        return dict(zip(self.names, errors.tolist(), strict=True))

    # ---- goodness of fit ---------------------------------------------------------------------------

    @property
    def residuals(self) -> np.ndarray:
        """The data minus the model, NaN for omitted points; in a global fit, one data set after the other."""
        parts = [
            np.ma.filled(curve.data.y, np.nan) - np.asarray(fitted)
            for curve, fitted in zip(self.curves, self._fitted, strict=True)
        ]
        return parts[0] if len(parts) == 1 else np.concatenate(parts)

    @property
    def reduced_chi2(self) -> float:
        """χ² divided by the degrees of freedom."""
        return self.chi2 / self.freedom if self.freedom > 0 else np.nan

    def r2_at(self, values: np.ndarray) -> float:
        """Compute R² for other values of the parameters."""
        if not self._total_squares:
            return np.nan
        self._check_model()
        return 1 - sum(curve.sum_of_squares(values) for curve in self.curves) / self._total_squares

    @functools.cached_property
    def _total_squares(self) -> float:
        """The weighted sum of squares that the best constant for each data set leaves."""
        return sum(curve.sum_of_squares(None) for curve in self.curves)

    @functools.cached_property
    def r2(self) -> float:
        """R²: the fraction of the weighted sum of squares about each data set's mean that the model explains."""
        if not self._total_squares:
            return np.nan
        pairs = zip(self.curves, map(np.asarray, self._fitted_at_used_points), strict=True)
        return 1 - sum(curve.sum_of_squares(self.values, fitted) for curve, fitted in pairs) / self._total_squares

    @property
    def aic(self) -> float:
        """Akaike's criterion, up to a constant: χ² + 2k for absolute errors and counts, else n log(χ²/n) + 2k."""
        return self._deviance + 2 * (self.points - self.freedom)

    @property
    def bic(self) -> float:
        """The Bayesian criterion: as `aic`, with k log n for 2k."""
        return self._deviance + float(np.log(self.points)) * (self.points - self.freedom)

    @property
    def _deviance(self) -> float:
        """−2 log likelihood up to a constant, with the noise estimated unless the errors are absolute."""
        chi2 = max(2 * self.value, 1e-300)
        return chi2 if self._is_absolute else self.points * float(np.log(chi2 / self.points))

    @property
    def quality(self) -> Quality:
        """R², compared with that of a constant."""
        return Quality("R²", self.r2, 0.0, "a constant", higher_is_better=True)

    # ---- what follows from the parameters ----------------------------------------------------------

    def _interval_quantile(self, level: float) -> float:
        """Return how many standard errors an interval of this confidence level reaches to each side."""
        return two_sided_quantile(level, None if self._is_absolute else self.freedom)

    def _require_uncertainty(self) -> Uncertainty:
        """Return the uncertainty in the solver's variables, or raise an `InputError` that says why there is none."""
        if self._uncertainty_in_solver_units is None:
            cause = "no degree of freedom" if self.success else f"the status '{self.status.name}'"
            raise InputError(
                "fit", got=f"one without standard errors, since it has {cause}", expected="a converged fit with errors"
            )
        return self._uncertainty_in_solver_units

    @functools.cached_property
    def _uncertainty_ignoring_bounds(self) -> Uncertainty:
        """The uncertainty of the parameters, computed as if no bound were active, in the solver's variables.

        The ordinary uncertainty treats a parameter at a bound as fixed. That would make confidence bands too narrow,
        since the parameter is still uncertain on the allowed side.
        """
        uncertainty = self._require_uncertainty()
        problem = self._problem

        # The standard error is NaN for a fixed parameter, and for a parameter at a bound. So if every adjustable
        # parameter has a standard error, no bound is active, and there is nothing to correct.
        has_standard_error = ~np.isnan(uncertainty.standard_errors)
        is_adjustable = problem.lower < problem.upper
        if np.array_equal(has_standard_error, is_adjustable):
            return uncertainty

        self._check_model()

        # Invert the Gauss–Newton matrix JᵀJ again. With `may_be_held=False`, no parameter is held at its bound.
        with jax.enable_x64(True), np.errstate(all="ignore"):
            multipliers = self._multipliers
            if problem.constraints is not None and multipliers is None:
                constraint_count = len(problem.constraints.lower_limits)
                multipliers = np.zeros(constraint_count)
            active_set = ActiveSetModel(problem, self._x, multipliers, may_be_held=False)
            inverse = invert_curvature(active_set, uses_gauss_newton=True) if active_set.is_finite else None
        if inverse is None:  # The model has no derivative at the bound.
            return uncertainty

        # Embed the inverse among all parameters, with NaN for the fixed parameters.
        count = len(self._x)
        covariance = np.full((count, count), np.nan)
        covariance[np.ix_(active_set.is_free, active_set.is_free)] = dense(inverse.matrix) * self._noise_variance

        # Along a flat direction the objective does not change. Embed these directions among all parameters too.
        flat_directions = None
        if len(inverse.flat_directions):
            flat_directions = np.zeros((len(inverse.flat_directions), count))
            flat_directions[:, active_set.is_free] = inverse.flat_directions

        # The last two fields were derived from the old covariance, so they are cleared.
        return dataclasses.replace(uncertainty, covariance=covariance, flat=flat_directions, rest=None, errors=None)

    @property
    def _noise_variance(self) -> float:
        """The variance of the weighted residuals. Under a robust loss their median gives it, despite outliers."""
        if self._is_absolute:
            return 1.0
        if self.loss_scale is None:
            return self.reduced_chi2
        return float(np.median(self.weighted_residuals**2)) / _MEDIAN_OF_CHI2

    def _propagate_errors(self, function: Callable[[np.ndarray], ArrayLike], indices: np.ndarray) -> Estimate:
        """Evaluate a function of all parameters, and return its value with its standard error to first order.

        With the gradient g and the covariance C of the parameters that have these `indices`,

            variance = gᵀ C g.

        A complex value gets a complex error, whose parts are the errors of the real and the imaginary part.
        """
        uncertainty = self._uncertainty_ignoring_bounds  # A parameter at a bound is still uncertain on one side.
        parameter_errors = uncertainty.standard_errors
        is_uncertain = parameter_errors[indices] > 0  # This is False for a fixed parameter, whose error is NaN.
        uncertain_indices = indices[is_uncertain]
        with jax.enable_x64(True), np.errstate(all="ignore"):
            value = np.asarray(function(self.values))

            # Each derivative is a finite difference, whose step is a small part of the parameter's standard error.
            derivatives = [self._differentiate(function, i, parameter_errors[i]) for i in uncertain_indices.tolist()]
            gradients = np.array(derivatives).reshape(len(uncertain_indices), real_vector(value).size)
            variance = self._propagate_variance(uncertainty, uncertain_indices, gradients)

        error = np.sqrt(np.maximum(variance, 0))
        if np.iscomplexobj(value):
            real_part_errors, imaginary_part_errors = np.split(error, 2)
            error = real_part_errors + 1j * imaginary_part_errors

        # Indexing by () turns an array without axes into a scalar.
        return Estimate(value[()], error.reshape(value.shape)[()])

    @staticmethod
    def _propagate_variance(uncertainty: Uncertainty, indices: np.ndarray, gradients: np.ndarray) -> np.ndarray:
        """Compute gᵀ C g for each column g of `gradients`, where C is the covariance of the parameters `indices`.

        The variance is infinite if g has a component along a flat direction, which the data do not determine.
        """
        covariance = uncertainty.determined[np.ix_(indices, indices)]
        variance = np.sum(gradients * (covariance @ gradients), axis=0)
        if uncertainty.flat is not None:
            # A directional derivative counts as zero if its terms cancel to four digits.
            terms = uncertainty.flat[:, indices, None] * gradients
            changes_along_flat = np.abs(terms.sum(axis=1)) > 1e-4 * np.abs(terms).sum(axis=1)
            variance[changes_along_flat.any(axis=0)] = np.inf
        return variance

    def _differentiate(
        self, function: Callable[[np.ndarray], ArrayLike], index: int, error: float | np.ndarray
    ) -> np.ndarray:
        """Take the central difference of a function by one of the solver's variables, without leaving the bounds.

        The step is a small part of that variable's standard `error`, but is not lost in its rounding.
        """
        magnitude = abs(self._x[index])
        step = max(1e-4 * error, 1e-12 * magnitude) if error < np.inf else 1e-6 * (magnitude or 1)
        axis = np.eye(1, len(self._x), index)[0]
        forward = self._problem.clip_to_bounds(self._x + axis * step)
        backward = self._problem.clip_to_bounds(self._x + axis * -step)
        change = np.asarray(function(forward * self._units)) - np.asarray(function(backward * self._units))
        return real_vector(change) / (forward[index] - backward[index])

    def derived(self, quantity: str | Callable[..., ArrayLike]) -> Estimate:
        """Compute a quantity that follows from the parameters, with its standard error.

        **Arguments:** `quantity` — a formula such as `"log(2)/k"`, or a function that takes parameters by name.
        """
        return self._propagate_errors(
            as_function_of_parameters("quantity", quantity, self.names), np.arange(len(self.names))
        )

    def curve(self, group: Hashable = None) -> Curve:
        """Return the data set with the label `group`. A fit of one data set needs no label."""
        for curve in self.curves:
            if len(self.curves) == 1 or curve.label == group:
                return curve
        labels = ", ".join(repr(curve.label) for curve in self.curves[:_MAX_LISTED_LABELS])
        raise InputError("group", got=repr(group), expected=f"one of {labels}")

    def predict(
        self,
        x: PyTree = None,
        *,
        band: Literal["confidence", "prediction"] | None = None,
        level: float = 0.95,
        sigma: ArrayLike | None = None,
        group: Hashable = None,
        components: bool = False,
    ) -> Any:
        """Evaluate the fitted model. With a `band`, return a `Band` of the values and the limits of their intervals.

        **Arguments:**
        - `x`: inputs in the form of those of the fit; by default the fit's own.
        - `band`: "confidence" contains the true curve at each x with the probability `level`, "prediction" a new
          measurement. Both are of first order in the errors of the parameters.
        - `sigma`: the errors of new measurements, given as the fit's were; by default the fit's own, or at new x their
          median.
        - `group`: the label of the data set, in a global fit.
        - `components`: whether to return a dictionary with the result for each term of the model's sum, by its text.
        """
        curve = self.curve(group)
        if x is None and band is None and not components:
            pairs = zip(self.curves, self._fitted, strict=True)
            return next(np.array(fitted) for other, fitted in pairs if other is curve)[()]

        self._check_model()
        inputs = curve.data.x if x is None else self._reader(x)
        if not components:
            return self._predict_curve(curve, inputs, band, level, sigma, is_at_data=x is None)
        if band == "prediction":
            raise InputError(
                "band", got=repr(band), expected="'confidence' or None for components, which are not measured"
            )
        terms = curve.terms(self.values).items()
        return {
            text: self._predict_curve(term, inputs, band, level, sigma=None, is_at_data=False) for text, term in terms
        }

    def _predict_curve(
        self, curve: Curve, inputs: PyTree, band: str | None, level: float, sigma: ArrayLike | None, is_at_data: bool
    ) -> np.ndarray | Band:
        """Evaluate the fitted model of one data set, or one of its terms, at the `inputs`.

        With `band` set to "confidence" or "prediction", return a `Band` with the limits at the confidence `level`. A
        prediction band adds the noise of a new measurement, whose error is `sigma` or else that of the data.
        `is_at_data` says that the inputs are those of the fit.
        """
        if band is None:
            return curve.evaluate_at(self.values, inputs)[()]  # an array without axes becomes a scalar
        check_choice("band", band, ("confidence", "prediction"))

        value, error = self._propagate_errors(lambda p: curve.evaluate_at(p, inputs), curve.parameter_indices)
        if band == "prediction":
            noise = self._estimate_noise(curve, value, sigma, is_at_data)
            if np.iscomplexobj(error):
                error = np.hypot(error.real, noise) + 1j * np.hypot(error.imag, noise)
            else:
                error = np.hypot(error, noise)

        half_width = self._interval_quantile(level) * error
        lower = value - half_width
        if curve.problem.loss == "poisson":  # counts are not negative
            lower = np.maximum(lower, 0)
        return Band(value, lower, upper=value + half_width)

    def _estimate_noise(self, curve: Curve, value: np.ndarray, sigma: ArrayLike | None, is_at_data: bool) -> np.ndarray:
        """Estimate the standard deviation of new measurements, for a prediction interval.

        **Arguments:**
        - `value`: the model's predictions for the new measurements.
        - `sigma`: their errors, or None to use the errors of the fitted data.
        - `is_at_data`: whether they are taken at the same inputs as the fitted data.
        """
        problem = curve.problem
        if problem.loss == "poisson":  # The variance of a count is its mean.
            return np.sqrt(np.maximum(value, 0))
        stated_errors = self._get_data_errors(curve, is_at_data) if sigma is None else sigma

        # Relative errors are known only up to a common factor, which the scatter of the residuals gives.
        scale = 1 if self._is_absolute else np.sqrt(self.reduced_chi2)
        return np.asarray(stated_errors) * scale

    def _get_data_errors(self, curve: Curve, is_per_point: bool) -> ArrayLike:
        """Return the stated errors of a data set: those of all points, or else their median. The default is 1."""
        sigma = curve.data.sigma
        if sigma is None:
            return 1.0
        is_covariance_matrix = curve.problem.whitener is not None  # Only correlated errors need whitening.
        errors = np.sqrt(np.diagonal(sigma)) if is_covariance_matrix else np.ma.filled(sigma, np.nan)
        return errors if is_per_point else np.nanmedian(errors)

    def interval(
        self, name: str, level: float = 0.95, *, method: Literal["profile", "normal"] = "profile"
    ) -> tuple[float, float]:
        """Compute a confidence interval of a parameter.

        "profile" fits the other parameters again for each value of this one, as MINOS does, and is also valid at a
        bound and where the objective is no parabola. "normal" is the value ± a multiple of the standard error.
        """
        check_choice("name", name, self.names)
        check_choice("method", method, ("profile", "normal"))
        index = self.names.index(name)
        if method == "profile":
            self._check_model()

        # The objective is χ²/2. It rises by this much at one standard error from its minimum.
        rise = 0.5 * (1 if self._is_absolute else self.reduced_chi2)
        limits = confidence_interval(
            self._problem, self._require_uncertainty(), index, self._interval_quantile(level), rise, method
        )
        low, high = np.multiply(limits, self._units[index]).tolist()
        return low, high

    # ---- tables and pictures -----------------------------------------------------------------------

    def to_frame(self) -> pd.DataFrame:
        """Return a data frame with a row for each parameter: its value and its standard error."""
        import pandas as pd

        columns = {"value": self.values, "standard error": list(self.errors.values())}
        return pd.DataFrame(columns, pd.Index(self.names, name="parameter"))

    def plot(self, ax: Axes | None = None) -> Figure:
        """Draw the data, the curve, its 95% confidence band and the terms of a sum, and return the figure.

        They go into Matplotlib's axes `ax`, or into a new figure with the residuals below them.
        """
        from .plotting import plot_fit

        self._check_model()
        return plot_fit(self, self._reader, ax)

    def _describe_fit(self) -> list[str]:
        """Write the lines that describe the fit as a whole. The last one has χ² and the information criteria."""
        curve = self.curves[0]  # All data sets have the same model and loss.
        is_robust = self.loss_scale is not None  # Only a robust loss has a scale.
        omitted = f" ({self.omitted} omitted)" if self.omitted else ""
        heading = f"{curve.model.text}: {self.points} points{omitted}, {self.freedom} degrees of freedom"
        time_unit_lines = self._reader.describe_times()

        lines = [heading, *time_unit_lines]
        if is_robust:
            lines.append(f"{curve.problem.loss} loss of scale {self.loss_scale:.3g}")
        if self.certificate is not None:
            lines.append(f"{self.certificate.verdict}: {self.certificate.reason}")
        if self.proof is not None and self.proof.lower_bound > -np.inf:
            objective = "robust χ²" if is_robust else "χ²"
            lines.append(f"{objective}: {self.proof}")
        lines.append(f"χ² {self.chi2:.6g}, reduced χ² {self.reduced_chi2:.4g}, AIC {self.aic:.5g}, BIC {self.bic:.5g}")
        return lines

    def _describe_parameters(self) -> list[tuple[str, str]]:
        """Pair the name of each parameter with its value and standard error as text."""
        texts = [f"{value:.6g}" for value in self.values] if self.uncertainty is None else self.uncertainty.in_words()
        return list(zip(self.names, texts, strict=True))

    def __str__(self) -> str:
        *heading, statistics = self._describe_fit()
        parameters = self._describe_parameters()
        width = max(map(len, self.names))
        table = [f"  {name:{width}}  {text}" for name, text in parameters[:_MAX_PRINTED_PARAMETERS]]
        if len(parameters) > _MAX_PRINTED_PARAMETERS:
            table.append("  …")
        return self.summary(*map(escape_unprintable, (*heading, *table, statistics)))

    def __repr__(self) -> str:
        return str(self)

    def _repr_html_(self) -> str:
        """Show the fit in a notebook. The classes keep MathJax from reading the user's names as formulas."""
        lines = (*self._describe_fit(), *self.summary().splitlines())
        title, *paragraphs = (f"<p>{html.escape(line)}</p>" for line in lines)
        rows = "".join(
            f"<tr><th>{html.escape(name)}</th><td>{html.escape(text)}</td></tr>"
            for name, text in self._describe_parameters()[:_MAX_HTML_PARAMETERS]
        )
        return f'<div class="tex2jax_ignore mathjax_ignore">{title}<table>{rows}</table>{"".join(paragraphs)}</div>'


def _rescale_solution(solution: Solution, solver_x: np.ndarray, units: np.ndarray) -> Solution:
    """Convert a solution from the solver's variables `solver_x` to the parameters, which are these times `units`."""
    if np.all(units == 1):
        return solution
    x = solver_x * units
    uncertainty = solution.uncertainty and solution.uncertainty.times(units)
    certificate = solution.certificate and dataclasses.replace(solution.certificate, x=x)
    return dataclasses.replace(solution, x=x, x64=x, uncertainty=uncertainty, certificate=certificate)


def reduce_with_pickled_model(result: Result, state: dict[str, object]) -> tuple[object, ...]:
    """Return the value of `__reduce__` for a result whose model may be a lambda or a local function."""
    return _unpickled, (type(result), *dump_with_code(state))


def _unpickled(kind: type[Result], state: bytes, bytecode_version: bytes | None = None) -> Result:
    """Restore a pickled result. Pickles refer to this function by its name."""
    result = object.__new__(kind)
    vars(result).update(load_with_code(state, bytecode_version))
    return result
