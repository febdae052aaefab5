"""Eigenvalues, singular values and linear systems of matrices that are given only by products with vectors."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, ArrayLike, Float, Int, PyTree

from .backends import TRACED, Backend

__all__ = [
    "Lanczos",
    "conjugate_gradient",
    "extend_lanczos",
    "follow_lanczos",
    "lanczos_basis",
    "lanczos_gap",
    "leading_eigenpairs",
    "leading_eigenvector",
    "leading_svd",
    "least_singular_value",
    "minres",
    "orthonormal_rows",
    "ritz_vector",
    "row_basis",
    "start_lanczos",
    "subspace_svd",
    "tridiagonal_eigh",
]

BREAKDOWN_EPSILONS = 10  # a Lanczos vector below so many rounding errors of the matrix is noise, and ends the run

_MAX_BASIS_BYTES = 2**28  # a larger Lanczos basis is computed a second time instead of being stored
_OVERSAMPLING = 10  # additional vectors in subspace iteration, as Halko, Martinsson and Tropp recommend

_Product = Callable[[Array], Array]


class Lanczos(NamedTuple):
    """The state of a Lanczos run: the last two basis vectors and the tridiagonal matrix.

    `previous`, `current`: shape `(n,)`. `diagonal`, `offdiagonal`: shape `(capacity,)`, of which the
    first `steps` entries are valid. `alive` is False once an invariant subspace was found.
    """

    previous: Float[Array, " n"]
    current: Float[Array, " n"]
    diagonal: Float[Array, " capacity"]
    offdiagonal: Float[Array, " capacity"]
    steps: Array
    alive: Array


def start_lanczos(start: Float[Array, " n"], capacity: int) -> Lanczos:
    """Begin a Lanczos run of at most `capacity` steps from a unit vector."""
    zeros = jnp.zeros(capacity, start.dtype)
    return Lanczos(
        previous=jnp.zeros_like(start),
        current=start,
        diagonal=zeros,
        offdiagonal=zeros,
        steps=jnp.int32(0),
        alive=jnp.bool_(True),
    )


def follow_lanczos(run: Lanczos, image: Float[Array, " n"]) -> Lanczos:
    """Take one step of the Lanczos recurrence, given the product `image` = A q with the current vector q.

    The step computes α = qᵀAq and the residual

        w = A q − α q − β_previous q_previous.

    α and β = ‖w‖ are the new diagonal and off-diagonal entries of the tridiagonal matrix. The next vector is w / β.
    """
    k = run.steps
    q = run.current
    previous_beta = jnp.where(k > 0, run.offdiagonal[k - 1], 0)
    reduced_image = image - previous_beta * run.previous
    rough_alpha = jnp.vdot(q, reduced_image)
    rough_w = reduced_image - rough_alpha * q

    # A second projection against the last two vectors keeps local orthogonality.
    correction = jnp.vdot(q, rough_w)
    w = rough_w - correction * q - jnp.vdot(run.previous, rough_w) * run.previous
    alpha = rough_alpha + correction

    # A β at the level of rounding errors means that the Krylov space is exhausted.
    beta = jnp.linalg.norm(w)
    can_continue = _is_above_rounding(beta, alpha, run)
    return Lanczos(
        previous=q,
        current=jnp.where(can_continue, w / jnp.where(can_continue, beta, 1), 0),
        diagonal=run.diagonal.at[k].set(alpha),
        offdiagonal=run.offdiagonal.at[k].set(jnp.where(can_continue, beta, 0)),
        steps=k + 1,
        alive=can_continue,
    )


def _is_above_rounding(beta: Array, alpha: Array, run: Lanczos) -> Array:
    """Tell whether a new off-diagonal entry β exceeds the rounding errors of the tridiagonal matrix with the new α."""
    matrix_norm = jnp.maximum(jnp.abs(alpha), jnp.max(jnp.abs(run.diagonal)) + jnp.max(run.offdiagonal))
    return beta > BREAKDOWN_EPSILONS * jnp.finfo(beta.dtype).eps * matrix_norm


def _should_continue(run: Lanczos, max_steps: Array | int) -> Array:
    return (run.steps < max_steps) & run.alive


def extend_lanczos(product: _Product, run: Lanczos, until: Array | int) -> Lanczos:
    """Continue a run up to `until` steps (which may be traced), or until the Krylov space is exhausted."""

    def step(run: Lanczos) -> Lanczos:
        return follow_lanczos(run, product(run.current))

    return jax.lax.while_loop(lambda run: _should_continue(run, until), step, run)


def lanczos_basis(
    product: _Product, start: Float[Array, " n"], steps: int, overlap: float | None = 0.0
) -> tuple[Float[Array, "steps n"], Lanczos]:
    """Take `steps` Lanczos steps from a unit vector. Return the basis vectors as rows, and the final state.

    Rows beyond the steps that the run took are 0. A new vector is reorthogonalized while its inner product with an
    earlier one is above `overlap`. With 0 the rows are orthogonal up to rounding; √ε keeps the tridiagonal matrix exact
    (Simon 1984). With None nothing is reorthogonalized.
    """

    def step(carry: tuple[Lanczos, Array]) -> tuple[Lanczos, Array]:
        run, basis = carry
        next_run = follow_lanczos(run, product(run.current))
        basis = basis.at[run.steps].set(run.current)
        if overlap is not None:
            next_run = _reorthogonalize(next_run, basis, overlap)
        return next_run, basis

    initial = (start_lanczos(start, steps), jnp.zeros((steps, start.size), start.dtype))
    run, basis = jax.lax.while_loop(lambda carry: _should_continue(carry[0], steps), step, initial)
    return basis, run


def _reorthogonalize(run: Lanczos, basis: Float[Array, "steps n"], max_overlap: float) -> Lanczos:
    """Orthogonalize a Lanczos run's current vector against the rows of `basis`, and return the corrected run.

    Gram–Schmidt passes are applied, at most two, until all inner products with the rows are at most `max_overlap`. The
    vector is then normalized again. If only rounding errors are left of it, the run ends: `alive` becomes False.
    """

    def measure_overlaps(vector: Array) -> Array:
        return jnp.matmul(basis, vector, precision="highest")

    def needs_projection(carry: tuple[Array, Array, Array]) -> Array:
        passes, _, overlaps = carry
        return (passes < 2) & (jnp.max(jnp.abs(overlaps)) > max_overlap)  # two passes of Gram–Schmidt are enough

    def project(carry: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        passes, vector, overlaps = carry
        vector = vector - jnp.matmul(overlaps, basis, precision="highest")
        return passes + 1, vector, measure_overlaps(vector)

    initial = (jnp.int32(0), run.current, measure_overlaps(run.current))
    _, vector, _ = jax.lax.while_loop(needs_projection, project, initial)

    remaining_norm = jnp.linalg.norm(vector)
    last = run.steps - 1

    # Let α and β be the last diagonal and off-diagonal entries of the tridiagonal matrix. The projection shrinks β to β
    # · remaining_norm. The run can continue only if that exceeds the rounding errors.
    can_continue = run.alive & _is_above_rounding(run.offdiagonal[last] * remaining_norm, run.diagonal[last], run)

    # The Lanczos relation has the terms α · previous + β · current. So if the projection has removed c · previous from
    # the current vector, α must grow by β · c. The inner `where` avoids a division by zero.
    return run._replace(
        diagonal=run.diagonal.at[last].add(run.offdiagonal[last] * jnp.vdot(run.previous, run.current - vector)),
        offdiagonal=run.offdiagonal.at[last].multiply(jnp.where(can_continue, remaining_norm, 0)),
        current=jnp.where(can_continue, vector / jnp.where(can_continue, remaining_norm, 1), 0),
        alive=can_continue,
    )


def ritz_vector(
    product: _Product, start: Float[Array, " n"], weights: Float[Array, " capacity"], steps: Array | int
) -> Float[Array, " n"]:
    """Return the normalized sum Σⱼ weights[j] qⱼ over the first `steps` Lanczos vectors qⱼ from `start`.

    It runs the recurrence a second time, and so stores only the last two vectors and the sum.
    """

    def add_next_vector(carry: tuple[Lanczos, Array]) -> tuple[Lanczos, Array]:
        run, total = carry
        return follow_lanczos(run, product(run.current)), total + weights[run.steps] * run.current

    initial = (start_lanczos(start, weights.shape[0]), jnp.zeros_like(start))
    _, total = jax.lax.while_loop(lambda carry: _should_continue(carry[0], steps), add_next_vector, initial)
    return total / jnp.linalg.norm(total)


def tridiagonal_eigh(run: Lanczos) -> tuple[np.ndarray, np.ndarray, float]:
    """Diagonalize a run's tridiagonal matrix on the host.

    **Returns:** the Ritz values in ascending order, their eigenvectors as columns, and the last off-diagonal entry.
    """
    import scipy.linalg  # here, because the import takes a quarter of a second

    steps = int(run.steps)
    diagonal = np.asarray(run.diagonal, np.float64)[:steps]
    offdiagonal = np.asarray(run.offdiagonal, np.float64)[:steps]
    values, vectors = scipy.linalg.eigh_tridiagonal(diagonal, offdiagonal[: steps - 1])
    return values, vectors, float(offdiagonal[steps - 1])


def leading_eigenvector(
    product: _Product, start: Float[Array, " n"], steps: int
) -> tuple[Float[Array, ""], Float[Array, " n"]]:
    """Estimate the algebraically largest eigenvalue and its unit eigenvector by `steps` Lanczos steps.

    `product` multiplies a vector by the symmetric matrix, and `start` is a unit vector. A small Lanczos basis is
    stored. A large basis is computed twice instead, to save memory. The function can be used inside `jit`.
    """
    basis_bytes = steps * start.size * start.dtype.itemsize
    if basis_bytes <= _MAX_BASIS_BYTES:
        basis, run = lanczos_basis(product, start, steps, overlap=None)
    else:
        basis = None
        run = extend_lanczos(product, start_lanczos(start, steps), steps)

    # The last eigenvector of the tridiagonal matrix holds the weights of the Lanczos vectors in the Ritz vector.
    values, vectors = jnp.linalg.eigh(_build_padded_tridiagonal(run, steps))
    if basis is None:
        return values[-1], ritz_vector(product, start, vectors[:, -1], run.steps)
    vector = vectors[:, -1] @ basis
    return values[-1], vector / jnp.linalg.norm(vector)


def _build_padded_tridiagonal(run: Lanczos, size: int) -> Array:
    """Build the tridiagonal matrix of a Lanczos run. Rows that the run has not reached get the lowest eigenvalue."""
    is_used = jnp.arange(size) < run.steps
    offdiagonal = jnp.where(is_used[1:], run.offdiagonal[:-1], 0)
    gershgorin_bound = jnp.min(run.diagonal) - 2 * jnp.max(jnp.abs(run.offdiagonal))
    padding = gershgorin_bound - jnp.max(jnp.abs(run.diagonal)) - 1
    diagonal = jnp.where(is_used, run.diagonal, padding)
    return jnp.diag(diagonal) + jnp.diag(offdiagonal, 1) + jnp.diag(offdiagonal, -1)


def _orthonormalize(columns: Array) -> Array:
    return jnp.linalg.qr(columns)[0]


def leading_eigenpairs(
    product: _Product, n: int, rank: int, key: Array, dtype: DTypeLike, sweeps: int = 20
) -> tuple[Float[Array, " rank"], Float[Array, "n rank"]]:
    """Estimate the `rank` largest eigenvalues (algebraically), in descending order, and their vectors as columns.

    `product` takes blocks of shape (n, p). Subspace iteration with 2 `rank` + 10 random vectors finds the eigenvalues
    of largest magnitude, positive and negative; Rayleigh–Ritz then separates them. It can be used inside `jit`.
    """
    width = min(n, 2 * rank + _OVERSAMPLING)
    basis = _orthonormalize(jax.random.normal(key, (n, width), dtype))
    basis = jax.lax.fori_loop(0, sweeps, lambda _, basis: _orthonormalize(product(basis)), basis)
    values, vectors = jnp.linalg.eigh(basis.T @ product(basis))
    return values[::-1][:rank], basis @ vectors[:, ::-1][:, :rank]


def leading_svd(
    times: _Product,
    transposed: _Product,
    shape: tuple[int, ...],
    rank: int,
    key: Array,
    dtype: DTypeLike,
    sweeps: int = 20,
) -> tuple[Float[Array, "n1 rank"], Float[Array, " rank"], Float[Array, "n2 rank"]]:
    """Estimate the `rank` largest singular values, in descending order, with their vectors as columns: U, σ, V.

    `times` multiplies blocks of shape (n2, p) by the matrix, and `transposed` blocks of shape (n1, p) by its transpose.
    This is randomized subspace iteration (Halko, Martinsson and Tropp 2011, Algorithm 4.4) with `rank` + 10 vectors. It
    can be used inside `jit`.
    """
    width = min(*shape, rank + _OVERSAMPLING)
    right = jax.random.normal(key, (shape[1], width), dtype)
    u, values, v = subspace_svd(times, transposed, right, sweeps)
    return u[:, :rank], values[:rank], v[:, :rank]


def subspace_svd(
    times: _Product, transposed: _Product, right: Float[Array, "n2 p"], sweeps: int
) -> tuple[Float[Array, "n1 p"], Float[Array, " p"], Float[Array, "n2 p"]]:
    """Estimate the p largest singular values by subspace iteration from the columns of `right`: U, σ, V.

    The last columns are less accurate. p is at most the smaller dimension. It can be used inside `jit`.
    """

    def sweep(_: int, right: Array) -> Array:
        left = _orthonormalize(times(right))
        return _orthonormalize(transposed(left))

    right = jax.lax.fori_loop(0, sweeps, sweep, _orthonormalize(right))
    u, values, vt = jnp.linalg.svd(times(right), full_matrices=False)
    return u, values, right @ vt.T


def row_basis(rows: Float[np.ndarray, "m n"], cutoff: float) -> Float[np.ndarray, "r n"]:
    """Return an orthonormal basis of the rows' span. With rows of norm 1, singular values up to `cutoff` count as 0."""
    norms = np.linalg.norm(rows, axis=1, keepdims=True)
    _, singular_values, basis = np.linalg.svd(rows / np.where(norms > 0, norms, 1), full_matrices=False)
    return basis[singular_values > cutoff]


