"""Private training of a PyTorch module: its clipped gradients, its defaults, and its loaders."""

import numpy as np
import pytest
from sklearn.datasets import load_digits

import fallline as fl
from fallline.federated._modules.clipping import GradientClipper
from fallline.federated._training.private_loaders import read_examples_once

torch = pytest.importorskip("torch")
data = torch.utils.data
pytestmark = pytest.mark.slow


@pytest.mark.extended
@pytest.mark.parametrize(("form", "options"), [("tensors", {}), ("loaders", {"sample_rate": 0.2, "restart": 2})])
def test_a_small_network_learns_when_the_noise_is_slight(form, options):
    torch.manual_seed(0)
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    pixels = pixels.float() / 16
    clients = [(pixels[part::3], labels[part::3]) for part in range(2)]
    held_out = None
    if form == "loaders":
        clients = [data.DataLoader(data.TensorDataset(*rows), batch_size=64) for rows in clients]
        held_out = [data.DataLoader(data.TensorDataset(pixels[part::6], labels[part::6]), 64) for part in (2, 5)]
    model = torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))

    def loss(model, batch):
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    method = fl.distributed.diff2(epsilon=50, **options)
    trained = fl.federated.train(loss, model, clients, method, rounds=60, held_out=held_out, key=0)
    assert (trained.x(pixels[2::3]).argmax(1) == labels[2::3]).float().mean() > 0.85
    assert trained.success
    assert "not measured" in str(trained) and "ε = 50 " in str(trained)


@pytest.mark.parametrize("has_branch", [False, True])
@pytest.mark.parametrize("point_count", [1, 2])
def test_each_example_is_clipped_alone_and_one_with_nan_counts_as_zero(has_branch, point_count):
    def loss(parameters, row):
        residual = row[:2] @ parameters["w"] + row[2] * parameters["b"]
        return (-residual if has_branch and residual < 0 else residual) ** 2 / 2

    def clip(gradients, radius):
        return gradients / np.maximum(1, np.linalg.norm(gradients, axis=1, keepdims=True) / radius)

    rows = np.random.default_rng(0).normal(size=(260, 3)).astype(np.float32)
    points = np.float32([[0, 1, 2], [1, 1, 1]])
    new, old = (rows * (rows @ point)[:, None] for point in points)
    expected = clip(new if point_count == 1 else clip(new, 2) - clip(old, 2), 0.7)[1:].sum(0) / 2
    rows[0, 1] = np.nan
    parameters = [{"w": point[:2], "b": point[2]} for point in torch.tensor(points[:point_count])]
    total = GradientClipper(loss, parameters, 0.7, 2).weighted_sum(torch.tensor(rows), torch.full((260,), 0.5))
    np.testing.assert_allclose([*total["w"], total["b"]], expected, atol=1e-4)


@pytest.mark.parametrize(("points", "direction"), [([[3.0, 4.0]], [0.6, 0.8]), ([[3.0, 4.0], [3.0, 2.0]], [0, 1])])
def test_an_example_that_overflows_points_outward_with_the_full_length(points, direction):
    rows = torch.tensor([[1e3, 0], [1e3, -1], [np.nan, 1]])
    parameters = [{"w": point} for point in torch.tensor(points)]
    clipper = GradientClipper(lambda parameters, row: (row @ parameters["w"]).exp(), parameters, 2.0, np.inf)
    np.testing.assert_allclose(clipper.weighted_sum(rows, torch.ones(3))["w"], 4 * np.array(direction), rtol=1e-6)


def test_a_loader_neither_repeats_nor_mixes_examples():
    rows = torch.arange(5.0)

    def read(**options):
        return read_examples_once("clients", [data.DataLoader(rows, batch_size=2, **options)])[0].tolist()

    assert read(sampler=data.RandomSampler(rows, replacement=True, num_samples=50)) == rows.tolist()
    assert read(collate_fn=lambda batch: torch.stack(batch).cumsum(0), shuffle=True, drop_last=True) == rows.tolist()
    assert read(sampler=data.SubsetRandomSampler([3, 1, 3])) == [1, 3]
    with pytest.raises(fl.InputError, match="WeightedRandomSampler"):
        read(sampler=data.WeightedRandomSampler(rows, 5))
    with pytest.raises(fl.InputError, match="changes the number of rows"):
        read(collate_fn=lambda batch: torch.stack(2 * batch))


@pytest.mark.parametrize("max_norm", [0.1, 100.0, None])
def test_frozen_parameters_must_not_record_the_examples(max_norm):
    """An embedding shortens the rows that are looked up, which shows the tokens of the data."""
    table = torch.nn.Embedding.from_pretrained(torch.ones(9, 2), max_norm=max_norm)
    model = torch.nn.Sequential(table, torch.nn.Linear(2, 1))
    arguments = lambda model, batch: model(batch)[:, 0], model, [torch.arange(5)], fl.distributed.diff2()
    if max_norm is None:
        assert fl.federated.train(*arguments, rounds=1).state.rounds == 1
        table.register_forward_hook(lambda layer, tokens, _: layer.weight.data.index_fill_(0, *tokens, 0)[tokens])
    with pytest.raises(fl.InputError, match=r"changes the frozen parameters 0\.weight"):
        fl.federated.train(*arguments, rounds=1)
    loss, model, clients, method = arguments
    with pytest.raises(fl.InputError, match=r"changes the frozen parameters 0\.weight"):
        fl.minimize(fl.federated.Clients(loss, clients), model, method)
    assert (table.weight == 1).all()


@pytest.mark.parametrize("has_branch", [False, True])
def test_each_example_has_a_loss_of_its_own(has_branch):
    def loss(parameters, row):
        residual = row @ parameters["w"]
        return (-residual if has_branch and residual < 0 else residual) ** 2

    rows = torch.linspace(-1, 1, 520).reshape(260, 2)
    losses = GradientClipper(loss, [{"w": torch.ones(2)}], 1.0, 1.0).losses(rows)
    np.testing.assert_allclose(losses, rows.sum(1) ** 2, atol=1e-6)


@pytest.mark.extended
def test_a_module_that_is_worse_than_its_start_is_no_success():
    torch.manual_seed(0)
    rows = 100 + 10 * torch.randn(2000, 2), (torch.rand(2000) < 0.2).float()
    model = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.zeros_(model.weight)

    def loss(model, batch):
        return torch.nn.functional.binary_cross_entropy_with_logits(model(batch[0])[:, 0], batch[1])

    method = fl.distributed.diff2(0.002, epsilon=10, restart=1, sample_rate=0.5)
    trained = fl.federated.train(loss, model, [rows], method, rounds=60, key=0)
    assert loss(trained.x, rows) > 1.3 * np.log(2)
    assert not trained.success and trained.warnings[0].startswith("worse than the start")
