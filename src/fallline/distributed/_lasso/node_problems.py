"""What a node of the network lasso solves in each round, min f_i(x) + a/2 ‖x − c‖², and the losses of linear models.

The squared loss has a closed form. The two losses with a hinge have a quadratic program over a box as their dual, which
accelerated projected gradient steps solve. Any other loss takes gradient steps whose size follows the curvature
(Y. Malitsky and K. Mishchenko, *Adaptive Gradient Descent without Descent*, ICML 2020). The steps continue from those
of the round before.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ...core.arrays import trees
from ...core.errors import InputError, check_choice, check_nonnegative, check_positive
from ..cluster.sharded import Sharded
from ..serverless.replicas import full_gradient

__all__ = ["LinearLoss", "NodeSolution", "NodeSolver", "linear_loss", "make_node_solver"]


_DEFAULT_RIDGES = {"squared": 0.0, "logistic": 0.01, "hinge": 0.01, "one-class": 1.0}
_INITIAL_STEP_SIZE = 1e-4  # of a node's gradient steps; it is safe, and grows within a few steps


def _count_real_rows(signed_rows: Array) -> Array:
    """Count the rows that are not padding. Their last entry is a label ±1, where padding has 0."""
    labels = signed_rows[:, -1]
    return labels @ labels


def _make_dual_hessian(
    signed_rows: Array, gram: Array, curvatures: Array, offset_curvature: Array
) -> tuple[Callable[[Array], Array], Array]:
    """Return a function that multiplies by the Hessian H of a hinge loss's dual, and a bound on the norm of H.

        H = signed_rows · diag(1 / curvatures) · signed_rowsᵀ

    `signed_rows` has the feature columns F, which share one curvature, and then a column of labels for the offset.
    `gram` is the smaller one of the matrices F Fᵀ and Fᵀ F.
    """
    feature_curvature = curvatures[0]
    norm_bound = trees.norm(gram) / feature_curvature + _count_real_rows(signed_rows) / offset_curvature

    # With few rows, `gram` is F Fᵀ. Then one product with H itself is cheaper than two products with the rows.
    has_few_rows = len(gram) == len(signed_rows)
    if has_few_rows:
        labels = signed_rows[:, -1]
        hessian = gram / feature_curvature + jnp.outer(labels, labels) / offset_curvature
        return (lambda alpha: hessian @ alpha), norm_bound
    return (lambda alpha: signed_rows @ (alpha @ signed_rows / curvatures)), norm_bound


def _estimate_model_error(
    margin_error: Array, required_margin: int, model: Array, signed_rows: Array, gram: Array
) -> Array:
    """Estimate the distance of a linear model from the solution, given the largest error of its margins.

    A margin is the inner product of the model with a row. So its error is divided by the length of a typical row. The
    trace of `gram` is the sum of all squared features, and each row has an additional entry ±1 for the offset.
    """
    typical_row_length = jnp.sqrt(1 + jnp.trace(gram) / _count_real_rows(signed_rows))
    distance = margin_error / typical_row_length

    # A single huge feature would make that distance tiny. If the required margin is 1, the margin error is a relative
    # error, and 1% of it times the model's norm serves as a floor. If the required margin is 0, the floor is 0.
    floor = required_margin * margin_error * trees.norm(model) / 100
    return jnp.maximum(distance, floor)


def _adapt_step_size(
    step_size: Array, growth: Array, move: Array, gradient: Array, new_gradient: Array, max_size: Array
) -> Array:
    """Compute the next step size of gradient descent by the rule of Malitsky and Mishchenko.

        new step size = min(√(1 + growth) · step size, ‖move‖ / (2 ‖new gradient − gradient‖), max_size)

    `growth` is the factor by which the step size has last changed, and `move` is the last change of the point.
    """
    gradient_change = trees.norm(new_gradient - gradient)
    distance = trees.norm(move)

    # The step size does not grow at an exact solution.
    max_growth = jnp.where(trees.norm(new_gradient) > 0, jnp.sqrt(1 + growth), 1)
    grown_size = jnp.minimum(max_growth * step_size, max_size)

    # The curvature is unknown if either difference is 0, which can happen by underflow.
    knows_curvature = (gradient_change > 0) & (distance > 0)
    curvature_limit = distance / (2 * gradient_change)
    return jnp.where(knows_curvature, jnp.minimum(grown_size, curvature_limit), grown_size)


@dataclasses.dataclass(frozen=True)
class LinearLoss:
    """The loss that `linear_loss` returns."""

    kind: str
    ridge: float
    outliers: float

    def __call__(self, x: Float[Array, " d"], batch: PyTree) -> Float[Array, " rows"]:
        """Compute the loss of each row for the linear model x = (w, b), whose last entry is the offset b.

        With the score s = w·features + b and the target y, the loss is (s − y)²/2 for `"squared"`, max(0, 1 − y s) for
        `"hinge"`, log(1 + exp(−y s)) for `"logistic"`, and b + max(0, −s) / `outliers` for `"one-class"`. Each row's
        loss also includes the penalty `ridge`/2 ‖w‖².
        """
        features, targets = self.split_batch(batch)  # classes are ±1
        size = features.shape[1] + 1
        if getattr(x, "shape", None) != (size,):
            raise InputError(
                "x0", got=trees.describe_array(x), expected=f"{size} numbers: a weight for each feature, and the offset"
            )

        scores = features @ x[:-1] + x[-1]
        penalty = self.ridge / 2 * jnp.sum(x[:-1] ** 2)
        if self.kind == "one-class":
            return penalty + x[-1] + jax.nn.relu(-scores) / self.outliers
        if self.kind == "squared":
            return penalty + (scores - targets) ** 2 / 2
        margins = targets * scores
        if self.kind == "hinge":
            return penalty + jax.nn.relu(1 - margins)
        return penalty + jax.nn.softplus(-margins)

    def check_classes(self, rows: PyTree) -> None:
        """Refuse labels such as 1 and 2, which would be one class that any large offset predicts without a loss."""
        if self.kind not in ("logistic", "hinge"):
            return
        labels = np.asarray(jax.tree.leaves(rows)[-1])
        lowest = labels.min()
        highest = labels.max()
        are_one_class = lowest > 0 or highest <= 0
        if are_one_class and lowest < highest:
            got = f"labels from {lowest:g} to {highest:g}"
            raise InputError(
                "data", got, expected=f"y > 0 for one class and y ≤ 0 for the other, for the {self.kind} loss"
            )

    def split_batch(self, batch: PyTree) -> tuple[Float[Array, "rows features"], Array]:
        """Split a batch (X, y) into its features and its targets, after checking their shapes.

        For the squared loss the targets are y itself. For classification they are +1 where y > 0, and −1 elsewhere. The
        one-class loss takes only X, and all of its targets are +1.
        """
        arrays = jax.tree.leaves(batch)
        has_targets = self.kind != "one-class"
        if [a.ndim for a in arrays] != ([2, 1] if has_targets else [2]):
            expected = "X of shape (rows, features)"
            if has_targets:
                expected += " and y of shape (rows,)"
            raise InputError(
                "data",
                got=", ".join(map(trees.describe_array, arrays)),
                expected=f"{expected}, for the {self.kind} loss",
            )

        features = arrays[0]
        targets = arrays[1] if has_targets else jnp.ones(len(features))
        if self.kind == "squared":
            return features, targets
        return features, jnp.where(targets > 0, 1, -1)


def linear_loss(kind: str = "squared", *, ridge: float | None = None, outliers: float = 0.1) -> LinearLoss:
    """The loss of a linear model x = (w, b), one vector, with the scores s = X w + b. `network_lasso` knows its form.

    **Arguments:**
    - `kind`: `"squared"`, (s − y)²/2, for data `(X, y)`; `"logistic"` or `"hinge"` for two classes, y > 0 and y ≤ 0;
      `"one-class"`, b + max(0, −s)/ν, for data `X`: a support vector machine that gives unusual rows a negative score.
      For a Gaussian kernel pass the rows through scikit-learn's `RBFSampler`.
    - `ridge`: each loss has `ridge`/2 ‖w‖² added. By default 1 for one class, 0 for squares, and 0.01 for the others.
    - `outliers`: ν in (0, 1], about the fraction of the training rows that get a negative score.

    **Raises:** `InputError` for an unknown kind or a number out of range; the loss raises it for other shapes.
    """
    check_choice("kind", kind, _DEFAULT_RIDGES)
    if ridge is None:
        ridge = _DEFAULT_RIDGES[kind]
    if kind == "one-class":  # it has no minimum without a ridge
        check_positive("ridge", ridge)
    else:
        check_nonnegative("ridge", ridge)
    check_positive("outliers", outliers)
    if outliers > 1:
        raise InputError("outliers", got=outliers, expected="a fraction above 0 and at most 1")
    return LinearLoss(kind, float(ridge), float(outliers))


class NodeSolution(NamedTuple):
    """A node's new model, its memory, an estimate of the distance to the exact solution, and the gradients it took."""

    model: Float[Array, " d"]
    memory: PyTree
    error: Float[Array, ""]
    gradient_count: int


