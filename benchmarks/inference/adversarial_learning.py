"""How the time of `log_ratio` grows with the samples, and that of `alice` with the batch. Run it on one core."""

from __future__ import annotations

from functools import partial

import numpy as np

from benchmarks.inference.gan_generalization import growth
from benchmarks.timing import report
from fallline.inference import alice, log_ratio

if __name__ == "__main__":
    x, y = np.random.default_rng(0).normal(size=(2, 64_000, 2)).astype(np.float32)
    ratio = growth({n: partial(log_ratio, x[:n] + 1, y[:n]) for n in (4000, 16_000, 64_000)})
    trained = growth({n: partial(alice, x, batch_size=n, steps=100) for n in (128, 256, 512)})
    report("time", {"log_ratio, by the number of samples": ratio, "100 steps of alice, by the batch size": trained})
