"""Adversarial examples by projected gradient ascent (PGD) within a ball, on any loss of the inputs.

From z₀ = x, or from random points of the ball, each step goes up the gradient g of the row's own loss and back into
the ball B of radius ε and into the box of allowed inputs:

    z ← box(B(z + a d)),    d = sign g for p = ∞,   g/‖g‖₂ for p = 2

and the worst point that a row has met on the whole way is kept. The lengths are a = ε (t + 1)^(−3/4) at step t. They do
not depend on the number of steps, so more steps go the same way further: their result is never less bad.

For p = ∞ box(B(z)) is the projection on both sets. For p = 2 it lies in both, but there may be nearer points to z.

Source: A. Madry, A. Makelov, L. Schmidt, D. Tsipras and A. Vladu, *Towards Deep Learning Models Resistant to
Adversarial Attacks*, ICLR 2018 (arXiv 1706.06083), Section 2, with a constant length a. The falling lengths are ours;
on networks for digits they find losses as high as 2.5 ε/steps.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike, Float, PyTree

from ..core.arrays import _arrays as arrays
from ..core.arrays import trees
from ..core.arrays.inputs import as_floats, detached
from ..core.compilation.compiling import jit_adaptive_effort
from ..core.errors import InputError, check_count, check_nonnegative, is_traced
from ..core.models._torch_gradients import compute_gradients
from ..core.models.tensors import import_torch, is_tensor, promote_to_float32
from ..core.running.setup import as_random_key
from .generators import generator
from .sampling import uniform_ball

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

__all__ = ["box_of", "worst_inputs"]

# Step t has the length radius / (t + 1)^0.75. The sum of the lengths is infinite, so that no start is too far away, and
# that of their squares is finite.
_DECAY_EXPONENT = 0.75


class _WorstInputs(NamedTuple):
    """For each row, the input with the highest loss so far, and that loss."""

    inputs: Array
    losses: Array


def worst_inputs(
    loss: Callable[[Array], Array],
    x: Float[Array | np.ndarray, "rows ..."],
    radius: ArrayLike,
    p: float = math.inf,
    *,
    steps: int = 40,
    step_size: ArrayLike | None = None,
    lower: ArrayLike | None = None,
    upper: ArrayLike | None = None,
    key: Array | int | None = None,
    starts: int = 1,
) -> tuple[Float[Array, "rows ..."], Float[Array, " rows"]]:
    """Search the ball around each row of x for the input with the highest loss. Return these inputs and their losses.

    The search can be used inside `jit`, `vmap` and a loss that is differentiated. Its result counts as a constant.

    Each step costs one gradient, and each start costs one more evaluation of the loss. With a `key`, the loss is also
    evaluated once at x. Besides the model, the search stores a few arrays as large as x. Their number does not grow
    with `steps` or `starts`.

    Without `jit`, a second call with the same `loss` compiles nothing. If `loss` is an Equinox module or a
    `jax.tree_util.Partial`, this holds even when the arrays in it have changed.

    **Arguments:**
    - `loss`: maps inputs of the shape of x to one number for each row, which depends on that row alone. To favor
      certain inputs, such as misclassified ones, add a large constant to their loss. The gradient stays the same.
    - `radius`: a number, or one number for each row.
    - `p`: the norm, 2 or infinity. All axes but the first belong to a row.
    - `step_size`: a constant length of the steps, a number or one for each row. By default the lengths fall.
    - `lower`, `upper`: bounds on the inputs, numbers or arrays that broadcast with x, which lies between them.
    - `key`: a key of `jax.random`, or a seed. With a key, the search starts at random points, and x itself is tried
      too. Without a key, the search starts at x.
    - `starts`: the number of random starts, one after another.

    If every evaluation of a row gives NaN, the row is returned unchanged, with the loss NaN.

    **Raises:** `InputError` for numbers out of range, for x outside of the bounds, and for a loss of another shape.
    """
    if not callable(loss):
        raise InputError("loss", got=repr(loss), expected="a function from inputs to one number for each row")
    if not isinstance(p, int | float) or p not in (2, math.inf):
        raise InputError("p", got=repr(p), expected="2 or infinity: the attack has no projection for others")
    check_count("steps", steps, 1)
    check_count("starts", starts, 1)
    x = jnp.asarray(as_floats("x", x, "real numbers, an input in each row"))
    if x.ndim == 0:
        raise InputError("x", got=trees.describe_array(x), expected="an input in each row")

    radius = _as_length_per_row("radius", radius, x)
    if step_size is not None:
        step_size = _as_length_per_row("step_size", step_size, x)
    has_bounds = lower is not None or upper is not None
    box = _as_box_around(x, lower, upper) if has_bounds else None
    if key is not None or starts != 1:  # several starts are random, and need a key
        key = as_random_key(key, "a start at a random point")
    return _run_pgd_attack(loss, x, radius, step_size, box, key, jnp.asarray(steps), jnp.asarray(starts), p)


def _as_length_per_row(argument: str, value: ArrayLike, x: Array) -> Array:
    """Check a nonnegative number, or one for each row of x, and return it in a shape that broadcasts with x."""
    is_one_number = not isinstance(value, list | tuple) and np.ndim(value) == 0
    if is_one_number:
        check_nonnegative(argument, value)
        return jnp.asarray(detached(value), x.dtype)

    expected = f"a number of at least 0, or one for each of the {len(x)} rows"
    lengths = as_floats(argument, value, expected, ndim=1)
    if len(lengths) != len(x) or (not is_traced(lengths) and np.min(lengths) < 0):
        raise InputError(argument, got=trees.describe_array(lengths), expected=expected)
    return _expand_to_rows(jnp.asarray(lengths, x.dtype), x)


def _expand_to_rows(values: PyTree, x: PyTree) -> PyTree:
    """Reshape one value for each row of x, so that it broadcasts with x."""
    return values.reshape(-1, *[1] * (x.ndim - 1))


def box_of(lower: ArrayLike | None, upper: ArrayLike | None) -> tuple[Array, Array]:
    """Return the box (lower, upper) as float arrays, with −∞ or ∞ for a missing bound.

    **Raises:** `InputError` if no number lies between the smallest lower bound and the largest upper bound. The bounds
    are not compared entry by entry.
    """
    low = as_floats("lower", -math.inf if lower is None else lower, "a number or an array", requires_finite=False)
    high = as_floats("upper", math.inf if upper is None else upper, "a number or an array", requires_finite=False)
    if is_traced((low, high)):
        return low, high

    smallest_lower = np.min(low)
    largest_upper = np.max(high)
    contains_a_number = smallest_lower <= largest_upper and smallest_lower < math.inf and largest_upper > -math.inf
    if not contains_a_number:
        raise InputError(
            "lower", got=trees.describe_array(low) if np.ndim(low) else low, expected="bounds of at most `upper`"
        )
    return low, high


def default_step_length(radius: Array | float, t: Array | int) -> Array | float:
    """Return the default length of step t, counted from 0."""
    return radius / (t + 1.0) ** _DECAY_EXPONENT


def check_bound_shape(name: str, bound: Array | np.ndarray, shape: tuple[int, ...]) -> None:
    """Raise `InputError` for a bound that does not broadcast to the shape of the inputs."""
    trailing_axes = zip(reversed(bound.shape), reversed(shape), strict=False)
    broadcasts = bound.ndim <= len(shape) and all(length in (1, target) for length, target in trailing_axes)
    if not broadcasts:
        expected = f"a number, or an array that broadcasts to the shape {shape} of the inputs"
        raise InputError(name, got=trees.describe_array(bound), expected=expected)


def _as_box_around(x: Array, lower: ArrayLike | None, upper: ArrayLike | None) -> tuple[Array, Array]:
    """Convert bounds to the dtype of x, and check that they broadcast with x and contain it."""
    low, high = (jnp.asarray(bound, x.dtype) for bound in box_of(lower, upper))
    check_bound_shape("lower", low, x.shape)
    check_bound_shape("upper", high, x.shape)
    if not is_traced((low, high, x)) and not bool(jnp.all((low <= x) & (x <= high))):
        raise InputError(
            "x", got=f"values from {jnp.min(x):g} to {jnp.max(x):g}", expected="values between `lower` and `upper`"
        )
    return low, high


@jit_adaptive_effort
def _run_pgd_attack(
    loss: Callable[[Array], Array],
    x: Array,
    radius: Array,
    step_size: Array | None,
    box: tuple[Array, Array] | None,
    key: Array | None,
    steps: Array,
    starts: Array,
    p: float,
) -> tuple[Array, Array]:
    """Maximize each row's loss by projected gradient ascent, and return the worst inputs and their losses.

    The worst input of a row is the one with the highest loss that was seen.

    **Arguments:**
    - `radius`, `p`: the inputs stay within this distance of the rows of `x`, in the `p`-norm.
    - `step_size`: the length of each step, or None for falling lengths.
    - `box`: optional bounds (lower, upper) on the inputs.
    - `key`: draws a random initial point for each run. Without a key, a run begins at `x`.
    - `steps`: the number of steps in a run.
    - `starts`: the number of runs.
    """
    # Stop the gradient at the arrays that the loss captures too, so that the result is a constant for the caller.
    converted_loss, captured = jax.closure_convert(loss, x)
    x, captured = jax.lax.stop_gradient((x, captured))

    def row_losses(z: Array) -> Array:
        return converted_loss(z, *captured)

    output = jax.eval_shape(converted_loss, x, *captured)
    if getattr(output, "shape", None) != x.shape[:1]:
        raise InputError("loss", got=trees.describe_array(output), expected=f"one number for each of the {len(x)} rows")

    def make_feasible(z: Array) -> Array:
        center = x.astype(trees.real_dtype(x))  # in at least 32 bits
        return _round_toward(_project(z, center, radius, box, p), x)

    def ascend(t: Array, carry: tuple[Array, _WorstInputs]) -> tuple[Array, _WorstInputs]:
        z, worst = carry

        # Each row's loss depends on that row alone, so one pullback of ones gives the gradients of all rows.
        losses, pullback = jax.vjp(row_losses, z)
        (gradient,) = pullback(jnp.ones_like(losses))
        next_z = make_feasible(z + _ascent_step(gradient, t, radius, step_size, p))
        return next_z, _update_worst(worst, z, losses)

    def run_from_start(index: Array, worst: _WorstInputs) -> _WorstInputs:
        z = x
        if key is not None:
            z = make_feasible(x + radius * _draw_unit_ball(jax.random.fold_in(key, index), x, p))
        z, worst = jax.lax.fori_loop(0, steps, ascend, (z, worst))
        return _update_worst(worst, z, row_losses(z))

    # NaN marks a loss as unknown. Without a key, the first step evaluates x anyway, so x needs no evaluation here.
    initial_losses = jnp.full(output.shape, jnp.nan, output.dtype) if key is None else row_losses(x)
    worst = jax.lax.fori_loop(0, starts, run_from_start, _WorstInputs(x, initial_losses))
    return worst.inputs, worst.losses


def _draw_unit_ball(key: Array, x: Array, p: float) -> Array:
    """Draw a uniform point of the unit ball of the p-norm for each row of x."""
    if p == math.inf:
        return jax.random.uniform(key, x.shape, x.dtype, -1, 1)
    return jax.vmap(lambda key, row: uniform_ball(key, row, 1))(jax.random.split(key, len(x)), x)


def _update_worst(worst: _WorstInputs, z: Array, losses: Array) -> _WorstInputs:
    """Take over the rows of z whose loss is higher than the worst so far. Any number counts as higher than NaN."""
    is_worse = ~(losses <= worst.losses) & ~jnp.isnan(losses)
    inputs = jax.lax.cond(
        jnp.any(is_worse),  # the branch often saves a pass over the batch
        lambda: jnp.where(_expand_to_rows(is_worse, z), z, worst.inputs),
        lambda: worst.inputs,
    )
    return _WorstInputs(inputs, jnp.where(is_worse, losses, worst.losses))


def pgd_attack_torch(
    loss: Callable[[Tensor], Tensor],
    x: Tensor,
    radius: float,
    p: float,
    steps: int,
    step_size: float | None,
    box: tuple[Tensor, Tensor] | None,
    *,
    start: Tensor | None = None,
) -> Tensor:
    """Maximize each row's loss by projected gradient ascent in PyTorch, and return the worst inputs.

    The worst input of a row is the one with the highest loss that was seen. If the loss is a mean over the rows, the
    worst whole batch is returned. All tensors stay on the device of x.

    **Arguments:**
    - `radius`, `p`: the inputs stay within this distance of the rows of `x`, in the `p`-norm.
    - `step_size`: the length of each of the `steps`. With None, the steps get shorter as the ascent goes on.
    - `box`: optional bounds (lower, upper) on the inputs.
    - `start`: an offset in the unit ball, so that the ascent begins at x + radius · `start`. By default the offset is
      random, and x itself is tried too.
    """
    torch = import_torch()
    original = x.detach()
    x = promote_to_float32(original)  # In 16 bits, short steps would be lost.
    low = x - radius
    high = x + radius
    if box:
        box_lower, box_upper = box
        low = low.maximum(box_lower)
        high = high.minimum(box_upper)

    def make_feasible(z: Tensor) -> Tensor:
        """Move z into the ball and the box. For p = ∞, the clamp does both."""
        # Project on the ball alone, since the clamp applies the box afterward.
        in_ball = z if p == math.inf else _project(z, x, radius, box=None, p=p)
        return in_ball.clamp(low, high)

    offset = draw_in_ball(x, p) if start is None else start
    z = make_feasible(x + radius * offset)

    # Without `start`, x itself is the first candidate. With `start`, the loss −∞ lets any point replace x.
    worst_inputs = original
    worst_losses = loss(original).detach() if start is None else x.new_tensor(-math.inf)
    for t in range(steps + 1):
        candidate = _round_toward(z, original)
        with torch.set_grad_enabled(t < steps):  # the last pass only evaluates the final point
            variable = candidate.detach().requires_grad_()
            losses = loss(variable)

        has_higher_loss = losses > worst_losses
        is_scalar_on_cpu = has_higher_loss.ndim == 0 and x.device.type == "cpu"

        # Usually, `where` selects the rows. A single flag on the CPU uses a Python `if` instead, which saves a pass
        # over the batch. On a GPU, that `if` would have to wait for the device.
        if not is_scalar_on_cpu:
            worst_inputs = torch.where(_expand_to_rows(has_higher_loss, x), candidate, worst_inputs)
        elif has_higher_loss:
            worst_inputs = candidate
        worst_losses = losses.detach().fmax(worst_losses)

        if not losses.requires_grad:  # in the last pass, or if the loss is constant
            break
        (gradient,) = compute_gradients(losses, [variable], by_row=True)
        z = make_feasible(z + _ascent_step(gradient, t, radius, step_size, p))
    return worst_inputs


def draw_in_ball(x: Tensor, p: float, key: Array | int | None = None) -> Tensor:
    """Draw a uniform point of the unit ball for each row of a tensor; without a key, by PyTorch's global generator."""
    torch_generator = None
    if key is not None:
        seed = int(generator(key, "a random start").integers(2**62))
        torch_generator = import_torch().Generator(x.device).manual_seed(seed)
    if p == math.inf:
        return x.new_empty(x.shape).uniform_(-1, 1, generator=torch_generator)

    lengths = x.new_empty(len(x)).uniform_(generator=torch_generator) ** (1 / x[0].numel())
    directions = _normalize_rows(x.new_empty(x.shape).normal_(generator=torch_generator))
    return _expand_to_rows(lengths, x) * directions


