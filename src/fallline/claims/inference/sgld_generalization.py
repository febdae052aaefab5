"""The gap of SGLD and SGHMC against its bound, and certified errors under attack, of digits."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array

from ...inference.adversarial_risk import (
    MonotoneNetwork,
    projected_gradient_attack,
    transformed_loss,
    tree_transform,
)
from ...inference.sgld_generalization import clipped_mean, sghmc, sgld, sgld_generalization
from ...problems.digits import digits
from .._training import run_optimizer
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import COLORS, curves
from ..statistics import standard_error

__all__ = ["CLAIMS"]

# ---- noisy labels of a linear rule -----------------------------------------------------------------

DIMENSION = 10
FLIPPED = 0.1
CLIP = 1.0
MOST = 800


def _population_error(w: np.ndarray) -> np.ndarray:
    """Return P(y wᵀx ≤ 0) for x ~ N(0, I) and y = sign(x₁), one label in ten flipped."""
    angle = np.arccos(np.clip(w[..., 0] / np.linalg.norm(w, axis=-1), -1.0, 1.0))
    return FLIPPED + (1 - 2 * FLIPPED) * angle / np.pi


def _draw_examples(rng: np.random.Generator, rows: int) -> tuple[np.ndarray, np.ndarray]:
    x = rng.normal(size=(rows, DIMENSION))
    return x, np.sign(x[:, 0]) * np.where(rng.random(rows) < FLIPPED, -1.0, 1.0)


def _logistic_gradient(w: Any, x: Any, y: Any) -> Array:
    return -y * x * jax.nn.sigmoid(-y * (x @ w))


def _rate(t: Any) -> Any:
    return 1 / (t + 1.0)


SAMPLERS: dict[str, Any] = {"SGLD": sgld, "SGHMC": sghmc}


@functools.partial(jax.jit, static_argnames="sampler")
def _advance(carry: Any, data: Any, n: Array, steps: Array, colder: Array, before: Array, *, sampler: str) -> Any:
    """Take steps on one example each for every seed. The noise has the level √η/√`colder`, times η^`before`."""

    def run_one(carry: Any, data: Any) -> Any:
        x, y, positions = data
        transformation = SAMPLERS[sampler](
            _rate, CLIP, noise=lambda t: jnp.sqrt(_rate(t) / colder) * _rate(t) ** before, key=0
        )  # the seed is that of the state

        def step(_: Any, carry: Any) -> Any:
            w, state = carry
            row = (positions[state.count] * n).astype(int)
            gradient = _logistic_gradient(w, x[row], y[row])
            updates, state = transformation.update(w, state, per_example_gradients=gradient[None])
            return w + updates, state

        return jax.lax.fori_loop(0, steps, step, carry)

    return jax.vmap(run_one)(carry, data)


def _data(seeds: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Draw each seed's examples and labels, and the uniform position in the data of each step's example."""
    rngs = [np.random.default_rng(seed) for seed in range(seeds)]
    pairs = [_draw_examples(rng, MOST) for rng in rngs]
    positions = np.stack([rng.random(10 * MOST) for rng in rngs])
    return np.stack([x for x, _ in pairs]), np.stack([y for _, y in pairs]), positions


