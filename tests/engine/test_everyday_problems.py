"""Smooth everyday problems on which the default solver must finish. The right values are SciPy's or closed forms."""

import pickle

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.flatten_util import ravel_pytree
from scipy import optimize, special, stats
from sklearn.datasets import load_diabetes

import fallline as fl
import fallline.compat.scipy as fs
from fallline._engine.problem import conversion
from fallline._engine.problem.specification import ProblemSpec, open_host_problem
from fallline._engine.solver import DefaultSolver


def test_nonnegative_factorization_does_not_stall():
    """L-BFGS-B reaches 215.7527 from the same start."""
    random = np.random.default_rng(0)
    table = 4 * np.maximum(random.normal(size=(12, 3)) @ random.normal(size=(3, 10)) + random.normal(size=(12, 10)), 0)
    start = random.uniform(0.5, 2, (12, 3)), random.uniform(0.5, 2, (3, 10))

    def loss(p):
        return 0.5 * jnp.sum((p[0] @ p[1] - table) ** 2)

    found = fl.minimize(loss, start, lower=0, steps=500, record=("value", "radius"))
    assert found.success and found.value == pytest.approx(215.7527, rel=1e-5)
    is_rejected = np.diff(found.history["value"][1:]) == 0
    assert np.all(np.diff(found.history["radius"][1:])[is_rejected][:-1] != 0)


def test_a_lennard_jones_cluster_keeps_its_atoms():
    first, second = np.triu_indices(13, 1)

    def energy(x):
        attraction = jnp.sum((x[first] - x[second]) ** 2, 1) ** -3
        return 4 * jnp.sum(attraction * attraction - attraction)

    sites = np.array(sorted(np.ndindex(5, 5, 5), key=lambda site: sum((a - 2) ** 2 for a in site))[:13])
    found = fl.minimize(energy, 1.1 * sites + 0.1 * np.random.default_rng(3).normal(size=(13, 3)))
    assert found.success and np.ptp(found.x64, axis=0).max() < 4


def test_plateaus():
    sample = np.random.default_rng(0).normal(3, 0.2, 50)

    def misfit(p):
        return 1e25 if p[1] <= 0 else 50 * np.log(p[1]) + 0.5 * np.sum((sample - p[0]) ** 2) / p[1] ** 2

    assert fs.minimize(misfit, [0.0, -1.0]).fun == pytest.approx(-60.1253, abs=1e-3)
    underflow = fs.minimize(lambda x: -np.exp(-np.sum((x - 1e4) ** 2)), [0.0, 0.0])
    assert not underflow.success and "plateau" in underflow.message
    assert fs.minimize(lambda x: 1.0, [0.0, 0.0], constraints={"type": "eq", "fun": lambda x: x.sum() - 1}).success


def test_a_peak_that_widens_without_bound_is_no_minimum():
    t = np.linspace(0, 5, 60)
    peak = np.exp(-((t - 2) ** 2))

    def loss(p, data):
        return jnp.sum((jnp.exp(-((t - p[0]) ** 2) / p[1] ** 2) - data) ** 2)

    # With some processors' rounding a run may miss the true peak, where the loss is 0.
    starts = [300.0, 0.5], [301.0, 0.5], [3000.0, 3000.0]
    lower = [0, -np.inf]  # Both data sets have a local minimum with a negative center.
    runs = [fl.minimize(loss, start, args=(peak,), lower=lower) for start in starts]
    assert all(run.success == (run.value <= 1e-12) for run in runs)

    # These data curve upward, so the peak widens into a constant.
    bowl = 0.3 + 0.02 * (t - 2.7) ** 2
    lost = [fl.minimize(loss, start, args=(bowl,), lower=lower) for start in starts]
    assert not any(run.success for run in lost)
    assert sum("growing without bound" in run.certificate.reason for run in lost) >= 2

    unbounded = fl.minimize(loss, starts[0], args=(bowl,))
    assert unbounded.success and unbounded.value == pytest.approx(0.08853998814, rel=1e-6)

    ratio = fl.minimize(lambda p: 1 + (p[0] / p[1] - 2) ** 2, [3e12, 1e12])
    assert ratio.success and ratio.value == pytest.approx(1)


def test_free_energy_with_a_rare_state():
    """The minimum of p·log p + p·E on the simplex is -logsumexp(-E), also where one share is 1e-11."""
    energies = np.array([0, 2, 25.0])
    whole = {"type": "eq", "fun": lambda p: p.sum() - 1}
    found = fs.minimize(lambda p: p @ (np.log(p) + energies), np.full(3, 1 / 3), bounds=[(0, 1)] * 3, constraints=whole)
    assert found.success and found.fun == pytest.approx(-special.logsumexp(-energies), abs=1e-9)


def test_a_failed_factorization_shortens_the_step():
    failures = []

    def misfit(p):
        failures.append(p[0] <= 0)
        return 100 * p[0] - 2 * np.log(np.linalg.cholesky(np.diag(p))[0, 0])

    assert fs.minimize(misfit, [0.5]).x == pytest.approx([0.01]) and any(failures)


