"""Adversarial learning: a critic estimates a log density ratio, and a generator minimizes a divergence.

The networks see each sample as a flat vector, so a convolutional one must reshape it. The default networks are dense.

Data q(x) and an encoder have the joint distribution q(x) q(z|x); standard normal latent variables p(z) and a decoder
have p(z) p(x|z). A critic that makes E_q log σ(f) + E_p log(1 − σ(f)) large is f = log q/p. In turns with it, the two
networks descend on

    ALI             E_q softplus(f) + E_p softplus(−f)
    ALICE           ALI + λ_x E ‖x − x̂‖² + λ_z E ‖z − ẑ‖²
    symmetric VAE   E_q f − E_p f − λ (E_q log p(x|z) + E_p log q(z|x))

where x̂ is x encoded and decoded, and ẑ is z decoded and encoded. Equal joint distributions do not make a latent vector
say anything about its x. ALICE's terms bound the conditional entropies, and so they do. In place of a squared error, a
further critic may tell (x, x) from (x, x̂). Known pairs (x, z) add the same terms for decoding z and for encoding x.

| paper      | here                                                     |
|------------|----------------------------------------------------------|
| f          | `critic`; alone, `log_ratio`                             |
| λ_x, λ_z   | `weight_x`, `weight_z`; with `cycle=None`, ALICE is ALI  |
| λ          | `likelihood`                                             |

Source: C. Li, H. Liu, C. Chen, Y. Pu, L. Chen, R. Henao and L. Carin, *ALICE: Towards Understanding Adversarial
Learning for Joint Distribution Matching*, NIPS 2017 (arXiv 1709.01215), section 3; L. Chen et al., *Symmetric
Variational Autoencoder and Connections to Adversarial Learning*, AISTATS 2018 (arXiv 1709.01846). The loss of the
symmetric VAE is reconstructed from that paper's abstract, and was not checked against its text.

Guarantee: with the best critic the symmetric KL is 0 exactly if the joint distributions agree, and −E_q log p(x|z) is
at least the entropy of x given z. For the training there is none.

Departures: the data are centered and divided by their standard deviation, so that the weights do not depend on units; a
column with a far smaller range than the others is stretched. The learning rate falls to 0 in the second half. Layers
have 64 units, not 256. The standard deviations of the symmetric VAE do not depend on the input.

Use `log_ratio` for importance weights and divergences of overlapping samples, and `alice` for a generator with latent
variables. Whether ALI or a GAN loses modes depends on the seed: compare medians. The losses "kl", "js" and "pearson"
have almost no gradient where the critic is sure that a sample is generated; `noise` helps there.
"""

from __future__ import annotations

import functools
from typing import NamedTuple, Unpack

import equinox as eqx
import numpy as np
from jaxtyping import Array, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import inputs, trees
from ..core.arrays.memory import limit_batch_size
from ..core.checkpoints.changed_runs import restart_if_changed, stored_point_like
from ..core.errors import InputError, check_choice, check_nonnegative
from ..core.models.entry import takes_modules
from ..core.running.options import WatchOptions
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts.balancing import outlier_warnings
from ..parts.generators import generator
from .critic import Units, check_integer_in_range, issue_warnings, read_sample_matrix, train_players
from .density_ratio import LOSSES, NetworkFactory
from .joint_matching import AdversarialModel, Conditional, Gaussian, Implicit, JointMatching

__all__ = ["alice", "gan", "symmetric_vae"]
_TERM_FORMS = ("explicit", "implicit")
_MAX_STORED_EXAMPLES = 1000  # training samples that a model keeps, to measure its own quality

_INITIAL_LOG_DEVIATION = -1  # of the Gaussian decoder and encoder of a symmetric VAE


class TrainingOptions(WatchOptions, total=False):
    """The options for the training of the networks, which `alice` describes."""

    critic: str | eqx.Module
    noise: float
    critic_steps: int
    generator_steps: int
    batch_size: int
    learning_rate: float
    steps: int


