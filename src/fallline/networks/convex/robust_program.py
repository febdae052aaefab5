"""The convex program for the best network when every input may change by w with |w_i| ≤ r_i, solved by ADMM.

No unit may change its side for any of these inputs. Then the network is linear around each example x_k, with the
coefficients c_k = Σ_j h_j d_jk v_j, and the worst prediction is known:

    min Σ_k max_{|w| ≤ r} ℓ(c_kᵀ(x_k + w) + c, y_k) + β Σ_j ‖v_j‖ + β/2 c²,   where (2 d_jk − 1) x_kᵀv_j ≥ rᵀ|v_j|
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy.linalg import cho_factor, cho_solve
from jaxtyping import Array, Bool, Float

from ...parts._number_types import Count, Scalar
from .admm import Blocks, LinearStep, PenaltyWeights, Split, admm, size_aware_jit
from .pattern_program import Program, Units, compute_stationary_multipliers

__all__ = ["fit_robust_network"]

# ADMM adapts its weights ρ from these: for the copies of the units, and for those of their products with the data.
_INITIAL_COPY_WEIGHT = 1e-3
_INITIAL_PRODUCT_WEIGHT = 0.02
_NUM_BISECTIONS = 30  # they give nine digits


@size_aware_jit("loss")
def fit_robust_network(
    program: Program,
    radius: Float[Array | np.ndarray, " d"],
    patterns: Bool[Array | np.ndarray, "m n"],
    start: Units,
    theta: Array,
    steps: Count,
    resumed: Split | None = None,
    *,
    loss: str,
) -> Units:
    """Find the network with the given activation patterns that has the least worst-case loss, by ADMM.

    ADMM has four blocks of variables: the weight vectors of the hidden units, their margins at each example, the
    predictions f(x), and the gradients ∇f(x) at the examples. A margin is a preactivation, negated where the pattern
    says that the unit is inactive.

    **Arguments:**
    - `program`: the inputs, the targets, and the coefficient `penalty` of the weight norms.
    - `radius`: input i may change by at most `radius[i]`.
    - `patterns`: row j says on which examples unit j is active.
    - `start`: the initial network. The signs of its output weights, `start.signs`, stay fixed.
    - `theta`: the derivatives θ of the loss at the initial network's predictions.
    - `steps`: the step number at which ADMM stops.
    - `resumed`: the last state of an earlier run, from which to continue.

    Return the network, with ADMM's step count and last state attached for resuming.
    """
    _, y, penalty, inverse_bias_penalty = program  # The last is 1 / penalty, or 0 if the output has no bias.
    linear_step = _LinearStep.from_patterns(program, patterns, start.signs)

    def prox(points: Blocks, rhos: PenaltyWeights) -> Blocks:
        """Take ADMM's second step, given the point and the penalty parameter ρ of each block."""
        vectors, margins, predictions, input_gradients = points

        # The first two blocks carry the norm penalty and the pattern constraints. The last two blocks carry the loss.
        vectors, margins = _prox_penalty_in_cones(vectors, margins, penalty, radius, rhos[:2])
        predictions, input_gradients = _prox_worst_loss(predictions, input_gradients, y, radius, rhos[2:], loss)
        return vectors, margins, predictions, input_gradients

    initial_state = _make_initial_state(linear_step, start, theta)
    final_state = admm(linear_step.make_step_function, prox, initial_state, steps, resumed_state=resumed)

    final_vectors = final_state.copies[0]
    final_theta = final_state.memory

    # The optimal output bias c satisfies Σθ + penalty · c = 0.
    output_bias = -inverse_bias_penalty * jnp.sum(final_theta)
    return Units(final_vectors, start.signs, output_bias, steps=final_state.steps, admm_state=final_state)