class _CGState(NamedTuple):
    """The state of conjugate gradients. `squared_norm` is that of the residual, in the preconditioner's metric."""

    x: Array
    residual: Array
    direction: Array
    squared_norm: Array
    steps: Array


def conjugate_gradient(
    product: Callable[[PyTree], PyTree],
    x: PyTree,
    residual: PyTree,
    tolerance: Array | np.floating | float,
    max_iterations: Array | int,
    precondition: Callable[[PyTree], PyTree] = lambda r: r,
    backend: Backend = TRACED,
) -> tuple[PyTree, Int[Array, ""]]:
    """Solve A x = b for a positive definite A by conjugate gradients from `x`, where the `residual` is b − A x.

    The function can be used inside `jit`. The iteration ends early at a direction whose curvature is not positive.

    **Arguments:**
    - `product`: multiplies a vector by A.
    - `tolerance`: the iteration ends when the residual's norm is at most this fraction of its initial norm.
    - `max_iterations`: each iteration takes one product.
    - `precondition`: multiplies by a positive definite matrix B close to A⁻¹. The norm of a residual r is then √(rᵀBr).
    - `backend`: with that of NumPy nothing is traced, so `product` may be any Python function.

    **Returns:** the solution, of the shape of `x`, and the number of products.
    """
    xp = backend.xp
    dtype = xp.result_type(x, residual)
    x = x.astype(dtype)
    residual = residual.astype(dtype)
    direction = precondition(residual)
    initial_squared_norm = xp.vdot(residual, direction)

    def step(state: _CGState) -> _CGState:
        a_times_direction = product(state.direction)
        curvature = xp.vdot(state.direction, a_times_direction)
        is_indefinite = curvature.real <= 0
        length = xp.where(is_indefinite, 0, state.squared_norm / curvature)
        x = state.x + length * state.direction
        residual = state.residual - length * a_times_direction

        preconditioned = precondition(residual)
        squared_norm = xp.where(is_indefinite, 0, xp.vdot(residual, preconditioned))  # 0 ends the loop
        direction = preconditioned + squared_norm / state.squared_norm * state.direction
        return _CGState(x, residual, direction, squared_norm, state.steps + 1)

    def should_continue(state: _CGState) -> Array:
        return (state.squared_norm > tolerance**2 * initial_squared_norm) & (state.steps < max_iterations)

    initial = _CGState(x, residual, direction, initial_squared_norm, xp.int32(0))
    final = backend.while_loop(should_continue, step, initial)
    return final.x, final.steps


