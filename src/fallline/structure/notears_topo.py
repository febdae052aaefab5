"""TOPO: learn a directed acyclic graph (DAG) by swapping variables in a topological order.

Solves

    min Q(W)   over DAGs W,   Q(W) = (1/2n) ‖X − XW‖²  or another score (`scores`)

where W_ij ≠ 0 is the edge i → j. Every DAG has a topological order π of the variables in which all edges lead forward,
and for a fixed order the best W is found by one regression for each variable. So the search is over orders:

    from a random order: each variable moves to its best position, until none moves,
        or the order by variance, if that is better
    loop:  W = argmin Q with edges forward in π
           of the pairs with i behind j, those with the smallest ∇h(|W|)_ij: exchange i and j where that lowers Q
           (several at once, if their intervals do not overlap)
    where nothing helps: look once at more pairs; then allow the edge with the largest gradient, if it closes no cycle

∇h_ij measures the paths from j to i, which i → j would close to cycles (`cycles`).

| paper              | here                                                                        |
|--------------------|-----------------------------------------------------------------------------|
| s_small, s_large   | `small`, `large`                                                            |
| n_large            | `searches`                                                                  |
| swap, insertions   | `moves`: "swap", "after" (j moves right behind i), "before" (i in front of j) |

Source: C. Deng, K. Bello, B. Aragam and P. Ravikumar, *Optimizing NOTEARS Objectives via Topological Swaps*, ICML 2023
(arXiv 2305.17277), with the defaults of the authors' code.

Guarantee: Q falls with every step, so the search ends, for convex scores at a KKT point. With `small` = d(d − 1)/2, no
exchange of two variables lowers Q at the end. There never is a cycle.

Departures: the moves to best positions are ours, as is the step to a KKT point. Without the former the search ends far
above the true graph's Q from 100 variables on. Nothing tests |∂Q/∂W_ij| before a pair is tried. Networks have fixed
hidden units, which are selected by significance; with `paper` they have 10 trained ones, not 40.

Use it where all variables have the same units and errors of about the same size: then the least Q is that of the true
graph, if the table is long enough. `Graph.unevenness` says how far the data are from that; standardized data are far
from it. Where a test rejects equal errors, a warning says that the directions are not to be trusted.
An edge says that a variable helps to predict another, no more.
"""

from __future__ import annotations

import functools
from typing import Unpack

import jax
import numpy as np
from jaxtyping import Float, PRNGKeyArray
from numpy.typing import ArrayLike

from ..core.checkpoints.changed_runs import restart_if_changed, stored_point_like
from ..core.errors import (
    InputError,
    check_choice,
    check_count,
    check_flag,
    check_nonnegative,
    check_positive,
    warn_user,
)
from ..core.results.status import Ending
from ..core.running._job import accepts_run_options, current_stop_reason
from ..core.running.options import WatchOptions, check_options
from ..core.running.setup import as_random_key
from ..parts._ignored import warn_of_ignored_options
from ._grown_networks import GrownNetworkScore
from ._order_search import MOVE_KINDS, Score, search_by_insertions, search_by_swaps
from ._significance import EXPECTED_FALSE_EDGES, describe_unequal_errors, fit_significant_weights
from ._user_score import LocalScore, UserScore
from .cycles import ACYCLICITY_KINDS, as_weights, kkt_residual, repair
from .graph import Graph, OrderFit
from .order import Order, OrderLoss, as_order
from .scores import LassoScore, LogisticScore, NetworkScore
from .table import Table, read_columns, read_table

__all__ = ["notears_topo"]


SCORES = ("linear", "lasso", "logistic", "networks")
_LINEAR_SCORES = ("linear", "lasso")
_USER_SCORE = "a function"
_SCORES_WITHOUT_VARIANCES = ("logistic", _USER_SCORE)

_DEFAULT_PENALTY = 0.1
_DEFAULT_THRESHOLD = 0.3
_DEFAULT_NETWORK_THRESHOLD = 0.5
_DEFAULT_GROWN_THRESHOLD = 0.2  # lower, since these edges have passed a test of significance
_MAX_SMALL_SEARCH = 100  # pairs that are tried in each step, by default
_MAX_LARGE_SEARCH = 400  # pairs that are tried once the small search finds nothing, by default

_MAX_ERROR_RATIO = 5.0  # if two variables' errors differ by more, their units decide the edges between them
_MAX_LINEAR_RATIO = 1.05  # of held-out squared errors; graphs that differ in a weak edge stay below it
_MIN_EXPLAINED = 1e-6  # of the variance; edges that explain less predict nothing but rounding
_STANDARDIZED_TOLERANCE = 1e-4  # data count as standardized if their standard deviations agree to this relative error


