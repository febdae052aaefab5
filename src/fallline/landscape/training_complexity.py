"""Spectral bias and hardness: what a network learns first, what never, and what no gradient method finds.

A network of m units with fixed uniform directions u, f(x) = (1/m) Σ b_u φ(u·x), learns a target on the sphere by
gradient descent on b. With many units and examples each step multiplies what is left of the harmonics of degree k by

    1 − η a_k²        with the coefficient a_k of the activation, which falls like n^(−k/2) with the dimension n

so that low degrees come first, and a degree with a_k = 0 never: for ReLU 3, 5, 7, …

Hard families have targets ψ(w·x) that differ in their direction w alone, but are hardly correlated. The gradient is
then almost the same for all of them, and what differs sinks into the noise of the examples:

- `"harmonics"`: ψ = √N_k P_k of high degree k, on the sphere
- `"waves"`: ψ(t) = cos ωt of high frequency ω, with Gaussian inputs
- `"networks"`: ψ(t) = Σ_j (−1)^j S(2ωt − 2πj) with sigmoids S, a small network that is such a wave

| paper             | here                           |
|-------------------|--------------------------------|
| a_k, η            | `coefficients`, `step_size`    |
| n, k or ω         | `dimension`, `frequency`       |

Source: S. Vempala and J. Wilmes, *Gradient Descent for One-Hidden-Layer Neural Networks: Polynomial Convergence and SQ
Lower Bounds*, COLT 2019 (arXiv 1805.02677); L. Song, S. Vempala, J. Wilmes and B. Xie, *On the Complexity of Learning
Neural Networks*, NIPS 2017 (arXiv 1707.04615). The formulas are derived from their abstracts, not copied.

Guarantee: with n^O(k) units and n^O(k) log(1/ε) steps the squared error is within ε of that of the best polynomial of
degree k, if no coefficient up to k is 0. Methods that see examples only through means with small errors need n^Ω(k)
steps for harmonics, and exponentially many for networks. The constants are not known here, and experiments illustrate
hardness without proving it.

Departures: the targets of the families are scaled to mean 0 and variance 1. `harmonic_spectrum` fits the energies to
all pairs of examples, so that inputs need not be uniform.

It demonstrates a theorem: no data are needed. `harmonic_spectrum` is for networks of one's own.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PRNGKeyArray, PyTree

from ..core.arrays.inputs import split_parameters
from ..core.errors import InputError, call_or_raise_input_error, check_choice, check_count, check_counts, check_positive
from ..core.models.entry import takes_modules
from ..core.results._outcome import Outcome
from ..core.running.setup import as_random_key
from ._hermite import orthonormal_hermite
from .harmonics import (
    Activation,
    activation_spectrum,
    apply_activation,
    compute_residual_decay,
    count_harmonics_by_degree,
    evaluate_legendre_polynomials,
    resolve_step_size,
)

__all__ = [
    "GradientSignal", "HardFamily", "LearningCurves", "gradient_signal", "hard_family", "training_complexity",
]  # fmt: skip

_MAX_FREQUENCY = 50  # the Hermite expansion below needs about its square in terms
_GRID_RADIUS = 12  # standard deviations over which Gaussian means are taken; the density beyond is below 1e-31
_GRID_POINTS = 4097  # about ten in each period of the highest frequency

# A Hermite series is cut this many standard deviations beyond its mean degree, plus some terms for low frequencies.
_HERMITE_TAIL_DEVIATIONS = 10
_EXTRA_HERMITE_TERMS = 30


# ---- learning curves ------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True, eq=False)
class LearningCurves(Outcome):
    """The fraction of each degree of the target that is still unlearned after some steps. It is 1 at the start.

    **Fields:**
    - `coefficients`: the activation's coefficients a_0 … a_K.
    - `predicted`, `measured`: a row for each of the `steps`, and a column for each degree from 1 on. `measured` is
      infinite where a training run with few examples diverged.
    """

    coefficients: Float[np.ndarray, " degrees+1"]
    step_size: float
    steps: Int[np.ndarray, " times"]
    predicted: Float[np.ndarray, "times degrees"]
    measured: Float[np.ndarray, "times degrees"]

    def __str__(self) -> str:
        """Tabulate the measured and the predicted fractions, and name the degrees that can never be learned."""
        headings = [f"degree {degree}".rjust(16) for degree in range(1, len(self.coefficients))]
        lines = ["left of each degree, measured (predicted)", "   steps" + "".join(headings)]
        for step, measured_row, predicted_row in zip(self.steps, self.measured, self.predicted, strict=True):
            pairs = zip(measured_row, predicted_row, strict=True)
            cells = [f"{measured:.2f} ({predicted:.2f})".rjust(16) for measured, predicted in pairs]
            lines.append(f"{step:8d}" + "".join(cells))

        unlearnable = ", ".join(str(degree) for degree in np.flatnonzero(self.coefficients == 0))
        if unlearnable:
            lines.append(f"never learned, because the coefficient of the activation is 0: degree {unlearnable}")
        return "\n".join(lines)


def training_complexity(
    dimension: int = 5,
    degrees: int = 4,
    activation: Activation = jax.nn.relu,
    *,
    steps: Sequence[int] = (1, 10, 100, 1000),
    units: int = 4000,
    examples: int = 1000,
    step_size: float | None = None,
    key: PRNGKeyArray | int = 0,
) -> LearningCurves:
    """Measure how fast gradient descent learns spherical harmonics of each degree, and compare with the theory.

    The model is a layer of fixed random units, and only its output weights are trained. The target is a sum of one
    harmonic of each degree.

    **Arguments:**
    - `dimension`: the dimension of the inputs; `degrees`: the highest degree of the target.
    - `activation`: the units' activation function.
    - `steps`: the numbers of steps after which the residual is measured.
    - `units`, `examples`: the numbers of hidden units and of training examples. The theory assumes infinitely many, so
      both should far exceed the number of harmonics of a degree.
    - `step_size`: as for `predict_learning_curve`; `key`: a JAX PRNG key or an integer seed.

    **Returns:** a `LearningCurves` with the predicted and the measured curves.

    **Example:** The fraction of each degree, 1 to 4, that is left after 1,000 steps. ReLU units never learn degree 3.

    ```pycon
    >>> import fallline as fl
    >>> curves = fl.landscape.training_complexity()
    >>> print("predicted", abs(curves.predicted[-1]).round(1), "measured", abs(curves.measured[-1]).round(1))
    predicted [0.  0.  1.  0.7] measured [0.  0.  1.  0.6]
    ```
    """
    check_count("degrees", degrees, 1)
    check_counts("steps", steps, 0)
    check_count("units", units, 1)
    check_count("examples", examples, degrees)

    # Gradient descent shrinks the residual of degree k by 1 − step_size a_k² in each step, for these coefficients a_k.
    coefficients = activation_spectrum(activation, dimension, degrees)
    dimension = int(dimension)
    degrees = int(degrees)
    step_size = resolve_step_size(coefficients, step_size)
    checkpoints = np.unique(np.asarray(steps, int))

    # The inputs and the hidden units' weights are uniform on the sphere. The hidden units stay fixed.
    input_key, unit_key = jax.random.split(as_random_key(key, "training_complexity"))
    inputs = _random_directions(input_key, examples, dimension)
    unit_weights = _random_directions(unit_key, units, dimension)
    features = jnp.asarray(apply_activation(activation, inputs @ unit_weights.T))

    harmonics = _evaluate_zonal_harmonics(inputs, degrees)
    target = jnp.asarray(harmonics.sum(axis=1), features.dtype)

    # Train from checkpoint to checkpoint, and regress each residual on the harmonics to see how much of each is left.
    residuals = np.asarray(_descend_in_stages(features, target, step_size, np.diff(checkpoints, prepend=0)), float)
    with np.errstate(invalid="ignore"):
        measured = residuals @ np.linalg.pinv(harmonics).T
    return LearningCurves(
        coefficients=coefficients,
        step_size=step_size,
        steps=checkpoints,
        predicted=compute_residual_decay(checkpoints, coefficients, step_size)[:, 1:],
        measured=np.where(np.isfinite(measured), measured, np.inf),
    )


def _evaluate_zonal_harmonics(inputs: Array, degrees: int) -> Float[np.ndarray, "examples degrees"]:
    """Evaluate one spherical harmonic of each degree 1, …, `degrees` at unit vectors, which are the rows of `inputs`.

    Each harmonic is a Legendre polynomial of the first coordinate, scaled to a mean square of 1.
    """
    dimension = inputs.shape[1]
    polynomials = evaluate_legendre_polynomials(np.asarray(inputs[:, 0], float), dimension, degrees)
    harmonics = np.stack(polynomials[1:], axis=1)
    harmonics *= np.sqrt(count_harmonics_by_degree(dimension, degrees)[1:])
    return harmonics


def _random_directions(key: Array, count: int, dimension: int) -> Float[Array, "count dimension"]:
    return _normalize_rows(jax.random.normal(key, (int(count), dimension)))


def _normalize_rows(rows: Array) -> Array:
    return rows / jnp.linalg.norm(rows, axis=1, keepdims=True)


@jax.jit
def _descend_in_stages(features: Array, residual: Array, step_size: float, stage_lengths: Array) -> Array:
    """Run gradient descent on the output weights of fixed features, and return the residuals after each stage.

    The weights are not needed: a step multiplies the residual by I − step_size ΦΦᵀ / (examples × units).
    """
    kernel = features @ features.T * (step_size / features.size)

    def run_stage(residual: Array, length: Array) -> tuple[Array, Array]:
        residual = jax.lax.fori_loop(0, length, lambda _, r: r - kernel @ r, residual)
        return residual, residual

    _, residuals = jax.lax.scan(run_stage, residual, stage_lengths)
    return residuals


# ---- hard families --------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True, eq=False)
class HardFamily:
    """A family of targets ψ(w·x), one for each unit vector w, with mean 0 and variance 1.

    `profile` is ψ. `correlation` maps the cosine between two directions w to the correlation of their targets.
    """

    kind: str
    dimension: int
    frequency: float
    profile: Callable[[Array], Array]
    correlation: Callable[[np.ndarray], np.ndarray]

    def draw(self, examples: int = 1000, targets: int = 1, key: PRNGKeyArray | int = 0) -> tuple[Array, Array]:
        """Draw inputs of shape (examples, dimension), and the values of random targets there, one in each column."""
        check_count("examples", examples, 1)
        check_count("targets", targets, 1)
        input_key, target_key = jax.random.split(as_random_key(key, "draw"))
        inputs = jax.random.normal(input_key, (int(examples), self.dimension))
        if self.kind == "harmonics":
            inputs = _normalize_rows(inputs)
        return inputs, self.profile(inputs @ _random_directions(target_key, targets, self.dimension).T)

    def overlaps(self, targets: int = 200, key: PRNGKeyArray | int = 0) -> tuple[float, float]:
        """Return the mean and the largest absolute correlation among random targets. Small ones make learning hard."""
        check_count("targets", targets, 2)
        directions = np.asarray(_random_directions(as_random_key(key, "overlaps"), targets, self.dimension), float)
        cosines = (directions @ directions.T)[np.triu_indices(len(directions), 1)]
        correlations = np.abs(self.correlation(cosines))
        return float(np.mean(correlations)), float(np.max(correlations))

    def __str__(self) -> str:
        mean, largest = self.overlaps()
        return (
            f"{self.kind} of frequency {self.frequency:g} in {self.dimension} dimensions: 200 random targets have "
            f"correlations of {mean:.1e} on average, and at most {largest:.1e}"
        )


def hard_family(kind: str = "waves", dimension: int = 30, frequency: float = 5) -> HardFamily:
    """Build a family of targets that gradient methods cannot tell apart, if the dimension and the frequency are high.

    **Arguments:**
    - `kind`: `"harmonics"`, whose frequency is their degree, `"waves"` or `"networks"`.
    - `frequency`: at most 50.
    """
    check_choice("kind", kind, ("harmonics", "waves", "networks"))
    check_count("dimension", dimension, 2)
    check_positive("frequency", frequency)
    if frequency > _MAX_FREQUENCY:
        raise InputError("frequency", got=frequency, expected=f"a number of at most {_MAX_FREQUENCY}")
    if kind == "harmonics":
        check_count("frequency", frequency, 1)
        return _harmonic_family(int(dimension), int(frequency))
    return _periodic_family(kind, int(dimension), frequency)


def _harmonic_family(dimension: int, degree: int) -> HardFamily:
    """Build the family of Legendre polynomials of one degree, for inputs on the sphere."""
    normalization = float(np.sqrt(count_harmonics_by_degree(dimension, degree)[-1]))
    return HardFamily(
        kind="harmonics",
        dimension=dimension,
        frequency=degree,
        profile=lambda t: normalization * evaluate_legendre_polynomials(t, dimension, degree)[-1],
        correlation=lambda cosine: evaluate_legendre_polynomials(cosine, dimension, degree)[-1],
    )


def _periodic_family(kind: str, dimension: int, frequency: float) -> HardFamily:
    """Build the family of functions x ↦ ψ(w·x) of Gaussian inputs x, with one function for each unit vector w.

    The profile ψ is a wave, scaled to mean 0 and variance 1. The wave is a cosine if `kind` is "waves", and otherwise a
    sigmoid network that imitates a cosine.
    """
    wave = _cosine_wave(frequency) if kind == "waves" else _sigmoid_wave(frequency)

    # Means over a standard normal variable are sums over a grid.
    grid = np.linspace(-_GRID_RADIUS, _GRID_RADIUS, _GRID_POINTS)
    density = np.exp(-(grid**2) / 2)
    weights = density / np.sum(density)
    with jax.enable_x64(True):
        values = np.asarray(wave(jnp.asarray(grid)))
    mean = float(values @ weights)
    deviation = float(np.sqrt((values - mean) ** 2 @ weights))

    # With the wave's Hermite coefficients c_k, the functions for w and w' have the covariance Σ_k c_k² (w·w')ᵏ.
    # For the frequency ω, the c_k² follow a Poisson distribution in k, with mean ω² and standard deviation ω.
    term_count = int(frequency**2 + _HERMITE_TAIL_DEVIATIONS * frequency + _EXTRA_HERMITE_TERMS)
    squared_coefficients = _squared_hermite_coefficients(values, grid, weights, term_count)
    correlation_series = squared_coefficients / np.sum(squared_coefficients)
    return HardFamily(
        kind=kind,
        dimension=dimension,
        frequency=frequency,
        profile=lambda t: (wave(t) - mean) / deviation,
        correlation=lambda inner_product: np.polynomial.polynomial.polyval(inner_product, correlation_series),
    )


def _squared_hermite_coefficients(values: np.ndarray, grid: np.ndarray, weights: np.ndarray, terms: int) -> np.ndarray:
    """Expand a function's values on a grid in orthonormal Hermite polynomials. The constant term is set to 0."""
    squares = [float((values * polynomial) @ weights) ** 2 for polynomial in orthonormal_hermite(grid, terms - 1)]
    return np.asarray([0.0, *squares[1:]])


