"""The symmetries that the user has declared. Along them the objective is constant, and a minimum looks degenerate."""

import equinox as eqx
import jax
import numpy as np
from jaxtyping import PyTree

from ....core.arrays import inputs, trees
from ....core.errors import InputError, call_or_raise_input_error
from ...problem.problem import HostProblem
from .examination import Examination, draw_unit_vector

__all__ = ["call_declared_symmetry", "check_symmetries", "find_declared_symmetries"]

_NUM_PROBES = 8  # random tangents along which the curvature must vanish; a wrong one spoils nearly each


def call_declared_symmetry(problem: HostProblem, x: np.ndarray) -> PyTree:
    """Return the user's tangents at `x`, or None if the objective declares no symmetry."""
    prepared = problem.traced()
    if prepared is None:
        return None
    point = prepared.rebuild(problem.tree(x))
    return call_or_raise_input_error("symmetry", "a function", lambda: prepared.user_problem.symmetry(point))


def find_declared_symmetries(examination: Examination) -> np.ndarray:
    """Return orthonormal rows that span the symmetries' tangents. With bounds or constraints, return no rows."""
    face = examination.face
    problem = face.problem
    tangents = None if problem.has_limits else call_declared_symmetry(problem, face.center)
    if tangents is None:
        return np.zeros((0, examination.n))

    leaves = [np.asarray(leaf) for leaf in jax.tree.leaves(eqx.filter(tangents, trees.is_floating))]
    shapes = [leaf.shape[1:] for leaf in leaves]
    if shapes != problem.flattener.shapes:
        expected = "a pytree like x with one leading axis"
        raise InputError("symmetry", got=f"tangents of shapes {shapes}", expected=expected)
    structure = problem.flattener.tree
    rows = np.array([problem.flattener.flatten(structure.unflatten(arrays)) for arrays in zip(*leaves, strict=True)])
    rows = rows.reshape(-1, examination.n).astype(np.float64)
    inputs.check_finite("symmetry", rows)

    # The rank is judged in the user's units, in which the tangents have their rounding errors.
    _, singular_values, basis = np.linalg.svd(rows, full_matrices=False)
    is_independent = singular_values > examination.machine_epsilon**0.5 * np.max(singular_values, initial=0)
    orthonormal_columns, _ = np.linalg.qr((basis[is_independent] / face.units).T)
    return orthonormal_columns.T


def check_symmetries(examination: Examination, symmetries: np.ndarray) -> None:
    """Record the largest ‖Ht‖ / ‖H‖ for some unit tangents t, and raise an `InputError` if it is clearly not 0.

    It may exceed the tolerance for curvatures slightly, because the point is stationary only up to a tolerance.
    """
    if not len(symmetries):
        return
    units = examination.face.units
    max_curvature = 0.0
    for _ in range(min(len(symmetries), _NUM_PROBES)):
        tangent = draw_unit_vector(examination.random, len(symmetries)) @ symmetries
        user_product = examination.hessian_times(tangent) / units
        max_curvature = max(max_curvature, float(np.linalg.norm(user_product) / np.linalg.norm(units * tangent)))

    relative_curvature = max_curvature / examination.hessian_norm if max_curvature else 0.0
    examination.measurements.symmetry_residual = relative_curvature
    relative_threshold = examination.limits.curvature_tolerance + examination.settings.tolerance
    zero_threshold = relative_threshold * examination.hessian_norm
    if len(symmetries) < examination.n and max_curvature > zero_threshold + examination.product_error:
        got = f"tangents with ‖Ht‖/‖H‖ = {relative_curvature:.1e}"
        raise InputError("symmetry", got, expected="directions along which the objective is constant")
