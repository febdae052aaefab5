"""Models with many local minima that were written after the search was tuned, and chosen before it ran on them.

Like those of `flat_models`, each returns its loss and a function that draws a start. Each is written in one library.
"""

import jax
import jax.numpy as jnp
import numpy as np
import torch
from scipy.special import log_softmax, logsumexp

from benchmarks.learning.task import read_table, standardize


def galaxies(xp):
    """Five normal laws, which can be exchanged, for the velocities of 82 galaxies in 1,000 km/s."""
    velocities = read_table("MASS", "galaxies").iloc[:, -1].to_numpy(float) / 1000

    def loss(p):
        means, log_deviations, logits = p.reshape(3, 5)
        deviations = 0.2 + np.exp(log_deviations)
        log_densities = -(((velocities[:, None] - means) / deviations) ** 2) / 2 - np.log(deviations)
        penalty = (p[5:] ** 2).sum() / 20
        return penalty - logsumexp(log_densities + log_softmax(logits), 1).sum()

    return loss, lambda random: np.r_[random.choice(velocities, 5, replace=False), np.zeros(10)]


def tree_rings(xp):
    """An ARMA(3, 3) model of statsmodels for 100 rings of a bristlecone pine. It has no exchangeable components."""
    from statsmodels.tsa.statespace.sarimax import SARIMAX

    widths = standardize(read_table("datasets", "treering")["value"].to_numpy(float)[-100:])
    model = SARIMAX(widths, order=(3, 0, 3), concentrate_scale=True)
    return lambda p: -model.loglike(p, transformed=False), lambda random: random.normal(size=6)


def terrain(xp):
    """Five Gaussian hills, which can be exchanged, and a constant for 52 surveyed heights."""
    survey = standardize(read_table("MASS", "topo")[["x", "y", "z"]].to_numpy(float))
    positions, heights = torch.tensor(survey[:, :2]), torch.tensor(survey[:, 2])

    def loss(p):
        centers, log_widths, weights, offset = p[:10].reshape(5, 2), p[10:15], p[15:20], p[20]
        squared_distances = (positions[:, None] - centers).square().sum(2)
        hills = torch.exp(-squared_distances / (2 * log_widths.exp().square()))
        return (hills @ weights + offset - heights).square().sum() + p.square().sum() / 50

    def draw(random):
        centers = random.choice(survey[:, :2], 5, replace=False)
        return np.r_[centers.ravel(), np.full(5, -0.5), random.normal(size=5) / 2, 0]

    return loss, draw


def gabor(xp):
    """One Gabor wavelet and a constant for 32 × 32 pixels of gravel. It has no exchangeable components."""
    from skimage import data

    patch = standardize(data.gravel()[:64:2, :64:2].ravel().astype(float))
    rows, columns = np.mgrid[-1:1:32j, -1:1:32j].reshape(2, -1)

    def loss(p):
        row, column, angle, frequency, phase, log_length, log_width, amplitude, offset = p
        along = (columns - column) * jnp.cos(angle) + (rows - row) * jnp.sin(angle)
        across = (rows - row) * jnp.cos(angle) - (columns - column) * jnp.sin(angle)
        envelope = jnp.exp(-((along / jnp.exp(log_length)) ** 2 + (across / jnp.exp(log_width)) ** 2) / 2)
        residuals = offset + amplitude * envelope * jnp.cos(frequency * along + phase) - patch
        return (residuals**2).sum() + amplitude**2 + log_length**2 + log_width**2

    def draw(random):
        center = random.uniform(-0.7, 0.7, 2)
        angle, phase = random.uniform(0, np.pi, 2)
        return np.r_[center, angle, random.uniform(2, 12), phase, -1, -1, 1, 0]

    return loss, draw


def earthquakes(xp):
    """Twenty normal laws, which can be exchanged, for the epicenters of 1,000 earthquakes near Fiji, in degrees."""
    epicenters = read_table("datasets", "quakes")[["lat", "long"]].to_numpy(float)

    def loss(p):
        centers, log_deviations, logits = p[:40].reshape(20, 2), p[40:60], p[60:]
        variances = (0.2 + jnp.exp(log_deviations)) ** 2
        squared_distances = ((epicenters[:, None] - centers) ** 2).sum(2)
        log_densities = -squared_distances / (2 * variances) - jnp.log(variances)
        penalty = (p[40:] ** 2).sum() / 20
        return penalty - jax.nn.logsumexp(log_densities + jax.nn.log_softmax(logits), 1).sum()

    return loss, lambda random: np.r_[random.choice(epicenters, 20, replace=False).ravel(), np.zeros(40)]


MODELS = {"numpy": [galaxies, tree_rings], "torch": [terrain], "jax": [gabor, earthquakes]}
