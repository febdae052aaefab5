"""Transductive few-shot learning: label all points at once from a few labeled examples of each class.

Finds assignments s_p (rows of the simplex) and prototypes m_k that lower

    Σ_p Σ_k s_pk a_pk − (λ/2) Σ_pq w_pq s_pᵀs_q + Σ_pk s_pk log s_pk

where a_pk grows with the distance of point p from m_k, and w links each point to its nearest neighbors. Labeled points
keep their class. In turn,

    m_k ← the mean of the points of class k, or the place of highest density near it, or the surest point
    s_p ← softmax(−a_p + λ Σ_q w_pq s_q),   for all points at once, until they settle

| paper                 | here                                             |
|-----------------------|--------------------------------------------------|
| λ                     | `smoothness`; 0 gives k-means and k-modes        |
| SLK-Means, MS, BO     | `prototypes`: "means", "shifts", "modes"         |
| k, with itself        | `neighbors`, without                             |

Source: I. M. Ziko, M. Boudiaf, J. Dolz, E. Granger and I. Ben Ayed, *Transductive Few-Shot Learning: Clustering is All
You Need?* (2021) (arXiv 2106.09516), the SLK algorithms.

Guarantee: the updates of s never raise the energy, for fixed prototypes.

Departures: where a plain update would raise the energy, as it can since w is not positive semidefinite, a damped one is
taken: softmax((−a + λWs + λδ log s)/(1 + λδ)), with δ the most links of a point. The authors' code has no such test,
and the factor ½ of the energy is missing there. Labeled points keep their class in every update; there they do so at
the start alone. Their links lead one way; here w is made symmetric, and each point is also linked to itself.

Use it for features of a trained network, where the classes are groups. Distances are those of directions from the
center; with `directions=False` of the points themselves, in units of their standard deviation.

Directions and prototypes do not suit all data, such as groups in a row. Outside `jit` the answer is therefore compared
with that of the nearest labeled point, and replaced where it loses. For up to eight columns it is also replaced by
labels that spread along a graph, where these clearly suit the points better.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from typing import NamedTuple, Unpack, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_float64, as_floats, detached
from ..core.compilation.compiling import AdaptiveEffortJit
from ..core.errors import (
    InputError,
    check_choice,
    check_count,
    check_flag,
    check_nonnegative,
    is_inside_jax_transform,
    is_traced,
)
from ..core.results.result import Quality, Result
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running._host_loop import run_host_loop
from ..core.running._job import accepts_run_options, current_stop_reason, stop_flags, termination_from_flags
from ..core.running.options import WatchOptions, check_options
from ..parts.balancing import balance

__all__ = ["FewShot", "transductive_few_shot"]

PROTOTYPES = ("means", "shifts", "modes")
_EXPECTED_POINTS = "a real array of shape (n, d)"

# The inner loop over the assignments, and the outer one over the prototypes, end at these relative changes of energy.
_ASSIGNMENT_TOLERANCE = 1e-7
_PROTOTYPE_TOLERANCE = 1e-4
_MAX_ASSIGNMENT_UPDATES = 300

_MEAN_SHIFT_TOLERANCE = 1e-5  # the step that ends a mean shift; the features have norms of about 1
_MIN_CONFIDENCE_RATIO = 1.1  # mean scores below this multiple of 1 / classes are hardly more than guesses
_NEIGHBOR_BATCH_SIZE = 256  # rows of the distance matrix that are in memory at once
_WORK_PER_CHUNK = 2**26  # points times classes times features, summed over the steps between two checks for Ctrl-C


class FewShot(Result, eqx.Module):
    """What `transductive_few_shot` found.

    **Fields:** `labels`, the class of each point; `scores`, the soft assignments, of shape (n, classes), rows that sum
    to 1; `prototypes`, of shape (classes, d), as the features were compared: centered and scaled; `energy`, at the end;
    `steps`, how often the prototypes were moved; `is_settled`, whether the energy had come to rest; `interrupted`,
    whether Ctrl-C ended the run; `replaced`, a sentence if the labels and scores are not those of the prototypes,
    because these did not suit the points. `x` is the labels.

    The scores can be confident where the features say nothing of the classes: `few_shot_accuracy` estimates the
    accuracy. With 20 labels or more, it is no success if held-out ones are predicted no better than by guessing.
    """

    labels: Int[Array, " n"]
    scores: Float[Array, "n classes"]
    prototypes: Float[Array, "classes d"]
    energy: Float[Array, ""]
    steps: Int[Array, ""]
    is_settled: bool | Array = True
    interrupted: bool = eqx.field(static=True, default=False, kw_only=True)
    out_of_time: bool = eqx.field(static=True, default=False, kw_only=True)
    replaced: str = eqx.field(static=True, default="", kw_only=True)
    _doubt: str = eqx.field(static=True, default="", kw_only=True)
    _is_outdone: bool = eqx.field(static=True, default=False, kw_only=True)  # by guessing, as `_doubt` then says

    x = property(lambda self: self.labels)

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("label-propagation",) if self.replaced else ("transductive-few-shot",)

    @property
    def status(self) -> Status:
        """How the run ended. It has converged if the energy has settled, unless the labels are mere guesses."""
        unsettled_ending = termination_from_flags(self.interrupted, self.out_of_time) or Ending.STEP_LIMIT
        settled_ending = Ending.POOR_FIT if self._is_outdone else Ending.CONVERGED
        code = jnp.where(self.is_settled, settled_ending.value, unsettled_ending.value)
        return Status(code, self.steps, NO_STOPPING_RULE, solver="transductive_few_shot")

    @property
    def quality(self) -> Quality | None:
        """The mean confidence of the labels, compared with that of equal scores."""
        if is_traced(self.scores) or self.scores.ndim > 2:
            return None
        confidence = float(np.mean(np.max(self.scores, axis=1)))
        chance = 1 / self.scores.shape[1]
        return Quality("mean score of the labels", confidence, chance, "guessing", higher_is_better=True)

    @property
    def warnings(self) -> tuple[str, ...]:
        """A sentence if the prototypes were replaced, the labels are unchecked, or the scores are near guesses."""
        if self.replaced or self._doubt:
            return tuple(message for message in (self.replaced, self._doubt) if message)
        quality = self.quality
        if quality is not None and quality.value < min(_MIN_CONFIDENCE_RATIO * quality.baseline, 1):
            return ("the scores of all classes are nearly equal: the features may not tell them apart",)
        return ()

    def __str__(self) -> str:
        return self.summary()


@accepts_run_options
def transductive_few_shot(
    X: ArrayLike,
    y: ArrayLike,
    classes: int | None = None,
    *,
    prototypes: str = "means",
    smoothness: float = 0.7,
    neighbors: int = 2,
    center: ArrayLike | None = None,
    directions: bool = True,
    corrected: bool = False,
    standardize: bool | None = None,
    steps: int = 100,
    **options: Unpack[WatchOptions],
) -> FewShot:
    """Label points from a few labeled ones among them (Ziko et al. 2021).

    **Arguments:**
    - `X`, of shape (n, d): all points, labeled or not.
    - `y`, of shape (n,): the classes 0, 1, …, and −1 where it is not known. With −1 everywhere the points are
      clustered, from `classes` of them that are far from each other.
    - `classes`: how many there are; by default the largest label plus one.
    - `prototypes`: "means", "shifts" or "modes".
    - `smoothness`: λ ≥ 0, the reward for neighbors that have the same class.
    - `neighbors`: the number of nearest neighbors that each point is linked to.
    - `center`: the mean of the features, of shape (d,), from the classes that the network was trained on; by default
      that of `X`.
    - `directions`: whether features are compared by their directions from the center.
    - `corrected`: whether the unlabeled points are moved to have the mean of the labeled ones.
    - `standardize`: whether each column counts in units of its own standard deviation; by default if their units seem
      to differ and no `center` is given.
    - `steps`: the maximum number of steps.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    It can be used under `jit` and `vmap`, there with `classes`. A traced `X` or `center` is taken as it is.

    **Returns:** a `FewShot` with the labels and scores of all points.

    **Raises:** `InputError` for data and numbers that cannot be used, and a class without a labeled point.

    **Example:** Label 178 wines from three labeled ones of each class.

    ```pycon
    >>> import numpy as np
    >>> from sklearn.datasets import load_wine
    >>> import fallline as fl
    >>> X, y = load_wine(return_X_y=True)
    >>> known = np.concatenate([np.flatnonzero(y == k)[:3] for k in range(3)])
    >>> labels = np.full(len(y), -1)
    >>> labels[known] = y[known]
    >>> result = fl.clustering.transductive_few_shot(X, labels)
    >>> print(f"accuracy {np.mean(result.labels == y):.2f}")
    accuracy 0.94
    ```
    """
    check_options(options, WatchOptions)
    points = as_floats("X", X, _EXPECTED_POINTS, ndim=2)
    point_count, dimension = points.shape
    labels = as_labels(y, point_count)
    check_choice("prototypes", prototypes, PROTOTYPES)
    check_nonnegative("smoothness", smoothness)
    check_count("neighbors", neighbors, 1)
    check_count("steps", steps, 1)
    check_flag("directions", directions)
    check_flag("corrected", corrected)
    if neighbors >= point_count:
        raise InputError("neighbors", got=neighbors, expected=f"fewer than the {point_count} points")
    classes = _count_classes(classes, labels, point_count)
    points = _center_points(X, points, center, standardize)

    solve = functools.partial(_solve, points, labels, smoothness, classes, prototypes, neighbors, directions, corrected)
    if is_inside_jax_transform():
        return solve(steps, None).result

    # The state is None until the first chunk of steps has run. A step takes about a tenth of the allowed updates.
    work_per_step = point_count * classes * (dimension + _MAX_ASSIGNMENT_UPDATES // 10)
    final_state = run_host_loop(
        "transductive_few_shot",
        cast(_SoFar | None, None),
        lambda state, until: solve(until, state),
        int(steps),
        chunk=max(_WORK_PER_CHUNK // work_per_step, 1),
        count=lambda state: int(state.result.steps) if state else 0,
        is_done=lambda state: bool(state and state.result.is_settled),
        compute_metrics=lambda state: {"energy": float(state.result.energy) if state else math.nan},
        get_point=lambda state: state.result.x if state else None,
        template=lambda: jax.eval_shape(lambda: solve(steps, None)),
    ).state
    if final_state is None:
        final_state = solve(0, None)

    result = dataclasses.replace(final_state.result, **stop_flags())
    if current_stop_reason():
        return result
    return _check_against_baseline(result, np.asarray(points, np.float64), np.asarray(labels), directions)


def _center_points(
    X: ArrayLike, points: Float[Array, "n d"], center: ArrayLike | None, standardize: bool | None
) -> Float[Array, "n d"] | Float[np.ndarray, "n d"]:
    """Center the points, and standardize their columns if needed.

    **Arguments:**
    - `X`: the caller's array, which may have more digits than its converted copy `points`.
    - `center`: the point to subtract. None means a robust estimate, or the plain mean if the inputs are traced.
    - `standardize`: None standardizes if the columns seem to have different units and no `center` is given. Traced
      inputs are never standardized.
    """
    dimension = points.shape[1]
    expected_center = f"a real array of shape ({dimension},)"

    # The center is converted here only to check it.
    if center is not None and as_floats("center", center, expected_center, ndim=1).shape != (dimension,):
        raise InputError("center", got=trees.describe_array(center), expected=expected_center)
    if standardize is not None:
        check_flag("standardize", standardize)

    # Estimating a robust center, or the scales of the columns, is done in NumPy and needs concrete arrays.
    needs_estimates = center is None or bool(standardize)
    if needs_estimates and not is_traced((X, center)):
        # Work in 64 bits, so that subtracting a large center costs no digits. In half precision, `X` has no more digits
        # than `points`.
        is_half_precision = points.itemsize < 4
        points_float64 = np.asarray(points, float) if is_half_precision else as_float64("X", X, _EXPECTED_POINTS)

        scaling = balance(points_float64, standardize)
        if center is not None:
            scaling = dataclasses.replace(scaling, center=np.asarray(center, float))
        return scaling(points_float64).astype(points.dtype)

    # What remains are traced inputs, or a given center without standardization.
    if standardize:
        raise InputError("standardize", got=True, expected="None under jit and vmap: standardize X before")
    if center is None:
        return points - jnp.mean(points, axis=0)
    return points - jnp.asarray(center)


def _check_against_baseline(
    result: FewShot, points: Float[np.ndarray, "n d"], labels: Int[np.ndarray, " n"], directions: bool
) -> FewShot:
    """Return `result`, with its labels and scores replaced if another method labels the points better.

    The other methods are label propagation on a neighbor graph, and copying the class of the nearest labeled point. The
    field `replaced` then gives the reason. If too few labels are known to compare the methods, the field `_doubt` may
    get a warning.

    `labels` is −1 for an unlabeled point. The flag `directions` says whether the prototypes saw normalized points.
    """
    # The import is here because SciPy loads slowly.
    from ._nearest_labeled import find_better_labeling, guessing_warning, unchecked_labels_warning

    # Scale all coordinates into [−1, 1].
    points = points / (np.max(np.abs(points)) or 1.0)

    # Rebuild the features that the prototypes saw.
    features = points
    if directions:
        norms = np.linalg.norm(points, axis=1, keepdims=True)
        features = points / np.where(norms > 0, norms, 1)

    replacement = find_better_labeling(np.asarray(result.labels), points, labels, features)
    if replacement is not None:
        scores = jax.device_put(replacement.scores.astype(result.scores.dtype))
        predictions = jax.device_put(np.argmax(replacement.scores, axis=1).astype(result.labels.dtype))
        result = dataclasses.replace(result, labels=predictions, scores=scores, replaced=replacement.reason)

    shortfall = guessing_warning(points, labels, features)
    warning = shortfall or unchecked_labels_warning(np.asarray(result.labels), points, labels)
    return dataclasses.replace(result, _doubt=warning, _is_outdone=bool(shortfall))


class _SoFar(NamedTuple):
    """What a checkpoint holds: the result so far, and each point's neighbors with their squared distances."""

    result: FewShot
    graph: tuple[Array, Array]


