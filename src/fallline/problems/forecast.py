"""Forecast a time series, with intervals that include the uncertainty of the parameters.

    f(x) = mean over t of (yₜ − x₀ − Σₖ xₖ yₜ₋ₖ)²

for the standardized series: the fraction of its variance that its past leaves open. The minimum is known in closed
form, and the run starts there. The forecast and its check are those of `inference.forecast`, wherever a run ends.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from ..core.errors import check_count
from ..core.objectives.residuals import Residuals
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..data.packaged import nile
from ..inference import forecasting
from ..solvers.trust_region import trust_region
from .instance import FanChart, Images, Instance, OutputFile, OutputTable, as_default_float, override_termination

__all__ = ["forecast"]

_FIRST_NILE_YEAR = 1871


def forecast(
    data: str | None = None,
    column: str | None = None,
    ahead: int = 6,
    lags: Any = None,
    level: float = 0.9,
    bootstrap: bool = False,
    time: str | bool | None = None,
    read: Mapping[str, Any] | None = None,
) -> Instance:
    """Forecast the next values of a series and their total, and backtest the coverage of the intervals.

    **Arguments:**
    - `data`: a table with a row for each time. By default the yearly flow of the Nile.
    - `column`: the name of the series; by default the last column of numbers.
    - `ahead`: the number of steps to forecast.
    - `lags`: the number of earlier values on which a value depends, or a list of their lags, such as `1,12,13` for
      months with a season. By default the forecast is an average over models.
    - `level`: the probability of the intervals.
    - `bootstrap`: correct the bias of least squares, for a short series near a random walk. The check is made without
      it.
    - `time`: the column that orders the rows, or False for the order of the file. By default the first one with dates,
      or one with a name such as `year`.
    - `read`: options of the table reader (`fallline.data.options.TableOptions`), such as `{"decimal": "comma"}`.

    **Raises:** `InputError` for a file that cannot be used, an unknown column, and as `inference.forecast` does.
    """
    import pandas as pd

    check_count("ahead", ahead, 1)
    if data is None:
        name = "the Nile's yearly flow"
        y = nile()
        time_name = "year"
        readings = ()
        times = _FIRST_NILE_YEAR + np.arange(len(y))
    else:
        from ..data.series import read_series
        from ..data.table import read_table

        table = read_table(str(data), read, "--data")
        series = read_series(table, None if column is None else str(column), time)
        name = f"{series.name} in {series.read_summary.file}"
        y = series.values
        time_name = series.time_column
        readings = (series.read_summary,)
        times = series.times

    dated = pd.Series(y, pd.Index(times, name="time"))
    prediction = forecasting.forecast(dated, ahead, lags="auto" if lags is None else lags, bootstrap=bootstrap)
    y = prediction.record
    times = np.asarray(prediction.times)
    percent = f"{100 * level:g}%"
    summary = {
        step: f"{median}, {percent} from {low} to {high}"
        for step, (median, low, high) in prediction.table(level).items()
    }

    backtest = prediction.backtest
    is_exact = forecasting.EXACT_SERIES_NOTE in prediction.notes
    backtest_words = [] if is_exact else str(backtest or forecasting.TOO_SHORT_FOR_BACKTEST).split()
    summary["check"] = " ".join([*backtest_words, *prediction.notes])

    standardized = (y - y.mean()) / (y.std() or 1.0)
    lagged_values, targets = forecasting.build_lagged_regression(standardized, prediction.lags)
    design = np.column_stack([np.ones(len(lagged_values)), lagged_values])

    def view(x0: Array, x: Array) -> Images:
        """Show the series and its forecast, with and without the uncertainty of the parameters."""
        assert prediction.plug_in is not None
        intervals = {percent: prediction.interval(level), f"{percent} by plug-in": prediction.plug_in.interval(level)}
        return {name: FanChart(y, np.asarray(prediction.median()), intervals, times, time_name)}

    def outputs(x: Array) -> dict[str, OutputFile]:
        """Tabulate the median and the interval of each step."""
        header = ["step", time_name, "median", f"lower {percent}", f"upper {percent}"]
        numbers = map(np.asarray, (prediction.median(), *prediction.interval(level)))
        sheet = OutputTable(header, [np.arange(1, ahead + 1), _format_times(times[len(y) :]), *numbers])
        return {"forecast.csv": OutputFile("the forecast of each step with its interval", sheet)}

    def judge(solution: Solution) -> Solution:
        failure = backtest and backtest.failure
        return override_termination(solution, Ending.POOR_FIT, failure) if failure else solution

    return Instance(
        # This sigma turns half the sum of the squared residuals into their mean.
        problem=Residuals(
            _predict, as_default_float(design), as_default_float(targets), sigma=(len(targets) / 2) ** 0.5
        ),
        start=lambda key: jnp.asarray(as_default_float(np.linalg.lstsq(design, targets)[0])),
        description=f"The next {ahead} values of {name}, from {len(y)}. Method: {prediction.algorithm}.",
        answer="the coefficients of least squares; the value is the unexplained fraction of the variance",
        measure=lambda x: summary,
        view=view,
        solver=trust_region(),
        judge=judge,
        readings=readings,
        outputs=outputs,
    )


def _predict(x: Array, design: Array) -> Array:
    return design @ x


def _format_times(times: np.ndarray) -> list[str]:
    """Write dates or numbers as text."""
    from ..data.dates import format_dates

    return format_dates(times)
