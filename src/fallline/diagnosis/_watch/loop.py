"""The listener of `watch`: it passes the events of a training loop on to the checks, which yield signs of faults."""

from __future__ import annotations

import collections
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import FrameType
from typing import TYPE_CHECKING, cast

from ...core.models.tensors import import_torch, is_tensor
from .._inspection import properties, torch_checks
from .._inspection.examples import Tokenizer, find_tokenizer
from .._inspection.flow_checks import find_gradient_cuts
from .._inspection.signs import FaultSign, make_fault_sign
from .._inspection.torch_trace import find_user_line, iterate_tensors
from .._inspection.weight_checks import check_state_dict_keys
from .clipping import ClipOrderCheck, ManualClippingDetector
from .fine_tuning import FineTuningChecks
from .first_passes import FirstPassInspector, ModelCall, unwrap_module
from .losses import LossHistory
from .modes import TrainEvalModeChecks
from .movement import WeightChangeDetector
from .probes import ReplayProbes
from .steps import NUM_GRADIENT_CHECK_STEPS, OptimizerTracker, find_parameter_with_gradient
from .updates import UpdateChecks

if TYPE_CHECKING:
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]
    from torch.utils.data import DataLoader  # pyright: ignore[reportMissingImports]

_MAX_SCHEDULER_SEARCHES = 4  # each search reads all objects of the process
_MAX_EVENTS_PER_STEP = 64  # that are remembered of one step, so that a loop without steps does not fill the memory
_NUM_RECENT_STEPS = 8  # in which optimizers that take turns have all made a step

# A step counts as missing after so many passes: few if the loop has ended, and else more than any accumulation.
_MIN_PASSES_TO_EXPECT_STEP = 8
_UNSTEPPED_PASSES_IN_LOOP = 1024

# All gradients are read to detect manual clipping, which is costly, so that is done only at the start.
_MANUAL_CLIP_STEPS = 8
_MANUAL_CLIP_PASSES = 256

_MAX_SKIPPED_STEPS = 40  # in a row: `GradScaler` has then halved its scale from 2¹⁶ to far below 1
_MAX_ONE_STEP_OPTIMIZERS = 10  # of the same parameters in a row: a few may be stages of a training
_SCALER_EVENTS = {"scale": "scale", "unscale_": "unscale", "step": "scaler step"}  # by the method of `GradScaler`

_SCHEDULE_CHECK_INTERVAL = NUM_GRADIENT_CHECK_STEPS  # in steps


def _select_parameters(named_parameters: Mapping[str, Tensor], *, among: Iterable[Tensor]) -> dict[str, Tensor]:
    """Return the named parameters that also occur in `among`. Tensors are compared by identity."""
    ids = set(map(id, among))
    return {name: p for name, p in named_parameters.items() if id(p) in ids}


def _has_input_with_gradient(call: ModelCall) -> bool:
    """Return whether a model's input requires a gradient. Such a pass is no training, but for example an attack."""
    return any(argument.requires_grad and argument.is_leaf for argument in iterate_tensors(call.args))


