"""The arguments of `minimize` as a `HostProblem`: functions that JAX can trace are compiled, others get differences."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import inputs, trees
from ...core.errors import InputError, summarize_error
from ...core.models._torch_row_mean import RowMeanProblem
from ...core.models.torch_problem import TorchProblem
from ...core.objectives._plain_calls import real_vector
from ...core.objectives._table_loss import has_uneven_sparse_rows
from ...core.objectives.binding import TracedSquares, may_differ_from_trace, trace_problem
from ...core.objectives.derivative_check import check_derivatives
from ...core.objectives.host_functions import Flattener, HostObjective
from ...core.objectives.losses import LOSSES, loss_derivatives
from ...core.objectives.oracles import Oracles
from ...core.objectives.prepared import PreparedProblem
from ...core.objectives.problem import Objective, Problem
from ...core.objectives.residuals import Residuals
from ...core.objectives.squares import LeastSquares
from ...core.objectives.stream import Stream
from ...core.running.hosts import is_multiprocess_array
from ...core.tracing.pointwise import has_same_arithmetic, treats_rows_independently
from ..plan import CostJudge, choose_route
from .blocked_squares import MAX_VARIABLES, MIN_POINTS, POINTS_PER_BLOCK, BlockedSquares, Blocks
from .compiled import Compiled
from .differences import Numerical
from .faithfulness import trace_matches_plain_calls
from .fill import MIN_ROWS_FOR_FILL_TEST
from .functions import Function
from .objectives import Loss, Scalar, Squares
from .passes import read_in_passes
from .problem import HostProblem, Statistics, Variables
from .programs import SharedSlots
from .route import HessianCost
from .row_sums import split_into_blocks

__all__ = ["check_given", "compile_scalar_objective", "host_problem", "real_vector", "robust_loss"]

_PADDED_LENGTHS = (256, 1024, 2048, 4096, 8192, 16384, 32768)  # of padded data, so that fits share compiled code
_MAX_QUICK_DETECTION_WORK = 2e9  # array entries, which take about as long as loading the detector
_MAX_SMALL_FIT_PARAMETERS = 100  # A larger fit is rarely read one parameter at a time.
_DATA_FIELDS = ("inputs", "targets", "sigma", "sigma_x")  # the fields of `Residuals` with an entry for each point
_resized_programs = SharedSlots[Callable[..., PyTree]](max_keys=32)  # a model's traces at other lengths of the data

_AuxFunction = Callable[[np.ndarray], PyTree]
"""Returns the auxiliary output of the user's function at a flat point."""


def host_problem(problem: Problem, variables: Variables, *, judge: CostJudge | None = None) -> HostProblem:
    """Convert a problem without constraints to a `HostProblem`, whose functions take one flat NumPy vector.

    The `judge` decides whether the run descends before it computes a Hessian. Without it, each step has one.

    **Raises:** `InputError` if the function works neither with JAX's tracers nor with NumPy's arrays.
    """
    x, rebuild, lower, upper, _ = variables
    judge = judge or CostJudge(len(lower), descends_first=False)
    compute_aux: _AuxFunction = _no_aux

    # `jax_problem` is the form that JAX-based methods use. It is None if the function gets finite differences.
    if isinstance(problem, Stream | RowMeanProblem):
        function, cost = read_in_passes(problem, variables)
        cost = cost if judge.allows_descent else None
        jax_problem = problem if isinstance(problem, Oracles) else None
        objective = Scalar(function)
    elif isinstance(problem, Oracles):  # The user has given the derivatives.
        jax_problem = problem
        objective = Scalar(_function_from_oracles(problem, x, lower, upper))
        cost = None
        if isinstance(problem, TorchProblem) and judge.allows_descent:
            cost = judge(problem.estimate_work(), is_batched=False)
    else:
        jax_problem, objective, compute_aux, cost = _compile_or_difference(problem, variables, judge)
    prepared = None if jax_problem is None else PreparedProblem(jax_problem, x, rebuild, user_problem=problem)

    # Checkpoints identify a problem by its data. Unless a compiled function exposes the data, they are listed here.
    data = None
    if not isinstance(objective.function, Compiled):
        data = [getattr(problem, name, None) for name in ("args", *_DATA_FIELDS)]

    return HostProblem(
        objective=objective,
        lower=lower,
        upper=upper,
        template=x,
        rebuild=rebuild,
        lower_bound=None if problem.lower_bound is None else float(problem.lower_bound),
        statistics=_describe_statistics(problem),
        traced=lambda: prepared,
        aux=compute_aux,
        data=data,
        is_declared_smooth=isinstance(problem, Objective) and problem.smooth,
        route=choose_route(cost, x),
    )


