"""Flat saddles and asymptotes of learning problems are recognized, and their check costs about as much as the run."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy import special
from scipy.optimize import LinearConstraint, least_squares
from sklearn import datasets

import fallline as fl
from fallline import Verdict
from fallline._engine import plan
from fallline._engine.certificate import budget
from fallline._engine.problem.compiled import Compiled
from fallline._engine.problem.objectives import Scalar

pytestmark = pytest.mark.usefixtures("x64")

RANDOM = np.random.default_rng(0)
ROWS = RANDOM.standard_normal((3000, 120)) @ (np.eye(120) + RANDOM.standard_normal((120, 120)) / 20)
TARGETS = ROWS @ RANDOM.standard_normal(120) / 10 + RANDOM.standard_t(2, 3000)


def standardize(x):
    return (x - x.mean(0)) / x.std(0)


def robust_loss(w, rows=ROWS, targets=TARGETS):
    return jnp.mean(jnp.log1p((rows @ w - targets) ** 2 / 9))


# ---- flat saddles ------------------------------------------------------------------------------------


def test_a_network_of_zeros_leaves_chance_level():
    """With two hidden layers the Hessian in the weights is 0, and the loss falls in third order."""
    x, labels = datasets.load_digits(return_X_y=True)
    x, targets = x[:300] / 16, np.eye(10)[labels[:300]]

    def loss(p):
        hidden = jnp.tanh(jnp.tanh(x @ p["w0"] + p["b0"]) @ p["w1"] + p["b1"])
        return -(targets * jax.nn.log_softmax(hidden @ p["w2"] + p["b2"])).sum(1).mean()

    start = {"w0": np.zeros((64, 10)), "w1": np.zeros((10, 10)), "w2": np.zeros((10, 10))}
    start |= {"b0": np.zeros(10), "b1": np.zeros(10), "b2": np.log(targets.mean(0))}
    assert fl.minimize(loss, start, steps=60).value < 2


@pytest.mark.slow
def test_coinciding_components_part_in_pytorch():
    """Petal lengths have two modes. The point of value 0.5 fits one."""
    torch = pytest.importorskip("torch")
    lengths = torch.tensor(standardize(datasets.load_iris().data[:, 2]))

    def loss(p):
        densities = -((lengths[:, None] - p["mean"]) ** 2) / 2 * torch.exp(-2 * p["spread"]) - p["spread"]
        return -torch.logsumexp(torch.log_softmax(p["weight"], 0) + densities, 1).mean()

    shapes = {"mean": 2, "weight": 2, "spread": ()}
    found = fl.minimize(loss, {name: torch.zeros(shape, dtype=torch.float64) for name, shape in shapes.items()})
    assert found.value < 0.49


def test_a_flat_saddle_of_a_large_sparse_problem_is_left():
    """The value falls only along the curve y = x², on which it is x⁶ − x⁴."""

    def loss(p):
        return jnp.sum(p[2:] ** 2) + 4 * (p[1] - p[0] ** 2) ** 2 - p[0] ** 4 + p[0] ** 6

    assert fl.minimize(loss, np.zeros(600)).value == pytest.approx(-4 / 27)


# ---- asymptotes --------------------------------------------------------------------------------------


def flagged_flowers(unit=1.0):
    """Three flowers of one species have a flag, the last column. The rows have the signs of their labels."""
    x, labels = datasets.load_iris(return_X_y=True)
    columns = np.c_[standardize(x[50:]), np.ones(100), unit * (np.arange(100) < 3)]
    return columns * np.where(labels[50:] == 1, 1, -1)[:, None]


@pytest.mark.parametrize("unit", [1e-4, 1.0, 1e4])
@pytest.mark.parametrize("softplus", [jax.nn.softplus, lambda z: np.logaddexp(0, z)], ids=["JAX", "NumPy"])
def test_a_category_of_one_class_has_no_finite_weight(softplus, unit):
    rows = flagged_flowers(unit)
    found = fl.minimize(lambda w: softplus(-rows @ w).mean(), np.zeros(6))
    assert found.success and found.certificate.obstacle == "asymptote"
    assert "as x[5] → +inf;" in found.warnings[0]


def test_a_reference_category_of_one_class_has_two_weights_that_run_away():
    rows = flagged_flowers()
    rows[:, 5] = rows[:, 4] - rows[:, 5]
    found = fl.minimize(lambda w: jax.nn.softplus(-rows @ w).mean(), np.zeros(6))
    assert not found.success and "x[4]" in found.certificate.reason and "x[5]" in found.certificate.reason


@pytest.mark.slow
def test_logits_that_sum_to_zero_run_away_from_an_empty_cell(dtype):
    counts = np.array([[5, 3, 2], [4, 0, 6]], dtype)

    def loss(logits):
        return -jnp.mean(counts * jax.nn.log_softmax(logits))

    found = fl.minimize(loss, np.zeros((2, 3), dtype), constraints=lambda logits: logits.sum(1))
    assert not found.success and "with x[1,1]" in found.certificate.reason


def test_a_stop_in_the_second_algorithm_keeps_the_lower_point_of_the_first(monkeypatch):
    monkeypatch.setattr("fallline.core.running.pacing.CHUNK_SECONDS", 0)  # The callback must see every step.

    def loss(w):
        return 1 + jnp.exp(-w[0])

    values = []

    def has_begun_again(progress):
        values.append(float(progress.value))
        return values[-1] > min(values) + 0.1

    stopped = fl.minimize(loss, np.zeros(2), constraints=lambda w: w.sum(), callback=has_begun_again)
    assert stopped.status.ending is fl.Ending.INTERRUPTED and stopped.value == pytest.approx(1)


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["float32", "float64"])
def test_a_separating_dummy_is_at_the_edge_in_pytorch(precision):
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    dtype = getattr(torch, precision)
    rows = torch.randn(300, 3, dtype=dtype)
    rows[:, 2] = torch.rand(300) < 0.1
    labels = ((torch.rand(300) < rows[:, 0].sigmoid()) | (rows[:, 2] == 1)).to(dtype)
    criterion = torch.nn.BCEWithLogitsLoss()
    found = fl.minimize(lambda model: criterion(model(rows)[:, 0], labels), torch.nn.Linear(3, 1).to(dtype))
    assert found.success and found.certificate.obstacle == "asymptote"


def test_a_rare_category_has_no_finite_weight_in_float32():
    """The category's whole part of the loss is below ten thousand rounding errors."""
    certificate = fl.certify(lambda w: 1 + w[0] ** 2 + 5e-4 * jax.nn.softplus(-w[1]), np.float32([0, 14]))
    assert certificate.obstacle == "asymptote"


