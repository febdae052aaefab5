"""A check of the end of a large fit for the price of a few Jacobians, where a certificate would take n of them."""

from __future__ import annotations

import numpy as np
from scipy.linalg import solve_triangular

from ..._engine.certificate.rule import is_step_short
from ..._engine.problem.active_set import variable_sizes_of
from ..._engine.problem.differences import Numerical
from ..._engine.problem.objectives import Squares, is_gram_well_conditioned
from ..._engine.problem.problem import HostProblem
from ..._engine.solver import MIN_RELATIVE_DECREASE
from ..._engine.trust_region.step import Box

__all__ = ["passes_for_minimum"]

_NUM_PRODUCTS = 8  # Lanczos' method finds an eigenvalue far outside a cluster within a few.
_MIN_EIGENVALUE = 0.25  # of the Hessian relative to JᵀJ; Ritz values near 0 may be on their way to a negative one


@np.errstate(all="ignore")
def passes_for_minimum(problem: HostProblem, x: np.ndarray) -> bool:
    """Return whether the Gauss–Newton model has its strict minimum at `x`, and is about right. This proves nothing.

    With J = QR, the Hessian is Rᵀ(I + R⁻ᵀSR⁻¹)R, where S is the curvature of the residuals. The eigenvalues of the
    middle factor cluster around 1 at an ordinary fit, while a saddle has a negative one.
    """
    objective = problem.objective
    function = objective.function
    assert isinstance(objective, Squares)
    assert isinstance(function, Numerical)
    value, gradient = objective.first_order(x)
    is_free = np.asarray(Box(problem.lower, problem.upper).is_free(x, gradient))
    gram = objective.gauss_newton(x)[np.ix_(is_free, is_free)]
    if not (is_free.any() and is_gram_well_conditioned(gram)):
        return False

    whitening = np.zeros((len(x), len(gram)))
    whitening[is_free] = solve_triangular(np.linalg.cholesky(gram).T, np.eye(len(gram)))
    whitened_gradient = gradient[is_free] @ whitening[is_free]
    has_small_gain = whitened_gradient @ whitened_gradient <= MIN_RELATIVE_DECREASE * value
    if not (has_small_gain and is_step_short(whitening @ whitened_gradient, x, MIN_RELATIVE_DECREASE)):
        return False

    steps = function.second_difference_steps(x)
    center = np.clip(x, problem.lower + steps, problem.upper - 2 * steps)
    jacobian = function.jacobian(x)
    weights = objective.loss_derivatives(x)
    loss_curvature = 1.0
    if objective.loss is not None:
        squares = function.values(x) ** 2
        _, first, second = objective.loss(squares)
        loss_curvature = first + 2 * second * squares

    def slopes_at(point: np.ndarray) -> np.ndarray:
        return weights @ function.rough_jacobian(point, steps / variable_sizes_of(point))

    slopes = slopes_at(center)

    def product(v: np.ndarray) -> np.ndarray:
        direction = whitening @ v
        inverse_length = np.max(np.abs(direction[is_free]) / steps[is_free])
        of_residuals = (slopes_at(center + direction / inverse_length) - slopes) * inverse_length
        of_loss = (loss_curvature * (jacobian @ direction)) @ jacobian
        return (of_loss + of_residuals) @ whitening

    vectors, images = np.zeros((0, len(gram))), np.zeros((0, len(gram)))
    v = np.random.default_rng(0).standard_normal(len(gram))
    for _ in range(min(_NUM_PRODUCTS, len(gram))):
        for _ in range(2):  # Once is not enough where little is left, as for linear residuals.
            v = v - (vectors @ v) @ vectors
        vectors = np.vstack([vectors, v / np.linalg.norm(v)])
        v = product(vectors[-1])
        images = np.vstack([images, v])
    projection = vectors @ images.T
    return bool(
        np.isfinite(projection).all() and np.linalg.eigvalsh(projection + projection.T)[0] > 2 * _MIN_EIGENVALUE
    )
