"""What `diagnose` measures on a model in training. Each function returns numbers with their standard errors."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, PyTree

from ..core import trees
from ..core.errors import InputError
from .extreme_eigenvalues import Extremes, extreme_eigenvalues
from .optimizer_response import Response
from .training import Layer, Run, Training, is_weight

__all__ = [
    "Estimate",
    "Gradients",
    "Stopped",
    "curvature",
    "able",
    "estimate",
    "follow",
    "gain",
    "gradients",
    "kinks",
    "layer_ends",
    "layer_traces",
    "lower_along",
    "losses",
    "noise_ratio",
    "penalty",
    "preconditioned",
    "reacting",
    "renewed",
    "uninformed",
    "warm",
]

LAYER_STEPS = 12  # of Lanczos' method, for each layer
_CLOSE = 1e-3  # relative to the size of the weights
_FILLING = 50  # steps after which momentum has filled
_SCALES = ("weight", "scale", "gamma")  # names of the factors of a normalization


class Stopped(Exception):
    """The user or the clock ended the examination."""


class Estimate(NamedTuple):
    """A mean over batches or probes, and its standard error. It is infinite where a sample is not finite."""

    value: float
    error: float

    def __str__(self) -> str:
        if not np.isfinite(self.value):
            return "not finite"
        return f"{self.value:.3g} ± {self.error:.1g}"


def estimate(samples: Any) -> Estimate:
    samples = np.asarray(samples, np.float64)
    if not np.isfinite(samples).all():
        return Estimate(np.inf, 0.0)
    return Estimate(float(samples.mean()), float(samples.std(ddof=1) / np.sqrt(samples.size)))


def gain(samples: np.ndarray, others: np.ndarray) -> Estimate:
    """How much lower the first losses are than the others on the same batches.

    The error is that of a common factor, since hard batches change more than easy ones; for losses below 0, of a common
    difference.
    """
    if not np.isfinite(samples).all():
        return Estimate(0.0, 0.0)
    if not np.isfinite(others).all():
        return Estimate(np.inf, 0.0)
    lower, higher = samples.mean(), others.mean()
    factor = lower / higher if 0 < lower < higher else 1.0
    return Estimate(float(higher - lower), estimate(samples - factor * others).error)


def noise_ratio(signal: Estimate, noise: Estimate) -> float:
    """`noise` over `signal`; infinite where no slope can be told from the noise."""
    return noise.value / signal.value if signal.value > 3 * signal.error else np.inf


def _normal(training: Training, seed: int) -> Float[Array, " n"]:
    """From NumPy, since JAX compiles its generator for each size."""
    return jnp.asarray(np.random.default_rng(seed).standard_normal(training.size, np.float32), training.dtype)


def _signs(training: Training, seed: int) -> Float[Array, " n"]:
    return jnp.asarray(2 * np.random.default_rng(seed).integers(0, 2, training.size) - 1, training.dtype)


class Gradients(NamedTuple):
    """The gradients of all batches.

    `loss`: its mean; `signal`: the squared norm of the expected gradient; `noise`: the mean squared distance of a
    batch's gradient from it; `mean`: the mean gradient.
    """

    loss: Estimate
    signal: Estimate
    noise: Estimate
    mean: Float[Array, " n"]


def gradients(training: Training, tick: Callable[[], None]) -> Gradients:
    """Signal and noise without bias: products of gradients of different batches have the expectation ‖∇L‖².

    Where `tick` raises `Stopped`, the batches so far are used, and at least two.

    **Raises:** `InputError` for a loss or a gradient that is not finite.
    """
    x = training.x
    losses, squares, total = [], [], jnp.zeros(training.size, training.dtype)
    for i in range(len(training.batches)):
        loss, slope = training.gradient(x, i)
        total = total + slope
        losses.append(loss)
        squares.append(jnp.vdot(slope, slope))
        try:
            tick()
        except Stopped:
            if i:
                break
    count, overlaps = len(losses), []
    for i in range(count):
        overlaps.append(jnp.vdot(training.gradient(x, i)[1], total))
        with contextlib.suppress(Stopped):
            tick()
    own = np.asarray(jnp.stack(squares), np.float64)
    for what, values in (("loss", np.asarray(jnp.stack(losses))), ("gradient", own)):
        if len(wrong := np.flatnonzero(~np.isfinite(values))):
            expected = "finite numbers: see for logarithms, roots, norms and quotients at 0"
            raise InputError("loss", f"a {what} that is not finite for batches[{wrong[0]}]", expected)
    shared = (np.asarray(jnp.stack(overlaps), np.float64) - own) / (count - 1)
    signal = Estimate(float(shared.mean()), 2 * estimate(shared).error)  # each product appears in two of the means
    noise = estimate(own - shared)
    return Gradients(estimate(jnp.stack(losses)), signal, noise, total / count)


def reacting(training: Training, x: PyTree, tick: Callable[[], None]) -> Bool[Array, " n"]:
    """The coordinates whose slope depends on the batch.

    Measured very close to the point, since a new layer of zeros lets no slope through to those before it.
    """
    sizes = np.abs(np.asarray(trees.flatten(x)))
    size = float(np.median(sizes[sizes > 0])) if sizes.any() else 0.0  # steps that diverged leave a few huge weights
    x = training.moved(x, _CLOSE * size * _normal(training, 2))
    first, found = training.gradient(x, 0)[1], jnp.zeros(training.size, bool)
    for i in range(1, len(training.batches)):
        found = _differing(found, first, training.gradient(x, i)[1])
        tick()
    return found


@jax.jit
def _differing(found: Array, first: Array, slope: Array) -> Array:
    return found | ((slope != first) & jnp.isfinite(slope - first))


def able(training: Training, tick: Callable[[], None]) -> Bool[Array, " n"]:
    """The coordinates whose slope depends on the batch where all weights have random signs, or the opposite ones.

    The others belong to inputs that are always 0, to tokens that no batch has, or to nothing that the loss uses.
    """
    signs, flat = _signs(training, 0), trees.flatten(training.x)
    ways = [training.moved(training.x, (sign * signs - 1) * flat) for sign in (1, -1)]
    return jnp.logical_or(*(reacting(training, x, tick) for x in ways))


def renewed(training: Training, which: Array) -> PyTree:
    """The parameters, with new initial values for `which` of them: He's for weights, 0 for biases, 1 for scales.

    Source: K. He et al., *Delving Deep into Rectifiers*, ICCV 2015.
    """
    normal, parts = np.random.default_rng(0).standard_normal(training.size), []
    for layer in training.layers:
        if is_weight(layer.name, layer.shape):
            parts.append(normal[layer.place] * np.sqrt(2 * layer.shape[layer.units] / np.prod(layer.shape)))
        else:
            parts.append(np.full(layer.place.stop - layer.place.start, layer.name.endswith(_SCALES), float))
    flat = trees.flatten(training.x)
    return training.moved(training.x, jnp.where(which, jnp.asarray(np.concatenate(parts), flat.dtype) - flat, 0))


def uninformed(training: Training, batches: Sequence[int]) -> float:
    """The loss of the same network with all parameters 0; of the present one where that is not defined."""
    nothing = jax.tree.map(jnp.zeros_like, training.x)
    found = [float(np.mean([training.loss(x, i) for i in batches])) for x in (nothing, training.x)]
    return found[0] if np.isfinite(found[0]) else found[1]


def warm(training: Training, batches: Sequence[int], tick: Callable[[], None]) -> None:
    """Show an optimizer that begins anew the gradients of some batches; the parameters stay."""
    run = training.run
    for i in batches:
        run = Run(training.x, training.follow(run, training.gradient(training.x, i)[1]).state)
        tick()
    training.run = run


def averaged(training: Training, batches: Sequence[int], tick: Callable[[], None]) -> Callable[[Array], Array]:
    """The product with the Hessian of the mean loss over some batches."""

    def product(v: Array) -> Array:
        total = sum((training.product(training.x, v, i) for i in batches), start=jnp.zeros_like(v))
        tick()
        return total / len(batches)

    return product


def curvature(
    training: Training, batches: Sequence[int], held_out: Sequence[int], count: int, tick: Callable[[], None]
) -> tuple[Extremes, Estimate, Estimate]:
    """The ends of the spectrum on some batches, and on others the curvature along the two extreme directions.

    The second is not biased: the directions do not know those batches.
    """
    start = _normal(training, 0)
    found = extreme_eigenvalues(
        averaged(training, batches, tick), start, largest=count, smallest=1, tolerance=0.02, most=60, vectors=True
    )
    assert found.vectors is not None
    return found, _along(training, found.vectors[0], held_out), _along(training, found.vectors[1], held_out)


def _along(training: Training, v: Array, batches: Sequence[int]) -> Estimate:
    """⟨v, Hv⟩."""
    return estimate([jnp.vdot(v, training.product(training.x, v, i)) for i in batches])


def layer_ends(
    training: Training, layer: Layer, batches: Sequence[int], held_out: Sequence[int], tick: Callable[[], None]
) -> tuple[Estimate, Estimate]:
    """The largest and the smallest curvature where one layer alone moves: as `curvature`, but with few products."""
    inside, product = np.zeros(training.size, bool), averaged(training, batches, tick)
    inside[layer.place] = True
    start, inside = _normal(training, 0) * inside, jnp.asarray(inside)
    found = extreme_eigenvalues(lambda v: inside * product(v), start, smallest=1, most=LAYER_STEPS, vectors=True)
    assert found.vectors is not None
    return _along(training, found.vectors[0], held_out), _along(training, found.vectors[1], held_out)


def layer_traces(
    training: Training, batches: Sequence[int], probes: int, tick: Callable[[], None]
) -> tuple[Estimate, list[Estimate]]:
    """The trace of the Hessian, and that of each layer's block, by Hutchinson's estimate."""
    product, samples = averaged(training, batches, tick), []
    for k in range(probes):
        v = _signs(training, k)
        each = v * product(v)
        samples.append([float(jnp.sum(each[layer.place])) for layer in training.layers])
    table = np.asarray(samples)
    return estimate(table.sum(axis=1)), [estimate(column) for column in table.T]


def penalty(training: Training, response: Response) -> float:
    """½ ⟨x, λx⟩, where λx is the gradient whose steps would be as long as those of the optimizer's weight decay.

    Decay may pass through the optimizer's momentum, which takes some steps to fill.
    """
    x, still, steps = trees.flatten(training.x), jnp.zeros(training.size, training.dtype), []
    for decays in (True, False):
        run, step = training.run, still
        for _ in range(_FILLING):
            moved = training.follow(run, still, decays=decays)
            step, run = trees.flatten(moved.x) - x, Run(training.x, moved.state)
        steps.append(step)
    usual = jnp.median(response.rates[response.rates > 0])
    known = (response.rates > usual / 1e3) & (response.rates < 1e3 * usual)  # others have never seen a gradient
    slopes = jnp.where(known, (steps[1] - steps[0]) / jnp.where(known, response.rates * response.total, 1), 0)
    return float(jnp.vdot(x, slopes) / 2)


def preconditioned(
    training: Training, rates: Array, batches: Sequence[int], held_out: Sequence[int], tick: Callable[[], None]
) -> Estimate:
    """The largest eigenvalue of R^½ H R^½ on some batches, where R has the optimizer's rate for each coordinate.

    Its error comes from how the curvature along its direction differs between other batches.
    """
    if not jnp.any(rates > 0):
        return Estimate(0.0, 0.0)
    root, product = jnp.sqrt(rates), averaged(training, batches, tick)
    start = _normal(training, 1) * (root > 0)
    found = extreme_eigenvalues(lambda v: root * product(root * v), start, tolerance=0.05, most=40, vectors=True)
    assert found.vectors is not None
    error = _along(training, root * found.vectors[0], held_out).error
    return Estimate(float(found.largest[0]), error * (len(held_out) / len(batches)) ** 0.5)


def lower_along(
    training: Training, direction: Array, batches: Sequence[int], held_out: Sequence[int], tick: Callable[[], None]
) -> Estimate:
    """By how much the loss falls along a direction because of its curvature: the mean over both ways, in which the
    slope cancels. The length of the step is chosen on some batches, the fall is measured on others.
    """
    size = float(np.sqrt(training.size))
    best, lowest = 0.0, np.inf
    for length in size * 2.0 ** -np.arange(0, 16, 2):
        both = float(np.mean([_beside(training, length * direction, i) for i in batches]))
        if both < lowest:
            best, lowest = length, both
        tick()
    return estimate([training.loss(training.x, i) - _beside(training, best * direction, i) for i in held_out])


def _beside(training: Training, change: Array, i: int) -> Array:
    return (
        training.loss(training.moved(training.x, change), i) + training.loss(training.moved(training.x, -change), i)
    ) / 2


def follow(
    training: Training,
    run: Run,
    steps: int,
    scale: float,
    group: int,
    batches: Sequence[int],
    tick: Callable[[], None],
) -> Run:
    """Some more steps of the optimizer, each from `group` batches together."""
    for step in range(steps):
        rows = [batches[(step * group + k) % len(batches)] for k in range(group)]
        total = sum((training.gradient(run.x, i)[1] for i in rows), start=jnp.zeros(training.size, training.dtype))
        run = training.follow(run, total / group, scale)
        tick()
    return run


def losses(training: Training, x: PyTree, batches: Sequence[int]) -> np.ndarray:
    """The loss on each of some batches."""
    return np.asarray(jnp.stack([training.loss(x, i) for i in batches]), np.float64)


def kinks(training: Training, batches: Sequence[int], tick: Callable[[], None]) -> int | None:
    """How many units sit on their kink, each counted once for each example; None where that cannot be known."""
    total = 0
    for i in batches:
        count = training.kinks(i)
        if count is None:
            return None
        total += count
        tick()
    return total
