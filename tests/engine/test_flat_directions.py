"""A flat end is a success only for a reason: a symmetry, an edge, an unused variable, or one behind a hinge."""

import itertools

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy import stats
from scipy.optimize import LinearConstraint, NonlinearConstraint, least_squares, minimize
from statsmodels.datasets import longley

import fallline as fl
from fallline._engine.flat_directions import search_behind_edge

pytestmark = pytest.mark.slow

TIMES = np.linspace(0, 10, 40)
WAVELENGTHS = np.linspace(400, 700, 151)
ROUTES = ["jax", "numpy", "residuals"]


def fit_by(route, model, x, y, start, **options):
    """Return the solution of a fit and its sum of squares. `model` takes the array library as its last argument."""
    problems = {
        "jax": lambda p: jnp.sum((model(p, x, jnp) - y) ** 2),
        "numpy": lambda p: np.sum((model(np.asarray(p), x, np) - y) ** 2),
        "residuals": fl.Residuals(lambda p, x: model(p, x, jnp), x, y),
    }
    with np.errstate(all="ignore"):
        solution = fl.minimize(problems[route], np.array(start, float), **options)
        return solution, problems["numpy"](solution.x)


def exponential(p, t, xp):
    return p[0] * xp.exp(-t / p[1]) + p[2]


def peak(p, x, xp):
    return p[0] * xp.exp(-((x - p[1]) ** 2) / (2 * p[2] ** 2)) + p[3]


def noise(n):
    return np.random.default_rng(0).normal(0, 0.05, n)


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(("time_constant", "start"), [(-5, [1, 1, 1]), (2, [1, 1000, 0])])
def test_an_exponential_that_has_become_a_straight_line_comes_back(route, time_constant, start):
    truth = [3, time_constant, 1]
    solution, _ = fit_by(route, exponential, TIMES, exponential(truth, TIMES, np), start)
    assert solution.success
    np.testing.assert_allclose(solution.x, truth, rtol=1e-4)


def saturated_step(p, x, xp):
    return p[0] * xp.tanh(p[1] * x + p[2]) + p[3]


def power_law(p, t, xp):
    return p[0] * (t + 1) ** p[1] + p[2]


# The model, its inputs, and parameters that a run from ones misses in a flat direction.
FLAT_ENDS = {
    "dormant": (saturated_step, WAVELENGTHS, [2, 0.02, -11, 1]),
    "runaway": (exponential, TIMES, [3, -5, 1]),
}


@pytest.mark.parametrize("kind", FLAT_ENDS)
def test_a_flat_end_under_constraints_needs_a_reason_too(kind):
    model, x, truth = FLAT_ENDS[kind]
    y = model(truth, x, np) + noise(len(x))
    floor = LinearConstraint(np.ones((1, len(truth))), -1e12, np.inf)
    solution, squares = fit_by("jax", model, x, y, np.ones(len(truth)), constraints=floor)
    assert solution.success and squares <= np.sum(noise(len(x)) ** 2)


def test_a_constraint_may_keep_a_peak_from_the_data():
    y = peak([5, 550, 12, 1], WAVELENGTHS, np)
    limits = LinearConstraint(np.eye(4)[1:3], 0.5, 3)
    solution, _ = fit_by("jax", peak, WAVELENGTHS, y, np.ones(4), constraints=limits)
    assert solution.success and solution.x[3] == pytest.approx(y.mean())


@pytest.mark.parametrize("kind", FLAT_ENDS)
def test_a_flat_end_is_no_success_under_vmap(kind, x64):
    model, x, truth = FLAT_ENDS[kind]
    y = model(truth, x, np) + noise(len(x))
    starts = jnp.array([np.ones(len(truth)), truth])
    solutions = jax.vmap(lambda start: fl.minimize(lambda p: jnp.sum((model(p, x, jnp) - y) ** 2), start))(starts)
    assert solutions.success.tolist() == [False, True]


@pytest.mark.extended
def test_collinear_columns_an_unused_variable_and_a_quartic_keep_their_success_inside_jit(x64):
    prices = 1e6 * (np.arange(40) % 2 + 1 + noise(40))

    def loss(p):
        return jnp.mean((p[0] + p[1:3][np.arange(40) % 2] - prices) ** 2) + 1e6 * p[3] ** 4

    assert jax.jit(lambda start: fl.minimize(loss, start))(jnp.zeros(5)).success


def test_a_power_law_that_has_become_a_logarithm_is_no_success():
    y = power_law([-8, -0.5, 9], TIMES, np) + noise(40) / 5
    solution, squares = fit_by("numpy", power_law, TIMES, y, np.ones(3))
    assert not solution.success or squares < 0.01


def test_a_peak_that_has_become_a_parabola_is_no_success():
    """The data are flatter at the top than any Gaussian, so height and width grow along a curved valley."""
    solution, _ = fit_by("jax", peak, TIMES, 30 - (TIMES - 5) ** 2 - 0.01 * (TIMES - 5) ** 4, [1, 5, 2, 0])
    assert not solution.success
    assert solution.certificate.obstacle == "asymptote"


@pytest.mark.parametrize("route", ROUTES)
def test_a_peak_that_never_reached_the_data_is_moved_there(route):
    measured = peak([5, 550, 12, 1], WAVELENGTHS, np) + noise(151)
    solution, squares = fit_by(route, peak, WAVELENGTHS, measured, np.ones(4))
    assert solution.success
    assert squares < 0.99 * np.sum((measured - measured.mean()) ** 2)


@pytest.mark.parametrize("seed", [0, 1])
def test_a_component_that_was_dead_from_the_start_gets_its_group(seed):
    random = np.random.default_rng(seed)
    waits = np.r_[random.normal(55, 6, 100), random.normal(80, 6, 170)]

    def loss(p):
        densities = jax.scipy.stats.norm.logpdf(waits[:, None], p["means"], jnp.exp(p["log_scales"]))
        return -jax.nn.logsumexp(jax.nn.log_softmax(p["logits"]) + densities, axis=1).sum()

    solution = fl.minimize(loss, {"logits": np.zeros(2), "means": np.array([0.0, 1.0]), "log_scales": np.zeros(2)})

    assert solution.success
    assert solution.value < -stats.norm.logpdf(waits, waits.mean(), waits.std()).sum() - 10
    np.testing.assert_allclose(np.sort(solution.x["means"]), [55, 80], atol=2)


COUNTS = np.random.default_rng(1).poisson(np.repeat([200, 300], [150, 100])).astype(float)


def poisson_mixture(p):
    log_densities = jax.scipy.stats.poisson.logpmf(COUNTS[:, None], jnp.exp(p[2:]))
    return -jax.nn.logsumexp(jax.nn.log_softmax(p[:2]) + log_densities, axis=1).sum()


@pytest.mark.parametrize("second_log_rate", [0.0, 1.0])
def test_a_dead_component_finds_data_whose_range_is_narrow(second_log_rate):
    solution = fl.minimize(poisson_mixture, np.array([0, 0, 0, second_log_rate]))
    assert solution.success
    np.testing.assert_allclose(np.sort(np.exp(solution.x[2:])), [200, 300], rtol=0.02)


@pytest.mark.extended
def test_a_dead_component_is_no_success_inside_jit(x32):
    solution = jax.jit(lambda start: fl.minimize(poisson_mixture, start))(jnp.array([0.0, 0.0, 0.0, 5.0]))
    assert not solution.success or solution.value < 1200


def test_a_dead_component_whose_weight_is_on_its_bound_gets_its_group():
    heights = np.random.default_rng(0).normal(np.repeat([160, 185], 100), 5)

    def loss(p):
        densities = jax.scipy.stats.norm.pdf(heights[:, None], p[1::2], p[2::2])
        return -jnp.log(densities @ jnp.array([p[0], 1 - p[0]])).sum()

    lower, upper = np.array([0, -np.inf, 0.1, -np.inf, 0.1]), np.array([1] + [np.inf] * 4)
    solution = fl.minimize(loss, np.array([0.5, 170, 10, 0, 1]), lower=lower, upper=upper)

    assert solution.success
    np.testing.assert_allclose(np.sort(solution.x[1::2]), [160, 185], atol=2)


@pytest.mark.parametrize("center", [80, 400])
def test_a_second_peak_outside_the_data_is_moved_there(center):
    def two_peaks(p, x, xp):
        return p[0] * xp.exp(-(((x - p[1]) / p[2]) ** 2)) + p[3] * xp.exp(-(((x - p[4]) / p[5]) ** 2))

    x = np.linspace(100, 200, 101)
    y = two_peaks([5, 130, 6, 3, 170, 5], x, np) + noise(101)
    solution, squares = fit_by("numpy", two_peaks, x, y, [4, 128, 5, 1, center, 3])
    assert solution.success and squares <= np.sum(noise(101) ** 2)


def test_a_sigmoid_that_has_become_a_line_is_no_success_although_its_valley_is_slow():
    def sigmoid(p, t, xp):
        return p[0] / (1 + xp.exp(-(t - p[1]) / p[2])) + p[3]

    years = np.linspace(1950, 2020, 71)
    solution, squares = fit_by("numpy", sigmoid, years, sigmoid([50, 1990, 6, 10], years, np) + noise(71), np.ones(4))
    assert not solution.success or squares < 1


