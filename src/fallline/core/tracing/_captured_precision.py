"""Switch JAX to 64 bits around functions of the user's that JAX may have traced in 32 bits, or will trace so later.

JAX keeps its conversion of a captured NumPy array for as long as any trace holds it, whatever `jax_enable_x64` is by
then. Code that uses the array thus fails in the other precision, until those traces are dropped.
"""

import contextlib
from collections.abc import Generator

import jax
import numpy as np

from .._closures import list_user_objects

__all__ = ["switching_to_64_bits"]

_WIDE_DTYPES = (np.dtype(np.float64), np.dtype(np.int64))  # JAX cannot take those with the other byte order.
_JITTED_TYPE = type(jax.jit(abs))


@contextlib.contextmanager
def switching_to_64_bits(*arguments: object) -> Generator[None]:
    """Run a block in 64 bits, so that the functions and arrays among the user's `arguments` work in it and after it."""
    if jax.config.read("jax_enable_x64"):
        yield
        return
    reached = [item for root in arguments for item in (list_user_objects(root) if callable(root) else [root])]
    arrays = [item for item in reached if type(item) is np.ndarray and item.dtype in _WIDE_DTYPES]
    jitted = [item for item in reached if arrays and _is_jitted_by_user(item)]

    def drop_traces() -> None:
        for function in jitted:
            function.clear_cache()  # pyright: ignore[reportAttributeAccessIssue]

    drop_traces()
    try:
        with jax.enable_x64(True):
            # Any other jitted function may share an array, and only the loss of all compiled programs frees it then.
            if arrays and _is_any_held_in_32_bits(arrays):
                jax.clear_caches()
            yield
    finally:
        drop_traces()


def _is_jitted_by_user(item: object) -> bool:
    return type(item) is _JITTED_TYPE and not str(getattr(item, "__module__", "")).startswith("jax.")


def _is_any_held_in_32_bits(arrays: list[np.ndarray]) -> bool:
    return any(constant.dtype.itemsize < 8 for constant in jax.make_jaxpr(lambda: arrays)().consts)
