"""Quadratic networks: a network whose training ends at the global optimum, and the gap that proves it.

One hidden layer with squares, f(x; W) = Σ_j (w_jᵀx)² = xᵀWᵀW x, is trained with weight decay on

    (1/n) Σ ℓ(f(x_i; W), y_i) + (λ/2) ‖W‖²_F

As a function of M = WᵀW this is convex, g(M) = (1/n) Σ ℓ(x_iᵀMx_i, y_i) + (λ/2) tr M over M ⪰ 0. So at any W

    g(M) − g* ≤ ⟨∇g(M), M⟩ + max(0, −λ_min(∇g(M))) · 2 g(M) / λ

since tr M* ≤ 2 g(M) / λ. Where W is stationary the first term is 0, and with enough units the second is, too.

Source: S. S. Du and J. D. Lee, *On the Power of Over-parametrization in Neural Networks with Quadratic Activation*,
ICML 2018 (arXiv 1803.01206), one of the results that the talk of `implicit_bias` joins.

Guarantee: with k(k + 1)/2 > n units every minimum of a slightly perturbed objective is global; with k ≥ d of the
objective itself.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float
from numpy.typing import ArrayLike

from ..core.algorithms.optimizer import optimizer
from ..core.arrays import trees
from ..core.arrays.inputs import as_float64, as_floats
from ..core.errors import InputError, check_count, check_flag, check_nonnegative, summarize_error, warn_user
from ..core.objectives.problem import Problem
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..core.running import loop
from ..core.running.progress import check_progress_option
from ..core.running.setup import as_random_key
from ..core.running.stopping import gradient_norm
from ..parts._linear_baseline import MIN_JUDGED_ROWS, describe_shortfall, predict_left_out
from ..parts.scaling import unscaled, warn_if_unscaled

__all__ = ["QuadraticFit", "QuadraticNetwork", "quadratic_network"]

# A success has a gap below this fraction of both its value and its gain, or below the second fraction of the baseline.
_MAX_RELATIVE_GAP = 0.1
_NEGLIGIBLE_GAP = 1e-4

_DEFAULT_DECAY_FRACTION = 0.01  # of the least decay at which all weights vanish
_RANK_TOLERANCE = 1e-3  # relative singular value; the decay drives the unused ones far below it
_DOMINANCE_RATIO = 4.0  # a direction or a mean that is so many times larger than the rest sets the default decay alone
# of the loss of a constant prediction; with more left, a dominant direction gets a warning
_MAX_UNEXPLAINED_FRACTION = 0.03

Loss = Callable[[Array, Array], Array]


def squared_error(prediction: Array, target: Array) -> Array:
    """Compute the squared error of each prediction."""
    return (prediction - target) ** 2


class QuadraticNetwork(Problem):
    """The mean loss of the network x ↦ ‖Wx‖², plus (λ/2) ‖W‖², for weights W of shape (units, d).

    **Arguments:**
    - `X` of shape (n, d) and `y` of shape (n,).
    - `weight_decay`: λ ≥ 0.
    - `loss`: ℓ(prediction, target) ≥ 0, convex and smooth in the prediction.

    **Raises:** `InputError` for data that are no finite real arrays of these shapes, and a negative λ.
    """

    inputs: Float[Array, "n d"]
    targets: Float[Array, " n"]
    weight_decay: float
    loss: Loss = eqx.field(static=True)

    def __init__(self, X: ArrayLike, y: ArrayLike, weight_decay: float = 0.0, loss: Loss = squared_error):
        """Check the data and the weight decay, and trace the loss to check that it is elementwise."""
        self.inputs = as_floats("X", X, "a real array of shape (n, d), an example a row", ndim=2)
        expected = f"a real array of shape ({len(self.inputs)},), a number for each row of X"
        self.targets = as_floats("y", y, expected, ndim=1)
        if len(self.targets) != len(self.inputs):
            raise InputError("y", got=trees.describe_array(self.targets), expected=expected)
        check_nonnegative("weight_decay", weight_decay)

        expected = "a function loss(prediction, target) of two arrays, with a loss for each entry"
        try:
            losses = jax.eval_shape(loss, self.targets, self.targets)
        except Exception as error:
            raise InputError(
                "loss", got=f"{type(loss).__name__} that fails with {summarize_error(error)}", expected=expected
            ) from error
        if getattr(losses, "shape", None) != self.targets.shape:
            raise InputError("loss", got=f"a function that returns {trees.describe_array(losses)}", expected=expected)
        self.weight_decay = weight_decay
        self.loss = loss

    def value(self, x: Float[Array, "units d"]) -> Float[Array, ""]:
        return jnp.mean(self.loss(predict(x, self.inputs), self.targets)) + self.weight_decay / 2 * jnp.sum(x**2)

    @property
    def lower_bound(self) -> float:
        return 0.0

    def slope(self, x: Float[Array, "units d"]) -> Float[Array, "d d"]:
        """Compute the gradient of the objective as a convex function of M = WᵀW, at the weights `x`."""
        derivatives = jax.grad(lambda outputs: jnp.sum(self.loss(outputs, self.targets)))(predict(x, self.inputs))
        inputs = jnp.asarray(self.inputs)
        decay = self.weight_decay / 2 * jnp.eye(inputs.shape[1], dtype=inputs.dtype)
        return jnp.matmul(inputs.T * derivatives, inputs, precision="highest") / len(inputs) + decay

    def gap(self, x: Float[Array, "units d"]) -> Float[Array, ""]:
        """Bound how far the objective at the weights `x` is above the global optimum for any number of units.

        Write W for the weights `x`. The objective g is a nonnegative loss plus the penalty (decay / 2) tr M, and is
        convex in M = WᵀW ⪰ 0. So its minimizer M* satisfies

            g(M) − g(M*) ≤ ⟨∇g(M), M⟩ + max(0, −λ_min(∇g(M))) tr M*.
        """
        W = x
        gradient_in_M = self.slope(W)
        value = self.value(W)

        # The first term is ⟨∇g, WᵀW⟩ = ⟨W ∇g, W⟩.
        inner_product = jnp.maximum(jnp.sum(jnp.matmul(W, gradient_in_M, precision="highest") * W), 0)
        min_eigenvalue = jnp.linalg.eigvalsh(gradient_in_M)[0]
        negative_part = jnp.maximum(-min_eigenvalue, 0)

        # The penalty (decay / 2) tr M* cannot exceed the current value, which bounds tr M*.
        decay = jnp.asarray(self.weight_decay, value.dtype)
        max_trace = jnp.where(decay > 0, 2 * value / jnp.where(decay > 0, decay, 1), jnp.inf)
        bound = inner_product + jnp.where(negative_part > 0, negative_part * max_trace, 0)

        # The optimum is at least 0, so the value itself bounds the gap too.
        return jnp.minimum(bound, value)


def predict(weights: Float[Array, "units d"], inputs: Float[Array, "n d"]) -> Float[Array, " n"]:
    """Compute the network's output ‖Wx‖² for each row x of the inputs."""
    return jnp.sum(jnp.matmul(jnp.asarray(inputs), weights.T, precision="highest") ** 2, axis=1)


