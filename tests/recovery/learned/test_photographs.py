"""Signals that are photographs: the stationary Wiener filter, the ridge denoiser, and the default networks."""

from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline import InputError
from fallline.claims.recovery.photographs import NOISE, deblurring, psnr
from fallline.core.checkpoints._revisions import REVISIONS
from fallline.core.running import loop
from fallline.parts.nets import ConvNet
from fallline.recovery import FromFunctions, learned_proximal_networks, neumann_networks, plug_and_play
from fallline.recovery.learned.convex_potentials import ColorPotential, RidgePotential
from fallline.recovery.learned.learned_proximal_networks import _are_small_photographs
from fallline.recovery.learned.wiener import StationaryWiener

DRAW = np.random.default_rng(0)


def test_the_stationary_filter_is_the_formula_with_a_circulant_covariance(x64):
    examples = 3 + DRAW.normal(size=(20, 4, 5)).cumsum(axis=1)
    seen = DRAW.random((4, 5)) < 0.6
    op = FromFunctions(lambda x: x * seen, lambda y: y * seen, (4, 5))
    wiener = StationaryWiener(examples, examples * seen, 0.1, op)
    y = DRAW.normal(size=(4, 5)) * seen
    covariance = np.fft.ifft2(wiener.root**2 * np.fft.fft2(np.eye(20).reshape(20, 4, 5))).real.reshape(20, 20)
    x = np.diag(seen.ravel())
    mean = examples.mean()
    gain = covariance @ x @ np.linalg.inv(x @ covariance @ x + 0.1 * np.eye(20))
    np.testing.assert_allclose(wiener(y).ravel(), mean + gain @ (y - mean * seen).ravel(), atol=1e-3)
    assert covariance[0, 0] == pytest.approx(examples.var())


def test_the_stationary_filter_undoes_a_circular_blur_without_iterating(x64, monkeypatch):
    monkeypatch.setattr("fallline.recovery.learned.wiener._CG_STEPS", 0)
    draw = np.random.default_rng(0)
    examples = draw.normal(size=(20, 3, 7)).cumsum(axis=2)
    op = FromFunctions(lambda x: x + 0.8 * jnp.roll(x, 1, 1), lambda y: y + 0.8 * jnp.roll(y, -1, 1), (3, 7))
    wiener = StationaryWiener(examples, examples, 0.1, op)
    y = draw.normal(size=(3, 7))

    pixels = np.eye(21).reshape(21, 3, 7)
    covariance = np.fft.ifft2(wiener.root**2 * np.fft.fft2(pixels)).real.reshape(21, 21)
    blur = (pixels + 0.8 * np.roll(pixels, 1, 2)).reshape(21, 21).T
    gain = covariance @ blur.T @ np.linalg.inv(blur @ covariance @ blur.T + 0.1 * np.eye(21))
    mean = examples.mean()
    np.testing.assert_allclose(wiener(y).ravel(), mean + gain @ (y - 1.8 * mean).ravel(), atol=1e-9)


@pytest.mark.parametrize("shape", [(7, 6), (9,), (3, 8)])
def test_without_thresholds_the_ridge_denoiser_is_the_identity(x64, shape):
    image = DRAW.normal(size=shape)
    np.testing.assert_allclose(jax.jit(jax.grad(RidgePotential(len(shape), 5, 1e-12, 0.01)))(image), image, atol=1e-9)


def test_the_ridge_denoiser_is_nonexpansive_for_any_filters(x64):
    potential = jax.tree.map(lambda a: a + (a.ndim > 1) * DRAW.normal(size=a.shape), RidgePotential(2, 5, 0.1, 0.01))
    values = np.linalg.eigvalsh(jax.jit(jax.hessian(potential))(DRAW.normal(size=(6, 7))).reshape(42, 42))
    assert values[0] >= 0.02 - 1e-9 and 0.5 < values[-1] <= 1 + 1e-9


@pytest.mark.parametrize(("shape", "axis"), [((7, 6, 3), 2), ((3, 7, 6), 0)])
def test_without_thresholds_the_denoiser_of_colors_is_the_identity(x64, shape, axis):
    potential = ColorPotential([RidgePotential(2, 3, 1e-12, 0.01)] * 3, axis)
    image = np.random.default_rng(0).normal(size=shape)
    np.testing.assert_allclose(jax.jit(jax.grad(potential))(image), image, atol=1e-9)


@pytest.mark.extended
@pytest.mark.slow
def test_color_images_get_convolutional_networks_in_both_tools(x32):
    gray = deblurring(64).training[1][:6]
    images = np.stack([gray, 0.8 * gray, 0.6 * gray], axis=1)
    assert learned_proximal_networks(images, 0.1, gammas=(), steps=2).error < 0.07

    def blur(image):
        return (jnp.roll(image, 1, -1) + 2 * image + jnp.roll(image, -1, -1)) / 4

    restore = neumann_networks(FromFunctions(blur, blur, images.shape[1:]), blur(images), images, blocks=1, steps=1)
    assert isinstance(restore.training.x.network.network, ConvNet)
    assert restore.wiener_error < 0.02


def test_too_few_tiles_are_named():
    with pytest.raises(InputError, match="images of as many tiles"):
        learned_proximal_networks(DRAW.normal(size=(2, 64, 64)))


