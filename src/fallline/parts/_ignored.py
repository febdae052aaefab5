"""The warning for an option that has no effect in a call. It is no error, since such calls of releases must work."""

from __future__ import annotations

from numbers import Real

from ..core.errors import warn_user

__all__ = ["differs_from_default", "warn_of_ignored_options"]


def warn_of_ignored_options(reason: str, **is_given: bool) -> None:
    """Warn of each option whose flag is true: `warn_of_ignored_options("with psd=True", balance=balance != 0.5)`."""
    for option, should_warn in is_given.items():
        if should_warn:
            warn_user(f"{option} has no effect {reason}")


def differs_from_default(value: object, default: float) -> bool:
    """Tell whether an option is a plain number other than its default. An array may be a default that JAX converted."""
    return isinstance(value, Real) and value != default
