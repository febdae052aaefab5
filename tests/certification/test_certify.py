"""The certificate against spectra that are known in closed form."""

from __future__ import annotations

import contextlib
import tracemalloc

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline import Verdict
from fallline._engine.certificate import examine
from fallline._engine.certificate.by_products import source
from fallline._engine.certificate.by_products.lanczos import LanczosGoal, lanczos_spectrum


@pytest.fixture(autouse=True)
def _double():
    with jax.enable_x64(True):
        yield


@pytest.fixture
def lanczos(monkeypatch):
    """Every problem is treated as a large dense one."""
    monkeypatch.setattr(examine, "_should_factorize", lambda _: False)
    monkeypatch.setattr(source, "MAX_DENSE_SPECTRUM_SIZE", 1)


def quadratic(d):
    """½ Σ dᵢ xᵢ² + ¼ Σ xᵢ⁴: at the origin the Hessian is diag(d)."""
    return lambda x, d: 0.5 * jnp.sum(d * x * x) + 0.25 * jnp.sum(x**4), (d,)


# --- dense verdicts -------------------------------------------------------------------------------


@pytest.mark.known_answer
def test_saddle_has_the_known_direction_and_decrease():
    # ½x² − ½y² + ¼(x⁴ + y⁴): λ_min = −1 along y, lowest at y = ±1 with value −¼.
    fn, args = quadratic(jnp.array([1.0, -1.0]))
    c = fl.certify(fn, np.zeros(2), args=args)
    assert c.verdict is Verdict.STRICT_SADDLE and c.method == "dense"
    assert c.rayleigh == pytest.approx(-1, abs=1e-12)
    assert np.abs(np.asarray(c.direction)) == pytest.approx([0, 1], abs=1e-12)
    x = fl.escape(c)
    assert float(fn(x, *args)) == pytest.approx(c.value - c.decrease, abs=1e-15)
    assert abs(c.step) == pytest.approx(1.0) and c.decrease == pytest.approx(0.25)


@pytest.mark.known_answer
@pytest.mark.slow
def test_minimum_bounds_the_smallest_eigenvalue():
    rng = np.random.default_rng(0)
    q = np.linalg.qr(rng.standard_normal((30, 30)))[0]
    h = (q * np.linspace(0.5, 4, 30)) @ q.T
    c = fl.certify(lambda x, h: 0.5 * x @ h @ x, np.zeros(30), args=(jnp.asarray(h),))
    assert c.verdict is Verdict.LOCAL_MINIMUM
    assert c.rayleigh == pytest.approx(0.5, rel=1e-12)
    assert 0.5 - 1e-10 < c.lower <= 0.5
    assert int(c.calls.hvp) >= 30 and c.largest == pytest.approx(4, rel=1e-12)


@pytest.mark.slow
def test_flat_minimum_is_second_order_stationary_only():
    c = fl.certify(lambda x: x[0] ** 2 + x[1] ** 4, np.zeros(2))
    assert c.verdict is Verdict.SECOND_ORDER_STATIONARY


@pytest.mark.slow
def test_degenerate_saddle_is_not_called_a_minimum():
    # The Hessian at 0 is diag(2, 0), but −y⁴ falls: no second-order test can see it.
    c = fl.certify(lambda x: x[0] ** 2 - x[1] ** 4, np.zeros(2))
    assert c.verdict is Verdict.SECOND_ORDER_STATIONARY and not c.is_minimum


def test_linear_objective_is_not_stationary():
    c = fl.certify(lambda x: 3 * x[0] + x[1], np.ones(2))
    assert c.verdict is Verdict.NOT_STATIONARY
    with pytest.raises(fl.InputError, match="certificate.*not stationary.*minimize"):
        fl.escape(c)


@pytest.mark.slow
def test_verdict_does_not_depend_on_the_units_of_the_value():
    for scale in (1e-12, 1.0, 1e12):

        def fn(x, s=scale):
            return s * (x[0] ** 2 - x[1] ** 2 + x[1] ** 4)

        assert fl.certify(fn, np.zeros(2)).verdict is Verdict.STRICT_SADDLE
        assert fl.certify(fn, np.array([0.0, np.sqrt(0.5)])).verdict is Verdict.LOCAL_MINIMUM
        assert fl.certify(fn, np.array([0.1, 0.5])).verdict is Verdict.NOT_STATIONARY


