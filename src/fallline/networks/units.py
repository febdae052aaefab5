"""The hidden units of a network: which entries of its arrays belong to one, and how to copy or remove it.

`axes` says for each array along which axis its hidden units lie, or -1 where it has none, as a pytree of the form of
the parameters: 0 for the rows and the biases of `W x + b`, `Outgoing(1)` for the columns of the next layer. The moments
of an optimizer have the same form, so that units move with all that belongs to them.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float, Int, PyTree

from ..core.arrays import inputs
from ..core.errors import InputError, check_count
from ..parts.dense import DenseNetwork, dense_network
from ..parts.layers import dense_layers

__all__ = ["Outgoing", "axes_like", "check_axes", "count_units", "take_units", "unit_axes", "unit_potentials"]

_NO_UNIT_AXIS = -1  # stands for the axis of an array that has no hidden units


class Outgoing(int):
    """The axis of the units in the weights by which the next layer reads them.

    **Raises:** `InputError` for anything but an integer of at least 0.
    """

    def __new__(cls, axis: int) -> Outgoing:
        check_count("axis", axis, 0)
        return super().__new__(cls, axis)

    def __repr__(self) -> str:
        return f"Outgoing({int(self)})"


def unit_axes(model: PyTree, x: npt.ArrayLike, layer: int = 0) -> PyTree:
    """For each array of a model, find the axis along which the units of a hidden layer lie, or -1 if there is none.

    For example, a weight matrix of shape (hidden, inputs) has the axis 0. The next layer's matrix, of shape
    (outputs, hidden), gets `Outgoing(1)`. That is the integer 1, marked to say that these weights read the units.

    **Arguments:**
    - `model`: an Equinox or Flax NNX model, or a list of `(weights, bias)`.
    - `x`: an example input of the model.
    - `layer`: the index of the hidden layer, counted from 0.

    **Raises:** `InputError` for a model without such layers.
    """
    check_count("layer", layer, 0)
    example = inputs.as_floats("x", x, "an input of the model, all real numbers")

    # This call only validates: it raises an error for a list of anything but layers.
    _as_callable(model)
    params, rebuild = inputs.split_parameters(model, name="model")

    # Read the model as plain weight matrices and biases. This reading only copies and rearranges parameters. So its
    # transpose, `pullback`, maps a 1 at some weight to a 1 at the place where the model stores that weight.
    layers, pullback = jax.vjp(lambda params: dense_layers(_as_callable(rebuild(params)), example), params)
    hidden_count = len(layers.weights) - 1
    if layer >= hidden_count:
        raise InputError("layer", got=layer, expected=f"the number of one of the {hidden_count} hidden layers")

    def find_entries(markers: DenseNetwork) -> list[np.ndarray]:
        """Given layers of zeros and ones, return for each of the model's arrays a mask of the entries marked by 1."""
        return [np.asarray(leaf) != 0 for leaf in jax.tree.leaves(pullback(markers))]

    possible_axes_by_array = _list_axis_choices(layers, layer, find_entries)
    axis_combinations = [
        jax.tree.unflatten(jax.tree.structure(params), axes) for axes in itertools.product(*possible_axes_by_array)
    ]
    if len(axis_combinations) == 1:
        return axis_combinations[0]

    # A layer with a single unit can have several combinations, as for a 1 × 1 matrix. Try each by selecting unit 0
    # twice. Only the correct axes give a valid network in which this layer has two units.
    expected_widths = [2 if index == layer else len(weights) for index, weights in enumerate(layers.weights)]
    indices_0_0 = jnp.zeros(2, int)
    for axes in axis_combinations:
        with contextlib.suppress(InputError):
            widened_model = _as_callable(rebuild(take_units(params, axes, indices_0_0)))
            widened_layers = eqx.filter_eval_shape(dense_layers, widened_model, example)
            if [len(weights) for weights in widened_layers.weights] == expected_widths:
                return axes

    # No combination has worked, so the model's width cannot be changed by resizing its arrays.
    raise InputError(
        "model", got="a layer with one unit that cannot have more", expected="layers that are as wide as their arrays"
    )


def _as_callable(model: PyTree) -> PyTree:
    return dense_network(model) if isinstance(model, list | tuple) else model


def _list_axis_choices(
    network: DenseNetwork, layer_index: int, locate_in_model: Callable[[DenseNetwork], list[np.ndarray]]
) -> list[list[int]]:
    """For each array of a model, list the axes along which the units of one hidden layer may lie.

    **Arguments:**
    - `network`: the model as plain weight matrices and biases.
    - `layer_index`: the index of the hidden layer.
    - `locate_in_model`: translates a mask over the weights of `network` into a mask for each of the model's arrays.

    An axis of the next layer's weights is returned as `Outgoing(axis)`, an int that carries this label. An array
    without an axis of units gets the list [-1].
    """
    width = len(network.weights[layer_index])

    first_unit_masks = locate_in_model(_mark_unit_weights(network, layer_index, 0))
    last_unit_masks = locate_in_model(_mark_unit_weights(network, layer_index, width - 1))
    outgoing_masks = locate_in_model(_mark_unit_weights(network, layer_index, 0, only_outgoing=True))

    possible_axes_by_array = []
    for first_mask, last_mask, outgoing_mask in zip(first_unit_masks, last_unit_masks, outgoing_masks, strict=True):
        # An axis runs over the units if the first unit fills its first slice, and the last unit fills its last slice.
        axes = [axis for axis in range(first_mask.ndim) if _is_unit_axis(axis, first_mask, last_mask, width)]

        # In a convolution's kernel, which has more than two axes, the units share their weights. So no axis fits.
        is_shared_kernel = first_mask.ndim > 2 and first_mask.any() and not axes
        if is_shared_kernel:
            raise InputError(
                "model", got=f"hidden units that share a kernel of shape {first_mask.shape}", expected="dense layers"
            )
        if outgoing_mask.any():
            axes = [Outgoing(axis) for axis in axes]
        possible_axes_by_array.append(axes or [_NO_UNIT_AXIS])
    return possible_axes_by_array


