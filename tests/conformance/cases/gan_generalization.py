"""The checks of generators: how the suite calls them."""

from __future__ import annotations

import numpy as np

from fallline import inference

POINTS = np.sin(np.arange(1.0, 25.0) ** 2).reshape(12, 2)
SAMPLES = {"generated": POINTS, "real": 2 * POINTS}
MATRICES = np.stack([np.eye(2), 2 * np.eye(2)])

CALLS = {
    inference.CriticDistance: None,
    inference.Diversity: None,
    inference.InvertibleGenerator: None,
    inference.SmoothedCriticDistance: None,
    inference.birthday_support: {"collisions": 5, "trials": 10, "batch_size": 23},
    inference.critic_distance: {**SAMPLES, "steps": 2},
    inference.critic_samples_needed: {"error": 0.1, "dimension": 3},
    inference.diversity: SAMPLES,
    inference.empirical_wasserstein: {"x": POINTS, "y": 2 * POINTS},
    inference.gaussian_critic_distance: {"means": POINTS[:2], "covariances": MATRICES, "radius": 3.0},
    inference.invertible_generator: {"weights": MATRICES, "biases": POINTS[:2]},
    inference.smoothed_critic_distance: {**SAMPLES, "critic": np.square},
}
