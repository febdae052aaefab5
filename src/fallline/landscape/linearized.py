"""Linearize a model: compute its predictions and the singular values of their Jacobian, always in float64."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_arrays, as_float64, check_finite, refuse_torch_modules, split_parameters
from ..core.errors import InputError, call_or_raise_input_error, warn_user
from ..core.tracing.example_gradients import example_gradients, gradient_gram

__all__ = ["Linearization", "as_targets", "linearize"]

_MAX_PREDICTIONS = 8192  # their Gram matrix then has 512 MB
_MAX_JACOBIAN_ENTRIES = 2**25  # 256 MB
_MIN_RESOLVED_EIGENVALUE = 1e-9  # of JJᵀ, relative to the largest; from here on an eigenvalue has six correct digits

# A prediction may differ between a batch and alone by these fractions of the largest prediction and gradient.
_PREDICTION_TOLERANCE = 1e-4
_GRADIENT_TOLERANCE = 1e-12

Predict = Callable[[PyTree, PyTree], Array]
_Rebuild = Callable[[PyTree], PyTree]


class Linearization(NamedTuple):
    """A model's m predictions at the parameters `point`, and the decomposition J = U S Vᵀ of their Jacobian.

    `predictions` has the predictions in one vector, and `output_shape` is the shape in which the model returns them.
    `left_singular_vectors` is U. `singular_values` is S in ascending order, with 0 for what is within rounding errors.
    """

    point: PyTree
    predictions: Float[np.ndarray, " m"]
    left_singular_vectors: Float[np.ndarray, "m m"]
    singular_values: Float[np.ndarray, " m"]
    output_shape: tuple[int, ...]


def linearize(predict: Predict, model: PyTree, inputs: PyTree) -> Linearization:
    """Compute a model's predictions, and the singular values and left singular vectors of their Jacobian J.

    The Jacobian is taken in the parameters of `model`. The singular values are in ascending order, and those that
    rounding cannot tell from 0 are set to 0.

    **Raises:** `InputError` for more predictions than parameters, or more than 8,192, and where `predict` fails, is
    not finite, or lets the examples depend on each other.
    """
    refuse_torch_modules("predict", predict)
    if not callable(predict):
        raise InputError("predict", got=repr(predict), expected="a function predict(model, inputs)")

    parameters, rebuild = split_parameters(model, name="model")
    examples = _read_inputs(inputs)
    output_shape = _check_output_shape(predict, rebuild, parameters, examples)
    arguments = (predict, rebuild, _as_float64_tree(parameters), _as_float64_tree(examples))

    with jax.enable_x64(True):
        predictions, predictions_one_by_one, gram = map(np.asarray, _predictions_and_gram(*arguments))
    _check_predictions(predictions, predictions_one_by_one, gram)

    # The Gram matrix JJᵀ squares the condition number. So decompose an ill-conditioned J itself, if it fits in memory.
    eigenvalues, left_vectors = np.linalg.eigh(gram)
    is_ill_conditioned = eigenvalues[0] < _MIN_RESOLVED_EIGENVALUE * eigenvalues[-1]
    if is_ill_conditioned and len(predictions) * trees.flat_size(parameters) <= _MAX_JACOBIAN_ENTRIES:
        with jax.enable_x64(True):
            jacobian = np.asarray(_jacobian(*arguments))
        left_vectors, singular_values = _compute_thresholded_svd(jacobian)
    else:
        singular_values = _compute_singular_values_from_gram(eigenvalues)
    return Linearization(
        point=parameters,
        predictions=predictions,
        left_singular_vectors=left_vectors,
        singular_values=singular_values,
        output_shape=output_shape,
    )


def _compute_thresholded_svd(jacobian: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the left singular vectors and the ascending singular values, with those lost in rounding set to 0.

    Warn if the Jacobian loses its full rank only because it is badly scaled.
    """
    left_vectors, singular_values = _decompose_jacobian(jacobian)
    resolution = 4 * len(jacobian) * np.finfo(float).eps * singular_values[-1]
    if singular_values[0] <= resolution and _has_full_rank_after_scaling(jacobian):
        warn_user("inputs: the gradients are independent, but in these units float64 cannot show it; scale the columns")
    return left_vectors, np.where(singular_values > resolution, singular_values, 0)


def _compute_singular_values_from_gram(eigenvalues: np.ndarray) -> np.ndarray:
    """Compute the singular values of J from the ascending eigenvalues of JJᵀ.

    Singular values that are lost in rounding are set to 0, with a warning.
    """
    singular_values = np.sqrt(np.maximum(eigenvalues, 0))
    resolution = np.sqrt(len(eigenvalues) * np.finfo(float).eps) * singular_values[-1]
    if singular_values[0] <= resolution:
        warn_user(
            f"inputs: in so large a model, singular values below {resolution:.1e} are lost in the precision and count "
            "as 0"
        )
    return np.where(singular_values > resolution, singular_values, 0)


