"""The measurements of `diagnose`, and its trials: some more steps with one change, made where a cause is suspected."""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Literal

import numpy as np
from jaxtyping import PyTree

from ..core.errors import InputError
from ..core.models import is_weight
from ..core.models.model import Vector
from . import curvature, evidence, layers, measurements, trials
from .batches import MAX_INPUT_SCALE_RATIO, measure_input_scale_ratio, sample_entries, standardize_uneven_inputs
from .evidence import HIGHER_RATE_TRIAL, LARGER_BATCH_TRIAL, LOWER_RATE_TRIAL, MIN_RELEVANT_GAIN, UNCHANGED_TRIAL
from .measurements import Estimate
from .result import Diagnosis, Trial
from .rules import find_confirmed_causes, find_saddle_signs
from .step_rules import find_blocking_dead_layer, find_unstable_rate, has_heavy_decay
from .training import Run, Training

__all__ = ["Examination"]

_FALLBACK_RATE = 3e-3  # Adam's rate in place of one that is 0, relative to the size of the weights
_FAR_SMALLER_RATE_FACTORS = (1e-2, 1e-4, 1e-8, 1e-16, 1e-32)  # factors of a rate of which a tenth still diverges

# Numbers of batches, which weigh the error of a measurement against its cost.
_MAX_LABEL_SHUFFLE_BATCHES = 128
_MAX_CURVATURE_BATCHES = 16

_TrialField = Literal["trials", "revived"]  # of a `Diagnosis`
_FROM_CURRENT_WEIGHTS: _TrialField = "trials"
_FROM_NEW_WEIGHTS: _TrialField = "revived"


def _may_steps_have_done_damage(diagnosis: Diagnosis) -> bool:
    """Return whether the weights have grown very large, a lower learning rate has helped, or the rate is unstable."""
    weight_scales = [layer.size for layer in diagnosis.layers if layer.size is not None]  # 1 for a usual initialization
    return (
        any(scale > evidence.MAX_USUAL_WEIGHT_SIZE for scale in weight_scales)
        or evidence.has_trial_helped(diagnosis, LOWER_RATE_TRIAL)
        or bool(find_unstable_rate(diagnosis))
    )


def _start_diagnosis(training: Training, statistics: measurements.GradientStatistics, trial_steps: int) -> Diagnosis:
    """Return a diagnosis with the training's settings and gradient statistics. All else is still unmeasured."""
    # The current loss stands in for that of a network of zeros, in case an interruption keeps that from being measured.
    return Diagnosis.unmeasured(
        loss=statistics.loss,
        uninformed=statistics.loss.value,
        signal=statistics.signal,
        noise=statistics.noise,
        batch_size=training.batch_size,
        steps=trial_steps,
        frozen=training.model.frozen,
        restarted=training.is_schedule_restarted,
        accumulation=training.batches_per_step,
    )