def _project(z: PyTree, x: PyTree, radius: Array | float, box: PyTree, p: float) -> PyTree:
    """Project each row of z on the ball around that row of x, and then clip it to the box, if there is one."""
    xp = arrays.array_namespace(x)
    if p == math.inf:
        z = xp.clip(z, x - radius, x + radius)
    else:
        offset = z - x
        distance = xp.clip(_row_norms(offset), min=xp.finfo(x.dtype).tiny)
        z = x + offset * xp.clip(radius / distance, max=1)
    return z if box is None else xp.clip(z, *box)


def _round_toward(z: PyTree, x: PyTree) -> PyTree:
    """Round z to the dtype of x so that no entry moves away from x. The nearest number may lie outside the ball."""
    if z.dtype == x.dtype:
        return z
    xp = arrays.array_namespace(x)
    nearest = z.to(x.dtype) if is_tensor(z) else z.astype(x.dtype)
    is_farther = xp.where(z > x, nearest > z, nearest < z)
    return xp.where(is_farther, xp.nextafter(nearest, x), nearest)


def _ascent_step(
    gradient: PyTree, t: Array | int, radius: Array | float, step_size: Array | float | None, p: float
) -> PyTree:
    """Return step t of the ascent: its length times the direction of steepest ascent in the p-norm."""
    length = default_step_length(radius, t) if step_size is None else step_size
    if p == math.inf:
        return length * arrays.array_namespace(gradient).sign(gradient)
    return length * _normalize_rows(gradient)


def _reduce_rows(reduce: Callable[..., Array], rows: Array) -> Array:
    """Reduce over all axes but the first, and keep them with length 1."""
    if rows.ndim == 1:
        return rows  # PyTorch would read an empty tuple of axes as all axes
    return reduce(rows, axis=tuple(range(1, rows.ndim)), keepdims=True)


def _row_norms(rows: Array) -> Array:
    xp = arrays.array_namespace(rows)
    return xp.sqrt(_reduce_rows(xp.sum, rows**2))


def _normalize_rows(rows: PyTree) -> PyTree:
    """Scale each row to norm 1. Rows of zeros stay as they are."""
    xp = arrays.array_namespace(rows)
    # Divide by the largest entry first, since the squares of small gradients would underflow.
    largest = _reduce_rows(xp.amax, abs(rows))
    rows = rows / xp.where(largest > 0, largest, 1)
    return rows / xp.clip(_row_norms(rows), min=1)
