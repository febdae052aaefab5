"""Consensus-based optimization against the formulas in NumPy, and where the function has no value."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.special import softmax

import fallline as fl
from fallline.blackbox import consensus_based_optimization, consensus_hopping, simulator
from fallline.blackbox.consensus_based_optimization import compute_consensus
from fallline.core.algorithms.solver import numbers_as_arrays

START = np.array([1.0, -0.5, 2.0])


def waves(x):
    return jnp.sum(x**2 - jnp.cos(3 * x))


def waves_in_numpy(v):
    return np.sum(v**2 - np.cos(3 * v), axis=-1)


def weighted_mean(v, alpha):
    return softmax(-alpha * waves_in_numpy(v)) @ v


def normal(key, shape):
    """The numbers that the solver draws: one long vector."""
    return np.asarray(jax.random.normal(key, (int(np.prod(shape)),))).reshape(shape)


def steps_of(solver, count, problem=None):
    """The states of a run, each with the three keys that its step split off."""
    problem = fl.Objective(waves) if problem is None else problem
    solver = numbers_as_arrays(solver, np.float64)
    state = solver.init(problem, jnp.asarray(START), key=jax.random.key(0))
    step = jax.jit(lambda state, key: solver.step(problem, state, key=key))
    for t in range(count):
        yield state, jax.random.split(jax.random.key(t + 1), 3)
        state = step(state, jax.random.key(t + 1))
    yield state, None


@pytest.mark.known_answer
def test_the_steps_are_those_of_the_paper(x64):
    solver = consensus_based_optimization(0.1, particles=30, spread=0.5, drift=0.7, noise=0.9, alpha=20.0)
    states = list(steps_of(solver, 5))
    v = np.asarray(states[0][0].particles)
    np.testing.assert_allclose(v, START + 0.5 * normal(jax.random.key(0), (30, 3)))
    for (_, keys), (after, _) in zip(states, states[1:], strict=False):
        c = weighted_mean(v, 20.0)
        v = v - 0.7 * 0.1 * (v - c) + 0.9 * np.sqrt(0.1) * (v - c) * normal(keys[1], v.shape)
        np.testing.assert_allclose(after.x, c, rtol=1e-9)
        np.testing.assert_allclose(after.value, waves_in_numpy(c), rtol=1e-9)
        np.testing.assert_allclose(after.particles, v, rtol=1e-9)
    assert states[-1][0].calls.as_dict() == {"value": 1 + 5 * 31}


def test_batches_isotropic_bounded_noise_cooling_and_gradients(x64):
    options = {"particles": 12, "batch_size": 5, "isotropic": True, "largest_noise": 0.8, "gradient_drift": 0.3}
    solver = consensus_based_optimization(0.1, alpha=20.0, noise=0.9, cooling=0.5, **options)
    states = list(steps_of(solver, 3))
    v = np.array(states[0][0].particles)
    noise = 0.9
    alpha = 20.0
    for (_, keys), (after, _) in zip(states, states[1:], strict=False):
        rows = np.asarray(jax.random.permutation(keys[0], 12))[:5]
        b = v[rows]
        c = weighted_mean(b, alpha)
        lengths = np.minimum(np.linalg.norm(b - c, axis=1, keepdims=True), 0.8)
        v[rows] += -0.1 * (b - c) + noise * np.sqrt(0.1) * lengths * normal(keys[1], b.shape)
        v[rows] -= 0.1 * 0.3 * (2 * b + 3 * np.sin(3 * b))
        np.testing.assert_allclose(after.particles, v, rtol=1e-9)
        noise = noise / 2
        alpha = alpha * 2
    assert states[-1][0].calls.as_dict() == {"value": 1 + 3 * 6, "gradient": 3 * 5}


def test_a_hop_implies_the_gradient(x64):
    first, last = (state for state, _ in steps_of(consensus_hopping(0.3, particles=100_000, alpha=2.0), 1))
    tau = 2.0 * 0.3**2
    np.testing.assert_allclose(last.implied_gradient, (first.x - last.x) / tau)
    true = jax.grad(waves)(last.x)
    cosine = np.vdot(last.implied_gradient, true) / np.linalg.norm(last.implied_gradient) / np.linalg.norm(true)
    assert cosine > 0.98
    assert last.calls.as_dict() == {"value": 100_002}


@pytest.mark.slow
def test_the_consensus_ignores_what_has_no_value():
    cloud = jnp.asarray([[0.0], [1.0], [2.0], [3.0]])
    energies = jnp.asarray([jnp.nan, 2e6, 1e6, jnp.inf])
    for alpha in (1e-6, 1e15, np.inf):
        expected = 2 - 1 / (1 + np.e) if alpha == 1e-6 else 2
        assert float(compute_consensus(cloud, energies, alpha)[0]) == pytest.approx(expected, rel=1e-6)
    assert np.isnan(compute_consensus(cloud, jnp.full(4, jnp.nan), 1.0)).all()


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.may_diverge
def test_nan_is_ignored_for_a_particle_and_an_error_for_all():
    def partly(x):
        return jnp.where(x[0] < 1, jnp.nan, jnp.sum(x**2))

    def beyond_the_start(x):  # and 2 at NaN
        nowhere = jnp.where(jnp.isnan(x[0]), 2.0, jnp.nan)
        return jnp.where(jnp.all(x == START.astype(np.float32)), 1.0, nowhere)

    solver = consensus_based_optimization()
    start = START.astype(np.float32)
    found = fl.minimize(simulator(partly), start, solver, steps=300, key=0)
    np.testing.assert_allclose(found.x, [1, 0, 0], atol=1e-3)
    lost = fl.minimize(simulator(beyond_the_start), start, solver, steps=300, key=0)
    assert lost.status.ending is fl.Ending.DIVERGED
    assert float(lost.value) == 1


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("value", "lowest"), [(lambda x: (x - 0.3) ** 2, 0.3), (lambda x: (x**2 - 1) ** 2, 1)])
def test_a_function_with_derivatives_from_any_start(value, lowest):
    """The second begins at a maximum, where the gradient is 0."""
    found = fl.minimize(value, np.float32(0), consensus_based_optimization(), steps=500, key=0)
    assert abs(float(found.x)) == pytest.approx(lowest, abs=1e-3)


def test_noise_that_scatters_the_cloud_is_said():
    x = np.zeros(10, np.float32)
    problem = simulator(waves)
    with pytest.warns(UserWarning, match="isotropic noise of 1 in 10 dimensions scatters the cloud: take below 0.5"):
        consensus_based_optimization(isotropic=True, noise=1.0).check(problem, x)
    consensus_based_optimization(isotropic=True, noise=0.4).check(problem, x)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"step_size": 0.5, "drift": 3.0}, "step_size: got 0.5; expected at most 1 / drift = 0.333"),
        ({"particles": 1}, "particles: got 1"),
        ({"alpha": -1.0}, "alpha: got -1"),
        ({"cooling": 1.1}, "cooling: got 1.1"),
        ({"batch_size": 51}, "batch_size: got 51; expected at most the number of particles, 50"),
    ],
)
def test_numbers_out_of_range(options, words):
    with pytest.raises(fl.InputError, match=words):
        consensus_based_optimization(**options)
