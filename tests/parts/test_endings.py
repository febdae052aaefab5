"""Compiled loops that run in chunks give the answer of one loop, and end at Ctrl-C with what they have."""

import importlib
import signal

import jax
import numpy as np
import pytest

from fallline import clustering, landscape, networks, recovery, transport
from fallline.core.running.progress import ProgressBar

pytestmark = pytest.mark.slow

POINTS = np.random.default_rng(0).normal(size=(2, 12, 2)).astype("f")


@pytest.fixture(autouse=True)
def _progress_after_each_chunk(monkeypatch):
    monkeypatch.setattr("fallline.core.running.pacing.CHUNK_SECONDS", 0.0)


def power():
    matrix = np.diag(np.float32([1, 0.95]))
    return recovery.projected_power(matrix, unit, np.ones(2, "f"))


def unit(x):
    return x / jax.numpy.linalg.norm(x)


def sinkhorn():
    return transport.sinkhorn(transport.costs(*POINTS), eta=10.0)


@pytest.mark.parametrize("run", [power, sinkhorn])
@pytest.mark.usefixtures("long_call")
def test_chunks(run, monkeypatch):
    whole = jax.jit(run)()
    monkeypatch.setattr(importlib.import_module("fallline.transport.sinkhorn"), "_CHUNK_ENTRIES", 1)
    chunked = run()
    assert chunked.success and int(chunked.steps) > 50
    np.testing.assert_allclose(chunked.x, whole.x, atol=1e-3)

    monkeypatch.setattr(ProgressBar, "update", lambda *_: signal.raise_signal(signal.SIGINT))
    early = run()
    assert early.status.name == "interrupted" and 0 < int(early.steps) <= 50
    assert np.isfinite(early.x).all()


def newton():
    # Without `density`, Sinkhorn's updates alone would solve this problem.
    return transport.sinkhorn_newton_sparse(*POINTS, density=1.0)


def sparse():
    return transport.sparsity_constrained_ot(*POINTS, k=3)


def sampled():
    return transport.sparsity_constrained_ot(*POINTS, k=3, batch_size=6, steps=40)


def few_shot():
    points = np.random.default_rng(0).normal(size=(60, 2)).astype("f")
    return clustering.transductive_few_shot(points, np.r_[0, 1, 2, np.full(57, -1)])


def relu():
    return networks.convex_relu(POINTS[0, :6], np.abs(POINTS[0, :6, 0]), steps=300)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("run", "chunk_size", "first", "figure"),
    [
        (newton, "transport.sinkhorn_newton_sparse._CHUNK_ENTRIES", 0, "cost"),
        (sparse, "transport.sparse_dual._CHUNK_ENTRIES", 1, "bound"),
        (sampled, "transport.sparse_dual._CHUNK_ENTRIES", 1, "bound"),
        (few_shot, "clustering.transductive_few_shot._WORK_PER_CHUNK", 1, "energy"),
        (relu, "networks.convex.admm._MULTIPLICATIONS_PER_CHUNK", 50, "value"),
    ],
)
@pytest.mark.usefixtures("long_call")
def test_chunks_that_follow_from_the_size_of_a_problem(run, chunk_size, first, figure, monkeypatch):
    whole = run()
    module, _, name = chunk_size.rpartition(".")
    monkeypatch.setattr(importlib.import_module(f"fallline.{module}"), name, 1)
    chunked = run()
    assert int(chunked.steps) == int(whole.steps) > first and chunked.status.name == whole.status.name
    assert float(getattr(chunked, figure)) == pytest.approx(float(getattr(whole, figure)), rel=1e-5)

    monkeypatch.setattr(ProgressBar, "update", lambda *_: signal.raise_signal(signal.SIGINT))
    early = run()
    assert early.status.name == "interrupted" and int(early.steps) == first
    assert np.isfinite(float(getattr(early, figure)))
    if run is newton:
        assert early.eta == whole.eta and not early.success


@pytest.mark.extended
@pytest.mark.usefixtures("long_call")
def test_a_plan_that_is_not_stored_ends_at_ctrl_c(monkeypatch):
    monkeypatch.setattr("fallline.transport.groups._MAX_GROUPS", 4)
    monkeypatch.setattr("fallline.transport.cost.MAX_SINGLE_BLOCK_ENTRIES", 1)
    monkeypatch.setattr(ProgressBar, "update", lambda *_: signal.raise_signal(signal.SIGINT))
    early = transport.sinkhorn_newton_sparse(POINTS[0], POINTS[1, :11])
    assert early.status.name == "interrupted" and int(early.steps) == 8 and np.isfinite(early.x).all()


@pytest.mark.usefixtures("long_call")
def test_an_attention_path_keeps_the_radii_before_ctrl_c(monkeypatch):
    problem = POINTS.reshape(8, 3, 2), np.ones((8, 1)), np.ones(8), np.array([1.0, 0.0])
    whole = landscape.attention_path(*problem, radii=[1, 2, 4])
    monkeypatch.setattr(ProgressBar, "update", lambda *_: signal.raise_signal(signal.SIGINT))
    early = landscape.attention_path(*problem, radii=[1, 2, 4])
    assert whole.success and early.status.name == "interrupted" and not early.success
    np.testing.assert_array_equal(early.weights, whole.weights[:1])
