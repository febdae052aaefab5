"""A second start for a variational fit whose objective overflows, as exp(b·x) does for a column x in the thousands.

A guide's initial width and Adam's steps suit parameters of a size near 1. The second start shrinks all widths until the
objective is best, and limits each parameter's steps by the objective's curvature there. At first only the widths move,
so that those that need not be so small recover. Otherwise the scale of a hierarchical prior could collapse onto them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, PyTree

from ..core.algorithms._marks import with_algorithm
from ..core.algorithms.optimizer import optimizer
from ..core.algorithms.solver import Solver
from .choices import load_numpyro
from .expected_loss import ExpectedLoss
from .refinement import NewtonRefinement

__all__ = ["is_overflowing", "measure_loss", "prepare_restart"]

Parameters = dict[str, PyTree]
Draws = Float[Array, "draws entries"]

# Near an optimum the estimates of the loss differ by a few nats or, with minibatches, by a small fraction of it.
_MIN_OVERFLOW_NATS = 100.0
_MIN_OVERFLOW_FRACTION = 0.5

_SHRINK_FACTORS = 0.1 ** np.arange(1, 13)  # down to what columns of 1e10, such as times in seconds, need
_TEST_FACTOR = 1e-3
_MAX_NARROWED_RANGE = 0.1  # relative; the test factor leaves 0.03 if the parameter is a variance
_MAX_STEP_IN_DEVIATIONS = 0.1  # so that even a hundred parameters together move by about one

# At Adam's usual rate, this warm-up lets a width grow by a factor of e²⁰.
_WARM_UP_STEPS = 400
_WARM_UP_SPEED = 5.0


def is_overflowing(problem: ExpectedLoss, x: Parameters, key: Array) -> bool:
    """Whether the estimates of the loss are not finite, or differ by about as much as their size."""
    losses = NewtonRefinement(problem, x, key).sample_losses()
    if not np.isfinite(losses).all():
        return True
    return bool(np.ptp(losses) > max(_MIN_OVERFLOW_NATS, _MIN_OVERFLOW_FRACTION * abs(float(losses.min()))))


def measure_loss(problem: ExpectedLoss, x: Parameters, key: Array) -> float:
    """Average some estimates of the loss, with the same noise for every `x`. Return infinity if that is not finite."""
    mean = float(NewtonRefinement(problem, x, key).sample_losses().mean())
    return mean if math.isfinite(mean) else math.inf


def prepare_restart(
    problem: ExpectedLoss,
    x: Parameters,
    constraints: Mapping[str, PyTree],
    draw_from_guide: Callable[[Parameters], Draws],
    learning_rate: float,
    key: Array,
) -> tuple[Parameters, Solver, Parameters] | None:
    """Return the second start, its solver and the parameters' units, or None if no start has a finite loss.

    The guide's widths are shrunk from the first start `x`, alone or with all other parameters. `x` has no constraints,
    and `draw_from_guide(x)` always uses the same noise.
    """

    def narrow(name: str, factor: float) -> PyTree:
        """Scale a parameter as if it were a width, or without a constraint the logarithm of one."""
        if constraints[name] is None:
            return jax.tree.map(lambda leaf: leaf + math.log(factor), x[name])
        transform = load_numpyro().distributions.biject_to(constraints[name])
        return transform.inv(factor * transform(x[name]))

    draws = draw_from_guide(x)
    widths = [name for name in x if _has_contracted(draws, draw_from_guide({**x, name: narrow(name, _TEST_FACTOR)}))]

    candidates = []
    for factor in _SHRINK_FACTORS.tolist():
        narrowed = {name: narrow(name, factor) for name in widths}
        shrunk = jax.tree.map(lambda leaf, factor=factor: factor * leaf, x)
        candidates += [{**x, **narrowed}, {**shrunk, **narrowed}]
    losses = [measure_loss(problem, candidate, key) for candidate in candidates]
    if min(losses) == math.inf:
        return None

    start = candidates[int(np.argmin(losses))]
    deviations = NewtonRefinement(problem, start, key).estimate_deviations(learning_rate / _MAX_STEP_IN_DEVIATIONS)
    return start, _make_cautious_adam(deviations, widths), deviations


def _has_contracted(draws: Draws, new_draws: Draws) -> bool:
    """Whether the draws of some entry have gathered inside their old range.

    Those of a positive entry also gather if its location falls, but below that range.
    """
    old, new = np.asarray(draws), np.asarray(new_draws)
    is_inside = (old.min(axis=0) < new.min(axis=0)) & (new.max(axis=0) < old.max(axis=0))
    return bool(np.any(is_inside & (np.ptp(new, axis=0) < _MAX_NARROWED_RANGE * np.ptp(old, axis=0))))


def _make_cautious_adam(deviations: Parameters, widths: list[str]) -> Solver:
    """Make Adam with steps in units of the `deviations`, which during a warm-up moves only the `widths`."""

    def scale_steps(steps: Parameters, count: Array, _params: PyTree = None) -> tuple[Parameters, Array]:
        scaled = {}
        for name in steps:
            speed = jnp.where(count < _WARM_UP_STEPS, _WARM_UP_SPEED if name in widths else 0.0, 1.0)
            scaled[name] = jax.tree.map(
                lambda step, deviation, speed=speed: speed * deviation * step, steps[name], deviations[name]
            )
        return scaled, count + 1

    scaling = optax.GradientTransformation(lambda params: jnp.int32(0), cast(optax.TransformUpdateFn, scale_steps))
    scaled_adam = optax.chain(optax.adam(_MAX_STEP_IN_DEVIATIONS), scaling)
    return optimizer(with_algorithm(scaled_adam, "adam"))
