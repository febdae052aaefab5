"""Spherical harmonics: which degrees an activation can learn, and which are left in the residual of a network.

Functions on the sphere of ℝⁿ are sums of harmonics of degree k = 0, 1, 2, …, with N_k independent ones each. With
Legendre's polynomials P_k of n dimensions, where P_k(1) = 1, units φ(u·x) and uniform directions u and x satisfy

    E_u φ(u·x) Y(u) = a_k Y(x),  a_k = E φ(t) P_k(t)     for each harmonic Y of degree k (Funk and Hecke)
    E f(x) f(x') P_k(x·x') = e_k / N_k                   for the energy e_k of f in degree k

For other inputs the second line is replaced by the least-squares fit f(x) f(x') ≈ Σ_k e_k P_k(x·x') over all pairs of
examples, which is the same for uniform ones. It is right on average over functions without preferred directions. Before
that, inputs are mapped linearly so that their mean square is the same in all directions: this changes neither degrees
nor what units without biases can learn, and features may have any units.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import TypeVar

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats
from ..core.errors import InputError, check_count, check_counts, check_positive, summarize_error
from ..core.results._outcome import Outcome

__all__ = [
    "HarmonicSpectrum",
    "activation_spectrum",
    "apply_activation",
    "compute_residual_decay",
    "count_harmonics_by_degree",
    "evaluate_legendre_polynomials",
    "harmonic_spectrum",
    "predict_learning_curve",
    "resolve_step_size",
]  # fmt: skip

_QUADRATURE_NODES = 256  # on each side of 0
_MAX_QUADRATURE_CHANGE = 0.03  # an integral that changes more when the nodes are halved is taken to diverge
_MAX_DEVIATIONS = 12  # of a cosine between random directions; the density beyond is below 1e-31
_MAX_DEFAULT_DEGREE = 6
_MAX_FRACTION_NOISE = 0.1  # a degree is reported by default only if chance alone changes its fraction by less
_FRACTION_SLACK = 0.05  # a fraction may leave [0, 1] by this much beyond its error, and still count as reliable
_MAX_BLOCK_ENTRIES = 2**17  # pairs of examples that are in memory at once

Activation = Callable[[Array], Array]

_Values = TypeVar("_Values", np.ndarray, Array)


def evaluate_legendre_polynomials(cosine: _Values, dimension: float | Array, degrees: int) -> list[_Values]:
    """Evaluate the Legendre polynomials P_0 … P_degrees of this dimension, by their three-term recurrence."""
    polynomials: list[PyTree] = [cosine * 0 + 1, cosine]
    for k in range(1, degrees):
        previous, current = polynomials[-2:]
        polynomials.append(((2 * k + dimension - 2) * cosine * current - k * previous) / (k + dimension - 2))
    return polynomials[: degrees + 1]


def count_harmonics_by_degree(dimension: int, degrees: int) -> Float[np.ndarray, " degrees+1"]:
    """Count the independent spherical harmonics of each degree from 0 on, as floats since integers would overflow."""
    i = np.arange(1, degrees)
    k = np.arange(1, degrees + 1)
    binomials = np.append(1.0, np.cumprod((dimension - 2 + i) / i))[:degrees]  # (dimension + k − 3) choose (k − 1)
    return np.append(1.0, (2 * k + dimension - 2) / k * binomials)


# ---- the spectrum of an activation ----------------------------------------------------------------------


def activation_spectrum(
    activation: Activation = jax.nn.relu, dimension: int = 5, degrees: int = 8
) -> Float[np.ndarray, " degrees+1"]:
    """Compute an activation's coefficients a_0 … a_K in the Legendre polynomials of the sphere.

    A coefficient is 0 for a degree that such units cannot learn without biases.

    **Arguments:**
    - `activation`: an elementwise function of arrays, smooth on either side of 0.
    - `dimension`: the dimension of the inputs, at least 2.
    - `degrees`: the highest degree K.

    **Raises:** `InputError` for an activation that fails, or that is not finite and integrable.
    """
    check_count("dimension", dimension, 2)
    check_count("degrees", degrees, 0)
    dimension = int(dimension)

    cosines, weights = _make_sphere_quadrature(dimension, _QUADRATURE_NODES)
    values = _evaluate_if_integrable(activation, cosines, weights, dimension)

    # The coefficient a_k is the mean of the activation times the Legendre polynomial P_k.
    polynomials = evaluate_legendre_polynomials(cosines, dimension, int(degrees))
    terms = np.stack([values * polynomial * weights for polynomial in polynomials])
    coefficients = terms.sum(axis=1)

    # A coefficient that is smaller than its rounding error counts as 0.
    rounding_error = 100 * np.finfo(values.dtype).eps * np.abs(terms).sum(axis=1)
    return np.where(np.abs(coefficients) > rounding_error, coefficients, 0.0)


def _evaluate_if_integrable(
    activation: Activation, nodes: np.ndarray, weights: np.ndarray, dimension: int
) -> np.ndarray:
    """Evaluate the activation at the nodes of a quadrature rule for the sphere, and check that it is integrable.

    The quadrature of a function with a pole changes with the number of nodes. So an `InputError` is raised if a rule
    with half as many nodes gives a clearly different integral.
    """
    coarse_nodes, coarse_weights = _make_sphere_quadrature(dimension, _QUADRATURE_NODES // 2)
    with jax.enable_x64(True):
        all_values = apply_activation(activation, np.append(coarse_nodes, nodes))
    coarse_values, values = np.split(all_values, [len(coarse_nodes)])

    integral = np.abs(values) @ weights
    coarse_integral = np.abs(coarse_values) @ coarse_weights
    if abs(coarse_integral - integral) > _MAX_QUADRATURE_CHANGE * integral:
        raise InputError(
            "activation", got=_function_name(activation), expected="a function that is integrable between −1 and 1"
        )
    return values


@functools.cache
def _make_sphere_quadrature(dimension: int, nodes: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the cosines and weights of a Gauss–Legendre rule in the latitude, for means over the sphere.

    Each hemisphere has `nodes` nodes of its own, so that a kink at the equator does no harm.
    """
    abscissas, weights = np.polynomial.legendre.leggauss(nodes)
    max_latitude = min(np.pi / 2, _MAX_DEVIATIONS / np.sqrt(dimension))
    cosines = np.sin((abscissas + 1) * max_latitude / 2)
    weights = weights * np.exp((dimension - 2) / 2 * np.log1p(-(cosines**2)))
    return np.append(-cosines, cosines), np.append(weights, weights) / (2 * weights.sum())