class LoopWatcher:
    """Follows `models` and `optimizers`, or all that run where none are given.

    Each sign of a fault goes to `report`, and the exception of a check that fails goes to `warn`. `step_event_order`
    lists the events of one whole step, such as "forward", "backward" and "step". `event_counts` counts the events of
    each kind.
    """

    def __init__(
        self,
        models: Sequence[nn.Module],
        optimizers: Sequence[Optimizer],
        report: Callable[[FaultSign], None],
        warn: Callable[[Exception], None],
        tokenizer: Tokenizer | None,
    ):
        self._report_sign = report  # a "sign" is the report of a certain or suspected fault
        self._warn_of_check_error = warn

        self.pass_inspector = FirstPassInspector()
        self.loss_history = LossHistory()
        self.fine_tuning_checks = FineTuningChecks(tokenizer)
        self._mode_checks = TrainEvalModeChecks()
        self._pass_replayer = ReplayProbes()  # reruns some passes with altered inputs, or in evaluation mode
        self._update_checks = UpdateChecks()
        self._clipping_detector = ManualClippingDetector()
        self._clip_order_check = ClipOrderCheck()
        self._weight_change_detector = WeightChangeDetector()

        self.event_counts: collections.Counter[str] = collections.Counter()
        self.step_event_order: list[str] = []  # the events of one typical step, for display
        self._events_since_step: list[str] = []
        self._backward_source_line = ""

        self._model_by_submodule_id = {id(part): model for model in models for part in model.modules()}
        self._called_models: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._trained_models: weakref.WeakSet[nn.Module] = weakref.WeakSet()  # those whose output has entered a loss
        self._has_new_model = False  # whether a new trainable model has run since the last loss
        self._running_model: nn.Module | None = None  # the outermost module whose forward pass is under way
        self._last_call: ModelCall | None = None  # the last call of a model with gradients enabled

        # The optimizers. The ids from the last few steps show whether several optimizers take turns.
        self._given_optimizers = list(optimizers)
        self.optimizer_trackers = [OptimizerTracker(optimizer, search_for_schedulers=True) for optimizer in optimizers]
        self._tracker_by_optimizer = weakref.WeakKeyDictionary(zip(optimizers, self.optimizer_trackers, strict=True))
        self._recent_optimizer_ids: collections.deque[int] = collections.deque(maxlen=_NUM_RECENT_STEPS)

        # These two detect a loop that creates a new optimizer for the same parameters in every step.
        self._first_parameter_id = 0  # the `id` of the newest optimizer's first parameter
        self._num_one_step_optimizers = 0  # how many optimizers in a row made only one step

        # A call of `autograd.grad` need not train the model. Its faults are reported only once the weights change.
        self._pending_faults: list[FaultSign] = []
        self._is_autograd_grad_running = False

        self._epochs_by_loader: weakref.WeakKeyDictionary[DataLoader[object], int] = weakref.WeakKeyDictionary()
        self._last_loader: weakref.ref[DataLoader[object]] | None = None
        self._batch_sizes: set[int] = set()
        self._epoch = 0

        self._unscaled_loss: Tensor | None = None
        self._are_gradients_scaled = False  # whether the gradients are still multiplied by the loss scale
        self._num_skipped_steps = 0  # how many steps in a row the scaler has skipped because of NaN or inf

    def _report_signs(self, signs: Iterable[FaultSign]) -> None:
        for sign in signs:
            self._report_sign(sign)

    def _record_event(self, event: str) -> None:
        """Count an event, and append it to those of the present step unless it repeats the last one."""
        self.event_counts[event] += 1
        is_repeated = self._events_since_step[-1:] == [event]
        if not is_repeated and len(self._events_since_step) < _MAX_EVENTS_PER_STEP:
            self._events_since_step.append(event)

    @property
    def has_one_optimizer(self) -> bool:
        """Whether one optimizer makes all steps. With several, losses and gradients serve different ends."""
        return len(set(self._recent_optimizer_ids)) <= 1

    @property
    def has_loss_curve(self) -> bool:
        """Whether the losses form a single curve that should fall."""
        return self.has_one_optimizer and self.is_training and not self.loss_history.surrogate_reason

    def is_learning(self) -> bool:
        """Return whether the loss curve shows learning. The mixed losses of optimizers that take turns never do."""
        has_one_loss = self.has_one_optimizer or self.event_counts["backward"] < self.event_counts["step"]
        return has_one_loss and bool(self.loss_history.values) and self.loss_history.is_learning()

    @property
    def measured_properties(self) -> set[str]:
        """The properties of a sound training that have been measured."""
        return self._pass_replayer.measured_properties | (
            {properties.UPDATE_CHECK} if self._update_checks.has_enough_updates else set()
        )

    @property
    def pending_properties(self) -> set[str]:
        """The properties that this loop allows to measure, but for which it was too short."""
        return self._pass_replayer.pending_properties | (
            {properties.UPDATE_CHECK} if self._update_checks.is_awaiting_updates else set()
        )

    @property
    def is_training(self) -> bool:
        """Whether the loop trains. Gradients from `autograd.grad` count only if the weights change with them."""
        return bool(self.event_counts["backward"]) or self._update_checks.has_enough_updates

    def find_failed_properties(self) -> Iterator[FaultSign]:
        """After the loop, report the faults that show in the weight updates, in the losses, and in replayed passes.

        These checks rely on the loss curve, which is meaningful only if a single optimizer has trained the model.
        """
        if not self.loss_history.values or not self.has_one_optimizer or not self.is_training:
            return
        first_loss, last_loss = self.loss_history.compute_start_and_end_losses()
        has_varying_targets = self.has_loss_curve and self.pass_inspector.has_varying_targets()
        location = self._backward_source_line

        # Uphill updates are certainly harmful if the loss of a supervised task has not fallen.
        has_loss_fallen = last_loss < first_loss
        is_ascent_harmful = has_varying_targets and not has_loss_fallen
        yield from self._update_checks.find_uphill_updates(
            first_loss, last_loss, location, is_harmful=is_ascent_harmful
        )
        yield from self._update_checks.find_oversized_updates(location)
        yield from self.loss_history.find_constant_loss(location)
        if not self.has_loss_curve:
            return

        yield from self._pass_replayer.find_mode_gap(first_loss)
        yield from self.fine_tuning_checks.find_unlearned_targets(location)

        if has_varying_targets:
            yield from self._pass_replayer.find_ignored_inputs(has_loss_plateaued=self.loss_history.has_plateaued())
            yield from self._pass_replayer.find_unbounded_term(first_loss)
            yield from self._pass_replayer.find_input_independent_terms()

    def on_check_error(self, error: Exception) -> None:
        """End all recordings after a check has raised an exception, and warn the user."""
        self.pass_inspector.stop_recording(permanently=True)
        self._pass_replayer.discard_recording()
        self._warn_of_check_error(error)

    # ---- forward -----------------------------------------------------------------------------------

    def _is_watched(self, module: nn.Module) -> bool:
        """Return whether a module is part of a given model; if none is given, whether it has parameters."""
        if self._model_by_submodule_id:
            return id(module) in self._model_by_submodule_id or id(unwrap_module(module)) in self._model_by_submodule_id
        return next(module.parameters(), None) is not None

    def on_module_enter(self, module: nn.Module, args: tuple[object, ...], frame: FrameType) -> None:
        """Handle the start of any module's forward pass. Only an outermost call counts as a call of a model.

        `frame` is the stack frame in which PyTorch calls the module.
        """
        if self.pass_inspector.is_recording:
            self.pass_inspector.on_module_enter(module)
        is_nested_call = self._running_model is not None
        if is_nested_call or not self._is_watched(module):
            return
        self._running_model = module

        # The replayer records how the loss follows from the model's output, so it pauses inside the model.
        self._pass_replayer.pause()
        self._called_models.add(module)

        # Global hooks are not given the keyword arguments, so read them from PyTorch's frame.
        kwargs = frame.f_locals.get("kwargs") or {}
        call = ModelCall(module, args, kwargs)

        # The called module may be only a part of a model, such as its encoder.
        whole_model = self._find_whole_model(module)

        has_inspection_restarted = self.pass_inspector.restart_for_new_model(whole_model)
        if has_inspection_restarted:
            self._has_new_model = True
        self.pass_inspector.begin_recording(call, whole_model)

        if import_torch().is_grad_enabled():
            self._last_call = call
            self._record_event("forward")
            self._look_for_manual_updates()  # the loop may change the weights without an optimizer

        self._report_signs(self._mode_checks.check_call(module, self.event_counts["step"], self.has_one_optimizer))

    def _find_whole_model(self, module: nn.Module) -> nn.Module:
        """Return the watched model that contains `module`, or `module` itself if no such model was given."""
        return self._model_by_submodule_id.get(id(unwrap_module(module)), module)

    def _look_for_manual_updates(self) -> None:
        """In a loop that has never called `backward`, check now and then whether the weights are changed by hand."""
        # Reading all weights is costly, so it is done only in the forward passes 2, 4, 8, and so on.
        forward_count = self.event_counts["forward"]
        is_power_of_two = forward_count.bit_count() == 1
        if forward_count > 1 and is_power_of_two and self.event_counts["backward"] == 0:
            self._weight_change_detector.compare_all_weights(self._called_models)

    def on_module_exit(self, module: nn.Module, output: object) -> None:
        """Handle the end of any module's forward pass."""
        self.pass_inspector.on_module_exit(module)
        if module is self._running_model:
            self._running_model = None
            call = self._last_call
            has_gradients = call is not None and call.module is module and import_torch().is_grad_enabled()
            self._pass_replayer.on_model_return(call if has_gradients else None, output)

    def on_epoch_start(self, loader: DataLoader[object]) -> None:
        """Handle the start of an iteration over a loader: count it, and read the batch size and the tokenizer."""
        self._epochs_by_loader[loader] = self._epochs_by_loader.get(loader, 0) + 1
        self._last_loader = weakref.ref(loader)

        batch_size = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)
        if isinstance(batch_size, int):
            self._batch_sizes.add(batch_size)
        if self.fine_tuning_checks.tokenizer is None:
            self.fine_tuning_checks.tokenizer = find_tokenizer(loader)

    def on_load_state_dict(self, module: nn.Module, state: Mapping[str, object]) -> None:
        """Handle `load_state_dict(strict=False)`, which is silent about keys that do not match."""
        sign = check_state_dict_keys(module, state.keys(), find_user_line())
        if sign is not None:
            self._report_sign(sign)

    # ---- backward ----------------------------------------------------------------------------------

    def before_backward(self, loss: Tensor) -> None:
        """Handle the start of a backward pass: end the forward pass, notify the checks, and record the loss."""
        model_call = self._last_call
        self._last_call = None
        self._running_model = None

        unscaled_loss = loss if self._unscaled_loss is None else self._unscaled_loss
        self._unscaled_loss = None

        # The loop may have clipped the gradients by hand since the previous backward pass.
        self._detect_manual_clipping()

        # Until now, `autograd.grad` calls ("grad") counted as backward passes. A loop with `backward` does not train by
        # them, so they are forgotten.
        is_first_backward = self.event_counts["backward"] == 0
        if is_first_backward and self.event_counts["grad"] > 0:
            self._forget_autograd_grad_passes()
        self._record_event("backward")

        # If an input of the model requires a gradient, the pass may be meant for that input and not for training.
        is_for_training = model_call is not None and not _has_input_with_gradient(model_call)
        for tracker in self._tracker_by_optimizer.values():
            tracker.before_backward(is_for_training)
        self._update_checks.record_weight_changes()
        self._pass_replayer.before_backward(unscaled_loss)

        # The loss comes from the user's call, so it may be another object than a tensor.
        if not is_tensor(unscaled_loss):
            return

        # If the loop uses no module at all, a parameter to watch can be found only in the autograd graph of the loss.
        if is_first_backward and not self._called_models:
            self._weight_change_detector.track_first_autograd_leaf(unscaled_loss)

        if model_call is not None:
            self._add_loss(unscaled_loss, model_call)

    def _forget_autograd_grad_passes(self) -> None:
        """Reset the checks, since a call of `backward` shows that earlier calls of `autograd.grad` were no training."""
        self._begin_training(check_previous_training=False)
        self.pass_inspector.discard_recording()
        self.pass_inspector = FirstPassInspector()

    def before_gradient(self, loss: Tensor) -> None:
        """Handle the start of `autograd.grad`, which counts as the backward pass in a loop without `backward`."""
        call = self._last_call
        if self.event_counts["backward"] or call is None:
            return
        self._last_call = None
        self._running_model = None
        self._record_event("grad")

        self._update_checks.record_weight_changes()
        self._pass_replayer.before_backward(loss)
        self._add_loss(loss, call)
        self._is_autograd_grad_running = True

    def after_gradient(self, gradients: Mapping[int, Tensor | None]) -> None:
        """Handle the end of an `autograd.grad` call, which serves as the backward pass in a loop without `backward`.

        `gradients` maps the `id` of each parameter to its gradient.
        """
        # The flag is set only for a call that counts as a backward pass.
        if not self._is_autograd_grad_running:
            return
        self._is_autograd_grad_running = False

        self._pass_replayer.after_backward()
        self._update_checks.sample_weights_and_gradients(self._called_models, gradients)
        if self.pass_inspector.is_recording:
            pass_name = f"pass {self.event_counts['grad']}"
            self._pending_faults.extend(self.pass_inspector.after_backward(self._batch_sizes, pass_name))

        # A loop may call `autograd.grad` without training. So the faults are held back until the loop is known to
        # train.
        while self._pending_faults and self.is_training:
            self._report_sign(self._pending_faults.pop(0))

    def _begin_training(self, *, check_previous_training: bool) -> None:
        """Reset the checks for another model. With `check_previous_training`, first check for a stall."""
        self.loss_history.begin_training(check_previous_training)
        self._pass_replayer.reset()
        self._update_checks = UpdateChecks()
        self.fine_tuning_checks.reset()

    def _add_loss(self, loss: Tensor, call: ModelCall) -> None:
        """Pass a loss to the checks that read it, and report their faults. `call` is the last model call before it."""
        self._backward_source_line = self._backward_source_line or find_user_line()
        self._note_trained_model(call.module)

        # Only the first few passes are recorded as graphs. `before_backward` completes such a graph, and stores it as
        # `last_trace`. In a later pass, `last_trace` is still the graph of an earlier pass.
        is_this_pass_recorded = self.pass_inspector.is_recording
        self.pass_inspector.before_backward(loss, self._are_gradients_scaled)
        newest_graph = self.pass_inspector.last_trace
        graph_of_this_pass = newest_graph if is_this_pass_recorded else None

        # Even an earlier graph helps to explain a NaN loss, since it shows risky operations such as a logarithm.
        self._report_signs(self.loss_history.record_loss(loss, call, newest_graph, is_this_pass_recorded))
        if graph_of_this_pass is not None:
            self.loss_history.read_loss_function(graph_of_this_pass)
        self._report_signs(self.fine_tuning_checks.check_pass(loss, call, graph_of_this_pass))

    def _note_trained_model(self, model: nn.Module) -> None:
        """Record that `model` has produced a loss. If the model is new, end the previous training and begin another."""
        starts_new_training = self._has_new_model and model not in self._trained_models
        if starts_new_training:
            self._check_label_order(has_ended=True)
            self._begin_training(check_previous_training=self.has_loss_curve)
        self._has_new_model = False
        self._trained_models.add(model)

    def _check_label_order(self, *, has_ended: bool) -> None:
        """Report sorted or constant labels. Those of several losses, and a policy's actions, are not judged."""
        if self.has_one_optimizer and not self.loss_history.surrogate_reason:
            self._report_signs(self.loss_history.check_collected_label_order(has_ended=has_ended))

    def after_backward(self) -> None:
        """Let the checks read the gradients of a finished backward pass, and inspect the pass if it was recorded."""
        step_count = self.event_counts["step"]
        pass_count = self.event_counts["backward"]
        for tracker in self._tracker_by_optimizer.values():
            tracker.after_backward()
        self._pass_replayer.after_backward()
        self._update_checks.sample_weights_and_gradients(self._called_models)
        self._record_gradients_for_clipping_checks(step_count, pass_count)

        if self.pass_inspector.is_recording:
            self.loss_history.read_backward_pass(self.pass_inspector.last_trace)
            self._report_signs(self.pass_inspector.after_backward(self._batch_sizes, f"pass {pass_count}"))
        self._check_label_order(has_ended=False)
        self._look_for_missing_step(step_count, pass_count)

    def _record_gradients_for_clipping_checks(self, step_count: int, pass_count: int) -> None:
        """Record the gradients after a backward pass, so that later checks can see whether clipping changes them.

        Reading gradients is costly, so this is done only while the counts of steps and of backward passes are small.
        """
        # Detecting hand-written clipping needs the norm of all gradients.
        if step_count < _MANUAL_CLIP_STEPS and pass_count <= _MANUAL_CLIP_PASSES:
            self._clipping_detector.record_gradient_norms(self._called_models)

        # Checking when the loop clips needs only one parameter's gradient, so it can continue for longer.
        does_loop_clip = self.event_counts["clip"] > 0
        if does_loop_clip and step_count <= NUM_GRADIENT_CHECK_STEPS:
            self._clip_order_check.remember_gradient(self._trained_models)

    def _look_for_missing_step(self, step_count: int, pass_count: int) -> None:
        """Follow one parameter, to tell a forgotten `optimizer.step()` from weights that are updated by hand.

        `step_count` and `pass_count` are the numbers of optimizer steps and of backward passes so far.
        """
        detector = self._weight_change_detector
        if not detector.has_tracked_parameter and pass_count <= NUM_GRADIENT_CHECK_STEPS:
            detector.track_parameter_with_gradient(self._called_models)
        if not step_count and pass_count in (_MIN_PASSES_TO_EXPECT_STEP, _UNSTEPPED_PASSES_IN_LOOP):
            detector.compare_tracked_parameter()
            if pass_count == _UNSTEPPED_PASSES_IN_LOOP:
                self._check_missing_step()

    def _check_missing_step(self) -> None:
        """Report backward passes without a step, unless the weights change by other means or a scaler skips steps."""
        if (
            self._weight_change_detector.is_parameter_unchanged()
            and not self._update_checks.has_enough_updates
            and not self.event_counts["scaler step"]
        ):
            sentence = f"after {self.event_counts['backward']} backward passes the optimizer has made no step"
            advice = "call optimizer.step(), with its parentheses, after backward()"
            self._report_sign(make_fault_sign("missing step", sentence, advice, self._backward_source_line))

    # ---- between backward and step -----------------------------------------------------------------

    def _detect_manual_clipping(self) -> None:
        """Count it as a clip if the user's own code has clipped the gradients since the backward pass."""
        if self._clipping_detector.detect_clipping(self._called_models):
            self.event_counts["clip by hand"] += 1
            self.on_gradient_clip()

    def on_gradient_clip(self) -> None:
        """Handle a clipping of the gradients, which must not come before a scaler has unscaled them."""
        self._clipping_detector.forget_gradient_norms()
        self._record_event("clip")

        if self._are_gradients_scaled and self.event_counts["backward"] and "backward" in self._events_since_step:
            sentence = (
                "the gradients are clipped while they are still multiplied by the loss scale, so the steps are tiny"
            )
            advice = "call scaler.unscale_(optimizer) first"
            self._report_sign(make_fault_sign("clipping before unscale", sentence, advice, find_user_line()))
        if self.event_counts["step"] <= NUM_GRADIENT_CHECK_STEPS:
            self._clip_order_check.clip_source_line = find_user_line()

    def on_scaler_call(self, method: str, argument: object) -> None:
        """Handle a call of the `method` "scale", "unscale_" or "step" of a `GradScaler`, given its first argument."""
        # The scaler may change the gradients now, which would hide any clipping that the user's code has done.
        self._detect_manual_clipping()

        self._record_event(_SCALER_EVENTS[method])
        self._are_gradients_scaled = method == "scale"
        if method == "scale" and is_tensor(argument):
            self._unscaled_loss = cast("Tensor", argument)
        elif method == "step":
            self._on_scaler_step()

    def _on_scaler_step(self) -> None:
        """Handle `scaler.step`, which skips the optimizer's step if the gradients are not finite.

        Report a fault if many steps in a row are skipped.
        """
        # Count this step as skipped. If the optimizer does step, `_count_step` resets the count to 0.
        self._num_skipped_steps += 1

        # If the step is skipped, its gradients go unused. The trackers must not report that as a fault.
        for tracker in self._tracker_by_optimizer.values():
            tracker.allow_skipped_step()

        if self._num_skipped_steps == _MAX_SKIPPED_STEPS:
            sentence = (
                f"the scaler has skipped {_MAX_SKIPPED_STEPS} steps in a row, "
                "since the gradients are not finite at any scale"
            )
            advice = "run the pass in float32, or with bfloat16"
            self._report_sign(make_fault_sign("gradient not finite", sentence, advice, find_user_line()))

    # ---- step --------------------------------------------------------------------------------------

    def before_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Handle the start of a step. With a closure the gradients do not exist yet, so they are checked after it."""
        self._recent_optimizer_ids.append(id(optimizer))
        if not self._given_optimizers and optimizer not in self._tracker_by_optimizer:
            self._track_optimizer(optimizer)
        if not has_closure:
            self._check_step(optimizer, has_closure=False)

    def _track_optimizer(self, optimizer: Optimizer) -> None:
        """Create a tracker for an optimizer that is about to make its first step.

        A faulty loop may create a new optimizer for each step. To detect that, count the optimizers that replace a
        predecessor with the same parameters after a single step. The tracker of the predecessor is dropped.
        """
        first_group = optimizer.param_groups[0]["params"]
        first_parameter_id = id(first_group[0]) if first_group else 0
        has_same_parameters = first_parameter_id == self._first_parameter_id
        replaces_predecessor = has_same_parameters and self.optimizer_trackers[-1].num_steps == 1
        self._first_parameter_id = first_parameter_id
        if replaces_predecessor:
            self._num_one_step_optimizers += 1
            self.optimizer_trackers.pop()
        else:
            self._num_one_step_optimizers = 0

        # The search for a scheduler reads all objects of the process, so it is done for only a few optimizers.
        should_search = len(self.optimizer_trackers) < _MAX_SCHEDULER_SEARCHES and not replaces_predecessor
        tracker = OptimizerTracker(optimizer, search_for_schedulers=should_search)
        self._tracker_by_optimizer[optimizer] = tracker
        self.optimizer_trackers.append(tracker)
        if "backward" in self._events_since_step:  # the backward pass came before this optimizer was known
            tracker.after_backward()

    def _check_step(self, optimizer: Optimizer, *, has_closure: bool) -> None:
        """End the recordings of the last forward and backward pass, and check the gradients that a step uses.

        This normally runs before the step. A step with a closure computes its gradients itself, possibly several times,
        so for such a step this runs afterward.
        """
        # Stop the two recorders of the pass, in case no backward pass has stopped them.
        self.pass_inspector.discard_recording()
        self._pass_replayer.discard_recording()
        self._running_model = None

        # Manual clipping is detected as a change of the gradients' norms since the backward pass. After a step with a
        # closure, the optimizer itself may have changed the gradients, so the test is skipped.
        if not has_closure:
            self._detect_manual_clipping()
        self._clipping_detector.forget_gradient_norms()

        tracker = self._tracker_by_optimizer.get(optimizer)
        if tracker is None:  # the user has not asked to watch this optimizer
            return

        if self._are_gradients_scaled:
            sentence = "the optimizer steps with gradients that are still multiplied by the loss scale"
            advice = "call scaler.step(optimizer) and scaler.update()"
            self._report_sign(make_fault_sign("step on scaled gradients", sentence, advice, find_user_line()))

        self._check_setup_in_first_steps(optimizer, tracker)
        self._report_signs(tracker.check_gradients(has_one_optimizer=self.has_one_optimizer, has_closure=has_closure))
        if self.has_one_optimizer:
            self._report_signs(self.fine_tuning_checks.check_step_gradients())

        # A loop that accumulates gradients should clip only after the step's last backward pass. Several backward
        # passes in one step mean accumulation, unless a closure or other optimizers explain them.
        can_accumulate = self.has_one_optimizer and not has_closure
        self._report_signs(
            self._clip_order_check.check_step(self._events_since_step, self.event_counts, can_accumulate=can_accumulate)
        )

    def _check_setup_in_first_steps(self, optimizer: Optimizer, tracker: OptimizerTracker) -> None:
        """Check the weights' precision in an optimizer's first step, and look for untrained weights in its second."""
        if tracker.num_steps == 0:
            for model in self._called_models:
                parameters = dict(unwrap_module(model).named_parameters())
                self._report_signs(torch_checks.check_half_precision_updates(parameters, optimizer))
        if tracker.num_steps == 1:  # by now every optimizer of the loop has made a step
            self._report_signs(self._find_untrained_parameters(optimizer))

    def _find_untrained_parameters(self, optimizer: Optimizer) -> Iterator[FaultSign]:
        """Report parameters that `optimizer` cannot train properly.

        They may be unregistered in their module, cut off from the gradient, missing from all optimizers, or part of a
        batch normalization that is stuck in evaluation mode.
        """
        trackers = self._tracker_by_optimizer
        ids_in_any_optimizer = {id(p) for tracker in trackers.values() for p in tracker.parameters}
        yield from self.pass_inspector.find_unregistered_tensors(ids_in_any_optimizer)

        # A called module may be a part of a model, or a wrapper such as `DataParallel`. Check the whole, plain models.
        models = {unwrap_module(self._find_whole_model(module)) for module in self._called_models}
        ids_in_models = {id(p) for model in models for _, p in model.named_parameters()}

        for model in models:
            trainable = {name: p for name, p in model.named_parameters() if p.requires_grad}
            optimized = _select_parameters(trainable, among=trackers[optimizer].parameters)

            # With several optimizers, each loss rightly gives gradients to only some parameters.
            if self.has_one_optimizer:
                yield from self._find_cut_gradients(optimized)
                names_with_gradient = [name for name, p in trainable.items() if p.grad is not None]
                yield from torch_checks.find_unoptimized_parameters(
                    trainable, optimizer, names_with_gradient, ids_in_any_optimizer, ids_in_models
                )
            yield from torch_checks.find_batch_norm_in_eval_mode(model, has_stepped=bool(optimized))

    def _find_cut_gradients(self, parameters: Mapping[str, Tensor]) -> Iterator[FaultSign]:
        """Yield the operation of the recorded pass, such as `detach`, that keeps gradients from these parameters."""
        if self.pass_inspector.last_trace is None or not parameters:
            return
        are_all_zero = find_parameter_with_gradient(list(parameters.values())) is None
        without_gradient = [name for name, p in parameters.items() if p.grad is None or are_all_zero]

        # Gradients that existed after the backward pass were erased by `zero_grad`, which is another fault.
        were_erased = are_all_zero and self._weight_change_detector.has_tracked_parameter
        if "backward" in self._events_since_step and not were_erased:
            yield from find_gradient_cuts(self.pass_inspector.last_trace, without_gradient, are_all_zero)

    def after_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Count a finished optimizer step, and run the checks that are due after it.

        A step with a closure computes its gradients itself, so they are checked only now.
        """
        if has_closure:
            self._check_step(optimizer, has_closure=True)
        tracker = self._tracker_by_optimizer.get(optimizer)
        if tracker is None:
            return

        self._count_step()
        uses_grad_scaler = self.event_counts["scale"] > 0
        losses = self.loss_history.values
        loss = losses[-1] if losses and self.has_loss_curve else float("nan")
        self._report_signs(tracker.after_step(loss, has_scaler=uses_grad_scaler))
        self._report_signs(self._mode_checks.check_step())  # looks for training in evaluation mode

        if tracker.num_steps % _SCHEDULE_CHECK_INTERVAL == 0:
            self._report_signs(tracker.check_schedule(self._epoch, has_ended=False, is_loss_flat=False))

        # Gradients are read only in the first steps. After the last of those steps, report what has never changed.
        if tracker.num_steps == NUM_GRADIENT_CHECK_STEPS:
            self._report_signs(tracker.find_zero_gradients(self._backward_source_line))
            for model in self._trained_models:
                self._report_signs(torch_checks.find_frozen_running_statistics(unwrap_module(model)))

        # Recreating the optimizer in each step is harmful only if the optimizer has a state that gets lost.
        is_recreated_each_step = self._num_one_step_optimizers == _MAX_ONE_STEP_OPTIMIZERS
        if is_recreated_each_step and optimizer.state:
            sentence = "a new optimizer is made for each step, so its momentum and averages are lost"
            advice = "make it once, before the loop"
            self._report_sign(make_fault_sign("optimizer made anew", sentence, advice, find_user_line()))

    def _count_step(self) -> None:
        """Record an optimizer step, reset the per-step records, and update the epoch."""
        self._record_event("step")

        # Keep the events of a typical step. Step 1 includes the setup, so step 2 overwrites its events.
        if self.event_counts["step"] <= 2:
            self.step_event_order = self._events_since_step
        self._events_since_step = []
        self._num_skipped_steps = 0

        # Each `for batch in loader` begins an epoch.
        loader = None if self._last_loader is None else self._last_loader()
        if loader is not None:
            self._epoch = max(self._epoch, self._epochs_by_loader[loader])

    def finish(self) -> None:
        """After the loop, stop recording and report the faults that only the whole run shows.

        These are a missing step or backward pass, gradients that were always 0, a faulty schedule, and sorted labels.
        """
        # The stop is not permanent, since the user may resume watching later.
        self.pass_inspector.stop_recording(permanently=False)
        self._pass_replayer.discard_recording()

        # A weight update is normally measured at the next backward pass, but none follows the last update.
        self._update_checks.record_weight_changes()

        self._last_call = None
        self._unscaled_loss = None

        self._report_signs(self.fine_tuning_checks.finish())
        if self.event_counts["step"] == 0 and self.event_counts["backward"] >= _MIN_PASSES_TO_EXPECT_STEP:
            self._check_missing_step()
        self._check_missing_backward()

        for tracker in self.optimizer_trackers:
            self._report_signs(tracker.find_zero_gradients(self._backward_source_line))
            is_loss_flat = not self.loss_history.is_still_falling()
            self._report_signs(tracker.check_schedule(self._epoch, has_ended=True, is_loss_flat=is_loss_flat))
        if self.is_training:
            self._check_label_order(has_ended=True)

    def _check_missing_backward(self) -> None:
        """Report a loop that made many forward passes with gradients, but never changed the weights."""
        counts = self.event_counts
        has_trained = counts["step"] or counts["backward"] or self._weight_change_detector.has_any_weight_changed
        if has_trained or counts["forward"] < _MIN_PASSES_TO_EXPECT_STEP:
            return

        if counts["grad"]:
            sentence = f"after {counts['grad']} calls of autograd.grad the weights are as they were"
            advice = "change the parameters in place, as by p.sub_(...)"
            self._report_sign(make_fault_sign("missing step", sentence, advice, self._backward_source_line))
        else:
            sentence = (
                f"{counts['forward']} forward passes with gradients were followed by no backward pass and no step"
            )
            self._report_sign(
                make_fault_sign("missing backward", sentence, "call loss.backward() and optimizer.step()")
            )
