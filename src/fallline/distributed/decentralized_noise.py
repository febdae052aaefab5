"""Local training with noise on the weights, and averaging after fixed periods or when the models have drifted apart.

Each learner takes b steps w ← w − η ∇f_i(w; batch) in a round. Its own noise ε, of mean zero, enters in one place:

    "start"       w ← w + ε once, before the first step
    "averaging"   w ← w̄ + ε after each averaging
    "step"        w ← w + ε after each step
    "gradient"    the gradient is taken at w + ε, and the weights do not keep the noise

Periodic averaging replaces all models by their mean after each round. Dynamic averaging does so only if some learner
has ‖w − r‖² > Δ, where r is the last common model.

| paper | here          |
|-------|---------------|
| η     | `step_size`   |
| b     | `local_steps` |
| Δ     | `threshold`   |

Source: L. Adilova, N. Paul and P. Schlicht, *Introducing Noise in Decentralized Training of Neural Networks*, ECML PKDD
2018 Workshops (arXiv 1809.10678).

Guarantee: for a linear model with the squared loss, periodic averaging and noise of an absolute size, the result is an
affine function of the noise. So its expectation is the result without noise, and its expected loss is no lower. For
networks there is none.

Departures: the placements and sizes of the noise are a reconstruction that was not checked against the paper. Dynamic
averaging has the iterates of that protocol and counts its averagings, but saves no bytes here: the server hears the
mean of the models in every round.

Use it where learners with few examples and many wrong labels memorize these between two averagings. Elsewhere
expect no gain. With a `scale` of your own, center the inputs: otherwise the noise did harm. The serial baseline is
this method with `scale=0` on one client that has all rows.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Bool, Int, PyTree

from ..core.arrays import trees
from ..core.errors import check_choice, check_count, check_flag, check_nonnegative, check_positive
from ..core.results.calls import Calls
from ..parts._number_types import Count, Scalar
from ._schedules import ScalarOrSchedule
from .cluster.sharded import Batch, Sharded
from .protocol.client import Client, check_optimizer, check_step_size, evaluate_schedule, run_optimizer_steps
from .protocol.federation import Federation, FederationState, Network, Reply
from .protocol.method import DEFAULT_STEP_SIZE, choose_tunable_settings

__all__ = ["PLACEMENTS", "DecentralizedNoise", "decentralized_noise"]

PLACEMENTS = ("start", "averaging", "step", "gradient")


_DEFAULT_SCALE = 0.1
_DEFAULT_STEP_SCALE = 0.01  # noise after every step accumulates in the weights, so it must be smaller


def _draw_one_batch(client: Client, key: Array) -> Batch:
    """Draw a single batch of a client's examples."""
    batch_of_step = client.batches(steps=1, key=key)
    return batch_of_step(jnp.int32(0))


class Common(NamedTuple):
    """The server's memory: the last common `model`, and the number of `averagings` so far.

    `is_new` says that the last round ended with an averaging, so that the learners begin the next one at that model.
    """

    model: PyTree
    is_new: Bool[Array, ""]
    averagings: Int[Array, ""]


