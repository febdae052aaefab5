"""Rules with a codec, an aggregator and an attack, against the same rounds in NumPy."""

import jax
import numpy as np
import optax
import pytest
from numpy.testing import assert_allclose

import fallline as fl
from fallline import InputError
from fallline import distributed as fd
from fallline import federated as ff
from fallline.federated._deployment.agreement import Agreement, NodeMessage
from fallline.federated._deployment.node import handle_message
from fallline.federated._deployment.server import Server

DRAW = np.random.default_rng(0)
SIZES = np.array([9, 12, 15, 10, 14, 11])
ROWS = [DRAW.normal(size=(size, 5)) for size in SIZES]
CLIENTS = [(rows, rows @ np.arange(5.0) + DRAW.normal(size=len(rows))) for rows in ROWS]
START = np.linspace(-1, 1, 5)
FEEDBACK = fd.ErrorFeedback(fd.TopK(2))
STEP = 0.05

libraries = pytest.mark.parametrize("library", ["jax", pytest.param("torch", marks=pytest.mark.slow)])


@pytest.fixture(autouse=True)
def double_precision():
    with jax.enable_x64(True):
        yield


def loss(x, batch):
    predictions = x(batch[0])[:, 0] if callable(x) else batch[0] @ x
    return (predictions - batch[1]) ** 2 / 2


def make_start(library):
    if library == "jax":
        return START
    torch = pytest.importorskip("torch")
    module = torch.nn.Linear(5, 1, bias=False).double()
    module.weight.data[0] = torch.tensor(START)
    return module


def weights_of(fit):
    return fit.x.weight.detach().numpy()[0] if callable(fit.x) else np.asarray(fit.x)


def train(library, method, rounds=4, clients=CLIENTS, **options):
    return ff.train(loss, make_start(library), clients, method, rounds=rounds, batch_size=None, held_out=0, **options)


def gradient(client, x):
    rows, targets = CLIENTS[client]
    return rows.T @ (rows @ x - targets) / len(rows)


def local_change(client, x):
    y = x - STEP * gradient(client, x)
    return y - STEP * gradient(client, y) - x


def top_two(vector):
    return np.where(np.abs(vector) >= np.sort(np.abs(vector))[-2], vector, 0)


def clipped_mean(changes):
    norms = np.linalg.norm(changes, axis=1)
    return np.mean(changes * np.minimum(1, np.median(norms) / norms)[:, None], axis=0)


class Scheduled(ff.FedAvg):
    """FedAvg whose server remembers who has replied in each round."""

    def init_server_memory(self, problem, x, key):
        return np.zeros((4, problem.workers.count))

    def combine_replies(self, replies, losses):
        xp = np if isinstance(replies.losses, np.ndarray) else jax.numpy
        return replies.mean, xp.vstack([losses[1:], xp.isfinite(replies.losses)])


@libraries
@pytest.mark.parametrize(
    ("attack", "forge"),
    [
        (fd.SignFlip(2, 10.0), lambda honest, own: -10 * own),
        (fd.LittleIsEnough(2, z=1.5), lambda honest, own: honest.mean(0) - 1.5 * honest.std(0)),
    ],
    ids=["sign flip", "little is enough"],
)
def test_sampled_rounds_with_feedback_and_attack_are_those_of_numpy(library, attack, forge):
    parts = {"codec": FEEDBACK, "aggregator": fd.ClippedMean(), "attack": attack}
    fit = train(library, Scheduled.from_options(STEP, local_steps=2, sampled=5, **parts))
    samples = [np.flatnonzero(row) for row in np.asarray(fit.state.server)]
    assert {np.sum(sample >= 4) for sample in samples} == {1, 2}

    x = START
    errors = np.zeros((6, 5))
    for sample in samples:
        for client in sample:
            errors[client] += local_change(client, x)
        sent = np.array([top_two(errors[client]) for client in sample])
        errors[sample] -= sent
        honest = sent[sample < 4]
        forged = [top_two(forge(honest, own)) for own in sent[sample >= 4]]
        x = x + clipped_mean(np.vstack([honest, *forged]))
    assert_allclose(weights_of(fit), x, atol=1e-6)

    # Five of six clients send two indices and two values in each round. PyTorch's values have 32 bits.
    assert float(fit.state.bytes_up) == pytest.approx(4 * 5 / 6 * 2 * (12 if library == "jax" else 8))
    assert float(fit.state.bytes_down) == pytest.approx(4 * 5 / 6 * 5 * 8)


