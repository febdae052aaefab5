"""Turn the user's problem into one of plain arrays, whose functions are traced once."""

from __future__ import annotations

import contextlib
import functools
import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from .._closures import list_captured_values, list_user_objects
from ..arrays import inputs, trees
from ..errors import InputError, call_or_raise_input_error, is_inside_jax_transform, is_traced
from ..tracing._compiled_call import call_compiled
from ..tracing.program import MIXED_PRECISION_MESSAGE, Program, mixes_precisions, trace_to_program
from ..tracing.sums_of_squares import Term
from ._narrowed_integers import IntegerCheck, check_integers
from ._plain_calls import find_trace_mismatch, may_change_when_traced, real_vector
from ._row_blocks import check_losses_or_mean, choose_subsample_size, refuse_mean, require_rows
from ._sparse_arguments import list_traceable_forms
from ._table_loss import TableLoss, cast_problem, has_frames
from .host_functions import Flattener
from .problem import EmpiricalRisk, FiniteSum, Objective, Problem, refuse_group
from .residuals import Residuals
from .squares import LeastSquares

__all__ = [
    "call_with_converted_args",
    "check_against_plain_call",
    "check_required_oracles",
    "may_differ_from_trace",
    "trace_problem",
    "trace_user_function",
]


class TracedObjective(Problem):
    """An `Objective` traced for the shapes of a point, as the compiled loop uses it.

    Two of them share compiled code if their programs are equal.
    """

    program: Program = eqx.field(static=True)
    consts: list[Any]
    args: list[Any]
    declared_bound: Any = None
    has_aux: bool = eqx.field(static=True, default=False)
    smooth: bool = eqx.field(static=True, default=False)

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self._call(x)[0]

    def aux(self, x: PyTree) -> Any:
        return self._call(x)[1]

    def kinks(self, x: PyTree) -> list[str]:
        return [] if self.smooth else self.program.nonsmooth_operations()

    def _call(self, x: PyTree) -> tuple[Float[Array, ""], Any]:
        output = self.program(self.consts, x, self.args)
        return output if self.has_aux else (output, None)

    @property
    def lower_bound(self) -> Any:
        return self.declared_bound

    @property
    def label(self) -> str:
        return "Objective"


class TracedSquares(TracedObjective, LeastSquares):
    """A `TracedObjective` that is a sum of squares."""

    terms: tuple[Term, ...] = eqx.field(static=True, default=())

    def residuals(self, x: PyTree) -> Float[Array, " m"]:
        """Return the residuals r for which the objective is ½‖r‖², from its terms weight · ‖array^power‖²."""
        arrays = self.program.evaluate_square_bases(self.terms, self.consts, x, self.args)
        parts = [
            jnp.ravel(np.sqrt(2 * term.weight) * array**term.power)
            for term, array in zip(self.terms, arrays, strict=True)
        ]
        return jnp.concatenate(parts)


class TracedFiniteSum(EmpiricalRisk):
    """A `FiniteSum` traced for the shapes of a point, once for each number of rows that the run needs."""

    programs: dict[int, Program] = eqx.field(static=True, default_factory=dict)
    consts: dict[int, list[Any]] = eqx.field(default_factory=dict)

    def __init__(self, problem: FiniteSum, programs: dict[int, Program], consts: dict[int, list[Any]]):
        super().__init__(problem.data, problem.batch_size)
        self.declared_bound = problem.declared_bound
        self.programs = _HashableDict(programs)
        self.consts = consts

    @property
    def returns_mean(self) -> bool:
        """Whether the user's loss returns the mean of its rows."""
        return self.programs[max(self.programs)].output_types[0].shape == ()

    def losses(self, x: PyTree, batch: PyTree) -> Float[Array, " rows"]:
        return require_rows(self._losses_or_mean(x, batch), batch)

    def _losses_or_mean(self, x: PyTree, batch: PyTree) -> Array:
        rows = jnp.shape(jax.tree.leaves(batch)[0])[0]
        return self.programs[rows](self.consts[rows], x, batch)

    @property
    def label(self) -> str:
        return "FiniteSum"


