"""An error for a forked process that would hang: it has JAX's state from its parent, but none of JAX's threads."""

import os
import traceback

import jax

from ..errors import FalllineError
from ..tracing._private_jax import has_started_backend

__all__ = ["check_not_forked"]

_has_lost_threads = False


def check_not_forked() -> None:
    """Raise an error if this process cannot run compiled code."""
    if _has_lost_threads:
        raise FalllineError(
            "This process was forked after JAX had started, and would hang. Start the workers by spawn, as in "
            'multiprocessing.get_context("spawn").Pool(), or with joblib.'
        )


def _check_compilation(event: str, value: float, **_: object) -> None:
    """Check each compilation that the library causes. The user's own use of JAX is left alone."""
    modules = {frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None)}
    is_ours = any(name.startswith("fallline.") and not name.startswith(("fallline.cli", __name__)) for name in modules)
    if is_ours and "backend_compile" in event:
        check_not_forked()


def _notice_fork() -> None:
    global _has_lost_threads
    if has_started_backend() and not _has_lost_threads:
        _has_lost_threads = True
        jax.monitoring.register_scalar_listener(_check_compilation)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_notice_fork)
