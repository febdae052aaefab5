"""The shortcut of a `Bridge` for a small module: its pass is translated to JAX, and compiled with the method's loop.

A translation is used only inside `run_with_translations`, and only if it has agreed with the plain pass at other
weights and inputs than the traced ones. After the run, the two are compared again at the final weights.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import pickle
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import NamedTuple, Protocol, TypeVar

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from .._closures import list_user_objects
from .._python_state import PythonState
from .._warning_filters import recorded_warnings
from ..arrays._generic_points import perturb
from ..arrays.inputs import needs_64_bits
from ..compilation.compiling import jit_run_once
from ..errors import InputError, is_inside_jax_transform, warn_user
from ..objectives._plain_calls import RANDOM_GENERATORS
from ..tracing._compiled_call import call_compiled
from ..tracing.program import Program, trace_to_program
from ._torch_function import TORCH_CALL_LOCK, Operands, Request
from ._torch_pass_rules import INDEX_ERROR
from ._torch_pass_tracing import PassTracer
from ._torch_private import has_global_hooks, has_user_hooks
from ._torch_vmap import agree
from .tensors import Tensor, as_array, import_torch
from .torch_model import TorchModel

__all__ = ["apply_translation", "note_final_weights", "run_with_translations"]

_T = TypeVar("_T")

_MAX_WEIGHTS = 2**17  # With more, the arithmetic of a pass takes about as long as its callback.
_MAX_DATA_ENTRIES = 2**22  # of rows that are copied into the compiled code: 16 MB in float32

# Rounding alone may flip a unit at its kink, or dominate a loss near 0. A true difference shows nearby too.
_FINAL_DISTANCES = (0.0, 0.01, 0.1)
_EXPECTED_FUNCTION = (
    "a function that depends only on its arguments; a forward hook that does nothing keeps all passes in PyTorch"
)


class _Bridge(Protocol):
    """What a translation needs of a `Bridge`."""

    __wrapped__: object
    model: TorchModel
    may_translate: bool
    num_rows: int | None
    compute: Callable[[PyTree], list[Tensor]]
    read: Callable[[PyTree], PyTree] | None
    set_mode: Callable[[PyTree, int], contextlib.AbstractContextManager[object]]

    def __call__(self, request: Request, operands: Operands) -> list[np.ndarray]: ...


class _Probe(NamedTuple):
    """The arguments of one pass. `inputs` are the leaves of the bridge's inputs."""

    weights: list[np.ndarray]
    inputs: list[np.ndarray]
    seed: int


@dataclasses.dataclass
class _Scope:
    """The `translations` of one run, with None for a refused one, and its `final_weights` by the parameter's id."""

    callback: Callable[..., object] | None
    translations: dict[Hashable, _Translation | None] = dataclasses.field(default_factory=dict)
    final_weights: dict[int, np.ndarray] = dataclasses.field(default_factory=dict)


_current_scope = contextvars.ContextVar[_Scope | None]("translations", default=None)


def run_with_translations(
    run: Callable[[], _T], *, can_repeat: bool, callback: Callable[..., object] | None = None
) -> _T:
    """Return `run()`, in which small modules are translated. It must make its own bridges, and export its result.

    If a translation differs from the plain pass in the end, the run is repeated without any. A function
    whose variables the run's `callback` may change is not translated.

    **Raises:** `InputError` then, unless it `can_repeat`.
    """
    is_on_one_cpu = jax.default_backend() == "cpu" and jax.process_count() == 1
    if not is_on_one_cpu or is_inside_jax_transform():
        return run()

    scope = _Scope(callback)
    try:
        result = _run_in_scope(run, scope)
    except Exception as error:
        if INDEX_ERROR not in str(error):
            raise
        if not can_repeat:
            raise InputError("data", INDEX_ERROR, expected="indices within their axis, and labels of classes") from None
    else:
        if all(
            translation.still_holds(scope.final_weights) for translation in scope.translations.values() if translation
        ):
            return result
        got = "a function in PyTorch that differs from its compiled form after the run"
        if not can_repeat:
            raise InputError("loss", f"{got}, which an iterator or a checkpoint cannot repeat", _EXPECTED_FUNCTION)
        warn_user(f"the run is repeated with plain passes, since it had {got}")
    return _run_in_scope(run, None)


def _run_in_scope(run: Callable[[], _T], scope: _Scope | None) -> _T:
    token = _current_scope.set(scope)
    try:
        return run()
    finally:
        _current_scope.reset(token)


def note_final_weights(parameters: Iterable[Tensor], exported: Iterable[Tensor]) -> None:
    """Remember the values with which parameters are exported. The last ones of a run are its result."""
    scope = _current_scope.get()
    if scope is not None and any(scope.translations.values()):
        pairs = zip(parameters, exported, strict=False)
        scope.final_weights |= {id(own): as_array(new).copy() for own, new in pairs if own.requires_grad}


