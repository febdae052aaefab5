"""A real federation succeeds only if its model beats a constant prediction."""

import json

import jax
import numpy as np
import optax
import pytest

from fallline import InputError
from fallline import distributed as fd
from fallline.federated import fed_avg, fed_zo, train
from fallline.federated._deployment.agreement import Agreement, NodeMessage
from fallline.federated._deployment.node import handle_message
from fallline.federated._deployment.server import Server

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
X = RNG.standard_normal((200, 3), np.float32)
NOISE = 5 + RNG.standard_normal(200, np.float32)
LABELS = np.arange(200) // 100  # Each of two nodes has one class.


def run(loss, model, inputs, targets, held_out=0.2, method=None, wrap=tuple, nodes=2):
    """Return the result, an answer to each kind of message, and the server."""
    agreement = Agreement(method or fed_avg(0.1, local_steps=5), loss, model, 4, 50, held_out, None, 0, evaluate=True)
    data = [wrap(rows) for rows in zip(np.split(inputs, nodes), np.split(targets, nodes), strict=True)]
    storages = [{} for _ in data]
    answers = {}

    def deliver(messages):
        json.dumps([message.header for message in messages.values()])
        replies = {i: handle_message(agreement, data[i], message, storages[i], id) for i, message in messages.items()}
        answers.update({messages[i].header["kind"]: json.loads(json.dumps(r.header)) for i, r in replies.items()})
        return replies

    server = Server(agreement, range(nodes), deliver, print)
    return server.train(None), answers, server


def linear(library, outputs, jax_loss, torch_loss):
    if library == "jax":
        return lambda w, batch: jax_loss(batch[0] @ w[1:] + w[0], batch[1]), np.zeros((4, outputs), np.float32)
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    return lambda model, batch: torch_loss(model(batch[0]), batch[1]), torch.nn.Linear(3, outputs)


def squares(outputs, targets):
    return (outputs[:, 0] - targets) ** 2


def as_callback(function):
    """Return a loss without a derivative."""

    def in_numpy(*arrays):
        return np.float32(function(*map(np.asarray, arrays)))

    def loss(weights, batch):
        shape = jax.ShapeDtypeStruct(batch[1].shape, np.float32)
        return jax.pure_callback(in_numpy, shape, weights, *batch, vmap_method="sequential")

    return loss


@pytest.mark.extended
@pytest.mark.parametrize("held_out", [0.2, 0])
@pytest.mark.parametrize("library", ["jax", "torch"])
def test_a_lower_loss_on_noise_is_no_success(library, held_out):
    loss, model = linear(library, 1, squares, squares)
    fit, _, _ = run(loss, model, X, NOISE, held_out)
    assert fit.mean_loss < 0.1 * fit.losses_before.mean()
    assert not fit.success and "chance" in fit.shortfalls[0]

    fit, answers, _ = run(loss, model, X, NOISE + 2 * X[:, 0], held_out)
    assert fit.success and "constant" not in answers


@pytest.mark.extended
@pytest.mark.parametrize("library", ["jax", "torch"])
def test_nodes_with_one_class_each_are_judged_by_a_common_constant(library):
    def cross_entropy(scores, labels):
        return scores.logsumexp(1) - scores[range(len(labels)), labels]

    loss, model = linear(library, 2, optax.softmax_cross_entropy_with_integer_labels, cross_entropy)
    assert run(loss, model, X + np.float32(2 * LABELS[:, None] - 1), LABELS)[0].success
    assert not run(loss, model, X, LABELS)[0].success


def test_noise_in_loaders_of_one_batch_is_no_success():
    loss, model = linear("torch", 1, squares, squares)
    torch = pytest.importorskip("torch")

    def as_loader(rows):
        return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*map(torch.tensor, rows)), 100)

    assert not run(loss, model, X, NOISE, wrap=as_loader)[0].success
    assert run(loss, model, X, NOISE + X[:, 0], wrap=as_loader)[0].success


def test_a_loss_may_refuse_constant_inputs():
    loss, model = linear("torch", 1, squares, squares)

    def checked_loss(model, batch):
        assert not (batch[0] == 1).all()
        return loss(model, batch)

    assert run(checked_loss, model, X, NOISE + 2 * X[:, 0])[0].success
    assert not run(checked_loss, model, X, NOISE)[0].success


