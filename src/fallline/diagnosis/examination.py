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
        """Measure the loss and the gradient statistics on all batches, and start the diagnosis `diagnosis` with them.

        `steps` is the length of each trial.
        """
        self.training = training
        self.trial_steps = steps
        self.training_batches, self.held_out_batches = trials.split_train_and_held_out(len(training.batches))

        gradients = measurements.compute_gradient_statistics(training)
        self._gradient_statistics: measurements.GradientStatistics | None = gradients
        self._data_dependent_mask = (
            gradients.data_dependent_mask
        )  # marks the coordinates whose gradient depends on the batch
        self._packed_dead_mask = np.zeros(0, bool)  # packed mask of those that could depend on it but do not
        self._unchanged_trial_losses = np.zeros(0)  # the held-out losses after the trial without any change

        # `uninformed`, the loss of a model that knows nothing, is a placeholder until `_measure_layers` measures it.
        self.diagnosis = Diagnosis.unmeasured(
            loss=gradients.loss,
            uninformed=gradients.loss.value,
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
        """Make all measurements and trials, and record them in the diagnosis `diagnosis`.

        A trial continues the training for `trial_steps` steps with one thing changed. `eigenvalues` is the number of
        the Hessian's largest eigenvalues to compute, and `layer_curvature` asks for the curvature of each layer too.
        """
        training = self.training
        self._measure_layers()

        if training.optimizer is not None:
            # An optimizer that has made no step has no averages yet, so fill them first.
            if training.is_fresh:
                trials.warm_up_optimizer(training, self.training_batches[: training.budget.trial_steps // 2])

            # The response describes the step as a linear function of the gradients, where it is one. It is as large as
            # the model; popping it from a list leaves no reference here, so that it can be freed.
            response_holder = [training.optimizer.compute_response()]
            is_linear = bool(response_holder[0].is_linear)
            self._update_diagnosis(
                penalty=trials.estimate_decay_penalty(training, response_holder.pop()) if is_linear else None
            )

            if self.trial_steps:
                self._unchanged_trial_losses = self._try_lower_rate_or_larger_batch(training.run, "trials")
                self._evaluate_and_add_trial(HIGHER_RATE_TRIAL, self._run_trial(training.run, rate_factor=10.0))
                self._try_suspected_remedies()
                self._try_remedies_for_stall()
            if is_linear:
                # Compare the learning rate with the edge of stability. `InputError` means second derivatives that are
                # not finite.
                with contextlib.suppress(InputError):
                    self._measure_stability_ratio()

        with contextlib.suppress(InputError):
            self._measure_curvature(eigenvalues)
            if layer_curvature:
                self._measure_layer_curvature()
        if self.diagnosis.trials:
            self._try_last_remedies()
        self._update_diagnosis(complete=True)

    def _measure_layers(self) -> None:
        """Measure whether the model uses its inputs, and which units of each layer are dead, copies, or cut off.

        The results go into the diagnosis. This consumes `_gradient_statistics`, and sets the masks
        `_data_dependent_mask` and `_packed_dead_mask`.
        """
        training = self.training
        gradients = self._gradient_statistics
        self._gradient_statistics = None  # so that their memory is freed
        assert gradients is not None

        # Two references: the loss of a model that knows nothing, and how much shuffled labels raise the present loss.
        self._update_diagnosis(uninformed=measurements.compute_uninformed_loss(training, self.held_out_batches))
        if measurements.is_loss_label_dependent(training):
            losses = gradients.batch_losses[:_MAX_LABEL_SHUFFLE_BATCHES]
            self._update_diagnosis(
                dependence=measurements.estimate_input_dependence(training, training.x, range(len(losses)), losses)
            )

        # A coordinate reacts if its gradient differs between batches. It is dead if it would with other weights, but
        # does not now.
        self._data_dependent_mask = layers.mark_data_dependent_parameters(training, gradients)
        can_react = layers.mark_revivable_parameters(training, self._data_dependent_mask)
        if not can_react.any():
            expected = (
                "a loss of the model on the batch that can be differentiated (no accuracy), and different batches"
            )
            raise InputError("loss", got="one whose gradient is the same for all batches", expected=expected)
        self._packed_dead_mask = np.packbits(can_react & ~self._data_dependent_mask)
        self._update_diagnosis(
            layers=tuple(
                layers.build_layer_reports(training, gradients.mean_gradient, can_react, self._data_dependent_mask)
            )
        )
        self._update_diagnosis(layers=tuple(layers.flag_blocked_layers(training, self.diagnosis.layers, can_react)))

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
        """Run trials from `start`: unchanged, at a tenth of the rate, and, if that helps, with eight times the batch.

        They are stored in the diagnosis's `field`, "trials" for the present weights or "revived" for new ones, along
        with the entry "now" for the start itself. Return the held-out losses after the unchanged trial, which all gains
        refer to.
        """
        x = self._run_trial(start)
        unchanged_trial, usual_losses = self._evaluate_trial(x, None, self.trial_steps)
        if field == "trials":
            self._update_diagnosis(
                layers=tuple(
                    layers.add_movement_to_reports(self.training, self.diagnosis.layers, x, self._data_dependent_mask)
                )
            )
        del x  # a large model has no room for two end points
        without_steps, _ = self._evaluate_trial(start.x, usual_losses, steps=0)
        self._update_diagnosis(**{field: {"now": without_steps, UNCHANGED_TRIAL: unchanged_trial}})

        def try_change(name: str, scale: float = 1, group: int = 1) -> Trial:
            """Run and store a trial with `scale` times the learning rate and `group` times the batch size."""
            trial, _ = self._evaluate_trial(
                self._run_trial(start, rate_factor=scale, batch_factor=group), usual_losses, self.trial_steps
            )
            self._add_trial(name, trial, field)
            return trial

        lower_rate_trial = try_change(LOWER_RATE_TRIAL, scale=0.1)

        # If even a tenth of the rate diverges, look for any rate that does not.
        if not np.isfinite(lower_rate_trial.loss.value):
            for scale in _FAR_SMALLER_RATE_FACTORS:
                if np.isfinite(try_change(evidence.LOWEST_RATE_TRIAL, scale=scale).loss.value):
                    break
        if tries_larger_batch and evidence.is_significant_change(
            self.diagnosis, lower_rate_trial.gain, MIN_RELEVANT_GAIN / 2, num_standard_errors=1
        ):
            try_change(LARGER_BATCH_TRIAL, group=8)
        return usual_losses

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
        """If no cause of a stall is confirmed yet, or units are dead, try stronger remedies and record their trials.

        They are a hundred times the learning rate, new weights, and training on a single batch. `find_confirmed_causes`
        returns the findings that the trials so far confirm.
        """
        training = self.training
        lacks_cause = not find_confirmed_causes(self.diagnosis, training)

        # On a plateau, ten times the rate may have shown nothing.
        if lacks_cause and not evidence.is_learning(self.diagnosis):
            self._evaluate_and_add_trial(evidence.HIGHEST_RATE_TRIAL, self._run_trial(training.run, rate_factor=100.0))
            lacks_cause = not find_confirmed_causes(self.diagnosis, training)

        # Reinitialize only the dead coordinates if they are the likely problem, and all of them if the model is stuck.
        is_stuck = lacks_cause and evidence.is_stuck(self.diagnosis)
        most_dead_layer = evidence.find_deadest_layer(self.diagnosis.layers)
        has_many_dead_units = most_dead_layer.dead >= evidence.KILLED_UNIT_FRACTION * max(most_dead_layer.units, 1)
        if find_blocking_dead_layer(self.diagnosis) or (lacks_cause and not is_stuck and has_many_dead_units):
            is_dead = np.unpackbits(self._packed_dead_mask)[: training.size].view(bool)
            self._try_new_weights(layers.reinitialize_parameters(training, is_dead))
        elif is_stuck:
            self._try_new_weights(layers.reinitialize_parameters(training))

        # Test whether the model can at least memorize batch 0.
        if is_stuck and not evidence.is_learning(self.diagnosis):
            x = trials.run_trial(training, training.run, self.trial_steps, [0])
            present_loss = measurements.compute_batch_losses(training, training.x, [0])
            trial, _ = trials.evaluate_trial(training, x, self.trial_steps, [0], present_loss, measure_dependence=True)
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
        """If no cause is confirmed yet, run the last trials, and record them in the diagnosis.

        They are noise on the weights, against a saddle; new weights with calmer steps, against lasting damage from
        large steps; and an unchanged training from new weights (`anew`), which a trained model should beat.
        """
        training = self.training
        found = self.diagnosis
        if find_confirmed_causes(found, training):
            return
        if find_saddle_signs(found, training):
            perturbed_run = training.run._replace(x=layers.perturb_weights(training, found.layers))
            self._evaluate_and_add_trial(evidence.PERTURBED_WEIGHTS_TRIAL, self._run_trial(perturbed_run))
            del perturbed_run

        # A layer's `size` is that of its weights relative to usual initial ones.
        has_grown = any((layer.size or 0) > evidence.MAX_USUAL_WEIGHT_SIZE for layer in found.layers)
        may_be_damaged = has_grown or evidence.has_trial_helped(found, LOWER_RATE_TRIAL) or find_unstable_rate(found)
        if may_be_damaged and not found.revived:
            self._try_lower_rate_or_larger_batch(
                training.begun(layers.reinitialize_parameters(training)), "revived", tries_larger_batch=False
            )

        # A loss near 0 cannot be clearly beaten, so it needs no comparison with new weights.
        if abs(found.loss.value) > MIN_RELEVANT_GAIN * evidence.compute_loss_magnitude(found):
            present_losses = measurements.compute_batch_losses(training, training.x, self.held_out_batches)
            x = self._run_trial(training.begun(layers.reinitialize_parameters(training)))
            trial, _ = trials.evaluate_trial(
                training, x, self.trial_steps, self.held_out_batches, present_losses, measure_dependence=False
            )
            self._update_diagnosis(anew=trial)

    def _try_updating_idle_layers(self) -> None:
        """Run a trial in which Adam trains the idle layers, which have a gradient but get no update.

        Adam's rate is first matched to the progress of the other layers. If that does not help, a tenth of it is tried.
        """
        training = self.training
        is_idle = np.zeros(training.size, bool)
        for layer, report in zip(training.layers, self.diagnosis.layers, strict=True):
            is_idle[layer.place] = report.idle

        # `moved` is a layer's root mean square displacement in the unchanged trial. Adam moves each weight by about its
        # rate per step; as steps partly cancel, take three times the net progress per step.
        distances = [report.moved for report in self.diagnosis.layers if report.moved and not report.idle]
        if distances:
            base_rate = 3 * float(np.median(distances)) / self.trial_steps
        else:
            # No layer moves, so derive the rate from the median size of a sample of the weights.
            stride = (training.size // _NUM_SAMPLED_WEIGHTS) | 1
            base_rate = _FALLBACK_RATE * float(np.median(np.abs(training.model.flat(training.x)[::stride])))

        for rate in (base_rate, base_rate / 10):
            self._evaluate_and_add_trial(
                evidence.UPDATE_ALL_WEIGHTS_TRIAL,
                trials.run_trial_updating_idle(training, self.trial_steps, self.training_batches, is_idle, rate),
            )
            if evidence.has_trial_helped(self.diagnosis, evidence.UPDATE_ALL_WEIGHTS_TRIAL):
                break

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
        """Measure the largest eigenvalue a of the preconditioned Hessian, and the rate over the largest stable one.

        The steps are stable where a · C ≤ 2, with the factor C that the optimizer's momentum gives.
        """
        training = self.training
        assert training.optimizer is not None
        rates, momentum_factor, *_ = training.optimizer.compute_response()
        root_rates = training.own(rates) ** 0.5 * training.own(self._data_dependent_mask)
        del rates

        batches = self.training_batches[: training.budget.num_curvature_batches]
        sharpness = curvature.estimate_preconditioned_sharpness(
            training, root_rates, batches, self.held_out_batches[:_MAX_CURVATURE_BATCHES]
        )
        edge = Estimate(sharpness.value * float(momentum_factor) / 2, sharpness.error * float(momentum_factor) / 2)
        self._update_diagnosis(preconditioned=sharpness, edge=edge)

    def _measure_curvature(self, eigenvalue_count: int) -> None:
        """Measure the Hessian at the present point, and record the results in the diagnosis.

        They are its extreme eigenvalues, how far the loss falls along the direction of lowest curvature, the number of
        units on a kink (such as a ReLU at 0), and the trace of the whole Hessian and of each layer's block.
        """
        training = self.training
        batches = self.training_batches[: training.budget.num_curvature_batches]
        held_out = self.held_out_batches[:_MAX_CURVATURE_BATCHES]

        spectrum, largest, smallest = curvature.measure_extreme_curvatures(
            training, batches, held_out, eigenvalue_count
        )
        self._update_diagnosis(largest=largest, smallest=smallest, eigenvalues=tuple(map(float, spectrum.largest)))
        if spectrum.vectors is not None:
            _, lowest_direction = spectrum.vectors
            self._update_diagnosis(
                descent=curvature.estimate_curvature_decrease(
                    training, lowest_direction, batches, self.held_out_batches
                )
            )
        self._update_diagnosis(kinks=curvature.count_units_on_kinks(training, batches))

        trace, layer_traces = curvature.estimate_hessian_traces(training, batches[:1], training.budget.num_trace_probes)
        pairs = zip(self.diagnosis.layers, layer_traces, strict=True)
        self._update_diagnosis(
            trace=trace, layers=tuple(dataclasses.replace(report, trace=layer_trace) for report, layer_trace in pairs)
        )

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
