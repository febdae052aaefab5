"""Convert what users pass (64-bit NumPy arrays, lists, numbers, models) to the arrays that a run computes with."""

from __future__ import annotations

import decimal
import numbers
import warnings
from collections.abc import Callable, Iterable
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jaxtyping import PyTree

from ..errors import InputError
from . import trees
from ._sparse import is_sparse_tensor

__all__ = [
    "as_arrays",
    "as_float64",
    "as_floats",
    "as_numpy",
    "as_unrounded_arrays",
    "cast_to_run_precision",
    "check_finite",
    "check_no_nan",
    "check_numeric_leaves",
    "coarse_column_warnings",
    "has_third_party_arrays",
    "integers_to_floats",
    "is_float64",
    "is_nnx_module",
    "is_nnx_optimizer",
    "round_to_run_precision",
    "split_parameters",
    "warn_if_cast_to_32_bits",
    "warn_if_int32_overflows",
]

_INT32 = np.iinfo(np.int32)
# A column is coarse in float32 if fewer than so many float32 spacings lie between its minimum and its maximum.
_MIN_SPACINGS = 1000
# A smaller range, in the same unit, is rounding noise of a constant column.
_CONSTANT_SPACINGS = 1e-5
_64_BIT_FLOATS = (np.float64, np.complex128)
_NUMPY_FUNCTION = "a function of NumPy arrays, such as lambda x: module(torch.tensor(x).float()).item()"
_JAX_MODEL = "a model of JAX: its arrays, such as a list of (weights, bias), or a module of Equinox or Flax NNX"
_NARROWING_WARNING = (
    "64-bit numbers are converted to 32 bits, the default of JAX; "
    "jax.config.update('jax_enable_x64', True) at the start of a program keeps 64 bits"
)


def needs_64_bits(leaf: object) -> bool:
    """Tell whether JAX in 32-bit mode would change a leaf, by rounding 64-bit floats or wrapping large integers."""
    if jax.config.read("jax_enable_x64"):
        return False
    if type(leaf) is int:
        return not _INT32.min <= leaf <= _INT32.max
    if not isinstance(leaf, np.ndarray | np.generic):
        return False

    has_64_bit_integers = leaf.dtype.kind in "iu" and leaf.dtype.itemsize == 8
    if has_64_bit_integers and leaf.size:
        limits = np.iinfo(np.int32 if leaf.dtype.kind == "i" else np.uint32)
        integers: np.ndarray = np.asarray(leaf)
        return int(integers.min()) < limits.min or int(integers.max()) > limits.max
    return leaf.dtype in _64_BIT_FLOATS


def _is_third_party_array(leaf: object) -> bool:
    """Whether a leaf is an array of another library, such as a column or a table of pandas."""
    return hasattr(type(leaf), "__array__") and not isinstance(leaf, jax.Array | np.ndarray | np.generic)


def _warn(message: str) -> None:
    warnings.warn(message, UserWarning, stacklevel=1)  # always from this line, so that Python shows it only once


def coarse_column_warnings(tree: PyTree) -> tuple[str, ...]:
    """Return a warning message for each 64-bit array with a column whose variation would be lost in float32.

    Such a column, Unix time for example, has a range that is tiny compared with its magnitude. Only vectors and
    matrices with more than two rows are checked, and a message names the first such column.
    """
    messages = []
    for array in jax.tree.leaves(tree):
        if not needs_64_bits(array) or np.iscomplexobj(array):
            continue
        is_table = np.ndim(array) in (1, 2) and len(array) > 2
        if not is_table:
            continue

        # Measure each column's range, ignoring NaN, against the spacing of float32 numbers at its magnitude. A range
        # far below one spacing is the rounding noise of a constant column, which has nothing to lose.
        with np.errstate(invalid="ignore"):
            high = np.atleast_1d(np.fmax.reduce(array, axis=0)).astype(np.float64)
            low = np.atleast_1d(np.fmin.reduce(array, axis=0)).astype(np.float64)
            ranges = high - low
            spacing = np.finfo(np.float32).eps * np.maximum(high, -low)
            is_coarse = (ranges > _CONSTANT_SPACINGS * spacing) & (ranges < _MIN_SPACINGS * spacing)
        if not is_coarse.any():
            continue

        i = np.flatnonzero(is_coarse)[0]
        column = f"column {i} of " if array.ndim == 2 else ""
        messages.append(
            f"64-bit numbers lose their precision in 32 bits: {column}{trees.describe_array(array)} lies near "
            f"{high[i]:.3g} and varies by {ranges[i]:.2g}; subtract an origin, or call "
            "jax.config.update('jax_enable_x64', True) first"
        )
    return tuple(messages)


