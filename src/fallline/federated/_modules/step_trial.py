"""The default step size of a module, by short trials of FedAvg.

No fixed number would do: SGD tunes a pretrained language model at about 0.003, and its adapters at 0.3.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import cast

import jax
from jaxtyping import PyTree

from ...core.results.calls import Calls
from ..fed_speed import FedSpeed
from ..local import FedAvg
from .data import ArrayData, LoaderData
from .local_steps import LocalDescent
from .loss import ModuleLoss, Weights

_TEST_BATCHES = 2  # of each client, on which a trial is judged

# The trials multiply the usual step size by powers of 2. The lowest is enough for columns in units of a billion.
_MAX_POWER = 3
_MIN_POWER = -60
_MAX_HALVINGS = 4  # below the first stable step size: without a gain, as at a minimum, ever shorter ones look better

# A trial has blown up at this multiple of the largest initial loss. A network may settle after it, but with dead units.
_BLOW_UP_FACTOR = 3.0

_MAX_RISE = 0.01  # a stable trial may raise the loss by this fraction, which is within the noise of its batches
_MIN_ADVANTAGE = 0.03  # a shorter step must gain this fraction more, since it falls behind in a longer run


def _compute_blow_up_limit(initial_losses: list[float]) -> float:
    """Return the loss above which a trial has blown up, or NaN if there are no initial losses.

    For positive losses the limit is `_BLOW_UP_FACTOR` times the largest loss. It is written as the largest loss plus
    a margin, so that it also lies above negative losses.
    """
    if not initial_losses:
        return math.nan
    margin = (_BLOW_UP_FACTOR - 1) * max(map(abs, initial_losses))
    return max(initial_losses) + margin


class _StepSizeTrials:
    """Rounds on the first batches of some clients, for step sizes that are the method's times a power of 2."""

    def __init__(self, loss: ModuleLoss, method: FedAvg, clients: Sequence[ArrayData | LoaderData]):
        """Set aside batches of a few clients for the trials' steps and for their test, and measure the initial losses.

        `training_batches` has a list of batches for each client, and `test_batches` pools the last few batches of all
        of them. A trial has blown up if the loss of a batch exceeds `max_loss`.
        """
        # The gradients of a large model are costly, so its trials are shorter.
        client_count = 2 if loss.is_large else 4
        max_steps = 4 if loss.is_large else 10
        self.rounds = 1 if loss.is_large else 3
        self.loss = loss
        self.method = method
        self.default_step_size = cast(float, method.step_size)  # a default is never a schedule
        self.steps = min(method.local_steps, max_steps)
        self.calls = Calls()

        # A client with too few batches uses the same ones for the steps and for the test.
        samples = [data.sample(self.rounds * self.steps + _TEST_BATCHES) for data in clients[:client_count]]
        self.training_batches = [batches[:-_TEST_BATCHES] or batches for batches in samples]
        self.test_batches = [batch for batches in samples for batch in batches[-_TEST_BATCHES:]]
        self.initial_loss = self._test_loss(loss.x)

        initial_batch_losses = self._keep_labeled_batches_and_get_losses(clients)
        self.max_loss = _compute_blow_up_limit(initial_batch_losses)

    def _keep_labeled_batches_and_get_losses(self, clients: Sequence[ArrayData | LoaderData]) -> list[float]:
        """Remove the unlabeled batches from `self.training_batches`, and drop any client that is left without batches.

        Return the losses of the remaining batches at the initial weights.
        """
        batch_losses = []
        labeled_by_client = []
        for data, batches in zip(clients, self.training_batches, strict=False):
            labeled_batches = []
            for batch in batches:
                with self.loss.attribute_errors_to(data.name):
                    # An unlabeled batch gives None.
                    batch_loss = self.loss.labeled_value(self.loss.x, self.loss.to_device(batch), "training", 0)
                if batch_loss is not None:
                    labeled_batches.append(batch)
                    batch_losses.append(batch_loss)
            if labeled_batches:
                labeled_by_client.append(labeled_batches)
        self.training_batches = labeled_by_client
        return batch_losses

    def test_on_all_batches(self) -> None:
        """Judge further trials on the batches of their steps too."""
        self.test_batches += [batch for batches in self.training_batches for batch in batches]
        self.initial_loss = self._test_loss(self.loss.x)

    def measure_decrease(self, power: int) -> float:
        """Run a few rounds of federated averaging with the default step size times 2^power, from the initial weights.

        Return the decrease of the test loss, or −∞ if the trial blows up.
        """
        step_size = self.default_step_size * 2.0**power
        x = self.loss.x  # the module's initial weights
        for round_index in range(self.rounds):
            mean_model = None
            for models_in_mean, batches in enumerate(self.training_batches, start=1):
                # The third argument is the number of local steps in the earlier rounds.
                local_model = self._descend(x, batches, round_index * self.steps, step_size)
                if local_model is None:
                    return -math.inf
                mean_model = (
                    local_model if mean_model is None else _update_mean(mean_model, local_model, models_in_mean)
                )

            # The mean is None if there are no clients with training batches. The model then stays as it is.
            x = mean_model or x

        decrease = self.initial_loss - self._test_loss(x)
        return decrease if math.isfinite(decrease) else -math.inf

    def _descend(self, x: Weights, batches: list[PyTree], first: int, step_size: float) -> Weights | None:
        """Take one client's local steps, from its batch `first` on. Return None if the loss blows up."""
        descent = LocalDescent(x, self.method.optimizer, step_size, ())
        for k in range(first, first + self.steps):
            batch = self.loss.to_device(batches[k % len(batches)])
            value = descent.step(lambda batch=batch, k=k: self.loss.gradient(descent.weights, batch, "training", k))
            self.calls += Calls(local_gradient=1)
            if not value <= self.max_loss:
                return None
        return descent.weights

    def _test_loss(self, x: Weights) -> float:
        self.calls += Calls(local_value=len(self.training_batches))
        return self.loss.mean_value(x, self.test_batches, "records")


