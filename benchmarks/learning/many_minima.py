"""Models with many local minima. The search was developed on `DEVELOPMENT`, and `HELD_OUT` was first run after that."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.nn import log_softmax, logsumexp, softmax
from scipy.spatial.distance import pdist
from sklearn import datasets
from sklearn.cluster import KMeans
from sklearn.mixture import GaussianMixture

from benchmarks.learning.task import read_table, squared_norm, standardize

RESTARTS = 20


class Model(NamedTuple):
    """A `loss`, and a function that `draw`s a start as its user would. With `rows`, the loss is that of each row.

    `fit_by_em(seed)` returns the parameters of the best among the restarts of EM, where a library has it.
    """

    loss: Callable
    draw: Callable
    fit_by_em: Callable | None = None
    rows: np.ndarray | None = None


def fit_mixture_by_em(x, count, min_variance, seed):
    fit = GaussianMixture(
        count, covariance_type="diag", reg_covar=min_variance, n_init=RESTARTS, random_state=seed
    ).fit(x)
    spread = np.log(np.maximum(fit.covariances_ - min_variance, min_variance / 100))
    return {"mean": fit.means_, "spread": spread, "weight": np.log(fit.weights_)}


def fit_markov_by_em(x, count, min_deviation, seed):
    from hmmlearn.hmm import GaussianHMM

    fits = [GaussianHMM(count, n_iter=100, random_state=RESTARTS * seed + i).fit(x) for i in range(RESTARTS)]
    fit = max(fits, key=lambda fit: fit.monitor_.history[-1])
    deviations = np.sqrt(np.diagonal(fit.covars_, axis1=1, axis2=2))
    spread = np.log(np.maximum(deviations - min_deviation, min_deviation / 100))
    return {"mean": fit.means_, "spread": spread, "transition": np.log(fit.transmat_ + 1e-3)}


def principal_components(x, count):
    return standardize(np.linalg.svd(x - x.mean(0), full_matrices=False)[0][:, :count])


def mixture():
    """Twelve Gaussians for six principal components of 600 digits."""
    x = principal_components(datasets.load_digits().data[:600], 6)

    def loss(p):
        variance = 0.02 + jnp.exp(p["spread"])
        distance = x**2 @ (1 / variance).T - 2 * x @ (p["mean"] / variance).T + (p["mean"] ** 2 / variance).sum(1)
        density = -(distance + jnp.log(variance).sum(1)) / 2
        return squared_norm(p["spread"]) / 50 - logsumexp(density + log_softmax(p["weight"]), 1).sum()

    return Model(
        loss,
        lambda random: {
            "mean": random.choice(x, 12, replace=False),
            "spread": np.zeros((12, 6)),
            "weight": np.zeros(12),
        },
        functools.partial(fit_mixture_by_em, x, 12, 0.02),
    )


def latent_classes():
    """Eight classes of 316 people who answered 24 questions with yes or no."""
    answers = (read_table("lme4", "VerbAgg").pivot(index="id", columns="item", values="r2") == "Y").to_numpy(float)

    def loss(p):
        density = answers @ p["logit"] - jax.nn.softplus(p["logit"]).sum(0)
        return squared_norm(p) / 20 - logsumexp(density + log_softmax(p["weight"]), 1).sum()

    return Model(loss, lambda random: {"logit": random.normal(size=(24, 8)), "weight": np.zeros(8)})


def hidden_markov():
    """Six hidden states behind 299 eruptions of a geyser."""
    x = standardize(read_table("MASS", "geyser")[["waiting", "duration"]].to_numpy(float))

    def loss(p):
        density = jax.scipy.stats.norm.pdf(x[:, None], p["mean"], 0.15 + jnp.exp(p["spread"])).prod(2) + 1e-30
        transition = softmax(p["transition"])

        def step(belief, density):
            joint = belief @ transition * density
            return joint / joint.sum(), jnp.log(joint.sum())

        return squared_norm(p) / 20 - jax.lax.scan(step, jnp.ones(6) / 6, density)[1].sum()

    return Model(
        loss,
        lambda random: {
            "mean": random.choice(x, 6),
            "spread": np.zeros((6, 2)),
            "transition": random.normal(size=(6, 6)),
        },
        functools.partial(fit_markov_by_em, x, 6, 0.15),
    )


def experts():
    """Five linear experts with a gate, for the fuel use of 392 cars."""
    cars = standardize(read_table("ISLR", "Auto")[["mpg", "weight", "horsepower", "year"]].to_numpy(float))
    x = np.c_[cars[:, 1:], np.ones(len(cars))]

    def loss(p):
        density = jax.scipy.stats.norm.logpdf(cars[:, :1], x @ p["line"], 0.1 + jnp.exp(p["spread"]))
        return squared_norm(p) / 10 - logsumexp(density + log_softmax(x @ p["gate"]), 1).sum()

    return Model(
        loss,
        lambda random: {
            "line": random.normal(size=(4, 5)) / 2,
            "gate": random.normal(size=(4, 5)) / 2,
            "spread": np.zeros(5),
        },
    )


def narrow_network():
    """Eight tanh units for the heights of a volcano."""
    heights = read_table("datasets", "volcano").to_numpy(float)[::4, 1::4]
    x = standardize(np.indices(heights.shape).reshape(2, -1).T)
    y = standardize(heights.ravel())

    def loss(p):
        return squared_norm(jnp.tanh(x @ p[0] + p[1]) @ p[2] + p[3] - y) + squared_norm(p) / 50

    return Model(
        loss, lambda random: (random.normal(size=(2, 8)), random.normal(size=8), random.normal(size=8) / 3, 0.0)
    )


def peaks():
    """Ten Lorentzian peaks in a simulated spectrum. The true ones give a loss of about 0.16."""
    t = np.linspace(0, 10, 400)

    def spectrum(p):
        height, place, log_width = p.T
        return 1 / (1 + ((t[:, None] - place) / jnp.exp(log_width)) ** 2) @ height

    random = np.random.default_rng(5)
    truth = np.c_[
        random.uniform(0.3, 2, 10), np.arange(10) + random.uniform(0.1, 0.9, 10), random.uniform(-2.8, -1.6, 10)
    ]
    y = np.asarray(spectrum(truth)) + random.normal(size=400) / 50
    return Model(
        lambda p: squared_norm(spectrum(p) - y),
        lambda random: np.c_[np.ones(10), random.uniform(0, 10, 10), np.full(10, -1.5)],
    )


def atoms():
    """The Lennard-Jones energy of 26 atoms. The lowest known is -108.3156 (Wales and Doye, 1997)."""
    i, j = np.triu_indices(26, 1)
    lattice = 1.1 * np.indices((4, 3, 3)).reshape(3, -1).T

    def loss(x):
        attraction = ((x[i] - x[j]) ** 2).sum(1) ** -3
        return 4 * (attraction**2 - attraction).sum()

    return Model(loss, lambda random: random.choice(lattice, 26, replace=False) + random.normal(size=(26, 3)) / 12)


def scaling():
    """A map of 80 digits that keeps their distances. Its points cannot be exchanged."""
    distance = pdist(datasets.load_digits().data[:80] / 16)
    i, j = np.triu_indices(80, 1)

    def loss(z):
        return squared_norm(jnp.sqrt(((z[i] - z[j]) ** 2).sum(1) + 1e-9) - distance)

    return Model(loss, lambda random: random.normal(size=(80, 2)))


def torch_network():
    """Five tanh units in PyTorch for the depths of 1,000 earthquakes."""
    import torch
    from torch import nn

    quakes = torch.tensor(standardize(read_table("datasets", "quakes")[["depth", "lat", "long"]].to_numpy(float)))

    def loss(network):
        penalty = sum(weights.square().sum() for weights in network.parameters())
        return (network(quakes[:, 1:]) - quakes[:, :1]).square().sum() + penalty / 20

    def draw(random):
        torch.manual_seed(random.integers(2**31))
        return nn.Sequential(nn.Linear(2, 5), nn.Tanh(), nn.Linear(5, 1)).double()

    return Model(loss, draw)


def float32_student_mixture():
    """Seven Student laws in float32 for four measurements of 342 penguins, in millimeters and grams."""
    columns = ["bill_length_mm", "bill_depth_mm", "flipper_length_mm", "body_mass_g"]
    x = read_table("palmerpenguins", "penguins")[columns].dropna().to_numpy(np.float32)

    def loss(p):
        scale = x.std(0) / 20 + jnp.exp(p["spread"])
        density = -(3 * jnp.log1p(((x[:, None] - p["mean"]) / scale) ** 2 / 5) + jnp.log(scale)).sum(2)
        penalty = squared_norm(p["spread"] - np.log(x.std(0))) / 50
        return penalty - logsumexp(density + log_softmax(p["weight"]), 1).sum()

    def draw(random):
        means = random.choice(x, 7, replace=False)
        return {"mean": means, "spread": np.log([x.std(0)] * 7), "weight": np.zeros(7, np.float32)}

    return Model(loss, draw)


def flat_bumps():
    """Nine Gaussian bumps and a constant, in one vector, for the lynx that were trapped from 1821 to 1934."""
    years, counts = read_table("datasets", "lynx")[["time", "value"]].to_numpy(float).T

    def loss(x):
        height, place, log_width = x[1:].reshape(3, 9)
        curve = x[0] + jnp.exp(-(((years[:, None] - place) / jnp.exp(log_width)) ** 2)) @ height
        return squared_norm(curve - counts / 1000) + squared_norm((height, log_width)) / 100

    return Model(loss, lambda random: np.r_[0, np.full(9, 3.0), random.uniform(1821, 1934, 9), np.ones(9)])


def diamonds():
    """Eight Gaussians for the weights and prices of 53,940 diamonds."""
    x = np.log(read_table("ggplot2", "diamonds")[["carat", "price"]].to_numpy(float))

    def losses(p, rows):
        variance = 1e-4 + jnp.exp(p["spread"])
        density = -((rows[:, None] - p["mean"]) ** 2 / variance + jnp.log(variance)).sum(2) / 2
        return 1e-6 * squared_norm(p["spread"]) - logsumexp(density + log_softmax(p["weight"]), 1)

    def draw(random):
        return {"mean": random.choice(x, 8), "spread": np.full((8, 2), -2.0), "weight": np.zeros(8)}

    return Model(losses, draw, functools.partial(fit_mixture_by_em, x, 8, 1e-4), rows=x)


def poisson_markov():
    """Six hidden states behind 192 monthly counts of drivers who were killed or injured."""
    counts = read_table("datasets", "UKDriverDeaths")["value"].to_numpy(float)

    def loss(p):
        density = jax.scipy.stats.poisson.logpmf(counts[:, None], jnp.exp(p["rate"]))
        transition = log_softmax(p["transition"])

        def step(forward, density):
            return logsumexp(forward[:, None] + transition, 0) + density, None

        return squared_norm(p["transition"]) / 20 - logsumexp(jax.lax.scan(step, jnp.zeros(6), density)[0])

    return Model(
        loss, lambda random: {"rate": np.log(random.choice(counts, 6)), "transition": random.normal(size=(6, 6))}
    )


def k_means():
    """Fifteen centers for the fatty acids of 572 olive oils. The loss has kinks."""
    x = read_table("dslabs", "olive").iloc[:, -8:].to_numpy(float)
    return Model(
        lambda centers: ((x[:, None] - centers) ** 2).sum(2).min(1).sum(),
        lambda random: random.choice(x, 15, replace=False),
        lambda seed: KMeans(15, n_init=RESTARTS, random_state=seed).fit(x).cluster_centers_,
    )


DEVELOPMENT = [mixture, latent_classes, hidden_markov, experts, narrow_network, peaks, atoms, scaling]
HELD_OUT = [torch_network, float32_student_mixture, flat_bumps, diamonds, poisson_markov, k_means]
