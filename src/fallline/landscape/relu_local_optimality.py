"""Local optimality at nondifferentiable points (kinks): an exact test for ReLU networks of any depth.

The point must lie exactly on its kinks. `polish` moves it there, for at most 5,000 parameters.

At a minimum of such a loss many pre-activations z_b are exactly 0. On each side of these kinks the loss is smooth. F is
its piece with every z_b ≤ 0, continued beyond. Let the gradients ∇z_b be linearly independent, and

    ∇F + Σ λ_b ∇z_b = 0,    μ_b = the change of ∂F/∂z_b when unit b is switched on

| paper (one hidden layer)     | here                                                       |
|------------------------------|------------------------------------------------------------|
| boundary points, B_k         | `gap_indices`, among the gaps of `core.tracing.pieces`     |
| s, in the box [s₋, s₊]       | λ_b / μ_b, in [0, 1]                                        |
| flat extreme rays            | kinks with λ_b = 0 or λ_b = μ_b, `flat`                    |

1. If no λ exists, the rest of the gradient is a descent direction. If λ_b < 0, the loss falls toward z_b < 0; if λ_b >
   μ_b, toward z_b > 0. Else it rises to first order across every kink, or is flat on one side.
2. Along the kinks the Hessian of F + Σ λ_b z_b decides, on the directions orthogonal to all ∇z_b.
3. A flat side adds a cone of directions, on which the Hessian of the piece there must be copositive.

Source: C. Yun, S. Sra and A. Jadbabaie, *Efficiently testing local optimality and escaping saddles for ReLU networks*,
ICLR 2019 (arXiv 1809.10858), for one hidden layer; A. Griewank and A. Walther, *First and second order optimality
conditions for piecewise smooth objective functions*, Optimization Methods and Software 2016, for the conditions in any
depth.

Guarantee: exact where the ∇z_b are linearly independent, which is tested at the point. Where they depend on each other,
as for repeated examples, λ is not unique: any with 0 < λ_b < μ_b proves that the loss rises, and without one nothing
is decided.

Departures: step 1 solves for λ instead of a quadratic program for each unit, which is the same where the ∇z_b are
independent, and needs no layers. |z|, max(a, b) and leaky slopes of both orders are kinks of the same kind.

`fallline.certify` calls it. Use it directly for the multipliers of the kinks.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, PyTree, Scalar
from scipy.optimize import linprog

from ..core.arrays import inputs, trees
from ..core.compilation.compiling import jit_with_problem
from ..core.errors import InputError
from ..core.models.tensors import is_torch_module
from ..core.models.torch_problem import TorchProblem
from ..core.objectives.binding import trace_problem
from ..core.objectives.problem import Objective, Problem
from ..core.results._outcome import Outcome
from ..core.tracing.pieces import Kinked, Piece
from ..parts.kinks import nearest_kinks
from ..parts.linalg import row_basis

__all__ = ["KinkConditions", "check_kink_conditions", "relu_local_optimality"]

_RANK_TOLERANCE = 1e-12  # a smaller singular value of the kinks' unit normals may be rounding error
_FLAT_TOLERANCE = 1e-4  # a ratio λ_b/μ_b this close to 0 or 1 counts as equal to it
_NEGLIGIBLE_JUMP = 1e-3  # times the tolerance for slopes; a smaller jump of the gradient does not bend the loss
_PARALLEL_TOLERANCE = 1e-6  # relative distance of a gradient's jump from a multiple of the kink's normal
_RELATIVE_SLOPE_TOLERANCE = 1e-6  # a few orders above the gradients that a converged solver leaves in float64
_SLOPE_ROUNDINGS = 16  # of a variable's terms in the gradient; solving for the multipliers leaves a few
_POINT_ROUNDINGS = 100  # of each variable; a solver that has converged in float64 leaves a few dozen
_NUM_ERROR_PROBES = 3  # In one alone, the errors of two variables may cancel.
_MAX_BALANCING_ROUNDS = 4  # multipliers and limits depend on each other across layers, and settle quickly
_MAX_FLAT_SIDES = 12  # all their combinations are tested, which takes exponential time
_MIN_PADDED_LENGTH = 8

# The error of a slope across a kink is taken as a multiple of the slope that remains along the kinks, plus a floor.
_SLOPE_ERROR_FACTOR = 10
_SLOPE_ERROR_FLOOR = 1e-6  # relative to the tolerance of the slopes


@dataclasses.dataclass(frozen=True, eq=False)
class KinkConditions(Outcome):
    """The first-order conditions at a point that lies on m kinks z_b = 0, with n variables.

    F is the loss's smooth piece where all these z_b ≤ 0. The kinks of units without any weights are left out, since
    the loss does not bend there.

    **Fields:**
    - `multipliers`: λ, of shape `(m,)`. At a minimum they lie between 0 and the `limits` μ.
    - `normals`: the gradients ∇z_b, of shape `(m, n)`.
    - `rest`: the gradient along the kinks, ∇F + Σ λ_b ∇z_b, of shape `(n,)`.
    - `unclear`: why the conditions decide nothing, or "" if they do decide.
    - `descent`: a flat unit vector along which the loss falls to first order, or None.
    - `flat`: pairs of a kink that has a flat side, and whether that is the side z_b > 0.
    - `piece`: the smooth function F + Σ λ_b z_b.
    - `asleep`: an orthonormal basis of the ∇z_b of the units without weights.
    """

    multipliers: Float[np.ndarray, " m"]
    limits: Float[np.ndarray, " m"]
    normals: Float[np.ndarray, "m n"]
    rest: Float[np.ndarray, " n"]
    unclear: str
    descent: Float[np.ndarray, " n"] | None
    flat: tuple[tuple[int, bool], ...]
    piece: Piece = dataclasses.field(repr=False)
    asleep: Float[np.ndarray, "r n"] = dataclasses.field(repr=False)

    def __getstate__(self) -> dict[str, object]:
        return {**vars(self), "piece": None}  # a traced program cannot be stored

    _to_file = __getstate__

    def __str__(self) -> str:
        """Say how many kinks meet at the point, and whether the loss falls or rises across them.

        Each kink has a Lagrange multiplier λ and an upper limit μ. The loss rises on both sides of the kink if 0 < λ <
        μ. At λ = 0 or λ = μ, one side is flat: the loss has slope 0 toward it.
        """
        kink_count = len(self.multipliers)
        if kink_count == 0:
            # `asleep` spans the kinks of units whose weights are all 0. These kinks have no multipliers.
            has_dead_units = len(self.asleep) > 0
            if has_dead_units:
                return "no kink at this point but those of units without weights: the Hessian decides"
            return "no kink at this point: the Hessian decides"

        undecided_reason = self.unclear  # "" if the test is conclusive
        if undecided_reason:
            return f"{kink_count} kinks at this point, but {undecided_reason}"
        if self.descent is not None:
            return f"{kink_count} kinks at this point, and the loss falls to first order: no minimum"

        mu = self.limits
        ratios = self.multipliers / np.where(mu > 0, mu, 1)
        flat_side_count = len(self.flat)
        slope_along_kinks = np.linalg.norm(self.rest)
        return (
            f"{kink_count} kinks at this point, across which the loss rises: λ/μ from {ratios.min():.2g} to "
            f"{ratios.max():.2g}, within [0, 1]; {flat_side_count} flat sides; gradient along the kinks "
            f"{slope_along_kinks:.1e}"
        )


def relu_local_optimality(loss: Problem | Callable[..., Scalar], x: PyTree, *, args: tuple = ()) -> KinkConditions:
    """Test the first-order conditions for a minimum at a point `x` at which the loss may have kinks.

    Each kink through `x` has a Lagrange multiplier λ. Across the kink, the gradient jumps by μ times the kink's normal.
    The loss rises on both sides if 0 < λ < μ. The result lists the μ as `limits`. For a complete test of a minimum, use
    `certify`.

    **Arguments:**
    - `loss`: a function `loss(x, *args) -> scalar`, or a `Problem`.
    - `x`: a pytree of arrays, or a model, in float64. The direction of a PyTorch module has its arrays by name.
    - `args`: further arguments of `loss`.

    **Returns:** a `KinkConditions` with the multipliers, and a descent direction if there is one.

    **Raises:** `InputError` for kinks that cannot be located, and for operations that cannot be split into smooth
    pieces.

    **Example:** At x = 0 this loss has λ = 1 and μ = 3, so there is no descent direction.

    ```pycon
    >>> import jax
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> loss = lambda x: jnp.sum(3 * jax.nn.relu(x) - x)
    >>> with jax.enable_x64():
    ...     conditions = fl.landscape.relu_local_optimality(loss, jnp.zeros(1))
    >>> print(conditions.multipliers, conditions.limits, conditions.descent)
    [1.] [3.] None
    ```
    """
    if is_torch_module(x) and callable(loss):
        in_torch = TorchProblem(x, Objective(loss, args).value)
        with jax.enable_x64(in_torch.model.dtype == np.float64):
            return relu_local_optimality(in_torch.translated(), in_torch.start)

    point, rebuild = inputs.split_parameters(x)
    problem = trace_problem(loss, point, rebuild, args=args)
    point_scale = max(float(trees.norm(point)), 1.0)

    kink_search = nearest_kinks(problem, point, np.random.default_rng(0), point_scale)
    if kink_search.gap_indices is None:
        operations = ", ".join(kink_search.unsupported_operations or kink_search.operations_at_kink)
        expected = "kinks of relu, leaky_relu, abs, maximum or where"
        raise InputError("loss", got=f"one with a kink at x in {operations}", expected=expected)

    loss_scale = max(abs(float(problem.value(point))), 1.0)

    # Use the smaller of the two scales. Otherwise one large parameter, such as a bias, would loosen the tolerance.
    slope_tolerance = _RELATIVE_SLOPE_TOLERANCE * min(point_scale, loss_scale)
    try:
        gradient_errors = _estimate_gradient_errors(problem, point, kink_search.gap_indices)
        return check_kink_conditions(problem, point, kink_search.gap_indices, slope_tolerance, gradient_errors)
    except FloatingPointError:
        raise InputError(
            "loss", got="one with a piece that has no finite gradient at x", expected="smooth pieces"
        ) from None


def _estimate_gradient_errors(problem: Problem, x: PyTree, kink_indices: np.ndarray) -> Float[np.ndarray, " n"]:
    """Measure how much each entry of the gradient changes if the variables move within their errors."""
    kinks = _ActiveKinks(problem, x, kink_indices)
    piece = kinks.build_lagrangian(np.zeros(len(kink_indices)))
    flat_x = np.asarray(trees.flatten(x))
    offsets = np.random.default_rng(0).uniform(-1, 1, (_NUM_ERROR_PROBES, flat_x.size))
    points = flat_x * (1 + _POINT_ROUNDINGS * np.finfo(np.float64).eps * offsets).astype(flat_x.dtype)
    gradients = [_require_finite(_compute_gradient(piece, trees.unflatten(point, x))) for point in points]
    return np.max(np.abs(gradients - kinks.gradient), axis=0)


def _require_finite(derivatives: Array) -> np.ndarray:
    """Return the derivatives in float64 on the host, or raise a `FloatingPointError` if one is not finite."""
    values = np.asarray(derivatives, np.float64)
    if not np.isfinite(values).all():
        raise FloatingPointError
    return values


class _ActiveKinks:
    """The kinks z_b = 0 on which a point lies, and the derivatives of the loss's smooth piece where all z_b ≤ 0."""

    def __init__(self, problem: Problem, x: PyTree, indices: np.ndarray):
        """Differentiate the piece and the pre-activations z_b that have these indices among all of the problem's."""
        self.problem = problem
        self.x = x
        self.indices = indices
        is_positive = np.asarray(_compute_gaps(problem, x)) > 0
        self.is_on_positive_side = is_positive & ~np.isin(np.arange(len(is_positive)), indices)

        # Arrays over the kinks are padded to a power of two, so that few lengths need to be compiled.
        self._padded_length = max(_MIN_PADDED_LENGTH, 1 << len(indices).bit_length())
        gradient, normals = _gradient_and_normals(problem, x, self.is_on_positive_side, self._padded_indices())
        self.gradient = _require_finite(gradient)
        self.normals = _require_finite(normals)[: len(indices)]
        self.scales = np.max(np.abs(self.normals), axis=0, initial=1.0)

    @property
    def scaled_normals(self) -> Float[np.ndarray, "m n"]:
        """The normals in units in which no slope exceeds 1. One huge slope would make them all look parallel."""
        return self.normals / self.scales

    @property
    def normal_lengths(self) -> Float[np.ndarray, " m"]:
        return np.linalg.norm(self.normals, axis=1)

    def _padded_indices(self) -> np.ndarray:
        padded = np.full(self._padded_length, len(self.is_on_positive_side), np.int32)  # this index is that of no kink
        padded[: len(self.indices)] = self.indices
        return padded

    def _pad_multipliers(self, multipliers: np.ndarray) -> np.ndarray:
        padded = np.zeros(self._padded_length, np.dtype(trees.real_dtype(self.x)))
        padded[: len(multipliers)] = multipliers
        return padded

    def restrict_to(self, mask: Bool[np.ndarray, " m"]) -> None:
        """Forget the kinks outside the mask."""
        self.indices = self.indices[mask]
        self.normals = self.normals[mask]

    def solve_for_multipliers(self) -> tuple[Float[np.ndarray, " m"], Float[np.ndarray, " n"]]:
        """Return the λ that minimize ‖g + Σ λ_b ∇z_b‖, and that remaining gradient. It is 0 if rounding explains it."""
        if len(self.indices) == 0:
            return np.zeros(0), self.gradient

        # An exact solution does not depend on the units, unlike one of least squares.
        multipliers, *_ = np.linalg.lstsq(self.scaled_normals.T, -self.gradient / self.scales, rcond=None)
        rest = self.gradient + multipliers @ self.normals
        terms = np.abs(self.gradient) + np.max(np.abs(multipliers)) * np.abs(self.normals).sum(axis=0)
        if np.all(np.abs(rest) <= _SLOPE_ROUNDINGS * np.finfo(np.float64).eps * terms):
            return multipliers, np.zeros_like(rest)

        multipliers, *_ = np.linalg.lstsq(self.normals.T, -self.gradient, rcond=None)
        return multipliers, self.gradient + multipliers @ self.normals

    def compute_gradient_jumps(self, multipliers: np.ndarray) -> Float[np.ndarray, "m n"]:
        """Compute how the gradient jumps across each kink. Kinks in later layers contribute by their multipliers."""
        padded = self._pad_multipliers(multipliers)
        jumps = _gradient_jumps(self.problem, self.x, self.is_on_positive_side, self._padded_indices(), padded)
        return _require_finite(jumps)[: len(multipliers)]

    def compute_multiplier_limits(self, jumps: Float[np.ndarray, "m n"]) -> Float[np.ndarray, " m"]:
        """Express each jump of the gradient as a multiple μ_b of the kink's normal."""
        lengths = self.normal_lengths
        return np.sum(jumps * self.normals, axis=1) / np.where(lengths > 0, lengths, 1) ** 2

    def build_lagrangian(self, multipliers: np.ndarray) -> Piece:
        """Build the smooth piece plus Σ λ_b z_b."""
        return Piece(self.problem, self.is_on_positive_side, self._padded_indices(), self._pad_multipliers(multipliers))


