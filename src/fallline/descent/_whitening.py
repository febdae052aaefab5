"""The arithmetic of `psgd_kron`, written once for `jax.numpy` and `torch`, which are passed as `xp`.

Matrices are the last two axes of an array; any axes before them are a batch. A factor of a side of length m has the
shape (m, m) if it is dense, and (m, 1) if it is diagonal. Nothing here branches on a value or changes an argument.
"""

from __future__ import annotations

from types import ModuleType
from typing import Any, NamedTuple

__all__ = ["Factors", "choose_dense_sides", "clip_update", "is_fit_due", "update_factors", "whiten_matrices"]

type Array = Any  # of JAX or of PyTorch

_STEPS_PER_INTERVAL = 20  # steps after which the interval between fits grows by 1
_MAX_ENTRY = 10.0  # the author's bound for an entry of the whitened momentum, whose typical size is 1
_POWER_ITERATIONS = 2  # the step of a fit tolerates a spectral norm that is too low by a factor of 2 / `fit_step`


class Factors(NamedTuple):
    """The symmetric factors Q of the rows and of the columns, and their squares P, which are applied in every step."""

    q_left: Array
    q_right: Array
    p_left: Array
    p_right: Array


def choose_dense_sides(rows: int, columns: int, max_dense: int) -> tuple[bool, bool]:
    """Return whether the left and the right factor of a matrix are dense. None has more entries than the matrix."""
    is_left_dense = 1 < rows <= min(columns, max_dense)
    is_right_dense = 1 < columns <= min(rows, max_dense)
    return is_left_dense, is_right_dense


def is_fit_due(count: Array, fit_interval: Array) -> Array:
    """Return whether the factors are fitted after `count` steps. The interval grows from 1 to `fit_interval`."""
    interval = 1 + count // _STEPS_PER_INTERVAL
    is_due_early = (interval < fit_interval) & (count % interval == 0)
    is_due_late = (interval >= fit_interval) & (count % fit_interval == 0)
    return is_due_early | is_due_late


def whiten_matrices(xp: ModuleType, factors: Factors, x: Array, eps: Array) -> Array:
    """Precondition matrices X from both sides: return P_left X P_right / (root mean square of X + `eps`).

    Each factor P is dense, or diagonal and stored as a column. `xp` is `jax.numpy` or `torch`, and `x` is not changed.
    """
    left = factors.p_left
    right = factors.p_right

    # The division and the diagonal factors are collected in `scale`, so that they take one pass over the matrix.
    scale = 1 / (_root_mean_square(xp, x) + eps)
    if _is_diagonal(left):
        scale = scale * left
    if _is_diagonal(right):
        scale = scale * right.mT
    if _is_diagonal(left) and _is_diagonal(right):
        return scale * x

    if not _is_diagonal(left):
        x = left @ x
    if not _is_diagonal(right):
        x = x @ right
    x *= scale  # x is a new array by now, which PyTorch can scale in place
    return x


def clip_update(xp: ModuleType, update: Array, max_rms: Array) -> Array:
    """Clip the entries of an update, and then scale it down to a root mean square of at most `max_rms`."""
    update = xp.clip(update, -_MAX_ENTRY, _MAX_ENTRY)
    max_norm = max_rms * (update.shape[-2] * update.shape[-1]) ** 0.5
    update *= max_norm / xp.clip(_norm(xp, update, (-2, -1)), min=max_norm)
    return update


def update_factors(xp: ModuleType, factors: Factors, whitened: Array, step: Array, damping: Array) -> Factors:
    """Move both factors one step toward E[U Uᵀ] ∝ I and E[Uᵀ U] ∝ I, where U is the `whitened` sample."""
    left_size = _mean_eigenvalue(xp, factors.p_left)
    right_size = _mean_eigenvalue(xp, factors.p_right)
    left = _fit_side(xp, factors.q_left, whitened, (damping * right_size) * factors.p_left, step)
    right = _fit_side(xp, factors.q_right, whitened.mT, (damping * left_size) * factors.p_right, step)

    # Only the product of the two scales matters, so one factor could overflow while the other vanishes.
    balance = (right_size / left_size) ** 0.25
    left = left * balance
    right = right / balance
    return Factors(q_left=left, q_right=right, p_left=_square_factor(left), p_right=_square_factor(right))


def _fit_side(xp: ModuleType, q: Array, whitened: Array, penalty: Array, step: Array) -> Array:
    """Update the factor Q of one side, so that the covariance C of the whitened rows moves toward the identity.

    The result is (I − E/2) Q (I − E/2) with E = step (C − I) / (‖C‖ + 1). C includes the damping term `penalty`.
    """
    if _is_diagonal(q):
        variances = xp.mean(whitened * whitened, axis=-1, keepdims=True) + penalty
        rate = step / 2 / (xp.amax(variances, axis=-2, keepdims=True) + 1)
        return q * (1 - rate * (variances - 1)) ** 2

    covariance = whitened @ whitened.mT / whitened.shape[-1] + penalty
    rate = step / 2 / (_estimate_spectral_norm(xp, covariance) + 1)
    q = q - rate * (covariance @ q - q)
    q = q - rate * (q @ covariance - q)
    return (q + q.mT) / 2  # rounding must not make Q asymmetric


def _estimate_spectral_norm(xp: ModuleType, matrix: Array) -> Array:
    """Bound the largest eigenvalue of a covariance from below, by power iteration from its longest row."""
    lengths = _norm(xp, matrix, -1)
    is_longest = lengths == xp.amax(lengths, axis=-2, keepdims=True)
    # Take only the first of equally long rows, since their sum can be zero.
    is_first = is_longest & (xp.cumsum(is_longest, axis=-2) == 1)
    row = xp.where(is_first, xp.ones_like(lengths), 0).mT @ matrix
    for _ in range(_POWER_ITERATIONS):
        row = (row / xp.clip(_norm(xp, row, -1), min=xp.finfo(row.dtype).tiny)) @ matrix
    return _norm(xp, row, -1)


def _is_diagonal(factor: Array) -> bool:
    return factor.shape[-1] == 1


def _square_factor(q: Array) -> Array:
    return q * q if _is_diagonal(q) else q @ q


def _mean_eigenvalue(xp: ModuleType, factor: Array) -> Array:
    diagonal = factor if _is_diagonal(factor) else xp.linalg.diagonal(factor)[..., None]
    return xp.mean(diagonal, axis=-2, keepdims=True)


def _norm(xp: ModuleType, x: Array, axis: int | tuple[int, int]) -> Array:
    return xp.linalg.vector_norm(x, axis=axis, keepdims=True)


def _root_mean_square(xp: ModuleType, x: Array) -> Array:
    return _norm(xp, x, (-2, -1)) / (x.shape[-2] * x.shape[-1]) ** 0.5
