"""The ends of a large matrix's spectrum, from products that are computed one at a time.

Lanczos' method without reorthogonalization holds three vectors, whatever the number of eigenvalues. Rounding errors
then bring converged eigenvalues back as copies. A copy can be told from a true neighbor, since it has hardly a part in
the first vector.

Source: J. K. Cullum and R. A. Willoughby, *Lanczos Algorithms for Large Symmetric Eigenvalue Computations*, 1985,
section 4.5, where the same is tested in another way.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from ..core.errors import InputError
from ..core.models.model import Vector
from ..parts.lanczos_in_place import follow_in_place, start_in_place
from ..parts.linalg import Lanczos, follow_lanczos, start_lanczos

__all__ = ["Extremes", "check_last_step_finite", "compute_distinct_ritz_values", "extreme_eigenvalues"]

_MAX_BASIS_BYTES = 2**28  # up to which all Lanczos vectors are stored
_CHECK_INTERVAL = 3  # steps between two tests of convergence
# from so many entries on, a product costs far more than such a test, so each step has one
_MIN_COSTLY_PRODUCT_SIZE = 10**5
_MIN_STEPS_FOR_SMALLEST = 12  # before it is trusted: at first the many zeros of a network's spectrum pose as it

# A spurious copy of an eigenvalue is told by its distance, or by its small component in the first vector.
_EQUALITY_TOLERANCE_IN_EPS = 100  # rounding errors up to which two eigenvalues are one
_MIN_GENUINE_OVERLAP = 1e-3  # relative to a usual component: that of a copy is below this at first
_MAX_COPY_OVERLAP_RATIO = 0.03  # and later it is still below this fraction of its original's

_lanczos_step = jax.jit(follow_lanczos)
_lanczos_step_in_place = jax.jit(follow_lanczos, donate_argnames="run")


class Extremes(NamedTuple):
    """The largest eigenvalues, in descending order, and the smallest ones, in ascending order, with bounds of their
    errors; `vectors` has a unit vector for the first of each, and `products` the number of products.
    """

    largest: np.ndarray
    largest_errors: np.ndarray
    smallest: np.ndarray
    smallest_errors: np.ndarray
    vectors: tuple[Float[Array, " n"], Float[Array, " n"]] | None
    products: int


def extreme_eigenvalues(
    product: Callable[[Array], Array],
    start: Float[Array, " n"],
    *,
    num_largest: int = 1,
    num_smallest: int = 0,
    tolerance: float = 0.01,
    max_steps: int = 200,
    vectors: bool = False,
    in_place: bool = False,
) -> Extremes:
    """Compute the extreme eigenvalues of a symmetric matrix H, usually the Hessian of a loss, by Lanczos' method.

    **Arguments:**
    - `product`: v ↦ Hv for one vector of shape `(n,)`. It is not traced.
    - `start`: any vector that is not 0.
    - `num_largest`: how many of the algebraically largest eigenvalues, each to `tolerance` times its value.
    - `num_smallest`: how many of the smallest ones, to `tolerance` times the eigenvalue of largest magnitude.
    - `max_steps`: the largest number of products.
    - `vectors`: whether to compute the two extreme eigenvectors. If the Lanczos basis does not fit into 256 MB, this
      doubles the number of products.
    - `in_place`: whether `start` and the products are NumPy vectors or tensors that may be overwritten.

    **Raises:** `InputError` for a product that is not finite.
    """
    max_steps = min(max_steps, len(start))

    # The eigenvectors are combinations of the Lanczos basis vectors. A small basis is stored. A large basis is
    # recomputed in a second run from the same start.
    stores_basis = vectors and max_steps * len(start) * start.itemsize <= _MAX_BASIS_BYTES
    start_run, take_step = _choose_recurrence(in_place=in_place, stores_basis=stores_basis)

    lanczos = start_run(start, max_steps)
    basis: list[Array] = []
    start_for_second_run = start if vectors and not stores_basis else None
    del start  # frees the memory of one vector

    while True:
        if stores_basis:
            basis.append(lanczos.current)
        lanczos = take_step(lanczos, product(lanczos.current))
        check_last_step_finite(lanczos)

        steps = int(lanczos.steps)
        is_krylov_space_exhausted = not bool(lanczos.alive)
        must_stop = steps == max_steps or is_krylov_space_exhausted
        if must_stop or _is_convergence_test_due(steps, len(lanczos.current), wants_smallest=num_smallest > 0):
            ascending_values, errors, coefficients = compute_distinct_ritz_values(lanczos)
            if must_stop or _has_converged(ascending_values, errors, num_largest, num_smallest, tolerance):
                break

    # Each column of `coefficients` expresses an eigenvector in the Lanczos basis.
    eigenvectors = None
    if vectors:
        extreme_coefficients = np.stack([coefficients[:, -1], coefficients[:, 0]]).astype(lanczos.diagonal.dtype)
        if start_for_second_run is None:
            top, bottom = _combine_basis(basis, extreme_coefficients, in_place=in_place)
        else:
            top, bottom = _combine_by_second_run(
                product, start_run(start_for_second_run, steps), take_step, extreme_coefficients
            )
        eigenvectors = _normalize(top, in_place=in_place), _normalize(bottom, in_place=in_place)

    return Extremes(
        largest=ascending_values[::-1][:num_largest],
        largest_errors=errors[::-1][:num_largest],
        smallest=ascending_values[:num_smallest],
        smallest_errors=errors[:num_smallest],
        vectors=eigenvectors,
        products=steps,
    )


def check_last_step_finite(run: Lanczos) -> None:
    """Raise `InputError` if the last Hessian–vector product of a Lanczos run was not finite."""
    last_diagonal_entry = np.asarray(run.diagonal)[int(run.steps) - 1]
    if not np.isfinite(last_diagonal_entry):
        expected = "finite ones: look for square roots at 0"
        raise InputError("loss", got="one whose second derivatives are not finite", expected=expected)


def _is_convergence_test_due(steps: int, dimension: int, *, wants_smallest: bool) -> bool:
    """Return whether to test for convergence after so many Lanczos steps on a matrix of the given `dimension`."""
    # The first few steps are never tested. The smallest eigenvalue needs more steps before it can be trusted.
    if steps < _CHECK_INTERVAL or (wants_smallest and steps < _MIN_STEPS_FOR_SMALLEST):
        return False

    # For a large matrix, a test costs far less than another product, so every step is tested.
    return dimension >= _MIN_COSTLY_PRODUCT_SIZE or steps % _CHECK_INTERVAL == 0


def _choose_recurrence(*, in_place: bool, stores_basis: bool) -> tuple[Callable[..., Lanczos], Callable[..., Lanczos]]:
    """Return the functions that begin a Lanczos run and that make a step. It reuses memory unless a basis is kept."""
    if in_place:
        return start_in_place, follow_in_place
    return _init_lanczos, _lanczos_step if stores_basis else _lanczos_step_in_place


@functools.partial(jax.jit, static_argnames="capacity")
def _init_lanczos(start: Array, capacity: int) -> Lanczos:
    return start_lanczos(start / jnp.linalg.norm(start), capacity)


def _has_converged(
    values: np.ndarray, errors: np.ndarray, num_largest: int, num_smallest: int, tolerance: float
) -> bool:
    """Return whether the `num_largest` and the `num_smallest` of ascending eigenvalues meet the tolerance."""
    if len(values) < num_largest + num_smallest:
        return False
    top = slice(len(values) - num_largest, None)
    has_largest = all(errors[top] <= tolerance * np.abs(values[top]))
    has_smallest = all(errors[:num_smallest] <= tolerance * np.max(np.abs(values)))
    return has_largest and has_smallest


def compute_distinct_ritz_values(run: Lanczos) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return (values, error bounds, vectors) for the distinct Ritz values of a Lanczos run, in ascending order.

    Without reorthogonalization, converged eigenvalues reappear as spurious copies, which are dropped here. Each vector
    is a column of coefficients in the Lanczos basis.
    """
    import scipy.linalg  # here, because the import takes a quarter of a second

    steps = int(run.steps)
    diagonal = np.asarray(run.diagonal, np.float64)[:steps]
    offdiagonal = np.asarray(run.offdiagonal, np.float64)[:steps]
    all_values, coefficients = scipy.linalg.eigh_tridiagonal(diagonal, offdiagonal[: steps - 1])

    # The residual ‖Hv − θv‖ of a Ritz pair is the last off-diagonal entry times the vector's last coefficient.
    residuals = np.abs(offdiagonal[steps - 1] * coefficients[-1])

    # The overlap √n |⟨v, start⟩| is about 1 for a true eigenvector v, and tiny for a copy. Copies are found by
    # comparing the overlaps of neighboring values. A multiple eigenvalue can have a far larger overlap, which would
    # make its true neighbors look like copies. So the overlaps are capped at 1.
    dimension = len(run.current)
    overlaps = np.minimum(np.abs(coefficients[0]) * np.sqrt(dimension), 1)

    machine_epsilon = float(jnp.finfo(run.diagonal.dtype).eps)
    rounding_error = _EQUALITY_TOLERANCE_IN_EPS * machine_epsilon * np.max(np.abs(all_values))
    genuine_indices = _drop_spurious_copies(all_values, residuals, overlaps, rounding_error)
    values = all_values[genuine_indices]
    errors = residuals[genuine_indices]

    # The true smallest eigenvalue is at most the smallest Ritz value, even a dropped one. So the error bound of the
    # first kept value must reach down to that Ritz value. The same holds at the upper end.
    lowest_error = max(errors[0], values[0] - all_values[0])
    highest_error = max(errors[-1], all_values[-1] - values[-1])
    errors[0] = lowest_error
    errors[-1] = highest_error
    return values, errors, coefficients[:, genuine_indices]


