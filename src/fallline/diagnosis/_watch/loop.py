"""The listener of `watch`: it passes the events of a training loop on to the checks, which yield signs of faults."""

from __future__ import annotations

import collections
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import FrameType
from typing import TYPE_CHECKING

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
_UNSTEPPED_PASSES_AT_END = 8
_UNSTEPPED_PASSES_IN_LOOP = 1024

# All gradients are read to detect manual clipping, which is costly, so that is done only at the start.
_MANUAL_CLIP_STEPS = 8
_MANUAL_CLIP_PASSES = 256

_MAX_SKIPPED_STEPS = 40  # in a row: `GradScaler` has then halved its scale from 2¹⁶ to far below 1
_MAX_ONE_STEP_OPTIMIZERS = 10  # of the same parameters in a row: a few may be stages of a training
_SCALER_EVENTS = {"scale": "scale", "unscale_": "unscale", "step": "scaler step"}  # by the method of `GradScaler`


class LoopWatcher:
    """Follows `models` and `optimizers`, or all that run where none are given.

    Each sign of a fault goes to `report`, and the exception of a check that fails goes to `warn`. `step_event_order`
    has the
    events of one whole step, such as "forward", "backward" and "step"; `event_counts` has the number of each kind of
    event.
    """

    def __init__(
        self,
        models: Sequence[nn.Module],
        optimizers: Sequence[Optimizer],
        report: Callable[[FaultSign], None],
        warn: Callable[[Exception], None],
        tokenizer: Tokenizer | None,
    ):
        """Set up the checks, and the records of events, models, optimizers, loaders and the gradient scaler.

        `report` receives each sign of a fault, and `warn` the exception of a check that fails. Empty `models` or
        `optimizers` mean that all are followed.
        """
        self._report_sign = report
        self._warn_of_check_error = warn

        # The checks, each with its own state.
        self.pass_inspector = FirstPassInspector()
        self.loss_history = LossHistory()
        self.fine_tuning_checks = FineTuningChecks(tokenizer)
        self._mode_checks = TrainEvalModeChecks()
        self._replay_probes = ReplayProbes()
        self._update_checks = UpdateChecks()
        self._clipping_detector = ManualClippingDetector()
        self._clip_order_check = ClipOrderCheck()
        self._weight_change_detector = WeightChangeDetector()

        # The events.
        self.event_counts: collections.Counter[str] = collections.Counter()
        self.step_event_order: list[str] = []
        self._step_events: list[str] = []  # since the last step
        self._backward_line = ""  # the user's line that starts the backward pass

        # The models.
        self._model_by_submodule_id = {id(part): model for model in models for part in model.modules()}
        self._called_models: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._trained_models: weakref.WeakSet[nn.Module] = weakref.WeakSet()  # called last before a backward pass
        self._has_new_model = False  # whether a new trainable model has run since the last loss
        self._running_model: nn.Module | None = None  # the outermost module whose forward pass is under way
        self._last_call: ModelCall | None = None  # the last call of a model with gradients enabled

        # The optimizers.
        self._given_optimizers = list(optimizers)
        self.optimizer_trackers = [OptimizerTracker(optimizer, search_for_schedulers=True) for optimizer in optimizers]
        self._tracker_by_optimizer = weakref.WeakKeyDictionary(zip(optimizers, self.optimizer_trackers, strict=True))
        self._recent_optimizer_ids: collections.deque[int] = collections.deque(maxlen=_NUM_RECENT_STEPS)
        self._first_parameter_id = 0  # identifies the parameters of the newest optimizer
        self._num_one_step_optimizers = 0  # how many in a row were replaced after a single step

        # The signs of passes by `autograd.grad` are withheld until updates show that these passes train the model.
        self._withheld_signs: list[FaultSign] = []
        self._awaits_gradients = False

        # The loaders.
        self._epochs_by_loader: weakref.WeakKeyDictionary[DataLoader[object], int] = weakref.WeakKeyDictionary()
        self._last_loader: weakref.ref[DataLoader[object]] | None = None
        self._batch_sizes: set[int] = set()
        self._epoch = 0

        # The gradient scaler.
        self._unscaled_loss: Tensor | None = None
        self._are_gradients_scaled = False  # whether the gradients are still multiplied by the loss scale
        self._num_skipped_steps = 0  # in a row

    def _report_signs(self, signs: Iterable[FaultSign]) -> None:
        for sign in signs:
            self._report_sign(sign)

    def _record_event(self, event: str) -> None:
        """Count an event, and append it to those of the present step unless it repeats the last one."""
        self.event_counts[event] += 1
        is_repeated = self._step_events[-1:] == [event]
        if not is_repeated and len(self._step_events) < _MAX_EVENTS_PER_STEP:
            self._step_events.append(event)

    @property
    def has_one_optimizer(self) -> bool:
        """Whether one optimizer makes all steps. With several, losses and gradients serve different ends."""
        return len(set(self._recent_optimizer_ids)) <= 1

    def is_learning(self) -> bool:
        """Return whether the loss curve shows learning. The mixed losses of optimizers that take turns never do."""
        has_one_loss = self.has_one_optimizer or self.event_counts["backward"] < self.event_counts["step"]
        return has_one_loss and bool(self.loss_history.values) and self.loss_history.is_learning()

    @property
    def measured_properties(self) -> set[str]:
        """The properties of a sound training that have been measured."""
        return self._replay_probes.measured_properties | (
            {properties.UPDATE_CHECK} if self._update_checks.has_enough_updates else set()
        )

    @property
    def pending_properties(self) -> set[str]:
        """The properties that this loop allows to measure, but for which it was too short."""
        return self._replay_probes.pending_properties | (
            {properties.UPDATE_CHECK} if self._update_checks.is_awaiting_updates else set()
        )

    @property
    def is_training(self) -> bool:
        """Whether the loop trains. Gradients from `autograd.grad` count only if the weights change with them."""
        return bool(self.event_counts["backward"]) or self._update_checks.has_enough_updates

    def find_failed_properties(self) -> Iterator[FaultSign]:
        """After the loop, yield a sign for each property of a healthy training that does not hold.

        Whether a failure does harm is read from the loss curve, which is meaningful only with a single optimizer.
        """
        if not self.loss_history.values or not self.has_one_optimizer or not self.is_training:
            return

        first_loss, last_loss = self.loss_history.compute_start_and_end_losses()
        has_targets = self.pass_inspector.has_varying_targets()
        has_not_fallen = not last_loss < first_loss
        backward_line = self._backward_line

        yield from self._update_checks.find_uphill_updates(
            first_loss, last_loss, backward_line, is_harmful=has_targets and has_not_fallen
        )
        yield from self._update_checks.find_oversized_updates(backward_line)
        yield from self.loss_history.find_constant_loss(backward_line)
        yield from self._replay_probes.find_mode_gap(first_loss)
        yield from self.fine_tuning_checks.find_unlearned_targets(backward_line)

        # These checks apply only to a loss that compares predictions with targets that vary.
        if has_targets:
            yield from self._replay_probes.find_ignored_inputs(has_loss_plateaued=self.loss_history.has_plateaued())
            yield from self._replay_probes.find_unbounded_term(first_loss)
            yield from self._replay_probes.find_input_independent_terms()

    def on_check_error(self, error: Exception) -> None:
        """End all recordings after a check has raised an exception, and warn the user."""
        self.pass_inspector.stop_recording(permanently=True)
        self._replay_probes.discard_recording()
        self._warn_of_check_error(error)

    # ---- forward -----------------------------------------------------------------------------------

    def _is_watched(self, module: nn.Module) -> bool:
        """Return whether a module is part of a given model; if none is given, whether it has parameters."""
        if self._model_by_submodule_id:
            return id(module) in self._model_by_submodule_id or id(unwrap_module(module)) in self._model_by_submodule_id
        return next(module.parameters(), None) is not None

    def on_module_enter(self, module: nn.Module, args: tuple[object, ...], frame: FrameType) -> None:
        """Handle the start of any module's forward pass. Only an outermost call counts as a call of a model.

        `frame` is the stack frame in which PyTorch calls the module. `pass_inspector` records the first passes as
        graphs, and `_replay_probes` the operations between a model's output and the loss, which is why it pauses inside
        the model.
        """
        if self.pass_inspector.is_recording:
            self.pass_inspector.on_module_enter(module)
        if self._running_model is not None or not self._is_watched(module):
            return

        self._running_model = module
        self._replay_probes.pause()
        self._called_models.add(module)

        # Global hooks are not given the keyword arguments, so read them from PyTorch's frame.
        kwargs = frame.f_locals.get("kwargs") or {}
        call = ModelCall(module, args, kwargs)
        whole_model = self._model_by_submodule_id.get(id(unwrap_module(module)), module)
        self._has_new_model |= self.pass_inspector.restart_for_new_model(whole_model)
        self.pass_inspector.begin_recording(call, whole_model)

        if import_torch().is_grad_enabled():
            self._last_call = call
            self._record_event("forward")

            # A loop without `backward` may update the weights by hand. Reading all weights to see that is costly, so it
            # is done only in passes 2, 4, 8, and so on.
            is_power_of_two = self.event_counts["forward"] > 1 and self.event_counts["forward"].bit_count() == 1
            if is_power_of_two and not self.event_counts["backward"]:
                self._weight_change_detector.compare_all_weights(self._called_models)
        self._report_signs(self._mode_checks.check_call(module, self.event_counts["step"], self.has_one_optimizer))

    def on_module_exit(self, module: nn.Module, output: object) -> None:
        """Handle the end of any module's forward pass."""
        self.pass_inspector.on_module_exit(module)
        if module is self._running_model:
            self._running_model = None
            call = self._last_call
            has_gradients = call is not None and call.module is module and import_torch().is_grad_enabled()
            self._replay_probes.on_model_return(call if has_gradients else None, output)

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
        """Handle the start of a backward pass: read the last update of the weights, and record the loss.

        This closes the forward pass, so the last call of a model is consumed.
        """
        call = self._last_call
        self._last_call = None
        self._running_model = None

        # With a gradient scaler, record the loss from before it was scaled.
        if self._unscaled_loss is not None:
            loss = self._unscaled_loss
        self._unscaled_loss = None
        self._detect_manual_clipping()

        # The first `backward` shows that the earlier calls of `autograd.grad` did not train the model. Start afresh.
        if self.event_counts["grad"] and not self.event_counts["backward"]:
            self._begin_training(check_previous_training=False)
            self.pass_inspector.discard_recording()
            self.pass_inspector = FirstPassInspector()
        self._record_event("backward")

        # An input that requires a gradient marks a pass that is not for training, such as an adversarial attack.
        is_for_training = call is not None and not any(
            argument.requires_grad and argument.is_leaf for argument in iterate_tensors(call.args)
        )
        for tracker in self._tracker_by_optimizer.values():
            tracker.before_backward(is_for_training)
        self._update_checks.record_weight_changes()
        self._replay_probes.before_backward(loss)

        if is_tensor(loss) and not self._called_models and self.event_counts["backward"] == 1:
            self._weight_change_detector.track_first_autograd_leaf(loss)  # the parameters belong to no module
        if is_tensor(loss) and call is not None:  # without a call, the loss is that of another model
            self._add_loss(loss, call)

    def before_gradient(self, loss: Tensor) -> None:
        """Handle the start of `autograd.grad`, which counts as the backward pass in a loop without `backward`."""
        call = self._last_call
        if self.event_counts["backward"] or call is None:
            return
        self._last_call = None
        self._running_model = None
        self._record_event("grad")

        self._update_checks.record_weight_changes()
        self._replay_probes.before_backward(loss)
        self._add_loss(loss, call)
        self._awaits_gradients = True

    def after_gradient(self, gradients: Mapping[int, Tensor | None]) -> None:
        """Handle the result of `autograd.grad`. `gradients` has each gradient under the `id` of its parameter."""
        if not self._awaits_gradients:
            return
        self._awaits_gradients = False
        self._replay_probes.after_backward()
        self._update_checks.sample_weights_and_gradients(self._called_models, gradients)

        # The signs are reported only once the weights are seen to change with these gradients.
        if self.pass_inspector.is_recording:
            self._withheld_signs += self.pass_inspector.after_backward(
                self._batch_sizes, f"pass {self.event_counts['grad']}"
            )
        while self._withheld_signs and self.is_training:
            self._report_sign(self._withheld_signs.pop(0))

    def _begin_training(self, *, check_previous_training: bool) -> None:
        """Reset the checks for another model. With `check_previous_training`, first check for a stall."""
        self.loss_history.begin_training(check_previous_training)
        self._replay_probes.reset()
        self._update_checks = UpdateChecks()
        self.fine_tuning_checks.reset()

    def _add_loss(self, loss: Tensor, call: ModelCall) -> None:
        """Hand a loss to the checks that read it, and report their signs. `call` is the last model call before it."""
        self._backward_line = self._backward_line or find_user_line()

        # The first loss of a new model begins a new training. Finish the checks of the previous one first.
        if self._has_new_model and call.module not in self._trained_models:
            if self.has_one_optimizer:
                self._report_signs(self.loss_history.check_collected_label_order(has_ended=True))
            self._begin_training(check_previous_training=self.has_one_optimizer and self.is_training)
        self._has_new_model = False
        self._trained_models.add(call.module)

        # `pass_inspector.last_trace` is the graph of the last recorded pass, which is this one only if `is_recorded`.
        is_recorded = self.pass_inspector.is_recording
        self.pass_inspector.before_backward(loss, self._are_gradients_scaled)
        trace = self.pass_inspector.last_trace
        self._report_signs(self.loss_history.record_loss(loss, call, trace, is_recorded))
        if is_recorded and trace is not None:
            self.loss_history.read_loss_function(trace)
        self._report_signs(self.fine_tuning_checks.check_pass(loss, call, trace if is_recorded else None))

    def after_backward(self) -> None:
        """Let the checks read the gradients of a finished backward pass, and inspect the pass if it was recorded."""
        step_count = self.event_counts["step"]
        pass_count = self.event_counts["backward"]

        for tracker in self._tracker_by_optimizer.values():
            tracker.after_backward()
        self._replay_probes.after_backward()
        self._update_checks.sample_weights_and_gradients(self._called_models)

        # Reading gradients is costly, so the clipping checks read them only in the first steps.
        if step_count < _MANUAL_CLIP_STEPS and pass_count <= _MANUAL_CLIP_PASSES:
            self._clipping_detector.record_gradient_norms(self._called_models)
        if self.event_counts["clip"] and step_count <= NUM_GRADIENT_CHECK_STEPS:
            self._clip_order_check.remember_gradient(self._trained_models)

        if self.pass_inspector.is_recording:
            self._report_signs(self.pass_inspector.after_backward(self._batch_sizes, f"pass {pass_count}"))
        if self.has_one_optimizer:
            self._report_signs(self.loss_history.check_collected_label_order(has_ended=False))
        self._track_weights_without_steps(step_count, pass_count)

    def _track_weights_without_steps(self, step_count: int, pass_count: int) -> None:
        """Follow one parameter, to tell a forgotten `optimizer.step()` from weights that are updated by hand.

        `step_count` and `pass_count` are the numbers of optimizer steps and of backward passes so far.
        """
        detector = self._weight_change_detector
        if not detector.has_tracked_parameter and pass_count <= NUM_GRADIENT_CHECK_STEPS:
            detector.track_parameter_with_gradient(self._called_models)
        if not step_count and pass_count in (_UNSTEPPED_PASSES_AT_END, _UNSTEPPED_PASSES_IN_LOOP):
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
            self._report_sign(make_fault_sign("missing step", sentence, advice, self._backward_line))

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

        if self._are_gradients_scaled and self.event_counts["backward"] and "backward" in self._step_events:
            sentence = (
                "the gradients are clipped while they are still multiplied by the loss scale, so the steps are tiny"
            )
            advice = "call scaler.unscale_(optimizer) first"
            self._report_sign(make_fault_sign("clipping before unscale", sentence, advice, find_user_line()))
        if self.event_counts["step"] <= NUM_GRADIENT_CHECK_STEPS:
            self._clip_order_check.clip_source_line = find_user_line()

    def on_scaler_call(self, method: str, argument: object) -> None:
        """Handle a call of the `method` "scale", "unscale_" or "step" of a `GradScaler`, given its first argument.

        Track whether the gradients are scaled, keep the loss from before scaling, and report a long run of skipped
        steps.
        """
        self._detect_manual_clipping()
        self._record_event(_SCALER_EVENTS[method])
        self._are_gradients_scaled = method == "scale"
        if method == "scale" and is_tensor(argument):
            self._unscaled_loss = next(iterate_tensors([argument]))
        if method != "step":
            return

        # Count the step as skipped for now; `after_step` resets the count if the optimizer really makes it.
        self._num_skipped_steps += 1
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
        if "backward" in self._step_events:  # the backward pass came before this optimizer was known
            tracker.after_backward()

    def _check_step(self, optimizer: Optimizer, *, has_closure: bool) -> None:
        """End the recordings of the current pass, and check the gradients that an optimizer step uses.

        This runs before the step, or after the step if it `has_closure`. The first two steps also check the setup.
        """
        self.pass_inspector.discard_recording()
        self._replay_probes.discard_recording()
        self._running_model = None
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
        self._report_signs(tracker.check_gradients(self.has_one_optimizer, has_closure))
        if self.has_one_optimizer:
            self._report_signs(self.fine_tuning_checks.check_step_gradients())
        can_accumulate = self.has_one_optimizer and not has_closure
        self._report_signs(
            self._clip_order_check.check_step(self._step_events, self.event_counts, can_accumulate=can_accumulate)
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
        """Yield signs of parameters that `optimizer` cannot train properly.

        They may be unregistered in their module, cut off from the gradient, missing from all optimizers, or part of a
        batch normalization that is stuck in evaluation mode.
        """
        ids_in_any_optimizer = {id(p) for steps in self._tracker_by_optimizer.values() for p in steps.parameters}
        ids_in_this_optimizer = {id(p) for p in self._tracker_by_optimizer[optimizer].parameters}
        yield from self.pass_inspector.find_unregistered_tensors(ids_in_any_optimizer)

        # A called module may be a part of a watched model, or a wrapper around one. Check the whole, unwrapped models.
        whole_models = (
            self._model_by_submodule_id.get(id(unwrap_module(model)), model) for model in self._called_models
        )
        models = set(map(unwrap_module, whole_models))
        ids_in_models = {id(p) for model in models for _, p in model.named_parameters()}

        for model in models:
            trainable = {name: p for name, p in model.named_parameters() if p.requires_grad}
            optimized = {name: p for name, p in trainable.items() if id(p) in ids_in_this_optimizer}
            if self.has_one_optimizer:
                yield from self._find_cut_gradients(optimized)
                with_gradient = [name for name, p in trainable.items() if p.grad is not None]
                yield from torch_checks.find_unoptimized_parameters(
                    trainable, optimizer, with_gradient, ids_in_any_optimizer, ids_in_models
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
        if "backward" in self._step_events and not were_erased:
            yield from find_gradient_cuts(self.pass_inspector.last_trace, without_gradient, are_all_zero)

    def after_step(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Count a finished optimizer step, and check the modes, the schedule and the optimizer's lifetime.

        A step with a closure computes its gradients itself, so they are checked only now.
        """
        if has_closure:
            self._check_step(optimizer, has_closure=True)
        tracker = self._tracker_by_optimizer.get(optimizer)
        if tracker is None:
            return

        self._count_step()
        self._report_signs(tracker.after_step(has_scaler=self.event_counts["scale"] > 0))
        self._report_signs(self._mode_checks.check_step())

        # The schedule is checked periodically. The gradients and batch statistics are checked once.
        if tracker.num_steps % NUM_GRADIENT_CHECK_STEPS == 0:
            self._report_signs(tracker.check_schedule(self._epoch, has_ended=False, is_loss_flat=False))
        if tracker.num_steps == NUM_GRADIENT_CHECK_STEPS:
            self._report_signs(tracker.find_zero_gradients(self._backward_line))
            for model in self._trained_models:
                self._report_signs(torch_checks.find_frozen_running_statistics(unwrap_module(model)))

        if self._num_one_step_optimizers == _MAX_ONE_STEP_OPTIMIZERS and optimizer.state:
            sentence = "a new optimizer is made for each step, so its momentum and averages are lost"
            advice = "make it once, before the loop"
            self._report_sign(make_fault_sign("optimizer made anew", sentence, advice, find_user_line()))

    def _count_step(self) -> None:
        """Record an optimizer step, reset the per-step records, and update the epoch."""
        self._record_event("step")

        # Keep the events of the second step as the typical order, since the first step includes the setup.
        if self.event_counts["step"] <= 2:
            self.step_event_order = self._step_events
        self._step_events = []
        self._num_skipped_steps = 0

        # The epoch is the number of iterations that have begun over the loader that was used last.
        loader = None if self._last_loader is None else self._last_loader()
        if loader is not None:
            self._epoch = max(self._epoch, self._epochs_by_loader[loader])

    def finish(self) -> None:
        """After the loop, end all recordings and report the faults that only the whole run shows.

        These are a missing step or backward pass, gradients that were always 0, a faulty schedule, and sorted labels.
        """
        self.pass_inspector.stop_recording(permanently=False)
        self._replay_probes.discard_recording()
        self._update_checks.record_weight_changes()
        self._last_call = None
        self._unscaled_loss = None
        self._report_signs(self.fine_tuning_checks.finish())

        if not self.event_counts["step"] and self.event_counts["backward"] >= _UNSTEPPED_PASSES_AT_END:
            self._check_missing_step()
        self._check_forward_only()

        for tracker in self.optimizer_trackers:
            self._report_signs(tracker.find_zero_gradients(self._backward_line))
            has_loss_leveled_off = not self.loss_history.is_still_falling()
            self._report_signs(tracker.check_schedule(self._epoch, has_ended=True, is_loss_flat=has_loss_leveled_off))
        if self.has_one_optimizer and self.is_training:
            self._report_signs(self.loss_history.check_collected_label_order(has_ended=True))

    def _check_forward_only(self) -> None:
        """Report a loop that made many forward passes with gradients, but never changed the weights.

        `counts` has the number of each event; "grad" counts the calls of `autograd.grad`, which may replace `backward`.
        """
        counts = self.event_counts
        has_trained = counts["step"] or counts["backward"] or self._weight_change_detector.has_any_weight_changed
        if has_trained or counts["forward"] < _UNSTEPPED_PASSES_AT_END:
            return

        if counts["grad"]:
            sentence = f"after {counts['grad']} calls of autograd.grad the weights are as they were"
            advice = "change the parameters in place, as by p.sub_(...)"
            self._report_sign(make_fault_sign("missing step", sentence, advice, self._backward_line))
        else:
            sentence = (
                f"{counts['forward']} forward passes with gradients were followed by no backward pass and no step"
            )
            self._report_sign(
                make_fault_sign("missing backward", sentence, "call loss.backward() and optimizer.step()")
            )
