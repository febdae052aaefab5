"""Forecasts of a series by an autoregression, averaged over the confidence distribution of its parameters.

    yₜ = c + b t + sₜ + Σₖ φₖ yₜ₋ₖ + σ εₜ,   k in `lags`,  εₜ standard normal

The trend b t and the season sₜ, which repeats, are there if the time series clearly has them. Without `lags`, the
forecast is usually an average over such models and over those whose level, slope or season wanders, as in
exponential smoothing, each weighted by its marginal likelihood. Walks with a drift get extra weight.

For given parameters and the time series's last values, each future value is normal, and so is their total. The means
follow the recursion without noise; the variance of step h is σ² Σ_{j<h} ψⱼ², where ψ is the response to one shock.
Where the residuals clearly show it, σ follows the seasons.
`confidence_distributions` has source and guarantee.
"""

from __future__ import annotations

import dataclasses
import math
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast, overload

import numpy as np
import scipy
from jaxtyping import Float, PRNGKeyArray
from numpy.typing import ArrayLike

from ..core.arrays.memory import check_fits_in_memory
from ..core.errors import InputError, check_count, check_counts, check_flag, warn_user
from ..core.results._outcome import Outcome
from ..core.results._plots import open_figure
from ..core.results._references import NOT_RECORDED
from ..core.results.result import Result
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..parts.generators import generator
from ..parts.scaling import column_scales
from ._autoregression import (
    Autoregression,
    Futures,
    Lags,
    bootstrap_parameters,
    build_lagged_regression,
    check_explosion,
    choose_trend_and_season,
    continue_exact_series,
    fit_autoregression,
    is_auto,
    may_be_random_walk,
    min_series_length,
    suggest_lags,
)
from ._counts import Censored, find_floor
from ._fan_chart import draw_fan_chart
from ._forecast_table import Forecasts, forecast_columns
from ._long_seasons import MAX_SHORT_PERIOD, compute_short_season, estimate_long_seasons, find_long_periods
from ._observations import Observations, Series
from ._seasonal_noise import Seasons, estimate_seasonal_noise
from ._smoothing import (
    Smoothing,
    choose_forgetting_factor,
    compute_model_posterior,
    compute_residuals,
    favor_walks_with_drift,
    find_clear_period,
    find_likely_period,
    sample_model_forecasts,
)
from ._timeline import Timeline, fill_gaps, read_timeline
from .calendar_terms import Terms
from .predictive import FrozenDistribution, Predictive, check_num_draws, compute_interval_tails

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

__all__ = [
    "EXACT_SERIES_NOTE",
    "TOO_SHORT_FOR_BACKTEST",
    "Backtest",
    "Forecast",
    "backtest",
    "build_lagged_regression",
    "forecast",
]
TOO_SHORT_FOR_BACKTEST = "The series is too short for a backtest with ten such forecasts."
EXACT_SERIES_NOTE = "The series has no noise: the intervals have no width, and hold only while its pattern goes on."

_MIN_BACKTEST_FORECASTS = 10  # With fewer, a backtest reports no coverage.
_MAX_BACKTEST_FORECASTS = 200
_BACKTEST_DRAWS = 2000  # for each forecast of `backtest`
_QUICK_BACKTEST_DRAWS = 500  # for each forecast of the backtest that `forecast` makes of itself
_MAX_BACKTEST_PAST = 2000  # values that each forecast sees in the backtest of an average over models
_BACKTEST_P_VALUE = 0.005  # A backtest has failed if correct intervals would cover so seldom with a lower probability.

# These two count standard errors of φ₁ above 1. A random walk does not reach the first. The series of forecasting
# competitions stay below the second, and seldom keep their rate: 90% intervals of exponential growth held 22% of their
# outcomes.
_GROWTH_Z_THRESHOLD = 4
_EXPONENTIAL_Z_THRESHOLD = 100

_SHORT_SERIES_LENGTH = 24  # Fewer values can hardly refute a drift, even if they show no sign of one.
_MAX_REVERTING_COEFFICIENT = 0.3  # The estimate of φ₁ is biased downward, but is seldom so low for a short random walk.
_MAX_SAMPLED_MODELS = 100  # The draws of an average come from at most this many models.

_MIN_REPORTED_EXPLODING_FRACTION = 0.001  # A smaller fraction of exploding samples gets no note.
_SERIES_LENGTH_PER_NEAR_STEP = 20  # A forecast looks far ahead if it has more than one step for so many past values.
_MAX_NEGATIVE_PROBABILITY = 0.05  # A forecast of a nonnegative series gets a note if it is negative more often.
_OUTLIER_DEVIATION_RATIO = 3  # Outliers dominate if the standard deviation is this many times its robust estimate.
_COVERAGE_TOLERANCE = 0.05  # A backtest does not fail if its coverage is at most this far below the level.

