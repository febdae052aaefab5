"""Models and tensors on a simulated accelerator. `test_accelerator.py` runs these tests in a process of their own."""

import numpy as np
import pytest

import fallline as fl
from devices.models import F, X, Y, batches, loss, network, nn, torch, train
from devices.strict_device import DEVICE, simulate


def denoise(denoiser):
    identity = fl.recovery.FromFunctions(lambda v: v, lambda v: v, (8, 8))
    return fl.recovery.plug_and_play(identity, X[:8].numpy(), denoiser, steps=2).x


class Sampling(nn.Module):
    """Draws noise in evaluation mode too, as a variational autoencoder does."""

    def forward(self, mean):
        return mean + torch.randn_like(mean)


# ---- controls


def test_control_adamw_gives_the_numbers_of_the_cpu_without_waiting():
    weights = []
    for device in "cpu", DEVICE:
        model = network()
        optimizer = torch.optim.AdamW(model.parameters())
        with simulate() as counted:
            train(model.to(device), optimizer, batches(device))
        weights.append(model[0].weight)
    assert weights[1].device == DEVICE and counted.synchronizations == 0
    assert torch.equal(weights[0], weights[1].cpu())


BUGS = {
    "sum": lambda x: x + X,
    "module": lambda x: network()(x),
    "index": lambda x: X[x.argmax(1)],
    "numpy": lambda x: x.numpy(),
    "asarray": np.asarray,
    "generator": lambda x: x.normal_(generator=torch.Generator()),
    "float64": lambda x: x.double(),
}


@pytest.mark.parametrize("bug", BUGS)
def test_control_typical_bugs_raise(bug):
    BUGS[bug](X.clone())
    with simulate(has_float64=False), pytest.raises((RuntimeError, TypeError), match="device|generator"):
        BUGS[bug](X.to(DEVICE))


def test_control_traffic_is_counted():
    with simulate() as counted:
        x = X.to(DEVICE) * torch.tensor(2.0)
        x[Y].sum().item()
        x.cpu()
    assert (counted.synchronizations, counted.bytes_to_host, counted.bytes_to_device) == (2, X.nbytes, X.nbytes)


def test_control_the_device_has_its_own_generator():
    torch.manual_seed(0)
    state = torch.get_rng_state()
    first = torch.rand(4, device=DEVICE)
    assert torch.equal(state, torch.get_rng_state())
    assert torch.equal(first, torch.rand(4, device=DEVICE, generator=torch.Generator(DEVICE).manual_seed(0)))


def test_control_tf32_follows_the_flags(monkeypatch):
    def error():
        x = X.to(DEVICE)[:, None]
        return (F.conv1d(x, x[:1]).cpu() - F.conv1d(X[:, None], X[:1, None])).abs().max()

    with simulate(has_tf32=True):
        assert 1e-4 < error() < 1e-2
        monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", False)
        assert error() == 0


# ---- on the device


def test_prune_gives_both_models_the_same_random_numbers():
    for device in "cpu", DEVICE:
        model = nn.Sequential(network(), Sampling(), nn.Linear(3, 32), nn.ReLU(), nn.Linear(32, 8)).to(device)
        state = torch.sim.get_rng_state()
        pruned = fl.networks.prune(model, 0.1, data=X)
        assert pruned.change < 0.2 and pruned.success, device
        assert torch.equal(state, torch.sim.get_rng_state())


def test_certify_turns_off_tf32_for_a_module():
    torch.manual_seed(0)
    model = nn.Conv1d(2, 1, 3, bias=False).eval()
    x = torch.randn(16, 2, 8) + 2
    y = model(x).detach() + 0.1 * torch.randn(16, 1, 6)
    patches = x.unfold(2, 3, 1).transpose(1, 2).reshape(-1, 6)
    model.weight.data = torch.linalg.lstsq(patches.double(), y.view(-1, 1).double()).solution.float().view(1, 2, 3)
    model, x, y = model.to(DEVICE), x.to(DEVICE), y.to(DEVICE)
    for has_tf32 in False, True:
        with simulate(has_tf32=has_tf32):
            found = fl.certify(lambda model, x: F.mse_loss(model(x), y), model, args=(x,))
        assert found.verdict == "local minimum", f"{has_tf32=}"
    assert torch.backends.cudnn.allow_tf32


