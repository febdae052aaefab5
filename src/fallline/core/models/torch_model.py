"""The adapter for PyTorch. Points are flat NumPy vectors; derivatives come from `torch.autograd` on the module itself.

For the time of a call the module's parameters are views of the point. So tied weights, hooks, autocast and activation
checkpointing work as they do in training.
"""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, Protocol, Self

import jax
import numpy as np
from jaxtyping import PRNGKeyArray, PyTree

from ..errors import InputError, summarize_error
from ..running.setup import as_random_key
from . import _lightning
from ._torch_copy import copy_module
from ._torch_devices import flushes_subnormals, using_autocast, using_subnormal_mode, without_tf32
from ._torch_gradients import find_backward_dtypes, find_leaves, has_node, search_loss_scale
from ._torch_ties import Ties
from .model import Layer, Model, Vector
from .tensors import Module, Tensor, arrays_by_path, as_tensor, import_torch, is_tensor, is_torch_module, map_arrays
from .torch_random import PassSeeder, list_generators, preserving_random_state
from .torch_state import copying_inference_tensors, preserving_module, without_fused_kernels

__all__ = ["TorchModel", "assign_parameters", "copy_with_parameters", "trainable_parameters"]

_TRANSPOSED_LAYER_TYPES = ("Conv1D", "ConvTranspose1d", "ConvTranspose2d", "ConvTranspose3d")
_MAX_PRODUCT_ERROR = 0.1  # relative distance from a difference of gradients at which a product is wrong
_MIN_PART_OF_PRODUCT = 0.01  # of its norm; a parameter's smaller part is mostly rounding errors
_MAX_SHORT_SIZE = 4096  # Comparing so many entries takes as long as handing two tensors to NumPy.
_MAX_SMALL_SIZE = 2**22  # Up to 16 MB, a second copy of a gradient costs less than the hooks that would save it.


class Wrapper(contextlib.AbstractContextManager[None], Protocol):
    """A decorator for a loss, and a context around each use of the module."""

    def __call__(self, function: Callable[..., PyTree]) -> Callable[..., PyTree]: ...


def trainable_parameters(
    module: Module, argument: str = "model", *, includes_frozen: bool = False
) -> dict[str, Tensor]:
    """Return the trainable parameters by name; with `includes_frozen`, all floating ones. Tied ones appear once.

    **Raises:** `InputError`, which names `argument`, if there are none, and for lazy, complex or sharded ones.
    """
    torch = import_torch()
    if not is_torch_module(module):
        raise InputError(argument, got=type(module).__name__, expected="a torch.nn.Module")

    parameters = {}
    for name, p in module.named_parameters():
        if not (p.requires_grad or (includes_frozen and p.is_floating_point())):
            continue
        if torch.nn.parameter.is_lazy(p) or p.is_meta:
            raise InputError(
                argument, got=f"{name}, which has no values yet", expected="a module that has been loaded and run once"
            )
        if p.is_complex():
            raise InputError(argument, got=f"complex parameters in {name}", expected="real ones")
        if type(p.data) is not torch.Tensor or p.layout is not torch.strided:
            raise InputError(
                argument, got=f"{name}, a {type(p.data).__name__}", expected="dense parameters that are not sharded"
            )
        if p.numel():
            parameters[name] = p

    if not parameters:
        raise InputError(
            argument, got=type(module).__name__, expected="a module with parameters that require a gradient"
        )
    return parameters


def assign_parameters(module: Module, x: Mapping[str, Tensor]) -> None:
    """Write arrays into the parameters that have their names."""
    parameters = dict(module.named_parameters())
    with import_torch().no_grad():
        for name, array in x.items():
            parameters[name].copy_(array if is_tensor(array) else as_tensor(array))


def copy_with_parameters(module: Module, x: Mapping[str, Tensor]) -> Module:
    """Return a copy of a module with these arrays in the parameters that have their names."""
    duplicate = copy_module(module)
    assign_parameters(duplicate, x)
    return duplicate


def call_user_function(name: str, function: Callable[..., PyTree], arguments: Iterable[PyTree], subject: str) -> PyTree:
    """Call the user's function, the argument `name`. An error says that it should accept the `subject`."""
    try:
        with import_torch().enable_grad():  # A loss may hold derivatives, as a gradient penalty does.
            return function(*arguments)
    except import_torch().OutOfMemoryError:
        raise
    except Exception as error:
        got = f"a function that fails with {summarize_error(error)}"
        raise InputError(name, got, expected=f"one that accepts {subject}") from error


