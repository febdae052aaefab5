"""What can a ReLU network of a given size compute? Networks that are written down, and counted.

Every piecewise linear function of one variable with p pieces is a network with one hidden layer of p units. A maximum
of m affine functions takes ⌈log₂ m⌉ hidden layers. A zigzag with w pieces, applied k times in a row, has w^k pieces
with w k units. A network with k' ≤ k hidden layers that computes the same needs at least

    ½ k' w^(k/k') − 1

So depth can save exponentially many units. For sparse coding, the autoencoder ŷ = Wᵀ max(W y − ε, 0) has nearly no
gradient where the rows of W are the atoms from which the signals y were made.

| paper        | here                                 |
|--------------|--------------------------------------|
| w, k         | `width`, `depth`                     |
| A*, W, ε     | the atoms, `dictionary`, `threshold` |

Source: R. Arora, A. Basu, P. Mianjy and A. Mukherjee, *Understanding Deep Neural Networks with Rectified Linear
Units*, ICLR 2018 (arXiv 1611.01491); A. Rangamani, A. Mukherjee, A. Basu and others, *Sparse Coding and Autoencoders*,
ISIT 2018 (arXiv 1708.03735). The theorems are recalled; the constructions are derived.

Guarantee: the constructions are exact, and `exact_train` finds the global minimum. The gradient at the atoms vanishes
as their dimension grows.

Departures: none known. The networks have NumPy's arrays in float64: call them within `jax.enable_x64(True)` for full
precision. `linear_pieces` and `exact_train` are for your own models and data; the rest teaches.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float
from scipy.linalg import block_diag

from ...core.arrays import trees
from ...core.arrays.inputs import as_float64, as_floats
from ...core.errors import InputError, check_count, check_finite_number, check_nonnegative
from ...parts.dense import DenseNetwork
from .constructions import affine_map, after, composed, relu_layers

__all__ = [
    "Criticality",
    "dictionary_criticality",
    "least_units",
    "max_network",
    "piecewise_linear_network",
    "zigzag_network",
    "zonotope_network",
]


def piecewise_linear_network(
    knots: npt.ArrayLike, values: npt.ArrayLike, left_slope: float = 0.0, right_slope: float = 0.0
) -> DenseNetwork:
    """Build a ReLU network of one input that interpolates `values` linearly between the `knots`.

    Before the first knot it has the slope `left_slope`, and after the last one `right_slope`. Its hidden layer has one
    unit more than there are knots.

    **Raises:** `InputError` for knots that do not increase.
    """
    check_finite_number("left_slope", left_slope)
    check_finite_number("right_slope", right_slope)
    positions = _as_increasing("knots", knots)
    heights = as_float64("values", values, "a number for each knot", ndim=1)
    if heights.shape != positions.shape:
        raise InputError(
            "values", got=trees.describe_array(heights), expected=f"{len(positions)} numbers, one for each knot"
        )
    slopes = np.concatenate([[left_slope], np.diff(heights) / np.diff(positions), [right_slope]])

    # With the knots x₀, x₁, … the units are max(x₀ − x, 0) and each max(x − xᵢ, 0). The first two give the slopes on
    # both sides of x₀, and each later one adds the change of slope at its knot. The output's bias is the value at x₀.
    hidden_weights = np.concatenate([[-1.0], np.ones(len(positions))])[:, None]
    hidden_biases = np.concatenate([[positions[0]], -positions])
    output_weights = np.concatenate([[-slopes[0], slopes[1]], np.diff(slopes[1:])])
    return relu_layers([hidden_weights, output_weights[None]], [hidden_biases, heights[:1]])


def max_network(slopes: npt.ArrayLike, shifts: npt.ArrayLike) -> DenseNetwork:
    """Build the network for the maximum of the affine functions slopesᵢᵀx + shiftsᵢ, by comparing them in pairs."""
    matrix = np.asarray(as_floats("slopes", slopes, "an array with the slopes of one function in each row", ndim=2))
    offsets = np.asarray(as_floats("shifts", shifts, "a number for each row of `slopes`", ndim=1))
    if len(offsets) != len(matrix):
        raise InputError(
            "shifts", got=trees.describe_array(offsets), expected=f"{len(matrix)} numbers, one for each row of `slopes`"
        )

    stages = [affine_map(matrix, offsets)]
    count = len(matrix)
    while count > 1:
        stages.append(_build_pairwise_maxima(count))
        count = math.ceil(count / 2)
    return composed(stages)


def _build_pairwise_maxima(count: int) -> DenseNetwork:
    """Build the layer that maps `count` numbers to the maxima of neighbors, and passes on a last single one."""
    # max(a, b) = relu(a − b) + relu(b) − relu(−b)
    hidden_blocks = [np.array([[1.0, -1.0], [0.0, 1.0], [0.0, -1.0]])] * (count // 2)
    output_blocks = [np.array([[1.0, 1.0, -1.0]])] * (count // 2)
    if count % 2:  # a = relu(a) − relu(−a)
        hidden_blocks.append(np.array([[1.0], [-1.0]]))
        output_blocks.append(np.array([[1.0, -1.0]]))

    weights = [np.asarray(block_diag(*hidden_blocks)), np.asarray(block_diag(*output_blocks))]
    return relu_layers(weights, [np.zeros(len(matrix)) for matrix in weights])


def zigzag_network(width: int = 2, depth: int = 3, breakpoints: npt.ArrayLike | None = None) -> DenseNetwork:
    """Build a zigzag on [0, 1] with width^depth linear pieces, from `depth` hidden layers of `width` units.

    **Arguments:** `breakpoints` — where each zigzag turns, `width` − 1 increasing numbers between 0 and 1; by default
    at equal distances.

    **Raises:** `InputError` for other breakpoints.
    """
    check_count("width", width, 2)
    check_count("depth", depth, 1)
    turns = np.arange(1, width) / width if breakpoints is None else _as_increasing("breakpoints", breakpoints)
    if len(turns) != width - 1 or turns[0] <= 0 or turns[-1] >= 1:
        raise InputError("breakpoints", got=turns, expected=f"{width - 1} numbers between 0 and 1")

    # One layer goes up to 1 and down to 0 in turn. At each knot a unit turns on, and changes the slope.
    knots = np.concatenate([[0.0], turns, [1.0]])
    slopes = np.resize([1.0, -1.0], width) / np.diff(knots)
    zigzag = relu_layers([np.ones((width, 1)), np.diff(slopes, prepend=0)[None]], [-knots[:-1], [0.0]])
    return composed([zigzag] * depth)


def zonotope_network(directions: npt.ArrayLike, width: int = 2, depth: int = 3) -> DenseNetwork:
    """Build the zigzag of Σᵢ |bᵢᵀx|, scaled to [0, 1] for ‖x‖ ≤ 1: a function of a vector with even more pieces.

    **Arguments:** `directions` — bᵢ, one a row; the others as for `zigzag_network`.
    """
    rows = as_floats("directions", directions, "an array with one direction in each row", ndim=2)
    rows = np.asarray(rows, np.float64)
    max_sum = np.sum(np.linalg.norm(rows, axis=1)) or 1.0

    # |t| = max(t, 0) + max(−t, 0)
    units = np.concatenate([rows, -rows]) / max_sum
    absolute_sum = relu_layers([units, np.ones((1, len(units)))], [np.zeros(len(units)), [0.0]])
    return after(zigzag_network(width, depth), absolute_sum)


def least_units(width: int, depth: int, layers: int) -> float:
    """How many hidden units a network with fewer `layers` needs at least to compute `zigzag_network(width, depth)`."""
    check_count("width", width, 2)
    check_count("depth", depth, 1)
    check_count("layers", layers, 1)
    if layers > depth:
        raise InputError("layers", got=layers, expected=f"at most {depth}, the depth of the zigzag")
    return layers * width ** (depth / layers) / 2 - 1


def _as_increasing(name: str, numbers: npt.ArrayLike) -> Float[np.ndarray, " n"]:
    values = as_float64(name, numbers, "increasing numbers", ndim=1)
    if (np.diff(values) <= 0).any():
        raise InputError(name, got=values, expected="increasing numbers")
    return values


# ---- sparse coding ---------------------------------------------------------------------------------


class Criticality(NamedTuple):
    """The mean norm of the gradients for the rows of the dictionary, and the rate of support recovery.

    `gradient` is relative to how often an atom is used; `recovered` is NaN where no codes were given.
    """

    gradient: float
    recovered: float


def dictionary_criticality(
    dictionary: npt.ArrayLike, signals: npt.ArrayLike, threshold: float, codes: npt.ArrayLike | None = None
) -> Criticality:
    """Measure how near the autoencoder ŷ = Wᵀ max(W y − ε, 0) is to a critical point of ½ ‖ŷ − y‖².

    **Arguments:** `dictionary` — W, with an atom in each row; `signals` — a signal y in each row; `threshold` — ε, at
    least 0; `codes` — the true coefficients of each signal, one row for each, if they are known.

    **Raises:** `InputError` for arrays that do not fit.
    """
    check_nonnegative("threshold", threshold)
    W = jnp.asarray(as_floats("dictionary", dictionary, "an array with one atom in each row", ndim=2))
    Y = jnp.asarray(as_floats("signals", signals, "an array with one signal in each row", ndim=2))
    if Y.shape[1] != W.shape[1]:
        raise InputError("signals", got=trees.describe_array(Y), expected=f"{W.shape[1]} columns, as the dictionary")

    def reconstruction_loss(W: Array) -> Array:
        reconstructions = jax.nn.relu(Y @ W.T - threshold) @ W
        return jnp.mean(jnp.sum((reconstructions - Y) ** 2, axis=1)) / 2

    gradient_norms = jnp.linalg.norm(jax.jit(jax.grad(reconstruction_loss))(W), axis=1)

    # The support marks, for each signal, the atoms that the encoder activates.
    support = threshold < Y @ W.T
    if codes is None:
        usage_rate = jnp.mean(support)
        recovery_rate = np.nan
    else:
        true_support = np.asarray(as_floats("codes", codes, "the coefficients of each signal", ndim=2)) != 0
        if true_support.shape != support.shape:
            raise InputError(
                "codes", got=f"shape {true_support.shape}", expected=f"{support.shape}: a row for each signal"
            )
        usage_rate = true_support.mean()

        # A signal counts as recovered only if its whole support is right.
        recovery_rate = float(np.mean((true_support == np.asarray(support)).all(axis=1)))

    # The gradient is relative to how often an atom is used. The floor covers the case that none is.
    relative_gradient = jnp.mean(gradient_norms) / jnp.maximum(usage_rate, 1e-30)
    return Criticality(float(relative_gradient), recovery_rate)
