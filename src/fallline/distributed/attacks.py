"""Attacks: what Byzantine workers send, if they know all messages.

    attack.messages(honest, place)      the (n, m) honest messages, where those of Byzantine workers are replaced

The last `byzantine` workers are Byzantine. An attack knows the decoded messages of all workers and the model (`Place`).
A `Round` encodes the false messages with the codec of the link, so an attack cannot send anything that the codec cannot
represent. You can call an attack on any stacked array.

| attack            | a Byzantine worker sends                                                             |
|-------------------|--------------------------------------------------------------------------------------|
| `SignFlip`        | −scale times its own honest message                                                  |
| `RandomSigns`     | its own honest message, each coordinate times ±1 at random                           |
| `LargeNoise`      | Gaussian noise of standard deviation `scale`                                         |
| `LittleIsEnough`  | μ − z σ, mean and standard deviation of the honest messages in each coordinate       |
| `InnerProduct`    | −scale μ                                                                             |
| `SaddlePoint`     | a message that pushes the aggregate back to a saddle                                 |
| `NotANumber`      | NaN                                                                                  |

Flipped labels are an attack on the data: `flip_labels`.

Sources: M. Baruch, G. Baruch and Y. Goldberg, *A Little Is Enough* (2019), Algorithm 3; C. Xie, O. Koyejo and I. Gupta,
*Fall of Empires* (2019) (inner product); D. Yin et al., *Defending Against Saddle Point Attack* (2019).
"""

from __future__ import annotations

from statistics import NormalDist
from typing import ClassVar, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import check_finite, check_numeric_leaves, detached
from ..core.errors import InputError, check_count, check_finite_number, check_flag, check_nonnegative
from ..core.models.tensors import without_tensors
from ..parts._number_types import Count, Scalar
from .aggregators import Aggregator

__all__ = [
    "Attack",
    "InnerProduct",
    "LargeNoise",
    "LittleIsEnough",
    "NotANumber",
    "Place",
    "RandomSigns",
    "SaddlePoint",
    "SignFlip",
    "flip_labels",
]


_MIN_TAIL_PROBABILITY = 1e-6  # keeps the normal quantile of `LittleIsEnough` finite


class Place(NamedTuple):
    """What an attack knows beside the messages, which may be one block of the whole vectors.

    `x` has the model's coordinates in that block, from `first_index` on. `key` is for attacks that draw random numbers.
    """

    x: Float[Array, " m"]
    key: Array | None
    first_index: Count


class Attack(eqx.Module):
    """An attack by the last `byzantine` workers.

    A `Round` or a federated rule rejects more of them than its aggregator tolerates, unless `beyond_tolerance=True`.
    """

    random: ClassVar[bool] = False

    byzantine: int = eqx.field(static=True)
    beyond_tolerance: bool = eqx.field(static=True, kw_only=True, default=False)

    def __check_init__(self) -> None:
        check_flag("beyond_tolerance", self.beyond_tolerance)
        check_count("byzantine", self.byzantine, 0)

    def check(self, size: int) -> None:
        """Raise `InputError` if the attack was made for another number of coordinates."""

    def check_tolerated(self, aggregator: Aggregator | None, workers: int, sampled: int) -> None:
        """Refuse more Byzantine workers, in an average round of `sampled`, than the aggregator tolerates."""
        if self.byzantine >= workers:
            raise InputError(
                "attack", got=f"{self.byzantine} Byzantine workers", expected=f"fewer than the {workers} workers"
            )
        tolerance = None if aggregator is None else aggregator.tolerates(sampled)
        if tolerance is None or self.beyond_tolerance:
            return
        max_byzantine, description = tolerance
        mean_byzantine = self.byzantine * sampled / workers
        if mean_byzantine > max_byzantine:
            expected = f"{description}, which is what {type(aggregator).__name__} tolerates"
            raise InputError("attack", got=f"{mean_byzantine:g} Byzantine workers of {sampled}", expected=expected)

    def messages(self, honest: Float[Array, "n m"], place: Place) -> Float[Array, "n m"]:
        """Return the messages that arrive: the honest ones, with those of the Byzantine workers replaced."""
        honest_count = len(honest) - self.byzantine
        if honest_count < 1:
            raise InputError("byzantine", got=self.byzantine, expected=f"fewer than the {len(honest)} workers")
        if not self.byzantine:
            return honest

        unchanged = honest[:honest_count]
        replaced = honest[honest_count:]
        forged = jnp.broadcast_to(self.say(unchanged, replaced, place), replaced.shape)
        return jnp.concatenate([unchanged, forged.astype(honest.dtype)])

    def say(self, honest: Float[Array, "h m"], own: Float[Array, "b m"], place: Place) -> Array:
        """Return what the b Byzantine workers send, in the shape (b, m), or (m,) if all send the same.

        `honest` has the messages of the other workers, and `own` those that the Byzantine ones should have sent.
        """
        raise NotImplementedError


class _Scaled(Attack):
    """An attack whose messages are proportional to `scale`."""

    scale: Scalar = 1.0

    def __check_init__(self) -> None:
        check_nonnegative("scale", self.scale)


class SignFlip(_Scaled):
    """−scale times the worker's honest message."""

    def say(self, honest: Array, own: Array, place: Place) -> Array:
        return -self.scale * own


class RandomSigns(Attack):
    """The worker's honest message with random signs."""

    random: ClassVar[bool] = True

    def say(self, honest: Array, own: Array, place: Place) -> Array:
        assert place.key is not None
        return own * jax.random.rademacher(place.key, own.shape, own.dtype)


