"""Rank-one pairs and their operator against explicit convolutions and matrices."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline.core.errors import InputError
from fallline.recovery import Convolutions, Pair, pair_distance

RNG = np.random.default_rng(0)


def normal(*shape, is_real=False):
    return RNG.standard_normal(shape) if is_real else RNG.standard_normal(shape) + 1j * RNG.standard_normal(shape)


def convolved(h, x):
    """h ∗ x by shifting x, for any number of axes."""
    shifts = np.ndindex(h.shape)
    return sum(h[shift] * np.roll(x, shift, tuple(range(x.ndim))) for shift in shifts)


# Two sources: three exposures of 5 × 4 pixels through masks, and matrices of 11 × 4.
MASKS = normal(2, 3, 5, 4, is_real=True)
MATRICES = normal(2, 11, 4)
PIXELS = Pair(normal(2, 3, 2, is_real=True), normal(2, 5, 4, is_real=True))
PACKETS = Pair(normal(2, 3), normal(2, 4))


@eqx.filter_jit
def measured(op, x, v):
    """A(x), the gradient of Re⟨v, A(x)⟩ by the operator and by JAX, and ‖v‖² by its spectrum."""
    slopes = jax.grad(lambda x: jnp.real(jnp.vdot(v, op.mv(x))))(x)
    return op.mv(x), op.pull(x, v), slopes, op.energy(op.spectrum(v))


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("masked", [True, False])
def test_the_operator_convolves_and_its_gradient_is_the_adjoint(x64, masked):
    if masked:
        op = Convolutions(MASKS, (3, 2), masked=True)
        x = PIXELS
        wanted = [sum(convolved(x.filter[i], MASKS[i, k] * x.signal[i]) for i in range(2)) for k in range(3)]
    else:
        op = Convolutions(MATRICES, 3, masked=False, is_real=False)
        x = PACKETS
        wanted = [sum(convolved(x.filter[i], MATRICES[i] @ x.signal[i]) for i in range(2))]
    v = normal(*np.shape(wanted), is_real=masked)
    y, gradient, slopes, energy = measured(op, x, v)
    np.testing.assert_allclose(y, wanted, atol=1e-12)
    for got, slope in zip(gradient, slopes, strict=True):
        np.testing.assert_allclose(got, np.conj(slope), atol=1e-12)
    np.testing.assert_allclose(energy, np.sum(np.abs(v) ** 2), rtol=1e-12)


@pytest.mark.extended
@pytest.mark.slow
def test_the_spectral_start_is_the_singular_pair_of_the_matrix(x64):
    op = Convolutions(MATRICES, 3, masked=False, is_real=False)
    y = normal(1, 11)
    x = eqx.filter_jit(op.spectral)(y)
    for i in range(2):
        # E[k, n] = ⟨C[:, n] shifted by k, y⟩ / g, so that ⟨y, h ∗ (C x)⟩ = g Σ conj(E) h xᵀ.
        shifted = np.stack([np.roll(MATRICES[i], k, axis=0) for k in range(3)])
        e = np.einsum("kmn,m->kn", shifted.conj(), y[0]) / (np.sum(np.abs(MATRICES[i]) ** 2) / 4)
        u, sigma, vh = np.linalg.svd(e)
        np.testing.assert_allclose(np.outer(x.filter[i], x.signal[i]), sigma[0] * np.outer(u[:, 0], vh[0]), atol=1e-6)
        np.testing.assert_allclose(*(np.linalg.norm(a[i]) for a in x), rtol=1e-12)


def test_distance_is_that_of_the_matrices_to_rounding(x64):
    other = Pair(normal(2, 3), normal(2, 4))
    distance = jax.jit(pair_distance)
    difference, whole = (
        np.linalg.norm(
            [np.outer(other.filter[i], other.signal[i]) * a - np.outer(*(p[i] for p in PACKETS)) for i in (0, 1)]
        )
        for a in (1, 0)
    )
    np.testing.assert_allclose(distance(other, PACKETS), difference / whole, rtol=1e-12)
    near = Pair(2j * PACKETS.filter, PACKETS.signal / 2j * (1 + 1e-13))
    assert 0.9e-13 < distance(near, PACKETS) < 1.1e-13


@pytest.mark.extended
@pytest.mark.slow
def test_incoherence_goes_from_one_tap_to_one_frequency(x64):
    op = Convolutions(normal(2, 12, 4), 6, masked=False, is_real=False)
    wave = np.exp(2j * np.pi * 5 * np.arange(6) / 12)
    found = eqx.filter_jit(op.incoherence)(np.stack([3 * np.eye(6)[2], wave]))
    np.testing.assert_allclose(found, [1, 6], rtol=1e-12)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"codes": MASKS[:, :, 0, 0], "taps": 1}, "codes: got float64[2,3]; expected numbers of shape (sources, exp"),
        ({"taps": (3, 5)}, "taps: got (3, 5); expected the filter's shape, 2 whole numbers of at most (5, 4)"),
        ({"taps": (3,)}, "taps: got (3,); expected the filter's shape"),
        ({"taps": 0}, "taps: got 0; expected a whole number of at least 1"),
        ({"codes": 1j * MASKS}, "is_real: got True; expected False for complex codes"),
        ({"codes": MASKS * np.array([1, 0]).reshape(2, 1, 1, 1)}, "codes: got zeros for source 1"),
        ({"codes": np.stack([MASKS[0], -2 * MASKS[0]])}, "codes: got equal ones for the sources 0 and 1"),
    ],
)
def test_bad_operators_are_refused(x64, change, message):
    with pytest.raises(InputError) as refusal:
        Convolutions(**{"codes": MASKS, "taps": (3, 2), "masked": True, **change})
    assert str(refusal.value).startswith(message)
