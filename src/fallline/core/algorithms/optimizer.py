"""Any Optax optimizer as a solver."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, ArrayLike, PyTree

from ..arrays import trees
from ..errors import (
    FalllineError,
    InputError,
    check_choice,
    check_fraction,
    check_nonnegative,
    check_positive,
    is_traced,
    summarize_error,
)
from ..objectives.problem import EmpiricalRisk, Problem
from ..results.calls import DEFAULT_ORACLE_COSTS, Calls
from . import optax_protocols
from ._marks import read_algorithm
from .extra_arguments import find_extra_arguments
from .solver import ONE_GRADIENT_CALL, ONE_MINIBATCH_CALL, Solver, State, evaluate

__all__ = ["optimizer"]

_HVP_COST = int(DEFAULT_ORACLE_COSTS["hvp"])  # of a Hessian-vector product on a minibatch, in minibatch gradients
# Folded into a step's key, so that the extra arguments do not depend on the draw of the minibatch.
_EXTRA_ARGUMENTS_SALT = 0x6F776E

_LINE_SEARCH_STATES = (optax.ScaleByZoomLinesearchState, optax.ScaleByBacktrackingLinesearchState)
_CHAIN_UPDATE_NAME = getattr(optax.chain(optax.identity()).update, "__qualname__", "")

# Options that have the same meaning in all of Optax's factories.
_FRACTION_OPTIONS = ("b1", "b2", "b3", "decay", "momentum")
_NONNEGATIVE_OPTIONS = ("eps", "eps_root")

_KEYWORD_KINDS = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)


class OptimizerState(State):
    """The fields of `State`, and Optax's own state `inner`.

    `lookahead_weights` is None except for `optax.lookahead`, whose slow weights are `x`.
    """

    inner: PyTree
    lookahead_weights: PyTree = None


class Optimizer(Solver):
    """Runs an Optax transformation: gradient, `update`, `apply_updates`.

    If the problem is deterministic, the state has value and gradient at its `x`, and each step computes one gradient,
    at the new point. If it is random, each step draws one minibatch.
    """

    numbers: dict[str, Any]
    options: dict[str, Any] = eqx.field(static=True)
    factory: Callable = eqx.field(static=True)
    label: str = eqx.field(static=True)
    extra_arguments: frozenset[str] = eqx.field(static=True, default=frozenset())
    algorithm_ids: tuple[str, ...] = eqx.field(static=True, default=(), kw_only=True)

    @property
    def name(self) -> str:
        return self.label

    def _algorithm_ids(self) -> tuple[str, ...]:
        return self.algorithm_ids or (self.name,)

    @property
    def needs(self) -> frozenset[str]:  # type: ignore[override]
        oracles = {"hvp": "hvp", "per_example_gradients": "per_example"}
        return frozenset({"gradient"} | {oracles[name] for name in self.extra_arguments & oracles.keys()})

    @property
    def random(self) -> bool:  # type: ignore[override]
        return bool(self.extra_arguments & {"vector", "hvp", "key"})

    def transformation(self) -> optax.GradientTransformation:
        """The Optax transformation with the current numbers."""
        return self.factory(**self.numbers, **self.options)

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        """Let a transformation that has a function `tuned` choose its learning rate, unless the user gave one."""
        if "learning_rate" in self.numbers | self.options:
            return self
        tune = getattr(self.transformation(), "tuned", None)
        return self if tune is None else tune(self, problem, x)

    def init_optax_state(self, x: PyTree) -> PyTree:
        """Return Optax's initial state at `x`."""
        transformation = self.transformation()
        inner = transformation.init(x)
        optax_protocols.check_supported(self.label, inner)

        view = _make_point_converter(transformation, inner, x)
        if view.splits_complex:
            return transformation.init(view.to_optax(x))
        return inner

    def apply_update(
        self,
        objective: Callable,
        x: PyTree,
        value: Array,
        gradient: PyTree,
        optax_state: PyTree,
        extra_arguments: Mapping[str, PyTree] | None = None,
    ) -> tuple[PyTree, PyTree, Calls]:
        """Apply one update to `x`, given Optax's state `optax_state` and the `extra_arguments` arguments of its update.

        Return the new point, Optax's new state, and the calls of `objective` that the update made, as in a line search.
        """
        transformation = self.transformation()
        view = _make_point_converter(transformation, optax_state, x)
        params, updates, optax_state, calls = _compute_updates(
            transformation, objective, x, value, gradient, optax_state, extra_arguments or {}
        )
        for search in _line_search_states(optax_state):
            calls += _line_search_calls(search)
        return view.from_optax(optax.apply_updates(params, updates)), optax_state, calls

    def _compute_extra_arguments(
        self, problem: Problem, x: PyTree, key: Array | None
    ) -> tuple[dict[str, PyTree], Calls]:
        """Compute the extra arguments of the update on the full objective at `x`, and count the oracle calls."""
        extra = self._draw_extra_arguments(x, key)
        calls = Calls()
        if "hvp" in self.extra_arguments:
            extra["hvp"] = problem.hvp(x, extra["vector"])
            calls += Calls(hvp=1)
        if "per_example_gradients" in self.extra_arguments:
            assert isinstance(problem, EmpiricalRisk)
            extra["per_example_gradients"] = problem.per_example_gradients(x, problem.data)
            calls += ONE_GRADIENT_CALL
        return extra, calls

    def _evaluate_minibatch(
        self, problem: Problem, x: PyTree, key: Array
    ) -> tuple[Array, PyTree, dict[str, PyTree], Calls]:
        """Evaluate the loss and its derivatives at `x` on the minibatch that `key` selects.

        Return the value, the gradient, the extra keyword arguments that the Optax update needs, and the oracle calls.
        """

        def gradient_and_value(x: PyTree) -> tuple[PyTree, Array]:
            value, gradient = problem.minibatch(x, key)
            return gradient, value

        extra = self._draw_extra_arguments(x, key)
        calls = ONE_MINIBATCH_CALL
        if "hvp" in self.extra_arguments:
            gradient, hvp, value = jax.jvp(gradient_and_value, (x,), (extra["vector"],), has_aux=True)
            extra["hvp"] = hvp
            calls += Calls(minibatch=_HVP_COST)
        else:
            value, gradient = problem.minibatch(x, key)

        if "per_example_gradients" in self.extra_arguments:
            assert isinstance(problem, EmpiricalRisk)
            extra["per_example_gradients"] = problem.per_example_gradients(x, problem.sample(key))
            calls += ONE_MINIBATCH_CALL
        return value, gradient, extra, calls

    def _draw_extra_arguments(self, x: PyTree, key: Array | None) -> dict[str, PyTree]:
        """Draw those random extra arguments that the update needs: a Gaussian vector like `x`, and a key."""
        if key is None or not self.random:
            return {}
        vector_key, update_key = jax.random.split(jax.random.fold_in(key, _EXTRA_ARGUMENTS_SALT))

        extra: dict[str, PyTree] = {}
        if self.extra_arguments & {"vector", "hvp"}:
            extra["vector"] = trees.normal_like(vector_key, x)
        if "key" in self.extra_arguments:
            extra["key"] = update_key
        return extra

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> OptimizerState:
        """Initialize Optax's state, and evaluate `x` if the steps will keep the value and gradient up to date."""
        inner = self.init_optax_state(x)
        iterate = optax_protocols.initial_lookahead_params(inner, x)
        if problem.random or iterate is not None:
            return OptimizerState(x, Calls(), inner, iterate, batch_value=jnp.zeros((), trees.real_dtype(x)))
        return OptimizerState(**evaluate(problem, x), calls=ONE_GRADIENT_CALL, inner=inner)

    def may_pause(self, state: OptimizerState) -> bool:
        # A transformation that keeps the point for a while (burn-in, accumulated gradients, a learning rate of 0 at
        # first) has a step counter in its state. A line search that keeps the point has found nothing better.
        has_counter = any(jnp.issubdtype(leaf.dtype, jnp.integer) for leaf in jax.tree.leaves(state.inner))
        return has_counter and not _line_search_states(state.inner)

    def is_paused(self, problem: Problem, state: OptimizerState, *, key: Array | None) -> Array:
        """Tell whether the optimizer is keeping the point fixed on purpose, as during a burn-in.

        This is the case if the next update is zero although the gradient is nonzero.
        """
        if state.lookahead_weights is not None:
            # The point of `lookahead` is its slow weights, which stay fixed on purpose while its fast weights move.
            next_weights = self.step(problem, state, key=key).lookahead_weights
            return _is_nonzero(jax.tree.map(jnp.subtract, next_weights, state.lookahead_weights))

        gradient, updates = self._preview_update(problem, state, key)
        return _is_nonzero(gradient) & ~_is_nonzero(updates)

    def _preview_update(self, problem: Problem, state: OptimizerState, key: Array | None) -> tuple[PyTree, PyTree]:
        """Return the gradient and the Optax update of the next step, without applying the update."""
        if key is not None and problem.random:
            value, gradient, extra_arguments, _calls = self._evaluate_minibatch(problem, state.x, key)
        else:
            extra_arguments, _calls = self._compute_extra_arguments(problem, state.x, key)
            value = state.value
            gradient = state.gradient

        _params, updates, _optax_state, _calls = _compute_updates(
            self.transformation(),
            objective=problem.value,
            x=state.x,
            value=value,
            gradient=gradient,
            optax_state=state.inner,
            extra_arguments=extra_arguments,
        )
        return gradient, updates

    def step(self, problem: Problem, state: OptimizerState, *, key: Array | None) -> OptimizerState:
        if key is not None and problem.random:
            return self._minibatch_step(problem, state, key)
        if state.lookahead_weights is not None:
            return self._lookahead_step(problem, state, key)
        return self._full_gradient_step(problem, state, key)

    def _minibatch_step(self, problem: Problem, state: OptimizerState, key: Array) -> OptimizerState:
        """Take a step on the minibatch that `key` selects. A line search evaluates that same minibatch."""

        def minibatch_value(x: PyTree) -> Array:
            value, _ = problem.minibatch(x, key)
            return value

        # Optax's `params` are usually the point x, and the gradient is taken there. For `optax.lookahead` they are a
        # pair of fast and slow weights, and the gradient is taken at the fast weights.
        optax_state = state.inner
        params = state.x if state.lookahead_weights is None else state.lookahead_weights
        gradient_point = optax_protocols.gradient_point(params, optax_state)

        batch_loss, gradient, extra_arguments, gradient_calls = self._evaluate_minibatch(problem, gradient_point, key)
        new_params, new_optax_state, update_calls = self.apply_update(
            minibatch_value, params, batch_loss, gradient, optax_state, extra_arguments=extra_arguments
        )

        # The update counts its calls as values, gradients and Hessian-vector products. But each of these calls has used
        # only the minibatch, so convert them all to an equivalent number of minibatch gradients.
        num_update_minibatches = update_calls.gradient + update_calls.value + _HVP_COST * update_calls.hvp
        step_calls = gradient_calls + Calls(minibatch=num_update_minibatches)
        return _state_after_update(state, new_params, new_optax_state, step_calls, batch_loss)

    def _lookahead_step(self, problem: Problem, state: OptimizerState, key: Array | None) -> OptimizerState:
        """Take a step of `optax.lookahead` on the full objective, with the gradient at its fast weights."""
        fast_weights = optax_protocols.gradient_point(state.lookahead_weights, state.inner)
        value, gradient = problem.value_and_gradient(fast_weights)
        extra, extra_calls = self._compute_extra_arguments(problem, fast_weights, key)

        params, inner, update_calls = self.apply_update(
            problem.value, state.lookahead_weights, value, gradient, state.inner, extra
        )
        return _state_after_update(state, params, inner, ONE_GRADIENT_CALL + extra_calls + update_calls, value)

    def _full_gradient_step(self, problem: Problem, state: OptimizerState, key: Array | None) -> OptimizerState:
        """Take a step with the gradient in the state, and evaluate the full objective at the new point."""
        assert state.value is not None
        extra, extra_calls = self._compute_extra_arguments(problem, state.x, key)
        x, inner, update_calls = self.apply_update(
            problem.value, state.x, state.value, state.gradient, state.inner, extra
        )

        value, gradient, evaluation_calls = _evaluate_new_point(self.transformation(), problem, x, inner, state)
        calls = state.calls + extra_calls + update_calls + evaluation_calls
        return OptimizerState(x, calls, inner, value=value, gradient=gradient, gradient_norm=trees.norm(gradient))