# A function from the past of a series to its futures: those for draws of the parameters, and those for their estimate.
_Forecaster = Callable[[Observations, np.random.Generator], tuple[Futures, Futures]]


class Forecast(Censored, Result):
    """The `Predictive` of the next steps of a series, of shape (steps,). Print it.

    `interval()` has the ends for each step, `total().interval()` those of their sum, and `rvs` samples whole paths.

    **Fields:**
    - `plug_in`: the usual forecast, which trusts its estimates.
    - `notes`, also named `warnings`: sentences on what speaks against the model.
    - `record`, `lags`, `terms`: the series, and the lags, the trend and the season of the model.
    - `times`: the dates of `record` and then those of the steps, as an index of pandas, or None without dates.
    - `long_periods`: those of further seasons, such as the week of hourly values.
    - `backtest`: the coverage of such intervals on the past of the series, or None. `success` is false if it was too
      low.
    - `algorithm`: the name of the method; `bibtex()` returns its references.
    """

    algorithm_ids: tuple[str, ...] = NOT_RECORDED
    times: pd.Index | None = None
    long_periods: tuple[float, ...] = ()
    quality = None

    def __init__(
        self,
        futures: Futures,
        record: Series,
        lags: Lags,
        notes: Sequence[str] = (),
        plug_in: Predictive | None = None,
        terms: Terms | None = None,
        backtest: Backtest | None = None,
        algorithm_ids: tuple[str, ...] = ("plug-in-forecast",),
    ):
        super().__init__(scipy.stats.norm(*futures.compute_step_moments()), plug_in=plug_in)
        self._futures = futures
        self.record = record
        self.lags = lags
        self.notes = tuple(notes)
        self.terms = terms or Terms()
        self.backtest = backtest
        self.algorithm_ids = algorithm_ids

    def _algorithm_ids(self) -> tuple[str, ...]:
        return self.algorithm_ids

    @property
    def x(self) -> np.ndarray:
        """The median of each step."""
        return np.asarray(self.median())

    @property
    def status(self) -> Status:
        """A poor fit if the forecast is no `success`, and otherwise converged."""
        return Status(Ending.CONVERGED if self.success else Ending.POOR_FIT, 0, NO_STOPPING_RULE, solver="forecast")

    @property
    def warnings(self) -> tuple[str, ...]:
        """The `notes`."""
        return self.notes

    @property
    def success(self) -> bool:
        """Whether the coverage on the past of the series is near the nominal one."""
        return self.backtest is None or not self.backtest.failure

    def rvs(self, size: int, *, key: PRNGKeyArray | int = 0) -> Float[np.ndarray, "size steps"]:
        """Draw paths of the series, each with one sample of the parameters."""
        steps = self.shape[0]
        check_num_draws("size", size, steps)
        rng = generator(key, "rvs")
        chosen = rng.integers(self.draws, size=int(size))
        paths = self._futures.means[chosen]
        responses = self._futures.responses[chosen]
        noise = np.broadcast_to(self._futures.noise, steps)
        for step in range(steps):  # The shock of each step moves that step and all later ones.
            shocks = noise[step] * rng.standard_normal((len(paths), 1))
            paths[:, step:] += shocks * responses[:, : steps - step]
        return np.maximum(paths, self.floor)

    def _sum_distribution(self) -> FrozenDistribution:
        return scipy.stats.norm(*self._futures.compute_total_moments())

    def plot(self, level: float = 0.9) -> Figure:
        """Draw the end of the series, the median and the interval of this level, and return Matplotlib's figure."""
        from ..data._pandas_times import as_local_times

        limits = self.interval(level)
        figure = open_figure(7.2, 3.2)
        times = None if self.times is None else as_local_times(self.times)
        label = "step" if self.times is None else str(self.times.name or "time")
        if times is not None and times.dtype.kind == "m":
            times = times / np.timedelta64(1, "s")
            label = f"{label} in seconds"
        draw_fan_chart(figure.subplots(), "", self.record, self.x, {f"{100 * level:g}%": limits}, times, label)
        return figure

    def to_frame(self, level: float = 0.9) -> pd.DataFrame:
        """Return the columns `median`, `lower` and `upper`, with the date or the number of each step as the index."""
        import pandas as pd

        lower, upper = self.interval(level)
        index = (
            pd.RangeIndex(1, self.shape[0] + 1, name="step") if self.times is None else self.times[len(self.record) :]
        )
        return pd.DataFrame({"median": self.median(), "lower": lower, "upper": upper}, index)

    def table(self, level: float = 0.9) -> dict[str, list[str]]:
        """Return the median and the two ends of the interval as text, for each step and for the total."""
        probabilities = np.array([0.5, *compute_interval_tails(level)])
        rows = np.vstack([self.ppf(probabilities[:, None]).T, self.total().ppf(probabilities)])
        # Show three significant digits of the width of the first interval. Without one, show five of the series.
        resolution = rows[0, 2] - rows[0, 1]
        if EXACT_SERIES_NOTE in self.notes or not resolution:
            resolution = (np.ptp(self.record) or abs(self.record[0]) or 1.0) / 100
        decimals = max(0, 2 - math.floor(math.log10(resolution)))
        names = [*(f"step {step}" for step in range(1, len(rows))), "total"]
        return {name: [f"{value:z.{decimals}f}" for value in row] for name, row in zip(names, rows, strict=True)}

    def __str__(self) -> str:
        rows = {"": ["median", "90% from", "to"], **self.table()}
        names = list(rows)
        if self.times is not None:
            names[1:-1] = self.times[len(self.record) :].astype(str)
        name_width = max(8, *map(len, names))
        width = max(len(cell) for row in rows.values() for cell in row) + 2
        lines = [
            name.ljust(name_width) + "".join(cell.rjust(width) for cell in row)
            for name, row in zip(names, rows.values(), strict=True)
        ]
        if self.terms.num_coefficients:
            lines.append(f"The model has {self.terms}.")
        lines += [f"A pattern repeats every {period:.5g} steps." for period in self.long_periods]
        if self.plug_in is not None and EXACT_SERIES_NOTE not in self.notes:
            lines.append(str(self.backtest or TOO_SHORT_FOR_BACKTEST))
        return "\n".join([*lines, f"algorithm: {self.algorithm}", *self.notes])


