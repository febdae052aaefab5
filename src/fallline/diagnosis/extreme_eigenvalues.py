"""The ends of a large matrix's spectrum, from products that are computed one at a time.

Lanczos' method without reorthogonalization holds three vectors, whatever the number of eigenvalues. Rounding errors
then bring converged eigenvalues back as copies. A copy can be told from a true neighbour, since it has hardly a part in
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

__all__ = ["Extremes", "extreme_eigenvalues"]

_MAX_BASIS_BYTES = 2**28  # up to which all Lanczos vectors are stored
_CHECK_INTERVAL = 3  # steps between two tests of convergence
_MIN_COSTLY_PRODUCT_SIZE = (
    10**5
)  # from so many entries on, a product costs far more than such a test, so each step has one
_MIN_STEPS_FOR_SMALLEST = 12  # before it is trusted: at first the many zeros of a network's spectrum pose as it

# A spurious copy of an eigenvalue is told by its distance, or by its small component in the first vector.
_EQUALITY_TOLERANCE_IN_EPS = 100  # rounding errors up to which two eigenvalues are one
_NEW_COPY_COMPONENT = 1e-3  # relative to a usual component: that of a copy is below this at first
_FORMING_COPY_RATIO = 0.03  # and later it is still below this fraction of its original's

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
    largest: int = 1,
    smallest: int = 0,
    tolerance: float = 0.01,
    most: int = 200,
    vectors: bool = False,
    in_place: bool = False,
) -> Extremes:
    """Compute the extreme eigenvalues of a symmetric matrix H by Lanczos' method.

    **Arguments:**
    - `product`: v ↦ Hv for one vector of shape `(n,)`. It is not traced.
    - `start`: any vector that is not 0.
    - `largest`: how many of the algebraically largest eigenvalues, each to `tolerance` times its value.
    - `smallest`: how many of the smallest ones, to `tolerance` times the eigenvalue of largest magnitude.
    - `most`: the largest number of products.
    - `vectors`: whether to compute the two extreme eigenvectors. That takes as many products again where the basis does
      not fit into 256 MB.
    - `in_place`: whether `start` and the products are NumPy vectors or tensors that may be overwritten.

    **Raises:** `InputError` for a product that is not finite.
    """
    max_steps = min(most, len(start))
    min_steps = _MIN_STEPS_FOR_SMALLEST if smallest else _CHECK_INTERVAL
    check_interval = 1 if len(start) >= _MIN_COSTLY_PRODUCT_SIZE else _CHECK_INTERVAL
    stores_basis = vectors and max_steps * len(start) * start.itemsize <= _MAX_BASIS_BYTES
    begin, follow = _choose_recurrence(in_place=in_place, stores_basis=stores_basis)

    # The eigenvectors need the Lanczos basis. If it is too large to store, keep the start, to compute it again later.
    run = begin(start, max_steps)
    basis: list[Array] = []
    kept_start = start if vectors and not stores_basis else None
    del start  # it is as large as the model

    # `run` holds the tridiagonal matrix so far, and the `current` Lanczos vector.
    while True:
        if stores_basis:
            basis.append(run.current)
        run = follow(run, product(run.current))
        steps = int(run.steps)
        if not np.isfinite(np.asarray(run.diagonal)[steps - 1]):
            expected = "finite ones: look for square roots at 0"
            raise InputError("loss", got="one whose second derivatives are not finite", expected=expected)

        # A run that is no longer `alive` has exhausted its Krylov space. `_compute_distinct_ritz_values` returns the
        # Ritz values, ascending, with their error bounds and their vectors as coefficients in the Lanczos basis.
        has_ended = steps == max_steps or not bool(run.alive)
        if has_ended or (steps >= min_steps and steps % check_interval == 0):
            values, errors, coefficients = _compute_distinct_ritz_values(run)
            if has_ended or _has_converged(values, errors, largest, smallest, tolerance):
                break

    eigenvectors = None
    if vectors:
        extreme_coefficients = np.stack([coefficients[:, -1], coefficients[:, 0]]).astype(run.diagonal.dtype)
        if kept_start is None:
            top, bottom = _combine_basis(basis, extreme_coefficients, in_place=in_place)
        else:
            top, bottom = _combine_by_second_run(product, begin(kept_start, steps), follow, extreme_coefficients)
        eigenvectors = _normalize(top, in_place=in_place), _normalize(bottom, in_place=in_place)

    return Extremes(
        largest=values[::-1][:largest],
        largest_errors=errors[::-1][:largest],
        smallest=values[:smallest],
        smallest_errors=errors[:smallest],
        vectors=eigenvectors,
        products=steps,
    )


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


def _compute_distinct_ritz_values(run: Lanczos) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the Ritz values of a Lanczos run, ascending and without spurious copies, their error bounds, and vectors.

    Without reorthogonalization, converged eigenvalues reappear as copies. Each vector is a column of coefficients in
    the Lanczos basis.
    """
    import scipy.linalg  # here, because the import takes a quarter of a second

    steps = int(run.steps)
    diagonal = np.asarray(run.diagonal, np.float64)[:steps]
    offdiagonal = np.asarray(run.offdiagonal, np.float64)[:steps]
    all_values, coefficients = scipy.linalg.eigh_tridiagonal(diagonal, offdiagonal[: steps - 1])

    # The residual ‖Hv − θv‖ of a Ritz pair is the last off-diagonal entry times the vector's last coefficient.
    residuals = np.abs(offdiagonal[steps - 1] * coefficients[-1])

    # A copy has hardly any component along the start vector, whereas a true eigenvector has about 1/√n. Measure it in
    # that unit, capped at 1, so that a multiple eigenvalue does not make its neighbor look like a copy.
    start_components = np.minimum(np.abs(coefficients[0]) * np.sqrt(len(run.current)), 1)
    resolution = _EQUALITY_TOLERANCE_IN_EPS * float(jnp.finfo(run.diagonal.dtype).eps) * np.max(np.abs(all_values))
    genuine_indices = _drop_spurious_copies(all_values, residuals, start_components, resolution)

    # An eigenvalue lies within the residual of each Ritz value. The spectrum also reaches at least as far as any
    # dropped Ritz value, so widen the errors at both ends accordingly.
    values = all_values[genuine_indices]
    errors = residuals[genuine_indices]
    lowest_error = max(errors[0], values[0] - all_values[0])
    highest_error = max(errors[-1], all_values[-1] - values[-1])
    errors[0] = lowest_error
    errors[-1] = highest_error
    return values, errors, coefficients[:, genuine_indices]


def _drop_spurious_copies(
    values: np.ndarray, residuals: np.ndarray, components: np.ndarray, resolution: float
) -> list[int]:
    """Return the indices of the ascending Ritz `values` that are not spurious copies.

    Of a value and its copy, the one with the smaller residual stays. `components` are the Ritz vectors' components
    along the start vector, relative to a usual one; they are tiny for a copy. Values closer than `resolution` are
    equal.
    """
    # Drop the values with a negligible component, but keep at least one. Then compare each with the last one kept.
    candidates = np.flatnonzero(components >= min(_NEW_COPY_COMPONENT, np.max(components)))
    genuine = [int(candidates[0])]
    for i in map(int, candidates[1:]):
        previous = genuine[-1]
        pair = [previous, i]
        gap = values[i] - values[previous]

        # A copy that is still converging lies within its residual of the original, and has a much smaller component.
        has_weak_member = np.min(components[pair]) < _FORMING_COPY_RATIO * np.max(components[pair])
        is_forming_copy = gap <= np.max(residuals[pair]) and has_weak_member
        if not (gap <= resolution or is_forming_copy):
            genuine.append(i)
        elif residuals[i] < residuals[previous]:
            genuine[-1] = i
    return genuine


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
