"""Aggregators: combine the messages of n workers into one vector.

    aggregator(messages)             from shape (n, m) to (m,)
    aggregator.of_payloads(...)      the same from encoded messages, for some codecs without decoding each of them

| aggregator           | the result, in each coordinate                                    | tolerates          |
|----------------------|-------------------------------------------------------------------|--------------------|
| `Mean`, `Total`      | mean, sum                                                         | nothing            |
| `Median`             | the median; of an even number the mean of the two in the middle   | fewer than n/2     |
| `TrimmedMean`        | the mean without the b largest and the b smallest                 | b, for 2b < n      |
| `Majority`           | the sign that more workers have                                   | fewer than n/2     |
| `ClippedMean`        | the mean of whole messages that are clipped to the median norm    | fewer than n/2     |
| `IterativeFiltering` | a weighted mean, not separate by coordinate                       | fewer than n/2     |

Robust rules treat a message with NaN like one from a Byzantine worker. You can call an aggregator on any stacked array.

Sources: D. Yin, Y. Chen, K. Ramchandran and P. Bartlett, *Byzantine-Robust Distributed Learning* (2018), Definitions 1
and 2 (median, trimmed mean); D. Yin et al., *Defending Against Saddle Point Attack* (2019), and J. Steinhardt,
M. Charikar and G. Valiant, *Resilience* (2018) (filtering); J. Bernstein et al. (2019), Algorithm 1 (majority).
"""

from __future__ import annotations

from typing import ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, Int, PyTree

from ..core.errors import InputError, check_choice, check_count, check_positive
from ..parts._number_types import Scalar
from ._numerics.sorting import median, trimmed_mean
from ._numerics.voting import majority
from .cluster.workers import sum_in_fixed_order
from .codecs import Codec, Signs

__all__ = ["Aggregator", "ClippedMean", "IterativeFiltering", "Majority", "Mean", "Median", "Total", "TrimmedMean"]


_OVERFLOW_MARGIN = 16  # centering adds four entries of a Gram matrix; this leaves room for their sum


class Aggregator(eqx.Module):
    """The base class of the rules that combine the workers' messages.

    `robust` says that a few messages may have any content, and `coordinatewise` that each coordinate is aggregated
    separately.
    """

    robust: ClassVar[bool] = True
    coordinatewise: ClassVar[bool] = True

    def __call__(self, messages: Float[Array, "n m"]) -> Float[Array, " m"]:
        """Combine n messages of length m into one."""
        raise NotImplementedError

    def of_payloads(self, payloads: PyTree, codec: Codec, m: int) -> Float[Array, " m"]:
        """Combine n encoded messages of length m, which are stacked along the leading axis."""
        return self(jax.vmap(lambda payload: codec.decode(payload, m))(payloads))

    def of_present(self, messages: Float[Array, "n m"], is_present: Bool[Array, " n"]) -> Float[Array, " m"]:
        """Combine only some of the messages, under a traced mask. By default their median stands in for the others."""
        present = jnp.where(is_present[:, None], messages, jnp.nan)
        return self(jnp.where(is_present[:, None], messages, jnp.nanmedian(present, axis=0)))

    def tolerates(self, n: int) -> tuple[int, str] | None:
        """Return how many of n workers may be Byzantine, and that limit as text. None means no limit."""
        return (n - 1) // 2, "fewer than half of the workers"

    def check(self, n: int) -> None:
        """Raise `InputError` for a number of workers with which the rule cannot work."""


class Mean(Aggregator):
    """The mean. A single Byzantine worker can change it to any value."""

    robust: ClassVar[bool] = False

    def __call__(self, messages: Float[Array, "n m"]) -> Float[Array, " m"]:
        return sum_in_fixed_order(jnp.asarray(messages)) / len(messages)

    def of_payloads(self, payloads: PyTree, codec: Codec, m: int) -> Float[Array, " m"]:
        return codec.total(payloads, m) / len(jax.tree.leaves(payloads)[0])

    def tolerates(self, n: int) -> tuple[int, str] | None:
        return None


class Total(Mean):
    """The sum."""

    def __call__(self, messages: Float[Array, "n m"]) -> Float[Array, " m"]:
        return sum_in_fixed_order(jnp.asarray(messages))

    def of_payloads(self, payloads: PyTree, codec: Codec, m: int) -> Float[Array, " m"]:
        return codec.total(payloads, m)


class Median(Aggregator):
    """The median of each coordinate."""

    def __call__(self, messages: Float[Array, "n m"]) -> Float[Array, " m"]:
        return median(messages)


