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
        """Run the program at `x` with its kinks relaxed.

        Each kink has the form sign · (b + σ(a − b)), where σ is a support function and a − b is called the gap.
        `parameters` has the slopes θ, the penalties ρ and the added curvature (`stiffness`) as flat vectors with an
        entry for each entry of the gaps, in the order of the equations.

        Return the program's output, the gaps of each relaxed equation, and a function that reads the value of any
        variable in this evaluation.
        """
        gaps: list[Array] = []  # of the equations so far, with a row for each kink

        # A hinge is a kink that is written with a comparison. Its sign is +1 for a maximum and −1 for a minimum.
        orientations = dict(zip(sorted(self.hinges), parameters.orientations, strict=True))

        def relax(index: int, read: _Reader) -> Array:
            """Compute the relaxed result of equation number `index`, and append its gaps to `gaps`."""
            # `block` has the set of slopes, and the number and length of this equation's gaps. The equations run in
            # order, so its parameters start after those of all gaps so far.
            block = self.kinks[index].block
            entries_before = sum(gap.size for gap in gaps)
            slopes = _slice_block(parameters.slopes, entries_before, block)
            penalties = _slice_block(parameters.penalties, entries_before, block)
            stiffness = _slice_block(parameters.stiffness, entries_before, block)

            sign, a, b = self._split_kink(index, read, orientations.get(index))
            a = _clip_infinite(a)
            b = _clip_infinite(b)
            result = self._relax_support(block.slopes, a, b, slopes, penalties)

            # This term has the value 0 and the gradient 0; it only adds curvature along the gaps.
            result = result + _make_curvature_term(block.slopes, a - b, slopes, stiffness)

            # Differentiating with respect to these offsets, one for each kink, gives the weight of each kink.
            if parameters.offsets is not None:
                kinks_before = sum(map(len, gaps))
                result = result + jnp.asarray(parameters.offsets)[kinks_before : kinks_before + block.number]

            gaps.append(a - b)
            return jnp.asarray(sign * result)

        read = self.trace.run(parameters.data, x, self.kinks, relax)
        return read(self.trace.program.jaxpr.outvars[0]), gaps, read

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
        """Compute the relaxation of the kink b + σ(a − b) for each row of `a` and `b`:

            b + max {s·(a − b) − ‖s − θ‖² / (2ρ) : s ∈ C},

        where C is `slope_set`, θ are the `slopes` and ρ the `penalties`. The maximizer s is the projection of θ + ρ (a
        − b) on C. With `is_linear` it is fixed at θ instead.
        """
        gaps = a - b
        if slope_set is SubgradientSet.SIMPLEX:  # a common shift does not change the projection, and keeps it accurate
            gaps = gaps - jax.lax.stop_gradient(jnp.max(gaps, axis=1, keepdims=True))

        if not self.is_linear:
            maximizer = slope_set.project(slopes + _clip_infinite(penalties * gaps))
        elif slope_set is SubgradientSet.BALL:  # a norm has no linear pieces, so it is kept as it is; b is 0 here
            return jnp.linalg.norm(a, axis=1)
        else:
            maximizer = slopes

        # Where ρ = 0 the quadratic term is dropped. The inner `where` avoids a division by zero.
        inverse_penalties = jnp.where(penalties > 0, 1 / jnp.where(penalties > 0, penalties, 1), 0)

        # This equals b + s·(a − b), but a huge operand with the weight 0 costs no digits in this form.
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