def _update_mean(mean: Weights, model: Weights, count: int) -> Weights:
    """Update the mean of `count` − 1 models by one more, in place."""
    return jax.tree.map(lambda old, new: old.lerp_(new, 1 / count), mean, model)


def choose_step_size(
    loss: ModuleLoss, method: FedAvg, clients: Sequence[ArrayData | LoaderData]
) -> tuple[float, Calls]:
    """Return the best step size of the trials, or half of it at the edge of stability, and their calls."""
    with loss.borrow_module():
        trials = _StepSizeTrials(loss, method, clients)
        power, gain = _search_step_exponent(trials)
        # By chance, so few batches may rise along the gradient of the others. Then the shortest step looks best.
        if not gain > 0:
            trials.test_on_all_batches()
            power, gain = _search_step_exponent(trials)

    # FedSpeed's server adds the clients' changes twice, so it overshoots where FedAvg's step had to be cut.
    if power < 0 and isinstance(method, FedSpeed) and method.corrected:
        power -= 1
    return trials.default_step_size * 2.0**power, trials.calls


def _search_step_exponent(trials: _StepSizeTrials) -> tuple[int, float]:
    """Search for the exponent p for which 2^p times the default step size trains best.

    The gain of a trial is its decrease of the test loss. A trial is stable unless it raises that loss clearly.

    Return the exponent and the gain of the best trial. If no trial is stable, return (0, −∞).
    """
    if not math.isfinite(trials.initial_loss):
        return 0, -math.inf
    gain = functools.cache(trials.measure_decrease)

    # Divide the step size by 4 until a trial is stable.
    min_gain = -_MAX_RISE * abs(trials.initial_loss)
    stable_exponents = (exponent for exponent in range(0, _MIN_POWER, -2) if gain(exponent) >= min_gain)
    first_stable = next(stable_exponents, None)
    if first_stable is None:
        return 0, -math.inf

    # Double the step size as long as the gain grows.
    best = first_stable
    while best < _MAX_POWER and gain(best + 1) > gain(best):
        best += 1

    # If doubling did not help, halve the step size as long as the gain grows clearly.
    if best == first_stable:
        lowest = first_stable - _MAX_HALVINGS
        while best > lowest and gain(best - 1) > gain(best) + _MIN_ADVANTAGE * abs(gain(best)):
            best -= 1

    # If twice the best step size raises the loss or is out of range, halve the best step size for safety.
    is_near_instability = best == _MAX_POWER or gain(best + 1) < 0
    safe_exponent = best - 1 if is_near_instability else best
    return safe_exponent, gain(best)