def _state_after_update(
    state: OptimizerState, params: PyTree, optax_state: PyTree, calls: Calls, value: Array
) -> OptimizerState:
    """Return the state after a step that does not evaluate its new point. `value` is that of the point before."""
    if state.lookahead_weights is None:
        return OptimizerState(params, state.calls + calls, optax_state, batch_value=value)
    return OptimizerState(params.slow, state.calls + calls, optax_state, lookahead_weights=params, batch_value=value)


def _is_nonzero(tree: PyTree) -> Array:
    """Whether any entry is not zero. The norm cannot tell, since the square of a small entry may be 0."""
    return jnp.any(jnp.stack([jnp.any(leaf != 0) for leaf in jax.tree.leaves(tree)]))


def _compute_updates(
    transformation: optax.GradientTransformation,
    objective: Callable,
    x: PyTree,
    value: Array,
    gradient: PyTree,
    optax_state: PyTree,
    extra_arguments: Mapping[str, PyTree],
) -> tuple[PyTree, PyTree, PyTree, Calls]:
    """Call the update of an Optax transformation at `x`, where `objective` has the given `value` and `gradient`.

    **Returns:**
    - the point and the updates, both in the form that Optax uses;
    - Optax's new state;
    - the counts of the update's calls of the objective. The calls of a line search are not included.
    """
    # For a line search, the converter splits complex leaves into pairs of real arrays. Otherwise it changes nothing.
    converter = _make_point_converter(transformation, optax_state, x)
    params = converter.to_optax(x)
    optax_gradient = converter.to_optax(gradient)

    def value_fn(params: PyTree) -> Array:
        # A line search may use a higher precision than the run, and needs a value of the default float type.
        point = trees.cast_like(converter.from_optax(params), x)
        return objective(point).astype(float)

    line_search_arguments = _line_search_arguments(transformation, value=value, grad=optax_gradient, value_fn=value_fn)

    # The optimizers Sophia and SAM evaluate the objective too. They take callbacks, which count their calls.
    callbacks = optax_protocols.ObjectiveCallbacks(value_fn, optax_state)
    try:
        updates, new_optax_state = transformation.update(
            optax_gradient, optax_state, params, **line_search_arguments, **callbacks.arguments, **extra_arguments
        )
    except (TypeError, ValueError, AttributeError, LookupError, AssertionError) as error:
        is_reported_elsewhere = isinstance(error, FalllineError) or "Reverse-mode differentiation" in str(error)
        if is_reported_elsewhere:
            raise
        got = f"an optimizer whose update fails with {summarize_error(error)}"
        expected = "one that takes this point, and no arguments but those of a line search and of `EXTRA_ARGUMENTS`"
        raise InputError("solver", got, expected) from error

    _check_update_shapes(updates, params)
    return params, updates, new_optax_state, callbacks.count_calls(new_optax_state)


