"""Rounds whose step size `minimize` chooses where the user gives none."""

from __future__ import annotations

import math
from collections.abc import Callable

import equinox as eqx
import jax
import numpy as np
from jaxtyping import PyTree

from ..core.algorithms.solver import Solver
from ..core.arrays import trees
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..parts.tuning._step_trial import (
    MIN_WIDE_NETWORK_PARAMETERS,
    StepTuning,
    find_stable_step_size,
    step_size_by_trial,
)
from ..parts.tuning.tuned import Tuned
from .cluster.sharded import Sharded
from .protocol.method import Method
from .round import Round
from .rules import Gradient, Step

__all__ = ["MeasuredRound", "tune_network_step_size"]


class MeasuredRound(Round):
    """A round that approximates SGD, so that trials of SGD can choose its step size. They begin at the given one."""

    @property
    def default_step_size(self) -> float:
        """The step size before any trial."""
        return float(_get_round_step_size(self))

    def with_step_size(self, step_size: float) -> MeasuredRound:
        """Return the same round with another step size."""
        return eqx.tree_at(_get_round_step_size, self, step_size)

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        assert isinstance(problem, Sharded)
        return _tune_by_trial(self, problem, x, _get_round_step_size)


def tune_network_step_size(method: Method, problem: Problem, x: PyTree, max_step_size: float = math.inf) -> Solver:
    """Choose the step size by trials of SGD, up to `max_step_size`, unless the user has given one.

    Only a wide network gets the best step size of the trials. Other models keep the default if that is stable.
    """
    is_wide = trees.flat_size(x) >= MIN_WIDE_NETWORK_PARAMETERS
    if method.tunable and isinstance(problem, Sharded):
        return _tune_by_trial(method, problem, x, _get_method_step_size, max_step_size, only_if_unstable=not is_wide)
    return method


def _tune_by_trial(
    solver: Solver,
    problem: Sharded,
    x: PyTree,
    get_step_size: Callable[..., PyTree],
    max_step_size: float = math.inf,
    *,
    only_if_unstable: bool = False,
) -> Solver:
    """Run short trials of SGD on the pooled data, and return the solver with the best step size up to `max_step_size`.

    `get_step_size(solver)` returns the field that holds the step size. The result wraps the solver in `Tuned`, which
    uses the same function to locate and replace that field. `Tuned` also adds the trials' oracle calls to those of the
    run. Without a batch size the solver is returned unchanged.
    """
    # Without a batch size, the loss of a row may depend on other rows, so no minibatch can be drawn.
    if problem.batch_size is None:
        return solver
    solver.check(problem, x)  # Report unsuitable arguments before the trials run.

    # In a round each worker draws a batch. The trials use all of these as one batch, which costs one `minibatch` call.
    batch_size = problem.batch_size * problem.workers.count
    initial_step_size = float(get_step_size(solver))

    search = find_stable_step_size if only_if_unstable else step_size_by_trial
    trial = search(problem.without_blocks(), x, _pool_rows(problem), batch_size, initial_step_size)
    if only_if_unstable and trial.step_size == initial_step_size:
        return solver

    calls = Calls(minibatch=math.ceil(trial.num_rows_used / batch_size))
    step_size = np.asarray(min(trial.step_size, max_step_size), trees.real_dtype(x))
    return Tuned(solver, StepTuning(calls, step_size, get_step_size))


def _get_method_step_size(method: PyTree) -> PyTree:
    """Select the step size of a `Method`."""
    return method.step_size


def _get_round_step_size(solver: Round) -> PyTree:
    """Select the step size of a round: that of the workers if they apply one, else that of the server."""
    assert isinstance(solver.worker, Gradient) and isinstance(solver.server, Step)
    if solver.worker.step_size is None:
        return solver.server.optimizer.numbers["learning_rate"]
    return solver.worker.step_size


def _pool_rows(problem: Sharded) -> PyTree:
    """Return the rows of all workers along one axis. Clients of unequal sizes already hold them in that form."""
    pooled = getattr(problem, "rows", None)
    if pooled is not None:
        return pooled
    return jax.tree.map(lambda a: np.asarray(a).reshape(-1, *a.shape[2:]), problem.data)
