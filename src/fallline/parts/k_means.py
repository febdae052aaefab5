"""The k-means problem, Lloyd's algorithm for it, and k-means++ seeds.

Points x₁ … xₙ in ℝᵈ, centers Θ = (θ₁ … θₖ), a point of shape (k, d):

    f(Θ) = Σᵢ minⱼ ‖xᵢ − θⱼ‖²,   ∂f/∂θⱼ = 2 Σ (θⱼ − xᵢ) over the xᵢ nearest to θⱼ

Lloyd moves each center to the mean of the points nearest to it, which minimizes f at fixed
assignments: f never rises, and after finitely many steps the assignments repeat. k-means++ draws each
seed among the points with probability in proportion to the squared distance from the nearest seed so far.

Sources: S. P. Lloyd, *Least Squares Quantization in PCM*, IEEE Transactions on Information Theory 28
(1982); D. Arthur and S. Vassilvitskii, *k-means++: The Advantages of Careful Seeding*, SODA 2007,
Section 2.2: seeds whose expected f is at most 8 (ln k + 2) times the minimum.

Squared distances are sums of squared differences. The expansion ‖x‖² − 2xᵀθ + ‖θ‖² by a matrix product
is several times as fast on large data, and in float32 its rounding hides clusters that are narrow against
their distance from the origin. A center without points stays where it is; ties go to the first center.
"""

from __future__ import annotations

import functools
from typing import ClassVar, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, Int
from numpy.typing import ArrayLike

from ..core.algorithms.solver import ONE_GRADIENT_CALL, Solver, State
from ..core.arrays import trees
from ..core.arrays.inputs import as_floats
from ..core.compilation.compiling import AdaptiveEffortJit
from ..core.errors import InputError, check_count
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running.setup import as_random_key
from ..core.running.stopping import StoppingRule

__all__ = ["KMeans", "Pass", "assign", "evaluate_centers", "k_means_plus_plus", "lloyd"]


class KMeans(Problem):
    """The k-means objective of centers, an array of shape (k, d), over the rows of `data`.

    It has the oracle `squared_distances`: methods that need it use the points in `data`.

    **Arguments:** `data` — real floating array of shape (n, d).

    **Raises:** `InputError` for data of another kind; and when it is evaluated, for centers whose shape is not (k, d)
    with 1 ≤ k ≤ n.
    """

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"squared_distances"}

    data: Float[Array, "n d"]

    def __init__(self, data: ArrayLike):
        self.data = _as_points("data", data)

    def squared_distances(self, x: Float[Array, "k d"]) -> Float[Array, "n k"]:
        """Compute the squared distance of each point from each center, in at least float32: one pass over the data."""
        _check_centers("x0", x, self.data)
        return _squared_distances(jnp.asarray(self.data), x)

    def value(self, x: Float[Array, "k d"]) -> Float[Array, ""]:
        return jnp.sum(jnp.min(self.squared_distances(x), axis=1))

    def value_and_gradient(self, x: Float[Array, "k d"]) -> tuple[Float[Array, ""], Float[Array, "k d"]]:
        """Compute value and gradient in one pass. A point with two nearest centers counts for the first one."""
        evaluation = evaluate_centers(self, x)
        return evaluation.value, evaluation.gradient

    @property
    def lower_bound(self) -> float:
        return 0.0


class Pass(NamedTuple):
    """The results of one pass over the data for given centers.

    These are the squared distances, the index of the nearest center for each point, and value and gradient of the
    k-means objective.
    """

    squared_distances: Float[Array, "n k"]
    labels: Int[Array, " n"]
    value: Float[Array, ""]
    gradient: Float[Array, "k d"]


def evaluate_centers(problem: KMeans, x: Float[Array, "k d"]) -> Pass:
    """Assign the points to the centers `x`, and compute value and gradient, by one call of `squared_distances`."""
    distances = problem.squared_distances(x)
    labels = jnp.argmin(distances, axis=1).astype(jnp.int32)
    sums, sizes = _sum_clusters(problem.data, labels, x)
    gradient = (2 * (sizes * x - sums)).astype(x.dtype)
    value = jnp.sum(jnp.min(distances, axis=1))
    return Pass(squared_distances=distances, labels=labels, value=value, gradient=gradient)


def _sum_clusters(
    data: Float[Array, "n d"], labels: Int[Array, " n"], centers: Float[Array, "k d"]
) -> tuple[Float[Array, "k d"], Float[Array, "k 1"]]:
    """Return the sum of the points in each cluster, and their number."""
    points = jnp.asarray(data, jnp.promote_types(trees.real_dtype(centers), data.dtype))
    sizes = jax.ops.segment_sum(jnp.ones_like(points[:, :1]), labels, len(centers))
    sums = jax.ops.segment_sum(points, labels, len(centers))
    return sums, sizes


def _move_to_means(
    data: Float[Array, "n d"], labels: Int[Array, " n"], centers: Float[Array, "k d"]
) -> Float[Array, "k d"]:
    """Move each center to the mean of its points. A center without points stays where it is."""
    sums, sizes = _sum_clusters(data, labels, centers)
    return jnp.where(sizes > 0, sums / jnp.maximum(sizes, 1), centers).astype(centers.dtype)


class LloydState(State):
    """The centers `x`, and in `labels` the index of the nearest center for each point."""

    labels: Int[Array, " n"]


