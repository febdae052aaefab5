"""Turn the user's problem into one of plain arrays, whose functions are traced once."""

from __future__ import annotations

import contextlib
import dis
import functools
import inspect
import sys
import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..._deprecated import serve_old_names
from .._closures import closure_variables, nested_code
from ..arrays import inputs, trees
from ..errors import InputError, call_or_raise_input_error, is_inside_jax_transform, is_traced
from ..tracing.program import MIXED_PRECISION_MESSAGE, Program, mixes_precisions, trace_to_program
from ..tracing.sums_of_squares import Term
from ._plain_calls import find_trace_mismatch, may_change_when_traced, real_vector
from .host_functions import Flattener
from .problem import EmpiricalRisk, FiniteSum, Objective, Problem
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

_Result = TypeVar("_Result")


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

    def losses(self, x: PyTree, batch: PyTree) -> Float[Array, " rows"]:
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
) -> Problem:
    """Turn the user's problem or function into a problem of the arrays `x`. Functions are traced once.

    `rebuild(x)` is the point in the user's form, such as a model. `required_oracles` names the oracles that the solver
    calls.

    **Raises:** `InputError` naming the argument where the function fails at these shapes or does not return a real
    scalar, or where data are not finite.
    """
    # A `Problem` has its own data and output. A plain function becomes an `Objective`.
    if isinstance(problem, Problem):
        if args:
            raise InputError("args", got=f"{len(args)} arguments", expected=f"none: {problem.label} has its own data")
        if has_aux and not (isinstance(problem, Objective) and problem.has_aux):
            expected = f"False with {problem.label}; write Objective(fn, has_aux=True) instead"
            raise InputError("has_aux", got=True, expected=expected)
    else:
        problem = Objective(problem, args, has_aux=has_aux)
    if isinstance(problem, Objective):
        # `call_with_converted_args` converts the further arguments to arrays, and passes them to the function that
        # traces.
        return call_with_converted_args(problem.args, lambda args: _bind_objective(problem, args, x, rebuild))

    # The examples of an empirical risk must be finite. The arrays of other problems may be infinite, but not NaN.
    check_data = inputs.check_finite if isinstance(problem, EmpiricalRisk) else inputs.check_no_nan
    problem = cast(Problem, inputs.cast_to_run_precision(problem))
    check_data("problem", problem)
    if type(problem) is FiniteSum:  # a subclass may define its own oracles, which tracing the loss would lose
        return _bind_finite_sum(problem, x, rebuild, required_oracles)

    # Any other problem converts itself. Check that its value is a real scalar; `Residuals` has checked its model.
    problem = problem.of_arrays(x, rebuild)
    if not isinstance(problem, Residuals):
        output = call_or_raise_input_error("problem", problem.label, lambda: jax.eval_shape(problem.value, x))
        _check_scalar(problem.label, output)
    if not is_traced(x):
        problem.check(x)
    return problem


def call_with_converted_args(args: tuple, use: Callable[[tuple], _Result]) -> _Result:
    """Convert the user's further arguments to arrays in the precision of the run, and return `use(args)`.

    A function may read a data frame by its column names, or compute with it as an array: both are tried, in this order.
    """

    def attempt(*, converts_frames: bool) -> _Result:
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
    """Trace the user's `fn(rebuild(x), *args)`. Return the program, the arrays that it captured, and those of `args`.

    **Raises:** `InputError` naming the argument where the function fails at these shapes.
    """
    dynamic, static = eqx.partition(args, eqx.is_array_like)
    leaves, tree = jax.tree.flatten(dynamic)

    def flat(x: PyTree, leaves: list[Any]) -> Any:
        return fn(rebuild(x), *eqx.combine(jax.tree.unflatten(tree, leaves), static))

    program, consts = call_or_raise_input_error(argument, label, lambda: trace_to_program(flat, x, leaves))
    if mixes_precisions(program, consts):
        # This error is not chained to another one. That tells the default solver to try again in float32.
        raise InputError(
            argument,
            got=f"{label}, which {MIXED_PRECISION_MESSAGE}",
            expected="one that has it in args, or captures a copy",
        )
    return program, consts, leaves