@pytest.mark.slow
def test_separated_classes_are_an_asymptote_where_the_loss_underflows():
    flowers, species = datasets.load_iris(return_X_y=True)
    rows = np.c_[np.ones(len(flowers)), flowers] * np.where(species == 0, 1, -1)[:, None]
    found = fl.minimize(lambda w: jnp.logaddexp(0, -rows @ w).mean(), np.zeros(5))
    assert not found.success
    assert found.certificate.obstacle == "asymptote"
    assert "add a penalty" in found.certificate.reason


def multinomial_loss(features, species, xp=np, penalty=0.0):
    """The cross-entropy of three classes, of which the first is the reference with the logit 0."""
    rows = np.c_[np.ones(len(features)), features]
    logsumexp = special.logsumexp if xp is np else jax.nn.logsumexp

    def loss(weights):
        logits = xp.concatenate([np.zeros((len(rows), 1)), rows @ xp.asarray(weights)], 1)
        return (logsumexp(logits, 1) - logits[np.arange(len(rows)), species]).mean() + penalty * (weights**2).sum()

    return loss, np.zeros((rows.shape[1], 2))


@pytest.mark.extended
@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("xp", [np, jnp], ids=["numpy", "jax"])
@pytest.mark.parametrize("columns", [slice(4), slice(2, 4)], ids=["all", "petals"])
def test_one_separated_class_beside_two_that_overlap_is_an_asymptote(xp, columns):
    flowers, species = datasets.load_iris(return_X_y=True)
    found = fl.minimize(*multinomial_loss(flowers[:, columns], species, xp))
    assert not found.success
    assert found.certificate.obstacle == "asymptote"

    assert fl.minimize(*multinomial_loss(flowers[:, columns], species, xp, penalty=1e-9)).success


@pytest.mark.slow
def test_one_separated_class_is_an_asymptote_at_margins_in_the_thousands():
    wines, cultivars = datasets.load_wine(return_X_y=True)
    found = fl.minimize(*multinomial_loss(wines[:, [6, 9, 11]], 2 - cultivars))
    assert not found.success


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("xp", [np, jnp], ids=["numpy", "jax"])
def test_a_bound_that_stops_no_weight_leaves_the_asymptote(xp):
    loss, zeros = multinomial_loss(*datasets.load_iris(return_X_y=True), xp)
    lower = np.full(zeros.shape, -np.inf)
    lower[-1] = 0
    assert not fl.minimize(loss, zeros + 1, lower=lower).success


