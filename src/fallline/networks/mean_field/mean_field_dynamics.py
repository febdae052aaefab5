"""Mean-field dynamics of wide layers: which further unit would lower the loss, and SGD that does not depend on width.

A layer whose N units enter the output as a mean, ŷ(x) = (1/N) Σᵢ σ(x; θᵢ), is described by the distribution ρ of its
units. For the risk R = E(y − ŷ)² the potential of a unit, and the flow of ρ that SGD with small steps s follows, are

    Ψ(θ; ρ) = E[(ŷ(x) − y) σ(x; θ)]
    θᵢ ← (1 − 2λs) θᵢ + 2s (y − ŷ(x)) ∇σ(x; θᵢ) + √(4s/β) g,   g ~ N(0, I)
    ∂ρ/∂t = 2 ∇·(ρ ∇(Ψ + λ‖θ‖²/2)) + (2/β) Δρ

ρ is optimal if and only if Ψ is nowhere lower than on the units of ρ. `unit_potential` looks for a lower place,
`mean_field_sgd` makes the steps, and `mean_field_flow` solves the equation without noise, with particles.

| paper      | here                                    |
|------------|-----------------------------------------|
| s, λ, 1/β  | `learning_rate`, `decay`, `temperature` |
| N, θᵢ      | the axes `units` of the parameters      |

Source: S. Mei, A. Montanari and P.-M. Nguyen, *A Mean Field View of the Landscape of Two-Layer Neural Networks*, PNAS
2018 (arXiv 1804.06561): the distributional dynamics, noisy SGD, and the example of two centered Gaussians.

Guarantee: for bounded σ and smooth Ψ, up to the time T, the risk of SGD differs from that of the flow by at most the
order of e^{CT} (1/√N + √s) √(d + log N). A search for lower places of Ψ proves nothing when it finds none.

Departures: the scale of the noise is that for which ρ ∝ exp(−β(Ψ + λ‖θ‖²/2)) is at rest. In an ordinary network
Σ c σ(x; w) the outgoing weights c have the 1/N in them, and get steps and noise for that.

Use `unit_potential` on a trained network to see whether its width or its units hold it back, and `mean_field_sgd` to
choose a learning rate on a narrow network for a wide one. Outgoing weights of the order 1/N at the start are needed for
this. With one example a step, s must be far below 1/d: steps of 1e-3 leave the flow for d = 40.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
import optax
from jaxtyping import Array, Float, Int, PyTree

from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.errors import InputError, check_nonnegative, check_rate_or_schedule
from ...core.results._outcome import Outcome
from ...core.running.setup import as_random_key
from ...parts._number_types import Scalar
from ...parts._transformations import make_transformation, may_be_positive
from ...parts.dense import DenseNetwork, as_network
from ...parts.layers import dense_layers
from ...parts.sampling import key_of
from ..unit_response import best_unit, unit_response
from ..units import Outgoing, axes_like, check_axes, count_units, unit_potentials

__all__ = ["UnitPotential", "mean_field_sgd", "unit_potential"]

_NUM_SEARCH_STARTS = 64  # the gain of a unit has many local maxima
_MIN_REPORTED_GAIN = 0.01  # a smaller gain is reported as none


# ---- a further unit --------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True, eq=False)
class UnitPotential(Outcome):
    """What one more unit c max(wᵀx + b, 0) in the last hidden layer would do to the squared error on the data.

    `gain`: the fraction of the error that it removes; `error`: the present one over the variance of `y`; `weights` w,
    `bias` b and `outgoing` c of that unit; `potentials`: of the units that are there. Where one is positive, the error
    falls as the unit gets weaker.
    """

    gain: float
    error: float
    weights: Float[np.ndarray, " inputs"]
    bias: float
    outgoing: Float[np.ndarray, " outputs"]
    potentials: Float[np.ndarray, " units"]

    def __str__(self) -> str:
        if self.gain < _MIN_REPORTED_GAIN:
            verdict = (
                "No further unit was found that lowers the squared error by 1%, which is no proof that there is none"
            )
        else:
            verdict = f"A further unit would lower the squared error by {self.gain:.1%}"
        return f"{verdict}; the error is {self.error:.3g} of the variance of y"


def unit_potential(model: PyTree, X: npt.ArrayLike, y: npt.ArrayLike, *, key: Array | int = 0) -> UnitPotential:
    """Search for a further ReLU unit in the last hidden layer that would lower a network's squared error.

    The result also has the potential of each existing unit. This term of mean-field theory means the derivative of the
    error as the unit's contribution grows.

    **Arguments:**
    - `model`: an Equinox or Flax NNX model that takes one example, a PyTorch module, or a list of `(weights, bias)`. In
      a list, a ReLU follows each layer except the last.
    - `X`, `y`: examples and targets, one in each row; `y` has the shape of the outputs. With few examples, the new unit
      may only fit noise, so test it on other examples.
    - `key`: a JAX PRNG key or an integer seed, for the initial points of the search.

    **Returns:** a `UnitPotential` with the best unit and its gain.

    **Raises:** `InputError` for other networks, and for data that do not fit.

    **Example:** The network computes max(x, 0) and the target is |x|. One more unit, max(−x, 0), removes all of the
    error.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> model = [(np.ones((1, 1)), np.zeros(1)), (np.ones((1, 1)), np.zeros(1))]
    >>> X = np.linspace(-1, 1, 101)[:, None]
    >>> unit = fl.networks.unit_potential(model, X, abs(X))
    >>> print(f"gain {unit.gain:.1f}, sign of the weight {np.sign(unit.weights[0]):.0f}")
    gain 1.0, sign of the weight -1
    ```
    """
    prng_key = as_random_key(key, "unit_potential")
    network = as_network(model)
    rows = as_floats("X", X, "an array with one example in each row")
    if rows.ndim < 2:
        raise InputError("X", got=trees.describe_array(rows), expected="an array with one example in each row")

    layers = dense_layers(network, jnp.asarray(rows[0]))
    if layers.activations[-2:] != ("relu", "identity"):
        names = ", ".join(layers.activations)
        raise InputError(
            "model", got=f"a network with the activations {names}", expected="ReLUs in its last hidden layer"
        )

    targets = as_floats("y", y, "an array with one target in each row")
    n = len(rows)
    output_count = len(layers.weights[-1])
    if np.shape(targets)[:1] != (n,) or targets.size != n * output_count:
        raise InputError(
            "y", got=trees.describe_array(targets), expected=f"the shape of the outputs, ({n}, {output_count})"
        )

    flat_inputs = jnp.asarray(rows).reshape(n, -1)
    flat_targets = jnp.asarray(targets).reshape(n, -1)
    found = jax.tree.map(np.asarray, _search_best_new_unit(layers, flat_inputs, flat_targets, prng_key))
    return UnitPotential(
        gain=float(found.gain),
        error=float(found.relative_error),
        weights=found.weights,
        bias=float(found.bias),
        outgoing=found.outgoing_weights,
        potentials=found.potentials,
    )


class _UnitSearchResult(NamedTuple):
    """The fields of `UnitPotential` as arrays, which a compiled function can return."""

    gain: Array
    relative_error: Array
    weights: Array
    bias: Array
    outgoing_weights: Array
    potentials: Array


@jax.jit
def _search_best_new_unit(network: DenseNetwork, rows: Array, targets: Array, key: Array) -> _UnitSearchResult:
    """Search for the ReLU unit whose addition to the last hidden layer lowers the squared error most.

    `rows` are the inputs, one example per row. The result holds, in this order:
    - the fraction of the squared error that the new unit removes;
    - the current mean squared error, divided by the variance of the targets;
    - the new unit's incoming weights, bias and outgoing weights;
    - the potential of each existing unit, which is positive if shrinking that unit would lower the error.
    """
    n = len(rows)

    early_layers = DenseNetwork(network.weights[:-2], network.biases[:-2], network.activations[:-2])
    last_hidden_layer = DenseNetwork(network.weights[-2:-1], network.biases[-2:-1], ("relu",))
    output_layer = DenseNetwork(network.weights[-1:], network.biases[-1:], ("identity",))
    features = early_layers(rows)
    hidden = last_hidden_layer(features)
    residuals = output_layer(hidden) - targets

    output_weights = network.weights[-1]
    output_weight_gradient = residuals.T @ hidden / n  # the gradient of half the mean squared error

    # This marks axis 1 of the output weights as the axis of the units: column j holds the outgoing weights of unit j.
    unit_axis = Outgoing(1)
    potentials = unit_potentials(output_weights, output_weight_gradient, unit_axis)

    # The new unit is fitted to residuals of norm 1, so its outgoing weights must be scaled back.
    residual_norm = _safe_norm(residuals)
    normalized_residuals = residuals / jnp.where(residual_norm > 0, residual_norm, 1)
    gain, weights, bias, normalized_outgoing = _fit_unit_to_residuals(features, normalized_residuals, key)
    outgoing_weights = residual_norm * normalized_outgoing

    target_deviation = _safe_norm(targets - jnp.mean(targets, axis=0))
    relative_error = jnp.where(residual_norm > 0, (residual_norm / target_deviation) ** 2, 0)
    return _UnitSearchResult(gain, relative_error, weights, bias, outgoing_weights, potentials)


def _fit_unit_to_residuals(features: Array, residuals: Array, key: Array) -> tuple[Array, Array, Array, Array]:
    """Find the ReLU unit on these `features` that removes the largest part of the `residuals`, which have norm 1.

    Return the removed fraction of the squared error, and the unit's weights, bias and outgoing weights.
    """
    # Compute the standard deviation of each feature from a norm that cannot overflow.
    n = len(features)
    means = jnp.mean(features, axis=0)
    column_norms = jax.vmap(_safe_norm, in_axes=1)(features - means)
    deviations = column_norms / n**0.5

    # The search sees standardized features and a column of ones. A constant feature is divided by infinity, so that its
    # weight becomes 0.
    is_varying = jnp.ptp(features, axis=0) > 0
    scales = jnp.where(is_varying, deviations, jnp.inf)
    design_matrix = jnp.column_stack([(features - means) / scales, jnp.ones(n)])

    def compute_gains(units: Array) -> Array:
        gains, _ = _fit_each_unit_alone(design_matrix, residuals, units)
        return gains

    starts = jax.random.normal(key, (_NUM_SEARCH_STARTS, design_matrix.shape[1]), design_matrix.dtype)
    unit = best_unit(compute_gains, design_matrix, starts)
    gains, outgoing_weights = _fit_each_unit_alone(design_matrix, residuals, unit[None])  # a batch of one unit

    # Undo the standardization. The unit's last entry multiplies the column of ones, so it is the bias.
    weights = unit[:-1] / scales
    bias = unit[-1] - weights @ means
    return gains[0], weights, bias, outgoing_weights[0]


def _safe_norm(array: Array) -> Array:
    """Compute the Euclidean norm, also of numbers whose squares overflow or underflow."""
    largest = jnp.max(jnp.abs(array))
    return largest * jnp.linalg.norm(array / jnp.where(largest > 0, largest, 1))


def _fit_each_unit_alone(
    inputs: Array, residuals: Array, units: Array
) -> tuple[Float[Array, " m"], Float[Array, "m outputs"]]:
    """Fit the residuals r by each unit's output φ alone. Return the gains ⟨r, φ⟩²/|φ|² and the weights −⟨r, φ⟩/|φ|²."""
    products = unit_response(inputs, residuals.T, units).T
    squared_norms = jnp.sum(jax.nn.relu(inputs @ units.T) ** 2, 0)
    outgoing = -products / jnp.where(squared_norms > 0, squared_norms, 1)[:, None]
    return -jnp.sum(outgoing * products, 1), outgoing


# ---- plain and noisy SGD ---------------------------------------------------------------------------


class NoisyState(NamedTuple):
    """Steps so far, and the key for the next step."""

    count: Int[Array, ""]  # type: ignore[assignment]  # the name that Optax's tools look for
    key: Array


def mean_field_sgd(
    learning_rate: optax.ScalarOrSchedule,
    units: PyTree,
    *,
    decay: float = 0.0,
    temperature: float = 0.0,
    key: int | Array = 0,
) -> optax.GradientTransformation:
    """Build SGD whose steps are scaled so that one learning rate suits a layer of any width, with optional noise.

    Let the model's output be the mean of N hidden units. The parameters θ of each unit then take the step

        θ ← θ − s (N ∇loss + 2λθ) + √(4s/β) g,    with noise g ~ N(0, I).

    Arrays that belong to no unit get plain SGD.

    **Arguments:**
    - `learning_rate`: the step size s, as a number or a schedule. The sum of the step sizes is the time of the
      corresponding gradient flow.
    - `units`: the result of `unit_axes`. For each array, it holds the axis that runs over the units, or -1 if none
      does. If the output is a sum over the units instead of a mean, the axis of the output weights must be marked as
      `Outgoing`.
    - `decay`: the weight decay λ.
    - `temperature`: the strength 1/β of the noise.
    - `key`: an integer seed or a JAX PRNG key for the noise.

    **Raises:** `InputError` for values out of range, and for parameters that do not fit `units`.
    """
    check_rate_or_schedule("learning_rate", learning_rate)
    check_axes(units)
    check_nonnegative("decay", decay)
    check_nonnegative("temperature", temperature)
    key = key_of(key, "mean_field_sgd")
    is_noisy = may_be_positive(temperature)

    def init(params: PyTree) -> NoisyState:
        count_units(params, axes_like(params, units))  # refuses parameters that do not fit `units`
        return NoisyState(jnp.zeros((), jnp.int32), jnp.copy(key))

    def update(updates: PyTree, state: NoisyState, params: PyTree | None = None) -> tuple[PyTree, NoisyState]:
        """Return the step of noisy SGD for the gradient `updates`, and the state with the next count and key."""
        if params is None:
            raise InputError("params", got=None, expected="the parameters: call update(gradient, state, params)")
        axes = axes_like(params, units)
        width = count_units(params, axes)
        rate = cast(Scalar, learning_rate(state.count) if callable(learning_rate) else learning_rate)

        next_key = state.key
        noise = jax.tree.map(jnp.zeros_like, updates)
        if is_noisy:
            next_key, noise_key = jax.random.split(state.key)
            noise = trees.normal_like(noise_key, updates)

        def step(gradient: Array, weights: Array, standard_noise: Array, axis: int) -> Array:
            """Return the step of an array with its units along `axis`. `standard_noise` is standard noise, or zeros."""
            if axis < 0:  # this array has no units
                return (-rate * gradient).astype(gradient.dtype)

            # An `Outgoing` axis marks the output weights w of a sum Σ w φ(x). That sum is a mean with θ = N w.
            # Substituting θ = N w and ∇_θ = ∇_w / N into the update, and dividing by N, gives
            # w ← w − s (∇_w loss / N + 2λw) + √(4s/β) g / N.
            is_weight_of_sum = isinstance(axis, Outgoing)
            weight_per_theta = 1 / width if is_weight_of_sum else 1.0
            drift = width * weight_per_theta**2 * gradient + 2 * decay * weights
            diffusion = jnp.sqrt(4 * rate * temperature) * weight_per_theta * standard_noise
            return (-rate * drift + diffusion).astype(gradient.dtype)

        return jax.tree.map(step, updates, params, noise, axes), NoisyState(state.count + 1, next_key)

    return make_transformation(init, update)
