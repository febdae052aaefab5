"""`PowerKMeans` takes what scikit-learn's `KMeans` takes."""

import numpy as np
import pytest
from scipy import linalg, sparse
from sklearn.cluster import KMeans

from fallline import InputError
from fallline.clustering import PowerKMeans

POINTS = np.random.default_rng(0).normal(size=(200, 5))


@pytest.mark.parametrize("options", [{}, {"s0": -3.0, "n_init": 2}])
def test_sparse_rows_are_clustered_and_stay_sparse(options, monkeypatch):
    dense = linalg.block_diag(*[np.random.default_rng(topic).random((40, 30)) for topic in range(3)])
    rows = sparse.csr_matrix(dense)
    to_array = sparse.csr_matrix.toarray

    def refuse_all_rows(matrix, *arguments, **keywords):
        assert matrix.shape != dense.shape
        return to_array(matrix, *arguments, **keywords)

    monkeypatch.setattr(sparse.csr_matrix, "toarray", refuse_all_rows)
    model = PowerKMeans(3, **options).fit(rows)

    labels = model.labels_.reshape(3, 40)
    assert np.all(labels == labels[:, :1]) and len(set(labels[:, 0])) == 3
    np.testing.assert_array_equal(model.predict(rows.tocoo()), model.labels_)
    np.testing.assert_allclose(model.transform(rows), model.transform(dense))
    assert model.score(rows) == pytest.approx(-model.inertia_)


def test_sparse_rows_are_not_centered():
    with pytest.raises(InputError, match="sparse rows.*standardize"):
        PowerKMeans(standardize=True).fit(sparse.csr_array(POINTS))


@pytest.mark.parametrize("init", ["random", POINTS[:8]])
def test_other_seeds_give_the_answer_of_k_means(init):
    peer = KMeans(init=init, tol=0.01, algorithm="elkan", random_state=1).fit(POINTS)
    np.testing.assert_allclose(PowerKMeans(**peer.get_params()).fit(POINTS).cluster_centers_, peer.cluster_centers_)


def test_the_best_of_several_runs_is_kept():
    generator = np.random.RandomState(0)
    inertias = [PowerKMeans(random_state=generator).fit(POINTS).inertia_ for _ in range(4)]
    assert PowerKMeans(n_init=4).fit(POINTS).inertia_ == pytest.approx(min(inertias))
