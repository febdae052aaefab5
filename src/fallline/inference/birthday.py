"""The birthday test: count the different samples of a generator by how often it repeats itself.

Among s samples from N equally likely ones, two are the same with probability γ = 1 − Π_{i<s} (1 − i/N).
`birthday_support` solves this for N. A given pair is the same with probability 1/N, or Σ p_i² if the samples are not
equally likely; `diversity` counts all such pairs, which uses more of what a batch shows.

Source: S. Arora, A. Risteski and Y. Zhang, *Do GANs learn the distribution? Some theory and empirics*, ICLR 2018.
"""

from __future__ import annotations

import dataclasses
import math
from typing import cast

import numpy as np
from jaxtyping import Array, Int
from numpy.typing import ArrayLike
from scipy.optimize import brentq
from scipy.spatial.distance import pdist, squareform
from scipy.special import betaincinv, gammaincinv

from ..core.errors import InputError, check_flag, check_fraction, warn_user
from ..core.results._outcome import Outcome
from ..parts.balancing import balance
from ..parts.generators import generator
from .critic import check_integer_in_range, read_two_samples

__all__ = ["Diversity", "birthday_support", "diversity"]
_TAIL_PROBABILITY = 0.025  # the probability with which each end of an interval may fail
_DUPLICATE_FRACTION = 0.9  # Near-duplicates are closer than this fraction of the distance between real neighbors.
_NUM_PAIRS_SHOWN = 20  # the closest pairs that a result lists
_MIN_REAL_SAMPLES = 10  # Fewer do not tell how close different samples come.
_MAX_DISPERSION_RATIO = 3  # Generated samples that spread more than this many times the real ones are warned of.


@dataclasses.dataclass(frozen=True, eq=False)
class Diversity(Outcome):
    """How many different samples a generator has: 1/Σ p_i², which is their number if all are equally likely.

    **Fields:**
    - `count`: the estimate, or None where the samples give only a bound.
    - `at_least`, `at_most`: an interval of 95%; `at_most` may be infinite.
    - `collisions`, `trials`: how many of how many pairs were near-duplicates; for `birthday_support`, batches.
    - `threshold`: the distance below which `diversity` took two samples for the same, in the widest column's units.
    - `closest`: the row numbers of up to 20 close pairs, the closest first, of shape (pairs, 2). Look at them.
    """

    count: float | None
    at_least: float
    at_most: float
    collisions: int
    trials: int
    threshold: float | None = None
    closest: Int[np.ndarray, "pairs 2"] | None = dataclasses.field(default=None, repr=False)

    def __str__(self) -> str:
        if self.count is not None:
            estimate = f"about {self.count:,.0f} different samples ({self.at_least:,.0f} to {self.at_most:,.0f})"
        elif math.isinf(self.at_most):
            estimate = f"at least {self.at_least:,.0f} different samples"
        else:
            estimate = f"at most {self.at_most:,.0f} different samples"
        event = "batches have a duplicate" if self.threshold is None else f"pairs are closer than {self.threshold:.3g}"
        return f"{estimate}: {self.collisions:,} of {self.trials:,} {event}"


