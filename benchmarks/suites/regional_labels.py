"""Find errors that depend on the features in six further data sets, by the rule of `wrong_labels`.

Labels are replaced by another class in a quarter of the space, which is a half-space or a ball, or at a rate that rises
smoothly along a random direction. Each pattern runs with 10 and with 40 trusted rows for each class. In several of
these sets the classes overlap, so that the right answer is often to report no success.
"""

import functools
from collections.abc import Callable

import numpy as np
import pandas as pd
from scipy.special import expit
from sklearn.preprocessing import scale

from benchmarks.jobs.data import mnist, r_table
from benchmarks.suites.runner import run_suite
from benchmarks.suites.wrong_labels import MAX_ROWS, TOOLS, Instance, judge

Examples = tuple[np.ndarray, np.ndarray]

# The number of patterns is odd, so that each half of the suite has all of them.
ERRORS = [("half-space", 0.3), ("half-space", 0.5), ("half-space", 0.8), ("ball", 0.4), ("ball", 0.7)]
ERRORS += [("smooth", 0.5), ("smooth", 0.0)]


def load_table(package: str, name: str, target: str) -> Examples:
    table = r_table(package, name).drop(columns="ID", errors="ignore").dropna()
    classes, _ = pd.factorize(table.pop(target))
    return table.select_dtypes("number").to_numpy(float), classes


def load_small_mnist() -> Examples:
    images, classes = mnist()
    return images.reshape(-1, 14, 2, 14, 2).mean(axis=(2, 4)).reshape(len(images), -1), classes


DATA = {
    "biopsies": functools.partial(load_table, "MASS", "biopsy", "class"),
    "colleges": functools.partial(load_table, "ISLR", "College", "Private"),
    "olive oils": functools.partial(load_table, "dslabs", "olive", "region"),
    "cells": functools.partial(load_table, "modeldata", "cells", "class"),
    "orange juice": functools.partial(load_table, "ISLR", "OJ", "Purchase"),
    "MNIST at 14 × 14": load_small_mnist,
}


def plant_errors(load: Callable[[], Examples], pattern: str, rate: float, trusted_count: int, seed: int) -> Instance:
    X, y = load()
    classes = y.max() + 1
    random = np.random.default_rng(seed)
    order = random.permutation(len(y))
    trusted = np.concatenate([order[y[order] == label][:trusted_count] for label in range(classes)])
    rows = order[~np.isin(order, trusted)][:MAX_ROWS]

    points = scale(X[rows].astype(float))
    if pattern == "ball":
        heights = -np.linalg.norm(points - random.choice(points), axis=1)
    else:
        heights = scale(points @ random.normal(size=X.shape[1]))
    in_region = expit(3 * heights - 1.5) if pattern == "smooth" else heights > np.quantile(heights, 0.75)
    is_wrong = random.random(len(rows)) < rate * in_region
    labels = np.where(is_wrong, (y[rows] + 1) % classes, y[rows])
    return Instance(X[rows], labels, (X[trusted], y[trusted]), is_wrong)


if __name__ == "__main__":
    settings = [(name, count, *errors) for name in DATA for count in (10, 10, 40, 40) for errors in ERRORS]
    instances = {
        f"{name}, {count} trusted, {pattern}, {rate:.0%}, seed {seed}": functools.partial(
            plant_errors, DATA[name], pattern, rate, count, seed
        )
        for seed, (name, count, pattern, rate) in enumerate(settings)
    }
    run_suite(instances, TOOLS, judge)