class NodeSolver:
    """The solver of one node's problem for any smooth loss. It remembers its step size.

    `local_data` is the node's entry of the data, and `template` a model that gives the shapes.
    """

    def __init__(self, problem: Sharded, local_data: PyTree, template: PyTree):
        self.problem = problem
        self.local_data = local_data
        self.template = template
        self.dtype = trees.real_dtype(template)

    def initial_memory(self) -> PyTree:
        """Return the node's memory before the first round."""
        return jnp.asarray(_INITIAL_STEP_SIZE, self.dtype)

    def solve(self, v: Array, memory: PyTree, a: Array, center: Array, steps: int) -> NodeSolution:
        """Minimize loss(x) + a/2 ‖x − center‖² by adaptive gradient descent from x = v.

        `a` is the strength of the pull toward the center. `memory` is the last step size of the previous round. The
        reported error is ‖gradient‖ / a, which bounds the distance to the solution if the loss is convex.
        """
        initial_x, initial_step_size = v, memory

        def compute_gradient(x: Array) -> Array:
            """Return the gradient of the objective at the flat vector x, which `self.template` turns into a model."""
            return full_gradient(self.problem, self.local_data, x, self.template) + a * (x - center)

        # The carry is (x, gradient, step size, ratio of the last two step sizes). Pass k = 0 only computes the first
        # gradient: it starts from a zero gradient, so it does not move, and it ignores the ratio.
        initial_carry = initial_x, jnp.zeros_like(initial_x), initial_step_size, jnp.ones_like(initial_step_size)

        def step(k: Array, carry: PyTree) -> PyTree:
            x, gradient, step_size, step_size_ratio = carry
            new_x = x - step_size * gradient
            new_gradient = compute_gradient(new_x)
            adapted_size = _adapt_step_size(
                step_size, step_size_ratio, new_x - x, gradient, new_gradient, max_size=1 / a
            )
            has_moved = k > 0
            new_size = jnp.where(has_moved, adapted_size, jnp.minimum(step_size, 1 / a))
            return new_x, new_gradient, new_size, new_size / step_size

        x, gradient, step_size, _ = jax.lax.fori_loop(0, steps + 1, step, initial_carry)

        return NodeSolution(model=x, memory=step_size, error=trees.norm(gradient) / a, gradient_count=steps + 1)


