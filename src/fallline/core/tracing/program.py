"""A user's function as data: its jaxpr and its constants, so that equal functions share compiled code.

`jax.jit` stores compiled code by function object, so a new lambda with the same body compiles again. Here the function
is traced once to a jaxpr, and the arrays that it captures become arguments. A `Program` compares by structure: an equal
program with other data reuses the compiled code.

Custom derivative rules are traced and compared too. What cannot be read (callbacks, unknown primitives or parameters)
must be the very same object in both programs. A jaxpr of an unknown layout equals no other.
Sharing too little costs a compilation; sharing too much would give wrong gradients.
"""

from __future__ import annotations

import enum
import functools
import types
from collections.abc import Callable, Hashable, Sequence

import equinox as eqx
import jax
import jax.core
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike, PyTree

from ._masked_derivatives import evaluate_with_masked_derivatives, needs_masked_derivatives
from ._private_jax import FlatCallback, is_debug_callback, is_described_by_text
from ._traversal import Atom, array_type
from ._widening import widen_if_asked
from .layout import constants_to_inputs, evaluate_jaxpr, trace_custom_vjp
from .primitives import KNOWN_PRIMITIVES
from .smoothness import find_nonsmooth_primitives
from .sums_of_squares import Term, compute_square_bases, match_sum_of_squares

__all__ = [
    "MIXED_PRECISION_MESSAGE",
    "IdentityKey",
    "JaxprKeyBuilder",
    "Program",
    "StaticPart",
    "mixes_precisions",
    "trace_to_program",
]

MIXED_PRECISION_MESSAGE = "captures a NumPy array that JAX has already compiled in another precision"


class IdentityKey:
    """A key that is equal only for the same object, or for the same method of the same object."""

    def __init__(self, fn: object):
        self.fn = fn  # keeps the object alive, so that its id is not used again
        self.ids = (id(fn.__self__), id(fn.__func__)) if isinstance(fn, types.MethodType) else (id(fn),)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, IdentityKey) and self.ids == other.ids

    def __hash__(self) -> int:
        return hash(self.ids)


_PLAIN_TYPES = (bool, int, str, bytes, type(None), np.dtype, enum.Enum, type)
_COMPARED_BY_VALUE = (*_PLAIN_TYPES, jax.sharding.Mesh, jax.sharding.Sharding, jax.tree_util.PyTreeDef)

_UNKNOWN_LAYOUT = (AttributeError, KeyError, TypeError, ValueError)  # raised on the jaxprs of another version of JAX
_MAX_DERIVATIVE_ORDER = 3  # of the objective that any oracle takes


@functools.lru_cache(typed=True)  # NumPy takes microseconds to name a dtype, and a key names that of each variable.
def _type_name(dtype: Hashable) -> str:
    return str(dtype)


def _array_key(array: Array | np.ndarray | np.generic) -> Hashable:
    """Return a key that is equal for arrays with the same bits. A tracer equals only itself."""
    if isinstance(array, jax.core.Tracer):
        return IdentityKey(array)
    if isinstance(array, jax.Array) and jnp.issubdtype(array.dtype, jax.dtypes.prng_key):
        return (str(array.dtype), _array_key(jax.random.key_data(array)))
    array = np.asarray(array)
    return (array.shape, _type_name(array.dtype), array.tobytes())


def _type_key(aval: jax.core.AbstractValue) -> Hashable:
    return (getattr(aval, "shape", None), _type_name(getattr(aval, "dtype", aval)), getattr(aval, "weak_type", False))


