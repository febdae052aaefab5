"""What a client knows of its function from the values that it has asked for: a Gaussian process and its gradient.

The kernel is k(x, y) = exp(−‖x − y‖²/2ℓ²). The process is fitted to the differences of the values from the one at the
nearest query. So the constant of the function does not matter, and kernel entries that all lie near 1 keep their digits
in float32.
"""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.scipy.linalg import cho_solve, solve_triangular
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int

from ...parts._number_types import Scalar
from .fourier import FourierFeatures

__all__ = ["Process", "Queries", "fit_feature_weights", "fit_gaussian_process"]


_MIN_RIDGE = 1e-8  # of the fit in random features, which is meant to interpolate

_JITTER_FACTOR = 4  # times the number of points and the machine epsilon; it offsets rounding in a factorization


class Queries(NamedTuple):
    """A ring buffer of the latest queried `points` and their `values`. `total` counts all queries so far."""

    points: Float[Array, "kept d"]
    values: Float[Array, " kept"]
    total: Int[Array, ""]

    def add(self, points: Array, values: Array) -> Queries:
        """Return the buffer with more queries, which replace the oldest."""
        slots = (self.total + jnp.arange(len(values))) % len(self.values)
        return Queries(self.points.at[slots].set(points), self.values.at[slots].set(values), self.total + len(values))

    @property
    def has_finite_value(self) -> Array:
        """Which rows have a query with a finite value."""
        return (jnp.arange(len(self.values)) < self.total) & jnp.isfinite(self.values)


class Process(NamedTuple):
    """A fit around a point, at which it has the `gradient`. `offsets` are the queries from there, in units of ℓ."""

    gradient: Float[Array, " d"]
    length_scale: Float[Array, ""]
    offsets: Float[Array, "n d"]
    factor: Float[Array, "n-1 n-1"]  # Cholesky's, of the covariance of the differences

    def gradient_uncertainty(self, steps: Float[Array, "m d"]) -> Float[Array, " m"]:
        """Compute the trace of the posterior covariance of the gradient at each of some candidate points.

        Each row of `steps` is a candidate minus the center of the fit. In units of the kernel's length scale, each of
        the d coordinates of the gradient has the prior variance 1. For a candidate c and the observed points u_j,

            result = d − Σ_jl P_jl k_j k_l (c − u_j)·(c − u_l).

        Here k_j is the Gaussian kernel between c and u_j, and P is the precision matrix of the observed values.
        """
        observed = self.offsets  # relative to the center, in units of the length scale
        candidates = steps / self.length_scale
        _, dimension = observed.shape
        precision = self._compute_precision()

        c_dot_u = candidates @ observed.T
        c_dot_c = jnp.sum(candidates**2, axis=1, keepdims=True)
        kernel = jnp.exp(c_dot_u - (c_dot_c + jnp.sum(observed**2, axis=1)) / 2)

        # P is symmetric, so within the sum the inner product can be replaced by (c·c − 2 c·u_j) + u_j·u_l. That avoids
        # an array of candidates × points × coordinates. Each of the two terms is first summed over l.
        first_term = (c_dot_c - 2 * c_dot_u) * (kernel @ precision)
        second_term = kernel @ (precision * (observed @ observed.T))
        explained_variance = jnp.sum(kernel * (first_term + second_term), axis=1)
        return dimension - explained_variance

    def _compute_precision(self) -> Float[Array, "n n"]:
        """Compute the precision matrix Dᵀ C⁻¹ D of the observed values v.

        The process is fitted to the differences (D v)_j = v_j − v_0. Their covariance C has the Cholesky `factor`.
        """
        identity = jnp.eye(len(self.offsets), dtype=self.offsets.dtype)
        difference_matrix = identity[1:].at[:, 0].set(-1)  # Its rows are e_j − e_0 for j ≥ 1.
        whitened = solve_triangular(self.factor, difference_matrix, lower=True)
        return whitened.T @ whitened


