"""`HostProblem`: an objective with its bounds and constraints, as functions of one NumPy vector."""

import dataclasses
import functools
import math
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.models.torch_problem import TorchProblem
from ...core.objectives.host_functions import Flattener
from ...core.objectives.prepared import PreparedProblem
from ...core.objectives.trial_errors import tolerating_trial_errors
from ...core.results.calls import Calls
from ...core.tracing._affine import has_constant_derivative
from ..named_arrays import NamedArrays, extract_section, join_sections
from ..rounding import default_tolerance
from .domain_errors import log_failures
from .functions import Function, Stacked
from .matrices import Matrix
from .objectives import Scalar
from .route import Route

__all__ = ["Constraints", "HostProblem", "Statistics", "Variables", "counted_sizes_of", "relative_violations_of"]

_MAX_COUNTED_SIZE = 1e3  # a variable of a larger size may only have a far origin, and loosens no constraint
_FAR_SIZE_IN_EPSILONS = 1e8  # so that a tolerance of 1e-6 allows such a variable 100 rounding errors


def counted_sizes_of(x: np.ndarray, machine_epsilon: float) -> np.ndarray:
    """The size of each variable, at least 1. Far from the origin only as much of it counts as rounding requires."""
    sizes = np.abs(x)
    return np.maximum(np.clip(sizes, 1, _MAX_COUNTED_SIZE), sizes * min(1.0, _FAR_SIZE_IN_EPSILONS * machine_epsilon))


def relative_violations_of(
    excess: np.ndarray, jacobian: Matrix, x: np.ndarray, machine_epsilon: float = sys.float_info.epsilon
) -> np.ndarray:
    """Violations relative to the change of each constraint when every variable moves by its own size, at least 1."""
    changes = abs(jacobian) @ counted_sizes_of(x, machine_epsilon)
    return np.abs(excess) / np.where(changes > 0, np.minimum(changes, 1e300), np.finfo(float).tiny)


@dataclasses.dataclass(frozen=True)
class Constraints:
    """The constraints lower_limits ≤ function(x) ≤ upper_limits.

    `keep_feasible` marks the inequalities that must hold wherever the objective is evaluated.
    """

    function: Function
    lower_limits: np.ndarray
    upper_limits: np.ndarray
    keep_feasible: np.ndarray

    @staticmethod
    def join(parts: Sequence[Constraints]) -> Constraints:
        """Return the constraints of all `parts`, in their order."""
        functions = [part.function for part in parts]
        sizes = [len(part.lower_limits) for part in parts]
        return Constraints(
            function=functions[0] if len(parts) == 1 else Stacked(functions, sizes),
            lower_limits=np.concatenate([part.lower_limits for part in parts]),
            upper_limits=np.concatenate([part.upper_limits for part in parts]),
            keep_feasible=np.concatenate([part.keep_feasible for part in parts]),
        )

    def excess(self, x: np.ndarray) -> np.ndarray:
        """How far each constraint is beyond its limits."""
        rows = self.function.values(x)
        return rows - np.clip(rows, self.lower_limits, self.upper_limits)

    def find_active_limits(self, x: np.ndarray, tolerance: float) -> tuple[np.ndarray, np.ndarray]:
        """Masks of the constraints at their lower and upper limits, within a relative gap. Equations are both."""
        rows = self.function.values(x)
        jacobian = self.function.jacobian(x)
        is_equation = self.lower_limits == self.upper_limits
        is_at_lower = is_equation | (relative_violations_of(rows - self.lower_limits, jacobian, x) <= tolerance)
        is_at_upper = is_equation | (relative_violations_of(rows - self.upper_limits, jacobian, x) <= tolerance)
        return is_at_lower, is_at_upper


@dataclasses.dataclass(frozen=True)
class Statistics:
    """What the objective says about the errors of the parameters.

    `is_likelihood`: it is a negative log-likelihood; else it is a fit, whose residuals have the variance 1 if it
    `is_absolute`, or the variance that they show.
    """

    is_likelihood: bool = False
    is_absolute: bool = False


class Variables(NamedTuple):
    """The initial point as a pytree of arrays, a function that gives such a tree the user's form, and flat bounds.

    `in_torch` is the objective, if that computes in PyTorch.
    """

    template: PyTree
    rebuild: Callable[[PyTree], PyTree]
    lower: np.ndarray
    upper: np.ndarray
    in_torch: TorchProblem | None = None

    @property
    def flat_start(self) -> np.ndarray:
        """The initial point as a vector."""
        return Flattener(self.template).flatten(self.template).astype(np.float64)

    def make_point_converter(self) -> Callable[[np.ndarray], PyTree]:
        """Return the function that gives a flat vector the form of the user's point."""
        flattener = Flattener(self.template)
        return lambda x: self.rebuild(flattener.unflatten(x))


