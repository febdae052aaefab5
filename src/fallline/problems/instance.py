"""The form of a built-in problem: an objective with data, an initial point, and facts about the solution."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import Solver
from ..core.objectives.problem import Problem
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running.stopping import StoppingRule
from ..data.reading import ReadSummary

__all__ = [
    "ClassMap",
    "FanChart",
    "Images",
    "Instance",
    "OutputFile",
    "OutputTable",
    "as_default_float",
    "override_termination",
]


class ClassMap(NamedTuple):
    """An image of classes. `numbers` has the class of each pixel, counted from 1, or 0 for a pixel without one."""

    numbers: Int[np.ndarray, "height width"]
    names: tuple[str, ...]


class FanChart(NamedTuple):
    """A fan chart: the `observed` series, the `medians` of its next steps, and intervals around them.

    `intervals` maps a name to the lower and the upper limits. `times` holds the times of the series and of the steps,
    by default their numbers.
    """

    observed: Float[np.ndarray, " n"]
    medians: Float[np.ndarray, " steps"]
    intervals: Mapping[str, tuple[Any, Any]]
    times: np.ndarray | None = None
    time_label: str = "row"


class OutputTable(NamedTuple):
    """A table: the names of its columns, if it has any, and the columns, as arrays of numbers or lists of text."""

    header: Sequence[str] | None
    columns: Sequence[Any]


class OutputFile(NamedTuple):
    """An answer that is written as a file: what it is, and a table or an image with values from 0 to 1."""

    description: str
    content: OutputTable | np.ndarray


Images = Mapping[str, Float[np.ndarray, "height width"] | ClassMap | FanChart]


def _return_nothing(x: PyTree) -> dict[str, Any]:
    return {}


def _accept(solution: Solution) -> Solution:
    return solution


@dataclasses.dataclass(frozen=True)
class Instance:
    """One problem with its data.

    **Fields:**
    - `problem`: the objective, with its lower bound and symmetry for certificates.
    - `start`: `key -> x0`, an initial point in JAX's default precision.
    - `description`: the objective and the data in a sentence or two.
    - `answer`: what is known about the solution, in words.
    - `measure`: `x -> {name: number or words}`, for example the distance from the solution, or an accuracy.
    - `draw`: `direction -> {title: image}`, if directions can be shown as images; empty otherwise.
    - `view`: `(start, x) -> {title: image}`, if points can be shown as images.
    - `solver`, `stop`: the default method and stopping rule.
    - `judge`: `solution -> solution`, which changes the status if the answer does not explain the data.
    - `readings`: what was read from the user's files.
    - `outputs`: `x -> {name of a file: OutputFile}`, the answer in the user's terms.
    - `driver`: a function that does the whole job better than `solver` from `start`. It takes `steps`, `stop`, `key`,
      `checkpoint` and `progress`, and `fallline solve` calls it unless a solver or an initial point is named.
    """

    problem: Problem
    start: Callable[[Array], PyTree]
    description: str
    answer: str
    measure: Callable[[PyTree], Mapping[str, float | str]] = _return_nothing
    draw: Callable[[PyTree], Images] = _return_nothing
    view: Callable[[PyTree, PyTree], Images] | None = None
    solver: Solver | None = None
    stop: StoppingRule | None = None
    judge: Callable[[Solution], Solution] = _accept
    readings: Sequence[ReadSummary] = ()
    outputs: Callable[[PyTree], Mapping[str, OutputFile]] = _return_nothing
    driver: Callable[..., Solution] | None = None


def override_termination(solution: Solution, ending: Ending, cause: str) -> Solution:
    """Return the solution with another ending and its cause, for a `judge` that rejects it."""
    status = dataclasses.replace(solution.status, code=np.int32(ending), cause=cause)
    return dataclasses.replace(solution, status=status)


def as_default_float(array: Any) -> Float[np.ndarray, ...]:
    """Convert an array to JAX's default precision: float64 where 64-bit mode is on, else float32."""
    return np.asarray(array, jax.dtypes.canonicalize_dtype(float))