def apply_translation(request: Request, bridge: _Bridge, arrays: list[Array]) -> list[Array] | None:
    """Return the results of a request for values by JAX's own operations, or None if it needs the plain pass."""
    scope = _current_scope.get()
    if scope is None or not bridge.may_translate or not is_inside_jax_transform():
        return None
    *arrays, _ = map(jnp.asarray, arrays)  # The last one is the seed.
    types = tuple(jax.ShapeDtypeStruct(array.shape, array.dtype) for array in arrays)
    key = request, types, jax.config.read("jax_enable_x64")
    if key not in scope.translations:
        scope.translations[key] = None

        # The user's function may refuse the probes in any way, and a plain pass raises a true error again.
        with contextlib.suppress(Exception), jax.core.eval_context():
            scope.translations[key] = _Translation(request, bridge, types, scope.callback)
    translation = scope.translations[key]
    return translation and translation(arrays)


class _Translation:
    """A pass for weights and inputs of these `types`, as a program that has agreed with plain passes.

    **Raises:** `NotImplementedError` if there is none.
    """

    def __init__(
        self,
        request: Request,
        bridge: _Bridge,
        types: Sequence[jax.ShapeDtypeStruct],
        callback: Callable[..., object] | None,
    ):
        self._request = request
        self._bridge = bridge
        self._has_64_bits = jax.config.read("jax_enable_x64")
        self._context = contextvars.copy_context()  # It may decide how a program masks its derivatives.
        model = bridge.model
        self._parameters = list(model.parameters.values())
        self._weight_types = types[: len(self._parameters)]
        self._input_types = types[len(self._parameters) :]

        is_small = model.size <= _MAX_WEIGHTS and all(parameter.is_cpu for parameter in self._parameters)
        has_own_precision = model.machine_epsilon <= np.finfo(np.float32).eps and all(
            kind.dtype == model.dtype for kind in self._weight_types
        )
        if not (is_small and has_own_precision) or has_user_hooks(model.module) or has_global_hooks():
            raise NotImplementedError("a large module, another precision, or hooks")
        self._columns = self._read_columns()

        # A branch that is taken only now and then, or from some call on, may be missing from all traces.
        user_code = _list_user_code(bridge)
        python_state = PythonState(user_code)
        if python_state.has_iterator() or (callback is not None and python_state.may_be_changed_by(callback)):
            raise NotImplementedError("variables that may change")
        generators = [
            item for root in user_code for item in list_user_objects(root) if isinstance(item, RANDOM_GENERATORS)
        ]
        generator_states = pickle.dumps(generators)

        # Two traces differ if they have frozen a random number, a counter, or an entry that Python has read.
        self._initial_weights = [np.array(array) for array in model.split_by_name(model.x).values()]
        self._program, self._constants = self._trace(self._draw_probe(self._initial_weights, 0.05, seed=1))
        if pickle.dumps(generators) != generator_states or python_state.has_changed():
            raise NotImplementedError("random numbers, or a count of the calls")
        probe = self._draw_probe(self._initial_weights, 0.1, seed=0)
        if not (self._has_same_trace(probe) and self._agrees(probe)):
            raise NotImplementedError("a pass that differs from its translation")

    def __call__(self, arrays: list[Array]) -> list[Array]:
        weights = arrays[: len(self._parameters)]
        inputs = arrays[len(self._parameters) :]
        return call_compiled(self._program, self._constants, weights, inputs, self._columns)

    def still_holds(self, weights_by_id: dict[int, np.ndarray]) -> bool:
        """Compare with the plain pass at the final weights. One that is not finite there can show no difference."""
        pairs = zip(self._parameters, self._initial_weights, strict=True)
        weights = [weights_by_id.get(id(parameter), initial) for parameter, initial in pairs]
        probes = [self._draw_probe(weights, distance, seed) for seed, distance in enumerate(_FINAL_DISTANCES)]
        with contextlib.suppress(Exception), jax.enable_x64(self._has_64_bits):
            has_same_trace = self._context.run(self._has_same_trace, probes[0])
            return has_same_trace and any(self._agrees(probe, if_undefined=True) for probe in probes)
        return False

    def _read_columns(self) -> list[np.ndarray]:
        """Return the arrays of all rows, for a bridge whose inputs are their indices."""
        read, num_rows = self._bridge.read, self._bridge.num_rows
        if read is None or num_rows is None:
            return []
        first_row = jax.tree.leaves(read(np.arange(1)))
        if num_rows * sum(tensor.numel() for tensor in first_row) > _MAX_DATA_ENTRIES:
            raise NotImplementedError("large data")
        columns = [as_array(tensor) for tensor in jax.tree.leaves(read(np.arange(num_rows)))]
        if any(map(needs_64_bits, columns)):
            raise NotImplementedError("data that JAX would round")
        return [column.astype(jax.dtypes.canonicalize_dtype(column.dtype)) for column in columns]

    def _draw_probe(self, weights: list[np.ndarray], distance: float, seed: int) -> _Probe:
        """Perturb the weights, and draw rows of the data, or else inputs that suit as probabilities and as labels."""
        generator = np.random.default_rng(seed)

        def draw(kind: jax.ShapeDtypeStruct) -> np.ndarray:
            if jnp.issubdtype(kind.dtype, jnp.floating):
                return np.asarray(generator.uniform(0.05, 0.95, kind.shape), kind.dtype)
            return np.asarray(generator.integers(self._bridge.num_rows or 2, size=kind.shape), kind.dtype)

        with np.errstate(all="ignore"):
            perturbed = [perturb(array, distance, generator) for array in weights]
        return _Probe(perturbed, list(map(draw, self._input_types)), seed)

    def _unflatten_inputs(self, leaves: Sequence[PyTree]) -> PyTree:
        return self._request.signature.children()[1].unflatten(leaves)

    def _trace(self, probe: _Probe) -> tuple[Program, list[PyTree]]:
        """Run one pass in PyTorch, and return it as a program of the weights, the inputs and the columns of data."""
        bridge = self._bridge
        torch = import_torch()
        tracers: list[PassTracer] = []

        def run(weights: list[Array], inputs: list[Array], columns: list[Array]) -> list[Array]:
            if bridge.read is None:
                tensors = [torch.tensor(array, requires_grad=array.dtype.kind == "f").clone() for array in probe.inputs]
                arguments = self._unflatten_inputs(tensors)
            else:
                arguments = bridge.read(*probe.inputs)
                tensors = jax.tree.leaves(arguments)
                inputs = [column[inputs[0]] for column in columns]
            tracers.append(PassTracer(list(zip([*self._parameters, *tensors], [*weights, *inputs], strict=True))))
            results = tracers[0].translate(lambda: bridge.compute(arguments))
            pairs = zip(results, self._request.types, strict=True)
            return [result.astype(kind.dtype).reshape(kind.shape) for result, kind in pairs]

        x = np.concatenate([array.ravel() for array in probe.weights])
        with (
            TORCH_CALL_LOCK,
            recorded_warnings(),
            torch.inference_mode(False),
            jax.numpy_dtype_promotion("standard"),
            bridge.set_mode(self._unflatten_inputs(probe.inputs), probe.seed),
            bridge.model.using_parameters(x, probe.seed),
        ):
            traced = trace_to_program(run, probe.weights, probe.inputs, self._columns)
        if tracers[0].has_kept_results():
            raise NotImplementedError("a pass that keeps its results")
        return traced

    def _has_same_trace(self, probe: _Probe) -> bool:
        program, constants = self._trace(probe)
        return program == self._program and all(map(np.array_equal, constants, self._constants))

    def _agrees(self, probe: _Probe, *, if_undefined: bool = False) -> bool:
        """Compare the values with those of the plain pass, and so the gradients of a random combination of them."""
        generator = np.random.default_rng(probe.seed)
        types = [kind for kind in self._request.types if jnp.issubdtype(kind.dtype, jnp.floating)]
        cotangents = [np.asarray(generator.uniform(0.5, 1.5, kind.shape), kind.dtype) for kind in types]
        arguments = dict(enumerate([*probe.weights, *probe.inputs, np.asarray(probe.seed)]))
        varied = {i: array for i, array in arguments.items() if array.dtype.kind == "f" and array.size}
        gradient_types = tuple(jax.ShapeDtypeStruct(array.shape, array.dtype) for array in varied.values())
        pull_back = self._request._replace(types=gradient_types, targets=tuple(varied))

        with TORCH_CALL_LOCK, recorded_warnings():
            values = self._bridge(self._request, Operands(arguments, [], []))
            gradients = self._bridge(pull_back, Operands(arguments, [], cotangents))
        if not all(np.isfinite(array).all() for array in (*values, *gradients)):
            return if_undefined

        data = self._constants, self._columns
        translated = _differentiate(self._program, *data, probe.weights, probe.inputs, cotangents)
        translated_values, translated_gradients = jax.device_get(translated)
        epsilon = self._bridge.model.machine_epsilon
        with np.errstate(all="ignore"):
            return agree(translated_values, values, epsilon) and agree(translated_gradients, gradients, epsilon)


def _list_user_code(bridge: _Bridge) -> list[Callable[..., object]]:
    """List the user's functions, and the layers that are not PyTorch's own."""
    functions = filter(callable, jax.tree.leaves(bridge.__wrapped__))
    layers = [layer for layer in bridge.model.module.modules() if not type(layer).__module__.startswith("torch.")]
    return [*functions, *layers]


@jit_run_once
def _differentiate(
    program: Program,
    constants: list[Array],
    columns: list[Array],
    weights: list[Array],
    inputs: list[Array],
    cotangents: list[Array],
) -> tuple[list[Array], list[Array]]:
    """Return a program's results, and the gradients of ⟨cotangents, results⟩ for the floating weights and inputs."""

    def contract(arguments: tuple[list[Array], list[Array]]) -> tuple[Array, list[Array]]:
        results = program(constants, *arguments, columns)
        floats = [result for result in results if jnp.issubdtype(result.dtype, jnp.floating)]
        return sum(map(jnp.vdot, cotangents, floats), jnp.zeros(())), results

    gradients, results = jax.grad(contract, has_aux=True, allow_int=True)((weights, inputs))
    return results, [g for g in jax.tree.leaves(gradients) if g.dtype != jax.dtypes.float0 and g.size]