def _gaps_and_bounds(
    sampler: str, n: int, passes: Sequence[int], seeds: int, colder: float = 1.0, told: float = 1.0, before: float = 0.0
) -> dict[str, Any]:
    """Return the errors, gap and bound after each number of passes. The bound assumes the coldness `told`."""
    x, y, positions = _data(seeds)
    starts = jax.vmap(lambda key: SAMPLERS[sampler](_rate, CLIP, key=key).init(jnp.zeros(DIMENSION)))
    state = starts(jax.random.split(jax.random.key(0), seeds))
    carry = (jnp.zeros((seeds, DIMENSION)), state)
    done = 0
    results = {}
    numbers = (jnp.asarray(float(colder)), jnp.asarray(float(before)))  # arrays of one dtype: one program
    for count in passes:
        carry = _advance(carry, (x, y, positions), jnp.asarray(n), count * n - done, *numbers, sampler=sampler)
        done = count * n
        weights = np.asarray(carry[0])
        margins = y[:, :n] * np.einsum("snd,sd->sn", x[:, :n], weights)
        population = _population_error(weights)
        training = np.mean(margins <= 0, axis=1)
        rates = _rate(np.arange(done))
        noise = np.sqrt(rates / told) * rates**before
        account = sgld_generalization(rates, noise, clip=CLIP, dimension=DIMENSION, examples=n)
        tracked = np.asarray(carry[1].account.information)
        results[str(count)] = {
            "gap": float(np.mean(population - training)),
            "standard error": standard_error(population - training),
            "training error": float(np.mean(training)),
            "population error": float(np.mean(population)),
            "bound": float(account.bound[-1]),
            "largest difference from the account in the state": float(
                np.max(np.abs(tracked - account.information[-1]))
            ),
        }
    return results


def _check_hypotheses() -> list[Check]:
    rng = np.random.default_rng(10**6)
    (x, y) = _draw_examples(rng, 100_000)
    w = rng.normal(size=DIMENSION)
    error = float(np.mean(y * (x @ w) <= 0))
    formula = float(_population_error(w))
    distance = abs(error - formula) / math.sqrt(formula * (1 - formula) / 100_000)
    gradients = jax.vmap(_logistic_gradient, in_axes=(None, 0, 0))(w, x[:1000], y[:1000])
    clipped = jax.vmap(lambda g: clipped_mean(g[None], CLIP))(gradients)
    return [
        Check("|population error − fraction of 100,000 examples|, in standard errors", distance, "<=", 4.0),
        Check("longest clipped gradient", float(np.linalg.norm(clipped, axis=1).max()), "<=", CLIP * (1 + 1e-12)),
    ]


def _check_gap_below_bound(name: str, run: Any) -> Check:
    return Check(f"{name}: |gap| + 2 standard errors", abs(run["gap"]) + 2 * run["standard error"], "<=", run["bound"])


def _measure_gap(track: Track, sizes: Sequence[int], passes: Sequence[int], seeds: int, before: float) -> Measured:
    """Measure the gaps and their bounds under noise of variance η, times η^`before`."""
    return {
        sampler: {str(n): _gaps_and_bounds(sampler, n, passes, seeds, before=before) for n in sizes}
        for sampler in track(SAMPLERS, "samplers")
    }


def _steps_text(count: str) -> str:
    return "n steps" if count == "1" else f"{count} n steps"


def _judge_gap(measured: Measured) -> Checks:
    for sampler, sizes in measured.items():
        runs = {
            f"{sampler}, n = {n}, {_steps_text(count)}": run for n, row in sizes.items() for count, run in row.items()
        }
        ratio = sizes["50"]["1"]["bound"] / sizes["800"]["1"]["bound"]
        name = f"{sampler}: the bound at n = 50 over that at 800, after n steps"
        distance = max(run["largest difference from the account in the state"] for run in runs.values())
        for cell, run in runs.items():
            yield _check_gap_below_bound(cell, run)
        yield Check(name, ratio, ">=", 2.5)
        yield Check(name, ratio, "<=", 4.5)
        yield Check(f"{sampler}: the bound in the state less the planned one, in nats", distance, "<=", 1e-9)


def _draw_gaps(measured: Measured, *axes: Any) -> None:
    for axis, (sampler, sizes) in zip(axes, measured.items(), strict=True):
        n = [int(size) for size in sizes]
        for count, color in zip(next(iter(sizes.values())), COLORS, strict=False):
            runs = [runs[count] for runs in sizes.values()]
            errors = [2 * run["standard error"] for run in runs]
            label = f"gap after {_steps_text(count)}"
            axis.errorbar(n, [run["gap"] for run in runs], errors, fmt="o", color=color, label=label)
            axis.plot(n, [run["bound"] for run in runs], "--", color=color, label="its bound")
        axis.axhline(0, color="#999", linewidth=0.8)
        axis.set(xscale="log", xlabel="examples n", title=sampler, ylabel="population less training error")
        axis.set_xticks(n, list(sizes))
        axis.minorticks_off()
        axis.legend()


