"""Judge learning rate, batch size, weight decay and dead units from the short trial training runs of `diagnose`."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

import numpy as np

from .evidence import (
    COSTLY_DECAY_FRACTION,
    DEAD_LAYER_UNIT_FRACTION,
    DECISIVE_GAIN_FRACTION,
    EMPIRICAL_THRESHOLD_SOURCE,
    GROWN_WEIGHT_SIZE,
    HEAVY_DECAY_FRACTION,
    HIGH_NOISE_RATIO,
    HIGHER_RATE_TRIAL,
    HIGHEST_RATE_TRIAL,
    KILLED_UNIT_FRACTION,
    LARGER_BATCH_TRIAL,
    LINEAR_SPEEDUP,
    LOWER_RATE_TRIAL,
    LOWEST_RATE_TRIAL,
    MAX_HEALTHY_EXTRA_GAIN,
    MIN_CLEAR_GAIN,
    MIN_RELEVANT_GAIN,
    MIN_SPEEDUP,
    NO_DECAY_TRIAL,
    UNCHANGED_TRIAL,
    UNSTABLE_RATE_RATIO,
    UPDATE_ALL_WEIGHTS_TRIAL,
    USUAL_BATCH_SIZE,
    compute_loss_magnitude,
    find_deadest_layer,
    has_learned,
    has_learned_in_trial,
    has_trial_helped,
    is_learning,
    is_significant_change,
    is_stuck,
    make_finding,
    select_weight_layers,
)
from .result import Diagnosis, Finding, LayerReport, Trial

__all__ = [
    "confirm_dead_layer",
    "describe_dead_layer",
    "find_blocking_dead_layer",
    "find_excessive_step_noise",
    "find_harmful_decay",
    "find_rate_too_low",
    "find_schedule_ended_early",
    "find_unstable_rate",
    "has_heavy_decay",
]

SCHEDULE_ADVICE = "lengthen the schedule; if its settings count epochs, call scheduler.step() once an epoch"

_MIN_CONCLUSIVE_STEPS = 25  # in a shorter trial, a sound training too hardly advances, and is linear in the step

_MIN_GAIN_WITHOUT_DECAY = MIN_RELEVANT_GAIN / 2  # as a fraction of the loss's magnitude
_MIN_GAIN_OVER_STANDSTILL = MIN_RELEVANT_GAIN / 4  # in the same unit, for an optimizer that moves nothing
_MAX_LINEAR_SPEEDUP = 100 / LINEAR_SPEEDUP  # as far above 10, by ratio, as `LINEAR_SPEEDUP` is below 10


def find_blocking_dead_layer(diagnosis: Diagnosis) -> LayerReport | None:
    """Return a layer whose units are nearly all dead, if that keeps the model from learning; otherwise None.

    A unit is dead if its gradient does not depend on the data.
    """
    layer = find_deadest_layer(diagnosis.layers)
    is_nearly_dead = layer.dead > 0 and layer.dead >= DEAD_LAYER_UNIT_FRACTION * layer.units
    if not is_nearly_dead:
        return None

    # The layer does no harm if its few living units do better than a trial in which the dead units are reinitialized.
    is_entirely_dead = layer.dead == layer.units
    reinitialized_trial = diagnosis.revived.get(UNCHANGED_TRIAL)
    beats_new_units = reinitialized_trial is not None and diagnosis.loss.value <= reinitialized_trial.loss.value
    if beats_new_units and not is_entirely_dead:
        return None

    # The layer is to blame if learning has stopped.
    does_noise_hide_gradient = diagnosis.noise_ratio == np.inf
    does_any_weight_learn = any(report.learns for report in select_weight_layers(diagnosis.layers))
    if does_noise_hide_gradient or not does_any_weight_learn:
        return layer

    # Parameters after an entirely dead layer still get gradients. Such a layer is to blame if the training so far has
    # lowered the loss by only a small fraction of its magnitude.
    has_gained_little = _compute_gain_so_far(diagnosis) < DECISIVE_GAIN_FRACTION * compute_loss_magnitude(diagnosis)
    return layer if is_entirely_dead and has_gained_little else None


def _compute_gain_so_far(diagnosis: Diagnosis) -> float:
    """Return how far the current loss is below the loss of a network whose weights are all 0."""
    return diagnosis.uninformed - diagnosis.loss.value


def describe_dead_layer(layer: LayerReport) -> Finding:
    """Describe a dead layer that blocks the training, before any trial."""
    sentence = f"{layer.dead} of {layer.units} units of {layer.name} do not react to the data"
    if (layer.size or 0) >= GROWN_WEIGHT_SIZE:
        sentence += f", and its weights are {layer.size:.3g} times as large as new ones, as after too large steps"
    advice = "initialize this layer again, and see how its units came to this: biases, inputs, a learning rate too high"
    return Finding(
        "dead layer", sentence, advice, layer.dead / layer.units, DEAD_LAYER_UNIT_FRACTION, EMPIRICAL_THRESHOLD_SOURCE
    )


def confirm_dead_layer(diagnosis: Diagnosis, layer: LayerReport) -> list[Finding]:
    """Return a finding for the dead `layer`, if a trial with reinitialized units beats the trial with the dead units.

    If the trials also show that large steps or weight decay killed the layer, those findings come first in the list.
    """
    # These trials start with reinitialized units. Finding the cause needs the one with a lower learning rate.
    trials_with_new_units = diagnosis.revived
    if LOWER_RATE_TRIAL not in trials_with_new_units:
        return []

    # The entry "now" only records the starting loss, with `steps == 0`, so it is left out.
    best_loss = min(trial.loss for trial in trials_with_new_units.values() if trial.steps > 0)
    gain = diagnosis.trials[UNCHANGED_TRIAL].loss.value - best_loss.value
    if gain < MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis):
        return []

    causes = _find_causes_of_dead_layer(diagnosis, trials_with_new_units)
    finding = describe_dead_layer(layer)
    weight_scale = layer.size or 0  # the magnitude of the weights, relative to a usual initialization
    if causes:
        advice = "initialize this layer again, after the change above"
    elif weight_scale < GROWN_WEIGHT_SIZE:
        # The weights have not grown, so the optimizer is not at fault. The initial weights or the inputs probably are.
        advice = "initialize this layer again: neither rate nor batch kills it, so see its first weights and its inputs"
    else:
        # Weights that have grown point to large steps, which the default advice addresses.
        advice = finding.advice

    outcome_with_new_units = f"with new ones the loss is {best_loss} after {diagnosis.steps} steps"
    sentence = f"{finding.sentence}; {outcome_with_new_units}"
    return [*causes, dataclasses.replace(finding, sentence=sentence, advice=advice)]


def _find_causes_of_dead_layer(diagnosis: Diagnosis, trials_with_new_units: Mapping[str, Trial]) -> list[Finding]:
    """Return the findings on what has killed a layer: steps that are too large, or too much weight decay."""
    # A gain from a larger batch alone does not show that the steps are too large, since healthy trainings gain too.
    # So the steps are blamed only if a lower learning rate does at least no harm.
    is_lower_rate_harmless = trials_with_new_units[LOWER_RATE_TRIAL].gain.value >= 0
    causes: list[Finding] = []
    if is_lower_rate_harmless:
        causes += _find_large_steps(diagnosis, trials_with_new_units, from_new_weights=True)
    return causes + _find_lasting_decay_damage(diagnosis)


def find_unstable_rate(diagnosis: Diagnosis) -> list[Finding]:
    """Find a learning rate far beyond the edge of stability."""
    if diagnosis.edge is None or diagnosis.edge.value < UNSTABLE_RATE_RATIO:
        return []
    sentence = f"the learning rate is {diagnosis.edge} times the largest stable one"
    finding = _blame_rate_or_batch(diagnosis, sentence, diagnosis.edge.value, UNSTABLE_RATE_RATIO)
    source = "twice the edge at which training runs hover: J. Cohen et al., arXiv 2103.00065"
    return [dataclasses.replace(finding, source=source)]


def find_excessive_step_noise(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if the steps are too large, because the learning rate is too high or the batch too small.

    Three kinds of evidence are tried in order:
    1. A lower rate or a larger batch gives a large gain.
    2. One of them gives a smaller gain, and many units are dead.
    3. A lower rate helps only from new weights.
    """
    return (
        _find_large_steps(diagnosis, diagnosis.trials)
        or _find_units_killed_by_steps(diagnosis)
        or _find_lasting_damage(diagnosis)
    )


