"""The parts of a network's graph between its layers, and the way of a layer's channels through concatenations."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from typing import NamedTuple

import numpy as np
import scipy

from .network import Graph, Layer


@dataclasses.dataclass(eq=False)
class Component:
    """Connected `nodes` of a graph that was cut at the inputs of layers, and perhaps of concatenations.

    `layers` are inside it, and `writers` are those of them whose inputs were cut. `readers` are the layers, and `links`
    the concatenations, that read it across a cut. `concatenation_count` counts the concatenations inside it whose
    inputs were cut.
    """

    nodes: list[int]
    layers: list[Layer]
    writers: list[Layer]
    concatenation_count: int
    readers: set[Layer] = dataclasses.field(default_factory=set)
    links: list[Link] = dataclasses.field(default_factory=list)


class Link(NamedTuple):
    """A concatenation in the component `target` has an operand of this `length` at an `offset`."""

    target: Component
    offset: int
    length: int
    total_length: int


class Placement(NamedTuple):
    """Row j of `positions` has the places of unit j among the `channel_count` channels of a component."""

    component: Component
    positions: np.ndarray
    channel_count: int


def split_into_components(graph: Graph, depthwise: Collection[Layer], *, cuts_concatenations: bool) -> list[Component]:
    """Cut the graph at the input of each layer, and find the connected components that remain.

    The `depthwise` convolutions are not cut. They count as ordinary operations on each channel.
    """
    concatenations = graph.concatenations if cuts_concatenations else {}
    subsets = scipy.cluster.hierarchy.DisjointSet(range(len(graph.nodes)))
    for number, node in enumerate(graph.nodes):
        if node.layer and node.layer not in depthwise:
            # All uses of a layer share its units, so they belong to one component.
            subsets.merge(number, graph.nodes_by_layer[node.layer][0])
        elif number not in concatenations:
            # Inputs and constants depend on no layer, and do not connect components.
            for operand in node.inputs:
                if graph.nodes[operand].upstream_layer_nodes:
                    subsets.merge(number, operand)

    components = []
    for subset in subsets.subsets():
        nodes = sorted(subset)
        layers = dict.fromkeys(filter(None, (graph.nodes[number].layer for number in nodes)))
        writers = [layer for layer in layers if layer not in depthwise]
        components.append(Component(nodes, list(layers), writers, len(concatenations.keys() & subset)))
    component_by_node = {number: component for component in components for number in component.nodes}

    for node in graph.nodes:
        if node.layer and node.layer not in depthwise:
            component_by_node[node.inputs[0]].readers.add(node.layer)
    for number, parts in concatenations.items():
        *offsets, total_length = np.cumsum([0, *(part.length for part in parts)]).tolist()
        for part, offset in zip(parts, offsets, strict=True):
            if part.node is not None and part.length:
                link = Link(component_by_node[number], offset, part.length, total_length)
                component_by_node[part.node].links.append(link)
    return components


def place_units(
    component: Component, positions: np.ndarray, channel_count: int, has_channels_first: bool
) -> list[Placement] | None:
    """Follow units from a component through all concatenations. Return None if they meet others than by these."""
    placements = [Placement(component, positions, channel_count)]
    for target, offset, length, total_length in component.links:
        has_other_source = target.concatenation_count > 1 or bool(target.writers)
        if has_other_source or length % channel_count:
            return None
        shifted_positions = offset + expand_positions(positions, channel_count, length, has_channels_first)
        later_placements = place_units(target, shifted_positions, total_length, has_channels_first)
        if later_placements is None:
            return None
        placements += later_placements
    return placements


def expand_positions(positions: np.ndarray, channel_count: int, length: int, is_flattened: bool) -> np.ndarray:
    """Translate the positions of units among some channels to an axis whose `length` is a multiple of their number.

    Two channels a and b become a a b b if a feature map with channels first `is_flattened`, and otherwise a b a b.
    """
    entries_by_channel = np.arange(length).reshape(channel_count, -1, order="C" if is_flattened else "F")
    return entries_by_channel[positions].reshape(len(positions), -1)
