"""The strongest unit against a fine search over all directions in the plane."""

import jax
import numpy as np
import pytest

from fallline.networks.unit_response import strongest_unit, unit_response
from fallline.networks.units import Outgoing, unit_potentials


@pytest.mark.extended
@pytest.mark.slow
def test_the_strongest_of_all_directions_in_the_plane_is_found():
    rng = np.random.default_rng(0)
    x = rng.standard_normal((12, 2))
    r = rng.standard_normal(12)
    angles = np.linspace(0, 2 * np.pi, 20_001)
    every = np.stack([np.cos(angles), np.sin(angles)], 1)
    responses = np.maximum(x @ every.T, 0).T @ r
    with jax.enable_x64(True):
        unit, strength = jax.jit(strongest_unit)(x, r, rng.standard_normal((30, 2)))
        np.testing.assert_allclose(unit_response(x, r, unit[None])[0], strength)
    np.testing.assert_allclose(abs(strength), np.abs(responses).max(), rtol=1e-4)


@pytest.mark.extended
@pytest.mark.slow
def test_the_rate_of_birth_and_death_is_the_response_of_a_unit():
    x, y, units, c = map(np.random.default_rng(0).standard_normal, [(12, 2), 12, (5, 2), 5])
    hidden = np.maximum(x @ units.T, 0)
    gradient = jax.grad(lambda c: ((hidden @ c - y) ** 2).sum() / 2)(c)
    expected = 5 * c * unit_response(x, hidden @ c - y, units)
    np.testing.assert_allclose(unit_potentials(c, gradient, Outgoing(0)), expected, rtol=1e-5)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("scale", "shift"), [(1e-3, 0), (1, 100)])
def test_a_kink_is_found_among_examples_that_are_close_together(x64, scale, shift):
    # No line responds to these residuals, so that the strongest unit has its kink at an example.
    rng = np.random.default_rng(0)
    x = np.column_stack([scale * rng.standard_normal(12) + shift, np.ones(12)])
    r = rng.standard_normal(12)
    r -= x @ np.linalg.lstsq(x, r)[0]
    every = np.abs(r @ np.maximum(x[:, :1] - x[:, 0], 0)) / np.hypot(1, x[:, 0])
    _, strength = jax.jit(strongest_unit)(x, r, rng.standard_normal((30, 2)))
    np.testing.assert_allclose(abs(strength), every.max(), rtol=1e-3)
