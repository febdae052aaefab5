"""GraphStoIHT: recovery on a small grid, the loop written out, and data that it cannot explain."""

import signal

import numpy as np
import pytest

from fallline.constrained import graph_sto_iht
from fallline.constrained.steiner import Graph, GraphProjection
from fallline.core.errors import InputError

PLACES = np.arange(64).reshape(8, 8)
GRID = np.concatenate(
    [np.stack([a.ravel(), b.ravel()], axis=1) for a, b in ((PLACES[:, :-1], PLACES[:, 1:]), (PLACES[:-1], PLACES[1:]))]
)
RNG = np.random.default_rng(0)
A = RNG.standard_normal((40, 64))
X = np.zeros(64)
X[[18, 19, 20, 28, 36, 37]] = [1.0, -0.5, 0.8, 1.2, -1.0, 0.6]
Y = A @ X


@pytest.mark.parametrize("scale", [1.0, 1e-6, 1e6])
def test_the_first_call_recovers_the_signal_in_any_units(scale):
    found = graph_sto_iht(scale * A, Y, GRID, 6)
    assert found.status.converged
    assert found.misfit < 1e-7
    assert found.support.tolist() == np.flatnonzero(X).tolist()
    np.testing.assert_allclose(found.x * scale, X, atol=1e-6)
    assert "relative misfit" in str(found)


@pytest.mark.slow
def test_two_pieces_are_found_where_two_are_allowed():
    x = np.zeros(64)
    x[[9, 10, 11, 52, 53, 54]] = [1.0, -0.7, 0.9, -1.1, 0.8, 0.6]
    found = graph_sto_iht(A, A @ x, GRID, 6, components=2, pruning="strong")
    np.testing.assert_allclose(found.x, x, atol=1e-6)


@pytest.mark.parametrize("edges", [None, GRID], ids=["IHT", "GraphIHT"])
def test_full_batches_follow_the_loop_written_out(edges):
    matrix = A / np.linalg.norm(A) * 8
    head, tail = (GraphProjection(Graph(GRID, 64), *window) for window in ((32, 35), (6, 6)))
    x, best = np.zeros(64), np.zeros(64)
    for _ in range(8):
        b = matrix.T @ (matrix @ x - Y)
        x = x - 0.5 * (b if edges is None else b * head(b))
        kept = np.abs(x) >= np.sort(np.abs(x))[-6] if edges is None else tail(x)
        x = x * kept
        best = min(x, best, key=lambda x: np.linalg.norm(matrix @ x - Y))
    found = graph_sto_iht(matrix, Y, edges, 6, batch_size=40, step_size=0.5, passes=8)
    np.testing.assert_allclose(found.x, best, rtol=1e-9, atol=1e-12)


@pytest.mark.slow
def test_data_that_no_such_signal_explains_are_a_poor_fit():
    found = graph_sto_iht(A, RNG.standard_normal(40), GRID, 6, passes=5)
    assert found.status.name == "poor fit"
    assert found.misfit > 0.5


def test_as_many_non_zeros_as_measurements_are_a_poor_fit():
    found = graph_sto_iht(A[:3], Y[:3], None, 4, step_size=0.2)
    assert not found.status.converged


def test_a_step_that_is_too_large_returns_a_finite_point():
    found = graph_sto_iht(A, Y, GRID, 6, step_size=50.0)
    assert found.status.name == "diverged"
    assert np.isfinite(found.x).all()
    assert found.misfit <= 1


def test_zero_data_have_the_signal_zero():
    found = graph_sto_iht(A, np.zeros(40), GRID, 6)
    assert found.status.converged
    assert not found.x.any()


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"A": A[:, :0]}, "A: got"),
        ({"y": Y[:-1]}, "y: got .* expected an entry for each row of A, 40"),
        ({"edges": [[0, 64]]}, r"edges\[0\]: got \[0, 64\]"),
        ({"sparsity": 65}, "sparsity: got 65"),
        ({"components": 7}, "components: got 7; expected at most the sparsity, 6"),
        ({"batch_size": 41}, "batch_size: got 41"),
    ],
)
def test_bad_input(change, words):
    with pytest.raises(InputError, match=words):
        graph_sto_iht(**{"A": A, "y": Y, "edges": GRID, "sparsity": 6, **change})


PATH = np.column_stack([np.arange(11), np.arange(1, 12)])
POSITIVE = np.random.default_rng(3).uniform(9, 11, (30, 12))
THREE = np.r_[0, 0, 0, 0, 3.0, 1, 2, 0, 0, 0, 0, 0]


@pytest.mark.slow
def test_columns_with_a_large_mean_are_centered():
    found = graph_sto_iht(POSITIVE, POSITIVE @ THREE, PATH, 3)
    assert found.success and found.quality.beats_baseline
    np.testing.assert_allclose(found.x, THREE, atol=1e-6)


def test_a_large_mean_does_not_hide_the_misfit():
    found = graph_sto_iht(POSITIVE, 60 + np.sin(np.arange(30.0) ** 2), None, 3, batch_size=30)
    assert found.misfit < 0.1 and found.status.name == "poor fit" and not found.success


def test_with_noise_it_converges_to_the_least_squares_on_its_support():
    y = Y + 0.03 * np.random.default_rng(1).standard_normal(40)
    found = graph_sto_iht(A, y, None, 6, batch_size=40)
    assert found.status.converged
    np.testing.assert_allclose(found.x[X != 0], np.linalg.lstsq(A[:, X != 0], y)[0], rtol=1e-9)


def test_ctrl_c_keeps_the_best_point(monkeypatch):
    monkeypatch.setattr("fallline.core.progress.Bar.update", lambda *_: signal.raise_signal(signal.SIGINT))
    found = graph_sto_iht(A, Y, GRID, 6)
    assert found.status.name == "interrupted" and found.status.step == 1 and not found.success
