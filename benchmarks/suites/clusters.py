"""k-means on the A, S, Birch, D31, R15 and Unbalance sets (Fränti and Sieranoja, 2018), and on eight tables of UCI.

The folders `sipu/` and `uci/` of the repository gagolews/clustering-data-v1 are read from
`FALLLINE_DATA/clustering-data-v1`. The number of clusters is that of the true classes.

An answer is right if its inertia is at most 1% above the reference, which is the result of Lloyd's algorithm from the
true classes' means. The classes of UCI are no clusters, so there the best of 200 starts counts if it is lower.
"""

import functools
from typing import NamedTuple

import numpy as np
from sklearn.cluster import KMeans
from sklearn.metrics import pairwise_distances_argmin

from benchmarks.jobs.data import data_folder
from benchmarks.suites.runner import Outcome, run_suite
from fallline.claims._standing import PAPER_ROW
from fallline.clustering import PowerKMeans

SETS = {
    "sipu": ("a1", "a2", "a3", "s1", "s2", "s3", "s4", "birch2", "birch1", "d31", "r15", "unbalance"),
    "uci": ("ecoli", "glass", "ionosphere", "sonar", "statlog", "wdbc", "wine", "yeast"),
}
MAX_EXCESS = 0.01


class Instance(NamedTuple):
    points: np.ndarray
    cluster_count: int
    reference_inertia: float


def load(collection: str, name: str) -> Instance:
    folder = data_folder() / "clustering-data-v1" / collection
    points = np.loadtxt(folder / f"{name}.data.gz")
    labels = np.loadtxt(folder / f"{name}.labels0.gz")
    means = np.array([points[labels == label].mean(axis=0) for label in np.unique(labels)])
    references = [KMeans(len(means), init=means, tol=0)]
    if collection == "uci":
        references.append(KMeans(len(means), n_init=200, random_state=100))
    return Instance(points, len(means), min(model.fit(points).inertia_ for model in references))


def find_centers(estimator: type, instance: Instance, seed: int, **options: float) -> np.ndarray:
    return estimator(instance.cluster_count, random_state=seed, **options).fit(instance.points).cluster_centers_


def judge(instance: Instance, centers: np.ndarray) -> Outcome:
    residuals = instance.points - centers[pairwise_distances_argmin(instance.points, centers)]
    excess = np.sum(residuals**2) / instance.reference_inertia - 1
    return Outcome(excess <= MAX_EXCESS, figures={"excess, %": 100 * excess})


if __name__ == "__main__":
    instances = {name: functools.partial(load, collection, name) for collection in SETS for name in SETS[collection]}
    tools = {
        "fallline": functools.partial(find_centers, PowerKMeans),
        PAPER_ROW: functools.partial(find_centers, PowerKMeans, paper=True),
        "scikit-learn": functools.partial(find_centers, KMeans),
        "scikit-learn, ten starts": functools.partial(find_centers, KMeans, n_init=10),
    }
    run_suite(instances, tools, judge, seeds=range(3))
