"""`Oracles`: functions of NumPy arrays against the same objective in JAX, and against derivatives in closed form."""

import os
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy.optimize import rosen, rosen_der, rosen_hess, rosen_hess_prod

import fallline as fl
from fallline import Verdict
from fallline.core.objectives.derivative_check import check_derivatives
from fallline.core.objectives.host_functions import Flattener, HostFunctions, HostObjective

LBFGS = fl.optimizer(optax.lbfgs)
DRAW = np.random.default_rng(0)
ROWS = DRAW.normal(size=(6, 3)) + 1j * DRAW.normal(size=(6, 3))
DATA = DRAW.uniform(1, 2, 6)


def intensities(x):
    """Σ (|⟨aᵢ, z⟩|² − yᵢ)² + Σ cos b: complex and real arrays. It changes its argument, as NumPy code may."""
    x["b"] *= 2
    return float(np.sum((np.abs(ROWS @ x["z"]) ** 2 - DATA) ** 2) + np.sum(np.cos(x["b"] / 2)))


def intensities_gradient(x):
    fit = ROWS @ x["z"]
    return {"z": ROWS.conj().T @ (4 * (np.abs(fit) ** 2 - DATA) * fit), "b": -np.sin(x["b"])}


def in_jax(x):
    fit = jnp.asarray(ROWS) @ x["z"]
    return jnp.sum((fit.real**2 + fit.imag**2 - DATA) ** 2) + jnp.sum(jnp.cos(x["b"]))


def saddle(x):
    return x[0] ** 2 - x[1] ** 2 + x[1] ** 4


def saddle_gradient(x):
    return np.array([2 * x[0], -2 * x[1] + 4 * x[1] ** 3])


# ---- the oracles -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "functions, slope_error, product_error",
    [((intensities, intensities_gradient), 1e-11, 1e-6), ((intensities,), 1e-6, 1e-3)],
    ids=["gradient", "value alone"],
)
def test_derivatives_are_those_of_the_same_objective_in_jax(functions, slope_error, product_error, x64):
    x, v = (
        {"z": jnp.asarray(DRAW.normal(size=3) + 1j * DRAW.normal(size=3)), "b": jnp.asarray(DRAW.normal(size=(2, 2)))}
        for _ in range(2)
    )
    ours = fl.Oracles(*functions)
    theirs = fl.Objective(in_jax)

    def close(a, b, error):
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=error), a, b)

    close(ours.value_and_gradient(x), theirs.value_and_gradient(x), slope_error)
    close(jax.jit(ours.hvp)(x, v), theirs.hvp(x, v), product_error)
    # JAX's own derivatives, which line searches take
    close(jax.grad(ours.value)(x), jax.grad(theirs.value)(x), slope_error)
    along = jax.jvp(jax.grad(ours.value), (x,), (v,))[1]
    close(along, jax.jvp(jax.grad(theirs.value), (x,), (v,))[1], product_error)


def test_functions_compute_in_64_bits_where_the_run_has_32(x32):
    x = np.array([0.3, 0.5, 0.7], np.float32)
    v = np.array([1.0, 0.0, 0.0], np.float32)
    seen = []
    problem = fl.Oracles(rosen, lambda x: seen.append(x.dtype) or rosen_der(x))
    product = jax.jit(problem.hvp)(x, v)
    assert set(seen) == {np.dtype(np.float64)} and product.dtype == jnp.float32
    np.testing.assert_allclose(product, rosen_hess(x.astype(float))[:, 0], rtol=1e-6)


def test_large_points_keep_their_64_bits_on_the_way(x64):
    # JAX calls back from another thread here, which does not know of the 64 bits.
    x = np.full(100_000, 1 + 1e-12)
    problem = fl.Oracles(lambda x: np.sum(x - 1), np.ones_like)
    assert float(jax.jit(problem.value)(x)) == pytest.approx(1e-7, rel=1e-3)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="needs Linux to leave a process one core")
def test_large_points_do_not_deadlock_on_one_core(child_environment):
    code = """
import os
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
import fallline as fl, jax, numpy as np
value = jax.jit(fl.Oracles(np.sum, np.ones_like).value)
print(*{float(value(np.ones(2_000_000, np.float32))) for _ in range(30)})
"""
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, env=child_environment, capture_output=True, text=True, timeout=120, check=True)
    assert float(done.stdout) == 2_000_000


# ---- runs --------------------------------------------------------------------------------------------

VALLEY = fl.Oracles(rosen, rosen_der)


@pytest.mark.extended
@pytest.mark.slow
def test_runs_sweeps_and_transformed_runs_agree(x64):
    starts = np.array([[-1.2, 1.0], [0.0, 0.0]])
    alone = [fl.minimize(VALLEY, x, LBFGS) for x in starts]
    assert all(run.status.converged for run in alone)
    np.testing.assert_allclose([run.x for run in alone], 1, atol=1e-6)
    batched = jax.vmap(lambda x: fl.minimize(VALLEY, x, LBFGS).x)(starts)
    np.testing.assert_allclose(batched, [run.x for run in alone], atol=1e-9)
    adams = [fl.optimizer(optax.adam, learning_rate=rate) for rate in (0.01, 0.1)]
    swept = fl.sweep(VALLEY, starts[0], adams, steps=20, stop=None)
    single = fl.minimize(VALLEY, starts[0], adams[1], steps=20, stop=None)
    np.testing.assert_allclose(swept.x[1], single.x, rtol=1e-9)


