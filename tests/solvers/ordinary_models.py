"""Ordinary statistical models on raw data, each written once for JAX and PyTorch, with an independent answer.

`losses(xp, w, rows)` gives the negative log-likelihood of each row. All data are exact in float32.
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import statsmodels.api as sm
from scipy import optimize, special, stats
from statsmodels.discrete.conditional_models import ConditionalLogit
from statsmodels.tools.numdiff import approx_hess

MODELS = {}
BATCH_ROWS = 200  # of a stream; a multiple of each group's size


class Model(NamedTuple):
    losses: Callable
    rows: tuple
    best: np.ndarray
    errors: np.ndarray
    start: np.ndarray | None = None  # zeros by default
    constraint: tuple | None = None  # a function of the weights, and its two limits


def model(build):
    MODELS[build.__name__] = functools.cache(lambda size: build(np.random.default_rng(0), size))


def exact(*arrays):
    return tuple(np.asarray(array, np.float32).astype(np.float64) for array in arrays)


def softplus(xp, z):
    return xp.logaddexp(z, 0 * z)


def logistic_losses(xp, w, rows):
    return softplus(xp, rows[0] @ w) - rows[1] * (rows[0] @ w)


def squared_errors(xp, w, rows):
    return xp.square(rows[0] @ w - rows[1]) / 2


def solve_by_scipy(losses, rows, truth, start=None):
    def total(w):
        return losses(np, w, rows).sum()

    best = optimize.minimize(total, truth, method="Nelder-Mead", options={"xatol": 1e-8, "maxfev": 5000}).x
    return Model(losses, rows, best, np.sqrt(np.diag(np.linalg.inv(approx_hess(best, total)))), start)


@model
def house_prices(random, size):
    x = np.c_[np.ones(size), random.integers(1990, 2020, size), random.lognormal(7.5, 0.3, size)]
    x, y = exact(x, x @ [-3e6, 1600, 90] + 3e4 * random.normal(size=size))
    fit = sm.OLS(y, x).fit()
    return Model(squared_errors, (x, y), fit.params, fit.bse)


@model
def loan_defaults(random, size):
    x = np.c_[np.ones(size), random.integers(2010, 2020, size), random.lognormal(10.5, 0.5, size)]
    x, y = exact(x, random.random(size) < special.expit(x @ [-242.5, 0.12, 2e-5]))
    fit = sm.Logit(y, x).fit(disp=False)
    return Model(logistic_losses, (x, y), fit.params, fit.bse)


@model
def poisson_panel(random, size):
    year, region = np.divmod(np.arange(size) % 160, 20)
    x = np.c_[2015 + year, np.eye(20)[region]]
    x, y = exact(x, random.poisson(2000 * np.exp(random.normal(size=20)[region] + 0.015 * year)))
    fit = sm.GLM(y, x, sm.families.Poisson()).fit()
    return Model(lambda xp, w, rows: xp.exp(rows[0] @ w) - rows[1] * (rows[0] @ w), (x, y), fit.params, fit.bse)


@model
def claim_amounts(random, size):
    x = np.c_[np.ones(size), random.integers(2000, 2024, size), random.integers(18, 80, size)]
    x, y = exact(x, random.exponential(np.exp(x @ [-52, 0.03, -0.01])))
    fit = sm.GLM(y, x, sm.families.Gamma(sm.families.links.Log())).fit(scale=1.0)
    return Model(lambda xp, w, rows: rows[1] * xp.exp(-(rows[0] @ w)) + rows[0] @ w, (x, y), fit.params, fit.bse)


@model
def party_choice(random, size):
    x = np.c_[np.ones(size), random.integers(18, 90, size), random.lognormal(10, 0.5, size)]
    party = (x @ [[0, 1, -1], [0, -0.02, 0.01], [0, 1e-5, 2e-5]] + random.gumbel(size=(size, 3))).argmax(1)
    x, chosen = exact(x, np.eye(3)[party, 1:])
    fit = sm.MNLogit(party, x).fit(disp=False)

    def losses(xp, w, rows):
        logits = rows[0] @ w.reshape(3, 2)
        return softplus(xp, xp.logaddexp(logits[:, 0], logits[:, 1])) - (rows[1] * logits).sum(1)

    return Model(losses, (x, chosen), fit.params.ravel(), fit.bse.ravel())


@model
def choice_sets(random, size):
    x = random.normal(size=(size, 3))
    x, chosen = exact(x, np.eye(4)[(x @ [1, -2, 0.5] + random.gumbel(size=size)).reshape(-1, 4).argmax(1)].ravel())
    fit = ConditionalLogit(chosen, x, groups=np.arange(size) // 4).fit(disp=False)

    def losses(xp, w, rows):
        utilities = (rows[0] @ w).reshape(-1, 4)
        return rows[1] * (xp.log(xp.exp(utilities).sum(1))[:, None] - utilities).reshape(-1)

    return Model(losses, (x, chosen), fit.params, fit.bse)


@model
def peer_effects(random, size):
    def losses(xp, w, rows):
        own = (rows[0] @ w[1:]).reshape(-1, 2)
        return xp.square((own + w[0] * own.mean(1)[:, None]).reshape(-1) - rows[1]) / 2

    x = random.normal(size=(size, 2))
    own = x @ [1, -0.5]
    y = own + 0.7 * own.reshape(-1, 2).mean(1).repeat(2) + random.normal(size=size)
    return solve_by_scipy(losses, exact(x, y), [0.7, 1, -0.5])


@model
def exponential_decay(random, size):
    t = np.linspace(0, 2, size)
    t, y = exact(t, 2 * np.exp(-t) + 0.05 * random.normal(size=size))
    best, covariance = optimize.curve_fit(lambda t, a, b: a * np.exp(b * t), t, y, [2, -1])
    errors = np.sqrt(np.diag(covariance))
    return Model(lambda xp, w, rows: (w[0] * xp.exp(w[1] * rows[0]) - rows[1]) ** 2, (t, y), best, errors)


@model
def dose_response(random, size):
    def losses(xp, w, rows):
        logits = w[0] * (rows[0] - w[1])
        return softplus(xp, logits) - rows[1] * logits

    dose = random.normal(size=size)
    return solve_by_scipy(losses, exact(dose, random.random(size) < special.expit(2 * dose - 1)), [2, 0.5])


@model
def temperatures(random, size):
    (y,) = exact(random.normal(290, 0.5, size))
    best, errors = np.array([y.mean(), np.log(y.std())]), np.array([y.std(), 0.5**0.5]) / size**0.5
    return Model(lambda xp, w, rows: w[1] + (rows[0] - w[0]) ** 2 * xp.exp(-2 * w[1]) / 2, (y,), best, errors)


@model
def censored_lifetimes(random, size):
    def losses(xp, w, rows):
        z = xp.exp(w[1]) * (xp.log(rows[0]) - w[0])
        return xp.exp(z) - (rows[0] < 1500) * (w[1] + z)

    return solve_by_scipy(losses, exact(np.minimum(1200 * random.weibull(1.5, size), 1500)), [7.1, 0.4])


@model
def heavy_tails(random, size):
    def losses(xp, w, rows):
        return w[2] + 2.5 * xp.log1p((rows[1] - w[0] - w[1] * rows[0]) ** 2 * xp.exp(-2 * w[2]) / 4)

    age = random.integers(20, 65, size)
    wage = 900 + 40 * age + 300 * stats.t.rvs(4, size=size, random_state=random)
    return solve_by_scipy(losses, exact(age, wage), [900, 40, 5.7])


@model
def waiting_times(random, size):
    def losses(xp, w, rows):
        short, long = (-((rows[0] - mean) ** 2) * xp.exp(-2 * w[2]) / 2 for mean in (w[0], w[1]))
        return w[2] + softplus(xp, w[3]) - xp.logaddexp(short, long + w[3])

    minutes = random.normal(np.where(random.random(size) < 0.35, 54, 80), 6)
    return solve_by_scipy(losses, exact(minutes), [54, 80, 1.8, 0.6], start=np.array([50.0, 90, 2, 0]))


@model
def constant_returns(random, size):
    x = np.c_[np.ones(size), random.integers(2000, 2020, size), random.normal([12, 6], 1, (size, 2))]
    x, y = exact(x, x @ [-38, 0.02, 0.35, 0.7] + 0.2 * random.normal(size=size))
    fit = sm.GLM(y, x).fit_constrained(([0, 0, 1, 1], 1))
    return Model(squared_errors, (x, y), fit.params, fit.bse, constraint=(lambda w: w[2:3] + w[3:], 1, 1))


@model
def monotone_warming(random, size):
    x = np.eye(20)[np.arange(size) % 20]
    x, y = exact(x, x @ np.linspace(290, 291, 20) + random.normal(size=size))
    best = optimize.isotonic_regression(y @ x / x.sum(0)).x
    return Model(squared_errors, (x, y), best, x.sum(0) ** -0.5, constraint=(lambda w: w[1:] - w[:-1], 0, np.inf))
