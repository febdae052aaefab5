"""A classifier of the digits with one hidden layer.

    f = mean cross-entropy(softmax(tanh(X W + b) V + c), labels) + λ/2 (‖W‖² + ‖b‖² + ‖V‖² + ‖c‖²)

Because of the weight decay a minimum exists; no closed form is known. Adding a hidden unit whose weights are all zero
does not change the value, and its gradient is exactly zero, so that gradient methods never change the unit. The unit's
block of the Hessian is [[λ, M], [Mᵀ, λ]], where M is the correlation of residual and input. If ‖M‖ is larger than λ,
the new point is a strict saddle.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int

from ..core.errors import InputError, check_count, check_positive
from ..core.objectives.problem import Objective
from .digits import IMAGE_SIDE, as_image, digits, leading_pattern
from .instance import Images, Instance, as_default_float

__all__ = ["tanh_classifier", "widen_classifier"]

NUM_CLASSES = 10
# So many first rows are for training. The other 597, partly by other writers, are for testing.
NUM_TRAINING_ROWS = 1200

Weights = dict[str, Array]


def logits(x: Weights, pixels: Float[Array, "rows 64"]) -> Float[Array, "rows 10"]:
    """Apply the network `x` to rows of pixels, and return the score of each class."""
    hidden = jnp.tanh(pixels @ x["hidden"] + x["hidden_bias"])
    return hidden @ x["output"] + x["output_bias"]


def random_weights(key: Array, hidden: int, dtype: DTypeLike) -> Weights:
    """Draw Gaussian weights whose variance is one over the number of a unit's inputs. The biases are zero."""
    hidden_key, output_key = jax.random.split(key)
    return {
        "hidden": jax.random.normal(hidden_key, (IMAGE_SIDE**2, hidden), dtype) / IMAGE_SIDE,
        "hidden_bias": jnp.zeros(hidden, dtype),
        "output": jax.random.normal(output_key, (hidden, NUM_CLASSES), dtype) / np.sqrt(hidden),
        "output_bias": jnp.zeros(NUM_CLASSES, dtype),
    }


def widen_classifier(x: Weights, hidden: int) -> Weights:
    """Add hidden units whose weights are all zero, which does not change the function.

    **Raises:** `InputError` where `hidden` is below the present number.
    """
    present_units = x["output"].shape[0]
    if hidden < present_units:
        raise InputError("hidden", got=hidden, expected=f"at least the present number, {present_units}")

    added_units = hidden - present_units

    # Pad at the end of each axis that counts hidden units, as (before, after) for each axis.
    padding_by_name = {
        "hidden": ((0, 0), (0, added_units)),
        "hidden_bias": ((0, added_units),),
        "output": ((0, added_units), (0, 0)),
        "output_bias": ((0, 0),),
    }
    return {name: jnp.pad(x[name], pad) for name, pad in padding_by_name.items()}


def tanh_classifier(hidden: int = 8, weight_decay: float = 1e-3) -> Instance:
    """Classify the digits by one hidden layer of tanh units and a softmax.

    **Arguments:**
    - `hidden`: the number of hidden units.
    - `weight_decay`: the factor λ of the penalty λ/2 · ‖weights‖², which is added to the cross-entropy.

    **Raises:** `InputError` for numbers out of range.
    """
    check_count("hidden", hidden, 1)
    check_positive("weight_decay", weight_decay)
    pixels, labels = digits()
    pixels = as_default_float(pixels)

    def loss(x: Weights, rows: Float[Array, "rows 64"], answers: Int[Array, " rows"]) -> Float[Array, ""]:
        """Return the mean cross-entropy plus the penalty. `answers` has the true digit of each row of pixels."""
        log_probabilities = jax.nn.log_softmax(logits(x, rows))
        cross_entropy = -jnp.mean(jnp.take_along_axis(log_probabilities, answers[:, None], axis=1))
        squared_norm = sum(jnp.sum(leaf**2) for leaf in jax.tree.leaves(x))
        return cross_entropy + 0.5 * weight_decay * squared_norm

    def measure(x: Weights) -> dict[str, float]:
        """Return the accuracy on the training digits and on the test digits."""
        is_right = np.argmax(np.asarray(logits(x, jnp.asarray(pixels))), axis=1) == labels
        return {
            "training accuracy": float(is_right[:NUM_TRAINING_ROWS].mean()),
            "test accuracy": float(is_right[NUM_TRAINING_ROWS:].mean()),
        }

    def draw(direction: Weights) -> Images:
        """Draw a direction in the space of weights, such as an eigenvector of the Hessian, as an image.

        The image is the leading left singular vector of the direction's matrix from the pixels to the hidden units.
        """
        first_layer = np.asarray(direction["hidden"])
        return {"direction, incoming weights": as_image(leading_pattern(first_layer))}

    # The first digits are the training set, and the remaining digits are the test set.
    data = (pixels[:NUM_TRAINING_ROWS], labels[:NUM_TRAINING_ROWS].astype(np.int32))
    return Instance(
        problem=Objective(loss, data),
        start=lambda key: random_weights(key, hidden, pixels.dtype),
        description=f"Digits by one hidden layer of {hidden} tanh units, cross-entropy, weight decay {weight_decay:g}; "
        f"{NUM_TRAINING_ROWS} digits train, {len(labels) - NUM_TRAINING_ROWS} test.",
        answer="no closed form is known",
        measure=measure,
        draw=draw,
    )
