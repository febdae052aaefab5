"""A loss in PyTorch's float32 is finished and judged in float64, and the user's tensors stay as they are."""

import numpy as np
import pytest
import statsmodels.api as sm
from scipy import optimize
from sklearn import datasets

import fallline as fl

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def single(*arrays):
    return tuple(np.asarray(array, np.float32) for array in arrays)


def tensors(*arrays):
    return tuple(map(torch.tensor, single(*arrays)))


def test_a_success_has_the_trend_of_a_poisson_panel():
    """The trend is 0.0153 ± 0.0006. Float32 stalls at 0.0038, where the log-likelihood is lower by 161."""
    random = np.random.default_rng(2)
    region, year = np.divmod(np.arange(160), 8)
    x = np.c_[2015 + year, np.eye(20)[region]]
    counts = random.poisson(2000 * np.exp(random.normal(size=20)[region] + 0.015 * year))
    best = sm.GLM(counts, x, sm.families.Poisson()).fit()

    x, counts = tensors(x, counts)
    found = fl.minimize(lambda w: torch.nn.functional.poisson_nll_loss(x @ w, counts), torch.zeros(21))
    assert found.success and float(found.x[0]) == pytest.approx(best.params[0], abs=best.bse[0])


@pytest.mark.extended
def test_a_successful_monotone_fit_is_monotone():
    """Temperatures in kelvins rise by 0.08 per step. The tolerance of float32 would allow a fall of 0.04."""
    (y,) = tensors(290 + np.linspace(0, 3, 40) + 0.3 * np.random.default_rng(0).normal(size=40))
    rising = optimize.NonlinearConstraint(torch.diff, 0, np.inf)
    found = fl.minimize(lambda w: (w - y).square().sum(), y.mean().repeat(40), constraints=rising)
    assert found.success and float(found.x.diff().min()) > -0.003


def test_the_multipliers_of_entropy_balancing_are_its_coefficients():
    """The weights are exp(x @ multipliers - 1), and SLSQP in float64 gives the multipliers 0.0195 and 0.0155."""
    (x,) = tensors(np.c_[datasets.load_breast_cancer().data[:100, :2], np.ones(100)])
    moments = optimize.NonlinearConstraint(lambda w: w @ x, [15, 20, 1], [15, 20, 1])
    found = fl.minimize(lambda w: (w * w.log()).sum(), torch.full((100,), 0.01), lower=1e-9, constraints=moments)
    multipliers = [found.certificate.multipliers[f"constraint {i}"] for i in range(2)]
    assert multipliers == pytest.approx([0.019496, 0.015542], rel=0.03)


def test_a_likelihood_in_pytorch_has_standard_errors():
    """The logarithm of a Poisson rate has the variance 1 / Σ counts."""
    counts = torch.poisson(torch.full((200,), 3.0)).double()

    def loss(log_rate):
        return -torch.distributions.Poisson(log_rate.exp()).log_prob(counts).sum()

    solution = fl.minimize(fl.Objective(loss, is_likelihood=True), torch.zeros(1).double())

    assert solution.uncertainty.standard_errors[0] == pytest.approx(counts.sum().item() ** -0.5, rel=1e-3)


def test_casts_buffers_and_new_tensors_are_widened():
    year = torch.arange(2015, 2025).repeat(5)
    y = 0.1 * (year - 2020) + 0.1 * torch.randn(50)
    module = nn.Linear(1, 1)
    module.register_buffer("mixing", torch.eye(50))

    def loss(module):
        residuals = torch.zeros(50)
        residuals.view(1, 50)[0][:] = module(year[:, None].float())[:, 0].to(torch.float32) - y
        return 50 * (module.mixing @ residuals).square().sum()

    solution = fl.minimize(fl.Objective(loss, is_likelihood=True), module)
    best = sm.GLM(y.numpy(), sm.add_constant(year.numpy())).fit(scale=0.01)
    assert solution.x.weight.item() == pytest.approx(best.params[1], rel=1e-4)
    assert solution.uncertainty.standard_errors == pytest.approx(best.bse, rel=1e-3)
    assert solution.uncertainty.interval(1) == pytest.approx(best.conf_int()[1], rel=1e-2)
    assert solution.value == loss(solution.x).item()
    assert {t.dtype for t in (*module.state_dict().values(), *solution.x.state_dict().values(), y)} == {torch.float32}