@pytest.mark.extended
@pytest.mark.slow
def test_plug_and_play_beats_the_wiener_filter_on_a_photograph(x32):
    task = deblurring(64)
    examples = task.training[1]
    (y, original) = (images[:1] for images in task.test)
    denoiser = learned_proximal_networks(examples[::4], 3 * NOISE, steps=40)
    found = plug_and_play(task.op, y[0], denoiser, steps=30).x
    wiener = StationaryWiener(examples, task.training[0], NOISE**2, task.op)
    assert denoiser.success and psnr(found[None], original) > psnr(wiener(y), original) + 0.2


@pytest.mark.extended
@pytest.mark.slow
def test_short_runs_estimate_the_strength_also_after_a_stored_run_with_long_ones(tmp_path, monkeypatch):
    samples = np.random.default_rng(0).normal(size=(200, 4)).astype(np.float32)
    denoiser = learned_proximal_networks(samples, 0.1, gammas=(), steps=2)
    run = loop.run
    limits = []
    starts = []

    def restore():
        matrix = np.tile(np.eye(4, dtype=np.float32), (5, 1))
        return plug_and_play(matrix, samples[:5].ravel(), denoiser, steps=60, checkpoint=tmp_path).x

    def run_and_record(*arguments, steps, **options):
        limits.append(steps)
        starts.append(arguments[1])
        return run(*arguments, steps=steps, **options)

    with monkeypatch.context() as patch:
        patch.setitem(REVISIONS, "plug and play", 1)
        first = restore()
    monkeypatch.setattr(loop, "run", run_and_record)
    with pytest.warns(UserWarning, match="has changed"):
        restore()
    np.testing.assert_array_equal(starts[0], first)
    assert limits == [30] * 4 + [60]


@pytest.mark.extended
@pytest.mark.slow
def test_images_get_a_convolutional_network_and_a_wiener_filter_that_needs_few_examples(x32):
    task = deblurring(32)
    restore = neumann_networks(task.op, *(images[::20] for images in task.training), blocks=1, steps=2)
    assert isinstance(restore.training.x.network, ConvNet)
    y, originals = task.test
    assert np.linalg.norm(restore.wiener(y) - originals) < 0.95 * np.linalg.norm(y - originals)


@pytest.mark.slow
def test_few_small_faces_get_the_ridge_network_and_many_digits_the_dense_one():
    from skimage.data import lfw_subset
    from sklearn.datasets import load_digits

    assert _are_small_photographs(lfw_subset()[:85], 0.1)
    assert not _are_small_photographs(load_digits().images, None)


@pytest.mark.slow
@pytest.mark.extended
def test_small_faces_are_denoised_as_well_as_by_a_blur():
    from scipy.ndimage import gaussian_filter
    from skimage.data import lfw_subset

    known, new = np.split(np.float32(lfw_subset()[:100]), [85])
    noisy = new + 0.1 * np.random.default_rng(0).standard_normal(new.shape, np.float32)
    denoiser = learned_proximal_networks(known, noise=0.1, steps=500)
    assert np.linalg.norm(denoiser(noisy) - new) < 1.05 * np.linalg.norm(gaussian_filter(noisy, (0, 0.6, 0.6)) - new)

    restored = plug_and_play(np.eye(625), noisy[0].ravel(), denoiser, strength=1.0, tolerance=0.01)
    assert np.linalg.norm(restored.x - new[0]) < np.linalg.norm(noisy[0] - new[0])
    assert "no standard deviation" in str(restored)


@pytest.mark.slow
@pytest.mark.extended
def test_a_denoiser_that_loses_to_a_blur_is_no_success():
    from skimage.data import lfw_subset

    denoiser = learned_proximal_networks(lfw_subset()[:85], 0.1, hidden=4, steps=2, gammas=())
    assert not denoiser.success and "Gaussian blur" in denoiser.warnings[0]


@pytest.mark.slow
@pytest.mark.extended
def test_small_color_images_are_denoised_better_than_by_a_blur():
    """The untrained ridge network loses to the Wiener filter in the trial, and that filter to the blur."""
    from scipy.ndimage import gaussian_filter
    from skimage.data import astronaut

    rng = np.random.default_rng(1)
    tiles = astronaut()[:504:2, ::2].reshape(21, 12, 16, 16, 3).swapaxes(1, 2).reshape(-1, 12, 16, 3)
    known, new = np.split(rng.permutation(tiles), [150])
    noisy = new + 25 * rng.standard_normal(new.shape, np.float32)
    denoiser = learned_proximal_networks(known, noise=25, steps=200, gammas=())
    assert np.linalg.norm(denoiser(noisy) - new) < np.linalg.norm(gaussian_filter(noisy, (0, 0.7, 0.7, 0)) - new)


def test_a_standard_deviation_in_place_of_the_misfit_gets_a_warning():
    restored = plug_and_play(np.eye(4), np.arange(4.0), lambda x: 0.9 * x, strength=1.0, noise=25)
    assert any("accepts any fit" in warning for warning in restored.warnings)


@pytest.mark.extended
@pytest.mark.slow
def test_a_denoiser_of_the_first_revision_is_trained_further(tmp_path):
    random = np.random.default_rng(0)
    samples = np.float32(random.normal(size=(300, 2)) @ random.normal(size=(2, 6)))
    options = {"steps": 200, "hidden": 8, "checkpoint": tmp_path}
    with mock.patch.dict(REVISIONS, {"learned denoiser": 1}):
        stored = learned_proximal_networks(samples, 0.3, paper=True, **options)
    with pytest.warns(UserWarning, match="has changed"):
        restarted = learned_proximal_networks(samples, 0.3, **options)
    assert restarted.error < 0.9 * stored.error
