"""RapGrad and RapDual: gradients and block updates against their rivals, the inner loop's rate, the constraint met."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ...core.objectives.problem import EmpiricalRisk
from ...core.running import loop
from ...core.running.stopping import gradient_norm
from ...descent.folded_concave import SCAD
from ...descent.rapdual import Blocks, MultiBlock, RaDual
from ...descent.rapgrad import RaGrad, compute_coefficients, default_inner_steps
from ...descent.rapgrad_rapdual import rapgrad_rapdual
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import COLORS, curves
from ..effects import Effects, ratio
from ..statistics import first_below, fit_line, geometric_mean
from ..tables import standardized

__all__ = ["CLAIMS"]


# ---- component gradients to a stationary point --------------------------------------------------

TOLERANCE = 1e-10  # of the squared norm of the gradient
PASSES = 3000  # over the components, that a method may ask


class Smoothed(EmpiricalRisk):
    """Mean of ½(a_iᵀx − b_i)² plus SCAD of √(x² + 0.01) in each coordinate: smooth and weakly convex.

    Components are groups of rows: all in one is the hypothesis m = 1, under which nothing is random.
    """

    penalty: Any = None
    start: Any = None

    def __init__(self, rows: Any, targets: Any, weight: float, groups: int | None = None):
        groups = len(rows) if groups is None else groups
        data = (jnp.asarray(rows).reshape(groups, -1, rows.shape[1]), jnp.asarray(targets).reshape(groups, -1))
        super().__init__(data, batch_size=1)
        self.penalty = SCAD(0.5, 3.0, weight)
        self.start = jnp.zeros(rows.shape[1])

    def losses(self, x: Float[Array, " d"], batch: PyTree) -> Float[Array, " rows"]:
        rows, targets = batch
        fit = jnp.mean(0.5 * (rows @ x - targets) ** 2, axis=1)
        return fit + jnp.sum(self.penalty.penalty(jnp.sqrt(x**2 + 0.01)))


@dataclasses.dataclass(frozen=True)
class Regression:
    """Rows of norm at most 1 and their targets, and the weight w of the penalty: μ = w/2, L = 1 + 5w."""

    rows: Float[np.ndarray, "m d"]
    targets: Float[np.ndarray, " m"]
    weight: float

    @property
    def mu(self) -> float:
        return self.weight / 2

    @property
    def smoothness(self) -> float:
        return 1 + 5 * self.weight

    def problem(self, groups: int | None = None) -> Smoothed:
        return Smoothed(self.rows, self.targets, self.weight, groups)


def _draw_regression(seed: int, weight: float, m: int, d: int) -> Regression:
    """Generate columns of sizes 1 to 1e-3, with the largest row of norm 1. A fifth of the coefficients are not zero."""
    rng = np.random.default_rng(seed)
    rows = rng.normal(size=(m, d)) * np.logspace(0, -3, d)
    rows /= np.max(np.linalg.norm(rows, axis=1))
    truth = np.where(rng.random(d) < 0.2, rng.normal(size=d), 0.0)
    return Regression(rows, rows @ truth + 0.01 * rng.normal(size=m), weight)


def _diabetes(weight: float) -> Regression:
    """Load and standardize the diabetes data of scikit-learn, and scale the largest row to norm 1."""
    rows, target = standardized("diabetes")
    targets = (target - target.mean()) / target.std()
    return Regression(rows / np.max(np.linalg.norm(rows, axis=1)), targets, weight)


InstancesByName = Mapping[str, Sequence[Regression]]
"""Instances of one shape by name; the key of each run is its place."""


def _build_regressions(scale: Scale, seeds: int) -> Built:
    weights = (2e-3,) if scale is Scale.SMOKE else (2e-3, 2e-4)
    m, d = (1000, 100) if scale is Scale.FULL else (100, 60)
    groups = {f"weight {w:g}": [_draw_regression(seed, w, m, d) for seed in range(seeds)] for w in weights}
    if scale is not Scale.SMOKE:
        groups["diabetes, weight 0.002"] = [_diabetes(2e-3)]
    return {"groups": groups}, [check for name, instances in groups.items() for check in _check_moduli(name, instances)]


def _check_moduli(name: str, instances: Sequence[Regression]) -> list[Check]:
    """Check μ and L. A component's curvature is that of its loss, at most ‖a_i‖², plus that of SCAD on a grid."""
    case = instances[0]
    penalty = case.problem().penalty
    x = jnp.linspace(-3, 3, 60_001)
    curvature = np.asarray(jax.vmap(jax.grad(jax.grad(lambda t: penalty.penalty(jnp.sqrt(t**2 + 0.01)))))(x))
    loss = max(float(np.max(np.sum(other.rows**2, axis=1))) for other in instances)
    return [
        Check(f"{name}: negative curvature of a component, over μ", float(-curvature.min()) / case.mu, "<=", 1.0),
        Check(f"{name}: largest curvature of one, over L", (loss + curvature.max()) / case.smoothness, "<=", 1 + 1e-6),
        Check(f"{name}: L/μ over the number of components", case.smoothness / case.mu / len(case.rows), ">=", 1.0),
    ]


