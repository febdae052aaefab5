"""`Relaxation`: a problem with kinks such as |z|, smoothed for given slopes and penalties. z is a kink's gap."""

from __future__ import annotations

import copy
import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import NamedTuple

import jax
import jax.core
import numpy as np
from jaxtyping import Array

from ...core.objectives.problem import Problem
from ...core.tracing._relaxable_kinks import FlatProgram, trace_inlined
from ...core.tracing._relaxed_program import INFINITY_SUBSTITUTE, FlatTrace, Parameters, RelaxedProgram
from ...core.tracing._slope_sets import SubgradientSet
from ...core.tracing.program import Program
from ...core.tracing.smoothness import may_contain_norm
from ...parts.kinks import nearest_kinks
from ..plan import MAX_SMALL_PROBLEM_SIZE
from ..problem.compiled import Compiled
from ..problem.functions import Function, Stacked
from ..problem.matrices import Matrix, stacked
from ..problem.objectives import Scalar, Squares
from ..problem.problem import HostProblem
from ..problem.programs import ProgramSignature
from .layout import KinkLayout

__all__ = ["Relaxation", "RelaxationState", "draw_nearby_points", "rounding_length_scales"]

_MAX_GAPS = 5_000_000  # the host keeps about twenty vectors of this length: 0.8 GB
_NUM_PROBES = 4  # random steps that show how much each gap changes; all are 20 times too small with probability 1e-5
_HINGE_STEP = 0.1  # relative distance of the points at which the branches of a hinge are compared


class RelaxationState(NamedTuple):
    """For each entry of the gaps: the slope θ, the penalty ρ, and a curvature that changes no value or gradient."""

    slopes: np.ndarray
    penalties: np.ndarray
    stiffness: np.ndarray | float = 0.0


def rounding_length_scales(x: np.ndarray) -> np.ndarray:
    """The size of each variable for tests of rounding level. One at 0 counts as small, not as nothing."""
    return np.abs(x) + 1e-6


class _RelaxedFunction(Compiled):
    """A relaxed function. Its runs take many steps, for which a dense Hessian of thousands of variables is too slow."""

    def has_matrices(self, x: np.ndarray) -> bool:
        return self.n <= MAX_SMALL_PROBLEM_SIZE or self._get_colorings(x)[1] is not None


class _FunctionWithKinks:
    """One compiled function with kinks."""

    def __init__(self, function: Compiled, program: RelaxedProgram, orientations: tuple[np.ndarray, ...]):
        self.function = function
        self.program = program
        self.orientations = orientations
        self.layout = KinkLayout([kink.block for kink in program.kinks.values()])

    def program_parameters(self, state: RelaxationState, cotangent: np.ndarray | None = None) -> Parameters:
        """Return the arguments of the relaxed program for a state. `cotangent` weights the function's outputs."""
        dtype = self.function.dtype
        slopes, penalties, stiffness = (np.broadcast_to(a, self.layout.size).astype(dtype) for a in state)
        cotangent = None if cotangent is None else np.pad(cotangent, (0, self.function.size - len(cotangent)))
        return Parameters(self.function.data, slopes, penalties, stiffness, self.orientations, cotangent)

    @functools.cached_property
    def generic_parameters(self) -> Parameters:
        """Parameters with which every kink has curvature, so that a sparsity pattern holds for all others."""
        centers = self.layout.map_blocks(SubgradientSet.subgradient, np.zeros(self.layout.size))
        return self.program_parameters(RelaxationState(centers, np.full(self.layout.size, 1e-12), 1.0))

    @functools.cached_property
    def gap_function(self) -> Compiled:
        return self.function.derive_function(
            Compiled, _ProgramMethod(self.program, "gaps"), self.generic_parameters, self.layout.size
        )

    def value_function(self, kind: type[Compiled]) -> Compiled:
        return self.function.derive_function(kind, _ProgramMethod(self.program, "values"), self.generic_parameters)

    def _with_offsets(self, parameters: Parameters, offsets: np.ndarray) -> Parameters:
        """Add the offsets by which the values of the kinks are raised, one for each kink."""
        is_first = np.diff(self.layout.kink_of_entry, prepend=-1) > 0
        return parameters._replace(offsets=offsets[is_first].astype(self.function.dtype))

    def kink_weights(
        self, x: np.ndarray, state: RelaxationState, cotangent: np.ndarray, offsets: np.ndarray
    ) -> np.ndarray:
        """Return the derivative of `cotangent` · outputs with respect to the value of each entry's kink."""
        count = int(self.layout.kink_of_entry[-1]) + 1
        parameters = self._with_offsets(self.program_parameters(state, cotangent), offsets)
        weights = self.function.derive_function(
            Compiled, _ProgramMethod(self.program, "kink_weights"), parameters, count
        )
        return weights.values_without_derivatives(x)[self.layout.kink_of_entry]

    def offset_gaps(self, x: np.ndarray, state: RelaxationState, offsets: np.ndarray, output: str) -> np.ndarray:
        parameters = self._with_offsets(self.program_parameters(state), offsets)
        gaps = self.function.derive_function(
            Compiled, _ProgramMethod(self.program, output), parameters, self.layout.size
        )
        return gaps.values_without_derivatives(x)


