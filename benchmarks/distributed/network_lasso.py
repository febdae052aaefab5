"""The network lasso of one-class machines beside cvxpy, to 1e-4 of the objective, and its growth to 2,000 nodes.

pip install cvxpy;  taskset -c 0 python -m benchmarks.distributed.network_lasso
"""

import time

import cvxpy as cp
import numpy as np

from benchmarks.timing import interleaved, report
from fallline.claims.distributed.network_lasso import corridor
from fallline.distributed import Sharded, linear_loss, network_lasso_path


def by_cvxpy(train, graph, solver, **options):
    x, (i, j) = cp.Variable((len(train), 121)), graph.edges.T
    scores = cp.hstack([rows @ x[k, :-1] + x[k, -1] for k, rows in enumerate(train)])
    losses = cp.sum_squares(x[:, :-1]) / 2 + cp.sum(x[:, -1]) + cp.sum(cp.neg(scores)) / (0.1 * train.shape[1])
    return cp.Problem(cp.Minimize(losses + graph.weights @ cp.norm(x[i] - x[j], axis=1))).solve(solver, **options)


def compare(nodes, with_peer):
    (train, _, graph), found = corridor(nodes, 0), {}
    problem, x0 = Sharded(linear_loss("one-class"), train), np.zeros(121, np.float32)

    def ours():
        (end,) = network_lasso_path(problem, x0, [1.0], graph, tolerance=1e-5)
        found.update(fallline=end.value, status=str(end.status))

    runs = {"fallline": ours}
    first = interleaved(runs, 1, 0, min, time.process_time)["fallline"]
    if with_peer:
        runs["Clarabel"] = lambda: found.update(
            Clarabel=by_cvxpy(train, graph, "CLARABEL", tol_gap_rel=1e-4, tol_feas=1e-4)
        )
        runs["SCS"] = lambda: found.update(SCS=by_cvxpy(train, graph, "SCS", eps=1e-4))
    seconds = interleaved(runs, 1 + with_peer, 0, min, time.process_time)
    rows = {"fallline, with compiling": first, **seconds, "status": found["status"]}
    if with_peer:
        least = by_cvxpy(train, graph, "CLARABEL")
        rows |= {f"{name}: relative error": abs(found[name] / least - 1) for name in runs}
    report(f"{nodes} nodes, {len(graph.edges)} edges: seconds of the processor", rows)


if __name__ == "__main__":
    for nodes in 30, 120, 500, 2000:
        compare(nodes, nodes <= 120)