class _MinresState(NamedTuple):
    """The state of MINRES. Each pair has the previous value and then the current one.

    `vectors` are Lanczos vectors, and `beta` is the off-diagonal entry between them. `directions` are those along which
    x moves. `cosines` and `sines` belong to the Givens rotations that make the tridiagonal matrix triangular.
    """

    x: Array
    vectors: tuple[Array, Array]
    beta: Array
    directions: tuple[Array, Array]
    cosines: tuple[Array, Array]
    sines: tuple[Array, Array]
    signed_residual_norm: Array
    steps: Array


def minres(
    product: _Product, right: Float[Array, " n"], start: Float[Array, " n"], tolerance: Array | float, most: int
) -> Float[Array, " n"]:
    """Solve A x = b by MINRES from `start`, for a symmetric A that may be indefinite (Paige and Saunders 1975).

    **Arguments:**
    - `product`: multiplies a vector by A. Each step takes one product.
    - `right`: the right-hand side b.
    - `tolerance`: the iteration ends when the norm of the residual is at most this number.
    - `most`: the maximum number of steps.
    """
    max_steps = most
    residual = right - product(start)
    residual_norm = jnp.linalg.norm(residual)
    zero_vector = jnp.zeros_like(right)
    zero = jnp.zeros((), right.dtype)
    one = jnp.ones((), right.dtype)
    tiny = jnp.finfo(right.dtype).tiny

    def should_continue(state: _MinresState) -> Array:
        return (jnp.abs(state.signed_residual_norm) > tolerance) & (state.steps < max_steps)

    # The Lanczos vectors, search directions and Givens rotations are stored as pairs (previous, current). Both
    # rotations start as the identity.
    initial = _MinresState(
        x=start,
        vectors=(zero_vector, residual / jnp.maximum(residual_norm, tiny)),
        beta=zero,  # the last off-diagonal entry of the tridiagonal Lanczos matrix
        directions=(zero_vector, zero_vector),
        cosines=(one, one),
        sines=(zero, zero),
        signed_residual_norm=residual_norm,
        steps=jnp.int32(0),
    )
    final = jax.lax.while_loop(should_continue, lambda state: _minres_step(product, state, tiny), initial)
    return final.x


