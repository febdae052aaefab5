"""The game in which a decoder and an encoder match their joint distributions of (x, z), and the resulting model."""

from __future__ import annotations

import dataclasses
import functools
import math
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float
from scipy.spatial.distance import pdist, squareform

from ..core.errors import FalllineError
from ..core.result import Quality, Result
from ..core.status import Status
from ..parts.generators import generator
from .critic import Game, Units, as_rows, batches, check_size, scores
from .density_ratio import adversarial_loss

__all__ = ["AdversarialModel", "Gaussian", "Implicit", "JointMatching"]

_UNLIKE = 0.9  # the fraction told apart from which a training has failed


class Implicit(eqx.Module):
    """An implicit conditional distribution: a network of the condition and of `noises` normal numbers."""

    network: Any
    noises: int = eqx.field(static=True)

    def __call__(self, given: Array, noise: Array) -> Array:
        return self.network(jnp.concatenate([given, noise]))


class Gaussian(eqx.Module):
    """A conditional Gaussian: a network gives its mean, and each coordinate has a learned standard deviation."""

    network: Any
    log_spread: Any

    @property
    def noises(self) -> int:
        return len(self.log_spread)

    def __call__(self, given: Array, noise: Array) -> Array:
        return self.network(given) + jnp.exp(self.log_spread) * noise

    def log_density(self, given: Array, point: Array) -> Float[Array, ""]:
        return jnp.sum(jax.scipy.stats.norm.logpdf(point, self.network(given), jnp.exp(self.log_spread)))


