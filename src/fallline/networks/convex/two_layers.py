"""Networks with one hidden layer of ReLUs and one output, read from a user's model and written back."""

from __future__ import annotations

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jax.typing import DTypeLike
from jaxtyping import Array, Float, PyTree

from ...core.arrays import inputs, trees
from ...core.arrays.inputs import detached
from ...core.errors import InputError, check_choice, check_count
from ...parts._number_types import Scalar
from ...parts.dense import DenseNetwork, as_network
from ...parts.layers import dense_layers, has_biases, with_layers
from ...parts.linear_bounds import linear_bounds
from ..units import take_units, unit_axes
from .admm import size_aware_jit
from .convex_losses import LOSS_NAMES, evaluate_losses

__all__ = [
    "TwoLayerNetwork",
    "check_patterns",
    "evaluate_objective_and_score",
    "read_inputs_and_targets",
    "read_two_layer_network",
    "write_weights_to_model",
]

_EXPECTED_MODEL = "one hidden layer of ReLUs and one output"
_MIN_RELATIVE_VARIANCE = 1e-20  # targets that vary less are equal up to rounding


@dataclasses.dataclass(frozen=True)
class TwoLayerNetwork:
    """f(x) = Σ_j a_j max(u_jᵀx, 0) + c in float64.

    `hidden_weights`: the u_j, whose last entries are the biases if there are any; `output_weights`: the a_j;
    `output_bias`: c; `has_biases`: whether there are biases, and whether there is a c.
    """

    hidden_weights: Float[np.ndarray, "m d"]
    output_weights: Float[np.ndarray, " m"]
    output_bias: float
    has_biases: tuple[bool, bool]

    def make_design_matrix(self, rows: Float[np.ndarray, "n d"]) -> Float[np.ndarray, "n d"]:
        """Return the inputs of the units: the rows, with a column of ones if the units have biases."""
        return np.column_stack([rows, np.ones(len(rows))]) if self.has_biases[0] else rows

    def __call__(self, columns: Float[np.ndarray, "n d"]) -> Float[np.ndarray, " n"]:
        return np.maximum(columns @ self.hidden_weights.T, 0) @ self.output_weights + self.output_bias

    def absorb_standardization(self, center: np.ndarray, scale: np.ndarray) -> TwoLayerNetwork:
        """Return the network x ↦ f((x − center) / scale). One without biases needs a center of 0."""
        has_hidden_biases, _ = self.has_biases
        if not has_hidden_biases:
            return dataclasses.replace(self, hidden_weights=self.hidden_weights / scale)
        weights = self.hidden_weights[:, :-1] / scale
        biases = self.hidden_weights[:, -1] - weights @ center
        return dataclasses.replace(self, hidden_weights=np.column_stack([weights, biases]))

    def to_dense_network(self, dtype: DTypeLike) -> DenseNetwork:
        """Convert the network to a `DenseNetwork` of this dtype."""
        has_hidden_biases, has_offset = self.has_biases
        hidden_weights = self.hidden_weights[:, :-1] if has_hidden_biases else self.hidden_weights
        weights = (jnp.asarray(hidden_weights, dtype), jnp.asarray(self.output_weights[None], dtype))
        hidden_biases = jnp.asarray(self.hidden_weights[:, -1], dtype) if has_hidden_biases else None
        output_bias = jnp.asarray(np.full(1, self.output_bias), dtype) if has_offset else None
        return DenseNetwork(weights, (hidden_biases, output_bias), ("relu", "identity"))


def check_patterns(patterns: str | int) -> None:
    """Reject anything but "auto", "all" and a number."""
    if isinstance(patterns, str):
        check_choice("patterns", patterns, ("auto", "all"))
    else:
        check_count("patterns", patterns, 1)


def read_inputs_and_targets(x: npt.ArrayLike, y: npt.ArrayLike, loss: str) -> tuple[np.ndarray, np.ndarray]:
    """Check the inputs `x` and the targets `y` for the named `loss`, and return them in float64, `y` as a vector.

    For a classification loss, labels 0 and 1 become −1 and 1. JAX must be set to 64 bits.

    **Raises:** `InputError` for arrays that do not fit together, and for targets that the loss does not take.
    """
    check_choice("loss", loss, LOSS_NAMES)
    x = inputs.as_float64("x", x, "real numbers, one example in each row")
    if x.ndim < 2:
        raise InputError("x", got=trees.describe_array(x), expected="an array with one example in each row")
    y = inputs.as_float64("y", y, "a real number for each example")
    if y.size != len(x) or len(y) != len(x):
        raise InputError("y", got=trees.describe_array(y), expected=f"{len(x)} numbers, one for each example")

    if loss != "squares":
        if np.all((y == 0) | (y == 1)):
            y = 2 * y - 1
        if not np.all(np.abs(y) == 1):
            got = f"values from {y.min():g} to {y.max():g}"
            raise InputError("y", got, expected=f"1 and -1 for the loss {loss!r}, or 1 and 0")
    return x, y.ravel()


