"""`jax.debug_nans` and `jax.debug_infs` inside the library.

NaN and infinity have ordinary uses here: records that are not written yet, missing bounds, rejected trial points. So
the switches are off while the library works, and apply to the user's objective where a run diverges.
"""

from __future__ import annotations

import contextvars
import functools
from collections.abc import Callable
from typing import Any

import jax

__all__ = ["allows_nonfinite", "rerun_with_nan_debugging"]

_user_debug_flags = contextvars.ContextVar[tuple[bool, bool]](
    "switches", default=(False, False)
)  # as the user set them


def allows_nonfinite[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function to run with `jax.debug_nans` and `jax.debug_infs` turned off.

    The user's settings are saved in the context variable `_user_debug_flags`, so that `rerun_with_nan_debugging` can
    turn them on again for the user's own functions.
    """

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        user_settings = bool(jax.debug_nans.value), bool(jax.debug_infs.value)
        if not any(user_settings):
            return function(*args, **kwargs)
        with _user_debug_flags.set(user_settings), jax.debug_nans(False), jax.debug_infs(False):
            return function(*args, **kwargs)

    return call


def rerun_with_nan_debugging(get_point: Callable[[], Any], *functions: Callable[[Any], Any]) -> None:
    """If the user had turned on `jax.debug_nans` or `jax.debug_infs`, call the functions at `get_point()` with it on.

    JAX then raises an error that names the operation whose result is not finite.
    """
    nans, infs = _user_debug_flags.get()
    if nans or infs:
        x = get_point()
        with jax.debug_nans(nans), jax.debug_infs(infs):
            for function in functions:
                function(x)
