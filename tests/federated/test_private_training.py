"""The ε that a run prints is true by default."""

import itertools

import jax
import numpy as np
import pytest
from scipy.special import ndtr

from fallline import InputError, minimize
from fallline import distributed as fd
from fallline.distributed._bias_search import find_output_bias
from fallline.federated import Clients, train
from fallline.federated._deployment.agreement import Agreement, NodeMessage
from fallline.federated._deployment.node import handle_message
from fallline.federated._training import private_gain

CLIENTS = [np.arange(30) % 2 * 1.0, np.arange(20) % 3 * 0.5]


def location(x, rows):
    return (rows - x[0]) ** 2 / 2


def private(rounds=5, **options):
    return train(location, np.zeros(1), CLIENTS, fd.diff2(epsilon=0.5, rounds=5), rounds=rounds, **options)


def test_without_a_key_the_noise_is_secret_and_no_loss_is_computed():
    first = private()
    second = private()
    assert float(first.x[0]) != float(second.x[0])
    assert np.isnan([first.losses, first.losses_before]).all() and set(first.history) == {"model_norm", "step"}
    assert first.quality is None and first.calls.value == 0
    assert not first.success and "noise is too large" in first.warnings[0]  # There are only 50 rows.
    assert "ε = 0.5" in str(first) and "ε does not" not in str(first)


@pytest.mark.extended
@pytest.mark.slow
def test_a_seed_and_losses_are_said_not_to_be_covered():
    fit = private(key=0, evaluate=True)
    assert np.isfinite(fit.losses).all() and np.array_equal(fit.x, private(key=0).x)
    assert "knows the key" in str(fit) and "ε does not cover the losses" in str(fit)
    runs = [minimize(Clients(location, CLIENTS), np.zeros(1), fd.diff2(), steps=2) for _ in range(2)]
    assert runs[0].x != runs[1].x and set(runs[0].history) == {"model_norm", "step"}


@pytest.mark.extended
@pytest.mark.slow
def test_rounds_that_are_repeated_after_a_crash_add_the_same_noise(tmp_path):
    private(2, checkpoint=tmp_path)
    first = private(checkpoint=tmp_path)
    max(tmp_path.glob("*.checkpoint")).unlink()
    assert np.array_equal(private(checkpoint=tmp_path).x, first.x)
    assert (tmp_path / "secret.key").stat().st_mode & 0o077 == 0


def test_a_node_sends_no_loss_and_adds_all_its_noise_whatever_the_server_says():
    rows = np.array([118.0, 131, 142, 187, 125, 109])
    x = np.zeros(20000, np.float32)
    kept = {}
    agreed = Agreement(fd.diff2(epsilon=0.1, clip=3, rounds=20), location, x, 20, 32, 0.2, None, None)
    start = NodeMessage.pack(x, kind="start", sizes=[5, 5], number=1, taken=0)
    assert handle_message(agreed, rows, start, kept, print).header["loss"] is None
    ask = NodeMessage.pack(
        (x, x, np.float32(0), np.float32(1)), kind="ask", part="round", request=0, round=0, taken=0, saved=0
    )
    sent, value = (a.view(np.float32) for a in handle_message(agreed, rows, ask, kept, print).arrays[:2])
    assert sent.std() == pytest.approx(agreed.method.plan.restart_noise * 2 * 3 / 5, rel=0.03) and value == 0
    with pytest.raises(InputError, match="answers each request once"):  # the mean of many replies has little noise
        handle_message(agreed, rows, ask, kept, print)
    with pytest.raises(InputError, match="5 rows for training"):  # a client of a million rows needs little
        handle_message(agreed, rows, start._replace(header=start.header | {"sizes": [5, 10**6]}), {}, print)


