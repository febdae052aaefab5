"""`Task`: the model of a fit, with its initial values, bounds and step limit."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from ..core.errors import InputError
from .data_sets import Reader
from .model import Model

__all__ = ["Task"]


@dataclasses.dataclass(frozen=True)
class Task:
    """Everything about a fit except its data.

    `start` has the initial values, NaN where none is given; for several data sets it may have a row for each. A fixed
    parameter has equal bounds. A task that `is_local` stays at the minimum that its start leads to.
    """

    model: Model
    start: np.ndarray
    lower: np.ndarray
    upper: np.ndarray
    constraints: Sequence[object]
    steps: int
    reader: Reader
    is_local: bool = False

    def for_data_set(self, i: int) -> Task:
        """Return the task of data set `i` among several, which has only that data set's initial values."""
        starts = self.start.reshape(-1, len(self.lower))
        return dataclasses.replace(self, start=starts[i if len(starts) > 1 else 0])

    def with_fixed_parameters(self, mask: np.ndarray, values: np.ndarray) -> Task:
        """Return the task in which the parameters in the mask are fixed at these values."""
        lower = np.where(mask, values, self.lower)
        upper = np.where(mask, values, self.upper)
        return dataclasses.replace(self, lower=lower, upper=upper)

    def undefined_model_error(self) -> InputError:
        """Make the error for a model that is not finite at any initial values that were tried."""
        got = f"{self.model.text!r}, which has no finite value for some points wherever it starts"
        return InputError("model", got, expected="one that is defined for all points, or starts p0 at which it is")