def _drop_spurious_copies(
    values: np.ndarray, residuals: np.ndarray, overlaps: np.ndarray, rounding_error: float
) -> list[int]:
    """Return the indices of the ascending Ritz `values` that are not spurious copies.

    `overlaps` has the scaled inner product of each Ritz vector with the start vector. It is about 1 for a true
    eigenvector, and tiny for a copy. Of a value and its copy, the one with the smaller residual stays.
    """

    def are_duplicates(lower: int, upper: int) -> bool:
        """Return whether the Ritz values with these two indices approximate the same eigenvalue."""
        gap = values[upper] - values[lower]
        if gap <= rounding_error:
            return True

        # A copy that has not converged yet lies within its residual of the original, and has a much smaller overlap.
        pair = [lower, upper]
        do_overlaps_differ = np.min(overlaps[pair]) < _MAX_COPY_OVERLAP_RATIO * np.max(overlaps[pair])
        return bool(gap <= np.max(residuals[pair]) and do_overlaps_differ)

    # Drop the values with a negligible overlap, but keep at least one. A converged value is an eigenvalue in any case.
    min_overlap = min(_MIN_GENUINE_OVERLAP, np.max(overlaps))
    candidates = [int(i) for i in np.flatnonzero((overlaps >= min_overlap) | (residuals <= rounding_error))]

    kept = [candidates[0]]
    for i in candidates[1:]:
        previous = kept[-1]
        if are_duplicates(previous, i):
            kept[-1] = i if residuals[i] < residuals[previous] else previous
        else:
            kept.append(i)
    return kept


