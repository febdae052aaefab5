"""FZooS: clients who can only evaluate their functions take gradients from all values that they have seen.

    client i:   y ← x;   for t = 0, …, I − 1:
                    g = ∇μ_i(y) + γ/(t + 1) · ∇φ(y)(ν − ν_i),   y ← a step of Adam along g
                    query y and, but for the last t, the points near y where ∇μ_i is least certain
    server:     x ← the mean of y
    client i:   query x and uncertain points near it;   fit φ·ν_i to the queries;   send ν_i
    server:     ν ← the mean of ν_i

μ_i is the mean of a Gaussian process through the client's queries, so that its gradient costs no query. φ are random
Fourier features that all share: φ·(ν − ν_i) is what the others' functions add to the client's own.

| paper  | here                        |
|--------|-----------------------------|
| I, γ   | `local_steps`, `correction` |
| M, σ²  | `features`, `noise`         |

Source: Y. Shu, X. Lin, Z. Dai and B. K. H. Low, *Federated Zeroth-Order Optimization using Trajectory-Informed
Surrogate Gradients* (arXiv 2308.04077), as in the authors' code.

Guarantee: the error of the gradient falls with the variance of the process, plus a term in 1/M, which gives a better
rate in queries than finite differences where the clients' gradients differ by a bounded amount (as recalled).

Departures: the kernel is Gaussian, not Matérn's, with the most likely of four widths and a free constant. A client
keeps its latest 500 queries, not the 500 nearest of all. M is 2,000, not 10,000. The server never takes a round back:
the authors' code does, with values that it does not count.

Use it for up to some hundred coordinates, where a value costs much more than the milliseconds of linear algebra in a
step. If values are cheap, `fed_zo` takes less time. If the loss has gradients, FedAvg gets further in as many rounds.
"""

from __future__ import annotations

import dataclasses
from typing import ClassVar, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, PyTree

from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_nonnegative, check_positive
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..distributed._schedules import ScalarOrSchedule
from ..distributed.cluster.sharded import Sharded
from ..distributed.protocol.client import Client, check_step_size, evaluate_schedule
from ..distributed.protocol.federation import Federation, FederationState, Network, Reply
from ..distributed.protocol.method import choose_tunable_settings
from ..parts._number_types import Scalar
from ._fzoos.fourier import FourierFeatures, fourier_features
from ._fzoos.surrogate import Process, Queries, fit_feature_weights, fit_gaussian_process
from .local import Box, as_box

__all__ = ["fzoos"]

_MAX_QUERIES = 500  # a client keeps its latest ones; fitting the features costs the cube of their number
_INITIAL_QUERIES = 10  # so that the first step has a gradient
_MAX_ACTIVE = 40  # the ten times as many queries after a round must fit among those that a client keeps
_DEFAULT_STEP_SIZE = 0.01

# These lengths are in units of the method's `scale`.
_QUERY_RADIUS = 0.01
_MIN_QUERY_RADIUS = 1e-4  # closer queries would differ by little more than rounding
_LENGTH_SCALES = (0.3, 1.0, 3.0, 10.0)  # of the kernel; the most likely one is used

_CANDIDATES_PER_QUERY_AFTER_STEP = 20  # random points, of which the most uncertain one is queried

_QUERIES_AFTER_ROUND_FACTOR = 10  # A client queries so many times more points after a round than after a step.
_CANDIDATES_PER_QUERY_AFTER_ROUND = 4


class Memory(NamedTuple):
    """What a client remembers: its `queries`, its `weights` ν_i of the shared features, and its last local model."""

    queries: Queries
    weights: Float[Array, " M"]
    last_model: Float[Array, " d"]


