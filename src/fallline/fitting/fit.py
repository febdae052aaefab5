"""`fit`: estimate the parameters of a model from data, with their standard errors.

It reads the arguments, and hands over to `single.py`, `many.py` or `shared.py`.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TypedDict, Unpack, overload

import jax
import numpy as np
from jaxtyping import PyTree
from numpy.typing import ArrayLike

from .._engine.problem.specification import full_precision
from .._engine.solver import DEFAULT_STEPS
from ..core.compilation.debugging import allows_nonfinite
from ..core.errors import InputError, check_choice, check_count, check_flag
from ..core.objectives.constraint_forms import list_named_constraints
from ..core.objectives.trial_errors import tolerating_trial_errors
from ..core.running._job import accepts_run_options, current_stop_reason, mark_if_stopped
from ..core.tracing._captured_precision import switching_to_64_bits
from ._data_set_groups import Grouped, Stack
from ._fits import Fits
from ._proving import proof_time_limit, prove_global_minimum
from ._shapes import find_voigt_width_names
from .data_sets import Columns, DataSet, group_by_labels, probe_output_shape, read_fit_arguments
from .formula import Formula
from .many import fit_many
from .model import Model, ParameterValues
from .result import Fit
from .shared import fit_shared
from .single import Task, fit_one

__all__ = ["fit"]

_Model = Callable[..., ArrayLike] | str | Formula
_Start = Mapping[str, ArrayLike | None] | Sequence[ArrayLike | None] | np.ndarray | None
_Labels = str | Collection[object]

_MIN_PROOF_SECONDS = 1e-3  # a proof needs a positive time limit, even if the fit has used up the call's


class _Options(TypedDict, total=False):
    """The keywords of `fit` that do not affect the type of its result."""

    data: Columns | None
    sigma: ArrayLike | None
    absolute_sigma: bool
    sigma_x: ArrayLike | None
    loss: str
    loss_scale: float | None
    nan_policy: str
    lower: ParameterValues
    upper: ParameterValues
    fixed: Mapping[str, float] | Collection[str]
    constraints: object
    local: bool
    prove: bool | float
    mesh: jax.sharding.Mesh | None
    steps: int
    progress: bool | str
    seconds: float | None


# A stack of rows in `y` gives `Fits` too, but no type tells it from one data set.
@overload
def fit(
    model: _Model,
    x: PyTree = None,
    y: ArrayLike | None = None,
    p0: _Start = None,
    *,
    by: None = None,
    **options: Unpack[_Options],
) -> Fit: ...
@overload
def fit(
    model: _Model,
    x: PyTree = None,
    y: ArrayLike | None = None,
    p0: _Start = None,
    *,
    by: _Labels,
    **options: Unpack[_Options],
) -> Fits: ...
@overload
def fit(
    model: _Model,
    x: PyTree = None,
    y: ArrayLike | None = None,
    p0: _Start = None,
    *,
    by: _Labels | None = None,
    shared: Collection[str],
    **options: Unpack[_Options],
) -> Fit: ...
@allows_nonfinite
@accepts_run_options
def fit(
    model: _Model,
    x: PyTree = None,
    y: ArrayLike | None = None,
    p0: _Start = None,
    *,
    data: Columns | None = None,
    sigma: ArrayLike | None = None,
    absolute_sigma: bool = False,
    sigma_x: ArrayLike | None = None,
    loss: str = "linear",
    loss_scale: float | None = None,
    nan_policy: str = "raise",
    lower: ParameterValues = None,
    upper: ParameterValues = None,
    fixed: Mapping[str, float] | Collection[str] = (),
    constraints: object = None,
    by: _Labels | None = None,
    shared: Collection[str] = (),
    local: bool = False,
    prove: bool | float = False,
    mesh: jax.sharding.Mesh | None = None,
    steps: int = DEFAULT_STEPS,
    progress: bool | str = "auto",
    seconds: float | None = None,
) -> Fit | Fits:
    """Fit a model to data in float64, and certify that the parameters are those of a minimum.

    **Arguments:**
    - `model`: a function `model(x, a, k)` written in NumPy or JAX, or a formula such as `"signal = a*exp(-k*time)"`.
    - `x`, `y`: the inputs and the measured values: arrays, lists, pandas objects, or names of columns of `data`.
      Several inputs are a tuple. Dates count as days since the earliest. If `y` has more axes than the model returns,
      each of its rows is fitted on its own.
    - `p0`: initial values by name, or in the order of the parameters. Missing ones are searched for, and so are all if
      the residuals show that the fit from the given ones is poor. For many fits an initial value may be an array with
      one number for each.
    - `data`: a data frame, or a dictionary of columns.
    - `sigma`, `absolute_sigma`, `sigma_x`, `loss`, `loss_scale`, `nan_policy`: as for `Residuals`: uncertainties of y
      or their covariance matrix, uncertainties of x, a robust loss or `"poisson"` for counts, and `"omit"` for missing
      values. By default `loss_scale` is estimated from the residuals, or is 1 for absolute errors.
    - `lower`, `upper`: bounds by name, in the order of the parameters, or one for all.
    - `fixed`: values by name of parameters that are not fitted, or the names of those that keep their initial value.
    - `constraints`: texts such as `"a + c = 1"` or `"k <= 2*a"`; functions of parameters by name that should be 0; or
      SciPy's constraints on the vector of parameters. One, or a list.
    - `by`: a label for each point, or the names of such columns: each group is fitted on its own.
    - `shared`: parameters that all groups have in common. The groups are then one global fit.
    - `local`: whether to stay at the minimum that `p0` leads to, even if the fit is poor.
    - `prove`: whether to go on to the lowest minimum between the bounds, and prove it as `global_minimize` does, within
      60 s; or another number of seconds. It needs finite bounds, one data set, and a formula or a model in JAX.
    - `mesh`: JAX's devices, over which many fits are distributed.
    - `steps`: the step limit; `progress`: a bar on stderr, by default in a terminal or a notebook.
    - `seconds`: a time limit, after which the best fit so far is returned with the status "budget".

    **Tests of the residuals:** a search starts, and a fit that stays poor gets a warning, where
    - the objective is above that of the best constant;
    - with `absolute_sigma` or counts, the reduced χ² is above 1.5, with a probability below 10⁻⁴;
    - the residuals are correlated, by von Neumann's ratio along each of up to three inputs; for up to 21 points and R²
      < 0.99, also by the Durbin–Watson test;
    - they have one sign, by the largest sum over a window, or oscillate, by the largest peak of the periodogram.

    The last two need 8 points, allow for noise that varies along the input, and ignore rounding and the order of
    replicates. White noise starts a search in about one fit of 200, and gets a warning in fewer than one of 1,000.

    **Returns:** a `Fit`; for several independent data sets `Fits`, in which each has its own status.

    **Raises:** `InputError` where an argument cannot be used.

    **Example:**

    ```pycon
    >>> import fallline as fl
    >>> time, signal = [0, 1, 2, 3, 4, 5], [3.02, 1.31, 0.63, 0.26, 0.13, 0.04]
    >>> result = fl.fit("a*exp(-k*x)", time, signal)
    >>> print(result.uncertainty)
      a  3.013  ± 0.024
      k  0.811  ± 0.013
    >>> print(result.certificate.verdict, result.derived("log(2)/k"))
    local minimum 0.855 ± 0.014
    ```
    """
    start_time = time.perf_counter()
    check_count("steps", steps, 0)
    check_flag("local", local)
    fixed = _read_names("fixed", fixed)
    shared = _read_names("shared", shared)
    if mesh is not None and not isinstance(mesh, jax.sharding.Mesh):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise InputError("mesh", got=type(mesh).__name__, expected="a jax.sharding.Mesh, or None")
    constraint_list = [constraint for _, constraint in list_named_constraints(constraints)]
    declared_names = _collect_declared_names([*fixed, *shared], (p0, lower, upper))

    with switching_to_64_bits(model), full_precision():
        function, all_data, reader = read_fit_arguments(model, x, y, p0, data, (sigma, sigma_x), by, declared_names)
        options = {"absolute_sigma": absolute_sigma, "loss": loss, "loss_scale": loss_scale, "nan_policy": nan_policy}
        all_data = dataclasses.replace(all_data, options=options)
        start, lower_bounds, upper_bounds = _read_start_and_bounds(function, p0, lower, upper, fixed)
        task = Task(function, start, lower_bounds, upper_bounds, constraint_list, steps, reader, is_local=local)
        proof_seconds = proof_time_limit(prove, task)
        for name in shared:
            check_choice("shared", name, function.names)

        if by is not None:
            labels, rows_by_group = group_by_labels(by, data, len(all_data.y))
            data_sets = Grouped(all_data, labels, rows_by_group)
        elif _is_stack_of_data_sets(task, all_data):
            data_sets = Stack(all_data)
        elif shared:
            raise InputError("shared", got=list(shared), expected="none without several data sets: give by= too")
        else:
            deadline = math.inf if seconds is None else start_time + seconds
            with tolerating_trial_errors():
                return _fit_and_prove(task, all_data, proof_seconds, deadline, progress)

        if proof_seconds is not None:
            raise InputError("prove", got=prove, expected="False for several data sets: prove the fit of each alone")
        _check_number_of_starts(task.start, len(data_sets))
        with tolerating_trial_errors():
            if shared:
                return _mark_if_stopped(fit_shared(task, data_sets, shared, progress))
            return fit_many(task, data_sets, mesh, progress)


def _fit_and_prove(
    task: Task, data: DataSet, proof_seconds: float | None, deadline: float, progress: bool | str
) -> Fit:
    """Fit a single data set. With `proof_seconds`, go on to prove the global minimum, at most until the `deadline`."""
    if task.start.ndim > 1:
        raise InputError("p0", got=f"starts of shape {task.start.shape[:-1]}", expected="one number for each parameter")
    result = fit_one(task, data, progress)
    if proof_seconds is None or current_stop_reason():
        return _mark_if_stopped(result)
    remaining_seconds = max(deadline - time.perf_counter(), _MIN_PROOF_SECONDS)
    return prove_global_minimum(result, task, min(proof_seconds, remaining_seconds), progress)


def _mark_if_stopped(result: Fit) -> Fit:
    """Record in the fit's status if a time limit or Ctrl-C has cut the search for a better fit short."""
    result.solution = mark_if_stopped(result.solution)
    result.status = result.solution.status
    return result


