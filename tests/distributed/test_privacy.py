"""Clipping against NumPy, and the accountant against the integrals that define privacy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy

from fallline import InputError
from fallline.core.tracing._outer_products import FactoredGradient
from fallline.distributed import privacy
from fallline.distributed.privacy import Releases, calibrate, clipped_gradient, epsilon_of


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("minus", [None, np.ones(3)])
def test_each_example_is_clipped_alone_and_one_with_nan_counts_as_zero(minus, x64, monkeypatch):
    monkeypatch.setattr(privacy, "_MAX_BLOCK_ENTRIES", 1)  # three blocks, the last one not full
    rows = np.random.default_rng(0).normal(size=(20, 3))
    each = rows * (rows @ (np.arange(3.0) - (0 if minus is None else minus)))[:, None]
    expected = (each / np.maximum(1, np.linalg.norm(each, axis=1) / 0.7)[:, None])[1:].sum(0) / 20
    rows[0, 1] = np.nan
    found = jax.jit(lambda c: clipped_gradient(lambda x, a: (a @ x) ** 2 / 2, jnp.arange(3.0), rows, c, minus=minus))
    np.testing.assert_allclose(found(0.7), expected, rtol=1e-12)
    np.testing.assert_array_equal(found(0.0), 0)


@pytest.mark.parametrize(("minus", "direction"), [(None, [0.6, 0.8]), (np.float32([3, 2]), [0, 1])])
def test_an_example_that_overflows_points_outward_with_the_full_length(minus, direction):
    rows = np.float32([[1e3, 0], [1e3, -1], [20, 0.1], [np.nan, 1]])  # with NaN, ∞ and a norm that overflows; missing
    found = clipped_gradient(lambda x, a: jnp.exp(a @ x), jnp.array([3.0, 4.0]), rows, 2.0, minus=minus)
    np.testing.assert_allclose(found, 2.0 * 3 / 4 * np.array(direction), rtol=1e-6)


def test_the_exact_epsilon_has_the_delta_of_the_definition():
    releases = [Releases(5.0, 9), Releases(10.0, 64)]  # μ = 1
    t = np.linspace(-12, 12, 400001)
    normal = scipy.stats.norm.pdf
    excess = np.maximum(normal(t - 1) - np.exp(epsilon_of(releases)) * normal(t), 0)
    assert np.trapezoid(excess, t) == pytest.approx(1e-5, rel=1e-5)
    assert epsilon_of(releases, accountant="zcdp") == pytest.approx(0.5 + np.sqrt(2 * np.log(1e5)))
    assert epsilon_of([]) == 0


def test_sampled_releases_have_the_figures_of_the_package_dp_accounting():
    found = [epsilon_of([Releases(z, 900, 0.02)]) for z in (1.0, 8.0)]
    assert found == pytest.approx([7.395484, 0.594861], abs=1e-6)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("sampled", [1.0, 0.02])
def test_the_calibrated_noise_is_the_least_that_is_enough(sampled):
    z = calibrate(lambda z: [Releases(z, 100, sampled)], 1.0)
    assert epsilon_of([Releases(z, 100, sampled)]) <= 1 < epsilon_of([Releases(0.999 * z, 100, sampled)])


@pytest.mark.parametrize(
    ("word", "arguments"),
    [
        ("delta", ([], 1.0)),
        ("multiplier", ([Releases(0.0)],)),
        ("sampled", ([Releases(1.0, 1, 2.0)],)),
        ("releases", (Releases(1.0),)),
    ],
)
def test_bad_input(word, arguments):
    with pytest.raises(InputError, match=f"^{word}:"):
        epsilon_of(*arguments)


@pytest.mark.parametrize(("is_difference", "clips_each"), [(False, False), (True, False), (True, True)])
def test_dense_layers_are_clipped_by_their_factors(is_difference, clips_each):
    draw = np.random.default_rng(0)
    shapes = {"first": (70, 60), "second": (80, 60), "shared": (80, 80), "bias": (60,)}
    x = {name: np.float32(draw.normal(size=shape) / 8) for name, shape in shapes.items()}
    minus = jax.tree.map(lambda a: a + np.float32(draw.normal(size=a.shape) / 100), x) if is_difference else None
    rows = np.float32(draw.normal(size=(9, 70)) * np.geomspace(0.01, 3, 9)[:, None])
    rows[4, 0] = np.nan

    def losses(x, rows):
        hidden = jnp.tanh(rows @ x["first"] + x["bias"]) @ x["second"].T
        return jnp.sum((jnp.tanh(hidden @ x["shared"]) @ x["shared"]) ** 2, axis=1)

    jacobian = jax.jit(jax.jacrev(lambda x: jax.vmap(losses, (None, 0))(x, np.delete(rows, 4, 0)[:, None])[:, 0]))

    def each(x):
        return np.hstack([np.float64(a).reshape(8, -1) for a in jax.tree.leaves(jacobian(x))])

    pair = each(x), each(minus) if is_difference else 0
    each_radius = float(np.median(np.linalg.norm(pair[0], axis=1))) if clips_each else None
    if clips_each:
        pair = [a * np.minimum(1, each_radius / np.linalg.norm(a, axis=1, keepdims=True)) for a in pair]
    gradients = pair[0] - pair[1]
    norms = np.linalg.norm(gradients, axis=1)
    radius = float(np.median(norms))
    found = jax.jit(lambda x: clipped_gradient(losses, x, rows, radius, minus=minus, each_radius=each_radius))(x)
    flat = np.concatenate([np.ravel(a) for a in jax.tree.leaves(found)])
    np.testing.assert_allclose(flat, np.minimum(1, radius / norms) @ gradients / 9, atol=1e-5 * radius)
    assert FactoredGradient(jax.grad(lambda x, row: losses(x, row)[0]), x, rows[:1]).size == 130 + 140 + 6400 + 60


@pytest.mark.parametrize(("noise", "rate"), [(0.8, 0.02), (3.0, 0.3), (0.3, 0.5)])
def test_the_divergence_of_a_poisson_sample_is_its_integral(noise, rate):
    def density(x, mean):
        return ((1 - rate) * np.exp(-(x**2) / 2) + rate * np.exp(-((x - mean / noise) ** 2) / 2)) / np.sqrt(2 * np.pi)

    integral, _ = scipy.integrate.quad(lambda x: density(x, 1) * (density(x, 1) / density(x, -1)) ** 2, -12, 25)
    assert privacy._poisson_divergences(noise / 2, rate)[1] == pytest.approx(np.log(integral) / 2, rel=1e-6)
