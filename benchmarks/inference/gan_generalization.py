"""Generators that know 50, 200 and 800 digits: `diversity` beside vendi-score and prdc.

Needs `pip install vendi-score==0.0.3 prdc==0.2`. Times are those of the processor: run it on one core.
"""

from __future__ import annotations

import contextlib
import io
import time
from functools import partial

import numpy as np

from benchmarks.timing import interleaved, report
from fallline import inference
from fallline.problems.digits import digits

least = partial(interleaved, rounds=3, warm=1, pick=min, clock=time.process_time)


def with_peers(generated: np.ndarray, real: np.ndarray) -> dict:
    from prdc import compute_prdc
    from vendi_score import vendi

    runs = {
        "diversity": lambda: inference.diversity(generated, real).count,
        "vendi-score": lambda: float(vendi.score_dual(generated)),
        "prdc, coverage": lambda: float(compute_prdc(real, generated, 5)["coverage"]),
    }
    with contextlib.redirect_stdout(io.StringIO()):
        return {name: run() for name, run in runs.items()} | {f"{name}, ms": 1e3 * s for name, s in least(runs).items()}


if __name__ == "__main__":
    rng = np.random.default_rng(0)
    pixels = rng.permutation(digits()[0]).astype(np.float32)
    real = pixels[800:]

    def samples(n: int, known: int) -> np.ndarray:
        return rng.normal(pixels[rng.integers(known, size=n)], 0.02).astype(np.float32)

    rows = {str(known): with_peers(samples(1000, known), real) for known in (50, 200, 800)}
    report("memorized digits", rows, "counted within 20%")