class _Assignments(NamedTuple):
    """Soft assignments s, with what an update needs of them. W is the matrix of the links between neighbors."""

    s: Float[Array, "n classes"]
    log_s: Float[Array, "n classes"]
    neighbor_votes: Float[Array, "n classes"]  # W s
    energy: Float[Array, ""]


class _AssignmentLoop(NamedTuple):
    """The state of the inner loop, which updates the assignments for fixed prototypes."""

    assignments: _Assignments
    is_damped: Array  # whether the next update is damped
    is_running: Array
    updates: Array


class _PrototypeLoop(NamedTuple):
    """The state of the outer loop, which moves the prototypes."""

    prototypes: Float[Array, "classes d"]
    scores: Float[Array, "n classes"]
    energy: Float[Array, ""]
    is_running: Array
    steps: Array


class _AssignmentProblem(NamedTuple):
    """The parts of the energy that do not depend on the prototypes."""

    is_labeled: Array
    one_hot_labels: Float[Array, "n classes"]
    neighbors: Int[Array, "n k"]
    smoothness: float | Array
    damping: Float[Array, ""]  # the smoothness times the largest number of links of a point

    def evaluate(self, logits: Float[Array, "n classes"], costs: Float[Array, "n classes"]) -> _Assignments:
        """Turn logits into soft assignments s, and compute their energy Σ s (costs − (λ/2) W s + log s).

        λ is the smoothness, and W is the symmetrized matrix of the links to neighbors, plus the identity. Labeled
        points keep their class.
        """
        s = jnp.where(self.is_labeled[:, None], self.one_hot_labels, jax.nn.softmax(logits, axis=1))
        log_s = jnp.log(jnp.maximum(s, jnp.finfo(costs.dtype).tiny))

        outgoing_votes = jnp.sum(s[self.neighbors], axis=1)
        incoming_votes = jnp.zeros_like(s).at[self.neighbors].add(s[:, None])
        neighbor_votes = (outgoing_votes + incoming_votes) / 2 + s

        energy = jnp.sum(s * (costs - self.smoothness / 2 * neighbor_votes + log_s))
        return _Assignments(s, log_s, neighbor_votes, energy)

    def solve(self, costs: Float[Array, "n classes"]) -> _Assignments:
        """Update the soft assignments s until their energy settles, for fixed `costs` of each point and class.

        The update is s ← softmax((−costs + λ W s + δ log s) / (1 + δ)), with λ the smoothness and W s the neighbors'
        votes. Normally δ = 0. An update that would raise the energy is rejected, and repeated with δ = `damping`, which
        cannot raise it.
        """

        def update(loop: _AssignmentLoop) -> _AssignmentLoop:
            """Try one update of all points at once."""
            current = loop.assignments
            damping = jnp.where(loop.is_damped, self.damping, 0)
            logits = (-costs + self.smoothness * current.neighbor_votes + damping * current.log_s) / (1 + damping)
            trial = self.evaluate(logits, costs)

            is_accepted = loop.is_damped | (trial.energy <= current.energy)
            is_changing = jnp.abs(trial.energy - current.energy) > _ASSIGNMENT_TOLERANCE * jnp.abs(trial.energy)
            return _AssignmentLoop(
                assignments=jax.tree.map(functools.partial(jnp.where, is_accepted), trial, current),
                is_damped=~is_accepted,
                is_running=~is_accepted | is_changing,
                updates=loop.updates + is_accepted,
            )

        # Without smoothness the points are independent, and the first assignments are optimal.
        start = _AssignmentLoop(
            assignments=self.evaluate(-costs, costs),
            is_damped=jnp.bool_(False),
            is_running=jnp.asarray(self.smoothness > 0),
            updates=jnp.int32(0),
        )
        end = jax.lax.while_loop(lambda loop: loop.is_running & (loop.updates < _MAX_ASSIGNMENT_UPDATES), update, start)
        return end.assignments


