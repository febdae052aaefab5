"""The figures of a result: the constant prediction, the bytes, and the last record."""

import functools
import itertools
import math
import re

import jax
import numpy as np
import optax
import pytest

import fallline as fl
from fallline import distributed as fd
from fallline.federated import fed_avg, train

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
X = RNG.random((600, 6), np.float32)
NOISE = 20 + 3 * RNG.standard_normal((600, 2), np.float32)
LINES = [(X[i::20], X[i::20, 0]) for i in range(20)]


@pytest.fixture
def torch():
    torch = pytest.importorskip("torch")
    torch.manual_seed(1)
    return torch


def squares(weights, batch):
    return (batch[0] @ weights - batch[1]) ** 2


def mean_square(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def test_noise_is_no_success_if_a_final_relu_is_off_at_the_mean_input(torch):
    nn = torch.nn
    inputs, targets = torch.rand(600, 6), 20 + 3 * torch.randn(600, 1)
    model = nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 1), nn.ReLU())
    fit = train(mean_square, model, list(zip(inputs.split(200), targets.split(200), strict=True)), rounds=30)
    assert fit.baseline == pytest.approx(9, rel=0.25) and not fit.success


@pytest.mark.extended
@pytest.mark.parametrize("last_biases", [(-50, -50), (1, -50)], ids=["off", "one off"])
@pytest.mark.parametrize("library", ["jax", "torch"])
def test_the_baseline_does_not_depend_on_the_initial_weights(library, last_biases, request):
    def jax_loss(layers, batch):
        outputs = batch[0]
        for weights, biases in layers:
            outputs = jax.nn.relu(outputs @ weights + biases)
        return ((outputs - batch[1]) ** 2).mean(1)

    loss = jax_loss
    model = [(np.eye(6, dtype=np.float32), X[0]), (X[:6, :2], np.float32(last_biases))]
    if library == "torch":
        torch = request.getfixturevalue("torch")
        loss = mean_square
        model = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.ReLU(), torch.nn.Linear(6, 2), torch.nn.ReLU())
        model[2].bias.data = torch.tensor(last_biases).float()
    fit = train(loss, model, [(X, NOISE)], fed_avg(1e-3), rounds=2, held_out=0)
    assert fit.baseline == pytest.approx(NOISE.var(0).mean(), rel=0.01) and not fit.success


def test_a_network_that_memorizes_noise_is_no_success(torch):
    nn = torch.nn
    model = nn.Sequential(nn.Linear(40, 64), nn.ReLU(), nn.Linear(64, 1))
    fit = train(mean_square, model, [(torch.randn(100, 40), torch.randn(100, 1))], fed_avg(0.03), rounds=10)
    assert fit.history["value"][-1] < 0.5 * fit.baseline
    assert not fit.success and "held-out" in fit.shortfalls[0]


@pytest.mark.extended
@pytest.mark.parametrize("held_out", [None, 0])
@pytest.mark.parametrize("library", ["jax", "torch"])
def test_a_linear_model_must_gain_more_than_its_weights_explain(library, held_out, request):
    rng = np.random.default_rng(0)
    inputs = rng.standard_normal((120, 10), np.float32)
    noise = rng.standard_normal((120, 1), np.float32)
    loss, model = lambda w, batch: (batch[0] @ w[1:] + w[0] - batch[1][:, 0]) ** 2, np.zeros(11, np.float32)
    if library == "torch":
        loss, model = mean_square, request.getfixturevalue("torch").nn.Linear(10, 1)

    def run(targets):
        return train(loss, model, [(inputs, targets)], fed_avg(0.02, local_steps=5), rounds=20, held_out=held_out)

    on_noise = run(noise)
    assert not on_noise.success and "chance" in on_noise.shortfalls[0]
    assert run(noise + inputs[:, :1]).success


