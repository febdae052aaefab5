"""Read the single output of a binary classifier, a logit or a probability, as a score that is positive for class 1."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING

import jax
import numpy as np
from jaxtyping import Array, ArrayLike, Float

from ..core.models._torch_products import intercept_torch_calls
from ..core.tracing.marks import Operation, follow_marks

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

__all__ = ["has_single_output", "returns_probabilities", "score_probabilities", "score_torch_probabilities"]

_PROBED_ROWS = 32  # few enough for the memory of any model
_PROBE_DISTANCES = (3, 1000)  # in units of the largest input; a network without saturation is linear far away
_RESHAPING_PRIMITIVES = frozenset({"reshape", "squeeze", "broadcast_in_dim", "slice", "convert_element_type", "copy"})


def has_single_output(shape: tuple[int, ...], rows: int) -> bool:
    """Return whether an output of this shape has one number for each of so many inputs."""
    return shape in ((rows,), (rows, 1))


def returns_probabilities(model: Callable[[np.ndarray], ArrayLike], x: np.ndarray) -> bool:
    """Return whether a model of rows stays between 0 and 1, on the inputs `x` and far from them.

    The inputs alone would not do, since the logits of a weak classifier may all lie in that range.
    """

    def is_in_range(rows: np.ndarray) -> bool:
        outputs = np.asarray(model(rows))
        return not np.any((outputs < 0) | (outputs > 1))

    if not all(is_in_range(x[start : start + _PROBED_ROWS]) for start in range(0, len(x), _PROBED_ROWS)):
        return False

    rows = x[np.arange(_PROBED_ROWS) % len(x)]
    directions = np.random.default_rng(0).normal(size=rows.shape) * (np.abs(x).max() or 1.0)
    try:
        return all(is_in_range((rows + distance * directions).astype(x.dtype)) for distance in _PROBE_DISTANCES)
    except ValueError, AssertionError:  # The model checks the range of its inputs.
        return True


def score_probabilities(model: Callable[[Array], Array], x: Array) -> Float[Array, " rows"]:
    """Return the logits if a model of rows ends in a sigmoid, and otherwise its probabilities less ½.

    In float32 the sigmoid of a logit above 17 is exactly 1, and gives an attack no gradient.
    """
    program = jax.make_jaxpr(lambda rows: model(rows))(x)  # JAX would reuse the program of a model that has changed
    final_sigmoids: list[int] = []

    def run(rows: Array, skipped_sigmoid: int = 0) -> Array:
        """Run the model. Its sigmoids are numbered from 1, and mark their results; other values have the mark 0."""
        numbers = itertools.count(1)

        def mark(
            operation: Operation, operands: list[Array], marks: list[int | None]
        ) -> tuple[list[Array] | None, int]:
            if operation.name == "logistic":
                number = next(numbers)
                return (operands if number == skipped_sigmoid else None), number
            only_reshapes = operation.name in _RESHAPING_PRIMITIVES and operation.result.size == operands[0].size
            return None, (marks[0] or 0) if only_reshapes else 0

        (result,), (final_sigmoid,) = follow_marks(program, [rows], [0], mark)
        final_sigmoids.append(final_sigmoid or 0)
        return result

    jax.eval_shape(run, x)
    scores = run(x, final_sigmoids[0]) if final_sigmoids[0] else model(x) - 0.5
    return scores.reshape(len(x))


def score_torch_probabilities(model: Callable[[Tensor], Tensor], x: Tensor) -> Tensor:
    """Do for a PyTorch function what `score_probabilities` does for one of JAX."""
    sigmoid_arguments: list[Tensor] = []

    def record(function: Callable[..., object], args: tuple, kwargs: dict) -> object:
        if getattr(function, "__name__", "") in ("sigmoid", "special_expit") and args:
            sigmoid_arguments[:] = args[:1]
        return function(*args, **kwargs)

    with intercept_torch_calls(record):
        probabilities = model(x).flatten()
    ends_in_sigmoid = sigmoid_arguments and sigmoid_arguments[0].sigmoid().flatten().equal(probabilities)
    return sigmoid_arguments[0].flatten() if ends_in_sigmoid else probabilities - 0.5
