"""Lasso, logistic and neural scores of an order of variables, in which each is fitted to those before it.

| score      | Q                                                                                       |
|------------|-----------------------------------------------------------------------------------------|
| `LassoScore`    | (1/2n) ‖X − XW‖² + λ Σ |W_ij|                                                           |
| `LogisticScore` | (1/n) Σ log(1 + e^u) − xu + (κ/2) ‖W‖² for bits x, with u = XW + c                      |
| `NetworkScore` | (1/2n) ‖X − f(X)‖² + (κ/2) ‖weights‖², a network for each variable; W_ij is the norm of  |
|            | the weights between input i and the hidden units of network j                           |

They have the methods of `OrderLoss`. κ keeps weights finite where bits can be predicted without error.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float, Int
from scipy.special import expit

from ..parts._private_scipy import scipy_minimize
from .order import Move, Order

__all__ = ["Fit", "LassoScore", "LogisticScore", "NetworkScore", "RegressionScore"]

_LOGISTIC_RIDGE = 1e-3  # κ of the logistic score, just enough to keep the weights of separable data finite
_WEIGHT_DECAY = 1e-2  # κ of the networks, as in NOTEARS-MLP
_HIDDEN_UNITS = 10

_NEGLIGIBLE_RELATIVE_SIZE = 1e-12  # a relative size a little above the rounding error of float64
_KKT_TOLERANCE = 1e-9  # relative to the lasso's penalty, so that rounding cannot activate a weight

# These limits only guard against fits that do not converge.
_MAX_ACTIVATIONS_PER_WEIGHT = 20
_MAX_NEWTON_STEPS = 50
_MAX_LBFGS_STEPS = 200

Vector = Float[np.ndarray, " k"]

Regression = tuple[int, Bool[np.ndarray, " d"]]
"""The index of a response variable, and a mask of its predictors."""


class Fit(NamedTuple):
    """The regression of one variable on its predictors.

    `loss` is its term of the score Q, and `error` the same without the penalty. `weights` is its column of W, and
    `slopes` its column of |∂Q/∂W|. For the lasso, `slopes` is the amount by which that exceeds the penalty.
    """

    loss: float
    error: float
    weights: Float[np.ndarray, " d"]
    slopes: Float[np.ndarray, " d"]


class RegressionScore:
    """A score that is a sum of one regression for each variable. Subclasses define `fit`, whose results are cached."""

    batch: int | None = 16  # the number of moves that a search evaluates together; it takes the first batch that helps
    rounding = 1e-7  # a smaller relative difference between two losses is within the accuracy of the fits

    def __init__(self) -> None:
        self._cache: dict[tuple[int, bytes], Fit] = {}

    def fit(self, j: int, mask: Bool[np.ndarray, " d"]) -> Fit:
        """Regress variable j on the variables in `mask`."""
        raise NotImplementedError

    def _cached_fit(self, j: int, mask: Bool[np.ndarray, " d"]) -> Fit:
        key = (j, mask.tobytes())
        if key not in self._cache:
            self._cache[key] = self.fit(j, mask)
        return self._cache[key]

    def _losses(self, regressions: Sequence[Regression]) -> Vector:
        return np.array([self._cached_fit(j, mask).loss for j, mask in regressions])

    def _fits_by_variable(self, order: Order) -> list[Fit]:
        """Fit each variable to its predecessors. The list is indexed by variable, not by position."""
        fits = [self._cached_fit(j, mask) for j, mask in _list_regressions(order, len(order))]
        return [fits[position] for position in np.argsort(order)]

    def loss(self, order: Order) -> float:
        """Compute the score Q of an order."""
        return float(sum(fit.loss for fit in self._fits_by_variable(order)))

    def errors(self, order: Order) -> Float[np.ndarray, " d"]:
        """Compute each variable's term of the score, without the penalty."""
        return np.array([fit.error for fit in self._fits_by_variable(order)])

    def weights(self, order: Order) -> Float[np.ndarray, "d d"]:
        """Compute the weights W, where W_ij is the strength of the edge i → j."""
        return np.stack([fit.weights for fit in self._fits_by_variable(order)], axis=1)

    def slopes(self, order: Order) -> Float[np.ndarray, "d d"]:
        """Compute the absolute gradient |∂Q/∂W| of the score at the fitted weights."""
        return np.stack([fit.slopes for fit in self._fits_by_variable(order)], axis=1)

    def changes(self, order: Order, moves: Sequence[Move]) -> Float[np.ndarray, " moves"]:
        """Compute how much each move would add to the score. Only the variables in its interval are fitted again."""
        d = len(order)
        old_losses = self._losses(_list_regressions(order, d))

        changes = np.empty(len(moves))
        for k, (first, positions) in enumerate(moves):
            interval = slice(first, first + len(positions))
            new_order = order.copy()
            new_order[interval] = order[positions]
            new_losses = self._losses(_list_regressions(new_order, d, interval))
            changes[k] = np.sum(new_losses) - np.sum(old_losses[interval])
        return changes

    def places(self, order: Order, variable: int) -> Float[np.ndarray, " d"]:
        """Compute the score with `variable` inserted at each position among the others, which keep their order."""
        d = len(order)
        others = order[order != variable]
        is_variable = np.arange(d) == variable

        # A regression is a pair of a response and the mask of its predictors. Each of the others is fitted twice:
        # without the variable among its predictors, and with it.
        regressions = _list_regressions(others, d)
        losses_without = self._losses(regressions)
        losses_with = self._losses([(j, mask | is_variable) for j, mask in regressions])
        variable_losses = self._losses([(variable, _as_mask(others[:position], d)) for position in range(d)])

        # With the variable at position p, the first p others are fitted without it, and the remaining ones with it.
        predecessor_losses = np.concatenate([[0.0], np.cumsum(losses_without)])
        successor_losses = np.concatenate([np.cumsum(losses_with[::-1])[::-1], [0.0]])
        return predecessor_losses + variable_losses + successor_losses


