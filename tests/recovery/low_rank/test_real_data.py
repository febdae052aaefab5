"""The defaults of completion and robust PCA, and their estimators, on data that are thin, noisy or in mixed units."""

import pickle

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_breast_cancer, load_wine
from sklearn.utils.estimator_checks import parametrize_with_checks

import fallline as fl
from fallline.recovery import LowRankImputer, RatingPredictor, RobustLowRank, matrix_completion, observed, robust_pca

pytestmark = pytest.mark.usefixtures("x32")


def product(result):
    return np.asarray(result.x.left, float) @ np.asarray(result.x.right).T


def rms(a):
    return np.sqrt(np.mean(a**2))


def ratings():
    """Offsets and one taste, with noise of 0.5; most items have few ratings."""
    rng = np.random.default_rng(0)
    truth = 3.5 + 0.5 * (rng.normal(size=(150, 1)) + rng.normal(size=300) + np.outer(*rng.normal(size=(2, 300)))[:150])
    seen = rng.random(truth.shape) < 8 / (8 + np.arange(300))
    seen[np.arange(300) % 150, np.arange(300)] = True
    return truth, np.where(seen, truth + 0.5 * rng.normal(size=truth.shape), np.nan)


def measurements():
    """Columns whose units differ by 10⁵, with a fifth missing."""
    table = load_breast_cancer(as_frame=True).data
    return table, table.mask(np.random.default_rng(0).random(table.shape) < 0.2)


def test_thin_noisy_ratings_are_regularized_and_the_thin_columns_named():
    truth, given = ratings()
    result = matrix_completion(*observed(given), rank=6)
    assert result.success and result.x.left.shape == (150, 6) and result.held_out_error < 0.8
    assert rms(product(result) - truth) < 0.6 * rms(np.nanmean(given, axis=0) - truth)
    np.testing.assert_array_equal(result.undetermined["columns"], np.flatnonzero(np.sum(given == given, axis=0) < 6))
    with pytest.warns(UserWarning, match="degrees of freedom"):
        assert not matrix_completion(*observed(given), rank=6, noise=0.01).success


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*degrees of freedom")
def test_in_the_loop_thin_rows_get_a_ridge_and_a_given_one_is_used(tmp_path):
    truth, given = ratings()
    for options in ({"checkpoint": tmp_path}, {"checkpoint": tmp_path, "steps": 30}, {"ridge": 2.0}):
        result = matrix_completion(*observed(given), rank=3, x0="random", **{"steps": 20, **options})
        assert "LeastSquares" in result.status.solver and rms(product(result) - truth) < truth.std()


def test_a_table_in_mixed_units_is_completed_in_each_of_them():
    table, holed = measurements()
    result = matrix_completion(*observed(holed), rank=8)
    assert result.success and rms(((product(result) - table) / table.std()).to_numpy()[holed.isna()]) < 0.45


@pytest.mark.parametrize(("rank", "condition"), [(3, 1e3), (5, 1.0)])
def test_exact_data_are_recovered_whatever_the_condition_and_a_rank_too_high(x64, rank, condition):
    rng = np.random.default_rng(0)
    truth = rng.normal(size=(80, 3)) * np.geomspace(1, 1 / condition, 3) @ rng.normal(size=(3, 60))
    result = matrix_completion(*observed(np.where(rng.random(truth.shape) < 0.6, truth, np.nan)), rank)
    assert result.success and np.abs(product(result) - truth).max() < 1e-8
    assert result.history["value"][-1] == result.value and len(result.history["step"]) == result.steps + 1


@pytest.mark.parametrize("option", [{"balance": 0.1}, {"incoherence": 2.0}])
def test_an_option_without_effect_is_named(option):
    with pytest.warns(UserWarning, match=f"{next(iter(option))} has no effect"):
        matrix_completion(*observed(np.outer(np.arange(1.0, 7), np.arange(1.0, 6))), 1, **option)


@pytest.mark.parametrize("alpha", [None, 0.2])
def test_the_background_of_a_video_keeps_its_bright_pixels(alpha):
    rng = np.random.default_rng(0)
    frames = np.arange(60)
    scene = rng.random(400) ** 4
    clean = np.outer(scene, 1 + 0.1 * np.sin(frames / 5)) + np.outer(scene * np.linspace(-1, 1, 400), frames / 600)
    video = np.where((np.arange(400)[:, None] - 7 * frames) % 400 < 60, 0.6, clean + 1e-3 * rng.normal(size=(400, 60)))
    result = robust_pca(video, 2, alpha)
    assert result.success and result.steps < 60 and rms(product(result) - clean) < 3e-3  # convex PCP has 3e-2


