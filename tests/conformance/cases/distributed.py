"""The parts of a round: how the suite calls them."""

from __future__ import annotations

import numpy as np
import optax

from conformance.instances import ROWS, SGD, SHARDS, X, rowwise
from fallline import distributed as fd

CALLS = {
    fd.Account: None,
    fd.Averaged: {"solver": SGD},
    fd.Corrupts: {"probability": 0.1},
    fd.Delays: {"depth": 2},
    fd.Drops: {"probability": 0.1},
    fd.ErrorFeedback: {"codec": fd.TopK(1)},
    fd.InnerProduct: {"byzantine": 1},
    fd.IterativeFiltering: {"threshold": 1.0},
    fd.LargeNoise: {"byzantine": 1},
    fd.LittleIsEnough: {"byzantine": 1},
    fd.LocalSteps: {"steps": 2, "step_size": 0.1},
    fd.NotANumber: {"byzantine": 1},
    fd.RandomK: {"k": 2},
    fd.RandomSigns: {"byzantine": 1},
    fd.Round: {
        **{"worker": fd.Gradient(), "uplink": fd.Plain(), "aggregator": fd.Mean(), "downlink": None},
        "server": fd.Step(optax.sgd, learning_rate=0.1),
    },
    fd.SaddlePoint: {"byzantine": 1, "saddle": X, "escape": X},
    fd.Sharded: {"loss": rowwise, "data": SHARDS},
    fd.ShardedStream: {"loss": rowwise, "batches": [ROWS], "workers": 2},
    fd.SignFlip: {"byzantine": 1},
    fd.Split: {"codec": fd.TopK(1), "sizes": (2, 3)},
    fd.StaleReads: {"most": 2},
    fd.Step: {"factory": optax.sgd, "learning_rate": 0.1},
    fd.TopK: {"k": 2},
    fd.TrimmedMean: {"cut": 1},
    fd.flip_labels: {"labels": np.arange(6).reshape(2, 3) % 3, "byzantine": 1, "classes": 3},
    fd.shard: {"data": ROWS, "workers": 2},
}