def _cosine_wave(frequency: float) -> Callable[[Array], Array]:
    return lambda t: -2 * jnp.sin(frequency * t / 2) ** 2  # cos ωt − 1, without cancellation for small ω


def _sigmoid_wave(frequency: float) -> Callable[[Array], Array]:
    """Build a wave of sigmoids with alternating signs, as many as cover 4 standard deviations on either side of 0."""
    units_per_side = int(np.ceil(4 * frequency / np.pi))
    signs = [(-1.0) ** j for j in range(-units_per_side, units_per_side + 1)]
    offsets = 2 * np.pi * np.arange(-units_per_side, units_per_side + 1)
    return lambda t: jax.nn.sigmoid(2 * frequency * t[..., None] - offsets) @ jnp.asarray(signs)


@dataclasses.dataclass(frozen=True)
class GradientSignal(Outcome):
    """The variance of the gradient from target to target (`signal`), and from sampling so many `examples` (`noise`).

    `error` is the standard error of the signal.
    """

    signal: float
    error: float
    noise: float
    examples: int

    @property
    def examples_needed(self) -> float:
        """The number of examples with which the signal is as large as the noise; infinite where no signal was seen."""
        return self.examples * self.noise / self.signal if self.signal > 2 * self.error else np.inf

    def __str__(self) -> str:
        verdict = "tells the targets apart" if self.signal > self.noise else "does not tell the targets apart"
        return (
            f"the gradient of {self.examples} examples {verdict}: it varies by {self.signal:.1e} ± {self.error:.1e} "
            f"with the target, and by {self.noise:.1e} with the examples"
        )