def _check_update_shapes(updates: PyTree, params: PyTree) -> None:
    """Raise `InputError` unless the updates have the shapes of the parameters."""
    update_shapes = [jnp.shape(leaf) for leaf in jax.tree.leaves(updates)]
    param_shapes = [jnp.shape(leaf) for leaf in jax.tree.leaves(params)]
    if update_shapes != param_shapes:
        got = f"an optimizer whose updates are {trees.describe_array(updates)}"
        raise InputError("solver", got, expected="updates like the point")


def _evaluate_new_point(
    transformation: optax.GradientTransformation,
    problem: Problem,
    x: PyTree,
    optax_state: PyTree,
    previous: OptimizerState,
) -> tuple[Array, PyTree, Calls]:
    """Return the value and the gradient at the new point `x`, and the oracle calls that they cost.

    If the transformation ends with a line search, Optax's state may hold both results already. They are then reused.
    """

    def shapes_and_dtypes(value: Array | None, gradient: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf: (leaf.shape, leaf.dtype), (value, gradient))

    def evaluate() -> tuple[Array, PyTree]:
        return problem.value_and_gradient(x)

    search = _final_line_search(transformation, optax_state)
    if search is None:
        return *evaluate(), ONE_GRADIENT_CALL

    converter = _make_point_converter(transformation, optax_state, x)
    stored_value = search.value
    stored_gradient = converter.from_optax(search.grad)

    # A compiled loop needs the same shapes and dtypes in every step.
    if shapes_and_dtypes(stored_value, stored_gradient) != shapes_and_dtypes(previous.value, previous.gradient):
        return *evaluate(), ONE_GRADIENT_CALL

    # A stored value that is not finite belongs to a rejected trial point, not to `x`.
    is_reusable = jnp.isfinite(stored_value)
    value, gradient = jax.lax.cond(is_reusable, lambda: (stored_value, stored_gradient), evaluate)
    return value, gradient, Calls(gradient=jnp.where(is_reusable, 0, 1))


