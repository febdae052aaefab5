"""A traced function is compared with a plain call on numbers before it is trusted.

Tracing can change a function without an error. A `try` block swallows the error of a tracer, and its penalty becomes
the objective. Random numbers from NumPy are drawn once and become constants.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import inspect
import random
import types
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from .._closures import nested_code
from .host_functions import Flattener

__all__ = ["TraceMismatch", "find_trace_mismatch", "may_change_when_traced", "real_vector"]

_RELATIVE_OFFSET = 1e-2  # relative distance of the compared point from the start, where terms often vanish or coincide
_RANDOM_GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)

# Limits on the relative difference of two results. A number of ULPs is a multiple of the machine epsilon.
_ROUNDING_ULPS = 100  # equal calls may differ by this much, since threads may sum in any order
_NEGLIGIBLE_DIFFERENCE = 1e-6  # a certificate neglects this much
_NEGLIGIBLE_ULPS = 1e4  # another order of summation in float32 can cause this much
_NEIGHBOR_ULPS = 4  # the point is moved by this much, to measure how the function magnifies rounding errors
_SENSITIVITY_MARGIN = 100  # times the effect of that move


class TraceMismatch(enum.StrEnum):
    """How a plain call differs from the traced program."""

    NOISE = "returns different values for the same point"
    TRACING = "computes something else under JAX's tracing than on numbers, as when `except` catches a tracer's error"


def real_vector(found: PyTree) -> np.ndarray:
    """Concatenate the arrays of the pytree `found` into one real NumPy vector, laid out as by `trees.flatten`."""
    if isinstance(found, np.ndarray | np.generic) and found.dtype.kind == "f":
        return found.ravel()

    parts = []
    for leaf in map(np.asarray, jax.tree.leaves(found)):
        parts += [np.real(leaf), np.imag(leaf)] if np.iscomplexobj(leaf) else [leaf]
    return np.concatenate([part.ravel() for part in parts]).astype(np.float64, casting="same_kind")


def find_trace_mismatch(
    plain_function: Callable[[PyTree], PyTree],
    traced_function: Callable[[np.ndarray], np.ndarray],
    start: PyTree,
    lower: np.ndarray | float = -np.inf,
    upper: np.ndarray | float = np.inf,
) -> TraceMismatch | None:
    """Compare the user's function with its traced program at a point near `start`.

    **Arguments:**
    - `plain_function`: the user's function. It takes a point with the structure of `start`.
    - `traced_function`: the traced program. It takes the flattened point, and returns a flat vector.
    - `lower`, `upper`: bounds of the flattened point. Neither function is called outside these bounds.

    **Returns:** the kind of mismatch. The result is None if the two agree, or if the user's function cannot be called
    on numbers.
    """
    flattener = Flattener(start)
    flat_start = flattener.flatten(start)
    eps = float(jnp.finfo(flat_start.dtype).eps)
    point = np.clip(_perturb(flat_start.astype(np.float64)), lower, upper)
    call_plain = functools.partial(_try_plain_call, plain_function, flattener, point)

    traced_value = traced_function(point)
    plain_value = call_plain(np.asarray)
    takes_numpy = plain_value is not None
    if not takes_numpy:
        plain_value = call_plain(jnp.asarray)
    if plain_value is None:
        return None

    difference = _relative_difference(plain_value, traced_value)
    rounding_level = _ROUNDING_ULPS * eps
    if difference <= rounding_level:
        return None

    # The function is random if two plain calls differ from each other too.
    repeated_value = call_plain(np.asarray if takes_numpy else jnp.asarray)
    if repeated_value is not None and _relative_difference(plain_value, repeated_value) > rounding_level:
        return TraceMismatch.NOISE

    # Accept a difference that is negligible, or that an ill-conditioned function can produce from rounding errors.
    negligible_level = max(_NEGLIGIBLE_DIFFERENCE, _NEGLIGIBLE_ULPS * eps)
    if difference <= negligible_level:
        return None
    neighbor = np.clip(point * (1 + _NEIGHBOR_ULPS * eps), lower, upper)
    effect_of_rounding = _relative_difference(traced_function(neighbor), traced_value)
    if difference <= _SENSITIVITY_MARGIN * effect_of_rounding:
        return None

    if takes_numpy and _is_due_to_array_type(traced_value, plain_value, call_plain(jnp.asarray), negligible_level):
        return None
    return TraceMismatch.TRACING


def _try_plain_call(
    function: Callable[[PyTree], PyTree],
    flattener: Flattener,
    flat_point: np.ndarray,
    as_array: Callable[[np.ndarray], np.ndarray | jax.Array],
) -> np.ndarray | None:
    """Call the user's function on arrays that `as_array` makes. Return the flat result, or None if the call fails."""
    with contextlib.suppress(Exception), np.errstate(all="ignore"):
        user_point = jax.tree.map(as_array, flattener.unflatten(flat_point, keeps_dtypes=True))
        return real_vector(function(user_point))
    return None


