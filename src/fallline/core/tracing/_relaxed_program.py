"""A traced function with each kink σ(z) replaced by its relaxation, for slopes θ ∈ C and a penalty ρ ≥ 0:

    σ(z; θ, ρ) = max {s·z − ‖s − θ‖² / (2ρ) : s ∈ C},   where the maximum is at  s = P_C(θ + ρ z).

This is the augmented Lagrangian of the kink (Rockafellar 1976; Bertsekas, *Constrained Optimization and Lagrange
Multiplier Methods*, 1982, section 3.3). It has a continuous gradient, and is never above σ. For ρ = 0 it is θ·z, so
that the same compiled code gives a smooth piece of the function.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import jax
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike

from ._norms import Norm
from ._relaxable_kinks import FlatProgram, Hinge, Kink
from ._slope_sets import Block, SubgradientSet
from ._traversal import Atom, Interpreter, apply_equation, array_type

__all__ = ["INFINITY_SUBSTITUTE", "FlatTrace", "Parameters", "RelaxedProgram"]

INFINITY_SUBSTITUTE = 1e30  # stands for an infinite operand, as of a masked entry; float32 holds it

_Reader = Callable[[Atom], Array]
"""Returns the value that a variable or literal has in one evaluation of a program."""


class Parameters(NamedTuple):
    """The arrays of a relaxed function. A *hinge* is a kink that is written with a comparison, as in `where`.

    **Fields:**
    - `data`: the function's own arrays.
    - `slopes`, `penalties`, `stiffness`: θ, ρ and an added curvature, for each entry of the gaps z.
    - `orientations`: for each hinge, +1 where it is a maximum and −1 where it is a minimum.
    - `cotangent`: weights of the function's results, from which those of the kinks follow.
    - `offsets`: a number that is added to each σ.
    """

    data: Sequence[ArrayLike]
    slopes: ArrayLike | None = None
    penalties: ArrayLike | None = None
    stiffness: ArrayLike | None = None
    orientations: tuple[ArrayLike, ...] = ()
    cotangent: ArrayLike | None = None
    offsets: ArrayLike | None = None


class _Evaluator(Interpreter[Array]):
    """Evaluates a flat program, with some equations replaced by functions of earlier variables."""

    def __init__(self, replacements: dict[jex.JaxprEqn, Callable[[_Reader], Array]]):
        self._replacements = replacements
        self.values: dict[jex.Var, Array] = {}

    def value_of(self, atom: Atom) -> Array:
        return self.read(self.values, atom)

    def equation(self, eqn: jex.JaxprEqn, operands: list[Array]) -> list[Array]:
        if eqn not in self._replacements:
            return apply_equation(eqn, operands)
        result_type = array_type(eqn.outvars[0])
        result = self._replacements[eqn](self.value_of)
        return [result.reshape(result_type.shape).astype(result_type.dtype)]


@dataclasses.dataclass(frozen=True, eq=False)
class FlatTrace:
    """The flat program of a function, with its constants."""

    program: FlatProgram
    constants: list[Array]

    def run(
        self, data: Sequence[ArrayLike], x: Array, kinks: dict[int, Kink], relax: Callable[[int, _Reader], Array]
    ) -> _Reader:
        """Evaluate the program, with `relax` for the equations of these kinks. Return a reader of its variables."""
        jaxpr = self.program.jaxpr
        evaluator = _Evaluator({jaxpr.eqns[index]: functools.partial(relax, index) for index in kinks})
        evaluator.run(jaxpr, map(jnp.asarray, (*self.constants, *data, x)), evaluator.values)
        return evaluator.value_of

    def evaluate_branches(self, hinge: Hinge, read: _Reader) -> tuple[Array, Array]:
        """Compute the result of a hinge as if its comparison were true everywhere, and as if it were false.

        A hinge is a kink such as `where(z > 0, a, b)`: a comparison, and the chain of equations from it to the result.
        `read` returns the value that any other variable has.
        """

        def evaluate_branch(is_true: bool) -> Array:
            condition = hinge.comparison.outvars[0]
            recomputed = {condition: jnp.full(array_type(condition).shape, is_true)}

            def read_recomputed(atom: Atom) -> Array:
                return recomputed[atom] if isinstance(atom, jex.Var) and atom in recomputed else read(atom)

            for eqn in hinge.chain:
                recomputed[eqn.outvars[0]] = apply_equation(eqn, list(map(read_recomputed, eqn.invars)))[0]
            return recomputed[hinge.chain[-1].outvars[0]]

        return evaluate_branch(True), evaluate_branch(False)

    def hinge_differences(self, parameters: Parameters, x: Array) -> Array:
        """Return one vector that has, for each hinge in turn, by how much its comparison is true, and both branches."""
        read = self.run(parameters.data, x, kinks={}, relax=lambda *_: x)
        parts = []
        for hinge in self.program.hinges.values():
            parts += jnp.broadcast_arrays(_comparison_margin(hinge, read), *self.evaluate_branches(hinge, read))
        return _concatenate(parts, x)


@dataclasses.dataclass(frozen=True)
class RelaxedProgram:
    """A trace with the indices of its continuous hinges. Its methods are functions of `Parameters` and the flat point.

    With `is_linear` every kink is θ·z, and the program shows only those operations as kinks that are not relaxed.
    """

    trace: FlatTrace
    hinges: frozenset[int]
    is_linear: bool = False

    @functools.cached_property
    def kinks(self) -> dict[int, Kink]:
        """The kinks that are relaxed, by the index of their equation."""
        return self.trace.program.select_relaxable_kinks(self.hinges)

    def values(self, parameters: Parameters, x: Array) -> Array:
        """Compute the results of the relaxed function."""
        results, _, _ = self._evaluate(parameters, x)
        return results

    def gaps(self, parameters: Parameters, x: Array) -> Array:
        """Compute the gaps z of all kinks, in one vector."""
        _, gaps, _ = self._evaluate(parameters, x)
        return _concatenate(gaps, x)

    def comparison_margins(self, parameters: Parameters, x: Array) -> Array:
        """Compute the gaps as `gaps` does, but for a hinge by how much its comparison is true."""
        _, gaps, read = self._evaluate(parameters, x)
        parts = (
            _comparison_margin(kink.pattern, read) if isinstance(kink.pattern, Hinge) else gap
            for kink, gap in zip(self.kinks.values(), gaps, strict=True)
        )
        return _concatenate(parts, x)

    def kink_weights(self, parameters: Parameters, x: Array) -> Array:
        """Differentiate cotangent · results with respect to each kink's σ. A positive weight makes a convex kink."""

        def weighted_results(offsets: Array) -> Array:
            return jnp.vdot(self.values(parameters._replace(offsets=offsets), x), jnp.asarray(parameters.cotangent))

        return jax.grad(weighted_results)(jnp.asarray(parameters.offsets))

    def _evaluate(self, parameters: Parameters, x: Array) -> tuple[Array, list[Array], _Reader]:
        """Run the program at `x` with each kink replaced by its relaxation.

        A kink has the form sign · (b + σ(a − b)), where σ is a support function. The difference a − b is the kink's
        gap. `parameters` holds the parameters of all relaxations, in the order of the equations.

        Return the program's output, the gaps of each relaxed equation, and a function that returns the value of any
        variable in this evaluation.
        """
        gaps: list[Array] = []

        # A hinge is a kink that is written with a comparison. Its sign is +1 for a maximum and −1 for a minimum.
        hinge_signs = dict(zip(sorted(self.hinges), parameters.orientations, strict=True))

        def relax(index: int, read: _Reader) -> Array:
            """Compute the relaxed result of equation number `index`, and append the equation's gaps to `gaps`."""
            result, new_gaps = self._relax_equation(index, read, parameters, hinge_signs.get(index), earlier_gaps=gaps)
            gaps.append(new_gaps)
            return result

        read = self.trace.run(parameters.data, x, self.kinks, relax)
        output = read(self.trace.program.jaxpr.outvars[0])
        return output, gaps, read

    def _relax_equation(
        self, index: int, read: _Reader, parameters: Parameters, hinge_sign: ArrayLike | None, earlier_gaps: list[Array]
    ) -> tuple[Array, Array]:
        """Relax the kinks sign · (b + σ(a − b)) of one equation, and return the relaxed result and the gaps a − b.

        **Arguments:**
        - `index`: the position of the equation in the program.
        - `read`: a function that returns the value of a variable.
        - `parameters`: flat vectors with the parameters of all relaxed equations, in the order of the equations.
        - `hinge_sign`: the sign of a kink that is written with a comparison, and otherwise None.
        - `earlier_gaps`: the gaps of each earlier equation, with a row for each kink. They locate this equation's
          part of `parameters`.
        """
        block = self.kinks[index].block
        entries_before = sum(gap.size for gap in earlier_gaps)
        slopes = _slice_block(parameters.slopes, entries_before, block)
        penalties = _slice_block(parameters.penalties, entries_before, block)
        stiffness = _slice_block(parameters.stiffness, entries_before, block)

        sign, unclipped_a, unclipped_b = self._split_kink(index, read, hinge_sign)
        a = _clip_infinite(unclipped_a)
        b = _clip_infinite(unclipped_b)
        relaxation = self._relax_support(block.slopes, a, b, slopes, penalties)

        # The added term has the value 0 and the gradient 0. It only adds curvature along the gaps.
        result = relaxation + _make_curvature_term(block.slopes, a - b, slopes, stiffness)

        # Each kink gets an additive offset, so that the derivative with respect to the offset is the kink's weight.
        if parameters.offsets is not None:
            kinks_before = sum(map(len, earlier_gaps))
            result = result + jnp.asarray(parameters.offsets)[kinks_before : kinks_before + block.number]

        gaps = a - b
        return jnp.asarray(sign * result), gaps

    def _split_kink(self, index: int, read: _Reader, orientation: ArrayLike | None) -> tuple[ArrayLike, Array, Array]:
        """Write the kinks of equation number `index` as sign · (b + σ(a − b)), and return (sign, a, b).

        The sign is −1 for a minimum. a and b have a row for each kink; b is a scalar 0 where σ is the Euclidean norm or
        the largest entry. For all other kinks σ = max(·, 0), so that b + σ(a − b) = max(a, b).

        `read` returns the value of a variable. `orientation` is the sign of a hinge, a kink that is written with a
        comparison as in `where(z > 0, u, v)`; it is None for other kinks.
        """
        eqn = self.trace.program.jaxpr.eqns[index]
        block, pattern = self.kinks[index]  # the pattern is None for a single primitive such as `abs`
        name = eqn.primitive.name
        sign = -1 if name in ("min", "reduce_min") else 1

        def to_rows(array: Array, reduced_axes: tuple[int, ...]) -> Array:
            """Reshape an array to one row for each kink, which holds the entries along the reduced axes."""
            last_axes = tuple(range(-len(reduced_axes), 0))
            return jnp.moveaxis(array, reduced_axes, last_axes).reshape(block.number, -1)

        if isinstance(pattern, Norm):
            parts = [to_rows(read(atom), axes) for atom, axes in zip(pattern.arrays, pattern.axes, strict=True)]
            vectors = jnp.concatenate(parts, axis=1)
            return 1, vectors, jnp.zeros((), vectors.dtype)
        if block.slopes is SubgradientSet.SIMPLEX:  # `reduce_max` or `reduce_min`
            vectors = sign * to_rows(read(eqn.invars[0]), tuple(eqn.params["axes"]))
            return sign, vectors, jnp.zeros((), vectors.dtype)

        # All others are the maximum or minimum of two branches.
        if isinstance(pattern, Hinge):
            sign = jnp.asarray(orientation)
            branches = self.trace.evaluate_branches(pattern, read)
        elif name == "abs":
            branches = read(eqn.invars[0]), -read(eqn.invars[0])
        else:
            branches = tuple(map(read, eqn.invars))

        # Each entry of the result is a kink of its own, so the branches become columns.
        shape = array_type(eqn.outvars[0]).shape
        a, b = ((sign * jnp.broadcast_to(branch, shape).ravel())[:, None] for branch in branches)
        return sign, a, b

    def _relax_support(self, slope_set: SubgradientSet, a: Array, b: Array, slopes: Array, penalties: Array) -> Array:
        """Compute the relaxation of the kink b + σ(a − b) for each row of `a` and `b`.

        Here σ is the support function of the convex set C (`slope_set`). With the `slopes` θ and the `penalties` ρ,
        the relaxation is

            b + max {s·(a − b) − ‖s − θ‖² / (2ρ) : s ∈ C}.

        The maximizer s is the projection of θ + ρ (a − b) on C. If `self.is_linear`, then s is fixed at θ instead.
        """
        gaps = a - b
        if slope_set is SubgradientSet.SIMPLEX:
            # Subtracting the largest gap does not change the projection, and keeps it accurate.
            gaps = gaps - jax.lax.stop_gradient(jnp.max(gaps, axis=1, keepdims=True))

        # A Euclidean norm has no linear pieces, so it stays exact. For a norm, b is 0.
        if self.is_linear and slope_set is SubgradientSet.BALL:
            return jnp.linalg.norm(a, axis=1)

        maximizer = slopes if self.is_linear else slope_set.project(slopes + _clip_infinite(penalties * gaps))

        # Where ρ = 0 the quadratic term is dropped. The inner `where` avoids a division by zero.
        inverse_penalties = jnp.where(penalties > 0, 1 / jnp.where(penalties > 0, penalties, 1), 0)

        # This form of b + s·(a − b) avoids cancellation when a huge operand has the weight 0.
        linear_part = maximizer * a + (1 - maximizer) * b
        return jnp.sum(linear_part - inverse_penalties / 2 * (maximizer - slopes) ** 2, axis=1)