def _read_names(argument_name: str, value: object) -> Mapping[str, float] | list[str]:
    """Turn None, one name or several into a list of parameter names. A mapping from names stays as it is."""
    if value is None:
        return []
    if isinstance(value, str):
        return [value]
    if not isinstance(value, Collection) or not all(isinstance(name, str) for name in value):
        raise InputError(argument_name, got=repr(value), expected="names of parameters")
    return value if isinstance(value, Mapping) else list(value)


def _collect_declared_names(names: Sequence[str], arguments: Sequence[_Start | ParameterValues]) -> set[str]:
    """Return these names, and the keys of each argument that is a mapping. All of them are certainly parameters."""
    declared_names = set(names)
    for argument in arguments:
        if isinstance(argument, Mapping):
            declared_names.update(argument)
    return declared_names


def _check_number_of_starts(start: np.ndarray, num_data_sets: int) -> None:
    """Raise `InputError` unless the initial values are one vector, or one vector for each data set."""
    if start.ndim > 1 and start[..., 0].size != num_data_sets:
        raise InputError(
            "p0", got=f"starts of shape {start.shape[:-1]}", expected=f"one number, or {num_data_sets} of them"
        )


def _read_start_and_bounds(
    model: Model, p0: _Start, lower: ParameterValues, upper: ParameterValues, fixed: Collection[str]
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Convert the arguments of `fit` to vectors of initial values, lower bounds and upper bounds.

    An initial value is NaN if neither `p0` nor the model's signature has one. The initial values may have leading axes,
    with a row for each of several data sets. A fixed parameter gets equal bounds.
    """
    given_start = model.to_parameter_vector("p0", p0)
    default_start = model.to_parameter_vector("model", model.defaults)
    start = np.where(np.isnan(given_start), default_start, given_start)
    lower_bounds = model.to_parameter_vector("lower", lower, fill_value=-np.inf)
    upper_bounds = model.to_parameter_vector("upper", upper, fill_value=np.inf)

    if np.isinf(start).any():
        raise InputError("p0", got="other values", expected="one finite number each")
    if lower_bounds.ndim > 1 or upper_bounds.ndim > 1:
        raise InputError("lower and upper", got="other values", expected="one finite number each")

    _add_implied_bounds(model, lower_bounds)
    for name, low, high in zip(model.names, lower_bounds, upper_bounds, strict=True):
        if not low <= high:  # This also refuses NaN.
            raise InputError("upper", got=f"{name}={high:g}", expected=f"at least its lower bound, {low:g}")

    for name in fixed:
        check_choice("fixed", name, model.names)
        index = model.names.index(name)
        fixed_value = _read_fixed_value(model, name, fixed, start)
        lower_bounds[index] = fixed_value
        upper_bounds[index] = fixed_value
        start[..., index] = fixed_value
    return np.clip(start, lower_bounds, upper_bounds), lower_bounds, upper_bounds


def _add_implied_bounds(model: Model, lower_bounds: np.ndarray) -> None:
    """Raise the lower bound of each width of a `voigt` peak to 0, in place, since negative widths overflow."""
    width_names = find_voigt_width_names(model.formula.tree) if model.formula else set[str]()
    for index, name in enumerate(model.names):
        if name in width_names:
            lower_bounds[index] = max(lower_bounds[index], 0)


def _read_fixed_value(model: Model, name: str, fixed: Collection[str], start: np.ndarray) -> float:
    """Return the value at which a parameter is fixed: its entry if `fixed` is a mapping, or else its initial value."""
    vectors = model.to_parameter_vector("fixed", fixed) if isinstance(fixed, Mapping) else start
    values = vectors[..., model.names.index(name)]

    # The value must be the same for all data sets. A missing value is NaN, which fails this test too.
    if np.ptp(values) != 0:
        raise InputError("fixed", got=repr(name), expected=f"one value for it, such as fixed={{'{name}': 1.0}}")
    return float(np.max(values))


def _is_stack_of_data_sets(task: Task, data: DataSet) -> bool:
    """Return whether y has a row for each of several data sets, of which the model computes only one."""
    row_shape = data.y.shape[-1:]
    inputs_fit_one_row = all(np.shape(array)[-1:] in ((), row_shape) for array in jax.tree.leaves(data.x))
    if data.y.ndim < 2 or not inputs_fit_one_row:
        return False
    trial_parameters = np.nan_to_num(task.for_data_set(0).start, nan=1.0)
    return probe_output_shape(task.model, trial_parameters, data.x) == row_shape
