"""A kink or an infinite derivative counts where `where` keeps it, and nowhere else."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.core.tracing._masked_derivatives import masking_derivatives
from fallline.core.tracing.program import trace_to_program

POINTS = np.random.default_rng(1).normal(size=(3, 3))
PAIRS = np.triu_indices(3, 1)


def distances(points):
    return jnp.linalg.norm(points[:, None] - points[None], axis=-1)


def test_three_springs_with_a_masked_diagonal():
    solution = fl.minimize(lambda x: jnp.sum(jnp.where(np.eye(3) > 0, 0, (distances(x) - 2) ** 2)), POINTS)
    assert solution.value < 1e-10
    assert solution.success
    assert solution.derivatives == "automatic differentiation"


# Each has a sum over a matrix of distances d, and the same as a function of one pair's distance. c varies too.
MASKED_SUMS = {
    "triu": (lambda d, c: jnp.triu(c * (d**-12 - d**-6), 1), lambda d, c: c * (d**-12 - d**-6)),
    "condition": (lambda d, c: jnp.where(d > 0, c / d, 0), lambda d, c: 2 * c / d),
    "index": (lambda d, c: jnp.log(d)[PAIRS], lambda d, c: jnp.log(d)),
    "filled diagonal": (lambda d, c: 1 / d.at[np.diag_indices(3)].set(jnp.inf), lambda d, c: 2 / d),
    "weights": (lambda d, c: (1 - np.eye(3)) * jax.nn.relu(9 - d) ** 2, lambda d, c: 2 * (9 - d) ** 2),
}


@pytest.mark.parametrize("name", MASKED_SUMS)
def test_derivatives_are_those_of_the_sum_over_pairs(name):
    masked, of_pair = MASKED_SUMS[name]

    def reference(x):
        return of_pair(jnp.linalg.norm(x[PAIRS[0]] - x[PAIRS[1]], axis=1), x[0, 0]).sum()

    def derivatives(function):
        return np.array(jax.jit(lambda x: jax.jvp(jax.grad(function), (x,), (x.T,)))(POINTS))

    with jax.enable_x64(True), masking_derivatives():
        program, constants = trace_to_program(lambda x: masked(distances(x), x[0, 0]).sum(), POINTS)
        assert derivatives(lambda x: program(constants, x)) == pytest.approx(derivatives(reference), rel=1e-10)


def test_the_slope_stays_unknown_where_the_condition_switches():
    with masking_derivatives():
        program, constants = trace_to_program(lambda p: jnp.where(p > 0, p * jnp.log(p), 0).sum(), jnp.zeros(3))
    gradient = jax.jit(jax.grad(lambda p: program(constants, p)))(jnp.array([-1.0, 0.0, 1.0]))
    np.testing.assert_array_equal(gradient, [0, np.nan, 1])


@pytest.mark.slow
def test_only_the_kept_branch_decides_the_verdict():
    def loss(x, threshold):
        return x @ x - jnp.where(x > threshold, jnp.sqrt(jnp.abs(x)) * jnp.sign(x), 0).sum()

    def is_minimum(*thresholds):
        return fl.certify(loss, np.zeros(2), args=(np.array(thresholds),)).is_minimum

    assert is_minimum(1.0, 1.0)
    assert not is_minimum(1.0, 0.0)
    assert not is_minimum(1.0, -1.0)


@pytest.mark.slow
def test_kept_norms_are_still_relaxed():
    solution = fl.minimize(lambda x: jnp.sum((x - POINTS) ** 2) + 9 * jnp.triu(distances(x), 1).sum(), POINTS)
    assert solution.certificate.is_minimum
    assert solution.x64 == pytest.approx(np.tile(POINTS.mean(axis=0), (3, 1)))


@pytest.mark.extended
@pytest.mark.slow
def test_a_nan_derivative_in_a_discarded_branch_is_harmless_under_vmap_too():
    """Two dose-response curves include the dose 0."""
    doses = jnp.arange(8.0)

    def response(p):
        return jnp.where(doses > 0, p[0] / (1 + (p[1] / doses) ** 2), 0.0)

    def fit(measured):
        return fl.minimize(lambda p, y: jnp.sum((response(p) - y) ** 2), jnp.array([1.2, 1.2]), args=(measured,)).x

    truths = jnp.array([[1.0, 1.5], [2.0, 1.5]])
    measured = jax.vmap(response)(truths)

    np.testing.assert_allclose(jax.vmap(fit)(measured), truths, rtol=1e-3)

    # The height is proportional to the data, so its derivative along them is the height.
    assert jax.grad(lambda y: fit(y)[0])(measured[1]) @ measured[1] == pytest.approx(2, rel=1e-3)