@pytest.mark.known_answer
def test_a_codec_alone_keeps_the_weights_of_the_mean():
    x = START
    for _ in range(4):
        x = x + np.average([top_two(local_change(client, x)) for client in range(6)], axis=0, weights=SIZES)
    assert_allclose(train("jax", ff.fed_avg(STEP, local_steps=2, codec=fd.TopK(2))).x, x)


@libraries
@pytest.mark.parametrize(
    ("aggregator", "combine"),
    [
        (None, lambda changes: np.average(changes, axis=0, weights=SIZES[:5])),
        (fd.TrimmedMean(1), lambda changes: np.sort(changes, axis=0)[1:-1].mean(0)),
    ],
    ids=["mean", "trimmed"],
)
def test_an_attacker_who_sends_nan_is_left_out(library, aggregator, combine):
    x = START
    for _ in range(4):
        x = x + combine(np.array([local_change(client, x) for client in range(5)]))
    with pytest.warns(UserWarning, match="left out"):
        fit = train(library, ff.fed_avg(STEP, local_steps=2, aggregator=aggregator, attack=fd.NotANumber(1)))
    assert_allclose(weights_of(fit), x)
    assert fit.left_out == {5: 4}


RULES = {
    "fed_prox": lambda **parts: ff.fed_prox(STEP, local_steps=2, **parts),
    "fed_nova": lambda **parts: ff.fed_nova(STEP, epochs=2, **parts),
    "scaffold": lambda **parts: ff.scaffold(STEP, local_steps=2, **parts),
    "fed_speed": lambda **parts: ff.fed_speed(STEP, local_steps=2, radius=0, proximal_step=1, **parts),
    "relaxed": lambda **parts: ff.fed_speed(STEP, local_steps=2, radius=0, proximal_step=1, relaxation=0.1, **parts),
    "curricula": lambda **parts: ff.fed_curricula(ff.scaffold(STEP, local_steps=2, **parts)),
}


@pytest.mark.extended
@pytest.mark.slow
@libraries
@pytest.mark.parametrize("name", RULES)
def test_parts_that_lose_nothing_leave_a_rule_as_it_is(library, name):
    parts = {"codec": fd.ErrorFeedback(fd.TopK(density=1.0)), "aggregator": fd.TrimmedMean(0)}
    plain = train(library, RULES[name](sampled=None), weights="equal")
    assert_allclose(weights_of(train(library, RULES[name](**parts))), weights_of(plain), atol=1e-6)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", ["scaffold", "fed_speed"])
@pytest.mark.parametrize("codec", [fd.TopK(2), FEEDBACK], ids=["lossy", "feedback"])
def test_corrected_rules_reach_the_optimum_through_a_codec(name, codec):
    optimum = np.linalg.lstsq(*map(np.concatenate, zip(*CLIENTS, strict=True)))[0]
    assert_allclose(train("jax", RULES[name](codec=codec, sampled=4), rounds=1500).x, optimum, atol=1e-6)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", ["scaffold", "fed_speed"])
def test_corrected_rules_end_where_the_aggregate_of_the_gradients_vanishes(name):
    """If the server added up the aggregated changes of the corrections, the end would depend on the start."""
    x = train("jax", RULES[name](aggregator=fd.TrimmedMean(1)), rounds=1500).x
    assert_allclose(np.sort([gradient(client, x) for client in range(6)], axis=0)[1:-1].mean(0), 0, atol=1e-6)


def composed(**options):
    return ff.scaffold(STEP, local_steps=2, sampled=5, codec=FEEDBACK, aggregator=fd.ClippedMean(), **options)


