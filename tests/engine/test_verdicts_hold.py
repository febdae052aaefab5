"""What a library or a trace claims about a function is checked on numbers before a verdict rests on it."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy import linalg, optimize, sparse

import fallline as fl
import fallline.compat.scipy as compat_scipy
from fallline._engine.problem.factor import Factor

# ---- detected patterns that lack entries -------------------------------------------------------------


@pytest.mark.slow
def test_a_saddle_of_a_sparse_problem_is_not_certified_as_a_minimum():
    """The origin has the eigenvalue −1; asdex takes the indices of the first `jnp.take` for the second too."""
    n = 300

    def energy(x, left):
        return jnp.sum(x**2 + x**4) + 3 * jnp.sum(jnp.take(x, left) * jnp.take(x, (left + 1) % n))

    found = fl.minimize(energy, np.zeros(n), args=(np.arange(0, n, 50),))
    assert found.value == pytest.approx(-6 / 8) and found.certificate.is_minimum


@pytest.mark.slow
def test_least_squares_with_a_mask_and_its_complement():
    n = 300
    y = np.sin(np.arange(n) / 20)
    seen = np.arange(n) % 50 != 25

    def residuals(x):
        mask = jnp.asarray(seen)
        parts = jnp.where(mask, x - y, 0.0), jnp.where(~mask, x - jnp.roll(x, 1), 0.0), 0.3 * jnp.diff(x)
        return jnp.concatenate(parts)

    found = fl.minimize(fl.Residuals(residuals), np.zeros(n))
    identity = np.eye(n)
    matrix = np.vstack([identity[seen], (identity - np.roll(identity, 1, 0))[~seen], 0.3 * np.diff(identity, axis=0)])
    expected = np.linalg.lstsq(matrix, np.pad(y[seen], (0, len(matrix) - seen.sum())))[0]
    assert found.success and "sparse" in found.derivatives
    np.testing.assert_allclose(found.x64, expected, atol=1e-9)


# ---- factorizations ----------------------------------------------------------------------------------


def constrained_quadratic(seed, least, n=40, m=15):
    """H and A, where the least curvature along A x = 0 is `least`."""
    random = np.random.default_rng(seed)
    hessian = random.normal(size=(n, n))
    rows = random.normal(size=(m, n))
    along = linalg.null_space(rows)
    hessian = hessian + hessian.T
    return hessian + (least - np.linalg.eigvalsh(along.T @ hessian @ along)[0]) * np.eye(n), rows


def test_an_inertia_without_pivoting_is_right_or_known_to_be_inexact():
    wrong = 0
    for seed in range(40):
        hessian, rows = constrained_quadratic(seed, (-1) ** seed * 1e-6)
        order = np.arange(55)[::-1]  # with the constraints first, the pivots are tiny
        matrix = np.block([[hessian, rows.T], [rows, -1e-13 * np.eye(15)]])[np.ix_(order, order)]
        factor = Factor(sparse.csr_array(matrix))
        is_right = factor.negative == 15 + seed % 2
        wrong += not is_right
        assert is_right or not factor.has_reliable_inertia(), seed
    assert wrong  # or this test would show nothing


@pytest.mark.parametrize("least", [-1e-6, 1e-6])
def test_tiny_curvature_along_sparse_constraints_keeps_its_sign(least):
    for seed in range(3):
        blocks = [constrained_quadratic(seed + 3 * i, least if i == 0 else 1.0) for i in range(26)]
        hessian, rows = (
            sparse.block_diag([*map(sparse.coo_array, parts)], "csr") for parts in zip(*blocks, strict=True)
        )
        found = fl.compat.scipy.minimize(
            lambda x, hessian=hessian: 1 + x @ hessian @ x / 2,
            np.zeros(hessian.shape[0]),
            jac=hessian.dot,
            hess=lambda x, hessian=hessian: hessian,
            constraints=optimize.LinearConstraint(rows, 0, 0),
            options={"maxiter": 2},
        )
        assert found.certificate.is_minimum == (least > 0), found.message


# ---- functions that change ---------------------------------------------------------------------------


def test_a_custom_vjp_sees_the_data_of_this_call():
    data = {}

    @jax.custom_vjp
    def loss(x):
        return jnp.sum(jnp.cosh(x - data["target"]))

    loss.defvjp(lambda x: (loss(x), x), lambda x, g: (g * jnp.sinh(x - data["target"]),))
    for data["target"] in np.array([[1.0, 2.0], [3.0, 4.0]]):
        np.testing.assert_allclose(fl.minimize(loss, [0.0, 0.0]).x, data["target"], atol=1e-4)


def test_a_callback_sees_the_data_of_this_call():
    targets = []

    def loss(x):
        target = targets[-1]
        return jnp.sum((x - jax.pure_callback(lambda: target, jax.ShapeDtypeStruct((2,), np.float32))) ** 2)

    for target in np.float32([[1, 2], [3, 4]]):
        targets.append(target)
        np.testing.assert_allclose(fl.minimize(loss, np.zeros(2, np.float32)).x, target, atol=1e-4)


def with_penalty(penalty):
    def loss(p):
        try:
            misfit = math.cosh(p[0] - 2) + (p[1] - 3) ** 2
        except Exception:
            return penalty(p)
        return misfit + 1e-6 * (p[0] ** 2 + p[1] ** 2)

    return loss


@pytest.mark.parametrize(
    "penalty", [lambda p: 1e10 + 1e-6 * p @ p, lambda p: np.inf, lambda p: 10**9], ids=["regularized", "inf", "integer"]
)
def test_a_penalty_for_a_failed_simulation_is_not_taken_for_the_objective(penalty):
    """The function never fails on numbers; its `except` catches only the error of the attempt to trace it."""
    found = fl.minimize(with_penalty(penalty), [1.0, 1.0])
    assert found.certificate.is_minimum and found.derivatives == "finite differences"
    np.testing.assert_allclose(found.x, [2, 3], atol=1e-4)


def test_a_constraint_and_a_model_are_compared_with_their_traces_too():
    def or_zero(function):
        def safe(*args):
            try:
                return function(*args)
            except Exception:
                return 0.0 * args[0]

        return safe

    circle = or_zero(lambda x: np.array([math.hypot(*x) - 1, x[0] - x[1]]))
    np.testing.assert_allclose(fl.minimize(lambda x: -x.sum(), [1.0, 0.5], constraints=circle).x, 0.5**0.5, rtol=1e-6)
    t = np.arange(6.0)
    decay = or_zero(lambda t, k: np.exp(-k * t))
    assert fl.fit(lambda t, k: decay(t, k), t, np.exp(-0.7 * t), [1.0]).x["k"] == pytest.approx(0.7)


def test_noise_is_named_and_never_frozen():
    random = np.random.default_rng(0)

    def noisy(x):
        return jnp.sum((x - 1 - 0.1 * random.normal(size=2)) ** 2)

    found = fl.minimize(noisy, np.zeros(2), steps=20)
    assert not found.success and "the objective is noisy" in found.warnings[0]
    adam = fl.optimizer(optax.adam, learning_rate=0.1)
    with pytest.raises(fl.InputError, match="noisy, which returns different values for the same point"):
        fl.minimize(noisy, np.zeros(2), adam)
    with pytest.raises(fl.InputError, match="computes something else under JAX's tracing"):
        fl.minimize(with_penalty(lambda p: 1e10 + p @ p), [1.0, 1.0], adam)


# ---- a collapsed trust region ------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("constraints", [None, lambda x: x[2]])
def test_a_collapsed_radius_is_no_convergence_under_jit(constraints, x64):
    def loss(x, weight):
        return weight * jnp.abs(x[0] - x[1]) + (x[0] - 3) ** 2 + (x[1] - 3) ** 2 + x[2] ** 2

    solve = jax.vmap(
        lambda weight: fl.minimize(
            loss, jnp.array([0.0, 1, 0]), args=(weight,), constraints=constraints and (lambda x, _: constraints(x))
        )
    )
    found = solve(jnp.array([0.0, 10.0, 100.0]))
    np.testing.assert_array_equal(found.success, found.value < 1e-6)
    assert found.success[0] and np.all(found.steps < 500)


def test_a_fit_with_a_singular_hessian_by_differences_ends():
    """A dose-response curve on responses that do not depend on the dose: the shift of its Hessian was NaN."""
    dose = np.logspace(-3, 1.7, 11)
    response = 77 + 3 * np.random.default_rng(2).normal(size=11)
    fit = fl.fit(lambda x, bottom, top, ec50, h: bottom + (top - bottom) / (1 + (x / ec50) ** h), dose, response)
    assert fit.chi2 <= 1.001 * np.sum((response - response.mean()) ** 2)


def test_a_constraint_whose_except_returns_a_constant_is_called_on_numbers():
    def inside(x):
        try:
            return 1 - math.hypot(x[0], x[1])
        except Exception:
            return 1.0

    found = fl.minimize(lambda x: jnp.sum((x - 2) ** 2), [0.1, 0.2], constraints={"type": "ineq", "fun": inside})
    np.testing.assert_allclose(found.x, [0.5**0.5] * 2, atol=1e-5)


def test_a_penalty_is_not_certified_after_a_start_where_the_function_really_fails():
    def loss(p):
        try:
            misfit = (math.log(p[0]) - 1) ** 2
        except Exception:
            misfit = 100.0
        return misfit + 1e-6 * (p[0] - 1) ** 2

    assert fl.minimize(loss, [-1.0]).x[0] == pytest.approx(math.e, abs=1e-3)

    def with_a_type_check(p):  # its error does not show that a tracer caused it
        try:
            assert isinstance(p, np.ndarray)
            misfit = (math.log(p[0]) - 1) ** 2
        except Exception:
            misfit = 100.0
        return misfit + 1e-6 * (p[0] - 1) ** 2

    first = fl.minimize(with_a_type_check, [-1.0])
    assert not first.success and "start again" in first.certificate.reason
    assert fl.minimize(with_a_type_check, first.x64).x[0] == pytest.approx(math.e, abs=1e-3)


def test_a_named_solver_refuses_a_penalty_from_a_method_of_an_object():
    class Simulator:
        def run(self, p):
            try:
                return math.cosh(p[0] - 2)
            except Exception:
                return 1e3

    simulator = Simulator()
    with pytest.raises(fl.InputError, match="except"):
        fl.minimize(lambda p: simulator.run(p) + p[0] ** 2, jnp.ones(1), fl.trust_region())


@pytest.mark.filterwarnings("ignore:64-bit numbers")
def test_an_array_that_jax_has_converted_before_gives_no_outdated_minimum():
    """JAX keeps its 32-bit copy of a NumPy array while a program uses it, also for traces in 64 bits."""
    target = np.array([1.0, 2.0])
    shift = jax.custom_jvp(lambda x: x - target)
    shift.defjvp(lambda x, v: (x[0] - target, v[0]))

    def loss(x):
        return jnp.sum(shift(x) ** 2)

    with jax.enable_x64(False):
        sgd = fl.optimizer(optax.sgd, learning_rate=0.5)
        fl.minimize(loss, jnp.zeros(2), sgd, steps=1)
        target[:] = 3
        np.testing.assert_allclose(fl.minimize(loss, [0.0, 0.0]).x, 3, atol=1e-2)
        target[:] = 4
        np.testing.assert_allclose(fl.minimize(loss, jnp.zeros(2), sgd, steps=1).x, 4)


def test_a_collapse_at_the_edge_of_the_domain_is_no_success_inside_jit():
    with jax.enable_x64(False):
        solve = jax.jit(lambda x0: fl.minimize(lambda x: jnp.sqrt(x[0]) + x[1] ** 2, x0, steps=200))
        found = solve(jnp.array([0.5, -2.0]))
    assert not found.success or found.value < 1e-6


def test_a_model_that_was_jitted_in_float32_can_be_fitted():
    time = np.arange(8.0)
    weights = np.linspace(1, 2, 8)

    def model(t, a):
        return a * jnp.sin(t) * weights

    with jax.enable_x64(False):
        jitted = jax.jit(model)
        signal = np.asarray(jitted(time, 2.0))
        assert fl.fit(model, time, signal, p0=[1]).x["a"] == pytest.approx(2)


@pytest.mark.parametrize("minimize", [fl.minimize, compat_scipy.minimize], ids=["fallline", "scipy"])
def test_a_jitted_loss_with_numpy_data_works_before_and_after_a_run_in_float64(x32, minimize):
    data = {"time": np.arange(8.0)}
    signal = 3 + 2 * data["time"]
    loss = jax.jit(lambda p, signal=signal: jnp.sum((p[0] + p[1] * data["time"] - signal) ** 2))
    assert loss(np.zeros(2)) == signal @ signal
    x = minimize(loss, np.zeros(2)).x
    np.testing.assert_allclose(x, [3, 2], rtol=1e-5)
    assert loss(x) < 1e-8


def test_a_run_in_float64_leaves_the_objects_of_a_numpy_function_alone(x32):
    class Settings:
        __slots__ = ()

        def __getattr__(self, name):
            return {"offset": 1.0}[name]

    class Simulator:
        def __init__(self):
            self.targets = np.array([3, 2], ">f8")  # as in a FITS file
            self.weights = np.ones(2)
            self.settings = Settings()

        def __call__(self, x):
            return float(self.weights @ (np.asarray(x) - self.targets) ** 2) + self.settings.offset

        def clear_cache(self):
            pytest.fail("This cache is the user's.")

    np.testing.assert_allclose(fl.minimize(Simulator(), np.zeros(2)).x, [3, 2], rtol=1e-5)


def test_a_model_with_a_handler_is_checked_on_each_data_set_of_a_global_fit():
    def decay(t, a, k):
        try:
            return a * jnp.exp(-k * t)
        except ZeroDivisionError:
            return 0 * t

    t = np.arange(6.0)
    found = fl.fit(decay, t, np.outer([1, 2], np.exp(-0.7 * t)), [1.0, 1.0], shared="k")
    assert found.success and found.x["k"] == pytest.approx(0.7)
