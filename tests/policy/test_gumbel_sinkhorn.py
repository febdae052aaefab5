import jax
import numpy as np
import pytest
from scipy.optimize import linear_sum_assignment

from fallline.policy.gumbel_sinkhorn import best_permutation, soft_permutation, straight_through

SCORES = np.random.default_rng(0).gumbel(size=(20, 5, 5))


@pytest.mark.extended
@pytest.mark.slow
def test_the_best_permutation_is_that_of_scipy_and_is_one_even_for_nan(x64):
    best = jax.jit(jax.vmap(best_permutation))
    np.testing.assert_array_equal(best(SCORES), [linear_sum_assignment(-scores)[1] for scores in SCORES])
    assert np.all(np.sort(best(np.nan * SCORES)) == np.arange(5))


@pytest.mark.extended
@pytest.mark.slow
def test_the_soft_one_is_twenty_rounds_of_sinkhorn_and_does_not_overflow(x32):
    soft = jax.jit(jax.vmap(soft_permutation))
    expected = np.exp(SCORES)
    for axis in (2, 1) * 20:
        expected /= expected.sum(axis, keepdims=True)
    np.testing.assert_allclose(soft(SCORES), expected, atol=1e-5)
    np.testing.assert_allclose(np.sum(soft(1e4 * SCORES), axis=1), 1, atol=1e-5)


@pytest.mark.extended
@pytest.mark.slow
def test_straight_through():
    assert jax.value_and_grad(lambda x: straight_through(1.0, x**2))(3.0) == (1, 6)
