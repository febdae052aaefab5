"""Nonlinear elliptic equations on the unit cube, for functions that are sums of sines.

−Δu + r(u) = f with u = 0 on the boundary, where u = Σ_k c_k ∏_i sin(π k_i x_i) and 1 ≤ k_i ≤ K.

Integrals are sums over Gauss–Legendre nodes. They are exact up to rounding for smooth functions, also where f and r(0)
are not 0 on the boundary; a discrete sine transform would be wrong there by the square of its mesh width.

All arrays are NumPy's, in float64.
"""

from __future__ import annotations

from collections.abc import Callable

import jax
import numpy as np
import numpy.typing as npt
from jaxtyping import Float

from ...core.arrays import inputs
from ...core.errors import FalllineError, InputError, summarize_error

__all__ = ["EllipticEquation", "barron_norm", "compute_frequency_norms"]

_NUM_SECANTS = 200  # intervals between the values of u in which the reaction's slope is measured

Grid = Float[np.ndarray, "..."]


class EllipticEquation:
    """The equation with its nodes and modes.

    **Arguments:** `source_at_nodes`, `reaction` — functions of arrays, f of the coordinates and r of u; `dimension`;
    `modes`, `nodes` — along each axis.

    **Raises:** `InputError` for a function that fails, or returns other shapes or numbers that are not finite.
    """

    def __init__(
        self,
        source: Callable[..., npt.ArrayLike],
        reaction: Callable[[Grid], npt.ArrayLike],
        dimension: int,
        modes: int,
        nodes: int,
    ):
        """Tabulate the sines and the source f at the Gauss–Legendre nodes of the unit cube.

        The equation is −Δu + r(u) = f, where `reaction` is r and `source` is f. `nodes` is the number of quadrature
        nodes per axis. `modes` is the number of basis functions sin(πx), sin(2πx), … per axis.
        """
        # Map the quadrature rule from [−1, 1] to [0, 1].
        positions, weights = np.polynomial.legendre.leggauss(nodes)
        positions = (positions + 1) / 2
        self.quadrature_weights = weights / 2
        self.sines_at_nodes = np.sin(np.pi * np.outer(positions, np.arange(1, modes + 1)))  # (nodes, modes)

        # Each product of sines is an eigenfunction of −Δ, with the eigenvalue π² ‖frequencies‖².
        self.laplacian_eigenvalues = np.pi**2 * compute_frequency_norms(modes, dimension) ** 2

        # Call f(x₁, …, x_d) with columns of shape (points, 1). The extra axis exposes the mistake `lambda x: x[0] *
        # x[1]`: that function then fails, instead of passing for a function of one variable.
        coordinates = [axis.reshape(-1, 1) for axis in np.meshgrid(*[positions] * dimension, indexing="ij")]
        self.source_at_nodes = _evaluate_user_function("source", source, *coordinates).reshape([nodes] * dimension)
        inputs.check_finite("source", self.source_at_nodes)

        # Try the reaction at u = 0, where the iteration starts.
        self.reaction = reaction
        inputs.check_finite("reaction", _evaluate_user_function("reaction", reaction, np.zeros(1)))

    def evaluate_at_nodes(self, c: Grid) -> Grid:
        """Evaluate the sum of sines with the coefficients c at all nodes."""
        return _multiply_each_axis(self.sines_at_nodes, c)

    def project_onto_modes(self, values: Grid) -> Grid:
        """Compute the sine coefficients of a function from its values at the nodes."""
        return _multiply_each_axis(2 * (self.quadrature_weights[:, None] * self.sines_at_nodes).T, values)

    def integrate(self, values: Grid) -> float:
        """Integrate a function over the cube, from its values at the nodes."""
        for _ in range(values.ndim):
            values = np.tensordot(self.quadrature_weights, values, 1)
        return float(values)

    def compute_reaction_minus_source(self, u: Grid) -> Grid:
        """Compute the reaction minus the source, r(u) − f, from the values of u at the nodes."""
        return _evaluate_user_function("reaction", self.reaction, u) - self.source_at_nodes

    def compute_energy_gradient(self, c: Grid) -> Grid:
        """Compute the coefficients of the energy's derivative −Δu + r(u) − f, which is 0 at the solution."""
        return self.laplacian_eigenvalues * c + self.project_onto_modes(
            self.compute_reaction_minus_source(self.evaluate_at_nodes(c))
        )

    def bound_reaction_derivative(self, u: Grid) -> tuple[float, float]:
        """Return the least and the largest slope of the reaction between 0 and the values of u; both 0 for u = 0."""
        low = min(float(u.min()), 0.0)
        high = max(float(u.max()), 0.0)
        if not high > low:
            return 0.0, 0.0
        points = np.linspace(low, high, _NUM_SECANTS + 1)
        secants = np.diff(_evaluate_user_function("reaction", self.reaction, points)) / np.diff(points)
        return float(secants.min()), float(secants.max())

    @np.errstate(all="ignore")
    def bound_l2_error(self, c: Grid) -> float:
        """Bound the L² distance between the exact solution and the function u with the sine coefficients `c`.

        Let ρ = −Δu + r(u) − f be the residual, let the slopes of the reaction r lie between a and b, and σ = (a + b)/2.
        The bound is (1 + (b − a)/(2 (π²d + a))) ‖(σ − Δ)⁻¹ρ‖, where π²d is the least eigenvalue of −Δ. It is infinite
        where a ≤ −π²d, since there may then be several solutions.
        """
        u = self.evaluate_at_nodes(c)
        residual = self.evaluate_at_nodes(self.laplacian_eigenvalues * c) + self.compute_reaction_minus_source(u)
        a, b = self.bound_reaction_derivative(u)
        sigma = (a + b) / 2
        min_eigenvalue = float(self.laplacian_eigenvalues.flat[0])  # π²d, for the first mode (1, …, 1)
        if not np.isfinite(residual).all() or not min_eigenvalue + a > 0:
            return np.inf

        # Project the residual onto the basis of sines, which has K modes along each axis. In this basis (σ − Δ)⁻¹ is
        # diagonal, and each mode has the squared norm 2^−d.
        K = c.shape[0]
        squared_mode_norm = 0.5**c.ndim
        residual_modes = self.project_onto_modes(residual)
        squared_resolved_norm = squared_mode_norm * np.sum((residual_modes / (self.laplacian_eigenvalues + sigma)) ** 2)

        # The tail is the part of the residual outside the basis. Parseval's identity gives its norm.
        squared_tail_norm = max(self.integrate(residual**2) - squared_mode_norm * np.sum(residual_modes**2), 0.0)

        # The lowest frequency in the tail is (K + 1, 1, …, 1), which differs from the first mode in one entry.
        eigenvalue_increase = np.pi**2 * ((K + 1) ** 2 - 1)
        min_tail_eigenvalue = min_eigenvalue + eigenvalue_increase + sigma
        preconditioned_residual_norm = np.sqrt(squared_resolved_norm + squared_tail_norm / min_tail_eigenvalue**2)
        return float((1 + (b - a) / 2 / (min_eigenvalue + a)) * preconditioned_residual_norm)


