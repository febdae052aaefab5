"""`neural_pde` in many dimensions: periodic equations, on a sparse set of frequencies instead of a grid.

For −Δu + r(u) = f on the unit cube with periodic boundaries, let f be a sum of cosines and r a rising polynomial. Sums
of cosines are closed under products, so that each step

    u ← u − (s − Δ)⁻¹ (−Δu + r(u) − f)

maps a cosine network to another. Only the largest terms are kept. What that drops is added to the bound on the error,
which comes from the last residual and from r′ ≥ σ > 0. The cost depends on the number of terms, not on the dimension.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from jaxtyping import Complex, Int
from numpy.polynomial import Polynomial

from ...core.arrays import trees
from ...core.arrays.inputs import as_float64
from ...core.errors import InputError, check_count
from ...core.running.progress import check_progress_option, iterate_with_progress
from .cosine_network import CosineNetwork, numpy_cosine_network
from .neural_pde import NeuralSolution, relative_error

__all__ = ["periodic_neural_pde"]

_MAX_STEPS = 200
_MAX_WIDTH = 1000  # time and memory grow with its square
_MAX_FREQUENCY = 1e6  # so that the sums and squares of frequencies stay exact
_NEGLIGIBLE_COEFFICIENT = 1e-17  # relative to the largest one, it is below the precision of float64

# The powers of u keep so many times the terms of u. The last one keeps more, since it is not multiplied again.
_POWER_TERMS_FACTOR = 6
_LAST_POWER_TERMS_FACTOR = 50

# The iteration ends when a step changes u only by rounding, or by a small part of what the residual asks for.
_ROUNDING_LEVEL = 1e-14
_MIN_STEP_FRACTION = 1e-3

# If a step lowers the residual by less than the first fraction, the shift grows. Below the second it has stalled.
_SLOW_REDUCTION = 0.3
_STALLED_REDUCTION = 0.01


class _FourierSum(NamedTuple):
    """The function Σ c exp(2πi kᵀx), with a row of k and an entry of c for each term.

    `hashes` are random linear functions of the frequencies k, so they identify terms, and add as frequencies do.
    """

    k: Int[np.ndarray, "terms d"]
    hashes: Int[np.ndarray, " terms"]
    c: Complex[np.ndarray, " terms"]

    def with_coefficients(self, c: np.ndarray) -> _FourierSum:
        return self._replace(c=c)

    def truncate(self, max_terms: int) -> tuple[_FourierSum, float]:
        """Keep about the `max_terms` largest terms of the Fourier sum Σ c_k exp(2πi kᵀx).

        The terms with the frequencies k and −k are kept or dropped together, so that the sum stays real.

        Return the truncated sum, and the L² norm of the dropped terms.
        """
        magnitudes = np.abs(self.c)

        # The integer hashes identify the frequencies, and hash(−k) = −hash(k). So |hash| identifies the pair ±k.
        pair_ids = np.abs(self.hashes)

        # Sort by falling magnitude, and break ties by pair. Float32 hides rounding differences within a pair.
        rounded_magnitudes = magnitudes.astype(np.float32)
        order = np.lexsort((pair_ids, -rounded_magnitudes))  # The last key is the primary one.
        largest_terms = order[:max_terms]

        top_pair_ids = pair_ids[largest_terms]
        is_in_top_pair = np.isin(pair_ids, top_pair_ids)
        is_significant = magnitudes > _NEGLIGIBLE_COEFFICIENT * magnitudes.max()
        is_kept = is_in_top_pair & is_significant

        truncated = _FourierSum(k=self.k[is_kept], hashes=self.hashes[is_kept], c=self.c[is_kept])
        return truncated, float(np.linalg.norm(magnitudes[~is_kept]))

    @property
    def laplacian_eigenvalues(self) -> np.ndarray:
        """The eigenvalue 4π² ‖k‖² of −Δ for each term."""
        return 4 * np.pi**2 * np.einsum("md,md->m", self.k, self.k, dtype=float)


def _combine_like_terms(terms: _FourierSum) -> _FourierSum:
    """Add up the coefficients of the terms that have the same frequency."""
    hashes, first_indices, groups = np.unique(terms.hashes, return_index=True, return_inverse=True)
    sums = np.bincount(groups, np.real(terms.c)) + 1j * np.bincount(groups, np.imag(terms.c))
    return _FourierSum(terms.k[first_indices], hashes, sums)


def _add_fourier_sums(*summands: _FourierSum) -> _FourierSum:
    return _combine_like_terms(_FourierSum(*(np.concatenate(field) for field in zip(*summands, strict=True))))


def _multiply_truncated(a: _FourierSum, b: _FourierSum, max_terms: int) -> tuple[_FourierSum, float]:
    """Return the `max_terms` largest terms of a product, and the L² norm of the others."""
    # The frequencies of all pairs would take too much memory, so each pair's index stands in for its frequency.
    pair_indices = np.arange(len(a.c) * len(b.c))
    pairs = _FourierSum(pair_indices, np.add.outer(a.hashes, b.hashes).ravel(), np.outer(a.c, b.c).ravel())
    product, dropped_norm = _combine_like_terms(pairs).truncate(max_terms)

    a_indices, b_indices = np.divmod(product.k, max(len(b.c), 1))
    return product._replace(k=a.k[a_indices] + b.k[b_indices]), dropped_norm


def _compute_residual(u: _FourierSum, f: _FourierSum, r: Polynomial, max_terms: int) -> tuple[_FourierSum, float]:
    """Return the residual −Δu + r(u) − f as a truncated Fourier sum, and a bound on the L² norm of the dropped terms.

    A Fourier sum has frequencies `k`, their `hashes`, and coefficients `c`. `r` is a polynomial. u has at most about
    `max_terms` terms, and each product with u keeps a multiple of that number.
    """
    constant_one = _FourierSum(np.zeros((1, f.k.shape[1]), f.k.dtype), np.zeros(1, np.int64), np.ones(1, complex))

    # Evaluate r(u) by Horner's rule, from the highest coefficient down.
    reaction = constant_one.with_coefficients(constant_one.c * r.coef[-1])
    dropped_bound = 0.0
    for power, coefficient in enumerate(r.coef[-2::-1], start=1):
        # The last product keeps more terms, since it is not multiplied again.
        terms_factor = _POWER_TERMS_FACTOR if power < r.degree() else _LAST_POWER_TERMS_FACTOR
        reaction, dropped_norm = _multiply_truncated(reaction, u, max_terms * terms_factor)
        reaction = _add_fourier_sums(reaction, constant_one.with_coefficients(constant_one.c * coefficient))

        # The terms that were dropped earlier would have been multiplied by u too, and |u| ≤ Σ|c|.
        dropped_bound = dropped_bound * np.abs(u.c).sum() + dropped_norm

    residual = _add_fourier_sums(
        reaction, u.with_coefficients(u.c * u.laplacian_eigenvalues), f.with_coefficients(-f.c)
    )
    return residual, float(dropped_bound)


def _dual_norm(v: _FourierSum, shift: float) -> float:
    """Compute the norm ‖(shift − Δ)^(−½) v‖, in which residuals are measured."""
    return math.sqrt(np.sum(np.abs(v.c) ** 2 / (shift + v.laplacian_eigenvalues)))


def periodic_neural_pde(
    frequencies: npt.ArrayLike,
    amplitudes: npt.ArrayLike,
    reaction: npt.ArrayLike,
    width: int = 320,
    *,
    progress: bool | str = "auto",
) -> NeuralSolution:
    """Solve −Δu + r(u) = Σ_j a_j cos(2π k_jᵀx) with periodic boundaries on the unit cube, in any dimension.

    The solution is represented by a network with one hidden layer of cosine units.

    **Arguments:**
    - `frequencies`: the k_j, whole numbers of shape (terms, d); `amplitudes`: the a_j, of shape (terms,).
    - `reaction`: the coefficients of the polynomial r, the constant first: `[0, 1, 0, 1]` is u + u³. Its slope must be
      positive everywhere.
    - `width`: the maximum number of cosine units, up to 1,000. Time and memory grow with its square.
    - `progress`: as for `minimize`.

    **Returns:** a `NeuralSolution`. Its `coefficients` are the outer weights of its network.

    **Raises:** `InputError` where an argument cannot be used.
    """
    check_progress_option(progress)
    source = _read_source(frequencies, amplitudes)
    r = Polynomial(as_float64("reaction", reaction, "the coefficients of a polynomial", ndim=1)).trim()
    min_slope = _find_min_derivative(r)
    check_count("width", width, 1)
    if width > _MAX_WIDTH:
        raise InputError("width", got=width, expected=f"at most {_MAX_WIDTH}")

    # u is a Fourier sum Σ c exp(2πi kᵀx), with the frequencies in `u.k` and the coefficients in `u.c`. A cosine unit
    # takes two terms ±k, and the constant takes one.
    u, absolute_error, steps = _solve_by_truncated_iteration(
        source, r, min_slope, max_terms=2 * int(width) - 1, progress=progress
    )

    network = _to_cosine_network(u)

    # The L² norm of u is ‖c‖, and its Barron norm is Σ (1 + ‖k‖) |c|. `modes_error` is the error due to a fixed set of
    # frequencies. It is 0, since this solver may use any frequency.
    return NeuralSolution(
        network=network,
        error=relative_error(absolute_error, norm=float(np.linalg.norm(u.c))),
        modes_error=0.0,
        coefficients=np.asarray(network.outer),
        barron_norm=float(np.sum((1 + np.linalg.norm(u.k, axis=1)) * np.abs(u.c))),
        steps=steps,
    )


def _read_source(frequencies: npt.ArrayLike, amplitudes: npt.ArrayLike) -> _FourierSum:
    """Check the source Σ_j a_j cos(2π k_jᵀx), given by its frequencies k_j and amplitudes a_j, and return it as a sum.

    Each cosine becomes two exponentials with the frequencies ±k_j and the coefficient a_j / 2.
    """
    expected = "whole numbers of shape (terms, dimensions), of at most 10⁶"
    k = as_float64("frequencies", frequencies, expected, ndim=2)
    if np.any(k != np.round(k)) or np.max(np.abs(k)) > _MAX_FREQUENCY:
        raise InputError("frequencies", got=trees.describe_array(k), expected=expected)
    amplitudes = as_float64("amplitudes", amplitudes, f"{len(k)} real numbers", ndim=1)
    if len(amplitudes) != len(k):
        raise InputError(
            "amplitudes", got=trees.describe_array(amplitudes), expected=f"one for each row of frequencies, {len(k)}"
        )

    k = np.concatenate([k, -k]).astype(np.int64)

    # A term is identified by a random linear hash of its frequency, so that hashes add when terms are multiplied. The
    # product wraps around modulo 2⁶⁴, which keeps it linear.
    hash_weights = np.random.default_rng(0).integers(-(2**63), 2**63 - 1, k.shape[1])
    hashes = k @ hash_weights

    return _add_fourier_sums(_FourierSum(k, hashes, np.tile(amplitudes, 2) / 2 + 0j))


def _solve_by_truncated_iteration(
    f: _FourierSum, r: Polynomial, min_derivative: float, max_terms: int, progress: bool | str
) -> tuple[_FourierSum, float, int]:
    """Solve −Δu + r(u) = f for a sparse Fourier sum u, by a preconditioned Richardson iteration.

    Each step computes

        u ← u − (shift − Δ)⁻¹ (−Δu + r(u) − f),

    and then keeps the `max_terms` largest terms of u. Here f is the source, and r is the reaction polynomial, with r′ ≥
    `min_derivative` > 0. The attribute `c` of a Fourier sum holds its coefficients.

    Return u, a bound on its L² error, and the number of steps.
    """
    # Start at u = 0 with the shift r′(0). `truncation_error` bounds the terms that truncation drops from the residual.
    u = f.with_coefficients(0 * f.c)
    residual, truncation_error = _compute_residual(u, f, r, max_terms)
    shift = float(r.deriv()(0))
    steps = 0
    for _ in iterate_with_progress("periodic_neural_pde", range(_MAX_STEPS), None, progress):
        correction = residual.with_coefficients(-residual.c / (shift + residual.laplacian_eigenvalues))
        trial, _ = _add_fourier_sums(u, correction).truncate(max_terms)

        # The dual norm is ‖(shift − Δ)^(−½) residual‖.
        residual_norm = _dual_norm(residual, shift)
        if _is_negligible_step(u, trial, residual_norm, shift):
            break

        steps += 1
        trial_residual, trial_truncation_error = _compute_residual(trial, f, r, max_terms)
        relative_reduction = 1 - _dual_norm(trial_residual, shift) / residual_norm
        if relative_reduction > 0:
            u, residual, truncation_error = trial, trial_residual, trial_truncation_error

        # After a poor step, raise the shift. Any shift of at least max r′ / 2 already gives a contraction. So a stall
        # at such a shift is final.
        if relative_reduction < _SLOW_REDUCTION:
            max_derivative = _bound_max_derivative(r, trial)
            if relative_reduction < _STALLED_REDUCTION and 2 * shift >= max_derivative:
                break

            # Double the shift, but not beyond the middle of the range of r′. Never lower it.
            safe_shift = (min_derivative + max_derivative) / 2
            shift = max(shift, min(2 * shift, safe_shift))

    # Since r′ ≥ min_derivative, the operator is strongly monotone, and so the residual bounds the error.
    error = _dual_norm(residual, min_derivative) / math.sqrt(min_derivative) + truncation_error / min_derivative
    return u, error, steps


def _is_negligible_step(u: _FourierSum, trial: _FourierSum, residual_norm: float, shift: float) -> bool:
    """Whether the step from `u` to `trial` is at the level of rounding, or is tiny relative to the residual.

    The second case occurs if the truncation of `trial` has undone nearly all of the step.
    """
    step_norm = np.linalg.norm(_add_fourier_sums(trial, u.with_coefficients(-u.c)).c)
    tolerance = _ROUNDING_LEVEL * np.linalg.norm(u.c) + _MIN_STEP_FRACTION * residual_norm / math.sqrt(shift)
    return bool(step_norm <= tolerance)


def _bound_max_derivative(r: Polynomial, u: _FourierSum) -> float:
    """Return the larger value of r′ at the two ends of the range |u| ≤ Σ|c|, where c are the coefficients of u."""
    max_magnitude = np.abs(u.c).sum()
    return np.max(r.deriv()(max_magnitude * np.array([-1, 1])))


def _to_cosine_network(u: _FourierSum) -> CosineNetwork:
    """Join each pair of terms ±k of an even, real function to one cosine unit."""
    represents_pair = u.hashes >= 0
    multiplicities = np.where(u.hashes[represents_pair] == 0, 1, 2)  # the constant has no partner
    outer = multiplicities * np.real(u.c[represents_pair])
    return numpy_cosine_network(
        weights=2 * np.pi * u.k[represents_pair], biases=np.zeros(len(outer)), output_weights=outer
    )


def _find_min_derivative(r: Polynomial) -> float:
    """Return the minimum of r′ over all real numbers, which must be positive."""
    derivative = r.deriv()
    min_slope = -np.inf
    is_bounded_below = r.degree() % 2 == 1 and r.coef[-1] > 0
    if is_bounded_below:
        candidates = np.append(derivative.deriv().roots().real, 0.0)
        min_slope = float(np.min(derivative(candidates)))
    if not min_slope > 0:
        raise InputError(
            "reaction", got=r.coef.tolist(), expected="a polynomial whose slope is positive everywhere, such as u + u³"
        )
    return min_slope
