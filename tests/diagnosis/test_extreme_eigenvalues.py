"""Eigenvalues at the ends of a spectrum, against a dense decomposition."""

import jax.numpy as jnp
import numpy as np
import pytest

from fallline.diagnosis.extreme_eigenvalues import extreme_eigenvalues


@pytest.mark.parametrize("count", [1, 10])
def test_the_ends_are_those_of_a_dense_matrix_without_copies(count, dtype):
    random = np.random.default_rng(0)
    ends = [100, 80, 60, 40, 30, 25, 20, 15, 12, 10, -5]
    values = np.concatenate([ends, 0.5 * random.normal(size=389)])
    basis, _ = np.linalg.qr(random.normal(size=(400, 400)))
    matrix = jnp.asarray((basis * values) @ basis.T, dtype)
    start = jnp.asarray(random.normal(size=400), dtype)
    found = extreme_eigenvalues(
        lambda v: matrix @ v, start, num_largest=count, num_smallest=1, tolerance=1e-3, vectors=True
    )
    np.testing.assert_allclose(found.largest, ends[:count], atol=0.1)
    np.testing.assert_allclose(found.smallest, [-5], atol=0.1)
    assert np.all(np.abs(found.largest - ends[:count]) <= found.largest_errors + 1e-3)
    assert found.products <= 60
    top, bottom = (np.asarray(v, np.float64) for v in found.vectors)
    assert abs(top @ basis[:, 0]) > 0.999 and abs(bottom @ basis[:, 10]) > 0.99


def test_a_basis_that_is_not_stored_gives_the_same_vectors(monkeypatch, x64):
    matrix = jnp.diag(jnp.arange(1.0, 51.0) ** 2)
    start = jnp.ones(50)
    stored = extreme_eigenvalues(lambda v: matrix @ v, start, num_smallest=1, vectors=True)
    monkeypatch.setattr("fallline.diagnosis.extreme_eigenvalues._MAX_BASIS_BYTES", 0)
    again = extreme_eigenvalues(lambda v: matrix @ v, start, num_smallest=1, vectors=True)
    for v, w in zip(stored.vectors, again.vectors, strict=True):
        np.testing.assert_allclose(v, w, atol=1e-10)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("size", "seed"), [(1.0, 0), (1e-6, 1)])
def test_the_largest_eigenvalue_where_nearly_all_are_zero(x32, size, seed):
    """As in a large network: a million eigenvalues are 0, some hundreds are small and of both signs, and one is 1."""
    spectrum = np.zeros(10**6, np.float32)
    spectrum[:302] = size * np.array([1, -0.9, *np.linspace(-0.3, 0.3, 300)])
    for start in np.random.default_rng(seed).standard_normal((4, 10**6), np.float32):
        found = extreme_eigenvalues(lambda v: spectrum * v, start)
        assert found.largest[0] == pytest.approx(size, rel=0.01)
        assert abs(found.largest[0] - size) <= found.largest_errors[0] + 1e-4 * size