def _make_initial_state(linear_step: _LinearStep, network: Units, loss_derivatives: Array) -> Split:
    """Return ADMM's initial variables, scaled multipliers and penalty parameters ρ for a given network.

    The four blocks are the units' weight vectors, their margins, the predictions f(x), and the gradients ∇f(x). A
    margin is a preactivation, negated where the unit is inactive.
    """
    X, y, norm_coefficient, _ = linear_step.program
    signed_patterns = linear_step.signed_patterns  # each unit's pattern times the sign of its output weight

    margins = linear_step.activity_signs * (network.vectors @ X.T)
    input_gradients = signed_patterns.T @ network.vectors
    predictions = jnp.sum(input_gradients * X, axis=1) + network.offset
    variables = (network.vectors, jnp.maximum(margins, 0), predictions, input_gradients)

    # The mean eigenvalue of XᵀX adapts two of the ρ to the scale of the inputs. `_INITIAL_COPY_WEIGHT` is for the
    # weight vectors themselves, and `_INITIAL_PRODUCT_WEIGHT` is for their products with the inputs or the patterns.
    mean_eigenvalue = jnp.sum(linear_step.input_eigenvalues) / X.shape[1]
    vector_rho = _INITIAL_COPY_WEIGHT * mean_eigenvalue
    margin_rho = _INITIAL_PRODUCT_WEIGHT
    prediction_rho = 1.0
    gradient_rho = _INITIAL_PRODUCT_WEIGHT * mean_eigenvalue / len(y)

    # At a minimum, the multipliers of the units cancel the gradient of the loss. All other multipliers start at 0.
    loss_gradient = (signed_patterns * loss_derivatives) @ X
    vector_dual = compute_stationary_multipliers(loss_gradient, norm_coefficient) / vector_rho
    zero_duals = [jnp.zeros_like(block) for block in variables[1:]]

    return Split(
        copies=variables,
        duals=(vector_dual, *zero_duals),
        penalty_parameters=(vector_rho, margin_rho, prediction_rho, gradient_rho),
        memory=loss_derivatives,
    )


class _LinearStep(NamedTuple):
    """ADMM's first step, a least squares problem in the units, with the eigendecompositions that make it cheap.

    `signed_patterns` S has the pattern of each unit times its sign, and `activity_signs` is +1 where a unit is active
    and else −1. The eigenvalues and axes are those of XᵀX for the inputs X, and of SSᵀ.
    """

    program: Program
    signed_patterns: Float[Array, "m n"]
    activity_signs: Float[Array, "m n"]
    input_eigenvalues: Float[Array, " d"]
    input_axes: Float[Array, "d d"]
    pattern_eigenvalues: Float[Array, " m"]
    pattern_axes: Float[Array, "m m"]
    rotated_inputs: Float[Array, "n d"]
    rotated_patterns: Float[Array, "m n"]

    @staticmethod
    def from_patterns(
        program: Program, patterns: Bool[Array | np.ndarray, "m n"], signs: Float[Array, " m"]
    ) -> _LinearStep:
        """Compute the eigendecompositions of XᵀX and SSᵀ, which make ADMM's least squares step cheap for any weights.

        X are the program's inputs. Row j of S is the activation pattern of unit j times `signs[j]`, the sign of its
        output weight. X and S are also stored in the bases of these eigenvectors.
        """
        X = program.inputs
        signed_patterns = signs[:, None] * patterns
        input_eigenvalues, input_axes = jnp.linalg.eigh(X.T @ X)
        pattern_eigenvalues, pattern_axes = jnp.linalg.eigh(signed_patterns @ signed_patterns.T)
        return _LinearStep(
            program=program,
            signed_patterns=signed_patterns,
            activity_signs=jnp.where(patterns, 1.0, -1.0),
            input_eigenvalues=input_eigenvalues,
            input_axes=input_axes,
            pattern_eigenvalues=pattern_eigenvalues,
            pattern_axes=pattern_axes,
            rotated_inputs=X @ input_axes,
            rotated_patterns=pattern_axes.T @ signed_patterns,
        )

    def make_step_function(self, split: Split) -> LinearStep:
        """Prepare ADMM's first step for the penalty parameters in the state `split`, and return it as a function.

        Row j of V is the weight vector of hidden unit j, and X has the inputs. Row j of S is that unit's activation
        pattern times the sign of its output weight. The step fits four linear functions of V to given targets, by least
        squares with one penalty parameter as the weight of each function:

        - V itself.
        - The margins, which are the entries of V Xᵀ, negated where a unit is inactive.
        - The predictions, which are the column sums of S ∘ (V Xᵀ) plus the output bias.
        - The gradients SᵀV of the predictions by the inputs.

        Let H be the Hessian of this least-squares problem without the term for the predictions. H is diagonal in the
        eigenvectors of SSᵀ and XᵀX. Woodbury's identity adds the predictions, through one multiplier θ for each
        example.
        """
        X, y, _, inverse_offset_penalty = self.program
        S = self.signed_patterns

        # These are ADMM's penalty parameters ρ, one for each of the four functions.
        vector_weight, margin_weight, prediction_weight, gradient_weight = split.penalty_parameters

        # Compute the eigenvalues of H.
        diagonal = (
            vector_weight + margin_weight * self.input_eigenvalues + gradient_weight * self.pattern_eigenvalues[:, None]
        )

        # θ solves (A H⁻¹ Aᵀ + I / ρ) θ = prediction errors, where A maps V and the output bias to the predictions.
        factor = cho_factor(self._prediction_kernel(diagonal) + jnp.eye(len(y)) / prediction_weight)

        def apply_inverse_hessian(matrix: Array) -> Array:
            """Apply H⁻¹: rotate to the eigenvectors of SSᵀ and XᵀX, divide by the eigenvalues, and rotate back."""
            rotated_matrix = self.pattern_axes.T @ matrix @ self.input_axes
            return self.pattern_axes @ (rotated_matrix / diagonal) @ self.input_axes.T

        def solve(targets: Blocks, theta: Array) -> tuple[Blocks, Array]:
            """Return the four functions at the best V, and the new θ. The previous θ is not needed."""
            target_vectors, target_margins, target_predictions, target_gradients = targets

            # First fit all targets except the predictions.
            right_side = (
                vector_weight * target_vectors
                + margin_weight * (self.activity_signs * target_margins) @ X
                + gradient_weight * S @ target_gradients
            )
            first_fit = apply_inverse_hessian(right_side)

            # Then correct this fit for the errors of its predictions.
            prediction_errors = jnp.sum(S * (first_fit @ X.T), axis=0) - target_predictions
            theta = cho_solve(factor, prediction_errors)
            V = first_fit - apply_inverse_hessian((S * theta) @ X)

            preactivations = V @ X.T

            # The output bias c is optimal where βc + Σθ = 0.
            minus_output_bias = inverse_offset_penalty * jnp.sum(theta)
            predictions = jnp.sum(S * preactivations, axis=0) - minus_output_bias
            return (V, self.activity_signs * preactivations, predictions, S.T @ V), theta

        return solve

    def _prediction_kernel(self, diagonal: Float[Array, "m d"]) -> Float[Array, "n n"]:
        """Compute A H⁻¹ Aᵀ, where A maps units and offset to predictions, and H is `diagonal` in the eigenvectors."""
        _, y, _, inverse_offset_penalty = self.program

        def add_input_axis(i: Array, kernel: Array) -> Array:
            coordinates = self.rotated_inputs[:, i]
            pattern_kernel = (self.rotated_patterns.T / diagonal[:, i]) @ self.rotated_patterns
            return kernel + jnp.outer(coordinates, coordinates) * pattern_kernel

        offset_kernel = jnp.full((len(y), len(y)), inverse_offset_penalty, y.dtype)
        return jax.lax.fori_loop(0, len(self.input_axes), add_input_axis, offset_kernel)


