"""One Lanczos run that gives both ends of a Hessian's spectrum with their vectors, its density, and most of its trace.

If the Lanczos basis fits into the allowed memory, it is stored and kept orthogonal. Otherwise the run holds three
vectors, copies of eigenvalues are dropped as in `extreme_eigenvalues`, and a second run forms the eigenvectors.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..core.models.model import Vector
from ..core.models.tensors import is_tensor
from ..core.models.torch_model import TorchModel
from ..parts.lanczos_in_place import add_multiple, follow_in_place, inner, start_in_place
from ._landscape import Landscape
from .extreme_eigenvalues import check_last_step_finite, compute_distinct_ritz_values
from .measurements import Estimate, estimate_mean

_ROUNDING_EPSILONS = 100  # times the matrix's norm: the error of a product, which sums over many rows and weights
_SAFETY_FACTOR = 3  # of an error over a residual: that reaches some eigenvalue, but in a cluster not the outermost
_MIN_RELATIVE_SCALE = 0.01  # of the norm; an eigenvalue among a network's many zeros reaches no relative accuracy
_ISOLATION = 0.1  # a Ritz value whose residual is below this fraction of its gap stands for a single eigenvalue
_MAX_SIMPLE_WEIGHT = 16  # n times the weight of a simple eigenvalue is χ² with one degree of freedom: rarely more
_NUM_BINS = 150  # of the density


class Eigenpair(NamedTuple):
    """The Rayleigh quotient `value` of a unit `vector`. An eigenvalue lies within `error` of it."""

    value: float
    error: float
    vector: Vector


class HessianLanczos:
    """Lanczos' method for the Hessian of a landscape, preconditioned if that has an optimizer, from a Gaussian vector.

    After `run`, `values` has the ascending Ritz values, and each column of `coefficients` a Ritz vector in the Lanczos
    basis. `rounding_error` is the error that no residual shows, since every product has it.
    """

    def __init__(self, landscape: Landscape, product: Callable[[Vector], Vector], max_steps: int, max_bytes: float):
        self.products = 0
        self._landscape = landscape
        self._hessian_product = product
        self._max_steps = min(max_steps, landscape.size)
        self._seeds = itertools.count(landscape.seed + 1)

        start = landscape.draw_random_vector(landscape.seed)
        self._lanczos: PyTree = start_in_place(start, self._max_steps)
        self._basis: Vector | None = None
        if self._max_steps * start.nbytes <= max_bytes:
            shape = self._max_steps, landscape.size
            self._basis = start.new_empty(shape) if is_tensor(start) else np.empty(shape, start.dtype)

        if isinstance(landscape.model, TorchModel):
            coarsest_epsilon = landscape.model.machine_epsilon
        else:
            coarsest_epsilon = max(float(jnp.finfo(leaf.dtype).eps) for leaf in jax.tree.leaves(landscape.x))
        self._epsilon = max(_ROUNDING_EPSILONS * float(np.finfo(landscape.dtype).eps), coarsest_epsilon)

    def _multiply(self, v: Vector) -> Vector:
        """Return the matrix times `v`, as a vector that may be overwritten."""
        self.products += 1
        sqrt_rates = self._landscape.sqrt_rates
        image = self._hessian_product(v if sqrt_rates is None else sqrt_rates * v)
        image = image if is_tensor(image) else np.array(image, v.dtype)
        if sqrt_rates is not None:
            image *= sqrt_rates
        return image

    def run(self, num_largest: int, num_smallest: int, tolerance: float, min_steps: int) -> bool:
        """Iterate until so many eigenvalues at the two ends meet the relative tolerance. Return whether they do."""
        while True:
            self._take_step()
            must_stop = self._lanczos.steps == self._max_steps or not self._lanczos.alive
            if self._lanczos.steps < max(min_steps, num_largest, num_smallest) and not must_stop:
                continue

            residuals = self._diagonalize()
            norm = float(np.abs(self.values).max())
            self.rounding_error = self._epsilon * norm
            scales = np.maximum(np.abs(self.values), _MIN_RELATIVE_SCALE * norm)
            is_accurate = _SAFETY_FACTOR * residuals <= np.maximum(tolerance * scales, self.rounding_error)
            has_converged = bool(is_accurate[-num_largest:].all() and is_accurate[:num_smallest].all())
            if must_stop or has_converged:
                if norm == 0 and isinstance(self._landscape.model, TorchModel):
                    self._landscape.model.refuse_detached_loss("loss", self._landscape.batches[0])
                self._lanczos = self._lanczos._replace(previous=None, current=None)  # frees two vectors
                return has_converged

    def _take_step(self) -> None:
        """Extend the tridiagonal matrix by one row. With a stored basis, orthogonalize the new vector against it."""
        step = self._lanczos.steps
        if self._basis is not None:
            self._basis[step] = self._lanczos.current
        self._lanczos = follow_in_place(self._lanczos, self._multiply(self._lanczos.current))
        check_last_step_finite(self._lanczos)
        self._spans_all = self._basis is not None and step + 1 == self._landscape.size
        if self._basis is None or self._spans_all:
            return

        # After an invariant subspace the run continues from a new vector, which finds multiple eigenvalues again.
        vector = self._lanczos.current if self._lanczos.alive else self._landscape.draw_random_vector(next(self._seeds))
        basis = self._basis[: step + 1]
        for _ in range(2):  # the second pass removes the rounding errors of the first
            vector -= (basis @ vector) @ basis
        length = inner(vector, vector) ** 0.5
        vector /= length
        self._lanczos.offdiagonal[step] *= length
        self._lanczos = self._lanczos._replace(current=vector, alive=True)

    def _diagonalize(self) -> np.ndarray:
        """Compute the Ritz pairs, and the Gauss quadrature, which needs spurious copies too. Return the residuals."""
        diagonal = self._lanczos.diagonal[: self._lanczos.steps].astype(np.float64)
        offdiagonal = self._lanczos.offdiagonal[: self._lanczos.steps]
        self.values, self.coefficients = np.linalg.eigh(np.diag(diagonal) + np.diag(offdiagonal[:-1], -1))
        residuals = np.abs(offdiagonal[-1] * self.coefficients[-1])
        self._quadrature = self.values, residuals, self.coefficients[0] ** 2
        if self._basis is None:
            self.values, residuals, self.coefficients = compute_distinct_ritz_values(self._lanczos)
        return residuals

    def compute_eigenpairs(self, indices: Sequence[int]) -> dict[int, Eigenpair]:
        """Form these Ritz vectors, and measure their residuals: the recurrence misses errors of finite differences."""
        pairs: dict[int, Eigenpair] = {}
        for index, vector in zip(indices, self._combine_basis(self.coefficients[:, indices]), strict=True):
            vector /= inner(vector, vector) ** 0.5
            residual = self._multiply(vector)
            value = inner(vector, residual)
            add_multiple(residual, -value, vector)
            error = _SAFETY_FACTOR * inner(residual, residual) ** 0.5 + self.rounding_error
            pairs[index] = Eigenpair(value, error, vector)
        return pairs

    def _combine_basis(self, coefficients: np.ndarray) -> list[Vector]:
        """Return the combination of the Lanczos vectors for each column of `coefficients`."""
        if self._basis is not None:
            columns = self._landscape.to_device(coefficients.T.astype(self._landscape.dtype))
            return [column @ self._basis[: len(coefficients)] for column in columns]

        second_run: PyTree = start_in_place(self._landscape.draw_random_vector(self._landscape.seed), self._max_steps)
        sums = [float(coefficient) * second_run.current for coefficient in coefficients[0]]
        for row in coefficients[1:]:
            second_run = follow_in_place(second_run, self._multiply(second_run.current))
            for total, coefficient in zip(sums, row, strict=True):
                add_multiple(total, coefficient, second_run.current)
        return sums

    def estimate_trace(self, eigenpairs: Sequence[Eigenpair], num_probes: int) -> Estimate:
        """Estimate tr H = Σᵢ θᵢ + E[zᵀHz − Σᵢ θᵢ (yᵢᵀz)²] with random signs z, which holds for any unit vectors yᵢ.

        Ritz pairs (θᵢ, yᵢ) remove the variance of the outliers: all pairs with a stored basis, or else `eigenpairs`.
        """
        values = np.array([pair.value for pair in eigenpairs]) if self._basis is None else self.values

        def sample_remainder() -> float:
            probe = self._landscape.draw_random_vector(next(self._seeds), signs=True)
            if self._basis is None:
                overlaps = np.array([inner(pair.vector, probe) for pair in eigenpairs])
            else:
                overlaps = self._landscape.to_numpy(self._basis[: len(values)] @ probe) @ self.coefficients
            return inner(probe, self._multiply(probe)) - float(values @ overlaps**2)

        remainder = estimate_mean([0.0] if self._spans_all else [sample_remainder() for _ in range(num_probes)])
        return Estimate(float(values.sum()) + remainder.value, remainder.error + self.rounding_error)

    def estimate_density(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the density of the eigenvalues and the edges of its bins, from the run's Gauss quadrature."""
        nodes, residuals, weights = self._quadrature
        size = self._landscape.size

        # A simple eigenvalue gets its exact weight 1/n in place of the random one, and the others share the rest.
        gaps = np.minimum(np.diff(nodes, prepend=-np.inf), np.diff(nodes, append=np.inf))
        is_isolated = np.maximum(residuals, self.rounding_error) < _ISOLATION * gaps
        is_simple = self._spans_all | (is_isolated & (size * weights < _MAX_SIMPLE_WEIGHT))
        rescaling = (1 - is_simple.sum() / size) / (weights[~is_simple].sum() or 1.0)
        cumulative = np.cumsum([0, *np.where(is_simple, 1 / size, rescaling * weights)])

        # A node spreads its weight over its residual, but at most halfway to its neighbors. So outliers stay spikes.
        midpoints = np.concatenate([nodes[:1], (nodes[:-1] + nodes[1:]) / 2, nodes[-1:]])
        intervals = np.column_stack([nodes - residuals, nodes + residuals])
        knots = np.clip(intervals, midpoints[:-1, None], midpoints[1:, None]).ravel()
        width = (nodes[-1] - nodes[0] + self.rounding_error or 1.0) / (_NUM_BINS - 1)
        edges = nodes[0] + width * (np.arange(_NUM_BINS + 1) - 0.5)
        fractions_below = np.interp(edges, knots, np.repeat(cumulative / cumulative[-1], 2)[1:-1])
        return np.diff(fractions_below) / width, edges
