"""The default of `phase_retrieval` for one oversampled Fourier transform: hybrid input-output from several starts.

Descent ends at pictures that fit such data to a few percent and are wrong. With the projection P on the measured
magnitudes, the hybrid input-output iteration (HIO) leaves these minima:

    z ← P z where that is allowed, and z − β P z elsewhere, such as outside the support.

The signal is first taken to be nonnegative, then real, then complex. An assumption stands if independent starts agree
under it, and the misfit does not fall much without it. Only such agreement is a success. A fit near the level of the
noise also ends the search, since a weaker assumption leaves the starts even more freedom. Pixels that were not measured
keep the values that the iteration gives them.

Source: J. R. Fienup, *Phase retrieval algorithms: a comparison*, Applied Optics 21 (1982).
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Literal, NamedTuple

import jax
import numpy as np
import scipy
from jaxtyping import Float, Inexact, PyTree

from ...core.errors import check_count, check_positive, is_inside_jax_transform, is_traced
from ...parts.generators import generator
from .._stored_start import StoredStart
from .._sweeps import Sweeps
from ..operators import Operator, OversampledFourier
from ..result import Recovered, deny_success, make_recovered_result
from ..trivial import compare_with_data_mean
from ._coded_patterns import IDENTITY_OF_AUTO
from ._detector import Recording, compute_hidden_fraction, read_recording

__all__ = ["retrieve_from_single_pattern"]

Signals = Inexact[np.ndarray, "starts ..."]
Assumption = Literal["nonnegative", "real", "complex"]

_STARTS = 6
_MIN_AGREEING_STARTS = 3  # Two may have stagnated alike.
_FEEDBACK = 0.9  # β, at its customary value
_MOMENTUM = 0.9  # of the descent, whose problem is badly conditioned

# A sweep is HIO and then descent from its mean iterate, which averages out the oscillation that noise causes.
_HIO_ITERATIONS = 150
_DESCENT_ITERATIONS = 30
_FINAL_ITERATIONS = 200
_MAX_SWEEPS = 30  # for each assumption; HIO may wander for thousands of iterations before it finds the signal

# Starts that agree go on until the misfit has not fallen by a tenth in so many sweeps, or is near the rounding error.
_PATIENCE = 3
_PROGRESS_RATIO = 0.9
_EXACT_MISFIT = 1e-5

# Signals agree within these fractions of the norm, and of the norm about the mean, which a bright background lacks.
_MAX_DISTANCE = 0.05
_MAX_DISTANCE_TO_CONTRAST = 0.25

# Noise misleads all starts alike. Where they agree, the signal's relative error is typically up to so many misfits.
_NOISE_GAIN = 3

# By fitting noise alone, twice as many unknowns lower the misfit to about 0.8. A ratio below this is due to the signal.
_REFUTING_RATIO = 0.5

# The pattern of a real signal is symmetric but for its noise. The best fit has 1.2 times the misfit of this asymmetry,
# and one with faint stripes up to about 3 times. Noise freezes HIO there, so that further starts seldom come to agree.
_NEAR_NOISE_RATIO = 3
_PATIENCE_NEAR_NOISE = 8
_SUSPICIOUS_RATIO = 0.75  # takes the place of the refuting ratio where no agreement supports the assumption

# A signal with more of its energy in the missing pixels changes the data so little that starts may agree in its error.
_MAX_HIDDEN_FRACTION = 0.99

# Near an ambiguous signal the misfit grows with the square of the distance, so an exact fit is only this accurate.
_MIN_FACTOR_TOLERANCE = math.sqrt(_EXACT_MISFIT)

# A root counts as on the unit circle if its powers change by less than a factor e^0.5 along the vector.
_MAX_ROOT_DECAY = 0.5


class _Search(NamedTuple):
    """The padded iterates of HIO, and the best signal of each start with its relative misfit, the best start first."""

    iterates: Signals
    candidates: Signals
    misfits: Float[np.ndarray, " starts"]
    idle_sweeps: int = 0


class _Pattern:
    """The magnitudes of a unitary Fourier transform, with the iterations for signals of one shape and assumption."""

    def __init__(self, magnitudes: np.ndarray, is_missing: np.ndarray, shape: tuple[int, ...], assumption: Assumption):
        self.magnitudes = magnitudes
        self.is_missing = is_missing
        self.shape = shape
        self.assumption = assumption
        self.support = (slice(None), *map(slice, shape))
        self.fft_options = {"s": magnitudes.shape, "axes": tuple(range(1, len(shape) + 1)), "norm": "ortho"}

        counts = (~is_missing).astype(magnitudes.dtype)
        self.asymmetry = 0.0  # the relative misfit that no signal of this kind can avoid
        if assumption != "complex":
            differences = (magnitudes - _reflect(magnitudes)) * counts * _reflect(counts)
            self.asymmetry = float(np.linalg.norm(differences / 2) / np.linalg.norm(magnitudes))
            magnitudes = _add_opposite_frequencies(magnitudes)
            counts = _add_opposite_frequencies(counts)
        self.targets = magnitudes / np.maximum(counts, 1)
        self.free_indices = (slice(None), *np.nonzero(counts == 0))

    def project(self, signals: Signals) -> Signals:
        """Return the nearest padded signals that have the measured magnitudes."""
        fft = scipy.fft
        forward, inverse = (fft.fftn, fft.ifftn) if self.assumption == "complex" else (fft.rfftn, fft.irfftn)
        spectra = np.asarray(forward(signals, **self.fft_options))
        factors = self.targets / np.maximum(np.abs(spectra), np.finfo(spectra.dtype).eps)
        factors[self.free_indices] = 1
        spectra *= factors
        return np.asarray(inverse(spectra, overwrite_x=True, **self.fft_options))

    def compute_residuals(self, signals: Signals) -> np.ndarray:
        residuals = np.abs(np.asarray(scipy.fft.fftn(signals, **self.fft_options))) - self.magnitudes
        return np.where(self.is_missing, 0, residuals)

    def compute_misfits(self, signals: Signals) -> Float[np.ndarray, " starts"]:
        residuals = self.compute_residuals(signals).reshape(len(signals), -1)
        return np.linalg.norm(residuals, axis=1) / np.linalg.norm(self.magnitudes)

    def descend(self, signals: Signals, iterations: int) -> Signals:
        """Lower the misfit by projected gradient steps with Nesterov's momentum."""
        previous = signals
        for _ in range(iterations):
            extrapolated = signals + _MOMENTUM * (signals - previous)
            previous = signals
            signals = self.project(extrapolated)[self.support]
            if self.assumption == "nonnegative":
                signals = np.maximum(signals, 0)
        return signals

    def start(self, random: np.random.Generator, first_signal: np.ndarray | None = None) -> _Search:
        noise = random.random((_STARTS, *self.shape), self.magnitudes.dtype)
        if self.assumption == "complex":
            noise = noise + 1j * random.random(noise.shape, noise.dtype)
        if first_signal is not None:
            noise[0] = first_signal if self.assumption == "complex" else np.real(first_signal)
        iterates = self.project(noise)
        candidates = self.descend(noise, 1)
        return _Search(iterates, candidates, self.compute_misfits(candidates))

    def sweep(self, search: _Search, _step: int) -> _Search:
        """Continue HIO from all starts, and keep the best signal that each has led to."""
        iterates = search.iterates.copy()
        total = np.zeros_like(search.candidates)
        for _ in range(_HIO_ITERATIONS):
            projected = self.project(iterates)
            inside = projected[self.support]
            iterates -= _FEEDBACK * projected
            np.copyto(iterates[self.support], inside, where=inside >= 0 if self.assumption == "nonnegative" else True)
            total += inside

        candidates = self.descend(total / _HIO_ITERATIONS, _DESCENT_ITERATIONS)
        misfits = self.compute_misfits(candidates)
        is_worse = misfits > search.misfits
        candidates[is_worse] = search.candidates[is_worse]
        misfits[is_worse] = search.misfits[is_worse]

        has_progressed = misfits.min() < _PROGRESS_RATIO * search.misfits.min()
        idle_sweeps = 0 if has_progressed else search.idle_sweeps + 1
        order = np.argsort(misfits)
        return _Search(iterates[order], candidates[order], misfits[order], idle_sweeps)

    def is_confirmed(self, search: _Search) -> bool:
        """Whether enough starts have found the best signal, up to a phase, a shift and a reflection."""
        spectra = np.asarray(scipy.fft.fftn(search.candidates, **self.fft_options))
        overlaps = np.zeros(_STARTS)
        for reference in (spectra[0], spectra[0].conj()):
            correlations = np.fft.ifftn(spectra * reference, axes=range(1, spectra.ndim), norm="forward")
            overlaps = np.maximum(overlaps, np.abs(correlations).reshape(_STARTS, -1).max(axis=1))
        energies = np.sum(np.abs(spectra).reshape(_STARTS, -1) ** 2, axis=1)
        squared_distances = (energies + energies[0] - 2 * overlaps) / energies[0]

        best = search.candidates[0]
        contrast = float(np.linalg.norm(best - best.mean()) / np.linalg.norm(best))
        tolerance = min(_MAX_DISTANCE, _MAX_DISTANCE_TO_CONTRAST * contrast)
        rounding = 16 * np.finfo(best.dtype).eps
        return int(np.sum(squared_distances <= tolerance**2 + rounding)) >= _MIN_AGREEING_STARTS

    def is_near_noise(self, search: _Search) -> bool:
        return _EXACT_MISFIT < search.misfits[0] <= _NEAR_NOISE_RATIO * self.asymmetry

    def has_converged(self, search: _Search) -> bool:
        has_settled = search.misfits[0] <= _EXACT_MISFIT or search.idle_sweeps >= _PATIENCE
        return has_settled and self.is_confirmed(search)

    def is_done(self, search: _Search) -> bool:
        is_frozen = search.idle_sweeps >= _PATIENCE_NEAR_NOISE and self.is_near_noise(search)
        return is_frozen or self.has_converged(search)