def _soft_threshold(array: Array, threshold: Array) -> Array:
    return jnp.sign(array) * jnp.maximum(jnp.abs(array) - threshold, 0)


def _bisect(is_below_root: Callable[[Array], Array], high: Array) -> Array:
    """Find the point in [0, high] where `is_below_root` turns False, for each entry."""

    def halve(_: Array, bracket: tuple[Array, Array]) -> tuple[Array, Array]:
        low, high = bracket
        middle = (low + high) / 2
        is_below = is_below_root(middle)
        return jnp.where(is_below, middle, low), jnp.where(is_below, high, middle)

    _, root = jax.lax.fori_loop(0, _NUM_BISECTIONS, halve, (jnp.zeros_like(high), high))
    return root


def _prox_penalty_in_cones(
    vectors: Array, margins: Array, penalty: Scalar, radius: Array | np.ndarray, rhos: PenaltyWeights
) -> tuple[Array, Array]:
    """Apply the proximal map of the penalty on each hidden unit, subject to the unit's robustness constraint.

    A unit has a weight vector v̄, a row of `vectors`. It also has a row z̄ of `margins`, which are its signed
    preactivations at the examples. With the ADMM penalty parameters `rhos` = (ρ₁, ρ₂), this function solves

        min penalty ‖v‖ + (ρ₁/2) ‖v − v̄‖² + (ρ₂/2) ‖z − z̄‖²  subject to  z ≥ radiusᵀ|v|.

    Suppose that m = radiusᵀ|v| is known. Then z = max(z̄, m), and v is a closed-form function v(m). Bisection finds the
    m for which radiusᵀ|v(m)| = m. Return v and z for all units.
    """
    vector_rho, margin_rho = rhos

    def shrink_units(min_margin: Array) -> Array:
        """Return v(m): the units after soft thresholding for the constraint, and shrinking for the penalty."""
        # The constraint's multiplier is the weighted total by which the margins must be raised to reach m.
        multipliers = margin_rho / vector_rho * jnp.sum(jnp.maximum(min_margin[:, None] - margins, 0), axis=1)
        units = _soft_threshold(vectors, multipliers[:, None] * radius)
        norms = jnp.linalg.norm(units, axis=1, keepdims=True)
        safe_norms = jnp.where(norms > 0, norms, 1)
        shrinkage = penalty / vector_rho
        return units * jnp.maximum(1 - shrinkage / safe_norms, 0)

    def is_too_small(min_margin: Array) -> Array:
        return jnp.abs(shrink_units(min_margin)) @ radius >= min_margin

    # Shrinking only lowers radiusᵀ|v|, so its present value bounds the root from above.
    min_margin = _bisect(is_too_small, jnp.abs(vectors) @ radius)
    return shrink_units(min_margin), jnp.maximum(margins, min_margin[:, None])


