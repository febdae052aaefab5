"""Steps of a `torch.optim.Optimizer`, made by a copy of it on copies of the parameters."""

from __future__ import annotations

import collections
import copy
import inspect
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np

from ..core.errors import InputError, summarize_error
from ..core.models._torch_private import get_hook_tables
from ..core.models.model import Vector
from ..core.models.tensors import import_torch
from ..core.models.torch_model import TorchModel
from ..core.models.torch_random import preserving_random_state
from ._torch_optimizer import NEGLIGIBLE_RATE_FRACTION, get_peak_rate, list_optimized_parameters, unwrap_optimizer
from .optimizer_response import Response
from .steps import Run

if TYPE_CHECKING:
    from jaxtyping import Array
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]

__all__ = ["TorchOptimizerAdapter"]

type _Options = Mapping[str, Any]  # a parameter group, or the state of one parameter, as PyTorch types them


class _TorchOptimizerState(NamedTuple):
    """An optimizer and its parameters."""

    optimizer: Optimizer
    parameters: list[Tensor]
    x: Vector = None  # the flat vector of which the parameters of a copy are views; None for the user's own optimizer
    resets_averages: bool = False  # whether a copy begins without the momentum and the averages


def _copy_optimizer(original: Optimizer, replacement_by_id: Mapping[int, object]) -> Optimizer:
    """Return a deep copy of an optimizer, without its hooks and its scheduler.

    An object whose `id` is in `replacement_by_id` is not copied, but replaced by the given object.
    """
    duplicate = object.__new__(type(original))

    # `deepcopy` treats the entries of its memo as copies that it has already made.
    memo = {**replacement_by_id, id(original): duplicate}
    hook_tables = get_hook_tables(original)
    for name, value in vars(original).items():
        if name in hook_tables:
            empty_collection = type(value)()
            vars(duplicate)[name] = empty_collection
        elif name != "step":  # a scheduler puts a wrapper there, which is bound to the original
            vars(duplicate)[name] = copy.deepcopy(value, memo)
    return duplicate


