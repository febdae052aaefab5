"""The residuals of `least_squares`: their calls count against `max_nfev`, and `jac_sparsity` saves most others."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Generator

import numpy as np
from numpy.typing import ArrayLike
from scipy import sparse

from ..._engine.problem.conversion import real_vector
from ..._engine.problem.differences import Numerical
from ..._engine.problem.functions import MAX_DENSE_VARIABLES
from ..._engine.problem.matrices import Matrix, dense
from ..._engine.problem.sparsity import Coloring
from ...core.objectives._differences import FLOAT64_EPS, MAX_RELATIVE_STEP
from .arguments import CallsExhausted

__all__ = ["CountedResiduals", "SparseResiduals"]

_MAX_STEP_TRIALS = 6  # Each changes a step up to a thousandfold.
_ACCEPTED_ERROR = 1e-8  # of a column, relative: about √ε, as with dense differences
_MIN_STEP_CHANGE = 5  # A smaller factor gains too little for another trial.
_MAX_STEP_CHANGE = 1e3
_BLIND_STEP_GROWTH = 100  # of a step that has changed no residual
_MAX_MISMATCH = 1e-3  # relative; two differences of one derivative agree far better
_MIN_SIGNAL = 1e3  # in units of noise; a derivative of 0 counts as so large, or it would shorten its step for ever


class CountedResiduals(Numerical):
    """Residuals that count their `calls`, except those for a Jacobian by differences, as SciPy does.

    A call beyond the `limit` raises `CallsExhausted`. The first call has already given the `initial_residuals`.
    """

    limit: float = np.inf
    measures_noise = True

    def __init__(
        self,
        fun: Callable[[np.ndarray], ArrayLike],
        start: np.ndarray,
        initial_residuals: np.ndarray,
        bounds: tuple[np.ndarray, np.ndarray],
        jacobian: Callable[[np.ndarray], Matrix] | None,
        magnitude: float,
    ):
        super().__init__(self._evaluate, *bounds, jacobian=jacobian, magnitude=magnitude)
        self.calls = 1
        self._fun = fun
        self._start = start
        self._initial_residuals = initial_residuals
        self._is_counting = True

    def _evaluate(self, x: np.ndarray) -> np.ndarray:
        if np.array_equal(x, self._start):
            return real_vector(self._initial_residuals)
        if self._is_counting:
            if self.calls >= self.limit:
                raise CallsExhausted
            self.calls += 1
        return real_vector(np.asarray(self._fun(x)))

    @contextlib.contextmanager
    def _differencing(self) -> Generator[None]:
        """In this block, calls do not count if the Jacobian comes from differences."""
        was_counting = self._is_counting
        self._is_counting = not self.has_differenced_jacobian
        try:
            yield
        finally:
            self._is_counting = was_counting

    def jacobian(self, x: np.ndarray) -> Matrix:
        with self._differencing():
            return super().jacobian(x)

    def rough_jacobian(self, x: np.ndarray, step: np.ndarray | float = FLOAT64_EPS**0.5) -> Matrix:
        with self._differencing():
            return super().rough_jacobian(x, step)

    def noise(self, x: np.ndarray) -> float:
        with self._differencing():  # The steps of differences depend on the noise.
            return super().noise(x) if self.measures_noise else 0.0

    def recall(self, x: np.ndarray, residuals: np.ndarray) -> None:
        """Take these `residuals` from an earlier call as the values at `x`."""
        self._cached("values", x, lambda _: residuals)


class SparseResiduals(CountedResiduals):
    """Residuals whose Jacobian comes from differences, and has the sparsity `pattern`, a matrix of ones.

    Variables that share no residual get the same color, and move together (Curtis, Powell and Reid 1974). With c
    colors, a Jacobian takes 2c calls, and a Hessian c(c + 1).
    """

    pattern: sparse.csr_array

    @functools.cached_property
    def _coloring(self) -> Coloring:
        return Coloring.of_jacobian(self.pattern, by_columns=True)

    def rough_jacobian(self, x: np.ndarray, step: np.ndarray | float = FLOAT64_EPS**0.5) -> Matrix:
        return self.jacobian(x)

    def short_step_jacobian(self, x: np.ndarray) -> Matrix:
        return self.jacobian(x)

    def _differenced_jacobian(self, x: np.ndarray) -> Matrix:
        """Return the Jacobian, with steps that balance each column's errors. Store these steps and errors."""
        values = self.values(x)
        is_free = self.lower < self.upper
        fractions_of_rows = np.maximum(self.pattern.sum(axis=0), 1) / len(values)
        self._value_error = self._bound_value_error(x, values)

        # A third of the bounds' width leaves room for a one-sided stencil.
        max_steps = np.minimum(MAX_RELATIVE_STEP * np.maximum(np.abs(x), 1), (self.upper - self.lower) / 3)
        min_steps = 4 * FLOAT64_EPS * np.abs(x)
        first_steps = FLOAT64_EPS ** (1 / 3) * np.where(x != 0, np.abs(x), 1)
        steps = np.where(self.difference_steps > 0, self.difference_steps, first_steps)

        trials_left = _MAX_STEP_TRIALS
        while True:
            steps = (np.abs(x) + np.clip(steps, min_steps, max_steps)) - np.abs(x)  # exactly representable beside x
            divisors = np.where(is_free, steps, np.inf)
            linear_terms, quadratic_terms = self._taylor_terms(x, steps)
            jacobian = linear_terms @ sparse.diags_array(1 / divisors)

            # Residuals near 0 hide the rounding of their terms.
            total_noise = np.fmax(self._value_error, self.output_epsilon * np.linalg.norm(abs(jacobian) @ np.abs(x)))
            noise = total_noise * np.sqrt(fractions_of_rows)
            linear, quadratic = (_column_norms(terms) for terms in (linear_terms, quadratic_terms))
            errors, factors = _judge_steps(linear / noise, quadratic / noise)

            better_steps = np.clip(factors * steps, min_steps, max_steps)
            changes = np.abs(np.log(np.where(is_free, better_steps / divisors, 1)))
            must_change = ~(errors * noise <= _ACCEPTED_ERROR * linear) & (changes > np.log(_MIN_STEP_CHANGE))
            trials_left -= 1
            if not (must_change.any() and trials_left):
                break
            steps = np.where(must_change, better_steps, steps)

        self.difference_steps = steps
        self._column_errors = errors * noise / divisors
        if len(x) > MAX_DENSE_VARIABLES:
            return jacobian
        if self.pattern.nnz < len(x) * len(values) and self._lacks_entries(x, jacobian, total_noise):
            self.pattern = sparse.csr_array(np.ones((len(values), len(x))))  # So few variables can do without it.
            del self._coloring
            return self._differenced_jacobian(x)
        return dense(jacobian)

    def _lacks_entries(self, x: np.ndarray, jacobian: Matrix, noise: float) -> bool:
        """Return whether a difference along a random direction contradicts the `jacobian`."""
        offset = self.difference_steps * np.random.default_rng(0).uniform(0.1, 1, len(x))
        center = np.clip(x, self.lower + offset, self.upper - offset)
        ahead, behind = (self.probe(self.clip_to_bounds(center + sign * offset)) for sign in (1, -1))
        mismatch = np.abs((ahead - behind) / 2 - jacobian @ offset)
        return bool(np.any(mismatch > _MAX_MISMATCH * (abs(jacobian) @ offset) + _MIN_SIGNAL * noise))

    def _taylor_terms(self, x: np.ndarray, steps: np.ndarray) -> tuple[sparse.csr_array, sparse.csr_array]:
        """Return the sparse matrices of h F′ and ½ h² F″ along each variable, for its step h.

        With Δ(t) = F(x + t) − F(x), they follow from Δ(h) and Δ(−h), or beside a bound from Δ(h) and Δ(2h).
        """
        is_central = np.minimum(x - self.lower, self.upper - x) >= steps
        signs = np.where(self.upper - x >= x - self.lower, 1.0, -1.0)  # toward the side with more room
        values = self.values(x)

        def changes_over(offsets: np.ndarray) -> sparse.csr_array:
            points = (self.clip_to_bounds(x + mask * offsets) for mask in self._coloring.seeds)
            return self._coloring.matrix(np.array([self.probe(point) - values for point in points]))

        first = changes_over(signs * steps)
        second = changes_over(signs * steps * np.where(is_central, -1, 2))
        columns = first.indices
        quadratic = np.where(is_central[columns], second.data + first.data, second.data - 2 * first.data) / 2
        first.data = signs[columns] * (first.data - quadratic)
        second.data = quadratic
        return first, second

    def _lengthen_where_flat(self, x: np.ndarray, steps: np.ndarray, max_steps: np.ndarray) -> np.ndarray:
        return super()._lengthen_where_flat(x, steps, max_steps) if len(x) <= MAX_DENSE_VARIABLES else steps

    def _hessian_from_values(
        self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None, step_factor: float
    ) -> Matrix:
        """Return the Hessian H of the weighted sum of the residuals, or BᵀHB for a `basis` B.

        A residual depends on at most one variable of each color. So its mixed difference along two colors is a single
        entry of its own Hessian.
        """
        steps = step_factor * self.second_difference_steps(x)
        center = np.clip(x, self.lower + steps, self.upper - steps)
        values = self.values(x) if np.array_equal(center, x) else self.probe(center)
        masks = self._coloring.seeds

        def second_difference(mask: np.ndarray) -> np.ndarray:
            ahead, behind = (self.probe(self.clip_to_bounds(center + sign * mask * steps)) for sign in (1, -1))
            return (ahead - values) + (behind - values)

        along_colors = [second_difference(mask) for mask in masks]
        triangle = sparse.csr_array((len(x), len(x)))
        for color, mask in enumerate(masks):
            mixed = np.zeros((len(masks), len(values)))
            mixed[color] = along_colors[color] / 2  # The transpose adds the other half.
            for other in range(color):
                mixed[other] = (second_difference(mask + masks[other]) - along_colors[color] - along_colors[other]) / 2
            triangle += sparse.diags_array(mask) @ self.pattern.T @ self._coloring.matrix(weights * mixed)

        per_step = sparse.diags_array(1 / np.where(steps > 0, steps, np.inf))
        hessian = sparse.csr_array(per_step @ (triangle + triangle.T) @ per_step)
        if basis is not None:
            return basis.T @ (hessian @ basis)
        return dense(hessian) if len(x) <= MAX_DENSE_VARIABLES else hessian


def _column_norms(matrix: sparse.csr_array) -> np.ndarray:
    return np.sqrt(matrix.power(2).sum(axis=0))


def _judge_steps(linear: np.ndarray, quadratic: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the errors of the `linear` Taylor terms, and the factors of their steps that minimize the relative errors.

    All terms and errors are in units of noise. The truncation error is the cubic term, if the terms decay
    geometrically. Its ratio to the noise grows with the cube of the step.
    """
    truncation = np.maximum(quadratic, 1) ** 2 / np.maximum(linear, _MIN_SIGNAL)
    factors = np.clip(truncation ** (-1 / 3), 1 / _MAX_STEP_CHANGE, _MAX_STEP_CHANGE)
    factors[(linear <= 1) & (quadratic <= 1)] = _BLIND_STEP_GROWTH
    factors[~np.isfinite(linear + quadratic)] = 1 / _BLIND_STEP_GROWTH  # The stencil has left the function's domain.
    return 1 + truncation, factors
