"""The mean loss over all of the user's batches, which `top_eigenvalues`, `spectrum` and `loss_surface` examine."""

from __future__ import annotations

import jax
import numpy as np
from jaxtyping import PyTree

from ..core.errors import InputError
from ..core.models.model import Vector
from ..core.models.torch_model import TorchModel
from ..core.running.setup import as_random_key
from .batches import count_batch_examples
from .training import Training


class Landscape(Training):
    """A training whose batches all count, by their rows. `value` is its mean loss, and `seed` seeds random vectors."""

    def __init__(self, loss: object, model: PyTree, batches: object, optimizer: object, state: PyTree, key: object):
        key_data = jax.random.key_data(as_random_key(key, "the measurement"))
        self.seed = int(np.random.default_rng(np.asarray(key_data)).integers(2**31))
        super().__init__(loss, model, batches, optimizer, state, key, reads_all=True)
        self.indices = range(len(self.batches))
        self.row_counts = [count_batch_examples(batch) for batch in self.batches]
        self.sqrt_rates = self._compute_sqrt_rates(optimizer_name=type(optimizer).__name__)

        losses = [self.loss(self.x, i) for i in self.indices]
        for i in np.flatnonzero(~np.isfinite(losses)):
            raise InputError("loss", f"{losses[i]} for batches[{i}]", "a finite number; `diagnose` finds the cause")
        self.value = float(np.average(losses, weights=self.row_counts))

    def mean_loss(self, x: PyTree, change: Vector | None = None) -> float:
        """Return the mean loss of all rows at x + change, or infinity if it is not finite."""
        x = x if change is None else self.add_to_parameters(x, change)
        total = sum(count * self.loss(x, i) for i, count in enumerate(self.row_counts))
        return total / sum(self.row_counts) if np.isfinite(total) else np.inf

    def hessian_product(self, x: PyTree, v: Vector, i: int) -> Vector:
        """Weight the product of batch `i`, so that the plain mean over all batches is the mean over their rows."""
        image = super().hessian_product(x, v, i)
        image *= self.row_counts[i] * len(self.batches) / sum(self.row_counts)
        return image

    def to_model_shape(self, vector: Vector) -> PyTree:
        """Give a flat vector the shape of a gradient: tensors by name in PyTorch, and a pytree in JAX."""
        return self.model.split_by_name(vector) if isinstance(self.model, TorchModel) else self.model.point(vector)

    def _compute_sqrt_rates(self, optimizer_name: str) -> Vector | None:
        """Return the square roots of the optimizer's per-coordinate learning rates, or None without an optimizer."""
        response = self.compute_response()
        if response is None:
            return None
        if not response.is_linear:
            expected = "one with a rate for each coordinate, such as SGD or Adam, after at least one step"
            raise InputError("optimizer", got=optimizer_name, expected=expected)
        return self.to_device(response.rates) ** 0.5
