"""What keeps the run of a differentially private solver private, for `minimize`, `train` and the command line alike.

The solver's ε covers its models and its state, as long as nobody knows the key of the noise. It covers nothing else
that is computed from the data. So such a run has a secret key, measures only its model, and is judged by its state.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence
from typing import ClassVar, Protocol, cast, runtime_checkable

import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, PyTree

from ..algorithms.solver import Solver
from ..arrays import trees
from ..errors import is_traced
from ..objectives.problem import Problem
from ..results.calls import Calls
from ..results.solution import MODEL_NORM, Solution
from ..results.status import Ending

NO_MINIMUM = (
    "no minimum: in the last rounds, the examples' clipped gradients were far from canceling. "
    "Standardize the columns and the targets by public figures, or take more rounds with `restart=1`"
)
WORSE_THAN_START = (
    "worse than the start: the noisy changes of the examples' losses show that their mean has risen. "
    "Standardize the columns and the targets by public figures, or lower `step_size`"
)
NO_EVIDENCE = (
    "not shown to be better than the start: the noise is too large to tell whether the mean loss has fallen. "
    "Standardize the columns and the targets by public figures, use more rows, or raise `epsilon`"
)
NOT_JUDGED = (
    "not judged: that takes two restarts, and then the last of the planned rounds, which test the final model. "
    "Take all planned rounds, plan more of them, or lower `restart`"
)


class Sealed:
    """A mixin that makes a problem show only the norm of the model to records, stopping rules and callbacks."""

    measures: ClassVar[tuple[str, ...]] = (MODEL_NORM,)
    measuring: ClassVar[Calls] = Calls()

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        return {MODEL_NORM: trees.norm(x)}

    def subsample_for_records(self, x: PyTree) -> None:
        return None

    def aux(self, x: PyTree) -> None:
        return None


@functools.cache
def _make_sealed_class(problem_class: type[Problem]) -> type[Problem]:
    """Derive a class, since a solver needs all oracles and fields of the user's problem, which may be a subclass."""
    return cast(type[Problem], type(problem_class.__name__, (Sealed, problem_class), {}))


def seal(problem: Problem) -> Problem:
    """Return a `Sealed` problem with the same data and oracles."""
    return problem if isinstance(problem, Sealed) else _copy_as(_make_sealed_class(type(problem)), problem)


def unseal(problem: Problem) -> Problem:
    """Undo `seal`."""
    _, problem_class = type(problem).__bases__
    return _copy_as(problem_class, problem)


def _copy_as(problem_class: type[Problem], problem: Problem) -> Problem:
    copy = object.__new__(problem_class)
    vars(copy).update(vars(problem))
    return copy


def asks_for_metrics(metric_names: Sequence[str], record: object, stop: object) -> bool:
    """Whether the user's options `record` or `stop` name one of a problem's metrics, which are exact."""
    recorded = cast(Sequence[object], record) if isinstance(record, list | tuple) else ()
    return any(name in recorded or name in getattr(stop, "needs", ()) for name in metric_names)


def privacy_caveats(method: Solver, *, is_seeded: bool, is_evaluated: bool) -> tuple[str, ...]:
    """List what the user has asked for that the ε of a private method does not cover."""
    caveats: list[str] = []
    if method.is_private and is_seeded:
        caveats.append("ε does not hold against anybody who knows the key of the first rounds: start anew without one")
    if method.is_private and is_evaluated:
        caveats.append("ε does not cover the losses: they are exact")
    return tuple(caveats)


@runtime_checkable
class _JudgesNoisyGradients(Protocol):
    """A private solver that can judge its run by what it has released, and so without spending privacy."""

    def has_final_verdict(self, state: PyTree) -> Bool[Array, ""]:
        """Whether all planned steps are taken, and have released enough to be judged."""
        ...

    def has_missed_minimum(self, problem: Problem, state: PyTree) -> Bool[Array, ""]:
        """Whether the noisy releases show the model far from a minimum, or fail to show it better than the start."""
        ...

    def explain_failure(self, problem: Problem, state: PyTree) -> tuple[str, ...]:
        """Return a sentence unless the noisy releases show that the model can be used."""
        ...


def review_private_run(solution: Solution, solver: Solver, problem: Problem, *, is_seeded: bool) -> Solution:
    """Decide the `success` of a private run from its state, and warn of what its ε does not cover."""
    warnings = privacy_caveats(solver, is_seeded=is_seeded, is_evaluated=not isinstance(problem, Sealed))
    is_final = None
    if isinstance(solver, _JudgesNoisyGradients):
        has_missed_minimum = solver.has_missed_minimum(problem, solution.state)
        has_finished = solver.has_final_verdict(solution.state) & (solution.status.code != Ending.DIVERGED)
        is_final = has_finished & jnp.logical_not(has_missed_minimum)
        if not is_traced(is_final):
            is_final = bool(is_final)
            warnings = (*solver.explain_failure(problem, solution.state), *warnings)
    return dataclasses.replace(solution, is_final=is_final, warnings=(*solution.warnings, *warnings))
