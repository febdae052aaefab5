"""NIW-Meta: how the suite calls it."""

from __future__ import annotations

import numpy as np

from fallline.inference import Langevin, LearntPrior, TaskPosterior, niw_meta


def losses(x, task):
    return (x - task) ** 2


CALLS = {
    Langevin: None,
    LearntPrior: None,
    TaskPosterior: None,
    niw_meta: {"loss": losses, "x0": 0.0, "tasks": [np.ones(2), np.zeros(3)], "curvature": "sgld", "steps": 2},
}