def test_a_loss_without_targets_needs_no_gain_on_a_constant():
    def reconstruction(weights, batch):
        return ((batch[0] @ weights - batch[0]) ** 2).mean(1)

    assert run(reconstruction, np.zeros((3, 3), np.float32), X, LABELS)[0].success


@pytest.mark.parametrize("library", ["jax", "torch"])
def test_the_mean_of_unlike_nodes_succeeds_only_if_it_is_trained(library):
    loss, model = lambda mean, rows: ((rows - mean) ** 2).sum(1), np.zeros(4, np.float32)
    if library == "torch":
        torch = pytest.importorskip("torch")
        loss, model = lambda mean, rows: ((rows - mean[0]) ** 2).sum(1), torch.nn.ParameterList([torch.zeros(4)])

    def fit(step_size):
        method = fed_avg(step_size, local_steps=5)
        return run(loss, model, X + 1, np.float32(6 * LABELS), method=method, wrap=np.column_stack)[0]

    assert "no minimum" in fit(1e-4).shortfalls[0]
    assert fit(0.1).success


def test_k_means_with_an_empty_cluster_is_no_success():
    def loss(centers, batch):
        return ((batch[:, None] - centers) ** 2).sum(2).min(1)

    def train_from(centers):
        return run(loss, centers, X, NOISE, wrap=lambda rows: rows[0])[0]

    assert "empty cluster" in train_from(X[:2] + np.float32([[0], [30]])).shortfalls[0]
    assert train_from(X[:2]).success


@pytest.mark.extended
def test_a_private_run_is_no_success_since_the_nodes_compare_no_constant():
    loss, model = linear("jax", 1, squares, squares)
    fit, _, _ = run(loss, model, X, NOISE, method=fd.diff2(1.0, rounds=4))
    assert fit.mean_loss < fit.losses_before.mean() and "not compared with a constant" in fit.shortfalls[0]


def test_nodes_shuffle_the_targets_of_one_table():
    torch = pytest.importorskip("torch")

    def succeeds(targets):
        def loss(model, table):
            return squares(model(table[:, :3]), table[:, 3])

        torch.manual_seed(0)
        return run(loss, torch.nn.Linear(3, 1), X, targets, wrap=np.column_stack)[0].success

    assert succeeds(NOISE + 3 * X[:, 0])
    assert not succeeds(NOISE)


def test_a_network_on_loaders_succeeds_only_by_a_second_loader():
    torch = pytest.importorskip("torch")
    loss, _ = linear("torch", 1, squares, squares)
    model = torch.nn.Sequential(torch.nn.Linear(40, 32), torch.nn.ReLU(), torch.nn.Linear(32, 1))
    inputs = np.random.default_rng(1).standard_normal((200, 40), np.float32)

    def as_loader(rows, part=slice(None)):
        return torch.utils.data.DataLoader(list(zip(*rows, strict=True))[part], 25)

    def as_pair(rows):
        return as_loader(rows, slice(75)), as_loader(rows, slice(75, None))

    def fit_to(targets, wrap):
        return run(loss, model, inputs, targets, method=fed_avg(0.05, local_steps=10), wrap=wrap)[0]

    assert "pair of loaders" in fit_to(NOISE, as_loader).shortfalls[0]
    assert "held-out" in fit_to(NOISE, as_pair).shortfalls[0]
    fit = fit_to(inputs[:, :3].sum(1), as_pair)
    held_out = torch.tensor(inputs[75:100])
    assert fit.success and fit.is_tested
    assert fit.losses[0] == pytest.approx(loss(fit.x, (held_out, held_out[:, :3].sum(1))).mean().item(), rel=1e-4)


@pytest.mark.extended
def test_nodes_with_one_class_each_fit_a_common_constant_without_a_derivative():
    loss = as_callback(lambda w, inputs, labels: np.logaddexp(0, (1 - 2 * labels) * (inputs @ w[1:] + w[0])))

    def succeeds(inputs):
        return run(loss, np.float32([1, 0, 0, 0]), inputs, LABELS, 0, fed_zo(0.5, local_steps=3))[0].success

    assert succeeds(X + np.float32(LABELS[:, None] - 0.5))
    assert not succeeds(X)