def _find_units_killed_by_steps(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if a lower rate or a larger batch gives some gain, and a layer has many dead units.

    Steps that are too large can kill units. So a small gain and many dead units together show that the steps are too
    large, even if the gain alone would not.
    """
    gain_by_trial = _measure_rate_and_batch_gains(diagnosis, trials=diagnosis.trials)
    blames_batch = _is_batch_to_blame(diagnosis) and gain_by_trial[LARGER_BATCH_TRIAL] != 0
    trial_name = LARGER_BATCH_TRIAL if blames_batch else LOWER_RATE_TRIAL
    if gain_by_trial[trial_name] == 0:
        return []

    # The larger the better of the two gains is, the fewer dead units are needed as evidence. The required fraction
    # falls linearly to 0 at `clear_gain`.
    clear_gain = MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis)
    min_dead_fraction = KILLED_UNIT_FRACTION * (1 - max(gain_by_trial.values()) / clear_gain)
    layer = find_deadest_layer(diagnosis.layers)
    if layer.dead == 0 or layer.dead < min_dead_fraction * layer.units:
        return []

    sentence = (
        f"{layer.dead} of {layer.units} units of {layer.name} are dead, as steps that are too large leave them; "
        f"with {trial_name} the loss is {diagnosis.trials[trial_name].gain} lower"
    )
    finding = _blame_rate_or_batch(
        diagnosis, sentence, value=layer.dead / layer.units, threshold=min_dead_fraction, blames_batch=blames_batch
    )
    return [finding]


def _find_lasting_damage(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if a high learning rate has damaged the weights, so that the training must start again.

    The evidence is a trial that restarts from new weights at a lower rate. That trial must learn, and must beat two
    trials at the usual rate: one that continues from the current weights, and one that also restarts.
    """
    if LOWER_RATE_TRIAL not in diagnosis.revived:
        return []
    restart_at_lower_rate = diagnosis.revived[LOWER_RATE_TRIAL]
    restart_at_usual_rate = diagnosis.revived[UNCHANGED_TRIAL]
    continuation = diagnosis.trials[UNCHANGED_TRIAL]

    gain_over_continuation = continuation.loss.value - restart_at_lower_rate.loss.value
    threshold = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    if not has_learned_in_trial(diagnosis, restart_at_lower_rate) or gain_over_continuation < threshold:
        return []

    gain_over_usual_restart = restart_at_lower_rate.gain
    if not is_significant_change(diagnosis, gain_over_usual_restart, MIN_RELEVANT_GAIN):
        return []

    sentence = (
        f"from new weights the loss is {restart_at_usual_rate.loss} after {diagnosis.steps} steps, "
        f"and with {LOWER_RATE_TRIAL} {restart_at_lower_rate.loss}"
    )
    advice = "lower the learning rate, three to ten times, and start again"
    gain = gain_over_usual_restart.value
    return [make_finding("learning rate too high", sentence, advice, value=gain, threshold=threshold)]


def _is_batch_to_blame(diagnosis: Diagnosis) -> bool:
    """Return whether to blame the batch where a larger batch and a smaller rate would both help.

    On a plateau noise hides the gradient with any batch. Then only a small batch is the cheaper one to change.
    """
    if diagnosis.batch_size < USUAL_BATCH_SIZE:
        return diagnosis.noise_ratio >= HIGH_NOISE_RATIO / 4
    return HIGH_NOISE_RATIO <= diagnosis.noise_ratio < np.inf


def _measure_rate_and_batch_gains(diagnosis: Diagnosis, trials: Mapping[str, Trial]) -> dict[str, float]:
    """Return how much a lower rate and a larger batch each lower the loss; 0 if that is uncertain or does not matter.

    The loss of the unchanged trial goes up and down by chance, so only half of its rise counts toward a gain.
    """
    gains: dict[str, float] = dict.fromkeys((LOWER_RATE_TRIAL, LARGER_BATCH_TRIAL), 0.0)
    for name in gains.keys() & trials.keys():
        gain = trials[name].gain
        if gain.value - 2 * gain.error > 0 and gain.value >= MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis):
            rise = trials[UNCHANGED_TRIAL].loss.value - trials["now"].loss.value
            rise = max(rise, 0) if np.isfinite(rise) else 0.0
            gains[name] = max(gain.value / 2, gain.value - rise / 2)
    return gains


