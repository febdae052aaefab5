"""One client: what it can compute on its own data, and its local steps."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jax.typing import ArrayLike
from jaxtyping import Array, Float, Int, PyTree

from ...core.arrays import trees
from ...core.errors import InputError, check_positive, check_rate_or_schedule, summarize_error
from ...core.tracing.layer_inputs import Layer
from ...parts._number_types import Count, Scalar
from ..cluster.sharded import Batch, Sharded

__all__ = ["Client", "check_optimizer", "check_step_size", "evaluate_schedule", "run_optimizer_steps"]


_ROUNDING_SLACK = 1e-3  # a number of batches that is whole but for rounding must not be rounded up


class Client(eqx.Module):
    """The worker `number` of a problem in the round `round`, both counted from 0, with its entry of the `data`.

    `federated._modules.client` has the same operations for a PyTorch module.
    """

    problem: Sharded
    data: PyTree
    number: Int[Array, ""]
    round: Int[Array, ""]

    @property
    def size(self) -> Count:
        """The number of its examples."""
        return self.problem.size_of(self.data)

    def full_batch(self) -> Batch:
        """Return all of the client's examples as one batch, padded to the size of the largest client."""
        return self.problem.all_of(self.data)

    def losses(self, x: PyTree) -> Float[Array, " largest"]:
        """Compute the loss of each row of `full_batch`. This counts as one `local_value`."""
        return self.problem.local_losses(x, self.full_batch().rows)

    def value(self, x: PyTree) -> Float[Array, ""]:
        """Compute the client's mean loss. This counts as one `local_value`."""
        return jnp.sum(self.full_batch().weights * self.losses(x)).astype(trees.real_dtype(x))

    def gradient(self, x: PyTree, batch: Batch) -> tuple[Float[Array, ""], PyTree]:
        """Compute the value and the gradient on a batch. This counts as one `local_gradient`."""
        return self.problem.local_gradient(x, batch)

    def layer_gradient(self, x: PyTree, layer: Layer, batch: Batch | None = None) -> Float[Array, "inputs outputs"]:
        """Compute the gradient of one layer as a matrix, on a batch or else on all examples."""
        _, gradient = self.gradient(x, self.full_batch() if batch is None else batch)
        return layer.matrix(gradient)

    def batch_value(self, x: PyTree, batch: Batch) -> Float[Array, ""]:
        """Compute the value on a batch, as `gradient` does, but without the gradient."""
        losses = self.problem.in_mode(batch.key).local_losses(x, batch.rows)
        return jnp.sum(batch.weights * losses).astype(trees.real_dtype(x))

    def count_steps(self, epochs: float, max_steps: int) -> Int[Array, ""] | int:
        """Count the batches of so many epochs over the client's examples: at least 1, at most `max_steps`."""
        if self.problem.batch_size is None:
            return max_steps
        steps = jnp.ceil(epochs * self.size / self.problem.batch_size - _ROUNDING_SLACK)
        return jnp.clip(steps.astype(jnp.int32), 1, max_steps)

    def descend(
        self,
        direction: Callable[[PyTree, Array, Array], tuple[Array, PyTree]],
        start: PyTree,
        optimizer: Callable[[Array], optax.GradientTransformation],
        step_size: Array,
        steps: Int[Array, ""] | int,
        key: Array,
    ) -> tuple[PyTree, Float[Array, ""]]:
        """Take local steps from `start`, and return the last point and the mean of the values on the way.

        `direction(y, k, key)` gives the value and the gradient estimate at the point y of step k.
        """

        def gradient(y: PyTree, k: Array) -> tuple[Array, PyTree]:
            return direction(y, k, jax.random.fold_in(key, k))

        last_point, _, mean_value = run_optimizer_steps(gradient, start, optimizer(step_size), steps)
        return last_point, mean_value

    def batches(
        self, steps: int, key: Array, order: Int[Array, " largest"] | None = None, first: Count | None = None
    ) -> Callable[[Array], Batch]:
        """Return a function that gives the batch of local step k, for k = 0, …, `steps` − 1.

        A batch is drawn uniformly with replacement from the client's examples. If the problem has no batch size, each
        step takes all examples. A client with a data loader uses the loader's batches instead.

        **Arguments:**
        - `order`: an optional ranking of the client's examples, padded to the size of the largest client.
        - `first`: for each step, how many of the top-ranked examples the step may use. By default it uses all.
        """
        problem = self.problem
        dropout_key = problem.dropout_key(key)

        def dropout_key_at(k: Array) -> Array | None:
            return None if dropout_key is None else jax.random.fold_in(dropout_key, k)

        # A loader's batches come stacked by step, and are otherwise None.
        loaded_batches = problem.read_batches(self.data, steps, key)
        if loaded_batches is not None:
            # Take batch k from the stack, and attach the dropout key of that step.
            return lambda k: jax.tree.map(lambda a: a[k], loaded_batches)._replace(key=dropout_key_at(k))

        available_counts = jnp.broadcast_to(self.size if first is None else first, (steps,))

        # Draw positions within the ranking, each with its weight in the batch's mean loss.
        positions, weights = self._draw_positions(available_counts, key)
        indices = positions if order is None else order[positions]
        return lambda k: Batch(problem.rows_of(self.data, indices[k]), weights[k], dropout_key_at(k))

    def _draw_positions(self, available_counts: Int[Array, " steps"], key: Array) -> tuple[Array, Array]:
        """Draw the examples of all local steps, where step k may use the first `available_counts[k]` examples.

        Return the positions of the examples and their weights. Both have a row for each step, and each row of weights
        sums to 1.
        """
        batch_size = self.problem.batch_size
        available = available_counts[:, None]
        if batch_size is None:
            # Shapes must be fixed. So the last example is repeated with weight 0, up to the size of the largest client.
            padded_size = self.problem.largest
            positions = jnp.minimum(jnp.arange(padded_size), available - 1)
            return positions, (jnp.arange(padded_size) < available) / available.astype(float)

        # One draw for all steps is faster than one draw in each step.
        shape = (len(available_counts), batch_size)
        random_bits = jax.random.bits(key, shape, jnp.uint32)
        positions = (random_bits % available.astype(jnp.uint32)).astype(jnp.int32)
        return positions, jnp.full(shape, 1 / batch_size)


