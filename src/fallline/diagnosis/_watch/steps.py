"""Checks of one optimizer in a training loop: what happens to its gradients between the steps, and its schedule."""

from __future__ import annotations

import collections
import weakref
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from ...core.models.tensors import import_torch
from .._inspection.signs import FaultSign, make_fault_sign
from .._inspection.torch_checks import SchedulerState, check_scheduler_step_counts
from .._inspection.torch_trace import find_user_line
from .._torch_optimizer import NEGLIGIBLE_RATE_FRACTION, find_schedulers, get_peak_rate, list_optimized_parameters

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]

NUM_GRADIENT_CHECK_STEPS = 50  # in which gradients are read; later steps are only counted
UNFINISHED_WARM_UP = "run ends inside its warm-up"

_MIN_FAULTY_STEPS = 3  # in a row with the same fault: a single one may be intended
_MAX_EXACT_INTEGER = 2**53  # in a float
_MIN_ZERO_GRADIENT_STEPS = 8  # a hinge loss, or a group of equal rewards, leaves a few steps without a gradient
_WARM_UP_FRACTION = 0.5  # of its peak: a rate that has only risen, and is still below this, has done little
_NUM_SEARCHED_PER_SIZE_EXTREME = 8  # of the smallest and of the largest parameters are searched for a gradient


def _has_nonzero_gradient(parameter: Tensor) -> bool:
    """Return whether a parameter has a gradient that is not 0. A sharded gradient is not read, and counts as one."""
    gradient = parameter.grad
    if gradient is None:
        return False
    if type(gradient) is not import_torch().Tensor:
        return True
    entries = gradient._values() if gradient.is_sparse else gradient  # pyright: ignore[reportPrivateUsage]
    return bool(entries.any())


def find_parameter_with_gradient(parameters: Sequence[Tensor]) -> Tensor | None:
    """Return a parameter whose gradient is not 0, a small one if possible. Only a few are tried, to save time."""
    by_size = sorted((p for p in parameters if p.grad is not None), key=lambda p: p.numel())
    smallest = by_size[:_NUM_SEARCHED_PER_SIZE_EXTREME]
    largest = by_size[_NUM_SEARCHED_PER_SIZE_EXTREME:][-_NUM_SEARCHED_PER_SIZE_EXTREME:]
    return next(filter(_has_nonzero_gradient, smallest + largest), None)


def checksum(tensor: Tensor) -> float:
    """Return a number that changes with a tensor's entries; NaN for a sharded one, whose sum would communicate."""
    torch = import_torch()
    if type(tensor.data) is not torch.Tensor:
        return float("nan")

    # The sum of the bits is exact without float64, which some devices lack.
    integer_type = {1: torch.int8, 2: torch.int16}.get(tensor.element_size(), torch.int32)
    bits = tensor.detach().reshape(-1).contiguous().view(integer_type)
    return float(int(bits.sum()) % _MAX_EXACT_INTEGER)


class LearningRateSummary(NamedTuple):
    """The learning rates of an optimizer's steps. Of several parameter groups the largest rate counts."""

    first: float = 0.0
    largest: float = 0.0
    last: float = 0.0