class TorchModel(Model):
    """A `torch.nn.Module` on any device. Batches go to the loss as the loader made them.

    `parameters` holds the module's trained parameters by name, and `machine_epsilon` is that of the coarsest one, or
    of autocast once the loss has run.
    `has_exact_hvp` turns False if an operation has no second derivative, or a custom one has a wrong one. Products
    with the Hessian then come from central differences of the gradient. A backward pass through float16 gets a loss
    scale, unless `loss_scale` fixes one. `uses_full_precision` turns off TF32 and an enclosing autocast.

    With `ties`, duplicates in a vector are ignored, and their sources get their gradients. `gradient_layouts` collects
    the layout of each parameter's gradient, by name, as backward passes reach it.
    """

    uses_full_precision = False
    refuses_writes = False
    ties: Ties | None = None
    narrow: TorchModel | None = None  # the original of a model from `in_float64`
    is_deterministic = False  # whether the loss is known to draw no random numbers, so that it needs no seed
    _widening: contextlib.AbstractContextManager[object] = contextlib.nullcontext()
    _views: tuple[Vector, list[Tensor]] | None = None  # a vector from `make_buffer`, and its tensors
    _uses_float16: bool | None = None  # unknown until a loss has been computed

    def __init__(
        self, module: Module, loss: Callable[..., Tensor], key: PRNGKeyArray | int | None = 0, argument: str = "model"
    ):
        """Wrap a module with its `loss(module, batch)`, and copy its trained parameters into the flat vector `x`.

        `key` seeds the module's random numbers, such as dropout masks; with None they are not seeded. `argument` names
        the module in error messages.
        """
        torch = import_torch()
        self._torch = torch

        # Unwrap a distributed module, which would wait for the other processes.
        if isinstance(module, torch.nn.parallel.DistributedDataParallel):
            module = module.module
        self.module = module
        self.loss_function = loss
        self.parameters = trainable_parameters(module, argument)
        self.frozen = tuple(name for name, p in module.named_parameters() if not p.requires_grad)

        self.layers = _describe_layers(module, self.parameters)
        self.size = self.layers[-1].flat_slice.stop
        self._devices = {p.device for p in self.parameters.values()}

        # The flat vector is in float32, unless a parameter has float64.
        dtypes = {p.dtype for p in self.parameters.values()}
        self._dtype = torch.float64 if torch.float64 in dtypes else torch.float32
        self.machine_epsilon = max(float(torch.finfo(dtype).eps) for dtype in dtypes)  # of the coarsest parameter
        self.x = self.join_into_vector(list(self.parameters.values()))
        self.dtype = np.dtype(np.float64 if torch.float64 in dtypes else np.float32)
        self.has_exact_hvp = True  # until Hessian products turn out to need finite differences
        self.loss_scale: float | None = None
        self.gradient_layouts: dict[str, object] = {}
        self._masks: dict[str, Tensor] = {}  # the entries of a parameter that each pass sets to 0
        self._is_lightning = _lightning.is_lightning_module(module)
        self._is_in_inference_mode = torch.is_inference_mode_enabled()
        self.flushes_subnormals = flushes_subnormals()
        self._seed = None if key is None else _derive_seed(key)
        self._seeder = PassSeeder(self._devices)

        # Whether the loss accepts NumPy arrays. This is None until the first evaluation of the loss.
        self._takes_arrays: bool | None = None

        # Whether the loss uses reentrant activation checkpointing. This is None until the first gradient.
        self._is_reentrant: bool | None = None

        # Whether the second derivatives have passed their checks, which are made at the first Hessian product.
        self._has_verified_graph = False

    def with_module(self, module: Module) -> TorchModel:
        """Return the model of a module whose parameters begin with those of this one."""
        model = TorchModel(module, self.loss_function)
        model.ties = self.ties
        model.refuses_writes = self.refuses_writes
        model.is_deterministic = self.is_deterministic
        model.flushes_subnormals = self.flushes_subnormals
        return model

    def in_float64(self, widen: Wrapper) -> Self:
        """Return a model whose parameters are in float64 during each call. `widen` adapts the loss to them."""
        wide = copy.copy(self)
        wide.narrow, wide._widening = self, widen
        wide.loss_function = widen(self.loss_function)
        wide._dtype = self._torch.float64
        wide.dtype = np.dtype(np.float64)
        wide.machine_epsilon = float(np.finfo(np.float64).eps)
        wide.x = self.x.astype(np.float64)
        return wide

    # ---- vectors and tensors -----------------------------------------------------------------------

    def _home(self) -> Any:
        """Return the device on which vectors are kept."""
        return "cpu"

    def _as_vector(self, tensor: Tensor) -> Vector:
        """Convert a flat tensor on the device of vectors to a vector."""
        return tensor.numpy()

    def zeros(self) -> Vector:
        """Return a new vector of zeros."""
        return self._as_vector(self._torch.zeros(self.size, dtype=self._dtype, device=self._home()))

    def make_buffer(self) -> Vector:
        """Return a vector to be overwritten with one point after another, which is split into tensors only once."""
        buffer = self.zeros()
        pieces = self.split_into_tensors(buffer)
        storages = {piece.untyped_storage().data_ptr() for piece in pieces if piece.is_cpu}
        are_views = all(piece.is_cpu for piece in pieces) and storages == {as_tensor(buffer).data_ptr()}
        self._views = (buffer, pieces) if are_views else None
        return buffer

    def join_into_vector(self, tensors: list[Tensor]) -> Vector:
        """Join a tensor for each parameter into a vector; None gives zeros. It empties the list, to save memory."""
        flat = self._torch.empty(self.size, dtype=self._dtype, device=self._home())
        for layer in reversed(self.layers):
            part = flat[layer.flat_slice].view(layer.shape)
            tensor = tensors.pop()
            if tensor is None:
                part.zero_()
            else:
                part.copy_(tensor.detach().to_dense())
        return self._as_vector(flat)

    def _backpropagate(self, outputs: Tensor | list[Tensor], retain: bool) -> Vector:
        """Run a backward pass from scalar `outputs`, and return the gradient as one flat vector.

        To save memory in a large model, a hook copies each parameter's gradient into the vector as soon as the gradient
        is computed. `retain` keeps autograd's graph for another pass.
        """
        torch = self._torch
        parameters = list(self.parameters.values())
        if self.size <= _MAX_SMALL_SIZE:
            gradients = torch.autograd.grad(outputs, parameters, retain_graph=retain, allow_unused=True)
            return self._add_to_sources(self._concatenate_gradients(gradients))

        flat = torch.empty(self.size, dtype=self._dtype, device=self._home())

        stored_names = set[str]()

        def store(layout: Layer, gradient: Tensor) -> Tensor:
            """Copy one parameter's gradient into the vector, and return a placeholder that takes no memory.

            Autograd replaces the gradient by the return value of this hook, and can then free the gradient. If the hook
            returns None, autograd keeps the gradient.
            """
            if gradient is None:
                return None
            stored_names.add(layout.name)
            self.gradient_layouts[layout.name] = gradient.layout
            flat[layout.flat_slice].view(layout.shape).copy_(gradient.detach().to_dense())

            # A dense placeholder cannot stand in for a sparse gradient.
            if gradient.is_sparse:
                return None
            return gradient.new_zeros(()).expand(layout.shape)  # A broadcast zero takes no memory.

        with contextlib.ExitStack() as hooks:
            for layout, parameter in zip(self.layers, parameters, strict=True):
                hooks.enter_context(parameter.register_hook(functools.partial(store, layout)))
            kept_gradients = torch.autograd.grad(outputs, parameters, retain_graph=retain, allow_unused=True)

        for layout, kept_gradient in zip(self.layers, kept_gradients, strict=True):
            is_unused_parameter = kept_gradient is None
            if is_unused_parameter:
                flat[layout.flat_slice] = 0
            elif layout.name not in stored_names:  # PyTorch skips the hooks of a tensor after `swap_tensors`.
                store(layout, kept_gradient)
        return self._add_to_sources(self._as_vector(flat))

    def _concatenate_gradients(self, gradients: Iterable[Tensor | None]) -> Vector:
        """Join a gradient for each parameter into a vector. None gives zeros."""
        home = self._home()
        pieces = []
        for (name, parameter), gradient in zip(self.parameters.items(), gradients, strict=True):
            if gradient is None:
                gradient = self._torch.zeros_like(parameter)
            else:
                self.gradient_layouts[name] = gradient.layout
            pieces.append(gradient.to_dense().to(home, self._dtype).flatten())
        return self._as_vector(self._torch.cat(pieces).detach())

    def _add_to_sources(self, gradient: Vector) -> Vector:
        """Move the entries of duplicates in a gradient to their sources, in place."""
        if self.ties is not None:
            np.add.at(gradient, self.ties.sources, gradient[self.ties.duplicates])
            gradient[self.ties.duplicates] = 0
        return gradient

    def split_into_tensors(self, vector: Vector) -> list[Tensor]:
        """Split a vector into a tensor like each parameter: a view, unless dtype, device or memory format differ."""
        if self._views is not None and vector is self._views[0]:
            return self._views[1]
        flat = vector if is_tensor(vector) else as_tensor(vector)
        if self.ties is not None:
            flat = flat.clone()
            flat[self.ties.duplicates] = flat[self.ties.sources]
        tensors = []
        for layer, p in zip(self.layers, self.parameters.values(), strict=True):
            piece = flat[layer.flat_slice].view(layer.shape)
            dtype = p.dtype if self.narrow is None else self._dtype
            if p.is_contiguous():
                tensors.append(piece.to(p.device, dtype))
            else:
                tensors.append(self._torch.empty_like(p, dtype=dtype).copy_(piece))
        return tensors

    def split_by_name(self, vector: np.ndarray) -> dict[str, np.ndarray]:
        """Split a vector into one view for each parameter, by name."""
        return {layer.name: vector[layer.flat_slice].reshape(layer.shape) for layer in self.layers}

    def flat(self, x: Vector) -> np.ndarray:
        return x

    def point(self, flat: Vector) -> Vector:
        return np.require(flat, self.dtype, ["C", "W"])

    def moved(self, x: Vector, change: Vector) -> Vector:
        return np.add(x, np.asarray(change), dtype=self.dtype)

    # ---- batches -----------------------------------------------------------------------------------

    def random_state_kept(self, loader: object) -> contextlib.AbstractContextManager[Any]:
        """Return a context for reading a loader, after which its generators and the global ones are as before."""
        return preserving_random_state(None, self._devices, list_generators(loader))

    def kept(self, batch: PyTree, name: str) -> PyTree:
        return clone_batch(batch)

    def check(self, batch: PyTree, name: str) -> None:
        """Evaluate the loss on the first batch, to find out whether the loss accepts NumPy arrays.

        The answer is stored in `_takes_arrays`. If it is False, `self.loss` converts each batch to tensors. Later calls
        of this method do nothing. The batch's `name` is not used by this adapter.
        """
        is_already_known = self._takes_arrays is not None
        if is_already_known:
            return

        # First, pass the batch as it is.
        self._takes_arrays = True
        try:
            self.loss(self.x, batch, seed=0)
        except InputError:
            has_only_tensors = all(map(is_tensor, arrays_by_path(batch).values()))
            if has_only_tensors:
                raise

            # Try again, now with the batch converted to tensors.
            self._takes_arrays = False
            self.loss(self.x, batch, seed=0)

    def _prepare_batch(self, batch: PyTree) -> PyTree:
        """Copy a batch for the loss, which may change it, as `batch.pop("labels")` does."""
        if self._takes_arrays is not False:
            return clone_batch(batch)

        def convert(_: str, a: Tensor) -> Tensor:
            """Convert a NumPy array of numbers to a tensor, with floats in the precision of the parameters."""
            if is_tensor(a) or a.dtype.kind not in "biuf":
                return a
            return self._torch.tensor(np.asarray(a), dtype=self._dtype if a.dtype.kind == "f" else None)

        return map_arrays(convert, clone_batch(batch))

    # ---- the loss and its derivatives --------------------------------------------------------------

    @contextlib.contextmanager
    def using_parameters(self, x: Vector, seed: int = 0) -> Generator[None]:
        """Return a context in which the module has the parameters `x`, and its random numbers follow `seed`."""
        with contextlib.ExitStack() as contexts:
            contexts.enter_context(preserving_module(self.module))
            contexts.enter_context(self._widening)
            contexts.enter_context(using_subnormal_mode(self.flushes_subnormals))
            contexts.enter_context(self.using_seed(seed))
            if self.uses_full_precision:
                contexts.enter_context(without_tf32())
                contexts.enter_context(using_autocast({}))
            if self._is_in_inference_mode:
                contexts.enter_context(copying_inference_tensors())
            for p, piece in zip(self.parameters.values(), self.split_into_tensors(x), strict=True):
                p.data = piece
            if self._is_lightning:
                _lightning.disable_logging(self.module)
            yield

    @contextlib.contextmanager
    def refusing_writes(self, repeat: Callable[[], object], tensors: Sequence[Tensor] = ()) -> Generator[None]:
        """Run a pass. With `refuses_writes`, refuse one that changes the parameters, or the `tensors` in their place.

        A pass may set the same entries to 0 each time, as a masked convolution does, since it then needs no earlier
        write. To tell that from a clamp at 0, `repeat` runs the pass again with other signs in these entries.
        """
        tensors = tensors or (list(self.parameters.values()) if self.refuses_writes else [])
        originals = [tensor.data.clone() for tensor in tensors]  # PyTorch counts no write to `.data`.
        yield
        for name, tensor, original in zip(self.parameters, tensors, originals, strict=False):
            if _are_equal(original, tensor):
                continue
            is_kept = (tensor == original) | original.isnan()
            is_zero = tensor == 0
            if name not in self._masks and (is_kept | is_zero).all():
                written = tensor.data
                with preserving_module(self.module), preserving_random_state():
                    tensor.data = original.where(is_kept, -original)
                    with contextlib.suppress(InputError):  # Only its writes count.
                        repeat()
                    self._masks[name] = is_zero & (tensor == 0)
                tensor.data = written
            if not (is_kept | (is_zero & self._masks.get(name, False))).all():
                is_held = type(self.module) is self._torch.nn.ModuleList  # as by a `Bridge`
                path = name.partition(".")[2] or name if is_held else name
                got = f"a module whose parameter {path} is overwritten in a pass, which a run would lose"
                expected = "one that computes with a changed copy, such as `weight.clamp(0)`, and has no `max_norm`"
                raise InputError("x0", got, expected)

    def using_seed(self, seed: int) -> contextlib.AbstractContextManager[None]:
        """Return a context in which random numbers follow `seed`. A `Bridge` turns dropout off for the seed 0."""
        if self._seed is None or self.is_deterministic:
            return preserving_random_state(None, self._devices, waits=False, only_torch=self.is_deterministic)
        return self._seeder.seeding(self._seed + seed, is_training=seed != 0)

    def loss_tensor(self, batch: PyTree, function: Callable[..., Tensor] | None = None) -> Tensor:
        """Return the loss as a scalar tensor, or another `function` in its place. Call it inside `using_parameters`."""
        arguments = self.module, self._prepare_batch(batch)
        value = call_user_function("loss", function or self.loss_function, arguments, "the module and a batch")
        if not is_tensor(value) or value.numel() != 1:
            got = f"a tensor of shape {tuple(value.shape)}" if is_tensor(value) else type(value).__name__
            raise InputError("loss", got, expected="a scalar tensor, the mean over the batch")
        self._read_precision(value)
        return value.reshape(()) if value.ndim else value

    def _read_precision(self, value: Tensor) -> None:
        """Learn from the first loss with a graph whether it computes in 16 bits."""
        if self._uses_float16 is None and value.requires_grad:
            torch = self._torch
            dtypes = find_backward_dtypes(value) & {torch.float16, torch.bfloat16}
            self._uses_float16 = torch.float16 in dtypes
            self.machine_epsilon = max([self.machine_epsilon, *(torch.finfo(dtype).eps for dtype in dtypes)])

    def loss(self, x: Vector, batch: PyTree, seed: int) -> float:
        with self.using_parameters(x, seed), self.refusing_writes(lambda: self.loss_tensor(batch)):
            return float(self.loss_tensor(batch).detach())

    def gradient(self, x: Vector, batch: PyTree, seed: int) -> tuple[float, Vector]:
        """Return the loss on a batch and its gradient at `x`. The loss is scaled up for the backward pass alone."""
        with self.using_parameters(x, seed), self.refusing_writes(lambda: self.loss_tensor(batch)):
            value = self.loss_tensor(batch)
            return float(value.detach()), self.flat_gradient_of(value)

    def flat_gradient_of(self, value: Tensor, *, retain: bool = False) -> Vector:
        """Return the gradient of a scalar computed inside `using_parameters`. `retain` keeps autograd's graph."""
        self._read_precision(value)
        if self._uses_float16:
            return self._apply_loss_scale(lambda scale: self.unscaled_gradient_of(scale * value.float(), retain=True))
        return self.unscaled_gradient_of(value, retain=retain)

    def _apply_loss_scale(self, backward: Callable[[float], Vector]) -> Vector:
        """Return `backward(scale) / scale` for a suitable loss scale."""
        if self.loss_scale is not None:
            return backward(self.loss_scale) / self.loss_scale
        (flat,) = search_loss_scale(lambda scale: [self._torch.as_tensor(backward(scale), device=self._home())])
        return self._as_vector(flat)

    def unscaled_gradient_of(self, value: Tensor, *, retain: bool = False) -> Vector:
        """Return the gradient from one plain backward pass, which may underflow in float16."""
        if not value.requires_grad:
            return self.zeros()
        if not self._has_reentrant_checkpoint(value):
            return self._backpropagate(value, retain)

        # Reentrant checkpointing works only with `backward`, which leaves the gradient in the parameters.
        value.backward(retain_graph=retain)
        gradients = [p.grad for p in self.parameters.values()]
        for name, p in self.parameters.items():
            if p.grad is not None:
                self.gradient_layouts[name] = p.grad.layout
            p.grad = None
        return self._add_to_sources(self.join_into_vector(gradients))

    def reaches_parameters(self, value: Tensor) -> bool:
        """Whether autograd may lead from a scalar to a parameter. A reentrant checkpoint hides those inside it."""
        is_connected = not find_leaves(value).keys().isdisjoint(map(id, self.parameters.values()))
        return is_connected or self._has_reentrant_checkpoint(value)

    def refuse_detached_loss(self, argument: str, batch: PyTree) -> None:
        """Raise an `InputError` if autograd leads from the loss to none of the parameters."""
        with self.using_parameters(self.x):
            if not self.reaches_parameters(self.loss_tensor(batch)):
                got = "a loss that does not depend on the module that it is given"
                raise InputError(argument, got, expected="a function that uses its first argument, and does not detach")

    def _has_reentrant_checkpoint(self, value: Tensor) -> bool:
        """Whether the loss uses reentrant activation checkpointing, which rules out exact Hessian products."""
        if self._is_reentrant is None:
            self._is_reentrant = has_node([value], "reentrant checkpoint")
            self.has_exact_hvp &= not self._is_reentrant
        return self._is_reentrant

    def product(self, x: Vector, v: Vector, batch: PyTree, seed: int) -> Vector:
        with self.hessian(x, batch, seed, retain=False) as product:
            return product(v)

    @contextlib.contextmanager
    def hessian(self, x: Vector, batch: PyTree, seed: int, retain: bool = True) -> Generator[Callable[[Vector], Any]]:
        """Yield a function that multiplies vectors by the Hessian at `x`. Without `retain`, it takes one vector only.

        The graph of the gradient is built once, and each product is one backward pass through it. If autograd has no
        correct second derivative, `has_exact_hvp` is set to False for good, and finite differences are used instead.

        Inside the block the module has the parameters `x`.
        """
        gradient_edges: list[Any] = []  # This caches the graph of the gradient between products.

        def multiply(v: Vector) -> Vector:
            if self.has_exact_hvp:
                product = self._try_exact_product(x, v, batch, seed, gradient_edges, retain=retain)
                if product is not None:
                    return product
                self.has_exact_hvp = False
                gradient_edges.clear()

            v_in_model_dtype = self.point(v)
            return self._multiply_by_differences(x, v_in_model_dtype, batch, seed)

        with self.using_parameters(x, seed), self.without_fused_kernels():
            try:
                yield multiply
            finally:
                gradient_edges.clear()

    def _try_exact_product(
        self, x: Vector, v: Vector, batch: PyTree, seed: int, gradient_edges: list[PyTree], *, retain: bool
    ) -> Vector | None:
        """Return the Hessian at `x` times `v` by autograd, or None if autograd has no correct second derivative.

        `gradient_edges` is a cache for the graph of the gradient, which the first call fills. `retain` keeps that graph
        for further products.
        """
        try:
            if not gradient_edges:
                is_twice_differentiable = self._build_gradient_graph(x, batch, seed, gradient_edges)
                if not is_twice_differentiable:
                    return None
            if self._uses_float16:
                gradient_edges[:] = [None]  # The unscaled graph has served for the checks, and can be freed.
                return self._apply_loss_scale(functools.partial(self._multiply_scaled_loss, x, v, batch, seed))
            return self._multiply_exactly(gradient_edges, v, retain)
        except self._torch.OutOfMemoryError:
            raise
        except RuntimeError:  # An error with another cause will occur again in the finite differences.
            return None

    def without_fused_kernels(self) -> contextlib.AbstractContextManager[None]:
        """Return a context without the kernels that have no second derivative."""
        return without_fused_kernels(self.module)

    def _build_gradient_graph(self, x: Vector, batch: PyTree, seed: int, edges: list[Any]) -> bool:
        """Build autograd's graph of the gradient, and return whether it can be differentiated again correctly.

        **Arguments:**
        - `x`, `seed`: the module's current parameters and random seed. Only the test by finite differences needs them.
        - `edges`: an empty list, which this method fills with one tensor for each parameter. A backward pass
          from these edges gives a Hessian-vector product.
        """
        value = self.loss_tensor(batch)

        # Reentrant activation checkpointing supports no second backward pass.
        if self._has_reentrant_checkpoint(value):
            return False
        if not value.requires_grad:  # A constant loss has no graph.
            return True

        parameters = list(self.parameters.values())
        gradients = self._torch.autograd.grad(value, parameters, create_graph=True, allow_unused=True)

        # The following checks are made only until they have succeeded once.
        needs_checks = not self._has_verified_graph
        if needs_checks and has_node(gradients, "no derivative"):
            return False

        # A custom operation may have a wrong second derivative. To detect that, the Hessian times a test vector is
        # compared with finite differences. The gradient serves as the test vector, except for a certificate: near a
        # minimum it may lack the very direction whose curvature is wrong.
        must_test_custom_operation = needs_checks and has_node([value], "custom")
        test_vector = self.join_into_vector(list(gradients)) if must_test_custom_operation else None
        if test_vector is not None and self.uses_full_precision:
            test_vector = self.point(np.random.default_rng(0).choice([-1.0, 1.0], self.size))
        edges.extend(map(_find_gradient_edge, gradients))
        del gradients  # Only their graph is needed from here on, so free their memory.

        # There is a test vector only if a custom operation must be tested. `retain` keeps the graph for later passes.
        if test_vector is not None:
            hessian_product = self._multiply_exactly(edges, test_vector, retain=True)
            if not self._agrees_with_differences(hessian_product, x, test_vector, batch, seed):
                return False
        self._has_verified_graph = True
        return True

    def _multiply_exactly(self, edges: list[Any], v: Vector, retain: bool) -> Vector:
        """Return the Hessian times `v`, by a backward pass from the `edges` of the gradient's graph."""
        pairs = [
            (edge, piece) for edge, piece in zip(edges, self.split_into_tensors(v), strict=False) if edge is not None
        ]
        if not pairs:
            return self.zeros()

        # PyTorch checks explicit cotangents with SymPy, whose import takes longer than the run of a small model.
        terms = [(edge * piece).sum() for edge, piece in pairs]
        return self._backpropagate(terms, retain)

    def _multiply_scaled_loss(self, x: Vector, v: Vector, batch: PyTree, seed: int, scale: float) -> Vector:
        """Multiply `v` by the Hessian of `scale` times the loss. Both backward passes need that scale."""
        with self.using_parameters(x, seed):
            value = scale * self.loss_tensor(batch).float()
            parameters = list(self.parameters.values())
            gradients = self._torch.autograd.grad(value, parameters, create_graph=True, allow_unused=True)
            return self._multiply_exactly(list(map(_find_gradient_edge, gradients)), v, retain=False)

    def _agrees_with_differences(self, product: Vector, x: Vector, v: Vector, batch: PyTree, seed: int) -> bool:
        """Whether a Hessian `product` with `v` equals that by central differences, within the error of those."""
        coarse = self._multiply_by_differences(x, v, batch, seed, length=1.0)
        fine = self._multiply_by_differences(x, v, batch, seed, length=0.5)

        def agrees(part: slice) -> bool:
            size = max(_norm(fine[part]), _MIN_PART_OF_PRODUCT * _norm(fine))
            return _norm(product[part] - fine[part]) <= _MAX_PRODUCT_ERROR * size + 2 * _norm(coarse[part] - fine[part])

        # For a certificate, a network must not hide the wrong curvature of one scalar, such as a kernel's length scale.
        parts = [layer.flat_slice for layer in self.layers] if self.uses_full_precision else [slice(None)]
        return all(map(agrees, parts))

    def _multiply_by_differences(self, x: Vector, v: Vector, batch: PyTree, seed: int, length: float = 1.0) -> Vector:
        """Approximate the Hessian at `x` times `v` by a central difference of the gradient g.

            H v ≈ (g(x + h v) − g(x − h v)) / (2h).

        `length` multiplies the default step h.
        """
        if not v.any():
            return self.zeros()
        step = self.choose_difference_step(x, v, length)

        # The first gradient is turned into the product in place, since each vector is as large as the model.
        with without_tf32():
            _, product = self.gradient(self.moved(x, step * v), batch, seed)
            _, gradient_behind = self.gradient(self.moved(x, -step * v), batch, seed)
        product -= gradient_behind
        product /= 2 * step
        return product

    def choose_difference_step(self, x: Vector, v: Vector, length: float = 1.0) -> float:
        """Return `length` times the step along `v` that balances the errors of truncation and rounding."""
        root_mean_square = _norm(x) / self.size**0.5
        return length * self.machine_epsilon ** (1 / 3) * (root_mean_square or 1.0) / (float(abs(v).max()) or 1.0)


