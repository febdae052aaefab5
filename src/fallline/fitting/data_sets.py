"""Convert the arguments of `fit` to a model and its data sets: columns by name, dates, groups."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Collection, Hashable, Mapping
from typing import TYPE_CHECKING, Any

import jax
import numpy as np
from jaxtyping import PyTree
from numpy.typing import ArrayLike

from ..core.arrays.inputs import as_numpy, detached
from ..core.errors import InputError, check_choice
from ..core.objectives.fit_data import as_days, as_numeric_array
from ..core.objectives.residuals import Residuals
from ._limited_calls import try_limited_call
from .equation import parse_equation
from .formula import Formula
from .model import Model, model_from_formula, model_from_function

if TYPE_CHECKING:
    import pandas as pd

__all__ = [
    "DataSet",
    "Reader",
    "differentiate_left_side",
    "group_by_labels",
    "probe_output_shape",
    "read_fit_arguments",
]

type Columns = Mapping[Any, Any] | pd.DataFrame | np.ndarray
"""A table: a dictionary of columns, a data frame, or a structured array."""


@dataclasses.dataclass(frozen=True)
class DataSet:
    """Inputs and measured values with their errors. `options` are the other arguments of `Residuals`."""

    x: PyTree
    y: Any
    sigma: Any = None
    sigma_x: Any = None
    options: Mapping[str, Any] = dataclasses.field(default_factory=dict)

    def build_residual_problem(self, model: Model) -> Residuals:
        """Build the least-squares problem of fitting a model to these data."""
        # Errors in x belong to an array, so a formula's one column is taken out of its dictionary.
        if self.sigma_x is not None and isinstance(self.x, dict) and len(self.x) == 1:
            ((name, x),) = self.x.items()
            model = dataclasses.replace(model, function=functools.partial(_of_one_column, model.function, name))
            return dataclasses.replace(self, x=x).build_residual_problem(model)

        options = dict(self.options)
        if options.get("loss_scale") is None:  # it is yet to be estimated
            options.pop("loss_scale", None)
        return Residuals(model, self.x, self.y, self.sigma, sigma_x=self.sigma_x, **options)

    def select_rows(self, rows: np.ndarray) -> DataSet:
        """Return the data set of the points with these indices."""
        count = len(self.y)

        def select(array: Any) -> Any:
            """Take the points along the first axis, or else the last, if that has an entry for each point."""
            if np.shape(array)[:1] == (count,):
                return array[rows]
            if np.shape(array)[-1:] == (count,):
                return array[..., rows]
            return array  # it is common to all points

        is_covariance_matrix = np.shape(self.sigma) == (count, count) and np.shape(self.y) != (count, count)
        sigma = self.sigma[np.ix_(rows, rows)] if is_covariance_matrix else select(self.sigma)
        return DataSet(jax.tree.map(select, self.x), self.y[rows], sigma, select(self.sigma_x), self.options)


def _of_one_column(function: Callable[..., np.ndarray], name: str, x: np.ndarray, *p: float) -> np.ndarray:
    """Call a model of a dictionary of columns with its only column. Pickled fits refer to this name."""
    return function({name: x}, *p)


def fill_masked(array: Any) -> np.ndarray:
    """Convert an array to floats, with NaN for its masked entries."""
    return np.ma.filled(array * 1.0, np.nan)


@dataclasses.dataclass
class Reader:
    """Converts the user's inputs for the model, later ones like the first: dates count from the same `origins`."""

    columns: tuple[str, ...] = ()  # those that the model takes
    by_name: bool = False  # whether it takes them as a dictionary, as a formula does, or else in their order
    is_table: bool = False  # whether a function takes a data frame's columns by name
    labels: tuple[str, str] = ("x", "y")  # the names of x and y in plots and messages
    origins: dict[str, np.datetime64] = dataclasses.field(default_factory=dict)  # the day 0 of each input of dates
    durations: tuple[str, ...] = ()  # the names of the data that were durations, and now count days
    y_origin: str = ""  # the day 0 of the measured values, if they were dates

    def describe_times(self) -> list[str]:
        """Write a line with the unit of each column of dates or durations."""
        origins = dict(self.origins)
        if self.y_origin:
            origins[self.labels[1]] = np.datetime64(self.y_origin)
        lines = [f"{name} counts days since {np.datetime_as_string(day, 'auto')}" for name, day in origins.items()]
        lines += [f"{name} counts days; divide it by np.timedelta64(1, 's') for seconds" for name in self.durations]
        return lines

    def __call__(self, x: PyTree) -> PyTree:
        """Convert a table, a dictionary, a tuple of arrays or a single array to the inputs that the model takes."""
        if self.columns:
            return self._read_columns(x)
        if isinstance(x, Mapping) or (hasattr(x, "columns") and self.is_table):
            return {key: self._read_array(str(key), x[key]) for key in _index_columns(x).values()}
        if isinstance(x, tuple) and x and np.ndim(x[0]):
            return tuple(self._read_array(f"x[{i}]", array) for i, array in enumerate(x))
        return self._read_array("x", x)

    def _read_columns(self, x: PyTree) -> PyTree:
        """Take the model's columns from a table, or from one array for each, and arrange them as the model expects."""
        if _is_table(x):
            columns = [_look_up_column("x", name, x) for name in self.columns]
        elif len(self.columns) == 1:
            columns = [x]
        else:
            columns = list(x)

        arrays = [self._read_array(name, column) for name, column in zip(self.columns, columns, strict=True)]
        if self.by_name:
            return dict(zip(self.columns, arrays, strict=True))
        return arrays[0] if len(arrays) == 1 else tuple(arrays)

    def _read_array(self, name: str, value: Any) -> np.ndarray:
        """Convert the input called `name` to an array of float64. Dates and durations become days.

        Integers and booleans keep their type, since the model may use them as indices.
        """
        try:
            days_and_origin = as_days(value, self.origins.get(name))
            if days_and_origin:
                array, origin = days_and_origin
                self._remember_time_input(name, origin)
            elif np.ma.isMaskedArray(value):
                array = value
            else:
                array = as_numpy(value)
        except TypeError, ValueError:
            # NumPy cannot convert durations in months or years to days.
            dtype = getattr(value, "dtype", None)
            is_duration = getattr(dtype, "kind", "") == "m"
            if is_duration:
                expected = "durations of a fixed length; .astype(int) gives the number of months or years"
                raise InputError(name, got=str(dtype), expected=expected) from None
            raise InputError(name, got=type(value).__name__, expected="an array of numbers or dates") from None
        return array if array.dtype.kind in "iub" else _to_float64(name, array)

    def _remember_time_input(self, name: str, origin: np.datetime64 | None) -> None:
        """Record the date that counts as day 0 of an input. An `origin` of None means that the input is durations."""
        if origin is not None:
            self.origins[name] = origin
        elif name not in self.durations:
            self.durations = (*self.durations, name)


