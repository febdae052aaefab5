"""Sinkhorn–Newton–Sparse: a few sparse Newton steps after a few of Sinkhorn's, against Sinkhorn's alone."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import jax.numpy as jnp
import numpy as np
from jaxtyping import Float

from ...problems.digits import digits
from ...transport import costs, sinkhorn, sinkhorn_newton_sparse
from .._mnist import load_mnist
from ..claim import Built, Check, Claim, Measured, Scale, Track, on_average
from ..effects import Effects, ratio
from ..seeds import shifted

if TYPE_CHECKING:
    from matplotlib.axes import Axes

__all__ = ["CLAIMS"]

TOLERANCE = 1e-12  # for the paper's "machine precision": the plan's entries have rounding errors of η ε = 3e-13
NEWTON = 400  # the limit on Newton's steps, five times the most in the paper's table
_MAX_SINKHORN_STEPS = 100_000  # about twice the most in that table
_ETA = 1200.0
_FIRST_SEED = 100  # the lower ones were used while the claims were written

# For each cost: Sinkhorn's updates before Newton's steps, and the entries that these keep, in multiples of n.
_SETTINGS = {"random": (20, 2), "squared": (20, 2), "l1": (700, 15)}

# The paper's ratios of steps are 1,938, 39 and 7.4. Only the first is several orders of magnitude.
_MIN_RATIOS = {"random": 100.0, "squared": 10.0, "l1": 1.0}


class _Transport(NamedTuple):
    """Costs and marginals without empty bins, and the number n of bins with the empty ones."""

    cost: Float[np.ndarray, "rows columns"]
    a: Float[np.ndarray, " rows"]
    b: Float[np.ndarray, " columns"]
    n: int


def _build_random_costs(scale: Scale, seeds: int) -> Built:
    """Build random assignments with costs uniform between 0 and 1."""
    n = {Scale.SMOKE: 100, Scale.SMALL: 200, Scale.FULL: 500}[scale]
    uniform = np.full(n, 1 / n)
    generators = [np.random.default_rng(shifted(_FIRST_SEED + seed)) for seed in range(seeds)]
    return _with_hypotheses({"random": [_Transport(rng.random((n, n)), uniform, uniform, n) for rng in generators]})


def _build_images(scale: Scale, seeds: int) -> Built:
    """Build transport between random pairs of digits, each with the squared cost and with the ℓ1 cost."""
    if scale is Scale.FULL:
        (images, _), _ = load_mnist("mnist")
    else:
        repeats = 2 if scale is Scale.SMOKE else 3
        images = np.kron(digits()[0].reshape(-1, 8, 8), np.ones((repeats, repeats)))

    problems = {"squared": [], "l1": []}
    for seed in range(seeds):
        pair = np.random.default_rng(shifted(_FIRST_SEED + seed)).choice(len(images), 2, replace=False)
        source, target = images[pair].astype(float)
        offsets = (np.argwhere(source)[:, None] - np.argwhere(target)) / len(source)
        a = source[source > 0] / source.sum()
        b = target[target > 0] / target.sum()
        problems["squared"].append(_Transport(np.sum(offsets**2, axis=-1), a, b, source.size))
        problems["l1"].append(_Transport(np.sum(np.abs(offsets), axis=-1), a, b, source.size))
    return _with_hypotheses(problems)


def _with_hypotheses(problems: Mapping[str, Sequence[_Transport]]) -> Built:
    min_weight = min(min(one.a.min(), one.b.min()) for of_cost in problems.values() for one in of_cost)
    return {"problems": problems}, [Check("least weight", float(min_weight), ">=", 1e-9)]


def _count_sinkhorn_steps(problem: _Transport) -> tuple[int, float]:
    """Return the steps of Sinkhorn's algorithm to the tolerance or to their limit, and its last marginal error.

    It runs in short rounds, since a single call counts its updates only in whole batches.
    """
    run = functools.partial(sinkhorn, costs(jnp.asarray(problem.cost)), problem.a, problem.b, eta=_ETA, progress=False)
    plan = None
    steps = 0
    error = math.inf
    while error > TOLERANCE and steps < _MAX_SINKHORN_STEPS:
        plan = run(x0=plan, tolerance=TOLERANCE / 10, steps=1 + steps // 50)
        steps += 1 + int(plan.steps)  # a call begins with an update that it does not count
        error = float(plan.marginal_error)
    return steps, error


def _solve_both_ways(problem: _Transport, warm_up: int, entries: float) -> Measured:
    """Count the steps of both methods. The method's count is infinite if it does not reach the tolerance."""
    cost, a, b, n = problem
    sinkhorn_steps, sinkhorn_error = _count_sinkhorn_steps(problem)
    plan = sinkhorn_newton_sparse(
        cost=cost,
        a=a,
        b=b,
        eta=_ETA * float(np.ptp(cost)),  # this call takes η for costs whose range is 1
        tolerance=TOLERANCE,
        steps=NEWTON,
        warm_up=warm_up,
        density=min(entries * n / cost.size, 1.0),
        paper=True,
    )
    newton_steps = int(plan.newton_steps)
    return {
        "newton": newton_steps,
        "steps": warm_up + newton_steps if plan.errors[-1] <= TOLERANCE else math.inf,
        "products": int(plan.products),
        "errors": [float(f"{error:.3g}") for error in plan.errors.tolist()],
        "sinkhorn_steps": sinkhorn_steps,
        "sinkhorn_error": sinkhorn_error,
    }


