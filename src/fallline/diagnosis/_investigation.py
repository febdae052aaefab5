"""Run the stages of a diagnosis: inspect a pass for bugs, test their remedies, then try other hyperparameters."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable

import numpy as np

from ..core.errors import InputError
from ..core.models.torch_model import TorchModel
from . import evidence, trials
from ._inspection.confirmation import CONFIRMED, run_remedy_trials
from ._inspection.inspection import Inspection
from ._inspection.signs import FaultSign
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
    """Diagnose a training in up to three stages, and return the result without its duration.

    First one pass is inspected for signs of bugs. Then their remedies are tested by trials of `steps` steps. Last,
    noise and curvature are measured and hyperparameters are tried; that stage is skipped if `is_preflight`, or if a
    fault is already certain and `thorough` is not set. `log` gets each certain fault at once. `eigenvalues` and
    `layer_curvature` are as in `diagnose`.
    """

    def log_if_certain(sign: FaultSign) -> None:
        if sign.is_certain:
            log(sign.finding)

    inspection = Inspection(training, log_if_certain)
    remedy_trials: dict[str, Trial] = {}
    diagnosis = Diagnosis.unmeasured(batch_size=training.batch_size, steps=steps, frozen=training.model.frozen)

    # `DiagnosisInterrupted` means Ctrl-C or the time limit. What is known by then is returned.
    with contextlib.suppress(DiagnosisInterrupted):
        inspection.run()
        if steps and training.optimizer is not None and inspection.is_finite:
            _try_remedies(inspection, steps, remedy_trials)

            # Parameters whose `stop_gradient` proved harmless count as frozen on purpose from here on.
            uncertain_signs = [sign for sign in inspection.signs if not sign.is_certain]
            training.stop_gradient_names = frozenset(
                name for uncertain_sign in uncertain_signs for name in uncertain_sign.frozen
            )

        if not inspection.is_finite or (inspection.has_certain_sign and not thorough):
            diagnosis = dataclasses.replace(diagnosis, complete=True)
        elif is_preflight:
            diagnosis = dataclasses.replace(diagnosis, complete=True, is_preflight=True)
        else:
            diagnosis = _run_measurements_and_trials(inspection, diagnosis, eigenvalues, layer_curvature)
            _inspect_after_trials(inspection, diagnosis, steps)

    diagnosis = dataclasses.replace(
        diagnosis,
        remedies=remedy_trials,
        not_measured=inspection.unmeasured_properties,
        is_pytorch=isinstance(training.model, TorchModel),
        example=inspection.example_text,
    )
    return _merge_signs(diagnosis, inspection)


def _inspect_after_trials(inspection: Inspection, diagnosis: Diagnosis, steps: int) -> None:
    """Run the checks of the inspection that need the trials' results, and add their signs to `inspection`.

    The unchanged trial continues the training for `steps` steps as it is. Without it nothing is done.
    """
    unchanged_trial = diagnosis.trials.get(evidence.UNCHANGED_TRIAL)
    if unchanged_trial is None:
        return
    training = inspection.training
    scale = evidence.compute_loss_magnitude(diagnosis)
    has_labels = diagnosis.dependence is not None  # measured only if there are labels to shuffle

    if not np.isfinite(unchanged_trial.loss.value):
        trained_on, _ = trials.split_train_and_held_out(len(training.batches))
        inspection.record_signs(inspection.explain_nonfinite_trial(steps, trained_on))
    if inspection.is_finite:
        inspection.check_hidden_causes(steps, scale, has_labels=has_labels)

    # The general properties are checked only for a model that has been trained, and seems free of faults so far.
    has_fault = bool(diagnosis.findings) or inspection.has_certain_sign
    if not has_fault and not training.is_fresh:
        inspection.check_health_properties(steps, scale, has_labels=has_labels)


def _try_remedies(inspection: Inspection, steps: int, remedy_trials: dict[str, Trial]) -> None:
    """Test the remedies of the first few signs by trials of `steps` steps, those of certain signs first.

    Each tested sign is replaced in `inspection.signs` by one with the outcome, and becomes certain if its remedy helps.
    The trials of certain signs are added to `remedy_trials` in place, so that an interruption does not lose them.
    """
    signs = inspection.signs
    trained_on, held_out = trials.split_train_and_held_out(len(inspection.training.batches))
    indices_with_remedy = [i for i, sign in enumerate(signs) if sign.remedy]
    indices_with_remedy.sort(key=lambda i: not signs[i].is_certain)

    for i in indices_with_remedy[:_MAX_TRIED_REMEDIES]:
        try:
            outcome = run_remedy_trials(inspection.pass_recorder, signs[i], steps, trained_on, held_out)
        except DiagnosisInterrupted:
            raise
        except Exception:  # the remedy breaks the user's code, so the sign stays untested
            continue
        if outcome is None:
            continue

        # A remedy that changes the model itself, and not the loss, may help without there being a bug.
        may_be_design = outcome.sign.remedy is not None and outcome.sign.remedy.is_internal
        is_certain = signs[i].is_certain or (outcome.does_remedy_help and not may_be_design)
        signs[i] = outcome.sign._replace(is_certain=is_certain)
        if is_certain:
            remedy_trials.update(outcome.trials)


def _run_measurements_and_trials(
    inspection: Inspection, empty_diagnosis: Diagnosis, eigenvalues: int, layer_curvature: bool
) -> Diagnosis:
    """Measure noise and curvature, try other hyperparameters, and return the diagnosis with the findings of the rules.

    If measuring is impossible, the reason is recorded among the signs of `inspection`, and `empty_diagnosis` is
    returned.
    """
    training = inspection.training
    try:
        examination = Examination(training, empty_diagnosis.steps)
    except NonFiniteBatchError as error:
        inspection.record_signs(inspection.explain_nonfinite_batch(error.batch_index))
        return dataclasses.replace(empty_diagnosis, complete=True)

    try:
        with contextlib.suppress(DiagnosisInterrupted):
            examination.run(eigenvalues, layer_curvature)
    except InputError:
        # The gradient is the same for all batches. If the inspection has a sign, take it as the cause.
        if not inspection.signs:
            raise
        inspection.signs[0] = inspection.signs[0]._replace(is_certain=True)
        return dataclasses.replace(empty_diagnosis, complete=True)

    diagnosis = examination.diagnosis
    if not diagnosis.layers:  # it was interrupted before the rules had anything to judge
        return diagnosis
    diagnosis = dataclasses.replace(diagnosis, findings=tuple(derive_findings(diagnosis, training)))

    # If the user's loop seems to accumulate gradients, the trials made other steps than it does. Start over with that.
    accumulation = _estimate_batches_per_step(diagnosis, training)
    if accumulation > 1:
        training.batches_per_step = accumulation
        return _run_measurements_and_trials(inspection, empty_diagnosis, eigenvalues, layer_curvature)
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
    """Return the diagnosis with the inspection's signs added as findings, suspicions or notes.

    A certain sign becomes a finding. An uncertain sign becomes a finding if it explains a stalled or slow training.
    Otherwise it becomes a suspicion if `is_doubt` is set, or else a note. A sign without `is_note` is not shown as
    either.
    """
    signs = inspection.signs
    certain = [sign.finding for sign in signs if sign.is_certain]
    uncertain = [sign.finding for sign in signs if not sign.is_certain]
    speed_notes = [] if diagnosis.findings else suggest_higher_rate(diagnosis)

    is_stalled_or_slow = bool(diagnosis.findings or speed_notes)
    faults = _select_likely_causes(uncertain, diagnosis, inspection) if is_stalled_or_slow and not certain else certain

    hidden = [sign.finding for sign in signs if not sign.is_note]
    notes = [finding for finding in uncertain if finding not in faults and finding not in hidden]
    if not faults:
        notes += speed_notes

    checked = list(inspection.completed_checks)
    suspicions: list[Finding] = []
    if diagnosis.trials:
        checked.append("learning rate, batch size, weight decay and new weights")

        # Suspicions serve to prevent the verdict "nothing wrong", which is possible only after trials.
        suspicions = [sign.finding for sign in signs if sign.is_doubt and sign.finding in notes]

    fault_names = {fault.name for fault in faults}
    other_findings = [finding for finding in diagnosis.findings if finding.name not in fault_names]
    return dataclasses.replace(
        diagnosis,
        findings=(*faults, *other_findings),
        suspicions=(*diagnosis.suspicions, *suspicions),
        notes=tuple(note for note in notes if note not in suspicions),
        checked=tuple(checked),
    )


def _select_likely_causes(uncertain: list[Finding], diagnosis: Diagnosis, inspection: Inspection) -> list[Finding]:
    """Return the `uncertain` findings that are likely causes of a stalled or slow training.

    A finding qualifies if its remedy has helped in a trial. If the diagnosis has findings but no confirmed cause, any
    finding that can explain a stall qualifies too.
    """
    lacks_cause = bool(diagnosis.findings) and not find_confirmed_causes(diagnosis, inspection.training)
    explanations = [sign.finding for sign in inspection.signs if sign.can_explain_stall and lacks_cause]
    return [finding for finding in uncertain if finding in explanations or finding.trial.startswith(CONFIRMED)]
