"""A module is trained with all that belongs to it: its buffers, small clients, its loaders' rows, and metrics."""

import copy

import numpy as np
import pytest

import fallline as fl
from fallline import federated
from fallline.federated._deployment.agreement import Agreement
from fallline.federated._deployment.node import handle_message
from fallline.federated._deployment.server import Server

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.slow

X = torch.randn(300, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


def network(*middle):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), *middle, nn.ReLU(), nn.Linear(16, 3))


def spectral_network():
    module = network()
    nn.utils.parametrizations.spectral_norm(module[0])
    return module


def three_clients(x=X, y=Y):
    return [(x[i::3], y[i::3]) for i in range(3)]


def cross_entropy(module, batch):
    return nn.functional.cross_entropy(module(batch[0]), batch[1], reduction="none")


def accuracy(module, x=X):
    return float((copy.deepcopy(module).eval()(x).argmax(1) == Y).float().mean())


def train(module, clients, method=None, rounds=10, **options):
    method = method or federated.fed_avg(0.2, local_steps=5)
    return federated.train(cross_entropy, module, clients, method, rounds=rounds, **options)


def train_on_nodes(module, clients, rounds, callback=None, **options):
    agreed = Agreement(federated.fed_avg(0.2, local_steps=5), cross_entropy, module, rounds, 32, 0.2, None, 0)
    kept = options.pop("kept", [{} for _ in clients])

    def post(letters):
        return {i: handle_message(agreed, clients[i], letter, kept[i], id) for i, letter in letters.items()}

    return Server(agreed, range(len(clients)), post, print, **options).train(callback)


def assert_same_state(module, other):
    for name, tensor in module.state_dict().items():
        torch.testing.assert_close(tensor, other.state_dict()[name], rtol=1e-4, atol=1e-5, msg=name)


class Counter(nn.Module):
    """Adds the mean of the first input to a buffer at each pass of training."""

    def __init__(self):
        super().__init__()
        self.register_buffer("total", torch.zeros(()))
        self.register_buffer("constant", torch.full((3,), 0.1))

    def forward(self, x):
        if self.training:
            self.total += x[:, 0].mean().detach()
        return x


def test_a_buffer_is_carried_through_the_rounds_and_averaged_by_weight():
    clients = [(torch.full((10, 8), 1.0), Y[:10]), (torch.full((30, 8), 5.0), Y[:30])]
    module = nn.Sequential(Counter(), network())
    fit = train(module, clients, federated.fed_avg(0.01, local_steps=2), rounds=3, held_out=0)
    assert float(fit.x[0].total) == pytest.approx(3 * 2 * (0.25 * 1 + 0.75 * 5))
    assert torch.equal(fit.x[0].constant, module[0].constant)
    assert float(module[0].total) == 0


def test_spectral_normalization_holds_in_the_result():
    """The power iteration lags behind the last step, so the norm is a little above 1."""
    fit = train(spectral_network(), three_clients(), rounds=30)
    assert 1 <= float(torch.linalg.matrix_norm(fit.x.eval()[0].weight.detach(), 2)) < 1.2


def test_buffers_are_resumed_and_are_the_same_on_nodes(tmp_path):
    unbroken = train(spectral_network(), three_clients(), rounds=6).x
    train(spectral_network(), three_clients(), rounds=3, checkpoint=tmp_path / "simulated")
    assert_same_state(
        train(spectral_network(), three_clients(), rounds=6, checkpoint=tmp_path / "simulated").x, unbroken
    )

    kept = [{}, {}, {}]
    train_on_nodes(spectral_network(), three_clients(), 3, checkpoint=tmp_path / "server", kept=kept)
    resumed = train_on_nodes(spectral_network(), three_clients(), 6, checkpoint=tmp_path / "server", kept=kept)
    assert_same_state(resumed.x, unbroken)


def test_local_statistics_stay_local_beside_a_carried_buffer():
    clients = [(X[:100], Y[:100]), (X[100:] + 3, Y[100:])]
    fit = train(nn.Sequential(Counter(), network(nn.BatchNorm1d(16))), clients, rounds=2, statistics="local")
    first, second = fit.model(0), fit.model(1)
    assert float(first[0].total) == float(second[0].total) != 0
    assert not torch.allclose(first[1][1].running_mean, second[1][1].running_mean, atol=0.1)


def test_a_private_method_refuses_buffers_that_change_and_another_one_in_jax_warns():
    with pytest.raises(fl.InputError, match=r"changes the buffers 0\.total;"):
        train(nn.Sequential(Counter(), network()), three_clients(), fl.distributed.diff2(0.1), rounds=2)
    with pytest.warns(UserWarning, match=r"does not carry the buffers 0\.parametrizations\.weight\.0\._u"):
        train(spectral_network(), three_clients(), fl.distributed.double_squeeze(0.1), rounds=2)


@pytest.mark.parametrize("options", [{}, {"batch_size": None}, {"statistics": "local"}], ids=str)
def test_a_client_with_one_row_takes_part_under_batch_normalization(options):
    clients = [*three_clients(X[1:], Y[1:]), (X[:1], Y[:1])]
    fit = train(network(nn.BatchNorm1d(16)), clients, **options)
    assert not fit.left_out
    assert accuracy(fit.x) > 0.8
    assert accuracy(fit.model(3)) > 0.8