@pytest.mark.extended
@pytest.mark.slow
@libraries
def test_a_resumed_run_keeps_its_errors_and_sums(library, tmp_path):
    method = composed(attack=fd.RandomSigns(1))
    train(library, method, rounds=2, checkpoint=tmp_path / "run")
    resumed = train(library, method, checkpoint=tmp_path / "run")
    np.testing.assert_array_equal(weights_of(resumed), weights_of(train(library, method)))
    with pytest.raises(InputError, match="checkpoint"):
        train(library, composed(attack=fd.RandomSigns(2)), checkpoint=tmp_path / "run")

    fl.save(tmp_path / "state.fallline", resumed)
    loaded = fl.load(tmp_path / "state.fallline", model=make_start(library) if library == "torch" else None)
    np.testing.assert_array_equal(loaded.state.change_sums, resumed.state.change_sums)


def train_on_nodes(library, method, on_the_way=lambda node, reply: reply, rounds=4, storages=None, checkpoint=None):
    agreement = Agreement(method, loss, make_start(library), rounds, None, 0, None, 0)
    storages = storages or [{} for _ in CLIENTS]

    def answer(node, message):
        reply = handle_message(agreement, CLIENTS[node], message, storages[node], id)
        return on_the_way(node, reply) if message.header["kind"] == "ask" else reply

    def deliver(messages):
        return {node: answer(node, message) for node, message in messages.items()}

    return Server(agreement, range(6), deliver, id, checkpoint=checkpoint).train(None)


@pytest.mark.slow
@libraries
def test_real_nodes_send_the_counted_bytes_and_agree_with_the_simulation(library, tmp_path):
    sent = []

    def measure(node, reply):
        payload_count = 4 if library == "jax" else 2  # The loss and the counts of calls follow.
        sent.append(sum(array.nbytes for array in reply.arrays[:payload_count]))
        return reply

    kept = {"storages": [{} for _ in CLIENTS], "checkpoint": tmp_path}
    train_on_nodes(library, composed(), measure, rounds=2, **kept)
    fit = train_on_nodes(library, composed(), measure, **kept)
    assert_allclose(weights_of(fit), weights_of(train(library, composed())), atol=1e-9)
    assert float(fit.state.bytes_up) == pytest.approx(sum(sent) / 6)


@pytest.mark.slow
@pytest.mark.parametrize("word", [2**30, -1], ids=["indices out of range", "NaN"])
def test_a_node_with_a_broken_payload_is_left_out(word):
    def damage(node, reply):
        words = np.int32([0, 1, word, word] if word < 0 else [word, word, 0, 0])
        return NodeMessage(reply.header, [words.view(np.uint8), *reply.arrays[1:]]) if node == 0 else reply

    fit = train_on_nodes("torch", ff.fed_avg(STEP, local_steps=2, codec=fd.TopK(2)), damage)
    assert fit.left_out == {0: 4} and fit.success


@libraries
def test_a_coordinatewise_aggregator_of_sparse_messages_warns(library):
    with pytest.warns(UserWarning, match="Median.*TopK.*ClippedMean"):
        method = ff.fed_avg(STEP, codec=FEEDBACK, aggregator=fd.Median())
    assert any("ClippedMean" in warning for warning in train(library, method).warnings)


def test_a_round_warns_of_that_pair_too_but_nothing_warns_of_an_own_aggregator():
    class Halved(fd.aggregators.Aggregator):
        def __call__(self, messages):
            return messages.mean(0) / 2

    with pytest.warns(UserWarning, match="TrimmedMean.*TopK.*ClippedMean"):
        fd.Round(fd.Gradient(), FEEDBACK, fd.TrimmedMean(1), None, fd.Step(optax.sgd, learning_rate=0.1))
    assert not ff.fed_avg(STEP, codec=FEEDBACK, aggregator=Halved()).describe_doubts()


def test_the_clipped_mean_of_integers_is_not_rounded():
    assert_allclose(fd.ClippedMean()(np.array([[1, 0], [0, 2], [30, 40]])), [2.2 / 3, 1.2], rtol=1e-6)


