"""The shortest path of gradient descent: the distance to a solution, and how closely training kept to it.

For f: ℝᵖ → ℝᵐ with more parameters than predictions and ‖θ − θ₀‖ = d, r = ‖f(θ) − y‖, let all singular values of the
Jacobian near the path be between α and β. Gradient descent on ½r² with steps of at most 1/2β² then keeps to

    r₀ − β d  ≤  r  ≤  r₀ − (α/4) d          (the corridor)
    length of the path  ≤  4 r₀/α,    r_t² ≤ (1 − ηα²/2)ᵗ r₀²

and every solution is at least r₀/β away from the initial point. With single random examples the rate is 1 − ηα²/2m, in
expectation.

| paper      | here                                                  |
|------------|-------------------------------------------------------|
| α, β       | `least`, `most`                                       |
| θ₀, r₀     | `start`, `first_misfit`                               |

Source: S. Oymak and M. Soltanolkotabi, *Overparameterized Nonlinear Learning: Gradient Descent Takes the Shortest
Path?*, ICML 2019 (arXiv 1812.10004), Theorems 2.1, 2.2 and 3.1; the constants are from memory.

Guarantee: with α and β that hold on the whole ball of radius 4r₀/α, as `linear_constants` gives them for generalized
linear models. Else they are measured at the checkpoints, and the answer says so.

Departures: in practice steps 100 to 300 times as large as the theory's work too. The corridor is tested, whatever the
steps.

Use it after the training of a network with more parameters than examples.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np
from jaxtyping import Float, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_float64, split_parameters
from ..core.errors import InputError, check_count, check_positive, warn_user
from ..core.models.entry import takes_modules
from ..core.results._outcome import Outcome
from .linearized import Linearization, Predict, as_targets, linearize

__all__ = ["TrainingPath", "linear_constants", "shortest_path"]

# relative to the first misfit or the path's length; an inequality may be violated by so much
_INEQUALITY_TOLERANCE = 1e-9
_CONSTANT_TOLERANCE = 1e-5  # relative; the user's constants may have been computed in float32
_SINGULAR_VALUE_ROUNDING = 1e-14  # relative to the largest singular value


@dataclasses.dataclass(frozen=True)
class TrainingPath(Outcome):
    """The path of a training run through its checkpoints. The arrays have an entry for each of these points.

    **Fields:**
    - `misfits`: the residual norms r; `distances`: from the initial point.
    - `length`: that of the path through the checkpoints.
    - `nearest`: the distance from the initial point to the nearest solution of the linearized model.
    - `least`, `most`: the bounds α and β on the Jacobian's singular values.
    - `proved`: whether these bounds hold everywhere, or were only measured at the points.
    """

    misfits: Float[np.ndarray, " k"]
    distances: Float[np.ndarray, " k"]
    length: float
    nearest: float
    least: float
    most: float
    proved: bool

    @property
    def first_misfit(self) -> float:
        """The residual norm r₀ at the initial point."""
        return float(self.misfits[0])

    @property
    def corridor(self) -> tuple[Float[np.ndarray, " k"], Float[np.ndarray, " k"]]:
        """The lowest and highest misfits that the theory allows at these distances."""
        low = np.maximum(self.first_misfit - self.most * self.distances, 0)
        return low, self.first_misfit - self.least / 4 * self.distances

    @property
    def straightness(self) -> float:
        """Length of the path over the distance of its ends: 1 for a straight line."""
        return self.length / float(self.distances[-1]) if self.distances[-1] else 1.0

    @property
    def inequalities(self) -> dict[str, tuple[float, float]]:
        """The theory's inequalities by name, each as a pair (left, right) that should satisfy left ≤ right.

        The misfit is the norm of the residual, and r₀ is the initial misfit. The singular values of the Jacobian lie
        between α and β. The theory gives a lower and an upper bound on the misfit at each checkpoint, which form a
        corridor. Each of these bounds is tested at its worst checkpoint.
        """
        lower, upper = self.corridor
        worst_above = int(np.argmax(self.misfits - upper))
        worst_below = int(np.argmax(lower - self.misfits))
        alpha, beta = self.least, self.most
        max_length = 4 * self.first_misfit / alpha if alpha > 0 else np.inf
        return {
            "misfit within the corridor, from above": (float(self.misfits[worst_above]), float(upper[worst_above])),
            "misfit within the corridor, from below": (float(lower[worst_below]), float(self.misfits[worst_below])),
            "length of the path at most 4r₀/α": (self.length, max_length),
            "every solution at least r₀/β away": (self.first_misfit / beta, self.nearest),
        }

    @property
    def violated(self) -> tuple[str, ...]:
        """The names of the inequalities that do not hold."""
        slack = _INEQUALITY_TOLERANCE * max(self.first_misfit, self.length)
        return tuple(name for name, (left, right) in self.inequalities.items() if not left <= right + slack)

    def rate(self, step_size: float, examples: int | None = None) -> float:
        """Compute the guaranteed factor by which a step of gradient descent lowers the squared misfit.

        With `examples`, it is the factor in expectation for a step on one of so many examples.
        """
        check_positive("step_size", step_size)
        if examples is not None:
            check_count("examples", examples, 1)
        return 1 - step_size * self.least**2 / (2 * (examples or 1))

    def __str__(self) -> str:
        """Compare the distance traveled with the distance to a solution, and list the theory's inequalities."""
        distance_moved = self.distances[-1]
        distance_to_solution = self.nearest
        if distance_to_solution > 0:
            distance_ratio = distance_moved / distance_to_solution
        elif distance_moved > 0:  # the initial point was a solution already
            distance_ratio = np.inf
        else:
            distance_ratio = 1.0

        # This is the path's length divided by the distance moved. It is 1 for a straight path, and larger otherwise.
        path_ratio = self.straightness
        min_singular_value, max_singular_value = self.least, self.most
        source_of_bounds = "proved" if self.proved else "measured at the checkpoints"
        lines = [
            f"misfit {self.misfits[0]:.4g} → {self.misfits[-1]:.4g} at a distance of {distance_moved:.4g}: "
            f"{distance_ratio:.3g} times that of the nearest linearized solution; path {path_ratio:.3g} times as long",
            f"singular values of the Jacobian from {min_singular_value:.3g} to {max_singular_value:.3g}, "
            f"{source_of_bounds}",
        ]
        for name, (left, right) in self.inequalities.items():
            verdict = "violated" if name in self.violated else "holds"
            lines.append(f"  {name}: {left:.4g} ≤ {right:.4g}, {verdict}")
        return "\n".join(lines)