def _mark_unit_weights(layers: DenseNetwork, layer: int, unit: int, *, only_outgoing: bool = False) -> DenseNetwork:
    """Return layers of zeros, with ones for the outgoing weights of one unit, and by default for its incoming ones."""
    weights = list(jax.tree.map(jnp.zeros_like, layers.weights))
    biases = list(jax.tree.map(jnp.zeros_like, layers.biases))
    weights[layer + 1] = weights[layer + 1].at[:, unit].set(1)
    if not only_outgoing:
        weights[layer] = weights[layer].at[unit].set(1)
        biases[layer] = biases[layer].at[unit].set(1)
    return DenseNetwork(tuple(weights), tuple(biases), layers.activations)


def _is_unit_axis(axis: int, first_mask: np.ndarray, last_mask: np.ndarray, width: int) -> bool:
    """Return whether the first unit's entries are exactly the first slice along an axis, and the last's the last."""
    first = np.moveaxis(first_mask, axis, 0)
    last = np.moveaxis(last_mask, axis, 0)
    if len(first) != width:
        return False
    return bool(first[0].all() and not first[1:].any() and last[-1].all() and not last[:-1].any())


def check_axes(axes: PyTree) -> None:
    """Refuse anything but a pytree whose leaves are axes or -1."""

    def is_axis(leaf: object) -> bool:
        return isinstance(leaf, int) and not isinstance(leaf, bool) and leaf >= -1

    leaves = jax.tree.leaves(axes)
    if not leaves or not all(map(is_axis, leaves)):
        raise InputError(
            "units", got=repr(axes), expected="a whole number for each array: an axis, or -1; see unit_axes"
        )


def axes_like(tree: PyTree, axes: PyTree) -> PyTree:
    """Give the axes the structure of `tree`, since Flax's optimizers see the parameters without their `Param`s.

    **Raises:** `InputError` where the arrays have other names.
    """
    axis_names = _leaf_names(axes)
    array_names = _leaf_names(tree)
    if axis_names != array_names:
        expected = f"an axis, or -1, for each of {', '.join(array_names)}"
        raise InputError("units", got=f"axes for {', '.join(axis_names)}", expected=expected)
    return jax.tree.unflatten(jax.tree.structure(tree), jax.tree.leaves(axes))


def _leaf_names(tree: PyTree) -> list[str]:
    return [jax.tree_util.keystr(path).removesuffix(".value") for path, _ in jax.tree.leaves_with_path(tree)]


def count_units(tree: PyTree, axes: PyTree) -> int:
    """Return the number of units, the common length of the arrays along their axes.

    **Raises:** `InputError` where they differ, or where no array has any.
    """
    lengths = set()
    for array, axis in _pair_with_axes(tree, axes):
        if axis >= 0:
            lengths.add(np.shape(array)[axis] if axis < np.ndim(array) else 0)
    if len(lengths) != 1 or 0 in lengths:
        raise InputError("units", got=f"axes of {sorted(lengths)} units", expected="axes of one common length")
    return lengths.pop()


def take_units(tree: PyTree, axes: PyTree, index: Int[Array, " n"]) -> PyTree:
    """Select the units `index` in all arrays. A repeated index copies its unit."""
    leaves = [array if axis < 0 else jnp.take(array, index, axis) for array, axis in _pair_with_axes(tree, axes)]
    return jax.tree.unflatten(jax.tree.structure(tree), leaves)


def unit_potentials(params: PyTree, gradient: PyTree, axes: PyTree) -> Float[Array, " n"]:
    """Compute the potential V of each of the n units: the derivative of the loss as the unit's contribution grows.

    For a unit c φ(x) it is n c ∂loss/∂c. Where it is positive, the loss falls without the unit, to first order; with
    f(x) = (1/n) Σ c φ(x) and the loss ½ E(f − y)² it is E[(f − y) c φ], the potential of mean-field theory.
    """
    gradient_leaves = [leaf for leaf, _ in _pair_with_axes(gradient, axes)]
    n = count_units(params, axes)
    derivatives = jnp.zeros(())
    for (weights, axis), weight_gradient in zip(_pair_with_axes(params, axes), gradient_leaves, strict=True):
        if isinstance(axis, Outgoing):
            products_by_unit = jnp.moveaxis(weights * weight_gradient, axis, 0).reshape(n, -1)
            derivatives = derivatives + jnp.sum(products_by_unit, axis=1)
    return n * derivatives


def _pair_with_axes(tree: PyTree, axes: PyTree) -> list[tuple[Array, int]]:
    """List each array with its axis. The two pytrees must have the same structure."""
    tree_structure = jax.tree.structure(tree)
    axes_structure = jax.tree.structure(axes)
    if tree_structure != axes_structure:
        raise InputError("units", got=str(axes_structure), expected=f"an axis, or -1, for each array: {tree_structure}")
    return list(zip(jax.tree.leaves(tree), jax.tree.leaves(axes), strict=True))
