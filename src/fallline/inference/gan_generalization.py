"""Check a generator: how many different samples it has, and how far it is from the data for a critic made for it.

The critics are three built-in classes, or fixed statistics of yours. It does not train a critic that you design.

A class F of critics gives a distance between two distributions:

    W_F(p, q) = sup_{f ∈ F} |E_p f − E_q f|

With all 1-Lipschitz functions this is Wasserstein's W₁, which takes exponentially many samples in the dimension. A
small class takes few, but may not see that a generator has collapsed. A class made for the generators does both:

| generators                   | critics                               | here                        |
|------------------------------|---------------------------------------|-----------------------------|
| Gaussians                    | relu(vᵀx + b), ‖v‖ ≤ 1, abs(b) ≤ D    | `critic="gaussian"`         |
| mixtures of Gaussians        | log p₁ − log p₂ of two mixtures       | `critic="mixture"`          |
| an exponential family        | ⟨v, T(x)⟩, ‖v‖ ≤ 1                    | `critic=T`                  |
| invertible networks          | log p₁ − log p₂ of two such networks  | `critic="invertible"`       |
| injective networks           | critics of both distributions plus noise β     | `smoothed_critic_distance`  |

`diversity` needs no critic: a generator with N different samples repeats one among about √N.

Source: Y. Bai, T. Ma and A. Risteski, *Approximability of Discriminators Implies Diversity in GANs*, ICLR 2019 (arXiv
1806.10586), sections 3 and 4; for `diversity` S. Arora, A. Risteski and Y. Zhang, *Do GANs learn the distribution?*,
ICLR 2018.

Guarantee: if both distributions are in the class of generators, then c σ_min/(σ_max √d) W₁ ≤ W_F ≤ W₁ for Gaussians;
γ/√β √KL ≲ W_F ≲ β/√γ √KL for an exponential family with γ ≤ ∇² log Z ≤ β; and KL(p‖q) + KL(q‖p) ≤ W_F for invertible
networks. W_F of samples is off by at most four times the Rademacher complexity, on average. No training is sure to find
the supremum, so a distance on held-out rows estimates a lower bound.

Departures: samples are centered and divided by their standard deviation, and `bound` is in those units. The smoothed
distance takes one of the classes above and a few values of β; the paper constructs a network for the smoothed
log-density, and its bounds by W₁ hold only for that. `diversity` counts all pairs of near-duplicates, by a threshold
from real data, where the paper looks at the closest pairs by eye; `birthday_support` is the paper's test.

Use it to judge a trained generator, or to compare several. A distance of 0 shows only that this class sees no
difference: a generator that has memorized its data passes, and only `diversity` finds it out.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike
from scipy.optimize import linear_sum_assignment
from scipy.spatial.distance import cdist

from ..core.arrays import trees
from ..core.arrays.inputs import as_float64, as_floats
from ..core.arrays.memory import check_fits_in_memory
from ..core.errors import InputError, check_choice, check_flag, check_positive, summarize_error
from ..core.models.entry import takes_modules
from ..core.results.result import Result
from ..core.running._job import accepts_run_options
from ..core.running.options import WatchOptions
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts.balancing import outlier_warnings
from ..parts.generators import generator
from ..parts.scaling import column_scales, warn_if_unscaled
from .critic import (
    Contrast,
    CriticDistance,
    Game,
    Players,
    Units,
    apply_to_rows,
    check_integer_in_range,
    estimate_mean_difference,
    issue_warnings,
    read_sample_matrix,
    read_two_samples,
    train_players,
)
from .restricted_critics import Inverses, Mixtures, Neurons, check_min_slope

__all__ = [
    "SmoothedCriticDistance", "critic_distance", "critic_samples_needed", "empirical_wasserstein",
    "gaussian_critic_distance", "smoothed_critic_distance",
]  # fmt: skip
# The largest rounding error of a mean that is accepted, relative to how far the distributions spread or lie apart.
_MAX_RELATIVE_ROUNDING = 1e-3
_BATCH_SIZE = 512
_LEARNING_RATE = 0.05
_DEFAULT_STEPS = 400
_DEFAULT_STARTS = 16

_BYTES_PER_CRITIC_WEIGHT = 64  # the memory that training is assumed to need for each weight
_MIN_SMOOTHED_ROWS = 8  # of each sample
_RADIUS_TOLERANCE = 1e-6  # relative, for rounding errors in the length of a mean
_FIXED_POINT_ITERATIONS = 100  # far more than n = c log n needs to converge

# The statistics T of an exponential family, as a function from rows (n, d) to an array (n, k).
Statistics = Callable[[np.ndarray], ArrayLike]


@takes_modules("critic", form="rows")
def critic_distance(
    generated: ArrayLike,
    real: ArrayLike,
    critic: str | Statistics = "gaussian",
    *,
    bound: float = 3.0,
    components: int = 4,
    layers: int = 2,
    slope: float = 0.5,
    starts: int = _DEFAULT_STARTS,
    steps: int = _DEFAULT_STEPS,
    standardize: bool = False,
    key: Array | int = 0,
    **options: Unpack[WatchOptions],
) -> CriticDistance:
    """Estimate the distance W_F of two samples with a class F of critics (Bai, Ma and Risteski 2019).

    W_F is the largest difference between the means of a critic on the two distributions. A fresh critic is trained on
    half of each sample, and the difference is measured on the other half.

    **Arguments:**
    - `generated`, `real`: of shapes (n, ...) and (m, ...). Take real samples that the generator was not trained on.
    - `critic`: "gaussian", whose distance is in the units of the data and at most W₁; "mixture", of `components`
      Gaussians; "invertible", for networks of `layers` layers whose activation has the least slope `slope`; or the
      statistics T of an exponential family, a function from rows (n, d) to an array (n, k), which needs no training.
      A step for "invertible" takes time d³: with 64 features the defaults take a minute. Like W₁, "gaussian"
      overlooks a column in far smaller units than the others, and warns; for the other two it is stretched.
    - `standardize`: whether the distance is that of columns, or statistics, in units of their standard deviation in
      `real`.
    - `bound`: on the critic's weights, for data with mean 0 and standard deviation 1. Compare distances at the same
      bound only.
    - `starts`: so many critics take `steps` steps each, and the best on the training rows is measured.
    - `key`: the PRNG key or seed for all random choices. `options`: `callback`, `checkpoint` and `progress` of
      `minimize`.

    **Raises:** `InputError` for samples and numbers that cannot be used; `RunError` if the training diverges.
    """
    min_rows = 8
    needs_float64 = standardize is True and not callable(critic)
    x, y = read_two_samples(min_rows, as_float64=needs_float64, generated=generated, real=real)
    check_positive("bound", bound)
    check_min_slope(slope)
    components = check_integer_in_range("components", components)
    layers = check_integer_in_range("layers", layers, 1, 100)
    starts = check_integer_in_range("starts", starts, 2)
    rng = generator(key, "critic_distance")
    critic_kind = critic if isinstance(critic, str) else "a function"
    warn_of_ignored_options(
        f"where the critic is {critic_kind}",
        components=critic_kind != "mixture" and components != 4,
        layers=critic_kind != "invertible" and layers != 2,
        slope=critic_kind != "invertible" and slope != 0.5,
        bound=callable(critic) and bound != 3.0,
        starts=callable(critic) and starts != _DEFAULT_STARTS,
        steps=callable(critic) and differs_from_default(steps, _DEFAULT_STEPS),
    )

    # A function is the statistics of an exponential family, whose best critic has a closed form.
    if callable(critic):
        return _distance_of_statistics(
            _evaluate_statistics(critic, x), _evaluate_statistics(critic, y), standardize, rng
        )

    x, y, warnings = _prepare_columns(x, y, "real", real, standardize, has_units=critic_kind == "gaussian")
    check_choice("critic", critic, ("gaussian", "mixture", "invertible"))
    dtype = jax.dtypes.canonicalize_dtype(x.dtype)

    # Train on one half of each sample, and keep the other half for the estimate.
    x_training, x_held_out = np.array_split(rng.permutation(x).astype(dtype), 2)
    y_training, y_held_out = np.array_split(rng.permutation(y).astype(dtype), 2)
    units = Units.from_rows(y_training) if critic == "gaussian" else Units.from_rows_with_shared_scale(y_training)

    # Critics from all `starts` are trained at once, as a single player.
    initial_critics = _draw_initial_critics(
        critic, x_training, rng, starts, bound=bound, components=components, layers=layers, slope=slope
    )
    game = Contrast(x=units(x_training), y=units(y_training), gain=_sum_mean_differences, batch_size=_BATCH_SIZE)
    run = train_players(game, (initial_critics,), _LEARNING_RATE, steps, rng, options)
    (trained_critics,) = run.x

    def evaluate(rows: np.ndarray) -> Float[np.ndarray, "rows starts"]:
        """Return the values of all trained critics. Those of "gaussian" are in the units of the data."""
        scale = float(units.spread) if critic == "gaussian" else 1.0
        return scale * np.asarray(apply_to_rows(trained_critics, units(rows)), float)

    # Choose the critic with the largest difference of means on the training rows, and measure it on the others.
    training_gaps = evaluate(x_training).mean(axis=0) - evaluate(y_training).mean(axis=0)
    best_start = np.argmax(training_gaps)
    value, error = estimate_mean_difference(evaluate(x_held_out)[:, best_start], evaluate(y_held_out)[:, best_start])
    return CriticDistance(
        value=value, error=error, training=float(training_gaps[best_start]), status=run.status, warnings=warnings
    )


def _distance_of_statistics(
    x: np.ndarray, y: np.ndarray, standardize: bool, rng: np.random.Generator
) -> CriticDistance:
    """Estimate W_F = ‖E_p T − E_q T‖ for the critics ⟨v, T⟩ with ‖v‖ ≤ 1, from the statistics T of two samples.

    The best v is the direction of the difference of the means. It is taken from one half of the rows, and the
    difference along it is measured on the other half.
    """
    x, y, warnings = _prepare_columns(x, y, "real", y, standardize)
    x, x_held_out = np.array_split(rng.permutation(x), 2)
    y, y_held_out = np.array_split(rng.permutation(y), 2)
    gap = x.mean(axis=0) - y.mean(axis=0)
    length = float(np.linalg.norm(gap))
    value, error = estimate_mean_difference(x_held_out @ gap / (length or 1), y_held_out @ gap / (length or 1))
    return CriticDistance(value, error, training=length, warnings=warnings)


def _draw_initial_critics(
    kind: str,
    rows: np.ndarray,
    rng: np.random.Generator,
    critic_count: int,
    *,
    bound: float,
    components: int,
    layers: int,
    slope: float,
) -> Neurons | Mixtures | Inverses:
    """Draw `critic_count` random critics, and stack their weights along a leading axis in one module.

    `kind` names a class of generators, and each class has its own form of critic:
    - "gaussian": one ReLU neuron.
    - "mixture": the difference of the log densities of two Gaussian mixtures, each with `components` components.
    - "invertible": the difference of the log densities of two invertible networks. Each network has `layers` layers,
      and `slope` is the least slope of its activation.

    `rows` supplies only the number of inputs and the dtype. `bound` limits the weights.
    """
    dimension = rows.shape[1]

    def draw(*shape: int) -> Array:
        """Draw normal weights of this shape for each critic, so that vectors along the last axis have length near 1."""
        needed_bytes = _BYTES_PER_CRITIC_WEIGHT * critic_count * math.prod(shape)
        check_fits_in_memory("starts", critic_count, needed_bytes, "take fewer, or fewer features")
        length = shape[-1] if shape else 1
        weights = rng.normal(size=(critic_count, *shape)) / math.sqrt(length)
        return jnp.asarray(weights.astype(rows.dtype))

    weight_bound = jnp.asarray(bound, rows.dtype)
    if kind == "gaussian":
        return Neurons(v=draw(dimension), b=draw(), bound=weight_bound)
    if kind == "mixture":
        return Mixtures(means=draw(2, components, dimension), offsets=draw(2, components), bound=weight_bound)

    # A log density needs the inverse of a network, so the critic holds the inverses of the weight matrices.
    return Inverses(
        inverses=draw(2, layers, dimension, dimension),
        biases=draw(2, layers, dimension),
        bound=weight_bound,
        slope=jnp.asarray(slope, rows.dtype),
    )


def _prepare_columns(
    x: np.ndarray, y: np.ndarray, name: str, table: ArrayLike, standardize: bool, *, has_units: bool = True
) -> tuple[np.ndarray, np.ndarray, tuple[str, ...]]:
    """Return both samples, standardized by the columns of y if that is asked for, and the warnings about them.

    `table` is y as the user gave it, in the argument `name`; it may have names for its columns. If the distance
    `has_units` and the columns are not standardized, a warning names those that are too small to count.
    """
    check_flag("standardize", standardize)
    warnings = issue_warnings(*outlier_warnings("the samples", np.concatenate([x, y]), table))
    if standardize:
        scales = column_scales(y)
        return scales.standardize(x).astype(x.dtype), scales.standardize(y).astype(y.dtype), warnings
    if has_units:
        warnings = (*warnings, *warn_if_unscaled(name, table))
    return x, y, warnings


def _sum_mean_differences(on_x: Float[Array, "n starts"], on_y: Float[Array, "m starts"]) -> Float[Array, ""]:
    """Return the difference of the means of each critic on two batches, summed over the critics.

    The critics share no weights, so maximizing the sum trains each of them.
    """
    return jnp.sum(on_x) / len(on_x) - jnp.sum(on_y) / len(on_y)


def _evaluate_statistics(function: Statistics, rows: np.ndarray) -> np.ndarray:
    """Apply the user's function of statistics to the rows, and check that it returns one finite row for each."""
    try:
        output = function(rows)
    except Exception as error:
        got = f"a function that fails with {summarize_error(error)}"
        raise InputError("critic", got, expected=f"one that accepts rows of shape {rows.shape}") from error
    statistics = read_sample_matrix("critic(rows)", output)
    if len(statistics) != len(rows):
        raise InputError(
            "critic(rows)",
            got=trees.describe_array(statistics),
            expected=f"statistics for each of the {len(rows)} rows",
        )
    return statistics.astype(float)


