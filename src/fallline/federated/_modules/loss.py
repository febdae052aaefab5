"""The user's module and loss as a function of the trainable parameters."""

from __future__ import annotations

import contextlib
import copy
import math
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence

import numpy as np
from jaxtyping import PyTree

from ...core._threads import has_other_user_thread
from ...core.arrays import _arrays as arrays
from ...core.errors import InputError, summarize_error
from ...core.models._torch_blocks import choose_placement
from ...core.models._torch_copy import copy_module, share_frozen_parameters
from ...core.models._torch_gradients import needs_loss_scale, search_loss_scale
from ...core.models._torch_private import is_batch_norm
from ...core.models.tensors import (
    Module,
    Placement,
    Tensor,
    arrays_by_path,
    as_array,
    as_tensor,
    import_torch,
    is_tensor,
    map_arrays,
    move_batch,
    promote_to_float32,
)
from ...core.models.torch_model import trainable_parameters
from ...core.models.torch_random import PassSeeder, preserving_random_state, seed_host_generators
from ...core.models.torch_state import locking_module, preserving_module
from ...core.tracing.fingerprint import fingerprint
from .buffers import CarriedBuffers

Weights = dict[str, Tensor]

_EXPECTED_LOSS = "a function of the module and a batch that returns the mean loss, or one loss for each row"
LARGE_MODEL_PARAMETERS = 10**6  # parameters, from which a pass through the model costs more than all that surrounds it
_HASHED_ENTRIES = 64  # entries of each frozen array, which are enough to tell two checkpoints of a model apart
_STATISTIC_NAMES = ("running_mean", "running_var")


def _find_statistics(module: Module) -> list[str]:
    """List the names of the running statistics that training changes."""
    return [
        f"{name}.{kind}".lstrip(".")
        for name, part in module.named_modules()
        for kind in _STATISTIC_NAMES
        if part.training and is_tensor(getattr(part, kind, None))
    ]


def count_rows(batch: PyTree) -> int:
    """Return the length of the first array of a batch, or 1 if it has none."""
    return next((len(a) for a in arrays_by_path(batch).values() if a.ndim), 1)


def is_unlabeled(value: Tensor, gradient: Weights) -> bool:
    """Whether a loss is the mean over no labels, as when all are −100: NaN, with a gradient of zeros."""
    return math.isnan(value) and not any(part.any() for part in gradient.values())