class DecentralizedNoise(Federation):
    """The solver of `decentralized_noise`. A learner remembers its model from before the averaging."""

    step_size: ScalarOrSchedule
    scale: Scalar  # negative for mirrored noise
    decay: Scalar
    local_steps: Count
    threshold: Scalar  # negative for periodic averaging
    placement: str = eqx.field(static=True)
    distribution: str = eqx.field(static=True)
    relative_to: str | None = eqx.field(static=True)
    local_models: bool = eqx.field(static=True)
    optimizer: Callable[[Scalar], optax.GradientTransformation] = eqx.field(static=True)

    def init_server_memory(self, problem: Sharded, x: PyTree, key: Array) -> Common:
        return Common(x, jnp.bool_(True), jnp.int32(0))

    def init_client_memory(self, client: Client, x: PyTree, key: Array) -> PyTree:
        return x

    def round(self, network: Network, x: PyTree, server: Common, key: Array) -> tuple[PyTree, Common]:
        """Let all learners train. Their mean becomes the common model if any of them has drifted too far."""
        mean_model, drifted_fraction = network.ask(self.work, (server.model, server.is_new)).mean
        is_averaging = drifted_fraction > 0
        common_model = optax.tree.where(is_averaging, mean_model, server.model)
        return mean_model, Common(common_model, is_new=is_averaging, averagings=server.averagings + is_averaging)

    def work(self, client: Client, memory: PyTree, message: PyTree, key: Array) -> Reply:
        """Take a client's local steps, with noise on the weights.

        `self.placement` says where the noise enters: at the point of each "gradient", after each "step", once at the
        "start", or after each "averaging".

        **Arguments:**
        - `memory`: the client's own model from the last round.
        - `message`: the last common model, and whether the last round ended with an averaging.

        The reply has the client's new model, and a flag that is 1 if this model has drifted far from the common model.
        """
        common_model, was_averaged = message
        batch_key, noise_key = jax.random.split(key)

        def draw_noise(weights: PyTree, k: Count) -> PyTree:
            """Draw the noise for the local step k of this round."""
            step_of_run = client.round * self.local_steps + k
            return self.draw_noise(weights, step_of_run, jax.random.fold_in(noise_key, k))

        def compute_gradient(weights: PyTree, k: Array) -> tuple[Array, PyTree]:
            batch = _draw_one_batch(client, jax.random.fold_in(batch_key, k))
            if self.placement == "gradient":
                return client.gradient(optax.tree.add(weights, draw_noise(weights, k)), batch)
            return client.gradient(weights, batch)

        start_model = optax.tree.where(was_averaged, common_model, memory)
        optimizer = self.optimizer(evaluate_schedule(self.step_size, client.round))
        if self.placement == "step":
            optimizer = self._add_noise_to_updates(optimizer, draw_noise)
        elif self.placement in ("start", "averaging"):
            is_first_round = client.round == 0
            follows_averaging = was_averaged & (client.round > 0)  # `was_averaged` starts out true.
            is_noise_due = is_first_round if self.placement == "start" else follows_averaging
            noisy_model = optax.tree.add(start_model, draw_noise(start_model, k=0))
            start_model = optax.tree.where(is_noise_due, noisy_model, start_model)

        new_model, _, loss = run_optimizer_steps(compute_gradient, start_model, optimizer, self.local_steps)

        # The server averages the models when clients report a drift. To average after every round, the threshold is set
        # below 0, so that this test always holds.
        has_drifted = trees.norm(optax.tree.sub(new_model, common_model)) ** 2 > self.threshold
        calls = Calls(local_gradient=self.local_steps)
        return Reply(message=(new_model, has_drifted.astype(loss.dtype)), memory=new_model, value=loss, calls=calls)

    def _add_noise_to_updates(
        self, optimizer: optax.GradientTransformation, draw_noise: Callable[[PyTree, Count], PyTree]
    ) -> optax.GradientTransformation:
        """Return an optimizer that adds `draw_noise(weights, k)` to the k-th update of the given optimizer."""

        def start_counting(params: PyTree) -> PyTree:
            return jnp.int32(0)

        def add_noise(updates: PyTree, state: PyTree, params: PyTree = None) -> tuple[PyTree, PyTree]:
            return optax.tree.add(updates, draw_noise(params, state)), state + 1  # The state counts the steps.

        return optax.chain(optimizer, optax.GradientTransformation(start_counting, add_noise))

    def draw_noise(self, w: PyTree, step: Count, key: Array) -> PyTree:
        """Draw the noise for the weights w at a local step, which is counted from the start of the run.

        Its size is `scale` / (1 + step / `decay`). With `relative_to`, that is multiplied by the standard deviation of
        all weights (`"model"`), or of the weights in the same array (`"array"`).
        """
        vector = trees.flatten(w)
        scale = self.scale / (1 + step / self.decay)
        if self.distribution == "normal":
            draws = jax.random.normal(key, vector.shape, vector.dtype)
        else:
            draws = jax.random.uniform(key, vector.shape, vector.dtype, -1, 1)

        if self.relative_to == "model":
            scale = scale * jnp.std(vector)
        noise = trees.unflatten(draws * scale, w)
        if self.relative_to == "array":
            return jax.tree.map(lambda leaf_noise, leaf: leaf_noise * jnp.std(leaf), noise, w)
        return noise

    def personal_model(self, client: Client, memory: PyTree, x: PyTree, server: PyTree) -> PyTree:
        return memory if self.local_models else None

    def remarks(self, problem: Sharded, state: FederationState) -> tuple[str, ...]:
        if self.threshold < 0:  # periodic averaging happens in every round
            return ()
        return (f"the models were averaged in {int(state.server.averagings)} of {int(state.rounds)} rounds",)