def _find_large_steps(
    diagnosis: Diagnosis, trials: Mapping[str, Trial], *, from_new_weights: bool = False
) -> list[Finding]:
    """Return a finding if a trial with a lower learning rate or a larger batch ends with a clearly lower loss.

    `from_new_weights` says that the `trials` started from new weights instead of the current weights.
    """
    if LOWER_RATE_TRIAL not in trials:
        return []
    prefix = "from new weights, " if from_new_weights else ""
    divergence_findings = _find_divergent_rate(diagnosis, trials, prefix)
    if divergence_findings:
        return divergence_findings

    baseline_loss = trials[UNCHANGED_TRIAL].loss  # after as many steps with the user's own settings
    min_gain = _compute_clear_gain(diagnosis, baseline_loss.value)
    gain_by_trial = _measure_rate_and_batch_gains(diagnosis, trials)
    best_gain = max(gain_by_trial.values())
    if best_gain <= min_gain:
        return []

    # Choose which remedy to recommend. That need not be the one with the best gain, so check that it has a gain too.
    blames_batch = _prefers_larger_batch(diagnosis, trials, gain_by_trial, from_new_weights=from_new_weights)
    trial_name = LARGER_BATCH_TRIAL if blames_batch else LOWER_RATE_TRIAL
    if gain_by_trial[trial_name] == 0:
        return []
    sentence = (
        f"{prefix}after {diagnosis.steps} steps the loss is {baseline_loss}, "
        f"and with {trial_name} it is {trials[trial_name].loss}"
    )
    return [_blame_rate_or_batch(diagnosis, sentence, value=best_gain, threshold=min_gain, blames_batch=blames_batch)]


