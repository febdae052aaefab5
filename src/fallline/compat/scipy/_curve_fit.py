"""`scipy.optimize.curve_fit` on the default solver."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike
from scipy.optimize import Bounds, OptimizeResult, OptimizeWarning

from ..._engine.problem.active_set import ActiveSetModel
from ..._engine.problem.matrices import dense
from ..._engine.problem.objectives import Loss, Squares
from ..._engine.problem.problem import HostProblem
from ..._engine.solved import Solved
from ...core.arrays.inputs import detached
from ...core.errors import InputError, check_choice
from ...core.objectives.fit_data import whitening_matrix
from ...core.objectives.residuals import Residuals
from ...core.results.status import Ending
from ...fitting._residual_checks import judge_fit_residuals
from ...solvers.covariance import invert_curvature
from ._errors import scipy_call_context
from ._squares import Tolerances
from .arguments import vector
from .fitting import METHODS, STATUS_BY_TERMINATION, as_loss, bound_vectors, build_problem, least_squares, solve_problem

__all__ = ["curve_fit"]

_MINPACK_OPTIONS = ("epsfcn", "factor", "diag", "col_deriv", "Dfun")  # `curve_fit` takes them, `least_squares` does not
_MIN_SIGMA = np.finfo(float).tiny  # the reciprocal of a smaller number overflows


class _CurveFitData(NamedTuple):
    """The data of `curve_fit`. `sigma` is None, one standard error, one for each point, or a covariance matrix."""

    x: Any  # an array, or any object that the model takes
    y: np.ndarray
    sigma: np.ndarray | None


def curve_fit(
    f: Callable[..., Any],
    xdata: Any,
    ydata: ArrayLike,
    p0: ArrayLike | None = None,
    sigma: ArrayLike | None = None,
    absolute_sigma: bool = False,
    check_finite: bool | None = None,
    bounds: Bounds | Sequence[ArrayLike] = (-np.inf, np.inf),
    method: str | None = None,
    jac: Callable[..., Any] | str | None = None,
    *,
    full_output: bool = False,
    nan_policy: str | None = None,
    **kwargs: Any,
) -> Any:
    """`scipy.optimize.curve_fit`, with a warning where its point is no minimum, or its residuals show a poor fit.

    **Arguments:** those of SciPy's function; further ones are those of `least_squares`, and `maxfev`. Masked points are
    left out. As in SciPy, the fit is local. `fallline.fit` also searches for a good start, and computes confidence
    bands and intervals.

    **Returns:** `(popt, pcov)`, or with `full_output` `(popt, pcov, infodict, mesg, ier)` as in SciPy. `infodict` also
    has the `certificate`, or None if `maxfev` has left no room for it.
    Parameters that the data do not determine have infinite variances.

    **Raises:** `InputError`, a `ValueError`, for arguments that cannot be used; `RuntimeError` after `maxfev` calls.

    **Example:**

    ```pycon
    >>> import numpy as np
    >>> from fallline.compat.scipy import curve_fit
    >>> x = np.arange(5.0)
    >>> popt, pcov = curve_fit(lambda x, a, k: a * np.exp(-k * x), x, [3.0, 1.4, 0.6, 0.3, 0.1])
    >>> print(popt.round(2), np.sqrt(np.diag(pcov)).round(2))
    [3.01 0.78] [0.03 0.02]
    ```
    """
    if "args" in kwargs:
        raise InputError(
            "args", got=kwargs["args"], expected="none: give them to the function by a closure or functools.partial"
        )
    check_choice("method", method or "lm", METHODS)

    # `maxfev` and `Dfun` are MINPACK's names for the limit and the Jacobian.
    max_nfev = kwargs.pop("maxfev", None) or kwargs.pop("max_nfev", None)

    # Complete the remaining keyword arguments with the defaults of `least_squares`.
    solver_options = _least_squares_options(kwargs)
    start = _default_start(f, bounds) if p0 is None else vector("p0", np.ravel(p0))
    data = _prepare_data(xdata, ydata, sigma, check_finite, nan_policy)
    model = _WeightedModel(f, jac or kwargs.get("Dfun"), data, is_transposed=bool(kwargs.get("col_deriv")))

    with scipy_call_context(f, jac) as failures:
        loss = as_loss(solver_options["loss"], solver_options["f_scale"])
        problem = model.build_problem(start, bounds, loss, solver_options["jac_sparsity"])
        point_count = len(problem.objective.function.values(problem.template))

        # SciPy would use MINPACK here, whose errors and extra outputs are reproduced.
        imitates_minpack = method in (None, "lm") and not problem.is_bounded
        if imitates_minpack and point_count < len(start):
            raise TypeError(
                f"The number of func parameters={len(start)} must not exceed the number of data points={point_count}"
            )

        tolerances = Tolerances(solver_options["ftol"], solver_options["xtol"], solver_options["gtol"])
        result, solved = solve_problem(problem, max_nfev, solver_options["callback"], method or "lm", tolerances)

        # The solver steps back from a trial point at which the user's function raises an exception. If the run has then
        # failed, raise that exception now.
        failures.raise_unless_avoided(has_succeeded=result.success)
        if result.status == STATUS_BY_TERMINATION[Ending.STEP_LIMIT]:
            raise RuntimeError(f"Optimal parameters not found: {result.message}")

        covariance = _covariance(problem, solved, point_count, absolute_sigma)
        messages = _fit_warnings(f, data, result, absolute_sigma, solver_options)

    if not np.isfinite(covariance).all():
        messages.append("Covariance of the parameters could not be estimated")
    for text in messages:
        warnings.warn(text, OptimizeWarning, stacklevel=2)
    if not full_output:
        return result.x, covariance

    certificate = None if result.nfev == max_nfev and solved.certificate is None else result.certificate
    information = {"nfev": result.nfev, "fvec": result.fun, "certificate": certificate}
    if imitates_minpack:
        information |= _minpack_fields(problem, result.x, point_count)
    return result.x, covariance, information, result.message, result.status


def _least_squares_options(kwargs: dict[str, Any]) -> dict[str, Any]:
    """Complete the further arguments of `curve_fit` by the defaults of `least_squares`. An unknown one raises."""
    known_options = {name: value for name, value in kwargs.items() if name not in _MINPACK_OPTIONS}
    options = inspect.signature(least_squares).bind_partial(**known_options)
    options.apply_defaults()
    return options.arguments


class _WeightedModel:
    """The residuals of a model `f(x, *parameters)` and their Jacobian, in units of the errors of the data.

    `jac` is the user's Jacobian, a name of differences, or None. With `is_transposed` it has a row for each parameter.
    """

    def __init__(self, f: Callable[..., Any], jac: Any, data: _CurveFitData, *, is_transposed: bool):
        self._f = f
        self._jac = jac
        self._data = data
        self._is_transposed = is_transposed
        self._whitener = whitening_matrix(data.sigma) if data.sigma is not None and data.sigma.ndim == 2 else None

    def build_problem(self, start: np.ndarray, bounds: object, loss: Loss | None, sparsity: object) -> HostProblem:
        """Build the default solver's problem with these initial parameters."""
        y = self._data.y
        data_norm = float(np.linalg.norm(self._weight_rows(np.ravel(y)))) if np.isfinite(y).all() else 0.0
        jacobian = self._jacobian if callable(self._jac) else self._jac or "2-point"
        return build_problem(self._residuals, start, jacobian, bounds, loss, sparsity, data_norm, start_name="p0")

    def _weight_rows(self, rows: np.ndarray) -> np.ndarray:
        """Divide each row by the standard error of its point, or whiten the rows by the covariance of the data."""
        if self._whitener is not None:
            return self._whitener @ rows
        if self._data.sigma is None:
            return rows
        return (rows.T / self._data.sigma).T

    def _residuals(self, parameters: np.ndarray) -> np.ndarray:
        return self._weight_rows(np.ravel(np.asarray(self._f(self._data.x, *parameters) - self._data.y)))

    def _jacobian(self, parameters: np.ndarray) -> np.ndarray:
        jacobian = np.asarray(self._jac(self._data.x, *parameters), float)
        return self._weight_rows(np.atleast_2d(jacobian.T if self._is_transposed else jacobian))