def test_watch_waits_once_in_a_step_as_its_docstring_says():
    model = network().to(DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    data = batches(DEVICE)
    with fl.watch(log=None):
        train(model, optimizer, data * 12)
        with simulate() as counted:
            train(model, optimizer, data)
    assert counted.synchronizations <= len(data)


def test_plug_and_play_takes_a_function_around_a_network_on_the_device():
    torch.manual_seed(0)
    residual = nn.Conv2d(1, 1, 3, padding=1)
    expected = denoise(lambda image: image - 0.1 * residual(image))
    residual.to(DEVICE)
    np.testing.assert_allclose(denoise(lambda image: image - 0.1 * residual(image)), expected, atol=1e-5)


TOOLS = {
    "minimize": lambda x: fl.minimize(lambda v: ((v - 1) ** 2).sum(), x[0, :2]).x,
    "bounds": lambda x: fl.minimize(lambda v, c: ((v - c) ** 2).sum(), x[0], args=(x[1],), lower=x[0] - 1).x,
    "certify": lambda x: fl.certify(lambda v: ((v - 1) ** 2).sum(), x[0, :2]).value,
    "search": lambda x: (
        fl.blackbox.search(lambda v: x[0, 0] * float(v @ v), lower=x[0, :2], upper=x[0, :2] + 1, calls=50, key=0).x
    ),
    "LowRankImputer": lambda x: fl.recovery.LowRankImputer(1).fit_transform(x[:20].where(x[:20] < 2, np.nan)),
    "notears_topo": lambda x: fl.structure.notears_topo(x[:, :3]).x,
    "forecast": lambda x: str(fl.inference.forecast(x[:24, 0], 1)),
    "dirichlet_split": lambda x: fl.federated.dirichlet_split(x, x.argmax(1), 2, 1.0, key=0)[0],
    "flip_labels": lambda x: fl.distributed.attacks.flip_labels(x.argmax(1).view(4, -1), 1, 8),
    "adversarial": lambda x: fl.networks.adversarial(loss, x.std(), lower=x.min(), key=0)(
        network().to(x.device), batches(x.device)[0]
    ).item(),
    "fit to a table": lambda x: fl.fit("a*t + b", {"t": x[:, 0]}, x[:, 1], sigma=1 + x[:, 2] ** 2).chi2,
    "weights": lambda x: fl.clustering.PowerKMeans(2, random_state=0).fit(x, sample_weight=x[:, 0].abs()).labels_,
    "fit": lambda x: fl.fit("a*x + b", x[:, 0], x[:, 1]).success,
    "PowerKMeans": lambda x: fl.clustering.PowerKMeans(2).fit(x).cluster_centers_.shape,
    "robust_pca": lambda x: fl.recovery.robust_pca(x[:, :1] * x[:1], 1).success,
    "sinkhorn_newton_sparse": lambda x: fl.transport.sinkhorn_newton_sparse(x[:16], x[16:32]).success,
    "robust_accuracy": lambda x: (
        fl.networks.robust_accuracy(
            network().to(x.device), x, Y, [0.1], lower=x.min(), upper=x.max(), steps=2, restarts=0, prove=False
        ).attacked
    ),
}


@pytest.mark.filterwarnings("ignore::UserWarning")  # such small calls are not meant to succeed
@pytest.mark.parametrize("tool", TOOLS)
def test_what_takes_a_tensor_on_the_cpu_takes_one_on_the_device(tool):
    expected = TOOLS[tool](X)
    np.testing.assert_array_equal(TOOLS[tool](X.to(DEVICE)), expected)


@pytest.mark.parametrize("is_module", [False, True])
def test_minimize_and_certify_return_points_on_the_device(is_module):
    x = X[:, :2].to(DEVICE)
    start = nn.Linear(2, 1, bias=False).to(DEVICE) if is_module else x.new_zeros(1, 2)

    def weight(point):
        return point.weight if is_module else point

    def squares(point, x):
        return F.mse_loss(F.linear(x, weight(point)), x[:, :1] - 2 * x[:, 1:])

    solution = fl.minimize(squares, start, args=(x,), upper=5.0)
    certificate = fl.certify(squares, solution.x, args=(x,))
    assert solution.success and certificate.verdict == "local minimum"
    for point in solution.x, solution.certificate.x, certificate.x:
        assert weight(point).device == DEVICE
        np.testing.assert_allclose(weight(point).detach().cpu(), [[1, -2]], atol=1e-4)


def test_the_direction_from_a_saddle_is_on_the_device():
    direction = fl.certify(lambda v: torch.cos(v[0]) + v[1] ** 2, torch.zeros(2, device=DEVICE)).direction
    assert direction.device == DEVICE and abs(direction[0]) > 100 * abs(direction[1])


@pytest.mark.parametrize(("flag", "value"), [("allow_tf32", True), ("fp32_precision", "tf32")])
def test_certify_overrides_and_restores_the_users_choice_of_tf32(flag, value, request):
    request.addfinalizer(lambda: torch.set_float32_matmul_precision("highest"))
    setattr(torch.backends.cuda.matmul, flag, value)
    with simulate(has_tf32=True):
        found = fl.certify(loss, network(2).to(DEVICE), args=(batches(DEVICE)[0],))
    assert found.value == pytest.approx(loss(network(2), batches()[0]).item(), rel=1e-7)
    assert getattr(torch.backends.cuda.matmul, flag) == value


def test_a_loss_scale_works_on_the_device():
    attack = fl.networks.adversarial(lambda _, z: (1e-12 * z.half().float().sum(1), z), 0.5)
    _, worst = attack(nn.Identity(), X.to(DEVICE))
    np.testing.assert_allclose(worst.cpu(), X + 0.5, atol=1e-2)


def test_a_race_returns_modules_on_the_device():
    batch = batches(DEVICE)[0]
    metrics = {"loss": lambda model: loss(model, batch)}
    result = fl.race(loss, network().to(DEVICE), {"sgd": torch.optim.SGD}, args=(batch,), cost=3, metrics=metrics)
    assert result.solutions["sgd"][0].x[0].weight.device == batch[0].device
    assert result.metrics["sgd"]["loss"] == pytest.approx(result.at(3)["sgd"], rel=1e-3)


def test_sums_and_bilevel_problems_train_on_the_device_as_on_the_cpu():
    def losses(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1], reduction="none")

    def weighted(logits, model, batch):
        return (logits.exp()[batch[1]] * losses(model, batch)).mean()

    def solve(device):
        data = X[:16].to(device), Y[:16].to(device)
        problem = fl.FiniteSum(losses, torch.utils.data.Subset(list(zip(X, Y, strict=True)), range(16)), 8)
        model = fl.minimize(problem, network(8).to(device), fl.descent.adadagrad(0.1), steps=1, key=0).x
        problem = fl.bilevel.Bilevel(weighted, weighted, upper_data=data, lower_data=data, batch_size=8)
        solver = fl.bilevel.bo_rep(refinement=0, lower_step_size=0.1, system_step_size=0.1)
        logits, model = fl.minimize(problem, (np.zeros(3), model), solver, steps=2, key=0, stop=None).x
        return logits, model[0].weight.detach()

    with simulate(has_float64=False):
        results = solve(DEVICE)
    for result, expected in zip(results, solve("cpu"), strict=True):
        assert result.device == DEVICE
        torch.testing.assert_close(result.cpu(), expected)


@pytest.mark.parametrize("max_bytes", [2**31, 1])
def test_the_landscape_is_measured_on_the_device(max_bytes):
    model = network(256)
    other = network(256, nn.Tanh).state_dict()
    expected = fl.diagnosis.spectrum(loss, network(256), batches()[:1])
    with simulate(has_float64=False) as counted:
        found = fl.diagnosis.spectrum(loss, model.to(DEVICE), batches(DEVICE)[:1], max_bytes=max_bytes)
        for options in ({}, {"directions": expected.smallest_vectors}, {"to": other}):
            surface = fl.diagnosis.loss_surface(loss, model, batches(DEVICE)[:1], grid=[0, 1], **options)
            assert surface.losses.flat[0] == pytest.approx(expected.loss)
    assert found.largest == pytest.approx(expected.largest, rel=1e-3)
    assert found.largest_vectors[0]["0.weight"].device == DEVICE and counted.bytes_to_host < model[0].weight.nbytes
