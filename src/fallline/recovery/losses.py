"""Losses between measurements u = A(x) and data y: the value, and the weighted residual v that gives the gradient.

    gradient = A*(v),   v = weight ⊙ residual

A truncated or reweighted loss differs from its plain form only by the weights, which count as constants in the
gradient. So Wirtinger flow, its truncated variants and the sub-gradient method are the same loop with different losses.
All losses are sums over the measurements; the problem divides them by the operator's gain.

| loss                   | residual              | weight                                            |
|------------------------|-----------------------|---------------------------------------------------|
| `Intensity`            | (|u|² − y) u          | 1                                                 |
| `TruncatedPoisson`     | 2 (|u|² − y) / ū      | 1 where ρ and the misfit are neither small nor large |
| `Amplitude`            | u − √y u/|u|          | 1                                                 |
| `TruncatedAmplitude`   | u − √y u/|u|          | 1 where |u| ≥ √y / (1 + γ)                        |
| `ReweightedAmplitude`  | u − √y u/|u|          | |u| / (|u| + β √y)                                |
| `Squared`              | u − y                 | 1                                                 |
| `Absolute`             | sign(u − y)           | 1                                                 |

Sources: E. Candès, X. Li and M. Soltanolkotabi, *Phase Retrieval via Wirtinger Flow* (2015), equation (2.2);
Y. Chen and E. Candès, *Solving Random Quadratic Systems of Equations Is Nearly as Easy as Solving Linear
Systems* (2015), Algorithm 1; G. Wang, G. Giannakis and Y. Eldar, *Solving Systems of Random Quadratic
Equations via Truncated Amplitude Flow* (2016), Algorithm 1; G. Wang, G. Giannakis, Y. Saad and J. Chen,
*Phase Retrieval via Reweighted Amplitude Flow* (2018), Algorithm 1.
"""

from __future__ import annotations

from typing import ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float

from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_positive, is_traced
from ..parts._number_types import Count, Scalar

__all__ = [
    "LOSSES",
    "Absolute",
    "Amplitude",
    "Intensity",
    "Loss",
    "ReweightedAmplitude",
    "Squared",
    "TruncatedAmplitude",
    "TruncatedPoisson",
    "as_loss",
    "estimate_robust_norm",
]

_NORMAL_QUARTILE = 0.31864  # P(|z| ≤ 0.31864) = ¼ for a standard normal z


def squared_modulus(u: Array) -> Float[Array, ...]:
    """Return |u|² in a form that is smooth for complex numbers too."""
    return jnp.real(u) ** 2 + jnp.imag(u) ** 2 if jnp.iscomplexobj(u) else u**2


def scale_by_real(factor: Array | float, u: Array) -> Array:
    """Multiply `u` by a real factor.

    For complex `u` this is faster than `factor * u`, which makes the factor complex.
    """
    if not jnp.iscomplexobj(u):
        return factor * u
    return jax.lax.complex(factor * jnp.real(u), factor * jnp.imag(u))


def modulus(u: Array) -> Float[Array, ...]:
    """Return |u|, with the derivative 0 at 0. For complex `u` this is much faster than `jnp.abs`, but may overflow."""
    if not jnp.iscomplexobj(u):
        return jnp.abs(u)
    squared = squared_modulus(u)
    return jnp.where(squared > 0, jnp.sqrt(jnp.where(squared > 0, squared, 1)), 0)


def _phase(u: Array, magnitude: Array) -> Array:
    """Return u/|u|, and 0 where u is 0. `magnitude` is |u|."""
    magnitude = jnp.where(magnitude > 0, magnitude, 1)
    return jax.lax.complex(jnp.real(u) / magnitude, jnp.imag(u) / magnitude) if jnp.iscomplexobj(u) else u / magnitude


