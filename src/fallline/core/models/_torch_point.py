"""An initial point of PyTorch modules and tensors as arrays for a solver, and the solver's points in that form."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable

import jax
import numpy as np
from jaxtyping import PyTree

from ..arrays import inputs
from ..errors import InputError
from ._torch_copy import copy_module, share_frozen_parameters
from ._torch_private import get_parameter_table
from ._torch_reach import choose_working_point, list_module_parameters
from ._torch_ties import tie_copies
from .tensors import Module, Tensor, as_array, import_torch, is_tensor, is_torch_module
from .torch_model import TorchModel, assign_parameters, trainable_parameters


class TorchPoint:
    """A copy `tree` of a pytree of modules and tensors, whose parts are all children of the module `holder`.

    Its frozen parameters share their memory with the original. Arrays among the leaves become tensors. If the given
    `loss` of a point needs the original, `tree` has the original's parts. `warnings` are about what that loss reads.
    """

    def __init__(self, start: PyTree, loss: Callable[[PyTree], Tensor] | None = None):
        torch = import_torch()
        leaves, structure = jax.tree.flatten(inputs.as_unrounded_arrays(start, converts_pandas=False))
        is_distributed = [isinstance(leaf, torch.nn.parallel.DistributedDataParallel) for leaf in leaves]
        leaves = [leaf.module if unwraps else leaf for leaf, unwraps in zip(leaves, is_distributed, strict=True)]
        modules = [leaf for leaf in leaves if is_torch_module(leaf)]
        tensors = [p for module in modules for p in trainable_parameters(module, "x0").values()]
        tensors += filter(is_tensor, leaves)
        if modules and len(set(map(id, tensors))) < len(tensors):
            raise InputError("x0", got="parts that share a trainable parameter", expected="each parameter in one part")

        def copy_leaf(leaf: PyTree) -> Module | Tensor:
            if is_torch_module(leaf):
                return copy_module(leaf, share_frozen_parameters(leaf), "x0")
            tensor = leaf.detach() if is_tensor(leaf) else tensors[0].new_tensor(np.asarray(leaf))
            return torch.nn.Parameter(1.0 * tensor)

        with torch.inference_mode(False):
            parts = list(map(copy_leaf, leaves))
        self.tree, self.warnings = choose_working_point(structure.unflatten(leaves), structure.unflatten(parts), loss)
        self.holder = torch.nn.ModuleList(hold_tensors([p]) if is_tensor(p) else p for p in jax.tree.leaves(self.tree))
        self._parameter_ids = list(map(id, trainable_parameters(self.holder, "x0").values()))
        self.first_parameter = find_first_parameter(self.tree)
        self._parameters = jax.tree.map(lambda p: p if is_tensor(p) else trainable_parameters(p), self.tree)

    @property
    def arrays(self) -> PyTree:
        """The point with an array for each tensor, and a dictionary of the trainable parameters for each module."""
        return jax.tree.map(lambda parameter: as_array(parameter).copy(), self._parameters)

    def order_arrays(self, x: PyTree) -> list[jax.Array]:
        """List the leaves of a point like `arrays` in the order of the holder's parameters."""
        by_id = dict(zip(map(id, jax.tree.leaves(self._parameters)), jax.tree.leaves(x), strict=True))
        return [by_id[parameter_id] for parameter_id in self._parameter_ids]

    def read_holder(self) -> PyTree:
        """Return `tree` with the tensors that the holder has now. A `Bridge` may have replaced them."""
        if is_torch_module(self.tree):
            return self.tree
        leaves, structure = jax.tree.flatten(self.tree)
        return structure.unflatten(p[0] if is_tensor(leaf) else p for leaf, p in zip(leaves, self.holder, strict=True))


def find_first_parameter(point: PyTree) -> Tensor:
    """Return the parameter whose device and dtype batches get: that of the last module, or else the first tensor."""
    leaves = jax.tree.leaves(point)
    modules = list(filter(is_torch_module, leaves))
    return next(p for p in (modules[-1].parameters() if modules else leaves) if p.is_floating_point())


def hold_tensors(tensors: Iterable[Tensor]) -> Module:
    """Return a `ParameterList` of these very tensors. It would wrap those that are no `Parameter`."""
    tensors = list(tensors)
    holder = import_torch().nn.ParameterList(tensors)
    get_parameter_table(holder).update({str(index): tensor for index, tensor in enumerate(tensors)})
    return holder


def export_point(start: PyTree, x: PyTree) -> PyTree:
    """Return the arrays `x` as new tensors and as copies of the modules of `start`, on their devices."""
    leaves, structure = jax.tree.flatten(start)
    pairs = list(zip(leaves, structure.flatten_up_to(x), strict=True))
    with import_torch().inference_mode(False):
        parts = [leaf.new_tensor(np.array(arrays)) if is_tensor(leaf) else copy_module(leaf) for leaf, arrays in pairs]
        tie_copies(list_module_parameters(leaves), list_module_parameters(parts))

        # Of parameters that share memory the first has the trained values, so it is written last.
        for part, (_, arrays) in zip(reversed(parts), reversed(pairs), strict=True):
            if is_torch_module(part):
                names = [name for name, _ in part.named_parameters() if name in arrays]
                assign_parameters(part, {name: np.asarray(arrays[name]) for name in reversed(names)})
    return structure.unflatten(parts)


def find_normalizations(point: PyTree) -> list[Module]:
    """List the layers of a point's modules that have running statistics."""
    parts = [part for module in filter(is_torch_module, jax.tree.leaves(point)) for part in module.modules()]
    return [
        part for part in parts if getattr(part, "track_running_stats", False) and hasattr(part, "reset_running_stats")
    ]


def measure_running_statistics(
    point: PyTree, model: TorchModel, x: np.ndarray, run: Callable[[PyTree], object], batches: Iterable[PyTree]
) -> None:
    """Give a point the mean running statistics of the passes `run(batch)`, so that `eval()` keeps the loss.

    The passes use the `model` at the point's parameters `x`. A layer that they call in evaluation mode keeps its
    statistics.
    """
    layers = find_normalizations(model.module)
    if not layers:
        return
    measured: set[Module] = set()

    def reset_once(layer: Module, _: object) -> None:
        if layer.training and layer not in measured:
            measured.add(layer)
            layer.reset_running_stats()

    with model.using_parameters(x), contextlib.ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_pre_hook(reset_once))
        for count, batch in enumerate(batches, 1):
            for layer in layers:
                layer.momentum = None if "BatchNorm" in type(layer).__name__ else 1 / count  # None averages all calls.
            run(batch)
            if not measured:
                return
        for layer, exported in zip(layers, find_normalizations(point), strict=True):
            for name, statistic in layer.named_buffers(recurse=False):
                exported.get_buffer(name).copy_(statistic.detach())
