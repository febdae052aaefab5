"""`search`: the minimum of a simulator between bounds, in one call.

Several independent runs look for it, each with consensus-based optimization, CMA-ES, line scans and local descents.
A quadratic model chooses the first calls, and all those of a short search.

Whether the runs agree is the only sign that values alone can give of a global minimum. The loop is in NumPy, because
the simulator is where the time goes: a first call compiles nothing, and points have 64 bits.
"""

from __future__ import annotations

import dataclasses
import functools
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from jaxtyping import Float
from numpy.typing import ArrayLike

from .._global.batches import BatchedFunction, compile_in_blocks
from .._global.explorers import MAX_FULL_COVARIANCE_DIMENSION
from .._global.unit_cube import Points, Values
from ..core.arrays.trees import is_random_key
from ..core.checkpoints._identity import checkpoint_mismatch_error, reproduces_values
from ..core.checkpoints.changed_runs import restart_if_changed, stored_point_like
from ..core.checkpoints.checkpoint import Checkpoint
from ..core.errors import InputError, check_count
from ..core.results.result import Quality, Result
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running._host_loop import StateLoop
from ..core.running._job import accepts_run_options
from ..core.running.progress import Progress
from ..parts.generators import generator
from ..parts.workers import Workers
from ._search_agreement import RunEnds, count_agreeing, has_converged, is_agreement_scattered, is_on_plateau
from ._search_model import ModelDescents, allocate_model_points
from ._search_runs import MIN_CALLS_PER_RUN, Runs
from ._search_scale import SearchScale

__all__ = ["Found", "search"]

_DEFAULT_CALLS_PER_VARIABLE = 5000
_MIN_CALLS_PER_SHORT_RUN = 4  # on average, which leaves enough to detect and measure noise

_CHECKED_PARTS = 5  # of a stored search, whose best points are evaluated again: one for each run, by default
_SAME_VALUE_TOLERANCE = 1e-6  # relative difference from a stored value that float32 on another machine explains
_EPSILON = float(np.finfo(np.float64).eps)
_STOPPING_RULE_NAMES = {Ending.CONVERGED: "the agreement of most runs", Ending.BUDGET: "`calls`"}


@dataclasses.dataclass(frozen=True)
class Found(Result):
    """The lowest point that a search has seen.

    **Fields:**
    - `x`, `value`: the point, float64 of shape `(d,)`, and the simulator's answer there. Under noise, `value` is the
      mean of new calls at `x`.
    - `standard_error`: that of this mean, or NaN if the search ended before it was measured. Without noise it is None.
    - `agreeing`, `runs`: how many of the independent runs, this one included, ended as low; or within 1% of the bounds'
      distance of `x` in every variable, with a similar value. Under noise, as low means within its standard deviation.
    - `on_plateau`: whether over a quarter of the random points were as low as `x`, so that agreement shows nothing.
    - `ends`, `values`: the lowest point of each run, of shape `(runs, d)`, and its value.
    - `calls`: how often the simulator was called; `undefined`: how often it answered NaN.
    - `seconds`: the wall time.
    - `status`: converged if `x` is on no plateau and most runs agree, which is `success`. Unless most of them ended
      near `x`, or the function is noisy, three quarters must agree.
    - `quality`: the value compared with that of a random point.
    """

    x: Float[np.ndarray, " d"]
    value: float
    agreeing: int
    ends: Float[np.ndarray, "runs d"]
    values: Float[np.ndarray, " runs"]
    calls: int
    undefined: int
    seconds: float
    status: Status | None = None
    quality: Quality | None = None
    standard_error: float | None = None
    on_plateau: bool = False
    _is_scattered: bool = dataclasses.field(default=False, repr=False)
    _worker_warnings: tuple[str, ...] = dataclasses.field(default=(), repr=False)

    @property
    def warnings(self) -> tuple[str, ...]:
        """Why `x` may not be the lowest point, and whether workers have failed."""
        return self._doubts + self._worker_warnings

    @property
    def _doubts(self) -> tuple[str, ...]:
        if self.on_plateau:
            return ("many random points are as low, so this may be a plateau; narrow the bounds, or raise `calls`",)
        if self.runs == 1:
            return ("a single run: nothing confirms it",)
        if self._is_scattered:
            return ("the agreeing runs ended far apart, perhaps in local minima of equal depth; raise `calls`",)
        most_agree = 2 * self.agreeing > self.runs
        return () if most_agree else ("do not trust it yet, raise `calls`",)

    @property
    def runs(self) -> int:
        return len(self.values)

    def __str__(self) -> str:
        """Summarize the best point, the agreement of the runs, any warnings, and the cost of the search."""
        point = np.array2string(self.x, precision=6, threshold=12, separator=", ")
        remarks = list(self._doubts)
        if self.runs > 1:
            remarks.insert(0, f"{self.agreeing} of {self.runs} independent runs agree")
        undefined_note = f", {self.undefined} of them without a value" if self.undefined else ""
        return self.summary(
            f"value {self.value:.10g} at {point}",
            *self._describe_noise(),
            ": ".join(remarks),
            *self._worker_warnings,
            f"{self.calls} calls{undefined_note}, {self.seconds:.2f} s",
        )

    def _describe_noise(self) -> list[str]:
        if self.standard_error is None:
            return []
        if np.isnan(self.standard_error):
            return ["the function is noisy, and the search ended before this value was measured again"]
        return [
            f"the function is noisy: this is the mean of new calls, with the standard error {self.standard_error:.2g}"
        ]


