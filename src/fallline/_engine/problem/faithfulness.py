"""Whether the traced form of a function may stand for it. If not, it is called on numbers, with finite differences."""

from collections.abc import Callable, Hashable

import numpy as np
from jaxtyping import PyTree

from ...core.arrays import trees
from ...core.objectives._plain_calls import find_trace_mismatch
from ...core.objectives.binding import may_differ_from_trace
from ...core.objectives.host_functions import Flattener
from ...core.tracing._widening import is_widening
from ...core.tracing.fingerprint import fingerprint
from ...core.tracing.program import StaticPart
from .compiled import Compiled
from .problem import Variables
from .programs import SharedSlots
from .swallowed_errors import swallows_tracing_error

__all__ = ["trace_matches_plain_calls"]

_verified_traces = SharedSlots[bool](max_keys=32)  # as many problems as keep their compiled code


def trace_matches_plain_calls(
    function: Compiled,
    evaluate_traced: Callable[[np.ndarray], np.ndarray],
    evaluate_plain: Callable[[PyTree], PyTree],
    variables: Variables,
    user_function: object,
    traced: PyTree,
    retrace: Callable[[], PyTree],
) -> bool:
    """Return whether a compiled function gives the same values near the start as plain calls of the user's function.

    **Arguments:**
    - `function`: the compiled version of `user_function`, which is the user's own Python function.
    - `evaluate_traced`: evaluates `function` at a flat point.
    - `evaluate_plain`: evaluates `user_function` at a pytree.
    - `variables`: the start, and the bounds of the test points.
    - `traced`: the trace of `user_function`. `retrace` makes another.
    """
    if is_widening():  # The function has been compared in its own precision.
        return True

    def agrees_near(point: PyTree) -> bool:
        with np.errstate(all="ignore"):
            return not find_trace_mismatch(evaluate_plain, evaluate_traced, point, variables.lower, variables.upper)

    def agrees_near_flat_point(flat_x: np.ndarray) -> bool:
        return agrees_near(Flattener(variables.template).unflatten(flat_x, keeps_dtypes=True))

    # A function with a `try` may catch an error that occurs only during tracing. The compiled function then computes
    # the `except` branch instead. So trace it again, and watch for a caught error.
    if callable(user_function) and may_differ_from_trace(user_function):
        # Store the comparison, so that the certificate can repeat it at the solution.
        function.matches_plain_calls_near = agrees_near_flat_point
        return agrees_near(variables.template) and not swallows_tracing_error(retrace)

    # A plain call compiles each operation, which can take as long as the run. Nothing in this code is suspect, so it is
    # needed only if a second trace is.
    proofs = _verified_traces.find(_identify_trace(function, user_function))
    if not proofs and (_is_trace_repeatable(traced, retrace) or agrees_near(variables.template)):
        proofs.append(True)
    return bool(proofs)


def _is_trace_repeatable(first_trace: PyTree, retrace: Callable[[], PyTree]) -> bool:
    """Return whether a second trace catches no error of a tracer, and has the same program and captured arrays.

    The two differ if tracing freezes random numbers, or another state.
    """
    traces = []
    if swallows_tracing_error(lambda: traces.append(retrace())):
        return False
    (second_trace,) = traces
    if StaticPart.split(first_trace)[1] != StaticPart.split(second_trace)[1]:
        return False
    pairs = zip(first_trace.consts, second_trace.consts, strict=True)
    return all(
        first is second or trees.is_random_key(first) or np.array_equal(first, second) for first, second in pairs
    )


def _identify_trace(function: Compiled, user_function: object) -> Hashable:
    """Return a key made of a compiled function's program, the user's code, and the arrays that the trace has captured.

    If tracing freezes random noise, the key changes with each trace.
    """
    constants = [array for array in function.problem.consts if not trees.is_random_key(array)]
    code = getattr(user_function, "__code__", type(user_function))
    return function.signature, code, fingerprint(*constants)