@functools.partial(AdaptiveEffortJit, static=("classes", "kind", "neighbor_count", "directions", "corrected"))
def _solve(
    points: Float[Array, "n d"],
    labels: Int[Array, " n"],
    smoothness: float | Array,
    classes: int,
    kind: str,
    neighbor_count: int,
    directions: bool,
    corrected: bool,
    max_steps: int | Array,
    previous: _SoFar | None,
) -> _SoFar:
    """Move the class prototypes and update the soft assignments in turn, until the energy settles or `max_steps`.

    **Arguments:**
    - `labels`: the class of each point, or −1 for an unlabeled point.
    - `kind`: what a prototype is. It is the class's mean ("means"), the peak of its density that mean shift finds
      ("shifts"), or its point with the highest soft assignment ("modes").
    - `directions`: whether each point is scaled to unit length.
    - `corrected`: whether the unlabeled points are shifted to the mean of the labeled ones.
    - `previous`: the return value of an earlier call to continue, or None. `max_steps` includes its steps.

    Return the result together with the neighbor graph.
    """
    is_labeled = labels >= 0
    features = _normalize_features(points, is_labeled, directions, corrected)
    graph = _find_neighbors(features, neighbor_count) if previous is None else previous.graph
    neighbors, neighbor_squared_distances = graph

    # The Gaussian kernel is exp(−distance² / width). The width must stay positive even if all distances are 0.
    width = jnp.maximum(2 * jnp.mean(neighbor_squared_distances), jnp.finfo(points.dtype).tiny)

    one_hot_labels = jax.nn.one_hot(labels, classes, dtype=features.dtype)

    # A damping of smoothness × the largest degree in the symmetrized graph ensures that an update lowers the energy.
    incoming_links = jnp.zeros(len(features), features.dtype).at[neighbors].add(1.0)
    damping = smoothness * (neighbor_count + jnp.max(incoming_links)) / 2
    problem = _AssignmentProblem(is_labeled, one_hot_labels, neighbors, smoothness, damping)

    def assign(prototypes: Float[Array, "classes d"]) -> tuple[Float[Array, "n classes"], Array]:
        """Return the soft assignments and their energy, for costs that grow with the distance from each prototype."""
        squared_distances = jnp.sum((features[:, None] - prototypes) ** 2, axis=2)
        costs = squared_distances if kind == "means" else -jnp.exp(-squared_distances / width)
        solution = problem.solve(costs)
        return solution.s, solution.energy

    def step(loop: _PrototypeLoop) -> _PrototypeLoop:
        """Move the prototypes, reassign the points, and go on if the energy has changed noticeably."""
        prototypes = _move_prototypes(kind, features, is_labeled, loop.prototypes, loop.scores, width)
        scores, energy = assign(prototypes)
        is_changing = jnp.abs(energy - loop.energy) > _PROTOTYPE_TOLERANCE * jnp.abs(energy)
        return _PrototypeLoop(prototypes, scores, energy, is_changing, loop.steps + 1)

    if previous is None:
        # Start from the means of the labeled points. Without labels, start from points that are far apart.
        prototypes = _class_means(features, one_hot_labels, fallback=_farthest_points(features, classes))
        scores, energy = assign(prototypes)
        start = _PrototypeLoop(prototypes, scores, energy, is_running=jnp.bool_(True), steps=jnp.int32(0))
    else:
        last_result, _ = previous
        start = _PrototypeLoop(
            last_result.prototypes,
            last_result.scores,
            last_result.energy,
            is_running=jnp.bool_(True),
            steps=last_result.steps,
        )

    end = jax.lax.while_loop(lambda loop: loop.is_running & (loop.steps < max_steps), step, start)
    result = FewShot(
        labels=jnp.argmax(end.scores, axis=1),
        scores=end.scores,
        prototypes=end.prototypes,
        energy=end.energy,
        steps=end.steps,
        is_settled=~end.is_running,
    )
    return _SoFar(result=result, graph=graph)