def _line_search_states(optax_state: PyTree) -> list[PyTree]:
    """Return the states of the line searches in an Optax state."""
    return optax_protocols.find_states(optax_state, _LINE_SEARCH_STATES)


def _line_search_calls(search: PyTree) -> Calls:
    """Count the calls of a finished line search: a gradient for each trial of zoom, a value for backtracking."""
    num_trials = search.info.num_linesearch_steps
    if isinstance(search, optax.ScaleByZoomLinesearchState):
        return Calls(gradient=num_trials)
    if search.grad is None:
        return Calls(value=num_trials)
    return Calls(value=num_trials - 1, gradient=1)


def _final_line_search(transformation: optax.GradientTransformation, optax_state: PyTree) -> PyTree | None:
    """Return the state of a line search that is last in an `optax.chain` and stores its gradient, or else None."""
    is_chain = getattr(transformation.update, "__qualname__", "") == _CHAIN_UPDATE_NAME
    if not is_chain or type(optax_state) is not tuple or not optax_state:
        return None
    last = optax_state[-1]
    if isinstance(last, _LINE_SEARCH_STATES) and last.grad is not None:
        return last
    return None


def _line_search_arguments(transformation: optax.GradientTransformation, **arguments: PyTree) -> dict[str, PyTree]:
    """Keep those of a line search's keyword arguments that the transformation's update accepts."""
    parameters = inspect.signature(transformation.update).parameters
    if _takes_any_keyword(parameters):
        return arguments
    return {name: argument for name, argument in arguments.items() if name in parameters}


