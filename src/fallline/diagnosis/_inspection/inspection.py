"""Inspect about ten forward and backward passes of a training run for signs of bugs, each reported as a `FaultSign`."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.arrays import trees
from ...core.errors import InputError, summarize_error
from ...core.models.tensors import arrays_by_path, is_array, is_tensor, is_torch_module
from ...core.models.torch_model import TorchModel
from .. import batches as batching
from .._torch_optimizer import count_optimizer_steps, find_schedulers, list_optimized_parameters
from ..torch_steps import TorchOptimizerAdapter
from ..training import DiagnosisInterrupted, Training
from . import finite_checks, properties, torch_checks
from .examples import MIN_EXAMPLES_FOR_PATTERN, TokenizedExample, read_tokenized_examples
from .flow_checks import ModelRerunner, check_prediction_dependence, find_random_evaluation, find_softmax_over_examples
from .gradient_cuts import find_gradient_cuts
from .graph import Trace, is_probability_overlap, may_have_constant_targets
from .label_checks import check_first_layer_inputs, check_ignored_labels, find_badly_scaled_targets
from .loss_checks import check_loss_direction, check_loss_formula
from .modes import compute_train_and_eval_losses, count_trained_steps
from .order_checks import check_label_order
from .passes import PassRecorder
from .signs import FaultSign, Remedy, make_fault_sign
from .target_checks import (
    MIN_STEPS_TO_LEARN_LABELS,
    DeviceTargetResults,
    check_learned_targets,
    read_per_target_results,
)
from .terms import find_dominated_terms, find_gradient_free_terms, list_gradient_free_terms
from .token_checks import check_tokens_and_labels, format_first_example
from .torch_trace import classify_nonfinite_parameters, classify_nonfinite_tensor
from .updates import find_bad_updates
from .weight_checks import check_pretrained_weights, find_frozen_random_head, find_matrices_without_gradient

if TYPE_CHECKING:
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]

_MIN_NONZERO_FRACTION = 0.9  # of a gradient in float16: if fewer are left without a loss scale, it underflows
_EXPLOSION_FACTOR = 100.0  # times the first loss: a failure after such growth is one of the learning rate
_MAX_NORM_BATCHES = 6  # whose gradients are compared with those that the loop has left

# These two checks say nothing where no loss function was recognized.
_LOSS_CHECK_NAME = "what enters the loss"
_DEPENDENCE_CHECK_NAME = "what each prediction depends on"

_UNLISTED_CHECK = ""  # the name of a check that is not listed in `completed_checks`


def _classify_nonfinite(array: PyTree) -> str:
    """Return "NaN" if an array of any library has such an entry, else "inf" if it has one, else ""."""
    if is_tensor(array):
        return classify_nonfinite_tensor(array)
    if not trees.is_floating(array) or np.isfinite(array).all():
        return ""
    return "NaN" if np.isnan(array).any() else "inf"


def _blames_data(fault: FaultSign) -> bool:
    return fault.finding.name == "data not finite"


def check_weights_finite(model: PyTree) -> list[FaultSign]:
    """Return a list with one fault report if the model has NaN or inf weights, and otherwise an empty list.

    The model is a PyTorch module or a JAX pytree.
    """
    nonfinite_kinds: dict[str, str] = {}  # "NaN" or "inf", by the name of the parameter
    if is_torch_module(model):
        nonfinite_kinds = classify_nonfinite_parameters(model)
    else:
        for path, leaf in jax.tree_util.tree_leaves_with_path(model):
            # A leaf may be a constant mask with intended infinities, so only NaN counts.
            if is_array(leaf) and _classify_nonfinite(leaf) == "NaN":
                # A model that is a single array has an empty path, and is named "x". Flax NNX appends ".value" to the
                # path of each parameter.
                name = jax.tree_util.keystr(path, simple=True, separator=".") or "x"
                nonfinite_kinds[name.removesuffix(".value")] = "NaN"

    if not nonfinite_kinds:
        return []

    # The advice may recommend `fallline.watch`, which supports only PyTorch.
    return [finite_checks.make_nonfinite_weights_sign(nonfinite_kinds, can_watch=is_torch_module(model))]


class Inspection:
    """`signs` grows as the checks run, and `report` gets each at once. `completed_checks` names those made."""

    def __init__(self, training: Training, report: Callable[[FaultSign], None]):
        self.training = training
        self.pass_recorder = PassRecorder(training)
        self.signs: list[FaultSign] = []
        self.completed_checks: list[str] = []
        self.is_finite = True
        self.example_text = ""  # the first one as text, where a tokenizer is at hand
        self._report_sign = report

        self.first_batch_trace = Trace()
        self._first_batch_gradient = None

    @property
    def has_certain_sign(self) -> bool:
        return any(sign.is_certain for sign in self.signs)

    def record_signs(self, signs: Iterable[FaultSign]) -> None:
        """Keep and report the first sign of each name. A certain sign replaces a note of its name."""
        for sign in signs:
            name = sign.finding.name
            if sign.is_certain:
                self.signs = [other for other in self.signs if other.is_certain or other.finding.name != name]
            if all(other.finding.name != name for other in self.signs):
                self.signs.append(sign)
                self._report_sign(sign)

    def run(self) -> None:
        """Run all checks that need no trial training, and collect their signs of faults in `signs`.

        Once a check finds NaN or inf it clears `is_finite`, and the remaining checks are skipped.
        """
        self._run_check("numbers that are not finite", self._check_finite)

        checks: list[tuple[str, Callable[[], Iterable[FaultSign]]]] = [
            (_LOSS_CHECK_NAME, self._check_loss),
            ("the gradient's path", self._check_gradient_path),
            ("the labels' order", self._check_label_order),
            (_DEPENDENCE_CHECK_NAME, self._check_prediction_dependence),
        ]
        if isinstance(self.training.model, TorchModel):
            checks.append(("modes, precision, the scheduler and leftover gradients", self._check_torch_setup))
            if read_tokenized_examples(self.training.batches[0]):
                checks.append(("the tokens and their labels", self._check_tokens))
        checks.append((_UNLISTED_CHECK, self._check_one_step))

        for name, check in checks:
            if self.is_finite:
                self._run_check(name, check)

    def check_hidden_causes(self, trial_steps: int, loss_magnitude: float, *, has_labels: bool) -> None:
        """Check for two bugs that look like a wrong hyperparameter: faulty updates, and unbalanced terms of the loss.

        **Arguments:**
        - `trial_steps`: the length of the short trial training runs that test a suspicion.
        - `loss_magnitude`: the scale against which changes of the loss are judged.
        - `has_labels`: whether the batches have labels that can be shuffled, which the second check needs.
        """
        is_torch = isinstance(self.training.model, TorchModel)
        self._run_check(
            properties.UPDATE_CHECK,
            lambda: find_bad_updates(self.training, trial_steps, loss_magnitude, is_torch=is_torch),
        )
        if not has_labels:
            return

        # With labels, the caller has already tested that the model uses its inputs. Only the bookkeeping is left.
        self.completed_checks.append(properties.INPUT_DEPENDENCE_CHECK)
        self._check_term_balance(trial_steps, has_labels=True)

    def _check_term_balance(self, trial_steps: int, *, has_labels: bool) -> None:
        """Check that no term of the loss is so dominated by the other terms that the model does not learn it."""
        self._run_check(
            properties.TERM_BALANCE_CHECK,
            lambda: find_dominated_terms(
                self.pass_recorder, self.first_batch_trace, trial_steps, has_labels=has_labels
            ),
        )

    def check_health_properties(self, trial_steps: int, loss_magnitude: float, *, has_labels: bool) -> None:
        """Look for subtler faults in a trained model in which no fault has been found so far.

        The arguments are those of `check_hidden_causes`. With labels, earlier stages have already checked the
        dependence on the inputs and the balance of the terms.
        """
        recorder = self.pass_recorder
        if not has_labels and self.first_batch_trace.loss_function_calls:
            self._run_check(
                properties.INPUT_DEPENDENCE_CHECK, lambda: properties.find_collapsed_predictions(recorder, trial_steps)
            )

        self._run_check(
            properties.SINGLE_BATCH_FIT_CHECK,
            lambda: properties.find_bounded_logits(recorder, trial_steps, loss_magnitude),
        )

        if not has_labels and not self.has_certain_sign:
            self._check_term_balance(trial_steps, has_labels=False)

        if isinstance(self.training.model, TorchModel):
            self._run_check(_UNLISTED_CHECK, self._check_learned_targets)

        losses_by_mode = compute_train_and_eval_losses(recorder)
        if losses_by_mode is not None:
            self._run_check(
                properties.EVALUATION_MODE_CHECK,
                lambda: properties.find_mode_gap(*losses_by_mode, loss_magnitude, count_trained_steps(self.training)),
            )

    @property
    def unmeasured_properties(self) -> tuple[str, ...]:
        """The properties of a sound training run that were not measured."""
        return tuple(name for name in properties.ALL_CHECKS if name not in self.completed_checks)

    def _run_check(self, name: str, check: Callable[[], Iterable[FaultSign]]) -> None:
        """Run a check, record its signs, and add its `name` to `completed_checks`, unless the name is empty.

        An unexpected exception in the check only causes a warning.
        """
        try:
            self.record_signs(check())
        except DiagnosisInterrupted, InputError:
            raise
        except Exception as error:
            warnings.warn(f"diagnose could not check {name or 'a step'}: {summarize_error(error)}", stacklevel=2)
        else:
            needs_loss_function = name in (_LOSS_CHECK_NAME, _DEPENDENCE_CHECK_NAME)
            was_applicable = not needs_loss_function or self.first_batch_trace.loss_function_calls
            if name and was_applicable:
                self.completed_checks.append(name)

    def explain_nonfinite_batch(self, batch_index: int) -> list[FaultSign]:
        """Find out whether the data or an operation makes the loss or the gradient of a batch NaN or inf.

        Return a list with one fault report. This also sets `self.is_finite` to False, which ends the inspection.
        """
        batch = self.training.batches[batch_index]
        batch_name = f"batches[{batch_index}]"
        self.is_finite = False

        trace = self.pass_recorder.record_trace(batch, seed=batch_index, checks=True)
        traced_fault = next(iter(finite_checks.find_nonfinite_operation(trace, batch_name)), None)

        # NaN in the data is always a fault. An inf may be an intended mask, unless the graph leads back to the data.
        leads_to_data = traced_fault is not None and _blames_data(traced_fault)
        faulty_kinds = ["NaN", "inf"] if leads_to_data else ["NaN"]
        for kind in faulty_kinds:
            for path, array in arrays_by_path(batch).items():
                if _classify_nonfinite(array) == kind:
                    values = batching.batch_array_to_numpy(array)
                    return [finite_checks.make_nonfinite_data_sign(f"{batch_name}{path}", values)]

        if traced_fault is not None:
            return [traced_fault]
        advice = "look for logarithms, roots, norms and quotients at 0"
        return [make_fault_sign("gradient not finite", f"the gradient is not finite on {batch_name}", advice)]

    def _has_finite_gradient(self, batch_index: int) -> bool:
        """Return whether the loss and the gradient of batch `batch_index` are finite. Keep batch 0's gradient."""
        loss, gradient = self.training.gradient(self.training.x, batch_index)
        if batch_index == 0:
            self._first_batch_gradient = self.training.to_device(gradient)
        return bool(np.isfinite(float(loss)) and self.training.is_finite(gradient))

    def _check_finite(self) -> Iterator[FaultSign]:
        """Test a few batches for NaN or inf in the loss or the gradient, and report the causes of the first failure."""
        for i in self._choose_batches_for_finiteness_test():
            if self._has_finite_gradient(i):
                continue
            (direct_cause,) = self.explain_nonfinite_batch(i)
            trace = self.pass_recorder.record_trace(self.training.batches[i], seed=i)

            # If the data are not to blame, a fault in the labels or in the loss may be the deeper cause.
            if not _blames_data(direct_cause):
                deeper_causes = (*check_ignored_labels(trace), *check_loss_formula(trace))
                yield from (cause for cause in deeper_causes if cause.is_certain)
            yield direct_cause
            return

    def _choose_batches_for_finiteness_test(self) -> list[int]:
        """Return the sorted indices of batch 0, of the first batch that contains NaN, and of the first with inf."""
        first_index_by_kind: dict[str, int] = {}
        for i, batch in enumerate(self.training.batches):
            for array in arrays_by_path(batch).values():
                kind = _classify_nonfinite(array)
                if kind in ("NaN", "inf"):
                    first_index_by_kind.setdefault(kind, i)
        return sorted({0, *first_index_by_kind.values()})

    def _check_loss(self) -> Iterator[FaultSign]:
        """Record a pass on the first batch, and check its loss functions, labels, inputs and targets."""
        first_batch = self.training.batches[0]
        trace = self.first_batch_trace = self.pass_recorder.record_trace(first_batch)
        yield from check_loss_formula(trace)
        yield from check_ignored_labels(trace)
        if not trace.loss_function_calls and any(map(is_probability_overlap, trace.loss_ancestors)):
            yield from check_loss_direction(self.pass_recorder.record_trace(first_batch, checks=True))

        # The scale of the inputs is judged by a trial of the examination.
        yield from (sign for sign in check_first_layer_inputs(trace) if sign.finding.name != "badly scaled inputs")
        yield from find_badly_scaled_targets(trace)

    def _check_gradient_path(self) -> Iterator[FaultSign]:
        """Check on the first batch that every term of the loss, and every trainable parameter, has a gradient."""
        training = self.training
        model = training.model
        trace = self.first_batch_trace

        if isinstance(model, TorchModel) and any(node.dtype == "float16" for node in trace.nodes):
            self._note_underflow(model)

        # A layer that is not in the optimizer needs no gradient.
        gradient = self._first_batch_gradient
        assert gradient is not None
        not_optimized = frozenset[str]() if training.optimizer is None else training.optimizer.unoptimized_names
        with_gradient = [layer.name for layer in training.layers if bool(gradient[layer.flat_slice].any())]
        accounted_for = not_optimized.union(with_gradient)
        without_gradient = [layer.name for layer in training.layers if layer.name not in accounted_for]
        yield from find_gradient_cuts(trace, without_gradient, affects_all_parameters=not with_gradient)

        # A term without a gradient is a fault only if its value changes with the batch, so record two more batches.
        if list_gradient_free_terms(trace):
            later_batches = enumerate(training.batches[1:3], start=1)
            later_traces = [self.pass_recorder.record_trace(batch, seed=i) for i, batch in later_batches]
            yield from find_gradient_free_terms([trace, *later_traces])
        if isinstance(model, TorchModel):
            yield from self._check_torch_parameters(model, with_gradient, without_gradient)

    def _check_torch_parameters(
        self, model: TorchModel, names_with_gradient: list[str], names_without_gradient: list[str]
    ) -> Iterator[FaultSign]:
        """Check that a PyTorch model's weights are loaded, trainable, registered, and in its optimizer."""
        yield from check_pretrained_weights(model.module)
        yield from find_frozen_random_head(self.first_batch_trace, model.module)
        if names_with_gradient:
            yield from find_matrices_without_gradient(dict(model.module.named_parameters()), names_without_gradient)

        optimizer = self._get_torch_optimizer()
        optimized_ids = {id(p) for p in list_optimized_parameters(optimizer)}
        yield from torch_checks.find_unregistered_weights(
            self.first_batch_trace, self.pass_recorder.unregistered_tensors, [model.module], optimized_ids
        )
        if optimizer is not None:
            faults = torch_checks.find_unoptimized_parameters(
                model.parameters, optimizer, names_with_gradient, optimized_ids, ()
            )

            # Report only certain faults here. A mere suspicion is tested later, by a short trial training.
            yield from (fault for fault in faults if fault.is_certain)

    def _note_underflow(self, model: TorchModel) -> None:
        """Record a note if many entries of the gradient are 0 in float16 without a loss scale."""
        assert self._first_batch_gradient is not None
        with model.using_parameters(self.training.x):
            unscaled_gradient = model.unscaled_gradient_of(model.loss_tensor(self.training.batches[0]))

        if (unscaled_gradient != 0).sum() < _MIN_NONZERO_FRACTION * (self._first_batch_gradient != 0).sum():
            sentence = "gradients underflow in float16 without a loss scale, so all measurements use one"
            advice = "use torch.amp.GradScaler, or bfloat16"
            self.record_signs([make_fault_sign("underflow", sentence, advice, is_certain=False)])

    def _get_torch_optimizer(self) -> Optimizer | None:
        adapter = self.training.optimizer
        return adapter.user_optimizer if isinstance(adapter, TorchOptimizerAdapter) else None

    def _find_label_paths(self) -> list[str]:
        """Return the paths of the batch's labels: what only the targets come from, or else what is named as labels."""
        loss_calls = self.first_batch_trace.loss_function_calls
        if loss_calls and loss_calls[0].target_node is not None:
            return sorted(loss_calls[0].target_node.batch_input_paths - loss_calls[0].prediction_node.batch_input_paths)
        read_paths = {node.name for node in self.first_batch_trace.loss_ancestors if node.op == "data"}
        return [path for path in batching.find_label_paths(self.training.batches[0]) if path in read_paths]

    def _check_label_order(self) -> Iterator[FaultSign]:
        """Report labels that are constant, or examples that are sorted by their labels.

        The check applies only to batches with exactly one array of labels.
        """
        paths = self._find_label_paths()
        if len(paths) != 1:
            return
        (path,) = paths
        labels = [batching.batch_array_to_numpy(arrays_by_path(batch)[path]) for batch in self.training.batches]
        shuffling = Remedy("with shuffled examples", transform_batches=batching.reshuffle_examples)
        fault = check_label_order(labels, f"batch{path}", shuffling)
        if fault is None:
            return

        if fault.finding.name == "constant labels" and self._may_constant_labels_be_correct():
            yield fault._replace(is_certain=False)
        else:
            yield fault

    def _may_constant_labels_be_correct(self) -> bool:
        """Return whether labels that are all equal can have a harmless explanation in this training."""
        trace = self.first_batch_trace
        if may_have_constant_targets(trace):
            return True

        # Shuffled data for classification may lack a rare class by chance.
        is_regression = trace.loss_function_calls[0].prediction_kind == "values"
        return self.training.is_shuffled and not is_regression

    def _check_prediction_dependence(self) -> Iterator[FaultSign]:
        rerunner = ModelRerunner(
            self.pass_recorder.record_predictions, self.training.batches[0], self.training.loader_batch_size
        )
        if isinstance(self.training.model, TorchModel):
            yield from find_random_evaluation(self.first_batch_trace, rerunner)
        yield from check_prediction_dependence(self.first_batch_trace, rerunner)
        if not self.has_certain_sign:
            yield from find_softmax_over_examples(self.first_batch_trace, rerunner)

    def _check_tokens(self) -> Iterator[FaultSign]:
        """Check the tokens and labels of the first examples of a text model."""
        training = self.training
        assert isinstance(training.model, TorchModel)
        examples: list[TokenizedExample] = []
        for batch in training.batches:
            if len(examples) < MIN_EXAMPLES_FOR_PATTERN:
                examples += read_tokenized_examples(batch)
        if training.tokenizer is not None:
            self.example_text = format_first_example(examples, training.model.module, training.tokenizer)
        return check_tokens_and_labels(examples, training.model.module, training.tokenizer)

    def _check_learned_targets(self) -> Iterator[FaultSign]:
        """Look for labels and sequence positions that a trained PyTorch model has not learned.

        The check reads the cross entropy of each single target on some batches. It skips other kinds of loss.
        """
        training = self.training
        model = training.model
        assert isinstance(model, TorchModel)
        results_by_batch: list[DeviceTargetResults] = []
        for seed, batch in enumerate(training.batches[: training.budget.max_batches // 2]):
            training.before_each_pass()
            with model.using_parameters(training.x, seed):
                results = read_per_target_results(model.loss_tensor(batch), batching.count_batch_examples(batch))
            if results is None:
                return
            results_by_batch.append(results)

        loss_calls = self.first_batch_trace.loss_function_calls
        location = loss_calls[0].node.location if loss_calls else ""
        has_trained_enough = count_trained_steps(training) >= MIN_STEPS_TO_LEARN_LABELS
        yield from check_learned_targets(
            results_by_batch, training.tokenizer, location, has_trained_enough=has_trained_enough
        )

    def _check_torch_setup(self) -> Iterator[FaultSign]:
        """Check a PyTorch setup: the precision, the train and eval modes, leftover gradients, and the scheduler."""
        model = self.training.model
        optimizer = self._get_torch_optimizer()
        if optimizer is None or not isinstance(model, TorchModel):
            return

        yield from torch_checks.check_half_precision_updates(model.parameters, optimizer)
        has_stepped = bool(optimizer.state) and not self.training.is_fresh
        yield from torch_checks.find_batch_norm_in_eval_mode(model.module, has_stepped)
        yield from torch_checks.find_frozen_running_statistics(model.module)
        if any(p.grad is not None for p in model.parameters.values()):
            yield from self._check_leftover_gradients(model, optimizer)

        optimizer_steps = count_optimizer_steps(optimizer)
        if optimizer_steps:
            schedules = [
                torch_checks.SchedulerState.from_scheduler(scheduler, optimizer)
                for scheduler in find_schedulers(optimizer)
            ]
            yield from torch_checks.check_scheduler_step_counts(schedules, optimizer_steps)

    def _check_leftover_gradients(self, model: TorchModel, optimizer: Optimizer) -> Iterator[FaultSign]:
        """Check that the gradients which the user's loop has left are not far larger than those of any batch."""
        training = self.training
        assert self._first_batch_gradient is not None
        largest_norm = float(self._first_batch_gradient @ self._first_batch_gradient) ** 0.5 * training.batches_per_step
        if not any(torch_checks.find_uncleared_gradients(model.parameters, optimizer, largest_norm)):
            return

        # The first batch may be an easy one.
        for i in range(1, min(len(training.batches), _MAX_NORM_BATCHES)):
            _, gradient = training.gradient(training.x, i)
            largest_norm = max(largest_norm, float(gradient @ gradient) ** 0.5)
        yield from torch_checks.find_uncleared_gradients(model.parameters, optimizer, largest_norm)

    def _check_one_step(self) -> Iterator[FaultSign]:
        """Check that one optimizer step with the first batch's finite gradient gives finite weights.

        The user's model does not change. The check is skipped if another fault is already certain.
        """
        training = self.training
        gradient = self._first_batch_gradient
        self._first_batch_gradient = None  # the step may overwrite it, and no later check needs it
        if training.optimizer is None or gradient is None or self.has_certain_sign:
            return

        with np.errstate(all="ignore"):
            new_weights = training.take_step(training.current_run, gradient).x
        if training.is_finite(training.flatten(new_weights)):
            return

        self.is_finite = False
        sentence = "weights and gradient are finite, but one step of the optimizer makes the weights NaN or inf"
        advice = "look for an eps of 0, a rate that is not finite, or NaN in a state that was loaded"
        yield make_fault_sign("optimizer step not finite", sentence, advice)

    def explain_nonfinite_trial(self, trial_steps: int, batches: range) -> list[FaultSign]:
        """Repeat a trial training run that ended in NaN or inf, and report the operation that caused the failure.

        The trial makes `trial_steps` steps, and cycles through the batch indices in `batches`. The result is empty if
        the failure does not recur, or if the training diverged first, since the learning rate is then to blame.
        """
        training = self.training
        state = training.current_run
        losses: list[float] = []
        for step in range(trial_steps):
            batch_index = batches[step % len(batches)]
            loss, gradient = training.gradient(state.x, batch_index)
            is_finite = np.isfinite(float(loss)) and training.is_finite(gradient)
            if not is_finite:
                # A failure before the first step is not caused by the trial.
                if step == 0 or self._has_exploded(losses, state.x):
                    return []
                return self._find_failing_operation(state.x, batch_index, step)

            losses.append(float(loss))
            with np.errstate(all="ignore"):
                state = training.take_step(state, gradient)
        return []

    def _find_failing_operation(self, x: PyTree, batch_index: int, step: int) -> list[FaultSign]:
        """Record the pass of a trial's `step` at the parameters `x`, and report the operation that gives NaN or inf."""
        trace = self.pass_recorder.record_trace(self.training.batches[batch_index], x, seed=batch_index, checks=True)
        faults = finite_checks.find_nonfinite_operation(trace, f"batches[{batch_index}] after {step} more steps")

        # The weights were finite before the trial, so nonfinite weights are an effect and not the cause.
        return [fault for fault in faults if fault.is_certain and fault.finding.name != "weights not finite"]

    def _has_exploded(self, losses: list[float], x: PyTree) -> bool:
        """Return whether the losses of a trial, or its largest weight at the point x, have grown a hundredfold."""
        largest_before = float(abs(self.training.flatten(self.training.x)).max())
        largest_after = float(abs(self.training.flatten(x)).max())
        has_loss_exploded = max(map(abs, losses)) > _EXPLOSION_FACTOR * abs(losses[0])
        return has_loss_exploded or not largest_after < _EXPLOSION_FACTOR * largest_before
