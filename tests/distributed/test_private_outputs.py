"""Nothing that a private run returns, prints or publishes is computed from the data without noise."""

import json
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from sklearn.datasets import load_breast_cancer

import fallline as fl
from fallline.cli import main
from fallline.core.checkpoints._folder_lock import lock_folder
from fallline.distributed import Sharded, diff2

pytestmark = pytest.mark.slow

FEATURES = np.random.default_rng(0).normal(size=(4, 200, 2))
TARGETS = FEATURES @ [2.0, -1.0]

PROBLEM_FILE = """
import fallline as fl
import numpy as np

features = np.random.default_rng(0).normal(size=(4, 200, 2))
data = features, features @ [2.0, -1.0]
problem = fl.distributed.Sharded(lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2, data)
x0 = np.zeros(2)
"""


def squared_errors(weights, batch):
    return (batch[0] @ weights - batch[1]) ** 2 / 2


def regression(targets=TARGETS):
    return Sharded(squared_errors, (FEATURES, targets))


@pytest.fixture
def problem_name(tmp_path):
    (tmp_path / "private.py").write_text(PROBLEM_FILE, encoding="utf-8")
    return f"{tmp_path / 'private.py'}:problem"


def read_point(folder):
    with np.load(folder / "point.npz") as point:
        return point["x"]


def test_the_command_line_draws_secret_noise_and_publishes_no_loss(tmp_path, problem_name, capsys):
    for name in ("first", "second"):
        main(["solve", problem_name, "--with", "diff2", "--out", str(tmp_path / name), "--json"])
        printed = json.loads(capsys.readouterr().out)

    assert not np.array_equal(read_point(tmp_path / "first"), read_point(tmp_path / "second"))
    stored = json.loads((tmp_path / "second" / "run.json").read_text("utf-8"))
    for record in (printed, stored):
        assert not {"value", "gradient_norm"} & record.keys()
        assert record["seed"] is None and "--seed" not in record["command"]
    assert (tmp_path / "second" / "history.csv").read_text("utf-8").splitlines()[0] == "step,model_norm"
    assert main(["certify", str(tmp_path / "second")]) == 2
    assert "private run" in capsys.readouterr().err


def test_the_command_line_resumes_with_its_secret_key(tmp_path, problem_name, capsys):
    folder = tmp_path / "checkpoints"
    main(["solve", problem_name, "--with", "diff2", "--steps", "30", "--checkpoint", str(folder)])
    for name in ("first", "second"):
        main(["resume", str(folder), "--steps", "200", "--out", str(tmp_path / name)])
        max(folder.glob("*.checkpoint")).unlink()

    assert np.array_equal(read_point(tmp_path / "first"), read_point(tmp_path / "second"))
    assert "knows the key" not in capsys.readouterr().out
    assert main(["solve", problem_name, "--with", "diff2", "--seed", "0"]) == 0
    assert "knows the key" in capsys.readouterr().out


def test_the_key_is_not_kept_in_the_report(tmp_path, problem_name, capsys):
    folders = ["--out", str(tmp_path / "run"), "--checkpoint", str(tmp_path / "run" / "checkpoints")]
    assert main(["solve", problem_name, "--with", "diff2", *folders]) == 2
    assert "outside of --out" in capsys.readouterr().err


def test_the_saved_result_does_not_reveal_a_row(tmp_path):
    """A target far beyond the clipping radius has the same clipped gradient, whatever it is. So all outputs agree."""
    outputs = []
    for secret in (1234.0, 1e30):  # The exact loss overflows with the second one.
        targets = TARGETS.copy()
        targets[0, 7] = secret
        problem = Sharded(lambda w, batch: optax.huber_loss(batch[0] @ w, batch[1]) * 1e9, (FEATURES, targets))
        seen = []
        fl.save(tmp_path / "release", fl.minimize(problem, jnp.zeros(2), diff2(), key=0, callback=seen.append))
        release = pickle.loads(pickle.dumps(fl.load(tmp_path / "release")))
        assert release.value is None and release.quality is None
        outputs.append((jax.tree.leaves(release), release.warnings, seen[-1].measures))

    np.testing.assert_equal(*jax.device_get(outputs))


def test_exact_losses_are_computed_on_request_with_a_warning():
    solution = fl.minimize(regression(), jnp.zeros(2), diff2(), record=("value",))
    assert solution.history["value"][0] == pytest.approx(np.mean(TARGETS**2) / 2, rel=1e-5)
    assert "ε does not cover the losses: they are exact" in solution.warnings


def test_a_key_is_required_inside_jit_and_vmap():
    def train(start, key=None):
        return fl.minimize(regression(), start, diff2(), key=key)

    for transform, start in ((jax.jit, jnp.zeros(2)), (jax.vmap, jnp.zeros((3, 2)))):
        with pytest.raises(fl.InputError, match=r"^key:.*secret"):
            transform(train)(start)
    solution = jax.jit(train)(jnp.zeros(2), jax.random.key(0))
    assert solution.success and set(solution.measures) == {"model_norm"}


def test_a_key_that_is_left_without_checkpoints_is_not_used_again(tmp_path):
    models = []
    for _ in range(2):
        models.append(fl.minimize(regression(), jnp.zeros(2), diff2(), checkpoint=tmp_path).x)
        for file in tmp_path.glob("*.checkpoint"):
            file.unlink()
    assert not np.array_equal(*models)


def test_a_sweep_measures_no_loss():
    runs = fl.sweep(regression(), jnp.zeros(2), diff2(), keys=range(2))
    assert set(runs.measures) == {"model_norm"}