def _find_divergent_rate(diagnosis: Diagnosis, trials: Mapping[str, Trial], prefix: str) -> list[Finding]:
    """Return a finding if the training diverges unless its rate is far smaller. `prefix` begins the message."""
    # The lowest rate is tried only if a tenth of the rate has diverged.
    lowest_rate_trial = trials.get(LOWEST_RATE_TRIAL)
    does_usual_rate_diverge = not np.isfinite(trials[UNCHANGED_TRIAL].loss.value)
    if lowest_rate_trial is None or not np.isfinite(lowest_rate_trial.loss.value) or not does_usual_rate_diverge:
        return []

    sentence = (
        f"{prefix}the loss diverges, also with {LOWER_RATE_TRIAL}; "
        f"with {LOWEST_RATE_TRIAL} it is {lowest_rate_trial.loss}"
    )
    advice = "lower the learning rate, a hundred times or more"

    # The gain over a diverged trial is infinite. The usual threshold for a gain is only stored in the finding.
    threshold = MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis)
    return [make_finding("learning rate too high", sentence, advice, value=np.inf, threshold=threshold)]


def _compute_clear_gain(diagnosis: Diagnosis, baseline_loss: float) -> float:
    """Return how far a trial must end below `baseline_loss` to count as clearly better.

    A fixed fraction of the loss's general magnitude is enough. Halving `baseline_loss` is enough too, unless the
    current loss is near 0, where it can halve by chance.
    """
    loss_magnitude = compute_loss_magnitude(diagnosis)
    fixed_gain = MIN_CLEAR_GAIN * loss_magnitude
    halving_gain = DECISIVE_GAIN_FRACTION * abs(baseline_loss)
    is_loss_well_above_zero = diagnosis.loss.value > MIN_RELEVANT_GAIN * loss_magnitude
    return min(fixed_gain, halving_gain) if is_loss_well_above_zero else fixed_gain