@pytest.mark.slow
def test_float32_point():
    with jax.enable_x64(False):
        c = fl.certify(lambda x: x[0] ** 2 - x[1] ** 2 + x[1] ** 4, np.zeros(2, np.float32))
    assert c.verdict is Verdict.STRICT_SADDLE and np.asarray(c.direction).dtype == np.float32


@pytest.mark.slow
def test_pytree_point_and_direction():
    def fn(p):
        return p["a"] ** 2 - jnp.sum(p["b"] ** 2) + jnp.sum(p["b"] ** 4)

    c = fl.certify(fn, {"a": np.float64(0), "b": np.zeros((2, 1))})
    assert c.verdict is Verdict.STRICT_SADDLE
    assert c.direction["b"].shape == (2, 1)
    assert float(fn(fl.escape(c))) == pytest.approx(-c.decrease)


# --- symmetry --------------------------------------------------------------------------------------


def rotation(x):
    return jnp.stack([jnp.array([-x[1], x[0]])])


def test_rotation():
    # (‖x‖² − 1)² on the plane: the circle is a minimum, flat along it; radial curvature 8.
    def fn(x):
        return (x @ x - 1) ** 2

    x = np.array([np.cos(0.3), np.sin(0.3)])
    assert fl.certify(fn, x).verdict is Verdict.SECOND_ORDER_STATIONARY
    c = fl.certify(fl.Objective(fn, symmetry=rotation), x)
    assert c.verdict is Verdict.MINIMUM_MODULO_SYMMETRY
    assert (c.symmetry_dimension, c.dimension) == (1, 1)
    assert c.rayleigh == pytest.approx(8, rel=1e-9) and c.symmetry_residual < 1e-12
    bounded = fl.certify(fl.Objective(fn, symmetry=rotation, lower_bound=0.0), x)
    assert bounded.verdict is Verdict.GLOBAL_MINIMUM


@pytest.mark.slow
def test_phase_of_complex_variables():
    # Σᵢ (|zᵢ|² − 1)²-like through one measurement: f(z) = (|aᴴz|² − 1)² + |bᴴz|², z ∈ C².
    def fn(z):
        return (z[0].real ** 2 + z[0].imag ** 2 - 1) ** 2 + (z[1].real ** 2 + z[1].imag ** 2)

    z = np.array([np.exp(0.7j), 0])
    c = fl.certify(fl.Objective(fn, symmetry=lambda z: (1j * z)[None]), z)
    assert c.verdict is Verdict.MINIMUM_MODULO_SYMMETRY
    assert (c.dimension, c.symmetry_dimension) == (3, 1)
    assert c.rayleigh == pytest.approx(2, rel=1e-9) and c.largest == pytest.approx(8, rel=1e-9)
    at_zero = fl.certify(fn, np.zeros(2, complex))
    assert at_zero.verdict is Verdict.STRICT_SADDLE and at_zero.rayleigh == pytest.approx(-4, rel=1e-9)
    assert np.iscomplexobj(np.asarray(at_zero.direction))


def general_linear(p):
    """Tangents of (W1 G, G⁻¹ W2): (W1 E, −E W2) for the k² matrix units E."""
    w1, w2 = p
    k = w1.shape[1]
    units = jnp.eye(k * k).reshape(-1, k, k)
    return jnp.einsum("ik,akj->aij", w1, units), -jnp.einsum("aij,jd->aid", units, w2)


