"""Small data should take no longer than larger data of their kind. Times are CPU seconds, the least of three calls."""

import time
from collections.abc import Callable

import numpy as np
from sklearn.datasets import load_breast_cancer

from benchmarks.timing import interleaved, report
from fallline.recovery import LowRankImputer, matrix_completion


def compare(first: Callable[[], object], second: Callable[[], object]) -> dict[str, float]:
    seconds = interleaved({"first, s": first, "second, s": second}, 3, 0, min, time.process_time)
    return seconds | {"ratio": seconds["first, s"] / seconds["second, s"]}


def compare_ratings() -> dict[str, float]:
    random = np.random.default_rng(0)
    users, items = np.divmod(random.choice(100 * 90, 900, replace=False), 90)
    offsets = random.normal(size=100)[users] + random.normal(size=90)[items]
    stars = np.clip(np.round(3 + 0.7 * offsets + 0.5 * random.normal(size=900)), 1, 5)
    return compare(
        lambda: matrix_completion(users, items, stars, (100, 90), 3),
        lambda: matrix_completion(items, users, stars, (90, 100), 3),
    )


def compare_tables() -> dict[str, float]:
    table = load_breast_cancer().data
    table[np.random.default_rng(0).random(table.shape) < 0.15] = np.nan
    return compare(lambda: LowRankImputer().fit(table), lambda: LowRankImputer().fit(np.vstack([table, table])))


if __name__ == "__main__":
    rows = {
        "900 ratings of 100 × 90, and their transpose": compare_ratings(),
        "a table of 569 × 30, and two copies of it": compare_tables(),
    }
    report("two calls", rows, "ratios below 5 and 3")