@pytest.mark.extended
@pytest.mark.parametrize("library", ["jax", "torch"])
def test_the_additive_constant_of_a_log_likelihood_hides_no_gain(library, request):
    rng = np.random.default_rng(0)
    inputs = rng.standard_normal((120, 10), np.float32)
    noise = rng.standard_normal((120, 1), np.float32)
    squares, model = lambda w, batch: (batch[0] @ w[1:] + w[0] - batch[1][:, 0]) ** 2, np.zeros(11, np.float32)
    if library == "torch":
        squares, model = mean_square, request.getfixturevalue("torch").nn.Linear(10, 1)

    def succeeds(targets):
        method = fed_avg(0.02, local_steps=5)
        return train(lambda x, batch: squares(x, batch) + 30, model, [(inputs, targets)], method, rounds=20).success

    assert succeeds(noise + 1.5 * inputs[:, :1])
    assert not succeeds(noise)


def test_a_few_held_out_rows_do_not_deny_a_network_its_success(torch):
    nn = torch.nn
    model = nn.Sequential(nn.Linear(3, 64), nn.ReLU(), nn.Linear(64, 1))
    inputs = torch.randn(100, 3)
    assert train(mean_square, model, [(inputs, inputs[:, :1])], fed_avg(0.03), rounds=10, held_out=0.02).success


def test_a_slight_gain_on_a_few_held_out_rows_is_no_success(torch):
    torch.manual_seed(5)
    inputs, noise = torch.randn(40, 5), torch.randn(40, 1)
    model = torch.nn.Sequential(torch.nn.Linear(5, 32), torch.nn.ReLU(), torch.nn.Linear(32, 1))
    fit = train(mean_square, model, [(inputs[i::2], noise[i::2]) for i in range(2)], fed_avg(0.05), rounds=10)
    assert fit.mean_loss < fit.baseline and not fit.success


@pytest.mark.extended
@pytest.mark.parametrize(("width", "reason"), [(2, "chance"), (64, "memorize")])
def test_a_network_that_fits_noise_in_loaders_is_no_success(width, reason, torch):
    rng = np.random.default_rng(0)
    inputs, noise = rng.standard_normal((200, 10), np.float32), rng.standard_normal(200, np.float32)
    model = [0.3 * rng.standard_normal(shape, np.float32) for shape in [(10, width), (width, 1), (1,)]]

    def loss(w, batch):
        return ((jax.nn.relu(batch[0] @ w[0]) @ w[1] + w[2])[:, 0] - batch[1]) ** 2

    def run(targets, **options):
        loader = torch.utils.data.DataLoader(list(zip(inputs, targets, strict=True)), 50)
        return train(loss, model, [loader], fed_avg(0.05), rounds=40, **options)

    assert reason in run(noise).shortfalls[0]
    new_inputs = rng.standard_normal((50, 10), np.float32)
    assert run(inputs[:, 0], held_out=[[new_inputs, new_inputs[:, 0]]] if reason == "memorize" else None).success


@pytest.mark.extended
@pytest.mark.parametrize("form", ["arrays", "endless"])
@pytest.mark.parametrize("library", ["jax", "torch"])
def test_memorized_noise_is_no_success_without_held_out_rows(library, form, request):
    rng = np.random.default_rng(0)
    rows = rng.standard_normal((32, 24), np.float32), rng.standard_normal((32, 1), np.float32)
    loss, model = lambda w, batch: (batch[0] @ w - batch[1][:, 0]) ** 2, np.zeros(24, np.float32)
    if library == "torch":
        loss, model = mean_square, request.getfixturevalue("torch").nn.Linear(24, 1)
    client = rows if form == "arrays" else itertools.repeat(rows)
    fit = train(loss, model, [client], fed_avg(0.1), rounds=20, held_out=0, batch_size=None)
    assert fit.mean_loss < 0.5 * fit.baseline and "pass held_out" in fit.shortfalls[0]


