"""Tools that learn beat the simple answer of their field by default, and have no `success` where they do not."""

import equinox as eqx
import jax
import numpy as np
import optax
import pytest
from sklearn.datasets import load_digits

import fallline as fl

pytestmark = [pytest.mark.usefixtures("x32"), pytest.mark.filterwarnings("ignore:64-bit numbers")]


@pytest.fixture
def rng():
    return np.random.default_rng(0)


@pytest.mark.extended
@pytest.mark.slow
def test_a_monge_map_between_gaussians_is_as_good_as_the_affine_one(rng, tmp_path):
    """The affine map of the sample covariances has the error 0.01, and not moving 0.53."""
    rotation = np.linalg.qr(rng.normal(size=(16, 16)))[0]
    stretch = (rotation * np.linspace(0.5, 2, 16)) @ rotation.T
    x, others, new = rng.normal(size=(3, 2000, 16))
    learned = fl.transport.monge_gap(x, others @ stretch + 0.5, hidden=1, batch_size=64, steps=300)
    assert learned.success and np.mean((np.asarray(learned(new)) - new @ stretch - 0.5) ** 2) < 0.02

    fl.save(tmp_path / "map", learned)
    np.testing.assert_array_equal(fl.load(tmp_path / "map")(new), learned(new))


@pytest.mark.extended
@pytest.mark.slow
def test_an_untrained_monge_map_is_no_success_although_its_misfit_is_small(rng):
    x, y = rng.normal(size=(2, 3000, 1))
    learned = fl.transport.monge_gap(x, 1.6 * y, width=2, hidden=1, steps=1, learning_rate=1e-6)
    assert learned.misfit < learned.allowed
    assert not learned.success and "worse than that of an affine map" in str(learned)


@pytest.mark.extended
@pytest.mark.slow
def test_a_narrow_denoiser_beats_the_wiener_filter(rng, tmp_path):
    known, new = np.split(rng.permutation(load_digits().data / 16), [1500])
    noisy = new + 0.2 * rng.normal(size=new.shape)
    covariance = np.cov(known.T)
    filtered = known.mean(0) + (noisy - known.mean(0)) @ np.linalg.solve(covariance + 0.04 * np.eye(64), covariance)

    denoiser = fl.recovery.learned_proximal_networks(known, 0.2, hidden=4, layers=1, steps=600)
    fl.save(tmp_path / "denoiser", denoiser)
    denoised = np.asarray(fl.load(tmp_path / "denoiser")(noisy))
    assert denoiser.success and np.mean((denoised - new) ** 2) < np.mean((filtered - new) ** 2)
    assert all(np.min(weights) >= 0 for weights in denoiser.potential.mixing + denoiser.potential.network.mixing)


@pytest.mark.slow
def test_a_denoiser_that_removes_less_than_the_wiener_filter_is_no_success(rng):
    signals = rng.normal(size=(200, 1)) * np.ones(16)
    denoiser = fl.recovery.learned_proximal_networks(signals, 2.0, hidden=16, layers=1, steps=300, paper=True)
    assert denoiser.error < denoiser.noise
    assert not denoiser.success and "Wiener filter" in str(denoiser)


def test_networks_find_the_edges_that_the_linear_score_misses(rng):
    X = rng.normal(size=(500, 4))
    X[:, 1] += 2 * np.cos(2 * X[:, 3])
    X[:, 0] += X[:, 1] * X[:, 2]
    graph = fl.structure.notears_topo(X, score="networks")
    assert graph.success and {edge[:2] for edge in graph.edges} == {(3, 1), (1, 0), (2, 0)}


@pytest.mark.parametrize("paper", [False, True])
def test_a_graph_of_networks_that_lacks_a_linear_edge_is_no_success(rng, paper):
    X = rng.normal(size=(200, 2)).cumsum(axis=1)
    graph = fl.structure.notears_topo(X, score="networks", threshold=5.0, paper=paper)
    assert not graph.success and "linear graph" in str(graph)


@pytest.mark.parametrize("score", ["linear", "logistic"])
def test_edges_between_independent_columns_are_no_success(rng, score):
    graph = fl.structure.notears_topo(rng.integers(2, size=(60, 3)), score=score, threshold=0.01)
    assert graph.edges and not graph.success and "more rows" in str(graph)


def test_independent_columns_get_no_edges_from_networks(rng):
    graph = fl.structure.notears_topo(rng.normal(size=(200, 3)), score="networks")
    assert graph.success and not graph.edges


@pytest.mark.slow
def test_few_shot_labels_from_noise_are_no_success(rng):
    classes = np.arange(60) % 3
    labels = np.where(np.arange(60) < 30, classes, -1)
    noise = rng.normal(size=(60, 10))
    guessed = fl.clustering.transductive_few_shot(noise, labels)
    assert not guessed.success and "no better than guessing" in str(guessed)
    assert fl.clustering.transductive_few_shot(noise + 3 * np.eye(10)[classes], labels).success