@accepts_run_options
def notears_topo(
    X: ArrayLike,
    *,
    score: str | LocalScore = "linear",
    penalty: float = _DEFAULT_PENALTY,
    threshold: float | None = None,
    x0: ArrayLike | None = None,
    moves: str = "swap",
    acyclicity: str = "logdet",
    small: int | None = None,
    large: int | None = None,
    searches: int = 1,
    key: PRNGKeyArray | int = 0,
    paper: bool = False,
    **options: Unpack[WatchOptions],
) -> Graph:
    """Learn a directed acyclic graph (DAG) from the columns of a table (Deng et al. 2023).

    **Arguments:**
    - `X`: the table, of shape (n, d), a column for each variable. A data frame keeps its names.
    - `score`: "linear"; "lasso"; "logistic", for binary data; "networks", for nonlinear relations, which takes
      minutes from 20 variables on. Or a function `score(parents, child)` of arrays of shapes (n, k) and (n,), with k
      from 0 on, that fits a model and returns its mean loss. An edge that saves ΔQ of it has the weight √(2 ΔQ).
    - `penalty`: λ of the lasso, in units of the least variance of a column.
    - `threshold`: smaller weights are left out of the graph; 0.3 by default, 0.2 for networks, or 0.5 with `paper`.
      By default the linear score first drops the edges that are not significant, and fits the others again.
    - `x0`: the weights that another method found, of shape (d, d), with cycles or without; or an order of the
      columns. By default a random order, in which each variable is first moved to its best position.
    - `moves`: how a pair of variables is reordered. "swap" exchanges them, "after" moves the earlier one right behind
      the later one, and "before" moves the later one right in front of the earlier one.
    - `acyclicity`: "logdet", "exp" or "poly", the acyclicity function whose gradient ranks the pairs.
    - `small`, `large`: how many pairs are tried at each step, and when none of those helps; by default up to 100
      and 400.
    - `searches`: how many times the search may be widened to `large` pairs.
    - `key`: a JAX PRNG key or an integer seed, for the random order.
    - `paper`: whether to begin at a random order, train all weights of networks, and select edges by threshold alone.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a `Graph` with `weights`, `edges` and `unevenness`. Everything is computed in float64 on the host.

    **Raises:** `InputError` for data and numbers that cannot be used: constant or dependent columns, or too few rows.

    **Example:** Recover the chain 2 → 0 → 1 from 1,000 samples.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> X = np.random.default_rng(0).normal(size=(1000, 3))
    >>> X[:, 0] += 1.5 * X[:, 2]
    >>> X[:, 1] -= 0.8 * X[:, 0]
    >>> print(fl.structure.notears_topo(X).weights.round(1))
    [[ 0.  -0.8  0. ]
     [ 0.   0.   0. ]
     [ 1.5  0.   0. ]]
    ```
    """
    check_flag("paper", paper)
    check_options(options, WatchOptions)
    user_score = score if callable(score) else None
    if callable(score):
        score = _USER_SCORE
    else:
        check_choice("score", score, SCORES)
    check_choice("moves", moves, MOVE_KINDS)
    check_choice("acyclicity", acyclicity, ACYCLICITY_KINDS)
    check_positive("penalty", penalty)
    warn_of_ignored_options(f"with score={score!r}", penalty=score != "lasso" and penalty != _DEFAULT_PENALTY)

    # By default, the edges of a linear model must pass a t test as well as the threshold.
    tests_edges = threshold is None and score == "linear" and not paper

    grows_networks = score == "networks" and not paper
    if threshold is None and grows_networks:
        threshold = _DEFAULT_GROWN_THRESHOLD
    elif threshold is None:
        threshold = _DEFAULT_NETWORK_THRESHOLD if score == "networks" else _DEFAULT_THRESHOLD
    check_nonnegative("threshold", threshold)

    table = read_table(X, require_independent=score == "linear", is_binary=score == "logistic")
    d = len(table.names)
    small, large = _choose_search_sizes(small, large, d)
    check_count("searches", searches, 0)
    seed = np.asarray(jax.random.key_data(as_random_key(key, "notears_topo"))).tolist()
    rng = np.random.default_rng(seed)

    algorithm_ids = ("notears-topo", "edge-tests") if tests_edges else ("notears-topo",)
    if user_score is not None:
        scorer = UserScore(user_score, read_columns(X)[0])
    elif grows_networks:
        scorer = GrownNetworkScore(table.values)
        algorithm_ids = (*algorithm_ids, "grown-networks")
    else:
        scorer = _make_scorer(table, score, float(penalty))

    # The order by increasing variance is a possible start, and a baseline for the result.
    variance_order = np.argsort(table.deviations, kind="stable")
    if grows_networks:
        read_order = functools.partial(stored_point_like, template=variance_order)
        stored_order = restart_if_changed(
            "graph of networks", options.get("checkpoint"), read_order, data_arguments=("X",)
        )
        x0 = x0 if stored_order is None else stored_order
    if x0 is not None:
        initial_order = _read_initial_order(x0, d)
    elif paper:
        initial_order = rng.permutation(d)
    else:
        initial_order = _choose_initial_order(scorer, variance_order, rng)
        algorithm_ids = ("insertion-search", *algorithm_ids)
    order, losses = search_by_swaps(
        scorer,
        initial_order,
        move_kind=moves,
        acyclicity=acyclicity,
        small=small,
        large=large,
        large_searches=int(searches),
    )
    ending = current_stop_reason() or Ending.CONVERGED

    # The table was divided by `table.unit`. Squared errors are reported in the user's units.
    loss_scale = 1.0 if score in _SCORES_WITHOUT_VARIANCES else table.unit**2
    fit = OrderFit(order, scorer.loss(order) * loss_scale, scorer.weights(order))
    variance_fit = OrderFit(variance_order, scorer.loss(variance_order) * loss_scale, scorer.weights(variance_order))
    weights, false_edges = _select_edges(table, score, fit, threshold, tests_edges=tests_edges)

    baseline = scorer.loss_without_edges() if isinstance(scorer, UserScore) else _loss_without_edges(table, score)
    errors = scorer.errors(order)
    warnings = _check_equal_errors(table, score, order, errors)
    for message in warnings:
        warn_user(message)
    warnings += _compare_with_simple_graphs(table, score, weights, false_edges)

    return Graph(
        weights=weights,
        names=table.names,
        unevenness=None if score in _SCORES_WITHOUT_VARIANCES else _deviation_ratio(errors),
        by_chance=false_edges,
        fit=fit,
        by_variance=variance_fit,
        losses=np.array(losses) * loss_scale,
        kkt=kkt_residual(fit.weights, scorer.slopes(order)),
        baseline=baseline * loss_scale,
        ending=ending,
        warnings=tuple(warnings),
        algorithm_ids=algorithm_ids,
    )