@dataclasses.dataclass(frozen=True)
class SmoothedCriticDistance(Result):
    """The smoothed distance `value`, the `noise` β at which it is reached, and W_F for each β in `distances`.

    `x` is the value too; `status` and `quality` are those of the distance at that noise.
    """

    value: float
    noise: float
    distances: dict[float, CriticDistance]
    warnings: tuple[str, ...] = ()

    x = property(lambda self: self.value)
    status = property(lambda self: self.distances[self.noise].status)
    quality = property(lambda self: self.distances[self.noise].quality)

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("gan-generalization",)

    @property
    def success(self) -> bool:
        return not self.warnings and all(found.success for found in self.distances.values())

    def __str__(self) -> str:
        return self.summary(f"smoothed distance {self.value:.3g}, at the noise {self.noise:g}")


class CriticOptions(WatchOptions, total=False):
    """The keyword arguments of `critic_distance`."""

    bound: float
    components: int
    layers: int
    slope: float
    starts: int
    steps: int


@accepts_run_options
def smoothed_critic_distance(
    generated: ArrayLike,
    real: ArrayLike,
    critic: str | Statistics = "mixture",
    *,
    noises: Sequence[float] = (0.003, 0.03, 0.1, 0.3),
    standardize: bool = False,
    key: Array | int = 0,
    **settings: Unpack[CriticOptions],
) -> SmoothedCriticDistance:
    """Estimate a distance of two singular distributions by adding noise to both (Bai, Ma and Risteski 2019).

    A distribution is singular if it has no density. For example, a generator with fewer inputs than outputs produces a
    singular distribution. For the generated distribution p and the real distribution q, the smoothed distance is

        min_β (W_F(p ∗ N(0, β²), q ∗ N(0, β²)) + β log(1/β))^½.

    Here W_F is the `critic_distance`, and β log(1/β) is a penalty for the noise. The distance has no unit.

    **Arguments:**
    - `noises`: the values of β, as fractions of the standard deviation of `real`. They must be at most 1/e, because the
      penalty falls again beyond that value.
    - All other arguments, including `settings`, are as for `critic_distance`. A `checkpoint` is not allowed.

    **Raises:** the same errors as `critic_distance`.
    """
    generated_rows, real_rows = read_two_samples(min_rows=_MIN_SMOOTHED_ROWS, generated=generated, real=real)
    generated_rows, real_rows, warnings = _prepare_columns(
        generated_rows, real_rows, name="real", table=real, standardize=standardize
    )
    expected = "a sequence of numbers above 0 and at most 1/e"
    if not all(0 < noise <= 1 / math.e for noise in as_floats("noises", noises, expected, ndim=1)):
        raise InputError("noises", got=noises, expected=expected)
    if settings.get("checkpoint") is not None:
        raise InputError(
            "checkpoint", got=settings.get("checkpoint"), expected="None, since each noise has a run of its own"
        )

    # The noise is relative to the standard deviation of the real sample. All its levels share their random numbers, so
    # that their distances can be compared.
    standardization = Units.from_rows(real_rows)
    rng = generator(key, "smoothed_critic_distance")  # a NumPy random number generator
    generated_noise = rng.normal(size=generated_rows.shape).astype(generated_rows.dtype)
    real_noise = rng.normal(size=real_rows.shape).astype(real_rows.dtype)
    measure = functools.partial(critic_distance, critic=critic, key=int(rng.integers(2**31)), **settings)
    distances = {
        beta: measure(
            standardization(generated_rows) + beta * generated_noise, standardization(real_rows) + beta * real_noise
        )
        for beta in map(float, noises)
    }

    def penalize(beta: float) -> float:
        # A held-out estimate of a distance can be negative, and then counts as 0.
        return math.sqrt(max(distances[beta].value, 0) - beta * math.log(beta))

    value, best_noise = min((penalize(beta), beta) for beta in distances)
    return SmoothedCriticDistance(value=value, noise=best_noise, distances=distances, warnings=warnings)


