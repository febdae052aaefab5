"""`Relaxation`: a problem with kinks such as |z|, smoothed for given slopes and penalties. z is a kink's gap."""

import copy
import dataclasses
import functools
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import jax
import jax.core
import numpy as np
from jaxtyping import Array

from ...core.objectives.problem import Problem
from ...core.tracing._relaxable_kinks import FlatProgram, trace_inlined
from ...core.tracing._relaxed_program import INFINITY_SUBSTITUTE, FlatTrace, Parameters, RelaxedProgram
from ...core.tracing._slope_sets import SubgradientSet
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

_NUM_HINGE_OUTPUTS = 3  # a − b, p and q, for a hinge `where(a > b, p, q)`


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
        return self.n <= MAX_SMALL_PROBLEM_SIZE or self.has_sparse_curvature(x)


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
        cotangent = None if cotangent is None else np.pad(cotangent, (0, self.function.padded_size - len(cotangent)))
        return Parameters(self.function.data, slopes, penalties, stiffness, self.orientations, cotangent)

    @functools.cached_property
    def generic_parameters(self) -> Parameters:
        """Parameters with which every kink has curvature, so that a sparsity pattern holds for all others."""
        centers = self.layout.map_blocks(SubgradientSet.subgradient, np.zeros(self.layout.size))
        return self.program_parameters(RelaxationState(centers, np.full(self.layout.size, 1e-12), 1.0))

    @functools.cached_property
    def gap_function(self) -> Compiled:
        return self.function.derive_function(
            _ProgramMethod(self.program, "gaps"), self.generic_parameters, self.layout.size
        )

    def value_function(self) -> Compiled:
        kind = _RelaxedFunction if self.function.is_scalar else Compiled
        return self.function.derive_substitute(kind, _ProgramMethod(self.program, "values"), self.generic_parameters)

    def _evaluate_with_offsets(
        self, output: str, size: int, x: np.ndarray, parameters: Parameters, offsets: np.ndarray
    ) -> np.ndarray:
        """Return the program's `output` of this `size`, where each kink's value is raised by its entries' offset."""
        is_first = np.diff(self.layout.kink_of_entry, prepend=-1) > 0
        parameters = parameters._replace(offsets=offsets[is_first].astype(self.function.dtype))
        function = self.function.derive_function(_ProgramMethod(self.program, output), parameters, size)
        return function.values_without_derivatives(x)

    def kink_weights(
        self, x: np.ndarray, state: RelaxationState, cotangent: np.ndarray, offsets: np.ndarray
    ) -> np.ndarray:
        """Return the derivative of `cotangent` · outputs with respect to the value of each entry's kink."""
        count = int(self.layout.kink_of_entry[-1]) + 1
        parameters = self.program_parameters(state, cotangent)
        return self._evaluate_with_offsets("kink_weights", count, x, parameters, offsets)[self.layout.kink_of_entry]

    def offset_gaps(self, x: np.ndarray, state: RelaxationState, offsets: np.ndarray, output: str) -> np.ndarray:
        return self._evaluate_with_offsets(output, self.layout.size, x, self.program_parameters(state), offsets)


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
        ahead = problem.clip_to_bounds(x + step)
        behind = problem.clip_to_bounds(x - step)
        yield np.where(np.abs(ahead - x) >= np.abs(behind - x) / 2, ahead, behind)


def _may_have_kinks(function: Function) -> bool:
    """A quick test, which traces nothing."""
    if not isinstance(function, Compiled):
        return False
    return not function.is_smooth or (function.jaxpr is not None and may_contain_norm(function.jaxpr))


@functools.lru_cache(maxsize=32)  # as many problems as keep their compiled code
def _shared_trace(
    signature: ProgramSignature, data: tuple[jax.core.AbstractValue, ...], point: jax.ShapeDtypeStruct
) -> FlatTrace:
    """The shared `FlatTrace` of a compiled function."""
    jaxpr, constants = trace_inlined(signature.call, list(data), point)
    return FlatTrace(FlatProgram(jaxpr), constants)


