"""Joint alignment: the label of each item, such as its shift or rotation, from noisy differences of pairs.

Finds labels xᵢ ∈ {0, …, m − 1} from pairs that say yᵢⱼ ≈ xᵢ − xⱼ (mod m), by the projected power method for the
maximum-likelihood estimate. With zᵢ the unit vector of the label xᵢ it is max zᵀLz, where the m × m blocks

    Lᵢⱼ[α, β] = ℓᵢⱼ(α − β),      ℓᵢⱼ(d) = log P(yᵢⱼ | xᵢ − xⱼ = d)

are circulant. So L is never made: a Fourier transform over the labels turns it into one Hermitian matrix of the pairs
for each frequency, and a product takes time proportional to m times the number of pairs. Frequency 0 changes nothing
and is left out.

    start:  zᵢ ← P(μ n ẑᵢ),  ẑ a random column of the part of L that its leading eigenvectors make, one a frequency
    loop:   zᵢ ← P(μ Σⱼ Lᵢⱼ zⱼ)  for all i,      μ = c / σ_m(L)

P projects on the simplex. The answer is the largest entry of each zᵢ, after a last vote of the other items.

| paper        | here                                          |
|--------------|-----------------------------------------------|
| y, Ω         | `differences`, `first`, `second`              |
| m            | `labels`                                      |
| c            | `step_size`                                   |
| P₀           | `noise`                                       |

Source: Y. Chen and E. J. Candès, *The Projected Power Method: An Efficient Algorithm for Joint Alignment from Pairwise
Differences*, Communications on Pure and Applied Mathematics 71 (2018), Algorithm 1.

Guarantee: if each difference is correct with probability π₀ and else uniform, all labels are found in O(log n) steps
for π₀ > 2 √(1.01 log n / (mnp)), where a fraction p of the pairs is known; below nearly this limit no method can. The
theorem is for large n. Measured, 200 items need 1.5 times the limit.

Departures: the paper takes the best approximation of L of rank m, which has one eigenvector of each frequency where the
signal stands out. The column is multiplied by n, since otherwise the first points are nearly uniform. The paper has one
run. With images of digits one in three ended in a local maximum, so that here the likeliest answer of four counts.
Where pairs link only near items, whole stretches end up shifted; so groups of items are shifted last (`group_shifts`).

Use it for shifts of signals and images, rotations by a multiple of 360°/m, or a place on a grid. The scores may come
from any distribution of errors, or from the data, such as a cross-correlation. For angles without a grid, use
`phase_synchronization`.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Complex, Float, Int, PyTree

from ...core.compilation.compiling import QuickCompileJit, jit_run_once
from ...core.errors import check_count, check_positive
from ...core.results.result import Quality, Result
from ...core.results.status import Ending, Status
from ...core.running._job import accepts_run_options, current_stop_reason
from ...core.running.options import WatchOptions, check_options
from ...parts.endings import ended
from ...parts.generators import generator
from ...parts.prox import RowSimplex
from .group_shifts import Level, shift_groups
from .pair_scores import PairScores, make_score_operator, read_pair_scores
from .pairs import check_connected, compute_leading_eigenpair
from .projected_power import PowerRun, check_stopping_settings, run_power_iteration

__all__ = ["Aligned", "joint_alignment"]

_MAX_EXPECTED_ERRORS = 0.5  # with fewer expected wrong labels, the answer counts as right
_SIGNIFICANCE = 0.05  # the largest probability with which random pairs may fit as well
_MIN_EIGENVALUE_RATIO = 1e-3  # a frequency without signal must not make the step size infinite

# The factor that turns scores into log-likelihoods is found by bisection, on a sample of the pairs.
_SAMPLED_PAIRS = 2000
_MAX_INVERSE_TEMPERATURE = 1e3  # relative to the largest score; it makes a difference as good as certain
_BISECTIONS = 40

_MIN_DESIGN_EFFECT = 2  # Independent errors give estimates near 1, which chance rarely doubles.
_MAX_EXPONENT = 700  # exp overflows float64 a little above it


@dataclasses.dataclass(frozen=True, eq=False)
class Aligned(Result):
    """What `joint_alignment` found, a `Result`.

    **Fields:**
    - `x`: the labels, integers of shape (n,), relative to the first item, whose label is 0.
    - `agreement`: the fraction of the pairs whose most likely difference is that of x.
    - `doubts`: for each item the probability that its label is another one, alone or with a group of items that is
      shifted as a whole, if those of the others are correct. It follows from the distribution of errors, which is
      estimated from the answer if it is not given. Pairs that share the noise of their item count as fewer pairs.
    - `status`: how the run ended. "converged" only if fewer than half a label is expected to be wrong, and random pairs
      would hardly ever fit as well: two or three items have too few pairs for that.
    - `baseline`: the agreement of random labels, 1/m.
    """

    x: Int[np.ndarray, " n"]
    agreement: float
    doubts: Float[np.ndarray, " n"]
    status: Status
    baseline: float = math.nan
    warnings: tuple[str, ...] = ()

    @property
    def success(self) -> bool:
        """Whether the labels are almost certainly correct, which is tested at the step limit too."""
        return self.status.ending in (Ending.CONVERGED, Ending.STEP_LIMIT)

    @property
    def quality(self) -> Quality:
        return Quality("agreement", self.agreement, self.baseline, "random labels", higher_is_better=True)

    def __str__(self) -> str:
        wrong = f"{np.sum(self.doubts):.2g} of {len(self.x)} labels are expected to be wrong"
        return self.summary(str(self.status), f"{self.agreement:.0%} of the pairs agree", wrong)


@accepts_run_options
def joint_alignment(
    first: npt.ArrayLike,
    second: npt.ArrayLike,
    differences: npt.ArrayLike,
    labels: int | None = None,
    *,
    noise: npt.ArrayLike | None = None,
    step_size: float = 10.0,
    starts: int = 4,
    steps: int = 100,
    key: Array | int = 0,
    **options: Unpack[WatchOptions],
) -> Aligned:
    """Find the label of each item from noisy differences of pairs, modulo the number of labels (Chen and Candès 2018).

    **Arguments:**
    - `first`, `second`: the items of each pair, integers from 0, of shape (pairs,). Pairs may be missing, as long as
      the others connect all items.
    - `differences`: the label of the first item minus that of the second, as integers from 0 to m − 1 of shape
      (pairs,). Alternatively, the score of each difference 0, …, m − 1, as real numbers of shape (pairs, m). Scores are
      log-likelihoods up to a constant and a factor, or a substitute such as a cross-correlation.
    - `labels`: m, the number of possible labels, at least 2. It is not needed for scores.
    - `noise`: the probabilities of the errors 0, …, m − 1 of a difference, all above 0. By default all wrong
      differences are equally likely.
    - `step_size`: the step size of the projected power method, which the paper calls c. Larger values are safe.
    - `starts`: the number of runs from different initial points. The answer with the highest likelihood is returned.
    - `steps`: the maximum number of steps of a run.
    - `key`: a JAX PRNG key or an integer seed, for the initial point.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** an `Aligned`: `x`, `agreement`, `doubts`, `status`.

    **Raises:** `InputError` for pairs that contradict each other or do not connect all items, and where another
    argument cannot be used.

    **Example:** Recover 30 labels modulo 5 from their pairwise differences, of which 30% are replaced by random ones.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> truth = rng.integers(5, size=30)
    >>> first, second = np.triu_indices(30, 1)
    >>> differences = (truth[first] - truth[second]) % 5
    >>> differences = np.where(rng.random(len(first)) < 0.3, rng.integers(5, size=len(first)), differences)
    >>> result = fl.recovery.joint_alignment(first, second, differences, 5)
    >>> print(np.sum(result.x == (truth - truth[0]) % 5), "of 30 labels recovered")
    30 of 30 labels recovered
    ```
    """
    check_options(options, WatchOptions)
    i, j, scores = read_pair_scores(first, second, differences, labels, noise)
    check_positive("step_size", step_size)
    check_count("starts", starts, 1)

    check_stopping_settings(tolerance=0.0, steps=steps)
    item_count = int(max(i.max(), j.max())) + 1
    pair_count, label_count = scores.shape
    check_connected("first and second", i, j, item_count)
    rng = generator(key, "joint_alignment")

    # Run the projected power method, then improve its labels by shifting whole groups of items.
    matrix, _ = make_score_operator(i, j, scores, item_count)
    x, run = _run_from_several_starts(matrix, item_count, step_size, starts, steps, rng)
    x, groupings = shift_groups(i, j, scores, x, rng)

    # The log-likelihoods are the scores times an inverse temperature, which is 1 if the noise distribution is given.
    answer_scores = scores[np.arange(pair_count), (x[i] - x[j]) % label_count]
    inverse_temperature = 1.0 if noise is not None else _estimate_inverse_temperature(scores, answer_scores, item_count)
    design_effect = _estimate_design_effect(i, j, scores, x)

    # An item's chance of being wrong is the largest over all groupings that were tried.
    error_probabilities = np.max(
        [_compute_error_probabilities(grouping, inverse_temperature / design_effect) for grouping in groupings], axis=0
    )

    # Only differences of labels are determined, so the first item gets the label 0.
    return Aligned(
        x=(x - x[0]) % label_count,
        agreement=float(np.mean(answer_scores >= scores.max(axis=1))),
        doubts=error_probabilities,
        status=_judge_answer(
            run, error_probabilities, inverse_temperature * scores, inverse_temperature * answer_scores
        ),
        baseline=1 / label_count,
    )


def _run_from_several_starts(
    matrix: PairScores, n: int, step_size: float, starts: int, steps: int, rng: np.random.Generator
) -> tuple[Int[np.ndarray, " n"], PowerRun]:
    """Run the projected power method from several starts. Return the labels with the highest score, and their run.

    `matrix` is the matrix L of the pairs' scores for n items. A Fourier transform over the labels splits L into one
    Hermitian n × n matrix for each frequency. Their leading eigenvectors give a low-rank approximation of L. Each run
    starts from a random column of that approximation.
    """

    # Draw one random complex vector for each of the label_count
    # 2 nonzero frequencies.
    real, imaginary = rng.standard_normal((2, matrix.num_labels // 2, n))
    random_vectors = (real + 1j * imaginary).astype(jax.dtypes.canonicalize_dtype(complex))
    start_items = rng.permutation(n)[:starts].astype(np.int32)
    eigenvalues, eigenvectors = _compiled_leading_eigenpairs(matrix, random_vectors)

    # Each frequency has one leading eigenvalue. As in the paper, L is multiplied by μ = step_size / (the least of
    # them).
    min_eigenvalue = max(float(np.min(eigenvalues)), _MIN_EIGENVALUE_RATIO * float(np.max(eigenvalues)))
    matrix_scale = np.asarray(step_size / min_eigenvalue, np.result_type(matrix.mu))
    scaled_matrix = eqx.tree_at(lambda matrix: matrix.mu, matrix, matrix_scale)

    best = None
    best_score = -math.inf
    for item in start_items:
        # As in the paper, the start is n times the item's column of the approximation.
        start = n * _low_rank_column(scaled_matrix, eigenvalues, eigenvectors, item)

        # The projection makes each item's row a probability distribution over the labels.
        run = run_power_iteration(scaled_matrix, RowSimplex().project, start, shift=0.0, tolerance=0.0, steps=steps)

        # Round the iterate to labels. `label_scores[i, a]` is the score of label a for item i, given the other labels.
        labels, label_scores = map(np.asarray, _compiled_vote(matrix, run.x))
        total_score = float(np.sum(label_scores[np.arange(n), labels], dtype=np.float64))
        if total_score > best_score:
            best = labels, run
            best_score = total_score
        if run.interrupted:
            break
    assert best is not None
    return best


def _judge_answer(
    run: PowerRun, error_probabilities: np.ndarray, log_likelihoods: np.ndarray, answer_log_likelihoods: np.ndarray
) -> Status:
    """Return the status of a run: converged only if its labels are almost certain, and unlikely to fit by chance.

    `error_probabilities` has each item's chance of a wrong label. `log_likelihoods` has a row for each pair and a
    column for each difference, and `answer_log_likelihoods` its entries at the answer's differences.
    """
    # An interruption or a spent budget takes precedence.
    early_stop = current_stop_reason()
    if early_stop:
        return ended("joint_alignment", early_stop, run.steps)

    item_count = len(error_probabilities)
    expected_errors = float(np.sum(error_probabilities))
    if expected_errors > _MAX_EXPECTED_ERRORS:
        cause = f"{expected_errors:.2g} of {item_count} labels are expected to be wrong"
        return ended("joint_alignment", Ending.POOR_FIT, run.steps, cause)

    chance_of_random_fit = _bound_chance_fit(log_likelihoods, answer_log_likelihoods, item_count)
    if chance_of_random_fit > _SIGNIFICANCE:
        cause = f"random pairs may fit as well, with a chance of up to {chance_of_random_fit:.2g}"
        return ended("joint_alignment", Ending.UNCERTIFIED, run.steps, cause)
    return ended("joint_alignment", Ending.CONVERGED if run.settled else Ending.STEP_LIMIT, run.steps)


def _leading_eigenpairs(matrix: PairScores, starts: Complex[Array, "frequencies n"]) -> tuple[Array, Array]:
    """Compute the largest eigenvalue of each frequency's matrix and its eigenvector, from random start vectors."""

    def solve_frequency(spectrum: PyTree, start: Array) -> tuple[Array, Array]:
        return compute_leading_eigenpair(lambda v: matrix.multiply_at_frequency(spectrum, v), start)

    return jax.vmap(solve_frequency)(matrix.spectra, starts)


@jit_run_once
def _low_rank_column(matrix: PairScores, eigenvalues: Array, eigenvectors: Array, item: Array) -> Float[Array, "n m"]:
    """Return an item's column in the approximation of the scaled matrix by one eigenvector for each frequency."""
    waves = eigenvalues[:, None] * eigenvectors * jnp.conj(eigenvectors[:, item])[:, None]
    return jnp.multiply(matrix.mu, matrix.inverse_transform(waves))


def _vote(matrix: PairScores, z: Float[Array, "n m"]) -> tuple[Int[Array, " n"], Float[Array, "n m"]]:
    """Give each item the label that best fits the others' likeliest in z. Also return the scores under these labels."""
    votes = matrix(jax.nn.one_hot(jnp.argmax(z, axis=1), matrix.num_labels, dtype=z.dtype))
    labels = jnp.argmax(votes, axis=1)
    return labels, matrix(jax.nn.one_hot(labels, matrix.num_labels, dtype=z.dtype))


_compiled_leading_eigenpairs = QuickCompileJit(_leading_eigenpairs, ())
_compiled_vote = QuickCompileJit(_vote, ())


def _estimate_inverse_temperature(
    scores: Float[np.ndarray, "pairs m"], found_scores: Float[np.ndarray, " pairs"], item_count: int
) -> float:
    """Estimate the factor β that turns scores into log-likelihoods, so that probabilities are ∝ exp(β · score).

    `scores[k, d]` is the score of pair k if its two labels differ by d. `answer_scores[k]` is its score for the labels
    that were found. Bisection finds the β at which a pair's expected score equals the average of the found scores. All
    scores are measured from their pair's mean score.
    """
    mean_scores = scores.mean(axis=1)

    # Even for random data, labels can be chosen so that item_count − 1 pairs (a spanning tree) get their best score.
    # Those scores are no evidence, so subtract them before averaging.
    tree_pair_count = item_count - 1
    other_pair_count = len(scores) - tree_pair_count
    peak_scores = scores.max(axis=1) - mean_scores
    total_score_by_chance = tree_pair_count * np.mean(peak_scores)

    # The + 1 shrinks the average slightly toward 0, and avoids a division by 0.
    target_score = (np.sum(found_scores - mean_scores) - total_score_by_chance) / (other_pair_count + 1)

    stride = max(len(scores) // _SAMPLED_PAIRS, 1)
    sampled_scores = (scores - mean_scores[:, None])[::stride]
    scale = float(np.max(np.abs(sampled_scores))) or 1.0

    # If the sample's peaks were lower than those of all pairs, no β might reach the target.
    target_score += np.mean(peak_scores[::stride]) - np.mean(peak_scores)

    # The expected score grows with β. Bisect on β · scale, which does not depend on the units of the scores.
    low = 0.0
    high = _MAX_INVERSE_TEMPERATURE
    for _ in range(_BISECTIONS):
        middle = (low + high) / 2
        weights = np.exp(middle / scale * (sampled_scores - sampled_scores.max(axis=1, keepdims=True)))
        expected_score = np.mean(np.sum(weights * sampled_scores, axis=1) / np.sum(weights, axis=1))
        if expected_score < target_score:
            low = middle
        else:
            high = middle
    return low / scale


def _estimate_design_effect(
    first: np.ndarray, second: np.ndarray, scores: Float[np.ndarray, "pairs m"], x: Int[np.ndarray, " n"]
) -> float:
    """Estimate how many pairs of an item carry the evidence of one independent pair.

    The noise of a signal enters all its cross-correlations, and tilts them the same way. A pair's tilt is its score at
    the answer's difference plus s, less that at minus s. The design effect is the variance of the sum of an item's
    tilts, divided by that for independent pairs. Unlike the height of a peak, a tilt does not measure signal strength.
    """
    pair_count, label_count = scores.shape
    pairs = np.arange(pair_count)
    differences = x[first] - x[second]
    variance = 0.0
    independent_variance = float(np.finfo(np.float32).eps * pair_count * np.var(scores))  # Rounding is no tilt.
    for shift in range(1, (label_count + 1) // 2):
        tilts = scores[pairs, (differences + shift) % label_count] - scores[pairs, (differences - shift) % label_count]
        tilts = tilts - tilts.mean()  # A skewed distribution of errors tilts all pairs alike.
        item_tilts = np.bincount(first, tilts, len(x)) - np.bincount(second, tilts, len(x))
        variance += float(item_tilts @ item_tilts)
        independent_variance += 2 * float(tilts @ tilts)
    return variance / independent_variance if variance > _MIN_DESIGN_EFFECT * independent_variance else 1.0


def _bound_chance_fit(
    scores: Float[np.ndarray, "pairs m"], answer_scores: Float[np.ndarray, " pairs"], items: int
) -> float:
    """Bound the probability that any labels would fit random differences as well as the answer fits the real ones.

    This is Chernoff's bound in the best of a few exponents, times the number m^(n − 1) of answers.
    """
    excess = scores - answer_scores[:, None]

    def log_chernoff_bound(exponent: float) -> float:
        return np.sum(np.log(np.mean(np.exp(np.minimum(exponent * excess, _MAX_EXPONENT)), axis=1)))

    log_probability = min(log_chernoff_bound(exponent) for exponent in 2.0 ** np.arange(8))
    log_answer_count = (items - 1) * math.log(scores.shape[1])
    return math.exp(min(log_answer_count + log_probability, 0))


def _compute_error_probabilities(level: Level, beta: float) -> Float[np.ndarray, " n"]:
    """For each item, compute the probability that its group should be shifted, where β scales scores to logarithms."""
    group_of_item, gains = level
    odds = np.sum(np.exp(beta * np.minimum(gains[:, 1:], 0)), axis=1)
    probabilities = odds / (1 + odds)

    # Labels are relative, so a shift of a group with most of the items counts as an error of all the others.
    is_majority = 2 * np.bincount(group_of_item) > len(group_of_item)
    majority_probability = np.max(probabilities[is_majority], initial=0)
    return np.where(is_majority[group_of_item], 0, np.maximum(probabilities[group_of_item], majority_probability))