class JaxprKeyBuilder:
    """Builds a hashable key from the structure of a jaxpr. Equal keys mean equal functions and derivatives."""

    def __init__(self) -> None:
        self._derivative_order = 0
        self._jit_depth = 0

    def array_key(self, value: Array | np.ndarray | np.generic) -> Hashable:
        """Return the key of an array."""
        return _array_key(value)

    def parameter_key(self, value: object) -> Hashable:
        """Return a hashable key for one parameter of an equation, which may be a container or an inner program."""
        type_name = type(value).__name__
        if isinstance(value, _COMPARED_BY_VALUE):
            return (type_name, value)
        if isinstance(value, float | complex):  # by text, so that NaN equals NaN, and −0 differs from 0
            return (type_name, repr(value))
        if isinstance(value, jex.Jaxpr):
            return ("closed", self.jaxpr_key(value.jaxpr), tuple(map(self.array_key, value.consts)))
        if isinstance(value, tuple | list):
            return (type_name, *map(self.parameter_key, value))
        if isinstance(value, dict):
            return ("dict", *((name, self.parameter_key(item)) for name, item in sorted(value.items())))
        if isinstance(value, np.ndarray | np.generic | jax.Array):
            return self.array_key(value)
        if isinstance(value, jax.core.AbstractValue):
            return _type_key(value)
        if is_described_by_text(value):
            return (type_name, str(value))
        return self.opaque_key(value)

    def opaque_key(self, value: object) -> Hashable:
        """Return the key of any other parameter: its identity, or that of the callback which JAX has wrapped in it."""
        if isinstance(value, FlatCallback):
            return (IdentityKey(value.callback_func), self.parameter_key(value.in_tree))
        if is_debug_callback(value):
            captured = [cell.cell_contents for cell in value.__closure__ or ()]
            return (value.__code__, *map(self.parameter_key, captured))
        return IdentityKey(value)

    def equation_parameters_key(self, eqn: jex.JaxprEqn) -> Hashable:
        """Return a hashable key for the parameters of an equation, including its inner programs and derivative rules.

        Two equations of the same primitive with equal keys compute the same function, with the same derivatives.
        """
        name = eqn.primitive.name
        if name == "custom_jvp_call":
            return self._custom_jvp_key(eqn)

        # Outside of `jit`, each trace wraps a custom VJP rule in new objects, so the rule is traced to compare it.
        # Inside `jit`, JAX's cache keeps these objects the same, so the general key below is enough.
        is_inside_jit = self._jit_depth > 0
        if name == "custom_vjp_call" and not is_inside_jit:
            return self._custom_vjp_key(eqn)

        # An unknown primitive is compared by identity, since another library could use the same name for another one.
        primitive_key = None if name in KNOWN_PRIMITIVES else IdentityKey(eqn.primitive)

        # The parameters of a `jit` call include its inner program, whose equations are one `jit` level deeper.
        outer_depth = self._jit_depth
        if name == "jit":
            self._jit_depth += 1
        try:
            return (primitive_key, self.parameter_key(dict(eqn.params)))
        finally:
            self._jit_depth = outer_depth

    def jaxpr_key(self, jaxpr: jex.Jaxpr) -> Hashable:
        """Return a hashable key that is equal for programs with the same operations, wiring, types and literals.

        Variables enter the key by their number, so that two traces of the same code get equal keys.
        """
        variable_numbers: dict[jex.Var, int] = {}  # in the order of their first appearance

        def atom_key(atom: Atom) -> Hashable:
            if isinstance(atom, jex.Literal):
                return ("literal", self.array_key(np.asarray(atom.val)), _type_key(atom.aval))
            return variable_numbers.setdefault(atom, len(variable_numbers))

        def definition_key(variables: Sequence[jex.Var]) -> Hashable:
            return tuple((atom_key(variable), _type_key(variable.aval)) for variable in variables)

        inputs = definition_key([*jaxpr.constvars, *jaxpr.invars])
        equations = []
        for eqn in jaxpr.eqns:
            operands = tuple(map(atom_key, eqn.invars))
            results = definition_key(eqn.outvars)
            equations.append((eqn.primitive.name, self.equation_parameters_key(eqn), operands, results))
        outputs = tuple(map(atom_key, jaxpr.outvars))
        return (len(jaxpr.constvars), inputs, tuple(equations), outputs)

    def _custom_jvp_key(self, eqn: jex.JaxprEqn) -> Hashable:
        """Return a hashable key for a function with a custom JVP rule, which is equal only if the rules agree too.

        The rule is traced and its program becomes part of the key. Where that is not possible, the rule is compared by
        identity, which is safe but shares less compiled code.
        """
        function = eqn.params["call_jaxpr"]
        rule_thunk = eqn.params["jvp_jaxpr_fun"]
        uses_symbolic_zeros = eqn.params["symbolic_zeros"]
        function_key = (self.parameter_key(function), eqn.params.get("num_consts"), uses_symbolic_zeros)
        key_by_identity = (*function_key, IdentityKey(rule_thunk))

        # Such a rule may branch on which tangents are known to be zero, so that one trace does not describe it.
        if uses_symbolic_zeros:
            return key_by_identity

        # Rules may call each other or themselves. Stop the recursion at the highest derivative that the library takes.
        if self._derivative_order == _MAX_DERIVATIVE_ORDER:
            return function_key

        self._derivative_order += 1
        try:
            no_tangent_is_zero = [False] * len(function.in_avals)
            rule, constants, zero_outputs = rule_thunk.call_wrapped(*no_tangent_is_zero)
            return (*function_key, self.jaxpr_key(rule), tuple(map(self.array_key, constants)), tuple(zero_outputs))
        except Exception:  # the rule's thunk is no public interface
            return key_by_identity
        finally:
            self._derivative_order -= 1

    def _custom_vjp_key(self, eqn: jex.JaxprEqn) -> Hashable:
        """Return a hashable key for a function with a custom VJP rule, made of its program and its traced reverse pass.

        Where the rule cannot be traced, the key is that of the equation's raw parameters. These compare the rule by
        identity, which is safe but shares less compiled code.
        """
        function_key = self.parameter_key(eqn.params["call_jaxpr"])

        # With `symbolic_zeros`, the rule may branch on which cotangents are zero, so one trace does not describe it.
        if eqn.params["symbolic_zeros"]:
            return self.parameter_key(dict(eqn.params))

        # A traced rule may contain further custom rules, or even itself. `_derivative_order` is the depth of this
        # recursion. Stop at the highest order of derivative that the library takes.
        if self._derivative_order == _MAX_DERIVATIVE_ORDER:
            return function_key

        self._derivative_order += 1

        # An error in the rule is ignored here. If the run needs the rule, the error will be raised again there.
        try:
            return (function_key, self.parameter_key(trace_custom_vjp(eqn)))
        except Exception:
            return self.parameter_key(dict(eqn.params))
        finally:
            self._derivative_order -= 1


