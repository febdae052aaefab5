"""Fit a normal distribution N(μ, L Lᵀ) to a density by quasi-Newton steps on an ELBO with fixed draws εᵢ:

    minimize over μ and L   mean_i U(μ + L εᵢ) − log det L,   where U = −log p.

The draws come in pairs ±ε of unit covariance, which makes the mean exact for a quadratic U. A diagonal L gets unit
variances only. Each round of steps works in the units of the current L, so those of the data do not matter. A minimum
is the start for four times as many fresh draws, and the fit has converged once these gain next to nothing.

Source: R. Giordano, M. Ingram and T. Broderick, *Black Box Variational Inference with a Deterministic Objective*, JMLR
25 (2024). They use one set of independent draws, a diagonal L, and a trust-region method.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ..core.running._job import is_stop_requested
from ..parts._quasi_newton import DenseInverse, LimitedInverse, Point, QuasiNewton
from .refinement import negligible_gain

__all__ = ["BATCH_DRAWS", "FixedDraws", "NormalFit"]

BATCH_DRAWS = 8  # in each call of U, so that one compiled program serves any number of draws
_DRAW_GROWTH = 4  # which halves the error of the mean
_MIN_FINAL_DRAWS = 128  # Chance correlations of fewer draws can change a width by over a tenth.
_MAX_NOISE_ENTRIES = 30_000_000  # which keep the memory near a gigabyte
_PRECISE_GRADIENTS = 20_000  # of U, which stochastic steps would take; from then on their looser test suffices
_MAX_GRADIENTS = 100_000  # by then stochastic steps would have finished several times
_MAX_DENSE_PARAMETERS = 300  # up to which an update of BFGS costs less than a call of U
_MAX_PAIRS = 30  # of L-BFGS
_MAX_WIDTH_CHANGE = 1.0  # logarithmic; beyond it the units of a round are out of date
_MAX_WIDTH_STEP = 5.0  # A long step for the means would otherwise take the widths along until they underflow.
_MAX_AXES = 100  # each of which costs two gradients of U
_MIN_CURVATURE = 1e-5  # in the present units; differences in float32 cannot measure less
_WINDOW = 10  # steps, in which BFGS notices a flat direction
_SHRINK_FACTORS = 0.1 ** np.arange(13)  # down to what columns of 1e10, such as times in seconds, need


class NormalFit(NamedTuple):
    """The state after a round. `factor` is L or its diagonal, and `gain` the decrease on the present draws so far.

    The columns of `axes`, once they are measured, replace those of a diagonal L as the units of μ's first entries.
    """

    mean: np.ndarray
    factor: np.ndarray
    value: float
    draws: int
    gain: float = math.inf  # The first draws have no earlier minimum to confirm.
    axes: np.ndarray = np.zeros((0, 0))
    gradients: int = 0
    has_converged: bool = False
    has_failed: bool = False


class FixedDraws:
    """The rounds of a fit. `potential` returns U and its gradient for `BATCH_DRAWS` rows, computed in `dtype`."""

    def __init__(self, potential: Callable[[np.ndarray], tuple[np.ndarray, np.ndarray]], dtype: np.dtype, seed: int):
        self._potential = potential
        self._rounding_error = 10 * float(np.finfo(dtype).eps)
        self._seed = seed
        self._gradients = 0

    def start(self, mean: np.ndarray, factor: np.ndarray) -> NormalFit:
        """Return the first state. If U is huge there, as exp(b·x) is on a raw column, shrink L and perhaps μ."""
        draws = BATCH_DRAWS if factor.ndim == 1 else BATCH_DRAWS * math.ceil(4 * len(mean) / BATCH_DRAWS)
        start = NormalFit(mean, factor, math.inf, draws)
        noise = self._draw_noise(start)[:BATCH_DRAWS]

        def measure(mean: np.ndarray, factor: np.ndarray) -> NormalFit:
            trial = start._replace(mean=mean, factor=factor)
            return trial._replace(value=self._evaluate(trial, noise, np.zeros(_count_parameters(trial))).value)

        start = measure(mean, factor)
        if start.value < 1 / self._rounding_error**2:
            return start
        trials = [measure(center, shrink * factor) for shrink in _SHRINK_FACTORS for center in (mean, shrink * mean)]
        return min(trials, key=lambda trial: trial.value)

    @np.errstate(all="ignore")
    def take_round(self, fit: NormalFit, _round: int) -> NormalFit:
        """Take steps until they gain no more, or until the widths have changed so much that new units are due."""
        self._gradients = fit.gradients
        noise = self._draw_noise(fit)
        size = _count_parameters(fit)
        tolerance = 0.01 * math.sqrt(size)  # in nats; a single mean that is 0.14 deviations off costs 0.01
        evaluate = functools.lru_cache(1)(lambda buffer: self._evaluate(fit, noise, np.frombuffer(buffer)))
        limits = np.where(np.arange(size) < len(fit.mean), np.inf, _MAX_WIDTH_STEP)
        solver = QuasiNewton(
            value=lambda x: evaluate(x.tobytes()).value,
            gradient=lambda x: evaluate(x.tobytes()).gradient,
            inverse=DenseInverse() if size <= _MAX_DENSE_PARAMETERS else LimitedInverse(_MAX_PAIRS, learns_units=False),
            project=lambda x: np.clip(x, -limits, limits),
            is_free=lambda x, gradient: (np.abs(x) < limits) | (x * gradient > 0),
            relative_value_error=self._rounding_error,
        )

        current = evaluate(np.zeros(size).tobytes())
        gains: list[float] = []
        is_at_rest = has_stale_units = False
        while current.value < math.inf and self._gradients < _MAX_GRADIENTS and not is_stop_requested():
            accepted = solver.step(current)
            if accepted is not None:
                # The trapezoidal rule measures gains that rounding hides in the values.
                gains.append(abs(float((current.gradient + accepted.gradient) @ (accepted.x - current.x))) / 2)
                current = accepted
            has_stale_units = np.abs(current.x[len(fit.mean) :]).max() > _MAX_WIDTH_CHANGE
            is_at_rest = accepted is None or (len(gains) >= _WINDOW and sum(gains[-_WINDOW:]) < tolerance / 100)
            if is_at_rest or (has_stale_units and len(gains) >= _WINDOW):
                break

        fit = _move(fit, current.x)._replace(value=current.value, gain=fit.gain + sum(gains), gradients=self._gradients)
        is_stationary = current.gradient @ current.gradient < tolerance
        has_stalled = bool(sum(gains) < tolerance)  # as on a kink, which more draws smooth
        if has_stale_units or not is_at_rest or not (is_stationary or has_stalled):
            return fit._replace(has_failed=not gains)
        max_gain = tolerance if fit.gradients < _PRECISE_GRADIENTS else negligible_gain(size)
        if is_stationary and fit.gain < max_gain and fit.draws >= _MIN_FINAL_DRAWS:
            return fit._replace(has_converged=True)
        if fit.factor.ndim == 1:
            fit = self._measure_axes(fit)
        is_too_large = _DRAW_GROWTH * noise.size > _MAX_NOISE_ENTRIES
        return fit._replace(draws=_DRAW_GROWTH * fit.draws, gain=0.0, has_failed=is_too_large)

    def _measure_axes(self, fit: NormalFit) -> NormalFit:
        """Find axes of unit curvature for μ. A diagonal L is so narrow along a ridge that the steps would miss it."""
        count = min(len(fit.mean), _MAX_AXES)
        old_axes = fit.axes if fit.axes.size else np.diag(fit.factor[:count])
        centers = np.tile(fit.mean, (count + 1, 1))
        centers[1:, :count] += old_axes.T

        # One pair of draws suffices, since the axes only scale the steps.
        offsets = self._draw_noise(fit._replace(draws=2)) * fit.factor
        points = (centers[:, None] + offsets).reshape(-1, len(fit.mean))
        _, gradients = self._call_potential(points)
        slopes = gradients[:, :count].reshape(count + 1, 2, count).mean(axis=1) @ old_axes
        hessian = slopes[1:] - slopes[0]
        if not np.isfinite(hessian).all():
            return fit
        curvatures, directions = np.linalg.eigh((hessian + hessian.T) / 2)
        axes = old_axes @ directions / np.sqrt(np.maximum(np.abs(curvatures), _MIN_CURVATURE))
        return fit._replace(axes=axes, gradients=self._gradients)

    def _call_potential(self, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Compute U and its gradient at each row. Repeated rows fill the last batch."""
        padded = np.pad(points, ((0, -len(points) % BATCH_DRAWS), (0, 0)), "edge")
        batches = map(self._potential, np.split(padded, len(padded) // BATCH_DRAWS))
        values, gradients = (np.concatenate(parts, dtype=float) for parts in zip(*batches, strict=True))
        self._gradients += len(padded)
        return values[: len(points)], gradients[: len(points)]

    def _draw_noise(self, fit: NormalFit) -> np.ndarray:
        half = np.random.default_rng([self._seed, fit.draws]).normal(size=(fit.draws // 2, len(fit.mean)))
        if len(half) >= len(fit.mean):
            half, _ = np.linalg.qr(half)
        return np.vstack([half, -half]) / np.sqrt(np.mean(half**2, axis=0))

    @np.errstate(all="ignore")
    def _evaluate(self, fit: NormalFit, noise: np.ndarray, x: np.ndarray) -> Point:
        """Compute the objective after the move `x`, and its gradient. The value is ∞ unless both are finite.

        `x` holds a shift, the logarithms of widths, and shears, as for `_move`. `noise` has a row for each draw.
        """
        moved = _move(fit, x)
        dimension = len(fit.mean)
        _, log_widths, _ = np.split(x, [dimension, 2 * dimension])
        is_diagonal = fit.factor.ndim == 1
        points = moved.mean + _multiply(noise, moved.factor.T)
        values, gradients = self._call_potential(points)

        by_shift = _multiply(gradients.mean(axis=0), fit.factor)
        by_shift[: len(fit.axes)] = gradients[:, : len(fit.axes)].mean(axis=0) @ fit.axes
        whitened_gradients = _multiply(gradients, fit.factor)
        by_widths = np.mean(whitened_gradients * noise, axis=0) * np.exp(log_widths) - 1
        by_shears = [] if is_diagonal else (whitened_gradients.T @ noise)[np.tril_indices(dimension, -1)] / len(noise)
        gradient = np.concatenate([by_shift, by_widths, by_shears])
        value = float(values.mean() - np.log(moved.factor if is_diagonal else np.diag(moved.factor)).sum())
        return Point(x, value if np.isfinite(value + gradient.sum()) else math.inf, gradient)


def _multiply(rows: np.ndarray, matrix: np.ndarray) -> np.ndarray:
    """Multiply by a matrix, which is a vector if it is diagonal."""
    return rows * matrix if matrix.ndim == 1 else rows @ matrix


def _count_parameters(fit: NormalFit) -> int:
    return 2 * len(fit.mean) + (0 if fit.factor.ndim == 1 else math.comb(len(fit.mean), 2))


def _move(fit: NormalFit, x: np.ndarray) -> NormalFit:
    """Move to μ + L m and L A. `x` holds m, the logarithm of the diagonal of A, and the entries below that diagonal."""
    dimension = len(fit.mean)
    shift, log_widths, shears = np.split(x, [dimension, 2 * dimension])
    step = _multiply(shift, fit.factor.T)
    step[: len(fit.axes)] = fit.axes @ shift[: len(fit.axes)]
    mean = fit.mean + step
    if fit.factor.ndim == 1:
        return fit._replace(mean=mean, factor=fit.factor * np.exp(log_widths))
    A = np.diag(np.exp(log_widths))
    A[np.tril_indices(dimension, -1)] = shears
    return fit._replace(mean=mean, factor=fit.factor @ A)
