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

Departures: the best of several samples on the data; systematic resampling, which varies less than independent paths;
several outputs, each with its fraction of the paths; inputs are measured by their largest values in the data, so that
their units do not matter. Inputs far from 0 are centered first, which can give each unit of the first layer a bias, and
the bias of an output far from 0 is kept as it is.

Ordinary training leaves so large a V that a sparse network needs most of the weights. Train with `path_variation` as a
penalty first.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PRNGKeyArray, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import inputs, trees
from ..core.errors import InputError, check_count, check_flag, check_nonnegative
from ..core.models.entry import takes_modules
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..core.running.progress import check_progress_option, iterate_with_progress
from ..core.running.setup import as_random_key
from ..core.tracing.marks import Operation, follow
from ..parts.dense import DenseNetwork, as_network
from ..parts.endings import ended
from ..parts.layers import activations, dense_layers, has_biases, with_layers

__all__ = ["SparseNetwork", "path_variation", "risk_bound", "sample_sparse"]

_MAX_ERROR = 0.5  # half the error of predicting the mean; a larger one is no success
_MAX_UNCENTERED_MEAN = 3.0  # standard deviations; a larger mean would draw most of the paths, so it is taken out

_Matrix = Float[np.ndarray, "out in"]


@dataclasses.dataclass(frozen=True, eq=False)
class SparseNetwork(Result):
    """A sparse network that stands for a trained one, a `Result` whose `x` is the model.

    It is a success up to an error of a half.

    **Fields:**
    - `model`: the sparse network, of the same kind as the given one.
    - `nonzeros`, `weights`: the numbers of its nonzero weights and of all weights, biases included.
    - `variation`: the path variation V.
    - `error`: the root mean square difference of the outputs on the data, relative to their standard deviation. A
      constant prediction of their mean has the error 1.
    - `repeats`: the number of samples from which it was chosen.
    """

    model: PyTree
    nonzeros: int
    weights: int
    variation: float
    error: float
    repeats: int = 0
    warnings: tuple[str, ...] = ()

    @property
    def x(self) -> PyTree:
        return self.model

    @property
    def status(self) -> Status:
        return ended("sample_sparse", Ending.CONVERGED if self.error <= _MAX_ERROR else Ending.POOR_FIT, self.repeats)

    @property
    def quality(self) -> Quality:
        return Quality("relative error", self.error, 1.0, "the mean output")

    def __str__(self) -> str:
        text = f"{self.nonzeros:,} of {self.weights:,} weights are left; the outputs differ by {self.error:.1%}"
        if self.error > _MAX_ERROR:
            text += f": draw more paths, or train with a penalty on the path variation, now {self.variation:.3g}"
        return self.summary(text)


def path_variation(model: PyTree, bound: ArrayLike) -> Float[Array, ""]:
    """Compute the path norm V of a ReLU network: the sum over all paths of the absolute product of their weights.

    V can be added to a loss as a penalty.

    **Arguments:**
    - `model`: an Equinox or Flax NNX model with ReLUs, or a list of `(weights, bias)`.
    - `bound`: an upper bound on |x| for each entry of the input x, such as `jnp.ones(64)`. Each path is weighted by the
      bound of the entry at which it starts.

    **Raises:** `InputError` for other networks.
    """
    network = as_network(model)
    largest_input = jnp.abs(_as_input("bound", bound))

    # Require every activation to be a ReLU. `_check_relus` treats its last item as the output's, so append "identity".
    _check_relus((*activations(network, largest_input), "identity"))

    # `follow` runs the network, and lets `apply_without_signs` replace each operation. It passes a mark for each
    # operand: True if the operand depends on the input, and None for weights.
    input_mark = True

    def apply_without_signs(
        operation: Operation, operands: list[Array], marks: Sequence[object]
    ) -> tuple[list[Array], bool]:
        """Apply an operation with absolute weights. Then every unit is active, and each output sums over its paths."""
        magnitudes = [
            jnp.abs(operand) if mark is None and trees.is_floating(operand) else operand
            for operand, mark in zip(operands, marks, strict=True)
        ]
        # Without signs, a − b becomes a + b, and −a becomes a. Both are the sum of the operands.
        if operation.name in ("sub", "neg"):
            return [cast(Array, sum(magnitudes))], input_mark
        return operation.apply(magnitudes), input_mark

    path_sums, _ = follow(network, largest_input, input_mark, apply_without_signs)
    return jnp.sum(path_sums)


