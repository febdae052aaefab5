"""Calls that take several chunks, and the paths that change variables or make a second attempt."""

from functools import partial

import jax.numpy as jnp
import numpy as np
from sklearn.datasets import load_digits

import fallline as fl
from fallline import recovery

random = np.random.default_rng(0)
LOW_RANK = random.normal(size=(80, 2)) @ random.normal(size=(2, 60))
SPIKED = LOW_RANK + 20 * random.choice([-1, 0, 1], LOW_RANK.shape, p=[0.075, 0.85, 0.075])
DIGITS = load_digits().data[:400]
SEEN = np.nonzero(random.random(DIGITS.shape)[:, :24] < 0.4)  # the full covariance of all pixels takes seconds
UNITS = np.where(np.arange(60) < 2, 1e4, 1)
UNEVEN = np.float32(random.normal(size=(60, 6)) * [100, 100, 1, 1, 1, 1])
SIGNAL = np.float32(np.outer([1, 2, -1], [1, 0.5]).ravel())
MATRICES = np.float32(random.normal(size=(80, 3, 3)) + 2)
ROWS = np.float32(random.normal(size=(10_001, 2)))
LABELS = ROWS[:, 0] > 0


def squares(x, batch):
    return (batch[0] @ x - batch[1]) ** 2


def normalize(x):
    return x / jnp.linalg.norm(x)


def valley(x):
    return np.sum(100 * (x[1:] - x[:-1] ** 2) ** 2 + (1 - x[:-1]) ** 2)


HARD_CALLS = {
    "robust_pca, spikes": partial(recovery.robust_pca, SPIKED, 2),
    "robust_pca, two attempts": partial(recovery.robust_pca, SPIKED * UNITS, 1, stop=fl.decrease(1e-3, window=4)),
    "matrix_completion, digits": partial(recovery.matrix_completion, *SEEN, DIGITS[SEEN], (400, 24), 3),
    "recover, uneven": partial(recovery.recover, UNEVEN, UNEVEN @ SIGNAL),
    "phase_retrieval, uneven": partial(recovery.phase_retrieval, UNEVEN, (UNEVEN @ SIGNAL) ** 2, "wirtinger"),
    "matrix_sensing, uneven": partial(recovery.matrix_sensing, recovery.Dense(UNEVEN, (3, 2)), UNEVEN @ SIGNAL, 1),
    "subgm, large mean": partial(recovery.subgm_robust_recovery, MATRICES, MATRICES @ SIGNAL[:3] @ SIGNAL[:3], 1),
    "projected_power, slow": partial(recovery.projected_power, np.diag(np.float32([1, 0.95])), normalize, [1.0, 1.0]),
    "play_stream, long": partial(fl.online.play_stream, squares, np.zeros(2, "f"), (ROWS, np.sign(ROWS[:, 0])), 4.0),
    "example_weights, bilevel": partial(
        fl.bilevel.example_weights, ROWS[:30], LABELS[:30], (ROWS[30:50], LABELS[30:50]), method="bilevel"
    ),
    "minimize": partial(fl.minimize, valley, [-1.2, 1.0]),
    "train": partial(fl.federated.train, squares, np.zeros(6, "f"), [(UNEVEN, UNEVEN @ SIGNAL)] * 2, rounds=30),
}