def _hoist_constants(closed: jex.Jaxpr) -> tuple[jex.Jaxpr, list[Array]]:
    """Turn all arrays that a program captures, also inside nested `jit` calls, into its first inputs.

    Return the new program and the values of those inputs.
    """
    # `constants_to_inputs` does this for the program's own constants; its original arguments follow them.
    jaxpr, constants = constants_to_inputs(closed)
    value_by_input = dict(zip(jaxpr.invars, constants, strict=False))
    arguments = jaxpr.invars[len(constants) :]

    # Hoist the constants of each `jit` body recursively. They become new operands of the call, and new inputs here.
    eqns = []
    for eqn in jaxpr.eqns:
        if eqn.primitive.name == "jit":
            body, body_constants = _hoist_constants(eqn.params["jaxpr"])
            if body_constants:
                hoisted_inputs = body.invars[: len(body_constants)]
                value_by_input.update(zip(hoisted_inputs, body_constants, strict=True))
                eqn = _prepend_inputs(eqn, body, hoisted_inputs)
        eqns.append(eqn)

    has_changed = any(new is not old for new, old in zip(eqns, jaxpr.eqns, strict=True))
    if has_changed:
        jaxpr = jaxpr.replace(invars=[*value_by_input, *arguments], eqns=eqns)
    return jaxpr, list(value_by_input.values())


