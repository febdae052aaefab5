"""The search for bad minima against averages over inputs and the published values."""

import jax
import numpy as np
import pytest

import fallline as fl
from fallline.landscape import linear_floor, local_minima_search
from fallline.landscape.local_minima_search import _teacher_student_gradient, _teacher_student_loss

RNG = np.random.default_rng(0)


@pytest.mark.extended
@pytest.mark.slow
def test_value_and_gradient_are_those_of_the_population_loss(x64):
    weights = RNG.standard_normal((3, 4)) / 2
    inputs = RNG.standard_normal((400_000, 4))
    residual = np.maximum(inputs @ weights.T, 0).sum(1) - np.maximum(inputs, 0).sum(1)
    slope = np.einsum("r,rn,rd->nd", residual, inputs @ weights.T > 0, inputs) / len(inputs)
    assert float(_teacher_student_loss(weights)) == pytest.approx(np.mean(residual**2) / 2, rel=1e-2)
    assert np.asarray(_teacher_student_gradient(weights)) == pytest.approx(slope, abs=2e-2)
    assert np.asarray(jax.grad(_teacher_student_loss)(weights)) == pytest.approx(
        np.asarray(_teacher_student_gradient(weights)), abs=1e-12
    )


@pytest.fixture(scope="module")
def six():
    return local_minima_search(6, trials=192, key=1)


@pytest.mark.known_answer
def test_the_bad_minimum_of_six_units_has_its_published_value(six):
    bad = [found for found in six.minima if not found.is_global]
    assert six.bad + sum(found.count for found in six.minima if found.is_global) + six.unfinished == 192
    assert [found.value for found in bad] == pytest.approx([0.025081] * len(bad), abs=1e-6)
    assert all(found.radius < 1e-9 and found.curvature > 0 for found in six.minima)
    assert "certified" in str(six)


@pytest.mark.extended
def test_the_global_minimum_is_the_teacher(six):
    found = next(found for found in six.minima if found.is_global)
    assert np.sort(found.weights.ravel()) == pytest.approx(np.sort(np.eye(6).ravel()), abs=1e-6)


def test_the_floor_is_that_of_least_squares():
    x = RNG.standard_normal((40, 3))
    y = RNG.standard_normal(40)
    whole = np.column_stack([x, np.ones(40)])
    exact = np.mean((whole @ np.linalg.lstsq(whole, y)[0] - y) ** 2)
    found = linear_floor(x, y, y)
    assert found.error == pytest.approx(exact, rel=1e-5) and found.own == 0 and "beats it" in str(found)
    assert "does not beat" in str(linear_floor(x, y, 0 * y + 10))
    assert np.mean((x @ found.coefficients[:, 0] + found.intercept[0] - y) ** 2) == pytest.approx(exact, rel=1e-5)


def test_bad_input():
    with pytest.raises(fl.InputError, match="teachers"):
        local_minima_search(0)
    with pytest.raises(fl.InputError, match="targets"):
        linear_floor(np.ones((4, 2)), np.ones(3))
    with pytest.raises(fl.InputError, match="predictions"):
        linear_floor(np.ones((4, 2)), np.ones(4), np.ones((4, 2)))


def test_searches_that_diverge_are_reported():
    assert "2 × no minimum was reached" in str(local_minima_search(2, trials=2, step_size=50.0))
    with pytest.raises(fl.InputError, match="students: got 1"):
        local_minima_search(2, 1)


def test_the_floor_does_not_depend_on_the_units_of_the_columns():
    x = np.random.default_rng(0).standard_normal((12, 2)).astype(np.float32)
    assert linear_floor(x * np.float32([1e-9, 1e9]), x[:, 0]).error < 1e-10