def _to_float64(argument_name: str, value: Any) -> Any:
    """Convert numbers to float64 or complex128. A masked array stays one, and None stays None."""
    if value is None:
        return None
    array = value if np.ma.isMaskedArray(value) else np.asarray(as_numeric_array(argument_name, value, "numbers"))
    return array.astype(np.result_type(array.dtype, np.float64), copy=False)


def _is_table(value: object) -> bool:
    """Return whether a value is a dictionary of columns or a data frame."""
    return isinstance(value, Mapping) or hasattr(value, "columns")


def _index_columns(table: Any) -> dict[str, Hashable]:
    """Map the name of each column of a table, as text, to its key. Raise an `InputError` if it is no table."""
    if isinstance(table, Mapping):
        keys = table
    elif hasattr(table, "columns"):
        keys = table.columns
    elif getattr(getattr(table, "dtype", None), "names", None):  # a structured array
        keys = table.dtype.names
    else:
        raise InputError("data", got=type(table).__name__, expected="a data frame, or a dictionary of columns")
    return {str(key): key for key in keys}


def _look_up_column(argument_name: str, value: object, table: Any) -> Any:
    """Return the column of the table that a text names. Any other value is returned as it is."""
    if not isinstance(value, str):
        return value
    if table is None:
        raise InputError(
            argument_name, got=repr(value), expected="an array, or the name of a column together with data="
        )
    keys = _index_columns(table)
    check_choice(argument_name, value, keys)
    return table[keys[value]]


