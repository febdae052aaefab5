"""Nodes on a ring, of which three have one model and three another."""

import numpy as np
import pytest

from fallline import RunError
from fallline import distributed as fd
from fallline import federated as ff
from units.harness import FEW, check

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.parametrize("variant", FEW, ids=str)]

DRAW = np.random.default_rng(0)
TABLE = DRAW.normal(size=(6, 30, 3))
CLEAN = 3 + np.einsum("ind,id->in", TABLE, np.repeat([[1.0, -2.0, 1.5], [1.0, 1.0, -1.0]], 3, axis=0))
TARGETS = CLEAN + 0.2 * DRAW.normal(size=CLEAN.shape)
RING = fd.named_graph("ring", 6)


def fits_each_node(variant, models):
    models = np.asarray(models, float)
    return np.std(np.einsum("ind,id->in", variant.values(TABLE), models[:, :3]) + models[:, 3:] - CLEAN) < 0.15


@pytest.mark.parametrize("standardize", [False, True])
def test_network_lasso(variant, standardize):
    clients = list(zip(variant.values(TABLE), TARGETS, strict=True))
    method = fd.network_lasso(0.02, RING, standardize=standardize)
    check(
        variant,
        lambda: ff.train(fd.linear_loss(), np.zeros(4), clients, method, held_out=0, key=0),
        lambda fit: fits_each_node(variant, fit.x),
        only_flagged=not standardize,
    )


@pytest.mark.parametrize("standardize", [False, True])
def test_network_lasso_path(variant, standardize):
    problem = fd.Sharded(fd.linear_loss(), (variant.values(TABLE), TARGETS))
    check(
        variant,
        lambda: fd.network_lasso_path(problem, np.zeros(4), [0.02], RING, standardize=standardize)[0],
        lambda fit: fits_each_node(variant, fit.x),
        only_flagged=not standardize,
    )


def test_co2_overlapped(variant):
    """It takes the steps of `minimize`, in the user's units."""
    rows = variant.values(TABLE[:3])
    y = CLEAN[:3]

    def model():
        try:
            return np.asarray(fd.co2_overlapped(fd.Sharded(fd.linear_loss(), (rows, y)), np.zeros(4), fd.co2()), float)
        except RunError:
            return np.full(4, np.nan)

    check(variant, model, lambda x: np.std(rows @ x[:3] + x[3] - y) < 0.15, only_flagged=True)
