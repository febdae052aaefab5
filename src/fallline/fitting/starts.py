"""Where a fit begins: at parameters in the units of the data. They are drawn at random, but the same in every run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from jaxtyping import Float

from .formula import Formula

__all__ = ["starts"]

_GROUPS = 24  # each gives two starts: its best point, and its first one, which may lead to another minimum
_OF_GROUP = 256
_ROWS = 200  # of the data, with which the points are compared

Numbers = Float[np.ndarray, " n"]


def starts(
    formula: Formula,
    known: Mapping[str, Any],
    targets: Numbers,
    sigma: Numbers,
    bounds: Mapping[str, tuple[float, float]],
) -> list[dict[str, float]]:
    """Starting points for the parameters in `bounds`, the best one first.

    Those in which the formula is linear are computed for each choice of the others, which are drawn. `known` has the
    values of all other names: columns of data, and parameters that are given.
    """
    random = np.random.default_rng(0)
    rows = np.sort(random.permutation(len(targets))[:_ROWS])
    columns = {name: values for name, values in known.items() if isinstance(values, np.ndarray)}
    units = formula.units(list(columns))
    measured = [*columns.values(), targets]
    linear = formula.linear(list(bounds))
    drawn = [name for name in bounds if name not in linear]
    inside = {name: values[rows] if name in columns else values for name, values in known.items()}
    found: list[tuple[float, dict[str, float]]] = []
    for _ in range(_GROUPS if drawn else 1):
        values: dict[str, np.ndarray] = {}
        for name in drawn:
            values[name] = _within(_draw(random, units[name], measured), *bounds[name], random)[:, None]
        solved, sums = _solve(formula, {**inside, **values}, targets[rows], sigma[rows], linear, bounds)
        usable = np.flatnonzero(np.isfinite(sums))
        for i in {int(np.argmin(sums)), int(usable[0])} if len(usable) else ():
            point = {name: float(column[i, 0]) for name, column in values.items()}
            point |= dict(zip(linear, solved[i].tolist(), strict=True))
            found.append((float(sums[i]), {name: point[name] for name in bounds}))
    return [point for _, point in sorted(found, key=lambda item: item[0])]


def _draw(random: np.random.Generator, powers: np.ndarray, measured: list[np.ndarray]) -> np.ndarray:
    """Values for a parameter whose units are these powers of the units of what was measured."""
    signs = random.choice([-1.0, 1.0], _OF_GROUP)
    if not powers.any():
        return signs * 10 ** random.uniform(-1, 1, _OF_GROUP)
    sizes = np.ones(_OF_GROUP)
    for power, values in zip(powers, measured, strict=True):
        extent = float(np.ptp(values)) or abs(float(values[0])) or 1.0
        # From the shortest wave that the data can show to ten times their extent.
        shortest = extent / (np.pi * len(np.unique(values)))
        sizes = sizes * np.exp(random.uniform(np.log(shortest), np.log(10 * extent), _OF_GROUP)) ** power
    if np.count_nonzero(powers) == 1 and powers.max() == 1:  # it may also be a place, such as that of a peak
        places = random.choice(measured[int(np.argmax(powers))], _OF_GROUP)
        return np.where(random.random(_OF_GROUP) < 0.5, places, signs * sizes)
    return signs * sizes


def _within(values: np.ndarray, lower: float, upper: float, random: np.random.Generator) -> np.ndarray:
    """The values, with those beyond a bound mirrored at it, or drawn anew where there are two bounds."""
    if np.isfinite(lower) and np.isfinite(upper):
        return np.where((values < lower) | (values > upper), random.uniform(lower, upper, len(values)), values)
    return np.where(values < lower, 2 * lower - values, np.where(values > upper, 2 * upper - values, values))


def _solve(
    formula: Formula,
    values: Mapping[str, Any],
    targets: np.ndarray,
    sigma: np.ndarray,
    linear: list[str],
    bounds: Mapping[str, tuple[float, float]],
) -> tuple[np.ndarray, np.ndarray]:
    """The best linear parameters for each choice of the others, shape (choices, linear), and the sums of squares."""

    def curves(point: Mapping[str, float]) -> np.ndarray:
        found = np.asarray(formula({**values, **point}, np), np.float64)
        return np.broadcast_to(found, np.broadcast_shapes(found.shape, (1, len(targets)))) / sigma

    with np.errstate(all="ignore"):
        rest = curves(dict.fromkeys(linear, 0.0))
        design = [curves({name: float(name == one) for name in linear}) - rest for one in linear]
        columns = np.stack(np.broadcast_arrays(rest, *design), axis=-1)
        usable = np.asarray(np.isfinite(columns).all(axis=(1, 2)))
        rest, design = columns[..., 0], np.where(usable[:, None, None], columns[..., 1:], 0)
        lengths = np.linalg.norm(design, axis=1, keepdims=True)
        lengths = np.where(lengths > 0, lengths, 1)
        missing = np.where(usable[:, None], targets / sigma - rest, 0)
        solved = (np.linalg.pinv(design / lengths) @ missing[..., None])[..., 0] / lengths[:, 0]
        low, high = np.array([bounds[name] for name in linear]).reshape(-1, 2).T
        solved = np.clip(solved, low, high)
        sums = np.sum((missing - (design @ solved[..., None])[..., 0]) ** 2, axis=1)
    return solved, np.where(usable & np.isfinite(sums), sums, np.inf)
