"""A permutation test, which replaces the constant prediction if the targets are no array of their own.

Such data are one table, the inputs of an autoencoder, or tokens that the loss shifts into labels. Each column of the
targets is shuffled over the rows. A model that has learned no relation between the columns then has the same loss.

The targets are the columns that the loss still depends on when the model's matrices are 0. If that loss is a sum over
all columns, a model of one layer is tested only by `extrapolation`: a mean, or centers of clusters, are right for
independent columns too.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree
from scipy.special import stdtrit

from ...core.arrays import _arrays as arrays
from ...core.errors import InputError
from ...core.models.tensors import arrays_by_path, map_arrays
from .assessment import GAIN_CONFIDENCE, NO_HELD_OUT_ROWS, Gain, explain_chance_gain, has_class_targets, has_one_layer
from .constant_fit import MAX_FITTED_ROWS, has_rows, is_discrete, is_padding_mask, unflatten_arrays

_SHUFFLES = 8  # With so many, the t-test needs a gain of three standard deviations, against 2.3 with any number.
MIN_SHUFFLED_ROWS = 16  # A shuffle of so many leaves few entries in their rows.
_MAX_ENTRIES = 2**20  # All shuffles of so many take about a second.
_MAX_PROBES = 64  # The columns of wider rows, such as images, are probed in blocks.
_MAX_INTERACTION = 1e-3  # relative; the rounding errors of that many probes in float32 are a tenth of this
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

        # For least squares, the loss of the best constant lies halfway between the two.
        gain = Gain(self.loss, (self.loss + self.shuffled_loss) / 2, MAX_FITTED_ROWS if is_held_out else rows)
        training, held_out = (None, gain) if is_held_out else (gain, None)
        failures = explain_chance_gain(training, held_out, shapes, copies, np.nan, has_classes=False)
        if self.shuffled_loss - self.loss > margin and failures in ((), (NO_HELD_OUT_ROWS,)):
            return failures
        return (
            f"the loss {self.loss:.4g} is not below that on shuffled rows, {self.shuffled_loss:.4g}, by more than "
            f"chance explains: the run may be unfinished, or the columns unrelated; for a sharper test, {_ADVICE}",
        )


class Unshuffled(NamedTuple):
    """Stands for the test of a model that may be right for independent columns.

    `constant` is the loss of the model 0 on centered rows, which for least squares is that of the rows' mean.
    """

    constant: float

    def explain_failure(self, *_model: object, is_held_out: bool) -> tuple[str, ...]:
        """Return no sentence, since such a model needs no gain on shuffled rows."""
        return ()


UNMEASURED = ShuffleTest(np.nan, np.nan, np.nan)


def run_shuffle_test(
    batches: list[PyTree],
    owners: Sequence[int] | None,
    weights: PyTree,
    compute_loss: Callable[[list[PyTree]], float],
    compute_probe_loss: Callable[[PyTree, PyTree], float],
) -> ShuffleTest | Unshuffled:
    """Test a trained model on these batches. Shuffle nothing if it needs no relation between the columns.

    **Arguments:**
    - `owners`: the client of each batch if the models are personal. Then entries stay with their client.
    - `weights`: any arrays of the model's shapes.
    - `compute_loss`: the trained model's mean loss on batches that replace the given ones.
    - `compute_probe_loss`: the loss of other weights on one batch.
    """
    first = arrays_by_path(batches[0]) if batches else {}
    dense = {path: _to_numpy(array) for path, array in first.items() if has_rows(array)}
    if not dense:
        return UNMEASURED
    masks = [path for path, array in dense.items() if is_padding_mask(array, list(dense.values()))]
    path = max((path for path in dense if path not in masks), key=lambda path: dense[path].size)
    mask_path = next((mask for mask in masks if dense[mask].shape == dense[path].shape), None)

    has_sparse_inputs = any(array.ndim > 0 and not has_rows(array) for array in first.values())
    is_target = np.array([True]) if has_sparse_inputs else _find_targets(batches[0], path, weights, compute_probe_loss)
    if is_target is None:
        with contextlib.suppress(InputError):  # The loss may refuse negative entries.
            if not is_discrete(dense[path]):  # Integers cannot hold centered rows.
                centered = _replace_array(batches[0], path, dense[path] - dense[path].mean(0))
                return Unshuffled(compute_probe_loss(arrays.zeros_like(weights), centered))
        return Unshuffled(np.nan)

    batches = _limit_entries(batches, path)
    try:
        shuffled_losses = list(map(compute_loss, _generate_shuffles(batches, owners, path, mask_path, is_target)))
    except InputError:  # The loss refuses shuffled rows.
        return UNMEASURED
    with np.errstate(invalid="ignore"):
        deviation = float(np.std(shuffled_losses, ddof=1))
    return ShuffleTest(compute_loss(batches), float(np.mean(shuffled_losses)), deviation)


def _limit_entries(batches: list[PyTree], path: str) -> list[PyTree]:
    """Shorten the batches if their arrays at `path` are too large to sort quickly."""
    shapes = [arrays_by_path(batch)[path].shape for batch in batches]
    fraction = max(_MAX_ENTRIES / sum(map(math.prod, shapes)), MIN_SHUFFLED_ROWS / sum(shape[0] for shape in shapes))
    if fraction > 0.5:  # On a node, the losses with and without a few rows would tell of these.
        return batches
    return [
        _take_first_rows(batch, math.ceil(fraction * shape[0])) for batch, shape in zip(batches, shapes, strict=True)
    ]


def _generate_shuffles(
    batches: list[PyTree], owners: Sequence[int] | None, path: str, mask_path: str | None, is_target: np.ndarray
) -> Iterator[list[PyTree]]:
    """Yield copies of the batches in which the target columns of the array at `path` are shuffled over all rows."""
    tables = [_to_numpy(arrays_by_path(batch)[path]) for batch in batches]
    entries = _join(tables)
    if mask_path is None:
        is_padding = _find_padding(tables) if is_target.sum() > 1 else np.zeros(entries.size, bool)
    else:
        is_padding = _join([_to_numpy(arrays_by_path(batch)[mask_path]) for batch in batches]) == 0

    # Entries are exchanged within groups, which have one column and one owner, and keep padding apart.
    columns = np.concatenate([np.arange(table.size) % table[0].size for table in tables])
    clients = np.repeat(owners or np.zeros(len(tables), int), [table.size for table in tables])
    groups = 2 * (columns * (clients.max() + 1) + clients) + is_padding
    destinations = np.argsort(groups, kind="stable")
    is_shuffled = is_target[columns % is_target.size]  # Sequences may differ in length.

    random = np.random.default_rng(0)
    for _ in range(_SHUFFLES):
        shuffled = np.empty_like(entries)
        shuffled[destinations] = entries[np.argsort(groups + is_shuffled * random.random(entries.size), kind="stable")]
        parts = unflatten_arrays(shuffled, tables)
        yield [_replace_array(batch, path, part) for batch, part in zip(batches, parts, strict=True)]


def _find_targets(
    batch: PyTree, path: str, weights: PyTree, compute_loss: Callable[[PyTree, PyTree], float]
) -> np.ndarray | None:
    """Return which columns of the array at `path` are targets, or None for a model that relates no columns.

    The probes are rows of ones and zeros, which are valid classes, and hide no column in the rounding of a larger one.
    """
    table = _to_numpy(arrays_by_path(batch)[path])
    first_row = _take_first_rows(batch, 1)
    columns = np.arange(table[0].size)
    blocks = np.array_split(columns, min(columns.size, _MAX_PROBES))

    def probe(model: PyTree, zero_columns: np.ndarray) -> float:
        row = np.isin(columns, zero_columns, invert=True).reshape(table[:1].shape)
        try:
            return compute_loss(model, _replace_array(first_row, path, row))
        except InputError:
            return np.nan

    # Without biases, a classifier has the same loss for all classes.
    for bias in (0, 1):
        model = jax.tree.map(functools.partial(_make_probe_weights, bias), weights)
        level = probe(model, columns[:0])
        changes = np.array([probe(model, block) - level for block in blocks])
        if changes.any():
            break
    is_target = np.repeat(changes != 0, list(map(len, blocks)))
    if is_target.any() and not is_target.all():
        return is_target

    with np.errstate(invalid="ignore"):
        has_interactions = abs(probe(model, columns) - level - changes.sum()) > _MAX_INTERACTION * abs(changes).sum()
    is_linear = has_one_layer([array.shape for array in jax.tree.leaves(weights)])
    if is_target.all() and not has_interactions:
        return None if is_linear else is_target
    are_tokens = is_discrete(table) and not (is_linear and has_interactions)
    if are_tokens or table.ndim != 2:
        return np.ones_like(is_target)

    # Biases that are no array of their own, or a frozen part, hide the target. By custom it is a table's last column.
    are_classes_first = has_class_targets((table, table[:, 0])) and not has_class_targets((table, table[:, -1]))
    return columns == (0 if are_classes_first else columns[-1])


def _make_probe_weights(bias: float, array: PyTree) -> PyTree:
    """Return zeros for a matrix, and for a vector unequal entries up to `bias`."""
    entries = np.linspace(bias, 0, math.prod(array.shape), endpoint=False) if array.ndim < 2 else np.zeros(array.shape)
    return arrays.convert_like(entries.reshape(array.shape), array)


def _find_padding(tables: list[np.ndarray]) -> np.ndarray:
    """Return for each entry whether it is padding, which would be the commonest token at the ends of the rows."""
    if is_discrete(tables[0]) and tables[0].ndim == 2:
        tokens, counts = np.unique(_join([table[:, -1] for table in tables]), return_counts=True)
        masks = [table == tokens[counts.argmax()] for table in tables]
        if all(is_padding_mask(mask, [table]) for mask, table in zip(masks, tables, strict=True)):
            return _join(masks)
    return np.zeros(sum(table.size for table in tables), bool)


def _take_first_rows(batch: PyTree, count: int) -> PyTree:
    return map_arrays(lambda _, array: array[:count] if has_rows(array) else array, batch)


def _join(parts: list[np.ndarray]) -> np.ndarray:
    return np.concatenate([part.ravel() for part in parts])


def _replace_array(batch: PyTree, path: str, values: np.ndarray) -> PyTree:
    return map_arrays(lambda own, array: arrays.convert_like(values, array) if own == path else array, batch)


def _to_numpy(array: PyTree) -> np.ndarray:
    return np.asarray(arrays.to_numpy(array))
