"""Fit one smooth model to many data sets in compiled batches, each fit with its certificate and its standard errors.

The steps and the rule for the verdict are those of the default solver. A fit that does not end at a nondegenerate
minimum here is run again alone.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from .._engine.certificate.rule import is_nondegenerate_minimum
from .._engine.problem.objectives import GEODESIC_PROBE_FRACTION, MIN_ENTRIES_FOR_GRAM
from .._engine.rounding import default_tolerance
from .._engine.trust_region.batched import NormalEquations, trust_region_in_batch
from .._engine.trust_region.step import Box
from ..core.compilation._bounded_jit import BoundedCacheJit
from ..core.errors import InputError
from ..core.objectives.residuals import Residuals
from ..core.tracing.pointwise import treats_rows_independently
from ..core.tracing.program import StaticPart
from ._residual_checks import MIN_EXPECTED_COUNT
from .batched import solve_positive_definite
from .data_sets import DataSet
from .numpy_tracing import redirect_numpy_to_jax
from .single import Task

__all__ = ["BatchFitter", "BatchResults", "DataBlock", "make_batch_fitter"]

_POINTS_PER_CALL = 100_000  # of all data sets in one compiled call, which then stay in the processor's cache
_MIN_ROWS_PER_CALL = 8  # data sets on each device, however long they are, so that the overhead of a call is shared
_MAX_STEPS = 60  # a fit that takes more is run alone, so that it does not hold up the batch
# relative gain at which Gauss–Newton ends; one step with the exact Hessian then gives all digits
_MIN_RELATIVE_GAIN = 1e-9
_MAX_CONDITION = 1e9  # of JᵀJ with a unit diagonal; a worse fit needs the whitening of the default solver
_EPS = float(np.finfo(float).eps)
_ROUNDING_ERROR_FACTOR = 200  # a bound on the rounding errors of residuals, in units of the machine precision
_MIN_RELATIVE_REMAINDER = 1e-7  # a second-order change below this fraction of the linear change counts as noise
_TRACING_TOLERANCE = 1e-9  # relative; the traced model must agree with the original this closely


class DataBlock(NamedTuple):
    """Data sets of one length. An array with two axes has a row for each; any other is common to all.

    `weights` is a mask that is false for missing points, or None if there are none.
    """

    x: PyTree
    y: np.ndarray
    sigma: np.ndarray | None
    weights: np.ndarray | None


class BatchResults(NamedTuple):
    """For each data set: its parameters, χ², the inverse of its curvature, and whether this is a certified minimum."""

    parameters: np.ndarray
    chi2: np.ndarray
    inverse_curvature: np.ndarray
    is_minimum: np.ndarray


# A kernel computes something for one data set. `static` and `constants` are the two halves of the problem without its
# data: the part that is compiled in, and its arrays.
_Kernel = Callable[[StaticPart, list[Array], DataBlock, Array], Array]


def _compute_residuals(static: StaticPart, constants: list[Array], data: DataBlock, p: Array) -> Array:
    """Compute the weighted residuals r of one data set at the parameters p. Missing points give 0."""
    r = static.join(constants).replaced(inputs=data.x, targets=data.y, sigma=data.sigma).residuals(p)
    return r if data.weights is None else jnp.where(data.weights, r, 0)


def _sum_each(terms: list[Array]) -> Array:
    return jnp.stack([jnp.sum(term) for term in terms])


def _compute_normal_equations(static: StaticPart, constants: list[Array], data: DataBlock, p: Array) -> Array:
    """Compute ‖r‖², Jᵀr and the upper triangle of JᵀJ as one vector, for the residuals r and their Jacobian J."""
    r, jvp = jax.linearize(functools.partial(_compute_residuals, static, constants, data), p)
    columns = [r, *map(jvp, np.eye(len(p)))]
    return _sum_each([left * right for i, left in enumerate(columns) for right in columns[i:]])


def _compute_curvature_along_step(
    static: StaticPart, constants: list[Array], data: DataBlock, point_and_step: Array
) -> Array:
    """Compute Jᵀr″ for geodesic acceleration, where r″ is the second derivative of the residuals r along a step.

    With the Jacobian J, the parameters p, the step v and h = `GEODESIC_PROBE_FRACTION`,

        r″ ≈ 2 · remainder / h²,   remainder = r(p + h v) − r(p) − h J v.

    The result is 0 if the remainder is lost in rounding errors. `point_and_step` holds p followed by v. `static` and
    `constants` together define the traced model.
    """
    p, v = jnp.split(point_and_step, 2)
    compute_residuals = functools.partial(_compute_residuals, static, constants, data)
    r, jvp = jax.linearize(compute_residuals, p)
    jacobian_columns = [jvp(unit_vector) for unit_vector in np.eye(len(p))]
    linear_change = jvp(GEODESIC_PROBE_FRACTION * v)
    remainder = compute_residuals(p + GEODESIC_PROBE_FRACTION * v) - r - linear_change

    # The rounding errors of r are about ε · √(r² + Σⱼ (Jⱼ pⱼ)²).
    sum_of_squared_jp = sum(column**2 * value**2 for column, value in zip(jacobian_columns, p, strict=True))

    summands_of_norms = [remainder**2, linear_change**2, sum_of_squared_jp + r**2]
    summands_of_dot_products = [remainder * column for column in jacobian_columns]

    # All sums over the data points are taken in one reduction, and are then separated again.
    sums = _sum_each([*summands_of_norms, *summands_of_dot_products])
    squared_norms = sums[: len(summands_of_norms)]
    jt_remainder = sums[len(summands_of_norms) :]

    remainder_norm, linear_norm, rounding_scale = jnp.sqrt(squared_norms)

    # The remainder counts as noise if rounding errors explain it, or if it is negligible beside the linear change h J
    # v.
    noise_level = _ROUNDING_ERROR_FACTOR * _EPS * rounding_scale + _MIN_RELATIVE_REMAINDER * linear_norm
    return jnp.where(remainder_norm > noise_level, 2 / GEODESIC_PROBE_FRACTION**2 * jt_remainder, 0)


def _compute_hessian(static: StaticPart, constants: list[Array], data: DataBlock, p: Array) -> Array:
    """Compute the upper triangle of the Hessian of ½‖r‖² for the residuals r, by forward mode twice."""
    axes = np.eye(len(p))

    def differentiate(function: Callable[[Array], Array], direction: np.ndarray) -> Callable[[Array], Array]:
        return lambda p: jax.jvp(function, (p,), (direction,))[1]

    def half_squares(p: Array) -> Array:
        return _compute_residuals(static, constants, data, p) ** 2 / 2

    pairs = [(first, second) for i, first in enumerate(axes) for second in axes[i:]]
    return _sum_each([differentiate(differentiate(half_squares, first), second)(p) for first, second in pairs])


def _compute_test_residuals(static: StaticPart, constants: list[Array], data: DataBlock, p: Array) -> Array:
    """Compute the residuals that are tested for patterns: the weighted ones, or for counts Pearson's, of mean 0."""
    problem = static.join(constants)
    if problem.loss != "poisson":
        return _compute_residuals(static, constants, data, p)
    means = problem.predicted(p, data.x)
    r = (means - data.y) / jnp.sqrt(jnp.maximum(means, MIN_EXPECTED_COUNT))
    return r if data.weights is None else jnp.where(data.weights, r, 0)


