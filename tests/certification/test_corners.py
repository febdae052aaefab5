"""Corners of bounds and cones, where the value rises along each axis and may still fall between the axes."""

import runpy
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import scipy.optimize

import fallline as fl
from fallline.compat import scipy as fs

GENERATOR = runpy.run_path(str(Path(__file__).with_name("generated_corners.py")))


def net_cost(inputs):
    """Cost minus revenue of a Cobb-Douglas producer. Its minimum is -13.176, at (9.882, 10.980)."""
    return 2 * inputs[0] + 3 * inputs[1] - 10 * inputs[0] ** 0.3 * inputs[1] ** 0.5


def guarded_norm(v):
    squares = jnp.sum(v**2)
    return jnp.where(squares > 0, jnp.sqrt(jnp.where(squares > 0, squares, 1.0)), 0.0)


def norm_guarded_by_entries(v):
    is_zero = jnp.all(v == 0)
    return jnp.where(is_zero, 0.0, jnp.linalg.norm(jnp.where(is_zero, jnp.ones_like(v), v)))


def masked_norm(v):
    squares = v @ v
    return jnp.sqrt(jnp.where(squares == 0, 1.0, squares)) * (squares != 0)


def test_producing_nothing_is_refuted_by_a_lower_point():
    certificate = fl.certify(net_cost, np.zeros(2), lower=0)
    assert certificate.verdict is fl.Verdict.NOT_STATIONARY
    lower = certificate.step * certificate.direction
    assert np.all(lower >= 0)
    assert net_cost(lower) == pytest.approx(-certificate.decrease)


@pytest.mark.parametrize("cost", [net_cost, lambda x: float(net_cost(np.asarray(x)))], ids=["JAX", "NumPy"])
def test_minimize_goes_on_from_producing_nothing(cost):
    solution = fl.minimize(cost, np.zeros(2), lower=0)
    assert solution.success
    assert float(solution.value) == pytest.approx(-13.176157, rel=1e-5)


def test_increasing_returns_keep_the_minimum_at_nothing():
    """The value is lower far away, but rises at first."""
    certificate = fl.certify(lambda x: x[0] + x[1] - 10 * float(x[0] * x[1]) ** 0.6, np.zeros(2), lower=0)
    assert certificate.is_minimum


@pytest.mark.parametrize(("target", "is_minimum"), [(0.8, False), (0.6, True)])
def test_zero_in_a_nonnegative_group_lasso(target, is_minimum):
    """It is the minimum if the target is shorter than the weight of the penalty."""
    certificate = fl.certify(lambda w: jnp.sum((w - target) ** 2) / 2 + jnp.linalg.norm(w), np.zeros(2), lower=0)
    assert certificate.is_minimum == is_minimum


@pytest.mark.slow
@pytest.mark.parametrize(("slope", "is_minimum"), [(0.8, False), (0.6, True)])
def test_the_apex_of_a_cone(slope, is_minimum):
    cone = {"type": "ineq", "fun": lambda x: x[2] - jnp.linalg.norm(x[:2])}
    certificate = fl.certify(lambda x: x[2] - slope * (x[0] + x[1]), np.zeros(3), lower=0, constraints=[cone])
    assert certificate.is_minimum == is_minimum


@pytest.mark.parametrize("method", [None, "L-BFGS-B"])
def test_a_numpy_function_of_complementary_goods_leaves_zero(method):
    def cost(x):  # convex, with the minimum -0.25 at (0.5, 0.5)
        return float(x[0] + x[1] - 3 * min(x[0], x[1]) + x[0] ** 2)

    result = fs.minimize(cost, np.zeros(2), bounds=[(0, None)] * 2, method=method)
    assert result.fun == pytest.approx(-0.25, abs=1e-5)


def test_a_steep_variable_hides_no_kink_between_the_others():
    def cost(x):
        return float(1 + x[0] + x[1] - 2.1 * min(x[0], x[1]) + 1e6 * x[2:].sum())

    assert fs.certify(np.zeros(12), cost, bounds=[(0, None)] * 12).verdict is fl.Verdict.NOT_STATIONARY


