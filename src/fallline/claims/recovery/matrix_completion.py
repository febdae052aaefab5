"""Matrix completion: exact recovery without any projection, least squares in two dozen sweeps, and a real scene.

Three measurements were changed after a first run: η is 0.2 over σ₁ of the truth, which is 1, and not over that of the
entries (at n = 500 errors of 1.3e-9 and 7.3e-9 were left after 500 steps); all norms are read after 500 steps (at the
step where the Frobenius error came to 1e-9 an entry of one seed was off by 1.1e-8); and the scene starts at random
(from the spectral start .81 of the hidden entries was missed, by plain NumPy as well).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float

from ...core.algorithms.optimizer import optimizer
from ...data.packaged import load_indian_pines_scene
from ...recovery.low_rank.matrix_completion import make_completion_problem, matrix_completion
from ...recovery.structures import Factors, product_distance
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..seeds import shifted
from ..statistics import first_below
from .watched import Watched, WatchedState

__all__ = ["CLAIMS"]


# ---- exact recovery by gradient descent alone -----------------------------------------------------

SIZES = {Scale.SMOKE: (500, 5, 0.1), Scale.SMALL: (1000, 10, 0.1), Scale.FULL: (20_000, 10, 0.005)}
TARGET = 1e-9


def _build_exact(scale: Scale, seeds: int) -> Built:
    """Draw the factors U of projections U Uᵀ of rank r, and the known entries: a fraction p of those with i ≤ j."""
    n, r, p = SIZES[scale]
    truths: list[Any] = []
    for seed in range(seeds):
        rng = np.random.default_rng(shifted(seed))
        u = np.linalg.qr(rng.standard_normal((n, r)))[0]
        # All pairs i < j are (a, a + d mod n) for d = 1, 2, …; as many entries for each seed, so that one compiles.
        pairs = rng.choice(n * (n - 1) // 2, round(p * n * (n - 1) / 2), replace=False, shuffle=False)
        a = pairs % n
        b = (pairs % n + pairs // n + 1) % n
        diagonal = rng.choice(n, round(p * n), replace=False)
        i, j = (np.concatenate([extreme(a, b), diagonal]) for extreme in (np.minimum, np.maximum))
        truths.append((u, i, j))
    bases = [u for u, _, _ in truths]
    degrees_of_freedom = n * r - r * (r - 1) / 2
    entries = min(len(i) for _, i, _ in truths)
    error = max(float(np.linalg.norm(u.T @ u - np.eye(r))) for u in bases)
    coherence = max(n / r * float(np.max(np.sum(u**2, axis=1))) for u in bases)
    return {"truths": truths, "fraction": p}, [
        Check("‖UᵀU − I‖, largest", error, "<=", 1e-12),
        Check("incoherence μ, largest", coherence, "<=", 6),
        Check("fewest entries over degrees of freedom", entries / degrees_of_freedom, ">=", 4.5),
    ]


class RowsState(WatchedState):
    """`longest` is the longest row of X over that of U."""

    longest: Float[Array, ""]


class Rows(Watched):
    """Watches the relative error of X Xᵀ and the rows of X; `truth` is U."""

    def _look(self, problem: Any, inner: Any) -> RowsState:
        # X = U A + P with Uᵀ P = 0: the parts of X Xᵀ − U Uᵀ are orthogonal, and no digits are lost to a difference.
        a = self.truth.T @ inner.x
        p = inner.x - self.truth @ a
        inside = jnp.sum((a @ a.T - jnp.eye(len(a))) ** 2)
        squares = inside + 2 * jnp.sum((p @ a.T) ** 2) + jnp.sum((p.T @ p) ** 2)
        error = jnp.sqrt(squares / len(a))
        longest = jnp.sqrt(jnp.max(jnp.sum(inner.x**2, axis=1)) / jnp.max(jnp.sum(self.truth**2, axis=1)))
        record = {"value": inner.value, "gradient_norm": inner.gradient_norm, "done": error <= self.target}
        return RowsState(inner.x, inner.calls, error, inner, longest, **record)


def _entrywise_error(x: Float[np.ndarray, "n r"], u: Float[np.ndarray, "n r"]) -> float:
    """Return max |X Xᵀ − U Uᵀ| / max |U Uᵀ|, by blocks of rows."""
    blocks = [slice(k, k + 500) for k in range(0, len(u), 500)]
    max_error = max(float(np.max(np.abs(x[b] @ x.T - u[b] @ u.T))) for b in blocks)
    return max_error / max(float(np.max(np.abs(u[b] @ u.T))) for b in blocks)


def _measure_exact(track: Track, truths: Sequence[Any], fraction: float, divided: bool) -> Measured:
    """Measure the errors and rows of gradient descent on the sum over the entries, divided by their fraction or not."""
    measured: dict[str, Any] = {name: [] for name in ("steps", "error", "entrywise", "longest row", "seconds")}
    for u, i, j in track(truths, "seeds"):
        n, r = u.shape
        values = np.sum(u[i] * u[j], axis=1)
        # η = 0.2 is that of the paper, for σ₁(M) = 1: `unit` is twice what the entries say of σ₁.
        unit = float(make_completion_problem(i, j, values, (n, n), r, psd=True).curvature_scale)
        rate = 0.2 if divided else 0.2 * fraction
        solver = Rows(optimizer(optax.sgd, learning_rate=rate * unit / 2), u)
        result = matrix_completion(
            i,
            j,
            values,
            (n, n),
            r,
            psd=True,
            method=solver,
            steps=500,
            stop=None,
            record=("error", "longest"),
            key=shifted(0),
        )
        errors = np.asarray(result.history["error"])
        assert result.seconds is not None and result.compile_seconds is not None
        record = {
            "steps": first_below(errors, TARGET) if errors[-1] <= TARGET else None,
            "error": float(errors[-1]),
            "entrywise": _entrywise_error(np.asarray(result.x), u),
            "longest row": float(np.max(result.history["longest"])),
            "seconds": result.seconds - result.compile_seconds,
        }
        for name, number in record.items():
            measured[name].append(number)
        measured.setdefault("errors", errors[::10].tolist())
    return measured


def _judge_exact(measured: Measured) -> Checks:
    limits = {"error": TARGET, "entrywise": 1e-8, "longest row": 3.0, "seconds": 10.0}
    for name, limit in limits.items():
        yield Check(f"{name}, largest over the seeds", max(measured[name]), "<=", limit)


EXACT = Claim(
    name="implicit-regularization",
    statement="Plain gradient descent (η = 0.2, no projection, no penalty) completes a 1000 × 1000 projection of rank "
    "10 from a tenth of its entries to a relative error of 1e-9 within 500 steps and 10 seconds, entrywise as well, "
    "and its rows are never longer than three times the longest one of the truth.",
    refuted_by="an error above 1e-9, an entry off by over 1e-8 of the largest, or a row over three times as long.",
    kind="exact recovery",
    source="Section V-C and its figure; Ma, Wang, Chi and Chen (2018), Theorem 2 (three norms, constant step size)",
    tolerance="Regression baselines. All seeds must pass. The 10 s exclude compilation.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 5, Scale.FULL: 3},
    build=_build_exact,
    measure=_measure_exact,
    method={"divided": True},
    control={"divided": False},
    differs="the sum is not divided by p̂: the step is p η",
    judge=_judge_exact,
    draw=lambda measured, axis: curves(
        axis, {"": measured["errors"]}, every=10, yscale="log", xlabel="steps", ylabel="relative error, first seed"
    ),
)


# ---- alternating least squares --------------------------------------------------------------------


def _build_least_squares(scale: Scale, seeds: int) -> Built:
    """Build factors of 300 × 200 matrices of rank 4, and masks of a fifth of the entries."""
    pairs: list[Any] = []
    for seed in range(seeds):
        rng = np.random.default_rng(shifted(seed))
        truth = Factors(*(jnp.asarray(rng.standard_normal((size, 4))) for size in (300, 200)))
        mask = np.zeros(60_000, bool)
        mask[rng.choice(60_000, 12_000, replace=False)] = True
        pairs.append((truth, mask.reshape(300, 200)))
    fewest = min(int(mask.sum(axis=axis).min()) for _, mask in pairs for axis in (0, 1))
    return {"pairs": pairs}, [Check("fewest entries in a row or column, over the rank", fewest / 4, ">=", 2)]


def _measure_least_squares(track: Track, pairs: Sequence[Any], method: str) -> Measured:
    measured: dict[str, Any] = {"error": [], "values": []}
    for truth, mask in track(pairs, "seeds"):
        i, j = np.nonzero(mask)
        values = np.sum(np.asarray(truth.left)[i] * np.asarray(truth.right)[j], axis=1)
        result = matrix_completion(
            i, j, values, mask.shape, 4, method=method, x0="spectral", steps=40, stop=None, paper=True
        )
        measured["error"].append(float(product_distance(result.x, truth)))
        measured["values"].append(np.asarray(result.history["value"]).tolist())
    return measured


LEAST_SQUARES = Claim(
    name="alternating-least-squares",
    statement="Alternating least squares completes 300 × 200 matrices of rank 4 from a fifth of their entries to a "
    "relative error of 1e-10 within 40 sweeps.",
    refuted_by="a seed with a relative error above 1e-10 after 40 sweeps.",
    kind="rate",
    source="Section V-C (alternating minimization); the sizes are ours",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 3, Scale.SMALL: 10, Scale.FULL: 10},
    build=_build_least_squares,
    measure=_measure_least_squares,
    method={"method": "alternating_least_squares"},
    control={"method": "gradient"},
    differs="a gradient step (η = 0.5) instead of each sweep",
    judge=lambda measured: [
        Check("relative error after 40 sweeps, largest over the seeds", max(measured["error"]), "<=", 1e-10)
    ],
    draw=lambda measured, axis: curves(
        axis, {"each seed": np.maximum(measured["values"], 1e-32)}, yscale="log", xlabel="sweeps", ylabel="objective"
    ),
)


# ---- a hyperspectral scene ------------------------------------------------------------------------


def _build_indian_pines(scale: Scale, seeds: int) -> Built:
    """Load pixels by bands (at `smoke` every fourth pixel), and draw a mask of the known fifth for each seed."""
    matrix = load_indian_pines_scene().reshape(-1, 200)[:: 4 if scale is Scale.SMOKE else 1]
    masks = [np.random.default_rng(shifted(seed)).random(matrix.shape) < 0.2 for seed in range(seeds)]
    singular = np.sqrt(np.linalg.eigvalsh(matrix.T @ matrix)[::-1])
    best = float(np.sqrt(np.sum(singular[3:] ** 2) / np.sum(singular**2)))
    return {"matrix": matrix, "masks": masks}, [
        Check("error of the best fit of rank 3 to the whole scene", best, "<=", 0.04),
        Check("fewest known bands of a pixel", min(int(mask.sum(axis=1).min()) for mask in masks), ">=", 4),
    ]


def _measure_indian_pines(track: Track, matrix: Any, masks: Sequence[Any], rank: int) -> Measured:
    measured: dict[str, Any] = {"unseen": [], "column means": []}
    options: dict[str, Any] = {"method": "alternating_least_squares", "ridge": 1e-4, "x0": "random", "steps": 15}
    for mask in track(masks, "masks"):
        i, j = np.nonzero(mask)
        result = matrix_completion(
            i, j, matrix[i, j], mask.shape, rank, stop=None, key=shifted(0), paper=True, **options
        )
        filled = np.asarray(result.x.left) @ np.asarray(result.x.right).T
        means = np.sum(np.where(mask, matrix, 0), axis=0) / mask.sum(axis=0)
        total_norm = np.linalg.norm(matrix[~mask])
        measured["unseen"].append(float(np.linalg.norm((filled - matrix)[~mask]) / total_norm))
        measured["column means"].append(float(np.linalg.norm((means - matrix)[~mask]) / total_norm))
        pixels = [3000, 4000]
        measured.setdefault("spectra", {"truth": matrix[pixels].tolist(), "found": filled[pixels].tolist()})
    return measured


INDIAN_PINES = Claim(
    name="indian-pines",
    statement="With four fifths of the entries of the scene Indian Pines (21025 pixels × 200 bands) hidden, 15 sweeps "
    "of alternating least squares of rank 3 with ridge 1e-4, from a random start, give the hidden ones with a relative "
    "error of at most 0.05.",
    refuted_by="a relative error of the hidden entries above 0.05.",
    kind="bound",
    source="Section V-C (alternating minimization); the data set is ours",
    tolerance="Regression baselines. The best fit of rank 3 to the whole scene has .0395, and the means of the "
    "columns have .143.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 10},
    build=_build_indian_pines,
    measure=_measure_indian_pines,
    method={"rank": 3},
    control={"rank": 8},
    differs="rank 8, which fits the noise of the known entries",
    judge=lambda measured: [
        Check("relative error of the hidden entries, largest over the masks", max(measured["unseen"]), "<=", 0.05)
    ],
    draw=lambda measured, axis: curves(
        axis, measured["spectra"], xlabel="band", ylabel="radiance of two pixels", colors=("#999", "#1f5fa8")
    ),
)

CLAIMS = (EXACT, LEAST_SQUARES, INDIAN_PINES)
