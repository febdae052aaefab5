"""A Monge map between two normal laws, whose best map is known, beside `MongeGapEstimator` of `ott-jax`.

    python -m benchmarks.transport.monge_maps ENV/bin/python

Both take 300 steps of Adam on batches of 128, with three layers of 64 units added to the identity, a Sinkhorn
divergence, and a gap of strength 1. The peer runs in an environment of its own: with its default ε for the gap, and
with ours, 1% of the mean cost.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from benchmarks import timing

STEPS, BATCH = 300, 128
ROOT = np.float32([[1.5, 0.5], [0.5, 0.7]])
X, OTHER, FRESH = np.random.default_rng(0).standard_normal((3, 20_000, 2), np.float32)
Y = OTHER @ ROOT + 1


def judge(name: str, moved: Any) -> None:
    error = np.mean(np.sum((moved - FRESH @ ROOT - 1) ** 2, axis=1)) / np.sum(ROOT**2)
    print(f"{name}: the map is off by {error:.2%} of the variance", file=sys.stderr)


def ours() -> None:
    from fallline.transport import monge_gap

    judge("ours", monge_gap(X, Y, form="residual", batch_size=BATCH, steps=STEPS)(FRESH))


def ott(epsilon: str) -> Callable[[], None]:
    import optax
    from ott.neural.methods.monge_gap import MongeGapEstimator, monge_gap_from_samples
    from ott.neural.networks.potentials import PotentialMLP
    from ott.tools.sinkhorn_divergence import sinkdiv

    options = {} if epsilon == "default" else {"epsilon": float(epsilon), "relative_epsilon": "mean"}
    estimator = MongeGapEstimator(
        2,
        PotentialMLP((64, 64, 64), is_potential=False),
        optax.adam(optax.cosine_decay_schedule(1e-3, STEPS)),
        lambda x, y: (sinkdiv(x, y)[0], None),
        lambda x, y: (monge_gap_from_samples(x, y, **options), None),
        num_train_iters=STEPS,
    )
    start = estimator.state_neural_net

    def run() -> None:
        estimator.state_neural_net, choose = start, np.random.default_rng(0).choice
        loaders = [map(choose, itertools.repeat(points), itertools.repeat(BATCH)) for points in (X, Y, X, Y)]
        state = estimator.train_map_estimator(*loaders)[0]
        judge(f"ott, {epsilon}", state.apply_fn({"params": state.params}, FRESH))

    return run


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        timing.serve(ott(sys.argv[2]))
    else:
        peers = {f"ott, {e}": timing.Peer(sys.argv[1], __file__, e) for e in ("default", "0.01") if sys.argv[1:]}
        timing.compare(f"{STEPS} steps (goal: twice as fast, same error)", {"ours": ours}, peers, 2)
