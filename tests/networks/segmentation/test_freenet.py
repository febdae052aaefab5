"""The paper's count of weights, SciPy's convolutions, NumPy's cross-entropy, and a scene whose classes are known."""

import dataclasses

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy.signal import correlate2d

import fallline as fl
from fallline.networks import freenet, masked_loss, stratified_masks
from fallline.networks.segmentation.scene_labels import choose_held_out_mask
from fallline.networks.segmentation.scene_network import FreeNet, Layer, convolve

RNG = np.random.default_rng(0)
TRUTH = 1 + (np.arange(24) >= 12) + (np.arange(24) >= 14)[:, None]  # 1 to 3
IMAGE = RNG.uniform(size=(4, 5))[TRUTH] + 0.05 * RNG.standard_normal((24, 24, 5))
LABELS = np.where(RNG.uniform(size=TRUTH.shape) < 0.2, TRUTH, 0)
GIVEN = {"size": 5, "steps": 40, "width": 6}


@pytest.mark.parametrize(("bands", "classes", "count"), [(103, 9, 2_712_755), (204, 16, 2_800_922)])
def test_the_network_has_as_many_weights_as_the_papers(bands, classes, count):
    assert sum(leaf.size for leaf in jax.tree.leaves(FreeNet(RNG, bands, classes))) == count


@pytest.mark.parametrize("step", [1, 2])
def test_convolutions_are_those_of_scipy(step):
    x, weights, bias = (RNG.standard_normal(shape).astype(np.float32) for shape in ((2, 6, 8), (3, 2, 3, 3), 3))
    wanted = [sum(correlate2d(a, k, "same") for a, k in zip(x, kernels, strict=True)) for kernels in weights]
    wanted = np.stack(wanted)[:, ::step, ::step] + bias[:, None, None]
    np.testing.assert_allclose(convolve(Layer(weights, bias), x, step), wanted, atol=1e-5)


def test_the_masks_of_an_epoch_share_out_the_labels():
    labels = np.repeat([0, 1, 2, 3], [4, 7, 3, 1]).reshape(3, 5)
    masks = stratified_masks(labels, 3, key=1)
    assert masks.shape == (3, 3, 5)
    np.testing.assert_array_equal(masks.sum(axis=0), labels > 0)
    assert sorted(np.bincount(labels[mask], minlength=4)[1:].tolist() for mask in masks) == [
        [1, 0, 0],
        [3, 0, 0],
        [3, 3, 1],
    ]


@pytest.mark.known_answer
@pytest.mark.slow
def test_the_loss_is_the_mean_cross_entropy_of_the_mask():
    scores = RNG.standard_normal((6, 4, 2))
    labels = np.repeat([0, 1, 2], 8).reshape(6, 4)
    log_odds = scores - np.log(np.exp(scores).sum(axis=-1, keepdims=True))
    losses = -np.take_along_axis(log_odds, np.maximum(labels - 1, 0)[..., None], -1)[..., 0]
    masks = stratified_masks(labels, 2)
    found = [float(masked_loss(np.float32(scores), labels, mask)) for mask in masks]
    assert found == pytest.approx([losses[mask].mean() for mask in masks], rel=1e-5)
    # Classes of equal size: the mean over an epoch is that over all labels.
    assert float(masked_loss(np.float32(scores), labels)) == pytest.approx(np.mean(found), rel=1e-5)
    assert float(masked_loss(np.float32(scores), labels, np.zeros((6, 4), bool))) == 0


@pytest.mark.extended
@pytest.mark.slow
def test_a_scene_and_its_units():
    found = freenet(IMAGE, LABELS, ["sea", "sand", "wood"], **GIVEN)
    assert np.mean(found.labels == TRUTH) > 0.85  # by one class for all: 0.5
    assert found.probabilities.sum(axis=-1) == pytest.approx(1, abs=1e-5)
    assert found.tested > 5 and found.accuracy > 0.8 and found.useful
    assert f"{found.accuracy:.1%} of {found.tested} held-out labels" in str(found) and "  sand: " in str(found)
    for units in (1e-30, 1e6):
        again = freenet(units * IMAGE, LABELS, **GIVEN)
        assert np.mean(again.labels == found.labels) > 0.97


