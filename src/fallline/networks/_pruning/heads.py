"""Find the attention heads of a Transformers model, where its configuration can describe fewer of them.

Heads that share their keys and values go together, and count as one unit of a `UnitGroup`.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Collection, Iterator, Sequence

import numpy as np

from .configuration import ConfigChange, ConfigEntries, ConfigShapeProbe, find_transformers_models, list_config_entries
from .network import Layer
from .torch_network import TorchNetwork
from .unit_groups import UnitAxis, UnitGroup

_ATTENTION_OPS = ("scaled_dot_product_attention", "softmax")  # their results have the axes (examples, heads, tokens, …)
_NUM_QKV_PROJECTIONS = 3  # of queries, keys and values; where one matrix holds them all, its layout is unknown


def find_head_config_changes(network: TorchNetwork, layers: Collection[Layer]) -> list[ConfigChange]:
    """Find the entries of a Transformers configuration that set the number of heads of the attentions in `layers`.

    An attention is a `UnitGroup` whose units are its heads of keys and values, each with the query heads that share it.
    Each returned setting reduces some attentions to one such unit, and resizes nothing else.
    """
    query_heads_of: dict[UnitGroup, int] = {}
    for layer in layers:
        for group, heads in _find_attention_heads(network, layer):
            if set(group.producers) <= set(layers):
                query_heads_of[group] = heads

    settings = []

    # Each Transformers model in the module has its own configuration. A `ConfigShapeProbe` tells which axes of its
    # parameters a change of that configuration resizes.
    for prefix, submodel in find_transformers_models(network.module):
        probe = ConfigShapeProbe(prefix, submodel)
        groups = [group for group in query_heads_of if group.consumers[0].weight.startswith(prefix)]

        # Only attentions with equal numbers of heads can share their entries.
        for heads, key_heads in sorted({(query_heads_of[group], group.num_units) for group in groups}):
            unmatched = [group for group in groups if query_heads_of[group] == heads and group.num_units == key_heads]
            for entries in _list_head_entry_candidates(submodel.config, heads, key_heads):
                matches = _find_attentions_resized_by(network, unmatched, probe, entries) if unmatched else {}
                if matches:
                    settings.append(ConfigChange(prefix, entries, frozenset(matches.values())))
                    unmatched = [group for group in unmatched if group not in matches]
    return settings


def _find_attention_heads(network: TorchNetwork, output_layer: Layer) -> Iterator[tuple[UnitGroup, int]]:
    """If `output_layer` is the output projection of an attention, yield its heads once; otherwise yield nothing.

    The item is a pair: a `UnitGroup` with a unit for each head of keys and values, and the number of query heads.
    """
    graph = network.graph

    # The nearest layers before an output projection are the three projections of queries, keys and values.
    input_node = graph.nodes[graph.nodes_by_layer[output_layer][0]].inputs[0]
    source_nodes = sorted(graph.nodes[input_node].upstream_layer_nodes)
    if len(source_nodes) != _NUM_QKV_PROJECTIONS or len(graph.nodes_by_layer[output_layer]) > 1:
        return

    # All four must be ordinary dense layers: not convolutions, parts of a fused matrix, or stacked experts. Between
    # them lies a softmax whose result has the four axes (examples, heads, tokens, ...).
    projections = tuple(layer for layer in (graph.nodes[source].layer for source in source_nodes) if layer)
    are_plain = all(
        len(layer.inputs) == 1 and not (layer.part or layer.experts) for layer in (*projections, output_layer)
    )
    softmax_nodes = [i for i in _list_inner_nodes(network, output_layer) if graph.nodes[i].operation in _ATTENTION_OPS]
    if not (are_plain and softmax_nodes and len(graph.shapes[softmax_nodes[0]]) == 4):
        return

    # A head has a slice of the outputs of the three projections, and one of the inputs of the output projection.
    axes = [(layer.weight, layer.output_axes[0]) for layer in projections]
    axes += [(layer.bias, 0) for layer in projections if layer.bias]
    axes.append((output_layer.weight, output_layer.inputs[0]))
    widths = [network.arrays[name].shape[axis] for name, axis in axes]

    # With grouped queries, the projections of keys and values are narrower by the ratio of the numbers of heads.
    query_heads = graph.shapes[softmax_nodes[0]][1]
    key_heads = query_heads * min(widths) // max(widths)
    if key_heads <= 1 or any(width % key_heads for width in widths):
        return

    # Row j of a member's positions has the indices along its axis that belong to head j.
    members = []
    for (name, axis), width in zip(axes, widths, strict=True):
        members.append(UnitAxis(name, axis, np.arange(width).reshape(key_heads, -1)))
    yield UnitGroup(key_heads, projections, (output_layer,), tuple(members), has_activation=True), query_heads


def _list_inner_nodes(network: TorchNetwork, layer: Layer) -> list[int]:
    """Return the nodes between a layer and the nearest layers before it."""
    nodes = network.graph.nodes
    inner = set()
    pending = [nodes[network.graph.nodes_by_layer[layer][0]].inputs[0]]
    while pending:
        number = pending.pop()
        if number not in inner and nodes[number].upstream_layer_nodes and not nodes[number].layer:
            inner.add(number)
            pending.extend(nodes[number].inputs)
    return sorted(inner)


def _list_head_entry_candidates(config: object, num_query_heads: int, num_kv_heads: int) -> Iterator[ConfigEntries]:
    """Yield the entries that may reduce `num_query_heads` query heads in `num_kv_heads` groups to one group."""
    integers = {path: value for path, value in list_config_entries(config).items() if type(value) is int}
    head_paths = [path for path, value in integers.items() if value == num_query_heads]
    unit_paths = [path for path, value in integers.items() if value == num_kv_heads]
    if num_query_heads == num_kv_heads:
        yield from ({path: 1} for path in head_paths)
    for head_path, unit_path in itertools.product(head_paths, unit_paths):
        if head_path != unit_path and head_path[:-1] == unit_path[:-1]:
            yield {head_path: num_query_heads // num_kv_heads, unit_path: 1}


def _find_attentions_resized_by(
    network: TorchNetwork, groups: Sequence[UnitGroup], probe: ConfigShapeProbe, entries: ConfigEntries
) -> dict[UnitGroup, UnitGroup]:
    """Find the attentions among `groups` that these configuration `entries` reduce to one head of keys and values.

    Return a map from each such group to a copy whose members also include the tables with a slice for each head, such
    as the position bias of T5. The map is empty if the entries resize anything else.
    """
    # An axis is a triple (name of a parameter, axis, new length). `predict_resized_axes(group, 1)` lists those that a
    # group has with one head.
    resized_axes = probe.find_resized_axes(entries)
    matches = {}
    for group in groups:
        if not probe.predict_resized_axes(group, 1) <= resized_axes:
            continue

        # A table is an array that is used between the projections, and that the entries resize too.
        inner_arrays = network.graph.find_non_layer_arrays(_list_inner_nodes(network, group.consumers[0]))
        table_members = []
        for name, axis, _ in sorted(resized_axes):
            if name in inner_arrays and network.arrays[name].shape[axis] % group.num_units == 0:
                positions = np.arange(network.arrays[name].shape[axis]).reshape(group.num_units, -1)
                table_members.append(UnitAxis(name, axis, positions))
        matches[group] = dataclasses.replace(group, members=(*table_members, *group.members))

    explained_axes = set().union(*(probe.predict_resized_axes(group, 1) for group in matches.values()))
    return matches if resized_axes == explained_axes else {}
