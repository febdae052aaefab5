"""The gradients of a model's outputs, one for each example, and their Gram matrix (the neural tangent kernel).

The gradient for the weights W of a dense layer z = W a is an outer product d aᵀ, where d is the gradient for z. It is
never formed, because ⟨d aᵀ, d' a'ᵀ⟩ = ⟨d, d'⟩ ⟨a, a'⟩: the layer's part of the Gram matrix is (D Dᵀ) ∘ (A Aᵀ). This
holds for an array that is used once for each example, in a product with a vector. The gradients of all others are
formed: of biases, convolutions, shared weights, and layers that are applied to each token of a sequence.
"""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.core
import jax.extend.core as jex
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree

from ..arrays import trees
from .marks import Operation, follow_marks

__all__ = ["example_gradients", "gradient_gram"]

_MAX_ENTRIES = 2**24  # of the gradients that are in memory at once: 64 MB in float32
_REARRANGEMENTS = frozenset({"transpose", "reshape", "squeeze", "copy", "copy_p"})


class _Gradients(NamedTuple):
    """The gradients of the k outputs of n examples.

    For each dense layer there are the two factors of its weights' gradient: the gradients for the layer's outputs, and
    the layer's inputs. For all other arrays of the model, `other_gradients` has the gradients themselves.
    """

    z_gradients: list[Float[Array, "n k ..."]]
    layer_inputs: list[Float[Array, "n ..."]]
    other_gradients: list[Float[Array, "n k ..."]]


def example_gradients(predict: Callable[[PyTree, PyTree], Array], params: PyTree, inputs: PyTree) -> PyTree:
    """Compute the gradient of each output of each example, stacked on a leading axis of n, or of n · k for k outputs.

    **Arguments:** `predict(params, inputs)` returns an array of shape `(n,)` or `(n, k)`.
    """
    jacobians = jax.vmap(jax.jacrev(functools.partial(_predict_one, predict)), (None, 0))(params, inputs)
    return jax.tree.map(lambda leaf: leaf.reshape(-1, *leaf.shape[2:]), jacobians)


def _predict_one(predict: Callable[[PyTree, PyTree], Array], params: PyTree, example: PyTree) -> Array:
    """Return the flat outputs for one example, by passing it as a batch of one."""
    return jnp.ravel(predict(params, jax.tree.map(lambda leaf: leaf[None], example)))


