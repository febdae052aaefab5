"""Check the start of a fine-tuning: that pretrained weights were loaded, and that the right ones are trained."""

from __future__ import annotations

import importlib
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from ...core.models.tensors import import_torch
from ..result import format_name_list
from .graph import Trace, find_producer, has_parameter_operand, walk_ancestors
from .signs import FaultSign, make_fault_sign, make_warning_sign

if TYPE_CHECKING:
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]

CHECKPOINT_NOT_LOADED = "checkpoint not loaded"
_MIN_NO_GRADIENT_FRACTION = (
    0.6  # of the trainable matrices; before LoRA's first step, half of its matrices have no gradient
)
_INITIAL_STD_TOLERANCE = (
    0.2  # relative difference from the configured standard deviation, in a head of a few dozen entries
)


def check_state_dict_keys(module: nn.Module, given_keys: Collection[str], location: str) -> FaultSign | None:
    """Return the sign for a call of `load_state_dict` in which no key names an entry of the module; else None."""
    module_keys = module.state_dict().keys()
    if not given_keys or not module_keys or not module_keys.isdisjoint(given_keys):
        return None
    sentence = (
        f"load_state_dict has loaded none of its {len(given_keys)} keys into {type(module).__name__}: "
        f"they look like {next(iter(given_keys))!r}, and the model's like {next(iter(module_keys))!r}"
    )
    return make_fault_sign(
        CHECKPOINT_NOT_LOADED, sentence, "remove or add the prefix of the keys, and pass strict=True", location
    )


def check_pretrained_weights(model: nn.Module) -> Iterator[FaultSign]:
    """Yield a sign if a Hugging Face Transformers model has no pretrained weights.

    Such a model still has the initial weights in all its normalization layers. The fault is certain if the model names
    a checkpoint whose keys do not match. Otherwise the model may be meant to learn from scratch.
    """
    transformer = next((part for part in model.modules() if hasattr(part, "_init_weights") and _has_config(part)), None)
    if transformer is None or not _has_untrained_norm_layers(transformer):
        return
    name = type(transformer).__name__
    sentence = f"the normalization layers of {name} have their initial weights, so it is not a pretrained model"
    folder = str(getattr(transformer, "name_or_path", ""))

    stored_keys = _read_checkpoint_keys(Path(folder)) if folder else []
    if _are_all_keys_foreign(stored_keys, transformer):
        sentence += (
            f": none of the {len(stored_keys)} keys of its checkpoint, such as {stored_keys[0]!r}, is one of its"
        )
        advice = "load the checkpoint with the class that saved it, or remove the prefix of its keys"
        yield make_fault_sign(CHECKPOINT_NOT_LOADED, sentence, advice, location=name)
        return

    # The missing weights are suspicious only in fine-tuning, which a named checkpoint or frozen parameters suggest.
    is_partly_frozen = any(not parameter.requires_grad for parameter in transformer.parameters())
    seems_fine_tuned = bool(folder) or is_partly_frozen
    advice = "to fine-tune, use from_pretrained and not the configuration, and load checkpoints with strict=True"
    sign = make_fault_sign(CHECKPOINT_NOT_LOADED, sentence, advice, location=name, is_certain=False)
    yield sign._replace(is_doubt=seems_fine_tuned, can_explain_stall=seems_fine_tuned)


def _are_all_keys_foreign(stored_keys: Collection[str], transformer: nn.Module) -> bool:
    """Return whether a checkpoint has keys, and none of them names an entry of the model's state dictionary."""
    # Compare the keys without the base model's prefix, which checkpoints may or may not have.
    prefix = f"{getattr(transformer, 'base_model_prefix', '')}."
    model_keys = {key.removeprefix(prefix) for key in transformer.state_dict()}
    return bool(stored_keys) and model_keys.isdisjoint(key.removeprefix(prefix) for key in stored_keys)


def _has_config(module: nn.Module) -> bool:
    return hasattr(getattr(module, "config", None), "to_json_string")


def _has_untrained_norm_layers(module: nn.Module) -> bool:
    """Return whether a module has normalization layers, and the weights of each are constant, as they are at first."""
    torch = import_torch()
    norms = [part for part in module.modules() if "Norm" in type(part).__name__]
    weights = [weight for norm in norms for name, weight in norm.named_parameters(recurse=False) if name == "weight"]
    readable = [weight.detach() for weight in weights if type(weight.data) is torch.Tensor and not weight.is_meta]
    is_constant = [
        (weight == weight.flatten()[0]).all().to(readable[0].device) for weight in readable if weight.numel()
    ]
    return bool(is_constant) and bool(torch.stack(is_constant).all())


