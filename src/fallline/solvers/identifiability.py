"""Where the data do not determine some parameters, write out the combinations of them that they do determine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from fractions import Fraction

import numpy as np

__all__ = ["find_determined_combinations"]

_MAX_PARAMETERS = 8  # a formula with more would not help the reader
_TOLERANCE = 1e-4  # numbers of order 1 that differ by less count as equal
_RANK_TOLERANCE = 1e-6  # singular values below it, relative to the largest, count as zero

# A ratio is simple if it is such a fraction. With looser limits, arbitrary numbers would match by chance.
_MAX_DENOMINATOR = 3
_MAX_RATIO = 4

# Combinations are tested by a move that keeps them constant: the first of these at which the objective is defined.
_RELATIVE_MOVES = (0.3, -0.3, 0.03, -0.03, 1e-3, -1e-3, 1e-6, -1e-6)
_MAX_CHANGE_FRACTION = 1e-4  # of the change when one parameter moves alone; the tangent of a curved valley has 1e-2


def find_determined_combinations(
    names: Sequence[str],
    values: np.ndarray,
    flat_directions: np.ndarray,
    change_at: Callable[[np.ndarray], float] | None = None,
) -> list[str]:
    """Return sums or products of parameters, such as `a + b` or `a/b`, that are constant along the `flat_directions`.

    The rows of `flat_directions` are the directions that the data do not determine, at the parameters' `values`. They
    are only tangents, so `change_at`, the change of the objective at other values, must confirm the combinations.
    """
    if len(names) > _MAX_PARAMETERS:
        return []

    # The gradients of the combinations span the null space of `flat_directions`.
    column_scales = np.max(np.abs(flat_directions), axis=0)
    _, singular_values, right_vectors = np.linalg.svd(flat_directions / column_scales)
    rank = np.count_nonzero(singular_values > _RANK_TOLERANCE * singular_values[0])
    null_space = _row_reduce(right_vectors[rank:])

    gradients = np.where(np.abs(null_space) > _TOLERANCE, null_space, 0) / column_scales
    if change_at is not None:
        is_factor = np.zeros(len(values), bool)
        for gradient in gradients:
            if _find_exponents(values, gradient):
                is_factor |= gradient != 0
        directions = flat_directions * gradients.any(axis=0)
        if not all(_stays_level(change_at, values, row, is_factor) for row in directions if row.any()):
            return []
    return [_format_combination(names, values, gradient) for gradient in gradients]


def _stays_level(
    change_at: Callable[[np.ndarray], float], values: np.ndarray, direction: np.ndarray, is_factor: np.ndarray
) -> bool:
    """Return whether the objective is constant as terms move linearly along a direction, and factors exponentially."""
    sizes = np.where(is_factor, values, np.maximum(np.abs(values), 1))
    rates = direction / sizes
    fastest = np.argmax(np.abs(rates))
    for relative_move in _RELATIVE_MOVES:
        moves = relative_move * rates / rates[fastest]
        moved = np.where(is_factor, values * np.exp(moves), values + sizes * moves)
        joint_change = change_at(moved)
        single_change = change_at(np.where(np.arange(len(values)) == fastest, moved, values))
        if np.isfinite(joint_change + single_change):
            return abs(joint_change) <= _MAX_CHANGE_FRACTION * abs(single_change)
    return False


def _row_reduce(matrix: np.ndarray) -> np.ndarray:
    """Return the reduced row echelon form, by Gauss-Jordan elimination. Its rows have few nonzero entries."""
    matrix = matrix.copy()
    rank = 0
    for column in range(matrix.shape[1]):
        if rank == len(matrix):
            break

        pivot = rank + int(np.argmax(np.abs(matrix[rank:, column])))
        if abs(matrix[pivot, column]) > _TOLERANCE:
            matrix[[rank, pivot]] = matrix[[pivot, rank]]
            matrix[rank] /= matrix[rank, column]

            multipliers = np.where(np.arange(len(matrix)) == rank, 0, matrix[:, column])
            matrix -= np.outer(multipliers, matrix[rank])
            rank += 1
    return matrix


def _simple_ratios(numbers: np.ndarray) -> list[Fraction] | None:
    """Return the ratios of the numbers to the first one if all are simple nonzero fractions, and otherwise None."""
    if not numbers.all():
        return None
    ratios = numbers / numbers[0]
    fractions = [Fraction(ratio).limit_denominator(_MAX_DENOMINATOR) for ratio in ratios]
    are_close = np.allclose([float(fraction) for fraction in fractions], ratios, rtol=_TOLERANCE, atol=0)
    are_small = max(map(abs, fractions)) <= _MAX_RATIO
    return fractions if are_close and are_small else None


def _find_exponents(values: np.ndarray, gradient: np.ndarray) -> list[Fraction] | None:
    """Return the exponents of a product with this gradient, if they are simple and a sum's coefficients are not."""
    is_involved = gradient != 0
    if _simple_ratios(gradient[is_involved]):
        return None

    # The gradient of Π xᵢ^pᵢ is proportional to pᵢ / xᵢ.
    return _simple_ratios((gradient * values)[is_involved])


def _format_combination(names: Sequence[str], values: np.ndarray, gradient: np.ndarray) -> str:
    """Write a product of powers or a sum, whose gradient at `values` is proportional to `gradient`."""
    indices = np.flatnonzero(gradient)
    involved_names = [names[i] for i in indices.tolist()]
    coefficients = gradient[indices] / gradient[indices[0]]
    if exponents := _find_exponents(values, gradient):
        return _format_product(involved_names, exponents)
    return _format_sum(involved_names, coefficients)


def _format_product(names: Sequence[str], exponents: Sequence[Fraction]) -> str:
    """Write a product of powers, such as `a/b^(2)`. The first exponent is 1."""
    text = ""
    for name, exponent in zip(names, exponents, strict=True):
        operator = "/" if exponent < 0 else "*"
        power = "" if abs(exponent) == 1 else f"^({abs(exponent)})"
        text += f"{operator}{name}{power}"
    return text.removeprefix("*")


def _format_sum(names: Sequence[str], coefficients: np.ndarray) -> str:
    """Write a linear combination, such as `a - 2*b`. The first coefficient is 1."""
    text = ""
    for name, coefficient in zip(names, coefficients, strict=True):
        sign = "-" if coefficient < 0 else "+"
        factor = "" if abs(abs(coefficient) - 1) < _TOLERANCE else f"{abs(coefficient):.4g}*"
        text += f" {sign} {factor}{name}"
    return text.removeprefix(" + ")