class ModuleLoss:
    """`loss(module, batch)` at any weights, inside `borrow_module`, in the modes of `core/objectives/model_state.py`.

    `x` has the initial weights and `statistics` the running statistics or None, both in at least 32 bits: small steps
    would be lost in 16. The passes are in the module's own precision, with a loss scale in float16.
    """

    _needs_loss_scale: bool | None = None  # unknown until the first gradient
    _placement: Placement | None = None  # unknown until the first batch
    _is_block_seeded = False  # whether `borrow_module` has seeded the global generators, and will restore them

    def __init__(self, function: Callable[..., Tensor], module: Module):
        if not callable(function):
            raise InputError("loss", got=type(function).__name__, expected=_EXPECTED_LOSS)
        if any(isinstance(part, import_torch().jit.ScriptModule) for part in module.modules()):
            raise InputError("x0", got="a module with TorchScript", expected="the module from which it was made")
        self.function = function
        self.module = module
        with locking_module(module):  # another thread may have borrowed it
            self._inspect(module)

    def _inspect(self, module: Module) -> None:
        """Record the module's parameters, devices, running statistics, buffers and modes.

        `x` gets the trainable parameters by name, and `statistics` the running statistics of normalization layers, or
        None if there are none. Both have at least 32 bits.
        """
        self.parameters = dict(sorted(trainable_parameters(module, "x0").items()))
        self._original_data = {name: p.detach() for name, p in self.parameters.items()}

        # These are copies, since a pass may write to its weights, as an embedding with `max_norm` does.
        self.x = {name: promote_to_float32(data.clone()) for name, data in self._original_data.items()}
        self.unused_gradients = arrays.zeros_like(self.x)  # the gradient of what the loss does not use
        self.is_large = sum(p.numel() for p in module.parameters()) >= LARGE_MODEL_PARAMETERS
        self.first_parameter = next(p for p in module.parameters() if p.is_floating_point())
        self.device = self.first_parameter.device
        self._devices = {p.device for p in module.parameters() if not p.is_cpu}
        self._seeder = PassSeeder(self._devices)

        self.statistic_names = _find_statistics(module)
        owner_names = {name.rpartition(".")[0] for name in self.statistic_names}
        self._layers_with_statistics = {part for name, part in module.named_modules() if name in owner_names}
        self.buffers = CarriedBuffers(module, self.statistic_names)

        self._client_name = ""  # the name of the client whose data the loss gets, for error messages

        # Only the submodules that the user has left in training mode are ever switched to another mode.
        self._training_modules = [part for part in module.modules() if part.training]
        self._has_batch_normalization = any(map(is_batch_norm, module.modules()))
        self._mode = "training"
        self.statistics: PyTree = self.read_statistics() or None

    @contextlib.contextmanager
    def borrow_module(self, client: str = "", *, mode: str = "training", seed: int | None = None) -> Generator[None]:
        """Lock the user's module, so that the code in the `with` block can change it temporarily.

        On entry, the module gets the `mode` and the current values of `self.buffers`, and the random generators get the
        `seed`. On exit, both are restored. Errors of the loss within the block name the given `client`.

        The default seed is 0. But another thread would then repeat its draws, so beside one only single passes are
        seeded, if they draw.
        """
        if seed is None and not has_other_user_thread():
            seed = 0
        with (
            preserving_module(self.module),
            preserving_random_state(seed, self._devices),
            self.attribute_errors_to(client),
            self.using_mode(mode),
        ):
            was_seeded = self._is_block_seeded
            self._is_block_seeded = seed is not None
            try:
                yield
            finally:
                self._is_block_seeded = was_seeded

    @contextlib.contextmanager
    def using_mode(self, mode: str) -> Generator[None]:
        """Give the module a `mode` and the current values of `self.buffers`, inside `preserving_module`."""
        with contextlib.nullcontext() if mode == "training" else preserving_module(self.module, in_eval_mode=True):
            self.buffers.write_to_module(self.module)
            try:
                self._set_mode(mode)
                yield
            finally:
                self._set_mode("training")

    @contextlib.contextmanager
    def attribute_errors_to(self, client: str) -> Generator[None]:
        """Let the errors of the loss in this block name the client whose data it gets."""
        outer = self._client_name
        self._client_name = client or outer
        try:
            yield
        finally:
            self._client_name = outer

    def seed_all(self, seed: int) -> None:
        """Seed the global generators, inside a `borrow_module` that has seeded them."""
        if self._is_block_seeded:
            self._seed(seed)
            seed_host_generators(seed)

    def to_device(self, batch: PyTree) -> PyTree:
        """Convert a batch to tensors on the module's device: floats to its dtype if the loss needs that."""
        if self._placement is None:
            with preserving_module(self.module):
                self._bind_weights(self.x)
                self._placement = choose_placement(batch, self.first_parameter, self._call_user_loss)
        return move_batch(batch, self._placement)

    def losses(self, x: Weights, batch: PyTree, mode: str, seed: int | None = None) -> Tensor:
        """Evaluate the user's loss on a batch at the weights x. The module keeps these weights afterward.

        **Arguments:**
        - `batch`: a batch that `to_device` has converted.
        - `mode`: `"training"`, `"testing"`, or `"records"`. In the last mode, dropout is off as in testing, but batch
          normalization uses the statistics of the batch as in training.
        - `seed`: the seed of the dropout.

        Return a vector with the loss of each row. If the user's function returns only the mean loss, the vector has a
        single entry.

        **Raises:** `InputError` for any failure of the loss, except for a lack of memory.
        """
        self._bind_weights(x)
        self._set_mode(mode)
        seeding = contextlib.nullcontext()
        if not self._is_block_seeded:
            seeding = self._seeder.seeding(seed or 0, is_training=mode == "training")
        elif seed is not None:
            self._seed(seed)

        client_clause = f" on a batch of {self._client_name}" if self._client_name else ""
        try:
            with seeding:
                losses = self._call_user_loss(batch)
        except import_torch().OutOfMemoryError:
            raise
        except Exception as error:
            got = f"a function that fails{client_clause} with {summarize_error(error)}"
            raise InputError("loss", got=got, expected=self._describe_expected_loss(batch)) from error

        if not is_tensor(losses) or losses.squeeze().ndim > 1 or not losses.is_floating_point():
            got = f"{losses.dtype} of shape {tuple(losses.shape)}" if is_tensor(losses) else type(losses).__name__
            raise InputError("loss", got=f"a function that returns {got}{client_clause}", expected=_EXPECTED_LOSS)
        return promote_to_float32(losses).reshape(-1)

    def _describe_expected_loss(self, batch: PyTree) -> str:
        """Describe a valid loss for an error message, with a hint if the batch looks like a list of batches."""
        is_list_of_batches = isinstance(batch, list) and all(isinstance(part, Mapping | Sequence) for part in batch)
        if is_list_of_batches:
            return _EXPECTED_LOSS + "; pass a list of batches as DataLoader(batches, batch_size=None)"
        return _EXPECTED_LOSS

    def _call_user_loss(self, batch: PyTree) -> Tensor:
        """Call the user's loss on a copy of the batch, since the loss may modify its argument.

        Batch normalization raises a `ValueError` for a batch of one row. In that case the call is repeated with two
        copies of the row.
        """

        def clone(_path: str, array: PyTree) -> PyTree:
            return array.clone() if is_tensor(array) else array

        def duplicate_row(_path: str, array: PyTree) -> PyTree:
            return import_torch().cat([array, array]) if is_tensor(array) and array.shape[:1] == (1,) else array

        try:
            return self.function(self.module, map_arrays(clone, batch))
        except ValueError:
            can_retry = count_rows(batch) == 1 and self._has_batch_normalization
            if not can_retry:
                raise

        # If the result has a loss for each of the two copies, keep only the first loss.
        losses = self.function(self.module, map_arrays(duplicate_row, batch))
        return losses[:1] if is_tensor(losses) and losses.shape[:1] == (2,) else losses

    def value(self, x: Weights, batch: PyTree, mode: str, seed: int | None = None) -> float:
        """Compute the mean loss of a batch, without a gradient."""
        with import_torch().no_grad():
            value = float(self.losses(x, batch, mode, seed).mean())
        self._bind_weights(self._original_data)  # so that x can be freed
        return value

    def gradient(
        self, x: Weights, batch: PyTree, mode: str, seed: int | None, only: Sequence[str] = ()
    ) -> tuple[Tensor, Weights]:
        """Compute the mean loss of a batch and its gradient at the weights x.

        If `only` names some parameters, the gradients of all other parameters are zero.
        """
        with import_torch().enable_grad():
            value = self.losses(x, batch, mode, seed).mean()
        if self._needs_loss_scale is None and value.requires_grad:
            self._needs_loss_scale = needs_loss_scale(value)
        if not self._needs_loss_scale:
            return value.detach(), self.unused_gradients | self._backpropagate(value, only)

        scaled: Weights = {}

        def backward(scale: float) -> list[Tensor]:
            scaled.update(self._backpropagate(value, only, value.new_full((), scale)))
            return list(scaled.values())

        gradients = search_loss_scale(backward)
        return value.detach(), self.unused_gradients | dict(zip(scaled, gradients, strict=True))

    def _backpropagate(self, value: Tensor, only: Sequence[str], scale: Tensor | None = None) -> Weights:
        """Return the gradients of the parameters that a loss uses. With a loss `scale`, keep the graph for another."""
        if value.requires_grad:
            selected_parameters = [self.parameters[name] for name in only]
            value.backward(scale, retain_graph=scale is not None, inputs=selected_parameters or None)

        # Take the gradients out of the parameters, where the next backward pass would add to them.
        gradient = {}
        for name, parameter in self.parameters.items():
            if parameter.grad is not None:
                gradient[name] = promote_to_float32(parameter.grad.to_dense())
        for parameter in self.parameters.values():
            parameter.grad = None

        if not gradient:
            expected = "one that is computed from the module that it gets"
            raise InputError("loss", got="one without a gradient", expected=expected)
        return gradient

    def labeled_value(self, x: Weights, batch: PyTree, mode: str, seed: int) -> float | None:
        """Compute the mean loss, or return None for a batch without labels."""
        value = self.value(x, batch, mode, seed)
        with contextlib.suppress(InputError):  # NaN without any gradient stays NaN
            if math.isnan(value) and is_unlabeled(*self.gradient(x, batch, mode, seed)):
                return None
        return value

    def mean_value(self, x: Weights, batches: Iterable[PyTree], mode: str, statistics: PyTree = None) -> float:
        """Compute the mean loss at the weights x over the rows of all batches that have labels.

        The result is NaN if no batch has labels. In the mode `"testing"`, normalization layers use the given running
        `statistics`, by default those of the initial module.
        """
        if mode == "testing":
            self.write_statistics(statistics or self.statistics or [])
        loss_sum = 0.0
        row_count = 0
        for batch in batches:
            batch_loss = self.labeled_value(x, self.to_device(batch), mode, 0)
            if batch_loss is not None:
                loss_sum += count_rows(batch) * batch_loss
                row_count += count_rows(batch)
        return loss_sum / row_count if row_count else np.nan

    def estimate_statistics(self, x: Weights, batches: Iterable[PyTree]) -> list[np.ndarray]:
        """Estimate the running statistics as their means over these batches."""
        self.write_statistics(self.statistics or [])
        rows = 0
        for batch in batches:
            rows += count_rows(batch)
            for part in self._layers_with_statistics:
                part.momentum = count_rows(batch) / rows  # this gives the mean by rows; `borrow_module` restores it
            self.value(x, self.to_device(batch), "records", 0)
        return self.read_statistics()

    def export(self, x: Weights, statistics: PyTree = None) -> Module:
        """Build a copy of the user's module that has the trainable weights x.

        The copy gets the current values of `self.buffers`, and the running `statistics` if these are given. The frozen
        parameters of the copy share their memory with the user's module.
        """
        with locking_module(self.module):
            module = copy_module(self.module, share_frozen_parameters(self.module), "x0")

        tensors = dict(module.named_parameters()) | dict(module.named_buffers())
        statistics_by_name = dict(zip(self.statistic_names, statistics or (), strict=False))
        for name, value in (x | statistics_by_name).items():
            tensors[name].detach().copy_(arrays.convert_like(value, tensors[name]))
        self.buffers.write_to_module(module)
        return module

    def fork(self) -> ModuleLoss:
        """Return the loss with carried buffers of its own, for one party of a federation."""
        forked = copy.copy(self)
        forked.buffers = copy.copy(self.buffers)
        return forked

    def hash_frozen_weights(self) -> str:
        """Compute a short hash of some entries of each frozen parameter."""
        frozen = [p.reshape(-1) for p in self.module.parameters() if not p.requires_grad and p.is_floating_point()]
        return fingerprint([as_array(p[:: len(p) // _HASHED_ENTRIES + 1]) for p in frozen])[:8]

    def _bind_weights(self, x: Weights) -> None:
        """Let the module's parameters use the memory of these weights, or a copy in their own dtype."""
        for name, p in self.parameters.items():
            p.data = x[name] if x[name].dtype == p.dtype else x[name].to(p.dtype)
        import_torch().clear_autocast_cache()

    def _set_mode(self, mode: str) -> None:
        """Switch the parts that the user has left in training mode. For records only normalization stays in it."""
        if mode != self._mode:
            for part in self._training_modules:
                part.training = mode == "training" or (mode == "records" and part in self._layers_with_statistics)
            self._mode = mode

    def _seed(self, seed: int) -> None:
        """Seed PyTorch's generators on the CPU and on the module's devices."""
        torch = import_torch()
        torch.default_generator.manual_seed(seed)
        for device in self._devices:
            torch.get_device_module(device).set_rng_state(torch.Generator(device).manual_seed(seed).get_state(), device)

    def read_statistics(self) -> list[np.ndarray]:
        """Copy the module's present running statistics, in the order of `statistic_names`."""
        return [as_array(self.module.get_buffer(name)).copy() for name in self.statistic_names]

    def write_statistics(self, statistics: Sequence[np.ndarray]) -> None:
        """Overwrite the module's running statistics, inside `borrow_module`."""
        for name, array in zip(self.statistic_names, statistics, strict=True):
            self.module.get_buffer(name).copy_(as_tensor(array))
