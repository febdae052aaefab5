"""Sparse networks by sampling paths: how many weights does a trained network of ReLUs need?

Let f(x) = W_L φ(⋯ φ(W_1 x)), with biases as the weights of an input that is always 1. Its path variation is the sum
over all paths from inputs to outputs of |product of their weights|:

    V = 1ᵀ |W_L| ⋯ |W_1| 1

Divide the weights into each hidden unit by their sum ‖w‖₁, and multiply those out of it by the same. The function
stays, and |W̄_ℓ[j, ·]| are probabilities now. Draw M paths from the outputs to the inputs. With N_j visits of the unit
j, and N_ij steps from there to i, the sparse network is

    W̃_ℓ[j, i] = sign(W̄_ℓ[j, i]) N_ij / N_j,   f̃ = V f̄(W̃),   at most M weights in each layer

| paper | here                        |
|-------|-----------------------------|
| V     | `path_variation`            |
| M     | `paths`                     |
| f̃     | `SparseNetwork.model`       |

Source: A. R. Barron and J. M. Klusowski, *Approximation and Estimation for High-Dimensional Deep Learning Networks*,
2018 (arXiv 1809.03090). The abstract was at hand; the construction is recalled, and derived again.

Guarantee: the error is of the order L V/√M. For one hidden layer with fixed units the mean of f̃ is f. For targets with
noise σ the risk of the best network with path variation V is of the order V σ √(L³ log d / n): `risk_bound`.

Departures: the best of several drawings on the data; systematic resampling, which varies less than independent paths;
several outputs, each with its share of the paths; inputs are measured by their largest values in the data, so that
their units do not matter.

Ordinary training leaves so large a V that a sparse network needs most of the weights. Train with `path_variation` as a
penalty first.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..core import inputs, trees
from ..core.errors import InputError, check_count, check_flag, check_nonnegative
from ..core.setup import check_key
from ..core.tracing.marks import Operation, follow
from ..parts.dense import DenseNetwork, as_network
from ..parts.layers import activations, dense_layers, with_layers

__all__ = ["SparseNetwork", "path_variation", "risk_bound", "sample_sparse"]

_Matrix = Float[np.ndarray, "out in"]


@dataclasses.dataclass(frozen=True, eq=False)
class SparseNetwork:
    """A sparse network that stands for a trained one.

    `model`: of the kind that was given; `nonzeros` of its `weights`, biases among them; `variation`: V; `error`: the
    root mean square difference of the outputs on the data, relative to the outputs themselves.
    """

    model: Any
    nonzeros: int
    weights: int
    variation: float
    error: float

    def __str__(self) -> str:
        words = f"{self.nonzeros:,} of {self.weights:,} weights are left; the outputs differ by {self.error:.1%}"
        if self.error > 0.5:
            words += f": draw more paths, or train with a penalty on the path variation, now {self.variation:.3g}"
        return words


def path_variation(model: PyTree, bound: Any) -> Float[Array, ""]:
    """V, the sum of |product of the weights| over all paths; add it to a loss as a penalty.

    **Arguments:** `model` — an Equinox or Flax NNX model with ReLUs, or a list of `(weights, bias)`; `bound` — an input
    with the largest absolute value of each entry, such as `jnp.ones(64)`.

    **Raises:** `InputError` for other networks.
    """
    model, bound = as_network(model), jnp.abs(_as_input("bound", bound))
    _check_ramps((*activations(model, bound), "identity"))

    def absolute(operation: Operation, operands: list[Any], marks: list[Any]) -> tuple[list[Any], bool]:
        """The operation without signs: every unit is active then, and the outputs are the sums over their paths."""
        sizes = [
            jnp.abs(a) if mark is None and trees.is_floating(a) else a for a, mark in zip(operands, marks, strict=True)
        ]
        if operation.name in ("sub", "neg"):
            return [sum(sizes)], True
        return operation.apply(sizes), True

    return jnp.sum(follow(model, bound, True, absolute)[0])


def risk_bound(model: PyTree, bound: Any, examples: int, noise: float = 1.0) -> float:
    """V σ √(L³ log d / n): the order of the mean squared error that n examples allow; its constant is not known.

    **Arguments:** `model`, `bound` — as for `path_variation`; `examples` — n; `noise` — σ, the standard deviation
    of the targets around the best prediction.
    """
    check_count("examples", examples, 1)
    check_nonnegative("noise", noise)
    variation = float(path_variation(model, bound))
    layers = dense_layers(as_network(model), _as_input("bound", bound))
    width = max(w.shape[1] for w in layers.weights)
    return variation * noise * math.sqrt(len(layers.weights) ** 3 * math.log(max(width, 2)) / examples)


def sample_sparse(
    model: PyTree, paths: int, data: Any, *, repeats: int = 10, systematic: bool = True, key: Any = 0
) -> SparseNetwork:
    """Draw a sparse network that does nearly the same as a trained one.

    **Arguments:**
    - `model`: an Equinox or Flax NNX model with ReLUs that takes one example, or a list of `(weights, bias)`.
    - `paths`: M, the most weights that a layer keeps.
    - `data`: inputs, one example in each row. Of `repeats` drawings the one with the smallest error there is kept.
    - `systematic`: False draws independent paths, as the paper does.
    - `key`: a key of `jax.random`, or a seed.

    **Raises:** `InputError` for other networks, and for one that is 0 everywhere.
    """
    check_count("paths", paths, 1)
    check_count("repeats", repeats, 1)
    check_flag("systematic", systematic)
    model = as_network(model)
    rows = inputs.as_floats("data", data, "an array with one example in each row")
    if rows.ndim < 2:
        raise InputError("data", trees.describe(rows), "an array with one example in each row")
    rng = np.random.default_rng(np.asarray(jax.random.key_data(check_key(key, "sample_sparse"))).tolist())
    layers = model if isinstance(model, DenseNetwork) else dense_layers(model, jnp.asarray(rows[0]))
    _check_ramps(layers.activations)
    flat = jnp.asarray(rows).reshape(len(rows), -1)
    if flat.shape[1] != (d := layers.weights[0].shape[1]):
        raise InputError("data", trees.describe(rows), f"{d} numbers in each row, as the model takes")
    bound = np.max(np.abs(np.asarray(flat, np.float64)), axis=0)
    wanted = layers(flat)
    if not (size := float(jnp.linalg.norm(wanted))):
        raise InputError("model", "a network that is 0 for all data", "one with other outputs")
    matrices = _normalized(layers, bound)
    drawn = [
        _sparse(matrices, _paths(matrices, paths, rng, systematic=systematic), bound, layers) for _ in range(repeats)
    ]
    errors = [float(jnp.linalg.norm(one(flat) - wanted)) / size for one in drawn]
    best = drawn[int(np.argmin(errors))]
    sparse = best if isinstance(model, DenseNetwork) else with_layers(model, jnp.asarray(rows[0]), best)
    nonzeros = sum(int(np.count_nonzero(leaf)) for leaf in jax.tree.leaves(best))
    total = trees.flat_size(inputs.split(model, name="model")[0])
    return SparseNetwork(sparse, nonzeros, total, float(np.sum(np.abs(matrices[-1]))), min(errors))


def _normalized(layers: DenseNetwork, bound: np.ndarray) -> list[_Matrix]:
    """The layers with their biases as last columns, of which the rows of hidden units have ‖·‖₁ = 1."""
    matrices, scale = [], np.append(bound, 1.0)
    for weights, bias in zip(layers.weights, layers.biases, strict=True):
        bias = np.zeros(len(weights)) if bias is None else np.asarray(bias, np.float64)
        matrix = np.column_stack([np.asarray(weights, np.float64), bias]) * scale
        matrices.append(matrix)
        sizes = np.sum(np.abs(matrix), axis=1)
        if len(matrices) < len(layers.weights):
            matrix /= np.where(sizes > 0, sizes, 1)[:, None]
            scale = np.append(sizes, 1.0)
    return matrices


def _paths(matrices: list[_Matrix], paths: int, rng: np.random.Generator, *, systematic: bool) -> list[_Matrix]:
    """N_ij for each layer: how many of the paths go from the unit j to the unit i before it."""
    shares = np.sum(np.abs(matrices[-1]), axis=1)
    visits = _split(np.array([paths]), shares[None], rng, systematic=systematic)[0]
    counts = []
    for matrix in reversed(matrices):
        steps = _split(visits, np.abs(matrix), rng, systematic=systematic)
        counts.insert(0, steps)
        visits = np.sum(steps, axis=0)[:-1]  # the unit that is always 1 leads nowhere else
    return counts


def _split(totals: np.ndarray, weights: _Matrix, rng: np.random.Generator, *, systematic: bool) -> _Matrix:
    """Each total, split in proportion to its row of weights; a row of zeros gets nothing."""
    sums = np.sum(weights, axis=1, keepdims=True)
    shares = weights / np.where(sums > 0, sums, 1)
    totals = np.where(sums[:, 0] > 0, totals, 0)
    if not systematic:
        shares[sums[:, 0] == 0, 0] = 1
        return rng.multinomial(totals, shares)
    ends = np.cumsum(shares, axis=1) * totals[:, None]
    ends[:, -1] = totals
    return np.diff(np.floor(ends + rng.random((len(totals), 1))), axis=1, prepend=0).astype(int)


def _sparse(matrices: list[_Matrix], counts: list[_Matrix], bound: np.ndarray, like: DenseNetwork) -> DenseNetwork:
    """The network with the weights N_ij/N_j, in the units of the data again."""
    weights, biases = [], []
    scale = np.append(np.where(bound > 0, bound, 1), 1.0)
    for k, (matrix, steps) in enumerate(zip(matrices, counts, strict=True)):
        size = np.sum(np.abs(matrix), axis=1, keepdims=True) if k == len(matrices) - 1 else 1.0
        drawn = size * np.sign(matrix) * steps / np.maximum(np.sum(steps, axis=1, keepdims=True), 1) / scale
        weights.append(jnp.asarray(drawn[:, :-1], like.weights[k].dtype))
        biases.append(None if like.biases[k] is None else jnp.asarray(drawn[:, -1], like.weights[k].dtype))
        scale = np.ones(len(matrix) + 1)
    return DenseNetwork(tuple(weights), tuple(biases), like.activations)


def _as_input(name: str, value: Any) -> Array:
    return jnp.asarray(inputs.as_floats(name, value, "an input of the model, all real numbers"))


def _check_ramps(names: tuple[str, ...]) -> None:
    """Refuse a network that has other activations than ReLUs between its layers."""
    if others := {*names[:-1]} - {"relu"} | {*names[-1:]} - {"identity"}:
        raise InputError("model", f"a network with {', '.join(sorted(others))}", "ReLUs between its layers")
