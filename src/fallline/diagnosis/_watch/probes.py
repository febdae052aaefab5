"""Checks that repeat a pass of a training loop, with its own loss: on mismatched inputs, and in evaluation mode."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from ...core.models._torch_private import list_function_modes
from ...core.models.tensors import arrays_by_path, import_torch, is_tensor, map_arrays
from .._inspection import properties
from .._inspection.signs import FaultSign, make_fault_sign, make_warning_sign
from .._inspection.torch_trace import intercept_calls, iterate_tensors
from ..batches import find_label_paths
from .first_passes import ModelCall, is_sharded, isolate_call, remove_function_mode, unwrap_module
from .tape import LossTape

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

_FIRST_PROBED_PASS = 8  # then each power of 2, so that the cost grows with the logarithm of the run
# after which running statistics have forgotten their start, and a first plateau is over
_MIN_PASSES_FOR_CERTAINTY = 128
_MAX_RETRIES = 2  # after a pass that could not be recorded, as when an evaluation with gradients came before it
# of models in one pass: each is run again three times, and a loop over time may make thousands
_MAX_MODEL_CALLS_PER_PASS = 8
_MIN_EXAMPLES = 8  # so that a permutation mismatches most of them

# Relative changes of a loss. With mismatched inputs, that of a model that uses its inputs rises by far more.
_NEGLIGIBLE_CHANGE = 0.01
_SUSPICIOUSLY_SMALL_CHANGE = 0.05  # within the noise of one batch: no finding, but no all-clear
_REPLAY_TOLERANCE = 0.5  # between the loop's loss and its repetition, which other dropout masks can explain

_RUNAWAY_FACTOR = 100.0  # times the first loss: likelihoods and rewards take a loss below 0, but not so far


class _LossWithTerms(NamedTuple):
    """The `value` of a loss, its summands, and the user's line that computes each summand."""

    value: float
    terms: list[float]
    term_source_lines: list[str]


class _ProbeResult(NamedTuple):
    """The losses of one pass: as it ran, in evaluation mode, and with inputs that do not match their targets."""

    pass_number: int
    model_name: str
    loss: _LossWithTerms
    evaluation_loss: float
    mismatched_loss: float = math.nan
    unchanged_term_lines: list[str] | None = None  # of the terms that mismatched inputs do not change; None if unknown

    @property
    def has_permuted_inputs(self) -> bool:
        """Whether the pass could be repeated with permuted inputs."""
        return self.unchanged_term_lines is not None


