"""Values of a fitted function as they were at the end of its fit, which also show whether it has changed since."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import PyTree
from numpy.typing import ArrayLike

from ..core.errors import is_traced
from ..core.results._unchanged import check_unchanged, has_changed
from ..core.tracing.program import trace_to_program
from ._fitted_curve import evaluate_model
from .data_sets import DataSet, fill_masked
from .model import Model

__all__ = ["ModelProbe", "keep_values", "probe_model"]

_MAX_POINTS = 1000  # so that a prediction does not cost a pass over large data
_RELATIVE_TOLERANCE = 1e-6  # leaves room for the rounding of another machine


@dataclasses.dataclass(frozen=True)
class ModelProbe:
    """The `values` that a model had at the end of its fit. Without values, it notices nothing."""

    parameters: PyTree = None
    inputs: PyTree = None
    values: ArrayLike | None = None

    def has_changed(self, model: Model) -> bool:
        """Tell whether the model has other values now."""
        evaluate = functools.partial(evaluate_model, model, self.parameters, self.inputs)
        return self.values is not None and has_changed(evaluate, self.values)

    def is_reproduced_by(self, model: Model) -> bool:
        """Tell whether a model gives the kept values. Unlike in `has_changed`, randomness is no excuse."""
        if self.values is None:
            return True
        predicted = evaluate_model(model, self.parameters, self.inputs)
        return np.allclose(predicted, self.values, rtol=_RELATIVE_TOLERANCE, atol=0, equal_nan=True)

    def check(self, model: Model) -> None:
        """Raise an `InputError` if the model has other values now."""
        if self.values is not None and model.formula is None:
            check_unchanged("model", lambda: evaluate_model(model, self.parameters, self.inputs), self.values)


def probe_model(model: Model, parameters: np.ndarray, data: DataSet, fitted: ArrayLike | None = None) -> ModelProbe:
    """Evaluate a function on the data, or on a sample of them. `fitted` are its values on all, if they are known."""
    parameters = parameters.copy()
    if np.size(data.y) > _MAX_POINTS:
        with contextlib.suppress(Exception):  # in any way, if the function is written for all points
            inputs = data.select_rows(np.arange(0, len(data.y), len(data.y) // _MAX_POINTS + 1)).x
            return ModelProbe(parameters, inputs, keep_values(model, parameters, inputs))
    if fitted is None:
        with contextlib.suppress(Exception):  # a function that runs only under `jit` can still be fitted
            fitted = keep_values(model, parameters, data.x)
    return ModelProbe(parameters, data.x, fitted)


def keep_values(model: Model, parameters: np.ndarray, inputs: PyTree) -> ArrayLike:
    """Evaluate a model now. One that uses JAX is only traced, since each new length would compile its operations."""
    known_values = list[np.ndarray]()

    def evaluate() -> PyTree:
        values = model(parameters, jax.tree.map(fill_masked, inputs))
        return values if is_traced(values) else known_values.append(np.array(values))

    try:
        with jax.enable_x64(True), np.errstate(all="ignore"):
            program, captured = trace_to_program(evaluate)
    except Exception:  # of any type, where it mixes JAX with other libraries
        return evaluate_model(model, parameters, inputs).copy()
    return known_values[0] if known_values else _DeferredArray(functools.partial(program, [*map(np.array, captured)]))


class _DeferredArray:
    """An array that is computed in 64 bits when NumPy first reads it, and is pickled as an ordinary one."""

    def __init__(self, compute: Callable[[], jax.Array]):
        self._compute = functools.cache(compute)

    def __array__(self, dtype: None = None, copy: bool | None = None) -> np.ndarray:
        with jax.enable_x64(True), jax.debug_nans(False):
            return np.array(self._compute(), dtype)

    def __reduce__(self) -> tuple[object, ...]:
        return np.asarray, (np.asarray(self),)
