"""Judge by its residuals whether a fit is poor, or "suspect" enough to be worth a search for a better minimum.

The residuals are compared with those of a constant, with the stated errors, and with white noise. Each test has two
thresholds. Beyond the lower one a fit is *suspect*; white noise gets there in about one fit of two hundred. Beyond the
higher one it is *poor* and gets a warning; white noise gets there in fewer than one of a thousand.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import ArrayLike, PyTree
from scipy import special

from ..core.objectives.losses import LOSSES
from ..core.objectives.residuals import Residuals

__all__ = [
    "MIN_EXPECTED_COUNT",
    "Judgment",
    "ResidualChecks",
    "ResidualSeries",
    "compute_periodogram",
    "extract_abscissas",
    "judge_fit_residuals",
    "order_along",
    "sort_residuals",
    "sum_over_windows",
]

MIN_EXPECTED_COUNT = 1e-3  # keeps Pearson's residuals finite where the model predicts no counts

_EXACT_FIT_FRACTION = (
    1e-13  # fraction of the data's sum of squares below which residuals are rounding errors, also of float32
)
_FLOAT64_NOISE = 1e-28  # the same for the rounding errors of float64 alone
_MIN_POINTS = 8  # fewer residuals show no pattern
_NOISE_WINDOW = 21  # points over which the local noise is averaged: its variance is then known to about 40%
_MIN_CORRELATION = 0.15  # below this, correlated residuals change the standard errors by less than a sixth
_MAX_REDUCED_CHI2 = 1.5  # below this, the stated errors are right to about a fifth
_MIN_ROUNDING_LEVELS = 8  # of rounded data; a wrong model may stay within half a step of fewer
_MAX_UNEXPLAINED_FRACTION = 0.01  # fraction of the variance that may be left in a smooth curve of a few residuals
_MAX_INPUTS = 3  # along each of which the residuals are sorted
_POOR_FIT_ADVICE = (
    "the model misses a feature of the data or this is a local minimum, and the standard errors are too small"
)

# The thresholds of the tests are set for the rates of false alarms above.
_SUSPECT_CORRELATION = 2.5  # in standard errors, 1/√n
_POOR_CORRELATION = 3.7
_SUSPECT_BUMP = 0.9  # above the largest sum over a window that white noise usually has
_POOR_BUMP = 2.2
_SUSPECT_WAVE = 5.5  # above the highest peak that the periodogram of white noise usually has
_POOR_WAVE = 9
_SUSPECT_SPIKE = 4.2  # of at most √21, for one point far off: a line as narrow as a channel
_SUSPECT_CHI2_PROBABILITY = 3e-3
_POOR_CHI2_PROBABILITY = 1e-4
_POOR_DURBIN_WATSON_PROBABILITY = 5e-4


class Judgment(NamedTuple):
    """Whether a fit is worth a search for a better one, and the warnings if it is poor."""

    is_suspect: bool
    warnings: tuple[str, ...]


class ResidualSeries(NamedTuple):
    """Rows of residuals in the order of an input `x`, which is None, common to all rows, or has their shape.

    Row i has `lengths[i]` residuals, and zeros after them.
    """

    values: np.ndarray
    x: np.ndarray | None
    lengths: np.ndarray


def extract_abscissas(inputs: PyTree, size: int, kept_indices: np.ndarray | None = None) -> list[np.ndarray]:
    """Return the first real inputs that have an entry for each of `size` points, at the indices `kept_indices`."""
    abscissas = []
    for leaf in jax.tree.leaves(inputs):
        array = np.asarray(leaf)
        if array.dtype.kind not in "iuf" or array.size == 0 or array.size % size != 0:
            continue
        has_inputs_as_columns = array.ndim == 2 and len(array) == size
        rows = (array.T if has_inputs_as_columns else array).reshape(-1, size)
        abscissas.extend(rows[:_MAX_INPUTS])
    return [x if kept_indices is None else x[kept_indices] for x in abscissas[:_MAX_INPUTS]]


def order_along(x: np.ndarray, is_only_input: bool) -> np.ndarray:
    """Return the indices that sort an input along its last axis.

    Replicates, which have the same value of the only input, are shuffled: a table may list them by size or by run.
    """
    if not is_only_input or np.all(x[..., 1:] > x[..., :-1]):
        return np.argsort(x, axis=-1, kind="stable")
    shuffle = np.random.default_rng(0).permutation(x.shape[-1])
    return shuffle[np.argsort(x[..., shuffle], axis=-1, kind="stable")]


def sort_residuals(residuals: np.ndarray, inputs: list[np.ndarray]) -> list[ResidualSeries]:
    """Sort the residuals of one fit along each input, if it has any. Real and imaginary parts are separate series."""
    parts = [np.real(residuals), np.imag(residuals)] if np.iscomplexobj(residuals) else [residuals]
    counts = np.array([residuals.size])
    if not inputs:
        return [ResidualSeries(part[None], None, counts) for part in parts]

    series = []
    for x in inputs:
        order = order_along(x, is_only_input=len(inputs) == 1)
        series += [ResidualSeries(part[None, order], x[order], counts) for part in parts]
    return series


def sum_over_windows(values: np.ndarray, width: int) -> np.ndarray:
    """Sum a window of `width` entries around each entry of the last axis, with zeros beyond the ends."""
    left_padding = width // 2 + 1
    count = values.shape[-1]
    sums = np.zeros((*values.shape[:-1], count + width))
    sums[..., left_padding : left_padding + count] = values
    np.cumsum(sums, axis=-1, out=sums)
    return sums[..., width:] - sums[..., :-width]


def compute_periodogram(values: np.ndarray, x: np.ndarray | None, oversampling: int) -> tuple[np.ndarray, float]:
    """Compute the periodogram of each row of `values` along the input `x`, up to the mean Nyquist frequency.

    `x` is sorted, or None for equally spaced points. Zero padding makes the grid of frequencies at least `oversampling`
    times finer. Return the squared magnitudes of the Fourier transform, and the step of that grid: entry k belongs to
    the angular frequency k · step.
    """
    count = values.shape[-1]
    extent = count - 1.0 if x is None else (float(x[-1] - x[0]) or 1.0)

    # The FFT needs equally spaced points. If the spacing varies by more than 5%, move each point to the nearest one of
    # a grid that is eight times finer, which shifts no phase by more than 0.2.
    refinement = 1
    if x is not None and np.ptp(np.diff(x)) > 0.05 * extent / count:
        refinement = 8
        grid_indices = np.round((x - x[0]) / extent * (count - 1) * refinement).astype(int)

        # Values that fall in the same cell are added up.
        first_in_cell = np.flatnonzero(np.diff(grid_indices, prepend=-1))
        gridded = np.zeros((*values.shape[:-1], count * refinement))
        gridded[..., grid_indices[first_in_cell]] = np.add.reduceat(values, first_in_cell, axis=-1)
        values = gridded

    # Pad to a power of 2, and drop the higher frequencies that only the finer grid has added.
    padded_length = 2 ** int(np.ceil(np.log2(count * oversampling)))
    transform = np.fft.rfft(values, padded_length * refinement)[..., : padded_length // 2 + 1]
    frequency_step = 2 * np.pi * (count - 1) / (padded_length * extent)
    return transform.real**2 + transform.imag**2, frequency_step


def _fail_durbin_watson(values: np.ndarray, counts: np.ndarray) -> np.ndarray:
    """Mark the short rows that are too smooth for white noise. In these, not even a parabola has a correlation of 0.8.

    For white noise, a quarter of the Durbin–Watson ratio has nearly a symmetric beta distribution, of variance
    (n − 2)/4(n² − 1). Row i has `counts[i]` values.
    """
    values = values[:, :_NOISE_WINDOW]
    steps = np.diff(values) * (np.arange(1, values.shape[1]) < counts[:, None])
    ratio = np.sum(steps**2, axis=1) / (np.sum(values**2, axis=1) + 1e-300)
    beta_shape = ((counts**2 - 1) / np.maximum(counts - 2, 1) - 1) / 2
    probability = special.betainc(beta_shape, beta_shape, ratio / 4)
    return (counts <= _NOISE_WINDOW) & (probability < _POOR_DURBIN_WATSON_PROBABILITY)


def _standardize(series: ResidualSeries, min_variance: float) -> np.ndarray:
    """Divide each residual by the local standard deviation of the noise, which may vary along the input.

    `series.values` has a row for each fit: `series.lengths[i]` residuals in the order of the input, and then zeros. The
    noise is estimated from the differences of neighbors, which a smooth misfit hardly affects. `min_variance` is a
    known lower bound on its variance.
    """
    values = series.values
    counts = series.lengths[:, None]

    # If all rows are equally long, one row of the mask serves them all.
    lengths = counts if np.ptp(counts) else counts[:1]
    has_successor = np.arange(values.shape[1]) < lengths - 1

    # Half the squared difference of two neighbors estimates the variance. Average that over a moving window.
    variances = np.zeros(values.shape)
    variances[:, :-1] = np.diff(values) ** 2 / 2
    variances *= has_successor
    window_counts = np.maximum(sum_over_windows(has_successor, _NOISE_WINDOW), 1)
    local_variance = sum_over_windows(variances, _NOISE_WINDOW) / window_counts

    # Use at least the mean variance of the row. Where the data have no noise, as in empty channels, the residuals are
    # smooth, and the local estimate would be nearly 0.
    mean_variance = variances.sum(axis=1, keepdims=True) / np.maximum(counts - 1, 1)
    variance_floor = np.maximum(mean_variance, min_variance)
    return values / np.sqrt(np.maximum(local_variance, variance_floor + 1e-300))


def _find_largest_bump(values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Find in each row the window whose values have the largest |sum| / √width, a run of residuals of one sign.

    The widths are 4, 8, 16, ... up to half the row. For white noise of variance 1, each such score has the variance 1.
    Return the largest score of each row, and the index of the middle of its window.
    """
    best_scores = np.zeros(len(values))
    best_centers = np.zeros(len(values), int)

    # At the start of a pass, `sums` has the sums over windows of half the width, which begin every `stride` = width / 4
    # points. So the entries i and i + 2 are adjacent windows, and add up to one of the full width.
    sums = values[:, 1:] + values[:, :-1]
    width = 4
    stride = 1
    while sums.shape[1] > 2 and 2 * width <= values.shape[1]:
        sums = sums[:, 2:] + sums[:, :-2]
        magnitudes = np.abs(sums)
        scores = magnitudes.max(axis=1) / np.sqrt(width)
        centers = np.argmax(magnitudes, axis=1) * stride + width // 2
        best_centers = np.where(scores > best_scores, centers, best_centers)
        best_scores = np.maximum(best_scores, scores)

        # Keep every second window, so that those of the next width again overlap by three quarters.
        sums = sums[:, ::2]
        width *= 2
        stride *= 2
    return best_scores, best_centers


