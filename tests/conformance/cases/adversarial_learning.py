"""Adversarial learning: how the suite calls it."""

from __future__ import annotations

import numpy as np

from fallline import inference

POINTS = np.sin(np.arange(1.0, 33.0) ** 2).reshape(16, 2)
SMALL = {"x": POINTS, "steps": 2, "hidden": 0}

CALLS = {
    inference.AdversarialModel: None,
    inference.LogRatio: None,
    inference.adversarial_loss: {"on_real": POINTS[0], "on_generated": POINTS[1]},
    inference.alice: {**SMALL, "cycle": None},
    inference.gan: SMALL,
    inference.log_ratio: {**SMALL, "y": 2 * POINTS},
    inference.symmetric_vae: SMALL,
}
