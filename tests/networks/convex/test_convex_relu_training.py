"""Convex training against its dual, a search over all directions, ADMM in NumPy, and the worst corners."""

import itertools

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.networks import convex_relu, global_gap
from fallline.networks.convex.activation_patterns import list_patterns
from fallline.networks.convex.pattern_program import Program, Units, fit_with_fixed_patterns

RNG = np.random.default_rng(0)
X = RNG.standard_normal((12, 2))
Y = np.sin(2 * X[:, 0]) + X[:, 1] ** 2
LABELS = np.where(Y > 1, 1, -1)
PLAIN = [(np.zeros((1, 2), np.float32), None), (np.zeros((1, 1), np.float32), None)]


def value(model, x, y, penalty=0.1):
    """½ Σ (f − y)² + β/2 Σ weights²."""
    squares = sum(float(jnp.sum(leaf.astype(float) ** 2)) for leaf in jax.tree.leaves(eqx.filter(model, eqx.is_array)))
    return np.sum((np.asarray(jax.vmap(model)(x)).ravel() - y) ** 2) / 2 + penalty / 2 * squares


@pytest.mark.known_answer
def test_with_all_patterns_the_optimum_is_found_and_proved():
    found = convex_relu(X, Y, PLAIN)
    assert found.value == pytest.approx(1.93228842, abs=1e-6)  # from another solver
    assert found.value == pytest.approx(value(found.model, jnp.asarray(X, jnp.float32), Y), rel=1e-5)
    assert found.bound <= found.value <= found.bound + 1e-5
    # Units of the inputs and of the targets: the problem is the same for another penalty.
    scaled = convex_relu(1e6 * X, 1e-3 * Y, PLAIN, penalty=0.1 * 1e3)
    assert (scaled.value, scaled.bound) == pytest.approx((1e-6 * found.value, 1e-6 * found.bound), rel=1e-4)
    assert "no network has less" in str(found)


@pytest.mark.parametrize("loss", ["hinge", "logistic"])
def test_other_losses_are_proved_too(loss):
    found = convex_relu(X, LABELS, PLAIN, loss=loss)
    assert 0 <= found.value - found.bound <= 2e-3 * found.value
    assert found.explained == 1


def test_the_first_steps_are_those_of_admm():
    every = list_patterns(X)
    patterns = np.concatenate([every, every])
    signs = np.repeat([1.0, -1.0], 24)
    near = 1e-3 * np.sum(X**2) / 2
    cone = 0.02
    relaxed = 1.6
    sides = np.where(patterns, 1, -1)
    # All columns of the linear system at once: u has 48 vectors, first all of their first entries.
    f = np.concatenate([(signs[:, None] * patterns * X[:, i]).T for i in range(2)], axis=1)
    g = np.concatenate([np.concatenate([np.diag(sides[:, k] * X[k, i]) for i in range(2)], 1) for k in range(12)])
    v = np.zeros(96)
    s = np.zeros(576)
    pull = np.zeros(96)
    push = np.zeros(576)
    slope = (f.T @ Y).reshape(2, 48)
    pull = (slope * np.minimum(1, 0.1 / np.linalg.norm(slope, axis=0)) / near).ravel()
    for _ in range(5):
        u = np.linalg.solve(
            near * np.eye(96) + cone * g.T @ g + f.T @ f, near * (v - pull) + cone * g.T @ (s - push) + f.T @ Y
        )
        a = relaxed * u + (1 - relaxed) * v + pull
        b = relaxed * g @ u + (1 - relaxed) * s + push
        sizes = np.linalg.norm(a.reshape(2, 48), axis=0)
        v = (a.reshape(2, 48) * np.maximum(1 - 0.1 / near / sizes, 0)).ravel()
        s = np.maximum(b, 0)
        pull = a - v
        push = b - s
    with jax.enable_x64(True):
        begin = Units(jnp.zeros((48, 2)), jnp.asarray(signs), 0.0)
        program = Program(jnp.asarray(X), jnp.asarray(Y), 0.1, 0.0)
        found = fit_with_fixed_patterns(program, patterns, begin, -program.targets, 5, loss="squares", moving=False)
    np.testing.assert_allclose(found.vectors, v.reshape(2, 48).T, atol=1e-10)


def test_the_gap_knows_the_strongest_of_all_directions():
    model = [(RNG.standard_normal((3, 2)), None), (RNG.standard_normal((1, 3)), None)]
    angles = np.linspace(0, 2 * np.pi, 100_001)
    residuals = Y - np.maximum(X @ model[0][0].T, 0) @ model[1][0][0]
    strongest = np.abs(residuals @ np.maximum(X @ np.stack([np.cos(angles), np.sin(angles)]), 0)).max()
    proved = global_gap(model, X, Y)
    searched = global_gap(model, X, Y, patterns=50)
    assert proved.strength == pytest.approx(strongest / 0.1, rel=1e-5)
    assert searched.strength == pytest.approx(strongest / 0.1, rel=1e-2)
    assert proved.bound <= 1.93228843
    assert searched.bound is None
    assert "a further unit lowers it" in str(searched)


