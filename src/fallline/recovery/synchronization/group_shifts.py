"""Shift groups of items as a whole: improve labels where single items cannot, and say which groups are in doubt.

Where pairs link only near items, as along a chain, a whole stretch can be off by one shift while each of its items
agrees with its neighbors. Items are merged into ever larger groups along the pairs that support their labels most
(Borůvka's algorithm), so that weak and violated links are the last borders. At each level a group takes the shift that
its pairs with the other groups favor. A level takes time linear in the pairs, and there are at most log₂ n.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from jaxtyping import Float, Int
from scipy.sparse import coo_array
from scipy.sparse.csgraph import connected_components

__all__ = ["shift_groups"]

# The search ends after several sweeps without a gain: as many as read this number of scores, up to a limit.
_SCORE_BUDGET = 1e6
_MAX_IDLE_SWEEPS = 12

_ROUNDING_LEVEL = 1e-9  # relative to the range of the scores; a smaller gain is none

Indices = Int[np.ndarray, " k"]
Table = Float[np.ndarray, "k m"]
Level = tuple[Indices, Table]
"""The group of each item, and for each group the change of the total score by each shift."""


def shift_groups(
    i: Indices, j: Indices, scores: Table, x: Indices, rng: np.random.Generator
) -> tuple[Indices, list[Level]]:
    """Improve the labels `x` until no shift of a group of items raises the total score of the pairs (i, j).

    `scores[k, d]` is the score of pair k for the difference d of its labels. Groups are formed with random
    tie-breaking, so the search ends only after several sweeps in a row have changed nothing.

    **Returns:** the labels, and the groupings ("levels") that these last sweeps tried, beginning with single items.
    Each level holds the group of each item, and the change of the score by each shift of each group.
    """
    max_idle_sweeps = int(np.clip(_SCORE_BUDGET / scores.size, 1, _MAX_IDLE_SWEEPS))
    tolerance = _ROUNDING_LEVEL * float(np.ptp(scores))

    levels: list[Level] = []
    idle_sweeps = 0
    while idle_sweeps < max_idle_sweeps:
        new_x, new_levels = _sweep(i, j, scores, x, rng, tolerance)
        if np.array_equal(new_x, x):
            idle_sweeps += 1
            levels += new_levels
        else:
            idle_sweeps = 0

            # The groupings so far were for labels that have now changed.
            levels = []
        x = new_x
    return x, levels


class _Links(NamedTuple):
    """The links between groups. `table[k, s]` is the score of link k if its group `i[k]` is shifted by s."""

    i: Indices
    j: Indices
    table: Table
    group_count: int


def _sweep(
    first_items: Indices,
    second_items: Indices,
    scores: Table,
    labels: Indices,
    rng: np.random.Generator,
    tolerance: float,
) -> tuple[Indices, list[Level]]:
    """Shift groups of items while that raises the score, then merge the groups, and repeat until only one is left.

    To shift a group is to add the same number to all its `labels`. The first groups are the single items. Pair k
    consists of `first_items[k]` and `second_items[k]`. `scores[k, d]` is its score if the labels differ by d. Gains up
    to `tolerance` count as none.

    Return the new labels, and one pair (group_of_item, gains) for each grouping that was tried. `gains[g, s]` is the
    change of the total score if group g is shifted by s.
    """
    label_count = scores.shape[1]
    group_of_item = np.arange(len(labels))

    # A link joins two groups. `table[k, s]` is the score of link k if its first group is shifted by s. At first the
    # links are the pairs, so table[k, s] = scores[k, current_differences[k] + s], modulo the number of labels.
    current_differences = labels[first_items] - labels[second_items]
    links = _Links(first_items, second_items, table=_roll_rows(scores, current_differences), group_count=len(labels))
    groupings = []
    while links.group_count > 1:
        gains = _compute_gains(links)
        if gains.max() > tolerance:
            # Shift the groups that gain, and realign the tables with the new labels.
            shifts = _choose_shifts(links, gains, tolerance)
            labels = (labels + shifts[group_of_item]) % label_count
            links = links._replace(table=_roll_rows(links.table, shifts[links.i] - shifts[links.j]))
        else:
            # No shift gains any more. Merge each group with the neighbor that best supports the current labels.
            groupings.append((group_of_item, gains))
            new_count, merged_group_of_group = _merge_groups(links, rng, tolerance)
            group_of_item = merged_group_of_group[group_of_item]
            links = _contract_links(links, merged_group_of_group, new_count)
    return labels, groupings


def _compute_gains(links: _Links) -> Table:
    """For each group and each shift, compute how the total score changes if that group alone is shifted."""
    as_first = _sum_rows_by(links.i, links.table, links.group_count)
    as_second = _negate_shifts(_sum_rows_by(links.j, links.table, links.group_count))
    totals = as_first + as_second
    return totals - totals[:, :1]


def _choose_shifts(links: _Links, gains: Table, tolerance: float) -> Indices:
    """Give each group its best shift. Of two linked groups only the one that gains more moves, so that gains add up."""
    best_gains = gains.max(axis=1)
    ranks = np.argsort(np.argsort(best_gains, kind="stable"))
    moves = best_gains > tolerance
    moves[np.where(ranks[links.i] < ranks[links.j], links.i, links.j)] = False
    return np.where(moves, gains.argmax(axis=1), 0)


def _merge_groups(links: _Links, rng: np.random.Generator, tolerance: float) -> tuple[int, Indices]:
    """Join each group to the one whose link best supports their present labels. Return the count and the new groups."""
    i, j, table, count = links
    support = table[:, 0] - table[:, 1:].max(axis=1) + tolerance * rng.random(len(table))  # ties are broken at random

    best_support = np.full(count, -np.inf)
    np.maximum.at(best_support, i, support)
    np.maximum.at(best_support, j, support)
    is_chosen = (support == best_support[i]) | (support == best_support[j])

    graph = coo_array((np.ones(np.count_nonzero(is_chosen)), (i[is_chosen], j[is_chosen])), (count, count))
    new_count, new_groups = connected_components(graph, directed=False)
    return new_count, new_groups.astype(np.int64)


def _contract_links(links: _Links, new_groups: Indices, count: int) -> _Links:
    """Drop the links within each of the `count` new groups, and add up those that join the same two."""
    i = new_groups[links.i]
    j = new_groups[links.j]
    is_between = i != j
    i = i[is_between]
    j = j[is_between]
    table = links.table[is_between]

    # Turn each link so that it begins at its lower group.
    table = np.where((i > j)[:, None], _negate_shifts(table), table)
    link_ids, new_link = np.unique(np.minimum(i, j) * count + np.maximum(i, j), return_inverse=True)
    return _Links(link_ids // count, link_ids % count, _sum_rows_by(new_link, table, len(link_ids)), count)


def _negate_shifts(table: Table) -> Table:
    """Reorder the columns so that column s has what column −s had, modulo their number."""
    label_count = table.shape[1]
    return table[:, -np.arange(label_count) % label_count]


def _roll_rows(table: Table, shifts: Indices) -> Table:
    """Rotate each row to the left by its shift."""
    label_count = table.shape[1]
    return np.take_along_axis(table, (shifts[:, None] + np.arange(label_count)) % label_count, axis=1)


def _sum_rows_by(owners: Indices, table: Table, count: int) -> Table:
    """Add up the rows that have the same owner, for the owners 0 to `count` − 1."""
    return np.stack([np.bincount(owners, column, count) for column in table.T], axis=1)
