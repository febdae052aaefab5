"""The default of `monge_gap` in few dimensions: match the points, and fit the network to the pairs.

On the samples an optimal assignment has no misfit and no Monge gap, so it minimizes the paper's loss, without the blur
of small batches and of entropy. In many dimensions its pairs are mostly noise, and a fit to them shrinks the cloud.
"""

from __future__ import annotations

import math

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float
from scipy.optimize import linear_sum_assignment
from scipy.spatial.distance import cdist

from ..parts.nets import Perceptron
from .map_fitting import MapFitting

__all__ = ["PairFitting", "has_dense_clouds", "match_points"]

Points = Float[np.ndarray, "n d"]

_MAX_PAIRS = 16_000  # the default training sees each of them eight times
_BLOCK_SIZE = 250  # pairs of one exact assignment, which costs their cube
_PASSES = 12  # over all pairs
_MIN_DENSITY = 20  # of n^(2/d), whose inverse is about the fraction of the variance that the fit loses


def has_dense_clouds(x: Points, y: Points) -> bool:
    """Return whether the clouds have so many points for their dimension that an assignment is near the true map."""
    return min(len(x), len(y), _MAX_PAIRS) ** (2 / x.shape[1]) >= _MIN_DENSITY


def match_points(x: Points, y: Points, rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """Find a nearly optimal assignment between two shuffled clouds, for the squared distance.

    Return two arrays of indices: pair i joins `x[sources[i]]` to `y[targets[i]]`. The points of the smaller cloud are
    repeated to fill the pairs. Each pass splits the pairs into small blocks and reassigns the targets within each block
    optimally, so the total cost never rises.
    """
    pair_count = min(max(len(x), len(y)), _MAX_PAIRS)
    sources = np.arange(pair_count) % len(x)
    targets = np.arange(pair_count) % len(y)

    # A single block is solved exactly by one pass.
    pass_count = _PASSES if pair_count > _BLOCK_SIZE else 1
    for pass_number in range(pass_count):
        # Every third pass takes random blocks, which correct the coarse structure. The others take slabs of x along a
        # random direction, which correct the details.
        if pass_number % 3 == 0:
            order = rng.permutation(pair_count)
        else:
            order = np.argsort(x[sources] @ rng.standard_normal(x.shape[1]))

        for block in np.array_split(order, math.ceil(pair_count / _BLOCK_SIZE)):
            costs = cdist(_normalize(x[sources[block]]), _normalize(y[targets[block]]), "sqeuclidean")
            _, assignment = linear_sum_assignment(costs)
            targets[block] = targets[block][assignment]
    return sources, targets


def _normalize(points: Points) -> Points:
    """Center and scale a cloud. That leaves the optimal assignment as it is, and shortens the search for it."""
    centered = points - points.mean(axis=0, dtype=np.float64)
    return centered / (np.linalg.norm(centered) or 1.0)


class PairFitting(MapFitting):
    """The mean squared distance of T(x) from y, whose rows belong together."""

    def loss(self, network: Perceptron, x: Array, y: Array) -> Float[Array, ""]:
        return jnp.mean((self._standardize(self.frame.apply_map(network, x)) - self._standardize(y)) ** 2)

    def minibatch(self, x: Perceptron, key: Array) -> tuple[Float[Array, ""], Perceptron]:
        rows = jax.random.randint(key, (self.batch_size,), 0, len(self.x))
        return jax.value_and_grad(self.loss)(x, self.x[rows], self.y[rows])
