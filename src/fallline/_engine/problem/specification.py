"""The arguments of `minimize` and `certify` as a `HostProblem`, in float64 where the point has that precision."""

import contextlib
import dataclasses
import functools
import inspect
from collections.abc import Callable, Generator

import jax
import numpy as np
from jaxtyping import ArrayLike, PyTree

from ...core.arrays import inputs, trees
from ...core.errors import InputError, check_flag
from ...core.models import without_tensors
from ...core.models._missed_terms import choose_derivatives, find_torch_problem
from ...core.models._torch_call import TorchCall
from ...core.objectives.constrained import Constrained
from ...core.objectives.constraint_forms import ConstraintSpec, list_named_constraints
from ...core.objectives.prepared import PreparedProblem, prepare_problem
from ...core.objectives.problem import Objective, Problem
from ...core.objectives.trial_errors import tolerating_trial_errors
from ...core.running.hosts import ProcessTeam
from ...core.tracing._captured_precision import switching_to_64_bits
from ...core.tracing._masked_derivatives import masking_derivatives
from ...core.tracing.pointwise import needs_32_bits
from ..plan import CostJudge
from .bounds import check_within_bounds, clip_to_bounds, fix_variables_at_start, flat_bounds
from .constraints import host_constraints
from .conversion import host_problem
from .differences import Numerical
from .functions import Stacked
from .problem import Constraints, HostProblem, Statistics, Variables

__all__ = ["ProblemSpec", "find_processes", "full_precision", "open_host_problem"]


def full_precision() -> contextlib.AbstractContextManager[None]:
    """A context in which matrix products keep all bits. GPUs would use TF32, beyond the bounds on rounding errors."""
    return jax.default_matmul_precision("highest")


@dataclasses.dataclass(frozen=True)
class ProblemSpec:
    """The arguments of `minimize` that state a problem.

    With `may_clip_start`, a point is clipped to its bounds. `descends_first` says whether the run begins without
    Hessians; by default their cost decides. `statistics` are those that a problem in PyTorch was declared with.
    """

    problem: Problem | Callable[..., PyTree]
    x0: PyTree
    args: tuple = ()
    has_aux: bool = False
    constraints: object = None
    lower: PyTree = None
    upper: PyTree = None
    fixed: PyTree = None
    may_clip_start: bool = True
    descends_first: bool | None = None
    statistics: Statistics | None = None

    @property
    def user_objects(self) -> list[object]:
        """The objective, the constraints and the data, as the user has given them."""
        objective = self.problem.fn if isinstance(self.problem, Objective) else self.problem
        constraints = [constraint for _, constraint in list_named_constraints(self.constraints)]
        return [objective, *constraints, *jax.tree.leaves(self.args)]

    def for_torch(self, call: TorchCall) -> ProblemSpec:
        """The same arguments in arrays, for a call in PyTorch. Its problem holds `args` and knows of `has_aux`."""
        lower, upper, fixed = without_tensors((self.lower, self.upper, self.fixed))
        start = call.problem.start
        constraints = self.bind_constraints()
        problem = choose_derivatives(call.problem, lambda x: clip_to_bounds(x, *flat_bounds(lower, upper, x)))
        spec = ProblemSpec(problem, start, (), False, constraints, lower, upper, fixed, self.may_clip_start)
        statistics = Statistics(is_likelihood=True) if call.objective.is_likelihood else None
        return dataclasses.replace(spec, statistics=statistics)

    def bind_constraints(self) -> object:
        """Return the constraints as a list, in which the functions that need `args` have them already."""
        if self.constraints is None:
            return None

        def bind(constraint: object) -> object:
            if not (self.args and callable(constraint) and _needs_more_arguments(constraint)):
                return constraint
            return functools.wraps(constraint)(lambda x: _call_with_args(constraint, x, self.args))

        return [bind(constraint) for _, constraint in list_named_constraints(self.constraints)]

    def clipped_point_and_bounds(self, x: PyTree) -> tuple[PyTree, ArrayLike | None, ArrayLike | None]:
        """The point within its bounds, and the flat bounds, or both None."""
        lower, upper = flat_bounds(self.lower, self.upper, x)
        if not self.may_clip_start:
            check_within_bounds(x, lower, upper)
        x = clip_to_bounds(x, lower, upper)
        return x, *fix_variables_at_start(self.fixed, x, lower, upper)

    def prepare_for_jax(self) -> PreparedProblem:
        """The problem for JAX."""
        x0 = inputs.integers_to_floats(self.x0)
        return prepare_problem(self.problem, x0, args=self.args, has_aux=self.has_aux, constraints=self.constraints)

    def to_host_problem(self) -> HostProblem:
        """Convert the arguments of `minimize` to a `HostProblem`: functions of one flat NumPy vector, with bounds.

        The precision follows JAX's current 64-bit setting. The result's `traced()` returns the problem in the form for
        JAX, including any constraints, or None if JAX cannot trace it.
        """
        objective, constraints = self.split_off_constraints()

        x, rebuild = inputs.split_parameters(inputs.integers_to_floats(self.x0))

        # The bounds also express which variables are fixed.
        x, lower, upper = self.clipped_point_and_bounds(x)
        if lower is None:
            upper = np.broadcast_to(np.inf, trees.flat_size(x))  # takes no memory
            lower = np.broadcast_to(-np.inf, len(upper))
        bounds = np.asarray(lower, np.float64), np.asarray(upper, np.float64)

        variables = Variables(x, rebuild, *bounds, find_torch_problem(objective))
        flat_constraints = host_constraints(variables, constraints, self.args)
        judge = CostJudge(len(variables.lower), flat_constraints, self.descends_first)
        unconstrained_problem = host_problem(objective, variables, judge=judge)
        if self.statistics is not None:
            unconstrained_problem = dataclasses.replace(unconstrained_problem, statistics=self.statistics)
        if flat_constraints is None:
            return unconstrained_problem

        @functools.cache
        def traced() -> PreparedProblem | None:
            """Trace the objective together with the constraints, on demand; None if JAX cannot."""
            if unconstrained_problem.traced() is None or not _can_be_compiled(flat_constraints):
                return None
            try:
                return self.prepare_for_jax()
            except InputError:
                return None

        return dataclasses.replace(unconstrained_problem, constraints=flat_constraints, traced=traced)

    def split_off_constraints(self) -> tuple[Problem, object]:
        """Return the objective as a `Problem`, and the constraints.

        The constraints come either from the argument `constraints`, or from the problem itself if it is `Constrained`.
        """
        check_flag("has_aux", self.has_aux)
        problem = self.problem
        constraints = self.constraints
        if isinstance(problem, Constrained):
            if list_named_constraints(constraints):
                raise InputError(
                    "constraints", got="given twice", expected=f"None with {problem.label}, which has its own"
                )

            # Split the problem into its constraints, least ≤ function(x) ≤ most, and its objective.
            function = problem.constraints
            function_args = problem.args
            constraints = ConstraintSpec(
                lambda x: function(x, *function_args), problem.lower_limits, problem.upper_limits
            )
            problem = problem.objective

        if not isinstance(problem, Problem):
            return Objective(problem, self.args, has_aux=self.has_aux), constraints

        # A `Problem` object brings its own data and its own `has_aux`. So `args` is a mistake unless there are
        # constraints to receive it, and `has_aux=True` is a mistake if the problem has no auxiliary output.
        has_unused_args = self.args and not list_named_constraints(constraints)
        lacks_aux = self.has_aux and not getattr(problem, "has_aux", False)
        if has_unused_args or lacks_aux:
            # This call does not return: it detects the same mistakes, and raises the error that names the argument.
            self.prepare_for_jax()
        return problem, constraints


