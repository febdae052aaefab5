"""The exact augmented Lagrangian: systems solved from random rows cost no steps, on test problems and on real data.

The thresholds were fixed before the first run of this code. After it, the regression got another control, a repeated
equation, since it passed with a far looser accuracy too.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from ...constrained.exact_augmented_lagrangian import exact_augmented_lagrangian
from ...core.objectives.constrained import Constrained
from ...core.running import loop
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import COLORS, curves
from ..seeds import shifted
from ..tables import standardized

__all__ = ["CLAIMS"]

STEPS = 200  # at most


class Known(NamedTuple):
    """A problem of the CUTEst collection. `is_linear`: its equations are, and its objective is quadratic."""

    objective: Callable[[Array], Any]
    equations: Callable[[Array], Any]
    start: Sequence[float]
    is_linear: bool = False


def _hs51(x: Array) -> Any:
    return (x[0] - x[1]) ** 2 + (x[1] + x[2] - 2) ** 2 + (x[3] - 1) ** 2 + (x[4] - 1) ** 2


KNOWN: Mapping[str, Known] = {
    "HS28": Known(
        lambda x: (x[0] + x[1]) ** 2 + (x[1] + x[2]) ** 2,
        lambda x: x[0] + 2 * x[1] + 3 * x[2] - 1,
        (-4, 1, 1),
        is_linear=True,
    ),
    "HS7": Known(
        lambda x: jnp.log(1 + x[0] ** 2) - x[1],
        lambda x: (1 + x[0] ** 2) ** 2 + x[1] ** 2 - 4,
        (2, 2),
    ),
    "HS6": Known(
        lambda x: (1 - x[0]) ** 2,
        lambda x: 10 * (x[1] - x[0] ** 2),
        (-1.2, 1),
    ),
    "HS40": Known(
        lambda x: -x[0] * x[1] * x[2] * x[3],
        lambda x: [x[0] ** 3 + x[1] ** 2 - 1, x[0] ** 2 * x[3] - x[2], x[3] ** 2 - x[1]],
        (0.8,) * 4,
    ),
    "HS42": Known(
        lambda x: jnp.sum((x - jnp.arange(1, 5)) ** 2),
        lambda x: [x[0] - 2, x[2] ** 2 + x[3] ** 2 - 2],
        (1,) * 4,
    ),
    "HS48": Known(
        lambda x: (x[0] - 1) ** 2 + (x[1] - x[2]) ** 2 + (x[3] - x[4]) ** 2,
        lambda x: [jnp.sum(x) - 5, x[2] - 2 * (x[3] + x[4]) + 3],
        (3, 5, -3, 2, -2),
        is_linear=True,
    ),
    "HS51": Known(
        _hs51,
        lambda x: [x[0] + 3 * x[1] - 4, x[2] + x[3] - 2 * x[4], x[1] - x[4]],
        (2.5, 0.5, 2, -1, 0.5),
        is_linear=True,
    ),
    "HS77": Known(
        lambda x: (x[0] - 1) ** 2 + (x[0] - x[1]) ** 2 + (x[2] - 1) ** 2 + (x[3] - 1) ** 4 + (x[4] - 1) ** 6,
        lambda x: [
            x[0] ** 2 * x[3] + jnp.sin(x[3] - x[4]) - 2 * 2**0.5,
            x[1] + x[2] ** 4 * x[3] ** 2 - 8 - 2**0.5,
        ],
        (2,) * 5,
    ),
    "HS78": Known(
        jnp.prod,
        lambda x: [jnp.sum(x**2) - 10, x[1] * x[2] - 5 * x[3] * x[4], x[0] ** 3 + x[1] ** 3 + 1],
        (-2, 1.5, 2, -1, -1),
    ),
    "HS79": Known(
        lambda x: (x[0] - 1) ** 2 + (x[0] - x[1]) ** 2 + (x[1] - x[2]) ** 2 + (x[2] - x[3]) ** 4 + (x[3] - x[4]) ** 4,
        lambda x: [
            x[0] + x[1] ** 2 + x[2] ** 3 - 2 - 3 * 2**0.5,
            x[1] - x[2] ** 2 + x[3] + 2 - 2 * 2**0.5,
            x[0] * x[4] - 2,
        ],
        (2,) * 5,
    ),
    "BT3": Known(
        _hs51,
        lambda x: [x[0] + 3 * x[1], x[2] + x[3] - 2 * x[4], x[1] - x[4]],
        (20,) * 5,
        is_linear=True,
    ),
    "BT9": Known(
        lambda x: -x[0],
        lambda x: [x[1] - x[0] ** 3 - x[2] ** 2, x[0] ** 2 - x[1] - x[3] ** 2],
        (2,) * 4,
    ),
}


def _build_test_problems(scale: Scale, seeds: int) -> Built:
    return {"names": tuple(KNOWN)[: 1 if scale is Scale.SMOKE else None], "seeds": seeds}, []


def _solve(problem: Constrained, start: Any, seed: int = 0, **options: Any) -> Any:
    return loop.run(
        problem, np.array(start, float), exact_augmented_lagrangian(**options), steps=STEPS, key=shifted(seed)
    )


def _summarize_run(run: Any) -> dict[str, Any]:
    return {"steps": int(run.steps), "value": float(run.value), "solved": run.status.converged}


@functools.cache
def _solve_exactly(name: str) -> dict[str, Any]:
    known = KNOWN[name]
    return _summarize_run(_solve(Constrained(known.objective, known.equations), known.start, inner="lu"))


def _measure_test_problems(track: Track, names: Sequence[str], seeds: int, relaxation: float) -> Measured:
    measured: dict[str, Any] = {}
    for name in track(names, "problems"):
        known = KNOWN[name]
        problem = Constrained(known.objective, known.equations)
        runs = [_solve(problem, known.start, seed, paper=True, relaxation=relaxation) for seed in range(seeds)]
        measured[name] = {"exact": _solve_exactly(name), "random rows": [_summarize_run(run) for run in runs]}
    return measured


def _agree(run: Mapping[str, Any], exact: Mapping[str, Any], accuracy: float) -> bool:
    """Return whether both runs solved the problem, with the same value."""
    return run["solved"] and exact["solved"] and abs(run["value"] - exact["value"]) <= accuracy


def _judge_test_problems(measured: Measured) -> Checks:
    agreements = []
    linear = []
    for name, row in measured.items():
        for run in row["random rows"]:
            accuracy = 1e-4 * max(1, abs(row["exact"]["value"]))
            agreements.append(_agree(run, row["exact"], accuracy) and abs(run["steps"] - row["exact"]["steps"]) <= 2)
            linear += [run["steps"]] if KNOWN[name].is_linear else []
    yield Check(
        "fraction of the runs as the exact solver's: same minimum, steps within ±2",
        float(np.mean(agreements)),
        ">=",
        18 / 19,
    )
    yield Check("steps where the constraints are linear and the objective is quadratic", max(linear), "<=", 1)


def _draw_steps(measured: Measured, axis: Any) -> None:
    rows = measured.values()
    lines = {
        "exact": [row["exact"]["steps"] for row in rows],
        "random rows": np.transpose([[run["steps"] for run in row["random rows"]] for row in rows]),
    }
    curves(axis, {"exact": lines["exact"]}, style="o", ylabel="steps", ylim=(0, None))
    curves(axis, {"random rows": lines["random rows"]}, style="x", colors=COLORS[1:])
    axis.set_xticks(range(len(measured)), measured, rotation=60)


TEST_PROBLEMS = Claim(
    name="test-problems",
    statement="On test problems with equality constraints, Newton systems solved from random rows alone lead to the "
    "same minimum in as many steps as exact ones; where the constraints are linear and the objective is quadratic, in "
    "one.",
    refuted_by="over one run in nineteen that ends elsewhere or takes three steps more or less; a second step on a "
    "linear-quadratic problem.",
    kind="invariance",
    source="the experiments on CUTEst problems",
    tolerance="Regression baselines. One miss in 19 problems is allowed. Values agree to 1e-4, the tolerance of the "
    "run. An exact Newton step solves a linear-quadratic problem, so one is the least.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 10},
    build=_build_test_problems,
    measure=_measure_test_problems,
    method={"relaxation": 1.0},
    control={"relaxation": 1e8},
    differs="θ = 10⁸ in place of 1: the test of the inner solver's accuracy lets nearly everything pass",
    judge=_judge_test_problems,
    draw=_draw_steps,
)


def _loss(x: Array, rows: Array, labels: Array, matrix: Array, rhs: Array) -> Array:
    return jnp.mean(jnp.logaddexp(0.0, -labels * (rows @ x)))


def _equations(x: Array, rows: Array, labels: Array, matrix: Array, rhs: Array) -> Any:
    return matrix @ x - rhs, jnp.sum(x**2) - 1


def _build_regression(scale: Scale, seeds: int) -> Built:
    """Build the breast cancer data with columns from −1 to 1, and random linear equations for each seed."""
    columns, target = standardized("breast_cancer")
    low = columns.min(axis=0)
    high = columns.max(axis=0)
    rows = 2 * (columns - low) / (high - low) - 1
    labels = 2.0 * target - 1
    count = 4 if scale is Scale.SMOKE else 10
    rngs = [np.random.default_rng(shifted(seed)) for seed in range(seeds)]
    systems = [(rng.standard_normal((count, rows.shape[1])), rng.standard_normal(count)) for rng in rngs]
    nearest = max(float(np.linalg.norm(np.linalg.pinv(matrix) @ rhs)) for matrix, rhs in systems)
    return {"data": (rows, labels), "systems": systems}, [
        Check("norm of the smallest solution of the linear equations", nearest, "<=", 1.0)
    ]


def _measure_regression(track: Track, data: tuple[Any, Any], systems: Sequence[Any], is_repeated: bool) -> Measured:
    measured: dict[str, list[Any]] = {"exact": [], "random rows": []}
    for seed, (matrix, rhs) in enumerate(track(systems, "seeds")):
        indices = np.arange(len(rhs))
        if is_repeated:
            indices[-1] = 0
        problem = Constrained(_loss, _equations, (*data, matrix[indices], rhs[indices]))
        for name, options in (("exact", {"inner": "lu"}), ("random rows", {"paper": True})):
            run = _solve(problem, np.ones(matrix.shape[1]), seed, **options)
            norms = np.hypot(run.history["stationarity"], run.history["infeasibility"])
            measured[name].append({**_summarize_run(run), "norms": norms.tolist()})
    return measured


def _judge_regression(measured: Measured) -> Checks:
    agree = [_agree(*pair, 1e-3) for pair in zip(measured["random rows"], measured["exact"], strict=True)]
    yield Check("fraction of the seeds that both solve, with the same loss", float(np.mean(agree)), ">=", 1.0)


def _draw_norms(measured: Measured, axis: Any) -> None:
    lines = {name: [run["norms"] for run in runs] for name, runs in measured.items()}
    curves(axis, lines, yscale="log", xlabel="step", ylabel="‖[∇ₓL; c]‖")


REGRESSION = Claim(
    name="logistic-regression",
    statement="Logistic regression on real data, under ten random linear equality constraints and ‖x‖ = 1, is solved "
    "from random rows of the Newton systems as by exact ones.",
    refuted_by="a seed that one of them does not solve, or losses that differ by more than 0.001.",
    kind="invariance",
    source="the experiments on constrained logistic regression",
    tolerance="0.001 allows for the tolerance 1e-4 of the run times multipliers of order one.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 4, Scale.FULL: 10},
    build=_build_regression,
    measure=_measure_regression,
    method={"is_repeated": False},
    control={"is_repeated": True},
    differs="the first linear constraint is repeated: the rows of the Jacobian depend on each other",
    judge=_judge_regression,
    draw=_draw_norms,
)

CLAIMS = (TEST_PROBLEMS, REGRESSION)