@accepts_run_options
def search(
    value: Callable[[Any], Any],
    lower: ArrayLike,
    upper: ArrayLike,
    *,
    calls: int | None = None,
    runs: int = 5,
    key: jax.Array | int = 0,
    progress: bool | str = "auto",
    callback: Callable[[Progress], object] | None = None,
    checkpoint: Checkpoint | str | Path | None = None,
    seconds: float | None = None,
    workers: Workers = 1,
    vectorized: bool = False,
) -> Found:
    """Find the lowest value of a function between bounds, without derivatives; it may have many minima and jumps.

    **Arguments:**
    - `value`: the function to minimize. `value(x)` returns a real number for a vector, or NaN if it is undefined at x.
      A function that returns a JAX array is compiled, and is called for many points at once. Any other function gets
      one float64 vector at a time.
    - `lower`, `upper`: finite bounds, a number for each variable; one of them may be a single number for all. Positive
      bounds that differ by a factor of 100 or more are searched on a nearly logarithmic scale.
    - `calls`: the number of points at which the function is evaluated. More calls find better minima. By default the
      search takes 5,000 for each variable, but ends early if all runs soon agree and the function has no noise.
    - `runs`: the number of independent runs, among which the calls are divided. A run that is still converging may
      take calls from the later ones.
    - `key`: an integer seed, or a key of `jax.random`.
    - `progress`, `callback`, `checkpoint`, `seconds`: as for `minimize`. A step is a call of `value`.
    - `workers`: the number of processes that evaluate a costly function, −1 for all cores; or a function like `map`,
      such as that of an executor. The result does not depend on it.
    - `vectorized`: the function takes an array of shape `(d, m)` and returns the values of its m columns, as in SciPy.

    The search repeats a call, several times for a whole number. If its value changes, the function is noisy, and the
    means of new calls decide between the runs.

    The first Ctrl-C ends the search with the best point so far.

    An alternative is `fallline.global_minimize`, which spends all calls on one run and certifies the final point. If
    JAX can trace the function, it also proves that this point is the lowest.

    **Raises:** `InputError` if an argument cannot be used, if the function fails or does not return a real number, or
    if the function is undefined at all points that were tried.

    **Example:** The function may be any Python code.

    ```pycon
    >>> import fallline as fl
    >>> step = lambda x: abs(x[0] - 2) + (0 if x[1] > 1 else 5) + abs(x[1] - 3)
    >>> print(fl.blackbox.search(step, lower=[0, 0], upper=[5, 5]).x.round(1))
    [2. 3.]
    ```
    """
    start_time = time.perf_counter()
    if not callable(value):
        raise InputError("value", got=repr(value), expected="a function from a vector to a real number")
    low, high = _check_bounds(lower, upper)
    check_count("runs", runs, 1)
    may_end_early = calls is None
    if calls is None:
        calls = _DEFAULT_CALLS_PER_VARIABLE * len(low)
    check_count("calls", calls, max(MIN_CALLS_PER_RUN, _MIN_CALLS_PER_SHORT_RUN * int(runs)))
    model_points = allocate_model_points(int(np.sum(low < high)), int(calls))
    if len(model_points) < calls:  # The search is not a short one.
        check_count("calls", calls, MIN_CALLS_PER_RUN * int(runs))
    random = _make_generator(key)
    stored_point = _read_stored_best_point(checkpoint, low, may_end_early=may_end_early)

    # The loop provides the progress bar, the callback and checkpoints.
    no_evaluations = _Evaluations(
        values=np.empty(0),
        best_point=(low + high) / 2,
        lowest_value=np.inf,
        model_points=model_points,
    )
    with (
        StateLoop(
            "search",
            no_evaluations,
            steps=int(calls),
            compute_metrics=lambda state: {"value": state.lowest_value},
            get_point=lambda state: state.best_point,
        ) as loop,
        BatchedFunction(value, "value", workers=workers, vectorized=vectorized) as counted_function,
    ):
        # A checkpoint is recognized by the arguments of the call that wrote it. Leave two of them out of that test.
        ignored_arguments = {"value": None, "workers": None}
        loop.resume_from_checkpoint(identity=ignored_arguments)

        # On a resumed search, the simulator answers from the checkpoint's values before it calls the function again.
        may_compile = not vectorized and workers == 1
        replaying_simulator = _Simulator(counted_function, value if may_compile else None, loop, (low, high))

        scale = SearchScale(low, high)
        all_runs = Runs(
            lambda points: replaying_simulator(scale.to_variables(points)),
            (scale.lower, scale.upper),
            int(calls),
            random,
            should_stop=lambda: bool(loop.stop_reason),
            model=ModelDescents(loop.state.model_points, stored_calls=len(loop.state.values)),
            first_point=None if stored_point is None else scale.to_coordinates(stored_point),
        )
        ends = all_runs.run(int(runs), may_end_early=may_end_early)

        loop.report_and_check_stop(is_last=True)
        loop.report_final_progress()

    return _compare_runs(ends, int(runs), scale, counted_function, loop.stop_reason, start_time)


