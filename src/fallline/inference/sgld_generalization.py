"""SGLD and SGHMC with a bound on the difference between training error and population error.

Steps of bounded length with Gaussian noise depend only weakly on the data, which limits overfitting. With F_t the mean
over a batch of the gradients gᵢ, each clipped separately, and ξ, ζ ~ N(0, I), a step is

    F_t = (1/b) Σᵢ gᵢ min(1, L/‖gᵢ‖)
    SGLD:   W_t = W_{t−1} − η_t F_t + σ_t ξ_t,   σ_t² = 2 η_t T
    SGHMC:  V_t = (1 − α) V_{t−1} − η_t F_t + σ_t ξ_t,   W_t = W_{t−1} + V_t + σ_t ζ_t,   σ_t² = 2 α η_t T

    I(S; W) ≤ Σ_t (d/2) log(1 + η_t² L² / (d σ_t²)) ≤ Σ_t η_t² L² / (2 σ_t²)
    |E[population risk − empirical risk]| ≤ √(2 R² I(S; W) / n)

`sgld` and `sghmc` are Optax transformations that store both sums in their state; `sgld_generalization` computes the
bound for a planned run.

| paper       | here                                             |
|-------------|--------------------------------------------------|
| η_t, L      | `learning_rate`, `clip`                          |
| σ_t         | `noise`, or √(2 η_t T) from the `temperature` T  |
| n, d, R     | `examples`, `dimension`, `sub_gaussian`          |
| I(S; W)     | `information` (with the logarithm), `linear`     |

Source: A. Pensia, V. Jog and P.-L. Loh, *Generalization Error Bounds for Noisy, Iterative Algorithms*, ISIT 2018
(arXiv 1801.04295): the mutual-information bound of the iterates, SGLD, SGHMC; the bound by mutual information after
Xu and Raginsky (2017). Recalled and derived anew, not checked against the papers' text.

Guarantee: the last line for any output computed from the whole path, where the examples are independent, a batch
is chosen without looking at the iterates, and the loss is R-sub-Gaussian (R = 1/2 for losses in [0, 1]).

Departures: the paper's SGLD has σ_t = √η_t, which is T = 1/2; by default T is 1/b here. SGHMC adds its position noise
to W_{t−1} + V_t, where the paper's variants differ: given the state before, W_t − V_t then has no data in it, the
velocity alone tells of them, and a step counts as one of SGLD with its η_t and σ_t. The logarithms for SGHMC are ours.

Temperature: for η → 0 the stationary density is ∝ exp(−U/T), with U the *mean* loss whose gradient is clipped. The
Bayesian posterior of n examples has T = 1/n. A nontrivial bound needs much more noise, so a useful fit on few data
mostly has a vacuous bound, which `vacuous` reports. Use it where the influence of each step must be limited, as in
private learning. The bound is for the average over runs, not for a single one. It does not include parameters that are
trained without this noise on the same data (masked parameters, batch statistics).
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import NamedTuple, TypeVar, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Bool, Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.algorithms.extra_arguments import check_extra_arguments
from ..core.arrays import trees
from ..core.arrays.inputs import detached
from ..core.errors import InputError, check_count, check_fraction, check_nonnegative, check_positive, is_traced
from ..parts.sampling import key_of

__all__ = [
    "Account",
    "GeneralizationBound",
    "RunningBound",
    "SamplerState",
    "examples_needed",
    "running_bound",
    "sghmc",
    "sgld",
    "sgld_generalization",
]


class Account(NamedTuple):
    """The two bounds on the mutual information, summed over the steps so far, in nats.

    `rounded_off` has their rounding errors, for compensated summation. `dimension` is the number d of parameters.
    """

    information: Float[Array, ""]
    linear: Float[Array, ""]
    rounded_off: Float[Array, " sums"]
    dimension: Float[Array, ""]


class SamplerState(NamedTuple):
    """The number of steps, the next step's key, the sums of the bound, and SGHMC's velocity (at least float32)."""

    count: Int[Array, ""]  # type: ignore[assignment]  # the name that Optax's tools look for
    key: Array
    account: Account
    velocity: PyTree


# ---- the transformations ---------------------------------------------------------------------------


def sgld(
    learning_rate: optax.ScalarOrSchedule,
    clip: float = 1.0,
    *,
    temperature: float | None = None,
    noise: optax.ScalarOrSchedule | None = None,
    key: int | Array = 0,
) -> optax.GradientTransformationExtraArgs:
    """Stochastic gradient Langevin dynamics with clipped gradients of single examples; its state has the bound.

    `update` needs the extra argument `per_example_gradients`: like the parameters, with a leading axis of examples. It
    does not use the gradient itself, except that NaN in it gives NaN in the update. So put it first in a chain, and
    weight decay after it. `optax.MultiSteps` passes on only the examples of its last small batch.

    **Arguments:**
    - `learning_rate`: η, a number or a schedule; the noise is added after it has been multiplied in.
    - `clip`: L, the largest norm of an example's gradient, over all parameters.
    - `temperature`: T, for noise of variance 2ηT in each coordinate. By default 1/b for a batch of b examples, which is
      the Bayesian posterior's if the batch has all of them. The paper has 1/2, σ = √η, with which the fit is poor.
    - `noise`: instead, the standard deviation σ of the noise, a number or a schedule.
    - `key`: an integer seed or a JAX PRNG key for the noise. Runs with the same seed have the same noise.

    **Raises:** `InputError` for numbers that are not positive, and where both `temperature` and `noise` are given;
    in `init`, for parameters that are not real; in `update`, for gradients of examples that are missing.
    """
    return _build_langevin_sampler(learning_rate, clip, temperature, noise, key, None)


def sghmc(
    learning_rate: optax.ScalarOrSchedule,
    clip: float = 1.0,
    *,
    friction: float = 0.1,
    temperature: float | None = None,
    noise: optax.ScalarOrSchedule | None = None,
    key: int | Array = 0,
) -> optax.GradientTransformationExtraArgs:
    """Stochastic gradient Hamiltonian Monte Carlo with clipped examples and noise on velocity and position.

    **Arguments:** as for `sgld`; `friction` α, above 0 and at most 1: the velocity is multiplied by 1 − α. The noise
    for a temperature T has the variance 2αηT. The position gets noise of the same size, which increases its temperature
    by a factor of about 1 + α².

    **Raises:** `InputError` as `sgld`, and for a friction out of range.
    """
    check_positive("friction", friction)
    if not is_traced(friction) and float(friction) > 1:
        raise InputError("friction", got=friction, expected="a number above 0 and at most 1")
    return _build_langevin_sampler(learning_rate, clip, temperature, noise, key, friction)


def _build_langevin_sampler(
    learning_rate: optax.ScalarOrSchedule,
    clip: float,
    temperature: float | None,
    noise: optax.ScalarOrSchedule | None,
    key: int | Array,
    friction: float | None,
) -> optax.GradientTransformationExtraArgs:
    """Build the Optax transformation of SGHMC, or of SGLD if `friction` is None.

    **Arguments:**
    - `clip`: the bound on the norm of each example's gradient.
    - `noise`: the standard deviation σ of the noise. If it is None, σ is derived from `temperature`.

    Each step reveals a bounded amount of mutual information between the data and the parameters. The state's field
    `information_sums` holds the running sums of these bounds.
    """
    _check_sampler_settings(learning_rate, clip, temperature, noise)
    key = key_of(key, "the noise")

    momentum = None if friction is None else 1 - friction

    def init(params: PyTree) -> SamplerState:
        information_sums = _init_information_sums(params)
        velocity = None
        if friction is not None:
            velocity = jax.tree.map(lambda x: jnp.zeros_like(x, jnp.promote_types(x.dtype, jnp.float32)), params)
        # The key is copied, because donating the state would delete the user's.
        return SamplerState(jnp.zeros((), jnp.int32), jnp.copy(key), information_sums, velocity)

    def update(
        updates: PyTree,
        state: PyTree,
        params: PyTree = None,
        *,
        per_example_gradients: PyTree = None,
        **extra_args: object,
    ) -> tuple[PyTree, SamplerState]:
        """Step against the mean of the clipped gradients with the step size η, and add Gaussian noise of the size σ.

        `updates` is the unclipped mean gradient. It only sets the result's dtypes, and marks non-finite entries by NaN.
        """
        del params, extra_args
        check_extra_arguments(updates, per_example_gradients=per_example_gradients)
        eta = _evaluate_schedule(learning_rate, state.count)
        if noise is None:
            sigma = _thermal_noise(eta, temperature, friction, per_example_gradients)
        else:
            sigma = jnp.asarray(_evaluate_schedule(noise, state.count))

        next_key, step_noise_key, position_noise_key = jax.random.split(state.key, 3)
        gradient = clipped_mean(per_example_gradients, clip)
        step_noise = trees.normal_like(step_noise_key, gradient)
        noisy_step = jax.tree.map(lambda g, xi: sigma * xi - eta * g, gradient, step_noise)

        if momentum is None:  # SGLD moves by the noisy step itself.
            velocity = None
            displacement = noisy_step
        else:  # SGHMC accumulates the noisy steps in a velocity, and adds noise to the position too.
            velocity = jax.tree.map(lambda v, step: (momentum * v + step).astype(v.dtype), state.velocity, noisy_step)
            position_noise = trees.normal_like(position_noise_key, gradient)
            displacement = jax.tree.map(lambda v, zeta: v + sigma * zeta, velocity, position_noise)

        information_sums = _add_step_information(state.account, eta, sigma, clip)
        count = jnp.asarray(optax.safe_increment(state.count))

        return _cast_and_propagate_nan(displacement, updates), SamplerState(count, next_key, information_sums, velocity)

    return optax.GradientTransformationExtraArgs(init, update)


def _check_sampler_settings(
    learning_rate: optax.ScalarOrSchedule, clip: float, temperature: float | None, noise: optax.ScalarOrSchedule | None
) -> None:
    """Raise an `InputError` for settings that are not positive, or for both a temperature and a noise level."""
    if temperature is not None and noise is not None:
        raise InputError("noise", got=noise, expected="either a temperature or a noise level, not both")
    if not callable(learning_rate):
        check_positive("learning_rate", learning_rate)
    check_positive("clip", clip)
    if temperature is not None:
        check_positive("temperature", temperature)
    if noise is not None and not callable(noise):
        check_positive("noise", noise)


def _thermal_noise(
    eta: Array, temperature: float | None, friction: float | None, per_example_gradients: PyTree
) -> Array:
    """Compute the noise √(2 T friction η) for the step size η. By default the temperature T is 1 / batch size."""
    if temperature is None:
        batch_sizes = [len(leaf) for leaf in jax.tree.leaves(per_example_gradients)]
        temperature = 1 / max([1, *batch_sizes])
    return jnp.sqrt(2 * temperature * (1.0 if friction is None else friction) * eta)


def clipped_mean(per_example_gradients: PyTree, clip: float | Array) -> PyTree:
    """Average the examples' gradients after clipping each to the norm `clip`, in at least float32.

    Each leaf has the examples along its leading axis, and an example's norm is taken over all leaves. A norm that is
    not finite makes the mean NaN.
    """
    leaves = jax.tree.leaves(per_example_gradients)
    if not leaves:
        return per_example_gradients
    dtype = trees.real_dtype(per_example_gradients)
    squared_norms = sum(jnp.sum(jnp.square(leaf.astype(dtype)), axis=tuple(range(1, leaf.ndim))) for leaf in leaves)
    norms = jnp.sqrt(jnp.asarray(squared_norms))

    # Each weight is the clipping factor over the number of examples. For an infinite norm that factor would be 0 and
    # silently drop the example, so it is NaN instead.
    weights = jnp.where(jnp.isfinite(norms), clip / jnp.maximum(norms, clip), jnp.nan) / len(norms)

    def weighted_sum(leaf: Array) -> Array:
        # On CPUs a product with a vector is far faster than a sum over the leading axis.
        return jnp.tensordot(weights.astype(dtype), leaf.astype(dtype), axes=1, precision="highest")

    return jax.tree.map(weighted_sum, per_example_gradients)


def _evaluate_schedule(number_or_schedule: optax.ScalarOrSchedule, count: Array) -> Array:
    return cast(Array, number_or_schedule(count) if callable(number_or_schedule) else number_or_schedule)


def _cast_and_propagate_nan(steps: PyTree, updates: PyTree) -> PyTree:
    """Cast the steps to the dtypes of the gradient `updates`, and make them NaN where that is not finite."""

    def match(step: Array, update: Array) -> Array:
        return jnp.where(jnp.isfinite(update), step, jnp.nan).astype(jnp.result_type(update))

    return jax.tree.map(match, steps, updates)


# ---- the sums of the bound -------------------------------------------------------------------------

_Values = TypeVar("_Values", Array, np.ndarray)


def bound_step_information(
    signal_to_noise: _Values, dimension: _Values | int, log1p: Callable[[_Values], _Values]
) -> tuple[_Values, _Values]:
    """Bound the information of one step about its batch, in nats, by (d/2) log(1 + p/d) and by p/2.

    The `signal_to_noise` p = η² L² / σ² is the squared ratio of the longest step to the noise. The first bound is the
    capacity of d Gaussian channels. It is the same for SGHMC, because in (V_t, W_t − V_t) only the first part depends
    on the batch.
    """
    return dimension / 2 * log1p(signal_to_noise / dimension), signal_to_noise / 2


def _init_information_sums(params: PyTree) -> Account:
    """Create the running sums of two bounds on the mutual information between the data and the parameters.

    For d parameters and the signal-to-noise ratio p, each step will add (d/2) log(1 + p/d) to `information`, and the
    looser bound p/2 to `linear`. Raise an `InputError` unless all parameters are real floating arrays.
    """
    for leaf in jax.tree.leaves(params):
        if not jnp.issubdtype(jnp.result_type(leaf), jnp.floating):
            raise InputError(
                "params",
                got=trees.describe_array(leaf),
                expected="real floating arrays: noise is added to each coordinate",
            )
    dtype = trees.real_dtype(params)
    # Each field is a separate array, since the same one cannot be donated twice.
    return Account(
        information=jnp.zeros((), dtype),
        linear=jnp.zeros((), dtype),
        rounded_off=jnp.zeros(2, dtype),  # the rounding error of each of the two sums, for Kahan summation
        dimension=jnp.asarray(trees.flat_size(params), dtype),
    )


def _add_step_information(account: Account, eta: Array, sigma: Array, clip: float) -> Account:
    """Add the information of a step with the step size η and the noise σ to both sums.

    Later terms are much smaller than the sums, so this uses Kahan's compensated summation.
    """
    # A schedule may end at η = 0 with σ = 0, and the dimension is 0 if all parameters are masked.
    reveals_nothing = (eta == 0) | (account.dimension == 0)
    power = jnp.where(reveals_nothing, 0.0, jnp.square(eta * clip / sigma))

    sums = jnp.stack([account.information, account.linear])
    terms = jnp.stack(bound_step_information(power, jnp.maximum(account.dimension, 1), jnp.log1p)).astype(sums.dtype)
    terms = terms - account.rounded_off
    new_sums = sums + terms
    return account._replace(information=new_sums[0], linear=new_sums[1], rounded_off=(new_sums - sums) - terms)


class RunningBound(NamedTuple):
    """The bound, and whether it is vacuous: at least 2R, which is true for any loss with that range."""

    bound: Float[Array, ""]
    vacuous: Bool[Array, ""]


def running_bound(state: PyTree, *, examples: int, sub_gaussian: float = 0.5) -> RunningBound:
    """Bound |E[population risk − empirical risk]| after the steps so far. It can be used inside `jit`.

    **Arguments:**
    - `state`: the state of `sgld` or `sghmc`, or of a chain or another wrapper that contains it. The mutual
      information I between the data and the parameters is summed over all samplers in the state.
    - `examples`: n, the number of examples in the data set, not in a batch.
    - `sub_gaussian`: R, 1/2 for a loss in [0, 1], such as the 0/1 loss.

    **Returns:** the bound R √(2I/n), and whether it is vacuous.

    **Raises:** `InputError` if the state contains no such sampler, and for values out of range.
    """
    check_count("examples", examples, 1)
    check_positive("sub_gaussian", sub_gaussian)
    nodes = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, Account))
    informations = [node.information for node in nodes if isinstance(node, Account)]
    if not informations:
        raise InputError(
            "state", got=type(state).__name__, expected="the state of sgld, sghmc, or of a chain with one of them"
        )
    information = sum(informations[1:], start=informations[0])
    bound = jnp.sqrt(2 * information / examples) * sub_gaussian
    return RunningBound(bound, vacuous=bound >= 2 * sub_gaussian)


@dataclasses.dataclass(frozen=True)
class GeneralizationBound:
    """The bound after each step t = 1 … T of a run.

    **Fields:**
    - `information`, `linear`: the two bounds on I(S; W), in nats.
    - `bound`: √(2R²/n · information), on |E[population risk − empirical risk]|; `linear_bound` the same of `linear`.
    - `vacuous`: where `bound` is at least 2R, which is true for any loss with that range.
    """

    information: Float[np.ndarray, " T"]
    linear: Float[np.ndarray, " T"]
    examples: int
    sub_gaussian: float

    @property
    def bound(self) -> Float[np.ndarray, " T"]:
        return self.sub_gaussian * np.sqrt(2 * self.information / self.examples)

    @property
    def linear_bound(self) -> Float[np.ndarray, " T"]:
        return self.sub_gaussian * np.sqrt(2 * self.linear / self.examples)

    @property
    def vacuous(self) -> Bool[np.ndarray, " T"]:
        return self.bound >= 2 * self.sub_gaussian

    @property
    def vacuous_from(self) -> int | None:
        """The first step with a vacuous bound; None if there is none."""
        return int(np.argmax(self.vacuous)) + 1 if self.vacuous.any() else None

    def with_probability(self, failure_probability: float) -> Float[np.ndarray, " T"]:
        """A bound that holds with probability at least 1 − δ for a single run: √(8R²/n · (I/δ + log(2/δ)))."""
        delta = _read_failure_probability(failure_probability)
        return self.sub_gaussian * np.sqrt(8 / self.examples * (self.information / delta + math.log(2 / delta)))


def sgld_generalization(
    learning_rate: ArrayLike,
    noise: ArrayLike,
    *,
    clip: float,
    dimension: int,
    examples: int,
    sub_gaussian: float = 0.5,
    steps: int | None = None,
) -> GeneralizationBound:
    """Compute the mutual-information bound for a run of SGLD, SGHMC or perturbed SGD (Pensia, Jog and Loh 2018).

    After T steps, the expected gap between the population loss and the training loss is at most

        √(2R² I / n),  where  I = Σ_t (d/2) log(1 + η_t² L² / (d σ_t²)).

    The bound does not depend on the data, so it can be computed before the run. It uses float64 on the host.

    **Arguments:**
    - `learning_rate`: η_t, a number or one for each step.
    - `noise`: σ_t, the standard deviation of the noise in each coordinate, likewise (for SGHMC, that of the velocity).
    - `clip`: L, the norm to which each example's gradient is clipped.
    - `dimension`: d, the number of trained variables.
    - `examples`: n, the number of training examples.
    - `sub_gaussian`: R, the sub-Gaussian parameter of the loss. It is 1/2 for the 0/1 loss.
    - `steps`: the number of steps, if both `learning_rate` and `noise` are single numbers.

    **Returns:** a `GeneralizationBound` with the bound after each step.

    **Raises:** `InputError` for values out of range, and unless `learning_rate`, `noise` and `steps` imply a single
    number of steps.

    **Source:** Pensia, Jog and Loh (2018), the bound for updates of norm at most η_t L with Gaussian noise.

    **Example:** The bound on the generalization gap after 100 and after 1,000 steps, computed before any training.

    ```pycon
    >>> import fallline as fl
    >>> result = fl.inference.sgld_generalization(0.01, 0.05, clip=1.0, dimension=100, examples=10_000, steps=1000)
    >>> print(f"{result.bound[99]:.3f}, {result.bound[-1]:.3f}")
    0.010, 0.032
    ```
    """
    check_positive("clip", clip)
    check_count("dimension", dimension, 1)
    check_count("examples", examples, 1)
    check_positive("sub_gaussian", sub_gaussian)
    eta = _read_per_step_values("learning_rate", learning_rate)
    sigma = _read_per_step_values("noise", noise)

    # The number of steps must follow from the arguments in exactly one way.
    step_counts = {values.size for values in (eta, sigma) if values.ndim > 0}
    if steps is not None:
        check_count("steps", steps, 1)
        step_counts.add(int(steps))
    if len(step_counts) != 1:
        description = f"{trees.describe_array(eta)} and {trees.describe_array(sigma)} with steps={steps}"
        raise InputError(
            "learning_rate and noise", got=description, expected="one number for each step, or numbers and `steps`"
        )

    # The signal-to-noise ratio p = (ηL/σ)² gives two bounds on each step's information: (d/2) log(1 + p/d), and the
    # looser p/2. The helper also serves JAX code, so it is told to use NumPy's logarithm.
    signal_to_noise = np.broadcast_to((eta * clip / sigma) ** 2, step_counts.pop())
    logarithmic_bounds, linear_bounds = bound_step_information(signal_to_noise, int(dimension), log1p=np.log1p)
    return GeneralizationBound(
        information=np.cumsum(logarithmic_bounds),
        linear=np.cumsum(linear_bounds),
        examples=int(examples),
        sub_gaussian=float(sub_gaussian),
    )


def _read_per_step_values(name: str, numbers: ArrayLike) -> Float[np.ndarray, ...]:
    """Convert the user's positive number, or vector with one for each step, to an array in float64."""
    if callable(numbers):
        raise InputError(name, got="a schedule", expected="its values: [schedule(t) for t in range(steps)]")
    try:
        values = np.asarray(detached(numbers), np.float64)
    except TypeError, ValueError, OverflowError:
        raise InputError(
            name, got=trees.describe_array(numbers), expected="a number above 0, or one for each step"
        ) from None

    if values.ndim == 0:
        check_positive(name, float(values))
        return values
    are_positive = np.isfinite(values).all() and (values > 0).all()
    if values.ndim > 1 or values.size == 0 or not are_positive:
        raise InputError(
            name, got=trees.describe_array(values), expected="a vector of finite numbers above 0, one for each step"
        )
    return values


def examples_needed(
    information: float, *, gap: float, failure_probability: float = 0.05, sub_gaussian: float = 0.5
) -> int:
    """The number of examples for a difference of at most `gap` with probability 1 − δ: n ≥ (8R²/a²) (I/δ + log(2/δ)).

    **Arguments:** `information` — the bound on I(S; W) in nats, at least 0.

    **Raises:** `InputError` for values out of range.

    **Source:** Xu and Raginsky (2017), recalled.
    """
    check_positive("gap", gap)
    check_positive("sub_gaussian", sub_gaussian)
    check_nonnegative("information", information)
    delta = _read_failure_probability(failure_probability)
    return math.ceil(8 * sub_gaussian**2 / gap**2 * (information / delta + math.log(2 / delta)))


def _read_failure_probability(delta: float) -> float:
    check_fraction("failure_probability", delta)
    check_positive("failure_probability", delta)
    return float(delta)
