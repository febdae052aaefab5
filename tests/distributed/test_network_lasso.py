"""The network lasso: closed forms, and both ends of its path against scikit-learn."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.linalg import block_diag
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.svm import SVC, OneClassSVM

from conformance.cases.least_squares_clients import DATA, START
from fallline import InputError
from fallline.distributed import network_lasso, network_lasso_path
from fallline.distributed._lasso.node_problems import linear_loss
from fallline.distributed.cluster.sharded import Sharded
from fallline.federated import Clients, train

PATH = [(0, 1), (1, 2), (2, 3)]
POINTS = [np.tile([0.6 * t, 0.8 * t], (n, 1)) for t, n in [(0.0, 1), (0.2, 2), (5.0, 3), (5.2, 1)]]


def distance(x, rows):
    return jnp.sum((x["at"] - rows) ** 2, axis=1) / 2


def fitted(kind, parts):
    """scikit-learn's model of these clients, each with the same weight."""
    X, y = map(np.concatenate, zip(*parts, strict=True))
    weights = np.concatenate([np.full(len(b), 1 / len(b) / len(parts)) for _, b in parts])
    model = {
        "squared": Ridge(1.0),
        "logistic": LogisticRegression(tol=1e-10),
        "hinge": SVC(kernel="linear", tol=1e-9),
        "one-class": OneClassSVM(kernel="linear", nu=0.33, tol=1e-9),
    }[kind].fit(X, y, sample_weight=weights)
    return np.append(model.coef_, model.intercept_) / (0.33 if kind == "one-class" else 1)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "features"), [("squared", 3), ("logistic", 3), ("hinge", 3), ("one-class", 15)])
def test_the_path_goes_from_the_separate_models_to_the_pooled_one(kind, features, x64):
    draw = np.random.default_rng(0)
    loss = linear_loss(kind, ridge=1.0, outliers=0.33)
    parts = [(draw.normal(size=(n, features)) + 1, np.arange(n) % 2.0) for n in (7, 9, 11, 13)]
    problem = Clients(loss, [X for X, _ in parts] if kind == "one-class" else parts)
    separate, pooled = network_lasso_path(problem, np.zeros(features + 1), [0, 20], PATH, tolerance=1e-7, steps=20000)
    own = np.array([fitted(kind, [part]) for part in parts])
    np.testing.assert_allclose(separate.x[:, :-1], own[:, :-1], atol=1e-3)  # a hinge may have many best offsets
    assert separate.value == pytest.approx(float(problem.personal_values(own).sum()), rel=1e-5)
    np.testing.assert_allclose(pooled.x[0], fitted(kind, parts), atol=1e-3)
    assert separate.clusters.tolist() == [0, 1, 2, 3] and len(np.unique(pooled.x, axis=0)) == 1


@pytest.mark.known_answer
@pytest.mark.parametrize("unit", [1, 1e-6, 1e6])
def test_two_clusters_move_toward_each_other_by_the_strength_over_their_size(unit, x32):
    found = train(distance, {"at": np.zeros(2)}, [unit * a for a in POINTS], network_lasso(unit, PATH), held_out=0)
    np.testing.assert_allclose(found.x["at"] / unit, np.outer([0.6, 0.6, 4.6, 4.6], [0.6, 0.8]), atol=2e-3)
    assert found.status.converged and len(np.unique(found.x["at"], axis=0)) == 2


def test_with_the_logarithm_they_move_less(x32):
    _, found = network_lasso_path(Clients(distance, POINTS), {"at": np.zeros(2)}, [0, 1], PATH, log_scale=1.0)
    shift = (3 - np.sqrt(8)) / 2  # 2 shift = 1 / (1 + 5 − 2 shift)
    np.testing.assert_allclose(found.x["at"][:, 0] / 0.6, np.repeat([0.1 + shift, 5.1 - shift], 2), atol=2e-3)
    assert found.value == pytest.approx(0.02 + 2 * shift**2 + np.log(6 - 2 * shift), rel=1e-4)
    with pytest.warns(UserWarning, match="did not converge for the strengths 1 "):
        network_lasso_path(Clients(distance, POINTS), {"at": np.zeros(2)}, [1], PATH, log_scale=1.0, steps=2)