def read_fit_arguments(
    model: Callable[..., PyTree] | str | Formula,
    x: PyTree,
    y: ArrayLike | None,
    p0: object,
    data: Columns | None,
    errors: tuple[ArrayLike | None, ArrayLike | None],
    by: object,
    declared_names: Collection[str],
) -> tuple[Model, DataSet, Reader]:
    """Convert the arguments of `fit` to a model, a data set with all points, and the reader that converts later inputs.

    **Arguments:**
    - `model`: a Python function or a formula.
    - `x`, `y`, `errors` (sigma, sigma_x), `by`: arrays, or names of columns of the table `data`.
    - `p0`: the user's initial values, which help to identify and order the parameters.
    - `declared_names`: names that are known to be parameters.
    """
    sigma, sigma_x = errors
    if data is not None:
        _check_is_table(data)

    if isinstance(model, str | Formula):
        # A formula takes its inputs from a table by name. If there is no table, x and y make up a new one.
        table = _make_table(x, y) if data is None else data

        # In a table that was made from x and y, the column of measured values is named "y".
        y_or_column_name = "y" if data is None else y
        reserved_columns = [name for name in (sigma, sigma_x, by) if isinstance(name, str)]

        formula, targets, target_sigma = _resolve_equation(
            model, table, y_or_column_name, sigma, reserved_columns, declared_names
        )

        model_to_fit, reader = _read_formula(formula, table, targets, p0, reserved_columns, declared_names)
        data_set = _read_data(reader, x=table, y=targets, sigma=target_sigma, sigma_x=sigma_x, table=table)
    else:
        if x is None or y is None:
            raise InputError(
                "x" if x is None else "y", got=None, expected="an array, or the name of a column together with data="
            )

        model_to_fit, reader, inputs = _read_function(model, x, p0, data, declared_names)
        data_set = _read_data(reader, x=inputs, y=y, sigma=sigma, sigma_x=sigma_x, table=data)

    _check_real_formula(model_to_fit, data_set)
    return _match_shapes(model_to_fit, data_set, reader), data_set, reader


def _check_is_table(data: Columns) -> None:
    """Raise an `InputError` unless `data` is a table, whose columns can be listed."""
    _index_columns(data)


def _resolve_equation(
    model: str | Formula,
    table: Columns,
    y: ArrayLike | None,
    sigma: ArrayLike | None,
    reserved_columns: Collection[str],
    declared_names: Collection[str],
) -> tuple[Formula, ArrayLike | None, ArrayLike | None]:
    """Return the model's formula, the values to fit, and their errors, for an equation such as `log(y) = a*x`.

    The left side says what is fitted, unless the user has chosen a `y` other than the default column "y".
    `reserved_columns` have another role, such as errors. `declared_names` are known to be parameters.
    """
    if not isinstance(model, str):  # A parsed formula has no left side.
        return model, y, sigma

    column_names = list(_index_columns(table))
    left_side, formula = parse_equation(
        model, column_names, parameters=declared_names, reserved_columns=reserved_columns
    )
    is_y_default = y is None or (isinstance(y, str) and y == "y")
    if not is_y_default:
        return formula, y, sigma
    targets, target_errors = _read_left_side(left_side, table, sigma)
    return formula, targets, target_errors


def _make_table(x: PyTree, y: ArrayLike | None) -> dict[str, PyTree]:
    """Make the columns for a formula from the arguments x and y. x may itself be a table."""
    if x is None or y is None:
        raise InputError("data", got=None, expected="a table with the columns of the formula, or the arguments x and y")
    inputs = {name: x[key] for name, key in _index_columns(x).items()} if _is_table(x) else {"x": x}
    return inputs | {"y": y}


def _read_left_side(left_side: Formula, table: Columns, sigma: ArrayLike | None) -> tuple[ArrayLike, ArrayLike | None]:
    """Return the values to fit and their standard errors, for the left side of an equation.

    The left side is a formula f of the table's columns, such as log(y). The errors `sigma` of its column y are
    propagated to first order: they are multiplied by |f′(y)|, and a covariance matrix by f′(yᵢ) f′(yⱼ).

    If the left side is only a column's name, return that name in place of the values, and `sigma` unchanged.
    """
    # The expression tree of a bare name is just a string.
    if isinstance(left_side.tree, str) and left_side.text in _index_columns(table):
        return left_side.text, sigma
    with np.errstate(all="ignore"):
        columns = {name: _to_float64(name, _look_up_column("model", name, table)) for name in left_side.names}
        transformed_values = left_side(columns, np)
    if sigma is None:
        return transformed_values, None

    column_sigma = _to_float64("sigma", _look_up_column("sigma", sigma, table))
    if len(columns) != 1:
        raise InputError(
            "sigma", got=f"errors for {left_side.text!r}", expected="a left side with one column, to which they belong"
        )
    (column,) = columns.values()
    derivatives = differentiate_left_side(left_side, np.ma.filled(column, np.nan))
    is_covariance_matrix = np.ndim(column_sigma) == 2
    return transformed_values, column_sigma * (
        np.outer(derivatives, derivatives) if is_covariance_matrix else np.abs(derivatives)
    )


def differentiate_left_side(left_side: Formula, values: np.ndarray) -> np.ndarray:
    """Differentiate a formula of one column at each of that column's values."""
    column = left_side.names[0]
    _, derivatives = jax.jvp(lambda y: left_side({column: y}, jax.numpy), (values,), (np.ones_like(values),))
    return np.asarray(derivatives)


