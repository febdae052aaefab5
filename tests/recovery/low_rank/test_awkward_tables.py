"""Narrow tables with gross errors, skewed counts, and columns that say nothing about each other."""

import numpy as np
import pytest

import fallline as fl


def rms(errors):
    return float(np.sqrt(np.mean(np.square(errors))))


def narrow_table():
    random = np.random.default_rng(2)
    clean = random.normal(size=(500, 2)) @ random.normal(size=(2, 6))
    is_wrong = random.random(clean.shape) < 0.02
    return clean, is_wrong, clean + 0.02 * random.normal(size=clean.shape) + 30 * is_wrong


def test_robust_low_rank_keeps_the_rows_without_errors():
    clean, is_wrong, table = narrow_table()
    errors = np.abs(fl.recovery.RobustLowRank(2).fit_transform(table) - clean).max(axis=1)
    assert errors[~is_wrong.any(axis=1)].max() < 0.2
    assert np.mean(errors[is_wrong.any(axis=1)] < 1) > 0.9


@pytest.mark.parametrize("turn", [np.asarray, np.transpose])
def test_robust_pca_recovers_a_narrow_table(turn, x64):
    clean, is_wrong, table = narrow_table()
    found = fl.recovery.robust_pca(turn(table), 2)
    assert found.success
    assert np.abs(turn(found.x.left @ found.x.right.T) - clean)[~is_wrong.any(axis=1)].max() < 0.2


def test_robust_low_rank_warns_where_robust_pca_fails(x64):
    table = np.random.default_rng(0).normal(size=(100, 6))
    assert not fl.recovery.robust_pca(table, 1).success
    with pytest.warns(UserWarning, match="rank 1 does not explain the table"):
        fl.recovery.RobustLowRank(1).fit(table)
    fl.recovery.RobustLowRank(1, noise=1.0).fit(table)


@pytest.mark.extended
@pytest.mark.slow
def test_skewed_play_counts_are_predicted_better_than_by_their_mean():
    random = np.random.default_rng(3)
    tastes, styles = random.normal(size=(300, 2)), random.normal(size=(120, 2))
    rates = np.exp(-0.5 + random.normal(size=(300, 1)) + random.normal(size=120) + 0.6 * tastes @ styles.T)
    plays = np.minimum(1.0 + random.poisson(rates), 660)
    is_known = random.random(plays.shape) < 0.1
    model = fl.recovery.RatingPredictor().fit(np.argwhere(is_known), plays[is_known])
    error = rms(model.predict(np.argwhere(~is_known)) - plays[~is_known])
    assert model.is_logarithmic_ and error < 0.9 * rms(plays[is_known].mean() - plays[~is_known])


def test_predictions_of_skewed_counts_have_their_mean():
    random = np.random.default_rng(0)
    plays = np.exp(random.normal(size=(60, 1)) + random.normal(0, 0.5, 40) + random.normal(0, 1.2, (60, 40)))
    pairs = np.argwhere(plays > 0)
    model = fl.recovery.RatingPredictor(2).fit(pairs, plays.ravel())
    assert model.is_logarithmic_ and model.predict(pairs).mean() == pytest.approx(plays.mean(), rel=0.1)


def test_skewed_ratings_of_low_rank_stay_exact():
    random = np.random.default_rng(0)
    sales = np.outer(random.lognormal(0, 1, 60), random.lognormal(0, 1, 40))
    is_known = random.random(sales.shape) < 0.5
    model = fl.recovery.RatingPredictor(1, clip=False).fit(np.argwhere(is_known), sales[is_known])
    np.testing.assert_allclose(model.predict(np.argwhere(~is_known)), sales[~is_known], rtol=1e-4)


@pytest.mark.filterwarnings("ignore:.*(entries|outliers)")
def test_unrelated_columns_are_filled_with_about_their_means(x64):
    random = np.random.default_rng(0)
    table = random.normal(size=(300, 4)) + np.arange(4)
    is_missing = random.random(table.shape) < 0.1
    holed = np.where(is_missing, np.nan, table)

    found = fl.recovery.matrix_completion(*fl.recovery.observed(holed), 3, noise=1.0)
    assert not found.success and "no better than by the means" in str(found)
    with pytest.warns(UserWarning, match="no better than by the means"):
        filled = fl.recovery.LowRankImputer().fit_transform(holed)
    for guess in (found.x.left @ found.x.right.T, filled):
        assert rms((guess - np.nanmean(holed, axis=0))[is_missing]) < 0.1


@pytest.mark.parametrize("seed", [15, 16, 24])
def test_robust_low_rank_keeps_the_clean_rows_of_very_different_sizes(seed):
    random = np.random.default_rng(seed)
    clean = random.normal(size=(200, 3)) @ random.normal(size=(3, 20)) * np.exp(2 * random.normal(size=(200, 1)))
    is_wrong = random.random(clean.shape) < 0.05
    table = np.where(is_wrong, clean + 20 * clean.std(axis=0) * random.normal(size=clean.shape), clean)
    cleaned = fl.recovery.RobustLowRank(3).fit_transform(table)
    errors = np.linalg.norm(cleaned - clean, axis=1) / np.linalg.norm(clean, axis=1)
    assert np.mean(errors[~is_wrong.any(axis=1)] < 0.1) > 0.95


@pytest.mark.parametrize("shape", [(30, 5), (15, 12)])
def test_a_small_table_of_unrelated_columns_gets_about_its_means(shape):
    random = np.random.default_rng(0)
    table = np.exp(random.normal(size=shape))
    is_missing = random.random(shape) < 0.2
    holed = np.where(is_missing, np.nan, table)
    with pytest.warns(UserWarning, match="no better than by the means"):
        filled = fl.recovery.LowRankImputer().fit_transform(holed)
    assert rms((filled - table)[is_missing]) < 1.05 * rms((np.nanmean(holed, axis=0) - table)[is_missing])