@pytest.mark.parametrize("dense", [True, False])
def test_general_linear_symmetry_of_a_factorization(dense, request):
    # ½‖W1 W2 − diag(4, 2, 1)‖² with k = 2: minima keep the two largest, saddles swap them.
    target = np.diag([4.0, 2.0, 1.0])

    def fn(p):
        return 0.5 * jnp.sum((p[0] @ p[1] - target) ** 2)

    problem = fl.Objective(fn, symmetry=general_linear)

    def at(kept):
        root = np.sqrt(np.diag(target)[kept])
        return np.eye(3)[:, kept] * root, (np.eye(3)[:, kept] * root).T

    if not dense:
        request.getfixturevalue("lanczos")
    best = fl.certify(problem, at([0, 1]), key=0)
    assert best.verdict is Verdict.MINIMUM_MODULO_SYMMETRY
    assert (best.symmetry_dimension, best.dimension) == (4, 8)
    saddle = fl.certify(problem, at([0, 2]), key=0)
    # Around the saddle the discarded 2 beats the kept 1: the Hessian block [[1, −2], [−2, 1]] gives −1.
    assert saddle.verdict is Verdict.STRICT_SADDLE
    assert saddle.rayleigh == pytest.approx(-1, rel=1e-6)
    zero_unit = (np.eye(3)[:, [0, 1]] * [2, 0], (np.eye(3)[:, [0, 1]] * [2, 0]).T)
    widened = fl.certify(problem, zero_unit, key=0)
    assert widened.verdict is Verdict.STRICT_SADDLE and widened.rayleigh == pytest.approx(-2, rel=1e-6)


def test_a_symmetry_that_is_none_is_refused():
    problem = fl.Objective(lambda x: x[0] ** 2 + 2 * x[1] ** 2, symmetry=lambda x: jnp.array([[1.0, 0.0]]))
    with pytest.raises(fl.InputError, match="symmetry.*constant"):
        fl.certify(problem, np.zeros(2))
    wrong_shape = fl.Objective(lambda x: x @ x, symmetry=lambda x: jnp.ones((1, 3)))
    with pytest.raises(fl.InputError, match="symmetry"):
        fl.certify(wrong_shape, np.zeros(2))


def test_a_value_below_the_declared_bound_is_refused():
    with pytest.raises(fl.InputError, match="lower_bound"):
        fl.certify(fl.Objective(lambda x: x @ x - 1, lower_bound=0.0), np.zeros(2))


# --- where a Hessian proves nothing ------------------------------------------------------------------


def test_kinks_are_refused_a_second_order_verdict():
    def relu(x):
        return jax.nn.relu(x[0]) - x[1] ** 2 + x[0] ** 2

    c = fl.certify(lambda x: jnp.sum(jnp.sort(x) * jnp.arange(2.0)), np.zeros(2))
    assert c.verdict is Verdict.INCONCLUSIVE and "kink" in c.reason
    away = fl.certify(lambda x: jnp.sum(jnp.abs(x)), np.array([1.0, -2.0]))
    assert away.verdict is Verdict.NOT_STATIONARY
    c = fl.certify(relu, np.zeros(2))  # the Hessian decides along the kink
    assert c.verdict is Verdict.STRICT_SADDLE and relu(fl.escape(c)) == pytest.approx(c.value - c.decrease)


def test_a_model_in_32_bits_is_looked_at_in_64():
    # relu(x₀) − x₀/2 holds x₀ at 0, where 32 bits leave it off by rounding.
    with jax.enable_x64(False):
        x = np.array([1e-7, 0.5], np.float32)
        c = fl.certify(lambda x: jax.nn.relu(x[0]) - x[0] / 2 + jnp.sum((x - jnp.array([0, 0.5])) ** 2), x)
    assert c.verdict is Verdict.LOCAL_MINIMUM and c.x.dtype == np.float32


def test_a_cross_entropy_without_decay_has_no_finite_minimum():
    rows = np.array([[1.0, 2.0], [0.5, -0.1], [2.0, 0.3]])  # all on one side of a line
    for size in (1.0, 30.0):
        c = fl.certify(lambda x: jnp.mean(jax.nn.softplus(-rows @ x["w"])), {"w": size * np.array([1.0, 0.1])})
        assert c.verdict is Verdict.NOT_STATIONARY and "no finite minimum" in c.reason
    hinge = fl.certify(lambda x: jnp.sum(jax.nn.relu(1 - rows @ x) ** 2), np.array([0.1, 0.1]))
    assert "no finite minimum" not in hinge.reason


POOL = jnp.array([[3.0, 1.0, 0.5, 0.0], [0.0, 2.0, 0.0, 1.25]])


