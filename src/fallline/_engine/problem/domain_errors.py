"""Exceptions by which a NumPy function says that a point is outside of its domain, as `math.log(-1)` does.

The solver treats such a point as one with the value NaN, and steps back. Any other exception ends the run, unless
the solver is only probing around a point at which it has already ended.
"""

import contextvars
import dataclasses
import dis
import functools
import math
from collections.abc import Callable, Generator
from contextlib import contextmanager
from types import FrameType

import numpy as np

from ...core.errors import InputError

__all__ = ["FailureLog", "is_domain_error", "log_failures", "report_failure"]

# Code that raises a plain `ValueError` for a matrix that is not finite or not positive semidefinite.
_CHECKING_FUNCTIONS = ("asarray_chkfinite",)
_CHECKING_MODULES = ("scipy.stats._multivariate",)


def is_domain_error(error: BaseException) -> bool:
    """Return whether an exception means that a point is outside of a function's domain, and is no bug in it.

    That holds for errors of arithmetic and of linear algebra. A plain `ValueError` counts only if it comes from NumPy's
    or SciPy's checks of an array's values, or from a function of the module `math`, as in `math.log(-1)`.
    """
    if isinstance(error, ArithmeticError | np.linalg.LinAlgError):
        return True
    if type(error) is not ValueError or error.__traceback__ is None:
        return False

    innermost = error.__traceback__
    while innermost.tb_next is not None:
        innermost = innermost.tb_next
    frame = innermost.tb_frame
    if frame.f_code.co_name in _CHECKING_FUNCTIONS or frame.f_globals.get("__name__") in _CHECKING_MODULES:
        return True

    # A function of `math` is written in C and has no frame, so its caller's is the last. The error is attributed to it
    # if the failing instruction is no `raise`, and its line refers to `math`.
    is_raise_statement = dis.opname[frame.f_code.co_code[innermost.tb_lasti]] == "RAISE_VARARGS"
    return not is_raise_statement and _line_uses_math_module(frame, innermost.tb_lineno)


def _line_uses_math_module(frame: FrameType, line: int) -> bool:
    """Whether a line of a frame's code loads the module `math`, or one of its functions."""
    variables = frame.f_globals | frame.f_locals
    for instruction in dis.get_instructions(frame.f_code):
        is_on_line = instruction.positions is not None and instruction.positions.lineno == line
        if not (is_on_line and instruction.opname.startswith("LOAD_")):
            continue
        names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
        loaded = [variables.get(name) for name in names if isinstance(name, str)]
        if any(value is math or getattr(value, "__self__", None) is math for value in loaded):
            return True
    return False


@dataclasses.dataclass
class FailureLog:
    """The first exception of a user's function, and whether a second call at the same point failed too.

    A block that `is_probing` tries points far from the descent, where the function may not work. Its log keeps only
    an exception that would end the run elsewhere. The `outer` log of a caller still sees those of all kinds.
    """

    is_probing: bool
    outer: FailureLog | None
    error: BaseException | None = None
    is_repeatable: bool = True

    def raise_unless_avoided(self, *, has_succeeded: bool) -> None:
        """Raise the exception, unless it belongs to a point that a successful run has only tried."""
        if self.error is not None and not (has_succeeded and self.is_repeatable):
            raise self.error


_current_failure_log = contextvars.ContextVar[FailureLog | None]("failure_log", default=None)


@contextmanager
def log_failures(*, is_probing: bool = False) -> Generator[FailureLog]:
    """Keep the first exception of the functions in this block, for callers that must not hide it."""
    log = FailureLog(is_probing, outer=_current_failure_log.get())
    with _current_failure_log.set(log):
        yield log


def report_failure(error: Exception, repeat_call: Callable[[], object], valid_call: Callable[[], object]) -> bool:
    """Log the exception of a call, and return whether the solver may step back from its point.

    `repeat_call` makes the failed call again. `valid_call` has succeeded before, so it fails only during an outage.
    """
    cause = error.__cause__ if isinstance(error, InputError) and error.__cause__ else error
    fails_again = functools.cache(functools.partial(_fails, repeat_call))
    is_avoidable = is_domain_error(cause)

    log = _current_failure_log.get()
    if log is not None and log.is_probing and not is_avoidable:
        is_avoidable = not _fails(valid_call) and fails_again()
        if is_avoidable and log.error is None:
            log.error = error
    while log is not None and log.is_probing:
        log = log.outer
    if log is not None and log.error is None:
        log.error = cause
        log.is_repeatable = fails_again()
    return is_avoidable


def _fails(call: Callable[[], object]) -> bool:
    """Return whether a call raises an exception."""
    try:
        call()
    except Exception:  # of any kind, since it is the user's
        return True
    return False
