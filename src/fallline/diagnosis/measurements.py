"""What `diagnose` measures from losses and gradients at the present point, with standard errors."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from jaxtyping import Bool, Float, PyTree

from ..core.errors import InputError
from ..core.models.model import Vector
from .batches import shuffle_labels
from .training import DiagnosisInterrupted, Training

__all__ = [
    "Estimate",
    "GradientStatistics",
    "NonFiniteBatchError",
    "compute_batch_losses",
    "compute_gradient_statistics",
    "compute_noise_ratio",
    "compute_uninformed_loss",
    "estimate_input_dependence",
    "estimate_loss_gain",
    "estimate_mean",
    "is_loss_label_dependent",
    "mark_varying_gradient_entries",
]

# Errors from so few batches are widened by Student's t over z, at 99.5%.
_SMALL_SAMPLE_ERROR_FACTORS = {2: 24.7, 3: 3.85, 4: 2.27}
_TINY_WEIGHT = 1e-3  # that a normalization can divide by, also in 16 bits
_SKETCH_SIZE = 8191  # entries of the sketch of a gradient; a prime, so that the rows of no matrix line up

_MIN_BATCHES_FOR_VARIANCE = 2


class NonFiniteBatchError(Exception):
    """The loss or the gradient of one `batch_index` is not finite."""

    def __init__(self, batch: int):
        self.batch_index = batch


class Estimate(NamedTuple):
    """A mean over batches or probes, and its standard error. It is infinite where a sample is not finite."""

    value: float
    error: float

    def __str__(self) -> str:
        if not np.isfinite(self.value):
            return "not finite"
        return f"{self.value:.3g} ± {self.error:.1g}"


def estimate_mean(samples: npt.ArrayLike) -> Estimate:
    """Return the mean of samples with its standard error, which is 0 for a single one."""
    values = np.asarray(samples, np.float64)
    if not np.isfinite(values).all():
        return Estimate(np.inf, 0.0)
    deviation = values.std(ddof=1) if values.size > 1 else 0.0
    return Estimate(float(values.mean()), float(deviation / np.sqrt(values.size)))


def estimate_loss_gain(samples: np.ndarray, baseline_losses: np.ndarray) -> Estimate:
    """Estimate how much lower the first losses are than the others on the same batches.

    The error is the scatter about a common factor, since hard batches change more than easy ones. For losses below 0,
    or without a gain, it is the scatter about a common difference.
    """
    if not np.isfinite(samples).all():
        return Estimate(0.0, 0.0)
    if not np.isfinite(baseline_losses).all():
        return Estimate(np.inf, 0.0)
    mean = samples.mean()
    other_mean = baseline_losses.mean()
    factor = mean / other_mean if 0 < mean < other_mean else 1.0
    return Estimate(float(other_mean - mean), estimate_mean(samples - factor * baseline_losses).error)


def compute_noise_ratio(signal: Estimate, noise: Estimate) -> float:
    """Return `noise` over `signal`; infinite where the signal is within three standard errors of 0."""
    return noise.value / signal.value if signal.value > 3 * signal.error else np.inf


class GradientStatistics(NamedTuple):
    """The statistics of the gradients of all batches."""

    loss: Estimate
    signal: Estimate  # the squared norm of the expected gradient
    noise: Estimate  # the mean squared distance of a step's gradient from it
    mean_gradient: Float[np.ndarray, " n"]
    data_dependent_mask: Bool[np.ndarray, " n"]  # marks the coordinates whose gradient depends on the batch
    batch_losses: Float[np.ndarray, " batches"]


def compute_gradient_statistics(training: Training) -> GradientStatistics:
    """Compute the gradient of each batch at the present point, and return their statistics.

    These are the mean gradient, the signal ‖∇L‖², the noise (the variance of a step's gradient), and a mask of the
    coordinates whose gradient differs between batches. To save memory, only a short random sketch of each gradient is
    kept, for the standard errors. If the diagnosis is interrupted, the batches so far are used.

    **Raises:** `NonFiniteBatchError` for a loss or a gradient that is not finite.
    """
    sketch_signs = training.to_device(_draw_sketch_signs(training))
    gradient_sum = training.zeros()
    differs_from_first = gradient_sum != 0  # all False, and on the same device as the gradients
    first_gradient: Vector = None

    batch_losses: list[float] = []
    squared_norms: list[float] = []
    sketches: list[np.ndarray] = []
    for i in range(len(training.batches)):
        try:
            loss, gradient = _compute_batch_gradient(training, i)
        except DiagnosisInterrupted:
            break
        with np.errstate(over="ignore", invalid="ignore"):
            squared_norm = float(gradient @ gradient)
        if not np.isfinite(loss + squared_norm):
            raise NonFiniteBatchError(i)

        if i == 0:
            first_gradient = gradient
        differs_from_first |= gradient != first_gradient
        gradient_sum += gradient
        batch_losses.append(loss)
        squared_norms.append(squared_norm)
        sketches.append(training.to_numpy(_compute_count_sketch(gradient, sketch_signs)))

    mean_gradient = gradient_sum
    mean_gradient /= len(batch_losses)  # in place, to save memory
    signal, batch_noise = _separate_signal_and_noise(
        float(mean_gradient @ mean_gradient), np.array(squared_norms), np.array(sketches, np.float64)
    )

    # A step that averages several batches has proportionally less noise.
    step_noise = Estimate(batch_noise.value / training.batches_per_step, batch_noise.error / training.batches_per_step)
    return GradientStatistics(
        loss=estimate_mean(batch_losses),
        signal=signal,
        noise=step_noise,
        mean_gradient=training.to_numpy(mean_gradient),
        data_dependent_mask=training.to_numpy(differs_from_first),
        batch_losses=np.array(batch_losses),
    )


def _compute_batch_gradient(training: Training, batch_index: int) -> tuple[float, Vector]:
    """Return the loss and the gradient of one batch. The first two batches are computed even after an interruption."""
    try:
        loss, gradient = training.gradient(training.x, batch_index)
    except DiagnosisInterrupted:
        if batch_index >= _MIN_BATCHES_FOR_VARIANCE:
            raise
        # Unlike `training.gradient`, the model's own method does not check for an interruption.
        loss, gradient = training.model.gradient(training.x, training.batches[batch_index], batch_index)
    return float(loss), training.to_device(gradient)


def _draw_sketch_signs(training: Training) -> np.ndarray:
    """Draw a random ±1 for each whole block of a gradient. A count sketch is the sum of the blocks with these signs."""
    block_count = training.size // _SKETCH_SIZE
    return np.random.default_rng(0).choice(np.array([-1, 1], training.dtype), block_count)


def _compute_count_sketch(vector: Vector, signs: Vector) -> Vector:
    """Return a count sketch, which keeps inner products on average: the sum of a vector's blocks with random signs."""
    blocked_size = len(signs) * _SKETCH_SIZE
    sketch = signs @ vector[:blocked_size].reshape(len(signs), _SKETCH_SIZE)
    remainder = vector[blocked_size:]
    sketch[: len(remainder)] += remainder
    return sketch


def _separate_signal_and_noise(
    squared_mean_norm: float, squared_norms: np.ndarray, sketches: np.ndarray
) -> tuple[Estimate, Estimate]:
    """Estimate without bias the signal ‖∇L‖², and the noise: the mean of ‖g − ∇L‖² over the batches' gradients g.

    The inner product of two batches' gradients has the expectation ‖∇L‖². The mean of these products follows exactly
    from the norms of the gradients and of their mean. Only the standard errors come from the `sketches`, one in a row.
    """
    count = len(squared_norms)
    signal = (count * squared_mean_norm - squared_norms.mean()) / (count - 1)
    noise = max(float(squared_norms.mean()) - signal, 0.0)

    products_with_others = np.einsum("ij,ij->i", sketches, sketches.sum(axis=0) - sketches) / (count - 1)
    signal_error = 2 * estimate_mean(products_with_others).error  # each product appears in two of these means
    noise_error = estimate_mean(squared_norms - products_with_others).error
    return Estimate(signal, signal_error), Estimate(noise, noise_error)


def mark_varying_gradient_entries(training: Training, x: PyTree, batches: Sequence[int]) -> Bool[np.ndarray, " n"]:
    """Mark the coordinates whose gradient at `x` is finite and differs between some batches."""
    first = training.to_device(training.gradient(x, batches[0])[1])
    differs = training.zeros() != 0
    for i in batches[1:]:
        gradient = training.to_device(training.gradient(x, i)[1])
        differs |= (gradient != first) & (abs(gradient) < np.inf)
    return training.to_numpy(differs & (abs(first) < np.inf))


def compute_batch_losses(training: Training, x: PyTree, batches: Sequence[int]) -> np.ndarray:
    """Return the loss at `x` on each of some batches."""
    return np.array([training.loss(x, i) for i in batches])


def _compute_mean_loss(training: Training, parameters: Vector, batches: Sequence[int]) -> float:
    """Return the mean loss for a flat vector of parameters; NaN if the loss refuses them."""
    try:
        return compute_batch_losses(training, training.model.point(parameters), batches).mean()
    except InputError:  # PyTorch's distributions refuse a scale of 0, for example
        return np.nan


def compute_uninformed_loss(training: Training, batches: Sequence[int]) -> float:
    """Return the loss of a model that knows nothing: the same network with all parameters 0.

    If that loss is not finite, take the smaller of two substitutes: the loss with equal, tiny weights, and the present
    model's loss with shuffled labels. If either substitute is unavailable, return the present loss.
    """
    with_zeros = _compute_mean_loss(training, training.zeros(), batches)
    if np.isfinite(with_zeros):
        return float(with_zeros)

    present_losses = compute_batch_losses(training, training.x, batches)
    rise_from_shuffling = estimate_input_dependence(training, training.x, batches, present_losses)
    present_loss = present_losses.mean()
    if rise_from_shuffling is None:
        return float(present_loss)

    with_shuffled_labels = present_loss + rise_from_shuffling.value
    with_tiny_weights = _compute_mean_loss(training, training.zeros() + _TINY_WEIGHT, batches)
    if np.isfinite(with_tiny_weights) and np.isfinite(rise_from_shuffling.value):
        return float(min(with_tiny_weights, with_shuffled_labels))
    return float(present_loss)


def is_loss_label_dependent(training: Training) -> bool:
    """Return whether the loss uses the batches' presumed labels: whether shuffling them changes the gradient.

    An autoencoder, for example, ignores the labels of its loader. The first batch that can be shuffled decides.
    """
    for i, batch in enumerate(training.batches):
        shuffled = shuffle_labels(batch, seed=i)
        if shuffled is None:
            continue

        # The shuffled batch must be at the same index i, since the index is the seed of dropout.
        shuffled_training = training.with_batches([shuffled] * (i + 1))
        try:
            _, shuffled_gradient = shuffled_training.gradient(training.x, i)
            _, gradient = training.gradient(training.x, i)
        except InputError:  # the labels cannot be shuffled alone
            return False
        return bool((shuffled_gradient != gradient).any())
    return False


def estimate_input_dependence(
    training: Training, x: PyTree, batches: Sequence[int], true_label_losses: np.ndarray
) -> Estimate | None:
    """Estimate how much shuffled labels raise the loss at `x`: about 0 if the model ignores its inputs.

    `batches` are indices, and `true_label_losses` has their losses with the true labels. Return None if too few of them
    have labels that can be shuffled.
    """
    shuffled_or_none = {i: shuffle_labels(training.batches[i], seed=i) for i in batches}
    shuffled_by_index = {i: batch for i, batch in shuffled_or_none.items() if batch is not None}
    shuffled_indices = list(shuffled_by_index)

    # A standard error needs two batches, but the caller may have asked for a single batch.
    required_count = min(_MIN_BATCHES_FOR_VARIANCE, len(batches))
    if len(shuffled_indices) < required_count:
        return None

    # The index of a batch is also its seed for dropout. Each shuffled batch keeps the index of its original, so that
    # both get the same dropout.
    batches_with_replacements = [shuffled_by_index.get(i, original) for i, original in enumerate(training.batches)]
    try:
        shuffled_losses = compute_batch_losses(training.with_batches(batches_with_replacements), x, shuffled_indices)
    except InputError:  # the user's loss rejects labels that do not match their inputs
        return None

    # A model that has diverged shows no use of its inputs.
    if not np.isfinite(true_label_losses).all():
        return Estimate(value=0.0, error=0.0)

    was_shuffled = np.isin(batches, shuffled_indices)
    rise = estimate_mean(shuffled_losses - true_label_losses[was_shuffled])

    # With only a few batches, widen the standard error by Student's t.
    error_factor = _SMALL_SAMPLE_ERROR_FACTORS.get(len(shuffled_indices), 1.0)
    return Estimate(rise.value, rise.error * error_factor)
