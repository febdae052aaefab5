"""Potentials and flows where the answer is known: planted units, linear units, and what SGD does to copies."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy.integrate import quad
from scipy.stats import norm

from fallline import InputError
from fallline.networks import Outgoing, mean_field_flow, mean_field_sgd, radial_risk, unit_potential

RNG = np.random.default_rng(0)
X = RNG.standard_normal((200, 3)).astype(np.float32)
TEACHER = [(RNG.standard_normal((5, 3)), RNG.standard_normal(5)), (RNG.standard_normal((2, 5)), np.ones(2))]
TEACHER = jax.tree.map(np.float32, TEACHER)


def outputs(layers, x):
    (a, b), (c, d) = layers
    return np.maximum(x @ a.T + b, 0) @ c.T + d


def without_first(layers):
    (a, b), (c, d) = layers
    return [(a[1:], b[1:]), (c[:, 1:], d)]


@pytest.mark.known_answer
def test_a_missing_unit_is_found_and_its_gain_is_what_adding_it_gains():
    model = without_first(TEACHER)
    y = outputs(TEACHER, X)
    found = unit_potential(model, X, y)
    (a, b), (c, d) = model
    grown = [(np.vstack([a, found.weights]), np.append(b, found.bias)), (np.column_stack([c, found.outgoing]), d)]
    before, after = (np.sum((outputs(one, X) - y) ** 2) for one in (model, grown))
    assert found.gain == pytest.approx(1 - after / before, abs=1e-4)
    assert found.gain > 0.9
    assert found.error == pytest.approx(before / np.sum((y - y.mean(0)) ** 2), rel=1e-3)
    residuals = outputs(model, X) - y
    hidden = np.maximum(X @ a.T + b, 0)
    np.testing.assert_allclose(found.potentials, 4 * np.sum(c * (residuals.T @ hidden / 200), 0), rtol=1e-3, atol=1e-4)


@pytest.mark.extended
@pytest.mark.slow
def test_the_units_of_the_data_do_not_matter():
    y = outputs(TEACHER, X)
    ((a, b), (c, d)) = without_first(TEACHER)
    plain = unit_potential([(a, b), (c, d)], X, y)
    scaled = unit_potential([(a / 2**20, b), (c, d)], X * 2**20, y)
    tiny = unit_potential([(a, b), (c / 2**20, d / 2**20)], X, y / 2**20)
    assert plain.gain == pytest.approx(scaled.gain, rel=1e-3) == pytest.approx(tiny.gain, rel=1e-3)


def test_a_network_that_fits_says_so():
    found = unit_potential(TEACHER, X, outputs(TEACHER, X))
    assert found.error < 1e-10
    assert "of the variance of y" in str(found)


@pytest.mark.extended
@pytest.mark.slow
def test_an_equinox_model_with_one_output():
    model = eqx.nn.MLP(3, "scalar", 8, 2, key=jax.random.key(0))
    found = unit_potential(model, X.astype(np.float64).tolist(), np.abs(X[:, 0]))
    assert found.weights.shape == (8,) and 0.05 < found.gain < 1


@pytest.mark.extended
@pytest.mark.slow
def test_one_example_is_fitted_by_one_unit():
    found = unit_potential(TEACHER, X[:1], [[1.0, 2.0]])
    assert found.gain == pytest.approx(1) and found.error == np.inf


def test_units_in_two_halves_move_as_one():
    w = jnp.float32(RNG.standard_normal((3, 3)))
    c = jnp.float32(RNG.standard_normal((1, 3)))
    y = np.abs(X[:, :1])

    def train(params):
        update = mean_field_sgd(0.01, {"c": Outgoing(1), "w": 0}, decay=0.1)

        def loss(p):
            return jnp.mean((jax.nn.relu(X @ p["w"].T) @ p["c"].T - y) ** 2)

        def step(_, carry):
            changes, state = update.update(jax.grad(loss)(carry[0]), carry[1], carry[0])
            return optax.apply_updates(carry[0], changes), state

        return jax.lax.fori_loop(0, 20, step, (params, update.init(params)))[0]

    one = train({"c": c, "w": w})
    two = train({"c": jnp.tile(c / 2, 2), "w": jnp.tile(w, (2, 1))})
    np.testing.assert_allclose(two["w"], jnp.tile(one["w"], (2, 1)), rtol=1e-4, atol=1e-5)
    np.testing.assert_allclose(2 * two["c"], jnp.tile(one["c"], 2), rtol=1e-4, atol=1e-5)
    assert float(jnp.max(jnp.abs(one["w"] - w))) > 0.01


def test_a_step_is_that_of_the_paper():
    w = RNG.standard_normal((4, 3))
    x = RNG.standard_normal(3)
    y = 0.7
    s = 0.05
    with jax.enable_x64(True):
        gradient = jax.grad(lambda w: (y - jnp.mean(jnp.tanh(w @ x))) ** 2)(w)
        update = mean_field_sgd(s, 0)
        found = w + update.update(gradient, update.init(w), w)[0]
    expected = w + 2 * s * (y - np.tanh(w @ x).mean()) * (1 - np.tanh(w @ x) ** 2)[:, None] * x
    np.testing.assert_allclose(found, expected, rtol=1e-12)


@pytest.mark.extended
@pytest.mark.slow
def test_noisy_sgd_ends_at_the_gibbs_distribution_of_linear_units():
    # R = (a − mean θ)², so that Ψ + λθ²/2 has its minimum at a/(1 + λ), and the variance is 1/(βλ).
    a = 3.0
    decay = 0.5
    temperature = 0.25
    s = 0.02
    update = mean_field_sgd(s, 0, decay=decay, temperature=temperature)

    @jax.jit
    def run(w):
        def step(_, carry):
            changes, state = update.update(jax.grad(lambda w: (a - jnp.mean(w)) ** 2)(carry[0]), carry[1], carry[0])
            return carry[0] + changes, state

        return jax.lax.fori_loop(0, 500, step, (w, update.init(w)))[0]

    w = run(jnp.zeros(20_000))
    assert float(jnp.mean(w)) == pytest.approx(a / (1 + decay), abs=0.02)
    assert float(jnp.var(w)) == pytest.approx(temperature / decay / (1 - decay * s), rel=0.05)


@pytest.mark.extended
def test_the_flow_of_linear_units_in_closed_form():
    start = np.array([0.0, 1.0, 5.0])
    times = np.array([0.0, 0.3, 2.0])
    path = mean_field_flow(lambda w: (1 - jnp.mean(w)) ** 2, start, times)
    mean = 1 + np.exp(-2 * times)
    np.testing.assert_allclose(path.particles, mean[:, None] + start - 2, atol=1e-4)
    np.testing.assert_allclose(path.risks, np.exp(-4 * times), atol=1e-4)


def test_the_radial_risk_is_the_integral_over_the_ramp():
    radii = np.array([0.3, 1.0, 4.0])
    spreads = (1.5, 0.5)

    def mean(tau):
        return quad(lambda z: np.interp(tau * z, [0.5, 1.5], [-2.5, 7.5]) * norm.pdf(z), -10, 10, limit=500,
                    points=[0.5 / tau, 1.5 / tau])[0]  # fmt: skip

    plus, minus = (np.mean([mean(r * spread) for r in radii]) for spread in spreads)
    expected = ((1 - plus) ** 2 + (1 + minus) ** 2) / 2
    assert float(radial_risk(radii, spreads)) == pytest.approx(expected, rel=1e-4)
    assert float(radial_risk(-radii, spreads)) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (
            lambda: unit_potential(TEACHER, X, np.ones(200)),
            r"y: got float.*expected the shape of the outputs, \(200, 2",
        ),
        (lambda: unit_potential(TEACHER[:1], X, X), "model: .* ReLUs in its last hidden layer"),
        (lambda: unit_potential(TEACHER, X[0], X), "X: "),
        (lambda: mean_field_sgd(0.1, 0, temperature=-1), "temperature: "),
        (lambda: mean_field_sgd(0.1, {"c": 0}).init({"w": np.ones(3)}), "units: "),
        (lambda: mean_field_flow(jnp.sum, np.ones(3), [1.0, 0.5]), "times: "),
        (lambda: mean_field_flow(jnp.sum, np.ones(3), [0.0]), "times: "),
        (lambda: mean_field_flow(jnp.sin, np.ones(3), [1.0]), "risk: "),
        (lambda: radial_risk([1.0], ramp=(0, 1, 2, 2)), "ramp: "),
        (lambda: radial_risk([1.0], spreads=(1, 2, 3)), "spreads: "),
    ],
)
def test_bad_input(call, words):
    with pytest.raises(InputError, match=words):
        call()


@pytest.mark.extended
@pytest.mark.slow
def test_a_constant_column_gets_no_weight():
    rows = np.column_stack([np.arange(12), np.full(12, 0.7)]).astype(np.float32)
    found = unit_potential([(jnp.ones((2, 2)), None), (jnp.zeros((1, 2)), None)], rows, np.maximum(rows[:, 0] - 5, 0))
    assert found.weights[1] == 0 and found.gain > 0.99


@pytest.mark.extended
@pytest.mark.slow
def test_a_unit_is_found_in_the_difference_of_two_similar_columns():
    model = without_first(TEACHER)
    x = X[:, :1] + 0.003 * X
    assert unit_potential(model, x, outputs(model, x) + np.maximum(X[:, 2:], 0)).gain > 0.99


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("across", "up"), [(1e-25, 1), (1, 1e-25), (1, 1e20)])
def test_data_whose_squares_leave_the_range_of_32_bits(across, up):
    y = np.maximum(X[:, [0, 0]], 0)
    found = unit_potential(jax.tree.map(np.zeros_like, TEACHER), across * X, up * y)
    assert found.gain > 0.99 and found.error == pytest.approx(np.mean(y**2) / y.var(), rel=1e-3)
