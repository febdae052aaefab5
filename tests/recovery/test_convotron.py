"""Convotron against its update in NumPy, the closed form of the moments, and planted filters."""

import numpy as np
import pytest

from conformance.checks import compilations
from fallline import InputError, minimize
from fallline.claims.claim import Scale
from fallline.claims.recovery.convotron import CLAIMS
from fallline.recovery import OneFilter, convotron, filter_from_moments, patch_indices
from fallline.recovery.convotron import Convotron

RNG = np.random.default_rng(0)
X = RNG.standard_normal((2000, 12))
W = np.array([1.0, -2.0, 0.5])
PLACES = patch_indices((12,), (3,), 2)


def outputs(inputs, places, w, leak=0.0):
    z = inputs.reshape(len(inputs), -1)[:, places] @ w
    return np.mean(np.where(z >= 0, z, leak * z), axis=1)


def test_patches():
    assert PLACES.tolist() == [[0, 1, 2], [2, 3, 4], [4, 5, 6], [6, 7, 8], [8, 9, 10]]
    assert patch_indices((3, 4), (2, 3)).tolist() == [
        [0, 1, 2, 4, 5, 6],
        [1, 2, 3, 5, 6, 7],
        [4, 5, 6, 8, 9, 10],
        [5, 6, 7, 9, 10, 11],
    ]


@pytest.mark.known_answer
@pytest.mark.slow
def test_first_steps_in_numpy(x64):
    problem = OneFilter(X, outputs(X, PLACES, W, 0.1), 3, stride=2, leak=0.1)
    run = minimize(problem, np.zeros(3), Convotron(0.5, 0.0), steps=4, stop=None)
    sums = X[:, PLACES].sum(axis=1)
    eta = 0.5 * 2 * 5 / (1.1 * np.linalg.eigvalsh(sums.T @ sums / 2000)[-1])
    w = np.zeros(3)
    for _ in range(4):
        w = w + eta * (outputs(X, PLACES, W, 0.1) - outputs(X, PLACES, w, 0.1)) @ sums / 2000
    np.testing.assert_allclose(run.x, w, rtol=1e-10)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "options", "leak"),
    [
        ((12,), {"filter_shape": 3, "stride": 2}, 0.0),
        ((4, 3), {"filter_shape": (2, 2)}, 0.3),
        ((12,), {"patches": [[0, 5, 1], [2, 3, 4], [11, 10, 9]]}, 0.0),
        ((12,), {"filter_shape": 3, "stride": 3, "first_alone": True}, 0.0),
    ],
    ids=["line", "plane", "listed", "first alone"],
)
def test_a_planted_filter_is_found(shape, options, leak):
    inputs = X.reshape(2000, *shape)
    problem = OneFilter(inputs, X[:, 0], **options, leak=leak)
    truth = np.sin(1 + np.arange(problem.patch_indices.shape[1]))
    run = convotron(1e3 * inputs, outputs(inputs, problem.patch_indices, truth, leak), **options, leak=leak)
    assert run.status.converged and run.misfit < 1e-4
    np.testing.assert_allclose(1e3 * np.ravel(run.x), truth, atol=1e-3)


def test_other_numbers_compile_nothing_and_tiny_ones_are_not_called_fitted(x32):
    inputs = X[:100]
    y = outputs(X[:100], PLACES, W)
    convotron(inputs, y, 3, stride=2)
    with compilations() as found:
        assert convotron(-2 * inputs, y, 3, stride=2, leak=0.1, noise=9.0).status.converged
    assert not found
    assert not convotron(inputs, 1e-25 * y, 3, stride=2).status.converged


def test_the_moments_give_the_same_filter():
    y = outputs(X, PLACES, W)
    both = np.vstack([X, -X]), np.append(y, outputs(-X, PLACES, W))  # then the formula's symmetry is exact
    closed = filter_from_moments(OneFilter(*both, 3, stride=2))
    np.testing.assert_allclose(closed, W, atol=1e-3)
    np.testing.assert_allclose(convotron(*both, 3, stride=2).x, closed, atol=1e-3)


@pytest.mark.extended
@pytest.mark.slow
def test_noise_is_averaged_away_and_said():
    y = outputs(X, PLACES, W) + 0.1 * RNG.standard_normal(2000)
    run = convotron(X, y, 3, stride=2, batch_size=10, steps=3000, noise=0.3)
    np.testing.assert_allclose(run.x, W, atol=0.1)
    assert convotron(X, RNG.standard_normal(2000), 3).status.name == "poor fit"


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        ((X, X[:, 0]), {}, "filter_shape: got None"),
        ((X, X[:, 0], 13), {}, r"filter_shape: got \(13,\)"),
        ((X, X[:3, 0], 3), {}, "y: got"),
        ((X, X[:, 0]), {"patches": [[0, 12]]}, "patches: got numbers from 0 to 12"),
        ((X, X[:, 0], 3), {"first_alone": True}, "first_alone"),
        ((X[:2], X[:2, 0], 3), {}, "X: got 2 inputs whose patches leave out 1 of 3"),
        ((X, X[:, 0], 3), {"leak": 1.0}, "leak: got 1"),
    ],
)
def test_bad_input(arguments, options, message):
    with pytest.raises(InputError, match=message):
        convotron(*arguments, **options)


def test_inputs_that_are_not_centered():
    with pytest.warns(UserWarning, match="standard errors from 0"):
        convotron(X + 1, X[:, 0], 3, steps=2)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.optimized
def test_on_a_photograph_the_default_steps_do_not_diverge(x64):
    """With neighboring pixels so alike, preconditioned steps grow at every step size."""
    (claim,) = (claim for claim in CLAIMS if claim.name == "photograph")
    pieces, _ = claim.build(Scale.SMOKE, 1)
    assert convotron(pieces["X"], pieces["y"], (5, 5), stride=2, steps=2000).misfit < 0.15