@pytest.mark.extended
@pytest.mark.slow
def test_a_model_comes_back_as_such_and_never_worse():
    x = RNG.standard_normal((20, 5)).astype(np.float32)
    y = np.sin(x[:, 0]) + x[:, 1] * x[:, 2]
    first = eqx.nn.MLP(5, 1, 8, 1, key=jax.random.key(1))
    found = convex_relu(x, y, first, patterns=1, steps=100)
    assert type(found.model) is type(first)
    assert found.before == pytest.approx(value(first, x, y), rel=1e-5)
    assert found.value == pytest.approx(value(found.model, x, y), rel=1e-5)
    assert found.value < found.before


def test_drawn_units_come_near_the_optimum():
    few, many = (convex_relu(X, Y, PLAIN, units=n) for n in (10, 100))
    assert 1.93228 < many.value < 1.95 < few.value
    again = convex_relu(X, Y, many.model, units=10, steps=1)
    assert again.value <= many.value == again.before


def test_the_robust_program_bounds_the_loss_at_all_corners():
    found = convex_relu(X, LABELS, PLAIN, loss="hinge", radius=0.05, steps=200)
    corners = [X + 0.05 * np.array(signs) for signs in itertools.product((-1, 1), repeat=2)]
    margins = np.min([LABELS * np.asarray(found.model(c.astype(np.float32)))[:, 0] for c in corners], axis=0)
    squares = sum(float(jnp.sum(leaf**2)) for leaf in jax.tree.leaves(found.model))
    assert np.sum(np.maximum(1 - margins, 0)) <= found.value - 0.05 * squares + 1e-5
    assert found.value < found.before


def test_bad_input():
    wide = RNG.standard_normal((30, 6))
    with pytest.raises(fl.InputError, match=r"patterns: got 30 examples with up to [\d,]+ activation patterns"):
        convex_relu(wide, wide[:, 0], patterns="all")
    with pytest.raises(fl.InputError, match="y: got values from 0 to 2; expected 1 and -1"):
        convex_relu(X, 2 * (LABELS > 0), loss="hinge")
    with pytest.raises(fl.InputError, match="model: got a network with 2 outputs"):
        global_gap([(np.ones((3, 2)), None), (np.ones((2, 3)), None)], X, Y)
    with pytest.raises(fl.InputError, match="for 3 inputs; expected 2"):
        global_gap([(np.ones((3, 3)), None), (np.ones((1, 3)), None)], X, Y)


@pytest.mark.extended
def test_the_hinge_reaches_its_bound_on_random_labels():
    draw = np.random.default_rng(1)
    found = convex_relu(draw.standard_normal((12, 2)), np.sign(draw.standard_normal(12)), loss="hinge")
    assert found.bound <= found.value <= 1.02 * found.bound


def test_errors_name_the_start():
    with pytest.raises(fl.InputError, match="^x0: got a network with the operation 'exp'"):
        convex_relu(X, LABELS, jnp.exp)


def test_a_search_that_does_not_fit_in_memory_is_refused():
    with pytest.raises(fl.InputError, match="^patterns: .* of memory"):
        global_gap([([[1.0]], [0.0]), ([[1.0]], [0.0])], [[1.0], [2.0]], [1.0, 0.0], patterns=10**14)


@pytest.mark.extended
@pytest.mark.slow
def test_years_are_named_and_can_be_standardized():
    """The two units 100 max(±(year − 2005), 0) fit exactly, with the value 40,100."""
    years = np.arange(2001.0, 2011)[:, None]
    y = 100 * np.abs(years[:, 0] - 2005)
    with pytest.warns(UserWarning, match="origin is far from the values of column 0.*standardize=True"):
        raw = convex_relu(years, y)
    assert raw.value <= 40101 or (not raw.success and "steps" in str(raw))
    found = convex_relu(years, y, standardize=True)
    assert found.success
    np.testing.assert_allclose(found.model(years)[:, 0], y, atol=1)


@pytest.mark.extended
@pytest.mark.slow
def test_labels_may_be_0_and_1():
    x = np.array([[-2.0], [-1], [1], [2]])
    values = [convex_relu(x, [low, low, 1, 1], loss="logistic", steps=50).value for low in (0, -1)]
    assert values[0] == values[1]


@pytest.mark.extended
@pytest.mark.slow
def test_a_column_in_large_units_still_gets_its_proof():
    x = np.random.default_rng(0).normal(size=(7, 2))
    with pytest.warns(UserWarning, match="standardize=True"):
        found = convex_relu(x * [1e3, 1], np.abs(x[:, 0]) - 2 * np.abs(x[:, 1]))
    assert found.success and found.bound <= found.value < 1.01 * found.bound


def test_the_default_penalty_of_a_regression_follows_the_noise():
    rng = np.random.default_rng(1)
    x = rng.standard_normal((100, 4))
    signal = x[:, 0] - x[:, 1]
    noise = rng.standard_normal(100)
    quiet = convex_relu(x, signal + 0.5 * noise, steps=2).penalty
    loud = convex_relu(x, signal + noise, steps=2).penalty
    assert loud / quiet == pytest.approx(4, rel=0.25)  # the ratio of the variances, estimated from 100 rows


@pytest.mark.extended
@pytest.mark.slow
def test_batch_normalization_is_refused_with_advice():
    nn = pytest.importorskip("torch").nn
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.ReLU(), nn.Linear(4, 1)).eval()
    with pytest.raises(fl.InputError, match="^x0: got a model with batch normalization.*fold it"):
        convex_relu(np.eye(3), np.arange(3.0), x0=model)