class _RecordedPass:
    """The calls of models in one pass, and the operations from the first one's output to the loss."""

    def __init__(self, call: ModelCall, output: object):
        self.tape = LossTape(list(iterate_tensors([output])))
        self.loss: Tensor | None = None
        self._first_call = call
        self._do_all_data_enter_first_call = True
        self._model_names = [type(unwrap_module(call.module)).__name__]
        self._is_replaying_in_eval_mode = False
        self._has_scalar_output = False

    def add_call(self, call: ModelCall, output: object) -> None:
        """Record the call of a further model, as one operation of the tape."""

        def call_again(*args: object, **kwargs: object) -> object:
            return self._rerun_later_model(call._replace(args=args, kwargs=kwargs))

        self._do_all_data_enter_first_call &= self.tape.record_model_call(call_again, call.args, call.kwargs, output)
        self._model_names.append(type(unwrap_module(call.module)).__name__)

    def _rerun_later_model(self, call: ModelCall) -> object:
        """Run a further model again, in the mode of the present repetition and without side effects."""
        with isolate_call(call, evaluation=self._is_replaying_in_eval_mode) as (args, kwargs):
            output = unwrap_module(call.module).forward(*args, **kwargs)
        self._has_scalar_output |= any(tensor.ndim == 0 for tensor in iterate_tensors([output]))
        return output

    def _replay_pass(self, call: ModelCall, *, evaluation: bool) -> _LossWithTerms:
        """Return the loss of the pass with `call` in place of its first call."""
        assert self.loss is not None
        self._is_replaying_in_eval_mode = evaluation
        with isolate_call(call, evaluation=evaluation) as (args, kwargs):  # the loss function may have a state too
            outputs = list(iterate_tensors([unwrap_module(call.module).forward(*args, **kwargs)]))
            self._has_scalar_output |= any(output.ndim == 0 for output in outputs)
            value, terms = self.tape.replay_loss_and_terms(outputs, self.loss)
            return _LossWithTerms(
                float(value), [float(term.value) for term in terms], [term.source_line for term in terms]
            )

    def measure_replayed_losses(self, pass_number: int) -> _ProbeResult | None:
        """Replay the recorded pass in three ways: as it was, in evaluation mode, and with permuted inputs.

        Permuting the examples of the inputs mismatches them with their labels. It is skipped where it is impossible.

        Return the three losses, and the source lines of the loss's terms that the permutation leaves unchanged. Return
        None if the plain replay does not reproduce the loop's own loss.
        """
        assert self.loss is not None

        plain_replay = self._replay_pass(self._first_call, evaluation=False)
        original_value = float(self.loss.detach().mean())
        is_reproduced = abs(plain_replay.value - original_value) <= _REPLAY_TOLERANCE * abs(plain_replay.value)
        if not is_reproduced:
            return None
        can_permute_inputs = self._can_permute_inputs_alone()

        evaluation_loss = math.nan

        # In evaluation mode some models return other outputs, on which the recorded loss fails.
        with contextlib.suppress(Exception):
            evaluation_loss = self._replay_pass(self._first_call, evaluation=True).value
        model_names = ", ".join(dict.fromkeys(self._model_names))
        result = _ProbeResult(pass_number, model_names, plain_replay, evaluation_loss)

        permuted_call = _permute_inputs(self._first_call)
        if permuted_call is None or not can_permute_inputs:
            return result
        permuted = self._replay_with_permuted_inputs(permuted_call, plain_replay.value)
        unchanged_term_lines = _find_unchanged_terms(plain_replay, permuted)
        return result._replace(mismatched_loss=permuted.value, unchanged_term_lines=unchanged_term_lines)

    def _can_permute_inputs_alone(self) -> bool:
        """Return whether permuting the first call's arguments would reorder all inputs, but none of the targets."""
        # A model that returns a scalar may compute its own loss, and then the targets are among its arguments. They
        # can be left in order only if their names identify them.
        may_have_unnamed_targets = self._has_scalar_output and not find_label_paths(self._first_call.kwargs)
        return self._do_all_data_enter_first_call and not may_have_unnamed_targets

    def _replay_with_permuted_inputs(self, permuted_call: ModelCall, matched_loss: float) -> _LossWithTerms:
        """Return the loss with all inputs permuted; or with only the first one, if just that changes the loss.

        Two views of each example, as in contrastive learning, stay matched where both are permuted alike.
        """
        all_permuted = self._replay_pass(permuted_call, evaluation=False)
        change = abs(all_permuted.value - matched_loss)
        if change < _SUSPICIOUSLY_SMALL_CHANGE * abs(matched_loss):
            partly_permuted_call = _permute_inputs(self._first_call, num_permuted_inputs=1)
            if partly_permuted_call is not None:
                first_permuted = self._replay_pass(partly_permuted_call, evaluation=False)
                if abs(first_permuted.value - matched_loss) > change:
                    return first_permuted
        return all_permuted


def _find_unchanged_terms(matched: _LossWithTerms, mismatched: _LossWithTerms) -> list[str]:
    """Return the locations of the terms that mismatched inputs hardly change. A loss without terms counts as one."""
    locations = matched.term_source_lines or [""]
    terms_before = matched.terms or [matched.value]
    terms_after = mismatched.terms or [mismatched.value]
    return [
        location
        for location, before, after in zip(locations, terms_before, terms_after, strict=True)
        if abs(after - before) < _NEGLIGIBLE_CHANGE * abs(before)
    ]


