"""The fields of SciPy's results and callback states, in the types of the method that the caller has named."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping

import numpy as np
from numpy.typing import ArrayLike, DTypeLike
from scipy import sparse
from scipy.optimize import LbfgsInvHessProduct, OptimizeResult
from scipy.sparse.linalg import LinearOperator

from ..._engine.problem.active_set import ActiveSetModel
from ..._engine.problem.functions import MAX_DENSE_VARIABLES, Stacked
from ..._engine.problem.matrices import dense
from ..._engine.problem.problem import Constraints, HostProblem
from ..._engine.solver import MIN_RELATIVE_DECREASE
from ...core.results.certificate import Certificate, Verdict

__all__ = ["InverseHessian", "Result", "compute_point_fields", "detect_changed_function"]

# The fields that a `Result` computes when one of them is first read.
_DEFERRED_FIELDS = frozenset(
    {"certificate", "jac", "hess_inv", "optimality", "constr_violation", "maxcv", "v", "constr"}
)


class Result(OptimizeResult):
    """A result whose certificate, and the fields that come with it, are computed when one of them is first read.

    A pickle or a copy is a complete `OptimizeResult`, since the functions may not be picklable.
    """

    def defer_fields(self, compute: Callable[[], Mapping[str, object]]) -> None:
        """Set the function that returns the missing fields."""
        vars(self)["compute"] = compute

    def _complete(self) -> None:
        """Compute the deferred fields, unless that has been done. Fields that exist already keep their values."""
        if "compute" in vars(self):
            self.update({**vars(self)["compute"](), **self})
            del vars(self)["compute"]

    def __missing__(self, name: str) -> object:
        """Compute a deferred field at its first use. `dict` calls this for a key that it does not have."""
        if name not in _DEFERRED_FIELDS or "compute" not in vars(self):
            raise KeyError(name)
        self._complete()
        return self[name]

    def __contains__(self, name: object) -> bool:
        return name == "certificate" or super().__contains__(name)

    def get(self, name: str, default: object = None) -> object:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self[name] if name in self else default

    def __reduce__(self) -> tuple[type[OptimizeResult], tuple[dict[str, object]]]:
        self._complete()
        return OptimizeResult, (dict(self),)


def detect_changed_function(problem: HostProblem, x: np.ndarray, value: float) -> Certificate | None:
    """Return an inconclusive certificate if the objective no longer has this `value` at `x`, and otherwise None."""
    # Evaluate another point first, so that the value at `x` cannot come from a cache.
    problem.objective.plain_value(problem.flat_start)
    current_value = problem.objective.plain_value(x)
    if np.isclose(current_value, value, rtol=10 * MIN_RELATIVE_DECREASE, atol=MIN_RELATIVE_DECREASE**2):
        return None
    return Certificate(
        verdict=Verdict.INCONCLUSIVE,
        reason="the function has changed since the run: read the certificate before its data change",
        x=x,
        value=value,
        gradient_norm=np.nan,
        gradient_scale=np.nan,
        tolerance=MIN_RELATIVE_DECREASE,
        dimension=len(x),
    )


class InverseHessian(LbfgsInvHessProduct):
    """The inverse Hessian of L-BFGS-B, from its steps and changes of the gradient, or from a `matrix`.

    Unlike SciPy's operator it can also be indexed and passed to NumPy, as the matrix of BFGS can.
    """

    def __init__(self, steps: np.ndarray, changes: np.ndarray, matrix: np.ndarray | None = None):
        super().__init__(steps, changes)
        self.matrix = matrix

    @staticmethod
    def of_matrix(matrix: np.ndarray) -> InverseHessian:
        """Build the operator of a symmetric matrix. Its eigenvectors are conjugate pairs, which BFGS reproduces."""
        eigenvalues, eigenvectors = np.linalg.eigh(matrix)
        gradient_changes = eigenvectors.T[eigenvalues > 0]
        return InverseHessian(gradient_changes @ matrix, gradient_changes, matrix)

    def todense(self) -> np.ndarray:
        return super().todense() if self.matrix is None else self.matrix.copy()

    def diagonal(self) -> np.ndarray:
        """The diagonal of the matrix."""
        return self.todense().diagonal()

    def _matvec(self, x: np.ndarray) -> np.ndarray:
        return super()._matvec(x) if self.matrix is None else self.matrix @ x

    def _matmat(self, X: np.ndarray) -> np.ndarray:
        return np.column_stack([self._matvec(column) for column in np.asarray(X).T])

    def _adjoint(self) -> InverseHessian:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self

    def __array__(self, dtype: DTypeLike | None = None, copy: bool | None = None) -> np.ndarray:
        return np.asarray(self.todense(), dtype)

    def __array_ufunc__(self, function: np.ufunc, method: str, *operands: ArrayLike, **options: object) -> np.ndarray:  # pyright: ignore[reportIncompatibleVariableOverride]
        return getattr(function, method)(*map(np.asarray, operands), **options)

    def __getitem__(self, index: int | slice | tuple[int | slice, ...]) -> np.ndarray:
        return self.todense()[index]

    def __mul__(self, x: float | np.ndarray) -> LinearOperator | np.ndarray:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self.of_matrix(x * self.todense()) if self._is_dense_multiple(x) else super().__mul__(x)  # pyright: ignore[reportReturnType]

    def __rmul__(self, x: float | np.ndarray) -> LinearOperator | np.ndarray:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self * x if np.ndim(x) == 0 else super().__rmul__(x)  # pyright: ignore[reportReturnType]

    def __truediv__(self, other: float) -> LinearOperator | np.ndarray:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self * (1 / other)

    def _is_dense_multiple(self, factor: object) -> bool:
        """Return whether `factor` is a number and the operator is small enough to be scaled as a matrix."""
        return np.isscalar(factor) and self.sk.shape[1] <= MAX_DENSE_VARIABLES


def _to_slsqp_multipliers(constraints: Constraints, multipliers: np.ndarray, blocks: list[slice]) -> np.ndarray:
    """Arrange multipliers as SLSQP does: all equations, then for each constraint its finite lower and upper sides."""
    is_equation = constraints.lower_limits == constraints.upper_limits
    has_lower_side = ~is_equation & np.isfinite(constraints.lower_limits)
    has_upper_side = ~is_equation & np.isfinite(constraints.upper_limits)

    # The engine has one multiplier for both sides, which is negative if the lower side is active.
    parts = [-multipliers[is_equation]]
    for block in blocks:
        parts.append(np.maximum(-multipliers[block], 0)[has_lower_side[block]])
        parts.append(np.maximum(multipliers[block], 0)[has_upper_side[block]])
    return np.concatenate(parts)


def compute_point_fields(
    problem: HostProblem, x: np.ndarray, multipliers: np.ndarray | None, model: ActiveSetModel | None, method: str
) -> dict[str, object]:
    """Compute the fields of SciPy's result that describe the derivatives and the constraints at `x`.

    **Arguments:**
    - `multipliers`: a Lagrange multiplier for each row of the stacked constraints. None stands for zeros.
    - `model`: the quadratic model of the objective at `x`, which supplies the field `hess_inv`, or None.
    - `method`: the name of SciPy's method, which determines the names and the types of the fields.
    """
    gradient = problem.objective.gradient(x)
    fields: dict[str, object] = {"jac": gradient, "constr_violation": 0.0, "maxcv": 0.0, "multipliers": np.zeros(0)}

    constraints = problem.constraints
    if constraints is None:
        lagrangian_gradient = gradient
        per_constraint: dict[str, list] = {"constr": [], "constr_jac": [], "v": []}
        if model is not None and model.is_finite and len(x) <= MAX_DENSE_VARIABLES:
            fields.update(_inverse_hessian_field(model, method))
    else:
        row_count = len(constraints.lower_limits)
        row_multipliers = np.zeros(row_count) if multipliers is None else multipliers
        jacobian = constraints.function.jacobian(x)
        lagrangian_gradient = gradient + row_multipliers @ jacobian

        # SciPy lists the values, the Jacobian and the multipliers ("v") separately for each of the user's constraints.
        row_slices = _constraint_blocks(constraints)
        values = constraints.function.values(x)
        per_constraint = {
            "constr": [values[rows] for rows in row_slices],
            "constr_jac": [jacobian[rows] for rows in row_slices],
            "v": [row_multipliers[rows] for rows in row_slices],
        }
        distances_beyond_limits = np.abs(constraints.excess(x))
        violation = float(np.max(distances_beyond_limits))
        fields.update(per_constraint, constr_violation=violation, maxcv=violation)
        fields["multipliers"] = _to_slsqp_multipliers(constraints, row_multipliers, row_slices)

    projected_gradient = _project_gradient_at_bounds(problem, x, lagrangian_gradient)
    fields["optimality"] = float(np.max(np.abs(projected_gradient)))
    if method != "trust-constr":
        return fields

    # trust-constr counts the forces of the bounds as part of the Lagrangian, whose gradient is then the projected one.
    bound_multipliers = projected_gradient - lagrangian_gradient
    listed = _append_bounds(per_constraint, x, bound_multipliers) if problem.is_bounded else per_constraint
    return {**fields, **listed, "grad": gradient, "jac": listed["constr_jac"], "lagrangian_grad": projected_gradient}


def _append_bounds(per_constraint: dict[str, list], x: np.ndarray, multipliers: np.ndarray) -> dict[str, list]:
    """Append the bounds to SciPy's lists of the constraints' values, Jacobians and multipliers ("v").

    The method trust-constr treats the bounds as a last constraint, with the function c(x) = x.
    """
    return {
        "constr": [*per_constraint["constr"], x.copy()],
        "constr_jac": [*per_constraint["constr_jac"], _identity(len(x))],
        "v": [*per_constraint["v"], multipliers],
    }


def _project_gradient_at_bounds(problem: HostProblem, x: np.ndarray, gradient: np.ndarray) -> np.ndarray:
    """Return the gradient at `x`, with 0 for each variable whose descent is blocked by a bound."""
    is_held_by_lower = (x <= problem.lower) & (gradient > 0)
    is_held_by_upper = (x >= problem.upper) & (gradient < 0)
    return np.where(is_held_by_lower | is_held_by_upper, 0, gradient)


def _constraint_blocks(constraints: Constraints) -> list[slice]:
    """Return the rows that each of the user's constraints has in the stacked vector of all of them."""
    boundaries = constraints.function.part_ends if isinstance(constraints.function, Stacked) else []
    return [slice(start, stop) for start, stop in itertools.pairwise([0, *boundaries, len(constraints.lower_limits)])]


def _inverse_hessian_field(model: ActiveSetModel, method: str) -> dict[str, object]:
    """Return the field `hess_inv`, which is zero for variables at a bound: an operator for L-BFGS-B, else a matrix."""
    free_inverse = np.linalg.pinv(dense(model.hessian), hermitian=True) * model.scales * model.scales[:, None]
    inverse = np.zeros((len(model.x), len(model.x)))
    inverse[np.ix_(model.is_free, model.is_free)] = free_inverse
    if method != "l-bfgs-b":
        return {"hess_inv": inverse}
    if np.isfinite(inverse).all():
        return {"hess_inv": InverseHessian.of_matrix(inverse)}
    return {}  # the inverse overflows far out on a plateau


def _identity(size: int) -> object:
    """Return the identity matrix, which is sparse if it is large."""
    return np.eye(size) if size <= MAX_DENSE_VARIABLES else sparse.eye_array(size, format="csr")