@pytest.mark.slow
@pytest.mark.parametrize("has_maximum", [False, True])
def test_nonnegative_weights_of_a_softmax_leave_the_asymptote(has_maximum):
    flowers, species = datasets.load_iris(return_X_y=True)
    rows = np.c_[flowers, np.ones(len(flowers))]

    def loss(weights):
        logits = rows @ weights
        if has_maximum:  # Its kinks lead to the certificate by products.
            logits -= logits.max(axis=1, keepdims=True)
        return jnp.mean(jax.nn.logsumexp(logits, axis=1) - logits[np.arange(len(rows)), species])

    found = fl.minimize(loss, np.zeros((5, 3)), lower=0)
    assert not found.success
    assert found.certificate.obstacle == "asymptote"


@pytest.mark.slow
@pytest.mark.parametrize("xp", [np, jnp], ids=["numpy", "jax"])
def test_a_symmetry_of_scale_beside_a_shift_is_no_asymptote(xp):
    matrix = np.array([[2.0, 1, 0], [1, 2, 0], [0, 0, 5]])  # The lowest eigenvector has an entry of 0.

    def loss(x):
        v = xp.asarray(x[:3])
        return v @ matrix @ v / (v @ v) + (x[3] - x[4] - 1) ** 2

    found = fl.minimize(loss, np.array([30.0, -10, 20, 50, 40]))
    assert found.success
    assert found.value == pytest.approx(1)


def test_separated_classes_in_numpy_are_no_kink():
    flowers, species = datasets.load_iris(return_X_y=True)
    rows = np.c_[np.ones(len(flowers)), flowers[:, :2]]
    found = fl.minimize(lambda w: (np.logaddexp(0, rows @ w) - (species == 0) * (rows @ w)).mean(), np.zeros(3))
    assert not found.success
    assert found.certificate.obstacle == "asymptote"


@pytest.mark.extended
@pytest.mark.parametrize("xp", [np, jnp], ids=["numpy", "jax"])
def test_a_loss_that_underflows_on_an_asymptote_is_no_kink(xp):
    flowers, species = datasets.load_iris(return_X_y=True)
    rows = np.c_[np.ones(len(flowers)), flowers[:, :2]] * np.where(species == 0, 1, -1)[:, None]
    found = fl.minimize(lambda w: xp.logaddexp(0, -rows @ w).mean(), np.zeros(3), steps=2000)
    assert found.certificate.obstacle == "asymptote"
    assert found.steps < 2000


@pytest.mark.parametrize("xp", [np, jnp], ids=["numpy", "jax"])
@pytest.mark.parametrize("root", [250, 330])
def test_a_tiny_minimum_at_the_end_of_a_long_fall_is_found(xp, root):
    found = fl.minimize(lambda x: (root - x[0]) * xp.exp(-x[0]), np.zeros(1))
    assert found.success
    assert found.x == pytest.approx([root + 1])


@pytest.mark.parametrize("xp", [np, jnp], ids=["numpy", "jax"])
@pytest.mark.parametrize("start", [(9.0, 0.0), (9.0, 1.0), (14.0, 1.0)])
def test_a_minimum_below_the_limit_of_a_vanished_loss_is_found(xp, start):
    found = fl.minimize(lambda x: x[0] * xp.exp(-x @ x), np.array(start))
    assert found.success
    assert found.value == pytest.approx(-np.sqrt(0.5 / np.e))


def test_a_search_goes_on_while_a_tiny_value_falls_steeply():
    found = fl.minimize(lambda x: np.sum(np.exp(-x) + np.exp(np.asarray(x) - 460)), np.arange(3.0))
    assert found.success
    assert found.x == pytest.approx([230] * 3)


def test_a_curvature_near_underflow_raises_no_error():
    found = fl.minimize(lambda x: math.exp(-x[0]) * math.sqrt(x[0] + 1), np.ones(1))
    assert not found.success


def test_a_loss_that_underflows_under_constraints_is_no_minimum():
    constraint = LinearConstraint([[1, 0.1]], 0.5, np.inf)  # It admits negative values only near (0, 5) and beyond.
    found = fl.minimize(lambda x: x[0] * jnp.exp(-x @ x), np.array([3.0, 1]), constraints=constraint)
    assert found.value < 0 or not found.success