class LargeNoise(_Scaled):
    """Gaussian noise of standard deviation `scale`."""

    random: ClassVar[bool] = True
    scale: Scalar = 100.0

    def say(self, honest: Array, own: Array, place: Place) -> Array:
        assert place.key is not None
        return self.scale * jax.random.normal(place.key, own.shape, own.dtype)


class LittleIsEnough(Attack):
    """μ − z σ: a shift that is hard to detect, because it is within the spread of the honest messages.

    `z=None` takes the paper's value, Φ(z) = (n − b − s)/(n − b) with s = ⌊n/2 + 1⌋ − b. It is the largest z with which
    s honest workers are expected to be further away from μ, and these form a majority with the Byzantine ones.
    """

    z: Scalar | None = None

    def __check_init__(self) -> None:
        if self.z is not None:
            check_finite_number("z", self.z)

    def say(self, honest: Array, own: Array, place: Place) -> Array:
        z = self.z
        if z is None:
            majority = (len(honest) + len(own)) // 2 + 1
            supporters = majority - len(own)
            probability = (len(honest) - supporters) / len(honest)
            probability = np.clip(probability, _MIN_TAIL_PROBABILITY, 1 - _MIN_TAIL_PROBABILITY)
            z = float(NormalDist().inv_cdf(probability))
        return jnp.mean(honest, axis=0) - z * jnp.std(honest, axis=0)


class InnerProduct(_Scaled):
    """−scale μ, which can give the aggregate a negative inner product with the gradient."""

    def say(self, honest: Array, own: Array, place: Place) -> Array:
        return -self.scale * jnp.mean(honest, axis=0)


class SaddlePoint(Attack):
    """Keeps a method at a strict saddle s, by messages that push the point back along its escape directions.

    The message is the honest mean, plus `strength` sign(x_j − s_j) in each escape coordinate j. So a step along −g goes
    back to s.

    **Arguments:** `saddle` — s; `escape` — a mask of the escape coordinates; both are vectors of the point's size.
    `strength` — use a large value against coordinatewise rules; `stealth` — a strength in standard deviations of the
    honest messages instead. With 1.5 to 2, tests of the covariance do not detect it.
    """

    saddle: Array | np.ndarray = eqx.field(converter=without_tensors)
    escape: Array | np.ndarray = eqx.field(converter=without_tensors)
    strength: Scalar = 1e3
    stealth: Scalar | None = None

    def __check_init__(self) -> None:
        check_numeric_leaves("saddle", self.saddle)
        check_numeric_leaves("escape", self.escape)
        for name, number in (("strength", self.strength), ("stealth", self.stealth)):
            if number is not None:
                check_nonnegative(name, number)
        check_finite("saddle", self.saddle)

    def check(self, size: int) -> None:
        for name, vector in (("saddle", self.saddle), ("escape", self.escape)):
            if jnp.shape(vector) != (size,):
                raise InputError(
                    name, got=f"an array of shape {jnp.shape(vector)}", expected=f"({size},), the size of the point"
                )

    def say(self, honest: Array, own: Array, place: Place) -> Array:
        """Forge a gradient that pushes the iterate back toward the saddle point.

        The forged gradient is the mean of the `honest` messages, plus a push in the coordinates that `self.escape`
        marks. The messages cover one block of the coordinates. `place` has that block of the iterate and the index at
        which the block begins.
        """
        block_size = honest.shape[1]

        def take_block(vector: Array | np.ndarray) -> Array:
            # The last block of a message may extend beyond the end of the vector.
            padded = jnp.pad(jnp.asarray(vector), (0, block_size))
            return jax.lax.dynamic_slice_in_dim(padded, place.first_index, block_size)

        # With `stealth`, the push is that many standard deviations of the honest messages.
        strength = self.strength if self.stealth is None else self.stealth * jnp.std(honest, axis=0)
        push = jnp.where(place.x >= take_block(self.saddle), strength, -strength)
        return jnp.mean(honest, axis=0) + jnp.where(take_block(self.escape), push, 0)


class NotANumber(Attack):
    """NaN in every coordinate."""

    def say(self, honest: Array, own: Array, place: Place) -> Array:
        return jnp.full_like(own, jnp.nan)


def flip_labels(labels: ArrayLike, byzantine: int, classes: int) -> np.ndarray:
    """Change every label c of the last `byzantine` workers to classes − 1 − c.

    **Arguments:** `labels` — integers of shape (workers, examples).

    **Raises:** `InputError` for labels outside 0 … classes − 1, or more Byzantine workers than there are.
    """
    check_count("classes", classes, 1)
    expected = f"integers (workers, examples), 0 … {classes - 1}"
    try:
        labels = np.asarray(detached(labels))
    except ValueError:  # the rows have different lengths
        raise InputError("labels", got=trees.describe_array(labels), expected=expected) from None

    # The labels have a row for each worker, and lie in 0, …, classes − 1.
    is_integer_table = np.issubdtype(labels.dtype, np.integer) and labels.ndim >= 2 and labels.size > 0
    if not is_integer_table or labels.min() < 0 or labels.max() >= classes:
        raise InputError("labels", got=trees.describe_array(labels), expected=expected)
    check_count("byzantine", byzantine, 0)
    if byzantine > len(labels):
        raise InputError("byzantine", got=byzantine, expected=f"at most the number of workers, {len(labels)}")

    first_byzantine = len(labels) - byzantine
    flipped = labels.copy()
    flipped[first_byzantine:] = classes - 1 - flipped[first_byzantine:]
    return flipped
