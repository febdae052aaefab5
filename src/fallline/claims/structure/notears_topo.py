"""TOPO: random graphs are found from tables of 1000 rows, and the answers of NOTEARS get better."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
from jaxtyping import Float
from scipy.linalg import expm
from scipy.optimize import minimize

from ...structure import OrderLoss, notears_topo
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..effects import Effect, Effects, difference
from ..seeds import shifted
from ..statistics import binomial_interval

__all__ = ["CLAIMS"]

ROWS = 1000
THRESHOLD = 0.3
LIMIT = {"maxiter": 500}  # of each problem that NOTEARS solves
Instance = tuple[Float[np.ndarray, "n d"], Float[np.ndarray, "d d"], Any]


def _draw_instance(d: int, edges: int, seed: int) -> Instance:
    """Draw a table with errors N(0, 1), its weights ±[0.5, 2] on random pairs, and a topological order."""
    rng = np.random.default_rng(shifted([d, seed]))
    order = rng.permutation(d)
    weights = np.zeros((d, d))
    first, last = np.triu_indices(d, 1)
    chosen = rng.choice(len(first), edges, replace=False)
    sizes = rng.uniform(0.5, 2, edges) * rng.choice([-1, 1], edges)
    weights[order[first[chosen]], order[last[chosen]]] = sizes
    table = rng.standard_normal((ROWS, d)) @ np.linalg.inv(np.eye(d) - weights)
    return table, weights, order


def _build_graphs(d: int, edges: int, seeds: int) -> Built:
    instances = [_draw_instance(d, edges, seed) for seed in range(seeds)]
    min_weight = min(float(np.min(np.abs(weights[weights != 0]))) for _, weights, _ in instances)
    return {"instances": instances}, [Check("least weight of an edge", min_weight, ">=", 0.5)]


@functools.cache
def _fit_notears(d: int, edges: int, seed: int) -> Float[np.ndarray, "d d"]:
    """Run the baseline, the augmented Lagrangian of Q(W) and h = tr e^{W∘W} − d, until h ≤ 1e-8."""
    table = _draw_instance(d, edges, seed)[0]
    covariance = np.cov(table.T, bias=True)
    identity = np.eye(d)

    def lagrangian(flat: Any, rho: float, alpha: float) -> tuple[float, Any]:
        w = flat.reshape(d, d)
        gradient = covariance @ (w - identity)
        walks = expm(w * w)
        h = np.trace(walks) - d
        value = np.sum((w - identity) * gradient) / 2 + rho / 2 * h * h + alpha * h
        return float(value), (gradient + (rho * h + alpha) * walks.T * 2 * w).ravel()

    w = np.zeros(d * d)
    rho = 1.0
    alpha = 0.0
    before = np.inf
    bounds = [(0, 0) if i == j else (None, None) for i in range(d) for j in range(d)]
    while rho < 1e16:
        w = minimize(lagrangian, w, (rho, alpha), jac=True, method="L-BFGS-B", bounds=bounds, options=LIMIT).x
        h = float(np.trace(expm(w.reshape(d, d) ** 2)) - d)
        alpha += rho * h
        if h <= 1e-8:
            break
        rho = 10 * rho if h > before / 4 else rho
        before = h
    return w.reshape(d, d)


def _measure_recovery(track: Track, instances: Sequence[Instance], own_units: bool) -> Measured:
    """Measure the losses above that of the true order, and how many edges are wrong."""
    rows = []
    for seed, (table, weights, order) in enumerate(track(instances, "graphs")):
        units = (
            10 ** np.random.default_rng(shifted(seed)).uniform(-1, 1, len(order)) if own_units else np.ones(len(order))
        )
        scaled_table = table * units
        result = notears_topo(scaled_table, threshold=0, key=shifted(0), paper=True)
        true_loss = OrderLoss(np.cov(scaled_table.T, bias=True)).loss(order)
        has_edge = np.abs(result.weights * units[:, None] / units) >= THRESHOLD
        refitted = notears_topo(
            table, x0=_fit_notears(len(order), int(np.count_nonzero(weights)), seed), key=shifted(0), paper=True
        )
        rows.append(
            {
                "TOPO": result.fit.loss - true_loss,
                "sorted by variance": result.by_variance.loss - true_loss,
                "NOTEARS": float(refitted.losses[0]) - true_loss,
                "NOTEARS, then TOPO": refitted.fit.loss - true_loss,
                "wrong edges": int(np.sum(has_edge != (weights != 0))),
            }
        )
    return {name: [row[name] for row in rows] for name in rows[0]}


def _judge_recovery(measured: Measured) -> Checks:
    yield Check("loss above the true order's", max(measured["TOPO"]), "<=", 1e-3)
    yield Check("wrong edges", max(measured["wrong edges"]), "<=", 0)
    gains = np.subtract(measured["NOTEARS"], measured["NOTEARS, then TOPO"])
    yield Check("what TOPO gains on NOTEARS", float(np.min(gains)), ">=", 0)


def _effects_of_recovery(measured: Measured, seeds: int) -> Effects:
    yield difference("loss minus that of the true order", measured["TOPO"], 0.0, "<", 1e-3)
    wins = int(np.sum(np.less(measured["TOPO"], measured["NOTEARS"])))  # a sign test: the gains are very skewed
    yield Effect(
        "fraction of graphs with a lower loss than NOTEARS", wins / seeds, ">", 0.5, binomial_interval(wins, seeds)
    )


RECOVERY = Claim(
    name="random-graphs",
    statement="From a random order TOPO finds a graph whose score is at least as good as that of the true order, "
    "without a wrong edge; and it never makes the graph of NOTEARS worse.",
    refuted_by="a loss more than 0.001 above that of the regressions in the true order, a wrong edge among weights "
    "of 0.3 and more, or a graph of NOTEARS with a larger loss after TOPO.",
    kind="exact recovery",
    source="the experiments on random graphs with linear relations and equal variances of the errors",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 8, Scale.FULL: 20},
    build=lambda scale, seeds: _build_graphs(*((10, 20) if scale is Scale.SMOKE else (20, 80)), seeds),
    measure=_measure_recovery,
    method={"own_units": False},
    control={"own_units": True},
    differs="each column has a unit of its own, so that the errors do not have equal variances",
    judge=_judge_recovery,
    finding="The scores are as claimed, but not every graph is exact. In the case that we examined, a weight of 0.33 "
    "is no edge of the true graph, and the regressions in the true order have it too: it is an error of the estimates "
    "from 1000 rows, not of the search.",
    draw=lambda measured, axis: curves(
        axis,
        {name: values for name, values in measured.items() if name != "wrong edges"},
        range(len(measured["TOPO"])),
        style="o",
        xlabel="graph",
        ylabel="loss above the true order's",
        yscale="symlog",
    ),
    effects=_effects_of_recovery,
)


def _measure_many(track: Track, instances: Sequence[Instance], best_places: bool) -> Measured:
    excess = []
    for seed, (table, _, order) in enumerate(track(instances, "graphs")):
        start = None if best_places else np.random.default_rng(shifted(seed)).permutation(len(order))
        true_loss = OrderLoss(np.cov(table.T, bias=True)).loss(order)
        excess.append(notears_topo(table, x0=start, paper=not best_places).fit.loss - true_loss)
    return {"above": excess}


MANY = Claim(
    name="many-variables",
    statement="With 100 variables and 400 edges the score is still as good as that of the true order, if each variable "
    "first moves to its best place.",
    refuted_by="a loss more than 0.1 above that of the regressions in the true order, which is about 47.",
    kind="comparison",
    source="beyond the paper, whose searches start from a random order or from another method's graph",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 20},
    build=lambda scale, seeds: _build_graphs(100, 400, seeds),
    measure=_measure_many,
    method={"best_places": True},
    control={"best_places": False},
    differs="the search starts from the random order itself",
    judge=lambda measured: [Check("loss above the true order's", max(measured["above"]), "<=", 0.1)],
)

CLAIMS = (RECOVERY, MANY)