@dataclasses.dataclass(frozen=True)
class _ProgramMethod:
    """A method of a program as an `Output` that equals the same method of an equal program."""

    program: RelaxedProgram | FlatTrace | ProgramSignature
    name: str

    def __call__(self, parameters: Parameters | list[Array], x: Array) -> Array:
        return getattr(self.program, self.name)(parameters, x)


class _Sum(Problem):
    """The sum of the results of a relaxed function."""

    output: _ProgramMethod
    parameters: Parameters | list[Array]

    def value(self, x: Array) -> Array:
        return self.output(self.parameters, x).sum()


def draw_nearby_points(problem: HostProblem, x: np.ndarray, lengths: np.ndarray) -> Iterator[np.ndarray]:
    """Points at these distances in each variable, in the same random directions at each call, reversed at a bound."""
    random = np.random.default_rng(0)
    for _ in range(_NUM_PROBES):
        step = lengths * random.uniform(0.5, 1, len(x)) * random.choice([-1, 1], len(x))
        ahead = problem.inside(x + step)
        behind = problem.inside(x - step)
        yield np.where(np.abs(ahead - x) >= np.abs(behind - x) / 2, ahead, behind)


def _may_have_kinks(function: Function) -> bool:
    """A quick test, which traces nothing."""
    if not isinstance(function, Compiled):
        return False
    traced = getattr(function.problem, "program", None) or getattr(function.problem, "model", None)
    return not function.is_smooth or (isinstance(traced, Program) and may_contain_norm(traced.jaxpr))


@functools.lru_cache(maxsize=32)  # as many problems as keep their compiled code
def _shared_trace(
    signature: ProgramSignature, data: tuple[jax.core.AbstractValue, ...], point: jax.ShapeDtypeStruct
) -> FlatTrace:
    """The shared `FlatTrace` of a compiled function."""
    jaxpr, constants = trace_inlined(signature.call, list(data), point)
    return FlatTrace(FlatProgram(jaxpr), constants)


def _trace_function_kinks(function: Function, problem: HostProblem, x: np.ndarray) -> _FunctionWithKinks | None:
    """Trace a function of the problem, and return it with those of its kinks that can be smoothed.

    Return None if it is not compiled, has no such kinks, or has too many for the memory. `x` is the point around which
    it is probed.
    """
    if not (isinstance(function, Compiled) and _may_have_kinks(function)):
        return None
    data_types = tuple(map(jax.typeof, function.data))
    point_type = jax.ShapeDtypeStruct((function.n,), function.dtype)
    trace = _shared_trace(function.signature, data_types, point_type)

    # Each operation has `number` kinks, with `length` arguments (gaps) each.
    num_gaps = sum(kink.block.number * kink.block.length for kink in trace.program.kink_candidates.values())
    if num_gaps > _MAX_GAPS:
        return None

    # A hinge is a `where` with a comparison. It counts as a kink only if it is continuous.
    orientations = _find_continuous_hinges(function, trace, problem, x) if trace.program.hinges else {}
    program = RelaxedProgram(trace, frozenset(orientations))
    return _FunctionWithKinks(function, program, tuple(orientations.values())) if program.kinks else None


