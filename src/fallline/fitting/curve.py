"""Fit a formula to data: the lowest of the minima that are found from many starts, with its errors and its certificate.

Each parameter is measured in the unit in which it changes the curve as much as the data differ, so that a fit does not
depend on the units of the data.
"""

from __future__ import annotations

import dataclasses
import functools
import operator
import time
from collections.abc import Mapping
from contextlib import closing
from typing import Any

import jax
import numpy as np
from jaxtyping import Array, Float
from scipy import special

from ..certification.bounds import flat_bounds
from ..certification.certify import certify
from ..core import loop
from ..core.debugging import allows_nonfinite
from ..core.progress import Bar
from ..core.residuals import Residuals
from ..core.solution import Solution
from ..core.status import Ending
from ..solvers.covariance import Uncertainty
from ..solvers.minimize import minimize
from ..solvers.trust_region import TrustRegion
from .formula import Formula
from .starts import starts

__all__ = ["Bounds", "Data", "Fit", "Point", "fit"]

_SEARCH_STEPS = 300
_SAME = 1e-6  # sums of squares that differ by less than this share of them belong to the same curve
_EXACT = 1e-20  # sums of squares below this, in the units of the data's variance, are rounding errors
_MOST_OTHERS = 3
_CONFIDENCE = 0.95

Numbers = Float[np.ndarray, " n"]
Point = dict[str, float]
Bounds = Mapping[str, tuple[float, float]]


@dataclasses.dataclass(frozen=True)
class Data:
    """What a formula is fitted to: its inputs by name, the measured targets, and their standard errors if known."""

    inputs: Mapping[str, Numbers]
    targets: Numbers
    sigma: Numbers | None = None

    @functools.cached_property
    def unit(self) -> Numbers:
        """What the residuals are divided by: the errors of the targets, or their spread."""
        return np.full_like(self.targets, np.std(self.targets) or 1.0) if self.sigma is None else self.sigma

    def measures(self, curve: Numbers) -> dict[str, float]:
        """The share R² of the sum of squares that the curve saves against a constant, and what is left of it."""
        weights = np.ones_like(self.targets) if self.sigma is None else self.sigma**-2.0
        left, all_ = (
            float(np.sum(weights * (self.targets - level) ** 2))
            for level in (curve, np.average(self.targets, weights=weights))
        )
        name = "sum of squares" if self.sigma is None else "χ²"
        return {"R²": 1 - left / all_, name: left} if all_ > 0 else {name: left}


@dataclasses.dataclass(frozen=True)
class Fit:
    """The result of a fit.

    `solution` has the parameters in the units of the data, and the calls and the time of all runs. Of the `starts` that
    were tried, `reached` ended at a curve as good as this one, and none at a better one. `others` are other minima:
    R² and the parameters there.
    """

    formula: Formula
    data: Data
    solution: Solution
    starts: int
    reached: int
    others: list[tuple[float, Point]]

    def at(self, inputs: Mapping[str, Numbers]) -> Numbers:
        """The values of the formula at these inputs."""
        return _values(self.formula, self.solution.x, inputs)

    def band(self, inputs: Mapping[str, Numbers]) -> Numbers | None:
        """Half the width of the 95% confidence band of the curve, to first order in the errors of the parameters.

        None where the data do not determine them all.
        """
        sure: Uncertainty | None = self.solution.uncertainty
        if sure is None or np.isinf(sure.covariance).any():
            return None
        slopes = _slopes(self.formula, self.solution.x, inputs)
        variance = np.einsum("ni,ij,nj->n", slopes, np.nan_to_num(sure.covariance), slopes)  # NaN: held at a bound
        side = (1 + _CONFIDENCE) / 2
        factor = special.ndtri(side) if self.data.sigma is not None else special.stdtrit(sure.freedom, side)
        return float(factor) * np.sqrt(np.maximum(variance, 0))


@np.errstate(over="ignore")  # some starts lead to infinity
@allows_nonfinite
def fit(formula: Formula, data: Data, given: Point, bounds: Bounds, *, progress: bool | str = "auto") -> Fit | None:
    """Fit the parameters in `bounds` from many starts. Those in `given` start there only.

    Minima that fit worse than a constant are left out. Returns None where the formula has no finite value at any start.
    """
    clock = time.perf_counter()
    drawn = {name: ends for name, ends in bounds.items() if name not in given}
    begin = starts(formula, {**data.inputs, **given}, data.targets, data.unit, drawn)
    begin = [{**given, **start} for start in begin]
    begin = [start for start in begin if np.isfinite(_values(formula, start, data.inputs)).all()]
    if not begin:
        return None
    problem, first, low, high = _scaled(formula, data, begin[0], dict.fromkeys(begin[0], 1.0), bounds)
    problem = problem.of_arrays(first, lambda x: x)  # traced once for all starts
    solver = TrustRegion(*flat_bounds(low, high, first))
    runs: list[Solution] = []
    with closing(Bar("starts", len(begin), progress)) as bar:
        for start in begin:
            runs.append(loop.run(problem, start, solver, steps=_SEARCH_STEPS, progress=False))
            if runs[-1].status.ending is Ending.INTERRUPTED:
                raise KeyboardInterrupt
            bar.update(len(runs), "")
    minima = _distinct(runs)
    others: list[tuple[float, Point]] = []
    for group in minima[1:]:
        point = _plainest(formula, data, group, bounds)
        share = data.measures(_values(formula, point, data.inputs)).get("R²", 0)
        if len(others) == _MOST_OTHERS or share <= 0:
            break
        problem, x, low, high = _scaled(formula, data, point, _units(formula, data, point), bounds)
        # A run that did not converge may be on its way to the best curve.
        if (
            any(run.status.converged for run in group)
            and certify(problem, x, lower=low, upper=high, progress=False).is_minimum
        ):
            others.append((share, point))
    best = _plainest(formula, data, minima[0], bounds)
    found = _finish(formula, data, best, bounds)
    found = dataclasses.replace(
        found,
        calls=functools.reduce(operator.add, [run.calls for run in runs], found.calls),
        seconds=time.perf_counter() - clock,
        compile_seconds=sum(run.compile_seconds or 0 for run in [*runs, found]),
    )
    return Fit(formula, data, found, len(begin), len(minima[0]), others)