class _Prediction(NamedTuple):
    """What a model gives to `forecast`: the futures for draws and for the estimate, and what is reported with them."""

    futures: Futures
    plug_in: Futures
    terms: Terms
    notes: list[str]
    backtest: Backtest | None


@overload
def forecast(  # pyright: ignore[reportOverlappingOverload]
    y: pd.DataFrame,
    steps: int = 1,
    *,
    lags: int | Sequence[int] | str = "auto",
    trend: bool | str = "auto",
    season: int | str | None = "auto",
    bootstrap: bool = False,
    draws: int = 10_000,
    key: PRNGKeyArray | int = 0,
    paper: bool = False,
) -> Forecasts[Forecast]: ...
@overload
def forecast(
    y: ArrayLike,
    steps: int = 1,
    *,
    lags: int | Sequence[int] | str = "auto",
    trend: bool | str = "auto",
    season: int | str | None = "auto",
    bootstrap: bool = False,
    draws: int = 10_000,
    key: PRNGKeyArray | int = 0,
    paper: bool = False,
) -> Forecast: ...
def forecast(
    y: ArrayLike,
    steps: int = 1,
    *,
    lags: int | Sequence[int] | str = "auto",
    trend: bool | str = "auto",
    season: int | str | None = "auto",
    bootstrap: bool = False,
    draws: int = 10_000,
    key: PRNGKeyArray | int = 0,
    paper: bool = False,
) -> Forecast | Forecasts[Forecast]:
    """Compute prediction intervals for the next values of a time series and their total, with parameter uncertainty.

    **Arguments:**
    - `y`: the time series, of shape (n,), at equal distances in time, the oldest first. If the series grows
      exponentially, pass its logarithm. A series without noise, such as a constant or a line, is continued exactly.
      The dates of a pandas series give its order, its gaps and its likely periods. Gaps and NaN do not count as data,
      and the forecast begins after the last known value. Counts stay nonnegative. A data frame has a series in each
      column.
    - `steps`: the number of values to forecast.
    - `lags`: the order of the autoregression, or its lags, such as `(1, 12, 13)` for months whose season drifts.
      `"auto"` averages over many smoothing models instead. It means the order 1 with `bootstrap`, for fewer than 24
      values that scatter about a constant level, and for a series that is almost exactly exponential.
    - `trend`: whether the model has a linear trend. With `"auto"` and given `lags`, a trend is included if its p-value
      is below 0.002.
    - `season`: the period of a pattern that repeats, such as 12 for months, or None. `"auto"` looks for a period of up
      to 60 steps that fits into the series at least three times. The average over models also finds longer periods,
      from a little over two cycles on, and second periods in 336 values or more.
    - `bootstrap`: draw the parameters by resampling the residuals, which also corrects the bias of least squares.
    - `draws`, `key`: how many samples of the parameters, and their key or seed.
    - `paper`: whether to average one autoregression over its confidence distribution, and never over smoothing models.
      `lags="auto"` is then the order 1, and the size of the noise does not follow the seasons.

    **Returns:** a `Forecast`. Printed, it also gives the coverage of such intervals on the past of the series; that
    check is always made without the bootstrap. If the coverage is clearly too low, a warning says so. For a data
    frame, a mapping from its columns to their forecasts, with `median()`, `to_frame()` and `success`.

    **Raises:** `InputError` for a time series that is too short or mostly NaN, or if the fitted model grows so fast
    that it cannot be continued for `steps` steps. If such a model can still be continued, there is a warning.

    **Example:** A 90% prediction interval for each of the next two values of a noisy linear trend.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> y = 10 + 2 * np.arange(30) + np.random.default_rng(0).normal(size=30)
    >>> low, high = fl.inference.forecast(y, steps=2).interval(0.9)
    >>> print(low.round(), high.round())
    [68. 69.] [72. 74.]
    ```
    """
    if "pandas" in sys.modules and isinstance(y, sys.modules["pandas"].DataFrame):
        options = dict[str, Any](lags=lags, trend=trend, season=season, bootstrap=bootstrap, draws=draws, key=key)
        return forecast_columns(cast("pd.DataFrame", y), lambda column: forecast(column, steps, paper=paper, **options))

    check_flag("paper", paper)
    chooses_lags = is_auto(lags)
    timeline, steps, lag_array = _check_series(y, steps, 1 if chooses_lags else lags)
    check_flag("bootstrap", bootstrap)

    # Each draw stores the forecast and some past values: the whole series for the bootstrap, and else the lagged ones.
    past_values_per_draw = len(timeline.values) if bootstrap else lag_array[-1]
    check_num_draws("draws", draws, numbers_per_draw=steps + past_values_per_draw)

    may_average = chooses_lags and not bootstrap and not paper
    record, short_period, long_periods = _complete_series(timeline, lag_array, season, may_average)
    is_gap = np.isnan(timeline.values)
    long_seasons = estimate_long_seasons(record, is_gap, short_period, long_periods, steps)
    series = record - long_seasons[:-steps]
    observations = Observations(series, is_gap, noise=np.ones(len(series) + steps))

    # An autoregression is always fitted. Even the average over models uses it to find a season and to detect problems.
    terms, trend_notes = choose_trend_and_season(series, lag_array, trend, season)
    rng = generator(key, "forecast")

    # To the average, a single jump is noise, even if the autoregression explains it exactly.
    exact = continue_exact_series(observations, lag_array, terms, steps)
    has_single_jump = np.count_nonzero(np.diff(series)) == 1
    if exact is not None and not (may_average and has_single_jump):
        prediction = _Prediction(exact, exact, terms, [EXACT_SERIES_NOTE], backtest=None)
        algorithm = "plug-in-forecast"
    else:
        model = fit_autoregression(observations, lag_array, terms, is_preliminary=may_average)
        longer_seasons = Seasons(long_periods, long_seasons)
        if may_average and not _is_autoregression_enough(model):
            calendar = _list_short_periods(timeline)
            prediction = _predict_by_model_average(
                model, steps, trend, season, calendar, longer_seasons, int(draws), rng
            )
            algorithm = "smoothing-average"
        else:
            if not paper:
                model = model._replace(y=_add_seasonal_noise(model.y, model.residuals, short_period, longer_seasons))
            prediction = _predict_by_autoregression(model, steps, bootstrap, trend_notes, int(draws), rng)
            algorithm = "confidence-distributions"
        prediction.notes.extend(_collect_forecast_notes(model, prediction))

    def build(futures: Futures, **fields: Any) -> Forecast:
        restored = futures._replace(means=futures.means + long_seasons[-steps:])
        result = Forecast(restored, record, lag_array, **fields)
        result.times = timeline.times
        result.long_periods = tuple(long_periods)
        result.floor = find_floor(timeline.values)
        return result

    # The plug-in forecast treats the estimated parameters as exact, and is kept for comparison.
    result = build(
        prediction.futures,
        notes=prediction.notes,
        plug_in=build(prediction.plug_in),
        terms=prediction.terms,
        backtest=prediction.backtest,
        algorithm_ids=(algorithm,),
    )
    if is_gap.any():
        result.notes += (f"Gaps were filled in at {is_gap.sum()} of {len(record)} times.",)
    if result.floor < 0 <= np.nanmin(timeline.values) and exact is None:
        chance = np.max(result.cdf(0))
        if chance > _MAX_NEGATIVE_PROBABILITY:
            note = f"The series is never negative, the forecast up to {chance:.0%} of the time: try its square roots."
            result.notes += (note,)
    return result


