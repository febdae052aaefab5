"""`StandIn`: a PyTorch module as an Equinox model, and `Bridged`: a function in PyTorch as a function in JAX.

The weights are JAX's arrays. Each call, with its derivatives and batches, runs in PyTorch on the module's device.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Literal, TypeAlias

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..arrays import inputs
from ..errors import InputError, is_traced, summarize_error, warn_user
from ._torch_copy import copy_module, share_frozen_parameters
from ._torch_function import TORCH_CALL_LOCK, call_from_jax
from ._torch_private import is_dropout
from .tensors import Module, Tensor, as_array, as_tensor, import_torch, is_tensor, move_batch
from .torch_model import trainable_parameters
from .torch_state import preserving_module, preserving_random_state, without_cudnn
from .torch_translation import TranslatedModule

__all__ = ["Bridged", "Form", "StandIn"]

Form: TypeAlias = Literal["example", "rows", "layers"]
"""How a tool calls a model: on one example, on rows of them, or on one example in order to read its layers."""

_EXPECTED_PASS = "one that is the same each time in evaluation mode: let it depend on `self.training`"
_TRAINED_BUFFER_SUFFIXES = ("running_mean", "_u")  # of normalization by statistics, and of spectral normalization
_SIZE_ATTRIBUTES = ("out_features", "in_features")  # of a dense layer, in the order of the axes of its weight


class StandIn(eqx.Module):
    """The `parameters` by name of a `module`, which is a private copy. A call has the given `form`.

    In the form "layers" the operations are translated to JAX, and the parameters include the frozen ones.
    """

    parameters: Mapping[str, Array | np.ndarray]
    module: Module = eqx.field(static=True)
    form: Form = eqx.field(static=True, default="example")
    forward: Bridged = eqx.field(static=True, default_factory=lambda: Bridged(_apply, "model"))

    @staticmethod
    def of(module: Module, argument: str, form: Form = "example") -> StandIn:
        """Return the stand-in for a user's module, the `argument`, which is not changed.

        The copy is in evaluation mode: methods pass single examples, and repeat a pass for each of its derivatives.
        """
        if isinstance(module, import_torch().nn.parallel.DistributedDataParallel):
            module = module.module
        if names := sorted({type(layer).__name__ for layer in module.modules() if _uses_training_mode(layer)}):
            warn_user(
                f"{argument}: this method runs the module in evaluation mode, which changes its {', '.join(names)}: "
                "dropout is off, and normalization keeps its statistics. Call .eval() first to avoid this warning"
            )

        private = copy_module(module, share_frozen_parameters(module), argument)
        private.eval()
        is_translated = form == "layers"
        has_parameters = any(p.requires_grad or is_translated for p in private.parameters())
        tensors = trainable_parameters(private, argument, includes_frozen=is_translated) if has_parameters else {}
        parameters = inputs.cast_to_run_precision({name: as_array(p).copy() for name, p in tensors.items()})
        inputs.check_finite(argument, parameters)
        forward = Bridged(_apply_to_example if form == "example" else _apply, argument)
        return StandIn(parameters, private, form, forward=forward)

    def to_module(self) -> Module:
        """Return a new module with these parameters. A dense layer may have got another number of units."""
        module = copy_module(self.module)
        for name, array in self.parameters.items():
            parameter = module.get_parameter(name)
            parameter.data = as_tensor(np.array(array)).to(parameter)
        for layer in module.modules():
            if isinstance(layer, import_torch().nn.Linear):
                vars(layer).update(zip(_SIZE_ATTRIBUTES, layer.weight.shape, strict=True))
        return module

    def __call__(self, x: Array) -> PyTree:
        if self.form == "layers":
            return TranslatedModule(self.module, self.parameters)(x)
        return self.forward(self, x)


def _uses_training_mode(layer: Module) -> bool:
    """Tell whether a layer is in training mode, and is known to compute something else in evaluation mode."""
    probability = layer.p if is_dropout(layer) else getattr(layer, "dropout", None)
    has_dropout = isinstance(probability, float) and probability > 0
    has_statistics = any(name.endswith(_TRAINED_BUFFER_SUFFIXES) for name, _ in layer.named_buffers(recurse=False))
    return layer.training and (has_dropout or has_statistics)


def _apply(module: Module, x: Tensor) -> PyTree:
    """Call a module. Take the logits of Hugging Face's outputs and of a distribution, or a normal one's parameters."""
    output = module(x)
    if isinstance(output, import_torch().distributions.Normal):
        return output.loc, output.scale
    return getattr(output, "logits", output)


def _apply_to_example(module: Module, x: Tensor) -> PyTree:
    """Call a module on a batch of one example, or else on the example itself."""
    try:
        output = _apply(module, x[None])
    except (RuntimeError, ValueError) as error:
        with contextlib.suppress(RuntimeError, ValueError):
            return _apply(module, x)
        raise error
    return jax.tree.map(lambda tensor: tensor[0] if tensor.shape[:1] == (1,) else tensor, output)


class Bridged:
    """The user's `function` of modules and tensors, the `argument`, as a function of stand-ins and JAX's arrays.

    It runs once for each new shape of its arguments, to show the shapes of its results.

    **Raises:** when called, `InputError` for a function that fails, is random, or changes a module's buffers.
    """

    def __init__(self, function: Callable[..., PyTree], argument: str):
        self.function = function
        self.argument = argument
        self.__name__ = getattr(function, "__name__", type(function).__name__)
        self._calls: dict[Hashable, _Call] = {}

    def __reduce__(self) -> tuple[object, ...]:
        return Bridged, (self.function, self.argument)

    def __call__(self, *arguments: PyTree) -> PyTree:
        arrays, static = eqx.partition(arguments, eqx.is_array)
        leaves, structure = jax.tree.flatten(arrays)
        leaves = [jnp.asarray(leaf) for leaf in leaves]
        key = structure, tuple(jax.tree.leaves(static)), tuple((leaf.shape, leaf.dtype) for leaf in leaves)
        if key not in self._calls:
            self._calls[key] = _Call(self, structure, static, _make_probe(arguments))
        call = self._calls[key]
        return call.result_structure.unflatten(call_from_jax(call, call.result_types, *leaves))


def _is_stand_in(node: object) -> bool:
    return isinstance(node, StandIn)


def _make_probe(arguments: PyTree) -> list[Tensor]:
    """Return a tensor for each array of the arguments. For a tracer it has the module's own parameter, or zeros."""

    def fill(leaf: PyTree) -> PyTree:
        return np.zeros(leaf.shape, leaf.dtype) if is_traced(leaf) else leaf

    def fill_node(node: PyTree) -> PyTree:
        if not _is_stand_in(node):
            return fill(node)
        own = {name: as_array(node.module.get_parameter(name)).astype(a.dtype) for name, a in node.parameters.items()}
        return dataclasses.replace(node, parameters=own)

    with TORCH_CALL_LOCK:
        arrays = jax.tree.leaves(eqx.filter(jax.tree.map(fill_node, arguments, is_leaf=_is_stand_in), eqx.is_array))
    return [as_tensor(np.array(array, jax.dtypes.canonicalize_dtype(array.dtype))) for array in arrays]


