"""Clusters, labels and graphs from tables."""

import numpy as np

from benchmarks.jobs.data import on_images, package_folder
from benchmarks.jobs.registry import compare


def k_means_job(X, k):
    def ours():
        from fallline.clustering import PowerKMeans

        fitted = PowerKMeans(k).fit(X)
        return fitted.cluster_centers_

    def peer():
        from sklearn.cluster import KMeans

        return KMeans(k, random_state=0).fit(X).cluster_centers_

    def inertia(centers):
        from sklearn.metrics import pairwise_distances_argmin_min

        return np.sum(pairwise_distances_argmin_min(np.float64(X), np.float64(centers))[1] ** 2)

    return ours, peer, inertia


def link_neighbors(points, _):
    """Return the symmetric graph that links each point to its ten nearest, of which it is one itself."""
    from sklearn.neighbors import kneighbors_graph

    links = kneighbors_graph(points, 10, include_self=True)
    return links + links.T


def few_labels_job(X, y, per_class, kernel=link_neighbors):
    """With a symmetric graph and a longer reach, `LabelSpreading` makes far fewer errors than with its defaults."""
    given = np.full(len(y), -1)
    for label in np.unique(y):
        given[np.flatnonzero(y == label)[:per_class]] = label

    def ours():
        from fallline.clustering import TransductiveFewShot

        return TransductiveFewShot().fit(X, given).transduction_

    def peer():
        from sklearn.semi_supervised import LabelSpreading

        return LabelSpreading(kernel=kernel, alpha=0.99, max_iter=100).fit(X, given).transduction_

    return ours, peer, lambda labels: np.mean((labels != y)[given < 0])


def dag_job(X, truth):
    def ours(paper=False):
        from fallline.structure import notears_topo

        return notears_topo(X, paper=paper).weights

    def peer():
        from dagma.linear import DagmaLinear

        return DagmaLinear(loss_type="l2").fit(X.copy(), lambda1=0.02)

    def structural_hamming_distance(weights):
        wrong = (weights != 0) != truth
        return np.triu(wrong | wrong.T).sum()

    return ours, peer, structural_hamming_distance


def proteins_job():
    import pandas

    folder = package_folder("cdt") / "data" / "resources"
    table, edges = (pandas.read_csv(folder / f"cyto_full_{name}.csv") for name in ("data", "target"))
    truth = np.zeros((11, 11), bool)
    truth[tuple(table.columns.get_indexer(edges[end]) for end in ("Cause", "Effect"))] = True
    return dag_job(np.log(table.to_numpy()), truth)


compare(
    "transductive-few-shot",
    "five labels a class",
    "error rate",
    "LabelSpreading",
    **on_images(lambda X, y, _seed: few_labels_job(X, y, 5)),
    imports="fallline.clustering.estimators sklearn.semi_supervised",
    call="clustering.TransductiveFewShot",
)
compare(
    "notears-topo",
    "a graph of real measurements",
    "wrong edges",
    "DAGMA",
    development=("11 proteins", lambda _seed: proteins_job()),
    # No other real table with a known graph is at hand.
    new=("11 proteins of Sachs et al., also used for tuning", lambda _scale, _seed: proteins_job()),
    repetitions=1,  # since nothing is random
    is_limit=True,
    imports="dagma.linear",
)