def _complete_series(
    timeline: Timeline, lags: Lags, season: int | str | None, finds_long_periods: bool
) -> tuple[Series, int, list[float]]:
    """Fill in the gaps of a series by its seasons. Return it with its short period, or 1, and its long periods."""
    rough = fill_gaps(timeline.values)
    period = choose_trend_and_season(rough, lags, False, season)[0].season
    long_periods = []
    if is_auto(season) and np.ptp(np.diff(rough)) > 0:
        calendar_period = find_likely_period(rough, _list_short_periods(timeline))
        if calendar_period and calendar_period % (period or 1) == 0:  # The first test may find only a harmonic.
            period = calendar_period
        if finds_long_periods:
            filled = fill_gaps(timeline.values, period or 1)
            long_periods = find_long_periods(filled, np.isnan(timeline.values), period or 1, timeline.periods)

    # The same hour of another week tells more than that of another day, but another year has other weekdays.
    period = period or 1
    multiples = [int(long_period) for long_period in long_periods if long_period % period == 0]
    return fill_gaps(timeline.values, max([period, *multiples])), period, long_periods


def _add_seasonal_noise(y: Observations, residuals: Series, short_period: int, longer_seasons: Seasons) -> Observations:
    """Let the noise of a series follow its seasons as the `residuals` do. A `short_period` of 1 stands for none."""
    noise_period = short_period
    magnitudes = np.abs(residuals)
    if short_period == 1 and len(np.unique(magnitudes)) > 2:  # The noise may have a season that the mean lacks.
        filled_magnitudes = np.where(np.isnan(magnitudes), np.nanmean(magnitudes), magnitudes)
        noise_period = find_clear_period(filled_magnitudes, MAX_SHORT_PERIOD) or 1
    periods = [period for period in (noise_period, *longer_seasons.periods) if period > 1]
    steps = len(y.noise) - len(y.values)
    pattern = longer_seasons.pattern + compute_short_season(y.values, short_period, steps)
    return y._replace(noise=estimate_seasonal_noise(residuals, Seasons(periods, pattern)))


