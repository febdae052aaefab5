"""The best constant prediction, which is the baseline of a training run.

The user's loss hides the model's outputs. But a model that gets the same input in every row predicts a constant. So the
model is fitted to such rows. That problem has as few degrees of freedom as the model has outputs. But a unit that is
off or saturated at this input has no gradient, so the fit has several starts.

The inputs are usually a batch's largest array. But a smaller table that comes first may be the inputs of wider targets.
Tokens and their labels have the same shape. Then each is tried, and the higher loss counts, since constant targets can
be fitted exactly.

If there is no such fit, the constant is the best of the initial prediction and the trained model's for a few rows. On
noise, that beats the model on held-out rows. Tokens get both constants, since a fit can memorize their labels.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence

import numpy as np
from jaxtyping import PyTree

from ...core.errors import InputError
from ...core.models.tensors import import_torch, is_tensor

MAX_FITTED_ROWS = 1024  # The mean of so many targets has a squared error within 0.1% of the best.
ROUNDING = 1e-5  # Losses that differ by a smaller fraction are equal in float32.
TRIED_INPUTS = 8  # The best of so many predictions is near their mean.
SPREAD_ROWS = 100  # They give the standard deviation of squared errors to a fifth.

_MAX_EVALUATIONS = 30
_MIN_EVALUATIONS = 5  # Fewer would leave the prediction near the initial one.
_MAX_COST_FRACTION = 0.1  # of the training's gradients, for a large model
_MAX_PARAMETERS = 10**5  # Of more, only the biases are fitted, since L-BFGS stores many copies.
_MIN_RELATIVE_DECREASE = 1e-4  # in an iteration; a baseline is printed with four digits
_NEUTRAL_BIAS = 0.1  # With weights of 0, it turns each ReLU on, and saturates no sigmoid.
_MIN_RELATIVE_GAIN = 1e-3  # of a further start; a smaller one is the error of a fit that has found the same constant

_Objective = Callable[[list[np.ndarray]], tuple[float, list[np.ndarray]]]  # the value and the gradient


def has_rows(array: PyTree) -> bool:
    """Whether an array is dense and has a first axis."""
    return array.ndim > 0 and (not is_tensor(array) or array.layout is import_torch().strided)


def list_input_indices(columns: Sequence[np.ndarray]) -> list[int]:
    """List which of a batch's arrays may hold its inputs. The list is empty if there is no other array to predict."""
    indices = [i for i, array in enumerate(columns) if not is_padding_mask(array, columns)]
    if len(indices) < 2:
        return []

    # Adding the number of axes breaks a tie in favor of the array with more axes.
    largest = max(indices, key=lambda i: columns[i].size + columns[i].ndim)
    if is_discrete(columns[largest]):
        candidates = [i for i in indices if is_discrete(columns[i]) and columns[i].shape == columns[largest].shape]
    else:
        candidates = [largest]
    is_first_a_table = columns[0].ndim > 1 and not is_discrete(columns[0])
    return [*candidates, 0] if is_first_a_table and largest != 0 else candidates


def is_discrete(array: np.ndarray) -> bool:
    """Whether an array has integers or truth values, which have no mean."""
    return array.dtype.kind in "biu"


def is_padding_mask(array: np.ndarray, columns: Sequence[np.ndarray]) -> bool:
    """Whether each row of an array is a run of ones beside a run of zeros, and the batch has tokens of its shape."""
    has_tokens = any(is_discrete(other) and other.shape == array.shape and np.any(other > 1) for other in columns)
    if array.ndim != 2 or not has_tokens or not np.isin(array, (0, 1)).all():
        return False
    return bool(np.count_nonzero(np.diff(array), axis=1).max() <= 1)


def repeat_row(source: PyTree, row: int, shape: Sequence[int]) -> PyTree:
    """Fill an array of this shape with one row of the array `source`, which is cut or repeated to fit."""
    result = source[np.full(shape[0], row)]
    for axis, (length, source_length) in enumerate(zip(shape, result.shape, strict=False)):
        if length != source_length:
            result = result[(slice(None),) * axis + (np.arange(length) % source_length,)]
    return result


