"""What a certificate by factorization reports about the Hessian, in the user's units.

The model's coordinates are scaled, so its own curvatures do not serve. These functions fill in the
`Measurements`, of which `rayleigh` estimates the least eigenvalue, `residual` is the error of that estimate, `lower` is
a bound on that eigenvalue, and `largest` is the norm of the Hessian.
"""

import numpy as np

from ...problem.active_set import ActiveSetModel, max_absolute_row_sum
from ...problem.functions import MAX_DENSE_VARIABLES
from ...problem.matrices import Matrix, dense
from ..measurements import Measurements

__all__ = ["EIGENVALUE_ERROR_MARGIN", "hessian_in_user_variables", "record_curvature_bound", "record_hessian"]

EIGENVALUE_ERROR_MARGIN = 3  # times the estimated error of the Hessian's eigenvalues


def hessian_in_user_variables(model: ActiveSetModel) -> Matrix:
    """Return the Lagrangian's Hessian with respect to the user's free variables.

    The model of a data fit uses coordinates z with x = W z, where W is `whitening_basis`. The Hessian H in z then
    becomes W⁻ᵀ H W⁻¹ in x.
    """
    if model.whitening_basis is None:
        return model.unscaled_hessian
    inverse_basis = np.linalg.inv(model.whitening_basis[model.is_free])
    return inverse_basis.T @ model.unscaled_hessian @ inverse_basis


def record_hessian(
    measurements: Measurements, model: ActiveSetModel, hessian: Matrix, curvature_tolerance: float
) -> None:
    """Record the extreme eigenvalues of the `hessian` in the user's variables, and the errors of the derivatives."""
    # These crude values are valid since all eigenvalues lie in ±norm_bound.
    norm_bound = max_absolute_row_sum(hessian)
    measurements.rayleigh = norm_bound
    measurements.residual = 2 * norm_bound
    measurements.largest = norm_bound
    measurements.method = "factorization"

    if model.num_free <= MAX_DENSE_VARIABLES:
        _record_eigenvalues(measurements, model, hessian)
    _record_derivative_errors(measurements, model, curvature_tolerance)


def _record_eigenvalues(measurements: Measurements, model: ActiveSetModel, hessian: Matrix) -> None:
    """Diagonalize a small Hessian along the active constraints, and record the extreme eigenvalues."""
    if model.num_active:
        # The model's basis of the tangent space is in scaled variables. Undo the scaling, and orthonormalize again.
        tangents, _ = np.linalg.qr(model.balanced_sizes[:, None] * model.tangent_basis)
        hessian = tangents.T @ (hessian @ tangents)
    eigenvalues = np.linalg.eigvalsh(dense(hessian))
    measurements.dimension = len(eigenvalues)
    if not len(eigenvalues):
        return

    measurements.rayleigh = float(eigenvalues[0])
    measurements.largest = float(np.max(np.abs(eigenvalues)))
    measurements.spread = float(np.ptp(eigenvalues))
    measurements.residual = model.num_free * model.problem.machine_epsilon * measurements.largest


def _record_derivative_errors(measurements: Measurements, model: ActiveSetModel, curvature_tolerance: float) -> None:
    """Record the errors of finite differences, and the scales against which gradient and curvature are judged."""
    hessian_norm = measurements.largest or 0.0
    gradient_errors = model.problem.objective.gradient_error(model.x)[model.is_free]
    hvp_error = model.eigenvalue_error * hessian_norm * int(model.problem.uses_differences)  # 0 with exact derivatives
    point_norm = float(np.linalg.norm(np.abs(model.x[model.is_free])))
    measurements.gradient_error = float(np.linalg.norm(gradient_errors))
    measurements.product_error = hvp_error
    measurements.curvature_tolerance = curvature_tolerance * hessian_norm + EIGENVALUE_ERROR_MARGIN * hvp_error
    measurements.gradient_scale = hessian_norm * max(point_norm, 1)


def record_curvature_bound(
    measurements: Measurements, model: ActiveSetModel, proved_curvature: float, lowest_direction: np.ndarray | None
) -> None:
    """Record a lower bound on the Hessian's least eigenvalue in the user's units, as the certificate's `lower`.

    The bound was proved in the model's coordinates z, with x = S z. In x it shrinks by at most the factor ‖S‖².
    """
    if model.whitening_basis is None:  # S is diagonal.
        scaling_norm = np.max(model.scales)
    else:
        scaling_norm = np.linalg.norm(model.whitening_basis * model.scales)
    measurements.lower = proved_curvature / float(scaling_norm) / float(scaling_norm)  # The square may overflow.

    if lowest_direction is None:
        return

    has_exact_eigenvalues = model.num_free <= MAX_DENSE_VARIABLES
    if has_exact_eigenvalues:
        # The computed eigenvalue minus its errors may be a closer bound. `eigenvalue_error` is relative to ‖H‖.
        least_eigenvalue = measurements.rayleigh or 0.0
        rounding_error = measurements.residual or 0.0
        hessian_norm = measurements.largest or 0.0
        error = rounding_error + model.eigenvalue_error * hessian_norm
        measurements.lower = max(measurements.lower, least_eigenvalue - error)
    else:
        # Estimate the least eigenvalue by the Rayleigh quotient zᵀHz / ‖S z‖², which is in the user's units.
        squared_length = np.sum(model.step_to_user_units(lowest_direction) ** 2)
        measurements.rayleigh = float(lowest_direction @ (model.hessian @ lowest_direction) / squared_length)