class Lloyd(Solver):
    """Lloyd's algorithm; see `lloyd`."""

    needs: ClassVar[frozenset[str]] = frozenset({"squared_distances"})

    def stopping(self) -> StoppingRule | None:
        return None  # the run ends when the assignments do not change, which is exact

    def init(self, problem: Problem, x: Float[Array, "k d"], *, key: Array | None) -> LloydState:
        """Assign the points to the initial centers."""
        evaluation = evaluate_centers(cast(KMeans, problem), x)
        return _make_state(x, evaluation, ONE_GRADIENT_CALL, done=jnp.bool_(False))

    def step(self, problem: Problem, state: LloydState, *, key: Array | None) -> LloydState:
        """Move each center to the mean of its points, and assign the points again."""
        problem = cast(KMeans, problem)
        centers = _move_to_means(problem.data, state.labels, state.x)
        evaluation = evaluate_centers(problem, centers)
        return _make_state(
            centers, evaluation, state.calls + ONE_GRADIENT_CALL, done=jnp.all(evaluation.labels == state.labels)
        )


def _make_state(centers: Float[Array, "k d"], evaluation: Pass, calls: Calls, done: Bool[Array, ""]) -> LloydState:
    gradient_norm = trees.norm(evaluation.gradient)
    return LloydState(centers, calls, evaluation.labels, value=evaluation.value, gradient_norm=gradient_norm, done=done)


def lloyd() -> Lloyd:
    """Lloyd's algorithm for a `KMeans` problem; the initial point is an array of k centers, of shape (k, d).

    A step moves each center to the mean of its points. It takes one pass over the data, which also gives value and
    gradient of the new centers, and counts as one gradient. The run ends when a step has not changed any assignment:
    then the centers are the means of their points. A center without points does not move.
    """
    return Lloyd()


def k_means_plus_plus(key: Array | int, data: ArrayLike, k: int) -> Float[Array, "k d"]:
    """Choose `k` initial centers among the rows of `data` by k-means++, with one candidate for each center.

    **Arguments:** `key` — a key of `jax.random`, or a seed; `data` of shape (n, d), real; `k` from 1 to n.

    If `data` has fewer than `k` different rows, the remaining centers are drawn uniformly.

    **Raises:** `InputError` for data of another kind, and for `k` out of range.

    **Source:** Arthur and Vassilvitskii (2007), Section 2.2. scikit-learn has another variant, which draws several
    candidates for each center and keeps the best one.
    """
    points = _as_points("data", data)
    check_count("k", k, 1)
    if k > len(points):
        raise InputError("k", got=k, expected=f"at most the number of points, {len(points)}")
    return _draw_seeds(as_random_key(key, "k-means++"), jnp.asarray(points), k=int(k))


@functools.partial(AdaptiveEffortJit, static=("k",), runs_once=True)
def _draw_seeds(key: Array, data: Float[Array, "n d"], *, k: int) -> Float[Array, "k d"]:
    """Draw k rows: the first uniformly, each other in proportion to its squared distance from the nearest so far."""

    def distances_from(row: Int[Array, ""]) -> Float[Array, " n"]:
        return _squared_distances(data, data[row][None])[:, 0]

    def draw_next(min_distances: Float[Array, " n"], key: Array) -> tuple[Float[Array, " n"], Int[Array, ""]]:
        # Once every point coincides with a seed, the draw is uniform.
        logits = jnp.where(jnp.max(min_distances) > 0, jnp.log(min_distances), 0.0)
        row = jax.random.categorical(key, logits)
        return jnp.minimum(min_distances, distances_from(row)), row

    first_key, *other_keys = jax.random.split(key, k)
    first_row = jax.random.randint(first_key, (), 0, len(data))
    if not other_keys:
        return data[first_row][None]
    _, other_rows = jax.lax.scan(draw_next, distances_from(first_row), jnp.stack(other_keys))
    return data[jnp.concatenate([first_row[None], other_rows])]


def assign(centers: ArrayLike, data: ArrayLike) -> Int[Array, " n"]:
    """Return the index of the nearest center for each row of `data`. Ties go to the first center.

    **Raises:** `InputError` for arrays that are not real or whose shapes are not (k, d) and (n, d).
    """
    data = _as_points("data", data)
    centers = _as_points("centers", centers)
    if centers.shape[1] != data.shape[1]:
        raise InputError(
            "centers", got=trees.describe_array(centers), expected=f"rows of length {data.shape[1]}, as the data have"
        )
    return _find_nearest(jnp.asarray(centers), jnp.asarray(data))


@jax.jit
def _find_nearest(centers: Float[Array, "k d"], data: Float[Array, "n d"]) -> Int[Array, " n"]:
    return jnp.argmin(_squared_distances(data, centers), axis=1).astype(jnp.int32)


def _squared_distances(data: Float[Array, "n d"], centers: Float[Array, "k d"]) -> Float[Array, "n k"]:
    dtype = jnp.promote_types(trees.real_dtype(centers), data.dtype)
    return jnp.sum((data.astype(dtype)[:, None] - centers.astype(dtype)) ** 2, axis=-1)


def _as_points(name: str, points: ArrayLike) -> Float[Array, "rows d"]:
    return as_floats(name, points, "a real floating array of shape (rows, d)", ndim=2)


def _check_centers(name: str, centers: Array, data: Float[Array, "n d"]) -> None:
    """Raise `InputError` unless the centers are a real array with the data's columns, and at most as many rows."""
    n, d = np.shape(data)
    is_real_matrix = hasattr(centers, "dtype") and jnp.issubdtype(centers.dtype, jnp.floating) and centers.ndim == 2
    if not is_real_matrix or centers.shape[1] != d or not 1 <= centers.shape[0] <= n:
        expected = f"centers: a real floating array of shape (k, {d}), k from 1 to {n}"
        raise InputError(name, got=trees.describe_array(centers), expected=expected)
