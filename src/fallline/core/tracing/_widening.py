"""*Widening*: a function that was written for float32 is traced in float32, and its program is evaluated in float64.

To call the function on float64 would not do. It could draw other random numbers, cast back, or fail in a loop. JAX
would also keep the NumPy arrays that it captures in float64, so that the user's next call of it would fail.

Only what *varies* with the point is widened. Operations on the data alone stay in float32, and give the same bins and
masks as they do there.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import itertools
from collections.abc import Callable, Generator, Sequence

import jax
import jax.core
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
from jax.extend import linear_util
from jaxtyping import Array, ArrayLike, PyTree

from ._traversal import Atom, array_type
from .layout import count_scan_operands, evaluate_jaxpr, isolate_equation

__all__ = [
    "call_as_user",
    "is_widening",
    "keep_user_precision",
    "narrow_array",
    "widen_array",
    "widen_if_asked",
    "widening",
]


_WIDE_DTYPES: dict[np.dtype, np.dtype] = {
    np.dtype(np.float32): np.dtype(np.float64),
    np.dtype(np.complex64): np.dtype(np.complex128),
}
_NARROW_DTYPES = {wide: narrow for narrow, wide in _WIDE_DTYPES.items()}
_READS_BITS = ("bitcast_convert_type", "nextafter")  # These operations keep their precision.
_LEAVES_JAX = ("pure_callback", "io_callback", "ffi_call")

_Flags = tuple[bool, ...] | None  # whether each input of a program varies; with None all do

# The user's setting of `jax_enable_x64` inside `widening`, and None outside.
_USER_SETTING = contextvars.ContextVar[bool | None]("user_setting", default=None)


@contextlib.contextmanager
def _setting_precision(user_setting: bool | None, *, has_64_bits: bool) -> Generator[None]:
    with _USER_SETTING.set(user_setting), jax.enable_x64(has_64_bits):
        yield


def widening(*, user_has_64_bits: bool) -> contextlib.AbstractContextManager[None]:
    """Return a context in which JAX has 64 bits, and each user's function that is traced is widened."""
    return _setting_precision(user_has_64_bits, has_64_bits=True)


def is_widening() -> bool:
    """Return whether this is the inside of `widening`."""
    return _USER_SETTING.get() is not None


