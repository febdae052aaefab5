"""Build ReLU networks from others: one after the other, or side by side. All arrays are NumPy's, in float64."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import cast

import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float
from scipy.linalg import block_diag

from ...parts.dense import DenseNetwork

__all__ = ["affine_map", "after", "beside", "composed", "pass_on", "relu_layers"]


def relu_layers(weights: Sequence[npt.ArrayLike], biases: Sequence[npt.ArrayLike]) -> DenseNetwork:
    """Build the network with these weights and biases, and ReLUs between its layers."""
    activations = ("relu",) * (len(weights) - 1) + ("identity",)
    return DenseNetwork(_as_float64(weights), _as_float64(biases), activations)


def _as_float64(arrays: Sequence[npt.ArrayLike]) -> tuple[Array, ...]:
    """Convert to NumPy arrays, which stand in for JAX's since they keep float64 whatever JAX is set to."""
    return tuple(cast(Array, np.asarray(array, np.float64)) for array in arrays)


def affine_map(matrix: npt.ArrayLike, shift: npt.ArrayLike = 0.0) -> DenseNetwork:
    """Build the network x ↦ `matrix` x + `shift`, which has no hidden layers."""
    matrix = np.atleast_2d(np.asarray(matrix, np.float64))
    return relu_layers([matrix], [np.broadcast_to(shift, len(matrix))])


def after(outer: DenseNetwork, inner: DenseNetwork) -> DenseNetwork:
    """Compose two networks to outer ∘ inner. The last layer of `inner` and the first of `outer` are merged."""
    merged_weights = outer.weights[0] @ inner.weights[-1]
    merged_bias = outer.weights[0] @ _get_bias(inner, -1) + _get_bias(outer, 0)
    weights = [*inner.weights[:-1], merged_weights, *outer.weights[1:]]
    biases = [*inner.biases[:-1], merged_bias, *outer.biases[1:]]
    return relu_layers(weights, cast(list[Array], biases))


def pass_on(width: int, depth: int, *, nonnegative: bool = False) -> DenseNetwork:
    """Build the identity with `depth` hidden layers. Unless x is `nonnegative`, it travels as max(x, 0), max(−x, 0)."""
    identity = np.eye(width)
    if not depth:
        return affine_map(identity)
    encode = identity if nonnegative else np.concatenate([identity, -identity])
    hidden_layers = [np.eye(len(encode))] * (depth - 1)
    weights = [encode, *hidden_layers, encode.T]
    return relu_layers(weights, [np.zeros(len(matrix)) for matrix in weights])


def beside(networks: Sequence[DenseNetwork]) -> DenseNetwork:
    """Build one network that runs several on the same input, and concatenates their outputs."""
    depth = max(len(network.weights) for network in networks)
    padded_networks = []
    for network in networks:
        identity_layers = pass_on(width=len(network.weights[-1]), depth=depth - len(network.weights))
        padded_networks.append(after(identity_layers, network))

    # The first layers read the same input, so they are stacked. The later ones are independent diagonal blocks.
    weights = [np.concatenate([network.weights[0] for network in padded_networks])]
    for layer in range(1, depth):
        weights.append(np.asarray(block_diag(*(network.weights[layer] for network in padded_networks))))
    biases = [np.concatenate([_get_bias(network, layer) for network in padded_networks]) for layer in range(depth)]
    return relu_layers(weights, biases)


def _get_bias(network: DenseNetwork, layer: int) -> Float[np.ndarray, " out"]:
    bias = network.biases[layer]
    return np.zeros(len(network.weights[layer])) if bias is None else np.asarray(bias)


def composed(networks: Sequence[DenseNetwork]) -> DenseNetwork:
    """Compose networks in the order in which they are applied."""
    return functools.reduce(lambda inner, outer: after(outer, inner), networks)