class OptimizerTracker:
    """Follows one optimizer without keeping it alive. `num_steps` is the number of its steps."""

    def __init__(self, optimizer: Optimizer, *, search_for_schedulers: bool):
        """Start to follow `optimizer`, by weak references. `search_for_schedulers` also looks for its schedulers."""
        self._optimizer = weakref.ref(optimizer)
        self.num_steps = 0
        self._fault_streaks: collections.Counter[str] = collections.Counter()  # the steps in a row with each fault

        # To save time, only one parameter is read, the sentinel. It had a gradient at the last step.
        self._sentinel_parameter: weakref.ref[Tensor] | None = None
        self._sentinel_checksum = float("nan")
        self._was_gradient_cleared = True  # whether its gradient has been set to 0 since the last step
        self._has_unused_gradient = False  # whether it has a gradient of training that no step has used yet

        # The backward passes since the last step.
        self._num_passes_since_step = 0
        self._num_accumulated_passes = 0  # whose gradients are still there
        self._num_discarded_passes = 0
        self._last_pass_gave_gradient = False

        # For detecting gradients that are exactly 0 in every step.
        self._has_seen_gradient = False
        self._zero_gradient_steps = 0

        # The learning rate and its schedule.
        self.learning_rates = LearningRateSummary()
        self._has_learning_rate = all(group.get("lr") is not None for group in optimizer.param_groups)
        self._has_rate_only_risen = True
        self._steps_near_zero_rate = 0
        self._schedulers = [weakref.ref(a) for a in find_schedulers(optimizer)] if search_for_schedulers else []
        self._scheduler_states: list[SchedulerState] = []

    @property
    def parameters(self) -> list[Tensor]:
        return list_optimized_parameters(self._optimizer())

    def _update_fault_streak(self, fault: str, is_present: bool, length: int = _MIN_FAULTY_STEPS) -> bool:
        """Count the steps in a row with a fault, and return whether there are now exactly `length` of them."""
        self._fault_streaks[fault] = self._fault_streaks[fault] + 1 if is_present else 0
        return self._fault_streaks[fault] == length

    def before_backward(self, is_for_training: bool) -> None:
        """Note, before a backward pass, whether the earlier gradients were cleared, and whether they went unused.

        To save time, only one sentinel parameter is read, and only in the early steps. `is_for_training` is False for
        a pass that differentiates with respect to an input, since its parameter gradients are not meant to be used.
        """
        sentinel = None if self._sentinel_parameter is None else self._sentinel_parameter()
        if self.num_steps > NUM_GRADIENT_CHECK_STEPS or sentinel is None:
            return

        if not _has_nonzero_gradient(sentinel):
            self._was_gradient_cleared = True

            # The cleared gradient was wasted only if the weights are unchanged. Sharpness-aware methods also clear a
            # gradient before the step, but they first use it to move the weights.
            if self._has_unused_gradient and checksum(sentinel) == self._sentinel_checksum:
                self._num_discarded_passes += self._num_accumulated_passes
            self._num_accumulated_passes = 0

        if is_for_training:
            self._num_accumulated_passes += 1
        self._has_unused_gradient = is_for_training
        self._sentinel_checksum = checksum(sentinel)

    def after_backward(self) -> None:
        """Count a backward pass, and note whether it gave a gradient to the optimizer's parameters."""
        self._num_passes_since_step += 1
        if self.num_steps <= NUM_GRADIENT_CHECK_STEPS:
            witness = None if self._sentinel_parameter is None else self._sentinel_parameter()
            self._has_unused_gradient &= witness is not None and _has_nonzero_gradient(witness)
            self._last_pass_gave_gradient = find_parameter_with_gradient(self.parameters) is not None

    def allow_skipped_step(self) -> None:
        """Forget the unused gradients, since a scaler may skip this step and rightly discard them."""
        self._has_unused_gradient = False
        self._num_accumulated_passes = 0

    def check_gradients(self, has_one_optimizer: bool, has_closure: bool) -> Iterator[FaultSign]:
        """Check the order of `zero_grad`, `backward` and `step` in an early step, and reset the per-step state.

        This also picks a new sentinel: one parameter with a nonzero gradient, which is read in place of all parameters
        until the next step.
        """
        if self.num_steps > NUM_GRADIENT_CHECK_STEPS:
            return
        parameters = self.parameters
        sentinel = find_parameter_with_gradient(parameters)
        has_gradient = sentinel is not None
        yield from self._find_misordered_calls(has_gradient, has_one_optimizer, has_closure)

        # Until the first nonzero gradient appears, count the steps in which gradients exist.
        if not self._has_seen_gradient:
            self._has_seen_gradient = self._last_pass_gave_gradient or any(map(_has_nonzero_gradient, parameters))
            if self._num_passes_since_step > 0 and any(p.grad is not None for p in parameters):
                self._zero_gradient_steps += 1

        self._sentinel_parameter = None if sentinel is None else weakref.ref(sentinel)
        self._was_gradient_cleared = False
        self._has_unused_gradient = False
        self._num_accumulated_passes = 0
        self._num_discarded_passes = 0

    def _find_misordered_calls(
        self, has_gradient: bool, has_one_optimizer: bool, has_closure: bool
    ) -> Iterator[FaultSign]:
        """Yield signs of a wrong order of `zero_grad`, `backward` and `step` that recurs in consecutive steps.

        `has_gradient` says whether this step has a nonzero gradient. `_update_fault_streak(fault, is_present)` counts
        the consecutive steps with a fault, and is true just once per streak, when it is long enough.
        """
        parameters = self.parameters
        line = find_user_line()
        has_backward = self._num_passes_since_step > 0

        # `_was_gradient_cleared` is tracked on one parameter, `_sentinel_parameter`, which exists only if the previous
        # step had a gradient.
        is_stale = (
            has_gradient and has_backward and not self._was_gradient_cleared and self._sentinel_parameter is not None
        )
        if self._update_fault_streak("stale", is_stale):
            sentence = "the gradients of each step are still there at the next backward pass, so they add up"
            advice = "call optimizer.zero_grad() before each backward pass"
            yield make_fault_sign("missing zero_grad", sentence, advice, line)

        if self._update_fault_streak("no backward", not has_backward and not has_gradient and not has_closure):
            sentence = "optimizer.step() is called without a backward pass before it, and has no gradients"
            advice = "call loss.backward(), with its parentheses, before the step"
            yield make_fault_sign("missing backward", sentence, advice, line)

        if self._update_fault_streak("erased", has_backward and not has_gradient and self._last_pass_gave_gradient):
            sentence = "the gradients are set to 0 between the backward pass and the step"
            advice = "call zero_grad() after the step, or before backward()"
            yield make_fault_sign("zero_grad before step", sentence, advice, line)

        are_all_gradients_none = all(p.grad is None for p in parameters)
        if self._update_fault_streak(
            "absent", has_backward and are_all_gradients_none and not self._last_pass_gave_gradient
        ):
            sentence = f"none of the {len(parameters)} arrays of the optimizer gets a gradient from the backward pass"
            advice = "make the optimizer from the model that is trained, after it was copied, reloaded or unfrozen"
            yield make_fault_sign("optimizer without gradients", sentence, advice, line)

        # With several optimizers, clearing the gradients from another one's backward pass is normal.
        if self._update_fault_streak("discarded", has_one_optimizer and self._num_discarded_passes > 0, length=2):
            sentence = (
                f"{self._num_discarded_passes} of the {self._num_passes_since_step} backward passes "
                "before a step are erased by zero_grad"
            )
            advice = "make a step for each batch; to accumulate gradients, call zero_grad() only after the step"
            yield make_fault_sign("gradients discarded", sentence, advice, line)

    def find_zero_gradients(self, location: str) -> Iterator[FaultSign]:
        """Yield a sign if the gradients exist, but are exactly 0 in every step that was read."""
        if not self._has_seen_gradient and self._zero_gradient_steps >= _MIN_ZERO_GRADIENT_STEPS:
            sentence = f"every gradient is exactly 0 in the first {self._zero_gradient_steps} steps"
            advice = "look for a factor of 0 in the loss, such as a weight or beta, and for terms that cancel"
            yield make_fault_sign("no gradient", sentence, advice, location)

    def after_step(self, *, has_scaler: bool) -> Iterator[FaultSign]:
        """Count an optimizer step and record its learning rate. Yield a sign if the scheduler stepped first.

        Of several parameter groups, the largest rate counts.
        """
        optimizer = self._optimizer()
        assert optimizer is not None
        self.num_steps += 1
        self._num_passes_since_step = 0
        is_first_step = self.num_steps == 1

        rate = max(float(group.get("lr") or 0) for group in optimizer.param_groups)
        self._has_rate_only_risen &= is_first_step or rate > self.learning_rates.last
        first_rate = rate if is_first_step else self.learning_rates.first
        self.learning_rates = LearningRateSummary(
            first=first_rate, largest=max(self.learning_rates.largest, rate), last=rate
        )

        # `NEGLIGIBLE_RATE_FRACTION` is the fraction of the peak rate below which a schedule counts as having reached 0.
        if rate <= NEGLIGIBLE_RATE_FRACTION * self.learning_rates.largest:
            self._steps_near_zero_rate += 1

        # A gradient scaler (`has_scaler`) may skip the first optimizer steps, and then the scheduler is rightly ahead.
        self._update_scheduler_states()
        if is_first_step and not has_scaler and any(schedule.num_steps == 1 for schedule in self._scheduler_states):
            sentence = "the scheduler makes its first step before the optimizer, so that its first rate is skipped"
            advice = "call scheduler.step() after optimizer.step()"
            yield make_fault_sign("scheduler before step", sentence, advice, find_user_line())

    def _update_scheduler_states(self) -> bool:
        """Update the recorded states of the optimizer's schedulers, and return whether any scheduler still exists."""
        optimizer = self._optimizer()
        live_schedulers = [scheduler for reference in self._schedulers if (scheduler := reference())]
        if optimizer is None:
            return bool(live_schedulers)

        if live_schedulers:
            self._scheduler_states = [
                SchedulerState.from_scheduler(scheduler, optimizer) for scheduler in live_schedulers
            ]
        elif not self._schedulers:
            # No scheduler was ever found. But one that was created and dropped has left its peak rate in the optimizer.
            peak_rate = max(map(get_peak_rate, optimizer.param_groups))
            rates = self.learning_rates
            is_stuck_below_peak = rates.first == rates.largest == rates.last and peak_rate > 2 * rates.last
            dropped = SchedulerState(class_name="", num_steps=0, learning_rate=rates.last, peak_rate=peak_rate)
            self._scheduler_states = [dropped] if is_stuck_below_peak else []
        return bool(live_schedulers)

    def check_schedule(self, epochs: int, *, has_ended: bool, is_loss_flat: bool) -> Iterator[FaultSign]:
        """Yield the signs of a faulty learning rate schedule.

        While the loop runs, only a scheduler that is not stepped can be reported. Other faults wait until the end.

        **Arguments:**
        - `epochs`: the number of epochs that have begun, or 0 if the loop has no loader.
        - `has_ended`: whether the loop has ended.
        - `is_loss_flat`: whether the loss has leveled off.
        """
        has_scheduler = self._update_scheduler_states()

        # An unstepped scheduler does harm if it holds the rate below its peak, or if the loss levels off without decay.
        is_held_low = any(self.learning_rates.last < schedule.peak_rate for schedule in self._scheduler_states)
        is_harmful = is_held_low or (is_loss_flat and self.num_steps >= NUM_GRADIENT_CHECK_STEPS)

        # Decide whether even a scheduler that steps once per epoch should have stepped by now.
        is_due_at_end = epochs == 2 or (not epochs and has_scheduler)
        is_overdue = epochs > 2 or (has_ended and is_due_at_end)

        for sign in check_scheduler_step_counts(self._scheduler_states, self.num_steps):
            is_unstepped = sign.finding.name == "scheduler not stepped"
            if is_unstepped and (has_ended or (is_overdue and is_held_low)):
                yield sign._replace(is_certain=is_harmful and (sign.is_certain or is_overdue))
            elif has_ended:
                yield sign
        if has_ended:
            yield from self._find_unfinished_warm_up()
            yield from self._find_vanished_rate()

    def _find_unfinished_warm_up(self) -> Iterator[FaultSign]:
        """After the loop, yield a sign if the rate has risen in every step and is still far below its peak."""
        peak = max((schedule.peak_rate for schedule in self._scheduler_states), default=0.0)
        is_far_below_peak = self.learning_rates.last < _WARM_UP_FRACTION * peak
        if self.num_steps >= _MIN_ZERO_GRADIENT_STEPS and self._has_rate_only_risen and is_far_below_peak:
            peak_fraction = self.learning_rates.last / peak
            sentence = f"the rate has risen in all {self.num_steps} steps, and only to {peak_fraction:.0%} of its peak"
            advice = "shorten the warm-up to a tenth of the steps"
            # Only the beginning of a longer run may have been watched.
            yield make_fault_sign(UNFINISHED_WARM_UP, sentence, advice, is_certain=False)

    def _find_vanished_rate(self) -> Iterator[FaultSign]:
        """After the loop, yield a sign if the learning rate was always 0, or was near 0 in more than half of the steps.

        Short runs, and optimizers without a learning rate, are not judged.
        """
        if self.num_steps < NUM_GRADIENT_CHECK_STEPS or not self._has_learning_rate:
            return
        if not self.learning_rates.largest:
            if not self._scheduler_states:  # otherwise the scheduler is to blame
                sentence = f"the rate was 0 in all {self.num_steps} steps"
                yield make_fault_sign("learning rate too low", sentence, "set a learning rate")
        elif 2 * self._steps_near_zero_rate > self.num_steps:
            sentence = (
                f"the rate was below a thousandth of its peak in {self._steps_near_zero_rate} of {self.num_steps} steps"
            )
            advice = "step the scheduler in the unit that its settings count, epochs or batches, and check its length"
            yield make_fault_sign("schedule ended early", sentence, advice)