def _read_stored_best_point(
    checkpoint: Checkpoint | str | Path | None, low: np.ndarray, *, may_end_early: bool
) -> np.ndarray | None:
    """Return the best point of a stored search whose values belong to other points than this search would choose."""
    algorithm = "black-box search"
    if len(low) > MAX_FULL_COVARIANCE_DIMENSION:
        algorithm = "black-box search in many variables"
    elif may_end_early:
        algorithm = "black-box search with an early end"
    read_point = functools.partial(stored_point_like, template=low)
    return restart_if_changed(algorithm, checkpoint, read_point, data_arguments=("lower", "upper"))


def _make_generator(key: jax.Array | int) -> np.random.Generator:
    """Seed NumPy's generator. An integer seeds it directly, as stored searches need."""
    if isinstance(key, jax.Array) and (key.ndim > 0 or is_random_key(key)):
        return generator(key, "the search")
    check_count("key", key, 0)
    return np.random.default_rng(int(key))


def _compare_runs(
    ends: RunEnds,
    planned_runs: int,
    scale: SearchScale,
    function: BatchedFunction,
    early_ending: Ending | None,
    start_time: float,
) -> Found:
    """Build the result from the best point of each run. The search has converged if most of the planned runs agree.

    **Arguments:**
    - `ends`: those of the runs that took place, in the coordinates of `scale`.
    - `function`: the user's function, with the count of its calls.
    - `early_ending`: the reason why the search was stopped from outside, such as Ctrl-C or a time limit, or None.
    """
    points = scale.to_variables(ends.points)
    value = float(ends.values[ends.best_index])
    if value == np.inf:
        expected = "a real number at one of them; are the bounds too wide?"
        raise InputError("value", got=f"NaN or infinity at all of the {function.calls} points", expected=expected)

    initial_values = ends.sample_values[np.isfinite(ends.sample_values)]
    baseline_value = np.median(initial_values) if len(initial_values) else value

    box_widths = scale.upper - scale.lower
    ending = Ending.CONVERGED if has_converged(ends, planned_runs, box_widths) else Ending.BUDGET

    # A stop from outside is none of the stopping rules, so it gets the index `NO_STOPPING_RULE`.
    status = Status(
        code=early_ending or ending,
        step=function.calls,
        test=NO_STOPPING_RULE if early_ending else 0,
        rule_descriptions=(_STOPPING_RULE_NAMES[ending],),
        solver="search",
    )
    quality = Quality(
        name="value",
        value=value,
        baseline=float(baseline_value),
        baseline_name="a random point",
    )
    return Found(
        x=points[ends.best_index],
        value=value,
        agreeing=count_agreeing(ends, box_widths),
        ends=points,
        values=ends.values,
        calls=function.calls,
        undefined=function.num_undefined,
        seconds=time.perf_counter() - start_time,
        status=status,
        quality=quality,
        standard_error=None if ends.noise is None else ends.noise.standard_error,
        on_plateau=is_on_plateau(ends, box_widths),
        _is_scattered=is_agreement_scattered(ends, box_widths),
        _worker_warnings=function.warnings,
    )


