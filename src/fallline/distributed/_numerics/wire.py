"""Convert payloads to a single buffer of 32-bit words, so that one collective operation sends a whole payload."""

from __future__ import annotations

import math

import jax
import jax.numpy as jnp
from jaxtyping import Array, PyTree, UInt32

__all__ = ["count_words", "from_words", "to_words"]


_WORD_BYTES = 4


def _array_to_words(array: Array) -> Array:
    """Reinterpret one array as words. An array of 8-bit or 16-bit numbers is padded to whole words."""
    array = jnp.ravel(array)
    if array.dtype == jnp.bool_:
        array = array.astype(jnp.uint8)
    if array.dtype.itemsize < _WORD_BYTES:
        numbers_per_word = _WORD_BYTES // array.dtype.itemsize
        array = jnp.pad(array, (0, -array.size % numbers_per_word)).reshape(-1, numbers_per_word)
    return jax.lax.bitcast_convert_type(array, jnp.uint32).reshape(-1)


def count_words(leaf: Array | jax.ShapeDtypeStruct) -> int:
    """Count the words that an array takes."""
    return math.ceil(leaf.size * leaf.dtype.itemsize / _WORD_BYTES)


def to_words(payload: PyTree) -> UInt32[Array, " words"]:
    """Concatenate all arrays of a payload as words."""
    parts = [_array_to_words(leaf) for leaf in jax.tree.leaves(payload)]
    return parts[0] if len(parts) == 1 else jnp.concatenate(parts)


def from_words(words: UInt32[Array, " words"], payload_template: PyTree) -> PyTree:
    """Convert words back to a payload with the shapes and dtypes of `payload_template`, undoing `to_words`.

    The arrays follow one another, each padded to whole 32-bit words. Booleans are stored as bytes.
    """
    templates, structure = jax.tree.flatten(payload_template)
    leaves = []
    offset = 0
    for template in templates:
        leaf_words = words[offset : offset + count_words(template)]
        offset += count_words(template)

        stored_dtype = jnp.uint8 if template.dtype == jnp.bool_ else template.dtype
        itemsize = jnp.dtype(stored_dtype).itemsize
        if itemsize > _WORD_BYTES:  # each number is made of several words
            leaf_words = leaf_words.reshape(-1, itemsize // _WORD_BYTES)

        # Reinterpret the bits, and drop the padding in the last word.
        numbers = jax.lax.bitcast_convert_type(leaf_words, stored_dtype).reshape(-1)[: template.size]
        leaves.append(numbers.reshape(template.shape).astype(template.dtype))
    return jax.tree.unflatten(structure, leaves)