class TorchOptimizerAdapter:
    """The optimizer of a module, with its groups and its present learning rates.

    With `restarts`, a schedule that is at 0, as after the `Trainer`, continues at half of its peak: its usual mean.
    """

    def __init__(self, optimizer: object, state: object, model: TorchModel, restarts: bool = False):
        """Check that `optimizer` belongs to `model` and needs no closure. `state` is None or the optimizer itself."""
        self._torch = import_torch()
        if not isinstance(optimizer, self._torch.optim.Optimizer):
            raise InputError("optimizer", got=type(optimizer).__name__, expected="a torch.optim.Optimizer, or None")
        if state is not None and state is not optimizer:
            raise InputError(
                "optimizer_state", got=type(state).__name__, expected="None: a PyTorch optimizer holds its own state"
            )
        self.user_optimizer: Optimizer = unwrap_optimizer(optimizer)
        self._model = model

        closure = inspect.signature(self.user_optimizer.step).parameters.get("closure")
        if closure is not None and closure.default is closure.empty:
            raise InputError(
                "optimizer",
                got=type(self.user_optimizer).__name__,
                expected="one whose steps need only gradients, no closure",
            )

        optimized_ids = {id(p) for p in list_optimized_parameters(self.user_optimizer)}
        self.unoptimized_names = frozenset(name for name, p in model.parameters.items() if id(p) not in optimized_ids)
        if len(self.unoptimized_names) == len(model.parameters):
            expected = "the optimizer of this module's parameters: make it after copying or reloading the module"
            raise InputError("optimizer", got="one of other parameters", expected=expected)

        # A group has a peak rate only if it has a scheduler. A tiny fraction of the peak counts as a rate of 0.
        scheduled = [group for group in self.user_optimizer.param_groups if get_peak_rate(group)]
        is_at_zero = bool(scheduled) and all(
            group["lr"] <= NEGLIGIBLE_RATE_FRACTION * get_peak_rate(group) for group in scheduled
        )
        self.is_schedule_restarted = restarts and is_at_zero
        self.current_run = Run(model.x, _TorchOptimizerState(self.user_optimizer, list(model.parameters.values())))

    def start_new_run(self, x: Vector) -> Run:
        """Return the start of a new training run at `x`. The optimizer is copied at its first step."""
        return Run(x, self.current_run.state._replace(x=None, resets_averages=True))

    def with_extra_parameters(self, extra_parameters: Sequence[Tensor]) -> Optimizer:
        """Return an optimizer with the same state that holds `extra_parameters`, with its first group's options."""
        optimizer = object.__new__(type(self.user_optimizer))
        # A scheduler has replaced `step` by a wrapper that is bound to the original.
        vars(optimizer).update({name: value for name, value in vars(self.user_optimizer).items() if name != "step"})
        new_group = {**optimizer.param_groups[0], "params": list(extra_parameters)}
        optimizer.param_groups = [*optimizer.param_groups, new_group]
        return optimizer

    def estimate_squared_gradient_norm(self) -> float | None:
        """Estimate the mean squared norm of the gradients that the user's optimizer has seen; None if nothing shows it.

        For each parameter it comes from Adam's mean of squares, or from SGD's momentum, or else from the last gradient.
        """
        total = 0.0
        for group in self.user_optimizer.param_groups:
            for p in group["params"]:
                state = self.user_optimizer.state.get(p, {})
                if "exp_avg_sq" in state:
                    bias_correction = 1 - float(group["betas"][1]) ** float(state["step"])
                    total += float(state["exp_avg_sq"].sum()) / bias_correction
                elif state.get("momentum_buffer") is not None:
                    # A momentum β sums independent gradients to 1 / (1 − β²) times their variance.
                    total += float(state["momentum_buffer"].norm()) ** 2 * (1 - group["momentum"] ** 2)
                elif p.grad is not None:
                    total += float(p.grad.norm()) ** 2
        return total or None

    def is_fresh(self) -> bool:
        """Return whether the optimizer keeps a state, and that is still empty."""
        optimizer = self.current_run.state.optimizer
        is_sgd = isinstance(optimizer, self._torch.optim.SGD)
        is_stateless = is_sgd and not any(group["momentum"] for group in optimizer.param_groups)
        return not is_stateless and not any(optimizer.state.values())

    def take_step(self, run: Run, gradient: Vector, scale: float, decays: bool) -> Run:
        """Make one optimizer step from `run` with the flat `gradient`, and return the new run.

        The step uses `scale` times the learning rate, and applies weight decay only if `decays` is true. A copy of the
        user's optimizer makes the step. Later steps from the returned run update that copy in place.
        """
        state = self._get_writable_state(run)
        weights = state.x  # the flat vector that the copied optimizer updates in place
        self._load_into_parameters(state, weights, gradient)

        has_learning_rate = all(group.get("lr") is not None for group in state.optimizer.param_groups)
        if has_learning_rate or scale == 1:
            self._apply_scaled_step(state.optimizer, rate_factor=scale, use_weight_decay=decays)
            self._unload_parameters(state, weights)
        else:
            # Without a learning rate, make the usual step and scale it afterward: old + scale · (new − old).
            old_weights = weights.clone()
            self._apply_scaled_step(state.optimizer, rate_factor=1, use_weight_decay=decays)
            self._unload_parameters(state, weights)
            scaled_weights = old_weights.lerp_(weights, scale)
            weights.copy_(scaled_weights)
        return Run(weights, state)

    def _get_writable_state(self, run: Run) -> _TorchOptimizerState:
        """Return an optimizer state that a step may overwrite, with the weights of `run` in its flat vector `x`."""
        # Two states must stay unchanged: the user's own optimizer, and the state from which all trials start.
        is_users_optimizer = run.state.x is None  # only copies have a flat vector
        is_start_of_trials = run.state is self.current_run.state
        state = self._copy_state(run.state) if is_users_optimizer or is_start_of_trials else run.state

        # After a previous step, the run's weights already are this very vector.
        if run.x is not state.x:
            state.x[:] = run.x
        return state

    def _load_into_parameters(self, state: _TorchOptimizerState, x: Vector, gradient: Vector) -> None:
        """Give each parameter of the copied optimizer its part of the flat vectors `x` and `gradient`."""
        needs_sparse_gradients = isinstance(state.optimizer, self._torch.optim.SparseAdam)
        weight_parts = self._model.split_into_tensors(x)
        gradient_parts = self._model.split_into_tensors(gradient)
        for parameter, weight_part, gradient_part in zip(state.parameters, weight_parts, gradient_parts, strict=True):
            parameter.data = weight_part
            parameter.grad = gradient_part.to_sparse(1) if needs_sparse_gradients else gradient_part

    def _unload_parameters(self, state: _TorchOptimizerState, x: Vector) -> None:
        """Clear the gradients of the copied optimizer's parameters, and bring the flat vector `x` up to date."""
        for parameter, layer in zip(state.parameters, self._model.layers, strict=True):
            parameter.grad = None

            # Most parameters are views of `x`. A parameter of another dtype is a copy, and must be written back.
            view = x[layer.flat_slice].view(layer.shape)
            if parameter.data_ptr() != view.data_ptr():
                view.copy_(parameter.detach())

    def _get_group_rate(self, group: _Options) -> float:
        return get_peak_rate(group) / 2 if self.is_schedule_restarted else group["lr"]

    def _apply_scaled_step(self, optimizer: Optimizer, rate_factor: float, use_weight_decay: bool) -> None:
        """Call `optimizer.step()` with `rate_factor` times the rate, with weight decay only if `use_weight_decay`.

        The options of the parameter groups are changed for this step, and restored after it.
        """
        groups_with_original_options: list[tuple[dict[str, object], dict[str, object]]] = []
        for group in optimizer.param_groups:
            changes = self._choose_option_changes(group, rate_factor, use_weight_decay=use_weight_decay)
            original_options = {name: group[name] for name in changes}
            groups_with_original_options.append((group, original_options))
            group.update(changes)

        try:
            with preserving_random_state():
                optimizer.step()
        except Exception as error:
            description = f"{type(optimizer).__name__}, whose step fails with {summarize_error(error)}"
            raise InputError("optimizer", got=description, expected="one whose steps need only gradients") from error

        for group, original_options in groups_with_original_options:
            group.update(original_options)

    def _choose_option_changes(
        self, group: _Options, rate_factor: float, *, use_weight_decay: bool
    ) -> dict[str, float]:
        """Return the options of a parameter group that must change for one step, with their new values."""
        changes: dict[str, float] = {}

        # If a schedule has decayed to 0, a substitute rate is used, so that the steps still move the weights.
        if rate_factor != 1 or self.is_schedule_restarted:
            changes["lr"] = self._get_group_rate(group) * rate_factor
        if not use_weight_decay and "weight_decay" in group:
            changes["weight_decay"] = 0.0
        return changes

    def _copy_state(self, state: _TorchOptimizerState) -> _TorchOptimizerState:
        """Copy an optimizer together with its parameters, but without its hooks and its scheduler.

        The new parameters are views of one uninitialized flat vector, which the caller fills. If
        `state.resets_averages` is set, the copy starts without momentum and running averages.
        """
        torch = self._torch
        original_optimizer = state.optimizer
        x = torch.empty_like(self._model.x)
        new_parameters = [torch.nn.Parameter(view) for view in self._model.split_into_tensors(x)]

        # The memo maps the `id` of an object to the object that takes its place in the deep copy. First map every
        # parameter to a detached view, which saves memory. Then override that for the model's own parameters.
        deepcopy_memo: dict[int, object] = {id(p): p.detach() for p in list_optimized_parameters(original_optimizer)}
        deepcopy_memo |= {id(old): new for old, new in zip(state.parameters, new_parameters, strict=True)}

        # An optimizer keeps its averages in its dictionary `.state`. Most optimizers fill it at the first step, so the
        # copy can get an empty dictionary. Adagrad fills it in its constructor, so it must be copied.
        is_adagrad = isinstance(original_optimizer, torch.optim.Adagrad)
        if state.resets_averages and not is_adagrad:
            deepcopy_memo[id(original_optimizer.state)] = collections.defaultdict(dict)
        copied_optimizer = _copy_optimizer(original_optimizer, deepcopy_memo)
        if state.resets_averages:
            # This sets Adagrad's sums to 0. For other optimizers the dictionary is empty by now.
            for tensors_of_parameter in copied_optimizer.state.values():
                for tensor in tensors_of_parameter.values():
                    tensor.zero_()
        return _TorchOptimizerState(copied_optimizer, new_parameters, x)

    def compute_response(self) -> Response:
        """Model the optimizer's step as a linear filter of its current and past gradients.

        With a rate R for each coordinate and the momentum β, the filter is

            update(t) = −R Σₖ cₖ gradient(t − k),  where c₀ = 1 and cₖ = c₁ βᵏ⁻¹ for k ≥ 1.

        The formulas cover SGD, Adam, Adagrad and RMSprop. Other optimizers get the rate 0.
        """
        rates, momentum, is_nesterov = self._collect_rates_and_momentum()

        # Plain momentum weights the last two gradients by 1 and β. Nesterov's momentum weights them by 1 + β and β².
        c1 = momentum**2 / (1 + momentum) if is_nesterov else momentum

        # Both sums are geometric series.
        momentum_factor = 1 - c1 / (1 + momentum)
        coefficient_sum = 1 + c1 / (1 - momentum)
        is_any_rate_known = bool(rates.any())

        # `Response` is annotated for JAX arrays, but here it holds a tensor and NumPy scalars.
        return Response(
            rates=rates,
            momentum_factor=cast("Array", np.float32(momentum_factor)),
            coefficient_sum=cast("Array", np.float32(coefficient_sum)),
            is_linear=cast("Array", is_any_rate_known),
        )

    def _collect_rates_and_momentum(self) -> tuple[Vector, float, bool]:
        """Return a flat vector of per-coordinate learning rates, the momentum, and whether it is Nesterov's momentum.

        The rate is 0 where it is unknown. Of several parameter groups, the last group determines the momentum.
        """
        state = self.current_run.state
        optimizer = state.optimizer
        slice_by_id = {id(p): layer.flat_slice for p, layer in zip(state.parameters, self._model.layers, strict=True)}
        rates = self._model.zeros()
        momentum = 0.0
        is_nesterov = False
        for group in optimizer.param_groups:
            model_parameters = [p for p in group["params"] if id(p) in slice_by_id]
            for p in model_parameters:
                rate_and_momentum = self._compute_rate_and_momentum(optimizer, group, optimizer.state.get(p, {}))
                if rate_and_momentum is None:
                    continue
                rate, momentum = rate_and_momentum
                rates[slice_by_id[id(p)]] = rate
                is_nesterov = bool(group.get("nesterov"))
        return rates, momentum, is_nesterov

    def _compute_rate_and_momentum(
        self, optimizer: Optimizer, group: _Options, state: _Options
    ) -> tuple[Vector, float] | None:
        """Return (rate, momentum β) for one parameter, where step = −rate · newest gradient + terms of older gradients.

        `group` has the parameter's options, and `state` is its dictionary of running averages. The rate is a number for
        SGD, and a flat vector otherwise. Return None for other optimizers, and for adaptive ones that have no state
        yet.
        """
        optim = self._torch.optim
        lr = float(self._get_group_rate(group) or 0)

        def divide_by_root(rate: float, squares: Tensor, bias_correction: float = 1.0) -> Vector:
            """Return rate / (√(squares / bias_correction) + eps) as a flat vector, with 0 where `squares` is 0."""
            roots = (squares.to(self._model.x).reshape(-1) / bias_correction).sqrt_()
            return (rate / (roots + group["eps"])).masked_fill_(roots == 0, 0)

        if isinstance(optimizer, optim.SGD):
            momentum = float(group["momentum"])
            dampening = group["dampening"] if momentum else 0

            # The newest gradient enters the momentum buffer with the weight 1 − dampening. Nesterov's step is gradient
            # + β · buffer, without dampening, which gives the weight 1 + β.
            newest_gradient_weight = 1 + momentum if group["nesterov"] else 1 - dampening
            return lr * newest_gradient_weight, momentum
        if isinstance(optimizer, optim.Adam | optim.AdamW) and "exp_avg_sq" in state:
            beta1, beta2 = map(float, group["betas"])
            step = float(state["step"])
            squares = state.get("max_exp_avg_sq", state["exp_avg_sq"])  # AMSGrad divides by their maximum

            # Adam weights the newest gradient by 1 − β₁. Its two bias corrections are 1 − β₁ᵗ and 1 − β₂ᵗ.
            return divide_by_root(lr * (1 - beta1) / (1 - beta1**step), squares, 1 - beta2**step), beta1
        if isinstance(optimizer, optim.RMSprop) and "square_avg" in state and not group["centered"]:
            return divide_by_root(lr, state["square_avg"]), float(group["momentum"])
        if isinstance(optimizer, optim.Adagrad) and "sum" in state:
            return divide_by_root(lr / (1 + float(state["step"]) * group["lr_decay"]), state["sum"]), 0.0
        return None
