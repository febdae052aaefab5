"""The smooth pieces of an objective, and its "gaps": the numbers that are zero exactly at its kinks.

`smoothness` finds the operations of a program that have a kink somewhere. Here the program is evaluated at a point, and
each such operation gives gaps, such as z for |z| or a − b for max(a, b). The signs of all gaps, their "sides", select
the smooth piece of the objective on which the point is. The program can also be evaluated with given sides, which
continues a piece beyond its kinks.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Mapping

import jax
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, Int, PyTree

from ..arrays import trees
from ..objectives.problem import Problem
from ._traversal import Interpreter, apply_equation
from .layout import count_scan_operands
from .primitives import CALL_PRIMITIVES
from .smoothness import KinkMap, KinkSite

__all__ = ["Kinked", "Piece", "Pieces"]

_GRADIENT_BATCH_SIZE = 16  # gradients that are computed at once, which bounds their memory
_MAX_WINDOW = 64  # entries of a pooling window whose gaps are computed; each takes a copy of the operand
_NUM_PROBES = 3  # random directions along which gaps are compared; different gaps agree in all of them hardly ever

_Parameters = Mapping[str, PyTree]


class Pieces(Interpreter[Array]):
    """Evaluates an objective and collects the gaps of its kinks, one array for each operation.

    `sides` has one boolean for each gap, True for the positive side, and selects the piece to evaluate; by default that
    of the point.

    **Attributes:** for each operation with gaps, `operation_names` has its name, `collected_gaps` its gaps, and
    `has_sides` whether its sides can be given; where they cannot, it is evaluated as it is. `unlocated_kinks` names the
    operations whose gaps cannot be computed.
    """

    skips_unused = True

    def __init__(self, sides: Bool[Array | np.ndarray, " gaps"] | None = None) -> None:
        self.operation_names: list[str] = []
        self.collected_gaps: list[Array] = []
        self.unlocated_kinks: list[str] = []
        self.has_sides: list[bool] = []
        self._sides = sides
        self._kink_maps: list[KinkMap] = []  # of the programs that are being run, the innermost last

    def value(self, problem: Problem, x: PyTree) -> Float[Array, ""]:
        """Evaluate the objective at `x`, a point of arrays."""
        closed = jax.make_jaxpr(problem.value)(x)
        leaves = jax.tree.leaves(x)
        return self._run_program(KinkMap(closed, [True] * len(leaves)), leaves)[0]

    def gaps(self, problem: Problem, x: PyTree) -> list[Array]:
        """Compute the gaps at `x`, as one flat array for each operation."""
        self.value(problem, x)
        # NaN comes from −∞ − (−∞), in a maximum over masked entries. That is no kink.
        return [jnp.nan_to_num(jnp.ravel(gap).astype(trees.real_dtype(x)), nan=jnp.inf) for gap in self.collected_gaps]

    def _run_program(self, kink_map: KinkMap, inputs: list[Array]) -> list[Array]:
        self._kink_maps.append(kink_map)
        outputs = self.run(kink_map.program, inputs)
        self._kink_maps.pop()
        return outputs

    def equation(self, eqn: jex.JaxprEqn, operands: list[Array]) -> list[Array]:
        """Evaluate one equation (JAX operation) of the program, and record its gaps.

        A gap is a number that is zero exactly at a kink, such as a − b for max(a, b). If the interpreter was given a
        sign for each gap, these signs choose the branches. For example, a positive sign makes max(a, b) return a, even
        if b is larger.
        """
        analysis = self._get_analysis(eqn)
        if analysis is None:  # The equation does not depend on the point.
            return apply_equation(eqn, operands)

        # A call, a loop or a branch has inner programs, each with a map of its kinks. The program of a call is inlined.
        inner_kink_maps = analysis.inner_kink_maps
        if inner_kink_maps and eqn.primitive.name in CALL_PRIMITIVES:
            return self._run_program(inner_kink_maps[0], operands)
        self._collect_inner_gaps(eqn, inner_kink_maps, operands)

        # Gaps are recorded at comparisons, and at operations with a kink. The exception is a kink that a comparison
        # switches: in `where(a > b, u, v)`, the comparison has already recorded the gap a − b.
        has_gaps = analysis.compares_reals or (bool(analysis.kink_name) and not _is_switched_by_comparison(analysis))
        if has_gaps:
            # This is the result on the branch that the given signs choose, or None if they choose none.
            forced_result = self._record_gaps_and_force_branch(eqn, analysis, operands)
            if forced_result is not None:
                return [forced_result]
        return apply_equation(eqn, operands)

    def _get_analysis(self, eqn: jex.JaxprEqn) -> KinkSite | None:
        """Return what is known about the kinks of an equation, or None if the equation does not depend on the point."""
        innermost_kink_map = self._kink_maps[-1]
        return innermost_kink_map.sites.get(eqn)

    def _record_gaps_and_force_branch(
        self, eqn: jex.JaxprEqn, analysis: KinkSite, operands: list[Array]
    ) -> Array | None:
        """Record the gaps of a comparison or a kink, and evaluate it on a prescribed side if there is one.

        A gap is a number that is zero exactly at the kink. Both `a > b` and `max(a, b)` have the gap a − b. The
        interpreter may prescribe the side of each gap, positive or negative. On the positive side, `max(a, b)` is a.

        Return the result on the prescribed sides, or None if the caller must evaluate the equation as usual.
        """
        if analysis.compares_reals:
            name, gaps = "comparison", operands[0] - operands[1]
        else:
            name = analysis.kink_name
            gaps = _compute_gaps(eqn, operands)
        if gaps is None:  # No formula is known for the gaps of this operation.
            self.unlocated_kinks.append(name)
            return None

        # Only some real operations, such as `abs` and `max`, have a formula for their result on a given side.
        is_complex = any(map(jnp.iscomplexobj, operands))
        evaluate_branch = None if is_complex else _RESULT_ON_SIDES.get(eqn.primitive.name)

        # Count the earlier gaps before the new ones are recorded. The count is this equation's offset in `_sides`.
        num_earlier_gaps = sum(earlier.size for earlier in self.collected_gaps)
        self._record(name, gaps, has_sides=evaluate_branch is not None)

        all_sides = self._sides  # one boolean for each gap of the program, in order; True means positive
        if all_sides is None or evaluate_branch is None:
            return None
        sides = all_sides[num_earlier_gaps : num_earlier_gaps + gaps.size].reshape(gaps.shape)
        return evaluate_branch(sides, *operands)

    def _collect_inner_gaps(self, eqn: jex.JaxprEqn, bodies: list[KinkMap], operands: list[Array]) -> None:
        """Record the gaps of the kinks inside the bodies of a `cond` or a `scan`.

        `bodies` describes the kinks of each inner program of `eqn`. The gaps inside other loops cannot be computed, so
        the names of their kinks are added to `unlocated_kinks`.
        """
        has_inner_kinks = any(body.kink_names or body.has_real_comparison for body in bodies)
        if not has_inner_kinks:
            return

        name = eqn.primitive.name
        if name == "cond":
            branch_index, *branch_operands = operands
            self._collect_branch_gaps(bodies, branch_index, branch_operands)
            return

        scan_layout = count_scan_operands(eqn) if name == "scan" else None
        if scan_layout is not None:
            constant_count, carry_count = scan_layout
            self._collect_scan_gaps(eqn, bodies[0], operands, constant_count, carry_count)
            return

        for body in bodies:
            self.unlocated_kinks += [f"{kink} in {name}" for kink in sorted(body.kink_names)]

    def _collect_branch_gaps(self, branches: list[KinkMap], taken_branch: Array, operands: list[Array]) -> None:
        """Record the gaps of all branches of a `cond`. Those of a branch that is not taken are infinite."""
        for index, branch in enumerate(branches):
            pieces = Pieces()
            pieces._run_program(branch, operands)
            self.unlocated_kinks += pieces.unlocated_kinks
            for name, gaps in zip(pieces.operation_names, pieces.collected_gaps, strict=True):
                self._record(name, jnp.where(taken_branch == index, gaps, jnp.inf))

    def _collect_scan_gaps(
        self, eqn: jex.JaxprEqn, body: KinkMap, operands: list[Array], constant_count: int, carry_count: int
    ) -> None:
        """Record the gaps of all iterations of a `scan`, by running it again with the gaps as its stacked outputs.

        `body` describes the kinks of the loop's body. The operands are `constant_count` constants, `carry_count`
        initial values of the carry, and then the arrays that are scanned.
        """
        constants = operands[:constant_count]
        initial_carry = operands[constant_count : constant_count + carry_count]
        scanned = operands[constant_count + carry_count :]
        body_pieces = Pieces()

        def step(carry: list[Array], rows: list[Array]) -> tuple[list[Array], list[Array]]:
            """Run the body once with an interpreter of its own, and return the new carry and the gaps that it found."""
            nonlocal body_pieces
            body_pieces = Pieces()  # a new one each time, since `scan` may trace the step more than once
            outputs = body_pieces._run_program(body, [*constants, *carry, *rows])
            return outputs[:carry_count], body_pieces.collected_gaps

        _, stacked_gaps = jax.lax.scan(step, initial_carry, scanned, eqn.params["length"], eqn.params["reverse"])

        # The last interpreter supplies the names of the operations, which are the same in every iteration.
        self.unlocated_kinks += body_pieces.unlocated_kinks
        for name, gaps in zip(body_pieces.operation_names, stacked_gaps, strict=True):
            self._record(name, gaps)

    def _record(self, name: str, gaps: Array, has_sides: bool = False) -> None:
        self.operation_names.append(name)
        self.collected_gaps.append(gaps)
        self.has_sides.append(has_sides)


def _is_switched_by_comparison(site: KinkSite) -> bool:
    """Tell whether the kink of an equation is that of the comparison before it, which has the gaps."""
    return site.kink_name in ("where", "comparison") or (site.kink_name == "cond" and bool(site.inner_kink_maps))


class Kinked(Problem):
    """An objective of which a solver asks for the gaps and for single pieces. `Kinked.of` makes it of any problem."""

    objective: Problem

    @staticmethod
    def of(problem: Problem) -> Kinked:
        """Wrap a problem, unless it is `Kinked` already."""
        return problem if isinstance(problem, Kinked) else Kinked(problem)

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.objective.value(x)

    def gaps(self, x: PyTree) -> Float[Array, " gaps"]:
        """Compute all gaps at `x`, in one vector."""
        return jnp.concatenate([jnp.zeros(0, trees.real_dtype(x)), *Pieces().gaps(self.objective, x)])

    def with_twins(self, x: PyTree) -> tuple[Float[Array, " gaps"], Int[Array, " gaps"]]:
        """Return the gaps at `x`, and for each gap the index of the gap that represents its group of duplicates.

        A gap is a number that is zero exactly at a kink, such as the input of a ReLU. Two gaps are duplicates ("twins")
        if they are the same function near `x`. For example, two equal rows of data have the same gaps. Twins are
        recognized by equal values and equal derivatives along random directions.
        """
        flat_x = trees.flatten(x)
        directions = jnp.asarray(np.random.default_rng(0).standard_normal((_NUM_PROBES, flat_x.size)), flat_x.dtype)

        def differentiate_gaps(direction: Array) -> tuple[Array, Array]:
            return jax.jvp(lambda point: self.gaps(trees.unflatten(point, x)), (flat_x,), (direction,))

        gaps, derivatives = jax.vmap(differentiate_gaps, out_axes=(None, 0))(directions)

        # Each column holds the derivatives and the value of one gap. Sorting by one derivative makes twins neighbors.
        order = jnp.argsort(derivatives[0])
        sorted_columns = jnp.concatenate([derivatives, gaps[None]])[:, order]

        # For each sorted gap, find where its group begins. For example, a, a, b, b, c gives 0, 0, 2, 2, 4.
        group_starts = self._find_group_starts(sorted_columns, flat_x.dtype)

        # The first member of a group represents the group. The assignment undoes the sorting.
        sorted_representatives = order[group_starts]
        return gaps, jnp.zeros_like(order).at[order].set(sorted_representatives)

    @staticmethod
    def _find_group_starts(columns: Array, dtype: np.dtype) -> Array:
        """Group consecutive equal columns of a matrix, and return for each column the first index of its group.

        For example, the columns a, a, b, b, c give 0, 0, 2, 2, 4. Entries count as equal up to rounding errors in
        `dtype`, relative to the mean magnitude of their row.
        """
        column_count = columns.shape[1]

        # Entries near the largest float stand for infinity, and match nothing.
        is_infinite = jnp.abs(columns) >= jnp.finfo(dtype).max / 4
        row_scales = jnp.mean(jnp.where(is_infinite, 0, jnp.abs(columns)), axis=1, keepdims=True)
        is_within_rounding = jnp.abs(jnp.diff(columns, axis=1)) <= 16 * jnp.finfo(dtype).eps * row_scales
        equals_previous = (is_within_rounding & ~is_infinite[:, 1:]).all(axis=0)
        differs_from_previous = ~equals_previous

        # The first column always starts a group. The slice only matters for a matrix without columns.
        starts_group = jnp.concatenate([jnp.ones(1, bool), differs_from_previous])[:column_count]
        return jax.lax.cummax(jnp.where(starts_group, jnp.arange(column_count), 0))

    def along(self, x: PyTree, change: Float[Array, " n"], shares: Float[Array, " k"]) -> Float[Array, " k"]:
        """Evaluate the objective after each of the fractions `shares` of a change of the flat point."""
        flat_x = trees.flatten(x)
        return jax.vmap(lambda fraction: self.value(trees.unflatten(flat_x + fraction * change, x)))(shares)

    def piece(self, sides: Bool[Array, " gaps"], places: Int[Array, " m"], multipliers: Float[Array, " m"]) -> Piece:
        """Return the smooth piece with these sides, with multipliers for the gaps whose indices are `places`."""
        return Piece(self.objective, sides, places, multipliers)


class Piece(Problem):
    """The smooth piece of an objective with given `sides`, plus Σ λᵢ zᵢ for some of its gaps z.

    That is a Lagrangian, if these gaps are to stay 0. Among the `kink_indices`, one beyond the last gap counts
    as none, so that arrays can have a fixed length.
    """

    objective: Problem
    sides: Bool[Array | np.ndarray, " gaps"]
    kink_indices: Int[Array | np.ndarray, " m"]
    multipliers: Float[Array | np.ndarray, " m"]

    def with_gaps(self, x: PyTree) -> tuple[Float[Array, ""], Float[Array, " m"]]:
        """Compute the value, and the gaps at `kink_indices`."""
        pieces = Pieces(self.sides)
        value = pieces.value(self.objective, x)
        all_gaps = jnp.concatenate([jnp.ravel(gaps) for gaps in pieces.collected_gaps])
        gaps = jnp.take(all_gaps, self.kink_indices, mode="fill", fill_value=0)
        return value + self.multipliers @ gaps, gaps

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.with_gaps(x)[0]

    def slopes(self, x: PyTree) -> tuple[Float[Array, " n"], Float[Array, "m n"]]:
        """Compute the gradient of the value, and the Jacobian of the gaps, with respect to the flat point."""
        flat_x = trees.flatten(x)
        (_, gaps), pullback = jax.vjp(lambda point: self.with_gaps(trees.unflatten(point, x)), flat_x)
        zeros = jnp.zeros_like(gaps)
        one = jnp.ones((), flat_x.dtype)
        jacobian = jax.lax.map(lambda index: pullback((0 * one, zeros.at[index].set(1)))[0], jnp.arange(gaps.size))
        return pullback((one, zeros))[0], jacobian

    def switched(self, x: PyTree, twins: Int[Array, " gaps"]) -> Float[Array, "m n"]:
        """Compute for each gap at `kink_indices` the flat gradient with it and its twins on the positive side.

        `twins` has for each gap the index of the one that represents all gaps equal to it.
        """

        def gradient_with_switched(index: Array) -> Array:
            piece = Piece(self.objective, self.sides | (twins == index), self.kink_indices, self.multipliers)
            return trees.flatten(piece.gradient(x))

        # Pad with an index that is no gap, since a last, smaller batch would be compiled separately.
        count = len(self.kink_indices)
        indices = jnp.pad(self.kink_indices, (0, -count % _GRADIENT_BATCH_SIZE), constant_values=len(self.sides))
        return jax.lax.map(gradient_with_switched, indices, batch_size=_GRADIENT_BATCH_SIZE)[:count]

    def second_order(self, x: PyTree) -> tuple[Float[Array, " n"], Float[Array, "n n"], Float[Array, "m n"]]:
        """Compute gradient, Hessian and the Jacobian of the gaps for the flat point, by one product a coordinate."""

        def gradient_and_gaps(point: Array) -> tuple[Array, Array]:
            (_, gaps), pullback = jax.vjp(lambda point: self.with_gaps(trees.unflatten(point, x)), point)
            (gradient,) = pullback((jnp.ones((), point.dtype), jnp.zeros_like(gaps)))
            return gradient, gaps

        flat_x = trees.flatten(x)
        (gradient, _), differentiate = jax.linearize(gradient_and_gaps, flat_x)
        hessian, transposed_jacobian = jax.lax.map(differentiate, jnp.eye(flat_x.size, dtype=flat_x.dtype))
        return gradient, hessian, transposed_jacobian.T


# The result of each operation on given sides of its gaps, from the sides and its operands.
_RESULT_ON_SIDES: dict[str, Callable[..., Array]] = {
    "abs": lambda side, z: jnp.where(side, z, -z),
    "max": lambda side, a, b: jnp.where(side, a, b),
    "min": lambda side, a, b: jnp.where(side, b, a),
    "clamp": lambda side, low, z, high: jnp.where(side[0], jnp.where(side[1], z, high), low),
    **dict.fromkeys(("gt", "ge"), lambda side, a, b: side),
    **dict.fromkeys(("lt", "le"), lambda side, a, b: ~side),
}


def _compute_gaps(eqn: jex.JaxprEqn, operands: list[Array]) -> Array | None:
    """Compute the gaps of an equation. Return None for a primitive without a rule, or with unknown parameters."""
    try:
        return _GAP_RULES[eqn.primitive.name](eqn.params, *operands)
    except KeyError:
        return None


def _lead_of_largest(z: Array) -> Array:
    """Subtract the second largest entry along the last axis from the largest. One entry alone has no gap."""
    if z.shape[-1] < 2:
        return jnp.zeros(0, z.dtype)
    top_two, _ = jax.lax.top_k(z, 2)
    return top_two[..., 0] - top_two[..., 1]


def _gaps_of_reduction(params: _Parameters, z: Array, sign: int = 1) -> Array:
    """Compute the gaps of a maximum over some axes, or with `sign` −1 of a minimum."""
    reduced_axes = params["axes"]
    kept_axes = [axis for axis in range(z.ndim) if axis not in reduced_axes]
    kept_shape = [z.shape[axis] for axis in kept_axes]
    return _lead_of_largest(sign * jnp.transpose(z, (*kept_axes, *reduced_axes)).reshape(*kept_shape, -1))


def _gaps_of_pooling(params: _Parameters, z: Array, sign: int = 1) -> Array | None:
    """Compute the gaps of a max pooling of `z`: in each window, the largest entry minus the second largest.

    The pooling has a kink where this difference is 0. With `sign` −1, the gaps are those of a min pooling. `params` are
    the parameters of `reduce_window`.

    Return None for a dilated operand. Also return None for a large window, which would take too much memory.
    """
    window = params["window_dimensions"]
    dilation = params["window_dilation"]
    if any(factor != 1 for factor in params["base_dilation"]) or np.prod(window) > _MAX_WINDOW:
        return None

    # Pad with −∞, which never is the maximum. The 0 asks for no padding between the entries.
    padding = [(before, after, 0) for before, after in params["padding"]]
    padded = jax.lax.pad(sign * z, jnp.asarray(-jnp.inf, z.dtype), padding)

    # This is the distance from the first entry of a window to its last entry. So along each axis, a window can start at
    # `padded.shape - last_offset` places.
    last_offset = (np.array(window) - 1) * dilation

    # For a fixed position within the window, the entries of all windows form one strided slice of the padded operand.
    entries_by_position = []
    for position in itertools.product(*map(range, window)):
        start = np.array(position) * dilation
        stop = start + padded.shape - last_offset
        entries_by_position.append(jax.lax.slice(padded, start.tolist(), stop.tolist(), params["window_strides"]))

    # The new last axis lists the entries of one window.
    return _lead_of_largest(jnp.stack(entries_by_position, -1))


def _gaps_of_sort(params: _Parameters, keys: Array, *_: Array) -> Array | None:
    """Compute the differences between neighbors in the sorted order. A sort by several keys has no rule."""
    if params["num_keys"] != 1:
        return None
    return jnp.diff(jnp.sort(keys, params["dimension"]), axis=params["dimension"])


def _gaps_of_top_k(params: _Parameters, z: Array) -> Array:
    """Compute the differences between the k largest entries, and from the last of them to the next."""
    largest, _ = jax.lax.top_k(z, min(params["k"] + 1, z.shape[-1]))
    return -jnp.diff(largest, axis=-1)


def _gaps_of_svd(params: _Parameters, matrix: Array) -> Array:
    """Compute the differences between the singular values, and the smallest one."""
    values = jnp.linalg.svd(matrix, compute_uv=False)
    return jnp.concatenate([-jnp.diff(values, axis=-1), values[..., -1:]], -1)


def _distance_to_integer(z: Array) -> Array:
    return jnp.abs(z - jnp.round(z))


# The gaps of each primitive, from its parameters and its operands.
_GAP_RULES: dict[str, Callable[..., Array | None]] = {
    "abs": lambda _, z: jnp.abs(z) if jnp.iscomplexobj(z) else z,
    "sign": lambda _, z: jnp.abs(z) if jnp.iscomplexobj(z) else z,
    "max": lambda _, a, b: a - b,
    "min": lambda _, a, b: a - b,
    "clamp": lambda _, low, z, high: jnp.stack([z - low, high - z]),
    "reduce_max": _gaps_of_reduction,
    "argmax": _gaps_of_reduction,
    "reduce_min": functools.partial(_gaps_of_reduction, sign=-1),
    "argmin": functools.partial(_gaps_of_reduction, sign=-1),
    "reduce_window_max": _gaps_of_pooling,
    "reduce_window_min": functools.partial(_gaps_of_pooling, sign=-1),
    "sort": _gaps_of_sort,
    "top_k": _gaps_of_top_k,
    "floor": lambda _, z: _distance_to_integer(z),
    "ceil": lambda _, z: _distance_to_integer(z),
    "convert_element_type": lambda _, z: _distance_to_integer(z),
    "round": lambda _, z: _distance_to_integer(z - 0.5),
    "rem": lambda _, a, b: jnp.abs(a - b * jnp.round(a / b)),
    "eigh": lambda _, matrix: jnp.diff(jnp.linalg.eigvalsh(matrix), axis=-1),
    "svd": _gaps_of_svd,
}
