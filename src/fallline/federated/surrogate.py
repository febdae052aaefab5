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
from jaxtyping import Array, Float, Int

from .._deprecated import serve_old_names
from ..parts._number_types import Scalar
from .fourier import FourierFeatures

__all__ = ["Process", "Queries", "fit_feature_weights", "fit_gaussian_process"]


_MIN_RIDGE = 1e-8  # of the fit in random features, which is meant to interpolate


class Queries(NamedTuple):
    """A ring buffer of the latest queried `points` and their `values`. `made` counts all queries so far."""

    points: Float[Array, "kept d"]
    values: Float[Array, " kept"]
    made: Int[Array, ""]

    def add(self, points: Array, values: Array) -> Queries:
        """Return the buffer with more queries, which replace the oldest."""
        slots = (self.made + jnp.arange(len(values))) % len(self.values)
        return Queries(self.points.at[slots].set(points), self.values.at[slots].set(values), self.made + len(values))

    @property
    def has_finite_value(self) -> Array:
        """Which rows have a query with a finite value."""
        return (jnp.arange(len(self.values)) < self.made) & jnp.isfinite(self.values)


class Process(NamedTuple):
    """A fit around a point, at which it has the `gradient`. `offsets` are the queries from there, in units of ℓ."""

    gradient: Float[Array, " d"]
    length_scale: Float[Array, ""]
    offsets: Float[Array, "n d"]
    factor: Float[Array, "n-1 n-1"]  # Cholesky's, of the covariance of the differences

    def gradient_uncertainty(self, steps: Float[Array, "m d"]) -> Float[Array, " m"]:
        """Compute the trace of the posterior covariance of the gradient, at the ends of these `steps` from the fit's
        center.

        Lengths are in units of the kernel's length scale, in which the prior variance of each of the d coordinates is
        1. So the result is d minus the variance that the queries explain.
        """
        queries = self.offsets
        candidates = steps / self.length_scale

        # The data are the differences D v of the values v from the first one, and their covariance C has the Cholesky
        # `factor`. So P = Dᵀ C⁻¹ D is the precision matrix in terms of the values themselves.
        to_differences = jnp.eye(len(queries), dtype=queries.dtype)[1:].at[:, 0].set(-1)
        whitened = solve_triangular(self.factor, to_differences, lower=True)
        precision = whitened.T @ whitened

        # This is the Gaussian kernel k between each candidate and each query.
        products = candidates @ queries.T
        squared_norms = jnp.sum(candidates**2, axis=1, keepdims=True)
        kernel = jnp.exp(products - (squared_norms + jnp.sum(queries**2, axis=1)) / 2)

        # For a candidate c and the queries u, the data explain Σ_jl P_jl k_j k_l (c − u_j)·(c − u_l) of the variance.
        # Expanding the inner product avoids an array of candidates × queries × coordinates.
        terms_with_candidate = (squared_norms - 2 * products) * (kernel @ precision)
        terms_of_queries = kernel @ (precision * (queries @ queries.T))
        explained = jnp.sum(kernel * (terms_with_candidate + terms_of_queries), axis=1)
        return queries.shape[1] - explained


def fit_gaussian_process(queries: Queries, x: Array, nearest: int, length_scales: Array, noise: Scalar) -> Process:
    """Fit a Gaussian process to the `nearest` queries around x, with the most likely of the length scales.

    Its data are the differences of the values from the nearest one, divided by their range. `noise` is the variance of
    a value in these units.
    """
    distances = jnp.where(queries.has_finite_value, jnp.sum((queries.points - x) ** 2, axis=1), jnp.inf)
    nearest_indices = jnp.argsort(distances)[:nearest]

    # Missing queries are replaced by the nearest one: a difference of 0 at no distance says nothing.
    is_used = queries.has_finite_value[nearest_indices[1:]]
    nearest_indices = nearest_indices.at[1:].set(jnp.where(is_used, nearest_indices[1:], nearest_indices[0]))
    offsets = queries.points[nearest_indices] - x
    values = queries.values[nearest_indices]
    value_range = jnp.where(jnp.ptp(values) > 0, jnp.ptp(values), 1)
    differences = (values[1:] - values[0]) / value_range
    squared_norms = jnp.sum(offsets**2, axis=1)
    squared_distances = squared_norms[:, None] + squared_norms - 2 * offsets @ offsets.T

    def fit(length: Array) -> tuple[Array, Process]:
        """Fit with one length scale. Return the negative log-likelihood, up to a constant, and the process."""
        # The kernel minus 1 keeps its digits, and the 1 cancels in the covariance of the differences.
        kernel = jnp.expm1(-squared_distances / (2 * length**2))
        covariance = (kernel[1:, 1:] - kernel[1:, :1] - kernel[:1, 1:] + noise) * jnp.outer(is_used, is_used)
        jitter = 4 * nearest * jnp.finfo(x.dtype).eps * jnp.diag(covariance)  # against rounding in the factorization
        factor = jnp.linalg.cholesky(covariance + jnp.diag(jnp.where(is_used, noise + jitter, 1)))

        # The posterior mean is a weighted sum of kernel differences. Its gradient at x is the same sum of their
        # gradients.
        weights = cho_solve((factor, True), differences)

        kernel_gradients = offsets * jnp.exp(-squared_norms / (2 * length**2))[:, None] / length**2
        negative_log_likelihood = weights @ differences / 2 + jnp.sum(jnp.log(jnp.diag(factor)))
        gradient = value_range * weights @ (kernel_gradients[1:] - kernel_gradients[0])
        return negative_log_likelihood, Process(gradient, length, offsets / length, factor)

    negative_log_likelihoods, fits = jax.lax.map(fit, length_scales)
    best = jnp.nanargmin(negative_log_likelihoods)
    return jax.tree.map(lambda a: a[best], fits)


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


serve_old_names(__name__)
