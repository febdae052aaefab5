"""A step size for SGD, chosen by short trials on a sample of the rows.

The curvature at the start of a network says little about its best step size, since it adapts to the steps within a few
dozen of them. The step size with the lowest loss after those is within a factor of two of the best for a long run.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple, Protocol

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PyTree

from ...core.algorithms.solver import Solver
from ...core.arrays import trees
from ...core.compilation.compiling import jit_adaptive_effort
from ...core.objectives._row_blocks import row_count
from ...core.tracing._cpu_rewrites import optimized_for_cpu
from .tuned import Tuning

__all__ = ["MIN_WIDE_NETWORK_PARAMETERS", "StepSizeTrial", "StepTuning", "find_stable_step_size", "step_size_by_trial"]

# parameters, from which a network tolerates steps beyond the stability limit of its start
MIN_WIDE_NETWORK_PARAMETERS = 10_000

_TRIAL_STEPS = 60  # of a trial; enough for a deep network to leave the plateau of its start
_TRIAL_BATCH_SIZE = 32  # rows; larger batches tolerate the step size of this one
_MAX_SAMPLE_ENTRIES = 2**21  # so that a sample of large rows takes little memory

# A step that is too long costs more than one that is too short, so the search goes much further down than up.
_MAX_DOUBLINGS = 3
_MAX_HALVINGS = 24
_MIN_FRACTION_OF_BEST = 0.9  # a decrease below this fraction of the best one is worse by more than the noise of a trial

# A trial has blown up if a loss exceeds the largest initial one by this multiple of it. A network may settle after
# that, but with dead units.
_BLOW_UP_MARGIN = 2.0
_STABILITY_STEPS = 20  # A blow-up is exponential, so it shows early.


class HasLosses(Protocol):
    """A problem with a loss for each row."""

    def losses(self, x: PyTree, batch: PyTree, /) -> Float[Array, " rows"]: ...


class StepSizeTrial(NamedTuple):
    """The chosen step size, and the number of rows whose gradients the trials took."""

    step_size: float
    num_rows_used: int


class StepTuning(Tuning):
    """A measured step size. `select_leaf` selects the leaf of the solver that it replaces."""

    step_size: Float[Array | np.ndarray, ""]
    select_leaf: Callable[..., PyTree] = eqx.field(static=True)

    def solver(self, solver: Solver) -> Solver:
        return eqx.tree_at(self.select_leaf, solver, self.step_size)


def _sample_rows(rows: PyTree) -> PyTree:
    """Put random rows on the device: at least two batches, and at most as many as a trial reads."""
    count = row_count(rows)
    rows_that_fit = _MAX_SAMPLE_ENTRIES * count // max(trees.flat_size(rows), 1)
    sample_size = np.clip(rows_that_fit, 2 * _TRIAL_BATCH_SIZE, _TRIAL_STEPS * _TRIAL_BATCH_SIZE)
    indices = np.random.default_rng(0).permutation(count)[:sample_size]
    return jax.device_put(jax.tree.map(lambda leaf: np.asarray(leaf)[indices], rows))


def _draw_batches(rows: PyTree, batch_size: int | None, steps: int) -> tuple[PyTree, Int[np.ndarray, "steps batch"]]:
    """Return a sample of the rows, and for each step a row of indices, which cycle through the sample."""
    sample = _sample_rows(rows)
    rows_per_batch = min(batch_size or _TRIAL_BATCH_SIZE, _TRIAL_BATCH_SIZE)
    return sample, np.resize(np.arange(row_count(sample), dtype=np.int32), (steps, rows_per_batch))


def find_stable_step_size(
    problem: HasLosses, x: PyTree, rows: PyTree, batch_size: int | None, default: float
) -> StepSizeTrial:
    """Keep the `default` step size unless SGD blows up with it. Then take half of the longest stable one."""
    sample, batch_indices = _draw_batches(rows, batch_size, _STABILITY_STEPS)

    def largest_loss(step_size: float) -> float:
        return float(_run_sgd(problem, x, sample, batch_indices, np.asarray(step_size, trees.real_dtype(x))).largest)

    initial_loss = largest_loss(0.0)
    if initial_loss == 0 or not math.isfinite(initial_loss):  # Such a loss gives no scale for a rise.
        return StepSizeTrial(default, batch_indices.size)

    max_loss = initial_loss + _BLOW_UP_MARGIN * abs(initial_loss)
    for halvings in range(_MAX_HALVINGS):
        step_size = default * 2.0**-halvings
        if largest_loss(step_size) <= max_loss:
            return StepSizeTrial(step_size / 2 if halvings else default, batch_indices.size * (halvings + 2))
    return StepSizeTrial(default, batch_indices.size * (_MAX_HALVINGS + 1))


def step_size_by_trial(
    problem: HasLosses,
    x: PyTree,
    rows: PyTree,
    batch_size: int | None,
    default: float,
) -> StepSizeTrial:
    """Choose the step size `default` · 2^k with which a short run of SGD from `x` lowers the loss on `rows` most.

    Return it with the number of rows that the trials have processed. If no step size lowers the loss, it is `default`.
    All trials use the same batches from a sample of the rows, and are judged by their mean loss over the second half.
    """
    sample, batch_indices = _draw_batches(rows, batch_size, _TRIAL_STEPS)
    rows_per_trial = batch_indices.size

    def loss_after_trial(step_size: float) -> float:
        losses = _run_sgd(problem, x, sample, batch_indices, np.asarray(step_size, trees.real_dtype(x)))
        loss = float(losses.late_mean)
        return loss if math.isfinite(loss) else math.inf

    # The step size 0 gives the loss at `x` on the same batches.
    initial_loss = loss_after_trial(0.0)
    if initial_loss == math.inf:
        return StepSizeTrial(default, rows_per_trial)

    decreases = _try_step_sizes(lambda step_size: initial_loss - loss_after_trial(step_size), default)
    best_step_size = max(decreases, key=lambda step_size: decreases[step_size])
    step_size = best_step_size if decreases[best_step_size] > 0 else default
    return StepSizeTrial(step_size, rows_per_trial * (len(decreases) + 1))


def _try_step_sizes(measure_decrease: Callable[[float], float], default: float) -> dict[float, float]:
    """Try multiples of the `default` step size by powers of 2, and return the loss's decrease for each one tried.

    The step size is doubled until the decrease falls clearly below the best one. If no doubling helps, it is halved in
    the same way. `measure_decrease` returns −∞ for a trial that diverges.
    """
    decreases: dict[float, float] = {}

    def is_past_the_best(step_size: float) -> bool:
        best = max(decreases.values())
        return best > 0 and decreases[step_size] < _MIN_FRACTION_OF_BEST * best

    for doublings in range(_MAX_DOUBLINGS + 1):
        step_size = default * 2.0**doublings
        decreases[step_size] = measure_decrease(step_size)
        if is_past_the_best(step_size) or decreases[step_size] == -math.inf:
            break

    has_doubling_helped = max(decreases.values()) > max(decreases[default], 0)
    if has_doubling_helped:
        return decreases

    for halvings in range(1, _MAX_HALVINGS + 1):
        step_size = default * 2.0**-halvings
        decreases[step_size] = measure_decrease(step_size)
        if is_past_the_best(step_size):
            break
    return decreases


class _TrialLosses(NamedTuple):
    late_mean: Float[Array, ""]  # over the second half of the steps
    largest: Float[Array, ""]


@jit_adaptive_effort
@optimized_for_cpu
def _run_sgd(
    problem: HasLosses,
    x: PyTree,
    rows: PyTree,
    batch_indices: Int[np.ndarray, "steps batch"],
    step_size: Float[np.ndarray, ""],
) -> _TrialLosses:
    """Run SGD from `x` on the given batches of rows, and summarize the minibatch losses."""

    def sgd_step(point: PyTree, indices: Array) -> tuple[PyTree, Array]:
        batch = jax.tree.map(lambda leaf: leaf[indices], rows)
        loss, gradient = jax.value_and_grad(lambda point: jnp.mean(problem.losses(point, batch)))(point)
        new_point = jax.tree.map(lambda leaf, g: (leaf - step_size * jnp.conj(g)).astype(leaf.dtype), point, gradient)
        return new_point, loss

    _, losses = jax.lax.scan(sgd_step, trees.drop_weak_types(x), jnp.asarray(batch_indices))
    late_mean = jnp.mean(losses[len(losses) // 2 :].astype(step_size.dtype))
    return _TrialLosses(late_mean, largest=jnp.max(jnp.where(jnp.isnan(losses), jnp.inf, losses)))