def test_the_rows_of_a_short_loader_count_once(torch):
    inputs, noise = np.random.default_rng(0).standard_normal((2, 100, 10), np.float32)

    def run(targets):
        loader = torch.utils.data.DataLoader(list(zip(inputs, targets, strict=True)), 50)
        return train(squares, np.zeros(10, np.float32), [loader], fed_avg(0.03), rounds=20)

    assert "chance" in run(noise[:, 0]).shortfalls[0]
    assert run(noise[:, 0] + inputs[:, 0]).success


@pytest.mark.extended
@pytest.mark.parametrize("held_out", [0.2, 0])
def test_the_targets_of_one_table_must_depend_on_its_inputs(held_out):
    inputs = X + 30 * X[:, :1]  # Shuffling such correlated inputs would raise the loss of any fit.

    def loss(weights, rows):
        return (rows[:, :6] @ weights[1:] + weights[0] - rows[:, 6]) ** 2

    def run(targets):
        return train(loss, np.zeros(7), [np.c_[inputs, targets]], held_out=held_out)

    assert "chance" in run(NOISE[:, 0]).shortfalls[0]
    assert run(NOISE[:, 0] + 3 * X[:, 0]).success


@pytest.mark.extended
@pytest.mark.parametrize(
    "kind",
    ["whole features", "frozen base", pytest.param("small clients", marks=pytest.mark.extended), "one class each"],
)
def test_a_module_on_one_table_succeeds_only_with_a_signal(kind, torch):
    rng = np.random.default_rng(0)
    inputs = rng.integers(0, 10, (600, 1)) + rng.integers(0, 2, (600, 5)) - 5
    base = torch.linspace(-1, 2, 5) * (kind == "frozen base")

    def loss(model, table):
        logits = model(table[:, :-1])[:, 0] + table[:, :-1] @ base
        return torch.nn.functional.binary_cross_entropy_with_logits(logits, table[:, -1])

    def succeeds(labels):
        table = np.float32(np.c_[inputs, labels])
        clients = np.split(table, 120 if kind == "small clients" else 2)
        if kind == "one class each":
            clients = [table[labels == 0], table[labels == 1]]
        return train(loss, torch.nn.Linear(5, 1), clients, fed_avg(0.05, local_steps=2), rounds=15).success

    assert succeeds(inputs[:, 0] > 0)
    assert not succeeds(rng.integers(0, 2, 600))


def unsupervised_loss(kind, namespace, weights, rows):
    if kind == "PCA":
        return ((rows - rows @ weights.T @ weights) ** 2).sum(1)
    distances = ((rows[:, None] - weights) ** 2).sum(2)
    return distances[:, 0] if kind == "mean" else namespace.amin(distances, 1)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["mean", "PCA", "k-means"])
@pytest.mark.parametrize("library", ["jax", "torch"])
def test_an_unsupervised_model_succeeds_only_if_it_is_trained(library, kind, request):
    """The rows lie around two centers, with a variance of 0.01 in each of six columns."""
    centers = np.eye(2, 6, dtype=np.float32)
    rows = np.tile(centers, (200, 1)) + 0.1 * np.random.default_rng(0).standard_normal((400, 6), np.float32)
    minimum = {"mean": 0.56, "PCA": 0.04, "k-means": 0.06}[kind]
    model = 0.3 * centers + 0.05
    loss = array_loss = functools.partial(unsupervised_loss, kind, jax.numpy)
    if library == "torch":
        torch = request.getfixturevalue("torch")
        array_loss = functools.partial(unsupervised_loss, kind, torch)
        loss, model = lambda module, rows: array_loss(module[0], rows), torch.nn.ParameterList([torch.tensor(model)])

    def run(step_size):
        return train(loss, model, np.split(rows, [100]), fed_avg(step_size, local_steps=3), rounds=15)

    assert not run(1e-12).success
    assert "no minimum" in run(1e-4).shortfalls[0]
    trained = run(0.1)
    assert trained.success and trained.mean_loss == pytest.approx(minimum, rel=0.15)