class _ExtraLossTerm(NamedTuple):
    """A term that is added to the adversarial loss.

    Its `form` is "explicit" for a squared error or a likelihood, "implicit" for a critic with `num_critic_inputs`
    inputs, and None if the term is left out.
    """

    form: str | None
    weight: float
    num_critic_inputs: int


@takes_modules("decoder", "encoder", "critic", results=["decoder", "encoder"])
def alice(
    x: ArrayLike,
    latent: int = 2,
    *,
    cycle: str | None = "explicit",
    weight_x: float = 1.0,
    weight_z: float = 1.0,
    pairs: tuple[ArrayLike, ArrayLike] | None = None,
    pairing: str = "explicit",
    loss: str = "gan",
    decoder: PyTree | None = None,
    encoder: PyTree | None = None,
    width: int = 64,
    hidden: int = 2,
    key: Array | int = 0,
    **training: Unpack[TrainingOptions],
) -> AdversarialModel:
    """Train a decoder that generates samples like `x`, and an encoder that inverts it, by ALICE (Li et al. 2017).

    As in adversarially learned inference (ALI), a critic compares the pairs (x, encoded x) with (decoded z, z)
    for latent vectors z. ALICE adds a cycle loss, which compares x and z with their reconstructions.

    **Arguments:**
    - `x`: samples, of shape (n, ...), of d numbers each. `latent`: the size of a latent vector.
    - `cycle`: "explicit" for squared errors of the reconstructions, "implicit" for critics of them, None for ALI.
    - `pairs`: some samples and the latent variables that they should have, of shapes (m, ...) and (m, latent). Latent
      variables are standard normal, so choose them in that range. `pairing`: "explicit" or "implicit", as for `cycle`.
    - `weight_x`, `weight_z`: the weights of the cycle loss and the pair loss. `weight_x` applies to errors in x, and
      `weight_z` to errors in z.
    - `loss`: a name of `adversarial_loss`.
    - `width`, `hidden`: the default networks have `hidden` hidden layers, each of `width` ReLUs.
    - `decoder`, `encoder`: your own modules, in place of the default networks. Each module takes one vector: its
      input, followed by `latent` normal numbers. They see flat samples with mean 0 and standard deviation 1.
    - `key`: the PRNG key or seed for all random choices.
    - `training`: further options, here with their defaults.
        - `steps` (2,000): the number of rounds.
        - `critic_steps` (1), `generator_steps` (5): the steps of Adam in each round, taken in this order.
        - `batch_size` (128), `learning_rate` (0.001): the settings of Adam.
        - `critic`: the kind of critic, as for `log_ratio`. Its input is the concatenation of x and z.
        - `noise` (0): the standard deviation of noise that is added to the critics' inputs. The noise keeps the density
          ratio of disjoint distributions finite.
        - `callback`, `checkpoint`, `progress`: as for `minimize`.

    **Returns:** an `AdversarialModel`, which samples, encodes and decodes.

    **Raises:** `InputError` for samples and numbers that cannot be used; `RunError` if the training diverges.

    **Example:** Learn a Gaussian with mean (3, −2), and sample from the generator.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> x = np.random.default_rng(0).normal([3.0, -2.0], 0.5, size=(1000, 2))
    >>> model = fl.inference.alice(x, width=16, steps=300)
    >>> print(model.sample(1000).mean(axis=0).round())
    [ 3. -2.]
    ```
    """
    samples, sample_size, latent_size, network_factory = _read_shared_arguments(x, latent, width, hidden, key)
    check_nonnegative("weight_x", weight_x)
    check_nonnegative("weight_z", weight_z)
    check_choice("pairing", pairing, _TERM_FORMS)
    if cycle is not None:
        check_choice("cycle", cycle, _TERM_FORMS)
    is_pairing_ignored = pairs is None and pairing != "explicit"
    warn_of_ignored_options("without `pairs`", pairing=is_pairing_ignored)
    if cycle is None and pairs is None:
        warn_of_ignored_options(
            "without `cycle` or `pairs`",
            weight_x=differs_from_default(weight_x, 1.0),
            weight_z=differs_from_default(weight_z, 1.0),
        )

    # Each further term of the loss has a form, a weight, and the input size of its critic if the form is "implicit".
    terms = {
        "cycle_x": _ExtraLossTerm(form=cycle, weight=weight_x, num_critic_inputs=2 * sample_size),
        "cycle_z": _ExtraLossTerm(form=cycle, weight=weight_z, num_critic_inputs=2 * latent_size),
    }
    known_pairs = None
    if pairs is not None:
        known_pairs = _check_pairs(pairs, sample_size, latent_size)
        terms["paired_x"] = _ExtraLossTerm(form=pairing, weight=weight_x, num_critic_inputs=sample_size + latent_size)
        terms["paired_z"] = _ExtraLossTerm(form=pairing, weight=weight_z, num_critic_inputs=sample_size + latent_size)

    # `Implicit` turns a network into a sampler, by appending `noise_size` normal random numbers to the network's input.
    noise_size = latent_size
    decoder_network = network_factory.make_dense_network("decoder", decoder, latent_size + noise_size, sample_size)
    decoding = Implicit(decoder_network, noises=noise_size)
    encoder_network = network_factory.make_dense_network("encoder", encoder, sample_size + noise_size, latent_size)
    encoding = Implicit(encoder_network, noises=noise_size)
    return _train_adversarially(
        samples, latent_size, network_factory, (decoding, encoding), loss, terms, known_pairs, **training
    )


