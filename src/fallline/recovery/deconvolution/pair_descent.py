"""Gradient descent on rank-one pairs with scaled steps, for `blind_deconvolution` and `nonconvex_demixing`."""

from __future__ import annotations

from typing import cast

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree

from ...core.algorithms.solver import ONE_GRADIENT_CALL, Solver, State, evaluate
from ...core.arrays import trees
from ...core.objectives.problem import Problem
from ...core.running.stopping import StoppingRule
from ...parts._number_types import Scalar
from ..losses import modulus, scale_by_real, squared_modulus
from ..trivial import BesideMean, compare_with_data_mean
from .bilinear import Convolutions, Pair, scale_by_source, source_norms

__all__ = ["PairDescent", "PairFit", "PairMomentum", "PairSubgradient"]

_STEP_TOLERANCE = 1e-11  # for the length of a step, relative to the pairs
_MIN_TOLERANCE_IN_EPS = 8  # shorter relative steps are rounding errors
_STEP_GROWTH = 1.05  # of a halved step size, with each step that succeeds
_NOISE_TOLERANCE = 1e-3  # times the relative misfit: a step of this length gains a millionth of the value
_MIN_RELATIVE_MAGNITUDE = 0.1  # of the root mean square: smaller predictions count as near 0
_SUBGRADIENT_DECAY = 0.98  # the factor by which each step of the subgradient method is shorter than the last
_OUTLIER_FACTOR = 5  # times the median residual, this is 3.4 standard deviations of normal noise


class PairFit(Problem):
    """½ ‖Σᵢ hᵢ ∗ (Cᵢ xᵢ) − y‖² for data of norm 1; with `robust` the mean of |residual|.

    With `incoherence`, the regularizer of Li, Ling, Strohmer and Wei (2016) is added.
    """

    op: Convolutions
    spectra: Array
    incoherence: Scalar | None = None
    robust: bool = eqx.field(static=True, default=False)

    def value(self, x: Pair) -> Float[Array, ""]:
        return self.value_and_gradient(x)[0]

    def value_and_gradient(self, x: Pair) -> tuple[Float[Array, ""], Pair]:
        value, gradient = self.op.sweep(x, self.spectra, self._loss_and_residual_spectrum)
        if self.incoherence is not None:
            penalty, penalty_gradient = jax.value_and_grad(self._regularizer)(x)
            value = value + penalty
            gradient = jax.tree.map(lambda g, extra: g + jnp.conj(extra), gradient, penalty_gradient)
        return value, gradient

    def _loss_and_residual_spectrum(self, prediction: Array, data: Array) -> tuple[Array, Array]:
        """From the spectra of one exposure, compute its loss and the spectrum of the derivative by the prediction."""
        residual_spectrum = prediction - data
        if not self.robust:
            return self.op.energy(residual_spectrum) / 2, residual_spectrum

        residuals = self.op.observed(residual_spectrum)
        moduli = modulus(residuals)
        count = residuals.size * len(self.spectra)
        subgradient = scale_by_real(1 / (count * jnp.where(moduli > 0, moduli, 1)), residuals)
        return jnp.sum(moduli) / count, self.op.measured(subgradient)

    def _regularizer(self, x: Pair) -> Float[Array, ""]:
        """Compute ½ (G(‖h‖²/2d) + G(‖x‖²/2d) + Σⱼ G(|ĥⱼ|²/8dμ²)) for filters h, signals x and G(z) = max(z − 1, 0)².

        d is the largest ‖h‖ ‖x‖ that data of norm 1 allow, and μ² the bound on the incoherence.
        """
        assert self.incoherence is not None
        d = 1 / jnp.sqrt(self.op.gain)
        powers = squared_modulus(self.op.spectrum(x.filter)).reshape(len(d), -1) / (8 * d[:, None] * self.incoherence)
        repetitions = len(self.spectra) * (2 if self.op.is_real else 1)  # real filters have half of the spectrum

        def excess(z: Array) -> Array:
            return jnp.sum(jnp.maximum(z - 1, 0) ** 2)

        norm_terms = excess(source_norms(x.filter) ** 2 / (2 * d)) + excess(source_norms(x.signal) ** 2 / (2 * d))
        return (jnp.zeros(()) + norm_terms + repetitions * excess(powers)) / 2

    def misfit(self, x: Pair) -> Float[Array, ""]:
        """Compute the relative residual ‖prediction − y‖ / ‖y‖ for the filters and signals `x`.

        With `robust`, two kinds of entries are left out: outliers, whose residual is far above the median, and entries
        whose prediction is near 0. The result is infinite if no data are left.
        """
        if not self.robust:
            # The loss is ‖residual‖² / 2, and the data have norm 1.
            loss, _gradient = self.op.sweep(x, self.spectra, self._loss_and_residual_spectrum)
            return jnp.sqrt(2 * loss)

        # The problem stores only the spectra of the data, so recover the data by the inverse Fourier transform.
        y = self.op.observed(self.spectra)
        prediction = self.op.mv(x)
        magnitudes = modulus(prediction)
        residuals = modulus(prediction - y)
        is_clearly_nonzero = magnitudes > _MIN_RELATIVE_MAGNITUDE * jnp.sqrt(jnp.mean(magnitudes**2))
        median_residual = jnp.nanmedian(jnp.where(is_clearly_nonzero, residuals, jnp.nan))
        is_inlier = is_clearly_nonzero & (residuals <= _OUTLIER_FACTOR * median_residual)

        residual_norm = jnp.linalg.norm(jnp.where(is_inlier, residuals, 0).reshape(-1))
        data_norm = jnp.linalg.norm(jnp.where(is_inlier, modulus(y), 0).reshape(-1))
        is_defined = jnp.isfinite(residual_norm) & (data_norm > 0)
        return jnp.where(is_defined, residual_norm / jnp.where(data_norm > 0, data_norm, 1), jnp.inf)

    def beside_mean(self, x: Pair) -> BesideMean:
        """Compare the misfit with that of the data's mean; with `robust`, on the data that are no outliers."""
        y = self.op.observed(self.spectra)
        if self.robust:
            residuals = modulus(self.op.mv(x) - y)
            is_inlier = residuals <= _OUTLIER_FACTOR * jnp.quantile(residuals, 0.75)
            baseline = compare_with_data_mean(residuals, y, is_inlier).baseline
        else:
            baseline = compare_with_data_mean(
                0 * modulus(y), y, True
            ).baseline  # the baseline does not depend on the residuals
        return BesideMean(baseline, self.misfit(x) / baseline)


