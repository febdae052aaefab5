"""Judge learning rate, batch size, weight decay and dead units from the short trial trainings of `diagnose`."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

import numpy as np

from .._deprecated import serve_old_names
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
    MIN_INPUT_DEPENDENCE,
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

_MIN_CONCLUSIVE_STEPS = 25  # in a shorter trial, a sound training too hardly advances, and is linear in the step


def find_blocking_dead_layer(diagnosis: Diagnosis) -> LayerReport | None:
    """Return a layer whose units are nearly all dead, if that keeps the model from learning; otherwise None.

    A unit is dead if its gradient does not depend on the data. `diagnosis.revived` has the trials with new weights, and
    `uninformed` is the loss of an all-zero network.
    """
    layer = find_deadest_layer(diagnosis.layers)
    if not (layer.dead > 0 and layer.dead >= DEAD_LAYER_UNIT_FRACTION * layer.units):
        return None

    with_new_units = diagnosis.revived.get(UNCHANGED_TRIAL)
    if layer.dead < layer.units and with_new_units is not None and diagnosis.loss.value <= with_new_units.loss.value:
        return None  # the few units that live do better than new ones

    # Three symptoms of a block: no gradient above the noise, no weights that react to the data, or a useless model.
    has_no_gradient = diagnosis.noise_ratio == np.inf
    ignores_data = not any(weights.learns for weights in select_weight_layers(diagnosis.layers))

    # Parameters after a dead layer, such as biases, still get gradients. Then only the high loss shows the block.
    gained_so_far = diagnosis.uninformed - diagnosis.loss.value
    has_gained_little = gained_so_far < DECISIVE_GAIN_FRACTION * compute_loss_magnitude(diagnosis)
    is_useless = layer.dead == layer.units and has_gained_little
    return layer if has_no_gradient or ignores_data or is_useless else None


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
    """Return a finding for the dead `layer`, if a trial with reinitialized units beats the unchanged trial.

    If the trials also show that large steps or weight decay killed the layer, those findings come first in the list.
    """
    trials_with_new_units = diagnosis.revived
    if LOWER_RATE_TRIAL not in trials_with_new_units:
        return []
    best_loss = min(trial.loss for trial in trials_with_new_units.values() if trial.steps)
    gain = diagnosis.trials[UNCHANGED_TRIAL].loss.value - best_loss.value
    if gain < MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis):
        return []

    # A larger batch also speeds up a healthy start. So blame the steps only if a lower rate does no harm.
    may_blame_steps = trials_with_new_units[LOWER_RATE_TRIAL].gain.value >= 0
    causes = _find_large_steps(diagnosis, trials_with_new_units, from_new_weights=True) if may_blame_steps else []
    causes += _find_lasting_decay_damage(diagnosis)

    finding = describe_dead_layer(layer)
    if causes:
        advice = "initialize this layer again, after the change above"
    elif (layer.size or 0) < GROWN_WEIGHT_SIZE:
        advice = "initialize this layer again: neither rate nor batch kills it, so see its first weights and its inputs"
    else:
        # Weights that have grown point to large steps, which the default advice addresses.
        advice = finding.advice
    sentence = f"{finding.sentence}; with new ones the loss is {best_loss} after {diagnosis.steps} steps"
    return [*causes, dataclasses.replace(finding, sentence=sentence, advice=advice)]


def find_unstable_rate(diagnosis: Diagnosis) -> list[Finding]:
    """Find a learning rate far beyond the edge of stability."""
    if diagnosis.edge is None or diagnosis.edge.value < UNSTABLE_RATE_RATIO:
        return []
    sentence = f"the learning rate is {diagnosis.edge} times the largest stable one"
    finding = _blame_rate_or_batch(diagnosis, sentence, diagnosis.edge.value, UNSTABLE_RATE_RATIO)
    source = "twice the edge at which trainings hover: J. Cohen et al., arXiv 2103.00065"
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
    """Return a finding if a lower rate or a larger batch gives some gain, and a layer has many dead units."""
    gains = _measure_rate_and_batch_gains(diagnosis, diagnosis.trials)
    best_gain = max(gains.values())

    # A larger gain needs fewer dead units as evidence. The required fraction falls linearly to 0 at a clear gain.
    min_dead_fraction = KILLED_UNIT_FRACTION
    if best_gain:
        clear_gain = MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis)
        min_dead_fraction = KILLED_UNIT_FRACTION * (1 - best_gain / clear_gain)

    blames_batch = bool(_is_batch_to_blame(diagnosis) and gains[LARGER_BATCH_TRIAL])
    remedy = LARGER_BATCH_TRIAL if blames_batch else LOWER_RATE_TRIAL
    layer = find_deadest_layer(diagnosis.layers)
    if not gains[remedy] or not layer.dead or layer.dead < min_dead_fraction * layer.units:
        return []

    sentence = (
        f"{layer.dead} of {layer.units} units of {layer.name} are dead, as steps that are too large leave them; "
        f"with {remedy} the loss is {diagnosis.trials[remedy].gain} lower"
    )
    dead_fraction = layer.dead / layer.units
    return [_blame_rate_or_batch(diagnosis, sentence, dead_fraction, min_dead_fraction, blames_batch=blames_batch)]


def _find_lasting_damage(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if a high learning rate has done lasting damage, so that a lower rate helps only new weights.

    The evidence is a trial from new weights at a lower rate. That trial must learn. It must also beat the usual rate,
    both from the current weights and from new weights.
    """
    new_weight_trials = diagnosis.revived
    if LOWER_RATE_TRIAL not in new_weight_trials:
        return []
    trial = new_weight_trials[LOWER_RATE_TRIAL]
    lead_over_current_weights = diagnosis.trials[UNCHANGED_TRIAL].loss.value - trial.loss.value
    threshold = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    if not has_learned_in_trial(diagnosis, trial) or lead_over_current_weights < threshold:
        return []
    lead_over_usual_rate = trial.gain
    if not is_significant_change(diagnosis, lead_over_usual_rate, MIN_RELEVANT_GAIN):
        return []

    sentence = (
        f"from new weights the loss is {new_weight_trials[UNCHANGED_TRIAL].loss} after {diagnosis.steps} steps, "
        f"and with {LOWER_RATE_TRIAL} {trial.loss}"
    )
    finding = _blame_rate_or_batch(diagnosis, sentence, lead_over_usual_rate.value, threshold)
    return [dataclasses.replace(finding, advice="lower the learning rate, three to ten times, and start again")]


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
    usual_loss = trials[UNCHANGED_TRIAL].loss
    threshold = MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis)

    # The training may diverge unless the rate is far smaller.
    is_lowest_rate_finite = LOWEST_RATE_TRIAL in trials and np.isfinite(trials[LOWEST_RATE_TRIAL].loss.value)
    if is_lowest_rate_finite and not np.isfinite(usual_loss.value):
        sentence = (
            f"{prefix}the loss diverges, also with {LOWER_RATE_TRIAL}; "
            f"with {LOWEST_RATE_TRIAL} it is {trials[LOWEST_RATE_TRIAL].loss}"
        )
        finding = _blame_rate_or_batch(diagnosis, sentence, value=np.inf, threshold=threshold)
        return [dataclasses.replace(finding, advice="lower the learning rate, a hundred times or more")]

    # Halving the loss also counts as a clear gain, unless the loss is near 0, where it can double by chance.
    if diagnosis.loss.value > MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis):
        threshold = min(threshold, DECISIVE_GAIN_FRACTION * abs(usual_loss.value))
    gains = _measure_rate_and_batch_gains(diagnosis, trials)
    best_gain = max(gains.values())
    if best_gain <= threshold:
        return []

    blames_batch = _prefers_larger_batch(diagnosis, trials, gains, from_new_weights=from_new_weights)
    remedy = LARGER_BATCH_TRIAL if blames_batch else LOWER_RATE_TRIAL
    if not gains[remedy]:
        return []
    sentence = (
        f"{prefix}after {diagnosis.steps} steps the loss is {usual_loss}, and with {remedy} it is {trials[remedy].loss}"
    )
    return [_blame_rate_or_batch(diagnosis, sentence, best_gain, threshold, blames_batch=blames_batch)]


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

    `diagnosis.penalty` is the penalty ½λ‖x‖² that the decay amounts to, and `uninformed` the loss of an all-zero
    network.
    """
    scale = compute_loss_magnitude(diagnosis)
    has_nothing_to_gain = abs(diagnosis.loss.value) < MIN_RELEVANT_GAIN * scale
    if has_nothing_to_gain or not diagnosis.penalty or diagnosis.penalty < 0:
        return False

    # Compare the penalty with the loss. On noisy data most of the loss is irreducible, so for a model that has learned,
    # and whose rate is not too low (`find_rate_too_low`), also compare it with the gain so far.
    threshold = HEAVY_DECAY_FRACTION * abs(diagnosis.loss.value)
    gained_so_far = diagnosis.uninformed - diagnosis.loss.value
    if diagnosis.trials and gained_so_far > MIN_CLEAR_GAIN * scale and not find_rate_too_low(diagnosis):
        threshold = min(threshold, COSTLY_DECAY_FRACTION * gained_so_far)

    # If decay has already shrunk the weights, the penalty is small too, but the training is stuck.
    return diagnosis.penalty > max(threshold, MIN_RELEVANT_GAIN * scale) or is_stuck(diagnosis)


def find_harmful_decay(diagnosis: Diagnosis) -> list[Finding]:
    """Blame weight decay, if the training does better without it."""
    return _find_reversible_decay_harm(diagnosis) or _find_lasting_decay_damage(diagnosis)


def _find_lasting_decay_damage(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if weight decay has shrunk the weights beyond recovery.

    The evidence is a trial from new weights without decay. That trial must learn, and must clearly beat the trial from
    new weights with decay.
    """
    new_weight_trials = diagnosis.revived
    trial = new_weight_trials.get(NO_DECAY_TRIAL)
    if trial is None or not has_learned_in_trial(diagnosis, trial):
        return []
    if not is_significant_change(diagnosis, trial.gain, MIN_CLEAR_GAIN):
        return []
    sentence = (
        f"from new weights the loss is {new_weight_trials[UNCHANGED_TRIAL].loss}, and {NO_DECAY_TRIAL} {trial.loss}"
    )
    advice = "lower the weight decay, ten times, and start again"
    threshold = MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis)
    return [Finding("too much weight decay", sentence, advice, trial.gain.value, threshold, EMPIRICAL_THRESHOLD_SOURCE)]


