"""`HostDerivatives`: values and derivatives around a point, from the programs that the solver has compiled.

The tests of a small problem compile loops of their own. For a large program each would take as long as the run.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable

import numpy as np

from ...problem.problem import HostProblem

__all__ = ["HostDerivatives"]

_UNIT_WEIGHT = np.ones(1)


@dataclasses.dataclass(frozen=True)
class HostDerivatives:
    """A scalar objective around the flat point `center`, in the variables u = x[free_indices] / units.

    Every shift, direction and derivative is in these variables. Values beyond the bounds are those at the bounds.
    `before_call()` may end the tests by an exception.
    """

    problem: HostProblem
    center: np.ndarray
    free_indices: np.ndarray | None = None
    units: np.ndarray | float = 1.0
    before_call: Callable[[], None] = lambda: None

    def value(self, shift: np.ndarray) -> float:
        """Return the value at the shifted point."""
        self.before_call()
        return self.problem.objective.uncounted_value(self._shifted_point(shift))

    def value_and_gradient(self, shift: np.ndarray) -> tuple[float, np.ndarray]:
        """Return the value and the gradient at the shifted point."""
        (gradient,) = self.problem.objective.function.jacobian(self._shifted_point(shift))
        return self.value(shift), self._restrict(gradient)

    def hessian_times_rows(self, shift: np.ndarray, rows: np.ndarray) -> np.ndarray:
        """Return the product of the Hessian at the shifted point with each row."""
        function = self.problem.objective.function
        if len(rows) > 1 and function.gains_from_blocks:
            self.before_call()
            return self._restrict(function.block_products(self._shifted_point(shift), _UNIT_WEIGHT, self._embed(rows)))

        multiply = function.products(self._shifted_point(shift), _UNIT_WEIGHT) if shift.any() else self._central_product
        products = []
        for row in rows:
            self.before_call()
            products.append(self._restrict(multiply(self._embed(row))))
        return np.array(products)

    @property
    def point(self) -> np.ndarray:
        """The center in the variables u."""
        free_center = self.center if self.free_indices is None else self.center[self.free_indices]
        return (free_center / self.units).astype(self.problem.dtype)

    @functools.cached_property
    def _central_product(self) -> Callable[[np.ndarray], np.ndarray]:
        return self.problem.objective.function.products(self.center, _UNIT_WEIGHT)

    def _shifted_point(self, shift: np.ndarray) -> np.ndarray:
        return self.problem.clip_to_bounds(self.center + self._embed(shift))

    def _embed(self, directions: np.ndarray) -> np.ndarray:
        """Convert directions on the last axis from u to x."""
        if self.free_indices is None:
            return self.units * directions
        embedded = np.zeros((*directions.shape[:-1], len(self.center)))
        embedded[..., self.free_indices] = self.units * directions
        return embedded

    def _restrict(self, derivatives: np.ndarray) -> np.ndarray:
        """Convert derivatives on the last axis from x to u."""
        free_derivatives = derivatives if self.free_indices is None else derivatives[..., self.free_indices]
        return (self.units * free_derivatives).astype(self.problem.dtype, copy=False)
