"""diffGrad in PyTorch's operations; `fallline.descent.diffgrad` has the method."""

from __future__ import annotations

from typing import TYPE_CHECKING

import optax

from ...core.models.tensors import import_torch
from ...descent import diffgrad
from ...parts.torch_optimizers.tensors import (
    ParamGroup,
    State,
    local_gradient,
    local_shard,
    split_into_batches,
    zero_state,
)
from .native import NativeOptimizer, optax_leaf_order

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.optim.optimizer import ParamsT  # pyright: ignore[reportMissingImports]

torch = import_torch()

_STATE_TENSORS = ("exp_avg", "exp_avg_sq", "previous_grad")  # in the order of the Optax state


class DiffGrad(NativeOptimizer):
    """`fallline.descent.diffgrad`, with PyTorch's names for its arguments. `weight_decay` is added to the gradient."""

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
    ):
        super().__init__(params, _diffgrad, lr, betas=betas, eps=eps, weight_decay=weight_decay)

    def _initial_state(self, group: ParamGroup, parameter: Tensor) -> State:
        return {"step": 0} | {name: zero_state(parameter) for name in _STATE_TENSORS}

    def _update(self, group: ParamGroup, parameters: list[Tensor]) -> None:
        """Count the step, and update together the parameters that have taken equally many."""
        for parameter in parameters:
            self._state_of(group, parameter)["step"] += 1
        for batch in split_into_batches(parameters, key=lambda parameter: self.state[parameter]["step"]):
            self._update_batch(group, batch)

    def _update_batch(self, group: ParamGroup, batch: list[Tensor]) -> None:
        """Take diffGrad's step in place, for parameters of one device and dtype that have taken equally many steps.

        It is Adam's step, with each entry damped by the friction sigmoid(|previous gradient − gradient|). Of a sharded
        parameter and its state, only this process's shard is updated.
        """
        first_decay, second_decay = map(float, group["betas"])
        states = [self.state[parameter] for parameter in batch]
        first_moments = [local_shard(state["exp_avg"]) for state in states]
        second_moments = [local_shard(state["exp_avg_sq"]) for state in states]
        previous_gradients = [local_shard(state["previous_grad"]) for state in states]
        weights = [local_shard(parameter) for parameter in batch]
        gradients = [local_gradient(parameter) for parameter in batch]
        if group["weight_decay"]:
            gradients = torch._foreach_add(gradients, weights, alpha=group["weight_decay"])

        # Update Adam's running averages of the gradient and of its square.
        torch._foreach_lerp_(first_moments, gradients, 1 - first_decay)
        torch._foreach_mul_(second_moments, second_decay)
        torch._foreach_addcmul_(second_moments, gradients, gradients, 1 - second_decay)

        # The friction times the first moment is computed in the memory of the previous gradient.
        numerators = previous_gradients
        torch._foreach_sub_(numerators, gradients)
        torch._foreach_abs_(numerators)
        torch._foreach_sigmoid_(numerators)
        torch._foreach_mul_(numerators, first_moments)

        # The bias corrections go into ε and the learning rate, which saves a pass over the tensors.
        step = states[0]["step"]
        second_moment_correction = (1 - second_decay**step) ** 0.5
        denominators = torch._foreach_sqrt(second_moments)
        torch._foreach_add_(denominators, group["eps"] * second_moment_correction)
        step_size = float(group["lr"]) * second_moment_correction / (1 - first_decay**step)

        torch._foreach_addcdiv_(weights, numerators, denominators, -step_size)

        # The numerators are no longer needed, so their memory takes the gradient for the next step.
        torch._foreach_copy_(previous_gradients, gradients)

    def _convert_optax_state(self, group: ParamGroup, arrays: list[Tensor], step: int) -> list[State]:
        """Distribute the leaves of an Optax state, of which the first is the count, among the parameters."""
        states: list[State] = [{"step": step} for _ in group["params"]]
        destinations = [(name, index) for name in _STATE_TENSORS for index in optax_leaf_order(group)]
        for (name, index), array in zip(destinations, arrays[1:], strict=True):
            states[index][name] = array
        return states


def _diffgrad(
    lr: float, betas: tuple[float, float], eps: float, weight_decay: float = 0.0
) -> optax.GradientTransformation:
    """Make the Optax transformation from options with PyTorch's names."""
    first_decay, second_decay = betas
    return diffgrad(lr, first_decay, second_decay, eps, weight_decay=weight_decay)
