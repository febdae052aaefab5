"""Run the stages of a diagnosis: inspect a pass for bugs, test their remedies, then try other hyperparameters."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable

import numpy as np

from ..core.errors import InputError
from ..core.models.torch_model import TorchModel
from . import evidence, trials
from ._inspection.assumptions import are_labels_inputs, explain_uninformative_loss
from ._inspection.confirmation import CONFIRMED, run_remedy_trials
from ._inspection.inspection import Inspection
from ._inspection.signs import FaultSign, make_fault_sign
from .examination import Examination
from .measurements import NonFiniteBatchError
from .result import Diagnosis, Finding, Trial
from .rules import derive_findings, derive_suspicions, find_confirmed_causes
from .step_rules import suggest_higher_rate
from .torch_steps import TorchOptimizerAdapter
from .training import DiagnosisInterrupted, Training

_MAX_TRIED_REMEDIES = 2  # the first fault distorts the trials of later ones
_MAX_ACCUMULATION = 64  # batches: a larger estimate more likely comes from clipping
_MIN_ACCUMULATION = 2.5  # a smaller estimate means nothing, since the noise itself is known to a factor of 2


def run_diagnosis_stages(
    training: Training,
    steps: int,
    eigenvalues: int,
    layer_curvature: bool,
    thorough: bool,
    log: Callable[[Finding], object],
    *,
    is_preflight: bool,
) -> Diagnosis:
    """Diagnose a training run in up to three stages.

    1. Inspect a forward and backward pass for bugs.
    2. Test the remedies for those bugs in short trial training runs.
    3. Measure noise and curvature, try other hyperparameters, and run the checks for bugs that need those results.

    A preflight check skips stage 3, and so does a certain fault unless the diagnosis is `thorough`. The other
    arguments are those of `diagnose`.
    """

    def log_if_certain(fault: FaultSign) -> None:
        if fault.is_certain:
            log(fault.finding)

    inspection = Inspection(training, log_if_certain)
    remedy_trials: dict[str, Trial] = {}
    reason_against_trials = ""
    diagnosis = Diagnosis.unmeasured(batch_size=training.batch_size, steps=steps, frozen=training.model.frozen)

    with contextlib.suppress(DiagnosisInterrupted):
        inspection.run()
        if steps and training.optimizer is not None and inspection.is_finite:
            reason_against_trials = explain_uninformative_loss(inspection.pass_recorder, inspection.first_batch_trace)
            if not reason_against_trials:
                _try_remedies(inspection, steps, remedy_trials)

            # Stage 3 must not blame the parameters that are frozen on purpose.
            training.stop_gradient_names = _list_deliberately_frozen_names(inspection)

        if not inspection.is_finite or (inspection.has_certain_sign and not thorough):
            diagnosis = dataclasses.replace(diagnosis, complete=True)
        elif is_preflight:
            diagnosis = dataclasses.replace(diagnosis, complete=True, is_preflight=True)
        elif reason_against_trials:
            diagnosis = _measure_without_trials(inspection, diagnosis, eigenvalues, layer_curvature)
            advice = "compare hyperparameters by the reward, a held-out metric, or the quality of the samples"
            note = make_fault_sign("no trials", reason_against_trials, advice, is_certain=False)
            inspection.record_signs([note._replace(can_explain_stall=False)])
        else:
            diagnosis = _run_measurements_and_trials(inspection, diagnosis, eigenvalues, layer_curvature)
            _inspect_after_trials(inspection, diagnosis, steps)

    annotated_diagnosis = dataclasses.replace(
        diagnosis,
        remedies=remedy_trials,
        not_measured=inspection.unmeasured_properties,
        is_pytorch=isinstance(training.model, TorchModel),
        example=inspection.example_text,
    )
    return _merge_signs(annotated_diagnosis, inspection)


def _measure_without_trials(
    inspection: Inspection, empty_diagnosis: Diagnosis, num_eigenvalues: int, layer_curvature: bool
) -> Diagnosis:
    """Measure noise and curvature, and look for NaN in further steps, but draw no conclusion from a lower loss."""
    diagnosis = dataclasses.replace(empty_diagnosis, steps=0, complete=True)
    with contextlib.suppress(InputError):  # a policy whose rewards are all equal has no gradient
        diagnosis = _run_measurements_and_trials(inspection, diagnosis, num_eigenvalues, layer_curvature)
    if diagnosis.complete:
        batch_indices = range(len(inspection.training.batches))
        with contextlib.suppress(DiagnosisInterrupted, InputError):  # a distribution refuses parameters that are NaN
            inspection.record_signs(inspection.explain_nonfinite_trial(empty_diagnosis.steps, batch_indices))
    suspicions = tuple(suspicion for suspicion in diagnosis.suspicions if suspicion.name != "saddle")
    return dataclasses.replace(diagnosis, suspicions=suspicions)


def _list_deliberately_frozen_names(inspection: Inspection) -> frozenset[str]:
    """Return the names of the parameters behind a `stop_gradient` that no trial has shown to be harmful."""
    unconfirmed_faults = [fault for fault in inspection.signs if not fault.is_certain]
    return frozenset(name for fault in unconfirmed_faults for name in fault.frozen_names)


def _inspect_after_trials(inspection: Inspection, diagnosis: Diagnosis, steps: int) -> None:
    """Run the checks for faults that need the results of the trial runs, and record the faults in `inspection`.

    The baseline trial has continued the training for `steps` steps with the user's own settings.
    """
    baseline_trial = diagnosis.trials.get(evidence.UNCHANGED_TRIAL)
    if baseline_trial is None:
        return
    training = inspection.training
    loss_magnitude = evidence.compute_loss_magnitude(diagnosis)
    has_labels = diagnosis.dependence is not None

    if not np.isfinite(baseline_trial.loss.value):
        training_batches, _ = trials.split_train_and_held_out(len(training.batches))
        inspection.record_signs(inspection.explain_nonfinite_trial(steps, training_batches))

    if inspection.is_finite:
        inspection.check_hidden_causes(steps, loss_magnitude, has_labels=has_labels)

    has_fault = bool(diagnosis.findings) or inspection.has_certain_sign
    if not has_fault:
        inspection.check_health_properties(steps, loss_magnitude, has_labels=has_labels)


def _try_remedies(inspection: Inspection, steps: int, remedy_trials: dict[str, Trial]) -> None:
    """Test the remedies for the first few faults of an inspection, in trial training runs of `steps` steps.

    `inspection.signs` is updated in place with the outcomes. The trials for certain faults
    are added to `remedy_trials` in place, so that an interruption does not lose them.
    """
    training_batches, held_out_batches = trials.split_train_and_held_out(len(inspection.training.batches))

    certain = [(i, fault) for i, fault in enumerate(inspection.signs) if fault.remedy and fault.is_certain]
    suspected = [(i, fault) for i, fault in enumerate(inspection.signs) if fault.remedy and not fault.is_certain]
    for i, fault in (certain + suspected)[:_MAX_TRIED_REMEDIES]:
        try:
            outcome = run_remedy_trials(inspection.pass_recorder, fault, steps, training_batches, held_out_batches)
        except DiagnosisInterrupted:
            raise
        except Exception:  # the remedy breaks the user's code, so the fault stays untested
            continue
        if outcome is None:
            continue

        # A helpful remedy confirms the fault. But another architecture may help without there being a bug.
        changes_architecture = fault.remedy is not None and fault.remedy.changes_architecture
        is_now_certain = fault.is_certain or (outcome.does_remedy_help and not changes_architecture)
        inspection.signs[i] = outcome.sign._replace(is_certain=is_now_certain)
        if is_now_certain:
            remedy_trials.update(outcome.trials)


def _run_measurements_and_trials(
    inspection: Inspection, empty_diagnosis: Diagnosis, num_eigenvalues: int, layer_curvature: bool
) -> Diagnosis:
    """Measure noise and curvature, try other hyperparameters, and return the diagnosis with the resulting findings.

    If a fault makes measuring impossible, that fault is recorded in `inspection`. The result is then `empty_diagnosis`,
    marked as complete since nothing is left to do.
    """
    training = inspection.training
    has_only_inputs = are_labels_inputs(training, inspection.first_batch_trace)
    try:
        examination = Examination(training, empty_diagnosis.steps, are_labels_inputs=has_only_inputs)
    except NonFiniteBatchError as error:
        inspection.record_signs(inspection.explain_nonfinite_batch(error.batch_index))
        return dataclasses.replace(empty_diagnosis, complete=True)

    try:
        with contextlib.suppress(DiagnosisInterrupted):
            examination.run(num_eigenvalues, layer_curvature)
    except InputError:
        # The gradient ignores the data, which confirms the first suspected fault that can explain a stall.
        explanations = [sign for sign in inspection.signs if sign.is_certain or sign.can_explain_stall]
        if not explanations:
            raise
        inspection.record_signs([explanations[0]._replace(is_certain=True)])
        return dataclasses.replace(empty_diagnosis, complete=True)

    # The layers are measured first. If they are missing, an interruption has left nothing to derive findings from.
    measured = examination.diagnosis
    if not measured.layers:
        return measured
    diagnosis = dataclasses.replace(measured, findings=tuple(derive_findings(measured, training)))

    batches_per_step = _estimate_batches_per_step(diagnosis, training)
    if batches_per_step > 1:
        training.batches_per_step = batches_per_step
        return _run_measurements_and_trials(inspection, empty_diagnosis, num_eigenvalues, layer_curvature)
    return dataclasses.replace(diagnosis, suspicions=tuple(derive_suspicions(diagnosis, training)))


def _estimate_batches_per_step(diagnosis: Diagnosis, training: Training) -> int:
    """Estimate over how many batches the user's loop accumulates gradients for one step.

    Averaging n batches divides the gradient's variance by n. If noise dominates the gradient, then

        n ≈ (variance for one batch) / (mean squared gradient norm that the optimizer has seen).

    The result is 1 unless the diagnosis blames noisy steps, and steps on single batches raise the loss.
    """
    blames_noise = any(finding.name in ("batch too small", "learning rate too high") for finding in diagnosis.findings)
    if not blames_noise or training.batches_per_step > 1 or not isinstance(training.optimizer, TorchOptimizerAdapter):
        return 1
    squared_norm = training.optimizer.estimate_squared_gradient_norm()
    if squared_norm is None:
        return 1
    rise_in_trial = diagnosis.trials["now"].gain
    if not evidence.is_significant_change(diagnosis, rise_in_trial, evidence.MIN_RELEVANT_GAIN, num_standard_errors=1):
        return 1
    count = diagnosis.noise.value / squared_norm
    return min(round(count), _MAX_ACCUMULATION) if count > _MIN_ACCUMULATION else 1


def _merge_signs(diagnosis: Diagnosis, inspection: Inspection) -> Diagnosis:
    """Return the diagnosis with the messages of the inspection added, each to one of three lists.

    - `findings` gets the faults that explain the training's problems.
    - `suspicions` gets the unconfirmed messages that are serious enough to prevent the verdict "nothing wrong".
    - `notes` gets all remaining messages.
    """
    speed_hints = [] if diagnosis.findings else suggest_higher_rate(diagnosis)
    inspected_faults = _select_causes(diagnosis, inspection, is_slow=bool(speed_hints))

    notes = [sign.finding for sign in inspection.signs if sign.is_note and not sign.is_certain]
    other_messages = [note for note in notes if note not in inspected_faults]
    if not inspected_faults:
        other_messages += speed_hints

    # The verdict "nothing wrong" is possible only after trials, so only then are warnings listed as suspicions.
    check_names = list(inspection.completed_checks)
    suspicions: list[Finding] = []
    if diagnosis.trials:
        check_names.append("learning rate, batch size, weight decay and new weights")

        confirmed_names = {finding.name for finding in diagnosis.findings}
        warnings = [sign.finding for sign in inspection.signs if sign.forbids_all_clear]
        serious_messages = [warning for warning in warnings if warning.name not in confirmed_names]
        suspicions = [message for message in serious_messages if message in other_messages]

    fault_names = {fault.name for fault in inspected_faults}
    other_findings = [finding for finding in diagnosis.findings if finding.name not in fault_names]

    # Many sound models need more than one short trial to leave the plateau at their initial weights.
    is_before_training = diagnosis.is_pytorch and inspection.training.is_fresh
    if is_before_training and not inspected_faults and diagnosis.verdict == "not learning":
        suspicions += other_findings
        other_findings = []
    return dataclasses.replace(
        diagnosis,
        findings=(*inspected_faults, *other_findings),
        suspicions=(*diagnosis.suspicions, *suspicions),
        notes=tuple(remark for remark in other_messages if remark not in suspicions),
        checked=tuple(check_names),
    )


def _select_causes(diagnosis: Diagnosis, inspection: Inspection, *, is_slow: bool) -> list[Finding]:
    """Return the inspection's definite faults. If there are none, return the suspected faults that explain a problem.

    The training has a problem if the diagnosis has findings, or if the training `is_slow`.
    """
    definite = [report.finding for report in inspection.signs if report.is_certain]
    if definite:
        return definite
    if diagnosis.findings or is_slow:
        suspected = [report.finding for report in inspection.signs]
        return _select_likely_causes(suspected, diagnosis, inspection)
    return []


def _select_likely_causes(uncertain: list[Finding], diagnosis: Diagnosis, inspection: Inspection) -> list[Finding]:
    """Return the `uncertain` findings that are likely causes of a stalled or slow training.

    A finding qualifies if its remedy has helped in a trial. If the diagnosis has findings but no confirmed cause, any
    finding that can explain a stall qualifies too. So does one that can masquerade as a finding of the diagnosis.
    """
    lacks_cause = bool(diagnosis.findings) and not find_confirmed_causes(diagnosis, inspection.training)
    found_names = {finding.name for finding in diagnosis.findings}
    explanations = [
        sign.finding
        for sign in inspection.signs
        if (sign.can_explain_stall and lacks_cause) or sign.masquerades_as in found_names
    ]
    return [finding for finding in uncertain if finding in explanations or finding.trial.startswith(CONFIRMED)]