def test_an_edge_finds_the_global_minimum_of_its_non_convex_problem():
    grid = np.linspace(0, 4, 4001)[:, None]
    distances = np.linspace(0, 4, 41)
    best = grid[np.argmin(np.log1p(grid / 0.1) + (grid - distances) ** 2 / 2, axis=0), 0]
    np.testing.assert_allclose(
        jax.jit(lambda d: network_lasso(log_scale=0.1).shrink_distances(d, 1))(distances), best, atol=1e-3
    )


@pytest.mark.parametrize(
    ("word", "call"),
    [
        ("strength", lambda: network_lasso(-1)),
        ("graph", lambda: network_lasso(1, [(0, 1), (2, 2)])),
        ("standardize", lambda: train(distance, {"at": np.zeros(2)}, POINTS, network_lasso(standardize=True))),
        ("outliers", lambda: linear_loss("one-class", outliers=1.5)),
        ("x0", lambda: train(linear_loss(), START, DATA, network_lasso())),
        ("data", lambda: train(linear_loss("one-class"), np.zeros(4), DATA, network_lasso())),
    ],
)
def test_bad_input(word, call):
    with pytest.raises(InputError, match=f"^{word}:"):
        call()


@pytest.mark.extended
def test_features_such_as_a_year_or_an_income_and_labels_from_1_give_no_false_answer(x32):
    draw = np.random.default_rng(0)
    options = {"method": network_lasso(0), "held_out": 0, "rounds": 500}
    parts = [(X := draw.normal(size=(n, 3)), X @ [1, -2, 3] + 0.1 * draw.normal(size=n)) for n in (20, 30, 40)]
    found = train(linear_loss(), np.zeros(4), [(X + np.array([2000, 0, 0]), y) for X, y in parts], **options)
    np.testing.assert_allclose(found.x[:, :3], [Ridge(0).fit(*part).coef_ for part in parts], atol=0.02)
    incomes = [(X * [1e4, 1, 1] + np.array([5e4, 0, 0]), y) for X, y in parts]
    with pytest.warns(UserWarning, match="column 0 varies far more"):
        found = train(linear_loss("hinge"), np.zeros(4), incomes, **options)
    assert not found.status.converged or found.mean_loss < 0.15  # the least is 0.141 for the plain features
    with pytest.raises(InputError, match="labels from 1 to 2"):
        train(linear_loss("logistic"), np.zeros(4), [(X, 1 + (y > 0)) for X, y in parts], **options)


def sites():
    """Three sites at different levels, with a calendar year among the features."""
    draw = np.random.default_rng(11)
    X = np.dstack([draw.integers(2015, 2025, (3, 40)), draw.normal(3, 0.5, (3, 40))])
    return X, (X - [2020, 3]) @ [0.4, -2] + [[10], [11], [12]] + draw.normal(0, 0.2, (3, 40))


@pytest.mark.extended
@pytest.mark.slow
def test_models_that_are_merged_by_small_residuals_do_not_count_as_converged(x64):
    """A ridge, however small, rules out the preconditioning that finds the minimum."""
    with pytest.warns(UserWarning) as said:
        found, solved = (
            network_lasso_path(Sharded(linear_loss(ridge=ridge), sites()), np.zeros(3), [0.1], PATH[:2])[0]
            for ridge in (1e-12, 0)
        )
    assert solved.success and solved.clusters.max() == 2 and solved.value < 0.06 < found.value  # the noise costs 0.06
    assert "origin is far from the values of column 0" in str(said[0].message)
    assert not found.success and "one step lowers the objective" in str(found)


@pytest.mark.extended
@pytest.mark.slow
def test_standardized_sites_keep_their_levels_in_the_users_units(x32):
    X, y = (a.astype(np.float32) for a in sites())
    (found,) = network_lasso_path(Sharded(linear_loss(), (X, y)), np.zeros(3, "f"), [0.01], PATH[:2], standardize=True)
    _, x, clusters, _, status = found
    assert status.converged and clusters.tolist() == [0, 1, 2] and found.quality.beats_baseline
    np.testing.assert_allclose(x @ np.array([2020, 3, 1]), [10, 11, 12], atol=0.1)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("graph", "ends"), [([(0, 1)], [0.1, 0.1, 5, 5.2]), ([(0, 3)], [1, 0.2, 5, 4.2])])
