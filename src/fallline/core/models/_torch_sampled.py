"""A `FiniteSum` or a `Bilevel` in PyTorch as the same kind of problem in JAX, which all its solvers take."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Generator, Sequence
from typing import Protocol, runtime_checkable

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..arrays import inputs
from ..errors import InputError
from ..objectives._host_rows import number_rows
from ..objectives._passes import StreamPasses, count_rows
from ..objectives._table_loss import read_exact_data
from ..objectives._wide_integers import keeping_wide_integers
from ..objectives.host_calls import reraising_callback_errors
from ..objectives.problem import FiniteSum, Problem
from ..objectives.stream import Stream
from ._torch_blocks import RowBlocks, choose_placement, read_rows
from ._torch_bridge import Bridge
from ._torch_dropout import without_dropout
from ._torch_point import (
    TorchPoint,
    export_point,
    find_first_parameter,
    find_normalizations,
    measure_running_statistics,
)
from ._torch_private import count_writes, is_batch_norm
from .tensors import Placement, Tensor, import_torch, is_tensor, move_batch
from .torch_model import TorchModel, call_user_function
from .torch_random import list_generators, preserving_random_state
from .torch_state import locking_module

_STATISTICS_BATCHES = 50  # The mean of so many batches is more precise than PyTorch's moving average, of about 20.


class BridgedLoss:
    """The user's `function(*point, batch)` in PyTorch, as a JAX function of the point's arrays and of `HostRows`.

    `name` is that of the argument. A function with `data` returns one loss for each row or their mean, and only a
    "loss" passes the former on. `rows` stands for the data. Without data both are None, and there is no batch.
    """

    _is_averaged = False

    def __init__(
        self, name: str, function: Callable[..., Tensor], point: TorchPoint, data: PyTree, batch_size: int | None
    ):
        inputs.check_finite("data", data)
        self.__name__ = getattr(function, "__name__", type(function).__name__)
        self._name = name
        self._function = function
        self.point = point
        self._data = data
        row_count = 1 if data is None else len(jax.tree.leaves(data)[0])
        self.rows = None if data is None else number_rows((row_count,))
        self._has_batch_norm = any(part.training and is_batch_norm(part) for part in point.holder.modules())

        order = np.random.default_rng(0).permutation(row_count)
        size = min(batch_size or row_count, row_count)
        self._batches = order[: size * min(row_count // size, _STATISTICS_BATCHES)].reshape(-1, size)

        modes = [part.training for part in point.holder.modules()]
        identity = [function, str(point.holder), modes, list(point.holder.state_dict().values()), jax.tree.leaves(data)]
        self._bridge = Bridge(point.holder, self._compute, self._set_mode, identity, self._read_batch)
        self.model = self._bridge.model
        with self.model.using_parameters(self.model.x):
            self._placement = Placement(point.first_parameter.device, None)
            first_batch = self._read_batch(self._batches[0])
            self._placement = choose_placement(first_batch, point.first_parameter, lambda b: self._compute(b)[0])
            result = refuse_unusable_pass(name, self.model, lambda: self._call_on_rows(self._batches[0]))
            self._is_averaged = data is not None and (name != "loss" or result.ndim == 0)
            self._shape = () if self._is_averaged else tuple(result.shape)
            identity.append(self._read_batch(self._batches[0]))  # A `Dataset` may be too large to read in full.

    def __call__(self, *arguments: PyTree) -> Array:
        x, rows = (arguments, number_rows((1,))) if self.rows is None else (arguments[:-1], arguments[-1])
        shape = rows.indices.shape if self._name == "loss" and not self._is_averaged else self._shape
        if self._name == "loss" and shape == (1,) and self._has_batch_norm:
            got = "batch normalization in training mode, where the run needs the losses of single examples"
            raise InputError("x0", got, expected="these layers in evaluation mode, or GroupNorm")

        parameters = self.point.order_arrays(x)
        result_type = jax.ShapeDtypeStruct(shape, jax.numpy.result_type(*parameters))
        return self._bridge.apply(parameters, rows.indices, [result_type], rows.seeds[0])[0]

    def export(self, x: PyTree) -> PyTree:
        """Return a solver's point in PyTorch, with running statistics from this function's data."""
        with locking_module(self.point.holder):
            point = export_point(self.point.tree, x)
            flat = np.concatenate([np.ravel(array) for array in self.point.order_arrays(x)])
            with without_dropout(self.point.tree):
                measure_running_statistics(point, self.model, flat, self._call_on_rows, self._batches)
        return point

    def _read_batch(self, indices: np.ndarray) -> list[PyTree]:
        """Return the arguments that follow the point: these rows on the point's device, or nothing without data."""
        # The last block of a pass may have one row, which batch normalization refuses. Two copies have the same mean.
        indices = np.tile(indices, 2 if self._has_batch_norm and len(indices) == 1 else 1)
        return [] if self._data is None else [read_rows(self._data, indices, self._placement)]

    def _compute(self, batch: list[PyTree]) -> list[Tensor]:
        point = self.point.read_holder()
        arguments = [point, *batch] if self._name == "loss" else [*point, *batch]
        result = call_checked(self._name, self._function, arguments, count_rows(batch) if batch else None)
        return [result.mean() if self._is_averaged and result.ndim else result]

    def _call_on_rows(self, indices: np.ndarray) -> Tensor:
        return self._compute(self._read_batch(indices))[0]

    def _set_mode(self, _: np.ndarray, seed: int) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext() if seed else without_dropout(self.point.tree)


