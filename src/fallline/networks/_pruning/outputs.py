"""Find the outputs of a model's task, and tell what each means from its name, numbers or labels."""

from __future__ import annotations

import re
from collections.abc import Mapping

import numpy as np

from ...core.errors import InputError
from ...core.models import without_tensors
from ...core.models.tensors import arrays_by_path, import_torch, is_tensor
from .network import Batch, OutputRole, Tensor

# Transformers returns these beside the answers. They describe the inside of the model, which pruning is free to change.
_INTERNAL_OUTPUT = re.compile(
    r"(hidden_states|attentions|_last_hidden_state|past_key_values|router_logits|router_probs|_model_outputs?)\b"
    r"|_outputs?\.(last_hidden_state|pooler_output|deepstack_features)"
    r"|\b(loss|losses|mems|cache|cache_params|extract_features|auxiliary_outputs|all_layer_embeddings)\b"
    r"|\b(intermediate_|enc_outputs|enc_topk|init_reference|initial_reference)"
)
_FEATURES_BEFORE_HEAD = ("last_hidden_state", "token_embeddings")
_HEAD_SUFFIXES = ("logits", "sentence_embedding")
_EMBEDDING_SUFFIXES = ("last_hidden_state", "pooler_output", "sentence_embedding", "_embeds")

# An output predicts labels if it gets more than these fractions right. Features do so only by a rare chance.
_MIN_CLASS_ACCURACY = 0.5
_MIN_BINARY_ACCURACY = 0.75
_NEGATIVE_LOGIT = -1.0  # probabilities, and regressions on targets of 0 and 1, never fall so low

_SUM_TOLERANCE = 0.01  # of probabilities, which allows for bfloat16
_MIN_PROBABILITY = 1e-7  # smaller ones underflow in float16, and decide nothing

# A trained classifier is this sure of most examples. The softmax of standardized targets or of features is not.
_MIN_CONFIDENCE = 0.8
_MAX_LOGIT = 200.0  # larger numbers are quantities in their own units
_MAX_CLASSES_PER_POSITION = 32  # a wider vector for each token or pixel holds features or a vocabulary


def select_task_outputs(result: object) -> dict[str, Tensor]:
    """Return the floating tensors of a PyTorch module's result that answer its task, by name, the main one first."""
    if isinstance(result, tuple) and (fields := getattr(result, "_fields", ())):
        result = dict(zip(fields, result, strict=True))
    arrays = arrays_by_path(result)
    if not arrays and hasattr(result, "logits"):
        arrays = arrays_by_path({"logits": getattr(result, "logits", None), **getattr(result, "__dict__", {})})

    # The path `['boxes'][0]` becomes the name `boxes.0`.
    tensors = {
        re.sub(r"['\]]", "", path).replace("[", ".").removeprefix("."): array
        for path, array in arrays.items()
        if is_tensor(array) and array.is_floating_point()
    }
    if not tensors:
        got = f"one that returns {type(result).__name__}"
        raise InputError("model", got, expected="floating tensors as outputs")

    names = [name for name in tensors if tensors[name].ndim] or list(tensors)
    names = [name for name in names if not _INTERNAL_OUTPUT.search(name)] or names[:1]
    if any(name.endswith(_HEAD_SUFFIXES) for name in names):
        names = [name for name in names if name not in _FEATURES_BEFORE_HEAD]
    names.sort(key=lambda name: name not in ("logits", "sentence_embedding"))
    return {name: tensors[name] for name in names}


def infer_role_from_name(name: str, shape: tuple[int, ...], config: object = None) -> OutputRole:
    """Tell what an output means from the names that Transformers uses, and from the model's `config`, if it has one."""
    if name.endswith(_EMBEDDING_SUFFIXES) and len(shape) > 1:
        return OutputRole.EMBEDDINGS
    if name.endswith(("start_logits", "end_logits")) and len(shape) == 2:
        return OutputRole.POSITIONS

    # Maps of logits under a longer name are masks, whose channels do not compete as classes do.
    is_map = len(shape) > 3
    if "logits" not in name.split(".") and (is_map or not name.endswith("_logits")):
        return OutputRole.VALUES

    problem_type = getattr(config, "problem_type", None)
    if problem_type == "regression":
        return OutputRole.VALUES
    if problem_type == "multi_label_classification":
        return OutputRole.LABELS

    # Transformers also calls the single score of a regression or a reranker a logit.
    if len(shape) < 2 or shape[1 if is_map else -1] == 1:
        return OutputRole.VALUES if hasattr(config, "problem_type") else OutputRole.LABELS
    return OutputRole.CLASSES


