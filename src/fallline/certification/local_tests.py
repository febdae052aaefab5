"""Two tests around a point: does Newton's step prove that a minimum is near, and is any value nearby lower?

Curvature at one point does not prove a minimum. Newton's step d = −H⁻¹g leads to one if the Hessian hardly changes on
the way: if h = ‖H^(−1/2) (H(x + d) − H(x)) H^(−1/2)‖ is at most ¼, there is exactly one minimum within (1 − √(1 − 2h))
/ h times the step (Kantorovich 1948; in the coordinates H^(1/2) x, so that the units of x do not matter).

Derivatives may be wrong: at a jump, with `stop_gradient`, by a custom rule. Values are not. So the second test computes
the objective along rays from the point, at growing distances. If the first value that differs is lower, the point is
not a minimum.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..core import trees
from ..core.calls import Calls
from ..core.compiling import with_problem
from ..core.problem import Problem
from .spectrum import Spectrum, hessian_rows, projected_product, unit_rows

__all__ = ["Lower", "Newton", "falls_forever", "first_order", "lower_value", "newton", "revived", "values_along"]

MOST_CHANGE = 0.25  # the largest relative change h of the Hessian along Newton's step
_CONTRACTION = 0.25  # the largest ratio of the second Newton step to the first
_BLOCK = 64  # vectors with which the change of a large Hessian is measured
_BATCH_COORDINATES = 100_000  # total coordinates of the points that are evaluated in one batch
_SOLVE_STEPS = 100
_SOLVED = 1e-3  # the residual of Newton's equation, relative to the gradient
_POWER_STEPS = 6
_GROUPS = 4  # of arrays, which are tried
_GROWTH = 10.0 ** (np.arange(1, 33) / 8)  # by which factors arrays grow
_VANISHES = 1e-5  # a value that falls below this part of the first one, but not to 0, falls forever
_TRIALS, _TURNS, _SMALL = 8, 30, 1e-4  # how units without weights are searched for a way to lower the value


@dataclasses.dataclass(frozen=True)
class Newton:
    """Newton's step from a point, and what it proves.

    `step`: a flat vector; `gain`: ½ gᵀH⁻¹g, the decrease that the step promises; `value`: at the end of the step;
    `change`: the relative change h of the Hessian; `contraction`: length of the second step over that of the first, 0
    where the second is only rounding error; `distance`: an upper bound on the distance to the minimum.
    """

    step: np.ndarray
    gain: float
    value: float
    change: float
    contraction: float
    distance: float

    @property
    def proves(self) -> bool:
        """Whether it is proved that a minimum is near."""
        return self.change <= MOST_CHANGE and self.contraction <= _CONTRACTION


@with_problem
def first_order(problem: Problem, x: PyTree, shift: Array) -> tuple[Array, Array, Array]:
    """Value and gradient at x + shift, and x as one vector."""
    flat = trees.flatten(x)
    value, gradient = problem.value_and_gradient(trees.unflatten(flat + shift, x))
    return value, trees.flatten(gradient), flat


def newton(
    problem: Problem,
    x: PyTree,
    gradient: np.ndarray,
    spectrum: Spectrum,
    deflate: np.ndarray,
    noise: float,
    random: np.random.Generator,
) -> tuple[Newton, Calls]:
    """Newton's step from `x`, orthogonal to the rows of `deflate`.

    **Arguments:** `spectrum` — of the Hessian at `x`; `noise` — the rounding error of the gradient. It can change the
    step by noise / λ_min, so the Hessian's change is measured over this distance too.
    """
    if spectrum.eigen is None:
        return _newton_by_products(problem, x, gradient, spectrum, deflate, noise, random)
    values, vectors = spectrum.eigen
    # Along nearly flat directions the step would be rounding error only.
    kept = values > np.sqrt(np.finfo(deflate.dtype).eps) * spectrum.largest
    if spectrum.lower > 0:
        kept = values > 0
    values, vectors = values[kept], vectors[:, kept]
    slopes = vectors.T @ np.asarray(gradient, np.float64)
    step = -vectors @ (slopes / values)
    value, after, _ = first_order(problem, x, step.astype(deflate.dtype))
    first = np.linalg.norm(slopes / np.sqrt(values))
    second = np.linalg.norm(vectors.T @ np.asarray(after, np.float64) / np.sqrt(values))
    calls = Calls(gradient=1)

    change, distance = np.inf, np.inf
    if spectrum.lower > 0:
        hidden = noise / values[0] * vectors[:, 0]
        farther = (step + (hidden if hidden @ step >= 0 else -hidden)).astype(deflate.dtype)
        change, asked = _change(problem, x, farther, values, vectors, random)
        calls += asked
        reach = np.linalg.norm(np.sqrt(values) * (vectors.T @ farther)) / np.sqrt(values[0])
        distance = _kantorovich(change) * max(reach, float(np.linalg.norm(farther)))
    is_rounding = float(np.linalg.norm(after)) <= noise
    contraction = 0.0 if is_rounding else float(second / first) if first > 0 else np.inf
    return Newton(step, float(first**2) / 2, float(value), float(change), contraction, float(distance)), calls


def _kantorovich(h: float) -> float:
    """The ratio of the largest distance to the minimum and the length of the step; infinite where nothing is proved."""
    return float((1 - np.sqrt(1 - 2 * h)) / h) if 0 < h <= 0.5 else 1.0 if h == 0 else np.inf


def _change(
    problem: Problem, x: PyTree, step: np.ndarray, values: np.ndarray, vectors: np.ndarray, random: np.random.Generator
) -> tuple[float, Calls]:
    """‖Λ^(−1/2) Vᵀ H(x + step) V Λ^(−1/2) − 1‖: exact for a small Hessian, by subspace iteration for a large one."""
    n, dtype = len(vectors), step.dtype
    roots = vectors / np.sqrt(values)
    if n <= _BLOCK:
        there = np.asarray(hessian_rows(problem, x, step, np.eye(n, dtype=dtype)), np.float64)
        change = roots.T @ there @ roots - np.eye(len(values))
        return float(np.linalg.norm(change, 2)) if np.isfinite(change).all() else np.inf, Calls(hvp=n)
    found, asked = 0.0, Calls()
    rows = random.standard_normal((_BLOCK, len(values)))
    for _ in range(2):
        rows = np.linalg.qr(rows.T)[0].T
        padded = np.zeros((_BLOCK, n), dtype)
        padded[: len(rows)] = rows @ roots.T
        there = np.asarray(hessian_rows(problem, x, step, padded), np.float64)[: len(rows)]
        rows = there @ roots - rows
        asked += Calls(hvp=_BLOCK)
        if not np.isfinite(rows).all():
            return np.inf, asked
        found = float(np.sqrt(np.linalg.eigvalsh(rows @ rows.T)[-1].clip(0)))
        if found < MOST_CHANGE / 10:  # the first estimate is at least a sixth of the norm, so the limit is not exceeded
            break
    return found, asked


def _newton_by_products(
    problem: Problem,
    x: PyTree,
    gradient: np.ndarray,
    spectrum: Spectrum,
    deflate: np.ndarray,
    noise: float,
    random: np.random.Generator,
) -> tuple[Newton, Calls]:
    """The same without the matrix: conjugate gradients solve for the step, and λ_min bounds H^(−1/2)."""
    dtype, asked = deflate.dtype, 0

    def product(v: np.ndarray, shift: np.ndarray) -> np.ndarray:
        nonlocal asked
        asked += 1
        return np.asarray(projected_product(problem, x, shift, deflate, v))

    here, basis = np.zeros(gradient.size, dtype), np.asarray(deflate)
    slope = np.asarray(gradient) - basis.T @ (basis @ np.asarray(gradient))
    before = float(np.linalg.norm(slope))
    step = _solve(lambda v: product(v, here), -slope)
    value, after, _ = first_order(problem, x, step)
    after = np.asarray(after) - basis.T @ (basis @ np.asarray(after))

    least = max(spectrum.lower, float(np.sqrt(np.finfo(dtype).eps)) * spectrum.largest)
    length, v = float(np.linalg.norm(step)), unit_rows(random, 1, here.size, dtype)[0]
    farther = step + dtype.type(noise / least) * (step / dtype.type(length) if length > 0 else v)
    change = 0.0
    if spectrum.lower > 0:
        for _ in range(_POWER_STEPS):
            w = product(v, farther) - product(v, here)
            change = float(np.linalg.norm(w))
            if not 0 < change < np.inf:
                break
            v = w / dtype.type(change)
    relative = change / least if spectrum.lower > 0 and np.isfinite(change) else np.inf
    left = float(np.linalg.norm(after))
    contraction = 0.0 if left <= max(noise, 2 * _SOLVED * before) else left / before if before > 0 else np.inf
    distance = _kantorovich(relative) * (length + noise / least)
    gain = -0.5 * float(np.vdot(slope, step))
    return Newton(step, gain, float(value), relative, contraction, distance), Calls(gradient=1, hvp=asked)


def _solve(product: Callable[[np.ndarray], np.ndarray], b: np.ndarray) -> np.ndarray:
    """Conjugate gradients for A x = b from 0; they end early if A is not positive definite."""
    x, r = np.zeros_like(b), b
    direction, squares = b, float(b @ b)
    first = squares
    for _ in range(_SOLVE_STEPS):
        if not squares > _SOLVED**2 * first:
            break
        image = product(direction)
        curvature = float(direction @ image)
        if not curvature > 0:
            break
        length = b.dtype.type(squares / curvature)
        x, r = x + length * direction, r - length * image
        after = float(r @ r)
        direction, squares = r + b.dtype.type(after / squares) * direction, after
    return x


# ---- values ------------------------------------------------------------------------------------------


@with_problem
def values_along(problem: Problem, x: PyTree, rows: Array, steps: Array) -> Float[Array, "rows steps"]:
    """f(x + t v) for each row v and each step t."""
    flat = trees.flatten(x)

    def at(place: Array) -> Array:
        v = rows[place // len(steps)]
        return problem.value(trees.unflatten(flat + steps[place % len(steps)] * v, x)).astype(flat.dtype)

    count = len(rows) * len(steps)
    most = max(1, min(_BLOCK, _BATCH_COORDINATES // flat.size))
    batch = next(k for k in range(most, 0, -1) if count % k == 0)  # a smaller last batch would be compiled separately
    # A batch of one is left out: its gathers are twice as slow as the slices of a plain loop.
    return jax.lax.map(at, jnp.arange(count), batch_size=batch if batch > 1 else None).reshape(len(rows), len(steps))


@dataclasses.dataclass(frozen=True)
class Lower:
    """A point below another one: `step` along the unit vector `direction`, lower by `decrease`."""

    direction: np.ndarray
    step: float
    decrease: float


def lower_value(
    problem: Problem, x: PyTree, value: float, rows: np.ndarray, radius: float, slopes: np.ndarray, floor: float
) -> tuple[Lower | None, Calls]:
    """The lowest point found close to `x`, if one is lower than `x` by more than gradient and rounding explain.

    **Arguments:** `rows` — unit vectors, searched in both directions; `radius` — the norm of the point; `slopes` — the
    derivative along each row; `floor` — differences up to this count as rounding errors.
    """
    rounding = float(np.finfo(rows.dtype).eps)
    count = int(np.log2(0.25 / rounding) / 3)
    sizes = radius * 8.0 ** np.arange(2 - count, 2)
    steps = np.concatenate([sizes, -sizes])
    found = np.asarray(values_along(problem, x, rows, steps.astype(rows.dtype)), np.float64)
    calls = Calls(value=found.size)
    rise = np.where(np.isfinite(found), found, np.inf).reshape(2 * len(rows), count) - value
    # Where large terms cancel, rounding errors are larger than the value suggests. The changes over the shortest
    # distances show how large they are.
    floor = max(floor, 30 * float(np.quantile(np.abs(rise[:, :2]), 0.4)))
    slopes = np.stack([slopes, -slopes], 1).reshape(-1, 1)  # for each row, forward and backward
    explained = floor + 2 * np.maximum(0, -slopes * sizes)
    differs = np.abs(rise) > explained
    first = np.argmax(differs, axis=1)
    down = differs.any(axis=1) & (rise[np.arange(len(rise)), first] < 0)
    if not down.any():
        return None, calls
    place = np.unravel_index(np.argmin(np.where(down[:, None], rise, np.inf)), rise.shape)
    sign = 1 if place[0] % 2 == 0 else -1
    return Lower(rows[place[0] // 2], sign * float(sizes[place[1]]), -float(rise[place])), calls


def falls_forever(
    problem: Problem, x: PyTree, value: float, flat: np.ndarray, gradient: np.ndarray
) -> tuple[str, Calls]:
    """Names of arrays of `x` with which the value falls towards 0 without end, as a cross-entropy does, or "".

    All arrays grow to 10,000 times their size, or one of them, or two that follow each other, like weights and biases.
    """
    calls, leaves = Calls(), jax.tree_util.tree_leaves_with_path(x)
    of = np.repeat(np.arange(len(leaves)), [np.size(leaf) for _, leaf in leaves])
    if len(of) != flat.size:  # complex numbers
        return "", calls
    places = range(len(leaves))
    groups = [list(places), *([i, i + 1] for i in places[:-1]), *([i] for i in places)]
    found = []
    for group in groups:
        row = np.where(np.isin(of, group), flat, 0)
        if (length := float(np.linalg.norm(row))) > 0 and (slope := float(row @ gradient) / length) < 0:
            found.append((slope, length, group, row / length))
    for _, length, group, row in sorted(found, key=lambda entry: entry[0])[:_GROUPS]:
        steps = (length * (_GROWTH - 1)).astype(gradient.dtype)
        there = np.asarray(values_along(problem, x, row[None].astype(gradient.dtype), steps), np.float64)[0]
        calls += Calls(value=len(steps))
        # A loss that is 0 from some place on, such as a hinge, passes no tiny values.
        if (np.diff(there) <= 0).all() and ((there > 0) & (there < _VANISHES * value)).any():
            return ", ".join(jax.tree_util.keystr(leaves[i][0]) or "x" for i in group), calls
    return "", calls


def revived(
    problem: Problem, x: PyTree, value: float, places: np.ndarray, radius: float, random: np.random.Generator
) -> tuple[Lower | None, Calls]:
    """A lower point where the coordinates at `places`, all of them 0, are small numbers; None if none was found.

    Near 0 the value changes like a function of degree 2, so that only the direction matters: gradient steps turn it.
    """
    size, dtype = _SMALL * radius, np.dtype(trees.real_dtype(x))
    best, least = np.zeros(trees.flat_size(x)), np.inf
    for _ in range(_TRIALS):
        v = np.zeros_like(best)
        v[places] = random.standard_normal(len(places))
        for turn in range(_TURNS):
            v /= np.linalg.norm(v)
            there, gradient, _ = first_order(problem, x, (size * v).astype(dtype))
            if float(there) < least:
                best, least = v.copy(), float(there)
            slope = np.where(np.isin(np.arange(v.size), places), np.asarray(gradient, np.float64), 0)
            slope -= (slope @ v) * v
            if not (length := float(np.linalg.norm(slope))) > 0:
                break
            v -= slope / length * 0.9**turn
    rounding = 100 * float(np.finfo(dtype).eps) * abs(value)
    found = Lower(best.astype(dtype), size, value - least) if value - least > rounding else None
    return found, Calls(gradient=_TRIALS * _TURNS)
