"""The two convex programs for the best network with one hidden layer of ReLUs, solved by ADMM.

With a fixed activation pattern d_j for each unit, and its sign h_j, the network is linear in v_j = |a_j| u_j:

    min ℓ(Σ_j h_j d_j ∘ X v_j + c, y) + β Σ_j ‖v_j‖ + β/2 c²,   where (2 d_j − 1) ∘ X v_j ≥ 0

With fixed units only the weights a_j behind them are left, and the penalty β Σ_j |a_j|.
"""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float

from ...parts._number_types import Count, Scalar
from ...parts.ellipsoids import shrink_weighted
from ...parts.prox import L1, GroupL2
from .admm import Blocks, LinearStep, PenaltyWeights, Split, admm, size_aware_jit
from .convex_losses import evaluate_losses, make_loss_derivative_solver

__all__ = ["Program", "Units", "compute_stationary_multipliers", "fit_output_weights", "fit_with_fixed_patterns"]

_ROUNDING_LEVEL = 1e-12  # relative differences below it are rounding errors of float64

# ADMM adapts its weights ρ from these: for the copies of the v_j, relative to the inputs' scale, and for the cones.
_INITIAL_COPY_WEIGHT = 1e-3
_INITIAL_CONE_WEIGHT = 0.02


class Program(NamedTuple):
    """The data of a convex program.

    `inputs` is X, with a column of ones where units have a bias; `targets` is y; and `penalty` is β. `freedom` is 1/β
    if the network has an output offset c, and else 0.
    """

    inputs: Float[Array, "n d"]
    targets: Float[Array, " n"]
    penalty: float
    freedom: Scalar


class Units(NamedTuple):
    """A network in the variables of the programs: the `vectors` v_j, their `signs` h_j, and the `offset` c.

    `steps` is the number of ADMM steps that found it, and `split` their last state, from which a run can be resumed.
    """

    vectors: Float[Array, "m d"]
    signs: Float[Array, " m"]
    offset: Scalar
    steps: Count = 0
    split: Split | None = None


def compute_stationary_multipliers(loss_gradient: Array, penalty: Scalar) -> Array:
    """Return the multipliers that balance `loss_gradient` by each unit, clipped to the norm `penalty`.

    At a stationary point they are those of the constraint that ties each unit to its copy.
    """
    norms = jnp.linalg.norm(loss_gradient, axis=-1, keepdims=True)
    return -loss_gradient * jnp.minimum(1, penalty / jnp.where(norms > 0, norms, 1))


class _Memory(NamedTuple):
    """The loss's derivatives θ, the current activation patterns, and the best network so far with its value."""

    theta: Float[Array, " n"]
    patterns: Bool[Array, "m n"]
    best: Units
    value: Array


