"""Turn the measurements and short trial trainings of `diagnose` into findings: what is wrong, and what to try.

A cause is named where a trial of its remedy helps; other signs are suspicions. No trial can repair the user's labels or
a cut in the user's graph, so these two rest on control experiments. A model that does not learn, and that no remedy
helps, is called just that.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from .._deprecated import serve_old_names
from ..core.models import Layer
from ..core.models.torch_model import TorchModel
from .batches import MAX_INPUT_SCALE_RATIO, measure_input_scale_ratio
from .evidence import (
    EMPIRICAL_THRESHOLD_SOURCE,
    HIGHER_RATE_TRIAL,
    KILLED_UNIT_FRACTION,
    LOWER_RATE_TRIAL,
    MAX_RELATIVE_WEIGHT_DRIFT,
    MIN_CLEAR_GAIN,
    MIN_INPUT_DEPENDENCE,
    MIN_RELEVANT_GAIN,
    MIN_SADDLE_DECREASE,
    PERTURBED_WEIGHTS_TRIAL,
    RESCALED_WEIGHTS_TRIAL,
    SINGLE_BATCH_TRIAL,
    SMALL_PROGRESS_FRACTION,
    STANDARDIZED_INPUTS_TRIAL,
    UNCHANGED_TRIAL,
    UPDATE_ALL_WEIGHTS_TRIAL,
    compute_loss_magnitude,
    find_deadest_layer,
    find_unusually_sized_weights,
    has_learned,
    has_learned_in_trial,
    has_trial_helped,
    is_learning,
    is_significant_change,
)
from .measurements import Estimate
from .result import Diagnosis, Finding, format_name_list
from .step_rules import (
    confirm_dead_layer,
    describe_dead_layer,
    find_blocking_dead_layer,
    find_excessive_step_noise,
    find_harmful_decay,
    find_rate_too_low,
    find_schedule_ended_early,
    find_unstable_rate,
)
from .training import Training

__all__ = [
    "Finding",
    "derive_findings",
    "derive_suspicions",
    "find_blocking_dead_layer",
    "find_confirmed_causes",
    "find_saddle_signs",
]


def derive_findings(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return what is wrong with a training, causes before their effects.

    These are the `find_confirmed_causes` that a trial has confirmed. Without any, and if trials were made, the model's
    progress is
    explained by elimination. A trial is a short continuation of the training with one change, or none
    (`UNCHANGED_TRIAL`).
    """
    confirmed = find_confirmed_causes(diagnosis, training)
    if confirmed or UNCHANGED_TRIAL not in diagnosis.trials:
        return confirmed

    # The model does not learn: blame its initialization or its labels, or else just say so.
    if not is_learning(diagnosis):
        explanation = _find_bad_initialization(diagnosis, MIN_RELEVANT_GAIN) or _find_unrelated_labels(diagnosis)
        return explanation or [_describe_not_learning(diagnosis)]

    # The model learns, but may lag far behind new weights, or its schedule may have reached 0 too early.
    explanation = _find_bad_initialization(diagnosis, SMALL_PROGRESS_FRACTION)
    if not explanation and _is_untrained(diagnosis):
        explanation = _find_lag_behind_new_weights(diagnosis, training)
    if not explanation and diagnosis.restarted and training.has_schedule_ended:
        explanation = find_schedule_ended_early(diagnosis)
    return explanation


