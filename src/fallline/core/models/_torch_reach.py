"""Which parameters a loss reaches: those of the copy that it is given, those of the user's original, or others.

A loss may read the original as its model, as GPyTorch's marginal likelihood does. It must then be evaluated in the
original. It may also read the original as an anchor, a teacher or a baseline, which must keep its values.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
from collections.abc import Callable, Mapping
from typing import NamedTuple

import jax
from jaxtyping import PyTree

from ..arrays._generic_points import perturb
from ..errors import InputError, join_first_names
from ._torch_gradients import find_leaves, has_node
from ._torch_private import is_view_of_parameter, list_gradient_hooks
from ._torch_ties import tie_copies
from .tensors import Module, Tensor, as_array, import_torch, is_tensor, is_torch_module
from .torch_model import TorchModel
from .torch_random import preserving_random_state
from .torch_state import copying_inference_tensors, preserving_module

_MAX_NAMES_SHOWN = 3  # in a message
_MAX_REMAINDER = 1e-4  # relative, of two gradients that cancel but for rounding errors


class WorkingPoint(NamedTuple):
    """The `tree` of modules and tensors in which a loss is evaluated, and `warnings` about what the loss reads."""

    tree: PyTree
    warnings: tuple[str, ...] = ()


def choose_working_point(start: PyTree, copy: PyTree, loss: Callable[[PyTree], Tensor] | None) -> WorkingPoint:
    """Give the `copy` of a `start` its ties and gradient hooks. Return it, unless the `loss` needs the original."""
    torch = import_torch()
    with torch.inference_mode(False):
        tie_copies(list_module_parameters(start), list_module_parameters(copy))
    for original, duplicate in zip(list_module_parameters(start), list_module_parameters(copy), strict=True):
        for hook in list_gradient_hooks(original) if original.requires_grad else ():
            duplicate.register_hook(hook)
    if loss is None:
        return WorkingPoint(copy)

    is_in_inference_mode = torch.is_inference_mode_enabled()
    with contextlib.ExitStack() as stack:
        modules = torch.nn.ModuleList(filter(is_torch_module, jax.tree.leaves((start, copy))))
        stack.enter_context(preserving_module(modules))
        stack.enter_context(preserving_random_state())
        if is_in_inference_mode:
            stack.enter_context(copying_inference_tensors())
        parameters = [p for p in modules.parameters() if p.requires_grad]
        initial_data = [p.data for p in parameters]

        def call_loss() -> tuple[Tensor, bool]:
            """Return the loss, and whether it has overwritten a parameter. It gets copies of them for that reason."""
            for parameter, data in zip(parameters, initial_data, strict=True):
                parameter.data = data.clone()
            return loss(copy), not all(map(torch.equal, parameters, initial_data))

        try:
            value, has_overwritten = call_loss()
            initializes_itself = has_overwritten and not call_loss()[1]
        except Exception:  # The first evaluation of the problem reports it.
            return WorkingPoint(copy)
        if initializes_itself:  # Each evaluation would be a first call, since the module is restored after it.
            got = "a module that initializes its parameters in its first call"
            raise InputError("x0", got, expected="one that has been run: call the loss on it once before")
        return _trace_reach(value, start, copy, loss) if is_tensor(value) else WorkingPoint(copy)


def list_module_parameters(point: PyTree) -> list[Tensor]:
    """List the parameters of all modules in a pytree."""
    return [p for module in filter(is_torch_module, jax.tree.leaves(point)) for p in module.parameters()]


def describe_unreached(model: TorchModel, start: PyTree) -> tuple[str, ...]:
    """Return a warning about the parameters of `start` that no backward pass of its model has reached."""
    pairs = zip(_name_trainable(start), model.parameters, strict=False)
    names = [name for name, name_in_model in pairs if name_in_model not in model.gradient_layouts]
    if not names or not model.gradient_layouts:
        return ()
    listing = join_first_names(names, _MAX_NAMES_SHOWN)
    return (f"autograd gives no gradient for {listing}; freeze them if they are not meant to be trained",)


def _name_trainable(point: PyTree) -> dict[str, Tensor]:
    """Return the trainable parameters of a point's modules, and its other leaves, by their names in messages."""
    named = {}
    for path, leaf in jax.tree.leaves_with_path(point):
        prefix = f"x0{jax.tree_util.keystr(path)}"
        if is_torch_module(leaf):
            parameters = leaf.named_parameters(prefix if path else "")
            named.update({name: p for name, p in parameters if p.requires_grad and p.numel()})
        else:
            named[prefix] = leaf
    return named