class _HashableDict(dict):
    """A hashable dictionary for static fields."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(tuple(sorted(self.items(), key=lambda item: str(item[0]))))


def trace_problem(
    problem: Problem | Callable[..., Any],
    x: PyTree,
    rebuild: Callable[[PyTree], PyTree],
    *,
    args: tuple = (),
    has_aux: bool = False,
    required_oracles: frozenset[str] = frozenset(),
    is_private: bool = False,
) -> Problem:
    """Turn the user's problem or function into a problem of the arrays `x`. Functions are traced once.

    **Arguments:**
    - `rebuild`: a function that converts `x` to the type that the user's code expects, such as a model.
    - `args`, `has_aux`: the further arguments of a plain function, and whether the function returns (value, aux).
    - `required_oracles`: the names of the oracles that the solver calls.
    - `is_private`: whether the solver is differentially private.

    **Raises:** `InputError` if the function fails at these shapes or does not return a real scalar, or if the data are
    not finite.
    """
    if isinstance(problem, Problem):
        _refuse_function_options(problem, args, has_aux)
        user_problem = problem
    else:
        user_problem = Objective(problem, args, has_aux=has_aux)

    if not isinstance(user_problem, Objective):
        return _trace_problem_with_data(user_problem, x, rebuild, required_oracles, is_private=is_private)

    trace_with_args = functools.partial(_trace_objective, user_problem, x=x, rebuild=rebuild)
    return call_with_converted_args(user_problem.args, trace_with_args)


def _trace_problem_with_data(
    user_problem: Problem,
    x: PyTree,
    rebuild: Callable[[PyTree], PyTree],
    required_oracles: frozenset[str],
    *,
    is_private: bool,
) -> Problem:
    """Check the data that a problem holds, and trace the problem as a function of the arrays `x`.

    `rebuild(x)` is the point as the user's code expects it.
    """
    refuse_group(user_problem)

    # The examples of an empirical risk must be finite. The arrays of other problems may be infinite, but not NaN.
    check_data = inputs.check_finite if isinstance(user_problem, EmpiricalRisk) else inputs.check_no_nan
    problem = cast_problem(user_problem)
    check_data("problem", problem)
    if isinstance(problem, EmpiricalRisk):
        # JAX would reuse its float32 copy of an array that an earlier program has captured. A view has none.
        problem = jax.tree.map(lambda leaf: leaf.view() if isinstance(leaf, np.ndarray) else leaf, problem)
    if type(problem) is FiniteSum:  # A subclass may define its own oracles, which tracing the loss would lose.
        return _trace_finite_sum(problem, x, rebuild, required_oracles)

    # Any other problem has a method for tracing itself. `Residuals` always has a scalar value, so it needs no check.
    traced = problem.of_arrays(x, rebuild)
    if not isinstance(traced, Residuals):
        output = call_or_raise_input_error("problem", traced.label, lambda: jax.eval_shape(traced.value, x))
        _check_scalar(traced.label, output)
        check_integers(traced, x, is_private=is_private)

    # The problem's own checks of the starting point need concrete numbers.
    is_inside_transformation = is_traced(x)
    if not is_inside_transformation:
        traced.check(x)
    return traced


def _refuse_function_options(problem: Problem, args: tuple, has_aux: bool) -> None:
    """Raise `InputError` if `args` or `has_aux` conflicts with a `Problem`, which has its own data and output."""
    if args:
        raise InputError("args", got=f"{len(args)} arguments", expected=f"none: {problem.label} has its own data")
    if has_aux and not (isinstance(problem, Objective) and problem.has_aux):
        expected = f"False with {problem.label}; write Objective(fn, has_aux=True) instead"
        raise InputError("has_aux", got=True, expected=expected)


def call_with_converted_args[Result](args: tuple, use: Callable[[tuple], Result]) -> Result:
    """Convert the user's further arguments to arrays in the precision of the run, and return `use(args)`.

    A function may read a data frame by its column names, or compute with it as an array: both are tried, in this order.
    """

    def attempt(*, converts_frames: bool) -> Result:
        converted = tuple(inputs.as_arrays(argument, converts_pandas=converts_frames) for argument in args)
        inputs.check_finite("args", converted)
        result = use(converted)
        inputs.warn_if_int32_overflows(converted)
        return result

    if not inputs.has_third_party_arrays(args):
        return attempt(converts_frames=True)
    try:
        return attempt(converts_frames=False)
    except InputError:
        with contextlib.suppress(InputError):  # if both attempts fail, the first error is reported
            return attempt(converts_frames=True)
        raise


def trace_user_function(
    argument: str, label: str, fn: Callable[..., Any], x: PyTree, rebuild: Callable[..., Any], args: tuple
) -> tuple[Program, list[Any], list[Any]]:
    """Trace the user's `fn(rebuild(x), *args)` as a function of `x` and of the data arrays in `args`.

    `rebuild` converts the arrays `x` to the type that `fn` expects. `argument` and `label` serve only for error
    messages. For `constraints=circle`, they are "constraints" and "circle".

    **Returns:** the program, the arrays that `fn` captures, and the data arrays.

    **Raises:** `InputError` if the function fails at these shapes.
    """
    try:
        return _trace_with_arrays(argument, label, fn, x, rebuild, args)
    except InputError as error:
        # The sparse matrices of SciPy and PyTorch take no tracers.
        for converted_args in list_traceable_forms(args):
            try:
                traced = _trace_with_arrays(argument, label, fn, x, rebuild, converted_args)
            except InputError as later_error:
                error.add_note(f"With sparse matrices of JAX in args: {later_error}")
                continue
            if _has_plain_values(traced, lambda point: fn(rebuild(point), *args), x):
                return traced
        raise


def _has_plain_values(
    traced: tuple[Program, list[PyTree], list[PyTree]], call_plainly: Callable[[PyTree], PyTree], x: PyTree
) -> bool:
    """Tell whether a result of `trace_user_function` agrees near `x` with a plain call, if one is possible."""
    program, captured_arrays, data_arrays = traced
    if is_inside_jax_transform() or not all(map(eqx.is_array, jax.tree.leaves(x))):
        return True

    def evaluate(flat_x: np.ndarray) -> np.ndarray:
        point = Flattener(x).unflatten(flat_x, keeps_dtypes=True)
        return real_vector(call_compiled(program, captured_arrays, point, data_arrays))

    with np.errstate(all="ignore"):
        return find_trace_mismatch(call_plainly, evaluate, x) is None


def _trace_with_arrays(
    argument: str, label: str, fn: Callable[..., PyTree], x: PyTree, rebuild: Callable[..., PyTree], args: tuple
) -> tuple[Program, list[PyTree], list[PyTree]]:
    """Do the work of `trace_user_function` for one form of the `args`."""
    data, static_parts = eqx.partition(args, eqx.is_array_like)
    data_arrays, data_structure = jax.tree.flatten(data)

    def call_on_arrays(x: PyTree, arrays: list[Any]) -> Any:
        return fn(rebuild(x), *eqx.combine(jax.tree.unflatten(data_structure, arrays), static_parts))

    program, captured_arrays = call_or_raise_input_error(
        argument, label, lambda: trace_to_program(call_on_arrays, x, data_arrays)
    )

    if mixes_precisions(program, captured_arrays):
        # Raise without `from`: the default solver retries in float32 only if this error has no cause.
        got = f"{label}, which {MIXED_PRECISION_MESSAGE}"
        raise InputError(argument, got=got, expected="one that has it in args, or captures a copy")
    IntegerCheck(argument, label, call_on_arrays, x)(data_arrays, traced=(program, captured_arrays))
    return program, captured_arrays, data_arrays


def _trace_objective(problem: Objective, args: tuple, x: PyTree, rebuild: Callable[..., Any]) -> Problem:
    """Trace the user's objective `fn(rebuild(x), *args)` once, check its output, and return it as a traced problem.

    If the objective is a sum of squares Σ rᵢ², return a `TracedSquares`, from which solvers can also get the residuals
    rᵢ.
    """
    _warn_if_captured(problem.fn)

    # JAX caches its 32-bit copies of captured arrays. Update them, in case the user has changed an array in place.
    _refresh_captured(problem.fn)

    program, captured_arrays, argument_arrays = trace_user_function(
        "problem", problem.label, problem.fn, x, rebuild, args
    )
    inputs.check_no_nan("problem", captured_arrays)

    output = jax.tree.unflatten(program.out_tree, program.output_types)
    if problem.has_aux:
        if not (isinstance(output, tuple) and len(output) == 2):
            got = f"{problem.label} returning {_describe_arrays(output)}"
            raise InputError("problem", got, expected="(scalar, aux), for has_aux=True")
        output = output[0]
    _check_scalar(problem.label, output)

    # Both classes take these arguments. `squared_terms` locates the rᵢ in the program, and is empty if there are none.
    constructor_arguments = (
        program,
        captured_arrays,
        argument_arrays,
        problem.declared_bound,
        problem.has_aux,
        problem.smooth,
    )
    squared_terms = () if problem.has_aux else program.find_square_terms()
    if squared_terms:
        return TracedSquares(*constructor_arguments, squared_terms)
    return TracedObjective(*constructor_arguments)


def _trace_finite_sum(
    problem: FiniteSum, x: PyTree, rebuild: Callable[..., Any], required_oracles: frozenset[str]
) -> Problem:
    """Trace the loss of a `FiniteSum`, and return the traced problem.

    A traced program is valid for only one shape. So the loss is traced for each number of rows that a run may use: all
    rows, a minibatch, a block of a pass over the data, the subsample of the records, and a single row if the
    solver needs per-example gradients.

    `rebuild(x)` is the point as the loss expects it.
    """
    # JAX casts the 64-bit arrays that the loss captures to 32 bits, and caches these copies. Warn about the cast, and
    # update the copies in case the user has changed the arrays since.
    _warn_if_captured(problem.loss)
    _refresh_captured(problem.loss)

    row_counts = {problem.size}
    if problem.batch_size is not None:
        block_rows = problem.rows_per_block(x)
        subsample_rows = choose_subsample_size(problem.size, block_rows) or block_rows
        row_counts |= {problem.batch_size, block_rows, min(subsample_rows, block_rows)}
    if "per_example" in required_oracles:
        row_counts.add(1)

    def compute_losses(x: PyTree, batch: PyTree) -> Array:
        return problem.loss(rebuild(x), batch)

    programs = {}
    captured_arrays = {}
    pending = sorted(row_counts)
    for num_rows in pending:  # The list may grow meanwhile.
        trace_loss = functools.partial(trace_to_program, compute_losses, x, _abstract_batch(problem.data, num_rows))
        if isinstance(problem.loss, TableLoss) and problem.loss.forms is None:
            # The first call tries several forms of the tables, and those that fail leave operations in its trace.
            first_call = functools.partial(compute_losses)  # JAX caches traces by function.
            batch = _abstract_batch(problem.data, num_rows)
            call_or_raise_input_error("problem", problem.label, functools.partial(jax.eval_shape, first_call, x, batch))
        program, captured = call_or_raise_input_error("problem", problem.label, trace_loss)
        inputs.check_no_nan("loss", captured)
        output = jax.tree.unflatten(program.out_tree, program.output_types)
        check_losses_or_mean(output, num_rows)
        if "per_example" in required_oracles:
            refuse_mean(output, num_rows)

        # A mean cannot leave out rows that pad a block, so a pass ends with a shorter one.
        remaining_rows = problem.size % problem.rows_per_block(x)
        if output.shape == () and remaining_rows and remaining_rows not in pending:
            pending.append(remaining_rows)
        programs[num_rows] = program
        captured_arrays[num_rows] = captured

    check = IntegerCheck("problem", problem.label, compute_losses, x, is_table=has_frames(problem))
    check(problem.data, traced=(programs[problem.size], captured_arrays[problem.size]))
    return TracedFiniteSum(problem, programs, captured_arrays)


def _abstract_batch(data: PyTree, rows: int) -> PyTree:
    """Return the shapes and dtypes of a batch of so many rows."""
    return jax.tree.map(lambda array: jax.ShapeDtypeStruct((rows, *np.shape(array)[1:]), jnp.result_type(array)), data)


def _warn_if_captured(fn: Callable[..., Any]) -> None:
    """Warn where a function uses 64-bit arrays from outside (closure, globals, `partial`) that JAX will convert.

    Functions that it uses are searched too if they are in the same module: the constants of libraries do not matter.
    """
    if jax.config.read("jax_enable_x64"):
        return
    for values in _captured_by_function(fn):
        with contextlib.suppress(RecursionError):  # a dictionary may contain itself
            inputs.warn_if_int32_overflows(values)
            inputs.warn_if_cast_to_32_bits([leaf for leaf in jax.tree.leaves(values) if type(leaf) is not int])


def _refresh_captured(fn: Callable[..., Any]) -> None:
    """Update JAX's cached 32-bit copies of the 64-bit NumPy arrays that `fn` captures.

    The user may change a captured array in place between two calls. JAX can then still use its old copy, because
    compiled custom derivative rules keep that copy alive. This happens only in 32-bit mode, and only if `fn` uses
    `custom_jvp` or `custom_vjp`.
    """
    if jax.config.read("jax_enable_x64"):
        return

    # Collect the closure variables and globals of `fn` and of the functions that it uses. Include `fn` itself, since it
    # may have custom rules.
    reachable_objects: list[object] = [fn]
    for captured_values in _captured_by_function(fn):
        with contextlib.suppress(RecursionError):  # A dictionary may contain itself.
            reachable_objects += jax.tree.leaves(captured_values)
    has_custom_rules = any(isinstance(item, jax.custom_jvp | jax.custom_vjp) for item in reachable_objects)
    if not has_custom_rules:
        return

    for item in reachable_objects:
        if type(item) is np.ndarray and item.dtype.name in ("float64", "int64", "complex128"):
            _overwrite_cached_copy(item)


def _overwrite_cached_copy(array: np.ndarray) -> None:
    """Write the current values of a 64-bit NumPy array into the 32-bit copy that JAX has cached for it."""
    # The cached copy appears as a constant in the trace of a function that returns the array.
    for cached_copy in jax.make_jaxpr(lambda: array)().consts:
        if isinstance(cached_copy, np.ndarray) and cached_copy.dtype != array.dtype and cached_copy.flags.writeable:
            np.copyto(cached_copy, array, casting="unsafe")


def may_differ_from_trace(fn: Callable[..., Any]) -> bool:
    """Tell whether `fn` may compute something else under JAX's tracing than on numbers.

    That can happen if the user's code handles exceptions, or draws random numbers outside JAX. All of the user's code
    that `fn` can reach is searched.
    """
    return may_change_when_traced(list_user_objects(fn))


def check_against_plain_call(
    user_problem: Problem, traced_problem: Problem, x: PyTree, rebuild: Callable[..., Any]
) -> None:
    """Raise `InputError` if the traced objective and the user's objective have different values near `x`.

    A plain call is slow, since JAX compiles each of its operations separately. So the comparison is made only for a
    function that tracing may change. `rebuild(x)` is the point in the user's form.
    """
    if not isinstance(user_problem, Objective) or is_inside_jax_transform():
        return
    if not may_differ_from_trace(user_problem.fn):
        return
    flattener = Flattener(x)

    def plain_value(point: PyTree) -> Array:
        return user_problem.value(rebuild(point))

    def traced_value(flat_point: np.ndarray) -> np.ndarray:
        return real_vector(traced_problem.value(flattener.unflatten(flat_point, keeps_dtypes=True)))

    mismatch = find_trace_mismatch(plain_value, traced_value, x)
    if mismatch is not None:
        expected = "a pure JAX function; the default solver, or Oracles(function), calls it on numbers"
        raise InputError("problem", got=f"{user_problem.label}, which {mismatch}", expected=expected)


def _captured_by_function(fn: Callable[..., Any]) -> Iterator[list[object]]:
    """Yield the list of values that `fn` uses from outside, and then such a list for each function among these values.

    For a function, these values are its closure and the globals that it reads. For a `partial`, they are its arguments.
    Only functions in the module of `fn` are searched, so that the constants of libraries are left out.
    """
    module_of_fn: str | None = None
    visited: set[int] = set()
    pending: list[object] = [fn]
    while pending:
        item = pending.pop()
        if id(item) in visited:
            continue
        visited.add(id(item))

        if isinstance(item, functools.partial):
            values = [*item.args, *item.keywords.values()]
            pending.append(item.func)
        elif isinstance(item, types.FunctionType):
            if not module_of_fn:  # The first function that is reached is `fn` itself, without any wrappers.
                module_of_fn = item.__module__
            values = list_captured_values(item) if item.__module__ == module_of_fn else []
        else:
            wrapped_function = _find_wrapped_function(item)
            if wrapped_function is not None:
                pending.append(wrapped_function)
            continue
        yield values
        pending += values


def _find_wrapped_function(item: object) -> object | None:
    """Return the function inside a wrapper such as `jax.jit` or inside a bound method, and None for other objects."""
    function_of_wrapper = getattr(item, "__wrapped__", None)
    return getattr(item, "__func__", function_of_wrapper)


def _describe_arrays(tree: PyTree) -> str:
    return ", ".join(map(trees.describe_array, jax.tree.leaves(tree))) or "nothing"


def _is_one_real_array(arrays: Sequence[PyTree], shape: tuple[int, ...]) -> bool:
    return len(arrays) == 1 and arrays[0].shape == shape and jnp.issubdtype(arrays[0].dtype, jnp.floating)


def _check_scalar(label: str, output: PyTree) -> None:
    """Refuse the output of the objective `label` unless it is one real scalar."""
    leaves = jax.tree.leaves(output)
    if not _is_one_real_array(leaves, shape=()):
        hint = "; sum or average it" if leaves and leaves[0].shape else ""
        raise InputError(
            "problem", got=f"{label} returning {_describe_arrays(output)}", expected=f"one real scalar{hint}"
        )


def check_required_oracles(solver: Any, problem: Problem) -> None:
    """Refuse a problem that lacks an oracle of the solver, before anything is compiled."""
    missing = solver.needs - problem.oracles
    if missing:
        got = f"{problem.label} without the oracle '{min(missing)}'"
        expected = f"one that offers what {type(solver).__name__} needs: {', '.join(sorted(solver.needs))}"
        raise InputError("problem", got, expected)