def _prepend_inputs(eqn: jex.JaxprEqn, body: jex.Jaxpr, new_inputs: Sequence[jex.Var]) -> jex.JaxprEqn:
    """Give a `jit` equation a new body, whose first inputs become further operands."""
    params = {**eqn.params, "jaxpr": jex.Jaxpr(body, ())}
    for name, default in _get_default_operand_settings().items():
        params[name] = default * len(new_inputs) + tuple(eqn.params[name])
    return eqn.replace(invars=[*new_inputs, *eqn.invars], params=params)


@functools.cache
def _get_default_operand_settings() -> dict[str, tuple[object]]:
    """Return the parameters that `jit` has for each operand, as it sets them for one without a sharding or layout."""
    params = jax.make_jaxpr(jax.jit(lambda x: x))(0.0).eqns[0].params
    return {name: params[name] for name in ("donated_invars", "in_shardings", "in_layouts")}


class Program:
    """A traced function without its data, which are the first inputs of `jaxpr`. Equal code makes equal programs."""

    _masks_derivatives = False

    def __init__(self, jaxpr: jex.Jaxpr, in_tree: PyTree, out_tree: PyTree):
        self.jaxpr = jaxpr
        self.in_tree = in_tree
        self.out_tree = out_tree
        try:
            code_key = JaxprKeyBuilder().jaxpr_key(jaxpr)
            self._masks_derivatives = needs_masked_derivatives(jaxpr, self._is_first_argument)
        except _UNKNOWN_LAYOUT:
            code_key = object()  # equals no other
        self.key = (code_key, in_tree, out_tree, self._masks_derivatives)
        self._hash = hash(self.key)

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, Program) and self._hash == other._hash and self.key == other.key)

    def __hash__(self) -> int:
        return self._hash

    def __repr__(self) -> str:
        return f"Program({self.jaxpr})"

    def __call__(self, consts: Sequence[ArrayLike], *args: PyTree) -> PyTree:
        """Evaluate the function at `args`, with `consts` in the place of the captured arrays."""
        leaves, structure = jax.tree.flatten(args)
        if structure != self.in_tree:
            raise TypeError(f"this program was traced for {self.in_tree}, not {structure}")
        return jax.tree.unflatten(self.out_tree, self._evaluate(self.jaxpr, [*consts, *leaves]))

    def _evaluate(self, jaxpr: jex.Jaxpr, inputs: Sequence[ArrayLike]) -> list[Array]:
        """Evaluate this program's jaxpr, or a copy with other outputs."""
        if self._masks_derivatives:
            return evaluate_with_masked_derivatives(jaxpr, inputs, self._is_first_argument)
        return evaluate_jaxpr(jaxpr, inputs)

    @property
    def output_types(self) -> list[jax.ShapeDtypeStruct]:
        """The shape and dtype of each array that the function returns."""
        return [jax.ShapeDtypeStruct(aval.shape, aval.dtype) for aval in map(array_type, self.jaxpr.outvars)]

    @property
    def _constant_count(self) -> int:
        return len(self.jaxpr.invars) - self.in_tree.num_leaves

    @property
    def _is_first_argument(self) -> list[bool]:
        """For each input of the jaxpr, whether it belongs to the function's first argument."""
        first_argument_size = sum(argument.num_leaves for argument in self.in_tree.children()[:1])
        first_argument = range(self._constant_count, self._constant_count + first_argument_size)
        return [index in first_argument for index in range(len(self.jaxpr.invars))]

    def nonsmooth_operations(self) -> list[str]:
        """Name the operations that may make the function non-smooth in its first argument."""
        return find_nonsmooth_primitives(self.jaxpr, self._is_first_argument)

    def find_square_terms(self, *, up_to_constant: bool = True) -> tuple[Term, ...]:
        """Return the terms of the function if it is a sum of squares, by default up to a constant; else no terms."""
        try:
            return match_sum_of_squares(self.jaxpr, self._constant_count, up_to_constant=up_to_constant)
        except _UNKNOWN_LAYOUT:
            return ()

    def evaluate_square_bases(self, terms: tuple[Term, ...], consts: Sequence[ArrayLike], *args: PyTree) -> list[Array]:
        """Compute at `args` the arrays that these terms square."""
        return compute_square_bases(self.jaxpr, terms, [*consts, *jax.tree.leaves(args)], self._evaluate)


