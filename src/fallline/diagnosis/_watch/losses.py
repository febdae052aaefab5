"""Follow the losses and labels of the user's training loop, to find NaN or inf, sorted labels, and stalls."""

from __future__ import annotations

import array
import itertools
import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np

from ...core.models._torch_gradients import walk_autograd_graph
from ...core.models._torch_private import read_saved_tensor
from ...core.models.tensors import arrays_by_path, as_array, is_tensor, without_tensors
from .._inspection import finite_checks
from .._inspection.assumptions import POLICY_GRADIENT, REVERSED_GRADIENT, is_policy_gradient
from .._inspection.graph import Trace, may_have_constant_targets
from .._inspection.order_checks import check_label_order
from .._inspection.signs import FaultSign, make_fault_sign
from .._inspection.torch_trace import (
    classify_nonfinite_parameters,
    classify_nonfinite_tensor,
    find_user_line,
)
from .chance import ConstantPredictionLoss, RecognizedLoss
from .first_passes import ModelCall, replay_model_call, unwrap_module

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

_MAX_SEARCHED_AUTOGRAD_NODES = 12  # of autograd's graph, in which the loss function is looked for
_MAX_LABELS_PER_BATCH = 2**14  # more are pixels or tokens, which are costly to copy and have no order to check
_MIN_LABEL_BATCHES = 32  # from which their order is checked during the loop
_MAX_LABEL_BATCHES = 256  # that are read where the labels vary
_MAX_CONSTANT_LABEL_BATCHES = 8192  # that are read while all labels are equal, since a rare one may still come

_EXPLOSION_FACTOR = 100.0  # times the smallest loss before
_MIN_STALLED_PASSES = 100  # from which a training can be called stalled
_CONSTANT_LOSS_FRACTION = 0.9  # a loss above this fraction of the best constant prediction's is no better than that
_DRIFT_FACTOR = 4.0  # from the first loss and from that of a constant prediction: the targets may have changed
_MIN_CONSTANT_PASSES = 32  # a warm-up on a single batch may leave the loss as it is for some passes
_RELATIVE_ROUNDING_ERROR = 1e-6  # relative change of a loss that rounding in float32 can cause
_MIN_DECREASE = 0.02  # relative, from one quarter of the training to the next, of a loss that still falls


def _read_saved_targets(loss: Tensor) -> Tensor | None:
    """Return the targets that the loss function has saved for its backward pass, if it has."""
    for function in itertools.islice(walk_autograd_graph(loss), _MAX_SEARCHED_AUTOGRAD_NODES):
        targets = read_saved_tensor(function, "target")
        if targets is not None:
            return targets
    return None


def _find_nonfinite_data(loss: Tensor, call: ModelCall, pass_name: str, location: str) -> FaultSign | None:
    """Return a sign for the first of the model's arguments and the loss's targets that is not finite."""
    positional = {f"argument {i} of the model": argument for i, argument in enumerate(call.args)}
    data = {**positional, **call.kwargs, "the targets": _read_saved_targets(loss)}
    for name, container in data.items():
        for path, tensor in arrays_by_path(container).items():
            kind = classify_nonfinite_tensor(tensor) if is_tensor(tensor) else ""
            if kind == "NaN" or (kind == "inf" and "mask" not in name):  # a mask may be infinite
                return finite_checks.make_nonfinite_data_sign(
                    f"{name}{path} in {pass_name}", as_array(tensor), location
                )
    return None


def _list_singular_operations(trace: Trace | None) -> str:
    """Name the last operations of a pass that are infinite at some argument, such as a logarithm; empty if none."""
    ancestors = [] if trace is None else trace.loss_ancestors
    singular = [node for node in ancestors if node.op in finite_checks.SINGULAR_OPS and node.depends_on_parameters]
    return "; ".join(dict.fromkeys(f"{node} in {node.location}" for node in singular[:3]))