def call_checked(name: str, function: Callable[..., Tensor], arguments: Sequence[PyTree], rows: int | None) -> Tensor:
    """Call the user's function, the argument `name`. With a number of `rows`, it must return their losses or mean."""
    expected = "a real tensor" if rows is None else f"a tensor with one loss for each of the {rows} rows, or their mean"
    result = call_user_function(name, function, arguments, "x0 and a batch of its data")
    if not is_tensor(result) or not result.is_floating_point() or (rows and result.shape not in ((), (rows,))):
        got = f"{result.dtype} of shape {tuple(result.shape)}" if is_tensor(result) else type(result).__name__
        raise InputError(name, got=f"a function that returns {got}", expected=expected)
    return result


def refuse_unusable_pass(name: str, model: TorchModel, run_pass: Callable[[], Tensor]) -> Tensor:
    """Return the result of a pass of the model. Refuse a detached one, and a state that the run would lose."""
    module = model.module
    run_pass()  # The first pass may fill caches.
    before = {path: (buffer, count_writes(buffer), buffer.clone()) for path, buffer in module.named_buffers()}
    result = run_pass()
    if not model.reaches_parameters(result):
        got = "a function that does not depend on the point that it is given"
        raise InputError(name, got, expected="one that uses its arguments, and does not detach them")

    statistics = {id(buffer) for layer in find_normalizations(module) for buffer in layer.buffers()}
    for path, (buffer, writes, values) in before.items():
        has_same_values = module.get_buffer(path).to_dense().equal(values.to_dense())
        if id(buffer) not in statistics and (count_writes(buffer) > writes or not has_same_values):
            is_in_container = type(module) is import_torch().nn.ModuleList
            got = f"a module whose buffer {path.partition('.')[2] if is_in_container else path} changes in each pass"
            raise InputError("x0", got, expected="that layer in evaluation mode, since a run keeps no such state")
    return result


def read_first_block(problem: FiniteSum | Stream, parameter: Tensor) -> PyTree:
    """Return one block of a problem's rows in their own precision, on a parameter's device. None without rows."""
    placement = Placement(parameter.device, None)
    if isinstance(problem, FiniteSum):
        blocks = RowBlocks.of_size(read_exact_data(problem, for_jax=False), placement, problem.batch_size)
    else:
        blocks = StreamPasses(problem, lambda batch: move_batch(batch, placement))
    with preserving_random_state(None, extra_generators=list_generators(getattr(blocks, "loader", None))):
        return next(iter(blocks), None)


def compute_first_losses(problem: FiniteSum | Stream, point: PyTree) -> Tensor:
    """Return the losses of one block of a problem's rows."""
    parameter = find_first_parameter(point)
    block = read_first_block(problem, parameter)
    return problem.loss(point, move_batch(block, choose_placement(block, parameter, problem.loss, point)))


@dataclasses.dataclass(frozen=True)
class BridgedProblem:
    """A `problem` in JAX and its initial point `x0`. `export` gives a point the user's form in PyTorch."""

    problem: Problem
    x0: PyTree
    export: Callable[[PyTree], PyTree]
    model: TorchModel | None = None  # of a single loss
    collect_warnings: Callable[[], tuple[str, ...]] = tuple  # after a run, about the parameters that it has reached

    @contextlib.contextmanager
    def precision(self) -> Generator[None]:
        """Run a block in which parameters and integers of 64 bits keep them, and callbacks raise their own errors."""
        has_float64 = any(getattr(leaf, "dtype", None) == np.float64 for leaf in jax.tree.leaves(self.x0))
        with jax.enable_x64(True) if has_float64 else keeping_wide_integers(self.problem), reraising_callback_errors():
            yield


@runtime_checkable
class HasLevels(Protocol):
    """A bilevel problem, whose class lies in a higher layer."""

    def _bridge_levels(self, x0: PyTree) -> BridgedProblem: ...