def test_too_many_variables_to_search_get_no_verdict():
    def gradient(x):
        return 1 - 0.5 * x / np.linalg.norm(x) if x.any() else np.ones(250)

    problem = fl.Oracles(lambda x: x.sum() - 0.5 * np.linalg.norm(x), gradient)
    certificate = fl.certify(problem, np.zeros(250), lower=0)
    assert (certificate.verdict, certificate.obstacle) == (fl.Verdict.INCONCLUSIVE, "kink")


@pytest.mark.parametrize("bounds", [None, [(None, 0.5), (None, 0.2)]], ids=["inside", "corner"])
def test_a_smooth_minimum_takes_few_calls_to_check(bounds, monkeypatch):
    def count_calls():
        result = fs.minimize(scipy.optimize.rosen, [0.0, 0.0], bounds=bounds, method="L-BFGS-B")
        assert result.certificate.is_minimum
        return result.nfev

    with_check = count_calls()
    monkeypatch.setattr("fallline._engine.certificate.by_values.value_check._search_around", lambda *given: given[2])
    num_face_rays = 1 if bounds else 0  # only the second bound is active
    assert 4 <= with_check - count_calls() - num_face_rays <= 8


@pytest.mark.parametrize(("size", "others"), [(2, 1), (3, 4), (2, 14)])
def test_making_nothing_is_no_minimum_if_sets_sell_at_a_profit(size, others):
    def cost(amounts):
        spoiled, parts = np.split(np.asarray(amounts), [others])
        return float(parts.sum() + spoiled.sum() - 6 * max(parts.min() - spoiled.sum(), 0))

    assert fl.certify(cost, np.zeros(size + others), lower=0, upper=1).verdict is fl.Verdict.NOT_STATIONARY
    if others == 1:
        solution = fl.minimize(cost, np.zeros(3), lower=0, upper=1)
        assert not solution.success or float(solution.value) == pytest.approx(-4, abs=1e-3)


@pytest.mark.parametrize("price", [1.5, 6])
def test_the_faces_of_a_degenerate_corner_of_constraints_are_searched(price):
    normals = np.array([[1.0, 2, 0], [0, 1, -1], [3, 0, 1], [1, 3, -1]])

    def cost(x):
        left, right, spoiled = normals[:3] @ np.asarray(x)
        return float(left + right + spoiled - price * max(min(left, right) - 5 * abs(spoiled), 0))

    problem = fl.Oracles(cost, lambda x: normals[:3].sum(axis=0))
    certificate = fl.certify(problem, np.zeros(3), constraints=scipy.optimize.LinearConstraint(normals, lb=0))
    assert (certificate.step is not None) == (price > 2)
    assert certificate.is_minimum == (price < 2)


@pytest.mark.parametrize("price", [0.8, 1.1])
def test_the_apex_of_a_cone_in_a_corner_of_bounds(price):
    def cost(x):
        return x[2] - price * (0.6 * x[0] + 0.8 * x[1])

    cone = {"type": "ineq", "fun": lambda x: x[2] - jnp.sqrt(x[0] ** 2 + x[1] ** 2)}
    assert fl.certify(cost, np.zeros(3), lower=0, constraints=cone).is_minimum == (price < 1)


@pytest.mark.parametrize("order", [[0, 1], [1, 0]])
def test_a_descent_off_the_middle_of_a_face_is_found(order):
    def cost(amounts):
        x, y = np.asarray(amounts)[order]
        return x + y - 20 * max(0, min(x - 2 * y, y))

    assert fl.certify(cost, np.zeros(2), lower=0).verdict is fl.Verdict.NOT_STATIONARY


def test_a_kink_of_a_constraint_on_a_face_is_found():
    def budget_left(x):
        budget, left, right, spoiled = np.asarray(x)
        return budget - left - right - spoiled + 6 * max(min(left, right) - 3 * spoiled, 0)

    limits = {"lower": np.array([-9.0, 0, 0, 0]), "upper": 1, "constraints": {"type": "ineq", "fun": budget_left}}
    assert fl.certify(lambda x: x[0], np.zeros(4), **limits).verdict is fl.Verdict.NOT_STATIONARY


