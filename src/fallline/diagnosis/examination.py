"""The measurements of `diagnose`, and its trials: some more steps with one change, made where a cause is suspected."""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Literal

import numpy as np
from jaxtyping import PyTree

from ..core.errors import InputError
from ..core.models import is_weight
from . import curvature, evidence, layers, measurements, trials
from .batches import MAX_INPUT_SCALE_RATIO, measure_input_scale_ratio, standardize_uneven_inputs
from .evidence import HIGHER_RATE_TRIAL, LARGER_BATCH_TRIAL, LOWER_RATE_TRIAL, MIN_RELEVANT_GAIN, UNCHANGED_TRIAL
from .measurements import Estimate
from .result import Diagnosis, Trial
from .rules import find_confirmed_causes, find_saddle_signs
from .step_rules import find_blocking_dead_layer, find_unstable_rate, has_heavy_decay
from .training import Run, Training

__all__ = ["Examination"]

_FALLBACK_RATE = 3e-3  # Adam's rate in place of one that is 0, relative to the size of the weights
_FAR_SMALLER_RATE_FACTORS = (1e-2, 1e-4, 1e-8, 1e-16, 1e-32)  # factors of a rate of which a tenth still diverges
_NUM_SAMPLED_WEIGHTS = 10**5  # which give their median size

# Numbers of batches, which weigh the error of a measurement against its cost.
_MAX_LABEL_SHUFFLE_BATCHES = 128
_MAX_CURVATURE_BATCHES = 16

_TrialField = Literal["trials", "revived"]  # of a `Diagnosis`: the trials from the present weights, and from new ones