class _PatternTests:
    """Tests of each row of a `ResidualSeries` for white noise, whose variance may change along it."""

    def __init__(self, series: ResidualSeries, min_variance: float, is_rough_fit: np.ndarray):
        """Test each row of residuals for correlation, a run of one sign (a bump), an oscillation, and a single spike.

        Each test has a lower threshold, beyond which a fit `is_suspect` and worth a new search, and all but the last
        have a higher one, beyond which it `is_poor`. All results are arrays with an entry for each row. `min_variance`
        is a lower bound on the noise. `is_rough_fit` marks the fits that leave so much of the data unexplained that
        even a short row of smooth residuals is a fault.
        """
        self.series = series
        counts = np.maximum(series.lengths, 2)
        values = _standardize(series, min_variance)

        # Correlation. The residuals are standardized by the variance of differences, σ² (1 − ρ), so the mean product of
        # neighbors estimates ρ / (1 − ρ) (von Neumann's ratio). Short rows are judged by the Durbin–Watson test too.
        neighbor_products = np.maximum(np.einsum("ij,ij->i", values[:, 1:], values[:, :-1]) / counts, 0)
        self.correlation = neighbor_products / (1 + neighbor_products)
        is_smooth = is_rough_fit & _fail_durbin_watson(values, counts)
        suspect_correlation = np.clip(_SUSPECT_CORRELATION / np.sqrt(counts), _MIN_CORRELATION, 0.5)
        poor_correlation = np.clip(_POOR_CORRELATION / np.sqrt(counts), _MIN_CORRELATION, 0.8)
        self.is_correlated = is_smooth | (self.correlation > poor_correlation)

        # Bump. The largest of n normal variables is near √(2 log n). The score is discounted for few points, which give
        # only a rough estimate of the noise.
        bump, self.bump_index = _find_largest_bump(values)
        bump_excess = bump / (1 + 8 / counts) - np.sqrt(2 * np.log(counts))
        self.has_bump = bump_excess > _POOR_BUMP

        # Oscillation. For white noise, the periodogram over the sum of squares has exponentially distributed entries,
        # and the largest of n is near log n.
        power, self.frequency_step = compute_periodogram(values, self._get_common_x(), oversampling=2)
        self.wave_index = np.argmax(power, axis=1)
        wave_excess = power.max(axis=1) / np.maximum(np.einsum("ij,ij->i", values, values), counts) - np.log(counts)
        self.has_wave = wave_excess > _POOR_WAVE

        has_spike = np.abs(values).max(axis=1) > _SUSPECT_SPIKE
        may_be_correlated = is_smooth | (self.correlation > suspect_correlation)
        may_have_pattern = may_be_correlated | (bump_excess > _SUSPECT_BUMP) | (wave_excess > _SUSPECT_WAVE) | has_spike
        self.is_suspect = may_have_pattern & (counts >= _MIN_POINTS)
        self.is_poor = self.is_suspect & (self.is_correlated | self.has_bump | self.has_wave)

    def _get_common_x(self) -> np.ndarray | None:
        """Return the input if all rows have the same one."""
        x = self.series.x
        return x if x is not None and x.ndim == 1 else None

    def describe(self, row: int) -> str:
        """Describe in words the first pattern that the residuals of this row show: correlation, a bump, or a wave."""
        if self.is_correlated[row]:
            return f"neighboring residuals are correlated ({self.correlation[row]:.2f})"

        if self.has_bump[row]:
            index = int(self.bump_index[row])
            x = self.series.x
            if x is None:
                return f"the residuals have one sign around point {index}"
            position = x[index] if x.ndim == 1 else x[row, index]
            return f"the residuals have one sign around x = {position:.4g}"

        # `wave_index` is the position of the periodogram's peak. Without a common input, the period is counted in
        # points.
        period = 2 * np.pi / (self.frequency_step * max(int(self.wave_index[row]), 1))
        unit = " points" if self._get_common_x() is None else ""
        return f"the residuals oscillate with a period of {period:.4g}{unit}"