def _describe_statistics(problem: Problem) -> Statistics | None:
    """Return how the parameters' errors are estimated for a fit or a likelihood, or None for any other problem."""
    if isinstance(problem, Residuals):
        return Statistics(is_likelihood=problem.loss == "poisson", is_absolute=problem.absolute_sigma)
    if isinstance(problem, Objective) and problem.is_likelihood:
        return Statistics(is_likelihood=True)
    return None


def _no_aux(x: np.ndarray) -> None:
    return None


def _compile_or_difference(
    problem: Problem, variables: Variables, judge: CostJudge
) -> tuple[Problem | None, Scalar, _AuxFunction, HessianCost | None]:
    """Compile a problem if JAX can trace it correctly, and otherwise give it finite differences.

    Return the traced problem (None with finite differences), the objective, the function that computes the auxiliary
    output at a flat point, and the cost of the Hessian if the run descends first.
    """
    x = variables.template

    def use_differences(problem: Objective | Residuals, argument: str) -> tuple[None, Scalar, _AuxFunction, None]:
        """Return the result with finite differences. An error in the function is reported under `argument`."""
        objective, aux = _numerical_objective(problem, variables, argument)
        return None, objective, aux, None

    # A model of `fit` can forbid tracing by setting `is_traced = False`.
    if isinstance(problem, Residuals) and getattr(problem.model, "is_traced", True) is False:
        return use_differences(problem, "model")

    try:
        traced = trace_problem(problem, x, variables.rebuild)
        objective, cost = _compile_objective(problem, traced, variables, judge)
    except InputError as error:
        # If the function itself has raised an error on JAX's tracers, it may still work on NumPy's arrays.
        has_failed_on_tracers = error.__cause__ is not None
        if has_failed_on_tracers and isinstance(problem, Objective | Residuals):
            return use_differences(problem, error.argument)

        # The function may also catch the tracer's error in its own `except` clause, and return None or an integer.
        # Tracing then rejects that result, with an error about the argument "problem". Try NumPy's arrays in this case
        # too, and raise the original error if they fail.
        if isinstance(problem, Objective) and error.argument == "problem" and may_differ_from_trace(problem.fn):
            with contextlib.suppress(InputError):
                return use_differences(problem, error.argument)
        raise

    if isinstance(problem, Objective | Residuals) and not _matches_plain_calls(problem, traced, objective, variables):
        return use_differences(problem, "problem")

    if not getattr(traced, "has_aux", False):
        return traced, objective, _no_aux, cost
    return traced, objective, lambda flat: traced.aux(Flattener(x).unflatten(flat, keeps_dtypes=True)), cost


def _matches_plain_calls(
    declared_problem: Objective | Residuals, traced_problem: Problem, objective: Scalar, variables: Variables
) -> bool:
    """Return whether the compiled `objective` has the same values near the start as the user's plain function.

    A fit is compared by its residuals, and any other problem by its value.

    `declared_problem` is the problem as the user gave it, and `traced_problem` is its trace.
    """
    rebuild = variables.rebuild
    compiled = objective.function
    assert isinstance(compiled, Compiled)

    compare = functools.partial(
        trace_matches_plain_calls,
        compiled,
        variables=variables,
        user_function=declared_problem.model if isinstance(declared_problem, Residuals) else declared_problem.fn,
        traced=traced_problem,
        retrace=functools.partial(trace_problem, declared_problem, variables.template, rebuild),
    )

    if isinstance(declared_problem, Residuals) and isinstance(objective, Squares):
        # The compiled fit has its data padded to a standard length. Give the plain call the same padded data, because
        # JAX compiles each operation anew for each length. Then cut the padding off the residuals.
        padded_data = {name: getattr(compiled.problem, name) for name in _DATA_FIELDS}
        padded_residuals = declared_problem.replaced(**padded_data).in_numpy()

        def plain_residuals(point: PyTree) -> np.ndarray:
            return real_vector(padded_residuals(rebuild(point)))[: compiled.num_outputs]

        return compare(evaluate_traced=compiled.probe, evaluate_plain=plain_residuals)

    def traced_value(flat_x: np.ndarray) -> np.ndarray:
        return np.array([objective.uncounted_value(flat_x)])

    def plain_value(point: PyTree) -> Array:
        return declared_problem.value(rebuild(point))

    return compare(evaluate_traced=traced_value, evaluate_plain=plain_value)


