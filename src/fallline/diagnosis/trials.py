"""Trials: the optimizer continues for some steps with one thing changed, and the loss is measured on other batches."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import SupportsFloat

import numpy as np
from jaxtyping import PyTree

from ..core.models.model import Vector
from .batches import sample_entries
from .measurements import compute_batch_losses, estimate_input_dependence, estimate_loss_gain, estimate_mean
from .optimizer_response import Response
from .result import Trial
from .training import Run, Training

__all__ = [
    "estimate_decay_penalty",
    "evaluate_trial",
    "run_trial",
    "run_trial_updating_idle",
    "split_train_and_held_out",
    "warm_up_optimizer",
]

# These are the defaults of Adam.
_BETA1 = 0.9
_BETA2 = 0.999
_EPS = 1e-8

# Weight decay acts fully after a few steps if it bypasses the momentum, and after many if it passes through it.
_DECOUPLED_DECAY_STEPS = 3
_COUPLED_DECAY_STEPS = 50
_SETTLED_DECAY_TOLERANCE = 0.05  # relative, of its effect from one step to the next, once it acts fully

_MAX_RATE_RATIO = 1e3  # to the median rate: coordinates beyond it have hardly seen a gradient


def split_train_and_held_out(num_batches: int) -> tuple[range, range]:
    """Split so many batches into those that trials train on, and the last quarter, at least two, that judges them."""
    held_out_count = max(2, num_batches // 4)
    boundary = max(1, num_batches - held_out_count)
    return range(boundary), range(boundary, num_batches)


def warm_up_optimizer(training: Training, batches: Sequence[int]) -> None:
    """Fill the averages of a new optimizer with the gradients of some batches, while the parameters stay."""
    assert training.optimizer is not None
    run = training.current_run
    for i in batches:
        run = Run(training.x, training.take_step(run, training.gradient(training.x, i)[1]).state)
    training.optimizer.current_run = run


def run_trial(
    training: Training,
    run: Run,
    steps: int,
    batches: Sequence[int],
    rate_factor: float = 1,
    batch_factor: int = 1,
    use_weight_decay: bool = True,
) -> PyTree:
    """Train for `steps` steps from the parameters and the optimizer state in `run`, and return the final parameters.

    The steps cycle through the batch indices in `batches`. Each step uses `rate_factor` times the usual learning rate,
    and averages `batch_factor` times the usual number of batches. A NaN loss ends the trial early.
    """
    batches_per_step = batch_factor * training.batches_per_step
    batch_indices = itertools.cycle(batches)

    for _ in range(steps):
        indices_of_step = list(itertools.islice(batch_indices, batches_per_step))
        with np.errstate(over="ignore", invalid="ignore"):
            last_loss, mean_gradient = _average_gradients(training, run.x, indices_of_step)
            run = training.take_step(run, mean_gradient, rate_factor, use_weight_decay)
        del mean_gradient  # it is as large as the model
        if np.isnan(float(last_loss)):
            break
    return run.x


def _average_gradients(training: Training, x: PyTree, batch_indices: Sequence[int]) -> tuple[SupportsFloat, Vector]:
    """Return the loss of the last of these batches at `x`, and their mean gradient. It is summed in place."""
    first_index, *other_indices = batch_indices
    loss, total = training.gradient(x, first_index)
    for i in other_indices:
        loss, gradient = training.gradient(x, i)
        total += gradient
    if other_indices:
        total /= len(batch_indices)
    return loss, total


def run_trial_updating_idle(
    training: Training, steps: int, batches: Sequence[int], idle_mask: np.ndarray, adam_rate: float
) -> PyTree:
    """Continue the training, while a separate Adam trains the idle coordinates, which the user's optimizer never moves.

    Adam's progress is kept as an offset, so that the effective parameters are

        parameters of the user's optimizer + offset.

    `idle_mask` marks the idle coordinates, and the steps cycle through the batch indices in `batches`. Return the
    effective parameters after `steps` steps.
    """
    run = training.current_run
    is_idle = training.to_device(idle_mask)
    offset = training.zeros()
    first_moment = training.zeros()
    second_moment = training.zeros()

    for step in range(steps):
        batch_index = batches[step % len(batches)]
        _, gradient = training.gradient(training.add_to_parameters(run.x, offset), batch_index)
        with np.errstate(over="ignore", invalid="ignore"):
            idle_gradient = training.to_device(gradient) * is_idle
            first_moment += (1 - _BETA1) * (idle_gradient - first_moment)
            second_moment += (1 - _BETA2) * (idle_gradient * idle_gradient - second_moment)
            offset -= _compute_adam_step(first_moment, second_moment, adam_rate, step_number=step + 1)
        run = training.take_step(run, gradient)
    return training.add_to_parameters(run.x, offset)


def _compute_adam_step(first_moment: Vector, second_moment: Vector, rate: float, *, step_number: int) -> Vector:
    """Return the vector that Adam subtracts from the parameters, with bias correction. `step_number` counts from 1."""
    corrected_rate = rate / (1 - _BETA1**step_number)
    root_mean_square = (second_moment / (1 - _BETA2**step_number)) ** 0.5
    root_mean_square += _EPS
    return corrected_rate * first_moment / root_mean_square


def evaluate_trial(
    training: Training,
    x: PyTree,
    steps: int,
    held_out_batches: Sequence[int],
    baseline_losses: np.ndarray | None,
    measure_dependence: bool,
) -> tuple[Trial, np.ndarray]:
    """Return the trial that ended at `x` after so many steps, and its losses on the held-out batches.

    Its gain is over the `baseline_losses`, and 0 without them. With `measure_dependence` the effect of shuffled
    labels is measured.
    """
    end_losses = compute_batch_losses(training, x, held_out_batches)
    rise = estimate_input_dependence(training, x, held_out_batches, end_losses) if measure_dependence else None
    reference = end_losses if baseline_losses is None else baseline_losses
    return Trial(steps, estimate_mean(end_losses), estimate_loss_gain(end_losses, reference), rise), end_losses


def _divide_by_rates(training: Training, x: Vector, rates: Vector) -> Vector:
    """Return x over the optimizer's rate for each coordinate, and 0 where that rate is 0 or far from the usual one."""
    sample = training.to_numpy(sample_entries(rates))
    positive_rates = sample[sample > 0] if sample.any() else training.to_numpy(rates[rates > 0])
    usual_rate = float(np.median(positive_rates))

    is_usual = (rates > usual_rate / _MAX_RATE_RATIO) & (rates < _MAX_RATE_RATIO * usual_rate)
    return x * is_usual / (rates * is_usual + ~is_usual)  # the denominator is 1 elsewhere, for arrays and tensors