def _list_short_periods(timeline: Timeline) -> list[int]:
    return [round(period) for period in timeline.periods if 2 <= period <= MAX_SHORT_PERIOD]


def _is_autoregression_enough(model: Autoregression) -> bool:
    """Return whether the series is clearly exponential, or is short and scatters about a constant level."""
    if not model.is_identified:
        return False
    reverts_to_mean = not model.terms.trend and -1 < model.fit.beta[1] < _MAX_REVERTING_COEFFICIENT
    is_short = len(model.y.values) < _SHORT_SERIES_LENGTH
    return (is_short and reverts_to_mean) or model.growth_z_score() > _EXPONENTIAL_Z_THRESHOLD


def _predict_by_autoregression(
    model: Autoregression, steps: int, bootstrap: bool, trend_notes: list[str], num_draws: int, rng: np.random.Generator
) -> _Prediction:
    """Forecast `steps` values by a fitted autoregression, with `num_draws` samples of its coefficients and its noise.

    The samples come from the `bootstrap`, or else from the regression's confidence distribution. The result also has
    the plug-in forecast (at the estimates), a backtest on the series' past, and notes for the user, among them the
    `trend_notes`.
    """
    notes = [*check_explosion(model, steps), *suggest_lags(model), *trend_notes]
    if bootstrap:
        coefficients, noise_levels = bootstrap_parameters(model, num_draws, rng)
    else:
        coefficients, noise_levels = model.fit.draw_parameters(num_draws, rng)
    sampled_forecasts, plug_in = model.predict(steps, coefficients, noise_levels, rng)

    # `predict` has left out the samples that explode.
    kept_draws = len(sampled_forecasts.means)
    exploding_fraction = 1 - kept_draws / num_draws
    if exploding_fraction >= _MIN_REPORTED_EXPLODING_FRACTION:
        notes.append(f"{exploding_fraction:.1%} of the samples explode within {steps} steps, and are left out.")

    # The horizon is long if it exceeds a fixed fraction of the series' length. For a random walk, the intervals then
    # contain the outcome less often than they claim ("undercover").
    is_far_ahead = steps > max(1, len(model.y.values) / _SERIES_LENGTH_PER_NEAR_STEP)
    if not bootstrap and is_far_ahead and may_be_random_walk(model):
        notes.append("This may be a random walk. Later steps then undercover, except with `bootstrap=True`.")

    # Backtest a model with the same lags, trend and season. Its first forecast sees `initial_history_length` values.
    trend_and_season = model.terms
    forecaster = _make_autoregression_forecaster(model.lags, trend_and_season, steps, _QUICK_BACKTEST_DRAWS)
    initial_history_length = _first_backtest_length(model.lags, trend_and_season)
    backtest_result = _measure_coverage(forecaster, model.y, steps, initial_history_length)

    return _Prediction(
        futures=sampled_forecasts, plug_in=plug_in, terms=trend_and_season, notes=notes, backtest=backtest_result
    )


