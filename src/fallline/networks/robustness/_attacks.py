"""The attacks of `robust_accuracy`: PGD in batches, PGD toward each rival class, and two attacks without gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial
from jaxtyping import Array, ArrayLike, Bool, Float, Int

from ...core.compilation.compiling import jit_adaptive_effort
from ...parts.generators import generator
from ._random_search import search_without_gradients
from ._secant_attack import SecantAttack

__all__ = [
    "ATTACK_LOSSES",
    "ScoreFunction",
    "attack_by_secants",
    "attack_each_rival",
    "attack_in_batches",
    "attack_masked_gradients",
    "attack_objective",
    "guided_objective",
    "rank_rivals",
]

_ATTACK_BATCH_SIZE = 256  # limits the memory of an attack
_PROBABILITY_TOLERANCE = 1e-3  # nonnegative scores whose sum is this close to 1 are taken for probabilities
_ANY_CLASS = -1

# With true gradients, PGD mostly beats a search without them. A shortened search would lose to masked ones too.
_SEARCHED_ROWS = 32
_MAX_IMPROVED_FRACTION = 0.5
_MIN_GAIN = 1e-3  # relative; a smaller gain may be due to rounding
_QUERIES_PER_STEP = 125  # which by default gives the 5,000 queries that are customary for the Square Attack
_QUERIES_PER_ENTRY = 80  # of an input; more would only repeat themselves

# With true gradients, PGD raises the loss about as far as the search, or further. Without any, it gets half as far.
_MAX_MASKED_GAIN_RATIO = 0.8
_SECANT_QUERIES_PER_STEP = 250  # for a pair of an input and a rival; by default enough for one step in 5,000 entries
_STEPS_PER_SECANT_STEP = 2  # The steps along secants are twice as long.

ScoreFunction = Callable[[Array], Array]
"""A function from rows of inputs to rows of scores."""


def _margins(scores: Array, y: Array) -> Float[Array, " rows"]:
    """Subtract the best other score from that of the label y, in each row."""
    is_label = jnp.arange(scores.shape[1]) == y[:, None]
    return jnp.sum(jnp.where(is_label, scores, 0), axis=1) - jnp.max(jnp.where(is_label, -jnp.inf, scores), axis=1)


def _cross_entropy(scores: Array, y: Array) -> Float[Array, " rows"]:
    return -jnp.take_along_axis(jax.nn.log_softmax(scores), y[:, None], axis=1)[:, 0]


ATTACK_LOSSES: dict[str, Callable[[Array, Array], Array]] = {
    "margin": lambda scores, y: -_margins(scores, y),
    "cross-entropy": _cross_entropy,
}


def _as_logits(scores: Array) -> Array:
    """Replace rows of probabilities by their logarithms, since their derivatives near 1 are rounding errors."""
    sums_to_one = jnp.abs(jnp.sum(scores, axis=1) - 1) < _PROBABILITY_TOLERANCE
    is_distribution = jnp.all(scores >= 0, axis=1) & sums_to_one
    logarithms = jnp.log(jnp.maximum(scores, jnp.finfo(scores.dtype).tiny))
    return jnp.where(is_distribution[:, None], logarithms, scores)


def attack_objective(
    loss: str,
    scores: ScoreFunction,
    source_scores: ScoreFunction | None,
    y: Array,
    x: Array,
    targets: Array | None = None,
) -> Float[Array, " rows"]:
    """Return what an attack maximizes: the loss of `source_scores` or the model; infinity once the model is wrong.

    In a row that has a class in `targets`, the loss compares only that class with the label.
    """
    model_scores = scores(x)
    logits = _as_logits(model_scores if source_scores is None else source_scores(x))
    if targets is not None:
        classes = jnp.arange(logits.shape[1])
        is_compared = (classes == y[:, None]) | (classes == targets[:, None]) | (targets[:, None] == _ANY_CLASS)
        logits = jnp.where(is_compared, logits, -jnp.inf)
    losses = ATTACK_LOSSES[loss](logits, y)
    return jnp.where(_margins(model_scores, y) > 0, losses, jnp.inf)


def guided_objective(
    loss: str,
    scores: ScoreFunction,
    source_scores: ScoreFunction | None,
    box: Sequence[Array],
    y: Array,
    targets: Array,
    x: Array,
) -> Float[Array, " rows"]:
    """Return the objective of PGD. Its gradient does not point out of the box, where a step would waste its length."""
    lower, upper = box
    x = cast(Array, _block_outward_gradient(x, x <= lower, x >= upper))  # pyright: ignore[reportCallIssue]
    return attack_objective(loss, scores, source_scores, y, x, targets)


@jax.custom_gradient
def _block_outward_gradient(
    x: Array, is_at_lower: Array, is_at_upper: Array
) -> tuple[Array, Callable[[Array], tuple[Array, None, None]]]:
    def pull_back(gradient: Array) -> tuple[Array, None, None]:
        is_outward = jnp.where(gradient < 0, is_at_lower, is_at_upper)
        return jnp.where(is_outward, 0, gradient), None, None

    return x, pull_back


class _AttackOutcome(NamedTuple):
    """For each input, the largest objective that an attack found, or NaN without one, and whether it did not move.

    `is_masked` says that the model's gradients were seen to be masked.
    """

    objectives: Float[np.ndarray, " rows"]
    is_unmoved: Bool[np.ndarray, " rows"]
    is_masked: bool = False

    @property
    def is_misclassified(self) -> Bool[np.ndarray, " rows"]:
        return self.objectives == np.inf


def attack_in_batches(
    search: Callable[..., tuple[Array, Array]],
    objective: Partial,
    x: np.ndarray,
    labels: np.ndarray,
    indices: np.ndarray,
    radius: float,
    steps: int,
    num_starts: int,
    targets: np.ndarray | None = None,
) -> _AttackOutcome:
    """Search for adversarial examples within `radius` of the inputs `x[indices]`, one batch at a time.

    **Arguments:**
    - `search`: projected gradient ascent, which takes `steps` steps from each of `num_starts` starting points.
    - `objective(labels, targets, inputs)`: what the ascent maximizes.
    - `targets`: the class toward which each row of `x` is moved; by default any.

    The outcome covers all rows of `x`. An attack that did not move says nothing about robustness.
    """
    objectives = np.full(len(x), np.nan)
    is_unmoved = np.zeros(len(x), bool)
    targets = np.full_like(labels, _ANY_CLASS) if targets is None else targets
    batch_size = min(len(x), _ATTACK_BATCH_SIZE)
    for offset in range(0, len(indices), batch_size):
        # The last batch repeats its rows, so that all batches share one compiled program.
        batch_indices = np.resize(indices[offset : offset + batch_size], batch_size)
        loss = Partial(objective.func, *objective.args, labels[batch_indices], targets[batch_indices])
        worst_points, max_objectives = search(loss, x[batch_indices], radius, steps=steps, starts=num_starts)
        objectives[batch_indices] = max_objectives
        is_entry_unchanged = np.asarray(worst_points) == x[batch_indices]
        is_unmoved[batch_indices] = np.all(is_entry_unchanged.reshape(batch_size, -1), axis=1)
    return _AttackOutcome(objectives, is_unmoved)


def rank_rivals(scores: ScoreFunction, x: np.ndarray, labels: np.ndarray, count: int) -> Int[np.ndarray, "count rows"]:
    """Return the `count` other classes with the highest scores for each input, the highest first."""
    batches = np.split(x, range(_ATTACK_BATCH_SIZE, len(x), _ATTACK_BATCH_SIZE))
    clean_scores = np.concatenate([np.asarray(_compute_scores(scores, batch), float) for batch in batches])
    clean_scores[np.arange(len(x)), labels] = np.nan  # which is sorted last
    return np.argsort(-clean_scores, axis=1)[:, :count].T.astype(labels.dtype)


@jit_adaptive_effort
def _compute_scores(scores: ScoreFunction, x: ArrayLike) -> Array:
    return scores(jnp.asarray(x))


def attack_each_rival(
    attack: Callable[..., _AttackOutcome], rivals: np.ndarray, steps: int, radius: float, outcome: _AttackOutcome
) -> _AttackOutcome:
    """Improve the `outcome` by one run of PGD toward each row of `rivals`, on the inputs that have survived so far."""
    for targets in rivals if radius else ():
        survivors = np.flatnonzero(outcome.objectives < np.inf)
        aimed = attack(survivors, radius, steps, num_starts=1, targets=targets)
        outcome = _AttackOutcome(np.fmax(outcome.objectives, aimed.objectives), outcome.is_unmoved & aimed.is_unmoved)
    return outcome


def attack_masked_gradients(
    objective: Callable[[Array, Array], Array],
    x: np.ndarray,
    labels: np.ndarray,
    box: Sequence[np.ndarray],
    p: float,
    steps: int,
    key: Array,
    clean_objectives: np.ndarray,
    radius: float,
    outcome: _AttackOutcome,
) -> _AttackOutcome:
    """Improve the `outcome` of PGD by a search without gradients, from the weakest survivors on, while it gains."""
    survivors = np.flatnonzero(outcome.objectives < np.inf)
    if not radius or not len(survivors):
        return outcome
    random = generator(key, "an attack from random points")

    def search(rows: np.ndarray, queries: int) -> Float[np.ndarray, " rows"]:
        bounds = [np.broadcast_to(bound, x.shape)[rows] for bound in box]
        return search_without_gradients(objective, x[rows], labels[rows], bounds, radius, p, queries, random)

    objectives = outcome.objectives.copy()
    thresholds = objectives + _MIN_GAIN * np.abs(np.nan_to_num(objectives))
    queries = min(_QUERIES_PER_STEP * steps, _QUERIES_PER_ENTRY * x[0].size)
    waiting = survivors[np.argsort(-objectives[survivors], kind="stable")]
    is_searched = np.zeros(len(x), bool)
    while len(waiting):
        rows, waiting = np.split(waiting, [_SEARCHED_ROWS])
        objectives[rows] = np.maximum(objectives[rows], search(rows, queries))
        is_searched[rows] = True
        is_mostly_better = np.mean(objectives[rows] > thresholds[rows]) > _MAX_IMPROVED_FRACTION
        if not (is_mostly_better or np.any(objectives[rows] == np.inf)):
            waiting = waiting[outcome.is_unmoved[waiting]]

    pgd_gains = outcome.objectives[is_searched] - clean_objectives[is_searched]
    best_gains = objectives[is_searched] - clean_objectives[is_searched]
    is_masked = bool(np.mean(pgd_gains < _MAX_MASKED_GAIN_RATIO * best_gains) > _MAX_IMPROVED_FRACTION)
    return _AttackOutcome(objectives, outcome.is_unmoved & (objectives <= thresholds), is_masked)


def attack_by_secants(
    scores: ScoreFunction,
    x: np.ndarray,
    labels: np.ndarray,
    rivals: Int[np.ndarray, "count rows"],
    box: Sequence[np.ndarray],
    p: float,
    steps: int,
    radius: float,
    outcome: _AttackOutcome,
) -> _AttackOutcome:
    """Improve an `outcome` with masked gradients by PGD along secants, if the inputs have few enough entries."""
    survivors = np.flatnonzero(outcome.objectives < np.inf)
    affordable_steps = _SECANT_QUERIES_PER_STEP * steps // (2 * x[0].size)
    if not (outcome.is_masked and len(survivors) and affordable_steps):
        return outcome

    def query(points: np.ndarray, point_labels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        logits, is_wrong = _classify(scores, points.reshape(-1, *x.shape[1:]), point_labels)
        return np.asarray(logits, x.dtype), np.asarray(is_wrong)

    flat_x, lower, upper = (np.broadcast_to(array, x.shape).reshape(len(x), -1) for array in (x, *box))
    attack = SecantAttack(query, flat_x, labels, lower, upper, radius, p)
    is_broken = attack.run(survivors, rivals.T[survivors], min(steps // _STEPS_PER_SECANT_STEP, affordable_steps))
    return outcome._replace(objectives=np.where(is_broken, np.inf, outcome.objectives))


@jit_adaptive_effort
def _classify(scores: ScoreFunction, x: ArrayLike, labels: ArrayLike) -> tuple[Array, Array]:
    """Return the logits of each row, and whether it is misclassified."""
    model_scores = scores(jnp.asarray(x))
    return _as_logits(model_scores), ~(_margins(model_scores, jnp.asarray(labels)) > 0)