@pytest.mark.parametrize("seed", [1, 4])
def test_an_exponential_that_has_become_a_line_in_rounding_noise_is_no_success(seed):
    """PyTorch computes in the float32 of the data, although the parameters have float64."""
    torch = pytest.importorskip("torch")
    times = torch.linspace(0, 8, 30)
    y = 2 * torch.exp(times / 4) + 0.05 * torch.randn(30, generator=torch.Generator().manual_seed(seed))
    solution = fl.minimize(lambda p: ((exponential(p, times, torch) - y) ** 2).sum(), torch.ones(3).double())
    assert not solution.success or solution.value < 1


def saturation(p, t, xp):
    return p[0] * (1 - xp.exp(-p[1] * t)) + p[2]


@pytest.mark.extended
@pytest.mark.parametrize(("model", "truth"), [(saturation, [-2, -0.2, 5]), (power_law, [-8, -0.5, 9])])
def test_a_valley_that_float32_cannot_follow_is_no_success_under_vmap(x32, model, truth):
    y = model(truth, TIMES, np) + noise(40)
    starts = jnp.array([[1, 1, 1], [1, 0.1, 0], truth])
    solutions = jax.vmap(lambda start: fl.minimize(lambda p: jnp.sum((model(p, TIMES, jnp) - y) ** 2), start))(starts)
    assert solutions.success.tolist() == (solutions.value < 0.2).tolist()


@pytest.mark.extended
def test_a_decay_that_has_become_a_constant_is_no_success_under_vmap(x32):
    times = np.linspace(1, 10, 30)

    def solve(y):
        return fl.minimize(lambda p: jnp.sum((p[0] * p[1] * jnp.exp(-times / p[2]) - y) ** 2), jnp.array([1.0, 2, 3]))

    solutions = jax.vmap(solve)(jnp.array(10.0 ** np.arange(6)[:, None] * (np.exp(-times / 4) + noise(30) / 5)))
    assert solutions.success.tolist() == (abs(solutions.x[:, 2] - 4) < 0.2).tolist()


def test_the_certificate_of_a_numpy_loss_takes_one_hessian_if_its_error_is_tiny():
    n, calls = 80, []

    def loss(x):
        calls.append(None)
        return np.sum(np.exp(np.asarray(x)) - x) + np.sum(np.diff(x) ** 2)

    assert fl.certify(loss, np.zeros(n)).is_minimum
    assert len(calls) < 1.5 * n**2


@pytest.mark.parametrize("term", [lambda a, b: -3 * abs(a * b), lambda a, b: -3 * min(a, b, 0) * min(max(a, b), 0)])
def test_a_sampled_error_of_the_hessian_hides_no_saddle_in_two_of_many_variables(term):
    assert not fl.certify(lambda x: 1 + np.sum(np.asarray(x) ** 2) + term(x[3], x[40]), np.zeros(60)).is_minimum


def test_a_separated_softmax_with_nonnegative_weights_is_no_success():
    random = np.random.default_rng(6)
    labels = np.arange(120) % 4
    features = random.normal(size=(120, 4)) + random.normal(size=(4, 4))[labels] * 0.7
    features[labels == 0] += random.choice([-1, 1], 4) * 10
    features = np.c_[features, np.ones(120)]

    def loss(weights, features, labels):
        return optax.softmax_cross_entropy_with_integer_labels(features @ weights, labels).mean()

    solution = fl.minimize(loss, np.zeros((5, 4)), args=(features, labels), lower=0)

    assert not solution.success
    assert solution.certificate.obstacle == "asymptote"


def test_an_orthogonal_layer_that_crosses_a_jump_is_no_success():
    """Orthonormal rows cannot go below -11, but the parametrization rounds its diagonal to integers."""
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    variances = torch.arange(1.0, 7.0)
    layer = torch.nn.utils.parametrizations.orthogonal(torch.nn.Linear(6, 2, bias=False))

    solution = fl.minimize(lambda layer: -(layer.weight.square() * variances).sum(), layer)

    assert not solution.success or solution.value == pytest.approx(-11, rel=1e-4)


@pytest.mark.extended
@pytest.mark.parametrize("num_factors", [3, 4])
def test_a_flat_saddle_is_left_inside_jit_and_vmap(num_factors):
    def solve(start):
        solution = fl.minimize(lambda w: (jnp.prod(w[1:]) - 1) ** 2 + (w[0] - 2) ** 2, start)
        return solution.value, solution.success

    starts = jnp.zeros((2, num_factors + 1)).at[1].set(0.9)
    for values, successes in (jax.jit(solve)(starts[0]), jax.vmap(solve)(starts)):
        assert np.all(successes)
        assert np.all(values < 1e-6)


HARMLESS = {
    "unused": (lambda p, t, xp: p[0] * t + p[1], [2, 1, 0], [1, 1, 1]),
    "dead unit": (lambda p, t, xp: p[0] * t + p[1] * xp.maximum(p[2] * t + p[3], 0) ** 2, [2, 0, 0, 0], [1, 1, -1, -5]),
    "large sum": (lambda p, t, xp: (p[0] + p[1]) * t, [1e4, 1e4], [1, 1]),
    "large product": (lambda p, t, xp: 1e-8 * p[0] * p[1] * t, [1e4, 2e4], [1, 1]),
    "wall": (lambda p, t, xp: xp.where(xp.abs(p[1]) < 10, p[0] * t, 1e5), [2, 0], [1, 0]),
}


@pytest.mark.extended
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("name", HARMLESS)
def test_a_flat_direction_with_a_reason_keeps_its_success(route, name):
    model, truth, start = HARMLESS[name]
    solution, squares = fit_by(route, model, TIMES, model(np.array(truth), TIMES, np) + noise(40), start)
    assert solution.success
    assert squares <= np.sum(noise(40) ** 2)


@pytest.mark.parametrize("start", [(-28.0, 1.0, 1.4), (-30.0, 1.0, 1.0), (-100.0, 1.0, 0.0)])
def test_a_term_that_is_switched_off_is_tried_with_another_shape(start):
    """A growing exponential only harms the fit of a decay, so its weight 0 is optimal until the rate changes."""
    times = np.linspace(0, 10, 30)
    data = 2 * np.exp(-0.5 * times) + 1

    found = fl.minimize(lambda p: np.sum((np.exp(p[0] + p[1] * times) + p[2] - data) ** 2), np.array(start))

    assert found.success
    np.testing.assert_allclose(found.x, [np.log(2), -0.5, 1], rtol=1e-4)


def test_the_search_behind_an_edge_of_a_softmax_is_short(monkeypatch):
    """Several logits switch off the same probabilities, which have no shape that a search could improve."""
    calls, costs = [], []

    def loss(p):
        calls.append(None)
        weights = np.exp(np.asarray(p[1:]) - np.max(p[1:]))
        return (p[0] - 1) ** 2 + weights @ [1, 2, 3] / weights.sum()

    def counted_search(*arguments):
        calls.clear()
        starts = search_behind_edge(*arguments)
        costs.append(len(calls))
        return starts

    monkeypatch.setattr("fallline._engine.solver.search_behind_edge", counted_search)
    solution = fl.minimize(loss, np.zeros(4))

    assert solution.success and solution.value == pytest.approx(1)
    assert 0 < sum(costs) <= 250


def clusters(num_clusters, dimension):
    """Return the k-means loss of separate clusters far from the origin, and its value at their means."""
    random = np.random.default_rng(0)
    points = random.normal(random.uniform(50, 100, (num_clusters, 1, dimension)), 1, (num_clusters, 30, dimension))

    def loss(centers):
        return ((points.reshape(-1, 1, dimension) - centers) ** 2).sum(axis=2).min(axis=1).sum()

    return loss, loss(points.mean(axis=1))


@pytest.mark.extended
@pytest.mark.parametrize(("route", "shape"), [("jax", (2, 2)), ("numpy", (2, 2)), ("jax", (3, 20))])
def test_a_center_of_k_means_that_was_dead_from_the_start_gets_its_cluster(route, shape):
    loss, least = clusters(*shape)
    start = np.arange(shape[0])[:, None] * np.ones(shape)
    solution = fl.minimize(loss if route == "jax" else lambda centers: loss(np.asarray(centers)), start)
    assert solution.success
    assert solution.value == pytest.approx(least)


@pytest.mark.extended
def test_a_dead_center_of_k_means_is_no_success_under_vmap(x32):
    loss, _ = clusters(2, 2)
    starts = jnp.array([[[0.0, 0], [1, 1]], [[80, 65], [50, 50]]])
    assert jax.vmap(lambda start: fl.minimize(loss, start).success)(starts).tolist() == [False, True]


@pytest.mark.extended
def test_a_dead_unit_keeps_its_success_inside_jit_although_it_could_lower_the_value(x64):
    y = TIMES + np.maximum(TIMES - 5, 0) + noise(40)

    def loss(p):
        return jnp.sum((p[0] * TIMES + p[1] * jax.nn.relu(p[2] * TIMES + p[3]) - y) ** 2)

    assert jax.jit(lambda start: fl.minimize(loss, start))(jnp.array([1.0, 1, -1, -5])).success


