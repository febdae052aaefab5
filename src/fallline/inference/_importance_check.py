"""Judge a fitted guide by the importance weights p(x, z) / q(z) of its draws.

The weights are constant if the guide is the posterior, and have a heavy tail if it is too narrow. The shape k̂ of a
generalized Pareto distribution measures that tail. While it is light, the weights also correct the guide's moments.

Source: Y. Yao, A. Vehtari, D. Simpson and A. Gelman, *Yes, but Did It Work?: Evaluating Variational Inference*, ICML
2018. The estimate of k̂ is that of J. Zhang and M. A. Stephens, Technometrics 51 (2009).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import scipy
from jaxtyping import Float

__all__ = ["GuideCheck", "check_guide", "estimate_pareto_shape"]

_MAX_PARETO_SHAPE = 0.7  # above which no practical number of draws makes importance sampling reliable
_MIN_TAIL_VALUES = 20  # A discrete or an exact guide has fewer different weights in its tail, and they are bounded.
_GRID_SIZE = 40  # of Zhang and Stephens' quadrature, who advise 20 plus the root of the tail's length
_MAX_LOG_RANGE = 600.0  # of the tail's weights, so that they stay within float64

# The noise of the training alone gives the log weights about this variance for each latent value. In many dimensions
# that makes k̂ large, although each marginal is right.
_NOISE_VARIANCE = 0.05
_MAX_QUADRATIC_DIMENSION = 50  # A larger quadratic form has too many terms to be fitted to a few thousand draws.

# Errors of the moments count from these sizes on, in the guide's standard deviations.
_MAX_MEAN_ERROR = 0.25
_MAX_WIDTH_RATIO = 1.25
_PAIR_MARGIN = 5.0  # standard errors, which chance does not reach among the thousands of pairs of entries

_ADVICE = "use a guide with correlations (AutoMultivariateNormal) or with other tails, or reparametrize the model"


class GuideCheck(NamedTuple):
    """The Pareto shape k̂ of the weights, what they show to be wrong with the guide, and whether its means hold."""

    pareto_k: float
    warnings: tuple[str, ...] = ()
    has_reliable_means: bool = True


def check_guide(
    log_weights: Float[np.ndarray, "draws rows"], values: Mapping[str, np.ndarray], dimension: float
) -> GuideCheck:
    """Judge a guide by draws from it.

    **Arguments:**
    - `log_weights`: one column, or one for each independent row of the data. Then the median row is judged.
    - `values`: entries of the continuous sites, by name, with a row for each draw.
    - `dimension`: the number of latent values on which a weight depends.
    """
    if not np.isfinite(log_weights).all():
        warning = "the guide draws values at which the model's log density is not finite"
        return GuideCheck(math.inf, (warning,), has_reliable_means=False)

    pareto_k = float(np.median([estimate_pareto_shape(column) for column in log_weights.T]))

    # In many dimensions a guide that is too wide has a large k̂ too, although its weights are bounded.
    wide_site = next((name for name, draws in values.items() if _is_too_wide(draws, log_weights.sum(axis=1))), None)
    too_wide = wide_site and f"the guide is too wide for the posterior of {wide_site!r}; train its scale, or longer"
    if pareto_k > _MAX_PARETO_SHAPE:
        if not too_wide and np.median(log_weights.var(axis=0)) <= _NOISE_VARIANCE * dimension:
            return GuideCheck(pareto_k, _describe_lacking_correlation(log_weights, values))
        evidence = f"its importance weights have a Pareto k of {pareto_k:.2f}, above {_MAX_PARETO_SHAPE}"
        is_normal = _lacks_only_correlations(log_weights, values, dimension)

        # A guide can miss one tail of a skewed posterior, and still have the larger deviation.
        fault = (
            "is too narrow for the posterior" if is_normal else "misses a tail, and its deviations may err either way"
        )
        return GuideCheck(pareto_k, (too_wide or f"the guide {fault}: {evidence}; {_ADVICE}",), is_normal)
    if log_weights.shape[1] > 1:
        return GuideCheck(pareto_k)

    weights = scipy.special.softmax(log_weights[:, 0])
    errors = {name: _bound_moment_errors(draws, weights) for name, draws in values.items()}
    for name, (mean_error, _) in errors.items():
        if mean_error > _MAX_MEAN_ERROR:
            warning = f"by importance weights, the guide's mean of {name!r} is at least {mean_error:.2g} deviations off"
            return GuideCheck(pareto_k, (f"{warning}; {_ADVICE}",), has_reliable_means=False)
    for name, (_, width_ratio) in errors.items():
        if width_ratio > _MAX_WIDTH_RATIO:
            warning = f"the guide is too narrow: the posterior of {name!r} is at least {width_ratio:.2g} times as wide"
            return GuideCheck(pareto_k, (f"{warning}; {_ADVICE}",))
    return GuideCheck(pareto_k)


def _is_too_wide(draws: Float[np.ndarray, "draws entries"], log_weights: Float[np.ndarray, " draws"]) -> bool:
    """Whether the weights fall significantly with the squared normal scores s² of a site's entries.

    A guide that is r times too wide has the log weights (1 − r²) s² / 2. At an optimum of the ELBO this slope is 0.
    """
    squares = np.sum(_compute_normal_scores(draws) ** 2, axis=1)
    if not np.ptp(squares):
        return False
    (slope, _), covariance = np.polyfit(squares - squares.mean(), log_weights, 1, cov=True)
    return bool(1 - 2 * (slope + 3 * np.sqrt(covariance[0, 0])) > _MAX_WIDTH_RATIO**2)


def _describe_lacking_correlation(
    log_weights: Float[np.ndarray, "draws rows"], values: Mapping[str, np.ndarray]
) -> tuple[str, ...]:
    """Return a warning if two entries are strongly correlated in the posterior, but not in the guide.

    Among hundreds of well fitted values, such a pair hardly raises the variance of the log weights. But its partial
    correlation ρ adds ρ s t to them, for the normal scores s and t. Both are then 1/√(1 − ρ²) times too narrow.
    """
    if log_weights.shape[1] > 1 or not values:
        return ()
    scores = _compute_normal_scores(np.column_stack(list(values.values())))
    centered = log_weights - log_weights.mean()
    correlations = np.abs(scores.T @ (centered * scores)) / len(scores)
    are_independent_in_guide = np.abs(scores.T @ scores) / len(scores) < _PAIR_MARGIN / math.sqrt(len(scores))
    strongest = np.max(correlations * are_independent_in_guide, axis=1)

    margin = _PAIR_MARGIN * centered.std() / math.sqrt(len(scores))
    if strongest.max() - margin <= math.sqrt(1 - _MAX_WIDTH_RATIO**-2):
        return ()
    names = [name for name, draws in values.items() for _ in draws.T]
    site = names[np.argmax(strongest)]
    return (f"the guide is too narrow: it lacks a strong correlation in the posterior of {site!r}; {_ADVICE}",)


def _compute_normal_scores(draws: Float[np.ndarray, "draws entries"]) -> Float[np.ndarray, "draws entries"]:
    """Map each column's mid-ranks to normal quantiles. Importing `scipy.stats` for the ranks would take a second."""
    scores = np.empty(draws.shape)
    for index, column in enumerate(draws.T):
        _, groups, counts = np.unique(column, return_inverse=True, return_counts=True)
        mid_ranks = np.cumsum(counts) - counts / 2
        scores[:, index] = scipy.special.ndtri(mid_ranks[groups] / len(draws))
    return scores


