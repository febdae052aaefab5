"""The default penalty of `convex_relu` for a regression, from the noise that a kernel regression leaves."""

from __future__ import annotations

import math

import numpy as np
from jaxtyping import Float

__all__ = ["choose_penalty", "estimate_noise_variance"]

_MAX_KERNEL_ROWS = 800  # the eigendecomposition of the kernel matrix then takes a tenth of a second
_PENALTY_FACTOR = 0.2  # near the least held-out error for the strength of concrete and the houses of Boston
_NOISE_FRACTION_LIMITS = 0.005, 0.9  # so that the penalty is neither 0 nor infinite
_RELATIVE_RIDGES = np.logspace(-5, 2, 15)  # from nearly interpolating to nearly constant


def choose_penalty(
    rows: Float[np.ndarray, "n d"], targets: Float[np.ndarray, " n"], random: np.random.Generator
) -> float:
    """Choose the weight penalty of a regression from an estimate of the noise in the targets.

    As for a Laplace prior, the penalty is proportional to the variance of the noise divided by the standard deviation
    of the signal. If the noise makes up the fraction q of the variance of the targets, that ratio is

        std(targets) · q / √(1 − q).
    """
    input_scale = math.sqrt(np.mean(np.var(rows, axis=0)))
    target_scale = float(np.std(targets))

    noise_variance = estimate_noise_variance(rows, targets, random)
    noise_fraction = float(np.clip(noise_variance / target_scale**2, *_NOISE_FRACTION_LIMITS))

    penalty_scale = _PENALTY_FACTOR * math.sqrt(len(rows)) * input_scale * target_scale
    return penalty_scale * noise_fraction / math.sqrt(1 - noise_fraction)


def estimate_noise_variance(
    rows: Float[np.ndarray, "n d"], targets: Float[np.ndarray, " n"], random: np.random.Generator
) -> float:
    """Return the leave-one-out mean squared error of a kernel regression on a random subsample."""
    input_scale = math.sqrt(np.mean(np.var(rows, axis=0))) or 1.0
    sample = random.permutation(len(rows))[:_MAX_KERNEL_ROWS]
    sample_rows = (rows - rows.mean(axis=0))[sample] / input_scale
    sample_targets = (targets - targets.mean())[sample]
    return _leave_one_out_error(sample_rows, sample_targets)


def _leave_one_out_error(rows: Float[np.ndarray, "n d"], targets: Float[np.ndarray, " n"]) -> float:
    """Return the leave-one-out mean squared error of kernel ridge regression, at the best of several ridges."""
    # The arc-cosine kernel is that of an infinitely wide layer of random ReLUs with biases.
    products = rows @ rows.T + 1
    norm_products = np.sqrt(np.outer(np.diag(products), np.diag(products)))
    angles = np.arccos(np.clip(products / norm_products, -1, 1))
    kernel = norm_products * np.sin(angles) + (np.pi - angles) * products

    # With A = (kernel + ridge I)⁻¹, the residual of a left-out example i is (A y)_i / A_ii. Each ridge is a column.
    eigenvalues, eigenvectors = np.linalg.eigh(kernel)
    inverse_eigenvalues = 1 / (eigenvalues[:, None] + eigenvalues.mean() * _RELATIVE_RIDGES)
    coefficients = (eigenvectors * (targets @ eigenvectors)) @ inverse_eigenvalues
    residuals = coefficients / (eigenvectors**2 @ inverse_eigenvalues)
    return float(np.min(np.mean(residuals**2, axis=0)))