def _prefers_larger_batch(
    diagnosis: Diagnosis, trials: Mapping[str, Trial], gains: Mapping[str, float], *, from_new_weights: bool
) -> bool:
    """Return whether a larger batch is a better remedy than a lower learning rate.

    `gains` has the gains of these two `trials`. `from_new_weights` says that the trials started from new weights.
    """
    # The larger batch must gain, and must end no higher than its starting loss or the loss of an all-zero network.
    batch_helps = gains[LARGER_BATCH_TRIAL] > 0 and trials[LARGER_BATCH_TRIAL].loss.value <= max(
        diagnosis.uninformed, trials["now"].loss.value
    )

    # If the lower rate helps too, the gradient noise must point to the batch. From new weights, the larger batch must
    # also have the largest gain.
    is_batch_best = max(gains, key=gains.__getitem__) == LARGER_BATCH_TRIAL
    wins_against_rate = _is_batch_to_blame(diagnosis) and (is_batch_best or not from_new_weights)
    return batch_helps and (not gains[LOWER_RATE_TRIAL] or wins_against_rate)


def _blame_rate_or_batch(
    diagnosis: Diagnosis, sentence: str, value: float, threshold: float, *, blames_batch: bool = False
) -> Finding:
    """Return the finding "learning rate too high", or with `blames_batch` the finding "batch too small".

    `sentence` states the evidence, and `value` is the number that has passed `threshold`. For the batch, the ratio of
    the gradient's noise to its squared mean is added to the sentence.
    """
    if blames_batch:
        name = "batch too small"
        ratio = diagnosis.noise_ratio
        effect = "hides the gradient" if ratio == np.inf else f"is {ratio:.3g} times the squared gradient"
        sentence += f", and the noise of a batch of {diagnosis.batch_size} {effect}"
        advice = (
            "enlarge the batch, or lower the learning rate; if your loop accumulates gradients, pass `accumulation`"
        )
    else:
        name = "learning rate too high"
        advice = "lower the learning rate, three to ten times"
    if any(layer.dead for layer in diagnosis.layers):
        advice += "; dead units come back only with new weights"
    return Finding(name, sentence, advice, value, threshold, EMPIRICAL_THRESHOLD_SOURCE)


def has_heavy_decay(diagnosis: Diagnosis) -> bool:
    """Return whether weight decay may be strong enough to justify a trial without it.

    The strength is measured by the penalty ½λ‖x‖² that the decay amounts to.
    """
    penalty = diagnosis.penalty  # None if it could not be measured
    if penalty is None or penalty <= 0:
        return False
    negligible_loss = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    has_nothing_to_gain = abs(diagnosis.loss.value) < negligible_loss
    if has_nothing_to_gain:
        return False

    # If decay has already shrunk the weights, the penalty is small too, but the training is stuck.
    is_penalty_large = penalty > max(_compute_tolerable_penalty(diagnosis), negligible_loss)
    return is_penalty_large or is_stuck(diagnosis)