def _minres_step(product: _Product, state: _MinresState, tiny: ArrayLike) -> _MinresState:
    """Take one step of MINRES: a Lanczos step, a Givens rotation of the tridiagonal matrix, and a move of x.

    v are Lanczos vectors, w search directions, and c and s the rotations' cosines and sines. α and β are the diagonal
    and off-diagonal entries of the tridiagonal matrix. `tiny` guards the divisions.
    """
    previous_v, v = state.vectors
    previous_w, w = state.directions
    previous_c, c = state.cosines
    previous_s, s = state.sines

    unnormalized_v = product(v) - state.beta * previous_v
    alpha = jnp.vdot(v, unnormalized_v)
    unnormalized_v = unnormalized_v - alpha * v
    next_beta = jnp.linalg.norm(unnormalized_v)

    # The new column of the tridiagonal matrix, after the two last rotations and before its own.
    second_superdiagonal = previous_s * state.beta
    superdiagonal = s * alpha + previous_c * c * state.beta
    diagonal = c * alpha - previous_c * s * state.beta
    pivot = jnp.maximum(jnp.hypot(diagonal, next_beta), tiny)

    # The new rotation eliminates `next_beta`, and multiplies the residual's norm by its sine.
    next_w = (v - second_superdiagonal * previous_w - superdiagonal * w) / pivot
    next_c = diagonal / pivot
    next_s = next_beta / pivot
    return _MinresState(
        x=state.x + next_c * state.signed_residual_norm * next_w,
        signed_residual_norm=-next_s * state.signed_residual_norm,
        vectors=(v, unnormalized_v / jnp.maximum(next_beta, tiny)),
        beta=next_beta,
        directions=(w, next_w),
        cosines=(c, next_c),
        sines=(s, next_s),
        steps=state.steps + 1,
    )