def test_a_gaussian_process_with_an_irrelevant_input_has_standard_errors():
    """They are those of the same likelihood in JAX."""
    random = np.random.default_rng(0)
    inputs = random.uniform(-2, 2, (30, 3))
    targets = np.sin(2 * inputs[:, 0]) + 0.1 * random.normal(size=30)
    squares = (inputs[:, None] - inputs) ** 2

    def misfit(p):
        root = np.linalg.cholesky(np.exp(p[0] - 0.5 * squares @ np.exp(-2 * p[1:4])) + np.exp(p[4]) * np.eye(30))
        return 0.5 * np.sum(np.linalg.solve(root, targets) ** 2) + np.sum(np.log(np.diag(root)))

    found = fl.minimize(fl.Objective(misfit, is_likelihood=True), np.zeros(5))
    assert found.value == pytest.approx(-40.706495, abs=1e-4)
    assert found.uncertainty.standard_errors[[0, 1, 4]] == pytest.approx([0.8532, 0.1853, 0.3094], rel=0.05)


@pytest.mark.parametrize(
    ("root", "start"),
    [(lambda x, y: x * y - 2, [9.7, 6.0]), (lambda x, y: np.sin(50 * (x * x + y * y) ** 0.1 + 1), [8.4, -2.8])],
)
def test_a_curved_valley_of_zeros_is_a_success_by_differences(root, start):
    found = fl.minimize(lambda p: root(*np.asarray(p)) ** 2, start, lower=-10, upper=10)
    assert found.success and found.value < 1e-20


def test_terms_that_cancel_are_no_kink():
    found = fs.minimize(lambda x: x[0] ** 4 + 4 * x[0] ** 3 + 4 * x[0] ** 2 + x[1] ** 2, [-4, 2], bounds=[(-5, 5)] * 2)
    assert found.success and found.x == pytest.approx([-2, 0], abs=1e-6)


@pytest.mark.parametrize(
    ("method", "limit", "with_gradient"),
    [("Nelder-Mead", 100, False), ("Powell", 10_000, False), ("L-BFGS-B", 100, False), ("L-BFGS-B", 30, True)],
)
def test_limits_of_calls_hold_and_counts_are_true(method, limit, with_gradient):
    points = []

    def loss(x):
        points.append(x)
        return (optimize.rosen(x), optimize.rosen_der(x)) if with_gradient else optimize.rosen(x)

    options = {"maxfun" if method == "L-BFGS-B" else "maxfev": limit}
    found = fs.minimize(loss, np.zeros(10), method=method, jac=with_gradient or None, options=options)
    assert found.nfev == len(points)
    if method == "L-BFGS-B":  # it finishes its iteration first
        peer = optimize.minimize(loss, np.zeros(10), method=method, jac=with_gradient or None, options=options)
        assert found.nfev == peer.nfev and np.array_equal(found.x, peer.x)
    else:
        assert found.nfev <= limit
    assert found.fun == optimize.rosen(found.x) and found.success == (limit > 100)


def test_a_likelihood_has_profile_intervals_also_at_a_bound():
    """Two independent normal means with unit errors, of which the second would be -1 without its bound."""
    observed = np.array([2.0, -1.0])
    likelihood = fl.Objective(lambda p: np.sum((np.asarray(p) - observed) ** 2) / 2, is_likelihood=True)
    found = fl.minimize(likelihood, [1.0, 1.0], lower=0)
    z = stats.norm.ppf(0.975)
    assert found.interval(0) == pytest.approx((2 - z, 2 + z), abs=1e-3)
    assert found.interval("x[1]") == pytest.approx((0, np.sqrt(1 + z**2) - 1), abs=1e-3)
    assert found.uncertainty.intervals["x[1]"] == pytest.approx((0, np.sqrt(2) - 1), abs=1e-3)
    with pytest.raises(fl.InputError, match="unpickled"):
        pickle.loads(pickle.dumps(found)).interval(0)
    observed[0] = 5
    with pytest.raises(fl.InputError, match="data have changed"):
        found.interval(0)


def test_a_fit_in_blocks_is_the_fit_of_all_points(monkeypatch):
    monkeypatch.setattr(conversion, "MIN_POINTS", 40_000)
    random = np.random.default_rng(0)
    t = np.linspace(0, 5, 40_000)
    sigma = random.uniform(0.05, 0.2, len(t))
    y = 3 * np.exp(-0.8 * t) + sigma * random.standard_normal(len(t))
    values, covariance = optimize.curve_fit(lambda t, a, k: a * np.exp(-k * t), t, y, [1, 1], sigma, ftol=1e-14)
    found = fl.minimize(fl.Residuals(lambda p, t: p[0] * jnp.exp(-p[1] * t), t, y, sigma), np.ones(2))
    assert found.certificate.is_minimum and found.x64 == pytest.approx(values, rel=1e-7)
    assert found.uncertainty.covariance == pytest.approx(covariance, rel=1e-5)