class FZooS(Federation):
    """The method of `fzoos`. The server remembers the mean ν of the clients' weights, and the seed of the features."""

    differentiates: ClassVar[bool] = False

    step_size: ScalarOrSchedule
    correction: Scalar
    noise: Scalar
    scale: Scalar
    box: Box | None
    local_steps: int = eqx.field(static=True)
    extra_queries_per_step: int = eqx.field(static=True)  # the "active" queries, which explore near each iterate
    features: int = eqx.field(static=True)
    nearest: int = eqx.field(static=True)

    def round(self, network: Network, x: PyTree, server: PyTree, key: Array) -> tuple[PyTree, PyTree]:
        """Average the clients' local models, and then their descriptions of their functions near the new model."""
        _, seed = server
        mean_model = network.ask(self.descend, (x, *server)).mean
        x = trees.unflatten(self.clip_to_box(mean_model), x)
        mean_weights = network.ask(self.describe, (x, seed)).mean
        return x, (mean_weights, seed)

    def descend(self, client: Client, memory: Memory, message: PyTree, key: Array) -> Reply:
        """Take a client's local steps of Adam without derivatives, and reply with the last point as a flat vector.

        A query is one evaluation of the client's loss. Step t follows the gradient of a Gaussian process that is fitted
        to the past queries, plus a correction for the other clients:

            gradient = ∇process(y) + γ / (t + 1) · ∇(features(y) · (mean weights − own weights)).

        Each client has approximated its loss as features(y) · weights, with the same random features. `message` has the
        server's model, the mean of all clients' weights, and the seed of the features.
        """
        x, mean_weights, seed = message
        features = self.shared_features(x, seed)
        adam = optax.adam(evaluate_schedule(self.step_size, client.round), eps=1e-16)
        template = x
        gamma = self.correction  # γ in the formula

        def step(t: Array, carry: PyTree) -> PyTree:
            y, adam_state, queries = carry
            correction_gradient = jax.grad(lambda y: features(y) @ (mean_weights - memory.weights))(y)
            gradient = self.fit_local_process(queries, y).gradient + gamma / (t + 1) * correction_gradient
            update, adam_state = adam.update(gradient, adam_state)
            y = self.clip_to_box(y + update).astype(y.dtype)
            queries = self.query(client, template, queries, points=y[None])

            # Unless this is the last step, query more points near y, where the gradient is least certain. They improve
            # the gradient of the next step.
            radius = _QUERY_RADIUS * self.scale
            step_key = jax.random.fold_in(key, t)

            def explore() -> Queries:
                candidates = _CANDIDATES_PER_QUERY_AFTER_STEP * self.extra_queries_per_step
                return self.query_uncertain_points(
                    client,
                    template,
                    queries,
                    y,
                    radius,
                    count=self.extra_queries_per_step,
                    candidates=candidates,
                    key=step_key,
                )

            is_last_step = t == self.local_steps - 1
            explored = jax.lax.cond(is_last_step, lambda: queries, explore)
            return trees.cast_like((y, adam_state, explored), carry)

        y = trees.flatten(x)
        y, _, queries = jax.lax.fori_loop(0, self.local_steps, step, (y, adam.init(y), memory.queries))

        # The queries are a ring buffer, whose newest entry is the value at the last point.
        last_value = queries.values[(queries.total - 1) % _MAX_QUERIES]
        calls = Calls(local_value=self.local_steps + (self.local_steps - 1) * self.extra_queries_per_step)
        return Reply(y, Memory(queries, memory.weights, last_model=y), last_value, calls)

    def describe(self, client: Client, memory: Memory, message: PyTree, key: Array) -> Reply:
        """Approximate the client's loss by random Fourier features, and reply with the features' weights.

        The client first evaluates its loss near the new common model. The weights are then fitted to all stored
        evaluations. `message` has the common model and the seed of the features, which all clients share.
        """
        x, seed = message
        flat_x = trees.flatten(x)
        radius = self._choose_query_radius(flat_x, last_local_model=memory.last_model)
        nearby_query_count = _QUERIES_AFTER_ROUND_FACTOR * self.extra_queries_per_step

        # A query is one evaluation of the loss. Query x first. Then draw random candidates around x, and query those at
        # which the gradient is least certain.
        template = x
        history_with_x = self.query(client, template, memory.queries, points=flat_x[None])
        candidate_count = _CANDIDATES_PER_QUERY_AFTER_ROUND * nearby_query_count
        history = self.query_uncertain_points(
            client,
            template,
            history_with_x,
            flat_x,
            radius,
            count=nearby_query_count,
            candidates=candidate_count,
            key=key,
        )

        weights = fit_feature_weights(history, self.shared_features(x, seed))
        new_memory = Memory(history, weights, last_model=flat_x)

        # This request reports no loss, so `value` is a placeholder.
        return Reply(
            message=weights, memory=new_memory, value=jnp.zeros(()), calls=Calls(local_value=1 + nearby_query_count)
        )

    def _choose_query_radius(self, common_model: Array, last_local_model: Array) -> Array:
        """Return how far from the common model a client evaluates its loss: halfway to its last local model.

        If the two models are so close that rounding errors would dominate, the default radius is used instead.
        """
        half_distance = jnp.mean(jnp.abs(common_model - last_local_model)) / 2
        is_far_enough = half_distance > _MIN_QUERY_RADIUS * self.scale
        default_radius = _QUERY_RADIUS * self.scale
        return jnp.where(is_far_enough, half_distance, default_radius)

    def query_uncertain_points(
        self,
        client: Client,
        x: PyTree,
        queries: Queries,
        y: Array,
        radius: Scalar,
        count: int,
        candidates: int,
        key: Array,
    ) -> Queries:
        """Draw random candidates around y, and query the `count` of them at which the gradient is least certain."""
        points = self.draw_points_around(y, radius, candidates, key)
        uncertainty = self.fit_local_process(queries, y).gradient_uncertainty(points - y)
        chosen = jnp.argsort(-uncertainty)[:count]
        return self.query(client, x, queries, points[chosen])

    def query(self, client: Client, x: PyTree, queries: Queries, points: Array) -> Queries:
        """Evaluate the client's loss at vectors that stand for models such as x, and add these to the queries."""
        return queries.add(points, jax.lax.map(lambda point: client.value(trees.unflatten(point, x)), points))

    def fit_local_process(self, queries: Queries, y: Array) -> Process:
        """Fit a Gaussian process to the queries nearest to y."""
        return fit_gaussian_process(
            queries, y, self.nearest, jnp.array(_LENGTH_SCALES, y.dtype) * self.scale, self.noise
        )

    def shared_features(self, x: PyTree, seed: Array) -> FourierFeatures:
        """Draw the random Fourier features that all clients share."""
        return fourier_features(trees.flat_size(x), self.features, self.scale, key=jax.random.wrap_key_data(seed))

    def draw_points_around(self, y: Array, radius: Scalar, count: int, key: Array) -> Array:
        """Draw random points from a cube around y, within the bounds."""
        return self.clip_to_box(y + radius * jax.random.uniform(key, (count, len(y)), y.dtype, -1, 1))

    def clip_to_box(self, points: Array) -> Array:
        """Project points on the bounds, if there are any."""
        return points if self.box is None else jnp.clip(points, *self.box)

    def init_server_memory(self, problem: Sharded, x: PyTree, key: Array) -> PyTree:
        return jnp.zeros(self.features, trees.real_dtype(x)), jax.random.key_data(key)

    def init_client_memory(self, client: Client, x: PyTree, key: Array) -> Memory:
        y = trees.flatten(x)
        no_queries = Queries(jnp.zeros((_MAX_QUERIES, len(y)), y.dtype), jnp.zeros(_MAX_QUERIES, y.dtype), jnp.int32(0))
        points = self.draw_points_around(y, _QUERY_RADIUS * self.scale, _INITIAL_QUERIES, key)
        queries = self.query(client, x, no_queries, points)
        return Memory(queries, weights=jnp.zeros(self.features, y.dtype), last_model=y)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> FederationState:
        state = super().init(problem, x, key=key)
        initial_calls = Calls(local_value=_INITIAL_QUERIES * len(state.missed_requests))
        return dataclasses.replace(state, calls=state.calls + initial_calls)


