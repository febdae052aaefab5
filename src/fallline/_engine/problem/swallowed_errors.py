"""Whether a function's own `except` catches the error of a tracer, so that its trace is that of the handler."""

import sys
from collections.abc import Callable
from types import FrameType
from typing import TYPE_CHECKING

import jax

if TYPE_CHECKING:
    from _typeshed import TraceFunction

__all__ = ["swallows_tracing_error"]

_TRUSTED_LIBRARIES = ("jax", "jaxlib", "numpy", "equinox", "fallline")  # they try and catch on purpose


def swallows_tracing_error(trace: Callable[[], object]) -> bool:
    """Return whether the user's code catches an error of a JAX tracer while `trace()` runs to its end.

    The trace then shows the `except` handler instead of the function. Comparing values cannot reveal this where the
    handler's answer is right in most of the domain. So Python's `sys.settrace` hook watches for exceptions, in each
    frame outside of the numerical libraries.
    """
    errors: list[type] = []

    def on_call(frame: FrameType, event: str, argument: object) -> TraceFunction | None:
        """Return the hook for a new frame, or None to ignore a frame of a library."""
        return None if str(frame.f_globals.get("__name__")).partition(".")[0] in _TRUSTED_LIBRARIES else on_event

    def on_event(frame: FrameType, event: str, argument: tuple[type, BaseException, object]) -> TraceFunction:
        """Record an exception that a tracer has caused. For that event, `argument` is (type, error, traceback)."""
        if event == "exception" and _is_tracer_error(argument[1]):
            errors.append(argument[0])
        return on_event

    previous_hook = sys.gettrace()
    sys.settrace(on_call)  # for this thread alone
    try:
        trace()
    finally:
        sys.settrace(previous_hook)
    return bool(errors)


def _is_tracer_error(error: BaseException) -> bool:
    is_assignment = isinstance(error, TypeError) and "JAX arrays are immutable" in str(error)
    return is_assignment or isinstance(error, jax.errors.JAXTypeError | jax.errors.JAXIndexError)
