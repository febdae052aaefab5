"""The default of `phase_retrieval` for coded diffraction patterns: amplitude flow with momentum, on the host.

Nothing is compiled, and each mask is handled by itself, so that no temporary array has the size of all data. The signal
is scaled so that the operator A has orthonormal columns. From the start `optimal` of `starts.py`, the iteration is

    g = A*(u − √y u/|u|) with u = A z,     p ← β p − μ g,     z ← z + p.

With four masks or more truncation is not needed, and it would raise the error of noisy data. Data with gross errors
need it, so they are left to the compiled method.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, cast

import jax
import numpy as np
import scipy
from jaxtyping import Float, Inexact, PyTree

from ...core.errors import check_count, check_positive, is_inside_jax_transform, is_traced
from ...core.running._job import using_point_transform
from ...parts._threads import map_in_threads, one_blas_thread
from ...parts.generators import generator
from .._stored_start import StoredStart
from .._sweeps import Sweeps, UnrecordedSweeps
from .._unmeasured import flag_unmeasured_unknowns
from ..losses import Amplitude
from ..operators import CodedDiffraction, Operator
from ..problem import convert_data
from ..result import Recovered, make_recovered_result
from ..trivial import BesideMean, compare_with_data_mean

__all__ = ["IDENTITY_OF_AUTO", "retrieve_on_host"]

# Checkpoints know `method="auto"` by this name.
IDENTITY_OF_AUTO = {"method": "truncated-amplitude"}

Signal = Inexact[np.ndarray, "..."]

_MIN_MASKS = 4

# The curvature of the loss is at most 1, and near the solution above 0.1. These are the heavy ball's best values there.
_STEP_SIZE = 1.8
_MOMENTUM = 0.3
_MAX_STEPS = 200  # about 15 suffice with eight masks, and 100 with four

_LANCZOS_VECTORS = 14  # which suffice for a million pixels and eight masks; ARPACK restarts if they do not
_LANCZOS_RESTARTS = 8
_LANCZOS_TOLERANCE = 0.05  # the eigenvector itself is off the signal by 0.3 or more

_SETTLED_GRADIENT = 0.01  # relative to the statistical error of the signal, which further steps lower by under 0.1%
_EXACT_GRADIENT = 1e-8  # relative to the signal, as for `recover`
_MAX_NOISY_MISFIT = 0.2  # that of six photons a pixel; a larger one may be that of a spurious minimum

# Noise has a kurtosis near 3, and a few hot pixels give thousands. Below this misfit the residuals are rounding errors.
_MAX_NOISE_KURTOSIS = 10.0
_EXACT_MISFIT = 1e-4

# Only a short signal has spurious minima whose misfit is as small as that of noise, and there restarts cost little.
_RESTART_BUDGET = 2**14  # measurements of all restarts together
_MAX_RESTARTS = 12
_CONFIRMATIONS = 3
_SAME_RESIDUAL = 0.01  # relative; two runs that have settled in one minimum differ by far less

_JUDGED_MEASUREMENTS = 100_000  # which tell the misfit of their mean to a fraction of a percent
_ROUNDING_EPSILONS = 8  # a relative gradient of so many machine epsilons is a rounding error
_TINY_MAGNITUDE = 1e-20  # avoids a division by 0


class _Patterns(NamedTuple):
    """Masks whose squared magnitudes sum to 1 in each pixel, and the measured magnitudes, in a unit near their size.

    A signal z for these stands for the user's signal `signal_units` · z. `real` says whether it is real.
    """

    masks: Inexact[np.ndarray, "L ..."]
    magnitudes: Float[np.ndarray, "L ..."]
    signal_units: Float[np.ndarray, ...]
    real: bool

    def measure(self, index: int, signal: Signal) -> Signal:
        """Return the unitary Fourier transform of the signal behind one mask."""
        return np.asarray(scipy.fft.fftn(self.masks[index].conj() * signal, norm="ortho", overwrite_x=True))

    def back_project(self, index: int, waves: Signal) -> Signal:
        """Apply the adjoint of `measure`. This overwrites `waves`."""
        signal = np.asarray(scipy.fft.ifftn(waves, norm="ortho", overwrite_x=True))
        signal *= self.masks[index]
        return signal.real if self.real else signal

    def zeros(self) -> Signal:
        return np.zeros(self.masks.shape[1:], self.magnitudes.dtype if self.real else self.masks.dtype)


class _Descent(NamedTuple):
    """A signal, the step that led to it, and the gradient and the norm of the residuals there."""

    signal: Signal
    velocity: Signal
    gradient: Signal
    residual_norm: float


def retrieve_on_host(
    op: Operator,
    y: PyTree,
    stored_start: StoredStart | None,
    *,
    real: bool,
    noise: float,
    steps: int,
    key: jax.Array,
    options: Mapping[str, object],
) -> Recovered | None:
    """Recover a signal from coded diffraction patterns. The arguments are those of `phase_retrieval`.

    Return None for other measurements, and where the run may have failed, so that the compiled method is needed.
    """
    if type(op) is not CodedDiffraction or not _suits_host(op, y, key, noise, steps):
        return None
    check_positive("noise", noise)
    check_count("steps", steps, 0)
    sweeps = Sweeps("phase_retrieval", options, IDENTITY_OF_AUTO)
    intensities = np.asarray(convert_data(y, op, Amplitude()))

    # `patterns` has the masks and the measured magnitudes in normalized units. `loss_unit` converts their loss to the
    # user's units, and `patterns.signal_units` converts each pixel of a signal.
    patterns, loss_unit = _normalize(np.asarray(op.masks), intensities, real)
    random = generator(key, "the initial point")
    start = _find_start(patterns, random)
    if start is None:
        return None

    data_norm = _norm(patterns.magnitudes)
    negligible_gradient_norm = (
        max(_EXACT_GRADIENT, _ROUNDING_EPSILONS * float(np.finfo(intensities.dtype).eps)) * data_norm
    )
    inverse_units = 1 / np.where(patterns.signal_units > 0, patterns.signal_units, np.inf)  # 0 for unmeasured pixels

    def descend(state: _Descent, _: int) -> _Descent:
        velocity = _MOMENTUM * state.velocity - _STEP_SIZE * state.gradient
        return _evaluate(patterns, state.signal + velocity, velocity)

    def has_settled(state: _Descent) -> bool:
        # L masks give L measurements for each unknown. So the fit absorbs about 1/L of the noise's energy, and the
        # residuals keep (L − 1)/L. The ratio of the two gives the error that noise causes in the signal.
        statistical_error = state.residual_norm / math.sqrt(len(patterns.masks) - 1)
        return _norm(state.gradient) <= max(_SETTLED_GRADIENT * statistical_error, negligible_gradient_norm)

    def measure(state: _Descent) -> dict[str, float]:
        """Return the value and the gradient's norm of the problem `Recovery`, in the user's units."""
        gradient_norm = loss_unit * _norm(inverse_units * state.gradient)
        return {"value": loss_unit * state.residual_norm**2 / 2, "gradient_norm": gradient_norm}

    def run_from(signal: Signal, driver: Sweeps) -> _Descent:
        first = _evaluate(patterns, signal, patterns.zeros())
        return driver.run(first, descend, min(int(steps), _MAX_STEPS), has_settled, measure, lambda state: state.signal)

    with using_point_transform(lambda signal: patterns.signal_units * signal):
        if stored_start is not None:
            start = stored_start.divide_by_scales().astype(start.dtype)
        last = run_from(start, sweeps)
    is_stopped = sweeps.is_cut_short or sweeps.steps == steps
    if not is_stopped:
        last = _try_random_starts(patterns, last, lambda signal: run_from(signal, UnrecordedSweeps()), random)
        sweeps.records[-1] = measure(last)
    misfit = last.residual_norm / data_norm

    # A run that ended by itself must have settled at a small misfit, with residuals that look like noise.
    if not is_stopped:
        has_good_fit = has_settled(last) and misfit <= max(noise, _MAX_NOISY_MISFIT)
        if not has_good_fit:
            return None

    comparison_with_mean, kurtosis = _examine_residuals(patterns, last)
    if not is_stopped and misfit > _EXACT_MISFIT and kurtosis > _MAX_NOISE_KURTOSIS:
        return None

    solution = sweeps.solution(patterns.signal_units * last.signal, has_settled(last), intensities.dtype)
    result = flag_unmeasured_unknowns(make_recovered_result(solution, misfit, comparison_with_mean, noise), op)
    if options.get("throw"):
        result.raise_for_status()
    return result


def _try_random_starts(
    patterns: _Patterns, best: _Descent, run_from: Callable[[Signal], _Descent], random: np.random.Generator
) -> _Descent:
    """Return the best of a run and some from random signals. They end once the best is exact or has been confirmed."""
    confirmations = 0
    for _ in range(min(_RESTART_BUDGET // patterns.magnitudes.size, _MAX_RESTARTS)):
        if confirmations == _CONFIRMATIONS or best.residual_norm <= _EXACT_MISFIT * _norm(patterns.magnitudes):
            break
        signal = patterns.zeros()
        real_parts = signal.view(patterns.magnitudes.dtype)
        real_parts[...] = random.standard_normal(real_parts.shape)
        trial = run_from(signal)
        if math.isclose(trial.residual_norm, best.residual_norm, rel_tol=_SAME_RESIDUAL):
            confirmations += 1
        elif trial.residual_norm < best.residual_norm:
            best = trial
            confirmations = 0
    return best


def _suits_host(op: CodedDiffraction, *arguments: object) -> bool:
    """Return whether the patterns are enough and concrete, and the run is on a CPU."""
    if len(op.masks) < _MIN_MASKS:
        return False
    is_concrete = not (is_inside_jax_transform() or is_traced((op, arguments)))
    return is_concrete and jax.default_backend() == "cpu"


def _normalize(masks: np.ndarray, intensities: np.ndarray, real: bool) -> tuple[_Patterns, float]:
    """Rescale the masks and the data, so that the operator has orthonormal columns and the mean intensity is 1.

    Each pixel is divided by its norm across all masks. Return the rescaled masks and magnitudes, and the factor that
    converts their loss to the loss that is reported to the user.
    """
    squared_pixel_norms = np.zeros(masks.shape[1:])
    for mask in masks:
        squared_pixel_norms += np.abs(mask).astype(np.float64) ** 2
    inverse_pixel_norms = np.zeros(masks.shape[1:], intensities.dtype)
    np.divide(1, np.sqrt(squared_pixel_norms), out=inverse_pixel_norms, where=squared_pixel_norms > 0)

    mean_intensity = float(intensities.mean(dtype=np.float64))
    magnitudes = np.sqrt(intensities)
    magnitudes /= math.sqrt(mean_intensity)

    # A rescaled signal times `signal_units` is the user's signal. For n pixels, the scale includes 1 / √n, because the
    # operator's Fourier transform is √n times the unitary one.
    signal_scale = math.sqrt(mean_intensity / masks[0].size)
    scaled_masks = np.multiply(masks, inverse_pixel_norms, dtype=np.result_type(intensities.dtype, np.complex64))
    patterns = _Patterns(
        masks=scaled_masks, magnitudes=magnitudes, signal_units=signal_scale * inverse_pixel_norms, real=real
    )

    # To return to the units of the data, multiply the loss by n · signal_scale². The reported loss is also divided by
    # the mean eigenvalue of A*A, which is n · mean(squared_pixel_norms). The two factors n cancel.
    loss_scale = signal_scale**2 / float(squared_pixel_norms.mean() or 1)
    return patterns, loss_scale


@one_blas_thread()
def _find_start(patterns: _Patterns, random: np.random.Generator) -> Signal | None:
    """Compute the spectral initial point: the leading eigenvector of z ↦ A*(w ⊙ A z), scaled to the signal's norm.

    A measures a signal through all masks, and the weights w grow with the measured intensities. Return None if ARPACK
    fails to find the eigenvector.
    """
    from scipy.sparse.linalg import ArpackError, LinearOperator, eigsh  # here, because the import takes long

    mask_count = len(patterns.masks)
    weights = _compute_spectral_weights(patterns.magnitudes)

    real_dtype = weights.dtype

    # ARPACK sees the real and imaginary parts of a signal as one real vector.
    template = patterns.zeros()

    def as_real_vector(signal: Signal) -> np.ndarray:
        return signal.ravel().view(real_dtype)

    def as_signal(vector: np.ndarray) -> Signal:
        return np.ascontiguousarray(vector.ravel(), real_dtype).view(template.dtype).reshape(template.shape)

    def apply_covariance(vector: np.ndarray) -> np.ndarray:
        signal = as_signal(vector)

        def apply_one_mask(index: int) -> Signal:
            measurements = patterns.measure(index, signal)
            measurements *= weights[index]
            return patterns.back_project(index, measurements)

        product = patterns.zeros()
        for term in map_in_threads(apply_one_mask, range(mask_count)):
            product += term
        return as_real_vector(product)

    guess = random.standard_normal(as_real_vector(template).shape).astype(real_dtype)
    if len(guess) <= _LANCZOS_VECTORS:  # ARPACK needs more unknowns than vectors.
        return None
    covariance = cast(Any, LinearOperator)((len(guess), len(guess)), matvec=apply_covariance, dtype=real_dtype)
    try:
        _, vectors = cast(Any, eigsh)(
            covariance, 1, which="LA", v0=guess, ncv=_LANCZOS_VECTORS, maxiter=_LANCZOS_RESTARTS, tol=_LANCZOS_TOLERANCE
        )
    except ArpackError:
        return None
    return _norm(patterns.magnitudes) * as_signal(vectors)


def _compute_spectral_weights(magnitudes: np.ndarray) -> np.ndarray:
    """Return the weights (t − 1) / (t + √L − 1) for the measured magnitudes of L masks.

    t is an intensity divided by the mean intensity of its mask. The weight is positive above that mean, and stays
    below 1, so that no single measurement dominates.
    """
    mask_count = len(magnitudes)
    intensities = magnitudes**2
    weights = np.empty_like(intensities)
    for index in range(mask_count):
        t = intensities[index] / (intensities[index].mean() or 1)
        weights[index] = (t - 1) / (t + math.sqrt(mask_count) - 1)
    return weights


def _evaluate(patterns: _Patterns, signal: Signal, velocity: Signal) -> _Descent:
    """Return the state of the descent at the signal z, with the norm of the residuals |A z| − √y and the gradient.

    The loss is half the squared norm of the residuals, and its gradient is A*(residuals · phase of A z). `velocity` is
    the step that led to z, and is only stored in the state.
    """

    def evaluate_one_mask(index: int) -> tuple[float, Signal]:
        measurements = patterns.measure(index, signal)
        magnitudes = np.abs(measurements)
        residuals = magnitudes - patterns.magnitudes[index]

        # Turn the measurements into residual · phase, in place to save memory. A measurement of 0 stays 0.
        np.maximum(magnitudes, _TINY_MAGNITUDE, out=magnitudes)
        measurements *= residuals / magnitudes
        return _norm(residuals) ** 2, patterns.back_project(index, measurements)

    squared_residual = 0.0
    gradient = patterns.zeros()
    for mask_squared_residual, mask_gradient in map_in_threads(evaluate_one_mask, range(len(patterns.masks))):
        squared_residual += mask_squared_residual
        gradient += mask_gradient
    return _Descent(signal, velocity, gradient, math.sqrt(squared_residual))


def _examine_residuals(patterns: _Patterns, state: _Descent) -> tuple[BesideMean, float]:
    """Compare the fit with the mean on a sample of the magnitudes, and compute the kurtosis of all residuals."""
    count = patterns.magnitudes.size
    root_mean_square = state.residual_norm / math.sqrt(count) or 1.0
    stride = count // _JUDGED_MEASUREMENTS | 1

    def examine_mask(index: int) -> tuple[np.ndarray, float]:
        residuals = np.abs(patterns.measure(index, state.signal)) - patterns.magnitudes[index]
        return residuals.ravel()[::stride].astype(np.float64), _norm((residuals / root_mean_square) ** 2) ** 2

    samples, fourth_powers = zip(*map_in_threads(examine_mask, range(len(patterns.masks))), strict=True)
    measured = patterns.magnitudes.reshape(len(samples), -1)[:, ::stride].astype(np.float64)
    return compare_with_data_mean(np.array(samples), measured), sum(fourth_powers) / count


def _norm(array: np.ndarray) -> float:
    """Return the Euclidean norm. Unlike `np.linalg.norm` it sums pairwise, which keeps the digits of float32."""
    parts = np.ascontiguousarray(array).view(np.finfo(array.dtype).dtype)
    return math.sqrt(np.sum(parts * parts))