def _concatenate(parts: Iterable[Array], template: Array) -> Array:
    return jnp.concatenate([jnp.ravel(part).astype(template.dtype) for part in parts])


def _slice_block(values: ArrayLike | None, start: int, block: Block) -> Array:
    """Cut the entries of one operation's kinks from a flat vector, with a row for each kink."""
    return jnp.asarray(values)[start : start + block.number * block.length].reshape(block.number, block.length)


def _comparison_margin(hinge: Hinge, read: _Reader) -> Array:
    """Compute by how much the comparison of a hinge is true."""
    left, right = map(read, hinge.comparison.invars)
    return left - right if hinge.comparison.primitive.name in ("gt", "ge") else right - left


def _make_curvature_term(slope_set: SubgradientSet, gaps: Array, slopes: Array, stiffness: Array) -> Array:
    """Return for each kink a term whose value and gradient are 0, and whose curvature in the gaps is `stiffness`."""
    changes = gaps - jax.lax.stop_gradient(gaps)
    if slope_set is SubgradientSet.SIMPLEX:  # a common change of all entries meets no kink
        changes = changes - jnp.sum(slopes * changes, axis=1, keepdims=True)
    return jnp.sum(stiffness / 2 * changes**2, axis=1)


def _clip_infinite(array: Array) -> Array:
    """Replace infinite entries by ±`INFINITY_SUBSTITUTE`, without a derivative."""
    if np.ndim(array) == 0:
        return array
    return jnp.where(
        jnp.isfinite(array), array, jnp.clip(jax.lax.stop_gradient(array), -INFINITY_SUBSTITUTE, INFINITY_SUBSTITUTE)
    )
