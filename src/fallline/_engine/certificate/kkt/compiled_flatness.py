"""A looser form of `flat_directions.py` for `jit` and `vmap`, where a few Newton steps replace further descents."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from ....core.arrays import trees
from ....core.objectives.constrained import Constrained
from ....core.objectives.problem import Problem
from ....core.tracing.pieces import Pieces
from ....core.tracing.smoothness import find_nonsmooth_operations
from ...flat_directions import COPY_FRACTION, MIN_GROWTH, MIN_TERM_GAIN, MIRROR_FACTOR
from ...problem.functions import MAX_DENSE_VARIABLES
from ...rounding import default_tolerance
from ...runaway_variables import MIN_FLOAT32_GROWTH
from ...trust_region.compiled import TracedOracle, TrustRegionState
from ...trust_region.flat_subspace import model_flat_subspace
from ...trust_region.step import VALUE_ROUNDINGS, Box
from ...wrong_units import MAX_SCALINGS, Ends, Scaling, find_level_scalings, max_decades
from .compiled_valley import Valley, descend_valley

__all__ = ["has_unexplained_flatness"]

_NEAR_PROBE_IN_STEPS = 32.0  # Newton steps; beside a minimum as flat as x¹⁶ the value is higher again after so many
_MIN_FAR_PROBE_IN_STEPS = 4 * _NEAR_PROBE_IN_STEPS  # The far probe lies well beyond the near one.
_FAR_PROBE_DISTANCE = 1e-2  # of a variable's size; far enough for a rise that rounding errors cannot hide
_EXACT_FIT_ERROR = 3  # in machine epsilons, of each term; a line on a large offset can fit a curve within ten
_NUM_DOUBLINGS = 22  # of a probe's distance, from half a variable's size to a million sizes
_MIN_ONSET_RATIO = 1e4  # of the changes at two successive distances; a minimum as flat as x¹⁰ has 1e3
_MIN_STRAY_GROWTH = 100  # A component that the descent has emptied stays nearer to its start.
_INWARD_FRACTION = 0.99  # of a move; all of the flat part would lead to the pole of a function that ignores its scale
_MIN_ASYMPTOTE_STEP = 1e-3  # of a variable's size; Newton's step on e⁻ˣ stays 1, and a run ends before x is 1,000
_STEP_MULTIPLES = (8, 16, 32, 64, 128, 256)  # of that step; the way back from the rounding errors takes a few dozen
_MIN_INWARD_RISE = 1e3  # in tolerances; a minimum rises about equally on both sides
_EDGE_DISTANCE = 30  # in sizes of a variable, which is far beyond the margin between separated classes
_MIN_VALLEY_GAIN = 10  # in tolerances; no Newton step has polished the end of the run
_NUM_NOISE_SAMPLES = 8  # Their range is about three standard deviations.
_SADDLE_DIRECTIONS = 8  # More flat directions are mostly symmetries, and each costs 20 gradients.
_SADDLE_LENGTHS = 10  # each half the one before, down to where x⁴ is near the rounding errors
_SADDLE_RATIOS = (3, 300)  # of the gains at two successive lengths, which fall as x² to x⁸, unlike those on a tail


def has_unexplained_flatness(
    problem: Problem, objective: Problem, state: TrustRegionState, start: Array, box: Box
) -> Array:
    """Return whether a run from the flat `start` has dormant or runaway variables, or ends on a slope or a saddle.

    With constraints, `problem` is the reduced problem of the user's `objective`. Otherwise they are the same.
    """
    end = _EndOfRun(problem, objective, state, start, box)
    has_run_away = end.has_runaway_variables() | end.has_false_edge() | end.is_on_joint_asymptote()
    is_unexplained = end.has_dormant_variables() | end.is_curved_saddle() | end.hides_data_in_rounding()
    has_missed_data = (has_run_away | end.has_variables_in_wrong_units()) & ~end.is_exact_fit
    return is_unexplained | has_missed_data | end.falls_beyond_newton_step() | end.has_stalled()


class _EndOfRun:
    """The flat point `x` at which a run from `start` has ended, and a `model` whose eigenvectors are flat directions.

    The tests that are costly for each variable take only the `suspects`. `curvatures` is the Hessian's diagonal.
    """

    def __init__(self, problem: Problem, objective: Problem, state: TrustRegionState, start: Array, box: Box):
        self.oracle = TracedOracle(problem, state.x)
        self.objective = objective
        self.state = state
        self.start = start
        self.box = box
        self.x = trees.flatten(state.x)
        self.start_sizes = jnp.maximum(jnp.abs(start), 1)
        self.sizes = jnp.maximum(jnp.abs(self.x), 1)
        self.is_free = jnp.broadcast_to(box.is_free(self.x, state.gradient), self.x.shape)
        self.model, self.suspects, self.curvatures = model_flat_subspace(self.oracle, state, self.is_free)
        slopes = box.projected_gradient(self.x, state.gradient)
        self.newton_step = self.model.newton_step(self.model.to_coordinates(slopes / self.model.scale))
        self.step_length = jnp.max(jnp.abs(self.newton_step) / self.sizes)
        self.is_singular = self.model.eigenvalues[0] <= self.model.eigenvalue_error
        self.tolerance = default_tolerance(self.oracle.machine_epsilon)
        self.terms = self.curvatures @ self.x**2

        # A large offset in the data inflates both bounds, so only rounding errors may be left of the residuals.
        rounding_level = (_EXACT_FIT_ERROR * self.oracle.machine_epsilon) ** 2 * self.terms
        self.is_exact_fit = abs(state.value) <= jnp.minimum(self.tolerance**2 * abs(state.first_value), rounding_level)
        self.has_hinges = bool(find_nonsmooth_operations(objective.value, state.x))
        self.first_gradient = trees.flatten(objective.gradient(self.oracle.unflatten(start)))
        self.negligible = self.tolerance * jnp.minimum(jnp.abs(state.value), jnp.abs(state.first_value))
        self.had_no_effect = jnp.abs(self.first_gradient) * self.start_sizes <= self.negligible
        self.has_no_effect = self.curvatures * self.x**2 <= self.negligible
        self.has_lost_effect = self.has_no_effect & ~self.had_no_effect
        self.growths = self.is_free * jnp.abs(self.x) / self.start_sizes

    def _value_within_bounds(self, flat_point: Array) -> Array:
        point = jnp.clip(flat_point, self.box.lower, self.box.upper)
        return self.oracle.problem.value(self.oracle.unflatten(point)).astype(point.dtype)

    def has_dormant_variables(self) -> Array:
        """Return whether flat variables do better elsewhere, or never had an effect but have one farther away."""
        x, value = self.x, self.state.value
        is_flat = (self.curvatures * self.start_sizes**2 <= self.negligible) & ~self.is_exact_fit
        is_dormant = is_flat & self.had_no_effect

        # Behind a weight that has gone to 0 nothing could have an effect, so the flat variables return to the start.
        is_restored = is_flat & self.has_no_effect & (not self.has_hinges)
        origin = jnp.where(is_restored, self.start, x)
        move = jnp.where(is_dormant.any(), is_dormant, is_restored) * self.start_sizes
        num_probes = move.any() * 2 * (_NUM_DOUBLINGS + min(x.size, MAX_DENSE_VARIABLES) - 1)
        level = self._value_within_bounds(origin)
        rounding_error = jnp.finfo(x.dtype).eps * jnp.abs(level)
        min_change = self.tolerance * jnp.abs(level)
        target = value - jnp.where(is_dormant.any(), min_change, MIN_TERM_GAIN * jnp.abs(value))

        def change_at(index: Array) -> Array:
            return self._value_within_bounds(_locate_probe(origin, move, index)[0]) - level

        def wakes_up(index: Array) -> Array:
            """Return whether this probe is lower, or a level ray changes there as suddenly as on the tail of e⁻ˣ."""
            _, doublings = _locate_probe(origin, move, index)
            previous, change = jax.lax.map(change_at, jnp.stack([index - 1, index]))
            was_level = is_dormant.any() & (doublings > 0) & (abs(previous) <= _MIN_ONSET_RATIO * rounding_error)
            is_sudden = was_level & (abs(change) > _MIN_ONSET_RATIO * (abs(previous) + rounding_error))
            return is_sudden | (level + change < target)

        if not self.has_hinges:
            return _holds_for_any(wakes_up, num_probes) | (is_restored.any() & (level < value - min_change))

        # A hinge is a reason if the value can rise behind it, as for a dead ReLU unit but not a dead k-means center.
        can_rise = _holds_for_any(lambda index: change_at(index) > min_change, num_probes)
        return _holds_for_any(lambda index: change_at(index) < -min_change, ~can_rise * num_probes)

    def falls_beyond_newton_step(self) -> Array:
        """Return whether the value is lower at a near and a far multiple of Newton's step, as on x³ or on e⁻ˣ."""
        value = self.state.value
        far_multiple = jnp.maximum(_MIN_FAR_PROBE_IN_STEPS, _FAR_PROBE_DISTANCE / self.step_length)
        multiples = jnp.stack([_NEAR_PROBE_IN_STEPS, far_multiple])
        points = self.x + multiples[:, None] * self.newton_step
        near_gain, far_gain = value - jax.vmap(self._value_within_bounds)(points)
        value_error = VALUE_ROUNDINGS * self.oracle.machine_epsilon * jnp.abs(value)

        # The barrier method stops at its tolerance, where a weight on its way to 0 can still gain a little. A fall that
        # gains twice as much as a straight line would, as beside a saddle, counts however small it is.
        min_gain = self.tolerance * jnp.abs(value) if isinstance(self.objective, Constrained) else 0
        is_accelerating = far_gain * _NEAR_PROBE_IN_STEPS > 2 * near_gain * far_multiple
        return (near_gain > value_error) & (far_gain > value_error) & (is_accelerating | (far_gain > min_gain))

    def has_stalled(self) -> Array:
        """Return whether the value falls along a valley in which the rounding errors have stopped the run."""
        x, value, eps = self.x, self.state.value, self.oracle.machine_epsilon

        # Where a variable goes to 0 with the value, as in x⁴, its rounding error at the start limits the accuracy.
        rounding_level = self.curvatures @ (eps / 2 * jnp.maximum(jnp.abs(x), jnp.abs(self.start))) ** 2
        min_gain = _MIN_VALLEY_GAIN * self.tolerance * jnp.abs(value) + rounding_level

        def falls_beyond_noise(_: Array) -> Array:
            # A small term must move by a rounding error of the large ones, or their sum would be rounded as before.
            moves = jnp.fmin(eps * jnp.sqrt(self.terms / x.size / self.curvatures), eps**0.5 * jnp.abs(x))
            samples = np.random.default_rng(0).uniform(-1, 1, (_NUM_NOISE_SAMPLES, x.size)).astype(x.dtype)
            noise = jnp.ptp(jax.lax.map(self._value_within_bounds, x + samples * moves))
            return descend_valley(self.oracle, self.box, x, self.suspects) < value - min_gain - noise

        is_narrow = self.model.eigenvalues[0] <= self.tolerance * self.model.eigenvalues[-1]
        is_unfinished = ~self.is_exact_fit & (self.model.gain(self.model.gradient_coordinates) > min_gain)
        return _holds_for_any(falls_beyond_noise, 1 * (is_narrow | is_unfinished))

    def hides_data_in_rounding(self) -> Array:
        """Return whether terms cancel whose rounding errors exceed the value at 0, as factors far above the data do."""
        value = jnp.abs(self.state.value)
        rounding_error = self.oracle.machine_epsilon * self.terms

        def has_tiny_data(_: Array) -> Array:  # A homogeneous problem has none, and an exact fit has enough digits.
            data_value = jnp.abs(self._value_within_bounds(jnp.zeros_like(self.x)))
            return (data_value > 0) & (data_value < rounding_error) & (value > self.tolerance * data_value)

        return _holds_for_any(has_tiny_data, 1 * (self.is_singular & (value < rounding_error)))

    def _share_piece(self, first: Array, second: Array) -> Array:
        """Return whether two flat points are known to lie on the same side of each kink."""
        if not self.has_hinges:
            return jnp.bool_(True)

        def find_sides(point: Array) -> Array:
            pieces = Pieces()
            gaps = pieces.gaps(self.objective, self.oracle.unflatten(point))
            return jnp.sign(jnp.concatenate(gaps)) if gaps and not pieces.unlocated_kinks else jnp.array([jnp.nan])

        first_sides, second_sides = jax.lax.map(find_sides, jnp.stack([first, second]))
        return jnp.all(first_sides == second_sides)

    def has_variables_in_wrong_units(self) -> Array:
        """Return whether variables would have an effect only at another order of magnitude."""
        x, state, model = self.x, self.state, self.model
        is_flat = model.eigenvalues <= self.tolerance * model.eigenvalues[-1]
        flat_direction = model.to_step(is_flat * np.random.default_rng(0).standard_normal(is_flat.size).astype(x.dtype))
        ends = Ends(self.start, x, state.value, flat_direction)
        suspect_ends = Ends(self.start[self.suspects], x[self.suspects], state.value, flat_direction[self.suspects])
        is_level = find_level_scalings(suspect_ends, self.first_gradient[self.suspects], state.first_value)
        pairs = self.suspects[jnp.argwhere(is_level, size=MAX_SCALINGS)]

        def is_in_wrong_units(index: Array) -> Array:
            pair, side, keeps_fit = jnp.unravel_index(index, (MAX_SCALINGS, 2, 2))
            scaling = Scaling(pairs[pair, 0], pairs[pair, 1], 1 - 2 * side, keeps_fit == 1)
            probes = jnp.stack(scaling.list_probes(ends, max_decades(x)))
            values = jax.lax.map(self._value_within_bounds, probes)
            return scaling.has_distant_effect(values, ends) & scaling.explains_end(values, ends)

        num_pairs = is_level.sum()
        return _holds_for_any(is_in_wrong_units, (num_pairs <= MAX_SCALINGS) * 4 * num_pairs)

    def has_false_edge(self) -> Array:
        """Return whether a variable has lost its effect by growing, although its limit is no optimum at an edge."""
        x, value = self.x, self.state.value
        is_near_infinity = self.has_lost_effect & (self.growths > MIN_GROWTH)
        is_stray = self.has_lost_effect & (self.growths > _MIN_STRAY_GROWTH) & (not self.has_hinges)

        def falls_beyond_infinity(_: Array) -> Array:  # There the variable has the other sign.
            mirrored = jnp.where(is_near_infinity, MIRROR_FACTOR * x, x)
            return self._value_within_bounds(mirrored) < value - self.negligible

        def can_return_to_start(rank: Array) -> Array:  # The height of a peak outside the data can, unlike an edge.
            index = jnp.argsort(~is_stray)[rank]
            return self._value_within_bounds(x.at[index].set(self.start[index])) <= value + self.negligible

        keeps_falling = _holds_for_any(falls_beyond_infinity, 1 * is_near_infinity.any())
        return keeps_falling | _holds_for_any(can_return_to_start, is_stray.sum())

    def has_runaway_variables(self) -> Array:
        """Return whether variables have grown along a flat valley that is no symmetry."""
        x, state = self.x, self.state
        is_huge = self.growths > MIN_GROWTH
        has_grown = (~self.has_lost_effect & (self.growths > MIN_FLOAT32_GROWTH))[self.suspects]

        def is_no_symmetry(_: Array) -> Array:
            valley = Valley(self.oracle, state, self.box, self.suspects, has_grown, self.has_lost_effect)
            are_several_huge = jnp.sum(valley.is_loose & has_grown & is_huge[self.suspects]) > 1

            # In the rounding errors of a large offset, no probe can tell a symmetry from a valley.
            is_noisy = self.oracle.machine_epsilon * jnp.sqrt(self.terms * jnp.abs(state.value)) > self.negligible
            return valley.has_sloping_floor(self.start) | (are_several_huge & (is_noisy | valley.is_growth_needless()))

        # Along a symmetry, such as that of collinear columns, the terms stay about as large as the data that they fit.
        has_huge_term = self.curvatures * x**2 > MIN_GROWTH**2 * (jnp.abs(state.first_value) + jnp.abs(state.value))
        do_huge_terms_cancel = self.is_singular & (jnp.sum(is_huge & has_huge_term) > 1)
        return do_huge_terms_cancel | _holds_for_any(is_no_symmetry, 1 * has_grown.any())

    def is_on_joint_asymptote(self) -> Array:
        """Return whether the value is level along a move and rises against it, as for one separated class.

        The moves are the part of the point that lies in flat directions, and multiples of Newton's step. If a variable
        can go on alone, the point may be an optimum at the edge of a range, and the result is false.
        """
        x, state, model = self.x, self.state, self.model
        negligible = self.tolerance * jnp.abs(state.value)
        min_rise = _MIN_INWARD_RISE * self.tolerance * (jnp.abs(state.value) + jnp.abs(state.first_value))

        coordinates = model.to_coordinates(model.scale * x)
        flat_part = model.to_step(coordinates * (model.eigenvalues * coordinates**2 <= negligible))
        moves = jnp.stack([flat_part, *(multiple * self.newton_step for multiple in _STEP_MULTIPLES)])

        def change_after(move: Array) -> Array:
            return self._value_within_bounds(x + move) - state.value

        def is_one_sided(index: Array) -> Array:
            move = moves[index]
            is_within_bounds = jnp.all(jnp.clip(x + move, self.box.lower, self.box.upper) == x + move)
            outward, inward = jax.lax.map(change_after, jnp.stack([move, -_INWARD_FRACTION * move]))
            is_smooth = self._share_piece(x + move, x - move)  # A hinge is level on one side too.
            return is_within_bounds & is_smooth & (outward <= negligible) & (inward > min_rise)

        def can_go_alone(index: Array) -> Array:
            move = (jnp.arange(x.size) == index) * _EDGE_DISTANCE * self.sizes
            changes = jax.lax.map(change_after, jnp.stack([move, -move]))
            is_unused = jnp.all(jnp.abs(changes) <= negligible)
            is_no_higher = (changes <= negligible) | ~jnp.isfinite(changes)  # The limit itself may overflow.
            return ~is_unused & jnp.any(is_no_higher)

        is_step_long = self.step_length > _MIN_ASYMPTOTE_STEP
        is_on_asymptote = _holds_for_any(is_one_sided, 1 + is_step_long * len(_STEP_MULTIPLES))
        return is_on_asymptote & ~_holds_for_any(can_go_alone, is_on_asymptote * x.size)

    def is_curved_saddle(self) -> Array:
        """Return whether the value falls as a power on a parabola tangent to a flat direction, as at Peano's saddle.

        Each step along a flat direction is corrected by one Newton step in the curved ones.
        """
        x, state, model, is_free = self.x, self.state, self.model, self.is_free

        # The model's scale hides a variable without curvature, so the directions are compared in the variables' sizes.
        directions = model.eigenvectors.T / model.scale
        norms = jnp.max(jnp.abs(directions) / self.sizes, axis=1)
        curvatures = jnp.where(model.eigenvalues > model.eigenvalue_error, model.eigenvalues / norms**2, 0)
        is_flat = curvatures <= self.tolerance * curvatures.max()
        flattest = jnp.argsort(curvatures)
        lengths = 2.0 ** -jnp.arange(_SADDLE_LENGTHS, dtype=x.dtype)

        def gain_after(move: Array) -> Array:
            """Return by how much the value falls beyond its errors."""
            point = jnp.clip(x + move, self.box.lower, self.box.upper)
            _, gradient = self.oracle.first_order(point)
            point += is_free * model.newton_step(~is_flat * model.to_coordinates(is_free * gradient / model.scale))
            terms = jnp.sum(jnp.abs(model.scale * point)) ** 2 * model.eigenvalues[-1] + jnp.abs(state.first_value)
            error = self.tolerance * jnp.abs(state.value) + VALUE_ROUNDINGS * self.oracle.machine_epsilon * terms
            gain = state.value - self._value_within_bounds(point) - error
            return jnp.where(self._share_piece(x, point), gain, jnp.nan)  # Behind a kink, a dead unit may gain too.

        def falls_as_power(index: Array) -> Array:
            rank, side = jnp.divmod(index, 2)
            direction = (1 - 2 * side) * directions[flattest[rank]] / norms[flattest[rank]]
            gains = jax.lax.map(gain_after, lengths[:, None] * direction)
            far, near = gains[:-1], gains[1:]
            return jnp.any((near > 0) & (far > _SADDLE_RATIOS[0] * near) & (far < _SADDLE_RATIOS[1] * near))

        return _holds_for_any(falls_as_power, 2 * jnp.minimum(is_flat.sum(), _SADDLE_DIRECTIONS))


