"""Which parameters a loss reaches: those of the copy that it is given, those of the user's original, or others.

A loss may read the original as its model, as GPyTorch's marginal likelihood does. It must then be evaluated in the
original. It may also read the original as an anchor or a teacher, which must keep its values.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import NamedTuple

from ..errors import join_first_names
from ._torch_gradients import NO_DERIVATIVE_NODES, REENTRANT_CHECKPOINT_NODE, walk_autograd_graph
from .tensors import Tensor, import_torch

MAX_NAMES_SHOWN = 3  # in a message


class Reach(NamedTuple):
    """Whether the loss `needs_original` as its model, and `warnings` about the parameters that it reads."""

    needs_original: bool = False
    warnings: tuple[str, ...] = ()


def find_leaves(*tensors: Tensor | None) -> dict[int, Tensor]:
    """Return the tensors that a backward pass from these would give a gradient, by their ids."""
    nodes = walk_autograd_graph(*tensors)
    leaves = [node.variable for node in nodes if hasattr(node, "variable")]
    leaves += [tensor for tensor in tensors if tensor is not None and tensor.is_leaf and tensor.requires_grad]
    return {id(leaf): leaf for leaf in leaves}


def trace_reach(value: Tensor, originals: Mapping[str, Tensor], copies: Mapping[str, Tensor]) -> Reach:
    """Follow autograd from the loss of a copy to the trainable parameters of both, which have the same names."""
    leaves = find_leaves(value)
    known_ids = set(map(id, [*originals.values(), *copies.values()]))
    others = [leaf for key, leaf in leaves.items() if key not in known_ids and _is_parameter(leaf)]
    warnings: tuple[str, ...] = ()
    if others:
        shapes = join_first_names([str(tuple(parameter.shape)) for parameter in others], MAX_NAMES_SHOWN)
        warnings += (f"the loss has parameters outside x0, of shapes {shapes}; add them to x0 to train them too",)

    read_names = [name for name, original in originals.items() if id(original) in leaves]
    if not read_names:
        return Reach(False, warnings)

    # An anchor is compared with its copy. A term of the original alone would be a constant, which nobody means.
    has_both_of_each = all(id(copies[name]) in leaves for name in read_names)
    hides_leaves = any(node.name() == REENTRANT_CHECKPOINT_NODE for node in walk_autograd_graph(value))
    names = join_first_names(read_names, MAX_NAMES_SHOWN)
    if hides_leaves or (has_both_of_each and _may_couple(value, originals, copies)):
        advice = "read them from the loss's argument to train them there too, or detach them"
        return Reach(False, (*warnings, f"the loss reads {names} from x0 itself, where they were constants; {advice}"))
    advice = "copy the result into x0 before you call the loss again"
    return Reach(True, (*warnings, f"the loss reads {names} from x0 itself, which keeps its initial values; {advice}"))


def _is_parameter(tensor: Tensor) -> bool:
    """Plain tensors that require a gradient are often inputs, as in a physics-informed network."""
    return isinstance(tensor, import_torch().nn.Parameter)


def _may_couple(value: Tensor, originals: Mapping[str, Tensor], copies: Mapping[str, Tensor]) -> bool:
    """Return whether the gradient with respect to the copy may depend on the original."""
    with contextlib.suppress(RuntimeError):
        gradients = import_torch().autograd.grad(value.sum(), [*copies.values()], create_graph=True, allow_unused=True)
        if not any(node.name() in NO_DERIVATIVE_NODES for node in walk_autograd_graph(*gradients)):
            return not find_leaves(*gradients).keys().isdisjoint(map(id, originals.values()))
    return True