class _PatternProgram(NamedTuple):
    """The program with fixed patterns, in the principal axes of the inputs, each multiplied by its entry of `scales`.

    There XᵀX is diagonal, with the entries `curvatures`. ADMM has two copies: the units v_j for the penalty, and the
    margins (2 d_j − 1) ∘ X v_j, which must not be negative.
    """

    data: Program
    scales: Float[Array, " d"]
    curvatures: Float[Array, " d"]
    signs: Float[Array, " m"]
    loss: str
    has_moving_patterns: bool
    is_whitened: bool

    def make_initial_state(self, network: Units, patterns: Bool[Array | np.ndarray, "m n"], theta: Array) -> Split:
        """Return the initial state of ADMM for a given network.

        ADMM keeps two copies: the hidden units v_j, which carry the penalty, and their margins (2 d_j − 1) ∘ X v_j,
        which must be nonnegative. The multipliers of the units are chosen as if the network were stationary.

        **Arguments:**
        - `patterns`: row j is the activation pattern d_j of unit j.
        - `theta`: the derivatives of the loss at the network's predictions.
        """
        X = self.data.inputs
        mean_curvature = jnp.sum(self.curvatures) / X.shape[1]
        copy_weight = _INITIAL_COPY_WEIGHT * mean_curvature
        margins = jnp.where(patterns, 1, -1) * (network.vectors @ X.T)

        # The penalty applies in the unwhitened coordinates, and `self.scales` converts to and from them.
        loss_gradient = (self.signs[:, None] * patterns * theta) @ X / self.scales
        unit_dual = self.scales * compute_stationary_multipliers(loss_gradient, self.data.penalty) / copy_weight
        return Split(
            copies=(network.vectors, jnp.maximum(margins, 0)),
            duals=(unit_dual, jnp.zeros_like(margins)),
            weights=(copy_weight, _INITIAL_CONE_WEIGHT),
            memory=_Memory(theta, jnp.asarray(patterns), best=network, value=jnp.asarray(jnp.inf)),
        )

    def make_linear_step(self, split: Split) -> LinearStep:
        """Factorize ADMM's first step for the current weights ρ, and return the function that takes that step.

        The step minimizes the loss plus the weighted squared distances of the units v_j and of their margins (2 d_j −
        1) ∘ X v_j from given targets. Row j of `patterns` is the activation pattern d_j, and `signs` has the sign of
        each unit's output weight. `data.freedom` is 1/β if the output has a bias with the penalty β, and else 0.
        """
        X = self.data.inputs
        copy_weight, cone_weight = split.weights
        patterns = split.memory.patterns
        signed_patterns = self.signs[:, None] * patterns
        sides = jnp.where(patterns, 1.0, -1.0)

        # XᵀX is diagonal here, with the entries `curvatures`, so the distances have a diagonal Hessian. The step then
        # reduces to the equation θ ∈ ∂ℓ(p − kernel θ) for the n derivatives θ of the loss ℓ.
        diagonal = copy_weight + cone_weight * self.curvatures
        kernel = (X / diagonal @ X.T) * (signed_patterns.T @ signed_patterns) + self.data.freedom
        solve_for_theta = make_loss_derivative_solver(self.loss, kernel, self.data.targets)

        def solve(targets: Blocks, memory: _Memory) -> tuple[Blocks, _Memory]:
            """Return the new units and their margins, and the memory with the new θ."""
            target_vectors, target_margins = targets

            # Minimize the distances alone. The predictions p of these units give θ, which then corrects the units.
            loss_free_vectors = (copy_weight * target_vectors + cone_weight * (sides * target_margins) @ X) / diagonal
            predictions = jnp.sum(signed_patterns * (loss_free_vectors @ X.T), axis=0)
            theta = solve_for_theta(predictions, memory.theta)
            vectors = loss_free_vectors - (signed_patterns * theta) @ X / diagonal
            return (vectors, sides * (vectors @ X.T)), memory._replace(theta=theta)

        return solve

    def prox(self, points: Blocks, weights: PenaltyWeights) -> Blocks:
        """Take ADMM's second step: shrink each unit by the penalty, and clip the margins at zero."""
        vectors, margins = points
        penalty = self.data.penalty
        if self.is_whitened:
            vectors = jax.vmap(shrink_weighted, (0, None, None))(vectors, self.scales, penalty / weights[0])
        else:
            vectors = GroupL2(penalty)(vectors, 1 / weights[0])
        return vectors, jnp.maximum(margins, 0)

    def finish_round(self, split: Split) -> Split:
        """Finish a round of ADMM: record the network in the state's memory if it is the best so far.

        With `has_moving_patterns`, the nonzero units of such a network then take on the activation patterns that they
        really have. ADMM's `copies` are the units and their signed margins at each example, and `memory.theta` has the
        derivatives of the loss.
        """
        X, y, penalty, freedom = self.data
        vectors, margins = split.copies
        vector_dual, margin_dual = split.duals
        memory = split.memory

        # Evaluate the true ReLU network. Its optimal output bias is −Σθ/β, and `freedom` is 1/β, or 0 without a bias.
        # `scales` undoes the whitening for the penalty on the norms of the units.
        preactivations = vectors @ X.T
        offset = -freedom * jnp.sum(memory.theta)
        predictions = self.signs @ jax.nn.relu(preactivations) + offset
        total_loss = jnp.sum(evaluate_losses(self.loss, predictions, y))
        value = total_loss + GroupL2(penalty).value(self.scales * vectors) + penalty / 2 * offset**2

        # Of equal values the last one is kept, which is nearer to being stationary.
        is_better = value <= (1 + _ROUNDING_LEVEL) * memory.value
        network = Units(vectors, self.signs, offset)
        best = jax.tree.map(lambda new, old: jnp.where(is_better, new, old), network, memory.best)

        patterns = memory.patterns
        if self.has_moving_patterns:
            is_nonzero = jnp.any(vectors != 0, axis=1, keepdims=True)
            patterns = jnp.where(is_better & is_nonzero, preactivations >= 0, patterns)

            # Where an entry of a pattern flips, restart its margin on the new side, with a zero multiplier.
            has_changed = patterns != memory.patterns
            margins = jnp.where(has_changed, jnp.abs(preactivations), margins)
            margin_dual = jnp.where(has_changed, 0, margin_dual)

        memory = _Memory(memory.theta, patterns, best, jnp.where(is_better, value, memory.value))
        return Split((vectors, margins), (vector_dual, margin_dual), split.weights, memory)


