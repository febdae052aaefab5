"""Compiled loops that run in chunks give the answer of one loop, and end at Ctrl-C with what they have."""

import importlib
import signal

import jax
import numpy as np
import pytest

from fallline import recovery, transport
from fallline.core.progress import Bar

pytestmark = pytest.mark.slow

POINTS = np.random.default_rng(0).normal(size=(2, 12, 2)).astype("f")


def power():
    matrix = np.diag(np.float32([1, 0.95]))
    return recovery.projected_power(matrix, unit, np.ones(2, "f"))


def unit(x):
    return x / jax.numpy.linalg.norm(x)


def sinkhorn():
    return transport.sinkhorn(transport.costs(*POINTS), eta=10.0)


@pytest.mark.parametrize("run", [power, sinkhorn])
def test_chunks(run, monkeypatch):
    whole = jax.jit(run)()
    monkeypatch.setattr(importlib.import_module("fallline.transport.sinkhorn"), "_CHUNK", 1)
    chunked = run()
    assert chunked.success and int(chunked.steps) > 50
    np.testing.assert_allclose(chunked.x, whole.x, atol=1e-3)

    monkeypatch.setattr(Bar, "update", lambda *_: signal.raise_signal(signal.SIGINT))
    early = run()
    assert early.status.name == "interrupted" and 0 < int(early.steps) <= 50
    assert np.isfinite(early.x).all()
