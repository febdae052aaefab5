"""The data of a fit as people hold them, checked and converted to arrays: dates, missing values, correlated errors."""

from __future__ import annotations

import contextlib
import datetime
from typing import Any, NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from ..arrays import trees
from ..arrays.inputs import as_numpy, as_unrounded_arrays, detached
from ..errors import InputError, is_traced
from ..running.hosts import replicate_over_processes

__all__ = ["FitData", "as_days", "as_numeric_array", "prepare_fit_data", "whitening_matrix"]

_EXPECTED_FINITE = "finite numbers; nan_policy='omit' leaves out the points with missing values"
_MAX_INSPECTED_ENTRIES = 100  # of an array of objects, to find out whether it holds dates; the first may be missing
_SYMMETRY_TOLERANCE = 1e-6  # of a correlation matrix, which may have been computed in float32


class FitData(NamedTuple):
    """The arrays of a fit, without missing values.

    If the errors have a covariance matrix L Lᵀ, then `whitener` is L⁻¹ and `sigma` is None. `observed_indices`
    index the flat targets, or are None if all are used. `is_integer_input` has an entry for each array of `inputs`.
    """

    inputs: PyTree
    targets: Any
    sigma: Any
    sigma_x: Any = None
    whitener: Any = None
    observed_indices: Any = None
    num_omitted: int = 0
    is_integer_input: tuple[bool, ...] = ()

    def arrays_by_name(self) -> dict[str, PyTree]:
        """Return the four arguments that may have missing values."""
        return {"inputs": self.inputs, "targets": self.targets, "sigma": self.sigma, "sigma_x": self.sigma_x}


def as_days(value: object, origin: np.datetime64 | None = None) -> tuple[np.ndarray, np.datetime64 | None] | None:
    """Convert dates or durations to floating numbers of days, and return (days, origin). Return None for other values.

    Dates count from `origin`, which is by default the earliest of them. For durations it is passed through.
    """
    if isinstance(value, jax.Array):
        return None
    array = _parse_time_objects(np.asarray(detached(value)))
    one_day = np.timedelta64(1, "D")
    one_microsecond = np.timedelta64(1, "us")

    if array.dtype.kind == "m":  # durations
        return array / one_day, origin
    if array.dtype.kind != "M":  # not dates either
        return None

    # In nanoseconds, a difference of three centuries would overflow. So the dates are subtracted in microseconds, and
    # the part below a microsecond is converted to days separately.
    rounded = array.astype("datetime64[us]")
    remainder_in_days = (array - rounded) / one_microsecond / (one_day / one_microsecond)
    if origin is None:
        origin = np.nanmin(rounded)
    return (rounded - origin) / one_day + remainder_in_days, origin


def _parse_time_objects(array: np.ndarray) -> np.ndarray:
    """Convert an array of Python's durations or dates to NumPy's types for them. Other arrays stay as they are."""
    if array.dtype != object:
        return array

    # Several entries are inspected, since the first may be missing. Dates and times are recognized by `isoformat`.
    first_entries = array.flat[:_MAX_INSPECTED_ENTRIES]

    if any(isinstance(entry, datetime.timedelta) for entry in first_entries):
        import pandas as pd

        return np.asarray(pd.to_timedelta(array.ravel())).reshape(array.shape)
    if any(hasattr(entry, "isoformat") for entry in first_entries):
        import pandas as pd

        # NumPy's dates have no time zone, so convert to UTC and drop it.
        return np.asarray(pd.to_datetime(array.ravel(), utc=True).tz_localize(None)).reshape(array.shape)
    return array