def lanczos_gap(n: int, steps: int, failure_probability: float) -> float:
    """Bound the error of the extreme Ritz value after k = `steps` Lanczos steps, relative to the spectrum's width.

    With probability at least 1 − δ over a uniform random start, (θ_min − λ_min)/(λ_max − λ_min) ≤ ε
    with ε = (ln(1.648 √n / δ) / (2k − 1))².

    **Source:** Kuczyński and Woźniakowski (1992), Theorem 4.2, solved for ε; applied to λ_max I − A,
    which spans the same Krylov spaces.
    """
    if steps >= n:
        return 0.0
    return float((np.log(1.648 * np.sqrt(n) / failure_probability) / (2 * steps - 1)) ** 2)


def max_ritz_error(run: Lanczos, ritz_values: np.ndarray, n: int, failure_probability: float) -> float:
    """Bound the distance of each extreme Ritz value from its eigenvalue. The bound is infinite after too few steps.

    Each is off by at most ε times the spectrum's width. So that width is at most the Ritz values' range / (1 − 2ε).
    """
    if not run.alive:  # After a breakdown, the Ritz values are exact.
        return 0.0
    epsilon = lanczos_gap(n, int(run.steps), failure_probability)
    return epsilon * float(np.ptp(ritz_values)) / (1 - 2 * epsilon) if epsilon < 0.5 else np.inf