def check_kink_conditions(
    problem: Problem, x: PyTree, kink_indices: np.ndarray, zero: float, gradient_errors: np.ndarray | float = 0.0
) -> KinkConditions:
    """Compute and test the first-order conditions for a minimum at a point `x` that lies on kinks.

    A kink is a surface z_b = 0 of a pre-activation z_b. Let g be the gradient of the smooth piece of the loss on which
    all z_b ≤ 0. The multipliers λ minimize

        ‖g + Σ λ_b ∇z_b‖.

    Across a kink, the gradient jumps by a vector. For a continuous loss this vector is μ_b ∇z_b, with a number μ_b. The
    loss rises on both sides if λ_b lies between 0 and μ_b.

    **Arguments:**
    - `kink_indices`: the kinks through `x`.
    - `zero`: the tolerance up to which a slope counts as zero.
    - `gradient_errors`: for each variable, a slope that the error of the point explains.

    **Raises:** `FloatingPointError` if a smooth piece has no finite gradient at `x`, as √z at z = 0.
    """
    slope_tolerance = zero

    # 1. Solve for λ by least squares, and measure the jump vectors. `kinks.gradient` is g, and `kinks.normals` has the
    # ∇z_b as rows.
    kinks = _ActiveKinks(problem, x, kink_indices)
    multipliers, gradient_along_kinks = kinks.solve_for_multipliers()
    is_explained = np.abs(gradient_along_kinks) <= gradient_errors
    if np.linalg.norm(gradient_along_kinks[~is_explained]) <= slope_tolerance:
        gradient_along_kinks = np.where(is_explained, 0, gradient_along_kinks)
    jump_vectors = kinks.compute_gradient_jumps(multipliers)

    # 2. Find the kinks of dead units, whose weights are all 0. The loss does not bend at these kinks.
    independent_kink_count = len(row_basis(kinks.scaled_normals, _RANK_TOLERANCE))
    is_dead_kink = _find_dead_kinks(kinks, multipliers, jump_vectors, independent_kink_count, slope_tolerance)
    dead_normal_basis = row_basis(kinks.normals[is_dead_kink], _RANK_TOLERANCE)
    if is_dead_kink.any():
        # Count only the normals that are also independent of the dead normals.
        kinks.restrict_to(~is_dead_kink)
        jump_vectors = jump_vectors[~is_dead_kink]
        multipliers = multipliers[~is_dead_kink]
        independent_kink_count = _count_added_dimensions(kinks.scaled_normals, dead_normal_basis / kinks.scales)

    # 3. With dependent normals, λ is not unique. Any solution with 0 < λ < μ proves that the loss rises across all
    # kinks, so search for one.
    has_interior_multipliers = False
    if independent_kink_count < len(multipliers) and np.linalg.norm(gradient_along_kinks) <= slope_tolerance:
        multipliers, jump_vectors, has_interior_multipliers = _balance_multipliers(kinks, multipliers, jump_vectors)

    # 4. Look for a descent direction, along the kinks or across one of them.
    verdict = _judge_first_order(
        kinks,
        multipliers,
        jump_vectors,
        gradient_along_kinks,
        independent_kink_count,
        has_interior_multipliers,
        slope_tolerance,
    )

    # Each μ_b is the coefficient of ∇z_b in its jump vector.
    mu = kinks.compute_multiplier_limits(jump_vectors)
    return KinkConditions(
        multipliers=multipliers,
        limits=mu,
        normals=kinks.normals,
        rest=gradient_along_kinks,
        unclear=verdict.undecided_reason,  # "" if the test is conclusive
        descent=verdict.descent_direction,
        flat=verdict.flat_sides,  # the sides of kinks toward which the slope is 0
        piece=kinks.build_lagrangian(multipliers),
        asleep=dead_normal_basis,
    )


