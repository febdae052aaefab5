"""`Stream`: a loss on batches that a loader yields, so that memory does not depend on the size of the data."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..algorithms.optimizer import Optimizer
from ..algorithms.solver import Solver
from ..arrays import inputs, trees
from ..errors import InputError, check_count
from ..models.tensors import without_tensors
from ..results.calls import Calls
from . import model_state
from ._narrowed_integers import IntegerCheck
from .problem import Problem

__all__ = ["Stream"]


class Stream(Problem):
    """The mean loss over batches from any iterable, of which only a few are in memory at a time.

    The default solver and `certify` read all batches for each gradient, and weight each by its number of rows. Every
    pass must have the same rows, in any order. The loss may be in PyTorch, with a module or tensors as the point.

    A batch has as many rows as the loss returns values. If the loss returns a mean, or the means of columns, the rows
    are counted from the loader's batch size, from a vector of labels, or else along the first axis of the batch.

    With an `optimizer`, a step takes one batch, and its `value` is the loss of that batch before the update. A network
    may then be in training mode: its running statistics follow the steps. A resumed run continues at its position in a
    list, a `StatefulDataLoader` of torchdata or a Grain loader; with another loader it warns and starts at the first
    batch.

    **Arguments:**
    - `loss`: `loss(x, batch)` returns the loss of each row, or their mean. It may take a `key` too, as for `FiniteSum`.
    - `batches`: such as a PyTorch `DataLoader`; each is a pytree of arrays or tensors. It starts again when it is
      exhausted; an iterator ends the run instead. In JAX, each new shape of a batch compiles the step again.
    - `prefetch`: the number of batches that a background thread prepares for an `optimizer`. With 0, and for a PyTorch
      module, each batch is read just before its step; the workers of a `DataLoader` still read ahead.

    ```pycon
    >>> import fallline as fl, numpy as np, optax
    >>> batches = (np.full(8, 3.0, np.float32) for _ in range(100))
    >>> stream = fl.Stream(lambda x, rows: (x - rows) ** 2, batches)
    >>> run = fl.minimize(stream, 0.0, fl.optimizer(optax.sgd, learning_rate=0.1), steps=100, key=0)
    >>> round(float(run.x), 3)
    3.0
    >>> batches = [np.array([1.0, 2.0, 3.0]), np.array([6.0])]
    >>> print(fl.minimize(fl.Stream(lambda x, rows: (x - rows) ** 2, batches), 0.0).x)
    3.0
    ```
    """

    oracles: ClassVar[frozenset[str]] = frozenset()
    follows_steps: ClassVar[bool] = True  # whether the loop keeps each step's loss and the running statistics

    loss: Callable[..., Any] = eqx.field(static=True)
    source: Callable[[], Iterable[Any]] = eqx.field(static=True)
    prefetch: int = eqx.field(static=True)

    def __init__(self, loss: Callable[..., Any], batches: Iterable[Any], *, prefetch: int = 2):
        if not callable(loss):
            raise InputError("loss", got=type(loss).__name__, expected="a callable loss(x, batch)")
        is_iterable = isinstance(batches, Iterable) or hasattr(batches, "__getitem__")
        if not is_iterable or isinstance(batches, str | Mapping | np.ndarray | jax.Array):
            raise InputError(
                "batches", got=type(batches).__name__, expected="an iterable of batches; for arrays use FiniteSum"
            )
        if isinstance(batches, list | tuple) and not batches:
            raise InputError("batches", got="none", expected="an iterable with at least one batch")
        check_count("prefetch", prefetch, 0)
        self.loss = loss
        self.source = lambda: batches
        self.prefetch = int(prefetch)

    @property
    def label(self) -> str:
        return f"{type(self).__name__}({getattr(self.loss, '__name__', type(self.loss).__name__)})"

    def value(self, x: PyTree) -> Float[Array, ""]:
        raise InputError(
            "problem", got=self.label, expected="one with all its data; a stream works in minimize and certify"
        )

    def list_loaders(self) -> Sequence[Iterable[PyTree]]:
        """Return the user's loaders, from which the batches come."""
        return [self.source()]

    def check_solver(self, solver: Solver) -> None:
        """Raise `InputError` for a solver that relies on seeing the same data again."""
        if not isinstance(solver, Optimizer):
            raise InputError("solver", got=solver.name, expected="an optimizer(...), for a Stream")

    def placed(self, batch: PyTree) -> PyTree:
        """Prepare a batch as the `data` of a compiled step: on an accelerator, or as a private copy on a CPU."""
        if jax.default_backend() != "cpu":
            return jax.device_put(batch)
        # A compiled step takes NumPy's arrays faster than `device_put` does. A loader may reuse its buffers.
        return jax.tree.map(lambda a: a.copy() if isinstance(a, np.ndarray) else jnp.asarray(a), batch)

    def problem_of(self, data: PyTree) -> Problem:
        """The problem of one step. It has the field `data` and the method `advance_statistics`."""
        return _OneBatch(self.loss, data, None)

    def _call_on_batch(self, x: PyTree, rebuild: Callable[[PyTree], PyTree], batch: PyTree) -> PyTree:
        """Call the user's loss on a batch that is not yet placed."""
        return model_state.call_loss(self.loss, rebuild, x, batch)[0]


