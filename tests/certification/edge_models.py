"""Ordinary models whose optimum is at the edge of a range, and losses that only resemble them.

Each function returns a loss and its start. Those in `AT_EDGE` also return the directions of the escaping variables.
"""

import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy import stats
from sklearn import datasets

COUNTS = np.random.default_rng(2).binomial(20, 0.15, 300)  # less dispersed than Poisson's
GROUPS = np.random.default_rng(0).normal(size=(6, 5))
GROUPS -= 0.7 * GROUPS.mean(1, keepdims=True)  # They differ less than their noise explains.


def variance_component(y=GROUPS):
    def loss(p):
        within = jnp.exp(p[1])
        between = within + 5 * jnp.exp(p[2])
        squares = 5 * y.var(1).sum() / within + 5 * jnp.sum((y.mean(1) - p[0]) ** 2) / between
        return (squares + 24 * jnp.log(within) + 6 * jnp.log(between)) / 2

    return loss, np.zeros(3), {2: "-"}


def negative_binomial(counts=COUNTS):
    def loss(p):
        mean, size = jnp.exp(p)
        return -stats.nbinom.logpmf(counts, size, size / (size + mean)).sum()

    return loss, np.zeros(2), {1: "+"}


def student(seed=0):
    y = np.random.default_rng(seed).uniform(-1, 3, 200)
    return lambda p: -stats.t.logpdf(y, jnp.exp(p[2]), p[0], jnp.exp(p[1])).sum(), np.array([0.0, 0, 1]), {2: "+"}


def zero_inflation():
    counts = np.random.default_rng(0).binomial(4, 0.4, 200)

    def loss(p):
        inflation = jax.nn.sigmoid(p[1])
        return -jnp.log(inflation * (counts == 0) + (1 - inflation) * stats.poisson.pmf(counts, jnp.exp(p[0]))).sum()

    return loss, np.zeros(2), {1: "-"}


def gaussian_process():
    x, y = (((a - a.mean(0)) / a.std(0))[:80] for a in datasets.load_diabetes(return_X_y=True))
    squares = (x[:, None] - x) ** 2

    def loss(w):
        kernel = jnp.exp(w[10] - squares @ jnp.exp(-2 * w[:10]) / 2) + jnp.exp(w[11]) * jnp.eye(80)
        return y @ jnp.linalg.solve(kernel, y) / 2 + jnp.log(jnp.diag(jnp.linalg.cholesky(kernel))).sum()

    return loss, np.r_[np.ones(10), 0, 0], dict.fromkeys([0, 5, 6, 7, 9], "+")


def plain_length_scale():
    random = np.random.default_rng(1)
    x = random.normal(size=(30, 2))
    y = np.sin(2 * x[:, 0])

    def loss(lengths):
        kernel = jnp.exp(-((x[:, None] - x) ** 2) @ lengths**-2 / 2) + 0.05 * jnp.eye(30)
        return y @ jnp.linalg.solve(kernel, y) / 2 + jnp.log(jnp.diag(jnp.linalg.cholesky(kernel))).sum()

    return loss, np.ones(2), {1: "+"}


def latent_classes(seed=0):
    random = np.random.default_rng(seed)
    chances = np.array([[0.95, 0.9, 0.98, 0.85], [0.1, 0, 0.2, 0.05]])
    signs = np.where(random.random((120, 4)) < chances[random.choice(2, 120)], 1, -1)

    def loss(p):
        of_classes = jax.nn.log_sigmoid(signs[:, None] * p[:8].reshape(2, 4)).sum(2)
        return -jax.nn.logsumexp(of_classes + jax.nn.log_softmax(p[8:]), 1).sum()

    return loss, np.repeat([1.0, -1, 0], [4, 4, 2]), {5: "-"}