class ReplayProbes:
    """At ever rarer passes, records the loss function behind the calls of the models, and runs both again.

    Such a repetition is a probe. One batch decides nothing, so each check needs the last two probes to agree.
    """

    def __init__(self) -> None:
        self._replay_results: list[_ProbeResult] = []
        self._recorded_pass: _RecordedPass | None = None
        self._function_mode: object = None
        self._num_model_calls = 0  # with gradients, since the last backward pass
        self._num_passes = 0  # of the present model
        self._next_replayed_pass = _FIRST_PROBED_PASS

    def reset(self) -> None:
        """Forget the measurements: another model is trained from here on."""
        self._replay_results = []
        self._num_passes = 0
        self._next_replayed_pass = _FIRST_PROBED_PASS

    def pause(self) -> None:
        """Stop recording while a model runs, since its operations may write to its state."""
        if self._recorded_pass is not None:
            self._recorded_pass.tape.is_recording = False
        if self._function_mode is not None and remove_function_mode(self._function_mode):
            self._function_mode = None

    def on_model_return(self, call: ModelCall | None, output: object) -> None:
        """After a model has returned, record how the loss is computed from its `output`, if this pass is to be rerun.

        `call` is None if the model ran without gradients. A replay treats the output of such a model as a constant.
        """
        # Count the calls with gradients in every pass, even in a pass that is not recorded.
        if call is not None:
            self._num_model_calls += 1
        current_pass = self._num_passes + 1
        if current_pass < self._next_replayed_pass:
            return
        if not self._can_record(call):
            self.discard_recording()
            return

        if call is not None:
            self._add_model_call(call, output)

        # The operations after any model are recorded, whether or not the model ran with gradients.
        self._resume_recording()

    def _can_record(self, call: ModelCall | None) -> bool:
        """Return whether this pass can still be recorded after a model's `call`, which is None without gradients."""
        has_other_function_mode = bool(list_function_modes())
        if has_other_function_mode or self._num_model_calls > _MAX_MODEL_CALLS_PER_PASS:
            return False
        return call is None or not is_sharded(call.module)

    def _add_model_call(self, call: ModelCall, output: object) -> None:
        """Start a recording with the first model call of a pass, or append a later call to that recording."""
        if self._recorded_pass is not None:
            self._recorded_pass.add_call(call, output)
        elif self._num_model_calls == 1:
            self._recorded_pass = _RecordedPass(call, output)

    def _resume_recording(self) -> None:
        """Send all further PyTorch calls to the recording, if there is one and it has not reached the loss yet."""
        recorded_pass = self._recorded_pass
        if recorded_pass is None or recorded_pass.loss is not None:
            return
        recorded_pass.tape.is_recording = True

        # The context must outlast this method, so it is entered by hand. The method `pause` leaves it.
        self._function_mode = intercept_calls(recorded_pass.tape).__enter__()

    def discard_recording(self) -> None:
        """End a recording, and free its tensors."""
        self.pause()
        if self._recorded_pass is not None:
            self._recorded_pass.tape = LossTape([])  # its entries refer to the pass, and hold tensors
        self._recorded_pass = None

    def before_backward(self, loss: Tensor) -> None:
        """Close the recording at the loss."""
        self._num_model_calls = 0
        if self._recorded_pass is not None and self._recorded_pass.tape.close(loss):
            self._recorded_pass.loss = loss

    def after_backward(self) -> None:
        """If this pass was recorded, replay it, store the resulting losses, and schedule the next replay."""
        self._num_passes += 1

        # Stop recording, so that the rerun itself is not recorded. `on_model_return` resumes in a later pass.
        self.pause()

        recorded_pass = self._recorded_pass
        if recorded_pass is not None and recorded_pass.loss is not None:
            with contextlib.suppress(Exception):  # if the model cannot be rerun, this result is left out
                result = recorded_pass.measure_replayed_losses(self._num_passes)
                if result is not None:
                    self._replay_results.append(result)
            self._next_replayed_pass *= 2
        elif self._num_passes >= self._next_replayed_pass + _MAX_RETRIES:
            # Recording has failed in several passes in a row, so this replay is skipped.
            self._next_replayed_pass *= 2
        self.discard_recording()

    @property
    def measured_properties(self) -> set[str]:
        """The names of the properties that both of the last two probes have measured."""
        recent = self._replay_results[-2:]
        names: set[str] = set()
        if len(recent) < 2:
            return names
        if all(math.isfinite(probe.evaluation_loss) for probe in recent):
            names.add(properties.EVALUATION_MODE_CHECK)
        if all(probe.unchanged_term_lines is not None for probe in recent):
            names |= {properties.INPUT_DEPENDENCE_CHECK, properties.TERM_BALANCE_CHECK}
        return names

    @property
    def pending_properties(self) -> set[str]:
        """The properties that a longer run would measure. After two attempts the others count as out of reach."""
        has_tried_twice = self._next_replayed_pass > 2 * _FIRST_PROBED_PASS
        return set() if has_tried_twice else set[str](properties.LOOP_CHECKS) - {properties.UPDATE_CHECK}

    def find_mode_gap(self, first_loss: float) -> Iterator[FaultSign]:
        """Report a loss that is clearly higher in evaluation mode than in training mode, in the last two replays.

        `first_loss` sets the scale. The fault is certain only once running statistics have had time to settle.
        """
        last_two_replays = self._replay_results[-2:]
        if len(last_two_replays) < 2:
            return

        for replay in last_two_replays:
            rise = replay.evaluation_loss - replay.loss.value
            if not properties.is_harmful_mode_gap(rise, replay.loss.value, first_loss):
                return

        last_replay = last_two_replays[-1]
        sentence = (
            f"in pass {last_replay.pass_number} the loss is {last_replay.loss.value:.3g}, "
            f"but {last_replay.evaluation_loss:.3g} after model.eval()"
        )
        is_settled = last_replay.pass_number >= _MIN_PASSES_FOR_CERTAINTY
        name = "evaluation differs from training"
        yield make_fault_sign(name, sentence, properties.MODE_GAP_ADVICE, last_replay.model_name, is_certain=is_settled)

    def find_ignored_inputs(self, *, has_loss_plateaued: bool) -> Iterator[FaultSign]:
        """Report a model that ignores its inputs, so that permuting the inputs hardly changes the loss.

        The last two replayed passes decide. The fault counts as certain only late in a training run that has plateaued.
        """
        replays = [
            replay for replay in self._replay_results[-2:] if replay.has_permuted_inputs and replay.loss.value > 0
        ]
        if len(replays) < 2:
            return
        relative_changes = [abs(replay.mismatched_loss / replay.loss.value - 1) for replay in replays]
        is_mean_change_small = sum(relative_changes) / 2 < _SUSPICIOUSLY_SMALL_CHANGE
        if not is_mean_change_small:
            return

        last = replays[-1]
        sentence = (
            f"in pass {last.pass_number} the loss is {last.loss.value:.3g}, "
            f"and {last.mismatched_loss:.3g} with mismatched inputs"
        )
        term_lines = last.loss.term_source_lines
        if len(term_lines) > 1:
            # One term may dominate the loss, for example if it sums over the batch while the others average.
            sentence += ": one of its terms may drown the others"
            advice = f"see whether one of the {len(term_lines)} terms drowns the others, as a sum does beside a mean"
        else:
            advice = "check that the inputs reach the output, and that they belong to their targets"
        distinct_lines = dict.fromkeys(line for line in term_lines if line)
        location = "; ".join(distinct_lines) or last.model_name

        is_late = last.pass_number >= _MIN_PASSES_FOR_CERTAINTY
        is_certain = has_loss_plateaued and max(relative_changes) < _NEGLIGIBLE_CHANGE and is_late
        yield make_warning_sign("predictions ignore the inputs", sentence, advice, location, is_certain=is_certain)

    def find_unbounded_term(self, first_loss: float) -> Iterator[FaultSign]:
        """Report a term of the loss that seems to fall without bound, as happens if the term has the wrong sign.

        The last two replayed passes decide. The term must be negative and larger in magnitude than `first_loss`, the
        loss at the start of the training. Its magnitude must also have more than doubled between the two passes.
        """
        replays = [replay for replay in self._replay_results[-2:] if len(replay.loss.terms) > 1]
        if len(replays) < 2:
            return
        previous, last = replays
        lowest_term = min(last.loss.terms)
        doubled_previous_term = 2 * min(previous.loss.terms)
        is_running_away = lowest_term < min(doubled_previous_term, -abs(first_loss))
        if not is_running_away:
            return

        terms_with_lines = zip(last.loss.terms, last.loss.term_source_lines, strict=True)
        source_line = min(line for term, line in terms_with_lines if term == lowest_term)
        sentence = (
            f"a term of the loss has fallen to {lowest_term:.3g} in pass {last.pass_number}, and keeps falling; "
            f"the whole loss began at {first_loss:.3g}"
        )
        advice = "check the signs in this term: it has no minimum"
        is_certain = lowest_term < -_RUNAWAY_FACTOR * abs(first_loss)
        yield make_warning_sign("loss has the wrong sign", sentence, advice, source_line, is_certain=is_certain)

    def find_input_independent_terms(self) -> Iterator[FaultSign]:
        """Yield a note if some terms of the loss ignore the inputs while others do not. They may be regularizers."""
        recent = self._replay_results[-2:]
        are_some_idle = [
            0 < len(probe.unchanged_term_lines or ()) < len(probe.loss.term_source_lines) for probe in recent
        ]
        if len(recent) == 2 and all(are_some_idle):
            sentence = "a term of the loss is the same with mismatched inputs: a regularizer, or one that others drown"
            location = "; ".join(recent[-1].unchanged_term_lines or ())
            yield make_fault_sign(
                "loss term drowned", sentence, "if it has targets, raise its weight", location, is_certain=False
            )