def test_a_loss_that_refuses_float64_names_its_precision():
    def loss(w):
        assert w.element_size() == 4
        return 1 + (w.sum() - 1).square()

    solution = fl.minimize(loss, torch.zeros(2))
    assert solution.x.sum().item() == pytest.approx(1, abs=1e-3)
    assert any("float32" in warning for warning in solution.warnings)


def test_seeded_draws_and_thresholds_stay_those_of_float32():
    def draw(w):
        torch.manual_seed(1)
        noise = torch.rand_like(w) + torch.distributions.Normal(0 * w.detach(), 1).rsample()
        return noise + (10 * torch.full((20,), 5.6) >= 56)

    solution = fl.minimize(lambda w: (w - draw(w)).cosh().sum(), torch.zeros(20))
    assert solution.certificate.tolerance == 1e-6
    torch.testing.assert_close(solution.x, draw(solution.x))


class Refusal(Exception):
    pass


def raise_for_float64(x):
    if x.element_size() == 8:
        raise Refusal
    return x


class Scripted(torch.jit.ScriptModule):
    """PyTorch compiles the layers of such a module to TorchScript."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(1, 1)


REFUSING_LAYERS = {
    "recurrent": lambda: (nn.GRU(1, 1), lambda layer, x: layer(x[None])[0][0]),
    "TorchScript": lambda: (Scripted().layer, lambda layer, x: layer(x)),
    "own error": lambda: (nn.Linear(1, 1), lambda layer, x: raise_for_float64(layer(x))),
}


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("kind", REFUSING_LAYERS)
def test_a_layer_that_refuses_float64_is_not_blamed(kind):
    module, apply = REFUSING_LAYERS[kind]()
    x = torch.linspace(-1, 1, 24)[:, None]

    def loss(module):
        return (apply(module, x) - x / 5).square().mean() + 0.05 * sum(p.square().sum() for p in module.parameters())

    values = []
    solution = fl.minimize(loss, module, callback=lambda progress: values.append(progress.measures["value"]))
    assert solution.success and solution.warnings == () and np.isfinite(values).all()


def test_a_slice_of_a_large_tensor_is_converted_alone():
    table = torch.randn(1000, 784)
    with torch.profiler.profile(profile_memory=True) as profile:
        solution = fl.minimize(lambda w: (table[:20, :3] @ w - table[:20, 3]).square().mean(), torch.zeros(3))
    assert solution.certificate.tolerance == 1e-6
    assert max(event.cpu_memory_usage for event in profile.events()) < table.nbytes


def test_a_write_to_a_small_view_reaches_its_base():
    def loss(w):
        padded = torch.zeros(100)
        padded[:2].add_(w)
        return (padded - 1).cosh().sum()

    solution = fl.minimize(loss, torch.zeros(2))
    assert solution.certificate.tolerance == 1e-6 and solution.x.tolist() == pytest.approx([1, 1], abs=1e-5)


def test_the_winner_of_a_search_in_float32_is_finished_and_keeps_its_record():
    x = torch.linspace(-3, 3, 30)[:, None]

    def loss(network):
        penalty = sum(weights.square().sum() for weights in network.parameters())
        return (network(x) - (x + 1).sin()).square().sum() + penalty / 5

    solution = fl.minimize(loss, nn.Sequential(nn.Linear(1, 2), nn.Tanh(), nn.Linear(2, 1)), starts=2)
    assert solution.success and solution.value == loss(solution.x).item() == solution.multistart.best_value
    assert solution.minima[0].value == pytest.approx(solution.value, rel=1e-5)
