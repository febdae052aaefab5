"""Notice that a user's function no longer computes what it did when a result was made."""

from collections.abc import Callable

import jax
import jax.core
import numpy as np
from jaxtyping import ArrayLike, PyTree

from ..errors import InputError

__all__ = ["check_unchanged", "has_changed"]

_ROUNDINGS = 100  # by which the values may differ on another machine


def has_changed(evaluate: Callable[[], PyTree], original: PyTree) -> bool:
    """Tell whether a function no longer returns the `original` arrays. That cannot be told of a random function."""
    with jax.core.eval_context():  # the result may be in use inside `jit`
        current = evaluate()
        return not _agree(current, original) and _agree(evaluate(), current)


def check_unchanged(name: str, evaluate: Callable[[], PyTree], original: PyTree) -> None:
    """Raise an `InputError` if the user's function `name`, which `evaluate` calls, has changed."""
    if has_changed(evaluate, original):
        raise InputError(
            name,
            got="a function whose values have changed since the run, as when it reads the variable of a loop",
            expected="the function as it was: restore what it reads, or bind that by functools.partial and run again",
        )


def _agree(first: PyTree, second: PyTree) -> bool:
    has_same_structure = jax.tree.structure(first) == jax.tree.structure(second)
    return has_same_structure and all(map(_are_close, jax.tree.leaves(first), jax.tree.leaves(second)))


def _are_close(first: ArrayLike, second: ArrayLike) -> bool:
    """Compare to a third of the digits of the values' range, which leaves room for an adaptive integrator."""
    # The product promotes integers and 16-bit floats to a type that `np.finfo` knows.
    first = np.asarray(first) * np.float32(1)
    second = np.asarray(second) * np.float32(1)
    epsilon = max(np.finfo(first.dtype).eps, np.finfo(second.dtype).eps)
    finite = second[np.isfinite(second)]
    tolerance = epsilon ** (1 / 3) * np.abs(finite - finite[:1]).max(initial=0)
    return first.shape == second.shape and np.allclose(first, second, _ROUNDINGS * epsilon, tolerance, equal_nan=True)