@functools.partial(jax.jit, static_argnames="steps")
def _run_descent(problem: Smoothed, step_size: Any, *, steps: int) -> Float[Array, " steps"]:
    """Return the squared gradient norms of gradient descent from 0, each of which costs one pass."""

    def step(x: Array, _: Any) -> tuple[Array, Array]:
        gradient = problem.gradient(x)
        return x - step_size * gradient, jnp.sum(gradient**2)

    return jax.lax.scan(step, problem.start, None, length=steps)[1]


@functools.partial(jax.jit, static_argnames="epochs")
def _run_svrg(problem: Smoothed, step_sizes: Any, key: Array, *, epochs: int) -> Float[Array, "rates epochs"]:
    """Return the squared gradient norms at the snapshots of SVRG from 0, 2m steps apart, for all step sizes at once.

    A snapshot costs m component gradients, a step two.
    """
    m = problem.size
    starts = jnp.zeros((len(step_sizes), *problem.start.shape))

    def epoch(snapshots: Array, key: Array) -> tuple[Array, Array]:
        full = jax.vmap(problem.gradient)(snapshots)

        def step(x: Array, i: Array) -> tuple[Array, None]:
            row = jax.tree.map(lambda a: a[i][None], problem.data)
            gradients = jax.vmap(lambda x: problem.per_example_gradients(x, row)[0])
            return x - step_sizes[:, None] * (gradients(x) - gradients(snapshots) + full), None

        return jax.lax.scan(step, snapshots, jax.random.randint(key, (2 * m,), 0, m))[0], jnp.sum(full**2, axis=1)

    return jax.lax.scan(epoch, starts, jax.random.split(key, epochs))[1].T


def _gradients_to_tolerance(norms: Any, calls: Any, never: float) -> float:
    """Count the component gradients until the squared norm is first within the tolerance."""
    small = first_below(norms, TOLERANCE)
    return never if small is None else float(np.asarray(calls)[small])


Curve = dict[str, list[float]]