def trace_to_program(fn: Callable[..., PyTree], *args: PyTree) -> tuple[Program, list[PyTree]]:
    """Trace `fn` once, at the shapes of `args`.

    **Returns:** the program and the arrays that `fn` captured.
    """
    errors: list[Exception] = []

    # JAX never frees a trace that an error has ended. The NumPy arrays in it would then fail in the other precision.
    @functools.wraps(fn)
    def postponing_error(*tracers: PyTree) -> PyTree:
        try:
            return widen_if_asked(fn)(*tracers)
        except Exception as error:
            errors.append(error)
            return None

    closed, output_shapes = jax.make_jaxpr(postponing_error, return_shape=True)(*args)
    if errors:
        raise errors.pop()
    try:
        jaxpr, constants = _hoist_constants(closed)
    except _UNKNOWN_LAYOUT:  # inner calls keep their arrays, which then are part of the program's key
        jaxpr, constants = constants_to_inputs(closed)
    program = Program(jaxpr, jax.tree.structure(args), jax.tree.structure(output_shapes))
    arrays = [value if isinstance(value, jax.Array | jax.core.Tracer) else np.asarray(value) for value in constants]
    return program, arrays


def mixes_precisions(program: Program, consts: Sequence[ArrayLike]) -> bool:
    """Tell whether JAX has traced a program with an array of the other precision, and so cannot run it.

    JAX keeps its conversion of a captured NumPy array while any program uses it, whatever `jax_enable_x64` is.
    """
    other_dtypes = ("float32", "int32") if jax.config.read("jax_enable_x64") else ("float64", "int64")
    if not any(isinstance(array, np.ndarray) and array.dtype.name in other_dtypes for array in consts):
        return False
    input_types = [variable.aval for variable in program.jaxpr.invars]
    try:
        jax.make_jaxpr(lambda *arrays: evaluate_jaxpr(program.jaxpr, arrays))(*input_types)
    except TypeError:
        return True
    return False


class StaticPart:
    """Everything of a pytree but its arrays, as one hashable argument of a compiled function.

    The pytree is flattened only once, so that a compiled function that is called often takes a flat list of arrays.
    `static_leaves` has its leaves, with a placeholder for each array, and `treedef` its structure.
    """

    def __init__(self, rest: tuple[object, ...], tree: PyTree):
        self.static_leaves = rest
        self.treedef = tree

    @staticmethod
    def split(tree: PyTree) -> tuple[list[PyTree], StaticPart]:
        """Split a pytree into its array leaves and the static rest."""
        leaves, structure = jax.tree.flatten(tree)
        arrays = []
        rest = []
        for leaf in leaves:
            if eqx.is_array_like(leaf):
                arrays.append(leaf)
                rest.append(_ARRAY)
            else:
                rest.append(leaf)
        return arrays, StaticPart(tuple(rest), structure)

    def join(self, arrays: Sequence[PyTree]) -> PyTree:
        """Rebuild the pytree with these arrays."""
        remaining = iter(arrays)
        return jax.tree.unflatten(
            self.treedef, [next(remaining) if leaf is _ARRAY else leaf for leaf in self.static_leaves]
        )

    def __eq__(self, other: object) -> bool:
        return isinstance(other, StaticPart) and (self.static_leaves, self.treedef) == (
            other.static_leaves,
            other.treedef,
        )

    def __hash__(self) -> int:
        return hash((self.static_leaves, self.treedef))


_ARRAY = enum.Enum("_Place", "ARRAY").ARRAY  # stands for an array among the static leaves
