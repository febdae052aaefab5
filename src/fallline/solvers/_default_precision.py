"""How the answer of a run in float64 reaches a program in which JAX computes in float32."""

import copy
import dataclasses
import functools

import jax
import numpy as np

from .._engine.answer import Answer
from .._engine.loop import Run
from .._engine.problem.compiled import Compiled
from .._engine.problem.objectives import Squares
from .._engine.problem.problem import HostProblem
from .._engine.problem.specification import ProblemSpec
from .._engine.rounding import default_tolerance
from .._engine.whole_call import FLOAT32_ERROR
from ..core.objectives.problem import Objective
from ..core.objectives.residuals import Residuals
from ..core.results.status import Ending

__all__ = ["review_for_float32"]

_TOLERANCE = default_tolerance(float(np.finfo(np.float32).eps))
_MAX_MODEL_ERROR = 10 * FLOAT32_ERROR  # relative; a well-scaled model loses at most two of the seven digits


@np.errstate(all="ignore")
def review_for_float32(spec: ProblemSpec, answer: Answer) -> tuple[Answer, bool]:
    """Return the answer, and whether its point must stay in float64 since rounding would spoil it, as on timestamps.

    The answer loses its success if the user's function rounds that point or its data, and so misses the value by far.
    """
    problem, run = answer.solver.problem, answer.best.run
    if run.status.ending not in (Ending.CONVERGED, Ending.UNCERTIFIED):
        return answer, False
    minimum = _Minimum(problem, run)
    keeps_64_bits = minimum.is_sensitive or minimum.measure_added_violation() > _TOLERANCE
    objective, _ = spec.split_off_constraints()
    if run.status.ending is not Ending.CONVERGED or not isinstance(objective, Objective | Residuals):
        return answer, keeps_64_bits

    # A plain call of a JAX function compiles each operation, and takes as long as a small run. So it needs a suspicion.
    if isinstance(problem.objective.function, Compiled):
        if not minimum.is_sensitive and minimum.agrees_with(minimum.value_with_rounded_data):
            return answer, keeps_64_bits
        keeps_64_bits = True

    plain_value = minimum.compute_plain_value(objective)
    if minimum.agrees_with(plain_value):
        return answer, keeps_64_bits
    reason = (
        f"float32 cannot hold this minimum, where your function gives {plain_value:.6g} for {run.value:.6g}: "
        "center and scale the data, or call jax.config.update('jax_enable_x64', True) first"
    )
    return answer.without_success(reason), True


class _Minimum:
    """The end of a `run` in float64, and what float32 does to it."""

    def __init__(self, problem: HostProblem, run: Run):
        self._problem = problem
        self._run = run
        self._rounded_x = _round(run.x)

    @functools.cached_property
    def _rounded_value(self) -> float:
        if np.array_equal(self._rounded_x, self._run.x):
            return self._run.value
        return self._problem.probe(self._rounded_x) if np.isfinite(self._rounded_x).all() else np.inf

    @functools.cached_property
    def _data_size(self) -> float:
        """The size of the data, as the value at 0 shows it. The run's gain would depend on the start."""
        size = abs(self._problem.probe(0 * self._run.x) - self._run.value)
        return size if 0 < size < np.inf else max(abs(self._run.first_value - self._run.value), 1)

    def _is_zero_beside(self, error: float) -> bool:
        return abs(self._run.value) <= _TOLERANCE * error

    @functools.cached_property
    def is_sensitive(self) -> bool:
        """Whether the rounding of the point changes the value noticeably."""
        change = abs(self._rounded_value - self._run.value)
        excess = change - _TOLERANCE * abs(self._run.value)
        if excess <= 0:
            return False

        # Beside a minimum of 0 any change is relatively large, so it is then compared with the data, and with 1.
        fraction = _TOLERANCE if self._is_zero_beside(change) else FLOAT32_ERROR**2
        return not excess <= fraction * min(self._data_size, 1)

    def measure_added_violation(self) -> float:
        """Return the largest change in the violation of a bound or a constraint that the rounding causes."""
        clipped = self._problem.clip_to_bounds(self._rounded_x)
        violations = np.abs(clipped - self._rounded_x)
        if (constraints := self._problem.constraints) is not None:
            added_excess = constraints.excess(clipped) - constraints.excess(self._run.x)
            violations = np.append(violations, np.abs(added_excess))
        return float(violations.max())

    @functools.cached_property
    def value_with_rounded_data(self) -> float:
        """The value of the compiled program, after its point and its data are rounded."""
        objective = copy.copy(self._problem.objective)
        for name, function in vars(objective).items():
            if isinstance(function, Compiled):
                setattr(objective, name, function.with_data(jax.tree.map(_round, function.problem)))
        return dataclasses.replace(self._problem, objective=objective).probe(self._rounded_x)

    def compute_plain_value(self, objective: Objective | Residuals) -> float:
        """Return what the user's function gives outside of the solver at the point, held in NumPy's float64."""
        self._problem.objective.calls["value"] += 1
        point = self._problem.rebuild(self._problem.tree(self._run.x))
        try:
            with jax.enable_x64(False):
                return np.asarray(objective.value(point), np.float64).item()
        except Exception:  # A function that takes only arrays of JAX, as one with `x.at` does, rounds all its inputs.
            return self.value_with_rounded_data

    def agrees_with(self, value: float) -> bool:
        """Return whether a value is at most twice the minimum, or misses it only as much as any exact fit would."""
        error = abs(value - self._run.value)
        if error <= abs(self._run.value):
            return True
        if not error <= FLOAT32_ERROR * self._data_size:
            return False

        # The terms of other losses may cancel, as those of a divergence do, which leaves errors of the first order.
        if self._is_zero_beside(error) or not (self.is_sensitive or isinstance(self._problem.objective, Squares)):
            return True

        # A common factor changes the model by that fraction, however much its terms cancel.
        return error <= abs(self._problem.probe((1 - _MAX_MODEL_ERROR) * self._run.x) - self._run.value)


def _round[Leaf](leaf: Leaf) -> Leaf:
    """Round an array of 64 bits to float32, and keep its dtype. Timestamps may be integers."""
    if isinstance(leaf, np.ndarray) and leaf.dtype in (np.float64, np.int64):
        return leaf.astype(np.float32).astype(leaf.dtype)
    return leaf
