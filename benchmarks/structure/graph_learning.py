"""`notears_topo` beside BOSS of `causal-learn` and `dagma`: d variables, about 4d edges, 1,000 rows, equal noise.

BOSS has another score, which does not use that the noise is equal and leaves some directions open. So wrong edges are
counted without their direction for all. Times are of the processor, from one run each.
"""

from __future__ import annotations

import importlib.util
import time
from typing import Any

import numpy as np

from benchmarks.timing import report
from fallline.structure import notears_topo


def fallline(table: np.ndarray) -> Any:
    return notears_topo(table).weights


def causallearn(table: np.ndarray) -> Any:
    from causallearn.search.PermutationBased.BOSS import boss

    return boss(table, score_func="local_score_BIC_from_cov", verbose=False).graph


def dagma(table: np.ndarray) -> Any:
    from dagma.linear import DagmaLinear

    return DagmaLinear(loss_type="l2").fit(table, lambda1=0.02)


def main() -> None:
    for d, learners in {20: (fallline, causallearn, dagma), 50: (fallline, causallearn), 100: (fallline,)}.items():
        draw, rows = np.random.default_rng(0), {}
        truth = np.triu(draw.random((d, d)) < 8 / (d - 1), 1) * draw.uniform(0.5, 2, (d, d))
        truth = (truth * draw.choice([-1, 1], (d, d)))[np.ix_(*[draw.permutation(d)] * 2)]
        table = draw.standard_normal((1000, d)) @ np.linalg.inv(np.eye(d) - truth)
        for learn in (one for one in learners if importlib.util.find_spec(one.__name__)):
            learn(table[:, :2].copy())  # imports
            began, found = time.process_time(), learn(table.copy()) != 0
            rows[f"{learn.__name__}, s"] = time.process_time() - began
            rows[f"{learn.__name__}, wrong edges"] = int(np.sum((found | found.T) != (truth + truth.T != 0))) // 2
        report(f"{d} variables, {np.count_nonzero(truth)} edges", rows, "1 s" if d == 100 else "")


if __name__ == "__main__":
    main()