def gradient_gram(
    predict: Callable[[PyTree, PyTree], Array], params: PyTree, inputs: PyTree
) -> Float[Array, "outputs outputs"]:
    """Compute the inner products between the gradients of all n · k outputs, for n examples with k outputs each.

    Memory is bounded: for a large model the gradients are computed in blocks of examples, several times each.

    **Arguments:** `predict(params, inputs)` returns an array of shape `(n,)` or `(n, k)`, in which each row depends on
    its own example alone.
    """
    n = len(jax.tree.leaves(inputs)[0])
    k = max(1, jax.eval_shape(predict, params, inputs).size // n)
    first_example = jax.tree.map(lambda leaf: leaf[0], inputs)
    gradients_of_example = _make_gradient_function(predict, params, first_example)

    # The gradients of two blocks of examples must fit the memory budget together.
    gradient_shapes = jax.eval_shape(gradients_of_example, first_example)
    entries_per_example = sum(leaf.size for leaf in jax.tree.leaves(gradient_shapes))
    block_size = max(1, min(n, _MAX_ENTRIES // max(1, 2 * entries_per_example)))
    if block_size == n:
        gradients = jax.vmap(gradients_of_example)(inputs)
        return _multiply_gradients(gradients, gradients)
    return _compute_gram_in_blocks(gradients_of_example, inputs, n=n, k=k, block_size=block_size)


def _compute_gram_in_blocks(
    gradients_of_example: Callable[[PyTree], _Gradients], inputs: PyTree, *, n: int, k: int, block_size: int
) -> Float[Array, "outputs outputs"]:
    """Compute the Gram matrix of the gradients tile by tile, with one tile for each pair of blocks of examples.

    `inputs` holds n examples. `gradients_of_example` maps one example to the gradients of its k outputs.
    """
    # Each row of `blocks` has the indices of one block. Copies of the last example pad the last block.
    block_count = math.ceil(n / block_size)
    blocks = jnp.minimum(jnp.arange(block_count * block_size), n - 1).reshape(block_count, block_size)

    def differentiate_block(indices: Array) -> _Gradients:
        examples = jax.tree.map(lambda leaf: jnp.asarray(leaf)[indices], inputs)
        return jax.vmap(gradients_of_example)(examples)

    def compute_block_row(indices: Array) -> Array:
        """Compute the tiles between one block of examples and every block."""
        left = differentiate_block(indices)
        return jax.lax.map(lambda right_indices: _multiply_gradients(left, differentiate_block(right_indices)), blocks)

    # The tiles have the shape (block_count, block_count, block_size · k, block_size · k).
    tiles = jax.lax.map(compute_block_row, blocks)
    padded_gram = jnp.swapaxes(tiles, 1, 2).reshape(block_count * block_size * k, -1)
    return padded_gram[: n * k, : n * k]


def _make_gradient_function(
    predict: Callable[[PyTree, PyTree], Array], params: PyTree, example: PyTree
) -> Callable[[PyTree], _Gradients]:
    """Make a function that maps one example to the gradients of the model's predictions with respect to `params`.

    For a dense layer z = W u, the gradient for W is the outer product of the gradient for z and the input u. Only these
    two factors are computed. To get the gradient for z, the layer is run as z = W u + shift, and differentiated with
    respect to the shift at 0. All other leaves of `params` are differentiated as usual.

    `example` only supplies the shapes for tracing.
    """
    traced_model = jax.make_jaxpr(functools.partial(_predict_one, predict))(params, example)
    leaves = [jnp.asarray(leaf) for leaf in jax.tree.leaves(params)]

    # All dictionaries below are keyed by the index of a leaf. This one maps each W to the shape and dtype of its z.
    z_types = _find_dense_layers(traced_model, leaves, jax.tree.leaves(example))
    weight_indices = list(z_types)

    def predict_with_shifts(
        shifts: dict[int, Array], other_leaves: dict[int, Array], example: PyTree
    ) -> tuple[Array, list[Array]]:
        """Return the model's predictions, and the input u of each dense layer."""
        model_leaves = [other_leaves.get(index, leaf) for index, leaf in enumerate(leaves)]
        predictions, layer_inputs = _run_with_shifts(traced_model, model_leaves + jax.tree.leaves(example), shifts)
        return predictions, [layer_inputs[index] for index in weight_indices]

    def differentiate(example: PyTree) -> _Gradients:
        shifts = {index: jnp.zeros(z_type.shape, z_type.dtype) for index, z_type in z_types.items()}
        other_leaves = {index: leaf for index, leaf in enumerate(leaves) if index not in z_types}
        jacobian = jax.jacrev(predict_with_shifts, argnums=(0, 1), has_aux=True)
        (z_gradients, other_gradients), layer_inputs = jacobian(shifts, other_leaves, example)
        return _Gradients(
            z_gradients=[z_gradients[index] for index in weight_indices],
            layer_inputs=layer_inputs,
            other_gradients=list(other_gradients.values()),
        )

    return differentiate


def _run_with_shifts(
    traced_model: jex.Jaxpr, args: list[Array], shifts: dict[int, Array]
) -> tuple[Array, dict[int, Array]]:
    """Run a traced model on `args`, with each dense layer z = W u replaced by z = W u + shift.

    `shifts` maps the position of each W in `args` to the layer's shift.

    Return the model's outputs, and a dictionary that maps the position of each W to the layer's input u.
    """
    # `follow_marks` runs the model with a tag ("mark") on some arrays. It calls `shift_product` on each operation that
    # has a marked operand. Mark each W with its position in `args`, and leave the other arguments unmarked (None).
    argument_marks = [weight_position if weight_position in shifts else None for weight_position in range(len(args))]
    layer_inputs: dict[int, Array] = {}

    def shift_product(
        operation: Operation, operands: list[Array], operand_marks: list[int | None]
    ) -> tuple[list[Array] | None, int | None]:
        """Return (results, mark of the results). With None as the results, the operation runs as usual."""
        # A transposed or reshaped W keeps its mark.
        if operation.name in _REARRANGEMENTS:
            return None, operand_marks[0]

        # The only other operation on W is the product W u. Its marked operand is W, and its unmarked operand is u.
        (weight_position,) = (mark for mark in operand_marks if mark is not None)
        index_of_u = operand_marks.index(None)
        layer_inputs[weight_position] = operands[index_of_u]
        (product,) = operation.apply(operands)
        return [product + shifts[weight_position]], None

    (outputs,), _ = follow_marks(traced_model, args, argument_marks, shift_product)
    return outputs, layer_inputs


def _find_dense_layers(
    traced_model: jex.Jaxpr, leaves: list[Array], example_leaves: list[Array]
) -> dict[int, jax.core.ShapedArray]:
    """Find the weights of dense layers: the leaves of the model whose only use is one product with a vector.

    `traced_model` is the program for one example, whose inputs are `leaves` and then `example_leaves`. The result maps
    the index of each such leaf to the shape and dtype of its product.
    """
    # `follow_marks` runs the model with a tag ("mark") on some arrays. It calls `count_use` on each operation that has
    # a marked operand. Mark each leaf with its index. For two leaves and one example array, this is [0, 1, None].
    input_marks = [*range(len(leaves)), *[None] * len(example_leaves)]
    use_counts = Counter[int | None]()
    product_types: dict[int, jax.core.ShapedArray] = {}

    def count_use(operation: Operation, operands: list[Array], marks: list[int | None]) -> tuple[None, int | None]:
        """Count a use of each marked operand. Return None, to run the operation as usual, and the results' mark."""
        if operation.name in _REARRANGEMENTS:  # A transposed or reshaped leaf is still the same leaf.
            return None, marks[0]

        use_counts.update(marks)

        # A product has two operands, and at least one is marked. If the other is unmarked, it may be a layer's input.
        if operation.name == "dot_general" and None in marks:
            (leaf_index,) = (mark for mark in marks if mark is not None)
            unmarked_side = marks.index(None)
            if _is_real_vector(operation, operands, side=unmarked_side):
                product_types[leaf_index] = operation.result

        # The result is no leaf any more, so it gets no mark.
        return None, None

    def trace_uses(args: list[Array]) -> None:
        _, output_marks = follow_marks(traced_model, args, input_marks, count_use)
        use_counts.update(output_marks)  # Being returned is a use too.

    # Tracing fills `use_counts` and `product_types` without computing anything.
    jax.eval_shape(trace_uses, [*leaves, *example_leaves])
    return {index: product_type for index, product_type in product_types.items() if use_counts[index] == 1}


def _is_real_vector(product: Operation, operands: list[Array], side: int) -> bool:
    """Tell whether one operand of a `dot_general` is real, and has all its entries on the contracted axes."""
    operand = operands[side]
    contracted_axes = product.params["dimension_numbers"][0][side]
    is_vector = operand.size == math.prod(operand.shape[axis] for axis in contracted_axes)
    return is_vector and jnp.issubdtype(operand.dtype, jnp.floating)


def _multiply_gradients(left: _Gradients, right: _Gradients) -> Float[Array, "outputs outputs"]:
    """Compute the (n·k) × (n·k) inner products between the gradients of two groups of n examples with k outputs each.

    For a dense layer z = W u, the gradient for W is the outer product d uᵀ, where d is the gradient for z. Only d and u
    are stored, since

        ⟨d uᵀ, d' u'ᵀ⟩ = ⟨d, d'⟩ ⟨u, u'⟩.

    The gradients for all other parameters are stored in full.
    """
    # Every gradient has the leading axes (n, k), so any of them gives these sizes.
    all_gradients = [*left.z_gradients, *left.other_gradients]
    n, k = all_gradients[0].shape[:2]

    def multiply_rows(a: Array, b: Array, num_rows: int) -> Array:
        return a.reshape(num_rows, -1) @ b.reshape(num_rows, -1).T

    gram = jnp.zeros((n * k, n * k), trees.real_dtype(left))
    for layer in range(len(left.layer_inputs)):
        d_products = multiply_rows(left.z_gradients[layer], right.z_gradients[layer], n * k)
        u_products = multiply_rows(left.layer_inputs[layer], right.layer_inputs[layer], n)

        # The k outputs of an example share the layer's input u, so each ⟨u, u'⟩ fills a k × k block.
        gram += d_products * jnp.repeat(jnp.repeat(u_products, k, axis=1), k, axis=0)

    for left_gradients, right_gradients in zip(left.other_gradients, right.other_gradients, strict=True):
        gram += multiply_rows(left_gradients, right_gradients, n * k)
    return gram