@pytest.mark.extended
def test_an_image_that_does_not_show_the_classes():
    found = freenet(RNG.standard_normal(IMAGE.shape), RNG.permutation(LABELS.ravel()).reshape(LABELS.shape), **GIVEN)
    assert found.accuracy < 0.7
    assert not found.useful
    for right, useful in ((8, False), (9, True)):  # a coin has so many of 10 in 5.5% and 1.1% of all trials
        assert dataclasses.replace(found, accuracy=right / 10, tested=10, guessed=0.5).useful == useful
    assert ("does not show these classes" in str(found)) != found.useful


def test_whole_patches_are_left_out():
    fields = np.zeros((9, 9), int)
    fields[:2, :2] = 1
    fields[4:, 4:] = 1
    fields[0, 8] = 2
    out = choose_held_out_mask(fields, 0.2, np.random.default_rng(0))
    assert out.sum() == 4 and out[:2, :2].all()  # not the patch of 25, and not the only label of its class


def test_a_network_of_the_users_learns_by_the_masks():
    """By Equinox's own convolutions and an ordinary loop."""
    model = eqx.nn.Conv2d(5, 3, 3, padding=1, key=jax.random.key(0))
    update = optax.adam(0.05)
    image = jnp.asarray(IMAGE.transpose(2, 0, 1), jnp.float32)
    state = update.init(model)

    def scores(model):
        return jnp.moveaxis(model(image), 0, -1)

    @jax.jit
    def step(model, state, mask):
        gradient = jax.grad(lambda model: masked_loss(scores(model), LABELS, mask))(model)
        changes, state = update.update(gradient, state)
        return optax.apply_updates(model, changes), state

    for epoch in range(8):
        for mask in stratified_masks(LABELS, 5, key=epoch):
            model, state = step(model, state, mask)
    assert np.mean(np.argmax(scores(model), axis=-1) + 1 == TRUTH) > 0.85


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (
            {"names": ["sea", "sand", "wood", "rock"]},
            "labels: got no label of rock; expected at least one labeled pixel",
        ),
        ({"labels": np.where(LABELS == 2, 0, LABELS)}, "labels: got no label of class 2"),
        ({"names": ["sea"]}, "names: got 1 names; expected 3"),
        ({"labels": LABELS[1:]}, r"labels: got int32\[23,24\]; expected shape \(24, 24\)"),
        ({"labels": LABELS - 1}, "labels: got .*; expected whole numbers"),
        ({"labels": 0 * LABELS}, "labels: got no labels"),
        ({"image": IMAGE[0]}, "image: got .*; expected real numbers of shape"),
        ({"image": 0 * IMAGE}, "image: got the same numbers in all pixels"),
        ({"size": 0}, "size: got 0"),
        ({"held_out": 1.0}, "held_out: got 1.0"),
    ],
)
def test_bad_input(given, message):
    with pytest.raises(fl.InputError, match=message):
        freenet(**{"image": IMAGE, "labels": LABELS, **GIVEN, **given})


def test_a_run_stored_without_final_steps_gets_them_and_keeps_its_accuracy(monkeypatch, tmp_path):
    with monkeypatch.context() as patch:
        patch.setattr(f"{freenet.__module__}._FINAL_SCALE", 0)
        tested = freenet(IMAGE, LABELS, checkpoint=tmp_path, **GIVEN)
    final = freenet(IMAGE, LABELS, checkpoint=tmp_path, **GIVEN)
    labeled = (*np.nonzero(LABELS), LABELS[LABELS > 0] - 1)
    assert final.accuracy == tested.accuracy
    assert final.probabilities[labeled].mean() > tested.probabilities[labeled].mean()
