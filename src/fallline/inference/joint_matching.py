"""The game in which a decoder and an encoder match their joint distributions of (x, z), and the resulting model."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike
from scipy.spatial.distance import pdist, squareform

from ..core.errors import FalllineError
from ..core.models._loaded import check_model_is_loaded
from ..core.models.entry import to_jax
from ..core.results.result import Quality, Result
from ..core.results.status import Status
from ..parts.generators import generator
from .critic import Game, Players, Units, apply_to_rows, check_integer_in_range, draw_row_batches, read_sample_matrix
from .density_ratio import adversarial_loss

__all__ = ["AdversarialModel", "Gaussian", "Implicit", "JointMatching"]
_FAILING_FRACTION = 0.9  # A training has failed if this fraction of its samples can be told from the data.
# the index of the critics among the two players; the other player is the decoder with the encoder
_CRITIC_PLAYER_INDEX = 0


class Implicit(eqx.Module):
    """An implicit conditional distribution: a network of the condition and of `noises` normal numbers."""

    network: Callable[[Array], Array]
    noises: int = eqx.field(static=True)

    def __call__(self, condition: Array, noise: Array) -> Array:
        """Return the sample for the condition `condition` and these standard normal numbers."""
        return self.network(jnp.concatenate([condition, noise]))


class Gaussian(eqx.Module):
    """A conditional Gaussian: a network gives its mean, and each coordinate has a learned standard deviation."""

    network: Callable[[Array], Array]
    log_spread: Array | np.ndarray

    @property
    def noises(self) -> int:
        """The number of normal numbers that one sample takes."""
        return len(self.log_spread)

    def __call__(self, condition: Array, noise: Array) -> Array:
        """Return the sample for the condition `condition` and these standard normal numbers."""
        return self.network(condition) + jnp.exp(self.log_spread) * noise

    def log_density(self, condition: Array, point: Array) -> Float[Array, ""]:
        """Return the log density of `point` under the condition `condition`."""
        return jnp.sum(jax.scipy.stats.norm.logpdf(point, self.network(condition), jnp.exp(self.log_spread)))


Conditional = Implicit | Gaussian


class _Comparison(NamedTuple):
    """The output of a network, its target, and the context that a critic sees beside either of them."""

    context: Array
    target: Array
    output: Array


class _NormalNoisePool:
    """A matrix of standard normal numbers whose columns are handed out from left to right, each of them once."""

    def __init__(self, normals: Float[Array, "batch columns"]):
        self._unused_columns = normals

    def take_next_columns(self, rows: int, columns: int) -> Array:
        """Return the first `rows` rows of the next unused columns."""
        taken, self._unused_columns = jnp.split(self._unused_columns, [columns], axis=1)
        return taken[:rows]

    def sample_conditional(self, conditional: Conditional, conditions: Array) -> Array:
        """Draw one sample of a conditional distribution for each row of `conditions`."""
        return jax.vmap(conditional)(conditions, self.take_next_columns(len(conditions), conditional.noises))


class JointMatching(Game):
    """The game between critics and the pair of a decoder and an encoder.

    The first player is a dictionary of critics, by the names of their terms. The second is the pair of the decoder and
    the encoder, which is None in a GAN.

    **Fields:**
    - `samples`: the data and, if there are any, the known pairs as rows (x, z).
    - `weights`: the weight of each term in use. A term that has a critic is implicit; the others are squared errors.
    - `noise`: the standard deviation of the noise on all that the critics see, or None.
    - `latent`: the size of a latent vector z. `normals`: how many normal numbers one row of a batch uses at most.
    - `divergence`: the name of the `adversarial_loss` that the decoder and the encoder minimize.
    """

    samples: tuple[np.ndarray, ...]
    weights: dict[str, np.ndarray]
    noise: np.ndarray | None
    latent: int = eqx.field(static=True)
    normals: int = eqx.field(static=True)
    divergence: str = eqx.field(static=True)
    batch_size: int = eqx.field(static=True)

    def draw(self, key: Array) -> PyTree:
        """Draw a batch of each sample, the normal numbers for the networks, and a key for the noise on the critics."""
        normals_key, batch_key, noise_key = jax.random.split(key, 3)
        normals = jax.random.normal(normals_key, (self.batch_size, self.normals), self.samples[0].dtype)
        return draw_row_batches(batch_key, self.batch_size, *self.samples), normals, noise_key

    def loss(self, player: int, players: Players, drawn: PyTree) -> Float[Array, ""]:
        """Return the loss of the critics (player 0), or of the decoder and the encoder (player 1), on one batch.

        Let x be a batch of data and z a batch of standard normal latent vectors. In the main term, a critic compares

            (x, encoded x) with (decoded z, z).

        Terms for reconstructions ("cycles"), known pairs and likelihoods are added. `self.weights` has their
        coefficients.

        **Arguments:**
        - `players`: (critics by name, (decoder, encoder)).
        - `drawn`: (batches, standard normal numbers, key for the critics' noise). The batches are x, optionally
          followed by one array of known pairs, with rows (x, z).
        """
        critics, (decoder, encoder) = players
        batches, normal_numbers, key = drawn
        x, *optional_pair_batch = batches

        # The pool hands out each normal number once. z has `self.latent` columns. `sample_conditional(network, input)`
        # draws the network's random output with fresh numbers from the pool.
        noise_pool = _NormalNoisePool(normal_numbers)
        z = noise_pool.take_next_columns(rows=self.batch_size, columns=self.latent)
        decoded = noise_pool.sample_conditional(decoder, z)

        # A GAN has no encoder, so its critic compares the samples alone.
        if encoder is None:
            return self._critic_term(player, critics["joint"], [x], [decoded], key)
        encoded = noise_pool.sample_conditional(encoder, x)
        total = self._critic_term(player, critics["joint"], [x, encoded], [decoded, z], key)

        # Each further term compares a network's output with a target. A critic for such a term tells the pairs
        # (context, target) from the pairs (context, output).
        comparisons: dict[str, _Comparison] = {}
        if "cycle_x" in self.weights or "cycle_z" in self.weights:
            reconstructed_x = noise_pool.sample_conditional(decoder, encoded)
            reconstructed_z = noise_pool.sample_conditional(encoder, decoded)
            comparisons["cycle_x"] = _Comparison(context=x, target=x, output=reconstructed_x)
            comparisons["cycle_z"] = _Comparison(context=z, target=z, output=reconstructed_z)
        if optional_pair_batch:
            (pair_rows,) = optional_pair_batch
            paired_x, paired_z = jnp.split(pair_rows, [x.shape[1]], axis=1)
            predicted_x = noise_pool.sample_conditional(decoder, paired_z)
            predicted_z = noise_pool.sample_conditional(encoder, paired_x)
            comparisons["paired_x"] = _Comparison(context=paired_z, target=paired_x, output=predicted_x)
            comparisons["paired_z"] = _Comparison(context=paired_x, target=paired_z, output=predicted_z)

        # A term that has its own critic is adversarial. Any other term is a squared error, which the critics ignore.
        is_generator = player != _CRITIC_PLAYER_INDEX
        for name, (context, target, output) in comparisons.items():
            if name in critics:
                term = self._critic_term(player, critics[name], [context, target], [context, output], key)
                total += self.weights[name] * term
            elif name in self.weights and is_generator:
                total += self.weights[name] * jnp.mean(jnp.sum((target - output) ** 2, axis=1))

        if "likelihood" in self.weights and is_generator:
            log_likelihoods = jax.vmap(decoder.log_density)(encoded, x), jax.vmap(encoder.log_density)(decoded, z)
            total -= self.weights["likelihood"] * sum(map(jnp.mean, log_likelihoods))
        return total

    def _critic_term(
        self, player: int, critic: Callable[[Array], Array], real: list[Array], generated: list[Array], key: Array
    ) -> Float[Array, ""]:
        """Return a player's loss from one critic, which compares real rows with generated ones.

        `real` and `generated` are blocks of columns, which are put side by side. The critic's own loss is that of
        logistic regression; the decoder and the encoder minimize the chosen divergence.
        """
        rows = jnp.vstack([jnp.hstack(real), jnp.hstack(generated)])
        if self.noise is not None:
            rows += self.noise * jax.random.normal(key, rows.shape, rows.dtype)
        on_real, on_generated = jnp.split(jax.vmap(critic)(rows), [len(real[0])])
        if player == _CRITIC_PLAYER_INDEX:
            return -adversarial_loss(on_real, on_generated, "js")
        return adversarial_loss(on_real, on_generated, self.divergence)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class AdversarialModel(Result):
    """A trained generator, with its encoder if it has one. Check `told_apart` and `reconstruction_error`.

    A game has no test of convergence, so a complete run ends at its step limit. `success` means instead that
    `told_apart` is below 0.9 and that there are no `doubts`.

    **Fields:**
    - `decoder`, `encoder`: modules of one row and its noise, for data that `units` has standardized. `x` is the
      decoder.
    - `latent`: the size of a latent vector.
    - `examples`: up to 1,000 of the training samples.
    - `status`, `history`: those of the run, whose `value` is the critics' loss.
    - `doubts`: the warnings about the data.
    """

    decoder: PyTree
    encoder: Conditional | None
    units: Units
    latent: int
    examples: np.ndarray
    status: Status
    history: dict[str, np.ndarray]
    doubts: tuple[str, ...] = ()

    x = property(lambda self: self.decoder)

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("adversarial-learning",)

    @property
    def success(self) -> bool:
        return not self.warnings

    @property
    def warnings(self) -> tuple[str, ...]:
        """The warnings about the data, and one about the generator if its samples are unlike the data."""
        if self.told_apart >= _FAILING_FRACTION:
            advice = f"{self.told_apart:.0%} of the samples are told from the data: raise `steps`, `latent` or `width`"
            return (*self.doubts, advice)
        return self.doubts

    @property
    def quality(self) -> Quality:
        """The fraction `told_apart`, compared with that of samples which are nothing like the data."""
        return Quality("fraction told apart", self.told_apart, 1.0, "unrelated samples")

    def __str__(self) -> str:
        return self.summary(repr(self).removeprefix("<").removesuffix(">"))

    def sample(self, count: int, key: Array | int = 0) -> np.ndarray:
        """Draw new samples, in an array of shape (count, ...) like the data."""
        rng = generator(key, "sample")
        codes = rng.normal(size=(check_integer_in_range("count", count, 1, 10**8), self.latent))
        return self.decode(codes.astype(self.examples.dtype), key)

    def decode(self, z: ArrayLike, key: Array | int = 0) -> np.ndarray:
        """Draw a sample of x for each latent vector in `z`, which has the shape (n, latent)."""
        codes = read_sample_matrix("z", z, num_columns=self.latent)
        rng, _ = generator(key, "decode").spawn(2)  # `encode` takes the second stream
        rows = _sample_conditional(self.decoder, codes, rng)
        return (self.units.center + self.units.spread * rows).reshape(-1, *self.examples.shape[1:])

    def encode(self, x: ArrayLike, key: Array | int = 0) -> Float[np.ndarray, "n latent"]:
        """Draw a latent vector for each sample in `x`, which has the shape (n, ...)."""
        if self.encoder is None:
            raise FalllineError("a GAN has no encoder; `alice` and `symmetric_vae` train one")
        rows = read_sample_matrix("x", x, num_columns=math.prod(self.examples.shape[1:]))
        _, rng = generator(key, "encode").spawn(2)  # `decode` takes the first stream
        return _sample_conditional(self.encoder, self.units(rows), rng)

    @property
    def reconstruction_error(self) -> float:
        """The squared error of encoding and decoding `examples`, over their variance: 2 for uninformative latents."""
        count = len(self.examples)
        originals = self.units(self.examples.reshape(count, -1))
        reconstructions = self.units(self.decode(self.encode(self.examples)).reshape(count, -1))
        return float(np.mean((reconstructions - originals) ** 2) / np.mean(originals**2))

    @functools.cached_property
    def told_apart(self) -> float:
        """The accuracy of a nearest-neighbor test between `examples` and as many new samples. 0.5 is ideal."""
        count = len(self.examples)
        rows = np.concatenate([self.examples, self.sample(count)]).reshape(2 * count, -1)
        distances = squareform(pdist(self.units(rows)))
        np.fill_diagonal(distances, np.inf)
        is_generated = np.arange(2 * count) >= count
        return float(np.mean(is_generated[distances.argmin(axis=1)] == is_generated))

    def __repr__(self) -> str:
        error = "" if self.encoder is None else f"; reconstruction error {self.reconstruction_error:.2%}"
        return f"<AdversarialModel: {self.status}; {self.told_apart:.0%} told apart (50% is ideal){error}>"


def _sample_conditional(conditional: Conditional, conditions: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Draw one sample of a conditional distribution for each row of `conditions`."""
    check_model_is_loaded(conditional.network, "network")
    noise = rng.normal(size=(len(conditions), conditional.noises)).astype(conditions.dtype)
    return np.asarray(apply_to_rows(to_jax(conditional), conditions, noise))