def _permute_inputs(call: ModelCall, num_permuted_inputs: int | None = None) -> ModelCall | None:
    """Return the call with the examples in its input tensors permuted, while its labels keep their order.

    By default all inputs are permuted. With `num_permuted_inputs` = n, only the first n inputs are permuted, so that
    they no longer match the remaining inputs. Return None if no input remains, or if the batch is too small.
    """
    arguments = (call.args, call.kwargs)
    tensors = {path: array for path, array in arrays_by_path(arguments).items() if is_tensor(array) and array.ndim}
    lengths = [len(tensor) for tensor in tensors.values()]
    batch_size = lengths[0] if lengths else 0
    if batch_size < _MIN_EXAMPLES:
        return None

    # The inputs are the tensors with one row for each example, except for the labels. The labels' paths are relative to
    # `kwargs`, so they are suffixes of the paths in `tensors`, which start from (args, kwargs).
    label_suffixes = tuple(find_label_paths(call.kwargs))
    input_paths = [
        path for path, tensor in tensors.items() if len(tensor) == batch_size and not path.endswith(label_suffixes)
    ]
    if num_permuted_inputs is None:
        permuted_paths = input_paths
    elif num_permuted_inputs < len(input_paths):
        permuted_paths = input_paths[:num_permuted_inputs]
    else:
        return None

    torch = import_torch()
    order = torch.randperm(batch_size, generator=torch.Generator().manual_seed(0))

    def permute(path: str, tensor: Tensor) -> Tensor:
        return tensor[order] if path in permuted_paths else tensor

    args, kwargs = map_arrays(permute, arguments)
    return call._replace(args=args, kwargs=kwargs)
