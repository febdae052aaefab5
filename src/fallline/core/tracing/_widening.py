"""*Widening*: a function that was written for float32 is traced in float32, and its program is evaluated in float64.

To call the function on float64 would not do. It could draw other random numbers, cast back, or fail in a loop. JAX
would also keep the NumPy arrays that it captures in float64, so that the user's next call of it would fail.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
from collections.abc import Callable, Generator, Sequence

import jax
import jax.core
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
from jax.extend import linear_util
from jaxtyping import Array, ArrayLike, PyTree

from ._traversal import Atom, array_type
from .layout import evaluate_jaxpr, isolate_equation

__all__ = ["call_as_user", "is_widening", "narrow_array", "widen_array", "widen_if_asked", "widening"]

_WIDE_DTYPES = {np.dtype(np.float32): np.dtype(np.float64), np.dtype(np.complex64): np.dtype(np.complex128)}
_NARROW_DTYPES = {wide: narrow for narrow, wide in _WIDE_DTYPES.items()}
_READS_BITS = ("bitcast_convert_type", "nextafter")  # These operations keep their precision.
_LEAVES_JAX = ("pure_callback", "io_callback", "ffi_call")

# The user's setting of `jax_enable_x64` inside `widening`, and None outside.
_USER_SETTING = contextvars.ContextVar[bool | None]("user_setting", default=None)


@contextlib.contextmanager
def _setting_precision(user_setting: bool | None, *, has_64_bits: bool) -> Generator[None]:
    token = _USER_SETTING.set(user_setting)
    try:
        with jax.enable_x64(has_64_bits):
            yield
    finally:
        _USER_SETTING.reset(token)


def widening(*, user_has_64_bits: bool) -> contextlib.AbstractContextManager[None]:
    """Return a context in which JAX has 64 bits, and each user's function that is traced is widened."""
    return _setting_precision(user_has_64_bits, has_64_bits=True)


def is_widening() -> bool:
    """Return whether this is the inside of `widening`."""
    return _USER_SETTING.get() is not None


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
    return array.astype(dtype) if is_spread else np.asarray(array).astype(dtype)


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
        """Trace a function for arguments of the user's `types`, and evaluate its widened program on `arguments`."""
        with self.as_user():
            closed, results = jax.make_jaxpr(lambda *narrow: function(*narrow), return_shape=True)(*types)
        wide = self._rewrite_closed(closed)
        outputs = jex.jaxpr_as_fun(wide)(*_convert(jax.tree.leaves(arguments), wide.jaxpr.invars))
        return jax.tree.unflatten(jax.tree.structure(results), outputs)

    def _rewrite_closed(self, closed: jex.ClosedJaxpr) -> jex.ClosedJaxpr:
        return jex.ClosedJaxpr(self._rewrite(closed.jaxpr), list(map(widen_array, closed.consts)))

    def _rewrite(self, jaxpr: jex.Jaxpr) -> jex.Jaxpr:
        widen_variable = functools.cache(lambda variable: type(variable)(_widen_type(variable.aval)))

        def widen_all(atoms: Sequence[Atom]) -> list[PyTree]:
            return [_widen_literal(atom) if isinstance(atom, jex.Literal) else widen_variable(atom) for atom in atoms]

        return jaxpr.replace(
            constvars=widen_all(jaxpr.constvars),
            invars=widen_all(jaxpr.invars),
            outvars=widen_all(jaxpr.outvars),
            eqns=[
                self._widen_operation(eqn).replace(invars=widen_all(eqn.invars), outvars=widen_all(eqn.outvars))
                for eqn in jaxpr.eqns
            ],
        )

    def _widen_operation(self, eqn: jex.JaxprEqn) -> jex.JaxprEqn:
        """Return an equation with the operation for wide operands. Its variables are still to be replaced."""
        name = eqn.primitive.name
        if name in _LEAVES_JAX:
            raise NotImplementedError("a callback fixes its own precision")
        if name in _READS_BITS:
            return _trace_in_place_of(eqn, jax.jit(functools.partial(_evaluate_narrowly, eqn)))
        if name == "custom_vjp_call":
            return _trace_in_place_of(eqn, jax.jit(self._widen_custom_vjp(eqn)))
        params = {key: self._widen_parameter(value) for key, value in eqn.params.items()}
        if name == "custom_jvp_call":
            params["jvp_jaxpr_fun"] = self._widen_jvp_rule(eqn.params["jvp_jaxpr_fun"])
        return eqn.replace(params=params)

    def _widen_parameter(self, value: PyTree) -> object:
        if isinstance(value, jex.ClosedJaxpr):
            return self._widen_closed(value)
        if isinstance(value, jex.Jaxpr):
            return self._rewrite(value)
        if isinstance(value, np.dtype):
            return _WIDE_DTYPES.get(value, value)
        if isinstance(value, tuple):
            return getattr(value, "_make", tuple)(map(self._widen_parameter, value))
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

        def pull_back(operands: Sequence[Array], cotangents: list[Array]) -> tuple[Array | None, ...]:
            def evaluate(varied: dict[int, Array]) -> list[Array]:
                return select_real(evaluate_jaxpr(narrow, [varied.get(*item) for item in enumerate(operands)]))

            (products,) = jax.vjp(evaluate, {index: operands[index] for index in varying})[1](cotangents)
            return tuple(map(products.get, range(len(operands))))

        types = list(map(array_type, eqn.invars)), select_real(list(map(array_type, eqn.outvars)))
        body = self._widen_closed(eqn.params["call_jaxpr"])
        wide = jax.custom_vjp(lambda *operands: jex.jaxpr_as_fun(body)(*operands))
        wide.defvjp(
            lambda *operands: (wide.fun(*operands), operands),
            lambda operands, cotangents: self.call(pull_back, types, (operands, select_real(cotangents))),
        )
        return wide


def _widen_literal(literal: jex.Literal) -> jex.Literal:
    """Widen a constant after rounding it, so that a threshold such as 0.1 still equals the data that have it."""
    return jex.Literal(widen_array(np.asarray(literal.val, array_type(literal).dtype)), _widen_type(literal.aval))


def _evaluate_narrowly(eqn: jex.JaxprEqn, *operands: Array) -> list[Array]:
    return list(map(widen_array, evaluate_jaxpr(isolate_equation(eqn), _convert(operands, eqn.invars))))


def _trace_in_place_of(eqn: jex.JaxprEqn, jitted: Callable[..., list[Array]]) -> jex.JaxprEqn:
    """Return the equation that calls a jitted function on the wide operands of `eqn`."""
    with jax.enable_x64(True):
        (call,) = jax.make_jaxpr(lambda *operands: jitted(*operands))(*(_widen_type(a.aval) for a in eqn.invars)).eqns
    return call
