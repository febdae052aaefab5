"""A `FiniteSum` of a network in training mode; see `model_state`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree

from . import model_state
from ._row_blocks import check_losses_or_mean, require_rows, row_count
from .problem import EmpiricalRisk, FiniteSum, Problem, refuse_group

__all__ = ["NetworkSum"]


class NetworkSum(EmpiricalRisk):
    """A `FiniteSum` whose minibatch gradients are in training mode. All other oracles have dropout off."""

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"minibatch"}  # examples are coupled by their batch

    loss: Callable[..., Any] = eqx.field(static=True, default=None)  # type: ignore[assignment]
    rebuild: Any = None

    def __init__(self, problem: FiniteSum, rebuild: Any):
        refuse_group(problem)
        super().__init__(problem.data, problem.batch_size)
        self.loss = problem.loss
        self.rebuild = rebuild
        self.declared_bound = problem.declared_bound

    @property
    def random(self) -> bool:
        return self.batch_size is not None or model_state.uses_randomness(self.loss, self.rebuild)

    @property
    def label(self) -> str:
        return f"FiniteSum({getattr(self.loss, '__name__', type(self.loss).__name__)}) in training mode"

    def losses(self, x: PyTree, batch: PyTree) -> Float[Array, " rows"]:
        return require_rows(self._losses_or_mean(x, batch), batch)

    def _losses_or_mean(self, x: PyTree, batch: PyTree, key: Array | None = None) -> Array:
        losses = model_state.call_loss(self.loss, self.rebuild, x, batch, key)[0]
        check_losses_or_mean(losses, row_count(batch))
        return losses

    def sample(self, key: Array) -> PyTree:
        return self.data if self.batch_size is None else super().sample(key)

    def minibatch(self, x: PyTree, key: Array) -> tuple[Float[Array, ""], PyTree]:
        batch = self.sample(key)
        dropout_key = jax.random.fold_in(key, 1)
        value, gradient = jax.value_and_grad(lambda x: jnp.mean(self._losses_or_mean(x, batch, dropout_key)))(x)
        return value, jax.tree.map(jnp.conj, gradient)

    @eqx.filter_jit
    def statistics(self, x: PyTree) -> model_state.Statistics:
        """Estimate the network's running statistics for the parameters `x`, from random minibatches."""

        def advance(statistics: model_state.Statistics, key: Array) -> Any:
            return model_state.call_loss(self.loss, self.rebuild, x, self.sample(key), None, statistics)[1]

        return model_state.estimate_statistics(
            advance, model_state.get_running_statistics(self.rebuild(x)), jax.random.key(0)
        )