def test_a_corner_with_untested_faces_is_no_certified_minimum():
    def cost(amounts):
        spoiled, parts = np.split(np.asarray(amounts), [11])
        return float(parts.sum() + spoiled.sum() - 9 * max(parts.min() - 3 * spoiled.sum(), 0))

    assert not fl.certify(cost, np.zeros(16), lower=0).is_minimum


def test_a_smooth_function_at_such_a_corner_is_solved_and_can_be_declared_smooth():
    def distance(x):
        return float(np.sum((np.asarray(x) + 1) ** 2))

    solution = fl.minimize(distance, np.ones(12), lower=0)
    assert solution.success
    assert solution.certificate.obstacle == "corner"
    assert fl.certify(fl.Objective(distance, smooth=True), solution.x, lower=0).is_minimum


def test_the_search_keeps_the_limit_on_calls():
    def cost(x):
        return float(x[0] + x[1] - 1.9 * min(x[0], x[1]))

    assert fs.minimize(cost, np.zeros(2), bounds=[(0, None)] * 2, options={"maxfun": 150}).nfev <= 150


@pytest.mark.slow
@pytest.mark.parametrize(
    "norm",
    [lambda w: optax.safe_norm(w, 0.0), guarded_norm, norm_guarded_by_entries, masked_norm],
    ids=["safe_norm", "where", "all", "mask"],
)
def test_a_group_lasso_with_a_guarded_norm_ends_at_zero(norm):
    solution = fl.minimize(lambda w: jnp.sum((w - np.array([0.3, 0.4])) ** 2) / 2 + norm(w), np.ones(2))
    assert solution.certificate.is_minimum
    assert np.abs(solution.x).max() < 1e-10


@pytest.mark.slow
def test_a_guard_that_changes_the_value_is_no_norm():
    """At 0 the function is 1, and it is near 0 all around."""

    def penalty(w):
        return jnp.where(w @ w > 0, jnp.sqrt(jnp.where(w @ w > 0, w @ w, 1.0)), 1.0)

    assert not fl.certify(penalty, np.zeros(2)).is_minimum


@pytest.mark.slow
def test_certify_with_a_concave_guarded_norm():
    def loss(x):  # falls along (0.4, 1)
        return jnp.sum(x**2) + 30 * guarded_norm(x[:1] - 0.4 * x[1:]) - 0.05 * guarded_norm(x)

    assert not fl.certify(loss, np.zeros(2)).is_minimum


@pytest.mark.slow
def test_a_global_run_that_ends_on_a_jump_has_a_certificate():
    def cost(x):
        gap = x[0] - x[1]
        return jnp.where(gap > 0, jnp.log(gap + 0.1) + x[0] ** 2, jnp.sqrt(-gap) - 2.5 * jnp.cos(x[1] - 1))

    solution = fl.global_minimize(cost, [-2, -2], 2, seconds=60)
    assert float(solution.value) == pytest.approx(-2.5, abs=1e-4)
    assert solution.certificate.value == pytest.approx(-2.5, abs=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("weight", "is_minimum"), [(1.5, False), (0.9, True)])
def test_a_pytorch_module_at_a_corner(weight, is_minimum):
    torch = pytest.importorskip("torch")
    module = torch.nn.ParameterList([torch.zeros(2)])
    certificate = fl.certify(lambda m: m[0].sum() - weight * torch.maximum(m[0][0], m[0][1]), module, lower=0)
    assert certificate.is_minimum == is_minimum


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.usefixtures("x64")
@pytest.mark.parametrize("number", [n for n, (_, m) in enumerate(GENERATOR["FAMILIES"]) if m is np or n % 8 == 0])
def test_no_verdict_at_a_generated_corner_is_wrong(number):
    counts, wrong = GENERATOR["judge_family"](number, 6)
    assert counts.total() == 6
    assert wrong == []