@pytest.mark.extended
def test_a_peak_outside_the_data_is_no_success_under_vmap_unless_a_constraint_keeps_it_there(x64):
    y = 3 * np.exp(-((TIMES - 5) ** 2)) + 1 + noise(40)

    def loss(p):
        return jnp.sum((p[0] * jnp.exp(-((TIMES - p[1]) ** 2)) + p[2] - y) ** 2)

    def solve(center, min_center):
        limits = NonlinearConstraint(lambda p: jnp.array([p[0] + p[2], p[1] - min_center]), [-100, 0], [100, 200])
        solution = fl.minimize(loss, jnp.array([1, center, 0]), constraints=limits)
        return solution.success, solution.value

    successes, values = jax.vmap(solve)(jnp.array([40.0, 4.8, 40, 3, 4]), jnp.array([-50.0, -50, 30, -50, -50]))
    assert successes[:3].tolist() == [False, True, True]
    assert values[1] < 0.1

    # From these starts, the first steps may throw the peak out of the data.
    assert np.all(~successes[3:] | (values[3:] < 0.1))


@pytest.mark.extended
def test_one_separated_class_is_no_success_under_vmap_but_an_edge_is(x64):
    random = np.random.default_rng(1)
    labels = np.arange(150) % 3
    overlapping = np.c_[random.normal(size=(150, 4)) + 0.6 * random.normal(size=(3, 4))[labels], np.ones(150)]
    separated = overlapping + np.outer(labels == 0, [8, -8, 8, 8, 0])
    with_pure_dummy = np.c_[(labels == 0) & (np.arange(150) < 30), overlapping[:, 1:]]

    def solve(features):
        def loss(weights):
            return optax.softmax_cross_entropy_with_integer_labels(features @ weights, labels).mean()

        return fl.minimize(loss, jnp.zeros((5, 3))).success

    tables = jnp.array([separated, overlapping, with_pure_dummy, separated * [0, 1, 1, 1, 1]])
    assert jax.vmap(solve)(tables).tolist() == [False, True, True, False]


@pytest.mark.extended
@pytest.mark.parametrize("precision", ["x32", "x64"])
def test_a_separated_class_is_no_success_under_vmap_although_newtons_step_leaves_its_asymptote(request, precision):
    request.getfixturevalue(precision)
    labels = np.arange(150) % 3

    def draw_features(seed):
        random = np.random.default_rng(seed)
        features = random.normal(size=(150, 4)) + 0.6 * random.normal(size=(3, 4))[labels]
        features[labels == 0] += 8 * random.choice([-1, 1], 4)
        return np.c_[features, np.ones(150)]

    def solve(features):
        def loss(weights):
            return optax.softmax_cross_entropy_with_integer_labels(features @ weights, labels).mean()

        return fl.minimize(loss, jnp.zeros((5, 3))).success

    assert not jax.vmap(solve)(jnp.array([draw_features(seed) for seed in (2, 6, 7)])).any()


@pytest.mark.extended
def test_peanos_saddle_is_no_success_under_vmap_but_a_level_parabola_is(x32):
    def solve(factor):
        return fl.minimize(lambda p: (p[1] - p[0] ** 2) * (p[1] - factor * p[0] ** 2), jnp.zeros(2)).success

    assert jax.vmap(solve)(jnp.array([2.0, 1.0])).tolist() == [False, True]


def peano(p, factor):
    return 1 + (p[1] - p[0] ** 2) * (p[1] - factor * p[0] ** 2)


@pytest.mark.extended
def test_peanos_saddle_is_no_success_under_vmap_beside_a_kink(x64):
    def solve(factor):
        return fl.minimize(lambda p: peano(p, factor) + optax.huber_loss(p[2] - TIMES).mean(), jnp.zeros(3)).success

    assert jax.vmap(solve)(jnp.array([2.0, 1.0])).tolist() == [False, True]


@pytest.mark.extended
def test_a_flat_saddle_along_a_curved_constraint_is_no_success_under_vmap(x64):
    parabola = NonlinearConstraint(lambda p: p[1] - p[0] ** 2, 0, 0)

    def solve(cubic, quartic, first):
        def loss(p):
            return 1 + p[1] - p[0] ** 2 + cubic * p[0] ** 3 + quartic * p[0] ** 4 + p[2] ** 2

        return fl.minimize(loss, jnp.array([first, first**2, 1]), constraints=parabola).success

    successes = jax.vmap(solve)(jnp.array([0.0, 0, 1]), jnp.array([-1.0, 1, 0]), jnp.array([0.0, 0, 1]))
    assert successes.tolist() == [False, True, False]


@pytest.mark.extended
@pytest.mark.parametrize("obstacle", ["constraints", "kink"])
def test_a_separated_class_is_no_success_under_vmap_with_constraints_or_a_kink(x64, obstacle):
    random = np.random.default_rng(0)
    labels = np.arange(150) % 3
    overlapping = np.c_[random.normal(size=(150, 4)) + 0.6 * random.normal(size=(3, 4))[labels], np.ones(150)]
    separated = overlapping + np.outer(labels == 0, [8, -8, 8, 8, 0])
    zero_sums = LinearConstraint(np.c_[np.kron(np.eye(5), np.ones(3)), np.zeros(5)], 0, 0)
    options = {"constraints": zero_sums} if obstacle == "constraints" else {}
    penalty = optax.huber_loss if obstacle == "kink" else jnp.square

    def solve(features):
        def loss(p):
            losses = optax.softmax_cross_entropy_with_integer_labels(features @ p[:15].reshape(5, 3), labels)
            return losses.mean() + penalty(p[15] - TIMES).mean()

        return fl.minimize(loss, jnp.zeros(16), **options).success

    assert jax.vmap(solve)(jnp.array([separated, overlapping])).tolist() == [False, True]


@pytest.mark.extended
def test_a_repeated_eigenvalue_keeps_its_success_on_the_sphere_under_vmap(x32):
    sphere = NonlinearConstraint(lambda x: x @ x, 1, 1)

    def solve(eigenvalues):
        return fl.minimize(lambda x: eigenvalues @ x**2, jnp.arange(1.0, 5), constraints=sphere)

    solutions = jax.vmap(solve)(jnp.array([[1.0, 1, 2, 3], [1, 1, 1, 3]]))
    assert solutions.success.all()
    np.testing.assert_allclose(solutions.value, 1, rtol=1e-4)


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("unit", [1e-7, 1e-19, 1e9])
def test_a_time_constant_of_one_finds_a_decay_in_other_units(unit, route):
    y = exponential([5, 2, 1], TIMES, np)
    solution, _ = fit_by(route, exponential, unit * TIMES, y, np.ones(3))
    assert solution.success
    np.testing.assert_allclose(solution.x, [5, 2 * unit, 1], rtol=1e-4)


@pytest.mark.extended
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("unit", [1e-7, 1e-19, 1e9])
def test_a_peak_with_a_width_of_one_ends_at_a_minimum_among_data_in_other_units(unit, route):
    y = peak([5, 3, 0.7, 1], TIMES, np) + noise(40)
    solution, _ = fit_by(route, peak, unit * TIMES, y, np.ones(4))
    assert solution.success
    assert 0 < solution.x[1] / unit < 10
    assert 0.1 < abs(solution.x[2]) / unit < 10


@pytest.mark.extended
def test_a_peak_far_wider_than_the_data_is_no_success_under_vmap(x32):
    y = peak([5, 3, 0.7, 1], TIMES, np) + noise(40)

    def solve(unit):
        start = jnp.array([1.0, 2, 1, 1])
        return fl.minimize(lambda p: jnp.sum((peak(p, unit * TIMES, jnp) - y) ** 2), start).success

    assert jax.vmap(solve)(jnp.array([1e-7, 1e-12, 1])).tolist() == [False, False, True]


@pytest.mark.parametrize("route", ROUTES)
def test_a_vector_that_is_normalized_with_a_small_constant_keeps_its_success(route):
    def wave(p, t, xp):
        return p[2] * (p[0] * xp.cos(t) + p[1] * xp.sin(t)) / (xp.sqrt(p[0] ** 2 + p[1] ** 2) + 1e-6)

    solution, squares = fit_by(route, wave, TIMES, np.sin(TIMES + 1) + noise(40), [1, 1, 1])
    assert solution.success
    assert squares <= np.sum(noise(40) ** 2)


def test_a_rate_with_a_weak_effect_is_not_tried_at_sizes_that_would_stall_an_integrator():
    y = 100 * np.exp(-0.2 * TIMES) + noise(40)
    rates = []

    def loss(p):
        rates.append(float(p[2]))
        return np.sum((p[0] * p[1] * np.exp(-p[2] * TIMES) - y) ** 2)

    with np.errstate(all="ignore"):
        assert fl.minimize(loss, np.array([5, 5, 1e-4])).success
    assert max(rates) <= 1e5


@pytest.mark.parametrize(
    ("rate", "start"),
    [
        (lambda p: p[1] - p[2], [1, 1, 0.5]),
        (lambda p: p[1] * np.exp(p[2]), [1, 1, 1.0]),
        (lambda p: p[1] * p[2] + p[3], [1, 1, 1, 1.0]),
    ],
)
def test_redundant_rates_are_not_tried_at_sizes_that_would_stall_an_integrator(rate, start):
    y = 3 * np.exp(-0.7 * TIMES) + noise(40)
    rates = []

    def loss(p):
        rates.append(abs(float(rate(p))))
        return np.sum((p[0] * np.exp(-rates[-1] * TIMES) - y) ** 2)

    assert fl.minimize(loss, np.array(start)).success
    assert max(rates) <= 1e5


def cutoff(p, frequencies, xp):
    return p[0] / xp.sqrt(1 + (frequencies / p[1]) ** 2)


