"""The optimal map between Gaussians, from which `monge_gap` starts, and against which it is judged."""

from __future__ import annotations

import dataclasses

import numpy as np
from jaxtyping import Array, Float
from scipy.linalg import polar, solve_triangular
from scipy.spatial.distance import cdist

from ..parts.nets import Perceptron
from .monge_map import Frame

__all__ = ["AffineFrame", "add_affine_map", "compare_images"]

Points = Float[np.ndarray, "n d"]

_MAX_DIMENSION = 1024  # A matrix takes d³ operations, so in more dimensions each coordinate is only scaled.


class AffineFrame(Frame):
    """A frame in which a network of 0 gives the map T(x) = target_mean + (x − source_mean) A.

    `stretch` is A − I, or its diagonal.
    """

    stretch: Float[np.ndarray, "d d"] | Float[np.ndarray, " d"]

    def apply_map(self, network: Perceptron, x: Float[Array, "n d"]) -> Float[Array, "n d"]:
        centered = x - self.source_mean
        displacement = centered @ self.stretch if self.stretch.ndim == 2 else centered * self.stretch
        return super().apply_map(network, x) + displacement

    def apply_affine_map(self, x: Points) -> Points:
        """Move points without a network, in NumPy."""
        centered = x - np.asarray(self.source_mean)
        displacement = centered @ self.stretch if self.stretch.ndim == 2 else centered * self.stretch
        return np.asarray(self.target_mean) + centered + displacement


def add_affine_map(frame: Frame, x: Points, y: Points) -> AffineFrame:
    """Extend the frame of two clouds by the optimal map between Gaussians with their covariances."""
    fields = {field.name: getattr(frame, field.name) for field in dataclasses.fields(Frame)}
    stretch = _fit_stretch(x - x.mean(axis=0, dtype=np.float64), y - y.mean(axis=0, dtype=np.float64))
    return AffineFrame(**fields, stretch=stretch.astype(x.dtype))


def _fit_stretch(x: Points, y: Points) -> np.ndarray:
    """Return A − I for centered clouds with the covariances L Lᵀ and M Mᵀ: A = L⁻ᵀ R Mᵀ, R the rotation of Lᵀ M."""
    dimension = x.shape[1]
    source_size = np.sqrt(np.mean(x**2))
    target_size = np.sqrt(np.mean(y**2))
    x = x / source_size
    y = y / (target_size or 1.0)
    gain = target_size / source_size

    # The smallest variances of a sample are too small, the more so in many dimensions. The same ridge on both sides
    # keeps the map from magnifying their directions.
    pooled_variances = (x.var(axis=0) + y.var(axis=0)) / 2
    ridge = np.where(pooled_variances > 0, pooled_variances, 1) * dimension / min(len(x), len(y))
    if dimension > _MAX_DIMENSION:
        return gain * np.sqrt((y.var(axis=0) + ridge) / (x.var(axis=0) + ridge)) - 1

    source_root = np.linalg.cholesky(x.T @ x / len(x) + np.diag(ridge))
    target_root = np.linalg.cholesky(y.T @ y / len(y) + np.diag(ridge))
    rotation, _ = polar(source_root.T @ target_root)
    return gain * solve_triangular(source_root.T, rotation @ target_root.T) - np.eye(dimension)


def compare_images(first: Points, second: Points, targets: Points) -> float:
    """Return by how many standard errors one image of some points has less energy distance to the targets than another.

    The standard error follows from the influence of each source and each target on the difference.
    """
    count = len(first)
    gains_to_targets = cdist(second, targets) - cdist(first, targets)
    gains_within = np.sum(cdist(second, second) - cdist(first, first), axis=1) / (count - 1)
    gain = 2 * gains_to_targets.mean() - gains_within.mean()

    source_variance = np.var(gains_to_targets.mean(axis=1) - gains_within) / count
    target_variance = np.var(gains_to_targets.mean(axis=0)) / len(targets)
    standard_error = 2 * np.sqrt(source_variance + target_variance)
    return float(gain / standard_error) if standard_error > 0 else 0.0
