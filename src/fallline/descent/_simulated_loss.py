"""`SimulatedLoss`: the losses of a simulator in NumPy as a function in JAX, with a gradient by differences."""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike, Float, PyTree

from ..core.errors import InputError, summarize_error
from ..core.objectives.host_calls import pure_host_callback, recording_callback_error

__all__ = ["SimulatedLoss"]

_Simulator = Callable[[np.ndarray, PyTree], ArrayLike]


class SimulatedLoss:
    """The losses `simulate(targets, labels)`, of which each depends only on its own row.

    So a central difference moves one entry of all rows at once, and a gradient takes two runs for each entry of a row.
    """

    def __init__(self, simulate: _Simulator):
        self.__wrapped__ = simulate  # A checkpoint's fingerprint of the run covers this.
        self.__name__ = getattr(simulate, "__name__", type(simulate).__name__)

    def __call__(self, targets: Float[Array, "rows ..."], labels: PyTree) -> Float[Array, " rows"]:
        def call_back(function: _Simulator, shape: tuple[int, ...], targets: Array, labels: PyTree) -> Array:
            result_type = jax.ShapeDtypeStruct(shape, targets.dtype)
            callback = _Callback(function, targets.dtype)
            return pure_host_callback(callback, result_type, targets, labels, vmap_method="sequential")

        @jax.custom_jvp
        def losses(targets: Array, labels: PyTree) -> Array:
            return call_back(self.run, targets.shape[:1], targets, labels)

        @losses.defjvp
        def differentiate(arguments: tuple[Array, PyTree], tangents: tuple[Array, PyTree]) -> tuple[Array, Array]:
            targets, labels = arguments
            gradients = call_back(self._estimate_gradients, targets.shape, targets, labels)
            return losses(targets, labels), jnp.sum((gradients * tangents[0]).reshape(len(targets), -1), axis=1)

        return losses(targets, labels)

    def run(self, targets: np.ndarray, labels: PyTree) -> np.ndarray:
        """Call the simulator on copies of its arguments, and check that it returns one real loss for each row."""
        expected = f"one real loss for each of the {len(targets)} rows"
        try:
            losses = np.asarray(self.__wrapped__(np.array(targets, np.float64), jax.tree.map(np.array, labels)))
        except Exception as error:
            raise InputError("loss", f"a function that fails with {summarize_error(error)}", expected) from error
        if losses.shape != targets.shape[:1] or losses.dtype.kind != "f":
            raise InputError("loss", f"{losses.dtype}{list(losses.shape)}", expected)
        return losses

    def _estimate_gradients(self, targets: np.ndarray, labels: PyTree) -> np.ndarray:
        """Return the gradient of each row's loss with respect to that row's targets."""
        columns = np.array(targets, np.float64).reshape(len(targets), -1)
        gradients = np.zeros_like(columns)

        # The step ε^(1/3) balances truncation and rounding. A simulator may compute in float32, whatever it returns.
        typical_sizes = np.sqrt(np.mean(columns**2, axis=0))
        sizes = np.maximum(np.abs(columns), np.where(typical_sizes > 0, typical_sizes, 1))
        steps = np.finfo(targets.dtype).eps ** (1 / 3) * sizes
        for j in range(columns.shape[1]):
            shift = np.zeros_like(columns)
            shift[:, j] = steps[:, j]
            ahead = self.run((columns + shift).reshape(targets.shape), labels)
            behind = self.run((columns - shift).reshape(targets.shape), labels)
            gradients[:, j] = (ahead - behind) / (2 * steps[:, j])
        return gradients.reshape(targets.shape)


class _Callback:
    """What JAX calls. It gives the result the `dtype` of the run."""

    def __init__(self, function: _Simulator, dtype: np.dtype):
        self.__wrapped__ = function
        self._dtype = dtype

    def __call__(self, targets: np.ndarray, labels: PyTree) -> np.ndarray:
        with recording_callback_error():
            return np.asarray(self.__wrapped__(np.asarray(targets), labels), self._dtype)