def _holds_for_any(test: Callable[[Array], Array], count: Array) -> Array:
    """Return whether a test holds for an index below `count`. No index after the first such one is tested."""

    def advance(index: Array) -> Array:  # An index beyond `count` marks a success.
        return jnp.where(test(index), count + 1, index + 1).astype(index.dtype)

    return jax.lax.while_loop(lambda index: index < count, advance, jnp.int32(0)) > count


def _locate_probe(x: Array, move: Array, index: Array) -> tuple[Array, Array]:
    """Return the probe with this index, and how often the distance has doubled on its ray.

    The first rays go along ±`move`. On the others, the moving variables go halfway and nearly all the way to the values
    of other entries, such as a live component's.
    """
    move = move * jnp.linspace(1, 0.5, x.size, dtype=x.dtype)  # Equal moves could cancel.
    side, doublings = jnp.divmod(index, _NUM_DOUBLINGS)
    is_copy = side > 1
    doublings = jnp.where(is_copy, index % 2, doublings)
    way_to_copy = COPY_FRACTION * (move != 0) * (jnp.roll(x, index // 2 - _NUM_DOUBLINGS + 1) - x)
    direction = jnp.where(is_copy, way_to_copy, (1 - 2 * side) * move)
    return x + jnp.ldexp(direction, doublings - 1), doublings