@pytest.mark.extended
@pytest.mark.slow
@parametrize_with_checks([LowRankImputer(), RobustLowRank()])
@pytest.mark.filterwarnings("ignore")
def test_as_an_estimator(estimator, check):
    check(estimator)


@pytest.mark.parametrize("rank", [None, 8])
def test_the_imputer_returns_the_frame_and_fills_in_new_rows(rank):
    table, holed = measurements()
    imputer = pickle.loads(pickle.dumps(LowRankImputer(rank).fit(holed[:400])))
    new = holed[400:].astype("Float64")
    filled = imputer.transform(new)
    missing = holed[400:].isna().to_numpy()
    assert filled.index.equals(new.index) and filled.columns.equals(new.columns)
    np.testing.assert_array_equal(filled.to_numpy()[~missing], table[400:].to_numpy()[~missing])
    assert rms(((filled - table[400:]) / table.std()).to_numpy()[missing]) < 0.45
    nothing = imputer.transform(new[:1] * np.nan)
    assert rms(((nothing - table[:400].mean()) / table.std()).to_numpy()) < 0.05


def test_the_imputer_names_columns_that_it_cannot_use():
    table = pd.DataFrame({"a": [1.0, 2, np.nan], "b": np.nan, "c": 7})
    with pytest.warns(UserWarning, match="do not determine 'b'"):
        np.testing.assert_allclose(LowRankImputer().fit_transform(table)[2:], [[1.5, 0, 7]])
    with pytest.raises(fl.InputError, match="'name'"):
        LowRankImputer().fit(table.assign(name=["1", "2", "x"]))


def test_ratings_are_predicted_by_their_labels():
    truth, given = ratings()
    pairs = pd.DataFrame([(f"user {i}", 10 * j) for i, j in np.ndindex(truth.shape)], columns=["user", "item"])
    seen = ~np.isnan(given.ravel())
    model = RatingPredictor().fit(pairs[seen], given.ravel()[seen])
    assert rms(model.predict(pairs) - truth.ravel()) < 0.6 * rms(np.nanmean(given, axis=0) - truth)
    np.testing.assert_array_equal(model.predict(pairs[["item", "user"]]), model.predict(pairs))
    assert model.predict([("new", 0), ("user 1", 0)])[0] == pytest.approx(truth[:, 0].mean(), abs=0.15)
    with pytest.warns(UserWarning, match="no item is known"):
        model.predict([("user 1", "0")])
    with pytest.raises(fl.InputError, match="a missing label in row 1"):
        model.predict([("user 1", 0), (None, 0)])


def test_new_rows_lose_their_gross_errors_and_their_gaps():
    rng = np.random.default_rng(0)
    truth = rng.normal(size=(120, 2)) @ rng.normal(size=(2, 30))
    spoiled = truth + 1e3 * (rng.random(truth.shape) < 0.08)
    spoiled[rng.random(truth.shape) < 0.05] = np.nan
    np.testing.assert_allclose(RobustLowRank(2).fit(spoiled[:90]).transform(spoiled[90:]), truth[90:], atol=1e-5)


@pytest.mark.parametrize("seed", range(3))
def test_gross_errors_in_the_large_columns_of_a_raw_table_are_removed(seed):
    table = load_wine(as_frame=True).data.sample(frac=1, random_state=0)
    is_wrong = np.random.default_rng(seed).random(table.shape) < 0.03
    spoiled = table + 20 * is_wrong * table.std().to_numpy()
    errors = ((RobustLowRank(3, noise=0.3).fit(spoiled[:120]).transform(spoiled) - table) / table.std()).to_numpy()
    assert rms(errors[is_wrong]) < 1.5 and rms(errors[~is_wrong]) < 0.8  # the mean of each column has 1


def test_a_new_row_beyond_the_range_of_all_columns_is_no_error():
    rows = np.outer(np.arange(1.0, 31), np.arange(1.0, 7))
    np.testing.assert_allclose(RobustLowRank().fit(rows).transform([[1e3, 2e3, 3e3, 0, 5e3, 6e3]])[0], 1e3 * rows[0])


def test_the_imputer_keeps_a_constant_and_names_an_outlier():
    table = load_wine(as_frame=True).data[:30].assign(constant=7.0)
    holed = table.mask(np.random.default_rng(0).random(table.shape) < 0.15)
    holed.loc[3, "proline"] = 999_999
    with pytest.warns(UserWarning, match="outliers in 'proline' distort"):
        assert (LowRankImputer(2).fit_transform(holed)["constant"] == 7).all()


@pytest.mark.filterwarnings("ignore:.*degrees of freedom")
def test_positive_columns_are_not_filled_with_negative_values():
    table = load_breast_cancer().data[:200]
    holed = np.where(np.random.default_rng(0).random(table.shape) < 0.2, np.nan, table)
    assert LowRankImputer(3).fit_transform(holed).min() >= 0
