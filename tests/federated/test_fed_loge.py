"""FedLoGe against its three descents and two alignments in NumPy."""

import numpy as np
import optax
import pytest
from numpy.testing import assert_allclose
from scipy.special import softmax

from fallline import InputError
from fallline.federated import fed_loge, sparse_classifier, train


def loss(x, batch):
    return optax.softmax_cross_entropy_with_integer_labels(batch[0] @ x[0] @ x[1] + x[2], batch[1])


@pytest.mark.known_answer
@pytest.mark.parametrize("warm_start", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_three_heads_and_both_alignments(warm_start, x64):
    draw = np.random.default_rng(0)
    clients = [(draw.normal(size=(4, 2)), np.array([0, 1, 2, 0])), (draw.normal(size=(2, 2)), np.array([0, 1]))]
    body = draw.normal(size=(2, 6))
    head = draw.normal(size=(7, 3))
    method = fed_loge(local_steps=2, head_rate=0.1, warm_start=warm_start)
    fit = train(loss, (body, head[:-1], head[-1]), clients, method, rounds=5, batch_size=None, held_out=0)
    fixed = np.asarray(fit.state.server.fixed)
    head = fixed if warm_start else head
    own = [head, head]
    for _ in range(5):
        local = []
        for i, (rows, labels) in enumerate(clients):
            b = body
            h = head
            for _ in range(2):
                f = np.c_[rows @ b, np.ones(len(rows))]
                e = [(softmax(f @ w, axis=1) - np.eye(3)[labels]) / len(rows) for w in (fixed, h, own[i])]
                b = b - 0.1 * rows.T @ e[0] @ fixed[:-1].T
                h = h - 0.01 * f.T @ e[1]
                own[i] = own[i] - 0.01 * f.T @ e[2]
            local.append((b, h))
        body, head = ((2 * first + second) / 3 for first, second in zip(*local, strict=True))
    units = head[:-1] / np.linalg.norm(head[:-1], axis=0)
    personal = body, units * np.linalg.norm(own[1][:-1], axis=0) + own[1][:-1], head[-1] + own[1][-1] - [0, 0, 30]
    common = body, 1.7 * units, np.zeros(3) if warm_start else head[-1]
    for found, expected in zip((*fit.common, *fit.model(1)), (*common, *personal), strict=True):
        assert_allclose(found, expected, atol=1e-12)
    assert_allclose(fit.x[2][0], head[-1] + own[0][-1], atol=1e-12)
    assert fit.losses[1] == pytest.approx(float(np.mean(loss(personal, clients[1]))))


@pytest.mark.extended
@pytest.mark.slow
def test_the_fixed_head_begins_as_a_simplex_and_keeps_its_zeros():
    simplex = np.asarray(sparse_classifier(16, 4, 0.0, steps=0))
    assert_allclose(simplex.T @ simplex, 4 / 3 * (np.eye(4) - 1 / 4), atol=1e-6)
    sparse = np.asarray(sparse_classifier(16, 4, 0.875, 0.5))
    assert np.count_nonzero(sparse, axis=0).tolist() == [2] * 4


@pytest.mark.extended
@pytest.mark.slow
def test_a_model_that_is_no_classifier_is_refused(regressions):
    with pytest.raises(InputError, match="x0: got a last layer without a bias"):
        regressions.train(fed_loge(), 1)


def test_the_heads_learn_faster_by_default():
    assert fed_loge().head_rate == 0.5
    assert fed_loge(norm=0.5).head_rate == 0.1
    assert fed_loge(head_rate=0.5, norm=0.5).head_rate == 0.5


def test_the_common_head_keeps_its_bias_with_a_given_norm():
    assert not fed_loge().keeps_bias
    assert fed_loge(aligned_norm=1.7).keeps_bias