@pytest.mark.extended
@pytest.mark.parametrize(("unit", "height"), [(1e-6, 1e5), (1e-9, 1e-12)])
@pytest.mark.parametrize(("model", "truth"), [(peak, [5, 4, 0.8, 1]), (cutoff, [5, 2])])
def test_a_constant_is_no_success_if_the_heights_have_other_units_too(model, truth, unit, height):
    y = height * (model(truth, TIMES, np) + noise(40))
    solution, squares = fit_by("numpy", model, unit * TIMES, y, np.ones(len(truth)))
    assert not solution.success or squares < 0.9 * np.sum((y - y.mean()) ** 2)


def decay(p, t, xp):
    return p[0] * xp.exp(-p[1] * t) + p[2]


def saturation(p, t, xp):
    return p[0] * t / (p[1] + t)


def hill(p, t, xp):
    return p[0] * t**2 / (p[1] ** 2 + t**2)


def logistic(p, t, xp):
    return p[0] * (1 + xp.tanh((t - p[1]) * p[2] / 2)) / 2


@pytest.mark.parametrize(
    ("model", "truth", "unit", "height"),
    [
        (decay, [5, 0.5, 1], 1e-9, 1e-12),
        (decay, [5, 0.5, 1], 1e9, 1e-12),
        (saturation, [5, 2], 1e-9, 1e-12),
        (cutoff, [5, 2], 1e-9, 1e-12),
        (hill, [3, 2], 1e-8, 1e-11),
    ],
)
def test_a_numpy_fit_of_tiny_data_is_found_from_ones(model, truth, unit, height):
    y = height * (model(truth, TIMES, np) + noise(40))
    solution, squares = fit_by("numpy", model, unit * TIMES, y, np.ones(len(truth)))
    assert solution.success
    assert squares <= height**2 * np.sum(noise(40) ** 2)


@pytest.mark.parametrize("height", [1e-12, 1])
def test_a_position_and_a_rate_in_other_units_do_not_succeed_as_a_constant(height):
    y = height * (logistic([5, 4, 1.2], TIMES, np) + noise(40))
    solution, squares = fit_by("numpy", logistic, 1e-9 * TIMES, y, np.ones(3))
    assert not solution.success or squares <= height**2 * np.sum(noise(40) ** 2)


@pytest.mark.extended
def test_a_peak_outside_the_data_is_no_success_in_jit_beside_hundreds_of_variables(x64):
    y = peak([5, 550, 12, 1], WAVELENGTHS, np) + noise(151)

    def loss(p):
        return jnp.sum((peak(p[:4], WAVELENGTHS, jnp) - y) ** 2) + jnp.sum((p[4:] - 2) ** 2)

    solve = jax.jit(lambda start: fl.minimize(loss, start).success)
    assert not solve(jnp.ones(300))
    assert solve(jnp.ones(300).at[1:3].set(jnp.array([545.0, 10])))


@pytest.mark.extended
def test_a_rotated_saddle_among_hundreds_of_variables_is_no_success_in_jit(x32):
    rotation, _ = np.linalg.qr(np.random.default_rng(0).standard_normal((250, 250)))

    @jax.jit
    def solve(factor):
        def loss(x):
            p = rotation @ x
            return peano(p, factor) + p[2:] @ p[2:]

        return fl.minimize(loss, jnp.zeros(250)).success

    assert not solve(2.0)
    assert solve(1.0)


@pytest.mark.extended
def test_one_wrong_curve_among_eighty_is_no_success_in_jit(x32):
    @jax.jit
    def solve(times, curves, height):
        def loss(p):
            return jnp.sum((exponential(p[..., None], times, jnp) - curves) ** 2)

        return fl.minimize(loss, jnp.ones((3, 80)).at[0].set(height), steps=3000).success

    times = np.tile(TIMES, (80, 1))
    curves = np.tile(exponential([-2, 3, 1], TIMES, np) + noise(40), (80, 1))
    is_last = np.arange(80)[:, None] == 79

    assert solve(times, curves, -1.0)
    assert not solve(times, np.where(is_last, 1 + 2 * TIMES + 0.02 * TIMES**2, curves), -1.0)
    assert not solve(np.where(is_last, 1e-9 * times, times), curves, -1.0)


def lorentzian(p, t, xp):
    return p[0] / (1 + ((t - p[1]) / p[2]) ** 2) + p[3]


PARABOLA = 3 - 0.1 * (TIMES - 5) ** 2


@pytest.mark.extended
@pytest.mark.parametrize("num_curves", [2, 60])
def test_a_lorentzian_that_has_become_a_parabola_or_a_line_is_no_success_in_jit(x32, num_curves):
    @jax.jit
    def solve(times, curves):
        def loss(p):
            return jnp.sum((lorentzian(p[..., None], times, jnp) - curves) ** 2)

        solution = fl.minimize(loss, jnp.outer(jnp.array([2, 5, 1, 0.5]), jnp.ones(num_curves)))
        return solution.success, solution.x[:, -1]

    times = np.tile(TIMES, (num_curves, 1))
    curves = np.tile(lorentzian([2.5, 5.2, 1.1, 0.5], TIMES, np) + noise(40), (num_curves, 1))
    is_last = np.arange(num_curves)[:, None] == num_curves - 1

    assert solve(times, curves)[0]
    assert not solve(times, np.where(is_last, PARABOLA, curves))[0]
    for offset in (20, 1e3, 1e5):
        success, (_, position, _, _) = solve(times + offset * is_last, curves)
        assert not success or abs(position - offset - 5) < 20


@pytest.mark.extended
def test_a_lorentzian_that_has_become_a_parabola_is_no_success_in_float32(x32):
    solution = fl.minimize(lambda p: jnp.sum((lorentzian(p, TIMES, jnp) - PARABOLA) ** 2), jnp.array([2, 5, 1, 0.5]))
    assert not solution.success
    assert solution.certificate.obstacle == "asymptote"


def factorize(matrix, factors):
    solution = fl.minimize(lambda p: jnp.sum((p[: len(matrix)] @ p[len(matrix) :].T - matrix) ** 2), factors)
    return solution.success, solution.value


def least_error(matrix, rank):
    return np.sum(np.linalg.svd(matrix, compute_uv=False)[rank:] ** 2)


@pytest.mark.extended
def test_a_factorization_of_data_with_an_offset_reaches_the_svd_in_jit(x32):
    solve = jax.jit(factorize)
    for seed in range(15, 20):
        random = np.random.default_rng(seed)
        matrix = 1000 + random.normal(size=(60, 50))
        success, value = solve(matrix, 0.01 * random.normal(size=(110, 3)))
        assert success
        assert value == pytest.approx(least_error(matrix, 3), rel=1e-4)


@pytest.mark.extended
def test_a_radius_that_noise_has_shrunk_does_not_end_a_factorization_in_jit(x32):
    """Without a long step at their end, these runs can stop 0.4% to 11% above the least error."""
    solve = jax.jit(factorize)
    for seed in (47, 59, 62):
        random = np.random.default_rng(seed)
        matrix = 1000 + random.normal(size=(60, 50))
        success, value = solve(matrix, 0.01 * random.normal(size=(110, 3)))
        assert success
        assert value == pytest.approx(least_error(matrix, 3), rel=1e-3)


@pytest.mark.extended
@pytest.mark.parametrize(("solve", "num_rows"), [(factorize, 12), (jax.jit(factorize), 12), (jax.jit(factorize), 120)])
def test_factors_that_hide_tiny_data_in_their_rounding_errors_are_no_success(x32, solve, num_rows):
    random = np.random.default_rng(0)
    matrix = random.random((num_rows, 2)) @ random.random((2, 10)) + 0.05 * random.random((num_rows, 10))
    factors = jnp.asarray(random.random((num_rows + 10, 2)), jnp.float32)
    for unit in (1e-6, 1e-9):
        success, value = solve(unit * matrix, factors)
        assert not success or value < 2 * least_error(unit * matrix, 2)
    for unit in (1e6, 1, 0):  # Large factors of large data, and any that cancel for zeros, are right.
        assert solve(unit * matrix, factors)[0]


@pytest.mark.extended
def test_a_function_that_ignores_its_scale_keeps_its_success_under_vmap(x32):
    matrices = np.random.default_rng(0).normal(size=(4, 5, 5))
    matrices += matrices.mT
    solution = jax.vmap(lambda a: fl.minimize(lambda x: x @ a @ x / (x @ x + 1e-8), jnp.ones(5)))(matrices)
    assert solution.success.all()
    np.testing.assert_allclose(solution.value, np.linalg.eigvalsh(matrices)[:, 0], rtol=1e-5)


@pytest.mark.extended
def test_the_probes_of_a_large_regular_minimum_in_jit_are_finite(x32):
    points = []

    def loss(x):
        jax.debug.callback(points.append, x)
        return jnp.sum(jnp.linspace(1, 2, 250) * (x - 1) ** 2 + 0.1 * (x - 0.7) ** 4) + 1

    assert jax.jit(lambda start: fl.minimize(loss, start).success)(jnp.zeros(250))
    jax.effects_barrier()
    assert points and all(np.isfinite(point).all() for point in points)


