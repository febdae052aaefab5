"""Forecasts of a series by an autoregression, averaged over the confidence distribution of its parameters.

    yₜ = c + Σₖ φₖ yₜ₋ₖ + σ εₜ,   k in `lags`,  εₜ standard normal

For given parameters and the record's last values, each future value is normal, and so is their total. The means follow
the recursion without noise; the variance of step h is σ² Σ_{j<h} ψⱼ², where ψ is the response to one shock.
`confidence_distributions` has source and guarantee.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import scipy
from jaxtyping import Float

from ..core.errors import InputError, check_count, check_counts, check_flag, warn
from ..core.inputs import as_float64
from ..parts.generators import generator
from .predictive import Predictive, check_draws, tails
from .regression import Regression, regression

__all__ = ["TOO_SHORT", "Backtest", "Forecast", "backtest", "forecast", "lagged"]

TOO_SHORT = "The record is too short to try ten such forecasts in its own past."
_GROWTH = 10  # a fitted model that explodes is followed until it has multiplied a shock by this
_WILD = 100  # a draw is left out if its response to a shock gets this many times as large as the fitted model's
_ORIGINS, _DRAWS = 200, 2000  # the most forecasts of a backtest, and the draws of each


class _Futures(NamedTuple):
    """For each draw of the parameters the means of the steps, and the response σψ to a shock."""

    means: Float[np.ndarray, "draws steps"]
    responses: Float[np.ndarray, "draws steps"]

    def of_steps(self) -> tuple[Any, Any]:
        """Mean and standard deviation of each step."""
        return self.means, np.hypot.accumulate(self.responses, axis=1)

    def of_total(self) -> tuple[Any, Any]:
        """Mean and standard deviation of the sum of the steps."""
        return self.means.sum(1), np.linalg.norm(np.cumsum(self.responses, axis=1), axis=1)

    def cdf(self, y: Any) -> Float[np.ndarray, " steps+1"]:
        """Q at each step's value and at their sum. It spares a backtest the making of SciPy's distributions."""
        means, spreads = map(np.column_stack, zip(self.of_steps(), self.of_total(), strict=True))
        return scipy.special.ndtr((np.append(y, y.sum()) - means) / spreads).mean(0)


class Forecast(Predictive):
    """The `Predictive` of the next steps of a series, of shape (steps,). Print it.

    `interval()` has the ends for each step, `total().interval()` those of their sum, and `rvs` draws whole paths.
    `plug_in` is the usual forecast, which trusts its estimates. `notes` says in words what speaks against the model.
    """

    def __init__(self, futures: _Futures, record: Any, lags: Any, notes: Sequence[str] = (), plug_in: Any = None):
        super().__init__(scipy.stats.norm(*futures.of_steps()), plug_in=plug_in)
        self._futures, self.record, self.lags, self.notes = futures, record, lags, tuple(notes)

    def rvs(self, size: int, *, key: Any = 0) -> Float[np.ndarray, "size steps"]:
        """Paths of the series, each with one draw of the parameters."""
        check_draws("size", size, steps := self.shape[0])
        random = generator(key, "rvs")
        chosen = random.integers(self.draws, size=int(size))
        paths, responses = (array[chosen] for array in self._futures)
        for step in range(steps):
            paths[:, step:] += random.standard_normal((len(paths), 1)) * responses[:, : steps - step]
        return paths

    def _sum(self) -> Any:
        return scipy.stats.norm(*self._futures.of_total())

    def table(self, level: float = 0.9) -> dict[str, list[str]]:
        """Median, lower and upper end for each step and for the total, written with the digits that matter."""
        q = np.array([0.5, *tails(level)])
        table = np.vstack([self.ppf(q[:, None]).T, self.total().ppf(q)])
        decimals = max(0, 2 - math.floor(math.log10(table[0, 2] - table[0, 1])))
        names = [*(f"step {step}" for step in range(1, len(table))), "total"]
        return {name: [f"{x:z.{decimals}f}" for x in row] for name, row in zip(names, table, strict=True)}

    def __str__(self) -> str:
        rows = {"": ["median", "90% from", "to"], **self.table()}
        width = max(len(cell) for row in rows.values() for cell in row) + 2
        lines = [f"{name:8}" + "".join(cell.rjust(width) for cell in row) for name, row in rows.items()]
        if self.plug_in is not None:
            try:
                lines.append(str(backtest(self.record, self.shape[0], lags=self.lags)))
            except InputError:
                lines.append(TOO_SHORT)
        return "\n".join([*lines, *self.notes])


def forecast(
    y: Any, steps: int = 1, *, lags: Any = 1, bootstrap: bool = False, draws: int = 10_000, key: Any = 0
) -> Forecast:
    """Intervals for the next values of a series, and for their total, that allow for a short record.

    **Arguments:**
    - `y`: the record, of shape (n,), at equal distances in time, the oldest first. Take the logarithm of what grows by
      a share each step.
    - `steps`: how far ahead.
    - `lags`: on how many earlier values one depends, or on which: `(1, 12, 13)` for months with a season.
    - `bootstrap`: draw the parameters by resampling the residuals, which also corrects the bias of least squares.
    - `draws`, `key`: how many draws of the parameters, and their key or seed.

    **Returns:** a `Forecast`. Printed, it also says how often such intervals held in the record's own past; that
    check is always made without the bootstrap.

    **Raises:** `InputError` for a record that is too short or has no noise, and for more steps than a series that
    explodes allows. Within that horizon a warning says that it explodes.
    """
    y, steps, lags = _checked(y, steps, lags)
    check_flag("bootstrap", bootstrap)
    check_draws("draws", draws, steps + (len(y) if bootstrap else lags[-1]))
    fit, random = _fit(y, lags), generator(key, "forecast")
    notes = [*_explosion(fit, lags, steps), *_missed_lag(fit, lags)]
    drawn = _bootstrap(y, lags, fit, int(draws), random) if bootstrap else fit.draw(int(draws), random)
    futures, plug_in = _futures(y, steps, lags, fit, *drawn)
    if (wild := 1 - len(futures.means) / draws) >= 0.001:
        notes.append(f"{wild:.1%} of the draws explode within {steps} steps, and are left out.")
    if y.min() >= 0 and (below := futures.cdf(np.zeros(steps)).max()) > 0.05:
        notes.append(f"The record is never negative, the forecast up to {below:.0%} of the time: try its square roots.")
    if not bootstrap and steps > max(1, len(y) / 20) and _may_wander(fit):
        notes.append("This may be a random walk. Later steps then hold too seldom, except with `bootstrap=True`.")
    return Forecast(futures, y, lags, notes, Forecast(plug_in, y, lags))


@dataclasses.dataclass(frozen=True)
class Backtest:
    """How often intervals of a `level` held in `forecasts` trials: for each step, then for the total."""

    level: float
    forecasts: int
    held: Float[np.ndarray, " steps+1"]
    plug_in_held: Float[np.ndarray, " steps+1"]

    def __str__(self) -> str:
        if self.forecasts < 10:
            return TOO_SHORT
        first, total = (f"{self.held[i]:.0%} (plug-in: {self.plug_in_held[i]:.0%})" for i in (0, -1))
        said = f"In {self.forecasts} forecasts of the record's own past, {100 * self.level:g}% intervals held"
        return f"{said} {first}." if len(self.held) == 2 else f"{said}\n{first} for step 1, {total} for the total."


def backtest(y: Any, steps: int = 1, *, lags: Any = 1, level: float = 0.9, window: int | None = None) -> Backtest:
    """Forecast a record's own past, each time from what came before, and count how often the intervals held.

    `y`, `steps` and `lags` are those of `forecast`. Each forecast sees the last `window` values, or else all earlier
    ones, from five more than the model needs. At most the last 200 are made. Forecasts of several steps overlap, so
    their shares are less certain than their number suggests.

    **Raises:** `InputError` as `forecast` does, and if the record leaves nothing to forecast.
    """
    (y, steps, lags), (low, high) = _checked(y, steps, lags), tails(level)
    if window is not None:
        check_count("window", window, _shortest(lags))
    first, random, found = int(window or _shortest(lags) + 5), np.random.default_rng(0), []
    for end in range(first, len(y) - steps + 1)[-_ORIGINS:]:
        past = y[end - first if window else 0 : end]
        try:
            fit = _fit(past, lags)
            both = _futures(past, steps, lags, fit, *fit.draw(_DRAWS, random))
        except InputError:  # there would have been no forecast
            continue
        found.append([futures.cdf(y[end : end + steps]) for futures in both])
    if not found:
        raise InputError("y", f"{len(y)} values", f"at least {first + steps}, with noise in the first {first}")
    return Backtest(level, len(found), *np.mean((low <= np.array(found)) & (np.array(found) <= high), axis=0))


def lagged(y: Any, lags: Any) -> tuple[Float[np.ndarray, "rows lags"], Float[np.ndarray, " rows"]]:
    """The earlier values of each value that has all of them, and these values. `lags` ascend."""
    return y[np.arange(lags[-1], len(y))[:, None] - lags], y[lags[-1] :]


def _fit(y: Any, lags: Any) -> Regression:
    fit = regression(*lagged(y, lags))
    if fit.sigma <= 1e-14 * np.abs(y).max():
        raise InputError("y", "a series that its own past explains exactly", "one with some noise")
    if len(fit.root) <= len(lags):
        raise InputError("y", "a series whose earlier values are constant or repeat exactly", "one with more noise")
    return fit


def _run(start: Any, lags: Any, phis: Any, shocks: Any) -> Float[np.ndarray, "draws steps"]:
    """Continue `start` by yₜ = Σₖ φₖ yₜ₋ₖ + shockₜ, for each row of `phis` and `shocks`."""
    series = np.vstack([np.tile(start[:, None], len(phis)), shocks.T])
    for t in range(len(start), len(series)):
        series[t] += np.sum(phis.T * series[t - lags], axis=0)
    return series[len(start) :].T


def _futures(y: Any, steps: int, lags: Any, fit: Regression, betas: Any, sigmas: Any) -> tuple[_Futures, _Futures]:
    """What follows the record for the draws that do not explode, and for the estimate."""
    betas, sigmas = np.vstack([fit.beta, betas]), np.vstack([fit.sigma, sigmas])
    phis = betas[:, 1:]
    with np.errstate(over="ignore", invalid="ignore"):
        means = _run(y[-lags[-1] :], lags, phis, np.outer(betas[:, 0] - phis @ fit.center, np.ones(steps)))
        responses = _run(np.zeros(lags[-1]), lags, phis, sigmas * (np.arange(steps) == 0))
        growth = np.abs(responses / sigmas).max(1)
        kept = 1 + np.flatnonzero(growth[1:] <= min(_WILD * growth[0], 1e50))
    if not len(kept):
        raise InputError("steps", steps, "fewer: all draws of the autoregression explode")
    return _Futures(means[kept], responses[kept]), _Futures(means[:1], responses[:1])


def _bootstrap(y: Any, lags: Any, fit: Regression, draws: int, random: np.random.Generator) -> tuple[Any, Any]:
    """Draws of β and σ: the estimates are as far from them as estimates from simulated records are from the fit."""
    start, phi, count = y[: lags[-1]], fit.beta[1:], len(fit.residuals)
    noise = random.choice(fit.residuals, (draws, count)) * np.sqrt(count / fit.freedom)
    betas, sigmas = [], []
    for rest in _run(start, lags, np.tile(phi, (draws, 1)), fit.beta[0] - phi @ fit.center + noise):
        again = regression(*lagged(np.append(start, rest), lags))
        if again.sigma > 1e-6 * fit.sigma:  # not where all residuals that were drawn are the same
            beta = np.append(again.design(fit.center[None]) @ again.beta, again.beta[1:])
            betas.append(fit.beta - (beta - fit.beta) * fit.sigma / again.sigma)
            sigmas.append(fit.sigma**2 / again.sigma)
    return np.reshape(betas, (-1, len(fit.beta))), np.reshape(sigmas, (-1, 1))


def _explosion(fit: Regression, lags: Any, steps: int) -> list[str]:
    """Say so if the fitted model explodes, and refuse steps beyond its horizon."""
    polynomial = np.zeros(lags[-1] + 1)
    polynomial[0], polynomial[lags] = 1, -fit.beta[1:]
    growth = np.abs(np.roots(polynomial)).max()
    if growth <= 1:
        return []
    horizon = 1 + int(math.log(_GROWTH) / math.log(growth))
    said = f"The fitted autoregression explodes, by {100 * (growth - 1):.3g}% a step"
    if steps > horizon:
        raise InputError("steps", steps, f"at most {horizon}. {said}: forecast logarithms or differences instead")
    warn(note := f"{said}; it allows {horizon} steps.")
    return [note]


def _may_wander(fit: Regression) -> bool:
    """Whether Σₖ φₖ is above ½, and may be 1 by Dickey and Fuller's test at 5%. Least squares makes it too small."""
    return bool(1 - fit.beta[1:].sum() < min(0.5, 2.86 * fit.sigma * float(np.linalg.norm(fit.root[:, 1:].sum(1)))))


