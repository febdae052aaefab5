"""A value by which a resumed run recognizes its loss, even if its loaders never give the same batch twice."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.checkpoints._identity import pseudorandom_entries
from ...core.checkpoints.stream_identity import summarize_rows
from ...core.models.tensors import Tensor, import_torch, is_tensor, map_arrays
from .loss import ModuleLoss

__all__ = ["probe_loss"]


def probe_loss(loss: ModuleLoss, batch: PyTree) -> tuple[np.ndarray, float]:
    """Return the summary of a fixed batch with the shapes of this one, and the initial module's loss on it.

    The summary is empty if the batch has more than dense tensors, or if the loss has no value for made-up numbers.
    """
    leaves = jax.tree.leaves(dict(batch) if isinstance(batch, Mapping) else batch)
    if all(isinstance(leaf, np.ndarray) or (is_tensor(leaf) and not leaf.is_sparse) for leaf in leaves):
        with contextlib.suppress(Exception), loss.borrow_module():  # A loss may reject such numbers in any way.
            fixed_batch = map_arrays(lambda _, tensor: _fill(tensor), loss.to_device(batch))
            value = loss.mean_value(loss.x, [fixed_batch], "records")
            if math.isfinite(value):
                return summarize_rows([fixed_batch]), value
    return np.zeros((0, 0)), math.nan


def _fill(tensor: Tensor) -> Tensor:
    """Return a tensor of this shape with fixed numbers in [0, 1), or with an integer that is valid as an index."""
    if tensor.is_floating_point():
        return tensor.new_tensor((pseudorandom_entries(0, tensor.numel()) + 1) / 2).reshape(tensor.shape)
    return import_torch().full_like(tensor, min(int(tensor.max()), 1))
