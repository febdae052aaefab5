"""Whether the factor of a sparse symmetric matrix would be nearly dense, estimated from a few products.

Elimination joins the vertices of a separator of the matrix's graph into a dense block, so a graph without small
separators has much fill in any ordering (Lipton, Rose and Tarjan 1979). The levels of a breadth-first search are
separators, and one product finds the next level. They soon grow wide in a random graph or a mesh of three dimensions,
but not in a chain or a plane mesh. Behind a hub, or the root of a tree, they are wide too although nothing fills in.
So a second search must find wide levels without the vertices of the first.
"""

from collections.abc import Callable

import numpy as np

from .sparsity import MAX_SPARSE_DENSITY

__all__ = ["MAX_DENSE_FACTOR_ROWS", "MIN_ROWS_FOR_FILL_TEST", "has_large_fill", "prefers_products"]

MIN_ROWS_FOR_FILL_TEST = 1000  # rows below which even a full sparse factor takes a fraction of a second
MAX_DENSE_FACTOR_ROWS = 8000  # rows of a full factor by LAPACK, which is some 20 times as fast as a sparse code: 0.5 GB

_MIN_WIDE_LEVEL_SIZE = 500  # of a wide level; the blocks of several such separators take a second to eliminate
_MIN_WIDE_LEVELS = 3  # in a row; between many users and few items only every other level is wide
_MAX_LEVELS = 16  # level k has 4k² vertices in a cubic mesh, and at most 32k in a plane one with a 5 × 5 stencil
_MAX_QUICK_CG_STEPS = 100  # in which conjugate gradients gain six digits up to a condition number of about 200
_MAX_SEARCH_STARTS = 3  # of a search that ends at once, in a small component


def has_large_fill(product: Callable[[np.ndarray], np.ndarray], n: int) -> bool:
    """Estimate whether the factor of a sparse symmetric matrix of `n` rows would be nearly dense.

    The test runs breadth-first searches in the graph of the matrix. The matrix's `product` with a vector that is
    nonzero on one level shows the next level. Wide levels are large separators, which cause fill.

    Return True if two searches both reach several wide levels in a row. A small or a dense matrix gives False.
    """
    if n < MIN_ROWS_FOR_FILL_TEST:
        return False
    random = np.random.default_rng(0)
    width = min(_MIN_WIDE_LEVEL_SIZE, n // 10)  # so that enough vertices are left for the second search
    is_unvisited = np.ones(n, bool)

    def finds_wide_levels(remaining_starts: int) -> bool:
        """Search from a random unvisited vertex, mark the levels as visited, and return whether they grow wide."""
        level = random.choice(np.flatnonzero(is_unvisited), 1)
        num_wide_levels = 0
        for depth in range(_MAX_LEVELS):
            is_unvisited[level] = False
            v = np.zeros(n)
            v[level] = random.uniform(1, 2, len(level))  # so that no entries cancel
            neighbors = np.flatnonzero((product(v) != 0) & is_unvisited)

            if not len(neighbors):  # a tiny component says nothing, so try another start
                may_restart = depth < _MIN_WIDE_LEVELS and remaining_starts > 1 and bool(is_unvisited.any())
                return may_restart and finds_wide_levels(remaining_starts - 1)
            if depth == 0 and len(neighbors) > MAX_SPARSE_DENSITY * n:  # a dense row
                return False

            num_wide_levels = num_wide_levels + 1 if len(neighbors) >= width else 0
            if num_wide_levels == _MIN_WIDE_LEVELS:
                return True
            level = random.permutation(neighbors)[:width]  # a sample of the level suffices
        return False

    # Levels are also wide behind a single hub, so a second search must succeed without the vertices of the first.
    return finds_wide_levels(_MAX_SEARCH_STARTS) and finds_wide_levels(_MAX_SEARCH_STARTS)


def prefers_products(product: Callable[[np.ndarray], np.ndarray], n: int) -> bool:
    """Whether the fill is large, and either a dense factor is too, or conjugate gradients converge quickly."""
    if not has_large_fill(product, n):
        return False
    if n > MAX_DENSE_FACTOR_ROWS:
        return True
    from scipy.sparse.linalg import LinearOperator, cg

    right_side = product(np.random.default_rng(0).standard_normal(n))  # in the range of a singular matrix too
    with np.errstate(all="ignore"):
        return cg(LinearOperator((n, n), product), right_side, rtol=1e-6, maxiter=_MAX_QUICK_CG_STEPS)[1] == 0
