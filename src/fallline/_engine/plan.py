"""The one table that maps a problem to its algorithms.

The problem chooses; `checkpoint=`, `record=` and the entry point do not.
`docs/reference/default_solver.md` shows this table.
"""

import dataclasses
import enum
import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from ..core.tracing._derivative_work import DerivativeWork
from .problem.compiled import Compiled
from .problem.differences import Numerical
from .problem.functions import MAX_DENSE_VARIABLES
from .problem.matrices import dense, equilibrated, scaled
from .problem.objectives import Squares
from .problem.problem import Constraints, HostProblem
from .problem.route import HOST_WORK_PER_STEP, HessianCost, Route

__all__ = [
    "LANCZOS_COST",
    "MAX_DENSE_SPECTRUM_SIZE",
    "MAX_SMALL_PROBLEM_SIZE",
    "PLANS",
    "Algorithm",
    "CostJudge",
    "Plan",
    "ProblemTraits",
    "choose_plan",
    "choose_route",
    "descends_by_differences",
    "is_dense_spectrum_affordable",
    "keeps_dense_inverse",
    "uses_products",
]

# variables and constraints up to which dense compiled derivatives of the constraints take seconds
MAX_SMALL_PROBLEM_SIZE = 500
MAX_DENSE_SPECTRUM_SIZE = 2000  # variables up to which all eigenvalues take seconds

# The cost of a Hessian, in gradients, up to which Newton's method is kept. It takes some tens of steps where BFGS takes
# some hundreds, and is the more robust of the two. On a network or a factorization it takes hundreds of steps itself.
_MAX_CHEAP_HESSIAN_COST = 40
_MAX_NETWORK_HESSIAN_COST = 6
_MAX_NETWORK_JACOBIAN_COST = 15  # Gauss–Newton steps cope better there.
_MIN_HEAVY_HESSIAN_WORK = 5e7  # array entries, or a fifth of a second; from here on the lowest limit applies too
_MAX_CHEAP_DIFFERENCED_SIZE = 2  # variables; up to here a Hessian by differences costs no more than a line search
_MAX_STENCIL_WORK = 100  # array entries for each variable; a model of data has many more
_MAX_FACTORIZED_HESSIAN_COST = 2000  # in gradients: twice the longest step by conjugate gradients
LANCZOS_COST = 700  # in gradients, of a typical certificate from products
_NEGLIGIBLE_HESSIAN_WORK = 3e8  # array entries, which take about a second

_MAX_DENSE_INVERSE_SIZE = 2000  # variables; beyond, BFGS takes too many steps to learn its matrix
_INVERSE_ENTRIES_PER_WORK = 5  # BLAS updates so many entries of that matrix while a gradient handles one


class Algorithm(enum.StrEnum):
    """A method that the host drives."""

    TRUST_REGION = "trust region"
    BARRIER = "filter interior point"
    INTERIOR_POINT = "trust-region interior point"
    NONSMOOTH_SEARCH = "BFGS across kinks"
    QUASI_NEWTON = "quasi-Newton"
    AUGMENTED_LAGRANGIAN = "augmented Lagrangian"
    NEWTON_POLISH = "trust region after a descent"
    NEWTON_FINISH = "trust region within a budget"