@takes_modules("model", functions=["predict"])
def gradient_signal(
    predict: Callable[[PyTree, Array], Array],
    model: PyTree,
    family: HardFamily,
    *,
    targets: int = 32,
    examples: int = 20_000,
    key: PRNGKeyArray | int = 0,
) -> GradientSignal:
    """Measure how much a model's gradient says about which target of a family it should learn.

    For a model h and a target f, only the term E f(x) ∇h(x) of the squared loss's gradient depends on f. The signal is
    its variance over random targets. It is estimated from two halves of the examples, whose noise is independent.

    **Arguments:**
    - `predict`: `predict(model, inputs)` returns one number for each row of inputs.
    - `model`: a pytree of arrays, an Equinox or a Flax NNX model.
    - `targets`, `examples`: the numbers of random targets and of random inputs.
    - `key`: a JAX PRNG key or an integer seed.
    """
    check_count("targets", targets, 2)
    check_count("examples", examples, 2)
    if not callable(predict):
        raise InputError("predict", got=repr(predict), expected="a function predict(model, inputs)")
    if not isinstance(family, HardFamily):
        raise InputError("family", got=type(family).__name__, expected="a family of hard_family")
    parameters, rebuild = split_parameters(model, name="model")
    inputs, values = family.draw(examples, targets, key)
    half = int(examples) // 2

    name = getattr(predict, "__name__", "a function")
    output = call_or_raise_input_error(
        "predict", name, lambda: jax.eval_shape(lambda: predict(rebuild(parameters), inputs[:half]))
    )
    if getattr(output, "shape", None) not in ((half,), (half, 1)):
        raise InputError("predict", got=f"{name} returning {output}", expected="one number for each row of inputs")

    def centered_gradients(rows: slice) -> Float[np.ndarray, "targets parameters"]:
        """Estimate E f(x) ∇h(x) on these examples for each target f, and subtract the mean over the targets."""
        gradients = np.asarray(
            _compute_target_gradients(predict, rebuild, parameters, inputs[rows], values[rows].T), float
        )
        return gradients - gradients.mean(0)

    first_half = centered_gradients(slice(half))
    second_half = centered_gradients(slice(half, 2 * half))
    return _estimate_signal(first_half, second_half, example_count=2 * half)


