"""Find the kinks of a program that can be relaxed: support functions of convex sets, such as `abs`, `max` and norms."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

import jax
import jax.extend.core as jex
import jax.numpy as jnp
from jaxtyping import Array

from ._discarded import MASKED_CALL
from ._norms import RESHAPES, Norm, NormFinder, is_complex
from ._slope_sets import Block, SubgradientSet
from ._traversal import SPECIAL_FUNCTIONS, Atom, Interpreter, apply_equation, array_type, calls_jax_function
from .layout import constants_to_inputs
from .primitives import PLAIN_CALLS, name_set
from .smoothness import KinkMap, KinkSite, call_name

__all__ = ["FlatProgram", "Hinge", "Kink", "trace_inlined"]

_RECTIFIERS = name_set("relu relu6")  # their custom rules only choose the slope on the kink
_ORDERINGS = name_set("lt le gt ge")
_JUMPS = _ORDERINGS | name_set("eq ne sign floor ceil round rem argmax argmin cond while")
_RESTRICTED_DOMAIN = name_set("log sqrt rsqrt pow")  # operations for which a kink may be the guard of their domain
_ELEMENTWISE = name_set("convert_element_type add sub mul div neg not select_n copy")


def trace_inlined(function: Callable[..., Array], *avals: object) -> tuple[jex.Jaxpr, list[Array]]:
    """Trace a function with its calls inlined. Return the program, and the constants that are its first inputs."""
    closed = jax.make_jaxpr(function)(*avals)
    inlined = jax.make_jaxpr(lambda *inputs: _Inliner().run(closed, inputs))(*closed.in_avals)
    return constants_to_inputs(inlined)


class _Inliner(Interpreter[Array]):
    """Runs a program with its calls inlined, and with `hypot` and `clamp` written in kinks that can be relaxed."""

    def call(self, eqn: jex.JaxprEqn, body: jex.Jaxpr, operands: list[Array]) -> list[Array]:
        name = eqn.primitive.name
        if calls_jax_function(eqn, SPECIAL_FUNCTIONS):
            return apply_equation(eqn, operands)
        if calls_jax_function(eqn, {"hypot"}):
            return [jnp.sqrt(sum(jnp.square(operand) for operand in jnp.broadcast_arrays(*operands)))]
        is_rectifier = name == "custom_jvp_call" and call_name(eqn) in _RECTIFIERS
        if name in PLAIN_CALLS or is_rectifier or call_name(eqn) == MASKED_CALL:
            return self.run(body, operands)
        return apply_equation(eqn, operands)

    def equation(self, eqn: jex.JaxprEqn, operands: list[Array]) -> list[Array]:
        if eqn.primitive.name == "clamp":
            lower, value, upper = operands
            return [jnp.minimum(jnp.maximum(value, lower), upper)]
        return apply_equation(eqn, operands)


class Hinge(NamedTuple):
    """A result that follows from a `comparison` through a `chain` of elementwise equations, the last being its own.

    It is a kink if the difference of its two branches is proportional to that of the compared numbers.
    """

    comparison: jex.JaxprEqn
    chain: tuple[jex.JaxprEqn, ...]


class Kink(NamedTuple):
    """An equation that can be relaxed, with its pattern unless it is a primitive such as `abs`."""

    block: Block
    pattern: Hinge | Norm | None = None


class FlatProgram:
    """A program without inner calls, whose last input is the point.

    `kink_candidates` are its kinks by the index of their equation, among them hinges that may not be continuous.
    """

    def __init__(self, jaxpr: jex.Jaxpr):
        """Find the candidates for relaxation in a program without inner calls, whose last input is the point.

        The candidates are stored in `kink_candidates`, by the index of their equation.
        """
        self.jaxpr = jaxpr
        self._producers: dict[Atom, jex.JaxprEqn] = {variable: eqn for eqn in jaxpr.eqns for variable in eqn.outvars}

        is_point = [variable is jaxpr.invars[-1] for variable in jaxpr.invars]
        self._kink_map = KinkMap(jaxpr, input_varies=is_point)
        self._varying = {variable for variable, varies in self._kink_map.varies.items() if varies}

        self.kink_candidates: dict[int, Kink] = {}
        for index, eqn in enumerate(jaxpr.eqns):
            analysis = self._kink_map.sites.get(eqn)  # This is None if the equation does not vary with the point.
            if analysis is None or not self._affects_gradient(eqn):
                continue
            kink = self._match_kink(eqn, analysis)
            if kink is not None:
                self.kink_candidates[index] = kink

    def _affects_gradient(self, eqn: jex.JaxprEqn) -> bool:
        """Tell whether an equation's first result reaches an output without passing through `stop_gradient`."""
        return len(eqn.outvars) > 0 and eqn.outvars[0] in self._kink_map.differentiated

    def _varies(self, atom: Atom) -> bool:
        return not isinstance(atom, jex.Literal) and atom in self._varying

    def _match_kink(self, eqn: jex.JaxprEqn, site: KinkSite) -> Kink | None:
        """Recognize an equation whose result consists of support functions σ(z) = max {s·z : s ∈ C}, or return None.

        Each entry of the result is one such function. The set C depends on the operation:
        - [0, 1] for max(a, b) = b + σ(a − b). This covers `min` too, and |z| = max(z, −z).
        - The simplex for the largest or smallest entry of a vector z.
        - The unit ball for the Euclidean norm of a vector z.

        One `Kink` describes all entries. Its `Block` has C, the number of entries, and the length of z. Its `pattern`
        has the operands of a norm or hinge that spans several equations. `site.kink_name` names the operation.
        """
        # The count is 0 if the result is not a real floating-point array.
        num_results = _count_real_entries(eqn.outvars[0])
        if num_results == 0 or is_complex(eqn.invars[0]):
            return None

        if site.kink_name in ("abs", "max", "min"):
            return Kink(Block(SubgradientSet.INTERVAL, num_results, gap_length=1))
        if site.kink_name in ("reduce_max", "reduce_min"):
            length = array_type(eqn.invars[0]).size // num_results
            if length > 1:
                return Kink(Block(SubgradientSet.SIMPLEX, num_results, length))

        norm = NormFinder(self._producers).match(eqn)
        if norm is not None:
            length = sum(array_type(variable).size for variable in norm.arrays) // num_results
            return Kink(Block(SubgradientSet.BALL, num_results, length), pattern=norm)

        # A hinge is a maximum or minimum that is written with a comparison, as in `where(z > 0, a, b)`.
        hinge = self._match_hinge(eqn)
        if hinge is not None:
            return Kink(Block(SubgradientSet.INTERVAL, num_results, gap_length=1), pattern=hinge)
        return None

    def _match_hinge(self, eqn: jex.JaxprEqn) -> Hinge | None:
        """Recognize the pattern of `where(z > 0, a, b)`, or of a product such as `z * (τ - (z < 0))`."""
        name = eqn.primitive.name
        if name not in ("select_n", "mul") or sum(map(self._varies, eqn.invars)) < 2:
            return None
        possible_switches = eqn.invars[:1] if name == "select_n" else eqn.invars
        for operand in possible_switches:
            hinge = self._trace_to_comparison(eqn, operand)
            if hinge is not None:
                return hinge
        return None

    def _trace_to_comparison(self, eqn: jex.JaxprEqn, operand: Atom) -> Hinge | None:
        """Follow an operand of `eqn` backward to an inequality, such as z > 0, on which alone it depends.

        Each equation on the way must be elementwise, have the shape of `eqn`, and have exactly one operand that varies
        with the point. Return a `Hinge` with the comparison and the chain of equations from there up to and including
        `eqn`, or None if there is no such comparison of real numbers.
        """
        shape = array_type(eqn.outvars[0]).shape
        chain = [eqn]  # collected backward
        while self._varies(operand) and operand in self._producers:
            producer = self._producers[operand]
            name = producer.primitive.name
            if array_type(producer.outvars[0]).shape != shape:
                return None
            if name in _ORDERINGS and jnp.issubdtype(array_type(producer.invars[0]).dtype, jnp.floating):
                return Hinge(comparison=producer, chain=tuple(reversed(chain)))

            varying_operands = [atom for atom in producer.invars if self._varies(atom)]
            if name not in _ELEMENTWISE or len(varying_operands) != 1:
                return None
            chain.append(producer)
            operand = varying_operands[0]
        return None

    @functools.cached_property
    def hinges(self) -> dict[int, Hinge]:
        """The candidates that are hinges."""
        return {index: kink.pattern for index, kink in self.kink_candidates.items() if isinstance(kink.pattern, Hinge)}

    @property
    def compares_only_in_hinges(self) -> bool:
        """Tell whether every comparison of real numbers affects the result only through hinges.

        A hinge is a kink that is written with a comparison, such as `where(z > 0, z, 0)`. Any other use of a comparison
        may make the function jump.
        """
        # Hinges are not recognized inside loops and branches, so a comparison there may be a jump.
        if self._compares_in_inner_program():
            return False

        # This has an entry for each equation that depends on the point.
        analysis_by_equation = self._kink_map.sites

        # A hinge is a chain of equations, as in m = z > 0, then f = float(m), then f · z. Each pair (id of a value,
        # equation that reads it) in such a chain is an allowed read.
        allowed_reads = self._list_hinge_links()

        # The values inside these chains, here m and f, are discontinuous. So is the result of any other comparison.
        discontinuous_value_ids = {variable_id for variable_id, _ in allowed_reads}
        for eqn, analysis in analysis_by_equation.items():
            if analysis.compares_reals:
                discontinuous_value_ids.add(id(eqn.outvars[0]))

        # Any other read of a discontinuous value may make the function jump.
        for eqn in analysis_by_equation:
            for operand in eqn.invars:
                if id(operand) in discontinuous_value_ids and (id(operand), eqn) not in allowed_reads:
                    return False
        return True

    def _compares_in_inner_program(self) -> bool:
        """Tell whether the body of a loop or a branch has a kink that comes from a comparison or a `where`."""
        for analysis in self._kink_map.sites.values():
            for body in analysis.inner_kink_maps:
                if "where" in body.kink_names or "comparison" in body.kink_names:
                    return True
        return False

    def _list_hinge_links(self) -> set[tuple[int, jex.JaxprEqn]]:
        """Return a pair (id of a value, equation that reads it) for each intermediate value of each hinge.

        A hinge is a comparison followed by a chain of equations, each of which reads the previous result.
        """
        links = set()
        for hinge in self.hinges.values():
            for producer, consumer in itertools.pairwise((hinge.comparison, *hinge.chain)):
                links.add((id(producer.outvars[0]), consumer))
        return links

    def relaxed_operands(self, index: int, kinks: dict[int, Kink]) -> list[jex.Var]:
        """List the variables that an equation reads if these kinks are relaxed, which bypasses their patterns."""
        pattern = kinks[index].pattern if index in kinks else None
        if isinstance(pattern, Norm):
            return _select_variables(pattern.arrays)
        if isinstance(pattern, Hinge):
            internal = {eqn.outvars[0] for eqn in (pattern.comparison, *pattern.chain)}
            variables = _select_variables([atom for eqn in pattern.chain for atom in eqn.invars])
            return [variable for variable in variables if variable not in internal]
        return _select_variables(self.jaxpr.eqns[index].invars)

    def select_relaxable_kinks(self, continuous_hinges: frozenset[int]) -> dict[int, Kink]:
        """Select the kinks that may be relaxed, and return them by the index of their equation.

        To relax a kink, such as that of `abs` or `max`, is to replace it by a smooth function. All candidates are
        selected except in three cases:
        - It is a hinge such as `where(z > 0, a, b)`, and its index is not among the `continuous_hinges`.
        - A discontinuous operation depends on it.
        - It is a clip that keeps an argument inside a domain, as in `log(maximum(p, 1e-9))`.
        """
        discontinuous_hinges = self.hinges.keys() - continuous_hinges
        selected_kinks = {
            index: kink for index, kink in self.kink_candidates.items() if index not in discontinuous_hinges
        }

        # One backward pass propagates three sets of variables from the results of each equation to its operands.
        needed = set(_select_variables(self.jaxpr.outvars))  # The outputs depend on these variables.
        discontinuity_inputs = set[jex.Var]()  # A discontinuous operation depends on these variables.
        restricted = set[jex.Var]()  # These variables must stay inside a domain, such as the positive numbers.
        for index, eqn in reversed(list(enumerate(self.jaxpr.eqns))):
            if not (_has_result_in(eqn, needed) and _has_result_in(eqn, self._varying)):
                continue

            feeds_discontinuity = eqn.primitive.name in _JUMPS or _has_result_in(eqn, discontinuity_inputs)
            is_result_restricted = _has_result_in(eqn, restricted)
            has_kink = index in selected_kinks

            # Drop a kink that feeds a discontinuity, or that is a `max` or `min` whose result must stay in a domain.
            if has_kink and (
                feeds_discontinuity or (is_result_restricted and _is_elementwise_max_or_min(selected_kinks[index]))
            ):
                del selected_kinks[index]

            # A relaxed kink reads its own inputs directly. For example, a relaxed norm reads u instead of sum(u²).
            operands = self.relaxed_operands(index, selected_kinks)
            needed.update(operands)
            if feeds_discontinuity:
                discontinuity_inputs.update(operands)

            # A restriction on the result passes back to the operands only through reshapes and kinks.
            inherits_restriction = is_result_restricted and (eqn.primitive.name in RESHAPES or has_kink)
            if inherits_restriction:
                restricted.update(operands)
            restricted.update(_list_restricted_operands(eqn, operands, is_relaxed=index in selected_kinks))
        return selected_kinks