def warn_if_cast_to_32_bits(tree: PyTree) -> None:
    """Warn where a tree holds 64-bit NumPy numbers that JAX will cast to 32 bits."""
    warn_about_narrowing(list_narrowing_warnings(tree))


def list_narrowing_warnings(tree: PyTree) -> tuple[str, ...]:
    """Return the messages of `warn_if_cast_to_32_bits`."""
    is_narrowed = any(map(needs_64_bits, jax.tree.leaves(tree)))
    return (_NARROWING_WARNING, *coarse_column_warnings(tree)) if is_narrowed else ()


def warn_about_narrowing(messages: Iterable[str]) -> None:
    """Show these messages, each only once."""
    for message in messages:
        _warn(message)


def warn_if_int32_overflows(tree: PyTree) -> None:
    """Warn about 64-bit integer arrays whose values do not fit in 32 bits.

    This is for arrays that reach JAX without being converted first, such as the arrays that a function captures. A data
    frame is checked column by column.
    """
    for leaf in jax.tree.leaves(tree):
        if isinstance(leaf, Tracer) or hasattr(leaf, "tocoo"):
            continue
        is_data_frame = _is_third_party_array(leaf) and hasattr(leaf, "columns")
        columns = [leaf[name] for name in leaf.columns] if is_data_frame else [leaf]
        for column in columns:
            _warn_if_column_overflows(column)


def _warn_if_column_overflows(column: object) -> None:
    """Warn if an array or a column of a data frame holds 64-bit integers that do not fit in 32 bits."""
    dtype_name = str(getattr(column, "dtype", "")).lower()  # pandas calls its nullable integers "Int64".
    if dtype_name not in ("int64", "uint64"):
        return

    # Nullable integers with missing entries do not convert to an integer array.
    array = np.asarray(column)
    is_integer_array = array.dtype.kind in "iu"
    if is_integer_array and needs_64_bits(array):
        _warn(
            f"integers up to {np.max(np.abs(array)):.3g} wrap around where JAX computes with them in 32 bits: "
            "pass them as floats, or call jax.config.update('jax_enable_x64', True) first"
        )


def is_list_of_numbers(node: object) -> bool:
    """Tell whether this is a list or a tuple of numbers, or nested ones that form an array."""
    return type(node) in (list, tuple) and _nested_list_shape(node) is not None


def _nested_list_shape(node: PyTree) -> tuple[int, ...] | None:
    """Return the shape of a number, or of nested lists of numbers that form an array, and None for anything else."""
    if type(node) in (list, tuple) and node:
        item_shapes = set(map(_nested_list_shape, node))
        is_ragged = len(item_shapes) > 1
        item_shape = item_shapes.pop()
        if is_ragged or item_shape is None:
            return None
        return (len(node), *item_shape)

    is_number = isinstance(node, int | float | complex | np.number) and not isinstance(node, bool)
    return () if is_number else None


def cast_to_run_precision(tree: PyTree) -> PyTree:
    """Convert the 64-bit numbers in a pytree to 32 bits, with a warning, unless JAX is set to 64 bits.

    Integers that do not fit become floats.
    """
    warn_if_cast_to_32_bits(tree)
    return round_to_run_precision(tree)


def round_to_run_precision(tree: PyTree) -> PyTree:
    """Convert a pytree as `cast_to_run_precision` does, but without a warning."""

    def to_32_bits(leaf: PyTree) -> PyTree:
        array = np.asarray(float(leaf)) if type(leaf) is int else leaf
        return array.astype(np.complex64 if np.iscomplexobj(array) else np.float32)

    return jax.tree.map(lambda leaf: to_32_bits(leaf) if needs_64_bits(leaf) else leaf, tree)