def _minpack_fields(problem: HostProblem, x: np.ndarray, point_count: int) -> dict[str, np.ndarray]:
    """Return the QR factorization of the Jacobian at `x` in MINPACK's fields, here without pivoting."""
    assert isinstance(problem.objective, Squares)
    triangle = problem.objective.augmented_r_factor(x)
    fjac = np.pad(triangle[:, :-1].T, ((0, 0), (0, point_count - len(x))))
    return {"fjac": fjac, "qtf": triangle[:, -1], "ipvt": np.arange(len(x))}


def _fit_warnings(
    f: Callable[..., Any], data: _CurveFitData, result: OptimizeResult, absolute_sigma: bool, options: dict[str, Any]
) -> list[str]:
    """Return the warnings about the result of a `curve_fit`.

    A failed fit gets one warning. A successful fit gets a warning for each sign of a poor fit in its residuals, by the
    same tests as in `fallline.fit`. `f` is the model, and `options` has the arguments of `least_squares`.
    """
    if not result.success:
        return [f"The parameters are not those of a minimum: {result.message}"]

    # The user's x may be any object. If it is no array, the points are numbered instead.
    x = data.x if hasattr(data.x, "dtype") else np.arange(data.y.size)
    is_absolute = bool(absolute_sigma) and data.sigma is not None

    # The tests need the name of a loss. If the user has given the loss as a function, assume the robust Cauchy loss.
    loss = options["loss"] if isinstance(options["loss"], str) else "cauchy"
    try:
        fit_problem = Residuals(
            f, x, data.y.ravel(), data.sigma, absolute_sigma=is_absolute, loss=loss, loss_scale=options["f_scale"]
        )
        judgment = judge_fit_residuals(fit_problem, num_parameters=len(result.x), predicted=None, residuals=result.fun)
    except ValueError:  # SciPy also takes data that `Residuals` refuses, such as a negative sigma
        return []
    return [f"Poor fit: {finding}. fallline.fit searches for a better start" for finding in judgment.warnings]


