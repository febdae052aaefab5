"""`HostProblem`: an objective with its bounds and constraints, as functions of one NumPy vector."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import numpy as np
from jaxtyping import PyTree

from ...core import trees
from ...core.calls import Calls
from ...core.host_functions import Form
from ...core.prepared import Prepared
from .functions import Function
from .objectives import Scalar

__all__ = ["Constraints", "HostProblem", "Statistics"]


@dataclasses.dataclass(frozen=True)
class Constraints:
    """least ≤ function(x) ≤ most. `kept` marks the inequalities that hold wherever the objective is asked."""

    function: Function
    least: np.ndarray
    most: np.ndarray
    kept: np.ndarray

    def excess(self, x: np.ndarray) -> np.ndarray:
        """How far each constraint is beyond its limits."""
        rows = self.function.values(x)
        return rows - np.clip(rows, self.least, self.most)


@dataclasses.dataclass(frozen=True)
class Statistics:
    """What the objective says about the errors of the parameters.

    `is_likelihood`: it is a negative log-likelihood; else it is a fit, whose residuals have the variance 1 if it
    `is_absolute`, or the variance that they show.
    """

    is_likelihood: bool = False
    is_absolute: bool = False


@dataclasses.dataclass(frozen=True)
class HostProblem:
    """A problem of flat points.

    **Fields:** `lower`, `upper`: bounds, infinite where there are none; `like`: a point as a pytree of arrays, which
    `rebuild` gives the user's form; `lower_bound`: of the objective; `statistics`: None where the objective says
    nothing about errors; `traced()`: the same problem for JAX, or None; `aux(x)`: what the user's function returns
    beside it.
    """

    objective: Scalar
    lower: np.ndarray
    upper: np.ndarray
    like: PyTree
    constraints: Constraints | None = None
    rebuild: Callable[[PyTree], PyTree] = lambda x: x
    lower_bound: float | None = None
    statistics: Statistics | None = None
    traced: Callable[[], Prepared | None] = lambda: None
    aux: Callable[[np.ndarray], Any] = lambda x: None
    given_names: tuple[str, ...] | None = None

    @functools.cached_property
    def dtype(self) -> np.dtype:
        """The precision of the point."""
        return np.dtype(trees.real_dtype(self.like))

    @functools.cached_property
    def rounding(self) -> float:
        """The machine epsilon of that precision."""
        return float(np.finfo(self.dtype).eps)

    @functools.cached_property
    def is_bounded(self) -> bool:
        """Whether any variable has a bound."""
        return bool(np.isfinite(self.lower).any() or np.isfinite(self.upper).any())

    @functools.cached_property
    def names(self) -> tuple[str, ...]:
        """A name for each variable."""
        return self.given_names or trees.coordinate_names(self.like)

    @functools.cached_property
    def form(self) -> Form:
        """Converts between pytrees and flat points."""
        return Form(self.like)

    @property
    def functions(self) -> list[Function]:
        """That of the objective, and that of the constraints if there are any."""
        return [self.objective.function, *([self.constraints.function] if self.constraints else [])]

    def inside(self, x: np.ndarray) -> np.ndarray:
        """The nearest point within the bounds that the precision can hold, in float64."""
        return np.clip(x, self.lower, self.upper).astype(self.dtype).astype(np.float64)

    def tree(self, x: np.ndarray) -> PyTree:
        """A flat point as NumPy arrays like `like`."""
        return self.form.unflatten(x, keeps_dtypes=True)

    def holding(self, place: int, value: float) -> HostProblem:
        """The same problem with one variable fixed."""
        lower, upper = self.lower.copy(), self.upper.copy()
        lower[place] = upper[place] = value
        return dataclasses.replace(self, lower=lower, upper=upper)

    def calls(self) -> Calls:
        """The oracle calls so far."""
        return Calls(**self.objective.calls)