def _build_gap(scale: Scale, seeds: int) -> Built:
    sizes, passes = ((50, 800), (1,)) if scale is Scale.SMOKE else ((50, 200, 800), (1, 10))
    return {"sizes": sizes, "passes": passes, "seeds": seeds}, _check_hypotheses()


GAP = Claim(
    name="gap-below-the-bound",
    statement="The mean gap between the population and the training error of SGLD and SGHMC is at most the bound by "
    "mutual information, which falls like 1/√n up to a logarithm where the steps are as many as the examples.",
    refuted_by="a mean gap above the bound, less two standard errors; or a bound that does not fall like 1/√n.",
    kind="bound",
    source="the bound by mutual information for SGLD with η_t = c/t, and for SGHMC with noise on velocity and position",
    tolerance="|gap| + 2 standard errors ≤ the theorem's bound. The ratio: 4 for 1/√n alone; the logarithm makes it "
    "3.1.",
    seeds={Scale.SMOKE: 30, Scale.SMALL: 60, Scale.FULL: 2000},
    build=_build_gap,
    measure=_measure_gap,
    method={"before": 0.0},
    control={"before": 1.0},
    differs="the noise is added to the gradient, before the learning rate is multiplied in",
    judge=_judge_gap,
    draw=_draw_gaps,
    panels=2,
)


# ---- useful, or bounded ----------------------------------------------------------------------------


def _build_trade_off(scale: Scale, seeds: int) -> Built:
    """Choose the values of β for SGLD with σ² = η/β, at n = 200 and 10 n steps."""
    colder = (1, 100) if scale is Scale.SMOKE else (1, 3, 10, 30, 100, 300, 1000)
    return {"colder": colder, "seeds": seeds}, _check_hypotheses()


def _measure_trade_off(track: Track, colder: Sequence[int], seeds: int, told: bool) -> Measured:
    return {
        str(beta): _gaps_and_bounds("SGLD", 200, (10,), seeds, beta, beta if told else 1.0)["10"]
        for beta in track(colder, "temperatures")
    }


def _judge_trade_off(measured: Measured) -> Checks:
    hot, cold = measured["1"], measured["100"]
    for beta, run in measured.items():
        yield _check_gap_below_bound(f"β = {beta}", run)
    yield Check("β = 1: bound", hot["bound"], "<=", 0.11)
    yield Check("β = 1: training error", hot["training error"], ">=", 0.4)
    yield Check("β = 100: training error", cold["training error"], "<=", 0.3)
    yield Check("β = 100: training error + bound", cold["training error"] + cold["bound"], ">=", 1.0)


def _draw_temperatures(measured: Measured, axis: Any) -> None:
    names = ("training error", "population error", "bound")
    lines = {name: np.array([run[name] for run in measured.values()]) for name in names}
    lines["training error + bound"] = lines["training error"] + lines["bound"]
    curves(axis, lines, measured, style="o-", xscale="log", xlabel="β, noise of variance η/β", ylim=(0, 2))
    axis.set(title="n = 200, 10 n steps")


TRADE_OFF = Claim(
    name="useful-or-bounded",
    statement="At n = 200 in 10 dimensions the noise of a bound that says something keeps SGLD from learning, and "
    "noise that lets it learn has a vacuous bound: training error + bound is at least 1. (Not in the paper.)",
    refuted_by="at β = 100 a training error above 0.3, or one that with the bound is below 1; at β = 1 a bound above "
    "0.11 or a training error below 0.4.",
    kind="comparison",
    source="the bound for SGLD with σ² = η/β",
    tolerance="Regression baselines. The bounds are exact numbers, 0.1006 and 0.87.",
    seeds={Scale.SMOKE: 30, Scale.SMALL: 60, Scale.FULL: 2000},
    build=_build_trade_off,
    measure=_measure_trade_off,
    method={"told": True},
    control={"told": False},
    differs="the accountant is told σ² = η, whatever the noise",
    judge=_judge_trade_off,
    draw=_draw_temperatures,
)


