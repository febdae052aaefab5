"""`Fits`, the result of `fit` for many independent data sets."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Hashable, Iterator
from typing import TYPE_CHECKING, Any

import jax
import numpy as np

from ..core.results.result import Quality, Result
from ._data_set_groups import Grouped, Stack
from ._model_probe import ModelProbe
from .result import Fit, reduce_with_pickled_model
from .single import Task, fit_one

if TYPE_CHECKING:
    import pandas as pd

__all__ = ["Fits"]

_MAX_WARNINGS = 5  # that are shown; `reasons` has all
_UNSTARTED_STATUS = "interrupted"  # the status of a fit that was never reached


class Fits(Result):
    """The results of independent fits, as arrays with an entry for each; `fits[label]` is the whole `Fit` of one.

    `x` (or `params`) and `errors` have an array for each name; `values` and `covariance` have the parameters on their
    last axes. `status` is how each fit has ended, in words: "bad input" where its data cannot be fitted, and `reasons`
    then says why, by label; it also has the warnings on poor fits. `verdict` is that of its certificate. `success`,
    `chi2`, `r2`, `points` and `omitted` are those of `Fit`.
    """

    _probe = ModelProbe()

    def __init__(self, task: Task, sets: Grouped | Stack):
        """Allocate the results for all data `sets`, for `fit_many` to fill in.

        Each array has one leading axis with an entry for each fit. Until a fit is made, its numbers are NaN and its
        status says that it was interrupted. `reasons` will hold errors and warnings by label.
        """
        self._task = task
        self._sets = sets
        self.labels = sets.labels
        self.names = task.model.names
        count = len(sets)
        parameter_count = len(self.names)
        self.values = np.full((count, parameter_count), np.nan)
        self.covariance = np.full((count, parameter_count, parameter_count), np.nan)
        self.chi2 = np.full(count, np.nan)
        self.r2 = np.full(count, np.nan)
        self.points = np.zeros(count, int)
        self.omitted = np.zeros(count, int)
        self.status = np.full(count, _UNSTARTED_STATUS, object)
        self.verdict = np.full(count, None, object)
        self.reasons: dict[Hashable, str] = {}

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("trust-region",)

    def __reduce__(self) -> tuple[object, ...]:
        return reduce_with_pickled_model(self, vars(self))

    @property
    def x(self) -> dict[str, np.ndarray]:
        """The parameters by name."""
        return dict(zip(self.names, np.moveaxis(self.values, -1, 0), strict=True))

    params = x

    @property
    def errors(self) -> dict[str, np.ndarray]:
        """The standard errors by name."""
        return {name: np.sqrt(self.covariance[..., i, i]) for i, name in enumerate(self.names)}

    @property
    def success(self) -> np.ndarray:
        """Which fits have converged."""
        return self.status == "converged"

    @property
    def warnings(self) -> tuple[str, ...]:
        """The first warnings about single fits, each with its label."""
        warnings = list(self._task.model.warnings)
        warnings += [f"{label!r}: {reason}" for label, reason in list(self.reasons.items())[:_MAX_WARNINGS]]
        if len(self.reasons) > _MAX_WARNINGS:
            warnings.append(f"and {len(self.reasons) - _MAX_WARNINGS} more, in `reasons`")
        return tuple(warnings)

    @property
    def quality(self) -> Quality | None:
        """The median R², compared with that of a constant."""
        finite_r2 = self.r2[np.isfinite(self.r2)]
        if not finite_r2.size:
            return None
        return Quality("median R²", float(np.median(finite_r2)), 0.0, "a constant", higher_is_better=True)

    def __len__(self) -> int:
        return len(self._sets)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.labels)

    def __getitem__(self, label: Any) -> Fit:
        """Return the whole `Fit` of the data set with this label, or with this index if the data sets are rows of y.

        Only arrays of results are stored. So the solver is run again from the stored parameters, without any search
        for another minimum.
        """
        index = self._find_flat_index(label)
        self._probe.check(self._task.model)
        start = self.values.reshape(len(self), -1)[index]
        with jax.enable_x64(True):
            return fit_one(dataclasses.replace(self._task, start=start, is_local=True), self._sets[index])

    def _find_flat_index(self, label: Any) -> int:
        """Return the position of a data set in the flat list of all, given its label or its index in the array y."""
        if isinstance(self._sets, Stack):  # The data sets are the rows of an array, which may have several axes.
            flat_indices = np.arange(len(self))
            if isinstance(label, tuple):  # A tuple has an index for each axis.
                return int(flat_indices.reshape(self._sets.shape)[label])
            return int(flat_indices[label])
        if label not in self.labels:
            raise KeyError(label)
        return self.labels.index(label)

    def to_frame(self) -> pd.DataFrame:
        """Return a data frame with a row for each fit: parameters, their errors, χ², R², points, status and verdict."""
        import pandas as pd

        columns = {}
        errors = self.errors
        for name, values in self.x.items():
            columns[name] = values
            columns[f"{name} error"] = errors[name]
        for name in ("chi2", "r2", "points", "omitted", "status", "verdict"):
            heading = f"{name}_" if name in columns else name  # a parameter may have the same name
            columns[heading] = getattr(self, name)
        return pd.DataFrame({heading: column.ravel() for heading, column in columns.items()}, pd.Index(self.labels))

    def __str__(self) -> str:
        """Summarize the fits: how they have ended, their median R², the range of each parameter, and warnings."""
        status_counts = Counter(self.status.ravel().tolist()).most_common()
        outcomes = ", ".join(f"{count} {status}" for status, count in status_counts)
        lines = [f"{len(self)} fits of {self._task.model.text}: {outcomes}"]
        if self.quality:
            lines.append(str(self.quality))
        lines += self._task.reader.describe_times()

        if self.success.any():
            for name, values in self.x.items():
                low, median, high = np.quantile(values[self.success], [0, 0.5, 1])
                lines.append(f"  {name}  median {median:.4g}, from {low:.4g} to {high:.4g}")
        lines.append(f"algorithm: {self.algorithm}")
        lines += [f"warning: {warning}" for warning in self.warnings]
        return "\n".join(lines)

    def __repr__(self) -> str:
        return str(self)
