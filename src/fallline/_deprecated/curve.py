"""The released module `fitting.curve`, on top of `fallline.fit`."""

import dataclasses
from collections.abc import Mapping
from typing import Any

import numpy as np

from .places import load

__all__ = ["Bounds", "Data", "Fit", "Point", "fit"]

Point = dict[str, float]
Bounds = Mapping[str, tuple[float, float]]
Data = load("cli._fit_one:FitData")


@dataclasses.dataclass(frozen=True)
class Fit:
    """A view of `whole`, which is a `fallline.Fit`. This layer cannot import the types of its fields."""

    formula: object
    data: object
    solution: object
    starts: int
    reached: int
    others: list[tuple[float, Point]]
    whole: Any

    def at(self, inputs: Mapping[str, np.ndarray]) -> np.ndarray:
        """The values of the formula at these inputs."""
        return self.whole.predict(inputs)

    def band(self, inputs: Mapping[str, np.ndarray]) -> np.ndarray | None:
        """Half the width of the 95% confidence band of the curve."""
        return load("cli._fit_one:confidence_half_width")(self.whole, inputs)


def fit(formula: object, data: object, given: Point, bounds: Bounds, **options: object) -> Fit | None:
    """Fit the parameters in `bounds`; None where the formula has no finite value at any start."""
    found = load("cli._fit_one:fit_formula")(formula, data, given, bounds, **options)
    if found is None:
        return None
    others = load("cli._fit_one:other_minima")(found)
    return Fit(formula, data, found.solution, found.search.tried, found.search.reached, others, found)
