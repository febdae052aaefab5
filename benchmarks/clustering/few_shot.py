"""200 few-shot tasks in one `vmap`: five classes of digits, with 1 or 5 labeled images and 15 others of each.

Times are of the processor, the least of several, without compiling.
"""

from __future__ import annotations

import time
from functools import partial

import jax
import numpy as np
from sklearn.datasets import load_digits

from benchmarks.timing import interleaved, report
from fallline.clustering import transductive_few_shot

TASKS, OTHERS = 200, 15


def measure(shots: int, prototypes: str, dtype: str) -> None:
    pixels, digits = load_digits(return_X_y=True)
    pixels, draw, each = pixels.astype(dtype), np.random.default_rng(0), shots + OTHERS
    rows = [draw.choice(np.flatnonzero(digits == k), each, replace=False) for _ in range(TASKS) for k in range(5, 10)]
    tasks, truth = pixels[np.reshape(rows, (TASKS, -1))], np.repeat(np.arange(5), each)
    given = np.where(np.arange(5 * each) % each < shots, truth, -1)
    options = {"y": given, "classes": 5, "prototypes": prototypes, "center": pixels[digits < 5].mean(axis=0)}
    solve = jax.jit(jax.vmap(partial(transductive_few_shot, **options)))
    accuracy = float(np.mean((np.asarray(solve(tasks).labels) == truth)[:, given < 0]))
    run = {"seconds": lambda: jax.block_until_ready(solve(tasks))}
    figures = interleaved(run, rounds=3, warm=0, pick=min, clock=time.process_time) | {"accuracy": accuracy}
    report(f"{TASKS} tasks, {shots} labels a class, {prototypes}, {dtype}", figures, "1 s")


if __name__ == "__main__":
    for shots, prototypes in ((1, "means"), (5, "means"), (5, "shifts")):
        measure(shots, prototypes, "float32")
    jax.config.update("jax_enable_x64", True)
    measure(5, "means", "float64")