def as_numeric_array(argument: str, value: object, expected: str = "numbers") -> Any:
    """Convert an array-like to a floating or complex array. Dates become days, and missing or masked entries NaN.

    `argument` and `expected` go into the `InputError` for a value that is empty or holds no numbers.
    """
    if isinstance(value, jax.Array):
        return value if trees.is_floating(value) else value * 1.0

    try:
        days_and_origin = as_days(value)
        array = as_numpy(value) if days_and_origin is None else days_and_origin[0]
    except ValueError, TypeError:  # rows of different lengths
        raise InputError(argument, got=trees.describe_array(value), expected=expected) from None

    if array.dtype.kind not in "biufc" or not array.size:
        raise InputError(argument, got=trees.describe_array(array if array.ndim else value), expected=expected)
    return array if array.dtype.kind in "fc" else array.astype(np.float64)


def prepare_fit_data(inputs: PyTree, targets: object, sigma: object, sigma_x: object, omits_missing: bool) -> FitData:
    """Check the data of a least-squares fit, and convert them to floating arrays without missing values.

    `sigma` has the uncertainties of the targets, or their covariance matrix, and `sigma_x` those of the inputs; both
    may be None. Masked entries are always left out. NaN is left out with `omits_missing`, and refused without it.
    """
    # Each process will hold the Jacobian of all points, beside which their data are small.
    if jax.distributed.is_initialized() and not is_traced((inputs, targets, sigma, sigma_x)):
        inputs, targets, sigma, sigma_x = jax.tree.map(replicate_over_processes, (inputs, targets, sigma, sigma_x))

    # The conversion turns masked entries into NaN, so count them first, to tell them from the user's own NaN.
    num_masked = _count_masked((inputs, targets, sigma, sigma_x))
    data = _convert_to_arrays(inputs, targets, sigma, sigma_x)

    # A square `sigma` is a covariance matrix, unless the targets have that very shape.
    size = np.size(data.targets)
    has_covariance = np.shape(data.sigma) == (size, size) and np.shape(data.targets) != (size, size)
    _check_uncertainty_shapes(data, has_covariance)

    # Inside `jit` or `vmap` the values are unknown, and only shapes can be checked.
    has_known_values = not is_traced(data.arrays_by_name())
    if has_known_values:
        if not omits_missing:
            _refuse_missing(data, num_masked)
        data = _drop_missing(data, has_covariance)

    # The whitener L⁻¹ of the covariance L Lᵀ takes the place of `sigma`.
    if has_covariance:
        return data._replace(sigma=None, whitener=whitening_matrix(data.sigma))
    if has_known_values:
        _check_uncertainty_signs(data)
    return data


def _count_masked(arguments: PyTree) -> int:
    leaves = jax.tree.leaves(arguments, is_leaf=lambda node: isinstance(node, list))
    return sum(int(np.ma.count_masked(leaf)) for leaf in leaves if isinstance(leaf, np.ma.MaskedArray))


def _convert_to_arrays(inputs: PyTree, targets: object, sigma: object, sigma_x: object) -> FitData:
    """Convert the data of a fit to floating arrays, and note which of the inputs were integers."""
    inputs = as_unrounded_arrays(jax.tree.map(_dates_as_days, inputs, is_leaf=_is_list_of_dates))
    dtypes = [np.dtype(getattr(leaf, "dtype", type(leaf))) for leaf in jax.tree.leaves(inputs)]
    return FitData(
        inputs=jax.tree.map(lambda leaf: as_numeric_array("inputs", leaf, "arrays of numbers"), inputs),
        targets=as_numeric_array("targets", targets, "an array of numbers"),
        sigma=None if sigma is None else as_numeric_array("sigma", sigma),
        sigma_x=None if sigma_x is None else as_numeric_array("sigma_x", sigma_x),
        is_integer_input=tuple(dtype.kind in "iub" for dtype in dtypes),
    )


def _is_list_of_dates(node: object) -> bool:
    return isinstance(node, list) and bool(node) and (hasattr(node[0], "isoformat") or type(node[0]) is np.datetime64)


def _dates_as_days(leaf: object) -> object:
    """Convert dates and durations to days. Anything else stays as it is."""
    dtype_kind = getattr(getattr(leaf, "dtype", None), "kind", "")
    may_hold_times = isinstance(leaf, list) or dtype_kind in ("M", "m", "O")
    days_and_origin = as_days(leaf) if may_hold_times else None
    return leaf if days_and_origin is None else days_and_origin[0]


