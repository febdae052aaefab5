"""Over-parameterized matrix sensing: sub-linear with one factor, linear with two, and fast after one change of them.

Two problems: every entry measured (A = Id, n = 50, r = 3), and Gaussian matrices with entries N(0, 1/m) (n = 16, r = 2,
m = 4000), of which A*A alone matters: without noise A may be replaced by the triangular factor of its QR decomposition.
All singular values of M = U Uᵀ that are not 0 are 1. Errors are ‖F Gᵀ − M‖ / ‖M‖ in the Frobenius norm.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float

from ...core.algorithms.optimizer import optimizer
from ...core.algorithms.solver import Solver
from ...core.running import loop
from ...recovery.low_rank.overparam_matrix_sensing import orthogonalize_left_factor, overparam_matrix_sensing
from ...recovery.operators import Dense, Operator, gaussian_measurements
from ...recovery.operators.entries import Entries
from ...recovery.problem import Recovery
from ...recovery.starts import random
from ...recovery.structures import PSD, Factors, TwoFactors, product_distance
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..statistics import exponent, fit_line, geometric_mean
from .watched import Watched

__all__ = ["CLAIMS"]

RATIO = 1 / 3  # of the sizes of the two factors at the start
FLOOR = 1e-11  # relative error at which a run ends: rounding would bend its line


@dataclasses.dataclass(frozen=True)
class Sensing:
    """One problem: sizes, measurements (None: every entry), the step size and the step limit."""

    name: str
    n: int
    rank: int
    measurements: int | None
    step_size: float
    steps: int

    def draw(self, key: Array) -> tuple[Operator, Float[Array, "n r"]]:
        """An operator, and U of M = U Uᵀ with orthonormal columns."""
        basis, operator = jax.random.split(key)
        u = jnp.linalg.qr(jax.random.normal(basis, (self.n, self.rank)))[0]
        shape = (self.n, self.n)
        if self.measurements is None:
            rows, columns = jnp.divmod(jnp.arange(self.n**2), self.n)
            return Entries(rows, columns, shape), u
        sensing = gaussian_measurements(operator, self.measurements, shape, normalized=True)
        return Dense(jnp.linalg.qr(sensing.matrix, mode="r"), shape), u


@functools.partial(jax.jit, static_argnames=("sensing", "k", "psd", "seeds"))
def _errors(sensing: Sensing, k: int, psd: bool, alpha: Any, solver: Solver, seeds: int) -> tuple[Array, Any, Array]:
    """For each seed the relative error at every step, the last point, and the solver's own last state."""

    def run(seed: Array) -> tuple[Array, Any, Any]:
        draw, begin = jax.random.split(jax.random.key(seed))
        op, u = sensing.draw(draw)
        y = op.mv_product(u, u)
        problem = Recovery(op, y, PSD(k) if psd else TwoFactors(k, balance=0.0))
        x0 = random(alpha, ratio=RATIO)(problem, begin)
        watched = Watched(solver, u if psd else Factors(u, u), FLOOR)
        end = loop.run(problem, x0, watched, steps=sensing.steps, stop=None, record=("error",))
        return end.history["error"], end.x, end.state.inner

    return jax.lax.map(run, jnp.arange(seeds))


def _build(scale: Scale, seeds: int, widths: Mapping[str, tuple[int, ...]]) -> Built:
    """Each problem with a width k of its factors."""
    problems = [
        Sensing("A = Id", 200 if scale is Scale.FULL else 50, 3, None, 0.2, 4000),
        Sensing("Gaussian", 16, 2, 4000, 0.1, 3000),
    ]
    cells = [(problem, k) for problem in problems for k in widths[problem.name]]
    if scale is Scale.SMOKE:
        problems, cells = problems[:1], [(problems[0], widths["A = Id"][-1])]
    checks: list[Check] = []
    for problem in problems:
        op, u = problem.draw(jax.random.key(0))
        spread = float(np.abs(np.linalg.svd(np.asarray(u), compute_uv=False) - 1).max())
        least = min(k for other, k in cells if other is problem) / problem.rank
        checks += [
            Check(f"{problem.name}: |mean eigenvalue of A*A − 1|", abs(float(op.gain) - 1), "<=", 0.02),
            Check(f"{problem.name}: |singular value of U − 1|", spread, "<=", 1e-12),
            Check(f"{problem.name}: k over r", least, ">=", 1.2),
        ]
    return {"cells": cells, "seeds": seeds}, checks


def _finite(errors: Float[np.ndarray, " t"]) -> Float[np.ndarray, " t"]:
    """The errors until the run's end."""
    return errors[: int(np.flatnonzero(np.isfinite(errors))[-1]) + 1]