class LossHistory:
    """Keeps the loss of each backward pass. Of several training runs in a row, each is judged by itself."""

    def __init__(self) -> None:
        self.losses = array.array("d")
        self._has_nonfinite_loss = False
        self._earlier_stalls: list[FaultSign] = []
        self.begin_training(check_previous_training=False)

    def begin_training(self, check_previous_training: bool) -> None:
        """Begin the losses of another model. With `check_previous_training`, remember whether the last one stalled."""
        if check_previous_training:
            self._earlier_stalls = list(self.find_stalled_trainings())
        self._training_start_index = len(self.losses)  # in `losses`
        self._labels: list[np.ndarray | Tensor] = []  # the targets of each batch, while `_is_collecting_labels`
        self._is_collecting_labels = True
        self._label_source_line = ""  # the user's line, for messages about the labels
        self._knows_loss_function = False
        self._recognized_loss: RecognizedLoss | None = None
        self.surrogate_reason = ""  # why only the gradient of the loss has a meaning, and not its value
        self._has_classes = False
        self._may_have_constant_targets = True

    @property
    def _current_training_losses(self) -> np.ndarray:
        return np.array(self.losses[self._training_start_index :])

    def read_loss_function(self, trace: Trace) -> None:
        """Learn the loss function from the first recorded passes of a training run."""
        if is_policy_gradient(trace):
            self.surrogate_reason = POLICY_GRADIENT
        if self._knows_loss_function:
            return
        self._knows_loss_function = True
        self._recognized_loss = RecognizedLoss.from_trace(trace)
        self._has_classes = bool(trace.loss_function_calls) and trace.loss_function_calls[0].prediction_kind != "values"
        self._may_have_constant_targets = may_have_constant_targets(trace)

    def read_backward_pass(self, trace: Trace | None) -> None:
        if trace is not None and trace.has_gradient_reversal:
            self.surrogate_reason = REVERSED_GRADIENT

    def record_loss(self, loss: Tensor, call: ModelCall, trace: Trace | None, is_recorded: bool) -> Iterator[FaultSign]:
        """Store a loss and its labels before the backward pass, and explain the first loss that is not finite.

        **Arguments:**
        - `call`: the last call of a model.
        - `trace`: the most recently recorded graph, which may be from an earlier pass.
        - `is_recorded`: whether `trace` is the graph of this very pass.
        """
        value = float(loss.detach().mean() if loss.ndim else loss.detach())
        self.losses.append(value)

        if not math.isfinite(value) and not self._has_nonfinite_loss:
            self._has_nonfinite_loss = True
            nonfinite_weights = classify_nonfinite_parameters(unwrap_module(call.module))
            is_first_pass = len(self.losses) == 1
            has_earlier_step_spoiled_weights = bool(nonfinite_weights) and not is_first_pass

            # If this pass is recorded, `FirstPassInspector` finds the cause in its graph. The cause must be found here
            # in two cases: it lies in an earlier step, which the graph does not show, or there is no graph.
            if has_earlier_step_spoiled_weights or not is_recorded:
                yield self._explain_nonfinite_loss(loss, call, nonfinite_weights, trace)

        if self._is_collecting_labels:
            self._collect_labels(loss)

    def _collect_labels(self, loss: Tensor) -> None:
        """Store the labels that `loss` was computed from. If they are unavailable or too many, stop collecting."""
        labels = _read_saved_targets(loss)
        if labels is None or labels.ndim == 0 or labels.numel() > _MAX_LABELS_PER_BATCH:
            self._is_collecting_labels = False
            return
        self._labels.append(labels.detach().clone())
        if len(self._labels) % _MIN_LABEL_BATCHES == 0:  # A copy to the host in each pass would wait for the device.
            self._labels[-_MIN_LABEL_BATCHES:] = without_tensors(self._labels[-_MIN_LABEL_BATCHES:])
        self._label_source_line = self._label_source_line or find_user_line()

    def _explain_nonfinite_loss(
        self, loss: Tensor, call: ModelCall, nonfinite_weights: dict[str, str], trace: Trace | None
    ) -> FaultSign:
        """Return a fault report on the cause of a loss that is NaN or inf.

        The possible causes are tested in order: the data, a diverging loss, weights that the last step has spoiled, an
        operation in the model, and the loss function.

        `nonfinite_weights` maps the name of each spoiled parameter to "NaN" or "inf". `call` is the model's last call,
        and `trace` is an earlier recorded pass, if there is one.
        """
        pass_name = f"pass {len(self.losses)}"
        location = find_user_line()

        # Spoiled weights already explain the loss, so the data are tested only if the weights are finite.
        data_fault = None if nonfinite_weights else _find_nonfinite_data(loss, call, pass_name, location)
        if data_fault is not None:
            return data_fault
        divergence_fault = self._find_divergence(pass_name, location)
        if divergence_fault is not None:
            return divergence_fault

        risky_operations = _list_singular_operations(trace)
        guard_advice = f"guard the arguments of {risky_operations}" if risky_operations else ""
        if nonfinite_weights:
            # The previous step has written NaN or inf into the weights, and its gradient is blamed.
            layer, nan_or_inf = next(iter(nonfinite_weights.items()))
            sentence = f"the loss was finite until the step before {pass_name} made {layer} {nan_or_inf}"
            advice = guard_advice or "lower the learning rate, or clip the gradients"
            return make_fault_sign("gradient not finite", sentence, advice, location)

        replayed = replay_model_call(call, evaluation=False, checks=True)
        if replayed is not None:
            replayed_trace, _ = replayed
            faults_in_model = finite_checks.find_nonfinite_operation(replayed_trace, pass_name)
            if faults_in_model:
                return faults_in_model[0]

        sentence = (
            f"inputs, weights and the model's output are finite in {pass_name}, but the loss is {self.losses[-1]}"
        )

        # If all labels of a batch are ignored, the mean loss is 0 / 0.
        advice = guard_advice or "look for a batch in which no label counts"
        return make_fault_sign("operation not finite", sentence, advice, location)

    def _find_divergence(self, pass_name: str, location: str) -> FaultSign | None:
        """Return a sign if the loss grew far above its minimum just before it became NaN or inf."""
        earlier_losses = np.abs(self._current_training_losses[:-1])
        if not earlier_losses.size:
            return None
        lowest = earlier_losses.min()
        recent_peak = earlier_losses[-3:].max()

        # A loss near 0 can grow a hundredfold by chance, so the reference is at least a tenth of the first loss.
        reference = max(lowest, earlier_losses[0] / 10)
        if recent_peak > _EXPLOSION_FACTOR * reference:
            sentence = f"the loss grew from {lowest:.3g} to {recent_peak:.3g}, and is not finite in {pass_name}"
            advice = "lower the learning rate ten times, and standardize the inputs and the targets"
            return make_fault_sign("learning rate too high", sentence, advice, location)
        return None

    def check_collected_label_order(self, *, has_ended: bool) -> Iterator[FaultSign]:
        """Report a fault if the collected labels are sorted or constant.

        The check runs when the loop `has_ended`, and before that whenever the number of batches has doubled.
        """
        batch_count = len(self._labels)
        is_power_of_two = batch_count.bit_count() == 1
        is_due = self._is_collecting_labels and batch_count >= _MIN_LABEL_BATCHES and is_power_of_two
        if not has_ended and not is_due:
            return

        fault = check_label_order(without_tensors(self._labels), self._label_source_line)
        are_constant = fault is not None and fault.finding.name == "constant labels"

        # Constant labels are collected for much longer, since a rare label may still come.
        max_batches = _MAX_CONSTANT_LABEL_BATCHES if are_constant else _MAX_LABEL_BATCHES
        if batch_count >= max_batches:
            self._is_collecting_labels = False

        # For the same reason, constant labels are judged only at the end. Some losses, such as contrastive ones, need
        # constant labels.
        if are_constant and (not has_ended or self._may_have_constant_targets):
            return
        if fault is not None:
            yield fault

    def find_constant_loss(self, location: str) -> Iterator[FaultSign]:
        """Find a loss that is the same number in every pass, whatever the batch and the steps before it."""
        values = self._current_training_losses
        if len(values) < _MIN_CONSTANT_PASSES or not np.isfinite(values).all():
            return
        if np.ptp(values) <= _RELATIVE_ROUNDING_ERROR * abs(values[0]) and values[0] != 0:
            sentence = (
                f"the loss is {values[0]:.4g} in each of {len(values)} passes, whatever the batch and the weights"
            )
            advice = "look for terms that cancel, as when a reference model shares its weights with the trained one"
            yield make_fault_sign("constant loss", sentence, advice, location)

    def compute_start_and_end_losses(self) -> tuple[float, float]:
        """Return the mean loss of the first tenth of the training, but of at most 5 passes, and of its last tenth."""
        values = self._current_training_losses
        tenth = max(len(values) // 10, 1)
        with np.errstate(invalid="ignore", over="ignore"):
            return float(values[: min(tenth, 5)].mean()), float(values[-tenth:].mean())

    def _estimate_best_constant_loss(self) -> ConstantPredictionLoss:
        if self._recognized_loss is None:
            return ConstantPredictionLoss()
        with np.errstate(all="ignore"):
            return self._recognized_loss.estimate_best_constant_loss(without_tensors(self._labels))

    def is_still_falling(self) -> bool:
        """Return whether the last quarter of the losses is below the one before, by more than two standard errors."""
        values = self._current_training_losses
        quarter = len(values) // 4
        if quarter < 2:
            return False
        previous, last = np.reshape(values[-2 * quarter :], (2, quarter))
        standard_error = math.sqrt((previous.var(ddof=1) + last.var(ddof=1)) / quarter)
        decrease = previous.mean() - last.mean()
        return bool(decrease > max(_MIN_DECREASE * abs(previous.mean()), 2 * standard_error))

    def has_plateaued(self) -> bool:
        """Return whether the loss has stopped falling without having shown that the model learns."""
        return not self.is_still_falling() and not self.is_learning()

    def is_learning(self) -> bool:
        """Return whether the loss is clearly below that of a constant prediction; if that is open, whether it falls.

        A fall at the beginning proves nothing: a model that ignores its inputs learns the mean of the targets.
        """
        first, last = self.compute_start_and_end_losses()
        chance = self._estimate_best_constant_loss()
        may_beat_chance = last < _CONSTANT_LOSS_FRACTION * chance.upper_bound
        if not may_beat_chance or not math.isfinite(first + last):
            return False

        beats_chance = last < _CONSTANT_LOSS_FRACTION * chance.lower_bound
        has_fallen = first - last > (1 - _CONSTANT_LOSS_FRACTION) * abs(first)
        return beats_chance or (has_fallen and self.is_still_falling())

    def find_stalled_trainings(self) -> Iterator[FaultSign]:
        """Report each training run whose loss has stopped falling, and is no better than that of a constant prediction.

        A loop may train several models in a row. The reports on the earlier training runs come first.
        """
        yield from self._earlier_stalls
        losses = self._current_training_losses
        constant_loss = self._estimate_best_constant_loss()
        if len(losses) < _MIN_STALLED_PASSES or self._has_nonfinite_loss:
            return

        start_loss, end_loss = self.compute_start_and_end_losses()
        may_beat_constant = end_loss < _CONSTANT_LOSS_FRACTION * constant_loss.upper_bound
        if may_beat_constant or self._may_targets_have_drifted(start_loss, end_loss, constant_loss):
            return

        quarter = len(losses) // 4
        third_quarter_mean = np.mean(losses[-2 * quarter : -quarter])
        fourth_quarter_mean = np.mean(losses[-quarter:])
        has_stopped_falling = fourth_quarter_mean > (1 - _MIN_DECREASE) * third_quarter_mean
        if has_stopped_falling:
            sentence = (
                f"after {len(losses)} passes the loss rests at {fourth_quarter_mean:.3g}; "
                f"a constant prediction has {constant_loss.estimate:.3g}"
            )
            advice = "run `diagnose`, which tries learning rates, batch sizes and new weights"
            yield make_fault_sign("not learning", sentence, advice)

    def _may_targets_have_drifted(
        self, start_loss: float, end_loss: float, constant_loss: ConstantPredictionLoss
    ) -> bool:
        """Return whether the targets of a regression seem to have changed their scale, as in reinforcement learning.

        The estimate of `constant_loss`, the loss of a constant prediction, is then out of date.
        """
        if self._has_classes:
            return False
        is_far_above_constant = end_loss > _DRIFT_FACTOR * constant_loss.upper_bound
        is_near_start = start_loss / _DRIFT_FACTOR < end_loss < _DRIFT_FACTOR * start_loss
        return is_far_above_constant and not is_near_start