@dataclasses.dataclass(frozen=True)
class QuadraticFit(Result):
    """A trained network, a `Result` whose `x` are the weights. It is a success if the gap is small beside its gain.

    From 60 rows on, it must also predict better than a constant, and with the default loss not clearly worse than a
    linear model. If it may have fitted noise, a second training run holds out rows to judge that.

    **Fields:**
    - `weights`: W, of shape (units, d); `rank`: that of WᵀW.
    - `value`: the objective; `gap`: an upper bound on its distance from the global optimum.
    - `status`: how the training ended.
    - `baseline`: the objective without any unit.
    """

    weights: Float[np.ndarray, "units d"]
    value: float
    gap: float
    rank: int
    status: Status
    baseline: float = math.nan
    warnings: tuple[str, ...] = ()
    _is_outdone: bool = False  # by a simple answer, which a warning names

    @property
    def x(self) -> Float[np.ndarray, "units d"]:
        return self.weights

    @property
    def success(self) -> bool:
        if self._is_outdone:
            return False
        gain = self.baseline - self.value
        return self.gap <= max(_MAX_RELATIVE_GAP * min(self.value, gain), _NEGLIGIBLE_GAP * self.baseline)

    @property
    def quality(self) -> Quality:
        return Quality("objective", self.value, self.baseline, "no units")

    def __call__(self, X: ArrayLike) -> Float[np.ndarray, " n"]:
        """Predict the targets of the rows of `X`, of shape (n, d)."""
        expected = f"a real array of shape (n, {self.weights.shape[1]})"
        inputs = as_floats("X", X, expected, ndim=2)
        if inputs.shape[1] != self.weights.shape[1]:
            raise InputError("X", got=trees.describe_array(inputs), expected=expected)
        return np.asarray(predict(jnp.asarray(self.weights), inputs))

    def __str__(self) -> str:
        return self.summary(
            f"objective {self.value:.6g}, at most {self.gap:.2g} above the global optimum; "
            f"{len(self.weights)} units of rank {self.rank}; {self.status}"
        )


