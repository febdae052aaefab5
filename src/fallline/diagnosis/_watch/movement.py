"""Whether the weights change in a loop in which no optimizer makes a step, as with updates written by hand."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import TYPE_CHECKING

from ...core.models._torch_gradients import walk_autograd_graph
from ...core.models.tensors import import_torch
from .steps import checksum, find_parameter_with_gradient

if TYPE_CHECKING:
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]


class WeightChangeDetector:
    """Compares checksums of weights with their first values, without keeping the weights alive.

    Where there are backward passes, one parameter with a gradient stands for all. Otherwise all weights are read.
    """

    def __init__(self) -> None:
        self.has_any_weight_changed = False
        self._first_checksums_by_model: weakref.WeakKeyDictionary[nn.Module, float] = weakref.WeakKeyDictionary()
        self._tracked_parameter: weakref.ref[Tensor] | None = None
        self._first_checksum = 0.0
        self._has_parameter_changed = False

    @property
    def has_tracked_parameter(self) -> bool:
        """Whether a parameter that gets a gradient has been found."""
        return self._tracked_parameter is not None

    def compare_all_weights(self, models: Iterable[nn.Module]) -> None:
        """Note whether the trainable weights of a model differ from those at its first reading."""
        is_lazy = import_torch().nn.parameter.is_lazy
        for model in models:
            total = sum(checksum(p) for p in model.parameters() if p.requires_grad and not is_lazy(p))
            first_total = self._first_checksums_by_model.setdefault(model, total)
            self.has_any_weight_changed |= first_total != total

    def track_parameter_with_gradient(self, models: Iterable[nn.Module]) -> None:
        """Follow a parameter of these models whose gradient is not 0, if there is one."""
        self._track_parameter(find_parameter_with_gradient([p for model in models for p in model.parameters()]))

    def track_first_autograd_leaf(self, loss: Tensor) -> None:
        """Follow the first leaf of the autograd graph behind a loss, if there is one."""
        leaves = (function.variable for function in walk_autograd_graph(loss) if hasattr(function, "variable"))
        self._track_parameter(next(leaves, None))

    def _track_parameter(self, parameter: Tensor | None) -> None:
        if parameter is None:
            self._tracked_parameter = None
        else:
            self._first_checksum = checksum(parameter)
            self._tracked_parameter = weakref.ref(parameter)

    def compare_tracked_parameter(self) -> None:
        """Note whether the followed parameter has changed, since it may have been freed by the end of the loop."""
        self._has_parameter_changed = not self.is_parameter_unchanged()

    def is_parameter_unchanged(self) -> bool:
        """Return whether the followed parameter still has its first value, or had it when it was last compared."""
        parameter = None if self._tracked_parameter is None else self._tracked_parameter()
        if parameter is None:
            return not self._has_parameter_changed
        return checksum(parameter) == self._first_checksum