def _normalize_features(
    points: Float[Array, "n d"], is_labeled: Array, directions: bool, corrected: bool
) -> Float[Array, "n d"]:
    """Scale centered points: each to unit length with `directions`, and otherwise all to a mean squared length of 1.

    With `corrected`, the unlabeled points are then shifted to have the same mean as the labeled ones.
    """
    tiny = jnp.finfo(points.dtype).tiny
    points = points / jnp.maximum(jnp.max(jnp.abs(points)), tiny)  # so that no square overflows
    if directions:
        features = points / jnp.maximum(jnp.linalg.norm(points, axis=1, keepdims=True), tiny)
    else:
        features = points / jnp.sqrt(jnp.maximum(jnp.mean(jnp.sum(points**2, axis=1)), tiny))
    if not corrected:
        return features

    labeled_mean = jnp.mean(features, axis=0, where=is_labeled[:, None])
    unlabeled_mean = jnp.mean(features, axis=0, where=~is_labeled[:, None])

    # Labeled points are not shifted. Without any label there is no target mean, so no point is.
    is_unshifted = is_labeled[:, None] | ~jnp.any(is_labeled)
    return jnp.where(is_unshifted, features, features + (labeled_mean - unlabeled_mean))


def _move_prototypes(
    kind: str,
    features: Float[Array, "n d"],
    is_labeled: Array,
    prototypes: Float[Array, "classes d"],
    scores: Float[Array, "n classes"],
    width: Float[Array, ""],
) -> Float[Array, "classes d"]:
    """Compute new prototypes of this `kind` from the soft assignments `scores`. `width` is that of the mean shift."""
    if kind == "modes":
        # Take the point with the highest score. Those of labeled points are fixed at 1, so they do not compete.
        is_excluded = is_labeled[:, None] & ~jnp.all(is_labeled)
        return features[jnp.argmax(jnp.where(is_excluded, 0, scores), axis=0)]

    membership = jax.nn.one_hot(jnp.argmax(scores, axis=1), len(prototypes), dtype=features.dtype)
    if kind == "means":
        return _class_means(features, membership, fallback=prototypes)
    return _mean_shift(features, prototypes, membership, width)


