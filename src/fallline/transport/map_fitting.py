"""The loss that a map T between point clouds is trained on: how far it misses the targets, plus its Monge gap M(T)."""

from __future__ import annotations

import dataclasses
from typing import ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..parts.nets import Perceptron
from .blocks import map_score_blocks, row_sums
from .cost import Cost, Pair, costs
from .monge_map import Frame, make_cost_function
from .sinkhorn import sinkhorn

__all__ = ["FIT_KINDS", "MapFitting", "entropic_gap"]

FIT_KINDS = ("energy", "mmd", "sinkhorn")
_DIVERGENCE_EPSILON = 0.05  # ε of the Sinkhorn divergence, as a fraction of the mean cost
_SQUARED_BANDWIDTHS = (0.1, 1.0, 10.0)  # of the Gaussian kernels of "mmd", for standardized points


def entropic_gap(
    x: Float[Array, "n d"], mapped_points: Float[Array, "n d"], function: Pair, epsilon: float
) -> Float[Array, ""]:
    """Compute the Monge gap of moving x to `mapped_points`, with ε relative to the mean cost between all points."""
    map_cost, all_costs = _compute_costs(x, mapped_points, function)
    n, m = all_costs.shape

    def sum_block(scores: Array, is_new: Array) -> tuple[None, Array]:
        return None, -jnp.vdot(is_new, row_sums(scores))

    _, total_cost = map_score_blocks(jax.lax.stop_gradient(all_costs), jnp.zeros(m, x.dtype), sum_block)
    absolute_epsilon = epsilon * _keep_positive(total_cost / (n * m))
    return map_cost - _compute_entropic_cost(all_costs, absolute_epsilon, tolerance=1e-3, steps=2000)


def _compute_costs(x: Array, mapped_points: Array, function: Pair) -> tuple[Float[Array, ""], Cost]:
    """Return the mean cost from each point to its image, and the costs from all points to all images."""
    is_squared_distance = function is make_cost_function(2)
    if not is_squared_distance:
        all_costs = costs(x, mapped_points, function)  # this refuses a function that is no cost
        return jnp.mean(jax.vmap(function)(x, mapped_points)), all_costs

    # The gap does not change when a cloud moves as a whole, but the mean cost does.
    x = x - jnp.mean(x, axis=0)
    mapped_points = mapped_points - jnp.mean(mapped_points, axis=0)
    return jnp.mean(jnp.sum((x - mapped_points) ** 2, axis=1)), costs(x, mapped_points)


def _compute_entropic_cost(cost: Cost, epsilon: Array, tolerance: float, steps: int) -> Float[Array, ""]:
    """Compute the optimal value W_ε of entropic transport. In derivatives the plan is held fixed."""
    plan = sinkhorn(jax.lax.stop_gradient(cost), eta=1 / epsilon, tolerance=tolerance, steps=steps)
    return dataclasses.replace(plan, kernel=cost.times(1 / epsilon)).value


def _keep_positive(mean: Array) -> Array:
    return jnp.where(mean > 0, mean, jnp.finfo(mean.dtype).tiny ** 0.5)


