"""Parameters that share memory, as a decoder's weight does that is `nn.Parameter(encoder.weight.t())`.

Of the entries at one address the first is the variable, and the others are its duplicates.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from .tensors import Tensor, import_torch


class Ties(NamedTuple):
    """Positions in the concatenated parameters. Each of the `duplicates` has the address of its entry in `sources`."""

    duplicates: np.ndarray
    sources: np.ndarray


def find_ties(parameters: Sequence[Tensor]) -> Ties | None:
    """Return the entries that share an address, or None if there are none."""
    offsets = np.cumsum([0, *(parameter.numel() for parameter in parameters)])
    duplicates, sources = [], []
    for group in _group_overlapping(parameters):
        positions = np.concatenate([np.arange(offsets[i], offsets[i + 1]) for i in group])
        addresses = np.concatenate([_list_addresses(parameters[i]) for i in group])
        _, first_indices, address_indices = np.unique(addresses, return_index=True, return_inverse=True)
        first_positions = positions[first_indices[address_indices]]
        duplicates.append(positions[first_positions != positions])
        sources.append(first_positions[first_positions != positions])
    return Ties(np.concatenate(duplicates), np.concatenate(sources)) if any(map(len, duplicates)) else None


def tie_copies(originals: Sequence[Tensor], copies: Sequence[Tensor]) -> None:
    """Let the copies of parameters share memory as the originals do, wherever one of them is trained."""
    for group in _group_overlapping(originals):
        if not any(originals[i].requires_grad for i in group):
            continue
        starts, ends = zip(*(_find_span(originals[i]) for i in group), strict=True)
        item_size = originals[group[0]].element_size()
        memory = copies[group[0]].detach().new_empty((max(ends) - min(starts)) // item_size)
        for i, start in zip(group, starts, strict=True):
            view = memory.as_strided(originals[i].shape, originals[i].stride(), (start - min(starts)) // item_size)
            copies[i].data = view.copy_(copies[i].detach())


def _group_overlapping(tensors: Sequence[Tensor]) -> Iterator[list[int]]:
    """Yield the ascending indices of each set of tensors whose spans of memory overlap."""
    torch = import_torch()
    spans = sorted(
        (str((tensor.device, tensor.dtype)), *_find_span(tensor), index)
        for index, tensor in enumerate(tensors)
        if type(tensor.data) is torch.Tensor and tensor.layout is torch.strided and tensor.numel() and tensor.data_ptr()
    )
    groups: list[list[int]] = []
    group_kind, group_end = "", 0
    for kind, start, end, index in spans:
        if kind != group_kind or start >= group_end:
            groups.append([])
            group_kind, group_end = kind, end
        groups[-1].append(index)
        group_end = max(group_end, end)
    return (sorted(group) for group in groups if len(group) > 1)


def _find_span(tensor: Tensor) -> tuple[int, int]:
    """Return the address of a tensor's first byte, and the address after its last one."""
    last_entry = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), tensor.data_ptr() + (last_entry + 1) * tensor.element_size()


def _list_addresses(tensor: Tensor) -> np.ndarray:
    indices = np.indices(tensor.shape).reshape(tensor.ndim, math.prod(tensor.shape))
    return tensor.data_ptr() + tensor.element_size() * (np.array(tensor.stride(), np.int64) @ indices)