def _as_mask(variables: Int[np.ndarray, " k"], d: int) -> Bool[np.ndarray, " d"]:
    mask = np.zeros(d, bool)
    mask[variables] = True
    return mask


def _list_regressions(order: Order, d: int, interval: slice = slice(None)) -> list[Regression]:
    """Pair each variable in an interval of `order` with the mask of its predecessors, among d variables in all."""
    positions = range(len(order))[interval]
    return [(int(order[position]), _as_mask(order[:position], d)) for position in positions]


class LassoScore(RegressionScore):
    """The lasso's score. It needs only the covariance, and an active-set method solves each regression exactly."""

    def __init__(self, covariance: Float[np.ndarray, "d d"], penalty: float):
        super().__init__()
        self.covariance = covariance
        self.penalty = penalty

    def fit(self, j: int, mask: Bool[np.ndarray, " d"]) -> Fit:
        """Regress variable j on the variables in `mask` by the lasso, from their covariance S.

        **Returns:** a `Fit` with these fields:
        - `error`: half the mean squared residual.
        - `loss`: the error plus the L1 penalty.
        - `weights`: the coefficients of all d variables, which are 0 outside the mask.
        - `slopes`: max(|gradient| − penalty, 0) for each variable outside the mask, and 0 inside it.
        """
        S = self.covariance
        predictors = np.flatnonzero(mask)
        weights = np.zeros(len(S))
        if len(predictors) > 0:
            weights[predictors] = solve_lasso(S[np.ix_(predictors, predictors)], S[predictors, j], self.penalty)

        # The gradient of the error is S w − S_j.
        gradient = S @ weights - S[j]

        # The mean squared residual is S_jj + wᵀ(S w − 2 S_j), and S w − 2 S_j = gradient − S_j.
        mean_squared_residual = float(S[j, j] + weights @ (gradient - S[j]))
        error = mean_squared_residual / 2
        loss = error + self.penalty * float(np.sum(np.abs(weights)))

        # Another variable would enter the fit only if its gradient exceeded the penalty.
        excess_gradient = np.maximum(np.abs(gradient) - self.penalty, 0)
        excess_gradient[predictors] = 0
        return Fit(loss=loss, error=error, weights=weights, slopes=excess_gradient)


def solve_lasso(gram: Float[np.ndarray, "k k"], linear_term: Vector, penalty: float) -> Vector:
    """Minimize ½ wᵀ gram w − wᵀ linear_term + penalty ‖w‖₁ by an active-set method.

    The zero weight with the largest gradient is activated, and the active weights are optimized, until no zero weight
    has a gradient above the penalty.
    """
    # A tiny ridge keeps the systems solvable, since the Gram matrix is singular if the table has fewer rows than
    # columns.
    gram = gram + np.diag(_NEGLIGIBLE_RELATIVE_SIZE * np.diagonal(gram))
    size = len(linear_term)
    weights = np.zeros(size)
    signs = np.zeros(size)  # 0 for a weight that is not active

    for _ in range(_MAX_ACTIVATIONS_PER_WEIGHT * size):
        inactive_gradient = np.where(signs == 0, gram @ weights - linear_term, 0)
        steepest = np.argmax(np.abs(inactive_gradient))
        if np.abs(inactive_gradient[steepest]) <= penalty * (1 + _KKT_TOLERANCE):
            break

        # The weight enters with the sign that lowers the objective. The next call updates `weights` and `signs` in
        # place.
        signs[steepest] = -np.sign(inactive_gradient[steepest])
        _optimize_active_weights(gram, linear_term, penalty, weights, signs)
    return weights