def _reflect(values: np.ndarray) -> np.ndarray:
    """Return a spectrum's values at the opposite frequencies."""
    return np.roll(np.flip(values), 1, axis=tuple(range(values.ndim)))


def _add_opposite_frequencies(values: np.ndarray) -> np.ndarray:
    """Fold a spectrum onto its first half, which suffices for a real signal."""
    return (values + _reflect(values))[..., : values.shape[-1] // 2 + 1]


class _Answer(NamedTuple):
    signal: Inexact[np.ndarray, "1 ..."]
    misfit: float
    is_confirmed: bool
    ends_search: bool = False


def retrieve_from_single_pattern(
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
    """Recover a signal from the intensities of `OversampledFourier`. The arguments are those of `phase_retrieval`.

    Return None where the compiled method is needed: for other operators, and inside `jit`.
    """
    if type(op) is not OversampledFourier or is_inside_jax_transform() or is_traced((y, key, noise, steps)):
        return None
    check_positive("noise", noise)
    check_count("steps", steps, 0)
    sweeps = Sweeps("hybrid input-output", options, IDENTITY_OF_AUTO)
    recording = read_recording(y, op)
    intensities = recording.intensities
    mean_intensity = float(intensities.mean(dtype=np.float64))
    signal_unit = math.sqrt(mean_intensity / intensities.size)
    magnitudes = np.sqrt(intensities / mean_intensity)

    assumptions: list[Assumption] = ["nonnegative", "real"] if real else ["nonnegative", "real", "complex"]
    patterns = [_Pattern(magnitudes, recording.is_missing, op.shape, assumption) for assumption in assumptions]
    first_signal = None if stored_start is None else stored_start.point / signal_unit
    answer = _search_in_turn(
        patterns, sweeps, int(steps), generator(key, "the initial point"), signal_unit, first_signal
    )

    x = signal_unit * answer.signal[0]
    has_finished = answer.is_confirmed or sweeps.steps < steps
    solution = sweeps.solution(x if real else x.astype(complex), has_finished, intensities.dtype)
    is_measured = ~recording.is_missing
    residuals = patterns[0].compute_residuals(answer.signal)[0]
    comparison = compare_with_data_mean(residuals[is_measured].astype(float), magnitudes[is_measured].astype(float))
    result = make_recovered_result(solution, answer.misfit, comparison, noise)

    if any(recording.origin):
        note = f"y was read as a centered pattern, with the frequency 0 at {list(recording.origin)}"
        result = dataclasses.replace(result, warnings=(*result.warnings, note))
    if reason := _find_objection(answer, recording, op, noise):
        result = deny_success(result, reason)
    if options.get("throw"):
        result.raise_for_status()
    return result


def _find_objection(answer: _Answer, recording: Recording, op: OversampledFourier, noise: float) -> str:
    """Say why the answer may not be the signal, or return an empty string."""
    if op.factor == 1 or sum(length > 1 for length in op.shape) < 2:
        return "in one dimension or without oversampling, other signals fit the data as well"
    if recording.is_centered and not _is_nonnegative(answer.signal):
        return "y seems to be centered, which only a nonnegative signal can prove; pass numpy.fft.ifftshift(y)"
    hidden_fraction = compute_hidden_fraction(recording.is_missing, op.shape)
    if hidden_fraction > _MAX_HIDDEN_FRACTION:
        return (
            f"the {recording.is_missing.sum()} missing pixels, such as those of a beamstop, hide a part of the signal"
        )
    if not answer.is_confirmed:
        return f"fewer than {_MIN_AGREEING_STARTS} of {_STARTS} starts agree on the signal"
    gain = _NOISE_GAIN / math.sqrt(1 - hidden_fraction)
    if gain * answer.misfit > noise:
        return f"the signal's error may be {gain:.2g} times the misfit {answer.misfit:.2g}, above noise={noise:g}"
    factor_tolerance = np.clip(gain * answer.misfit, _MIN_FACTOR_TOLERANCE, _MAX_DISTANCE)
    if _has_ambiguous_factor(answer.signal[0].squeeze(), factor_tolerance):
        return "the signal is a product with a one-dimensional factor, so other signals fit the data as well"
    return ""


def _has_ambiguous_factor(signal: np.ndarray, tolerance: float) -> bool:
    """Whether a signal is an outer product, within a relative tolerance, with a vector that its spectrum does not fix.

    Reflecting a root of the vector's polynomial in the unit circle keeps the magnitudes. So only a vector with all
    roots on that circle, such as a slit, is unique.
    """
    for axis, length in enumerate(signal.shape):
        unfolding = np.moveaxis(signal, axis, 0).reshape(length, -1)
        vectors, singular_values, _ = np.linalg.svd(unfolding, full_matrices=False)
        if np.linalg.norm(singular_values[1:]) > tolerance * singular_values[0]:
            continue
        support = np.flatnonzero(np.abs(vectors[:, 0]) > tolerance * np.abs(vectors[:, 0]).max())
        roots = np.roots(vectors[support[0] : support[-1] + 1, 0])
        if np.any(len(roots) * np.abs(np.log(np.abs(roots))) > _MAX_ROOT_DECAY):
            return True
    return False


def _is_nonnegative(signal: Signals) -> bool:
    """Whether a signal agrees with a nonnegative one, up to a phase."""
    aligned = signal * np.exp(-1j * np.angle(signal.sum()))
    return bool(np.linalg.norm(aligned - np.maximum(aligned.real, 0)) <= _MAX_DISTANCE * np.linalg.norm(signal))


def _search_in_turn(
    patterns: list[_Pattern],
    sweeps: Sweeps,
    steps: int,
    random: np.random.Generator,
    signal_unit: float,
    first_signal: np.ndarray | None,
) -> _Answer:
    """Search under ever weaker assumptions, until one stands. A signal times `signal_unit` is in the user's units."""
    weakest = patterns[-1]

    def measure(signal: Signals) -> dict[str, float]:
        """Return the value and the gradient's norm of the problem `Recovery`."""
        residual_norm = signal_unit * float(np.linalg.norm(weakest.compute_residuals(signal)))
        gradient_norm = signal_unit * float(np.linalg.norm(signal - weakest.descend(signal, 1)))
        return {"value": residual_norm**2 / 2, "gradient_norm": gradient_norm}

    def search_under(pattern: _Pattern) -> _Answer:
        search = sweeps.run(
            pattern.start(random, first_signal),
            pattern.sweep,
            min(_MAX_SWEEPS, steps - sweeps.steps),
            pattern.is_done,
            measure=lambda search: measure(search.candidates[:1]),
            point=lambda search: signal_unit * search.candidates[0],
        )
        has_converged = pattern.has_converged(search)
        if sweeps.is_cut_short or not (has_converged or pattern.is_near_noise(search)):
            return _Answer(search.candidates[:1], float(search.misfits[0]), is_confirmed=False)
        signal = pattern.descend(search.candidates[:1], _FINAL_ITERATIONS)
        misfit = float(pattern.compute_misfits(signal)[0])
        relaxed_misfit = weakest.compute_misfits(weakest.descend(signal, _FINAL_ITERATIONS))[0]
        min_ratio = _REFUTING_RATIO if has_converged else _SUSPICIOUS_RATIO
        is_refuted = pattern is not weakest and misfit > _EXACT_MISFIT and relaxed_misfit < min_ratio * misfit
        return _Answer(signal, misfit, is_confirmed=has_converged and not is_refuted, ends_search=not is_refuted)

    best = search_under(patterns[0])
    for pattern in patterns[1:]:
        if best.ends_search or sweeps.is_cut_short or sweeps.steps == steps:
            break
        answer = search_under(pattern)
        required_ratio = 1 if answer.is_confirmed else _REFUTING_RATIO
        if answer.misfit < max(required_ratio * best.misfit, _EXACT_MISFIT):
            best = answer
    sweeps.records[-1] = measure(best.signal)
    return best
