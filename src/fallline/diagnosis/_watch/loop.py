"""The listener of `watch`: it passes the events of a training loop on to the checks, which yield signs of faults."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from types import FrameType
from typing import TYPE_CHECKING, cast

from ...core.models._torch_devices import read_autocast
from ...core.models.tensors import import_torch, is_tensor
from .._inspection import properties, torch_checks
from .._inspection.examples import Tokenizer, find_tokenizer
from .._inspection.signs import FaultSign
from .._inspection.torch_trace import find_user_line, iterate_tensors
from .._inspection.weight_checks import check_state_dict_keys
from . import loop_checks
from .clipping import ClipOrderCheck, ManualClippingDetector
from .fine_tuning import FineTuningChecks
from .first_passes import FirstPassInspector, ModelCall, unwrap_module
from .losses import LossHistory
from .modes import TrainEvalModeChecks
from .movement import WeightChangeDetector
from .probes import ReplayProbes
from .record import LoopRecord
from .steps import NUM_GRADIENT_CHECK_STEPS, OptimizerTracker
from .updates import UpdateChecks

if TYPE_CHECKING:
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]
    from torch.utils.data import DataLoader  # pyright: ignore[reportMissingImports]

# All gradients are read to detect manual clipping, which is costly, so that is done only at the start.
_MANUAL_CLIP_STEPS = 8
_MANUAL_CLIP_PASSES = 256

_UNSTEPPED_PASSES_IN_LOOP = 1024  # after which a running loop lacks its step: more than any accumulation
_SCHEDULE_CHECK_INTERVAL = 50  # in steps
_SCALER_EVENTS = {"scale": "scale", "unscale_": "unscale", "step": "scaler step"}  # by the method of `GradScaler`


def _has_input_with_gradient(call: ModelCall) -> bool:
    """Return whether a model's input requires a gradient. Such a pass is no training, but for example an attack."""
    return any(argument.requires_grad and argument.is_leaf for argument in iterate_tensors(call.args))