def _find_continuous_hinges(
    function: Compiled, trace: FlatTrace, problem: HostProblem, x: np.ndarray
) -> dict[int, np.ndarray]:
    """Find the hinges `where(a > b, p, q)` that are continuous, since p − q is a constant multiple of a − b.

    The branches are compared at a few points around `x`. Return a dictionary from the index of each continuous hinge in
    the `trace` to the signs of its multiples, with one sign for each entry of its arrays.
    """
    hinges = trace.program.hinges
    hinge_sizes = [trace.program.kink_candidates[index].block.number for index in hinges]

    # For each hinge, this function returns three vectors: a − b, p and q.
    sampler = function.derive_function(
        Compiled, _ProgramMethod(trace, "hinge_differences"), Parameters(function.data), 3 * sum(hinge_sizes)
    )
    points = draw_nearby_points(problem, x, _HINGE_STEP * (np.abs(x) + 1))
    samples = np.array([sampler.values_without_derivatives(point) for point in points])
    samples_by_hinge = np.split(samples, 3 * np.cumsum(hinge_sizes)[:-1], axis=1)

    orientations = {}
    for index, hinge_samples in zip(hinges, samples_by_hinge, strict=True):
        margins, if_true, if_false = np.split(hinge_samples, 3, axis=1)
        signs = _find_signs_of_multiples(margins, if_true, if_false, problem.rounding)
        if signs is not None:
            orientations[index] = signs.astype(function.dtype)
    return orientations


def _find_signs_of_multiples(
    margins: np.ndarray, if_true: np.ndarray, if_false: np.ndarray, eps: float
) -> np.ndarray | None:
    """Fit if_true − if_false = multiple · margins in each column, by least squares.

    Return the sign of each column's multiple, or None if the residuals exceed the rounding errors. `eps` is the machine
    epsilon.
    """
    products = np.sum((if_true - if_false) * margins, axis=0)
    squares = np.sum(margins**2, axis=0)
    residuals = if_true - if_false - margins * products / np.where(squares > 0, squares, 1)

    # Half of the digits may cancel in the difference.
    tolerance = eps**0.5 * np.max(np.abs(if_true) + np.abs(if_false), axis=0)
    if not np.all(np.abs(residuals) <= tolerance):
        return None

    # A column whose multiple is 0 takes the sign of the sum over all columns.
    is_negative = np.where(products != 0, products, products.sum()) < 0
    return np.where(is_negative, -1, 1)