@pytest.mark.extended
def test_a_deep_linear_network_leaves_zero_in_jit(x32):
    target = np.random.default_rng(0).standard_normal((8, 8))
    solve = jax.jit(lambda start: fl.minimize(lambda w: jnp.sum((w[0] @ w[1] @ w[2] @ w[3] - target) ** 2), start))
    assert solve(jnp.zeros((4, 8, 8))).value < 1e-6


@pytest.mark.parametrize("height", [1e-15, 1e-8])
def test_a_tiny_pulse_does_not_end_as_a_spike_on_the_first_point(height):
    def pulse(p, t, xp):
        return p[0] * xp.exp(-t / p[1]) * (1 - xp.exp(-t * p[2]))

    y = height * (pulse([5, 4, 1.5], 0.1 + TIMES, np) + noise(40))
    solution, squares = fit_by("numpy", pulse, 0.1 + TIMES, y, np.ones(3))
    assert solution.success
    assert squares <= height**2 * np.sum(noise(40) ** 2)


def test_an_exception_at_a_far_probe_loses_no_result():
    y = decay([3, 0.7, 0], TIMES, np) + noise(40)
    refused = []

    def model(p, t, xp):
        if min(p) <= 0.01:
            refused.append(p)
            raise IndexError("The integration has failed.")
        return p[0] * xp.exp(-t * p[1] / p[2])

    solution, squares = fit_by("numpy", model, TIMES, y, [2.5, 1, 1.5])
    assert refused
    assert solution.success
    assert squares <= np.sum(noise(40) ** 2)


@pytest.mark.parametrize("num_failures", [1, 2, 3, np.inf])
def test_an_exception_that_no_point_causes_is_raised_from_the_last_probe_too(num_failures):
    calls, failing_call = [], np.inf

    def loss(p):
        calls.append(np.asarray(p))
        if failing_call <= len(calls) < failing_call + num_failures:
            raise TimeoutError("The simulation is gone.")
        return (calls[-1][0] * calls[-1][1] - 2) ** 2 + 1

    fl.minimize(loss, np.ones(2))
    failing_call = len(calls) - 10
    calls.clear()
    with pytest.raises(Exception, match="simulation is gone"):
        fl.minimize(loss, np.ones(2))


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("wall", [0.2, 30])
@pytest.mark.parametrize("constraints", [(), LinearConstraint([0, 1, 1], 0, 0)])
def test_an_inflection_point_of_a_numpy_function_is_no_success(sign, wall, constraints):
    def loss(p):
        return sign * p[0] ** 3 + p[1:] @ p[1:] + 1 if abs(float(p[0])) < wall else np.nan

    with np.errstate(all="ignore"):
        assert not fl.minimize(loss, np.zeros(3), constraints=constraints).success


def test_an_exception_that_blocks_the_way_from_a_saddle_is_raised():
    def loss(p):
        if abs(float(p[0])) > 0.3:
            raise TimeoutError("The simulation is too slow.")
        return p[0] ** 3 + p[1] ** 2 + 1

    with pytest.raises(Exception, match="too slow"):
        fl.minimize(loss, np.zeros(2))


def test_a_width_that_the_fit_determines_is_not_scaled_although_the_first_height_is_zero():
    y = peak([5, 4, 0.8, 0], TIMES, np) + noise(40)
    widths = []

    def loss(p):
        widths.append(abs(float(p[2])))
        return np.sum((peak([p[0], 4, p[2], p[1] + p[3]], TIMES, np) - y) ** 2)

    assert fl.minimize(loss, np.array([0, 0, 1.0, 0])).success
    assert max(widths) < 1e5


@pytest.mark.extended
@pytest.mark.parametrize("route", [*ROUTES, "jit"])
def test_a_peak_outside_tiny_data_is_no_exact_fit(route, x64):
    y = 1e-12 * (peak([5, 550, 12, 1], WAVELENGTHS, np) + noise(151))
    if route == "jit":
        solve = jax.jit(lambda start: fl.minimize(lambda p: jnp.sum((peak(p, WAVELENGTHS, jnp) - y) ** 2), start))
        assert not solve(jnp.ones(4)).success
    else:
        solution, squares = fit_by(route, peak, WAVELENGTHS, y, np.ones(4))
        assert not solution.success or squares < 0.95 * np.sum((y - y.mean()) ** 2)


def test_the_logit_of_a_rare_component_is_not_in_the_wrong_units():
    random = np.random.default_rng(0)
    data = np.r_[random.normal(0, 1, 96), random.normal(20, 1, 4)]

    def loss(p):
        return 1e4 - jax.nn.logsumexp(jax.nn.log_softmax(p[:2]) - (data[:, None] - p[2:]) ** 2 / 2, axis=1).sum()

    solution = fl.minimize(loss, np.array([0.0, 0, 1, 19]))
    assert solution.success
    np.testing.assert_allclose(jax.nn.softmax(solution.x[:2]), [0.96, 0.04], rtol=1e-3)


def fit_in_jit(model, times, start):
    return jax.jit(lambda y: fl.minimize(lambda p: jnp.sum((model(p, times, jnp) - y) ** 2), jnp.array(start)))


@pytest.mark.extended
def test_an_offset_does_not_excuse_an_exponential_that_has_become_a_line_in_jit(x32):
    def decay(p, t, xp):
        return p[0] * xp.exp(-p[1] * t) + p[2]

    solve = fit_in_jit(decay, TIMES, [1, 0.1, 1])
    for true in ([50, 0.01, 500], [50, 0.01, 5000], [5000, 0.1, 3e6]):
        solution = solve(decay(true, TIMES, np) + 0.015 * np.random.default_rng(0).standard_normal(TIMES.size))
        assert not solution.success or solution.x[1] == pytest.approx(true[1], rel=0.2)
    assert solve(decay([5, 0.4, 2], TIMES, np)).success


@pytest.mark.extended
def test_an_offset_does_not_excuse_a_peak_outside_the_data_in_jit(x32):
    def peak(p, t, xp):
        return p[0] * xp.exp(-0.5 * ((t - p[1]) / p[2]) ** 2) + p[3]

    times = np.linspace(20, 30, 60)
    for start, true in (([1.0, 0, 1, 0], [300, 24, 2, 3e5]), ([1.0, 25, 1, 0], [300, 25, 9, 1.3e6])):
        solution = fit_in_jit(peak, times, start)(peak(true, times, np))
        assert not solution.success or solution.x[1] == pytest.approx(true[1], abs=1)


@pytest.mark.extended
def test_a_factorization_of_large_data_leaves_the_saddle_near_its_start_in_jit(x32):
    random = np.random.default_rng(0)
    matrix = 1e6 * (random.normal(size=(70, 2)) @ random.normal(size=(2, 40)) + 0.1 * random.normal(size=(70, 40)))
    success, value = jax.jit(factorize)(matrix, 0.1 * random.normal(size=(110, 2)))
    assert success
    assert value == pytest.approx(least_error(matrix, 2), rel=1e-4)


@pytest.mark.extended
def test_small_entries_do_not_make_the_symmetry_of_large_factors_a_valley_in_jit(x32):
    solve = jax.jit(factorize)
    for seed in range(6):
        random = np.random.default_rng(seed)
        matrix = 1000 * (np.outer(*random.normal(size=(2, 10))) + 0.001 * random.normal(size=(10, 10)))
        assert solve(matrix, random.normal(size=(20, 1)))[0]


@pytest.mark.extended
def test_a_step_that_has_left_the_data_is_no_success_in_jit(x32):
    def step(p, t, xp):
        return p[0] / (1 + xp.exp(-p[1] * (t - p[2]))) + p[3]

    times = np.linspace(0, 20, 50)
    solve = fit_in_jit(step, times, [1.0, 1, 10, 0])
    for true in ([50, 0.7, 9, 25_000], [3000, 0.2, 25, 2400]):
        solution = solve(step(true, times, np))
        assert not solution.success or solution.x[2] == pytest.approx(true[2], rel=0.05)
    assert solve(step([2, 0.7, 9, 1], times, np)).success


def plain_power(p, t, xp):
    return p[0] * t ** p[1] + p[2]


def two_decays(p, t, xp):
    return p[0] * xp.exp(-p[1] * t) + p[2] * xp.exp(-p[3] * t) + p[4]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("model", "times", "start", "shapes"),
    [
        (plain_power, np.linspace(1, 50, 50), [1, 0.5, 1], [[1, -0.4, 0], [-1, -0.4, 0], [1, -0.15, 0], [1, 0.7, 0]]),
        pytest.param(
            two_decays,
            np.linspace(0, 10, 60),
            [1, 1, 1, 0.1, 0],
            [[1, 2, 1, 0.2, 0], [1, 1.3, 1.8, 0.37, 0], [1, 2.7, 0.4, 0.3, 0]],
            marks=pytest.mark.extended,
        ),
    ],
)
def test_a_fit_that_stalls_in_a_narrow_valley_is_no_success_in_jit(x32, model, times, start, shapes):
    solve = fit_in_jit(model, times, start)
    num_successes = 0
    for shape, height, offset in itertools.product(shapes, (1, 20, 400), (0, 2, 30, 500, 3000, 20_000)):
        curve = height * model(shape, times, np)
        errors = 0.001 * np.ptp(curve) * np.random.default_rng(0).standard_normal(times.size)
        y = (curve + offset * np.ptp(curve) + errors).astype(np.float32)
        solution = solve(y)
        if solution.success:
            num_successes += 1
            x = np.asarray(solution.x, float)
            finished = least_squares(lambda p, y=y: model(p, times, np) - y, x, x_scale="jac", xtol=1e-14, gtol=None)
            squares = np.sum((model(x, times, np) - y) ** 2)
            assert squares <= 1.02 * 2 * finished.cost + 4 * np.sum(np.spacing(y) ** 2), (shape, height, offset)
    assert num_successes >= len(shapes)


