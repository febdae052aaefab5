"""Matrix completion of sparse entries, which begins with diagonal covariances."""

from unittest import mock

import numpy as np
import pytest

import fallline as fl
from fallline.core.checkpoints._revisions import REVISIONS
from fallline.recovery.low_rank import _completion, _rating_predictor

pytestmark = pytest.mark.filterwarnings("ignore:.*degrees of freedom")

SHAPE = (400, 200)


def sparse_entries(noise, offsets=1.0, rank=2):
    """Return a matrix of tastes and offsets, and the rows, columns and noisy values of 15% of its entries."""
    random = np.random.default_rng(0)
    matrix = random.normal(size=(SHAPE[0], rank)) @ random.normal(size=(rank, SHAPE[1]))
    matrix += offsets * (3 + random.normal(size=(SHAPE[0], 1)) + random.normal(size=SHAPE[1]))
    rows, columns = np.nonzero(random.random(SHAPE) < 0.15)
    return matrix, (rows, columns, matrix[rows, columns] + noise * random.normal(size=len(rows)))


def error_of(result, matrix):
    return np.sqrt(np.mean((np.float64(result.x.left) @ np.float64(result.x.right).T - matrix) ** 2))


@pytest.mark.parametrize(("offsets", "rank"), [(1.0, 4), (1.0, 8), (0.0, 4)])
@pytest.mark.parametrize("unit", [1, 1e-12])
def test_noisy_entries_are_fitted_to_their_statistical_error(offsets, rank, unit, monkeypatch):
    monkeypatch.setattr(_completion, "fit_factors", lambda *_, **__: pytest.fail("full covariances were used"))
    matrix, (rows, columns, values) = sparse_entries(noise=0.5, offsets=offsets)
    result = fl.recovery.matrix_completion(rows, columns, unit * values, SHAPE, rank)
    assert result.success, result.status

    # Least squares with the true model has the error σ √(unknowns / entries).
    unknowns = (2 + offsets) * sum(SHAPE)
    assert error_of(result, unit * matrix) < 1.15 * unit * 0.5 * np.sqrt(unknowns / len(values))


@pytest.mark.parametrize("offsets", [0.0, 1.0])
def test_exact_entries_are_still_fitted_to_rounding(offsets):
    matrix, entries = sparse_entries(noise=0.0, offsets=offsets)
    assert error_of(fl.recovery.matrix_completion(*entries, SHAPE, 4 if offsets else 2), matrix) < 1e-5


def test_offsets_do_not_take_the_place_of_components():
    _, (rows, columns, _) = sparse_entries(noise=0.0)
    random = np.random.default_rng(1)
    matrix = random.exponential(size=(SHAPE[0], 3)) @ random.exponential(size=(3, SHAPE[1]))
    values = matrix[rows, columns] + 0.3 * random.normal(size=len(rows))
    result = fl.recovery.matrix_completion(rows, columns, values, SHAPE, 3, standardize=False)
    assert error_of(result, matrix) < 0.2


def test_a_run_resumes(tmp_path):
    _, entries = sparse_entries(noise=0.5)
    unbroken = fl.recovery.matrix_completion(*entries, SHAPE, 4)
    fl.recovery.matrix_completion(*entries, SHAPE, 4, steps=4, checkpoint=tmp_path)
    resumed = fl.recovery.matrix_completion(*entries, SHAPE, 4, checkpoint=tmp_path)
    np.testing.assert_array_equal(resumed.x.left, unbroken.x.left)


def test_a_checkpoint_from_before_the_diagonal_covariances_gives_the_start(tmp_path):
    matrix, entries = sparse_entries(noise=0.5)
    with mock.patch.dict(REVISIONS, clear=True):
        fl.recovery.matrix_completion(*entries, SHAPE, 4, steps=4, checkpoint=tmp_path)
    with pytest.warns(UserWarning, match="has changed"):
        restarted = fl.recovery.matrix_completion(*entries, SHAPE, 4, checkpoint=tmp_path)
    unbroken = fl.recovery.matrix_completion(*entries, SHAPE, 4)
    errors = [np.linalg.norm(result.x.left @ result.x.right.T - matrix) for result in (restarted, unbroken)]
    assert restarted.success and errors[0] < 1.05 * errors[1]


def test_the_predictor_of_ratings_finds_the_rank(monkeypatch):
    monkeypatch.delattr(_rating_predictor, "fit_factors")
    matrix, (rows, columns, values) = sparse_entries(noise=0.5)
    model = fl.recovery.RatingPredictor().fit(np.c_[rows, columns], values)
    assert model.rank_ in (4, 8)
    assert np.std(model.predict(np.argwhere(np.ones(SHAPE))) - matrix.ravel()) < 0.25
