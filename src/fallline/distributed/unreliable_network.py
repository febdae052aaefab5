"""Training over a network that loses messages: the workers average their models, block by block, as far as they arrive.

    worker i:            v_i = x_i − γ ∇F_i(x_i; ξ), cut into blocks; block j goes to the worker b_j, drawn each round
    worker b_j:          sends to all the mean of the copies of block j that arrived; its own always does
    worker i, block j:   x_i ← that mean if it arrives, else its own block of v_i

A loss leaves the replicas different, and the next mean brings them together again. If gradients are averaged in place
of models, every loss stays in the replicas for good.

| paper  | here               |
|--------|--------------------|
| γ      | `step_size`        |
| p      | `loss_rate`        |
| α₁, α₂ | `mixing_constants` |

Source: C. Yu, H. Tang, C. Renggli, S. Kassing, A. Singla, D. Alistarh, C. Zhang and J. Liu, *Distributed Learning over
Unreliable Networks*, ICML 2019 (arXiv 1810.07766), the algorithm RPS.

Guarantee: for smooth f_i, gradients of variance σ², workers whose gradients differ by ζ and independent losses, the
mean of E‖∇f‖² at the mean model over T rounds has the leading term (σ + ζ)(1 + √(n α₂)) / ((1 − √β) √(nT)), with
β = α₁ − α₂ and constants as recalled. For many workers α₁ tends to p, and n α₂ to 2p(1 − p).

Departures: the paper bounds α₁ and α₂; `mixing_constants` has their exact values. Any Optax optimizer may take the
local step, and its state is never averaged. The losses are drawn from the key, also between real processes, where every
device receives all models.

Use it to learn what a lossy network would do to your training. It is no transport: it does not send over UDP.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import ClassVar, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Int, PyTree
from numpy.typing import ArrayLike

from ..core.algorithms.solver import ONE_GRADIENT_CALL, ONE_MINIBATCH_CALL, Solver
from ..core.arrays import trees
from ..core.arrays.inputs import as_floats
from ..core.errors import InputError, check_choice, check_count, check_fraction
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..parts._number_types import Scalar
from ._measured_round import tune_network_step_size
from ._schedules import ScalarOrSchedule
from .cluster.sharded import Sharded
from .cluster.workers import Workers
from .protocol.client import check_optimizer, check_step_size, evaluate_schedule
from .protocol.method import DEFAULT_STEP_SIZE, choose_tunable_settings
from .serverless.replicas import Arrivals, ReplicaState, Replicated, draw_arrivals, lossy_mean, mean_model, replicate

__all__ = ["Mixing", "UnreliableNetwork", "mixing_constants", "unreliable_network"]


class UnreliableState(ReplicaState):
    """The state after a round."""

    rounds: Int[Array, ""]
    optimizer_states: PyTree


class UnreliableNetwork(Replicated):
    """The solver of `unreliable_network`."""

    random: ClassVar[bool] = True

    step_size: ScalarOrSchedule
    loss_rate: Scalar | np.ndarray
    average: str = eqx.field(static=True)
    blocks: int | None = eqx.field(static=True)
    optimizer: Callable[[Scalar], optax.GradientTransformation] = eqx.field(static=True)

    def check(self, problem: Problem, x: PyTree) -> None:
        assert isinstance(problem, Sharded)
        n = problem.workers.count
        if np.shape(self.loss_rate) not in ((), (n, n)):
            raise InputError(
                "loss_rate",
                got=trees.describe_array(self.loss_rate),
                expected=f"a number, or an array of shape ({n}, {n})",
            )
        max_blocks = min(n, trees.flat_size(x))
        if (self.blocks or 1) > max_blocks:
            raise InputError(
                "blocks", got=self.blocks, expected=f"at most {max_blocks}: each needs a worker and a coordinate"
            )

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        return tune_network_step_size(self, problem, x)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> UnreliableState:
        assert isinstance(problem, Sharded)
        optimizer_state = self.optimizer(evaluate_schedule(self.step_size, 0)).init(x)
        replicas, optimizer_states = replicate(problem.workers, (trees.flatten(x), optimizer_state))
        return UnreliableState(
            x=x, calls=Calls(), replicas=replicas, rounds=jnp.int32(0), optimizer_states=optimizer_states
        )

    def step(self, problem: Problem, state: UnreliableState, *, key: Array | None) -> UnreliableState:
        """Let each worker take a gradient step, and average over the lossy network.

        Either the gradients are averaged before the step, or the models are averaged after the step. Each worker's
        model is a row of `state.replicas`. The new `x` is the mean of these models.
        """
        assert isinstance(problem, Sharded) and key is not None
        workers = problem.workers
        averages_models = self.average == "models"
        arrived = self._draw_arrivals(state, workers.count, key)  # which messages of this round are not lost

        template = state.x  # It gives the shapes that turn a flat vector into a model.
        divided_inputs = problem.data, state.replicas, state.optimizer_states
        shared_inputs = template, evaluate_schedule(self.step_size, state.rounds), arrived, key

        def on_device(divided_inputs: PyTree, shared_inputs: PyTree) -> tuple[PyTree, PyTree]:
            """Update one device's workers. Return their models and optimizer states, and the mean of all models."""
            data, models, optimizer_states = divided_inputs
            template, step_size, arrived, key = shared_inputs
            compute_gradient = functools.partial(_stochastic_gradient, problem)

            # Both maps call their function once per worker, with the worker's own inputs and then the common inputs.
            # The second map also passes and collects each worker's optimizer state.
            worker_inputs = workers.local_worker_ids(), data, models
            own_gradients = workers.map_workers(compute_gradient, worker_inputs, (template, key))
            gradients = own_gradients if averages_models else self._average(workers, own_gradients, arrived)

            stepped_models, new_optimizer_states = workers.map_with_memory(
                self._local_step, (models, gradients), optimizer_states, (template, step_size)
            )
            new_models = self._average(workers, stepped_models, arrived) if averages_models else stepped_models
            return (new_models, new_optimizer_states), mean_model(workers.gather(new_models), template)

        (models, optimizer_states), x = workers.run_on_devices(on_device)(divided_inputs, shared_inputs)

        calls = state.calls + (ONE_MINIBATCH_CALL if problem.random else ONE_GRADIENT_CALL)
        return UnreliableState(
            x=x, calls=calls, replicas=models, rounds=state.rounds + 1, optimizer_states=optimizer_states
        )

    def _draw_arrivals(self, state: UnreliableState, worker_count: int, key: Array) -> Arrivals:
        """Draw which blocks of the workers' messages arrive in this round."""
        _, parameter_count = state.replicas.shape
        block_count = self.blocks or min(worker_count, parameter_count)

        # Worker i draws its batch with `fold_in(key, i)`. The network takes the first number that no worker has.
        network_key = jax.random.fold_in(key, worker_count)
        return draw_arrivals(worker_count, block_count, self.loss_rate, network_key)

    def _local_step(self, worker: PyTree, optimizer_state: PyTree, shared: PyTree) -> tuple[Array, PyTree]:
        """Apply the optimizer to one worker's model and gradient, which are vectors."""
        model, gradient = worker
        like, step_size = shared
        updates, optimizer_state = self.optimizer(step_size).update(
            trees.unflatten(gradient, like), optimizer_state, trees.unflatten(model, like)
        )
        return model + trees.flatten(updates), optimizer_state

    def _average(self, workers: Workers, local_vectors: Array, arrived: Arrivals) -> Array:
        """Average the vectors of all workers as far as they arrive, and return what this device's workers get."""
        vectors = workers.gather(local_vectors)
        fallback = 0 if self.average == "gradients or zero" else vectors
        return lossy_mean(vectors, arrived, fallback)[workers.local_worker_ids()]


