"""GraphStoIHT: recovery on a small grid, the loop written out, and data that it cannot explain."""

import signal

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import scipy.optimize
from scipy import sparse
from scipy.sparse.linalg import LinearOperator, aslinearoperator
from scipy.special import expit
from sklearn.linear_model import PoissonRegressor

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


@pytest.mark.known_answer
@pytest.mark.parametrize("edges", [None, GRID], ids=["IHT", "GraphIHT"])
def test_full_batches_follow_the_loop_written_out(edges):
    matrix = A / np.linalg.norm(A) * 8
    head, tail = (GraphProjection(Graph(GRID, 64), *window) for window in ((32, 35), (6, 6)))
    x = np.zeros(64)
    best = np.zeros(64)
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


@pytest.mark.may_diverge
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


@pytest.mark.usefixtures("long_call")
def test_ctrl_c_keeps_the_best_point(monkeypatch):
    monkeypatch.setattr("fallline.core.running.pacing.CHUNK_SECONDS", 0.0)
    monkeypatch.setattr(
        "fallline.core.running.progress.ProgressBar.update", lambda *_: signal.raise_signal(signal.SIGINT)
    )
    found = graph_sto_iht(A, Y, GRID, 6)
    assert found.status.name == "interrupted" and found.status.step == 1 and not found.success


def on_a_path(rows, density=1.0):
    """Measurements of 60 nodes in a row, and a signal on the nodes 20 to 25."""
    rng = np.random.default_rng(1)
    x = np.zeros(60)
    x[20:26] = rng.choice([-1, 1], 6) * rng.uniform(0.7, 1.3, 6)
    A = rng.normal(size=(rows, 60)) * (rng.random((rows, 60)) < density)
    return A, x, np.stack([np.arange(59), np.arange(1, 60)], axis=1), rng


@pytest.mark.extended
@pytest.mark.parametrize("form", [sparse.csr_array, sparse.coo_matrix, aslinearoperator])
@pytest.mark.parametrize("uneven", [False, True])
def test_sparse_matrices_and_operators_recover_the_signal(form, uneven):
    A, x, edges, rng = on_a_path(50, 0.4)
    units = 10 ** rng.uniform(-2, 2, 60) if uneven else np.ones(60)
    A = (A + 3 * uneven) * units
    found = graph_sto_iht(form(A), A @ (x / units), edges, 6)
    assert found.success
    np.testing.assert_allclose(found.x * units, x, atol=1e-6)


@pytest.mark.extended
@pytest.mark.parametrize("family", ["logistic", "Poisson"])
def test_another_loss_ends_at_the_maximum_likelihood_on_the_true_support(family):
    A, x, edges, rng = on_a_path(400)
    if family == "logistic":
        y = 1.0 * (rng.random(400) < expit(A @ x))
        loss = optax.sigmoid_binary_cross_entropy
        signed = (1 - 2 * y[:, None]) * A[:, 20:26]
        best = scipy.optimize.minimize(lambda w: np.mean(np.logaddexp(0, signed @ w)), np.zeros(6), tol=1e-7).x
    else:
        y, loss = rng.poisson(np.exp(A @ x / 2)), lambda z, y: jnp.exp(z) - y * z
        best = PoissonRegressor(alpha=0, fit_intercept=False, tol=1e-10).fit(A[:, 20:26], y).coef_
    found = graph_sto_iht(A, y, edges, 6, loss=loss, batch_size=100)
    assert found.success and found.support.tolist() == list(range(20, 26)) and "mean loss" in str(found)
    np.testing.assert_allclose(found.x[20:26], best, atol=1e-4)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"loss": "logistic"}, "loss: .*a function"),
        ({"loss": lambda z, y: jnp.sum(z)}, "one loss for each row"),
        ({"loss": lambda z, y: jnp.log(z)}, "finite at predictions of 0"),
        ({"A": LinearOperator((50, 60), matvec=lambda v: v[:50])}, "rmatvec"),
        ({"A": sparse.csr_array((50, 60))}, "a matrix of zeros"),
        ({"A": sparse.csr_array(np.full((50, 60), np.nan))}, "finite"),
    ],
)
def test_bad_losses_and_operators(change, words):
    A, x, edges, _ = on_a_path(50)
    with pytest.raises(InputError, match=words):
        graph_sto_iht(**{"A": A, "y": A @ x, "edges": edges, "sparsity": 6, **change})


@pytest.mark.slow
def test_a_noisy_fit_ends_soon_unless_its_passes_are_given():
    y = Y + 0.01 * np.random.default_rng(1).standard_normal(40)
    found = graph_sto_iht(A, y, GRID, 6)
    patient = graph_sto_iht(A, y, GRID, 6, passes=400)
    assert found.success and found.status.step + 40 <= patient.status.step
    np.testing.assert_allclose(found.x, patient.x, atol=1e-12)
    np.testing.assert_allclose(found.x, X, atol=0.01)
