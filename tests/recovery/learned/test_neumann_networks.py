"""Neumann networks against their recursions in NumPy, the identities of the paper, and a planted union of subspaces."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline import InputError
from fallline.recovery import Dense, FromFunctions, neumann_networks
from fallline.recovery.learned import gram as gram_module
from fallline.recovery.learned.gram import Gram
from fallline.recovery.learned.neumann_networks import Unrolled
from fallline.recovery.learned.wiener import Wiener

RNG = np.random.default_rng(0)
X = RNG.standard_normal((4, 7))
Y = 30 * RNG.standard_normal(4)
NORM2 = np.linalg.norm(X, 2) ** 2


def answer(form, network, rate, blocks, matrix=X, y=Y):
    op = Dense(matrix)
    gram = Gram(op)
    return Unrolled(network, jnp.log(rate), form, blocks)(gram, gram.back_project(op, jnp.asarray(y)))


@pytest.mark.known_answer
@pytest.mark.parametrize("form", ["neumann", "preconditioned", "gradient descent", "modl"])
def test_the_recursions_in_numpy(x64, form):
    gram = X.T @ X / NORM2
    pulled = X.T @ Y / NORM2
    rate = 0.3
    solve = np.linalg.inv(gram + rate * np.eye(7))
    b = solve @ pulled if form in ("preconditioned", "modl") else rate * pulled
    terms = [b]
    for _ in range(3):
        if form == "neumann":
            b = b - rate * gram @ b - np.tanh(b)
        elif form == "preconditioned":
            b = rate * solve @ b - np.tanh(b)
        elif form == "gradient descent":
            b = b - rate * (gram @ b - pulled) - np.tanh(b)
        else:
            b = solve @ (pulled + rate * (b - np.tanh(b)))
        terms.append(b)
    expected = np.sum(terms, axis=0) if form in ("neumann", "preconditioned") else b
    np.testing.assert_allclose(answer(form, jnp.tanh, rate, 3), expected, rtol=1e-10)


@pytest.mark.extended
@pytest.mark.slow
def test_with_a_linear_map_the_series_is_gradient_descent_and_ends_at_the_regularized_solution(x64):
    q = jnp.diag(jnp.linspace(0.1, 0.4, 7))
    series, descent = (answer(form, lambda b: q @ b, 0.5, 4) for form in ("neumann", "gradient descent"))
    np.testing.assert_allclose(series, descent, atol=1e-14)
    limit = np.linalg.solve(0.5 * X.T @ X / NORM2 + q, 0.5 * X.T @ Y / NORM2)
    np.testing.assert_allclose(answer("neumann", lambda b: q @ b, 0.5, 400), limit, atol=1e-14)


def test_large_signals_have_the_same_products_and_derivatives(x64, monkeypatch):
    """Beyond 1,024 coordinates there are no eigenvectors, and the operator may be a function of NumPy."""

    def slope(op):
        gram = Gram(op)

        def loss(log_rate):
            model = Unrolled(jnp.tanh, log_rate, "preconditioned", 2)
            return jnp.sum(model(gram, pulled) ** 2)

        return jax.jit(jax.value_and_grad(loss))(jnp.log(0.3)), gram(pulled), gram.squared_norm

    pulled = jnp.asarray(RNG.standard_normal(7))
    exact = slope(Dense(X))
    monkeypatch.setattr(gram_module, "_MAX_EXACT_SIZE", 0)
    by_steps = slope(FromFunctions(lambda x: np.convolve(x, [1.0]) @ X.T, lambda v: np.convolve(v, [1.0]) @ X, 7))
    for a, b in zip(jax.tree.leaves(exact), jax.tree.leaves(by_steps), strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-6)


def test_the_wiener_filter_is_the_formula_of_its_docstring():
    signals = RNG.standard_normal((30, 7)) @ RNG.standard_normal((7, 7)) + 1
    noise = 0.3
    mean = signals.mean(axis=0)
    cov = np.cov(signals.T, bias=True)
    gain = cov @ X.T @ np.linalg.inv(X @ cov @ X.T + noise * np.eye(4))
    np.testing.assert_allclose(Wiener(signals, signals @ X.T, noise)(Y[None])[0], mean + gain @ (Y - X @ mean))


@pytest.fixture(scope="module")
def examples():
    """Signals of three subspaces of dimension 2 in 12 dimensions, measured by 4 numbers."""
    rng = np.random.default_rng(1)
    bases = rng.standard_normal((3, 2, 12))
    matrix = rng.standard_normal((4, 12))
    signals = np.einsum("nk,nkp->np", rng.standard_normal((600, 2)), bases[rng.integers(0, 3, 600)])
    return matrix, signals @ matrix.T, signals


def learned(matrix, y, signals, steps):
    """With a module of Equinox, which has more than arrays."""
    network = eqx.nn.MLP(12, 12, 32, 1, key=jax.random.key(0))
    return neumann_networks(matrix, y, signals, network, blocks=2, steps=steps)


@pytest.mark.extended
@pytest.mark.slow
def test_a_union_of_subspaces_in_any_units(examples, x32):
    matrix, y, signals = examples
    found = learned(matrix, y, signals, 1000)
    assert found.error < 0.9 * found.wiener_error and "on 120 signals held out" in str(found)
    for restore in (found, found.wiener):
        np.testing.assert_allclose(restore(y[3]), restore(y[:5])[3], atol=1e-4)
        with pytest.raises(InputError, match=r"expected real measurements of shape \(4,\), or \(n, 4\)"):
            restore(y[:, :3])
    assert np.linalg.norm(found(y) - signals) < 1.2 * found.error * np.linalg.norm(signals)
    scaled = learned(1e3 * matrix, 1e-3 * y, 1e-6 * signals, 1000)
    assert scaled.training.compile_seconds == 0
    assert scaled.error == pytest.approx(found.error, rel=0.1)
    assert scaled.wiener_error == pytest.approx(found.wiener_error, rel=1e-3)


@pytest.mark.extended
def test_real_measurements_of_a_complex_operator(examples, x32):
    """As numbers without an imaginary part."""
    matrix, y, signals = examples
    found = learned(matrix + 0j, y, signals, 1)
    np.testing.assert_allclose(found.wiener(y[0]), learned(matrix, y, signals, 1).wiener(y[0]), atol=1e-4)
    assert found(y[0]).shape == (12,)


@pytest.mark.slow
def test_a_network_that_comes_close_to_the_wiener_filter_is_no_success(x32):
    """For Gaussian signals that filter is the best estimate."""
    random = np.random.default_rng(0)
    signals = np.float32(random.normal(size=(400, 3)) @ random.normal(size=(3, 3)))
    found = neumann_networks(np.eye(3, dtype=np.float32)[:2], signals[:, :2], signals, blocks=2, steps=200)
    assert found.wiener_error < found.error < 1.15 * found.wiener_error
    assert not found.success and "the Wiener filter is better" in str(found)


def test_an_answer_that_is_no_good_says_so(examples, x32):
    matrix, y, signals = examples
    found = learned(matrix, y, signals, 1)
    assert found.error > found.wiener_error and "the Wiener filter is better" in str(found)
    assert not found.success
    with pytest.warns(UserWarning, match="the measurements differ from op"):
        learned(matrix, y[::-1], signals, 1)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"y": Y}, r"y: got float64\[4\]; expected a real array of shape \(examples, 4\)"),
        ({"y": 1j * np.ones((600, 4))}, r"y: got complex128\[600,4\]; expected a real array"),
        ({"y": np.zeros((600, 4))}, "y: got only zeros"),
        ({"signals": np.ones((600, 3))}, r"signals: got float64\[600,3\]; expected a real array"),
        ({"signals": np.zeros((600, 12))}, "signals: got only zeros"),
        ({"signals": np.ones((5, 12))}, "y: got .*of each of the 5 signals"),
        ({"network": lambda b: b[1:]}, r"network: got a function that returns float32\[11\]"),
        ({"network": 3}, "network: got int"),
        ({"form": "newton"}, "form: got 'newton'"),
        ({"blocks": -1}, "blocks: got -1"),
    ],
)
def test_bad_input(examples, x32, change, message):
    with pytest.raises(InputError, match=message):
        neumann_networks(**dict(zip(("op", "y", "signals"), examples, strict=True)) | change)
