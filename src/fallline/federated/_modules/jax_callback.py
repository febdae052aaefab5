"""A PyTorch module and its per-example loss as a JAX model and loss, for methods that need only values and gradients.

The method runs in JAX, and calls back into PyTorch for each forward and backward pass, on the module's own device.
The methods of `distributed` and those without gradients use this; the others run on tensors.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Generator

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays._generic_points import perturb
from ...core.errors import InputError, summarize_error
from ...core.models._torch_blocks import choose_placement
from ...core.models._torch_bridge import Bridge
from ...core.models._torch_devices import using_subnormal_mode
from ...core.models._torch_point import TorchPoint, export_point
from ...core.models._torch_private import count_writes, has_user_hooks
from ...core.models._torch_settings import MirroredLoss
from ...core.models._torch_vmap import agree, replacing_parameters
from ...core.models.tensors import Module, Placement, Tensor, as_array, import_torch, is_tensor, move_batch
from ...core.models.torch_state import locking_module
from ...core.objectives.host_calls import call_with_all_bits
from ...core.objectives.model_state import Buffers
from ...distributed.cluster.sharded import Batch
from ...parts._number_types import Scalar
from .clipping import GradientClipper, Tensors
from .loss import ModuleLoss

__all__ = ["TorchLoss", "TorchWeights"]

_EXPECTED_LOSS = "a function of the module and a batch of tensors that returns one loss for each row"
_PROBED_ROWS = 8  # of the batch that shows which buffers change

_MODE_WITHOUT_DROPOUT = "records"  # the mode that has no dropout, but uses the batch's statistics


def _take_probed_rows(array: np.ndarray) -> np.ndarray:
    """Take the first `_PROBED_ROWS` rows, and repeat rows if the array has too few."""
    return np.resize(array[:_PROBED_ROWS], (_PROBED_ROWS, *array.shape[1:]))


class TorchWeights(eqx.Module):
    """The trainable parameters and the running statistics of a module, by name, as float32."""

    parameters: dict[str, Array | np.ndarray]
    buffers: Buffers
    inference: bool = False


class _Inputs(eqx.Module):
    """What a pass through the module needs besides the parameters and the seed."""

    mode: str = eqx.field(static=True)
    statistics: dict[str, np.ndarray]
    batch: PyTree


class TorchLoss:
    """A `ModuleLoss` as a JAX function of `TorchWeights`, through a `Bridge`. The module is never changed.

    **Raises:** `InputError` for a module without trainable parameters; at the first call, for a loss that fails.
    """

    returns_mean = False  # in the place of the rows' losses

    def __init__(self, module: Module, loss: Callable[..., Tensor]):
        self._connect(module, loss)
        self._placement = Placement(self._loss.device, self._loss.first_parameter.dtype)

    def _connect(self, module: Module, loss: Callable[..., Tensor]) -> None:
        self._loss = ModuleLoss(loss, module)
        self._is_vmap_right: bool | None = None  # for clipped gradients; unknown until the first ones
        holder = import_torch().nn.ModuleList([module])
        with locking_module(module):
            self._bridge = Bridge(holder, self._compute_losses, self._set_mode, identity=(loss, str(module)))

        # Each worker has its own statistics, and a large model has no memory for the activations of all workers.
        self._bridge.may_vectorize &= not (self._loss.statistic_names or self._loss.is_large)
        self._parameter_names = [name.removeprefix("0.") for name in self._bridge.model.parameters]
        self.__name__ = getattr(loss, "__name__", type(loss).__name__)

    @property
    def initial_weights(self) -> TorchWeights:
        """The module's weights before the training."""
        parameters = {name: _as_float32(tensor).copy() for name, tensor in self._loss.x.items()}
        return TorchWeights({**parameters}, Buffers(self._name_statistics(self._loss.statistics or [])))

    def _name_statistics(self, statistics: list[np.ndarray]) -> dict[str, np.ndarray]:
        names = self._loss.statistic_names
        return {name: array.astype(np.float32) for name, array in zip(names, statistics, strict=True)}

    def export_module(self, weights: TorchWeights) -> Module:
        """Return a copy of the module with these weights."""
        module = export_point(self._loss.module, weights.parameters)
        for name, array in weights.buffers.arrays.items():
            module.get_buffer(name).copy_(import_torch().tensor(np.asarray(array)))
        return module

    def choose_precision(self, rows: PyTree) -> bool:
        """Try on these rows whether the loss takes floats in the precision of the data, and return whether it does."""
        with self._loss.borrow_module():
            for parameter in self._loss.parameters.values():
                parameter.data = parameter.data.clone()  # A pass may write to it.
            call = functools.partial(self._call_loss, {})
            self._placement = choose_placement(rows, self._loss.first_parameter, call)
        return self._placement.dtype in (None, import_torch().float64)

    def find_changing_buffers(self, rows: PyTree) -> list[str]:
        """Return the names of the floating buffers whose values or shapes change during training.

        Running statistics are not included. The test is one forward pass on a few of the `rows`. The module is restored
        afterward.
        """
        buffers = self._loss.buffers
        if not buffers.names:
            return []

        # A buffer may be at a fixed point for the initial weights, like a converged power iteration. Perturbed weights
        # make such a buffer move.
        rng = np.random.default_rng(0)
        parameters = self.initial_weights.parameters
        perturbed = {name: array * rng.uniform(0.9, 1.1, array.shape) for name, array in parameters.items()}

        with self._loss.borrow_module(), import_torch().no_grad():
            self._call_loss(self._to_parameters(perturbed), self._to_tensors(jax.tree.map(_take_probed_rows, rows)))
            changed_names = [buffers.names[index] for index in buffers.read_changes(self._loss.module)]
        return [*changed_names, *sorted(buffers.resized_names)]

    def refuse_changing_frozen_parameters(self, rows: PyTree) -> None:
        """For a private run: raise `InputError` if a forward pass on a few `rows` writes to a frozen parameter."""
        parameters = dict(self._loss.module.named_parameters())
        frozen = {name: p for name, p in parameters.items() if name not in self._loss.parameters}
        if not frozen:
            return

        batch = self._to_tensors(jax.tree.map(_take_probed_rows, rows))
        with self._loss.borrow_module():
            copies = {name: parameter.clone() for name, parameter in parameters.items()}
            self._call_loss(copies, batch)

        # A write may happen to change nothing on these rows, and one through `.data` is not counted.
        names = [name for name in frozen if count_writes(copies[name]) or not copies[name].equal(frozen[name])]
        if names:
            got = f"a module whose forward pass changes the frozen parameters {', '.join(names)}"
            expected = "one that leaves them alone, as an Embedding without max_norm does: they would reveal examples"
            raise InputError("x0", got, expected)

    def __call__(self, weights: TorchWeights, batch: PyTree, key: Array | None = None) -> tuple[Array, Buffers]:
        """Compute the rows' losses and the new running statistics by a differentiable callback into PyTorch.

        With a key the module is in training mode. Without one, dropout is off but batch statistics are still used,
        unless the weights are marked for inference.
        """
        if weights.inference:
            mode = "testing"
        elif key is None:
            mode = _MODE_WITHOUT_DROPOUT
        else:
            mode = "training"
        seed = jnp.uint32(0) if key is None else jax.random.bits(key, (), jnp.uint32)

        row_count = len(jax.tree.leaves(batch)[0])
        statistics = jax.lax.stop_gradient(weights.buffers.arrays)
        names = self._loss.statistic_names

        parameters = [weights.parameters[name] for name in self._parameter_names]
        loss_type = jax.ShapeDtypeStruct(() if self.returns_mean else (row_count,), jnp.result_type(*parameters))
        types = [loss_type, *_describe_as_float32([statistics[name] for name in names])]
        losses, *updated = self._bridge.apply(parameters, _Inputs(mode, statistics, batch), types, seed)
        return losses, Buffers(jax.lax.stop_gradient(dict(zip(names, updated, strict=True))))

    def sum_clipped_gradients(
        self, x: PyTree, batch: Batch, radius: Scalar, minus: PyTree, each_radius: Scalar | None
    ) -> PyTree:
        """Compute `privacy.clipped_gradient` for a module without running statistics, in one callback for all rows."""
        mode = _MODE_WITHOUT_DROPOUT if batch.key is None else "training"
        seed = jnp.uint32(0) if batch.key is None else jax.random.bits(batch.key, (), jnp.uint32)
        points = [x.parameters] if minus is None else [x.parameters, minus.parameters]
        radii = jnp.array([radius, jnp.inf if each_radius is None else each_radius])
        arguments = points, batch.rows, batch.weights, radii, seed
        sum_on_host = functools.partial(self._call_on_host, self._sum_clipped_on_host, mode)
        vars(sum_on_host)["__wrapped__"] = self._bridge, mode  # A checkpoint's fingerprint of the run covers this.
        return call_with_all_bits(sum_on_host, _describe_as_float32(x.parameters), *arguments)

    def _call_on_host(self, function: Callable[..., PyTree], *arguments: PyTree) -> PyTree:
        with locking_module(self._loss.module), using_subnormal_mode(self._bridge.model.flushes_subnormals):
            return function(*arguments)

    def _sum_clipped_on_host(self, mode: str, *arguments: PyTree) -> dict[str, np.ndarray]:
        points, rows, weights, (radius, each_radius), seed = jax.tree.map(np.asarray, arguments)
        tensor_points = [self._to_parameters(point) for point in points]
        examples, example_weights = self._select_examples(rows, weights)
        uses_vmap = self._may_use_vmap(examples, example_weights)
        clipper = self._make_clipper(tensor_points, float(radius), float(each_radius), uses_vmap)
        tensors = [tensor_points[0][name] for name in self._parameter_names]  # `vmap` passes these themselves.
        refusing_writes = self._bridge.model.refusing_writes(
            lambda: self._call_loss(tensor_points[0], examples), tensors
        )
        with self._loss.borrow_module(mode=mode, seed=int(seed)), refusing_writes:
            return jax.tree.map(_as_float32, clipper.weighted_sum(examples, example_weights))

    def example_losses(self, x: PyTree, batch: Batch) -> Array:
        """Compute the loss of each row as a batch of its own, without dropout, in one callback. Padding gets 0."""
        losses_on_host = functools.partial(self._call_on_host, self._compute_example_losses_on_host)
        vars(losses_on_host)["__wrapped__"] = self._bridge, _MODE_WITHOUT_DROPOUT
        arguments = x.parameters, batch.rows, batch.weights
        return call_with_all_bits(losses_on_host, _describe_as_float32(batch.weights), *arguments)

    def _compute_example_losses_on_host(self, *arguments: PyTree) -> np.ndarray:
        point, rows, weights = jax.tree.map(np.asarray, arguments)
        examples, example_weights = self._select_examples(rows, weights)
        uses_vmap = self._may_use_vmap(examples, example_weights)
        clipper = self._make_clipper([self._to_parameters(point)], np.inf, np.inf, uses_vmap)
        losses = np.zeros(len(weights), np.float32)
        with self._loss.borrow_module(mode=_MODE_WITHOUT_DROPOUT, seed=0):
            losses[weights != 0] = _as_float32(clipper.losses(examples))
        return losses

    def _select_examples(self, rows: PyTree, weights: np.ndarray) -> tuple[PyTree, Tensor]:
        """Return the rows that are no padding, and their weights, as tensors."""
        is_example = weights != 0
        examples = self._to_tensors(jax.tree.map(lambda a: a[is_example], rows))
        return examples, import_torch().tensor(weights[is_example], device=self._loss.device).float()

    def _may_use_vmap(self, examples: PyTree, weights: Tensor) -> bool:
        if self._is_vmap_right is None and len(weights):
            self._is_vmap_right = self._test_vmap(examples, weights)
        return bool(self._is_vmap_right) and len(weights) > 0

    def _make_clipper(
        self, points: list[Tensors], radius: float, each_radius: float, uses_vmap: bool
    ) -> GradientClipper:
        return GradientClipper(
            self._example_loss, points, radius, each_radius, self._differentiate_plainly, may_vectorize=uses_vmap
        )

    def _test_vmap(self, examples: PyTree, weights: Tensor) -> bool:
        """Compare the gradients of a few examples by `vmap` with those of plain passes, at other weights."""
        model = self._bridge.model
        if model.ties is not None or has_user_hooks(model.module):
            return False
        point = self._to_parameters(jax.tree.map(perturb, self.initial_weights.parameters))
        probe = jax.tree.map(lambda tensor: tensor[:_PROBED_ROWS], (examples, weights))

        def sum_gradients(uses_vmap: bool) -> list[np.ndarray]:
            with self._loss.borrow_module(mode=_MODE_WITHOUT_DROPOUT):
                total = self._make_clipper([point], np.inf, np.inf, uses_vmap).weighted_sum(*probe)
            return list(map(as_array, total.values()))

        return agree(sum_gradients(True), sum_gradients(False), model.machine_epsilon)

    def _differentiate_plainly(self, loss: Callable[[Tensors], Tensor], parameters: Tensors) -> Tensors:
        """Compute a gradient by a plain pass, in which the module's own parameters have copies of these values."""
        model = self._bridge.model
        x = model.join_into_vector([parameters[name] for name in self._parameter_names])
        seed = int(import_torch().randint(2**31, ()))
        with model.using_parameters(x, seed), model.refusing_writes(lambda: loss({})):
            return self._to_parameters(self._split_by_name(model.unscaled_gradient_of(loss({}))))

    def _split_by_name(self, vector: np.ndarray) -> dict[str, np.ndarray]:
        return dict(zip(self._parameter_names, self._bridge.model.split_by_name(vector).values(), strict=True))

    def _example_loss(self, parameters: dict[str, Tensor], example: PyTree) -> Tensor:
        """Compute the loss of one example as a batch of its own, so that no other example can affect its gradient."""
        loss = self._call_loss(parameters, jax.tree.map(lambda tensor: tensor[None], example))
        if not is_tensor(loss) or loss.numel() != 1:
            got = f"shape {tuple(loss.shape)}" if is_tensor(loss) else type(loss).__name__
            raise InputError("loss", got=f"{got} from one row", expected=_EXPECTED_LOSS)
        return loss.sum()

    @contextlib.contextmanager
    def _set_mode(self, inputs: _Inputs, _seed: int) -> Generator[None]:
        """Put the module into a mode, with these running statistics."""
        with self._loss.using_mode(inputs.mode):
            self._loss.write_statistics([inputs.statistics[name] for name in self._loss.statistic_names])
            yield

    def _to_parameters(self, arrays: PyTree) -> dict[str, Tensor]:
        """Copy arrays to new tensors like the module's trainable parameters."""
        return {name: p.new_tensor(np.asarray(arrays[name])) for name, p in self._loss.parameters.items()}

    def _to_tensors(self, batch: PyTree) -> PyTree:
        """Copy a batch to the module's device. It must not share JAX's memory, which a stored graph outlives."""
        return jax.tree.map(lambda array: move_batch(np.array(array), self._placement), batch)

    def _call_loss(self, parameters: dict[str, Tensor], tensors: PyTree) -> Tensor:
        """Call the user's loss on a batch of `tensors`, with these `parameters` in the place of the module's own."""
        module = self._loss.module
        try:
            with replacing_parameters(module, {id(module.get_parameter(n)): t for n, t in parameters.items()}):
                return self._loss.function(module, tensors)
        except Exception as error:
            raise InputError(
                "loss", got=f"a function that fails with {summarize_error(error)}", expected=_EXPECTED_LOSS
            ) from error

    def _compute_losses(self, inputs: _Inputs) -> list[Tensor]:
        """Return the user's loss of each row of a batch of tensors, and then the new running statistics."""
        losses = self._call_loss({}, move_batch(inputs.batch, self._placement))
        row_count = len(jax.tree.leaves(inputs.batch)[0])
        if self.returns_mean and is_tensor(losses):
            losses = losses.mean()
        elif not is_tensor(losses) or tuple(losses.shape) != (row_count,):
            got = f"shape {tuple(losses.shape)}" if is_tensor(losses) else type(losses).__name__
            expected = 'one loss for each row, for this method: pass reduction="none"'
            raise InputError("loss", got=f"{got} from {row_count} rows", expected=expected)
        return [losses, *map(self._loss.module.get_buffer, self._loss.statistic_names)]