class _Populations(Game):
    """The game of critics that tell two normal distributions apart. `laws` has the mean and covariance of each."""

    laws: tuple[tuple[np.ndarray, np.ndarray], ...]

    def compute_expectation_differences(self, neurons: Neurons) -> Float[Array, " starts"]:
        """Return the difference of each critic's expectations under the two distributions."""
        return neurons.expectation_under_normal(*self.laws[0]) - neurons.expectation_under_normal(*self.laws[1])

    def loss(self, player: int, players: Players, drawn: PyTree) -> Float[Array, ""]:
        return -jnp.sum(self.compute_expectation_differences(players[0]))


def gaussian_critic_distance(means: ArrayLike, covariances: ArrayLike, radius: float, *, key: Array | int = 0) -> float:
    """Compute W_F of two known normal distributions for the critics relu(vᵀx + b) (Bai, Ma and Risteski 2019).

    W_F is the largest difference between the two expectations of a critic with ‖v‖ ≤ 1. No samples are needed. The
    best critic is found by gradient ascent from 16 random initial critics.

    **Arguments:**
    - `means`, `covariances`: the parameters of the two distributions, of shapes (2, d) and (2, d, d).
    - `radius`: the bound on |b|. It must be at least the length of both means.
    - `key`: the PRNG key or seed for the initial critics.

    **Raises:** `InputError` for other shapes, a singular covariance, and a radius that is too small.
    """
    means, covariances = _check_gaussians(means, covariances)
    check_positive("radius", radius)
    longest_mean = np.linalg.norm(means, axis=1).max()
    if radius * (1 + _RADIUS_TOLERANCE) < longest_mean:
        raise InputError("radius", got=radius, expected=f"at least the length of both means, {longest_mean:.6g}")

    # The critics are trained in units in which the mean variance is 1.
    typical_deviation = math.sqrt(np.linalg.eigvalsh(covariances.astype(np.float64)).mean())
    scaled_gaussians = tuple(zip(means / typical_deviation, covariances / typical_deviation**2, strict=True))
    problem = _Populations(scaled_gaussians)  # Its objective is the difference of the expectations of a critic.
    rng = generator(key, "gaussian_critic_distance")
    dimension = means.shape[1]

    # Each start is a critic relu(vᵀx + b), whose kink lies near the center of the two distributions.
    v = rng.normal(size=(_DEFAULT_STARTS, dimension)) / math.sqrt(dimension)
    projected_center = v @ means.mean(axis=0) / typical_deviation
    b = rng.normal(size=_DEFAULT_STARTS) - projected_center

    def as_weights(values: np.ndarray | float) -> Array:
        return jnp.asarray(np.asarray(values, means.dtype))

    # One module holds all critics, and is the only network to be trained.
    initial_critics = Neurons(v=as_weights(v), b=as_weights(b), bound=as_weights(radius / typical_deviation))
    run = train_players(problem, (initial_critics,), _LEARNING_RATE, _DEFAULT_STEPS, rng, options={})
    (trained_critics,) = run.x

    # The distance is the largest difference between a critic's exact expectations under the two distributions.
    gaps = eqx.filter_jit(_Populations.compute_expectation_differences)(problem, trained_critics)
    return typical_deviation * float(np.max(np.abs(gaps)))


