"""Judge the learning rates that an optimizer has applied against the run's length and losses, whatever has set them."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from .._inspection.signs import FaultSign, make_fault_sign, make_warning_sign
from .._torch_optimizer import NEGLIGIBLE_RATE_FRACTION
from ..measurements import estimate_mean

UNFINISHED_WARM_UP = "run ends inside its warm-up"

_MIN_WARM_UP_STEPS = 8  # a shorter run only tests the script
_MIN_DECAY_STEPS = 50  # fewer losses show no trend
_MAX_STOPPED_FRACTION = 0.4  # of the steps at the rate 0: more than the last of three epochs, less than half

# These are fractions of the peak rate.
_WARM_UP_FRACTION = 0.5  # a rate that has only risen, and is still below this, has done little
_LOW_RATE_FRACTION = 0.11  # just above a tenth, which linear and cosine decays reach in the last fifth of a run
_FROZEN_RATE_FRACTION = 0.005  # below the hundredth at which the usual step decays end

_SOLVED_LOSS_FRACTION = 0.1  # of the first loss: a higher rate has little left to gain
_MIN_LATE_DECREASE = 0.1  # of the whole decrease, between the last two quarters; a straight line has 0.29


def find_unfinished_warm_up(rates: np.ndarray, planned_peak: float) -> Iterator[FaultSign]:
    """Yield a sign if the rate has never fallen and is still rising. `planned_peak` is 0 if no scheduler states it."""
    if len(rates) < _MIN_WARM_UP_STEPS or np.any(np.diff(rates) < 0):
        return
    is_still_rising = rates[-1] > rates[len(rates) // 2] and rates[0] < _WARM_UP_FRACTION * rates[-1]
    is_far_below_peak = rates[0] < rates[-1] < _WARM_UP_FRACTION * planned_peak
    if is_far_below_peak or (is_still_rising and not planned_peak):
        level = f"{rates[-1] / planned_peak:.0%} of its peak" if planned_peak else f"{rates[-1]:.3g}"
        sentence = f"the rate has only risen in {len(rates)} steps, to {level}"
        advice = "shorten the warm-up to a tenth of the steps, and step the scheduler in the unit that it counts"
        # Only the beginning of a longer run may have been watched.
        yield make_warning_sign(UNFINISHED_WARM_UP, sentence, advice)


def find_early_decay(rates: np.ndarray, losses: np.ndarray) -> Iterator[FaultSign]:
    """Yield a sign if the rate was low in most steps, or negative. `losses` has each step's loss, or NaN if unknown."""
    if len(rates) < _MIN_DECAY_STEPS or not rates.max() > 0:
        return
    name = "schedule ended early"
    advice = "check the schedule's length, whether it counts epochs or batches, and the mode of any metric it follows"
    fractions = rates / rates.max()
    if fractions.min() < -NEGLIGIBLE_RATE_FRACTION:
        yield make_fault_sign(name, f"the rate was negative in {np.sum(rates < 0)} of {len(rates)} steps", advice)
        return

    decay_step = int(np.flatnonzero(fractions > _LOW_RATE_FRACTION)[-1]) + 1
    was_falling = _was_loss_falling(rates[:decay_step], losses[:decay_step])
    last_loss = losses[-len(losses) // 10 :].mean()
    is_solved = abs(last_loss) < _SOLVED_LOSS_FRACTION * losses[0]
    has_converged = is_solved and not was_falling and decay_step >= _MIN_DECAY_STEPS

    idle_steps = np.sum(fractions <= NEGLIGIBLE_RATE_FRACTION)
    has_stopped_early = np.sum(rates[decay_step:] == 0) > _MAX_STOPPED_FRACTION * len(rates)
    if (2 * idle_steps > len(rates) or has_stopped_early) and not has_converged:
        sentence = f"the rate was below a thousandth of its peak in {idle_steps} of {len(rates)} steps"
        yield make_fault_sign(name, sentence, advice)
    elif 2 * decay_step < len(rates) and was_falling and not is_solved:
        sentence = (
            f"the rate fell to a tenth of its peak after {decay_step} of {len(rates)} steps, while the loss was still "
            f"falling; the rate ends at {fractions[-1]:.2g} of its peak, and the loss at {last_loss:.3g}"
        )
        yield make_warning_sign(name, sentence, advice, is_certain=bool(fractions[-1] < _FROZEN_RATE_FRACTION))


def _was_loss_falling(rates: np.ndarray, losses: np.ndarray) -> bool:
    """Return whether the loss still fell at the end. Time is the sum of the rates, so a decay feigns no plateau."""
    time = np.cumsum(rates) / rates.sum()
    _, third_quarter, last_quarter = np.split(losses, np.searchsorted(time, [0.5, 0.75]))
    if min(len(third_quarter), len(last_quarter)) < 2:
        return False
    earlier, later = estimate_mean(third_quarter), estimate_mean(last_quarter)
    min_decrease = max(2 * np.hypot(earlier.error, later.error), _MIN_LATE_DECREASE * (losses[0] - later.value))
    return bool(earlier.value - later.value > min_decrease)
