"""Compile a program with no more effort than its work pays for. Only the CPU's compiler has these choices.

| effort | compile time | run time |
|---|---|---|
| quick | a sixth | 2 to 10 times as long |
| lean | a third | the same on small arrays, up to 5 times as long on large ones |
| medium | a third | the same in matrix products, a fifth longer in passes over large arrays |
| full | XLA's default | |

The effort follows from the traced program alone, never from timings or step limits, so that a call has the same bits
each time.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import equinox as eqx
import jax
from jaxtyping import PyTree

from ..arrays import trees
from ..objectives.problem import Problem
from ..tracing._merged_passes import calls_pytorch
from ..tracing._traversal import has_scan_with_barrier
from ..tracing._work import WorkEstimate, estimate_work
from ..tracing.program import StaticPart
from ._bounded_jit import BoundedCacheJit, CompilerOptions

__all__ = ["AdaptiveEffortJit", "QuickCompileJit", "jit_adaptive_effort", "jit_run_once", "jit_with_problem"]


_MAX_QUICK_COORDINATES = 64  # with up to so many coordinates, compiling takes longer than computing

_FAST_COMPILE_OPTIONS = {
    "xla_llvm_disable_expensive_passes": True,
    "xla_cpu_parallel_codegen_split_count": 1,  # splitting a small program costs more than it gains
}
_LEVEL_OPTION = "xla_backend_optimization_level"
_OPTIMIZATION_LEVELS = {"quick": 0, "lean": 1, "medium": 2}

# XLA compiles a small loop as one kernel, across its barriers. The rounding then depends on the number of iterations.
_SEPARATE_KERNELS_OPTIONS = {"xla_disable_hlo_passes": "small-while-loop-hoisting"}

# Up to so many array entries per operation, a lower effort is enough. Full effort costs some 4 ms more per operation.
_MAX_LEAN_ENTRIES = 512  # starting an operation takes about as long as computing so many entries
_MAX_LEAN_ENTRIES_IF_LONG = 4096
_MAX_LEAN_ENTRIES_BESIDE_PASSES = 16_384  # a step's own arithmetic is then a small part even of one pass
# Only full effort vectorizes Adam's update, which then takes a fifth of the time. So many repay it in 2,000 steps.
_MAX_SQUARE_ROOTS_BESIDE_PASSES = 256
_MAX_QUICK_ENTRIES_IF_RUN_ONCE = 200_000  # about 0.5 ms of unoptimized code
_MAX_LEAN_ENTRIES_IF_RUN_ONCE = 10_000_000  # about 3 ms of code that is not vectorized
# A program is long from so many operations on: full effort then costs seconds, which 10,000 steps do not repay.
_MIN_LONG_OPERATIONS = 400


class QuickCompileJit(BoundedCacheJit):
    """`jax.jit`, but on the CPU XLA optimizes less, and needs a quarter of the time to compile."""

    def compiler_options(self, trace: Callable[[], jax.stages.Traced]) -> CompilerOptions | None:
        return _options_for("quick")


class AdaptiveEffortJit(BoundedCacheJit):
    """`jax.jit` with the effort that the traced program calls for. `static` and `donate` name arguments.

    With `runs_once` it is set-up code, which runs a few times at most; else it may run any number of times.
    """

    def __init__(
        self, fn: Callable[..., Any], static: tuple[str, ...] = (), donate: str | None = None, runs_once: bool = False
    ):
        super().__init__(fn, static, donate)
        self._runs_once = runs_once

    def compiler_options(self, trace: Callable[[], jax.stages.Traced]) -> CompilerOptions | None:
        if jax.default_backend() != "cpu":
            return None
        traced = trace()
        options = self._effort_options(traced)
        if has_scan_with_barrier(traced.jaxpr):
            return {**(options or {}), **_SEPARATE_KERNELS_OPTIONS}
        return options

    def _effort_options(self, traced: jax.stages.Traced) -> CompilerOptions | None:
        program = traced.jaxpr
        effort = _choose_compile_effort(estimate_work(program.jaxpr), self._runs_once, calls_pytorch(program))
        user_wants_less = effort == "lean" and jax.config.read("jax_disable_most_optimizations")
        if effort == "full" or user_wants_less:
            return None
        return _options_for(effort)


class MatmulHeavyJit(AdaptiveEffortJit):
    """A `AdaptiveEffortJit` that spends its time in matrix products, so that medium effort replaces full effort."""

    def _effort_options(self, traced: jax.stages.Traced) -> CompilerOptions | None:
        if jax.config.read("jax_disable_most_optimizations"):
            return None
        return super()._effort_options(traced) or _options_for("medium")


def _choose_compile_effort(work: WorkEstimate, runs_once: bool, has_passes: bool = False) -> str:
    """Choose the compiler's effort from the mean number of array entries that an operation of the program computes."""
    if runs_once:
        if work.repeated_entries <= _MAX_QUICK_ENTRIES_IF_RUN_ONCE * work.operations:
            return "quick"
        if work.repeated_entries <= _MAX_LEAN_ENTRIES_IF_RUN_ONCE * work.operations:
            return "lean"
        return "full"

    if has_passes:  # PyTorch takes most of the time of such a program.
        if work.square_roots > _MAX_SQUARE_ROOTS_BESIDE_PASSES * work.operations:
            return "full"
        return "lean" if work.entries <= _MAX_LEAN_ENTRIES_BESIDE_PASSES * work.operations else "medium"

    is_long = work.operations >= _MIN_LONG_OPERATIONS
    max_entries = _MAX_LEAN_ENTRIES_IF_LONG if is_long else _MAX_LEAN_ENTRIES
    return "lean" if work.entries <= max_entries * work.operations else "full"