def _derive_seed(key: PRNGKeyArray | int) -> int:
    """Derive a seed for PyTorch. Small integers are spread apart, since the number of a batch is added to the seed."""
    if isinstance(key, int) and not isinstance(key, bool):
        return abs(key) * 1_000_003 % 2**62
    return int(np.random.default_rng(np.asarray(jax.random.key_data(as_random_key(key, "the loss")))).integers(2**62))


def clone_batch(batch: PyTree) -> PyTree:
    """Copy the arrays of a batch. A tensor leaves its graph, but still requires a gradient if it did."""

    def clone(_: str, a: Tensor) -> Tensor:
        return a.detach().clone().requires_grad_(a.requires_grad) if is_tensor(a) else copy.copy(a)

    return map_arrays(clone, batch)


def _are_equal(first: Tensor, second: Tensor) -> bool:
    """Compare two tensors. For long ones on the CPU, NumPy takes a fifth of PyTorch's time."""
    if first.numel() > _MAX_SHORT_SIZE and first.is_cpu and first.element_size() >= 4:
        return np.array_equal(first.numpy(), second.numpy(force=True))
    return first.equal(second)


def _norm(v: Vector) -> float:
    return float(v @ v) ** 0.5


def _describe_layers(module: Module, parameters: Mapping[str, Tensor]) -> tuple[Layer, ...]:
    """Describe each of a module's `parameters` as a `Layer`, in the order of the flat vector.

    A layer has the array's name, its slice of that vector, its shape, the axis that counts its units (the output
    neurons), and its role if it belongs to an embedding or a normalization.
    """
    nn = import_torch().nn
    submodules = dict(module.named_modules())
    layers = []
    offset = 0
    for name, p in parameters.items():
        owner = submodules[name.rpartition(".")[0]]
        class_name = type(owner).__name__
        role = ""
        if isinstance(owner, nn.Embedding | nn.EmbeddingBag):
            role = "embedding"
        elif "Norm" in class_name:
            role = "normalization"

        # Transposed convolutions and Hugging Face's `Conv1D` store their weights with the inputs first.
        unit_axis = 1 if class_name in _TRANSPOSED_LAYER_TYPES and p.ndim > 1 else 0
        layers.append(Layer(name, slice(offset, offset + p.numel()), tuple(p.shape), unit_axis, role))
        offset += p.numel()
    return tuple(layers)


def _find_gradient_edge(tensor: Tensor) -> PyTree:
    """Return a tensor that has the graph of this one but takes no memory, or None for None and for a constant."""
    if tensor is None or not tensor.requires_grad:
        return None
    edge = tensor.to_dense().clone()
    edge.data = edge.new_zeros(()).expand(edge.shape)
    return edge
