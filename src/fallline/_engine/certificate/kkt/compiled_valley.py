"""Tell a symmetry from a valley along which variables run away, inside `jit` and `vmap`."""

import jax
import jax.numpy as jnp
from jaxtyping import Array

from ....core.arrays import trees
from ...trust_region.compiled import TracedOracle, TrustRegionState
from ...trust_region.step import Box

__all__ = ["Valley", "descend_valley"]

_EIGENVALUE_ERROR = 10  # in machine epsilons, of a Hessian with a unit diagonal
_MAX_FLAT_EIGENVALUE = 100  # in machine epsilons; along a direction with more curvature a run does not stall
_MAX_BEND = 6  # of the floor in relative terms, which is p(p − 1) if one variable is a power p ≥ −2 of another
_FLOOR_STEPS = 2  # of Newton's method; they remove the slopes that the run has left in curved directions
_NUM_SLOPE_SAMPLES = 6  # Their range is about 2.5 standard deviations.
_MIN_SLOPE = 6  # in such ranges; along a symmetry, the errors that all samples share make up to 4
_MIN_FLAT_SHARE = 0.01  # of a variable's squared axis; less is an error of the eigenvectors
_ZERO_SHARE = 1e-6  # Hardly any entry of a factor has less, unlike the width of a peak that has become a parabola.
_MOVE_LENGTHS = (0.02, 0.04, 0.08) + (0.16,) * 9  # relative; the short ones find a minimum that is near
_NUM_CORRECTIONS = 3  # Newton steps after a move, which leave about the eighth power of its length


def descend_valley(oracle: TracedOracle, box: Box, x: Array, suspects: Array) -> Array:
    """Return the lowest value on a path of predictor and corrector steps from `x`, in the variables `suspects`.

    A predictor goes downhill along the floor, and the correctors return to the floor at right angles to that move. No
    step is tested, so neither the rounding errors of the values nor those of the curvature end the path.
    """

    def advance(carry: tuple[Array, Array], index: Array) -> tuple[tuple[Array, Array], Array]:
        point, move = carry
        num_moves, phase = jnp.divmod(index, _NUM_CORRECTIONS + 1)
        is_predictor = phase == _NUM_CORRECTIONS
        value, gradient = oracle.first_order(point)
        units, hessian = _equilibrate_hessian(oracle, point, suspects, box.is_free(point, gradient))

        # The curvature 1 along the last move keeps a corrector from undoing it.
        scaled_move = jnp.where((units > 0) & ~is_predictor, move / units, 0)
        penalty = jnp.nan_to_num(jnp.outer(scaled_move, scaled_move) / (scaled_move @ scaled_move))
        eigenvalues, eigenvectors = jnp.linalg.eigh(hessian + penalty)
        slopes = jnp.where(units > 0, units * gradient[suspects], 0) @ eigenvectors
        step = -units * (eigenvectors @ (slopes / (jnp.abs(eigenvalues) + _EIGENVALUE_ERROR * oracle.machine_epsilon)))

        # A variable near 0 has the size at which it would about double the value.
        sizes = jnp.abs(point[suspects]) + units * jnp.sqrt(jnp.abs(value))
        stretch = jnp.asarray(_MOVE_LENGTHS, x.dtype)[num_moves] / jnp.nanmax(jnp.abs(step) / sizes)
        step *= jnp.where(is_predictor, stretch, jnp.fmin(stretch, 1))
        point = jnp.clip(point.at[suspects].add(step), box.lower, box.upper)
        return (point, jnp.where(is_predictor, step, move)), value

    indices = jnp.arange((_NUM_CORRECTIONS + 1) * len(_MOVE_LENGTHS))
    _, values = jax.lax.scan(advance, (x, jnp.zeros_like(x[suspects])), indices)
    return jnp.nanmin(values)


def _equilibrate_hessian(oracle: TracedOracle, x: Array, suspects: Array, can_move: Array) -> tuple[Array, Array]:
    """Return the units that give the `suspects` the curvature 1, or 0 if they cannot move, and the Hessian in them."""
    hessian = oracle.hessian(x, suspects)
    curvatures = jnp.where(jnp.broadcast_to(can_move, x.shape)[suspects], jnp.abs(hessian.diagonal()), 0)
    units = jnp.where(curvatures > 0, jax.lax.rsqrt(curvatures), 0)
    return units, jnp.nan_to_num(units[:, None] * hessian * units)


