"""Arc-cosine kernels against averages over many units, and at known angles."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline.landscape.arc_cosine import arc_cosine_kernel


@pytest.mark.extended
@pytest.mark.slow
def test_the_kernels_are_averages_over_random_units(x64):
    rng = np.random.default_rng(0)
    x = rng.standard_normal((3, 4))
    y = rng.standard_normal((2, 4))
    w = rng.standard_normal((400_000, 4))
    for order in (0, 1):
        left, right = (np.maximum(a @ w.T, 0) ** order * (a @ w.T > 0) for a in (x, y))
        assert np.asarray(arc_cosine_kernel(x, y, order)) == pytest.approx(left @ right.T / len(w), abs=1e-2)


@pytest.mark.extended
@pytest.mark.slow
def test_parallel_opposite_and_zero_rows(x64):
    x = jnp.array([[2.0, 0.0], [-1.0, 0.0], [0.0, 0.0]])
    assert np.asarray(arc_cosine_kernel(x, x, 0)) == pytest.approx(np.diag([0.5, 0.5, 0.0]))
    assert np.asarray(arc_cosine_kernel(x, x, 1)) == pytest.approx(np.diag([2.0, 0.5, 0.0]))
    assert jnp.isfinite(jax.grad(lambda x: jnp.sum(arc_cosine_kernel(x, x, 0)))(x)).all()