def apply_activation(activation: Activation, points: np.ndarray | Array) -> np.ndarray:
    """Evaluate the user's activation at the points `points`.

    **Raises:** `InputError` unless it returns an array of finite real numbers of the same shape.
    """
    expected = "a function of arrays, elementwise, with finite real values"
    if not callable(activation):
        raise InputError("activation", got=repr(activation), expected=expected)
    name = _function_name(activation)
    try:
        values = np.asarray(activation(jnp.asarray(points)))
    except Exception as error:
        raise InputError(
            "activation", got=f"{name}, which fails with {summarize_error(error)}", expected=expected
        ) from error

    is_elementwise = values.shape == np.shape(points)
    if not (is_elementwise and values.dtype.kind == "f" and np.all(np.isfinite(values))):
        raise InputError("activation", got=f"{name} returning {trees.describe_array(values)}", expected=expected)
    return values


def _function_name(function: object) -> str:
    return getattr(function, "__name__", type(function).__name__)


def predict_learning_curve(
    activation: Activation, dimension: int, spectrum: ArrayLike, steps: Sequence[int], step_size: float | None = None
) -> Float[np.ndarray, "times degrees+1"]:
    """Predict the residual's energy in each degree, after each number of `steps` of training the output weights.

    **Arguments:**
    - `spectrum`: the energies of degree 0, 1, … before training, such as those of `harmonic_spectrum`.
    - `steps`: the numbers of steps of gradient descent.
    - `step_size`: below 2 / max a_k² for the activation's coefficients a_k; by default 0.9 / max a_k².
    """
    energies = np.asarray(as_floats("spectrum", spectrum, "an energy for each degree", ndim=1))
    check_counts("steps", steps, 0)
    coefficients = activation_spectrum(activation, dimension, len(energies) - 1)
    return energies * compute_residual_decay(steps, coefficients, resolve_step_size(coefficients, step_size)) ** 2


def compute_residual_decay(
    steps: ArrayLike, coefficients: np.ndarray, step_size: float
) -> Float[np.ndarray, "times degrees+1"]:
    """Compute the factor (1 − step_size a_k²)ᵗ by which t steps of gradient descent shrink each degree k."""
    return (1 - step_size * coefficients**2) ** np.asarray(steps)[:, None]


