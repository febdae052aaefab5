"""The best constant prediction, which is the baseline of a training run.

The user's loss hides the model's outputs. But a model that gets the same input in every row predicts a constant. So the
initial model is fitted to such rows. That problem has as few degrees of freedom as the model has outputs.

The inputs are usually a batch's largest array. But a smaller table that comes first may be the inputs of wider targets.
Then both are tried, and the higher loss counts, since constant targets can be fitted exactly.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence

import numpy as np

MAX_FITTED_ROWS = 1024  # The mean of so many targets has a squared error within 0.1% of the best.

_MAX_EVALUATIONS = 30
_MIN_EVALUATIONS = 5  # Fewer would leave the prediction near the initial one.
_MAX_COST_FRACTION = 0.1  # of the training's gradients, for a large model
_MAX_PARAMETERS = 10**5  # Of more, only the biases are fitted, since L-BFGS stores many copies.
_MIN_RELATIVE_DECREASE = 1e-4  # in an iteration; a baseline is printed with four digits


def count_affordable_evaluations(training_cost: float, *, is_large: bool) -> int:
    """Return how often the fit may evaluate its rows, or 0. `training_cost` is in units of one such evaluation."""
    if not is_large:
        return _MAX_EVALUATIONS
    count = int(_MAX_COST_FRACTION * training_cost)
    return min(count, _MAX_EVALUATIONS) if count >= _MIN_EVALUATIONS else 0


def choose_fitted_arrays(shapes: Sequence[Sequence[int]]) -> list[int]:
    """Return the indices of the parameter arrays that the fit changes."""
    is_small = sum(map(math.prod, shapes)) <= _MAX_PARAMETERS
    return [i for i, shape in enumerate(shapes) if is_small or math.prod(shape) == max(shape, default=1)]


def fit_constant(
    value_and_gradient: Callable[[list[np.ndarray]], tuple[float, list[np.ndarray]]],
    start: list[np.ndarray],
    max_evaluations: int,
) -> list[np.ndarray] | None:
    """Minimize a function of real arrays by L-BFGS. Return the best arrays, or None if no value was finite."""
    from scipy.optimize import minimize  # here, because the import is slow

    if not start or any(map(np.iscomplexobj, start)):
        return None
    ends = np.cumsum([array.size for array in start])
    values: list[float] = []
    best_arrays = None
    previous_value = math.inf

    def evaluate(point: np.ndarray) -> tuple[float, np.ndarray]:
        nonlocal best_arrays
        if len(values) >= max_evaluations:  # SciPy's own limit does not end a line search.
            raise StopIteration
        parts = np.split(point, ends[:-1])
        arrays = [part.reshape(like.shape).astype(like.dtype) for part, like in zip(parts, start, strict=True)]
        value, gradient = value_and_gradient(arrays)
        if not math.isfinite(value):
            raise StopIteration
        if value < min(values, default=math.inf):
            best_arrays = arrays
        values.append(value)
        return value, _flatten(gradient)

    def stop_if_settled(_point: np.ndarray) -> None:
        """Test the relative decrease. SciPy's own tests depend on the units of the loss."""
        nonlocal previous_value
        if previous_value - values[-1] <= _MIN_RELATIVE_DECREASE * abs(values[-1]):
            raise StopIteration
        previous_value = values[-1]

    with contextlib.suppress(StopIteration), np.errstate(all="ignore"):
        minimize(evaluate, _flatten(start), jac=True, method="L-BFGS-B", tol=0, callback=stop_if_settled)
    return best_arrays


def _flatten(arrays: list[np.ndarray]) -> np.ndarray:
    return np.concatenate([np.ravel(array).astype(np.float64) for array in arrays])
