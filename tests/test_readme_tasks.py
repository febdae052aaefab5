"""Each row of the README's table "Find a method" is true of its calls with their defaults."""

import re
from pathlib import Path

import numpy as np
import pytest

import fallline as fl

README = Path(__file__).resolve().parent.parent / "README.md"
CHECKS = {}


def checks(call):
    def register(check):
        CHECKS[call] = check
        return check

    return register


def two_classes(random, count):
    labels = np.arange(count) % 2
    return (random.normal(size=(count, 2)) + 6 * labels[:, None] - 3).astype("float32"), labels


@checks("federated.train")
def clients_find_their_common_regression(random):
    clients = [(X, X @ [2.0, -1.0]) for X in random.normal(size=(3, 40, 2))]
    trained = fl.federated.train(lambda w, rows: (rows[0] @ w - rows[1]) ** 2, np.zeros(2), clients)
    assert np.asarray(trained.x) == pytest.approx([2, -1], abs=0.01)


@checks("diagnosis.spectrum")
def a_regression_has_the_spectrum_of_its_covariance(random):
    X = random.normal(size=(200, 50))
    found = fl.diagnosis.spectrum(lambda w, rows: (rows @ w) ** 2 / 2, np.zeros(50), [X])
    assert [*found.smallest, *found.largest] == pytest.approx(np.linalg.eigvalsh(X.T @ X / 200)[[0, -1]], rel=0.02)


@checks("networks.robust_accuracy")
def a_linear_classifier_loses_the_points_within_the_radius(random):
    points, labels = two_classes(random, 20)
    weights = np.array([[-1, 1], [-1, 1]], "float32")
    found = fl.networks.robust_accuracy(lambda x: x @ weights, points, labels, 3.0)
    assert float(found.attacked[0]) == pytest.approx(np.mean(np.abs(points.mean(axis=1)) > 3))


@checks("recovery.LowRankImputer")
def missing_entries_follow_from_the_others(random):
    table = random.normal(size=(60, 2)) @ random.normal(size=(2, 8))
    holed = np.where(random.random(table.shape) < 0.1, np.nan, table)
    assert fl.recovery.LowRankImputer().fit_transform(holed) == pytest.approx(table, abs=0.05)


@checks("recovery.robust_pca")
def gross_errors_leave_a_matrix_of_low_rank(random):
    matrix = random.normal(size=(40, 2)) @ random.normal(size=(2, 30))
    found = fl.recovery.robust_pca(matrix + 20 * (random.random(matrix.shape) < 0.03), rank=2)
    assert np.asarray(found.x.left @ found.x.right.T) == pytest.approx(matrix, abs=0.01)


@checks("recovery.phase_retrieval")
def intensities_give_the_signal_up_to_its_sign(random):
    signal = random.normal(size=8)
    rows = random.normal(size=(80, 8))
    found = np.asarray(fl.recovery.phase_retrieval(rows, (rows @ signal) ** 2).x)
    assert np.sign(found @ signal) * found == pytest.approx(signal, abs=0.01)


@checks("recovery.blind_deconvolution")
def masks_separate_a_signal_from_its_blur(random):
    signal = random.normal(size=32)
    masks = random.choice([-1.0, 1.0], (8, 32))
    exposures = np.fft.ifft(np.fft.fft([0.6, 0.3, 0.1], 32) * np.fft.fft(masks * signal)).real
    found = fl.recovery.blind_deconvolution(masks, exposures, blur=3)
    assert np.asarray(found.signal) == pytest.approx(signal, abs=0.01)


@checks("transport.sinkhorn_newton_sparse")
def a_shifted_cloud_costs_the_squared_shift(random):
    points = random.normal(size=(20, 2))
    plan = fl.transport.sinkhorn_newton_sparse(points, points + [3, 4])
    assert float(plan.cost) == pytest.approx(25, rel=0.02)


@checks("compat.torch.transport_loss")
def the_loss_of_a_shifted_cloud_is_the_squared_shift(random):
    torch = pytest.importorskip("torch")
    points = torch.tensor(random.normal(size=(20, 2)))
    assert fl.compat.torch.transport_loss(points, points + torch.tensor([3, 4])).item() == pytest.approx(25, rel=0.01)


@checks("bilevel.example_weights")
def flipped_labels_are_doubted(random):
    points, labels = two_classes(random, 120)
    labels[:10] = 1 - labels[:10]
    found = fl.bilevel.example_weights(points[:100], labels[:100], trusted=(points[100:], labels[100:]))
    assert sorted(np.asarray(found.doubted)) == list(range(10))


@checks("blackbox.search")
def a_simulator_needs_no_derivatives(random):
    found = fl.blackbox.search(lambda x: float(np.abs(x - [1, -2]).sum()), [-5, -5], 5)
    assert np.asarray(found.x) == pytest.approx([1, -2], abs=0.01)


@checks("global_minimize")
def the_lower_of_two_wells_is_found(random):
    found = fl.global_minimize(lambda x: (x[0] ** 2 - 1) ** 2 + 0.3 * x[0], lower=[-5], upper=5)
    assert float(found.x[0]) == pytest.approx(np.roots([4, 0, -4, 0.3]).min(), abs=1e-3)


@checks("clustering.PowerKMeans")
def separate_clusters_are_found(random):
    points, labels = two_classes(random, 40)
    found = fl.clustering.PowerKMeans(2).fit_predict(points)
    assert np.array_equal(found == found[1], labels)


@checks("structure.notears_topo")
def a_chain_of_causes_is_found(random):
    chain = np.cumsum(random.normal(size=(500, 3)), axis=1)
    assert np.asarray(fl.structure.notears_topo(chain).weights) == pytest.approx(np.eye(3, k=1), abs=0.15)


@checks("inference.fit")
def the_posterior_of_a_mean_is_normal(random):
    import numpyro
    from numpyro.distributions import Normal
    from numpyro.infer.autoguide import AutoNormal

    def model(values):
        numpyro.sample("values", Normal(numpyro.sample("mean", Normal(0, 1)), 1), obs=values)

    draws = fl.inference.fit(model, AutoNormal(model), (np.array([1.0, 2.0, 5.0]),)).sample(2000)["mean"]
    assert (draws.mean(), draws.std()) == pytest.approx((2, 0.5), abs=0.05)


@checks("inference.forecast")
def a_trend_goes_on(random):
    series = 10 + 2 * np.arange(15) + 0.1 * random.normal(size=15)
    assert fl.inference.forecast(series, steps=2).median() == pytest.approx([40, 42], abs=0.5)


@checks("policy.policy_gradient")
def an_agent_learns_the_rewarded_action(random):
    import gymnasium

    class Choice(gymnasium.Env):
        observation_space = gymnasium.spaces.Box(0, 1, (1,))
        action_space = gymnasium.spaces.Discrete(3)

        def reset(self, *, seed=None, options=None):
            return np.ones(1, "float32"), {}

        def step(self, action):
            return np.ones(1, "float32"), float(action == 2), True, False, {}

    trained = fl.policy.policy_gradient(gymnasium.wrappers.TimeLimit(Choice(), 1))
    assert np.argmax(trained.x(np.ones(1, "float32"))) == 2


def test_each_call_of_the_table_has_a_check():
    table = README.read_text("utf-8").partition("## Find a method")[2].partition("\n## ")[0]
    assert set(re.findall(r"`fl\.([\w.]+)`", table)) == set(CHECKS)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("call", CHECKS)
def test_a_call_with_its_defaults_solves_its_task(call):
    CHECKS[call](np.random.default_rng(0))