def _count_added_dimensions(rows: np.ndarray, basis: np.ndarray) -> int:
    """Count the dimensions that `rows` add to the span of the independent rows of `basis`."""
    joint_rank = len(row_basis(np.concatenate([rows, basis]), _RANK_TOLERANCE))
    return joint_rank - len(basis)


def _find_dead_kinks(
    kinks: _ActiveKinks, multipliers: np.ndarray, jumps: np.ndarray, rank: int, tolerance: float
) -> np.ndarray:
    """Mark the kinks that belong to units without any weights.

    Such kinks have linearly dependent normals, no jump of the gradient, and a multiplier of 0. `rank` is the rank of
    all normals. Slopes up to `tolerance` count as 0.
    """
    kink_count = len(multipliers)
    if rank >= kink_count:
        return np.zeros(kink_count, bool)
    has_no_jump = np.linalg.norm(jumps, axis=1) <= _NEGLIGIBLE_JUMP * tolerance
    has_no_multiplier = np.abs(multipliers) * kinks.normal_lengths <= tolerance
    return has_no_jump & has_no_multiplier


class _FirstOrderVerdict(NamedTuple):
    """Why nothing is decided, or a descent direction, or else the sides on which the loss is flat to first order."""

    undecided_reason: str = ""
    descent_direction: np.ndarray | None = None
    flat_sides: tuple[tuple[int, bool], ...] = ()