def _thinned(errors: Float[np.ndarray, " t"]) -> dict[str, list[float]]:
    """Some 60 points of a curve, evenly spread in log t."""
    last = len(_finite(errors)) - 1
    steps = np.unique(np.geomspace(1, max(last, 2), 60).astype(int))
    steps = np.concatenate([[0], steps[steps <= last]])
    return {"steps": steps.tolist(), "errors": errors[steps].tolist()}


def _draw_curves(found: Mapping[str, Any], axis: Any, **settings: Any) -> None:
    for name, curve in found.items():
        axis.plot(curve["steps"][1:], curve["errors"][1:], label=name)
    axis.set(xlabel="step", ylabel="relative error, first seed", yscale="log", **settings)
    axis.legend(fontsize="small")


# ---- one factor twice -----------------------------------------------------------------------------


def _symmetric(track: Track, cells: Any, seeds: int, exact: bool) -> Measured:
    """Slopes of log error over log t; with `exact` the factor has as many columns as the rank."""
    measured: dict[str, Any] = {}
    for problem, k in track(cells, "widths"):
        solver = optimizer(optax.sgd, learning_rate=problem.step_size)
        errors = np.asarray(_errors(problem, problem.rank if exact else k, True, 1.0, solver, seeds)[0])
        measured[f"{problem.name}, k = {k}"] = {
            "slopes": [_log_slope(_finite(curve)) for curve in errors],
            "final": [float(_finite(curve)[-1]) for curve in errors],
            "curve": _thinned(errors[0]),
        }
    return measured


