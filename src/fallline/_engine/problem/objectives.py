"""The objectives of the NumPy solvers: a scalar function, or a sum of squares with its Gauss–Newton model."""

import math
from collections import Counter
from collections.abc import Callable

import numpy as np

from .functions import Function
from .matrices import Matrix, dense, is_dense, scaled, summed

__all__ = [
    "GEODESIC_PROBE_FRACTION",
    "MIN_ENTRIES_FOR_GRAM",
    "Loss",
    "Scalar",
    "Squares",
    "is_gram_well_conditioned",
    "triangular_factor_from_gram",
]

Loss = Callable[[np.ndarray], tuple[np.ndarray, np.ndarray, np.ndarray]]
"""ρ, ρ' and ρ'' of the squared residuals."""

_UNIT_WEIGHT = np.ones(1)
_EPS = float(np.finfo(np.float64).eps)
# entries of a Jacobian from which its Gram matrix replaces its QR factorization, where that is safe
MIN_ENTRIES_FOR_GRAM = 20_000
# least eigenvalue of that matrix with a unit diagonal, with which half of the digits are left
_MIN_GRAM_EIGENVALUE = 1e-7
# fraction of a step for the second difference of the residuals along it (Transtrum and Sethna 2012)
GEODESIC_PROBE_FRACTION = 0.1

_SAMPLE_DIVISOR = 16  # The Hessian of a sixteenth of many rows is right to some percent.
_MAX_SAMPLE_PASSES = 30  # A quasi-Newton method that starts from it saves at least so many passes.
_PASSES_PER_PRODUCT = 2


