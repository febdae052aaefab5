"""Robust PCA and imputation above the sizes from which they work on samples and in blocks."""

import numpy as np
import pytest

import fallline as fl
from fallline.recovery.low_rank import _gross_errors, _imputer, _robust_factors
from fallline.recovery.low_rank._regressions import form_normal_equations, solve_rows
from fallline.recovery.low_rank._row_samples import sample_rows


@pytest.fixture
def small_thresholds(monkeypatch):
    monkeypatch.setattr(_robust_factors, "_SAMPLE_ENTRIES", 10_000)
    monkeypatch.setattr(_gross_errors, "_BLOCK_SIZE", 2**13)
    monkeypatch.setattr(_imputer, "_SAMPLE_ENTRIES", 4000)


def corrupted(shape, rank, error_size, noise=0.0):
    random = np.random.default_rng(0)
    left = random.normal(size=(shape[0], rank)) * 0.3 ** np.arange(rank)
    clean = left @ random.normal(size=(rank, shape[1]))
    errors = error_size * random.normal(size=shape) * (random.random(shape) < 0.05)
    return clean, clean + errors + noise * random.normal(size=shape)


def relative_error(result, clean):
    return np.linalg.norm(np.float64(result.x.left) @ np.float64(result.x.right).T - clean) / np.linalg.norm(clean)


@pytest.mark.usefixtures("small_thresholds")
@pytest.mark.parametrize("shape", [(1500, 80), (80, 1500)])
@pytest.mark.parametrize("error_size", [5, 1e5])
@pytest.mark.parametrize("seen_fraction", [1, 0.8])
def test_blocks_recover_a_matrix_to_rounding(shape, error_size, seen_fraction):
    clean, y = corrupted(shape, 3, error_size)
    observed = None if seen_fraction == 1 else np.random.default_rng(1).random(shape) < seen_fraction
    result = fl.recovery.robust_pca(np.float32(y), 3, observed=observed)
    assert result.success, result.status
    assert relative_error(result, clean) < 1e-5


@pytest.mark.usefixtures("small_thresholds")
@pytest.mark.parametrize("shape", [(6000, 20), (20, 6000)])
@pytest.mark.parametrize("error_size", [5, 1e5])
def test_blocks_recover_short_rows_to_rounding(shape, error_size):
    clean, y = corrupted(shape, 2, error_size)
    result = fl.recovery.robust_pca(np.float32(y), 2)
    assert result.success, result.status
    assert relative_error(result, clean) < 1e-5


@pytest.mark.parametrize("rank", [1, 2, 6, 7])
def test_small_systems_have_their_known_solutions(rank):
    random = np.random.default_rng(0)
    left = random.normal(size=(50, rank))
    right = random.normal(size=(20, rank))
    weights = random.random((50, 20))
    equations = form_normal_equations(weights, weights * (left @ right.T), right)
    np.testing.assert_allclose(solve_rows(*equations), left, atol=1e-10)


def test_the_start_from_a_sample_saves_sweeps_and_loses_no_accuracy(monkeypatch):
    clean, y = corrupted((1500, 80), 2, 5, noise=0.02)
    whole = fl.recovery.robust_pca(np.float32(y), 2)
    monkeypatch.setattr(_robust_factors, "_SAMPLE_ENTRIES", 10_000)
    from_sample = fl.recovery.robust_pca(np.float32(y), 2)
    assert from_sample.success and from_sample.steps < whole.steps
    assert relative_error(from_sample, clean) < 1.02 * relative_error(whole, clean)
    assert from_sample.misfit == pytest.approx(whole.misfit, rel=0.02)


@pytest.mark.parametrize("sample_rows", [120, 600], ids=["sample", "whole"])
def test_a_ridge_keeps_spare_components_from_fitting_the_noise(sample_rows, monkeypatch):
    monkeypatch.setattr(_robust_factors, "_MIN_SAMPLE_ROWS", sample_rows)
    monkeypatch.setattr(_robust_factors, "_MAX_SAMPLE_ROWS", sample_rows)
    clean, y = corrupted((600, 80), 2, 5, noise=0.05)

    # Least squares leaves about 0.05 √(r (n1 + n2)) at the true rank r, and 1.7 times as much at twice the rank.
    least_error = 0.05 * np.sqrt(2 * 680) / np.linalg.norm(clean)
    assert relative_error(fl.recovery.robust_pca(np.float32(y), 2), clean) < 1.15 * least_error
    assert relative_error(fl.recovery.robust_pca(np.float32(y), 4), clean) < 1.35 * least_error