def _finish(formula: Formula, data: Data, start: Point, bounds: Bounds) -> Solution:
    """The minimum with its certificate and its errors, in the units of the data."""
    units = _units(formula, data, start)
    problem, point, lower, upper = _scaled(formula, data, start, units, bounds)
    found = minimize(problem, point, lower=lower, upper=upper, progress=False)
    fitted = {name: float(value) * units[name] for name, value in found.x.items()}
    sure: Uncertainty | None = found.uncertainty
    if data.sigma is None and float(found.value) < _EXACT:  # no scatter that would tell the errors
        sure = None
    if sure is not None:
        scale = np.array([units[name] for name in sure.names])
        sure = dataclasses.replace(
            sure,
            values=sure.values * scale,
            covariance=sure.covariance * np.outer(scale, scale),
            intervals={name: (low * units[name], high * units[name]) for name, (low, high) in sure.intervals.items()},
        )
    measures = data.measures(_values(formula, fitted, data.inputs))
    return dataclasses.replace(found, x=fitted, measures=measures, uncertainty=sure)


def _scaled(
    formula: Formula, data: Data, start: Point, units: Point, bounds: Bounds
) -> tuple[Residuals, Point, Point | None, Point | None]:
    """The problem, the start and the bounds with the parameters in these units."""

    def model(point: Mapping[str, Any], inputs: tuple[Any, Any]) -> Array:
        columns, units = inputs
        return formula({**columns, **{name: point[name] * units[name] for name in point}})

    inputs = (dict(data.inputs), units)
    problem = Residuals(model, inputs, data.targets, data.unit, absolute_sigma=data.sigma is not None)
    point: Point = {name: np.float64(start[name] / units[name]) for name in start}
    if np.isinf(list(bounds.values())).all():
        return problem, point, None, None
    low, high = ({name: ends[side] / units[name] for name, ends in bounds.items()} for side in (0, 1))
    return problem, point, low, high


def _units(formula: Formula, data: Data, point: Point) -> Point:
    """For each parameter the change that moves the curve by about the unit of the data."""
    lengths = np.linalg.norm(_slopes(formula, point, data.inputs) / data.unit[:, None], axis=0)
    lengths = np.where((lengths > 0) & np.isfinite(lengths), lengths, 1.0)
    return dict(zip(sorted(point), (1 / lengths).tolist(), strict=True))


def _distinct(runs: list[Solution]) -> list[list[Solution]]:
    """The runs in groups of the same value, the lowest first."""
    groups: list[list[Solution]] = []
    for run in sorted(runs, key=lambda run: float(run.value)):
        if groups and float(run.value) <= float(groups[-1][0].value) * (1 + _SAME) + _EXACT:
            groups[-1].append(run)
        else:
            groups.append([run])
    return groups


def _plainest(formula: Formula, data: Data, runs: list[Solution], bounds: Bounds) -> Point:
    """Of the ends of runs at the same curve, the one with the fewest negative and smallest numbers.

    A sign that does not change the curve, such as that of the width of a peak, becomes positive.
    """
    points = [{name: float(value) for name, value in run.x.items()} for run in runs]
    largest = {name: max(abs(point[name]) for point in points) or 1.0 for name in points[0]}

    def positive(point: Point) -> Point:
        curve = _values(formula, point, data.inputs)
        for name in point:
            turned = {**point, name: -point[name]}
            if point[name] < 0 and -point[name] <= bounds[name][1]:
                point = turned if np.array_equal(_values(formula, turned, data.inputs), curve) else point
        return point

    def rank(point: Point) -> tuple[int, float]:
        return sum(value < 0 for value in point.values()), sum(abs(point[name]) / largest[name] for name in point)

    return min(map(positive, points), key=rank)


def _values(formula: Formula, point: Point, inputs: Mapping[str, Numbers]) -> Numbers:
    with np.errstate(all="ignore"):
        found = np.asarray(formula({**inputs, **point}, np), np.float64)
    return np.broadcast_to(found, np.shape(next(iter(inputs.values()))))


def _slopes(formula: Formula, point: Point, inputs: Mapping[str, Numbers]) -> np.ndarray:
    """The derivatives of the formula by the parameters in the order of their names, shape (data, parameters)."""
    slopes = _jacobian(formula, point, dict(inputs))
    return np.stack([np.asarray(slopes[name]) for name in sorted(point)], axis=1)


@functools.partial(jax.jit, static_argnames="formula")
def _jacobian(formula: Formula, point: Point, inputs: Mapping[str, Any]) -> dict[str, Array]:
    return jax.jacfwd(lambda point: formula({**inputs, **point}))(point)
