"""A loss that is known only through random estimates, as a problem for `minimize`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..core.algorithms.solver import Solver
from ..core.arrays import trees
from ..core.errors import is_traced, warn_user
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.results.result import suppress_divergence_warnings
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running import loop
from ..core.tracing.program import Program, trace_to_program

_RANDOM_RECORD_INTERVAL = 50  # steps; a record costs about as much as a step
_MIN_DISTANCE_GROWTH_FACTOR = 1.01  # a distance from the start that grows by less in the last quarter has come to rest


class Traced(eqx.Module):
    """A function, traced at the shapes of `args`. Equal programs share compiled code, whatever arrays they captured."""

    program: Program = eqx.field(static=True)
    consts: list[PyTree]
    missing: list[np.ndarray | None]  # for each constant, the mask of its NaN entries if it has any

    def __init__(self, fn: Callable[..., PyTree], *args: PyTree):
        """Trace `fn`. A run refuses NaN, which a model may mask, so NaN in a captured array is stored as a mask."""
        self.program, constants = trace_to_program(fn, *args)
        stored = []
        masks = []
        for captured in constants:
            constant = captured.copy() if isinstance(captured, np.ndarray) else captured  # the user may overwrite it
            has_nan = trees.is_floating(constant) and not is_traced(constant) and bool(np.isnan(constant).any())
            masks.append(np.isnan(constant) if has_nan else None)
            stored.append(np.where(np.isnan(constant), 0, constant) if has_nan else constant)
        self.consts = stored
        self.missing = masks

    @jax.jit
    def __call__(self, *args: PyTree) -> PyTree:
        constants = [
            constant if mask is None else jnp.where(mask, jnp.nan, constant)
            for constant, mask in zip(self.consts, self.missing, strict=True)
        ]
        return self.program(constants, *args)


class ExpectedLoss(Problem):
    """The mean of `estimate(x, key)` over keys.

    It measures `value`, the estimate for one fixed key, and the `distance` of `x` from `start`.
    """

    oracles: ClassVar[frozenset[str]] = frozenset({"value", "gradient", "minibatch"})
    measures: ClassVar[tuple[str, ...]] = ("value", "distance")
    measuring: ClassVar[Calls] = Calls(value=1)

    estimate: Callable[[PyTree, Array], Array]
    key: Array
    start: PyTree

    @property
    def random(self) -> bool:
        return True

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.estimate(x, self.key)

    def measure(self, x: PyTree) -> dict[str, Array]:
        return {"value": self.value(x), "distance": trees.norm(jax.tree.map(jnp.subtract, x, self.start))}

    def minibatch(self, x: PyTree, key: Array) -> tuple[Float[Array, ""], PyTree]:
        return jax.value_and_grad(lambda x: self.estimate(x, key))(x)


def minimize_expected_loss(
    problem: Problem, x: PyTree, solver: Solver, steps: int, key: Array, *, warns: bool = True, **options: Any
) -> Solution:
    """Run `minimize` with its `options`, with rare records of a random problem. If it `warns`, then of a divergence."""
    options.setdefault("every", _RANDOM_RECORD_INTERVAL if problem.random else 1)
    with suppress_divergence_warnings():
        run = loop.run(problem, x, solver, steps=steps, key=key, **options)
    if warns:
        warn_if_training_diverged(run)
    return run


def warn_if_training_diverged(run: Solution) -> None:
    if not is_traced(run.status) and run.status.ending is Ending.DIVERGED:
        advice = run.status.advice if run.steps else "the objective is not finite at the start"
        warn_user(f"training {run.status}: {advice}")


def describe_last_quarter(run: Solution) -> list[str]:
    """Describe the last quarter of a run on an `ExpectedLoss`, as a list of lines.

    The first line says how much the objective varied. A second line warns if the parameters moved steadily away from
    their start. Steady movement shows that the run has not converged, even if noise hides the gain in the objective.

    The list is empty if the run has too few records.
    """
    values = np.asarray(run.history.get("value", []))
    distances = np.asarray(run.history.get("distance", []))

    # The 1 includes the record at which the last quarter begins.
    records_in_last_quarter = min(len(values), len(distances)) // 4 + 1
    if records_in_last_quarter < 2:
        return []
    values = values[-records_in_last_quarter:]
    distances = distances[-records_in_last_quarter:]

    lines = [f"in the last quarter of the steps the objective varied by {np.ptp(values):.2g}"]
    grows_at_every_record = np.all(np.diff(distances) > 0)
    if grows_at_every_record and distances[-1] > _MIN_DISTANCE_GROWTH_FACTOR * distances[0]:
        # Report which share of the whole distance was covered in the last quarter. The remedies are more steps, or
        # rescaling the parameters to a size of about 1.
        last_quarter_share = 1 - distances[0] / distances[-1]
        lines.append(
            f"still moving: that quarter made {last_quarter_share:.0%} of the way; raise `steps`, or use units near 1"
        )
    return lines