def test_a_checkpoint_continues_the_run_and_knows_other_functions(x64, tmp_path):
    x0 = np.zeros(3)
    fl.minimize(VALLEY, x0, LBFGS, steps=5, checkpoint=tmp_path)
    resumed = fl.minimize(fl.Oracles(rosen, rosen_der), x0, LBFGS, steps=12, checkpoint=tmp_path)
    np.testing.assert_array_equal(resumed.x, fl.minimize(VALLEY, x0, LBFGS, steps=12).x)
    with pytest.raises(fl.InputError, match="its problem is different"):
        other = fl.Oracles(lambda x: 2 * rosen(x), lambda x: 2 * rosen_der(x))
        fl.minimize(other, x0, LBFGS, steps=12, checkpoint=tmp_path)


@pytest.mark.slow
@pytest.mark.may_diverge
def test_a_point_where_the_objective_is_not_defined_ends_the_run_before_it(x32):
    def log_barrier(x):
        return float(x[0] - 1e-3 * np.log(x[0])) if x[0] > 0 else np.nan

    run = fl.minimize(fl.Oracles(log_barrier), np.ones(1), fl.optimizer(optax.sgd, learning_rate=0.3))
    assert run.status.name == "diverged" and 0 < run.x[0] < 1


# ---- certificates ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("functions", [(saddle,), (saddle, saddle_gradient)], ids=["value alone", "gradient"])
def test_the_saddle_has_its_known_direction_and_the_certificate_the_error_of_the_differences(functions, dtype):
    c = fl.certify(fl.Oracles(*functions), np.zeros(2, dtype))
    assert c.verdict is Verdict.STRICT_SADDLE
    assert abs(c.rayleigh + 2) <= c.product_error < 1e-5 and c.lower <= -2
    np.testing.assert_allclose(np.abs(c.direction), [0, 1], atol=1e-5)
    assert "Hessian-vector product to within" in str(c).partition("accuracy")[2]


def test_the_measured_errors_bound_the_true_ones_and_widen_the_tolerances(x64):
    def rounded(x):  # a function that computes in 32 bits
        return rosen_der(x).astype(np.float32)

    x = np.ones(4)
    coarse = HostObjective(HostFunctions(rosen, rounded, None), Flattener(x))
    hessian = np.stack([coarse.product(x, v) for v in np.eye(4)])
    error = np.linalg.norm(hessian - rosen_hess(x), 2)
    assert 1e-6 < error <= coarse.estimate_errors(x).hvp < 10
    found, exact = (fl.certify(fl.Oracles(rosen, *more), x) for more in ([rounded], [rosen_der, rosen_hess_prod]))
    assert exact.product_error == 0 and exact.verdict is found.verdict is Verdict.LOCAL_MINIMUM
    assert found.curvature_tolerance > exact.curvature_tolerance + found.product_error / 2
    assert found.lower <= exact.lower - found.product_error / 2


def test_a_minimum_at_a_large_value_is_stationary_within_the_error_of_the_gradient(x64):
    # Rounding errors of the value, 1e-8, blur a gradient by 1e-7 even with the longest step, 0.1.
    c = fl.certify(fl.Oracles(lambda x: 1e8 + float(np.sum((x - 0.3) ** 2))), np.full(3, 0.3))
    assert c.verdict is not Verdict.NOT_STATIONARY and c.gradient_error > 1e-7


@pytest.mark.slow
def test_a_kink_is_no_minimum(x32):
    functions = (lambda x: abs(x[0]) + x[1] ** 2, lambda x: np.array([np.sign(x[0]), 2 * x[1]]))
    c = fl.certify(fl.Oracles(*functions), np.zeros(2))
    assert c.verdict is Verdict.INCONCLUSIVE and "kink" in c.reason


@pytest.mark.slow
def test_twenty_thousand_coordinates(x32):
    curvatures = np.linspace(0.5, 3, 20_000)
    problem = fl.Oracles(lambda x: 0.5 * float(x @ (curvatures * x)), lambda x: curvatures * x)
    c = fl.certify(problem, np.zeros(20_000), key=0)
    assert c.verdict is Verdict.LOCAL_MINIMUM and 0 < c.lower <= 0.5 <= c.rayleigh + 1e-3


# ---- errors ------------------------------------------------------------------------------------------


def flipped(place):
    """A gradient with the wrong sign in one coordinate."""

    def gradient(x):
        found = intensities_gradient(x)
        found["b"][place] *= -1
        return found

    return gradient