def _read_formula(
    formula: Formula,
    table: Columns,
    y: ArrayLike | None,
    p0: object,
    reserved_columns: Collection[str],
    declared_names: Collection[str],
) -> tuple[Model, Reader]:
    """Make the model of a formula, and the reader of the table's columns that the formula uses.

    **Arguments:**
    - `p0`: the initial values. If they are a mapping, its keys give the order of the parameters.
    - `reserved_columns`: the names of the columns that hold errors or group labels.
    - `declared_names`: names that are known to be parameters.
    """
    column_names = list(_index_columns(table))

    # For complex data, the name "j" is the imaginary unit if it is still free. The second choice is "i".
    if np.iscomplexobj(_look_up_column("y", y, table)):
        taken_names = (*column_names, *declared_names)
        imaginary_names = [name for name in ("j", "i") if name in formula.names and name not in taken_names]
        if imaginary_names:
            formula = formula.substitute(imaginary_names[0], 1j)

    # A constant formula uses no column, but it still needs an input that tells the number of points.
    used_columns = [name for name in formula.names if name in column_names]
    input_columns = used_columns or _choose_dummy_input(table, y, reserved_columns)

    parameter_order = list(p0) if isinstance(p0, Mapping) else ()
    return model_from_formula(formula, column_names, parameter_order), Reader(tuple(input_columns), by_name=True)


def _choose_dummy_input(table: Any, y: object, reserved_columns: Collection[str]) -> list[str]:
    """Choose a column of numbers that gives a constant formula its number of points, preferably an unused one."""
    numeric = [name for name, key in _index_columns(table).items() if np.asarray(table[key]).dtype.kind in "iufM"]
    return sorted(numeric, key=lambda name: name in reserved_columns or (isinstance(y, str) and name == y))[:1]


def _read_function(
    function: Callable[..., PyTree], x: PyTree, p0: object, table: Columns | None, declared_names: Collection[str]
) -> tuple[Model, Reader, PyTree]:
    """Make the model of a Python function and the reader of its inputs. Also return x, with column names looked up."""
    if isinstance(x, str):
        x = [x]
    is_list_of_names = isinstance(x, list | tuple) and bool(x) and isinstance(x[0], str)
    names = tuple(x) if is_list_of_names else ()
    if names:
        x = {name: _look_up_column("x", name, table) for name in names}

    takes_table = hasattr(x, "columns") and _takes_columns_by_name(function, p0, declared_names, x)
    reader = Reader(names, is_table=takes_table)
    return model_from_function(function, p0, reader(x), declared_names), reader, x


def _takes_columns_by_name(
    function: Callable[..., PyTree], p0: object, declared_names: Collection[str], frame: Any
) -> bool:
    """Test by a trial call whether a function reads a data frame by the names of its columns, and not as a matrix."""
    try:
        columns = {name: np.ones(len(frame)) for name in frame.columns}
        model = model_from_function(function, p0, columns, declared_names)
        with np.errstate(all="ignore"):
            model(np.ones(len(model.names)), columns)
    except Exception:  # the fit will name what else is wrong
        return False
    return True


def _read_data(reader: Reader, x: PyTree, y: object, sigma: object, sigma_x: object, table: Columns | None) -> DataSet:
    """Convert the data of a fit to a `DataSet` of arrays. A string in the place of an array names a column of `table`.

    `reader` is the callable that converts the inputs x. It is also updated with the labels of x and y for plots, and
    with the time unit of y.
    """
    # A label is the name of a table's column, or the `name` of a pandas Series.
    x_label = reader.columns[0] if reader.columns else getattr(x, "name", None)
    y_label = y if isinstance(y, str) else str(getattr(y, "name", None) or "y")
    reader.labels = (str(x_label or "x"), y_label)

    y_errors = _to_float64("sigma", _look_up_column("sigma", sigma, table))
    x_errors = _to_float64("sigma_x", _look_up_column("sigma_x", sigma_x, table))
    inputs = reader(x)
    y_column = _look_up_column("y", y, table)
    targets = _to_float64("y", y_column)
    _record_time_unit(reader, y_column, y_label)

    # The arrays are copied, since the caller may overwrite the originals while the result still needs them.
    copies = jax.tree.map(lambda array: array.copy(), (inputs, targets, y_errors, x_errors))
    return _flatten_single_column(DataSet(*copies))