def diversity(
    generated: ArrayLike,
    real: ArrayLike,
    *,
    quantile: float = 0.0,
    batch_size: int = 1000,
    standardize: bool | None = None,
    key: Array | int = 0,
) -> Diversity:
    """Estimate how many different samples a generator has, by the birthday test (Arora, Risteski and Zhang 2018).

    Two generated samples count as duplicates if their Euclidean distance is below 0.9 times the smallest distance
    between different real samples. Copies with more noise than that count as different. To catch such copies, raise
    `quantile`, or pass features of the samples. The real samples may contain near-duplicates too, up to a tenth of
    them. These are ignored if their distances are less than half of all other distances.

    **Arguments:**
    - `generated`, `real`: independent samples, of shapes (n, ...) and (m, ...). For a generator with N different
      samples, n and m should be about 15 √N.
    - `quantile`: the quantile of the real samples' nearest-neighbor distances that replaces the smallest distance.
    - `batch_size`: generated samples are compared only within random batches of at most this size, so that the time is
      linear in n. At most this many real samples are used to set the threshold.
    - `standardize`: whether each column is measured in its own standard deviations. By default this is done if the
      units of the columns seem to differ.
    - `key`: the PRNG key or seed that chooses the batches.

    **Returns:** a `Diversity`. If near-duplicates are not significantly more frequent than they could be in real data,
    the result has only a lower bound, and its `count` is None.

    **Raises:** `InputError` for samples that cannot be used, such as fewer than 10 different real ones.

    **Example:** A generator that has collapsed onto 500 different samples.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> real, modes = rng.normal(size=(1000, 16)), rng.normal(size=(500, 16))
    >>> result = fl.inference.diversity(rng.choice(modes, 1000), real)
    >>> print(f"{result.at_least:.0f} to {result.at_most:.0f} different samples")
    463 to 525 different samples
    ```
    """
    generated, real = read_two_samples(min_rows=2, as_float64=True, generated=generated, real=real)
    check_fraction("quantile", quantile)
    if standardize is not None:
        check_flag("standardize", standardize)

    rescale = balance(real, standardize)
    generated_rows = rescale(generated)
    real_rows = rescale(real)
    batch_size = check_integer_in_range("batch_size", batch_size, 10, 20_000)
    rng = generator(key, "diversity")

    # The real samples set the distance below which two samples collide, and bound how often different ones do.
    real_batch = real_rows[rng.permutation(len(real_rows))[:batch_size]]
    threshold, real_collision_rate = _calibrate_duplicate_threshold(real_batch, quantile)
    _warn_if_dispersed(generated_rows, real_rows)

    # The number of different samples is the inverse of the rate at which pairs collide.
    batch_count = math.ceil(len(generated_rows) / batch_size)
    batches = np.array_split(rng.permutation(len(generated_rows)), batch_count)
    collisions, compared_pairs, variance, closest = _count_collisions(generated_rows, batches, threshold)
    low_rate, high_rate = _collision_rate_interval(collisions, compared_pairs, variance)

    # If real data might have as many near-duplicates, the samples give only a lower bound.
    is_significant = low_rate > real_collision_rate
    return Diversity(
        count=compared_pairs / collisions if is_significant else None,
        at_least=1 / high_rate,
        at_most=1 / low_rate if is_significant else math.inf,
        collisions=collisions,
        trials=compared_pairs,
        threshold=threshold,
        closest=closest,
    )


def _warn_if_dispersed(generated: np.ndarray, real: np.ndarray) -> None:
    """Warn if the generated samples spread so much more than the real ones that their units are probably wrong."""
    ratio = math.sqrt(generated.var(axis=0, dtype=float).sum() / real.var(axis=0, dtype=float).sum())
    if ratio > _MAX_DISPERSION_RATIO:
        warn_user(f"generated: {ratio:.3g} times as dispersed as `real`, which hides duplicates. Check the units")


def _count_collisions(
    rows: np.ndarray, batches: list[np.ndarray], threshold: float
) -> tuple[int, int, float, Int[np.ndarray, "pairs 2"]]:
    """Count the collisions, which are pairs of rows closer than `threshold`, within each batch of rows.

    Each entry of `batches` is an array of indices into `rows`.

    Return the number of collisions, the number of compared pairs, an estimate of the variance of the number of
    collisions, and the indices of the closest pairs.
    """
    collisions = 0
    compared_pairs = 0
    variance = 0.0
    distance_by_pair: dict[tuple[int, ...], float] = {}
    for batch in batches:
        # The diagonal is infinite, so a row is not its own duplicate. Each pair is counted from both of its rows.
        distances = _pairwise_distances(rows[batch])
        duplicates_per_row = np.sum(distances < threshold, axis=1)
        collisions += int(duplicates_per_row.sum()) // 2
        compared_pairs += math.comb(len(batch), 2)

        # Pairs that share a row are dependent. For m rows, Hoeffding's decomposition gives the estimate
        # Var(collisions) ≈ m Var(duplicates of a row) − collisions. The subtraction undoes counting each pair twice.
        variance += len(batch) * duplicates_per_row.var() - duplicates_per_row.sum() / 2

        distance_by_pair |= _find_closest_pairs(distances, batch)

    closest = sorted(distance_by_pair, key=lambda pair: distance_by_pair[pair])[:_NUM_PAIRS_SHOWN]
    return collisions, compared_pairs, variance, np.array(closest)


def _find_closest_pairs(distances: np.ndarray, row_numbers: np.ndarray) -> dict[tuple[int, ...], float]:
    """Find the closest pairs of rows. Return their distances, keyed by their row numbers.

    `distances` is the matrix of the distances between the rows with these `row_numbers`, with an infinite diagonal.
    """
    distance_by_pair = {}

    # A pair can be found from both of its rows, so examine twice as many rows as pairs are needed.
    for row in np.argsort(distances.min(axis=1))[: 2 * _NUM_PAIRS_SHOWN]:
        neighbor = distances[row].argmin()
        pair = tuple(sorted((row_numbers[row], row_numbers[neighbor])))
        distance_by_pair[pair] = distances[row, neighbor]
    return distance_by_pair


def _pairwise_distances(rows: np.ndarray) -> np.ndarray:
    """Return the matrix of Euclidean distances between the rows, with infinity on its diagonal."""
    distances = squareform(pdist(rows))
    np.fill_diagonal(distances, np.inf)
    return distances