class _Call:
    """A bridged function for arguments of one form, as a function from a list of tensors to a list of tensors."""

    def __init__(self, bridged: Bridged, structure: PyTree, static: PyTree, probe: Sequence[Tensor]):
        self._function = bridged.function
        self._argument = bridged.argument
        self._structure = structure
        self._static = static
        self._modules = [node.module for node in jax.tree.leaves(static, is_leaf=_is_stand_in) if _is_stand_in(node)]

        # A checkpoint's fingerprint of the run covers this.
        with TORCH_CALL_LOCK:
            self.__wrapped__ = [self._function, *([str(m), *m.state_dict().values()] for m in self._modules)]
            results, self.result_structure = jax.tree.flatten(self._run_checked(probe))
        if not results or not all(is_tensor(result) and not result.is_complex() for result in results):
            got = f"a function that returns {', '.join(type(result).__name__ for result in results) or 'nothing'}"
            raise InputError(self._argument, got, expected="real tensors")
        self.result_types = [
            jax.ShapeDtypeStruct(array.shape, jax.dtypes.canonicalize_dtype(array.dtype))
            for array in map(as_array, results)
        ]

    def __call__(self, *tensors: Tensor, in_vmap: bool) -> list[Tensor]:
        results = jax.tree.leaves(self._run(tensors))
        if [tuple(result.shape) for result in results] != [kind.shape for kind in self.result_types]:
            got = "a function whose results have shapes that depend on the values of its arguments"
            raise InputError(self._argument, got, expected="the same shapes for all values")
        return [result.cpu() for result in results]

    def _run_checked(self, tensors: Sequence[Tensor]) -> PyTree:
        """Run the function, and refuse it unless it is pure. A derivative repeats the call, and must see the same."""
        torch = import_torch()
        holder = torch.nn.ModuleList(self._modules)
        with preserving_module(holder), preserving_random_state():
            self._run(tensors)  # The first pass may fill caches.
            buffers = {name: buffer.to_dense().clone() for name, buffer in holder.named_buffers()}
            generator_state = torch.get_rng_state()
            result = self._run(tensors)
            if not torch.equal(generator_state, torch.get_rng_state()):
                raise InputError(self._argument, "a pass that draws random numbers, as dropout does", _EXPECTED_PASS)
            for name, values in buffers.items():
                if not holder.get_buffer(name).to_dense().equal(values):
                    got = f"a pass that changes the buffer {name.partition('.')[2]}"
                    raise InputError(self._argument, got, _EXPECTED_PASS)
        return result

    def _run(self, tensors: Sequence[Tensor]) -> PyTree:
        """Call the user's function with each stand-in replaced by its module, which has its parameters meanwhile."""
        torch = import_torch()
        nodes, structure = jax.tree.flatten(
            eqx.combine(self._structure.unflatten(tensors), self._static), is_leaf=_is_stand_in
        )
        state = {}
        for index, stand_in in enumerate(filter(_is_stand_in, nodes)):
            state |= {f"{index}.{name}": tensor for name, tensor in _place_state(stand_in).items()}

        # Data get the device and the precision of the weights.
        weight = next((tensor for tensor in state.values() if tensor.is_floating_point()), None)
        weight = next((t for t in tensors if t.is_floating_point()), torch.zeros(())) if weight is None else weight
        arguments = [node.module if _is_stand_in(node) else move_batch(node, weight) for node in nodes]

        # `functional_call` can only call a module, so the function becomes the `forward` of one that holds the others.
        holder = torch.nn.ModuleList(self._modules)
        holder.forward = lambda: self._function(*structure.unflatten(arguments))

        # The fused kernels of attention and of cuDNN's recurrent layers have no second derivative.
        is_recurrent = weight.is_cuda and any(isinstance(layer, torch.nn.RNNBase) for layer in holder.modules())
        try:
            with (
                torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH),
                without_cudnn() if is_recurrent else contextlib.nullcontext(),
                torch.enable_grad(),  # A loss may hold derivatives, as a gradient penalty does.
            ):
                return torch.func.functional_call(holder, state, ())
        except (InputError, torch.OutOfMemoryError):
            raise
        except Exception as error:
            got = f"a function that fails with {summarize_error(error)}"
            raise InputError(self._argument, got, expected="one that accepts its arguments as tensors") from error


def _place_state(stand_in: StandIn) -> dict[str, Tensor]:
    """Return all parameters and buffers for a call: each on its device, and floats in the precision of the run."""
    dtype = next((tensor.dtype for tensor in stand_in.parameters.values()), None)
    state = {}
    for name, own in (*stand_in.module.named_parameters(), *stand_in.module.named_buffers()):
        tensor: Tensor = stand_in.parameters.get(name, own.detach() if own.requires_grad else own)
        state[name] = tensor.to(own.device, dtype if dtype and own.is_floating_point() else own.dtype)
    return state
