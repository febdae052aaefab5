"""diffGrad: Adam whose step is damped where the gradient hardly changes between two steps.

Solves min E f(x) from stochastic gradients g_t. Per coordinate:

    m ← β₁ m + (1 − β₁) g,   v ← β₂ v + (1 − β₂) g²,   ξ = σ(|g_prev − g|) = 1 / (1 + exp(−|g_prev − g|))
    x ← x − α ξ m̂ / (√v̂ + ε),   m̂ = m / (1 − β₁ᵗ),   v̂ = v / (1 − β₂ᵗ);   then g_prev ← g

| paper        | here              |
|--------------|-------------------|
| α            | `learning_rate`   |
| β₁, β₂, ε    | `b1`, `b2`, `eps` |
| ξ (DFC)      | `friction`        |

Source: S. R. Dubey, S. Chakraborty, S. K. Roy, S. Mukherjee, S. K. Singh and B. B. Chaudhuri,
*diffGrad: An Optimization Method for Convolutional Neural Networks*, IEEE TNNLS 2020
(arXiv 1909.11015), Algorithm 1.

Guarantee, as the paper claims it: regret O(√T) in online convex optimization under Adam's
assumptions. The proof inherits the gap of Adam's (Reddi, Kale and Kumar 2018).

Departures: none. The first official code kept g_prev by reference, so that ξ was 1/2 from the
second step on; this is the algorithm of the paper. The authors' code also adds ε before the bias correction of v, which
matters only for gradients near ε.

ξ lies in [1/2, 1): where gradients are small, as those of a mean loss are, ξ ≈ 1/2 and this is Adam at half the
learning rate (the claims measure it). Unlike Adam it is not invariant to the scale of the loss, so not to summing in
place of averaging, nor to clipping the gradient first. It stores one array more than Adam. Use it where consecutive
gradients differ by the order of one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Int, PyTree

from ..core.algorithms._marks import with_algorithm
from ..core.arrays.trees import cast_like, describe_array
from ..core.errors import InputError, check_fraction, check_nonnegative, check_rate_or_schedule
from ..parts._transformations import make_transformation, may_be_positive
from ..parts.tuning.tuned import Default, are_defaults, plain
from ..parts.tuning.variables import Suits, tunable
from ._leaves import at_least_float32_dtype, check_real_arrays

__all__ = ["diffgrad", "scale_by_diffgrad"]

_DEFAULT_LEARNING_RATE = Default(1e-3)
_DEFAULT_EPS = Default(1e-8)
_ASSUMED_SCALES = Suits(distance=0.04, curvature=25.0)  # gradients of order 1, which the friction needs

Friction = Callable[[Array, Array], Array]


class DiffGradState(NamedTuple):
    """Steps so far; the two moments and the previous gradient, each like the parameters, in at least float32."""

    count: Int[Array, ""]  # type: ignore[assignment]  # the name that Optax's tools look for
    mu: optax.Updates
    nu: optax.Updates
    previous: optax.Updates


def sigmoid_of_change(previous: Array, gradient: Array) -> Array:
    """Compute the paper's friction coefficient ξ = σ(|previous − gradient|), elementwise in [1/2, 1)."""
    return jax.nn.sigmoid(jnp.abs(previous - gradient))