@pytest.mark.extended
@pytest.mark.slow
def test_compiled_runs_tell_an_inflection_and_a_flat_slope_from_a_minimum():
    def solve(weights):
        def loss(x):
            return weights @ jnp.array([x[0] ** 3, jnp.exp(-x[0]), x[0] ** 4]) + x[1] ** 2

        return fl.minimize(loss, jnp.ones(2)).success

    assert jax.jit(jax.vmap(solve))(jnp.eye(3)).tolist() == [False, False, True]


@pytest.mark.slow
@pytest.mark.parametrize("method", [None, "SLSQP"])
def test_projection_onto_an_l1_ball_in_numpy(method):
    ball = {"type": "ineq", "fun": lambda x: 1 - np.sum(np.abs(x))}
    found = fs.minimize(lambda x: np.sum((x - [2, 1.5, 0.2, -0.1]) ** 2), np.zeros(4), method=method, constraints=ball)
    assert found.success and found.x == pytest.approx([0.75, 0.25, 0, 0], abs=1e-3)


@pytest.mark.parametrize("start", [[1.0, 2, 3], *np.random.default_rng(0).uniform(-5, 5, (3, 5))])
def test_a_staircase_is_named(start):
    found = fl.minimize(lambda x: np.sum(np.floor(np.abs(x))) + 30, start, lower=-5, upper=5)
    assert not found.success and ("jumps by" in found.certificate.reason or "plateau" in found.certificate.reason)


@pytest.mark.slow
def test_the_minima_of_a_cluster_are_listed_up_to_its_symmetries():
    """Six Lennard-Jones atoms have two minima (Hoare and Pal 1971)."""
    first, second = np.triu_indices(6, 1)

    def energy(x):
        attraction = jnp.sum((x[first] - x[second]) ** 2, 1) ** -3
        return 4 * jnp.sum(attraction * attraction - attraction)

    octahedron = 0.8 * np.vstack([np.eye(3), -np.eye(3)])
    found = fl.minimize(energy, octahedron, starts=np.random.default_rng(0).normal(0, 0.7, (6, 6, 3)))
    assert [minimum.value for minimum in found.minima] == pytest.approx([-12.712062, -12.302928])


@pytest.mark.parametrize("form", [np.asarray, np.ndarray.tolist])
def test_a_fit_to_durations_says_its_unit(form):
    found = fl.fit(lambda x, rate: rate * x, form(np.arange(4).astype("timedelta64[h]")), [0, 1.2, 1.9, 3], [1])
    assert found.values == pytest.approx([24]) and "x counts days" in str(found)


def test_differences_at_a_minimum_do_not_take_their_steps_from_a_distant_point():
    t = np.linspace(180, 275, 30)
    y = 2 * np.exp(0.02 * t) + np.cos(7 * t)
    fit = fl.Residuals(lambda p, t: p[0] * np.exp(np.asarray(p[1]) * t), t, y)
    start = np.array([2.0, 0.02])
    with open_host_problem(ProblemSpec(fit, start)) as problem:
        solver = DefaultSolver(problem)
        run = solver.run_algorithm(start, 100)
        solver.run_algorithm(np.array([2.0, 0.4]), 1)  # where rounding errors are 1e30
        assert solver.certify(run).certificate.is_minimum


@pytest.mark.slow
def test_a_constrained_start_in_float32_works_where_jax_has_float64(x64):
    found = fl.minimize(lambda w: jnp.sum((w - 2) ** 2), np.zeros(3, np.float32), constraints=lambda w: w.sum() - 3)
    assert found.success
    np.testing.assert_allclose(found.x, 1, rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "highest_minimum"), [(0, 2924.2455), (4, 2927.5533)])
def test_a_sum_of_squares_with_large_residuals_converges(seed, highest_minimum):
    """Gauss–Newton alone needs over 10,000 steps.

    The second run reaches one of several minima, depending on the processor's rounding, so SciPy's BFGS confirms it.
    """
    table, targets = load_diabetes(return_X_y=True, scaled=False)
    inputs = table[:, [2, 3, 8]]
    random = np.random.default_rng(seed)
    start = {"W": 0.01 * random.normal(size=(3, 3)), "b": np.zeros(3), "v": random.normal(size=3), "c": targets.mean()}

    def loss(p):
        predictions = jnp.tanh(inputs @ p["W"] + p["b"]) @ p["v"] + p["c"]
        return ((predictions - targets) ** 2).mean() + 0.01 * sum((p[name] ** 2).sum() for name in "Wbv")

    found = fl.minimize(loss, start, steps=1000)
    assert found.success and found.value <= highest_minimum * (1 + 1e-6)
    with jax.enable_x64(True):
        end, unflatten = ravel_pytree(found.x64)
        nearby = end * (1 + 1e-4 * random.normal(size=end.size))
        confirmed = optimize.minimize(jax.jit(jax.value_and_grad(lambda x: loss(unflatten(x)))), nearby, jac=True)
    assert found.value == pytest.approx(confirmed.fun, rel=1e-6)
