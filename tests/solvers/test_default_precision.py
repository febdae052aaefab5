"""What becomes of a minimum in float64 when the user's program computes in float32."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import LinearConstraint

import fallline as fl

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("x32")]

TIMES = 1.7e9 + 12 * np.arange(50.0)
NOISE = np.random.default_rng(0).standard_normal(50)


@pytest.mark.parametrize(
    ("form", "offset", "dtype"),
    [("traced", 2, float), ("traced", 1e4, int), ("residuals", 2, float), ("host", 2, float)],
)
def test_a_function_that_rounds_its_timestamps_has_no_success(form, offset, dtype):
    y = offset + 0.01 * (TIMES - 1.7e9) + 0.01 * NOISE
    times = TIMES.astype(dtype)

    def residuals(p):
        return p[0] + p[1] * (jnp.asarray(times) - 1.7e9) - y

    problems = {
        "traced": lambda p: jnp.sum(residuals(p) ** 2),
        "residuals": fl.Residuals(residuals),
        "host": lambda p: float(jnp.sum(residuals(p) ** 2)),
    }
    solution = fl.minimize(problems[form], np.zeros(2))
    assert not solution.success and "jax_enable_x64" in str(solution.status)
    np.testing.assert_allclose(solution.x, np.polyfit(TIMES - 1.7e9, y, 1)[::-1], rtol=1e-5)


def test_a_function_that_builds_its_own_timestamps_has_no_success():
    y = 0.01 * (TIMES - 1.7e9) + 0.01 * NOISE

    def loss(p):
        times = 1.7e9 + 12 * jnp.arange(50.0)
        return jnp.sum((p[0] + p[1] * (times - times[0]) - y) ** 2)

    solution = fl.minimize(loss, np.zeros(2))
    assert not solution.success and "jax_enable_x64" in str(solution.status)


def test_a_point_stays_in_numpy_if_an_array_of_jax_would_wrap_the_data_around():
    milliseconds = 1_700_000_000_000 + 259_200_000 * np.arange(30)

    def loss(x):
        return jnp.sum((x - milliseconds) ** 2)

    solution = fl.minimize(loss, np.zeros(1))
    assert solution.success and loss(solution.x) == pytest.approx(30 * milliseconds.var(), rel=1e-5)


@pytest.mark.parametrize("limit", [{"upper": 9999999.9}, {"constraints": LinearConstraint(np.eye(2), ub=9999999.9)}])
def test_a_function_that_needs_an_array_of_jax_gets_one_at_a_large_limit(limit):
    def loss(p):
        return jnp.sum((p.at[0].multiply(2.0) - 3e7) ** 2)

    solution = fl.minimize(loss, np.zeros(2), **limit)
    assert solution.success and loss(solution.x) == pytest.approx(5e14, rel=1e-5)


def test_an_offset_of_the_data_does_not_excuse_a_rounded_cubic():
    years = np.arange(1975.0, 2025)
    y = np.polyval([1e-3, 0.02, 1, 1e4], years - 2005) + 0.1 * NOISE
    solution = fl.minimize(lambda p: jnp.sum((jnp.polyval(p, years) - y) ** 2), np.zeros(4))
    assert not solution.success and "jax_enable_x64" in str(solution.status)


def test_a_tiny_line_on_timestamps_keeps_its_digits_from_a_far_start():
    y = 1e-9 * (TIMES - TIMES.mean()) + 1e-9 * NOISE

    def loss(p):
        return jnp.mean((p[0] + p[1] * TIMES - y) ** 2)

    solution = fl.minimize(loss, np.ones(2))
    assert solution.success and loss(solution.x) == pytest.approx(solution.value, rel=1e-4, abs=0)


def test_a_divergence_near_zero_succeeds_in_float32():
    target = np.float32([0.1, 0.2, 0.3, 0.4])
    solution = fl.minimize(lambda z: jnp.sum(target * (jnp.log(target) - jax.nn.log_softmax(z))), np.zeros(4))
    assert solution.success and isinstance(solution.x, jax.Array)
    np.testing.assert_allclose(jax.nn.softmax(solution.x), target, rtol=1e-4)


def test_a_function_that_cannot_be_traced_still_works_after_its_run():
    y = 3 + NOISE

    def loss(x):
        return float(jnp.sum((x[0] * jnp.ones(50) - y) ** 2))

    solution = fl.minimize(loss, np.zeros(1))
    assert solution.success and loss(solution.x) == pytest.approx(50 * y.var(), rel=1e-5)


@pytest.mark.parametrize("phase", [0, 1e-5])
def test_an_exact_fit_of_a_tiny_correction_succeeds_in_float32(phase):
    angles = np.linspace(0, 10, 40)
    y = np.sin(angles + phase)
    solution = fl.minimize(lambda p: jnp.sum((jnp.sin(angles + p[0]) - y) ** 2), np.array([0.2]))
    assert solution.success and isinstance(solution.x, jax.Array)
    assert solution.x[0] == pytest.approx(phase, abs=1e-9)


def test_a_function_that_centers_its_timestamps_in_numpy_gets_an_array_of_jax():
    def loss(p, times, y):
        return jnp.sum((jnp.polyval(p.at[1].multiply(2), times - times[0]) - y) ** 2)

    data = TIMES, 0.01 * (TIMES - TIMES[0]) + 0.01 * NOISE
    solution = fl.minimize(loss, np.zeros(2), args=data)
    assert solution.success and loss(solution.x, *data) == pytest.approx(solution.value, rel=1e-3)


@pytest.mark.parametrize("seed", range(4))
def test_the_noise_of_a_function_is_not_blamed_on_float32(seed):
    random = np.random.default_rng(seed)
    center = np.array([1.3, -0.7, 2.1])
    solution = fl.minimize(lambda x: float(np.sum((np.asarray(x) - center) ** 2)) + 1e-8 * random.normal(), np.zeros(3))
    assert solution.success and isinstance(solution.x, jax.Array)
