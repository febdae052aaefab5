"""The estimator for k-means."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import numpy as np
from jaxtyping import Float
from numpy.typing import ArrayLike
from scipy import sparse
from scipy.spatial.distance import cdist
from sklearn.base import BaseEstimator, ClassNamePrefixFeaturesOutMixin, ClusterMixin, TransformerMixin
from sklearn.cluster import KMeans as Lloyd
from sklearn.metrics import euclidean_distances, pairwise_distances_argmin
from sklearn.preprocessing import normalize
from sklearn.utils import Tags
from sklearn.utils.extmath import randomized_svd
from sklearn.utils.validation import check_is_fitted, validate_data

from ..core.arrays.inputs import as_float64, masked_to_nan
from ..core.errors import InputError, check_choice, check_count, check_flag, warn_user
from ..core.results._references import NOT_RECORDED, CitableEstimator
from ..parts._threads import one_blas_thread
from ..parts.scaling import ColumnScales
from ._annealing import Annealing, Masses, anneal_centers
from ._breathing import relocate_centers
from ._estimator_inputs import (
    Points,
    Seed,
    as_generator,
    learn_scales,
    prepare_new_points,
)
from ._large_k_means import is_large, run_large_k_means
from ._relaxed_lloyd import Clustering, draw_seeds
from .power_k_means import power_k_means

__all__ = ["PowerKMeans"]

_LLOYD_TOLERANCE = 1e-4  # scikit-learn's default
_DEFAULT_S0 = -3.0  # the middle one of the paper's choices
_DEFAULT_ETA = 1.05
_MIN_COMPONENTS = 64  # on which sparse rows are seeded, as large dense ones are

Init = str | ArrayLike | Callable[..., ArrayLike]


class PowerKMeans(CitableEstimator, ClassNamePrefixFeaturesOutMixin, TransformerMixin, ClusterMixin, BaseEstimator):
    """k-means that improves the seeds of k-means++ before it runs Lloyd's algorithm.

    By default it moves centers from where they help least to the clusters with the largest errors, as long as that
    lowers the inertia (Fritzke's breathing k-means). If you set `s0` or change `eta`, it anneals by `power_k_means`
    instead, from `s0` or else from −3. Of many points either method sees a sample; Lloyd's algorithm sees all.
    With `paper=True` it always anneals, on all points and in float64.

    Where points × clusters × (columns + 64) exceeds 2·10⁷, most steps run in float32 on a sample or on 64 principal
    components, and Lloyd's algorithm ends once a step lowers the inertia by less than 0.05%.

    It takes the arguments of `KMeans`. The best of `n_init` runs is kept. With another `init` than k-means++, only
    Lloyd's algorithm runs. Sparse rows stay sparse: their seeds are improved on principal components.

    After `fit`, as with scikit-learn's `KMeans`: `cluster_centers_`, `labels_`, `inertia_`, `n_iter_`. With
    `standardize` the centers are in the units of `X`, and inertia and distances in the standardized ones. `algorithm_`
    names the method that ran.
    """

    scales_: ColumnScales | None

    # These defaults serve estimators that an earlier version has pickled.
    init: Init = "k-means++"
    n_init: int | str = "auto"
    tol: float = _LLOYD_TOLERANCE
    verbose: int = 0
    copy_x: bool = True
    algorithm: str = "lloyd"
    paper: bool = False
    _ids_of_fit: tuple[str, ...] = NOT_RECORDED

    def __init__(
        self,
        n_clusters: int = 8,
        *,
        s0: float | None = None,
        eta: float = _DEFAULT_ETA,
        max_iter: int = 1000,
        random_state: Seed = 0,
        standardize: bool = False,
        paper: bool = False,
        init: Init = "k-means++",
        n_init: int | str = "auto",
        tol: float = _LLOYD_TOLERANCE,
        verbose: int = 0,
        copy_x: bool = True,
        algorithm: str = "lloyd",
    ):
        self.n_clusters = n_clusters
        self.s0 = s0
        self.eta = eta
        self.max_iter = max_iter
        self.random_state = random_state
        self.standardize = standardize
        self.paper = paper
        self.init = init
        self.n_init = n_init
        self.tol = tol
        self.verbose = verbose
        self.copy_x = copy_x
        self.algorithm = algorithm

    def __sklearn_tags__(self) -> Tags:
        tags = super().__sklearn_tags__()
        tags.input_tags.sparse = not (self.standardize or self.paper)
        return tags

    def _algorithm_ids(self) -> tuple[str, ...]:
        return self._ids_of_fit

    @property
    def _n_features_out(self) -> int:
        return len(self.cluster_centers_)

    def fit(self, X: ArrayLike, y: object = None, sample_weight: ArrayLike | None = None) -> PowerKMeans:
        """Find `n_clusters` centers of the points `X`, of shape (n, d).

        A point of weight 2 counts as two points. Only `standardize` ignores the sizes of the weights: it computes its
        scales from all points of positive weight alike.
        """
        check_count("n_clusters", self.n_clusters, 1)
        check_count("max_iter", self.max_iter, 1)
        check_flag("paper", self.paper)
        annealing = self._choose_annealing()
        generator = as_generator(self.random_state)
        check_choice("algorithm", self.algorithm, ("lloyd", "elkan"))
        run_count = cast(int, 1 if self.n_init == "auto" else self.n_init)
        check_count("n_init", run_count, 1)
        points = self._check_points(X, reset=True)
        count = points.shape[0]

        # A large problem takes a faster path that works mostly in float32. A small one is solved in float64.
        if self.paper or not is_large(points.shape, self.n_clusters):
            points = points.astype(np.float64, copy=False)
        if self.n_clusters > count:
            raise InputError("n_clusters", self.n_clusters, expected=f"at most the number of points, n_samples={count}")

        weights = _as_sample_weights(sample_weight, count)
        positive_weight_rows = slice(None) if weights is None else weights > 0
        positive_weight_count = count if weights is None else np.count_nonzero(weights)
        if self.n_clusters > positive_weight_count:
            got = f"{positive_weight_count} weights above zero"
            raise InputError("sample_weight", got, expected=f"at least n_clusters={self.n_clusters}")

        self.scales_ = None
        if not sparse.issparse(points):
            points = learn_scales(self, X, points, positive_weight_rows)

        if isinstance(self.init, str) and self.init == "k-means++":
            features = _project_sparse_rows(points, self.n_clusters, generator) if sparse.issparse(points) else points
            runs = (self._cluster(features, weights, annealing, generator) for _ in range(int(run_count)))
            clustering, annealing_steps = min(runs, key=lambda run: run[0].inertia)
            if features is not points:
                centers = _compute_cluster_means(points, weights, clustering)
                clustering = self._run_lloyd(points, centers, weights)
            self._ids_of_fit = ("breathing-k-means" if annealing is None else "power-k-means", "lloyd")
        else:
            init = self.init
            if self.scales_ is not None and not (isinstance(init, str) or callable(init)):
                init = self.scales_.standardize(np.asarray(init, float))
            clustering = self._run_lloyd(points, init, weights, self.n_init)
            annealing_steps = 0
            self._ids_of_fit = ("lloyd",)
        if self.max_iter > 1 and clustering.steps == self.max_iter:
            warn_user(f"Lloyd's algorithm has not converged in max_iter={self.max_iter} steps")

        self.cluster_centers_ = clustering.centers
        if self.scales_ is not None:
            self.cluster_centers_ = self.scales_.restore(self.cluster_centers_)
        self.labels_ = clustering.labels
        self.inertia_ = clustering.inertia
        self.n_iter_ = annealing_steps + clustering.steps
        return self

    def _check_points(self, X: ArrayLike, *, reset: bool) -> Points:
        """Return the points as a dense array or in CSR format."""
        if sparse.issparse(X) and (self.standardize or self.paper):
            raise InputError(
                "X", got="sparse rows", expected="dense ones with `standardize` or `paper`, which center them"
            )
        options: dict[str, Any] = {"accept_sparse": "csr", "accept_large_sparse": False}
        return cast(
            Points, validate_data(self, masked_to_nan(X), reset=reset, dtype=[np.float64, np.float32], **options)
        )

    def _cluster(
        self, points: Points, weights: Masses | None, annealing: Annealing | None, generator: np.random.RandomState
    ) -> tuple[Clustering, int]:
        """Cluster dense points once. Return the result and the number of annealing steps."""
        count = int(self.n_clusters)
        if is_large(points.shape, count) and not self.paper:
            clustering = run_large_k_means(
                points, weights, count, self.max_iter, generator, annealing=annealing, relocates=annealing is None
            )
            if self.tol != _LLOYD_TOLERANCE:
                clustering = self._run_lloyd(points, clustering.centers, weights)
            return clustering, 0

        rows, masses = (points, None) if weights is None else (points[weights > 0], weights[weights > 0])
        if annealing is None:
            return self._run_lloyd(points, _seed_and_relocate(rows, masses, count, generator), weights), 0
        centers, steps = anneal_centers(rows, count, annealing, self.max_iter, generator, masses, paper=self.paper)
        return self._run_lloyd(points, centers, weights), steps

    def _choose_annealing(self) -> Annealing | None:
        """Check `s0` and `eta`. Return them if either of them, or `paper`, asks for power k-means."""
        s0 = _DEFAULT_S0 if self.s0 is None else self.s0
        power_k_means(s0, eta=self.eta)  # The solver is built only for its checks.
        if self.s0 is None and self.eta == _DEFAULT_ETA and not self.paper:
            return None
        return Annealing(float(s0), float(self.eta))

    def _run_lloyd(self, points: Points, init: Init, weights: Masses | None, n_init: int | str = 1) -> Clustering:
        """Run scikit-learn's `KMeans` from these centers."""
        # Its tolerance is relative to the unweighted variance, which points of small weight may dominate.
        tolerance = 0.0 if weights is not None and self.tol == _LLOYD_TOLERANCE else self.tol
        options = {name: getattr(self, name) for name in ("max_iter", "verbose", "random_state", "algorithm")}
        lloyd = Lloyd(self.n_clusters, tol=tolerance, **options).set_params(init=init, n_init=n_init)
        lloyd.fit(points, sample_weight=weights)
        return Clustering(lloyd.cluster_centers_, np.asarray(lloyd.labels_), cast(float, lloyd.inertia_), lloyd.n_iter_)

    def _points_and_centers(self, X: ArrayLike) -> tuple[Points, Points]:
        """Return new points and the centers in the units of the fit, shifted so that the centers have the median 0."""
        check_is_fitted(self)
        if sparse.issparse(X):  # A shift would make them dense.
            return self._check_points(X, reset=False).astype(np.float64), self.cluster_centers_.astype(np.float64)
        scales = self.scales_
        centers = self.cluster_centers_ if scales is None else scales.standardize(self.cluster_centers_)
        origin = np.median(centers, axis=0)  # The mean would follow an outlier, and the distances lose their digits.
        return prepare_new_points(self, X) - origin, centers - origin

    def predict(self, X: ArrayLike) -> np.ndarray:
        """The nearest center of each row of `X`."""
        return pairwise_distances_argmin(*self._points_and_centers(X)).astype(np.int32)

    def transform(self, X: ArrayLike) -> Float[np.ndarray, "n k"]:
        """The distances of each row of `X` from the centers."""
        points, centers = self._points_and_centers(X)
        return euclidean_distances(points, centers) if sparse.issparse(points) else cdist(points, centers)

    def score(self, X: ArrayLike, y: object = None, sample_weight: ArrayLike | None = None) -> float:
        """Minus the weighted sum of the squared distances of the rows of `X` from their nearest centers."""
        points, centers = self._points_and_centers(X)
        weights = _as_sample_weights(sample_weight, points.shape[0])
        if sparse.issparse(points):
            squared_distances = euclidean_distances(points, centers, squared=True).min(axis=1)
        else:
            points -= centers[pairwise_distances_argmin(points, centers)]
            squared_distances = np.einsum("nd,nd->n", points, points)
        return -float(np.sum(squared_distances if weights is None else weights * squared_distances))


def _project_sparse_rows(points: Points, cluster_count: int, generator: np.random.RandomState) -> Points:
    """Return dense coordinates of sparse rows in their leading singular vectors, enough to span the centers."""
    rank = min(max(int(cluster_count), _MIN_COMPONENTS), *points.shape)
    *_, directions = randomized_svd(points, rank, random_state=generator)
    return np.asarray(points @ directions.T, np.float64)


def _compute_cluster_means(points: Points, weights: Masses | None, clustering: Clustering) -> Points:
    """Return the weighted mean of the sparse rows with each label."""
    count = points.shape[0]
    masses = np.ones(count) if weights is None else weights
    membership = sparse.csr_array((masses, (clustering.labels, np.arange(count))), (len(clustering.centers), count))
    return sparse.csr_array(normalize(membership, "l1") @ points).toarray()


@one_blas_thread()
def _seed_and_relocate(
    points: Points, weights: Float[np.ndarray, " n"] | None, cluster_count: int, generator: np.random.RandomState
) -> Float[np.ndarray, "k d"]:
    """Find initial centers for Lloyd's algorithm by breathing k-means."""
    masses = np.ones(len(points)) if weights is None else weights
    mean = np.average(points, axis=0, weights=masses)
    scale = np.max(np.abs(points - mean)) or 1.0
    centered = (points - mean) / scale
    seeds = draw_seeds(centered, masses, cluster_count, generator)
    return relocate_centers(centered, masses, seeds, generator) * scale + mean


def _as_sample_weights(sample_weight: ArrayLike | None, count: int) -> Float[np.ndarray, " n"] | None:
    """Check the weights of `count` points. One number is the weight of each."""
    if sample_weight is None:
        return None
    expected = f"{count} numbers of at least 0, not all zero"
    weights = as_float64("sample_weight", sample_weight, expected)
    if weights.shape not in ((), (count,)):
        raise InputError("sample_weight", got=f"the shape {weights.shape}", expected=expected)
    if weights.min() < 0 or not weights.any():
        raise InputError("sample_weight", got=f"a weight of {weights.min():g}", expected=expected)
    return weights * np.ones(count)
