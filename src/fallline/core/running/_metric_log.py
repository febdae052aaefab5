"""The user's metrics of a model, evaluated on the host every so many steps and kept with the checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import SupportsFloat

import numpy as np
from jaxtyping import PyTree

from ..errors import InputError, check_count, summarize_error
from ..models.tensors import as_array, is_tensor

__all__ = ["MetricLog", "Metrics"]

Metrics = Mapping[str, Callable[[PyTree], SupportsFloat]]

_HEADER_FIELD = "metrics"


class MetricLog:
    """The values of `metrics` at the multiples of `every` and at the end. `reserved` are the history's other names.

    **Raises:** `InputError` for anything but functions by name, and for a reserved name.
    """

    def __init__(self, metrics: Metrics, every: int, reserved: Iterable[str] = ()):
        """Check the metrics, and start an empty log. No metric may be named "step" or have a `reserved` name."""
        is_mapping = isinstance(metrics, Mapping)
        has_named_functions = is_mapping and all(isinstance(name, str) and callable(metrics[name]) for name in metrics)
        if not has_named_functions:
            raise InputError("metrics", got=repr(metrics), expected="a dictionary of functions of the model, by name")

        clashes = metrics.keys() & {"step", *reserved}
        if clashes:
            expected = "another one, since the history has that column"
            raise InputError("metrics", got=f"the name {min(clashes)!r}", expected=expected)
        check_count("every", every, 1)

        self.every = every
        self._metrics = dict(metrics)
        self._rows: dict[str, dict[str, float]] = {}  # The keys are the steps as text, as JSON requires.

    def is_due(self, step: int, *, is_last: bool = False) -> bool:
        """Whether this step is to be recorded, and has not been."""
        return bool(self._metrics) and (is_last or step % self.every == 0) and str(step) not in self._rows

    def record(self, step: int, model: PyTree) -> None:
        """Evaluate each metric on the model after a step."""
        self._rows[str(step)] = {name: self._evaluate(name, model) for name in self._metrics}

    def _evaluate(self, name: str, model: PyTree) -> float:
        """Evaluate the user's metric `name` on a model, and check that it returns one real number."""
        expected = "a function of the model that returns one number"
        try:
            value = self._metrics[name](model)
        except Exception as error:
            raise InputError(
                "metrics", got=f"{name!r}, which fails with {summarize_error(error)}", expected=expected
            ) from error
        number = np.asarray(as_array(value) if is_tensor(value) else value)
        if number.size != 1 or number.dtype.kind not in "biuf":
            raise InputError(
                "metrics", got=f"{name!r}, which returns {type(value).__name__}{list(number.shape)}", expected=expected
            )
        return float(number.item())

    def columns(self, steps: Iterable[int]) -> dict[str, np.ndarray]:
        """Return each metric at these steps. It is NaN where a run was resumed from one that lacked it."""
        rows = [self._rows.get(str(int(step)), {}) for step in steps]
        return {name: np.array([row.get(name, np.nan) for row in rows], float) for name in self._metrics}

    def as_history(self, last_step: int) -> dict[str, np.ndarray]:
        """Return the columns and their steps, for a run that keeps no other records; nothing without metrics."""
        steps = np.append(np.arange(0, last_step, self.every), last_step)
        return {**self.columns(steps), "step": steps} if self._metrics else {}

    def as_header(self) -> dict[str, object]:
        """Return the field that a checkpoint's header gets."""
        return {_HEADER_FIELD: self._rows} if self._rows else {}

    def restore(self, header: Mapping[str, object]) -> None:
        """Take over the values in the header of a checkpoint."""
        rows = header.get(_HEADER_FIELD)
        self._rows = dict(rows) if isinstance(rows, dict) else {}