def quadratic_network(
    X: ArrayLike,
    y: ArrayLike,
    units: int | None = None,
    weight_decay: float | None = None,
    *,
    loss: Loss = squared_error,
    steps: int = 5000,
    key: Array | int = 0,
    standardize: bool | None = None,
    progress: bool | str = "auto",
) -> QuadraticFit:
    """Train a network with quadratic activations to the global optimum, and bound its remaining suboptimality.

    **Arguments:**
    - `X`, `y`, `loss`: see `QuadraticNetwork`. The network predicts a sum of squares, which is never negative.
    - `units`: by default min(⌈√(2n)⌉, d) for `X` of shape (n, d), which is enough to reach the global optimum.
    - `weight_decay`: λ; by default a hundredth of the least λ for which all weights vanish.
    - `steps`: the maximum number of steps of L-BFGS; `key`: a key or a seed, for the initial point.
    - `standardize`: whether to whiten the inputs to XᵀX / n = I. The decay then acts on the weights for the whitened
      inputs. The default is True if no `weight_decay` is given and the inputs have uneven scales or large means. If
      False, such inputs cause a warning. The returned weights always apply to the original `X`.
    - `progress`: as for `minimize`.

    **Raises:** `InputError` for data and numbers that cannot be used.
    """
    check_progress_option(progress)

    # Building the problem checks the data and the loss.
    original_problem = QuadraticNetwork(X, y, 0.0 if weight_decay is None else weight_decay, loss)
    n, d = original_problem.inputs.shape

    # With √(2n) units, or d of them, the network can represent an optimum of the convex problem in WᵀW.
    if units is None:
        units = min(math.ceil(math.sqrt(2 * n)), d)
    check_count("units", units, 1)
    check_count("steps", steps, 1)

    # The default decay suits only inputs of similar size in all directions. Other inputs are whitened by default.
    if standardize is None:
        standardize = weight_decay is None and _is_badly_scaled(X, original_problem)
    check_flag("standardize", standardize)

    # Train on transformed inputs with entries of about 1. The transform whitens them if `standardize` is set. It also
    # whitens them if the decay is 0, since whitening then changes no solution.
    inputs = as_float64("X", X, "a real array of shape (n, d), an example a row")
    should_whiten = standardize or weight_decay == 0
    transform, scaled_user_decay = _choose_input_transform(inputs, original_problem.weight_decay, whiten=should_whiten)
    warnings = () if should_whiten else warn_if_unscaled("X", X)
    scaled_inputs = (inputs @ transform).astype(original_problem.inputs.dtype)

    if weight_decay is None:
        training_decay = _default_decay(QuadraticNetwork(scaled_inputs, y, 0.0, loss))
    else:
        training_decay = scaled_user_decay
    scaled_problem = QuadraticNetwork(scaled_inputs, y, training_decay, loss)

    def train(problem: QuadraticNetwork) -> QuadraticFit:
        return _train_by_lbfgs(problem, units, steps, as_random_key(key, "the initial point"), progress)

    fit = train(scaled_problem)
    shortfalls = _compare_with_simple_models(scaled_problem, fit, train)

    if weight_decay is None and not warnings:
        warnings = _check_default_decay(scaled_problem, jnp.asarray(fit.weights))
    weights = (fit.weights @ transform.T).astype(scaled_inputs.dtype)
    return dataclasses.replace(fit, weights=weights, warnings=(*warnings, *shortfalls), _is_outdone=bool(shortfalls))


