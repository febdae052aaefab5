"""A problem with a module of PyTorch as its point, as a problem in JAX that all solvers take."""

from __future__ import annotations

import copy
import dataclasses
import functools
import operator
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

import equinox as eqx
import jax
import numpy as np
from jaxtyping import PyTree

from ..core.arrays._exact_integers import recall_unrounded
from ..core.errors import InputError, warn_user
from ..core.models._torch_blocks import choose_placement
from ..core.models._torch_bridge import Bridge
from ..core.models._torch_dropout import without_dropout
from ..core.models._torch_point import TorchPoint
from ..core.models._torch_reach import describe_unreached
from ..core.models._torch_recognition import computes_in_pytorch
from ..core.models._torch_sampled import (
    BridgedLoss,
    BridgedProblem,
    HasLevels,
    compute_first_losses,
)
from ..core.models._torch_settings import MirroredLoss
from ..core.models._torch_stream import HostBatches
from ..core.models.entry import HasFunctions, bridge_fields, from_jax, to_jax
from ..core.models.tensors import Module, Tensor, as_array, import_torch, is_tensor, is_torch_module, move_batch
from ..core.models.torch_model import TorchModel
from ..core.objectives._table_loss import read_exact_data
from ..core.objectives._tensor_meaning import needs_tensors
from ..core.objectives._wide_integers import joining_words
from ..core.objectives.constrained import Constrained
from ..core.objectives.constraint_forms import ConstraintSpec, parse_constraints
from ..core.objectives.problem import FiniteSum, refuse_group
from ..core.objectives.stream import Stream

if TYPE_CHECKING:
    from ..distributed import Sharded

__all__ = ["bridge_constraints", "bridge_for_solvers", "pool_workers"]


def bridge_for_solvers(problem: object, x0: PyTree, *, is_private: bool = False) -> BridgedProblem | None:
    """Convert a problem with data that computes in PyTorch. Return None for any other problem."""
    if is_torch_module(x0) and (isinstance(problem, Stream) or hasattr(problem, "workers")):
        return _bridge_batches(problem, x0, is_private=is_private)
    if isinstance(problem, HasFunctions) and any(map(is_torch_module, jax.tree.leaves(x0))):
        if hasattr(problem, "workers"):
            return _bridge_workers(cast("Sharded", problem), to_jax(x0, "x0"))
        bridged = problem._bridge_functions()  # pyright: ignore[reportPrivateUsage]
        if isinstance(bridged, FiniteSum):
            bridged = recall_unrounded(bridged)
        return BridgedProblem(bridged, to_jax(x0, "x0"), from_jax)
    if isinstance(problem, Constrained) and is_torch_module(x0):
        return BridgedProblem(bridge_fields(problem, "objective", "constraints"), to_jax(x0, "x0"), from_jax)
    if isinstance(problem, HasLevels) and computes_in_pytorch(problem, x0):
        return problem._bridge_levels(x0)  # pyright: ignore[reportPrivateUsage]
    if type(problem) is FiniteSum and computes_in_pytorch(problem, x0):
        return _bridge_sum(problem, x0)
    return None


def pool_workers(problem: PyTree, x0: PyTree) -> PyTree:
    """Restate the `Sharded` problem of a module as a mean over rows, for the default solver. Others stay."""
    if not (is_torch_module(x0) and hasattr(problem, "workers")):
        return problem
    from ..distributed import Sharded  # This package takes long to import.

    if not isinstance(problem, Sharded):
        return problem
    if type(problem) is not Sharded or problem.workers.mesh is not None:
        expected = "one such as optimizer(optax.adam, learning_rate=1e-3); the default takes a FiniteSum of the rows"
        raise InputError("solver", got=f"None for {problem.label} and a PyTorch module", expected=expected)

    data = jax.device_get(recall_unrounded(problem.data))
    shards = [jax.tree.map(operator.itemgetter(worker), data) for worker in range(problem.workers.count)]
    if problem.batch_size is None:  # The loss was promised all rows of a worker at once.
        return Stream(problem.loss, shards)
    return FiniteSum(problem.loss, jax.tree.map(lambda *parts: np.concatenate(parts), *shards), problem.batch_size)


