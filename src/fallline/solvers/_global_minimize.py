"""`global_minimize`: the lowest minimum between bounds, with a proof where JAX can trace the function."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import time
from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import Array, PyTree

from .._engine.answer import Answer
from .._engine.global_minimum.forms import is_compiled
from .._engine.global_minimum.run import GlobalOptions, solve_globally
from .._engine.global_minimum.tolerance import DEFAULT_GAP
from .._engine.problem.problem import HostProblem
from .._engine.problem.specification import ProblemSpec, open_host_problem
from .._engine.solver import DefaultSolver
from .._global.batches import BatchedFunction, call_with_args
from .._global.meter import CountedFunction
from .._global.unit_cube import Points, Values
from ..core.arrays import inputs, trees
from ..core.arrays._keys import numpy_seed_from_key
from ..core.compilation.debugging import allows_nonfinite
from ..core.errors import (
    InputError,
    check_count,
    check_flag,
    check_nonnegative,
    check_positive,
    is_inside_jax_transform,
)
from ..core.objectives.host_functions import Flattener
from ..core.objectives.problem import Problem
from ..core.results.result import suppress_divergence_warnings
from ..core.results.solution import Solution
from ..core.running.progress import check_progress_option, compile_clock
from ..parts.workers import Workers, check_workers
from ._default_precision import review_for_float32
from ._results import build_solution, finalize_solution

__all__ = ["global_minimize"]

_MIN_CALLS = 20  # preparing a function takes up to five, and a search needs a sample
_MAX_START_ATTEMPTS = 20  # random points that are tried in order to find one at which the constraints have values


@allows_nonfinite
def global_minimize(
    problem: Problem | Callable[..., PyTree],
    lower: PyTree,
    upper: PyTree,
    *,
    constraints: object = None,
    args: tuple = (),
    seconds: float | None = 60,
    calls: int | None = None,
    gap: float = DEFAULT_GAP,
    absolute_gap: float | None = None,
    key: Array | int = 0,
    workers: Workers = 1,
    vectorized: bool = False,
    progress: bool | str = "auto",
) -> Solution:
    """Find the lowest minimum between bounds, and prove that no point is lower.

    Any function is searched, and its best points are finished and certified as by `minimize`. A function that JAX can
    trace also gets a rigorous lower bound, by interval branch and bound. That is practical for up to about six
    variables, and for more where the function is nearly convex or separable, or is a fit with linear parameters.

    **Arguments:**
    - `problem`: a callable `fn(x, *args) -> scalar`, NaN where it has no value; or a `Problem`, such as `Residuals`.
    - `lower`, `upper`: finite bounds, as pytrees in the form of `x`. One of them may be a single number for all.
    - `constraints`, `args`: as in `minimize`.
    - `seconds`: the time limit, or None. The run ends earlier once the proof is complete, or the calls are spent.
    - `calls`: the limit on the calls of a function that JAX cannot trace, finite differences included; for a traced
      one, on the points of the search. By default a search without a proof takes 5,000 for each variable.
    - `gap`: the distance between value and lower bound at which the proof is complete, relative to the value. Where
      the objective varies by less than its value, it is relative to that variation.
    - `absolute_gap`: the distance that suffices in any case. By default only a value that cannot be told from 0
      gets one, of the size of its errors.
    - `key`: the seed of the search, or a key of `jax.random`.
    - `workers`: the number of processes that evaluate a costly function in the search, −1 for all cores; or a function
      like `map`.
    - `vectorized`: the function takes arrays with a last axis of points, and returns a value for each, as in SciPy.
    - `progress`: a bar with value and gap on stderr; `"auto"` shows it in a terminal after a second.

    **Returns:** a `Solution`. Its verdict is `Verdict.GLOBAL_MINIMUM` only with a proof. No feasible point within the
    bounds is below its `lower_bound`, which is −∞ where nothing is known. `proof` has the gap, its history, and the
    reason if it is open. `minima` has the certificates of up to ten distinct minima. At the time limit, at the limit
    of memory and after the first Ctrl-C, the result is the best point and the bound so far.

    **Raises:** `InputError` where an argument cannot be used, where the function fails, and where it has no value at
    any point that is tried.

    **Example:** This function has about 100 local minima.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> ripples = lambda x: jnp.sum((x - 1) ** 2 - 10 * jnp.cos(2 * jnp.pi * x))
    >>> found = fl.global_minimize(ripples, lower=[-5, -5], upper=5)
    >>> print(found.x.round(3), found.certificate.verdict, round(found.lower_bound, 3))
    [1. 1.] global minimum -20.0
    ```
    """
    start_time = time.perf_counter()
    compile_seconds_before = compile_clock.seconds
    has_32_bit_result = not jax.config.read("jax_enable_x64")
    if is_inside_jax_transform():
        raise InputError(
            "problem", got="a call inside jit, vmap or a derivative", expected="one outside; minimize works inside"
        )
    options = _check_options(seconds, calls, gap, absolute_gap, key, progress)
    lower, upper = _as_finite_bounds(lower, upper)
    check_flag("vectorized", vectorized)
    check_workers(workers)

    is_batched = vectorized or workers != 1
    meter = None
    if callable(problem) and not isinstance(problem, Problem):
        meter = CountedFunction(problem, vectorized=vectorized)
    elif is_batched:
        raise InputError("problem", got=type(problem).__name__, expected="a plain function, with workers or vectorized")

    with contextlib.ExitStack() as stack, suppress_divergence_warnings():
        # Converting the problem to functions of one NumPy vector needs a point, which is drawn between the bounds.
        spec = ProblemSpec(meter or problem, None, args, constraints=constraints, lower=lower, upper=upper)
        try:
            host = _prepare_at_random_point(stack, spec, options.seed)
        except InputError as error:
            if error.argument == "problem":  # Only now, since a module that converts its own input works.
                inputs.refuse_torch_module_as_function("problem", problem)
            raise

        # The search calls the user's function on batches of points, unless it can use compiled code for that.
        batches = None
        if meter is not None and (is_batched or not is_compiled(host)):
            function = functools.partial(call_with_args, meter.function, args) if args else meter.function
            batches = BatchedFunction(
                function, "problem", host.flattener.unflatten, workers=workers, vectorized=vectorized
            )
            stack.enter_context(batches)

        # The limit on `calls` covers the local solver's calls only for a function that is not compiled.
        options = dataclasses.replace(options, meter=None if is_compiled(host) else meter)

        batch_objective = None if batches is None else functools.partial(_evaluate_until, batches)
        outcome = solve_globally(host, options, start_time, objective=batch_objective)
        answer = Answer(DefaultSolver(host), outcome.solved, outcome.minima)
        keeps_64_bits = False
        if has_32_bit_result:
            answer, keeps_64_bits = review_for_float32(dataclasses.replace(spec, problem=problem), answer)
        solution = build_solution(answer.solver, answer.best, answer.minima)

    warnings = solution.warnings + (() if batches is None else batches.warnings)
    solution = dataclasses.replace(solution, proof=outcome.proof, warnings=warnings)
    return finalize_solution(solution, host, start_time, compile_seconds_before, keeps_64_bits=keeps_64_bits)


def _check_options(
    seconds: float | None,
    calls: int | None,
    gap: float,
    absolute_gap: float | None,
    key: Array | int,
    progress: bool | str,
) -> GlobalOptions:
    """Check the limits and tolerances of `global_minimize`, and collect them for the engine."""
    has_time_limit = seconds is not None and not (isinstance(seconds, float) and seconds == math.inf)
    if has_time_limit:
        check_positive("seconds", seconds)
    if calls is not None:
        check_count("calls", calls, _MIN_CALLS)
    check_nonnegative("gap", gap)
    if absolute_gap is not None:
        check_nonnegative("absolute_gap", absolute_gap)
    check_progress_option(progress)

    max_seconds = math.inf if seconds is None else float(seconds)
    max_calls = None if calls is None else int(calls)
    relative_gap = float(gap)
    seed = numpy_seed_from_key(key)
    return GlobalOptions(max_seconds, max_calls, relative_gap, absolute_gap, seed, progress)


def _as_finite_bounds(lower: PyTree, upper: PyTree) -> tuple[PyTree, PyTree]:
    """Convert both bounds to pytrees of finite float64 arrays, with the same structure and shapes.

    Labeled pandas bounds are first put in the same order. Raise an `InputError` if the bounds do not fit together.
    """
    aligned_upper = _align_labels(lower, upper)
    lower_arrays = _as_finite_bound("lower", lower)
    upper_arrays = _as_finite_bound("upper", aligned_upper)
    lower_tree = _repeat_if_single_number(lower_arrays, template=upper_arrays)
    upper_tree = _repeat_if_single_number(upper_arrays, template=lower_tree)

    # Adding zeros of the common shape broadcasts each pair of leaves.
    if jax.tree.structure(lower_tree) == jax.tree.structure(upper_tree):
        with contextlib.suppress(ValueError):  # NumPy raises this error for shapes that do not broadcast.
            zeros = jax.tree.map(lambda a, b: np.zeros(np.broadcast_shapes(a.shape, b.shape)), lower_tree, upper_tree)
            return jax.tree.map(np.add, lower_tree, zeros), jax.tree.map(np.add, upper_tree, zeros)
    raise InputError(
        "upper", got=trees.describe_array(upper_tree), expected=f"the form of lower, {trees.describe_array(lower_tree)}"
    )


def _repeat_if_single_number(bound: PyTree, template: PyTree) -> PyTree:
    """Repeat a bound that is a single number for each leaf of `template`. Return any other bound unchanged."""
    if isinstance(bound, np.ndarray) and bound.ndim == 0:
        return jax.tree.map(lambda _: bound, template)
    return bound


def _as_finite_bound(argument_name: str, bound: PyTree) -> PyTree:
    """Convert each leaf of a bound to a finite float64 array. An error names the `argument_name`."""
    expected = "finite numbers: a global search needs a box (SciPy's pairs become `*np.transpose(bounds)`)"
    arrays = inputs.as_unrounded_arrays(bound)
    if not jax.tree.leaves(arrays):
        raise InputError(argument_name, got=repr(bound), expected=expected)
    convert = functools.partial(inputs.as_float64, argument_name, expected=expected)
    return jax.tree.map(convert, arrays, is_leaf=lambda leaf: leaf is None)


def _align_labels(lower: PyTree, upper: PyTree) -> PyTree:
    """Return the upper bounds in the order of the lower ones, if both are labeled pandas objects."""
    if not (hasattr(lower, "reindex_like") and type(upper) is type(lower)):
        return upper
    if any(set(first) != set(second) for first, second in zip(lower.axes, upper.axes, strict=True)):
        raise InputError(
            "upper", got=f"the labels {list(upper.index)}", expected=f"those of lower, {list(lower.index)}"
        )
    return upper.reindex_like(lower)


def _prepare_at_random_point(exit_stack: contextlib.ExitStack, spec: ProblemSpec, seed: int) -> HostProblem:
    """Convert the problem to functions of one NumPy vector, with a random point of its box as the initial one.

    The result stays valid until `exit_stack` is closed. The center of the box is avoided because it is often a special
    point, such as a pole. If the constraints have no value at the point, another is drawn, a limited number of times.
    """
    flattener = Flattener(spec.lower)
    lower = flattener.flatten(spec.lower)
    upper = flattener.flatten(spec.upper)
    generator = np.random.default_rng(seed)

    attempts_left = _MAX_START_ATTEMPTS
    while True:
        fractions = generator.random(len(lower))
        x0 = flattener.unflatten((1 - fractions) * lower + fractions * upper)
        try:
            return exit_stack.enter_context(open_host_problem(dataclasses.replace(spec, x0=x0)))
        except InputError as error:
            attempts_left -= 1
            if attempts_left == 0 or error.argument != "constraints":
                raise


def _evaluate_until(batches: BatchedFunction, points: Points, stop: Callable[[], bool]) -> Values:
    """Evaluate the rows of a matrix of flat points, until `stop()` is true."""
    batches.should_stop = stop
    return batches(points)