def _scale_gradient(problem: Problem, x: Pair, gradient: Pair) -> tuple[Pair, Float[Array, ""]]:
    """Divide the gradient of a `PairFit` by the curvatures. Return this step, and its length relative to the point.

    The point `x` has one filter and one signal for each source. The curvature is gain · ‖signal‖² for a filter, and
    gain · ‖filter‖² for a signal. The gain is the mean squared column norm of the known map that encodes the signal.
    """
    gain = cast(PairFit, problem).op.gain
    filter_norms = source_norms(x.filter)
    signal_norms = source_norms(x.signal)

    def divide_by_curvature(factor_gradient: Array, other_norms: Array) -> Array:
        curvature = gain * other_norms**2
        return scale_by_source(1 / jnp.where(curvature > 0, curvature, 1), factor_gradient).astype(
            factor_gradient.dtype
        )

    step = Pair(divide_by_curvature(gradient.filter, signal_norms), divide_by_curvature(gradient.signal, filter_norms))

    # Measure the length by the relative change of the outer products filter · signalᵀ.
    filter_change = jnp.linalg.norm(source_norms(step.filter) * signal_norms)
    signal_change = jnp.linalg.norm(source_norms(step.signal) * filter_norms)
    product_norm = jnp.linalg.norm(filter_norms * signal_norms)
    return step, jnp.hypot(filter_change, signal_change) / jnp.where(product_norm > 0, product_norm, 1)


class PairState(State):
    """`step_size` is that of the next step."""

    step_size: Float[Array, ""]


class _OnPairs(Solver):
    """A solver for `PairFit` that ends by its own test: the length of a step, relative to the pairs."""

    step_size: Scalar

    @property
    def name(self) -> str:
        return "blind_deconvolution"

    def stopping(self) -> StoppingRule | None:
        return None

    def init(self, problem: Problem, x: Pair, *, key: Array | None) -> PairState:
        eta = jnp.asarray(self.step_size, trees.real_dtype(x))
        return PairState(**evaluate(problem, x), calls=ONE_GRADIENT_CALL, step_size=eta, done=jnp.bool_(False))


def _is_negligible(relative_length: Array, x: Pair) -> Array:
    return relative_length <= jnp.maximum(_STEP_TOLERANCE, _MIN_TOLERANCE_IN_EPS * jnp.finfo(trees.real_dtype(x)).eps)


def _try_point(problem: Problem, state: PairState, x: Pair) -> tuple[dict[str, PyTree], Array]:
    """Evaluate x, and accept it unless its value is higher by more than rounding.

    Return the fields of the next state, which are those of the old one after a rejection, and whether x was accepted.
    """
    trial = evaluate(problem, x)
    eps = jnp.finfo(trial["value"].dtype).eps
    is_accepted = trial["value"] <= (1 + jnp.sqrt(eps)) * state.value + (2 * _MIN_TOLERANCE_IN_EPS * eps) ** 2
    current = {name: getattr(state, name) for name in trial}
    return jax.tree.map(lambda new, old: jnp.where(is_accepted, new, old), trial, current), is_accepted