def infer_roles_from_data(outputs: Mapping[str, Tensor], batch: Batch, arguments: object) -> dict[str, OutputRole]:
    """Return the roles that the outputs show on a batch. Its labels are its arrays beside the model's `arguments`."""
    input_ids = {id(array) for array in arrays_by_path(arguments).values()}
    label_arrays = [_as_numpy(array) for array in arrays_by_path(batch).values() if id(array) not in input_ids]
    arrays = {name: _as_numpy(output) for name, output in outputs.items() if output.ndim and 0 not in output.shape}

    roles = {
        name: _infer_role_from_values(array, label_arrays)
        for name, array in arrays.items()
        if "logits" not in name and not name.endswith(_EMBEDDING_SUFFIXES)
    }

    # Labels belong to the output that predicts them best. Another may get most of them right by chance.
    for labels in label_arrays:
        matches = {name: match for name, array in arrays.items() if (match := _match_labels(array, labels))}
        best_accuracy = max((accuracy for _, accuracy in matches.values()), default=0)
        roles |= {name: role for name, (role, accuracy) in matches.items() if accuracy == best_accuracy}
    return roles


def convert_probabilities(rows: Tensor, role: OutputRole) -> tuple[Tensor, OutputRole]:
    """Turn the rows of an output into logits of classes if they are probabilities, and return them with their role."""
    if role is not OutputRole.PROBABILITIES:
        return rows, role
    xp = import_torch() if is_tensor(rows) else np
    return xp.log(rows.clip(_MIN_PROBABILITY)), OutputRole.CLASSES


def _infer_role_from_values(output: np.ndarray, label_arrays: list[np.ndarray]) -> OutputRole:
    """Recognize the probabilities of classes, their logarithms, and what may be logits."""
    class_axis = _find_class_axis(output)
    width = output.shape[class_axis]
    if output.ndim < 2 or width < 2 or (output.ndim > 2 and width > _MAX_CLASSES_PER_POSITION):
        return OutputRole.VALUES
    largest = output.max(class_axis)
    if not (abs(largest) < _MAX_LOGIT).all():
        return OutputRole.VALUES

    if output.min() >= 0 and np.allclose(output.sum(class_axis), 1, atol=_SUM_TOLERANCE):
        return OutputRole.PROBABILITIES
    log_sums = np.logaddexp.reduce(output, class_axis)
    if np.allclose(log_sums, 0, atol=_SUM_TOLERANCE):
        return OutputRole.CLASSES

    has_targets = any(labels.shape == output.shape for labels in label_arrays)
    is_confident = np.median(np.exp(largest - log_sums)) > _MIN_CONFIDENCE
    may_be_logits = is_confident and output.min() < _NEGATIVE_LOGIT and not has_targets
    return OutputRole.VALUES_OR_CLASSES if may_be_logits else OutputRole.VALUES


def _match_labels(logits: np.ndarray, labels: np.ndarray) -> tuple[OutputRole, float] | None:
    """Return the role in which an output predicts the labels, with its accuracy, or None if it does not."""
    if not (logits < _NEGATIVE_LOGIT).any():
        return None

    if logits.ndim <= 2 and labels.squeeze().shape == logits.squeeze().shape and np.isin(labels, (0, 1)).all():
        table = labels.reshape(len(logits), -1)
        is_one_hot = table.shape[1] > 1 and (table.sum(1) == 1).all()
        if not is_one_hot:
            accuracy = float(np.mean((logits.reshape(table.shape) > 0) == table))
            return (OutputRole.LABELS, accuracy) if accuracy > _MIN_BINARY_ACCURACY else None
        labels = table.argmax(1)

    class_axis = _find_class_axis(logits)
    predictions = logits.argmax(class_axis).squeeze()
    labels = labels.squeeze()
    if logits.shape[class_axis] < 2 or labels.dtype.kind not in "iub" or labels.shape != predictions.shape:
        return None

    # Negative labels mark padding.
    accuracy = int((predictions == labels).sum()) / max(int((labels >= 0).sum()), 1)
    return (OutputRole.CLASSES, accuracy) if accuracy > _MIN_CLASS_ACCURACY else None


def _find_class_axis(output: np.ndarray) -> int:
    return 1 if output.ndim > 3 else -1


def _as_numpy(array: Tensor) -> np.ndarray:
    return np.asarray(without_tensors(array))
