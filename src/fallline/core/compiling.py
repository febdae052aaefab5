"""Programs that run only a few times: a short compile time matters more than fast code."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
from jaxtyping import PyTree

from . import trees
from .problem import Problem
from .tracing.program import Static

__all__ = ["QuickProgram", "with_problem"]

_QUICKLY = 64  # with up to so many coordinates, compiling takes longer than computing

_QUICK = {"xla_cpu_use_fusion_emitters": False, "xla_backend_optimization_level": 0}


class QuickProgram:
    """`jax.jit`, but on the CPU XLA optimizes less, and needs a quarter of the time to compile."""

    def __init__(self, fn: Callable[..., Any], static: tuple[str, ...], donate: str | None = None):
        self._fn, self._static, self._donate = fn, static, donate
        functools.update_wrapper(self, fn)

    @functools.cached_property
    def _compiled(self) -> Any:
        options = (_are_known() or None) if jax.default_backend() == "cpu" else None
        return jax.jit(self._fn, static_argnames=self._static, donate_argnames=self._donate, compiler_options=options)

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._compiled(*args, **options)

    def lower(self, *args: Any, **options: Any) -> Any:
        """As the method of a jitted function."""
        return self._compiled.lower(*args, **options)

    def trace(self, *args: Any, **options: Any) -> Any:
        """As the method of a jitted function."""
        return self._compiled.trace(*args, **options)


def with_problem(fn: Callable[..., Any]) -> Callable[..., Any]:
    """Compile `fn(problem, x, *arrays)`; problems of the same program share the code."""

    def joined(leaves: list[Any], rest: Any, *, static: Static) -> Any:
        return fn(static.join(leaves), *rest)

    thorough, quick = jax.jit(joined, static_argnames="static"), QuickProgram(joined, ("static",))

    def program(x: PyTree) -> Any:
        return quick if trees.flat_size(x) <= _QUICKLY else thorough

    def call(problem: Problem, *rest: Any) -> Any:
        leaves, static = Static.split(problem)
        return program(rest[0])(leaves, rest, static=static)

    def lower(problem: Problem, *rest: Any) -> Any:
        leaves, static = Static.split(problem)
        return program(rest[0]).lower(leaves, rest, static=static)

    call.lower = lower  # type: ignore[attr-defined]
    return call


@functools.cache
def _are_known() -> dict[str, Any]:
    """Those of the options for quick compiling that this version of XLA has."""
    if _compiles(_QUICK):
        return _QUICK
    return {name: value for name, value in _QUICK.items() if _compiles({name: value})}


def _compiles(options: dict[str, Any]) -> bool:
    try:
        jax.jit(lambda: 0, compiler_options=options).lower().compile()
    except jax.errors.JaxRuntimeError:
        return False
    return True
