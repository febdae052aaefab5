"""Find the outputs of a model's task in its result, and tell what each means from its name or from the labels."""

from __future__ import annotations

import re
from collections.abc import Mapping

import numpy as np

from ...core.errors import InputError
from ...core.models import without_tensors
from ...core.models.tensors import arrays_by_path, is_tensor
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


def infer_roles_from_labels(outputs: Mapping[str, Tensor], batch: Batch, arguments: object) -> dict[str, OutputRole]:
    """Return the roles of the outputs that predict a batch's labels: its arrays beside the model's `arguments`."""
    input_ids = {id(array) for array in arrays_by_path(arguments).values()}
    label_arrays = [array for array in arrays_by_path(batch).values() if id(array) not in input_ids]

    roles = {}
    for labels in map(_as_numpy, label_arrays):
        for name, output in outputs.items():
            logits = _as_numpy(output)
            if not (logits.ndim and (logits < _NEGATIVE_LOGIT).any()):
                continue
            if _predicts_classes(logits, labels):
                roles[name] = OutputRole.CLASSES
            elif _predicts_binary_labels(logits, labels):
                roles[name] = OutputRole.LABELS
    return roles


def _predicts_classes(logits: np.ndarray, labels: np.ndarray) -> bool:
    """Whether `labels` are numbers of classes, most of which have the largest logit. Negative ones mark padding."""
    class_axis = 1 if logits.ndim > 3 else -1
    predictions = logits.argmax(class_axis)
    if logits.shape[class_axis] < 2 or labels.dtype.kind not in "iu" or labels.shape != predictions.shape:
        return False
    return bool((predictions == labels).sum() > _MIN_CLASS_ACCURACY * (labels >= 0).sum())


def _predicts_binary_labels(logits: np.ndarray, labels: np.ndarray) -> bool:
    """Whether `labels` has a 0 or 1 for each logit, which is mostly told by its sign, and is no one-hot encoding."""
    if logits.ndim > 2 or labels.squeeze().shape != logits.squeeze().shape or not np.isin(labels, (0, 1)).all():
        return False
    table = labels.reshape(len(logits), -1)
    is_one_hot = table.shape[1] > 1 and (table.sum(1) == 1).all()
    accuracy = np.mean((logits.reshape(table.shape) > 0) == table)
    return bool(accuracy > _MIN_BINARY_ACCURACY and not is_one_hot)


def _as_numpy(array: Tensor) -> np.ndarray:
    return np.asarray(without_tensors(array))