def _is_due_to_array_type(
    traced_value: np.ndarray, numpy_value: np.ndarray, jax_value: np.ndarray | None, tolerance: float
) -> bool:
    """Tell whether a traced value differs from a plain call on NumPy arrays only because it uses JAX arrays.

    `jax_value` is the result of a plain call on JAX arrays, or None if that call has failed.
    """
    agrees_on_jax_arrays = jax_value is not None and _relative_difference(jax_value, traced_value) <= tolerance

    # The two also agree if the user's code fails on all JAX arrays, catches the error, and returns a large penalty.
    return agrees_on_jax_arrays and not _looks_like_penalty(traced_value, numpy_value)


def _perturb(start: np.ndarray) -> np.ndarray:
    """Return a vector slightly off the starting point, since terms often vanish or coincide exactly at the start."""
    scales = np.where(start != 0, np.abs(start), 1)

    # The cosines give each coordinate a different relative offset.
    return start + _RELATIVE_OFFSET * scales * np.cos(np.arange(len(start)))


def _looks_like_penalty(value: np.ndarray, reference: np.ndarray) -> bool:
    """Whether `value` is NaN or far above a finite `reference`, as what an `except` block returns usually is."""
    with np.errstate(all="ignore"):
        is_comparable = np.linalg.norm(value) <= 2 * np.linalg.norm(reference)
    return bool(not is_comparable and np.isfinite(reference).all())


def _relative_difference(a: np.ndarray, b: np.ndarray) -> float:
    """Return max |a − b| over the largest entry. It is infinite if the shapes, or the non-finite positions, differ."""
    is_finite = np.isfinite(a)
    if a.shape != b.shape or np.any(is_finite != np.isfinite(b)):
        return np.inf

    a = a[is_finite]
    b = b[is_finite]
    size = max(float(np.max(np.abs(a), initial=0)), float(np.max(np.abs(b), initial=0)))
    return float(np.max(np.abs(a - b))) / size if size else 0.0


def may_change_when_traced(reachable: Sequence[object]) -> bool:
    """Tell whether a function may compute something else under JAX's tracing than on numbers.

    `reachable` has the function, and the functions, modules and objects that it can use. Two things are suspect: an
    exception handler, which can swallow a tracer's error, and random numbers from outside JAX, which tracing freezes.
    """
    uses_numpy = any(item is np for item in reachable)
    for item in reachable:
        if isinstance(item, _RANDOM_GENERATORS) or item is random or item is np.random:
            return True
        if not isinstance(item, types.FunctionType):
            continue

        for code in nested_code(item):
            # Python gives each generator an exception handler of its own, which is not the user's.
            is_generator = bool(code.co_flags & inspect.CO_GENERATOR)
            if code.co_exceptiontable and not is_generator:
                return True

            # This finds `np.random`, which is reached as an attribute.
            if uses_numpy and "random" in code.co_names:
                return True
    return False