class _Evaluations(NamedTuple):
    """What a checkpoint holds: all `values` in the order of their calls, and the best point with its value.

    `model_points` are those of `ModelDescents`.
    """

    values: Values
    best_point: Float[np.ndarray, " d"]
    lowest_value: float
    model_points: Points


class _Simulator:
    """The function's values, compiled if it is `traceable` and answers in JAX. Each batch is a step of the host loop.

    The search is deterministic. So a resumed one asks for the same points again, and gets the stored values.
    The best of these are computed again, since no hash can say what a simulator computes.
    """

    def __init__(
        self,
        function: BatchedFunction,
        function_to_compile: Callable[[Any], Any] | None,
        loop: StateLoop[_Evaluations],
        bounds: tuple[Points, Points],
    ):
        """Wrap a function so that a resumed search takes its first values from the checkpoint, without calling it.

        **Arguments:**
        - `function`: the user's function with a count of its calls. Its hook `should_stop` is set here.
        - `function_to_compile`: the user's bare function if it may be compiled, and otherwise None.
        - `loop`: the loop whose state holds the values of the checkpoint.
        """
        self._function = function
        self._function_to_compile = function_to_compile
        self._loop = loop
        self._bounds = bounds
        self._stored_values = loop.state.values

        # The buffer will hold the value of every call. It starts with the stored values, and grows when needed.
        self._value_buffer = self._stored_values

        # A few stored values will be computed again, to verify that the checkpoint belongs to this function.
        self._calls_to_recheck = _choose_checked_calls(self._stored_values)

        def should_stop() -> bool:
            """Honor a request to stop only once the count of calls has passed the number of stored values."""
            has_finished_replay = function.calls > len(self._stored_values)
            return has_finished_replay and loop.job.reason_to_stop() is not None

        function.should_stop = should_stop

    def __call__(self, points: Points) -> Values:
        """Return the values at the rows of `points`: stored ones as far as there are any, and then new ones."""
        if self._function_to_compile is not None:
            return self._call_first_time(self._function_to_compile, points)

        stored_values = self._replay(points)
        new_points = points[len(stored_values) :]
        new_values = self._evaluate(new_points) if len(new_points) else []
        return np.concatenate([stored_values, new_values])

    def _call_first_time(self, traceable: Callable[[Any], Any], points: Points) -> Values:
        """Evaluate one point alone. If the function answers with a JAX array, compile it for all further points."""
        self._function_to_compile = None
        first_value = self(points[:1])
        if self._function.has_returned_jax_array and _can_be_traced(traceable, points):
            self._function.compiled_evaluation = compile_in_blocks(traceable)
        if len(points) == 1:
            return first_value
        return np.concatenate([first_value, self(points[1:])])

    def _replay(self, points: Points) -> Values:
        """Return the checkpoint's values for as many of these points as it has, and count them as calls."""
        start = self._function.calls
        stored_values = self._stored_values[start : start + len(points)]
        is_in_batch = (start <= self._calls_to_recheck) & (self._calls_to_recheck < start + len(stored_values))
        for call in self._calls_to_recheck[is_in_batch]:
            self._check_value(points[call - start], float(self._stored_values[call]))

        self._function.calls += len(stored_values)
        self._function.num_undefined += int(np.isnan(stored_values).sum())
        return stored_values

    def _check_value(self, point: Float[np.ndarray, " d"], stored: float) -> None:
        """Raise an error unless the function still gives the checkpoint's `stored` value at `point`.

        A different value means that the checkpoint belongs to another function. The calls for this check do not count
        toward the budget: the function's counters are restored afterward.
        """
        function = self._function
        saved_counts = (function.calls, function.num_undefined)

        def evaluate(factor: float) -> float:
            """Evaluate the function at `factor` · point. Factors near 1 show how large its rounding errors are."""
            # The function's hook `should_stop` never stops while the count of calls is low. Set the count to 0, so that
            # Ctrl-C or a time limit cannot interrupt this check.
            function.calls = 0
            low, high = self._bounds
            nearby_point = np.clip(factor * point, low, high)
            return function(nearby_point[None])[0]

        # Allow a small relative error, or none if the stored value is NaN or infinite.
        allowed_error = _SAME_VALUE_TOLERANCE * np.nan_to_num(abs(stored), posinf=0)
        is_same = reproduces_values(stored, evaluate, rounding=_EPSILON, error=allowed_error)
        function.calls, function.num_undefined = saved_counts
        if not is_same:
            assert self._loop.job.checkpoint is not None
            raise checkpoint_mismatch_error(self._loop.job.checkpoint.folder, "value")

    def _evaluate(self, points: Points) -> Values:
        """Call the function at new points and return its values. Record the values and the best point in the loop."""
        new_values = self._function(points)
        loop = self._loop
        calls_after = self._function.calls

        calls_before = loop.step  # One step of the loop is one call of the function.

        # A request to stop can end the batch early. Then only the first points were evaluated.
        new_calls = calls_after - calls_before

        # The buffer holds the values of all calls, in order. Double it when it is full.
        if calls_after > len(self._value_buffer):
            self._value_buffer = np.resize(self._value_buffer, 2 * calls_after)

        self._value_buffer[calls_before:calls_after] = new_values[:new_calls]
        state = loop.state._replace(values=self._value_buffer[:calls_after])

        best_row = np.argmin(np.where(np.isnan(new_values), np.inf, new_values))
        if new_values[best_row] < state.lowest_value:
            state = state._replace(best_point=points[best_row].copy(), lowest_value=float(new_values[best_row]))

        loop.record(state, calls_after)
        loop.report_and_check_stop()  # This updates the progress bar, calls the callback, and may save a checkpoint.
        return new_values


