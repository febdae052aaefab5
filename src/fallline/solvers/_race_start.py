"""The problem and the initial points of a race, which are converted from PyTorch only for a solver that needs it."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays._keys import numpy_seed_from_key
from ..core.errors import InputError
from ..core.models._torch_call import recognize_torch_call
from ..core.models._torch_point import find_first_parameter
from ..core.models._torch_recognition import computes_in_pytorch
from ..core.models._torch_row_mean import is_mean_of_rows
from ..core.models.tensors import is_tensor, is_torch_module
from ..core.models.torch_random import preserving_random_state
from ..core.objectives._sparse_arguments import with_sparse_tensors
from ..core.objectives.problem import FiniteSum, Objective, Problem, refuse_group
from ..core.objectives.stream import Stream
from ..core.running.sweep import is_start_sampler
from ._module_problems import bridge_for_solvers


class Start(NamedTuple):
    """The arguments of a compiled run. `export` gives a point the user's form.

    `collect_warnings` names parameters that a run has missed.
    """

    problem: Problem | Callable[..., PyTree]
    x0: PyTree
    args: tuple = ()
    has_aux: bool = False
    export: Callable[[PyTree], PyTree] = lambda x: x
    collect_warnings: Callable[[], tuple[str, ...]] = tuple
    is_bridged: bool = False


def draw_points(x0: PyTree, keys: list[Array]) -> list[PyTree]:
    """Return the initial point of each key."""
    if is_torch_module(x0) or not is_start_sampler(x0):
        return [x0] * len(keys)
    return [_draw_point(x0, key) for key in keys]


def _draw_point(draw: Callable[[Array], PyTree], key: Array) -> PyTree:
    """Draw an initial point. Modules take their weights from global generators, so the key must seed these."""
    point = draw(key)
    if not has_torch_parts(point):
        return point
    with preserving_random_state(derive_torch_seed(key)):
        return draw(key)


def has_torch_parts(point: PyTree) -> bool:
    """Tell whether a point holds a module or a tensor."""
    return any(is_torch_module(leaf) or is_tensor(leaf) for leaf in jax.tree.leaves(point))


def derive_torch_seed(key: Array) -> int:
    """Return a seed of 32 bits, since PyTorch's generator reads no more."""
    return int(np.random.SeedSequence(numpy_seed_from_key(key)).generate_state(1)[0])


def find_torch_problem(
    problem: Problem | Callable[..., PyTree], x0: PyTree, args: tuple, has_aux: bool
) -> Objective | FiniteSum | Stream | None:
    """Return the problem if a plain loop in PyTorch can train on it, and otherwise None."""
    if isinstance(problem, Stream) and not has_torch_parts(x0):
        raise InputError("problem", "a Stream for a point in JAX", expected="a FiniteSum, or a point in PyTorch")
    if not has_torch_parts(x0):
        return None
    if not isinstance(problem, Problem):
        problem = Objective(problem, args, has_aux=has_aux)
    elif args or has_aux:
        raise InputError("args", got="args or has_aux", expected=f"neither: {problem.label} has its own data")
    if type(problem) is Objective and computes_in_pytorch(problem, x0):
        return with_sparse_tensors(problem, find_first_parameter)
    if isinstance(problem, FiniteSum | Stream) and is_mean_of_rows(problem, x0):
        refuse_group(problem)
        return problem
    return None


def convert_start(problem: Problem | Callable[..., PyTree], x0: PyTree, args: tuple, has_aux: bool) -> Start:
    """Return the arguments in JAX. Each module needs its own problem, which holds its frozen parameters and buffers."""
    if bridged := bridge_for_solvers(problem, x0):
        return Start(bridged.problem, bridged.x0, args, has_aux, bridged.export, bridged.collect_warnings, True)
    if call := recognize_torch_call(problem, x0, args, has_aux, copies_module=True):
        return Start(call.problem, call.problem.start, (), False, call.export, call.collect_warnings, True)
    return Start(problem, x0, args, has_aux)
