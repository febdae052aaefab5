"""A model in training as `diagnose` and `Monitor` see it: its losses and their derivatives, and its optimizer."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Generator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Self, SupportsFloat

import jax
import numpy as np
from jaxtyping import PyTree

from ..core.errors import InputError
from ..core.models import Model, adapt, is_torch_module
from ..core.models._torch_private import get_parameter_table
from ..core.models.model import Vector
from ..core.models.pytree_model import PytreeModel
from ..core.models.tensors import as_array, as_tensor, import_torch, is_array, is_tensor, promote_to_float32
from ..core.models.torch_model import TorchModel
from ..parts.kinks import nearest_kinks
from ._device_model import DeviceModel
from ._inspection.examples import find_tokenizer
from .batches import count_batch_examples, read_batches
from .optimizer_response import Response
from .steps import OptaxAdapter, OptimizerAdapter, Run
from .torch_steps import TorchOptimizerAdapter

if TYPE_CHECKING:
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]

__all__ = ["DiagnosisInterrupted", "MeasurementBudget", "Run", "Training", "average_vectors_in_place"]

# parameters: larger models are measured less thoroughly, to keep a diagnosis short
_MAX_SMALL_MODEL_PARAMETERS = 200_000


class DiagnosisInterrupted(Exception):
    """The user or the clock ended the examination."""


class MeasurementBudget(NamedTuple):
    """How much is measured."""

    trial_steps: int
    max_batches: int  # that are read at most
    num_curvature_batches: int  # batches on which the Hessian is measured
    num_trace_probes: int  # random vectors for its trace
    computes_eigenvectors: bool  # whether its extreme eigenvectors are computed and followed


_FULL_BUDGET = MeasurementBudget(
    trial_steps=50, max_batches=512, num_curvature_batches=4, num_trace_probes=8, computes_eigenvectors=True
)
_REDUCED_BUDGET = MeasurementBudget(
    trial_steps=25, max_batches=32, num_curvature_batches=1, num_trace_probes=4, computes_eigenvectors=False
)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class _MeanOverRows:
    """The user's `loss`, averaged if it returns a vector or a column. It is a pytree, to share compiled code."""

    loss: Callable[..., Vector]
    __wrapped__ = property(lambda self: self.loss)  # whose signature says whether it takes a key
    __name__ = property(lambda self: self.loss.__name__)

    def __call__(self, *arguments: object) -> Vector:
        values = self.loss(*arguments)
        if not is_array(values) or values.ndim == 0 or tuple(values.shape[1:]) not in ((), (1,)):
            return values
        return (promote_to_float32(values) if is_tensor(values) else values).mean()


