"""An entropic transport plan P_ij = exp(u_i + v_j − ηC_ij), stored by its potentials u and v, and its derivatives.

The plan P_ij = exp(η(x_i + y_j − C_ij) − 1) solves

    min_P ⟨P, C⟩ + (1/η) Σ P_ij log P_ij   over P ≥ 0 with row sums a and column sums b.

The derivative of the least value by C, a and b is P, x and y, by the envelope theorem; that of the plan follows from
the equations of its sums, by the implicit function theorem. Neither goes back through the steps that found it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats
from ..core.arrays.memory import check_fits_in_memory
from ..core.errors import InputError, check_count, is_traced
from ..core.results._references import NOT_RECORDED
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..core.running._job import termination_from_flags
from ..parts.endings import converged_if, flag
from ..parts.linalg import conjugate_gradient
from .cost import Cost, Distances
from .cost_range import independent_plan_cost, is_concrete

if TYPE_CHECKING:
    from scipy.sparse import csr_array

__all__ = ["Plan", "attach_implicit_derivatives", "solve_marginal_system"]

_HOST_BLOCK_SIZE = 2**22  # entries that are searched at once for the largest, to bound the memory
_USABLE_ERROR = 1e-3  # a marginal error with which a plan is a success, whatever the tolerance
_MAX_DERIVATIVE_STEPS = 1000  # of conjugate gradients, each with two products with the plan


class Plan(eqx.Module, Result):
    """A matrix of shape (n, m) that says how much of each source goes to each target; it is never stored.

    **Fields:** `kernel`, the costs times η; `u`, `v`, with P_ij = exp(u_i + v_j − ηC_ij); `a`, `b`, the marginals of
    rows and columns; `eta`; `tolerance`, the marginal error that was to be reached, and the `steps` that were taken;
    `offset`, a constant that was taken out of the costs in `kernel` where it is large. It is a `Result` whose `x` is
    the dense matrix, and a success if it meets its marginals.

    It can be made and used inside `jit` and `vmap`, and differentiates in costs, points and weights.
    """

    kernel: Cost
    u: Float[Array, " n"]
    v: Float[Array, " m"]
    a: Float[Array, " n"]
    b: Float[Array, " m"]
    eta: Float[Array, ""]
    tolerance: float | Array = eqx.field(default=_USABLE_ERROR, kw_only=True)
    steps: int | Array = eqx.field(default=0, kw_only=True)
    offset: float | Array = eqx.field(default=0.0, kw_only=True)
    interrupted: bool = eqx.field(static=True, default=False, kw_only=True)
    out_of_time: bool = eqx.field(static=True, default=False, kw_only=True)
    algorithm_ids: tuple[str, ...] = eqx.field(static=True, default=NOT_RECORDED, kw_only=True)

    def _algorithm_ids(self) -> tuple[str, ...]:
        return self.algorithm_ids

    @property
    def x(self) -> Float[Array, "n m"]:
        return self.dense()

    @property
    def status(self) -> Status:
        otherwise = termination_from_flags(self.interrupted, self.out_of_time) or Ending.STEP_LIMIT
        has_converged = self._batched_error <= 2 * self.tolerance  # the error counts both rows and columns
        return converged_if("transport", has_converged, self.steps, otherwise)

    @property
    def success(self) -> Any:
        return self.has_its_sums

    @property
    def has_its_sums(self) -> Any:
        """Whether the marginal error is within the tolerance, or below a thousandth."""
        return flag(self._batched_error <= jnp.maximum(2 * self.tolerance, _USABLE_ERROR))

    @property
    def warnings(self) -> tuple[str, ...]:
        return ()

    @property
    def quality(self) -> Quality | None:
        if not is_concrete(self.kernel):
            return None
        baseline = independent_plan_cost(self.kernel, self.a, self.b) / self.eta + self._fixed_cost
        return Quality("cost", float(self.cost), float(baseline), "the independent plan")

    @property
    def _fixed_cost(self) -> Float[Array, ""]:
        """The part of the cost that comes from the constant `offset`."""
        return self.offset * jnp.sum(self.a)

    @property
    def _batched_error(self) -> Array:
        """`marginal_error`, also of a batch of plans."""
        return jax.vmap(lambda plan: plan._batched_error)(self) if np.ndim(self.eta) else self.marginal_error

    @property
    def shape(self) -> tuple[int, int]:
        return self.kernel.shape

    @property
    def T(self) -> Plan:
        """The plan from the targets to the sources."""
        return Plan(
            self.kernel.T,
            self.v,
            self.u,
            self.b,
            self.a,
            self.eta,
            tolerance=self.tolerance,
            steps=self.steps,
            offset=self.offset,
            algorithm_ids=self.algorithm_ids,
        )

    @property
    def potentials(self) -> tuple[Float[Array, " n"], Float[Array, " m"]]:
        """The dual potentials of the rows and of the columns, in units of the costs."""
        return (self.u + 1) / self.eta + self.offset, self.v / self.eta

    @property
    def value(self) -> Float[Array, ""]:
        """The optimal value ⟨P, C⟩ + (1/η) Σ P_ij log P_ij. Its derivative costs one pass over the plan."""
        return _compute_dual_value(self.kernel, self.a, self.b, self.u, self.v) / self.eta + self._fixed_cost

    @property
    def cost(self) -> Float[Array, ""]:
        """⟨P, C⟩, what the transport costs. Its derivative solves a linear system; that of `value` does not."""
        return self.kernel.total(self.u, self.v)[0] / self.eta + self._fixed_cost

    @property
    def marginal_error(self) -> Float[Array, ""]:
        """How far the marginals are from `a` and `b`, as a fraction of the total mass."""
        rows, columns = self.kernel.sums(self.u, self.v)
        return (jnp.sum(jnp.abs(rows - self.a)) + jnp.sum(jnp.abs(columns - self.b))) / jnp.sum(self.a)

    def apply(self, w: ArrayLike) -> Float[Array, "n ..."]:
        """Compute P w, for `w` of shape (m,) or (m, p). `plan.T.apply` multiplies by the transposed plan."""
        return self.kernel.product(self.u, self.v, check_per_target("w", w, self.shape[1], self.v.dtype))

    def move(self, x: ArrayLike | None = None, *, targets: ArrayLike | None = None) -> Float[Array, "n d"]:
        """Compute where each source goes: the mean of the target points, weighted by the source's row of the plan.

        **Arguments:**
        - `x`, of shape (p, d): new source points to move instead. Each gets a row of weights ∝ exp(v_j − η · cost). The
          plan must have been computed from two point clouds, and not from a matrix of costs.
        - `targets`, of shape (m, ...): values to average instead of the target points, such as their colors or labels.
        """
        # A plain matrix of costs knows no points.
        scaled_costs = self.kernel  # the costs times η
        if isinstance(scaled_costs, Distances):
            if x is not None:
                scaled_costs = scaled_costs.with_sources(x)
            given_values = scaled_costs.y if targets is None else targets
        else:
            expected = "`targets` alone, of shape (m, ...), for a plan of a matrix of costs"
            if x is not None:
                raise InputError("x", got=trees.describe_array(x), expected=expected)
            if targets is None:
                raise InputError("targets", got=None, expected=expected)
            given_values = targets

        values = check_per_target("targets", given_values, self.shape[1], self.v.dtype)

        # Choose u_i = −log Σ_j exp(v_j − ηC_ij), so that each row of the plan sums to 1. Then multiply the plan by the
        # values.
        normalizing_u = -scaled_costs.log_sums(self.v)
        return scaled_costs.product(normalizing_u, self.v, values)

    def largest(self, k: int) -> csr_array:
        """Return the k largest entries as a SciPy sparse array of shape (n, m); the other entries are 0."""
        import scipy.sparse  # here, because the import takes a quarter of a second

        check_count("k", k, 1)
        if is_traced(self):
            raise InputError(
                "k", got=k, expected="a plan outside jit; inside there is `plan.kernel.largest(plan.v, k)`"
            )
        k = int(k)

        # Keep the k largest entries so far, with their rows and columns. From each block of rows, only entries above
        # the smallest of these can join them.
        top_values = np.zeros(0)
        rows = np.zeros(0, int)
        columns = np.zeros(0, int)
        for start, block in self._iterate_blocks():
            threshold = np.partition(top_values, -k)[-k] if len(top_values) >= k else 0.0
            i, j = np.nonzero(block > threshold)
            top_values = np.concatenate([top_values, block[i, j]])
            rows = np.concatenate([rows, start + i])
            columns = np.concatenate([columns, j])

            if len(top_values) > k:
                kept = np.argpartition(top_values, -k)[-k:]
                top_values = top_values[kept]
                rows = rows[kept]
                columns = columns[kept]

        return scipy.sparse.coo_array((top_values, (rows, columns)), self.shape).tocsr()

    def dense(self) -> Float[Array, "n m"]:
        """Compute the whole matrix.

        **Raises:** `InputError` where it is larger than the memory.
        """
        n, m = self.shape
        check_fits_in_memory(
            "dense", f"a plan of {n} x {m}", n * m * self.u.dtype.itemsize, "use apply, move or largest"
        )
        return _compute_rows(self, 0, n)

    def _iterate_blocks(self) -> Iterator[tuple[int, np.ndarray]]:
        """Yield the index of the first row, and the entries, of each block of rows."""
        n, m = self.shape
        size = min(n, max(1, _HOST_BLOCK_SIZE // m))
        for first in range(0, n, size):
            start = min(first, n - size)  # the last block overlaps the one before, so that all have one shape
            yield first, np.asarray(_compute_rows(self, start, size))[first - start :]

    def _headline(self) -> str:
        n, m = self.shape
        return f"plan of {n} x {m}: cost {float(self.cost):.6g}, marginal error {float(self.marginal_error):.2g}"

    def __str__(self) -> str:
        return self.summary(self._headline())


def check_per_target(argument: str, value: ArrayLike | None, target_count: int, dtype: np.dtype) -> Array:
    """Convert an argument that has a number, or a row of numbers, for each target of a plan."""
    expected = f"a real array of shape ({target_count}, ...)"
    array = as_floats(argument, value, expected)
    if np.ndim(array) == 0 or len(array) != target_count:
        raise InputError(argument, got=trees.describe_array(array), expected=expected)
    return jnp.asarray(array, dtype)


@functools.partial(jax.jit, static_argnames="size")
def _compute_rows(plan: Plan, start: int | Array, size: int) -> Float[Array, "size m"]:
    u = jax.lax.dynamic_slice_in_dim(plan.u, start, size)
    return jnp.exp(plan.kernel.scores(plan.v, start, size) + u[:, None])


# ---- derivatives ------------------------------------------------------------------------------


@jax.custom_jvp
def _compute_dual_value(kernel: Cost, a: Array, b: Array, u: Array, v: Array) -> Float[Array, ""]:
    """Compute η times the dual value: a·(u + 1) + b·v − Σ P."""
    return jnp.vdot(a, u + 1) + jnp.vdot(b, v) - kernel.total(u, v)[1]


@_compute_dual_value.defjvp
def _differentiate_dual_value(primals: tuple, tangents: tuple) -> tuple[Array, Array]:
    """Differentiate by the costs and marginals alone: at the optimum, the value is stationary in the potentials."""
    *data, u, v = primals
    return jax.jvp(lambda *data: _compute_dual_value.fun(*data, u, v), tuple(data), tuple(tangents[:3]))


@jax.custom_jvp
def attach_implicit_derivatives(
    kernel: Cost, a: Array, b: Array, u: Array, v: Array
) -> tuple[Float[Array, " n"], Float[Array, " m"]]:
    """Return the optimal potentials `u` and `v` as they are, but with their derivatives by the costs and marginals."""
    return u, v


@attach_implicit_derivatives.defjvp
def _differentiate_potentials(primals: tuple, tangents: tuple) -> tuple[tuple[Array, Array], tuple[Array, Array]]:
    """Return the optimal potentials (u, v) and their tangents, by the implicit function theorem.

    The plan P_ij = exp(u_i + v_j − C_ij) must keep the row sums `a` and the column sums `b` when these and the costs
    change. To first order, that is a symmetric linear system for the changes of u and v, which are stacked in one
    vector: the n entries of u first. Conjugate gradients solve it without storing P.
    """
    kernel, a, b, u, v = primals
    kernel_tangent, a_tangent, b_tangent, _, _ = tangents

    # Attach this same derivative rule to u and v, so that higher derivatives are correct too.
    u, v = attach_implicit_derivatives(kernel, a, b, u, v)
    n = len(a)

    # The drift is the change of P's row and column sums that the change of the costs causes at fixed potentials.
    sums, drifts = jax.jvp(lambda kernel: kernel.sums(u, v), (kernel,), (kernel_tangent,))
    row_sums, column_sums = sums
    row_drift, column_drift = drifts

    def times_plan(w: Array) -> Array:
        return kernel.product(u, v, w)

    def times_transpose(w: Array) -> Array:
        return kernel.T.product(v, u, w)

    def apply_jacobian(change: Array) -> Array:
        """Map a change of u and v to that of the row and column sums."""
        row_change = row_sums * change[:n] + times_plan(change[n:])
        column_change = times_transpose(change[:n]) + column_sums * change[n:]
        return jnp.concatenate([row_change, column_change])

    def solve(_: object, right_side: Array) -> Array:
        tolerance = 10 * jnp.finfo(u.dtype).eps
        u_change, v_change, _ = solve_marginal_system(
            times_plan,
            times_transpose,
            row_sums,
            column_sums,
            right_side[:n],
            right_side[n:],
            tolerance,
            _MAX_DERIVATIVE_STEPS,
        )
        return jnp.concatenate([u_change, v_change])

    # Solve: (change of the sums through u and v) = (change of a and b) − drift. The rows and columns are stacked in one
    # vector, because reverse mode must transpose the solve as a whole.
    right_side = jnp.concatenate([a_tangent - row_drift, b_tangent - column_drift])
    change = jax.lax.custom_linear_solve(apply_jacobian, right_side, solve, symmetric=True)
    return (u, v), (change[:n], change[n:])


def solve_marginal_system(
    multiply: Callable[[Array], Array],
    multiply_transposed: Callable[[Array], Array],
    row_sums: Float[Array, " n"],
    column_sums: Float[Array, " m"],
    g: Float[Array, " n"],
    h: Float[Array, " m"],
    tolerance: float | np.floating | Array,
    max_steps: int,
    precondition: Callable[[Array], Array] | None = None,
) -> tuple[Float[Array, " n"], Float[Array, " m"], Array]:
    """Find the changes p and q of a plan's potentials that change its row sums by g and its column sums by h.

    They solve rows·p + P q = g and Pᵀp + columns·q = h, where `row_sums` and `column_sums` are the present sums, and
    `multiply` and `multiply_transposed` multiply by P and Pᵀ. Eliminating p halves the number of steps. So conjugate
    gradients solve (columns − Pᵀ rows⁻¹ P) q = h − Pᵀ rows⁻¹ g, in at most `max_steps` steps. The third result is the
    number of steps. By default the preconditioner divides by `column_sums`.
    """
    right = h - multiply_transposed(g / row_sums)
    right = right - column_sums * (jnp.sum(right) / jnp.sum(column_sums))  # shifting all of q changes nothing

    def apply_schur_complement(q: Array) -> Array:
        return column_sums * q - multiply_transposed(multiply(q) / row_sums)

    preconditioner = precondition or (lambda residual: residual / column_sums)
    q, steps = conjugate_gradient(
        apply_schur_complement, jnp.zeros_like(h), right, tolerance, max_steps, preconditioner
    )
    return (g - multiply(q)) / row_sums, q, steps
