"""The Wiener filter: the best affine reconstruction, from the mean and the covariance of example signals.

For y = Xβ + ε with noise of variance σ², and signals of mean μ and covariance C,

    β̂ = μ + C Xᵀ (X C Xᵀ + σ² I)⁻¹ (y − Xμ)
"""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
import scipy.ndimage
from jaxtyping import Array, Float, Inexact, PyTree

from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.compilation.compiling import jit_run_once
from ...core.errors import InputError
from ...parts.linalg import conjugate_gradient
from ..operators import Operator
from .images import list_pixel_axes

__all__ = ["StationaryWiener", "Wiener"]

_RELATIVE_ROUNDING = 1e-6  # singular values below this share of the largest are rounding errors of the data
# the limits of conjugate gradients
_CG_TOLERANCE = 1e-5
_CG_STEPS = 1000
_MAX_RESIDUAL_OF_GUESS = 1e-3  # relative; rounding explains no more, so beyond it the operator is no circular blur


class Wiener:
    """The filter of n example signals β, of shape (n, *shape).

    **Arguments:** `signals`; `clean`: Xβ for each, of shape (n, *out_shape), real or complex; `variance`: σ² of a real
    number of the measurements.

    With S the centered signals and F their measurements as rows, and F = U diag(s) Vᵀ, the filter is
    SᵀU diag(s/(s² + nσ²)) Vᵀ: no matrix of pixels times pixels.
    """

    def __init__(self, signals: Any, clean: Any, variance: float):
        """Fit a ridge regression that predicts signals from their measurements.

        `clean` has the noiseless measurements of the example `signals`, and `variance` is the variance of the noise.
        Let B be the centered signals. Let U diag(s) Vᵀ be the SVD of the centered measurements. The prediction from y
        is

            signal_mean + (y − measurement_mean) · V · diag(s / (s² + ridge)) Uᵀ B.
        """
        self.shape = np.shape(signals)[1:]
        self.example_measurement = clean[0]  # for its shape and dtype
        signal_rows = np.reshape(np.asarray(signals, np.float64), (len(signals), -1))
        measurement_rows = to_real_rows(clean)
        signal_mean = signal_rows.mean(axis=0)
        measurement_mean = measurement_rows.mean(axis=0)
        u, singular_values, vt = np.linalg.svd(measurement_rows - measurement_mean, full_matrices=False)

        # The ridge accounts for the noise. It is at least the level of the data's rounding errors, and never 0.
        noise_ridge = len(signal_rows) * variance
        rounding_ridge = (_RELATIVE_ROUNDING * singular_values[0]) ** 2
        ridge = max(noise_ridge, rounding_ridge, np.finfo(np.float64).tiny)
        gains = singular_values / (singular_values**2 + ridge)

        # The prediction is mean + (y − center) @ right.T @ left. The names refer to the right and left singular
        # vectors.
        self.mean = signal_mean
        self.center = measurement_mean
        self.right = vt
        self.left = (u * gains).T @ (signal_rows - signal_mean)

    def __call__(self, y: npt.ArrayLike) -> Float[np.ndarray, ...]:
        """Reconstruct a signal from measurements of shape out_shape, or n signals from those of shape (n, *out_shape).

        **Raises:** `InputError` for arrays of another shape.
        """
        stack, is_single = self.stack_measurements(y)
        signals = self._restore(stack)
        return signals[0] if is_single else signals

    def _restore(self, y: PyTree) -> Float[np.ndarray, "n ..."]:
        """Apply the filter to a stack of measurements."""
        return (self.mean + (to_real_rows(y) - self.center) @ self.right.T @ self.left).reshape(-1, *self.shape)

    def stack_measurements(self, y: Any) -> tuple[Inexact[Any, "n ..."], bool]:
        """Return the measurements of one or of many signals as a stack, and whether they were of one."""
        shape = self.example_measurement.shape
        is_complex = jnp.iscomplexobj(self.example_measurement)
        expected = f"{'' if is_complex else 'real '}measurements of shape {shape}, or (n, {', '.join(map(str, shape))})"
        y = as_floats("y", y, expected, allows_complex=is_complex)
        if np.shape(y)[-len(shape) :] != shape or np.ndim(y) > len(shape) + 1:
            raise InputError("y", got=trees.describe_array(y), expected=expected)
        y = y.astype(jnp.result_type(y.dtype, jnp.complex64)) if is_complex else y
        return y.reshape(-1, *shape), np.ndim(y) == len(shape)