@pytest.mark.extended
def test_a_robust_fit_that_stalls_without_large_variables_is_no_success_in_jit(x32):
    @jax.jit
    def solve(y):
        return fl.minimize(lambda p: jnp.log1p((two_decays(p, times, jnp) - y) ** 2 / 7000).sum(), start)

    times, start = np.linspace(0, 10, 60), jnp.array([1, 1, 1, 0.1, 0])
    solutions = [solve(two_decays([1, 1.33, 1.79, 0.368, offset], times, np)) for offset in np.linspace(0, 8, 17)]
    assert any(solution.success for solution in solutions)
    assert all(solution.value < 1e-10 for solution in solutions if solution.success)


@pytest.mark.extended
def test_a_peak_that_an_offset_has_thrown_out_of_the_data_is_no_success_in_jit(x32):
    def peak(p, t, xp):
        return p[0] * xp.exp(-0.5 * ((t - p[1]) / p[2]) ** 2) + p[3]

    times = np.linspace(-5, 5, 70)
    solve = fit_in_jit(peak, times, [1.0, 0, 1, 0])
    for height, position, offset in itertools.product((-400, -20, 1), (-0.55, 1, 1.23), (3000, 20_000)):
        solution = solve(peak([height, position, 1, abs(height) * offset], times, np))
        assert not solution.success or abs(solution.x[1]) < 10


@pytest.mark.extended
@pytest.mark.slow
def test_a_hinge_that_begins_outside_of_the_data_is_moved_to_them():
    t = np.arange(40.0)
    y = 10 + 0.5 * np.maximum(t - 20, 0)
    solution = fl.minimize(lambda p: jnp.sum((p[0] * jax.nn.relu(t - p[1]) + p[2] - y) ** 2), np.array([1, 50.0, 1]))
    assert solution.value < 0.5 * np.sum((y - y.mean()) ** 2)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("shape", [lambda u: 1 - u**2, lambda u: 1 - abs(u)], ids=["parabola", "triangle"])
def test_a_peak_of_finite_width_does_not_stay_outside_of_the_data(shape):
    x = np.arange(400.0, 440)
    y = 10 + 5 * np.maximum(0, shape((x - 420) / 8))

    def loss(p):
        return jnp.sum((p[0] * jnp.maximum(0, shape((x - p[1]) / p[2])) + p[3] - y) ** 2)

    assert fl.minimize(loss, np.ones(4)).value < 0.95 * np.sum((y - y.mean()) ** 2)


@pytest.mark.slow
@pytest.mark.parametrize("rate", [-0.07, 0.07])
def test_a_minimum_that_float32_cannot_hold_is_no_success(x32, rate):
    years = np.arange(1980.0, 2020)
    y = 3 * np.exp(rate * (years - 1980))
    minimum = np.array([3 * np.exp(-1980 * rate), rate])
    solution = fl.minimize(lambda p: jnp.sum((p[0] * jnp.exp(p[1] * years) - y) ** 2), minimum * [1.1, 1])
    assert not solution.success and "float32 cannot hold" in str(solution.status)
    np.testing.assert_allclose(solution.x64, minimum, rtol=1e-3)


@pytest.mark.slow
def test_a_global_minimum_of_a_numpy_function_keeps_its_size_beyond_float32(x32):
    solution = fl.global_minimize(lambda x: float(x[0] / 1e50 - 2) ** 2, [1e49], [1e51])
    assert solution.success and solution.x[0] == pytest.approx(2e50)


@pytest.mark.extended
@pytest.mark.parametrize("seed", [5, 6])
def test_a_decay_on_a_huge_offset_does_not_end_as_a_line(x64, seed):
    times = np.linspace(0, 100, 40)
    noise = 50 * np.random.default_rng(seed).normal(size=40)
    y = 1.7e9 + 3e4 * np.exp(-0.05 * times) + noise

    def loss(p):
        return float(np.sum((p[0] * np.exp(-p[1] * times) + p[2] - y) ** 2))

    solution = fl.minimize(loss, np.array([1, 0.1, 1]), lower=np.zeros(3))
    assert not solution.success or solution.value <= noise @ noise


@pytest.mark.parametrize("lower", [None, np.array([0, -np.inf])])
@pytest.mark.parametrize("seed", [5, 6, 7])
def test_a_numpy_line_on_timestamps_succeeds_only_at_its_minimum(x64, seed, lower):
    seconds = 60.0 * np.arange(40)
    y = 2e4 + 3 * seconds + 20 * np.random.default_rng(seed).normal(size=40)
    _, (least,), *_ = np.polyfit(seconds, y, 1, full=True)
    solution = fl.minimize(
        lambda p: float(np.sum((p[0] * (1.7e9 + seconds) + p[1] - y) ** 2)), np.zeros(2), lower=lower
    )
    assert not solution.success or solution.value == pytest.approx(least, rel=1e-5)


@pytest.mark.extended
@pytest.mark.parametrize(("xp", "first_time", "level", "slope"), [(np, 0, 5e4, -700), (jnp, 1985, 4e6, 3e4)])
def test_two_exponentials_in_a_curved_valley_toward_a_line_are_no_success(x64, xp, first_time, level, slope):
    centered = np.arange(36.0) - 17.5
    times = first_time + np.arange(36.0)
    powers, _ = np.linalg.qr(np.vander(centered, 4))
    noise = np.random.default_rng(71 if xp is np else 72).normal(size=36)
    y = level + slope * centered + abs(slope) * (noise - powers @ (noise @ powers))  # The best cubic is the line.

    def loss(p):
        value = xp.sum((p[0] * xp.exp(p[1] * times) + p[2] * xp.exp(p[3] * times) - y) ** 2)
        return float(value) if xp is np else value

    assert not fl.minimize(loss, np.array([1, 0.001, 1, -0.001])).success


def softmax_loss(weights, rows, targets):
    logits = rows @ weights
    return jnp.mean(jax.nn.logsumexp(logits, 1) - jnp.sum(logits * targets, 1))


def draw_one_separated_class(seed, margin, has_timestamps):
    rng = np.random.default_rng(seed)
    rows, normal = rng.normal(size=(240, 3)), rng.normal(size=3)
    normal /= np.linalg.norm(normal)
    distances = rows @ normal - 0.6
    others = np.argmax(0.7 * rows @ rng.normal(size=(3, 3)) + rng.gumbel(size=(240, 3)), axis=1)
    nearest = np.argsort(np.abs(distances))[:24]
    rows[nearest] += np.outer(np.sign(distances[nearest]) * margin - distances[nearest], normal)
    if has_timestamps:
        rows = rows * [3e6, 15, 1] + [1.7e9, 40, 0]
    return np.column_stack([rows, np.ones(240)]), np.eye(4)[np.where(distances > 0, 3, others)]


@pytest.mark.extended
@pytest.mark.parametrize(("seed", "margin", "has_timestamps"), [(3, 1e-4, False), (0, 1e-2, True), (3, 1e-2, True)])
def test_a_class_that_is_separated_by_a_thin_margin_or_on_timestamps_is_no_success(x64, seed, margin, has_timestamps):
    data = draw_one_separated_class(seed, margin, has_timestamps)
    assert not fl.minimize(softmax_loss, np.zeros((4, 4)), args=data).success


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:64-bit numbers")
@pytest.mark.parametrize("seed", [0, 3])
def test_a_separated_class_on_timestamps_is_no_success_in_float32(x32, seed):
    data = draw_one_separated_class(seed, 1e-3, has_timestamps=True)
    assert not fl.minimize(softmax_loss, np.zeros((4, 4), np.float32), args=data).success


def test_overlapping_classes_on_timestamps_keep_their_success(x64):
    rows, targets = draw_one_separated_class(0, 1e-2, has_timestamps=True)
    targets[:40] = np.eye(4)[np.arange(40) % 4]
    solution = fl.minimize(softmax_loss, np.zeros((4, 4)), args=(rows, targets))
    standardized = np.column_stack([stats.zscore(rows[:, :3]), rows[:, 3]])
    expected = minimize(lambda w: softmax_loss(w.reshape(4, 4), standardized, targets), np.zeros(16))
    assert solution.success and solution.value == pytest.approx(expected.fun, rel=1e-6)


@pytest.mark.extended
def test_a_triangle_does_not_stay_thousands_of_widths_from_the_data(x64):
    years = np.linspace(2000, 2160, 120)
    y = 5 + 50 * np.exp(-0.5 * ((years - 2064) / 12) ** 2) + np.random.default_rng(0).normal(size=120)

    def loss(p):
        return jnp.sum((p[0] * jnp.maximum(0, 1 - jnp.abs(years - p[1]) / p[2]) + p[3] - y) ** 2)

    solution = fl.minimize(loss, np.array([1.0, 0, 1, 0]))
    assert not solution.success or solution.value < 0.99 * len(y) * np.var(y)


