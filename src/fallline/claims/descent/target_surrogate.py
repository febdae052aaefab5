"""Target-based surrogates: logistic regression on ill-conditioned columns, at equal numbers of target gradients."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float

from ...core.algorithms.optimizer import optimizer
from ...core.algorithms.solver import Solver
from ...core.running import loop
from ...core.running.sweep import sweep
from ...descent.target_surrogate import TargetLoss, armijo, target_surrogate
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..effects import Effects, difference_of_means

__all__ = ["CLAIMS"]

SMOOTHNESS = 0.25  # of the logistic loss in its target
HALF_DECADES = tuple(float(10 ** (k / 2)) for k in range(-6, 7))


def _logits(weights: Float[Array, " d"], rows: Float[Array, "n d"]) -> Float[Array, " n"]:
    return rows @ weights


def _logistic(logits: Float[Array, " n"], signs: Float[Array, " n"]) -> Float[Array, " n"]:
    return jnp.logaddexp(0.0, -signs * logits)


def _cancer_problem(batch_size: int | None = None, standardised: bool = False) -> TargetLoss:
    """Load the Wisconsin breast cancer data with a bias column, scaled by its largest entries or standardized."""
    from sklearn.datasets import load_breast_cancer

    columns, labels = map(np.asarray, load_breast_cancer(return_X_y=True))
    columns = (columns - columns.mean(0)) / columns.std(0) if standardised else columns / np.abs(columns).max(0)
    rows = np.concatenate([columns, np.ones((len(columns), 1))], axis=1)
    return TargetLoss(_logits, _logistic, (rows, 2.0 * labels - 1), batch_size)


def _as_published(problem: TargetLoss, step_size: float, inner_steps: int) -> Solver:
    """Return the method with the authors' line search, whose step may grow by 1.8 in an epoch."""
    epoch_fraction = (problem.batch_size or problem.size) / problem.size
    return target_surrogate(step_size, inner_steps=inner_steps, inner=armijo(expand=1.8**epoch_fraction))


def _start(problem: TargetLoss) -> Float[Array, " d"]:
    return jnp.zeros(problem.data[0].shape[1])


def _check_hypotheses(problem: TargetLoss) -> list[Check]:
    condition = float(np.linalg.cond(problem.data[0]))
    grid = jnp.linspace(-10.0, 10.0, 2001)
    curvature = jax.vmap(jax.grad(jax.grad(lambda z: _logistic(z, jnp.asarray(1.0)))))(grid)
    return [
        Check("smoothness of the loss in a target", float(jnp.max(curvature)), "<=", SMOOTHNESS + 1e-12),
        Check("condition number of the columns", condition, ">=", 1e3),
        Check("loss at the start, from ln 2", abs(float(problem.value(_start(problem))) - np.log(2)), "<=", 1e-12),
    ]


CALLS = 100


def _measure_full_batch(track: Track, problem: TargetLoss, eta: float) -> Measured:
    """Measure the loss after each of 100 target gradients, for each number of inner steps; and gradient descent's."""

    def losses(solver: Solver) -> np.ndarray:
        run = loop.run(problem, _start(problem), solver, steps=CALLS, stop=None, record=("value",))
        return np.asarray(run.history["value"])

    rows = problem.data[0]
    largest = SMOOTHNESS * float(np.linalg.norm(rows, 2)) ** 2 / len(rows)
    plain = {rate: losses(optimizer(optax.sgd, learning_rate=rate)) for rate in (1 / largest, *HALF_DECADES)}
    best = min(plain, key=lambda rate: plain[rate][-1])
    return {
        "eta": eta,
        "losses": {str(m): losses(_as_published(problem, eta, m)) for m in track((1, 5, 20, 100), "inner steps")},
        "gradient descent, 1/L": plain[1 / largest],
        "gradient descent, best rate": {"rate": best, "losses": plain[best]},
    }


def _judge_full_batch(measured: Measured) -> Checks:
    losses = {m: np.asarray(values) for m, values in measured["losses"].items()}
    names = list(losses)
    for m, values in losses.items():
        yield Check(f"m = {m}: largest rise of the loss in a step", float(np.max(np.diff(values))), "<=", 1e-12)
    for m, more in zip(names, names[1:], strict=False):
        yield Check(f"loss after {CALLS} calls, m = {more} over m = {m}", losses[more][-1] / losses[m][-1], "<=", 1.0)


def _draw_descents(measured: Measured, axis: Any) -> None:
    lines = {f"m = {m}": losses for m, losses in measured["losses"].items()}
    lines["gradient descent"] = measured["gradient descent, best rate"]["losses"]
    curves(axis, lines, yscale="log", xlabel="target gradients", ylabel="loss")


