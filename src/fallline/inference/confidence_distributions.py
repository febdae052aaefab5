"""Prediction with confidence: prediction intervals with nominal coverage, also from few observations.

The usual prediction takes the estimate θ̂ for the truth, and is too narrow. A confidence distribution H says what else
θ may be: its quantiles are confidence limits. The prediction averages over it,

    Q(y*) = ∫ F(y*; θ) dH(θ; y)

| observations | θ is drawn as | Q |
|---|---|---|
| normal, σ known | μ = ȳ + σZ/√n | normal with variance σ²(1 + 1/n) |
| normal | σ² = (n − 1)S²/χ²ₙ₋₁, then μ as above | Student's t with scale S √(1 + 1/n) |
| exponential | λ ~ Gamma(n, rate Σy) | Lomax |
| uniform from 0 | θ = max y / U^(1/n) | flat up to max y, then a power law |
| Poisson | λ ~ Gamma(Σy + ½, rate n) | negative binomial |
| binomial | p ~ Beta(successes + ½, failures + ½) | beta-binomial |
| regression (`ConfidenceRegressor`) | σ² = RSS/χ²ₙ₋ₚ, β = β̂ + σ (XᵀX)^(−½) Z | Student's t |
| autoregression (`forecast`) | as in a regression on the past, or by bootstrap | an average of normals |
| any (`Predictive`) | `likelihood_draws`, `bootstrap_draws`, a posterior | an average |

Source: J. Shen, R. Y. Liu and M. Xie, *Prediction with Confidence: A General Framework for Predictive Inference*,
Journal of Statistical Planning and Inference 195 (2018).

Guarantee: Q(Y*) is uniform over the joint distribution of past and future observations: exactly for normal, exponential
and uniform observations and for regressions, otherwise as the sample grows. Intervals for counts exceed their nominal
coverage, since their ends are integers. Nothing is promised for one given sample, or if the family is wrong.

Departures: the table was derived from the framework and checked by simulation; the paper's own examples were not at
hand. `forecast` leaves out explosive parameter samples, and says how many.

Use it where a model is plausible and the sample is short. With hundreds of rows and no trust in any model, conformal
intervals are the safer choice. All of it runs on the host in float64, and nothing is compiled.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple, cast

import jax
import numpy as np
import scipy
from jax.flatten_util import ravel_pytree
from jax.typing import DTypeLike
from jaxtyping import Array, PRNGKeyArray, PyTree, Scalar
from numpy.typing import ArrayLike

from ..core.arrays import inputs, trees
from ..core.errors import (
    InputError,
    call_or_raise_input_error,
    check_choice,
    check_count,
    check_positive,
    summarize_error,
    warn_user,
)
from ..parts.generators import generator
from .predictive import FrozenDistribution, Predictive, check_num_draws

__all__ = ["bootstrap_draws", "confidence_distributions", "likelihood_draws"]
_WARNING_P_VALUE = 1e-3  # Below this, a warning says that a sample is not of its family, or not independent.
_MAX_STANDARD_ERRORS = 0.1  # An estimate may be this far from the minimum of its negative log likelihood.


class _NextObservationDistributions(NamedTuple):
    """Three distributions of the next observation.

    `conditional` is the family at each draw of its parameter, `exact` is their average in closed form, and `plug_in` is
    the family at the estimate, as a single draw.
    """

    conditional: FrozenDistribution
    exact: FrozenDistribution
    plug_in: FrozenDistribution


def confidence_distributions(
    y: ArrayLike,
    family: str = "normal",
    *,
    futures: int | None = None,
    sigma: float | None = None,
    trials: int | None = None,
    draws: int = 10_000,
    key: PRNGKeyArray | int = 0,
) -> Predictive:
    """Compute the distribution of the next observation after a sample of independent ones.

    **Arguments:**
    - `y`: the sample, of shape (n,), or many samples, of shape (…, n).
    - `family`: `"normal"`, `"exponential"` (waiting times), `"uniform"` (from 0), `"poisson"` or `"binomial"`.
    - `futures`: the number of future observations to predict. If given, the result gets a last axis of this length. Use
      `total` on the result for the sum of these observations, or `rvs` for joint samples.
    - `sigma`: the standard deviation of normal observations, if it is known.
    - `trials`: the number of trials behind each binomial count; 1 by default.
    - `draws`, `key`: the number of random draws of the parameter, and their key or seed. Only `total` and `rvs` use
      the draws. Everything else has a closed form.

    **Returns:** a `Predictive` of shape (…) or (…, futures). If `y` is a single sample, there is a warning when its
    values clearly do not fit `family` or are not independent.

    **Raises:** `InputError` for observations that the family cannot have, or for a sample from which no scale can
    be estimated.

    **Example:** A 90% prediction interval for the next of five measurements.

    ```pycon
    >>> import fallline as fl
    >>> prediction = fl.inference.confidence_distributions([9.8, 10.4, 10.1, 9.6, 10.3])
    >>> print("{:.2f} to {:.2f}".format(*prediction.interval(0.9)))
    9.25 to 10.83
    ```
    """
    if hasattr(y, "columns"):  # Each row of a table would be taken for a sample.
        raise InputError("y", got=f"a table of shape {np.shape(y)}", expected="one of its columns")
    y = np.atleast_1d(inputs.as_float64("y", y, "a sample of numbers, of shape (n,) or (…, n)"))
    check_choice("family", family, _PREDICTOR_BY_FAMILY)

    known_parameters = _read_known_parameters(family, sigma=sigma, trials=trials)
    if futures is not None:
        check_count("futures", futures, 1)
    check_num_draws("draws", draws, y[..., 0].size * (futures or 1))

    # Each sample in y gets `draws` random values of the unknown parameter.
    rng = generator(key, "confidence_distributions")
    draws_shape = (int(draws), *y.shape[:-1])

    # The result has three distributions of the next observation:
    # - one at each drawn parameter;
    # - `exact`, the mixture over the parameter in closed form;
    # - `plug_in`, which treats the estimated parameter as the true one, and is kept for comparison.
    distributions = _PREDICTOR_BY_FAMILY[family](y, rng, draws_shape, **known_parameters)
    if y.ndim == 1:
        _warn_if_family_rejected(y, family, distributions.plug_in, rng)
    if futures is not None:
        # Give each of the three a last axis of length `futures`.
        distributions = _NextObservationDistributions(
            *(_repeat_parameters(distribution, int(futures)) for distribution in distributions)
        )

    at_drawn_parameters, exact, plug_in = distributions
    return Predictive(at_drawn_parameters, exact=exact, plug_in=Predictive(plug_in))


def _read_known_parameters(family: str, *, sigma: float | None, trials: int | None) -> dict[str, float]:
    """Return the parameters that the user gave, by name. Raise an `InputError` if one belongs to another family."""
    known_parameters: dict[str, float] = {}
    for name, value, required_family in (("sigma", sigma, "normal"), ("trials", trials, "binomial")):
        if value is None:
            continue
        if family != required_family:
            raise InputError(
                name, got=trees.describe_array(value), expected=f"None, unless the family is {required_family}"
            )
        known_parameters[name] = value
    return known_parameters


def _repeat_parameters(distribution: FrozenDistribution, count: int) -> FrozenDistribution:
    """Return the distribution with its parameters repeated `count` times along a new last axis."""
    parameters = [np.repeat(np.expand_dims(parameter, -1), count, -1) for parameter in distribution.args]
    return distribution.dist(*parameters)


# ---- the families ----------------------------------------------------------------------------------
# Each function takes samples y along the last axis, and draws the family's parameter in an array of shape `size`.


def _predict_normal(
    y: np.ndarray, rng: np.random.Generator, size: tuple[int, ...], sigma: float | None = None
) -> _NextObservationDistributions:
    """Predict the next observation after a normal sample `y`, which lies along the last axis.

    The standard deviation is `sigma`, or unknown if `sigma` is None. For n observations with the mean ȳ and the
    standard deviation s, the parameters are drawn in arrays of the shape `size` as

        σ = s √((n − 1)/χ²ₙ₋₁),    μ = ȳ + σ Z/√n,    for a standard normal Z.

    Return three distributions: N(μ, σ²) at the draws (`conditional`), the closed form of their mixture (`exact`), and
    the normal distribution at the estimates (`plug_in`).
    """
    n = y.shape[-1]
    mean = y.mean(-1)
    if sigma is None:
        if not np.ptp(y, axis=-1).all():
            raise InputError(
                "y", got=f"a sample of {n} without two numbers that differ", expected="more of them, or `sigma`"
            )
        deviation = y.std(-1, ddof=1)
        drawn_deviations = deviation * np.sqrt((n - 1) / rng.chisquare(n - 1, size))
        exact = scipy.stats.t(n - 1, mean, deviation * np.sqrt(1 + 1 / n))
    else:
        check_positive("sigma", sigma)
        deviation = sigma
        drawn_deviations = float(sigma)
        exact = scipy.stats.norm(mean, float(sigma) * np.sqrt(1 + 1 / n))

    drawn_means = mean + drawn_deviations * rng.standard_normal(size) / np.sqrt(n)
    return _NextObservationDistributions(
        conditional=scipy.stats.norm(drawn_means, drawn_deviations),
        exact=exact,
        plug_in=scipy.stats.norm(mean[None], deviation),
    )


def _predict_exponential(
    y: np.ndarray, rng: np.random.Generator, size: tuple[int, ...]
) -> _NextObservationDistributions:
    """Predict the next of exponential waiting times y. Their rate is drawn from Gamma(n, rate Σy)."""
    _check_observations(y, y > 0, "waiting times above 0")
    n = y.shape[-1]
    total = y.sum(-1)
    return _NextObservationDistributions(
        conditional=scipy.stats.expon(0, total / rng.gamma(n, size=size)),
        exact=scipy.stats.lomax(n, 0, total),
        plug_in=scipy.stats.expon(0, total[None] / n),
    )


def _predict_uniform(y: np.ndarray, rng: np.random.Generator, size: tuple[int, ...]) -> _NextObservationDistributions:
    """Predict the next of observations y that are uniform from 0. Their upper end is drawn as max y / U^(1/n)."""
    _check_observations(y, y > 0, "numbers above 0")
    n = y.shape[-1]
    largest = y.max(-1)
    return _NextObservationDistributions(
        conditional=scipy.stats.uniform(0, largest / rng.power(n, size)),
        exact=_next_uniform_family()(n, 0, largest),
        plug_in=scipy.stats.uniform(0, largest[None]),
    )


def _predict_poisson(y: np.ndarray, rng: np.random.Generator, size: tuple[int, ...]) -> _NextObservationDistributions:
    """Predict the next of Poisson counts y. Their rate is drawn from Gamma(Σy + ½, rate n)."""
    _check_observations(y, (y >= 0) & (y % 1 == 0), "whole numbers of at least 0")
    n = y.shape[-1]
    total = y.sum(-1)
    return _NextObservationDistributions(
        conditional=scipy.stats.poisson(rng.gamma(total + 0.5, size=size) / n),
        exact=scipy.stats.nbinom(total + 0.5, n / (n + 1)),
        plug_in=scipy.stats.poisson(total[None] / n),
    )


def _predict_binomial(
    y: np.ndarray, rng: np.random.Generator, size: tuple[int, ...], trials: int = 1
) -> _NextObservationDistributions:
    """Predict the next of binomial counts y. Their probability is drawn from Beta(successes + ½, failures + ½)."""
    check_count("trials", trials, 1)
    _check_observations(y, (y >= 0) & (y <= trials) & (y % 1 == 0), f"whole numbers from 0 to {trials=}")
    trials = int(trials)
    alpha = y.sum(-1) + 0.5
    beta = (trials - y).sum(-1) + 0.5
    return _NextObservationDistributions(
        conditional=scipy.stats.binom(trials, rng.beta(alpha, beta, size)),
        exact=scipy.stats.betabinom(trials, alpha, beta),
        plug_in=scipy.stats.binom(trials, y.mean(-1)[None] / trials),
    )


_PREDICTOR_BY_FAMILY: dict[str, Callable[..., _NextObservationDistributions]] = {
    "normal": _predict_normal,
    "exponential": _predict_exponential,
    "uniform": _predict_uniform,
    "poisson": _predict_poisson,
    "binomial": _predict_binomial,
}


@functools.cache
def _next_uniform_family() -> Callable[..., FrozenDistribution]:
    """Return the SciPy family of the next uniform observation divided by the largest of the n before it.

    Its density is flat up to 1, where the distribution function is n/(n + 1), and a power law beyond. The class is made
    on first use, because `scipy.stats` loads slowly.
    """

    def cdf(self: object, x: np.ndarray, n: np.ndarray) -> np.ndarray:
        return (n * np.minimum(x, 1) + 1 - np.maximum(x, 1) ** -n) / (n + 1)

    def quantile(self: object, q: np.ndarray, n: np.ndarray) -> np.ndarray:
        return np.where(q <= n / (n + 1), q * (n + 1) / n, ((1 - q) * (n + 1)) ** (-1 / n))

    def moment(self: object, order: int, n: np.ndarray) -> np.ndarray:
        return np.where(n > order, n / np.maximum(n - order, 1) / (order + 1), np.inf)

    family = type("AfterUniform", (scipy.stats.rv_continuous,), {"_cdf": cdf, "_ppf": quantile, "_munp": moment})
    return family(a=0)  # `a` is the lower end of the support.


def _check_observations(y: np.ndarray, is_allowed: np.ndarray, expected: str) -> None:
    """Raise an `InputError` that shows the first observation which is not allowed, if there is one."""
    if not is_allowed.all():
        raise InputError("y", got=f"{y[~is_allowed][0]:g} at {np.argwhere(~is_allowed)[0].tolist()}", expected=expected)


# ---- checks of the model ---------------------------------------------------------------------------


def _warn_if_family_rejected(
    y: np.ndarray, family: str, fitted_distribution: FrozenDistribution, rng: np.random.Generator
) -> None:
    """Warn if tests show that the sample y is not from `fitted_distribution`, or not independent."""
    p_values = {
        family: min(_kolmogorov_p_value(y, fitted_distribution, rng), _dispersion_p_value(y, fitted_distribution)),
        "independent": _serial_correlation_p_value(y),
    }
    for assumption, p_value in p_values.items():
        if p_value < _WARNING_P_VALUE:
            warn_user(f"y: the sample does not look {assumption} (p = {p_value:.1g}), so its intervals may undercover")


def _kolmogorov_p_value(y: np.ndarray, fitted_distribution: FrozenDistribution, rng: np.random.Generator) -> float:
    """Return the p-value of Kolmogorov's test of the sample y against a distribution; 1 for fewer than five values.

    A count is spread uniformly over its jump of the distribution function. That the distribution was fitted to y only
    makes the p-value larger.
    """
    is_discrete = isinstance(fitted_distribution.dist, scipy.stats.rv_discrete)
    jumps = fitted_distribution.dist.pmf(y, *fitted_distribution.args) if is_discrete else 0.0
    uniforms = fitted_distribution.cdf(y) - jumps * rng.random(len(y))
    _, p_value = scipy.stats.kstest(uniforms, "uniform")
    return cast("float", p_value) if len(y) >= 5 else 1.0


def _dispersion_p_value(y: np.ndarray, fitted_distribution: FrozenDistribution) -> float:
    """Return the p-value of Fisher's test for more variance in the sample y than the fitted distribution allows.

    The statistic is about χ² for normal observations, and for counts with enough variance. Otherwise the result is 1.
    """
    n = len(y)
    variance = fitted_distribution.var().item()
    is_discrete = isinstance(fitted_distribution.dist, scipy.stats.rv_discrete)
    is_applicable = n * variance >= 10 if is_discrete else fitted_distribution.dist.name == "norm"
    if not is_applicable or n <= 1:
        return 1.0
    return scipy.special.chdtrc(n - 1, n * y.var() / variance)


def _serial_correlation_p_value(y: np.ndarray) -> float:
    """Return the p-value of a test for neighbors whose ranks are alike, as in a series with a trend or a memory."""
    centered_ranks = scipy.stats.rankdata(y) - (len(y) + 1) / 2
    products = centered_ranks[1:] * centered_ranks[:-1]
    return scipy.special.ndtr(-products.sum() / (np.linalg.norm(products) or 1))


# ---- draws for any model ---------------------------------------------------------------------------


def likelihood_draws(
    loss: Callable[..., Scalar], estimate: PyTree, *, args: tuple = (), draws: int = 10_000, key: PRNGKeyArray | int = 0
) -> PyTree:
    """Draw parameters from the normal approximation around a maximum-likelihood estimate.

    The covariance is the inverse of the observed information, which is the Hessian of the negative log-likelihood.

    **Arguments:**
    - `loss`: `loss(parameters, *args)`, the negative log-likelihood in JAX, *summed* over the observations. Write it
      in an unbounded parameterization, such as the logarithm of a scale.
    - `estimate`: its minimizer, any pytree of arrays: `fallline.minimize(loss, x0).x`.

    **Returns:** a pytree like `estimate`, in float64, each leaf with a first axis of `draws`.

    **Raises:** `InputError` if the estimate is no minimum, or if the data leave some direction open.
    """
    parameters, _ = inputs.split_parameters(estimate, name="estimate")
    flat, unravel = ravel_pytree(parameters)
    check_num_draws("draws", draws, flat.size)
    rng = generator(key, "likelihood_draws")

    def gradient_and_hessian(vector: Array) -> tuple[Array, Array]:
        gradient_of = jax.grad(lambda point: loss(unravel(point), *args))
        return gradient_of(vector), jax.jacfwd(gradient_of)(vector)

    derivatives = jax.jit(gradient_and_hessian)
    gradient, information = call_or_raise_input_error("loss", "a likelihood", lambda: derivatives(flat))
    covariance_root = _covariance_root(
        np.asarray(gradient, np.float64), np.asarray(information, np.float64), flat.dtype
    )
    samples = np.asarray(flat) + rng.standard_normal((int(draws), flat.size)) @ covariance_root
    return _unflatten_rows(samples, parameters)


def _unflatten_rows(rows: np.ndarray, template: PyTree) -> PyTree:
    """Convert rows of flat parameters to a pytree like `template`, with a leading axis of rows in each leaf.

    Unlike the inverse from `ravel_pytree`, this function keeps the dtype of `rows`.
    """
    leaves, structure = jax.tree.flatten(template)
    leaf_ends = np.cumsum([leaf.size for leaf in leaves])
    blocks = np.split(rows, leaf_ends[:-1], axis=1)
    stacked_leaves = [block.reshape(-1, *leaf.shape) for block, leaf in zip(blocks, leaves, strict=True)]
    return jax.tree.unflatten(structure, stacked_leaves)


def _covariance_root(gradient: np.ndarray, information: np.ndarray, dtype: DTypeLike) -> np.ndarray:
    """Return a matrix R such that RᵀR is the inverse of the observed `information`, the Hessian of the loss.

    Raise an `InputError` unless `gradient` and `information`, which were computed in `dtype`, are those of a strict
    minimum.
    """
    expected = "a strict minimum of `loss`: `certify` tells more"
    scales = np.sqrt(np.abs(np.diag(information)))
    if not (np.isfinite(information).all() and scales.all()):
        raise InputError("estimate", got="a point where the information is 0 or not finite", expected=expected)

    # With a diagonal of ones, the test for singularity does not depend on the units of the parameters.
    eigenvalues, eigenvectors = np.linalg.eigh(information / np.outer(scales, scales))
    if eigenvalues[0] <= 10 * np.finfo(dtype).eps * eigenvalues[-1]:
        got = f"a point where the scaled information has eigenvalue {eigenvalues[0]:.2g}"
        raise InputError("estimate", got, expected)
    root = (eigenvectors / np.sqrt(eigenvalues)).T / scales

    # This is the distance to the minimum by Newton's method, in standard errors. The negation also rejects NaN.
    newton_step_length = np.linalg.norm(root @ gradient)
    if not newton_step_length <= _MAX_STANDARD_ERRORS:
        raise InputError(
            "estimate", got=f"a point {newton_step_length:.2g} standard errors from the minimum", expected=expected
        )
    return root


def bootstrap_draws(
    fit: Callable[[np.ndarray], PyTree], y: ArrayLike, *, draws: int = 2000, key: PRNGKeyArray | int = 0
) -> PyTree:
    """Draw the parameters of any estimator by the basic bootstrap.

    Let θ̂ be the estimate from all rows, and θ* the estimate from resampled rows. Each draw is 2θ̂ − θ*.

    **Arguments:**
    - `fit`: a function from rows to a pytree of parameters. Use unbounded parameters, such as the logarithm of a scale.
      The rows are a NumPy array, even if `y` is a table.
    - `y`: independent observations, of shape (n, …). With fewer than about thirty, the intervals are too narrow.

    **Returns:** a pytree like that of `fit`, in float64, each leaf with a first axis of `draws`.

    **Raises:** `InputError` for fewer than two rows, or if `fit` fails or returns what is not finite.
    """
    rows = np.atleast_1d(inputs.as_float64("y", y, "observations of shape (n, …)"))
    if len(rows) < 2:
        raise InputError("y", got="one row", expected="at least two")
    check_num_draws("draws", draws, 1)
    rng = generator(key, "bootstrap_draws")

    try:
        estimate = fit(rows)
        resampled_estimates = [fit(rng.choice(rows, len(rows))) for _ in range(int(draws))]
        stacked = jax.tree.map(lambda *leaves: np.array(leaves, np.float64), estimate, *resampled_estimates)
    except Exception as error:
        raise InputError(
            "fit", got=f"what fails with {summarize_error(error)}", expected="a function from rows to numbers"
        ) from error
    if not all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(stacked)):
        raise InputError("fit", got="estimates that are not finite", expected="finite ones, also where rows repeat")

    # Row 0 of each leaf is the estimate θ̂, and the other rows are the resampled estimates θ*.
    return jax.tree.map(lambda leaf: 2 * leaf[0] - leaf[1:], stacked)
