"""Elliptic equations against closed forms, SciPy's solver, and the descent written with discrete sine transforms."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.fft import dstn
from scipy.integrate import solve_bvp

import fallline as fl
from fallline.networks import neural_pde
from fallline.networks.equations.cosine_network import sine_series_to_network, sparsify_by_sampling
from fallline.networks.equations.elliptic_equation import EllipticEquation
from fallline.networks.equations.neural_pde import generate_descent_iterates

PI = np.pi
RNG = np.random.default_rng(0)


def cube(u):
    return u**3


def nothing(u):
    return 0 * u


def hills(x, y):
    return 30 * np.sin(PI * x) * np.sin(2 * PI * y) + 9 * np.sin(3 * PI * x) * np.sin(PI * y)


def at(network, points):
    with jax.enable_x64(True):
        return np.asarray(network(np.asarray(points)))


def relative(found, exact):
    return np.linalg.norm(found - exact) / np.linalg.norm(exact)


@pytest.mark.known_answer
def test_the_iterates_are_those_of_the_algorithm_with_sine_transforms():
    # 2K + 1 points an axis give exact products of cubes
    k = 5
    m = 11
    eta = 0.3
    x = np.arange(1, m + 1) / (m + 1)
    f = dstn(hills(*np.meshgrid(x, x, indexing="ij")), type=1)[:k, :k] / (m + 1) ** 2
    squares = PI**2 * np.add.outer(np.arange(1, k + 1) ** 2, np.arange(1, k + 1) ** 2)
    c = np.zeros((k, k))
    for found in itertools.islice(generate_descent_iterates(EllipticEquation(hills, cube, 2, k, 4 * k + 8), eta), 15):
        np.testing.assert_allclose(found, c, atol=1e-12)
        u = dstn(np.pad(c, (0, m - k)), type=1) / 4
        derivative = squares * c + dstn(u**3, type=1)[:k, :k] / (m + 1) ** 2 - f
        c = c - eta * derivative / (1 + squares)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("d", [1, 2, 3, 4])
def test_products_of_sines_are_cosine_units(d):
    c = RNG.standard_normal([2] * d)
    x = RNG.uniform(size=(20, d))
    modes = itertools.product(range(2), repeat=d)
    expected = sum(c[k] * np.prod(np.sin(PI * (np.array(k) + 1) * x), axis=1) for k in modes)
    network = sine_series_to_network(c)
    assert len(network.outer) == 2**d * 2 ** (d - 1)
    np.testing.assert_allclose(at(network, x), expected, atol=1e-12)


def test_the_mean_squared_error_of_drawn_networks():
    c = RNG.standard_normal((4, 3))
    drawn = np.array([sparsify_by_sampling(c, 20, RNG) for _ in range(4000)])
    variance = (np.abs(c).sum() ** 2 - np.sum(c**2)) / 20
    assert np.mean(np.sum((drawn - c) ** 2, axis=(1, 2))) == pytest.approx(variance, rel=0.05)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("width", [3, 10, 640])
def test_the_error_is_an_upper_bound_where_the_source_is_not_zero_on_the_boundary(width):
    found = neural_pde(lambda x: 1.0, nothing, width)
    x = np.linspace(0, 1, 5001)
    error = relative(at(found.network, x[:, None]), x * (1 - x) / 2)
    assert error <= found.error <= 3 * error
    assert len(found.network.outer) <= width


@pytest.mark.extended
@pytest.mark.slow
def test_the_error_says_what_a_jump_costs():
    x = np.linspace(0, 1, 5001)
    for place in (0.1, 0.4, 0.73):
        found = neural_pde(lambda x, place=place: np.where(x > place, 1.0, 0.0), nothing)
        exact = x * (1 - place) ** 2 / 2 - np.maximum(x - place, 0) ** 2 / 2
        assert relative(at(found.network, x[:, None]), exact) < 2 * found.error < 0.1


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("reaction", [np.exp, jnp.sinh, lambda u: u**3 - u])
def test_nonlinear_reactions_against_scipy(reaction):
    found = neural_pde(lambda x: 20 * x, reaction)
    with jax.enable_x64(True):
        x = np.linspace(0, 1, 201)
        ends = lambda a, b: np.array([a[0], b[0]])  # noqa: E731
        slopes = lambda x, u: np.stack([u[1], np.asarray(reaction(u[0])) - 20 * x])  # noqa: E731
        exact = solve_bvp(slopes, ends, x, np.zeros((2, len(x))), tol=1e-8).sol(x)[0]
    assert relative(at(found.network, x[:, None]), exact) <= found.error < 2e-3


@pytest.mark.parametrize("scale", [1e-6, 1e6])
def test_units_do_not_matter(scale):
    plain = neural_pde(hills, cube, 4)
    scaled = neural_pde(lambda x, y: scale * hills(x, y), lambda u: scale * (u / scale) ** 3, 4)
    np.testing.assert_allclose(scaled.coefficients / scale, plain.coefficients, atol=1e-12)
    assert scaled.error == pytest.approx(plain.error, rel=1e-6)


@pytest.mark.may_diverge
def test_answers_that_are_no_good_say_so():
    assert "several solutions" in str(neural_pde(lambda x: x, lambda u: -20 * u, modes=1))
    assert "take more modes" in str(neural_pde(lambda x: 1.0, cube, modes=1))
    assert "take more units" in str(neural_pde(hills, cube, 2))
    # This source is 0 at all nodes of a grid of 1/132.
    assert neural_pde(lambda x: np.sin(132 * PI * x), nothing).error > 0.5


@pytest.mark.parametrize(("polish", "gain"), [("natural", 0.3), ("adam", 0.95)])
def test_trained_weights_are_better(polish, gain):
    source = lambda x: 1.0  # noqa: E731
    before = neural_pde(source, nothing, 3)
    after = neural_pde(source, nothing, 3, polish=polish)
    x = np.linspace(0, 1, 1001)
    errors = [relative(at(one.network, x[:, None]), x * (1 - x) / 2) for one in (before, after)]
    assert errors[1] < gain * errors[0]
    assert errors[1] == pytest.approx(after.error, rel=0.3)


def test_bad_input():
    with pytest.raises(fl.InputError, match=r"source: got a function that returns float64\[1\]"):
        neural_pde(lambda x: x[0] * x[0], cube)
    with pytest.raises(fl.InputError, match="source: got a function whose number of coordinates is open"):
        neural_pde(lambda *x: 1.0, cube)
    with pytest.raises(fl.InputError, match="reaction"):
        neural_pde(hills, np.log)
    with pytest.raises(fl.InputError, match="width: got 1; expected a whole number of at least 2"):
        neural_pde(hills, cube, 1)
    with pytest.raises(fl.InputError, match="modes: got 2000; expected at most 256 in 1 dimensions"):
        neural_pde(lambda x: x, cube, modes=2000)
    with pytest.raises(fl.InputError, match="step_size: got 1.5; expected at most 1"):
        neural_pde(hills, cube, step_size=1.5)
