"""Normalized policy gradients: their rates with noisy oracles, and their returns on two control tasks."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from ...core.running.sweep import sweep
from ...parts.curvature import gradient_and_hvp
from ...policy.environment import Environment, Transition
from ...policy.networks import Policy
from ...policy.normalized_policy_gradient import METHOD_VARIANTS, policy_gradient, tracked_gradient
from ...policy.rollout import PolicyProblem
from ...policy.tasks import point_mass
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track, on_average
from ..drawing import COLORS
from ..effects import Effects, difference, ratio
from ..seeds import shifted
from ..statistics import exponent
from ..tuning import PILOT

if TYPE_CHECKING:
    from matplotlib.axes import Axes

__all__ = ["CLAIMS"]

_SEEDS = {Scale.SMOKE: 8, Scale.SMALL: 8, Scale.FULL: 64}


# ---- rates with noisy oracles -------------------------------------------------------------------

_STEPS = (1000, 8000, 64000)
_SLOPES = {"n-harpg": -1.08, "n-pg-igt": -0.84, "momentum": -0.68}


def _wavy(x: Array) -> Array:
    return jnp.sum(x**2 + 3 * jnp.sin(x) ** 2)


def _build_rates(scale: Scale, seeds: int) -> Built:
    @functools.cache
    def values(method: str) -> Any:
        rule: Any = tracked_gradient(1.5, method, "paper")

        def step(carry: Any, key: Array) -> Any:
            (x, state) = carry
            (query_key, noise_key) = jax.random.split(key)
            query = rule.query(state, x, query_key)
            noise = jax.random.normal(noise_key, (2, 10))
            product = None
            if query.hessian_point is not None:
                product = gradient_and_hvp(_wavy, query.hessian_point, query.last_step)[2]
                product += jnp.linalg.norm(query.last_step) * noise[1]
            updates, state = rule.update(jax.grad(_wavy)(query.point) + noise[0], state, query=query, product=product)
            return (x + updates, state), _wavy(x + updates)

        def run(seed: Array) -> Array:
            x = jnp.full(10, 3.0, float)
            return jax.lax.scan(step, (x, rule.init(x)), jax.random.split(jax.random.key(shifted(seed)), _STEPS[-1]))[1]

        return np.asarray(jax.jit(jax.vmap(run))(jnp.arange(seeds)))[:, np.array(_STEPS) - 1]

    x = np.linspace(1e-3, 30, 30_000)
    dominance = np.min((2 * x + 3 * np.sin(2 * x)) ** 2 / (2 * (x**2 + 3 * np.sin(x) ** 2)))
    return {"values": values}, [Check("gradient dominance: least ‖∇f‖²/2f on a grid", float(dominance), ">=", 1 / 32)]


def _measure_rates(track: Track, values: Any, ahead: str) -> Measured:
    by_method = {name: values(ahead if name == "n-pg-igt" else name) for name in track(_SLOPES, "methods")}
    return {**{name: per_seed.mean(axis=0) for name, per_seed in by_method.items()}, "each seed": by_method}


def _judge_rates(measured: Measured) -> Checks:
    for name, slope in _SLOPES.items():
        error = abs(exponent(_STEPS, measured[name]) - slope)
        yield Check(f"{name}: distance of the slope from {slope}", error, "<=", 0.15)
    yield Check("final value, momentum over N-PG-IGT", measured["momentum"][-1] / measured["n-pg-igt"][-1], ">=", 5)
    yield Check("final value, N-PG-IGT over N-HARPG", measured["n-pg-igt"][-1] / measured["n-harpg"][-1], ">=", 1)


def _draw_rates(measured: Measured, axis: Axes) -> None:
    for color, name in zip(COLORS, _SLOPES, strict=False):
        values = measured[name]
        axis.loglog(_STEPS, values, "o-", color=color, label=f"{name}, slope {exponent(_STEPS, values):.2f}")
    axis.set(xlabel="steps", ylabel="mean value above the minimum")
    axis.legend()


def _effects_of_rates(measured: Measured, seeds: int) -> Effects:
    """Compare the slopes with the theorems' T^−1/2 and T^−2/5, which hold up to constants and logarithms."""
    by_method = {name: np.asarray(per_seed, float) for name, per_seed in measured["each seed"].items()}
    for name, bound in (("n-harpg", -0.5), ("n-pg-igt", -0.4)):
        yield difference(f"{name}: slope", [exponent(_STEPS, values) for values in by_method[name]], 0.0, "<", bound)
        yield ratio(f"{name}: final value over momentum's", by_method[name][:, -1], by_method["momentum"][:, -1], "<")