def resolve_step_size(coefficients: np.ndarray, step_size: float | None) -> float:
    """Check a step size of gradient descent against the activation's coefficients, or choose a stable one.

    **Raises:** `InputError` for a step size with which descent diverges, and for an activation that is 0.
    """
    max_curvature = float(np.max(coefficients**2))
    if max_curvature == 0:
        raise InputError(
            "activation", got="coefficients that are all 0", expected="a function that is not 0 in these degrees"
        )
    if step_size is None:
        return 0.9 / max_curvature  # a little below 1 / curvature, so that no degree oscillates
    check_positive("step_size", step_size)
    if step_size >= 2 / max_curvature:
        raise InputError(
            "step_size", got=step_size, expected=f"a number below {2 / max_curvature:.4g}, where descent is stable"
        )
    return float(step_size)


# ---- the spectrum of a residual -------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True, eq=False)
class HarmonicSpectrum(Outcome):
    """The fractions of a mean squared residual that belong to the degrees 0, 1, …, K.

    **Fields:**
    - `energy`: the fraction of each degree; `error`: its standard error.
    - `reachable`: whether the activation can learn each degree without biases.
    - `mean_square`: the mean squared residual.
    """

    energy: Float[np.ndarray, " degrees+1"]
    error: Float[np.ndarray, " degrees+1"]
    reachable: Bool[np.ndarray, " degrees+1"]
    mean_square: float

    @property
    def out_of_reach(self) -> float:
        """The total fraction of the degrees that units without biases cannot learn."""
        return float(np.sum(self.energy[~self.reachable]))

    @property
    def is_reliable(self) -> bool:
        """Whether all fractions lie in [0, 1], up to chance. If not, the residual has preferred directions."""
        distance_outside = np.maximum(-self.energy, self.energy - 1)
        return bool(np.all(distance_outside <= 2 * self.error + _FRACTION_SLACK))

    def __str__(self) -> str:
        """List each degree's fraction of the mean squared residual, with its standard error."""
        lines = [f"mean squared residual {self.mean_square:.4g}"]
        if self.mean_square != 0:
            lines[0] += ", of which"
            fractions = np.round(self.energy, 2) + 0.0  # adding 0 turns −0.00 into 0.00
            for degree, (fraction, error) in enumerate(zip(fractions, self.error, strict=True)):
                note = "" if self.reachable[degree] else "   out of reach without biases"
                lines.append(f"  degree {degree:<3}{fraction:6.2f} ± {error:.2f}{note}")
            remainder = 1 - np.sum(self.energy)
            lines.append(f"  the rest  {remainder:6.2f}, higher degrees, lengths of the inputs, and noise")

        if not self.is_reliable:
            lines.append(
                "unreliable: fractions are below 0 or above 1, because inputs or residual have preferred directions; "
                "give fewer features, such as principal components"
            )
        return "\n".join(lines)


def harmonic_spectrum(
    residual: ArrayLike, inputs: ArrayLike, activation: Activation = jax.nn.relu, degrees: int | None = None
) -> HarmonicSpectrum:
    """Decompose a network's residual into spherical harmonics, to see which degrees the network has not learned.

    **Arguments:**
    - `residual`: targets minus predictions, a number or a row for each example. Use examples that the network was not
      trained on, because memorized examples look learned.
    - `inputs`: a row for each example, centered; ten times as many examples as features or more.
    - `activation`: the activation function of the hidden units. The result marks the degrees that such units can learn
      if they have no biases.
    - `degrees`: the highest degree K to report. The default is at most 6, and lower if the examples are too few.

    Only the directions of the inputs count. Time grows with the square of the number of examples: 10,000 take some ten
    seconds.

    **Raises:** `InputError` for arrays that do not fit, and where there are not more examples than features.
    """
    with jax.enable_x64(True):  # or 64-bit numbers would be converted to 32
        features = np.asarray(as_floats("inputs", inputs, "an array with one row for each example", ndim=2))
        expected = f"one number, or one row, for each of the {len(features)} examples"
        residuals = np.asarray(as_floats("residual", residual, expected), np.float64)
    if residuals.ndim not in (1, 2) or len(residuals) != len(features):
        raise InputError("residual", got=trees.describe_array(residuals), expected=expected)

    directions = _whitened_directions(features)
    example_count, dimension = directions.shape

    max_degree = _choose_max_degree(dimension, example_count) if degrees is None else degrees

    # Units without biases can learn only the degrees in which the activation has a nonzero coefficient.
    reachable = activation_spectrum(activation, dimension, max_degree) != 0

    # A degree's energy is its fraction of the mean squared residual.
    unit_residuals, mean_square = _normalize_residuals(residuals.reshape(example_count, -1))
    energy, standard_error = _fit_energies(directions, unit_residuals, int(max_degree))
    return HarmonicSpectrum(energy=energy, error=standard_error, reachable=reachable, mean_square=mean_square)


