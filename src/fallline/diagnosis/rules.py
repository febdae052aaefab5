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
    """Return the findings on what is wrong with a training, with causes before their effects.

    A trial is a short continuation of the training with one thing changed. Causes that a trial has confirmed take
    precedence. If the trials confirm no cause, the remaining explanations are tested in turn.
    """
    confirmed = find_confirmed_causes(diagnosis, training)
    were_trials_made = UNCHANGED_TRIAL in diagnosis.trials
    if confirmed or not were_trials_made:
        return confirmed

    # If the model does not learn, blame its initialization or its labels, or else report only the symptom.
    if not is_learning(diagnosis):
        explanation = _find_bad_initialization(diagnosis, MIN_RELEVANT_GAIN) or _find_unrelated_labels(diagnosis)
        return explanation or [_describe_not_learning(diagnosis)]

    # The model learns. But it may lag far behind new weights, or its schedule may have reached 0 too early.
    explanation = _find_bad_initialization(diagnosis, SMALL_PROGRESS_FRACTION)
    if not explanation and _is_untrained(diagnosis):
        explanation = _find_lag_behind_new_weights(diagnosis, training)
    if not explanation and diagnosis.restarted and training.has_schedule_ended:
        explanation = find_schedule_ended_early(diagnosis)
    return explanation