def test_a_node_without_an_edge_has_its_own_model(graph, ends, x64):
    found = train(distance, {"at": np.zeros(2)}, POINTS, network_lasso(1, graph), held_out=0)
    np.testing.assert_allclose(found.x["at"], np.outer(ends, [0.6, 0.8]), atol=5e-3)
    assert found.status.converged


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:64-bit numbers")
def test_preconditioning_keeps_the_penalty_in_the_users_units(x32):
    """Two nodes pull at each other with the strength along the difference of their models, where it is stationary."""
    draw = np.random.default_rng(0)
    X = draw.normal(size=(2, 40, 2)) * [300, 0.5] + [0, 40]
    y = np.einsum("ind,id->in", X, [[0.01, 1.0], [-0.01, 3.0]]) + 0.1 * draw.normal(size=(2, 40))
    rows = np.concatenate([X, np.ones((2, 40, 1))], axis=2)
    hessians = rows.mT @ rows / 40
    pulls = np.einsum("ind,in->id", rows, y) / 40
    models = np.linalg.solve(hessians, pulls[..., None])[..., 0]
    for _ in range(5000):  # reweighted least squares
        spring = 0.05 / np.linalg.norm(models[0] - models[1]) * np.kron([[1, -1], [-1, 1]], np.eye(3))
        models = np.linalg.solve(block_diag(*hessians) + spring, pulls.ravel()).reshape(2, 3)
    errors = np.einsum("ind,id->in", rows, models) - y
    least = np.mean(errors**2, axis=1).sum() / 2 + 0.05 * np.linalg.norm(models[0] - models[1])
    with pytest.warns(UserWarning, match="standardize=True"):
        (found,) = network_lasso_path(Sharded(linear_loss(), (X, y)), np.zeros(3), [0.05], [(0, 1)])
    assert found.success and found.value == pytest.approx(least, rel=2e-3)
    np.testing.assert_allclose(np.asarray(found.x)[:, :2], models[:, :2], rtol=0.01)


@pytest.mark.extended
@pytest.mark.slow
def test_a_path_from_strength_zero_does_not_spoil_the_next_strength():
    draw = np.random.default_rng(1)
    X = np.c_[draw.normal(size=(20, 3)), np.ones(20)]
    y = 10 * draw.normal(size=20)
    problem = Sharded(lambda w, row: (row[0] @ w - row[1]) ** 2 + 0.5 * jnp.sum(w[:3] ** 2), (X[:, None], y[:, None]))
    ring = [(i, (i + 1) % 20) for i in range(20)]
    separate, tied = network_lasso_path(problem, np.zeros(4), [0, 1], ring)
    (alone,) = network_lasso_path(problem, np.zeros(4), [1], ring)
    assert separate.success and tied.success
    np.testing.assert_allclose(separate.x, np.c_[np.zeros((20, 3)), y], atol=0.02)
    assert tied.value == pytest.approx(alone.value, rel=1e-3)


@pytest.mark.slow
def test_training_on_noise_is_no_success():
    rng = np.random.default_rng(0)
    inputs, noise = rng.normal(size=(2, 100, 2)).astype("f"), 1 + rng.normal(size=(2, 100)).astype("f")

    def run(targets):
        return train(linear_loss(), np.zeros(3, "f"), list(zip(inputs, targets, strict=True)), network_lasso(0.1))

    on_noise = run(noise)
    assert on_noise.status.converged and not on_noise.success
    assert run(noise + inputs[..., 0]).success


@pytest.mark.extended
@pytest.mark.slow
def test_models_that_overfit_their_nodes_are_no_success():
    rng = np.random.default_rng(0)
    clients = [(rng.normal(size=(20, 10)).astype("f"), rng.normal(size=20).astype("f")) for _ in range(16)]
    result = train(linear_loss(), np.zeros(11, "f"), clients, network_lasso(0.01), rounds=500)
    assert result.status.converged and not result.success
    assert "worse than the initial one on held-out rows" in result.shortfalls[-1]
