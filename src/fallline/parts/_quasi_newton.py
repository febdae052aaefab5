"""Quasi-Newton descent on the host, within bounds: dense BFGS, or BFGS with limited memory.

Throughout, s is a step, y the change of the gradient along it, B the model's Hessian, and H the inverse of B.
SciPy's methods cannot serve here: a checkpoint cannot hold their state, and its BFGS changes the warning filters.

Source: Nocedal and Wright, *Numerical Optimization*, 2nd ed. (2006), (6.17) and Algorithms 7.4 and 7.5.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from ._wolfe import Scalar, wolfe_line_search

__all__ = ["DeferredDenseInverse", "DenseInverse", "LimitedInverse", "Point", "QuasiNewton"]

_MAX_LINE_SEARCH_TRIALS = 20  # Interpolation shortens a step by 6 to 20 decades in so many trials.
_MIN_CURVATURE = 1e-12  # sᵀy, relative to the sum of its terms' magnitudes; less is a rounding error
_MAX_FACTOR = 1e30  # A factor saves a pass over the matrix in each step, and must stay far from overflow.
_MIN_KEPT_FRACTION = 1e-8  # of a diagonal entry of B in one update, so that rounding cannot make the entry negative


class Point(NamedTuple):
    """A point with its value and its gradient."""

    x: np.ndarray
    value: float
    gradient: np.ndarray


class DenseInverse:
    """The matrix H of BFGS, as a number times the upper triangle of a symmetric matrix."""

    def __init__(self, matrix: np.ndarray | None = None):
        self._matrix = None if matrix is None else np.array(matrix, order="F")
        self._factor = 1.0

    @property
    def is_empty(self) -> bool:
        """Whether no curvature is known yet."""
        return self._matrix is None

    def multiply(self, vector: np.ndarray) -> np.ndarray:
        """Return H times a vector."""
        from scipy.linalg.blas import dsymv  # pyright: ignore[reportAttributeAccessIssue]

        return dsymv(self._factor, self._matrix, vector)

    def update(self, s: np.ndarray, y: np.ndarray, model_curvature: float = 0.0) -> None:
        """Multiply H by max(1, sᵀBs / sᵀy), and then make it meet H y = s. `model_curvature` is sᵀBs.

        BFGS is slow to correct a curvature that it has overestimated, and this self-scaling does so at once (Oren and
        Luenberger 1974; Al-Baali 1998).
        """
        from scipy.linalg.blas import dsyr2  # pyright: ignore[reportAttributeAccessIssue]

        curvature = s @ y
        if self._matrix is None:
            self._matrix = curvature / (y @ y) * np.eye(len(s), order="F")
            self._factor = 1.0
        elif model_curvature > curvature:
            self._factor *= model_curvature / curvature
        if self._factor > _MAX_FACTOR:
            self._matrix *= self._factor
            self._factor = 1.0

        # The update is H + s wᵀ + w sᵀ.
        predicted_step = self.multiply(y)
        w = ((1 + y @ predicted_step / curvature) / 2 * s - predicted_step) / curvature
        self._matrix = dsyr2(1 / self._factor, s, w, a=self._matrix, overwrite_a=True)

    def scale(self, factor: float) -> None:
        """Multiply H by a positive number."""
        self._factor *= factor

    def export_state(self) -> dict[str, np.ndarray]:
        """Return a copy of the estimate for a checkpoint."""
        return {} if self._matrix is None else {"inverse": self._matrix.T.copy(), "factor": np.array(self._factor)}

    def restore_state(self, state: Mapping[str, np.ndarray]) -> None:
        """Return to an exported state, which may also be that of L-BFGS. An empty one discards all curvature."""
        if "steps" in state:
            limited = LimitedInverse(len(state["steps"]), learns_units=False)
            limited.restore_state(state)
            state = {} if limited.is_empty else limited.to_dense().export_state()
        self._matrix = np.array(state["inverse"].T, order="F") if "inverse" in state else None
        self._factor = float(state.get("factor", 1.0))


class LimitedInverse:
    """The matrix H of L-BFGS: a diagonal matrix, updated by the latest `max_pairs` pairs (s, y).

    With `learns_units`, each variable has its own entry in that diagonal. Otherwise all have the same.
    """

    def __init__(self, max_pairs: int, *, learns_units: bool = True):
        self._max_pairs = max_pairs
        self._learns_units = learns_units
        self.restore_state({})

    @property
    def is_empty(self) -> bool:
        """Whether no curvature is known yet."""
        return not self._pairs

    @property
    def is_full(self) -> bool:
        """Whether the next update would drop a pair."""
        return len(self._pairs) == self._max_pairs

    def to_dense(self) -> DenseInverse:
        """Return the same H as a matrix. It must hold at least one pair."""
        first_step, _, _ = self._pairs[0]
        dense = DenseInverse(self._diagonal * np.eye(len(first_step)))
        for s, y, _ in self._pairs:
            dense.update(s, y)
        return dense

    def multiply(self, vector: np.ndarray) -> np.ndarray:
        """Return H times a vector, by the two-loop recursion. Temporary vectors would double its time."""
        from scipy.linalg.blas import daxpy, ddot  # pyright: ignore[reportAttributeAccessIssue]

        q = np.array(vector, np.float64)
        alphas = []
        for s, y, rho in reversed(self._pairs):
            alphas.append(rho * ddot(s, q))
            q = daxpy(y, q, a=-alphas[-1])

        q *= self._diagonal
        for (s, y, rho), alpha in zip(self._pairs, reversed(alphas), strict=True):
            q = daxpy(s, q, a=alpha - rho * ddot(y, q))
        return q

    def update(self, s: np.ndarray, y: np.ndarray, model_curvature: float = 0.0) -> None:
        """Add a pair, and fit the diagonal to it. That also scales H, so `model_curvature` is not needed."""
        curvature = s @ y
        self._scale_diagonal(y, curvature)
        if self._learns_units and self._pairs:
            # This is the diagonal of the BFGS update of B (Gilbert and Lemaréchal 1989).
            model_terms = s**2 / self._diagonal
            kept_fractions = np.maximum(1 - model_terms / model_terms.sum(), _MIN_KEPT_FRACTION)
            self._diagonal = 1 / (kept_fractions / self._diagonal + y**2 / curvature)
            self._scale_diagonal(y, curvature)
        self._pairs = [*self._pairs, (s, y, 1 / curvature)][-self._max_pairs :]

    def _scale_diagonal(self, y: np.ndarray, curvature: np.ndarray) -> None:
        """Scale the diagonal matrix D so that yᵀDy = sᵀy, as for the true inverse Hessian."""
        self._diagonal = self._diagonal * (curvature / (y @ (self._diagonal * y)))

    def export_state(self) -> dict[str, np.ndarray]:
        """Return a copy of the estimate for a checkpoint."""
        return {
            "steps": np.array([s for s, _, _ in self._pairs]),
            "changes": np.array([y for _, y, _ in self._pairs]),
            "diagonal": self._diagonal,
        }

    def restore_state(self, state: Mapping[str, np.ndarray]) -> None:
        """Return to an exported state. An empty one discards all curvature."""
        pairs = zip(state.get("steps", ()), state.get("changes", ()), strict=True)
        self._pairs = [(s.copy(), y.copy(), 1 / (s @ y)) for s, y in pairs][-self._max_pairs :]
        self._diagonal = state.get("diagonal", np.ones(1))


class DeferredDenseInverse:
    """The matrix H of L-BFGS until that has `max_pairs` pairs, and from then on that of dense BFGS.

    While most directions are unexplored, self-scaling lengthens the steps along them too much, and a line search needs
    two trials. L-BFGS fits their scale anew in each step.
    """

    def __init__(self, max_pairs: int):
        self._max_pairs = max_pairs
        self._inverse: DenseInverse | LimitedInverse = LimitedInverse(max_pairs)

    @property
    def is_empty(self) -> bool:
        """Whether no curvature is known yet."""
        return self._inverse.is_empty

    @property
    def is_dense(self) -> bool:
        """Whether the dense matrix has replaced the pairs."""
        return isinstance(self._inverse, DenseInverse)

    def multiply(self, vector: np.ndarray) -> np.ndarray:
        """Return H times a vector."""
        return self._inverse.multiply(vector)

    def update(self, s: np.ndarray, y: np.ndarray, model_curvature: float = 0.0) -> None:
        """Make H meet H y = s. `model_curvature` is sᵀBs."""
        if isinstance(self._inverse, LimitedInverse) and self._inverse.is_full:
            self._inverse = self._inverse.to_dense()
        self._inverse.update(s, y, model_curvature)

    def export_state(self) -> dict[str, np.ndarray]:
        """Return a copy of the estimate for a checkpoint."""
        return self._inverse.export_state()

    def restore_state(self, state: Mapping[str, np.ndarray]) -> None:
        """Return to an exported state of either kind. An empty one discards all curvature."""
        self._inverse = DenseInverse() if "inverse" in state else LimitedInverse(self._max_pairs)
        self._inverse.restore_state(state)


class _Trial(NamedTuple):
    """A point of a line search, at `length` times the direction."""

    x: np.ndarray
    value: float
    length: float


@dataclasses.dataclass(frozen=True)
class QuasiNewton:
    """Quasi-Newton steps with a weak Wolfe search along their projection onto the bounds.

    **Fields:**
    - `value(x)`, `gradient(x)`: the objective. A gradient is asked for only at the point of the latest value.
    - `inverse`: the estimate H, which each step updates.
    - `project(x)`: the nearest point within the bounds that the objective's precision can hold.
    - `is_free(x, gradient)`: the mask of the variables that no bound holds.
    - `relative_value_error`: a rise of the value by up to this fraction counts as a rounding error.
    - `interpolates`: whether the search shortens a step by interpolation, and not by bisection.
    """

    value: Callable[[np.ndarray], float]
    gradient: Callable[[np.ndarray], np.ndarray]
    inverse: DenseInverse | LimitedInverse | DeferredDenseInverse
    project: Callable[[np.ndarray], np.ndarray]
    is_free: Callable[[np.ndarray, np.ndarray], np.ndarray]
    relative_value_error: float = 0.0
    interpolates: bool = True

    def step(self, current: Point) -> Point | None:
        """Return the next point, or None if the line search finds no decrease."""
        is_free = self.is_free(current.x, current.gradient)
        free_gradient = np.where(is_free, current.gradient, 0)
        if self.inverse.is_empty:
            direction = -free_gradient / max(float(np.linalg.norm(free_gradient)), 1)
        else:
            direction = np.where(is_free, -self.inverse.multiply(free_gradient), 0)

        result = self._search_line(current, direction)
        if result is None:
            return None
        accepted, length = result

        s = accepted.x - current.x
        y = np.where(is_free, accepted.gradient - current.gradient, 0)
        if _has_positive_curvature(s, y):
            # The direction solves B d = −g, so B s = −length · g.
            self.inverse.update(s, y, model_curvature=-length * float(free_gradient @ s))
        return accepted

    def _search_line(self, current: Point, direction: np.ndarray) -> tuple[Point, float] | None:
        """Return a point that meets the weak Wolfe conditions, or at least Armijo's, and its step length; or None."""
        value_error = self.relative_value_error * abs(current.value)

        def evaluate(length: Scalar) -> tuple[_Trial, float, float]:
            """Return the trial, its value and its predicted change. A change of NaN ends the search."""
            x = self.project(current.x + float(length) * direction)
            has_moved = not np.array_equal(x, current.x)
            predicted_change = _predict_change(current.gradient, x - current.x) if has_moved else np.nan
            is_shortened_to_rounding = length < 1 and abs(predicted_change) < value_error
            if is_shortened_to_rounding:
                predicted_change = np.nan

            # After its projection, a step may no longer descend.
            value = self.value(x) if -np.inf < predicted_change < 0 else np.nan
            return _Trial(x, value, float(length)), value, predicted_change

        def differentiate(trial: _Trial) -> tuple[tuple[Point, float], float]:
            point = Point(trial.x, trial.value, self.gradient(trial.x))
            return (point, trial.length), _predict_change(point.gradient, point.x - current.x)

        result, _ = wolfe_line_search(
            start=None,
            value=np.float64(current.value),
            evaluate=evaluate,
            differentiate=differentiate,
            max_trials=_MAX_LINE_SEARCH_TRIALS,
            value_rounding_error=value_error,
            is_smooth=self.interpolates,
        )
        return result


def _predict_change(gradient: np.ndarray, s: np.ndarray) -> float:
    """Return gᵀs. A variable that stays on its bound adds nothing, even if its derivative is infinite there."""
    return float(np.where(np.isinf(gradient) & (s == 0), 0, gradient) @ s)


def _has_positive_curvature(s: np.ndarray, y: np.ndarray) -> bool:
    """Return whether an update by this pair keeps H positive definite."""
    return bool(s @ y > _MIN_CURVATURE * (np.abs(s) @ np.abs(y)))
