"""Exponential time in depth: how many steps gradient descent needs to fit a product of k factors, as k grows.

For k scalars or k matrices of shape (d, d), all local minima of the objective are global:

    F(w) = ½ (p − y)²,   p = w₁ ⋯ w_k,   ∂F/∂wᵢ = (w₁ ⋯ wᵢ₋₁) (p − y) (wᵢ₊₁ ⋯ w_k)
    F(W) = ½ ‖P − Y‖²,   P = W₁ ⋯ W_k,   ∂F/∂Wᵢ = (W₁ ⋯ Wᵢ₋₁)ᵀ (P − Y) (Wᵢ₊₁ ⋯ W_k)ᵀ

But it has a plateau at p ≈ 0, which is flatter for larger k. `exponential_linear_nets` measures T(k), the number of
steps until F is within a tolerance of its minimum 0, from many random initializations at each depth.

| paper         | here                       |
|---------------|----------------------------|
| f(x)          | ½ (x − y)², y the `target` |
| k             | depth                      |
| w₁ … w_k      | `x`, of shape (k,)         |
| η             | `step_size`                |

Source: O. Shamir, *Exponential Convergence Time of Gradient Descent for One-Dimensional Deep Linear Neural
Networks*, COLT 2019 (arXiv 1809.08587): the setting of its theorems, and of its experiments with matrices.

Guarantee: from standard random initializations, and under mild assumptions on f, gradient descent needs a
number of steps that is exponential in k. This is proved for scalars. Near the identity it needs a distance from it that
shrinks with k.

Departures: f is only the squared error. Gradients are computed from the products before and after each factor, not as
p / wᵢ, which is inaccurate for wᵢ ≈ 0. "near-identity" has the variance 0.01/d at every depth. The paper has 1/(dk) or
1/(dk)², which `initial_factors` gives with a `scale` of 1/√k or 1/(k√d).

Known exactly: gradient flow keeps wᵢ² − wⱼ² constant, so the smallest factor changes fastest, and can change its sign.
If all factors are equal and the target has the opposite sign, the flow ends at w = 0 and never reaches y. With
"xavier", E log|wᵢ| = −(γ + log 2)/2 = −0.635, so a typical initial point has |p| ≈ e^{−0.635 k}, and for half of the
initial points p has the wrong sign. With "near-identity", only a negative target is slow.

Use it to test whether an optimizer, an initialization or a width has exponential time too. Methods with steps of fixed
length do not: normalized gradient descent crosses the plateau in a time that hardly grows with k. In float32 the
gradient on the plateau underflows for k above about 30. The compiled program has one operation for each factor, and
takes a second to compile for k = 8, ten for k = 64.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, Int

from ..core.algorithms.optimizer import optimizer
from ..core.algorithms.solver import Solver
from ..core.arrays import trees
from ..core.errors import (
    InputError,
    check_choice,
    check_count,
    check_counts,
    check_nonnegative,
    check_positive,
    is_traced,
)
from ..core.objectives.problem import Problem
from ..core.results._outcome import Outcome
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running.setup import as_random_key
from ..core.running.stopping import residual
from ..core.running.sweep import sweep
from ..parts._ignored import differs_from_default, warn_of_ignored_options

__all__ = ["INITIALIZATIONS", "DepthSweep", "DepthTimes", "LinearNet", "exponential_linear_nets", "initial_factors"]

INITIALIZATIONS = ("xavier", "xavier-uniform", "near-identity")

_DEFAULT_SCALE = 0.1
_DEFAULT_STEP_SIZE = 0.02
_MAX_PATH_RECORDS = 200  # enough to plot the example run


class LinearNet(Problem):
    """The loss ½ ‖w₁ ⋯ w_k − target‖² of k factors: an array of shape (k,), or (k, d, d) for matrices.

    **Arguments:** `target` — a number, or a real floating array of shape (d, d).

    **Raises:** `InputError` for any other target, or one that is not finite; and when it is evaluated, for factors of
    another shape.
    """

    target: Float[Array, ...] | Float[np.ndarray, ...]

    def __init__(self, target: float | Array | np.ndarray):
        if isinstance(target, int | float):
            target = np.asarray(target, jax.dtypes.canonicalize_dtype(float))
        if not _is_floating_array(target) or not _is_scalar_or_square(target.shape):
            raise InputError(
                "target",
                got=trees.describe_array(target),
                expected="a real number, or a floating array of shape (d, d)",
            )
        if not is_traced(target) and not np.all(np.isfinite(target)):
            raise InputError("target", got=target, expected="finite numbers")
        self.target = target

    def value(self, x: Float[Array, "k ..."]) -> Float[Array, ""]:
        product = self._prefix_products(x)[-1]
        return _half_squared_norm(self._compute_residual(product))

    def value_and_gradient(self, x: Float[Array, "k ..."]) -> tuple[Float[Array, ""], Float[Array, "k ..."]]:
        """Compute the loss ½ ‖R‖² and its gradient, for the factors x = (w₁, …, w_k).

        With the residual R = w₁ ⋯ w_k − target, the gradient with respect to wᵢ is

            (w₁ ⋯ wᵢ₋₁)ᵀ R (wᵢ₊₁ ⋯ w_k)ᵀ.
        """
        multiply = _choose_multiplication(x)

        # The prefix of wᵢ is w₁ ⋯ wᵢ₋₁, so the first prefix is the identity.
        *prefixes, product = self._prefix_products(x)
        residual = self._compute_residual(product)

        # Backpropagate the residual, to get R (wᵢ₊₁ ⋯ w_k)ᵀ for each i.
        factors_from_last_to_second = x[:0:-1]
        backpropagated = [residual]
        for factor in factors_from_last_to_second:
            backpropagated.append(multiply(backpropagated[-1], factor.T))
        backpropagated.reverse()

        gradient = [multiply(prefix.T, backward) for prefix, backward in zip(prefixes, backpropagated, strict=True)]
        return _half_squared_norm(residual), jnp.stack(gradient)

    @property
    def lower_bound(self) -> float:
        return 0.0

    def _compute_residual(self, product: Float[Array, ...]) -> Float[Array, ...]:
        return product - jnp.asarray(self.target, product.dtype)

    def _prefix_products(self, x: Float[Array, "k ..."]) -> list[Float[Array, ...]]:
        """Check the factors, and list their products w₁ ⋯ wᵢ for i = 0 … k. The first is the identity."""
        factor_shape = np.shape(self.target)
        if not _is_floating_array(x) or x.ndim == 0 or x.shape[1:] != factor_shape:
            shape_text = str(("k", *factor_shape)).replace("'", "")
            raise InputError(
                "x0", got=trees.describe_array(x), expected=f"factors: a real floating array of shape {shape_text}"
            )
        identity = jnp.eye(*factor_shape, dtype=x.dtype) if factor_shape else jnp.ones((), x.dtype)
        return list(accumulate(x, _choose_multiplication(x), initial=identity))


def _is_floating_array(value: object) -> bool:
    dtype = getattr(value, "dtype", None)
    return dtype is not None and jnp.issubdtype(dtype, jnp.floating)


def _is_scalar_or_square(shape: tuple[int, ...]) -> bool:
    return shape == () or (len(shape) == 2 and shape[0] == shape[1])


def _choose_multiplication(x: Float[Array, "k ..."]) -> Callable[[Array, Array], Array]:
    return jnp.multiply if x.ndim == 1 else functools.partial(jnp.matmul, precision="highest")


def _half_squared_norm(error: Float[Array, ...]) -> Float[Array, ""]:
    return 0.5 * jnp.sum(error * error)


def initial_factors(
    key: Array | int, depth: int, initialization: str = "xavier", *, scale: float = _DEFAULT_SCALE, width: int = 1
) -> Float[Array, "k ..."]:
    """Draw random factors in JAX's default precision, of shape (depth,), or (depth, width, width) above width 1.

    **Arguments:** `initialization` — "xavier", Gaussian with mean 0 and variance 1/width; "xavier-uniform",
    uniform with the same moments; "near-identity", the identity plus `scale` times "xavier".

    **Raises:** `InputError` for another name, and for values out of range.
    """
    check_choice("initialization", initialization, INITIALIZATIONS)
    check_count("depth", depth, 1)
    check_count("width", width, 1)
    check_nonnegative("scale", scale)
    shape = (int(depth),) if width == 1 else (int(depth), int(width), int(width))
    warn_of_ignored_options(
        f"with {initialization!r}",
        scale=initialization != "near-identity" and differs_from_default(scale, _DEFAULT_SCALE),
    )
    return _draw_factors(as_random_key(key, "the initialization"), scale, shape=shape, initialization=initialization)


@functools.partial(jax.jit, static_argnames=("shape", "initialization"))
def _draw_factors(key: Array, scale: float, *, shape: tuple[int, ...], initialization: str) -> Array:
    """Draw the factors for `initial_factors`. Each entry of the noise has the variance 1 / width."""
    are_matrices = len(shape) == 3
    deviation = 1 / math.sqrt(shape[-1]) if are_matrices else 1.0
    if initialization == "xavier-uniform":
        return deviation * jax.random.uniform(key, shape, minval=-math.sqrt(3), maxval=math.sqrt(3))
    noise = deviation * jax.random.normal(key, shape)
    if initialization == "xavier":
        return noise
    identity = jnp.eye(shape[-1]) if are_matrices else 1.0
    return identity + scale * noise


@dataclasses.dataclass(frozen=True)
class DepthTimes:
    """The runs from random initializations at one depth.

    **Fields:**
    - `steps`: the number of steps until the loss was within the tolerance; `cap` + 1 if it never was.
    - `gradient_norms`: at the end of each run. For a run that did not reach the tolerance, a small one means that it is
      on the plateau, a large one that the step size is unstable.
    - `overflowed`: the number of runs that diverged, which happens with large factors.
    """

    depth: int
    cap: int
    steps: Int[np.ndarray, " replicas"]
    gradient_norms: Float[np.ndarray, " replicas"]
    overflowed: int

    @property
    def censored(self) -> float:
        """The fraction of the runs that stayed finite and did not reach the tolerance."""
        return (int(np.sum(self.steps > self.cap)) - self.overflowed) / len(self.steps)

    @property
    def median(self) -> float:
        """The median number of steps; runs that did not reach the tolerance count as infinite."""
        return self.quantile(0.5)

    @property
    def quartiles(self) -> tuple[float, float]:
        """The first and third quartile of the number of steps; unfinished runs count as infinite."""
        return self.quantile(0.25), self.quantile(0.75)

    def quantile(self, share: float) -> float:
        """Compute a quantile of the number of steps, as the mean of the two nearest order statistics."""
        times = np.sort(np.where(self.steps <= self.cap, self.steps, np.inf))
        rank = share * (len(times) - 1)
        return float(times[math.floor(rank)] + times[math.ceil(rank)]) / 2


@dataclasses.dataclass(frozen=True)
class DepthSweep(Outcome):
    """How the number of steps grows with the depth.

    **Fields:**
    - `rows`: the results for each depth, in the given order.
    - `path`: the history of one run, with the median number of steps at the last depth: arrays `"step"`, `"value"` and
      `"gradient_norm"`, with the initial point and at most 200 more records.
    """

    rows: tuple[DepthTimes, ...]
    path: Mapping[str, np.ndarray]

    def __str__(self) -> str:
        lines = ["depth    median  quartiles          censored  overflowed"]
        for row in self.rows:
            low, high = row.quartiles
            lines.append(
                f"{row.depth:5d}  {row.median:8g}  {low:8g} {high:8g}  {row.censored:8.1%}  {row.overflowed:10d}"
            )
        return "\n".join(lines)


def exponential_linear_nets(
    depths: Sequence[int],
    initialization: str = "xavier",
    *,
    key: Array | int,
    target: float = 1.0,
    solver: Solver | None = None,
    step_size: float = _DEFAULT_STEP_SIZE,
    tolerance: float = 1e-2,
    steps: int = 60_000,
    replicas: int = 100,
    scale: float = _DEFAULT_SCALE,
    width: int = 1,
) -> DepthSweep:
    """Count the steps needed to fit a product of factors, for each of several depths (Shamir 2019).

    The loss is ½ ‖w₁ ⋯ w_k − y‖². The factors wᵢ are numbers, or square matrices of the size `width`.

    **Arguments:**
    - `depths`: the numbers of factors k, each at least 1; one program is compiled for each.
    - `initialization`, `scale`, `width`: as for `initial_factors`.
    - `key`: a JAX PRNG key or an integer seed. The initial points for a depth do not depend on the other depths.
    - `target`: the number y. For matrices, the product is fitted to y times the identity. At an odd width, the
      determinant of that matrix has the sign of y.
    - `solver`: any solver, instead of gradient descent with `step_size`.
    - `tolerance`: the loss at which a run ends; `steps`: the maximum number of steps.
    - `replicas`: the number of random initializations for each depth.

    **Returns:** a `DepthSweep`.

    **Raises:** `InputError` for arguments that cannot be used.

    **Example:** The median number of steps that gradient descent needs at three depths.

    ```pycon
    >>> import fallline as fl
    >>> sweep = fl.landscape.exponential_linear_nets([2, 6, 10], key=0)
    >>> for row in sweep.rows:
    ...     print(f"depth {row.depth}: {row.median:.0f} steps")
    depth 2: 62 steps
    depth 6: 119 steps
    depth 10: 479 steps
    ```
    """
    check_counts("depths", depths, 1)
    check_choice("initialization", initialization, INITIALIZATIONS)
    check_positive("step_size", step_size)
    check_positive("tolerance", tolerance)
    check_count("steps", steps, 1)
    check_count("replicas", replicas, 1)
    check_nonnegative("scale", scale)
    check_count("width", width, 1)
    max_steps = int(steps)
    key = as_random_key(key, "the initialization")
    problem = _make_problem(target, int(width))
    is_step_size_ignored = solver is not None and differs_from_default(step_size, _DEFAULT_STEP_SIZE)
    warn_of_ignored_options("with a `solver`", step_size=is_step_size_ignored)
    if solver is None:
        solver = optimizer(optax.sgd, learning_rate=step_size)

    def run_keys(depth: int) -> Array:
        """Return one key for each random initialization at this depth."""
        return jax.random.split(jax.random.fold_in(key, depth), int(replicas))

    def initializer(depth: int) -> Callable[[Array], Array]:
        return functools.partial(initial_factors, depth=depth, initialization=initialization, scale=scale, width=width)

    stop_at_tolerance = residual(tolerance)
    rows = []
    for depth in map(int, depths):
        runs = sweep(
            problem, initializer(depth), solver, run_keys(depth), stop=stop_at_tolerance, steps=max_steps, record=()
        )
        rows.append(_summarize_runs(runs, depth, max_steps, tolerance))

    last_row = rows[-1]
    steps_by_run = last_row.steps
    median_index = _find_median_index(steps_by_run)
    median_key = run_keys(last_row.depth)[median_index : median_index + 1]
    median_steps = min(int(steps_by_run[median_index]), max_steps)
    record_interval = max(1, math.ceil(median_steps / _MAX_PATH_RECORDS))
    median_run = sweep(
        problem,
        initializer(last_row.depth),
        solver,
        median_key,
        stop=stop_at_tolerance,
        steps=median_steps,
        every=record_interval,
    )
    return DepthSweep(rows=tuple(rows), path=_history_of_first_run(median_run))


def _find_median_index(values: np.ndarray) -> int:
    """Return the index of the median. With an even number of values, choose the lower of the two middle values."""
    order = np.argsort(values, kind="stable")
    return int(order[(len(values) - 1) // 2])


def _make_problem(target: float, width: int) -> LinearNet:
    """Build the problem whose target is a number, or that number times the identity matrix of this width."""
    scalar_problem = LinearNet(target)
    if np.shape(scalar_problem.target) != ():
        raise InputError("target", got=trees.describe_array(scalar_problem.target), expected="a number")
    if width == 1:
        return scalar_problem
    return LinearNet(scalar_problem.target * np.eye(width, dtype=scalar_problem.target.dtype))


def _summarize_runs(runs: Solution, depth: int, max_steps: int, tolerance: float) -> DepthTimes:
    """Read the step counts from a batch of runs. A run that missed the tolerance counts as `max_steps` + 1."""
    endings = np.asarray(runs.status.code)
    if np.any(endings == Ending.INTERRUPTED):
        raise KeyboardInterrupt
    has_converged = np.asarray(runs.value) <= tolerance
    return DepthTimes(
        depth=depth,
        cap=max_steps,
        steps=np.where(has_converged, np.asarray(runs.steps), max_steps + 1),
        gradient_norms=np.asarray(runs.gradient_norm),
        overflowed=int(np.sum(endings == Ending.DIVERGED)),
    )


def _history_of_first_run(runs: Solution) -> dict[str, np.ndarray]:
    """Select the first run's records from a sweep. All runs share the column "step"."""
    history = {name: np.asarray(column) for name, column in runs.history.items()}
    return {name: column if name == "step" else column[0] for name, column in history.items()}
