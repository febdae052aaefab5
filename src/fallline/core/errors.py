"""The errors that fallline raises, and checks of arguments that many functions share.

Every message is one line: the argument's name, what was passed, what was expected.
"""

from __future__ import annotations

import contextlib
import difflib
import inspect
import math
import warnings
from collections.abc import Callable, Iterable, Sequence
from typing import SupportsFloat, cast

import jax
import jax.core
import jax.extend.core as jex
import numpy as np
from jaxtyping import PyTree

__all__ = [
    "FalllineError",
    "InputError",
    "RunError",
    "call_or_raise_input_error",
    "check_callable",
    "check_choice",
    "check_count",
    "check_counts",
    "check_finite_number",
    "check_flag",
    "check_fraction",
    "check_nonnegative",
    "check_positive",
    "check_rate_or_schedule",
    "is_inside_jax_transform",
    "is_inside_jit",
    "is_traced",
    "join_first_names",
    "summarize_error",
    "warn_user",
]


# So that a message stays readable:
_MAX_LISTED_CHOICES = 16
_MAX_REASON_LENGTH = 240


class FalllineError(Exception):
    """Base class of the errors that fallline raises."""


class InputError(FalllineError, ValueError):
    """An argument cannot be used. The message names it, its value and what was expected."""

    def __init__(self, argument: str, got: object, expected: str):
        # An array's repr has lines of its own.
        super().__init__(" ".join(f"{argument}: got {got}; expected {expected}".split()))
        self.argument = argument

    def __reduce__(self) -> tuple[Callable[..., BaseException], tuple[object, ...], dict[str, object]]:
        """Pickle the finished message, since the arguments of the constructor need not pickle."""
        return _with_message, (type(self), *self.args), vars(self)


def _with_message(error_type: type[BaseException], *message: object) -> BaseException:
    """Rebuild a pickled error from its message, without calling its constructor."""
    error = error_type.__new__(error_type)
    error.args = message
    return error


class RunError(FalllineError, RuntimeError):
    """A run ended without converging and the caller asked for an exception."""


with jax.core.eval_context():  # the first import may happen inside `jit`
    _UNTRANSFORMED_STATE = jex.get_opaque_trace_state(convention="fallline")


def is_traced(tree: PyTree) -> bool:
    """Whether any leaf of ``tree`` is a JAX tracer, so that its value is not known on the host."""
    return any(isinstance(leaf, jax.core.Tracer) for leaf in jax.tree.leaves(tree))


def is_inside_jit() -> bool:
    """Whether the current code is being traced by `jit`, where every operation returns a tracer."""
    return is_traced(jax.device_put(np.float32(0)))


def is_inside_jax_transform() -> bool:
    """Whether the current code runs inside a transformation of JAX: `jit`, `vmap`, or a derivative."""
    return jex.get_opaque_trace_state(convention="fallline") != _UNTRANSFORMED_STATE


def _as_float(argument: str, value: object, expected: str = "a number") -> float | None:
    """Convert an argument that must be a real scalar to a float. Return None for a tracer, whose value is unknown."""
    if isinstance(value, jax.core.Tracer):
        return None

    # `float` would also accept booleans, numeric strings and arrays of one entry, which must be refused.
    number = None
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        if not isinstance(value, bool | str) and np.ndim(cast(np.ndarray, value)) == 0:
            number = float(cast(SupportsFloat, value))
    if number is None:
        raise InputError(argument, got=repr(value), expected=expected)

    if isinstance(value, int) and abs(value) >= 2**63:
        raise InputError(argument, got=f"{number:g}", expected="a whole number that fits in 64 bits")
    return number


def check_flag(argument: str, value: object) -> None:
    """Refuse anything but True and False."""
    if not isinstance(value, bool | np.bool_):
        raise InputError(argument, got=repr(value), expected="True or False")


def check_callable(argument: str, value: object) -> None:
    """Refuse anything but a function."""
    if not callable(value):
        raise InputError(argument, got=repr(value), expected="a function")


def check_positive(argument: str, value: object) -> None:
    """Refuse anything but a finite number above zero (tracers pass: their value is not known)."""
    number = _as_float(argument, value)
    if number is not None and not (number > 0 and math.isfinite(number)):
        raise InputError(argument, got=value, expected="a finite number above 0")


