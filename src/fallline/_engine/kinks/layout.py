"""`KinkLayout`: the gaps or slopes of all kinks of a problem as one flat vector."""

from collections.abc import Callable, Sequence

import numpy as np

from ...core.tracing._slope_sets import Block, SubgradientSet
from ..problem.matrices import Matrix, as_csr

__all__ = ["KinkLayout"]


class KinkLayout:
    """Blocks whose entries follow each other in flat vectors. `kink_of_entry` numbers the kink of each entry."""

    def __init__(self, blocks: Sequence[Block]):
        self.blocks = tuple(blocks)
        sizes = [block.num_kinks * block.gap_length for block in blocks]
        self.size = sum(sizes)
        self._block_ends = np.cumsum(sizes)[:-1]
        lengths = np.repeat([block.gap_length for block in blocks], [block.num_kinks for block in blocks])
        self.kink_of_entry = np.repeat(np.arange(len(lengths)), lengths)

    def map_blocks(
        self, function: Callable[[SubgradientSet, np.ndarray], np.ndarray | float], flat: np.ndarray
    ) -> np.ndarray:
        """Apply `function(slope_set, rows)` to each block, whose rows are its kinks, and flatten the results.

        A result is broadcast to the shape of its block.
        """
        results = []
        for block, part in zip(self.blocks, np.split(flat, self._block_ends), strict=True):
            rows = part.reshape(block.num_kinks, block.gap_length)
            results.append(np.broadcast_to(function(block.slopes, rows), rows.shape).ravel())
        return np.concatenate(results)

    def select(self, mask: np.ndarray) -> KinkLayout:
        """Return the layout of the kinks whose entries a mask selects."""
        pairs = zip(self.blocks, np.split(mask, self._block_ends), strict=True)
        blocks = [Block(b.slopes, int(part.sum()) // b.gap_length, b.gap_length) for b, part in pairs if part.any()]
        return KinkLayout(blocks)

    def max_per_kink(self, flat: np.ndarray) -> np.ndarray:
        """Replace each entry by the largest entry of its kink."""
        return self.map_blocks(lambda _, rows: rows.max(axis=1, keepdims=True), flat)

    def has_slope_set(self, slopes: SubgradientSet) -> np.ndarray:
        """Mask of the entries with this set."""
        return self.map_blocks(lambda slope_set, _: slope_set is slopes, np.zeros(self.size))

    def held_kink_equations(self, is_held: np.ndarray) -> Matrix:
        """The sparse matrix T for which T z = 0 keeps the held entries on their kinks: 0, or equal in a simplex."""
        from scipy import sparse

        identity = as_csr(sparse.eye_array(self.size))
        in_simplex = self.has_slope_set(SubgradientSet.SIMPLEX)
        tied = np.flatnonzero(is_held & in_simplex)
        is_pair = self.kink_of_entry[tied[1:]] == self.kink_of_entry[tied[:-1]]
        differences = identity[tied[1:][is_pair]] - identity[tied[:-1][is_pair]]
        return sparse.vstack([identity[np.flatnonzero(is_held & ~in_simplex)], differences], format="csr")