def heywood_case():
    correlations = np.array([[1, 0.8, 0.7], [0.8, 1, 0.45], [0.7, 0.45, 1]])

    def loss(p):
        covariance = jnp.outer(p[:3], p[:3]) + jnp.diag(jnp.exp(p[3:]))
        return 50 * (jnp.linalg.slogdet(covariance)[1] + jnp.trace(jnp.linalg.solve(covariance, correlations)))

    return loss, np.repeat([0.5, 0], 3), {3: "-"}


def mixture_weight():
    y = np.random.default_rng(0).normal(np.repeat([0, 3], 50))
    densities = -((y[:, None] - np.array([0, 3, 9])) ** 2) / 2
    return lambda w: -jax.nn.logsumexp(densities + jax.nn.log_softmax(w), 1).sum(), np.zeros(3), {2: "-"}


def logit_data():
    """An intercept, an input, and a dummy whose rows all have the label 1."""
    random = np.random.default_rng(0)
    x = np.c_[np.ones(200), random.normal(size=200), np.arange(200) < 12]
    return x, np.maximum(random.logistic(size=200) < x[:, 1], x[:, 2])


def logit_loss(x, y):
    return lambda w: jnp.sum(jax.nn.softplus(x @ w) - y * (x @ w))


def dummy():
    return logit_loss(*logit_data()), np.zeros(3), {2: "+"}


def dummy_with_interaction():
    x, y = logit_data()
    return logit_loss(np.c_[x, x[:, 1] * x[:, 2]], y), np.zeros(4), {2: "+"}


def limit_of_zero():
    return lambda x: (x[0] - 1) ** 2 + jnp.exp(-x[1]), np.zeros(2), {1: "+"}


AT_EDGE = [
    variance_component,
    negative_binomial,
    student,
    zero_inflation,
    gaussian_process,
    plain_length_scale,
    latent_classes,
    heywood_case,
    mixture_weight,
    dummy,
    dummy_with_interaction,
    limit_of_zero,
]


def underflow():
    return lambda x: jnp.logaddexp(0, -x[0]), np.ones(1)


def only_escapes():
    return lambda x: 1 + jnp.exp(-x).sum(), np.zeros(2)


def complete_separation():
    x, _ = logit_data()
    return logit_loss(x[:, :2], x[:, 1] > 0.5), np.zeros(2)


def separation_by_one_weight():
    x, _ = logit_data()
    return lambda w: jax.nn.softplus(-np.sign(x[:, 1]) * (x[:, :2] @ w)).sum(), np.zeros(2)


def separated_group_beside_a_dummy():
    x, y = logit_data()
    in_group = np.arange(200) >= 170
    return logit_loss(np.c_[x, in_group, in_group * x[:, 1]], np.where(in_group, x[:, 1] > 0.5, y)), np.zeros(5)


def reference_category():
    x, y = logit_data()
    return logit_loss(np.c_[x[:, :2], 1 - x[:, 2]], y), np.zeros(3)


def departed_peak(shape=lambda u: jnp.exp(-(u**2))):
    t = np.linspace(0, 4, 40)
    y = 1 - 0.02 * (t - 2) ** 2
    return lambda p: jnp.sum((p[0] + 3 * shape(t - p[1]) - y) ** 2), np.array([1.0, 5])


def departed_lorentzian():
    return departed_peak(lambda u: 1 / (1 + u**2))


def unbounded_beside_an_edge():
    return lambda x: (x[0] - 1) ** 2 + jnp.exp(-x[1]) - jnp.log1p(x[2] ** 2), np.ones(3)


def vanishing_variance():
    return lambda p: (p[0] - 1) ** 2 + jnp.log(jnp.exp(p[1])), np.zeros(2)


WITHOUT_OPTIMUM = [
    underflow,
    only_escapes,
    complete_separation,
    separation_by_one_weight,
    separated_group_beside_a_dummy,
    reference_category,
    departed_peak,
    departed_lorentzian,
    unbounded_beside_an_edge,
    vanishing_variance,
]
