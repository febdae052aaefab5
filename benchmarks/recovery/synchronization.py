"""Phase synchronization against pymanopt, and joint alignment against dense eigenvectors.

Synchronization: 500 phases with noise 0.25 √n on every pair, in float64 and with one BLAS thread. Both sides
begin at the projected leading eigenvector and end at the same objective to 1e-12: pymanopt with conjugate gradients on
`ComplexCircle`, as it comes, whose tolerance is halved until it does, before the clock runs. The whole call also
checks the matrix, finds its own initial point and certifies the optimum, which pymanopt does not.

Alignment: 200 items with 10 labels at 1.5 times the information limit. The dense side makes L, 2000 × 2000, and its
10 leading eigenvectors, which is only the start of the method.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from scipy.sparse.linalg import eigsh
from threadpoolctl import threadpool_limits

from benchmarks.timing import first_and_later, profile, report, versioned
from fallline.recovery import joint_alignment, phase_synchronization, projected_power, unit_entries
from fallline.recovery.synchronization.pairs import Rows

TARGET = 1e-12  # of the objective, relative


def phases(n: int, level: float = 0.25) -> np.ndarray:
    rng = np.random.default_rng(0)
    half = np.triu(rng.standard_normal((n, n)) + 1j * rng.standard_normal((n, n)), 1) * level * np.sqrt(n / 2)
    z = np.exp(2j * np.pi * rng.random(n))
    return np.outer(z, z.conj()) + half + half.conj().T


def differences(n: int, m: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    rng = np.random.default_rng(0)
    x = rng.integers(m, size=n)
    (i, j) = np.triu_indices(n, 1)
    right = rng.random(len(i)) < 3 * np.sqrt(np.log(n) / (m * n))
    return i, j, np.where(right, x[i] - x[j], rng.integers(m, size=len(i))) % m


def pymanopt_run(matrix: np.ndarray, start: np.ndarray) -> Callable[[float], np.ndarray]:
    import pymanopt
    from pymanopt.manifolds import ComplexCircle
    from pymanopt.optimizers import ConjugateGradient

    manifold = ComplexCircle(len(matrix))

    @pymanopt.function.numpy(manifold)
    def cost(x):
        return -np.real(np.vdot(x, matrix @ x))

    @pymanopt.function.numpy(manifold)
    def gradient(x):
        return -2 * (matrix @ x)

    problem = pymanopt.Problem(manifold, cost, euclidean_gradient=gradient)

    def run(tolerance: float) -> np.ndarray:
        optimizer = ConjugateGradient(min_gradient_norm=tolerance, min_step_size=0.0, verbosity=0)
        return optimizer.run(problem, initial_point=start).point

    return run


def synchronization() -> None:
    matrix = phases(500)
    top = np.linalg.eigh(matrix)[1][:, -1]
    start = top / np.abs(top)
    product = Rows(matrix)
    x0 = jnp.asarray(start)[:, None]

    def value(x: Any) -> float:
        return float(np.real(np.vdot(x, matrix @ np.asarray(x))))

    whole = first_and_later({"phase_synchronization": lambda: np.asarray(phase_synchronization(matrix).x)}, 15)
    best = value(phase_synchronization(matrix).x)

    def arrives(run: Callable[[float], Any]) -> float:
        """The largest tolerance, of 1, 1/2, 1/4, …, with which a run comes to the best objective."""
        tolerance = 1.0
        while value(run(tolerance)) < best * (1 - TARGET) and tolerance > 1e-12:
            tolerance /= 2
        return tolerance

    runs: dict[str, Callable[[float], Any]] = {
        "its loop alone, projected_power": lambda t: projected_power(product, unit_entries, x0, tolerance=t).x[:, 0],
        versioned("pymanopt"): pymanopt_run(matrix, start),
    }
    found = {name: arrives(run) for name, run in runs.items()}
    timed = {name: lambda name=name: jax.block_until_ready(runs[name](found[name])) for name in runs}
    jax.clear_caches()  # the search for the tolerance has compiled the loop
    report("synchronization of 500 phases", whole | first_and_later(timed, 15), "the loop 4 times faster than pymanopt")
    profile("the loop", next(iter(timed.values())), 4)


def dense_start(i: np.ndarray, j: np.ndarray, y: np.ndarray, n: int, m: int) -> np.ndarray:
    big = np.zeros((n, m, n, m))
    for a in range(m):
        big[i, a, j, (a - y) % m] = big[j, (a - y) % m, i, a] = 1
    return eigsh(big.reshape(n * m, n * m), m, which="LA", v0=np.random.default_rng(0).normal(size=n * m))[1]


def alignment() -> None:
    pairs = differences(200, 10)
    runs = {
        "joint_alignment": lambda: np.asarray(joint_alignment(*pairs, 10).x),
        "its initialization alone, by SciPy's eigsh": lambda: dense_start(*pairs, 200, 10),
    }
    report("alignment of 200 items, 10 labels", first_and_later(runs, 1), "at most 0.5 s")


if __name__ == "__main__":
    with jax.enable_x64(True), threadpool_limits(1):
        synchronization()
        alignment()