class Training:
    """The loss of a model on some batches.

    `x` is the present point, and `key` the seed for dropout. Each loss, derivative and step first calls
    `before_each_pass`, which may raise `DiagnosisInterrupted`. A step takes the mean gradient of `batches_per_step`
    batches, clipped to `max_grad_norm`. With `restarts`, a PyTorch schedule whose rate is 0 continues at half of its
    peak rate. The reading of batches ends once `is_late()`, or once there are enough, unless `reads_all`.

    Vectors are tensors on the model's device in PyTorch. `to_device` and `to_numpy` convert between them and NumPy.
    """

    def __init__(
        self,
        loss: Any,
        model: PyTree,
        batches: object,
        optimizer: object,
        optimizer_state: PyTree,
        key: Any,
        *,
        max_grad_norm: float | None = None,
        is_late: Callable[[], bool] = lambda: False,
        restarts: bool = False,
        reads_all: bool = False,
    ):
        if callable(loss):
            loss = _MeanOverRows(loss)
        is_pytorch = is_torch_module(model) and callable(loss)
        adapter = DeviceModel(model, loss, key) if is_pytorch else adapt(model, loss, key)
        self.model = adapter
        self.user_loss = loss
        self.user_model = model
        self.key = key
        self.x = adapter.x
        self.layers = adapter.layers
        self.size = adapter.size
        self.dtype = adapter.dtype

        self.budget = _FULL_BUDGET if adapter.size <= _MAX_SMALL_MODEL_PARAMETERS else _REDUCED_BUDGET

        # A caller may replace these three defaults.
        self.stop_gradient_names = frozenset[str]()  # the parameters that a `stop_gradient` freezes on purpose
        self.before_each_pass: Callable[[], None] = lambda: None
        self.batches_per_step = 1

        # A PyTorch data loader reveals its batch size, whether it shuffles, and sometimes a tokenizer.
        self.loader_batch_size: int | None = getattr(batches, "batch_size", None)
        self.is_shuffled = "Random" in type(getattr(batches, "sampler", None)).__name__
        self.tokenizer = find_tokenizer(batches)
        self.batches = read_batches(batches, adapter, self.budget.max_batches, is_late, reads_all=reads_all)

        self.optimizer = _adapt_optimizer(adapter, optimizer, optimizer_state, restarts)
        self._max_grad_norm = max_grad_norm

        # This is asked once, since the trials later fill the averages of a new optimizer.
        self.is_fresh = self.optimizer is not None and self.optimizer.is_fresh()

        # Before the optimizer's first step, a rate of 0 is the start of a warm-up, and after it the schedule's end.
        self.is_schedule_restarted = (
            isinstance(self.optimizer, TorchOptimizerAdapter) and self.optimizer.is_schedule_restarted
        )
        self.has_schedule_ended = self.is_schedule_restarted and not self.is_fresh

    def with_batches(self, batches: list[PyTree]) -> Training:
        """Return the same training on other batches."""
        training = copy.copy(self)
        training.batches = batches
        return training

    def with_model(self, model: Model) -> Self:
        """Return the same training with another loss of the same parameters."""
        training = copy.copy(self)
        training.model = model
        return training

    def with_loss(self, loss: Callable[..., object]) -> Training:
        """Return the same training with another loss in the user's form, which takes the model and a batch."""
        return self.with_model(adapt(self.user_model, loss, self.key))

    def with_parameters(self, extra_tensors: Sequence[Tensor]) -> Training | None:
        """Return a copy of a PyTorch training run whose optimizer also trains the `extra_tensors`.

        These are tensors that the model uses, but has not registered as parameters. Return None for a JAX training run.
        """
        model = self.model
        if not isinstance(model, TorchModel) or not isinstance(self.optimizer, TorchOptimizerAdapter):
            return None

        def loss(_wrapper: nn.Module, batch: PyTree) -> Tensor:
            """Compute the user's loss. The wrapper only lists the parameters, so the user's own module is called."""
            return model.loss_function(model.module, batch)

        training = Training(
            loss,
            _wrap_with_extra_parameters(model.module, extra_tensors),
            self.batches,
            self.optimizer.with_extra_parameters(extra_tensors),
            optimizer_state=None,
            key=self.key,
            max_grad_norm=self._max_grad_norm,
            restarts=self.is_schedule_restarted,  # so that the copy uses the same learning rate
        )
        training.before_each_pass = self.before_each_pass
        training.batches_per_step = self.batches_per_step
        return training

    def to_device(self, vector: Vector) -> Vector:
        """Bring a vector or a mask to where arithmetic on it is done: the device in PyTorch, and NumPy for JAX."""
        if not is_tensor(self.x):
            return np.asarray(vector)
        return vector if is_tensor(vector) else as_tensor(vector).to(self.x.device)

    def to_numpy(self, vector: Vector) -> np.ndarray:
        """Convert a vector or a mask to NumPy."""
        return as_array(vector) if is_tensor(vector) else np.asarray(vector)

    def flatten(self, x: PyTree) -> Vector:
        """Return parameters as a flat vector for arithmetic, which must not be written to."""
        return x if is_tensor(x) else self.model.flat(x)

    def zeros(self) -> Vector:
        """Return a new vector of zeros, one for each parameter."""
        return self.model.zeros() if isinstance(self.model, TorchModel) else np.zeros(self.size, self.dtype)

    def draw_random_vector(self, seed: int, *, signs: bool = False) -> Vector:
        """Draw a flat vector with an entry for each parameter: standard normal, or with `signs` a random ±1."""
        if is_tensor(self.x):
            generator = import_torch().Generator(self.x.device).manual_seed(seed)
            vector = import_torch().empty_like(self.x)
            if signs:
                return vector.bernoulli_(generator=generator).mul_(2).sub_(1)
            return vector.normal_(generator=generator)

        # JAX would compile its generator for each size, so NumPy's is used.
        numpy_generator = np.random.default_rng(seed)
        if not signs:
            return numpy_generator.standard_normal(self.size, np.float32).astype(self.dtype, copy=False)

        # Take one random bit for each entry, and map {0, 1} to {−1, 1}.
        bits = np.unpackbits(np.frombuffer(numpy_generator.bytes(self.size // 8 + 1), np.uint8))
        return np.subtract(2 * bits[: self.size], 1, dtype=self.dtype)

    def is_finite(self, vector: Vector) -> bool:
        """Return whether all entries of a vector are finite, without allocating another one."""
        vector = self.to_device(vector)
        return bool(np.isfinite([float(vector.min()), float(vector.max())]).all())

    def loss(self, x: PyTree, i: int) -> float:
        """Return the loss of batch `i` at `x`."""
        self.before_each_pass()
        return float(self.model.loss(x, self.batches[i], i))

    def gradient(self, x: PyTree, i: int) -> tuple[SupportsFloat, Vector]:
        """Return the loss of batch `i` at `x`, and its gradient."""
        self.before_each_pass()
        return self.model.gradient(x, self.batches[i], i)

    def hessian_product(self, x: PyTree, v: Vector, i: int) -> Vector:
        """Return the Hessian of the loss of batch `i` at `x`, times `v`."""
        self.before_each_pass()
        return self.model.product(x, v, self.batches[i], i)

    @contextlib.contextmanager
    def hessian(self, batches: Sequence[int]) -> Generator[Callable[[Vector], Vector]]:
        """Open a context that yields v ↦ Hv, for the Hessian H of the mean loss of these batches at `x`."""
        if len(batches) > 1:
            yield lambda v: average_vectors_in_place(self.hessian_product(self.x, v, i) for i in batches)
            return

        # For a single batch, all products share the work of its gradient. The index also serves as the dropout seed.
        (batch_index,) = batches
        with self.model.hessian(self.x, self.batches[batch_index], batch_index) as single_batch_product:

            def interruptible_product(v: Vector) -> Vector:
                self.before_each_pass()
                return single_batch_product(v)

            yield interruptible_product

    def add_to_parameters(self, x: PyTree, change: Vector) -> PyTree:
        return self.model.moved(x, change)

    @property
    def current_run(self) -> Run:
        """The present parameters and the present state of the optimizer."""
        return Run(self.x, None) if self.optimizer is None else self.optimizer.current_run

    def take_step(self, run: Run, gradient: Vector, scale: float = 1, decays: bool = True) -> Run:
        """Clip the gradient, and make one step with `scale` times the learning rate; with weight decay if `decays`.

        The step may overwrite `gradient`, and any run that an earlier step has returned.
        """
        assert self.optimizer is not None
        self.before_each_pass()
        if self._max_grad_norm is not None:
            norm = float(gradient @ gradient) ** 0.5
            if norm > self._max_grad_norm:
                gradient *= self._max_grad_norm / norm
        return self.optimizer.take_step(run, gradient, scale, decays)

    def start_run(self, x: PyTree) -> Run:
        """Return the start of a new training run at `x`, with a new state of the optimizer."""
        assert self.optimizer is not None
        return self.optimizer.start_new_run(x)

    @property
    def batch_size(self) -> int:
        """The usual number of examples in one step."""
        return self.batches_per_step * int(np.median([count_batch_examples(batch) for batch in self.batches]))

    def count_kinks(self, i: int) -> int | None:
        """Count the operations of batch `i`, such as the ReLU of one unit for one example, that are at their kink.

        The result is None where that cannot be known, as in PyTorch.
        """
        if not isinstance(self.model, PytreeModel):
            return None
        self.before_each_pass()
        problem = self.model.objective(self.batches[i], i)
        if not problem.kinks(self.x):
            return 0
        norm = float(np.linalg.norm(self.model.flat(self.x)))
        nearest = nearest_kinks(problem, self.x, np.random.default_rng(0), norm)
        return None if nearest.unsupported_operations else sum(nearest.operations_at_kink.values())

    def compute_response(self) -> Response | None:
        """Return how far the optimizer's steps go for a gradient; None without an optimizer."""
        return None if self.optimizer is None else self.optimizer.compute_response()


def average_vectors_in_place(vectors: Generator[Vector]) -> Vector:
    """Return the mean of newly computed vectors, in the memory of the first one if that can be written to."""
    total = next(vectors)
    count = 1
    for vector in vectors:
        total += vector
        count += 1
    if count > 1:
        total /= count
    return total


def _wrap_with_extra_parameters(module: nn.Module, extra_tensors: Sequence[Tensor]) -> nn.Module:
    """Return a new module whose parameters are those of `module` and the `extra_tensors`. `module` stays unchanged."""
    wrapper = import_torch().nn.ModuleDict({"model": module})
    get_parameter_table(wrapper).update({f"more_{i}": tensor for i, tensor in enumerate(extra_tensors)})
    return wrapper


def _adapt_optimizer(model: Model, optimizer: object, state: PyTree, restarts: bool) -> OptimizerAdapter | None:
    """Wrap the user's optimizer, of PyTorch or of Optax, so that its steps leave its state alone. None without one."""
    if isinstance(model, TorchModel):
        if optimizer is None:  # in a loop it is natural to pass it as the state
            optimizer = state
        return None if optimizer is None else TorchOptimizerAdapter(optimizer, state, model, restarts)
    if optimizer is None and state is not None:
        raise InputError(
            "optimizer", got=None, expected="the optimizer of the state: a state alone lacks the learning rate"
        )
    return None if optimizer is None else OptaxAdapter(optimizer, state, model.x)
