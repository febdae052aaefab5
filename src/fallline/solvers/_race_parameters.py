"""The parameters that an optimizer of PyTorch gets in a race: those that a plain loop would give it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from ..core.models.tensors import Tensor, import_torch, is_tensor, is_torch_module
from ..core.models.torch_model import TorchModel


class _Leaf(NamedTuple):
    """The `path` of an array in the solver's point, and the user's `tensor` for which it stands."""

    path: tuple
    tensor: Tensor


class HostParameters:
    """Copies on the host of the arrays of a point `x`, which stands for the user's `original`.

    `in_order` lists them as `parameters()` does. The `model`, if any, computes their gradients.
    """

    def __init__(self, x: PyTree, original: PyTree, model: TorchModel | None):
        torch = import_torch()
        self._tree = jax.tree.map(lambda array: torch.nn.Parameter(torch.tensor(np.asarray(array))), x)
        self._model = model
        self._model_names: dict[int, str] = {}
        self.in_order: list[Tensor] = jax.tree.leaves(self._tree)

        # JAX sorts dictionaries by their keys, but a factory may rely on the user's order.
        by_path = dict(jax.tree.leaves_with_path(self._tree))
        if is_torch_module(original):  # A federated problem holds the dictionary in an object of its own.
            by_path = {path[-1:]: tensor for path, tensor in by_path.items()}
        leaves = [leaf for leaf in _list_leaves(original, (), is_sorted=False) if leaf.path in by_path]
        if len(leaves) != len(self.in_order):
            return
        self.in_order = [by_path[leaf.path] for leaf in leaves]
        for leaf in leaves:
            if is_tensor(leaf.tensor):  # Some models mark a parameter, for example to spare it the weight decay.
                vars(by_path[leaf.path]).update(vars(leaf.tensor))
        if model is not None:
            paths = [leaf.path for leaf in _list_leaves(original, (), is_sorted=True) if leaf.path in by_path]
            self._model_names = {id(by_path[path]): name for path, name in zip(paths, model.parameters, strict=False)}

    def read(self) -> PyTree:
        """Return the current point."""
        return jax.tree.map(lambda tensor: tensor.detach().numpy().copy(), self._tree)

    def write(self, x: PyTree) -> None:
        """Move the parameters to a point."""
        for tensor, array in zip(jax.tree.leaves(self._tree), jax.tree.leaves(x), strict=True):
            tensor.detach().numpy()[...] = array

    def forget_backward_passes(self) -> None:
        """Begin to note which parameters autograd reaches."""
        if self._model is not None:
            self._model.gradient_layouts.clear()

    def as_autograd_gives(self, gradient: PyTree) -> list[Tensor | None]:
        """Return a gradient's tensors in order: None where autograd has given none, and sparse where it was sparse."""
        torch = import_torch()
        layouts = {} if self._model is None else self._model.gradient_layouts
        arrays = dict(zip(map(id, jax.tree.leaves(self._tree)), jax.tree.leaves(gradient), strict=True))

        def convert(parameter: Tensor) -> Tensor | None:
            tensor = torch.tensor(np.asarray(arrays[id(parameter)]))
            layout = layouts.get(self._model_names[id(parameter)]) if self._model_names else torch.strided
            if layout is None and not tensor.any():
                return None
            return tensor.to_sparse(1) if layout is torch.sparse_coo else tensor

        return list(map(convert, self.in_order))


def _list_leaves(node: PyTree, path: tuple, *, is_sorted: bool) -> Iterator[_Leaf]:
    """Yield the parameters and other leaves of a user's point. `is_sorted` orders dictionaries as JAX does."""
    if is_torch_module(node):
        module = node.module if isinstance(node, import_torch().nn.parallel.DistributedDataParallel) else node
        yield from (_Leaf((*path, jax.tree_util.DictKey(name)), p) for name, p in module.named_parameters())
        return
    children = jax.tree.leaves_with_path(node, is_leaf=lambda child: child is not node)
    if isinstance(node, Mapping) and not is_sorted:
        positions = {(jax.tree_util.DictKey(key),): position for position, key in enumerate(node)}
        children.sort(key=lambda item: positions.get(item[0], 0))
    for keys, child in children:
        yield from _list_leaves(child, (*path, *keys), is_sorted=is_sorted) if keys else [_Leaf(path, child)]
