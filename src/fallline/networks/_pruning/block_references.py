"""Renumber the entries of a Transformers configuration that refer to blocks, when some blocks are deleted.

A value does not show whether it is the number of a block, or whether it counts from 0 or 1. So entries are known by
their names. Most of them mark a boundary, which is given here as the number of blocks before it.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Collection

from .configuration import ConfigEntries, ConfigPath, list_config_entries
from .network import Model

_MAIN_DEPTH_NAMES = ("num_hidden_layers", "num_layers", "n_layer", "n_layers", "depth")
_DECODER_DEPTH_NAMES = ("decoder_layers", "num_decoder_layers")

# Boundaries at which the model reads or changes the residual stream. Each name has the offset from its values to the
# boundaries: 0 for indices into `hidden_states`, which begins with the embeddings, and 1 for outputs of blocks.
_TAP_OFFSETS = {
    "_out_indices": 0,
    "out_indices": 0,
    "cat_hidden_layers": 0,
    "feature_layer": 0,
    "spatial_target_layers": 0,
    "spatial_vision_layer": 0,
    "vision_feature_layer": 0,
    "vision_feature_layers": 0,
    "backbone_out_indices": 1,
    "deepstack_visual_indexes": 1,
    "extract_layers": 1,
    "insert_layer_id": 1,
    "intermediate_hidden_state_indices": 1,
    "intermediate_hook_ids": 1,
    "intermediate_layers_indices": 1,
    "merge_index": 1,
    "word_boundary_layer": 1,
    "word_timestamp_layer": 1,
    "ple_layer_ids": -1,
}

# Boundaries between two kinds of blocks, with their offsets.
_SPLIT_OFFSETS = {
    "first_k_dense_replace": 0,
    "max_window_layers": 0,
    "moe_layer_start_index": 0,
    "num_dense_blocks": 0,
    "num_dense_layers": 0,
    "num_first_full_attention_layers": 0,
    "moe_layer_end_index": 1,
}
_COUNTS_OF_LAST_BLOCKS = ("num_kv_shared_layers", "num_last_full_attention_layers")

# Lists of the blocks of one kind. Those of a draft model ("mtp", "target") refer to another stack.
_BLOCK_SET = re.compile(
    r"(?!mtp_|target_)\w*(layer|block|attn)s?_(indices|indexes|idxs|ids)"
    r"|(cross_attention|index|look_ahead|look_backward|mlp_only|moe|rope_scaling|subsample)_layers"
)

# These entries stand outside the configuration that describes their blocks, and which has this name.
_DESCRIBED_IN = {
    "extract_layers": "vision_config",
    "insert_layer_id": "vision_config",
    "intermediate_hook_ids": "patch_model_config",
    "spatial_target_layers": "text_config",
    "spatial_vision_layer": "vision_config",
    "vision_feature_layer": "vision_config",
    "vision_feature_layers": "vision_config",
    "word_boundary_layer": "encoder_config",
    "word_timestamp_layer": "encoder_config",
}


@dataclasses.dataclass(frozen=True)
class BlockReferences:
    """The `entries` of a configuration that refer to a stack of `length` blocks, and a backbone's `stage_names`."""

    length: int = 0
    entries: ConfigEntries = dataclasses.field(default_factory=dict)
    stage_names: tuple[str, ...] = ()

    def find_pinned_positions(self) -> set[int]:
        """Return the blocks that must stay: where taps divide the stack into sections, the first block of each.

        The block before a gap is refitted to stand for the deleted blocks, which it cannot do across a tap.
        """
        boundaries = {
            self._to_boundary(number, _TAP_OFFSETS[name])
            for (*_, name), value in self.entries.items()
            if name in _TAP_OFFSETS
            for number in _as_list(value)
        }
        inner_boundaries = {boundary for boundary in boundaries if 0 < boundary < self.length}
        return inner_boundaries | {0} if inner_boundaries else set()

    def renumber(self, deleted: Collection[int]) -> ConfigEntries:
        """Return the new values of the entries, for the stack without the blocks at the positions `deleted`."""
        changes: dict[ConfigPath, object] = {}
        for path, value in self.entries.items():
            numbers = self._renumber_entry(str(path[-1]), _as_list(value), deleted)
            changes[path] = numbers[0] if isinstance(value, int) else type(value)(numbers)

            # A backbone also lists its taps by name.
            if path[-1] == "_out_indices":
                names = list(self.stage_names[: self.length + 1 - len(deleted)])
                changes[*path[:-1], "stage_names"] = names
                changes[*path[:-1], "_out_features"] = [names[number] for number in numbers]
        return changes

    def _renumber_entry(self, name: str, numbers: list[int], deleted: Collection[int]) -> list[int]:
        if name in _COUNTS_OF_LAST_BLOCKS:
            return [count - _count_from(self.length - count, deleted) for count in numbers]
        offset = (_TAP_OFFSETS | _SPLIT_OFFSETS).get(name)
        if offset is None:
            return [number - _count_before(number, deleted) for number in numbers if number not in deleted]

        new_numbers = []
        for number in numbers:
            boundary = self._to_boundary(number, offset)
            shift = _count_from(boundary, deleted) if number < 0 else -_count_before(boundary, deleted)
            new_numbers.append(number + shift)
        return new_numbers

    def _to_boundary(self, number: int, offset: int) -> int:
        return self.length + 1 + number if number < 0 else number + offset