def estimate_decay_penalty(training: Training, response: Response) -> float:
    """Return the penalty ½ λ‖x‖² that is equivalent to the optimizer's weight decay at the current parameters x.

    `response` describes the optimizer: a constant gradient g leads to the step −T R g. Here R has a rate for each
    coordinate, and T is the gain from momentum, such as 1 / (1 − β). The penalty's gradient λx would cause the step d =
    −T R λx. Therefore

        ½ λ‖x‖² = −⟨d, x / R⟩ / (2T).

    The step d is measured as the difference between steps with and without weight decay.
    """
    x = training.flatten(training.x)
    x_over_rates = _divide_by_rates(training, x, training.to_device(response.rates))
    coefficient_sum = float(response.coefficient_sum)
    del response  # it is as large as the model

    def measure_decay_products(step_count: int) -> np.ndarray:
        """Return −⟨d, x / R⟩ for each of the first `step_count` steps."""
        # Each call returns ⟨step, x / R⟩ for each step. Subtracting in this order gives the minus sign.
        products_without_decay = _measure_zero_gradient_steps(
            training, x, x_over_rates, step_count, use_weight_decay=False
        )
        products_with_decay = _measure_zero_gradient_steps(training, x, x_over_rates, step_count, use_weight_decay=True)
        return products_without_decay - products_with_decay

    # Decoupled decay has its full effect at once. Decay that passes through the momentum needs many steps to settle.
    early_products = measure_decay_products(_DECOUPLED_DECAY_STEPS)
    last_change = early_products[-1] - early_products[-2]
    is_still_changing = abs(last_change) > _SETTLED_DECAY_TOLERANCE * abs(early_products[-1])
    settled_products = measure_decay_products(_COUPLED_DECAY_STEPS) if is_still_changing else early_products
    return float(settled_products[-1]) / (2 * coefficient_sum)


def _measure_zero_gradient_steps(
    training: Training, x: Vector, direction: Vector, step_count: int, *, use_weight_decay: bool
) -> np.ndarray:
    """Make optimizer steps with a gradient of 0, and return the inner product of each step with `direction`.

    `x` is the current parameters, `training.x`, as a flat vector. Every step starts from these parameters.
    """
    run = training.current_run
    inner_products: list[float] = []
    for _ in range(step_count):
        run = training.take_step(run, training.zeros(), decays=use_weight_decay)
        new_x = training.flatten(run.x)

        # Summing layer by layer avoids a temporary vector of the model's size.
        layer_products = (
            (new_x[layer.flat_slice] - x[layer.flat_slice]) @ direction[layer.flat_slice] for layer in training.layers
        )
        inner_products.append(sum(map(float, layer_products)))

        # Reset the parameters, but keep the optimizer's new state.
        run = Run(training.x, run.state)
    return np.array(inner_products)
