"""Learned proximal networks against the network in NumPy, identities of proximal maps, and the soft threshold."""

import numpy as np
import pytest
from scipy.signal import correlate

from fallline import InputError
from fallline.recovery import LearnedProximal, learned_proximal_networks
from fallline.recovery.learned.convex_potentials import ConvexPotential

RNG = np.random.default_rng(0)
SAMPLES = RNG.laplace(size=20_000).astype(np.float32)
POINTS = np.linspace(-3, 3, 61, dtype=np.float32)


def soft(t, beta=10.0):
    return np.logaddexp(0, beta * t) / beta


@pytest.fixture(scope="module")
def trained():
    return learned_proximal_networks(SAMPLES, 1.0, layers=1, hidden=32, steps=5000)


@pytest.mark.known_answer
def test_the_network_in_numpy(x64):
    net = ConvexPotential(RNG, (2, 3), 5, 3)
    u = RNG.standard_normal((2, 3))
    z = soft(u.ravel() @ net.skips[0] + net.biases[0])
    for k in (1, 2):
        z = soft(z @ net.mixing[k - 1] + u.ravel() @ net.skips[k] + net.biases[k])
    np.testing.assert_allclose(net(u), z @ net.mixing[-1] + 0.01 * np.sum(u**2), rtol=1e-12)


@pytest.mark.extended
@pytest.mark.slow
def test_convolutions_in_numpy_and_grids_of_other_sizes(x64):
    net = ConvexPotential(RNG, (4, 4), 5, 1, kernel=3)
    u = RNG.standard_normal((6, 7))
    maps = [soft(correlate(u, net.skips[0][:, :, 0, k], "same") + net.biases[0][k]) for k in range(5)]
    np.testing.assert_allclose(net(u), np.sum(maps, (1, 2)) @ net.mixing[0] + 0.01 * np.sum(u**2), rtol=1e-12)
    f = LearnedProximal(net, 0.0, 1.0, 1.0, 0.5, (4, 4))
    assert f(u).shape == u.shape


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.optimized
def test_the_soft_threshold_and_its_prior(trained):
    found = np.asarray(trained(POINTS))
    threshold = np.sign(POINTS) * np.maximum(np.abs(POINTS) - 1, 0)
    assert np.sqrt(np.mean((found - threshold) ** 2)) < 0.15  # medians are 0.21 off
    assert np.all(np.diff(found) > 0) and all(np.all(np.asarray(mix) >= 0) for mix in trained.potential.mixing)
    # R'(f(y)) = y − f(y): the prior's values by another way.
    slopes = POINTS - found
    sums = np.append(0, np.cumsum((slopes[1:] + slopes[:-1]) / 2 * np.diff(found)))
    prior = np.asarray(trained.prior(found))
    np.testing.assert_allclose(prior - prior[0], sums, atol=0.02)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("gammas", "answers"), [((), (0.429, 1.107)), ((100.0,), (0.503, 1.161))])
@pytest.mark.optimized
def test_the_first_stage_finds_medians_and_a_large_gamma_means(gammas, answers):
    f = learned_proximal_networks(SAMPLES, 1.0, layers=1, hidden=32, steps=4000, gammas=gammas)
    np.testing.assert_allclose(f([1.0, 2.0]), answers, atol=0.06)
    np.testing.assert_allclose(f([-1.0, -2.0]), np.negative(answers), atol=0.06)


@pytest.mark.extended
def test_it_is_a_proximal_map(trained):
    clean = np.asarray(trained(POINTS))
    prior = np.asarray(trained.prior(np.asarray(trained(POINTS))))
    costs = (clean[None] - POINTS[:, None]) ** 2 / 2 + prior[None]  # of each answer, for each y
    assert np.all(costs - np.diag(costs)[:, None] > -2e-3)


def test_units():
    near, far = (learned_proximal_networks(s * SAMPLES, s, layers=1, hidden=32, steps=200) for s in (1, 1e6))
    np.testing.assert_allclose(far(1e6 * POINTS) / 1e6, near(POINTS), atol=1e-3)
    assert "of noise 1e+06 it leaves" in str(far) and far(1e6) == far([1e6])[0]
    assert "shrinking all numbers towards their mean leaves 82%" in str(far)  # √(2/3): the samples have variance 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"samples": SAMPLES[:5]}, r"samples: got float32\[5\]"),
        ({"samples": np.ones(20)}, "samples: got 20 times nearly the same, 1"),
        ({"noise": 1e4}, "noise: got 10000.0; expected a number in the units of the samples"),
        ({"kind": "convolutional"}, "kind: got 'convolutional'"),
        ({"gammas": (0.1, 0.2)}, "gammas: got"),
        ({"gammas": np.array(0.1)}, "gammas: got"),
        ({"convexity": -1.0}, "convexity: got -1"),
        ({"convexity": 0.5}, "convexity: got 0.5; expected a number below 1/2"),
        ({"layers": 0}, "layers: got 0"),
    ],
)
def test_bad_input(options, message):
    with pytest.raises(InputError, match=message):
        learned_proximal_networks(**{"samples": SAMPLES, **options})


def test_signals_of_another_shape(trained):
    with pytest.raises(InputError, match=r"y: got float32\[2,2\]; expected a real array of shape \(\)"):
        trained(np.ones((2, 2), np.float32))