@takes_modules("decoder", "encoder", "critic", results=["decoder", "encoder"])
def symmetric_vae(
    x: ArrayLike,
    latent: int = 2,
    *,
    likelihood: float = 0.1,
    decoder: PyTree | None = None,
    encoder: PyTree | None = None,
    width: int = 64,
    hidden: int = 2,
    key: Array | int = 0,
    **training: Unpack[TrainingOptions],
) -> AdversarialModel:
    """Learn a Gaussian decoder and encoder by the symmetric KL of their joint distributions (Chen et al. 2018).

    **Arguments:**
    - `likelihood`: the weight λ of the log likelihoods of the reconstructions. A larger weight gives closer
      reconstructions, and standard deviations that are too small. If you need accurate standard deviations, use λ = 0.
      In a linear model, even λ = 0.1 drives the smallest standard deviation to 0.
    - `decoder`, `encoder`: your own modules, which map their input to the mean of the Gaussian. Unlike in the related
      method `alice`, they receive no random numbers.
    - `x`, `latent`: the samples, and the size of a latent vector.
    - `width`, `hidden`: the default networks have `hidden` hidden layers, each of `width` ReLUs.
    - `key`: the PRNG key or seed for all random choices.
    - `training`: the same options as for `alice`. Here `critic_steps` defaults to 5 and `generator_steps` to 1, because
      this loss has no lower bound if the critic does not keep up.

    **Raises:** the same errors as `alice`.
    """
    samples, sample_size, latent_size, network_factory = _read_shared_arguments(x, latent, width, hidden, key)
    check_nonnegative("likelihood", likelihood)
    gaussian_decoder = Gaussian(
        network=network_factory.make_dense_network("decoder", decoder, latent_size, sample_size),
        log_spread=np.full(sample_size, _INITIAL_LOG_DEVIATION, samples.dtype),
    )
    gaussian_encoder = Gaussian(
        network=network_factory.make_dense_network("encoder", encoder, sample_size, latent_size),
        log_spread=np.full(latent_size, _INITIAL_LOG_DEVIATION, samples.dtype),
    )

    # The likelihood is an "explicit" term: it is computed by a formula. So it has no critic, and no critic inputs.
    terms = {"likelihood": _ExtraLossTerm(form="explicit", weight=likelihood, num_critic_inputs=0)}
    training = {"critic_steps": 5, "generator_steps": 1, **training}

    # This method uses no supervised pairs (x, z).
    no_known_pairs = None
    return _train_adversarially(
        samples,
        latent_size,
        network_factory,
        (gaussian_decoder, gaussian_encoder),
        "symmetric-kl",
        terms,
        no_known_pairs,
        **training,
    )


