"""What may surround the weights of a PyTorch model: wrappers, quantization, offloading, and the adapters of PEFT."""

from __future__ import annotations

import collections
import copy
import dataclasses
import functools
import importlib
import os
import re
from collections.abc import Callable, Collection

from ...core.errors import InputError, summarize_error, warn_user
from ...core.models._hugging_face_private import forget_adapters, is_offloaded
from ...core.models._torch_copy import copy_module
from ...core.models._torch_private import get_uncompiled_module, has_packed_weights
from ...core.models.tensors import import_torch
from ...core.models.torch_random import preserving_random_state
from .blocks import path_after_deletion
from .network import Model, Tensor
from .result import PrunedModel

_PACKED_WEIGHT_THRESHOLD = 2**24  # no table of indices has such an entry, but weights that are packed into 32 bits do
_PEFT_PREFIX = "base_model.model."
_ADAPTER_PATH_PATTERN = re.compile(
    r"\.(base_layer|modules_to_save\.[^.]+)(?=\.)"
)  # what PEFT inserts into a weight's path


def strip_module_wrappers(module: Model) -> Model:
    """Return the module inside the wrappers of `torch.compile` and of data parallelism."""
    torch = import_torch()
    if isinstance(module, torch.jit.ScriptModule):
        raise InputError("model", got="a TorchScript module", expected="the module from which it was made")
    if isinstance(module, torch.nn.DataParallel | torch.nn.parallel.DistributedDataParallel):
        return strip_module_wrappers(module.module)
    uncompiled = get_uncompiled_module(module)
    return module if uncompiled is None else strip_module_wrappers(uncompiled)


def check_plain_weights(module: Model) -> None:
    """Raise `InputError` for a quantized or offloaded model, most of whose weights pruning would not see."""
    for prefix, part in module.named_modules():
        name = prefix or type(part).__name__
        if is_offloaded(part):
            expected = "a model whose weights are all in memory: load it without `device_map`"
            raise InputError("model", got=f"one whose weights are offloaded, as in {name}", expected=expected)
        if _is_quantized(part):
            expected = "floating-point weights: prune the original model, and quantize the result"
            raise InputError("model", got=f"one that is quantized, as in {name}", expected=expected)


def _is_quantized(module: Model) -> bool:
    """Whether a PyTorch module is marked as quantized, or has quantized weights. Its submodules are not inspected."""
    torch = import_torch()

    # The quantized models of Transformers have an `hf_quantizer`.
    if has_packed_weights(module) or getattr(module, "hf_quantizer", None) is not None:
        return True

    def is_quantized_parameter(tensor: Tensor) -> bool:
        """Whether a parameter has a dtype or a class that only quantized weights have."""
        has_8_bits = tensor.element_size() == 1 and tensor.dtype != torch.bool
        is_from_quantization_library = type(tensor).__module__.startswith(("torchao", "optimum.quanto"))
        is_packed = tensor.dtype in (torch.int16, torch.int32)  # Each such integer holds several small weights.
        return has_8_bits or is_from_quantization_library or is_packed

    def is_quantized_buffer(tensor: Tensor) -> bool:
        """Whether a buffer holds quantized weights. Ordinary buffers of integers have smaller entries."""
        if tensor.dtype in (torch.int8, torch.uint8):
            return int(tensor.max()) > 1  # A mask has only zeros and ones.
        if tensor.dtype == torch.int32:
            return int(tensor.max()) > _PACKED_WEIGHT_THRESHOLD  # A table of indices stays below this.
        return False

    # The weights are matrices among the module's parameters, or else among its buffers.
    parameters = [
        parameter
        for parameter in module.parameters(recurse=False)
        if not torch.nn.parameter.is_lazy(parameter) and parameter.ndim > 1
    ]
    if parameters:
        return any(map(is_quantized_parameter, parameters))
    buffers = [b for b in module.buffers(recurse=False) if not torch.nn.parameter.is_lazy(b) and not b.is_meta]
    return any(is_quantized_buffer(buffer) for buffer in buffers if buffer.ndim > 1 and buffer.numel())


