"""Graphs as matrices of weights: acyclicity functions, the repair of a graph, and the KKT conditions.

W_ij ≠ 0 is the edge i → j. With A = |W|,

    "exp"      h = tr e^A − d              ∇h = (e^A)ᵀ
    "poly"     h = tr (I + A/d)^d − d      ∇h = ((I + A/d)^{d−1})ᵀ
    "logdet"   h = −log det(I − A)         ∇h = (I − A)^{−T},   for matrices whose spectral radius is below 1

h ≥ 0, with h = 0 only for DAGs; and ∇h_ij > 0 only if a path leads from j to i, so that i → j would close a cycle. A
point W without cycles meets the KKT conditions of min Q(W), h(W) = 0, where ∂Q/∂W_ij = 0 for all edges that would close
none.

Sources: X. Zheng, B. Aragam, P. Ravikumar and E. P. Xing, *DAGs with NO TEARS* (NeurIPS 2018); Y. Yu, J. Chen, T. Gao
and M. Yu, *DAG-GNN* (ICML 2019); K. Bello, B. Aragam and P. Ravikumar, *DAGMA* (NeurIPS 2022). They have W² in place of
|W|, whose gradient is 0 at every DAG.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float, Int
from numpy.typing import ArrayLike
from scipy.linalg import expm

from ..core.arrays import trees
from ..core.arrays.inputs import check_finite, detached
from ..core.errors import InputError, check_choice

__all__ = ["Acyclicity", "Repaired", "acyclicity", "acyclicity_gradient", "kkt_residual", "repair"]

ACYCLICITY_KINDS = ("exp", "logdet", "poly")


class Acyclicity(NamedTuple):
    """The value of the acyclicity function h, and its gradient with respect to the absolute weights |W|."""

    value: float
    gradient: Float[np.ndarray, "d d"]


class Repaired(NamedTuple):
    """A DAG, a topological order of it, and the largest absolute weight that was dropped to break the cycles."""

    weights: Float[np.ndarray, "d d"]
    order: Int[np.ndarray, " d"]
    threshold: float


def acyclicity(weights: ArrayLike, kind: str = "logdet") -> Acyclicity:
    """Compute the acyclicity function h of a weighted graph, and its gradient. h is 0 exactly for a DAG.

    **Arguments:**
    - `weights`: the matrix W of shape (d, d), where W_ij ≠ 0 is the edge i → j.
    - `kind`: with A = |W|, "logdet" is h = −log det(I − A), "exp" is tr e^A − d, and "poly" is tr (I + A/d)^d − d.

    **Raises:** `InputError` for other arguments, and with "logdet" if the spectral radius of |W| is 1 or more.
    """
    check_choice("kind", kind, ACYCLICITY_KINDS)
    magnitudes = np.abs(as_weights("weights", weights))

    # A graph has a topological order only if it has no cycle, and then h is exactly 0.
    order = topological_order(magnitudes > 0)
    if order is not None:
        # In this order the matrix of a DAG is triangular, so that the gradient's zeros are exact.
        reordered = np.ix_(order, order)
        gradient = np.empty_like(magnitudes)
        gradient[reordered] = acyclicity_gradient(magnitudes[reordered], kind)
        return Acyclicity(0.0, gradient)

    value = _acyclicity_value(magnitudes, kind)
    gradient = acyclicity_gradient(magnitudes, kind)
    if not np.isfinite(value) or not np.all(np.isfinite(gradient)):
        raise InputError(
            "weights", got=f"weights up to {magnitudes.max():.3g}", expected="smaller ones: h is not a finite number"
        )
    return Acyclicity(value, gradient)


def _acyclicity_value(magnitudes: Float[np.ndarray, "d d"], kind: str) -> float:
    """Evaluate the acyclicity function of the given kind at the absolute weights of a graph.

    With A the d × d matrix `magnitudes`, "exp" is tr e^A − d, "poly" is tr (I + A/d)^d − d, and "logdet" is −log det(I
    − A), which requires a spectral radius below 1.
    """
    d = len(magnitudes)
    identity = np.eye(d)
    if kind == "exp":
        return float(np.trace(expm(magnitudes)) - d)
    if kind == "poly":
        return float(np.trace(np.linalg.matrix_power(identity + magnitudes / d, d)) - d)

    radius = float(np.max(np.abs(np.linalg.eigvals(magnitudes))))
    if not radius < 1:
        raise InputError(
            "weights", got=f"a spectral radius of {radius:.3g}", expected="one below 1, or another kind than 'logdet'"
        )
    _, log_determinant = np.linalg.slogdet(identity - magnitudes)
    return float(-log_determinant)


def acyclicity_gradient(magnitudes: Float[np.ndarray, "d d"], kind: str) -> Float[np.ndarray, "d d"]:
    """Compute the gradient of the acyclicity function at the absolute weights `magnitudes`.

    If `magnitudes` is triangular, entry (i, j) is exactly 0 wherever no path leads from j to i.
    """
    d = len(magnitudes)
    identity = np.eye(d)
    if kind == "logdet":
        return np.linalg.inv(identity - magnitudes).T
    if kind == "exp":
        return expm(magnitudes).T
    return np.linalg.matrix_power(identity + magnitudes / d, d - 1).T


def repair(weights: ArrayLike) -> Repaired:
    """Turn a weighted graph into a DAG, by dropping its smallest weights until no cycle is left.

    **Arguments:** `weights`, of shape (d, d), from any method. Edges from a variable to itself are dropped first.

    **Raises:** `InputError` if `weights` is not a square matrix of finite real numbers.
    """
    matrix = as_weights("weights", weights).copy()
    np.fill_diagonal(matrix, 0)
    magnitudes = np.abs(matrix)

    # Bisect for the smallest threshold that leaves no cycle. The one at index `high` always leaves none.
    thresholds = np.unique(np.append(magnitudes, 0.0))
    low = 0
    high = len(thresholds) - 1
    while low < high:
        middle = (low + high) // 2
        has_cycle = topological_order(magnitudes > thresholds[middle]) is None
        if has_cycle:
            low = middle + 1
        else:
            high = middle
    threshold = thresholds[high]

    dag = np.where(magnitudes > threshold, matrix, 0.0)
    order = topological_order(dag != 0)
    assert order is not None
    return Repaired(dag, order, float(threshold))


def kkt_residual(weights: ArrayLike, gradient: ArrayLike) -> float:
    """Measure how far a DAG is from the KKT conditions: max |∂Q/∂W_ij| over the edges that would close no cycle.

    **Arguments:**
    - `weights`: the DAG's matrix W, of shape (d, d).
    - `gradient`: the gradient ∂Q/∂W of the score Q at W, such as −Xᵀ(X − XW)/n for least squares.

    **Raises:** `InputError` unless both are square matrices of one shape, and for a graph with a cycle.
    """
    adjacency = as_weights("weights", weights) != 0
    absolute_gradient = np.abs(as_weights("gradient", gradient))
    if absolute_gradient.shape != adjacency.shape:
        raise InputError(
            "gradient",
            got=trees.describe_array(absolute_gradient),
            expected=f"the shape of the weights, {adjacency.shape}",
        )

    order = topological_order(adjacency)
    if order is None:
        raise InputError("weights", got="a graph with a cycle", expected="an acyclic graph; `repair` removes cycles")
    return float(np.max(absolute_gradient, where=admissible_edges(adjacency, order), initial=0.0))


def admissible_edges(adjacency: Bool[np.ndarray, "d d"], order: Int[np.ndarray, " d"]) -> Bool[np.ndarray, "d d"]:
    """Mark the edges i → j that would close no cycle in a DAG, of which `order` is a topological order."""
    reachable = np.eye(len(adjacency), dtype=bool)  # entry (j, i) says whether a path leads from j to i
    for j in order[::-1]:
        children = adjacency[j]
        reachable[j] |= np.any(reachable[children], axis=0)
    return ~reachable.T


def topological_order(adjacency: Bool[np.ndarray, "d d"]) -> Int[np.ndarray, " d"] | None:
    """Sort the variables so that all edges lead forward, by Kahn's algorithm. Return None if there is a cycle."""
    in_degrees = np.sum(adjacency, axis=0)
    roots = np.flatnonzero(in_degrees == 0).tolist()
    order = []
    while roots:
        root = roots.pop()
        order.append(root)

        # Remove the root from the graph. Its children that have no other parent become roots.
        children = adjacency[root]
        in_degrees = in_degrees - children
        roots += np.flatnonzero(children & (in_degrees == 0)).tolist()

    if len(order) < len(adjacency):
        return None
    return np.array(order)


def as_weights(argument: str, weights: ArrayLike) -> Float[np.ndarray, "d d"]:
    """Convert the user's weights to a finite square matrix in float64. Errors name them as `argument`."""
    expected = "a matrix of real numbers of shape (d, d)"
    try:
        matrix = np.asarray(detached(weights))
    except Exception:  # NumPy refuses rows of different lengths, and JAX's tracers
        raise InputError(argument, got=trees.describe_array(weights), expected=expected) from None

    is_real = matrix.dtype.kind in "biuf"
    is_square = matrix.ndim == 2 and matrix.shape[0] == matrix.shape[1]
    if not (is_real and is_square and matrix.size > 0):
        raise InputError(argument, got=trees.describe_array(matrix), expected=expected)
    check_finite(argument, matrix)
    return matrix.astype(float)
