"""A check that the result of a majority vote reaches the optimizer as ±1."""

from __future__ import annotations

import importlib
import weakref
from typing import TYPE_CHECKING

from ...core.errors import warn_user

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]

__all__ = ["VoteCheck"]

_MIN_VOTE_SIZE = 0.1  # below this, training is an order of magnitude slower than its learning rate says


class VoteCheck:
    """Checks the gradients at the first step that an optimizer takes with these parameters.

    The optimizer is not known, so this uses the hook that PyTorch calls before the steps of all optimizers.
    """

    def __init__(self, parameters: list[Tensor]):
        """Register a global hook that checks the gradients of these parameters before any optimizer's step."""
        self._parameters = set(parameters)
        self._has_voted = False
        self._is_done = False

        # The hook refers to this object weakly, so that it does not keep the model alive.
        weak_check = weakref.WeakMethod(self._before_step)

        def check_if_alive(optimizer: Optimizer, *_: object) -> None:
            check = weak_check()
            if check is not None:
                check(optimizer)

        handle = importlib.import_module("torch.optim.optimizer").register_optimizer_step_pre_hook(check_if_alive)

        # The hook is removed when `_remove` is called, or else when this object is collected.
        self._remove = weakref.finalize(self, handle.remove)

    def on_backward(self) -> None:
        """Note a vote. The hook is removed here, since it cannot be while PyTorch runs through its hooks."""
        self._has_voted = True
        if self._is_done:
            self._remove()

    def _before_step(self, optimizer: Optimizer) -> None:
        """Warn if gradient clipping or a `GradScaler` has shrunk the result of a majority vote.

        The hook `majority_vote` replaces each entry of the gradient by ±1, the sign that most processes have sent.
        Unless that hook is given the `GradScaler`, the scaler divides these signs by its loss scale. The check is made
        once, at the first step with a nonzero gradient.
        """
        if self._is_done or not self._has_voted:
            return
        gradient = self._find_voted_gradient(optimizer)
        if gradient is None:  # this is the optimizer of another model
            return

        # A fused optimizer is handed the `GradScaler`'s scale, and divides by it only inside its step.
        loss_scale = getattr(optimizer, "grad_scale", None)
        vote_magnitude = float(gradient.abs().max())
        if loss_scale is not None:
            vote_magnitude /= float(loss_scale)

        # A gradient of zeros or NaN tells nothing, so the next step is checked instead.
        is_informative = vote_magnitude > 0
        self._is_done = is_informative
        if is_informative and vote_magnitude < _MIN_VOTE_SIZE:
            warn_user(
                f"majority_vote: the votes of ±1 reach the optimizer as ±{vote_magnitude:.2g}, so training will stall; "
                "pass a GradScaler as `scaler=`, and do not clip the gradients"
            )

    def _find_voted_gradient(self, optimizer: Optimizer) -> Tensor | None:
        """Return the gradient of the optimizer's first parameter that was voted on, or None if it has none."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter in self._parameters and parameter.grad is not None:
                    return parameter.grad
        return None
