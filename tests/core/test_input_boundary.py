"""Masked entries are missing, frames are matched by name, and `args` may be sparse, in every method."""

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
import scipy.sparse

import fallline as fl
from fallline.core.arrays._columns import reorder_columns
from fallline.federated.clients import convert_client_data

RANDOM = np.random.default_rng(0)
SOURCE = pd.DataFrame(np.float32(RANDOM.normal(size=(12, 2))), columns=["a", "b"])
TARGET = SOURCE + np.float32([3, 0])
TURNED = TARGET[["b", "a"]]
TABLE = RANDOM.normal(size=(300, 2)) @ RANDOM.normal(size=(2, 6)) + 0.3 * RANDOM.normal(size=(300, 6))
MASK = RANDOM.random(TABLE.shape) < 0.15
MASKED = np.ma.masked_array(np.where(MASK, -9.0, TABLE), MASK)


@pytest.mark.parametrize(("estimator", "options"), [("LowRankImputer", {}), ("RobustLowRank", {"noise": 0.3})])
def test_masked_entries_are_missing(estimator, options):
    make = getattr(fl.recovery, estimator)
    expected = make(rank=2, **options).fit_transform(np.where(MASK, np.nan, TABLE))
    np.testing.assert_array_equal(make(rank=2, **options).fit_transform(MASKED), expected)


def test_robust_pca_leaves_masked_entries_out():
    expected = fl.recovery.robust_pca(TABLE, 2, observed=~MASK).x
    np.testing.assert_array_equal(fl.recovery.robust_pca(MASKED, 2).x.left, expected.left)


def test_an_estimator_that_needs_all_entries_refuses_masked_ones():
    with pytest.raises(ValueError, match="NaN"):
        fl.clustering.PowerKMeans(2).fit(MASKED)


def test_columns_are_matched_by_name_unless_the_names_are_others():
    assert reorder_columns("y", TURNED, ("a", "b")).equals(TARGET)
    assert reorder_columns("y", TURNED, ("b", "c")) is TURNED
    with pytest.raises(fl.InputError, match=r"^y.*\['a', 'c'\], in any order"):
        reorder_columns("y", TURNED, ("a", "c"))


def test_transport_and_clients_match_frames_by_name():
    costs = fl.transport.costs(SOURCE, TURNED)
    np.testing.assert_array_equal(costs.y, TARGET)
    np.testing.assert_array_equal(costs.T.with_sources(TURNED).x, TARGET)
    assert fl.transport.gap(SOURCE, TURNED, exact=True) == 0  # a shift is optimal
    np.testing.assert_array_equal(convert_client_data([(SOURCE, SOURCE.a), (TURNED, SOURCE.a)])[1][0], TARGET)


@pytest.mark.parametrize("kind", [scipy.sparse.csr_array, scipy.sparse.coo_matrix, scipy.sparse.dok_array])
def test_a_sparse_matrix_in_args(kind):
    found = fl.minimize(lambda w, a: np.sum((a @ w - 1) ** 2), np.zeros(3), args=(kind(np.diag([1.0, 2.0, 4.0])),))
    np.testing.assert_allclose(found.x, [1, 0.5, 0.25], rtol=1e-5)


def test_strict_dtype_promotion():
    with jax.numpy_dtype_promotion("strict"):
        found = fl.minimize(lambda x: jnp.sum((x - 1) ** 2), np.zeros(3))
    np.testing.assert_allclose(found.x, 1)


@pytest.mark.parametrize("kind", [scipy.sparse.csr_matrix, scipy.sparse.dok_array])
def test_a_sparse_matrix_in_args_of_a_chosen_solver(kind, tmp_path):
    import optax

    solver = fl.optimizer(optax.sgd(0.1))
    args = (kind(np.diag([1.0, 2.0])),)
    found = fl.minimize(lambda w, a: jnp.sum((a @ w - 1) ** 2), jnp.zeros(2), solver, args=args, checkpoint=tmp_path)
    np.testing.assert_allclose(found.x, [1, 0.5], rtol=1e-4)