def _is_within_data_rounding(data: np.ndarray, mean_square: float) -> bool:
    """Return whether residuals are no larger than the rounding of the data, which without noise leaves a sawtooth."""
    levels = np.unique(data)
    if np.iscomplexobj(data) or len(levels) < _MIN_ROUNDING_LEVELS:
        return False

    # Without repeated values the smallest gap says little about the resolution, and only a decimal one is tried.
    gaps = np.diff(levels)
    has_repeats = len(levels) < len(data)
    step = gaps.min() if has_repeats else 10 ** np.floor(np.log10(gaps.min()) + 1e-3)
    is_on_grid = np.all(np.abs(gaps / step - np.round(gaps / step)) < 1e-2)
    return bool(is_on_grid and mean_square < 1.5 * step**2 / 12)  # step²/12 is the variance of rounding


@dataclasses.dataclass
class ResidualChecks:
    """The tests of the residuals of several fits. Each array has an entry, or a row, for each fit."""

    series: list[ResidualSeries]
    model_squares: np.ndarray  # the sum of the squared weighted residuals
    constant_squares: np.ndarray  # the same for the best constant
    data_squares: np.ndarray  # the same for the model 0
    point_counts: np.ndarray
    num_parameters: int
    chi2: np.ndarray | None = None  # if the errors are absolute
    min_variance: float = 0.0  # a known lower bound on the noise
    data: np.ndarray | None = None  # the weighted data, in which rounding may show

    def __post_init__(self) -> None:
        """Run all tests, and set the masks `is_poor` (the fit gets a warning) and `is_suspect` (it is worth a search).

        `model_squares` and `constant_squares` are the sums of squared residuals of the model and of the best constant.
        Each array has an entry for each fit.
        """
        self._degrees_of_freedom = np.maximum(self.point_counts - self.num_parameters, 1)

        # Compare with the best constant. Residuals that are mere rounding errors are no evidence of anything.
        is_inexact = self._exceed_rounding_errors()
        self._is_worse_than_constant = is_inexact & (self.model_squares > self.constant_squares * (1 + 1e-6))
        is_suspect = self._gain_little_over_constant()

        # With absolute errors, χ² must be plausible for its degrees of freedom. `chdtrc` is its upper tail probability.
        self._exceeds_errors = np.zeros(len(self._degrees_of_freedom), bool)
        if self.chi2 is not None:
            probability = special.chdtrc(self._degrees_of_freedom, self.chi2)
            is_large = self.chi2 > _MAX_REDUCED_CHI2 * self._degrees_of_freedom
            self._exceeds_errors = is_large & (probability < _POOR_CHI2_PROBABILITY)
            is_suspect |= probability < _SUSPECT_CHI2_PROBABILITY

        # Look for patterns in the residuals, sorted along each input in turn.
        is_rough_fit = self.model_squares > _MAX_UNEXPLAINED_FRACTION * self.constant_squares
        testable = [series for series in self.series if series.values.shape[1] > 2]
        self._patterns = [_PatternTests(series, self.min_variance, is_rough_fit) for series in testable]
        is_suspect |= np.any([pattern.is_suspect for pattern in self._patterns], axis=0)
        self._has_pattern = is_inexact & np.any([pattern.is_poor for pattern in self._patterns], axis=0)
        if self.data is not None:  # rounded data leave a pattern that is no fault of the model
            for row in np.flatnonzero(self._has_pattern):
                mean_square = self.model_squares[row] / self.point_counts[row]
                self._has_pattern[row] = not _is_within_data_rounding(self.data[row], mean_square)

        self.is_poor = self._is_worse_than_constant | self._exceeds_errors | self._has_pattern
        self.is_suspect = self.is_poor | (is_suspect & is_inexact)

    def _exceed_rounding_errors(self) -> np.ndarray:
        """Mark the fits whose residuals are more than rounding errors."""
        noise_floor = _FLOAT64_NOISE * self.data_squares
        are_data_constant = self.constant_squares < noise_floor
        reference = np.where(are_data_constant, self.data_squares, self.constant_squares)
        return self.model_squares > _EXACT_FIT_FRACTION * reference + noise_floor

    def _gain_little_over_constant(self) -> np.ndarray:
        """Mark the fits that explain no more than they might of mere noise, or that explain little of a few points."""
        # Fitting noise gains about 2 log n variances by the choice of a position, and one or two for each parameter.
        gain = (self.constant_squares - self.model_squares) * self._degrees_of_freedom / (self.model_squares + 1e-300)
        may_fit_noise = gain < 2 * np.log(self.point_counts + 1) + 3 * self.num_parameters + 4

        # With too few points for the tests of patterns, R² must reach 0.9.
        is_short_and_rough = (self._degrees_of_freedom < 20) & (self.model_squares > 0.1 * self.constant_squares)
        return may_fit_noise | is_short_and_rough

    def judgment(self, row: int) -> Judgment:
        """Return whether one fit is suspect, with a warning for each kind of test that it has failed."""
        warnings = []
        if self._is_worse_than_constant[row]:
            warnings.append(
                "the fit is worse than a constant: the model does not suit the data, or this is a local minimum"
            )
        elif self._has_pattern[row]:
            pattern = next(pattern for pattern in self._patterns if pattern.is_poor[row])
            warnings.append(f"{pattern.describe(row)}: {_POOR_FIT_ADVICE}")

        if self.chi2 is not None and self._exceeds_errors[row]:
            reduced = self.chi2[row] / self._degrees_of_freedom[row]
            warnings.append(
                f"the reduced χ² is {reduced:.3g}: the model is wrong, or the data scatter {np.sqrt(reduced):.2g} "
                "times more than their stated errors, and the standard errors are too small by as much"
            )
        return Judgment(bool(self.is_suspect[row]), tuple(warnings))