def _takes_any_keyword(parameters: Mapping[str, inspect.Parameter]) -> bool:
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())


class _PointConverter:
    """Converts points like `template` to the form for Optax: with `splits_complex`, complex leaves become pairs."""

    def __init__(self, template: PyTree, splits_complex: bool):
        self.template = template
        self.splits_complex = splits_complex

    def to_optax(self, tree: PyTree) -> PyTree:
        if not self.splits_complex:
            return tree
        return jax.tree.map(lambda leaf: (leaf.real, leaf.imag) if jnp.iscomplexobj(leaf) else leaf, tree)

    def from_optax(self, tree: PyTree) -> PyTree:
        if not self.splits_complex:
            return tree
        return jax.tree.map(
            lambda leaf, parts: jax.lax.complex(*parts) if jnp.iscomplexobj(leaf) else parts, self.template, tree
        )


def _make_point_converter(
    transformation: optax.GradientTransformation, optax_state: PyTree, x: PyTree
) -> _PointConverter:
    """Give line searches complex points as real ones, since Optax's two use different conventions for gradients."""
    has_line_search = (
        bool(_line_search_states(optax_state)) or "value_fn" in inspect.signature(transformation.update).parameters
    )
    is_complex = any(jnp.iscomplexobj(leaf) for leaf in jax.tree.leaves(x))
    return _PointConverter(x, splits_complex=has_line_search and is_complex)


