"""TOPO and the Laplacian few-shot classifier beside their authors' code."""

import copy
from unittest import mock

import jax
import numpy as np
import scipy
from sklearn.neighbors import NearestNeighbors

import fallline as fl

from .checkouts import Repository
from .comparison import FEATURES, Comparison

TOPO = Repository("Duntrain/TOPO", "dd9073889c60021ea15274fb4768e2804d0e846e")
FEW_SHOT = Repository("imtiazziko/SLK-few-shot", "c2071eb98c860417c55abb60e49e01732be95cec")

_rng = np.random.default_rng(0)
_edges = np.triu(_rng.uniform(0.5, 1.5, (10, 10)) * _rng.choice([-1, 0, 0, 1], (10, 10)), 1)
_samples = _rng.normal(size=(500, 10)) @ np.linalg.inv(np.eye(10) - _edges)
SAMPLES = _samples - _samples.mean(axis=0)
FIRST_ORDER = _rng.permutation(10).tolist()


def our_topo():
    return fl.structure.notears_topo(SAMPLES, x0=FIRST_ORDER, small=12, large=35, searches=2).losses


def score(X, W):
    residuals = X - X @ W
    return np.sum(residuals**2) / (2 * len(X)), -X.T @ residuals / len(X)


def their_topo(repository):
    moves = "create_new_topo create_new_topo_greedy assign_negative"
    utilities = repository.load(
        "Topo_utils.py", f"create_Z find_hgrad_index_updated find_idx_set_updated {moves}", copy=copy.copy
    )
    code = repository.load("Topo_linear.py", "TOPO_linear", slin=scipy.linalg, X=SAMPLES, **vars(utilities))
    model = code.TOPO_linear(score, regress=lambda X, y: np.linalg.lstsq(X, y)[0])
    model._h = mock.Mock(wraps=model._h)  # It is called once at each accepted graph.
    model.fit(SAMPLES, FIRST_ORDER, no_large_search=2, size_small=12, size_large=35)
    return [score(SAMPLES, call.kwargs["W"])[0] for call in model._h.call_args_list]


# Our first prototype is the longest point. Among unit vectors, rounding would choose it.
POINTS = FEATURES[:15] * np.sqrt(15) / np.linalg.norm(FEATURES[:15])


def run_few_shot():
    """Run without labels, which only we hold fixed, and under `jit`, where no baseline replaces the answer."""
    options = {"smoothness": 0.4, "neighbors": 3, "center": np.zeros(4), "directions": False}
    return jax.jit(lambda points: fl.clustering.transductive_few_shot(points, np.full(15, -1), 3, **options))(POINTS)


def our_assignments(uses_our_graph):
    return [run_few_shot().scores]


def their_assignments(repository, uses_our_graph):
    code = repository.load("src/bound_update.py", "normalize entropy_energy bound_update")
    graphs = repository.load(
        "src/train_SLK.py", "create_affinity", NearestNeighbors=NearestNeighbors, sparse=scipy.sparse
    )
    with mock.patch.object(np, "float", float, create=True):  # NumPy has dropped this name.
        links = graphs.create_affinity(POINTS, 1 + 3).toarray()
    if uses_our_graph:
        links = (links + links.T) / 2 + np.eye(15)
    costs = scipy.spatial.distance.cdist(POINTS, run_few_shot().prototypes, "sqeuclidean")
    _, _, scores = code.bound_update(costs, code.normalize(-costs), POINTS, links, 0.4, bound_iteration=600)
    return [scores]


_few_shot = (FEW_SHOT, our_assignments, their_assignments)
COMPARISONS = [
    Comparison("notears-topo", "losses after each swap", TOPO, our_topo, their_topo),
    # We stop once the energy changes by 1e-7, which leaves about the square root of that in the assignments.
    Comparison(
        "transductive-few-shot", "assignments, equal graphs", *_few_shot, {"uses_our_graph": True}, tolerance=1e-3
    ),
    Comparison(
        "transductive-few-shot", "assignments", *_few_shot, {"uses_our_graph": False}, departure="made symmetric"
    ),
]
