"""Find planted errors in the labels of four real data sets, with ten trusted rows for each class.

A fraction of the labels is replaced: in up to three classes by one other class each ("habit"), in all classes by the
next one ("shift"), or at random; or by the next one in a quarter of the space only ("region"). An answer is right if
the F1 score of the doubted rows is at least 0.7. Without errors, it is right if at most 5% of the rows are doubted.

Fashion-MNIST is read from Debian's `dataset-fashion-mnist`, and the image segments of UCI as in `clusters.py`.
"""

import functools
from typing import NamedTuple

import numpy as np
from sklearn.datasets import load_breast_cancer, load_digits
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import cross_val_predict
from sklearn.preprocessing import scale

from benchmarks.jobs.data import data_folder, fashion
from benchmarks.suites.runner import Outcome, run_suite
from fallline.bilevel import example_weights

MAX_ROWS = 1000
TRUSTED_PER_CLASS = 10
MIN_F1 = 0.7
MAX_DOUBTED_WITHOUT_ERRORS = 0.05

# The number of patterns is odd, so that each half of the suite has all of them.
ERRORS = {"habit": (0.2, 0.4, 0.55, 0.7), "shift": (0.2, 0.4), "random": (0.0, 0.2, 0.4)}
ERRORS["region"] = (0.3, 0.4, 0.6, 0.8)


class Instance(NamedTuple):
    X: np.ndarray
    labels: np.ndarray
    trusted: tuple[np.ndarray, np.ndarray]
    is_wrong: np.ndarray


@functools.cache
def load_small_fashion() -> tuple[np.ndarray, np.ndarray]:
    images, classes = fashion(5000)
    return images.reshape(-1, 14, 2, 14, 2).mean(axis=(2, 4)).reshape(len(images), -1), classes.astype(int)


def load_segments() -> tuple[np.ndarray, np.ndarray]:
    folder = data_folder() / "clustering-data-v1" / "uci"
    return np.loadtxt(folder / "statlog.data.gz"), np.loadtxt(folder / "statlog.labels0.gz", int) - 1


DATA = {
    "digits": functools.partial(load_digits, return_X_y=True),
    "tumors": functools.partial(load_breast_cancer, return_X_y=True),
    "Fashion-MNIST at 14 × 14": load_small_fashion,
    "segments": load_segments,
}


def plant_errors(name: str, pattern: str, rate: float) -> Instance:
    X, y = DATA[name]()
    classes = y.max() + 1
    random = np.random.default_rng([list(ERRORS).index(pattern), round(100 * rate), 1])
    order = random.permutation(len(y))
    trusted = np.concatenate([order[y[order] == label][:TRUSTED_PER_CLASS] for label in range(classes)])
    rows = order[~np.isin(order, trusted)][:MAX_ROWS]

    if pattern == "habit":
        sources, targets = random.choice(classes, (2, min(3, classes // 2)), replace=False)
        habit = np.arange(classes)
        habit[sources] = targets
        replacements = habit[y[rows]]
    else:
        shifts = 1 if pattern != "random" else random.integers(1, classes, len(rows))
        replacements = (y[rows] + shifts) % classes
    if pattern == "region":
        heights = scale(X[rows].astype(float)) @ random.normal(size=X.shape[1])
        replacements = np.where(heights > np.quantile(heights, 0.75), replacements, y[rows])
    labels = np.where(random.random(len(rows)) < rate, replacements, y[rows])
    return Instance(X[rows], labels, (X[trusted], y[trusted]), labels != y[rows])


def run_example_weights(instance: Instance, seed: int) -> tuple[np.ndarray, bool]:
    found = example_weights(instance.X, instance.labels, instance.trusted, key=seed)
    return found.doubted, found.success


def run_cleanlab(instance: Instance, seed: int, C: float) -> tuple[np.ndarray, bool]:
    """Cross-validate a logistic regression on standardized columns. The trusted rows are further examples."""
    from cleanlab.filter import find_label_issues

    trusted_X, trusted_y = instance.trusted
    X = scale(np.vstack([instance.X, trusted_X], dtype=float))
    labels = np.concatenate([instance.labels, trusted_y])
    probabilities = cross_val_predict(LogisticRegression(alpha=1 / C, max_iter=500), X, labels, method="predict_proba")
    is_doubted = find_label_issues(labels, probabilities, n_jobs=1)
    return np.flatnonzero(is_doubted[: len(instance.labels)]), True


def judge(instance: Instance, answer: tuple[np.ndarray, bool]) -> Outcome:
    doubted, success = answer
    if not instance.is_wrong.any():
        fraction = len(doubted) / len(instance.labels)
        return Outcome(fraction <= MAX_DOUBTED_WITHOUT_ERRORS, success, {"doubted without errors, %": 100 * fraction})
    score = 2 * instance.is_wrong[doubted].sum() / (len(doubted) + instance.is_wrong.sum())
    return Outcome(score >= MIN_F1, success, {"F1": score})


TOOLS = {
    "fallline": run_example_weights,
    **{f"cleanlab, C = {C}": functools.partial(run_cleanlab, C=C) for C in (0.1, 0.01, 0.001)},
}
INSTANCES = {
    f"{name}, {pattern}, {rate:.0%}": functools.partial(plant_errors, name, pattern, rate)
    for name in DATA
    for pattern, rates in ERRORS.items()
    for rate in rates
}

if __name__ == "__main__":
    run_suite(INSTANCES, TOOLS, judge)