def _judge_first_order(
    kinks: _ActiveKinks,
    multipliers: np.ndarray,
    jumps: np.ndarray,
    gradient_along_kinks: np.ndarray,
    rank: int,
    has_interior_multipliers: bool,
    tolerance: float,
) -> _FirstOrderVerdict:
    """Decide whether the loss has a descent direction to first order, along the kinks or across one of them.

    Across a kink, the gradient jumps by μ times the normal. The loss rises on both sides if the multiplier of the kink
    lies between 0 and μ.

    **Arguments:**
    - `jumps`: the jump of the gradient across each kink.
    - `rank`: the rank of the kinks' normals.
    - `has_interior_multipliers`: whether all multipliers lie strictly between 0 and μ. This matters only if the
      normals are dependent.
    - `tolerance`: slopes up to this size count as 0.

    The verdict holds a unit descent direction, or a reason why nothing can be decided, or the sides of kinks on which
    the loss is flat to first order.

    A reason continues the text "N kinks at this point, but …", so "them" means the kinks. An empty reason means that
    the test is conclusive.
    """
    slope_along_kinks = float(np.linalg.norm(gradient_along_kinks))
    if slope_along_kinks > tolerance:
        return _FirstOrderVerdict(descent_direction=-gradient_along_kinks / slope_along_kinks)

    # Across a continuous kink the gradient can only jump along the normal. Any other jump shows a discontinuity.
    mu = kinks.compute_multiplier_limits(jumps)
    tangential_jumps = np.linalg.norm(jumps - mu[:, None] * kinks.normals, axis=1)
    if (tangential_jumps > _PARALLEL_TOLERANCE * np.linalg.norm(jumps, axis=1) + tolerance).any():
        return _FirstOrderVerdict(
            undecided_reason="one of them is more than a bend: the objective or its gradient jumps there"
        )

    # Dependent normals leave the multipliers undetermined, so multipliers outside [0, μ] prove nothing.
    kink_count = len(multipliers)
    are_dependent = rank < kink_count
    if are_dependent and not has_interior_multipliers:
        undecided_reason = (
            f"the gradients of the {kink_count} pre-activations there have rank {rank}: they depend on each other"
        )
        return _FirstOrderVerdict(undecided_reason=undecided_reason)

    descent = _find_descent_across_kink(kinks, multipliers, mu, tolerance)
    if descent is not None:
        return _FirstOrderVerdict(descent_direction=descent)

    # Estimate the error of the slopes across the kinks. It grows with the leftover slope along the kinks, which makes
    # the multipliers inexact. It is at least a fixed multiple of the tolerance.
    slope_error = _SLOPE_ERROR_FACTOR * slope_along_kinks + _SLOPE_ERROR_FLOOR * tolerance
    flat_sides = _find_flat_sides(kinks, multipliers, mu, slope_error=slope_error)
    undecided_reason = ""
    if flat_sides and are_dependent:
        undecided_reason = (
            f"the loss is flat on a side of {len(flat_sides)} of them, while their gradients depend on each other"
        )
    elif len(flat_sides) > _MAX_FLAT_SIDES:
        undecided_reason = (
            f"there are {len(flat_sides)} flat sides, of which at most {_MAX_FLAT_SIDES} can be tested together"
        )
    return _FirstOrderVerdict(undecided_reason=undecided_reason, flat_sides=flat_sides)