def detached(value: PyTree, *, keeps_device: bool = False) -> PyTree:
    """Make a tensor, or those in a list or tuple, readable by NumPy: detach it, and move it to the host.

    Anything else is returned as the same object.
    """

    def is_unreadable(item: PyTree) -> bool:
        if type(item) in (list, tuple):
            return any(map(is_unreadable, item))
        is_tensor = hasattr(type(item), "detach") and hasattr(type(item), "is_cpu")
        return is_tensor and (item.requires_grad or not (keeps_device or item.is_cpu or item.is_meta))

    if not is_unreadable(value):
        return value
    if type(value) in (list, tuple):
        return type(value)(detached(item, keeps_device=keeps_device) for item in value)
    return value.detach() if keeps_device else value.detach().cpu()


def _readable_by_numpy(value: PyTree) -> PyTree:
    """Detach tensors, and widen one of bfloat16, which PyTorch does not hand to NumPy."""
    value = detached(value)
    is_bfloat16_tensor = hasattr(type(value), "detach") and str(getattr(value, "dtype", None)) == "torch.bfloat16"
    return value.float() if is_bfloat16_tensor else value


def as_numpy(value: Any) -> np.ndarray:
    """Any array-like as a NumPy array, without loss. Masked and missing entries become NaN, and tensors are detached.

    **Raises:** `ValueError` or `TypeError` for rows of different lengths, and for a tracer.
    """
    value = _readable_by_numpy(value)
    if np.ma.is_masked(value) and value.dtype.kind in "biufc":
        return np.ma.filled(value.astype(np.result_type(value.dtype, np.float32)), np.nan)
    array = np.asarray(value)
    if array.dtype == object and array.size:  # columns of mixed or nullable types, integers beyond 64 bits
        if hasattr(value, "isna"):
            array = np.where(np.asarray(value.isna()), np.nan, array)
        if all(isinstance(entry, numbers.Real | decimal.Decimal | np.bool_) for entry in array.flat):
            return array.astype(np.float64)
    return array


def masked_to_nan(value: PyTree, name: str = "X") -> PyTree:
    """Prepare the data argument `name` for another library: masked entries become NaN, and a tensor is detached."""
    description = trees.describe_torch_module(value)
    if description:
        raise InputError(name, got=description, expected="an array of data, such as the module's outputs")
    return as_numpy(value) if isinstance(value, np.ma.MaskedArray) else _readable_by_numpy(value)


def as_unrounded_arrays(tree: PyTree, *, converts_pandas: bool = True) -> PyTree:
    """Turn each list of numbers into an array, nested lists too; with `converts_pandas`, pandas-like objects too."""

    def convert(leaf: PyTree) -> PyTree:
        if is_list_of_numbers(leaf) or isinstance(leaf, np.ma.MaskedArray):
            return as_numpy(leaf)
        if converts_pandas and _is_third_party_array(leaf) and not is_sparse_tensor(leaf):
            array = as_numpy(leaf)
            if array.dtype.kind in "biufc":
                return array
        return leaf

    return jax.tree.map(convert, tree, is_leaf=is_list_of_numbers)


def as_arrays(tree: PyTree, *, converts_pandas: bool = True) -> PyTree:
    """Turn each list of numbers, and with `converts_pandas` each pandas object, into an array in run precision."""
    return cast_to_run_precision(as_unrounded_arrays(tree, converts_pandas=converts_pandas))


def has_third_party_arrays(tree: PyTree) -> bool:
    """Whether a tree holds pandas objects or their like."""
    return any(map(_is_third_party_array, jax.tree.leaves(tree)))