@pytest.mark.extended
@pytest.mark.parametrize("start", ["far", "equal", "rows"])
@pytest.mark.parametrize(("library", "is_transposed"), [("jax", False), ("jax", True), ("torch", False)])
def test_k_means_with_an_empty_cluster_is_no_success(library, is_transposed, start, request):
    centers = np.eye(3, 6, dtype=np.float32)
    rows = np.tile(centers, (100, 1)) + 0.1 * np.random.default_rng(0).standard_normal((300, 6), np.float32)
    model = {"far": np.float32([[-1], [-3], [-4]]) + 0 * centers, "equal": 0 * centers, "rows": rows[:3]}[start]
    if library == "torch":
        torch = request.getfixturevalue("torch")
        model = torch.nn.ParameterList([torch.tensor(model)])

    def loss(model, rows):
        if library == "torch":
            return unsupervised_loss("k-means", torch, model[0], rows)
        return unsupervised_loss("k-means", jax.numpy, model.T if is_transposed else model, rows)

    fit = train(loss, model.T if is_transposed else model, np.split(rows, [100]), fed_avg(0.2), rounds=15)
    if start == "rows":
        assert fit.success and fit.mean_loss == pytest.approx(0.06, rel=0.15)
    else:
        assert "empty cluster" in fit.shortfalls[0]


@pytest.mark.extended
@pytest.mark.parametrize("layout", ["list", "flat", "flat columns"])
def test_an_empty_cluster_is_found_in_any_layout_of_the_centers(layout):
    rows = np.tile(np.eye(4, 6, dtype=np.float32), (75, 1))
    rows += 0.1 * np.random.default_rng(0).standard_normal(rows.shape, np.float32)
    pack, unpack = {
        "list": (list, jax.numpy.stack),
        "flat": (np.ravel, lambda model: model.reshape(4, 6)),
        "flat columns": (lambda centers: centers.T.ravel(), lambda model: model.reshape(6, 4).T),
    }[layout]

    def loss(model, rows):
        return unsupervised_loss("k-means", jax.numpy, unpack(model), rows)

    def train_from(centers):
        return train(loss, pack(centers), np.split(rows, [100]), fed_avg(0.2), rounds=15)

    assert train_from(rows[:4]).success
    assert "empty cluster" in train_from(rows[:4] + np.float32([[0], [0], [0], [9]])).shortfalls[0]


def test_a_random_autoencoder_that_beats_shuffled_rows_is_no_success(torch):
    model = torch.nn.Sequential(torch.nn.Linear(6, 1), torch.nn.Linear(1, 6))
    for layer in model:
        torch.nn.init.constant_(layer.weight, 0.1)
        torch.nn.init.constant_(layer.bias, -0.5)
    rows = 4 * X[:, :1] - 2 + 0.1 * X

    def run(step_size):
        return train(lambda model, rows: mean_square(model, (rows, rows)), model, [rows], fed_avg(step_size), rounds=5)

    assert "no minimum" in run(1e-5).shortfalls[0]
    assert run(0.1).success


@pytest.mark.extended
def test_a_mean_needs_no_gain():
    assert train(lambda mean, rows: (mean - rows) ** 2, 0.0, [NOISE[:, 0]]).success
    assert train(lambda mean, rows: ((mean - rows) ** 2).sum(1), np.zeros(6), [X]).success
    assert train(lambda mean, rows: ((mean - rows) ** 2).sum(1), np.zeros(6), [np.uint8(100 + 9 * X)]).success


@pytest.mark.parametrize("is_dead", [False, True])
def test_an_autoencoder_succeeds_unless_it_ignores_its_inputs(is_dead, torch):
    model = torch.nn.Sequential(torch.nn.Linear(6, 4), torch.nn.ReLU(), torch.nn.Linear(4, 6))
    torch.nn.init.constant_(model[0].bias, -100 if is_dead else 1)
    rows = 1 + X[:, :1] + 0.1 * X
    fit = train(lambda model, rows: mean_square(model, (rows, rows)), model, [rows], fed_avg(0.05), rounds=20)
    assert fit.mean_loss < fit.losses_before[0] and fit.success != is_dead


