"""`Face`: the objective around a point, as a function of the variables that no bound holds."""

from collections.abc import Callable

import numpy as np

from ...problem.compiled import Compiled
from ...problem.matrices import Matrix, dense, submatrix
from ...problem.problem import HostProblem

__all__ = ["Face", "Product", "deflate", "find_face_within_bounds"]

Product = Callable[[np.ndarray], np.ndarray]
"""The product of a matrix with a vector."""

_ROWS_PER_BLOCK = 64  # products that are computed at once; a request to stop is seen between two blocks
_MIN_WORK_FOR_BLOCKS = 2e8  # array entries in all single products, which take as long as compiling a block


def deflate(v: np.ndarray, rows: np.ndarray) -> np.ndarray:
    """Remove from `v` its components along these orthonormal `rows`."""
    return v - rows.T @ (rows @ v) if len(rows) else v


class Face:
    """The objective as a function of a *shift* from the point `center`, in the variables u = x[is_free] / units.

    All shifts and derivatives are in these variables. Values beyond the bounds are those at the bounds.

    **Attributes:**
    - `normals`: orthonormal rows, along which constraints forbid a move. A face of bounds has none.
    - `multipliers`: those of the active bounds and constraints, by name.
    - `gradient_terms`: the norm of the terms that cancel in the gradient.
    - `takes_forward_products`: whether products with the Hessian are forward differences of the gradient.
    - `before_call()`: is called before each evaluation, and may end the examination by an exception.
    """

    def __init__(self, problem: HostProblem, center: np.ndarray, is_free: np.ndarray, multipliers: dict[str, float]):
        self.problem = problem
        self.center = center
        self.is_free = is_free
        self.multipliers = multipliers
        self.n = int(np.count_nonzero(is_free))
        self.units = np.broadcast_to(1.0, self.n)
        self.jacobian = np.zeros((0, self.n))  # of the active constraints
        self.normals = np.zeros((0, self.n))
        self.gradient_terms = 0.0
        self.takes_forward_products = False
        self.before_call: Callable[[], None] = lambda: None

    def set_units(self, units: np.ndarray) -> None:
        """Measure each free variable in its entry of `units` from now on."""
        self.units = units

    @property
    def is_whole(self) -> bool:
        """Whether no bound or constraint is active."""
        return self.n == len(self.center) and self.problem.constraints is None

    @property
    def has_limits(self) -> bool:
        """Whether there are constraints, or bounds on the free variables."""
        return self.problem.constraints is not None or bool(np.isfinite(self.distances_to_bounds).any())

    @property
    def point(self) -> np.ndarray:
        """The center in the variables u."""
        return self.center[self.is_free] / self.units

    @property
    def distances_to_bounds(self) -> np.ndarray:
        """For each of the variables u, the distance to its nearer bound."""
        distances = np.minimum(self.center - self.problem.lower, self.problem.upper - self.center)
        return distances[self.is_free] / self.units

    def to_user_step(self, shift: np.ndarray) -> np.ndarray:
        """Convert shifts on the last axis from u to x."""
        if self.n == len(self.center):
            return self.units * shift
        step = np.zeros((*shift.shape[:-1], len(self.center)))
        step[..., self.is_free] = self.units * shift
        return step

    def to_face_gradient(self, gradient: np.ndarray) -> np.ndarray:
        """Convert derivatives on the last axis from x to u."""
        return self.units * (gradient if self.n == len(self.center) else gradient[..., self.is_free])

    def point_at(self, shift: np.ndarray) -> np.ndarray | None:
        """Return the feasible point x that belongs to a shift, or None if there is none."""
        return self.problem.clip_to_bounds(self.center + self.to_user_step(shift))

    def value(self, shift: np.ndarray) -> float:
        """Return the value after a shift."""
        self.before_call()
        x = self.point_at(shift)
        return np.inf if x is None else self.problem.objective.value(x)

    def value_and_gradient(self, shift: np.ndarray) -> tuple[float, np.ndarray]:
        """Return the value and the gradient after a shift."""
        self.before_call()
        x = self.point_at(shift)
        assert x is not None
        value, gradient = self.problem.objective.first_order(x)
        return value, self.to_face_gradient(gradient)

    def hessian_product(self, shift: np.ndarray | None = None) -> Product:
        """Return the product with the Hessian after a shift, or at the center."""
        x = self.center if shift is None else self.point_at(shift)
        assert x is not None
        objective = self.problem.objective
        if self.takes_forward_products:
            return self._in_face_variables(objective.forward_products(x, self.forward_step * self.units))
        return self._in_face_variables(objective.products(x))

    @property
    def forward_step(self) -> float:
        """The step in u that balances the truncation in the smallest variable against the rounding of the largest."""
        min_size = np.min(np.maximum(np.abs(self.point), 1 / self.units))
        max_size = np.max(np.abs(self.point), initial=min_size)
        return float(np.sqrt(self.problem.machine_epsilon * min_size * max_size))

    def _in_face_variables(self, multiply: Product) -> Product:
        def product(v: np.ndarray) -> np.ndarray:
            self.before_call()
            return self.to_face_gradient(multiply(self.to_user_step(v)))

        return product

    def restrict_matrix(self, matrix: Matrix) -> np.ndarray:
        """Convert a matrix of second derivatives from x to u."""
        return self.units[:, None] * dense(submatrix(matrix, self.is_free, self.is_free)) * self.units

    def hessian_matrix(self) -> np.ndarray:
        """Return the Hessian at the center, from the problem's own matrix."""
        return self.restrict_matrix(self.problem.objective.hessian(self.center))

    def hessian_from_products(self) -> np.ndarray:
        """Return the Hessian at the center, from a product for each variable."""
        objective = self.problem.objective
        if not self._gains_from_blocks:
            return np.array(list(map(self.hessian_product(), np.eye(self.n))))

        # All blocks have one size, which is compiled once. So the last block may overlap the one before it.
        hessian = np.empty((self.n, self.n))
        block_size = min(self.n, _ROWS_PER_BLOCK)
        for start in range(0, self.n, block_size):
            self.before_call()
            first = min(start, self.n - block_size)
            steps = self.to_user_step(np.eye(block_size, self.n, k=first))
            products = objective.function.block_products(self.center, np.ones(1), steps)  # The one output has weight 1.
            objective.calls["hvp"] += block_size
            hessian[first : first + block_size] = self.to_face_gradient(products)
        return hessian

    @property
    def _gains_from_blocks(self) -> bool:
        function = self.problem.objective.function
        route = self.problem.route
        if not route.descends_first or self.problem.constraints is not None or not function.gains_from_blocks:
            return False
        return not isinstance(function, Compiled) or self.n * route.cost.gradient_work >= _MIN_WORK_FOR_BLOCKS


def find_face_within_bounds(problem: HostProblem, x: np.ndarray) -> Face:
    """Return the face on which each variable stays at its bound if the objective pushes it there."""
    if not problem.is_bounded:
        return Face(problem, x, is_free=np.ones(len(x), bool), multipliers={})

    gradient = problem.objective.gradient(x)
    can_move = problem.lower < problem.upper
    is_pushed_out = ((x <= problem.lower) & (gradient > 0)) | ((x >= problem.upper) & (gradient < 0))
    multipliers = {problem.names[i]: float(gradient[i]) for i in np.flatnonzero(is_pushed_out & can_move)}
    return Face(problem, x, can_move & ~is_pushed_out, multipliers)
