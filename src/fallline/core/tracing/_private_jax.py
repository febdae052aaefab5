"""All that the library uses of the private parts of JAX and Equinox. A test fails when one of them moves.

The exception is `cli/launched.py`, which may import only the standard library.
"""

from __future__ import annotations

import contextlib
import enum
import importlib
import types
from collections.abc import Generator, Mapping
from typing import Protocol, TypeGuard, runtime_checkable

import jax
import jax.extend.core as jex
from jax.extend.backend import register_backend_factory
from jax.interpreters import partial_eval

from ..errors import FalllineError

__all__ = [
    "has_started_backend",
    "CALLBACK_LOGGER",
    "FlatCallback",
    "find_used_inputs",
    "is_debug_callback",
    "is_described_by_text",
    "is_error_check",
    "lend_closed_jaxpr",
    "read_jax_options",
    "stay_on_loopback",
    "using_jax_options",
]

CALLBACK_LOGGER = "jax._src.callback"  # It logs the errors that are raised in callbacks.


@runtime_checkable
class FlatCallback(Protocol):
    """The wrapper that JAX makes anew around a callback each time that it is traced."""

    callback_func: object
    in_tree: object


def is_debug_callback(value: object) -> TypeGuard[types.FunctionType]:
    """Whether this is the closure that `jax.debug.callback` makes anew each time that it is traced."""
    return isinstance(value, types.FunctionType) and value.__module__ == "jax._src.debugging"


def is_error_check(function: types.FunctionType) -> bool:
    """Whether this is a callback of `equinox.error_if`."""
    return function.__module__ == "equinox._errors"


def is_described_by_text(value: object) -> bool:
    """Whether a parameter of an equation has one of the private classes that print all that they hold."""
    cls = type(value)
    return cls.__module__.startswith("jax.") and cls.__name__ in ("UnspecifiedValue", "AbstractMesh", "FTTuple")


def find_used_inputs(jaxpr: jex.Jaxpr) -> list[bool]:
    """Tell for each input of a program whether an output depends on it, also through inner calls and scans."""
    _, is_used = partial_eval.dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    return is_used


def read_jax_options() -> dict[str, object]:
    """Return the options of JAX as this thread sees them, except those that hold an object such as a device."""
    states = importlib.import_module("jax._src.config").config_states
    plain_types = (bool, int, float, str, enum.Enum, types.NoneType)
    return {name: state.value for name, state in list(states.items()) if isinstance(state.value, plain_types)}


@contextlib.contextmanager
def using_jax_options(options: Mapping[str, object]) -> Generator[None]:
    """Within this block, give this thread the options that `read_jax_options` has returned in another."""
    states = importlib.import_module("jax._src.config").config_states
    with contextlib.ExitStack() as stack:
        for name, value in options.items():
            if name in states and states[name].value != value:
                stack.enter_context(states[name](value))
        yield


@contextlib.contextmanager
def lend_closed_jaxpr() -> Generator[None]:
    """Within this block, put `ClosedJaxpr` into the private module where `asdex` looks. JAX 0.12 has moved it."""
    private_names = vars(importlib.import_module("jax._src.core"))
    if "ClosedJaxpr" in private_names:
        yield
        return

    # The substitute is known to fit only where JAX has merged `ClosedJaxpr` and `Jaxpr` into one class.
    substitute = getattr(jex, "ClosedJaxpr", None)
    if substitute is None or substitute is not private_names.get("Jaxpr"):
        raise ImportError("it needs jax._src.core.ClosedJaxpr, for which this JAX has no known substitute")
    private_names["ClosedJaxpr"] = substitute
    try:
        yield
    finally:
        del private_names["ClosedJaxpr"]


_UNKNOWN_JAX_MESSAGE = (
    "JAX {} has changed the private functions that keep local processes on the loopback interface ({}); "
    "upgrade fallline, or install an earlier JAX"
)


def has_started_backend() -> bool:
    """Tell whether JAX has started its threads. This takes no lock, which in a forked process nobody may release."""
    return bool(getattr(importlib.import_module("jax._src.xla_bridge"), "_backends", None))


def stay_on_loopback() -> None:
    """Make collective operations between CPUs use the loopback interface.

    By default they use the address to which the machine's name resolves, and JAX has no public option to change that.
    So this replaces the factory of JAX's CPU backend, by private functions of JAX. If these have changed, it raises
    `FalllineError`.
    """
    try:
        from jax._src.config import cpu_collectives_implementation
        from jax._src.distributed import global_state
        from jax._src.xla_bridge import make_cpu_client
        from jaxlib._jax import make_gloo_tcp_collectives
    except ImportError as error:
        raise FalllineError(_UNKNOWN_JAX_MESSAGE.format(jax.__version__, error)) from error

    def make_loopback_client() -> object:
        try:
            return make_cpu_client(make_gloo_tcp_collectives(global_state.client, hostname="127.0.0.1"))  # type: ignore[arg-type]
        except (AttributeError, TypeError) as error:
            raise FalllineError(_UNKNOWN_JAX_MESSAGE.format(jax.__version__, error)) from error

    if cpu_collectives_implementation.value == "gloo":
        register_backend_factory("cpu", make_loopback_client, priority=0, fail_quietly=False)