def as_floats(
    argument: str,
    value: Any,
    expected: str,
    *,
    ndim: int | None = None,
    allows_complex: bool = False,
    requires_finite: bool = True,
) -> Any:
    """Convert data to a floating-point array in JAX's current precision, which is 32 or 64 bits.

    A JAX array stays a JAX array. Any other value becomes a NumPy array.

    **Arguments:**
    - `argument`, `expected`: texts for the error message, such as `"data"` and `"a real array of shape (rows, d)"`.
    - `ndim`: the required number of axes, or None for any number.
    - `allows_complex`: whether complex numbers are allowed.
    - `requires_finite`: whether NaN and infinity are rejected.

    **Raises:** `InputError` if the value is not an array of numbers, has the wrong number of axes, or is empty.
    """
    array = value
    if not isinstance(value, jax.Array):  # Tracers count as JAX arrays.
        try:
            array = as_numpy(value)
        except ValueError, TypeError:  # For example, the rows have different lengths.
            raise InputError(argument, got=trees.describe_array(value), expected=expected) from None

    # NumPy reads Python floats as float64. The user did not ask for 64 bits then, so losing them is worth no warning.
    is_integer = jnp.issubdtype(array.dtype, jnp.integer)
    has_implicit_64_bits = array.dtype in _64_BIT_FLOATS and not isinstance(value, np.ndarray)
    if is_integer or has_implicit_64_bits:
        array = _to_default_float(array)

    has_allowed_dtype = jnp.issubdtype(array.dtype, jnp.inexact if allows_complex else jnp.floating)
    if not has_allowed_dtype or ndim not in (None, array.ndim) or array.size == 0:
        raise InputError(argument, got=trees.describe_array(value), expected=expected)

    if requires_finite:
        _refuse_masked(argument, value)
        check_finite(argument, array)
    return cast_to_run_precision(array)


def _to_default_float(array: PyTree) -> PyTree:
    """Cast an array to JAX's default real or complex dtype. Warn only if the rounding flattens a column.

    For example, float32 cannot tell nearby Unix timestamps apart.
    """
    dtype_64 = np.result_type(array.dtype, np.float64)
    unrounded = array if isinstance(array, jax.Array) else array.astype(dtype_64)
    for message in coarse_column_warnings(unrounded):
        _warn(message)
    return unrounded.astype(jax.dtypes.canonicalize_dtype(dtype_64))


def as_float64(argument: str, value: object, expected: str, *, ndim: int | None = None) -> np.ndarray:
    """Convert an argument to a finite, real, nonempty NumPy array of float64, for computing outside of JAX.

    Anything else raises an `InputError` that names the `argument` and says what was `expected`. `ndim` is the required
    number of axes, or None for any.
    """
    try:
        array = as_numpy(value)
    except ValueError, TypeError:  # rows of different lengths, or a tracer
        raise InputError(argument, got=trees.describe_array(value), expected=expected) from None

    is_real = array.dtype.kind in "biuf"
    if not is_real or array.size == 0 or ndim not in (None, array.ndim):
        raise InputError(argument, got=trees.describe_array(array if array.ndim else value), expected=expected)

    _refuse_masked(argument, value)
    if not np.isfinite(array).all():
        entries = np.atleast_1d(array)
        index = np.argwhere(~np.isfinite(entries))[0]
        raise InputError(argument, got=f"{entries[*index]} at {index.tolist()}", expected="finite numbers")
    return array.astype(np.float64)


def _refuse_masked(argument: str, value: Any) -> None:
    if np.ma.is_masked(value):
        raise InputError(
            argument, got=f"{np.ma.count_masked(value)} masked entries", expected="a number in every place"
        )


def check_numeric_leaves(name: str, tree: PyTree) -> None:
    """Refuse a pytree with a leaf that is no number or array of numbers, that is empty, or that has NaN."""
    refuse_torch_modules(name, tree)
    for leaf in jax.tree.leaves(tree):
        if not eqx.is_array_like(leaf) or not np.size(leaf):
            raise InputError(name, got=trees.describe_array(leaf), expected="numbers, or a pytree of arrays")
    check_no_nan(name, tree)


def refuse_torch_modules(name: str, tree: PyTree) -> None:
    """Raise `InputError` if a tool that computes in JAX gets a PyTorch module, alone or in a container."""
    for leaf in jax.tree.leaves(tree):
        description = trees.describe_torch_module(leaf)
        if description:
            raise InputError(name, got=f"{description}, which this tool cannot take", expected=_JAX_MODEL)


def refuse_torch_module_as_function(name: str, function: object, expected: str = _NUMPY_FUNCTION) -> None:
    """Raise `InputError` for a PyTorch module in the place of a function, and say what is `expected` there."""
    description = trees.describe_torch_module(function)
    if description:
        raise InputError(name, got=f"{description}, which this tool cannot take", expected=expected)


