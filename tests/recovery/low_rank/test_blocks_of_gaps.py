"""Tables whose gaps form blocks, which a model must fill by extrapolation."""

from unittest import mock

import numpy as np
import pytest

from fallline.core.checkpoints._revisions import REVISIONS
from fallline.recovery import LowRankImputer, matrix_completion, observed
from fallline.recovery.low_rank._gap_patterns import has_patterned_gaps
from fallline.recovery.low_rank._known_entries import KnownEntries

MONTHS, STORES = np.indices((48, 60))
GAPS = {
    "block": (MONTHS >= 24) & (STORES < 6),
    "one column": (MONTHS >= 24) & (STORES == 0),
    "stairs": MONTHS > 12 + 0.7 * STORES,
    "block among random gaps": (MONTHS >= 24) & (STORES < 6) | (np.random.default_rng(1).random((48, 60)) < 0.2),
}


def make_sales(noise):
    """Sixty stores grow by 4% a month: a table of rank 1."""
    random = np.random.default_rng(0)
    sales = np.exp(0.04 * MONTHS) * random.uniform(50, 150, 60)
    return sales * (1 + noise * random.normal(size=sales.shape))


def relative_error(filled, truth, is_gap):
    return np.sqrt(np.mean((filled / truth - 1)[is_gap] ** 2))


@pytest.mark.parametrize("noise", [0.0, 0.02])
@pytest.mark.parametrize("gaps", GAPS)
def test_the_imputer_follows_a_common_trend_through_the_gaps(gaps, noise):
    sales = make_sales(noise)
    filled = LowRankImputer().fit_transform(np.where(GAPS[gaps], np.nan, sales))
    assert relative_error(filled, sales, GAPS[gaps]) < 2 * noise + 1e-5


@pytest.mark.parametrize("noise", [0.0, 0.02])
@pytest.mark.parametrize("rank", [2, 5])
def test_a_spare_rank_is_harmless(rank, noise):
    sales = make_sales(noise)
    table = np.where(GAPS["block"], np.nan, sales)
    factors = matrix_completion(*observed(table), rank).x
    for filled in (np.asarray(factors.left @ factors.right.T), LowRankImputer(rank).fit_transform(table)):
        assert relative_error(filled, sales, GAPS["block"]) < 2 * noise + 1e-5


@pytest.mark.parametrize("rank", [None, 2])
@pytest.mark.parametrize("offset", [500.0, -1e11])
def test_the_columns_may_have_offsets(offset, rank):
    sales = make_sales(0.02)
    offsets = offset * np.random.default_rng(3).random(60)
    filled = LowRankImputer(rank).fit_transform(np.where(GAPS["block"], np.nan, sales + offsets))
    assert relative_error(filled - offsets, sales, GAPS["block"]) < 0.08


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_short_panel_of_drifting_series_is_filled_at_a_high_rank(seed):
    """Twelve years of 140 countries, which grow by 10% a year and drift apart by 3%: 7% over the six missing years."""
    panel = np.exp(np.cumsum(np.random.default_rng(seed).normal(0.1, 0.03, (12, 140)), axis=0))
    is_gap = np.zeros(panel.shape, bool)
    is_gap[6:, :20] = True
    table = np.where(is_gap, np.nan, panel)
    factors = matrix_completion(*observed(table), 8).x
    for filled in (np.asarray(factors.left @ factors.right.T), LowRankImputer().fit_transform(table)):
        assert relative_error(filled, panel, is_gap) < 0.08


def test_a_small_table_follows_its_trend_too():
    sales, is_gap = make_sales(0.02)[::2, 4:12], GAPS["block"][::2, 4:12]
    assert relative_error(LowRankImputer().fit_transform(np.where(is_gap, np.nan, sales)), sales, is_gap) < 0.05


def test_the_held_out_error_shows_that_a_block_is_hard_to_predict():
    """Each store goes its own way in the last two years, where random entries would be mostly the easy early ones."""
    sales = make_sales(0.0)
    sales[36:] *= 1 + 0.2 * np.random.default_rng(2).normal(size=(12, 60))
    is_gap = (MONTHS >= 36) & (STORES < 6)
    table = np.where(is_gap, np.nan, sales)
    imputer = LowRankImputer().fit(table)
    error = np.sqrt(np.mean(((imputer.transform(table) - sales) / sales.std(axis=0))[is_gap] ** 2))
    assert 0.5 * error < imputer.held_out_error_ < 2 * error


def test_the_held_out_error_is_that_of_the_inside_of_a_block():
    """The stores drift apart, so the error grows with the distance from a store's last known month."""
    ratios = []
    for seed in range(6):
        random = np.random.default_rng(seed)
        sales = 2.0 * MONTHS + random.normal(size=MONTHS.shape).cumsum(axis=0)
        table = np.where(GAPS["block"], np.nan, sales)
        imputer = LowRankImputer().fit(table)
        errors = (imputer.transform(table) - sales) / np.nanstd(table, axis=0)
        ratios.append(imputer.held_out_error_ / np.sqrt(np.mean(errors[GAPS["block"]] ** 2)))
    assert 0.8 < np.mean(ratios) < 1.25


@pytest.mark.filterwarnings("ignore:X. held-out entries are predicted no better")
def test_the_held_out_error_is_that_of_series_that_begin_late():
    """Random walks were far from their later range, and say nothing about each other."""
    ratios = []
    for seed in range(6):
        walks = np.random.default_rng(seed).normal(size=(120, 12)).cumsum(axis=0)
        table = walks.copy()
        table[:40, :3] = np.nan
        imputer = LowRankImputer().fit(table)
        errors = (imputer.transform(table) - walks) / np.nanstd(table, axis=0)
        ratios.append(imputer.held_out_error_ / np.sqrt(np.mean(errors[:40, :3] ** 2)))
    assert 0.67 < np.median(ratios) < 1.5


@pytest.mark.parametrize("shape", [(48, 60), (1000, 5), (20, 300)])
@pytest.mark.parametrize("fraction", [0.001, 0.05, 0.5])
def test_random_gaps_have_no_pattern(shape, fraction):
    table = np.where(np.random.default_rng(0).random(shape) < fraction, np.nan, 1.0)
    assert not has_patterned_gaps(KnownEntries.from_table(table))


def test_blocks_that_leave_all_counts_equal_are_a_pattern():
    assert has_patterned_gaps(KnownEntries.from_table(np.where(MONTHS // 8 == STORES // 10, np.nan, 1.0)))


def test_a_run_with_a_block_of_gaps_resumes_to_the_same_answer(tmp_path):
    entries = observed(np.where(GAPS["block"], np.nan, make_sales(0.02)))
    first, second = (matrix_completion(*entries, 3, checkpoint=tmp_path / "run") for _ in range(2))
    np.testing.assert_array_equal(second.x.left, first.x.left)
    assert second.held_out_error == first.held_out_error


def test_a_run_from_before_the_test_for_patterns_restarts_and_fills_the_block(tmp_path):
    entries = observed(np.where(GAPS["block"], np.nan, make_sales(0.02)))
    has_no_pattern = mock.patch("fallline.recovery.low_rank._completion.has_patterned_gaps", return_value=False)
    with has_no_pattern, mock.patch.dict(REVISIONS, {"completion of patterned gaps": 1}):
        matrix_completion(*entries, 3, checkpoint=tmp_path)
    with pytest.warns(UserWarning, match="has changed"):
        left, right = matrix_completion(*entries, 3, checkpoint=tmp_path).x
    assert relative_error(left @ right.T, make_sales(0.0), GAPS["block"]) < 0.02
