"""`BoundedCacheJit`: `jax.jit` that releases the code of static arguments that are no longer in use.

JAX keeps thousands of programs for each function, for as long as that function lives. A loop over a constant in a
user's loss makes a new program of some megabytes in each round. So each variant gets a copy of the function of its own,
and only the recent copies are kept.
"""

from __future__ import annotations

import collections
import functools
import inspect
import threading
from collections.abc import Callable, Hashable, Mapping
from typing import Any

import jax
from jaxtyping import PyTree

from ..errors import is_inside_jax_transform
from ._forking import check_not_forked

__all__ = ["BoundedCacheJit", "JitVariant"]

_MAX_VARIANTS = 32  # more than a program alternates between, and some 100 MB of code

CompilerOptions = Mapping[str, bool | int | str]


class JitVariant:
    """A function traced once, and jitted with XLA's default options (`default_jit`) and with ours (`custom_jit`)."""

    def __init__(self, fn: Callable[..., Any], static: tuple[str, ...], donate: str | tuple[str, ...] | None):
        @functools.wraps(fn)
        def copy(*args: Any, **keywords: Any) -> Any:
            return fn(*args, **keywords)

        self._jit = functools.partial(jax.jit, copy, static_argnames=static, donate_argnames=donate)
        self.default_jit = self._jit()
        self.custom_jit: jax.stages.Wrapped | None = None

    def with_options(self, options: CompilerOptions | None) -> jax.stages.Wrapped:
        """The function, jitted with these options of the compiler."""
        return self.default_jit if options is None else self._jit(compiler_options=dict(options))

    def num_compiled(self) -> int:
        """Number of its compiled programs, which differ in dtypes or settings of JAX."""
        cache_size = getattr(self.custom_jit, "_cache_size", None)
        return 0 if cache_size is None else cache_size()


class BoundedCacheJit:
    """`jax.jit` of `fn`; `static` and `donate` name arguments. A subclass may choose options of the compiler."""

    def __init__(
        self, fn: Callable[..., Any], static: tuple[str, ...] = (), donate: str | tuple[str, ...] | None = None
    ):
        functools.update_wrapper(self, fn)
        self._new_variant = functools.partial(JitVariant, fn, static, donate)
        self._static_names = static
        self._parameter_names = list(inspect.signature(fn).parameters)
        self._plain_jit = self._new_variant().default_jit
        self._variants = collections.OrderedDict[Hashable, JitVariant]()
        self._lock = threading.Lock()
        self._num_released = 0

    def __call__(self, *args: Any, **keywords: Any) -> Any:
        return self._jitted(args, keywords)(*args, **keywords)

    def jitted_for_arguments(self, *args: PyTree, **keywords: PyTree) -> jax.stages.Wrapped:
        """The jitted function for arguments like these, which a caller with fixed shapes looks up once."""
        return self._jitted(args, keywords)

    def lower(self, *args: Any, **keywords: Any) -> jax.stages.Lowered:
        """Lower the function for these arguments, as the method `lower` of a jitted function does."""
        return self._jitted(args, keywords).lower(*args, **keywords)

    def trace(self, *args: Any, **keywords: Any) -> jax.stages.Traced:
        """Trace the function for these arguments, as the method `trace` of a jitted function does."""
        return self._jitted(args, keywords).trace(*args, **keywords)

    def compiler_options(self, trace: Callable[[], jax.stages.Traced]) -> CompilerOptions | None:
        """The options for the program that `trace()` returns; None for XLA's defaults."""
        return None

    def _jitted(self, args: tuple[Any, ...], keywords: dict[str, Any]) -> jax.stages.Wrapped:
        """Return the jitted function for a call with these arguments.

        The function is jitted separately for each combination of static arguments and array shapes. So the compiled
        code of one combination can be released without affecting the others.
        """
        # Inside a transformation, the function becomes a part of another program, so a plain `jit` is enough.
        if is_inside_jax_transform() or jax.config.jax_disable_jit:  # pyright: ignore[reportAttributeAccessIssue]
            return self._plain_jit

        check_not_forked()
        cache_entry = self._variant(self._make_cache_key(args, keywords))

        def trace_call() -> jax.stages.Traced:
            return cache_entry.default_jit.trace(*args, **keywords)

        if cache_entry.custom_jit is None:
            options = self.compiler_options(trace_call)
            cache_entry.custom_jit = cache_entry.with_options(options)
        return cache_entry.custom_jit

    def _make_cache_key(self, args: tuple[PyTree, ...], keywords: dict[str, PyTree]) -> Hashable:
        """Return a key made of a call's static arguments, and of the structure and shapes of its other arguments."""
        arguments = dict(zip(self._parameter_names, args, strict=False)) | keywords
        static_values = tuple(arguments.get(name) for name in self._static_names)
        dynamic_arguments = {name: value for name, value in arguments.items() if name not in self._static_names}
        leaves, structure = jax.tree.flatten(dynamic_arguments)
        shapes = [getattr(leaf, "shape", ()) for leaf in leaves]
        return (static_values, structure, *shapes)

    def _variant(self, key: Hashable) -> JitVariant:
        """Look up or create the copy for a key, and release the least recently used one if there are too many."""
        with self._lock:
            variant = self._variants.pop(key, None) or self._new_variant()
            self._variants[key] = variant
            if len(self._variants) > _MAX_VARIANTS:
                _, oldest = self._variants.popitem(last=False)
                self._num_released += oldest.num_compiled()
            return variant

    def _cache_size(self) -> int:
        """Number of programs that were compiled, the released ones included."""
        return self._num_released + sum(variant.num_compiled() for variant in self._variants.values())
