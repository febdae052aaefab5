"""Robust PCA by gradient descent against TensorLy's `robust_pca` (principal component pursuit by ADMM).

300 × 300 of rank 5, every tenth entry of each row and column off by up to ±5r/d, in float64; each to relative errors
of 1e-6 and 5e-7. TensorLy's tolerance is the largest that reaches the error, found before the clock runs. Ours
includes the start. What every step does is the thresholds of 300 rows and 300 columns: they are timed alone too,
beside `lax.top_k` and NumPy's partition.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np

import fallline as fl
from benchmarks.timing import interleaved, report
from fallline.parts.selection import threshold_of_largest
from fallline.recovery import RobustPCA, robust_pca_start, trimmed_gradient

D, RANK, ALPHA = 300, 5, 0.1
TARGETS = (1e-6, 5e-7)


def instance() -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(0)
    u, v = rng.standard_normal((2, D, RANK)) / np.sqrt(D)
    pattern = np.isin((np.arange(D)[:, None] - np.arange(D)) % D, rng.permutation(D)[: round(ALPHA * D)])
    pattern = pattern[rng.permutation(D)][:, rng.permutation(D)]
    return u @ v.T, u @ v.T + pattern * rng.uniform(-5 * RANK / D, 5 * RANK / D, (D, D))


def error(found: np.ndarray, truth: np.ndarray) -> float:
    return float(np.linalg.norm(found - truth) / np.linalg.norm(truth))


def first(reaches, settings):
    """The first setting with which the target is reached."""
    return next((setting for setting in settings if reaches(setting)), None)


def selection(y: np.ndarray) -> None:
    a, k = jnp.asarray(y), round(1.5 * ALPHA * D)

    @jax.jit
    def bisection(a):
        return threshold_of_largest(a, k, 1), threshold_of_largest(a, k, 0)

    @jax.jit
    def top_k(a):
        return jax.lax.top_k(jnp.abs(a), k)[0][:, -1], jax.lax.top_k(jnp.abs(a).T, k)[0][:, -1]

    def numpy():
        sizes = np.abs(y)
        return np.partition(sizes, D - k, axis=1)[:, D - k], np.partition(sizes, D - k, axis=0)[D - k]

    times = interleaved(
        {
            "bisection": lambda: jax.block_until_ready(bisection(a)),
            "top_k": lambda: jax.block_until_ready(top_k(a)),
            "numpy": numpy,
        }
    )
    report(
        f"thresholds of {D} rows and {D} columns",
        {
            "bisection, ms": 1e3 * times["bisection"],
            "lax.top_k, ms": 1e3 * times["top_k"],
            "np.partition, ms": 1e3 * times["numpy"],
            "lax.top_k over bisection": times["top_k"] / times["bisection"],
        },
    )


def main() -> None:
    import tensorly as tl
    from tensorly.decomposition import robust_pca as pursuit

    tl.set_backend("numpy")
    jax.config.update("jax_enable_x64", True)
    truth, y = instance()
    selection(y)

    def ours(tolerance: float) -> np.ndarray:
        problem = RobustPCA(y, RANK, ALPHA)
        x0 = robust_pca_start(problem, jax.random.key(0))
        solution = fl.minimize(problem, x0, trimmed_gradient(tolerance=tolerance), steps=1000)
        return np.asarray(solution.x.left @ solution.x.right.T)

    def theirs(tolerance: float) -> np.ndarray:
        # The usual weight of the sparse part; with its default, 1, it finds something else. All else is as it comes.
        return pursuit(y, reg_E=1 / np.sqrt(D), tol=tolerance, n_iter_max=500, verbose=0)[0]

    grid = [1e-5, 4e-6, 2e-6, 1e-6, 4e-7, 1e-7, 1e-8]
    for target in TARGETS:
        settings = {
            name: first(lambda t, run=run: error(run(t), truth) <= target, grid)  # noqa: B023
            for name, run in {"fallline": ours, "TensorLy": theirs}.items()
        }
        title = f"robust PCA, {D} x {D}, rank {RANK}, 10 % errors, to a relative error of {target:g}"
        if settings["TensorLy"] is None:
            report(title, {"TensorLy": "did not reach it within 500 iterations: not counted as beaten"})
            continue
        times = interleaved(
            {"fallline": lambda: ours(settings["fallline"]), "TensorLy": lambda: theirs(settings["TensorLy"])},  # noqa: B023
            rounds=3,
            warm=0,
        )
        report(
            title,
            {
                "fallline with its start, s": times["fallline"],
                "TensorLy, s": times["TensorLy"],
                "ratio": times["TensorLy"] / times["fallline"],
            },
            "ratio at least 10",
        )


if __name__ == "__main__":
    main()