def test_a_wrong_derivative_is_refused_by_its_coordinate_with_the_right_number(x32):
    x0 = {"z": np.ones(3, complex), "b": np.ones((2, 2))}
    with pytest.raises(fl.InputError, match=r"gradient: got 0\.84\d* for x\['b'\]\[1, 0\] .*; expected -0\.84\d*,"):
        fl.minimize(fl.Oracles(intensities, flipped((1, 0))), x0, LBFGS)
    with pytest.raises(fl.InputError, match=r"gradient: .* for x\['z'\]\[\d\]\.(real|imag)"):
        conjugate = fl.Oracles(intensities, lambda x: jax.tree.map(np.conj, intensities_gradient(x)))
        fl.certify(conjugate, x0)
    with pytest.raises(fl.InputError, match="hvp: got .*, as differences of the gradient show"):
        fl.certify(fl.Oracles(rosen, rosen_der, lambda x, v: 2 * rosen_hess_prod(x, v)), np.zeros(3))


def relu_network(dtype):
    """Mean squared error of a network with 640 parameters and many kinks, computed in this dtype."""
    inputs = DRAW.normal(size=(50, 9)).astype(dtype)
    targets = DRAW.normal(size=50).astype(dtype)

    def split(x):
        x = x.astype(dtype)
        return x[:576].reshape(9, 64), x[576:]

    def value(x):
        inner, outer = split(x)
        return float(np.mean((np.maximum(inputs @ inner, 0) @ outer - targets) ** 2))

    def gradient(x):
        inner, outer = split(x)
        hidden = np.maximum(inputs @ inner, 0)
        off = 2 * (hidden @ outer - targets) / dtype(50)
        return np.concatenate([(inputs.T @ (np.outer(off, outer) * (hidden > 0))).ravel(), hidden.T @ off])

    return value, gradient, 0.3 * DRAW.normal(size=640)


NOISE = np.random.default_rng(1)
CORRECT = {
    "kinks": relu_network(np.float64),
    "32 bits inside": relu_network(np.float32),
    "at a kink": (lambda x: np.sum(np.abs(x)), np.sign, np.zeros(5)),
    "tiny units": (lambda x: np.sum(np.cos(1e8 * x)), lambda x: -1e8 * np.sin(1e8 * x), np.full(5, 1e-8)),
    "huge units": (lambda x: np.sum(np.cos(1e-8 * x)), lambda x: -1e-8 * np.sin(1e-8 * x), np.full(5, 1e8)),
    "a large value": (lambda x: 1e9 + np.sum(np.cos(x)), lambda x: -np.sin(x), np.ones(5)),
    "noise": (lambda x: x @ x + 1e-3 * NOISE.normal(), lambda x: 2 * x, np.ones(5)),
    "constant": (lambda x: 3, lambda x: [0] * 5, np.ones(5)),
    "close to the domain's end": (lambda x: np.sum(x - np.log(x)), lambda x: 1 - 1 / x, np.full(5, 1e-5)),
}


@pytest.mark.parametrize("name", CORRECT)
@pytest.mark.filterwarnings("ignore:invalid value:RuntimeWarning")
def test_a_correct_gradient_is_never_refused(name):
    value, gradient, x = CORRECT[name]
    check_derivatives(HostObjective(HostFunctions(value, gradient, None), Flattener(x)), x)


def empties(x):
    if x[0] > 0.5:
        raise ZeroDivisionError("the tank is empty")
    return (x[0] - 1) ** 2


def test_a_function_that_fails_in_the_middle_of_a_run_ends_it_with_its_own_error(x32, capfd):
    sgd = fl.optimizer(optax.sgd, learning_rate=0.1)
    for run in (fl.minimize, fl.sweep):
        with pytest.raises(fl.InputError) as caught:
            run(fl.Oracles(empties), np.zeros(1), sgd)
        got = "value: got empties, which fails with ZeroDivisionError: the tank is empty"
        assert str(caught.value) == f"{got}; expected a function that returns NaN where it is not defined"
        assert isinstance(caught.value.__cause__, ZeroDivisionError)
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize(
    "functions, message",
    [
        (("text",), "value: got 'text'; expected a function of NumPy arrays"),
        ((saddle, 3.0), "gradient: got 3.0; expected a function of NumPy arrays, or None"),
        ((lambda x: x,), r"value: got <lambda> returning float64\[2\]; expected one real number"),
        ((lambda x: 1j,), r"value: got <lambda> returning complex128\[\]"),
        ((lambda x: None,), r"value: got <lambda> returning object\[\]"),
        ((saddle, lambda x: np.ones(3)), r"gradient: got <lambda> returning an array of shape \(3,\), not \(2,\)"),
        ((saddle, lambda x: "text"), "gradient: got <lambda> returning"),
        ((saddle, lambda x: 1 / 0), "gradient: got <lambda>, which fails with ZeroDivisionError"),
    ],
)
def test_what_is_no_such_function_is_refused_in_one_line(functions, message, x32):
    with pytest.raises(fl.InputError, match=message) as caught:
        fl.minimize(fl.Oracles(*functions), np.zeros(2), LBFGS)
    assert len(str(caught.value).splitlines()) == 1