def _default_start(f: Callable[..., Any], bounds: object) -> np.ndarray:
    """Return SciPy's default initial point for the parameters of the model `f(x, *parameters)`.

    A parameter with two bounds starts at their midpoint. A parameter with one bound starts at the distance 1 from that
    bound, and a parameter without bounds starts at 1.
    """
    positional_kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    argument_count = sum(parameter.kind in positional_kinds for parameter in inspect.signature(f).parameters.values())
    parameter_count = argument_count - 1  # the first argument is x
    if parameter_count < 1:
        raise InputError("p0", got=None, expected="a start. Unable to determine number of fit parameters.")

    # Each parameter takes the first of these candidates that is finite.
    lower, upper = bound_vectors(bounds, parameter_count)
    with np.errstate(invalid="ignore"):
        candidates = np.array([(lower + upper) / 2, lower + 1, upper - 1, np.ones(parameter_count)])
    first_finite = np.argmax(np.isfinite(candidates), axis=0)
    return candidates[first_finite, np.arange(parameter_count)]


def _prepare_data(
    xdata: Any, ydata: Any, sigma: Any, check_finite: bool | None, nan_policy: str | None
) -> _CurveFitData:
    """Convert the data of `curve_fit` to arrays, and drop the missing points.

    The points run along the last axis. A point is missing if it is masked in `xdata`, `ydata` or `sigma`. With
    `nan_policy="omit"`, a point is also missing if its x or y is NaN. An `xdata` that is not an array stays unchanged.
    """
    _check_nan_policy(nan_policy)
    x_is_array = isinstance(xdata, list | tuple | np.ndarray) or getattr(xdata, "ndim", 0) == 1
    x: Any = np.asarray(xdata, float) if x_is_array else xdata
    y = np.asarray(ydata, complex if np.iscomplexobj(ydata) else float)
    if not y.size:
        raise InputError("ydata", got="no numbers", expected="some: `ydata` must not be empty!")
    sigma_array = _as_sigma(sigma, y.size)

    # As in SciPy, finiteness is checked by default only if there is no policy for NaN.
    if check_finite is None:
        check_finite = nan_policy is None

    is_missing = np.zeros(y.shape[-1:], bool)
    is_missing = is_missing | _find_missing("ydata", ydata, y, check_finite, nan_policy)
    if x_is_array:
        is_missing = is_missing | _find_missing("xdata", xdata, x, check_finite, nan_policy)
    if np.ma.isMaskedArray(sigma) and sigma.shape == is_missing.shape:
        is_missing = is_missing | np.ma.getmaskarray(sigma)

    if is_missing.any():
        is_present = ~is_missing
        x = x[..., is_present]
        y = y[..., is_present]
        sigma_array = _select_points_of_sigma(sigma_array, is_present)

    # A `sigma` with two axes is a covariance matrix, and any other holds standard errors.
    if sigma_array is not None and sigma_array.ndim < 2:
        _check_standard_errors(sigma_array, is_missing)
    return _CurveFitData(x=x, y=y, sigma=sigma_array)


def _select_points_of_sigma(sigma: np.ndarray | None, is_present: np.ndarray) -> np.ndarray | None:
    """Restrict standard errors or a covariance matrix to the points that are present. A scalar stays unchanged."""
    if sigma is None or sigma.ndim == 0:
        return sigma
    if sigma.ndim == 1:
        return sigma[is_present]
    return sigma[np.ix_(is_present, is_present)]


def _check_nan_policy(nan_policy: str | None) -> None:
    """Raise an `InputError` for an unknown policy. It includes SciPy's sentences, which programs match."""
    if nan_policy in (None, "raise", "omit"):
        return
    expected = "another: nan_policy must be one of {None, 'raise', 'omit'}. "
    if nan_policy == "propagate":
        expected += "`nan_policy='propagate'` is not supported by this function."
    raise InputError("nan_policy", got=repr(nan_policy), expected=expected)


