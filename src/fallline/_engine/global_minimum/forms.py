"""A `HostProblem` in the forms that the search and the proof take: values at many points, and interval bounds."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..._global.batches import compile_in_blocks
from ..._global.proof.bounds import IntervalBounder
from ..._global.proof.comparison import compare_with_jax
from ..._global.proof.intervals import Interval
from ..._global.unit_cube import Points, Values
from ...core.arrays import trees
from ...core.objectives.constrained import Constrained
from ...core.objectives.problem import Problem
from ...core.objectives.residuals import Residuals
from ...core.tracing._expression_graph import Untranslatable
from ...core.tracing._scalar_program import translate_to_graph
from ..problem.differences import Numerical
from ..problem.problem import HostProblem

__all__ = ["BatchEvaluator", "finite_median", "is_compiled", "make_interval_bounder"]

# a typical violation costs ten typical differences of the objective; the local solver does the rest
_PENALTY_FACTOR = 10.0


def is_compiled(problem: HostProblem) -> bool:
    """Whether JAX has traced the objective and all constraints."""
    return not any(isinstance(part, Numerical) for part in problem.unstacked_functions) and problem.traced() is not None


def _make_flat_function(problem: HostProblem, *, for_intervals: bool = False) -> Callable[[Array], list[Array]]:
    """Return a JAX function from a flat point to [objective, constraints].

    The objective has the shape (1,). The m constraints have the shape (m,), where m may be 0. With `for_intervals`, the
    objective is written in a form that suits interval arithmetic. JAX must be able to trace the problem.
    """
    jax_form = problem.traced()
    assert jax_form is not None
    jax_problem, x_template = jax_form.problem, jax_form.x
    objective = jax_problem.objective if isinstance(jax_problem, Constrained) else jax_problem

    def function(flat_x: Array) -> list[Array]:
        x = trees.unflatten(flat_x.astype(problem.dtype), x_template)
        value = _exact_value(objective, x) if for_intervals else jax_problem.value(x)
        empty_vector = flat_x[:0]
        constraint_values = jax_problem.constraint(x) if isinstance(jax_problem, Constrained) else empty_vector
        return [jnp.reshape(value, 1), constraint_values]

    return function


def _exact_value(objective: Problem, x: PyTree) -> Array:
    """The objective for exact arithmetic. Poisson's deviance needs none of the series and roots of its residuals."""
    if not isinstance(objective, Residuals) or objective.loss != "poisson" or objective.sigma_x is not None:
        return objective.value(x)
    means = objective.predicted(x, objective.inputs)
    counts = objective.targets
    logarithms = jnp.log(means / jnp.where(counts > 0, counts, 1))
    terms = means - jnp.where(counts > 0, counts * (1 + logarithms), 0 * jnp.sqrt(means))  # no mean is negative
    return jnp.sum(terms if objective.observed_indices is None else terms.ravel()[objective.observed_indices])


def make_interval_bounder(problem: HostProblem) -> IntervalBounder:
    """Translate a problem to interval arithmetic, for bounds of its functions over boxes.

    **Raises:** `Untranslatable` if JAX has not traced it, an operation has no rule, or a rule differs from JAX.
    """
    if not is_compiled(problem):
        is_objective = isinstance(problem.objective.function, Numerical)
        culprit = "the objective" if is_objective else "a constraint, or it has keep_feasible"
        needs = "jax.numpy, jnp.where in the place of if and try, and no noise"
        raise Untranslatable(f"JAX cannot trace {culprit} (a proof needs {needs})")
    function = _make_flat_function(problem, for_intervals=True)
    translation = translate_to_graph(function, jax.ShapeDtypeStruct(problem.lower.shape, problem.dtype))
    compare_with_jax(translation, Interval(problem.lower, problem.upper))
    objective, constraints = translation.results
    limits = Interval(np.zeros(0), np.zeros(0))
    if problem.constraints is not None:
        limits = Interval(problem.constraints.lower_limits, problem.constraints.upper_limits)
    return IntervalBounder(translation.graph, objective[0], constraints, limits)


class BatchEvaluator:
    """Values and constraint violations at rows of points. `objective` replaces the problem's own evaluation."""

    def __init__(self, problem: HostProblem, objective: Callable[[Points], Values] | None = None):
        self._problem = problem
        self._objective = objective
        self._compiled: Callable[[Points], np.ndarray] | None = None
        self._penalties: np.ndarray | None = None
        if objective is None and is_compiled(problem):
            function = _make_flat_function(problem)
            self._compiled = compile_in_blocks(lambda flat: jnp.concatenate(function(flat)))

    def __call__(self, points: Points) -> tuple[Values, np.ndarray]:
        """Return the objective at each row of `points`, and a row of absolute constraint violations for each.

        The objective comes from the caller's batch function if there is one, else from compiled code for all points at
        once, else from one call for each point. The calls are added to the problem's count.
        """
        problem = self._problem
        rows = None  # of the constraints' values, if compiled code has computed them
        if self._objective is not None:
            problem.objective.calls["value"] += len(points)
            values = self._objective(points)
        elif self._compiled is not None:
            problem.objective.calls["value"] += len(points)
            table = self._compiled(points)  # a row for each point: the objective, then the constraints
            values = np.asarray(table)[:, 0]
            rows = table[:, 1:]
        else:
            values = np.array([problem.objective.value(x) for x in points])

        constraints = problem.constraints
        if constraints is None:
            return values, np.zeros((len(points), 0))
        if rows is None:
            rows = np.array([constraints.function.values(x) for x in points])
        return values, np.abs(rows - np.clip(rows, constraints.lower_limits, constraints.upper_limits))

    def add_penalties(self, values: Values, violations: np.ndarray) -> Values:
        """Add an exact penalty for the violations to the values. Its weights are chosen at the first call."""
        if not violations.size:
            return values
        if self._penalties is None:
            typical_difference = _typical_size(np.abs(values - finite_median(values)))
            typical_violations = np.array([_typical_size(column) for column in violations.T])
            self._penalties = _PENALTY_FACTOR * typical_difference / typical_violations
        return values + violations @ self._penalties


def _typical_size(sizes: np.ndarray) -> float:
    """The median of the positive finite numbers; 1 without any."""
    return finite_median(sizes[sizes > 0]) or 1.0


def finite_median(values: np.ndarray) -> float:
    """The median of the finite values; 0 without any."""
    finite = values[np.isfinite(values)]
    return float(np.median(finite)) if len(finite) else 0.0