def bridge_constraints(
    constraints: object, model: TorchModel, get_point: Callable[[], PyTree], order: Callable[[PyTree], list[PyTree]]
) -> object:
    """Convert those constraints that compute in PyTorch to functions of a solver's arrays.

    `get_point` returns the model's parameters in the user's form, and `order` lists a point's arrays in their order.
    """

    def convert(constraint: ConstraintSpec) -> ConstraintSpec:
        def compute(_: None) -> list[Tensor]:
            return jax.tree.leaves(constraint.function(get_point()))

        with model.using_parameters(model.x):
            if constraint.matrix is not None or not needs_tensors(constraint.function, get_point()):
                return constraint
            results = compute(None)
        if not all(map(is_tensor, results)):
            raise InputError(constraint.name, f"{constraint.label}, which returns no tensor", "tensors, for a solver")
        types = jax.eval_shape(list, list(map(as_array, results)))
        bridge = Bridge(model.module, compute, lambda *_: without_dropout(model.module), constraint.function)
        bridge.model.gradient_layouts = model.gradient_layouts  # A parameter may occur only in a constraint.
        function = functools.wraps(constraint.function, updated=())(lambda x: bridge.apply(order(x), None, types))
        return dataclasses.replace(constraint, function=function, takes_args=False)

    return None if constraints is None else list(map(convert, parse_constraints(constraints, model.size)))


def _bridge_sum(problem: FiniteSum, x0: PyTree) -> BridgedProblem:
    refuse_group(problem)
    if problem.tangents is not None:
        raise InputError("symmetry", got="one for a loss in PyTorch", expected="None, or a loss in JAX")
    point = TorchPoint(x0, functools.partial(compute_first_losses, problem))
    loss = BridgedLoss("loss", problem.loss, point, read_exact_data(problem, for_jax=False), problem.batch_size)
    bridged = FiniteSum(loss, loss.rows, problem.batch_size, lower_bound=problem.lower_bound)

    def collect_warnings() -> tuple[str, ...]:
        return point.warnings + describe_unreached(loss.model, point.tree)

    return BridgedProblem(bridged, point.arrays, loss.export, loss.model, collect_warnings)


def _bridge_batches(problem: Any, module: Module, *, is_private: bool) -> BridgedProblem | None:
    """Convert a `Stream`, a `Sharded` problem or `Clients`, whose loss gets batches of arrays."""
    from ..distributed import Sharded  # These packages take long to import.
    from ..federated._modules.jax_callback import LossInCopy

    if not isinstance(problem, Stream | Sharded):
        return None
    function = joining_words(problem.loss) if hasattr(problem, "workers") else problem.loss
    if isinstance(problem, Stream):  # Workers divide a batch in JAX.
        function = MirroredLoss(function, module) if hasattr(problem, "workers") else HostBatches(function, module)
    loss = LossInCopy(module, function)
    loss.returns_mean = isinstance(problem, Stream)
    if isinstance(problem, Sharded):
        rows = _read_local_rows(problem)
        keeps_floats = loss.choose_precision(_take_first_batch(problem, rows))
        problem = problem._with_exact_numbers(includes_floats=keeps_floats)  # pyright: ignore[reportPrivateUsage]
        if is_private:
            loss.refuse_changing_frozen_parameters(rows)
        if names := loss.find_changing_buffers(rows):
            warn_user(f"the run does not carry the buffers {', '.join(names)}, which keep their initial values")
    bridged = copy.copy(problem)
    object.__setattr__(bridged, "loss", loss)
    export = loss.export_module
    if isinstance(function, HostBatches):

        def export(weights: PyTree) -> Module:
            return function.export_buffers(loss.export_module(weights))

    return BridgedProblem(bridged, loss.initial_weights, export, collect_warnings=lambda: loss.warnings or ())


def _bridge_workers(problem: Sharded, stand_ins: PyTree) -> BridgedProblem:
    """Convert a `Sharded` problem or `Clients` for a container of modules."""
    point = from_jax(stand_ins)
    holder = import_torch().nn.ModuleList(filter(is_torch_module, jax.tree.leaves(point)))
    parameter = next((p for p in holder.parameters() if p.is_floating_point()), import_torch().zeros(()))
    point = jax.tree.map(lambda leaf: move_batch(np.array(leaf), parameter) if eqx.is_array(leaf) else leaf, point)
    placement = choose_placement(_take_first_batch(problem, _read_local_rows(problem)), parameter, problem.loss, point)
    keeps_floats = placement.dtype in (None, import_torch().float64)
    exact = problem._with_exact_numbers(includes_floats=keeps_floats)  # pyright: ignore[reportPrivateUsage]
    return BridgedProblem(bridge_fields(exact, "loss"), stand_ins, from_jax)


def _read_local_rows(problem: Sharded) -> PyTree:
    """Return the unrounded rows of all clients, or of this process's first worker."""
    from ..federated.clients import Clients  # This package takes long to import.

    if isinstance(problem, Clients):
        return jax.device_get(recall_unrounded(problem.rows))
    return jax.tree.map(_first_local_rows, recall_unrounded(problem.data))


def _take_first_batch(problem: Sharded, rows: PyTree) -> PyTree:
    return jax.tree.map(lambda array: array[: problem.batch_size or problem.size], rows)


def _first_local_rows(array: PyTree) -> PyTree:
    """Return the rows of this process's first worker, from an array of shape (workers, rows, …)."""
    return jax.device_get(array.addressable_data(0) if isinstance(array, jax.Array) else array)[0]