class Examination:
    """`diagnosis` is the diagnosis so far, without findings. Each stage of `run` may raise `DiagnosisInterrupted`.

    Trials make their steps on the `training_batches`, and are judged on the `held_out_batches`.
    """

    def __init__(self, training: Training, steps: int, *, are_labels_inputs: bool = False):
        """Start a diagnosis by measuring the loss and the gradient statistics on all batches.

        `steps` is the length of each later trial. `are_labels_inputs` says that the presumed labels are no targets.
        """
        self.training = training
        self.trial_steps = steps
        self._are_labels_inputs = are_labels_inputs
        self.training_batches, self.held_out_batches = trials.split_train_and_held_out(len(training.batches))

        statistics = measurements.compute_gradient_statistics(training)
        self._gradient_statistics: measurements.GradientStatistics | None = statistics
        self._data_dependent_mask = statistics.data_dependent_mask
        self.diagnosis = _start_diagnosis(training, statistics, steps)

        self._dead_parameter_bits = np.zeros(0, bool)  # the mask of the dead units' parameters, from `np.packbits`
        self._unchanged_trial_losses = np.zeros(0)  # the held-out losses after the trial with the user's own settings

    def _update_diagnosis(self, **fields: object) -> None:
        self.diagnosis = dataclasses.replace(self.diagnosis, **fields)

    def run(self, eigenvalues: int, layer_curvature: bool) -> None:
        """Record all measurements and trials in `self.diagnosis`. The options are those of `diagnose`."""
        self._measure_layers()

        if self.training.optimizer is not None:
            self._examine_optimizer()

        # An `InputError` here means that the second derivatives are not finite.
        with contextlib.suppress(InputError):
            self._measure_curvature(eigenvalues)
            if layer_curvature:
                self._measure_layer_curvature()

        # If those trials were made, add the final ones. One of them, noise on the weights, needs the curvature.
        if self.diagnosis.trials:
            self._try_last_remedies()
        self._update_diagnosis(complete=True)

    def _examine_optimizer(self) -> None:
        """Measure the optimizer's weight decay and stability, and run trials with other hyperparameters."""
        training = self.training

        # An optimizer that has made no step has no running averages yet. Fill them from half as many batches as a trial
        # of the default length would use.
        if training.optimizer is not None and training.optimizer.is_fresh():
            trials.warm_up_optimizer(training, self.training_batches[: training.budget.trial_steps // 2])

        is_step_linear = self._measure_weight_decay()
        if self.trial_steps:
            self._run_hyperparameter_trials()
        if is_step_linear:
            with contextlib.suppress(InputError):  # the second derivatives are not finite
                self._measure_stability_ratio()

    def _measure_weight_decay(self) -> bool:
        """Record the L2 penalty that the optimizer's weight decay amounts to, and return whether that was possible.

        It is possible only if the optimizer's step is a linear function of the gradients, as for SGD and Adam.
        """
        assert self.training.optimizer is not None

        # The description of the step is as large as the model. `pop` hands over the only reference to it, so that the
        # callee can free it early.
        holder = [self.training.optimizer.compute_response()]
        is_step_linear = bool(holder[0].is_linear)
        penalty = trials.estimate_decay_penalty(self.training, holder.pop()) if is_step_linear else None
        self._update_diagnosis(penalty=penalty)
        return is_step_linear

    def _run_hyperparameter_trials(self) -> None:
        """Continue the training with the user's own settings as a baseline, and then with each change that may help."""
        self._unchanged_trial_losses = self._run_baseline_and_less_noisy_trials(
            self.training.current_run, _FROM_CURRENT_WEIGHTS
        )
        self._evaluate_and_add_trial(HIGHER_RATE_TRIAL, self._run_trial(self.training.current_run, rate_factor=10.0))
        self._try_suspected_remedies()
        self._try_remedies_for_stall()

    def _measure_layers(self) -> None:
        """Measure whether the model uses its inputs, and which units of each layer can learn.

        The results are recorded in the diagnosis, in `_data_dependent_mask` and in `_dead_parameter_bits`.
        """
        training = self.training
        statistics = self._gradient_statistics
        self._gradient_statistics = None  # no later step needs them, so their memory is freed on return
        assert statistics is not None

        self._measure_reference_losses(statistics.batch_losses)

        # A parameter is revivable if its gradient depends on the data for some weights. It is dead if it is revivable,
        # but its gradient does not depend on the data now.
        self._data_dependent_mask = layers.mark_data_dependent_parameters(training, statistics)
        revivable_mask = layers.mark_revivable_parameters(training, self._data_dependent_mask)
        if not revivable_mask.any():
            # No gradient ever depends on the data. Either the loss is not differentiable, like an accuracy, or all
            # batches are equal.
            expected = (
                "a loss of the model on the batch that can be differentiated (no accuracy), and different batches"
            )
            raise InputError("loss", got="one whose gradient is the same for all batches", expected=expected)
        self._dead_parameter_bits = np.packbits(revivable_mask & ~self._data_dependent_mask)

        reports = layers.build_layer_reports(
            training, statistics.mean_gradient, revivable_mask, self._data_dependent_mask
        )
        self._update_diagnosis(layers=tuple(reports))

        # This test is slow and may be interrupted, so the reports were recorded before it.
        flagged_reports = layers.flag_blocked_layers(training, reports, revivable_mask)
        self._update_diagnosis(layers=tuple(flagged_reports))

    def _measure_reference_losses(self, batch_losses: np.ndarray) -> None:
        """Record the loss of an all-zero network, and how much shuffled labels raise the current `batch_losses`."""
        training = self.training
        zero_network_loss = measurements.compute_uninformed_loss(training, self.held_out_batches)
        self._update_diagnosis(uninformed=zero_network_loss)
        if not measurements.is_loss_label_dependent(training):
            return

        true_label_losses = batch_losses[:_MAX_LABEL_SHUFFLE_BATCHES]
        batch_indices = range(len(true_label_losses))
        rise = measurements.estimate_input_dependence(training, training.x, batch_indices, true_label_losses)
        if not self._has_learned_without_labels(self.diagnosis.loss, rise):
            self._update_diagnosis(dependence=rise)

    def _has_learned_without_labels(self, loss: Estimate, rise_from_shuffling: Estimate | None) -> bool:
        """Return whether only the shuffling of mere inputs denies that a model with this loss has learned."""
        beats_zero_network = evidence.has_learned(self.diagnosis, loss, input_dependence=None)
        passes_shuffling = evidence.has_learned(self.diagnosis, loss, rise_from_shuffling)
        return self._are_labels_inputs and beats_zero_network and not passes_shuffling

    # ---- trials ------------------------------------------------------------------------------------

    def _run_trial(
        self, start: Run, *, rate_factor: float = 1, batch_factor: int = 1, use_weight_decay: bool = True
    ) -> PyTree:
        """Return the end point of a trial with `rate_factor` times the rate and `batch_factor` times the batch."""
        return trials.run_trial(
            self.training, start, self.trial_steps, self.training_batches, rate_factor, batch_factor, use_weight_decay
        )

    def _evaluate_trial(self, x: PyTree, baseline_losses: np.ndarray | None, steps: int) -> tuple[Trial, np.ndarray]:
        """Return the trial that ended at x after so many steps, and its losses. Its gain is over `baseline_losses`."""
        # Shuffled labels cost further passes, and are needed only while it is open whether the model uses its inputs.
        rise = self.diagnosis.dependence
        is_open = rise is not None and not evidence.has_learned(self.diagnosis, self.diagnosis.loss, rise)
        trial, losses = trials.evaluate_trial(
            self.training, x, steps, self.held_out_batches, baseline_losses, is_open and steps > 0
        )
        if self._has_learned_without_labels(trial.loss, trial.dependence):
            trial = Trial(steps, trial.loss, trial.gain)
        return trial, losses

    def _add_trial(self, name: str, trial: Trial, field: _TrialField = _FROM_CURRENT_WEIGHTS) -> None:
        self._update_diagnosis(**{field: {**getattr(self.diagnosis, field), name: trial}})

    def _evaluate_and_add_trial(self, name: str, x: PyTree) -> None:
        """Record the trial that ended at x, with its gain over the unchanged one."""
        trial, _ = self._evaluate_trial(x, self._unchanged_trial_losses, self.trial_steps)
        self._add_trial(name, trial)

    def _run_baseline_and_less_noisy_trials(
        self, start: Run, field: _TrialField, *, tries_larger_batch: bool = True
    ) -> np.ndarray:
        """Run a baseline trial training, and compare it with a lower learning rate and with a larger batch.

        **Arguments:**
        - `start`: the weights and the optimizer state at which each trial starts.
        - `field`: the name of the diagnosis's field that stores the trials.
        - `tries_larger_batch`: whether to try a larger batch, provided that the lower rate has helped.

        Return the held-out losses after the baseline trial.
        """
        baseline_losses = self._run_baseline_trial(start, field)

        def try_change(name: str, *, rate_factor: float = 1, batch_factor: int = 1) -> Trial:
            """Run and store a trial with a multiple of the learning rate and of the batch size."""
            final_weights = self._run_trial(start, rate_factor=rate_factor, batch_factor=batch_factor)
            trial, _ = self._evaluate_trial(final_weights, baseline_losses, self.trial_steps)
            self._add_trial(name, trial, field)
            return trial

        # If even a tenth of the rate diverges, look for any rate that keeps the loss finite.
        lower_rate_trial = try_change(LOWER_RATE_TRIAL, rate_factor=0.1)
        if not np.isfinite(lower_rate_trial.loss.value):
            for rate_factor in _FAR_SMALLER_RATE_FACTORS:
                lowest_rate_trial = try_change(evidence.LOWEST_RATE_TRIAL, rate_factor=rate_factor)
                if np.isfinite(lowest_rate_trial.loss.value):
                    break

        if tries_larger_batch and self._has_helped_slightly(lower_rate_trial):
            try_change(LARGER_BATCH_TRIAL, batch_factor=8)
        return baseline_losses

    def _has_helped_slightly(self, trial: Trial) -> bool:
        """Return whether a trial has lowered the loss by half the usual thresholds, which justifies another trial."""
        return evidence.is_significant_change(self.diagnosis, trial.gain, MIN_RELEVANT_GAIN / 2, num_standard_errors=1)

    def _run_baseline_trial(self, start: Run, field: _TrialField) -> np.ndarray:
        """Train from `start` with the user's own settings, and return the held-out losses at the end.

        The diagnosis gets two entries under `field`: this trial, and "now" for the loss at `start`. From the current
        weights, the diagnosis also records how far each layer has moved.
        """
        x = self._run_trial(start)
        unchanged_trial, baseline_losses = self._evaluate_trial(x, baseline_losses=None, steps=self.trial_steps)
        if field == _FROM_CURRENT_WEIGHTS:
            reports = layers.add_movement_to_reports(self.training, self.diagnosis.layers, x, self._data_dependent_mask)
            self._update_diagnosis(layers=tuple(reports))
        del x  # it is as large as the model

        without_steps, _ = self._evaluate_trial(start.x, baseline_losses, steps=0)
        self._update_diagnosis(**{field: {"now": without_steps, UNCHANGED_TRIAL: unchanged_trial}})
        return baseline_losses

    def _try_suspected_remedies(self) -> None:
        """Make a trial run for each of four symptoms that the measurements show."""
        training = self.training

        # Some layers get a gradient, but the optimizer does not update them.
        if any(layer.idle for layer in self.diagnosis.layers):
            self._try_updating_idle_layers()

        if has_heavy_decay(self.diagnosis):
            self._evaluate_and_add_trial(
                evidence.NO_DECAY_TRIAL, self._run_trial(training.current_run, use_weight_decay=False)
            )

        if evidence.find_unusually_sized_weights(self.diagnosis.layers):
            self._evaluate_and_add_trial(
                evidence.RESCALED_WEIGHTS_TRIAL,
                self._run_trial(training.start_run(layers.rescale_unusual_weights(training))),
            )

        input_scale_ratio, _ = measure_input_scale_ratio(training.batches)
        if input_scale_ratio >= MAX_INPUT_SCALE_RATIO:
            self._try_standardizing()

    def _try_remedies_for_stall(self) -> None:
        """Make further trial runs for a model that does not learn, or that has many dead units."""
        if not self._has_confirmed_cause() and not evidence.is_learning(self.diagnosis):
            self._evaluate_and_add_trial(
                evidence.HIGHEST_RATE_TRIAL, self._run_trial(self.training.current_run, rate_factor=100.0)
            )

        # The trial above may have just confirmed a cause, so the test is repeated.
        if self._has_confirmed_cause():
            # Dead units are still worth a trial if they cut off the rest of the network.
            if find_blocking_dead_layer(self.diagnosis):
                self._try_reinitializing_dead_units()
        elif evidence.is_stuck(self.diagnosis):
            self._try_remedies_for_stuck_model()
        elif find_blocking_dead_layer(self.diagnosis) or self._has_many_dead_units():
            self._try_reinitializing_dead_units()

    def _try_remedies_for_stuck_model(self) -> None:
        """Try new weights for a model whose loss rests at a high level. If it learns nothing, try one batch alone."""
        if find_blocking_dead_layer(self.diagnosis):
            self._try_reinitializing_dead_units()
        else:
            self._try_new_weights(layers.reinitialize_parameters(self.training))
        if not evidence.is_learning(self.diagnosis):
            self._try_memorizing_one_batch()

    def _has_confirmed_cause(self) -> bool:
        """Return whether the trials so far have confirmed some cause of the training's trouble."""
        return bool(find_confirmed_causes(self.diagnosis, self.training))

    def _has_many_dead_units(self) -> bool:
        """Return whether some layer has a large fraction of dead units, whose gradient does not depend on the data."""
        layer = evidence.find_deadest_layer(self.diagnosis.layers)
        return layer.dead >= evidence.KILLED_UNIT_FRACTION * max(layer.units, 1)

    def _try_reinitializing_dead_units(self) -> None:
        """Run trials in which the dead units get new weights, while all other weights stay as they are."""
        is_dead = np.unpackbits(self._dead_parameter_bits, count=self.training.size).view(bool)
        self._try_new_weights(layers.reinitialize_parameters(self.training, is_dead))

    def _try_memorizing_one_batch(self) -> None:
        """Record a trial that trains on the first batch alone, and is evaluated on that same batch."""
        training = self.training
        batches = [0]
        x = trials.run_trial(training, training.current_run, self.trial_steps, batches)
        current_losses = measurements.compute_batch_losses(training, training.x, batches)
        trial, _ = trials.evaluate_trial(
            training, x, self.trial_steps, batches, current_losses, measure_dependence=True
        )
        self._add_trial(evidence.SINGLE_BATCH_TRIAL, trial)

    def _try_new_weights(self, x: PyTree) -> None:
        """Train from the new weights x. If they do not learn either, try without decay, which may shrink them first."""
        start = self.training.start_run(x)
        usual_losses = self._run_baseline_and_less_noisy_trials(start, _FROM_NEW_WEIGHTS)
        has_decay = (self.diagnosis.penalty or 0) > 0
        if has_decay and not evidence.has_learned_in_trial(self.diagnosis, self.diagnosis.revived[UNCHANGED_TRIAL]):
            x_without_decay = self._run_trial(start, use_weight_decay=False)
            trial, _ = self._evaluate_trial(x_without_decay, usual_losses, self.trial_steps)
            self._add_trial(evidence.NO_DECAY_TRIAL, trial, _FROM_NEW_WEIGHTS)

    def _try_last_remedies(self) -> None:
        """If no cause is confirmed yet, run up to three more experiments, each only where its symptom appears."""
        diagnosis = self.diagnosis
        if self._has_confirmed_cause():
            return

        # 1. Near a saddle point, add noise to the weights.
        if find_saddle_signs(diagnosis, self.training):
            self._try_perturbing_weights()

        # 2. Large steps may have damaged the weights for good. So compare the usual rate with a lower rate, both from
        # newly initialized weights, unless that has been done already.
        if _may_steps_have_done_damage(diagnosis) and not diagnosis.revived:
            self._run_baseline_and_less_noisy_trials(
                self._make_fresh_start(), _FROM_NEW_WEIGHTS, tries_larger_batch=False
            )

        # 3. Check that the model beats a short training from scratch. A loss near 0 needs no such comparison.
        if abs(diagnosis.loss.value) > MIN_RELEVANT_GAIN * evidence.compute_loss_magnitude(diagnosis):
            self._try_training_from_scratch()

    def _try_perturbing_weights(self) -> None:
        """Run a trial that starts with noise on the weights, which may move the model off a saddle point."""
        noisy_weights = layers.perturb_weights(self.training, self.diagnosis.layers)
        noisy_start = self.training.current_run._replace(x=noisy_weights)
        self._evaluate_and_add_trial(evidence.PERTURBED_WEIGHTS_TRIAL, self._run_trial(noisy_start))

    def _make_fresh_start(self) -> Run:
        """Return the start of a training run from scratch: newly initialized weights, and a new optimizer state."""
        return self.training.start_run(layers.reinitialize_parameters(self.training))

    def _try_training_from_scratch(self) -> None:
        """Train from new weights with the user's settings, and record the gain over the current model as `anew`."""
        training = self.training
        current_losses = measurements.compute_batch_losses(training, training.x, self.held_out_batches)
        x = self._run_trial(self._make_fresh_start())
        trial, _ = trials.evaluate_trial(
            training, x, self.trial_steps, self.held_out_batches, current_losses, measure_dependence=False
        )
        self._update_diagnosis(anew=trial)

    def _try_updating_idle_layers(self) -> None:
        """Run a trial in which Adam trains the idle layers, which have a gradient but get no update.

        If the first learning rate does not help, the trial is repeated with a tenth of that rate.
        """
        training = self.training
        is_idle = np.zeros(training.size, bool)
        for layer, report in zip(training.layers, self.diagnosis.layers, strict=True):
            is_idle[layer.flat_slice] = report.idle

        first_rate = self._choose_rate_for_idle_layers()
        for rate in (first_rate, first_rate / 10):
            self._evaluate_and_add_trial(
                evidence.UPDATE_ALL_WEIGHTS_TRIAL,
                trials.run_trial_updating_idle(training, self.trial_steps, self.training_batches, is_idle, rate),
            )
            if evidence.has_trial_helped(self.diagnosis, evidence.UPDATE_ALL_WEIGHTS_TRIAL):
                break

    def _choose_rate_for_idle_layers(self) -> float:
        """Return a learning rate at which Adam moves the idle layers about as fast as the other layers move."""
        distances = [report.moved for report in self.diagnosis.layers if report.moved and not report.idle]
        if distances:
            # Adam moves each weight by about the rate in each step. The factor 3 allows for steps that partly cancel.
            return 3 * float(np.median(distances)) / self.trial_steps

        # No layer moves, so derive the rate from the median size of a sample of the weights.
        sampled_weights = sample_entries(self.training.model.flat(self.training.x))
        return _FALLBACK_RATE * float(np.median(np.abs(sampled_weights)))

    def _try_standardizing(self) -> None:
        """Compare training on raw and on standardized inputs, and record the latter as a trial.

        Both runs start from the same new weights, since the present ones are fitted to the raw inputs.
        """
        standardized_training = self.training.with_batches(standardize_uneven_inputs(self.training.batches))
        start = self._make_fresh_start()

        def train_and_evaluate(training: Training) -> np.ndarray:
            final_weights = trials.run_trial(training, start, self.trial_steps, self.training_batches)
            return measurements.compute_batch_losses(training, final_weights, self.held_out_batches)

        raw_losses = train_and_evaluate(self.training)
        standardized_losses = train_and_evaluate(standardized_training)
        standardized_losses *= self._estimate_loss_unit_ratio(standardized_training)

        trial = Trial(
            self.trial_steps,
            loss=measurements.estimate_mean(standardized_losses),
            gain=measurements.estimate_loss_gain(standardized_losses, raw_losses),
        )
        self._add_trial(evidence.STANDARDIZED_INPUTS_TRIAL, trial)

    def _estimate_loss_unit_ratio(self, standardized_training: Training) -> float:
        """Return the factor that converts losses on standardized inputs to the unit of the original loss.

        The units differ if the inputs are also the targets, as in an autoencoder. The factor is the ratio of the two
        losses of an all-zero network. That ratio needs positive losses, and otherwise the factor is 1.
        """
        raw_zero_network_loss = self.diagnosis.uninformed
        if raw_zero_network_loss > 0:
            new_zero_network_loss = measurements.compute_uninformed_loss(standardized_training, self.held_out_batches)
            if new_zero_network_loss > 0:
                return raw_zero_network_loss / new_zero_network_loss
        return 1.0

    # ---- curvature ---------------------------------------------------------------------------------

    def _measure_stability_ratio(self) -> None:
        """Measure the ratio of the learning rate to the largest stable rate, and record it in the diagnosis.

        The sharpness is the largest eigenvalue of the Hessian, preconditioned by the optimizer's per-coordinate rates.
        The steps are stable as long as

            stability_ratio = sharpness · momentum_factor / 2 ≤ 1.
        """
        training = self.training
        sqrt_rates, momentum_factor = self._compute_sqrt_rates_and_momentum_factor()
        batches = self.training_batches[: training.budget.num_curvature_batches]
        held_out_batches = self.held_out_batches[:_MAX_CURVATURE_BATCHES]
        sharpness = curvature.estimate_preconditioned_sharpness(training, sqrt_rates, batches, held_out_batches)

        stability_ratio = Estimate(
            value=sharpness.value * momentum_factor / 2, error=sharpness.error * momentum_factor / 2
        )
        self._update_diagnosis(preconditioned=sharpness, edge=stability_ratio)

    def _compute_sqrt_rates_and_momentum_factor(self) -> tuple[Vector, float]:
        """Return the square roots of the optimizer's per-coordinate learning rates, and its momentum factor.

        The rate is set to 0 wherever the gradient does not depend on the data.
        """
        assert self.training.optimizer is not None
        response = self.training.optimizer.compute_response()
        sqrt_rates = self.training.to_device(response.rates) ** 0.5
        return sqrt_rates * self.training.to_device(self._data_dependent_mask), float(response.momentum_factor)

    def _measure_curvature(self, eigenvalue_count: int) -> None:
        """Measure the Hessian at the current point, and record the results in the diagnosis."""
        training = self.training
        batches = self.training_batches[: training.budget.num_curvature_batches]
        held_out_batches = self.held_out_batches[:_MAX_CURVATURE_BATCHES]

        spectrum, largest, smallest = curvature.measure_extreme_curvatures(
            training, batches, held_out_batches, eigenvalue_count
        )
        self._update_diagnosis(largest=largest, smallest=smallest, eigenvalues=tuple(map(float, spectrum.largest)))

        if spectrum.vectors is not None:
            _, lowest_direction = spectrum.vectors
            descent = curvature.estimate_curvature_decrease(training, lowest_direction, batches, self.held_out_batches)
            self._update_diagnosis(descent=descent)

        self._update_diagnosis(kinks=curvature.count_units_on_kinks(training, batches))

        trace, layer_traces = curvature.estimate_hessian_traces(training, batches[:1], training.budget.num_trace_probes)
        reports = tuple(
            dataclasses.replace(report, trace=layer_trace)
            for report, layer_trace in zip(self.diagnosis.layers, layer_traces, strict=True)
        )
        self._update_diagnosis(trace=trace, layers=reports)

    def _measure_layer_curvature(self) -> None:
        """Measure the largest and the smallest curvature of each array of weights, on few batches to save time."""
        training = self.training
        batches = self.training_batches[: training.budget.num_curvature_batches][:2]
        reports = list(self.diagnosis.layers)
        for i, layer in enumerate(training.layers):
            if is_weight(layer.name, layer.shape):
                largest, smallest = curvature.estimate_layer_curvature_range(
                    training, layer, batches, self.held_out_batches[:4]
                )
                reports[i] = dataclasses.replace(reports[i], largest=largest, smallest=smallest)
                self._update_diagnosis(layers=tuple(reports))  # at once, since the next layer may be interrupted
