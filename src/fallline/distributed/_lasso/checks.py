"""What the network lasso checks beside its residuals: the units of the features, and whether its answer is a minimum.

The residuals of ADMM measure all coordinates in one unit, so they can be small far from the minimum.
"""

from __future__ import annotations

from collections.abc import Iterator

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int, PyTree

from ...core.arrays import trees
from ...core.compilation.compiling import jit_run_once
from ...core.running.hosts import gather_full_array
from ...parts.scaling import ColumnScales
from .._numerics.example_gradients import MAX_DENSE_PARAMETERS, example_gradients, with_mean_inputs
from ..cluster.sharded import Sharded
from ..serverless.replicas import full_gradient, unflatten_replicas
from .problem import Coupled

__all__ = [
    "describe_possible_decrease",
    "get_feature_matrix",
    "penalty_metric",
    "standardize_problem",
    "to_standard_units",
    "to_user_units",
]

_SAMPLE_ROWS = 4096  # of all nodes together: ample for the second moments of up to `MAX_DENSE_PARAMETERS` parameters
_DAMPING_COUNT = 4  # dampings that are tried, from the smallest singular value to the largest

# Below this fraction of the loss at 0, uncoupled nodes fit their rows exactly. No relative test could pass there.
_EXACT_FIT = 1e-6

# A trial step changes the losses of the rows by these multiples of their size.
_RELATIVE_STEP_LENGTHS = 4.0 ** np.arange(-5, 3)

# A decrease counts only if it exceeds both of these fractions: of the objective, and of its gain over a constant model.
_MIN_DECREASE_OF_VALUE = 0.01
_MIN_DECREASE_OF_GAIN = 1e-4


def _get_node_data(problem: Sharded) -> PyTree:
    """Return the examples of all nodes. `Clients` holds them along one axis, and `Sharded` along two."""
    return getattr(problem, "rows", problem.data)


def _data_on_host(problem: Sharded) -> PyTree:
    return jax.tree.map(gather_full_array, _get_node_data(problem))


def _put_on_devices(problem: Sharded, rows: PyTree) -> PyTree:
    return jax.device_put(rows) if problem.workers.mesh is None else problem.workers.put_on_devices(rows)


def get_feature_matrix(problem: Sharded) -> Float[np.ndarray, "rows features"]:
    """Return the features of all nodes as one matrix. The loss must be a `linear_loss`."""
    features = np.asarray(jax.tree.leaves(_data_on_host(problem))[0])
    return features.reshape(-1, features.shape[-1])


def standardize_problem(problem: Sharded, scales: ColumnScales, dtype: DTypeLike) -> Sharded:
    """Return the problem with its features standardized by these scales."""
    features = scales.standardize(jax.tree.leaves(_data_on_host(problem))[0]).astype(dtype)
    return eqx.tree_at(lambda p: jax.tree.leaves(_get_node_data(p))[0], problem, _put_on_devices(problem, features))


def to_standard_units(x: Array | np.ndarray, center: np.ndarray, scale: np.ndarray) -> np.ndarray:
    """Convert linear models (w, b), along the last axis, to those with the same scores on standardized features."""
    weights = np.asarray(x, np.float64)[..., :-1]
    offset = x[..., -1] + weights @ center
    return np.concatenate([weights * scale, offset[..., None]], axis=-1).astype(x.dtype)


def to_user_units(z: Array | np.ndarray, center: np.ndarray, scale: np.ndarray) -> np.ndarray:
    """Convert linear models of standardized features back; this is the inverse of `to_standard_units`."""
    return to_standard_units(z, -np.asarray(center, np.float64) / scale, 1 / np.asarray(scale, np.float64))


def penalty_metric(
    center: np.ndarray, scale: np.ndarray, dtype: DTypeLike
) -> tuple[Float[np.ndarray, "d d"], Float[np.ndarray, " d"]]:
    """Return orthogonal axes and weights for which ‖(z @ axes) · weights‖ = ‖in_users_units(z)‖."""
    axes, weights, _ = np.linalg.svd(to_user_units(np.eye(len(scale) + 1), center, scale))
    return axes.astype(dtype), weights.astype(dtype)


