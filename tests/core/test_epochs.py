"""The shuffle of epochs is a permutation, looks uniform, and is the same in NumPy and JAX."""

import jax
import numpy as np
import pytest
import scipy.stats

from fallline.core.objectives._epochs import shuffle_positions

KEY = np.array([0, 7], np.uint32)


def shuffle(num_rows, num_epochs, key=KEY):
    return shuffle_positions(np.arange(num_rows * num_epochs, dtype=np.uint32), num_rows, key).reshape(num_epochs, -1)


@pytest.mark.parametrize("num_rows", [1, 2, 3, 64, 1000, 60_001])
def test_each_epoch_has_each_row_once(num_rows):
    np.testing.assert_array_equal(np.sort(shuffle(num_rows, 3)), np.tile(np.arange(num_rows), (3, 1)))


def test_all_orders_are_equally_likely():
    _, counts = np.unique(shuffle(5, 12_000), axis=0, return_counts=True)
    assert len(counts) == 120 and scipy.stats.chisquare(counts).pvalue > 0.01


def test_batches_of_sorted_classes_vary_as_random_ones_do():
    labels = shuffle(60_000, 1).reshape(-1, 60) // 6000
    counts = (labels[..., None] == np.arange(10)).sum(1)
    assert counts.var() == pytest.approx(60 * 0.1 * 0.9, rel=0.05)


def test_jax_gives_the_same_rows_and_another_key_gives_others():
    rows = jax.jit(shuffle_positions, static_argnums=1)(np.arange(200, dtype=np.uint32), 100, KEY)
    np.testing.assert_array_equal(rows, shuffle(100, 2).ravel())
    assert np.mean(shuffle(100, 2, KEY + 1) == shuffle(100, 2)) < 0.1
