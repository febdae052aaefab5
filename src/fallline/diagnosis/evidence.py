"""The names of the trials of `diagnose`, its thresholds, and what counts as help and as learning."""

from __future__ import annotations

from collections.abc import Sequence

from ..core.models import is_weight
from .measurements import Estimate
from .result import Diagnosis, Finding, LayerReport, Trial

ZERO_STEP_TRIAL = "now"  # makes no step, and so holds the loss at which the other trials start
UNCHANGED_TRIAL = "as it is"
LOWER_RATE_TRIAL = "a tenth of the rate"
HIGHER_RATE_TRIAL = "ten times the rate"
LARGER_BATCH_TRIAL = "eight times the batch"
NO_DECAY_TRIAL = "without weight decay"
UPDATE_ALL_WEIGHTS_TRIAL = "with all weights updated"
RESCALED_WEIGHTS_TRIAL = "with rescaled weights"
HIGHEST_RATE_TRIAL = "a hundred times the rate"
LOWEST_RATE_TRIAL = "a far smaller rate"
PERTURBED_WEIGHTS_TRIAL = "with noise on the weights"
STANDARDIZED_INPUTS_TRIAL = "with standardized inputs, from new weights"
SINGLE_BATCH_TRIAL = "on one batch alone"

# The thresholds. "measured" means on planted faults, by the benchmarks `planted_faults` and `planted_faults_torch`.

# Fractions of a layer's units that do not depend on the data (measured).
DEAD_LAYER_UNIT_FRACTION = 0.9  # the layer is dead
KILLED_UNIT_FRACTION = 0.4  # in a training that goes on, too large steps have killed them

# Fractions of the scale of the loss, which is about the loss of a network whose weights are all 0 (measured).
MIN_RELEVANT_GAIN = 0.02  # smaller gains are no fault
MIN_INPUT_DEPENDENCE = 0.005  # a smaller dependence on the inputs is none
MIN_CLEAR_GAIN = 0.07  # a trial gains more where a rate or a batch does harm
SMALL_PROGRESS_FRACTION = 0.25  # a training that ends with a smaller gain gets all trials

# Fractions of the present loss (measured).
DECISIVE_GAIN_FRACTION = 0.5  # a trial that gains more counts, however small the loss is
HEAVY_DECAY_FRACTION = 0.2  # weight decay is heavy if it acts as a larger penalty
MIN_SADDLE_DECREASE = 0.02  # at a saddle the loss falls by more along the most negative curvature

# Fractions of what a training has gained so far (measured).
MAX_HEALTHY_EXTRA_GAIN = 1 / 3  # ten times the rate adds up to a quarter to sound trainings
# weight decay is costly for a training that has leveled off if it acts as a larger penalty
COSTLY_DECAY_FRACTION = 0.08

# How many times as far the loss falls with ten times the rate. That is 10 where the loss is linear in the step.
MIN_SPEEDUP = 3.0  # from here on the rate could be higher
LINEAR_SPEEDUP = 5.0  # from here on the loss counts as linear in the step

# Sizes of weights, relative to usual initial ones (measured).
MIN_USUAL_WEIGHT_SIZE = 0.02  # below this, rescaling is tried
MAX_USUAL_WEIGHT_SIZE = 4.0  # and above this
GROWN_WEIGHT_SIZE = 2.8  # twice the size of He's: a dead layer with larger weights has died in the training
MAX_RELATIVE_WEIGHT_DRIFT = 0.15  # of its size: an array that moves further within a trial owes its size to the steps

HIGH_NOISE_RATIO = 20.0  # noise over squared gradient, from which on the batch is to blame, and not the rate (measured)
# smaller ones are to blame with a quarter of that noise (Bengio, arXiv 1206.5533, 3.1.1: the default)
USUAL_BATCH_SIZE = 32
# rate over the largest stable one: sound trainings hover at 1 (Cohen et al., arXiv 2103.00065)
UNSTABLE_RATE_RATIO = 2.0

EMPIRICAL_THRESHOLD_SOURCE = "measured on planted faults"


def compute_loss_magnitude(diagnosis: Diagnosis) -> float:
    """Return what gains are compared with: the loss of a network of zeros, or the way from there to a loss below 0."""
    gained = diagnosis.uninformed - diagnosis.loss.value
    return max(abs(diagnosis.uninformed), gained) or abs(diagnosis.loss.value)


def is_significant_change(
    diagnosis: Diagnosis, change: Estimate, min_fraction: float, num_standard_errors: float = 2
) -> bool:
    """Return whether a change of the loss exceeds `num_standard_errors` and is at least a fraction of its scale."""
    is_beyond_noise = change.value > num_standard_errors * change.error
    return is_beyond_noise and change.value >= min_fraction * compute_loss_magnitude(diagnosis)


def has_trial_helped(diagnosis: Diagnosis, trial_name: str, min_fraction: float = MIN_RELEVANT_GAIN) -> bool:
    """Return whether the named trial was made, and ended clearly lower than the one that it is compared with."""
    return trial_name in diagnosis.trials and is_significant_change(
        diagnosis, diagnosis.trials[trial_name].gain, min_fraction
    )


