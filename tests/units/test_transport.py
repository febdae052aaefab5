"""Transport between points, and by matrices of costs, in other units."""

import numpy as np
import pytest
from scipy.optimize import linear_sum_assignment
from scipy.spatial.distance import cdist

from fallline import transport
from units.harness import VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.parametrize("variant", VARIANTS, ids=str)]

RNG = np.random.default_rng(0)
X = RNG.standard_normal((24, 3))
Y = X[::-1] + 0.05 * RNG.standard_normal(X.shape)
COSTS = RNG.standard_normal((12, 12))
CLOUD = RNG.standard_normal((64, 2))
METHODS = [transport.sinkhorn_newton_sparse, transport.sparsity_constrained_ot]


def targets(variant):
    """In the variant's units, without its outlier."""
    return Y * variant.scale(3) + variant.shift(3)


@pytest.mark.parametrize("standardize", [False, True])
@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.__name__)
def test_points_find_their_partners(variant, method, standardize):

    check(
        variant,
        lambda: method(variant.given(X), targets(variant), standardize=standardize),
        lambda plan: np.mean(np.argmax(plan.x, axis=1) == np.arange(24)[::-1]) > 0.75,
        only_flagged=not standardize,
    )


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.__name__)
def test_a_matrix_of_costs(variant, method):
    """One factor and one shift for all costs, or one forbidden pair."""
    given = np.asarray(variant.given(COSTS.ravel())).reshape(COSTS.shape)
    plain = variant.restore(given.ravel()).reshape(COSTS.shape)
    least = plain[linear_sum_assignment(plain)].mean()
    check(variant, lambda: method(cost=given), lambda plan: np.sum(plan.x * plain) < least + 0.1)


def test_sinkhorn(variant):
    costs = cdist(variant.values(X), targets(variant), "sqeuclidean")
    eta = 3 / np.median(costs)
    plan = np.ones_like(costs)
    kernel = np.exp(-eta * (costs - costs.min(axis=1, keepdims=True)))
    for _ in range(500):
        plan = kernel = kernel / kernel.sum(axis=1, keepdims=True)
        plan /= 24 * plan.sum(axis=0)
    check(
        variant,
        lambda: transport.sinkhorn(transport.costs(variant.given(X), targets(variant)), eta=eta),
        lambda found: np.abs(found.x - plan).sum() < 0.05,
    )


def test_gap(variant):
    costs = cdist(variant.values(X), targets(variant), "sqeuclidean")
    saved = np.mean(np.diag(costs)) - costs[linear_sum_assignment(costs)].mean()
    check(
        variant,
        lambda: transport.gap(variant.given(X), targets(variant), exact=True),
        lambda found: abs(found - saved) < 0.05 * saved,
    )


@pytest.mark.optimized
def test_monge_gap(variant):
    moved = (1.5 * CLOUD + 1) * variant.scale(2) + variant.shift(2)

    def is_right(learned):
        found = variant.restore(learned(CLOUD * variant.scale(2) + variant.shift(2)))
        return np.all(np.median(np.abs(found - (1.5 * CLOUD + 1)), axis=0) < 0.25)

    options = {"fit": "energy", "width": 8, "hidden": 1, "batch_size": 32, "steps": 200, "learning_rate": 0.02}
    check(variant, lambda: transport.monge_gap(variant.given(CLOUD), moved, **options), is_right)


def test_expert_router(variant):
    """One factor and one shift for all scores. Each expert is the best for three tokens."""
    best = np.arange(12) % 4
    given = np.asarray(variant.given((3 * np.eye(4)[best] + COSTS[:, :4] / 3).ravel())).reshape(12, 4)
    check(variant, lambda: transport.expert_router(given), lambda plan: np.mean(plan.x.argmax(axis=1) == best) > 0.9)
