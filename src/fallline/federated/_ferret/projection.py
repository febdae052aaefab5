"""Ferret's codec: a model's change as K sums, for JAX arrays and for PyTorch tensors.

    encode:   γ_k = Σ_{j mod K = k} s_j Δ_j          decode:   Δ̃_j = s_j γ_{j mod K}

The signs s_j are independent, and both ends draw them from a seed. The estimate has no bias, and if K divides d its
mean squared error is (d/K − 1) ‖Δ‖². This is a count sketch with fixed buckets. `directions.py` has dense directions.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import Iterator
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PyTree

from ...core.arrays import _arrays as arrays
from ...core.arrays import trees
from ...core.models.tensors import Tensor, as_array, as_tensor, import_torch
from . import directions

_CPU_PIECE_SIZE = 2**18  # entries of a tensor that a CPU signs at a time, so that they stay in its cache
_DEVICE_PIECE_SIZE = 2**24  # the same on an accelerator, where each call has a cost
# The eight signs of each byte as one word, which is looked up faster than eight numbers.
_SIGNS_OF_BYTE = (1 - 2 * (np.arange(256)[:, None] >> np.arange(8) & 1)).astype(np.int8).view(np.int64).ravel()


def _draw_sign_bytes(seed: Array, sign_count: int) -> Tensor:
    """Draw a random bit for each of `sign_count` signs, and return the bits packed into a tensor of bytes."""
    little_endian_words = np.asarray(_draw_bits(seed, sign_count), "<u4")
    return as_tensor(little_endian_words.view(np.uint8))


def _cut_into_matrices(tensors: list[PyTree], buckets: range) -> Iterator[tuple[Tensor, slice]]:
    """Cut tensors into small matrix views, in which all entries of a column belong to the same bucket.

    Number the entries of all tensors consecutively. Entry j belongs to bucket j mod len(buckets). For example, with the
    buckets a, b and c, a tensor of 8 entries is cut into two matrices: [[a, b, c], [a, b, c]] and [[a, b]]. The next
    tensor begins at bucket c.

    Yield each matrix with the slice of the buckets for its columns.
    """
    next_bucket_index = 0
    for tensor in tensors:
        remaining = tensor.reshape(-1)
        max_entries = _CPU_PIECE_SIZE if tensor.is_cpu else _DEVICE_PIECE_SIZE
        while len(remaining):
            rows, columns = _piece_shape(min(len(remaining), max_entries), len(buckets), next_bucket_index)
            entry_count = rows * columns
            first_bucket = buckets[next_bucket_index]
            yield remaining[:entry_count].view(rows, columns), slice(first_bucket, first_bucket + columns)

            remaining = remaining[entry_count:]
            next_bucket_index = (next_bucket_index + entry_count) % len(buckets)


class Sketch(NamedTuple):
    """A change as it travels: the `seed` of its directions, their number for each block, and their coefficients."""

    seed: Array
    budget: Int[Array, " blocks"]
    coefficients: Float[Array, " K"]


@dataclasses.dataclass(frozen=True)
class Projection:
    """`count` directions for blocks of these `sizes`: one block for the whole model, or one for each array."""

    sizes: tuple[int, ...]
    count: int
    is_dense: bool = False

    def split_into_blocks(self, tree: PyTree) -> list[list[PyTree]]:
        """Group the arrays of a model into blocks."""
        leaves = jax.tree.leaves(tree)
        return [leaves] if len(self.sizes) == 1 else [[leaf] for leaf in leaves]

    def block_norms(self, tree: PyTree) -> Float[Array, " blocks"]:
        """Compute the norm of each block."""
        norms = [arrays.norm(block) for block in self.split_into_blocks(tree)]
        return arrays.small_array_namespace(tree).array(norms, arrays.real_dtype(tree))

    def allocate_directions(self, norms: Float[Array, " blocks"]) -> Int[Array, " blocks"]:
        """Divide the `self.count` random directions among the blocks of a model.

        Each block gets one direction. The spare directions are shared in proportion to the blocks' demands,

            demand = √(number of entries) · (norm of the block's change).

        A dense direction covers its whole block. Sparse directions cover disjoint sets of entries, so a block gets at
        most as many of them as it has entries.

        Return the number of directions of each block.
        """
        xp = norms.__array_namespace__()
        if len(self.sizes) == 1:
            return xp.full(1, self.count, xp.int32)
        spare_count = self.count - len(self.sizes)
        block_sizes = xp.array(self.sizes, norms.dtype)

        # A capacity is the most spare directions that a block can take besides its first direction.
        capacities = xp.full_like(block_sizes, spare_count) if self.is_dense else xp.maximum(block_sizes - 1, 0)

        # Scale the largest demand to 1. The added 1e-9 lets unchanged blocks take the directions that no other block
        # can use.
        raw_demands = xp.sqrt(block_sizes) * xp.where(xp.isfinite(norms), norms, 0)
        demands = raw_demands / xp.where(raw_demands.any(), raw_demands.max(), 1) + 1e-9
        shares = _share_by_water_filling(spare_count, demands, capacities)

        # Rounding the cumulative sums, rather than the shares, preserves the total. Their differences are the blocks'
        # spare directions, to which the first direction is added.
        cumulative_counts = xp.floor(xp.cumsum(shares) + 0.5).astype(xp.int32)
        return 1 + xp.diff(xp.minimum(cumulative_counts, spare_count), prepend=xp.int32(0))

    def relative_errors(self, budget: Int[Array, " blocks"]) -> Float[Array, " blocks"]:
        """Compute each block's expected relative squared error, for entries of equal size."""
        xp = budget.__array_namespace__()
        sizes = xp.maximum(xp.array(self.sizes, float), 1)
        if self.is_dense:
            return directions.relative_error(sizes, budget)
        terms = xp.floor(sizes / budget)  # a sum has so many terms, or one more
        return terms * (2 - (terms + 1) * budget / sizes)

    def encode(self, tree: PyTree, seed: Array, budget: Int[Array, " blocks"]) -> PyTree:
        """Compute the coefficients of a change, with `budget` directions for each block."""
        if not arrays.has_tensors(tree):
            return _encode(self, tree, seed, budget)
        if self.is_dense:
            return np.asarray(_encode(self, arrays.to_numpy(tree), seed, budget), arrays.real_dtype(tree))
        sums = as_tensor(np.zeros(self.count, arrays.real_dtype(tree))).to(jax.tree.leaves(tree)[0].device)
        for piece, signs, columns in self._signed_pieces(tree, seed, budget):
            sums[columns] += signs.mul_(piece).sum(0).to(sums)
        return as_array(sums)

    def add_decoded(self, tree: PyTree, sketches: Sketch) -> PyTree:
        """Decode a stack of sketches, and add the decoded changes to the model `tree`.

        A sketch is a compressed change of the model. It has the seed of its random directions, the number of directions
        of each block, and a coefficient for each direction.

        Return the new model. The given model is not modified.
        """
        if not arrays.has_tensors(tree):
            return _add_decoded(self, tree, sketches)
        if self.is_dense:  # Dense directions are decoded in JAX, even for PyTorch tensors.
            return arrays.cast_like(_add_decoded(self, arrays.to_numpy(tree), sketches), tree)

        # With sparse directions, each entry of a tensor changes by one coefficient times a random sign.
        device = jax.tree.leaves(tree)[0].device
        new_model = jax.tree.map(lambda tensor: tensor.clone(memory_format=import_torch().contiguous_format), tree)
        for seed, directions_per_block, coefficients in zip(*sketches, strict=True):
            if not coefficients.any():  # The client of this sketch did not reply.
                continue
            coefficient_tensor = as_tensor(np.asarray(coefficients, arrays.real_dtype(tree))).to(device)

            # Each view is a piece of `new_model`, so `addcmul_` adds signs · coefficients to that model in place.
            for model_view, signs, coefficient_slice in self._signed_pieces(new_model, seed, directions_per_block):
                model_view.addcmul_(signs, coefficient_tensor[coefficient_slice].to(model_view))
        return new_model

    def add_noise(self, tree: PyTree, norms: Float[Array, " blocks"], seed: Array) -> PyTree:
        """Add random signs to a model, scaled so that they have these norms in its blocks."""
        xp = norms.__array_namespace__()
        entries = norms / xp.sqrt(xp.maximum(xp.array(self.sizes, norms.dtype), 1))
        sketch = Sketch(seed[None], xp.ones((1, len(norms)), xp.int32), entries[None])
        return Projection(self.sizes, len(norms)).add_decoded(tree, sketch)

    def _signed_pieces(self, tree: PyTree, seed: Array, budget: Array) -> Iterator[tuple[Tensor, Tensor, slice]]:
        """Cut a model's tensors into small matrices, so that a count sketch can be computed by column sums.

        The model is divided into blocks of tensors, and `budget` has the number of buckets of each block. The sketch
        multiplies each entry by a random sign from the `seed`, and adds it to one bucket of its block.

        Yield triples: a matrix that is a view of a tensor, its signs, and the slice of the buckets for its columns.
        """
        sign_bytes = _draw_sign_bytes(seed, sum(self.sizes))
        entries_done = 0
        for block, block_buckets in zip(self.split_into_blocks(tree), self._assign_buckets(budget), strict=True):
            for matrix, buckets in _cut_into_matrices(block, block_buckets):
                sign_table = as_tensor(_SIGNS_OF_BYTE).to(matrix.device)
                signs = _read_signs(sign_bytes, sign_table, offset=entries_done, length=matrix.numel())
                yield matrix, signs.to(matrix.dtype).view(matrix.shape), buckets
                entries_done += matrix.numel()

    def _assign_buckets(self, budget: Array) -> Iterator[range]:
        """Yield consecutive ranges of the sketch's `self.count` buckets, whose lengths are the entries of `budget`.

        The budget may come from another machine and be invalid. So each range is clipped to the existing buckets, and
        has at least one bucket.
        """
        last_bucket = self.count - 1
        start = 0
        for requested_length in budget.tolist():
            available_length = self.count - start
            length = max(1, min(requested_length, available_length))
            yield range(start, start + length)
            start = min(start + length, last_bucket)


def _piece_shape(max_length: int, width: int, column: int) -> tuple[int, int]:
    """Choose the next piece of a matrix of this width, from `column` on: whole rows if possible, else part of one."""
    if column == 0 and max_length >= width:
        return max_length // width, width
    return 1, min(max_length, width - column)


def _read_signs(sign_bytes: Tensor, sign_table: Tensor, offset: int, length: int) -> Tensor:
    """Expand `length` bits from the bit `offset` on to signs ±1, on the device of the table."""
    needed_bytes = sign_bytes[offset // 8 : (offset + length + 7) // 8].to(sign_table.device).int()
    signs = sign_table.index_select(0, needed_bytes).view(import_torch().int8)
    return signs[offset % 8 :][:length]


@functools.partial(jax.jit, static_argnums=1)
def _draw_bits(seed: Array, size: int) -> Array:
    """Draw a random bit for each of so many signs, in words of 32."""
    return jax.random.bits(jax.random.wrap_key_data(seed), (-(-size // 32),), jnp.uint32)


def _apply_signs(vector: Array, seed: Array) -> Array:
    """Multiply each entry of a vector by the random sign that the seed gives it."""
    words = jax.lax.optimization_barrier(_draw_bits(seed, len(vector)))  # or each word is drawn 32 times
    bits = (words[:, None] >> jnp.arange(32, dtype=jnp.uint32)) & 1
    return jnp.where(bits.ravel()[: len(vector)] > 0, -vector, vector)


def _assign_coordinates_to_sums(projection: Projection, budget: Array) -> Int[Array, " d"]:
    """Return the index of the sum to which each coordinate belongs."""
    first_sums = jnp.cumsum(budget) - budget
    by_block = [first_sums[block] + jnp.arange(size) % budget[block] for block, size in enumerate(projection.sizes)]
    return jnp.concatenate(by_block)


@functools.partial(jax.jit, static_argnums=0)
def _encode(projection: Projection, tree: PyTree, seed: Array, coefficients_per_block: Array) -> Array:
    """Compress the model change `tree` to `projection.count` coefficients, in JAX.

    There are two kinds of compression:
    - Dense: each coefficient is a scaled inner product of one block of the change with a random vector.
    - Sparse: each entry of the change gets a random sign, and is added to one of the coefficients.

    `seed` is the raw data of a random key.
    """
    coefficient_count = projection.count
    flat_change = trees.flatten(tree)
    if projection.is_dense:
        block_boundaries = list(itertools.accumulate(projection.sizes[:-1]))
        blocks = jnp.split(flat_change, block_boundaries)
        return directions.encode(blocks, coefficient_count, coefficients_per_block, jax.random.wrap_key_data(seed))

    signed_entries = _apply_signs(flat_change, seed)
    block_count = len(coefficients_per_block)
    if block_count > 1:
        return jax.ops.segment_sum(
            signed_entries, _assign_coordinates_to_sums(projection, coefficients_per_block), coefficient_count
        )

    # With one block, entry j goes to coefficient j mod coefficient_count. So the coefficients are the column sums of a
    # matrix, which XLA computes faster as a product with ones.
    rows = jnp.pad(signed_entries, (0, -len(signed_entries) % coefficient_count)).reshape(-1, coefficient_count)
    return jnp.matmul(jnp.ones(len(rows), rows.dtype), rows, precision="highest")


def _share_by_water_filling(
    total: int, demands: Float[Array, " blocks"], capacities: Float[Array, " blocks"]
) -> Float[Array, " blocks"]:
    """Divide a total in proportion to the positive `demands`, without exceeding the `capacities`.

    Each share is min(level · demand, capacity), with the level at which the shares add up to the total.
    """
    xp = demands.__array_namespace__()

    # Sort the shares by the level at which they reach their capacity.
    order = xp.argsort(capacities / demands)

    # Entry k assumes that the first k shares are full, and the others divide the rest. The highest level is correct.
    remaining_total = total - (xp.cumsum(capacities[order]) - capacities[order])
    remaining_demand = xp.cumsum(demands[order][::-1])[::-1]
    level = xp.max(remaining_total / remaining_demand)
    return xp.minimum(level * demands, capacities)


@functools.partial(jax.jit, static_argnums=0)
def _add_decoded(projection: Projection, tree: PyTree, sketches: Sketch) -> PyTree:
    """Decompress a stack of model changes in JAX, and return the model `tree` plus all these changes.

    A sketch is one compressed change. It has a random seed and coefficients, which are divided among the blocks of the
    model's parameters. There are two kinds of compression:
    - Dense: each block of the change is a linear combination of random vectors, with these coefficients.
    - Sparse: each entry of the change is assigned to one coefficient, and equals that coefficient times a random sign.
    """

    def add_sketch(flat_model: Array, sketch: Sketch) -> tuple[Array, None]:
        seed, coefficients_per_block, coefficients = sketch
        if projection.is_dense:
            blocks = directions.decode(
                coefficients, projection.sizes, coefficients_per_block, jax.random.wrap_key_data(seed)
            )
            change = jnp.concatenate(blocks)
        elif len(coefficients_per_block) > 1:
            change = _apply_signs(coefficients[_assign_coordinates_to_sums(projection, coefficients_per_block)], seed)
        else:  # with a single block the coefficients simply repeat
            change = _apply_signs(jnp.resize(coefficients, flat_model.shape), seed)
        return flat_model + change.astype(flat_model.dtype), None

    flat_model, _ = jax.lax.scan(add_sketch, trees.flatten(tree), sketches)
    return trees.unflatten(flat_model, tree)