class JointMatching(Game):
    """The players are the critics, by the names of their terms, and the pair of decoder and encoder (None in a GAN).

    `samples` has the data and, if there are any, the known pairs as rows (x, z). `weights` has the terms in use: one
    with a critic is implicit, one without is a squared error. A row uses at most `normals` normal numbers.
    """

    samples: tuple
    weights: dict[str, Any]
    noise: Any
    latent: int = eqx.field(static=True)
    normals: int = eqx.field(static=True)
    divergence: str = eqx.field(static=True)
    batch_size: int = eqx.field(static=True)

    def draw(self, key: Array) -> tuple:
        first, second, third = jax.random.split(key, 3)
        normals = jax.random.normal(first, (self.batch_size, self.normals), self.samples[0].dtype)
        return batches(second, self.batch_size, *self.samples), normals, third

    def loss(self, player: int, players: tuple, drawn: tuple) -> Float[Array, ""]:
        critics, (decoder, encoder) = players
        (x, *pairs), unused, key = drawn

        def normal(rows: int, columns: int) -> Array:
            nonlocal unused
            taken, unused = jnp.split(unused, [columns], axis=1)
            return taken[:rows]

        def draw(law: Any, given: Array) -> Array:
            return jax.vmap(law)(given, normal(len(given), law.noises))

        def judged(name: str, real: list[Array], generated: list[Array]) -> Array:
            rows = jnp.vstack([jnp.hstack(real), jnp.hstack(generated)])
            if self.noise is not None:
                rows += self.noise * jax.random.normal(key, rows.shape, rows.dtype)
            q, p = jnp.split(jax.vmap(critics[name])(rows), [len(real[0])])
            return -adversarial_loss(q, p, "js") if player == 0 else adversarial_loss(q, p, self.divergence)

        z = normal(self.batch_size, self.latent)
        x_of_z = draw(decoder, z)
        if encoder is None:
            return judged("joint", [x], [x_of_z])
        z_of_x = draw(encoder, x)
        total = judged("joint", [x, z_of_x], [x_of_z, z])

        # For each term: what a critic sees beside the answer, the right answer, and the networks' answer.
        terms = {}
        if self.weights.keys() & {"cycle_x", "cycle_z"}:
            terms |= {"cycle_x": (x, x, draw(decoder, z_of_x)), "cycle_z": (z, z, draw(encoder, x_of_z))}
        if pairs:
            a, b = jnp.split(pairs[0], [x.shape[1]], axis=1)
            terms |= {"paired_x": (b, a, draw(decoder, b)), "paired_z": (a, b, draw(encoder, a))}
        for name, (beside, right, answer) in terms.items():
            if name in critics:
                total += self.weights[name] * judged(name, [beside, right], [beside, answer])
            elif name in self.weights and player == 1:
                total += self.weights[name] * jnp.mean(jnp.sum((right - answer) ** 2, axis=1))
        if "likelihood" in self.weights and player == 1:
            likelihoods = jax.vmap(decoder.log_density)(z_of_x, x), jax.vmap(encoder.log_density)(x_of_z, z)
            total -= self.weights["likelihood"] * sum(map(jnp.mean, likelihoods))
        return total


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class AdversarialModel(Result):
    """A trained generator, with its encoder if it has one. Check `told_apart` and `reconstruction_error`.

    **Fields:** `decoder` and `encoder`, modules of one row and its noise, for data in `units`; `latent`, the size of a
    latent vector; `examples`, up to 1,000 of the training samples; `status` and `history` of the run, whose `value` is
    the critics' loss. A game has no test of convergence, so a complete run ends at its step limit: `success` rests on
    `told_apart`, which must be below 0.9, and on `doubts` about the data. `x` is the decoder.
    """

    decoder: Any
    encoder: Any
    units: Units
    latent: int
    examples: np.ndarray
    status: Status
    history: dict[str, Any]
    doubts: tuple[str, ...] = ()

    x = property(lambda self: self.decoder)

    @property
    def success(self) -> bool:
        return not self.warnings

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings about the generator."""
        unlike = f"{self.told_apart:.0%} of the samples are told from the data: raise `steps`, `latent` or `width`"
        return self.doubts + (unlike,) * (self.told_apart >= _UNLIKE)

    @property
    def quality(self) -> Quality:
        """`told_apart` compared with that of samples which are nothing like the data."""
        return Quality("fraction told apart", self.told_apart, 1.0, "unrelated samples")

    def __str__(self) -> str:
        return self.summary(repr(self)[1:-1])

    def sample(self, count: int, key: Array | int = 0) -> np.ndarray:
        """New samples, of shape (count, ...) like the data."""
        codes = generator(key, "sample").normal(size=(check_size("count", count, 1, 10**8), self.latent))
        return self.decode(codes.astype(self.examples.dtype), key)

    def decode(self, z: Any, key: Array | int = 0) -> np.ndarray:
        """A sample of x for each latent vector in `z`, of shape (n, latent)."""
        rows = _drawn(self.decoder, as_rows("z", z, 1, self.latent), generator(key, "decode").spawn(2)[0])
        return (self.units.center + self.units.spread * rows).reshape(-1, *self.examples.shape[1:])

    def encode(self, x: Any, key: Array | int = 0) -> Float[np.ndarray, "n latent"]:
        """A sample of the latent vector for each sample in `x`, of shape (n, ...)."""
        if self.encoder is None:
            raise FalllineError("a GAN has no encoder; `alice` and `symmetric_vae` train one")
        rows = self.units(as_rows("x", x, 1, math.prod(self.examples.shape[1:])))
        return _drawn(self.encoder, rows, generator(key, "encode").spawn(2)[1])

    @property
    def reconstruction_error(self) -> float:
        """The squared error of encoding and decoding `examples`, over their variance: 2 for uninformative latents."""
        x, again = (self.units(a.reshape(len(a), -1)) for a in (self.examples, self.decode(self.encode(self.examples))))
        return float(np.mean((again - x) ** 2) / np.mean(x**2))

    @functools.cached_property
    def told_apart(self) -> float:
        """How often the nearest neighbor, among `examples` and as many samples, is of one's own kind: 0.5 is ideal."""
        n = len(self.examples)
        apart = squareform(pdist(self.units(np.concatenate([self.examples, self.sample(n)]).reshape(2 * n, -1))))
        np.fill_diagonal(apart, np.inf)
        return float(np.mean(apart.argmin(axis=1) // n == np.arange(2 * n) // n))

    def __repr__(self) -> str:
        error = "" if self.encoder is None else f"; reconstruction error {self.reconstruction_error:.2%}"
        return f"<AdversarialModel: {self.status}; {self.told_apart:.0%} told apart (50% is ideal){error}>"


def _drawn(law: Any, given: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    return np.asarray(scores(law, given, rng.normal(size=(len(given), law.noises)).astype(given.dtype)))