class Relaxation:
    """The kinks of the objective and the constraints, in the order of `layout`. `Relaxation.from_problem` makes it."""

    def __init__(self, problem: HostProblem, parts: list[_FunctionWithKinks], x: np.ndarray):
        """Join the kinks of the functions in `parts`. Their sparsity patterns will be detected at `x`."""
        self.problem = problem
        self._parts = parts
        self._pattern_point = x
        self.layout = KinkLayout([block for part in parts for block in part.layout.blocks])
        self._part_ends = np.cumsum([part.layout.size for part in parts])[:-1]
        # With this penalty the relaxation is exact, and the square of a penalty times a gap does not overflow.
        self.exact_penalty = 1e100 if problem.dtype == np.float64 else 1e12
        self._exact_state = RelaxationState(np.zeros(self.layout.size), np.full(self.layout.size, self.exact_penalty))
        self._cached_normals: tuple[tuple[bytes, ...], Matrix] = (), None

    @staticmethod
    def from_problem(problem: HostProblem, x: np.ndarray) -> Relaxation | None:
        """Find the kinks of a problem that can be smoothed, by probes around `x`, and return their relaxation.

        Return None if there are no such kinks, and in two unsupported cases:

        - A stacked function takes only some of the variables.
        - A constraint has `keep_feasible`. Its smoothed form would let the iterates violate it.
        """
        has_partial_functions = any(
            isinstance(function, Stacked) and function.places is not None for function in problem.functions
        )
        must_stay_feasible = problem.constraints is not None and problem.constraints.kept.any()
        if has_partial_functions or must_stay_feasible or not any(map(_may_have_kinks, problem.unstacked_functions)):
            return None

        # Treat a sum of squares as a scalar function if it has that form, whose gradient is cheaper.
        objective = problem.objective
        if isinstance(objective, Squares) and objective.as_scalar is not None:
            problem = dataclasses.replace(problem, objective=Scalar(objective.as_scalar()))
            problem.objective.calls = objective.calls

        with np.errstate(all="ignore"):
            candidates = [_trace_function_kinks(function, problem, x) for function in problem.unstacked_functions]
        parts = [part for part in candidates if part is not None]
        return Relaxation(problem, parts, x) if parts else None

    @property
    def has_hinges(self) -> bool:
        """Whether a `where` is relaxed, because probes have found it continuous."""
        return any(part.program.hinges for part in self._parts)

    def _split_state(self, state: RelaxationState) -> Iterator[tuple[_FunctionWithKinks, RelaxationState]]:
        """Pair each function that has kinks with its own entries of a state."""
        fields = (np.split(np.broadcast_to(a, self.layout.size), self._part_ends) for a in state)
        return zip(self._parts, map(RelaxationState, *fields), strict=True)

    # ---- the relaxed problem -----------------------------------------------------------------------

    @functools.cached_property
    def _relaxed_functions(self) -> dict[Function, Compiled]:
        """The relaxed form of each function with kinks. All states share its code and its sparsity pattern."""
        functions: dict[Function, Compiled] = {
            part.function: part.value_function(_RelaxedFunction if part.function.is_scalar else Compiled)
            for part in self._parts
        }
        for function in functions.values():
            function.is_piecewise = True
            function.detect_sparsity(self._pattern_point)
        return functions

    def relaxed_problem(self, state: RelaxationState) -> HostProblem:
        """Return a copy of the problem with its kinks smoothed, for the slopes and penalties in `state`.

        The copy shares its count of calls with the problem itself, and has no traced form for JAX.
        """
        problem = self.problem

        # Map each function that has kinks to its smoothed form, with its own entries of the state.
        substitutes: dict[Function, Function] = {
            part.function: self._relaxed_functions[part.function].with_data(part.program_parameters(part_state))
            for part, part_state in self._split_state(state)
        }

        objective = copy.copy(problem.objective)
        if isinstance(objective, Squares) and objective.function in substitutes:
            # A new object has no cached factors.
            objective = Squares(objective.function, objective.loss, objective.magnitude)
            objective.calls = problem.objective.calls
        objective.function = _substitute_parts(objective.function, substitutes.get)

        constraints = problem.constraints
        if constraints is not None:
            constraints = dataclasses.replace(
                constraints, function=_substitute_parts(constraints.function, substitutes.get)
            )
        return dataclasses.replace(problem, objective=objective, constraints=constraints, traced=lambda: None)

    def set_stiffness(self, relaxed_problem: HostProblem, state: RelaxationState) -> None:
        """Give a relaxed problem the stiffness of a state with the same slopes and penalties."""
        relaxed_parts = dict(zip(self.problem.unstacked_functions, relaxed_problem.unstacked_functions, strict=True))
        for part, part_state in self._split_state(state):
            function = relaxed_parts[part.function]
            assert isinstance(function, Compiled)
            function.replace_data(part.program_parameters(part_state))

    # ---- gaps and weights --------------------------------------------------------------------------

    def gaps(self, x: np.ndarray, state: RelaxationState | None = None) -> np.ndarray:
        """Return the arguments of all kinks. Inner kinks are exact, or relaxed by a `state`."""
        parts = self._split_state(state or self._exact_state)
        gaps = np.concatenate(
            [
                part.gap_function.with_data(part.program_parameters(part_state)).values_without_derivatives(x)
                for part, part_state in parts
            ]
        )
        return np.clip(gaps, -INFINITY_SUBSTITUTE, INFINITY_SUBSTITUTE)

    def typical_gap_changes(self, x: np.ndarray, lengths: np.ndarray) -> np.ndarray:
        """For each gap, about its change if each variable moves by its length."""
        # the usual step of a difference
        fraction = self.problem.rounding ** (1 / 3)
        gaps = self.gaps(x)
        changes = [np.abs(self.gaps(point) - gaps) for point in draw_nearby_points(self.problem, x, fraction * lengths)]
        return self.layout.max_per_kink(np.nan_to_num(np.fmax.reduce(changes))) / fraction

    def gap_gradients(self, x: np.ndarray, state: RelaxationState, is_selected: np.ndarray) -> Matrix:
        """Return the gradients at `x` of the kinks' arguments (gaps) that the mask `is_selected` selects, as rows.

        Inner kinks are smoothed with the slopes and penalties in `state`. The last result is cached.
        """
        # Most gaps do not depend on the state. So the cache's key holds the gaps at a nearby point, and not the state.
        probe_lengths = rounding_length_scales(x) * self.problem.rounding ** (1 / 3)
        nearby_point = next(draw_nearby_points(self.problem, x, probe_lengths))
        key = x.tobytes(), is_selected.tobytes(), self.gaps(nearby_point, state).tobytes()
        cached_key, cached_normals = self._cached_normals
        if key == cached_key:
            return cached_normals

        # Each function with kinks (a part) contributes the rows of its own entries.
        blocks = []
        selections = np.split(is_selected, self._part_ends)
        for (part, part_state), selection in zip(self._split_state(state), selections, strict=True):
            if selection.any():
                blocks.append(part.gap_function.jacobian_rows(x, selection, part.program_parameters(part_state)))
        normals = stacked(blocks)
        self._cached_normals = key, normals
        return normals

    def offset_gaps(
        self, x: np.ndarray, state: RelaxationState, offsets: np.ndarray, output: str = "gaps"
    ) -> np.ndarray:
        """The "gaps" or "comparison_margins", where the value of each kink is raised by the offset of its entries."""
        parts = zip(self._split_state(state), np.split(offsets, self._part_ends), strict=True)
        return np.concatenate(
            [part.offset_gaps(x, part_state, part_offsets, output) for (part, part_state), part_offsets in parts]
        )

    def kink_weights(
        self, x: np.ndarray, state: RelaxationState, multipliers: np.ndarray, offsets: np.ndarray | None = None
    ) -> np.ndarray:
        """Return the derivative of the Lagrangian at `x` with respect to the value of each kink.

        The result has an entry for each argument of a kink, in the order of `self.layout`. The kinks are smoothed with
        the slopes and penalties in `state`, and their values are first raised by `offsets`, if there are any.
        `multipliers` are those of the constraints.
        """
        if offsets is None:
            offsets = np.zeros(self.layout.size)

        # Collect the derivative of the Lagrangian with respect to each function's outputs. For a sum of squares,
        # `forces` gives it for the residuals.
        objective = self.relaxed_problem(state).objective
        cotangents = [objective.forces(x) if isinstance(objective, Squares) else np.ones(1)]
        if self.problem.constraints is not None:
            function = self.problem.constraints.function
            cotangents += np.split(multipliers, function.part_ends) if isinstance(function, Stacked) else [multipliers]
        cotangent_of = dict(zip(self.problem.unstacked_functions, cotangents, strict=True))

        # Pull these back to the kinks of each function that has some.
        weights = []
        parts = zip(self._split_state(state), np.split(offsets, self._part_ends), strict=True)
        for (part, part_state), part_offsets in parts:
            weights.append(part.kink_weights(x, part_state, cotangent_of[part.function], part_offsets))
        return np.concatenate(weights)

    def distance_to_other_kinks(self, x: np.ndarray, state: RelaxationState) -> float:
        """Estimate the distance from `x` to the nearest kink that this relaxation does not smooth.

        It is 0 if `x` is on such a kink or if one cannot be located, and infinite without any. `state` holds the slopes
        of the smoothed kinks. `nearest_kinks` takes a scalar problem, so each function's outputs are summed.
        """
        relaxed_parts = {part.function: (part, part_state) for part, part_state in self._split_state(state)}
        distance = np.inf
        for function in self.problem.unstacked_functions:
            if function.is_smooth or not isinstance(function, Compiled):
                continue

            # With the relaxed kinks replaced by linear functions, only the others are left to find.
            if function in relaxed_parts:
                part, part_state = relaxed_parts[function]
                program = dataclasses.replace(part.program, is_linear=True)
                summed_outputs = _Sum(_ProgramMethod(program, "values"), part.program_parameters(part_state))
            else:
                summed_outputs = _Sum(_ProgramMethod(function.signature, "call"), function.data)

            kinks = nearest_kinks(
                summed_outputs, x.astype(function.dtype), np.random.default_rng(0), float(np.linalg.norm(x))
            )
            distance = min(distance, 0.0 if kinks.on or kinks.unknown else kinks.clearance)
        return distance


def _substitute_parts(function: Function, substitute: Callable[[Function], Function | None]) -> Function:
    """Replace a function, or each part of a stacked one, by its substitute if it has one."""
    if not isinstance(function, Stacked):
        return substitute(function) or function
    result = copy.copy(function)
    result.parts = [substitute(part) or part for part in function.parts]
    return result