def pooled(x):
    """Max-pooling over pairs, with a relu and a sort behind it: smooth while the order holds."""
    best = jax.lax.reduce_window(POOL + x, -jnp.inf, jax.lax.max, (1, 2), (1, 2), "VALID")
    return jnp.sum(jnp.sort(jax.nn.relu(best - 0.25), axis=None) ** 2 * jnp.arange(1.0, 5.0))


AWAY = {
    # objective, its minimum, the distance of the nearest kink
    "relu": (lambda x: jnp.sum(jax.nn.relu(x - 1) + x**2), np.zeros(2), 1.0),
    "maximum": (lambda x: jnp.sum((x - 2) ** 2) + jnp.maximum(x[0], -x[0]) - x[0], np.full(2, 2.0), 2.0),
    "branch": (lambda x: jax.lax.cond(x[0] > 3, jnp.sum, lambda x: x @ x, x), np.zeros(2), 3.0),
    "scan": (lambda x: jax.lax.scan(lambda c, t: (c + jax.nn.relu(t - 1) + t**2, None), 0.0, x)[0], np.zeros(2), 1.0),
    "rounding": (lambda x: x @ x + jnp.sum(jnp.floor(x + 0.5)), np.zeros(2), 0.5),
    "dead unit": (lambda x: x @ x + jnp.sum(jax.nn.relu(0 * x)) + jnp.abs(x[0] - 3) + x[0], np.zeros(2), 3.0),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", AWAY)
def test_a_kink_matters_only_where_the_point_sits_on_it(name):
    fn, x, distance = AWAY[name]
    c = fl.certify(fn, x)
    assert c.verdict is Verdict.LOCAL_MINIMUM
    assert distance / 2 < c.smooth_radius < 2 * distance  # measured with a few random directions


def test_pooled_and_sorted_values_have_a_radius_too():
    c = fl.certify(lambda x: pooled(x) + 50 * jnp.sum(x**2), np.zeros(4))
    assert c.verdict is Verdict.NOT_STATIONARY and 0.1 < c.smooth_radius < 2


# --- derivatives that do not tell ------------------------------------------------------------------


@jax.custom_jvp
def wrong_rule(x):
    return x @ x - 3 * x[0]


wrong_rule.defjvp(lambda x, t: (wrong_rule(x[0]), 2 * x[0] @ t[0]))


def branch_cut(x):
    """The angle jumps from π to −π at (−1, 0), and the value with it by 0.6; the derivatives see a minimum."""
    return (x[0] + 1) ** 2 + x[1] ** 2 + 0.3 * jnp.sin(jnp.arctan2(x[1], x[0]) / 2)


LIES = {
    "branch cut": (branch_cut, [-1.0, 0.0], 0.59),
    "stop gradient": (lambda x: x @ x - 3 * jax.lax.stop_gradient(x[1]), [0.0, 0.0], 2),
    "custom rule": (wrong_rule, [0.0, 0.0], 2),
    "symmetry of second order": (
        fl.Objective(lambda x: x[0] ** 2 - x[1] ** 4, symmetry=lambda x: jnp.array([[0.0, 1.0]])),
        [0.0, 0.0],
        0.9,
    ),
    "global bound that is none": (fl.Objective(lambda x: x[0] ** 2 - x[1] ** 6, lower_bound=0.0), [0.0, 0.0], 0.9),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LIES)
def test_one_lower_value_voids_a_minimum(name):
    problem, x, less = LIES[name]
    c = fl.certify(problem, x)
    assert not c.is_minimum and c.distance is None and c.decrease >= less
    fn = getattr(problem, "value", problem)
    assert float(fn(fl.escape(c))) == pytest.approx(c.value - c.decrease, abs=1e-12)


@pytest.mark.parametrize("power", [3, 4])
@pytest.mark.parametrize("at", [3e-4, 1e-4, 1e-5])
def test_positive_curvature_is_no_minimum_where_it_changes_within_newtons_step(power, at):
    c = fl.certify(lambda x: x[0] ** 2 + x[1] ** power, [0.0, at])
    assert c.verdict is Verdict.SECOND_ORDER_STATIONARY and c.lower > 0 and c.distance is None


@pytest.mark.slow
def test_the_minimum_is_within_the_distance_that_was_proved():
    # ½(x − a)ᵀH(x − a) + Σ(x − a)⁴, looked at from a short way off.
    rng = np.random.default_rng(3)
    for size in (1e-6, 1e-8):
        a = rng.standard_normal(6)
        off = size * rng.standard_normal(6)
        d = jnp.asarray(10 ** rng.uniform(-2, 0, 6))
        c = fl.certify(lambda x, a, d: 0.5 * jnp.sum(d * (x - a) ** 2) + jnp.sum((x - a) ** 4), a + off, args=(a, d))
        assert c.verdict is Verdict.LOCAL_MINIMUM
        assert np.linalg.norm(off) <= c.distance <= 20 * np.linalg.norm(off)


def mixture(p, data):
    """−log likelihood of two normal distributions: means, log widths, and the logit of their weight."""
    z = (data[:, None] - p["mean"]) / jnp.exp(p["width"])
    weight = jax.nn.log_sigmoid(jnp.array([1.0, -1.0]) * p["logit"])
    return -jnp.mean(jax.nn.logsumexp(weight - 0.5 * z**2 - p["width"], axis=1))


@pytest.mark.slow
def test_a_mixture_that_is_certified_cannot_be_improved():
    """From equal means some fits part and some do not: only where a push changes nothing may it be a minimum."""
    solver = fl.optimizer(optax.lbfgs)
    minima = 0
    for seed in range(6):
        rng = np.random.default_rng(seed)
        data = np.concatenate([rng.normal(-1, 1, 100), rng.normal(1, 0.7, 60)])
        start = {
            "mean": np.full(2, data.mean()),
            "width": 0.1 + 1e-3 * (seed % 2) * np.arange(2.0),
            "logit": np.zeros(()),
        }
        stopped = fl.minimize(mixture, start, solver, args=(data,), steps=300)
        draw = rng.standard_normal
        pushed = jax.tree.map(lambda a, draw=draw: a + 1e-2 * draw(a.shape), stopped.x)
        again = fl.minimize(mixture, pushed, solver, args=(data,), steps=300)
        better = again.value < stopped.value - 1e-8
        is_minimum = fl.certify(mixture, stopped.x, args=(data,)).is_minimum
        assert not (is_minimum and better)
        minima += is_minimum
    assert minima  # some of them do part


def test_negative_curvature_outranks_a_bound_that_is_met_to_tolerance():
    def fn(x, height):
        return 50 * (x[0] - 100) ** 2 + height * (1 - x[1] ** 2) ** 2

    with jax.enable_x64(False):
        problem = fl.Objective(fn, (np.float32(4e-3),), lower_bound=0)
        at = fl.certify(problem, np.float32([100, 0]))
        assert at.verdict is Verdict.STRICT_SADDLE
        low = fl.Objective(fn, (np.float32(1e-3),), lower_bound=0)  # the other variable's curvature does not hide it
        assert fl.certify(low, np.float32([100, 0])).verdict is Verdict.STRICT_SADDLE
        assert fl.certify(low, np.float32([100, 1])).verdict is Verdict.GLOBAL_MINIMUM


def test_a_slope_is_no_saddle_however_large_the_tolerance():
    for bend in (1e-2, 0.5):
        c = fl.certify(lambda x, b: x[1] ** 2 - x[0] - b * x[0] ** 2, np.zeros(2), args=(bend,), tolerance=2.0)
        assert c.verdict in (Verdict.NOT_STATIONARY, Verdict.STRICT_SADDLE)
        assert (c.verdict is Verdict.STRICT_SADDLE) == (bend == 0.5)


UNFINISHED = {
    # a large coordinate, or one of large curvature, makes the gradient of another look small
    "large neighbour": (lambda x: (x[0] - 1e6) ** 2 + (x[1] - 0.5) ** 2, [1e6, 0.0]),
    "flat neighbour": (lambda x: x[0] ** 2 + 1e-4 * x[1] + 1e-5 * x[1] ** 2, [0.0, 0.0]),
    "slope without an end": (lambda x: 100 * (x[0] - 1e3) ** 2 - jnp.exp(x[1]), [1e3, -2.0]),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", UNFINISHED)
@pytest.mark.parametrize("bits", [32, 64])
def test_one_coordinate_hides_nothing_of_the_others(name, bits):
    fn, x = UNFINISHED[name]
    with jax.enable_x64(bits == 64):
        for problem in (fn, fl.Objective(fn, lower_bound=-1e3)):
            assert fl.certify(problem, x).verdict is Verdict.NOT_STATIONARY


@pytest.mark.slow
def test_a_bound_that_is_met_exactly_needs_no_derivatives():
    for fn in (lambda x: jnp.max(jnp.abs(x)), jnp.linalg.norm):  # a kink; a gradient of 0/0
        assert fl.certify(fn, np.zeros(3)).verdict is Verdict.LOCAL_MINIMUM
    for fn in (jnp.linalg.norm, lambda x: jnp.sort(jnp.abs(x))[-1]):  # a kink that is relaxed, and one that is not
        assert fl.certify(fl.Objective(fn, lower_bound=0.0), np.zeros(3)).verdict is Verdict.GLOBAL_MINIMUM


def test_a_function_with_forward_derivatives_only_is_certified():
    def loop(x):
        return jax.lax.while_loop(lambda c: c[0] < 3, lambda c: (c[0] + 1, c[1] + x @ x), (0, 0.0))[1]

    assert fl.certify(loop, np.zeros(2)).verdict is Verdict.LOCAL_MINIMUM


@pytest.mark.slow
@pytest.mark.parametrize("dense", [True, False])
def test_derivatives_without_a_value_are_said(dense, request):
    if not dense:
        request.getfixturevalue("lanczos")
    for fn in (lambda x: jnp.sum(x**2 * jnp.sqrt(x + 1e-300)), lambda x: jnp.sum(jnp.where(x == 0, 0, x**1.5))):
        c = fl.certify(fn, np.zeros(3), key=0)
        assert c.verdict is Verdict.INCONCLUSIVE


@pytest.mark.parametrize("n", [300, 2100])
def test_an_end_before_the_question_is_settled_keeps_what_is_known(n, monkeypatch):
    @contextlib.contextmanager
    def pressed():
        yield lambda: True

    d = jnp.linspace(1e-3, 1, n)
    late = fl.certify(lambda x, d: 0.5 * jnp.sum(d * x**2), np.zeros(n), args=(d,), key=0, seconds=1e-9)
    assert late.verdict is Verdict.INCONCLUSIVE and "time limit" in late.reason
    monkeypatch.setattr("fallline._engine.certificate.limits.deferring_interrupts", pressed)
    monkeypatch.setattr(examine, "_should_factorize", lambda _: False)  # a factorization is not cut short
    c = fl.certify(lambda x, d: 0.5 * jnp.sum(d * x**2), np.zeros(n), args=(d,), key=0)
    assert c.verdict is Verdict.INCONCLUSIVE and "interrupted" in c.reason
    assert c.value == c.gradient_norm == 0 and c.calls.hvp <= 3  # Those have probed the sparsity.


def test_smooth_can_be_declared_and_is_still_checked():
    # The first is smooth at 0 in truth; −|x| is not.
    ok = fl.Objective(lambda x: jnp.sum(jnp.where(x > 5, x**3, x**2)), smooth=True)
    assert fl.certify(ok, np.zeros(2)).verdict is Verdict.LOCAL_MINIMUM
    lie = fl.Objective(lambda x: x @ x - jnp.sum(jnp.maximum(x, -x)), smooth=True)
    c = fl.certify(lie, np.zeros(2))
    assert not c.is_minimum


@pytest.mark.slow
@pytest.mark.parametrize("power", [3, 4, 6])
def test_a_hessian_that_is_exactly_zero_is_no_kink(power):
    # Σ xᵢᵖ is flat at 0 to second order: nothing is decided, and nothing is called a kink.
    c = fl.certify(lambda x: jnp.sum(x**power), np.zeros(3))
    assert c.verdict is Verdict.SECOND_ORDER_STATIONARY and c.rayleigh == 0


def test_a_wrong_hessian_is_noticed():
    # At z = 0 the Hessian of abs(z)**2 is 2I. By its version JAX gives zeros, or NaN, which differences replace.
    is_nan = jnp.isnan(jax.hessian(lambda x: jnp.abs(x + 0j) ** 2)(0.0))
    c = fl.certify(lambda z: 1 - jnp.sum(jnp.abs(z) ** 2) + jnp.sum(jnp.abs(z) ** 4), np.zeros(2, complex))
    assert c.verdict is (Verdict.STRICT_SADDLE if is_nan else Verdict.INCONCLUSIVE)

    def without_curvature(x):
        """1 − x² + x⁴ with its gradient; the Hessian lacks the term of x²."""
        held = jax.lax.stop_gradient(x)
        return 1 + jnp.sum(held**2 - 2 * held * x + x**4)

    c = fl.certify(without_curvature, np.zeros(2))
    assert c.verdict is Verdict.INCONCLUSIVE and "disagree" in c.reason


# --- Lanczos ------------------------------------------------------------------------------------------


def trap(n, seed=0):
    rng = np.random.default_rng(seed)
    return jnp.asarray(np.concatenate([rng.uniform(1, 100, n - 1), [-0.02]]))


@pytest.mark.slow
@pytest.mark.optimized
def test_the_trap_is_never_called_a_minimum():
    """One eigenvalue −0.02 under n − 1 in [1, 100]: a few dozen steps see nothing of it, and must say so."""
    fn, args = quadratic(trap(10_000))
    delta = 0.01
    false = 0
    for seed in range(100):
        c = fl.certify(fn, np.zeros(10_000), args=args, key=seed, failure_probability=delta, max_hvp=58)
        assert c.method == "lanczos" and c.lanczos_steps < 58
        false += c.is_minimum or c.verdict is Verdict.SECOND_ORDER_STATIONARY
        assert c.lower <= -0.02
    assert false <= 100 * delta


@pytest.mark.slow
@pytest.mark.parametrize("source", ["lanczos", "factorization"])
def test_the_trap_is_found_with_more_products(source, request):
    if source == "lanczos":
        request.getfixturevalue(source)
    fn, args = quadratic(trap(100_000))
    c = fl.certify(fn, np.zeros(100_000), args=args, key=1)
    assert c.verdict is Verdict.STRICT_SADDLE
    assert c.rayleigh == pytest.approx(-0.02, rel=1e-3)
    assert abs(float(c.direction[-1])) == pytest.approx(1, abs=1e-3)


def test_a_long_lanczos_run_stops_when_it_has_decided():
    """On an even spectrum in [0, 1], Chebyshev's bound reaches −τ after about log(√n / δ) / 2√τ = 400 steps."""
    eigenvalues = np.linspace(0, 1, 20_000)
    goal = LanczosGoal(20_000, 1.0, tolerance=2e-4, failure_probability=1e-3, product_epsilon=2e-16)
    spectrum = lanczos_spectrum(lambda v: eigenvalues * v, np.zeros((0, 20_000)), goal, 3000, np.random.default_rng(0))
    assert spectrum.eigenvalue_lower_bound >= -2e-4 and 256 < spectrum.steps < 500


def test_lanczos_certifies_a_minimum_with_its_probability(lanczos):
    n = 5000
    d = jnp.asarray(np.random.default_rng(1).uniform(1, 10, n))
    fn, args = quadratic(d)
    c = fl.certify(fn, np.zeros(n), args=args, key=0, failure_probability=1e-6)
    assert c.verdict is Verdict.LOCAL_MINIMUM and c.method == "lanczos"
    assert 0 < c.lower <= float(d.min()) and c.failure_probability == 1e-6
    assert c.rayleigh >= float(d.min()) - 1e-9


@pytest.mark.slow
def test_lower_bound_holds_over_seeds_and_matches_the_dense_verdict(lanczos):
    rng = np.random.default_rng(2)
    q = np.linalg.qr(rng.standard_normal((60, 60)))[0]
    h = jnp.asarray((q * np.concatenate([[-1.0], rng.uniform(0, 50, 59)])) @ q.T)
    for seed in range(20):
        c = fl.certify(lambda x, h: 0.5 * x @ h @ x + jnp.sum(x**4), np.zeros(60), args=(h,), key=seed)
        assert c.verdict is Verdict.STRICT_SADDLE
        assert c.lower <= -1 + 1e-9 and c.rayleigh == pytest.approx(-1, abs=1e-3)


def test_few_distinct_eigenvalues_end_the_iteration_early(lanczos):
    n = 4000
    d = jnp.asarray(np.repeat([1.0, 2.0, 5.0], [1000, 2000, 1000]))
    c = fl.certify(lambda x, d: 0.5 * jnp.sum(d * x * x), np.zeros(n), args=(d,), key=0)
    assert c.verdict is Verdict.LOCAL_MINIMUM and c.lower == pytest.approx(1, abs=1e-9)


@pytest.mark.slow
def test_the_account_counts_real_products():
    count = 0

    class Counted(fl.Problem):
        d: jax.Array

        def value(self, x):
            return 0.5 * jnp.sum(self.d * x * x) + 0.25 * jnp.sum(x**4)

        def hvp(self, x, v):
            def tick(_):
                nonlocal count
                count += 1

            jax.debug.callback(tick, v[0])
            return jax.jvp(self.gradient, (x,), (v,))[1]

    for n in (2500, 40):
        count = 0
        d = jnp.asarray(np.linspace(-1, 30, n))
        c = fl.certify(Counted(d), np.zeros(n), key=0)
        jax.effects_barrier()
        assert c.verdict is Verdict.STRICT_SADDLE
        assert count == int(c.calls.hvp)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.optimized
def test_million_parameter_network_holds_few_vectors():
    """The certificate of a 1M-parameter tanh network holds a fixed number of vectors, and no Lanczos basis."""
    sizes = (64, 970, 960, 10)
    rng = np.random.default_rng(0)
    with jax.enable_x64(False):
        params = [
            jnp.asarray(rng.standard_normal((a, b)) / np.sqrt(a), jnp.float32)
            for a, b in zip(sizes[:-1], sizes[1:], strict=True)
        ]
        data = jnp.asarray(rng.standard_normal((16, 64)), jnp.float32)

        def loss(params, data):
            h = data
            for w in params[:-1]:
                h = jnp.tanh(h @ w)
            return jnp.mean((h @ params[-1]) ** 2)

        n = sum(w.size for w in params)
        assert n > 1_000_000 - 10_000
        fl.certify(loss, params, args=(data,), key=0, max_hvp=4)  # Compilation is not measured.
        tracemalloc.start()
        c = fl.certify(loss, params, args=(data,), key=0, max_hvp=60)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak / (8 * n) <= 20  # The basis would add 16 to the 15 of that stage.
        assert c.verdict is Verdict.NOT_STATIONARY and c.obstacle is None  # Random weights are no saddle.


# --- bad input ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kwargs", "words"),
    [
        ({"tolerance": -1.0}, "tolerance"),
        ({"curvature_tolerance": 0.0}, "curvature_tolerance"),
        ({"failure_probability": 1.5}, "failure_probability"),
        ({"max_hvp": 0}, "max_hvp"),
        ({"seconds": 0}, "seconds"),
    ],
)
def test_bad_numbers(kwargs, words):
    with pytest.raises(fl.InputError, match=f"^{words}: got "):
        fl.certify(lambda x: x @ x, np.zeros(2), **kwargs)


def test_random_start_needs_a_key():
    with pytest.raises(fl.InputError, match="^key: got None.*random"):
        fl.certify(lambda x: x @ x + jnp.cosh(jnp.sum(x)), np.zeros(3001))


def test_inside_jit_is_refused():
    with pytest.raises(fl.InputError, match="outside jit"):
        jax.jit(lambda x: fl.certify(lambda y: y @ y, x).value)(jnp.zeros(2))


def test_the_escape_from_a_point_in_64_bits_needs_no_64_bit_mode(x32):
    def loss(x):
        return (x[0] ** 2 - 1) ** 2 + x[1] ** 2

    saddle = fl.certify(loss, [0.0, 0.0])
    assert loss(fl.escape(saddle)) == pytest.approx(saddle.value - saddle.decrease, abs=1e-6)