def judge_fit_residuals(
    problem: Residuals, num_parameters: int, predicted: ArrayLike | None, residuals: np.ndarray | None = None
) -> Judgment:
    """Judge by its residuals whether one fit is worth a search for a better minimum, and whether it needs warnings.

    `num_parameters` is the number of free parameters. The fit is given by the model's `predicted` values or by the
    solver's weighted `residuals`. A fit of counts needs the former, and one with errors in x needs both. A fit that is
    not finite is suspect, without a warning.
    """
    is_counts = problem.loss == "poisson"
    with np.errstate(all="ignore"):
        # All three are divided by the errors: the data, the constant 1, and the model minus the data.
        data, ones, misfit = _weighted_data_and_residuals(problem, predicted, residuals)
        if not np.isfinite(misfit).all():
            return Judgment(True, ())
        chi2 = np.sum(np.abs(misfit if residuals is None else residuals) ** 2)

        # The best constant is the weighted mean. Under a robust loss it is the median, and outliers are shrunk so that
        # they count as they do in the fit.
        constant_misfit = data - ones * np.vdot(ones, data) / np.vdot(ones, ones)
        if problem.is_robust:
            constant_misfit = _apply_robust_loss(problem, data - ones * np.median(np.real(data / ones)))
            misfit = _apply_robust_loss(problem, misfit)

        # Compute the sums of squares of the model, of the best constant, and of the model 0. Counts are compared by
        # their deviance instead, since Pearson's χ² has long tails at low counts.
        if is_counts:
            chi2 = _compute_deviance(problem, predicted)
            model_squares = chi2
            constant_squares = _compute_deviance(problem, np.mean(data / ones))
            data_squares = np.sum(np.asarray(problem.targets))
        else:
            model_squares, constant_squares, data_squares = (
                np.sum(np.abs(r) ** 2) for r in (misfit, constant_misfit, data)
            )
        if problem.sigma_x is not None:  # a fit of distances need not beat a constant in y alone
            constant_squares = max(constant_squares, model_squares)

        # Residuals that a covariance matrix has mixed no longer belong to single inputs.
        inputs = (
            extract_abscissas(problem.inputs, np.size(problem.targets), problem.kept)
            if problem.whitener is None
            else []
        )
        has_absolute_errors = is_counts or (problem.absolute_sigma and not problem.is_robust)

        # `ResidualChecks` tests a batch of fits, so each quantity gets a leading axis of length 1.
        checks = ResidualChecks(
            series=sort_residuals(misfit, inputs),
            model_squares=np.array([model_squares], float),
            constant_squares=np.array([constant_squares], float),
            data_squares=np.array([data_squares], float),
            point_counts=np.array([2 * misfit.size if np.iscomplexobj(misfit) else misfit.size], float),
            num_parameters=num_parameters,
            chi2=np.array([chi2]) if has_absolute_errors else None,
            min_variance=1.0 if is_counts else 0.0,  # that of Pearson's residuals
            data=data[None],
        )
        return checks.judgment(0)