def has_adapters(module: Model) -> bool:
    """Whether PEFT has added adapters to a module."""
    return any(map(_is_adapted_layer, module.modules())) or _is_peft_model(module)


def _is_adapted_layer(module: Model) -> bool:
    return hasattr(type(module), "unload_and_optionally_merge_module") or hasattr(type(module), "get_base_layer")


def _is_peft_model(module: Model) -> bool:
    return any(kind.__name__ == "PeftModel" for kind in type(module).__mro__)


def prune_with_adapters(
    module: Model, where: Callable[[str], bool] | None, prune: Callable[[Model, Callable | None], PrunedModel]
) -> PrunedModel:
    """Merge a model's PEFT adapters into a copy of its base model, and call `prune(base, where)` on that copy.

    If `module` is a `PeftModel`, the pruned model is wrapped as a `PeftModel` again. Its new adapters have no effect
    until they are trained. Its `save_pretrained` stores the whole model, so that the pruned weights are not lost.
    """
    is_peft_model = _is_peft_model(module)

    # A learned prompt cannot be merged into weights, so such a model is pruned as it is.
    if is_peft_model and module.active_peft_config.is_prompt_learning:
        result = prune(module, where)
        note = "`save_pretrained` stores the learned prompt alone: save `get_base_model()` too, which is the pruned one"
        warn_user(note)
        return dataclasses.replace(result, warnings=(*result.warnings, note))

    prefix = _PEFT_PREFIX if is_peft_model else ""

    # Merging shortens the paths of the weights, as from "base_model.model.fc.base_layer.weight" to "fc.weight". The
    # user's `where` expects the long paths.
    long_path_by_short_path = {}
    for long_path, _ in module.named_parameters():
        short_path = _ADAPTER_PATH_PATTERN.sub("", long_path).removeprefix(prefix)
        long_path_by_short_path[short_path] = long_path

    def select_by_old_path(short_path: str) -> bool:
        return where is None or where(long_path_by_short_path.get(short_path, short_path))

    result = prune(merge_adapters(module), None if where is None else select_by_old_path)
    return _add_identity_adapters(result, module, long_path_by_short_path) if is_peft_model else result


def merge_adapters(module: Model) -> Model:
    """Return a copy of the base model whose weights include the effect of the active adapters."""
    merged = copy_module(module.get_base_model() if _is_peft_model(module) else module)
    try:
        _untie_adapted_weights(merged)
        _merge_layers(merged)
    except (NotImplementedError, ValueError, AttributeError, TypeError) as error:
        got = f"one whose adapters cannot be merged ({summarize_error(error)})"
        raise InputError("model", got, expected="adapters such as LoRA, or the base model") from error
    return merged


def _untie_adapted_weights(module: Model) -> None:
    """Give each adapted layer weights of its own, so that merging does not change an embedding that is tied to it."""
    uses = collections.Counter(id(p) for _, p in module.named_parameters(remove_duplicate=False))
    for layer in module.modules():
        base = layer.get_base_layer() if hasattr(type(layer), "get_base_layer") else None
        if base is not None and uses[id(getattr(base, "weight", None))] > 1:
            base.weight = import_torch().nn.Parameter(base.weight.detach().clone(), base.weight.requires_grad)
            for part in module.modules():
                if getattr(getattr(part, "config", None), "tie_word_embeddings", False):
                    part.config.tie_word_embeddings = False


def _merge_layers(module: Model) -> None:
    """Replace each adapted layer in a module by a plain one with the same function, in place."""
    for name, child in list(module.named_children()):
        while _is_adapted_layer(child) or _is_peft_model(child):
            child = child.get_base_model() if _is_peft_model(child) else _merge_layer(child)
            setattr(module, name, child)
        _merge_layers(child)

    forget_adapters(module)