def _check_uncertainty_shapes(data: FitData, has_covariance: bool) -> None:
    """Check that the uncertainties of the targets (`sigma`) and of the inputs (`sigma_x`) match the targets' shape."""
    shape = np.shape(data.targets)
    if not has_covariance and np.shape(data.sigma) not in ((), shape):
        expected = f"one number, or one for each target: shape {shape}; or their covariance matrix"
        raise InputError("sigma", got=f"shape {np.shape(data.sigma)}", expected=expected)
    if data.sigma_x is None:
        return

    has_independent_errors = data.sigma is not None and not has_covariance
    has_one_input_per_target = getattr(data.inputs, "shape", None) == shape
    if not (has_independent_errors and has_one_input_per_target and np.shape(data.sigma_x) in ((), shape)):
        expected = "one number, or one for each point, with one array of inputs and a sigma for each target"
        raise InputError("sigma_x", got=f"shape {np.shape(data.sigma_x)}", expected=expected)


def _check_uncertainty_signs(data: FitData) -> None:
    if data.sigma is not None and not np.all(np.asarray(data.sigma) > 0):
        raise InputError(
            "sigma", got=f"a smallest entry of {np.min(np.asarray(data.sigma)):g}", expected="positive numbers"
        )
    if data.sigma_x is not None and not np.all(np.asarray(data.sigma_x) >= 0):
        raise InputError(
            "sigma_x", got=f"a smallest entry of {np.min(data.sigma_x):g}", expected="numbers of at least 0"
        )


def _refuse_missing(data: FitData, num_masked: int) -> None:
    """Raise `InputError` if the data of a fit contain infinity, or a NaN that does not stand for a masked entry.

    The user's `num_masked` masked entries have been converted to NaN, so that many NaN are allowed in total.
    """
    remaining_allowed_nan = num_masked
    for name, tree in data.arrays_by_name().items():
        for array in map(np.asarray, jax.tree.leaves(tree)):
            if np.isfinite(array.sum()):  # A finite sum shows cheaply that all entries are finite.
                continue
            num_nan = int(np.isnan(array).sum())
            num_infinite = int(np.isinf(array).sum())
            if num_infinite or num_nan > remaining_allowed_nan:
                defect = f"{num_infinite} infinite entries" if num_infinite else f"{num_nan} NaN"
                raise InputError(name, got=f"{trees.describe_array(array)} with {defect}", expected=_EXPECTED_FINITE)
            remaining_allowed_nan -= num_nan


def _drop_missing(data: FitData, has_covariance: bool) -> FitData:
    """Return the data of a fit without their missing values, which are the entries that are not finite.

    A data point with a missing input is removed. A target with a missing value or uncertainty stays in its array as
    a placeholder 0. The result's `observed_indices` leave it out.

    `has_covariance` says whether `data.sigma` is the covariance matrix of the targets.
    """
    arrays = (data.inputs, data.targets, data.sigma, data.sigma_x)

    # A finite sum shows cheaply that nothing is missing.
    if all(np.isfinite(np.sum(np.asarray(array))) for array in jax.tree.leaves(arrays)):
        return data
    all_inputs, all_targets, all_sigma, all_sigma_x = jax.tree.map(np.asarray, arrays)

    # The points lie along the first axis of the targets.
    num_points = len(np.atleast_1d(all_targets))
    (inputs, sigma_x), is_complete_point = _drop_incomplete_points((all_inputs, all_sigma_x), num_points)
    is_valid_target = _find_valid_targets(all_targets, all_sigma, is_complete_point, has_covariance=has_covariance)

    if has_covariance:
        sigma = all_sigma[np.ix_(is_valid_target.ravel(), is_valid_target.ravel())]
    elif all_sigma is not None:
        sigma = np.where(is_valid_target, all_sigma, 1)[is_complete_point]  # A placeholder gets the uncertainty 1.
    else:
        sigma = None
    targets = np.where(is_valid_target, all_targets, 0)[is_complete_point]

    remaining_mask = is_valid_target[is_complete_point]
    if not remaining_mask.any():
        got = f"no points after omitting {all_targets.size} with missing values"
        raise InputError("targets", got=got, expected="some points")
    return data._replace(
        inputs=inputs,
        targets=targets,
        sigma=sigma,
        sigma_x=sigma_x,
        observed_indices=None if remaining_mask.all() else np.flatnonzero(remaining_mask),
        num_omitted=all_targets.size - int(remaining_mask.sum()),
    )