class WithoutChange(ff.FedAvg):
    def make_client_message(self, context, y):
        return y.sum(), None


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: ff.fed_avg(codec=fd.TopK), "codec.*the class TopK"),
        (lambda: ff.fed_avg(aggregator="median"), "aggregator.*ClippedMean"),
        (lambda: ff.fed_avg(aggregator=fd.Total()), "Total"),
        (lambda: ff.fed_avg(aggregator=fd.Majority()), "Majority.*server_step_size"),
        (lambda: ff.fed_avg(codec=fd.RandomK(0.5)), "RandomK"),
        (lambda: ff.scaffold(codec=fd.Signs("none"), server_step_size=0.01), "Signs.*Scaffold"),
        (lambda: ff.ferret(codec=FEEDBACK), "codec.*Ferret"),
        (lambda: ff.fot(aggregator=fd.Median()), "aggregator.*FOT"),
        (lambda: train("jax", ff.fed_avg(STEP, codec=fd.TopK(6))), "k.*at most the length"),
        (lambda: train("jax", ff.fed_avg(STEP, sampled=2, aggregator=fd.TrimmedMean(1))), "cut"),
        (lambda: train("jax", ff.fed_avg(STEP, aggregator=fd.Median(), attack=fd.SignFlip(3))), "attack.*Median"),
        (lambda: train("jax", ff.fed_avg(STEP, aggregator=fd.Median()), weights=SIZES), "weights"),
        (lambda: train("jax", WithoutChange.from_options(STEP, codec=FEEDBACK)), "make_client_message"),
        (lambda: train_on_nodes("jax", ff.fed_avg(STEP, attack=fd.SignFlip(1))), "attack.*real machines"),
    ],
)
def test_parts_that_do_not_fit_are_refused_by_name(call, message):
    with pytest.raises(InputError, match=message):
        call()


class ServerMomentum(ff.FedAvg):
    momentum: float

    def init_server_memory(self, problem, x, key):
        return jax.tree.map(lambda weights: 0 * weights, x)

    def combine_replies(self, replies, velocity):
        velocity = jax.tree.map(lambda change, old: change + self.momentum * old, replies.mean, velocity)
        return velocity, velocity


class ComputesInJax(ff.FedAvg):
    def local_direction(self, context, y, batch, key):
        value, gradient = context.client.gradient(y, batch)
        return value, jax.tree.map(lambda part: jax.numpy.asarray(part) / 2, gradient)


class AddsInPlace(ff.FedAvg):
    def make_client_message(self, context, y):
        def negated_change(start, end):
            start -= end
            return start

        return jax.tree.map(lambda start, end: -negated_change(start, end), context.x, y), None


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "is_in_pytorch"),
    [
        (ServerMomentum.from_options(STEP, momentum=0.5, codec=FEEDBACK), True),
        (ComputesInJax.from_options(STEP), False),
        (AddsInPlace.from_options(STEP), False),
    ],
)
def test_an_own_rule_runs_in_pytorch_if_it_can(rule, is_in_pytorch):
    fit = train("torch", rule)
    assert isinstance(fit.state.x, dict) == is_in_pytorch
    assert_allclose(weights_of(fit), train("jax", rule).x, atol=1e-5)


@pytest.mark.extended
@pytest.mark.slow
def test_an_own_rule_that_began_in_jax_resumes_there(tmp_path, monkeypatch):
    rule = ServerMomentum.from_options(STEP, momentum=0.5)
    with monkeypatch.context() as patch:
        patch.setattr(ServerMomentum, "runs_on_tensors", False)
        train("torch", rule, rounds=2, checkpoint=tmp_path)
        expected = train("torch", rule)
    np.testing.assert_array_equal(weights_of(train("torch", rule, checkpoint=tmp_path)), weights_of(expected))


@pytest.mark.slow
def test_a_rule_that_was_pickled_without_an_uplink_resumes(tmp_path):
    train("torch", ff.scaffold(STEP), rounds=2, checkpoint=tmp_path)
    stored = ff.scaffold(STEP)
    del vars(stored)["uplink"]
    resumed = train("torch", stored, checkpoint=tmp_path)
    np.testing.assert_array_equal(weights_of(resumed), weights_of(train("torch", ff.scaffold(STEP))))
