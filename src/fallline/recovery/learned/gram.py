"""XᵀX for an operator X: the products and linear systems of which unrolled networks are made."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ...core.compilation.compiling import jit_adaptive_effort, jit_run_once
from ...core.errors import InputError
from ...parts._number_types import Scalar
from ...parts.linalg import conjugate_gradient, leading_eigenvector
from ..operators import Operator
from .images import cut_into_tiles, is_image
from .wiener import to_real_rows

__all__ = ["SIGNALS_PER_BATCH", "Gram", "measure_signals"]

Signal = Float[Array, "..."]
SIGNALS_PER_BATCH = 256  # so many signals are computed at once
_MAX_EXACT_SIZE = 1024  # for signals of up to so many coordinates, XᵀX is stored by its eigenvectors
_CG_STEPS = 10  # each block of a network solves a system, so only a few steps are affordable
_CG_TOLERANCE = 1e-6
_LANCZOS_STEPS = 30
_ROUNDING_LEVEL = 1e-5  # relative difference of two products that float32's rounding explains
_MAX_CUT_FRACTION = 1e-2  # share of a kernel's norm that a tile may cut off


class Gram(eqx.Module):
    """The normalized Gram operator XᵀX / ‖X‖² of an operator X on real signals.

    For small signals it is stored by its `eigenvalues` and `eigenvectors`. For large ones it keeps X as `op`, and if
    XᵀX is a circular convolution, its `spectrum`. Fields that are not used are None.
    """

    squared_norm: Any
    eigenvalues: Any
    eigenvectors: Any
    op: Any
    spectrum: np.ndarray | None = None

    def __init__(self, op: Operator):
        """Store XᵀX / ‖X‖² for the operator X = `op`, in the form that is cheapest to apply.

        The attributes that a form does not use are None:

        - Small signals: the eigenvalues and the eigenvectors.
        - Large signals: the operator `op` itself.
        - Large images for which XᵀX is a circular convolution: also its Fourier spectrum.
        """
        self.op = self.eigenvalues = self.eigenvectors = self.spectrum = None
        dtype = jax.dtypes.canonicalize_dtype(float)
        if op.size <= _MAX_EXACT_SIZE:
            self.eigenvalues, self.eigenvectors, squared_norm = _diagonalize_gram(op, dtype)
        else:
            self.op = op

            # Estimate ‖X‖² by Lanczos' method. Calling `self` multiplies by XᵀX / squared_norm, so a temporary
            # `squared_norm` of 1 gives the plain products with XᵀX.
            self.squared_norm = np.ones((), dtype)
            start = np.random.default_rng(0).standard_normal(op.size).astype(dtype)
            squared_norm = float(_estimate_squared_norm(self, start / np.linalg.norm(start)))

        if not 0 < squared_norm < np.inf:
            raise InputError(
                "op", got=f"one with ‖X‖² = {squared_norm:g}", expected="an operator that measures something"
            )
        self.squared_norm = np.asarray(squared_norm, dtype)

        is_large_image = self.op is not None and is_image(op.shape)
        if is_large_image:
            self.spectrum = _find_gains(self, dtype)  # None unless XᵀX is a circular convolution

    def transfer_to_tiles(
        self, back_projections: np.ndarray, images: np.ndarray
    ) -> tuple[Gram, tuple[np.ndarray, np.ndarray]] | None:
        """Transfer a circular blur and its noise from whole images to small tiles of them, for faster training.

        `images` are the clean images. For each image, `back_projections` holds Xᵀy / ‖X‖², where y is its noisy
        measurement.

        **Returns:** the `Gram` of the blur on tiles, and the tiles' counterparts of `back_projections` and `images`.
        None if the operator is no circular blur, or its kernel is wider than a tile.
        """
        spectrum = self.spectrum  # of XᵀX / ‖X‖², known only for a circular convolution
        if spectrum is None:
            return None
        clean_tiles = cut_into_tiles(images)

        # Crop the convolution's kernel to the size of a tile, and give up if that loses too much of its norm.
        kernel = np.fft.irfftn(spectrum, images.shape[1:], range(spectrum.ndim))
        # The kernel is centered at index 0 and wraps around. For the side 4, the offsets are 0, 1, −2, −1.
        offsets = [np.fft.ifftshift(np.arange(side) - side // 2) for side in clean_tiles.shape[1:]]
        tile_kernel = kernel[np.ix_(*offsets)]

        # The squared norms of the kept part and of the cut part add up to that of the kernel.
        if np.sum(tile_kernel**2) < (1 - _MAX_CUT_FRACTION**2) * np.sum(kernel**2):
            return None

        # Copy this frozen module, with the cropped kernel's spectrum.
        tile_spectrum = np.maximum(np.fft.rfftn(tile_kernel).real, 0)
        tile_gram = copy.copy(self)
        object.__setattr__(tile_gram, "spectrum", tile_spectrum)

        # A back-projection has the signal filtered by XᵀX, and the noise filtered only by Xᵀ, which corresponds to the
        # square root of the spectrum. Cutting filtered noise into tiles would create sharp edges. So undo the noise's
        # filter, cut the tiles, and apply the filter to each tile.
        blurred_noise = back_projections - _filter_images(images, spectrum)
        whitening_spectrum = np.maximum(spectrum, _ROUNDING_LEVEL) ** -0.5
        white_noise = _filter_images(blurred_noise, whitening_spectrum)
        tile_noise = _filter_images(cut_into_tiles(white_noise), np.sqrt(tile_spectrum))

        tile_back_projections = _filter_images(clean_tiles, tile_spectrum) + tile_noise
        return tile_gram, (tile_back_projections, clean_tiles)

    def back_project(self, op: Operator, y: Array) -> Signal:
        """Return the back-projection Xᵀy / ‖X‖² of measurements `y` by the operator X."""
        return jnp.real(op.adjoint(y)) / self.squared_norm

    def __call__(self, v: Signal) -> Signal:
        """Return XᵀX v / ‖X‖², in a form that JAX can differentiate."""
        if self.spectrum is not None:
            return jnp.fft.irfftn(jnp.fft.rfftn(v) * self.spectrum, v.shape)
        if self.op is None:
            return self._scale_eigencomponents(v, self.eigenvalues)
        # Declared as the solution of a symmetric system, the product is its own derivative, and the operator needs
        # none.
        return jax.lax.custom_linear_solve(lambda v: v, v, lambda _, v: self.multiply_by_operator(v), symmetric=True)

    def solve(self, v: Signal, shift: Scalar) -> Signal:
        """Return (XᵀX / ‖X‖² + shift I)⁻¹ v: exactly if the spectrum is known, else by conjugate gradients."""
        # A circular convolution is diagonal in the Fourier basis.
        if self.spectrum is not None:
            return jnp.fft.irfftn(jnp.fft.rfftn(v) * (1 / (self.spectrum + shift)), v.shape)

        if self.op is None:
            # With as many eigenvalues as coordinates, the eigenvectors form a full basis.
            if len(self.eigenvalues) == v.size:
                return self._scale_eigencomponents(v, 1 / (self.eigenvalues + shift))
            # The eigenvectors of the null space are not stored, so this uses Woodbury's identity.
            return (v - self._scale_eigencomponents(v, self.eigenvalues / (self.eigenvalues + shift))) / shift

        def solve_iteratively(product: Callable[[Signal], Signal], right_side: Signal) -> Signal:
            return conjugate_gradient(product, jnp.zeros_like(right_side), right_side, _CG_TOLERANCE, _CG_STEPS)[0]

        # `self(u)` is XᵀX u / ‖X‖². This wrapper differentiates by another solve, and not through the iterations.
        return jax.lax.custom_linear_solve(lambda u: self(u) + shift * u, v, solve_iteratively, symmetric=True)

    def multiply_by_operator(self, v: Signal) -> Signal:
        """Return XᵀX v / ‖X‖² by applying the operator and its adjoint, which need not be differentiable."""
        return self.back_project(self.op, self.op.mv(v)).astype(v.dtype)

    def _scale_eigencomponents(self, v: Signal, factors: Array) -> Signal:
        """Multiply the component of `v` along each stored eigenvector by its factor, and drop the rest of `v`."""
        return (self.eigenvectors @ (factors * (v.ravel() @ self.eigenvectors))).reshape(v.shape)


def _filter_images(images: np.ndarray, gains: np.ndarray) -> np.ndarray:
    """Multiply each frequency of the images by its gain, which is a circular convolution."""
    axes = range(-gains.ndim, 0)
    return np.fft.irfftn(np.fft.rfftn(images, axes=axes) * gains, images.shape[-gains.ndim :], axes)


def _find_gains(gram: Gram, dtype: np.dtype) -> np.ndarray | None:
    """Return the spectrum of an operator on images if it is a circular convolution, and else None.

    The spectrum is that of the response to one pixel. It must also explain the response to a random image.
    """
    probe = np.random.default_rng(0).standard_normal(gram.op.shape).astype(dtype)
    pixel = np.zeros_like(probe)
    pixel.flat[0] = 1
    gains = np.maximum(np.fft.rfftn(np.asarray(_product(gram, pixel))).real, 0)
    response = np.asarray(_product(gram, probe))
    error = np.linalg.norm(_filter_images(probe, gains) - response)
    return gains if error <= _ROUNDING_LEVEL * np.linalg.norm(response) else None


_product = jit_run_once(Gram.multiply_by_operator)


@jit_adaptive_effort
def measure_signals(op: Operator, signals: Array | np.ndarray) -> Array:
    """Return the measurements of each signal in a stack."""
    return jax.lax.map(op.mv, signals, batch_size=SIGNALS_PER_BATCH)


@jit_run_once
def _estimate_squared_norm(gram: Gram, start: PyTree) -> Array:
    """Estimate the largest eigenvalue of `gram.multiply_by_operator` by Lanczos' method from a unit vector."""
    return leading_eigenvector(
        lambda v: gram.multiply_by_operator(v.reshape(gram.op.shape)).ravel(), start, _LANCZOS_STEPS
    )[0]


def _diagonalize_gram(op: Operator, dtype: np.dtype) -> tuple[np.ndarray, np.ndarray, float]:
    """Return the eigenvalues and eigenvectors of XᵀX / ‖X‖² for the operator X, and ‖X‖².

    If X has fewer rows than columns, the eigenvalues that are 0 for this reason are left out.
    """
    # Measuring each unit vector gives the rows of Xᵀ.
    unit_signals = np.eye(op.size, dtype=dtype).reshape(op.size, *op.shape)
    x_transposed = to_real_rows(measure_signals(op, unit_signals))
    eigenvalues, eigenvectors = np.linalg.eigh(x_transposed @ x_transposed.T)

    # The eigenvalues come in ascending order, and all but the last `rank` are 0.
    rank = min(x_transposed.shape)
    squared_norm = float(eigenvalues[-1])
    relative_values = eigenvalues[-rank:] / max(squared_norm, np.finfo(np.float64).tiny)
    return np.maximum(relative_values, 0).astype(dtype), eigenvectors[:, -rank:].astype(dtype), squared_norm