@pytest.mark.parametrize("has_mask", [True, False])
def test_tokens_without_labels_must_depend_on_their_order(has_mask, torch):
    rng = np.random.default_rng(0)
    mask = (np.arange(6) < rng.integers(3, 7, (200, 1))).astype(int)

    def loss(table, batch):
        tokens = batch[0]
        return torch.nn.functional.cross_entropy(table(tokens[:, :-1]).mT, tokens[:, 1:], ignore_index=0)

    def run(tokens):
        client = (tokens * mask, mask) if has_mask else (tokens * mask,)
        return train(loss, torch.nn.Embedding(8, 8), [client], fed_avg(3.0), rounds=10)

    assert "shuffled" in run(rng.integers(1, 5, mask.shape)).shortfalls[0]
    assert run(1 + (rng.integers(4, size=(200, 1)) + np.arange(6)) % 4).success


def test_a_short_run_of_a_large_model_is_compared_with_its_own_predictions(torch):
    nn = torch.nn
    model = nn.Sequential(nn.Linear(20, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU(), nn.Linear(1024, 1))
    inputs, noise = torch.randn(120, 20), torch.randn(120, 1)

    def run(targets):
        return train(mean_square, model, [(inputs, targets)], fed_avg(0.02, local_steps=5), rounds=4)

    assert "held-out" in run(noise).shortfalls[0]
    assert run(2 * inputs[:, :1]).success


@pytest.mark.extended
@pytest.mark.parametrize("library", ["jax", "torch"])
def test_tokens_with_masks_must_beat_the_frequencies_of_their_labels(library, request):
    rng = np.random.default_rng(0)
    mask = (np.arange(6) < rng.integers(3, 7, (200, 1))).astype(int)

    def loss(table, batch):
        scores = table[batch["input_ids"][:, :-1]]
        losses = optax.softmax_cross_entropy_with_integer_labels(scores, batch["labels"][:, 1:].clip(0))
        return losses.mean(1, where=batch["attention_mask"][:, 1:] > 0)

    def torch_loss(table, batch):
        return torch.nn.functional.cross_entropy(table(batch["input_ids"][:, :-1]).mT, batch["labels"][:, 1:])

    model = np.zeros((8, 8), np.float32)
    if library == "torch":
        torch = request.getfixturevalue("torch")
        loss, model = torch_loss, torch.nn.Embedding(8, 8)

    def run(tokens):
        batch = {"input_ids": tokens * mask, "attention_mask": mask, "labels": np.where(mask, tokens, -100)}
        return train(loss, model, [batch], fed_avg(3.0), rounds=10)

    on_noise = run(rng.integers(1, 5, mask.shape))
    assert on_noise.baseline == pytest.approx(math.log(4), rel=0.03) and not on_noise.success
    assert run(1 + (rng.integers(4, size=(200, 1)) + np.arange(6)) % 4).success


@pytest.mark.extended
def test_held_out_rows_may_have_more_bits_than_the_training_rows(torch):
    inputs = np.random.default_rng(0).standard_normal((64, 3))
    targets = inputs[:, :1]
    clients = [(inputs.astype(np.float32), targets)] * 2
    method = fd.topk_sparsified(0.1, density=1.0)

    def squares(model, batch):
        return (model(batch[0]) - batch[1])[:, 0] ** 2

    fit = train(squares, torch.nn.Linear(3, 1), clients, method, rounds=100, held_out=[(inputs, targets)] * 2)
    assert np.all(fit.losses < 1e-3)


def test_more_weights_than_rows_succeed_by_held_out_rows(torch):
    nn = torch.nn
    model = nn.Sequential(nn.Linear(3, 64), nn.ReLU(), nn.Linear(64, 1))
    inputs = torch.randn(100, 3)
    assert train(mean_square, model, [(inputs, inputs[:, :1].abs())], fed_avg(0.03), rounds=10).success


@pytest.mark.extended
@pytest.mark.parametrize(("classes", "clients", "sampled"), [(10, 20, 5), (70, 70, 35)])
def test_the_baseline_of_sampled_loaders_knows_the_classes_of_all(torch, classes, clients, sampled):
    def loss(model, batch):
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    labels = torch.arange(clients).repeat_interleave(32) % classes
    rows = zip(torch.randn(len(labels), 4).split(32), labels.split(32), strict=True)
    loaders = [torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*own), 32) for own in rows]
    fit = train(loss, torch.nn.Linear(4, classes), loaders, fed_avg(0.01, local_steps=1, sampled=sampled), rounds=20)
    assert fit.baseline == pytest.approx(math.log(classes), rel=0.02) and not fit.success


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "bytes_per_round"),
    [(fed_avg(0.001, local_steps=1), 6 * 4), (fd.topk_sparsified(0.001, density=1 / 6), 4 + 4)],
    ids=["FedAvg", "top-k"],
)
def test_bytes_are_those_of_an_average_client_up_to_the_last_round(method, bytes_per_round):
    record = ("value", "bytes_up", "calls.local_gradient" if isinstance(method, fl.federated.FedAvg) else "rounds")
    fit = train(squares, np.zeros(6, np.float32), LINES, method, rounds=15, record=record)
    assert fit.history["step"].tolist() == [0, 10, 15]
    assert fit.history["bytes_up"] == pytest.approx(bytes_per_round * fit.history["step"])
    assert fit.history[record[2]][2] == 1.5 * fit.history[record[2]][1]
    printed = re.findall(r"an average client sent (\S+) MB", str(fit))
    assert float(printed[0]) == pytest.approx(15 * bytes_per_round / 1e6)


