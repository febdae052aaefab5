"""Refit the layers of the dense model for a few smaller widths, each layer by itself, so that these can be tried."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from .dimensions import PrunableWidth
from .layer_solver import LayerMoments, LayerProblem, rank_units
from .network import Layer, Tensor
from .steps import Pruner, add_bias_shift
from .torch_network import TorchNetwork
from .unit_groups import UnitGroup, find_kept_columns

_TRIAL_FRACTIONS = (0.75, 0.5, 0.25, 0.0)  # of a width; 0 stands for its smallest count


class TrialRefits(NamedTuple):
    """For each width and trial count, the `refitted_arrays` at their dense size and the `kept_units`.

    `head_rankings` orders the heads of each attention, the most needed first.
    """

    refitted_arrays: dict[tuple[PrunableWidth, int], dict[str, Tensor]]
    kept_units: dict[tuple[PrunableWidth, int], dict[UnitGroup, np.ndarray]]
    head_rankings: dict[UnitGroup, np.ndarray]


class _ConsumerStatistics(NamedTuple):
    """A layer that reads units, with its dense `weights`, the `moments` of its inputs, and their `problem`."""

    layer: Layer
    weights: Tensor
    moments: LayerMoments
    problem: LayerProblem
    columns_by_unit: np.ndarray  # row j has the inputs from unit j


def list_trial_unit_counts(width: PrunableWidth) -> list[int]:
    """Return the few counts of units, in falling order, at which the harm of narrowing a width is measured."""
    full, *smaller = width.allowed_counts
    nearest = {min(smaller, key=lambda count: abs(count - fraction * full)) for fraction in _TRIAL_FRACTIONS}
    return sorted(nearest, reverse=True)


def refit_at_trial_widths(
    network: TorchNetwork, widths: Sequence[PrunableWidth], batches: Sequence[int]
) -> TrialRefits:
    """Refit layers for a few smaller numbers of hidden units, so that the architecture search can try these sizes.

    **Arguments:**
    - `widths`: the widths that can shrink. Each has `groups` of equal size. A group is the hidden units of one
      layer, or the heads of one attention module.
    - `batches`: the indices of the calibration batches.

    Return the refitted arrays and the kept units for each width and size, and a ranking of the attention heads.
    """
    pruner = Pruner(network, batches, held_out_batches=())
    refits = TrialRefits(
        refitted_arrays=collections.defaultdict(dict), kept_units=collections.defaultdict(dict), head_rankings={}
    )
    width_by_group = {group: width for width in widths for group in width.groups}

    # Sort the groups by the position, in the forward pass, of the first layer that reads them.
    groups_in_forward_order = sorted(width_by_group, key=lambda group: network.graph.nodes_by_layer[group.consumers[0]])

    # Hidden units are ranked and refitted in this loop. For attention heads, it only measures the inputs of the output
    # projection.
    projection_statistics: dict[UnitGroup, _ConsumerStatistics] = {}
    with contextlib.closing(network):  # Closing frees the cached activations.
        for group in groups_in_forward_order:
            width = width_by_group[group]
            if width.is_attention:
                (projection_statistics[group],) = _measure_consumers(pruner, group)
            else:
                _rank_and_refit_units(pruner, refits, width, group)

    # The heads are ranked last, since attention modules that share an array must keep the same heads.
    refits.head_rankings.update(_rank_heads(projection_statistics))
    for group, statistics in projection_statistics.items():
        # This helper also serves mixtures of experts. Attention counts as one expert with one reading layer.
        _add_trial_refits(
            pruner,
            refits,
            width_by_group[group],
            group,
            statistics_by_expert=[[statistics]],
            rankings=[refits.head_rankings[group]],
        )
    return refits


def _rank_and_refit_units(pruner: Pruner, refits: TrialRefits, width: PrunableWidth, group: UnitGroup) -> None:
    """Rank a group's hidden units, and add refits of the layers that read them to `refits`, for each trial size.

    Each expert of a mixture is ranked separately, and an ordinary group counts as one expert.
    """
    statistics_by_expert = [_measure_consumers(pruner, expert) for expert in group.split_experts()]
    smallest_size = width.allowed_counts[-1]
    min_units = width.compute_units_per_group(smallest_size)[group]

    rankings = []
    for consumers in statistics_by_expert:
        eliminations = [
            consumer.problem.start_elimination(consumer.columns_by_unit)
            for consumer in consumers
            if consumer.layer in group.ranking_consumers
        ]
        rankings.append(rank_units(pruner.network.xp, eliminations, min_units, group.num_partitions))
    _add_trial_refits(pruner, refits, width, group, statistics_by_expert, rankings)


def _measure_consumers(pruner: Pruner, group: UnitGroup) -> list[_ConsumerStatistics]:
    """Measure the inputs of the layers that read a group, in the dense model."""
    measurements = []
    for layer in group.consumers:
        weights, moments = pruner.measure_input_moments([layer], {}, group.consumers[0])
        problem = LayerProblem(pruner.network.xp, weights, moments)
        columns = group.find_unit_columns(layer, weights.shape[-1])
        measurements.append(_ConsumerStatistics(layer, weights, moments, problem, columns))
    return measurements


def _add_trial_refits(
    pruner: Pruner,
    trial_refits: TrialRefits,
    width: PrunableWidth,
    group: UnitGroup,
    statistics_by_expert: Sequence[Sequence[_ConsumerStatistics]],
    rankings: Sequence[np.ndarray],
) -> None:
    """Refit the layers that read a group of units for each trial number of units, and add them to the survey.

    `statistics_by_expert` has the measurements of these layers for each expert, and `rankings` orders each expert's
    units, the most needed first. An ordinary group counts as one expert.
    """
    for count in list_trial_unit_counts(width):
        kept = np.sort(np.stack(rankings)[:, : width.compute_units_per_group(count)[group]])
        changed = {}
        for consumers, units in zip(statistics_by_expert, kept, strict=True):
            # After a concatenation, a layer also loses the inputs from the earlier groups of this width.
            kept_units = trial_refits.kept_units[width, count] | {group: units}
            for layer, weights, moments, problem, _ in consumers:
                fitted = problem.fit_columns(find_kept_columns(layer, weights.shape[-1], kept_units))
                pruner.store_fit(layer, add_bias_shift(weights, fitted, moments), changed)
        trial_refits.refitted_arrays[width, count].update(changed)
        trial_refits.kept_units[width, count][group] = kept if group.num_experts else kept[0]


def _rank_heads(attentions: dict[UnitGroup, _ConsumerStatistics]) -> dict[UnitGroup, np.ndarray]:
    """Order the heads of each attention by their saliency, with the most important head first.

    `attentions` maps each attention to the statistics of its output projection. Attentions that share an array, such as
    the position bias of T5, must keep the same heads. They are ranked by the sum of their normalized saliencies.
    """
    normalized_saliencies = {}
    for attention, statistics in attentions.items():
        saliency = statistics.problem.measure_saliency(statistics.columns_by_unit)
        normalized_saliencies[attention] = saliency / (saliency.sum() or 1.0)

    array_names = {attention: {unit_axis.array_name for unit_axis in attention.unit_axes} for attention in attentions}
    rankings = {}
    for attention in attentions:
        tied = [other for other in attentions if array_names[attention] & array_names[other]]
        total_saliency = np.sum([normalized_saliencies[other] for other in tied], axis=0)
        rankings[attention] = np.argsort(-total_saliency, kind="stable")
    return rankings
