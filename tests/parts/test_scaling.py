"""Column scales against mean and standard deviation, with outliers, constants and far origins."""

import numpy as np
import pandas as pd
import pytest

from fallline.parts.scaling import column_scales, warn_if_unscaled

ROWS = np.random.default_rng(0).normal([2020, 0.5, 9e4], [3, 0.01, 3e4], (200, 3))


def test_without_outliers_they_are_mean_and_standard_deviation():
    scales = column_scales(ROWS)
    np.testing.assert_allclose([scales.center, scales.scale], [ROWS.mean(0), ROWS.std(0)], rtol=1e-12)
    np.testing.assert_allclose(scales.restore(scales.standardize(ROWS)), ROWS, rtol=1e-12)


def test_an_outlier_does_not_set_the_scale():
    np.testing.assert_allclose(column_scales(np.vstack([ROWS, np.full(3, 1e12)])).scale, ROWS.std(0), rtol=0.2)


def test_constant_and_mostly_zero_columns_have_a_scale():
    scales = column_scales([[0, -7, 0]] * 9 + [[0, -7, 10]])
    assert scales.constant.tolist() == [True, True, False]
    np.testing.assert_allclose(scales.scale, [1, 7, 3])


def test_the_warning_names_the_columns():
    frame = pd.DataFrame(ROWS, columns=["year", "share", "price"])
    with pytest.warns(UserWarning, match="standardize=True"):
        uneven, far = warn_if_unscaled("X", frame, origin_matters=True)
    assert "'price' varies far more than 'year', 'share'" in uneven and "values of 'year', 'share'," in far
    assert warn_if_unscaled("X", column_scales(ROWS).standardize(ROWS), origin_matters=True) == ()


def test_a_pixel_that_is_seldom_set_has_the_unit_of_the_others_and_a_flag_beside_prices_has_not():
    rng = np.random.default_rng(0)
    pixels = np.column_stack([rng.integers(0, 17, 1000), np.arange(1000) < 3])
    assert warn_if_unscaled("X", pixels) == ()
    with pytest.warns(UserWarning, match="far more than column 1"):
        warn_if_unscaled("X", pixels * [1000, 1])


def test_saturated_pixels_and_rare_relu_features_have_one_unit_and_a_price_beside_them_has_not():
    rng = np.random.default_rng(0)
    pixels = rng.normal(100, 150, (200, 30)).clip(0, 255)
    pixels[5:, 0] = rng.integers(252, 256, 195)
    features = rng.normal(size=(200, 30)).clip(0)
    features[:, 0] = 1e-3 * (np.arange(200) == 0)
    for table in (pixels, (pixels - 33) / 78, features):
        assert warn_if_unscaled("X", table, origin_matters=True) == ()
    with pytest.warns(UserWarning, match="column 30 varies far more"):
        warn_if_unscaled("X", np.column_stack([features, 1e4 * features[:, 1]]))
