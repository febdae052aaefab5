"""20,000 events of DADAO on a barbell of 8 nodes, beside the same events in a loop of NumPy.

taskset -c 0 python -m benchmarks.distributed.dadao
"""

import time

import jax
import numpy as np
from scipy.linalg import expm

import fallline as fl
from benchmarks.timing import interleaved, report
from fallline.distributed.dadao import dadao, draw_events

jax.config.update("jax_enable_x64", True)
EVENTS, NU, L = 20_000, 0.01, 4.0
draw, s = np.random.default_rng(0), (NU / L) ** 0.5
A, b = draw.normal(size=(8, 20, 5)), draw.normal(size=(8, 20))
problem = fl.distributed.Sharded(lambda x, rows: (rows[0] @ x - rows[1]) ** 2 / 2, (A, b))
solver = dadao(fl.distributed.named_graph("barbell", 8), strong_convexity=2 * NU, smoothness=L, events=EVENTS)
times, pairs = (a.tolist() for a in draw_events(solver.graph, EVENTS, jax.random.fold_in(jax.random.key(0), 1), float))

M = np.zeros((6, 6))
for row, other, rate in [(0, 1, s / 8), (1, 0, s / 8), (2, 3, s / 4), (4, 5, s / 4), (5, 4, s / 8)]:
    M[row, [row, other]] = -rate, rate
M[3, [1, 2, 4]] = -np.array([NU, 1, 1]) / (2 * s)
values, vectors = np.linalg.eig(M)
inverse = np.linalg.inv(vectors)


def loop(flow):
    S, clocks = np.zeros((8, 6, 5)), [0.0] * 8
    by_gradient = np.array([-1 / (4 * L), -1 / (4 * s * L), 0, 1 + s / 4, 0, 0])[:, None]
    by_gossip = np.array([0, 0, 0, 0, 0.5, 2 * solver.chi_1 / s])[:, None]
    for t, (i, j) in zip(times, pairs, strict=True):
        for k in {i, j}:
            S[k], clocks[k] = flow(t - clocks[k]) @ S[k], t
        if i == j:
            S[i] += by_gradient * ((A[i] @ S[i, 0] - b[i]) @ A[i] / 20 - NU * S[i, 0] - S[i, 3])
        else:
            jump = by_gossip * (S[i, 2] + S[i, 4] - S[j, 2] - S[j, 4])
            S[i] -= jump
            S[j] += jump
    return np.array([flow(times[-1] - clocks[k])[0] @ S[k] for k in range(8)])


runs = {
    "fallline": lambda: fl.minimize(problem, np.zeros(5), solver, steps=1, key=0).state.replicas,
    "NumPy, expm": lambda: loop(lambda t: expm(t * M)),
    "NumPy, eigenvectors": lambda: loop(lambda t: (vectors * np.exp(t * values) @ inverse).real),
}
first = interleaved({"fallline, with compiling": runs["fallline"]}, 1, 0, min, time.process_time)
np.testing.assert_allclose(runs["fallline"](), runs["NumPy, eigenvectors"](), atol=1e-9)
report("20,000 events: seconds of the processor", first | interleaved(runs, 3, 0, min, time.process_time))
