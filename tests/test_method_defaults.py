"""Small instances of the properties of real data on which a paper's own settings give poor answers."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer
from sklearn.metrics import roc_auc_score

import fallline as fl
from fallline import distributed as fd
from fallline.parts.column_causes import causes_in
from fallline.recovery.learned.gram import Gram


@pytest.fixture
def random():
    return np.random.default_rng(1)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("is_linear", [False, True])
def test_a_network_lasso_path_may_begin_at_zero(random, is_linear):
    def loss(w, row):
        return (row[0] @ w[:3] + w[3] - row[1]) ** 2 / 2 + 0.25 * jnp.sum(w[:3] ** 2)

    X = random.normal(size=(100, 1, 3))
    X[0] *= 5
    y = 10 * random.normal(size=(100, 1))
    problem = fd.Sharded(fd.linear_loss(ridge=0.5) if is_linear else loss, (X, y))
    ring = fd.named_graph("ring", 100)
    alone, tied = fd.network_lasso_path(problem, np.zeros(4), [0, 1], ring)
    assert alone.success and tied.success
    np.testing.assert_allclose(alone.x, np.c_[np.zeros((100, 3)), y], atol=0.05)
    assert tied.value == pytest.approx(fd.network_lasso_path(problem, np.zeros(4), [1], ring)[0].value, rel=1e-3)


@pytest.mark.extended
@pytest.mark.slow
def test_the_start_of_robust_pca_allows_for_missing_entries(random):
    matrix = random.normal(size=(200, 3)) @ random.normal(size=(3, 200))
    is_wrong = np.add.outer(random.permutation(200), random.permutation(200)) % 200 < 10
    y = matrix + is_wrong * random.choice([-100, 100], matrix.shape)
    seen = random.random(matrix.shape) < 0.5
    x = fl.recovery.robust_pca(y, 3, 0.05, gamma=3, observed=seen, step_size=0.5, steps=400).x
    assert np.linalg.norm(x.left @ x.right.T - matrix) < 1e-4 * np.linalg.norm(matrix)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("unit", [1, 1e4])
def test_rapgrad_converges_on_collinear_columns(random, unit):
    def loss(w, rows):
        return rows[1] * (jnp.logaddexp(0, -rows[0] @ w) + 1e-3 * jnp.sum(w**2 / (1 + w**2)))

    X = np.tile(random.normal(size=(300, 2)), 2) + 1e-4 * random.normal(size=(300, 4))
    data = X * np.sign(X[:, :1] + 3 * random.normal(size=(300, 1))), np.full(300, float(unit))
    found = fl.minimize(fl.FiniteSum(loss, data), np.zeros(4), fl.descent.rapgrad_rapdual(), steps=50, key=0)
    assert found.status.converged and found.gradient_norm < 1e-5 * unit


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("psd", [False, True])
def test_matrix_sensing_of_an_ill_conditioned_matrix(random, psd):
    axes = np.linalg.qr(random.normal(size=(10, 2)))[0]
    matrix = axes * [300, 1] @ axes.T
    A = random.normal(size=(200, 10, 10))
    found = fl.recovery.matrix_sensing(A, np.tensordot(A, matrix), 2, psd=psd)
    assert found.status.converged
    np.testing.assert_allclose(found.x @ found.x.T if psd else found.x.left @ found.x.right.T, matrix, atol=0.01)


@pytest.mark.extended
@pytest.mark.slow
def test_a_monge_map_between_a_square_and_its_cubes(random):
    """The map t ↦ t³ is the gradient of a convex function, so it is optimal."""
    found = fl.transport.monge_gap(random.random((700, 2)), random.random((900, 2)) ** 3, width=16)
    new = random.random((200, 2))
    assert found.success and np.sqrt(np.mean((found(new) - new**3) ** 2)) < 0.05


@pytest.mark.slow
def test_convex_relu_does_not_fit_the_noise(random):
    X = random.normal(size=(400, 4))
    signal = abs(X[:, 0]) + X[:, 1]
    found = fl.networks.convex_relu(X[:150], signal[:150] + random.normal(size=150))
    assert found.penalty > 1 and np.std(np.ravel(found.model(X[150:])) - signal[150:]) < 0.6


@pytest.mark.slow
def test_few_directions_add_up_to_the_gradient(random):
    slopes = random.choice([-1.0, 1.0], 100)
    problem = fl.blackbox.simulator(lambda x: x @ slopes, within=fl.constrained.Box(-1, 1))
    solver = fl.blackbox.zeroth_order_cg(estimator=fl.blackbox.forward_differences(10))
    assert fl.minimize(problem, np.zeros(100), solver, steps=60, key=0).value < -99


@pytest.mark.slow
@pytest.mark.parametrize("diameter", [8.0, 1000.0])
def test_a_generous_set_does_not_harm_a_stream(random, diameter):
    X = random.normal(size=(2000, 5))
    rows = X * np.sign(X[:, :1] + random.logistic(size=(2000, 1)))
    played = fl.online.play_stream(lambda w, rows: jnp.logaddexp(0, -rows @ w), np.zeros(5), rows, diameter)
    assert played.losses.mean() < 1.03 * np.logaddexp(0, -rows[:, 0]).mean()
    np.testing.assert_allclose(fl.online.optimistic_omd(diameter).play(played.state), played.x, atol=0.1)


@pytest.mark.extended
@pytest.mark.slow
def test_two_classes_with_nearly_half_of_the_labels_flipped(random):
    X, y = load_breast_cancer(return_X_y=True)
    for _ in range(4):
        rows, trusted, _ = np.split(random.permutation(len(y)), [300, 330])
        is_flipped = random.random(300) < 0.4
        found = fl.bilevel.example_weights(X[rows], y[rows] ^ is_flipped, (X[trusted], y[trusted]))
        assert roc_auc_score(is_flipped, -found.weights) > 0.9


def test_a_standardized_rare_indicator_is_not_taken_for_another_unit(random):
    X = np.c_[random.choice([-1.0, 1.0], 5000), np.arange(5000) == 0]
    X /= X.std(axis=0)
    assert not causes_in([X], list, np.float32).cured_by_rescaling
    assert causes_in([X * [0.01, 1]], list, np.float32).cured_by_rescaling


def test_imputed_amounts_keep_their_sign(random):
    level = random.normal(size=(200, 1))
    table = np.c_[level, np.exp(level + 0.3 * random.normal(size=(200, 2))) * [1, -1]]
    is_missing = (random.random((200, 1)) < 0.3) & [False, True, True]
    filled = fl.recovery.LowRankImputer().fit_transform(np.where(is_missing, np.nan, table))
    np.testing.assert_array_equal(np.sign(filled), np.sign(table))


def test_a_circular_blur_is_inverted_exactly_and_cut_into_tiles(random):
    def blur(image):
        return (2 * image + jnp.roll(image, 1, -1) + jnp.roll(image, -1, -1)) / 4

    images = np.float32(random.random((2, 40, 65)))
    gram = Gram(fl.recovery.FromFunctions(blur, blur, (40, 65)))
    pull = jax.jit(lambda image: blur(blur(image)) / gram.squared_norm)
    np.testing.assert_allclose(gram.solve(pull(images[0]) + 0.01 * images[0], 0.01), images[0], atol=1e-4)
    small, (pulled, tiles) = gram.transfer_to_tiles(np.asarray(pull(images)), images)
    np.testing.assert_allclose(pulled, pull(tiles), atol=1e-4)
    np.testing.assert_allclose(small(tiles[0]), pulled[0], atol=1e-4)
    assert Gram(fl.recovery.FromFunctions(jnp.triu, jnp.triu, (40, 65))).spectrum is None


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.optimized
def test_a_posterior_of_many_observations_takes_one_estimate_a_step(random):
    numpyro = pytest.importorskip("numpyro")
    Normal = numpyro.distributions.Normal

    def model(y):
        numpyro.sample("y", Normal(numpyro.sample("mean", Normal(0, 10)), 10), obs=y)

    def guide(y):
        numpyro.sample("mean", Normal(numpyro.param("loc", 0.0), 0.07))

    y = random.normal(1, 10, 20_000)
    found = fl.inference.fit(model, guide, y, steps=400).params["loc"]
    assert found == pytest.approx(y.mean(), abs=0.07)
    assert found == fl.inference.fit(model, guide, y, steps=400, samples=1).params["loc"]