def _merge_layer(layer: Model) -> Model:
    """Return the plain layer that computes what a layer with adapters does."""
    is_active = not layer.disable_adapters
    if hasattr(layer, "unload_and_optionally_merge_module"):
        return layer.unload_and_optionally_merge_module(merge=is_active, safe_merge=False, adapter_names=None)
    if is_active and not layer.merged:
        layer.merge()
    return layer.base_layer


def _add_identity_adapters(result: PrunedModel, original: Model, wrapper_paths: dict[str, str]) -> PrunedModel:
    """Wrap the pruned base model in new PEFT adapters that start as the identity.

    The adapters have the configuration of the `original` PEFT model. `wrapper_paths` maps the path of each weight in
    the base model to its path in the wrapped model.

    Return the result with the wrapped model. Its masks, layers and removed blocks are renamed to the new paths.
    """
    peft = importlib.import_module("peft")

    # Wrapping renames the parameters but keeps the objects, so their masks are found again by identity.
    masks_by_id = {id(p): result.mask[name] for name, p in result.model.named_parameters() if name in result.mask}

    # With these options set to True, PEFT initializes the adapters so that they do not change the outputs.
    config = copy.deepcopy(original.active_peft_config)
    for name in vars(config):
        if name in ("init_lora_weights", "init_weights", "init_ia3_weights"):
            setattr(config, name, True)
    if result.removed:
        vars(config).update(_renumber_adapter_settings(original, result.removed))
    with preserving_random_state(0):
        model = peft.get_peft_model(result.model, config, original.active_adapters[0])
    model.train(original.training)

    # PEFT would save only the adapters, and so lose the pruned weights. Save the whole model instead.
    model.save_pretrained = functools.partial(_save_merged, model)

    # The new adapters' parameters are not pruned.
    mask = {}
    for name, parameter in model.named_parameters():
        mask[name] = masks_by_id.get(id(parameter), import_torch().ones(parameter.shape, dtype=bool).numpy())
    layers = tuple(layer._replace(name=wrapper_paths.get(layer.name, layer.name)) for layer in result.layers)
    removed = tuple(_PEFT_PREFIX + path for path in result.removed)
    return dataclasses.replace(result, model=model, mask=mask, layers=layers, removed=removed)


def _renumber_adapter_settings(original: Model, removed_blocks: Collection[str]) -> dict[str, object]:
    """Return the settings with which PEFT adapts the same layers as in `original`, once some blocks are deleted."""
    settings = vars(original.active_peft_config)
    base = original.get_base_model()
    paths = {path: path_after_deletion(path, base, removed_blocks) for path, _ in base.named_modules()}
    new_paths = {old: new for old, new in paths.items() if new}

    def find_new_paths(pattern: str) -> list[str]:
        return [new for old, new in new_paths.items() if re.fullmatch(rf"(.*\.)?({pattern})", old)]

    # Whole paths take the place of all other ways to select layers. If none is left, every block gets adapters.
    targets = original.base_model.targeted_module_names
    remaining_targets = {new_paths[path] for path in targets if path in new_paths}
    changes: dict[str, object] = {"target_modules": remaining_targets or {path.split(".")[-1] for path in targets}}
    for name, value in settings.items():
        if name in ("layers_to_transform", "layers_pattern", "layer_replication", "exclude_modules"):
            changes[name] = None
        elif name in ("rank_pattern", "alpha_pattern") and value:
            changes[name] = {path: value[pattern] for pattern in reversed(value) for path in find_new_paths(pattern)}
        elif name == "modules_to_save" and value:
            changes[name] = [path for pattern in value for path in find_new_paths(pattern)]
    return changes


def _save_merged(model: Model, save_directory: str | os.PathLike, *args: object, **options: object) -> None:
    """Save the pruned base model with its adapters merged. Of PEFT's options only `is_main_process` applies."""
    merge_adapters(model).save_pretrained(save_directory, is_main_process=options.get("is_main_process", True))
