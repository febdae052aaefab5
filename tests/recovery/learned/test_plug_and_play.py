"""Plug-and-play recovery against closed forms: with a denoiser that shrinks, each method is a ridge regression."""

import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import lsq_linear

from fallline import InputError
from fallline.recovery import coded_diffraction, plug_and_play, recover

RNG = np.random.default_rng(0)
A = RNG.standard_normal((30, 6))
X = RNG.standard_normal(6)
Y = A @ X + 0.1 * RNG.standard_normal(30)
GRAM = A.T @ A
BACK = A.T @ Y
GAIN = np.trace(GRAM) / 6
WEIGHTS = {  # of ½‖x‖² beside ½‖Ax − y‖²/g, where f(v) = v/1.5 is the proximal map of ¼‖x‖²
    "admm": 0.2 * 0.5,
    "red": 0.2 * (1 - 1 / 1.5),
    "pgd": 0.5 * np.linalg.eigvalsh(GRAM)[-1] / GAIN / 0.95,
}


def shrunk(v):
    return v / 1.5


def shrunk_in_numpy(v):
    return np.asarray(v) / 1.5


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("method", WEIGHTS)
def test_ridge_regression(method, x64):
    run = plug_and_play(A, Y, shrunk, method, strength=0.2, tolerance=1e-10, noise=0.9, steps=500)
    assert run.status.converged
    np.testing.assert_allclose(
        run.x, np.linalg.solve(GRAM / GAIN + WEIGHTS[method] * np.eye(6), BACK / GAIN), rtol=1e-6
    )
    np.testing.assert_allclose(run.misfit, np.linalg.norm(A @ run.x - Y) / np.linalg.norm(Y), rtol=1e-6)


@pytest.mark.parametrize("method", WEIGHTS)
def test_bounds_are_constraints_and_no_clipping_of_the_denoiser(method, x64):
    """The denoiser is the proximal map of ½xᵀPx, which couples neighboring entries."""
    differences = np.diff(np.eye(6), axis=0)
    penalty = differences.T @ differences
    smoother = np.linalg.inv(np.eye(6) + penalty)
    prior = 0.2 * (np.eye(6) - smoother) if method == "red" else 2 * WEIGHTS[method] * penalty
    root = np.linalg.cholesky(GRAM / GAIN + prior)
    best = lsq_linear(root.T, np.linalg.solve(root, BACK / GAIN), (-0.1, 0.3), "bvls")
    assert 0 < np.count_nonzero(best.active_mask) < 6

    options = {"strength": 0.2, "tolerance": 1e-10, "noise": 1, "steps": 2000}
    run = plug_and_play(A, Y, lambda v: v @ smoother, method, lower=-0.1, upper=0.3, **options)
    np.testing.assert_allclose(run.x, best.x, atol=1e-7)
    assert run.steps < 2000


@pytest.mark.parametrize("method", WEIGHTS)
def test_converged_means_near_the_fixed_point_however_slow_the_steps(method, x64):
    """With singular values from 1 to 1/1000 and a weak prior, steps are short long before the end."""
    draw = np.random.default_rng(1)
    shrinking = 1e-2
    u, v = (np.linalg.qr(draw.standard_normal((12, 12)))[0] for _ in range(2))
    a = u @ np.diag(np.geomspace(1, 1e-3, 12)) @ v
    gram = a.T @ a
    y = a @ draw.standard_normal(12)
    gain = np.trace(gram) / 12
    largest = np.linalg.eigvalsh(gram)[-1]
    weight = {"admm": 0.1, "red": 0.1 / (1 + shrinking), "pgd": largest / 0.95}[method] * shrinking
    weight /= gain if method == "pgd" else 1
    run = plug_and_play(a, y, lambda v: v / (1 + shrinking), method, noise=0.9, steps=100_000)
    best = np.linalg.solve(gram / gain + weight * np.eye(12), a.T @ y / gain)
    assert run.status.converged and np.linalg.norm(run.x - best) < 5e-4 * np.linalg.norm(best)


@pytest.mark.extended
@pytest.mark.slow
def test_a_new_function_of_the_same_program_compiles_nothing():
    runs = [plug_and_play(A, Y, lambda v, c=c: c * v, noise=0.9) for c in np.float32([0.5, 0.6])[:, None]]
    assert runs[0].compile_seconds > 0 and runs[1].compile_seconds == 0
    assert not np.allclose(runs[0].x, runs[1].x)


def test_recover_takes_a_denoiser_as_its_prior():
    """The denoiser knows that all entries are equal, so that one weighted sum tells them."""
    total = np.array([[5, 1, 1, 1]], np.float32)
    y = np.array([8], np.float32)
    found = recover(total, y, prior=lambda x: 0 * x + x.mean())
    assert found.status.converged
    np.testing.assert_allclose(found.x, 1, atol=1e-2)
    with pytest.raises(InputError, match=r"loss: .* none with a prior"):
        recover(total, y, loss="l1", prior=abs)


def test_units_and_a_denoiser_in_numpy():
    run = plug_and_play(A, Y, shrunk, strength=0.2, noise=0.9)
    assert run.status.converged
    far = plug_and_play(1e4 * A, 1e-2 * Y, shrunk_in_numpy, strength=0.2, noise=0.9)
    assert far.status.converged and far.steps == run.steps
    np.testing.assert_allclose(1e6 * far.x, run.x, rtol=1e-3)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.may_diverge
def test_complex_measurements_and_an_answer_that_does_not_fit():
    op = coded_diffraction(0, (4, 4), 3)
    image = jnp.asarray(RNG.standard_normal((4, 4)), jnp.float32)
    run = plug_and_play(op, op.mv(image), lambda v: v)
    assert run.status.converged
    np.testing.assert_allclose(run.x, image, atol=1e-3)
    assert plug_and_play(op, op.mv(image), lambda v: 0.01 * v, "pgd").status.name == "poor fit"
    assert "away from the data" in str(plug_and_play(op, op.mv(image), lambda v: 3 * v).status)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"denoiser": 3}, "denoiser: got 3"),
        ({"denoiser": lambda v: v[:2]}, r"denoiser: got a function that returns float32\[2\]"),
        ({"denoiser": lambda v: v @ np.ones(4)}, "denoiser: got a function that fails with ValueError"),
        ({"y": Y[:3]}, "y: got"),
        ({"y": 0 * Y}, "y: got all zeros"),
        ({"op": 0 * A}, "op: got a Dense of zeros"),
        ({"method": "adm"}, "did you mean 'admm'"),
    ],
)
def test_bad_input(options, message):
    with pytest.raises(InputError, match=message):
        plug_and_play(**{"op": A, "y": Y, "denoiser": shrunk, **options})