class _LinearNode(NodeSolver):
    """A node with a `linear_loss`. `rows` has its features and a column of ones; `ridge` spares the offset."""

    def __init__(self, problem: Sharded, local_data: PyTree, template: PyTree):
        super().__init__(problem, local_data, template)
        assert isinstance(problem.loss, LinearLoss)
        self.loss = problem.loss
        batch = problem.all_of(local_data)
        features, targets = self.loss.split_batch(batch.rows)
        self.targets = targets.astype(self.dtype)
        self.weights = batch.weights.astype(self.dtype)
        self.rows = jnp.pad(features.astype(self.dtype), ((0, 0), (0, 1)), constant_values=1)
        self.ridge = jnp.full(template.size, self.loss.ridge, self.dtype).at[-1].set(0)


class _LeastSquaresNode(_LinearNode):
    """A node with the squared loss, which solves its problem in closed form."""

    def initial_memory(self) -> PyTree:
        """Diagonalize the normal equations of the centered least squares problem, once for all rounds.

        The method is a singular value decomposition of the design matrix. Forming the normal equations in float32 would
        lose all digits if a feature is large, such as a year.

        Return what the node keeps between rounds, for the normal equations V diag(λ) Vᵀ x = b and the feature means m:
        the tuple (λ, Vᵀ, Vᵀb, Vᵀm, mean of the targets).
        """
        features = self.rows[:, :-1]  # The last column consists of ones.

        # The rows' weights sum to 1, so products with them are weighted means.
        root_weights = jnp.sqrt(self.weights)
        feature_means = self.weights @ features
        target_mean = self.weights @ self.targets

        data_rows = root_weights[:, None] * (features - feature_means)

        # The ridge penalty enters as extra rows. Its last entry belongs to the intercept, which centering has removed.
        ridge_rows = jnp.diag(jnp.sqrt(self.ridge[:-1]))
        design = jnp.vstack([data_rows, ridge_rows])
        left_vectors, singular_values, eigenvectors = jnp.linalg.svd(design, full_matrices=False)

        centered_targets = root_weights * (self.targets - target_mean)
        right_side_in_eigenbasis = singular_values * (centered_targets @ left_vectors[: len(data_rows)])
        return singular_values**2, eigenvectors, right_side_in_eigenbasis, eigenvectors @ feature_means, target_mean

    def solve(self, v: Array, memory: PyTree, a: Array, center: Array, steps: int) -> NodeSolution:
        """Minimize loss(x) + a/2 ‖x − center‖² exactly, for the linear model x = (weights, offset).

        `memory` has the diagonalized normal equations of the centered data. The start `v` and `steps` are not needed.
        In the eigenbasis, the solution depends linearly on its own mean residual r:

            weights = base_weights − r · sensitivity,    offset = center_offset − r / a.

        Inserting both into the definition of r gives one scalar equation for r.
        """
        eigenvalues, eigenvectors, right_side, feature_means, target_mean = memory
        center_weights, center_offset = center[:-1], center[-1]

        base_weights = (right_side + a * eigenvectors @ center_weights) / (eigenvalues + a)
        sensitivity = feature_means / (eigenvalues + a)
        base_residual = feature_means @ base_weights + center_offset - target_mean
        mean_residual = base_residual / (1 + 1 / a + feature_means @ sensitivity)

        weights = (base_weights - mean_residual * sensitivity) @ eigenvectors
        offset = center_offset - mean_residual / a
        return NodeSolution(model=jnp.append(weights, offset), memory=memory, error=jnp.zeros_like(a), gradient_count=1)


