"""Curvature of a loss from Hessian–vector products: Hutchinson's estimates and Lanczos quadrature.

All functions take pytrees and can be used inside `jit`. A `product` is a symmetric linear map `v -> H v` on pytrees
like the parameters, such as `problem.hessian(x)` or `hessian(fn, x, batch)`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree

from ..core.arrays import trees
from ..core.arrays.memory import check_fits_in_memory
from ..core.errors import InputError, check_choice, check_count, check_positive
from .linalg import lanczos_basis

__all__ = [
    "Estimate",
    "Moments",
    "Quadrature",
    "gradient_and_hvp",
    "hessian",
    "hutchinson",
    "lanczos_quadrature",
    "per_example_hvp",
    "per_example_squared_norms",
    "probe",
]

Product = Callable[[PyTree], PyTree]

PROBE_DISTRIBUTIONS = ("rademacher", "normal", "sphere")


class Estimate(NamedTuple):
    """The mean over independent probes, and its standard error (NaN for one probe). Real scalars."""

    value: Float[Array, ""]
    error: Float[Array, ""]


def _estimate_mean(samples: Float[Array, " probes"]) -> Estimate:
    return Estimate(value=jnp.mean(samples), error=jnp.std(samples, ddof=1) / jnp.sqrt(samples.size))


def gradient_and_hvp(
    fn: Callable[..., Array], x: PyTree, vector: PyTree, *args: PyTree
) -> tuple[Array, PyTree, PyTree]:
    """Compute value, gradient and Hessian times `vector` of `fn(x, *args) -> scalar` at a real `x`, in one pass.

    Use it in a training loop for transformations that need the extra arguments `hvp` and `vector`. All three results
    are for the same batch in `args`, as these transformations require.
    """

    def gradient_and_value(x: PyTree) -> tuple[PyTree, Array]:
        value, gradient = jax.value_and_grad(fn)(x, *args)
        return gradient, value

    gradient, product, value = jax.jvp(gradient_and_value, (x,), (vector,), has_aux=True)
    return value, gradient, product


def hessian(fn: Callable[..., Array], x: PyTree, *args: PyTree) -> Product:
    """Return the map `v -> H v` of `fn(x, *args)` at a real `x`. The gradient is linearized once for all products."""
    _, product = jax.linearize(lambda x: jax.grad(fn)(x, *args), x)
    return product


def per_example_hvp(loss: Callable[[PyTree, PyTree], Array], x: PyTree, batch: PyTree, vector: PyTree) -> PyTree:
    """Multiply `vector` by the Hessian of each example, and stack the products on a leading axis.

    `loss(x, batch)` returns one loss for each example.
    """

    def example_loss(x: PyTree, example: PyTree) -> Array:
        batch_of_one = jax.tree.map(lambda leaf: leaf[None], example)
        return loss(x, batch_of_one)[0]

    def example_product(example: PyTree) -> PyTree:
        _, _, product = gradient_and_hvp(example_loss, x, vector, example)
        return product

    return jax.vmap(example_product)(batch)


def per_example_squared_norms(stacked: PyTree) -> Float[Array, " rows"]:
    """Compute the squared Euclidean norm over all leaves for each index of the leading axis, in at least float32."""
    dtype = trees.real_dtype(stacked)
    leaves = jax.tree.leaves(stacked)
    squares = [jnp.square(jnp.abs(leaf.astype(jnp.promote_types(leaf.dtype, dtype)))) for leaf in leaves]
    sums = [jnp.sum(leaf.reshape(leaf.shape[0], -1), axis=1) for leaf in squares]
    return functools.reduce(jnp.add, sums)


def probe(key: Array, like: PyTree, law: str = "rademacher") -> PyTree:
    """Draw a random vector v with E v vᵀ = I, in the shapes and dtypes of the real pytree `like`.

    **Arguments:** `law` — `"rademacher"` (entries ±1), `"normal"`, or `"sphere"` (uniform, of norm √n for n entries).
    """
    check_choice("law", law, PROBE_DISTRIBUTIONS)
    if law == "normal":
        return trees.normal_like(key, like)
    if law == "sphere":
        gaussian = trees.normal_like(key, like)
        scale = jnp.sqrt(trees.flat_size(like)) / trees.norm(gaussian)
        return jax.tree.map(lambda leaf: (scale * leaf).astype(leaf.dtype), gaussian)

    leaves, structure = jax.tree.flatten(like)
    keys = jax.random.split(key, len(leaves))
    signs = [jax.random.rademacher(key, leaf.shape, leaf.dtype) for key, leaf in zip(keys, leaves, strict=True)]
    return jax.tree.unflatten(structure, signs)


class Moments(NamedTuple):
    """The trace tr H and the squared Frobenius norm ‖H‖²_F of a symmetric map."""

    trace: Estimate
    squared_frobenius: Estimate


def hutchinson(product: Product, like: PyTree, key: Array, probes: int, law: str = "rademacher") -> Moments:
    """Estimate trace and squared Frobenius norm from the same `probes` products: E vᵀHv and E ‖Hv‖².

    Both are unbiased, with standard errors. Only one random vector is in memory at a time.

    **Raises:** `InputError` for less than one probe, or another distribution.

    **Source:** M. F. Hutchinson (1990), *A stochastic estimator of the trace of the influence matrix*.
    """
    check_count("probes", probes, 1)

    def sample_moments(key: Array) -> tuple[Array, Array]:
        v = probe(key, like, law)
        hv = trees.flatten(product(v))
        return jnp.vdot(trees.flatten(v), hv), jnp.vdot(hv, hv)

    traces, squared_norms = jax.lax.map(sample_moments, jax.random.split(key, int(probes)))
    return Moments(trace=_estimate_mean(traces), squared_frobenius=_estimate_mean(squared_norms))


class Quadrature(NamedTuple):
    """Gauss quadratures of a spectrum, one for each random probe.

    `nodes`: Ritz values θ, ascending; `weights`: nonnegative, with sum 1; `residuals`: ‖Hy − θy‖ for the Ritz vector y
    of norm 1, so that there is an eigenvalue within this distance of θ. Each has the shape `(probes, steps)`. If the
    Krylov space was exhausted earlier, the remaining nodes have weight and residual 0. `dimension`: n, a Python number.
    """

    nodes: Float[Array, "probes steps"]
    weights: Float[Array, "probes steps"]
    residuals: Float[Array, "probes steps"]
    dimension: int

    def integral(self, fn: Callable[[Array], Array]) -> Estimate:
        """Estimate tr fn(H) as n times the mean over the probes of Σᵢ wᵢ fn(θᵢ), with its standard error."""
        return _estimate_mean(self.dimension * jnp.sum(self.weights * fn(self.nodes), axis=1))

    def density(
        self, grid: Float[Array, " points"], width: Array | float
    ) -> tuple[Float[Array, " points"], Float[Array, " points"]]:
        """Estimate the spectral density on a grid, smoothed by a Gaussian of standard deviation `width`.

        It returns the mean over the probes, whose integral is 1, and its standard error.
        """
        check_positive("width", width)
        gaussians = jnp.exp(-0.5 * ((grid - self.nodes[..., None]) / width) ** 2) / (width * jnp.sqrt(2 * jnp.pi))
        densities = jnp.sum(self.weights[..., None] * gaussians, axis=1)
        return jnp.mean(densities, axis=0), jnp.std(densities, axis=0, ddof=1) / jnp.sqrt(len(densities))

    @property
    def largest(self) -> tuple[Float[Array, ""], Float[Array, ""]]:
        """The largest Ritz value, which is at most λ_max up to rounding errors, and its residual."""
        largest_by_probe = self.nodes[:, -1]
        index = jnp.argmax(largest_by_probe)
        return largest_by_probe[index], self.residuals[index, -1]

    @property
    def smallest(self) -> tuple[Float[Array, ""], Float[Array, ""]]:
        """The smallest Ritz value, which is at least λ_min up to rounding errors, and its residual."""
        smallest_by_probe = self.nodes[:, 0]
        index = jnp.argmin(smallest_by_probe)
        return smallest_by_probe[index], self.residuals[index, 0]


def lanczos_quadrature(
    product: Product, like: PyTree, key: Array, steps: int, probes: int = 1, law: str = "rademacher"
) -> Quadrature:
    """Stochastic Lanczos quadrature of the spectrum of H.

    Lanczos' method is run from several random vectors, one after the other. Each run stores `steps` basis vectors. The
    basis is orthogonalized again if necessary, so that no Ritz value appears twice.

    **Arguments:**
    - `product`: the function `v -> H v`, for a symmetric H.
    - `like`: a real pytree with the structure of v. Its total number of entries is n.
    - `steps`: the number k of Lanczos steps, at most n. For each random vector v, the quadrature gives vᵀ p(H) v / vᵀv
      exactly if p is a polynomial of degree at most 2k − 1.
    - `probes`: the number of random vectors.
    - `law`: their distribution: `"rademacher"` (entries ±1), `"normal"` or `"sphere"`.

    **Raises:** `InputError` where `steps` or `probes` is below 1, `steps` is above n, or the basis larger than memory.

    **Source:** G. H. Golub and G. Meurant (1994), *Matrices, moments and quadrature*; S. Ubaru, J. Chen and Y. Saad
    (2017), *Fast estimation of tr(f(A)) via stochastic Lanczos quadrature*; H. D. Simon (1984), *The Lanczos algorithm
    with partial reorthogonalization*.
    """
    n = trees.flat_size(like)
    check_count("steps", steps, 1)
    check_count("probes", probes, 1)
    steps = int(steps)
    if steps > n:
        raise InputError("steps", got=steps, expected=f"at most the number of parameters, {n}")
    dtype = trees.real_dtype(like)
    check_fits_in_memory("steps", steps, steps * n * dtype.itemsize, "fewer steps")

    # Lanczos vectors are orthogonalized again if their inner products exceed this. That keeps the tridiagonal matrix
    # exact (Simon 1984).
    max_overlap = float(jnp.finfo(dtype).eps) ** 0.5

    def flat_product(vector: Array) -> Array:
        return trees.flatten(product(trees.unflatten(vector, like))).astype(dtype)

    def run_probe(key: Array) -> tuple[Array, Array, Array]:
        """Run Lanczos' method from one random vector, and return the nodes, weights and residuals of its quadrature."""
        shape_template = [jnp.zeros(leaf.size, dtype) for leaf in jax.tree.leaves(like)]
        random_leaves = probe(key, like=shape_template, law=law)
        start = trees.flatten(random_leaves)
        _, run = lanczos_basis(flat_product, start / jnp.linalg.norm(start), steps, max_overlap)

        # The run ends early if its Krylov space is exhausted, so only its first `run.steps` rows are valid.
        return _gauss_quadrature(run.diagonal, run.offdiagonal, is_valid=jnp.arange(steps) < run.steps)

    nodes, weights, residuals = jax.lax.map(run_probe, jax.random.split(key, int(probes)))
    return Quadrature(nodes=nodes, weights=weights, residuals=residuals, dimension=n)


def _gauss_quadrature(diagonal: Array, offdiagonal: Array, is_valid: Array) -> tuple[Array, Array, Array]:
    """Return the nodes (Ritz values), weights and residuals of a Lanczos run, from its tridiagonal matrix.

    `is_valid` marks the rows of steps that the run took. The others get a node inside the spectrum, of weight 0.
    """
    padded_diagonal = jnp.where(is_valid, diagonal, diagonal[0])
    couplings = jnp.where(is_valid[1:], offdiagonal[:-1], 0)
    matrix = jnp.diag(padded_diagonal) + jnp.diag(couplings, 1) + jnp.diag(couplings, -1)
    nodes, eigenvectors = jnp.linalg.eigh(matrix)

    weights = eigenvectors[0] ** 2
    residuals = jnp.where(is_valid[-1], offdiagonal[-1], 0) * jnp.abs(eigenvectors[-1])
    return nodes, weights, residuals