def _choose_max_degree(dimension: int, example_count: int) -> int:
    """Choose the highest degree of spherical harmonics whose energy can be estimated from this many examples.

    The energy of a degree is its fraction of the mean squared residual. For n residuals of pure noise and a degree
    with N harmonics, the estimated energy has the standard error √(2N) / n.
    """
    harmonic_counts = count_harmonics_by_degree(dimension, _MAX_DEFAULT_DEGREE)
    standard_errors = np.sqrt(2 * harmonic_counts) / example_count
    accurate_degree_count = int(np.sum(standard_errors <= _MAX_FRACTION_NOISE))
    highest_accurate_degree = accurate_degree_count - 1  # The degrees begin at 0.
    return max(1, highest_accurate_degree)


def _normalize_residuals(residuals: Float[np.ndarray, "examples outputs"]) -> tuple[np.ndarray, float]:
    """Scale the rows to a mean squared norm of 1. Return the scaled rows and their original mean squared norm."""
    # Divide by the largest entry first, so that no square overflows.
    largest_entry = float(np.max(np.abs(residuals))) or 1.0
    bounded = residuals / largest_entry
    mean_square = float(np.mean(np.sum(bounded**2, axis=1)))
    return bounded / np.sqrt(mean_square or 1.0), mean_square * largest_entry**2


def _fit_energies(
    directions: Float[np.ndarray, "examples dimension"],
    residuals: Float[np.ndarray, "examples outputs"],
    max_degree: int,
) -> tuple[np.ndarray, np.ndarray]:
    """Estimate the energy e_k of the residuals in each degree k of spherical harmonics, with standard errors.

    Let r_i be the residuals, which have a mean square of 1, x_i the directions, and P_k the Legendre polynomials. The
    energies are the least-squares solution, over all pairs i ≠ j, of

        r_i·r_j ≈ Σ_k e_k P_k(x_i·x_j).
    """
    example_count, dimension = directions.shape

    # The normal equations are G e = b, with G_kl = mean of P_k P_l and b_k = mean of r_i·r_j P_k. Averaging only over j
    # ≠ i gives G⁽ⁱ⁾ and b⁽ⁱ⁾ for each example i. G and b are the means of these over i.
    with jax.enable_x64(True):
        pair_means = _average_over_pairs(directions, residuals, float(dimension), max_degree)
        right_side_by_example, polynomial_means = map(np.asarray, pair_means)

    # Each product P_k P_l is a linear combination of the P_m, so the means of the P_m give the Gram matrix G.
    product_coefficients = _product_coefficients(dimension, max_degree)  # axes (k, m, l)
    gram_by_example = polynomial_means @ product_coefficients  # (example, m) @ (k, m, l) gives (k, example, l)
    gram = gram_by_example.mean(axis=1)

    # Invert G as G⁻¹ = S (S G S)⁻¹ S, with a diagonal S that makes S G S the identity for uniform directions.
    scale = np.sqrt(count_harmonics_by_degree(dimension, max_degree))
    scaled_gram = gram * scale * scale[:, None]
    inverse_gram = np.linalg.pinv(scaled_gram, hermitian=True) * scale * scale[:, None]
    energies = inverse_gram @ right_side_by_example.mean(axis=0)

    # The influence of example i on the energies is G⁻¹ (b⁽ⁱ⁾ − G⁽ⁱ⁾ e).
    left_sides = np.einsum("kil,l->ik", gram_by_example, energies)
    influences = (right_side_by_example - left_sides) @ inverse_gram

    # The factor 2 is that of a U-statistic over pairs: each example can be either member of a pair.
    standard_error = 2 * influences.std(axis=0) / np.sqrt(example_count)

    # Report at least the standard error that independent residuals of variance 1 would have.
    error_of_pure_noise = np.sqrt(2 * np.diag(inverse_gram) / example_count / (example_count - 1))
    return energies, np.maximum(standard_error, error_of_pure_noise)