def derive_suspicions(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return the unconfirmed signs of a fault, apart from those that are already among the diagnosis's findings.

    Copied or dead units are always listed. Signs that a trial would have tested are listed only if no trials were made.
    """
    signs = _find_duplicate_units(diagnosis, training)
    dead_layer = find_blocking_dead_layer(diagnosis)
    if dead_layer is not None:
        signs.append(describe_dead_layer(dead_layer))

    if not diagnosis.trials:
        signs += [*_find_uneven_inputs(training), *find_unstable_rate(diagnosis), *_find_negative_curvature(diagnosis)]
    elif not diagnosis.findings and not np.isfinite(diagnosis.trials[UNCHANGED_TRIAL].loss.value):
        # The training diverges when it is simply continued, and no remedy has explained that.
        sentence = "the unchanged trial ends with a loss that is not finite"
        advice = "look for logarithms and quotients at 0"
        signs.append(Finding("divergence", sentence, advice, np.inf, np.inf, "no smaller rate kept the loss finite"))
    if not diagnosis.findings:
        signs += _find_lag_behind_new_weights(diagnosis, training)

    confirmed_names = {finding.name for finding in diagnosis.findings}
    return [sign for sign in signs if sign.name not in confirmed_names]


def find_confirmed_causes(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return the findings that a trial or a control experiment has confirmed, each cause before its effects.

    Each rule returns a list of findings, which may be empty. `confirm_dead_layer` blames a dead layer,
    `find_harmful_decay` the weight decay,
    `find_excessive_step_noise` too large steps (a high rate or a small batch), and `find_rate_too_low` too low a rate.
    `diagnosis.uninformed` is the loss of an all-zero network.
    """
    setup_faults = [*_find_blocked_gradients(diagnosis, training), *_confirm_uneven_inputs(diagnosis, training)]
    initialization = _find_bad_weight_size(diagnosis, training)
    blocking_report = find_blocking_dead_layer(diagnosis)
    dead_layer_findings = [] if blocking_report is None else confirm_dead_layer(diagnosis, blocking_report)
    if dead_layer_findings:  # nothing is learned past a dead layer, so the other trials are meaningless
        return [*setup_faults, *initialization, *dead_layer_findings]

    # Each of these two can cause the other's symptom: decay shrinks the weights, so that steps look large, and damaging
    # steps inflate the weights and their penalty. Put the steps first if the model shows damage.
    strong_decay = find_harmful_decay(diagnosis)
    large_steps = find_excessive_step_noise(diagnosis)
    most_dead_layer = find_deadest_layer(diagnosis.layers)
    is_damaged = (
        most_dead_layer.dead >= KILLED_UNIT_FRACTION / 2 * most_dead_layer.units
        or diagnosis.loss.value >= diagnosis.uninformed
    )
    harmful_steps = large_steps + strong_decay if is_damaged else strong_decay + large_steps

    # A model damaged by large steps may improve faster with even larger ones, but that would be bad advice.
    small_steps = [] if large_steps else find_rate_too_low(diagnosis)

    # In front of a normalization, shrinking the weights acts like a higher rate. If raising the rate does as well,
    # prefer that remedy, which keeps pretrained weights.
    if initialization and (small_steps or is_learning(diagnosis)) and _is_higher_rate_as_good(diagnosis):
        initialization = []

    # Any rate looks too low for a model whose training has not begun, so check for that first.
    if small_steps:
        small_steps = _find_unstarted_training(diagnosis, training) or small_steps

    no_update = _find_missing_updates(diagnosis, training)
    return [
        *setup_faults,
        *no_update,
        *initialization,
        *harmful_steps,
        *small_steps,
        *_confirm_saddle(diagnosis, training),
    ]


def _is_higher_rate_as_good(diagnosis: Diagnosis) -> bool:
    """Return whether ten times the rate ends as low as rescaled weights do, within the errors of the two trials."""
    if HIGHER_RATE_TRIAL not in diagnosis.trials:
        return False
    faster = diagnosis.trials[HIGHER_RATE_TRIAL].loss
    rescaled = diagnosis.trials[RESCALED_WEIGHTS_TRIAL].loss
    return bool(faster.value - rescaled.value <= np.hypot(faster.error, rescaled.error) < np.inf)


def _find_blocked_gradients(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Find parameters that change the loss but get no gradient, apart from those that are frozen on purpose."""
    not_optimized = () if training.optimizer is None else training.optimizer.unoptimized_names
    blocked = [layer.name for layer in diagnosis.layers if layer.blocked]
    names = [name for name in blocked if name not in not_optimized and name not in training.stop_gradient_names]
    if not names:
        return []
    sentence = f"the loss depends on {format_name_list(names)}, but no gradient reaches them"
    advice = "look for detach, no_grad, stop_gradient, argmax or NumPy after them; freeze them if this is intended"
    source = "the loss changes with them, and their gradient is 0"
    return [Finding("no gradient", sentence, advice, value=len(names), threshold=1, source=source)]


def _find_missing_updates(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Find parameters that get a gradient but do not move, if a trial that trains them too lowers the loss."""
    if diagnosis.stands_still or not has_trial_helped(diagnosis, UPDATE_ALL_WEIGHTS_TRIAL):
        return []
    names = [layer.name for layer in diagnosis.layers if layer.idle]
    gain = diagnosis.trials[UPDATE_ALL_WEIGHTS_TRIAL].gain
    sentence = (
        f"{format_name_list(names)} get a gradient but no update; if they are trained too, the loss is {gain} lower"
    )
    if training.optimizer is not None and training.optimizer.unoptimized_names & set(names):
        advice = "add them to the optimizer; freeze them if this is intended"
    else:
        advice = "check their learning rate and mask, and keep them in float32: in 16 bits small steps are rounded away"
    return [
        Finding(
            "no update",
            sentence,
            advice,
            gain.value,
            MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis),
            EMPIRICAL_THRESHOLD_SOURCE,
        )
    ]


def _find_uneven_inputs(training: Training) -> list[Finding]:
    """Find inputs whose sizes are far from each other, or from 1."""
    ratio, sentence = measure_input_scale_ratio(training.batches)
    advice = "subtract the mean of each input and divide it by its standard deviation"
    source = "Y. LeCun et al., Efficient BackProp, 1998, section 4.3"
    return (
        [Finding("badly scaled inputs", sentence, advice, ratio, MAX_INPUT_SCALE_RATIO, source)]
        if ratio >= MAX_INPUT_SCALE_RATIO
        else []
    )


def _confirm_uneven_inputs(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Find badly scaled inputs, if the trial with standardized ones has lowered the loss."""
    if not has_trial_helped(diagnosis, STANDARDIZED_INPUTS_TRIAL):
        return []
    outcome = (
        f"from new weights, standardized inputs lower the loss by {diagnosis.trials[STANDARDIZED_INPUTS_TRIAL].gain}"
    )
    return [dataclasses.replace(sign, sentence=f"{sign.sentence}; {outcome}") for sign in _find_uneven_inputs(training)]


def _find_bad_weight_size(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return a finding if weights were initialized far too large or too small, and a trial with rescaled ones helps.

    A layer's `size` is the root mean square of its weights times √fan-in, about 1 for usual initial ones. `moved` is
    the root mean square change of its weights in the unchanged trial.
    """
    unusual = find_unusually_sized_weights(diagnosis.layers)
    if not unusual or RESCALED_WEIGHTS_TRIAL not in diagnosis.trials:
        return []
    trial = diagnosis.trials[RESCALED_WEIGHTS_TRIAL]
    min_gain = MIN_CLEAR_GAIN if is_learning(diagnosis) else MIN_RELEVANT_GAIN  # as a fraction of the loss's scale
    if not has_trial_helped(diagnosis, RESCALED_WEIGHTS_TRIAL, min_gain) or not has_learned_in_trial(diagnosis, trial):
        return []

    # The initialization is not to blame if the steps have made the weights large, which shows in a large drift relative
    # to their size, or if weight decay has made them small.
    size = unusual[0].size or 0.0
    if size > 1:
        fan_ins = {layer.name: layer.fan_in for layer in training.layers}
        drifts = [(layer.moved or 0) * fan_ins[layer.name] ** 0.5 / layer.size for layer in unusual if layer.size]
        if np.median(drifts) > MAX_RELATIVE_WEIGHT_DRIFT:
            return []
    elif find_harmful_decay(diagnosis):
        return []

    sentence = (
        f"the weights of {format_name_list([layer.name for layer in unusual])} "
        f"have up to {size:.2g} times the usual size; "
        f"rescaled, the loss is {trial.loss} after {diagnosis.steps} steps, "
        f"and not {diagnosis.trials[UNCHANGED_TRIAL].loss}"
    )
    advice = "initialize them with a standard deviation of about 1/√(inputs of a unit), or with the library's default"
    return [
        Finding(
            "bad initialization",
            sentence,
            advice,
            trial.gain.value,
            min_gain * compute_loss_magnitude(diagnosis),
            EMPIRICAL_THRESHOLD_SOURCE,
        )
    ]


def _find_bad_initialization(diagnosis: Diagnosis, fraction: float) -> list[Finding]:
    """Return the finding "bad initialization" if a short trial from new weights beats one from the present weights.

    Its lead must be at least `fraction` of the loss's scale, and two standard errors. `diagnosis.revived` has the
    trials from new weights, and `UNCHANGED_TRIAL` names the trial with the user's own settings.
    """
    from_new_weights = diagnosis.revived.get(UNCHANGED_TRIAL)
    if from_new_weights is None or not has_learned_in_trial(diagnosis, from_new_weights):
        return []

    usual_loss = diagnosis.trials[UNCHANGED_TRIAL].loss
    new_loss = from_new_weights.loss
    lead = usual_loss.value - new_loss.value
    threshold = fraction * compute_loss_magnitude(diagnosis)
    if lead < max(threshold, 2 * new_loss.error):
        return []
    sentence = f"after {diagnosis.steps} steps the loss is {usual_loss}, and from new weights {new_loss}"
    advice = "initialize it again; if it had learned before, look for the step at which the loss jumped"
    return [Finding("bad initialization", sentence, advice, lead, threshold, EMPIRICAL_THRESHOLD_SOURCE)]


def _is_untrained(diagnosis: Diagnosis) -> bool:
    """Return whether the model has gained less than half of what new weights gain within a trial."""
    if diagnosis.anew is None:
        return False
    gained_so_far = diagnosis.uninformed - diagnosis.trials["now"].loss.value
    gained_by_new_weights = diagnosis.uninformed - diagnosis.anew.loss.value
    return gained_so_far < gained_by_new_weights / 2


def _find_lag_behind_new_weights(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Find a model that is worse than new weights after one trial: its training was shorter, or was another one."""
    trial = diagnosis.anew
    if trial is None or not is_significant_change(diagnosis, trial.gain, MIN_RELEVANT_GAIN):
        return []
    return [_describe_not_trained(diagnosis, training, f"new weights reach {trial.loss}", trial.gain.value)]


def _find_unstarted_training(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Find a model that learns in the unchanged trial, and whose own optimizer has made no step at a rate above 0."""
    trial = diagnosis.trials[UNCHANGED_TRIAL]
    may_not_have_stepped = training.is_fresh or training.has_schedule_ended
    if not may_not_have_stepped or has_learned(diagnosis, diagnosis.loss, diagnosis.dependence):
        return []
    if not has_learned_in_trial(diagnosis, trial):
        return []
    decrease = -diagnosis.trials["now"].gain.value  # that gain is of the present loss over the trial's
    return [_describe_not_trained(diagnosis, training, f"the unchanged trial reaches {trial.loss}", decrease)]


def _describe_not_trained(diagnosis: Diagnosis, training: Training, outcome_text: str, gain: float) -> Finding:
    """Return the finding for a model that a short trial beats by `gain`, with advice on the likely reason.

    `outcome_text` says in words what that trial reached; the trial "now" is the present loss.
    `training.has_schedule_ended` means that the schedule's rate is 0, and `is_fresh` that the optimizer has never made
    a step.
    """
    name = "not trained"
    sentence = f"the loss is {diagnosis.trials['now'].loss}, but {outcome_text} in {diagnosis.steps} steps"
    is_torch = isinstance(training.model, TorchModel)

    if training.has_schedule_ended:
        name = "scheduler not stepped"
        sentence = f"the rate is 0, and {sentence} at half of its peak"
        advice = "call scheduler.step() after each step: a warm-up has not begun, or the schedule ended far too early"
    elif training.is_fresh and is_torch:
        sentence += ", and the optimizer has never made a step"
        advice = (
            "before training this is as it should be; after it, your loop lacks loss.backward() or optimizer.step()"
        )
    else:
        remedy = "run it under `watch`" if is_torch else "see that it keeps the new parameters and optimizer state"
        advice = f"if it has trained for longer, your loop does something else than these steps: {remedy}"
    return Finding(
        name, sentence, advice, gain, MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis), EMPIRICAL_THRESHOLD_SOURCE
    )


def _has_shown_input_dependence(diagnosis: Diagnosis, current_dependence: Estimate) -> bool:
    """Return whether the model has shown that its inputs predict its labels, now or in a trial on all training batches.

    The evidence is its dependence: how much shuffled labels raise the loss. `current_dependence` is that at the present
    weights. `is_significant_change` tests that a change is significant and above a fraction of the loss's scale.
    """
    present_trial = diagnosis.trials["now"]

    # The gain of "now" is how much the unchanged trial raises the loss. If further training thus undoes a small
    # dependence, that came from memorized labels.
    is_memorized = is_significant_change(
        diagnosis, present_trial.gain, MIN_INPUT_DEPENDENCE
    ) and not is_significant_change(diagnosis, current_dependence, MIN_CLEAR_GAIN)
    if (
        is_significant_change(diagnosis, current_dependence, MIN_INPUT_DEPENDENCE, num_standard_errors=3)
        and not is_memorized
    ):
        return True

    for name, trial in (*diagnosis.trials.items(), *diagnosis.revived.items()):
        # On the few held-out batches a dependence may appear by chance. A true one comes with a lower loss.
        has_lower_loss = trial.loss.value < present_trial.loss.value - MIN_INPUT_DEPENDENCE * compute_loss_magnitude(
            diagnosis
        )
        if name == SINGLE_BATCH_TRIAL or trial.dependence is None or not has_lower_loss:
            continue

        # A large dependence counts even if it is not significant.
        is_large = is_significant_change(diagnosis, trial.dependence, MIN_RELEVANT_GAIN, num_standard_errors=0)
        if is_large or is_significant_change(diagnosis, trial.dependence, MIN_INPUT_DEPENDENCE, num_standard_errors=3):
            return True
    return False


def _find_unrelated_labels(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if no trial can predict the labels from the inputs, although the model can memorize one batch.

    A `dependence` is how much shuffled labels raise the loss, and is None without labels. `SINGLE_BATCH_TRIAL` names
    the trial that trains on a single batch: there the loss must fall clearly, and by using the inputs.
    """
    if diagnosis.dependence is None or not has_trial_helped(diagnosis, SINGLE_BATCH_TRIAL, MIN_CLEAR_GAIN):
        return []
    if _has_shown_input_dependence(diagnosis, diagnosis.dependence):
        return []
    one_batch = diagnosis.trials[SINGLE_BATCH_TRIAL]
    if one_batch.dependence is None or not is_significant_change(diagnosis, one_batch.dependence, MIN_CLEAR_GAIN):
        return []

    gain = one_batch.gain.value
    sentence = (
        f"the loss is about the same with shuffled labels, now and after trials, while on one batch alone it falls by "
        f"{gain:.2g}: the training works, but finds nothing in the inputs that predicts the labels"
    )
    advice = "print some examples with their labels, and check that both are shuffled, filtered and shifted together"
    return [
        Finding(
            "labels unrelated to inputs",
            sentence,
            advice,
            gain,
            MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis),
            EMPIRICAL_THRESHOLD_SOURCE,
        )
    ]


def _describe_not_learning(diagnosis: Diagnosis) -> Finding:
    """Return the finding for a model that fails to learn for no known cause, with the remedies that were tried.

    The finding's value is how much has been learned: the rise of the loss with shuffled labels (`dependence`), or
    without labels the lead over an all-zero network (`uninformed`).
    """
    sentence = f"the loss is {diagnosis.loss}, against {diagnosis.uninformed:.3g} for a network of zeros"
    if diagnosis.dependence is None:
        learned = diagnosis.uninformed - diagnosis.loss.value
    else:
        learned = diagnosis.dependence.value
        sentence += f", and {diagnosis.dependence} higher with shuffled labels"
    sentence += f"; {diagnosis.steps} more steps do not change that"

    # Trials are named after their remedy, except for these three controls. `revived` has the trials from new weights.
    remedies = [name for name in diagnosis.trials if name not in ("now", UNCHANGED_TRIAL, SINGLE_BATCH_TRIAL)]
    if LOWER_RATE_TRIAL in diagnosis.revived:
        remedies.append("new weights")
    if remedies:
        sentence += f". Tried without finding a cause: {'; '.join(remedies)}"

    advice = "check that the inputs reach the output and that the loss is the right one; or pass more `steps`"
    if diagnosis.frozen:
        advice = f"check whether {format_name_list(diagnosis.frozen)} should be frozen; {advice}"
    return Finding(
        "not learning",
        sentence,
        advice,
        learned,
        MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis),
        EMPIRICAL_THRESHOLD_SOURCE,
    )


def find_saddle_signs(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return the signs of a saddle: units that are copies, or else negative curvature along which the loss falls."""
    return _find_duplicate_units(diagnosis, training) or _find_negative_curvature(diagnosis)


def _confirm_saddle(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return the signs of a saddle, if the trial with noise on the weights has lowered the loss."""
    if not has_trial_helped(diagnosis, PERTURBED_WEIGHTS_TRIAL):
        return []
    perturbed_gain = diagnosis.trials[PERTURBED_WEIGHTS_TRIAL].gain
    outcome = f"{PERTURBED_WEIGHTS_TRIAL} the loss is {perturbed_gain} lower after {diagnosis.steps} steps"
    signs = find_saddle_signs(diagnosis, training)
    return [dataclasses.replace(sign, sentence=f"{sign.sentence}; {outcome}") for sign in signs]


def _find_duplicate_units(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Find the first hidden layer with units whose weights and gradients are equal, so that they stay equal."""
    for report, layer in zip(diagnosis.layers, training.layers, strict=True):
        # Output units may be equal, such as those of classes without examples.
        if report.copies and _may_be_hidden_layer(layer, training.layers):
            sentence = (
                f"{report.copies} of {report.units} units of {report.name} are copies of others, and learn the same"
            )
            advice = "add noise of their own size to these weights: copies never separate by themselves"
            return [Finding("saddle", sentence, advice, report.copies, 1, "equal units have equal gradients")]
    return []


def _may_be_hidden_layer(layer: Layer, layers: Sequence[Layer]) -> bool:
    """Return whether another layer has an input axis whose length is a multiple of this layer's number of units."""
    unit_count = layer.shape[layer.units]  # `units` is the axis of the units
    matrices = [other for other in layers if other is not layer and len(other.shape) > 1]
    input_lengths = [np.delete(other.shape, other.units) for other in matrices]
    return any(np.any(lengths % unit_count == 0) for lengths in input_lengths)


def _find_negative_curvature(diagnosis: Diagnosis) -> list[Finding]:
    """Find a saddle: no gradient is left above the noise, and the loss falls clearly along negative curvature."""
    decrease = diagnosis.descent
    threshold = max(
        MIN_SADDLE_DECREASE * abs(diagnosis.loss.value), MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    )
    has_gradient = diagnosis.noise_ratio < np.inf
    if decrease is None or decrease.value - 2 * decrease.error < threshold or has_gradient:
        return []
    sentence = f"along one direction of negative curvature the loss falls by {decrease}, both ways"
    advice = "add noise of a fifth of their size to the weights"
    return [Finding("saddle", sentence, advice, decrease.value, threshold, EMPIRICAL_THRESHOLD_SOURCE)]


serve_old_names(__name__)