def scale_by_diffgrad(
    b1: float = 0.9, b2: float = 0.999, eps: float = 1e-8, *, friction: Friction | None = None
) -> optax.GradientTransformation:
    """Rescale the gradient as Adam does, times a friction coefficient. Chain it with a learning rate in `optax.chain`.

    **Arguments:**
    - `b1`, `b2`: decay of the moments, in [0, 1); `eps`: added to the root, at least 0.
    - `friction`: `(previous gradient, gradient) -> coefficient`, elementwise; by default the paper's.

    **Raises:** `InputError` for values out of range; in `init`, for parameters that are not real.
    """
    check_fraction("b1", b1)
    check_fraction("b2", b2)
    check_nonnegative("eps", eps)
    coefficient = sigmoid_of_change if friction is None else friction
    _check_friction(coefficient)

    def init(params: PyTree) -> DiffGradState:
        check_real_arrays("params", params, "real floating arrays: |g_prev − g| compares coordinates")

        def zeros() -> PyTree:
            return jax.tree.map(lambda leaf: jnp.zeros_like(leaf, at_least_float32_dtype(leaf)), params)

        return DiffGradState(count=jnp.zeros((), jnp.int32), mu=zeros(), nu=zeros(), previous=zeros())

    def update(updates: PyTree, state: DiffGradState, params: PyTree | None = None) -> tuple[PyTree, DiffGradState]:
        """Update Adam's moments `mu` and `nu`, and multiply Adam's direction by the friction coefficient."""
        del params
        gradient = jax.tree.map(lambda g: g.astype(at_least_float32_dtype(g)), updates)
        mu = optax.tree.update_moment(gradient, state.mu, b1, 1)
        nu = optax.tree.update_moment_per_elem_norm(gradient, state.nu, b2, 2)
        count = jnp.asarray(optax.safe_increment(state.count))
        mu_hat = optax.tree.bias_correction(mu, b1, count)
        nu_hat = optax.tree.bias_correction(nu, b2, count)

        def scale(g: Array, previous_g: Array, m: Array, v: Array) -> Array:
            return coefficient(previous_g, g) * m / (jnp.sqrt(v) + eps)

        scaled = jax.tree.map(scale, gradient, state.previous, mu_hat, nu_hat)

        # Adding 0 · step makes XLA read the old gradient before it overwrites it, which saves a copy.
        previous = jax.tree.map(lambda g, step: g + 0 * step, gradient, scaled)
        return cast_like(scaled, updates), DiffGradState(count, mu, nu, previous)

    return make_transformation(init, update)


def _check_friction(friction: Friction) -> None:
    """Require a function that maps two gradients to one coefficient, or to one for each coordinate."""
    if not callable(friction):
        raise InputError(
            "friction", got=repr(friction), expected="a function (previous gradient, gradient) -> coefficient, or None"
        )

    expected = "a coefficient for each coordinate"
    gradient = jax.ShapeDtypeStruct((2,), jnp.float32)
    try:
        coefficient = jax.eval_shape(friction, gradient, gradient)
    except Exception as error:
        raise InputError(
            "friction", got=f"a function that fails with {type(error).__name__}", expected=expected
        ) from error
    if getattr(coefficient, "shape", None) not in ((), gradient.shape):
        raise InputError("friction", got=f"a function that gives {describe_array(coefficient)}", expected=expected)


def diffgrad(
    learning_rate: optax.ScalarOrSchedule = _DEFAULT_LEARNING_RATE,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = _DEFAULT_EPS,
    *,
    weight_decay: float = 0.0,
    friction: Friction | None = None,
) -> optax.GradientTransformation:
    """diffGrad (Dubey et al. 2020, Algorithm 1) with the paper's defaults.

    **Arguments:**
    - `learning_rate`: α, a number or a schedule.
    - `b1`, `b2`, `eps`, `friction`: as for `scale_by_diffgrad`. The friction is the factor that damps the step.
    - `weight_decay`: this multiple of the parameters is added to the gradient, as in the official code. If you want
      decoupled decay, put `optax.add_decayed_weights` after `scale_by_diffgrad` in a chain.

    If you keep the defaults of `learning_rate`, `eps`, `weight_decay` and `friction`, and the problem has few
    variables, `minimize` measures the curvature and rescales the variables to match the default learning rate.

    **Returns:** an Optax transformation.

    **Raises:** `InputError` for values out of range.

    **Example:** It is an Optax transformation: use it in your own training loop, or in `minimize`.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> loss = lambda x: jnp.sum((x - jnp.array([1.0, -2.0])) ** 2)
    >>> solver = fl.optimizer(fl.descent.diffgrad, learning_rate=0.1)
    >>> print(fl.minimize(loss, jnp.zeros(2), solver).x.round(2))
    [ 1. -2.]
    ```
    """
    check_rate_or_schedule("learning_rate", learning_rate)
    check_nonnegative("weight_decay", weight_decay)

    has_default_rate_and_eps = are_defaults(learning_rate, eps)

    # Without weight decay, `update` can be called without the parameters.
    has_weight_decay = may_be_positive(weight_decay)
    transformation = optax.chain(
        optax.add_decayed_weights(weight_decay) if has_weight_decay else optax.identity(),
        scale_by_diffgrad(b1, b2, plain(eps), friction=friction),
        optax.scale_by_learning_rate(plain(learning_rate)),
    )

    if has_default_rate_and_eps and not has_weight_decay and friction is None:
        # Mark the optimizer, so that `minimize` may rescale the variables to suit the default learning rate.
        return with_algorithm(tunable(transformation, _ASSUMED_SCALES), "diffgrad")
    return with_algorithm(transformation, "diffgrad")
