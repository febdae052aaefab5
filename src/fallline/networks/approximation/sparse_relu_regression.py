"""Regression by a sparse deep ReLU network: least squares over all networks with s nonzero weights within ±1.

    min Σ (yᵢ − f(xᵢ))²   over networks f with |weights| ≤ 1, at most s of them not 0, and |f| ≤ F

Each step is one of Adam; then all weights and biases are clipped to [−1, 1] and the s_t largest of all layers together
are kept, where s_t falls from all to s during the first half of the steps:

    s_t = s + (T − s) (1 − min(1, 2t/steps))³

| paper    | here                              |
|----------|-----------------------------------|
| s, T     | `nonzeros`, `weights`             |
| φ_n      | `composition_rate`                |
| F(L, p, s, F) | `architecture`               |

Source: J. Schmidt-Hieber, *Nonparametric Regression Using Deep Neural Networks with ReLU Activation Function*, Annals
of Statistics 48, 2020 (arXiv 1708.06633). The paper's theorem is about the least squares estimator, and has no
algorithm: the training is our own.

Guarantee: none for the training. If it finds the minimum, the mean squared error is φ_n up to logarithms for functions
that are compositions, where φ_n does not depend on the number of inputs, only on how many each component uses.

Departures: columns are scaled to [0, 1], with outliers cut, and targets to variance 1 first, since weights within ±1
limit what the network can reach. The returned model has this undone.
The depth of `architecture` is for proofs: two hidden layers are taken.
A trained network that needs larger weights is scaled down to ±1, and keeps a fixed factor behind its output.

Use it where few inputs matter and there are some thousand examples at most. Try kernel ridge regression too: it is
often better for smooth functions.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import operator
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
import optax
from jaxtyping import Array, Float, Int, PyTree

from ...core.arrays import trees
from ...core.arrays.inputs import as_float64
from ...core.arrays.memory import check_fits_in_memory
from ...core.compilation.compiling import jit_adaptive_effort
from ...core.errors import InputError, check_count
from ...core.models.entry import takes_modules
from ...core.results.result import Quality, Result
from ...core.results.status import Ending, Status
from ...core.running._host_loop import run_host_loop
from ...core.running._job import accepts_run_options
from ...core.running.setup import as_random_key
from ...parts._final_steps import take_final_steps
from ...parts.dense import DenseNetwork, model_named
from ...parts.endings import ended
from ...parts.generators import generator
from ...parts.layers import with_layers
from ...parts.scaling import column_scales
from ...parts.selection import largest_of_all
from ._bounded_weights import balance_units, compose_affine, draw_network, limit_weights_to_one, read_network

__all__ = ["Architecture", "SparseRegression", "architecture", "composition_rate", "sparse_relu"]

_DEFAULT_WIDTH = 40  # of the two hidden layers
_THEOREM_FACTORS = (1, 2, 4, 8)  # the theorem leaves the factor of its number of weights open, so these are tried
_DEFAULT_DENSITIES = (1.0, 0.3, 0.1, 0.05)  # the fractions of nonzero weights that are tried
_HELD_OUT_EVERY = 5  # one of so many examples is held out
_LEARNING_RATE = 5e-3
_REPEATED_FRACTION = 0.2  # of the steps; over these last ones the learning rate falls from a tenth to 0
_BATCH_SIZE = 512
_STEPS_PER_CHUNK = 100  # between two looks at progress and Ctrl-C
_PRUNING_INTERVAL = 10  # steps; choosing the largest weights costs more than a step
_MIN_REPRESENTABLE_VALUES = 100  # so many numbers of the run's precision must lie within the range of a column
_OUTLIER_DISTANCE = 20.0  # in robust standard deviations; a value farther out does not widen its column's range
_BYTES_PER_WEIGHT = 32.0  # for the weight, its gradient, Adam's moments, and their copies


class Architecture(NamedTuple):
    """What the theorem requires: hidden layers, their width and the nonzero weights, up to constants; the rate φ_n."""

    layers: int
    width: int
    nonzeros: int
    rate: float


def composition_rate(examples: int, inputs: Sequence[float], smoothness: Sequence[float]) -> float:
    """Compute the order φ_n of the best mean squared error when a composition of functions is learned from n examples.

    Let f = g_q ∘ ⋯ ∘ g_0. Each component of gᵢ depends on tᵢ variables and has the Hölder exponent βᵢ. Then

        φ_n = maxᵢ n^(−2βᵢ*/(2βᵢ* + tᵢ)),    βᵢ* = βᵢ Π_(j > i) min(βⱼ, 1).

    For example, take f(x) = h₁(x₁) + ⋯ + h_d(x_d). Here g_0 applies the functions h, each of one variable, and g_1 sums
    d numbers. So `inputs` is [1, d], and `smoothness` is the exponent of the h followed by any large number.

    **Arguments:**
    - `examples`: the number n.
    - `inputs`: the numbers of variables tᵢ.
    - `smoothness`: the exponents βᵢ.

    **Raises:** `InputError` for lists of different lengths, and numbers out of range.
    """
    check_count("examples", examples, 1)
    variable_counts = _as_positive_list("inputs", inputs)
    exponents = _as_positive_list("smoothness", smoothness)
    if len(variable_counts) != len(exponents):
        raise InputError(
            "smoothness",
            got=f"{len(exponents)} numbers",
            expected=f"one for each of the {len(variable_counts)} functions",
        )
    if min(variable_counts) < 1:
        raise InputError("inputs", got=f"{min(variable_counts):g}", expected="at least 1 variable for each function")

    # Each function of the composition has its own rate, and the slowest decides.
    rates = []
    for index, (beta, t) in enumerate(zip(exponents, variable_counts, strict=True)):
        # Each later function with an exponent below 1 lowers the effective smoothness β* of this one.
        effective_beta = beta * math.prod(min(later, 1) for later in exponents[index + 1 :])
        rates.append(examples ** (-2 * effective_beta / (2 * effective_beta + t)))
    return max(rates)


def architecture(examples: int, inputs: Sequence[float], smoothness: Sequence[float]) -> Architecture:
    """Compute the least depth, width and number of nonzero weights with which the rate holds; constants are 1.

    **Arguments and errors:** as for `composition_rate`.
    """
    rate = composition_rate(examples, inputs, smoothness)
    depth_factor = sum(math.log2(4 * max(t, beta)) for t, beta in zip(inputs, smoothness, strict=True))
    width = examples * rate
    return Architecture(
        layers=math.ceil(depth_factor * math.log2(max(examples, 2))),
        width=math.ceil(round(width, 6)),  # a rounding error must not add a unit
        nonzeros=math.ceil(width * math.log(max(examples, 3))),
        rate=rate,
    )


def _as_positive_list(argument: str, values: Sequence[float]) -> list[float]:
    array = as_float64(argument, values, "a list of positive numbers", ndim=1)
    if array.min() <= 0:
        raise InputError(argument, got=f"{array.min():g}", expected="positive numbers")
    return array.tolist()


@dataclasses.dataclass(frozen=True, eq=False)
class SparseRegression(Result):
    """A fitted sparse network, a `Result` whose `x` is the model; a success if its held-out error is below the mean's.

    `model`: in the units of the data; `nonzeros`: how many of the `weights`, biases among them, the training has left
    (the change of units makes some biases of the first layer nonzero again); `bound`: F, the largest |y|; `error`: the
    mean squared error on the fifth of the examples that was held out, relative to the variance there; `tried`: for each
    number of nonzero weights the least such error. These errors are too small if `x0` was trained on the same
    examples. They are measured before the final steps, which use all examples, and are undone if they raise `error`.
    """

    model: PyTree
    nonzeros: int
    weights: int
    bound: float
    error: float
    tried: tuple[tuple[int, float], ...]
    network: DenseNetwork = dataclasses.field(repr=False)
    status: Status = dataclasses.field(default_factory=lambda: ended("sparse_relu", Ending.STEP_LIMIT, 0))
    warnings: tuple[str, ...] = ()

    @property
    def x(self) -> PyTree:
        return self.model

    @property
    def success(self) -> bool:
        return self.quality.beats_baseline

    @property
    def quality(self) -> Quality:
        return Quality("held-out squared error over the variance", self.error, 1.0, "the mean")

    def predict(self, X: npt.ArrayLike) -> Float[np.ndarray, " n"]:
        """Predict the targets of the rows of X, clipped to ±`bound`."""
        rows = as_float64("X", X, "an array with one example in each row", ndim=2)
        input_count = self.network.weights[0].shape[1]
        if rows.shape[1] != input_count:
            raise InputError("X", got=trees.describe_array(rows), expected=f"{input_count} columns")
        return np.clip(_predict(self.network, rows), -self.bound, self.bound)

    def __str__(self) -> str:
        text = f"{self.nonzeros:,} of {self.weights:,} weights; on held-out examples"
        text += f" an error of {self.error:.1%} of the variance"
        if self.error >= 1:
            text += ": no better than the mean"
        return self.summary(text)


@model_named("x0")
@takes_modules("x0", results=["model"], form="layers")
@accepts_run_options
def sparse_relu(
    X: npt.ArrayLike,
    y: npt.ArrayLike,
    *,
    x0: PyTree | Architecture | None = None,
    nonzeros: int | None = None,
    starts: int = 2,
    steps: int = 3000,
    key: Array | int = 0,
    progress: bool | str = "auto",
) -> SparseRegression:
    """Fit a sparse ReLU network by least squares.

    **Arguments:**
    - `X`: an array with one example in each row.
    - `y`: one target number for each example.
    - `x0`: sets the sizes of the layers. By default there are two hidden layers of 40 units. It may be:
        - An Equinox or Flax NNX model, or a list of `(weights, bias)`. If this network fits the data better than their
          mean does, its weights also serve as an initial point.
        - The result of `architecture`. The layers then have at least its width, and 1, 2, 4 and 8 times its number of
          nonzero weights are tried. The time grows with the square of that width.
    - `nonzeros`: the number of weights that may be nonzero. By default 100%, 30%, 10% and 5% of the weights are tried.
      A fifth of the examples is held out to choose the best network.
    - `starts`: the number of training runs, from different initial weights, for each number of nonzero weights.
    - `steps`: the number of steps of each training run. After the choice, the last fifth is repeated on all examples.
    - `key`: a JAX PRNG key or an integer seed.
    - `progress`: as for `minimize`.

    **Returns:** a `SparseRegression` with the model and its held-out error.

    **Raises:** `InputError` for data that do not fit or whose differences are lost in JAX's precision, for a network of
    another form, and for networks too large for the memory.

    **Example:** The target depends on two of ten inputs.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> X = np.random.default_rng(0).random((500, 10))
    >>> fit = fl.networks.sparse_relu(X, abs(X[:, 0] - X[:, 1]), nonzeros=600)
    >>> print(f"{fit.nonzeros} of {fit.weights} weights, held-out error below 10%: {fit.error < 0.1}")
    600 of 2121 weights, held-out error below 10%: True
    ```
    """
    rows, targets = _read_examples(X, y)
    check_count("starts", starts, 1)
    check_count("steps", steps, 1)
    starts = int(starts)
    user_network, layer_sizes = _choose_layers(x0, rows)
    weight_count = sum((inputs + 1) * outputs for inputs, outputs in itertools.pairwise(layer_sizes))
    nonzero_counts = _choose_nonzero_counts(nonzeros, x0, weight_count)
    _check_memory(weight_count, len(nonzero_counts), starts)

    # The training sees inputs in [0, 1] and standardized targets.
    scaling = _Scaling.from_data(rows, targets)

    # The first key shuffles the data, and each other key draws an initial network. The weights must lie within ±1, so
    # the user's network is scaled down. A factor on each network's output makes up for that.
    keys = jax.random.split(as_random_key(key, "sparse_relu"), starts + 1)
    networks, output_factors = _make_initial_networks(user_network, layer_sizes, scaling, rows, targets, keys[1:])
    order = generator(keys[0], "sparse_relu").permutation(len(rows))
    held_out, training = np.split(order, [len(rows) // _HELD_OUT_EVERY])

    # There is one run for each pair of a number of nonzero weights and an initial network. All runs train at once.
    run_networks = [network for _ in nonzero_counts for network in networks]
    run_nonzeros = np.repeat(nonzero_counts, starts)
    run_factors = np.tile(output_factors, len(nonzero_counts))
    training_first = np.concatenate([training, held_out])
    task = _Task(
        nonzeros=jnp.asarray(run_nonzeros),
        output_factors=jnp.asarray(run_factors),
        inputs=jnp.asarray(scaling.scale_inputs(rows)[training_first]),
        targets=jnp.asarray(scaling.scale_targets(targets)[training_first]),
        key=keys[0],
        num_used_rows=np.int32(len(training)),
    )
    stacked = jax.tree.map(lambda *leaves: jnp.stack(leaves), *run_networks)
    state = stacked, jax.vmap(optax.scale_by_adam().init)(stacked)
    state, status = _train_all_networks(state, task, 0, int(steps))

    def evaluate(state: _TrainingState, run: int) -> _TrainedCandidate:
        network = jax.tree.map(operator.itemgetter(run), state[0])
        return _evaluate_candidate(network, int(run_nonzeros[run]), run_factors[run], scaling, rows, targets, held_out)

    runs = [evaluate(state, run) for run in range(len(run_networks))]
    best_run = min(range(len(runs)), key=lambda run: runs[run].held_out_error)

    def train_further(count: int) -> _TrainedCandidate:
        # All networks continue, since the best one alone would compile again.
        on_all_rows = task._replace(num_used_rows=np.int32(len(rows)))
        return evaluate(_train_all_networks(state, on_all_rows, int(steps) - count, int(steps))[0], best_run)

    final_steps = int(_REPEATED_FRACTION * steps)
    judged = runs[best_run]
    best, ending = take_final_steps(judged, status.ending, final_steps, train_further, lambda run: run.held_out_error)

    # An Equinox or Flax model gets the new weights written into a copy of itself.
    is_plain_network = x0 is None or isinstance(x0, list | tuple)
    return SparseRegression(
        model=best.network if is_plain_network else with_layers(x0, rows[0], best.network),
        nonzeros=best.num_nonzeros,
        weights=weight_count,
        bound=float(np.max(np.abs(targets))),
        error=judged.held_out_error,
        tried=tuple(
            (count, min(run.held_out_error for run in runs if run.max_nonzeros == count)) for count in nonzero_counts
        ),
        network=best.network,
        status=ended("sparse_relu", ending, status.step),
    )


def _read_examples(X: npt.ArrayLike, y: npt.ArrayLike) -> tuple[np.ndarray, np.ndarray]:
    """Convert inputs and targets to float64, and check that JAX's precision can tell their values apart."""
    rows = as_float64("X", X, "an array with one example in each row", ndim=2)
    targets = as_float64("y", y, "a number for each example", ndim=1)
    if len(targets) != len(rows) or len(rows) < _HELD_OUT_EVERY:
        expected = f"one number for each of the {len(rows)} rows of X, at least {_HELD_OUT_EVERY}"
        raise InputError("y", got=trees.describe_array(targets), expected=expected)
    _check_representable("X", rows)
    _check_representable("y", targets[:, None])
    return rows, targets


def _check_representable(argument: str, columns: np.ndarray) -> None:
    """Raise `InputError` for a column that would overflow or lose its variation in JAX's precision.

    `argument` is the name of the user's array in the message. A constant column is accepted.
    """
    precision = np.finfo(jax.dtypes.canonicalize_dtype(float))

    # Leave some room below the largest float32. In 64 bits the squares must be finite too.
    max_magnitude = float(precision.max) ** 0.9 if precision.bits == 32 else 1e150
    magnitudes = np.abs(columns).max(0)
    ranges = np.ptp(columns, axis=0)

    # A range must span at least `_MIN_REPRESENTABLE_VALUES` representable numbers, and its reciprocal must not be too
    # large.
    min_ranges = np.maximum(_MIN_REPRESENTABLE_VALUES * precision.eps * magnitudes, 1 / max_magnitude)
    is_unresolved = (magnitudes > max_magnitude) | ((ranges > 0) & (ranges < min_ranges))
    if not is_unresolved.any():
        return

    column = int(np.argmax(is_unresolved))
    got = f"numbers of size {magnitudes[column]:.3g} that differ by {ranges[column]:.3g}"
    if columns.shape[1] > 1:
        got += f" in column {column}"
    raise InputError(
        argument, got, expected=f"numbers that {precision.bits} bits tell apart: subtract their mean and scale them"
    )


def _choose_layers(x0: PyTree | Architecture | None, rows: np.ndarray) -> tuple[DenseNetwork | None, tuple[int, ...]]:
    """Return the user's initial network, if `x0` is one, and the sizes of all layers from the input to the output."""
    input_count = rows.shape[1]
    if x0 is None:
        return None, (input_count, _DEFAULT_WIDTH, _DEFAULT_WIDTH, 1)
    if isinstance(x0, Architecture):
        check_count("x0.width", x0.width, 1)
        check_count("x0.nonzeros", x0.nonzeros, 1)
        width = max(_DEFAULT_WIDTH, int(x0.width))
        return None, (input_count, width, width, 1)
    network = read_network(x0, rows)
    return network, (input_count, *(len(weights) for weights in network.weights))


def _choose_nonzero_counts(nonzeros: int | None, x0: PyTree | Architecture | None, weight_count: int) -> list[int]:
    """List the numbers of nonzero weights to try for a network that has `weight_count` weights in total.

    If the user gave `nonzeros`, that is the only number. If `x0` is an `Architecture` from the approximation theorem,
    multiples of its number of nonzeros are tried. Otherwise fixed fractions of all weights are tried.
    """
    if nonzeros is not None:
        check_count("nonzeros", nonzeros, 1)
        if nonzeros > weight_count:
            raise InputError("nonzeros", got=nonzeros, expected=f"at most {weight_count}, the number of weights")
        return [nonzeros]

    if isinstance(x0, Architecture):
        counts = [factor * x0.nonzeros for factor in _THEOREM_FACTORS]
    else:
        counts = [round(density * weight_count) for density in _DEFAULT_DENSITIES]
    clipped_counts = {min(max(1, count), weight_count) for count in counts}
    return sorted(clipped_counts)


def _check_memory(weight_count: int, sparsity_count: int, starts: int) -> None:
    bytes_per_start = _BYTES_PER_WEIGHT * weight_count * sparsity_count
    check_fits_in_memory("x0", f"a network of {weight_count:,} weights", bytes_per_start, "take a narrower one")
    check_fits_in_memory("starts", starts, bytes_per_start * starts, "take fewer")


class _Scaling(NamedTuple):
    """The affine maps that bring each input column to [0, 1], and the targets to mean 0 and variance 1."""

    minima: Float[np.ndarray, " d"]
    ranges: Float[np.ndarray, " d"]
    target_mean: float
    target_deviation: float

    @staticmethod
    def from_data(rows: np.ndarray, targets: np.ndarray) -> _Scaling:
        """Measure the ranges of the columns without their outliers, and the moments of the targets."""
        scales = column_scales(rows)
        is_typical = np.abs(scales.standardize(rows)) <= _OUTLIER_DISTANCE
        typical_rows = np.where(is_typical, rows, scales.center)
        target_deviation = targets.std() if np.ptp(targets) else 0.0
        return _Scaling(typical_rows.min(0), np.ptp(typical_rows, axis=0), targets.mean(), target_deviation)

    @property
    def inverse_ranges(self) -> Float[np.ndarray, " d"]:
        """The factor of each column. It is 0 for a constant one, which so gets no weights."""
        return 1 / np.where(self.ranges > 0, self.ranges, np.inf)

    def scale_inputs(self, rows: np.ndarray) -> np.ndarray:
        return np.clip((rows - self.minima) * self.inverse_ranges, 0, 1)

    def scale_targets(self, targets: np.ndarray) -> np.ndarray:
        return (targets - self.target_mean) / (self.target_deviation or np.inf)


def _make_initial_networks(
    user_network: DenseNetwork | None,
    layer_sizes: Sequence[int],
    scaling: _Scaling,
    rows: np.ndarray,
    targets: np.ndarray,
    keys: Array,
) -> tuple[list[DenseNetwork], np.ndarray]:
    """Draw one initial network from each random key, for training on the scaled data.

    `scaling` maps the inputs `rows` to [0, 1] and standardizes the `targets`. The user's network replaces the first
    random network if it fits the data better than their mean does.

    Return the networks, and a factor by which the output of each network must be multiplied. The factor is 1 for a
    random network. For the user's network, the factor makes up for scaling its weights down to [−1, 1].
    """
    networks = [_ignore_constant_inputs(draw_network(key, layer_sizes), scaling) for key in keys]
    output_factors = np.ones(len(keys))
    if user_network is None or not scaling.target_deviation:
        return networks, output_factors

    # Rewrite the user's network for the scaled data. There, predicting the mean has a mean squared error of 1.
    scaled_network = compose_affine(
        user_network,
        input_scale=scaling.ranges,
        input_shift=scaling.minima,
        output_scale=1 / scaling.target_deviation,
        output_shift=-scaling.target_mean / scaling.target_deviation,
    )
    errors = _predict(scaled_network, scaling.scale_inputs(rows)) - scaling.scale_targets(targets)
    if np.mean(errors**2) < 1:
        # First even out each unit's incoming and outgoing weights, which leaves the network's function unchanged.
        balanced_network = balance_units(scaled_network)
        networks[0], output_factors[0] = limit_weights_to_one(balanced_network)
    return networks, output_factors


def _ignore_constant_inputs(network: DenseNetwork, scaling: _Scaling) -> DenseNetwork:
    """Return the network with zero weights for the input columns that are constant in the data."""
    is_varying = scaling.ranges > 0
    no_shift = 0 * scaling.minima

    # Multiplying each input by 1 or 0 keeps or removes its weights.
    return compose_affine(network, input_scale=is_varying, input_shift=no_shift, output_scale=1, output_shift=0)


def _predict(network: DenseNetwork, rows: np.ndarray) -> np.ndarray:
    return np.asarray(network(jnp.asarray(rows)))[:, 0]


class _TrainedCandidate(NamedTuple):
    """A trained network in the units of the data, its held-out error, and its allowed and actual nonzero weights."""

    network: DenseNetwork
    held_out_error: float
    max_nonzeros: int
    num_nonzeros: int


def _evaluate_candidate(
    network: DenseNetwork,
    max_nonzeros: int,
    output_factor: float,
    scaling: _Scaling,
    rows: np.ndarray,
    targets: np.ndarray,
    held_out: np.ndarray,
) -> _TrainedCandidate:
    """Convert a network that was trained on scaled data to the original units, and measure its held-out error.

    The error is the mean squared error divided by the variance of the held-out targets.

    **Arguments:**
    - `max_nonzeros`: the limit on the number of nonzero weights during the training.
    - `output_factor`: the factor that multiplied the network's output during the training.
    - `held_out`: the indices of the held-out examples in `rows` and `targets`.
    """
    # Count before the conversion, which can make biases nonzero again.
    num_nonzeros = sum(int(np.count_nonzero(leaf)) for leaf in jax.tree.leaves(network))

    # The converted network is x ↦ factor · network(scale · x + shift) + offset.
    converted = compose_affine(
        network,
        input_scale=scaling.inverse_ranges,
        input_shift=-scaling.minima * scaling.inverse_ranges,
        output_scale=output_factor * scaling.target_deviation,
        output_shift=scaling.target_mean,
    )
    if not scaling.target_deviation:  # Constant targets are fitted exactly.
        return _TrainedCandidate(converted, held_out_error=0.0, max_nonzeros=max_nonzeros, num_nonzeros=num_nonzeros)

    # Predictions are clipped to the largest magnitude of a target, as in `SparseRegression.predict`.
    test_targets = targets[held_out]
    variance = _compute_reference_variance(test_targets, scaling)
    bound = float(np.max(np.abs(targets)))
    errors = np.clip(_predict(converted, rows[held_out]), -bound, bound) - test_targets
    relative_error = float(np.mean(errors**2) / variance)
    return _TrainedCandidate(converted, relative_error, max_nonzeros, num_nonzeros)


def _compute_reference_variance(test_targets: np.ndarray, scaling: _Scaling) -> float | np.floating:
    """Return the variance of the held-out targets, or a positive substitute if these targets are all equal."""
    if np.ptp(test_targets):
        return np.var(test_targets)
    squared_distance_from_mean = (test_targets[0] - scaling.target_mean) ** 2
    return squared_distance_from_mean or scaling.target_deviation**2


class _Task(NamedTuple):
    """The scaled training data, and for each network its final number of nonzero weights and its output's factor."""

    nonzeros: Int[Array, " runs"]
    output_factors: Float[Array, " runs"]
    inputs: Float[Array, "n d"]
    targets: Float[Array, " n"]
    key: Array
    num_used_rows: np.int32  # The rows after these are held out.


_TrainingState = tuple[DenseNetwork, optax.OptState]
"""All networks stacked on a leading axis, and their states of Adam."""


def _train_all_networks(state: _TrainingState, task: _Task, first: int, steps: int) -> tuple[_TrainingState, Status]:
    """Train the networks side by side from step `first` on, in chunks between which Ctrl-C is handled."""

    def run_chunk(state: _TrainingState, stop: int) -> _TrainingState:
        start = (stop - 1) // _STEPS_PER_CHUNK * _STEPS_PER_CHUNK
        return jax.block_until_ready(_take_steps(state, task, np.array([first + start, first + stop, steps], np.int32)))

    loop = run_host_loop("sparse_relu", state, run_chunk, steps - first, chunk=_STEPS_PER_CHUNK)
    return loop.state, ended("sparse_relu", loop.stop_reason or Ending.STEP_LIMIT, loop.step)


@jit_adaptive_effort
def _take_steps(state: _TrainingState, task: _Task, step_numbers: Int[Array, " 3"]) -> _TrainingState:
    """Take steps of Adam for all networks, clip their weights to [−1, 1], and every few steps prune the smallest.

    `state` has the networks and their states of Adam, stacked on a leading axis. `task` has the data, and for each
    network its final number of nonzero weights and a fixed factor on its output. `step_numbers` has the first step, the
    step at which to stop, and the total number of steps of the training.
    """
    start, stop, total_steps = step_numbers
    adam = optax.scale_by_adam()
    n = task.num_used_rows
    training_count = len(task.inputs) - len(task.inputs) // _HELD_OUT_EVERY

    def loss(network: DenseNetwork, output_factor: Array, batch: Array) -> Array:
        return jnp.mean((output_factor * network(task.inputs[batch])[:, 0] - task.targets[batch]) ** 2)

    def step(t: Array, state: _TrainingState) -> _TrainingState:
        networks, adam_states = state

        # All networks see the same batch. For few rows it is a window, which moves once the held-out rows have joined.
        if training_count <= _BATCH_SIZE:
            batch = (jnp.arange(training_count) + t * (n - training_count)) % n
        else:
            batch = jax.random.randint(jax.random.fold_in(task.key, t), (_BATCH_SIZE,), 0, n)

        gradients = jax.vmap(jax.grad(loss), (0, 0, None))(networks, task.output_factors, batch)
        directions, adam_states = jax.vmap(adam.update)(gradients, adam_states)

        # The step size decays to 0 along a half cosine.
        rate = _LEARNING_RATE * (1 + jnp.cos(jnp.pi * t / total_steps)) / 2
        networks = jax.tree.map(
            lambda weights, direction: jnp.clip(weights - rate * direction, -1, 1), networks, directions
        )

        def prune_all() -> DenseNetwork:
            return jax.vmap(_prune_on_cubic_schedule, (0, 0, None, None))(networks, task.nonzeros, t + 1, total_steps)

        is_pruning_due = (t % _PRUNING_INTERVAL == 0) | (t == total_steps - 1)
        return jax.lax.cond(is_pruning_due, prune_all, lambda: networks), adam_states

    return jax.lax.fori_loop(start, stop, step, state)


def _prune_on_cubic_schedule(network: DenseNetwork, final_count: Array, t: Array, total_steps: Array) -> DenseNetwork:
    """Keep the largest weights after step t. Their number falls cubically to `final_count` in half of the steps."""
    remaining_fraction = (1 - jnp.minimum(1, 2 * t / total_steps)) ** 3
    count = final_count + (trees.flat_size(network) - final_count) * remaining_fraction

    leaves, structure = jax.tree.flatten(network)
    masks = largest_of_all(leaves, jnp.round(count).astype(jnp.int32))
    return jax.tree.unflatten(structure, [jnp.where(mask, leaf, 0) for leaf, mask in zip(leaves, masks, strict=True)])


# ---- making and rescaling networks -----------------------------------------------------------------
