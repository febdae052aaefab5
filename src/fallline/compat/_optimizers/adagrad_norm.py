"""AdaGrad-Norm in PyTorch's operations; `fallline.descent.adagrad_norm` has the method."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict, Unpack

from ...core.models.tensors import import_torch
from ...descent import adagrad_norm
from ...parts.torch_optimizers.tensors import (
    ParamGroup,
    State,
    local_gradient,
    local_shard,
    split_into_batches,
    state_dtype,
    sum_over_parameters,
)
from .native import NativeOptimizer, decay_weights, default_options

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.optim.optimizer import ParamsT  # pyright: ignore[reportMissingImports]

torch = import_torch()


class _AdaGradNormOptions(TypedDict, total=False):
    initial_accumulator: float
    weight_decay: float


class AdaGradNorm(NativeOptimizer):
    """`fallline.descent.adagrad_norm`, whose options it takes. The norm is that of a group's gradient."""

    def __init__(self, params: ParamsT, lr: float = 1.0, **options: Unpack[_AdaGradNormOptions]):
        super().__init__(params, adagrad_norm, lr, **(default_options(adagrad_norm) | options))

    def _initial_state(self, group: ParamGroup, parameter: Tensor) -> State:
        accumulator = torch.full(
            (), group["initial_accumulator"], dtype=state_dtype(parameter), device=parameter.device
        )
        return {"step": 0, "sum_of_squares": accumulator}

    def _share_state(self, group: ParamGroup) -> State:
        """Let all parameters of a group refer to one state, and return it.

        `torch.distributed.checkpoint` requires a state for each parameter. After loading, some may have none, so the
        one with the most steps is taken.
        """
        states = [self._state_of(group, parameter) for parameter in group["params"]]
        shared = max(states, key=lambda state: state["step"])
        for parameter in group["params"]:
            self.state[parameter] = shared
        return shared

    def _update(self, group: ParamGroup, parameters: list[Tensor]) -> None:
        """Take the step x ← x − lr · g / √S in place, where S sums the squared norms of all gradients so far.

        `parameters` are those of the group that have a gradient. Of a sharded parameter, this process updates only its
        own shard, but the norm is summed over all shards.
        """
        # All parameters of the group share one state, whose sum S grows in place.
        state = self._share_state(group)
        state["step"] += 1

        gradients = {parameter: local_gradient(parameter) for parameter in parameters}
        norms = torch._foreach_norm(list(gradients.values()))
        squared_norm = sum_over_parameters(torch._foreach_pow(norms, 2), parameters)
        accumulator = state["sum_of_squares"]
        accumulator += squared_norm.to(accumulator.device)

        gradient_factor = -float(group["lr"]) * accumulator.rsqrt()

        # A batch has parameters of one device and dtype, which one fused call can update.
        for batch in split_into_batches(parameters):
            weights = [local_shard(parameter) for parameter in batch]
            batch_gradients = [gradients[parameter] for parameter in batch]
            updates = torch._foreach_mul(batch_gradients, gradient_factor.to(batch[0].device))
            decay_weights(group, weights)
            torch._foreach_add_(weights, updates)

    def _convert_optax_state(self, group: ParamGroup, arrays: list[Tensor], step: int) -> list[State]:
        """Give the only leaf of the Optax state to the first parameter. The next step shares it with the others."""
        (accumulator,) = arrays
        states: list[State] = [{} for _ in group["params"]]
        states[0] = {"step": step, "sum_of_squares": accumulator}
        return states