RATES = Claim(
    name="rates",
    statement="With noisy gradients and Hessian–vector products of the gradient-dominated function Σ x² + 3 sin² x in "
    "ten dimensions, the error of N-HARPG falls faster than that of N-PG-IGT, and that faster than normalized "
    "momentum's.",
    refuted_by="another order after 64,000 steps, a factor below 5 between momentum and N-PG-IGT, or other slopes.",
    kind="rate",
    source="the convergence theorems: the direction's error falls like t^−1/2, t^−2/5 and t^−1/3, and near this "
    "minimum the value like its square",
    tolerance="Regression baselines. In theory the slopes are −1, −0.8 and −0.67.",
    seeds=_SEEDS,
    build=_build_rates,
    measure=_measure_rates,
    method={"ahead": "n-pg-igt"},
    control={"ahead": "momentum"},
    differs="momentum without the look-ahead instead of N-PG-IGT",
    judge=_judge_rates,
    draw=_draw_rates,
    finding="The order holds, and both slopes are steeper than the theorems require. That of N-HARPG, −0.90, misses "
    "our baseline of −1.08 ± 0.15.",
    effects=_effects_of_rates,
)


# ---- the point mass -----------------------------------------------------------------------------


class _Gains(eqx.Module):
    """A Gaussian policy with a linear mean and a fixed deviation."""

    gains: Array

    def __call__(self, observation: Array) -> tuple[Array, float]:
        return self.gains @ observation, 0.4


@functools.cache
def _tuned_returns(method: str, seeds: int, episodes: int, baseline: bool, hidden: tuple[int, ...]) -> dict[str, Any]:
    """Return the discounted return of each seed, at the best of five step sizes."""
    rule = METHOD_VARIANTS[method]
    problem = PolicyProblem(point_mass(), 0.95, evaluations=256)
    sizes = (0.1, 0.25, 0.5, 1.5, 5.0) if rule.normalizes else (0.001, 0.003, 0.01, 0.03, 0.1)
    sizes = tuple(size / 4 for size in sizes) if hidden else sizes
    steps = episodes // 2 if rule.uses_hessian else episodes
    solvers = [policy_gradient(size, method, "paper", baseline=baseline) for size in sizes]
    runs = sweep(
        problem,
        Policy(problem.environment, hidden, key=shifted(0)) if hidden else _Gains(jnp.zeros(2)),
        solvers,
        list(map(shifted, range(seeds))),
        steps=steps,
        every=steps,
        progress=False,
    )
    returns = -np.asarray(runs.value)
    best = int(np.argmax(returns.mean(axis=1)))
    return {"step size": sizes[best], "returns": returns[best].tolist()}


def _build_point_mass(scale: Scale, seeds: int) -> Built:
    problem = PolicyProblem(point_mass(), 0.95, evaluations=256)
    observations = np.asarray(eqx.filter_jit(problem.evaluation)(_Gains(jnp.zeros(2))).observations).reshape(-1, 2)
    min_eigenvalue = float(np.linalg.eigvalsh(observations.T @ observations / len(observations))[0]) / 0.4**2
    return {"seeds": seeds}, [Check("least eigenvalue of the Fisher matrix at the start", min_eigenvalue, ">=", 0.01)]


def _measure_returns(
    track: Track, seeds: int, methods: tuple[str, ...], episodes: int = 1000, hidden: tuple[int, ...] = ()
) -> Measured:
    """Measure the returns. The first of the methods plays `episodes` episodes, and the others 1,000."""
    return {
        name: _tuned_returns(name.split()[0], seeds, 1000 if i else episodes, name.endswith("baseline"), hidden)
        for i, name in enumerate(track(methods, "methods"))
    }


def _lead(measured: Measured, statistic: Any) -> float:
    first, second, *_ = (statistic(row["returns"]) for row in measured.values())
    return float(first - second)


def _draw_returns(measured: Measured, axis: Axes) -> None:
    for i, row in enumerate(measured.values()):
        axis.plot(row["returns"], np.full(len(row["returns"]), i), "o", color=COLORS[i], alpha=0.6)
    axis.set(yticks=range(len(measured)), yticklabels=list(measured), xlabel="discounted return of each seed")


_CHANGED = (
    "The experiment was changed after a first look, at which the plain method had 12.9, N-PG-IGT 12.7 and N-HARPG "
    "10.1: the mass now reacts without delay, and each grid of step sizes was extended by one "
    "where a best size lay at its end."
)