def _bind_objective(problem: Objective, args: tuple, x: PyTree, rebuild: Callable[..., Any]) -> Problem:
    """Trace the user's objective `fn(rebuild(x), *args)` once, check its output, and return it as a traced problem.

    If the program is a sum of squares, the result also offers its residuals, which allow better steps.
    """
    # Arrays that the function captures may lose precision in 32 bits, and JAX may hold outdated copies of them.
    _warn_if_captured(problem.fn)
    _refresh_captured(problem.fn)

    # `consts` are the captured arrays, which become arguments of the program.
    program, consts, argument_arrays = trace_user_function("problem", problem.label, problem.fn, x, rebuild, args)
    inputs.check_no_nan("problem", consts)

    # Check the shapes and dtypes of the output, without evaluating it.
    output = jax.tree.unflatten(program.out_tree, program.output_types)
    if problem.has_aux:
        if not (isinstance(output, tuple) and len(output) == 2):
            got = f"{problem.label} returning {_describe_arrays(output)}"
            raise InputError("problem", got, expected="(scalar, aux), for has_aux=True")
        output = output[0]
    _check_scalar(problem.label, output)

    fields = (program, consts, argument_arrays, problem.declared_bound, problem.has_aux, problem.smooth)
    squared_terms = () if problem.has_aux else program.find_square_terms()
    if squared_terms:
        return TracedSquares(*fields, squared_terms)
    return TracedObjective(*fields)


def _bind_finite_sum(
    problem: FiniteSum, x: PyTree, rebuild: Callable[..., Any], required_oracles: frozenset[str]
) -> Problem:
    """Trace the loss of a `FiniteSum`, check that it gives one real loss per row, and return the traced problem.

    A trace holds for one shape, so there is one for each number of rows that a run may use: all rows, a minibatch, a
    block of a pass over the data, and one example if the solver `required_oracles` per-example gradients. `rebuild(x)`
    is the point in the user's form.
    """
    # Arrays that the loss captures may lose precision in 32 bits, and JAX may hold outdated copies of them.
    _warn_if_captured(problem.loss)
    _refresh_captured(problem.loss)

    row_counts = {problem.size}
    if problem.batch_size is not None:
        row_counts |= {problem.batch_size, problem.rows_per_block(x)}
    if "per_example" in required_oracles:
        row_counts.add(1)

    def flat(x: PyTree, batch: PyTree) -> Array:
        return problem.loss(rebuild(x), batch)

    # For each number of rows, keep the program and the arrays that it captures. `call_or_raise_input_error` reports a
    # failure of the user's function as an `InputError`.
    programs = {}
    consts = {}
    for rows in sorted(row_counts):
        batch = _abstract_batch(problem.data, rows)
        programs[rows], consts[rows] = call_or_raise_input_error(
            "problem", problem.label, functools.partial(trace_to_program, flat, x, batch)
        )
        inputs.check_no_nan("loss", consts[rows])

        outputs = programs[rows].output_types
        if not _is_one_real_array(outputs, shape=(rows,)):
            got = ", ".join(map(trees.describe_array, outputs))
            raise InputError(
                "loss", got=f"{got} from {rows} rows", expected=f"one real loss for each row: float[{rows}]"
            )
    return TracedFiniteSum(problem, programs, consts)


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
    """Overwrite JAX's cached 32-bit copies of the 64-bit NumPy arrays that `fn` captures with their current values.

    JAX 0.10 reuses such a copy as long as any program holds it, which the compiled custom derivative rules of an
    earlier call do. A new trace would then miss that the user has changed the array in place. So this is needed only in
    32-bit mode, and for a function that uses custom rules.
    """
    if jax.config.read("jax_enable_x64"):
        return
    captured_leaves: list[object] = [fn]
    for values in _captured_by_function(fn):
        with contextlib.suppress(RecursionError):  # a dictionary may contain itself
            captured_leaves += jax.tree.leaves(values)
    has_custom_rules = any(isinstance(leaf, jax.custom_jvp | jax.custom_vjp) for leaf in captured_leaves)
    if not has_custom_rules:
        return

    for array in captured_leaves:
        if type(array) is not np.ndarray or array.dtype.name not in ("float64", "int64", "complex128"):
            continue
        # Tracing a function that returns the array reveals JAX's cached copy, as a constant of the program.
        for cached_copy in jax.make_jaxpr(lambda array=array: array)().consts:
            if isinstance(cached_copy, np.ndarray) and cached_copy.dtype != array.dtype and cached_copy.flags.writeable:
                np.copyto(cached_copy, array, casting="unsafe")