def _choose_initial_order(scorer: Score, variance_order: Order, rng: np.random.Generator) -> Order:
    """Improve a random order by insertions, and return the result, or `variance_order` if its loss is lower."""
    inserted_order = search_by_insertions(scorer, rng.permutation(len(variance_order)), rng)
    return min(inserted_order, variance_order, key=scorer.loss)


def _choose_search_sizes(small: int | None, large: int | None, d: int) -> tuple[int, int]:
    """Check the numbers of pairs of variables that the search tries in a step, fill in defaults, and return both.

    Each step tries `small` pairs, and up to `large` if none of those helps. d variables have d (d − 1) / 2 pairs.
    """
    pair_count = max(d * (d - 1) // 2, 1)

    if large is None:
        large = min(_MAX_LARGE_SEARCH, pair_count)
    check_count("large", large, 1)

    if small is None:
        third_of_pairs = max(pair_count // 3, 1)
        small = min(_MAX_SMALL_SEARCH, third_of_pairs, large)
    check_count("small", small, 1)

    if not small <= large <= pair_count:
        raise InputError("large", got=large, expected=f"a number from small = {small} to d (d − 1) / 2 = {pair_count}")
    return int(small), int(large)


def _make_scorer(table: Table, score: str, penalty: float) -> Score:
    """Build the object that evaluates the named score for orders of the table's columns."""
    if score == "linear":
        return OrderLoss(table.covariance)
    if score == "lasso":
        return LassoScore(table.covariance, penalty)
    if score == "logistic":
        return LogisticScore(table.values > 0)  # the columns are centered, so their ones are the positive entries
    return NetworkScore(table.values)


def _read_initial_order(x0: ArrayLike, d: int) -> Order:
    """Read the user's `x0`, which is an order of the d variables, or a weight matrix whose order is taken."""
    try:
        is_matrix = np.ndim(x0) == 2
    except ValueError:  # the rows have different lengths, which `as_order` reports
        is_matrix = False
    if not is_matrix:
        return as_order("x0", x0, d)

    weights = as_weights("x0", x0)
    if len(weights) != d:
        raise InputError("x0", got=f"weights of shape {weights.shape}", expected=f"those of {d} columns")
    return repair(weights).order


def _select_edges(
    table: Table, score: str, fit: OrderFit, threshold: float, *, tests_edges: bool
) -> tuple[Float[np.ndarray, "d d"], float | None]:
    """Select the edges of a fit by setting the weights below `threshold` to 0.

    If `tests_edges` is true, the weights are first fitted again with only the edges that pass a t test.

    Return the remaining weights, and the expected number of false edges. That number is None unless the score is
    linear and the table has more rows than columns.
    """
    rows, columns = table.values.shape
    weights = fit.weights
    if tests_edges:
        weights = fit_significant_weights(table.covariance, fit.order, rows)
    weights = np.where(np.abs(weights) >= threshold, weights, 0.0)

    if score not in _LINEAR_SCORES or rows <= columns:
        return weights, None

    # Compute how many least-squares weights are expected to pass the threshold if all true weights are 0.
    least_squares_score = OrderLoss(table.covariance)
    expected_false_edges = least_squares_score.by_chance(fit.order, rows, threshold)

    # The significance level of the t tests is chosen to let at most `EXPECTED_FALSE_EDGES` false edges pass on average.
    if tests_edges:
        expected_false_edges = min(expected_false_edges, EXPECTED_FALSE_EDGES)
    return weights, expected_false_edges


def _compare_with_simple_graphs(
    table: Table, score: str, weights: Float[np.ndarray, "d d"], false_edges: float | None
) -> list[str]:
    """Return a warning if the edges are no better than none, or those of networks clearly worse than linear ones."""
    edge_count = np.count_nonzero(weights)
    advice = "use more rows, or a higher `threshold`"
    if score == _USER_SCORE:  # it may measure any kind of dependence, and only the user can judge that
        return []
    if false_edges is not None:
        is_mostly_chance = 0 < edge_count < 2 * false_edges
        message = f"chance alone would give {false_edges:.2g} edges, and the graph has {edge_count}; {advice}"
        return [message] if is_mostly_chance else []

    # All graphs are judged by the same regressions, so that only their edges differ.
    regressions = GrownNetworkScore(table.values)
    error = regressions.held_out_error(weights)
    if edge_count and error > (1 - _MIN_EXPLAINED) * np.trace(table.covariance):
        return [f"the edges predict held-out rows no better than no edges do; {advice}"]

    rows, columns = table.values.shape
    if score != "networks" or np.linalg.matrix_rank(table.covariance) < columns:
        return []
    linear_weights = fit_significant_weights(table.covariance, np.argsort(table.deviations), rows)
    ratio = error / regressions.held_out_error(np.abs(linear_weights) >= _DEFAULT_THRESHOLD)
    if ratio > _MAX_LINEAR_RATIO:
        return [
            f"the edges predict held-out rows with {ratio:.3g} times the squared error of a linear graph's edges; "
            'try a lower `threshold`, or score="linear"'
        ]
    return []


def _check_equal_errors(table: Table, score: str, order: Order, errors: Float[np.ndarray, " d"]) -> list[str]:
    """Return warnings about the assumption that all variables have equal noise, on which the edges' directions rest.

    `errors` is half the mean squared residual of each variable, when it is predicted from its predecessors in `order`.
    """
    if score in _SCORES_WITHOUT_VARIANCES:
        return []
    rows, columns = table.values.shape
    warnings = []

    is_standardized = np.max(table.deviations) < np.min(table.deviations) * (1 + _STANDARDIZED_TOLERANCE)
    if columns > 1 and is_standardized:
        warnings.append(
            "all columns have the same variance, as in standardized data: then the best score is not that of the true "
            "graph. Pass the columns as they were measured, if they have common units"
        )
    if rows <= columns:  # the residuals of so short a table say nothing about the noise
        return warnings

    # A gross difference between the residuals' standard deviations is reported for any score.
    ratio = _deviation_ratio(errors)
    if ratio > _MAX_ERROR_RATIO:
        noisiest = table.names[int(np.argmax(errors))]
        quietest = table.names[int(np.argmin(errors))]
        warnings.append(
            f"X: the errors of column {noisiest!r} are {ratio:.3g} times those of column {quietest!r}, so that units "
            "or outliers decide the edges; give the columns in units in which their errors are alike"
        )

    # For a linear model, Bartlett's test detects smaller differences, in the residuals of unpenalized regressions.
    if score in _LINEAR_SCORES and not warnings:
        residual_variances = 2 * OrderLoss(table.covariance).errors(order)
        return describe_unequal_errors(residual_variances, order, rows, table.names)
    return warnings


def _deviation_ratio(squared_errors: Float[np.ndarray, " d"]) -> float:
    """Divide the largest standard deviation of the variables' errors by the smallest."""
    return float(np.sqrt(np.max(squared_errors) / np.min(squared_errors)))


def _loss_without_edges(table: Table, score: str) -> float:
    """Compute the score of the empty graph: half the total variance, or the total entropy of binary columns."""
    if score != "logistic":
        return float(np.trace(table.covariance)) / 2
    frequencies = np.mean(table.values > 0, axis=0)
    return -float(frequencies @ np.log(frequencies) + (1 - frequencies) @ np.log1p(-frequencies))
