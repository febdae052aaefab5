"""Statistical tests of a linear DAG: which edges are significant, and whether the errors have equal variances."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

import numpy as np
from jaxtyping import Float, Int
from scipy.special import chdtrc, stdtrit

from .order import Order

__all__ = ["EXPECTED_FALSE_EDGES", "choose_test_level", "describe_unequal_errors", "fit_significant_weights"]

EXPECTED_FALSE_EDGES = 0.1  # in the whole graph; the level of each t test is this divided by the number of pairs
_MAX_TEST_LEVEL = 0.05  # the customary level, for graphs with very few pairs
_BARTLETT_LEVEL = 1e-3  # a low level, since a rejection makes the result a failure
_MAX_HARMLESS_RATIO = 1.25  # of standard deviations: a long table proves such a ratio, but it seldom reverses an edge


def choose_test_level(variable_count: int) -> float:
    """Return the significance level for one edge, with Bonferroni's correction for the number of pairs."""
    pair_count = max(variable_count * (variable_count - 1) / 2, 1)
    return min(EXPECTED_FALSE_EDGES / pair_count, _MAX_TEST_LEVEL)


def fit_significant_weights(covariance: Float[np.ndarray, "d d"], order: Order, rows: int) -> Float[np.ndarray, "d d"]:
    """Regress each variable on those of its predecessors in `order` that pass a t test, and return the weights.

    `covariance` was estimated from `rows` samples. A regression on all predecessors would have large errors where
    these are correlated; one on the true parents has not.
    """
    d = len(order)
    deviations = np.sqrt(np.diagonal(covariance))
    correlations = covariance / deviations / deviations[:, None]

    level = choose_test_level(d)

    # The regressions use the correlations, so their coefficients are those of standardized variables.
    standardized_weights = np.zeros((d, d))
    for position in range(1, d):
        child = order[position]
        parents, coefficients = _eliminate_backward(correlations, order[: position + 1], rows, level)
        standardized_weights[parents, child] = coefficients

    # Undo the standardization: the weight of the edge i → j is multiplied by σⱼ / σᵢ.
    return standardized_weights * deviations / deviations[:, None]


def _eliminate_backward(
    correlations: Float[np.ndarray, "d d"], variables: Int[np.ndarray, " k"], rows: int, level: float
) -> tuple[Int[np.ndarray, " parents"], Float[np.ndarray, " parents"]]:
    """Regress the last of `variables` on the others, and drop the weakest predictor until all pass a t test.

    The two-sided test has the significance `level`, for `rows` samples.

    Return the remaining predictors and their standardized coefficients.
    """
    precision = np.linalg.inv(correlations[np.ix_(variables, variables)])
    while len(variables) > 1:
        # r² is the squared partial correlation of each predictor with the response.
        r_squared = precision[-1, :-1] ** 2 / (precision[-1, -1] * np.diagonal(precision)[:-1])
        weakest = int(np.argmin(r_squared))

        # The test statistic is t² = dof r² / (1 − r²). The comparison avoids the division.
        dof = max(rows - len(variables), 1)
        critical_t = stdtrit(dof, level / 2)
        is_significant = dof * r_squared[weakest] > critical_t**2 * (1 - r_squared[weakest])
        if is_significant:
            break

        # The precision matrix of the remaining variables is a Schur complement.
        remaining = np.arange(len(variables)) != weakest
        column = precision[remaining, weakest]
        precision = precision[np.ix_(remaining, remaining)] - np.outer(column, column) / precision[weakest, weakest]
        variables = variables[remaining]

    # With the precision matrix P and the response y last, the coefficient of predictor i is −P_yi / P_yy.
    return variables[:-1], -precision[-1, :-1] / precision[-1, -1]


def describe_unequal_errors(
    variances: Float[np.ndarray, " d"], order: Order, rows: int, names: Sequence[Hashable]
) -> list[str]:
    """Return a warning if Bartlett's test rejects that all residuals have one variance, and otherwise an empty list.

    `variances` holds each variable's mean squared residual over `rows` samples, after a regression on its
    predecessors in `order`.
    """
    # A variable's position in the order is the number of its predictors. Each of them, and the mean, costs its residual
    # one degree of freedom.
    predictor_counts = np.argsort(order)
    dof = rows - 1.0 - predictor_counts
    unbiased_variances = variances * rows / dof
    pooled_variance = dof @ unbiased_variances / dof.sum()

    # Bartlett's statistic, divided by his correction, follows a χ² distribution if the variances are equal.
    statistic = dof.sum() * np.log(pooled_variance) - dof @ np.log(unbiased_variances)
    test_dof = max(len(order) - 1, 1)
    correction = 1 + (np.sum(1 / dof) - 1 / dof.sum()) / (3 * test_dof)
    p_value = chdtrc(test_dof, statistic / correction)  # the upper tail of χ²

    # A long table can prove even a harmless difference, so the ratio must also be large enough to matter.
    deviation_ratio = np.sqrt(unbiased_variances.max() / unbiased_variances.min())
    if p_value < _BARTLETT_LEVEL and deviation_ratio > _MAX_HARMLESS_RATIO:
        noisiest = names[int(np.argmax(unbiased_variances))]
        quietest = names[int(np.argmin(unbiased_variances))]
        return [
            f"X: the data contradict the assumption of equal errors: in these units, those of column {noisiest!r} are "
            f"{deviation_ratio:.3g} times those of column {quietest!r}. The directions of the edges are not to be "
            "trusted"
        ]
    return []