def check_no_nan(name: str, tree: PyTree) -> None:
    """Refuse NaN in any floating leaf whose value is known on the host."""
    _check_entries(name, tree, refuses_infinity=False)


def check_finite(name: str, tree: PyTree) -> None:
    """Refuse NaN and infinity in any floating leaf whose value is known on the host."""
    _check_entries(name, tree, refuses_infinity=True)


def _check_entries(name: str, tree: PyTree, *, refuses_infinity: bool) -> None:
    """Raise `InputError` if the argument `name` contains NaN, or with `refuses_infinity` also infinity.

    Only the floating-point leaves of `tree` whose values this process can read are checked.
    """
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        entries = leaf.tocoo().data if hasattr(leaf, "tocoo") else leaf

        # Skip tracers, arrays of other libraries such as pandas, and arrays with shards in other processes.
        if isinstance(entries, Tracer) or _is_third_party_array(entries) or not trees.is_floating(entries):
            continue
        if isinstance(entries, jax.Array) and not entries.is_fully_addressable:
            continue

        leaf_name = name + jax.tree_util.keystr(path)
        _check_array_entries(leaf_name, np.asarray(entries), refuses_infinity=refuses_infinity)


def _check_array_entries(name: str, array: np.ndarray, *, refuses_infinity: bool) -> None:
    """Raise `InputError` if a real or complex array contains NaN, or with `refuses_infinity` also infinity."""
    # NaN shows in the minimum, and infinity in the minimum or the maximum. Unlike `np.isnan(array)`, these
    # reductions need no temporary array.
    parts = (np.real(array), np.imag(array)) if np.iscomplexobj(array) else (array,)
    reductions = (np.min, np.max) if refuses_infinity else (np.min,)
    extremes = []
    for part in parts:
        if part.size:
            extremes += [reduce(part) for reduce in reductions]

    if np.isnan(extremes).any():
        got = f"{trees.describe_array(array)} with {int(np.isnan(array).sum())} NaN"
        raise InputError(name, got, expected="no NaN (fill missing entries, or drop their rows)")
    if refuses_infinity and np.isinf(extremes).any():
        got = f"{trees.describe_array(array)} with {int(np.isinf(array).sum())} infinite entries"
        raise InputError(name, got, expected="finite numbers")


def split_parameters(
    x0: PyTree, *, name: str = "x0", training: bool = False
) -> tuple[PyTree, Callable[[PyTree], PyTree]]:
    """Separate the arrays that are optimized from the rest of a starting point.

    **Arguments:**
    - `x0`: a pytree of floating or complex arrays, an Equinox model, or a Flax NNX model. Of a model, only the
      parameters are optimized. Its activation functions, integer buffers and other states stay unchanged.
    - `name`: the name of `x0` in error messages.
    - `training`: whether to accept a Flax model in training mode.

    **Returns:** the arrays `x` to optimize, and a function `rebuild` such that `rebuild(x)` has the form of `x0`. For a
    model, `rebuild` is a `jax.tree_util.Partial` that holds the unchanged parts.

    **Raises:** `InputError` if there is nothing to optimize, if a plain container has a leaf that cannot be optimized,
    if an entry is not finite, or if a Flax model is in training mode although `training` is false.
    """
    refuse_torch_modules(name, x0)
    if is_nnx_module(x0):
        from flax import nnx  # the user's own installation

        if not training:
            _check_evaluation_mode(name, x0, nnx.iter_modules(x0))

        graph, x, other_states = nnx.split(x0, nnx.Param, ...)
        check_finite(name, x)
        return x, jax.tree_util.Partial(nnx.merge, graph, other_states)

    if not jax.tree.leaves(x0):
        raise InputError(name, got=f"{type(x0).__name__} without leaves", expected="at least one array to optimize")
    if _has_equinox_module(x0):
        parameters, static = eqx.partition(x0, eqx.is_inexact_array)
        if not jax.tree.leaves(parameters):
            raise InputError(
                name, got=f"{type(x0).__name__} without floating arrays", expected="a model with parameters"
            )
        x = cast_to_run_precision(parameters)
        rebuild = jax.tree_util.Partial(eqx.combine, static)
    else:
        x = _as_floating_arrays(name, x0)
        rebuild = _identity

    _refuse_empty_arrays(name, x)
    check_finite(name, x)
    return x, rebuild