def compute_frequency_norms(modes: int, dimension: int) -> Grid:
    """Return the norm ‖k‖ of each mode's frequency vector, in the shape of the coefficients."""
    return np.linalg.norm(np.indices([modes] * dimension) + 1.0, axis=0)


def barron_norm(c: Grid) -> float:
    """Compute the Barron norm Σ (1 + ‖k‖) |c_k| from the sine coefficients c."""
    return float(np.sum((1 + compute_frequency_norms(c.shape[0], c.ndim)) * np.abs(c)))


def _multiply_each_axis(matrix: Float[np.ndarray, "m n"], values: Grid) -> Grid:
    for _ in range(values.ndim):
        values = np.tensordot(values, matrix, (0, 1))  # the new axis is the last one
    return values


def _evaluate_user_function(argument: str, function: Callable[..., npt.ArrayLike], *arrays: Grid) -> Grid:
    """Call the user's elementwise function, written with NumPy or JAX, on `arrays` of one shape, in float64.

    Return an array of that shape, also if the function returns a constant. If it fails or returns anything else, raise
    an `InputError` about the user's `argument`.
    """
    shape = arrays[0].shape
    expected = "a function of arrays that returns one real number for each entry"
    try:
        with jax.enable_x64(True), np.errstate(all="ignore"):
            values = np.asarray(function(*arrays))
    except FalllineError:
        raise
    except Exception as error:
        raise InputError(
            argument, got=f"a function that fails with {summarize_error(error)}", expected=expected
        ) from error

    is_real = values.dtype.kind in "fiu"
    if not is_real or values.shape not in ((), shape):
        got = f"a function that returns {values.dtype}{list(values.shape)} for arrays of shape {list(shape)}"
        raise InputError(argument, got, expected)
    return np.broadcast_to(values.astype(np.float64), shape)
