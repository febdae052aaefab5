"""Turn the measurements and short trial training runs of `diagnose` into findings: what is wrong, and what to try.

A cause is named where a trial of its remedy helps; other signs are suspicions. No trial can repair the user's labels or
a cut in the user's graph, so these two rest on control experiments. A model that does not learn, and that no remedy
helps, is called just that.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from ..core.models import Layer
from ..core.models.torch_model import TorchModel
from ._torch_optimizer import has_scheduler_kept_pace
from .batches import MAX_INPUT_SCALE_RATIO, measure_input_scale_ratio
from .evidence import (
    EMPIRICAL_THRESHOLD_SOURCE,
    HIGHER_RATE_TRIAL,
    KILLED_UNIT_FRACTION,
    LOWER_RATE_TRIAL,
    MAX_RELATIVE_WEIGHT_DRIFT,
    MIN_CLEAR_GAIN,
    MIN_RELEVANT_GAIN,
    MIN_SADDLE_DECREASE,
    PERTURBED_WEIGHTS_TRIAL,
    RESCALED_WEIGHTS_TRIAL,
    SINGLE_BATCH_TRIAL,
    SMALL_PROGRESS_FRACTION,
    STANDARDIZED_INPUTS_TRIAL,
    UNCHANGED_TRIAL,
    UPDATE_ALL_WEIGHTS_TRIAL,
    ZERO_STEP_TRIAL,
    compute_loss_magnitude,
    find_deadest_layer,
    find_unusually_sized_weights,
    has_learned,
    has_learned_in_trial,
    has_trial_helped,
    is_learning,
    is_significant_change,
    is_significant_dependence,
    make_finding,
)
from .measurements import Estimate
from .result import Diagnosis, Finding, LayerReport, Trial, format_name_list
from .step_rules import (
    SCHEDULE_ADVICE,
    confirm_dead_layer,
    describe_dead_layer,
    find_blocking_dead_layer,
    find_excessive_step_noise,
    find_harmful_decay,
    find_rate_too_low,
    find_schedule_ended_early,
    find_unstable_rate,
)
from .torch_steps import TorchOptimizerAdapter
from .training import Training

__all__ = [
    "Finding",
    "derive_findings",
    "derive_suspicions",
    "find_blocking_dead_layer",
    "find_confirmed_causes",
    "find_saddle_signs",
]

_MIN_LOSS_CHANGE = 0.005  # as a fraction of the loss's magnitude; smaller changes count as none


def derive_findings(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return the findings on what is wrong with a training run, with causes before their effects.

    Causes that a trial has confirmed take precedence. Without one, the remaining explanations are tested in turn.
    """
    confirmed = find_confirmed_causes(diagnosis, training)
    were_trials_made = UNCHANGED_TRIAL in diagnosis.trials
    if confirmed or not were_trials_made:
        return confirmed
    if is_learning(diagnosis):
        return _explain_poor_progress(diagnosis, training)

    # The model does not learn. Blame its initialization or its labels, or else report only the symptom.
    return (
        _find_bad_initialization(diagnosis, min_gain_fraction=MIN_RELEVANT_GAIN)
        or _find_unrelated_labels(diagnosis)
        or [_describe_not_learning(diagnosis)]
    )