def _weighted_data_and_residuals(
    problem: Residuals, predicted: ArrayLike | None, residuals: np.ndarray | None
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return three flat vectors, each divided by the errors: the data, the constant 1, and the model minus the data.

    The last is computed from the `predicted` values if there are any, or else taken from the solver's `residuals`.
    """
    targets = np.asarray(problem.targets)
    sigma = 1.0 if problem.sigma is None else problem.sigma
    if problem.loss == "poisson" and predicted is not None:
        # This gives Pearson's residuals, which have the mean 0 and the variance 1 for any mean count.
        sigma = np.sqrt(np.maximum(predicted, MIN_EXPECTED_COUNT))

    def weigh(values: ArrayLike) -> np.ndarray:
        """Treat values as the fit does its residuals: divide by sigma, drop missing points, and decorrelate."""
        weighted = np.ravel(np.broadcast_to(values, targets.shape) / sigma)
        if problem.kept is not None:
            weighted = weighted[problem.kept]
        return weighted if problem.whitener is None else np.asarray(problem.whitener) @ weighted

    data = weigh(targets)
    if predicted is not None:
        return data, weigh(1.0), weigh(predicted - targets)
    assert residuals is not None
    if len(residuals) != len(data):  # the solver lists the real parts, and then the imaginary parts
        residuals = residuals[: len(data)] + 1j * residuals[len(data) :]
    return data, weigh(1.0), residuals


def _compute_deviance(problem: Residuals, means: ArrayLike | None) -> float:
    """Compute the Poisson deviance of the counts from these means."""
    return np.sum(problem.replaced(model=lambda *_: means).misfit(None, np) ** 2)


def _apply_robust_loss(problem: Residuals, residuals: np.ndarray) -> np.ndarray:
    """Shrink residuals, keeping their signs, so that their squares are the robust loss."""
    z = np.abs(residuals / problem.loss_scale) ** 2 + 1e-300
    return residuals * np.sqrt(LOSSES[problem.loss](z, np) / z)