def _measure(track: Track, problems: Mapping[str, Sequence[_Transport]], is_diagonal: bool) -> Measured:
    """Return for each cost its runs and their median steps. The control takes the first problem only."""
    measured = {}
    for name, of_cost in problems.items():
        warm_up, entries = _SETTINGS[name]
        if is_diagonal:
            runs = [_solve_both_ways(of_cost[0], warm_up, entries=1e-9)]
        else:
            runs = [_solve_both_ways(problem, warm_up, entries) for problem in track(of_cost, "problems")]
        medians = {count: float(np.median([run[count] for run in runs])) for count in ("steps", "sinkhorn_steps")}
        measured[name] = {"median": medians, "runs": runs}
    return measured


def _effects_of_fewer_steps(measured: Measured, seeds: int) -> Effects:
    for name, of_cost in measured.items():
        baseline = [run["sinkhorn_steps"] for run in of_cost["runs"]]
        ours = [run["steps"] for run in of_cost["runs"]]
        yield ratio(f"{name} cost: Sinkhorn's steps over all of the method's", baseline, ours, ">", _MIN_RATIOS[name])


def _draw(measured: Measured, axes: Axes) -> None:
    for name, of_cost in measured.items():
        first = of_cost["runs"][0]
        axes.semilogy(first["errors"], label=f"{name} cost; Sinkhorn takes {first['sinkhorn_steps']:,} steps")
    axes.set(xlabel="Newton step", ylabel="marginal error")
    axes.legend()


_comparison = functools.partial(
    Claim,
    kind="comparison",
    measure=_measure,
    method={"is_diagonal": False},
    control={"is_diagonal": True},
    differs="the system without the entries of the plan: its diagonal alone, on the first problem",
    judge=on_average(_effects_of_fewer_steps),
    draw=_draw,
    effects=_effects_of_fewer_steps,
)

RANDOM = _comparison(
    name="random-assignment",
    statement="On random costs, sparse Newton steps after Sinkhorn's reach full precision in two orders of magnitude "
    "fewer steps than Sinkhorn's alone.",
    refuted_by="a ratio of steps that is not above 100, or a problem that 400 Newton steps do not solve.",
    source="Table 1, known from a summary: 29 steps against 56,199. The paper's are n = 500, η = 1,200, 20 updates "
    "before Newton's steps and the density 2/n, which we take as 2n entries of the plan",
    tolerance='The factor 100 is our reading of the abstract\'s "orders of magnitude", and a marginal error of 1e-12 '
    "that of its machine precision. Sinkhorn's steps are counted to within 21 or 3%, and end near 100,000, which can "
    "only lower the ratio.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 5},
    build=_build_random_costs,
)

IMAGES = _comparison(
    name="images",
    statement="Between the pixels of two digits, sparse Newton steps after Sinkhorn's reach full precision in an order "
    "of magnitude fewer steps with the squared cost, and in fewer steps with the ℓ1 cost.",
    refuted_by="a ratio of steps that is not above 10 for the squared cost or above 1 for the ℓ1 cost, or a problem "
    "that 400 Newton steps do not solve.",
    source="Table 1 on MNIST, known from a summary: 53 steps against 2,041 for the squared cost, and 777 against 5,748 "
    "for the ℓ1 cost. The paper's are η = 1,200, 20 and 700 updates before Newton's steps, and the densities 2/n and "
    "15/n. The random pairs, the unit square for the pixels and leaving out the empty ones are ours",
    tolerance="Each factor is the paper's, rounded down to a power of ten. A marginal error of 1e-12 stands for its "
    "machine precision. Sinkhorn's steps are counted to within 21 or 3%, and end near 100,000.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 8},
    build=_build_images,
)

CLAIMS = (RANDOM, IMAGES)