def _effects_of_first_method(measured: Measured, seeds: int) -> Effects:
    (_, ours), (other, baseline), *_ = measured.items()
    yield difference(f"return minus that of {other}", ours["returns"], baseline["returns"], ">")


POINT_MASS = Claim(
    name="point-mass",
    statement="After 1,000 episodes of the point mass, without a baseline and at the best of five step sizes, N-PG-IGT "
    "earns as much as the plain policy gradient on average, and clearly more in its worst run.",
    refuted_by="a lower mean, or a worst run that is less than 1 above the plain method's worst.",
    kind="comparison",
    source="the paper's experiments, on a smaller task",
    tolerance="Regression baselines. " + _CHANGED,
    seeds=_SEEDS,
    build=_build_point_mass,
    measure=_measure_returns,
    method={"methods": ("n-pg-igt", "plain")},
    control={"episodes": 10},
    differs="N-PG-IGT stops after 10 episodes",
    judge=lambda measured: [
        Check("mean return, above the plain method's", _lead(measured, np.mean), ">=", 0),
        Check("worst return, above the plain method's", _lead(measured, np.min), ">=", 1),
    ],
    draw=_draw_returns,
    precision=32,
    finding="N-PG-IGT earns 14.2, and the plain method, with steps that shrink like t^−2/3, earns 14.5. On fresh "
    "seeds the order is reversed and the interval includes 0: on this task of two parameters the methods do not "
    "differ clearly.",
    effects=_effects_of_first_method,
)

HESSIAN = Claim(
    name="hessian-aided",
    statement="N-HARPG, which has the better rate, earns at least as much as N-PG-IGT after 1,000 episodes of the "
    "point mass.",
    refuted_by="a lower mean return at the best of five step sizes.",
    kind="comparison",
    source="the sample complexities Õ(ε^−2) and Õ(ε^−2.5), which promise this for large budgets only",
    tolerance="None: the means are compared. " + _CHANGED,
    seeds=_SEEDS,
    build=_build_point_mass,
    measure=_measure_returns,
    method={"methods": ("n-harpg", "n-pg-igt", "harpg", "n-harpg with baseline")},
    control={"episodes": 10},
    differs="N-HARPG stops after 10 episodes",
    judge=lambda measured: [Check("mean return, above that of N-PG-IGT", _lead(measured, np.mean), ">=", 0)],
    draw=_draw_returns,
    precision=32,
    finding="N-HARPG earns 12.3, at the smallest step size tried, and HARPG 12.8, against 14.2: the Hessian term is "
    "too noisy. A baseline lifts N-HARPG to 14.9; in a separate run it lifted N-PG-IGT to 15.1.",
    effects=_effects_of_first_method,
)

NETWORK = dataclasses.replace(
    POINT_MASS,
    name="network-policy",
    statement="With a policy of two hidden layers, as in the paper, N-PG-IGT earns more on the point mass than the "
    "plain policy gradient after 1,000 episodes, without a baseline and at the best of five step sizes.",
    refuted_by="a lower mean return.",
    tolerance="None: the means are compared. This experiment was added after `point-mass` had shown no effect. "
    "Both grids were then divided by 4, since a best step size lay at the lower end.",
    method={"methods": ("n-pg-igt", "plain"), "hidden": (32, 32)},
    judge=lambda measured: [Check("mean return, above the plain method's", _lead(measured, np.mean), ">=", 0)],
    finding="The order depends on the initial network, which all seeds of a run share: N-PG-IGT is "
    "{-1 * effects/0/value:.1f} behind with the first one, and {confirmation/effects/0/value:.1f} ahead with the fresh "
    "one. On so easy a task the plain method, once tuned, leaves little to gain.",
)


# ---- the pendulum -------------------------------------------------------------------------------

_BATCH_EPISODES = 5  # of 200 steps each: the authors' batch of 1,000
_ITERATIONS = {Scale.SMOKE: 10, Scale.SMALL: 100, Scale.FULL: 1000}
_PILOTS = 2

# The plain method multiplies its step size by a long gradient. Within ten iterations, 0.3 and 3e-4 already made the
# policies worse, so the grids reach far below these. The first of each is for the scale `smoke`.
_PENDULUM_STEP_SIZES = {
    "n-pg-igt": (0.03, 0.003, 0.01, 0.1, 0.3, 1.0, 3.0, 10.0),
    "plain": (1e-5, 1e-6, 3e-6, 3e-5, 1e-4, 3e-4, 1e-3, 3e-3),
}