def run_optimizer_steps(
    gradient: Callable[[PyTree, Array], tuple[Array, PyTree]],
    x: PyTree,
    optimizer: optax.GradientTransformation,
    steps: Count,
    inner: optax.OptState | None = None,
) -> tuple[PyTree, optax.OptState, Float[Array, ""]]:
    """Take steps of an Optax optimizer along `gradient(x, k) -> (value, direction)`, for k = 0, …, `steps` − 1.

    The optimizer continues from the state `inner`, if that is given.

    **Returns:** the last point, the optimizer's state, and the mean of the values.
    """

    def step(k: Array, carry: PyTree) -> PyTree:
        x, optimizer_state, value_sum = carry
        value, direction = gradient(x, k)
        updates, optimizer_state = optimizer.update(direction, optimizer_state, x)
        x = optax.apply_updates(x, updates)
        return trees.cast_like((x, optimizer_state, value_sum + value), carry)

    optimizer_state = optimizer.init(x) if inner is None else inner
    start = trees.drop_weak_types((x, optimizer_state, jnp.zeros((), trees.real_dtype(x))))
    x, optimizer_state, value_sum = jax.lax.fori_loop(0, steps, step, start)
    return x, optimizer_state, value_sum / steps


def evaluate_schedule(number: ArrayLike | Callable[..., ArrayLike] | None, round_: Count) -> Array:
    """Evaluate a schedule at a round. A plain number holds in every round; compiled code gets it as an array."""
    return cast(Array, number(round_) if callable(number) else number)


def check_step_size(argument: str, value: ArrayLike | Callable[..., ArrayLike]) -> None:
    """Refuse anything but a positive number or a schedule `round -> number`."""
    if callable(value):
        check_rate_or_schedule(argument, value)
    else:
        check_positive(argument, value)


def check_optimizer(optimizer: Callable[[Scalar], optax.GradientTransformation]) -> None:
    """Refuse anything but a function from a step size to an Optax optimizer that needs only gradients."""
    expected = "a function of the step size, such as optax.adam or functools.partial(optax.sgd, momentum=0.9)"
    if not callable(optimizer):
        raise InputError("optimizer", got=type(optimizer).__name__, expected=expected)

    # Trace one update on a dummy matrix, without computing it. An optimizer whose `update` needs more than the gradient
    # and the parameters fails here.
    def trial_update(x: Array) -> PyTree:
        transformation = optimizer(x[0, 0])  # the step size is traced, as it is in a run
        return transformation.update(x, transformation.init(x), x)

    try:
        jax.eval_shape(trial_update, jax.ShapeDtypeStruct((2, 2), jnp.float32))
    except (TypeError, AttributeError) as error:
        raise InputError("optimizer", got=f"one that fails with {summarize_error(error)}", expected=expected) from error
    except ValueError:  # it may have a mask or labels that fit only the user's model
        return
