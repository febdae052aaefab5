"""`fit` as the command line calls it: a formula of columns, and a result with the search for other minima."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Mapping
from typing import Any

import numpy as np
from jaxtyping import Float

from ..core.errors import InputError
from ..core.progress import compile_clock
from ..core.solution import Solution
from . import result
from .fit import fit as fit_model
from .formula import Formula

__all__ = ["Bounds", "Data", "Fit", "Point", "fit"]

_EXACT = 1e-20  # sums of squares below this part of that of the targets are rounding errors

Numbers = Float[np.ndarray, " n"]
Point = dict[str, float]
Bounds = Mapping[str, tuple[float, float]]


@dataclasses.dataclass(frozen=True)
class Data:
    """What a formula is fitted to: its inputs by name, the measured targets, and their standard errors if known."""

    inputs: Mapping[str, Numbers]
    targets: Numbers
    sigma: Numbers | None = None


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
    whole: result.Fit

    def at(self, inputs: Mapping[str, Numbers]) -> Numbers:
        """The values of the formula at these inputs."""
        return self.whole.predict(inputs)

    def band(self, inputs: Mapping[str, Numbers]) -> Numbers | None:
        """Half the width of the 95% confidence band of the curve; None unless the data determine all parameters."""
        if self.solution.uncertainty is None or np.isinf(self.whole.covariance).any():
            return None
        band = self.whole.predict(inputs, band="confidence")
        return band.upper - band.value


def fit(
    formula: Formula, data: Data, given: Point, bounds: Bounds, *, progress: bool | str = "auto", **options: Any
) -> Fit | None:
    """Fit the parameters in `bounds` from many starts. Those in `given` start there; `options` are those of `fit`.

    Minima that fit worse than a constant are left out. Returns None where the formula has no finite value at any start.
    """
    clock, compiled_before = time.perf_counter(), compile_clock.seconds
    lower, upper = ({name: ends[side] for name, ends in bounds.items()} for side in (0, 1))
    options |= {"sigma": data.sigma, "absolute_sigma": data.sigma is not None, "progress": progress}
    start = {name: given.get(name) for name in sorted(bounds)}
    try:
        found = fit_model(formula, y=data.targets, p0=start, data=data.inputs, lower=lower, upper=upper, **options)
    except InputError as error:
        if error.argument == "model":
            return None
        raise
    assert isinstance(found, result.Fit)
    if not np.isfinite(found.value):
        return None
    # Without scatter nothing tells the errors.
    is_exact = data.sigma is None and found.chi2 < _EXACT * float(np.sum(data.targets**2))
    measures = {"R²": found.r2} if np.isfinite(found.r2) else {}
    solution = dataclasses.replace(
        found.solution,
        x=found.x,
        measures=measures | {"sum of squares" if data.sigma is None else "χ²": found.chi2},
        uncertainty=None if is_exact else found.uncertainty,
        warnings=found.warnings,
        proof=found.proof,
        seconds=time.perf_counter() - clock,
        compile_seconds=compile_clock.seconds - compiled_before,
    )
    others = [(found.r2_at(p), dict(zip(found.names, p.tolist(), strict=True))) for p in found.search.others]
    return Fit(formula, data, solution, *found.search[:2], [other for other in others if other[0] > 0], found)