def optimizer(factory: Callable | optax.GradientTransformation, /, **options: Any) -> Optimizer:
    """Make a solver from an Optax optimizer.

    **Arguments:**
    - `factory`: an Optax factory such as `optax.adam`, or a ready-made transformation such as `optax.adam(0.1)`.
      With a factory, numeric options can change without recompiling, unless the factory reads their values in Python
      (`if nesterov:`). Each new ready-made transformation is compiled anew, since its numbers are fixed.
    - `options`: keyword arguments of the factory.

    **Returns:** a solver that needs the oracle `gradient`.
    - The solver's point is what Optax calls `params`. For `lookahead`, the point is the slow weights.
    - For a schedule-free method, `schedule_free_eval_params(state.inner, x)` gives the averaged point.
    - Running the solver raises an error if the optimizer is `dpsgd`, or if the optimizer's update needs arguments that
      the run cannot supply.

    **Raises:** `InputError` for an option that the factory does not have, or a learning rate that is
    not positive.

    **Source:** Optax (DeepMind JAX ecosystem); the methods' own papers are named there.

    **Example:**

    ```pycon
    >>> import jax.numpy as jnp
    >>> import optax
    >>> import fallline as fl
    >>> solver = fl.optimizer(optax.adam, learning_rate=0.1)
    >>> print(fl.minimize(lambda x: jnp.sum((x - 3) ** 2), jnp.zeros(2), solver).x.round(2))
    [3. 3.]
    ```
    """
    # A transformation has the methods `init` and `update`. A class such as `optax.MultiSteps` is a factory.
    has_methods = all(callable(getattr(factory, name, None)) for name in ("init", "update"))
    is_ready_made = has_methods and not isinstance(factory, type)
    if is_ready_made:
        if options:
            expected = "none: a ready-made transformation has fixed options"
            raise InputError("options", got=", ".join(options), expected=expected)
        return Optimizer(
            numbers={},
            options=_HashableOptions(),
            factory=_ConstantFactory(factory),
            label="optimizer",
            extra_arguments=find_extra_arguments(factory),
            algorithm_ids=read_algorithm(factory),
        )
    if not callable(factory):
        expected = "an Optax factory such as optax.adam, or a transformation"
        raise InputError("factory", got=type(factory).__name__, expected=expected)
    if hasattr(factory, "add_param_group"):
        expected = "one of Optax; `race` takes one of PyTorch as functools.partial(torch.optim.Adam, lr=...)"
        raise InputError("factory", got="an optimizer of PyTorch", expected=expected)

    label = getattr(factory, "__name__", type(factory).__name__)
    return _build_from_factory(factory, label, options)


def _build_from_factory(factory: Callable, label: str, options: dict[str, PyTree]) -> Optimizer:
    """Check the options of an Optax factory, and build the solver. `label` names the factory in messages."""
    _check_option_names(factory, label, options)
    _check_option_values(factory, options)

    # A trial call lets the factory check the options too. It gets NumPy scalars, since arithmetic on JAX scalars would
    # trigger a compilation.
    trial_options = options if is_traced(options) else _with_numpy_scalars(options)
    trial_transformation = factory(**trial_options)
    update_keywords = find_extra_arguments(trial_transformation)

    numeric_options, static_options = _split_options(factory, label, options)
    return Optimizer(
        numbers=numeric_options,
        options=static_options,
        factory=factory,
        label=label,
        extra_arguments=update_keywords,
        algorithm_ids=read_algorithm(trial_transformation),
    )


def _split_options(
    factory: Callable, label: str, options: dict[str, PyTree]
) -> tuple[dict[str, PyTree], _HashableOptions]:
    """Split the options of an Optax factory into traced numbers and static options.

    A traced number can change without recompiling. A number whose value the factory reads in Python must stay static.
    `label` names the factory in error messages.
    """
    static_names = _find_static_numbers(factory, options)
    for name in static_names:
        if isinstance(options[name], jax.Array):
            expected = f"a Python number: {label} uses its value in Python, so it cannot be an array"
            raise InputError(name, got=trees.describe_array(options[name]), expected=expected)

    numbers = {name: value for name, value in options.items() if _is_number(value) and name not in static_names}
    static_options = {name: value for name, value in options.items() if name not in numbers}
    return numbers, _HashableOptions(static_options)


def _check_option_names(factory: Callable, label: str, options: Mapping[str, object]) -> None:
    """Refuse an option that the factory does not take, and report the required ones that are missing."""
    parameters = inspect.signature(factory).parameters
    if not _takes_any_keyword(parameters):
        for name in options:
            check_choice(f"option of {label}", name, parameters)

    required = [name for name, p in parameters.items() if p.default is p.empty and p.kind in _KEYWORD_KINDS]
    missing = [name for name in required if name not in options]
    if missing:
        raise InputError(f"options of {label}", got=", ".join(options) or "none", expected=f"also {', '.join(missing)}")


def _check_option_values(factory: Callable, options: Mapping[str, object]) -> None:
    """Check the learning rate, and for a factory of Optax also its decay rates and epsilons."""
    if "learning_rate" in options:
        rate = options["learning_rate"]

        # None is allowed only where it is the factory's own default.
        if rate is None and inspect.signature(factory).parameters["learning_rate"].default is not None:
            raise InputError("learning_rate", got=None, expected="a number or a schedule")
        if rate is not None and not callable(rate):
            check_positive("learning_rate", rate)

    is_from_optax = str(getattr(factory, "__module__", "")).startswith("optax")
    if not is_from_optax:
        return
    for name, value in options.items():
        if name in _FRACTION_OPTIONS and _is_number(value):
            check_fraction(name, value)
        elif name in _NONNEGATIVE_OPTIONS and _is_number(value):
            check_nonnegative(name, value)