def _choose_checked_calls(values: Values) -> np.ndarray:
    """Return the numbers of the first stored call, and of the one with the lowest value in each part of the search."""
    if len(values) == 0:
        return np.zeros(0, int)
    comparable_values = np.where(np.isnan(values), np.inf, values)
    parts = np.array_split(np.arange(len(values)), _CHECKED_PARTS)
    best_calls = [part[np.argmin(comparable_values[part])] for part in parts if len(part)]
    return np.unique([0, *best_calls])


def _can_be_traced(value: Callable[[Any], Any], points: Points) -> bool:
    """Return whether JAX can trace the function for a batch of points, and gets a scalar for each."""
    try:
        return jax.eval_shape(jax.vmap(value), points).shape == points.shape[:1]
    except Exception:  # of any kind: its author may branch on values
        return False


def _check_bounds(lower: ArrayLike, upper: ArrayLike) -> tuple[Float[np.ndarray, " d"], Float[np.ndarray, " d"]]:
    """Convert the bounds to float64 vectors of the same length. One of them may be a single number."""
    low = _as_bound("lower", lower)
    high = _as_bound("upper", upper)
    if low.ndim == 0 and high.ndim == 0:
        raise InputError(
            "lower", got=f"{low:g}, a single number as `upper`", expected=f"one for each variable, such as [{low:g}]"
        )
    if low.ndim == 1 and high.ndim == 1 and low.shape != high.shape:
        expected = f"a number for each variable, as in lower, of shape {low.shape}"
        raise InputError("upper", got=f"shape {high.shape}", expected=expected)

    low, high = np.broadcast_arrays(low, high)
    is_crossed = low > high
    if is_crossed.any():
        i = int(np.argmax(is_crossed))
        raise InputError("lower", got=f"{low[i]:g} at variable {i}", expected=f"at most the upper bound, {high[i]:g}")
    return low, high


def _as_bound(argument: str, bound: ArrayLike) -> np.ndarray:
    """Convert a finite number, or a vector of such, to float64. An error names the `argument`."""
    try:
        array = np.asarray(bound)
    except ValueError:  # rows of different lengths
        array = np.asarray(None)
    is_real_vector = array.dtype.kind in "fiu" and array.ndim <= 1 and array.size > 0
    if not (is_real_vector and np.isfinite(array).all()):
        raise InputError(argument, got=repr(bound), expected="finite numbers, one for each variable")
    return array.astype(np.float64)
