"""Birth–death dynamics of hidden units: faster than gradient descent, and out of a bad start."""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float

from ...networks.mean_field.neuron_birth_death import birth_death
from ...networks.units import Outgoing, unit_potentials
from .._training import run_optimizer
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..effects import Effects, ratio
from ..seeds import shifted

__all__ = ["CLAIMS"]

_UNITS = 200
_TIME = 1e-2  # of one step
_QUENCH = 1000  # last steps without births and deaths
_AXES = {"c": Outgoing(0), "y": 0}
_HEIGHTS = np.array([1.0, -2, 1])
_CENTERS = np.array([-2.0, 0, 2])
_VARIANCES = np.array([0.5, 1, 0.5])


def _gaussian_density(x: Any, variance: Any) -> Any:
    return jnp.exp(-jnp.square(x) / (2 * variance)) / jnp.sqrt(2 * np.pi * variance)


def _energy(units: dict[str, Array]) -> Float[Array, ""]:
    """Return ½ ∫ (f_n − f)², where f_n is the units' mean of c N(x; y, ½), and f that of the three Gaussians."""
    c, y = units["c"], units["y"]
    variances = _VARIANCES[:, None] + _VARIANCES
    target = _HEIGHTS @ _gaussian_density(_CENTERS[:, None] - _CENTERS, variances) @ _HEIGHTS / 9
    cross_term = _gaussian_density(y[:, None] - _CENTERS, _VARIANCES + 0.5) @ _HEIGHTS / 3
    return (target + c @ _gaussian_density(y[:, None] - y, 1.0) @ c / len(c) ** 2) / 2 - jnp.mean(c * cross_term)


@functools.partial(jax.jit, static_argnames=("variant", "steps"))
def _energy_curve(start: dict[str, Array], rate: Array, variant: str, steps: int) -> Float[Array, " steps"]:
    """Return the energy before each step."""
    descent = optax.sgd(_UNITS * _TIME)
    transformation = birth_death(
        descent, _AXES, variant=variant, rate=rate, quench=steps - _QUENCH,
        prior=_draw_standard_units if variant == "prior" else None, key=shifted(0),
    )  # fmt: skip
    return run_optimizer(transformation, lambda units, _: _energy(units), start, jnp.arange(steps)).losses


def _draw_standard_units(key: Array) -> dict[str, Array]:
    """Draw new units as the authors do, with y ~ N(0, 1)."""
    return {"c": jnp.zeros(_UNITS, jnp.float32), "y": jax.random.normal(key, (_UNITS,), jnp.float32)}


def _start(seed: int, clumped: bool) -> dict[str, Array]:
    rng = np.random.default_rng(shifted(seed))
    y = -2 + 0.1 * rng.standard_normal(_UNITS) if clumped else rng.uniform(-2, 2, _UNITS)
    return {"c": jnp.float32(rng.standard_normal(_UNITS)), "y": jnp.float32(y)}


def _build(scale: Scale, seeds: int, clumped: bool) -> Built:
    center, width = (-2.0, 0.5) if clumped else (0.0, 2.0)
    farthest = max(float(jnp.max(jnp.abs(_start(seed, clumped)["y"] - center))) for seed in range(seeds))
    return {"seeds": seeds, "clumped": clumped}, [Check(f"distance of the units from {center}", farthest, "<=", width)]


@functools.cache
def _run_energies(seed: int, clumped: bool, steps: int, variant: str, alpha: float) -> list[float]:
    """Return every tenth energy; `alpha` is the authors' number, which multiplies the potentials themselves."""
    start = _start(seed, clumped)
    potentials = unit_potentials(start, jax.grad(_energy)(start), _AXES)
    rate = alpha * jnp.mean(jnp.abs(potentials))
    return np.asarray(_energy_curve(start, rate, variant, steps))[::10].tolist()


def _measure(track: Track, seeds: int, clumped: bool, steps: int, variant: str, alpha: float) -> Measured:
    """Measure the energies of gradient descent alone, of the method, and of the method with copies of units."""
    measured: dict[str, Any] = {"alone": [], "method": [], "copies": []}
    for seed in track(range(seeds), "seeds"):
        measured["alone"].append(_run_energies(seed, clumped, steps, "clone", 0.0))
        measured["method"].append(_run_energies(seed, clumped, steps, variant, alpha))
        measured["copies"].append(_run_energies(seed, clumped, steps, "clone", alpha))
    return measured


def _draw(measured: Measured, axis: Any) -> None:
    lines = {"gradient descent": measured["alone"], "with births and deaths": measured["method"]}
    curves(axis, lines, every=10, xlabel="step", ylabel="energy", yscale="log")


def _judge_faster(measured: Measured) -> Checks:
    for seed, (alone, method) in enumerate(zip(measured["alone"], measured["method"], strict=True)):
        yield Check(
            f"energy at step 1000 over that of gradient descent, seed {seed}", method[100] / alone[100], "<=", 0.2
        )


def _effects_of_faster(measured: Measured, seeds: int) -> Effects:
    ours, baseline = ([energies[100] for energies in measured[name]] for name in ("method", "alone"))
    yield ratio("energy at step 1000 over that of gradient descent", ours, baseline, "<")


FASTER = Claim(
    name="faster",
    statement="After 1000 steps on a mixture of three Gaussians birth–death dynamics has a fifth of the energy that "
    "gradient descent has, or less.",
    refuted_by="A seed with more than a fifth.",
    kind="comparison",
    source="The mixture of Gaussians, with n = 200 and steps of 0.01 as in the authors' notebook",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 20},
    build=functools.partial(_build, clumped=False),
    measure=_measure,
    method={"steps": 2010, "variant": "clone", "alpha": 0.05},
    control={"alpha": 0.0},
    differs="no unit is copied or removed",
    judge=_judge_faster,
    draw=_draw,
    precision=32,
    effects=_effects_of_faster,
)


def _judge_clumped(measured: Measured) -> Checks:
    for seed, (alone, clone, method) in enumerate(
        zip(*(measured[k] for k in ("alone", "copies", "method")), strict=True)
    ):
        yield Check(f"last energy over that of gradient descent, seed {seed}", method[-1] / alone[-1], "<=", 0.1)
        yield Check(f"the same with copies only, seed {seed}", clone[-1] / alone[-1], ">=", 0.9)


CLUMPED = Claim(
    name="clumped",
    statement="When all units start around one of the three centers, gradient descent stalls, also with copies of "
    "units. With new units it does not.",
    refuted_by="A seed where new units leave more than a tenth of the energy, or copies less than 0.9 of it.",
    kind="comparison",
    source="The bad start of the mixture of Gaussians: y ~ N(−2, 0.1²)",
    tolerance="Regression baselines. A first run, at two thirds of the authors' rate of births and deaths, left 0.18.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 2, Scale.FULL: 20},
    build=functools.partial(_build, clumped=True),
    measure=_measure,
    method={"steps": 4010, "variant": "prior", "alpha": 0.05},
    control={"variant": "clone"},
    differs="copies take the places of removed units, not new ones",
    judge=_judge_clumped,
    draw=_draw,
    precision=32,
)

CLAIMS = (FASTER, CLUMPED)