def _compare_with_simple_models(
    problem: QuadraticNetwork, fit: QuadraticFit, train: Callable[[QuadraticNetwork], QuadraticFit]
) -> tuple[str, ...]:
    """Return a warning if the network predicts no better than a constant, or clearly worse than a linear model."""
    inputs = np.asarray(problem.inputs)
    targets = np.asarray(problem.targets)
    count, columns = inputs.shape
    if count < MIN_JUDGED_ROWS or np.ptp(targets) == 0 or fit.status.ending is Ending.INTERRUPTED:
        return ()

    def compute_losses(predictions: Array | np.ndarray) -> np.ndarray:
        return np.asarray(problem.loss(jnp.asarray(predictions, targets.dtype), jnp.asarray(targets)), float)

    # For a loss with a link function, the best constant is near the mean prediction, and not near the targets.
    predictions = np.asarray(predict(jnp.asarray(fit.weights), problem.inputs))
    constants = predictions.mean(), targets.mean(), np.median(targets)
    constant_losses = min((compute_losses(np.full(count, constant)) for constant in constants), key=np.sum)
    linear_losses = constant_losses
    if problem.loss is squared_error:
        linear_losses = compute_losses(predict_left_out(inputs.astype(float), targets.astype(float)))

    losses = compute_losses(predictions)
    if shortfall := describe_shortfall(losses, linear_losses, constant_losses):
        return (f"the network fits {shortfall}; a lower `weight_decay` may help, unless y is no sum of squares",)

    # A second training doubles the time. It is needless if Akaike's estimate of the loss on new rows passes.
    weight_count = fit.rank * columns
    if 2 * weight_count < count:  # With fewer rows that estimate is far too low.
        expected_losses = losses * (count + weight_count) / (count - weight_count)
        if not describe_shortfall(expected_losses, linear_losses, constant_losses):
            return ()

    # Some rows are repeated in the place of the held-out ones, so that nothing compiles again.
    held_out, others = np.split(np.random.default_rng(0).permutation(count), [count // 4])
    rows = np.resize(others, count)
    second = train(QuadraticNetwork(inputs[rows], targets[rows], problem.weight_decay, problem.loss))
    losses = compute_losses(predict(jnp.asarray(second.weights), problem.inputs))
    shortfall = describe_shortfall(losses[held_out], linear_losses[held_out], constant_losses[held_out])
    if not shortfall or second.status.ending is Ending.INTERRUPTED:
        return ()
    return (f"such a network predicts held-out rows {shortfall}; a higher `weight_decay` or more rows may help",)


def _is_badly_scaled(X: ArrayLike, problem: QuadraticNetwork) -> bool:
    """Return whether the columns of the problem's inputs `X` have uneven scales, or one direction dominates them."""
    uneven_column_messages = unscaled(X)
    return bool(uneven_column_messages or _has_dominant_direction(problem.inputs))


def _choose_input_transform(inputs: np.ndarray, weight_decay: float, *, whiten: bool) -> tuple[np.ndarray, float]:
    """Return a matrix T such that inputs @ T has entries of size about 1, and the weight decay for these new inputs.

    With `whiten`, T whitens the inputs and the decay stays the same. Otherwise T divides all inputs by one number, and
    the decay is rescaled so that the problem stays equivalent.
    """
    if whiten:
        return _whitening_matrix(inputs), weight_decay
    input_scale = math.sqrt(float(np.mean(inputs**2))) or 1.0
    return np.eye(inputs.shape[1]) / input_scale, weight_decay / input_scale**2


def _default_decay(problem: QuadraticNetwork) -> float:
    """Choose a small fraction of the least weight decay at which the weights 0 would be optimal."""
    gradient_at_zero = problem.slope(jnp.zeros((1, problem.inputs.shape[1]), problem.inputs.dtype))
    smallest_eigenvalue = float(np.linalg.eigvalsh(np.asarray(gradient_at_zero))[0])
    return 2 * _DEFAULT_DECAY_FRACTION * max(-smallest_eigenvalue, 0.0)


def _train_by_lbfgs(
    problem: QuadraticNetwork, units: int, steps: int, key: Array, progress: bool | str
) -> QuadraticFit:
    """Minimize the objective by L-BFGS, from random weights whose predictions have the size of the targets.

    The result has a bound on the distance to the global optimum (`gap`), the numerical rank of the weights, and the
    objective of zero weights as its `baseline`.
    """
    input_size = problem.inputs.shape[1]
    target_scale = float(np.mean(np.abs(problem.targets))) or 1.0
    weight_scale = math.sqrt(target_scale / input_size / units)
    initial_weights = weight_scale * jax.random.normal(key, (units, input_size), problem.inputs.dtype)

    # Stop when the gradient, relative to a typical slope, is about as small as the precision allows.
    typical_slope = float(problem.value(initial_weights) / jnp.linalg.norm(initial_weights))
    relative_tolerance = 1e-9 if initial_weights.dtype == np.float64 else 1e-5
    stop = gradient_norm(relative_tolerance * typical_slope)
    run = loop.run(problem, initial_weights, optimizer(optax.lbfgs), steps=steps, stop=stop, progress=progress)

    singular_values = np.linalg.svd(np.asarray(run.x, float), compute_uv=False)
    rank_tolerance = _RANK_TOLERANCE * max(singular_values[0], weight_scale)
    zero_weights = 0 * initial_weights
    return QuadraticFit(
        weights=np.asarray(run.x),
        value=float(run.value),
        gap=float(problem.gap(run.x)),
        rank=int(np.sum(singular_values > rank_tolerance)),
        status=run.status,
        baseline=float(problem.value(zero_weights)),
    )


def _whitening_matrix(inputs: Float[np.ndarray, "n d"]) -> Float[np.ndarray, "d d"]:
    """Find the matrix that gives the inputs the identity as their second moment, within their span."""
    column_scales = np.sqrt(np.mean(inputs**2, axis=0))
    column_scales = np.where(column_scales > 0, column_scales, 1)
    _, singular_values, right = np.linalg.svd(inputs / column_scales / math.sqrt(len(inputs)), full_matrices=False)
    in_span = singular_values > max(inputs.shape) * np.finfo(float).eps * singular_values[0]
    return right[in_span].T / singular_values[in_span] @ right[in_span] / column_scales[:, None]


def _has_dominant_direction(inputs: Array) -> bool:
    """Say whether one direction of the inputs, such as that of a mean, is far larger than all others."""
    singular_values = np.linalg.svd(np.asarray(inputs, float), compute_uv=False)
    return len(singular_values) > 1 and bool(singular_values[0] > _DOMINANCE_RATIO * singular_values[1])


def _check_default_decay(problem: QuadraticNetwork, weights: Float[Array, "units d"]) -> tuple[str, ...]:
    """Warn if a large mean or an outlier has made the default weight decay too strong.

    The default decay is a fixed fraction of the smallest decay that makes all weights 0. One dominant direction of the
    inputs, or a large mean of the targets, makes that decay very large. The default then suppresses all weaker
    structure, and the fit is hardly better than predicting the mean target.

    Return a tuple with the warning, or an empty tuple.
    """
    targets = problem.targets
    fit_loss = float(jnp.mean(problem.loss(predict(weights, problem.inputs), targets)))
    loss_of_mean_target = float(jnp.mean(problem.loss(jnp.full_like(targets, np.mean(targets)), targets)))

    explains_little = fit_loss > _MAX_UNEXPLAINED_FRACTION * loss_of_mean_target
    is_worse_than_mean = loss_of_mean_target > 0 and fit_loss > loss_of_mean_target
    if _has_dominant_direction(problem.inputs) and explains_little:
        # A mean or an outlier in the inputs has inflated the decay, so the fit misses the other directions.
        message = "X: a mean or an outlier sets the default decay, which hides the rest; pass standardize=True"
    elif is_worse_than_mean and np.mean(targets) > _DOMINANCE_RATIO * np.std(targets):
        # The targets' mean has inflated the decay, so the fit is worse than predicting that mean.
        message = "y: its mean sets the scale of the default decay, and the fit is worse than it; lower `weight_decay`"
    else:
        return ()
    warn_user(message)
    return (message,)