def test_a_private_node_tells_nothing_about_a_constant():
    _, answers, server = run(*linear("jax", 1, squares, squares), X, NOISE, method=fd.diff2())
    assert set(answers["end"]) == {"loss", "is_personal", "is_tested"} and "constant" not in answers
    with pytest.raises(InputError, match="secret"):
        server.send_to_clients(NodeMessage({"kind": "constant"}))


@pytest.mark.parametrize("library", ["jax", "torch"])
@pytest.mark.parametrize("is_held_out", [True, False])
def test_a_node_tells_nothing_about_a_constant_on_few_rows(library, is_held_out):
    loss, model = linear(library, 1, squares, squares)
    fit, answers, server = run(loss, model, X[:100], NOISE[:100], nodes=20)
    assert "constant" not in answers and not {"constant", "spread", "sample_loss"} & set(answers["end"])
    assert not fit.success and "no node has 10 rows" in fit.shortfalls[0]

    request = NodeMessage.pack(server.state.x, kind="constant", candidate=0, is_held_out=is_held_out)
    with pytest.raises(InputError, match="secret"):
        server.send_to_clients(request)


@pytest.mark.extended
def test_small_nodes_expose_a_network_that_memorizes():
    loss, _ = linear("torch", 1, squares, squares)
    nn = pytest.importorskip("torch").nn
    model = nn.Sequential(nn.Linear(40, 32), nn.ReLU(), nn.Linear(32, 1))
    inputs = np.random.default_rng(1).standard_normal((200, 40), np.float32)
    method = fed_avg(0.05, local_steps=10)
    fit, answers, _ = run(loss, model, inputs, NOISE - 5, method=method, nodes=5)
    assert answers["end"]["rows"] == 32  # the training rows, since only 8 are held out
    assert not fit.success and "held-out" in fit.shortfalls[0]
    assert run(loss, model, inputs, inputs[:, :3].sum(1), method=method, nodes=5)[0].success


def test_the_deviation_leaves_out_no_single_row():
    def spread(targets):
        loss, model = linear("jax", 1, squares, squares)
        _, _, server = run(loss, model, X[:101], targets, held_out=0, nodes=1)
        return server.send_to_clients(NodeMessage.pack([model], kind="constant", candidate=0))[0].header["spread"]

    assert spread(NOISE[:101]) == pytest.approx(np.std(NOISE[:101] ** 2), rel=1e-5)


@pytest.mark.extended
def test_noise_is_no_success_for_a_loss_without_a_derivative():
    loss = as_callback(lambda w, inputs, targets: squares(inputs @ w[1:] + w[0], targets))
    model = np.zeros((4, 1), np.float32)
    fit, _, _ = run(loss, model, X, NOISE, method=fed_zo(0.1, local_steps=20))
    assert not fit.success and "chance" in fit.shortfalls[0]
    assert run(loss, model, X, NOISE + 3 * X[:, 0], method=fed_zo(0.1, local_steps=20))[0].success


@pytest.mark.extended
@pytest.mark.parametrize("is_deployed", [True, False])
def test_noise_is_no_success_for_a_loss_in_numpy(is_deployed):
    def loss(weights, batch):
        return squares(np.asarray(batch[0]) @ weights[1:] + weights[0], batch[1])

    def succeeds(targets):
        model, method = np.zeros((4, 1), np.float32), fed_zo(0.1, local_steps=20)
        if is_deployed:
            return run(loss, model, X, targets, method=method)[0].success
        return train(loss, model, [(X, targets)], method, rounds=4).success

    assert not succeeds(NOISE)
    assert succeeds(NOISE + 3 * X[:, 0])


def test_noise_is_no_success_after_a_short_run_of_a_large_model():
    loss, _ = linear("torch", 1, squares, squares)
    nn = pytest.importorskip("torch").nn
    model = nn.Sequential(nn.Linear(3, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU(), nn.Linear(1024, 1))
    method = fed_avg(0.002, local_steps=5)
    fit, _, _ = run(loss, model, X, NOISE, method=method)
    assert not fit.success and "chance" in fit.shortfalls[0]
    assert run(loss, model, X, NOISE + 3 * X[:, 0], method=method)[0].success
