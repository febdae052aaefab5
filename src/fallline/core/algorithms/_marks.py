"""What the library's own Optax transformations tell `minimize` about themselves.

The marks are attributes of the function `update`. So a transformation keeps its type and the settings by which
checkpoints know it, and a chain of several has no mark.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import optax

from .solver import Solver

RunPlanner = Callable[[int], Solver]


def with_algorithm[Transformation: optax.GradientTransformation](
    transformation: Transformation, algorithm_id: str
) -> Transformation:
    """Mark a new transformation with the id that results name as their `algorithm`."""
    vars(transformation.update)["_fallline_algorithm"] = (algorithm_id,)
    return transformation


def read_algorithm(transformation: object) -> tuple[str, ...]:
    """Return the id of a marked transformation, or no id."""
    return getattr(getattr(transformation, "update", None), "_fallline_algorithm", ())


def with_planner[Transformation: optax.GradientTransformation](
    transformation: Transformation, planner: RunPlanner, steps: int | None
) -> Transformation:
    """Let `minimize` take a new transformation as its solver, by default for `steps` steps.

    `planner` builds the solver for the run's number of steps.
    """
    vars(transformation.update)["_fallline_planner"] = planner, steps
    return transformation


def plan_run(
    solver: Solver | optax.GradientTransformation, steps: int | None, default_steps: int
) -> tuple[Solver, int]:
    """Return the solver and the step limit. Anything without a planner is returned unchecked."""
    update = solver.update if isinstance(solver, optax.GradientTransformation) else None
    planner, planned_steps = getattr(update, "_fallline_planner", (None, None))
    if steps is None:
        steps = int(planned_steps or default_steps)
    return cast(Solver, solver) if planner is None else planner(steps), steps