def _refuse_empty_arrays(name: str, tree: PyTree) -> None:
    """Raise `InputError` if an array in the pytree has no entries. `name` is the pytree's name in the message."""
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        if leaf.size == 0:
            leaf_name = name + jax.tree_util.keystr(path)
            raise InputError(leaf_name, got=trees.describe_array(leaf), expected="an array with at least one entry")


def _as_floating_arrays(name: str, x0: PyTree) -> PyTree:
    """Convert each leaf of a starting point to an array, and refuse those that are not floating or complex."""
    x = as_arrays(x0)
    for path, leaf in jax.tree_util.tree_leaves_with_path(x):
        if not trees.is_floating(leaf):  # an integer start is almost always a mistake
            leaf_name = name + jax.tree_util.keystr(path)
            raise InputError(leaf_name, got=trees.describe_array(leaf), expected="a floating or complex array")
    return jax.tree.map(lambda leaf: leaf if isinstance(leaf, jax.Array) else _scalar_as_array(leaf), x)


def integers_to_floats(x0: PyTree) -> PyTree:
    """Convert the integers in a starting point to floats. A model stays as it is."""
    if is_nnx_module(x0) or _has_equinox_module(x0):
        return x0

    def to_float(leaf: PyTree) -> PyTree:
        is_integer = type(leaf) is int or getattr(getattr(leaf, "dtype", None), "kind", "") in ("i", "u")
        return leaf * 1.0 if is_integer else leaf

    return jax.tree.map(to_float, as_unrounded_arrays(x0))


def is_float64(x0: PyTree) -> bool:
    """Whether a starting point has only Python's numbers and float64 or complex128 arrays."""
    if is_nnx_module(x0):
        return False
    if _has_equinox_module(x0):
        x0 = jax.tree.leaves(eqx.filter(x0, eqx.is_inexact_array))
    leaves = jax.tree.leaves(integers_to_floats(x0))
    return all(type(leaf) in (float, complex) or getattr(leaf, "dtype", object) in _64_BIT_FLOATS for leaf in leaves)


def _scalar_as_array(leaf: np.ndarray | np.generic | float | complex) -> np.ndarray:
    """Convert a leaf to a NumPy array. A Python number gets JAX's default precision."""
    if isinstance(leaf, np.ndarray | np.generic):
        return np.asarray(leaf)
    return np.asarray(leaf, dtype=jax.dtypes.canonicalize_dtype(type(leaf)))


def _identity(x: PyTree) -> PyTree:
    return x


def is_nnx_module(x: object) -> bool:
    """Whether this is a Flax NNX model; Flax is not imported for it."""
    return _is_nnx_instance(x, "Module")


def is_nnx_optimizer(x: object) -> bool:
    """Whether this is Flax NNX's `Optimizer`."""
    return _is_nnx_instance(x, "Optimizer")


def _is_nnx_instance(x: object, name: str) -> bool:
    return any(base.__module__.startswith("flax.nnx") and base.__name__ == name for base in type(x).__mro__)


def _has_equinox_module(tree: PyTree) -> bool:
    """Whether any node of a pytree is an Equinox module."""
    nodes = jax.tree.leaves(tree, is_leaf=lambda node: isinstance(node, eqx.Module))
    return any(isinstance(node, eqx.Module) for node in nodes)


def _check_evaluation_mode(argument: str, model: object, modules: Iterable[tuple[object, object]]) -> None:
    """Refuse a Flax model in training mode: each step would have the same dropout mask, and lose batch statistics."""
    for _, module in modules:
        uses_dropout = getattr(module, "deterministic", None) is False
        uses_batch_statistics = getattr(module, "use_running_average", None) is False
        if uses_dropout or uses_batch_statistics:
            got = f"a {type(model).__name__} whose {type(module).__name__} is in training mode"
            raise InputError(argument, got, expected="a model in evaluation mode: call model.eval()")
