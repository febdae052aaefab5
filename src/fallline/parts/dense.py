"""A network as a list of dense layers."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Generator, Sequence

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats, check_finite, is_nnx_module, split_parameters
from ..core.errors import InputError
from ..core.models import is_torch_module
from ..core.models import split as split_model
from ..core.models.torch_translation import TranslatedModule

__all__ = ["ACTIVATIONS", "DenseNetwork", "affine", "as_network", "dense_network", "model_named"]

ACTIVATIONS: dict[str, Callable[[Array], Array]] = {
    "identity": lambda z: z,
    "relu": jax.nn.relu,
    "sigmoid": jax.nn.sigmoid,
    "tanh": jnp.tanh,
}
"""Activations that are nondecreasing."""

_ACTIVATION_NAMES: list[tuple[object, str]] = [
    (jax.nn.relu, "relu"),
    (jax.nn.sigmoid, "sigmoid"),
    (jax.lax.logistic, "sigmoid"),
    (jnp.tanh, "tanh"),
    (jax.lax.tanh, "tanh"),
    (jax.nn.identity, "identity"),
    # Equinox has its own function for a final activation that is not given.
    (inspect.signature(eqx.nn.MLP.__init__).parameters["final_activation"].default, "identity"),
]


class DenseNetwork(eqx.Module):
    """The network s_d(A_d s_{d−1}(⋯ s_1(A_1 x + b_1) ⋯) + b_d), with `weights` A, `biases` b and `activations` s."""

    weights: tuple[Float[Array, "out in"], ...]
    biases: tuple[Float[Array, " out"] | None, ...]
    activations: tuple[str, ...] = eqx.field(static=True)

    def __call__(self, x: Float[Array, "*rows d"]) -> Float[Array, "*rows out"]:
        """Compute the outputs for each row of x."""
        for weights, bias, name in zip(self.weights, self.biases, self.activations, strict=True):
            x = ACTIVATIONS[name](affine(x, weights, bias))
        return x


def affine(x: Array, weights: Array, bias: Array | None) -> Array:
    """Compute A x + b for each row, in full precision on a GPU too: bounds would be wrong without it."""
    product = jnp.matmul(x, weights.T, precision="highest")
    return product if bias is None else product + bias


def dense_network(layers: Sequence[tuple[object, ...]]) -> DenseNetwork:
    """Make a network from layers `(weights, bias, activation)`, beginning at the input.

    **Arguments:** for each layer weights of shape (out, in), a bias of shape (out,) or None, and the activation:
    "identity", "relu", "tanh", "sigmoid", or JAX's function of that name. Without it there are ReLUs between layers.

    **Raises:** `InputError` for shapes that do not match, and for other activations.
    """
    expected = "a list of at least one layer (weights, bias, activation)"
    if not isinstance(layers, list | tuple):
        raise InputError("layers", got=trees.describe_array(layers), expected=expected)
    if not layers:
        raise InputError("layers", got="none", expected=expected)

    all_weights: list[Array] = []
    biases: list[Array | None] = []
    activations: list[str] = []
    for index, layer in enumerate(layers):
        argument = f"layers[{index}]"
        if not isinstance(layer, tuple | list) or len(layer) not in (2, 3):
            raise InputError(argument, got=type(layer).__name__, expected="a tuple (weights, bias, activation)")

        default_activation = "identity" if index == len(layers) - 1 else "relu"
        activation = layer[2] if len(layer) == 3 else default_activation

        # The number of a layer's inputs must be that of the rows of the weights before it.
        inputs = len(all_weights[-1]) if all_weights else None
        weights = _as_weights(f"{argument}: weights", layer[0], inputs)
        all_weights.append(weights)
        biases.append(_as_bias(f"{argument}: bias", layer[1], outputs=len(weights)))
        activations.append(_name_activation(f"{argument}: activation", activation))
    return DenseNetwork(tuple(all_weights), tuple(biases), tuple(activations))


def _as_weights(argument: str, value: object, inputs: int | None) -> Array:
    """Convert a layer's weights to a real matrix, which must have `inputs` columns unless that is None."""
    weights = as_floats(argument, value, "a real floating array of 2 axes", ndim=2)
    if inputs is not None and np.shape(weights)[1] != inputs:
        raise InputError(argument, got=trees.describe_array(weights), expected=f"{inputs} columns, as the layer before")
    return jnp.asarray(weights)


def _as_bias(argument: str, value: object, outputs: int) -> Array | None:
    """Convert a layer's bias, unless it is None, to a real vector with `outputs` entries."""
    if value is None:
        return None
    bias = as_floats(argument, value, "a real floating array of 1 axis", ndim=1)
    if np.shape(bias) != (outputs,):
        raise InputError(argument, got=trees.describe_array(bias), expected=f"shape ({outputs},), or None")
    return jnp.asarray(bias)


def _name_activation(argument: str, activation: object) -> str:
    """Return the name of an activation that is given by name or as JAX's function. Raise `InputError` for others."""
    expected = f"a nondecreasing one: {', '.join(ACTIVATIONS)}, or JAX's function of that name"
    if isinstance(activation, str):
        if activation not in ACTIVATIONS:
            raise InputError(argument, got=repr(activation), expected=expected)
        return activation

    for function, name in _ACTIVATION_NAMES:
        if function is activation:
            return name
    raise InputError(argument, got=getattr(activation, "__name__", repr(activation)), expected=expected)


def as_network(model: PyTree) -> PyTree:
    """Check a model, and return it as something that JAX can call.

    A list of `(weights, bias)` becomes a network with ReLUs between the layers, and a PyTorch module is translated.

    **Raises:** `InputError` for what cannot be called, for weights that are not finite, for a Flax model in training
    mode, and as `dense_network`.
    """
    if isinstance(model, list | tuple):
        return dense_network(model)
    if is_torch_module(model):
        split_model(model)  # refuses weights that are not finite
        return TranslatedModule(model)
    if not callable(model):
        raise InputError(
            "model",
            got=trees.describe_array(model),
            expected="a model that can be called, or a list of (weights, bias)",
        )
    check_finite("model", model)
    if is_nnx_module(model):
        split_parameters(model, name="model")  # refuses one in training mode
    return model


@contextlib.contextmanager
def model_named(argument: str) -> Generator[None]:
    """Within this block, make errors about `model`, or about its list of `layers`, name `argument` instead."""
    try:
        yield
    except InputError as error:
        for old_name in ("model", "layers"):
            if error.argument.startswith(old_name):
                error.args = (argument + str(error).removeprefix(old_name),)
                error.argument = argument + error.argument.removeprefix(old_name)
        raise