def _trace_reach(value: Tensor, start: PyTree, copy: PyTree, loss: Callable[[PyTree], Tensor]) -> WorkingPoint:
    """Follow autograd from the loss of the `copy` to its parameters and to those of the `start`."""
    leaves = find_leaves(value)

    # A tensor of the start may have been detached, but still has the memory of the user's.
    unmatched = {
        (leaf.data_ptr(), leaf.shape): leaf for leaf in leaves.values() if leaf.layout is import_torch().strided
    }

    def find_original(part: PyTree, duplicate: PyTree) -> PyTree:
        if is_torch_module(part):
            return part
        return unmatched.pop((part.data_ptr(), part.shape), duplicate) if is_tensor(part) else duplicate

    original = jax.tree.map(find_original, start, copy)
    copies = _name_trainable(copy)
    originals = {name: p for name, p in _name_trainable(original).items() if p is not copies[name]}
    known_ids = set(map(id, [*originals.values(), *copies.values()]))
    others = [leaf for key, leaf in leaves.items() if key not in known_ids and _is_parameter(leaf)]
    warnings: tuple[str, ...] = ()
    if others:
        shapes = join_first_names([str(tuple(parameter.shape)) for parameter in others], _MAX_NAMES_SHOWN)
        warnings += (f"the loss has parameters outside x0, of shapes {shapes}; add them to x0 to train them too",)

    if view_names := _name_stored_views(start, copy):
        views = join_first_names(view_names, _MAX_NAMES_SHOWN)
        warnings += (f"the views {views} of parameters were constants; take them in `forward` to train through them",)

    read_names = [name for name, parameter in originals.items() if id(parameter) in leaves]
    if not read_names:
        return WorkingPoint(copy, warnings)

    # An anchor or a teacher meets its copy. A term of the original alone would be a constant, which nobody means,
    # except for a baseline that is subtracted.
    anchors = {name: originals[name] for name in read_names if id(copies[name]) in leaves}
    hides_leaves = has_node([value], "reentrant checkpoint")
    pairs = [(originals[name], copies[name]) for name in originals]
    names = join_first_names(read_names, _MAX_NAMES_SHOWN)
    subject = f"the loss reads {names} from x0 itself"
    if hides_leaves or (
        anchors and (_may_couple(value, anchors, copies) or _subtracts_original(loss, start, copy, pairs))
    ):
        advice = "read them from the loss's argument to train them there too, or detach them"
        return WorkingPoint(copy, (*warnings, f"{subject}, where they were constants; {advice}"))
    advice = "copy the result into x0 before you call the loss again"
    return WorkingPoint(original, (*warnings, f"{subject}, which keeps its initial values; {advice}"))


def _name_stored_views(start: PyTree, copy: PyTree) -> list[str]:
    """Name the attributes that are views of trained parameters in a module, but not in its copy after a call."""
    if not is_torch_module(start):
        return []
    return [
        f"{prefix}.{name}".lstrip(".")
        for (prefix, part), copied_part in zip(start.named_modules(), copy.modules(), strict=False)
        for name, value in vars(part).items()
        if is_tensor(value) and is_view_of_parameter(value) and not is_view_of_parameter(vars(copied_part).get(name))
    ]


def _is_parameter(tensor: Tensor) -> bool:
    """Plain tensors that require a gradient are often inputs, as in a physics-informed network."""
    return isinstance(tensor, import_torch().nn.Parameter)


def _may_couple(value: Tensor, originals: Mapping[str, Tensor], copies: Mapping[str, Tensor]) -> bool:
    """Return whether the gradient with respect to the copy may depend on the original."""
    with contextlib.suppress(RuntimeError):
        gradients = import_torch().autograd.grad(value.sum(), [*copies.values()], create_graph=True, allow_unused=True)
        if not has_node(gradients, "no derivative"):
            return not find_leaves(*gradients).keys().isdisjoint(map(id, originals.values()))
    return True


def _subtracts_original(
    loss: Callable[[PyTree], Tensor], start: PyTree, copy: PyTree, parameter_pairs: list[tuple[Tensor, Tensor]]
) -> bool:
    """Tell whether the loss has opposite gradients for a parameter or a layer's output in the original and the copy.

    If the original were trained, these terms would cancel. The outputs show that even beside a penalty on the weights.
    """
    torch = import_torch()
    outputs: dict[Module, list[Tensor]] = collections.defaultdict(list)

    def record(layer: Module, _: object, output: PyTree) -> None:
        outputs[layer] += [tensor for tensor in jax.tree.leaves(output) if is_tensor(tensor) and tensor.requires_grad]

    def list_layers(point: PyTree) -> list[Module]:
        layers = torch.nn.ModuleList(filter(is_torch_module, jax.tree.leaves(point))).modules()
        return [layer for layer in layers if not isinstance(layer, torch.jit.ScriptModule)]  # These take no hooks.

    def cancel(pair: tuple[Tensor, Tensor]) -> bool:
        first, second = (gradients[id(tensor)].to_dense() for tensor in pair)
        return first.shape == second.shape and bool((first + second).norm() < _MAX_REMAINDER * first.norm())

    with contextlib.suppress(Exception), contextlib.ExitStack() as undo:  # The loss may be undefined at other weights.
        # At a minimum, the gradients of any two parts of a loss cancel.
        for original, duplicate in parameter_pairs:
            moved = original.new_tensor(perturb(as_array(original)))
            for parameter in (original, duplicate):
                undo.callback(setattr, parameter, "data", parameter.data)
                parameter.data = moved.clone()
        layer_pairs = list(zip(list_layers(start), list_layers(copy), strict=False))
        for layer in itertools.chain(*layer_pairs):
            undo.enter_context(layer.register_forward_hook(record))

        value = loss(copy).sum()
        pairs = parameter_pairs + [pair for a, b in layer_pairs for pair in zip(outputs[a], outputs[b], strict=False)]
        tensors = {id(tensor): tensor for tensor in itertools.chain(*pairs)}
        gradients = dict(
            zip(tensors, torch.autograd.grad(value, [*tensors.values()], materialize_grads=True), strict=True)
        )
        return any(map(cancel, pairs))
    return False
