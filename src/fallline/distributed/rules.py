"""Rules for workers and the server.

A worker rule computes the message of a worker from its data and the model. A server rule computes the next model from
the aggregated messages.

| worker          | message                                                                   |
|-----------------|---------------------------------------------------------------------------|
| `Gradient()`    | a stochastic gradient g; with `step_size` η_t g                            |
| `Momentum(β)`   | v ← βv + (1 − β)g, kept by each worker                                     |
| `LocalSteps(K)` | the worker's model after K local steps from the common one                 |

| server          | next model                                                                |
|-----------------|---------------------------------------------------------------------------|
| `Step(…)`       | one step of any Optax optimizer, with the aggregate as the gradient        |
| `Adopt()`       | the aggregate itself                                                       |
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.optimizer import Optimizer, optimizer
from ..core.algorithms.solver import ONE_GRADIENT_CALL, ONE_MINIBATCH_CALL
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_fraction, check_positive
from ..core.results.calls import Calls
from ..parts._number_types import Scalar
from ._schedules import ScalarOrSchedule, Schedule
from .cluster.sharded import Sharded
from .protocol.client import evaluate_schedule

__all__ = ["Adopt", "Gradient", "LocalSteps", "Momentum", "ServerRule", "Step", "WorkerRule"]


class WorkerRule(eqx.Module):
    """How a worker computes its message."""

    def init(self, x: PyTree) -> PyTree:
        """Return the initial memory of one worker."""
        return None

    def message(
        self, problem: Sharded, x: PyTree, own: PyTree, memory: PyTree, round_: Int[Array, ""], key: Array | None
    ) -> tuple[Float[Array, " d"], PyTree, Float[Array, ""]]:
        """Return the message as a vector, the worker's new memory, and the value of its sample at the model.

        `own` are the worker's data; `round_` counts from 0; `key` is new for each worker and round.
        """
        raise NotImplementedError

    def calls(self, problem: Sharded) -> Calls:
        """Count the oracle calls of a round. One minibatch consists of a sample from every worker."""
        return ONE_MINIBATCH_CALL if problem.random else ONE_GRADIENT_CALL


class Gradient(WorkerRule):
    """A stochastic gradient.

    **Arguments:** `step_size` — a number or a schedule `round -> number` (rounds from 0). The gradient is multiplied by
    it before it is sent. With None, the server applies the step size.
    """

    step_size: ScalarOrSchedule | None

    def __init__(self, step_size: float | Schedule | None = None):
        if step_size is not None and not callable(step_size):
            check_positive("step_size", step_size)
        self.step_size = step_size

    def message(
        self, problem: Sharded, x: PyTree, own: PyTree, memory: PyTree, round_: Array, key: Array | None
    ) -> tuple[Array, PyTree, Array]:
        value, gradient = problem.ask(x, own, key)
        return scale_by_step_size(self.step_size, round_, trees.flatten(gradient)), memory, value


def scale_by_step_size(step_size: ScalarOrSchedule | None, round_: Array, v: Array) -> Array:
    """Multiply a vector by the step size of a round. None leaves it as it is."""
    if step_size is None:
        return v
    return evaluate_schedule(step_size, round_) * v


class Momentum(WorkerRule):
    """Sends v ← βv + (1 − β)g; with β = 0 this is `Gradient()`."""

    beta: Scalar

    def __init__(self, beta: float = 0.9):
        check_fraction("beta", beta)
        self.beta = beta

    def init(self, x: PyTree) -> PyTree:
        return jnp.zeros_like(trees.flatten(x))

    def message(
        self, problem: Sharded, x: PyTree, own: PyTree, memory: PyTree, round_: Array, key: Array | None
    ) -> tuple[Array, PyTree, Array]:
        value, gradient = problem.ask(x, own, key)
        v = self.beta * memory + (1 - self.beta) * trees.flatten(gradient)
        return v, v, value


class LocalSteps(WorkerRule):
    """`steps` steps of gradient descent on the worker's own data; the message is the resulting model.

    With `Mean()` and `Adopt()` this is local SGD.
    """

    steps: int = eqx.field(static=True)
    step_size: Scalar

    def __init__(self, steps: int, step_size: float):
        check_count("steps", steps, 1)
        check_positive("step_size", step_size)
        self.steps = int(steps)
        self.step_size = step_size

    def message(
        self, problem: Sharded, x: PyTree, own: PyTree, memory: PyTree, round_: Array, key: Array | None
    ) -> tuple[Array, PyTree, Array]:
        def step(x: PyTree, number: Array) -> tuple[PyTree, Array]:
            value, gradient = problem.ask(x, own, None if key is None else jax.random.fold_in(key, number))
            return jax.tree.map(lambda a, g: (a - self.step_size * g).astype(a.dtype), x, gradient), value

        x, values = jax.lax.scan(step, x, jnp.arange(self.steps))
        return trees.flatten(x), memory, values[0]

    def calls(self, problem: Sharded) -> Calls:
        return Calls(minibatch=self.steps) if problem.random else Calls(gradient=self.steps)


class ServerRule(eqx.Module):
    """How the next model is computed from the aggregate."""

    def init(self, x: PyTree) -> PyTree:
        """Return the initial memory of the server."""
        return None

    def apply(self, aggregate: Float[Array, " d"], x: PyTree, memory: PyTree) -> tuple[PyTree, PyTree]:
        """Return the next model, and the new memory of the server."""
        raise NotImplementedError

    def check(self, x: PyTree) -> None:
        """Raise `InputError`, before a run is compiled, for a model that the rule cannot update."""


class Step(ServerRule):
    """One step of an Optax optimizer: `Step(optax.adam, learning_rate=1e-3)`.

    **Arguments:** as for `fallline.optimizer`: a factory with its options, whose numbers never recompile, or a
    ready-made transformation.

    **Raises:** `InputError` as `optimizer` does; and when a run begins, for an optimizer that needs more than the
    gradient, such as a line search.
    """

    optimizer: Optimizer

    def __init__(
        self,
        factory: Callable[..., optax.GradientTransformation] | optax.GradientTransformation | Optimizer,
        /,
        **options: Any,
    ):
        self.optimizer = factory if isinstance(factory, Optimizer) else optimizer(factory, **options)

    def init(self, x: PyTree) -> PyTree:
        return self.optimizer.transformation().init(x)

    def apply(self, aggregate: Array, x: PyTree, memory: PyTree) -> tuple[PyTree, PyTree]:
        updates, memory = self.optimizer.transformation().update(trees.unflatten(aggregate, x), memory, x)
        return optax.apply_updates(x, updates), memory

    def check(self, x: PyTree) -> None:
        try:
            jax.eval_shape(lambda x: self.apply(trees.flatten(x), x, self.init(x)), x)
        except (TypeError, InputError) as error:  # `update` needs a further argument
            reason = f"{self.optimizer.name}, which fails with: {error}"
            raise InputError(
                "server", got=reason, expected="an Optax optimizer that needs only the gradient"
            ) from error


class Adopt(ServerRule):
    """The aggregate is the next model, without any rounding error."""

    def apply(self, aggregate: Array, x: PyTree, memory: PyTree) -> tuple[PyTree, PyTree]:
        return trees.unflatten(aggregate, x), memory