def _optimize_active_weights(
    gram: Float[np.ndarray, "k k"], linear_term: Vector, penalty: float, weights: Vector, signs: Vector
) -> None:
    """Move the lasso's active weights to their minimum for fixed signs. Update `weights` and `signs` in place.

    A weight is active if its entry of `signs` is not 0. One that would change its sign stops at 0 and is deactivated.

    For fixed signs, the objective ½ wᵀ gram w − wᵀ linear_term + penalty ‖w‖₁ is quadratic, so that its minimizer
    solves a linear system.
    """
    while np.any(signs):
        active = np.flatnonzero(signs)
        current = weights[active]
        minimizer = np.linalg.solve(gram[np.ix_(active, active)], linear_term[active] - penalty * signs[active])
        direction = minimizer - current

        crosses_zero = (current + direction) * signs[active] <= 0
        if not crosses_zero.any():
            weights[active] = current + direction
            return

        # Step only as far as the first weight that reaches 0.
        safe_direction = np.where(crosses_zero, direction, 1)
        steps_to_zero = np.where(crosses_zero, -current / safe_direction, np.inf)
        blocking = np.argmin(steps_to_zero)
        weights[active] = current + steps_to_zero[blocking] * direction
        weights[active[blocking]] = 0
        signs[active[blocking]] = 0


class LogisticScore(RegressionScore):
    """The score of binary data: a logistic regression with a small ridge penalty for each variable."""

    def __init__(self, bits: Bool[np.ndarray, "n d"]):
        super().__init__()
        self.binary_data = bits.astype(float)

    def fit(self, j: int, mask: Bool[np.ndarray, " d"]) -> Fit:
        """Fit a logistic regression of the binary variable j on the variables in `mask` and an intercept.

        The result has the penalized loss, the cross-entropy alone as `error`, the weights of all d variables, and as
        `slopes` the absolute gradient for each variable outside the mask.
        """
        labels = self.binary_data[:, j]
        n = len(labels)
        design = np.column_stack([self.binary_data[:, mask], np.ones(n)])
        ridge = np.append(np.full(np.count_nonzero(mask), _LOGISTIC_RIDGE), 0.0)  # the intercept is not penalized
        coefficients, loss = _fit_logistic(design, labels, ridge)

        weights = np.zeros(len(mask))
        weights[mask] = coefficients[:-1]
        logits = design @ coefficients
        absolute_gradient = np.abs(self.binary_data.T @ (expit(logits) - labels)) / n
        return Fit(
            loss=loss,
            error=_cross_entropy(logits, labels),
            weights=weights,
            slopes=np.where(mask, 0, absolute_gradient),
        )


def _cross_entropy(logits: Vector, labels: Vector) -> float:
    return float(np.mean(np.logaddexp(0, logits) - labels * logits))


def _fit_logistic(design: Float[np.ndarray, "n k"], labels: Vector, ridge: Vector) -> tuple[Vector, float]:
    """Minimize the mean cross-entropy plus ½ Σ ridge_i w_i² by Newton's method with step halving.

    The last column of `design` is the intercept's. Return the coefficients w, and the lowest loss that was reached.
    """
    n, size = design.shape

    def objective(w: Vector) -> float:
        return _cross_entropy(design @ w, labels) + float(ridge @ w**2) / 2

    # Begin with the best constant prediction.
    frequency = np.mean(labels)
    w = np.append(np.zeros(size - 1), np.log(frequency / (1 - frequency)))
    loss = objective(w)

    for _ in range(_MAX_NEWTON_STEPS):
        probabilities = expit(design @ w)
        gradient = design.T @ (probabilities - labels) / n + ridge * w
        row_weights = probabilities * (1 - probabilities) / n
        hessian = (design * row_weights[:, None]).T @ design + np.diag(ridge + _NEGLIGIBLE_RELATIVE_SIZE)

        step = np.linalg.solve(hessian, gradient)
        while objective(w - step) > loss and np.max(np.abs(step)) > _NEGLIGIBLE_RELATIVE_SIZE:
            step = step / 2
        w = w - step

        previous_loss = loss
        loss = min(loss, objective(w))
        if previous_loss - loss <= _NEGLIGIBLE_RELATIVE_SIZE * previous_loss:
            break
    return w, loss