def _find_valid_targets(
    targets: np.ndarray, sigma: PyTree, is_complete_point: np.ndarray, *, has_covariance: bool
) -> np.ndarray:
    """Return the mask of the targets that are finite, have a finite uncertainty, and belong to a complete point.

    `is_complete_point` is a mask along the first axis of `targets`. `sigma` has the uncertainties, or with
    `has_covariance` the covariance matrix, or is None.
    """
    broadcastable_shape = (-1,) + (1,) * (targets.ndim - 1)
    is_valid = np.isfinite(targets) & is_complete_point.reshape(broadcastable_shape)
    if has_covariance:
        is_valid &= np.isfinite(np.diagonal(sigma)).reshape(targets.shape)
    elif sigma is not None:
        is_valid &= np.isfinite(sigma)
    return is_valid


def _drop_incomplete_points(inputs: PyTree, num_points: int) -> tuple[PyTree, np.ndarray]:
    """Remove the points at which any input is not finite. Return the remaining inputs, and the mask of their points."""

    def point_axis(array: np.ndarray) -> int | None:
        """Return the first or else the last axis, if it has an entry for each point. A constant has no such axis."""
        if array.shape[:1] == (num_points,):
            return 0
        return -1 if array.shape[-1:] == (num_points,) else None

    is_complete = np.ones(num_points, bool)
    for array in jax.tree.leaves(inputs):
        axis = point_axis(array)
        if axis is not None:
            is_complete &= np.isfinite(np.moveaxis(array, axis, 0).reshape(num_points, -1)).all(axis=1)
        elif not np.isfinite(array).all():
            expected = f"numbers, or an axis of {num_points} points"
            raise InputError("inputs", got=f"{trees.describe_array(array)} with NaN", expected=expected)

    def keep_complete(array: np.ndarray) -> np.ndarray:
        axis = point_axis(array)
        return array if axis is None else array.compress(is_complete, axis)

    return jax.tree.map(keep_complete, inputs), is_complete


def whitening_matrix(covariance: Any) -> Any:
    """Return L⁻¹ for the covariance matrix L Lᵀ. It turns correlated errors into independent ones of variance 1."""
    if is_traced(covariance):
        return jax.numpy.linalg.inv(jax.numpy.linalg.cholesky(covariance))

    covariance = np.asarray(detached(covariance))

    # Symmetry is judged relative to the products of the standard deviations, that is, on the correlation matrix.
    deviations = np.sqrt(np.abs(np.diagonal(covariance)))
    scales = np.outer(deviations, deviations)
    expected = "a symmetric, positive definite covariance matrix"
    if not np.all(np.abs(covariance - covariance.T) <= _SYMMETRY_TOLERANCE * scales):
        raise InputError("sigma", got="a matrix that is not symmetric", expected=expected)

    # The correlation matrix is factored, since it is well scaled also where the targets have different units. If it is
    # C Cᵀ and D = diag(deviations), then L = D C, and L⁻¹ = C⁻¹ D⁻¹.
    if deviations.all():
        with contextlib.suppress(np.linalg.LinAlgError):
            return np.tril(np.linalg.inv(np.linalg.cholesky(covariance / scales))) / deviations
    raise InputError("sigma", got="a matrix that is not positive definite", expected=expected)