def risk_bound(model: PyTree, bound: ArrayLike, examples: int, noise: float = 1.0) -> float:
    """Compute V σ √(L³ log d / n), the order of the mean squared error that n examples allow. Its constant is unknown.

    V is the network's path variation, L its depth and d its largest width.

    **Arguments:** `model` and `bound` are as for `path_variation`. `examples` is n, and `noise` is σ, the standard
    deviation of the targets around the best prediction.
    """
    check_count("examples", examples, 1)
    check_nonnegative("noise", noise)
    variation = float(path_variation(model, bound))
    layers = dense_layers(as_network(model), _as_input("bound", bound))
    depth = len(layers.weights)
    width = max(weights.shape[1] for weights in layers.weights)
    return variation * noise * math.sqrt(depth**3 * math.log(max(width, 2)) / examples)


@takes_modules("model", results=["model"], form="layers")
def sample_sparse(
    model: PyTree,
    paths: int,
    data: ArrayLike,
    *,
    repeats: int = 10,
    systematic: bool = True,
    key: PRNGKeyArray | int = 0,
    progress: bool | str = "auto",
) -> SparseNetwork:
    """Approximate a trained ReLU network by a sparse network, by sampling paths from its outputs to its inputs.

    **Arguments:**
    - `model`: an Equinox or Flax NNX model with ReLUs that takes one example, or a list of `(weights, bias)`.
    - `paths`: the number M of sampled paths. Each layer keeps at most M weights.
    - `data`: inputs, one example in each row.
    - `repeats`: the number of sparse networks to draw. The network with the smallest error on `data` is returned.
    - `systematic`: if True, the paths are drawn by systematic sampling, which spreads them evenly. If False, the paths
      are independent, as in the paper.
    - `key`: a JAX PRNG key or an integer seed.
    - `progress`: as for `minimize`.

    **Returns:** a `SparseNetwork` with the model and its error.

    **Raises:** `InputError` for other networks, and for one that is 0 everywhere.

    **Example:** Sample 100 paths through a network with 2,000 hidden units, of which few have large outgoing weights.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> model = [(rng.random((2000, 3)), np.zeros(2000)), (np.arange(1, 2001)[None] ** -2.0, np.zeros(1))]
    >>> sparse = fl.landscape.sample_sparse(model, 100, rng.uniform(-1, 1, (200, 3)))
    >>> print(f"{sparse.nonzeros} of {sparse.weights} weights, relative error {sparse.error:.1f}")
    42 of 10001 weights, relative error 0.1
    ```
    """
    check_progress_option(progress)
    check_count("paths", paths, 1)
    check_count("repeats", repeats, 1)
    check_flag("systematic", systematic)
    model = as_network(model)
    examples = inputs.as_floats("data", data, "an array with one example in each row")
    if examples.ndim < 2:
        raise InputError("data", got=trees.describe_array(examples), expected="an array with one example in each row")
    rng = np.random.default_rng(np.asarray(jax.random.key_data(as_random_key(key, "sample_sparse"))).tolist())

    first_example = jnp.asarray(examples[0])
    layers, has_bias = _read_layers(model, first_example)
    flat_examples, outputs = _evaluate_on_data(layers, examples)
    output_scale = _measure_output_scale(outputs)

    # Large means of the inputs or the outputs would attract all paths, so sample from a shifted network.
    features = np.asarray(flat_examples, np.float64)
    input_shift, output_shift = _choose_shifts(layers, has_bias, features, outputs)
    shifted_network = _shift_network(layers, input_shift, -output_shift)  # x ↦ f(x + input_shift) − output_shift

    # Rescale the units so that their absolute incoming weights are probabilities, along which paths can be drawn.
    input_bound = np.max(np.abs(features - input_shift), axis=0)
    matrices = _normalize_layers(shifted_network, input_bound)

    samples = []
    for _ in iterate_with_progress("sample_sparse", range(repeats), repeats, progress):
        path_counts = _draw_path_counts(matrices, paths, rng, systematic=systematic)
        sample = _network_from_counts(matrices, path_counts, input_bound, layers)
        samples.append(_shift_network(sample, -input_shift, output_shift))
    errors = [float(np.linalg.norm(np.asarray(sample(flat_examples)) - outputs)) / output_scale for sample in samples]
    best_sample = samples[int(np.argmin(errors))]

    parameters, _ = inputs.split_parameters(model, name="model")
    weight_count = trees.flat_size(parameters)
    path_norm = float(np.sum(np.abs(matrices[-1])))  # The normalization has moved all scale into the last layer.
    return SparseNetwork(
        model=best_sample if isinstance(model, DenseNetwork) else with_layers(model, first_example, best_sample),
        nonzeros=sum(int(np.count_nonzero(leaf)) for leaf in jax.tree.leaves(best_sample)),
        weights=weight_count,
        variation=path_norm,
        error=min(errors),
        repeats=int(repeats),
    )