# ---- 3 or 8 under attack ---------------------------------------------------------------------------

RADII = (0.02, 0.05, 0.1)
TRAINED_AT = 0.1
STEPS = 600
WIDTHS: dict[str, tuple[int, ...]] = {"linear": (64, 1), "network": (64, 32, 16, 1)}


def _build_three_or_eight(scale: Scale, seeds: int) -> Built:
    """Build splits of the digits 3 and 8, one for each seed on the leading axis."""
    pixels, labels = digits()
    chosen = np.isin(labels, (3, 8))
    x = pixels[chosen]
    y = np.where(labels[chosen] == 3, 1.0, -1.0)
    orders = np.stack([np.random.default_rng(seed).permutation(len(y)) for seed in range(seeds)])
    test, train = np.split(orders, [round(0.3 * len(y))], axis=1)
    return {"train": (x[train], y[train]), "test": (x[test], y[test]), "seeds": seeds}, [
        Check("smallest fraction of either label", float(min(np.mean(y == 1), np.mean(y == -1))), ">=", 0.4),
        Check("labels that are neither −1 nor 1", float(np.sum(~np.isin(y, (-1, 1)))), "<=", 0.0),
    ]


def _start(kind: str, seeds: int) -> MonotoneNetwork:
    """Draw weights of variance 2/width and biases of zero; a linear classifier starts at zero."""
    sizes = list(zip(WIDTHS[kind][:-1], WIDTHS[kind][1:], strict=True))
    rng = np.random.default_rng(1000)
    gain = 0.0 if kind == "linear" else 2.0
    weights = tuple(jnp.asarray(rng.normal(size=(seeds, b, a)) * np.sqrt(gain / a)) for a, b in sizes)
    biases = tuple(jnp.zeros((seeds, b)) for _, b in sizes)
    return MonotoneNetwork(weights, biases, ("relu",) * (len(sizes) - 1) + ("identity",))


@jax.jit
def _train(network: MonotoneNetwork, data: Any, radius: Array) -> MonotoneNetwork:
    """Take 600 full-batch steps of Adam on the loss of Tf for each seed, raising the radius over the first half."""
    losses = transformed_loss(TRAINED_AT)
    adam = optax.adam(3e-3)

    def run_one(network: MonotoneNetwork, data: Any) -> MonotoneNetwork:
        def loss(network: MonotoneNetwork, step: Array) -> Array:
            current_radius = radius * jnp.minimum(1.0, step / (STEPS / 2))
            return jnp.mean(losses(network, data, current_radius))

        return run_optimizer(adam, loss, network, jnp.arange(STEPS)).params

    return jax.vmap(run_one)(network, data)


@functools.partial(jax.jit, static_argnames="p")
def _test_errors(network: MonotoneNetwork, data: Any, *, p: float) -> tuple[Array, Array, Array]:
    """Return the clean, attacked and certified error for each seed, the last two at each radius."""

    def run_one(network: MonotoneNetwork, data: Any) -> tuple[Array, Array, Array]:
        x, y = data

        def error(scores: Array) -> Array:
            return jnp.mean(y * scores <= 0, dtype=float)

        def errors_at(radius: Array) -> tuple[Array, Array]:
            attacked = error(network(projected_gradient_attack(network, x, y, radius)))
            return attacked, error(tree_transform(network, x, y, radius, p))

        return error(network(x)), *jax.vmap(errors_at)(jnp.asarray(RADII))

    return jax.vmap(run_one)(network, data)