def _find_reversible_decay_harm(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if a trial without weight decay, from the present weights, ends significantly lower.

    `diagnosis.penalty` is the penalty that the decay amounts to.
    """
    if not has_trial_helped(diagnosis, NO_DECAY_TRIAL, MIN_RELEVANT_GAIN / 2):
        return []
    gain = diagnosis.trials[NO_DECAY_TRIAL].gain
    scale = compute_loss_magnitude(diagnosis)

    # If the steps are too large, any change moves the loss by chance. So with a small penalty, the gain must be
    # relevant by itself, and at least that of a lower rate or a larger batch.
    calming_gains = _measure_rate_and_batch_gains(diagnosis, diagnosis.trials).values()
    is_penalty_small = (diagnosis.penalty or 0) < MIN_RELEVANT_GAIN * scale
    if is_penalty_small and gain.value < max(MIN_RELEVANT_GAIN * scale, *calming_gains):
        return []

    sentence = (
        f"weight decay acts like a penalty of {diagnosis.penalty:.2g}, against a loss of {diagnosis.loss}; "
        f"without it the loss is {gain} lower after {diagnosis.steps} steps"
    )
    advice = "lower the weight decay, ten times"
    return [
        Finding(
            "too much weight decay",
            sentence,
            advice,
            gain.value,
            MIN_RELEVANT_GAIN / 2 * scale,
            EMPIRICAL_THRESHOLD_SOURCE,
        )
    ]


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
    """Return a note for a sound training that a higher rate would speed up."""
    if not has_trial_helped(diagnosis, HIGHER_RATE_TRIAL):
        return []
    speedup = _measure_higher_rate_speedup(diagnosis)
    if speedup < MIN_SPEEDUP or not _is_rate_adequate(diagnosis):
        return []
    sentence = (
        f"the training is well under way; ten times the rate would lower the loss {speedup:.2g} times as fast for now"
    )
    return [
        Finding(
            "learning rate could be higher",
            sentence,
            "try three times the rate",
            speedup,
            MIN_SPEEDUP,
            EMPIRICAL_THRESHOLD_SOURCE,
        )
    ]


def find_rate_too_low(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if the trials with other learning rates show that the rate is too low."""
    if HIGHER_RATE_TRIAL not in diagnosis.trials:
        return []
    name = "learning rate too low"
    loss_magnitude = compute_loss_magnitude(diagnosis)

    # Case 1: The optimizer moves nothing, but a trial in which Adam updates all weights lowers the loss.
    if diagnosis.stands_still and has_trial_helped(diagnosis, UPDATE_ALL_WEIGHTS_TRIAL, MIN_INPUT_DEPENDENCE):
        gain = diagnosis.trials[UPDATE_ALL_WEIGHTS_TRIAL].gain
        sentence = (
            f"the rate is 0 or next to it, as at the end of a schedule; small steps of Adam lower the loss by {gain}"
        )
        threshold = MIN_INPUT_DEPENDENCE * loss_magnitude
        return [Finding(name, sentence, "raise the learning rate", gain.value, threshold, EMPIRICAL_THRESHOLD_SOURCE)]

    # Case 2: Only a hundred times the rate gets the model off a plateau.
    has_highest_rate_helped = has_trial_helped(diagnosis, HIGHEST_RATE_TRIAL)
    if has_highest_rate_helped and has_learned_in_trial(diagnosis, diagnosis.trials[HIGHEST_RATE_TRIAL]):
        gain = diagnosis.trials[HIGHEST_RATE_TRIAL].gain
        sentence = f"the model begins to learn only with {HIGHEST_RATE_TRIAL}: the loss is then {gain} lower"
        advice = "raise the learning rate, thirty to a hundred times"
        threshold = MIN_RELEVANT_GAIN * loss_magnitude
        return [Finding(name, sentence, advice, gain.value, threshold, EMPIRICAL_THRESHOLD_SOURCE)]

    # Case 3: Ten times the rate makes the loss fall several times as far.
    if not _is_held_back_by_rate(diagnosis):
        return []
    speedup = _measure_higher_rate_speedup(diagnosis)
    if speedup == np.inf:
        sentence = f"within {diagnosis.steps} steps the loss falls only with ten times the rate"
    else:
        sentence = f"with ten times the rate the loss falls {speedup:.2g} times as far in {diagnosis.steps} steps"
    advice = "raise the learning rate, three to ten times"
    return [Finding(name, sentence, advice, speedup, MIN_SPEEDUP, source="10 where the loss is linear in the step")]


def _is_held_back_by_rate(diagnosis: Diagnosis) -> bool:
    """Return whether the trial with ten times the learning rate shows that the current rate is too low."""
    trial = diagnosis.trials[HIGHER_RATE_TRIAL]
    gain = trial.gain  # how much lower the trial ends than the unchanged trial
    decrease = _compute_trial_decrease(diagnosis, HIGHER_RATE_TRIAL)  # how much lower it ends than it starts
    speedup = _measure_higher_rate_speedup(diagnosis)  # `decrease` over the decrease in the unchanged trial

    # The gain must be significant. The test is stricter if the gradient cannot be told from its noise.
    min_standard_errors = 2 if diagnosis.noise_ratio < np.inf else 3
    is_within_noise = gain.value <= min_standard_errors * gain.error or decrease <= gain.error
    if is_within_noise or speedup < MIN_SPEEDUP or _is_rate_adequate(diagnosis):
        return False

    # A higher rate takes any model faster to the loss of guessing. So the model must really learn, or else a hundred
    # times the rate must lower the loss much further.
    falls_further = (
        HIGHEST_RATE_TRIAL in diagnosis.trials
        and _compute_trial_decrease(diagnosis, HIGHEST_RATE_TRIAL) >= MIN_SPEEDUP * decrease
    )
    is_real_progress = is_learning(diagnosis) or has_learned_in_trial(diagnosis, trial) or falls_further
    if not is_real_progress:
        return False

    # A small gain counts only if the loss falls in proportion to the rate, which means a speedup of about 10.
    is_gain_relevant = is_significant_change(diagnosis, gain, MIN_RELEVANT_GAIN, num_standard_errors=0)
    is_proportional_to_rate = LINEAR_SPEEDUP <= speedup <= 100 / LINEAR_SPEEDUP
    return is_gain_relevant or is_proportional_to_rate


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
    advice = "train for longer, with a longer schedule"
    threshold = MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis)
    return [Finding("learning rate too low", sentence, advice, decrease.value, threshold, EMPIRICAL_THRESHOLD_SOURCE)]


serve_old_names(__name__)