def _read_checkpoint_keys(folder: Path) -> list[str]:
    """Return the keys of the checkpoint in a folder of `save_pretrained`, from the headers of its files."""
    keys: list[str] = []
    for file in sorted(folder.glob("model*.safetensors")):
        with importlib.import_module("safetensors").safe_open(file, "pt") as checkpoint:
            keys += checkpoint.keys()
    return keys


def find_frozen_random_head(trace: Trace, model: nn.Module) -> Iterator[FaultSign]:
    """Yield a sign if the last layer of a Hugging Face classifier is frozen at its random initial weights.

    Adapters can still learn through such a head, but they are saved without it, and the next load draws another one.
    Language models, which have output embeddings, are not checked.
    """
    has_vocabulary = getattr(model, "get_output_embeddings", lambda: None)() is not None
    initial_deviation = getattr(getattr(model, "config", None), "initializer_range", None)
    if has_vocabulary or not isinstance(initial_deviation, float) or not trace.loss_function_calls:
        return

    # Walk back from the predictions to the last operation with parameters. It must be a single linear layer.
    after_head = walk_ancestors(
        [trace.loss_function_calls[0].prediction_node], lambda node: not has_parameter_operand(node)
    )
    heads = [node for node in after_head if has_parameter_operand(node)]
    if len(heads) != 1 or heads[0].op != "linear":
        return

    # The head is frozen if none of its parameters takes a gradient.
    head_parameters = [leaf for leaf in map(find_producer, heads[0].inputs) if leaf.op == "parameter"]
    if not head_parameters or any(leaf.passes_gradient for leaf in head_parameters):
        return

    parameters = dict(model.named_parameters())
    if all(
        leaf.name in parameters and _is_freshly_initialized(parameters[leaf.name], initial_deviation)
        for leaf in head_parameters
    ):
        layer = head_parameters[0].name.rpartition(".")[0]
        sentence = f"the last layer {layer} is frozen, and has the random weights of a new layer"
        advice = f"train it; in PEFT, set task_type or pass modules_to_save=[{layer.rpartition('.')[2]!r}]"
        yield make_fault_sign("untrained head frozen", sentence, advice, heads[0].location)


def _is_freshly_initialized(parameter: Tensor, deviation: float) -> bool:
    """Return whether a parameter looks new: a bias of zeros, or a matrix with the configured standard `deviation`."""
    if parameter.ndim == 1:
        return not bool(parameter.any())
    return abs(float(parameter.detach().float().std()) / deviation - 1) < _INITIAL_STD_TOLERANCE


def find_matrices_without_gradient(
    parameters: Mapping[str, Tensor], names_without_gradient: Collection[str], *, are_gradients_zero: bool = False
) -> Iterator[FaultSign]:
    """Yield a sign if most trainable weight matrices get no gradient, while some other parameters get a gradient.

    `are_gradients_zero` says that the gradients of `names_without_gradient` exist, but are exactly 0.
    """
    trainable = [name for name, parameter in parameters.items() if parameter.requires_grad]
    matrices = [name for name in trainable if parameters[name].ndim > 1]
    affected = [name for name in matrices if name in names_without_gradient]
    if len(affected) <= _MIN_NO_GRADIENT_FRACTION * len(matrices):
        return
    if all(name in names_without_gradient for name in trainable):
        return

    # A model may carry parts that it does not use. But unused parts have no gradient at all, rather than zeros. And in
    # a partly frozen model, the trainable parts were chosen on purpose.
    is_partly_frozen = len(trainable) < len(parameters)
    is_suspicious = are_gradients_zero or is_partly_frozen
    if not is_suspicious:
        return

    sentence = f"{len(affected)} of the {len(matrices)} trainable matrices, {format_name_list(affected)}, "
    sentence += "have a gradient of exactly 0" if are_gradients_zero else "get no gradient"
    advice = (
        "look for adapters that are disabled, merged or initialized to 0; "
        "with gradient checkpointing, pass use_reentrant=False or call enable_input_require_grads()"
    )
    sign = make_warning_sign("no gradient", sentence, advice, location=affected[0])
    yield sign._replace(is_certain=is_partly_frozen)
