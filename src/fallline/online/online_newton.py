"""Online Newton steps with a measured curvature: the learner of `play_stream` for badly scaled or correlated columns.

A smooth convex loss f ≥ 0 with the gradient g has a curvature of about ggᵀ/2f nearby, and a squared error exactly that.
The learner plays the point of its ball X with the least sum of these quadratic models, and a damping that fades:

    x_{t+1} = argmin_{x ∈ X} Σ_{s≤t} (2f_s + ⟨g_s, x − x_s⟩)² / 4f_s + ½ 4^{−t/d} Σ_j h_j (x − x_1)_j²

Here d is the number of coordinates, and h_j the mean of g_j²/2f. Without X the predictions do not depend on the scales
of the columns, and as the damping fades not on their origins either. For squared errors it is recursive least squares.
The sum is kept as a triangular root, since a column of years would take all digits of its Hessian.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy.linalg import solve_triangular
from jaxtyping import Array, Float, PyTree

from ..core.arrays import trees
from ..core.objectives.problem import EmpiricalRisk
from ..parts.ellipsoids import nearest_in_ball
from ..parts.prox import Ball
from .learner import row_loss

__all__ = ["play_newton_round"]

NewtonState = tuple[Array, Array, Array, Array]
"""The flat point, the triangular factor of the quadratic models, their number, and the number of skipped rounds."""


def init_newton_state(x: PyTree) -> NewtonState:
    """Build the state before the first round, at a point of the ball."""
    flat_point = np.concatenate([np.ravel(np.asarray(leaf)) for leaf in jax.tree.leaves(x)])
    size = len(flat_point)
    factor = np.zeros((size, size + 1), flat_point.dtype)
    model_count = np.zeros((), flat_point.dtype)
    return jax.device_put((flat_point, factor, model_count, np.int32(0)))


def play_newton_round(
    problem: EmpiricalRisk, ball: Ball, x: PyTree, state: NewtonState, row: PyTree, interval: int = 1
) -> tuple[NewtonState, tuple[PyTree, Array]]:
    """Play one round of online Newton steps on a `row` of data.

    At the played point p, a loss f ≥ 0 with the gradient g gets the quadratic model

        m(y) = (2f + ⟨g, y − p⟩)² / (4f).

    The next point minimizes the sum of all models so far within the `ball`. With r = √(2f) and the run's first point
    x₀, which is the argument `x`, each model is a squared linear residual:

        m(y) = ½ (⟨g, y − x₀⟩ − b)² / r²,    b = ⟨g, p − x₀⟩ − r².

    So the sum is a least-squares problem with a row [g, b] / r for each round. The state stores its triangular factor.
    Once it has two rows for each coordinate, the point moves only with every `interval`-th row.

    Return the next state, and the pair of the played point and its loss.
    """
    played_point, factor, model_count, skipped = state
    first_point = trees.flatten(x)

    def compute_loss(flat_point: Array) -> Array:
        return row_loss(problem, trees.unflatten(flat_point, x), row)

    loss, gradient = jax.value_and_grad(compute_loss)(played_point)

    # The new model is one more row of the least-squares problem, with its right-hand side in the last column.
    r = jnp.sqrt(2 * loss).astype(first_point.dtype)
    b = gradient @ (played_point - first_point) - r**2
    model_row = jnp.append(gradient, b) / r
    new_factor = _triangularize(jnp.vstack([factor, model_row]))
    is_due = (model_count < 2 * len(first_point)) | (model_count % interval == 0)
    new_point = jax.lax.cond(
        is_due, lambda: _minimize_quadratic_models(new_factor, model_count + 1, ball, x), lambda: played_point
    )

    # The model needs a positive loss and a finite result. Otherwise the state stays unchanged.
    has_new_model = (loss > 0) & jnp.isfinite(new_factor).all() & jnp.isfinite(new_point).all()

    # Only a loss or a gradient that is not finite counts as a skipped round. A loss of 0 is no error.
    is_skipped = ~(jnp.isfinite(loss) & jnp.isfinite(gradient).all())
    next_state = (
        jnp.where(has_new_model, new_point, played_point),
        jnp.where(has_new_model, new_factor, factor),
        jnp.where(has_new_model, model_count + 1, model_count),
        skipped + is_skipped,
    )
    return next_state, (trees.unflatten(played_point, x), loss)


def _triangularize(system: Float[Array, "rows d+1"]) -> Float[Array, "d d+1"]:
    """Reduce a least-squares system [A, b] to an equivalent triangular one. The row of its residual is dropped."""
    return jnp.linalg.qr(system, mode="r")[:-1]


def _minimize_quadratic_models(
    factor: Float[Array, "d d+1"], num_models: Array, ball: Ball, x: PyTree
) -> Float[Array, " d"]:
    """Solve a damped linear least-squares problem within a ball, and return the solution y as a flat vector.

        minimize ‖R (y − x) − b‖² + ‖D (y − x)‖²

    Each of the `num_models` rounds so far has modeled its loss as the square of a linear function, which is one row of
    a least-squares problem. `factor` is [R, b], the triangular QR factor of these rows with their right-hand sides. The
    diagonal damping D pulls y toward `x`, the point at which the run began.
    """
    first_point = trees.flatten(x)
    size = len(first_point)

    # The damping of a coordinate is its column's root mean square, times a decay that halves every `size` rounds.
    column_norms = jnp.linalg.norm(factor[:, :-1], axis=0)
    decay = 0.5 ** (num_models / size)
    decayed_rms_factor = decay / jnp.sqrt(num_models)  # norm / √rows is the root mean square
    relative_damping = jnp.maximum(decayed_rms_factor, jnp.finfo(first_point.dtype).eps)

    # A zero column belongs to a coordinate that no loss has used so far. A strong damping keeps it at its first value.
    damping = jnp.where(column_norms > 0, relative_damping * column_norms, jnp.max(column_norms))

    # Append the damping as further rows with the right-hand side 0, and solve the triangular system.
    damping_rows = jnp.pad(jnp.diag(damping), ((0, 0), (0, 1)))
    damped_factor = _triangularize(jnp.vstack([factor, damping_rows]))
    triangle = damped_factor[:, :-1]
    minimizer = first_point + solve_triangular(triangle, damped_factor[:, -1])

    # A minimizer outside the ball is projected onto it, in the norm of the damped least-squares problem.
    center = _flat_center(ball, x)
    return jax.lax.cond(
        trees.norm(minimizer - center) > ball.radius,
        lambda: _project_in_norm(minimizer, triangle, ball, center, x),
        lambda: minimizer,
    )


def _flat_center(ball: Ball, template: PyTree) -> Float[Array, " d"]:
    """Compute the center of a ball as a flat vector, as the midpoint of two opposite points of its boundary."""
    flat = trees.flatten(template)
    directions = [trees.unflatten(jnp.full_like(flat, sign), template) for sign in (1, -1)]
    first, second = (trees.flatten(ball.lmo(direction)) for direction in directions)
    return (first + second) / 2


def _project_in_norm(
    y: Float[Array, " d"],
    triangular_factor: Float[Array, "d d"],
    ball: Ball,
    center: Float[Array, " d"],
    template: PyTree,
) -> Float[Array, " d"]:
    """Find the flat point z of the ball that minimizes ‖triangle (z − y)‖. `template` has the structure of a point."""
    _, singular_values, axes = jnp.linalg.svd(triangular_factor)
    coordinates = axes @ (y - center)
    curvatures = (singular_values / singular_values[0]) ** 2
    y += (nearest_in_ball(coordinates, curvatures, ball.radius) - coordinates) @ axes

    # A Euclidean projection removes what rounding has left outside.
    return trees.flatten(ball(trees.unflatten(y, template), 1.0))
