"""Connected graphs with weighted edges, and how often their edges should gossip.

For the Laplacian Λ = Σ λ_ij (e_i − e_j)(e_i − e_j)ᵀ of a graph with the weights λ,

    χ₁ = 1 / (second smallest eigenvalue of Λ),      χ₂ = ½ max over the edges of (e_i − e_j)ᵀ Λ⁺ (e_i − e_j)

say how slowly gossip at these rates spreads. Both take a time of the order of the cube of the number of nodes.
"""

from __future__ import annotations

import importlib
import itertools
import math
from collections.abc import Iterator

import equinox as eqx
import numpy as np
from jaxtyping import Float, Int
from numpy.typing import ArrayLike

from ...core.arrays import trees
from ...core.arrays.inputs import detached
from ...core.errors import InputError, check_choice, check_count, check_flag

__all__ = ["Graph", "as_graph", "components", "gossip_rates", "graph_for", "named_graph"]

_MAX_COMPLETE_NODES = 16  # the default graph is complete up to here; beyond, its n² edges cost too much

# `_optimize_rates` sharpens its smooth maxima in stages, each of which starts where the last one ended.
_NORM_ORDERS = (8, 64, 512, 4096, 32768)
_RATE_BOUNDS = (1e-6, 1e6)  # for rates of mean 1: no edge may vanish, which could disconnect the graph


class Graph(eqx.Module):
    """An undirected graph on the nodes 0, 1, …

    **Arguments:** `edges` — pairs of nodes, shape `(edges, 2)`; `weights` — one of at least 0 for each, 1 by default;
    `connected` — False allows several components, as the network lasso does.

    **Raises:** `InputError` for a loop, an edge that is given twice, a negative weight, and for a node that no path of
    edges with positive weights joins to node 0.
    """

    edges: Int[np.ndarray, "edges 2"]
    weights: Float[np.ndarray, " edges"]
    nodes: int = eqx.field(static=True)

    def __init__(self, edges: ArrayLike, weights: ArrayLike | None = None, *, connected: bool = True):
        """Check the edges and their weights, and if `connected` is set, that a path reaches every node."""
        check_flag("connected", connected)
        pairs = _check_edges(edges)
        weights = _check_weights(weights, len(pairs))
        self.edges = pairs.astype(np.int32)
        self.weights = weights.astype(float)
        self.nodes = int(pairs.max()) + 1

        if connected:
            # An edge of weight 0 does not connect. The component of node 0 has the label 0.
            is_unreachable = components(self.nodes, pairs[weights > 0]) > 0
            if is_unreachable.any():
                got = f"a disconnected one, without a path from node 0 to node {np.argmax(is_unreachable)}"
                raise InputError("graph", got, expected="a connected graph")

    def laplacian(self, weights: np.ndarray | None = None) -> Float[np.ndarray, "nodes nodes"]:
        """Build the Laplacian Λ, with the graph's own weights or with the given ones."""
        matrix = np.zeros((self.nodes, self.nodes))
        i, j = self.edges.T
        matrix[i, j] = matrix[j, i] = -(self.weights if weights is None else weights)
        return matrix - np.diag(matrix.sum(1))

    def gossip_constants(self) -> tuple[float, float]:
        """Compute χ₁ and χ₂ of the module's docstring, with the weights as the rates of gossip."""
        eigenvalues, eigenvectors = _laplacian_spectrum(self, self.weights)
        pseudoinverse = eigenvectors / eigenvalues @ eigenvectors.T
        resistances = _edge_quadratic_forms(self, pseudoinverse)
        return float(1 / eigenvalues[0]), float(resistances.max() / 2)


def _check_edges(edges: ArrayLike) -> np.ndarray:
    """Return the edges as an array of pairs. Refuse loops, and edges that are given twice in either direction."""
    expected = "pairs of different nodes, numbered from 0, each pair once, such as [(0, 1), (1, 2)]"
    pairs = _as_nonnegative_array("graph", edges, "iu", expected)
    if pairs.shape[1:] != (2,):
        raise InputError("graph", got=trees.describe_array(pairs), expected=expected)

    unique_pairs, counts = np.unique(np.sort(pairs), axis=0, return_counts=True)
    is_loop = unique_pairs[:, 0] == unique_pairs[:, 1]
    is_invalid = is_loop | (counts > 1)
    if is_invalid.any():
        raise InputError(
            "graph", got=f"the loop or repeated edge {unique_pairs[is_invalid][0].tolist()}", expected=expected
        )
    return pairs


def _check_weights(weights: ArrayLike | None, edge_count: int) -> np.ndarray:
    """Return one nonnegative weight for each edge; all are 1 by default."""
    if weights is None:
        return np.ones(edge_count)
    expected = f"a finite number of at least 0 for each of the {edge_count} edges"
    weights = _as_nonnegative_array("weights", weights, "iuf", expected)
    if weights.shape != (edge_count,):
        raise InputError("weights", got=trees.describe_array(weights), expected=expected)
    return weights