def _observe_pendulum(state: Array) -> Array:
    angle, velocity = state
    return jnp.stack([jnp.cos(angle), jnp.sin(angle), velocity])


def _reset_pendulum(key: Array) -> tuple[Array, Array]:
    state = jax.random.uniform(key, (2,), minval=-1, maxval=1) * jnp.array([jnp.pi, 1.0])
    return _observe_pendulum(state), state


def _step_pendulum(key: Array, state: Array, action: Array) -> Transition:
    """Take a step of the equations of Gymnasium's Pendulum-v1. The angle is 0 at the top."""
    angle, velocity = state
    torque = jnp.clip(action, -2, 2)
    wrapped_angle = (angle + jnp.pi) % (2 * jnp.pi) - jnp.pi
    cost = wrapped_angle**2 + 0.1 * velocity**2 + 0.001 * torque**2

    velocity = jnp.clip(velocity + 0.05 * (15 * jnp.sin(angle) + 3 * torque), -8, 8)
    state = jnp.stack([angle + 0.05 * velocity, velocity])
    return _observe_pendulum(state), state, -cost, False


def _build_pendulum(scale: Scale, seeds: int) -> Built:
    pendulum = Environment(_reset_pendulum, _step_pendulum, actions=(), horizon=200)
    problem = PolicyProblem(pendulum, 0.99, evaluations=64)
    steps = _ITERATIONS[scale]

    def start(key: Array) -> Policy:
        return Policy(pendulum, (64, 64), key=key, standardize=False, deviation=1.0)

    def learning_curves(method: str, step_sizes: tuple[float, ...], numbers: range) -> np.ndarray:
        """Return the total reward at 11 times, with the axes step size, seed and time."""
        solvers = [policy_gradient(size, method, "paper", episodes=_BATCH_EPISODES) for size in step_sizes]
        keys = [shifted(number) for number in numbers]
        runs = sweep(problem, start, solvers, keys, steps=steps, stop=None, every=steps // 10, progress=False)
        return np.asarray(runs.history["total_reward"])

    @functools.cache
    def tuned(method: str) -> Measured:
        step_sizes = _PENDULUM_STEP_SIZES[method]
        trials = []
        if scale is not Scale.SMOKE:
            pilots = learning_curves(method, step_sizes, range(PILOT - _PILOTS, PILOT))
            trials = pilots[..., -1].mean(axis=1).tolist()
        best = step_sizes[int(np.nanargmax(trials or [0]))]
        (curves,) = learning_curves(method, (best,), range(seeds))
        return {"trials": trials, "step size": best, "returns": curves[:, -1].tolist(), "curves": curves.tolist()}

    return {"tuned": tuned}, []


def _measure_pendulum(track: Track, tuned: Callable[[str], Measured], method: str) -> Measured:
    return {name: tuned(used) for name, used in track([("n-pg-igt", method), ("plain", "plain")], "methods")}


def _draw_learning_curves(measured: Measured, axis: Axes) -> None:
    for color, (name, row) in zip(COLORS, measured.items(), strict=False):
        axis.plot(np.linspace(0, 1, 11), np.mean(row["curves"], axis=0), color=color, label=name)
    axis.set(xlabel="fraction of the episodes", ylabel="mean total reward")
    axis.legend()


PENDULUM = Claim(
    name="pendulum",
    statement="With a Gaussian policy of 64 × 64 units, N-PG-IGT earns more after a million steps of the pendulum "
    "than the plain policy gradient.",
    refuted_by="a final total reward that is not above the plain method's.",
    kind="comparison",
    source="the authors' code, for the policy, the discount 0.99, the schedules, a linear baseline, and 1,000 batches "
    "of 1,000 steps. The pendulum is ours: their continuous tasks need MuJoCo",
    tolerance="None: the 95% interval over paired seeds decides, each with its own initial network. Each method has "
    "the best of eight step sizes on two seeds that are not judged. The rule and the grids are ours.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 5, Scale.FULL: 10},
    precision=32,
    build=_build_pendulum,
    measure=_measure_pendulum,
    method={"method": "n-pg-igt"},
    control={"method": "plain"},
    differs="neither momentum nor normalized steps, which is the plain method",
    judge=on_average(_effects_of_first_method),
    draw=_draw_learning_curves,
    effects=_effects_of_first_method,
    finding="N-PG-IGT earns {effects/0/value:.0f} more, but neither method learns to hold the pendulum up.",
)

CLAIMS = (RATES, PENDULUM, HESSIAN, NETWORK, POINT_MASS)
