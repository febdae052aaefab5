"""Generators that know 50, 200 and 800 digits: `diversity` beside vendi-score and prdc; and how the time grows.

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
from fallline.claims.statistics import exponent
from fallline.problems.digits import digits

least = partial(interleaved, rounds=3, warm=1, pick=min, clock=time.process_time)


def growth(title: str, runs: dict) -> None:
    """Print the seconds of the run for each size, and their exponent."""
    seconds = least(runs)
    rows = {f"{size}, s": spent for size, spent in seconds.items()}
    report(f"growth: {title}", {**rows, "exponent": exponent(list(seconds), list(seconds.values()))})


def beside_peers(known: int, generated: np.ndarray, real: np.ndarray) -> None:
    from prdc import compute_prdc
    from vendi_score import vendi

    runs = {
        "diversity": lambda: inference.diversity(generated, real).count,
        "vendi-score": lambda: float(vendi.score_dual(generated)),
        "prdc, coverage": lambda: float(compute_prdc(real, generated, 5)["coverage"]),
    }
    with contextlib.redirect_stdout(io.StringIO()):
        rows = {name: run() for name, run in runs.items()} | {f"{name}, s": s for name, s in least(runs).items()}
    report(f"a generator that knows {known} digits", rows, "counted within 20%")


if __name__ == "__main__":
    rng = np.random.default_rng(0)
    pixels = rng.permutation(digits()[0]).astype(np.float32)
    real = pixels[800:]

    def samples(n: int, known: int = 800) -> np.ndarray:
        return rng.normal(pixels[rng.integers(known, size=n)], 0.02).astype(np.float32)

    for known in (50, 200, 800):
        beside_peers(known, samples(1000, known), real)
    for function in (inference.diversity, inference.critic_distance):
        growth(function.__name__, {n: partial(function, samples(n), real) for n in (4000, 16_000, 64_000)})
    pairs = {n: rng.normal(size=(2, n, 50)).astype(np.float32) for n in (500, 1000, 2000)}
    growth("empirical_wasserstein", {n: partial(inference.empirical_wasserstein, *pair) for n, pair in pairs.items()})