def decentralized_noise(
    step_size: ScalarOrSchedule | None = None,
    scale: float | None = None,
    *,
    placement: str = "gradient",
    distribution: str = "normal",
    relative_to: str | None = "model",
    decay: float | None = None,
    mirrored: bool = False,
    local_steps: int = 10,
    threshold: float | None = None,
    local_models: bool = False,
    optimizer: Callable[[Scalar], optax.GradientTransformation] = optax.sgd,
) -> DecentralizedNoise:
    """Local training with noisy weights (Adilova et al. 2018), for `fallline.federated.train` and `Sharded` problems.

    In each round, every client takes local steps with random noise on its weights. The models are then averaged.

    **Arguments:**
    - `step_size`: η, a number or a schedule `round -> number`, by default as for `fed_avg`.
    - `local_steps`: b, the number of a client's steps in a round.
    - `scale`: s, the size of the noise. By default 0.1, and 0.01 for the placement `"step"`. If many labels are wrong,
      try a scale of 1 to 2 with the placement `"gradient"`.
    - `placement`: where the noise enters. It is added to the weights once at the `"start"`, after each `"averaging"`,
      or after each `"step"`. With `"gradient"`, each gradient is taken at noisy weights, which are not kept.
    - `distribution`: `"normal"` with the standard deviation s, or `"uniform"` between −s and s.
    - `relative_to`: s is multiplied by the current standard deviation of all entries of the `"model"`, biases
      included, or of each `"array"`. With None it is absolute.
    - `decay`: τ; at the local step t the scale is s / (1 + t/τ).
    - `mirrored`: whether to flip the sign of all noise. Two runs with the same key can thus have opposite noise.
    - `threshold`: Δ, for dynamic averaging. The models are then averaged only when some client's squared distance from
      the last common model exceeds Δ. With None they are averaged after each round.
    - `local_models`: whether `train` returns and evaluates each client's own model from before the last averaging.
      These models are in `state.clients` in any case.
    - `optimizer`: a function from η to an Optax optimizer. Its state is new in each round.

    **Returns:** a solver of a `Sharded` problem for `minimize`, and a method for `federated.train`.

    **Raises:** `InputError` for a number out of range or an unknown name.

    **Example:** Linear regression on four workers, with gradients taken at noisy weights.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> from fallline import distributed as fd
    >>> X = np.random.default_rng(0).normal(size=(400, 2))
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> problem = fd.Sharded(loss, fd.shard((X, X @ [2.0, -1.0]), workers=4), batch_size=16)
    >>> solver = fd.decentralized_noise(0.01, scale=0.05)
    >>> print(fl.minimize(problem, np.zeros(2), solver, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    # Find which settings `train` may still choose from the data. That depends on the arguments that the user left out.
    tunable_settings = choose_tunable_settings(step_size, scale, threshold, is_plain=optimizer is optax.sgd)
    if step_size is None:
        step_size = DEFAULT_STEP_SIZE
    check_choice("placement", placement, PLACEMENTS)
    if scale is None:
        scale = _DEFAULT_STEP_SCALE if placement == "step" else _DEFAULT_SCALE

    check_step_size("step_size", step_size)
    check_nonnegative("scale", scale)
    check_choice("distribution", distribution, ("normal", "uniform"))
    if relative_to is not None:
        check_choice("relative_to", relative_to, ("model", "array"))
    if decay is not None:
        check_positive("decay", decay)
    if threshold is not None:
        check_nonnegative("threshold", threshold)
    check_count("local_steps", local_steps, 1)
    check_flag("mirrored", mirrored)
    check_flag("local_models", local_models)
    check_optimizer(optimizer)

    # The options are encoded as floats, so that all settings share one compiled program: a negative scale mirrors the
    # noise, an infinite decay keeps it constant, and a negative threshold averages in every round.
    return DecentralizedNoise(
        step_size=step_size,
        scale=(-1.0 if mirrored else 1.0) * scale,
        decay=jnp.inf if decay is None else 1.0 * decay,
        local_steps=int(local_steps),
        threshold=-1.0 if threshold is None else 1.0 * threshold,
        placement=placement,
        distribution=distribution,
        relative_to=relative_to,
        local_models=local_models,
        optimizer=optimizer,
        tunable=tunable_settings,
    )