class _ConstantFactory:
    """A factory that returns a ready-made transformation."""

    def __init__(self, transformation: Any):
        self.transformation = transformation

    def __call__(self) -> optax.GradientTransformation:
        return self.transformation


class _HashableOptions(dict):
    """Static options as a hashable dictionary. Values that cannot be compared are equal if they are the same object."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(tuple(sorted(self)))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, dict) or self.keys() != other.keys():
            return False
        return all(self[name] is other[name] or _are_equal(self[name], other[name]) for name in self)

    def __ne__(self, other: object) -> bool:
        return not self == other


def _are_equal(a: object, b: object) -> bool:
    try:
        return type(a) is type(b) and bool(a == b)
    except Exception:  # arrays, for example. False is always safe: it costs a compilation
        return False


def _with_numpy_scalars(options: dict[str, Any]) -> dict[str, Any]:
    """The options with scalar JAX arrays replaced by NumPy's."""
    return {
        name: np.asarray(value) if isinstance(value, jax.Array) and _is_number(value) else value
        for name, value in options.items()
    }


def _is_number(value: object) -> bool:
    """Whether an option is a scalar that could be traced. Flags are not."""
    if isinstance(value, bool | str) or callable(value):
        return False
    return isinstance(value, int | float | np.number) or (isinstance(value, np.ndarray | jax.Array) and value.ndim == 0)


def _abstract_scalar(number: ArrayLike) -> jax.ShapeDtypeStruct:
    """Return a scalar of the number's type that has no value, for `jax.eval_shape`."""
    if isinstance(number, int | float):
        return jax.ShapeDtypeStruct((), jnp.int32 if isinstance(number, int) else jnp.float32)
    return jax.ShapeDtypeStruct((), jnp.result_type(number))


def _find_static_numbers(factory: Callable, options: dict[str, Any]) -> set[str]:
    """Return the numeric options that cannot be traced, since the factory or its update reads their value in Python."""
    names = [name for name, value in options.items() if _is_number(value)]
    if not names or not _fails_when_traced(factory, options, names):
        return set()
    culprits = {name for name in names if _fails_when_traced(factory, options, [name])}
    return culprits or set(names)


def _fails_when_traced(factory: Callable, options: dict[str, Any], names: list[str]) -> bool:
    """Tell whether an Optax factory needs the concrete values of the options with these `names`.

    One update is traced on a small test point, with the named options as tracers. Only an error that comes from
    tracing counts as a failure.
    """

    def update_once(numbers: list[Array], params: PyTree) -> PyTree:
        traced_options = dict(zip(names, numbers, strict=True))
        return _compute_dummy_update(factory(**(options | traced_options)), params)

    test_params = {"w": jax.ShapeDtypeStruct((2, 2), jnp.float32)}
    try:
        jax.eval_shape(update_once, [_abstract_scalar(options[name]) for name in names], test_params)
    except jax.errors.JAXTypeError, jax.errors.JAXIndexError:
        return True
    except TypeError as error:
        return any(word in str(error).lower() for word in ("traced", "tracer", "concrete"))
    except Exception:
        # The options may fit only the shapes of the user's point. A real error will be raised by the run.
        return False
    return False


def _compute_dummy_update(transformation: optax.GradientTransformation, params: PyTree) -> PyTree:
    """Compute a transformation's first update at the test point `{"w": array}`, with dummies for all other inputs."""

    def dummy_objective(params: PyTree) -> Array:
        return jnp.sum(params["w"] ** 2)

    state = transformation.init(params)
    gradient = params
    search_arguments = _line_search_arguments(
        transformation, value=jnp.float32(1), grad=gradient, value_fn=dummy_objective
    )

    dummies = {
        "vector": params,
        "hvp": params,
        "per_example_gradients": jax.tree.map(lambda leaf: leaf[None], params),
        "key": jax.random.key(0),
    }
    extra = {name: dummies[name] for name in find_extra_arguments(transformation) & dummies.keys()}
    updates, _ = transformation.update(gradient, state, params, **search_arguments, **extra)
    return updates
