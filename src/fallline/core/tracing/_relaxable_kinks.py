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

from ._norms import RESHAPES, Norm, NormFinder, is_complex
from ._slope_sets import Block, SubgradientSet
from ._traversal import Atom, Interpreter, apply_equation, array_type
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

    def call(self, eqn: jex.JaxprEqn, body: jex.ClosedJaxpr, operands: list[Array]) -> list[Array]:
        name = eqn.primitive.name
        if name == "jit" and call_name(eqn) == "hypot" and _is_from_jax(body):
            return [jnp.sqrt(sum(jnp.square(operand) for operand in jnp.broadcast_arrays(*operands)))]
        is_rectifier = name == "custom_jvp_call" and call_name(eqn) in _RECTIFIERS
        if name in PLAIN_CALLS or is_rectifier:
            return self.run(body, operands)
        return apply_equation(eqn, operands)

    def equation(self, eqn: jex.JaxprEqn, operands: list[Array]) -> list[Array]:
        if eqn.primitive.name == "clamp":
            lower, value, upper = operands
            return [jnp.minimum(jnp.maximum(value, lower), upper)]
        return apply_equation(eqn, operands)


def _is_from_jax(body: jex.ClosedJaxpr) -> bool:
    """Tell whether a function is JAX's own, and not a user's of the same name."""
    return (body.jaxpr.debug_info.func_filename or "").startswith(jax.__path__[0])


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

        `kink_candidates` maps the index of an equation to its kink. It has only equations whose result depends on the
        point, and reaches an output without passing through `stop_gradient`.
        """
        self.jaxpr = jaxpr
        self._producers: dict[Atom, jex.JaxprEqn] = {variable: eqn for eqn in jaxpr.eqns for variable in eqn.outvars}

        # The map tells which variables vary with the point, and has a "site" for each equation that does.
        is_point = [variable is jaxpr.invars[-1] for variable in jaxpr.invars]
        self._kink_map = KinkMap(jaxpr, input_varies=is_point)
        self._varying = {variable for variable, varies in self._kink_map.varies.items() if varies}

        self.kink_candidates: dict[int, Kink] = {}
        for index, eqn in enumerate(jaxpr.eqns):
            site = self._kink_map.sites.get(eqn)
            is_differentiated = not self._kink_map.differentiated.isdisjoint(eqn.outvars[:1])
            kink = self._match_kink(eqn, site) if site is not None and is_differentiated else None
            if kink is not None:
                self.kink_candidates[index] = kink

    def _varies(self, atom: Atom) -> bool:
        return not isinstance(atom, jex.Literal) and atom in self._varying

    def _match_kink(self, eqn: jex.JaxprEqn, site: KinkSite) -> Kink | None:
        """Recognize an equation as an array of kinks, one for each entry of its real result. Return None otherwise.

        Every kink is the support function σ(z) = max {s·z : s ∈ C} of a convex set C of slopes. Its `Block` records
        that set, the number of kinks, and the length of each one's vector z. `site.kink_name` is the name of the
        equation's primitive if that is not smooth.
        """
        result_type = array_type(eqn.outvars[0])
        kink_count = math.prod(getattr(result_type, "shape", (0,)))  # a token has no shape
        if kink_count == 0 or not jnp.issubdtype(result_type.dtype, jnp.floating) or is_complex(eqn.invars[0]):
            return None

        # An elementwise choice between two branches has its slopes in [0, 1], and a maximum over axes in the simplex.
        if site.kink_name in ("abs", "max", "min"):
            return Kink(Block(SubgradientSet.INTERVAL, kink_count, length=1))
        if site.kink_name in ("reduce_max", "reduce_min"):
            length = array_type(eqn.invars[0]).size // kink_count
            if length > 1:
                return Kink(Block(SubgradientSet.SIMPLEX, kink_count, length))

        norm = NormFinder(self._producers).match(eqn)
        if norm is not None:
            length = sum(array_type(array).size for array in norm.arrays) // kink_count
            return Kink(Block(SubgradientSet.BALL, kink_count, length), norm)

        # A hinge is a choice between two branches that is written with a comparison, as in `where(z > 0, a, b)`.
        hinge = self._match_hinge(eqn)
        if hinge is not None:
            return Kink(Block(SubgradientSet.INTERVAL, kink_count, length=1), hinge)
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

        A hinge is a kink such as `where(z > 0, a, b)`. It consists of a comparison and a chain of equations that leads
        from the comparison to the hinge's result. Any other use of a comparison may make the function jump.
        """
        sites = self._kink_map.sites  # The keys are the equations that depend on the point.

        # Hinges are not recognized inside loops and branches, so a use of a comparison there counts as a jump.
        for site in sites.values():
            if any(body.kink_names & {"where", "comparison"} for body in site.inner_kink_maps):
                return False

        # A use is a pair (id of a variable, equation that reads the variable). Within a hinge, each intermediate value
        # may be read only by the next equation of the chain.
        allowed_uses = set()
        for hinge in self.hinges.values():
            for producer, user in itertools.pairwise((hinge.comparison, *hinge.chain)):
                allowed_uses.add((id(producer.outvars[0]), user))

        # The discontinuous variables are the intermediate values of the hinges and the results of all comparisons.
        intermediate_ids = {variable_id for variable_id, _ in allowed_uses}
        comparison_ids = {id(eqn.outvars[0]) for eqn, site in sites.items() if site.compares_reals}
        discontinuous_ids = intermediate_ids | comparison_ids

        for eqn in sites:
            for operand in eqn.invars:
                if id(operand) in discontinuous_ids and (id(operand), eqn) not in allowed_uses:
                    return False
        return True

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

    def select_relaxable_kinks(self, hinges: frozenset[int]) -> dict[int, Kink]:
        """Select the kinks that may be relaxed, and return them by the index of their equation.

        A kink is left unrelaxed in three cases:
        - It is written with a comparison, and its index is not in `hinges`, the set of the continuous kinks of that
          form.
        - A discontinuous operation depends on it.
        - It is a clip that keeps an argument inside a domain, as in `log(maximum(p, 1e-9))`.
        """
        discontinuous_hinges = self.hinges.keys() - hinges
        kinks = {index: kink for index, kink in self.kink_candidates.items() if index not in discontinuous_hinges}

        # One backward pass propagates three sets of variables from the results of each equation to its operands.
        needed = set(_select_variables(self.jaxpr.outvars))  # The outputs depend on these variables.
        jump_inputs = set[jex.Var]()  # A discontinuous operation depends on these variables.
        domain_inputs = set[jex.Var]()  # These variables must stay inside a restricted domain.
        for index, eqn in reversed(list(enumerate(self.jaxpr.eqns))):
            # Skip an equation that the outputs do not need, or that does not depend on the point.
            if needed.isdisjoint(eqn.outvars) or self._varying.isdisjoint(eqn.outvars):
                continue

            name = eqn.primitive.name
            feeds_jump = name in _JUMPS or not jump_inputs.isdisjoint(eqn.outvars)
            feeds_domain = not domain_inputs.isdisjoint(eqn.outvars)

            # The restriction to a domain passes back only through reshapes and other kinks.
            operands_feed_domain = feeds_domain and (name in RESHAPES or index in kinks)

            is_clip = index in kinks and kinks[index].block.slopes is SubgradientSet.INTERVAL
            if feeds_jump or (feeds_domain and is_clip):
                kinks.pop(index, None)

            # Extend the three sets by the variables that the equation reads in the relaxed program.
            operands = self.relaxed_operands(index, kinks)
            needed.update(operands)
            if feeds_jump:
                jump_inputs.update(operands)

            # Logarithms, roots and powers have a restricted domain. The square root in a relaxed norm is exempt.
            has_restricted_domain = name in _RESTRICTED_DOMAIN and index not in kinks
            if operands_feed_domain or has_restricted_domain:
                domain_inputs.update(operands)
            if name == "div":
                _, divisor = eqn.invars
                domain_inputs.update(_select_variables([divisor]))
        return kinks


def _select_variables(atoms: Iterable[Atom]) -> list[jex.Var]:
    return [atom for atom in atoms if not isinstance(atom, jex.Literal)]