def _stochastic_gradient(problem: Sharded, worker: PyTree, shared: PyTree) -> Array:
    """Compute one worker's gradient at its own model, as a vector. It is NaN where the loss is not finite."""
    number, data, model = worker
    like, key = shared
    sample_key = jax.random.fold_in(key, number) if problem.random else None
    value, gradient = problem.ask(trees.unflatten(model, like), data, sample_key)
    return jnp.where(jnp.isfinite(value), trees.flatten(gradient), jnp.nan)


class Mixing(NamedTuple):
    """α₁, α₂ and β = α₁ − α₂, the fraction of the replicas' squared disagreement expected to survive a round."""

    alpha_1: float
    alpha_2: float
    beta: float


def mixing_constants(workers: int, loss_rate: float) -> Mixing:
    """Compute the exact constants that describe how well a round of lossy averaging mixes the workers' models.

    Each of the n workers sends its value of a coordinate to one owner, who sends the mean back. Each message is lost
    with the probability `loss_rate`. A worker who gets the mean adopts it, and the others keep their own value. So a
    round multiplies the n values by a random matrix W. With A = 11ᵀ/n, the constants are defined by

        E[WWᵀ] = α₁ I + (1 − α₁) A,     E[WAWᵀ] = α₂ I + (1 − α₂) A,     β = α₁ − α₂.

    β is the fraction of the workers' squared disagreement that is expected to survive a round.

    **Raises:** `InputError` for fewer than 2 workers, and a rate outside of [0, 1).
    """
    check_count("workers", workers, 2)
    check_fraction("loss_rate", loss_rate)
    n = int(workers)
    p = float(loss_rate)

    # Let c be the number of values in the mean, and m the number of workers who miss the mean. The two are independent,
    # and m is binomial with n − 1 trials.
    mean_inverse_c = (1 - p**n) / (n * (1 - p))
    mean_m = (n - 1) * p
    mean_m_squared = mean_m * (1 - p) + mean_m**2

    # W has n − m columns that form the mean, each with the squared norm 1/c, and m columns that are unit vectors. The
    # trace of WWᵀ is the sum of these squared norms.
    trace_wwt = mean_inverse_c * (n - mean_m) + mean_m

    # The trace of WAWᵀ is the squared norm of the sum of all columns, divided by n. That squared norm is the sum of
    # (n − m)²/c from the first kind of columns, m from the second kind, and the cross terms between the two kinds.
    averaging_terms = (n**2 - 2 * n * mean_m + mean_m_squared) * mean_inverse_c
    cross_terms = 2 * (n * mean_m - mean_m_squared) * (1 - mean_inverse_c) / (n - 1)
    trace_wawt = (averaging_terms + mean_m + cross_terms) / n

    # By the definitions, each expected trace equals 1 + (n − 1) α.
    alpha_1 = (trace_wwt - 1) / (n - 1)
    alpha_2 = (trace_wawt - 1) / (n - 1)
    return Mixing(alpha_1, alpha_2, beta=alpha_1 - alpha_2)