def _as_nonnegative_array(argument: str, value: ArrayLike, kinds: str, expected: str) -> np.ndarray:
    """Convert an argument to a nonempty array of finite numbers ≥ 0, whose `dtype.kind` is among `kinds`."""
    try:
        array = np.asarray(detached(value))
    except ValueError:
        raise InputError(argument, got="rows of different lengths", expected=expected) from None
    has_numbers = array.dtype.kind in kinds and array.size > 0
    if not has_numbers or not np.all(np.isfinite(array) & (array >= 0)):
        raise InputError(argument, got=np.array2string(array, threshold=8), expected=expected)
    return array


def components(nodes: int, edges: Int[np.ndarray, "edges 2"]) -> Int[np.ndarray, " nodes"]:
    """Label each node with the number of its connected component; that of node 0 is 0."""
    from scipy.sparse import coo_array, csgraph

    adjacency = coo_array((np.ones(len(edges)), tuple(edges.T)), shape=(nodes, nodes))
    _, labels = csgraph.connected_components(adjacency, directed=False)
    return labels


def named_graph(name: str, nodes: int) -> Graph:
    """Build a graph of a common family on so many nodes, with the weight 1 on every edge.

    The names are `"complete"`, `"ring"`, `"path"`, `"star"`, `"grid"`, `"barbell"` and `"exponential"`. A barbell is
    two complete halves with one edge between them. The exponential graph joins each node of a ring with those that are
    1, 2, 4, … places further along.

    **Raises:** `InputError` for another name, and for fewer than 2 nodes.
    """
    check_count("nodes", nodes, 2)
    n = int(nodes)

    # These are iterators, so only the edges of the chosen graph are generated.
    edges_by_name = {
        "complete": itertools.combinations(range(n), 2),
        "ring": ((i, (i + 1) % n) for i in range(n)),
        "path": itertools.pairwise(range(n)),
        "star": ((0, i) for i in range(1, n)),
        "grid": _grid_edges(n),
        "barbell": _barbell_edges(n),
        "exponential": ((i, (i + 2**k) % n) for i in range(n) for k in range((n // 2).bit_length())),
    }
    check_choice("name", name, edges_by_name)

    # In a small graph, a rule may yield an edge twice. Put the lower node of each edge first, and drop the repeats.
    edges = np.sort(list(edges_by_name[name]))
    return Graph(np.unique(edges, axis=0))


def _grid_edges(nodes: int) -> Iterator[tuple[int, int]]:
    """Lay the nodes out in rows of about √nodes, and join each to its left and its upper neighbor."""
    width = math.isqrt(nodes)
    for node in range(nodes):
        if node % width:
            yield node - 1, node
        if node >= width:
            yield node - width, node


def _barbell_edges(nodes: int) -> Iterator[tuple[int, int]]:
    """Join all nodes within each half, and the last node of the first half to the first of the second."""
    half = nodes // 2
    yield from itertools.combinations(range(half), 2)
    yield from itertools.combinations(range(half, nodes), 2)
    yield half - 1, half


def as_graph(graph: Graph | ArrayLike, *, connected: bool = True) -> Graph:
    """Convert a list of edges to a `Graph`, or check a given one.

    **Raises:** `InputError` as `Graph`.
    """
    if isinstance(graph, Graph):
        return Graph(graph.edges, graph.weights, connected=connected)
    return Graph(graph, connected=connected)


def graph_for(workers: int, graph: Graph | None) -> Graph:
    """Return the graph of a method. For None it is complete up to 16 workers, and exponential above.

    **Raises:** `InputError` for a single worker, and for a graph with another number of nodes.
    """
    check_count("workers", workers, 2)
    if graph is None:
        return named_graph("complete" if workers <= _MAX_COMPLETE_NODES else "exponential", workers)
    if graph.nodes != workers:
        raise InputError(
            "graph", got=f"one of {graph.nodes} nodes", expected=f"a connected graph of all {workers} workers"
        )
    return graph


def gossip_rates(graph: Graph | ArrayLike, how: str = "optimal") -> Graph:
    """Return the graph with rates of gossip as its weights, just high enough for DADAO's guarantee: 2 χ₁ χ₂ = 1.

    **Arguments:** `graph` — a `Graph` or its edges; `how` — `"proportional"` to its weights; `"optimal"`, with the
    least sum that quasi-Newton steps find; or `"cvxpy"`, with the least sum by a semidefinite program, for up to some
    20 nodes.

    **Raises:** `InputError` as `Graph`, and if cvxpy is asked for and not installed.

    **Source:** A. Nabli and E. Oyallon, ICML 2023 (arXiv 2208.00779), who solve a relaxation of this program.
    """
    graph = as_graph(graph)
    check_choice("how", how, ("proportional", "optimal", "cvxpy"))
    if how == "optimal":
        graph = Graph(graph.edges, _optimize_rates(graph))
    elif how == "cvxpy":
        graph = Graph(graph.edges, _optimize_rates_by_cvxpy(graph))

    # Both constants are inversely proportional to the rates.
    chi_1, chi_2 = graph.gossip_constants()
    return Graph(graph.edges, graph.weights * math.sqrt(2 * (chi_1 * chi_2)))


def _laplacian_spectrum(graph: Graph, weights: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Compute the eigenvalues and eigenvectors of the Laplacian, without the constant eigenvector."""
    values, vectors = np.linalg.eigh(graph.laplacian(weights))
    return values[1:], vectors[:, 1:]


def _edge_quadratic_forms(graph: Graph, matrix: np.ndarray) -> Float[np.ndarray, " edges"]:
    """Compute (e_i − e_j)ᵀ M (e_i − e_j) for each edge (i, j)."""
    i, j = graph.edges.T
    return matrix[i, i] + matrix[j, j] - 2 * matrix[i, j]


def _optimize_rates(graph: Graph) -> np.ndarray:
    """Find the rates of gossip λ on the edges that mix fastest for a given amount of communication.

    The rates minimize

        (Σ λ)² χ₁ χ₂,

    which does not depend on their scale. χ₁ is the largest inverse eigenvalue of the Laplacian, and χ₂ is half the
    largest effective resistance of an edge. Both maxima are smoothed to p-norms, and L-BFGS-B is run for a growing p.
    """
    from ...parts._private_scipy import scipy_minimize

    rates = np.ones(len(graph.edges))
    bounds = [_RATE_BOUNDS] * len(rates)
    options = {"maxiter": 200, "gtol": 1e-9, "ftol": 1e-12}
    for p in _NORM_ORDERS:
        start = rates / rates.mean()
        result = scipy_minimize(
            _evaluate_smoothed_cost, start, args=(graph, p), method="L-BFGS-B", jac=True, bounds=bounds, options=options
        )
        rates = result.x
    return rates


def _evaluate_smoothed_cost(rates: np.ndarray, graph: Graph, p: float) -> tuple[float, np.ndarray]:
    """Compute log((Σ rates)² χ₁ χ₂) up to a constant, and its gradient with respect to the rates of the edges.

    Here χ₁ is the p-norm of the inverse nonzero eigenvalues of the graph's Laplacian, and χ₂ is the p-norm of the
    effective resistances of the edges.
    """
    from scipy.special import softmax

    eigenvalues, eigenvectors = _laplacian_spectrum(graph, rates)
    pseudoinverse = eigenvectors / eigenvalues @ eigenvectors.T
    resistances = _edge_quadratic_forms(graph, pseudoinverse)

    # The logarithm of the p-norm of a vector a is logsumexp(p log a) / p.
    chi_1_exponents = -p * np.log(eigenvalues)
    chi_2_exponents = p * np.log(resistances)
    log_norms = (np.logaddexp.reduce(chi_1_exponents) + np.logaddexp.reduce(chi_2_exponents)) / p
    value = 2 * np.log(rates.sum()) + log_norms

    # These matrices are the derivatives of −log χ₁ and −log χ₂ with respect to the Laplacian.
    chi_1_sensitivity = eigenvectors * (softmax(chi_1_exponents) / eigenvalues) @ eigenvectors.T
    chi_2_sensitivity = pseudoinverse @ graph.laplacian(softmax(chi_2_exponents) / resistances) @ pseudoinverse

    # The rate of the edge (i, j) multiplies (e_i − e_j)(e_i − e_j)ᵀ in the Laplacian, which gives a quadratic form.
    gradient = 2 / rates.sum() - _edge_quadratic_forms(graph, chi_1_sensitivity + chi_2_sensitivity)
    return value, gradient


def _optimize_rates_by_cvxpy(graph: Graph) -> np.ndarray:
    """Find rates of gossip for the edges with the least sum, subject to 2 χ₁ χ₂ ≤ 1, by a semidefinite program.

    χ₁ is the inverse of the Laplacian's second eigenvalue, and 2 χ₂ is the largest effective resistance of an edge. So
    the condition says that some threshold lies above all resistances and below that eigenvalue.
    """
    try:
        cp = importlib.import_module("cvxpy")
    except ImportError:
        raise InputError(
            "how", got="'cvxpy' without that package", expected="pip install cvxpy, or 'optimal'"
        ) from None

    # Work in a basis orthogonal to the constant vector, where the Laplacian is invertible. The row of `incidence` for
    # the edge (i, j) is e_i − e_j in that basis.
    _, basis = _laplacian_spectrum(graph, graph.weights)
    incidence = basis[graph.edges[:, 0]] - basis[graph.edges[:, 1]]
    identity = np.eye(graph.nodes - 1)

    rates = cp.Variable(len(incidence), nonneg=True)
    threshold = cp.Variable()
    inverse = cp.Variable(identity.shape, symmetric=True)
    laplacian = incidence.T @ cp.diag(rates) @ incidence
    resistances = cp.sum(cp.multiply(incidence @ inverse, incidence), axis=1)

    # In CVXPY, `A >> B` says that A − B is positive semidefinite.
    constraints = [
        laplacian >> threshold * identity,
        cp.bmat([[laplacian, identity], [identity, inverse]]) >> 0,  # by Schur's complement, inverse ⪰ laplacian⁻¹
        resistances <= threshold,
    ]
    cp.Problem(cp.Minimize(cp.sum(rates)), constraints).solve("CLARABEL")
    return np.maximum(rates.value, 0)