def _predict_by_model_average(
    autoregression: Autoregression,
    steps: int,
    trend: bool | str,
    season: int | str | None,
    calendar_periods: Sequence[int],
    longer_seasons: Seasons,
    num_draws: int,
    rng: np.random.Generator,
) -> _Prediction:
    """Forecast `steps` values by an average over smoothing models, each weighted by its posterior probability.

    `autoregression` is a preliminary fit to the series, which suggests a season. `trend` and `season` are the user's
    arguments, and `longer_seasons` have been subtracted from the series. The most probable smoothing model alone is
    used for the backtest, and for the plug-in forecast, which treats the estimated parameters as exact.
    """
    y = autoregression.y

    is_season_given = not is_auto(season)

    candidate_periods = {autoregression.terms.season}
    if not is_season_given:
        candidate_periods.add(find_likely_period(y.values, calendar_periods))
        candidate_periods.add(find_clear_period(y.values, MAX_SHORT_PERIOD))

    # Drop None. If no period is left, use the period 1, which `compute_model_posterior` reads as no season.
    periods = sorted(period for period in candidate_periods if period)
    if not periods:
        periods = [1]  # The period 1 stands for no season.

    # None tries models both with and without a trend.
    has_trend = None if is_auto(trend) else bool(trend)
    models, weights = compute_model_posterior(y, has_trend, periods, is_season_given)
    best_index = int(np.argmax(weights))

    # The seasons of the noise come first, or else they would pass for its drift.
    residuals = compute_residuals(y, models[best_index])
    y = _add_seasonal_noise(y, residuals, models[best_index].period, longer_seasons)
    forgetting_factor = choose_forgetting_factor(y, models[best_index])
    models = [model._replace(forgetting_factor=forgetting_factor) for model in models]
    best_model = models[best_index]

    sampled_forecasts = _sample_model_average(y, steps, models, favor_walks_with_drift(models, weights), num_draws, rng)

    # With no draws, `sample_model_forecasts` returns only the forecast at the estimates. `Futures` makes it a
    # distribution.
    plug_in = Futures(*sample_model_forecasts(y, best_model, steps, num_draws=0, rng=rng), y.future_noise(steps))

    notes = []

    # The z-score counts the standard errors by which the first lag's coefficient exceeds 1.
    if autoregression.growth_z_score() > _GROWTH_Z_THRESHOLD:
        notes.append("The series has grown ever faster. If you expect that to go on, forecast its logarithms.")

    # Backtest: forecast from earlier points of the series, and count how often the intervals cover what followed.
    forecaster = _make_smoothing_forecaster(best_model, steps)
    initial_history_length = _first_backtest_length(autoregression.lags, best_model.terms)
    backtest_result = _measure_coverage(forecaster, y, steps, initial_history_length)
    return _Prediction(
        futures=sampled_forecasts, plug_in=plug_in, terms=best_model.terms, notes=notes, backtest=backtest_result
    )


def _sample_model_average(
    y: Observations, steps: int, models: list[Smoothing], weights: np.ndarray, num_draws: int, rng: np.random.Generator
) -> Futures:
    """Draw futures of the series y from smoothing models, each in proportion to its weight.

    Systematic sampling picks a few models that stand for all of them with little error, so that few have to be fitted.
    """
    count = min(_MAX_SAMPLED_MODELS, num_draws)
    picked = np.searchsorted(np.cumsum(weights), (np.arange(count) + 0.5) / count)
    model_of_draw = picked[np.arange(num_draws) % count]

    all_means = []
    all_responses = []
    for index, model_draws in zip(*np.unique(model_of_draw, return_counts=True), strict=True):
        means, responses = sample_model_forecasts(y, models[index], steps, model_draws, rng)
        all_means.append(means[1:])  # The first row is for the estimate.
        all_responses.append(responses[1:])
    return Futures(np.vstack(all_means), np.vstack(all_responses), y.future_noise(steps))


def _collect_forecast_notes(model: Autoregression, prediction: _Prediction) -> list[str]:
    """Warn of outliers in the residuals of the `model`, and of a failed backtest. Return these warnings."""
    notes = []
    residuals = model.fit.residuals
    robust_deviation = column_scales(residuals).scale  # an estimate of the standard deviation that resists outliers

    # Outliers inflate the standard deviation above its robust estimate.
    if model.has_noise and residuals.std() > _OUTLIER_DEVIATION_RATIO * robust_deviation:
        outlier_index = model.times[np.argmax(np.abs(residuals))]
        notes.append(
            f"Outliers, such as y[{outlier_index}], set the width of the intervals: replace them, or take logarithms."
        )
        warn_user(notes[-1])

    if prediction.backtest is not None and prediction.backtest.failure:
        failure = prediction.backtest.failure
        notes.append(f"Do not trust the intervals: {failure}. Try `trend`, `season`, other `lags`, or logarithms.")
        warn_user(notes[-1])
    return notes