def _explain_poor_progress(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return a list with a finding if a model is able to learn, but has made too little progress. Else return []."""
    # Since the model does learn, its initialization is blamed only if new weights do far better.
    initialization_findings = _find_bad_initialization(diagnosis, min_gain_fraction=SMALL_PROGRESS_FRACTION)
    if initialization_findings:
        return initialization_findings

    # The user's loop may hardly have trained the model.
    if _has_made_little_progress(diagnosis):
        not_trained_findings = _find_worse_than_fresh_start(diagnosis, training)
        if not_trained_findings:
            return not_trained_findings

    if diagnosis.restarted and training.has_schedule_ended:
        return find_schedule_ended_early(diagnosis)
    return []


def derive_suspicions(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return the suspected faults that no trial training has confirmed, and that are not among the findings."""
    suspicions = _find_duplicate_units(diagnosis, training)
    dead_layer = find_blocking_dead_layer(diagnosis)
    if dead_layer is not None:
        suspicions.append(describe_dead_layer(dead_layer))

    # Trials would confirm or refute these three faults. Without trials they remain suspicions.
    if not diagnosis.trials:
        suspicions += _find_uneven_inputs(training)
        suspicions += find_unstable_rate(diagnosis)
        suspicions += _find_negative_curvature(diagnosis)

    # These two symptoms are worth a mention only if no finding explains them.
    if not diagnosis.findings:
        suspicions += _find_divergence(diagnosis)
        suspicions += _find_worse_than_fresh_start(diagnosis, training)

    confirmed_names = {finding.name for finding in diagnosis.findings}
    return [suspicion for suspicion in suspicions if suspicion.name not in confirmed_names]


def _find_divergence(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if the loss becomes NaN or inf when the training continues with the user's own settings."""
    if not diagnosis.trials or np.isfinite(diagnosis.trials[UNCHANGED_TRIAL].loss.value):
        return []

    sentence = "the unchanged trial ends with a loss that is not finite"
    advice = "look for logarithms and quotients at 0"
    source = "no smaller rate kept the loss finite"
    return [Finding("divergence", sentence, advice, value=np.inf, threshold=np.inf, source=source)]


def find_confirmed_causes(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return the findings that a trial or a control experiment has confirmed, with causes before their effects."""
    setup_findings = [*_find_blocked_gradients(diagnosis, training), *_confirm_uneven_inputs(diagnosis, training)]
    weight_size_findings = _find_bad_weight_size(diagnosis, training)

    # A dead layer prevents all learning, which makes the other trials meaningless.
    dead_layer = find_blocking_dead_layer(diagnosis)
    dead_layer_findings = [] if dead_layer is None else confirm_dead_layer(diagnosis, dead_layer)
    if dead_layer_findings:
        return [*setup_findings, *weight_size_findings, *dead_layer_findings]

    # Strong weight decay and too large steps can each cause the symptoms of the other. The findings on the steps are
    # listed first if the model shows damage. Otherwise the findings on the decay are listed first.
    decay_findings = find_harmful_decay(diagnosis)
    step_findings = find_excessive_step_noise(diagnosis)
    step_and_decay_findings = (
        step_findings + decay_findings if _shows_damage(diagnosis) else decay_findings + step_findings
    )

    # A model that large steps have damaged may improve faster with even larger steps, but that would be bad advice.
    slowness_findings = [] if step_findings else _explain_slow_progress(diagnosis, training)

    # If a normalization layer follows some weights, rescaling them acts like a change of the learning rate. So if the
    # model learns, even slowly, and a higher rate helps as much as rescaling, the weights are not blamed. Rescaling
    # would spoil pretrained weights.
    if weight_size_findings and (slowness_findings or is_learning(diagnosis)) and _is_higher_rate_as_good(diagnosis):
        weight_size_findings = []

    update_findings = _find_missing_updates(diagnosis, training)
    saddle_findings = _confirm_saddle(diagnosis, training)
    return [
        *setup_findings,
        *update_findings,
        *weight_size_findings,
        *step_and_decay_findings,
        *slowness_findings,
        *saddle_findings,
    ]


def _explain_slow_progress(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """If a higher learning rate helps, return the reason: the rate is too low, or the model is still untrained."""
    rate_too_low = find_rate_too_low(diagnosis)
    if not rate_too_low:
        return []

    # A higher rate helps almost any untrained model, so the lack of training is the better explanation.
    return _find_unstarted_training(diagnosis, training) or rate_too_low


def _shows_damage(diagnosis: Diagnosis) -> bool:
    """Return whether a layer has many dead units, or the loss is at least that of an all-zero network."""
    deadest_layer = find_deadest_layer(diagnosis.layers)
    has_many_dead_units = deadest_layer.dead >= KILLED_UNIT_FRACTION / 2 * deadest_layer.units
    return has_many_dead_units or diagnosis.loss.value >= diagnosis.uninformed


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
    """Return a finding if some layers get a gradient but no update, and a trial that trains them lowers the loss."""
    # If no parameter moves at all, the learning rate is to blame, and another rule reports that.
    if diagnosis.stands_still or not has_trial_helped(diagnosis, UPDATE_ALL_WEIGHTS_TRIAL):
        return []
    names_without_update = [layer.name for layer in diagnosis.layers if layer.idle]
    gain = diagnosis.trials[UPDATE_ALL_WEIGHTS_TRIAL].gain
    sentence = (
        f"{format_name_list(names_without_update)} get a gradient but no update; "
        f"if they are trained too, the loss is {gain} lower"
    )

    names_outside_optimizer = () if training.optimizer is None else training.optimizer.unoptimized_names
    if any(name in names_outside_optimizer for name in names_without_update):
        advice = "add them to the optimizer; freeze them if this is intended"
    else:
        advice = "check their learning rate and mask, and keep them in float32: in 16 bits small steps are rounded away"
    threshold = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    return [make_finding("no update", sentence, advice, value=gain.value, threshold=threshold)]


def _find_uneven_inputs(training: Training) -> list[Finding]:
    """Find inputs whose sizes are far from each other, or from 1."""
    ratio, sentence = measure_input_scale_ratio(training.batches)
    advice = "subtract the mean of each input and divide it by its standard deviation"
    source = "Y. LeCun et al., Efficient BackProp, 1998, section 4.3"
    finding = Finding("badly scaled inputs", sentence, advice, ratio, MAX_INPUT_SCALE_RATIO, source)
    return [finding] if ratio >= MAX_INPUT_SCALE_RATIO else []


def _confirm_uneven_inputs(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Find badly scaled inputs, if the trial with standardized ones has lowered the loss."""
    if not has_trial_helped(diagnosis, STANDARDIZED_INPUTS_TRIAL):
        return []
    outcome = (
        f"from new weights, standardized inputs lower the loss by {diagnosis.trials[STANDARDIZED_INPUTS_TRIAL].gain}"
    )
    return [dataclasses.replace(sign, sentence=f"{sign.sentence}; {outcome}") for sign in _find_uneven_inputs(training)]


def _find_bad_weight_size(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return a finding if weights were initialized far too large or too small, and a trial with rescaling helps."""
    unusual_layers = find_unusually_sized_weights(diagnosis.layers)
    if not unusual_layers or RESCALED_WEIGHTS_TRIAL not in diagnosis.trials:
        return []
    trial = diagnosis.trials[RESCALED_WEIGHTS_TRIAL]

    # A model that learns anyway needs stronger evidence. The gain is a fraction of the loss's magnitude.
    min_gain = MIN_CLEAR_GAIN if is_learning(diagnosis) else MIN_RELEVANT_GAIN
    if not has_trial_helped(diagnosis, RESCALED_WEIGHTS_TRIAL, min_gain) or not has_learned_in_trial(diagnosis, trial):
        return []

    # The initialization is not to blame if the steps have made the weights large, or weight decay has made them small.
    largest_scale = max(layer.size or 0.0 for layer in unusual_layers)  # relative to a usual initialization
    are_too_large = largest_scale > 1
    if are_too_large and _do_steps_explain_weights(unusual_layers, training):
        return []
    if not are_too_large and find_harmful_decay(diagnosis):
        return []

    loss_without_rescaling = diagnosis.trials[UNCHANGED_TRIAL].loss
    sentence = (
        f"the weights of {format_name_list([layer.name for layer in unusual_layers])} "
        f"have up to {largest_scale:.2g} times the usual size; "
        f"rescaled, the loss is {trial.loss} after {diagnosis.steps} steps, and not {loss_without_rescaling}"
    )
    advice = "initialize them with a standard deviation of about 1/√(inputs of a unit), or with the library's default"
    threshold = min_gain * compute_loss_magnitude(diagnosis)
    return [make_finding("bad initialization", sentence, advice, value=trial.gain.value, threshold=threshold)]


def _do_steps_explain_weights(reports: Sequence[LayerReport], training: Training) -> bool:
    """Return whether a short trial moves these layers by a sizable part of their weights' magnitude.

    In that case the magnitude comes from the steps, and not from the initialization.
    """
    fan_in_by_name = {layer.name: layer.fan_in for layer in training.layers}
    relative_distances: list[float] = []
    for report in reports:
        if report.size:
            rms_distance = report.moved or 0
            scaled_distance = rms_distance * fan_in_by_name[report.name] ** 0.5
            relative_distances.append(scaled_distance / report.size)
    return bool(np.median(relative_distances) > MAX_RELATIVE_WEIGHT_DRIFT)


def _find_bad_initialization(diagnosis: Diagnosis, min_gain_fraction: float) -> list[Finding]:
    """Return the finding "bad initialization" if a short trial from new weights beats one from the present weights.

    Both trials use the user's own hyperparameters. The difference of their losses must be at least `min_gain_fraction`
    of the loss's magnitude, and at least two standard errors.
    """
    new_weights_trial = diagnosis.revived.get(UNCHANGED_TRIAL)
    if new_weights_trial is None or not has_learned_in_trial(diagnosis, new_weights_trial):
        return []

    loss_from_present = diagnosis.trials[UNCHANGED_TRIAL].loss
    loss_from_new = new_weights_trial.loss
    gain = loss_from_present.value - loss_from_new.value
    threshold = min_gain_fraction * compute_loss_magnitude(diagnosis)
    if gain < max(threshold, 2 * loss_from_new.error):
        return []

    # The model's weights may have been bad from the start, or a later step may have ruined them.
    sentence = f"after {diagnosis.steps} steps the loss is {loss_from_present}, and from new weights {loss_from_new}"
    advice = "initialize it again; if it had learned before, look for the step at which the loss jumped"
    return [make_finding("bad initialization", sentence, advice, value=gain, threshold=threshold)]


def _has_made_little_progress(diagnosis: Diagnosis) -> bool:
    """Return whether the model has gained less than half of what new weights gain within a trial."""
    if diagnosis.anew is None:
        return False
    gained_so_far = diagnosis.uninformed - diagnosis.trials["now"].loss.value
    gained_by_new_weights = diagnosis.uninformed - diagnosis.anew.loss.value
    return gained_so_far < gained_by_new_weights / 2


def _find_worse_than_fresh_start(diagnosis: Diagnosis, training: Training) -> list[Finding]:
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
    """Return the finding for a model that seems untrained, with advice on the likely reason.

    A short trial has beaten the model's loss by `gain`. `outcome_text` is a clause such as "new weights reach 0.3".
    """
    current_loss = diagnosis.trials[ZERO_STEP_TRIAL].loss
    evidence = f"the loss is {current_loss}, but {outcome_text} in {diagnosis.steps} steps"
    threshold = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)

    # A rate of 0 after some steps is either the end of a schedule, or the start of a warm-up that is never stepped.
    if training.has_schedule_ended:
        assert isinstance(training.optimizer, TorchOptimizerAdapter)
        sentence = f"the rate is 0, and {evidence} at half of its peak"
        if has_scheduler_kept_pace(training.optimizer.user_optimizer):
            return make_finding("schedule ended early", sentence, SCHEDULE_ADVICE, value=gain, threshold=threshold)
        advice = "call scheduler.step() after each step: a warm-up has not begun, or the schedule ended far too early"
        return make_finding("scheduler not stepped", sentence, advice, value=gain, threshold=threshold)

    is_torch = isinstance(training.model, TorchModel)
    if is_torch and training.is_fresh:
        sentence = f"{evidence}, and the optimizer has never made a step"
        advice = (
            "before training this is as it should be; after it, your loop lacks loss.backward() or optimizer.step()"
        )
        return make_finding("not trained", sentence, advice, value=gain, threshold=threshold)

    # The trial's steps do train the model. So if the user's loop has run for long, its steps must differ from them.
    next_step = "run it under `watch`" if is_torch else "see that it keeps the new parameters and optimizer state"
    advice = f"if it has trained for longer, your loop does something else than these steps: {next_step}"
    return make_finding("not trained", evidence, advice, value=gain, threshold=threshold)


def _has_shown_input_dependence(diagnosis: Diagnosis, current_rise: Estimate) -> bool:
    """Return whether the model predicts its labels from its inputs, either now or after some trial training.

    If the model does, shuffled labels raise its loss. `current_rise` is that rise at the current weights.
    """
    if is_significant_dependence(diagnosis, current_rise) and not _has_only_memorized(diagnosis, current_rise):
        return True

    # The trial on a single batch does not count, since any labels can be memorized there.
    named_trials = [*diagnosis.trials.items(), *diagnosis.revived.items()]
    return any(_uses_inputs_after(diagnosis, trial) for name, trial in named_trials if name != SINGLE_BATCH_TRIAL)


def _has_only_memorized(diagnosis: Diagnosis, rise_with_shuffled_labels: Estimate) -> bool:
    """Return whether the model seems to have only memorized some labels.

    In that case shuffled labels raise the loss only a little, and further training makes the held-out loss worse.
    """
    # Gains are relative to further training. So the gain of making no step is the harm that further training does.
    harm_from_training = diagnosis.trials[ZERO_STEP_TRIAL].gain
    does_training_harm = is_significant_change(diagnosis, harm_from_training, _MIN_LOSS_CHANGE)
    is_rise_large = is_significant_change(diagnosis, rise_with_shuffled_labels, MIN_CLEAR_GAIN)
    return does_training_harm and not is_rise_large


def _uses_inputs_after(diagnosis: Diagnosis, trial: Trial) -> bool:
    """Return whether the model makes use of its inputs at the end of a trial training run.

    A model that ignores its inputs has the same loss when the labels are shuffled. So shuffling must raise the loss,
    and the trial must also have lowered the loss.
    """
    rise_with_shuffled_labels = trial.dependence
    loss_magnitude = compute_loss_magnitude(diagnosis)

    # On the few held-out batches a rise may appear by chance. A real use of the inputs comes with a lower loss.
    start_loss = diagnosis.trials[ZERO_STEP_TRIAL].loss.value
    has_lower_loss = trial.loss.value < start_loss - _MIN_LOSS_CHANGE * loss_magnitude
    if rise_with_shuffled_labels is None or not has_lower_loss:
        return False

    # The rise counts if it is large, whatever its standard error is, or else if it is statistically significant.
    is_rise_large = is_significant_change(
        diagnosis, rise_with_shuffled_labels, MIN_RELEVANT_GAIN, num_standard_errors=0
    )
    return is_rise_large or is_significant_dependence(diagnosis, rise_with_shuffled_labels)


def _find_unrelated_labels(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if the model can memorize one batch, but cannot predict the labels from the inputs."""
    rise_with_shuffled_labels = diagnosis.dependence  # None if there are no labels
    if rise_with_shuffled_labels is None or not _has_memorized_one_batch(diagnosis):
        return []

    if _has_shown_input_dependence(diagnosis, current_rise=rise_with_shuffled_labels):
        return []

    # The loss falls on a single batch, so the optimizer works. The inputs just do not predict the labels.
    gain = diagnosis.trials[SINGLE_BATCH_TRIAL].gain.value
    sentence = (
        f"the loss is about the same with shuffled labels, now and after trials, while on one batch alone it falls by "
        f"{gain:.2g}: the training works, but finds nothing in the inputs that predicts the labels"
    )
    advice = "print some examples with their labels, and check that both are shuffled, filtered and shifted together"

    threshold = MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis)
    return [make_finding("labels unrelated to inputs", sentence, advice, value=gain, threshold=threshold)]


def _has_memorized_one_batch(diagnosis: Diagnosis) -> bool:
    """Return whether training on a single batch has clearly lowered its loss, by linking its inputs to its labels."""
    if not has_trial_helped(diagnosis, SINGLE_BATCH_TRIAL, MIN_CLEAR_GAIN):
        return False
    rise_with_shuffled_labels = diagnosis.trials[SINGLE_BATCH_TRIAL].dependence
    if rise_with_shuffled_labels is None:
        return False
    return is_significant_change(diagnosis, rise_with_shuffled_labels, MIN_CLEAR_GAIN)


def _describe_not_learning(diagnosis: Diagnosis) -> Finding:
    """Return the finding for a model that fails to learn although no cause was found. It lists the remedies tried."""
    zero_network_loss = diagnosis.uninformed
    rise_with_shuffled_labels = diagnosis.dependence  # None if there are no labels

    sentence = f"the loss is {diagnosis.loss}, against {zero_network_loss:.3g} for a network of zeros"
    if rise_with_shuffled_labels is None:
        progress = zero_network_loss - diagnosis.loss.value
    else:
        progress = rise_with_shuffled_labels.value
        sentence += f", and {rise_with_shuffled_labels} higher with shuffled labels"
    sentence += f"; {diagnosis.steps} more steps do not change that"

    remedies = _list_tried_remedies(diagnosis)
    if remedies:
        sentence += f". Tried without finding a cause: {'; '.join(remedies)}"

    advice = "check that the inputs reach the output and that the loss is the right one; or pass more `steps`"
    if diagnosis.frozen:
        advice = f"check whether {format_name_list(diagnosis.frozen)} should be frozen; {advice}"
    threshold = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    return make_finding("not learning", sentence, advice, value=progress, threshold=threshold)


def _list_tried_remedies(diagnosis: Diagnosis) -> list[str]:
    """Return the names of the remedies that trial training runs have tested, such as "ten times the rate"."""
    control_trials = (ZERO_STEP_TRIAL, UNCHANGED_TRIAL, SINGLE_BATCH_TRIAL)
    remedies = [name for name in diagnosis.trials if name not in control_trials]

    # New weights count as tested only if a lower rate was tried with them too.
    if LOWER_RATE_TRIAL in diagnosis.revived:
        remedies.append("new weights")
    return remedies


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