@dataclasses.dataclass(frozen=True)
class HostProblem:
    """A problem as functions of one flat NumPy vector.

    **Fields:**
    - `lower`, `upper`: the bounds, infinite where there are none.
    - `template`: the initial point as a pytree of arrays. `rebuild` gives such a pytree the user's form.
    - `lower_bound`: a declared lower bound of the objective.
    - `statistics`: what the objective says about the errors of the parameters, or None.
    - `traced()`: the same problem for JAX, or None.
    - `aux(x)`: the auxiliary output of the user's function.
    - `data`: what the user has passed to a function that is not traced. It identifies the checkpoints.
    - `is_declared_smooth`: whether the user vouches that there are no kinks.
    - `earlier_calls`: those of earlier descents. The objective counts only the current one, whose decisions read them.
    """

    objective: Scalar
    lower: np.ndarray
    upper: np.ndarray
    template: PyTree
    constraints: Constraints | None = None
    rebuild: Callable[[PyTree], PyTree] = lambda x: x
    lower_bound: float | None = None
    statistics: Statistics | None = None
    traced: Callable[[], PreparedProblem | None] = lambda: None
    aux: Callable[[np.ndarray], PyTree] = lambda x: None
    given_names: tuple[str, ...] | None = None
    data: PyTree = None
    is_declared_smooth: bool = False
    earlier_calls: Counter[str] = dataclasses.field(default_factory=Counter)
    route: Route = dataclasses.field(default_factory=Route)

    @functools.cached_property
    def dtype(self) -> np.dtype:
        """The precision of the point."""
        with jax.enable_x64(True):  # a result may ask after its run
            return np.dtype(trees.real_dtype(self.template))

    @functools.cached_property
    def machine_epsilon(self) -> float:
        """The machine epsilon of that precision."""
        return float(np.finfo(self.dtype).eps)

    @property
    def tolerance(self) -> float:
        """The relative gain or violation that counts as none in that precision."""
        return default_tolerance(self.machine_epsilon)

    @functools.cached_property
    def is_bounded(self) -> bool:
        """Whether any variable has a bound."""
        return bool(np.isfinite(self.lower).any() or np.isfinite(self.upper).any())

    @functools.cached_property
    def is_quadratic_program(self) -> bool:
        """Whether the constraints are matrices, and JAX's trace shows an objective of at most the second degree."""
        if self.constraints is None or not self.constraints.function.is_linear:
            return False
        function = self.objective.function
        prepared = self.traced() if function.is_smooth and not function.uses_differences else None
        if prepared is None:
            return False

        def gradient(x: Array) -> Array:
            return trees.flatten(prepared.problem.gradient(trees.unflatten(x, self.template)))

        return has_constant_derivative(gradient, np.zeros(len(self.lower), self.dtype))

    @functools.cached_property
    def names(self) -> tuple[str, ...]:
        """A name for each variable."""
        return self.given_names or trees.coordinate_names(self.template)

    @functools.cached_property
    def flattener(self) -> Flattener:
        """Converts between pytrees and flat points."""
        return Flattener(self.template)

    @property
    def flat_start(self) -> np.ndarray:
        """The initial point as a vector."""
        return self.flattener.flatten(self.template).astype(np.float64)

    @property
    def functions(self) -> list[Function]:
        """The function of the objective, and that of the constraints if there are any."""
        return [self.objective.function, *([self.constraints.function] if self.constraints else [])]

    @property
    def has_kinks(self) -> bool:
        """Whether the objective or a constraint is not smooth."""
        return not all(function.is_smooth for function in self.functions)

    @property
    def uses_differences(self) -> bool:
        """Whether the objective or a constraint has derivatives by finite differences."""
        return any(function.uses_differences for function in self.functions)

    @property
    def has_limits(self) -> bool:
        """Whether there are bounds or constraints."""
        return self.is_bounded or self.constraints is not None

    @property
    def must_stay_feasible(self) -> bool:
        """Whether some constraint must hold wherever the objective is evaluated."""
        return self.constraints is not None and bool(self.constraints.keep_feasible.any())

    def may_evaluate(self, x: np.ndarray) -> bool:
        """Whether `x` meets the constraints that must hold wherever the objective is evaluated."""
        if self.constraints is None or not self.must_stay_feasible:
            return True
        return not self.constraints.excess(x)[self.constraints.keep_feasible].any()

    def value_if_allowed(self, x: np.ndarray) -> float:
        """Return the objective at `x`, or NaN where a constraint forbids its evaluation."""
        return self.objective.value(x) if self.may_evaluate(x) else np.nan

    def probe(self, x: np.ndarray) -> float:
        """Return the value at a point that the run has not chosen, within the bounds, or NaN if it fails there."""
        with log_failures(is_probing=True), tolerating_trial_errors():
            return self.value_if_allowed(self.clip_to_bounds(x))

    @property
    def traced_bounds(self) -> tuple[np.ndarray, np.ndarray] | tuple[None, None]:
        """The bounds as compiled code takes them: in the run's precision, or both None."""
        return (self.lower.astype(self.dtype), self.upper.astype(self.dtype)) if self.is_bounded else (None, None)

    def infeasibility(self, x: np.ndarray) -> float:
        """The largest of the `relative_violations_of` of the constraints, or 0 if there are none."""
        if (constraints := self.constraints) is None:
            return 0.0
        return float(np.max(relative_violations_of(constraints.excess(x), constraints.function.jacobian(x), x)))

    @property
    def unstacked_functions(self) -> list[Function]:
        """The functions of the objective and the constraints, with stacked ones taken apart."""
        return [part for whole in self.functions for part in (whole.parts if isinstance(whole, Stacked) else [whole])]

    def export_state(self) -> NamedArrays:
        """What the functions have measured so far, and the counts of their calls."""
        memories = {str(i): function.export_state() for i, function in enumerate(self.functions)}
        return join_sections({**memories, "calls": self.objective.calls, "earlier_calls": self.earlier_calls})

    def restore_state(self, state: NamedArrays, x: np.ndarray) -> None:
        """Return to a `state` that was taken after the first derivatives at `x`."""
        for i, function in enumerate(self.functions):
            function.restore_state(extract_section(state, str(i)))
            function.jacobian(x)  # compiled code may round the values beside it differently
            function.restore_state(extract_section(state, str(i)))  # differences have measured their steps again
        for section, calls in (("calls", self.objective.calls), ("earlier_calls", self.earlier_calls)):
            calls.clear()
            calls.update({name: int(count) for name, count in extract_section(state, section).items()})

    def begin_descent(self, credit: Mapping[str, int] | None = None) -> None:
        """Make the next descent independent of earlier ones. Of their calls, it counts the `credit` as its own."""
        self.earlier_calls.update(self.objective.calls)
        self.earlier_calls.subtract(credit or {})
        self.objective.calls.clear()
        self.objective.calls.update(credit or {})
        self.forget_measurements()

    def forget_measurements(self) -> None:
        """Clear all that the functions have cached or measured at earlier points."""
        for function in self.unstacked_functions:
            function.forget_measurements()

    @property
    def array_ends(self) -> list[int]:
        """The indices between which the user's arrays lie in a flat point. With complex arrays, all count as one."""
        ends = np.cumsum([0, *map(math.prod, self.flattener.shapes)]).tolist()
        return ends if ends[-1] == len(self.lower) else [0, len(self.lower)]

    def clip_to_bounds(self, x: np.ndarray) -> np.ndarray:
        """The nearest point within the bounds that the precision can hold, in float64."""
        return np.clip(x, self.lower, self.upper).astype(self.dtype).astype(np.float64)

    def draw_normal_point(self, center: np.ndarray, deviations: np.ndarray, seed: int) -> np.ndarray:
        """Return a point from a normal distribution, clipped to the bounds."""
        return self.clip_to_bounds(center + deviations * np.random.default_rng(seed).standard_normal(len(center)))

    def keep_if_defined(self, x: np.ndarray, moved: np.ndarray) -> np.ndarray:
        """Return `moved`, a point near `x` on its bounds; or `x` if the objective is undefined there, as p·log p."""
        if np.array_equal(x, moved):
            return x
        with np.errstate(all="ignore"):
            value, gradient = self.objective.first_order(moved)
        return moved if np.isfinite(value) and not np.isnan(gradient).any() else x

    def tree(self, x: np.ndarray) -> PyTree:
        """A flat point as NumPy arrays like the `template`."""
        return self.flattener.unflatten(x, keeps_dtypes=True)

    def with_fixed_variables(self, mask: np.ndarray, values: np.ndarray | float) -> HostProblem:
        """Return the problem in which the masked variables are fixed at their `values`."""
        lower, upper = (np.where(mask, values, bounds) for bounds in (self.lower, self.upper))
        return dataclasses.replace(self, lower=lower, upper=upper)

    def with_objective(self, objective: Scalar) -> HostProblem:
        """Return the problem with another objective, for Newton's method. The costs of the route do not apply to it."""
        return dataclasses.replace(self, objective=objective, route=Route())

    def calls(self) -> Calls:
        """The oracle calls so far."""
        return Calls(**self.count_calls())

    def count_calls(self) -> Counter[str]:
        """The same as plain numbers."""
        calls = self.objective.calls.copy()
        calls.update(self.earlier_calls)
        return calls
