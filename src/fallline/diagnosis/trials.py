"""Trials: the optimizer continues for some steps with one thing changed, and the loss is measured on other batches."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from jaxtyping import PyTree

from .._deprecated import serve_old_names
from ..core.models.model import Vector
from .measurements import compute_batch_losses, estimate_input_dependence, estimate_loss_gain, estimate_mean
from .optimizer_response import Response
from .result import Trial
from .training import Run, Training, average_vectors_in_place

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

_NUM_SAMPLED_RATES = 10**5  # which give their median
_MAX_RATE_RATIO = 1e3  # to that median: coordinates beyond it have hardly seen a gradient


def split_train_and_held_out(num_batches: int) -> tuple[range, range]:
    """Split so many batches into those that trials train on, and the last quarter, at least two, that judges them."""
    held_out_count = max(2, num_batches // 4)
    boundary = max(1, num_batches - held_out_count)
    return range(boundary), range(boundary, num_batches)


def warm_up_optimizer(training: Training, batches: Sequence[int]) -> None:
    """Fill the averages of a new optimizer with the gradients of some batches, while the parameters stay."""
    assert training.optimizer is not None
    run = training.run
    for i in batches:
        run = Run(training.x, training.follow(run, training.gradient(training.x, i)[1]).state)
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
    """Continue the optimizer's `run` for `steps` steps, and return the final parameters.

    The steps cycle through the batch indices `batches`. Each step uses `rate_factor` times the usual learning rate, and
    averages `batch_factor` times the usual number of batches. A NaN loss ends the trial early.
    """
    batches_per_step = batch_factor * training.batches_per_step
    last_loss = 0.0

    def compute_gradient(i: int) -> Vector:
        """Return the gradient of batch i at the current point, and keep its loss in `last_loss`."""
        nonlocal last_loss
        last_loss, gradient = training.gradient(run.x, i)
        return gradient

    for step in range(steps):
        indices = [batches[(step * batches_per_step + k) % len(batches)] for k in range(batches_per_step)]
        gradients = (compute_gradient(i) for i in indices)
        with np.errstate(over="ignore", invalid="ignore"):
            # `follow` makes one optimizer step.
            run = training.follow(run, average_vectors_in_place(gradients), rate_factor, use_weight_decay)
        if np.isnan(float(last_loss)):
            break
    return run.x


def run_trial_updating_idle(
    training: Training, steps: int, batches: Sequence[int], idle_mask: np.ndarray, adam_rate: float
) -> PyTree:
    """Train for `steps` more steps, while a separate Adam at `adam_rate` trains the coordinates in `idle_mask`.

    `idle_mask` masks the coordinates that the user's optimizer does not move. Adam's progress is kept as an offset from
    that optimizer's parameters; gradients are taken at their sum, which is returned. `batches` are indices to cycle
    through.
    """
    run = training.run
    is_idle = training.own(idle_mask)
    offset = training.zeros()
    first_moment = training.zeros()
    second_moment = training.zeros()

    for step in range(steps):
        _, gradient = training.gradient(training.moved(run.x, offset), batches[step % len(batches)])
        with np.errstate(over="ignore", invalid="ignore"):
            idle_gradient = training.own(gradient) * is_idle
            first_moment += (1 - _BETA1) * (idle_gradient - first_moment)
            second_moment += (1 - _BETA2) * (idle_gradient * idle_gradient - second_moment)

            mean_correction = 1 - _BETA1 ** (step + 1)
            square_correction = 1 - _BETA2 ** (step + 1)
            offset -= adam_rate / mean_correction * first_moment / ((second_moment / square_correction) ** 0.5 + _EPS)
        run = training.follow(run, gradient)
    return training.moved(run.x, offset)


def evaluate_trial(
    training: Training,
    x: PyTree,
    steps: int,
    held_out_batches: Sequence[int],
    baseline_losses: np.ndarray | None,
    measure_dependence: bool,
) -> tuple[Trial, np.ndarray]:
    """Return the trial that ended at `x` after so many steps, and its losses on the held-out batches.

    Its gain is over the `baseline_losses` losses, and 0 without them. With `measure_dependence` the effect of shuffled
    labels is measured.
    """
    end_losses = compute_batch_losses(training, x, held_out_batches)
    rise = estimate_input_dependence(training, x, held_out_batches, end_losses) if measure_dependence else None
    reference = end_losses if baseline_losses is None else baseline_losses
    return Trial(steps, estimate_mean(end_losses), estimate_loss_gain(end_losses, reference), rise), end_losses


def _divide_by_rates(training: Training, x: Vector, rates: Vector) -> Vector:
    """Return x over the optimizer's rate for each coordinate, and 0 where that rate is 0 or far from the usual one."""
    stride = (training.size // _NUM_SAMPLED_RATES) | 1
    sample = training.host(rates[::stride])
    positive_rates = sample[sample > 0] if sample.any() else training.host(rates[rates > 0])
    usual_rate = float(np.median(positive_rates))

    is_usual = (rates > usual_rate / _MAX_RATE_RATIO) & (rates < _MAX_RATE_RATIO * usual_rate)
    return x * is_usual / (rates * is_usual + ~is_usual)  # the denominator is 1 elsewhere, for arrays and tensors


def estimate_decay_penalty(training: Training, response: Response) -> float:
    """Return the penalty ½ λ‖x‖² that is equivalent to the optimizer's weight decay at the current parameters x.

    `response` gives the optimizer's per-coordinate rates R and the sum T of its momentum coefficients. The penalty's
    gradient λx would cause the step d = −T R λx. Therefore

        ½ λ‖x‖² = −⟨d, x / R⟩ / (2T).

    The step d is measured as the difference between steps with and without weight decay.
    """
    x = training.vector(training.x)
    x_over_rates = _divide_by_rates(training, x, training.own(response.rates))
    momentum_sum = float(response.total)
    del response  # it is as large as the model

    def project_steps(count: int, *, decays: bool) -> np.ndarray:
        """Return ⟨step, x / R⟩ for `count` steps with a gradient of 0, each of which starts at x."""
        run = training.run
        projections: list[float] = []
        for _ in range(count):
            run = training.follow(run, training.zeros(), decays=decays)
            end = training.vector(run.x)
            layer_slices = (layer.place for layer in training.layers)
            projections.append(sum(float((end[part] - x[part]) @ x_over_rates[part]) for part in layer_slices))
            run = Run(training.x, run.state)
        return np.array(projections)

    def measure_decay_effects(count: int) -> np.ndarray:
        """Return −⟨d, x / R⟩ for each of `count` consecutive steps."""
        return project_steps(count, decays=False) - project_steps(count, decays=True)

    # Decoupled decay has its full effect at once. Decay that passes through the momentum needs many steps to settle.
    *_, previous_effect, effect = measure_decay_effects(_DECOUPLED_DECAY_STEPS)
    is_still_changing = abs(effect - previous_effect) > _SETTLED_DECAY_TOLERANCE * abs(effect)
    settled_effect = measure_decay_effects(_COUPLED_DECAY_STEPS)[-1] if is_still_changing else effect
    return float(settled_effect) / (2 * momentum_sum)


serve_old_names(__name__)