def _whitened_directions(features: np.ndarray) -> Float[np.ndarray, "examples rank"]:
    """Map the inputs linearly so that their mean square is the same in all directions, and scale each to length 1."""
    # Drop the columns of zeros, and scale the others alike, so that their units do not affect the numerical rank.
    column_maxima = np.max(np.abs(features), axis=0)
    is_used = column_maxima > 0
    scaled = np.asarray(features[:, is_used] / column_maxima[is_used], np.float64)
    if not scaled.any(axis=1).all():
        raise InputError("inputs", got="an example whose features are all 0", expected="rows with a direction")

    # The left singular vectors are the whitened inputs: a linear map of them with orthonormal columns.
    left_vectors, singular_values, _ = np.linalg.svd(scaled, full_matrices=False)
    rank_tolerance = max(features.shape) * np.finfo(features.dtype).eps * singular_values[0]
    whitened = left_vectors[:, singular_values > rank_tolerance]
    examples, rank = whitened.shape
    if not 2 <= rank < examples:
        description = f"{examples} examples with {rank} independent features"
        raise InputError("inputs", got=description, expected="at least two such features, and more examples")
    return whitened / np.linalg.norm(whitened, axis=1, keepdims=True)


def _product_coefficients(dimension: int, degrees: int) -> Float[np.ndarray, "degrees+1 2*degrees+1 degrees+1"]:
    """Compute the coefficients c_kml in the expansion P_k P_l = Σ_m c_kml P_m of products of Legendre polynomials."""
    cosines, weights = _make_sphere_quadrature(dimension, _QUADRATURE_NODES)
    polynomials = np.stack(evaluate_legendre_polynomials(cosines, dimension, 2 * degrees))
    factors = polynomials[: degrees + 1]
    dual_basis = polynomials * count_harmonics_by_degree(dimension, 2 * degrees)[:, None]
    return np.einsum("kt,mt,lt->kml", factors * weights, dual_basis, factors)


@functools.partial(jax.jit, static_argnames="degrees")
def _average_over_pairs(directions: Array, residuals: Array, dimension: Array, degrees: int) -> tuple[Array, Array]:
    """Compute two kinds of means over the other examples j ≠ i, for each example i.

    With the residuals r, the directions x and the Legendre polynomials P_k, the two results are

        mean_j r_i·r_j P_k(x_i·x_j)   for k = 0, …, degrees,
        mean_j P_k(x_i·x_j)           for k = 0, …, 2 · degrees.

    The examples are processed in blocks, to limit the memory.
    """
    count = len(directions)
    block_size = max(1, min(count, _MAX_BLOCK_ENTRIES // count))

    def split_into_blocks(rows: Array) -> Array:
        """Pad with rows of zeros to a multiple of the block size, and reshape to (blocks, block size, columns)."""
        return jnp.pad(rows, ((0, -count % block_size), (0, 0))).reshape(-1, block_size, rows.shape[1])

    # One matrix product with this array gives the sums with the residuals and, in the last column, the plain sums.
    residuals_and_ones = jnp.column_stack([residuals, jnp.ones(count)])

    def sum_over_others(block: tuple[Array, Array]) -> tuple[Array, Array]:
        """Sum r_i·r_j P and P over j ≠ i for a block of examples i. Both sums have the axes (example, degree)."""
        block_directions, block_residuals_and_ones = block
        block_residuals = block_residuals_and_ones[:, :-1]
        cosines = block_directions @ directions.T
        residual_sums = []
        polynomial_sums = []
        for polynomial in evaluate_legendre_polynomials(cosines, dimension, 2 * degrees):
            # Row i of the product is Σ_j P(x_i·x_j) (r_j, 1). Since P(1) = 1, subtracting (r_i, 1) removes the term j =
            # i.
            sums = polynomial @ residuals_and_ones - block_residuals_and_ones
            sum_of_p_times_r, sum_of_p = sums[:, :-1], sums[:, -1]
            residual_sums.append(jnp.sum(sum_of_p_times_r * block_residuals, axis=1))
            polynomial_sums.append(sum_of_p)
        return jnp.stack(residual_sums, axis=1), jnp.stack(polynomial_sums, axis=1)

    def join_blocks(blocks: Array) -> Array:
        """Undo `split_into_blocks`, and drop the padding."""
        return blocks.reshape(-1, blocks.shape[-1])[:count]

    blocks = (split_into_blocks(directions), split_into_blocks(residuals_and_ones))
    residual_blocks, polynomial_blocks = jax.lax.map(sum_over_others, blocks)
    residual_means = join_blocks(residual_blocks)[:, : degrees + 1] / (count - 1)
    polynomial_means = join_blocks(polynomial_blocks) / (count - 1)
    return residual_means, polynomial_means