def test_the_roughness_of_roots_at_a_corner_hides_no_narrow_descent():
    shares, slopes = np.array([0.38358746, 0.20193108, 0.41448146]), np.array([0.5, 1, 0.5])

    def loss(x):
        y = np.asarray(x) / [1 / 32, 4, 128, 1 / 128]
        roots = np.sqrt(y[:3])
        return 2.0**20 * (1 + np.max(roots / shares) - 1.03 * slopes @ roots / (slopes @ shares) + y[3] ** 2)

    assert fl.certify(loss, np.zeros(4), lower=[0, 0, 0, -np.inf]).verdict is fl.Verdict.NOT_STATIONARY


@pytest.mark.usefixtures("x64")
@pytest.mark.parametrize("m", [jnp, np])
@pytest.mark.parametrize("ratio", [0.97, 1.03])
def test_a_steep_root_at_a_bound_is_not_taken_for_noise(m, ratio):
    slopes, shares = np.array([2.0, 1.0, 10.0]), np.array([0.12, 0.44, 0.44])
    weight = ratio * np.prod((slopes / shares) ** shares)

    def objective(x):
        u = m.sqrt(m.asarray(x)[:3] * np.array([256, 1 / 128, 128]))
        return slopes @ u - weight * m.prod(u**shares) + 16 * x[3] ** 2

    certificate = fl.certify(objective, np.zeros(4), lower=np.array([0, 0, 0, -np.inf]))
    assert not certificate.is_minimum if ratio > 1 else certificate.verdict is not fl.Verdict.NOT_STATIONARY


@pytest.mark.usefixtures("x64")
def test_a_way_down_along_which_a_free_variable_moves_thousands_of_times_as_far():
    """The value falls only near the ray (1, 5, 4) of the first three variables."""
    shares = np.array([0.1, 0.5, 0.4])

    def objective(x):
        x = np.asarray(x)
        return np.sum(x[:3]) - 1.25 * np.min(x[:3] / shares) + (x[3] / 4000) ** 2

    budget = scipy.optimize.LinearConstraint([[4000, 4000, 4000, 1]], 0, 0)
    certificate = fl.certify(objective, np.zeros(4), lower=[0, 0, 0, -np.inf], constraints=[budget])
    assert certificate.verdict is fl.Verdict.NOT_STATIONARY


@pytest.mark.parametrize("numpy", [jnp, np], ids=["JAX", "NumPy"])
def test_a_large_fixed_cost_does_not_hide_a_long_descent(numpy):
    def cost(x):
        x = numpy.asarray(x)
        return 1e6 + 2 * x[0] + 3 * x[1] - 6 * numpy.sqrt(x[0] * x[1])

    solution = fl.minimize(cost, np.zeros(2), lower=0, upper=1e6)
    assert float(solution.value) == pytest.approx(0, abs=100)  # the minimum is at (1e6, 1e6)


def test_differences_in_place_of_a_nan_gradient_do_not_certify_many_variables():
    certificate = fl.certify(lambda x: net_cost(x) + 100 * jnp.sum(x[2:]), np.zeros(300), lower=0)
    assert not certificate.is_minimum


@pytest.mark.parametrize("constant", [50, 5000])
@pytest.mark.parametrize(("price", "is_minimum"), [(6, False), (4, True)])
def test_single_precision_does_not_hide_a_descent_between_the_axes(constant, price, is_minimum):
    def cost(x):
        x = np.asarray(x, np.float32)
        return np.float32(constant) + 2 * x[0] + 3 * x[1] - price * np.sqrt(x[0] * x[1])

    start = np.zeros(2, np.float32)
    solution = fl.minimize(cost, start, lower=0, upper=100)
    if is_minimum:
        assert solution.certificate.is_minimum
        assert float(solution.value) == constant
    else:
        assert not fl.certify(cost, start, lower=0, upper=100).is_minimum
        assert float(solution.value) < constant - 1
