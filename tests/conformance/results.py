"""What holds for the result of every tool."""

import contextlib
import copy
import html
import io
import pickle

import jax
import numpy as np
import pytest

import fallline as fl
from fallline._saving.encoding import Encoder


def copy_aligned(leaf):
    """Copy an array to memory that JAX uses without copying it, as it does by chance with a user's array."""
    if type(leaf) is not np.ndarray or leaf.dtype.kind not in "biufc":
        return leaf
    memory = np.empty(leaf.nbytes + 64, np.uint8)
    aligned = memory[-memory.ctypes.data % 64 :][: leaf.nbytes].view(leaf.dtype).reshape(leaf.shape)
    aligned[...] = leaf
    return aligned


def run_and_check_ownership(call):
    """Run a `functools.partial`, and check that the result shares no memory with its NumPy arguments."""

    def is_leaf(node):
        return type(node) not in (list, tuple, dict)

    args, keywords = given = jax.tree.map(copy_aligned, (call.args, call.keywords), is_leaf=is_leaf)
    result = call.func(*args, **keywords)
    Encoder(held := []).encode(result)
    held = [np.asarray(array) for array in held if not jax.dtypes.issubdtype(array.dtype, jax.dtypes.prng_key)]
    for path, leaf in jax.tree.leaves_with_path(given, is_leaf):
        if isinstance(leaf, np.ndarray):
            assert not any(np.may_share_memory(leaf, array) for array in held), f"it holds the user's array {path}"
    return result


def check_result(result, file):
    """Check that a result is displayed, printed on Windows, saved, pickled and copied."""
    text = str(result)
    if not isinstance(result, fl.Fit):  # which has a table
        assert html.escape(text) in result._repr_html_()
    assert result._repr_mimebundle_() == {"text/plain": text}
    with contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO(), "cp1252")):
        print(result)

    fl.save(file, result)
    if not isinstance(result, fl.Fit | fl.Fits) and not hasattr(result, "_to_file"):
        dropped = vars(result).keys() - vars(fl.load(file)).keys()
        assert not dropped, f"_saving/saved_classes.toml lacks these fields of {type(result).__name__}"
    for other in (fl.load(file), pickle.loads(pickle.dumps(result)), copy.copy(result)):
        assert type(other) is type(result) and str(other) == text
        if isinstance(result, fl.Result):
            assert str(other.status) == str(result.status) and other.warnings == result.warnings
            np.testing.assert_equal(list_arrays(other.x), list_arrays(result.x))

    if isinstance(result, fl.Result):
        is_accepted = np.all(result.status.converged if isinstance(result, fl.Solution) else result.success)
        with contextlib.nullcontext() if is_accepted else pytest.raises(fl.RunError):
            assert result.raise_for_status() is result


def list_arrays(tree):
    return [np.asarray(leaf) for leaf in jax.tree.leaves(tree) if hasattr(leaf, "dtype")]
