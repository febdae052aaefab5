"""`StandIn`: a PyTorch module as an Equinox model, and `Bridged`: a function in PyTorch as a function in JAX.

The weights are JAX's arrays. Each call, with its derivatives and batches, runs in PyTorch on the module's device.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Hashable, Mapping
from typing import Literal

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..arrays import inputs
from ..errors import InputError, is_traced, warn_user
from ..objectives._wide_integers import has_float_words
from ._torch_bridge import Bridge
from ._torch_copy import copy_module, share_frozen_parameters
from ._torch_point import export_point
from ._torch_private import is_dropout
from ._torch_reach import choose_working_point
from .tensors import Module, Tensor, as_array, as_tensor, import_torch, is_tensor, move_batch
from .torch_model import call_user_function, trainable_parameters
from .torch_random import read_host_random_state, recording_draws
from .torch_state import locking_module
from .torch_translation import TranslatedModule, call_on_example

__all__ = ["Bridged", "Form", "StandIn"]

type Form = Literal["example", "rows", "layers"]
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

        private = _copy_for_training(module, argument)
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
        if self.form != "layers":
            parameters = jax.device_get(self.parameters)
            with locking_module(self.module):
                return export_point(self.module, parameters)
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


def _copy_for_training(module: Module, argument: str, dtype: object = None) -> Module:
    """Copy a module with its ties and gradient hooks. Its floats get the `dtype`, if that is given."""
    with import_torch().inference_mode(False):
        duplicate = copy_module(module, share_frozen_parameters(module), argument)
        return choose_working_point(module, duplicate.to(dtype) if dtype else duplicate, loss=None).tree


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
    return call_on_example(lambda inputs: _apply(module, inputs), x)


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
        self._copies: dict[Hashable, Module] = {}

    def __reduce__(self) -> tuple[object, ...]:
        return Bridged, (self.function, self.argument)

    def __call__(self, *arguments: PyTree) -> PyTree:
        nodes, structure = jax.tree.flatten(arguments, is_leaf=lambda node: isinstance(node, StandIn))
        stand_ins = {i: node for i, node in enumerate(nodes) if isinstance(node, StandIn)}
        arrays = {i: jnp.asarray(node) for i, node in enumerate(nodes) if eqx.is_array(node)}
        jax.block_until_ready([a for a in arrays.values() if not is_traced(a)])  # A pending pass needs the lock.
        with locking_module(import_torch().nn.ModuleList(node.module for node in stand_ins.values())):
            parameters = []
            for i, node in stand_ins.items():
                names = [name for name, _ in node.module.named_parameters() if name in node.parameters]
                own = [jnp.asarray(node.parameters[name]) for name in names]
                nodes[i] = self._choose_module(node.module, own, nodes[:i], has_float_words(arguments))
                parameters += own
            static = tuple(None if i in arrays else node for i, node in enumerate(nodes))
            key = structure, static, tuple((array.shape, array.dtype) for array in arrays.values())
            if key not in self._calls:
                self._calls[key] = _Call(self, structure, static, [nodes[i] for i in stand_ins], arrays)
        call = self._calls[key]
        return call.result_structure.unflatten(call.bridge.apply(parameters, arrays, call.result_types))

    def _choose_module(self, module: Module, parameters: list[Array], earlier: list[object], is_wide: bool) -> Module:
        """Return the module, or a copy if it has another precision or holds the weights of an `earlier` argument."""
        dtype = getattr(import_torch(), parameters[0].dtype.name) if parameters else None
        dtypes = {t.dtype for t in (*module.parameters(), *module.buffers()) if t.is_floating_point()}
        if is_wide and dtypes == {import_torch().float64}:  # The data have kept their 64 bits for this module.
            dtype = import_torch().float64
        if not parameters or (dtypes == {dtype} and not any(node is module for node in earlier)):
            return module
        key = module, dtype, len(earlier)
        if key not in self._copies:
            self._copies[key] = _copy_for_training(module, self.argument, dtype)
        return self._copies[key]


class _Call:
    """A bridged function for arguments of one `structure`, whose leaves are `static`, or `arrays` by their position."""

    def __init__(
        self, bridged: Bridged, structure: PyTree, static: tuple, modules: list[Module], arrays: dict[int, Array]
    ):
        self._function = bridged.function
        self._argument = bridged.argument
        self._structure = structure
        self._static = static
        self._template: Tensor | None = None  # It has the device and the precision of the weights.
        self._holder = holder = import_torch().nn.ModuleList(modules)
        identity = [self._function, *([str(module), *module.state_dict().values()] for module in modules)]
        self.bridge = Bridge(holder, self._compute, lambda *_: contextlib.nullcontext(), identity)

        probe = {i: np.zeros(a.shape, a.dtype) if is_traced(a) else np.array(a) for i, a in arrays.items()}
        results, self.result_structure = jax.tree.flatten(self._run_checked(probe))
        if not results or not all(is_tensor(result) and not result.is_complex() for result in results):
            got = f"a function that returns {', '.join(type(result).__name__ for result in results) or 'nothing'}"
            raise InputError(self._argument, got, expected="real tensors")
        self.result_types = jax.eval_shape(list, list(map(as_array, results)))

    def _compute(self, tensors: dict[int, Tensor]) -> list[Tensor]:
        results = jax.tree.leaves(self._run(tensors))
        if [tuple(result.shape) for result in results] != [kind.shape for kind in self.result_types]:
            got = "a function whose results have shapes that depend on the values of its arguments"
            raise InputError(self._argument, got, expected="the same shapes for all values")
        return results

    def _run_checked(self, arrays: dict[int, np.ndarray]) -> PyTree:
        """Run the function, and refuse it unless it is pure. A derivative repeats the call, and must see the same."""
        with self.bridge.model.using_parameters(self.bridge.model.x.copy()):
            tensors = jax.tree.map(as_tensor, arrays)
            self._run(tensors)  # The first pass may fill caches.
            buffers = {name: buffer.to_dense().clone() for name, buffer in self._holder.named_buffers()}
            random_state = read_host_random_state()
            with recording_draws() as draws:
                result = self._run(tensors)
            if draws:
                raise InputError(self._argument, "a pass that draws random numbers, as dropout does", _EXPECTED_PASS)
            self.bridge.model.is_deterministic = read_host_random_state() == random_state
            for name, values in buffers.items():
                if not self._holder.get_buffer(name).to_dense().equal(values):
                    got = f"a pass that changes the buffer {name.partition('.')[2]}"
                    raise InputError(self._argument, got, _EXPECTED_PASS)
        return result

    def _run(self, tensors: dict[int, Tensor]) -> PyTree:
        """Call the user's function. Its data get the device and the precision of the weights."""
        if self._template is None:
            candidates = (
                *self._holder.parameters(),
                *self._holder.buffers(),
                *tensors.values(),
                import_torch().zeros(()),
            )
            self._template = next(tensor for tensor in candidates if tensor.is_floating_point()).new_zeros(())
        tensors = move_batch(tensors, self._template)
        arguments = self._structure.unflatten(tensors.get(i, node) for i, node in enumerate(self._static))
        return call_user_function(self._argument, self._function, arguments, "its arguments as tensors")