def _calibrate_duplicate_threshold(real: np.ndarray, quantile: float) -> tuple[float, float]:
    """Choose the distance below which two samples count as duplicates, from the distances between `real` samples.

    Each real sample has a distance to its nearest neighbor. The threshold is a fixed fraction of the `quantile` of
    these distances.

    Return the threshold, and an upper confidence bound on the probability that two different real samples are closer
    than the threshold.
    """
    real = np.unique(real, axis=0)
    if len(real) < _MIN_REAL_SAMPLES:
        expected = f"at least {_MIN_REAL_SAMPLES}, to tell how close real ones come"
        raise InputError("real", got=f"{len(real)} different samples", expected=expected)

    # The diagonal of this symmetric matrix is infinite, so a sample is not its own neighbor.
    distances = _pairwise_distances(real)
    neighbor_distances = np.sort(distances.min(axis=1))

    # Near-duplicates among the real samples would make the threshold too small. They show as a gap in the lowest tenth
    # of the sorted distances: one distance is over twice the previous one. Use only the distances above the last gap.
    is_jump = neighbor_distances[1:] > 2 * neighbor_distances[:-1]
    jump_positions = np.flatnonzero(is_jump[: len(real) // 10])
    first_kept = jump_positions[-1] + 1 if len(jump_positions) > 0 else 0
    threshold = _DUPLICATE_FRACTION * float(np.quantile(neighbor_distances[first_kept:], quantile))

    # Each pair appears twice in the matrix.
    close_pair_count = int(np.sum(distances < threshold)) // 2

    # `variance=0` gives the plain Poisson interval, without widening it for overdispersion.
    _, highest_rate = _collision_rate_interval(close_pair_count, math.comb(len(real), 2), variance=0.0)
    return threshold, highest_rate


def _collision_rate_interval(num_collisions: int, num_pairs: int, variance: float) -> tuple[float, float]:
    """Return Poisson's 95% interval for the rate of collisions per pair.

    The interval is widened if the `variance` of the number of collisions is above that number.
    """
    overdispersion = max(1.0, variance / max(num_collisions, 1))
    effective_count = num_collisions / overdispersion
    low = gammaincinv(effective_count, _TAIL_PROBABILITY) if num_collisions else 0.0
    high = gammaincinv(effective_count + 1, 1 - _TAIL_PROBABILITY)
    return float(low * overdispersion / num_pairs), min(float(high * overdispersion / num_pairs), 1.0)


def birthday_support(collisions: int, trials: int, batch_size: int) -> Diversity:
    """Estimate a generator's number of different samples from counted duplicates (Arora, Risteski and Zhang 2018).

    Use this form of the birthday test if you have found the duplicates yourself, for example by eye.

    **Arguments:**
    - `collisions`: the number of batches that had at least one duplicate.
    - `trials`: the number of independent batches.
    - `batch_size`: the number of samples in a batch.

    **Returns:** a `Diversity`, with the interval of Clopper and Pearson. It has only a one-sided bound if no batch or
    every batch had a duplicate.

    **Raises:** `InputError` for counts that are not whole, more collisions than trials, and a batch of one sample.
    """
    trials = check_integer_in_range("trials", trials, 1, 10**9)
    collisions = check_integer_in_range("collisions", collisions, 0, trials)
    batch_size = check_integer_in_range("batch_size", batch_size, 2)
    misses = trials - collisions

    # Convert the Clopper–Pearson interval for the probability of a duplicate into numbers of different samples. A
    # higher probability means fewer of them.
    count, at_least, at_most = None, 1.0, math.inf
    if misses:
        highest_probability = betaincinv(collisions + 1, misses, 1 - _TAIL_PROBABILITY)
        at_least = _solve_support_size(highest_probability, batch_size)
    if collisions:
        lowest_probability = betaincinv(collisions, misses + 1, _TAIL_PROBABILITY)
        at_most = _solve_support_size(lowest_probability, batch_size)
    if collisions and misses:
        count = _solve_support_size(collisions / trials, batch_size)
    return Diversity(count=count, at_least=at_least, at_most=at_most, collisions=collisions, trials=trials)


def _solve_support_size(probability: float, batch_size: int) -> float:
    """Return the number N of equally likely samples with which a batch has a duplicate with this probability γ.

    For a batch of s samples, N solves Π_{i<s} (1 − i/N) = 1 − γ. It lies above s − 1, and at most s above
    s (s − 1) / (2 log(1/(1 − γ))), which gives the bracket for the root finder.
    """
    log_no_duplicate = math.log1p(-probability)

    def residual(size: float) -> float:
        return np.log1p(-np.arange(batch_size) / size).sum() - log_no_duplicate

    lower = (batch_size - 1) * (1 + 1e-14)
    upper = batch_size * (batch_size - 1) / -log_no_duplicate + batch_size
    return float(cast("float", brentq(residual, lower, upper)))
