"""Sinkhorn's updates on the host, which solve plans that are smooth."""

import numpy as np
import pytest
from scipy.spatial.distance import cdist

from fallline.transport import _stored_scaling, sinkhorn_newton_sparse


@pytest.mark.parametrize("is_matrix", [False, True])
def test_a_smooth_plan_meets_its_marginals_without_newton_steps(is_matrix, monkeypatch):
    monkeypatch.setattr(_stored_scaling, "_SAMPLE_SIZE", 30)
    random = np.random.default_rng(0)
    x, y = np.float32(random.normal(size=(71, 5))), np.float32(random.normal(size=(93, 5)))
    costs = np.float32(cdist(x, y, "sqeuclidean"))
    plan = sinkhorn_newton_sparse(cost=costs, eta=20) if is_matrix else sinkhorn_newton_sparse(x, y, eta=20)
    assert plan.newton_steps == 0

    dense = np.exp(np.float64(plan.u)[:, None] + np.float64(plan.v) - 20 * costs / np.ptp(costs))
    np.testing.assert_allclose(dense.sum(axis=1), 1 / 71, rtol=1e-4)
    np.testing.assert_allclose(dense.sum(axis=0), 1 / 93, rtol=1e-4)
