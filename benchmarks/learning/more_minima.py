"""Further models with many local minima, mostly without exchangeable components. The search was tuned on all."""

import jax
import jax.numpy as jnp
import numpy as np
from jax.nn import logsumexp
from scipy.linalg import hadamard
from scipy.spatial.distance import pdist

from benchmarks.learning.many_minima import Model
from benchmarks.learning.task import read_table, squared_norm, standardize


def oscillator():
    """The FitzHugh-Nagumo equations, fitted to one noisy voltage."""

    def solve(p):
        speed = jnp.exp(p["c"])

        def derivative(u):
            return jnp.array([speed * (u[0] - u[0] ** 3 / 3 + u[1]), -(u[0] - p["a"] + p["b"] * u[1]) / speed])

        def step(u, _):
            u = jnp.clip(u + 0.1 * derivative(u + 0.05 * derivative(u)), -20, 20)
            return u, u[0]

        return jax.lax.scan(step, p["u"], None, 400)[1][::4]

    def draw(random):
        return {
            "a": random.uniform(-1, 1),
            "b": random.uniform(-1, 1),
            "c": random.uniform(-0.5, 1.7),
            "u": random.normal(size=2),
        }

    truth = {"a": 0.2, "b": 0.2, "c": np.log(3.0), "u": jnp.array([-1.0, 1.0])}
    y = np.asarray(solve(truth)) + np.random.default_rng(1).normal(size=100) / 4
    return Model(lambda p: squared_norm(solve(p) - y), draw)


def circuit():
    """Four layers of QAOA for a weighted cut of seven nodes. The lowest known value is -3.24475."""
    random = np.random.default_rng(0)
    spins = 1 - 2 * np.indices((2,) * 7).reshape(7, -1).T
    weights = np.triu(random.random((7, 7)) * (random.random((7, 7)) < 0.6), 1)
    cost = np.einsum("ki,ij,kj->k", spins, weights, spins)
    H = hadamard(128) / np.sqrt(128)

    def rotate(real, imaginary, angle):
        return real * jnp.cos(angle) + imaginary * jnp.sin(angle), imaginary * jnp.cos(angle) - real * jnp.sin(angle)

    def loss(p):
        real, imaginary = np.ones(128) / np.sqrt(128), np.zeros(128)
        for gamma, beta in p:
            real, imaginary = rotate(real, imaginary, gamma * cost)
            real, imaginary = rotate(H @ real, H @ imaginary, beta * spins.sum(1))
            real, imaginary = H @ real, H @ imaginary
        return (real**2 + imaginary**2) @ cost

    return Model(loss, lambda random: random.uniform(0, np.pi, (4, 2)))


def edge_filter():
    """The logarithms of the thicknesses of 16 optical layers. The lowest known value is 0.1133."""
    waves = np.linspace(400, 700, 40)

    def add_layer(state, layer):
        (field, current), (index, thickness) = state, layer
        phase = 2 * np.pi * index * thickness * 100 / waves
        cosine, sine = jnp.cos(phase), 1j * jnp.sin(phase)
        return (cosine * field + sine / index * current, index * sine * field + cosine * current), None

    def loss(p):
        substrate = jnp.ones(40, complex), jnp.full(40, 1.52 + 0j)
        (field, current), _ = jax.lax.scan(add_layer, substrate, (np.tile([2.3, 1.45], 8), jnp.exp(p)))
        reflection = (field - current) / (field + current)
        return squared_norm(reflection.real**2 + reflection.imag**2 - (waves > 550)) + squared_norm(p) / 1000

    return Model(loss, lambda random: np.log(random.uniform(0.2, 1.5, 16)))


def few_phases():
    """A real signal of 60 entries from 150 intensities. The minimum is 0."""
    random = np.random.default_rng(4)
    A = random.normal(size=(150, 60)) / 60**0.5
    amplitudes = np.sqrt((A @ random.normal(size=60)) ** 2 + 0.01)
    return Model(
        lambda x: squared_norm(jnp.sqrt((A @ x) ** 2 + 0.01) - amplitudes), lambda random: random.normal(size=60)
    )


def pose_graph():
    """Sixty poses in the plane, from odometry and loop closures."""
    random = np.random.default_rng(3)
    true_headings = np.cumsum(random.choice([0, 0, np.pi / 2, -np.pi / 2], 60))
    true_positions = np.cumsum(np.c_[np.cos(true_headings), np.sin(true_headings)], 0)
    i, j = np.triu_indices(60, 1)
    is_measured = (j == i + 1) | ((pdist(true_positions) < 2.1) & (random.random(len(i)) < 0.25))
    i, j = i[is_measured], j[is_measured]

    def measure(positions, headings):
        dx, dy = (positions[j] - positions[i]).T
        cosine, sine, turn = jnp.cos(headings[i]), jnp.sin(headings[i]), headings[j] - headings[i]
        return jnp.stack([cosine * dx + sine * dy, cosine * dy - sine * dx, jnp.cos(turn), jnp.sin(turn)], 1)

    measured = np.asarray(measure(true_positions, true_headings)) + random.normal(size=(len(i), 4)) / 20

    def loss(p):
        return squared_norm(measure(*p) - measured) + squared_norm((p[0][0], jnp.sin(p[1][0] / 2)))

    return Model(loss, lambda random: (random.normal(size=(60, 2)), random.uniform(-np.pi, np.pi, 60)))


def free_knots():
    """A broken line with eight knots, for the accelerations in a crash."""
    t, y = standardize(read_table("MASS", "mcycle")[["times", "accel"]].to_numpy(float)).T

    def loss(p):
        hinges = jax.nn.softplus(30 * (t[:, None] - p["knot"])) @ p["slope"] / 30
        return squared_norm(p["a"] + p["b"] * t + hinges - y) + squared_norm(p["slope"]) / 500

    return Model(
        loss, lambda random: {"a": 0.0, "b": 0.0, "knot": random.choice(t, 8), "slope": random.normal(size=8) / 10}
    )


def many_clusters():
    """Soft k-means with 50 centers, for 1,500 points in 50 clusters."""
    random = np.random.default_rng(2)
    centers = 10 * np.indices((10, 5)).reshape(2, -1).T + random.normal(size=(50, 2)) * 2
    x = np.repeat(centers, 30, 0) + random.normal(size=(1500, 2)) * 1.3

    def loss(means):
        return -logsumexp(x @ means.T / 2 - (means**2).sum(1) / 4 - (x**2).sum(1)[:, None] / 4, 1).mean()

    return Model(loss, lambda random: random.choice(x, 50, replace=False))


def fast_product():
    """A tensor of rank 23 for the product of 3 × 3 matrices."""
    product = np.einsum("ia,jb,kc->ijbkca", *[np.eye(3)] * 3).reshape(9, 9, 9)

    def loss(p):
        return squared_norm(jnp.einsum("ir,jr,kr->ijk", *p) - product) + squared_norm(p) / 200

    return Model(loss, lambda random: tuple(random.normal(size=(3, 9, 23)) / 3))


DEVELOPMENT = [oscillator, circuit, edge_filter, few_phases, pose_graph, free_knots, many_clusters, fast_product]
HELD_OUT = []
