"""The power method against known spectra."""

import jax.numpy as jnp
import numpy as np
import pytest

from fallline.parts._power_iteration import power_iteration


@pytest.mark.parametrize("xp", [np, jnp])
@pytest.mark.parametrize(
    ("spectrum", "shift", "magnitude", "direction"),
    [([1, -4, 2], None, 4, [0, 1, 0]), ([1, -4, 4], 4.0, 8, [0, 0, 1]), ([0, 0, 0], None, 0, [0, 0, 0])],
)
def test_the_dominant_eigenpair_of_a_diagonal_matrix(xp, spectrum, shift, magnitude, direction):
    vector, found = power_iteration(lambda v: np.float32(spectrum) * v, xp.ones(3), 40, shift)
    np.testing.assert_allclose(found, magnitude, rtol=1e-6)
    np.testing.assert_allclose(np.abs(vector), direction, atol=1e-6)