@takes_modules("decoder", "critic", results=["decoder"])
def gan(
    x: ArrayLike,
    latent: int = 2,
    *,
    loss: str = "gan",
    decoder: PyTree | None = None,
    width: int = 64,
    hidden: int = 2,
    key: Array | int = 0,
    **training: Unpack[TrainingOptions],
) -> AdversarialModel:
    """Learn a generator without an encoder: a GAN (Goodfellow et al. 2014), or with another `loss` an f-GAN.

    **Arguments:** those of `alice`, but `decoder` takes a latent vector alone, `critic` takes a sample alone, and
    `generator_steps` is 1.

    **Raises:** the same errors as `alice`.
    """
    samples, features, latent, networks = _read_shared_arguments(x, latent, width, hidden, key)
    decoding = Implicit(networks.make_dense_network("decoder", decoder, latent, features), noises=0)
    training.setdefault("generator_steps", 1)
    return _train_adversarially(samples, latent, networks, (decoding, None), loss, {}, None, **training)


def _read_shared_arguments(
    x: ArrayLike, latent: int, width: int, hidden: int, key: Array | int
) -> tuple[np.ndarray, int, int, NetworkFactory]:
    """Check the arguments that all three methods share.

    Return the samples as an array, the number of entries of one sample, the latent size, and a factory of networks.
    """
    rows = read_sample_matrix("x", x, min_rows=2)
    if not np.ptp(rows, axis=0).any():
        raise InputError("x", got=f"{len(rows)} times the same sample", expected="samples that vary")
    networks = NetworkFactory(generator(key, "the training"), rows.dtype, width, hidden)
    return rows.reshape(np.shape(x)), rows.shape[1], check_integer_in_range("latent", latent), networks


def _check_pairs(
    pairs: tuple[ArrayLike, ArrayLike], num_features: int, latent_size: int
) -> tuple[np.ndarray, np.ndarray]:
    """Return the samples and the latent codes of the known pairs as two matrices with equally many rows."""
    if not isinstance(pairs, tuple | list) or len(pairs) != 2:
        raise InputError(
            "pairs", got=trees.describe_array(pairs), expected="a tuple of samples and their codes, or None"
        )
    samples = read_sample_matrix("pairs[0]", pairs[0], num_columns=num_features)
    codes = read_sample_matrix("pairs[1]", pairs[1], num_columns=latent_size)
    if len(samples) != len(codes):
        raise InputError(
            "pairs", got=f"{len(samples)} samples and {len(codes)} codes", expected="one code for each sample"
        )
    return samples, codes


