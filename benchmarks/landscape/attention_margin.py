"""The largest margin of attention against SciPy's `nnls` and, where it is installed, Clarabel.

30 samples of 16 tokens in 24 dimensions: 450 constraints on a matrix of 576 numbers. `nnls` solves the problem of least
distance (Lawson and Hanson 1974, Chapter 23). All find the same matrix. Run it with one thread.
"""

from __future__ import annotations

import importlib.util
import time

import numpy as np
from scipy import optimize, sparse

from benchmarks.timing import interleaved, report
from fallline.landscape import transformers_as_svm

N, T, D = 30, 16, 24


def main() -> None:
    rng = np.random.default_rng(0)
    tokens, queries = (
        a / np.linalg.norm(a, axis=-1, keepdims=True) for a in map(rng.standard_normal, ((N, T, D), (N, D)))
    )
    rows = ((tokens[:, :1] - tokens[:, 1:])[..., None] * queries[:, None, None]).reshape(-1, D * D)
    sides, unit = np.vstack([rows.T, np.ones(len(rows))]), np.eye(D * D + 1)[-1]
    selected = np.zeros(N, int)

    def nnls() -> np.ndarray:
        off = sides @ optimize.nnls(sides, unit)[0] - unit
        return -off[:-1] / off[-1]

    ours = transformers_as_svm(tokens, queries, selected).W.ravel()
    times = interleaved(
        {"ours": lambda: transformers_as_svm(tokens, queries, selected), "nnls": nnls},
        pick=min,
        clock=time.process_time,
    )
    found = {
        "ours, ms": 1e3 * times["ours"],
        "nnls over ours": times["nnls"] / times["ours"],
        "relative difference": float(np.linalg.norm(nnls() - ours) / np.linalg.norm(ours)),
    }
    if importlib.util.find_spec("clarabel"):
        import clarabel

        settings = clarabel.DefaultSettings()
        settings.verbose = False
        cones = [clarabel.NonnegativeConeT(len(rows))]
        problem = sparse.eye(D * D, format="csc"), np.zeros(D * D), sparse.csc_matrix(-rows), -np.ones(len(rows)), cones
        began = time.process_time()
        solution = clarabel.DefaultSolver(*problem, settings).solve()
        found["Clarabel over ours"] = (time.process_time() - began) / times["ours"]
        found["its relative difference"] = float(np.linalg.norm(solution.x - ours) / np.linalg.norm(ours))
    report("largest margin of attention", found, "faster than nnls, 50 times faster than Clarabel")


if __name__ == "__main__":
    main()