@takes_modules("start", "trained", "checkpoints", functions=["predict"])
def shortest_path(
    predict: Predict,
    start: PyTree,
    trained: PyTree,
    inputs: PyTree,
    targets: ArrayLike | None = None,
    *,
    checkpoints: Sequence[PyTree] = (),
    constants: tuple[float, float] | None = None,
) -> TrainingPath:
    """Measure how far training went, and test the theoretical bounds that relate this distance to the misfit.

    The misfit is ‖predictions − targets‖. The bounds depend on α and β, the smallest and the largest singular value of
    the Jacobian of the predictions.

    **Arguments:**
    - `predict`: `predict(model, inputs) -> outputs`, one row for each example; `start`, `trained`: the model
      before and after, as pytrees of arrays, Equinox or Flax NNX models.
    - `inputs`: the training examples, with a leading axis of rows.
    - `targets`: an array of the shape of the outputs. The default is the outputs of the trained model, which suits a
      model that was trained with a loss other than the squared error.
    - `checkpoints`: the model on the way, in order. With few of them the path looks shorter than it was.
    - `constants`: bounds (α, β) on the Jacobian's singular values that hold everywhere, from `linear_constants`.

    If α is 0, the upper bounds say nothing, and there is a warning.

    **Returns:** a `TrainingPath` with the distances, misfits and their bounds.

    **Raises:** `InputError` if there are more than 8,192 predictions or more predictions than parameters, if the models
    differ in shape, or if `constants` do not hold at one of the models.

    **Example:** On an underdetermined linear problem gradient descent ends at the solution nearest to its initial
    point.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import numpy as np
    >>> import optax
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> X, y, start = rng.normal(size=(5, 20)), rng.normal(size=5), np.zeros(20)
    >>> loss = lambda w: jnp.sum((X @ w - y) ** 2) / 2
    >>> trained = fl.minimize(loss, start, fl.optimizer(optax.sgd, learning_rate=0.01)).x
    >>> path = fl.landscape.shortest_path(lambda w, X: X @ w, start, trained, X, y)
    >>> print(f"distance moved {path.distances[-1]:.3f}, nearest solution {path.nearest:.3f}")
    distance moved 0.540, nearest solution 0.540
    ```
    """
    if not isinstance(checkpoints, list | tuple):
        raise InputError("checkpoints", got=type(checkpoints).__name__, expected="a list of models")
    if constants is not None:
        _check_constants(constants)

    models = [start, *checkpoints, trained]
    path = _stack_parameters(models)

    linearizations = [linearize(predict, model, inputs) for model in models]
    initial = linearizations[0]
    target_values = linearizations[-1].predictions if targets is None else as_targets(targets, initial)
    min_singular_value, max_singular_value = _singular_value_bounds(linearizations, constants)

    # The nearest solution of the linearized model is ‖J⁺r‖ = ‖S⁺Uᵀr‖ away, for the initial Jacobian J = USVᵀ.
    residual = initial.predictions - target_values
    # Dividing by infinity gives the 0 that the pseudoinverse has for a singular value of 0.
    divisors = np.where(initial.singular_values > 0, initial.singular_values, np.inf)
    distance_to_solution = np.linalg.norm(residual @ initial.left_singular_vectors / divisors)
    return TrainingPath(
        misfits=np.array(
            [np.linalg.norm(linearization.predictions - target_values) for linearization in linearizations]
        ),
        distances=np.linalg.norm(path - path[0], axis=1),
        length=float(np.sum(np.linalg.norm(np.diff(path, axis=0), axis=1))),
        nearest=float(distance_to_solution),
        least=float(min_singular_value),
        most=float(max_singular_value),
        proved=constants is not None,  # Otherwise α and β were only measured at the given models.
    )