FULL_BATCH = Claim(
    name="full-batch",
    statement="With η = 1/L on the whole batch the loss never rises, whatever the number m of inner steps, and for the "
    "same 100 target gradients it ends lower the more of them there are.",
    refuted_by="a step that raises the loss for some m among 1, 5, 20, 100; or a higher loss with more inner steps.",
    kind="comparison",
    source="the majorization by the deterministic surrogate; the data and the budget are ours",
    tolerance="1e-12 for a rise: the rounding of a mean of 569 losses below 1; and ratios at most 1.",
    build=lambda scale, seeds: ({"problem": _cancer_problem()}, _check_hypotheses(_cancer_problem())),
    measure=_measure_full_batch,
    method={"eta": 1 / SMOOTHNESS},
    control={"eta": 1000 / SMOOTHNESS},
    differs="η = 1000/L, beyond what majorizes",
    judge=_judge_full_batch,
    draw=_draw_descents,
)


STEPS = 200
LARGEST = 50


def _build_minibatches(scale: Scale, seeds: int) -> Built:
    """Choose batch sizes, numbers of inner steps, and the step sizes of both methods."""
    if scale is Scale.SMOKE:
        instance = {"sizes": (25,), "inner_steps": (LARGEST,), "rates": HALF_DECADES[4:11]}
    else:
        instance = {"sizes": (25, 125), "inner_steps": (1, 10, LARGEST), "rates": HALF_DECADES}
    return {**instance, "seeds": seeds}, _check_hypotheses(_cancer_problem())


def _measure_minibatches(
    track: Track, sizes: Any, inner_steps: Any, rates: Any, seeds: int, standardised: bool
) -> Measured:
    """Measure the mean and deviation of the loss after 200 minibatches, by batch size, method and step size."""

    def scan(problem: TargetLoss, solver: Callable[[float], Solver]) -> dict[str, Any]:
        solvers = [solver(rate) for rate in rates]
        runs = sweep(problem, _start(problem), solvers, range(seeds), steps=STEPS, stop=None, every=STEPS)
        means = np.mean(np.asarray(runs.value), axis=1)
        deviations = np.std(np.asarray(runs.value), axis=1)
        best = int(np.nanargmin(means))
        at_best = {"loss": means[best], "deviation": deviations[best], "step size": rates[best]}
        return {**at_best, "step sizes": rates, "losses": means}

    measured: dict[str, Any] = {}
    for size in track(sizes, "batch sizes"):
        problem = _cancer_problem(size, standardised)
        measured[str(size)] = {"SGD": scan(problem, lambda rate: optimizer(optax.sgd, learning_rate=rate))}
        for m in inner_steps:
            scanned = scan(problem, functools.partial(_as_published, problem, inner_steps=m))
            measured[str(size)][f"SSO, m = {m}"] = scanned
    return measured


def _judge_minibatches(measured: Measured) -> Checks:
    for size, row in measured.items():
        ratio = row[f"SSO, m = {LARGEST}"]["loss"] / row["SGD"]["loss"]
        yield Check(f"batches of {size}: SSO with m = {LARGEST} over the best SGD", ratio, "<=", 0.6)


def _draw_scans(measured: Measured, *axes: Any) -> None:
    for axis, (size, row) in zip(axes, measured.items(), strict=False):
        losses = {name: scan["losses"] for name, scan in row.items()}
        curves(axis, losses, row["SGD"]["step sizes"], style="o-", xscale="log", yscale="log")
        axis.set(title=f"batches of {size}", xlabel="η, or SGD's learning rate", ylabel=f"loss after {STEPS} calls")
        axis.set_ylim(top=2.0)


def _effects_of_minibatches(measured: Measured, seeds: int) -> Effects:
    for size, row in measured.items():
        ours, baseline = ((row[name]["loss"], row[name]["deviation"]) for name in (f"SSO, m = {LARGEST}", "SGD"))
        yield difference_of_means(f"batches of {size}: loss of SSO minus that of SGD", ours, baseline, seeds, "<")


MINIBATCHES = Claim(
    name="minibatches",
    statement="On ill-conditioned columns, at 200 stochastic target gradients and the best step size of each, SSO with "
    "50 inner steps ends at a far lower loss than SGD.",
    refuted_by="a full loss above 0.6 of SGD's, for batches of 25 or of 125.",
    kind="comparison",
    source="the paper's comparison with SGD on logistic regression; the data and the budget are ours",
    tolerance="Regression baselines. The same half-decade grid for both, means over the seeds.",
    seeds={Scale.SMOKE: 5, Scale.SMALL: 10, Scale.FULL: 100},
    build=_build_minibatches,
    measure=_measure_minibatches,
    method={"standardised": False},
    control={"standardised": True},
    differs="standardized columns: what is gained is the conditioning",
    judge=_judge_minibatches,
    draw=_draw_scans,
    panels=2,
    effects=_effects_of_minibatches,
)

CLAIMS = (FULL_BATCH, MINIBATCHES)