@pytest.mark.extended
@pytest.mark.slow
def test_the_default_steps_of_many_blocks_learn_shared_features(rng):
    """Ten ridge heads on one network, whose curvature grows until fixed steps diverge. The loss starts at 1."""
    pixels, labels = load_digits(return_X_y=True)

    def one_against_all(rows):
        members = [(rows[labels[rows] == digit], rows[labels[rows] != digit]) for digit in range(10)]
        chosen = np.stack([np.r_[rng.choice(own, 50), rng.choice(others, 50)] for own, others in members])
        return np.float32(pixels[chosen] / 16), np.tile(np.repeat(np.float32([1, -1]), 50), (10, 1))

    def upper(net, head, batch):
        return ((jax.vmap(net)(batch[0]) @ head - batch[1]) ** 2).mean()

    def lower(net, head, batch):
        return upper(net, head, batch) + 0.01 * head @ head

    data = {"upper_data": one_against_all(np.arange(800)), "lower_data": one_against_all(np.arange(800, 1600))}
    problem = fl.bilevel.BilevelBlocks(upper, lower, batch_size=32, **data)
    start = eqx.nn.MLP(64, 16, 32, 1, key=jax.random.key(0)), np.zeros((10, 16), np.float32)
    solution = fl.minimize(problem, start, fl.bilevel.multi_block_bilevel(), steps=400, key=0)
    assert solution.success and solution.value < 0.5


@pytest.mark.extended
@pytest.mark.slow
def test_a_prior_that_has_not_left_its_start_is_no_success(rng):
    solver = fl.optimizer(optax.sgd, learning_rate=1e-12)
    prior = fl.inference.niw_meta(
        lambda mean, y: (y - mean) ** 2, 0.0, list(rng.normal(5, 1, (4, 5))), solver=solver, steps=2
    )
    assert not prior.success and "no better than at the start" in str(prior)


@pytest.mark.slow
def test_a_convex_network_is_no_success_on_noise_or_below_a_linear_model(rng):
    x = rng.normal(size=(80, 5))

    def train(y, penalty):
        return fl.networks.convex_relu(x, y, penalty=penalty, units=100, steps=200)

    memorized = train(rng.normal(size=80), 0.01)
    assert memorized.explained > 0.5 and not memorized.success and "held-out rows" in str(memorized)
    shrunk = train(x[:, 0], 20.0)
    assert shrunk.explained > 0 and not shrunk.success and "linear model" in str(shrunk)
    assert train(x[:, 0], 0.01).success


@pytest.mark.extended
@pytest.mark.slow
def test_a_quadratic_network_is_no_success_on_noise_or_below_a_linear_model(rng, tmp_path):
    x = rng.normal(size=(80, 12))
    fl.save(tmp_path / "fit", fl.landscape.quadratic_network(x, rng.normal(size=80) ** 2))
    memorized = fl.load(tmp_path / "fit")
    assert not memorized.success and "held-out rows" in str(memorized)
    linear = fl.landscape.quadratic_network(x, 3 + x[:, 0])
    assert not linear.success and "linear model" in str(linear)
    assert fl.landscape.quadratic_network(x, x[:, 0] ** 2).success


@pytest.mark.extended
@pytest.mark.slow
def test_a_prior_that_memorizes_its_tasks_is_no_success(rng):
    def learn(tasks):
        solver = fl.optimizer(optax.adam, learning_rate=0.05)
        options = {"curvature": fl.inference.langevin(2, 0), "solver": solver, "steps": 100}
        return fl.inference.niw_meta(lambda x, y: ((y - x) ** 2).sum(1) / 2, np.zeros(100), list(tasks), **options)

    noise = rng.normal(size=(8, 1, 100))
    memorized = learn(noise)
    assert not memorized.success and "held-out tasks" in str(memorized)
    assert learn(0.1 * noise + 0.3).success


@pytest.mark.extended
@pytest.mark.slow
def test_an_untrained_generator_is_no_success(rng):
    clusters = rng.choice([-1, 1], (200, 2)) + 0.05 * rng.normal(size=(200, 2))
    model = fl.inference.alice(clusters, hidden=0, cycle=None, generator_steps=1, steps=1)
    assert not model.success and "told from the data" in str(model)


@pytest.mark.extended
@pytest.mark.slow
def test_a_run_stored_without_final_steps_gets_them_and_keeps_its_verdict(rng, monkeypatch, tmp_path):
    signals = rng.normal(size=(20, 4))

    def train():
        options = {"blocks": 1, "steps": 100, "checkpoint": tmp_path}
        restorer = fl.recovery.neumann_networks(np.eye(4)[:3], signals[:, :3], signals, **options)
        held_out = signals[restorer.held_out]
        return restorer.error, np.linalg.norm(np.asarray(restorer(held_out[:, :3])) - held_out)

    with monkeypatch.context() as patch:
        patch.setattr(f"{fl.recovery.neumann_networks.__module__}.FINAL_FRACTION", 0)
        reported_before, actual_before = train()
    reported, actual = train()
    assert reported == reported_before and actual < actual_before
