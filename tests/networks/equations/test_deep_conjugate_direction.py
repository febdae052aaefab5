"""Deep conjugate directions against SciPy's conjugate gradients and against exact inverses."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.ndimage
from scipy.sparse.linalg import LaplacianNd, LinearOperator, cg, spsolve

from fallline import Ending, InputError
from fallline.networks import deep_conjugate_direction, learn_directions
from fallline.parts.linalg import lanczos_basis, tridiagonal_eigh
from fallline.parts.nets import UNet, convolve

B = np.random.default_rng(0).standard_normal((9, 7))


def poisson(v):
    p = jnp.pad(v, 1)
    return 4 * v - p[2:, 1:-1] - p[:-2, 1:-1] - p[1:-1, 2:] - p[1:-1, :-2]


def matrix(shape):
    return np.asarray(jax.vmap(lambda e: poisson(e.reshape(shape)).ravel())(jnp.eye(shape[0] * shape[1]))).T


@pytest.mark.known_answer
def test_without_a_network_these_are_conjugate_gradients(x64):
    dense = matrix(B.shape)
    path = []
    cg(LinearOperator(dense.shape, dense.dot), B.ravel(), maxiter=6, rtol=0, callback=lambda x: path.append(x.copy()))
    for steps in (1, 3, 6):
        run = deep_conjugate_direction(poisson, B, steps=steps, tolerance=1e-12)
        np.testing.assert_allclose(np.ravel(run.x), path[steps - 1], rtol=1e-9, atol=1e-12)


def test_the_inverse_takes_one_step_in_any_scale(x64):
    inverse = jnp.asarray(np.linalg.inv(matrix(B.shape)))
    run = deep_conjugate_direction(poisson, B, lambda r: -7 * (inverse @ r.ravel()).reshape(r.shape))
    assert run.steps == 1 and run.status.converged and run.calls.hvp == 1
    np.testing.assert_allclose(np.ravel(run.x), np.linalg.solve(matrix(B.shape), B.ravel()), rtol=1e-9)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.may_diverge
def test_a_start_near_the_solution_saves_steps_and_tiny_sides_are_not_called_solved(x32):
    exact = np.linalg.solve(matrix(B.shape), B.ravel()).reshape(B.shape)
    for start, most in ((exact, 1), (1.001 * exact, 12)):
        run = deep_conjugate_direction(poisson, B, x0=start)
        assert run.status.converged and run.steps <= most and run.gradient_norm <= 1e-4 * np.linalg.norm(B)
    assert not deep_conjugate_direction(poisson, 1e-25 * B).status.converged


@pytest.mark.extended
@pytest.mark.slow
def test_a_network_learns():
    """Trained on 8 × 8, it needs fewer steps than conjugate gradients on 16 × 16."""
    network = learn_directions(poisson, (8, 8), ritz=60, examples=500, steps=300, channels=6, levels=2)
    b = np.random.default_rng(1).standard_normal((16, 16))
    plain, learnt = (deep_conjugate_direction(poisson, b, f) for f in (None, network))
    assert learnt.status.converged and 1.5 * learnt.steps < plain.steps
    np.testing.assert_allclose(learnt.x, plain.x, atol=5e-3)


@pytest.mark.parametrize("mode", ["constant", "wrap"])
@pytest.mark.parametrize(("grid", "kernel"), [((7,), (3,)), ((4, 5), (5, 3)), ((3, 4, 2), (3, 1, 3))])
def test_convolution_agrees_with_scipy(grid, kernel, mode, x32):
    random = np.random.default_rng(0)
    x, weights = random.normal(size=grid), random.normal(size=kernel)
    found = jax.jit(convolve, static_argnums=2)(np.float32(x[..., None]), np.float32(weights[..., None, None]), mode)
    np.testing.assert_allclose(found[..., 0], scipy.ndimage.correlate(x, weights, mode=mode), atol=1e-5)


def test_convolution_of_an_image_is_a_short_program(x32):
    """One slice for each of the 25 taps would double the time to compile the networks that restore images."""
    gradient = jax.grad(lambda *arrays: convolve(*arrays).sum(), (0, 1))
    assert len(jax.make_jaxpr(gradient)(jnp.ones((32, 32, 1)), jnp.ones((5, 5, 1, 24))).eqns) < 20


def test_convolution_and_network():
    x, weights = (jax.random.normal(jax.random.key(i), shape) for i, shape in enumerate([(6, 5, 2), (3, 3, 2, 4)]))
    names = ("NHWC", "HWIO", "NHWC")
    expected = jax.lax.conv_general_dilated(x[None], weights, (1, 1), "SAME", dimension_numbers=names)[0]
    np.testing.assert_allclose(convolve(x, weights), expected, atol=1e-5)
    network = UNet(jax.random.key(0), dimensions=3, channels=2, levels=2)
    grid = jax.random.normal(jax.random.key(2), (5, 4, 3))
    np.testing.assert_array_equal(network(grid), grid)  # at first


def test_ritz_vectors_are_eigenvectors(x64):
    dense = matrix(B.shape)
    start = np.random.default_rng(0).standard_normal(63)
    basis, run = lanczos_basis(lambda v: jnp.asarray(dense) @ v, jnp.asarray(start / np.linalg.norm(start)), 63)
    values, weights, _ = tridiagonal_eigh(run)
    vectors = weights.T @ np.asarray(basis)[: len(weights)]
    np.testing.assert_allclose(vectors @ vectors.T, np.eye(len(vectors)), atol=1e-10)
    np.testing.assert_allclose(dense @ vectors.T, vectors.T * values, atol=1e-8)


@pytest.mark.may_diverge
def test_an_indefinite_operator_is_named():
    run = deep_conjugate_direction(lambda v: -poisson(v), B)
    assert run.status.ending is Ending.DIVERGED and "not positive definite" in str(run.status)
    assert np.all(np.isfinite(run.x))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: deep_conjugate_direction(lambda v: jnp.roll(v, 1), B), "product: .* expected a symmetric operator"),
        (lambda: deep_conjugate_direction(lambda v: v[0], B), "product: got a function that returns"),
        (lambda: deep_conjugate_direction(poisson, B, x0=B.T), "x0"),
        (lambda: deep_conjugate_direction(lambda v: 2 * np.asarray(v), B), "product: .* fails with Tracer.*jax.numpy"),
        (lambda: deep_conjugate_direction(poisson, B, lambda r: r[:2]), "network: got a function that returns"),
        (lambda: deep_conjugate_direction(poisson, B, 3), "network: got int"),
        (lambda: deep_conjugate_direction(poisson, B, memory=-1), "memory: got -1"),
    ],
)
def test_bad_input(call, message):
    with pytest.raises(InputError, match=message):
        call()


def sparse_poisson(*shape):
    return -LaplacianNd(shape, boundary_conditions="dirichlet").tosparse().tocsr()


def test_a_sparse_matrix_on_a_grid_of_three_dimensions(x64):
    A = sparse_poisson(5, 4, 3)
    b = np.random.default_rng(0).normal(size=(5, 4, 3))
    found = deep_conjugate_direction(A, b, tolerance=1e-10)
    np.testing.assert_allclose(found.x.ravel(), spsolve(A.astype(float), b.ravel()), atol=1e-8)
    with pytest.raises(InputError, match=r"shape \(60, 60\).*a real one of shape \(12, 12\)"):
        deep_conjugate_direction(A, b[0])


@pytest.mark.extended
@pytest.mark.slow
def test_a_network_learns_in_three_dimensions_and_serves_a_larger_grid(x32):
    options = {"ritz": 60, "examples": 200, "steps": 150, "channels": 4, "levels": 2}
    network = learn_directions(sparse_poisson(6, 6, 6), (6, 6, 6), **options)
    A = sparse_poisson(10, 10, 10)
    b = np.random.default_rng(0).normal(size=(10, 10, 10)).astype(np.float32)
    learned, plain = (deep_conjugate_direction(A, b, f) for f in (network, None))
    assert learned.status.converged and learned.status.step < 0.75 * plain.status.step
    assert np.linalg.norm(A @ np.ravel(learned.x) - b.ravel()) < 2e-4 * np.linalg.norm(b)