@pytest.mark.extended
@pytest.mark.parametrize("library", ["jax", "torch"])
def test_the_last_record_is_that_of_a_longer_run(library, request):
    loss, model = squares, np.zeros(6, np.float32)
    if library == "torch":
        loss, model = mean_square, request.getfixturevalue("torch").nn.Linear(6, 1)
    clients = [(X[i::2], X[i::2, :1] if library == "torch" else X[i::2, 0]) for i in range(2)]
    metrics = {"norm": lambda x: np.linalg.norm(x.weight.detach() if library == "torch" else x)}

    short, long = (
        train(loss, model, clients, fed_avg(0.01, local_steps=1), rounds=rounds, every=every, metrics=metrics).history
        for rounds, every in ((15, 10), (20, 5))
    )
    for name in ("step", "value", "norm"):
        np.testing.assert_allclose(short[name], long[name][[0, 2, 3]], rtol=1e-6)


@pytest.mark.extended
def test_a_gain_that_was_not_measured_raises_no_warning_about_the_data():
    inputs = np.random.default_rng(0).standard_normal((32, 24), np.float32)
    inputs[:, 0] *= 1e-6
    fit = train(squares, np.zeros(24, np.float32), [(inputs, inputs[:, 1])], fed_avg(0.1), rounds=20, held_out=0)
    assert "pass held_out" in fit.shortfalls[0]
    assert any("units" in warning for warning in fit.warnings)


@pytest.mark.extended
def test_a_gaussian_whose_width_has_covered_for_its_mean_is_no_success():
    def loss(weights, rows):
        return (0.5 * ((rows - weights[0]) / jax.numpy.exp(weights[1])) ** 2 + weights[1]).sum(1)

    rows = np.float32(20 + np.random.default_rng(0).standard_normal((1200, 5)) * [5, 3, 1, 0.5, 0.2])
    with pytest.warns(UserWarning, match="standardize the columns"):
        fit = train(loss, np.zeros((2, 5), np.float32), np.split(rows, 4), fed_avg(1e-3))
    assert np.all(fit.x[0] < 1) and "longer step" in fit.shortfalls[0]