def _call_with_args(constraint: Callable[..., PyTree], x: PyTree, args: tuple) -> PyTree:
    """Call `constraint(x, *args)`. A decorator may have that signature around a function of the point alone."""
    try:
        return constraint(x, *args)
    except TypeError as error:
        if "positional argument" in str(error):
            with contextlib.suppress(TypeError, IndexError):
                return constraint(x)
        raise


def _needs_more_arguments(function: Callable[..., object]) -> bool:
    """Return whether a function cannot be called with a point alone, or has the form `c(x, *args)`."""
    try:
        signature = inspect.signature(function)
        signature.bind(None)
    except TypeError:
        return True
    except ValueError:  # A built-in function may have no signature.
        return False
    return any(parameter.kind is parameter.VAR_POSITIONAL for parameter in list(signature.parameters.values())[1:])


def _can_be_compiled(constraints: Constraints) -> bool:
    function = constraints.function
    parts = function.parts if isinstance(function, Stacked) else [function]
    return not constraints.keep_feasible.any() and not any(isinstance(part, Numerical) for part in parts)


@contextlib.contextmanager
def open_host_problem(spec: ProblemSpec, *, may_use_float64: bool = True) -> Generator[HostProblem]:
    """Provide the `HostProblem` of `spec` in a `with` block, inside which JAX has the precision that the problem needs.

    With `may_use_float64`, a float64 initial point switches JAX to 64 bits. JAX stays at 32 bits if the function fails
    in 64 bits, or would compute something else.
    """
    with full_precision(), masking_derivatives(), tolerating_trial_errors():
        if may_use_float64 and not jax.config.read("jax_enable_x64") and inputs.is_float64(spec.x0):
            with switching_to_64_bits(*spec.user_objects):
                try:
                    problem = spec.to_host_problem()
                except InputError:
                    problem = None
                if problem is not None and not _needs_32_bits(problem):
                    yield problem
                    return
        yield spec.to_host_problem()


def find_processes(spec: ProblemSpec, problem: HostProblem) -> ProcessTeam:
    """Return the processes of JAX that share the problem's data, which are given or captured by its function."""
    traced_data = [getattr(function, "data", None) for function in problem.unstacked_functions]
    return ProcessTeam([spec.problem, spec.args, traced_data])


def _needs_32_bits(problem: HostProblem) -> bool:
    """Whether the traced objective would compute something else in 64 bits."""
    function = problem.objective.function
    traced = getattr(function, "problem", None)
    if not isinstance(traced, Problem):
        return False
    return needs_32_bits(function.jaxpr or jax.make_jaxpr(traced.value)(problem.template).jaxpr)