@functools.partial(BoundedCacheJit, static=("function", "static"))
def _map_over_data_sets(
    function: _Kernel, static: StaticPart, constants: list[Array], block: DataBlock, p: Array
) -> Array:
    axes = jax.tree.map(lambda array: 0 if array.ndim == 2 else None, block)
    return jax.vmap(functools.partial(function, static, constants), (axes, 0))(block, p)


def _unpack_symmetric(upper_triangles: np.ndarray, n: int) -> np.ndarray:
    """Turn each row, which lists an upper triangle, into a symmetric n × n matrix."""
    indices = np.zeros((n, n), int)
    indices[np.triu_indices(n)] = np.arange(n * (n + 1) // 2)
    return upper_triangles[:, np.maximum(indices, indices.T)]


@dataclasses.dataclass(frozen=True)
class BatchFitter:
    """A traced problem for data sets of one length."""

    task: Task
    problem: Residuals
    mesh: jax.sharding.Mesh | None

    def map_over_data_sets(self, function: _Kernel, block: DataBlock, indices: np.ndarray, p: np.ndarray) -> np.ndarray:
        """Evaluate `function` for the data sets of a block with the ascending `indices`.

        `p` has a row of parameters for each of these data sets. `function(structure, arrays, data, parameters)`
        computes an array for one data set, where the first two arguments describe the model. Return the stacked
        results.
        """
        # Remove the example data set. For `jit`, split the rest of the problem into its arrays and its structure.
        problem_without_data = self.problem.replaced(inputs=None, targets=None, sigma=None, observed_indices=None)
        problem_arrays, problem_structure = StaticPart.split(problem_without_data)

        # Each data set is one row of the block. All calls take the same number of rows, so that they share one
        # compilation. `resize` pads the last call with repetitions, which are cut off at the end.
        data_sets_per_call = self._choose_rows_per_call(block)
        results = []
        for start in range(0, len(indices), data_sets_per_call):
            end = start + data_sets_per_call
            call_indices = np.resize(indices[start:end], data_sets_per_call)
            parameters = np.resize(p[start:end], (data_sets_per_call, *p.shape[1:]))

            # Consecutive data sets are selected by a slice, which needs no copy.
            first, last = call_indices[0], call_indices[-1]
            is_padded = end > len(indices)
            are_consecutive = not is_padded and last - first + 1 == data_sets_per_call
            data = self._select_rows(block, slice(first, last + 1) if are_consecutive else call_indices)
            parameters_on_devices = self._shard(parameters)

            results.append(
                _map_over_data_sets(function, problem_structure, problem_arrays, data, parameters_on_devices)
            )
        return np.concatenate(results)[: len(indices)]

    def _choose_rows_per_call(self, block: DataBlock) -> int:
        """Choose how many data sets a compiled call takes: a power of two for each device, so that few sizes occur."""
        row_count, length = block.y.shape[:2]
        rows_in_cache = 2 ** int(np.log2(max(_POINTS_PER_CALL // length, 1)))
        all_rows = 2 ** int(np.ceil(np.log2(row_count)))
        device_count = 1 if self.mesh is None else self.mesh.size
        return device_count * min(max(rows_in_cache, _MIN_ROWS_PER_CALL), all_rows)

    def _select_rows(self, block: DataBlock, rows: slice | np.ndarray) -> DataBlock:
        return jax.tree.map(lambda array: self._shard(array[rows]) if np.ndim(array) == 2 else array, block)

    def _shard(self, rows: np.ndarray) -> np.ndarray | Array:
        """Distribute the rows of an array over the devices of the mesh, if there is one."""
        if self.mesh is None:
            return rows
        return jax.device_put(rows, jax.NamedSharding(self.mesh, jax.P(self.mesh.axis_names)))

    def normal_equations(self, block: DataBlock, indices: np.ndarray, p: np.ndarray) -> NormalEquations:
        """Compute the objective ½‖r‖², JᵀJ and Jᵀr of some data sets of a block."""
        products = _unpack_symmetric(
            self.map_over_data_sets(_compute_normal_equations, block, indices, p), p.shape[1] + 1
        )
        return NormalEquations(products[:, 0, 0] / 2, products[:, 1:, 1:], products[:, 0, 1:])

    def residuals(self, block: DataBlock, indices: np.ndarray, p: np.ndarray) -> np.ndarray:
        """Compute the residuals of some data sets, for the tests of their pattern."""
        return self.map_over_data_sets(_compute_test_residuals, block, indices, p)

    def solve(self, block: DataBlock, starts: np.ndarray) -> BatchResults:
        """Fit each data set of a block by Gauss–Newton from its start, then polish and certify the results."""
        task = self.task
        oracle = _BlockOracle(self, block)
        steps = min(_MAX_STEPS, task.steps)
        x, normal = trust_region_in_batch(
            oracle.normal_equations, starts, task.lower, task.upper, steps, _MIN_RELATIVE_GAIN, oracle.geodesic_term
        )
        return self._polish_and_certify(block, x, normal)

    def _polish_and_certify(self, block: DataBlock, x: np.ndarray, normal_equations: NormalEquations) -> BatchResults:
        """Take one Newton step for each data set of the block, and certify which of the fits are at a minimum.

        `x` has a row of parameters for each data set. `normal_equations` has the objective ½‖r‖², its gradient and JᵀJ
        (`gram`) at x.

        A minimum is certified if the step is tiny, and the exact Hessian is positive definite, well conditioned, and
        hardly changes along the step. The result has x + step for a certified fit, and x for any other fit. Its inverse
        curvature is NaN for parameters that are fixed or at a bound.
        """
        # The free variables are scaled so that JᵀJ has a unit diagonal. All other variables get the scale 0.
        is_free = Box(self.task.lower, self.task.upper).is_free(x, normal_equations.gradient)
        gram_diagonal = np.einsum("kii->ki", normal_equations.gram)
        column_norms = np.sqrt(np.where(is_free, gram_diagonal, 1))
        scales = np.where(is_free, 1 / column_norms, 0.0)

        scaled_hessian = _scale_and_decouple(self._compute_hessians(block, x), scales, is_free)
        scaled_gradient = normal_equations.gradient * scales
        scaled_step, scaled_inverse_hessian, predicted_decrease = self._solve_newton_systems(
            scaled_hessian, scaled_gradient
        )
        step = scaled_step * scales
        new_x = np.clip(x + step, self.task.lower, self.task.upper)

        # The change of the Hessian along the step is measured as √|tr M²|, with M = H⁻¹ (H_new − H).
        finite_new_x = np.where(np.isfinite(new_x), new_x, x)
        new_scaled_hessian = _scale_and_decouple(self._compute_hessians(block, finite_new_x), scales, is_free)
        relative_change = scaled_inverse_hessian @ (new_scaled_hessian - scaled_hessian)
        hessian_change_norm = np.sqrt(np.abs(np.einsum("kij,kji->k", relative_change, relative_change)))
        is_minimum = is_nondegenerate_minimum(
            x, normal_equations.value, step, predicted_decrease, hessian_change_norm, default_tolerance(_EPS)
        )

        # In the scaled variables, the trace of the inverse estimates the condition number.
        is_minimum &= np.einsum("kii->k", scaled_inverse_hessian) <= _MAX_CONDITION

        # Standard errors come from the exact Hessian for Poisson data, and from JᵀJ otherwise.
        if self.problem.loss == "poisson":
            scaled_covariance = scaled_inverse_hessian
        else:
            scaled_gram = _scale_and_decouple(normal_equations.gram, scales, is_free)
            scaled_covariance = solve_positive_definite(
                scaled_gram, np.broadcast_to(np.eye(x.shape[1]), scaled_gram.shape)
            )

        achieved_decrease = predicted_decrease * is_minimum  # The factor is 0 for a fit that does not keep the step.

        return BatchResults(
            parameters=np.where(is_minimum[:, None], new_x, x),
            chi2=2 * (normal_equations.value - achieved_decrease),
            inverse_curvature=np.where(_outer_by_row(is_free), scaled_covariance * _outer_by_row(scales), np.nan),
            is_minimum=is_minimum,
        )

    def _compute_hessians(self, block: DataBlock, p: np.ndarray) -> np.ndarray:
        """Compute the exact Hessian of the objective for each data set of the block, at its row of parameters `p`."""
        all_indices = np.arange(len(p))
        upper_triangles = self.map_over_data_sets(_compute_hessian, block, all_indices, p)
        return _unpack_symmetric(upper_triangles, p.shape[1])

    @staticmethod
    def _solve_newton_systems(hessian: np.ndarray, gradient: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the Newton step, the inverse Hessian and the predicted decrease for each problem of a batch.

        All three are NaN for a problem whose Hessian is not positive definite.
        """
        # One elimination solves H · [−step, H⁻¹] = [gradient, I].
        identity = np.broadcast_to(np.eye(gradient.shape[1]), hessian.shape)
        solutions = solve_positive_definite(hessian, np.concatenate([gradient[..., None], identity], axis=2))
        step = -solutions[..., 0]
        inverse_hessian = solutions[..., 1:]
        predicted_decrease = -np.sum(step * gradient, axis=1) / 2
        return step, inverse_hessian, predicted_decrease


@dataclasses.dataclass(frozen=True)
class _BlockOracle:
    """The two functions of a block of data sets that the batched trust-region method calls."""

    fitter: BatchFitter
    block: DataBlock

    def normal_equations(self, indices: np.ndarray, x: np.ndarray) -> NormalEquations:
        return self.fitter.normal_equations(self.block, indices, x)

    def geodesic_term(self, indices: np.ndarray, x: np.ndarray, steps: np.ndarray) -> np.ndarray:
        """Compute the curvature term of geodesic acceleration, unless the fits are too large for it to pay."""
        if self.block.y.shape[1] * x.shape[1] > MIN_ENTRIES_FOR_GRAM:  # the default solver has the same limit
            return np.zeros_like(x)
        return self.fitter.map_over_data_sets(_compute_curvature_along_step, self.block, indices, np.hstack([x, steps]))


def make_batch_fitter(
    task: Task, first_data_set: DataSet, start: np.ndarray, mesh: jax.sharding.Mesh | None, *, has_padding: bool
) -> BatchFitter | None:
    """Trace the model for a batch of data sets like `first_data_set`. Return None if they must be fitted one by one.

    A batch needs an unconstrained least-squares or Poisson fit, and a smooth model that JAX can trace. `has_padding`
    says that shorter data sets are filled up with dummy points. Then the model's value at a point must also be
    independent of the other points.
    """
    inputs = jax.tree.leaves(first_data_set.x)
    is_robust = first_data_set.options["loss"] not in ("linear", "poisson")  # "linear" is ordinary least squares.
    has_errors_in_x = first_data_set.sigma_x is not None
    has_covariance_matrix = np.ndim(first_data_set.sigma) >= 2
    are_real_vectors = not np.iscomplexobj(first_data_set.y) and all(np.ndim(array) <= 1 for array in inputs)
    if task.constraints or is_robust or has_errors_in_x or has_covariance_matrix or not are_real_vectors:
        return None

    traced_problem = _trace_residuals(task, first_data_set, start)
    if traced_problem is None:
        return None
    traced_model: Any = traced_problem.model
    if has_padding and not treats_rows_independently(traced_model.jaxpr, len(first_data_set.y), len(inputs)):
        return None

    nonsmooth_operations = traced_problem.kinks(start)
    return None if nonsmooth_operations else BatchFitter(task, traced_problem, mesh)


def _trace_residuals(task: Task, data_set: DataSet, start: np.ndarray) -> Residuals | None:
    """Trace the residuals of a data set with JAX. Return None if tracing fails or changes the model's values."""
    # If JAX cannot trace the function as it is, try again with its calls of NumPy redirected to `jax.numpy`.
    for function in (task.model.function, redirect_numpy_to_jax(task.model.function)):
        try:
            original_problem = data_set.build_residual_problem(dataclasses.replace(task.model, function=function))

            # A batch passes only floats, also for inputs that the user gave as integers.
            float_problem = original_problem.replaced(is_integer_input=())

            # `of_arrays` traces the model at `start`. `rebuild` would restore the structure of the user's parameters,
            # but here they are a plain vector.
            traced_problem = float_problem.of_arrays(start, rebuild=lambda parameters: parameters)
        except InputError:
            continue

        with np.errstate(all="ignore"):
            original_values = task.model(start, original_problem.inputs)
            traced_values = traced_problem.predicted(start, traced_problem.inputs)
            is_faithful = np.allclose(traced_values, original_values, rtol=_TRACING_TOLERANCE, atol=0, equal_nan=True)
        return traced_problem if is_faithful else None
    return None


def _outer_by_row(vectors: np.ndarray) -> np.ndarray:
    """Return the outer product of each row with itself. For a mask, it marks the pairs whose entries are both True."""
    return vectors[:, None, :] * vectors[:, :, None]


def _scale_and_decouple(matrices: np.ndarray, scales: np.ndarray, is_free: np.ndarray) -> np.ndarray:
    """Compute D M D with D = diag(scales) for each matrix M of a batch, and keep the result invertible.

    A variable that is not free has the scale 0, which clears its row and column. It gets a 1 on the diagonal.
    """
    identity = np.eye(scales.shape[1])
    ones_for_fixed_variables = np.where(is_free[..., None], 0.0, identity)
    return matrices * _outer_by_row(scales) + ones_for_fixed_variables
