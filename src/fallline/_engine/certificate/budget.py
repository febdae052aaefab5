"""`Budget`: what a certificate may spend on curvature. It is counted and never timed, so that all processes agree."""

import dataclasses
import functools
from typing import NamedTuple

import numpy as np

from ..account import ORACLE_COSTS
from ..plan import LANCZOS_COST, is_dense_spectrum_affordable, uses_products
from ..problem.problem import HostProblem
from .limits import CertificateLimits

__all__ = ["Budget", "RunSummary"]

# The ceiling after a run: a multiple of its work, but enough for a short run too.
_MAX_WORK_IN_RUNS = 4
_MIN_PRODUCTS = 200  # Most models of data need under half of them.
_MIN_WORK = 2e9  # array entries, which take a few seconds

# After a run, a dense Hessian is formed if it takes so little work, or so few gradients.
_NEGLIGIBLE_WORK_AFTER_RUN = 3e7  # array entries, or a tenth of a second
_MAX_DENSE_WORK_IN_RUNS = 0.5


class RunSummary(NamedTuple):
    """The run that has found a point: the work of the call so far in `gradients`, its method, and where it began."""

    gradients: float
    has_newton_steps: bool
    start: np.ndarray | None
    first_value: float


@dataclasses.dataclass(frozen=True)
class Budget:
    """The budget for the point `x`. The time limit counts from `start_time`. Without a `run`, only `limits` apply."""

    problem: HostProblem
    x: np.ndarray
    limits: CertificateLimits
    start_time: float
    run: RunSummary | None = None
    known_hessian: np.ndarray | None = None  # from an earlier examination of the same point

    @functools.cached_property
    def has_cheap_hessian(self) -> bool:
        """Whether the Hessian may be compiled, formed as a matrix and factorized. Finding out may take products."""
        objective = self.problem.objective
        earlier_products = objective.function.num_products
        is_cheap = self._is_hessian_cheap()
        objective.calls["hvp"] += objective.function.num_products - earlier_products
        return is_cheap

    def _is_hessian_cheap(self) -> bool:
        """Return whether the Hessian can be afforded as a matrix. `self.run` is the solver's run, if there was one."""
        problem = self.problem
        function = problem.objective.function

        if not problem.route.descends_first:
            return problem.constraints is not None or function.has_matrices(self.x)
        if self.run is not None and self.run.has_newton_steps:  # Newton's method compiled it, unless matrix-free.
            return not uses_products(problem, self.x)
        if problem.constraints is not None:  # A costly KKT matrix would take far more work than the solver's run.
            return self.run is None and function.has_matrices(self.x)

        # A sparse Hessian is worth factorizing, because Lanczos' method fails on it if it is ill-conditioned.
        can_detect_sparsity = function.detection_work <= function.detection_budget
        may_be_sparse = can_detect_sparsity and function.has_short_columns(self.x)
        return may_be_sparse and function.has_matrices(self.x) and function.has_sparse_curvature(self.x)

    def affords_dense_hessian(self, n: int) -> bool:
        """Return whether the whole Hessian of `n` free variables costs little, or no more than Lanczos' method."""
        route = self.problem.route
        if not route.descends_first or self.has_cheap_hessian:
            return True
        if self.run is None:
            return is_dense_spectrum_affordable(self.problem, n)
        dense_cost = route.cost._replace(n=n)
        max_gradients = min(_MAX_DENSE_WORK_IN_RUNS * self.run.gradients, LANCZOS_COST)
        return dense_cost.work <= _NEGLIGIBLE_WORK_AFTER_RUN or dense_cost.in_gradients <= max_gradients

    @property
    def max_products(self) -> int:
        """The number of Hessian products after which Lanczos' method gives up."""
        route = self.problem.route
        if self.run is None or not route.descends_first:
            return self.limits.max_hvp
        gradients = max(_MAX_WORK_IN_RUNS * self.run.gradients, _MIN_WORK / route.cost.gradient_work)
        return int(np.clip(gradients / ORACLE_COSTS["hvp"], _MIN_PRODUCTS, self.limits.max_hvp))

    @property
    def advice_on_products(self) -> str:
        """How the user can allow more products, by an option that the call has."""
        return "raise max_hvp" if self.run is None else "fallline.certify can examine this point for longer"
