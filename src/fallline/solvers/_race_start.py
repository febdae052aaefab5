"""The problem and the initial point of a race's runs with one key, converted from PyTorch where necessary."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays._keys import numpy_seed_from_key
from ..core.models._torch_call import recognize_torch_call
from ..core.models.tensors import is_torch_module
from ..core.models.torch_model import TorchModel
from ..core.models.torch_state import preserving_random_state
from ..core.objectives.problem import Problem
from ..core.running.sweep import is_start_sampler
from ._module_problems import bridge_for_solvers


class Start(NamedTuple):
    """The arguments of a run. `export` gives a point the form of `original`, which is the user's initial point.

    `model` computes the gradients of a loss in PyTorch. `collect_warnings` names parameters that a run has missed.
    """

    original: PyTree
    problem: Problem | Callable[..., PyTree]
    x0: PyTree
    args: tuple = ()
    has_aux: bool = False
    export: Callable[[PyTree], PyTree] = lambda x: x
    model: TorchModel | None = None
    collect_warnings: Callable[[], tuple[str, ...]] = tuple


def make_starts(
    problem: Problem | Callable[..., PyTree], x0: PyTree, args: tuple, has_aux: bool, keys: list[Array]
) -> list[Start]:
    """Return a start for each key. Each module needs its own problem, which holds its frozen parameters and buffers."""
    if is_torch_module(x0) or not is_start_sampler(x0):
        return [_convert(problem, x0, args, has_aux)] * len(keys)
    return [_convert(problem, _draw_point(x0, key), args, has_aux) for key in keys]


def keep_torch_precision(start: Start) -> contextlib.AbstractContextManager[object]:
    """Return a context in which tensors of 64 bits keep them, whatever JAX is set to."""
    has_float64 = start.x0 is not start.original and any(np.result_type(a) == "f8" for a in jax.tree.leaves(start.x0))
    return jax.enable_x64(True) if has_float64 else contextlib.nullcontext()


def seeding_torch(key: Array) -> contextlib.AbstractContextManager[None]:
    """Return a context in which the key has seeded the global generators. PyTorch's reads only 32 bits of a seed."""
    return preserving_random_state(int(np.random.SeedSequence(numpy_seed_from_key(key)).generate_state(1)[0]))


def _draw_point(draw: Callable[[Array], PyTree], key: Array) -> PyTree:
    """Draw an initial point. Modules take their weights from global generators, so the key must seed these."""
    point = draw(key)
    if not any(map(is_torch_module, jax.tree.leaves(point))):
        return point
    with seeding_torch(key):
        return draw(key)


def _convert(problem: Problem | Callable[..., PyTree], x0: PyTree, args: tuple, has_aux: bool) -> Start:
    if bridged := bridge_for_solvers(problem, x0):
        return Start(
            x0, bridged.problem, bridged.x0, args, has_aux, bridged.export, bridged.model, bridged.collect_warnings
        )
    if call := recognize_torch_call(problem, x0, args, has_aux, copies_module=True):
        return Start(
            x0, call.problem, call.problem.start, (), False, call.export, call.problem.model, call.collect_warnings
        )
    return Start(x0, problem, x0, args, has_aux)