def read_two_layer_network(
    model: PyTree, example: npt.ArrayLike, biased: tuple[bool, bool] | None = None
) -> tuple[PyTree, TwoLayerNetwork]:
    """Read the weights of a model with one hidden layer of ReLUs and one output, which takes inputs like `example`.

    Return the model as a callable, and its weights in float64 as `TwoLayerNetwork`. `biased` is a pair that says
    whether the hidden layer and the output have biases. By default that is read from the model.

    **Raises:** `InputError` for other networks.
    """
    model = as_network(model)

    example = jnp.asarray(detached(example))
    is_dense_network = isinstance(model, DenseNetwork)
    layers = model if is_dense_network else dense_layers(model, example)
    _check_layers(layers, example.size)

    hidden_weights, output_weights = layers.weights
    hidden_biases, output_bias = layers.biases
    if biased is not None:
        has_hidden_biases, has_offset = biased
    elif is_dense_network:
        has_hidden_biases = hidden_biases is not None
        has_offset = output_bias is not None
    else:
        has_hidden_biases, has_offset = has_biases(model, example)

    # Each row of `units` has the weights of a hidden unit, followed by its bias if it has one.
    units = np.asarray(hidden_weights, np.float64)
    if has_hidden_biases:
        units = np.column_stack([units, np.asarray(hidden_biases, np.float64)])
    outputs = np.asarray(output_weights, np.float64)[0]
    offset = float(np.asarray(output_bias)[0]) if has_offset else 0.0
    return model, TwoLayerNetwork(units, outputs, offset, has_biases=(has_hidden_biases, has_offset))


def _check_layers(layers: DenseNetwork, num_inputs: int) -> None:
    """Require one hidden layer of ReLUs, one output, and the number of inputs that the data have."""
    output_count = layers.weights[-1].shape[0]
    if layers.activations != ("relu", "identity") or output_count != 1:
        hidden = ", ".join(layers.activations[:-1]) or "none"
        raise InputError(
            "model",
            got=f"a network with {output_count} outputs and the hidden layers: {hidden}",
            expected=_EXPECTED_MODEL,
        )
    if layers.weights[0].shape[1] != num_inputs:
        raise InputError(
            "model", got=f"a network for {layers.weights[0].shape[1]} inputs", expected=f"{num_inputs}, as x has"
        )


def write_weights_to_model(model: PyTree | None, example: npt.ArrayLike, network: TwoLayerNetwork) -> PyTree:
    """Return a copy of the user's `model` that has the weights and the number of hidden units of the trained `network`.

    `example` is an input of the model. If `model` is None, the result is a `DenseNetwork` in JAX's default precision.
    """
    if model is None:
        return network.to_dense_network(jax.dtypes.canonicalize_dtype(float))
    if isinstance(model, DenseNetwork):
        return network.to_dense_network(model.weights[0].dtype)

    # First give the model the right shapes. Selecting its units 0, 0, …, 0 yields that many placeholder units.
    example = jnp.asarray(detached(example))
    params, rebuild = inputs.split_parameters(model, name="model")
    axes = unit_axes(model, example)
    indices_all_zero = jnp.zeros(len(network.hidden_weights), int)
    resized_model = rebuild(take_units(params, axes, indices_all_zero))

    # Then overwrite the placeholders with the trained weights.
    placeholder_network = dense_layers(resized_model, example)
    trained_network = network.to_dense_network(placeholder_network.weights[0].dtype)

    # `with_layers` needs a bias array for every layer. Where the trained network has None, use the placeholder's array.
    bias_pairs = zip(placeholder_network.biases, trained_network.biases, strict=True)
    biases = tuple(placeholder if trained is None else trained for placeholder, trained in bias_pairs)
    return with_layers(
        resized_model, example, DenseNetwork(trained_network.weights, biases, trained_network.activations)
    )


@size_aware_jit()
def _bound_predictions(network: DenseNetwork, rows: Array, radius: Scalar) -> tuple[Array, Array]:
    """Bound the output from below and above, for inputs whose entries differ from each row by at most `radius`."""
    low, high = jax.vmap(lambda row: linear_bounds(network, row, radius))(rows)
    return low[:, 0], high[:, 0]


def evaluate_objective_and_score(
    network: TwoLayerNetwork, rows: np.ndarray, y: np.ndarray, penalty: float, loss: str, radius: float = 0
) -> tuple[float, float]:
    """Return the training objective of a network on the inputs `rows`, and a score of its fit to the targets `y`.

    The objective is the sum of the losses plus `penalty`/2 times the squared weights and biases. The score is R² for
    the loss "squares", and otherwise the accuracy. With a `radius`, both numbers are bounds for the worst inputs whose
    entries change by at most `radius`.
    """
    # Each prediction lies in an interval [low, high], which is a single point if the radius is 0.
    if radius:
        bounds = _bound_predictions(network.to_dense_network(jnp.float64), jnp.asarray(rows), radius)
        low, high = map(np.asarray, bounds)
    else:
        low = high = network(network.make_design_matrix(rows))

    # A convex loss is largest at an end of the interval.
    losses_at_low = np.asarray(evaluate_losses(loss, low, y))
    losses_at_high = np.asarray(evaluate_losses(loss, high, y))
    total_loss = np.sum(np.maximum(losses_at_low, losses_at_high))
    squared_weights = np.sum(network.hidden_weights**2) + np.sum(network.output_weights**2) + network.output_bias**2
    objective = float(total_loss + penalty / 2 * squared_weights)

    if loss == "squares":
        squared_error = 2 * total_loss  # Each loss is half a squared error.
        return objective, _explained_variance(squared_error, y)

    # The labels are ±1. An example is correct if both ends of its interval have the sign of its label.
    is_correct = np.minimum(y * low, y * high) > 0
    return objective, float(np.mean(is_correct))


def _explained_variance(squared_error: float, y: np.ndarray) -> float:
    """Compute R² from a sum of squared errors. Constant targets are compared with zero instead of their mean."""
    sum_of_squares = np.sum(y**2)
    reference = np.sum((y - y.mean()) ** 2)
    if not reference > _MIN_RELATIVE_VARIANCE * sum_of_squares:
        reference = sum_of_squares
    if reference == 0:
        return 1.0 if squared_error == 0 else 0.0
    return float(1 - squared_error / reference)