@pytest.mark.extended
@pytest.mark.parametrize("rate", [4.0, 8.0])
def test_a_huge_first_value_does_not_end_a_fit_on_an_asymptote(rate):
    times = np.linspace(0, 10, 30)
    data = 2 * np.exp(-0.5 * times) + 1 + 0.02 * np.random.default_rng(0).standard_normal(30)

    def residuals(p):
        return np.exp(p[0] + p[1] * times) + p[2] - data

    found = fl.minimize(lambda p: np.sum(residuals(p) ** 2), np.array([40, rate, 0]))
    assert found.success
    assert found.value == pytest.approx(2 * least_squares(residuals, [np.log(2), -0.5, 1]).cost)


def test_a_descent_that_stalls_near_underflow_ends():
    flowers, species = datasets.load_iris(return_X_y=True)
    rows = np.c_[np.ones(len(flowers)), flowers[:, :2]] * np.where(species == 0, 1, -1)[:, None]
    found = fl.minimize(lambda w: 1e-130 * np.logaddexp(0, -rows @ w).mean(), np.zeros(3), steps=1500)
    assert found.certificate.obstacle == "asymptote"
    assert found.steps < 1000


def test_a_penalty_or_a_hinge_is_no_asymptote():
    rows = flagged_flowers()
    assert fl.minimize(lambda w: jax.nn.softplus(-rows @ w).mean() + 1e-9 * w @ w, np.zeros(6)).success
    assert fl.minimize(lambda w: jnp.mean(jax.nn.relu(1 - rows @ w) ** 2), np.zeros(6)).success


# ---- the work of the check ---------------------------------------------------------------------------


@pytest.fixture
def only_products(monkeypatch):
    """No Hessian is cheap, and none may be compiled."""
    monkeypatch.setattr(budget, "_NEGLIGIBLE_WORK_AFTER_RUN", 0)
    monkeypatch.setattr(budget, "_MAX_DENSE_WORK_IN_RUNS", 0)
    monkeypatch.setattr(Compiled, "curvature", lambda *_: pytest.fail("A Hessian was formed."))


def factorization(p):
    return jnp.mean((p[0] @ p[1] - ROWS[:200, :40]) ** 2) + 1e-4 * sum(jnp.sum(factor**2) for factor in p)


FACTORS = RANDOM.standard_normal((200, 3)), RANDOM.standard_normal((3, 40))


def test_a_symmetry_costs_dozens_of_values_and_about_the_run(only_products):
    unchecked = fl.minimize(factorization, FACTORS, certify=False)
    found = fl.minimize(factorization, FACTORS)
    assert found.success and found.certificate.verdict is Verdict.SECOND_ORDER_STATIONARY
    assert found.certificate.calls.value <= 60 and found.calls.hvp <= 160
    assert found.calls.gradient <= unchecked.calls.gradient + 60


def test_a_smooth_descent_is_certified_with_its_gradient_alone(only_products, monkeypatch):
    monkeypatch.setattr(Compiled, "products", lambda *_: pytest.fail("A program for products was compiled."))
    monkeypatch.setattr(plan, "_MAX_CHEAP_HESSIAN_COST", 1)
    certificate = fl.minimize(robust_loss, np.zeros(120)).certificate
    assert certificate.is_minimum and 0 < certificate.product_error < 1e-5 * certificate.largest
    assert 0 < certificate.lower <= np.linalg.eigvalsh(jax.hessian(robust_loss)(certificate.x))[0]


def test_a_variable_too_fine_for_differences_gets_exact_products(only_products, monkeypatch):
    monkeypatch.setattr(plan, "_MAX_CHEAP_HESSIAN_COST", 1)

    def loss(w):
        return robust_loss(w[1:], ROWS[:200, :60], TARGETS[:200]) + 1e-12 * (jnp.exp(1e6 * w[0]) - 1e6 * w[0])

    certificate = fl.minimize(loss, np.zeros(61)).certificate
    assert certificate.method == "lanczos" and certificate.product_error == 0