@jit_run_once
def _sample_gradients(nodes: Sharded, models: Float[np.ndarray, "nodes d"], like: PyTree) -> tuple[Array, Array, Array]:
    """Compute the gradient of each node at its model, and the losses and gradients of some of its single rows."""
    rows_per_node = min(nodes.largest, max(2, _SAMPLE_ROWS // len(models)))

    def at_node(data: PyTree, model: Array) -> tuple[Array, Array, Array]:
        rows = nodes.rows_of(data, jnp.arange(rows_per_node) % nodes.size_of(data))
        gradient = full_gradient(nodes, data, model, like)
        row_losses, row_gradients = example_gradients(nodes, trees.unflatten(model, like), rows)
        return gradient, row_losses, row_gradients

    return nodes.workers.map_and_gather(at_node, nodes.data, models)


@jit_run_once
def _objective(problem: Coupled, models: Float[np.ndarray, "nodes d"], template: PyTree) -> Float[Array, ""]:
    """Evaluate the sum of the nodes' losses and the edges' penalties."""
    return len(models) * problem.value(unflatten_replicas(models, template))


def describe_possible_decrease(
    problem: Coupled,
    v: Float[np.ndarray, "nodes d"],
    template: PyTree,
    penalty_subgradients: np.ndarray,
    clusters: Int[np.ndarray, " nodes"],
) -> str:
    """Test whether the nodes' models are a minimum, by trying to lower the objective with a single step.

    **Arguments:**
    - `v`: the flattened model of each node. `template` is a model that gives the shapes.
    - `penalty_subgradients`: each node's subgradient of the penalty, as ADMM has found it.
    - `clusters`: a label for each node. Nodes with equal models have the same label.

    Return a sentence that reports a clear decrease. Return "" if there is none, or if the test does not apply.
    """
    parameter_count = v.shape[1]
    if parameter_count > MAX_DENSE_PARAMETERS:  # The trial steps need a dense decomposition.
        return ""

    # The gradients of single examples precondition the trial steps, so they must be finite and not all zero.
    samples = _sample_gradients(problem.nodes, v, template)
    node_gradients, example_losses, example_gradients_by_node = (np.asarray(array, np.float64) for array in samples)
    example_gradients = example_gradients_by_node.reshape(-1, parameter_count)
    if not (np.isfinite(example_gradients).all() and example_gradients.any()):
        return ""

    def objective(models: np.ndarray) -> float:
        return float(_objective(problem, models, template))

    # If the penalty exerts no force, each node may fit its data exactly. A nonnegative objective that is tiny beside
    # its value at zero models shows such a fit. A relative test would then be meaningless.
    current_value = objective(v)
    is_uncoupled = not penalty_subgradients.any()
    if is_uncoupled and current_value >= 0:
        zero_models = 0 * v
        if current_value <= _EXACT_FIT * objective(zero_models):
            return ""

    best_value = current_value
    for point in _trial_points(v, node_gradients + penalty_subgradients, clusters, example_losses, example_gradients):
        best_value = np.fmin(best_value, objective(point))

    # Report a decrease only if it is notable on two scales: the objective's size, and how far the best point is below a
    # constant prediction.
    gain_over_constant = _constant_model_value(problem, v, template) - best_value
    min_decrease = np.fmax(_MIN_DECREASE_OF_VALUE * abs(current_value), _MIN_DECREASE_OF_GAIN * gain_over_constant)
    if current_value - best_value > min_decrease:
        return f"one step lowers the objective from {current_value:.4g} to {best_value:.4g}; standardize the features"
    return ""


def _trial_points(
    models: np.ndarray,
    residuals: np.ndarray,
    clusters: np.ndarray,
    example_losses: np.ndarray,
    example_gradients: np.ndarray,
) -> Iterator[np.ndarray]:
    """Yield the nodes' models after trial steps against the `residuals` of their optimality conditions.

    `models` and `residuals` have a row for each node, and `clusters` labels the nodes with equal models.
    `example_losses` and `example_gradients` belong to a sample of single examples. A step is (M + damping² I)⁻¹ times
    the residual, where M is the second moment of those gradients. Several dampings and lengths are tried.
    """
    typical_loss = np.sqrt(np.mean(example_losses**2))

    # M has the rows of `eigenvectors` as its eigenvectors, and the squared singular values as its eigenvalues.
    _, singular_values, eigenvectors = np.linalg.svd(
        example_gradients / len(example_gradients) ** 0.5, full_matrices=False
    )

    # A tiny floor keeps the damped matrix invertible where a singular value is 0.
    singular_values = np.maximum(singular_values, np.finfo(models.dtype).eps ** 2 * singular_values[0])

    # The dampings are singular values at evenly spaced ranks, from the smallest to the largest.
    dampings = np.unique(np.quantile(singular_values, np.linspace(0, 1, _DAMPING_COUNT), method="nearest"))

    # Try moving each node alone, each cluster as a whole, and all nodes together.
    for summed_residuals in _sum_residuals_by_group(residuals, clusters):
        for damping in dampings:
            step_in_eigenbasis = summed_residuals @ eigenvectors.T / (singular_values**2 + damping**2)

            # To first order, a step p changes the examples' losses by √(pᵀ M p). Scale that to a typical loss.
            loss_change = np.sqrt(np.mean((step_in_eigenbasis * singular_values) ** 2))
            if loss_change > 0:
                scale = typical_loss / loss_change
                step = (scale * step_in_eigenbasis) @ eigenvectors

                # Yield one array of models for each step length.
                yield from (models - _RELATIVE_STEP_LENGTHS[:, None, None] * step).astype(models.dtype)


def _sum_residuals_by_group(residuals: np.ndarray, clusters: np.ndarray) -> Iterator[np.ndarray]:
    """Yield arrays in which each node's row of `residuals` is replaced by the sum over the node's group.

    There are three ways to group the nodes: each node alone, by the labels `clusters`, and all nodes together.
    Groupings with the same labels are used only once.
    """
    each_alone = np.arange(len(residuals))
    all_together = np.zeros_like(clusters)
    distinct_labelings = np.unique([each_alone, clusters, all_together], axis=0)
    for labels in distinct_labelings:
        sums_by_label = np.zeros_like(residuals)
        np.add.at(sums_by_label, labels, residuals)
        yield sums_by_label[labels]


def _constant_model_value(problem: Coupled, models: np.ndarray, template: PyTree) -> float:
    """Return the lower of the objective at 0 and with mean inputs, where trained models can be worse than a guess."""
    value_at_zero = float(_objective(problem, 0 * models, template))
    row_axes = 1 if hasattr(problem.nodes, "rows") else 2
    constant_data = with_mean_inputs(_data_on_host(problem.nodes), row_axes)
    if constant_data is None:
        return value_at_zero
    problem = eqx.tree_at(lambda p: _get_node_data(p.nodes), problem, _put_on_devices(problem.nodes, constant_data))
    return min(float(_objective(problem, models, template)), value_at_zero)