def _select_variables(atoms: Iterable[Atom]) -> list[jex.Var]:
    return [atom for atom in atoms if not isinstance(atom, jex.Literal)]


def _count_real_entries(variable: jex.Var) -> int:
    """Return the number of entries of a floating-point array, and 0 for a variable of any other type."""
    variable_type = array_type(variable)
    is_array = hasattr(variable_type, "shape")
    if not is_array or not jnp.issubdtype(variable_type.dtype, jnp.floating):
        return 0
    return math.prod(variable_type.shape)


def _has_result_in(eqn: jex.JaxprEqn, variables: set[jex.Var]) -> bool:
    """Tell whether any result of an equation is among these variables."""
    return any(result in variables for result in eqn.outvars)


def _is_elementwise_max_or_min(kink: Kink) -> bool:
    """Tell whether a kink chooses between two branches. Exactly these kinks have an interval of subgradients."""
    return kink.block.slopes is SubgradientSet.INTERVAL


def _list_restricted_operands(eqn: jex.JaxprEqn, operands: list[jex.Var], *, is_relaxed: bool) -> list[jex.Var]:
    """List the operands that must stay inside a domain: a divisor, or the arguments of a logarithm, root or power.

    A relaxed equation restricts nothing, since the relaxation of a norm takes no square root of its operands.
    """
    name = eqn.primitive.name
    if name == "div":
        _, divisor = eqn.invars
        return _select_variables([divisor])
    if name in _RESTRICTED_DOMAIN and not is_relaxed:
        return operands
    return []
