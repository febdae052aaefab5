"""`Spectrum`: what is known of the Hessian's least eigenvalue, and its computation from the dense matrix."""

import dataclasses

import numpy as np

from ..measurements import Measurements
from .face import deflate

__all__ = ["Spectrum", "dense_spectrum", "find_eigenvalues_in_user_units"]

_MIN_ERROR_IN_EPSILONS = 3  # of a computed eigenvalue, relative to ‖H‖, also for one or two variables


@dataclasses.dataclass
class Spectrum:
    """The Hessian H without some deflated directions, such as symmetries.

    **Fields:**
    - `direction`, `least_curvature`, `residual`: a unit vector v, its curvature ρ = vᵀHv, and ‖Hv − ρv‖.
    - `eigenvalue_lower_bound`: a bound on the least eigenvalue, which allows for the `rounding_error`.
    - `spread`: the greatest minus the least eigenvalue or Ritz value.
    - `eigendecomposition`: of a dense Hessian, the ascending eigenvalues, and the eigenvectors as columns.
    - `whitening`: of a positive definite Hessian, a matrix or number W with WᵀHW ⪰ I.
    """

    direction: np.ndarray | None = None
    least_curvature: float = np.nan
    residual: float = np.nan
    eigenvalue_lower_bound: float = -np.inf
    hessian_norm: float = np.nan
    spread: float = np.nan
    method: str = ""
    steps: int = 0
    eigendecomposition: tuple[np.ndarray, np.ndarray] | None = None
    rounding_error: float = 0.0
    whitening: np.ndarray | float = np.nan

    @property
    def is_finite(self) -> bool:
        """Whether the Hessian is finite."""
        return bool(np.isfinite(self.least_curvature))

    def record_in(self, measurements: Measurements) -> None:
        """Copy the numbers that a certificate reports."""
        measurements.method = self.method
        measurements.lanczos_steps = self.steps or None
        measurements.lower = self.eigenvalue_lower_bound
        measurements.rayleigh = self.least_curvature
        measurements.residual = self.residual
        measurements.largest = self.hessian_norm
        measurements.spread = self.spread


def dense_spectrum(raw_hessian: np.ndarray, deflated_rows: np.ndarray, machine_epsilon: float) -> Spectrum:
    """Diagonalize a Hessian, which rounding may have left asymmetric, on the complement of some orthonormal rows."""
    if not np.isfinite(raw_hessian).all():
        return Spectrum(method="dense")
    hessian = (raw_hessian + raw_hessian.T) / 2

    if len(deflated_rows):
        # The last columns of a complete QR factorization span the orthogonal complement.
        q, _ = np.linalg.qr(deflated_rows.T, mode="complete")
        complement = q[:, len(deflated_rows) :]
        eigenvalues, vectors_in_complement = np.linalg.eigh(complement.T @ hessian @ complement)
        vectors = complement @ vectors_in_complement
    else:
        eigenvalues, vectors = np.linalg.eigh(hessian)
    hessian_norm = float(np.max(np.abs(eigenvalues)))

    # The antisymmetric part of the rounding error can be measured. The symmetric part is estimated from the size of H,
    # including its size along the deflated rows.
    deflated_norms = np.linalg.norm(hessian @ deflated_rows.T, axis=0)
    full_norm = max(hessian_norm, float(np.max(deflated_norms, initial=0)))
    symmetric_error = max(np.sqrt(len(hessian)), _MIN_ERROR_IN_EPSILONS) * machine_epsilon * full_norm
    antisymmetric_error = np.linalg.norm(raw_hessian - hessian)
    if antisymmetric_error > symmetric_error:  # The spectral norm is smaller, but costs as much as the eigenvalues.
        antisymmetric_error = np.linalg.norm(raw_hessian - hessian, 2)
    rounding_error = float(antisymmetric_error + symmetric_error)

    direction = vectors[:, 0]
    least_eigenvalue = float(eigenvalues[0])
    return Spectrum(
        direction=direction,
        least_curvature=least_eigenvalue,
        residual=float(np.linalg.norm(deflate(hessian @ direction, deflated_rows) - least_eigenvalue * direction)),
        eigenvalue_lower_bound=least_eigenvalue - rounding_error,
        hessian_norm=hessian_norm,
        spread=float(np.ptp(eigenvalues)),
        method="dense",
        eigendecomposition=(eigenvalues, vectors),
        rounding_error=rounding_error,
        whitening=vectors / np.sqrt(eigenvalues) if least_eigenvalue > 0 else np.nan,
    )


def find_eigenvalues_in_user_units(
    hessian: np.ndarray, basis: np.ndarray, symmetries: np.ndarray, units: np.ndarray
) -> np.ndarray:
    """Return the ascending eigenvalues in the variables x = units · u, of a `hessian` in u on the span of a `basis`.

    In x, that span is made orthogonal to the rows of `symmetries` again.
    """
    user_hessian = (hessian + hessian.T) / 2 / np.outer(units, units)
    if basis.shape[1] == len(units):
        return np.linalg.eigvalsh(user_hessian)
    symmetries_and_basis, _ = np.linalg.qr(units[:, None] * np.hstack([symmetries.T, basis]))
    user_basis = symmetries_and_basis[:, len(symmetries) :]
    return np.linalg.eigvalsh(user_basis.T @ user_hessian @ user_basis)