def test_the_hessian_of_a_sample_saves_products(only_products, monkeypatch):
    def certify():
        return fl.minimize(robust_loss, np.zeros(120)).certificate

    monkeypatch.setattr(plan, "_MAX_CHEAP_HESSIAN_COST", 1)
    plain = certify()
    sample_hessian = jax.jit(jax.hessian(lambda w: robust_loss(w, ROWS[:1500], TARGETS[:1500])))
    monkeypatch.setattr(Scalar, "sample_hessian", lambda self, x: np.asarray(sample_hessian(x)))
    preconditioned = certify()
    assert plain.method == preconditioned.method == "lanczos" and preconditioned.verdict is plain.verdict
    assert preconditioned.lanczos_steps <= 0.7 * plain.lanczos_steps
    assert preconditioned.lower <= np.linalg.eigvalsh(jax.hessian(robust_loss)(preconditioned.x))[0]


def test_the_ceiling_gives_advice_that_minimize_can_follow(only_products, monkeypatch):
    monkeypatch.setattr(budget.Budget, "max_products", 20)
    found = fl.minimize(factorization, FACTORS)
    assert not found.success and found.certificate.obstacle == "budget"
    assert "max_hvp" not in found.certificate.reason and "fallline.certify" in found.certificate.reason


def decay_network(torch):
    """A network u(t) with a rate k, and the loss of u′ = −k·u on data whose rate is 1.5."""
    torch.manual_seed(0)
    t = torch.linspace(0, 2, 40)[:, None].requires_grad_()
    observed = torch.exp(-1.5 * t.detach()) + 0.01 * torch.randn(40, 1)
    network = torch.nn.Sequential(
        torch.nn.Linear(1, 8), torch.nn.Tanh(), torch.nn.Linear(8, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1)
    )
    network.k = torch.nn.Parameter(torch.tensor(0.5))
    calls = []

    def loss(network, k):
        calls.append(None)
        u = network(t)
        (slope,) = torch.autograd.grad(u.sum(), t, create_graph=True)
        return (slope + k * u).square().mean() + (u - observed).square().mean()

    return network, loss, calls


@pytest.mark.slow
def test_a_small_inverse_problem_takes_at_most_ten_times_the_calls_of_lbfgs():
    """The run and its certificate cost at most ten times what PyTorch's L-BFGS needs for the same rate."""
    torch = pytest.importorskip("torch")
    network, loss, calls = decay_network(torch)
    assert fl.minimize(lambda network: loss(network, network.k), network).x.k.item() == pytest.approx(1.5, abs=0.05)
    our_calls = len(calls)
    optimizer = torch.optim.LBFGS(network.parameters(), max_iter=2000, line_search_fn="strong_wolfe")

    def closure():
        optimizer.zero_grad()
        value = loss(network, network.k)
        value.backward()
        return value

    optimizer.step(closure)
    their_calls = len(calls) - our_calls
    assert network.k.item() == pytest.approx(1.5, abs=0.05)
    assert our_calls <= 10 * their_calls


def test_an_unchecked_result_says_so():
    found = fl.minimize(lambda x: x[0] ** 2 - x[1] ** 2 + x[1] ** 4, [1.0, 0.0], certify=False)
    assert found.success and found.certificate is None and "unchecked" in str(found)

    contradiction = LinearConstraint(np.ones((2, 2)), [0, 1], [0, 1])
    assert not fl.minimize(lambda x: x @ x, [1.0, 0.0], constraints=contradiction, certify=False).success
    with pytest.raises(fl.InputError, match="certify"):
        fl.minimize(lambda x: x @ x, [1.0], certify="no")


def test_a_positive_curvature_is_printed_above_its_threshold():
    certificate = fl.certify(lambda x: x[0] ** 2 + 1e-6 * x[1] ** 2, np.zeros(2))
    (row,) = (line for line in str(certificate).splitlines() if "lowest eigenvector" in line)
    assert certificate.is_minimum and float(row.rpartition("tolerance ")[2].rstrip(")")) < certificate.rayleigh


def test_a_rounding_error_along_a_symmetry_is_no_distance():
    """Scaling b, c and 1/d alike changes nothing, so the least eigenvalue is a rounding error of either sign."""
    t = np.linspace(-1.7, 1.7, 23) ** 2
    y = 15 * t + 2 / (0.08 + t / 0.45) + 10 * np.cos(3 * t)
    for start in np.random.default_rng(0).uniform(0.5, 2, (12, 4)):
        found = fl.minimize(lambda p: jnp.sum((p[0] * t + p[1] / (p[2] + t / p[3]) - y) ** 2), start, lower=1e-5)
        assert found.success, found.status