def _stack_parameters(models: Sequence[PyTree]) -> Float[np.ndarray, "models parameters"]:
    """Flatten each model's parameters into one row of a matrix. Raise an `InputError` if their numbers differ."""
    points = []
    for model in models:
        parameters, _ = split_parameters(model, name="model")
        points.append(np.asarray(trees.flatten(parameters), np.float64))
    if len({point.shape for point in points}) > 1:
        raise InputError("trained", got=f"{points[-1].size} parameters", expected=f"{points[0].size}, as the start has")
    return np.stack(points)


def _singular_value_bounds(
    linearizations: Sequence[Linearization], constants: tuple[float, float] | None
) -> tuple[float, float]:
    """Return a lower and an upper bound (α, β) on the singular values of the Jacobians at all checkpoints.

    These are the user's `constants` if given, and else the measured extremes. Raise an `InputError` if the measured
    singular values contradict the constants. Warn, and return α = 0, if a Jacobian lacks full rank.
    """
    smallest = min(point.singular_values[0] for point in linearizations)  # the singular values are in ascending order
    largest = max(point.singular_values[-1] for point in linearizations)
    alpha, beta = (smallest, largest) if constants is None else constants

    alpha_is_too_large = alpha - smallest > _CONSTANT_TOLERANCE * smallest + _SINGULAR_VALUE_ROUNDING * largest
    beta_is_too_small = largest - beta > _CONSTANT_TOLERANCE * largest
    if alpha_is_too_large or beta_is_too_small:
        expected = f"α ≤ {smallest:.4g} and β ≥ {largest:.4g}, the singular values on this path"
        raise InputError("constants", got=(alpha, beta), expected=expected)

    if not smallest > 0:
        warn_user("the predictions' gradients are dependent (α = 0): the bounds from above say nothing")
        return 0.0, beta
    return alpha, beta


def _check_constants(constants: tuple[float, float]) -> None:
    if not isinstance(constants, list | tuple) or len(constants) != 2:
        raise InputError("constants", got=repr(constants), expected="a pair (α, β), as linear_constants gives it")
    for index, constant in enumerate(constants):
        check_positive(f"constants[{index}]", constant)


def linear_constants(inputs: ArrayLike, least_slope: float, most_slope: float) -> tuple[float, float]:
    """Bound the Jacobian's singular values for a generalized linear model φ(Xw), by (α, β) = (γ σ_min(X), Γ ‖X‖).

    **Arguments:**
    - `inputs`: X, with at most as many rows as columns.
    - `least_slope`, `most_slope`: the bounds γ ≤ φ' ≤ Γ, which must hold everywhere.
    """
    check_positive("least_slope", least_slope)
    check_positive("most_slope", most_slope)
    if most_slope < least_slope:
        raise InputError("most_slope", got=most_slope, expected=f"at least least_slope, {least_slope}")
    x = as_float64("inputs", inputs, "real numbers, one row for each example")
    if x.ndim != 2 or len(x) > x.shape[1]:
        raise InputError("inputs", got=trees.describe_array(x), expected="at most as many rows as columns")
    singular_values = np.linalg.svd(x, compute_uv=False)
    return float(least_slope * singular_values[-1]), float(most_slope * singular_values[0])