class _HingeNode(_LinearNode):
    """A node with the hinge or the one-class loss, which solves the dual of its problem."""

    def initial_memory(self) -> PyTree:
        """Return zeros for the rows' multipliers, the rows times their labels, and the smaller Gram matrix of these."""
        signed_rows = self.rows * (self.targets * (self.weights > 0))[:, None]
        features = signed_rows[:, :-1]
        has_few_rows = len(signed_rows) < signed_rows.shape[1]
        gram = features @ features.T if has_few_rows else features.T @ features
        return jnp.zeros_like(self.weights), signed_rows, gram

    def solve(self, v: Array, memory: PyTree, a: Array, center: Array, steps: int) -> NodeSolution:
        """Minimize loss(x) + a/2 ‖x − center‖² by accelerated projected gradient steps on the dual problem.

        The model x consists of coefficients and an offset. The dual is a quadratic in one multiplier α for each row,
        over the box 0 ≤ α ≤ `max_alpha`. Its gradient is the amount by which each row's margin exceeds the required
        margin.

        `memory` has the α of the last round, the signed rows (features, 1) · label, and a Gram matrix of their
        features. The start `v` is not used, since α determines the model.
        """
        initial_alpha, signed_rows, gram = memory
        row_weights = self.weights
        is_one_class = self.loss.kind == "one-class"

        # A row's bound is the factor on its hinge term. The one-class loss divides that term by the outlier fraction.
        max_alpha = row_weights / self.loss.outliers if is_one_class else row_weights
        required_margin = 0 if is_one_class else 1
        offset_slope = 1 if is_one_class else 0  # The one-class loss has the offset as a linear term.

        # For given multipliers, the model is `base_model` + α @ signed_rows / `curvatures`. So `base_model` minimizes
        # the objective without its hinge terms. The last entry of a model is the offset.
        curvatures = self.ridge + a  # a vector; the offset has no ridge, so its curvature is `a`
        base_model = (a * center).at[-1].add(-offset_slope) / curvatures

        # These are the margins of `base_model` in excess of the required margin.
        base_margins = signed_rows @ base_model - required_margin
        multiply_by_hessian, lipschitz = _make_dual_hessian(signed_rows, gram, curvatures, offset_curvature=a)

        def dual_gradient(alpha: Array) -> Array:
            return base_margins + multiply_by_hessian(alpha)

        def step(k: Array, carry: PyTree) -> PyTree:
            alpha, extrapolated = carry
            new_alpha = jnp.clip(extrapolated - dual_gradient(extrapolated) / lipschitz, 0, max_alpha)
            momentum = jnp.asarray(k / (k + 3), self.dtype)
            return new_alpha, new_alpha + momentum * (new_alpha - alpha)

        alpha, _ = jax.lax.fori_loop(0, steps, step, (initial_alpha, initial_alpha))
        model = base_model + alpha @ signed_rows / curvatures

        # The largest projected gradient of the dual is the largest error of a margin.
        final_dual_gradient = dual_gradient(alpha)
        can_move = jnp.where(final_dual_gradient > 0, alpha > 0, alpha < max_alpha)
        margin_error = jnp.max(jnp.where(can_move, jnp.abs(final_dual_gradient), 0))
        error = _estimate_model_error(margin_error, required_margin, model, signed_rows, gram)

        return NodeSolution(model=model, memory=(alpha, signed_rows, gram), error=error, gradient_count=steps + 1)


def make_node_solver(problem: Sharded, local_data: PyTree, template: PyTree) -> NodeSolver:
    """Return the best solver of a node's problem for the problem's loss."""
    kind = problem.loss.kind if isinstance(problem.loss, LinearLoss) else None
    if kind == "squared":
        return _LeastSquaresNode(problem, local_data, template)
    if kind in ("hinge", "one-class"):
        return _HingeNode(problem, local_data, template)
    return NodeSolver(problem, local_data, template)