def _lacks_only_correlations(
    log_weights: Float[np.ndarray, "draws rows"], values: Mapping[str, np.ndarray], dimension: float
) -> bool:
    """Whether the log weights are a quadratic form in the normal scores of the draws, up to the training's noise.

    The posterior is then a normal distribution with the guide's center, however much wider it is.
    """
    if log_weights.shape[1] > 1 or not values or dimension > _MAX_QUADRATIC_DIMENSION:
        return False
    scores = _compute_normal_scores(np.column_stack(list(values.values())))
    first, second = np.triu_indices(scores.shape[1])
    terms = np.column_stack([np.ones(len(scores)), scores[:, first] * scores[:, second]])
    coefficients, _, rank, _ = np.linalg.lstsq(terms, log_weights)
    residual_variance = np.sum((log_weights - terms @ coefficients) ** 2) / (len(terms) - rank)
    return bool(residual_variance <= _NOISE_VARIANCE * dimension)


def estimate_pareto_shape(log_weights: Float[np.ndarray, " draws"]) -> float:
    """Fit a generalized Pareto distribution to the 3√n largest of n weights. Return its shape, or 0 without a tail."""
    tail_length = int(3 * math.sqrt(len(log_weights)))
    largest = np.sort(log_weights)[-tail_length - 1 :]
    if largest[-1] - largest[0] > _MAX_LOG_RANGE:
        return math.inf
    excesses = np.expm1(largest[largest > largest[0]] - largest[0])
    if len(np.unique(excesses)) < _MIN_TAIL_VALUES:
        return 0.0

    # Given θ = −shape / scale, the most likely shape is the mean of log(1 − θ x). Average θ by its profile likelihood.
    levels = (np.arange(_GRID_SIZE) + 0.5) / _GRID_SIZE
    thetas = 1 / excesses[-1] + (1 - levels**-0.5) / (3 * np.quantile(excesses, 0.25))
    shapes = np.log1p(-np.outer(thetas, excesses)).mean(axis=1)
    log_likelihoods = len(excesses) * (np.log(-thetas / shapes) - shapes - 1)
    theta = scipy.special.softmax(log_likelihoods) @ thetas
    return float(np.log1p(-theta * excesses).mean())


def _bound_moment_errors(
    draws: Float[np.ndarray, "draws entries"], weights: Float[np.ndarray, " draws"]
) -> tuple[float, float]:
    """Bound from below how far the normalized weights move a mean of a site, and by what factor they widen it."""
    draws = draws[:, np.ptp(draws, axis=0) > 0]
    if not draws.size:
        return 0.0, 1.0
    scores = (draws - draws.mean(axis=0)) / draws.std(axis=0)

    # The largest of m errors is about √(2 log m) standard errors by chance, and one more is allowed.
    allowance = 1 + math.sqrt(2 * math.log(scores.shape[1]))

    def bound_weighted_mean(terms: np.ndarray) -> np.ndarray:
        """Return a lower confidence bound on the magnitude of each column's weighted mean."""
        means = weights @ terms
        return np.abs(means) - allowance * np.sqrt(weights**2 @ (terms - means) ** 2)

    mean_error = bound_weighted_mean(scores).max()

    # Absolute deviations vary less under heavy weights than squared ones.
    width_ratio = bound_weighted_mean(np.abs(scores - weights @ scores) / np.abs(scores).mean(axis=0)).max()
    return float(mean_error), float(width_ratio)