class Valley:
    """The flat directions of the variables with the indices `suspects`, of which `has_grown` is a mask.

    All vectors are in `units` that give the Hessian a unit diagonal. A variable that `is_idle` or held has the unit 0.
    """

    def __init__(
        self, oracle: TracedOracle, state: TrustRegionState, box: Box, suspects: Array, has_grown: Array, is_idle: Array
    ):
        self.oracle, self.box, self.suspects = oracle, box, suspects
        self.has_grown, self.is_idle = has_grown, is_idle[suspects]
        self.x = trees.flatten(state.x)
        can_move = box.is_free(self.x, state.gradient) & ~is_idle
        self.units, scaled_hessian = _equilibrate_hessian(oracle, self.x, suspects, can_move)
        self.eigenvalues, self.eigenvectors = jnp.linalg.eigh(scaled_hessian)

        # A gradient across a bent valley adds a curvature along it, which the floor does not have.
        cross_slope = jnp.max(jnp.where(has_grown, self.units**2 * jnp.abs(state.gradient / self.x)[suspects], 0))
        is_flat = self.eigenvalues <= _MAX_FLAT_EIGENVALUE * oracle.machine_epsilon + _MAX_BEND * cross_slope
        self.projector = (is_flat * self.eigenvectors) @ self.eigenvectors.T
        self.is_loose = self.projector.diagonal() > _MIN_FLAT_SHARE

    def _compute_slopes(self, point: Array) -> Array:
        _, gradient = self.oracle.first_order(jnp.clip(point, self.box.lower, self.box.upper))
        return jnp.where(self.units > 0, self.units * gradient[self.suspects], 0)

    def has_sloping_floor(self, start: Array) -> Array:
        """Return whether the gradient shows a slope along the floor, which may be far too small for the values.

        It is also measured with the other variables back at the `start`, if they are idle or far from their size there.
        A symmetry stays level there, unlike the valley of an amplitude and an offset, which needs a rate near 0.
        """
        eps = self.oracle.machine_epsilon
        resolved_eigenvalues = jnp.where(self.eigenvalues > _EIGENVALUE_ERROR * eps, self.eigenvalues, jnp.inf)

        def measure_slopes(point: Array, index: Array) -> tuple[Array, Array]:
            """Return the next point, and the slopes along the floor with rounding errors that vary by `index`."""
            errors = eps * jax.random.normal(jax.random.key(index), point.shape, point.dtype)
            slopes = self._compute_slopes((1 + errors) * point)
            newton_step = -self.units * (self.eigenvectors @ (slopes @ self.eigenvectors / resolved_eigenvalues))
            return point.at[self.suspects].add((index < _FLOOR_STEPS) * newton_step), self.projector @ slopes

        floor, slopes = jax.lax.scan(measure_slopes, self.x, jnp.arange(_FLOOR_STEPS + _NUM_SLOPE_SAMPLES))
        noise = _MIN_SLOPE * jnp.ptp(slopes[_FLOOR_STEPS:], axis=0)
        is_sloping = jnp.abs(slopes[_FLOOR_STEPS:].mean(0)) > noise

        is_restored = (jnp.abs(jnp.log10(jnp.abs(floor / start))) > 1)[self.suspects] & ~self.is_loose | self.is_idle
        far_point = floor.at[self.suspects].set(jnp.where(is_restored, start[self.suspects], floor[self.suspects]))
        far_slopes = jnp.where(self.projector.diagonal() > _ZERO_SHARE, self._compute_slopes(far_point), 0)
        leakage = _MIN_FLAT_SHARE**0.5 * jnp.linalg.norm(far_slopes)  # A symmetry may move the restored ones a little.
        is_sloping |= jnp.abs(self.projector @ (self.is_loose * far_slopes)) > 2 * noise + leakage
        return jnp.any(self.has_grown & is_sloping)

    def is_growth_needless(self) -> Array:
        """Return whether most directions are flat, or the variables that have not grown can make up for any move.

        The tail of a far peak is such a term beside an offset. Large data leave the grown variables something to fit.
        """
        is_loose = self.has_grown & self.is_loose
        block = jnp.where(is_loose & is_loose[:, None], self.projector, jnp.diag(~is_loose))
        is_mostly_flat = 2 * jnp.rint(self.projector.diagonal() @ (self.units > 0)) > jnp.sum(self.units > 0)
        return is_mostly_flat | (jnp.linalg.eigvalsh(block)[0] > _MIN_FLAT_SHARE)