DAYS = np.arange(-14.0, 15)
NOISE = np.random.default_rng(402).normal(size=29)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("times", "degree", "level"),
    [(1.6e12 + 1e3 * DAYS, 1, 3e8), (2.46e6 + DAYS, 2, 800.0), (1.6e9 + 86400 * DAYS, 2, 3e8)],
    ids=["milliseconds", "Julian days", "seconds"],
)
def test_a_numpy_polynomial_of_timestamps_does_not_succeed_without_its_faintest_term(x64, times, degree, level):
    y = level + 40 * (DAYS + NOISE + 0.1 * (degree - 1) * DAYS**2)
    _, (least,), *_ = np.polyfit(DAYS, y - level, degree, full=True)
    solution = fl.minimize(lambda p: float(np.sum((np.polyval(p, times) - y) ** 2)), np.zeros(degree + 1))
    assert not solution.success or solution.value == pytest.approx(least, rel=1e-3)


@pytest.mark.parametrize("min_deviation", [-np.inf, 1e-6])
@pytest.mark.parametrize(("seed", "degree", "origin"), [(4, 2, 1.7e9), (6, 3, 2.46e6), (10, 3, 1.7e9)])
def test_a_likelihood_does_not_succeed_without_its_faintest_term(x64, seed, degree, origin, min_deviation):
    """A far step along the faint direction leaves the deviation's range, where the loss is NaN or huge."""
    random = np.random.default_rng(seed)
    centered = np.linspace(-1, 1, 60)
    y = np.polyval(random.normal(size=degree + 1) + 1, centered) + 0.1 * random.normal(size=60)
    _, (least,), *_ = np.polyfit(centered, y, degree, full=True)
    powers = np.vander(origin + 10 * centered, degree + 1)

    def loss(p):
        return 60 * np.log(p[-1]) + 0.5 * np.sum((powers @ p[:-1] - y) ** 2) / p[-1] ** 2

    lower = np.append(np.full(degree + 1, -np.inf), min_deviation)
    solution = fl.minimize(loss, np.append(np.zeros(degree + 1), 1), lower=lower)
    assert not solution.success or solution.value == pytest.approx(30 * np.log(least / 60) + 30, rel=1e-3)


def test_a_time_constant_does_not_run_away_beside_an_offset_that_has_grown_more(x64):
    times = DAYS + 15
    y = 3e8 + 40 * (30 * np.exp(-times / 7) + NOISE)
    start = np.array([1.0, 10, 0])
    solution = fl.minimize(lambda p: float(np.sum((p[0] * np.exp(-times / p[1]) + p[2] - y) ** 2)), start)
    assert not solution.success or solution.value <= 40**2 * NOISE @ NOISE


@pytest.mark.extended
@pytest.mark.parametrize(("level", "slope"), [(8e5, 900), (3e8, 40)])
def test_a_sigmoid_that_has_become_a_line_is_no_success_beside_a_large_offset(x64, level, slope):
    powers, _ = np.linalg.qr(np.vander(DAYS, 4))
    y = level + slope * (DAYS + NOISE - powers @ (NOISE @ powers))
    start = np.array([1, 0.1, 0])
    assert not fl.minimize(lambda p: float(np.sum((p[0] * np.tanh(p[1] * DAYS) + p[2] - y) ** 2)), start).success


@pytest.mark.parametrize(("num_classes", "seed"), [(5, 32), (4, 36)])
def test_a_softmax_on_raw_columns_does_not_end_far_along_its_symmetry(x64, num_classes, seed):
    rng = np.random.default_rng(seed)
    z = rng.normal(size=(180, 3))
    logits = z @ (0.6 * rng.normal(size=(3, num_classes)))
    targets = np.eye(num_classes)[np.argmax(logits + rng.gumbel(size=logits.shape), axis=1)]
    prices, flags = np.round(3e5 * np.exp(0.4 * z[:, 1])), rng.random(180) < 0.15
    rows = np.column_stack([1.65e9 + 2e7 * z[:, 0], prices, 45 + 12 * z[:, 2], flags, np.ones(180)])
    solution = fl.minimize(softmax_loss, np.zeros((5, num_classes)), args=(rows, targets))
    assert solution.success
    assert softmax_loss(solution.x.astype(np.float32), rows, targets) == pytest.approx(solution.value, rel=1e-4)


LIKELIHOODS = {
    "poisson": lambda z, y: np.sum(np.exp(z) - y * z),
    "logistic": lambda z, y: np.sum(np.logaddexp(0, z) - (y > 8) * z),
}


@pytest.mark.extended
@pytest.mark.parametrize(("name", "origin", "span"), [("poisson", 1.7e9, 3e6), ("logistic", 2.46e6, 365)])
def test_a_numpy_likelihood_of_raw_times_does_not_succeed_without_its_parabola(x64, name, origin, span):
    rng = np.random.default_rng(5)
    phases = rng.random(120)
    counts = rng.poisson(np.exp(1 + 4 * phases - 3 * phases**2))
    loss = LIKELIHOODS[name]
    least = minimize(lambda p: loss(np.polyval(p, phases - 0.5), counts), np.zeros(3)).fun
    rows = np.vander(origin + span * phases, 3)
    solution = fl.minimize(lambda p: float(loss(rows @ np.asarray(p), counts)), np.zeros(3))
    assert not solution.success or solution.value == pytest.approx(least, rel=1e-5)


def test_a_redundant_column_beside_nearly_collinear_ones_keeps_its_success(x64):
    data = longley.load_pandas()
    rows = np.column_stack([np.ones(16), data.exog, 1.8 * data.exog["GNPDEFL"] + 32])
    y = data.endog.to_numpy()
    solution = fl.minimize(lambda p: float(np.sum((rows @ np.asarray(p) - y) ** 2)), np.zeros(8))
    assert solution.success and solution.value == pytest.approx(836424.0555, rel=1e-6)  # as certified by NIST


def draw_noisy_line(seed):
    times = np.linspace(0.2, 6, 35)
    return times, 2 + 0.7 * times + 0.1 * np.random.default_rng(seed).standard_normal(35)


def test_a_numpy_sigmoid_that_stalls_on_its_way_to_an_exponential_is_no_success(x64):
    times, y = draw_noisy_line(101)
    solution, _ = fit_by("numpy", lambda p, t, xp: p[0] / (1 + xp.exp(-p[1] * (t - p[2]))) + p[3], times, y, [1] * 4)
    assert not solution.success


def test_two_numpy_exponentials_that_stall_on_their_way_to_merging_are_no_success_in_float32(x32):
    times, y = map(np.float32, draw_noisy_line(102))

    def loss(p):
        a, b, c, d = np.asarray(p, np.float32)
        return float(np.sum((a * np.exp(b * times) + c * np.exp(d * times) - y) ** 2))

    assert not fl.minimize(loss, np.float32([3, 0.1, -1, -0.5])).success


def test_a_saturation_that_runs_away_finds_its_minimum_with_the_other_sign(x32):
    times, y = draw_noisy_line(100)

    def saturation(p, t, xp):
        return p[0] * (1 - xp.exp(-t / p[1])) + p[2]

    expected = least_squares(lambda p: saturation(p, times, np) - y, [-50, -70, 2], xtol=1e-14, ftol=1e-14)
    solution, _ = fit_by("jax", saturation, times, y, [1, 1, 1])
    assert solution.success
    np.testing.assert_allclose(solution.x, expected.x, rtol=1e-3)


def test_a_robust_numpy_parabola_of_julian_days_does_not_succeed_as_a_line(x64):
    rng = np.random.default_rng(5)
    phases = np.sort(rng.random(120))
    y = 20 + 3 * phases - 2 * phases**2 + 6 * (phases - 0.5) ** 3 + 0.2 * rng.standard_normal(120)

    def loss(p, times):
        return float(np.sum(np.sqrt(1 + (np.vander(times, 3) @ np.asarray(p) - y) ** 2)))

    least = minimize(loss, np.zeros(3), args=(phases,)).fun
    solution = fl.minimize(lambda p: loss(p, 2.46e6 + 365 * phases), np.zeros(3), steps=300)
    assert not solution.success or solution.value == pytest.approx(least, rel=1e-5)


@pytest.mark.extended
@pytest.mark.parametrize("p0", [None, [1, 1, 1]])
def test_a_logistic_curve_of_exponential_growth_is_no_successful_fit(p0):
    times = np.linspace(0.2, 6, 35)
    y = np.exp(times / 2) + 0.1 * np.random.default_rng(100).standard_normal(35)
    assert not fl.fit(lambda t, a, b, c: a / (1 + np.exp(-b * (t - c))), times, y, p0=p0).success


def test_a_second_call_does_not_succeed_where_the_first_has_run_away(x64):
    times, y = draw_noisy_line(102)

    def two_exponentials(p, t, xp):
        return p[0] * xp.exp(p[1] * t) + p[2] * xp.exp(p[3] * t)

    solution, _ = fit_by("residuals", two_exponentials, times, y, [-621.089, 0.01225572, 623.173, 0.01325328])
    assert not solution.success


def test_a_sigmoid_that_the_search_for_initial_values_has_made_a_line_is_no_successful_fit():
    assert not fl.fit(lambda t, a, b, c: a * np.tanh(b * t) + c, *draw_noisy_line(100)).success