class NetworkScore(RegressionScore):
    """The score of nonlinear relations: a network with one hidden layer of sigmoid units for each variable.

    `data` must be centered, with variances around 1. All fits begin at the same random weights.
    """

    rounding = 1e-4  # L-BFGS solves these fits less exactly,
    batch = 4  # and each one is expensive

    def __init__(self, data: Float[np.ndarray, "n d"]):
        super().__init__()
        self.data = data
        rng = np.random.default_rng(0)
        self._initial_input_weights = rng.standard_normal((data.shape[1], _HIDDEN_UNITS))
        self._initial_output_weights = rng.standard_normal(_HIDDEN_UNITS)

    def fit(self, j: int, mask: Bool[np.ndarray, " d"]) -> Fit:
        """Train a network with one hidden layer by L-BFGS to predict variable j from the variables in `mask`.

        The result has these fields:

        - `loss`: the training objective, which includes the weight decay.
        - `error`: half the mean squared residual.
        - `weights`: the strength of each edge into j, which is the norm of the first-layer weights of its input.
        - `slopes`: for each variable outside the mask, the norm of the loss's gradient with respect to its first-layer
          weights, if it were added as an input with weights of 0.
        """
        targets = self.data[:, j]
        inputs = self.data[:, mask]
        input_count = inputs.shape[1]

        # All fits begin at the same random weights, scaled by the number of inputs. The parameters are one flat vector,
        # which starts with the input weights.
        input_weights = self._initial_input_weights[mask].ravel() / np.sqrt(max(input_count, 1))
        hidden_biases = np.zeros(_HIDDEN_UNITS)
        output_bias = [0.0]
        initial_parameters = np.concatenate([input_weights, hidden_biases, self._initial_output_weights, output_bias])
        solution = scipy_minimize(
            _network_loss_and_gradient,
            initial_parameters,
            args=(inputs, targets),
            jac=True,
            method="L-BFGS-B",
            options={"maxiter": _MAX_LBFGS_STEPS},
        )

        trained_input_weights = solution.x[: input_weights.size].reshape(input_count, _HIDDEN_UNITS)
        edge_weights = np.zeros(len(mask))
        edge_weights[mask] = np.linalg.norm(trained_input_weights, axis=1)

        # Multiply with all columns of the data, to get the gradient for inputs that the network does not have.
        _, residuals, preactivation_gradient = _backpropagate(solution.x, inputs, targets)
        gradient_norms = np.linalg.norm(self.data.T @ preactivation_gradient, axis=1)
        return Fit(
            loss=float(solution.fun),
            error=float(np.mean(residuals**2)) / 2,
            weights=edge_weights,
            slopes=np.where(mask, 0, gradient_norms),
        )


def _backpropagate(
    parameters: Vector, inputs: Float[np.ndarray, "n inputs"], targets: Float[np.ndarray, " n"]
) -> tuple[Float[np.ndarray, "n hidden"], Float[np.ndarray, " n"], Float[np.ndarray, "n hidden"]]:
    """Run a network with one sigmoid layer forward and backward.

    Return the hidden activations, the residuals, and the gradient of half the mean squared residual with respect to
    the hidden units' preactivations.
    """
    n, input_count = inputs.shape
    boundaries = np.cumsum([input_count * _HIDDEN_UNITS, _HIDDEN_UNITS, _HIDDEN_UNITS])
    input_weights, hidden_biases, output_weights, output_bias = np.split(parameters, boundaries)

    hidden = expit(inputs @ input_weights.reshape(input_count, _HIDDEN_UNITS) + hidden_biases)
    residuals = hidden @ output_weights + output_bias - targets
    preactivation_gradient = residuals[:, None] * output_weights * hidden * (1 - hidden) / n
    return hidden, residuals, preactivation_gradient


def _network_loss_and_gradient(
    parameters: Vector, inputs: Float[np.ndarray, "n inputs"], targets: Float[np.ndarray, " n"]
) -> tuple[float, Vector]:
    """Compute half a network's mean squared residual plus its weight decay, and the gradient in its flat parameters.

    The network has one hidden layer of sigmoid units. `preactivation_gradient` is the gradient of the error with
    respect to their inputs, with a row for each example.
    """
    hidden, residuals, preactivation_gradient = _backpropagate(parameters, inputs, targets)
    loss = float(np.mean(residuals**2) + _WEIGHT_DECAY * parameters @ parameters) / 2

    error_gradient = np.concatenate(
        [
            (inputs.T @ preactivation_gradient).ravel(),  # input weights
            preactivation_gradient.sum(axis=0),  # hidden biases
            hidden.T @ residuals / len(targets),  # output weights
            [np.mean(residuals)],  # output bias
        ]
    )
    return loss, error_gradient + _WEIGHT_DECAY * parameters