class MapFitting(Problem):
    """The loss Δ(T(x), y) + λM(T) of a network, on batches of both clouds. Δ is a distance.

    What a run records as `value` is cheaper: the energy distance between the first points, moved, and targets.
    """

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"minibatch"}
    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(value=1)

    x: np.ndarray
    y: np.ndarray
    frame: Frame
    strength: float  # λ
    typical_cost: float  # the unit of the gap
    epsilon: float
    cost_function: Pair = eqx.field(static=True)
    distance_name: str = eqx.field(static=True)
    batch_size: int = eqx.field(static=True)

    @property
    def random(self) -> bool:
        return True

    def loss(self, network: Perceptron, x: Array, y: Array) -> Float[Array, ""]:
        """Compute the distance of the moved batch T(x) from the batch y, plus the weighted Monge gap of T on x.

        Let W be the optimal cost of entropic transport. The Monge gap is the mean cost of moving each point to its
        image, minus W(x, T(x)). The distance is measured between standardized points. It is a kernel discrepancy, or
        Sinkhorn's divergence, which is W(T(x), y) − W(T(x), T(x))/2 up to a constant.
        """
        moved = self.frame.apply_map(network, x)  # T(x)
        standardized_y = self._standardize(y)
        standardized_moved = self._standardize(moved)
        mean_moving_cost, costs_x_to_moved = _compute_costs(x, moved, self.cost_function)

        if self.distance_name == "sinkhorn":
            # `costs` builds the matrix of squared distances. Each w_a_b below is W(a, b).
            costs_moved_to_y = costs(standardized_moved, standardized_y)
            costs_moved_to_moved = costs(standardized_moved, standardized_moved)
            w_x_moved, w_moved_y, w_moved_moved = self._solve_transport(
                x, costs_x_to_moved, costs_moved_to_y, costs_moved_to_moved
            )
            distance = w_moved_y - w_moved_moved / 2
        else:
            (w_x_moved,) = self._solve_transport(x, costs_x_to_moved)
            distance = _compute_discrepancy(standardized_moved, standardized_y, self.distance_name)

        return distance + self.strength / self.typical_cost * (mean_moving_cost - w_x_moved)

    def _solve_transport(self, batch: Array, gap_costs: Cost, *divergence_costs: Cost) -> Array:
        """Return the optimal entropic transport cost for each cost matrix, in the order of the arguments.

        `gap_costs` is the matrix for the Monge gap. `divergence_costs` are the two matrices for Sinkhorn's divergence,
        or none. `batch` gives only their size and dtype.
        """
        # Stack the matrices as arrays, so that only one solver is compiled. `scores(v)` is v_j − C_ij, so C =
        # −scores(0).
        zeros = jnp.zeros(len(batch), batch.dtype)
        all_costs = (gap_costs, *divergence_costs)
        matrices = jnp.stack([-cost.scores(zeros, start=0, size=len(batch)) for cost in all_costs])

        # Each ε is relative to a mean cost. The divergence needs one ε for both of its matrices, so they share a mean.
        mean_costs = jax.lax.stop_gradient(jnp.mean(matrices, axis=(1, 2)))
        if divergence_costs:
            gap_mean_cost, divergence_mean, _ = mean_costs
            mean_costs = jnp.stack([gap_mean_cost, divergence_mean, divergence_mean])
        relative_epsilons = [self.epsilon] + [_DIVERGENCE_EPSILON] * len(divergence_costs)
        epsilons = jnp.stack(relative_epsilons) * _keep_positive(mean_costs)

        def solve(matrix: Array, epsilon: Array) -> Array:
            """Compute the optimal cost only roughly, since a batch is itself a rough estimate."""
            return _compute_entropic_cost(costs(matrix), epsilon, tolerance=1e-2, steps=200)

        return jax.vmap(solve)(matrices, epsilons)

    def _standardize(self, y: Array | np.ndarray) -> Array:
        """Center and scale points by the mean and standard deviation of the targets."""
        return jnp.asarray((y - self.frame.target_mean) / self.frame.deviations[1])

    def value(self, x: Perceptron) -> Float[Array, ""]:
        """Compute the energy distance between the first batch of sources, moved by the network x, and of targets."""
        targets = self._standardize(self.y[: self.batch_size])
        images = self._standardize(self.frame.apply_map(x, jnp.asarray(self.x[: self.batch_size])))
        return _compute_discrepancy(images, targets, "energy") - _compute_discrepancy(targets, targets, "energy") / 2

    def measure(self, x: Perceptron) -> dict[str, Float[Array, ""]]:
        return {"value": self.value(x)}

    def minibatch(self, x: Perceptron, key: Array) -> tuple[Float[Array, ""], Perceptron]:
        """Compute the loss of the network x and its gradient, on independent random batches of both clouds."""
        source_key, target_key = jax.random.split(key)
        sources = self.x[jax.random.randint(source_key, (self.batch_size,), 0, len(self.x))]
        targets = self.y[jax.random.randint(target_key, (self.batch_size,), 0, len(self.y))]
        return jax.value_and_grad(self.loss)(x, sources, targets)


def _compute_discrepancy(x: Float[Array, "n d"], y: Float[Array, "n d"], fit: str) -> Float[Array, ""]:
    """Compute the energy distance or the squared MMD of two samples, without the term that depends on `y` alone."""

    def mean_kernel(x: Array, y: Array) -> Array:
        squares = jnp.sum((x[:, None] - y) ** 2, axis=2)
        if fit != "mmd":
            return -jnp.mean(jnp.sqrt(squares + jnp.finfo(x.dtype).eps))
        return jnp.mean(sum(jnp.exp(-squares / (2 * bandwidth)) for bandwidth in _SQUARED_BANDWIDTHS))

    # A point's distance from itself is 0. Counting it weakens the repulsion within a batch, which shrinks the cloud.
    if fit == "unbiased energy":
        return mean_kernel(x, x) * len(x) / max(len(x) - 1, 1) - 2 * mean_kernel(x, y)
    return mean_kernel(x, x) - 2 * mean_kernel(x, y)
