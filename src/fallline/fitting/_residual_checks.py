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
    times finer.

    Return the squared magnitudes of the Fourier transform, and the step of the frequencies. Entry k belongs to the
    angular frequency k · step.
    """
    count = values.shape[-1]
    extent = count - 1.0 if x is None else (float(x[-1] - x[0]) or 1.0)

    # The FFT needs equally spaced points. If the spacing varies by more than 5%, the points are moved to a grid that is
    # eight times finer, which shifts no phase by more than 0.2.
    if x is not None and np.ptp(np.diff(x)) > 0.05 * extent / count:
        refinement = 8
        equally_spaced = _bin_on_grid(values, (x - x[0]) / extent, refinement)
    else:
        refinement = 1
        equally_spaced = values

    # Pad to a power of 2, and drop the higher frequencies that only the finer grid has added.
    padded_length = 2 ** int(np.ceil(np.log2(count * oversampling)))
    transform = np.fft.rfft(equally_spaced, padded_length * refinement)[..., : padded_length // 2 + 1]
    frequency_step = 2 * np.pi * (count - 1) / (padded_length * extent)
    return transform.real**2 + transform.imag**2, frequency_step


def _bin_on_grid(values: np.ndarray, positions: np.ndarray, refinement: int) -> np.ndarray:
    """Add each value to the nearest cell of an equally spaced grid that has `refinement` cells for each point.

    The points lie along the last axis of `values`. Their `positions` ascend from 0 to 1.
    """
    count = values.shape[-1]
    cell_indices = np.round(positions * (count - 1) * refinement).astype(int)
    first_in_cell = np.flatnonzero(np.diff(cell_indices, prepend=-1))
    binned = np.zeros((*values.shape[:-1], count * refinement))
    binned[..., cell_indices[first_in_cell]] = np.add.reduceat(values, first_in_cell, axis=-1)
    return binned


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

        Weak evidence of a pattern sets `is_suspect`, which starts a new search. Strong evidence also sets `is_poor`,
        which gives a warning. Each result has an entry for each row.

        **Arguments:**
        - `min_variance`: a lower bound on the variance of the noise.
        - `is_rough_fit`: marks the fits that leave much of the data unexplained.
        """
        self.series = series
        counts = np.maximum(series.lengths, 2)
        values = _standardize(series, min_variance)

        may_be_correlated = self._test_correlation(values, counts, is_rough_fit)
        may_have_bump = self._test_bump(values, counts)
        may_have_wave = self._test_oscillation(values, counts)
        has_spike = np.abs(values).max(axis=1) > _SUSPECT_SPIKE

        may_have_pattern = may_be_correlated | may_have_bump | may_have_wave | has_spike
        self.is_suspect = may_have_pattern & (counts >= _MIN_POINTS)
        self.is_poor = self.is_suspect & (self.is_correlated | self.has_bump | self.has_wave)

    def _test_correlation(self, values: np.ndarray, counts: np.ndarray, is_rough_fit: np.ndarray) -> np.ndarray:
        """Test each row of standardized residuals for a correlation ρ of neighbors, by von Neumann's ratio.

        Set `is_correlated` where the evidence is strong, and return where there is at least weak evidence.
        """
        # The residuals were standardized by the variance σ² (1 − ρ), so the mean product estimates ρ / (1 − ρ).
        mean_products = np.maximum(np.einsum("ij,ij->i", values[:, 1:], values[:, :-1]) / counts, 0)
        self.correlation = mean_products / (1 + mean_products)

        # Short rows of a rough fit are judged by the Durbin–Watson test too.
        is_smooth = is_rough_fit & _fail_durbin_watson(values, counts)
        weak_threshold = np.clip(_SUSPECT_CORRELATION / np.sqrt(counts), _MIN_CORRELATION, 0.5)
        strong_threshold = np.clip(_POOR_CORRELATION / np.sqrt(counts), _MIN_CORRELATION, 0.8)
        self.is_correlated = is_smooth | (self.correlation > strong_threshold)
        return is_smooth | (self.correlation > weak_threshold)

    def _test_bump(self, values: np.ndarray, counts: np.ndarray) -> np.ndarray:
        """Test each row of standardized residuals for a bump, which is a run of residuals of one sign.

        Set `has_bump` where the evidence is strong, and return where there is at least weak evidence.
        """
        score, self.bump_index = _find_largest_bump(values)

        # The largest of n normal variables is near √(2 log n). The score is discounted for few points, which give only
        # a rough estimate of the noise.
        excess = score / (1 + 8 / counts) - np.sqrt(2 * np.log(counts))
        self.has_bump = excess > _POOR_BUMP
        return excess > _SUSPECT_BUMP

    def _test_oscillation(self, values: np.ndarray, counts: np.ndarray) -> np.ndarray:
        """Test each row of standardized residuals for an oscillation, by the largest peak of its periodogram.

        Set `has_wave` where the evidence is strong, and return where there is at least weak evidence.
        """
        power, self.frequency_step = compute_periodogram(values, self._get_common_x(), oversampling=2)
        self.wave_index = np.argmax(power, axis=1)

        # For white noise, power / Σ values² is exponentially distributed, and the largest of n entries is near log n.
        sums_of_squares = np.einsum("ij,ij->i", values, values)
        excess = power.max(axis=1) / np.maximum(sums_of_squares, counts) - np.log(counts)
        self.has_wave = excess > _POOR_WAVE
        return excess > _SUSPECT_WAVE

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
    """Return whether the rounding of the data explains residuals that have this mean square.

    Data that were rounded to multiples of a step q have rounding errors of the variance q² / 12.
    """
    levels = np.unique(data)
    if np.iscomplexobj(data) or len(levels) < _MIN_ROUNDING_LEVELS:
        return False

    # If values repeat, the step is the smallest gap between them. Otherwise it is the power of ten below that gap.
    gaps = np.diff(levels)
    has_repeats = len(levels) < len(data)
    step = gaps.min() if has_repeats else 10 ** np.floor(np.log10(gaps.min()) + 1e-3)

    multiples = gaps / step
    is_on_grid = np.all(np.abs(multiples - np.round(multiples)) < 1e-2)
    return bool(is_on_grid and mean_square < 1.5 * step**2 / 12)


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

        # Residuals that are mere rounding errors are no evidence against a fit.
        is_inexact = self._exceed_rounding_errors()
        self._is_worse_than_constant = is_inexact & (self.model_squares > self.constant_squares * (1 + 1e-6))
        gains_little = self._gain_little_over_constant()
        has_unlikely_chi2 = self._test_chi2()
        may_have_pattern = self._test_patterns(is_inexact)

        self.is_poor = self._is_worse_than_constant | self._exceeds_errors | self._has_pattern
        is_doubtful = gains_little | has_unlikely_chi2 | may_have_pattern
        self.is_suspect = self.is_poor | (is_doubtful & is_inexact)

    def _test_chi2(self) -> np.ndarray:
        """Test whether χ² is too large for its degrees of freedom. Fits without absolute errors always pass.

        Set `_exceeds_errors` where the evidence is strong, and return where there is at least weak evidence.
        """
        if self.chi2 is None:
            self._exceeds_errors = np.zeros(len(self._degrees_of_freedom), bool)
            return np.zeros_like(self._exceeds_errors)

        tail_probability = special.chdtrc(self._degrees_of_freedom, self.chi2)
        is_large = self.chi2 > _MAX_REDUCED_CHI2 * self._degrees_of_freedom
        self._exceeds_errors = is_large & (tail_probability < _POOR_CHI2_PROBABILITY)
        return tail_probability < _SUSPECT_CHI2_PROBABILITY

    def _test_patterns(self, is_inexact: np.ndarray) -> np.ndarray:
        """Look for patterns in the residuals of each fit, sorted along each input in turn.

        Set `_has_pattern` where the evidence is strong, and return where there is at least weak evidence. `is_inexact`
        marks the fits whose residuals exceed floating-point errors.
        """
        is_rough_fit = self.model_squares > _MAX_UNEXPLAINED_FRACTION * self.constant_squares
        testable = [series for series in self.series if series.values.shape[1] > 2]
        self._patterns = [_PatternTests(series, self.min_variance, is_rough_fit) for series in testable]
        self._has_pattern = is_inexact & np.any([pattern.is_poor for pattern in self._patterns], axis=0)

        # Rounded data leave a pattern that is no fault of the model.
        if self.data is not None:
            for row in np.flatnonzero(self._has_pattern):
                mean_square = self.model_squares[row] / self.point_counts[row]
                self._has_pattern[row] = not _is_within_data_rounding(self.data[row], mean_square)
        return np.asarray(np.any([pattern.is_suspect for pattern in self._patterns], axis=0))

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

    A fit that is not finite is suspect, without a warning.

    **Arguments:**
    - `num_parameters`: the number of free parameters.
    - `predicted`: the model's values. They may be None if `residuals` are given, except for counts and errors in x.
    - `residuals`: the solver's weighted residuals. A fit with errors in x needs them.
    """
    is_counts = problem.loss == "poisson"
    with np.errstate(all="ignore"):
        # The data, the constant 1 and the misfit (model minus data) are all divided by the errors.
        data, ones, misfit = _weighted_data_and_residuals(problem, predicted, residuals)
        if not np.isfinite(misfit).all():
            return Judgment(is_suspect=True, warnings=())
        chi2 = _sum_squares(misfit if residuals is None else residuals)

        # Under a robust loss, outliers are shrunk so that they count as they do in the fit.
        constant_misfit = _subtract_best_constant(problem, data, ones)
        tested_misfit = _apply_robust_loss(problem, misfit) if problem.is_robust else misfit

        # Counts are compared by their deviance, since Pearson's χ² has long tails at low counts.
        if is_counts:
            chi2 = model_squares = _compute_deviance(problem, predicted)
            constant_squares = _compute_deviance(problem, np.mean(data / ones))
            data_squares = np.sum(np.asarray(problem.targets))
        else:
            model_squares = _sum_squares(tested_misfit)
            constant_squares = _sum_squares(constant_misfit)
            data_squares = _sum_squares(data)
        if problem.sigma_x is not None:  # A fit with errors in x need not beat a constant in y alone.
            constant_squares = max(constant_squares, model_squares)

        # `ResidualChecks` tests a batch of fits, so each quantity gets a leading axis of length 1.
        has_absolute_errors = is_counts or (problem.absolute_sigma and not problem.is_robust)
        point_count = 2 * tested_misfit.size if np.iscomplexobj(tested_misfit) else tested_misfit.size
        checks = ResidualChecks(
            series=sort_residuals(tested_misfit, _list_inputs_to_sort_by(problem)),
            model_squares=np.array([model_squares], float),
            constant_squares=np.array([constant_squares], float),
            data_squares=np.array([data_squares], float),
            point_counts=np.array([point_count], float),
            num_parameters=num_parameters,
            chi2=np.array([chi2]) if has_absolute_errors else None,
            min_variance=1.0 if is_counts else 0.0,  # Pearson's residuals have the variance 1.
            data=data[None],
        )
        return checks.judgment(row=0)


def _sum_squares(values: np.ndarray) -> float:
    """Return the sum of the squared magnitudes of real or complex values."""
    return np.sum(np.abs(values) ** 2)


def _subtract_best_constant(problem: Residuals, data: np.ndarray, ones: np.ndarray) -> np.ndarray:
    """Return the residuals of the best constant, given the data and the constant 1, both divided by the errors.

    The best constant is the weighted mean. Under a robust loss it is the median, and outliers are shrunk.
    """
    if problem.is_robust:
        return _apply_robust_loss(problem, data - ones * np.median(np.real(data / ones)))
    return data - ones * np.vdot(ones, data) / np.vdot(ones, ones)


def _list_inputs_to_sort_by(problem: Residuals) -> list[np.ndarray]:
    """List the inputs along which residuals can be sorted. There are none if a covariance matrix mixes the points."""
    if problem.whitener is not None:
        return []
    return extract_abscissas(problem.inputs, np.size(problem.targets), problem.kept)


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
