"""`ProblemForms`: the problem of a search as its descents see it: as it is, without a Jacobian, or on a sample."""

import copy
import dataclasses
import functools
import math
from collections import Counter

from ..account import count_work
from ..growing_samples import MIN_BLOCKS
from ..plan import choose_route
from ..problem.conversion import compile_scalar_objective
from ..problem.objectives import Scalar, Squares
from ..problem.problem import HostProblem
from ..problem.route import HessianCost
from .descents import Method, Trial

__all__ = ["ProblemForms", "count_separately"]

_VARIABLES_PER_BLOCK = 200  # of a sample, which then has about ten rows for each variable


class ProblemForms:
    """The forms of a `problem`. Each is made when it is first needed."""

    def __init__(self, problem: HostProblem):
        self.problem = problem
        self._blocks_per_sample = math.ceil(len(problem.lower) / _VARIABLES_PER_BLOCK)
        self._last_sample: tuple[int, HostProblem] | None = None

    @functools.cached_property
    def on_all_rows(self) -> HostProblem:
        """The problem, but a sum of squares in JAX as a plain objective, whose gradient takes one pass."""
        problem = self.problem
        prepared = problem.traced() if isinstance(problem.objective, Squares) and problem.constraints is None else None
        if prepared is None:
            return problem
        function = compile_scalar_objective(prepared.problem, problem.template, problem.lower, problem.upper)
        function.serves_descent = True
        objective = Scalar(function, problem.objective.calls)
        route = choose_route(HessianCost(function.work, function.n), problem.template)
        return dataclasses.replace(problem, objective=objective, route=route)

    @property
    def sample_fraction(self) -> float:
        """The fraction of the rows in a sample, which is 1 unless they are many."""
        num_blocks = self.on_all_rows.objective.function.num_blocks
        if MIN_BLOCKS * self._blocks_per_sample > num_blocks or self.problem.constraints is not None:
            return 1.0
        return self._blocks_per_sample / num_blocks

    def on_sample(self, index: int | None) -> HostProblem:
        """Return the problem on the sample with this number, which counts its own calls; on all rows for None."""
        if index is None:
            return self.on_all_rows
        if self._last_sample is None or self._last_sample[0] != index:
            function = self.on_all_rows.objective.function
            size = self._blocks_per_sample
            first = size * (index % ((function.num_blocks - 1) // size))  # The last block may be short.
            objective = Scalar(function.on_blocks(range(first, first + size)))
            sample = dataclasses.replace(self.on_all_rows, objective=objective, earlier_calls=Counter())
            self._last_sample = index, sample
        return self._last_sample[1]

    def for_trial(self, trial: Trial) -> HostProblem:
        """Return the form on which a trial descends."""
        return self.problem if trial.method is Method.SOLVER else self.on_sample(trial.sample)

    def count_calls(self, calls: Counter[str], sample: int | None) -> None:
        """Add calls that were counted separately to those of the problem. Those on a sample count by its rows."""
        if sample is not None:
            calls = Counter(gradient=math.ceil(self.sample_fraction * count_work(self.problem, calls)))
        self.problem.earlier_calls.update(calls)


def count_separately(problem: HostProblem) -> HostProblem:
    """Return the same problem with counts and caches of its own."""
    objective = copy.copy(problem.objective)
    objective.function = copy.copy(objective.function)
    objective.function.forget_measurements()
    objective.calls = Counter()
    return dataclasses.replace(problem, objective=objective, earlier_calls=Counter())
