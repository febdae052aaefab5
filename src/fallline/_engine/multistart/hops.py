"""The moves of basin hopping, which need no components. Each of the four kinds is the best one for some models.

Source: Wales and Doye, "Global optimization by basin-hopping and the lowest energy structures of Lennard-Jones clusters
containing up to 110 atoms", Journal of Physical Chemistry A 101 (1997).
"""

from collections.abc import Sequence

import numpy as np

__all__ = ["hop"]

_NOISE_RANGE = (0.1, 1.6)  # in spreads; less returns to the same minimum, and more forgets it


def hop(
    x: np.ndarray, start: np.ndarray, spread: np.ndarray, arrays: Sequence[np.ndarray], random: np.random.Generator
) -> np.ndarray:
    """Return a random neighbor of the minimum `x`. `arrays` has the indices of each of the user's arrays, in its shape.

    The move adds noise to all variables, adds noise to some rows, draws some rows again like those of the `start`, or
    exchanges two rows. The rows of a vector are its entries.
    """
    noise = spread * random.standard_normal(len(x))
    kind = random.choice(["all", "rows", "redraw", "exchange"])
    if kind == "all":
        return x + _draw_log_uniform(*_NOISE_RANGE, random) * noise

    # Arrays of the same length mostly describe the same things, as the positions and the headings of poses do.
    tables = [np.atleast_1d(array).reshape(len(np.atleast_1d(array)), -1) for array in arrays]
    sizes = np.array([table.size for table in tables])
    length = len(tables[random.choice(len(tables), p=sizes / sizes.sum())])
    table = np.hstack([table for table in tables if len(table) == length])
    if length == 1:
        table = table.T

    order = random.permutation(len(table))
    moved = x.copy()
    if kind == "exchange" and length > 1:
        moved[table[order[:2]]] = x[table[order[1::-1]]]
        return moved

    rows = table[order[: round(_draw_log_uniform(1, len(table), random))]]
    if kind == "redraw":
        originals = rows if length == 1 else table[random.integers(length, size=len(rows))]
        moved[rows] = start[originals] + noise[rows] / 2
    else:
        moved[rows] += noise[rows]
    return moved


def _draw_log_uniform(lowest: float, highest: float, random: np.random.Generator) -> float:
    return float(lowest * (highest / lowest) ** random.random())
