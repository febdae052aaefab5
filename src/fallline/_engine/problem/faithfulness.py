"""Whether the traced form of a function may stand for it. If not, it is called on numbers, with finite differences."""

from __future__ import annotations

import collections
import contextlib
import hashlib
from collections.abc import Callable, Hashable

import numpy as np
from jaxtyping import PyTree

from ...core.arrays import trees
from ...core.objectives._plain_calls import find_trace_mismatch
from ...core.objectives.binding import may_differ_from_trace
from ...core.objectives.host_functions import Flattener
from .compiled import Compiled
from .swallowed_errors import swallows_tracing_error

__all__ = ["trace_matches_plain_calls"]

_MAX_VERIFIED_FUNCTIONS = 32  # as many problems as keep their compiled code
_verified_functions: collections.OrderedDict[Hashable, None] = collections.OrderedDict()


def trace_matches_plain_calls(
    function: Compiled,
    evaluate_traced: Callable[[np.ndarray], np.ndarray],
    evaluate_plain: Callable[[PyTree], PyTree],
    start: PyTree,
    bounds: tuple[np.ndarray, np.ndarray],
    user_function: object,
    retrace: Callable[[], object],
) -> bool:
    """Return whether a compiled function gives the same values near `start` as plain calls of the user's function.

    `evaluate_traced` evaluates the compiled `function` at a flat point, and `evaluate_plain` calls `user_function` at a
    pytree. They are compared within the `bounds`. `retrace()` traces the user's function again.

    As a side effect, a function that may differ from its trace gets `function.matches_plain_calls_near`, with which the
    certificate repeats the comparison at the solution.
    """

    def agrees_near(point: PyTree) -> bool:
        with np.errstate(all="ignore"):
            return not find_trace_mismatch(evaluate_plain, evaluate_traced, point, *bounds)

    # A function with a `try`, for example, may catch a tracer's error and be traced as its handler. Agreement at the
    # start does not rule that out, since the function may really fail there. So also watch what it catches.
    if callable(user_function) and may_differ_from_trace(user_function):
        function.matches_plain_calls_near = lambda flat_x: agrees_near(
            Flattener(start).unflatten(flat_x, keeps_dtypes=True)
        )
        return agrees_near(start) and not swallows_tracing_error(retrace)

    # A plain call compiles each `scan` anew, so agreement is remembered for the same program with the same captured
    # arrays. Random noise that tracing has frozen changes one of these at each trace.
    constants_digest = hashlib.blake2b()
    for array in function.problem.consts:
        constants_digest.update(b"" if trees.is_random_key(array) else np.ascontiguousarray(array).tobytes())
    key = function.signature, getattr(user_function, "__code__", type(user_function)), constants_digest.digest()
    if key in _verified_functions:
        return True

    if not agrees_near(start):
        return False

    # `_verified_functions` is an ordered set, which forgets its oldest key.
    _verified_functions[key] = None
    if len(_verified_functions) > _MAX_VERIFIED_FUNCTIONS:
        with contextlib.suppress(KeyError):  # another thread was quicker
            _verified_functions.popitem(last=False)
    return True
