"""Adversarial risk: bounds on a classifier's error if inputs may be changed, and a loss for training that reduces them.

A score f(x) classifies by its sign, labels are y ∈ {−1, +1}, and a loss l is a decreasing function of the margin y
f(x). The supremum transform is the worst score in a ball around x, so that its risk is the adversarial risk of f:

    Ψf(x, y) = −y max_{‖w‖_p ≤ ε} (−y) f(x + w),   max_w l(y f(x + w)) = l(y Ψf(x, y))
    f(x) = θᵀx + b:   Ψf(x, y) = θᵀx + b − y ε ‖θ‖_q,   1/p + 1/q = 1

For networks f = A_d s(⋯ s(A_1 x)) the tree transform Tf allows a different perturbation for each path from the output
to the input. So each unit takes its smallest or largest value, depending on the signs of the weights after it. That is
interval propagation, with the dual norm in the first layer:

    [lo, hi] = s(A_1 x ∓ ε ‖rows of A_1‖_q);   lo ← s(A⁺ lo + A⁻ hi),  hi ← s(A⁺ hi + A⁻ lo)
    Tf(x, +1) = lo,  Tf(x, −1) = hi,   y Tf(x, y) ≤ y Ψf(x, y) ≤ y f(x)

| paper        | here                                                     |
|--------------|----------------------------------------------------------|
| ε, p         | `radius`, `p`                                            |
| A_k, s       | layers of `monotone_network`                             |
| Ψf, Tf       | `supremum_transform`, `tree_transform`                   |
| l            | `loss`, of the margin                                    |
| Rad_n(T F)   | `rademacher`, or from `norm_bound` for linear classifiers |

Source: J. Khim and P.-L. Loh, *Adversarial Risk Bounds via Function Transformation*, 2018 (arXiv 1810.09519). The
abstract was at hand; the definitions are recalled, the form as intervals and the constants for linear classifiers
are derived here.

Guarantee: the order in the last line, for each x and y, so that the adversarial risk of f is at most E l(y Tf);
with probability 1 − δ at most (1/n) Σ l(yᵢ Tf(xᵢ, yᵢ)) + 2 Lip(l) Rad_n(T F) + 3 √(log(2/δ) / (2n)), l in [0, 1].

Departures: biases; several losses; a certificate from held-out examples, which does not depend on the class of
functions. The paper also has a regularized loss for linear classifiers, with the penalty Lip(l) ε ‖θ‖_q, an upper bound
on the loss of Ψf. It is not included here, since you can add that penalty to any loss.

Train with `transformed_loss`, where ε increases from 0 during the first half of the steps, and certify with
`adversarial_risk`. For a network trained without it, Tf is far from Ψf, and the bound is weak. The bounds do not
include rounding errors.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Sequence

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial
from jaxtyping import Array, Float, Scalar
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats
from ..core.errors import (
    InputError,
    check_callable,
    check_count,
    check_flag,
    check_fraction,
    check_nonnegative,
    check_positive,
    is_traced,
)
from ..parts._ignored import warn_of_ignored_options
from ..parts.attack import worst_inputs
from ..parts.dense import ACTIVATIONS, DenseNetwork, affine, dense_network
from ..parts.linear_bounds import dual_norm

__all__ = [
    "AdversarialRisk",
    "MonotoneNetwork",
    "adversarial_risk",
    "from_mlp",
    "interval",
    "logistic_loss",
    "monotone_network",
    "projected_gradient_attack",
    "supremum_transform",
    "transformed_loss",
    "tree_transform",
]
Labels = Float[Array, " rows"]
Rows = Float[Array, "rows d"]

_EXPECTED_INPUTS = "real numbers, an input in each row"
_EXPECTED_LABELS = "labels −1 and 1"
# All steps of an attack together are this many radii long, which is enough to cross the ball (Madry et al. 2018).
_ATTACK_PATH_LENGTH = 2.5


# ---- networks --------------------------------------------------------------------------------------


class MonotoneNetwork(DenseNetwork):
    """A score s_d(A_d s_{d−1}(⋯ s_1(A_1 x + b_1) ⋯) + b_d): a pytree of its weights and biases."""

    def __call__(self, x: Float[Array, "*rows d"]) -> Float[Array, "*rows"]:
        """Return the score of each row."""
        return super().__call__(x)[..., 0]


def monotone_network(layers: Sequence[tuple[ArrayLike, ArrayLike | None, str | Callable]]) -> MonotoneNetwork:
    """Make a network from layers `(weights, bias, activation)`, beginning at the input.

    **Arguments:** for each layer weights of shape (out, in), a bias of shape (out,) or None, and the activation:
    "identity", "relu", "tanh", "sigmoid", or JAX's function of that name. The last layer has one output.

    **Raises:** `InputError` for shapes that do not match, and for other activations. With one that decreases somewhere,
    such as GELU and SiLU, the bounds would be wrong.
    """
    network = dense_network(layers)
    outputs = network.weights[-1].shape[0]
    if outputs != 1:
        raise InputError(
            "layers", got=f"{outputs} outputs", expected="one, the score; for several classes certify f_y − f_j"
        )
    return MonotoneNetwork(network.weights, network.biases, network.activations)


def from_mlp(model: eqx.nn.MLP) -> MonotoneNetwork:
    """Make a network from an `equinox.nn.MLP` with one output, or a similar object with `layers` and activations.

    **Raises:** `InputError` as `monotone_network`, and for a model without them.
    """
    expected = "an equinox.nn.MLP whose layers are listed, or a list for monotone_network"
    missing = [name for name in ("layers", "activation", "final_activation") if not hasattr(model, name)]
    if missing:
        raise InputError("model", got=f"{type(model).__name__} without {', '.join(missing)}", expected=expected)
    if getattr(model, "scan", False):
        raise InputError("model", got="an MLP with scan=True", expected=expected)

    *hidden_layers, last_layer = model.layers
    # Equinox applies no activation at all in an MLP without hidden layers.
    final_activation = model.final_activation if hidden_layers else "identity"
    layers = [(layer.weight, layer.bias, model.activation) for layer in hidden_layers]
    return monotone_network([*layers, (last_layer.weight, last_layer.bias, final_activation)])


# ---- the transforms --------------------------------------------------------------------------------


def interval(
    network: MonotoneNetwork, x: Float[Array, "*rows d"], radius: float | Scalar, p: float = math.inf
) -> tuple[Float[Array, "*rows"], Float[Array, "*rows"]]:
    """Compute an interval that contains the network's score for every input within a distance ε of x.

    The bounds come from interval propagation through the layers. The function can be used inside `jit`.

    **Arguments:**
    - `radius`: ε, at least 0.
    - `p`: the order of the norm that measures the distance: 1, 2 or infinity.

    **Returns:** the lower and the upper bound, for each row of x.

    **Raises:** `InputError` for values out of range, and for x of another length.
    """
    check_nonnegative("radius", radius)
    _check_norm(p)
    _check_network(network)
    x = as_floats("x", x, _EXPECTED_INPUTS, requires_finite=False)
    input_size = network.weights[0].shape[1]
    if jnp.shape(x)[-1:] != (input_size,):
        raise InputError("x", got=trees.describe_array(x), expected=f"{input_size} columns, as the first layer")

    # In the first layer the bounds are exact: over the ball, a neuron varies by ε times the dual norm of its weights.
    # The activations are nondecreasing, so they map the ends of an interval to the ends of its image.
    first_layer, *later_layers = zip(network.weights, network.biases, network.activations, strict=True)
    weight, bias, activation = first_layer
    half_width = radius * jax.vmap(lambda row: dual_norm(row, p))(weight)
    center = affine(jnp.asarray(x), weight, bias)
    low = ACTIVATIONS[activation](center - half_width)
    high = ACTIVATIONS[activation](center + half_width)

    # Propagating the center and the half width takes two products for a layer, where the two ends would take four.
    for weight, bias, activation in later_layers:
        center = affine((low + high) / 2, weight, bias)
        half_width = affine((high - low) / 2, jnp.abs(weight), None)
        low = ACTIVATIONS[activation](center - half_width)
        high = ACTIVATIONS[activation](center + half_width)

    # The last layer has a single output, the score.
    return low[..., 0], high[..., 0]


def tree_transform(
    network: MonotoneNetwork, x: ArrayLike, y: ArrayLike, radius: float | Scalar, p: float = math.inf
) -> Float[Array, "*rows"]:
    """Return the tree transform Tf(x, y), a bound on the worst score for the label y within the radius around x.

    y Tf is a lower bound on the margin of every input within the radius. For linear classifiers it is exact.

    **Arguments:** as for `interval`; `y` — labels −1 and 1, one for each row.

    **Raises:** `InputError` as `interval`, and for other labels.
    """
    inputs = as_floats("x", x, _EXPECTED_INPUTS, requires_finite=False)
    labels = as_floats("y", y, _EXPECTED_LABELS)
    _check_labels(inputs, labels)
    low, high = interval(network, inputs, radius, p)
    return jnp.where(jnp.asarray(labels) > 0, low, high)


def supremum_transform(
    network: MonotoneNetwork, x: ArrayLike, y: ArrayLike, radius: float | Scalar, p: float = math.inf
) -> Float[Array, "*rows"]:
    """Return Ψf(x, y), the worst score for the label y within the radius, for a classifier with one layer.

    **Raises:** `InputError` as `tree_transform`, and for several layers, where there is no closed form.
    """
    _check_network(network)
    depth = len(network.weights)
    if depth > 1:
        raise InputError(
            "network", got=f"{depth} layers", expected="one; tree_transform bounds the transform of several"
        )
    return tree_transform(network, x, y, radius, p)


def _check_norm(p: object) -> None:
    if not isinstance(p, int | float) or p not in (1, 2, math.inf):
        raise InputError("p", got=repr(p), expected="1, 2 or infinity")


def _check_network(network: object) -> None:
    if not isinstance(network, MonotoneNetwork):
        got = trees.describe_torch_module(network) or type(network).__name__
        raise InputError("network", got, expected="a network from monotone_network")


def _check_labels(x: Rows, y: Labels) -> None:
    """Check that there is one label for each row of x and, unless they are traced, that all are −1 or 1."""
    if np.shape(y) != np.shape(x)[:-1]:
        raise InputError(
            "y",
            got=trees.describe_array(y),
            expected=f"one label for each row of x, which is {trees.describe_array(x)}",
        )
    if not is_traced(y):
        other_labels = np.setdiff1d(np.asarray(y), (-1, 1))
        if other_labels.size:
            raise InputError("y", got=f"labels such as {other_labels[0]}", expected=_EXPECTED_LABELS)


# ---- training --------------------------------------------------------------------------------------


def logistic_loss(margin: Array) -> Array:
    """Return the logistic loss log(1 + exp(−margin)), with which the transformed loss of a linear model is convex."""
    return jax.nn.softplus(-margin)


def transformed_loss(
    radius: float, p: float = math.inf, *, loss: Callable[[Array], Array] = logistic_loss
) -> Callable[..., Float[Array, " rows"]]:
    """Make a function `(network, (x, y))` that returns an upper bound l(y Tf(x, y)) on each row's adversarial loss.

    `FiniteSum` accepts it as a loss, and a network can be the point for `minimize` and Optax. A third argument replaces
    the radius, to increase it from 0 during training.

    **Arguments:** `radius`, `p` — as for `interval`; `loss` — a nonincreasing function of the margin.

    **Raises:** `InputError` for values out of range.
    """
    check_callable("loss", loss)
    check_nonnegative("radius", radius)
    _check_norm(p)

    def losses(
        network: MonotoneNetwork, batch: tuple[Rows, Labels], radius: float | Scalar = radius
    ) -> Float[Array, " rows"]:
        x, y = batch
        return loss(jnp.asarray(y) * tree_transform(network, x, y, radius, p))

    return losses


# ---- the certificate and the attack ----------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class AdversarialRisk:
    """Errors of a classifier, and a bound, if inputs may be changed within the radius.

    **Fields:**
    - `clean_error`: the fraction of examples with a margin of at most 0; `certified_error`: the fraction with y Tf ≤ 0,
      an upper bound on the error under any attack on these examples.
    - `certified_loss`: the mean ramp loss min(1, max(0, 1 − m/margin)) of m = y Tf (held out: the certified error).
    - `complexity`, `deviation`: the other two terms of the bound.
    - `bound`: an upper bound on the adversarial risk for new examples, with probability 1 − δ; `vacuous`: whether it is
      at least 1, which is always true of a risk.
    """

    clean_error: float
    certified_error: float
    certified_loss: float
    complexity: float
    deviation: float

    @property
    def bound(self) -> float:
        return self.certified_loss + self.complexity + self.deviation

    @property
    def vacuous(self) -> bool:
        return self.bound >= 1


def adversarial_risk(
    network: MonotoneNetwork,
    x: Rows,
    y: Labels,
    radius: float,
    p: float = math.inf,
    *,
    held_out: bool = False,
    norm_bound: float | None = None,
    rademacher: float | None = None,
    margin: float = 1.0,
    failure_probability: float = 0.05,
) -> AdversarialRisk:
    """Compute an upper bound on the adversarial risk, from held-out examples or from the training data.

    The adversarial risk is the probability that some perturbation Δx of an input with ‖Δx‖_p ≤ `radius` causes an
    error. The certified error is the fraction of the n examples for which interval propagation cannot rule that out.

    **Arguments:**
    - `network`: the classifier, whose score has the sign of the predicted label.
    - `x`, `y`: the inputs as rows, and their labels −1 and 1.
    - `radius`, `p`: the size of the perturbations, and the order of their norm: 1, 2 or infinity.
    - `failure_probability`: δ. The bound holds with a probability of at least 1 − δ.
    - `margin`: the width of the ramp loss clip(1 − y · score / `margin`, 0, 1), whose Lipschitz constant is 1/margin.
      On training data, the bound uses this loss in place of the error.

    Give exactly one of these three arguments:
    - `held_out`: True if the examples were not used for training. The bound is the certified error + √(log(1/δ)/(2n)),
      by Hoeffding's inequality.
    - `norm_bound`: a bound on ‖(θ, b)‖₂ for a linear classifier θᵀx + b. It must be chosen before seeing the data.
    - `rademacher`: the Rademacher complexity of the worst-case scores (see `tree_transform`), over the class of
      networks among which the training chose.

    **Raises:** `InputError` for data that cannot be used, values out of range, or a network outside of the class.
    """
    check_flag("held_out", held_out)
    if sum((held_out, norm_bound is not None, rademacher is not None)) != 1:
        got = f"held_out={held_out}, norm_bound={norm_bound}, rademacher={rademacher}"
        raise InputError("held_out, norm_bound and rademacher", got, expected="exactly one of them")
    check_positive("margin", margin)
    check_fraction("failure_probability", failure_probability)
    check_positive("failure_probability", failure_probability)
    x = as_floats("x", x, _EXPECTED_INPUTS, requires_finite=False)
    y = as_floats("y", y, _EXPECTED_LABELS)

    # `tree_transform` bounds each example's worst score within the radius. Times the label, that bounds its margin.
    certified_margins = np.asarray(y * tree_transform(network, x, y, radius, p), np.float64)
    n = certified_margins.size
    if certified_margins.ndim != 1 or n == 0:
        raise InputError(
            "x", got=trees.describe_array(x), expected="an array of shape (rows, columns) with at least 1 row"
        )
    clean_margins = np.asarray(y * network(jnp.asarray(x)))
    clean_error = _compute_error_rate(clean_margins)
    certified_error = _compute_error_rate(certified_margins)

    # Held-out examples need only Hoeffding's inequality. On training data, the bound is the mean ramp loss plus a
    # Rademacher term and a deviation term.
    if held_out:
        is_margin_given = margin != 1.0
        warn_of_ignored_options("with held_out=True", margin=is_margin_given)
        certified_loss = certified_error
        complexity = 0.0
        deviation = math.sqrt(math.log(1 / failure_probability) / (2 * n))
    else:
        if norm_bound is not None:
            rademacher = _bound_linear_rademacher(network, np.asarray(x), radius, p, norm_bound)
        check_nonnegative("rademacher", rademacher)
        certified_loss = float(np.mean(np.clip(1 - certified_margins / margin, 0, 1)))
        complexity = 2 / margin * float(rademacher or 0.0)
        deviation = 3 * math.sqrt(math.log(2 / failure_probability) / (2 * n))
    return AdversarialRisk(
        clean_error=clean_error,
        certified_error=certified_error,
        certified_loss=certified_loss,
        complexity=complexity,
        deviation=deviation,
    )


def _compute_error_rate(margins: np.ndarray) -> float:
    """Return the fraction of the margins that are not positive. A margin of NaN counts as an error."""
    is_correct = margins > 0
    return float(np.mean(~is_correct))


def _bound_linear_rademacher(
    network: MonotoneNetwork, x: np.ndarray, radius: float, p: float, norm_bound: float
) -> float:
    """Bound the Rademacher complexity of linear classifiers θᵀx + b under perturbations with ‖w‖_p ≤ ε = `radius`.

    For n examples and ‖(θ, b)‖₂ ≤ M = `norm_bound`, the bound is

        M r/√n + ε M c/(2√n).

    The first term is the usual bound for linear functions, with r² = mean ‖(x, 1)‖₂². The second term accounts for the
    adversary, who lowers each margin by ε ‖θ‖_q. Here q is the dual exponent of p, and c = max ‖θ‖_q/‖θ‖₂. The factor
    1/(2√n) bounds E max(0, (1/n) Σ σᵢ) for random signs σᵢ.
    """
    check_positive("norm_bound", norm_bound)
    if len(network.weights) > 1 or network.activations[0] != "identity":
        raise InputError(
            "norm_bound", got=norm_bound, expected="a linear classifier; for other classes give their `rademacher`"
        )
    norm = float(trees.norm(network))
    if norm > norm_bound:
        raise InputError("norm_bound", got=norm_bound, expected=f"at least the norm {norm:.6g} of the weights and bias")

    n, dimension = x.shape
    bias_input = 0.0 if network.biases[0] is None else 1.0
    r = math.sqrt(float(np.sum(np.square(x, dtype=np.float64))) / n + bias_input)
    c = math.sqrt(dimension) if p == math.inf else 1.0
    return norm_bound * (r + radius * c / 2) / math.sqrt(n)


def projected_gradient_attack(
    network: MonotoneNetwork, x: Rows, y: Labels, radius: float | Scalar, p: float = math.inf, *, steps: int = 40
) -> Float[Array, "rows d"]:
    """Attack a network: find inputs x + w with ‖w‖_p ≤ ε and small margins, by steepest descent from w = 0.

    The steps have length 2.5 ε / `steps`, and the worst point on the way is returned. For a linear classifier none in
    the ball is worse. p is 2 or infinity.

    **Raises:** `InputError` as `tree_transform`, and for p = 1.
    """
    _check_network(network)
    check_count("steps", steps, 1)
    check_nonnegative("radius", radius)
    x = as_floats("x", x, _EXPECTED_INPUTS)
    y = as_floats("y", y, _EXPECTED_LABELS)
    _check_labels(x, y)
    objective = Partial(_negative_margins, network, y)
    step_size = _ATTACK_PATH_LENGTH * radius / steps
    return worst_inputs(objective, x, radius, p, steps=steps, step_size=step_size)[0]


def _negative_margins(network: MonotoneNetwork, y: Labels, x: Rows) -> Float[Array, " rows"]:
    """Return −y f(x) for each row, which the attack maximizes."""
    return -y * network(x)
