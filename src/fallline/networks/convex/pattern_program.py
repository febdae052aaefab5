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

    `inputs` is X, with a column of ones where units have a bias; `targets` is y; and `penalty` is β.
    `inverse_offset_penalty` is 1/β if the network has an output offset c, and else 0.
    """

    inputs: Float[Array, "n d"]
    targets: Float[Array, " n"]
    penalty: float
    inverse_offset_penalty: Scalar


class Units(NamedTuple):
    """A network in the variables of the programs: the `vectors` v_j, their `signs` h_j, and the `offset` c.

    `steps` is the number of ADMM steps that found it, and `admm_state` their last state, from which a run can be
    resumed.
    """

    vectors: Float[Array, "m d"]
    signs: Float[Array, " m"]
    offset: Scalar
    steps: Count = 0
    admm_state: Split | None = None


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

    There XᵀX is diagonal, with the entries `input_eigenvalues`. ADMM has two copies: the units v_j for the penalty, and
    the margins (2 d_j − 1) ∘ X v_j, which must not be negative.
    """

    data: Program
    scales: Float[Array, " d"]
    input_eigenvalues: Float[Array, " d"]
    signs: Float[Array, " m"]
    loss: str
    has_moving_patterns: bool
    is_whitened: bool

    def make_initial_state(self, network: Units, patterns: Bool[Array | np.ndarray, "m n"], theta: Array) -> Split:
        """Return the initial state of ADMM for a given network.

        ADMM has two blocks of variables, each with a scaled multiplier and a penalty parameter ρ:
        - The weight vectors v_j of the hidden units, whose norms the objective penalizes.
        - Their margins (2 d_j − 1) ∘ X v_j on the inputs X, which must be nonnegative.

        **Arguments:**
        - `patterns`: row j is the activation pattern d_j of unit j.
        - `theta`: the derivatives of the loss at the network's predictions.
        """
        X, _, norm_penalty, _ = self.data

        mean_eigenvalue = jnp.sum(self.input_eigenvalues) / X.shape[1]

        # Choose the initial ρ of the two blocks. The first follows the scale of the inputs.
        unit_rho = _INITIAL_COPY_WEIGHT * mean_eigenvalue
        margin_rho = _INITIAL_CONE_WEIGHT
        margins = jnp.where(patterns, 1, -1) * (network.vectors @ X.T)

        # The loss has the gradient ±Σ_i d_ji θ_i x_i in v_j, with the sign of the unit's output weight.
        whitened_gradient = (self.signs[:, None] * patterns * theta) @ X

        # Start the multipliers of the v_j where they cancel this gradient as far as the norm penalty allows. The
        # columns of X were multiplied by `scales` (whitened), but the penalty applies before that scaling. So convert
        # there and back.
        gradient = whitened_gradient / self.scales
        multipliers = compute_stationary_multipliers(gradient, norm_penalty)
        whitened_multipliers = self.scales * multipliers

        # Besides its variables, ADMM carries the best network so far. No objective value is known yet.
        memory = _Memory(theta, jnp.asarray(patterns), best=network, value=jnp.asarray(jnp.inf))
        return Split(
            copies=(network.vectors, jnp.maximum(margins, 0)),  # the two blocks of variables
            duals=(whitened_multipliers / unit_rho, jnp.zeros_like(margins)),
            penalty_parameters=(unit_rho, margin_rho),
            memory=memory,
        )

    def make_linear_step(self, split: Split) -> LinearStep:
        """Prepare ADMM's first step for the penalty parameters in the state `split`, and return it as a function.

        Unit j has the weight vector v_j and the activation pattern d_j. Its margins on the inputs X are

            m_j = (2 d_j − 1) ∘ X v_j.

        Given anchor points v̄_j and m̄_j, the step minimizes over all v_j

            loss + (ρ₁/2) Σ ‖v_j − v̄_j‖² + (ρ₂/2) Σ ‖m_j − m̄_j‖².
        """
        X, y, _, output_bias_term = self.data  # This term is 1 / penalty if the output has a bias, and else 0.
        copy_weight, cone_weight = split.penalty_parameters  # ρ₁ and ρ₂
        patterns = split.memory.patterns
        signed_patterns = self.signs[:, None] * patterns  # d_j times the sign of the unit's output weight
        sides = jnp.where(patterns, 1.0, -1.0)  # 2 d_j − 1

        # X has been rotated to its principal axes, so XᵀX is diagonal. The two quadratic terms therefore have the
        # diagonal Hessian D = ρ₁I + ρ₂XᵀX.
        diagonal = copy_weight + cone_weight * self.input_eigenvalues

        # Let p be the predictions of the units that minimize the quadratic terms alone. Then the derivatives θ of the
        # loss ℓ at the solution satisfy θ ∈ ∂ℓ(p − kernel θ).
        weighted_input_gram = X / diagonal @ X.T  # X D⁻¹ Xᵀ
        pattern_gram = signed_patterns.T @ signed_patterns  # counts the units active on both of two examples
        kernel = weighted_input_gram * pattern_gram + output_bias_term
        solve_for_theta = make_loss_derivative_solver(self.loss, kernel, y)

        def solve(anchors: Blocks, memory: _Memory) -> tuple[Blocks, _Memory]:
            """Return the new units and their margins. `memory` carries θ from step to step, as the initial guess."""
            anchor_vectors, anchor_margins = anchors

            # Minimize the quadratic terms alone, solve for θ, and correct the units by the gradient of the loss.
            quadratic_minimizer = (copy_weight * anchor_vectors + cone_weight * (sides * anchor_margins) @ X) / diagonal
            p = jnp.sum(signed_patterns * (quadratic_minimizer @ X.T), axis=0)
            theta = solve_for_theta(p, memory.theta)
            vectors = quadratic_minimizer - (signed_patterns * theta) @ X / diagonal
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
        """Finish a round of ADMM steps: evaluate the current network, and record it if it is the best so far.

        The state `split` has two blocks of variables in `copies`: the weight vectors of the hidden units, and their
        margins. A margin is a preactivation, negated where the assumed activation pattern says that the unit is off.
        `split.memory` has the loss's derivatives θ, the assumed patterns, and the best network with its value.

        With `has_moving_patterns`, a new best network also replaces the assumed patterns by its actual patterns.
        """
        X, y, penalty, inverse_bias_penalty = self.data  # The last is 1 / penalty, or 0 if the output has no bias.
        vectors, margins = split.copies
        vector_dual, margin_dual = split.duals
        memory = split.memory

        # Evaluate the true ReLU network. The optimal output bias c solves Σθ + penalty · c = 0.
        preactivations = vectors @ X.T
        output_bias = -inverse_bias_penalty * jnp.sum(memory.theta)
        predictions = self.signs @ jax.nn.relu(preactivations) + output_bias
        total_loss = jnp.sum(evaluate_losses(self.loss, predictions, y))

        # The columns of X were multiplied by `scales`. The penalty applies to the weights for the unscaled inputs.
        unscaled_vectors = self.scales * vectors
        objective_value = total_loss + GroupL2(penalty).value(unscaled_vectors) + penalty / 2 * output_bias**2

        # Of equal values the last one is kept, which is nearer to being stationary.
        is_no_worse = objective_value <= (1 + _ROUNDING_LEVEL) * memory.value
        network = Units(vectors, self.signs, output_bias)
        best_network = jax.tree.map(lambda new, old: jnp.where(is_no_worse, new, old), network, memory.best)

        patterns = memory.patterns
        if self.has_moving_patterns:
            is_nonzero = jnp.any(vectors != 0, axis=1, keepdims=True)
            patterns = jnp.where(is_no_worse & is_nonzero, preactivations >= 0, patterns)

            # Where a unit has switched on or off, its margin restarts at |preactivation| and its multiplier at 0.
            has_changed = patterns != memory.patterns
            margins = jnp.where(has_changed, jnp.abs(preactivations), margins)
            margin_dual = jnp.where(has_changed, 0, margin_dual)

        memory = _Memory(memory.theta, patterns, best_network, jnp.where(is_no_worse, objective_value, memory.value))
        return Split((vectors, margins), (vector_dual, margin_dual), split.penalty_parameters, memory)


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
    """Find the best network whose hidden units have the given activation patterns, by ADMM.

    **Arguments:**
    - `program`: the inputs X, the targets and the penalty.
    - `patterns`: row j says on which examples unit j is active.
    - `start`: the initial network.
    - `theta`: the derivatives of the loss at the initial network's predictions.
    - `steps`: the step number at which ADMM stops.
    - `resumed`: the last state of an earlier run, from which to continue.
    - `moving`: whether the patterns are only a starting point. They are then updated whenever the network improves.
    - `whitened`: whether ADMM works with whitened inputs. This changes its speed, but not the problem.

    Return the best network, together with ADMM's step count and last state.
    """
    # Rotate the inputs to their principal axes, so that XᵀX is diagonal. A rotation preserves the penalized norms.
    X = program.inputs
    eigenvalues, principal_axes = jnp.linalg.eigh(X.T @ X)
    scales = jnp.ones(len(principal_axes))

    # Whitening scales each axis to a mean square of 1. The floor guards against directions that the inputs do not span.
    if whitened:
        scales = jax.lax.rsqrt(jnp.maximum(eigenvalues, _ROUNDING_LEVEL * eigenvalues[-1]) / len(X))
    rotated_inputs = X @ principal_axes * scales

    admm_steps = _PatternProgram(
        data=program._replace(inputs=rotated_inputs),
        scales=scales,
        input_eigenvalues=eigenvalues * scales**2,
        signs=start.signs,
        loss=loss,
        has_moving_patterns=moving,
        is_whitened=whitened,
    )

    rotated_start = start._replace(vectors=start.vectors @ principal_axes / scales)
    final_state = admm(
        make_linear_step=admm_steps.make_linear_step,
        prox=admm_steps.prox,
        start=admm_steps.make_initial_state(rotated_start, patterns, theta),
        steps=steps,
        after_round=admm_steps.finish_round,
        resumed_state=resumed,
    )

    best_network = final_state.memory.best

    original_vectors = best_network.vectors * scales @ principal_axes.T

    return best_network._replace(vectors=original_vectors, steps=final_state.steps, admm_state=final_state)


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
    """Find the best output weights a for fixed hidden units, by ADMM.

    With the features F = max(X unitsᵀ, 0), the output bias c and the penalty β, this is the LASSO

        min ℓ(F a + c, y) + β‖a‖₁ + βc²/2.

    **Arguments:**
    - `units`: a weight vector of norm 1 in each row.
    - `outputs`: the initial output weights a.
    - `theta`: the derivatives θ of the loss ℓ at the initial predictions.
    - `steps`: the step number at which ADMM stops.
    - `resumed`: the last state of an earlier run, from which to continue.

    The result has each unit multiplied by |a_j|, and the signs of the a_j.
    """
    X, y, penalty, inverse_bias_penalty = program  # The last is 1/β, or 0 if the output has no bias.
    features = jax.nn.relu(X @ units.T)
    gram = features @ features.T

    # `admm` works on tuples with an entry for each block of variables. Here the only block is a.
    def make_linear_step(split: Split) -> LinearStep:
        """Factorize ADMM's first step, which reduces to an equation for the loss's derivatives θ."""
        (rho,) = split.penalty_parameters
        solve_for_theta = make_loss_derivative_solver(loss, gram / rho + inverse_bias_penalty, y)

        def solve(anchors: Blocks, theta: Array) -> tuple[Blocks, Array]:
            """Minimize the loss plus ρ/2 ‖a − anchor‖². Return the new a, and the new θ for the next step."""
            (anchor,) = anchors
            theta = solve_for_theta(features @ anchor, theta)
            return (anchor - theta @ features / rho,), theta

        return solve

    def soft_threshold(points: Blocks, rhos: PenaltyWeights) -> Blocks:
        """Take ADMM's second step, the proximal map of β‖a‖₁ with the step size 1/ρ."""
        (point,), (rho,) = points, rhos
        return (L1(penalty)(point, 1 / rho),)

    # ADMM's ρ starts at a small multiple of the mean squared norm of the features.
    initial_rho = _INITIAL_COPY_WEIGHT * jnp.trace(gram) / len(units)

    # At a minimum the multiplier cancels the gradient of the loss, so it starts at −gradient, clipped to ±β. The helper
    # clips the norm of each row, so each entry gets a row of its own.
    gradient_column = (theta @ features)[:, None]
    multiplier_column = compute_stationary_multipliers(gradient_column, penalty)
    initial_dual = multiplier_column[:, 0] / initial_rho

    # ADMM's state holds the variables a, their scaled multipliers, the penalty parameter ρ, and θ.
    start = Split(copies=(outputs,), duals=(initial_dual,), penalty_parameters=(initial_rho,), memory=theta)
    final_state = admm(make_linear_step, soft_threshold, start, steps, resumed_state=resumed)
    (output_weights,) = final_state.copies
    final_theta = final_state.memory

    return Units(
        vectors=jnp.abs(output_weights)[:, None] * units,
        signs=jnp.where(output_weights < 0, -1.0, 1.0),
        offset=-inverse_bias_penalty * jnp.sum(final_theta),  # the optimal output bias c = −Σθ/β
        steps=final_state.steps,
        admm_state=final_state,
    )