def _check_output_shape(predict: Predict, rebuild: _Rebuild, parameters: PyTree, examples: PyTree) -> tuple[int, ...]:
    """Trace the model `rebuild(parameters)` on the examples, and return the shape of its predictions.

    Raise an `InputError` unless they are an array with one row for each example, and with no more entries than there
    are parameters or than `_MAX_PREDICTIONS`.
    """
    function_name = getattr(predict, "__name__", "a function")
    output = call_or_raise_input_error(
        "predict", function_name, lambda: jax.eval_shape(lambda: predict(rebuild(parameters), examples))
    )
    if not isinstance(output, jax.ShapeDtypeStruct):
        raise InputError(
            "predict", got=f"a function that returns a {type(output).__name__}", expected="one that returns an array"
        )
    example_count = len(jax.tree.leaves(examples)[0])
    if output.shape[:1] != (example_count,):
        raise InputError(
            "predict",
            got=f"an array of shape {output.shape}",
            expected=f"one row for each of the {example_count} examples",
        )

    prediction_count = math.prod(output.shape)
    parameter_count = trees.flat_size(parameters)
    if prediction_count > parameter_count:
        description = f"{prediction_count} predictions of a model with {parameter_count} parameters"
        raise InputError("inputs", got=description, expected=f"at most {parameter_count} predictions")
    if prediction_count > _MAX_PREDICTIONS:
        raise InputError(
            "inputs", got=f"{prediction_count} predictions", expected=f"at most {_MAX_PREDICTIONS}: give fewer examples"
        )
    return output.shape


def _check_predictions(predictions: np.ndarray, single_predictions: np.ndarray, gram: np.ndarray) -> None:
    """Refuse predictions or gradients that are not finite, and predictions that differ when each example is alone."""
    if not (np.isfinite(predictions).all() and np.isfinite(gram).all()):
        raise InputError(
            "predict", got="predictions or gradients that are not finite", expected="finite ones for all examples"
        )
    tolerance = _PREDICTION_TOLERANCE * np.max(np.abs(predictions)) + _GRADIENT_TOLERANCE * np.sqrt(gram.max())
    if not np.max(np.abs(single_predictions - predictions)) <= tolerance:
        description = "a function whose rows depend on the other examples"
        raise InputError(
            "predict", got=description, expected="rows that do not: no statistics of the batch, and no dropout"
        )


def _decompose_jacobian(jacobian: Float[np.ndarray, "m p"]) -> tuple[np.ndarray, np.ndarray]:
    """Return the left singular vectors and the singular values of a wide matrix, in ascending order."""
    column_order = np.argsort(-np.max(np.abs(jacobian), axis=0))  # with large ones first, QR keeps the small ones
    triangle = np.linalg.qr(jacobian.T[column_order], mode="r")
    _, singular_values, right_vectors = np.linalg.svd(triangle)
    return right_vectors[::-1].T, singular_values[::-1]


def _has_full_rank_after_scaling(jacobian: Float[np.ndarray, "m p"]) -> bool:
    """Say whether the rows are independent once all parameters are scaled to have gradients of the same size."""
    column_maxima = np.max(np.abs(jacobian), axis=0)
    is_used = column_maxima > 0
    return np.linalg.matrix_rank(jacobian[:, is_used] / column_maxima[is_used]) == len(jacobian)


def as_targets(targets: ArrayLike, linearization: Linearization) -> Float[np.ndarray, " m"]:
    """Flatten the targets of the predictions in `linearization`.

    **Raises:** `InputError` unless there is one for each prediction, as a vector or with a row for each example.
    """
    values = as_float64("targets", targets, "real numbers, one for each output")
    has_wrong_rows = values.ndim > 1 and len(values) != linearization.output_shape[0]
    if values.size != linearization.predictions.size or has_wrong_rows:
        raise InputError(
            "targets",
            got=trees.describe_array(values),
            expected=f"{linearization.predictions.size} numbers, of shape {linearization.output_shape}",
        )
    return values.ravel()


def _read_inputs(inputs: PyTree) -> PyTree:
    """Convert the inputs to finite arrays that share a leading axis of at least one example."""
    with jax.enable_x64(True):
        examples = as_arrays(inputs)
    leaves = jax.tree.leaves(examples)
    lengths = {np.shape(leaf)[0] if np.ndim(leaf) > 0 else 0 for leaf in leaves}
    if len(lengths) != 1 or 0 in lengths:
        raise InputError(
            "inputs", got=", ".join(map(trees.describe_array, leaves)) or "nothing", expected="at least one example"
        )
    check_finite("inputs", examples)
    return examples


def _as_float64_tree(tree: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: np.asarray(leaf, np.float64) if trees.is_floating(leaf) else leaf, tree)


@eqx.filter_jit
def _predictions_and_gram(
    predict: Predict, rebuild: _Rebuild, parameters: PyTree, examples: PyTree
) -> tuple[Array, Array, Array]:
    """Compute the flat predictions of the batch, those of each example alone, and their gradients' Gram matrix."""

    def apply(parameters: PyTree, batch: PyTree) -> Array:
        return predict(rebuild(parameters), batch)

    single_batches = jax.tree.map(lambda leaf: leaf[:, None], examples)
    single_predictions = jax.vmap(apply, (None, 0))(parameters, single_batches)
    gram = gradient_gram(apply, parameters, examples)
    return jnp.ravel(apply(parameters, examples)), jnp.ravel(single_predictions), gram


@eqx.filter_jit
def _jacobian(predict: Predict, rebuild: _Rebuild, parameters: PyTree, examples: PyTree) -> Float[Array, "m p"]:
    gradients = example_gradients(lambda parameters, batch: predict(rebuild(parameters), batch), parameters, examples)
    return jnp.concatenate([leaf.reshape(len(leaf), -1) for leaf in jax.tree.leaves(gradients)], axis=1)