def _record_time_unit(reader: Reader, y_column: PyTree, y_label: str) -> None:
    """If y holds dates or durations, record in `reader` how they are counted in days."""
    days_and_origin = as_days(y_column)
    if not days_and_origin:
        return

    # Dates have an origin, which counts as day 0. Durations have no origin, so only their label is listed.
    _, origin = days_and_origin
    if origin is None:
        reader.durations = (*reader.durations, y_label)
    else:
        reader.y_origin = str(origin)


def _flatten_single_column(data: DataSet) -> DataSet:
    """Turn a y of shape (n, 1) over n inputs into a vector, along with errors of that shape. Leave other data alone."""
    input_shape = _get_input_shape(data)
    if len(input_shape) != 1 or data.y.shape != (*input_shape, 1):
        return data
    sigma = data.sigma[:, 0] if data.sigma is not None and data.sigma.shape == data.y.shape else data.sigma
    return dataclasses.replace(data, y=data.y[:, 0], sigma=sigma)


def _get_input_shape(data: DataSet) -> tuple[int, ...]:
    """Return the shape of the first input that is not a scalar, or () if there is none."""
    return next((np.shape(array) for array in jax.tree.leaves(data.x) if np.ndim(array)), ())


def _check_real_formula(model: Model, data: DataSet) -> None:
    """Refuse a formula with complex values for real data."""
    if model.formula is None or np.iscomplexobj(data.y):
        return
    with np.errstate(all="ignore"):
        values = model.formula(dict.fromkeys(model.formula.names, 1.0), np)
    if np.iscomplexobj(values):
        got = f"{model.text!r}, which has complex values, for real data"
        raise InputError(
            "model", got, expected="its abs(…), real(…), imag(…) or angle(…), or another name for the parameter j"
        )


def _match_shapes(model: Model, data: DataSet, reader: Reader) -> Model:
    """Check the length of y against the inputs, and return the model with the axis along which its points lie.

    The points lie along the first axis of the inputs if that axis is as long as the last axis of y. Otherwise they lie
    along the last axis.
    """
    input_shape = _get_input_shape(data)
    if not input_shape:
        return model
    if input_shape[:1] != data.y.shape[-1:]:
        model = dataclasses.replace(model, axis=-1)

    if _has_wrong_length(model, data, input_shape, is_formula=reader.by_name):
        x_label, _ = reader.labels
        raise InputError("y", got=f"{len(data.y)} numbers", expected=f"as many as {x_label} has, {input_shape[0]}")
    return model


def _has_wrong_length(model: Model, data: DataSet, input_shape: tuple[int, ...], is_formula: bool) -> bool:
    """Return whether y is a vector that certainly does not match the model's values at inputs of this shape."""
    if data.y.ndim != 1 or input_shape == data.y.shape:
        return False
    if is_formula:  # A formula has exactly one value for each input.
        return True
    if len(input_shape) != 1:
        return False

    # A function may return another length, as for the edges of bins, so a trial call decides. A failed call gives None.
    output_shape = probe_output_shape(model, np.ones(len(model.names)), data.x)
    return output_shape is not None and output_shape != data.y.shape


def probe_output_shape(model: Model, parameters: np.ndarray, x: PyTree) -> tuple[int, ...] | None:
    """Return the shape of the model's values in a trial call, or None if that fails."""
    values = try_limited_call(model, parameters, x)
    return None if values is None else np.shape(values)


def group_by_labels(by: Any, data: Columns | None, num_points: int) -> tuple[list[Hashable], list[np.ndarray]]:
    """Group the points by their labels. Return the labels in order of appearance, and the indices of each group.

    `by` has a label for each point, or names one or several columns of `data` that hold the labels.
    """
    import pandas as pd

    def to_array(column: ArrayLike) -> np.ndarray:
        """Convert labels to an array. A list keeps its objects, so that NumPy does not turn mixed labels into text."""
        return np.asarray(detached(column), object if isinstance(column, list | tuple) else None)

    # A list with an entry for each point holds labels. Any other list holds the columns to group by.
    has_several_columns = isinstance(by, list | tuple) and data is not None and len(by) != num_points
    keys = by if has_several_columns else [by]
    raw_columns = [_look_up_column("by", key, data) for key in keys]
    columns = [to_array(column) for column in raw_columns]
    if any(column.shape != (num_points,) for column in columns):
        raise InputError("by", got=f"shape {columns[0].shape}", expected=f"a label for each of the {num_points} points")

    # Missing labels form a group too.
    index = pd.MultiIndex.from_arrays(columns) if has_several_columns else pd.Index(columns[0])
    group_of_point, labels = index.factorize(use_na_sentinel=False)

    points_by_group = np.argsort(group_of_point, kind="stable")
    group_ends = np.cumsum(np.bincount(group_of_point))
    return list(labels), np.split(points_by_group, group_ends[:-1])
