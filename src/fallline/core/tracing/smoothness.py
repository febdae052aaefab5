"""Find the operations of a program that may have a kink or a jump, such as `abs`.

At a kink the Hessian does not describe the function, so a second-order verdict would be wrong there. The test reads
the jaxpr, follows the values that depend on the point, and reports the primitives among them that are not smooth.
`KinkMap` is the one detector: `pieces` evaluates the kinks that it finds, and `_relaxed_program` relaxes them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
from jaxtyping import ArrayLike, PyTree

from ._traversal import (
    SPECIAL_FUNCTIONS,
    Atom,
    Interpreter,
    array_type,
    calls_jax_function,
    find_used_variables,
    inner_programs,
    uses_mutable_array,
)
from .primitives import CALL_PRIMITIVES, COMPARISONS, KNOWN_PRIMITIVES, NONSMOOTH_PRIMITIVES

__all__ = [
    "KinkMap",
    "KinkSite",
    "call_name",
    "classify_equation",
    "find_nonsmooth_operations",
    "find_nonsmooth_primitives",
    "find_used_variables",
    "is_square_root",
    "list_inner_programs",
    "may_contain_norm",
]

# Smooth functions whose implementation subtracts a maximum to prevent overflow.
_SMOOTH_CALLS = frozenset({"logaddexp", "logaddexp2", "_softmax"})
_SUMS = ("reduce_sum", "add", "dot_general", "broadcast_in_dim", "reshape")  # the last two may follow a sum
_NESTED = CALL_PRIMITIVES | {"cond", "scan", "while"}  # without their inner programs nothing is known of them


def find_nonsmooth_primitives(jaxpr: jex.Jaxpr, input_varies: list[bool]) -> list[str]:
    """Name the primitives that may make the program non-smooth as a function of its active inputs.

    **Arguments:** `jaxpr`; `input_varies[i]` says whether input `i` varies.

    **Returns:** sorted names; empty if every operation is smooth where it is defined.
    """
    return sorted(KinkMap(jaxpr, input_varies).kink_names)


def find_nonsmooth_operations(fn: Callable[[PyTree], PyTree], x: PyTree) -> list[str]:
    """Name the primitives that may make a function of the point `x` non-smooth."""
    jaxpr = jax.make_jaxpr(fn)(x).jaxpr
    return find_nonsmooth_primitives(jaxpr, [True] * len(jaxpr.invars))


def _is_only_used_smoothly(absolute: jex.Var, jaxpr: jex.Jaxpr) -> bool:
    """Tell whether a result |z| is only squared, or only used in log|z|: both are smooth where they are defined."""
    if any(output is absolute for output in jaxpr.outvars):
        return False
    for eqn in jaxpr.eqns:
        positions = [position for position, operand in enumerate(eqn.invars) if operand is absolute]
        if positions and not _removes_kink_of_abs(eqn, positions):
            return False
    return True


def _removes_kink_of_abs(eqn: jex.JaxprEqn, positions: list[int]) -> bool:
    """Tell whether an equation that takes |z| as an operand is nevertheless smooth in z, wherever it is defined.

    This holds for even powers of |z| and for |z|·|z|. It also holds for log|z|, whose domain excludes the kink at 0.
    `positions` are the indices of the operands that are |z|.
    """
    name = eqn.primitive.name
    if name == "jit":  # Functions such as `jnp.square` are jitted, so the called program is inspected.
        body = _find_called_program(eqn)
        if body is None:
            return False
        return all(_is_only_used_smoothly(body.invars[position], body) for position in positions)

    if name == "integer_pow":
        exponent = eqn.params.get("y", 1)
        return exponent % 2 == 0
    is_product_with_itself = name == "mul" and len(positions) == 2
    return name in ("square", "log") or is_product_with_itself


def _find_called_program(eqn: jex.JaxprEqn) -> jex.Jaxpr | None:
    """Return the program that a `jit` equation calls, or None if its inputs cannot be matched to the operands."""
    # Each inner program comes with flags for its varying inputs. These flags do not matter here.
    programs_with_flags = list_inner_programs(eqn, operand_varies=[True] * len(eqn.invars))
    if not programs_with_flags:
        return None
    program, _flags = programs_with_flags[0]
    return program.jaxpr


class KinkSite(NamedTuple):
    """What is known of an equation whose results vary with the point.

    **Fields:** `kink_name` — the name of its own kink, or ""; `compares_reals` — whether it compares real numbers, and
    so locates the kink of a later `where`; `may_be_norm` — whether it is a square root; `inner_kink_maps` — the maps of
    its inner programs.
    """

    kink_name: str
    compares_reals: bool
    may_be_norm: bool
    inner_kink_maps: list[KinkMap]


class KinkMap(Interpreter[bool]):
    """The kinks of a program, as a function of its `active` inputs. It runs the program on flags "varies or not".

    **Attributes:** `sites` — a `KinkSite` for each equation that varies; `varies` — a flag for each variable;
    `kink_names` — those of all kinks, also in inner programs; `differentiated` — the variables that reach an output
    without `stop_gradient`.
    """

    skips_unused = True

    def __init__(self, program: jex.Jaxpr, input_varies: list[bool]):
        self.program = program
        self._jaxpr = program
        _, self.differentiated = find_used_variables(self._jaxpr)
        self.sites: dict[jex.JaxprEqn, KinkSite] = {}
        self.varies: dict[jex.Var, bool] = {}
        self.kink_names: set[str] = set()
        self._output_varies = self.run(program, input_varies, self.varies)

    def constant(self, atom: Atom, value: ArrayLike) -> bool:
        return False

    def equation(self, eqn: jex.JaxprEqn, operands: list[bool]) -> list[bool]:
        """Record the kinks of one equation of the program, and return which of its results vary with the point.

        This interpreter runs on flags instead of arrays: `operands` says for each operand whether it varies.
        """
        result_count = len(eqn.outvars)
        kink_name, varies = self._classify(eqn, operands)
        if not varies:
            return [False] * result_count
        has_kink = kink_name != ""

        bodies = [KinkMap(body, input_varies) for body, input_varies in list_inner_programs(eqn, operands)]
        self.sites[eqn] = KinkSite(
            kink_name, compares_reals=_compares_reals(eqn), may_be_norm=is_square_root(eqn), inner_kink_maps=bodies
        )
        if has_kink:
            self.kink_names.add(kink_name)
        for body in bodies:
            self.kink_names.update(body.kink_names)

        # Assume that all results vary, unless the bodies of a smooth equation tell more.
        if has_kink or not bodies:
            return [True] * result_count
        return _merge_output_flags([body._output_varies for body in bodies], result_count)

    def _classify(self, eqn: jex.JaxprEqn, operand_varies: list[bool]) -> tuple[str, bool]:
        """Return the name of an equation's kink, or "" if it has none, and whether its results vary with the point."""
        # The analysis cannot follow values through a mutable array, so it assumes the worst.
        if uses_mutable_array(eqn):
            return "a mutable array", True
        if not any(operand_varies):
            return "", False
        return classify_equation(eqn, operand_varies, self.differentiated, self._jaxpr)

    @property
    def has_real_comparison(self) -> bool:
        """Whether real numbers are compared. The `where` that has the kink may be outside of this program."""
        return any(
            site.compares_reals or any(body.has_real_comparison for body in site.inner_kink_maps)
            for site in self.sites.values()
        )

    @property
    def has_norm(self) -> bool:
        """Whether the square root of a sum is taken, which has a kink where a sum of squares is 0."""
        sums = {id(eqn.outvars[0]) for eqn in self.sites if eqn.primitive.name in _SUMS}
        if any(site.may_be_norm and id(eqn.invars[0]) in sums for eqn, site in self.sites.items()):
            return True
        calls = (site for eqn, site in self.sites.items() if eqn.primitive.name in CALL_PRIMITIVES)
        return any(body.has_norm for site in calls for body in site.inner_kink_maps)