def fzoos(
    step_size: ScalarOrSchedule | None = None,
    *,
    local_steps: int = 10,
    correction: float = 1.0,
    active: int = 5,
    features: int = 2000,
    nearest: int = 150,
    noise: float = 1e-6,
    scale: float | None = None,
    lower: float | None = None,
    upper: float | None = None,
) -> FZooS:
    """FZooS (Shu et al. 2023), a method for `train`. It never differentiates the loss, which may be a NumPy function.

    A query is one evaluation of a client's mean loss over all its rows. Each client fits a Gaussian process to its
    queries, and takes local steps of Adam along the gradient of that process. The clients also share approximations of
    their losses by random features, which correct each client's gradient toward the common one.

    A client makes 10 queries at the start, and with the defaults 106 in each round. `calls.local_value` counts them.

    **Arguments:**
    - `step_size`: the step size of Adam, in the units of x; a number or a schedule `round -> number`. By default 0.01.
    - `local_steps`: I, the number of a client's steps in a round.
    - `correction`: γ. In local step t = 0, 1, …, the correction of the gradient has the weight γ / (t + 1).
    - `active`: the number of extra queries after a local step, at most 40. They are made where the gradient is least
      certain. After a round, a client makes ten times as many.
    - `features`: M, the number of random features.
    - `nearest`: the number of nearest queries to which the Gaussian process is fitted, at most 500.
    - `noise`: the variance of the noise in a value of the loss, divided by the squared range of the values nearby.
    - `scale`: the width of the region of interest in each coordinate, by default 1. The extra queries after a step lie
      within `scale` / 100 of the client's current model.
    - `lower`, `upper`: bounds on every variable; no query is made outside.

    If you give no step size, scale or bounds, `train` first rescales the variables, and the defaults apply to the
    rescaled ones. For d parameters this takes 4 d + 2 evaluations of the loss. Testing whether the result is a minimum
    takes another 4 d + 18.

    **Returns:** a method for `train`, or a solver of `Clients` for `minimize`.

    **Raises:** `InputError` for a number out of range.

    **Example:** Linear regression over four clients, from values of their losses alone.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> features = np.random.default_rng(0).normal(size=(4, 100, 2))
    >>> clients = [(X, X @ [2.0, -1.0]) for X in features]
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> method = fl.federated.fzoos(0.05, features=200, nearest=30)
    >>> print(fl.federated.train(loss, np.zeros(2), clients, method, rounds=20, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    box = as_box(lower, upper)

    tunable_settings = choose_tunable_settings(step_size, scale, box)
    if scale is None:
        scale = 1.0
    if step_size is None:
        step_size = _DEFAULT_STEP_SIZE

    check_step_size("step_size", step_size)
    check_count("local_steps", local_steps, 1)
    check_count("features", features, 1)
    check_nonnegative("correction", correction)
    check_positive("noise", noise)
    check_positive("scale", scale)
    check_count("active", active, 1)
    if active > _MAX_ACTIVE:
        raise InputError("active", got=active, expected=f"at most {_MAX_ACTIVE}: a client keeps {_MAX_QUERIES} queries")
    check_count("nearest", nearest, 2)
    if nearest > _MAX_QUERIES:
        raise InputError(
            "nearest", got=nearest, expected=f"at most {_MAX_QUERIES}: a client keeps {_MAX_QUERIES} queries"
        )

    return FZooS(
        step_size=step_size,
        correction=1.0 * correction,
        noise=1.0 * noise,
        scale=1.0 * scale,
        box=box,
        local_steps=int(local_steps),
        extra_queries_per_step=int(active),
        features=int(features),
        nearest=int(nearest),
        tunable=tunable_settings,
    )