@size_aware_jit("loss", "moving", "whitened")
def fit_with_fixed_patterns(
    program: Program,
    patterns: Bool[Array | np.ndarray, "m n"],
    start: Units,
    theta: Array,
    steps: Count,
    resumed: Split | None = None,
    *,
    loss: str,
    moving: bool,
    whitened: bool = False,
) -> Units:
    """Find the best network whose units have the given activation patterns, by ADMM up to the step `steps`.

    **Arguments:**
    - `start`: the initial units and their signs; `theta`: the derivatives of the loss at their predictions.
    - `resumed`: the last state of an earlier run, from which to go on.
    - `moving`: whether units take on their actual patterns after a round, which leads to a better program.
    - `whitened`: whether the steps are those for whitened inputs. The penalty is weighted to keep the program the same.
    """
    # In the principal axes of the inputs XᵀX is diagonal, and the norms of the units are the same.
    X = program.inputs
    eigenvalues, principal_axes = jnp.linalg.eigh(X.T @ X)
    scales = jnp.ones(len(principal_axes))

    # Scale each axis to a mean square of 1. The floor guards against directions that the inputs do not span.
    if whitened:
        scales = jax.lax.rsqrt(jnp.maximum(eigenvalues, _ROUNDING_LEVEL * eigenvalues[-1]) / len(X))
    rotated_program = _PatternProgram(
        data=program._replace(inputs=X @ principal_axes * scales),
        scales=scales,
        curvatures=eigenvalues * scales**2,
        signs=start.signs,
        loss=loss,
        has_moving_patterns=moving,
        is_whitened=whitened,
    )

    # The units are converted to the rotated and scaled coordinates, and the best network is converted back.
    initial_state = rotated_program.make_initial_state(
        start._replace(vectors=start.vectors @ principal_axes / scales), patterns, theta
    )
    final_state = admm(
        rotated_program.make_linear_step,
        rotated_program.prox,
        initial_state,
        steps,
        rotated_program.finish_round,
        resumed_state=resumed,
    )
    best = final_state.memory.best
    return best._replace(vectors=best.vectors * scales @ principal_axes.T, steps=final_state.taken, split=final_state)


@size_aware_jit("loss")
def fit_output_weights(
    program: Program,
    units: Float[Array | np.ndarray, "m d"],
    outputs: Float[Array, " m"],
    theta: Array,
    steps: Count,
    resumed: Split | None = None,
    *,
    loss: str,
) -> Units:
    """Find the best output weights a for fixed hidden `units` of norm 1, by ADMM up to step number `steps`.

    This is the LASSO min ℓ(F a + c, y) + β‖a‖₁ + βc²/2, with the features F = max(X unitsᵀ, 0). `outputs` are the
    initial weights, and `theta` the derivatives of the loss ℓ at their predictions. `resumed` is the state of an
    earlier run. The result has each unit multiplied by |a_j|, and the signs of the a_j.
    """
    # `freedom` is 1/β if the output has a bias c, and else 0. The optimal c is −freedom Σθ.
    X, y, penalty, freedom = program
    features = jax.nn.relu(X @ units.T)
    gram = features @ features.T

    def prepare(split: Split) -> LinearStep:
        """Factorize ADMM's first step, which reduces to an equation for the loss's derivatives θ."""
        (rho,) = split.weights
        solve_for_theta = make_loss_derivative_solver(loss, gram / rho + freedom, y)

        def solve(targets: Blocks, theta: Array) -> tuple[Blocks, Array]:
            """Minimize the loss plus ρ/2 ‖a − target‖². Return the new a, and the new θ as ADMM's memory."""
            (target,) = targets
            theta = solve_for_theta(features @ target, theta)
            return (target - theta @ features / rho,), theta

        return solve

    def soft_threshold(points: Blocks, weights: PenaltyWeights) -> Blocks:
        """Take ADMM's second step, the proximal map of β‖a‖₁ with the step size 1/ρ."""
        return (L1(penalty)(points[0], 1 / weights[0]),)

    # Start with the scaled multiplier that would balance the loss's gradient at a stationary point.
    initial_rho = _INITIAL_COPY_WEIGHT * jnp.trace(gram) / len(units)
    initial_dual = compute_stationary_multipliers((theta @ features)[:, None], penalty)[:, 0] / initial_rho
    start = Split(copies=(outputs,), duals=(initial_dual,), weights=(initial_rho,), memory=theta)
    final_state = admm(prepare, soft_threshold, start, steps, resumed_state=resumed)

    (outputs,) = final_state.copies
    return Units(
        vectors=jnp.abs(outputs)[:, None] * units,
        signs=jnp.where(outputs < 0, -1.0, 1.0),
        offset=-freedom * jnp.sum(final_state.memory),
        steps=final_state.taken,
        split=final_state,
    )