def _estimate_signal(
    first_half: Float[np.ndarray, "targets parameters"],
    second_half: Float[np.ndarray, "targets parameters"],
    example_count: int,
) -> GradientSignal:
    """Estimate how much the gradient depends on the function to be learned (signal), and on the examples (noise).

    The signal is the variance of the exact gradient across several target functions. The noise is the variance that
    comes from estimating a gradient from `example_count` examples.

    Each array has one row for each target function: its gradient on one half of the examples, minus the mean row.
    """
    target_count = len(first_half)
    bessel_correction = target_count / (target_count - 1)

    # The halves have independent noise, so their inner product is an unbiased estimate of a row's squared norm.
    signals = bessel_correction * np.sum(first_half * second_half, axis=1)
    standard_error = np.std(signals, ddof=1) / np.sqrt(target_count)

    # For two independent halves a and b, the gradient on all examples has Var((a + b) / 2) = Var(a − b) / 4.
    noise = bessel_correction * np.mean(np.sum((first_half - second_half) ** 2, axis=1)) / 4
    return GradientSignal(
        signal=float(np.mean(signals)), error=float(standard_error), noise=float(noise), examples=example_count
    )


@eqx.filter_jit
def _compute_target_gradients(
    predict: Callable[[PyTree, Array], Array],
    rebuild: Callable[[PyTree], PyTree],
    parameters: PyTree,
    inputs: Array,
    values: Float[Array, "targets examples"],
) -> Float[Array, "targets parameters"]:
    """For each target, average its value times the gradient of the prediction over the examples."""
    outputs, pullback = jax.vjp(lambda x: predict(rebuild(x), inputs), parameters)

    def flat_gradient(target: Array) -> Array:
        cotangent = (target / len(target)).reshape(outputs.shape).astype(outputs.dtype)
        return jnp.concatenate([leaf.ravel() for leaf in jax.tree.leaves(pullback(cotangent))])

    return jax.lax.map(flat_gradient, values)