def _trace_function_kinks(function: Function, problem: HostProblem, x: np.ndarray) -> _FunctionWithKinks | None:
    """Trace a function of the problem, and return it together with the kinks that can be smoothed.

    Return None if the function is not compiled or has no such kinks, or if the kinks would need too much memory. Tests
    of continuity evaluate the function near `x`.
    """
    if not (isinstance(function, Compiled) and _may_have_kinks(function)):
        return None

    # Functions with equal signatures and types share this trace.
    data_types = tuple(map(jax.typeof, function.data))
    point_type = jax.ShapeDtypeStruct((function.n,), function.dtype)
    trace = _shared_trace(function.signature, data_types, point_type)

    # Limit the memory by the total number of the kinks' arguments.
    blocks = [operation.block for operation in trace.program.kink_candidates.values()]
    if sum(block.num_kinks * block.gap_length for block in blocks) > _MAX_GAPS:
        return None

    # A hinge `where(a > b, p, q)` counts as a kink only if it is continuous. Its orientation is +1 if it then equals
    # max(p, q), and −1 if it equals min(p, q).
    orientations_by_hinge = _find_continuous_hinges(function, trace, problem, x) if trace.program.hinges else {}
    relaxed_program = RelaxedProgram(trace, frozenset(orientations_by_hinge))
    if not relaxed_program.kinks:
        return None
    return _FunctionWithKinks(function, relaxed_program, orientations=tuple(orientations_by_hinge.values()))


def _find_continuous_hinges(
    function: Compiled, trace: FlatTrace, problem: HostProblem, x: np.ndarray
) -> dict[int, np.ndarray]:
    """Find the hinges `where(a > b, p, q)` that are continuous, because p − q = c · (a − b) for a constant c.

    The test uses a few points around `x`. Return a dictionary from the index of each continuous hinge in the `trace`
    to the sign of c, with one sign for each entry of the hinge's arrays.
    """
    samples_by_hinge = _sample_hinges(function, trace, problem, x)
    signs_by_hinge = {}
    for index, samples in zip(trace.program.hinges, samples_by_hinge, strict=True):
        a_minus_b, p, q = np.split(samples, _NUM_HINGE_OUTPUTS, axis=1)
        signs = _find_signs_of_multiples(a_minus_b, p, q, eps=problem.machine_epsilon)
        if signs is not None:
            signs_by_hinge[index] = signs.astype(function.dtype)
    return signs_by_hinge


def _sample_hinges(function: Compiled, trace: FlatTrace, problem: HostProblem, x: np.ndarray) -> list[np.ndarray]:
    """Evaluate a − b, p and q of each `where(a > b, p, q)` in the traced function, at a few random points near `x`.

    Return one matrix for each `where`. It has a row for each point, with the three vectors side by side.
    """
    hinges = [trace.program.kink_candidates[index] for index in trace.program.hinges]
    array_sizes = [hinge.block.num_kinks for hinge in hinges]

    compute_hinge_vectors = function.derive_function(
        output=_ProgramMethod(trace, name="hinge_differences"),
        problem=Parameters(function.data),
        size=_NUM_HINGE_OUTPUTS * sum(array_sizes),
    )

    points = draw_nearby_points(problem, x, lengths=_HINGE_STEP * (np.abs(x) + 1))
    samples = np.array([compute_hinge_vectors.values_without_derivatives(point) for point in points])
    split_indices = _NUM_HINGE_OUTPUTS * np.cumsum(array_sizes)[:-1]
    return np.split(samples, split_indices, axis=1)