def fit_gaussian_process(queries: Queries, x: Array, nearest: int, length_scales: Array, noise: Scalar) -> Process:
    """Fit a Gaussian process to the evaluations around x, with the most likely of the length scales.

    `nearest` is the number of evaluations that are used. The closest one is the reference. The process is fitted to the
    differences of the other values from the reference value, divided by the range of the values. `noise` is the
    variance of a value in these units.
    """
    # `is_used` is false for missing or non-finite evaluations. The reference replaces them, so they differ by 0.
    indices, is_used = _select_nearest_queries(queries, x, count=nearest)
    offsets = queries.points[indices] - x
    values = queries.values[indices]
    value_range = jnp.where(jnp.ptp(values) > 0, jnp.ptp(values), 1)
    differences = (values[1:] - values[0]) / value_range
    squared_norms = jnp.sum(offsets**2, axis=1)
    squared_distances = squared_norms[:, None] + squared_norms - 2 * offsets @ offsets.T

    def fit(length_scale: Array) -> tuple[Array, Process]:
        """Fit with one length scale. Return the negative log-likelihood, up to a constant, and the process."""
        cholesky_factor = _factor_covariance(
            squared_distances, length_scale, is_used, noise, x.dtype, point_count=nearest
        )

        # With the kernel k and the reference point p₀, the posterior mean is Σ_i weight_i (k(x, p_i) − k(x, p₀)), up to
        # a constant. Differentiating each kernel gives its gradient at x.
        weights = cho_solve((cholesky_factor, True), differences)
        kernel_gradients = offsets * jnp.exp(-squared_norms / (2 * length_scale**2))[:, None] / length_scale**2
        negative_log_likelihood = weights @ differences / 2 + jnp.sum(jnp.log(jnp.diag(cholesky_factor)))
        gradient = value_range * weights @ (kernel_gradients[1:] - kernel_gradients[0])
        return negative_log_likelihood, Process(gradient, length_scale, offsets / length_scale, cholesky_factor)

    negative_log_likelihoods, fits = jax.lax.map(fit, length_scales)
    best = jnp.nanargmin(negative_log_likelihoods)
    return jax.tree.map(lambda a: a[best], fits)


def _select_nearest_queries(queries: Queries, x: Array, count: int) -> tuple[Array, Array]:
    """Return the indices of the `count` evaluations closest to x, in order, and a mask for all but the first of them.

    The mask is false for evaluations that are missing or not finite. Their indices are replaced by the first index.
    """
    squared_distances = jnp.where(queries.has_finite_value, jnp.sum((queries.points - x) ** 2, axis=1), jnp.inf)
    indices = jnp.argsort(squared_distances)[:count]
    is_used = queries.has_finite_value[indices[1:]]
    return indices.at[1:].set(jnp.where(is_used, indices[1:], indices[0])), is_used


def _factor_covariance(
    squared_distances: Array, length: Array, is_used: Array, noise: Scalar, dtype: DTypeLike, point_count: int
) -> Array:
    """Compute the Cholesky factor of the covariance of the differences v_i − v_0 between noisy values, for i ≥ 1.

    For the Gaussian kernel k with the scale `length`, the covariance is

        C_ij = k_ij − k_i0 − k_0j + k_00 + noise + noise · δ_ij.

    The noise of v_0 enters every entry, and the noise of v_i only the diagonal. Where `is_used` is false, the rows and
    columns are those of the identity.
    """
    # The kernel is near 1, so k − 1 has more accurate digits. The constant cancels in C, and k_00 − 1 is 0.
    kernel = jnp.expm1(-squared_distances / (2 * length**2))
    k_ij, k_i0, k_0j = kernel[1:, 1:], kernel[1:, :1], kernel[:1, 1:]
    covariance = (k_ij - k_i0 - k_0j + noise) * jnp.outer(is_used, is_used)
    jitter = _JITTER_FACTOR * point_count * jnp.finfo(dtype).eps * jnp.diag(covariance)
    return jnp.linalg.cholesky(covariance + jnp.diag(jnp.where(is_used, noise + jitter, 1)))


def fit_feature_weights(queries: Queries, features: FourierFeatures) -> Float[Array, " M"]:
    """Find the feature weights of least norm that interpolate the queried values, up to an additive constant.

    For the centered feature matrix A and the centered values y, the weights are

        w = Aᵀ (A Aᵀ + ridge · I)⁻¹ y,

    where the tiny ridge outweighs rounding errors. Queries without a finite value are ignored.
    """
    is_known = queries.has_finite_value[:, None]
    table = jnp.column_stack([features(queries.points), queries.values]).astype(queries.values.dtype)
    centered = jnp.where(is_known, table - jnp.mean(table, axis=0, where=is_known), 0)
    design = centered[:, :-1]
    targets = centered[:, -1]

    gram = design @ design.T
    ridge = _MIN_RIDGE + 8 * jnp.finfo(gram.dtype).eps * jnp.trace(gram)
    lower_factor = jnp.linalg.cholesky(gram + ridge * jnp.eye(len(gram), dtype=gram.dtype))
    return cho_solve((lower_factor, True), targets) @ design
