"""Fits that start on a saddle, as symmetric first guesses do: who reaches the true minimum, and who says "success"?

The minimum is known in closed form, or as the lowest of twenty runs of BFGS from random starts. No option is set.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import scipy.optimize
from jax.flatten_util import ravel_pytree

import fallline as fl
from benchmarks.timing import report

PEERS = ("BFGS", "L-BFGS-B", "CG")


def mixture(seed: int):
    """Two Gaussians with one width, from equal means."""
    random = np.random.default_rng(seed)
    distance = random.uniform(3, 6)
    data = np.concatenate([random.normal(0, 1, 100), random.normal(distance, 1, 100)])

    def loss(x):
        parts = -0.5 * ((data[:, None] - x["means"]) / jnp.exp(x["width"])) ** 2 - x["width"]
        return -jnp.mean(jax.nn.logsumexp(parts + jax.nn.log_sigmoid(jnp.array([1, -1]) * x["share"]), axis=1))

    start = {"means": np.full(2, data.mean()), "width": np.log(data.std()), "share": np.float64(0)}
    flat, rebuild = ravel_pytree(start)
    both = jax.jit(jax.value_and_grad(lambda x: loss(rebuild(x))))
    runs = (scipy.optimize.minimize(both, flat + random.normal(0, 1, 4), jac=True, method="BFGS") for _ in range(20))
    return loss, start, min(float(run.fun) for run in runs)


def widened():
    """A linear autoencoder at its best with two hidden units, and a third one that is zero."""
    data = np.random.default_rng(0).standard_normal((50, 8)) * np.arange(1, 9)
    _, singular, right = np.linalg.svd(data, full_matrices=False)
    units = right[:2] + 0.0

    def loss(x):
        return jnp.mean((data - data @ x["encode"] @ x["decode"]) ** 2)

    start = {"encode": np.pad(units.T, ((0, 0), (0, 1))), "decode": np.pad(units, ((0, 1), (0, 0)))}
    return loss, start, float(np.sum(singular[3:] ** 2) / data.size)


def molecule(atoms: int, lowest: float):
    """Atoms with Lennard-Jones forces, laid flat on a ring."""
    angles = 2 * np.pi * np.arange(atoms) / atoms
    start = np.stack([np.cos(angles), np.sin(angles), np.zeros(atoms)], axis=1)
    i, j = np.triu_indices(atoms, 1)

    def energy(x):
        inverse = 1 / jnp.sum((x[i] - x[j]) ** 2, axis=1) ** 3
        return 4 * jnp.sum(inverse**2 - inverse)

    return energy, start, lowest


def eigenvector():
    """A matrix fitted by x xᵀ, from its second eigenvector."""
    matrix = np.random.default_rng(0).standard_normal((10, 10))
    values, vectors = np.linalg.eigh(matrix @ matrix.T)
    target = vectors * values @ vectors.T

    def loss(x):
        return jnp.sum((target - jnp.outer(x, x)) ** 2)

    return loss, np.sqrt(values[-2]) * vectors[:, -2], float(np.sum(values[:-1] ** 2))


def main() -> None:
    jax.config.update("jax_enable_x64", True)
    cases = {f"mixture {seed + 1}": mixture(seed) for seed in range(20)} | {"widened network": widened()}
    cases |= {"4 atoms laid flat": molecule(4, -6.0), "5 atoms laid flat": molecule(5, -9.103852)}
    cases["wrong eigenvector"] = eigenvector()
    reached, false = dict.fromkeys(("fallline", *PEERS), 0), dict.fromkeys(("fallline", *PEERS), 0)
    for name, (loss, start, lowest) in cases.items():
        flat, rebuild = ravel_pytree(start)
        both = jax.jit(jax.value_and_grad(lambda x, loss=loss, rebuild=rebuild: loss(rebuild(x))))
        found = fl.minimize(loss, start, progress=False)
        ends = {"fallline": (float(found.value), bool(found.status.converged))}
        for method in PEERS:
            run = scipy.optimize.minimize(both, flat, jac=True, method=method)
            ends[method] = (float(run.fun), bool(run.success))
        for solver, (value, success) in ends.items():
            is_lowest = value <= lowest + 1e-6 * max(abs(lowest), 1)
            reached[solver] += is_lowest
            false[solver] += success and not is_lowest
        print(
            f"{name:18s} minimum {lowest:10.6g}  " + "  ".join(f"{s} {v:.6g}" for s, (v, _) in ends.items()), flush=True
        )
    rows = {f"{solver}: at the minimum, of {len(cases)}": count for solver, count in reached.items()}
    rows |= {f"{solver}: success elsewhere": count for solver, count in false.items()}
    report("starts on a saddle", rows, f"{len(cases)} of {len(cases)}")


if __name__ == "__main__":
    main()