def _compute_tolerable_penalty(diagnosis: Diagnosis) -> float:
    """Return the largest weight decay penalty that is unsuspicious, which is normally a fraction of the loss.

    On noisy data most of the loss cannot be removed. So once a run has made clear progress, the penalty must also
    be small compared with that progress. This does not apply if a low learning rate has limited the progress.
    """
    fraction_of_loss = HEAVY_DECAY_FRACTION * abs(diagnosis.loss.value)
    progress = _compute_gain_so_far(diagnosis)
    has_clear_progress = progress > MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis)
    was_rate_tested = bool(diagnosis.trials)
    if has_clear_progress and was_rate_tested and not find_rate_too_low(diagnosis):
        return min(fraction_of_loss, COSTLY_DECAY_FRACTION * progress)
    return fraction_of_loss


def find_harmful_decay(diagnosis: Diagnosis) -> list[Finding]:
    """Blame weight decay, if the training does better without it."""
    return _find_gain_without_decay(diagnosis) or _find_lasting_decay_damage(diagnosis)


def _find_lasting_decay_damage(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if weight decay has shrunk the weights beyond recovery.

    The evidence is two trials from new weights. The trial without decay must learn, and must clearly beat the trial
    with decay.
    """
    without_decay = diagnosis.revived.get(NO_DECAY_TRIAL)
    if without_decay is None or not has_learned_in_trial(diagnosis, without_decay):
        return []
    with_decay = diagnosis.revived[UNCHANGED_TRIAL]
    gain_over_decay = without_decay.gain
    if not is_significant_change(diagnosis, gain_over_decay, MIN_CLEAR_GAIN):
        return []

    sentence = f"from new weights the loss is {with_decay.loss}, and without weight decay {without_decay.loss}"
    advice = "lower the weight decay, ten times, and start again"
    threshold = MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis)
    return [make_finding("too much weight decay", sentence, advice, value=gain_over_decay.value, threshold=threshold)]


def _find_gain_without_decay(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if the loss ends significantly lower when the training continues without weight decay."""
    if not has_trial_helped(diagnosis, NO_DECAY_TRIAL, _MIN_GAIN_WITHOUT_DECAY):
        return []
    gain = diagnosis.trials[NO_DECAY_TRIAL].gain
    if _may_gain_be_chance(diagnosis, gain.value):
        return []

    sentence = (
        f"weight decay acts like a penalty of {diagnosis.penalty:.2g}, against a loss of {diagnosis.loss}; "
        f"without it the loss is {gain} lower after {diagnosis.steps} steps"
    )
    advice = "lower the weight decay, ten times"
    threshold = _MIN_GAIN_WITHOUT_DECAY * compute_loss_magnitude(diagnosis)
    return [make_finding("too much weight decay", sentence, advice, value=gain.value, threshold=threshold)]


def _may_gain_be_chance(diagnosis: Diagnosis, gain_without_decay: float) -> bool:
    """Return whether the gain from turning off weight decay may be mere noise of the steps.

    That is possible only if the decay amounts to a small penalty. The gain is then distrusted if it is small too, or if
    a lower learning rate or a larger batch gains more.
    """
    small_change = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    is_penalty_small = (diagnosis.penalty or 0) < small_change
    rate_and_batch_gains = _measure_rate_and_batch_gains(diagnosis, diagnosis.trials).values()
    return is_penalty_small and gain_without_decay < max(small_change, *rate_and_batch_gains)


def _compute_trial_decrease(diagnosis: Diagnosis, trial_name: str) -> float:
    """Return how far the loss has fallen from its present value in the named trial."""
    return diagnosis.trials["now"].loss.value - diagnosis.trials[trial_name].loss.value


def _measure_higher_rate_speedup(diagnosis: Diagnosis) -> float:
    """Return how many times as far the loss falls with ten times the rate; inf if it does not fall otherwise."""
    usual_decrease = _compute_trial_decrease(diagnosis, UNCHANGED_TRIAL)
    return _compute_trial_decrease(diagnosis, HIGHER_RATE_TRIAL) / usual_decrease if usual_decrease > 0 else np.inf


def _is_rate_adequate(diagnosis: Diagnosis) -> bool:
    """Return whether the learning rate is high enough, even if a higher rate would be faster for a while.

    The model must have learned, and a higher rate must add little to the progress so far. Even then, the rate is too
    low if the loss hardly falls, and the decrease grows in proportion to the rate.
    """
    gained_so_far = diagnosis.uninformed - diagnosis.trials["now"].loss.value
    has_far_to_go = _compute_trial_decrease(diagnosis, HIGHER_RATE_TRIAL) >= MAX_HEALTHY_EXTRA_GAIN * gained_so_far
    if not has_learned(diagnosis, diagnosis.loss, diagnosis.dependence) or has_far_to_go:
        return False
    if diagnosis.steps < _MIN_CONCLUSIVE_STEPS:
        return True

    usual_decrease = _compute_trial_decrease(diagnosis, UNCHANGED_TRIAL)
    is_still_falling = usual_decrease >= MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    return is_still_falling or _measure_higher_rate_speedup(diagnosis) < LINEAR_SPEEDUP


def suggest_higher_rate(diagnosis: Diagnosis) -> list[Finding]:
    """Return a list with a hint to raise the learning rate, if the training is healthy but could be faster."""
    if not has_trial_helped(diagnosis, HIGHER_RATE_TRIAL):
        return []
    speedup = _measure_higher_rate_speedup(diagnosis)

    # The hint is only for a rate that is high enough. A rate that is too low is a fault, which another rule reports.
    if speedup < MIN_SPEEDUP or not _is_rate_adequate(diagnosis):
        return []
    sentence = (
        f"the training is well under way; ten times the rate would lower the loss {speedup:.2g} times as fast for now"
    )
    advice = "try three times the rate"
    return [make_finding("learning rate could be higher", sentence, advice, value=speedup, threshold=MIN_SPEEDUP)]


def find_rate_too_low(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if the trials with other learning rates show that the rate is too low."""
    if HIGHER_RATE_TRIAL not in diagnosis.trials:
        return []
    return _find_zero_rate(diagnosis) or _find_far_too_low_rate(diagnosis) or _find_moderately_low_rate(diagnosis)


def _find_zero_rate(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if the optimizer moves nothing, but a trial with Adam on all weights lowers the loss."""
    does_adam_help = has_trial_helped(diagnosis, UPDATE_ALL_WEIGHTS_TRIAL, _MIN_GAIN_OVER_STANDSTILL)
    if not diagnosis.stands_still or not does_adam_help:
        return []
    gain = diagnosis.trials[UPDATE_ALL_WEIGHTS_TRIAL].gain
    sentence = f"the rate is 0 or next to it, as at the end of a schedule; small steps of Adam lower the loss by {gain}"
    advice = "raise the learning rate"
    threshold = _MIN_GAIN_OVER_STANDSTILL * compute_loss_magnitude(diagnosis)
    return [make_finding("learning rate too low", sentence, advice, value=gain.value, threshold=threshold)]


def _find_far_too_low_rate(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if the model begins to learn in the trial with a hundred times the learning rate."""
    if not has_trial_helped(diagnosis, HIGHEST_RATE_TRIAL):
        return []
    trial = diagnosis.trials[HIGHEST_RATE_TRIAL]
    if not has_learned_in_trial(diagnosis, trial):
        return []
    sentence = f"the model begins to learn only with a hundred times the rate: the loss is then {trial.gain} lower"
    advice = "raise the learning rate, thirty to a hundred times"
    threshold = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    return [make_finding("learning rate too low", sentence, advice, value=trial.gain.value, threshold=threshold)]


def _find_moderately_low_rate(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if ten times the learning rate makes the loss fall several times as far."""
    if not _is_held_back_by_rate(diagnosis):
        return []

    speedup = _measure_higher_rate_speedup(diagnosis)
    if speedup == np.inf:
        sentence = f"within {diagnosis.steps} steps the loss falls only with ten times the rate"
    else:
        sentence = f"with ten times the rate the loss falls {speedup:.2g} times as far in {diagnosis.steps} steps"
    advice = "raise the learning rate, three to ten times"
    source = "10 where the loss is linear in the step"
    return [Finding("learning rate too low", sentence, advice, value=speedup, threshold=MIN_SPEEDUP, source=source)]


def _is_held_back_by_rate(diagnosis: Diagnosis) -> bool:
    """Return whether the trial with ten times the learning rate shows that the current rate is too low."""
    speedup = _measure_higher_rate_speedup(diagnosis)
    if _is_higher_rate_gain_within_noise(diagnosis) or speedup < MIN_SPEEDUP:
        return False
    if _is_rate_adequate(diagnosis) or not _does_higher_rate_make_real_progress(diagnosis):
        return False

    # Either the gain must be large, whatever its standard error, or the speedup must be near 10. Such a speedup shows
    # that the steps are so small that the loss falls in proportion to the rate.
    gain = diagnosis.trials[HIGHER_RATE_TRIAL].gain
    is_gain_large = is_significant_change(diagnosis, gain, MIN_RELEVANT_GAIN, num_standard_errors=0)
    return is_gain_large or LINEAR_SPEEDUP <= speedup <= _MAX_LINEAR_SPEEDUP


def _is_higher_rate_gain_within_noise(diagnosis: Diagnosis) -> bool:
    """Return whether chance could explain the result of the trial with ten times the learning rate."""
    gain_over_usual_rate = diagnosis.trials[HIGHER_RATE_TRIAL].gain
    decrease_from_start = _compute_trial_decrease(diagnosis, HIGHER_RATE_TRIAL)

    is_gradient_measurable = diagnosis.noise_ratio < np.inf
    min_standard_errors = 2 if is_gradient_measurable else 3
    return (
        gain_over_usual_rate.value <= min_standard_errors * gain_over_usual_rate.error
        or decrease_from_start <= gain_over_usual_rate.error
    )


def _does_higher_rate_make_real_progress(diagnosis: Diagnosis) -> bool:
    """Return whether a higher learning rate does more than to reach the loss of a constant prediction sooner.

    Either the model learns from its inputs, or a hundred times the rate lowers the loss much further than ten times.
    """
    if is_learning(diagnosis) or has_learned_in_trial(diagnosis, diagnosis.trials[HIGHER_RATE_TRIAL]):
        return True
    if HIGHEST_RATE_TRIAL not in diagnosis.trials:
        return False
    decrease_at_10_times = _compute_trial_decrease(diagnosis, HIGHER_RATE_TRIAL)
    decrease_at_100_times = _compute_trial_decrease(diagnosis, HIGHEST_RATE_TRIAL)
    return decrease_at_100_times >= MIN_SPEEDUP * decrease_at_10_times


def find_schedule_ended_early(diagnosis: Diagnosis) -> list[Finding]:
    """Find a schedule that has reached 0, although the loss still falls in a trial at half of its peak rate."""
    rise = diagnosis.trials["now"].gain  # of the loss in the unchanged trial
    decrease = rise._replace(value=-rise.value)
    if not is_significant_change(diagnosis, decrease, MIN_CLEAR_GAIN):
        return []
    sentence = (
        f"the schedule has reached 0, but at half of its peak rate the loss falls by {decrease} "
        f"in {diagnosis.steps} steps"
    )
    threshold = MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis)
    return [make_finding("schedule ended early", sentence, SCHEDULE_ADVICE, value=decrease.value, threshold=threshold)]
