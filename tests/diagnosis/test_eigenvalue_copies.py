"""Lanczos' method without reorthogonalization, long after the largest eigenvalue has converged."""

import jax.numpy as jnp
import numpy as np

from fallline.diagnosis.extreme_eigenvalues import compute_distinct_ritz_values
from fallline.parts.linalg import Lanczos


def test_of_two_copies_the_more_exact_one_is_kept(x64):
    """The matrix has a value near 1 that has converged, and beside it one that is still forming."""
    for near in (0.99, 1.01):
        diagonal = jnp.array([1.0, near])
        off = jnp.array([1e-4, 0.1])
        values, errors, _ = compute_distinct_ritz_values(
            Lanczos(jnp.zeros(1), jnp.zeros(1), diagonal, off, jnp.int32(2), jnp.bool_(True))
        )
        np.testing.assert_allclose(values, [1.0], atol=1e-5)
        assert errors[0] < 0.02


def test_a_converged_eigenvalue_is_kept_although_the_start_hardly_has_it():
    run = Lanczos(np.zeros(1), np.zeros(1), np.array([1.0, 2.0]), np.array([1e-4, 0.0]), 2, False)
    values, errors, _ = compute_distinct_ritz_values(run)
    np.testing.assert_allclose([values, errors], [[1, 2], [0, 0]], atol=1e-6)
