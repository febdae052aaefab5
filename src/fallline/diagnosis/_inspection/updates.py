"""Check that the optimizer's update of each layer is a descent direction of a sensible size."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from jaxtyping import PyTree

from ...core.models import Layer
from ...core.models.model import Vector
from .. import measurements, trials
from ..evidence import MIN_RELEVANT_GAIN
from ..result import format_name_list
from ..training import Run, Training
from .signs import FaultSign, make_fault_sign

MIN_ASCENT_COSINE = 0.5  # mean, of update and gradient; momentum that overshoots stays near 0, a wrong sign has about 1
# of a weight's size in each step: after ten such steps nothing is left of what it had learned
OVERSIZED_RELATIVE_UPDATE = 0.3
ASCENT_ADVICE = "subtract the gradient, and do not add it: check the sign of the step and of the learning rate"
_OPTAX_ASCENT_ADVICE = (
    "check the sign of the step; optax.masked passes other gradients on as they are: use optax.partition"
)
_NUM_MEASURED_STEPS = 6  # enough for a mean that one noisy batch does not decide
_OUTLIER_FACTOR = 30.0  # times the median step of the weights: where all steps are large, trials of the rate decide


def find_bad_updates(training: Training, steps: int, loss_magnitude: float, *, is_torch: bool) -> Iterator[FaultSign]:
    """Report layers whose updates point uphill, or are far larger than the updates of the other layers.

    Two trial training runs of `steps` steps test the suspicion: a usual one, and one in which the suspect layers are
    frozen. The updates are harmful if freezing lowers the loss by a relevant fraction of `loss_magnitude`.
    """
    training_batches, held_out_batches = trials.split_train_and_held_out(len(training.batches))

    # A layer moves uphill if its update has a positive cosine with its gradient. Suspect such layers first. Only if
    # there are none, suspect the layers with oversized updates.
    cosines, relative_changes = _measure_updates(training, training_batches)
    suspect_indices = np.flatnonzero(cosines > MIN_ASCENT_COSINE)
    do_updates_go_uphill = suspect_indices.size > 0
    if not do_updates_go_uphill:
        suspect_indices = np.flatnonzero(_mark_oversized_updates(training.layers, relative_changes))
    if suspect_indices.size == 0:
        return
    suspects = [training.layers[i] for i in suspect_indices]

    def evaluate(x: PyTree) -> np.ndarray:
        return measurements.compute_batch_losses(training, x, held_out_batches)

    usual_losses = evaluate(trials.run_trial(training, training.current_run, steps, training_batches))
    frozen_losses = evaluate(_train_with_frozen_layers(training, suspects, steps, training_batches))
    gain_from_freezing = measurements.estimate_loss_gain(frozen_losses, usual_losses)
    is_harmful = gain_from_freezing.value > max(2 * gain_from_freezing.error, MIN_RELEVANT_GAIN * loss_magnitude)

    names = format_name_list([layer.name for layer in suspects])
    first_suspect = suspect_indices[0]
    outcome = (
        f"after {steps} steps the loss is {measurements.estimate_mean(usual_losses)}, "
        f"and {measurements.estimate_mean(frozen_losses)} if they stay as they are"
    )
    if do_updates_go_uphill:
        sentence = f"the updates of {names} point along their gradient (cosine {cosines[first_suspect]:.2f}); {outcome}"
        advice = ASCENT_ADVICE if is_torch else _OPTAX_ASCENT_ADVICE
        report = make_fault_sign("update goes uphill", sentence, advice, location=names, is_certain=is_harmful)

        # A note needs a small gain from freezing, since the cosine is meaningless if the gradient is rounding error.
        yield report._replace(is_note=gain_from_freezing.value > gain_from_freezing.error)
    elif is_harmful:
        sentence = f"a step changes {names} by {relative_changes[first_suspect]:.0%} of their size; {outcome}"
        advice = "lower the learning rate of these weights"
        yield make_fault_sign("learning rate too high", sentence, advice, location=names)


def _mark_oversized_updates(layers: Sequence[Layer], relative_changes: np.ndarray) -> np.ndarray:
    """Mark the weight matrices whose relative change in a step is large, and far larger than that of most others."""
    is_moving_matrix = np.array([len(layer.shape) > 1 for layer in layers]) & (relative_changes > 0)
    typical_change = np.median(relative_changes[is_moving_matrix]) if is_moving_matrix.any() else 0
    return is_moving_matrix & (relative_changes > max(OVERSIZED_RELATIVE_UPDATE, _OUTLIER_FACTOR * typical_change))


def _measure_updates(training: Training, batches: Sequence[int]) -> tuple[np.ndarray, np.ndarray]:
    """Make a few optimizer steps, and return two arrays by layer: the mean cosine of d and g, and the median ‖d‖ / ‖x‖.

    Here x is a layer's weights, g their gradient, and d their update. `batches` holds batch indices.
    """
    # This array holds the inner products ⟨d, g⟩, ⟨d, d⟩, ⟨g, g⟩ and ⟨x, x⟩ for each step and layer.
    products = np.zeros((4, _NUM_MEASURED_STEPS, len(training.layers)))

    state = training.current_run
    with np.errstate(all="ignore"):
        for step in range(_NUM_MEASURED_STEPS):
            _, gradient = training.gradient(state.x, batches[step % len(batches)])

            # The step may overwrite the gradient and the weights, so both are copied first.
            gradient_copy = _copy_vector(training.to_device(gradient))
            weights_before = _copy_vector(training.flatten(state.x))
            state = training.take_step(state, gradient)
            weights_after = training.flatten(state.x)

            for i, layer in enumerate(training.layers):
                x = weights_before[layer.flat_slice]
                g = gradient_copy[layer.flat_slice]
                d = weights_after[layer.flat_slice] - x
                products[:, step, i] = float(d @ g), float(d @ d), float(g @ g), float(x @ x)
        update_dot_gradient, update_squared, gradient_squared, weights_squared = products

        # A step that has diverged gets the cosine 0, and is left out of the count by which the sum is divided.
        norm_products = np.sqrt(update_squared * gradient_squared)
        cosines = np.nan_to_num(update_dot_gradient / norm_products, posinf=0, neginf=0)
        finite_step_counts = np.isfinite(norm_products).sum(axis=0)
        relative_changes = np.nan_to_num(np.sqrt(update_squared / weights_squared), posinf=0)
    mean_cosines = cosines.sum(axis=0) / np.maximum(finite_step_counts, 1)
    return mean_cosines, np.median(relative_changes, axis=0)


def _copy_vector(vector: Vector) -> Vector:
    """Copy a NumPy array or a PyTorch tensor. They have no common method for that, but adding 0 works for both."""
    return vector + 0


def _train_with_frozen_layers(
    training: Training, fixed_layers: Sequence[Layer], steps: int, batches: Sequence[int]
) -> PyTree:
    """Return the parameters after a trial in which some layers are reset to their present values after each step."""
    run = training.current_run
    start = training.flatten(training.x)
    for step in range(steps):
        with np.errstate(all="ignore"):
            _, gradient = training.gradient(run.x, batches[step % len(batches)])
            run = training.take_step(run, gradient)
            vector = _copy_vector(training.flatten(run.x))
        for layer in fixed_layers:
            vector[layer.flat_slice] = start[layer.flat_slice]
        run = Run(training.model.point(vector), run.state)
    return run.x
