"""A transport plan with few entries in each of its sparse lines, which are its columns or else its rows."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays._arrays import array_namespace
from ..core.arrays.memory import check_fits_in_memory
from ..core.compilation.compiling import jit_run_once
from ..core.errors import InputError, is_traced
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..core.running._job import termination_from_flags
from ..parts.endings import converged_if, flag
from .blocks import map_score_blocks
from .cost import Cost, Distances
from .cost_range import (
    BLURRED_PLAN_WARNING,
    EXTREME_RANGE_RATIO,
    estimate_typical_range,
    independent_plan_cost,
    is_concrete,
)
from .plan import check_per_target

if TYPE_CHECKING:
    from scipy.sparse import csr_array

__all__ = ["SparsePlan", "distribute_masses", "gather_costs"]

_TOLERANCE = 1e-2  # up to this relative error a plan meets its marginals, and its value meets its bound
_MAX_RELATIVE_GAP = 0.05  # of a success, as a fraction of what the plan saves on the independent plan


def distribute_masses(
    scores: Float[Array, "p k"], masses: Float[Array, " p"], gamma: float | Array
) -> Float[Array, "p k"]:
    """Divide each mass by its row of descending scores s: maximize s·t − (γ/2)‖t‖² over t ≥ 0 that add up to it.

    t = max(s − τ, 0)/γ, and τ is the largest of the thresholds that the first 1, 2, … scores alone would have.
    The arguments may also be tensors of PyTorch.
    """
    scores = scores - scores[:, :1]  # smaller numbers, smaller rounding errors
    xp = array_namespace(scores)
    sizes = xp.arange(1, scores.shape[1] + 1, dtype=scores.dtype, device=None if xp is jnp else scores.device)
    thresholds = (xp.cumsum(scores, axis=1) - gamma * masses[:, None]) / sizes
    return xp.clip(scores - xp.amax(thresholds, axis=1, keepdims=True), min=0) / gamma


@jit_run_once
def gather_costs(lines: Cost, entry_indices: Int[Array, "p k"]) -> Float[Array, "p k"]:
    """Look up the costs at some indices in each line."""

    def look_up(scores: Array, _: Array, indices: Array) -> tuple[Array, None]:
        return -jnp.take_along_axis(scores, indices, axis=1), None

    return map_score_blocks(lines, jnp.zeros(lines.shape[1], lines.scale.dtype), look_up, entry_indices)[0]


class SparsePlan(eqx.Module, Result):
    """A matrix of shape (n, m) with at most k entries in each line; the lines are its columns, or its rows.

    **Fields:**
    - `entries`, `places`: the entries of each line and their indices in it, of shape (lines, k); `prices`, their costs.
    - `masses`, `sums`: what each line, and each row or column across, should add up to. In an unbalanced problem they
      are what its solution has, and `penalty` is what it pays for the difference.
    - `potentials`: α, one for each place in a line; `gamma`, in units of the costs.
    - `bound`: no plan with at most k entries in a line has a lower `value`.
    - `dual_error`: the marginal error of the plan that belongs to this bound. Where it is 0, that one is returned, and
      it is the best of all.
    - `steps`: of the solver for the bound; `interrupted`, whether that was stopped; `out_of_time`, by `seconds`.

    It is a `Result` whose `x` is the dense matrix. It is a success if it meets its marginals, its `gap` is a small part
    of what it saves on the independent plan, and no extreme costs have blurred it at the default γ.
    """

    lines: Cost
    entries: Float[Array, "lines k"]
    places: Int[Array, "lines k"]
    prices: Float[Array, "lines k"]
    masses: Float[Array, " lines"]
    sums: Float[Array, " others"]
    potentials: Float[Array, " others"]
    gamma: Float[Array, ""]
    penalty: Float[Array, ""]
    bound: Float[Array, ""]
    dual_error: Float[Array, ""]
    steps: Int[Array, ""]
    by_rows: bool = eqx.field(static=True)
    has_default_gamma: bool = eqx.field(static=True, default=False)
    unscaled: tuple[str, ...] = eqx.field(static=True, default=())
    interrupted: bool = eqx.field(static=True, default=False)
    out_of_time: bool = eqx.field(static=True, default=False, kw_only=True)

    @property
    def x(self) -> Float[Array, "n m"]:
        return self.dense()

    @property
    def status(self) -> Status:
        is_feasible, is_optimal, _ = self._assess()
        otherwise = termination_from_flags(self.interrupted, self.out_of_time) or Ending.UNCERTIFIED
        return converged_if("sparsity_constrained_ot", is_feasible & is_optimal, self.steps, otherwise)

    @property
    def success(self) -> Any:
        is_feasible, is_optimal, is_nearly_optimal = self._assess()
        return False if self._is_blurred else flag(is_feasible & (is_optimal | is_nearly_optimal))

    @property
    def warnings(self) -> tuple[str, ...]:
        return (*self.unscaled, BLURRED_PLAN_WARNING.format("gamma")) if self._is_blurred else self.unscaled

    @property
    def quality(self) -> Quality | None:
        if not is_concrete(self.lines):
            return None
        baseline = independent_plan_cost(self.lines, self.masses, self.sums)
        return Quality("cost", float(self.cost), float(baseline), "the independent plan")

    def _assess(self) -> tuple[Array, Array, Array]:
        """Return whether the marginals are met, the value is at its bound, and it is near it; also for a batch."""
        if np.ndim(self.gamma):
            return jax.vmap(lambda plan: plan._assess())(self)
        saving = independent_plan_cost(self.lines, self.masses, self.sums) - self.cost
        is_feasible = self.marginal_error <= _TOLERANCE
        is_optimal = self.gap <= _TOLERANCE * jnp.abs(self.value)
        return is_feasible, is_optimal, self.gap <= _MAX_RELATIVE_GAP * saving

    @property
    def _is_blurred(self) -> bool:
        """Whether extreme costs have left the default γ far too large for the usual costs."""
        if not (self.has_default_gamma and is_concrete(self.lines)):
            return False
        return (
            0
            < 1.1 * EXTREME_RANGE_RATIO * estimate_typical_range(self.lines)
            < float(self.gamma * jnp.sum(self.masses))
        )

    @property
    def shape(self) -> tuple[int, int]:
        line_count, line_length = self.lines.shape
        return (line_count, line_length) if self.by_rows else (line_length, line_count)

    @property
    def T(self) -> SparsePlan:
        """The plan from the targets to the sources."""
        return dataclasses.replace(self, by_rows=not self.by_rows)

    @property
    def cost(self) -> Float[Array, ""]:
        """⟨P, C⟩, what the transport costs."""
        return jnp.sum(self.entries * self.prices)

    @property
    def value(self) -> Float[Array, ""]:
        """⟨P, C⟩ + (γ/2) Σ P_ij², and the penalty. Its derivative in the costs is P."""
        return self.cost + self.gamma / 2 * jnp.sum(self.entries**2) + self.penalty

    @property
    def gap(self) -> Float[Array, ""]:
        """`value` − `bound`: how far the plan is at most from the best one, if its `marginal_error` is small."""
        return self.value - self.bound

    @property
    def marginal_error(self) -> Float[Array, ""]:
        """How far the marginals are from their targets, as a fraction of the total mass."""
        sums = jnp.zeros_like(self.sums).at[self.places].add(self.entries)
        line_error = jnp.sum(jnp.abs(jnp.sum(self.entries, axis=1) - self.masses))
        return (line_error + jnp.sum(jnp.abs(sums - self.sums))) / jnp.sum(self.masses)

    def apply(self, w: ArrayLike) -> Float[Array, "n ..."]:
        """Compute P w, for `w` of shape (m,) or (m, p). `plan.T.apply` multiplies by the transposed plan."""
        w = check_per_target("w", w, self.shape[1], self.entries.dtype)
        entries = self.entries.reshape(*self.entries.shape, *[1] * (w.ndim - 1))
        if self.by_rows:
            return jnp.sum(entries * w[self.places], axis=1)
        return jnp.zeros((self.shape[0], *w.shape[1:]), w.dtype).at[self.places].add(entries * w[:, None])

    def move(self, x: ArrayLike | None = None, *, targets: ArrayLike | None = None) -> Float[Array, "n ..."]:
        """Compute where each source goes: the mean of the target points, weighted by the source's row of the plan.

        A source whose row is empty goes to its cheapest target.

        **Arguments:**
        - `x`, of shape (p, d): new source points to move instead. Each goes to at most as many targets as a row of the
          plan has entries. The plan must have been computed from two point clouds, with its rows as the sparse side.
        - `targets`, of shape (m, ...): values to average instead of the target points, such as their colors or labels.
        """
        # If the plan's columns are sparse, the stored costs are transposed. Orient them to have a row for each source.
        stored_costs = self.lines
        costs = stored_costs if self.by_rows else stored_costs.T
        if targets is None:
            if not isinstance(costs, Distances):
                raise InputError(
                    "targets", got=None, expected="an array of shape (m, ...), for a plan of a matrix of costs"
                )
            targets = costs.y
        values = check_per_target("targets", targets, self.shape[1], self.entries.dtype)

        if x is None:
            return self._average_over_rows(costs, values)

        if not (self.by_rows and isinstance(costs, Distances)):
            raise InputError(
                "x", got=trees.describe_array(x), expected="None, unless the plan is between points, with sparse rows"
            )

        # Build a row of the plan for each new point: find its best scores, potential − cost, and spread the mass 1 over
        # them. How evenly a row spreads depends on the regularization γ times its mass. So γ is multiplied by the mean
        # mass of the plan's rows.
        scores, indices = costs.with_sources(x).largest(self.potentials, self.entries.shape[1])
        weights = distribute_masses(scores, jnp.ones(len(scores), scores.dtype), self.gamma * jnp.mean(self.masses))
        return jnp.einsum("pk,pk...->p...", weights, values[indices])

    def _average_over_rows(self, costs: Cost, values: Array) -> Array:
        """Return, for each source, the mean of the targets' `values`, weighted by the source's row of the plan.

        `costs` has a row for each source. A source whose row is empty gets the value of its cheapest target instead.
        """
        n, m = self.shape
        row_sums = self.apply(jnp.ones(m, self.entries.dtype))

        # The values may have trailing axes, against which one number for each source must broadcast.
        per_source_shape = (n,) + (1,) * (values.ndim - 1)
        is_empty = (row_sums <= 0).reshape(per_source_shape)

        def take_cheapest() -> Array:
            """Return the value of each source's cheapest target."""
            # `largest` ranks the targets by potential − cost, so with potentials of 0 the cheapest comes first.
            zero_potentials = jnp.zeros(m, row_sums.dtype)
            _, ranked_targets = costs.largest(zero_potentials, 1)
            return values[ranked_targets[:, 0]]

        # The pass over all costs is made only if a row needs it.
        fallback = jax.lax.cond(
            jnp.any(is_empty), take_cheapest, lambda: jnp.zeros((n, *values.shape[1:]), row_sums.dtype)
        )
        averages = self.apply(values) / jnp.where(row_sums > 0, row_sums, 1).reshape(per_source_shape)
        return jnp.where(is_empty, fallback, averages)

    def sparse(self) -> csr_array:
        """Return the plan as a SciPy sparse array of shape (n, m)."""
        import scipy.sparse  # here, because the import takes a quarter of a second

        if is_traced(self):
            raise InputError(
                "plan", got="one inside jit", expected="one outside; inside there are `entries` and `places`"
            )
        entries = np.asarray(self.entries)
        lines, slots = np.nonzero(entries)
        indices = np.asarray(self.places)[lines, slots]
        coordinates = (lines, indices) if self.by_rows else (indices, lines)
        return scipy.sparse.coo_array((entries[lines, slots], coordinates), self.shape).tocsr()

    def dense(self) -> Float[Array, "n m"]:
        """Compute the whole matrix.

        **Raises:** `InputError` where it is larger than the memory.
        """
        n, m = self.shape
        check_fits_in_memory(
            "dense", f"a plan of {n} x {m}", n * m * self.entries.dtype.itemsize, "use apply or sparse"
        )
        return _to_dense(self.entries, self.places, self.lines.shape, self.by_rows)

    def __str__(self) -> str:
        """Describe the plan's shape and cost, and either its violation of the marginals or its optimality gap."""
        n, m = self.shape
        k = self.entries.shape[1]
        sparse_side = "row" if self.by_rows else "column"
        heading = f"plan of {n} x {m} with at most {k} entries in a {sparse_side}: cost {float(self.cost):.6g}"

        error = float(self.marginal_error)
        if error > _TOLERANCE:
            return self.summary(f"{heading}, but {error:.2g} of the mass is not where it should be")

        # `value` is the objective, which includes the regularization, unlike `cost`. `gap` bounds how far it lies above
        # that of the best plan of this sparsity. Rounding can make the gap negative.
        magnitude = max(abs(float(self.value)), float(jnp.finfo(self.entries.dtype).tiny))
        relative_gap = max(float(self.gap), 0) / magnitude
        return self.summary(
            f"{heading}, marginal error {error:.2g}, at most {relative_gap:.2g} above the best such plan"
        )


@jit_run_once
def _to_dense(entries: Array, indices: Array, shape: tuple[int, int], by_rows: bool) -> Float[Array, "n m"]:
    lines = jnp.zeros(shape, entries.dtype).at[jnp.arange(shape[0])[:, None], indices].add(entries)
    return lines if by_rows else lines.T
