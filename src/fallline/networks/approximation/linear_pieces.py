"""The linear pieces of a ReLU network along a line: exact, by solving for each unit's kink, layer after layer."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float, PyTree

from ...core.arrays import inputs, trees
from ...core.errors import InputError
from ...core.models.entry import takes_modules
from ...core.results._outcome import Outcome
from ...parts.dense import as_network
from ...parts.layers import cut

__all__ = ["LinearPieces", "linear_pieces"]

_ROUNDING_ERROR = 1e-14  # of the outputs in float64, relative to their values and slopes
_MIN_KINK_DISTANCE = 1e-13  # closer kinks are one kink that rounding has split


@dataclasses.dataclass(frozen=True, eq=False)
class LinearPieces(Outcome):
    """The pieces from x₀ to x₁: the `breakpoints` t between them, and the `slopes` of the outputs in t, one a row."""

    breakpoints: Float[np.ndarray, " pieces-1"]
    slopes: Float[np.ndarray, "pieces outputs"]

    def __len__(self) -> int:
        return len(self.slopes)

    def __str__(self) -> str:
        return f"{len(self)} linear pieces; the steepest has the slope {np.abs(self.slopes).max():.3g}"


@takes_modules("model", form="layers")
def linear_pieces(model: PyTree, x0: npt.ArrayLike, x1: npt.ArrayLike) -> LinearPieces:
    """Find the linear pieces of a network f along a segment: those of f(x₀ + t (x₁ − x₀)) for t from 0 to 1.

    **Arguments:** `model` — a network with ReLUs: an Equinox or Flax NNX model, or a list of `(weights, bias)`; `x0`,
    `x1` — two inputs of one shape.

    It computes in float64. **Raises:** `InputError` for networks with other activations.

    **Returns:** a `LinearPieces` with the breakpoints and slopes.

    **Example:** The network max(x, 0) − 2 max(x − 1, 0) has three linear pieces between −1 and 3.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> model = [(np.array([[1.0], [1.0]]), np.array([0.0, -1.0])), (np.array([[1.0, -2.0]]), np.zeros(1))]
    >>> pieces = fl.networks.linear_pieces(model, np.array([-1.0]), np.array([3.0]))
    >>> print(len(pieces), pieces.breakpoints)
    3 [0.25 0.5 ]
    ```
    """
    with jax.enable_x64(True):
        start = np.asarray(inputs.as_floats("x0", x0, "an input of the model"))
        end = np.asarray(inputs.as_floats("x1", x1, "an input of the model"))
        if start.shape != end.shape:
            raise InputError(
                "x1", got=trees.describe_array(end), expected=f"an input like x0, {trees.describe_array(start)}"
            )

        # `evaluate(times)` gives the inputs of each layer of ReLUs, and last the outputs, with a row for each time t.
        params, rebuild = inputs.split_parameters(as_network(model), name="model")
        params, start, end = jax.tree.map(lambda leaf: jnp.asarray(leaf, jnp.float64), (params, start, end))
        evaluate = functools.partial(_evaluate_layers, params, rebuild, start, end - start)

        # Find the kinks layer by layer. Between those of the earlier layers, a layer's inputs are linear in t, so
        # linear interpolation gives their zeros exactly.
        times = np.array([0.0, 1.0])
        layer_values = evaluate(times)
        for layer in range(len(layer_values) - 1):
            times = _insert_zero_crossings(times, layer_values[layer])
            layer_values = evaluate(times)
    return _merge_pieces(times, outputs=layer_values[-1])


def _insert_zero_crossings(times: np.ndarray, values: Float[np.ndarray, "times units"]) -> np.ndarray:
    """Return the sorted `times`, together with the zeros of several piecewise linear functions.

    Each column of `values` has one function at the given times, and the function is linear between them. Times that
    nearly coincide are merged.
    """
    left_values = values[:-1]
    right_values = values[1:]
    changes_sign = left_values * right_values < 0

    # Linear interpolation locates each zero as a fraction of its interval.
    intervals, _ = np.nonzero(changes_sign)
    fractions = left_values[changes_sign] / (left_values[changes_sign] - right_values[changes_sign])
    zeros = times[intervals] + fractions * np.diff(times)[intervals]

    all_times = np.sort(np.concatenate([times, zeros]))
    is_distinct = np.concatenate([[True], np.diff(all_times) > _MIN_KINK_DISTANCE])
    return all_times[is_distinct]


def _merge_pieces(times: np.ndarray, outputs: Float[np.ndarray, "times outputs"]) -> LinearPieces:
    """Compute the slopes between the times, and join neighboring pieces whose slopes agree up to rounding."""
    lengths = np.diff(times)
    slopes = np.diff(outputs, axis=0) / lengths[:, None]

    # The shorter a piece, the less exactly its slope is known.
    slope_errors = _ROUNDING_ERROR * (np.abs(slopes).max() + np.abs(outputs).max()) / lengths
    slope_changes = np.abs(np.diff(slopes, axis=0)).max(axis=1)
    is_kink = slope_changes > slope_errors[:-1] + slope_errors[1:]
    begins_piece = np.concatenate([[True], is_kink])
    return LinearPieces(breakpoints=times[1:-1][is_kink], slopes=slopes[begins_piece])


def _evaluate_layers(
    params: PyTree, rebuild: Callable[[PyTree], PyTree], start: Array, direction: Array, times: np.ndarray
) -> list[np.ndarray]:
    """Return the inputs of each layer of ReLUs, and last the outputs, at `start` + t `direction` for all times t."""
    # The times are padded to a power of 4, so that only a few shapes are compiled.
    padded_count = 4 ** int(np.ceil(np.log(len(times)) / np.log(4)))
    padded_times = np.pad(times, (0, padded_count - len(times)), mode="edge")
    layer_values = _trace_layers(params, rebuild, start, direction, jnp.asarray(padded_times))
    return [np.asarray(values)[: len(times)] for values in layer_values]


@eqx.filter_jit
def _trace_layers(
    params: PyTree, rebuild: Callable[[PyTree], PyTree], start: Array, direction: Array, times: Array
) -> list[Array]:
    """Evaluate the ReLU network `rebuild(params)` at the points start + t · direction, for each t in `times`.

    Return the preactivations of each hidden layer, followed by the outputs. Each array has a row for each time. An
    activation other than ReLU raises `InputError`.
    """

    def evaluate_at(t: Array) -> list[Array]:
        trace = cut(rebuild(params), start + t * direction)
        other_activations = sorted(set(trace.names) - {"relu"})
        if other_activations:
            raise InputError(
                "model", got=f"a network with {', '.join(other_activations)}", expected="ReLUs between its layers"
            )
        return [jnp.ravel(values) for values in (*trace.preactivations, trace.result)]

    return jax.vmap(evaluate_at)(times)
