"""The default solver from several initial points: all run in one compiled sweep, and the distinct ends are finished."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jaxtyping import PyTree

from ..core import inputs, trees
from ..core.calls import Calls
from ..core.errors import InputError
from ..core.solution import Solution
from ..core.status import Ending
from ..core.sweep import sweep
from .default_solver import LOWER, SEARCH_STEPS, DefaultSolver
from .interior_point import InteriorPoint

__all__ = ["multistart"]

_MOST_MINIMA = 10
_SAME = 1e-4  # how close, in every coordinate, two points are that count as one
_FAR = 100.0  # a coordinate that is so many times larger than the range of the starts has a far origin


def multistart(solver: DefaultSolver, starts: PyTree) -> Solution:
    """The lowest feasible solution from the problem's own point and from `starts`, with the distinct minima of all."""
    begins = _begins(solver.prepared.x, starts)
    sizes, ranges = np.max(np.abs(begins), axis=0), np.ptp(begins, axis=0)

    def distinct(rows: Sequence[Any]) -> list[int]:
        """The places of the flat points that differ from all before them."""
        kept: dict[int, np.ndarray] = {}
        for i, row in enumerate(np.asarray(row, np.float64) for row in rows):
            lengths = np.maximum(np.abs(row), np.where(sizes > 0, sizes, 1))
            lengths = np.where((ranges > 0) & (sizes > _FAR * ranges), _FAR * ranges, lengths)
            if all(np.any(np.abs(row - other) > _SAME * lengths) for other in kept.values()):
                kept[i] = row
        return list(kept)

    rows, calls = _ends(solver, begins)
    ends = [solver.within_bounds(rows[i]) for i in distinct(rows)[:_MOST_MINIMA]] or [solver.prepared.x]
    runs = sorted(map(solver.solve, ends), key=lambda run: (run.status.ending is Ending.INFEASIBLE, float(run.value)))
    most = float(runs[0].value) + LOWER * abs(float(runs[0].value))
    converged = [run for run in runs if run.status.ending is Ending.CONVERGED and float(run.value) <= most]
    proved = [run for run in runs if run.certificate is not None and run.certificate.is_minimum]
    minima = tuple(proved[i].certificate for i in distinct([trees.flatten(run.state.x) for run in proved]))
    best = (converged or runs)[0]  # of equal ones, one that has converged
    return dataclasses.replace(best, minima=minima, calls=sum((run.calls for run in runs), start=calls))


def _begins(point: PyTree, starts: PyTree) -> np.ndarray:
    """The point and the further starts as flat rows."""
    try:
        several, _ = inputs.split(starts)
    except InputError as error:
        raise InputError("starts", trees.describe(starts), "floating arrays in a pytree like x0") from error
    shapes = [np.shape(leaf) for leaf in jax.tree.leaves(several)]
    expected = [np.shape(leaf) for leaf in jax.tree.leaves(point)]
    count = shapes[0][0] if shapes and shapes[0] else 0
    if not count or shapes != [(count, *shape) for shape in expected]:
        raise InputError("starts", f"shapes {shapes}", f"one more leading axis than x0, of shapes {expected}")
    return np.vstack([trees.flatten(point), jax.vmap(trees.flatten)(several)]).astype(np.float64)


def _ends(solver: DefaultSolver, begins: np.ndarray) -> tuple[list[np.ndarray], Calls]:
    """Where short runs end, as flat points with the lowest feasible ones first; and the oracle calls of all runs."""
    remaining = iter(begins)
    found = sweep(
        solver.prepared.problem,
        lambda _: solver.within_bounds(next(remaining)),
        solver.first_method(solver.steps, in_one_run=True),
        range(len(begins)),
        steps=min(solver.steps, SEARCH_STEPS),
        record=(),
        progress=solver.options.progress,
    )
    rows, values = np.asarray(jax.vmap(trees.flatten)(found.x)), np.asarray(found.value, np.float64)
    is_constrained = isinstance(solver.method, InteriorPoint)
    infeasible = ~np.asarray(found.state.is_feasible) if is_constrained else np.zeros(len(begins))
    ascending = [rows[i] for i in np.lexsort((values, infeasible)) if np.isfinite(values[i])]
    return ascending, jax.tree.map(lambda counts: np.sum(np.asarray(counts), dtype=np.int64), found.calls)
