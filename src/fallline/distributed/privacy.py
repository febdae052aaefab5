"""Differential privacy: gradients that are clipped example by example, and the privacy that Gaussian noise gives.

Two data sets are neighbors here if one example is *replaced* by another. A sum of vectors that are clipped to the
norm C then changes by at most 2C, its sensitivity. A release adds Gaussian noise; its *multiplier* z is the standard
deviation over the sensitivity. Any sequence of releases, each chosen after seeing those before, is exactly as private
as a single one with 1/z² = μ² = Σ 1/z_k²:

    exact:   δ(ε) = Φ(μ/2 − ε/μ) − e^ε Φ(−μ/2 − ε/μ)
    zCDP:    ε ≤ ρ + 2 √(ρ ln(1/δ)),   ρ = μ²/2

A release that sees only a secret random sample of the examples is more private. For these there is an upper bound by
Rényi divergences.

Source: J. Dong, A. Roth and W. Su, *Gaussian Differential Privacy*, JRSS B 2022; M. Bun and T. Steinke, *Concentrated
Differential Privacy*, TCC 2016; Y.-X. Wang, B. Balle and S. Kasiviswanathan, *Subsampled Rényi Differential Privacy
and Analytical Moments Accountant*, AISTATS 2019, Theorems 9 and 27; C. Canonne, G. Kamath and T. Steinke, *The Discrete
Gaussian for Differential Privacy*, NeurIPS 2020, Proposition 12.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count, check_nonnegative, check_positive
from ..core.tracing._outer_products import FactoredGradient, OuterProductFactors
from ..parts._number_types import Scalar

__all__ = ["Releases", "calibrate", "clipped_gradient", "epsilon_of"]

_MAX_BLOCK_ENTRIES = 1 << 18  # of the examples' gradients that are in memory at once, so that they stay in the cache
_MIN_BLOCK_ROWS = 8  # fewer examples at once would make the products slow
_NORM_SLACK = 16  # in machine epsilons of the terms of a squared norm: more than the error of their inner products
MIN_OUTWARD_DISTANCE = 1e-12  # The squares of a shorter vector may underflow, so that its norm is too small.
_RENYI_ORDERS = np.array([*range(2, 64), 80, 96, 128, 192, 256])  # of the Rényi divergences; the best bound counts

# `calibrate` searches between noise multipliers that hide nothing and everything.
_MIN_MULTIPLIER = 1e-12
_MAX_MULTIPLIER = 1e12

# A leaf of one example's gradient: an array, or for a dense layer the two factors whose product it is.
_Leaf = Array | OuterProductFactors


def clipped_gradient(
    loss: Callable[[PyTree, PyTree], Array],
    x: PyTree,
    rows: PyTree,
    radius: Scalar,
    *,
    weights: Float[Array, " n"] | None = None,
    minus: PyTree = None,
    each_radius: Scalar | None = None,
) -> PyTree:
    """Sum the examples' clipped gradients, Σ_i w_i clip(∇loss_i(x), radius), in at least 32 bits.

    A NaN in the result would reveal an example. So a gradient that is not finite counts as 0 if its row is not finite
    either. Otherwise the model has overflowed, which must not look like a minimum: the term then has the full length
    `radius`, and points along x, or along x − `minus`. For a convex loss, the true term has a positive part there too.

    **Arguments:**
    - `loss`: `loss(x, rows) -> losses` of shape `(n,)`. It gets one row at a time.
    - `weights`: 1/n each by default.
    - `minus`: another point. Then the differences ∇loss_i(x) − ∇loss_i(minus) are clipped.
    - `each_radius`: with `minus`, each of the two gradients is clipped to this norm before they are subtracted.

    **Raises:** `InputError` for a negative radius.
    """
    check_nonnegative("radius", radius)
    if each_radius is not None:
        check_nonnegative("each_radius", each_radius)
    row_count = len(jax.tree.leaves(rows)[0])
    dtype = trees.real_dtype(x)
    if weights is None:
        weights = jnp.full(row_count, 1 / row_count, dtype)

    def row_loss(x: PyTree, row: PyTree) -> Array:
        return loss(x, jax.tree.map(lambda a: a[None], row))[0]

    # `factored_gradient(x, row)` returns one example's gradient as a list of leaves. To save memory, the leaf of a
    # dense layer is a pair of vectors, whose outer product is the gradient. The helpers below accept both kinds.
    first_row = jax.tree.map(lambda a: a[0], rows)
    factored_gradient = FactoredGradient(jax.grad(row_loss), x, first_row)
    reference_point = minus

    def clip_example(row: PyTree, weight: Array) -> tuple[list[_Leaf], Array]:
        """Return one example's weighted clipped gradient, or zeros if it is not finite, and whether it overflowed."""
        gradient_leaves = _promote_gradient(factored_gradient(x, row), dtype)
        if reference_point is not None:
            reference_leaves = _promote_gradient(factored_gradient(reference_point, row), dtype)
            gradient_leaves = _subtract_gradients(gradient_leaves, reference_leaves, radius=each_radius, dtype=dtype)
        weighted_leaves, original_norm = _clip(gradient_leaves, radius, dtype, weight=weight)
        is_finite = jnp.isfinite(original_norm)
        return jax.tree.map(lambda a: jnp.where(is_finite, a, 0), weighted_leaves), ~is_finite & trees.all_finite(row)

    def add_block(totals: list[Array], block: tuple[PyTree, Array]) -> tuple[list[Array], Array]:
        """Add the clipped gradients of a block of (rows, weights) to the sums. Also weigh the rows that overflow."""
        block_rows, block_weights = block
        gradient_leaves, has_overflowed = jax.vmap(clip_example)(block_rows, block_weights)

        # `_sum_examples` sums a leaf over the block's examples, and multiplies out any pairs of vectors.
        totals = [
            totals[index] + _sum_examples(factored_gradient, index, leaf) for index, leaf in enumerate(gradient_leaves)
        ]
        return totals, jnp.sum(block_weights * has_overflowed, dtype=dtype)

    # Work through the examples in blocks, which bounds the memory. The rows that pad the blocks have the weight 0.
    entries_per_example = factored_gradient.size
    rows_per_block = max(_MAX_BLOCK_ENTRIES // entries_per_example, _MIN_BLOCK_ROWS)
    block_count = math.ceil(row_count / rows_per_block)
    blocks = jax.tree.map(lambda a: _split_into_blocks(a, block_count), (rows, weights))

    # The sums start as zeros, which are promoted to the same dtypes as the gradients.
    zeros = _promote_gradient([jnp.zeros_like(a) for a in jax.tree.leaves(x)], dtype)
    totals, overflowed_weights = jax.lax.scan(add_block, zeros, blocks)

    overflow_length = (radius * overflowed_weights.sum()).astype(dtype)
    direction = _find_outward_direction(x, minus, dtype)
    totals = [total + overflow_length * leaf for total, leaf in zip(totals, direction, strict=True)]
    return jax.tree.unflatten(jax.tree.structure(x), totals)


def _find_outward_direction(x: PyTree, origin: PyTree, dtype: np.dtype) -> list[Array]:
    """Return the leaves of the unit vector from `origin`, or from 0 if that is None, to x. Zeros if there is none."""
    leaves = [jnp.asarray(leaf, jnp.promote_types(leaf.dtype, dtype)) for leaf in map(jnp.asarray, jax.tree.leaves(x))]
    if origin is not None:
        leaves = list(map(jnp.subtract, leaves, jax.tree.leaves(origin)))
    distance = trees.norm(leaves)
    has_direction = jnp.isfinite(distance) & (distance > MIN_OUTWARD_DISTANCE)
    return [jnp.where(has_direction, leaf / distance, 0) for leaf in leaves]


def _promote_gradient(tree: PyTree, dtype: np.dtype) -> PyTree:
    """Promote a gradient to at least `dtype`. Complex entries are conjugated, which gives the direction of ascent."""
    return jax.tree.map(lambda a: jnp.conj(a).astype(jnp.promote_types(a.dtype, dtype)), tree)


def _split_into_blocks(rows: Array, count: int) -> Array:
    """Divide the leading axis into so many blocks of equal length, after padding it with zeros."""
    padding = [(0, -len(rows) % count)] + [(0, 0)] * (rows.ndim - 1)
    return jnp.pad(rows, padding).reshape(count, -1, *rows.shape[1:])


def _clip(leaves: list[_Leaf], radius: Scalar, dtype: np.dtype, weight: Scalar = 1) -> tuple[list[_Leaf], Array]:
    """Clip one example's gradient to `radius` and multiply it by `weight`. Also return the norm that it had."""
    norm = trees.norm([_norm_bound(leaf) if isinstance(leaf, OuterProductFactors) else leaf for leaf in leaves])
    factor = (weight * jnp.where(norm > radius, radius / norm, 1)).astype(dtype)

    def scale(leaf: _Leaf) -> _Leaf:
        return leaf._replace(left=factor * leaf.left) if isinstance(leaf, OuterProductFactors) else factor * leaf

    return [scale(leaf) for leaf in leaves], norm


def _sum_examples(gradient: FactoredGradient, index: int, leaf: _Leaf) -> Array:
    """Sum the leaf with this index over the axis of examples. Factors are multiplied out in the same product."""
    if not isinstance(leaf, OuterProductFactors):
        return leaf.sum(0)
    return gradient.as_leaf(index, jnp.einsum("nrp,nrq->pq", leaf.left, leaf.right, precision="highest"))


def _subtract_gradients(new: list[_Leaf], old: list[_Leaf], radius: Scalar | None, dtype: np.dtype) -> list[_Leaf]:
    """Subtract two gradients of one example, after clipping each to `radius` if that is given."""
    if radius is not None:
        new, _ = _clip(new, radius, dtype)
        old, _ = _clip(old, radius, dtype)
    return list(map(_subtract_leaves, new, old))


def _subtract_leaves(new: _Leaf, old: _Leaf) -> _Leaf:
    """For factors, write a bᵀ − c dᵀ as (a − c) bᵀ + c (b − d)ᵀ, whose terms are small where the difference is."""
    if isinstance(new, OuterProductFactors) and isinstance(old, OuterProductFactors):
        return OuterProductFactors(
            jnp.vstack([new.left - old.left, old.left]), jnp.vstack([new.right, new.right - old.right])
        )
    return jnp.subtract(jnp.asarray(new), jnp.asarray(old))


def _norm_bound(factors: OuterProductFactors) -> Float[Array, ""]:
    """Bound the Frobenius norm of the factors' product, so that cancellation cannot hide a part of it."""
    left_gram, right_gram = (jnp.sum(a[:, None] * a, axis=-1) for a in factors)
    terms = left_gram * right_gram
    return jnp.sqrt(jnp.sum(terms) + _NORM_SLACK * jnp.finfo(terms.dtype).eps * jnp.trace(terms))


class Releases(NamedTuple):
    """So many releases with one noise multiplier. Each sees the fraction `sampled`, drawn anew without replacement."""

    multiplier: float
    times: int = 1
    sampled: float = 1.0


class PoissonReleases(Releases):
    """Releases of a sum that includes each example independently with the probability `sampled`.

    The size of the sample must stay secret, so a mean divides by the expected size.
    """


def epsilon_of(releases: Sequence[Releases], delta: float = 1e-5, accountant: str = "exact") -> float:
    """Compute the ε for which all these Gaussian releases together are (ε, δ)-private.

    If some releases use a random sample of the examples, a Rényi bound takes the sampling into account. The result is
    then the lesser of that bound and the ε without the sampling.

    **Arguments:** `accountant` — `"exact"`, or `"zcdp"` for the larger bound in closed form.

    **Raises:** `InputError` for a number out of range.
    """
    _check_releases(releases, delta, accountant)

    # Without their sampling, the releases together are as private as one Gaussian release with the multiplier 1/μ.
    mu = math.sqrt(sum(times / multiplier**2 for multiplier, times, _ in releases))
    epsilon = _find_gaussian_epsilon(mu, delta, accountant)

    has_sampling = any(release.sampled < 1 and release.times > 0 for release in releases)
    if has_sampling:
        return min(epsilon, _find_renyi_epsilon(releases, delta))
    return epsilon


def _find_gaussian_epsilon(mu: float, delta: float, accountant: str) -> float:
    """Compute the ε for which one Gaussian release with the noise multiplier 1/μ is (ε, δ)-private.

    Zero-concentrated privacy (zCDP) gives an upper bound in closed form. The accountant `"exact"` bisects below that
    bound for the least ε with

        Φ(μ/2 − ε/μ) − e^ε Φ(−μ/2 − ε/μ) ≤ δ,

    where Φ is the standard normal distribution function.
    """
    from scipy.special import log_ndtr, ndtr

    def is_private(epsilon: float) -> bool:
        log_product = min(epsilon + log_ndtr(-mu / 2 - epsilon / mu), 0)  # Logarithms avoid an overflow of e^ε.
        return ndtr(mu / 2 - epsilon / mu) - math.exp(log_product) <= delta

    zcdp_bound = mu**2 / 2 + mu * math.sqrt(-2 * math.log(delta))
    if accountant == "exact" and mu > 0:
        return _bisect(is_private, 1e-12 * zcdp_bound, zcdp_bound)
    return zcdp_bound


def _find_renyi_epsilon(releases: Sequence[Releases], delta: float) -> float:
    """Bound the ε of sampled Gaussian releases by their Rényi divergences.

    The divergences of the releases add up. Each order gives a bound on ε (Canonne et al., Proposition 12), and the
    result is the smallest of these bounds.
    """
    divergences = np.zeros(len(_RENYI_ORDERS))
    for release in releases:
        bound = _poisson_divergences if isinstance(release, PoissonReleases) else _renyi_divergences
        if release.times > 0:
            divergences += release.times * bound(release.multiplier, release.sampled)
    bounds = divergences + np.log1p(-1 / _RENYI_ORDERS) - np.log(delta * _RENYI_ORDERS) / (_RENYI_ORDERS - 1)
    return max(float(bounds.min()), 0.0)


def calibrate(
    releases: Callable[[float], Sequence[Releases]], epsilon: float, delta: float = 1e-5, accountant: str = "exact"
) -> float:
    """Find the least z for which `releases(z)` are (ε, δ)-private: `calibrate(lambda z: [Releases(z, 100)], 1.0)`.

    **Raises:** `InputError` for an ε that is not positive or that no z reaches, and as `epsilon_of`.
    """
    check_positive("epsilon", epsilon)
    min_epsilon = epsilon_of(releases(_MAX_MULTIPLIER), delta, accountant)
    if min_epsilon > epsilon:
        raise InputError(
            "epsilon", got=epsilon, expected=f"at least {min_epsilon:.3g}, which these releases spend with any noise"
        )
    return _bisect(lambda z: epsilon_of(releases(z), delta, accountant) <= epsilon, _MIN_MULTIPLIER, _MAX_MULTIPLIER)


def _check_releases(releases: Sequence[Releases], delta: float, accountant: str) -> None:
    """Raise `InputError` for arguments of `epsilon_of` that are out of range.

    Each entry of `releases` has a noise multiplier, the number of times that it is released, and the fraction of the
    examples that each release samples.
    """
    check_choice("accountant", accountant, ("exact", "zcdp"))
    check_positive("delta", delta)
    if delta >= 1:
        raise InputError("delta", got=delta, expected="a number above 0 and below 1")
    if not isinstance(releases, Sequence) or not all(isinstance(release, Releases) for release in releases):
        raise InputError(
            "releases", got=repr(releases), expected="a list such as [Releases(multiplier=5.0, times=100)]"
        )
    for multiplier, times, sampled in releases:
        check_positive("multiplier", multiplier)
        check_count("times", times, 0)
        check_positive("sampled", sampled)
        if sampled > 1:
            raise InputError("sampled", got=sampled, expected="a fraction of at most 1")


def _bisect(holds: Callable[[float], bool], low: float, high: float) -> float:
    """Find the least positive number at which a condition holds, to nine digits. It does hold at the result."""
    while high > low * (1 + 1e-9):
        middle = math.sqrt(low * high)
        if holds(middle):
            high = middle
        else:
            low = middle
    return high


def _poisson_divergences(multiplier: float, rate: float) -> np.ndarray:
    """Compute the Rényi divergences of one Gaussian release on a Poisson sample, for all `_RENYI_ORDERS`.

    At worst, the replaced example and its replacement have opposite gradients of the full norm. In units of the noise
    that norm is a = 1 / (2 multiplier), and for q = `rate` the two releases have the distributions

        P = (1 − q) N(0, 1) + q N(a, 1),    Q = (1 − q) N(0, 1) + q N(−a, 1).

    The divergence log(∫ P^α Q^(1−α)) / (α − 1) is computed by the trapezoidal rule. An order that the grid does not
    cover gets the divergence without sampling, which is larger.
    """
    from scipy.special import logsumexp

    shift = 0.5 / multiplier
    without_sampling = 2 * shift**2 * _RENYI_ORDERS
    if rate == 1:
        return without_sampling

    # The integrand's peaks lie between 0 and (2α − 1) a. Fifteen standard deviations further out it is negligible.
    grid, spacing = np.linspace(-15, 60, 2001, retstep=True)
    is_inside_grid = (2 * _RENYI_ORDERS - 1) * shift <= 45

    def log_density(mean: float) -> np.ndarray:
        log_mixture = np.logaddexp(math.log1p(-rate) - grid**2 / 2, math.log(rate) - (grid - mean) ** 2 / 2)
        return log_mixture - math.log(2 * math.pi) / 2

    orders = _RENYI_ORDERS[:, None]
    log_integrands = orders * log_density(shift) + (1 - orders) * log_density(-shift)
    log_integrals = np.asarray(logsumexp(log_integrands, axis=1)) + math.log(spacing)
    return np.where(is_inside_grid, log_integrals / (_RENYI_ORDERS - 1), without_sampling)


def _renyi_divergences(multiplier: float, sampled: float) -> np.ndarray:
    """Bound the Rényi divergences of one Gaussian release on a random sample of the examples, for all `_RENYI_ORDERS`.

    For the order α and the fraction q = `sampled`, the bound is

        log(1 + Σ_{j=2…α} binom(α, j) q^j B_j) / (α − 1)

    (Wang, Balle and Kasiviswanathan 2019, Theorems 9 and 27). It is computed in logarithms. It is also capped by the
    divergence without sampling, which is ρ α for ρ = 1 / (2 multiplier²).
    """
    from scipy.special import binom, logsumexp

    rho = 0.5 / multiplier**2
    without_sampling = rho * _RENYI_ORDERS
    if sampled == 1:
        return without_sampling

    # B_j is the smaller of two bounds: 2 exp(ρ j (j − 1)), and a bound by the moments of the likelihood ratio.
    j = np.arange(2, _RENYI_ORDERS[-1] + 1)
    log_moment_bound = _log_moment_bound(multiplier, j)
    log_exponential_bound = math.log(2) + rho * j * (j - 1)

    # There is a row for each order α and a column for each j. For j > α the binomial is 0, and its logarithm −∞.
    with np.errstate(divide="ignore", over="ignore"):
        log_binomials = np.log(binom(_RENYI_ORDERS[:, None], j))
    log_terms = log_binomials + j * math.log(sampled) + np.minimum(log_moment_bound, log_exponential_bound)
    log_sums = np.asarray(logsumexp(log_terms, axis=1))
    return np.minimum(np.logaddexp(0, log_sums) / (_RENYI_ORDERS - 1), without_sampling)


def _log_moment_bound(multiplier: float, powers: np.ndarray) -> np.ndarray:
    """Compute log(4 √(m_below · m_above)) for each of the `powers` 2, 3, 4, …, whose last one must be even.

    m_below and m_above are the moments E(L − 1)^k of the likelihood ratio L, for the nearest even k on either side of
    the power. For the power 5 these are k = 4 and k = 6. For the power 4 both are k = 4.
    """
    even_powers = powers[::2]
    log_moments = _log_even_moments(multiplier, even_powers)
    log_moment_below = log_moments[np.searchsorted(even_powers, powers - powers % 2)]
    log_moment_above = log_moments[np.searchsorted(even_powers, powers + powers % 2)]
    return math.log(4) + (log_moment_below + log_moment_above) / 2


def _log_even_moments(multiplier: float, powers: np.ndarray) -> np.ndarray:
    """Compute log E(L − 1)^j for even powers j, where L is the likelihood ratio of the Gaussian mechanism.

    `multiplier` is the noise's standard deviation divided by the sensitivity. For standard normal noise z,

        log L = z / multiplier − ρ,    with ρ = 1 / (2 multiplier²).

    The expectation is a sum over a grid of z, by the trapezoidal rule. For powers that the grid does not cover, the
    result is infinite.
    """
    from scipy.special import logsumexp

    rho = 0.5 / multiplier**2
    grid = np.linspace(-40, 60, 401)
    spacing = 0.25  # (60 + 40) / 400
    log_ratios = np.minimum(grid / multiplier - rho, 700)  # beyond that, the exponential overflows
    with np.errstate(divide="ignore", over="ignore"):
        log_deviations = np.log(np.abs(np.expm1(log_ratios)))

    # Sum |L − 1|^j exp(−z²/2) over the grid. The constant factor of the normal density is added at the end.
    log_sums = np.asarray(logsumexp(powers[:, None] * log_deviations - grid**2 / 2, axis=1))

    # The integrand peaks near z = j / multiplier. Require that peak at z ≤ 30, well before the grid ends at 60.
    is_inside_grid = powers <= 30 * multiplier
    return np.where(is_inside_grid, log_sums + math.log(spacing / math.sqrt(2 * math.pi)), np.inf)