def _class_means(
    features: Float[Array, "n d"], membership: Float[Array, "n classes"], fallback: Float[Array, "classes d"]
) -> Float[Array, "classes d"]:
    """Return the mean of each class, or its row of `fallback` if it has no points."""
    sizes = jnp.sum(membership, axis=0)[:, None]
    return jnp.where(sizes > 0, membership.T @ features / jnp.maximum(sizes, 1), fallback)


def _find_neighbors(points: Float[Array, "n d"], count: int) -> tuple[Int[Array, "n k"], Float[Array, "n k"]]:
    """Return the indices of the `count` nearest other points of each point, and their squared distances."""
    squared_norms = jnp.sum(points**2, axis=1)

    def search_row(i: Array) -> tuple[Array, Array]:
        squares = squared_norms + squared_norms[i] - 2 * jnp.matmul(points, points[i], precision="highest")
        squares = squares.at[i].set(jnp.inf)
        _, nearest = jax.lax.top_k(-squares.astype(jnp.float32), count)  # in 64 bits XLA sorts the whole row
        return nearest, jnp.maximum(squares[nearest], 0)

    return jax.lax.map(search_row, jnp.arange(len(points)), batch_size=_NEIGHBOR_BATCH_SIZE)


def _mean_shift(
    points: Float[Array, "n d"], prototypes: Float[Array, "k d"], membership: Float[Array, "n k"], width: Array
) -> Float[Array, "k d"]:
    """Move each prototype to a mode of its class's density by mean shift, with the kernel exp(−distance² / width).

    `membership` has the one-hot class of each point. The loop's state is (prototypes, size of the last move).
    """

    def shift(state: tuple[Array, Array]) -> tuple[Array, Array]:
        """Move to the kernel-weighted means, and return them with the largest change of a coordinate."""
        current, _ = state
        squared_distances = jnp.sum((points[:, None] - current) ** 2, axis=2)
        weights = membership * jnp.exp(-squared_distances / width)
        totals = jnp.sum(weights, axis=0)[:, None]

        # A prototype without any weight stays where it is.
        means = jnp.where(totals > 0, weights.T @ points / jnp.where(totals > 0, totals, 1), current)
        return means, jnp.max(jnp.abs(means - current))

    def is_moving(state: tuple[Array, Array]) -> Array:
        _, last_change = state
        return last_change > _MEAN_SHIFT_TOLERANCE

    modes, _ = jax.lax.while_loop(is_moving, shift, (prototypes, jnp.asarray(jnp.inf, points.dtype)))
    return modes