def _compares_reals(eqn: jex.JaxprEqn) -> bool:
    return eqn.primitive.name in COMPARISONS and bool(jnp.issubdtype(array_type(eqn.invars[0]).dtype, jnp.floating))


def classify_equation(
    eqn: jex.JaxprEqn, operand_varies: list[bool], differentiated: set[jex.Var], jaxpr: jex.Jaxpr
) -> tuple[str, bool]:
    """Determine whether an equation may have a kink, and whether its results vary with the point.

    **Arguments:**
    - `operand_varies`: for each operand, whether the operand varies with the point.
    - `differentiated`: the variables that reach an output without passing through `stop_gradient`.
    - `jaxpr`: the program that contains the equation.

    **Returns:** the pair (kink name, results vary). The name is "" if there is no kink.
    """
    name = eqn.primitive.name

    # The results of these two operations are treated as constants.
    if name in ("stop_gradient", "is_finite"):
        return "", False

    # Log-sum-exp and softmax subtract a maximum that is not differentiated. That maximum cancels in their result.
    if name == "reduce_max" and differentiated.isdisjoint(eqn.outvars):
        return "", False

    # A comparison is no kink by itself. The kink is reported at the equation that uses its result, such as `where`.
    if name in COMPARISONS:
        # Comparing an array with itself, as in `x != x`, only tests for NaN. That result is treated as a constant.
        is_test_for_nan = eqn.invars[0] is eqn.invars[1]
        return "", not is_test_for_nan

    # |z|² and log|z| are smooth where they are defined.
    if name == "abs" and _is_only_used_smoothly(eqn.outvars[0], jaxpr):
        return "", True
    return _name_possible_kink(eqn, operand_varies), True