def _prox_worst_loss(
    predictions: Array, input_gradients: Array, y: Array, radius: Array | np.ndarray, weights: PenaltyWeights, loss: str
) -> tuple[Array, Array]:
    """Apply the proximal map of each example's worst-case loss to its prediction p and its input gradient c.

    The worst perturbation of the input moves p by radiusᵀ|c|. Let θ be the magnitude of the loss's derivative at that
    worst prediction. For a given θ, the proximal map has a closed form: p moves toward its target, and c is
    soft-thresholded. Bisection finds the θ that is consistent with these new values.

    `weights` has ADMM's penalty parameters ρ for p and for c. Return the new predictions and input gradients.
    """
    if loss == "squares":
        return _prox_worst_squared_error(predictions, input_gradients, y, radius, weights)
    prediction_weight, gradient_weight = weights

    def shrink_gradients(theta: Array) -> Array:
        return _soft_threshold(input_gradients, theta[:, None] * radius / gradient_weight)

    def is_below_derivative(theta: Array) -> Array:
        """Whether θ is too small: the magnitude of the loss's derivative at the new p and c exceeds θ."""
        # With the new p = p + θy/ρ and y² = 1, this is y p − radiusᵀ|c|.
        worst_margin = y * predictions + theta / prediction_weight - jnp.abs(shrink_gradients(theta)) @ radius

        # That magnitude is 1 below the margin 1 for the hinge loss, and sigmoid(−margin) for the logistic loss.
        if loss == "hinge":
            return worst_margin < 1
        return jax.nn.sigmoid(-worst_margin) >= theta

    # For the hinge and the logistic loss, the labels y are ±1. Bisect on [0, 1], given by its upper end.
    theta = _bisect(is_below_derivative, jnp.ones_like(y))
    return predictions + theta * y / prediction_weight, shrink_gradients(theta)


def _prox_worst_squared_error(
    predictions: Array, input_gradients: Array, y: Array, radius: Array | np.ndarray, weights: PenaltyWeights
) -> tuple[Array, Array]:
    """Apply the proximal map of ½ (|p − y| + radiusᵀ|c|)² to each example's prediction p and input gradient c.

    Let θ = |p − y| + radiusᵀ|c| be the worst error at the result. For a given θ, the map soft-thresholds p − y and c.
    Bisection finds the θ that is consistent with these new values. `weights` has the ADMM penalty weights of p and c.
    """
    prediction_weight, gradient_weight = weights
    errors = predictions - y

    def shrink_errors(theta: Array) -> Array:
        return _soft_threshold(errors, theta / prediction_weight)

    def shrink_gradients(theta: Array) -> Array:
        return _soft_threshold(input_gradients, theta[:, None] * radius / gradient_weight)

    def is_below_worst_error(theta: Array) -> Array:
        return jnp.abs(shrink_errors(theta)) + jnp.abs(shrink_gradients(theta)) @ radius >= theta

    # Shrinking only lowers the worst error, so its present value bounds θ from above.
    theta = _bisect(is_below_worst_error, jnp.abs(errors) + jnp.abs(input_gradients) @ radius)
    return y + shrink_errors(theta), shrink_gradients(theta)