def _measure_errors(
    track: Track, train: Any, test: Any, seeds: int, kind: str, p: float = math.inf, radius: float = TRAINED_AT
) -> Measured:
    """Measure errors after training on the plain loss, and on that of Tf at a radius; the dual norm is that of `p`."""
    measured: dict[str, Any] = {}
    for name, train_radius in track({"plain": 0.0, "on Tf": radius}.items(), "training runs"):
        network = _train(_start(kind, seeds), train, jnp.asarray(train_radius))
        clean, attacked, certified = (np.asarray(a) for a in _test_errors(network, test, p=p))
        measured[name] = {
            "clean": float(clean.mean()),
            "attacked": attacked.mean(axis=0).tolist(),
            "certified": certified.mean(axis=0).tolist(),
            "most that an attack is above the certificate": float((attacked - certified).max()),
            "most that it is below": float((certified - attacked).max()),
        }
    return measured


def _judge_certificate_holds(measured: Measured) -> Checks:
    key = "most that an attack is above the certificate"
    for name, row in measured.items():
        yield Check(f"{name}: {key}", row[key], "<=", 0.0)


def _judge_linear(measured: Measured) -> Checks:
    below = {name: row["most that it is below"] for name, row in measured.items()}
    yield from _judge_certificate_holds(measured)
    for name, excess in below.items():
        yield Check(f"{name}: most that an attack is below the certificate", excess, "<=", 0.0)


def _judge_trained(measured: Measured) -> Checks:
    plain, ours = measured["plain"], measured["on Tf"]
    yield from _judge_certificate_holds(measured)
    yield Check(f"trained plainly: certified error at ε = {RADII[-1]}", plain["certified"][-1], ">=", 0.9)
    yield Check(f"trained on Tf: certified error at ε = {RADII[-1]}", ours["certified"][-1], "<=", 0.25)
    yield Check("trained on Tf: clean error", ours["clean"], "<=", 0.03)


def _draw_errors(measured: Measured, *axes: Any) -> None:
    for axis, (name, row) in zip(axes, measured.items(), strict=True):
        lines = {line: [row["clean"], *row[line]] for line in ("certified", "attacked")}
        curves(axis, lines, (0.0, *RADII), style="o-", ylim=(-0.03, 1.03), xlabel="radius ε", ylabel="test error")
        axis.lines[0].set_linewidth(4)  # they may coincide
        axis.set_title(f"training: {name}")


LINEAR = Claim(
    name="linear-certificate-is-exact",
    statement="Of linear classifiers the supremum transform is the adversarial error: an attack finds as many errors "
    "as it certifies, on the digits 3 and 8 with ‖w‖_∞ ≤ ε.",
    refuted_by="an attacked error other than the certified one, in any split at any ε.",
    kind="bound",
    source="the supremum transform of linear classifiers",
    tolerance="None: both are counts of the same margins.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 20},
    build=_build_three_or_eight,
    measure=_measure_errors,
    method={"kind": "linear"},
    control={"p": 1},
    differs="the weights are measured in the attack's own norm, not in its dual",
    judge=_judge_linear,
    draw=_draw_errors,
    panels=2,
)

TRAINED = Claim(
    name="training-on-the-tree-transform",
    statement="For networks the error of the tree transform is at least that of any attack; training on its loss makes "
    "a certificate of it, at no cost in clean error (digits 3 and 8, 64-32-16-1, ‖w‖_∞ ≤ ε).",
    refuted_by="an attack that beats its certificate; a certified error above 0.25, or a clean one above 0.03.",
    kind="comparison",
    source="the tree transform of networks; the training is ours",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 20},
    build=_build_three_or_eight,
    measure=_measure_errors,
    method={"kind": "network"},
    control={"radius": 0.0},
    differs="training on the plain loss, which is ε = 0",
    judge=_judge_trained,
    draw=_draw_errors,
    panels=2,
)

CLAIMS = (GAP, TRADE_OFF, LINEAR, TRAINED)