class Loss(eqx.Module):
    """A sum over the measurements u = A(x), which compares them with the data y.

    `phaseless` says that the data are intensities |u|², which a global phase does not change. `bounded` says that the
    value is never below 0, and `separable` that no term depends on other measurements. `step_size` is the paper's step
    size for plain gradient descent. The argument `relative` of the methods is √n |uᵢ| / (‖aᵢ‖ ‖x‖): the size of a
    measurement relative to its row aᵢ and to the signal x of n coordinates.
    """

    phaseless: ClassVar[bool] = True
    bounded: ClassVar[bool] = True
    separable: ClassVar[bool] = True
    step_size: ClassVar[float | None] = None

    def value(self, u: Array, y: Array, relative: Array) -> Float[Array, ""]:
        """Return the loss between the measurements `u` and the data `y`."""
        raise NotImplementedError

    def dual(self, u: Array, y: Array, relative: Array) -> Array:
        """Return the derivative with respect to `u` in the inner product Re⟨·, ·⟩, with the weights held constant."""
        raise NotImplementedError

    def value_and_dual(self, u: Array, y: Array, relative: Array) -> tuple[Float[Array, ""], Array]:
        """Return `value` and `dual`. A subclass may compute them together."""
        return self.value(u, y, relative), self.dual(u, y, relative)

    def unit(self, y: Array, count: Count) -> Scalar:
        """Return the scale by which the loss is divided, so that step sizes do not depend on the units of the data."""
        return 1.0

    def trusted(self, off: Array) -> bool | Array:
        """Return which measurements are no outliers, judging by their residuals `off`. Most losses trust all."""
        return True

    def radius(self, y: Array, gain: Scalar, count: Count) -> Float[Array, ""]:
        """Estimate the norm of the signal x from its `count` measurements `y`, by ‖A(x)‖² ≈ gain · ‖x‖²."""
        if self.phaseless:
            return jnp.sqrt(jnp.sum(y) / gain)
        return jnp.linalg.norm(jnp.where(self.trusted(y), y, 0).reshape(-1)) / jnp.sqrt(gain)


def estimate_robust_norm(y: Array, gain: Scalar, count: Count) -> Float[Array, ""]:
    """Estimate the norm of a signal x from the lower quartile of its linear measurements `y`, which may have outliers.

    With m = `count` Gaussian rows, the measurements are normal with standard deviation ‖x‖ √(gain/m). If fewer than
    three quarters are outliers, these change the quartile only by a bounded factor. Zeros are left out: they come from
    empty rows.
    """
    magnitudes = jnp.where(y == 0, jnp.nan, jnp.abs(y))
    standard_deviation = jnp.nanquantile(magnitudes, 0.25) / _NORMAL_QUARTILE
    return standard_deviation / jnp.sqrt(gain / count)


class Intensity(Loss):
    """The loss of Wirtinger flow, ¼ Σ (|u|² − y)²."""

    step_size: ClassVar[float | None] = 0.1

    def value(self, u: Array, y: Array, relative: Array) -> Float[Array, ""]:
        return jnp.sum((squared_modulus(u) - y) ** 2) / 4

    def dual(self, u: Array, y: Array, relative: Array) -> Array:
        return scale_by_real(squared_modulus(u) - y, u)

    def unit(self, y: Array, count: Count) -> Scalar:
        return jnp.sum(y) / count


class TruncatedPoisson(Loss):
    """The loss of truncated Wirtinger flow: the sum of |uᵢ|² − yᵢ log |uᵢ|² over the measurements in a set T.

    T = {lower ≤ ρᵢ ≤ upper} ∩ {|yᵢ − |uᵢ|²| ≤ misfit · mean|y − |u|²| · ρᵢ},   ρᵢ = √n |uᵢ| / (‖aᵢ‖ ‖x‖)
    """

    bounded: ClassVar[bool] = False
    separable: ClassVar[bool] = False
    step_size: ClassVar[float | None] = 0.2

    lower: Scalar = 0.3
    upper: Scalar = 5.0
    misfit: Scalar = 5.0

    def __init__(self, lower: float = 0.3, upper: float = 5.0, misfit: float = 5.0):
        for name, number in {"lower": lower, "upper": upper, "misfit": misfit}.items():
            check_positive(name, number)
        if not is_traced((lower, upper)) and lower > upper:
            raise InputError("lower", got=lower, expected=f"at most upper = {upper:g}")
        self.lower = lower
        self.upper = upper
        self.misfit = misfit

    def _find_trusted_measurements(self, u: Array, y: Array, relative: Array) -> Array:
        """Return which measurements have a moderate relative size and a moderate error, and so count in the loss."""
        errors = jnp.abs(y - squared_modulus(u))
        has_moderate_size = (self.lower <= relative) & (relative <= self.upper)
        mean_error = jnp.sum(errors) / jnp.maximum(jnp.sum(relative > 0), 1)  # rows of zeros do not count
        return has_moderate_size & (errors <= self.misfit * mean_error * relative)

    def value(self, u: Array, y: Array, relative: Array) -> Float[Array, ""]:
        is_kept = self._find_trusted_measurements(u, y, relative)
        intensities = jnp.where(is_kept, squared_modulus(u), 1)  # 1 avoids NaN in the logarithm
        return jnp.sum(jnp.where(is_kept, intensities - y * jnp.log(intensities), 0))

    def dual(self, u: Array, y: Array, relative: Array) -> Array:
        is_kept = self._find_trusted_measurements(u, y, relative)
        intensities = jnp.where(is_kept, squared_modulus(u), 1)
        return scale_by_real(jnp.where(is_kept, 2 * (1 - y / intensities), 0), u)