def find_block_references(config: object, depth_entry: ConfigPath, length: int) -> BlockReferences:
    """Find the entries that refer to the stack whose `length` the configuration states in `depth_entry`."""
    if depth_entry[-1] not in _MAIN_DEPTH_NAMES:
        return BlockReferences()
    config_path = depth_entry[:-1]
    entries = list_config_entries(config)

    # The stages of a backbone are its blocks only if it has one for each, after the embeddings.
    stage_names = tuple(entries.get((*config_path, "stage_names")) or ())
    if len(stage_names) != length + 1:
        entries.pop((*config_path, "_out_indices"), None)

    references = {}
    for path, value in entries.items():
        name = str(path[-1])
        is_boundary = name in (*_TAP_OFFSETS, *_SPLIT_OFFSETS, *_COUNTS_OF_LAST_BLOCKS)
        is_block_set = isinstance(value, list | tuple) and _BLOCK_SET.fullmatch(name)
        is_for_stack = path[:-1] == config_path or config_path[-1:] == (_DESCRIBED_IN.get(name),)
        if (is_boundary or is_block_set) and is_for_stack and all(type(item) is int for item in _as_list(value)):
            references[path] = value
    return BlockReferences(length, references, stage_names)


def update_generation_config(model: Model, depth_entry: ConfigPath, deleted: Collection[int]) -> list[str]:
    """Renumber the blocks in a model's `generation_config`, if the stack of `depth_entry` is its decoder.

    The blocks at the positions `deleted` are gone already. Return the warnings.
    """
    settings = getattr(model, "generation_config", None)
    *config_path, depth_name = depth_entry
    decoder_names = _DECODER_DEPTH_NAMES if getattr(model.config, "is_encoder_decoder", False) else _MAIN_DEPTH_NAMES
    if settings is None or depth_name not in decoder_names or config_path not in ([], ["text_config"]):
        return []

    if getattr(settings, "assistant_early_exit", None):
        blocks = settings.assistant_early_exit
        settings.assistant_early_exit = max(blocks - _count_before(blocks, deleted), 1)
    if isinstance(getattr(settings, "dola_layers", None), list):
        settings.dola_layers = sorted({number - _count_before(number, deleted) for number in settings.dola_layers})
    return _update_alignment_heads(model, deleted) if getattr(settings, "alignment_heads", None) else []


def _update_alignment_heads(model: Model, deleted: Collection[int]) -> list[str]:
    """Renumber the pairs (block, head) from whose attention Whisper reads the times of words. Return the warnings."""
    old_heads = model.generation_config.alignment_heads
    heads = [[block - _count_before(block, deleted), head] for block, head in old_heads if block not in deleted]
    model.generation_config.alignment_heads = heads
    if len(heads) == len(old_heads):
        return []

    warning = f"{len(old_heads) - len(heads)} of the {len(old_heads)} `alignment_heads` were in deleted blocks"
    if not heads:
        decoder = model.config.get_text_config(decoder=True)
        later_blocks = range(decoder.num_hidden_layers // 2, decoder.num_hidden_layers)
        heads += [[block, head] for block in later_blocks for head in range(decoder.num_attention_heads)]
        warning += ", and all heads in the second half of the decoder take their place"
    return [f"{warning}. Check the times of words, or protect these blocks with `where`"]


def _count_before(boundary: int, positions: Collection[int]) -> int:
    return sum(position < boundary for position in positions)


def _count_from(boundary: int, positions: Collection[int]) -> int:
    return sum(position >= boundary for position in positions)


def _as_list(value: int | list[int] | tuple[int, ...]) -> list[int]:
    return list(value) if isinstance(value, list | tuple) else [value]