def keep_user_precision[**Parameters, Result](function: Callable[Parameters, Result]) -> Callable[Parameters, Result]:
    """Return a function that always runs with the precision that JAX has now, or inside `widening` had before it."""
    has_64_bits = _USER_SETTING.get() if is_widening() else jax.config.read("jax_enable_x64")

    def call(*args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        with _setting_precision(None, has_64_bits=bool(has_64_bits)):
            return function(*args, **kwargs)

    return call


def widen_if_asked(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Return `function(x, *data)` as it is, or inside `widening` as a function of a point x in float64."""
    user_has_64_bits = _USER_SETTING.get()
    if user_has_64_bits is None:
        return function
    widener = _Widener(user_has_64_bits)

    def widened(x: PyTree, *data: PyTree) -> PyTree:
        x_types = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, _NARROW_DTYPES[leaf.dtype]), x)
        with widener.as_user():
            data_types = jax.tree.map(_type_in_current_precision, data)
        return widener.call(function, (x_types, *data_types), (x, *data))

    return widened


def call_as_user(function: Callable[[PyTree], PyTree], x: PyTree) -> PyTree:
    """Return `function(x)`, which inside `widening` gets the user's setting of JAX and the point in float32."""
    user_has_64_bits = _USER_SETTING.get()
    if user_has_64_bits is None:
        return function(x)
    with _setting_precision(None, has_64_bits=user_has_64_bits):
        return function(jax.tree.map(narrow_array, x))


def widen_array(array: PyTree) -> PyTree:
    """Convert an array of single precision to double precision. Any other stays as it is."""
    dtype = _WIDE_DTYPES.get(getattr(array, "dtype", np.dtype(object)))
    if dtype is None:
        return array
    is_spread = isinstance(array, jax.core.Tracer) or (isinstance(array, jax.Array) and len(array.devices()) > 1)
    if not is_spread:
        return np.asarray(array).astype(dtype)
    with jax.enable_x64(True):
        return array.astype(dtype)


def narrow_array(array: PyTree) -> PyTree:
    """Round an array of double precision to single precision. Any other stays as it is."""
    dtype = _NARROW_DTYPES.get(getattr(array, "dtype", np.dtype(object)))
    with np.errstate(over="ignore"):
        return array if dtype is None else array.astype(dtype)


def _type_in_current_precision(array: Array) -> jax.ShapeDtypeStruct:
    dtype = jax.dtypes.canonicalize_dtype(array.dtype, allow_extended_dtype=True)
    return jax.ShapeDtypeStruct(array.shape, dtype, weak_type=array.weak_type)


def _widen_type(aval: jax.core.AbstractValue) -> jax.core.AbstractValue:
    dtype = _WIDE_DTYPES.get(getattr(aval, "dtype", np.dtype(object)))
    return aval if dtype is None else aval.update(dtype=dtype)


def _convert(arrays: Sequence[Array], variables: Sequence[Atom]) -> list[Array]:
    """Give each array the dtype of its variable."""
    pairs = zip(arrays, (array_type(variable).dtype for variable in variables), strict=True)
    return [array if array.dtype == dtype else array.astype(dtype) for array, dtype in pairs]


class _Widener:
    """Rewrites the types in programs. Their names stay, since smooth functions and kinks are recognized by those."""

    def __init__(self, user_has_64_bits: bool):
        self.as_user = functools.partial(_setting_precision, None, has_64_bits=user_has_64_bits)

        # JAX differentiates an inner program only once if its calls share one object.
        self._widen_closed = functools.cache(self._rewrite_closed)

    def call(self, function: Callable[..., PyTree], types: tuple, arguments: tuple) -> PyTree:
        """Trace a function for arguments of the user's `types`, and evaluate it widened. The first argument varies."""
        with self.as_user():
            closed, results = jax.make_jaxpr(lambda *narrow: function(*narrow), return_shape=True)(*types)
        num_varying = len(jax.tree.leaves(arguments[0]))
        wide = self._rewrite_closed(closed, tuple(index < num_varying for index in range(len(closed.in_avals))))
        outputs = jex.jaxpr_as_fun(wide)(*_convert(jax.tree.leaves(arguments), wide.jaxpr.invars))
        return jax.tree.unflatten(jax.tree.structure(results), outputs)

    def _rewrite_closed(self, closed: jex.Jaxpr, input_varies: _Flags = None) -> jex.Jaxpr:
        return self._rewrite(closed, input_varies).with_consts(list(map(widen_array, closed.consts)))

    def _rewrite(self, jaxpr: jex.Jaxpr, input_varies: _Flags = None) -> jex.Jaxpr:
        """Return a program whose inputs and outputs are all wide."""
        varying = set(itertools.compress(jaxpr.invars, input_varies or itertools.repeat(True)))
        builder = _ProgramBuilder()
        constvars = builder.define(jaxpr.constvars, is_wide=True)
        invars = builder.define(jaxpr.invars, is_wide=True)
        for eqn in jaxpr.eqns:
            operand_varies = tuple(isinstance(atom, jex.Var) and atom in varying for atom in eqn.invars)
            is_wide = any(operand_varies)
            if eqn.primitive.name in _LEAVES_JAX:  # That of `equinox.error_if` gets only the number of its message.
                is_wide = any(_widen_type(a.aval) is not a.aval for a in itertools.compress(eqn.invars, operand_varies))
            if is_wide:
                varying.update(eqn.outvars)
            operation = self._widen_operation(eqn, operand_varies) if is_wide else eqn
            operands = [builder.read(atom, is_wide=is_wide) for atom in eqn.invars]
            results = builder.define(eqn.outvars, is_wide=is_wide)
            builder.eqns.append(operation.replace(invars=operands, outvars=results))
        outvars = [builder.read(atom, is_wide=True) for atom in jaxpr.outvars]
        return jaxpr.replace(constvars=constvars, invars=invars, outvars=outvars, eqns=builder.eqns)

    def _widen_operation(self, eqn: jex.JaxprEqn, operand_varies: tuple[bool, ...]) -> jex.JaxprEqn:
        """Return an equation with the operation for wide operands. Its variables are still to be replaced."""
        name = eqn.primitive.name
        if name in _LEAVES_JAX:
            raise NotImplementedError("a callback fixes its own precision")
        if name in _READS_BITS:
            return _trace_in_place_of(eqn, jax.jit(functools.partial(_evaluate_narrowly, eqn)))
        if name == "custom_vjp_call":
            return _trace_in_place_of(eqn, jax.jit(self._widen_custom_vjp(eqn)))
        input_varies = _find_varying_inputs(eqn, operand_varies)
        params = {key: self._widen_parameter(value, input_varies) for key, value in eqn.params.items()}
        if name == "custom_jvp_call":
            params["jvp_jaxpr_fun"] = self._widen_jvp_rule(eqn.params["jvp_jaxpr_fun"])
        return eqn.replace(params=params)

    def _widen_parameter(self, value: PyTree, input_varies: _Flags) -> object:
        if isinstance(value, jex.Jaxpr):
            return self._widen_closed(value, input_varies)
        if isinstance(value, np.dtype):
            return _WIDE_DTYPES.get(value, value)
        if isinstance(value, tuple):
            return getattr(value, "_make", tuple)(self._widen_parameter(item, input_varies) for item in value)
        return value

    def _widen_jvp_rule(self, trace_rule: linear_util.WrappedFun) -> linear_util.WrappedFun:
        @functools.cache
        def trace_wide_rule(*is_zero: bool) -> tuple[jex.Jaxpr, list[ArrayLike], list[bool]]:
            with self.as_user():
                rule, constants, is_result_zero = trace_rule.call_wrapped(*is_zero)
            return self._rewrite(rule), list(map(widen_array, constants)), is_result_zero

        return linear_util.wrap_init(trace_wide_rule, debug_info=trace_rule.debug_info)

    def _widen_custom_vjp(self, eqn: jex.JaxprEqn) -> Callable[..., list[Array]]:
        """Return the wide function with its reverse rule. That rule is Python code, which is traced when it is used."""
        narrow = isolate_equation(eqn)
        is_real = [jnp.issubdtype(array_type(atom).dtype, jnp.inexact) for atom in eqn.outvars]
        indices = range(eqn.params["num_consts"], len(eqn.invars))
        varying = [index for index in indices if jnp.issubdtype(array_type(eqn.invars[index]).dtype, jnp.inexact)]

        def select_real(results: Sequence[PyTree]) -> list[PyTree]:
            return [result for result, is_kept in zip(results, is_real, strict=True) if is_kept]

        def pull_back(arguments: tuple[Sequence[Array], list[Array]]) -> tuple[Array | None, ...]:
            operands, cotangents = arguments

            def evaluate(varied: dict[int, Array]) -> list[Array]:
                return select_real(evaluate_jaxpr(narrow, [varied.get(*item) for item in enumerate(operands)]))

            (products,) = jax.vjp(evaluate, {index: operands[index] for index in varying})[1](cotangents)
            return tuple(map(products.get, range(len(operands))))

        types = list(map(array_type, eqn.invars)), select_real(list(map(array_type, eqn.outvars)))
        body = self._widen_closed(eqn.params["call_jaxpr"])
        wide = jax.custom_vjp(lambda *operands: jex.jaxpr_as_fun(body)(*operands))
        wide.defvjp(
            lambda *operands: (jex.jaxpr_as_fun(body)(*operands), operands),
            lambda operands, cotangents: self.call(pull_back, (types,), ((operands, select_real(cotangents)),)),
        )
        return wide


class _ProgramBuilder:
    """The equations of a new program, in which each old variable may have a narrow and a wide form."""

    def __init__(self) -> None:
        self.eqns: list[jex.JaxprEqn] = []
        self._forms: dict[tuple[jex.Var, bool], jex.Var] = {}

    def define(self, variables: Sequence[jex.Var], *, is_wide: bool) -> list[jex.Var]:
        """Return new variables that stand for these in one precision."""
        for variable in variables:
            self._forms[variable, is_wide] = type(variable)(_widen_type(variable.aval) if is_wide else variable.aval)
        return [self._forms[variable, is_wide] for variable in variables]

    def read(self, atom: Atom, *, is_wide: bool) -> Atom:
        """Return an operand in one precision, which may take a conversion from the other."""
        if isinstance(atom, jex.Literal):
            value = np.asarray(atom.val, array_type(atom).dtype)
            value, aval = (widen_array(value), _widen_type(atom.aval)) if is_wide else (value, atom.aval)
            return jex.Literal(value if value.ndim else _trace_scalar(value.tobytes(), value.dtype), aval)
        if (atom, is_wide) not in self._forms:
            source = self._forms[atom, not is_wide]
            if _widen_type(atom.aval) is atom.aval:
                return source
            (result,) = self.define([atom], is_wide=is_wide)
            self.eqns.append(_trace_conversion(array_type(result).dtype).replace(invars=[source], outvars=[result]))
        return self._forms[atom, is_wide]


@functools.cache
def _trace_conversion(dtype: np.dtype) -> jex.JaxprEqn:
    with jax.enable_x64(True):
        return jax.make_jaxpr(lambda array: array.astype(dtype))(np.int32(0)).eqns[0]


@functools.lru_cache(maxsize=1024)
def _trace_scalar(bits: bytes, dtype: np.dtype) -> ArrayLike:
    """Return a number in the form in which JAX puts it into a program. A callback takes no other."""
    value = np.frombuffer(bits, dtype).reshape(())
    with jax.enable_x64(True):
        (output,) = jax.make_jaxpr(lambda: value)().jaxpr.outvars
    return output.val if isinstance(output, jex.Literal) else value


def _find_varying_inputs(eqn: jex.JaxprEqn, operand_varies: tuple[bool, ...]) -> _Flags:
    """Return which inputs of an equation's inner programs vary, if that is known."""
    name = eqn.primitive.name
    if name in ("jit", "remat2"):
        return operand_varies
    if name == "cond":
        return operand_varies[1:]
    if name == "scan" and (counts := count_scan_operands(eqn)):
        carried = range(counts[0], sum(counts))
        return tuple(varies or index in carried for index, varies in enumerate(operand_varies))
    return None


def _evaluate_narrowly(eqn: jex.JaxprEqn, *operands: Array) -> list[Array]:
    return list(map(widen_array, evaluate_jaxpr(isolate_equation(eqn), _convert(operands, eqn.invars))))


def _trace_in_place_of(eqn: jex.JaxprEqn, jitted: Callable[..., list[Array]]) -> jex.JaxprEqn:
    """Return the equation that calls a jitted function on the wide operands of `eqn`."""
    with jax.enable_x64(True):
        (call,) = jax.make_jaxpr(lambda *operands: jitted(*operands))(*(_widen_type(a.aval) for a in eqn.invars)).eqns
    return call