@pytest.mark.usefixtures("small_thresholds")
def test_blocks_report_a_rank_that_is_too_low():
    y = np.random.default_rng(0).normal(size=(1500, 6)) @ np.random.default_rng(1).normal(size=(6, 80))
    assert not fl.recovery.robust_pca(np.float32(y), 2).success


@pytest.mark.usefixtures("small_thresholds")
def test_callbacks_see_factors_of_the_whole_matrix_and_a_run_resumes(tmp_path):
    y = np.float32(corrupted((80, 1500), 2, 5)[1])
    shapes = set()
    unbroken = fl.recovery.robust_pca(y, 2, callback=lambda progress: shapes.add(progress.point().right.shape))
    assert shapes == {(1500, 2)}
    fl.recovery.robust_pca(y, 2, steps=1, checkpoint=tmp_path)
    np.testing.assert_array_equal(fl.recovery.robust_pca(y, 2, checkpoint=tmp_path).x.left, unbroken.x.left)


@pytest.mark.parametrize("rare_count", [100, 5])
def test_a_component_in_few_rows_is_found(rare_count):
    random = np.random.default_rng(0)
    right = random.normal(size=(3, 100))
    left = random.normal(size=(20_000, 3))
    left[rare_count:, 2] = 0
    left[:rare_count, 2] = 3 * random.choice([-1, 1], rare_count)
    clean = left @ right
    y = clean + 0.01 * random.normal(size=clean.shape) + 20 * (random.random(clean.shape) < 0.02)
    result = fl.recovery.robust_pca(np.float32(y), rank=3, steps=20)
    errors = np.asarray(result.x.left)[:rare_count] @ np.asarray(result.x.right).T - clean[:rare_count]
    assert result.success
    assert np.sqrt(np.mean(errors**2)) < 0.08


@pytest.mark.usefixtures("small_thresholds")
def test_a_long_table_is_imputed_as_well_as_by_its_true_covariance():
    random = np.random.default_rng(0)
    mixing = random.normal(size=(6, 6))
    table = random.normal(size=(6000, 6)) @ mixing
    holed = table.copy()
    holed[:5900:2, 0] = np.nan
    covariance = mixing.T @ mixing
    best = table[:5900:2, 1:] @ np.linalg.solve(covariance[1:, 1:], covariance[1:, 0])
    filled = fl.recovery.LowRankImputer().fit_transform(holed)
    truth = table[:5900:2, 0]
    assert np.std(filled[:5900:2, 0] - truth) < 1.01 * np.std(best - truth)


def test_a_sample_has_the_entries_of_a_rare_column():
    table = np.ones((10_000, 2))
    table[40:, 1] = np.nan
    sample = sample_rows(table, 200, np.random.default_rng(0))
    assert 200 <= len(sample) <= 240
    assert np.sum(~np.isnan(sample[:, 1])) == 40


@pytest.mark.parametrize("is_wide", [False, True])
def test_no_short_row_keeps_a_fit_that_follows_its_errors(is_wide):
    random = np.random.default_rng(0)
    clean = random.normal(size=(6000, 2)) @ random.normal(size=(2, 20))
    y = (
        clean
        + 0.05 * random.normal(size=clean.shape)
        + 20 * random.normal(size=clean.shape) * (random.random(clean.shape) < 0.05)
    )
    result = fl.recovery.robust_pca(np.float32(y.T if is_wide else y), 2)

    # Least squares on the entries without errors leaves 0.05 √(2 / 19) in each entry.
    least_error = 0.05 * np.sqrt(2 / 19) / clean.std()
    assert relative_error(result, clean.T if is_wide else clean) < 1.15 * least_error


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_stored_second_attempt_is_not_taken_for_the_sweeps_with_a_ridge(tmp_path, monkeypatch):
    y = np.float32(corrupted((60, 30), 3, 5, noise=0.3)[1] * np.geomspace(1, 1e4, 30))
    with monkeypatch.context() as patch:
        patch.setattr(_robust_factors, "_is_next_stage_another_fit", lambda: True)  # as at a step limit
        fl.recovery.robust_pca(y, 2, checkpoint=tmp_path)
    assert (tmp_path / "fallline-stage-1").exists()
    resumed = fl.recovery.robust_pca(y, 2, checkpoint=tmp_path)
    assert resumed.misfit == pytest.approx(fl.recovery.robust_pca(y, 2).misfit, rel=0.2)