def test_an_error_of_the_loss_names_its_client():
    clients = three_clients()
    clients[2] = (clients[2][0], clients[2][1] + 7)
    with pytest.raises(fl.InputError, match=r"fails on a batch of clients\[2\] with IndexError"):
        train(network(), clients)


class Buckets:
    """A batch sampler whose batches have different sizes."""

    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        return iter(self.batches)

    def __len__(self):
        return len(self.batches)


@pytest.mark.parametrize(
    "batch_sampler",
    [
        lambda rows: rows.reshape(-1, 8).tolist(),
        lambda rows: Buckets([rows[:2].tolist(), rows[2:].tolist()]),
        lambda rows: torch.utils.data.BatchSampler(torch.utils.data.SubsetRandomSampler(rows.tolist()), 8, False),
    ],
    ids=["lists", "buckets", "BatchSampler"],
)
def test_a_loader_with_a_batch_sampler_has_the_weight_of_its_own_rows(batch_sampler):
    targets = torch.utils.data.TensorDataset(torch.cat([torch.zeros(8), torch.ones(72)]))
    parts = np.arange(8), np.arange(8, 80)
    loaders = [torch.utils.data.DataLoader(targets, batch_sampler=batch_sampler(part)) for part in parts]
    model = nn.ParameterList([torch.zeros(())])
    fit = federated.train(lambda m, batch: (m[0] - batch[0]) ** 2, model, loaders, federated.fed_avg(0.4), rounds=3)
    assert fit.x[0].item() == pytest.approx(0.9, abs=1e-3)


def test_a_curriculum_of_clients_refuses_other_rounds_unless_it_was_told_its_length(tmp_path):
    def run(rounds, folder, /, **length):
        method = federated.fed_curricula(federated.fed_avg(0.2, sampled=1), client_order="curriculum", **length)
        return train(network(), three_clients(), method, rounds, checkpoint=tmp_path / folder).x

    run(4, "open")
    with pytest.raises(fl.InputError, match="number of rounds"):
        run(12, "open")
    run(4, "told", rounds=12)
    assert_same_state(run(12, "told", rounds=12), run(12, "unbroken", rounds=12))


class WithoutFloat64(torch.utils._python_dispatch.TorchDispatchMode):
    """Computing in 64 bits fails, as on Apple's GPUs."""

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        if getattr(result, "dtype", None) == torch.float64 and function is not torch.ops.aten.lift_fresh.default:
            raise TypeError("this device has no float64")
        return result


METHODS = {
    "default": federated.fed_avg,
    "ferret": federated.ferret,
    "ferret in blocks": lambda: federated.ferret(0.1, 20, blockwise=True, momentum=0.5),
    "ferret, shared": lambda: federated.ferret(0.1, 20, shared=True),
    "scaffold": lambda: federated.scaffold(0.1),
    "fed_nova": lambda: federated.fed_nova(0.1),
    "fed_speed": lambda: federated.fed_speed(0.1),
    "fed_loge": lambda: federated.fed_loge(0.1),
    "fed_adversarial": lambda: federated.fed_adversarial(0.1),
    "fed_curricula": lambda: federated.fed_curricula(federated.fed_avg(0.1)),
    "fot": lambda: federated.fot(0.1),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", METHODS)
def test_no_method_needs_float64(name):
    clients = [(x.numpy().astype(np.float64), y.numpy()) for x, y in three_clients()]
    with WithoutFloat64():
        fit = train(network(nn.BatchNorm1d(16)), clients, METHODS[name](), rounds=3)
    assert fit.mean_loss < np.mean(fit.losses_before)


def test_metrics_and_callbacks_get_the_running_statistics():
    x = 10 * X + 25
    called_back = []
    fit = train(
        network(nn.BatchNorm1d(16)),
        three_clients(x),
        every=2,
        metrics={"accuracy": lambda module: accuracy(module, x)},
        callback=lambda progress: called_back.append(accuracy(progress.point(), x)),
    )
    assert fit.history["step"].tolist() == [0, 2, 4, 6, 8, 10]
    assert fit.history["accuracy"][-1] == called_back[-1] == accuracy(fit.x, x) > 0.8
    assert_same_state(fit.x, train(network(nn.BatchNorm1d(16)), three_clients(x)).x)


def test_metrics_are_resumed_and_are_the_same_on_nodes(tmp_path):
    from fallline.core.running._metric_log import MetricLog

    def run(rounds, **options):
        module = network(nn.BatchNorm1d(16))
        return train(module, three_clients(), rounds=rounds, every=1, metrics={"accuracy": accuracy}, **options)

    unbroken = run(4).history["accuracy"]
    run(2, checkpoint=tmp_path)
    np.testing.assert_array_equal(run(4, checkpoint=tmp_path).history["accuracy"], unbroken)
    on_nodes = train_on_nodes(network(nn.BatchNorm1d(16)), three_clients(), 4, metrics=MetricLog({"a": accuracy}, 1))
    np.testing.assert_allclose(on_nodes.history["a"], unbroken, atol=0.01)