def test_a_race_takes_a_private_solver_only_with_explicit_seeds(problem_name, capsys):
    with pytest.raises(fl.InputError, match=r"^keys:.*public data"):
        fl.race(regression(), jnp.zeros(2), {"private": diff2()})
    assert main(["race", problem_name, "--with", "diff2"]) == 2
    assert "--seeds" in capsys.readouterr().err

    result = fl.race(regression(), jnp.zeros(2), {"private": diff2()}, cost=150, keys=[0])
    assert result.measure == "value" and result.table()[0].value < 0.1


def test_a_model_that_is_worse_than_its_start_is_no_success():
    """On raw ages and incomes the loss grows a millionfold."""
    random = np.random.default_rng(0)
    features = np.stack([random.uniform(20, 80, (4, 2000)), random.normal(5e4, 1e4, (4, 2000))], axis=-1)
    targets = features @ [0.5, 1e-4] + random.normal(size=(4, 2000))

    fit = fl.federated.train(squared_errors, np.zeros(2), list(zip(features, targets, strict=True)), diff2(), key=0)
    solution = fl.minimize(Sharded(squared_errors, (features, targets)), np.zeros(2), diff2(), key=0)

    for result in (fit, solution):
        assert not result.success and "Standardize the columns" in result.warnings[0]


@pytest.mark.parametrize(("options", "rounds"), [({}, 40), ({"step_size": 0.5}, 100), ({"local_steps": 4}, 100)])
def test_a_run_that_still_descends_or_oscillates_a_little_is_a_success(options, rounds):
    random = np.random.default_rng(0)
    features = random.normal(size=(20_000, 2))
    rows = features, features @ [2.0, -1.0] + 0.3 * random.normal(size=20_000)

    fit = fl.federated.train(squared_errors, np.zeros(2), [rows], diff2(**options), rounds=rounds, key=1)

    assert fit.success and squared_errors(fit.x, rows).mean() < 0.15 * squared_errors(np.zeros(2), rows).mean()


@pytest.mark.parametrize("restart", [None, 1])
@pytest.mark.parametrize("is_standardized", [False, True])
def test_success_on_a_real_table_agrees_with_the_exact_loss(is_standardized, restart):
    features, labels = load_breast_cancer(return_X_y=True)
    if is_standardized:
        features = (features - features.mean(0)) / features.std(0)

    def loss(weights, batch):
        return optax.sigmoid_binary_cross_entropy(batch[0] @ weights, batch[1])

    fit = fl.federated.train(loss, np.zeros(30), [(features, labels)], diff2(restart=restart), key=0)

    # On raw columns the model swings, so its last loss may by chance be below the first.
    assert fit.success == is_standardized
    assert loss(fit.x, (features, labels)).mean() < np.log(2) or not fit.success


def test_the_command_line_resumes_with_a_seed_that_was_given(tmp_path, problem_name):
    solve = ["solve", problem_name, "--with", "diff2", "--seed", "0"]
    main([*solve, "--steps", "30", "--checkpoint", str(tmp_path / "checkpoints")])
    main(["resume", str(tmp_path / "checkpoints"), "--steps", "200", "--out", str(tmp_path / "resumed")])
    main([*solve, "--out", str(tmp_path / "unbroken")])
    assert np.array_equal(read_point(tmp_path / "resumed"), read_point(tmp_path / "unbroken"))


def poisson_loss(weights, batch):
    return jnp.exp(batch[0] @ weights) - batch[1] * (batch[0] @ weights)


@pytest.mark.parametrize("restart", [None, 1])
@pytest.mark.parametrize("mean_income", [0.0, 5e4])
def test_a_model_that_overflows_is_no_success(mean_income, restart):
    random = np.random.default_rng(0)
    rows = np.c_[random.uniform(20, 80, 4000), random.normal(mean_income, 1e4, 4000)], random.poisson(5.0, 4000)

    fit = fl.federated.train(poisson_loss, np.zeros(2), [rows], diff2(restart=restart), key=0)

    assert not fit.success and "Standardize the columns" in fit.warnings[0]


def test_a_second_run_leaves_the_key_of_a_running_one(tmp_path):
    (tmp_path / "secret.key").write_bytes(b"12345678")
    with lock_folder(tmp_path), pytest.raises(fl.InputError, match="no other run is using"):
        fl.minimize(regression(), jnp.zeros(2), diff2(), checkpoint=tmp_path)
    assert (tmp_path / "secret.key").read_bytes() == b"12345678"


def test_one_row_that_overflows_is_harmless():
    features = FEATURES.copy()
    features[0, 1] = 1e30
    solution = fl.minimize(Sharded(squared_errors, (features, TARGETS)), np.zeros(2), diff2(clip=4.0), key=0)
    assert solution.success and np.allclose(solution.x, [2, -1], atol=0.2)


@pytest.mark.parametrize("key", range(4))
def test_a_model_that_swings_across_a_valley_is_no_success(key):
    features, labels = load_breast_cancer(return_X_y=True)
    problem = Sharded(
        lambda w, batch: optax.sigmoid_binary_cross_entropy(batch[0] @ w, batch[1]), (features[None], labels[None])
    )
    solution = fl.minimize(problem, np.zeros(30), diff2(restart=1, clip=4.0), key=key)
    assert not solution.success and problem.value(solution.x) > np.log(2)


@pytest.mark.parametrize(("options", "rounds"), [({}, 1), ({"restart": 50}, 40), ({"rounds": 100}, 20)])
def test_a_run_with_a_single_restart_is_no_success(options, rounds):
    clients = list(zip(1e4 * FEATURES, TARGETS, strict=True))
    fit = fl.federated.train(squared_errors, np.zeros(2), clients, diff2(**options), rounds=rounds, key=0)
    assert not fit.success and fit.warnings[0].startswith("not judged")