class ProblemTraits:
    """The properties of a problem at a point by which its plan is chosen. Costly ones are computed on demand."""

    def __init__(self, problem: HostProblem, x: np.ndarray):
        self._problem = problem
        self._x = x
        self.n = len(x)
        self.is_constrained = problem.constraints is not None
        self.has_linear_constraints = problem.constraints is not None and problem.constraints.function.is_linear
        self.is_small = (
            self.n + (len(problem.constraints.lower_limits) if problem.constraints else 0) <= MAX_SMALL_PROBLEM_SIZE
        )
        self.is_float32 = problem.dtype != np.float64
        self.has_kinks = problem.has_kinks
        self.descends_first = problem.route.descends_first
        self.has_cheap_steps = self.is_small and not self.descends_first

    @functools.cached_property
    def has_jax_hessians(self) -> bool:
        """Whether JAX has exact second derivatives of all functions, as far as is known."""
        compiled = [part for part in self._problem.unstacked_functions if isinstance(part, Compiled)]
        is_compiled = isinstance(self._problem.objective.function, Compiled)
        return is_compiled and all(part.has_exact_products for part in compiled) and self._problem.traced() is not None

    @functools.cached_property
    def is_convex_quadratic_program(self) -> bool:
        """Whether the problem is such a program, in which no point is lower than a stationary one."""
        if not (self.is_small and self._problem.is_quadratic_program):
            return False
        hessian = dense(self._problem.objective.hessian(self._x))
        if not np.isfinite(hessian).all():
            return False
        scales = equilibrated(hessian)
        eigenvalues = np.linalg.eigvalsh(scaled(hessian, scales, scales))
        return bool(eigenvalues[0] >= -self.n * self._problem.machine_epsilon * eigenvalues[-1])


class Plan(NamedTuple):
    """A row of the table. A second algorithm runs if the first fails."""

    problem: str
    applies: Callable[[ProblemTraits], bool]
    algorithms: tuple[Algorithm, ...]


# The first row that applies counts.
PLANS = (
    Plan(
        "constraints; a costly Hessian",
        lambda p: p.is_constrained and p.descends_first,
        (Algorithm.AUGMENTED_LAGRANGIAN,),
    ),
    Plan(
        f"constraints; JAX; up to {MAX_SMALL_PROBLEM_SIZE} variables and constraints",
        lambda p: p.is_constrained and p.is_small and p.has_jax_hessians,
        (Algorithm.BARRIER, Algorithm.INTERIOR_POINT),
    ),
    Plan("other constraints", lambda p: p.is_constrained, (Algorithm.BARRIER,)),
    Plan("a costly Hessian", lambda p: p.descends_first, (Algorithm.QUASI_NEWTON,)),
    Plan("any other", lambda p: True, (Algorithm.TRUST_REGION,)),
)


@dataclasses.dataclass(frozen=True)
class CostJudge:
    """The decision whether a problem of `n` variables with these `constraints` descends before it computes a Hessian.

    `descends_first` makes the decision in advance, for `fit` and for a stored run.
    """

    n: int
    constraints: Constraints | None = None
    descends_first: bool | None = None

    @property
    def allows_descent(self) -> bool:
        """False if Newton's method begins whatever the objective costs."""
        if self.descends_first is not None or self.constraints is None:
            return self.descends_first is not False

        # Only a barrier keeps constraints feasible. By differences, a Hessian costs about n/2 Jacobians.
        has_cheap_differences = self.constraints.function.uses_differences and self.n / 2 <= _MAX_CHEAP_HESSIAN_COST
        return not (self.constraints.keep_feasible.any() or has_cheap_differences)

    def __call__(
        self, work: DerivativeWork, *, is_smooth: bool = True, is_squares: bool = False, is_batched: bool = True
    ) -> HessianCost | None:
        """Return None if the solver should begin with Newton's method, and otherwise the cost of a dense Hessian.

        A cost means that quasi-Newton steps come first, so call this only if `self.allows_descent`. `work` describes
        the operations in the objective and its derivatives. `is_squares` says that the objective is a sum of squares,
        and `is_batched` that several Hessian–vector products can be computed at once.
        """
        constraints = self.constraints
        if constraints is not None:
            work = work.plus(constraints.function.work)
            is_smooth &= constraints.function.is_smooth
        cost = HessianCost(work, self.n, is_batched=is_batched)
        if self.descends_first:
            return cost
        is_gauss_newton = is_squares and constraints is None
        if self._is_cheap(cost._replace(is_gauss_newton=is_gauss_newton)):
            return None

        # Quasi-Newton steps converge slowly across kinks and under constraints. A simple problem, such as a regression
        # or a stencil on a grid, would then need Newton's method in the end, so it begins with that.
        converges_slowly = not is_smooth or work.has_norm or constraints is not None
        is_stencil = self.n > MAX_DENSE_VARIABLES and work.evaluation <= _MAX_STENCIL_WORK * self.n
        has_simple_structure = not work.multiplies_matrices and (work.is_mostly_linear or is_stencil)
        return None if converges_slowly and has_simple_structure else cost

    @staticmethod
    def _is_cheap(cost: HessianCost) -> bool:
        if cost.program.multiplies_matrices:
            limit = _MAX_NETWORK_JACOBIAN_COST if cost.is_gauss_newton else _MAX_NETWORK_HESSIAN_COST
        else:
            is_heavy = not cost.is_gauss_newton and cost.work >= _MIN_HEAVY_HESSIAN_WORK
            limit = _MAX_NETWORK_HESSIAN_COST if is_heavy else _MAX_CHEAP_HESSIAN_COST
        return cost.in_gradients <= limit