def check_finite_number(argument: str, value: object) -> None:
    """Refuse anything but a finite number."""
    number = _as_float(argument, value, "a finite number")
    if number is not None and not math.isfinite(number):
        raise InputError(argument, got=value, expected="a finite number")


def check_nonnegative(argument: str, value: object) -> None:
    """Refuse anything but a finite number of at least zero."""
    number = _as_float(argument, value)
    if number is not None and not (number >= 0 and math.isfinite(number)):
        raise InputError(argument, got=value, expected="a finite number of at least 0")


def check_rate_or_schedule(argument: str, value: object) -> None:
    """Refuse anything but a finite number of at least zero, or a schedule `count -> number`."""
    if not callable(value):
        check_nonnegative(argument, value)
        return

    expected = "a number, or a schedule: a function from the number of steps to a number"
    try:
        rate = jax.eval_shape(value, jax.ShapeDtypeStruct((), np.int32))
    except Exception as error:
        got = f"a schedule that fails with {type(error).__name__}"
        raise InputError(argument, got, expected) from error

    is_scalar = getattr(rate, "shape", None) == ()
    if not is_scalar or not np.issubdtype(rate.dtype, np.number):
        raise InputError(argument, got="a schedule that does not return a number", expected=expected)


def check_fraction(argument: str, value: object) -> None:
    """Refuse anything but a number of at least zero and below one."""
    number = _as_float(argument, value)
    if number is not None and not 0 <= number < 1:
        raise InputError(argument, got=value, expected="a number of at least 0 and below 1")


def check_count(argument: str, value: object, minimum: int) -> None:
    """Refuse anything but a whole number of at least ``minimum``."""
    number = _as_float(argument, value)
    if number is not None and (not number.is_integer() or number < minimum):
        raise InputError(argument, got=value, expected=f"a whole number of at least {minimum}")


def check_counts(argument: str, values: object, minimum: int) -> None:
    """Refuse anything but a sequence of at least one whole number, each at least `minimum`."""
    if not isinstance(values, Sequence | np.ndarray) or isinstance(values, str) or not len(values):
        raise InputError(argument, got=repr(values), expected="a sequence of at least one whole number")
    for value in values:
        check_count(argument, value, minimum)


def check_choice(argument: str, value: str, choices: Iterable[str]) -> None:
    """Refuse a name that is not among ``choices``, naming the nearest one."""
    names = sorted(choices)
    if isinstance(value, str) and value in names:
        return

    suggestions = difflib.get_close_matches(str(value), names, n=1)
    if not suggestions:
        suggestions = [name for name in names if name.startswith(str(value))]
    hint = f" (did you mean '{suggestions[0]}'?)" if suggestions and value else ""

    if len(names) > _MAX_LISTED_CHOICES:
        names = [*names[:_MAX_LISTED_CHOICES], "…"]
    raise InputError(argument, got=repr(value), expected=f"one of {', '.join(names)}{hint}")


def call_or_raise_input_error[Result](argument: str, label: str, run: Callable[[], Result]) -> Result:
    """Call `run`, which traces the user's function `label`, and report its failure as an `InputError` of `argument`."""
    try:
        return run()
    except FalllineError:
        raise
    except Exception as error:
        got = f"{label}, which fails at x0 with {summarize_error(error)}"
        raise InputError(argument, got, expected="a function that accepts x0") from error


def summarize_error(error: BaseException) -> str:
    """Return the type and the first paragraph of an error as one line, to be quoted in a message."""
    first_paragraph = str(error).split("\n\n")[0]
    reason = " ".join(first_paragraph.split()) or type(error).__name__
    if len(reason) > _MAX_REASON_LENGTH:
        reason = reason[: _MAX_REASON_LENGTH - 3] + "..."
    return f"{type(error).__name__}: {reason}"


def warn_user(message: str) -> None:
    """Issue a `UserWarning` that points at the line of the user's code which called fallline."""
    frame = inspect.currentframe()
    level = 0
    while frame is not None and frame.f_globals.get("__name__", "").startswith(("fallline.", "equinox.", "jax.")):
        frame = frame.f_back
        level += 1
    warnings.warn(message, stacklevel=level + 1)


def join_first_names(names: Sequence[str], max_count: int) -> str:
    """List at most `max_count` names for a message, as in "a, b and 3 more"."""
    listing = ", ".join(names[:max_count])
    if len(names) > max_count:
        listing += f" and {len(names) - max_count} more"
    return listing
