"""Networks that are trained on columns in other units."""

import numpy as np
import pytest

from fallline import networks
from units.harness import VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("variant", VARIANTS, ids=str)]

RNG = np.random.default_rng(0)
LINE, TABLE = np.linspace(-1.5, 1.5, 6)[:, None], RNG.standard_normal((120, 2))
IMAGE = RNG.standard_normal((16, 16, 3)) * 0.3 + np.where(np.arange(16) < 8, 1, -1)[:, None, None] * [1, 0, 0]


def predicted(model, rows):
    """In 64 bits, from the weights as they are."""
    for k, (weights, bias) in enumerate(zip(model.weights, model.biases, strict=True)):
        rows = (np.maximum(rows, 0) if k else rows) @ np.asarray(weights, float).T + np.asarray(bias, float)
    return rows[:, 0]


def test_exact_train(variant):
    """One unit fits exactly, with an outlier in the inputs too."""
    rows = variant.values(LINE)
    y = np.maximum(0.4 - variant.restore(rows)[:, 0], 0)
    check(
        variant,
        lambda: networks.exact_train(variant.given(LINE), y, 1),
        lambda fit: fit.loss < 1e-4 and np.allclose(predicted(fit.model, rows), y, atol=0.05),
    )


def test_exact_train_with_other_targets(variant):
    y = variant.values(np.maximum(LINE[:, 0], 0))
    check(
        variant,
        lambda: networks.exact_train(LINE, y, 2),
        lambda fit: variant.outlier or fit.loss < 1e-3 * np.sum((y - y.mean()) ** 2),
    )


@pytest.mark.parametrize("standardize", [False, True])
def test_convex_relu(variant, standardize):
    rows, y = variant.values(TABLE[:7]), 3 * np.abs(TABLE[:7, 0]) + TABLE[:7, 1]
    check(
        variant,
        lambda: networks.convex_relu(variant.given(TABLE[:7]), y, standardize=standardize),
        lambda fit: np.mean((predicted(fit.model, rows) - y) ** 2) < 0.05 * np.var(y),
        only_flagged=not standardize,
    )


def test_global_gap(variant):
    """The bound is below the value of a network that fits exactly."""
    rows, y = variant.values(LINE), np.maximum(variant.restore(variant.values(LINE))[:, 0], 0)
    unit = np.array([1, -variant.shift(1)[0]]) / variant.scale(1)[0]
    model = [(np.full((1, 1), 1 / np.abs(rows).max()), np.zeros(1)), (np.ones((1, 1)), np.zeros(1))]
    check(
        variant,
        lambda: networks.global_gap(model, variant.given(LINE), y),
        lambda found: found.bound <= 0.1 * np.linalg.norm(unit) * (1 + 1e-6),
    )


def test_sparse_relu(variant):
    y = np.abs(TABLE[:, 0]) + 0.5 * TABLE[:, 1]
    rows = TABLE * variant.scale(2) + variant.shift(2)
    check(
        variant,
        lambda: networks.sparse_relu(variant.given(TABLE), y, nonzeros=800, starts=1, steps=1500),
        lambda fit: np.mean((fit.predict(rows) - y) ** 2) < 0.1 * np.var(y),
        causes="subtract their mean",
    )


def test_piecewise_linear_network(variant):
    knots, values = np.sort(variant.values(LINE[:, 0])), np.sin(3 * LINE[:, 0])
    check(
        variant,
        lambda: networks.piecewise_linear_network(knots.tolist(), values),
        lambda model: np.allclose(predicted(model, knots[:, None]), values, atol=0.05),
    )


def test_unit_potential(variant):
    """The network is 0, and one more unit would remove all of the error."""
    y = np.maximum(TABLE[:, 0] - TABLE[:, 1], 0)
    model = [(np.ones((1, 2)) / variant.scale(2), np.zeros(1)), (np.zeros((1, 1)), np.zeros(1))]
    check(variant, lambda: networks.unit_potential(model, variant.given(TABLE), y), lambda found: found.gain > 0.5)


def test_freenet(variant):
    truth = np.broadcast_to(np.where(np.arange(16) < 8, 1, 2)[:, None], (16, 16))
    labels = np.where((np.arange(16) % 2 == 0)[:, None] & (np.arange(16) % 2 == 0), truth, 0)
    check(
        variant,
        lambda: networks.freenet(variant.given(IMAGE), labels, steps=20, width=4),
        lambda cover: np.mean(cover.labels == truth) > 0.9,
    )