class TrimmedMean(Aggregator):
    """The mean of each coordinate without its `cut` largest and its `cut` smallest entries.

    **Arguments:** `cut` — b, the entries cut from each side: at least as many as there are Byzantine workers.
    """

    cut: int = eqx.field(static=True)

    def __init__(self, cut: int):
        check_count("cut", cut, 0)
        self.cut = int(cut)

    def __call__(self, messages: Float[Array, "n m"]) -> Float[Array, " m"]:
        return trimmed_mean(messages, self.cut)

    def of_present(self, messages: Float[Array, "n m"], is_present: Bool[Array, " n"]) -> Float[Array, " m"]:
        count = jnp.sum(is_present)
        cut = jnp.minimum(self.cut, (count - 1) // 2)  # Too few messages give their median.
        ordered = jnp.sort(jnp.where(is_present[:, None], messages, jnp.inf), axis=0)
        ranks = jnp.arange(len(messages))[:, None]
        return jnp.mean(ordered, axis=0, where=(cut <= ranks) & (ranks < count - cut))

    def tolerates(self, n: int) -> tuple[int, str] | None:
        return self.cut, f"at most cut = {self.cut} workers"

    def check(self, n: int) -> None:
        if 2 * self.cut >= n:
            raise InputError("cut", got=self.cut, expected=f"less than half of the {n} workers (2 cut < n)")


class ClippedMean(Aggregator):
    """The mean of the messages, after each is shortened to at most the median of their norms.

    It does not compare coordinates, so it suits sparse messages. b of n Byzantine workers add at most b/n times the
    median norm. A message that is not finite counts as the longest, and is left out of the mean.
    """

    coordinatewise: ClassVar[bool] = False

    def __call__(self, messages: Float[Array, "n m"]) -> Float[Array, " m"]:
        return self.of_present(1.0 * jnp.asarray(messages), jnp.ones(len(messages), bool))  # Integers become floats.

    def of_present(self, messages: Float[Array, "n m"], is_present: Bool[Array, " n"]) -> Float[Array, " m"]:
        vectors = jnp.asarray(messages, jnp.promote_types(messages.dtype, jnp.float32))
        norms = jnp.linalg.norm(vectors, axis=1)
        norms = jnp.where(jnp.isnan(norms), jnp.inf, norms)
        radius = jnp.nanmedian(jnp.where(is_present, norms, jnp.nan))
        factors = jnp.where(norms > radius, radius / norms, 1)

        is_counted = is_present & jnp.isfinite(norms)
        clipped = jnp.where(is_counted[:, None], factors[:, None] * vectors, 0)
        return (sum_in_fixed_order(clipped) / jnp.sum(is_counted)).astype(messages.dtype)


class Majority(Aggregator):
    """The sign that most workers have.

    **Arguments:** `tie` — the result for equal numbers of both signs: `"zero"`, or `"plus"`, which lets the weights
    drift. A zero in a message is no vote, unless its codec sends a sign for it. With `"zero"`, a `Round` sends a zero
    through `Signs("none")` as +1 and −1 in turn.
    """

    tie: str = eqx.field(static=True)

    def __init__(self, tie: str = "zero"):
        check_choice("tie", tie, ("plus", "zero"))
        self.tie = tie

    def __call__(self, messages: Float[Array, "n m"]) -> Float[Array, " m"]:
        votes = jnp.where(jnp.isnan(messages), -1, jnp.sign(messages)).astype(jnp.int32)
        margin = jnp.sum(votes, axis=0)
        if self.tie == "zero":
            return jnp.sign(margin).astype(messages.dtype)
        return jnp.where(margin >= 0, 1, -1).astype(messages.dtype)

    def of_present(self, messages: Float[Array, "n m"], is_present: Bool[Array, " n"]) -> Float[Array, " m"]:
        return self(jnp.where(is_present[:, None], messages, 0))

    def of_payloads(self, payloads: PyTree, codec: Codec, m: int) -> Float[Array, " m"]:
        are_packed_votes = isinstance(codec, Signs) and codec.scale == "none"
        if not are_packed_votes:
            return super().of_payloads(payloads, codec, m)

        # The bits are counted without unpacking. A tie counts as +1, also among the inverted votes.
        result = codec.decode((majority(payloads[0]),), m)
        if self.tie == "plus" or len(payloads[0]) % 2:
            return result
        return (result - codec.decode((majority(~payloads[0]),), m)) / 2


class IterativeFiltering(Aggregator):
    """A weighted mean. Messages far from the mean along the direction of largest variance lose weight.

        repeat:  μ = Σ c_i g_i / Σ c_i,   Σ = Σ c_i (g_i − μ)(g_i − μ)ᵀ / Σ c_i,   (λ, v) its top eigenpair
                 stop if λ ≤ threshold;   τ_i = ⟨v, g_i − μ⟩²,   c_i ← c_i (1 − τ_i / max_{c_j > 0} τ_j)

    Each pass sets at least one weight to zero, so there are fewer than n passes. It stops before all weights are zero.
    The eigenpair is computed from the n × n Gram matrix, so that more passes do not read the messages again.

    **Arguments:** `threshold` — a bound for the variance of honest messages along any direction, C σ².
    """

    coordinatewise: ClassVar[bool] = False

    threshold: Scalar

    def __init__(self, threshold: float):
        check_positive("threshold", threshold)
        self.threshold = threshold

    def __call__(self, messages: Float[Array, "n m"]) -> Float[Array, " m"]:
        """Return a weighted mean of the n messages, in which outliers have little or no weight.

        Messages that are not finite get the weight 0. The filter works on the n × n Gram matrix of the messages, so
        that it never forms their m × m covariance.
        """
        promoted = messages.astype(jnp.promote_types(messages.dtype, jnp.float32))
        is_finite = jnp.all(jnp.isfinite(promoted), axis=1)
        vectors = jnp.where(is_finite[:, None], promoted, 0)

        # Subtracting a central message avoids cancellation in the Gram matrix.
        center = vectors[_find_central_message(_gram(vectors), is_finite)]
        centered = jnp.where(is_finite[:, None], vectors - center, 0)
        gram = _gram(centered)

        # A message is also dropped if it is so large that sums of its inner products could overflow.
        is_usable = is_finite & jnp.isfinite(_OVERFLOW_MARGIN * jnp.diagonal(gram))
        usable_vectors = jnp.where(is_usable[:, None], centered, 0)
        usable_gram = jnp.where(is_usable[:, None] & is_usable, gram, 0)

        initial_weights = is_usable.astype(vectors.dtype)
        weights = self._filter_weights(usable_gram, initial_weights)
        mean = jnp.dot(weights / jnp.sum(weights), usable_vectors, precision="highest")
        return (center + mean).astype(messages.dtype)

    def of_present(self, messages: Float[Array, "n m"], is_present: Bool[Array, " n"]) -> Float[Array, " m"]:
        return self(jnp.where(is_present[:, None], messages, jnp.nan))

    def _filter_weights(self, gram: Float[Array, "n n"], weights: Float[Array, " n"]) -> Float[Array, " n"]:
        """Lower the weights of outlying messages until the variance along every direction is at most the threshold.

        `gram` has the inner products of the messages. In each pass, `_measure_top_direction` finds the largest variance
        and the messages' distances from the mean along its direction. Each weight is then multiplied by 1 − (distance /
        largest distance)², so that the farthest message drops out.
        """

        def is_variance_large(carry: tuple[Array, Array, Array]) -> Array:
            _, variance, _ = carry
            return variance > self.threshold

        def downweight(carry: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
            weights, _, distances = carry
            max_distance = jnp.max(distances)
            lowered = jnp.where(distances >= max_distance, 0, weights * (1 - (distances / max_distance) ** 2))

            # If no weight would remain, keep the last ones, and end the loop by a variance of 0.
            has_weight = jnp.any(lowered > 0)
            weights = jnp.where(has_weight, lowered, weights)
            variance, distances = _measure_top_direction(gram, weights)
            return weights, jnp.where(has_weight, variance, 0), distances

        with jax.default_matmul_precision("highest"):
            variance, distances = _measure_top_direction(gram, weights)
            weights, _, _ = jax.lax.while_loop(is_variance_large, downweight, (weights, variance, distances))
        return weights


def _measure_top_direction(gram: Float[Array, "n n"], weights: Float[Array, " n"]) -> tuple[Array, Array]:
    """Return the largest variance of the weighted messages, and their distances from the mean along its direction.

    The distances have a common unknown factor. For the normalized weights c and the Gram matrix K of the centered
    messages, the covariance has the same nonzero eigenvalues as √c K √c.
    """
    fractions = weights / jnp.sum(weights)
    products_with_mean = gram @ fractions
    centered_gram = gram - products_with_mean[:, None] - products_with_mean[None] + fractions @ products_with_mean

    roots = jnp.sqrt(fractions)
    eigenvalues, eigenvectors = jnp.linalg.eigh(roots[:, None] * centered_gram * roots[None])
    distances = jnp.abs(centered_gram @ (roots * eigenvectors[:, -1]))
    return eigenvalues[-1], jnp.where(weights > 0, distances, 0)


def _gram(rows: Float[Array, "n m"]) -> Float[Array, "n n"]:
    return jnp.dot(rows, rows.T, precision="highest")


def _find_central_message(gram: Float[Array, "n n"], is_finite: Bool[Array, " n"]) -> Int[Array, ""]:
    """Return the index of the message with the smallest median distance to the others."""
    squared_norms = jnp.diagonal(gram)
    squared_distances = squared_norms[:, None] + squared_norms - 2 * gram
    is_valid = is_finite[:, None] & is_finite & jnp.isfinite(squared_distances)
    squared_distances = jnp.where(is_valid, squared_distances, jnp.inf)
    medians = jnp.sort(squared_distances, axis=1)[:, len(gram) // 2]
    return jnp.argmin(medians)