def _train_adversarially(
    x: np.ndarray,
    latent_size: int,
    network_factory: NetworkFactory,
    conditionals: tuple[Conditional, Conditional | None],
    loss: str,
    extra_terms: dict[str, _ExtraLossTerm],
    pairs: tuple[np.ndarray, np.ndarray] | None,
    /,
    *,
    critic: str | eqx.Module = "network",
    noise: float = 0.0,
    critic_steps: int = 1,
    generator_steps: int = 5,
    batch_size: int = 128,
    learning_rate: float = 1e-3,
    steps: int = 2000,
    **options: Unpack[WatchOptions],
) -> AdversarialModel:
    """Train a decoder and an encoder on the samples `x`, in turns with their critics.

    **Arguments:**
    - `network_factory`: makes the critics, and holds the random generator.
    - `conditionals`: the initial decoder and encoder. A GAN has None for its encoder.
    - `loss`: the name of the adversarial loss.
    - `extra_terms`: further terms of the loss, by name.
    - `pairs`: samples with their known latent vectors, or None.
    - `noise`: the standard deviation of noise that is added to the critics' inputs.
    - `steps`: the number of rounds. Each round has `critic_steps` and then `generator_steps` steps of Adam.
    """
    check_choice("loss", loss, LOSSES)
    check_nonnegative("noise", noise)
    steps_per_turn = (
        check_integer_in_range("critic_steps", critic_steps, 1, 100),
        check_integer_in_range("generator_steps", generator_steps, 1, 100),
    )
    batch_size = check_integer_in_range("batch_size", batch_size)

    # The networks see standardized rows. Known pairs form a second data set, with rows (sample, latent vector).
    rows = x.reshape(len(x), -1)
    standardization = Units.from_rows_with_shared_scale(rows)
    warnings = issue_warnings(*outlier_warnings("x", rows))
    datasets = [standardization(rows)]
    if pairs is not None:
        paired_samples, paired_latents = pairs
        datasets.append(np.hstack([standardization(paired_samples), paired_latents], dtype=x.dtype))

    _, initial_encoder = conditionals
    joint_size = rows.shape[1] + (0 if initial_encoder is None else latent_size)
    critics = _make_critics(network_factory, critic, joint_size, extra_terms)
    used_terms = {name: term for name, term in extra_terms.items() if term.form is not None}  # None switches it off.
    weights = {name: np.asarray(term.weight, x.dtype) for name, term in used_terms.items()}
    network_random_count = _count_network_random_numbers(
        conditionals, has_pairs=pairs is not None, has_cycles="cycle_x" in weights
    )
    random_numbers_per_example = latent_size + network_random_count
    game = JointMatching(
        samples=tuple(datasets),
        weights=weights,
        noise=np.asarray(noise, x.dtype) if noise else None,
        latent=latent_size,
        normals=random_numbers_per_example,
        divergence=loss,
        batch_size=limit_batch_size(batch_size, len(x)),
    )

    players = (critics, conditionals)
    if game.batch_size < batch_size:
        weights, rebuild = inputs.split_parameters(players, name="networks")
        read_weights = functools.partial(stored_point_like, template=weights)
        players = rebuild(restart_if_changed("oversized batches", options.get("checkpoint"), read_weights) or weights)

    run = train_players(game, players, learning_rate, steps, network_factory.rng, options, steps_per_turn)
    _, (decoder, encoder) = run.x

    # The model keeps some training samples, to measure its own quality.
    examples = x[network_factory.rng.permutation(len(x))[:_MAX_STORED_EXAMPLES]]
    return AdversarialModel(
        decoder=decoder,
        encoder=encoder,
        units=standardization,
        latent=latent_size,
        examples=examples,
        status=run.status,
        history=run.history,
        doubts=warnings,
    )


def _count_network_random_numbers(
    conditionals: tuple[Conditional, Conditional | None], *, has_pairs: bool, has_cycles: bool
) -> int:
    """Count the normal random numbers that a stochastic decoder and encoder consume for one training example.

    Each network is sampled once for the main term of the loss. It is sampled again for the term of the known pairs and
    for the term of the reconstructions (cycles), if the loss has these terms.
    """
    samples_per_network = 1 + int(has_pairs) + int(has_cycles)
    noise_sizes = [conditional.noises for conditional in conditionals if conditional is not None]
    return samples_per_network * sum(noise_sizes)


def _make_critics(
    factory: NetworkFactory, joint_critic: str | eqx.Module, joint_size: int, extra_terms: dict[str, _ExtraLossTerm]
) -> dict[str, eqx.Module]:
    """Make the main critic, which has `joint_size` inputs, and one more critic for each implicit term of the loss."""
    critics = {"joint": factory.make_critic(joint_critic, joint_size)}
    for name, term in extra_terms.items():
        if term.form == "implicit" and term.weight > 0:
            critics[name] = factory.make_critic("network", term.num_critic_inputs)
    return critics