def count_affordable_evaluations(training_cost: float, *, is_large: bool) -> int:
    """Return how often the fit may evaluate its rows, or 0. `training_cost` is in units of one such evaluation."""
    if not is_large:
        return _MAX_EVALUATIONS
    count = int(_MAX_COST_FRACTION * training_cost)
    return min(count, _MAX_EVALUATIONS) if count >= _MIN_EVALUATIONS else 0


def choose_fitted_arrays(shapes: Sequence[Sequence[int]]) -> list[int]:
    """Return the indices of the parameter arrays that the fit changes."""
    is_small = sum(map(math.prod, shapes)) <= _MAX_PARAMETERS
    return [i for i, shape in enumerate(shapes) if is_small or _is_vector(shape)]


def fit_constant(
    value_and_gradient: _Objective,
    initial: list[np.ndarray],
    trained: list[np.ndarray],
    max_evaluations: int,
    *,
    is_large: bool,
) -> list[np.ndarray] | None:
    """Minimize a function of a model's real arrays. Return the best arrays, or None if the fit has failed.

    It fails if no value is finite, or if all gradients are 0, as they are for a loss in NumPy or a count of errors.

    The first start depends on no weights. The `initial` ones serve a model without biases, and are all that a large
    model can afford. The `trained` ones are a start only if they are better than those fits.
    """
    if not initial or not max_evaluations or any(map(np.iscomplexobj, initial)):
        return None
    neutral = [np.full_like(array, _NEUTRAL_BIAS if _is_vector(array.shape) else 0) for array in initial]
    best_value = math.inf
    best_arrays = None
    has_gradient = False

    def objective(arrays: list[np.ndarray]) -> tuple[float, list[np.ndarray]]:
        nonlocal has_gradient
        value, gradient = value_and_gradient(arrays)
        has_gradient = has_gradient or any(map(np.any, gradient))
        return value, gradient

    def is_better(value: float) -> bool:
        return value + _MIN_RELATIVE_GAIN * abs(value) < best_value

    for start in (initial, trained) if is_large else (neutral, initial, trained):
        if start is trained and not is_better(_descend(objective, start, max_evaluations=1)[0]):
            break
        value, arrays = _descend(objective, start, max_evaluations)
        if is_better(value):
            best_value, best_arrays = value, arrays
    return best_arrays if has_gradient else None


def _is_vector(shape: Sequence[int]) -> bool:
    return math.prod(shape) == max(shape, default=1)


def _descend(
    value_and_gradient: _Objective, start: list[np.ndarray], max_evaluations: int
) -> tuple[float, list[np.ndarray] | None]:
    """Run L-BFGS until the function settles or fails. Return the lowest value, and the arrays that have it."""
    from scipy.optimize import minimize  # here, because the import is slow

    values: list[float] = []
    best_arrays = None
    previous_value = math.inf

    def evaluate(point: np.ndarray) -> tuple[float, np.ndarray]:
        nonlocal best_arrays
        if len(values) >= max_evaluations:  # SciPy's own limit does not end a line search.
            raise StopIteration
        arrays = unflatten_arrays(point, start)
        value, gradient = value_and_gradient(arrays)
        if not math.isfinite(value):
            raise StopIteration
        if value < min(values, default=math.inf):
            best_arrays = arrays
        values.append(value)
        return value, flatten_arrays(gradient)

    def stop_if_settled(_point: np.ndarray) -> None:
        """Test the relative decrease. SciPy's own tests depend on the units of the loss."""
        nonlocal previous_value
        if previous_value - values[-1] <= _MIN_RELATIVE_DECREASE * abs(values[-1]):
            raise StopIteration
        previous_value = values[-1]

    with contextlib.suppress(StopIteration, InputError), np.errstate(all="ignore"):
        minimize(evaluate, flatten_arrays(start), jac=True, method="L-BFGS-B", tol=0, callback=stop_if_settled)
    return min(values, default=math.inf), best_arrays


def flatten_arrays(arrays: list[np.ndarray]) -> np.ndarray:
    """Join arrays into one vector of float64."""
    return np.concatenate([np.ravel(array).astype(np.float64) for array in arrays])


def unflatten_arrays(point: np.ndarray, templates: list[np.ndarray]) -> list[np.ndarray]:
    """Split a vector into arrays with the shapes and dtypes of the `templates`."""
    parts = np.split(point, np.cumsum([array.size for array in templates])[:-1])
    return [part.reshape(like.shape).astype(like.dtype) for part, like in zip(parts, templates, strict=True)]
