"""How time, memory and iterations grow with the size of the problem, for each family of recovery problems.

Most run to a relative error of 1e-6 in float64, at a fixed number of measurements for each degree of freedom; what is
trained makes a fixed number of steps. What is measured, `growth.py` says. Beginnings of the names of families may be
given as arguments.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial

import jax

jax.config.update("jax_enable_x64", True)

import jax.numpy as jnp  # noqa: E402
import numpy as np  # noqa: E402

from benchmarks.growth import Error, Run, grow  # noqa: E402
from fallline import recovery as fr  # noqa: E402
from fallline.landscape import implicit_bias  # noqa: E402
from fallline.networks import deep_conjugate_direction  # noqa: E402
from fallline.parts.nets import UNet  # noqa: E402
from fallline.recovery.structures import product_distance  # noqa: E402

TRAINING = 40  # steps


def gaussian(n: int) -> tuple[Run, Error]:
    """6n complex Gaussian measurements of n numbers, truncated amplitude flow."""
    op = fr.gaussian_measurements(jax.random.key(1), 6 * n, n, jnp.complex128)
    signal = jax.random.normal(jax.random.key(2), (n,), jnp.complex128)
    y = jnp.abs(op.mv(signal)) ** 2
    error = fr.Recovery(op, y, loss=fr.TruncatedAmplitude()).distance
    return lambda: fr.phase_retrieval(op, y), lambda found: float(error(found.x, signal))


def diffraction(side: int) -> tuple[Run, Error]:
    """Images of n × n pixels behind 12 masks."""
    op = fr.coded_diffraction(jax.random.key(1), (side, side))
    image = jax.random.uniform(jax.random.key(2), (side, side))
    y = jnp.abs(op.mv(image)) ** 2
    error = fr.Recovery(op, y, loss=fr.TruncatedAmplitude()).distance
    run = partial(fr.phase_retrieval, op, y, real=True, step_size=1.0)
    return run, lambda found: float(error(found.x, image))


def sensing(n: int) -> tuple[Run, Error]:
    """n × n matrices of rank 4 from 6 · 2nr structured measurements, scaled gradient descent."""
    left, right = (jnp.linalg.qr(jax.random.normal(jax.random.key(k), (n, 4)))[0] for k in (2, 3))
    op = fr.structured_sensing(jax.random.key(1), 48 * n, (n, n))
    y, truth = op.mv(left @ right.T), fr.Factors(left, right)
    return partial(fr.matrix_sensing, op, y, 4, method="scaled"), _factor_error(truth)


def completion(n: int) -> tuple[Run, Error]:
    """n × n matrices of rank 5, 100 entries known in each row, alternating least squares."""
    draw = np.random.default_rng(0)
    left, right = draw.normal(size=(2, n, 5)) / np.sqrt(n)
    flat = np.unique(draw.integers(0, n * n, 100 * n))
    rows, columns = flat // n, flat % n
    values = np.sum(left[rows] * right[columns], axis=1)
    run = partial(fr.matrix_completion, rows, columns, values, (n, n), 5, method="alternating_least_squares")
    return run, _factor_error(fr.Factors(jnp.asarray(left), jnp.asarray(right)))


def outliers(n: int) -> tuple[Run, Error]:
    """n × n matrices of rank 5 with a tenth of the entries corrupted."""
    draw = np.random.default_rng(0)
    left, right = draw.normal(size=(2, n, 5)) / np.sqrt(n)
    bad = np.where(draw.random((n, n)) < 0.1, draw.uniform(-25 / n, 25 / n, (n, n)), 0)
    y = jnp.asarray(left @ right.T + bad)
    return partial(fr.robust_pca, y, 5, 0.15), _factor_error(fr.Factors(jnp.asarray(left), jnp.asarray(right)))


def _factor_error(truth: fr.Factors) -> Error:
    return lambda found: float(product_distance(found.x, truth))


def blurred(side: int) -> tuple[Run, Error]:
    """Images of n × n pixels behind 12 masks of random signs, all with one unknown blur of 7 × 7."""
    draw = np.random.default_rng(0)
    masks, image, blur = draw.choice([-1.0, 1.0], (12, side, side)), draw.random((side, side)), draw.random((7, 7))
    data = np.fft.ifft2(np.fft.fft2(masks * image) * np.fft.fft2(blur, (side, side))).real
    return partial(fr.blind_deconvolution, masks, data, (7, 7)), lambda found: float(found.misfit)


def mixed(n: int) -> tuple[Run, Error]:
    """Two sources of n numbers, through filters of 10 taps, in 16n samples."""
    draw = np.random.default_rng(0)
    codes, signals, filters = (draw.standard_normal(s) for s in ((2, 16 * n, n), (2, n), (2, 10)))
    spread = np.einsum("smn,sn->sm", codes, signals)
    data = np.sum(np.fft.irfft(np.fft.rfft(filters, 16 * n) * np.fft.rfft(spread), 16 * n), axis=0)
    return partial(fr.nonconvex_demixing, codes, data, 10), lambda found: float(found.misfit)


def phases(n: int) -> tuple[Run, Error]:
    """All pairs of n phases, with noise of 0.25 √n."""
    draw = np.random.default_rng(0)
    half = np.triu(draw.standard_normal((n, n)) + 1j * draw.standard_normal((n, n)), 1) * np.sqrt(n / 32)
    z = np.exp(2j * np.pi * draw.random(n))
    matrix = np.outer(z, z.conj()) + half + half.conj().T
    return partial(fr.phase_synchronization, matrix), lambda found: found.gap


def labels(n: int) -> tuple[Run, Error]:
    """All pairs of n items with 10 labels, at 1.5 times the information limit."""
    draw = np.random.default_rng(0)
    x, (i, j) = draw.integers(10, size=n), np.triu_indices(n, 1)
    right = draw.random(len(i)) < 3 * np.sqrt(np.log(n) / (10 * n))
    differences = np.where(right, x[i] - x[j], draw.integers(10, size=len(i))) % 10
    return partial(fr.joint_alignment, i, j, differences, 10), lambda found: float(np.any((x - x[0]) % 10 != found.x))


def interpolation(d: int) -> tuple[Run, Error]:
    """Linear models of n coefficients for n/4 examples."""
    draw = np.random.default_rng(0)
    rows = draw.standard_normal((d // 4, d))
    return partial(implicit_bias, rows, rows @ draw.standard_normal(d)), lambda found: found.misfit


def unrolled(n: int) -> tuple[Run, None]:
    """40 training steps for signals of n numbers from n/4 measurements, with 500 examples."""
    draw = np.random.default_rng(0)
    matrix, signals = draw.standard_normal((n // 4, n)), draw.standard_normal((500, 20)) @ draw.standard_normal((20, n))
    return partial(fr.neumann_networks, matrix, signals @ matrix.T, signals, steps=TRAINING), None


def prior(n: int) -> tuple[Run, None]:
    """40 training steps of a dense network for signals of n numbers, with 500 examples."""
    draw = np.random.default_rng(0)
    samples = draw.standard_normal((500, 20)) @ draw.standard_normal((20, n))
    return partial(fr.learned_proximal_networks, samples, steps=TRAINING), None


def patches(d: int) -> tuple[Run, None]:
    """200 steps for a filter of length 10 from 400 inputs of n numbers, cut at a stride of 5."""
    draw = np.random.default_rng(0)
    inputs, w = draw.standard_normal((200, d)), draw.standard_normal(10)
    inputs = np.concatenate([inputs, -inputs])
    y = np.mean(np.maximum(inputs[:, fr.patch_indices((d,), (10,), 5)] @ w, 0), axis=1)
    return partial(fr.convotron, inputs, y, 10, stride=5, steps=200), None


def laplacian(x: jax.Array) -> jax.Array:
    p = jnp.pad(x, 1)
    return 4 * x - p[:-2, 1:-1] - p[2:, 1:-1] - p[1:-1, :-2] - p[1:-1, 2:]


def directions(side: int) -> tuple[Run, None]:
    """20 steps on Poisson's equation, on a grid of n × n."""
    b, network = np.random.default_rng(0).standard_normal((side, side)), UNet(jax.random.key(0))
    return partial(deep_conjugate_direction, laplacian, b, network, steps=20, tolerance=1e-12), None


FAMILIES: dict[str, tuple[Callable[[int], tuple[Run, Error | None]], list[int]]] = {
    "phase_retrieval, Gaussian": (gaussian, [250, 500]),
    "phase_retrieval, coded diffraction": (diffraction, [64, 128]),
    "matrix_sensing": (sensing, [128, 256]),
    "matrix_completion": (completion, [1000, 2000]),
    "robust_pca": (outliers, [200, 400]),
    "blind_deconvolution": (blurred, [32, 64]),
    "nonconvex_demixing": (mixed, [50, 100]),
    "phase_synchronization": (phases, [500, 1000]),
    "joint_alignment": (labels, [200, 400]),
    "implicit_bias": (interpolation, [500, 1000]),
    "neumann_networks": (unrolled, [64, 256]),
    "learned_proximal_networks": (prior, [64, 256]),
    "convotron": (patches, [200, 800]),
    "deep_conjugate_direction": (directions, [32, 64]),
}

if __name__ == "__main__":
    grow({name: family for name, family in FAMILIES.items() if name.startswith(tuple(sys.argv[1:]) or "")})