def _check_gaussians(means: ArrayLike, covariances: ArrayLike) -> tuple[np.ndarray, np.ndarray]:
    """Return the means and the covariances of two normal distributions as arrays, or raise an `InputError`.

    The covariances must be positive definite in the working precision, and rounding the means to that precision must
    not hide how the distributions differ.
    """
    expected = "an array of shape (2, d)"
    exact_means = as_float64("means", means, expected, ndim=2)
    means = np.asarray(as_floats("means", means, expected, ndim=2))
    if len(means) != 2:
        raise InputError("means", got=trees.describe_array(means), expected=expected)

    checked_covariances, deviations = _check_covariances(covariances, means)

    # The rounding error of the means must be small compared with the distributions' width or their distance.
    eps = float(np.finfo(means.dtype).eps)
    rounding_error = eps * np.abs(exact_means).max()
    distribution_extent = max(deviations.max(), np.linalg.norm(exact_means[0] - exact_means[1]))
    if rounding_error > _MAX_RELATIVE_ROUNDING * distribution_extent:
        got = "points whose distance from the origin hides how the distributions differ"
        raise InputError("means", got, expected="centered ones")
    return means, checked_covariances


def _check_covariances(covariances: ArrayLike, means: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Check that two covariance matrices are symmetric and positive definite in the precision of the `means`.

    Return the matrices, and the standard deviations of their coordinates.
    """
    dimension = means.shape[1]
    expected = f"symmetric, positive definite matrices, of shape (2, {dimension}, {dimension})"
    matrices = np.asarray(as_floats("covariances", covariances, expected), means.dtype)
    has_right_shape = matrices.shape == (2, dimension, dimension)
    if not has_right_shape or np.max(np.abs(matrices - matrices.mT)) > 1e-5 * np.max(matrices):
        raise InputError("covariances", got=trees.describe_array(matrices), expected=expected)

    # Judge singularity on the correlation matrices, so that it does not depend on the units of the coordinates.
    eps = float(np.finfo(means.dtype).eps)
    variances = np.einsum("kii->ki", matrices, dtype=np.float64)
    deviations = np.sqrt(np.maximum(variances, 1e-300))
    eigenvalues = np.linalg.eigvalsh(matrices / deviations[:, :, None] / deviations[:, None])
    if np.any(eigenvalues[:, 0] <= dimension * eps * np.abs(eigenvalues[:, -1])):
        smallest = np.linalg.eigvalsh(matrices.astype(np.float64)).min()
        raise InputError("covariances", got=f"a matrix with the eigenvalue {smallest:.3g}", expected=expected)
    return matrices, deviations


def empirical_wasserstein(x: ArrayLike, y: ArrayLike, *, standardize: bool = False) -> float:
    """Compute Wasserstein's distance W₁ of two samples of one shape (n, ...), by solving an assignment problem.

    In many dimensions it is far above the distance of the distributions that the samples come from.

    With `standardize`, columns count in units of their standard deviation in `y`; without, a warning names those that
    hardly count.

    **Raises:** `InputError` for samples of different shapes, and for more than the memory holds n² distances of.
    """
    x_rows, y_rows = read_two_samples(1, as_float64=True, x=x, y=y)
    x_rows, y_rows, _ = _prepare_columns(x_rows, y_rows, "y", y, standardize)
    count = len(x_rows)
    if len(y_rows) != count:
        raise InputError("y", got=trees.describe_array(y_rows), expected=f"as many samples as x has, {count}")
    check_fits_in_memory("x", f"{count} samples", 16 * count**2, "take fewer")
    distances = cdist(x_rows, y_rows)
    return float(distances[linear_sum_assignment(distances)].mean())


def critic_samples_needed(
    error: float, dimension: int, critic: str = "gaussian", *, spread: float = 1.0, radius: float = 3.0
) -> int:
    """Return how many samples are needed to estimate a `critic_distance` with a given mean error.

    The distance between two sets of n samples differs on average by at most 4 R_n from the distance between their
    distributions. Here R_n is the Rademacher complexity of the class of critics. The result is the n with 4 R_n ≤
    `error`.

    **Arguments:** `critic` chooses the bound on R_n (Bai, Ma and Risteski 2019). The meaning of `spread` depends on the
    bound:
    - "gaussian": 2 (2D + σ √d)/√n, where D = `radius` bounds the means and σ = `spread` the standard deviations;
    - "exponential": σ √(d/n), for d = `dimension` statistics with standard deviations of at most `spread`;
    - "invertible": √(d⁴ log n/(δ⁴ n)), where δ = `spread` is the least standard deviation of a latent variable. The
      paper leaves the constant open, and here it is 1. So the result shows only how n grows, and guarantees nothing.

    **Raises:** `InputError` for numbers that are not positive, and for an unknown `critic`.
    """
    check_positive("error", error)
    check_positive("spread", spread)
    check_positive("radius", radius)
    d = check_integer_in_range("dimension", dimension, 1, 10**12)
    check_choice("critic", critic, ("gaussian", "exponential", "invertible"))

    # R_n is this constant over √n, and for "invertible" it has a further factor √(log n).
    constants = {
        "gaussian": 2 * (2 * radius + spread * math.sqrt(d)),
        "exponential": spread * math.sqrt(d),
        "invertible": (d / spread) ** 2,
    }
    n_without_log_factor = (4 * constants[critic] / error) ** 2
    n = n_without_log_factor
    if critic == "invertible":
        # Solve n = without_logarithm · log n by fixed-point iteration.
        for _ in range(_FIXED_POINT_ITERATIONS):
            n = n_without_log_factor * math.log(max(n, math.e))
    return max(math.ceil(n), 1)
