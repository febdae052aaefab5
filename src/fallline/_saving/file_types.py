"""The functions and time zones that a saved result may name, and the arrays of the user's models."""

from __future__ import annotations

import copy
import datetime
import re
from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import PyTree

from ..core.checkpoints.array_file import require_content
from ..core.errors import InputError, summarize_error
from ..core.models.tensors import is_torch_module

# pandas would open any file whose path follows "dateutil/".
_ZONE_NAME = re.compile(r"(?!dateutil)[A-Za-z][\w+-]*(/[\w+-]+){0,2}|[+-]\d\d:\d\d")

ACTIVATIONS: dict[str, Callable[..., PyTree]] = {
    name: getattr(jax.nn, name)
    for name in ("elu", "gelu", "identity", "leaky_relu", "relu", "sigmoid", "silu", "softplus", "tanh")
}


def describe_zone(time: datetime.datetime) -> str | int | None:
    """Return the name of a time's zone, or else its offset from UTC in seconds, or None if it has no zone."""
    offset = time.utcoffset()
    if offset is None:
        return None

    # These attributes are those of `zoneinfo`, pytz and dateutil.
    names = (getattr(time.tzinfo, attribute, None) for attribute in ("key", "zone", "_filename"))
    name = next(filter(None, names), "").rpartition("zoneinfo/")[2]
    return name if _ZONE_NAME.fullmatch(name) else int(offset.total_seconds())


def check_zone(zone: str | int) -> str | datetime.timezone:
    """Check what `describe_zone` has returned, and return it as a name or as a fixed offset."""
    if isinstance(zone, int):
        return datetime.timezone(datetime.timedelta(seconds=zone))
    require_content(_ZONE_NAME.fullmatch(zone), "the name of a time zone")
    return zone


def name_activation(function: object) -> str | None:
    """Return the key of a function in `ACTIVATIONS`, or None."""
    module = str(getattr(function, "__module__", ""))
    name = getattr(function, "__name__", "")
    if (module, name) == ("equinox.nn._mlp", "<lambda>"):  # the default of the last layer
        return "identity"
    return name if name in ACTIVATIONS and module == ACTIVATIONS[name].__module__ else None


def list_model_arrays(model: PyTree) -> dict[str, PyTree]:
    """Return the numbers of a user's model by name: its `state_dict`, or the leaves of a pytree but its functions."""
    if is_torch_module(model):
        return dict(model.state_dict())
    return {name: leaf for name, leaf in _name_leaves(model).items() if not callable(leaf)}


def fill_model(like: PyTree, arrays: dict[str, PyTree]) -> PyTree:
    """Return a copy of the user's model with the numbers that `list_model_arrays` has returned."""
    expected = "one of the same form as the saved model"
    if is_torch_module(like):
        model = copy.deepcopy(like)
        try:
            model.load_state_dict(arrays)
        except RuntimeError as error:
            raise InputError("model", summarize_error(error), expected) from None
        return model

    leaves = _name_leaves(like)
    if unmatched := (arrays.keys() - leaves.keys()) | (list_model_arrays(like).keys() - arrays.keys()):
        raise InputError("model", f"one that differs in {min(unmatched)}", expected)
    for name, array in arrays.items():
        is_for_jax = isinstance(array, np.ndarray) and isinstance(leaves[name], jax.Array)
        leaves[name] = as_jax_if_exact(array) if is_for_jax else array
    return jax.tree.unflatten(jax.tree.structure(like, lambda leaf: leaf is None), leaves.values())


def as_jax_if_exact(array: np.ndarray) -> np.ndarray | jax.Array:
    """Convert an array to JAX, unless that would round it to 32 bits."""
    is_exact = jax.dtypes.canonicalize_dtype(array.dtype, allow_extended_dtype=True) == array.dtype
    return jax.device_put(array) if is_exact else array


def _name_leaves(tree: PyTree) -> dict[str, PyTree]:
    paths_and_leaves = jax.tree.leaves_with_path(tree, lambda leaf: leaf is None)
    return {jax.tree_util.keystr(path).removeprefix("."): leaf for path, leaf in paths_and_leaves}
