"""Which columns are stretched, and which values count as outliers."""

import numpy as np
import pytest

from fallline.parts.balancing import balance, outlier_warnings

ROWS = np.random.default_rng(0).normal(size=(4000, 3))


@pytest.mark.slow
def test_pixels_stay_as_they_are_even_if_one_is_hardly_ever_on():
    pixels = np.column_stack([np.clip(100 + 80 * ROWS, 0, 255), np.arange(4000) == 7])
    np.testing.assert_allclose(balance(pixels)(pixels), pixels - pixels.mean(0))
    assert not outlier_warnings("X", pixels)


@pytest.mark.slow
def test_columns_in_different_units_get_the_spread_of_the_widest():
    for table in (ROWS * [1e3, 1, 1e-2], ROWS * [3, 1, 1] + [2020, 0, 0]):
        np.testing.assert_allclose(balance(table)(table).std(0), table[:, 0].std())
        np.testing.assert_allclose(balance(table, standardize=False)(table).std(0), table.std(0))


@pytest.mark.slow
def test_an_outlier_sets_neither_center_nor_scale_and_is_named():
    table = np.vstack([ROWS, [0, 1e6, 0]])
    np.testing.assert_allclose(balance(table)(ROWS), ROWS - ROWS.mean(0), atol=0.01)
    assert "outliers in column 1" in outlier_warnings("X", table)[0]