def _farthest_points(points: Float[Array, "n d"], count: int) -> Float[Array, "k d"]:
    """Choose `count` points, each the farthest from the origin and from the points that were chosen before it."""

    def choose(squared_distances: Array, _: None) -> tuple[Array, Array]:
        point = points[jnp.argmax(squared_distances)]
        return jnp.minimum(squared_distances, jnp.sum((points - point) ** 2, axis=1)), point

    _, chosen = jax.lax.scan(choose, jnp.sum(points**2, axis=1), length=count)
    return chosen


def as_labels(y: ArrayLike, n: int) -> Int[Array, " n"]:
    """Check that `y` has a class from 0 on, or −1 for an unknown one, for each of `n` points. Return it as an array."""
    expected = f"whole numbers of shape ({n},): a class from 0 on, or −1"
    try:
        labels = cast(Array, y) if is_traced(y) else np.asarray(detached(y))
    except ValueError:  # rows of different lengths
        raise InputError("y", got=type(y).__name__, expected=expected) from None
    if labels.shape != (n,) or not jnp.issubdtype(labels.dtype, jnp.integer):
        raise InputError("y", got=trees.describe_array(y), expected=expected)
    if not is_traced(labels) and labels.min() < -1:
        raise InputError("y", got=f"labels down to {labels.min()}", expected=expected)
    return jnp.asarray(labels, jnp.int32)


def _count_classes(classes: int | None, labels: Int[Array, " n"], point_count: int) -> int:
    """Check and return the number of classes: `classes`, or by default the largest label plus one.

    `labels` is −1 for an unlabeled point. If any point is labeled, every class needs a labeled point. Traced labels,
    under jit or vmap, cannot be inspected, so `classes` must then be given.
    """
    if classes is None:
        if is_traced(labels):
            raise InputError("classes", got=None, expected="their number, under jit and vmap")
        classes = int(labels.max()) + 1
        if classes == 0:
            raise InputError("classes", got=None, expected="their number, where no point has a label")
    check_count("classes", classes, 1)
    if classes > point_count:
        raise InputError("classes", got=classes, expected=f"at most the {point_count} points")

    if not is_traced(labels) and np.any(np.asarray(labels) >= 0):
        expected = f"a labeled point for each of {classes} classes"
        missing_classes = set(range(classes)) - set(np.asarray(labels).tolist())
        if missing_classes:
            raise InputError("y", got=f"no labeled point of class {min(missing_classes)}", expected=expected)
        if int(labels.max()) >= classes:
            raise InputError("y", got=f"a label {int(labels.max())}", expected=expected)
    return int(classes)