# ---- the backtest ----------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class Backtest(Outcome):
    """How often prediction intervals of a `level` covered the outcome, in this many `forecasts` of the past.

    `held` has the fraction for each step, and then that for their total. `plug_in_held` has the same for the intervals
    that trust their estimates.
    """

    level: float
    forecasts: int
    held: Float[np.ndarray, " steps+1"]
    plug_in_held: Float[np.ndarray, " steps+1"]

    @property
    def failure(self) -> str:
        """A sentence that reports significantly low coverage of the intervals, or an empty string.

        A binomial test is applied to the intervals for the first step, and to the intervals for the total of all steps.
        """
        coverages = self.held  # There is one entry for each step, and a last entry for the total.
        steps = len(coverages) - 1

        # The totals of consecutive forecasts overlap, so they are dependent. Only totals that are half a horizon apart
        # count as independent trials.
        forecast_count = self.forecasts
        independent_totals = forecast_count if steps == 1 else 2 * forecast_count // steps
        tests = [("step 1", coverages[0], forecast_count), ("the total", coverages[-1], independent_totals)]
        for name, coverage, trials in tests:
            # `bdtr` is the distribution function of the binomial distribution.
            p_value = scipy.special.bdtr(round(coverage * trials), trials, self.level)
            if p_value < _BACKTEST_P_VALUE and coverage < self.level - _COVERAGE_TOLERANCE:
                return f"in the backtest, {100 * self.level:g}% intervals for {name} covered {coverage:.0%}"
        return ""

    def __str__(self) -> str:
        if self.forecasts < _MIN_BACKTEST_FORECASTS:
            return TOO_SHORT_FOR_BACKTEST
        opening = f"In {self.forecasts} backtest forecasts, {100 * self.level:g}% intervals covered"
        first = f"{self.held[0]:.0%} (plug-in: {self.plug_in_held[0]:.0%})"
        total = f"{self.held[-1]:.0%} (plug-in: {self.plug_in_held[-1]:.0%})"
        steps = len(self.held) - 1
        if steps == 1:
            return f"{opening} {first}."
        return f"{opening}\n{first} for step 1, {total} for the total."


def backtest(
    y: ArrayLike,
    steps: int = 1,
    *,
    lags: int | Sequence[int] = 1,
    trend: bool | str = "auto",
    season: int | str | None = "auto",
    level: float = 0.9,
    window: int | None = None,
) -> Backtest:
    """Measure how often an autoregression's prediction intervals would have covered the known values of a series.

    A forecast is made from each point of the series, using only the values before it. In a long series, only the last
    200 points are used. Forecasts of several steps overlap, so their coverage is less certain than their number
    suggests.

    This function tests only the autoregression. For the average over models, see `Forecast.backtest`.

    **Arguments:**
    - `y`, `steps`, `lags`: as for `forecast`.
    - `trend`, `season`: as for `forecast`. `"auto"` is decided once, from the last `window` values.
    - `level`: the nominal coverage of the intervals.
    - `window`: the number of past values that each forecast sees. By default a forecast sees all earlier values, and
      the first forecast sees five more values than the model needs.

    **Raises:** `InputError` as `forecast` does, and if the time series leaves nothing to forecast.
    """
    timeline, steps, lag_array = _check_series(y, steps, lags)
    series, period, _ = _complete_series(timeline, lag_array, season, finds_long_periods=False)
    if window is None:
        terms, _ = choose_trend_and_season(series, lag_array, trend, season)
        initial_history_length = _first_backtest_length(lag_array, terms)
    else:
        check_count("window", window, min_series_length(lag_array))
        initial_history_length = int(window)
        terms, _ = choose_trend_and_season(series[-initial_history_length:], lag_array, trend, season)

    observations = Observations(series, np.isnan(timeline.values), noise=np.ones(len(series)))
    residuals = fit_autoregression(observations, lag_array, terms, is_preliminary=True).residuals
    observations = _add_seasonal_noise(observations, residuals, period, Seasons((), np.zeros(len(series))))

    forecaster = _make_autoregression_forecaster(lag_array, terms, steps, _BACKTEST_DRAWS)
    coverage = _measure_coverage(
        forecaster, observations, steps, initial_history_length, is_sliding=window is not None, level=level
    )
    if coverage is None:
        # No forecast could be made: the series is too short, or the model fits its early values exactly.
        expected = f"at least {initial_history_length + steps}, with noise in the first {initial_history_length}"
        raise InputError("y", got=f"{len(series)} values", expected=expected)
    return coverage


