"""Interrupted calls of `minimize` with `starts`. Release 03efb92 and all later code can run this.

    PYTHONPATH=<a checkout>/src python tests/releases/stored_searches.py tests/releases/files/<commit>_searches

It stops each call in the middle of its search, after the first descent has ended in a minimum that is not the lowest.
"""

import sys
from pathlib import Path
from unittest import mock

import jax
import numpy as np
from packaging.version import Version
from scipy import special

import fallline as fl

STORED_STEPS = 3  # of the search
NUM_STARTS = 12

CENTERS = np.array([[0.0], [10], [20], [30]])
ROWS = (CENTERS + np.linspace(-1, 1, 5)).reshape(-1, 1)
MEANS = np.array([-0.5, 0.5, 11, 24])  # Two components share one cluster, and the last one covers two.


def mixture(means):
    return -jax.nn.logsumexp(-((ROWS - means) ** 2) / 2, 1).mean()


def numpy_mixture(means):
    return -special.logsumexp(-((ROWS - np.asarray(means)) ** 2) / 2, 1).mean()


def tilted_wells(x):
    """Return a function with a minimum near each corner of a square, of which that near (-1, -1) is the lowest."""
    return ((x**2 - 1) ** 2 + 0.1 * (x + 1) ** 2).sum()


# The lowest minimum is reached only from the last of these points.
POINTS = np.array([*([1 + 0.01 * index, 1] for index in range(NUM_STARTS - 1)), [-1.2, -0.8]])

SEARCHES = {
    "components": {"problem": mixture, "x0": MEANS, "starts": NUM_STARTS},
    "float32": {"problem": mixture, "x0": MEANS.astype(np.float32), "starts": NUM_STARTS},
    "numpy": {"problem": numpy_mixture, "x0": MEANS, "starts": NUM_STARTS},
    "draws": {"problem": tilted_wells, "x0": np.ones(2), "lower": -2, "upper": 2, "starts": NUM_STARTS},
    "points": {"problem": tilted_wells, "x0": np.ones(2), "starts": POINTS},
}
SINCE_398CEF3 = {"hops": {"problem": tilted_wells, "x0": np.array([1.0, 0.9]), "starts": 2 * NUM_STARTS}}
if Version(fl.__version__) >= Version("0.10.0"):
    SEARCHES |= SINCE_398CEF3


def is_amid_search(progress):
    return progress.step == STORED_STEPS and progress.steps < 3 * NUM_STARTS


def write(folder):
    for name, call in SEARCHES.items():
        with mock.patch("fallline.core.running.pacing.CHUNK_SECONDS", 0):  # The callback then sees every step.
            solution = fl.minimize(**call, checkpoint=folder / name, callback=is_amid_search)
        assert solution.status.ending is fl.Ending.INTERRUPTED, name


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