def _thin_curve(calls: Any, norms: Any) -> Curve:
    """Keep at most 100 points of a run for the picture."""
    stride = -(-len(norms) // 100)
    return {"asked": np.asarray(calls)[::stride].tolist(), "norms": np.asarray(norms)[::stride].tolist()}


def _run_rapgrad(case: Regression, seed: int, merged: bool) -> tuple[float, Curve]:
    """Count RapGrad's gradients to the tolerance. If all rows are merged into one component, each counts as m."""
    m = len(case.rows)
    problem, weight = (case.problem(1), m) if merged else (case.problem(), 1)
    steps = int(default_inner_steps(problem.size, case.mu, case.smoothness))
    run = loop.run(
        problem,
        problem.start,
        rapgrad_rapdual(problem, mu=case.mu, smoothness=case.smoothness, inner_steps=steps),
        steps=-(-PASSES * m // (weight * (problem.size + steps))),
        stop=gradient_norm(TOLERANCE**0.5),
        key=seed,
        record=("gradient_norm", "calls.component"),
        every=1,
    )
    norms = np.asarray(run.history["gradient_norm"]) ** 2
    calls = weight * np.asarray(run.history["calls.component"])
    # What did not arrive counts as ten times the most that was allowed.
    return _gradients_to_tolerance(norms, calls, 10.0 * PASSES * m), _thin_curve(calls, norms)


def _measure_descent(track: Track, groups: InstancesByName, merged: bool) -> Measured:
    measured: dict[str, Any] = {}
    for name, instances in groups.items():
        row: dict[str, Any] = {"rapgrad": [], "descent": [], "curves": {}}
        for seed, case in enumerate(track(instances, name)):
            arrived, curve = _run_rapgrad(case, seed, merged)
            norms = _run_descent(case.problem(), 1 / case.smoothness, steps=PASSES)
            calls = len(case.rows) * np.arange(1, PASSES + 1)
            row["rapgrad"].append(arrived)
            row["descent"].append(_gradients_to_tolerance(norms, calls, float(calls[-1])))
            row["curves"] = row["curves"] or {"RapGrad": curve, "gradient descent": _thin_curve(calls, norms)}
        measured[name] = row
    return measured


def _draw_gradients(measured: Measured, axis: Any) -> None:
    counts = next(iter(measured.values()))
    for (name, curve), color in zip(counts["curves"].items(), COLORS, strict=False):
        axis.semilogy(curve["asked"], curve["norms"], color=color, label=name)
    axis.set(xlabel="component gradients", ylabel="squared norm of the gradient", xlim=(0, 4 * counts["rapgrad"][0]))
    axis.legend()


def _judge_descent(measured: Measured) -> Checks:
    for name, counts in measured.items():
        ratio = geometric_mean(np.divide(counts["rapgrad"], counts["descent"]))
        yield Check(f"{name}: component gradients over those of gradient descent", ratio, "<=", 0.5)


def _effects_of_descent(measured: Measured, seeds: int) -> Effects:
    for name, row in measured.items():
        if len(row["rapgrad"]) == seeds:
            yield ratio(f"{name}: gradients over those of gradient descent", row["rapgrad"], row["descent"], "<")


DESCENT = Claim(
    name="gradients",
    statement="Where L/μ is at least the number of components m, RapGrad needs at most half of the component gradients "
    "that gradient descent needs to reach a stationary point, without a step size that is tuned.",
    refuted_by="a geometric mean over the seeds above one half.",
    kind="comparison",
    source="abstract; Section 2's complexity of RapGrad",
    tolerance="Regression baselines. Stationary means ‖∇f‖² ≤ 1e-10; gradient descent with the step 1/L counts as "
    "3000 passes where it takes more, in its favor.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 3, Scale.FULL: 3},
    build=_build_regressions,
    measure=_measure_descent,
    method={"merged": False},
    control={"merged": True},
    differs="m = 1, all components merged into one: the deterministic accelerated method, whose gradients count as m",
    judge=_judge_descent,
    draw=_draw_gradients,
    effects=_effects_of_descent,
)


# ---- and against a tuned SVRG -------------------------------------------------------------------

RATES = (0.1, 0.3, 1.0, 2.0)  # of SVRG, times 1/L


def _measure_svrg(track: Track, groups: InstancesByName, merged: bool) -> Measured:
    measured: dict[str, Any] = {}
    for name, instances in groups.items():
        m = len(instances[0].rows)
        row: dict[str, Any] = {"rapgrad": [], "svrg": [], "rates": list(RATES)}
        epochs = 400 if m > 200 else PASSES // 5
        for seed, case in enumerate(track(instances, name)):
            rates = jnp.asarray(RATES) / case.smoothness
            calls = m + 5 * m * np.arange(epochs)
            runs = np.asarray(_run_svrg(case.problem(), rates, jax.random.key(seed), epochs=epochs))
            row["rapgrad"].append(_run_rapgrad(case, seed, merged)[0])
            row["svrg"].append([_gradients_to_tolerance(norms, calls, 10.0 * PASSES * m) for norms in runs])
        measured[name] = row
    return measured


def _judge_svrg(measured: Measured) -> Checks:
    for name, counts in measured.items():
        best = min(np.transpose(counts["svrg"]), key=geometric_mean)  # of the step sizes
        ratio = geometric_mean(np.divide(counts["rapgrad"], best))
        yield Check(f"{name}: component gradients over those of SVRG, best step", ratio, "<=", 1.5)


SVRG = Claim(
    name="against-svrg",
    statement="RapGrad, untuned, needs at most 1.5 times the component gradients of SVRG with the best of four step "
    "sizes. (The paper says that it needs fewer than any earlier randomized method, in the order of its bounds.)",
    refuted_by="a geometric mean over the seeds above 1.5.",
    kind="comparison",
    source="abstract; Section 2's comparison of bounds",
    tolerance="Regression baselines. SVRG counts m gradients a snapshot and two a step, 2m steps between snapshots.",
    finding="SVRG with the best of four step sizes is ahead where L/μ is 1,010: RapGrad needed {checks/0/value:.1f} "
    "times its component gradients at weight 0.002 (10,756, 24,964 and 8,980 against 4,600, 9,600 and 5,600) and "
    "{checks/2/value:.1f} times on the diabetes data (132,364 against 33,592). At weight 0.0002, where L/μ is 10,010, "
    "they are even, {checks/1/value:.2f} times, while SVRG with another step size takes 1.7 times as many or does not "
    "arrive. The paper's order is in that trend only. With half of the default inner steps RapGrad took 4,790, 7,604 "
    "and 7,604 at weight 0.002: even with SVRG.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 3, Scale.FULL: 3},
    build=_build_regressions,
    measure=_measure_svrg,
    method={"merged": False},
    control={"merged": True},
    differs="m = 1, all components merged into one: the deterministic accelerated method, whose gradients count as m",
    judge=_judge_svrg,
)


# ---- the rate of the inner loop -----------------------------------------------------------------


def _build_rate(scale: Scale, seeds: int) -> Built:
    """Build an instance, and the minimizer of its proximal model around 0."""
    case = _draw_regression(0, 2e-3, 100, 60)
    problem = case.problem()

    def model(x: Array) -> Array:
        return problem.value(x) + 1.5 * case.mu * jnp.sum(x**2)

    gradient = jax.jit(jax.grad(model))
    hessian = jax.jit(jax.hessian(model))
    x = problem.start
    for _ in range(60):
        x = x - jnp.linalg.solve(hessian(x), gradient(x))
    error = float(jnp.linalg.norm(gradient(x)))
    return {"case": case, "minimizer": np.asarray(x), "seeds": seeds}, [
        Check("gradient of the model at its minimizer, by Newton's method", error, "<=", 1e-14)
    ]


def _measure_rate(track: Track, case: Regression, minimizer: Any, seeds: int, merged: bool) -> Measured:
    """Measure the squared distance to the minimizer after 1, 2, … 8 times 1/(1 − α) gradients, in separate runs."""
    m = len(case.rows)
    times = 1 / compute_coefficients(m, case.mu, case.smoothness).one_minus_alpha
    calls = [round(k * times) for k in range(1, 9)]
    problem, cost = (case.problem(1), m) if merged else (case.problem(), 1)
    errors: list[list[float]] = []
    for seed in track(range(seeds), "seeds"):
        key = jax.random.key(seed)
        points = [_solve(problem, case.mu, case.smoothness, count // cost, key, m=problem.size) for count in calls]
        errors.append([float(np.sum((np.asarray(x) - minimizer) ** 2)) for x in points])
    return {"asked": calls, "errors": errors, "log alpha": -1 / times}


@functools.partial(jax.jit, static_argnames="m")
def _solve(problem: Smoothed, mu: Any, smoothness: Any, steps: Any, key: Array, *, m: int) -> Array:
    inner = RaGrad(mu, smoothness, steps, None, warm_start=False)
    return inner.solve(problem, problem.start, inner.evaluate(problem, problem.start).inner_start, key=key)[0]


def _judge_rate(measured: Measured) -> Checks:
    logs = np.log(np.mean(measured["errors"], axis=0))
    ratio = fit_line(np.asarray(measured["asked"], float), logs).slope / measured["log alpha"]
    yield Check("rate of the squared error, over log α", ratio, ">=", 1.0)


def _draw_errors(measured: Measured, axis: Any) -> None:
    calls = np.asarray(measured["asked"])
    errors = measured["errors"]
    lines = {"each seed": errors, "αᵗ": errors[0][0] * np.exp(measured["log alpha"] * (calls - calls[0]))}
    curves(axis, lines, calls, style="o-", yscale="log", xlabel="component gradients")
    axis.set(ylabel="squared distance to the minimizer")


RATE = Claim(
    name="inner-rate",
    statement="The inner loop converges linearly to the minimizer of the proximal model, at least as fast as αᵗ in t "
    "component gradients.",
    refuted_by="a slope of the logarithm of the mean squared error that is less than log α.",
    kind="rate",
    source="the convergence of RaGrad, Theorem on strongly convex finite sums",
    tolerance="The theorem's rate itself.",
    seeds={Scale.SMOKE: 3, Scale.SMALL: 10, Scale.FULL: 30},
    build=_build_rate,
    measure=_measure_rate,
    method={"merged": False},
    control={"merged": True},
    differs="m = 1, all components merged into one, whose gradients count as m; judged by the α of m components",
    judge=_judge_rate,
    draw=_draw_errors,
)


# ---- blocks: updates, and the constraint --------------------------------------------------------

K = 20
P = 10
N = 80


def _half_square(r: Float[Array, " n"]) -> Float[Array, ""]:
    return 0.5 * jnp.sum(r**2)


def _build_blocks(scale: Scale, seeds: int) -> Built:
    """Build SCAD least squares as blocks, x_m = b − Σ A_i x_i, with the minimizer of the subproblem at the start."""
    pairs = []
    errors = []
    mu = 0.2 / 4
    solve = jax.jit(_fista)
    for seed in range(seeds):
        rng = np.random.default_rng(seed)
        A = rng.normal(size=(N, K * P)) / np.sqrt(N)
        truth = np.where(rng.random(K * P) < 0.1, rng.normal(size=K * P), 0.0)
        b = A @ truth + 0.01 * rng.normal(size=N)
        problem = MultiBlock(SCAD(0.1, 5.0, 0.2), _half_square, np.moveaxis(A.reshape(N, K, P), 1, 0), b)
        minimizer, error = solve(problem, mu)
        pairs.append((problem, minimizer))
        errors.append(float(error))
    return {"pairs": pairs, "mu": mu}, [
        Check("weak convexity of a block, over μ", float(pairs[0][0].block.weak_convexity) / mu, "<=", 1.0),
        Check("prox-gradient at the subproblem's minimizer, by accelerated steps", max(errors), "<=", 1e-12),
    ]


def _fista(problem: MultiBlock, mu: Any) -> tuple[Blocks, Array]:
    """Solve the subproblem around the start with x_m eliminated: ½(1 + 2μ)‖r‖² + … in the blocks alone."""
    center = problem.start()
    curvature = (1 + 2 * mu) * problem.norm**2 + 2 * mu
    ratio = jnp.sqrt(mu / curvature)

    def prox_step(x: Array) -> Array:
        r = problem.b - problem.coupling(x)
        coupling_term = jnp.einsum("knp,n->kp", problem.matrices, r + 2 * mu * (r - center.last))
        gradient = 2 * mu * (x - center.blocks) - coupling_term
        return problem.block(x - gradient / curvature, 1 / curvature)

    def step(_: Any, carry: tuple[Array, Array]) -> tuple[Array, Array]:
        x, ahead = carry
        new = prox_step(ahead)
        return new, new + (1 - ratio) / (1 + ratio) * (new - x)

    x = jax.lax.fori_loop(0, 4000, step, (center.blocks, center.blocks))[0]
    return problem.start(x), curvature * jnp.linalg.norm(x - prox_step(x))


@jax.jit
def _distance(problem: MultiBlock, inner: RaDual, minimizer: Blocks, key: Array) -> Array:
    """Return the squared distance to the minimizer after the inner loop."""
    start = problem.start()
    result = inner.solve(problem, start, inner.evaluate(problem, start).inner_start, key=key)[0]
    return jnp.sum((result.blocks - minimizer.blocks) ** 2) + jnp.sum((result.last - minimizer.last) ** 2)


class WithoutFactor(RaDual):
    """RaDual that takes the change of the block that was drawn for that of all."""

    @staticmethod
    def _extrapolate(coupled: Array, moved: Array, K: int) -> Array:
        return coupled + moved


def _measure_blocks(track: Track, pairs: Sequence[Any], mu: float, randomly: type[RaDual]) -> Measured:
    """Measure squared distances to the minimizer after 1000 and 3000 block updates, random or of all blocks at once."""
    measured: dict[str, Any] = {"random": {}, "deterministic": {}}
    for updates in track((1000, 3000), "block updates"):
        for name, kind, steps in (("random", randomly, updates), ("deterministic", RaDual, updates // K)):
            inner = kind(
                jnp.asarray(mu), jnp.asarray(1.0), jnp.asarray(steps), updates_all_blocks=name == "deterministic"
            )
            measured[name][str(updates)] = [
                float(_distance(problem, inner, minimizer, jax.random.key(seed)))
                for seed, (problem, minimizer) in enumerate(pairs)
            ]
    return measured


def _judge_blocks(measured: Measured) -> Checks:
    for updates, errors in measured["random"].items():
        ratio = geometric_mean(np.divide(errors, measured["deterministic"][updates]))
        yield Check(f"{updates} block updates: squared error, random over deterministic", ratio, "<=", 0.2)


def _effects_of_blocks(measured: Measured, seeds: int) -> Effects:
    for updates, errors in measured["random"].items():
        name = f"{updates} block updates: squared error, random over deterministic"
        yield ratio(name, errors, measured["deterministic"][updates], "<")


BLOCKS = Claim(
    name="block-updates",
    statement="At equal block updates the randomized inner loop of RapDual is nearer to the subproblem's solution than "
    "its deterministic twin, which updates all blocks at once.",
    refuted_by="a squared error above a fifth of the twin's, in geometric mean, after 1000 or 3000 updates.",
    kind="comparison",
    source="abstract: RapDual saves up to √m block updates",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 10, Scale.FULL: 30},
    build=_build_blocks,
    measure=_measure_blocks,
    method={"randomly": RaDual},
    control={"randomly": WithoutFactor},
    differs="r without the factor K: the change of the block that was drawn is taken for that of all",
    judge=_judge_blocks,
    effects=_effects_of_blocks,
)


def _measure_constraint(track: Track, pairs: Sequence[Any], mu: float, outer: int, inner: int) -> Measured:
    runs = []
    for seed, (problem, _) in enumerate(track(pairs, "seeds")):
        solver = rapgrad_rapdual(problem, mu=mu, smoothness=1.0, inner_steps=inner)
        runs.append(loop.run(problem, problem.start(), solver, steps=outer, stop=None, key=seed))
    return {
        "infeasibility": [float(problem.infeasibility(run.x)) for (problem, _), run in zip(pairs, runs, strict=True)],
        "stationarity": [float(run.gradient_norm) ** 2 for run in runs],
        "history": (np.asarray(runs[0].history["gradient_norm"]) ** 2).tolist(),
    }


def _draw_stationary(measured: Measured, axis: Any) -> None:
    curves(axis, {"": np.maximum(measured["history"], 1e-32)}, style="o-", yscale="log")
    axis.axhline(1e-15, ls="--", color="#999")
    axis.set(xlabel="outer steps of 1000 block updates", ylabel="squared norm of the prox-gradient")


CONSTRAINT = Claim(
    name="constraint",
    statement="RapDual's outer loop ends at a stationary point that meets the linear constraint.",
    refuted_by="a constraint missed by more than 1e-10, or a squared prox-gradient above 1e-15, at the end.",
    kind="bound",
    source="the convergence of RapDual",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 10, Scale.FULL: 30},
    build=_build_blocks,
    measure=_measure_constraint,
    method={"outer": 30, "inner": 1000},
    control={"outer": 1, "inner": 30_000},
    differs="the center never moves: as many block updates around the initial point",
    judge=lambda measured: [
        Check("‖Σ A_i x_i + x_m − b‖, largest", max(measured["infeasibility"]), "<=", 1e-10),
        Check("squared norm of the prox-gradient, largest", max(measured["stationarity"]), "<=", 1e-15),
    ],
    draw=_draw_stationary,
)

CLAIMS = (DESCENT, SVRG, RATE, BLOCKS, CONSTRAINT)