def has_learned(diagnosis: Diagnosis, loss: Estimate, input_dependence: Estimate | None) -> bool:
    """Return whether a model with this loss beats an all-zero network, and does so by using its inputs.

    `input_dependence` is how much shuffled labels raise the loss. It is None if there are no labels to shuffle.
    """
    zero_network_loss = diagnosis.uninformed
    margin = MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis)
    if input_dependence is None:
        return loss.value < zero_network_loss - margin

    # Frozen weights are not set to 0. So with frozen weights, the "all-zero" network may be a good model already.
    max_loss = zero_network_loss + margin if diagnosis.frozen else zero_network_loss - margin
    uses_inputs = is_significant_change(diagnosis, input_dependence, MIN_RELEVANT_GAIN, num_standard_errors=3)
    return uses_inputs and loss.value < max_loss


def has_learned_in_trial(diagnosis: Diagnosis, trial: Trial) -> bool:
    """Return whether the model has learned by the end of a trial training run, or has at least begun to learn.

    A model has begun to learn if its loss has fallen, and shuffling the labels raises the loss.
    """
    rise_with_shuffled_labels = trial.dependence  # None if there are no labels
    if has_learned(diagnosis, trial.loss, rise_with_shuffled_labels):
        return True

    start_loss = diagnosis.trials[ZERO_STEP_TRIAL].loss.value
    decrease = start_loss - trial.loss.value
    if decrease < MIN_RELEVANT_GAIN * compute_loss_magnitude(diagnosis):
        return False
    if rise_with_shuffled_labels is None or is_significant_dependence(diagnosis, rise_with_shuffled_labels):
        return True

    # On few batches the rise may be real but not statistically significant. Then two conditions must hold. First, the
    # rise must be at least as large as the decrease.
    is_rise_large = rise_with_shuffled_labels.value >= decrease

    # Second, the final loss must be clearly below both the starting loss and the loss of an all-zero network. The
    # smaller of these two leads is tested, with the standard error of the final loss.
    smaller_lead = Estimate(value=min(decrease, diagnosis.uninformed - trial.loss.value), error=trial.loss.error)
    return is_rise_large and is_significant_change(diagnosis, smaller_lead, MIN_CLEAR_GAIN, num_standard_errors=3)


def is_significant_dependence(diagnosis: Diagnosis, rise_with_shuffled_labels: Estimate) -> bool:
    """Return whether shuffled labels raise the loss by enough to show that the model uses its inputs at all."""
    return is_significant_change(diagnosis, rise_with_shuffled_labels, MIN_INPUT_DEPENDENCE, num_standard_errors=3)


def is_learning(diagnosis: Diagnosis) -> bool:
    """Return whether the model has learned something, or does so in the unchanged trial."""
    if has_learned(diagnosis, diagnosis.loss, diagnosis.dependence):
        return True
    return UNCHANGED_TRIAL in diagnosis.trials and has_learned_in_trial(diagnosis, diagnosis.trials[UNCHANGED_TRIAL])


def is_stuck(diagnosis: Diagnosis) -> bool:
    """Return whether the model is not learning, or has come to rest not far below the loss of a network of zeros."""
    if not is_learning(diagnosis):
        return True
    if UNCHANGED_TRIAL not in diagnosis.trials:
        return False
    scale = compute_loss_magnitude(diagnosis)
    decrease_in_trial = diagnosis.trials["now"].loss.value - diagnosis.trials[UNCHANGED_TRIAL].loss.value
    gained_so_far = diagnosis.uninformed - diagnosis.loss.value
    return decrease_in_trial < MIN_RELEVANT_GAIN * scale and gained_so_far < SMALL_PROGRESS_FRACTION * scale


def make_finding(name: str, sentence: str, advice: str, *, value: float, threshold: float) -> Finding:
    """Return a finding whose `value` has passed a `threshold` that was calibrated on runs with known faults."""
    return Finding(name, sentence, advice, value=value, threshold=threshold, source=EMPIRICAL_THRESHOLD_SOURCE)


def select_weight_layers(layers: Sequence[LayerReport]) -> Sequence[LayerReport]:
    """Return the arrays that are weights, and not biases; all arrays if there are no weights."""
    return [layer for layer in layers if is_weight(layer.name, layer.shape)] or layers


def find_deadest_layer(layers: Sequence[LayerReport]) -> LayerReport:
    """Return the layer with the largest fraction of dead units. Of equal ones it is the last, which blocks the rest."""
    return max(reversed(select_weight_layers(layers)), key=lambda layer: layer.dead / max(layer.units, 1))


def find_unusually_sized_weights(layers: Sequence[LayerReport]) -> list[LayerReport]:
    """Return the very large weights, the largest first; or else the very small ones, if they are at least half."""
    by_size = sorted((layer for layer in layers if layer.size is not None), key=lambda layer: -(layer.size or 0))
    large = [layer for layer in by_size if (layer.size or 0) > MAX_USUAL_WEIGHT_SIZE]
    small = [layer for layer in by_size if (layer.size or 0) < MIN_USUAL_WEIGHT_SIZE]
    if large:
        return large
    return small if 2 * len(small) >= len(by_size) else []