def orthonormal_rows(vectors: Float[Array, "m n"], tolerance: float) -> Float[Array, "r n"]:
    """Return an orthonormal basis of the row space, without singular values below `tolerance` × the largest."""
    _, singular_values, basis = jnp.linalg.svd(vectors, full_matrices=False)
    singular_values = np.asarray(singular_values)
    largest = np.max(singular_values, initial=np.finfo(np.float32).tiny)
    rank = int(np.sum(singular_values > tolerance * largest))
    return basis[:rank]


def least_singular_value(rows: Float[Array, "m n"]) -> Float[Array, ""]:
    """Return the minimum of ‖rows · v‖ over unit vectors v, accurately even if the columns differ widely in size."""
    row_count, column_count = rows.shape
    if row_count < column_count:
        return jnp.zeros((), rows.dtype)

    # It is 1 / ‖R⁻¹‖ for the triangular factor R, whose inverse is accurate column by column.
    triangular = jnp.linalg.qr(rows, mode="r")
    inverse = jax.scipy.linalg.solve_triangular(triangular, jnp.eye(column_count, dtype=rows.dtype))
    is_invertible = jnp.isfinite(inverse).all()
    has_nan = jnp.isnan(rows).any()  # then the result is NaN, not 0
    return jnp.where(is_invertible | has_nan, 1 / jnp.linalg.norm(inverse, 2), 0)