def _find_descent_across_kink(
    kinks: _ActiveKinks, multipliers: np.ndarray, multiplier_limits: np.ndarray, tolerance: float
) -> np.ndarray | None:
    """Find the unit vector that leaves only the kink across which the loss falls fastest, if it falls across any."""
    fall_on_negative_side = -multipliers
    fall_on_positive_side = multipliers - multiplier_limits
    fall_rates = np.maximum(fall_on_negative_side, fall_on_positive_side) * kinks.normal_lengths
    if len(fall_rates) == 0 or not fall_rates.max() > tolerance:
        return None
    steepest = int(np.argmax(fall_rates))
    side = 1 if fall_on_positive_side[steepest] > fall_on_negative_side[steepest] else -1
    direction = side * np.linalg.pinv(kinks.scaled_normals)[:, steepest] / kinks.scales
    return direction / np.linalg.norm(direction)


def _find_flat_sides(
    kinks: _ActiveKinks, multipliers: np.ndarray, multiplier_limits: np.ndarray, slope_error: float
) -> tuple[tuple[int, bool], ...]:
    """List the pairs (kink, whether its side is the positive one) where a multiplier is at 0 or at its limit."""
    lengths = kinks.normal_lengths
    tolerances = np.maximum(
        _FLAT_TOLERANCE * np.abs(multiplier_limits), slope_error / np.where(lengths > 0, lengths, 1)
    )
    negative_sides = [(int(kink), False) for kink in np.flatnonzero(multipliers <= tolerances)]
    positive_sides = [(int(kink), True) for kink in np.flatnonzero(multipliers >= multiplier_limits - tolerances)]
    return (*negative_sides, *positive_sides)


