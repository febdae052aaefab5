"""Numerical errors of a function in JAX or PyTorch at a trial point, as when a factorization or an ODE solver fails.

Inside `tolerating_trial_errors` such a point has the value NaN, so that the solver shortens its step.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import logging
import re
import traceback
from collections.abc import Callable, Generator

from ..errors import FalllineError, InputError, summarize_error
from ..tracing._private_jax import CALLBACK_LOGGER

_NUMERICAL_ERRORS = (RuntimeError, ArithmeticError, ValueError, AssertionError)

# PyTorch and JAX report a lack of memory, and a failure of a device or a connection, as a `RuntimeError` too.
_SYSTEM_ERROR_NAMES = frozenset({"OutOfMemoryError", "AcceleratorError", "DistError"})
_SYSTEM_MESSAGES = re.compile(
    r"out of memory|not enough memory|allocate memory|bad_alloc|ALLOC_FAILED|CUDA error|\bgloo\b|\bNCCL\b"
    r"|connection (closed|reset|refused)|^(RESOURCE_EXHAUSTED|UNAVAILABLE|DEADLINE_EXCEEDED)",
    re.IGNORECASE,
)
_SYSTEM_MODULES = ("torch.distributed.distributed_c10d",)
_DOMAIN_CHECKING_FUNCTIONS = ("binary_cross_entropy", "gaussian_nll_loss")


@dataclasses.dataclass
class TrialErrors:
    """The `first` numerical error at a trial point, the `last` one, and their `count`."""

    first: BaseException | None = None
    last: BaseException | None = None
    count: int = 0
    fatal: BaseException | None = None  # an error of another kind, with which a function has ended the run
    callback_error: BaseException | None = None  # the latest one inside a callback of JAX, which passes on only text

    @property
    def warnings(self) -> tuple[str, ...]:
        """A warning that names the first error, if there was one."""
        if not isinstance(self.first, Exception):
            return ()
        trials = "1 trial point, which was" if self.count == 1 else f"{self.count} trial points, which were"
        return (f"the function failed at {trials} rejected; the first error was {summarize_error(self.first)}",)


_current_errors = contextvars.ContextVar[TrialErrors | None]("trial_errors", default=None)


@contextlib.contextmanager
def tolerating_trial_errors() -> Generator[TrialErrors]:
    """Run a block in which `evaluate_trial` notes numerical errors. Others leave it as the user's code raised them."""
    errors = TrialErrors()

    def keep_callback_error(record: logging.LogRecord) -> bool:
        """Take the error from a record of JAX's log, and drop the record, which would print a traceback."""
        errors.callback_error = record.exc_info[1] if record.exc_info else None
        return errors.callback_error is None

    # This filter comes first, since others drop the records that they know.
    filters = logging.getLogger(CALLBACK_LOGGER).filters
    filters.insert(0, keep_callback_error)
    token = _current_errors.set(errors)
    try:
        yield errors
    except Exception as report:
        if errors.fatal is None or report is errors.fatal or _find_original(report, errors) is not errors.fatal:
            raise
        raise errors.fatal from errors.fatal.__cause__
    finally:
        _current_errors.reset(token)
        filters.remove(keep_callback_error)


def current_trial_errors() -> TrialErrors:
    """Return the errors of the enclosing `tolerating_trial_errors`, which are none without such a block."""
    return _current_errors.get() or TrialErrors()


def evaluate_trial[Result](
    evaluate: Callable[[], Result], undefined: Callable[[], Result], is_start: Callable[[], bool]
) -> Result:
    """Return `evaluate()`, or `undefined()` if it fails with a numerical error at a point other than the start.

    Outside `tolerating_trial_errors` no warning could name the error, so only PyTorch's checks of a domain count.
    """
    try:
        return evaluate()
    except Exception as report:
        errors = _current_errors.get()
        error = _find_original(report, errors)
        if errors is None:
            if is_torch_domain_error(error):
                return undefined()
            raise
        if is_start():
            raise
        if not _is_numerical(error):
            errors.fatal = error
            raise

        # The frames of a stored error would keep their tensors and autograd's graph alive.
        traceback.clear_frames(error.__traceback__)
        errors.first = errors.first or error
        errors.last = error
        errors.count += 1
        return undefined()


def is_torch_domain_error(error: BaseException) -> bool:
    """Return whether a factorization of PyTorch has failed, or a distribution or a loss has refused its input."""
    if error.__traceback__ is None:
        return False
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    is_from_distribution = frame.f_globals.get("__name__", "").startswith("torch.distributions")
    is_from_loss = frame.f_code.co_name in _DOMAIN_CHECKING_FUNCTIONS
    is_from_factorization = type(error).__module__.startswith("torch") and type(error).__name__.endswith("LinAlgError")
    return is_from_distribution or is_from_loss or is_from_factorization


def _find_original(report: BaseException, errors: TrialErrors | None) -> BaseException:
    """Return the error that the user's code raised, which this library or a callback of JAX may have wrapped."""
    while isinstance(report, InputError) and report.__cause__ is not None:
        report = report.__cause__
    in_callback = None if errors is None else errors.callback_error
    is_quoted = in_callback is not None and type(in_callback).__name__ in str(report)
    return in_callback if in_callback is not None and is_quoted else report


def _is_numerical(error: BaseException) -> bool:
    if not isinstance(error, _NUMERICAL_ERRORS) or isinstance(error, NotImplementedError | FalllineError):
        return False
    has_system_class = any(base.__name__ in _SYSTEM_ERROR_NAMES for base in type(error).__mro__)
    modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(error.__traceback__)]
    is_from_collective = any(module in _SYSTEM_MODULES for module in modules)
    return not (has_system_class or is_from_collective or _SYSTEM_MESSAGES.search(str(error)))