def _name_possible_kink(eqn: jex.JaxprEqn, operand_varies: list[bool]) -> str:
    """Return the name of the kink or jump that an equation may have, or "" if the equation is smooth.

    `operand_varies` says for each operand whether the operand varies with the point.
    """
    name = eqn.primitive.name

    # An unknown primitive is assumed to have a kink.
    if name in NONSMOOTH_PRIMITIVES or name not in KNOWN_PRIMITIVES:
        return name

    # So is a primitive with inner programs, if its operands cannot be matched to the inputs of these programs.
    if name in _NESTED and not _pair_bodies_with_inputs(eqn, operand_varies):
        return name

    # The first operand of `cond` and `select_n` chooses the branch. If that operand varies, the result may jump.
    if name == "cond" and operand_varies[0]:
        return "cond"
    if name == "select_n" and operand_varies[0]:
        return "where"

    # A cast of a boolean, as in `float(x > 0)`, turns a comparison into a jump. A cast to an integer jumps too. A cast
    # has only one operand, so `operand_varies` is not needed here.
    if name == "convert_element_type":
        if jnp.issubdtype(array_type(eqn.invars[0]).dtype, jnp.bool_):
            return "comparison"
        if not jnp.issubdtype(array_type(eqn.outvars[0]).dtype, jnp.inexact):
            return "cast to integer"
    return ""


def is_square_root(eqn: jex.JaxprEqn) -> bool:
    """Tell whether an equation is `sqrt`, or a power with the exponent ½."""
    if eqn.primitive.name == "pow":
        exponent = eqn.invars[1]
        return isinstance(exponent, jex.Literal) and bool(np.all(exponent.val == 0.5))
    return eqn.primitive.name == "sqrt"


def may_contain_norm(jaxpr: jex.Jaxpr) -> bool:
    """Tell whether a program may take the square root of a sum, which has a kink where a sum of squares is 0."""
    return KinkMap(jaxpr, [True] * len(jaxpr.invars)).has_norm


def call_name(eqn: jex.JaxprEqn) -> str:
    """Return the name of the function that an equation calls, or ""."""
    body = getattr(eqn.params.get("call_jaxpr"), "jaxpr", None)
    debug_info = getattr(body, "debug_info", None)
    return getattr(debug_info, "func_name", "") or eqn.params.get("name", "")


def list_inner_programs(eqn: jex.JaxprEqn, operand_varies: list[bool]) -> list[tuple[jex.Jaxpr, list[bool]]]:
    """List the programs inside an equation, each with flags for the inputs that vary, given `operand_varies`.

    The list is empty for a function that is known to be smooth although its program has operations with kinks.
    """
    name = eqn.primitive.name
    is_known_smooth = name == "custom_jvp_call" and call_name(eqn) in _SMOOTH_CALLS
    if is_known_smooth or calls_jax_function(eqn, SPECIAL_FUNCTIONS) or name not in KNOWN_PRIMITIVES:
        return []
    return _pair_bodies_with_inputs(eqn, operand_varies)


def _pair_bodies_with_inputs(eqn: jex.JaxprEqn, operand_varies: list[bool]) -> list[tuple[jex.Jaxpr, list[bool]]]:
    """Pair each inner program of an equation with flags that say which of the program's inputs vary with the point.

    `operand_varies` has these flags for the equation's operands. Return an empty list if the operands of a call or a
    branch cannot be matched one to one with the inputs of its programs.
    """
    name = eqn.primitive.name
    programs = inner_programs(eqn)
    is_branch = name == "cond"
    is_call = name in CALL_PRIMITIVES

    # In a loop or any other construct, all inputs are assumed to vary.
    if not (is_branch or is_call):
        return [(body, [True] * len(body.jaxpr.invars)) for body in programs]
    if not is_branch and len(programs) != 1:
        return []

    # The first operand of a `cond` selects the branch, and is no input of the branches.
    input_varies = operand_varies[1:] if is_branch else operand_varies
    if any(len(body.jaxpr.invars) != len(input_varies) for body in programs):
        return []
    return [(body, input_varies) for body in programs]


def _merge_output_flags(flags_by_body: list[list[bool]], result_count: int) -> list[bool]:
    """Tell which results of a call or a branch vary, given such flags for the outputs of each of its bodies.

    If the outputs of a body do not correspond one to one to the results, all results are assumed to vary.
    """
    if any(len(flags) != result_count for flags in flags_by_body):
        return [True] * result_count
    return [any(flags) for flags in zip(*flags_by_body, strict=True)]