def derive_suspicions(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return the suspected faults that no trial has confirmed.

    Copied or dead units are always listed. Faults that a trial would have tested are listed only if no trials were
    made. A fault that is already among the diagnosis's findings is left out.
    """
    suspicions = _find_duplicate_units(diagnosis, training)
    dead_layer = find_blocking_dead_layer(diagnosis)
    if dead_layer is not None:
        suspicions.append(describe_dead_layer(dead_layer))

    if not diagnosis.trials:
        suspicions += _find_uneven_inputs(training)
        suspicions += find_unstable_rate(diagnosis)
        suspicions += _find_negative_curvature(diagnosis)
    elif not diagnosis.findings and not np.isfinite(diagnosis.trials[UNCHANGED_TRIAL].loss.value):
        # The training diverges when it is simply continued, and no remedy has explained the divergence.
        divergence = Finding(
            name="divergence",
            sentence="the unchanged trial ends with a loss that is not finite",
            advice="look for logarithms and quotients at 0",
            value=np.inf,
            threshold=np.inf,
            source="no smaller rate kept the loss finite",
        )
        suspicions.append(divergence)
    if not diagnosis.findings:
        suspicions += _find_lag_behind_new_weights(diagnosis, training)

    confirmed_names = {finding.name for finding in diagnosis.findings}
    return [suspicion for suspicion in suspicions if suspicion.name not in confirmed_names]


def find_confirmed_causes(diagnosis: Diagnosis, training: Training) -> list[Finding]:
    """Return the findings that a trial or a control experiment has confirmed, with causes before their effects.

    Each rule that is called here returns a list of findings, which is empty if the rule does not apply.
    """
    setup_faults = [*_find_blocked_gradients(diagnosis, training), *_confirm_uneven_inputs(diagnosis, training)]
    bad_weight_size = _find_bad_weight_size(diagnosis, training)

    # A dead layer prevents all learning, which makes the other trials meaningless.
    dead_layer = find_blocking_dead_layer(diagnosis)
    dead_layer_findings = [] if dead_layer is None else confirm_dead_layer(diagnosis, dead_layer)
    if dead_layer_findings:
        return [*setup_faults, *bad_weight_size, *dead_layer_findings]

    # Decay shrinks the weights, so that steps look large. Conversely, large steps inflate the weights and their decay.
    # So list the steps as the cause only if the model shows damage.
    strong_decay = find_harmful_decay(diagnosis)
    large_steps = find_excessive_step_noise(diagnosis)
    harmful_steps = large_steps + strong_decay if _shows_damage(diagnosis) else strong_decay + large_steps

    # A model that large steps have damaged may improve faster with even larger steps, but that would be bad advice.
    small_steps = [] if large_steps else find_rate_too_low(diagnosis)

    # In front of a normalization, shrinking the weights acts like a higher rate. If raising the rate helps as much,
    # prefer that remedy, which keeps pretrained weights.
    if bad_weight_size and (small_steps or is_learning(diagnosis)) and _is_higher_rate_as_good(diagnosis):
        bad_weight_size = []

    # Any rate looks too low for a model whose training has not begun, so that explanation takes precedence.
    if small_steps:
        small_steps = _find_unstarted_training(diagnosis, training) or small_steps

    missing_updates = _find_missing_updates(diagnosis, training)
    saddle = _confirm_saddle(diagnosis, training)
    return [*setup_faults, *missing_updates, *bad_weight_size, *harmful_steps, *small_steps, *saddle]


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
    threshold = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    return [Finding("no update", sentence, advice, gain.value, threshold, EMPIRICAL_THRESHOLD_SOURCE)]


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
    """Return a finding if weights were initialized far too large or too small, and a trial with rescaling helps.

    A layer's `size` is the root mean square of its weights times √fan-in. A usual initialization has a size near 1.
    """
    unusual_layers = find_unusually_sized_weights(diagnosis.layers)
    if not unusual_layers or RESCALED_WEIGHTS_TRIAL not in diagnosis.trials:
        return []
    trial = diagnosis.trials[RESCALED_WEIGHTS_TRIAL]
    min_gain = MIN_CLEAR_GAIN if is_learning(diagnosis) else MIN_RELEVANT_GAIN  # as a fraction of the loss's magnitude
    if not has_trial_helped(diagnosis, RESCALED_WEIGHTS_TRIAL, min_gain) or not has_learned_in_trial(diagnosis, trial):
        return []

    # The initialization is not to blame if the steps have made the weights large, or weight decay has made them small.
    size = unusual_layers[0].size or 0.0
    if size > 1:
        # A drift is how far a layer has moved in the unchanged trial, relative to the size of its weights.
        fan_ins = {layer.name: layer.fan_in for layer in training.layers}
        drifts = [
            (layer.moved or 0) * fan_ins[layer.name] ** 0.5 / layer.size for layer in unusual_layers if layer.size
        ]
        if np.median(drifts) > MAX_RELATIVE_WEIGHT_DRIFT:
            return []
    elif find_harmful_decay(diagnosis):
        return []

    sentence = (
        f"the weights of {format_name_list([layer.name for layer in unusual_layers])} "
        f"have up to {size:.2g} times the usual size; "
        f"rescaled, the loss is {trial.loss} after {diagnosis.steps} steps, "
        f"and not {diagnosis.trials[UNCHANGED_TRIAL].loss}"
    )
    advice = "initialize them with a standard deviation of about 1/√(inputs of a unit), or with the library's default"
    threshold = min_gain * compute_loss_magnitude(diagnosis)
    return [Finding("bad initialization", sentence, advice, trial.gain.value, threshold, EMPIRICAL_THRESHOLD_SOURCE)]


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
    """Return the finding for a model that seems untrained, with advice on the likely reason.

    A short trial has beaten the model's loss by `gain`. `outcome_text` describes the result of that trial.
    """
    name = "not trained"
    current_loss = diagnosis.trials["now"].loss
    sentence = f"the loss is {current_loss}, but {outcome_text} in {diagnosis.steps} steps"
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
    threshold = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    return Finding(name, sentence, advice, gain, threshold, EMPIRICAL_THRESHOLD_SOURCE)


def _has_shown_input_dependence(diagnosis: Diagnosis, current_dependence: Estimate) -> bool:
    """Return whether the model predicts its labels from its inputs, either now or after some trial.

    The evidence is the dependence, which is how much shuffled labels raise the loss. `current_dependence` is its value
    at the current weights. The trial on a single batch does not count.
    """
    # If further training raises the loss and the dependence is small, the model has only memorized some labels.
    rise_in_unchanged_trial = diagnosis.trials["now"].gain
    does_loss_rise = is_significant_change(diagnosis, rise_in_unchanged_trial, MIN_INPUT_DEPENDENCE)
    is_memorized = does_loss_rise and not is_significant_change(diagnosis, current_dependence, MIN_CLEAR_GAIN)
    depends_now = is_significant_change(diagnosis, current_dependence, MIN_INPUT_DEPENDENCE, num_standard_errors=3)
    if depends_now and not is_memorized:
        return True

    current_loss = diagnosis.trials["now"].loss.value
    for name, trial in (*diagnosis.trials.items(), *diagnosis.revived.items()):
        # On the few held-out batches a dependence may appear by chance. A true dependence comes with a lower loss.
        has_lower_loss = trial.loss.value < current_loss - MIN_INPUT_DEPENDENCE * compute_loss_magnitude(diagnosis)
        if name == SINGLE_BATCH_TRIAL or trial.dependence is None or not has_lower_loss:
            continue

        # A large dependence counts even if it is not significant.
        is_large = is_significant_change(diagnosis, trial.dependence, MIN_RELEVANT_GAIN, num_standard_errors=0)
        if is_large or is_significant_change(diagnosis, trial.dependence, MIN_INPUT_DEPENDENCE, num_standard_errors=3):
            return True
    return False


def _find_unrelated_labels(diagnosis: Diagnosis) -> list[Finding]:
    """Return a finding if the model can memorize one batch, but cannot predict the labels from the inputs.

    A `dependence` is how much shuffled labels raise the loss. It is None if there are no labels.
    """
    if diagnosis.dependence is None or not has_trial_helped(diagnosis, SINGLE_BATCH_TRIAL, MIN_CLEAR_GAIN):
        return []
    if _has_shown_input_dependence(diagnosis, diagnosis.dependence):
        return []

    # On the single batch, the model must have lowered the loss by using the inputs.
    trial = diagnosis.trials[SINGLE_BATCH_TRIAL]
    if trial.dependence is None or not is_significant_change(diagnosis, trial.dependence, MIN_CLEAR_GAIN):
        return []

    gain = trial.gain.value
    sentence = (
        f"the loss is about the same with shuffled labels, now and after trials, while on one batch alone it falls by "
        f"{gain:.2g}: the training works, but finds nothing in the inputs that predicts the labels"
    )
    advice = "print some examples with their labels, and check that both are shuffled, filtered and shifted together"
    threshold = MIN_CLEAR_GAIN * compute_loss_magnitude(diagnosis)
    return [Finding("labels unrelated to inputs", sentence, advice, gain, threshold, EMPIRICAL_THRESHOLD_SOURCE)]


def _describe_not_learning(diagnosis: Diagnosis) -> Finding:
    """Return the finding for a model that fails to learn for no known cause, with the remedies that were tried."""
    # Progress is measured by how much shuffled labels raise the loss, or else by the lead over an all-zero network.
    sentence = f"the loss is {diagnosis.loss}, against {diagnosis.uninformed:.3g} for a network of zeros"
    if diagnosis.dependence is None:
        progress = diagnosis.uninformed - diagnosis.loss.value
    else:
        progress = diagnosis.dependence.value
        sentence += f", and {diagnosis.dependence} higher with shuffled labels"
    sentence += f"; {diagnosis.steps} more steps do not change that"

    # Each trial is named after its remedy, except for the control trials.
    controls = ("now", UNCHANGED_TRIAL, SINGLE_BATCH_TRIAL)
    remedies = [name for name in diagnosis.trials if name not in controls]
    has_tried_new_weights = LOWER_RATE_TRIAL in diagnosis.revived
    if has_tried_new_weights:
        remedies.append("new weights")
    if remedies:
        sentence += f". Tried without finding a cause: {'; '.join(remedies)}"

    advice = "check that the inputs reach the output and that the loss is the right one; or pass more `steps`"
    if diagnosis.frozen:
        advice = f"check whether {format_name_list(diagnosis.frozen)} should be frozen; {advice}"
    threshold = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    return Finding("not learning", sentence, advice, progress, threshold, EMPIRICAL_THRESHOLD_SOURCE)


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