def _as_sigma(sigma: ArrayLike | None, point_count: int) -> np.ndarray | None:
    """Convert `sigma` to a scalar, a vector or a covariance matrix for so many points."""
    if sigma is None:
        return None
    errors = np.asarray(detached(sigma), float)
    if errors.size == 1:
        return errors.reshape(())
    if errors.shape not in ((point_count,), (point_count, point_count)):
        expected = f"one number, {point_count} of them, or their covariance matrix"
        raise InputError("sigma", got=f"shape {errors.shape}", expected=expected)
    return errors


def _find_missing(
    argument: str, original: ArrayLike, array: np.ndarray, check_finite: bool, nan_policy: str | None
) -> np.ndarray:
    """Flag the data points that have a masked entry, or a NaN that is to be omitted.

    **Arguments:**
    - `argument`: the name of the data in error messages.
    - `original`: the user's data, which may be a masked array.
    - `array`: the same data as a plain array, with the points along the last axis.

    Return a flag for each point. If no point is missing, return a scalar False, which broadcasts to any shape.

    **Raises:** `InputError` for a remaining entry that `check_finite` or `nan_policy` forbids.
    """
    is_missing = np.ma.getmaskarray(original) if np.ma.isMaskedArray(original) else np.zeros(array.shape, bool)
    if nan_policy == "omit":
        is_missing = is_missing | np.isnan(array)
    elif nan_policy == "raise" and np.isnan(array[~is_missing]).any():
        raise InputError(argument, got="NaN", expected="numbers, or nan_policy='omit'. The input contains nan values")
    if check_finite and not np.isfinite(array[~is_missing]).all():
        raise InputError(argument, got="NaN or infinity", expected="finite numbers, or nan_policy='omit'")

    if not is_missing.any():
        return np.array(False)
    leading_axes = tuple(range(is_missing.ndim - 1))
    return np.asarray(is_missing.any(axis=leading_axes))


def _check_standard_errors(errors: np.ndarray, is_missing: np.ndarray) -> None:
    """Raise an `InputError` for a standard error of 0 or NaN. Its index counts the missing points too."""
    is_usable = np.abs(errors) >= _MIN_SIGMA
    if np.all(is_usable):
        return
    index = int(np.argmin(is_usable))
    got = f"{errors.flat[index]:g}"
    if errors.ndim == 1:
        original_index = np.flatnonzero(~is_missing)[index] if is_missing.any() else index
        got += f" at point {original_index}"
    raise InputError("sigma", got, expected="standard errors above 0")


def _covariance(problem: HostProblem, solver_run: Solved, point_count: int, absolute_sigma: bool) -> np.ndarray:
    """Estimate the covariance matrix of the parameters at the end of a least-squares run.

        covariance = s² (JᵀJ)⁻¹

    J is the Jacobian of the `point_count` residuals. s² is the estimated variance of the residuals, or 1 with
    `absolute_sigma`. Entries that the data do not determine are infinite.
    """
    parameter_count = len(problem.lower)
    with np.errstate(all="ignore"):
        # The run's last quadratic model has J only for the free parameters, those not held at a bound. SciPy also
        # reports a variance for a parameter at a bound. So if any is held, build a model that frees it.
        quadratic_model = solver_run.model
        if quadratic_model is None or not quadratic_model.is_free.all():
            may_hold_at_bounds = False
            quadratic_model = ActiveSetModel(problem, solver_run.run.x, may_be_held=may_hold_at_bounds)
        can_invert = quadratic_model.is_finite and quadratic_model.num_free > 0
        inverse = invert_curvature(quadratic_model, uses_gauss_newton=True) if can_invert else None

    degrees_of_freedom = point_count - quadratic_model.num_free
    is_variance_known = absolute_sigma or degrees_of_freedom > 0
    if inverse is None or not is_variance_known:
        return np.full((parameter_count, parameter_count), np.inf)

    # The run's value is half the sum of squares.
    variance = 1 if absolute_sigma else 2 * solver_run.run.value / degrees_of_freedom

    # Each row of `flat_directions` is a direction without curvature. A parameter is undetermined if it has a nonzero
    # entry in any of them.
    is_undetermined = np.any(inverse.flat_directions, axis=0)
    involves_undetermined = np.logical_or.outer(is_undetermined, is_undetermined)
    free_covariance = np.where(involves_undetermined, np.inf, dense(inverse.matrix) * variance)

    # A parameter with equal lower and upper bounds is never free, and keeps the variance 0.
    covariance = np.zeros((parameter_count, parameter_count))
    covariance[np.ix_(quadratic_model.is_free, quadratic_model.is_free)] = free_covariance
    return covariance