def make_batch_converter(stream: Stream, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Callable[[PyTree], PyTree]:
    """Return `convert_batch` with a check of each batch's integers, for a loss in JAX of the model `rebuild(x)`."""

    def compute_losses(x: PyTree, batch: PyTree) -> PyTree:
        return stream._call_on_batch(x, rebuild, batch)  # pyright: ignore[reportPrivateUsage]

    check = IntegerCheck("problem", stream.label, compute_losses, x)

    def convert(batch: PyTree) -> PyTree:
        arrays = convert_batch(batch)
        check(arrays)
        return arrays

    return convert


def convert_batch(batch: PyTree) -> PyTree:
    """Turn a batch from the user's loader into arrays in the run's precision.

    **Raises:** `InputError` if it contains objects, text, dates or durations.
    """
    arrays = inputs.as_arrays(without_tensors(dict(batch) if isinstance(batch, Mapping) else batch))
    nonnumeric_kinds = "OSUMm"
    for leaf in jax.tree.leaves(arrays):
        dtype = np.dtype(getattr(leaf, "dtype", type(leaf)))
        if dtype.kind in nonnumeric_kinds:
            got = f"one with {trees.describe_array(leaf)}"
            raise InputError("batches", got, expected="pytrees of arrays of numbers")
    return arrays


class _OneBatch(Problem):
    """The problem of one step of a stream: the mean loss on the batch `data`."""

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"minibatch"}
    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(value=1)

    loss: Callable[..., Any] = eqx.field(static=True)
    data: PyTree
    rebuild: Any
    known_minibatch: tuple[PyTree, Array, Array, PyTree] | None = None  # a point, a key, their value and gradient

    @property
    def random(self) -> bool:
        return True

    @property
    def label(self) -> str:
        return f"Stream({getattr(self.loss, '__name__', type(self.loss).__name__)})"

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        return _OneBatch(self.loss, self.data, rebuild)

    def value(self, x: PyTree, key: Array | None = None) -> Float[Array, ""]:
        return jnp.mean(model_state.call_loss(self.loss, self.rebuild, x, self.data, key)[0])

    def minibatch(self, x: PyTree, key: Array) -> tuple[Float[Array, ""], PyTree]:
        if self.known_minibatch is not None and x is self.known_minibatch[0] and key is self.known_minibatch[1]:
            return self.known_minibatch[2:]
        value, gradient = jax.value_and_grad(self.value)(x, key)
        return value, jax.tree.map(jnp.conj, gradient)

    def advance_statistics(
        self, x: PyTree, statistics: model_state.Statistics, key: Array
    ) -> tuple[Problem, model_state.Statistics | None]:
        """Return the problem for the step from `x`, and the running statistics after this batch."""

        def run_forward(x: PyTree) -> tuple[Array, model_state.Statistics | None]:
            losses, updated = model_state.call_loss(self.loss, self.rebuild, x, self.data, key, statistics)
            return jnp.mean(losses), updated

        # The compiler can share the forward pass with `minibatch`, unless that is a callback.
        if not getattr(self.loss, "is_in_pytorch", False):
            return self, run_forward(x)[1]
        (value, updated), gradient = jax.value_and_grad(run_forward, has_aux=True)(x)
        return dataclasses.replace(self, known_minibatch=(x, key, value, gradient)), updated
