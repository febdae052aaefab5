"""Exceptions and Ctrl-C reach the caller, as they do from SciPy."""

from __future__ import annotations

import traceback
from collections.abc import Generator
from contextlib import contextmanager

from ..._engine.problem.domain_errors import FailureLog, is_domain_error, log_failures
from ...core.running._interrupts import raising_interrupts
from ...core.tracing._captured_precision import switching_to_64_bits

__all__ = ["is_from_user", "is_numerical_breakdown", "scipy_call_context"]

_LIBRARIES = ("fallline", "numpy", "scipy")


@contextmanager
def scipy_call_context(*functions: object) -> Generator[FailureLog]:
    """Set up one call of a function of SciPy's. JAX has 64 bits meanwhile, since the user's `functions` may use it."""
    with switching_to_64_bits(*functions), raising_interrupts(), log_failures() as failures:
        yield failures


def is_from_user(error: BaseException) -> bool:
    """Whether an exception has passed through the user's code."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(module.partition(".")[0] not in _LIBRARIES for module in modules)


def is_numerical_breakdown(error: BaseException) -> bool:
    """Whether SciPy's own arithmetic has failed, as on a singular matrix or one that is not finite."""
    return is_domain_error(error) and not is_from_user(error)
