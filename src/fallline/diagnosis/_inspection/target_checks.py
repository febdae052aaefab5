"""Split a PyTorch cross entropy by target, to find labels and positions that the model does not learn."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from ...core.models._torch_gradients import walk_autograd_graph
from ...core.models._torch_private import read_ignored_label, read_saved_tensor
from ...core.models.tensors import as_array, import_torch
from .examples import Tokenizer, describe_token
from .signs import FaultSign, make_fault_sign, make_warning_sign

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

MIN_STEPS_TO_LEARN_LABELS = 100  # after which a frequent label has had its chance, even behind a warm-up
# nodes of autograd's graph behind the loss, among which its cross entropy is looked for
_MAX_SEARCHED_AUTOGRAD_NODES = 12
_MIN_TARGETS = 24  # of one label or position: a model that is right on a fifth of them misses all in 1 of 200 cases
_LEARNED_LOSS_FRACTION = 0.5  # of the loss of guessing by frequency: below this, the other targets count as learned
_MIN_EXCESS_LOSS = 0.5  # nats above the loss of guessing by frequency, which a trainable bias alone would remove
_NUM_LEADING_POSITIONS = 4  # of the labeled part of a sequence, which are judged one by one: masks fail at its ends
_MAX_CLASSES = 100  # of a classifier whose classes should all occur; with more, rare ones are usual
_TARGETS_PER_CLASS = 20  # on average: a class with a quarter of the mean frequency is then missed in under 1% of cases

_MAX_TARGETS_ON_DEVICE = 2**16  # of a batch, whose results then take 1 MB there
_LAST_POSITION = -1  # the code for the last labeled token of a sequence, in `PerTargetResults.positions`
_MIN_OCCURRENCES_PER_LABEL = 4  # on average, from which the frequencies of the labels count as reliable


class PerTargetResults(NamedTuple):
    """The targets that a cross entropy counts, with one entry for each in every array.

    `losses` are the negative log probabilities of the `labels`, and `is_predicted_correctly` says whether a label is
    the most likely class. `positions` count from the first labeled token of a sequence, with -1 for the last one; they
    are None if an example has a single target.
    """

    labels: np.ndarray
    losses: np.ndarray
    is_predicted_correctly: np.ndarray
    positions: np.ndarray | None
    num_classes: int


class DeviceTargetResults(NamedTuple):
    """Labels, losses, correctness and validity of all targets, as the rows of a tensor that nothing has waited for."""

    rows: Tensor
    num_examples: int
    num_classes: int


def read_per_target_results(loss: Tensor, num_examples: int) -> DeviceTargetResults | None:
    """Return the label, the loss and the correctness of each target that a PyTorch cross entropy does not ignore.

    They are read from the tensors that the cross entropy has saved for the backward pass. Return None if these tensors
    are unavailable. `num_examples` is the batch size, by which the targets are split into sequences.
    """
    saved = _read_saved_cross_entropy_inputs(loss)
    if saved is None:
        return None
    log_probabilities, labels, ignore_index = saved

    class_count = log_probabilities.shape[1]
    is_valid_label = (labels >= 0) & (labels < class_count)
    if 0 <= ignore_index < class_count:
        is_valid_label &= labels != ignore_index
    label_log_probabilities = log_probabilities.gather(1, labels.clamp(0, class_count - 1).unsqueeze(1)).squeeze(1)
    is_correct = log_probabilities.argmax(1) == labels

    # Stack the four results as floats, so that a single copy brings them from the device to the host.
    results = (labels, -label_log_probabilities, is_correct, is_valid_label)
    stacked_results = import_torch().stack([result.float().flatten() for result in results])
    if labels.numel() > _MAX_TARGETS_ON_DEVICE:
        stacked_results = stacked_results.cpu()
    return DeviceTargetResults(stacked_results, num_examples, class_count)


def _copy_to_host(results: DeviceTargetResults) -> PerTargetResults:
    stacked_results, num_examples, class_count = results
    host_labels, host_losses, host_is_correct, host_is_valid = as_array(stacked_results)
    is_kept = host_is_valid.astype(bool)

    target_count = len(host_labels)
    has_sequences = 0 < num_examples < target_count and target_count % num_examples == 0
    positions = _compute_sequence_positions(is_kept.reshape(num_examples, -1)) if has_sequences else None
    return PerTargetResults(
        labels=host_labels[is_kept].astype(int),
        losses=host_losses[is_kept],
        is_predicted_correctly=host_is_correct[is_kept].astype(bool),
        positions=positions,
        num_classes=class_count,
    )


def _read_saved_cross_entropy_inputs(loss: Tensor) -> tuple[Tensor, Tensor, int] | None:
    """Return the log probabilities, the labels and the `ignore_index` that a cross entropy has saved for autograd.

    Return None if no cross entropy is among the last operations of `loss`, or if its tensors cannot be read cheaply.
    """
    nearest_nodes = itertools.islice(walk_autograd_graph(loss), _MAX_SEARCHED_AUTOGRAD_NODES)
    nll_node = next((node for node in nearest_nodes if type(node).__name__.startswith("NllLoss")), None)
    if nll_node is None:
        return None

    saved_input = read_saved_tensor(nll_node, "self")
    labels = read_saved_tensor(nll_node, "target")
    if saved_input is None or labels is None:
        return None

    log_probabilities = saved_input.detach()
    if type(log_probabilities) is not import_torch().Tensor or log_probabilities.is_meta or log_probabilities.ndim < 2:
        return None
    return log_probabilities, labels, read_ignored_label(nll_node)


def _compute_sequence_positions(is_counted: np.ndarray) -> np.ndarray:
    """Return the `PerTargetResults.positions` of the true entries of a mask that has one row for each sequence."""
    positions = np.cumsum(is_counted, axis=1) - 1
    is_last = positions == positions[:, -1:]
    return np.where(is_last, _LAST_POSITION, positions)[is_counted]


def check_learned_targets(
    batches: Sequence[DeviceTargetResults], tokenizer: Tokenizer | None, location: str, *, has_trained_enough: bool
) -> Iterator[FaultSign]:
    """Yield signs of classes that never occur as a label, and of labels or positions that the model does not learn.

    **Arguments:**
    - `batches`: the per-target results of several batches.
    - `location`: where the loss function is called, for the messages.
    - `has_trained_enough`: whether the training has been long enough for an unlearned label to be a fault.
    """
    if not batches:
        return
    targets = _pool_target_results([_copy_to_host(batch) for batch in batches])
    if not targets.labels.size or not np.isfinite(targets.losses).all():
        return

    are_labels_tokens = tokenizer is not None and targets.num_classes > _MAX_CLASSES
    label_tokenizer = tokenizer if are_labels_tokens else None
    yield from _find_single_class(targets, location)
    yield from _find_absent_classes(targets, location)
    yield from _find_unlearned_label(targets, label_tokenizer, location, has_trained_enough=has_trained_enough)
    yield from _find_unlearned_position(targets, location)


def _pool_target_results(batches: Sequence[PerTargetResults]) -> PerTargetResults:
    """Concatenate the results of all batches that have the same number of classes as the last batch."""
    num_classes = batches[-1].num_classes
    matching = [batch for batch in batches if batch.num_classes == num_classes]
    positions = [batch.positions for batch in matching if batch.positions is not None]
    return PerTargetResults(
        labels=np.concatenate([batch.labels for batch in matching]),
        losses=np.concatenate([batch.losses for batch in matching]),
        is_predicted_correctly=np.concatenate([batch.is_predicted_correctly for batch in matching]),
        positions=np.concatenate(positions) if len(positions) == len(matching) else None,
        num_classes=num_classes,
    )


def _compute_frequency_baseline(labels: np.ndarray) -> np.ndarray:
    """Return the loss of each label under a model that predicts only how often each label occurs."""
    counts = np.bincount(labels)
    return np.log(len(labels) / counts[labels])


def _find_single_class(targets: PerTargetResults, location: str) -> Iterator[FaultSign]:
    """Warn of tokens or pixels whose counted labels are all one class. A contrastive loss may intend that."""
    if targets.positions is not None and len(targets.labels) >= _MIN_TARGETS and np.ptp(targets.labels) == 0:
        sentence = f"all {len(targets.labels)} labels that the loss counts are the class {targets.labels[0]}"
        advice = "check how the labels are made, and that ignore_index or a mask does not remove the other classes"
        yield make_warning_sign("constant labels", sentence, advice, location)


def _find_absent_classes(targets: PerTargetResults, location: str) -> Iterator[FaultSign]:
    """Report as a possible fault that some output classes of a classifier never occur among the labels.

    The fault is uncertain, since those classes may just be rare. `location` names the loss function in the message.
    """
    label_count = len(targets.labels)
    class_count = targets.num_classes
    has_one_label_per_example = targets.positions is None
    is_classifier = has_one_label_per_example and class_count <= _MAX_CLASSES

    # With too few labels for each class, a class could be absent by chance.
    if not is_classifier or label_count < _TARGETS_PER_CLASS * class_count:
        return

    absent_classes = np.setdiff1d(np.arange(class_count), targets.labels)
    if absent_classes.size == 0:
        return

    sentence = (
        f"{absent_classes.size} of {class_count} classes are none of {label_count} labels, "
        f"the first of them class {absent_classes[0]}"
    )
    advice = "number the classes from 0, and give the model one output for each"
    report = make_fault_sign("class never a label", sentence, advice, location, is_certain=False)

    # Unused outputs do not prevent learning, so they must not be blamed if the training stalls.
    yield report._replace(can_explain_stall=False)


def _are_other_targets_learned(targets: PerTargetResults, is_suspect: np.ndarray) -> bool:
    """Return whether the targets outside a mask have a far lower loss than guessing by frequency has."""
    if is_suspect.all():
        return False
    guessing = _compute_frequency_baseline(targets.labels)
    return bool(targets.losses[~is_suspect].mean() < _LEARNED_LOSS_FRACTION * guessing[~is_suspect].mean())


def _find_unlearned_label(
    targets: PerTargetResults, tokenizer: Tokenizer | None, location: str, *, has_trained_enough: bool
) -> Iterator[FaultSign]:
    """Warn of a frequent label that is never predicted correctly, while the model has learned the other labels.

    The label's mean loss must exceed −log(its frequency), which a model that only knows the frequencies would reach.
    The warning becomes a certain fault if the excess is large and the training has been long enough.
    """
    counts = np.bincount(targets.labels)
    correct_counts = np.bincount(targets.labels, targets.is_predicted_correctly)
    always_missed_labels = np.flatnonzero((counts >= _MIN_TARGETS) & (correct_counts == 0))

    # These two arrays have an entry for each always missed label. Here −log(frequency) = log(total / count).
    mean_losses = np.bincount(targets.labels, targets.losses)[always_missed_labels] / counts[always_missed_labels]
    excess_losses = mean_losses - np.log(len(targets.labels) / counts[always_missed_labels])

    is_suspect = np.isin(targets.labels, always_missed_labels[excess_losses > 0])
    if not is_suspect.any() or not _are_other_targets_learned(targets, is_suspect):
        return

    worst = int(np.argmax(excess_losses))
    label = int(always_missed_labels[worst])
    noun = "class" if targets.positions is None else "token"
    sentence = (
        f"the {noun} {describe_token(label, tokenizer)} is the label {counts[label]} times and never the prediction: "
        f"its loss is {mean_losses[worst]:.3g}, and that of the other labels {targets.losses[~is_suspect].mean():.3g}"
    )
    advice = (
        "train its row of the output layer, as by modules_to_save in PEFT; "
        "if that is trained, check the label's weight in the loss and its examples"
    )
    warning = make_warning_sign("label stays unlearned", sentence, advice, location)
    yield warning._replace(is_certain=has_trained_enough and excess_losses[worst] > _MIN_EXCESS_LOSS)


def _find_unlearned_position(targets: PerTargetResults, location: str) -> Iterator[FaultSign]:
    """Report a sequence position at which the model is never right, although it has learned the other positions.

    The first few labeled positions and the last position are tested. The loss at the position must clearly exceed the
    loss of guessing.
    """
    if targets.positions is None:
        return
    for position in (*range(_NUM_LEADING_POSITIONS), _LAST_POSITION):
        is_at_position = targets.positions == position
        count = int(is_at_position.sum())
        if count < _MIN_TARGETS or targets.is_predicted_correctly[is_at_position].any():
            continue

        mean_loss = targets.losses[is_at_position].mean()
        guessing_loss = _estimate_guessing_loss(targets.labels[is_at_position], targets.num_classes)
        if mean_loss > guessing_loss + _MIN_EXCESS_LOSS and _are_other_targets_learned(targets, is_at_position):
            label_name = "the last label" if position == _LAST_POSITION else f"label number {position + 1}"
            sentence = (
                f"{label_name} of a sequence is never predicted in {count} examples: its loss is {mean_loss:.3g}, "
                f"and that of the other positions {targets.losses[~is_at_position].mean():.3g}"
            )
            advice = "check the mask and the shift of the labels there, and that the input before it is no padding"
            yield make_warning_sign("position stays unlearned", sentence, advice, location)
            return


def _estimate_guessing_loss(labels: np.ndarray, class_count: int) -> float:
    """Return the cross entropy of guessing `labels` by their frequencies, or uniformly if there are too few labels."""
    are_frequencies_reliable = len(labels) >= _MIN_OCCURRENCES_PER_LABEL * len(np.unique(labels))
    if are_frequencies_reliable:
        return _compute_frequency_baseline(labels).mean()
    return math.log(class_count)