def _balance_multipliers(
    kinks: _ActiveKinks, multipliers: np.ndarray, jumps: np.ndarray
) -> tuple[np.ndarray, np.ndarray, bool]:
    """Search for equivalent multipliers of dependent kinks that lie strictly between 0 and their limits.

    The limits come from the gradient's jumps, which in turn depend on the multipliers, so both are updated a few times.
    Return the multipliers (the old ones after a failure), the last jumps, and whether the search succeeded.
    """
    for _ in range(_MAX_BALANCING_ROUNDS):
        limits = kinks.compute_multiplier_limits(jumps)
        candidate = _most_interior_multipliers(kinks.scaled_normals, limits, multipliers)
        if candidate is None:
            break
        jumps = kinks.compute_gradient_jumps(candidate)
        limits = kinks.compute_multiplier_limits(jumps)
        is_interior = (candidate > _FLAT_TOLERANCE * limits) & (candidate < (1 - _FLAT_TOLERANCE) * limits)
        if is_interior.all():
            return candidate, jumps, True
    return multipliers, jumps, False


def _most_interior_multipliers(
    normals: Float[np.ndarray, "m n"], multiplier_limits: Float[np.ndarray, " m"], multipliers: Float[np.ndarray, " m"]
) -> Float[np.ndarray, " m"] | None:
    """Find the multipliers λ that lie deepest inside [0, limits], among those with the same sum Σ λ_b normal_b.

    A linear program in (λ, t) maximizes t subject to t · limits ≤ λ ≤ (1 − t) · limits. Return None if it fails, or if
    no multipliers lie strictly inside.
    """
    kink_count = len(multiplier_limits)

    # The equations keep the sum fixed. Projecting them on a basis of the normals makes them independent.
    basis = row_basis(normals, _RANK_TOLERANCE)
    equations = np.column_stack([basis @ normals.T, np.zeros(len(basis))])  # The last column belongs to t.

    # The inequalities are −λ + t · limits ≤ 0 and λ + t · limits ≤ limits.
    identity = np.eye(kink_count)
    limit_column = multiplier_limits[:, None]
    solution = linprog(
        c=-np.eye(kink_count + 1)[-1],  # minimize −t
        A_ub=np.block([[-identity, limit_column], [identity, limit_column]]),
        b_ub=np.concatenate([np.zeros(kink_count), multiplier_limits]),
        A_eq=equations,
        b_eq=equations[:, :-1] @ multipliers,
        bounds=[(None, None)] * kink_count + [(0, 0.5)],
    )
    if solution.status != 0:
        return None
    interior_multipliers, t = solution.x[:-1], solution.x[-1]
    return interior_multipliers if t > _FLAT_TOLERANCE else None


@jit_with_problem
def _compute_gaps(problem: Problem, x: PyTree) -> Array:
    return Kinked.of(problem).gaps(x)


@jit_with_problem
def _compute_gradient(problem: Problem, x: PyTree) -> Array:
    return trees.flatten(problem.gradient(x))


@jit_with_problem
def _gradient_and_normals(problem: Problem, x: PyTree, sides: Array, indices: Array) -> tuple[Array, Array]:
    """Compute the gradient of the smooth piece with these sides, and those of the pre-activations at `indices`."""
    return Piece(problem, sides, indices, jnp.zeros(indices.shape, trees.real_dtype(x))).slopes(x)


@jit_with_problem
def _gradient_jumps(problem: Problem, x: PyTree, sides: Array, indices: Array, multipliers: Array) -> Array:
    """Compute for each kink how the gradient changes when that kink is switched to its positive side."""
    piece = Piece(problem, sides, indices, multipliers)
    return piece.switched(x, jnp.arange(len(sides))) - trees.flatten(piece.gradient(x))