class LossInCopy(TorchLoss):
    """A loss that may read the user's module as a teacher, and so gets a copy unless it needs the original.

    Zeros or ones in the shape of the first batch decide that, since a stream cannot be read ahead.
    """

    warnings: tuple[str, ...] | None = None  # until the first call
    is_in_pytorch = True  # A stream asks for this.

    def __init__(self, module: Module, loss: Callable[..., Tensor]):
        super().__init__(module, loss)
        self.mirrored_loss = loss if isinstance(loss, MirroredLoss) else None  # that of a stream

    def __call__(self, weights: TorchWeights, batch: PyTree, key: Array | None = None) -> tuple[Array, Buffers]:
        if self.warnings is None:
            self.warnings = ()
            for fill_value in (0, 1):  # A length or a scale must be positive.
                # A loss that refuses both keeps the original.
                with locking_module(self._loss.module), contextlib.suppress(InputError):
                    self._choose_module(batch, fill_value)
                    break
        return super().__call__(weights, batch, key)

    def _choose_module(self, batch: PyTree, fill_value: int) -> None:
        function = self._loss.function
        probe = jax.tree.map(lambda array: np.full(array.shape, fill_value, array.dtype), batch)
        with self._loss.borrow_module():
            for parameter in self._loss.parameters.values():
                parameter.data = parameter.data.clone()  # A pass may write to it.
            losses = self._call_loss({}, self._to_tensors(probe))
        self.returns_mean |= is_tensor(losses) and losses.ndim == 0
        point = TorchPoint(self._loss.module, lambda module: function(module, self._to_tensors(probe)))
        if type(point.tree) is type(self._loss.module):  # An unwrapped module would have other names.
            self._connect(point.tree, function)
            self.warnings = point.warnings


def _describe_as_float32(arrays: PyTree) -> PyTree:
    return jax.tree.map(lambda array: jax.ShapeDtypeStruct(array.shape, jnp.float32), arrays)


def _as_float32(tensor: Tensor) -> np.ndarray:
    return as_array(tensor).astype(np.float32, copy=False)
