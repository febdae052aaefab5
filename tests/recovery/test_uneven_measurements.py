"""Default step sizes on measurements that are not those of the papers; a given one is used on the data as they are."""

import numpy as np
import pytest

from fallline import recovery as fr

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.filterwarnings("ignore:64-bit numbers")]

DRAW = np.random.default_rng(1)
FACTOR = DRAW.normal(size=(6, 2))
NORMAL = DRAW.normal(size=(400, 6, 6))
MATRIX = FACTOR @ FACTOR.T
YEARS = NORMAL * [3, 1, 1, 3, 1, 1] + [2020, 0, 3, 1990, 0, 0]
OUTLIERS = 1e5 * DRAW.random(400) * (np.arange(400) % 7 == 0)


def measured(matrices, matrix=MATRIX):
    return np.einsum("kij,ij->k", matrices, matrix)


def test_outliers_beside_a_large_mean():
    found = fr.subgm_robust_recovery(YEARS, measured(YEARS) + OUTLIERS, 3)
    assert found.success
    np.testing.assert_allclose(found.x @ found.x.T, MATRIX, atol=1e-2)


def test_a_mean_that_the_answer_does_not_explain_is_a_poor_fit():
    found = fr.subgm_robust_recovery(YEARS, measured(YEARS) + OUTLIERS + 5e4, 3)
    assert not found.success and "not their mean" in str(found.status)


def test_outliers_beside_variables_in_other_units():
    units = np.array([1e3, 1, 1e-2, 30, 1, 1])
    found = fr.subgm_robust_recovery(NORMAL * np.outer(units, units), measured(NORMAL) + OUTLIERS, 3)
    assert found.success and not found.warnings
    np.testing.assert_allclose(found.x @ found.x.T * np.outer(units, units), MATRIX, atol=1e-2)


@pytest.mark.may_diverge
def test_the_projection_shortens_only_its_default_step():
    mixed = NORMAL + NORMAL.mean(axis=2, keepdims=True) * 2  # the entries of a row are correlated
    found = fr.matrix_sensing(mixed, measured(mixed), 2, method="projection")
    assert found.success
    np.testing.assert_allclose(found.x.left @ found.x.right.T, MATRIX, atol=1e-3)
    given = fr.matrix_sensing(mixed, measured(mixed), 2, method="projection", step_size=0.75)
    assert given.status.name == "diverged"


def test_random_initialization_gets_orthogonal_columns_only_for_its_default_step():
    rows = YEARS[:, 0]
    signal = FACTOR[:, 0] / [2020, 1, 1, 1990, 1, 1]
    default, given = (
        fr.recover(rows, (rows @ signal) ** 2, loss="intensity", x0="random", solver=solver)
        for solver in (fr.random_init_phase_retrieval(), fr.random_init_phase_retrieval(0.1))
    )
    assert default.success and not given.success
    np.testing.assert_allclose(default.x * np.sign(default.x @ signal), signal, rtol=0.01)


def test_phase_retrieval_with_detectors_of_different_gain(dtype):
    random = np.random.default_rng(0)
    signal = random.normal(size=32) + 1j * random.normal(size=32)
    matrix = random.normal(size=(256, 32)) + 1j * random.normal(size=(256, 32))
    matrix = (matrix * np.exp(random.normal(size=(256, 1)))).astype(np.result_type(dtype, np.complex64))
    found = fr.phase_retrieval(matrix, (np.abs(matrix @ signal) ** 2).astype(dtype))
    overlap = np.vdot(found.x, signal)
    assert found.success and np.linalg.norm(found.x * overlap / abs(overlap) - signal) < 1e-3 * np.linalg.norm(signal)
