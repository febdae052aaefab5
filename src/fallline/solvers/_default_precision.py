"""How the answer of a run in float64 reaches a program in which JAX computes in float32."""

import contextlib
import copy
import dataclasses
import functools

import jax
import numpy as np
from jaxtyping import PyTree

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
from ..core.tracing._traversal import adds_large_constant

__all__ = ["review_for_float32"]

_TOLERANCE = default_tolerance(float(np.finfo(np.float32).eps))
_MAX_MODEL_ERROR = 10 * FLOAT32_ERROR  # relative; a well-scaled model loses at most two of the seven digits
_NOISE_MARGIN = 10  # times the noise of the value in float64, whose estimate is rough
_MIN_FAR_ORIGIN = 1e6  # Julian days and timestamps are larger.
_NUM_SAMPLED_ROWS = 1000  # To round all of a large table would add a tenth to the time, and its size to the memory.


@np.errstate(all="ignore")
def review_for_float32(spec: ProblemSpec, answer: Answer) -> tuple[Answer, bool]:
    """Return the answer, and whether its point must stay in float64 since rounding would spoil it, as on timestamps.

    The answer loses its success if the user's function rounds that point or its data, and so misses the value by far.
    """
    problem, run = answer.solver.problem, answer.best.run
    if run.status.ending not in (Ending.CONVERGED, Ending.UNCERTIFIED):
        return answer, False
    minimum = _Minimum(problem, run)
    is_far = bool(np.any(np.abs(run.x) > _MIN_FAR_ORIGIN))
    keeps_64_bits = minimum.is_sensitive or (is_far and minimum.measure_added_violation() > _TOLERANCE)
    objective, _ = spec.split_off_constraints()
    if run.status.ending is not Ending.CONVERGED or not isinstance(objective, Objective | Residuals):
        return answer, keeps_64_bits

    # A plain call of a JAX function compiles each operation, and takes as long as a small run. So it needs a suspicion.
    is_compiled = isinstance(problem.objective.function, Compiled)
    if is_compiled and not keeps_64_bits and not minimum.is_suspicious():
        return answer, False

    # An array of JAX would make a NumPy function compile too.
    plain_value = None
    for is_wide in (keeps_64_bits, not keeps_64_bits) if is_compiled else (True,):
        with contextlib.suppress(Exception):  # A function that uses `x.at` refuses NumPy's arrays.
            plain_value = minimum.compute_plain_value(objective, is_wide=is_wide)
            if minimum.agrees_with(plain_value):
                return answer, is_wide if is_compiled else keeps_64_bits
    if plain_value is None:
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
        self._gain = abs(run.first_value - run.value) if np.isfinite(run.first_value) else 0.0

        # Except in a sum of squares, terms may cancel, as in a divergence. That leaves errors of the first order.
        self._is_squares = isinstance(problem.objective, Squares)
        output_noise = problem.objective.function.last_noise
        noise = output_noise**2 if self._is_squares else output_noise + problem.machine_epsilon * min(self._gain, 1)
        self._max_noise = _NOISE_MARGIN * noise

    @functools.cached_property
    def _rounded_value(self) -> float:
        if np.array_equal(self._rounded_x, self._run.x):
            return self._run.value
        return self._problem.probe(self._rounded_x) if np.isfinite(self._rounded_x).all() else np.inf

    @functools.cached_property
    def _data_size(self) -> float:
        """The size of the data, as the value at 0 shows it. The run's gain would depend on the start."""
        rise = self._problem.probe(0 * self._run.x) - self._run.value
        return rise if _TOLERANCE * abs(self._run.value) < rise < np.inf else max(self._gain, 1)

    def _is_zero_beside(self, error: float) -> bool:
        return abs(self._run.value) <= _TOLERANCE * error

    @functools.cached_property
    def is_sensitive(self) -> bool:
        """Whether the rounding of the point changes the value noticeably."""
        change = abs(self._rounded_value - self._run.value)
        excess = change - _TOLERANCE * abs(self._run.value) - self._max_noise
        if excess <= 0:
            return False

        # Beside a minimum of 0 any change is relatively large, so it is then compared with the data, and with 1.
        fraction = _TOLERANCE if self._is_zero_beside(change) else FLOAT32_ERROR**2
        return not excess <= fraction * min(self._data_size, 1)

    def measure_added_violation(self) -> float:
        """Return the largest violation that the rounding adds to a bound, or to a constraint relative to its size."""
        clipped = self._problem.clip_to_bounds(self._rounded_x)
        violations = np.abs(clipped - self._rounded_x)
        if (constraints := self._problem.constraints) is not None:
            added_excess = constraints.excess(clipped) - constraints.excess(self._run.x)
            sizes = np.maximum(np.abs(constraints.function.values(self._run.x)), 1)
            violations = np.append(violations, np.abs(added_excess) / sizes)
        return float(violations.max())

    def is_suspicious(self) -> bool:
        """Return whether float32 may spoil the data of a compiled function, or a number in its code."""
        jaxpr = self._problem.objective.function.jaxpr
        if jaxpr is not None and adds_large_constant(jaxpr, _MIN_FAR_ORIGIN):
            return True
        return not self.agrees_with(self._compute_value_with_rounded_data())

    def _compute_value_with_rounded_data(self) -> float:
        """Return the value of the compiled program, after its point and its data are rounded."""
        objective = copy.copy(self._problem.objective)
        for name, function in vars(objective).items():
            if isinstance(function, Compiled) and any(map(_is_blurred_by_rounding, jax.tree.leaves(function.problem))):
                setattr(objective, name, function.with_data(jax.tree.map(_round_if_blurred, function.problem)))
        return dataclasses.replace(self._problem, objective=objective).probe(self._rounded_x)

    def compute_plain_value(self, objective: Objective | Residuals, *, is_wide: bool) -> float:
        """Return what the user's function gives outside of the solver, at a point in NumPy's float64 or in JAX."""
        self._problem.objective.calls["value"] += 1
        arrays = self._problem.tree(self._run.x)
        with jax.enable_x64(False):
            point = self._problem.rebuild(arrays if is_wide else jax.device_put(arrays))
            return np.asarray(objective.value(point), np.float64).item()

    def agrees_with(self, value: float) -> bool:
        """Return whether a value is at most twice the minimum, or misses it only as much as any exact fit would."""
        error = abs(value - self._run.value)
        if error <= abs(self._run.value) + self._max_noise:
            return True
        if not self.is_sensitive:
            fraction = _MAX_MODEL_ERROR**2 if self._is_squares else FLOAT32_ERROR

            # An overflow says nothing against the point. The value at 0 hides the data if the parameters are small.
            if not np.isfinite(value) or error <= fraction * max(self._data_size, self._gain, 1):
                return True
        if not error <= FLOAT32_ERROR * self._data_size:
            return False

        # A common factor changes the model by that fraction, however much its terms cancel.
        scaled_x = (1 - _MAX_MODEL_ERROR) * self._run.x
        return self._is_zero_beside(error) or error <= abs(self._problem.probe(scaled_x) - self._run.value)


def _round(array: np.ndarray) -> np.ndarray:
    """Return what JAX makes of an array in a sum with floats, in the array's own dtype. Large integers wrap around."""
    narrowed = array.astype(np.int32) if array.dtype == np.int64 else array
    return narrowed.astype(np.float32).astype(array.dtype)


def _is_blurred_by_rounding(leaf: PyTree) -> bool:
    """Return whether float32 loses much of the variation in a column of data, as of timestamps, integer ones too."""
    if not isinstance(leaf, np.ndarray) or leaf.dtype not in (np.float64, np.int64) or leaf.size == 0:
        return False
    rows = np.atleast_1d(leaf)[:_NUM_SAMPLED_ROWS]
    return bool(np.any(np.abs(_round(rows) - rows) > _MAX_MODEL_ERROR * np.ptp(rows, axis=0)))


def _round_if_blurred(leaf: PyTree) -> PyTree:
    return _round(leaf) if _is_blurred_by_rounding(leaf) else leaf