class Amplitude(Loss):
    """The loss of amplitude flow, ½ Σ w (|u| − √y)² with the weights w = 1."""

    step_size: ClassVar[float | None] = 0.6

    def weight(self, size: Array, amplitude: Array) -> Scalar:
        """Return the weight of each measurement, from its `size` |u| and the `amplitude` √y of its datum."""
        return 1

    def value(self, u: Array, y: Array, relative: Array) -> Float[Array, ""]:
        size = modulus(u)
        amplitude = jnp.sqrt(y)
        return jnp.sum(self.weight(size, amplitude) * (size - amplitude) ** 2) / 2

    def dual(self, u: Array, y: Array, relative: Array) -> Array:
        size = modulus(u)
        amplitude = jnp.sqrt(y)
        return scale_by_real(self.weight(size, amplitude), u - scale_by_real(amplitude, _phase(u, size)))


class TruncatedAmplitude(Amplitude):
    """The loss of truncated amplitude flow: `Amplitude` with the weight 1 where |u| ≥ √y / (1 + γ), and else 0."""

    gamma: Scalar = 0.7

    def __init__(self, gamma: float = 0.7):
        check_positive("gamma", gamma)
        self.gamma = gamma

    def weight(self, size: Array, amplitude: Array) -> Scalar:
        return (1 + self.gamma) * size >= amplitude


class ReweightedAmplitude(Amplitude):
    """The loss of reweighted amplitude flow: `Amplitude` with the weights |u| / (|u| + β √y).

    The paper takes β = 10 for real signals and 5 for complex ones.
    """

    step_size: ClassVar[float | None] = 2.0

    beta: Scalar = 10.0

    def __init__(self, beta: float = 10.0):
        check_positive("beta", beta)
        self.beta = beta

    def weight(self, size: Array, amplitude: Array) -> Scalar:
        denominator = size + self.beta * amplitude
        return size / jnp.where(denominator > 0, denominator, 1)


class Squared(Loss):
    """The squared error ½ Σ |u − y|² of linear measurements."""

    phaseless: ClassVar[bool] = False
    step_size: ClassVar[float | None] = 0.5

    def value(self, u: Array, y: Array, relative: Array) -> Float[Array, ""]:
        return jnp.sum(squared_modulus(u - y)) / 2

    def dual(self, u: Array, y: Array, relative: Array) -> Array:
        return u - y


class Absolute(Loss):
    """The absolute error Σ |u − y| of linear measurements with outliers. Its subgradient is 0 where u = y."""

    phaseless: ClassVar[bool] = False

    def value(self, u: Array, y: Array, relative: Array) -> Float[Array, ""]:
        return jnp.sum(jnp.abs(u - y))

    def dual(self, u: Array, y: Array, relative: Array) -> Array:
        return jnp.sign(u - y)

    def trusted(self, off: Array) -> Array:
        """Trust the residuals up to 5 times their median, which is 3.4 standard deviations of normal noise."""
        size = jnp.abs(off)
        return size <= 5 * jnp.median(size)

    def radius(self, y: Array, gain: Scalar, count: Count) -> Float[Array, ""]:
        return estimate_robust_norm(y, gain, count)


LOSSES: dict[str, type[Loss]] = {
    "intensity": Intensity,
    "truncated-poisson": TruncatedPoisson,
    "amplitude": Amplitude,
    "truncated-amplitude": TruncatedAmplitude,
    "reweighted-amplitude": ReweightedAmplitude,
    "squared": Squared,
    "absolute": Absolute,
}
"""The losses by name."""


def as_loss(loss: object) -> Loss:
    """Return a `Loss` unchanged, create the loss with a name from `LOSSES`, or return `Squared()` for None.

    **Raises:** `InputError` for anything else.
    """
    if loss is None:
        return Squared()
    if isinstance(loss, str):
        name = loss.replace("_", "-")
        check_choice("loss", name, LOSSES)
        return LOSSES[name]()
    if not isinstance(loss, Loss):
        got = f"the class {loss.__name__}" if isinstance(loss, type) else trees.describe_array(loss)
        raise InputError("loss", got, expected=f"a loss such as Squared(), or its name: {', '.join(LOSSES)}")
    return loss
