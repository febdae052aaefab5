"""Learning by degree against closed forms, SciPy's polynomials and plain loops in NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.special import eval_gegenbauer

import fallline as fl
from fallline.landscape import (
    activation_spectrum,
    gradient_signal,
    hard_family,
    harmonic_spectrum,
    predict_learning_curve,
    training_complexity,
)
from fallline.landscape.arc_cosine import arc_cosine_kernel
from fallline.landscape.harmonics import count_harmonics_by_degree, evaluate_legendre_polynomials
from fallline.landscape.training_complexity import _descend_in_stages

RNG = np.random.default_rng(0)
COSINES = np.linspace(-1, 1, 9)
INPUTS = RNG.standard_normal((400, 4))
POINTS = INPUTS / np.linalg.norm(INPUTS, axis=1, keepdims=True)


@pytest.mark.parametrize("n", [2, 3, 5, 40])
def test_the_polynomials_are_those_of_gegenbauer(n):
    found = np.stack(evaluate_legendre_polynomials(COSINES, n, 6))
    order = (n - 2) / 2
    for k in range(7):
        known = eval_gegenbauer(k, order, COSINES) / eval_gegenbauer(k, order, 1.0) if n > 2 else None
        expected = np.cos(k * np.arccos(COSINES)) if n == 2 else known
        assert found[k] == pytest.approx(expected, abs=1e-12)
    if n == 3:
        assert count_harmonics_by_degree(n, 4) == pytest.approx([1, 3, 5, 7, 9])


def test_the_coefficients_of_relu():
    assert activation_spectrum(jax.nn.relu, 5, 4) == pytest.approx([0.1875, 0.1, 0.03125, 0, -0.00390625], abs=1e-12)
    assert not activation_spectrum(np.tanh, 5, 6)[::2].any() and activation_spectrum(np.tanh, 5, 6)[1::2].all()


@pytest.mark.extended
@pytest.mark.slow
def test_the_coefficients_sum_up_to_the_kernel(x64):
    a = activation_spectrum(jax.nn.relu, 5, 39)
    sizes = count_harmonics_by_degree(5, 39)
    rows = np.stack([COSINES, np.sqrt(1 - COSINES**2)], 1)
    kernel = np.asarray(jax.jit(arc_cosine_kernel, static_argnums=2)(rows, rows[-1:], 1))[:, 0] / 5
    assert np.einsum("k,kt->t", a**2 * sizes, np.stack(evaluate_legendre_polynomials(COSINES, 5, 39))) == pytest.approx(
        kernel, abs=1e-5
    )


@pytest.mark.known_answer
def test_descent_is_that_on_the_output_weights(x64):
    features = np.maximum(POINTS[:20] @ POINTS[20:50].T, 0)
    target = POINTS[:20, 0]
    b = np.zeros(30)
    for _ in range(7):
        b += 3.0 / 20 * features.T @ (target - features @ b / 30)
    found = _descend_in_stages(jnp.asarray(features), jnp.asarray(target), 3.0, np.array([0, 2, 5]))
    assert found[0] == pytest.approx(target)
    assert found[2] == pytest.approx(target - features @ b / 30, abs=1e-12)


def test_low_degrees_are_learnt_first_and_the_third_never():
    found = training_complexity(3, 4, steps=[300, 0, 30], units=2000, examples=400)
    assert found.steps.tolist() == [0, 30, 300]
    assert found.measured[0] == pytest.approx(np.ones(4), abs=1e-4)
    assert found.measured == pytest.approx(found.predicted, abs=0.2)
    assert found.measured[-1, 2] > 0.9 and "never learned" in str(found) and "degree 3" in str(found)
    energies = predict_learning_curve(jax.nn.relu, 3, [5.0, 4, 3, 2, 1], [30])
    assert energies[0, 1:] == pytest.approx([4, 3, 2, 1] * found.predicted[1] ** 2)


# ---- the probe ------------------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.slow
def test_the_spectrum_is_the_least_squares_fit_over_all_pairs():
    residual = RNG.standard_normal(400) + 3 * POINTS[:, 0] * POINTS[:, 1]
    found = harmonic_spectrum(residual, INPUTS, degrees=3)
    left = np.linalg.svd(INPUTS, full_matrices=False)[0]
    left /= np.linalg.norm(left, axis=1, keepdims=True)
    pairs = np.triu_indices(400, 1)
    products = np.outer(residual, residual)[pairs] / np.mean(residual**2)
    expected = np.linalg.lstsq(np.stack(evaluate_legendre_polynomials((left @ left.T)[pairs], 4, 3), 1), products)[0]
    assert found.energy == pytest.approx(expected, abs=1e-9)
    assert found.mean_square == pytest.approx(np.mean(residual**2))


def test_the_spectrum_says_what_is_left_whatever_the_units():
    quadratic = POINTS[:, 0] * POINTS[:, 1]
    cubic = POINTS[:, 0] * POINTS[:, 1] * POINTS[:, 2]
    residual = quadratic / quadratic.std() + 2 * cubic / cubic.std()
    found = harmonic_spectrum(residual, INPUTS, degrees=3)
    assert found.energy == pytest.approx([0, 0, 0.2, 0.8], abs=0.15) and found.is_reliable
    assert found.out_of_reach == pytest.approx(found.energy[3]) and "out of reach" in str(found)
    mapped = harmonic_spectrum(1e-6 * residual, INPUTS @ RNG.standard_normal((4, 4)) * [1, 1e6, 1e-6, 1], degrees=3)
    assert mapped.energy == pytest.approx(found.energy, abs=1e-6)
    rows = harmonic_spectrum(np.stack([residual, residual], 1), INPUTS, np.tanh, degrees=3)
    assert rows.energy == pytest.approx(found.energy) and rows.reachable.tolist() == [False, True, False, True]


def test_noise_has_no_degree_and_errors_say_how_sure():
    noise = harmonic_spectrum(RNG.standard_normal(400), INPUTS, degrees=3)
    assert np.all(np.abs(noise.energy) < 4 * noise.error) and np.all(noise.error < 0.05)
    assert str(harmonic_spectrum(np.zeros(400), INPUTS, degrees=3)) == "mean squared residual 0"


def test_a_residual_with_preferred_directions_is_called_unreliable():
    centers = 3 * RNG.standard_normal((8, 12))
    group = RNG.integers(0, 8, 400)
    found = harmonic_spectrum((group == 0) - 1 / 8, centers[group] + RNG.standard_normal((400, 12)) / 3, degrees=3)
    assert not found.is_reliable and "unreliable" in str(found)


# ---- hard families --------------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "frequency"), [("harmonics", 2), ("waves", 1.5), ("networks", 1.5)])
def test_the_targets_of_a_family_have_variance_1_and_the_stated_correlations(kind, frequency):
    family = hard_family(kind, 3, frequency)
    inputs = family.draw(100_000, key=1)[0].T
    first, second = map(np.asarray, family.profile(jnp.stack([inputs[0], 0.8 * inputs[0] + 0.6 * inputs[1]])))
    assert (first.mean(), first.std()) == pytest.approx((0, 1), abs=0.02)
    assert family.correlation(0.8) == pytest.approx(np.mean(first * second), abs=0.02)
    assert family.correlation(1.0) == pytest.approx(1)


def test_the_correlation_of_waves_in_closed_form():
    w = 3.0
    cosine = np.array([-0.9, 0.1, 0.5, 0.99])
    variance = (1 + np.exp(-2 * w**2)) / 2 - np.exp(-(w**2))
    expected = np.exp(-(w**2)) * (np.cosh(w**2 * cosine) - 1) / variance
    assert hard_family("waves", 30, w).correlation(cosine) == pytest.approx(expected, rel=1e-8)
    assert "waves of frequency 3 in 30 dimensions" in str(hard_family("waves", 30, w))


def test_the_signal_of_a_linear_model():
    # ∇h = x, and f = √n w·x on the sphere: E f ∇h = w/√n, which varies by 1/n; the noise is that of n · 1/S.
    family = hard_family("harmonics", 10, 1)
    found = gradient_signal(lambda w, x: x @ w, np.ones(10, np.float32), family, targets=200, examples=4000)
    assert found.signal == pytest.approx(0.1, abs=4 * found.error) and 0 < found.error < 0.02
    assert found.noise == pytest.approx(1 / 4000, rel=0.3)
    assert found.examples_needed == pytest.approx(10, rel=0.4) and "tells the targets apart" in str(found)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: activation_spectrum(lambda t: 1 / t), "activation: .* integrable"),
        (lambda: activation_spectrum(lambda t: 1.0), "activation"),
        (lambda: activation_spectrum(dimension=1), "dimension"),
        (lambda: training_complexity(step_size=60.0), "step_size: got 60.0; expected a number below 56.89"),
        (lambda: harmonic_spectrum(np.ones(3), INPUTS), "residual"),
        (lambda: harmonic_spectrum(np.ones(4), INPUTS[:4]), "inputs: got 4 examples with 4 independent features"),
        (lambda: hard_family("wave"), "did you mean 'waves'"),
        (lambda: hard_family("harmonics", 30, 2.5), "frequency"),
        (lambda: gradient_signal(lambda w, x: x, np.ones(2, np.float32), hard_family(), examples=8), "predict"),
    ],
)
def test_bad_input(call, message):
    with pytest.raises(fl.InputError, match=message):
        call()