def _log_slope(errors: Float[np.ndarray, " t"]) -> float:
    """The slope of log error over log t on the last seven eighths of the steps."""
    steps = np.arange(max(1, (len(errors) - 1) // 8), len(errors))
    return exponent(steps, errors[steps])


def _sublinear(measured: Measured) -> Checks:
    for cell, found in measured.items():
        yield Check(f"{cell}: steepest slope of log error over log t", min(found["slopes"]), ">=", -1.1)
        yield Check(f"{cell}: flattest slope of log error over log t", max(found["slopes"]), "<=", -0.85)


SYMMETRY = Claim(
    name="curse-of-symmetry",
    statement="With one factor twice, X Xᵀ, and more columns than the rank, the error of gradient descent falls like "
    "1/t: sub-linearly.",
    refuted_by="a slope of log error over log t outside of [−1.1, −0.85], at any k > r and any seed.",
    kind="rate",
    source="Theorem on the lower bound Ω(1/t²) of the squared error",
    tolerance="Regression baselines. A rate of 1/t is a slope of −1; the margins are unequal since the fit includes "
    "the bend of the first steps.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 5},
    build=lambda scale, seeds: _build(scale, seeds, {"A = Id": (4, 8), "Gaussian": (3, 5)}),
    measure=_symmetric,
    method={"exact": False},
    control={"exact": True},
    differs="k = r columns: then descent is linear",
    judge=_sublinear,
    draw=lambda measured, axis: _draw_curves(
        {cell: found["curve"] for cell, found in measured.items()}, axis, xscale="log"
    ),
)


# ---- two factors, and the change ------------------------------------------------------------------

# α
LARGE = 0.5
MIDDLE = 0.25
SMALL = 0.1
NEVER = 1e-300  # a threshold that no residual meets


def _rate(errors: Float[np.ndarray, " t"], begin: int) -> float:
    """−(log error) per step over the second half of the steps from `begin` until the run's end."""
    errors = _finite(errors)
    steps = np.arange((begin + len(errors) - 1) // 2, len(errors))
    return -fit_line(steps, np.log(errors[steps])).slope


def _rates(track: Track, cells: Any, seeds: int, betas: Mapping[str, Any], threshold: float) -> Measured:
    """Rates per step without the change, and of the method with this threshold."""
    return {
        f"{problem.name}, k = {k}": _cell(problem, k, betas[problem.name], seeds, threshold)
        for problem, k in track(cells, "widths")
    }


def _cell(problem: Sensing, k: int, betas: Sequence[float], seeds: int, threshold: float) -> dict[str, Any]:
    plain = {}
    curves = {}
    for alpha in (LARGE, MIDDLE, SMALL):
        solver = overparam_matrix_sensing(problem.step_size, threshold=NEVER)
        errors = np.asarray(_errors(problem, k, False, alpha, solver, seeds)[0])
        plain[f"{alpha:g}"] = [_rate(curve, 0) for curve in errors]
        curves[f"no change, α = {alpha:g}"] = _thinned(errors[0])
    changed: dict[str, Any] = {}
    for beta in betas:
        changed[f"{beta:g}"] = {}
        for alpha in (LARGE, SMALL):
            solver = overparam_matrix_sensing(problem.step_size, beta=beta, threshold=threshold)
            errors, _, state = _errors(problem, k, False, alpha, solver, seeds)
            errors = np.asarray(errors)
            switched = np.asarray(state.switched_at)
            changed[f"{beta:g}"][f"{alpha:g}"] = {
                "rates": [_rate(curve, max(0, int(at))) for curve, at in zip(errors, switched, strict=True)],
                "switched at": switched.tolist(),
            }
            curves[f"β = {beta:g}, α = {alpha:g}"] = _thinned(errors[0])
    return {"no change": plain, "changed": changed, "moved by the change": _moved(problem, k, betas), "curves": curves}


def _moved(problem: Sensing, k: int, betas: Sequence[float]) -> float:
    """How far, relative to it, the change moves the product, at the point where it is due."""
    short = dataclasses.replace(problem, steps=60)
    solver = overparam_matrix_sensing(problem.step_size, threshold=NEVER)
    x = jax.tree.map(lambda a: a[0], _errors(short, k, False, LARGE, solver, 1)[1])
    return max(float(product_distance(orthogonalize_left_factor(x, beta), x)) for beta in betas)


def _mean_rate(rates: Sequence[float]) -> float:
    """The geometric mean; NaN where the error does not fall."""
    return geometric_mean(rates) if min(rates) > 0 else math.nan


def _fast_after_the_change(measured: Measured) -> Checks:
    for cell, found in measured.items():
        slow = {alpha: _mean_rate(rates) for alpha, rates in found["no change"].items()}
        if cell.startswith("A = Id"):
            ratio = slow[f"{MIDDLE:g}"] / slow[f"{SMALL:g}"] / (MIDDLE / SMALL) ** 2
            yield Check(f"{cell}: |rate(α = .25) / rate(α = .1) / 2.5² − 1|", abs(ratio - 1), "<=", 0.3)
        for beta, by_alpha in found["changed"].items():
            large, small = (_mean_rate(by_alpha[f"{alpha:g}"]["rates"]) for alpha in (LARGE, SMALL))
            apart = max(large, small) / min(large, small) - 1
            yield Check(f"{cell}, β = {beta}: rates at α = .5 and .1 apart by", apart, "<=", 0.35)
            gain = min(large, small) / slow[f"{SMALL:g}"]
            yield Check(f"{cell}, β = {beta}: rate over that at α = .1 without the change", gain, ">=", 10.0)
        yield Check(f"{cell}: relative change of F Gᵀ by the change", found["moved by the change"], "<=", 1e-12)


def _draw_change(measured: Measured, *axes: Any) -> None:
    for axis, cell in zip(axes, (list(measured)[0], list(measured)[-1]), strict=True):
        found = measured[cell]["curves"]
        shown = {name: curve for name, curve in found.items() if name.startswith(("no change", "β = 0.6"))}
        _draw_curves(shown, axis, title=cell)


def _changing(scale: Scale, seeds: int) -> Built:
    instance, checks = _build(scale, seeds, {"A = Id": (4, 8), "Gaussian": (5,)})
    betas = {"A = Id": (0.6,)} if scale is Scale.SMOKE else {"A = Id": (0.3, 0.6, 1.0), "Gaussian": (0.6, 1.0)}
    return {**instance, "betas": betas}, checks


CHANGE = Claim(
    name="one-step-change",
    statement="With two factors of unlike size gradient descent is linear, at a rate that falls with the square of the "
    "initialization's scale α; after one change of the factors, which leaves their product, the rate is that of β, "
    "whatever α.",
    refuted_by="rates at α = .25 and .1 whose ratio is off 2.5² by 30%; rates after the change that differ by more "
    "than 35% between α = .5 and .1, or are less than ten times that at α = .1 without it; a product that moved.",
    kind="rate",
    source="Theorems on asymmetric descent (exp(−Ω(η α² t))) and on the one-step modification (exp(−Ω(η β² t)))",
    tolerance="Regression baselines. α² predicts a ratio of 6.25. Geometric means over the seeds. The ratio is judged "
    "where every entry is measured.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 5},
    build=_changing,
    measure=_rates,
    method={"threshold": 0.1},
    control={"threshold": NEVER},
    differs="the factors are never changed: a threshold that no residual meets",
    judge=_fast_after_the_change,
    draw=_draw_change,
    panels=2,
)

CLAIMS = (SYMMETRY, CHANGE)