def robust_loss(name: str, scale: float) -> Loss | None:
    """A loss of `Residuals` for NumPy; None for the plain sum of squares."""
    if name in ("linear", "poisson"):
        return None

    def loss(z: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        first, second = loss_derivatives(name, z / scale**2, np)
        return scale**2 * LOSSES[name](z / scale**2, np), first, second / scale**2

    return loss


def _make_squares_objective(problem: Residuals, function: Function) -> Squares:
    return Squares(function, robust_loss(problem.loss, float(problem.loss_scale)), problem.magnitude)


# ---- functions of JAX --------------------------------------------------------------------------------


def _differentiable_value(problem: Problem, x: PyTree) -> Array:
    """Return the problem's value at `x` as a vector of length 1, in a form that JAX can differentiate twice.

    If the problem's class defines its own derivatives, custom JVP rules make JAX use those: the derivative of the value
    is the problem's gradient, and the derivative of that is its Hessian product.
    """
    derivatives = ("value_and_gradient", "gradient", "hvp", "hessian")
    overrides_derivatives = any(getattr(type(problem), name) is not getattr(Problem, name) for name in derivatives)
    if not overrides_derivatives:
        return jnp.reshape(problem.value(x), 1)

    @jax.custom_jvp
    def gradient(flat_x: Array) -> Array:
        return trees.flatten(problem.gradient(trees.unflatten(flat_x, x)))

    def gradient_jvp(tangent: Array, _: Array, flat_x: Array) -> Array:
        hessian = problem.hessian(trees.unflatten(flat_x, x))
        return trees.flatten(hessian(trees.unflatten(tangent, x)))

    @jax.custom_jvp
    def value(flat_x: Array) -> Array:
        return problem.value(trees.unflatten(flat_x, x)).astype(flat_x.dtype)

    def value_jvp(tangent: Array, _: Array, flat_x: Array) -> Array:
        return jnp.vdot(gradient(flat_x), tangent)

    gradient.defjvps(gradient_jvp)
    value.defjvps(value_jvp)
    return value(trees.flatten(x))[None]


def compile_scalar_objective(traced_problem: Problem, x: PyTree, lower: np.ndarray, upper: np.ndarray) -> Compiled:
    """Return the value of a traced problem as a function of flat points like `x`."""
    return Compiled(_differentiable_value, traced_problem, x, size=1, lower=lower, upper=upper, is_scalar=True)


def _flat_residuals(problem: LeastSquares, x: PyTree) -> Array:
    return problem.residuals(x)


def _compile_objective(
    declared_problem: Problem, traced_problem: Problem, variables: Variables, judge: CostJudge
) -> tuple[Scalar, HessianCost | None]:
    """Compile the traced form of the user's `declared_problem` to an objective for the host solvers.

    The result is a `Scalar`, which is a general objective, or its subclass `Squares` for a least-squares problem whose
    Jacobian fits into memory. The cost of its Hessian comes with it if the run descends first.
    """
    x, rebuild, lower, upper, _ = variables
    is_smooth = not traced_problem.kinks(x)
    start = variables.flat_start

    @functools.cache
    def compile_value() -> Compiled:
        function = compile_scalar_objective(traced_problem, x, lower, upper)
        function.is_smooth = is_smooth
        return function

    # A fit is a sum of squares by declaration. Another objective is searched for that structure too.
    is_fit = isinstance(declared_problem, Residuals)
    if is_fit and isinstance(traced_problem, Residuals):
        squares = _compile_fit(declared_problem, traced_problem, variables)
    else:
        squares = _compile_unweighted_squares(traced_problem, x, lower, upper, compile_value)

    # Constraints, kinks and standard errors need the factor of a sparse Hessian, however much it fills in.
    has_standard_errors = is_fit or getattr(declared_problem, "is_likelihood", False)
    may_avoid_factor = is_smooth and judge.constraints is None and not has_standard_errors
    tests_fill = may_avoid_factor and len(lower) >= MIN_ROWS_FOR_FILL_TEST
    if tests_fill:
        compile_value().fill_test_point = start

    if judge.allows_descent and (judge.descends_first or not (is_fit and _suits_gauss_newton(squares, start))):
        function = compile_value()
        cost = judge(function.work, is_smooth=is_smooth, is_squares=squares is not None)
        if cost is not None:
            function.serves_descent = True
            if not has_uneven_sparse_rows(declared_problem):  # Each block would need room for the longest rows.
                function = split_into_blocks(function, declared_problem, x, rebuild)
            return Scalar(function, as_squares=squares if is_fit else None), cost

    factor_fills_in = tests_fill and compile_value().has_large_fill_in
    if squares is not None and not factor_fills_in and squares.function.has_matrices(start):
        squares.function.is_smooth = is_smooth
        return squares, None
    return Scalar(compile_value(), as_squares=squares if is_fit else None), None


def _suits_gauss_newton(squares: Squares | None, start: np.ndarray) -> bool:
    """Return whether a fit begins with Gauss–Newton steps, whatever its dense Jacobian would cost.

    A small fit does, since they cope best with a poor start. So does a sparse fit whose pattern is quickly detected,
    since its standard errors need that pattern anyway.
    """
    assert squares is not None and isinstance(squares.function, Compiled)
    residuals = squares.function
    has_many_points = residuals.num_outputs >= MIN_POINTS
    if len(start) <= (MAX_VARIABLES if has_many_points else _MAX_SMALL_FIT_PARAMETERS):
        return True
    is_detection_quick = residuals.detection_work <= _MAX_QUICK_DETECTION_WORK
    return is_detection_quick and not residuals.work.multiplies_matrices and residuals.has_sparse_curvature(start)


def _compile_fit(declared_problem: Residuals, traced_problem: Residuals, variables: Variables) -> Squares:
    """Compile the residuals of a fit, and return the least-squares objective.

    `declared_problem` is the fit as the user gave it, and `traced_problem` is the same fit after tracing by JAX.
    """
    # Pad the data to a standard length, so that fits of similar length share their compiled code.
    num_points = np.size(traced_problem.targets)
    padded_length = next((length for length in _PADDED_LENGTHS if length >= num_points), num_points)
    padded_problem = _resize_data(declared_problem, traced_problem, variables, padded_length)
    residual_function = Compiled(
        _flat_residuals,
        padded_problem,
        variables.template,
        size=_count_residuals(padded_problem),  # with the padding
        lower=variables.lower,
        upper=variables.upper,
        num_outputs=_count_residuals(traced_problem),
        magnitude=traced_problem.magnitude,  # the size of the data, which sets the rounding error of the residuals
    )

    # A fit of very many points computes its sums block by block, without storing its Jacobian.
    blocked_squares = _blocked_objective(declared_problem, traced_problem, residual_function, variables)
    return blocked_squares or _make_squares_objective(traced_problem, residual_function)


def _compile_unweighted_squares(
    problem: Problem, x: PyTree, lower: np.ndarray, upper: np.ndarray, compile_scalar: Callable[[], Compiled]
) -> Squares | None:
    """Compile a traced least-squares problem without weights to a sum of squares. Return None for any other problem.

    `compile_scalar()` compiles the problem's total value, which is needed if the problem may add a constant.
    """
    if not isinstance(problem, LeastSquares) or type(problem).weights is not LeastSquares.weights:
        return None
    if any(map(is_multiprocess_array, jax.tree.leaves(problem))):  # The Jacobian would bring all rows to each process.
        return None
    size = jax.eval_shape(problem.residuals, x).size
    is_pure_sum = isinstance(problem, TracedSquares) and bool(problem.program.find_square_terms(up_to_constant=False))
    residuals = Compiled(_flat_residuals, problem, x, size, lower, upper)
    return Squares(residuals, total=None if is_pure_sum else compile_scalar(), as_scalar=compile_scalar)


def _count_residuals(traced_problem: Residuals) -> int:
    """The number of real residuals."""
    results = traced_problem.model.output_types  # type: ignore[attr-defined]
    if traced_problem.targets is None:
        return trees.flat_size(results)
    is_complex = jnp.iscomplexobj(results[0]) or jnp.iscomplexobj(traced_problem.targets)
    return np.size(
        traced_problem.targets if traced_problem.observed_indices is None else traced_problem.observed_indices
    ) * (1 + is_complex)


def _blocked_objective(
    declared_problem: Residuals, traced_problem: Residuals, function: Compiled, variables: Variables
) -> Squares | None:
    """The objective that sums over blocks of points; None unless the fit is large, plain and provably pointwise."""
    is_large = function.num_outputs >= MIN_POINTS and function.n <= MAX_VARIABLES
    if not is_large or traced_problem.is_robust or traced_problem.sigma_x is not None or function.dtype != np.float64:
        return None
    if (block := _resize_data(declared_problem, traced_problem, variables, POINTS_PER_BLOCK)) is traced_problem:
        return None
    data = {name: getattr(function.problem_on_device, name) for name in _DATA_FIELDS}
    return BlockedSquares(function, Blocks(block, data), variables.template)


def _resize_data(
    declared_problem: Residuals, traced_problem: Residuals, variables: Variables, length: int
) -> Residuals:
    """Return the traced fit with its data cut to `length` points, or padded by repeating the last point.

    Resizing is safe only if the model provably treats each point separately. Otherwise `traced_problem` is returned.

    `declared_problem` is the fit as the user gave it. It is traced again at the initial point of the `variables`.
    """
    num_points = np.size(traced_problem.targets)
    has_one_residual_each = np.ndim(traced_problem.targets) == 1 and num_points == _count_residuals(traced_problem)

    # A fit with correlated errors (`whitener`) or a selection of points cannot be resized.
    is_plain = has_one_residual_each and traced_problem.whitener is None and traced_problem.observed_indices is None
    if not is_plain or num_points in (1, length):
        return traced_problem

    def resize(array: PyTree) -> PyTree:
        has_point_axis = np.shape(array)[:1] == (num_points,)
        return np.asarray(array)[np.minimum(np.arange(length), num_points - 1)] if has_point_axis else array

    def resize_fields() -> dict[str, PyTree]:
        return {name: jax.tree.map(resize, getattr(traced_problem, name)) for name in _DATA_FIELDS}

    # An earlier call may have verified the model's trace at the new length. The cache is a list that is either empty or
    # holds that one trace.
    traced_model: Any = traced_problem.model
    cache = _resized_programs.find(traced_model, length)
    if cache:
        return traced_problem.replaced(**resize_fields(), model=cache[0])

    num_inputs = len(jax.tree.leaves(traced_problem.inputs))
    if not treats_rows_independently(traced_model.jaxpr, num_points, num_inputs):
        return traced_problem

    # Trace the model at the new length. The trace must not depend on the length, as a mean over the points would.
    resized_data = resize_fields()
    # `replaced` copies the fit with the new data, and `of_arrays` traces the copy.
    try:
        resized_problem = declared_problem.replaced(**resized_data, is_integer_input=())
        retraced_problem: Any = resized_problem.of_arrays(variables.template, variables.rebuild)
    except InputError:
        return traced_problem
    has_same_constants = trees.shapes_and_dtypes(retraced_problem.consts) == trees.shapes_and_dtypes(
        traced_problem.consts
    )
    if not (has_same_constants and has_same_arithmetic(traced_model.jaxpr, retraced_problem.model.jaxpr)):
        return traced_problem
    cache.append(retraced_problem.model)
    return traced_problem.replaced(**resized_data, model=cache[0])


# ---- functions of NumPy ------------------------------------------------------------------------------


def _numerical_objective(
    problem: Objective | Residuals, variables: Variables, argument_name: str
) -> tuple[Scalar, _AuxFunction]:
    """Wrap a function that JAX cannot trace as an objective of flat NumPy vectors, with finite differences.

    `argument_name` is the argument that the `InputError` names if the function fails at the initial point.

    Return the objective, and the function that computes the auxiliary output.
    """
    x, _, lower, upper, _ = variables
    to_point = variables.make_point_converter()
    start = variables.flat_start
    errors = []

    if isinstance(problem, Objective):
        value = problem.value  # Equinox takes longer to bind a method than a small function takes to run.
        function = Numerical(
            lambda flat_x: real_vector(value(to_point(flat_x))).reshape(1), lower, upper, is_scalar=True
        )
        try:
            function.values(start)  # a test call
            return Scalar(function), lambda flat_x: problem.aux(to_point(flat_x))
        except Exception as error:
            inputs.refuse_torch_module_as_function(argument_name, problem.fn)
            errors.append(error)
    else:
        # The problem is a fit, given by its residuals. Its variants pass the data to the model in different forms. Use
        # the first variant that works.
        for variant in problem.variants():
            try:
                variant = jax.tree.map(lambda leaf: np.asarray(leaf) if isinstance(leaf, jax.Array) else leaf, variant)
                predicted = inputs.as_unrounded_arrays(variant.predicted(to_point(start), variant.inputs))
            except Exception as error:
                errors.append(error)
                continue

            # The factor 1.0 turns integers into floats.
            variant.check_predictions([np.asarray(leaf) * 1.0 for leaf in jax.tree.leaves(predicted)], x)
            return _numerical_squares(variant, to_point, lower, upper), _no_aux

    got = f"{problem.label}, which fails at x0 with {summarize_error(errors[0])}"
    raise InputError(argument_name, got, expected="a function that accepts x0") from errors[0]


def _numerical_squares(
    problem: Residuals, to_point: Callable[[np.ndarray], PyTree], lower: np.ndarray, upper: np.ndarray
) -> Squares:
    """Return a fit's objective with finite differences. `to_point` gives a flat point the user's form."""
    residuals = problem.in_numpy()
    function = Numerical(lambda flat: real_vector(residuals(to_point(flat))), lower, upper, magnitude=problem.magnitude)
    return _make_squares_objective(problem, function)


def _function_from_oracles(problem: Oracles, point: PyTree, lower: np.ndarray, upper: np.ndarray) -> Numerical:
    """Check the user's value, gradient and Hessian–vector product at a `point`, and wrap them as a NumPy function.

    `problem` holds these functions, the "oracles". The result has a single output, and supplies any missing
    derivatives by finite differences within the bounds.
    """
    user_functions = problem.functions
    form = Flattener(point)
    if type(problem) is Oracles:
        check_given(HostObjective(user_functions, form), form.flatten(point).astype(np.float64), lower, upper)
    else:
        problem.check(point)
    flat_objective = HostObjective(user_functions, form)

    def values(x: np.ndarray) -> np.ndarray:
        return flat_objective.value(x).reshape(1)

    def jacobian(x: np.ndarray) -> np.ndarray:
        return flat_objective.gradient(x).astype(np.float64)[None]

    def weighted_hvp(x: np.ndarray, weights: np.ndarray, v: np.ndarray) -> np.ndarray:
        """Multiply `v` by the Hessian of Σ weightsᵢ · outputᵢ. Here the sum has only one term."""
        return weights[0] * flat_objective.product(x, v).astype(np.float64)

    return Numerical(
        values,
        lower,
        upper,
        jacobian=jacobian if user_functions.gradient else None,
        product=weighted_hvp if user_functions.hvp else None,
        is_scalar=True,
    )


@dataclasses.dataclass
class _WithinBounds:
    """The functions of a `HostObjective`, NaN beyond the bounds, where they are not called."""

    inner: HostObjective
    lower: np.ndarray
    upper: np.ndarray

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self.inner, name)
        if name not in ("value", "gradient", "product"):
            return attribute
        undefined = np.full(() if name == "value" else len(self.lower), np.nan)
        return lambda x, *v: attribute(x, *v) if np.all((x >= self.lower) & (x <= self.upper)) else undefined


def check_given(given: HostObjective, x: np.ndarray, lower: np.ndarray, upper: np.ndarray) -> None:
    """Refuse derivatives in closed form that differences within the bounds contradict."""
    margin = np.minimum(0.02 * np.maximum(np.abs(x), 1), (upper - lower) / 2)
    within: Any = _WithinBounds(given, lower, upper)
    check_derivatives(within, np.clip(x, lower + margin, upper - margin))