@pytest.mark.slow
def test_default_steps_that_end_far_from_the_targets_are_no_success():
    features = np.random.default_rng(0).standard_normal((2000, 2), np.float32)
    start = [np.ones((1, 1), np.float32), np.zeros(1, np.float32)]

    def loss(weights, batch):
        return ((batch[0] @ weights[0] + weights[1])[:, 0] - batch[1]) ** 2

    def run(mean):
        return train(loss, start, [(features[:, :1], mean + features.sum(1))], fd.diff2(), rounds=20, key=0)

    far = run(2000)
    assert not far.success and "Standardize the columns and the targets" in far.warnings[0]
    assert far.calls.value == 0
    assert run(2).success


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("means", [[1993.0], [8.0, -100.0]])
def test_a_private_network_learns_targets_far_from_zero(means):
    random = np.random.default_rng(0)
    features = random.standard_normal((4000, 3), np.float32)
    targets = np.float32(means) + features[:, : len(means)]
    start = [np.float32(random.normal(0, 0.2, shape)) for shape in [(3, 8), 8, (8, len(means)), len(means)]]

    def loss(weights, batch):
        hidden = (batch[0] @ weights[0] + weights[1]).clip(0)
        return ((hidden @ weights[2] + weights[3] - batch[1]) ** 2).mean(axis=1)

    fit = train(loss, start, [(features, targets)], fd.diff2(), rounds=40, key=0)
    assert fit.success and loss(fit.x, (features, targets)).mean() < 0.1
    assert "ε = 3 " in str(fit) and fit.calls.value == 0


def squares(weights, batch):
    return (batch[0] @ weights - batch[1]) ** 2 / 2


def regression(slope, size=2000):
    """Return rows with a column of ones, whose targets have the mean 1.5."""
    random = np.random.default_rng(0)
    features = np.float32(np.c_[random.standard_normal((size, 2)), np.ones(size)])
    return features, 1.5 + slope * features[:, 0] + random.standard_normal(size, np.float32)


@pytest.mark.extended
@pytest.mark.slow
def test_a_private_model_that_has_learned_only_the_constant_is_no_success():
    def run(slope, **options):
        return train(squares, np.zeros(3), [regression(slope)], fd.diff2(), key=0, **options)

    on_noise = run(0)
    assert on_noise.x == pytest.approx([0, 0, 1.5], abs=0.2) and "noisy vote" in on_noise.shortfalls[0]
    assert run(1).success
    assert "Pass held_out" in run(1, held_out=0).shortfalls[0]
    assert "hold out at least 24 rows" in run(1, held_out=[regression(1, 23)]).shortfalls[0]


@pytest.mark.slow
def test_the_vote_has_the_noise_that_its_epsilon_needs(monkeypatch):
    """At ε = 3 and δ = 10⁻⁵, a sum with the sensitivity 1 needs the deviation 1.39. There are then 12 groups."""
    groups = []

    def vote(_compute_loss, group):
        groups.append(group[0])
        return len(groups) % 12 < 7

    monkeypatch.setattr(private_gain, "_beats_constants", vote)
    rows = [(np.arange(30), np.zeros(30))]
    method = fd.diff2()
    failures = [private_gain.explain_private_gain(method, None, None, rows, jax.random.key(i)) for i in range(400)]
    assert np.unique(groups[:12]).size == np.size(groups[:12]) == 24
    assert failures.count(()) / 400 == pytest.approx(ndtr(1 / 1.39), abs=0.05)


def test_the_slope_of_an_activation_is_not_taken_for_the_output_bias():
    model = {"hidden.bias": np.ones(3), "output.bias": np.ones(1), "prelu.weight": np.ones(1)}
    assert find_output_bias(model) == slice(3, 4)


@pytest.mark.slow
def test_votes_on_other_rows_get_other_noise_from_the_same_key(monkeypatch):
    """A finished checkpoint keeps its key. With a tied vote, the noise alone decides."""
    votes = itertools.cycle([True, False])
    monkeypatch.setattr(private_gain, "_beats_constants", lambda *_: next(votes))

    def passes(target):
        rows = [(np.arange(30), np.full(30, target))]
        return not private_gain.explain_private_gain(fd.diff2(), None, None, rows, jax.random.key(0))

    verdicts = [passes(target) for target in range(40)]
    assert 10 <= sum(verdicts) <= 30
    assert verdicts == [passes(target) for target in range(40)]


@pytest.mark.parametrize("argument", ["clients", "held_out"])
def test_a_row_with_nan_is_refused_and_does_not_remove_its_client(argument):
    data = {"clients": CLIENTS, "held_out": CLIENTS}
    data[argument] = [CLIENTS[0], np.append(CLIENTS[1], np.nan)]
    with pytest.raises(InputError, match=f"{argument}.*(NaN|finite)"):
        train(location, np.zeros(1), method=fd.diff2(), **data)