def _check_loss_rate(loss_rate: ArrayLike) -> Scalar | np.ndarray:
    """Return a single probability below 1 as it is, and a table of them as a matrix."""
    if not isinstance(loss_rate, list | tuple) and np.ndim(loss_rate) == 0:
        check_fraction("loss_rate", loss_rate)
        return cast(Scalar, loss_rate)
    rates = as_floats("loss_rate", loss_rate, "a probability, or one for each sender and receiver", ndim=2)
    check_fraction("loss_rate", rates.min())
    check_fraction("loss_rate", rates.max())
    return rates


def unreliable_network(
    step_size: ScalarOrSchedule | None = None,
    loss_rate: ArrayLike = 0.1,
    *,
    average: str = "models",
    blocks: int | None = None,
    optimizer: Callable[[Scalar], optax.GradientTransformation] = optax.sgd,
) -> UnreliableNetwork:
    """Train over a network that loses messages, by the algorithm RPS (Reliable Parameter Server; Yu et al. 2019).

    Each worker has its own copy of the model. In a round, it takes one gradient step and cuts its model into blocks.
    Each block goes to one worker, who averages the copies that arrive and sends the mean back to all. The result is the
    mean of the workers' models, and its `state.models` has them all.

    **Arguments:**
    - `step_size`: γ, a number or a schedule `round -> number`; by default as for `fed_avg`. For 10,000 or more
      parameters on one device, `minimize` chooses it by short trials. For fewer, it is cut if SGD blows up with it.
    - `loss_rate`: p, the probability that a message is lost, in [0, 1). It may also be an array of the shape
      `(workers, workers)`, with a probability for each sender and receiver.
    - `average`: what is averaged. The default is `"models"`, and the other two choices serve for comparison. With
      `"gradients"`, a worker who misses the mean gradient uses its own gradient. With `"gradients or zero"`, such a
      worker uses zero.
    - `blocks`: the number of blocks. The default is the number of workers, or of coordinates if these are fewer.
    - `optimizer`: a function from γ to an Optax optimizer.

    **Returns:** a solver of a `Sharded` problem for `minimize`, and a method for `federated.train`.

    **Raises:** `InputError` for a number out of range; and when a run begins, for more blocks than workers.

    **Example:** Linear regression on four workers that lose a fifth of their messages.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> from fallline import distributed as fd
    >>> X = np.random.default_rng(0).normal(size=(400, 2))
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> problem = fd.Sharded(loss, fd.shard((X, X @ [2.0, -1.0]), workers=4), batch_size=16)
    >>> solver = fd.unreliable_network(0.1, loss_rate=0.2)
    >>> print(fl.minimize(problem, np.zeros(2), solver, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    is_plain_sgd = optimizer is optax.sgd
    tunable_settings = choose_tunable_settings(step_size, is_plain=is_plain_sgd)
    if step_size is None:
        step_size = DEFAULT_STEP_SIZE
    check_step_size("step_size", step_size)
    rates = _check_loss_rate(loss_rate)
    check_choice("average", average, ("models", "gradients", "gradients or zero"))
    if blocks is not None:
        check_count("blocks", blocks, 1)
        blocks = int(blocks)
    check_optimizer(optimizer)
    return UnreliableNetwork(
        step_size=step_size,
        loss_rate=1.0 * rates,  # converts integers to floats
        average=average,
        blocks=blocks,
        optimizer=optimizer,
        tunable=tunable_settings,
    )
