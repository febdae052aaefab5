"""A permutation test, which replaces the constant prediction if the targets are no array of their own.

Such data are one table, the inputs of an autoencoder, or tokens that the loss shifts into labels. Each column of the
targets is shuffled over the rows. A model that has learned no relation between the columns then has the same loss.

The targets are the columns that the loss still depends on when all weights are 0. If these are all columns, a model of
one layer needs no gain: a mean, or the centers of clusters, are right for independent columns too.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from jaxtyping import PyTree
from scipy.special import stdtrit

from ...core.arrays import _arrays as arrays
from ...core.errors import InputError
from ...core.models.tensors import arrays_by_path, map_arrays
from .assessment import GAIN_CONFIDENCE, Gain, explain_chance_gain, has_one_layer
from .constant_fit import MAX_FITTED_ROWS, BatchTransform, has_rows, is_discrete, is_padding_mask

_SHUFFLES = 8  # With so many, the t-test needs a gain of three standard deviations, against 2.3 with any number.
_MAX_PROBES = 64  # The columns of wider rows, such as images, are probed in blocks.
_ADVICE = "pass the targets as a dense array of their own, as in (X, y), and a loss that accepts equal inputs"


class ShuffleTest(NamedTuple):
    """A model's `loss`, and the mean and the standard deviation of its losses on the same rows after shuffling."""

    loss: float
    shuffled_loss: float
    deviation: float

    def explain_failure(
        self, shapes: Sequence[Sequence[int]], copies: float, rows: float, *, is_held_out: bool
    ) -> tuple[str, ...]:
        """Return a sentence if chance explains the gain of so many `copies` of a model that was fitted to `rows`."""
        if not np.isfinite(self).all():
            return (f"the gain on a constant prediction was not measured: {_ADVICE}",)
        margin = stdtrit(_SHUFFLES - 1, GAIN_CONFIDENCE) * self.deviation * np.sqrt(1 + 1 / _SHUFFLES)
        if self.shuffled_loss - self.loss <= margin:
            return (
                f"the loss {self.loss:.4g} is not below that on shuffled rows, {self.shuffled_loss:.4g}, by more than "
                f"chance explains: the columns may be unrelated; for a sharper test, {_ADVICE}",
            )

        # For least squares, the loss of the best constant lies halfway between the two.
        gain = Gain(self.loss, (self.loss + self.shuffled_loss) / 2, MAX_FITTED_ROWS if is_held_out else rows)
        training, held_out = (None, gain) if is_held_out else (gain, None)
        return explain_chance_gain(training, held_out, shapes, copies, np.nan, has_classes=False)


UNMEASURED = ShuffleTest(np.nan, np.nan, np.nan)


def run_shuffle_test(
    batch: PyTree,
    shapes: Sequence[Sequence[int]],
    compute_loss: Callable[[BatchTransform], float],
    compute_loss_at_zero: Callable[[PyTree], float],
) -> ShuffleTest | None:
    """Test a trained model whose arrays have these `shapes`. Return None if it needs no gain.

    **Arguments:**
    - `batch`: a sample of the data.
    - `compute_loss`: the model's mean loss on the rows of the test, after a transform of each batch.
    - `compute_loss_at_zero`: the mean loss of a batch when all weights are 0.
    """
    dense = {path: _to_numpy(array) for path, array in arrays_by_path(batch).items() if has_rows(array)}
    if not dense:
        return UNMEASURED
    masks = [path for path, array in dense.items() if is_padding_mask(array, list(dense.values()))]
    path = max((path for path in dense if path not in masks), key=lambda path: dense[path].size)
    table = dense[path]
    mask_path = next((mask for mask in masks if dense[mask].shape == table.shape), None)

    is_target = np.ones(table[0].size, bool)
    has_sparse_inputs = any(array.ndim > 0 and not has_rows(array) for array in arrays_by_path(batch).values())
    are_tokens = is_discrete(table) and is_target.size > 1
    if not has_sparse_inputs and not are_tokens:
        is_target = _probe_targets(batch, path, compute_loss_at_zero)
        if is_target.all() and has_one_layer(shapes):
            return None
    if not is_target.any():  # With weights of 0, a classifier has the same loss for all classes.
        is_whole = np.all(table == np.round(table), axis=0).ravel()
        is_target = is_whole if is_whole.any() else ~is_whole

    shuffle = functools.partial(_shuffle, np.random.default_rng(0), path, mask_path, is_target)
    try:
        shuffled_losses = [compute_loss(shuffle) for _ in range(_SHUFFLES)]
    except InputError:  # The loss refuses shuffled rows.
        return UNMEASURED
    with np.errstate(invalid="ignore"):
        deviation = float(np.std(shuffled_losses, ddof=1))
    return ShuffleTest(compute_loss(lambda batch: batch), float(np.mean(shuffled_losses)), deviation)


def _probe_targets(batch: PyTree, path: str, compute_loss: Callable[[PyTree], float]) -> np.ndarray:
    """Return for each column of the array at `path` whether the loss depends on it, or is not finite.

    The probes are rows of ones and zeros, which are valid classes, and hide no column in the rounding of a larger one.
    """
    first_row = map_arrays(lambda _, array: array[:1] if has_rows(array) else array, batch)
    ones = np.ones(arrays_by_path(first_row)[path].shape)

    def probe(row: np.ndarray) -> float:
        try:
            return compute_loss(_replace_array(first_row, path, row))
        except InputError:
            return np.nan

    loss = probe(ones)
    is_target = np.zeros(ones.size, bool)
    for block in np.array_split(np.arange(ones.size), min(ones.size, _MAX_PROBES)):
        row = ones.copy()
        row.flat[block] = 0
        is_target[block] = probe(row) - loss != 0
    return is_target


def _shuffle(
    random: np.random.Generator, path: str, mask_path: str | None, is_target: np.ndarray, batch: PyTree
) -> PyTree:
    """Shuffle each target column of the array at `path` over the rows. Padding stays in its place."""
    arrays_of_batch = arrays_by_path(batch)
    table = _to_numpy(arrays_of_batch[path])
    groups = np.zeros(table.shape) if mask_path is None else _to_numpy(arrays_of_batch[mask_path])
    offsets = random.random(table.shape) * np.resize(is_target, table.shape[1:])  # Sequences may differ in length.
    sources, destinations = (np.argsort(keys, axis=0, kind="stable") for keys in (groups + offsets, groups))
    shuffled = np.empty_like(table)
    np.put_along_axis(shuffled, destinations, np.take_along_axis(table, sources, axis=0), axis=0)
    return _replace_array(batch, path, shuffled)


def _replace_array(batch: PyTree, path: str, values: np.ndarray) -> PyTree:
    return map_arrays(lambda own, array: arrays.convert_like(values, array) if own == path else array, batch)


def _to_numpy(array: PyTree) -> np.ndarray:
    return np.asarray(arrays.to_numpy(array))
