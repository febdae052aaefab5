"""Matching units against the product XᵀY that it cannot do without, and NumPy's `corrcoef`.

512 units in each network on 50,000 samples in float32, with means near 0 and far from it. Run it with one thread.
"""

from __future__ import annotations

import time

import numpy as np

from benchmarks.timing import interleaved, report
from fallline.landscape import match_units


def main() -> None:
    rng = np.random.default_rng(0)
    first, second = (rng.standard_normal((50_000, 512), dtype=np.float32) for _ in range(2))
    far = first + 10
    times = interleaved(
        {
            "product": lambda: first.T @ second,
            "ours": lambda: match_units(first, second),
            "far": lambda: match_units(far, second),
            "corrcoef": lambda: np.corrcoef(first, second, rowvar=False, dtype=np.float32),
        },
        rounds=5,
        warm=1,
        pick=min,
        clock=time.process_time,
    )
    rows = {
        "product, s": times["product"],
        "ours over the product": times["ours"] / times["product"],
        "ours over the product, one mean far from 0": times["far"] / times["product"],
        "corrcoef over the product": times["corrcoef"] / times["product"],
    }
    report("matching 512 units on 50,000 samples", rows, "at most 1.5 times the product")


if __name__ == "__main__":
    main()