class StationaryWiener(Wiener):
    """The filter of images whose covariance depends only on the distance of two pixels, so that few examples suffice.

    C is diagonal in the Fourier basis, with the examples' mean power spectrum, smoothed over neighboring frequencies.
    """

    def __init__(self, signals: np.ndarray, clean: np.ndarray, variance: float, op: Operator):
        """Estimate the mean level of the images, and the square root of their power spectrum."""
        self.shape = np.shape(signals)[1:]
        self.example_measurement = clean[0]
        self.op = op
        self.mean = np.mean(signals, dtype=np.float64)
        spectra = np.fft.fftn(signals - self.mean, axes=range(1, signals.ndim), norm="ortho")
        power = np.mean(np.abs(spectra) ** 2, axis=0)
        smoothed = scipy.ndimage.uniform_filter(power, 3, mode="wrap", axes=list_pixel_axes(self.shape))
        self.root = np.sqrt(smoothed.clip(0))
        self.variance = max(variance, _RELATIVE_ROUNDING * float(np.var(to_real_rows(clean))))

    def _restore(self, y: PyTree) -> Float[np.ndarray, "n ..."]:
        level = jnp.full(self.shape, self.mean, float)
        return np.asarray(_posterior_means(self.op, level, jnp.asarray(self.root), jnp.asarray(self.variance), y))


@jit_run_once
def _posterior_means(op: Operator, mean: Array, root: Array, variance: Array, y: Array) -> Array:
    """Return the posterior mean of a Gaussian image for each of a stack of noisy measurements `y` by the operator X.

    The prior has the `mean` μ and the covariance L², where L is the circular convolution with the spectrum `root`. The
    noise has the `variance` σ². The result is μ + L z, where conjugate gradients solve (L XᵀX L + σ² I) z = L Xᵀ(y −
    Xμ).
    """

    def apply_root(z: Array) -> Array:
        """Return L z."""
        return jnp.real(jnp.fft.ifftn(root * jnp.fft.fftn(z)))

    def back_project(measurements: Array) -> Array:
        """Return L Xᵀ times the measurements."""
        return apply_root(jnp.real(op.adjoint(measurements)))

    def apply_system(z: Array) -> Array:
        return back_project(op.mv(apply_root(z))) + variance * z

    # If XᵀX is a circular convolution, its response to one pixel gives the eigenvalues of the system.
    pixel = jnp.zeros_like(mean).at[(0,) * mean.ndim].set(1)
    gains = jnp.maximum(jnp.real(jnp.fft.fftn(jnp.real(op.adjoint(op.mv(pixel))))), 0)
    eigenvalues = root**2 * gains + variance

    def restore_image(y: Array) -> Array:
        right_side = back_project(y - op.mv(mean))
        guess = jnp.real(jnp.fft.ifftn(jnp.fft.fftn(right_side) / eigenvalues))
        residual = right_side - apply_system(guess)
        remaining = jnp.linalg.norm(residual.ravel()) / jnp.linalg.norm(right_side.ravel())
        is_useful = remaining < _MAX_RESIDUAL_OF_GUESS
        start = jnp.where(is_useful, guess, 0)
        residual = jnp.where(is_useful, residual, right_side)
        tolerance = _CG_TOLERANCE / jnp.where(is_useful, jnp.maximum(remaining, _CG_TOLERANCE), 1)
        z, _ = conjugate_gradient(apply_system, start, residual, tolerance, _CG_STEPS)
        return mean + apply_root(z)

    return jax.lax.map(restore_image, y)


def to_real_rows(y: Array | np.ndarray) -> Float[np.ndarray, "n m"]:
    """Return a stack of measurements as real rows. Complex ones give their real parts, then their imaginary parts."""
    rows: Any = np.reshape(np.asarray(y), (len(y), -1))
    return np.hstack([rows.real, rows.imag] if np.iscomplexobj(rows) else [rows]).astype(np.float64)