def jit_run_once[R](fn: Callable[..., R]) -> Callable[..., R]:
    """`equinox.filter_jit` for set-up code, which runs a few times at most."""
    return _filter_jit(fn, runs_once=True)


def jit_adaptive_effort[R](fn: Callable[..., R]) -> Callable[..., R]:
    """`equinox.filter_jit` for code that may run any number of times."""
    return _filter_jit(fn, runs_once=False)


class _Returned(eqx.Module):
    """The arrays of a result, and its other leaves with its structure."""

    arrays: list[Any]
    static_part: Any = eqx.field(static=True)


def _split_arrays(tree: PyTree) -> tuple[list[Any], tuple[Any, ...]]:
    """Split a pytree into its arrays and a hashable rest. That holds types too, to tell 1 from 1.0 and True."""
    leaves, structure = jax.tree.flatten(tree)
    rest = tuple(None if eqx.is_array(leaf) else (type(leaf), leaf) for leaf in leaves)
    return [leaf for leaf in leaves if eqx.is_array(leaf)], (structure, rest)


def _join_arrays(arrays: list[Any], static: tuple[Any, ...]) -> PyTree:
    """Put a pytree together again from the two results of `_split_arrays`."""
    structure, rest = static
    remaining_arrays = iter(arrays)
    leaves = [next(remaining_arrays) if typed_leaf is None else typed_leaf[1] for typed_leaf in rest]
    return jax.tree.unflatten(structure, leaves)


def _filter_jit[R](fn: Callable[..., R], *, runs_once: bool) -> Callable[..., R]:
    """Compile `fn` as `equinox.filter_jit` does: arrays are traced, and all other arguments and results are static.

    The compiler's effort is chosen from the size of the traced program (`AdaptiveEffortJit`). `runs_once` marks set-up
    code, which is worth less effort.
    """

    def of_arrays(arrays: list[Any], *, static: tuple[Any, ...]) -> _Returned:
        """Rebuild the arguments, call `fn`, and split its result into arrays and a static rest that can leave `jit`."""
        args, kwargs = _join_arrays(arrays, static)
        return _Returned(*_split_arrays(fn(*args, **kwargs)))

    of_arrays.__name__ = fn.__name__  # for profiles and JAX's logs
    program = AdaptiveEffortJit(of_arrays, ("static",), runs_once=runs_once)

    @functools.wraps(fn)
    def call(*args: Any, **kwargs: Any) -> R:
        arrays, static = _split_arrays((args, kwargs))
        returned = program(arrays, static=static)
        return _join_arrays(returned.arrays, returned.static_part)

    return call


def jit_with_problem(fn: Callable[..., Any]) -> Callable[..., Any]:
    """Compile `fn(problem, x, *arrays)`, so that problems with the same traced program share the compiled code.

    The result also has a method `lower`, as a jitted function does.

    For a point `x` with few coordinates, compiling takes longer than computing, so the compiler optimizes less.
    """

    def joined(leaves: list[PyTree], other_arguments: tuple[PyTree, ...], *, static: StaticPart) -> PyTree:
        """Call `fn` on the problem, rebuilt from its array leaves and its static part, and on the other arguments."""
        return fn(static.join(leaves), *other_arguments)

    full_program = BoundedCacheJit(joined, ("static",))
    quick_program = QuickCompileJit(joined, ("static",))

    def program_for(x: PyTree) -> BoundedCacheJit:
        return quick_program if trees.flat_size(x) <= _MAX_QUICK_COORDINATES else full_program

    def call(problem: Problem, x: PyTree, *arrays: PyTree) -> PyTree:
        leaves, static = StaticPart.split(problem)
        return program_for(x)(leaves, (x, *arrays), static=static)

    def lower(problem: Problem, x: PyTree, *arrays: PyTree) -> jax.stages.Lowered:
        leaves, static = StaticPart.split(problem)
        return program_for(x).lower(leaves, (x, *arrays), static=static)

    call.lower = lower  # type: ignore[attr-defined]
    return call


def _options_for(effort: str) -> CompilerOptions | None:
    """Return the compiler's options for an effort, or None if this backend or version of XLA has none of them."""
    if jax.default_backend() != "cpu":
        return None
    options = dict(_supported_options())
    if _LEVEL_OPTION in options:
        options[_LEVEL_OPTION] = _OPTIMIZATION_LEVELS[effort]
    return options or None


@functools.cache
def _supported_options() -> CompilerOptions:
    """Return those of the options for quick compiling that this version of XLA accepts."""
    quick = {**_FAST_COMPILE_OPTIONS, _LEVEL_OPTION: _OPTIMIZATION_LEVELS["quick"]}
    if _can_compile_with(quick):
        return quick
    return {name: value for name, value in quick.items() if _can_compile_with({name: value})}


def _can_compile_with(options: dict[str, bool | int]) -> bool:
    """Whether XLA accepts these options for a trivial program."""
    try:
        jax.jit(lambda: 0, compiler_options=options).lower().compile()
    except jax.errors.JaxRuntimeError:
        return False
    return True
