"""Row actions against NumPy's solution."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline.constrained.row_action import row_action


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("gaussian", [False, True])
def test_it_solves_to_the_tolerance(x64, gaussian):
    random = np.random.default_rng(0)
    matrix = np.eye(6) + 0.2 * random.standard_normal((6, 6))
    right = random.standard_normal(6)

    def solve(tolerance, most=100_000):
        given = jnp.asarray(matrix), jnp.asarray(right), jnp.zeros(6), tolerance, jax.random.key(0)
        return row_action(*given, gaussian=gaussian, most=most)

    found, steps = solve(1e-10)
    np.testing.assert_allclose(found, np.linalg.solve(matrix, right), atol=1e-8)
    loose, fewer = solve(1e-2)
    assert 0 < fewer < steps and 1e-10 < np.linalg.norm(matrix @ loose - right) <= 1e-2
    assert solve(1e-10, most=24)[1] == 24
