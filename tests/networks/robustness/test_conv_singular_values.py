"""Singular values of convolutions, against SciPy's convolution written out as a matrix, and in closed form."""

import itertools

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from scipy.ndimage import correlate

from fallline import InputError
from fallline.networks import clip_conv_norm, conv_singular_values, project_conv_norm

RNG = np.random.default_rng(0)


def matrix(kernel, shape, mode="wrap"):
    """The layer on every unit map in turn, by SciPy."""
    inputs, outputs = kernel.shape[2:]
    columns = []
    for channel, i, j in itertools.product(range(inputs), range(shape[0]), range(shape[1])):
        unit = np.zeros(shape)
        unit[i, j] = 1
        images = [correlate(unit, kernel[:, :, channel, out], mode=mode) for out in range(outputs)]
        columns.append(np.ravel(images))
    return np.stack(columns, axis=1)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("shape", [(5, 6), (6, 5), (3, 2), (4, 4)])
@pytest.mark.parametrize("channels", [(3, 4), (4, 2), (1, 1)])
def test_the_values_are_those_of_the_dense_matrix(shape, channels, x64):
    kernel = RNG.standard_normal((3, 2, *channels))
    expected = np.linalg.svd(matrix(kernel, shape), compute_uv=False)
    np.testing.assert_allclose(conv_singular_values(kernel, shape), expected, atol=1e-12)


@pytest.mark.known_answer
def test_a_single_entry_is_a_shift(x64):
    kernel = np.zeros((3, 3, 2, 2))
    kernel[1, 2] = [[3.0, 0.0], [0.0, 4.0]]
    np.testing.assert_allclose(conv_singular_values(kernel, (3, 3)), [4.0] * 9 + [3.0] * 9, rtol=1e-12)


@pytest.mark.extended
@pytest.mark.slow
def test_with_zeros_around_the_map_the_norm_is_bounded_by_that_on_a_larger_map(x64):
    kernel = RNG.standard_normal((3, 3, 2, 3))
    norm = np.linalg.norm(matrix(kernel, (5, 6), "constant"), 2)
    larger = conv_singular_values(kernel, (7, 8))[0]
    assert 0.8 * larger < norm <= larger


@pytest.mark.extended
@pytest.mark.slow
def test_layouts_are_told_apart(x64):
    kernel = RNG.standard_normal((3, 3, 4, 4))
    other = np.transpose(kernel, (3, 2, 0, 1))
    np.testing.assert_allclose(
        conv_singular_values(other, (5, 7), layout="OIHW"), conv_singular_values(kernel, (5, 7)), atol=1e-12
    )
    clipped = clip_conv_norm(other, (5, 7), 1.0, layout="OIHW")
    np.testing.assert_allclose(np.transpose(clipped, (2, 3, 1, 0)), clip_conv_norm(kernel, (5, 7), 1.0), atol=1e-12)


def test_a_kernel_below_the_bound_stays_as_it_is(x64):
    kernel = RNG.standard_normal((3, 3, 2, 3))
    largest = float(conv_singular_values(kernel, (6, 6))[0])
    np.testing.assert_allclose(clip_conv_norm(kernel, (6, 6), 1.01 * largest), kernel, atol=1e-12)


@pytest.mark.extended
@pytest.mark.slow
def test_rounds_come_closer_to_the_bound_and_enforcing_keeps_it(x64):
    kernel = RNG.standard_normal((3, 3, 16, 16))
    bound = float(conv_singular_values(kernel, (8, 8))[0]) / 2
    clipped = [clip_conv_norm(kernel, (8, 8), bound, steps=rounds) for rounds in (1, 5, 30)]
    first, fifth, last = (float(conv_singular_values(one, (8, 8))[0]) / bound for one in clipped)
    assert first > 1.05 * fifth and fifth > 1.02 * last and 1 < last < 1.02
    enforced = conv_singular_values(clip_conv_norm(kernel, (8, 8), bound, enforce=True), (8, 8))
    assert float(enforced[0]) == pytest.approx(bound, rel=1e-12)


@pytest.mark.extended
@pytest.mark.slow
def test_the_norm_has_a_gradient_and_single_precision_is_kept(x32):
    kernel = jnp.asarray(RNG.standard_normal((3, 3, 2, 3)), jnp.float32)
    u = jax.grad(lambda k: conv_singular_values(k, (5, 5))[0])(kernel)
    v = RNG.standard_normal(kernel.shape)
    ends = [float(conv_singular_values(kernel + t * v, (5, 5))[0]) for t in (-1e-2, 1e-2)]
    assert float(jnp.sum(u * v)) == pytest.approx((ends[1] - ends[0]) / 2e-2, rel=1e-2)
    assert u.dtype == clip_conv_norm(kernel, (5, 5), 1.0).dtype == jnp.float32


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: conv_singular_values(np.ones((3, 3, 2)), (4, 4)), "kernel: "),
        (lambda: conv_singular_values(np.ones((3, 3, 2, 2)), (4, 2)), "input_shape: "),
        (lambda: conv_singular_values(np.ones((3, 3, 2, 2)), (4, 4, 4)), "input_shape: "),
        (lambda: conv_singular_values(np.ones((3, 3, 2, 2)), (4, 4), layout="IOHW"), "layout: "),
        (lambda: clip_conv_norm(np.ones((3, 3, 2, 2)), (4, 4), 0.0), "bound: "),
    ],
)
def test_what_cannot_be_used_is_refused(call, words):
    with pytest.raises(InputError, match=words):
        call()