def choose_route(cost: HessianCost | None, x: PyTree) -> Route:
    """Return the route of a call from the initial point `x`, and from the `cost` that a `CostJudge` has returned."""
    if cost is None:
        return Route()
    is_network = cost.program.multiplies_matrices
    ranks = np.array([np.ndim(leaf) for leaf in jax.tree.leaves(x)])
    has_layers = is_network and bool(np.sum(ranks > 1) > 1 and np.sum(ranks == 1) > 1)
    return Route(descends_first=True, cost=cost, is_network=is_network, has_layers=has_layers)


def descends_by_differences(problem: HostProblem) -> bool:
    """Return whether the trust-region method begins with quasi-Newton steps, because Hessians need differences.

    A sum of squares does not, since Gauss–Newton steps use only first derivatives.
    """
    function = problem.objective.function
    uses_differences = isinstance(function, Numerical) and function.uses_differences
    is_small = len(problem.lower) <= _MAX_CHEAP_DIFFERENCED_SIZE
    is_plain = problem.constraints is None and not isinstance(problem.objective, Squares)
    return uses_differences and is_plain and not is_small


def uses_products(problem: HostProblem, x: np.ndarray) -> bool:
    """Return whether Newton's steps come from conjugate gradients, because no factor of the Hessian is affordable."""
    function = problem.objective.function
    if not function.has_matrices(x):
        return True
    is_dense_too_costly = problem.route.cost.in_gradients > _MAX_FACTORIZED_HESSIAN_COST
    return is_dense_too_costly and not function.has_sparse_curvature(x)


def keeps_dense_inverse(problem: HostProblem) -> bool:
    """Return whether quasi-Newton steps keep a whole matrix, because its update costs no more than a gradient."""
    n = len(problem.lower)
    if not problem.route.descends_first or problem.is_bounded:  # Many changes of the active bounds outdate the matrix.
        return n <= MAX_DENSE_VARIABLES

    # The steps on a sample of the rows update the matrix too.
    work = problem.route.cost.gradient_work / problem.objective.function.num_blocks
    is_update_cheap = n**2 <= _INVERSE_ENTRIES_PER_WORK * max(work, HOST_WORK_PER_STEP)
    return n <= _MAX_DENSE_INVERSE_SIZE and is_update_cheap


def is_dense_spectrum_affordable(problem: HostProblem, n: int) -> bool:
    """Return whether the whole Hessian of `n` free variables costs little, or no more than Lanczos' method."""
    free_cost = problem.route.cost._replace(n=n)
    return free_cost.work <= _NEGLIGIBLE_HESSIAN_WORK or free_cost.in_gradients <= LANCZOS_COST


def choose_plan(problem: HostProblem, x: np.ndarray) -> Plan:
    """The row of the table for a problem at a point."""
    traits = ProblemTraits(problem, x)
    return next(plan for plan in PLANS if plan.applies(traits))