class LoopWatcher:
    """Keeps the `record` of a loop, and calls each check at the events that concern it.

    Each sign of a fault goes to `report`, and the exception of a check that fails goes to `warn`.
    """

    def __init__(
        self,
        models: Sequence[nn.Module],
        optimizers: Sequence[Optimizer],
        report: Callable[[FaultSign], None],
        warn: Callable[[Exception], None],
        tokenizer: Tokenizer | None,
    ):
        self._report_sign = report
        self._warn_of_check_error = warn

        self.record = LoopRecord(models, optimizers)
        self.pass_inspector = FirstPassInspector()
        self.loss_history = LossHistory()
        self.fine_tuning_checks = FineTuningChecks(tokenizer)
        self._mode_checks = TrainEvalModeChecks()
        self.pass_replayer = ReplayProbes()
        self.update_checks = UpdateChecks()
        self._clipping_detector = ManualClippingDetector()
        self._clip_order_check = ClipOrderCheck()
        self._weight_change_detector = WeightChangeDetector()

        self._has_new_model = False  # whether a new trainable model has run since the last loss
        self._running_model: nn.Module | None = None  # the outermost module whose forward pass is under way
        self._last_call: ModelCall | None = None  # the last call of a model with gradients enabled
        self._unscaled_loss: Tensor | None = None

        # A call of `autograd.grad` need not train the model. Its faults are reported only once the weights change.
        self._pending_faults: list[FaultSign] = []
        self._is_autograd_grad_running = False

    def _report_signs(self, signs: Iterable[FaultSign]) -> None:
        for sign in signs:
            self._report_sign(sign)

    @property
    def has_loss_curve(self) -> bool:
        """Whether the losses form a single curve that should fall."""
        return self.record.has_one_optimizer and self.is_training and not self.loss_history.surrogate_reason

    def is_learning(self) -> bool:
        """Return whether the loss curve shows learning. The mixed losses of optimizers that take turns never do."""
        has_one_loss = self.record.has_one_optimizer or self.record.counts["backward"] < self.record.counts["step"]
        return has_one_loss and bool(self.loss_history.losses) and self.loss_history.is_learning()

    @property
    def measured_properties(self) -> set[str]:
        """The properties of a sound training run that have been measured."""
        return self.pass_replayer.measured_properties | (
            {properties.UPDATE_CHECK} if self.update_checks.has_enough_updates else set()
        )

    @property
    def pending_properties(self) -> set[str]:
        """The properties that this loop allows to measure, but for which it was too short."""
        return self.pass_replayer.pending_properties | (
            {properties.UPDATE_CHECK} if self.update_checks.is_awaiting_updates else set()
        )

    @property
    def is_training(self) -> bool:
        """Whether the loop trains. Gradients from `autograd.grad` count only if the weights change with them."""
        return bool(self.record.counts["backward"]) or self.update_checks.has_enough_updates

    def on_check_error(self, error: Exception) -> None:
        """End all recordings after a check has raised an exception, and warn the user."""
        self.pass_inspector.stop_recording(permanently=True)
        self.pass_replayer.discard_recording()
        self._warn_of_check_error(error)

    # ---- forward -----------------------------------------------------------------------------------

    def on_module_enter(self, module: nn.Module, args: tuple[object, ...], frame: FrameType) -> None:
        """Handle the start of any module's forward pass. Only an outermost call counts as a call of a model.

        `frame` is the stack frame in which PyTorch calls the module.
        """
        if self.pass_inspector.is_recording:
            self.pass_inspector.on_module_enter(module)
        is_nested_call = self._running_model is not None
        if is_nested_call or not self.record.is_watched(module):
            return
        self._running_model = module

        # The replayer records how the loss follows from the model's output, so it pauses inside the model.
        self.pass_replayer.pause()
        self.record.called_models.add(module)

        # Global hooks are not given the keyword arguments, so read them from PyTorch's frame.
        kwargs = frame.f_locals.get("kwargs") or {}
        call = ModelCall(module, args, kwargs, read_autocast())

        # The called module may be only a part of a model, such as its encoder.
        whole_model = self.record.find_whole_model(module)
        self._has_new_model |= self.pass_inspector.restart_for_new_model(whole_model)
        self.pass_inspector.begin_recording(call, whole_model)

        if import_torch().is_grad_enabled():
            self._last_call = call
            self.record.add_event("forward")
            self._look_for_manual_updates()  # the loop may change the weights without an optimizer

        self._report_signs(
            self._mode_checks.check_call(module, self.record.counts["step"], self.record.has_one_optimizer)
        )

    def _look_for_manual_updates(self) -> None:
        """In a loop that has never called `backward`, check now and then whether the weights are changed by hand."""
        # Reading all weights is costly, so it is done only in the forward passes 2, 4, 8, and so on.
        forward_count = self.record.counts["forward"]
        is_power_of_two = forward_count.bit_count() == 1
        if forward_count > 1 and is_power_of_two and self.record.counts["backward"] == 0:
            self._weight_change_detector.compare_all_weights(self.record.called_models)

    def on_module_exit(self, module: nn.Module, output: object) -> None:
        """Handle the end of any module's forward pass."""
        self.pass_inspector.on_module_exit(module)
        if module is self._running_model:
            self._running_model = None
            call = self._last_call
            has_gradients = call is not None and call.module is module and import_torch().is_grad_enabled()
            self.pass_replayer.on_model_return(call if has_gradients else None, output)

    def on_epoch_start(self, loader: DataLoader[object]) -> None:
        """Handle the start of an iteration over a loader: count it, and read the batch size and the tokenizer."""
        self.record.begin_epoch(loader)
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
        is_first_backward = self.record.counts["backward"] == 0
        if is_first_backward and self.record.counts["grad"] > 0:
            self._forget_autograd_grad_passes()
        self.record.add_event("backward")

        # If an input of the model requires a gradient, the pass may be meant for that input and not for training.
        is_for_training = model_call is not None and not _has_input_with_gradient(model_call)
        for tracker in self.record.tracker_by_optimizer.values():
            tracker.before_backward(is_for_training)
        self.update_checks.record_weight_changes()
        self.pass_replayer.before_backward(unscaled_loss)

        # The loss comes from the user's call, so it may be another object than a tensor.
        if not is_tensor(unscaled_loss):
            return

        # If the loop uses no module at all, a parameter to watch can be found only in the autograd graph of the loss.
        if is_first_backward and not self.record.called_models:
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
        if self.record.counts["backward"] or call is None:
            return
        self._last_call = None
        self._running_model = None
        self.record.add_event("grad")

        self.update_checks.record_weight_changes()
        self.pass_replayer.before_backward(loss)
        self._add_loss(loss, call)
        self._is_autograd_grad_running = True

    def after_gradient(self, gradients: Mapping[int, Tensor | None]) -> None:
        """Handle the end of an `autograd.grad` call, which serves as the backward pass in a loop without `backward`.

        `gradients` maps the `id` of each parameter to its gradient.
        """
        if not self._is_autograd_grad_running:
            return
        self._is_autograd_grad_running = False

        self.pass_replayer.after_backward()
        self.update_checks.sample_weights_and_gradients(self.record.called_models, gradients)
        if self.pass_inspector.is_recording:
            pass_name = f"pass {self.record.counts['grad']}"
            self._pending_faults.extend(self.pass_inspector.after_backward(self.record.batch_sizes, pass_name))

        while self._pending_faults and self.is_training:
            self._report_sign(self._pending_faults.pop(0))

    def _begin_training(self, *, check_previous_training: bool) -> None:
        """Reset the checks for another model. With `check_previous_training`, first check for a stall."""
        self.loss_history.begin_training(check_previous_training)
        self.pass_replayer.reset()
        self.update_checks = UpdateChecks()
        self.fine_tuning_checks.reset()

    def _add_loss(self, loss: Tensor, call: ModelCall) -> None:
        """Pass a loss to the checks that read it, and report their faults. `call` is the last model call before it."""
        self.record.backward_source_line = self.record.backward_source_line or find_user_line()
        self._note_trained_model(call.module)

        # Only the first few passes are recorded. In a later one, `last_trace` is still the graph of an earlier pass.
        is_this_pass_recorded = self.pass_inspector.is_recording
        self.pass_inspector.before_backward(loss, self.record.are_gradients_scaled)
        newest_graph = self.pass_inspector.last_trace
        graph_of_this_pass = newest_graph if is_this_pass_recorded else None

        # Even an earlier graph helps to explain a NaN loss, since it shows risky operations such as a logarithm.
        self._report_signs(self.loss_history.record_loss(loss, call, newest_graph, is_this_pass_recorded))
        if graph_of_this_pass is not None:
            self.loss_history.read_loss_function(graph_of_this_pass)
        self._report_signs(self.fine_tuning_checks.check_pass(loss, call, graph_of_this_pass))

    def _note_trained_model(self, model: nn.Module) -> None:
        """Record that `model` has produced a loss. If the model is new, end the previous training and begin another."""
        starts_new_training = self._has_new_model and model not in self.record.trained_models
        if starts_new_training:
            self._check_label_order(has_ended=True)
            self._begin_training(check_previous_training=self.has_loss_curve)
        self._has_new_model = False
        self.record.trained_models.add(model)

    def _check_label_order(self, *, has_ended: bool) -> None:
        """Report sorted or constant labels. Those of several losses, and a policy's actions, are not judged."""
        if self.record.has_one_optimizer and not self.loss_history.surrogate_reason:
            self._report_signs(self.loss_history.check_collected_label_order(has_ended=has_ended))

    def after_backward(self) -> None:
        """Let the checks read the gradients of a finished backward pass, and inspect the pass if it was recorded."""
        step_count = self.record.counts["step"]
        pass_count = self.record.counts["backward"]
        for tracker in self.record.tracker_by_optimizer.values():
            tracker.after_backward()
        self.pass_replayer.after_backward()
        self.update_checks.sample_weights_and_gradients(self.record.called_models)
        self._record_gradients_for_clipping_checks(step_count, pass_count)

        if self.pass_inspector.is_recording:
            self.loss_history.read_backward_pass(self.pass_inspector.last_trace)
            self._report_signs(self.pass_inspector.after_backward(self.record.batch_sizes, f"pass {pass_count}"))
        self._check_label_order(has_ended=False)
        self._look_for_missing_step(step_count, pass_count)

    def _record_gradients_for_clipping_checks(self, step_count: int, pass_count: int) -> None:
        """Record the gradients after a backward pass, so that later checks can see whether clipping changes them.

        Reading gradients is costly, so this is done only while the counts of steps and of backward passes are small.
        """
        # Detecting hand-written clipping needs the norm of all gradients.
        if step_count < _MANUAL_CLIP_STEPS and pass_count <= _MANUAL_CLIP_PASSES:
            self._clipping_detector.record_gradient_norms(self.record.called_models)

        # Checking when the loop clips needs only one parameter's gradient, so it can continue for longer.
        does_loop_clip = self.record.counts["clip"] > 0
        if does_loop_clip and step_count <= NUM_GRADIENT_CHECK_STEPS:
            self._clip_order_check.remember_gradient(self.record.trained_models)

    def _look_for_missing_step(self, step_count: int, pass_count: int) -> None:
        """Follow one parameter, to tell a forgotten `optimizer.step()` from weights that are updated by hand."""
        detector = self._weight_change_detector
        if not detector.has_tracked_parameter and pass_count <= NUM_GRADIENT_CHECK_STEPS:
            detector.track_parameter_with_gradient(self.record.called_models)
        if not step_count and pass_count in (loop_checks.MIN_PASSES_TO_EXPECT_STEP, _UNSTEPPED_PASSES_IN_LOOP):
            detector.compare_tracked_parameter()
            if pass_count == _UNSTEPPED_PASSES_IN_LOOP:
                self._check_missing_step()

    def _check_missing_step(self) -> None:
        """Report backward passes without a step, unless the weights change by other means."""
        if self._weight_change_detector.is_parameter_unchanged() and not self.update_checks.has_enough_updates:
            self._report_signs(loop_checks.find_missing_step(self.record))

    # ---- between backward and step -----------------------------------------------------------------

    def _detect_manual_clipping(self) -> None:
        """Count it as a clip if the user's own code has clipped the gradients since the backward pass."""
        if self._clipping_detector.detect_clipping(self.record.called_models):
            self.record.counts["clip by hand"] += 1
            self.on_gradient_clip()

    def on_gradient_clip(self) -> None:
        """Handle a clipping of the gradients, which must not come before a scaler has unscaled them."""
        self._clipping_detector.forget_gradient_norms()
        self.record.add_event("clip")
        self._report_signs(loop_checks.find_clip_before_unscale(self.record))
        if self.record.counts["step"] <= NUM_GRADIENT_CHECK_STEPS:
            self._clip_order_check.clip_source_line = find_user_line()

    def on_scaler_call(self, method: str, argument: object) -> None:
        """Handle a call of the `method` "scale", "unscale_" or "step" of a `GradScaler`, given its first argument."""
        # The scaler may change the gradients now, which would hide any clipping that the user's code has done.
        self._detect_manual_clipping()

        self.record.add_event(_SCALER_EVENTS[method])
        self.record.are_gradients_scaled = method == "scale"
        if method == "scale" and is_tensor(argument):
            self._unscaled_loss = cast("Tensor", argument)
        elif method == "step":
            # The step counts as skipped until the optimizer makes it. Its gradients may rightly go unused.
            self.record.num_skipped_steps += 1
            for tracker in self.record.tracker_by_optimizer.values():
                tracker.allow_skipped_step()
            self._report_signs(loop_checks.find_skipped_steps(self.record))

    # ---- step --------------------------------------------------------------------------------------

    def before_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Handle the start of a step. With a closure the gradients do not exist yet, so they are checked after it."""
        self.record.begin_step(optimizer)
        if not has_closure:
            self._check_step(optimizer, has_closure=False)

    def _check_step(self, optimizer: Optimizer, *, has_closure: bool) -> None:
        """End the recordings of the last forward and backward pass, and check the gradients that a step uses.

        This normally runs before the step. A step with a closure computes its gradients itself, possibly several times,
        so for such a step this runs afterward.
        """
        # Stop the two recorders of the pass, in case no backward pass has stopped them.
        self.pass_inspector.discard_recording()
        self.pass_replayer.discard_recording()
        self._running_model = None

        # Manual clipping is detected as a change of the gradients' norms since the backward pass. After a step with a
        # closure, the optimizer itself may have changed the gradients, so the test is skipped.
        if not has_closure:
            self._detect_manual_clipping()
        self._clipping_detector.forget_gradient_norms()

        tracker = self.record.tracker_by_optimizer.get(optimizer)
        if tracker is None:  # the user has not asked to watch this optimizer
            return

        self._report_signs(loop_checks.find_step_on_scaled_gradients(self.record))
        self._check_setup_in_first_steps(optimizer, tracker)
        self._report_signs(tracker.rounding_check.check_step(optimizer))
        self._report_signs(
            tracker.check_gradients(has_one_optimizer=self.record.has_one_optimizer, has_closure=has_closure)
        )
        if self.record.has_one_optimizer:
            self._report_signs(self.fine_tuning_checks.check_step_gradients())

        # A loop that accumulates gradients should clip only after the step's last backward pass. Several backward
        # passes in one step mean accumulation, unless a closure or other optimizers explain them.
        can_accumulate = self.record.has_one_optimizer and not has_closure
        self._report_signs(
            self._clip_order_check.check_step(
                self.record.events_since_step, self.record.counts, can_accumulate=can_accumulate
            )
        )

    def _check_setup_in_first_steps(self, optimizer: Optimizer, tracker: OptimizerTracker) -> None:
        """Check the weights' precision in an optimizer's first step, and look for untrained weights in its second."""
        if tracker.num_steps == 0:
            for model in self.record.called_models:
                parameters = dict(unwrap_module(model).named_parameters())
                self._report_signs(torch_checks.check_half_precision_updates(parameters, optimizer))
        if tracker.num_steps == 1:  # by now every optimizer of the loop has made a step
            self._check_untrained_parameters(optimizer)

    def _check_untrained_parameters(self, optimizer: Optimizer) -> None:
        """Report weights that no module has registered, and parameters that `optimizer` cannot train."""
        self._report_signs(self.pass_inspector.find_unregistered_tensors(self.record.optimized_parameter_ids))
        trace = self.pass_inspector.last_trace
        had_gradients = self._weight_change_detector.has_tracked_parameter
        self._report_signs(loop_checks.find_untrained_parameters(self.record, optimizer, trace, had_gradients))

    def after_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Count a finished optimizer step, and run the checks that are due after it."""
        if has_closure:
            self._check_step(optimizer, has_closure=True)
        tracker = self.record.tracker_by_optimizer.get(optimizer)
        if tracker is None:
            return

        self.record.end_step()
        uses_grad_scaler = self.record.counts["scale"] > 0
        losses = self.loss_history.losses
        loss = losses[-1] if losses and self.has_loss_curve else float("nan")
        self._report_signs(tracker.after_step(loss, has_scaler=uses_grad_scaler))
        self._report_signs(self._mode_checks.check_step())

        if tracker.num_steps % _SCHEDULE_CHECK_INTERVAL == 0:
            self._report_signs(tracker.check_schedule(self.record.epoch, has_ended=False, is_loss_flat=False))

        # Gradients are read only in the first steps. After the last of those steps, report what has never changed.
        if tracker.num_steps == NUM_GRADIENT_CHECK_STEPS:
            self._report_signs(tracker.find_zero_gradients(self.record.backward_source_line))
            for model in self.record.trained_models:
                self._report_signs(torch_checks.find_frozen_running_statistics(unwrap_module(model)))

        self._report_signs(loop_checks.find_recreated_optimizer(self.record, optimizer))

    def finish(self) -> None:
        """After the loop, stop recording and report the faults that only the whole run shows."""
        # The stop is not permanent, since the user may resume watching later.
        self.pass_inspector.stop_recording(permanently=False)
        self.pass_replayer.discard_recording()

        # A weight update is normally measured at the next backward pass, but none follows the last update.
        self.update_checks.record_weight_changes()

        self._last_call = None
        self._unscaled_loss = None

        self._report_signs(self.fine_tuning_checks.finish())
        if self.record.counts["step"] == 0 and self.record.counts["backward"] >= loop_checks.MIN_PASSES_TO_EXPECT_STEP:
            self._check_missing_step()
        if not self._weight_change_detector.has_any_weight_changed:
            self._report_signs(loop_checks.find_missing_backward(self.record))

        for tracker in self.record.optimizer_trackers:
            self._report_signs(tracker.find_zero_gradients(self.record.backward_source_line))
            is_loss_flat = not self.loss_history.is_still_falling()
            self._report_signs(tracker.check_schedule(self.record.epoch, has_ended=True, is_loss_flat=is_loss_flat))
        if self.is_training:
            self._check_label_order(has_ended=True)