def test_a_minimum_that_float32_would_spoil_keeps_its_digits(x32):
    times = 1.7e9 + 60 * np.arange(50.0)
    y = 0.01 * (times - times[0]) + np.random.default_rng(0).normal(size=50)
    _, (least,), *_ = np.polyfit(times - times[0], y, 1, full=True)
    solution = fl.minimize(lambda p: jnp.sum((p[0] + p[1] * times - y) ** 2), np.zeros(2))
    intercept, slope = map(float, solution.x)
    assert solution.success and np.sum((intercept + slope * times - y) ** 2) == pytest.approx(least, rel=1e-6)


@pytest.mark.extended
def test_a_logistic_curve_of_raw_years_does_not_pass_for_a_redundant_exponential():
    years = np.arange(1970, 2021.0)
    y = 1e4 * np.exp((years - 1970) / 12 + 1e-4 * (years - 1970) ** 2)
    assert not fl.fit(lambda t, a, b, c: a / (1 + np.exp(-(t - b) / c)), years, y, p0=[1e6, 2030, 12]).success


def test_a_poisson_fit_with_a_redundant_origin_stays_near_its_data():
    years = np.arange(1970, 2021.0)
    counts = np.random.default_rng(0).poisson(3000 * np.exp((years - 1970) / 33))
    fit = fl.fit(lambda t, a, origin, tau: a * np.exp((t - origin) / tau), years, counts, loss="poisson")
    assert fit.success and fit.x["tau"] == pytest.approx(33, rel=0.01)


def test_a_minimum_on_timestamps_stays_feasible_without_64_bits(x32):
    origin = 1.7e9 + 37.3
    assert fl.minimize(lambda x: (x - origin) ** 2 + 1, origin + 1000, lower=origin + 10).x == origin + 10

    duration = LinearConstraint([[-1.0, 1]], 20, 20)
    solution = fl.minimize(lambda x: 1e-3 * (x[0] - origin) ** 2 + 1e4, [1.7e9, 1.7e9 + 30], constraints=duration)
    assert solution.success and np.diff(solution.x) == pytest.approx(20)


def test_a_minimum_of_zero_at_ordinary_numbers_stays_in_float32(x32):
    solution = fl.minimize(lambda x: jnp.sum(jnp.abs(x - np.array([10.1, 0.7]))), np.zeros(2))
    assert isinstance(solution.x, jax.Array)


@pytest.mark.parametrize("seed", [3, 6])
def test_a_redundant_origin_on_timestamps_keeps_its_success_without_a_start(seed):
    times = 1.7e9 + np.linspace(0, 3e7, 60)
    growth = 5 * np.exp(1e-7 * (times - 1.7e9))
    y = growth + 0.03 * growth.std() * np.random.default_rng(seed).standard_normal(60)
    fit = fl.fit(lambda t, a, k, origin: a * np.exp(k * (t - origin)), times, y)
    assert fit.success and fit.x["k"] == pytest.approx(1e-7, rel=0.02)


def test_a_poisson_fit_of_growth_on_raw_years_succeeds_with_its_tiny_factor():
    years = np.arange(1970, 2021.0)
    counts = np.random.default_rng(1).poisson(3000 * np.exp((years - 1970) / 33))
    fit = fl.fit(lambda t, a, tau: a * np.exp(t / tau), years, counts, loss="poisson")
    assert fit.success and fit.x["tau"] == pytest.approx(33, rel=0.01)


def draw_polynomial_of_timestamps(degree, span, num_further_columns=0):
    random = np.random.default_rng(0)
    fractions = np.linspace(-1, 1, 50)
    further_columns = random.standard_normal((50, num_further_columns))
    y = np.polyval([1, 0.7, 0.5, 3][-degree - 1 :], fractions) + 0.05 * random.standard_normal(50)
    _, (least,), *_ = np.linalg.lstsq(np.hstack([np.vander(fractions, degree + 1), further_columns]), y)
    return np.hstack([np.vander(1.7e12 + span * fractions / 2, degree + 1), further_columns]), y, least


@pytest.mark.parametrize(
    ("degree", "span", "num_further_columns"), [(2, 1e3, 0), (3, 6e4, 0), (3, 1e6, 0), (3, 1e7, 0), (2, 1e3, 12)]
)
def test_a_polynomial_of_milliseconds_does_not_succeed_without_a_term_that_rounding_hides(
    x64, degree, span, num_further_columns
):
    rows, y, least = draw_polynomial_of_timestamps(degree, span, num_further_columns)
    solution = fl.minimize(lambda p: jnp.sum((rows @ p - y) ** 2), np.zeros(rows.shape[1]))
    assert not solution.success or solution.value == pytest.approx(least, rel=0.01)


@pytest.mark.parametrize("start", [0.0, 1.0])
def test_a_function_that_rounds_its_minimum_away_has_no_success_without_64_bits(x32, start):
    years = np.arange(1990.0, 2025)
    y = np.polyval([1e-3, 0.02, 1, 5], years - 2007) + 0.1 * np.random.default_rng(0).standard_normal(35)
    solution = fl.minimize(lambda p: jnp.sum((jnp.dot(np.vander(years, 4), p) - y) ** 2), np.full(4, start))
    assert not solution.success and "jax_enable_x64" in str(solution.status)
    np.testing.assert_allclose(solution.x, np.polyfit(years, y, 3), rtol=1e-3)


def test_an_equinox_model_in_float64_keeps_its_digits_without_64_bits(x32):
    class Clock(eqx.Module):
        origin: np.ndarray

    solution = fl.minimize(lambda clock: (clock.origin[0] - 1.7e9 - 37.3) ** 2 + 1, Clock(np.array([1.7e9])))
    assert solution.success and solution.x.origin[0] - 1.7e9 == pytest.approx(37.3)


def test_a_line_with_tiny_values_on_timestamps_keeps_its_digits(x32):
    times = 1.7e9 + np.linspace(0, 60, 50)
    y = 1e-4 * (times - times.mean()) + 1e-5 * np.random.default_rng(0).normal(size=50)
    solution = fl.minimize(lambda p: jnp.mean((p[0] + p[1] * times - y) ** 2), np.zeros(2))
    intercept, slope = map(float, solution.x)
    assert solution.success and np.std(intercept + slope * times - y, mean=np.zeros(1)) < 1e-5


@pytest.mark.parametrize("start", [[1.0, 1, 1], [2.300001, 0.7, 0.4]])
def test_a_fit_that_is_exact_up_to_float32_succeeds_in_float32(x32, start):
    times = np.linspace(0, 5, 50)
    y = (2.3 * np.exp(-0.7 * times) + 0.4).astype(np.float32)
    solution = fl.minimize(lambda p: jnp.sum((p[0] * jnp.exp(-p[1] * times) + p[2] - y) ** 2), np.array(start))
    assert solution.success and isinstance(solution.x, jax.Array)


def test_redundant_dummies_beside_a_cubic_of_years_keep_their_success(x64):
    random = np.random.default_rng(0)
    years, groups = random.integers(2000, 2021, 80) * 1.0, random.integers(0, 3, 80)
    y = groups + 0.01 * (years - 2010) ** 2 + 0.1 * random.normal(size=80)
    rows, centered = (np.hstack([np.vander(years - origin, 4), np.eye(3)[groups]]) for origin in (0, 2010))
    least = np.sum((centered @ np.linalg.lstsq(centered, y)[0] - y) ** 2)
    solution = fl.minimize(lambda p: jnp.sum((rows @ p - y) ** 2), np.zeros(7))
    assert solution.success and solution.value == pytest.approx(least, rel=1e-5)


def test_the_rounding_of_huge_values_nearby_does_not_excuse_an_uphill_step(x64):
    rows, y, _ = draw_polynomial_of_timestamps(3, 1e8)
    solution = fl.minimize(lambda p: float(np.sum((rows @ np.asarray(p) - y) ** 2)), np.zeros(4), steps=3)
    assert solution.value <= y @ y


def test_an_exact_fit_without_a_value_at_zero_succeeds_from_its_own_answer(x32):
    times = np.linspace(-3, 3, 61)
    y = 5.1 * np.exp(-(((times - 0.3) / 0.7) ** 2))

    def loss(p):
        return jnp.sum((p[0] * jnp.exp(-(((times - p[1]) / p[2]) ** 2)) - y) ** 2)

    assert fl.minimize(loss, np.array([5.1, 0.3, 0.7])).success


def test_an_error_at_zero_does_not_discard_a_minimum_that_needs_64_bits(x32):
    def loss(x):
        if float(x[0]) < 6000:
            raise KeyError("outside of the table")
        return 1 + 1e6 * (float(x[0]) - 6562.8123) ** 2

    solution = fl.minimize(loss, np.array([6562.8]))
    assert solution.success and loss(solution.x) == pytest.approx(1) and not solution.warnings


@pytest.mark.parametrize(("span", "offset"), [(1.5e7, 1e4), (6e8, 100), (1.2e9, 100)])
def test_an_offset_of_the_data_does_not_excuse_a_hidden_power(x64, span, offset):
    fractions = np.linspace(-1, 1, 50)
    y = offset + np.polyval([2, 1, 0.7, 0.5, 3], fractions) + 0.05 * np.random.default_rng(0).standard_normal(50)
    _, (least,), *_ = np.polyfit(fractions, y, 4, full=True)
    rows = np.vander(1.7e12 + span * fractions / 2, 5)
    solution = fl.minimize(lambda p: jnp.sum((rows @ p - y) ** 2), np.zeros(5))
    assert not solution.success or solution.value == pytest.approx(least, rel=0.01)