def _move(x: Pair, direction: Pair, step_size: Array) -> Pair:
    return jax.tree.map(lambda factor, change: factor - (step_size * change).astype(factor.dtype), x, direction)


class PairDescent(_OnPairs):
    """Wirtinger flow with scaled steps, for all sources at once.

    A step that raises the value is undone and η halved. It grows back to `step_size`, since steps fail mostly early.
    """

    def step(self, problem: Problem, state: PairState, *, key: Array | None) -> PairState:
        direction, length = _scale_gradient(problem, state.x, state.gradient)
        evaluation, is_accepted = _try_point(problem, state, _move(state.x, direction, state.step_size))
        step_size = jnp.minimum(jnp.where(is_accepted, _STEP_GROWTH, 0.5) * state.step_size, self.step_size)
        return PairState(
            **evaluation,
            calls=state.calls + ONE_GRADIENT_CALL,
            step_size=step_size,
            done=_is_negligible(length, state.x),
        )


class MomentumState(PairState):
    """`velocity` is the last change of the pairs, and `streak` the number of steps since one failed."""

    velocity: Pair
    streak: Float[Array, ""]


class PairMomentum(_OnPairs):
    """`PairDescent` with momentum, which starts anew after a step that fails; only a plain step that fails halves η.

    With noise in the data it ends once the steps are far below the error that the noise causes.
    """

    def init(self, problem: Problem, x: Pair, *, key: Array | None) -> MomentumState:
        first = super().init(problem, x, key=key)
        velocity = jax.tree.map(jnp.zeros_like, x)
        streak = jnp.zeros_like(first.step_size)
        return MomentumState(**vars(first), velocity=velocity, streak=streak)

    def step(self, problem: Problem, state: MomentumState, *, key: Array | None) -> MomentumState:
        """Try a heavy-ball step with the momentum k / (k + 3), where k (`state.streak`) counts the successes in a row.

        A step that raises the value is rejected, and the point stays. The run ends when the scaled gradient step is
        negligible: either as small as the rounding errors of the point, or far smaller than the misfit.
        """
        direction, relative_length = _scale_gradient(problem, state.x, state.gradient)
        momentum = state.streak / (state.streak + 3)

        # The new velocity is momentum · velocity − step_size · direction, for both filters and signals.
        velocity = jax.tree.map(
            lambda velocity_part, direction_part: (momentum * velocity_part - state.step_size * direction_part).astype(
                velocity_part.dtype
            ),
            state.velocity,
            direction,
        )
        evaluation, is_accepted = _try_point(problem, state, jax.tree.map(jnp.add, state.x, velocity))

        # A rejected step with momentum only resets the momentum. A rejected step without it halves the step size.
        had_momentum = state.streak > 0
        step_factor = jnp.where(is_accepted, _STEP_GROWTH, jnp.where(had_momentum, 1.0, 0.5))

        # Momentum that points uphill has overshot, although rounding may hide that in the value.
        slope_along_velocity = sum(
            jnp.real(jnp.vdot(gradient_part, velocity_part))
            for gradient_part, velocity_part in zip(evaluation["gradient"], velocity, strict=True)
        )
        keeps_momentum = is_accepted & (slope_along_velocity <= 0)

        # The value is ‖residual‖² / 2, for data of norm 1.
        relative_misfit = jnp.sqrt(2 * state.value)
        is_below_noise = relative_length <= _NOISE_TOLERANCE * relative_misfit
        return MomentumState(
            **evaluation,
            calls=state.calls + ONE_GRADIENT_CALL,
            step_size=jnp.minimum(step_factor * state.step_size, self.step_size),  # capped at the solver's setting
            done=_is_negligible(relative_length, state.x) | is_below_noise,
            velocity=velocity,
            streak=jnp.where(keeps_momentum, state.streak + 1, 0),
        )


class PairSubgradient(_OnPairs):
    """The subgradient method for `robust` problems: steps in the same direction, of the relative lengths η 0.98ᵗ."""

    def step(self, problem: Problem, state: PairState, *, key: Array | None) -> PairState:
        direction, length = _scale_gradient(problem, state.x, state.gradient)
        x = _move(state.x, direction, state.step_size / jnp.where(length > 0, length, 1))
        step_size = _SUBGRADIENT_DECAY * state.step_size
        return PairState(
            **evaluate(problem, x),
            calls=state.calls + ONE_GRADIENT_CALL,
            step_size=step_size,
            done=_is_negligible(step_size, x),
        )
