"""The base of the optimizers whose steps are PyTorch operations on the device of the parameters."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING

import jax

from ...core.models.tensors import import_torch
from ...parts.torch_optimizers.compiled import Factory
from ...parts.torch_optimizers.optax_optimizer import OptaxOptimizer, incompatible_state_error
from ...parts.torch_optimizers.tensors import ParamGroup, State, is_sharded, parameter_names, shard_like

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

torch = import_torch()


class NativeOptimizer(OptaxOptimizer):
    """An optimizer that takes the steps of its `factory` without JAX. The factory supplies defaults and checks.

    A step reads no value of a tensor on the host, so counters are Python integers. The state of a whole group is kept
    with a trained parameter, because `torch.distributed.checkpoint` does not restore the state of a frozen one.
    """

    def _update(self, group: ParamGroup, parameters: list[Tensor]) -> None:
        """Update `parameters`, which are those of the group that have a gradient, and their state."""
        raise NotImplementedError

    def _initial_state(self, group: ParamGroup, parameter: Tensor) -> State:
        """Return the state of one parameter before its first step."""
        raise NotImplementedError

    def _initial_group_state(self, group: ParamGroup, parameter: Tensor) -> State:
        """Return the state of a whole group before its first step, which `parameter` keeps beside its own."""
        return {}

    def _convert_optax_state(self, group: ParamGroup, arrays: list[Tensor], step: int) -> list[State]:
        """Return the state of each parameter from the leaves of an Optax state, which release 0.2 stored."""
        raise NotImplementedError

    def _step(self, group: ParamGroup, loss: Tensor | float | None) -> None:
        """Update those parameters of a group that have a gradient. The loss is not needed."""
        distinct = dict.fromkeys(group["params"])  # a tied parameter may be listed twice
        parameters = [parameter for parameter in distinct if parameter.grad is not None and parameter.numel()]
        if not parameters:
            return

        # Autocast would round the matrix products of a step to 16 bits.
        with torch.no_grad(), torch.autocast(_autocast_device(parameters[0]), enabled=False):
            self._update(group, parameters)

    def _state_of(self, group: ParamGroup, parameter: Tensor) -> State:
        """Return the state of a parameter, which is created at its first use."""
        if not self.state[parameter]:
            self.state[parameter] = self._initial_state(group, parameter)
        return self.state[parameter]

    def _can_shard(self, group: ParamGroup) -> bool:
        return True

    def _check_options(self, group: ParamGroup) -> None:
        """Let the factory check the options of a group, without running JAX."""
        check_by_tracing(lambda: OptaxOptimizer._check_options(self, group))

    def _load(self, group: ParamGroup, stored: list[State]) -> None:
        """Restore the saved state of each parameter in a group.

        `stored` has one dictionary for each parameter. The dictionary is empty if the parameter has taken no step.

        **Raises:** `InputError` for the state of another optimizer or model.
        """
        # An old checkpoint stores the leaves of one Optax state under the first parameter.
        first_state = stored[0]
        saved_states = stored
        if "arrays" in first_state:
            try:
                saved_states = self._convert_optax_state(group, list(first_state["arrays"]), int(first_state["step"]))
            except (IndexError, RuntimeError, ValueError) as error:  # too few arrays, or of other shapes
                raise incompatible_state_error() from error

        for parameter, saved in zip(group["params"], saved_states, strict=True):
            if saved:
                self.state[parameter] = self._restore_parameter_state(group, parameter, saved)

    def _restore_parameter_state(self, group: ParamGroup, parameter: Tensor, saved: State) -> State:
        """Rebuild one parameter's saved state, with the dtypes, the device and the sharding of a fresh state.

        **Raises:** `InputError` if the saved state has other keys or shapes than a fresh state.
        """
        template = self._initial_state(group, parameter)

        # One parameter also keeps the state that the whole group shares, and so has further keys.
        if template.keys() != saved.keys():
            template |= self._initial_group_state(group, parameter)
        if template.keys() != saved.keys():
            raise incompatible_state_error()
        return {name: _restore_entry(template[name], saved[name]) for name in template}


def _autocast_device(parameter: Tensor) -> str:
    """Return the type of the parameter's device, or "cpu" if autocast does not know that type."""
    return parameter.device.type if torch.amp.is_autocast_available(parameter.device.type) else "cpu"


def _restore_entry(initial: Tensor | int, saved: Tensor) -> Tensor | int:
    """Return a saved counter or tensor of a state, with the dtype, the device and the sharding of its `initial` value.

    **Raises:** `InputError` if a tensor was saved with another shape.
    """
    if isinstance(initial, int):
        return int(saved)
    if not torch.is_tensor(saved) or saved.shape != initial.shape:
        raise incompatible_state_error()

    if not is_sharded(saved):
        return initial.copy_(shard_like(saved.to(initial.device), initial))
    if is_sharded(initial):
        return initial.copy_(saved)
    return initial.copy_(saved.full_tensor())


def check_by_tracing(call_factory: Callable[[], object]) -> None:
    """Call a factory for the errors that it raises, while JAX only traces, so that nothing is compiled or allocated."""

    def discard_result() -> None:
        call_factory()

    jax.eval_shape(discard_result)


def default_options(factory: Factory) -> dict[str, object]:
    """Return the options that a factory takes after the learning rate, with their defaults."""
    _, *options = inspect.signature(factory).parameters.values()
    return {option.name: option.default for option in options}


def optax_leaf_order(group: ParamGroup) -> list[int]:
    """Return the indices of a group's parameters in the order of the leaves of an Optax state, which is by name."""
    names = parameter_names(group)
    return sorted(range(len(names)), key=lambda index: names[index])


def decay_weights(group: ParamGroup, weights: list[Tensor]) -> None:
    """Apply the group's weight decay in place, decoupled from the gradient as in AdamW."""
    if group["weight_decay"]:
        torch._foreach_mul_(weights, 1 - float(group["lr"]) * group["weight_decay"])