def _combine_basis(basis: list[Array], coefficients: np.ndarray, *, in_place: bool) -> Sequence[Vector]:
    """Return the combination of the stored Lanczos vectors for each row of coefficients."""
    if in_place:
        return [sum(float(c) * q for c, q in zip(row, basis, strict=True)) for row in coefficients]
    return _combine_basis_jitted(basis, coefficients)


@jax.jit
def _combine_basis_jitted(basis: list[Array], coefficients: Float[Array, "2 k"]) -> tuple[Array, ...]:
    zero = jnp.zeros_like(basis[0])
    return tuple(sum((c * q for c, q in zip(row, basis, strict=True)), start=zero) for row in coefficients)


def _combine_by_second_run(
    product: Callable[[Array], Array], run: Lanczos, lanczos_step: Callable[..., Lanczos], coefficients: np.ndarray
) -> list[Array]:
    """Return the combination of the Lanczos vectors for each of two rows of coefficients, by computing them again."""
    sums = [0 * run.current] * 2
    for column in coefficients.T:
        sums = [total + float(c) * run.current for total, c in zip(sums, column, strict=True)]
        run = lanczos_step(run, product(run.current))
    return sums


def _normalize(v: Vector, *, in_place: bool) -> Vector:
    return v / (v @ v) ** 0.5 if in_place else v / jnp.linalg.norm(v)
