"""Whether shuffled blocks of rows have changed an objective, and the same problem with all rows at once.

Rows *interact* if the loss of one depends on others, as in a choice model or under batch normalization.
"""

import copy
import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ...core.arrays.memory import device_memory_bytes
from ...core.models._torch_blocks import RowBlocks
from ...core.models._torch_row_mean import RowMeanProblem
from ...core.objectives._host_rows import HostRows
from ...core.objectives.problem import EmpiricalRisk
from ...core.running._job import current_team
from ..rounding import SUM_ERROR_IN_EPSILONS
from .compiled import Compiled
from .conversion import compile_scalar_objective
from .functions import Function
from .objectives import Scalar
from .passes import PassFunction
from .problem import HostProblem
from .row_sums import RowSum, sum_consecutive_batches

__all__ = ["BlockedRows", "find_blocked_rows", "join_like"]

_NEIGHBOR_IN_EPSILONS = 4  # A point that is moved by so much changes every rounding.
_NOISE_MARGIN = 10  # times the change of the value at such neighbors
_MAX_COMPARED_BYTES = 2**28  # of intermediate arrays; more would raise the run's peak memory by over a half
_MAX_MEMORY_FRACTION = 0.25  # for the intermediate arrays of all rows; a Hessian product needs three times that


class BlockedRows(NamedTuple):
    """The rows of a `problem` whose objective is evaluated in shuffled blocks.

    **Fields:**
    - `batch_size`: the user's, or None.
    - `estimate_work()`: an estimate of the entries in the intermediate arrays of all rows.
    - `sum_consecutive_blocks(x)`: the value from blocks that keep the order of the rows.
    - `join()`: the problem whose loss gets all rows at once.
    - `is_dataset`: whether the rows are read on demand.
    """

    problem: HostProblem
    batch_size: int | None
    estimate_work: Callable[[], float]
    sum_consecutive_blocks: Callable[[np.ndarray], float]
    join: Callable[[], HostProblem]
    is_dataset: bool = False

    @property
    def is_promised_all(self) -> bool:
        """Whether the loss may rely on getting all rows at once."""
        return self.batch_size is None and not self.is_dataset

    @property
    def num_bytes(self) -> float:
        """An estimate of the memory that a gradient of all rows at once takes."""
        return self.estimate_work() * self.problem.dtype.itemsize

    @property
    def fit_in_memory(self) -> bool:
        """Whether a run can pass all rows at once."""
        (is_too_large,) = current_team().max_over_processes(
            self.num_bytes > _MAX_MEMORY_FRACTION * device_memory_bytes()
        )
        return not is_too_large

    @np.errstate(all="ignore")
    def interact_at(self, x: np.ndarray) -> bool:
        """Return whether the rows in their own order give another value at `x`, beyond rounding errors."""
        problem = self.problem
        value = problem.objective.function.probe(x)[0]
        if self.is_promised_all and self.num_bytes <= _MAX_COMPARED_BYTES:
            ordered_value = self.join().objective.plain_value(x)
        else:
            ordered_value = self.sum_consecutive_blocks(x)
        if not np.isfinite([value, ordered_value]).all():
            return bool(np.isfinite([value, ordered_value]).any())
        excess = abs(ordered_value - value) - SUM_ERROR_IN_EPSILONS * problem.machine_epsilon * abs(value)
        if excess <= 0:
            return False

        # Where terms cancel, as near an exact fit, the rounding errors are not small beside the value.
        offsets = _NEIGHBOR_IN_EPSILONS * problem.machine_epsilon * np.random.default_rng(0).uniform(-1, 1, (3, len(x)))
        neighbors = filter(problem.may_evaluate, (problem.clip_to_bounds(x * (1 + offset)) for offset in offsets))
        changes = [abs(problem.objective.function.probe(neighbor)[0] - value) for neighbor in neighbors]
        return bool(excess > _NOISE_MARGIN * max(changes, default=0))


def find_blocked_rows(problem: HostProblem) -> BlockedRows | None:
    """Return the rows of a problem, or None if its loss gets them as the user has arranged them."""
    function = problem.objective.function
    if isinstance(function, PassFunction) and function.in_torch is not None:
        return _find_in_torch(problem, function.in_torch)
    if not isinstance(function, Compiled):
        return None

    traced = function.problem
    if isinstance(traced, EmpiricalRisk) and traced._is_in_blocks(problem.template):  # pyright: ignore[reportPrivateUsage]

        def sum_in_order(x: np.ndarray) -> float:
            if getattr(traced, "returns_mean", False):  # Its blocks cannot be padded.
                return _drop_batch_size(problem, traced).objective.plain_value(x)
            return sum_consecutive_batches(function, problem.template, x)

        return BlockedRows(
            problem,
            batch_size=traced.batch_size,
            estimate_work=lambda: function.work.evaluation,
            sum_consecutive_blocks=sum_in_order,
            join=lambda: _drop_batch_size(problem, traced),
        )
    if not isinstance(function, RowSum):
        return None
    return BlockedRows(
        problem,
        batch_size=getattr(traced, "batch_size", None),
        estimate_work=lambda: function.work.evaluation,
        sum_consecutive_blocks=function.sum_consecutive_blocks,
        join=lambda: _replace_function(problem, function.whole),
    )


def join_like(problem: HostProblem, other: HostProblem) -> HostProblem:
    """Return a problem with all rows at once if its `other` form, in another precision, has them so."""
    rows = find_blocked_rows(problem)
    return problem if rows is None or find_blocked_rows(other) is not None else rows.join()


def _find_in_torch(problem: HostProblem, mean: RowMeanProblem) -> BlockedRows | None:
    blocks = mean.model.blocks
    if not isinstance(blocks, RowBlocks) or not any(current_team().max_over_processes(blocks.num_blocks > 1)):
        return None

    def read(other_blocks: RowBlocks) -> HostProblem:
        other = mean.with_blocks(other_blocks)
        return _replace_function(problem, PassFunction.of_torch(other, problem.template, problem.lower, problem.upper))

    def sum_consecutive_blocks(x: np.ndarray) -> float:
        return read(dataclasses.replace(blocks, is_shuffled=False)).objective.plain_value(x)

    return BlockedRows(
        problem,
        batch_size=mean.model.batch_size,
        is_dataset=isinstance(blocks.data, HostRows),
        estimate_work=lambda: mean.estimate_work().evaluation,
        sum_consecutive_blocks=sum_consecutive_blocks,
        join=lambda: read(blocks.joined()),
    )


def _drop_batch_size(problem: HostProblem, traced: EmpiricalRisk) -> HostProblem:
    whole = copy.copy(traced)
    object.__setattr__(whole, "batch_size", None)
    function = compile_scalar_objective(whole, problem.template, problem.lower, problem.upper)
    prepared = problem.traced() if problem.constraints is None else None
    joined = prepared and dataclasses.replace(prepared, problem=whole)
    return dataclasses.replace(_replace_function(problem, function), traced=lambda: joined)


def _replace_function(problem: HostProblem, function: Function) -> HostProblem:
    """Return the problem with another function as its objective, which keeps the plan and the counts of calls."""
    function.serves_descent = problem.route.descends_first
    function.is_smooth = problem.objective.function.is_smooth
    objective = Scalar(function, problem.objective.calls, problem.objective.as_squares)
    return dataclasses.replace(problem, objective=objective)