class Examination:
    """`diagnosis` is the diagnosis so far, without findings. After the constructor each stage may raise `Stopped`.

    Trials make their steps on the batches `training_batches`, and are judged on those that are `held_out_batches`.
    """

    def __init__(self, training: Training, steps: int):
        """Start a diagnosis by measuring the loss and the gradient statistics on all batches.

        `steps` is the length of each later trial.
        """
        self.training = training
        self.trial_steps = steps
        self.training_batches, self.held_out_batches = trials.split_train_and_held_out(len(training.batches))

        gradients = measurements.compute_gradient_statistics(training)
        self._gradient_statistics: measurements.GradientStatistics | None = gradients
        self._data_dependent_mask = gradients.data_dependent_mask

        # These two arrays are filled later.
        self._packed_dead_mask = np.zeros(0, bool)  # marks the parameters of dead units, with one bit for each
        self._unchanged_trial_losses = np.zeros(0)  # the held-out losses after the trial without any change

        self.diagnosis = Diagnosis.unmeasured(
            loss=gradients.loss,
            uninformed=gradients.loss.value,  # a placeholder for the loss of an all-zero network
            signal=gradients.signal,
            noise=gradients.noise,
            batch_size=training.batch_size,
            steps=steps,
            frozen=training.model.frozen,
            restarted=training.is_schedule_restarted,
            accumulation=training.batches_per_step,
        )

    def _update_diagnosis(self, **fields: object) -> None:
        self.diagnosis = dataclasses.replace(self.diagnosis, **fields)

    def run(self, eigenvalues: int, layer_curvature: bool) -> None:
        """Make all measurements and trials, and record the results in `self.diagnosis`.

        A trial continues the training for `trial_steps` steps with one thing changed. `eigenvalues` is the number of
        the Hessian's largest eigenvalues to compute, and `layer_curvature` asks for the curvature of each layer too.
        """
        self._measure_layers()
        if self.training.optimizer is not None:
            self._examine_optimizer()

        # An `InputError` here means that the second derivatives are not finite.
        with contextlib.suppress(InputError):
            self._measure_curvature(eigenvalues)
            if layer_curvature:
                self._measure_layer_curvature()
        if self.diagnosis.trials:
            self._try_last_remedies()
        self._update_diagnosis(complete=True)

    def _examine_optimizer(self) -> None:
        """Measure the optimizer's weight decay and stability, and run trials with other hyperparameters."""
        training = self.training
        assert training.optimizer is not None

        # An optimizer that has made no step has no running averages yet, so fill them first.
        if training.is_fresh:
            trials.warm_up_optimizer(training, self.training_batches[: training.budget.trial_steps // 2])

        # The response models the optimizer's step as a linear function of the gradients. The response is as large as
        # the model, so it is popped from a list, which leaves no reference here and lets the callee free it.
        response_holder = [training.optimizer.compute_response()]
        is_linear = bool(response_holder[0].is_linear)
        penalty = trials.estimate_decay_penalty(training, response_holder.pop()) if is_linear else None
        self._update_diagnosis(penalty=penalty)

        if self.trial_steps:
            self._unchanged_trial_losses = self._try_lower_rate_or_larger_batch(training.run, field="trials")
            self._evaluate_and_add_trial(HIGHER_RATE_TRIAL, self._run_trial(training.run, rate_factor=10.0))
            self._try_suspected_remedies()
            self._try_remedies_for_stall()
        if is_linear:
            with contextlib.suppress(InputError):  # the second derivatives are not finite
                self._measure_stability_ratio()

    def _measure_layers(self) -> None:
        """Measure whether the model uses its inputs, and which units of each layer are dead, copied or blocked.

        The results are recorded in the diagnosis, in `_data_dependent_mask` and in `_packed_dead_mask`.
        """
        training = self.training
        gradients = self._gradient_statistics
        self._gradient_statistics = None  # no later step needs them, so their memory is freed on return
        assert gradients is not None

        # Measure the loss of an all-zero network, and how much shuffled labels raise the current loss.
        self._update_diagnosis(uninformed=measurements.compute_uninformed_loss(training, self.held_out_batches))
        if measurements.is_loss_label_dependent(training):
            losses = gradients.batch_losses[:_MAX_LABEL_SHUFFLE_BATCHES]
            dependence = measurements.estimate_input_dependence(training, training.x, range(len(losses)), losses)
            self._update_diagnosis(dependence=dependence)

        # A parameter is dead if its gradient does not depend on the data now, but would with other weights.
        self._data_dependent_mask = layers.mark_data_dependent_parameters(training, gradients)
        revivable_mask = layers.mark_revivable_parameters(training, self._data_dependent_mask)
        if not revivable_mask.any():
            expected = (
                "a loss of the model on the batch that can be differentiated (no accuracy), and different batches"
            )
            raise InputError("loss", got="one whose gradient is the same for all batches", expected=expected)
        self._packed_dead_mask = np.packbits(revivable_mask & ~self._data_dependent_mask)

        # Record the reports before the test for blocked layers, since the user may interrupt that test.
        reports = layers.build_layer_reports(
            training, gradients.mean_gradient, revivable_mask, self._data_dependent_mask
        )
        self._update_diagnosis(layers=tuple(reports))
        flagged_reports = layers.flag_blocked_layers(training, self.diagnosis.layers, revivable_mask)
        self._update_diagnosis(layers=tuple(flagged_reports))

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
        found = self.diagnosis
        # Shuffled labels cost further passes, and are needed only while it is open whether the model uses its inputs.
        is_open = found.dependence is not None and not evidence.has_learned(found, found.loss, found.dependence)
        return trials.evaluate_trial(
            self.training, x, steps, self.held_out_batches, baseline_losses, is_open and steps > 0
        )

    def _add_trial(self, name: str, trial: Trial, field: _TrialField = "trials") -> None:
        self._update_diagnosis(**{field: {**getattr(self.diagnosis, field), name: trial}})

    def _evaluate_and_add_trial(self, name: str, x: PyTree) -> None:
        """Record the trial that ended at x, with its gain over the unchanged one."""
        trial, _ = self._evaluate_trial(x, self._unchanged_trial_losses, self.trial_steps)
        self._add_trial(name, trial)

    def _try_lower_rate_or_larger_batch(
        self, start: Run, field: _TrialField, *, tries_larger_batch: bool = True
    ) -> np.ndarray:
        """Run a baseline trial from `start`, and compare it with a lower learning rate and with a larger batch.

        The trials are stored in the diagnosis under `field`, which is "trials" for the current weights and "revived"
        for new weights. The larger batch is tried only if `tries_larger_batch` is true and the lower rate has helped.

        Return the held-out losses after the baseline trial.
        """
        baseline_losses = self._run_baseline_trial(start, field)

        def try_change(name: str, *, rate_factor: float = 1, batch_factor: int = 1) -> Trial:
            """Run and store a trial with a multiple of the learning rate and of the batch size."""
            x = self._run_trial(start, rate_factor=rate_factor, batch_factor=batch_factor)
            trial, _ = self._evaluate_trial(x, baseline_losses, self.trial_steps)
            self._add_trial(name, trial, field)
            return trial

        # If even a tenth of the rate diverges, look for any rate that keeps the loss finite.
        lower_rate_trial = try_change(LOWER_RATE_TRIAL, rate_factor=0.1)
        if not np.isfinite(lower_rate_trial.loss.value):
            for rate_factor in _FAR_SMALLER_RATE_FACTORS:
                lowest_rate_trial = try_change(evidence.LOWEST_RATE_TRIAL, rate_factor=rate_factor)
                if np.isfinite(lowest_rate_trial.loss.value):
                    break

        if tries_larger_batch and evidence.is_significant_change(
            self.diagnosis, lower_rate_trial.gain, MIN_RELEVANT_GAIN / 2, num_standard_errors=1
        ):
            try_change(LARGER_BATCH_TRIAL, batch_factor=8)
        return baseline_losses

    def _run_baseline_trial(self, start: Run, field: _TrialField) -> np.ndarray:
        """Train from `start` with the user's own settings, and return the held-out losses at the end.

        The diagnosis gets two entries under `field`: this trial, and "now" for the loss at `start`. For the field
        "trials", which starts from the current weights, the diagnosis also records how far each layer has moved.
        """
        x = self._run_trial(start)
        unchanged_trial, baseline_losses = self._evaluate_trial(x, baseline_losses=None, steps=self.trial_steps)
        if field == "trials":
            reports = layers.add_movement_to_reports(self.training, self.diagnosis.layers, x, self._data_dependent_mask)
            self._update_diagnosis(layers=tuple(reports))
        del x  # it is as large as the model

        without_steps, _ = self._evaluate_trial(start.x, baseline_losses, steps=0)
        self._update_diagnosis(**{field: {"now": without_steps, UNCHANGED_TRIAL: unchanged_trial}})
        return baseline_losses

    def _try_suspected_remedies(self) -> None:
        """Try the remedies for idle layers, heavy decay, odd sizes of weights and uneven inputs, where these appear."""
        training = self.training
        if any(layer.idle for layer in self.diagnosis.layers):
            self._try_updating_idle_layers()
        if has_heavy_decay(self.diagnosis):
            self._evaluate_and_add_trial(evidence.NO_DECAY_TRIAL, self._run_trial(training.run, use_weight_decay=False))
        if evidence.find_unusually_sized_weights(self.diagnosis.layers):
            self._evaluate_and_add_trial(
                evidence.RESCALED_WEIGHTS_TRIAL,
                self._run_trial(training.begun(layers.rescale_unusual_weights(training))),
            )
        size_ratio, _ = measure_input_scale_ratio(training.batches)
        if size_ratio >= MAX_INPUT_SCALE_RATIO:
            self._try_standardizing()

    def _try_remedies_for_stall(self) -> None:
        """Run trials of stronger remedies if the training stalls for no confirmed cause, or if units are dead.

        The remedies are a hundred times the learning rate, new weights, and training on a single batch.
        """
        training = self.training
        lacks_cause = not find_confirmed_causes(self.diagnosis, training)

        # On a plateau, the earlier trial with ten times the rate may have been too weak.
        if lacks_cause and not evidence.is_learning(self.diagnosis):
            self._evaluate_and_add_trial(evidence.HIGHEST_RATE_TRIAL, self._run_trial(training.run, rate_factor=100.0))
            lacks_cause = not find_confirmed_causes(self.diagnosis, training)

        is_stuck = lacks_cause and evidence.is_stuck(self.diagnosis)
        deadest_layer = evidence.find_deadest_layer(self.diagnosis.layers)
        has_many_dead_units = deadest_layer.dead >= evidence.KILLED_UNIT_FRACTION * max(deadest_layer.units, 1)
        suspects_dead_units = lacks_cause and not is_stuck and has_many_dead_units

        # Reinitialize only the dead units if they are the likely cause. Reinitialize everything if the model is stuck.
        if find_blocking_dead_layer(self.diagnosis) or suspects_dead_units:
            is_dead = np.unpackbits(self._packed_dead_mask)[: training.size].view(bool)
            self._try_new_weights(layers.reinitialize_parameters(training, is_dead))
        elif is_stuck:
            self._try_new_weights(layers.reinitialize_parameters(training))

        if is_stuck and not evidence.is_learning(self.diagnosis):
            self._try_memorizing_one_batch()

    def _try_memorizing_one_batch(self) -> None:
        """Record a trial that trains on the first batch alone, and is evaluated on that same batch."""
        training = self.training
        batches = [0]
        x = trials.run_trial(training, training.run, self.trial_steps, batches)
        current_losses = measurements.compute_batch_losses(training, training.x, batches)
        trial, _ = trials.evaluate_trial(
            training, x, self.trial_steps, batches, current_losses, measure_dependence=True
        )
        self._add_trial(evidence.SINGLE_BATCH_TRIAL, trial)

    def _try_new_weights(self, x: PyTree) -> None:
        """Train from the new weights x. If they do not learn either, try without decay, which may shrink them first."""
        start = self.training.begun(x)
        usual_losses = self._try_lower_rate_or_larger_batch(start, "revived")
        if (self.diagnosis.penalty or 0) > 0 and not evidence.has_learned_in_trial(
            self.diagnosis, self.diagnosis.revived[UNCHANGED_TRIAL]
        ):
            trial, _ = self._evaluate_trial(
                self._run_trial(start, use_weight_decay=False), usual_losses, self.trial_steps
            )
            self._add_trial(evidence.NO_DECAY_TRIAL, trial, "revived")

    def _try_last_remedies(self) -> None:
        """Run the last trials if no cause is confirmed yet, and record them in the diagnosis."""
        training = self.training
        diagnosis = self.diagnosis
        if find_confirmed_causes(diagnosis, training):
            return

        # Noise on the weights may move the model off a saddle point.
        if find_saddle_signs(diagnosis, training):
            perturbed_run = training.run._replace(x=layers.perturb_weights(training, diagnosis.layers))
            self._evaluate_and_add_trial(evidence.PERTURBED_WEIGHTS_TRIAL, self._run_trial(perturbed_run))
            del perturbed_run

        # Large steps may have done lasting damage. Then a lower rate helps only together with new weights.
        have_weights_grown = any((layer.size or 0) > evidence.MAX_USUAL_WEIGHT_SIZE for layer in diagnosis.layers)
        may_be_damaged = (
            have_weights_grown
            or evidence.has_trial_helped(diagnosis, LOWER_RATE_TRIAL)
            or find_unstable_rate(diagnosis)
        )
        has_tried_new_weights = bool(diagnosis.revived)
        if may_be_damaged and not has_tried_new_weights:
            self._try_lower_rate_or_larger_batch(
                training.begun(layers.reinitialize_parameters(training)), field="revived", tries_larger_batch=False
            )

        # A trained model should beat a short training from scratch. A loss near 0 needs no such comparison.
        if abs(diagnosis.loss.value) > MIN_RELEVANT_GAIN * evidence.compute_loss_magnitude(diagnosis):
            self._try_training_from_scratch()

    def _try_training_from_scratch(self) -> None:
        """Train from new weights with the user's settings, and record the gain over the current model as `anew`."""
        training = self.training
        current_losses = measurements.compute_batch_losses(training, training.x, self.held_out_batches)
        x = self._run_trial(training.begun(layers.reinitialize_parameters(training)))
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
            is_idle[layer.place] = report.idle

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
        # `moved` is a layer's root mean square displacement in the unchanged trial.
        distances = [report.moved for report in self.diagnosis.layers if report.moved and not report.idle]
        if distances:
            # Adam moves each weight by about the rate in each step. The factor 3 allows for steps that partly cancel.
            return 3 * float(np.median(distances)) / self.trial_steps

        # No layer moves, so derive the rate from the median size of a sample of the weights.
        training = self.training
        odd_stride = (training.size // _NUM_SAMPLED_WEIGHTS) | 1
        sampled_weights = training.model.flat(training.x)[::odd_stride]
        return _FALLBACK_RATE * float(np.median(np.abs(sampled_weights)))

    def _try_standardizing(self) -> None:
        """Compare training on raw and on standardized inputs, and record the latter as a trial.

        Both runs start from the same new weights, since the present ones are fitted to the raw inputs.
        """
        training = self.training
        standardized_training = training.with_batches(standardize_uneven_inputs(training.batches))
        start = training.begun(layers.reinitialize_parameters(training))
        raw_losses = measurements.compute_batch_losses(training, self._run_trial(start), self.held_out_batches)
        x = trials.run_trial(standardized_training, start, self.trial_steps, self.training_batches)
        standardized_losses = measurements.compute_batch_losses(standardized_training, x, self.held_out_batches)

        # If the inputs are also the targets, standardizing changes the unit of the loss. Convert back by the ratio of
        # the losses of an uninformed (all-zero) model.
        if self.diagnosis.uninformed > 0:
            new_uninformed_loss = measurements.compute_uninformed_loss(standardized_training, self.held_out_batches)
            if new_uninformed_loss > 0:
                standardized_losses *= self.diagnosis.uninformed / new_uninformed_loss
        trial = Trial(
            self.trial_steps,
            measurements.estimate_mean(standardized_losses),
            measurements.estimate_loss_gain(standardized_losses, raw_losses),
        )
        self._add_trial(evidence.STANDARDIZED_INPUTS_TRIAL, trial)

    # ---- curvature ---------------------------------------------------------------------------------

    def _measure_stability_ratio(self) -> None:
        """Measure the ratio of the learning rate to the largest stable rate, and record it as `edge`.

        The sharpness is the largest eigenvalue of the Hessian, preconditioned by the optimizer's per-coordinate rates.
        The steps are stable as long as

            edge = sharpness · momentum_factor / 2 ≤ 1.
        """
        training = self.training
        assert training.optimizer is not None
        rates, momentum_factor, *_ = training.optimizer.compute_response()

        # Only parameters whose gradient depends on the data count. `own` converts to the model's array type.
        sqrt_rates = training.own(rates) ** 0.5 * training.own(self._data_dependent_mask)
        del rates

        batches = self.training_batches[: training.budget.num_curvature_batches]
        held_out_batches = self.held_out_batches[:_MAX_CURVATURE_BATCHES]
        sharpness = curvature.estimate_preconditioned_sharpness(training, sqrt_rates, batches, held_out_batches)
        edge = Estimate(
            value=sharpness.value * float(momentum_factor) / 2, error=sharpness.error * float(momentum_factor) / 2
        )
        self._update_diagnosis(preconditioned=sharpness, edge=edge)

    def _measure_curvature(self, eigenvalue_count: int) -> None:
        """Measure the Hessian at the current point, and record the results in the diagnosis."""
        training = self.training
        batches = self.training_batches[: training.budget.num_curvature_batches]
        held_out_batches = self.held_out_batches[:_MAX_CURVATURE_BATCHES]

        # Find both ends of the spectrum.
        spectrum, largest, smallest = curvature.measure_extreme_curvatures(
            training, batches, held_out_batches, eigenvalue_count
        )
        self._update_diagnosis(largest=largest, smallest=smallest, eigenvalues=tuple(map(float, spectrum.largest)))

        # Measure how far the loss falls along the direction of the lowest curvature.
        if spectrum.vectors is not None:
            _, lowest_direction = spectrum.vectors
            descent = curvature.estimate_curvature_decrease(training, lowest_direction, batches, self.held_out_batches)
            self._update_diagnosis(descent=descent)

        # Count the units on a kink, such as a ReLU at 0, since the Hessian does not describe them.
        self._update_diagnosis(kinks=curvature.count_units_on_kinks(training, batches))

        # Estimate the trace of the whole Hessian and of each layer's diagonal block.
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