def _measure_coverage(
    forecaster: _Forecaster,
    y: Observations,
    steps: int,
    first_length: int,
    *,
    is_sliding: bool = False,
    level: float = 0.9,
) -> Backtest | None:
    """Forecast the series `y` from many points of its past, and count how often the intervals cover what followed.

    `forecaster(past, rng)` returns two distributions of the next `steps` values. The first includes parameter
    uncertainty, and the second (plug-in) does not.

    The first forecast sees `first_length` values. If `is_sliding` is set, every forecast sees that many recent values.
    Otherwise each sees all earlier values. Gaps are no outcomes. Return None if no forecast could be made.
    """
    rng = np.random.default_rng(0)
    lower_tail, upper_tail = compute_interval_tails(level)
    cdf_rows = []
    outcomes = np.where(y.is_gap, np.nan, y.values)
    known_counts = np.cumsum(~y.is_gap)
    ends = np.arange(first_length, len(outcomes) - steps + 1)
    ends = ends[~y.is_gap[ends] & (known_counts[ends - 1] >= first_length)]
    for end in ends[-_MAX_BACKTEST_FORECASTS:].tolist():
        start = end - first_length if is_sliding else 0
        try:
            full_forecast, plug_in_forecast = forecaster(y.window(start, end), rng)
        except InputError:  # A user would have got no forecast here.
            continue
        outcome = outcomes[end : end + steps]

        # `cdf` returns steps + 1 numbers: one for each step, and one for the sum over the steps.
        cdf_rows.append([full_forecast.cdf(outcome), plug_in_forecast.cdf(outcome)])
    if not cdf_rows:
        return None

    # The shape is (forecasts, 2, steps + 1). An interval covers the outcome if its cdf value lies between the two
    # tails.
    cdf_values = np.array(cdf_rows)
    covered_counts = np.sum((lower_tail <= cdf_values) & (cdf_values <= upper_tail), axis=0)
    with np.errstate(invalid="ignore"):  # A step whose outcomes are all gaps has the coverage NaN.
        coverage, plug_in_coverage = covered_counts / np.sum(~np.isnan(cdf_values), axis=0)
    return Backtest(level, len(cdf_values), coverage, plug_in_coverage)


def _make_autoregression_forecaster(lags: Lags, terms: Terms, steps: int, draws: int) -> _Forecaster:
    """Make a function that fits an autoregression to a part of a series, and forecasts the steps after it."""

    def forecaster(past: Observations, rng: np.random.Generator) -> tuple[Futures, Futures]:
        if np.count_nonzero(~past.is_gap) < min_series_length(lags):
            raise InputError("y", got="a window of gaps", expected="one with known values")
        model = fit_autoregression(past, lags, terms)
        return model.predict(steps, *model.fit.draw_parameters(draws, rng), rng)

    return forecaster


def _make_smoothing_forecaster(model: Smoothing, steps: int) -> _Forecaster:
    """Make a function that fits a smoothing model to a part of a series, and forecasts the steps after it."""

    def forecaster(past: Observations, rng: np.random.Generator) -> tuple[Futures, Futures]:
        if not np.ptp(past.values[~past.is_gap]):
            raise InputError("y", got="a constant series", expected="one with some noise")
        start = np.flatnonzero(~past.is_gap)[-_MAX_BACKTEST_PAST:][0]
        recent = past.window(start, len(past.values))
        means, responses = sample_model_forecasts(recent, model, steps, _QUICK_BACKTEST_DRAWS // 5, rng)
        noise = past.future_noise(steps)
        return Futures(means[1:], responses[1:], noise), Futures(means[:1], responses[:1], noise)

    return forecaster


def _first_backtest_length(lags: Lags, terms: Terms) -> int:
    """Return how many values the first forecast of a backtest sees: five more than the model needs."""
    return min_series_length(lags) + terms.num_coefficients + 5


def _check_series(y: ArrayLike, steps: int, lags: int | Sequence[int] | str) -> tuple[Timeline, int, Lags]:
    """Check the user's series, number of steps and lags. Return them, with the lags as an ascending array.

    A single number k stands for the lags 1 to k. A string is refused.
    """
    check_count("steps", steps, 1)
    check_fits_in_memory("steps", steps, 64.0 * steps, "fewer")  # for a few arrays of their times
    timeline = read_timeline(y, int(steps))
    series = timeline.values[~np.isnan(timeline.values)]

    # Several lags may come as a Python sequence or as an array.
    if isinstance(lags, Sequence) or np.ndim(lags):
        check_counts("lags", lags, 1)
        lag_array = np.unique(np.asarray(lags, int))
    else:
        check_count("lags", lags, 1)

        # Refuse a huge number before building its array. The stricter limit that the message states is enforced below.
        if lags > len(series):
            raise InputError("lags", got=lags, expected=f"fewer than half of the series' {len(series)} values")
        lag_array = np.arange(1, int(lags) + 1)

    # The regression of each value on its lagged values needs more equations (rows) than coefficients.
    if len(series) < min_series_length(lag_array):
        expected = f"at least {min_series_length(lag_array)} for {lags=}, so that there are more rows than coefficients"
        raise InputError("y", got=f"{len(series)} values", expected=expected)
    return timeline, int(steps), lag_array