def _missed_lag(fit: Regression, lags: Any) -> list[str]:
    """Name the lag at which the residuals are most alike, if by 3.5 standard errors or more."""
    errors, count = fit.residuals / np.linalg.norm(fit.residuals), len(fit.residuals)
    alike = {k: errors[k:] @ errors[:-k] for k in range(1, min(count // 2, 60)) if k not in lags}
    lag = max(alike, key=lambda k: abs(alike[k]), default=None)
    if lag is None or abs(alike[lag]) < 3.5 / math.sqrt(count):
        return []
    better = ",".join(map(str, sorted({*lags, lag, *(lags + lag)})))  # the earlier error has lags of its own
    return [f"Errors {lag} steps apart have correlation {alike[lag]:.2f}: try the lags {better}."]


def _shortest(lags: Any) -> int:
    """The least record that has more rows than the model has coefficients."""
    return int(lags[-1]) + len(lags) + 2


def _checked(y: Any, steps: Any, lags: Any) -> tuple[np.ndarray, int, np.ndarray]:
    y = as_float64("y", y, "a series of numbers, of shape (n,)", ndim=1)
    check_count("steps", steps, 1)
    if isinstance(lags, Sequence) or np.ndim(lags):
        check_counts("lags", lags, 1)
        listed = np.unique(np.asarray(lags, int))
    else:
        check_count("lags", lags, 1)
        if lags > len(y):
            raise InputError("lags", lags, f"fewer than half of the record's {len(y)} values")
        listed = np.arange(1, int(lags) + 1)
    if len(y) < _shortest(listed):
        expected = f"at least {_shortest(listed)} for {lags=}, so that there are more rows than coefficients"
        raise InputError("y", f"{len(y)} values", expected)
    return y, int(steps), listed