def _find_signs_of_multiples(
    margins: np.ndarray, if_true: np.ndarray, if_false: np.ndarray, eps: float
) -> np.ndarray | None:
    """Test whether the two branches of `where(a > b, if_true, if_false)` differ by a multiple of a − b.

    `margins` holds a − b. Each array has a row for each sample point, and a column for each element of the `where`. In
    each column, a least-squares fit determines the multiple in

        if_true − if_false = multiple · margins.

    Return the sign of each column's multiple, or None if the residuals exceed the rounding errors. `eps` is the machine
    epsilon.
    """
    # The fitted multiple is numerators / denominators. It has the sign of its numerator.
    numerators = np.sum((if_true - if_false) * margins, axis=0)
    denominators = np.sum(margins**2, axis=0)
    residuals = if_true - if_false - margins * numerators / np.where(denominators > 0, denominators, 1)

    # Half of the digits may cancel in the difference.
    tolerance = eps**0.5 * np.max(np.abs(if_true) + np.abs(if_false), axis=0)
    if not np.all(np.abs(residuals) <= tolerance):
        return None

    # If a multiple is 0, both branches agree and either sign is valid. Use the sign of the sum over all columns.
    is_negative = np.where(numerators != 0, numerators, numerators.sum()) < 0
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
        self._cached_gradients: tuple[tuple[bytes, ...], Matrix] = (), None

    @staticmethod
    def from_problem(problem: HostProblem, x: np.ndarray) -> Relaxation | None:
        """Find the kinks of a problem that can be smoothed, by evaluations near `x`, and return their relaxation.

        Return None if there are no such kinks, or if the problem has a form that is not supported.
        """
        # The iterates could violate a constraint with `keep_feasible` if only its smoothed form were enforced.
        takes_subsets = any(isinstance(f, Stacked) and f.variable_indices is not None for f in problem.functions)
        if takes_subsets or problem.must_stay_feasible:
            return None
        if not any(map(_may_have_kinks, problem.unstacked_functions)):
            return None

        # A sum of squares may also be available as one scalar function, whose gradient is cheaper to compute.
        objective = problem.objective
        if isinstance(objective, Squares) and objective.as_scalar is not None:
            scalar_objective = Scalar(objective.as_scalar(), objective.calls)
            problem = dataclasses.replace(problem, objective=scalar_objective)

        with np.errstate(all="ignore"):
            traced = [_trace_function_kinks(function, problem, x) for function in problem.unstacked_functions]
        functions_with_kinks = [function for function in traced if function is not None]
        return Relaxation(problem, functions_with_kinks, x) if functions_with_kinks else None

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
        functions: dict[Function, Compiled] = {part.function: part.value_function() for part in self._parts}
        for function in functions.values():
            function.has_hessian_jumps = True
            function.detect_sparsity(self._pattern_point)
        return functions

    def relaxed_problem(self, state: RelaxationState) -> HostProblem:
        """Return a copy of the problem with its kinks smoothed, for the subgradients and penalties in `state`.

        The copy shares its count of calls with the problem itself, and has no traced form for JAX.
        """
        problem = self.problem
        smoothed_versions: dict[Function, Function] = {
            part.function: self._relaxed_functions[part.function].with_data(part.program_parameters(part_state))
            for part, part_state in self._split_state(state)
        }

        # A shallow copy of a sum of squares would keep cached factorizations of the original residuals.
        original_objective = problem.objective
        if isinstance(original_objective, Squares) and original_objective.function in smoothed_versions:
            objective = Squares(original_objective.function, original_objective.loss, original_objective.magnitude)
            objective.calls = original_objective.calls
        else:
            objective = copy.copy(original_objective)
        objective.function = _substitute_parts(original_objective.function, smoothed_versions)

        constraints = None
        if problem.constraints is not None:
            function = _substitute_parts(problem.constraints.function, smoothed_versions)
            constraints = dataclasses.replace(problem.constraints, function=function)

        smoothed = dataclasses.replace(problem, objective=objective, constraints=constraints, traced=lambda: None)
        return smoothed if objective.function is original_objective.function else smoothed.with_objective(objective)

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
        fraction = self.problem.machine_epsilon ** (1 / 3)
        gaps = self.gaps(x)
        changes = [np.abs(self.gaps(point) - gaps) for point in draw_nearby_points(self.problem, x, fraction * lengths)]
        return self.layout.max_per_kink(np.nan_to_num(np.fmax.reduce(changes))) / fraction

    def gap_gradients(self, x: np.ndarray, state: RelaxationState, is_selected: np.ndarray) -> Matrix:
        """Return the Jacobian at `x` of the selected arguments of the kinks.

        The mask `is_selected` has an entry for each argument, and the result has a row for each selected one.

        An argument may contain another kink, as in ||x| − 1|. `state` says how such a nested kink is smoothed. The
        last result is cached.
        """
        key = x.tobytes(), is_selected.tobytes(), self._fingerprint_gaps(x, state)
        cached_key, cached_gradients = self._cached_gradients
        if key == cached_key:
            return cached_gradients

        # The vector of all arguments has one part for each function with kinks. Differentiate each part separately.
        row_blocks = []
        masks_by_function = np.split(is_selected, self._part_ends)
        for (function, function_state), mask in zip(self._split_state(state), masks_by_function, strict=True):
            if mask.any():
                parameters = function.program_parameters(function_state)
                row_blocks.append(function.gap_function.jacobian_rows(x, mask, parameters))
        gradients = stacked(row_blocks)
        self._cached_gradients = key, gradients
        return gradients

    def _fingerprint_gaps(self, x: np.ndarray, state: RelaxationState) -> bytes:
        """Return bytes that change with `state` only if the kinks' arguments near `x` change with it.

        The arguments depend on the state only if kinks are nested. So this fingerprint is a better cache key than the
        state. It holds the arguments at one nearby point, which is drawn with a fixed seed.
        """
        difference_step = self.problem.machine_epsilon ** (1 / 3)  # the usual relative step of a central difference
        nearby_point = next(draw_nearby_points(self.problem, x, lengths=rounding_length_scales(x) * difference_step))
        return self.gaps(nearby_point, state).tobytes()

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
        """Return the derivative of the Lagrangian at `x` with respect to each kink's output, such as 3 for 3|z|.

        A kink with several arguments, such as max(a, b), has its derivative repeated for each argument.

        **Arguments:**
        - `state`: says how the kinks are smoothed.
        - `multipliers`: the Lagrange multipliers of the constraints.
        - `offsets`: numbers that are added to the kinks' outputs, so that |z| becomes |z| + offset. The default is 0.
        """
        all_offsets = np.zeros(self.layout.size) if offsets is None else offsets
        offsets_by_function = np.split(all_offsets, self._part_ends)
        cotangents = self._lagrangian_cotangents(x, state, multipliers)

        weights = []
        for index, (function_with_kinks, own_state) in enumerate(self._split_state(state)):
            cotangent = cotangents[function_with_kinks.function]
            weights.append(function_with_kinks.kink_weights(x, own_state, cotangent, offsets_by_function[index]))
        return np.concatenate(weights)

    def _lagrangian_cotangents(
        self, x: np.ndarray, state: RelaxationState, multipliers: np.ndarray
    ) -> dict[Function, np.ndarray]:
        """Map each function of the problem to the derivative of the Lagrangian with respect to that function's outputs.

        The derivatives are taken at `x`, with the kinks smoothed as `state` says.
        """
        objective = self.relaxed_problem(state).objective
        cotangents = [objective.loss_derivatives(x) if isinstance(objective, Squares) else np.ones(1)]

        # For a constraint function, the derivatives are its multipliers.
        constraints = self.problem.constraints
        if constraints is not None and isinstance(constraints.function, Stacked):
            cotangents.extend(np.split(multipliers, constraints.function.part_ends))
        elif constraints is not None:
            cotangents.append(multipliers)
        return dict(zip(self.problem.unstacked_functions, cotangents, strict=True))

    def distance_to_other_kinks(self, x: np.ndarray, state: RelaxationState) -> float:
        """Estimate the distance from `x` to the nearest kink that this relaxation does not smooth.

        The distance is infinite if there is no such kink. It is 0 if the position of some kink is unknown. `state`
        holds the subgradients of the smoothed kinks.
        """
        distance = np.inf
        for function in self.problem.unstacked_functions:
            # Only a function that JAX has compiled can be searched for kinks.
            if function.is_smooth or not isinstance(function, Compiled):
                continue

            # The search for kinks needs a scalar function, so sum the outputs. The smoothed kinks are left out.
            scalar_problem = self._sum_without_smoothed_kinks(function, state)
            kinks = nearest_kinks(
                scalar_problem, x.astype(function.dtype), random=np.random.default_rng(0), size=float(np.linalg.norm(x))
            )

            may_be_on_kink = kinks.operations_at_kink or kinks.unsupported_operations
            nearest_distance = 0.0 if may_be_on_kink else kinks.clearance
            distance = min(distance, nearest_distance)
        return distance

    def _sum_without_smoothed_kinks(self, function: Compiled, state: RelaxationState) -> _Sum:
        """Return the sum of a function's outputs, as a scalar problem that has only the kinks that are not smoothed.

        Each smoothed kink σ(z) is replaced by θ·z, with its subgradient θ from `state`.
        """
        for function_with_kinks, own_state in self._split_state(state):
            if function_with_kinks.function is function:
                linearized_program = dataclasses.replace(function_with_kinks.program, is_linear=True)
                linearized_outputs = _ProgramMethod(linearized_program, name="values")
                return _Sum(output=linearized_outputs, parameters=function_with_kinks.program_parameters(own_state))

        return _Sum(output=_ProgramMethod(function.signature, name="call"), parameters=function.data)


def _substitute_parts(function: Function, substitutes: Mapping[Function, Function]) -> Function:
    """Replace a function, or each part of a stacked one, by its substitute if it has one."""
    if not isinstance(function, Stacked):
        return substitutes.get(function, function)
    result = copy.copy(function)
    result.parts = [substitutes.get(part, part) for part in function.parts]
    return result