def may_differ_from_trace(fn: Callable[..., Any]) -> bool:
    """Tell whether `fn` may compute something else under JAX's tracing than on numbers.

    That can happen if the user's code handles exceptions, or draws random numbers outside JAX. All of the user's code
    that `fn` can reach is searched.
    """
    home_module = getattr(fn.func if isinstance(fn, functools.partial) else fn, "__module__", None)

    def is_user_code(item: object) -> bool:
        """Tell whether an object comes from the module of `fn` or from one that is not installed, but not fallline."""
        module = item.__name__ if isinstance(item, types.ModuleType) else getattr(item, "__module__", None)
        if str(module).partition(".")[0] == "fallline":
            return False
        return module == home_module or not _is_installed(module)

    # Collect all objects that can be reached from `fn`, by their ids.
    reached: dict[int, object] = {}
    pending: list[object] = [fn]
    while pending:
        item = pending.pop()
        if id(item) not in reached:
            reached[id(item)] = item
            pending += _referenced_objects(item, is_user_code)

    # Functions of libraries are trusted. Their objects are kept, since one may be a random generator.
    suspects = [item for item in reached.values() if not isinstance(item, types.FunctionType) or is_user_code(item)]
    return may_change_when_traced(suspects)


def _referenced_objects(item: object, is_user_code: Callable[[object], bool]) -> list[object]:
    """Return the objects that a call of `item` may use. The search enters only the user's own code."""
    if isinstance(item, functools.partial):
        return [item.func, *item.args, *item.keywords.values()]
    if isinstance(item, types.MethodType):
        return [item.__func__, item.__self__]
    if isinstance(item, types.FunctionType) and is_user_code(item):
        return _captured_values(item)

    if isinstance(item, type | types.ModuleType):
        if not is_user_code(item):
            return []
        base_classes = item.__bases__ if isinstance(item, type) else ()
        return [*vars(item).values(), *base_classes]

    # An instance of one of the user's classes leads to that class and to its attributes.
    if is_user_code(type(item)):
        return [type(item), *getattr(item, "__dict__", {}).values()]
    if callable(item):  # a wrapper such as `jax.jit`, or the `Model` of a fit
        return [inspect.getattr_static(item, name, None) for name in ("__wrapped__", "function")]
    return []


def _is_installed(module: str | None) -> bool:
    """Whether a module belongs to Python or to an installed package."""
    package = str(module).partition(".")[0]
    if package in sys.stdlib_module_names:
        return True
    module_object = sys.modules.get(package)
    location = getattr(module_object, "__path__", None) or module_object  # a module's text has its file
    return "-packages" in str(location)  # site-packages or dist-packages


def check_against_plain_call(
    user_problem: Problem, traced_problem: Problem, x: PyTree, rebuild: Callable[..., Any]
) -> None:
    """Refuse an objective whose `traced_problem` computes something else than `user_problem`.

    JAX compiles each operation of a plain call on its own, so only a function that tracing can change is compared.
    """
    if (
        not isinstance(user_problem, Objective)
        or is_inside_jax_transform()
        or not may_differ_from_trace(user_problem.fn)
    ):
        return
    flattener = Flattener(x)

    def traced_value(flat: np.ndarray) -> np.ndarray:
        return real_vector(traced_problem.value(flattener.unflatten(flat, keeps_dtypes=True)))

    defect = find_trace_mismatch(lambda point: user_problem.value(rebuild(point)), traced_value, x)
    if defect is not None:
        expected = "a pure JAX function; the default solver, or Oracles(function), calls it on numbers"
        raise InputError("problem", got=f"{user_problem.label}, which {defect}", expected=expected)


def _captured_by_function(fn: Callable[..., Any]) -> Iterator[list[object]]:
    """Yield the list of values that `fn` uses from outside, and then such a list for each function among these values.

    The values of a function are its closure and the globals that it reads; those of a `partial` are its arguments. Only
    functions in the module of `fn` are searched, so that the constants of libraries are left out.
    """
    home_module: str | None = None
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
            home_module = home_module or item.__module__  # that of the first function, inside its wrappers
            values = _captured_values(item) if item.__module__ == home_module else []
        else:  # a bound method, or a function wrapped by `jax.jit` or similar
            pending.append(getattr(item, "__func__", getattr(item, "__wrapped__", None)))
            continue
        yield values
        pending += values


def _captured_values(fn: types.FunctionType) -> list[object]:
    """Return the values in the closure of a function, and the globals that its code reads."""
    values = list(closure_variables(fn).values())
    for code in nested_code(fn):
        names = {op.argval for op in dis.get_instructions(code) if op.opname == "LOAD_GLOBAL"}
        values += [fn.__globals__[name] for name in sorted(names & fn.__globals__.keys())]
    return values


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


serve_old_names(__name__)