@pytest.mark.extended
@pytest.mark.slow
def test_dykstra_ends_nearer_than_alternating(x64):
    kernel = RNG.standard_normal((3, 3, 4, 4))
    bound = float(conv_singular_values(kernel, (6, 6))[0]) / 2
    plain, dykstra = (clip_conv_norm(kernel, (6, 6), bound, steps=200, dykstra=flag) for flag in (False, True))
    for found in (plain, dykstra):
        assert float(conv_singular_values(found, (6, 6))[0]) == pytest.approx(bound, rel=0.01)
    assert np.linalg.norm(dykstra - kernel) < 0.995 * np.linalg.norm(plain - kernel)


def test_in_a_chain_it_clips_every_second_step(x32):
    update = optax.chain(optax.sgd(0.1), project_conv_norm(0.5, (4, 4), every=2, enforce=True))
    params = {"conv": jnp.asarray(RNG.standard_normal((3, 3, 2, 2)), jnp.float32), "bias": jnp.ones(2)}
    state = update.init(params)
    step = jax.jit(update.update)
    norms = []
    for _ in range(4):
        changes, state = step(jax.tree.map(jnp.ones_like, params), state, params)
        params = optax.apply_updates(params, changes)
        norms.append(float(conv_singular_values(params["conv"], (4, 4))[0]))
    assert norms[1::2] == pytest.approx([0.5, 0.5], rel=1e-5)
    assert min(norms[0], norms[2]) > 0.6
    np.testing.assert_allclose(params["bias"], 0.6, rtol=1e-6)


def test_the_layout_of_an_equinox_layer_is_found():
    layer = eqx.nn.Conv2d(5, 2, 1, key=jax.random.key(0))
    update = project_conv_norm(0.1, (2, 2), every=1)
    change, _ = update.update(jax.tree.map(jnp.zeros_like, layer), update.init(layer), layer)
    assert np.linalg.norm((layer.weight + change.weight)[..., 0, 0], 2) == pytest.approx(0.1, rel=1e-4)


@pytest.mark.extended
@pytest.mark.slow
def test_spectral_normalization_leaves_a_layer_whose_norm_is_three():
    # Nine equal weights have the norm 1 as a matrix if each is 1/3. They triple a constant map.
    key = jax.random.key(0)
    ones = jnp.ones((1, 8, 8))
    conv = eqx.nn.Conv2d(1, 1, 3, use_bias=False, key=key)
    conv = eqx.tree_at(lambda a: a.weight, conv, jnp.ones((1, 1, 3, 3)))
    normalized, state = eqx.nn.make_with_state(eqx.nn.SpectralNorm)(conv, "weight", key=key)
    np.testing.assert_allclose(normalized(ones, state)[0], 3, rtol=1e-5)
    conv = nnx.Conv(1, 1, (3, 3), padding="CIRCULAR", kernel_init=nnx.initializers.ones, rngs=nnx.Rngs(0))
    np.testing.assert_allclose(nnx.SpectralNorm(conv, rngs=nnx.Rngs(0))(ones[..., None]), 3, rtol=1e-5)
    np.testing.assert_allclose(conv_singular_values(jnp.ones((3, 3, 1, 1)) / 3, (8, 8))[0], 3, rtol=1e-5)


def test_a_shape_that_suggests_the_other_layout_gets_a_warning():
    with pytest.warns(UserWarning, match="is read as 8 × 8 pixels"):
        conv_singular_values(np.ones((8, 8, 3, 3), np.float32), (8, 8))


@pytest.mark.parametrize("options", [{"stride": 2}, {"dilation": 2}, {"groups": 2, "stride": (2, 1)}], ids=str)
def test_a_layer_with_stride_dilation_or_groups_is_clipped(options):
    kernel = np.random.default_rng(0).normal(size=(3, 3, 2, 4)).astype(np.float32)
    norm = float(conv_singular_values(kernel, (8, 8), **options)[0])
    np.testing.assert_allclose(clip_conv_norm(kernel, (8, 8), 2 * norm, **options), kernel, atol=1e-5)

    clipped = clip_conv_norm(kernel, (8, 8), norm / 2, steps=20, enforce=True, **options)
    assert conv_singular_values(clipped, (8, 8), **options)[0] == pytest.approx(norm / 2, rel=1e-3)
    assert np.linalg.norm(clipped - kernel) < np.linalg.norm(kernel) / 2  # nearer than a scaled kernel
