"""Find the attention heads of a Transformers model, where its configuration can describe fewer of them.

Heads that share their keys and values go together, and count as one unit of a `UnitGroup`.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Collection, Iterator, Sequence

import numpy as np

from .configuration import ConfigChange, ConfigEntries, ConfigShapeProbe, find_transformers_models, list_config_entries
from .network import Layer, Model
from .torch_network import TorchNetwork
from .unit_groups import UnitAxis, UnitGroup

_ATTENTION_OPS = ("scaled_dot_product_attention", "softmax")  # their results have the axes (examples, heads, tokens, …)
_NUM_QKV_PROJECTIONS = 3  # of queries, keys and values; where one matrix holds them all, its layout is unknown


def find_head_config_changes(network: TorchNetwork, layers: Collection[Layer]) -> list[ConfigChange]:
    """Find the entries of a Transformers configuration that set the number of heads of the attentions in `layers`.

    An attention is represented as a `UnitGroup`. One unit is a key-value head with all query heads that share it.

    Return the changes of the configuration that reduce some attentions to a single unit and resize nothing else.
    """
    query_head_counts: dict[UnitGroup, int] = {}
    for layer in layers:
        for attention, query_heads in _find_attention_heads(network, layer):
            if set(attention.producers) <= set(layers):
                query_head_counts[attention] = query_heads

    # Each Transformers model in the module has its own configuration.
    changes = []
    for prefix, submodel in find_transformers_models(network.module):
        own_counts = {
            attention: count
            for attention, count in query_head_counts.items()
            if attention.consumers[0].weight.startswith(prefix)
        }
        changes += _match_head_entries(network, prefix, submodel, own_counts)
    return changes


def _match_head_entries(
    network: TorchNetwork, prefix: str, submodel: Model, query_head_counts: dict[UnitGroup, int]
) -> list[ConfigChange]:
    """Find by trial the changes of one model's configuration that reduce its attentions to one key-value head.

    **Arguments:**
    - `submodel`: a Transformers model inside the network, whose parameter names start with `prefix`.
    - `query_head_counts`: the number of query heads of each attention in that model.
    """
    probe = ConfigShapeProbe(prefix, submodel)

    # Only attentions with equal numbers of query heads and of key-value heads can share their entries.
    attentions_by_head_counts: dict[tuple[int, int], list[UnitGroup]] = {}
    for attention, query_heads in query_head_counts.items():
        attentions_by_head_counts.setdefault((query_heads, attention.num_units), []).append(attention)

    changes = []
    for query_heads, key_heads in sorted(attentions_by_head_counts):
        unmatched = attentions_by_head_counts[query_heads, key_heads]
        for entries in _list_head_entry_candidates(submodel.config, query_heads, key_heads):
            matches = _find_attentions_resized_by(network, unmatched, probe, entries) if unmatched else {}
            if matches:
                changes.append(ConfigChange(prefix, entries, groups=frozenset(matches.values())))
                unmatched = [attention for attention in unmatched if attention not in matches]
    return changes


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
        len(layer.input_axes) == 1 and not (layer.part or layer.experts) for layer in (*projections, output_layer)
    )
    softmax_nodes = [i for i in _list_inner_nodes(network, output_layer) if graph.nodes[i].operation in _ATTENTION_OPS]
    if not (are_plain and softmax_nodes and len(graph.shapes[softmax_nodes[0]]) == 4):
        return

    # A head has a slice of the outputs of the three projections, and one of the inputs of the output projection.
    axes = [(layer.weight, layer.output_axes[0]) for layer in projections]
    axes += [(layer.bias, 0) for layer in projections if layer.bias]
    axes.append((output_layer.weight, output_layer.input_axes[0]))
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
    """Find the attentions among `groups` that these configuration `entries` reduce to one key-value head.

    Some attentions also use tables with a slice for each head, such as the position bias of T5. Such tables must shrink
    together with the projections.

    Return a map from each reduced attention to a copy that includes its tables. The map is empty if the entries also
    resize an array that belongs to none of these attentions.
    """
    # A resized axis is a triple (parameter name, axis, new length).
    resized_axes = probe.find_resized_axes(entries)
    matches = {}
    for group in groups:
        axes_with_one_head = probe.predict_resized_axes(group, 1)
        if not axes_with_one_head.issubset(resized_axes):
            continue

        # A table is a resized array that is used between the input projections and the output projection.
        inner_arrays = network.graph.find_non_layer_arrays(_list_inner_nodes(network, group.consumers[0]))
        table_axes = []
        for name, axis, _ in sorted(resized_axes):
            if name in inner_arrays and network.arrays[name].shape[axis] % group.num_units == 0:
                positions_by_head = np.arange(network.arrays[name].shape[axis]).reshape(group.num_units, -1)
                table_axes.append(UnitAxis(name, axis, positions_by_head))
        matches[group] = dataclasses.replace(group, members=(*table_axes, *group.members))

    axes_of_matches = set().union(*(probe.predict_resized_axes(group, 1) for group in matches.values()))
    return matches if resized_axes == axes_of_matches else {}
