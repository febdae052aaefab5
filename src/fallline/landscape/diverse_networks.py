"""Diversity of hidden units: when a small gradient implies a small loss.

For the squared loss L = (1/2m) Σ rᵢ² of m predictions with residuals r and Jacobian J, the gradient is Jᵀr/m. So

    ‖∇L‖ ≥ s ‖r‖ / m,    L ≤ m ‖∇L‖² / 2s²        with the smallest singular value s of J

and where s > 0 every stationary point fits all data. Units that have collapsed onto few directions make s = 0: then the
bound is infinite, and training can stall. Diverse directions keep s near that of infinitely many random units. How
diverse n directions are says their discrepancy,

    D(W) = (1/n²) Σ k(wᵢ, wⱼ)² − E k(u, v)²,    k(w, w') = (π − angle) / 2π,

which is 0 for a uniform cover of the sphere, and never negative.

| paper                     | here                          |
|---------------------------|-------------------------------|
| s_m(D), extended features | `Diversity.smallest`          |
| L₂²(W)                    | `discrepancy`                 |

Source: B. Xie, Y. Liang and L. Song, *Diverse Neural Network Learns True Target Functions*, AISTATS 2017 (arXiv
1611.03131). The bound for any model and the expectation in closed form are our own derivations.

Guarantee: the bound on the loss holds at every point, for any model with squared loss.

Departures: the paper trains the first layer of a ReLU network with fixed outputs; here J is that of all parameters.

Use it when training stalls, or to choose an initial point. It says nothing about new data.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import overload

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike

from ..core.arrays.inputs import as_float64, as_floats
from ..core.errors import InputError, check_count, check_nonnegative, is_traced, warn_user
from ..core.models.entry import takes_modules
from ..core.results._outcome import Outcome
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from .arc_cosine import arc_cosine_kernel
from .linearized import as_targets, linearize

__all__ = ["Diversity", "discrepancy", "diversify", "diversity", "kernel_limit"]

# The kernel's smallest eigenvalue is lost in rounding if it is below this fraction of the largest, and the inputs are
# so many standard deviations from the origin.
_MIN_RESOLVED_EIGENVALUE = 1e-6
_MAX_INPUT_OFFSET = 1e4

_QUADRATURE_POINTS = 4096  # of the midpoint rule over the angle between two directions
_REPEATED_UNIT_ANGLE = 1e-2  # units closer than about this count as repeated, and are moved apart by as much
_DEFAULT_STEPS = 300


@dataclasses.dataclass(frozen=True)
class Diversity(Outcome):
    """How well the gradients of m predictions tell the examples apart, and what that implies for the loss.

    **Fields:**
    - `smallest`, `largest`: the extreme singular values of the Jacobian; `rank`: the number that are not 0.
    - `loss`: half the mean squared residual; `gradient_norm`: the norm of its gradient.
    - `bound`: the largest loss that this gradient allows. It is infinite where `smallest` is 0.
    """

    predictions: int
    rank: int
    smallest: float
    largest: float
    loss: float
    gradient_norm: float
    bound: float

    def __str__(self) -> str:
        if self.rank < self.predictions:
            return (
                f"loss {self.loss:.4g}, and the gradient bounds nothing: the Jacobian has rank {self.rank} for "
                f"{self.predictions} predictions, so that training can stall; are units or examples repeated?"
            )
        return (
            f"loss {self.loss:.4g}, at most {self.bound:.4g} by the gradient {self.gradient_norm:.2e} and the smallest "
            f"singular value {self.smallest:.3g}"
        )


@takes_modules("model", functions=["predict"])
def diversity(
    predict: Callable[[PyTree, PyTree], Array], model: PyTree, inputs: PyTree, targets: ArrayLike
) -> Diversity:
    """Compute the smallest singular value of the model's Jacobian, and the bound that it gives on the squared loss.

    **Arguments:**
    - `predict`: `predict(model, inputs) -> outputs`, one row for each example; `model`: a pytree of arrays, an Equinox
      or a Flax NNX model; `inputs`: arrays that share one leading axis of examples.
    - `targets`: of the shape of the outputs.

    It computes in float64, whatever the model has.

    **Returns:** a `Diversity` with the singular values and the bound.

    **Raises:** `InputError` for more predictions than parameters, more than 8,192, or targets of another shape.

    **Example:** Random ReLU units give the Jacobian full rank. Identical units do not, and training can stall.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> X, y = rng.normal(size=(10, 3)), rng.normal(size=10)
    >>> predict = lambda W, X: jnp.maximum(X @ W.T, 0).sum(axis=1)
    >>> for W in [rng.normal(size=(30, 3)), np.ones((30, 3))]:
    ...     print("rank", fl.landscape.diversity(predict, W, X, y).rank)
    rank 10
    rank 3
    ```
    """
    # The Jacobian is J = U S Vᵀ. `singular_values` is the diagonal of S in ascending order, and `left_singular_vectors`
    # is U.
    linearization = linearize(predict, model, inputs)
    singular_values = linearization.singular_values
    residuals = linearization.predictions - as_targets(targets, linearization)
    m = residuals.size

    smallest = float(singular_values[0])

    # The gradient of the loss is Jᵀr / m for the residuals r, and ‖Jᵀr‖ = ‖S Uᵀr‖.
    gradient_norm = float(np.linalg.norm(singular_values * (residuals @ linearization.left_singular_vectors))) / m
    return Diversity(
        predictions=m,
        rank=int(np.count_nonzero(singular_values)),
        smallest=smallest,
        largest=float(singular_values[-1]),
        loss=float(np.mean(residuals**2) / 2),
        gradient_norm=gradient_norm,
        bound=m * gradient_norm**2 / (2 * smallest**2) if smallest > 0 else np.inf,
    )


def kernel_limit(inputs: ArrayLike) -> float:
    """Compute the smallest eigenvalue of the tangent kernel of an infinitely wide layer of random ReLU units.

    Let J be the Jacobian of the predictions in the input weights of n units, whose output weights are ±1. The result
    is the limit of λ_min(JJᵀ)/n for n → ∞.

    **Arguments:** `inputs` has one row for each example.
    """
    x = as_float64("inputs", inputs, "an array with one row for each example", ndim=2)
    with jax.enable_x64(True):
        kernel = np.asarray(arc_cosine_kernel(jnp.asarray(x), jnp.asarray(x), 0))
    eigenvalues = np.linalg.eigvalsh(kernel * (x @ x.T))
    smallest, largest = eigenvalues[0], eigenvalues[-1]

    # Inputs far from the origin are nearly parallel, so the angles between them lose half of their digits.
    deviation = np.max(x.std(axis=0))
    is_far_from_origin = deviation > 0 and np.max(np.abs(x.mean(axis=0))) > _MAX_INPUT_OFFSET * deviation
    if is_far_from_origin and smallest < _MIN_RESOLVED_EIGENVALUE * largest:
        warn_user("inputs: they are so far from the origin that the result is lost in rounding; center them")
    return max(float(smallest), 0.0)


# ---- the discrepancy of the units ----------------------------------------------------------------------


def discrepancy(weights: Float[Array, "n d"]) -> Float[Array, ""]:
    """Measure how unevenly the directions of units, one in each row, cover the sphere. It can serve as a penalty."""
    weights = _read_units(weights)
    return jnp.mean(arc_cosine_kernel(weights, weights, 0) ** 2) - _expected_squared_kernel(weights.shape[1])


def _read_units(weights: ArrayLike) -> Array:
    return jnp.asarray(as_floats("weights", weights, "an array with one row for each unit", ndim=2))


def _expected_squared_kernel(d: int) -> float:
    """Average ((π − θ) / 2π)² over the angle θ of two random directions, whose density is proportional to sin^(d−2)."""
    if d == 1:
        return 0.125  # the angle is 0 or π
    angles = (np.arange(_QUADRATURE_POINTS) + 0.5) * np.pi / _QUADRATURE_POINTS
    density = np.exp((d - 2) * np.log(np.sin(angles)))
    return float(np.sum(((np.pi - angles) / (2 * np.pi)) ** 2 * density) / np.sum(density))


@overload
def diversify(
    weights: None = None, strength: float = ..., *, steps: int = ..., where: Callable[[PyTree], Array] | None = ...
) -> optax.GradientTransformation: ...


@overload
def diversify(
    weights: ArrayLike, strength: float = ..., *, steps: int = ..., where: Callable[[PyTree], Array] | None = ...
) -> Array: ...


def diversify(
    weights: ArrayLike | None = None,
    strength: float = 1.0,
    *,
    steps: int = _DEFAULT_STEPS,
    where: Callable[[PyTree], Array] | None = None,
) -> Array | optax.GradientTransformation:
    """Spread out the directions of hidden units, either in given weights or during a training run.

    Both uses lower the `discrepancy`, which measures how unevenly the directions cover the sphere.

    - `diversify(weights)` takes `steps` steps on a matrix with one unit in each row, and returns the new matrix. The
      rows keep their norms. Use the result as an initial point.
    - `diversify(strength=0.1, where=lambda x: x["w"])` returns an Optax transformation that adds the gradient of
      `strength` times the discrepancy. `where` picks the weights among the parameters. Chain the transformation before
      the optimizer.

    **Raises:** `InputError` for a unit whose weights are all 0.
    """
    if weights is None:
        if not callable(where):
            raise InputError("where", got=repr(where), expected="a function that picks the weights, one unit a row")
        check_nonnegative("strength", strength)
        warn_of_ignored_options("without `weights`", steps=differs_from_default(steps, _DEFAULT_STEPS))
        return _discrepancy_penalty(strength, where)

    check_count("steps", steps, 0)
    warn_of_ignored_options("with `weights`", strength=differs_from_default(strength, 1.0), where=where is not None)
    units = _read_units(weights)
    if not is_traced(units) and not np.all(np.any(np.asarray(units), axis=1)):
        raise InputError("weights", got="a unit whose weights are all 0", expected="rows with a direction")
    return _spread_directions(units, jnp.int32(steps))


@jax.jit
def _spread_directions(units: Array, steps: Array) -> Array:
    """Spread out the directions of the `units`, one in each row, by gradient descent on their discrepancy.

    The discrepancy measures how unevenly directions cover the sphere. The step size is the number of units, and each
    step is projected back to the sphere. Return the new directions, scaled to the rows' original norms.
    """
    norms = jnp.linalg.norm(units, axis=1, keepdims=True)
    directions = units / norms

    # Units with the same direction have the same gradient, so only a random nudge can separate them.
    nudge_size = jnp.where(steps > 0, _REPEATED_UNIT_ANGLE, 0)
    nudge = nudge_size * jax.random.normal(jax.random.key(0), units.shape, units.dtype)
    are_parallel = directions @ directions.T > 1 - _REPEATED_UNIT_ANGLE**2
    is_repeated = jnp.sum(are_parallel, axis=1, keepdims=True) > 1  # Each direction is also parallel to itself.
    start = directions + is_repeated * nudge

    def step(_index: Array, current: Array) -> Array:
        moved = current - len(units) * jax.grad(discrepancy)(current)
        return moved / jnp.linalg.norm(moved, axis=1, keepdims=True)

    return norms * jax.lax.fori_loop(0, steps, step, start)


def _discrepancy_penalty(strength: float, where: Callable[[PyTree], Array]) -> optax.GradientTransformation:
    """Build the transformation that adds the gradient of `strength` times the discrepancy of `where(params)`."""

    def update(updates: PyTree, state: optax.OptState, params: PyTree | None = None) -> tuple[PyTree, optax.OptState]:
        if params is None:
            raise ValueError("diversify needs the parameters: call update(gradients, state, params)")
        penalty_gradient = jax.grad(lambda x: discrepancy(where(x)))(params)
        updates = jax.tree.map(lambda g, extra: g + (strength * extra).astype(g.dtype), updates, penalty_gradient)
        return updates, state

    return optax.GradientTransformation(lambda params: optax.EmptyState(), update)