def _choose_shifts(
    layers: DenseNetwork, has_bias: Sequence[bool], features: np.ndarray, outputs: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Choose offsets to subtract from those inputs and outputs of a network whose means are large.

    An input is shifted by its mean, and an output is shifted by its bias. The biases must absorb the shifts, so the
    shift is 0 for a layer without a bias. `features` and `outputs` have one row for each example.
    """
    input_shift = _find_large_column_means(features) * float(has_bias[0])
    output_bias = np.asarray(layers.biases[-1]) if has_bias[-1] else np.zeros(outputs.shape[1])
    has_large_mean = _find_large_column_means(outputs) != 0
    return input_shift, np.where(has_large_mean, output_bias, 0)


def _measure_output_scale(outputs: Float[np.ndarray, "examples outputs"]) -> float:
    """Return the scale for relative errors: the norm of the centered outputs, or of constant outputs."""
    do_outputs_vary = np.ptp(outputs, axis=0).any()
    return float(np.linalg.norm(outputs - outputs.mean(axis=0) if do_outputs_vary else outputs))


def _read_layers(model: PyTree, example: Array) -> tuple[DenseNetwork, Sequence[bool]]:
    """Extract the dense layers of a ReLU network, and say which of them have a bias."""
    layers = model if isinstance(model, DenseNetwork) else dense_layers(model, example)
    _check_relus(layers.activations)
    if isinstance(model, DenseNetwork):
        return layers, [bias is not None for bias in layers.biases]
    return layers, has_biases(model, example)


def _evaluate_on_data(layers: DenseNetwork, examples: Array) -> tuple[Array, np.ndarray]:
    """Flatten each example, and return them with the network's outputs. Refuse a network whose outputs are all 0."""
    flat_examples = jnp.asarray(examples).reshape(len(examples), -1)
    input_size = layers.weights[0].shape[1]
    if flat_examples.shape[1] != input_size:
        raise InputError(
            "data", got=trees.describe_array(examples), expected=f"{input_size} numbers in each row, as the model takes"
        )
    outputs = np.asarray(layers(flat_examples), np.float64)
    if not outputs.any():
        raise InputError("model", got="a network that is 0 for all data", expected="one with other outputs")
    return flat_examples, outputs


def _find_large_column_means(rows: np.ndarray) -> np.ndarray:
    """Return the mean of each column that varies far from 0, and 0 for the others."""
    means = rows.mean(axis=0)
    is_far = np.abs(means) > _MAX_UNCENTERED_MEAN * rows.std(axis=0)
    return np.where(is_far & (np.ptp(rows, axis=0) > 0), means, 0)


def _shift_network(layers: DenseNetwork, input_shift: np.ndarray, output_shift: np.ndarray) -> DenseNetwork:
    """Turn the network f into x ↦ f(x + input_shift) + output_shift, by changing its first and its last bias."""
    biases = list(layers.biases)
    first_layer_shift = np.asarray(layers.weights[0], np.float64) @ input_shift
    for layer, shift in ((0, first_layer_shift), (-1, output_shift)):
        bias = biases[layer]
        if bias is not None and shift.any():
            biases[layer] = jnp.asarray(np.asarray(bias, np.float64) + shift, bias.dtype)
    return DenseNetwork(layers.weights, tuple(biases), layers.activations)


def _normalize_layers(layers: DenseNetwork, input_bound: np.ndarray) -> list[_Matrix]:
    """Rescale a ReLU network so that the incoming weights of each hidden unit, with its bias, have ‖·‖₁ = 1.

    Return one matrix for each layer, with the bias as a last column. The new network takes the inputs divided by
    `input_bound`. A unit's norm moves to its outgoing weights, which leaves the function of a ReLU network the same.
    """
    matrices = []
    column_factors = np.append(input_bound, 1.0)  # the 1 is the factor of the bias
    for index, (weights, bias) in enumerate(zip(layers.weights, layers.biases, strict=True)):
        bias_column = np.zeros(len(weights)) if bias is None else np.asarray(bias, np.float64)
        matrix = np.column_stack([np.asarray(weights, np.float64), bias_column]) * column_factors
        is_hidden = index < len(layers.weights) - 1
        if is_hidden:
            row_norms = np.sum(np.abs(matrix), axis=1)
            matrix /= np.where(row_norms > 0, row_norms, 1)[:, None]
            column_factors = np.append(row_norms, 1.0)
        matrices.append(matrix)
    return matrices


def _draw_path_counts(
    matrices: list[_Matrix], num_paths: int, rng: np.random.Generator, *, systematic: bool
) -> list[_Matrix]:
    """Draw paths from the outputs to the inputs, in proportion to the absolute weights. Count each weight's paths."""
    output_weights = np.sum(np.abs(matrices[-1]), axis=1)
    visits = _split_totals_randomly(np.array([num_paths]), output_weights[None], rng, systematic=systematic)[0]
    counts = []
    for matrix in reversed(matrices):
        layer_counts = _split_totals_randomly(visits, np.abs(matrix), rng, systematic=systematic)
        counts.insert(0, layer_counts)
        visits = np.sum(layer_counts, axis=0)[:-1]  # a path ends at the bias
    return counts


def _split_totals_randomly(
    totals: np.ndarray, weights: _Matrix, rng: np.random.Generator, *, systematic: bool
) -> _Matrix:
    """Split each of the integer `totals` at random, in proportion to its row of `weights`, and return the counts.

    The split is multinomial. If it is `systematic`, each count is instead its expected value rounded up or down. A row
    of zeros gets nothing.
    """
    row_sums = np.sum(weights, axis=1, keepdims=True)
    probabilities = weights / np.where(row_sums > 0, row_sums, 1)
    totals = np.where(row_sums[:, 0] > 0, totals, 0)
    if not systematic:
        probabilities[row_sums[:, 0] == 0, 0] = 1  # `multinomial` needs a distribution even for no draws
        return rng.multinomial(totals, probabilities)

    # Systematic resampling: round the cumulative expected counts, with one random offset for each row.
    cumulative_counts = np.cumsum(probabilities, axis=1) * totals[:, None]
    cumulative_counts[:, -1] = totals  # exactly, in spite of rounding errors in the sum
    offsets = rng.random((len(totals), 1))
    return np.diff(np.floor(cumulative_counts + offsets), axis=1, prepend=0).astype(int)


def _network_from_counts(
    matrices: list[_Matrix], counts: list[_Matrix], input_bound: np.ndarray, dense_network: DenseNetwork
) -> DenseNetwork:
    """Build a sparse network from the numbers of sampled paths through each weight.

    A weight of a hidden unit becomes

        sign(weight) · (paths through the weight) / (paths through the unit).

    **Arguments:**
    - `matrices`: the normalized layers, each with its bias as the last column.
    - `counts`: the number of paths through each entry of these matrices.
    - `input_bound`: the largest absolute value of each input. `matrices` act on x / `input_bound`, whereas the
      returned network acts on the input x itself.
    - `dense_network`: the original network, which supplies the dtypes and the activations.
    """
    weights = []
    biases = []
    input_scales = np.append(np.where(input_bound > 0, input_bound, 1), 1.0)  # The last entry belongs to the bias.
    for index, (matrix, path_counts) in enumerate(zip(matrices, counts, strict=True)):
        # Only the rows of the output layer have norms other than 1.
        is_output = index == len(matrices) - 1
        row_norms = np.sum(np.abs(matrix), axis=1, keepdims=True) if is_output else 1.0
        paths_through_unit = np.maximum(np.sum(path_counts, axis=1, keepdims=True), 1)
        signed_counts = row_norms * np.sign(matrix) * path_counts
        sampled_matrix = signed_counts / paths_through_unit

        # The first layer takes over the division of the inputs by their bounds.
        sparse_matrix = sampled_matrix / input_scales if index == 0 else sampled_matrix

        dtype = dense_network.weights[index].dtype
        weights.append(jnp.asarray(sparse_matrix[:, :-1], dtype))
        biases.append(None if dense_network.biases[index] is None else jnp.asarray(sparse_matrix[:, -1], dtype))
    return DenseNetwork(tuple(weights), tuple(biases), dense_network.activations)


def _as_input(name: str, value: ArrayLike) -> Array:
    return jnp.asarray(inputs.as_floats(name, value, "an input of the model, all real numbers"))


def _check_relus(activation_names: tuple[str, ...]) -> None:
    """Refuse a network unless its hidden activations are ReLUs, and its last one is the identity."""
    unsupported = set(activation_names[:-1]) - {"relu"}
    unsupported |= set(activation_names[-1:]) - {"identity"}
    if unsupported:
        raise InputError(
            "model", got=f"a network with {', '.join(sorted(unsupported))}", expected="ReLUs between its layers"
        )