class Scalar:
    """An objective f, a `Function` with one value. It may share the counter `calls` with another objective."""

    def __init__(self, function: Function, calls: Counter[str] | None = None, as_squares: Squares | None = None):
        self.function = function
        self.as_squares = as_squares  # of a fit whose Jacobian is too costly for each step, for its standard errors
        self.magnitude = as_squares.magnitude if as_squares else 0.0  # the norm of the data, which only a fit has
        self.calls = Counter[str]() if calls is None else calls

    def value(self, x: np.ndarray) -> float:
        """f(x)."""
        self.calls["value"] += 1
        return self.uncounted_value(x)

    def uncounted_value(self, x: np.ndarray) -> float:
        """f(x), without a count in `calls`."""
        return float(self.function.values(x)[0])

    def plain_value(self, x: np.ndarray) -> float:
        """f(x), from the function's `plain_values`."""
        return float(self.function.plain_values(x)[0])

    def gradient(self, x: np.ndarray) -> np.ndarray:
        """∇f(x)."""
        self.calls["gradient"] += 1
        return self.function.jacobian(x)[0]

    def rough_gradient(self, x: np.ndarray, step: np.ndarray | float) -> np.ndarray:
        """∇f(x), by forward differences if it needs any. `step` is relative."""
        self.calls["gradient"] += 1
        return self.function.rough_jacobian(x, step)[0]

    def first_order(self, x: np.ndarray, above: float = np.inf) -> tuple[float, np.ndarray]:
        """Value and gradient. A gradient by differences is not computed, and NaN, where the value is `above` this."""
        if self.function.uses_differences and not self.uncounted_value(x) <= above:
            return self.value(x), np.full(len(x), np.nan)
        gradient = self.gradient(x)
        return self.uncounted_value(x), gradient

    def hessian(self, x: np.ndarray, basis: np.ndarray | None = None) -> Matrix:
        """H, or BᵀHB for a basis B."""
        return summed([self._curvature(x, _UNIT_WEIGHT, basis)], len(x) if basis is None else basis.shape[1])

    def _curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None) -> Matrix | None:
        """The function's curvature. It counts as a product for each variable, or for each color of a sparse one."""
        previous_products = self.function.num_products
        matrix = self.function.curvature(x, weights, basis)
        self.calls["hvp"] += (self.function.num_products - previous_products) or len(x)
        return matrix

    def hessian_error(self, x: np.ndarray, basis: np.ndarray | None = None) -> Matrix | None:
        """A matrix of about the size of the error of `hessian`; None where that is exact."""
        return self.function.curvature_error(x, _UNIT_WEIGHT, basis)

    def products(self, x: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
        """v ↦ Hv."""
        return self._count_products(self.function.products(x, _UNIT_WEIGHT))

    def forward_products(self, x: np.ndarray, max_steps: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
        """Return v ↦ Hv by a forward difference of the gradient, whose step is as long as `max_steps` allows.

        It has half the digits of an exact product, but takes half the work, and needs no further compiled program.
        """
        function = self.function
        gradient = function.jacobian(x)[0]

        def product(v: np.ndarray) -> np.ndarray:
            inverse_step = np.max(np.abs(v) / max_steps) or 1.0
            return (function.jacobian(x + v / inverse_step)[0] - gradient) * inverse_step

        return self._count_products(product)

    def _count_products(self, product: Callable[[np.ndarray], np.ndarray]) -> Callable[[np.ndarray], np.ndarray]:
        def counted(v: np.ndarray) -> np.ndarray:
            self.calls["hvp"] += 1
            return product(v)

        return counted

    def sample_hessian(self, x: np.ndarray) -> np.ndarray | None:
        """Estimate the Hessian of a sum over blocks of data from its first few blocks, by a product for each variable.

        Return None if there is only one block, if even one costs too many passes over the data, or if the estimate is
        not finite.
        """
        function = self.function
        passes_per_block = _PASSES_PER_PRODUCT * len(x) / function.num_blocks
        desired_blocks = max(1, function.num_blocks // _SAMPLE_DIVISOR)
        affordable_blocks = int(_MAX_SAMPLE_PASSES / passes_per_block)
        sample_blocks = min(desired_blocks, affordable_blocks)
        if not 0 < sample_blocks < function.num_blocks:
            return None

        sample = Scalar(function.on_blocks(range(sample_blocks)))
        if function.suits_forward_products:
            max_difference_steps = np.sqrt(_EPS) * np.maximum(np.abs(x), 1)
            hessian_times = sample.forward_products(x, max_difference_steps)
        else:
            hessian_times = sample.products(x)
        hessian = np.array([hessian_times(unit_vector) for unit_vector in np.eye(len(x))])
        self.calls["hvp"] += math.ceil(len(x) * sample_blocks / function.num_blocks)
        return (hessian + hessian.T) / 2 if np.isfinite(hessian).all() else None

    def noise(self, x: np.ndarray) -> float:
        """The error of the value beyond its own rounding, as far as it is known."""
        return self.function.noise(x)

    def gradient_error(self, x: np.ndarray) -> np.ndarray:
        """The error of each entry of a gradient by differences; 0 for an exact one."""
        return np.broadcast_to(self.function.jacobian_error(x), len(x))


class Squares(Scalar):
    """½ Σ ρ(rᵢ²) of the residuals r, a `Function`.

    **Arguments:** `loss` — None for ρ(z) = z; `magnitude` — the norm of the targets in the units of the residuals;
    `total` — the objective, where it has a constant beside the squares; `as_scalar` — makes the same objective as a
    function with one value.
    """

    def __init__(
        self,
        function: Function,
        loss: Loss | None = None,
        magnitude: float = 0.0,
        total: Function | None = None,
        as_scalar: Callable[[], Function] | None = None,
    ):
        super().__init__(function)
        self.loss = loss
        self.magnitude = magnitude
        self.total = total
        self.as_scalar = as_scalar
        self._cached_triangle: tuple[bytes, np.ndarray] = (b"", np.zeros(0))

    def uncounted_value(self, x: np.ndarray) -> float:
        if self.total is not None:
            return float(self.total.values(x)[0])
        return self._sum_losses(self.function.values(x))

    def plain_value(self, x: np.ndarray) -> float:
        if self.total is not None:
            return float(self.total.plain_values(x)[0])
        return self._sum_losses(self.function.plain_values(x))

    def _sum_losses(self, r: np.ndarray) -> float:
        return float(r @ r if self.loss is None else np.sum(self.loss(r * r)[0])) / 2

    def loss_derivatives(self, x: np.ndarray) -> np.ndarray:
        """Return the derivative of the objective with respect to each residual."""
        r = self.function.values(x)
        return r if self.loss is None else self.loss(r * r)[1] * r

    def _loss_curvature(self, x: np.ndarray) -> tuple[np.ndarray, np.ndarray] | None:
        """The second derivative by each residual, as its positive part and the rest; None for a linear loss."""
        if self.loss is None:
            return None
        z = self.function.values(x) ** 2
        _, first, second = self.loss(z)
        curvature = first + 2 * second * z
        positive = np.maximum(curvature, _EPS * first)
        return positive, curvature - positive

    def gradient(self, x: np.ndarray) -> np.ndarray:
        self.calls["gradient"] += 1
        jacobian = self.function.jacobian(x)
        return self.loss_derivatives(x) @ jacobian

    def rough_gradient(self, x: np.ndarray, step: np.ndarray | float) -> np.ndarray:
        self.calls["gradient"] += 1
        jacobian = self.function.rough_jacobian(x, step)
        return self.loss_derivatives(x) @ jacobian

    def weighted(self, x: np.ndarray) -> tuple[Matrix, np.ndarray]:
        """Return the Jacobian and the residuals of the linear least-squares problem that has this one's gradient."""
        jacobian = self.function.jacobian(x)
        if (curvature := self._loss_curvature(x)) is None:
            return jacobian, self.function.values(x)
        roots = np.sqrt(curvature[0])
        return scaled(jacobian, roots), self.loss_derivatives(x) / roots

    def augmented_r_factor(self, x: np.ndarray) -> np.ndarray:
        """Return R of the QR factorization of the `weighted` Jacobian, with the residuals as a last column.

        It is dense, of shape (n, n + 1), and cached for the last point.
        """
        if self._cached_triangle[0] != x.tobytes():
            self.calls["tangent"] += len(x)
            self._cached_triangle = x.tobytes(), self._compute_triangle(x)
        return self._cached_triangle[1]

    def _compute_triangle(self, x: np.ndarray) -> np.ndarray:
        return _qr_triangle(*self.weighted(x))

    def gauss_newton(self, x: np.ndarray) -> Matrix:
        """Return JᵀJ of the `weighted` Jacobian."""
        if is_dense(jacobian := self.weighted(x)[0]):
            return self.augmented_r_factor(x)[:, :-1].T @ self.augmented_r_factor(x)[:, :-1]
        self.calls["tangent"] += len(x)
        return jacobian.T.tocsr() @ jacobian

    def hessian(self, x: np.ndarray, basis: np.ndarray | None = None) -> Matrix:
        """Return the Hessian H of the objective at `x`, or BᵀHB for a `basis` B of columns.

        H is the sum of the Gauss–Newton matrix JᵀJ, the negative part of a robust loss's curvature, and the curvature
        of the residuals themselves.
        """
        if basis is None:
            terms = [self.gauss_newton(x)]
        else:
            # For J = QR, the product (RB)ᵀ(RB) is far more accurate than Bᵀ(JᵀJ)B, which squares the condition number.
            is_used = basis.any(axis=1)
            factor_in_basis = self.jacobian_factor(x)[:, is_used] @ basis[is_used]
            terms = [factor_in_basis.T @ factor_in_basis]

        # Gauss–Newton has only the positive part of a robust loss's curvature.
        loss_curvature = self._loss_curvature(x)
        if loss_curvature is not None:
            _, negative_part = loss_curvature
            jacobian = self.function.jacobian(x) if basis is None else self.function.jacobian(x) @ basis
            terms.append(jacobian.T @ scaled(jacobian, negative_part))
        return summed([*terms, self._residual_curvature(x, basis)], len(x))

    def jacobian_factor(self, x: np.ndarray) -> np.ndarray:
        """Return the triangular factor R of the Jacobian J = QR at `x`, without the column Qᵀr."""
        return self.augmented_r_factor(x)[:, :-1]

    def _residual_curvature(self, x: np.ndarray, basis: np.ndarray | None) -> Matrix | None:
        """The part of the Hessian that Gauss–Newton leaves out."""
        return None if self._is_exact_fit(x) else self._curvature(x, self.loss_derivatives(x), basis)

    def _is_exact_fit(self, x: np.ndarray) -> bool:
        """Whether the residuals are rounding errors, so that differences for their curvature would be wasted."""
        if not self.function.uses_differences:
            return False
        terms = self.magnitude + np.linalg.norm(abs(self.function.jacobian(x)) @ np.abs(x))
        return bool(np.linalg.norm(self.function.values(x)) <= 10 * _EPS * terms)

    def hessian_error(self, x: np.ndarray, basis: np.ndarray | None = None) -> Matrix | None:
        return None if self._is_exact_fit(x) else self.function.curvature_error(x, self.loss_derivatives(x), basis)

    def products(self, x: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
        hessian = self.hessian(x)
        return lambda v: hessian @ v

    def geodesic_term(self, x: np.ndarray, change: np.ndarray) -> np.ndarray:
        """Return Jᵀr'', the right side of the equation for the geodesic acceleration of the step `change` from `x`.

        J is the Jacobian of the residuals r, and r'' is their second derivative along the step. For a small t,

            r'' ≈ 2 (r(x + t·change) − r(x) − t J change) / t².

        `change` is the step. The result is 0 if the acceleration is not worth this evaluation of r, or if the
        difference is lost in rounding errors.
        """
        jacobian = self.function.jacobian(x)
        residuals = self.function.values(x)

        # Skip a sparse fit. Also skip a large fit whose JᵀJ is well conditioned, because it has no narrow valley.
        if not is_dense(jacobian):
            return np.zeros(len(x))
        if jacobian.size > MIN_ENTRIES_FOR_GRAM and is_gram_well_conditioned(self.gauss_newton(x)):
            return np.zeros(len(x))

        short_step = GEODESIC_PROBE_FRACTION * change
        linear_change = jacobian @ short_step
        loss_curvature = self._loss_curvature(x)

        # The rounding error of r has three sources: the size of the data (`magnitude`), r itself, and the rounding of
        # x. The third is ε ‖J diag(x)‖, for which the factor R of J = QR can replace J.
        r_factor = self.augmented_r_factor(x)[:, :-1]
        rounding_error = _EPS * (self.magnitude + np.sqrt(residuals @ residuals) + np.linalg.norm(r_factor * x))

        # The remainder of the linear model is about ½ t² r''.
        self.calls["value"] += 1
        remainder = self.function.probe(x + short_step) - residuals - linear_change

        # The remainder must be well above the rounding error, and more than a tiny fraction of the linear change.
        is_significant = np.sqrt(remainder @ remainder) > 100 * rounding_error + 1e-7 * np.sqrt(
            linear_change @ linear_change
        )
        if not is_significant:
            return np.zeros(len(x))

        # A robust loss weights each residual by the positive part of the loss's curvature.
        if loss_curvature is not None:
            positive_part, _ = loss_curvature
            remainder = positive_part * remainder
        return 2 / GEODESIC_PROBE_FRACTION**2 * remainder @ jacobian

    def noise(self, x: np.ndarray) -> float:
        """Return the error of the value that the errors of the residuals cause."""
        residual_error = self.function.noise(x) + _EPS * self.magnitude
        return residual_error * (residual_error + self._root_mean_square(x))

    def _root_mean_square(self, x: np.ndarray) -> float:
        r = self.function.values(x)
        return float(np.sqrt(r @ r / len(r)))

    def gradient_error(self, x: np.ndarray) -> np.ndarray:
        if not (errors := super().gradient_error(x)).any():
            return errors
        forces = self.loss_derivatives(x)
        return errors * float(np.sqrt(forces @ forces / len(forces)))


def is_gram_well_conditioned(gram: np.ndarray) -> bool:
    """Whether a Gram matrix has enough digits left to stand for its factors."""
    roots = np.sqrt(np.diagonal(gram))
    if not (np.isfinite(gram).all() and roots.all()):
        return False
    try:
        np.linalg.cholesky(gram / np.outer(roots, roots) - _MIN_GRAM_EIGENVALUE * np.eye(len(roots)))
    except np.linalg.LinAlgError:
        return False
    return True


def triangular_factor_from_gram(gram: np.ndarray, gradient: np.ndarray) -> np.ndarray:
    """R of the QR factorization of [J r], from JᵀJ and Jᵀr."""
    lower = np.linalg.cholesky(gram)
    return np.column_stack([lower.T, np.linalg.solve(lower, gradient)])


def _qr_triangle(jacobian: Matrix, r: np.ndarray) -> np.ndarray:
    """Return the first n rows of R in the QR factorization of [J r], for a Jacobian J of n columns and residuals r.

    The result has the shape (n, n + 1). Its last column is Qᵀr, and the rest is the triangular factor of J.
    """
    m, n = jacobian.shape
    jacobian = dense(jacobian)

    # For a large J, Cholesky's factorization of JᵀJ is quicker. It is used if JᵀJ is well conditioned.
    if jacobian.size > MIN_ENTRIES_FOR_GRAM:
        gram = jacobian.T @ jacobian
        if is_gram_well_conditioned(gram):
            return triangular_factor_from_gram(gram, r @ jacobian)

    # Rows of zeros are added if there are fewer residuals than variables.
    system = np.zeros((max(m, n), n + 1), order="F")
    system[:m, :n] = jacobian
    system[:m, n] = r

    # Zero the columns that are not finite, as for a square root at a bound. Such a variable is held at its bound.
    if not np.isfinite(system.sum()):
        system[:, ~np.isfinite(system).all(axis=0)] = 0
    return np.asarray(np.linalg.qr(system, mode="r"))[:n]
