"""Synchronization on a graph with long paths, such as a robot's, by factorizing its connection Laplacian.

There the leading eigenvector of C is localized, and a power step carries a correction over one edge only. With the
degrees D, maximizing tr(XᴴCX) is minimizing the misfit tr(XᴴLX) of L = D − C:

    start:  X ← P(lowest eigenvectors of L)
    loop:   X ← P(X − t T(L⁻¹ T(LX))),   with t halved until the misfit falls

T projects on the tangent space. A factorization of S + δI with positive pivots proves λ_min(S) > −δ for the dual matrix
S of `dual.py`. Where that fails, the loop runs again with wider blocks, in which a twisted cycle can unwind. All of it
is in float64, since the condition number of L grows with the square of the length of a path.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import scipy
from jaxtyping import Inexact

from ...core.running._host_loop import run_host_loop
from ...core.running._job import current_stop_reason
from .groups import GROUPS

if TYPE_CHECKING:
    from scipy.sparse import csr_array
    from scipy.sparse.linalg import SuperLU

__all__ = ["Estimate", "bandwidth", "synchronize"]

Blocks = Inexact[np.ndarray, "n d p"]

# shift of the diagonal, relative to the largest degree, that outweighs a factorization's errors
_RELATIVE_SHIFT = 1e-13
_OPTIMALITY_TOLERANCE = 1e-6  # a point is optimal if no other can lower the misfit by a larger fraction
_INVERSE_ITERATIONS = 20  # the start need not be exact: the loop continues them
_EXTRA_COLUMNS = 2  # further columns of the blocks; with one, real blocks can still be twisted
_MAX_HALVINGS = 20  # of a step, after which rounding decides


class Estimate(NamedTuple):
    """The result of a method: its point X, the `value` tr(XᴴCX), and the number of `steps`.

    `eigenvalue_bound` bounds the least eigenvalue of the dual matrix from below, and `is_proved` says whether that
    shows X to be optimal. `has_settled` says whether the iteration converged.
    """

    x: Blocks
    value: float
    eigenvalue_bound: float
    steps: int
    has_settled: bool
    is_proved: bool


class _Point(NamedTuple):
    x: Blocks
    misfit: float
    has_settled: bool


def bandwidth(matrix: csr_array) -> int:
    """Return the bandwidth in the Cuthill–McKee order. A factorization costs about its cube."""
    positions = np.argsort(scipy.sparse.csgraph.reverse_cuthill_mckee(abs(matrix), symmetric_mode=True))
    rows, columns = matrix.nonzero()
    return int(np.max(np.abs(positions[rows] - positions[columns])))


def synchronize(
    matrix: csr_array, d: int, group: str, tolerance: float, steps: int, rng: np.random.Generator
) -> Estimate:
    """Maximize tr(XᴴCX) over n elements X of a group, for a Hermitian `matrix` C of d × d blocks with a zero diagonal.

    This minimizes the misfit tr(XᴴLX) of the connection Laplacian L = D − C, where D holds the degrees. The start comes
    from the lowest eigenvectors of L. All descents together take at most `steps` steps.

    The result includes a lower bound on the least eigenvalue of the dual matrix L − Λ, where Λ holds the Lagrange
    multipliers. A bound near 0 proves X optimal.
    """
    if group == "phases":
        matrix = scipy.sparse.csr_array(matrix, dtype=complex)
    laplacian = _Laplacian(matrix, d)
    eigenvectors = laplacian.lowest_vectors(rng)  # more than d columns, of which the start uses the first d
    steps_taken = 0

    def descend(x: Blocks) -> _Point:
        """Descend from the blocks `x` with the steps that are left, and count those taken."""
        nonlocal steps_taken
        point, new_steps = laplacian.descend(x, tolerance, steps - steps_taken)
        steps_taken += new_steps
        return point

    def round_and_refine(blocks: Blocks) -> _Point:
        """Round the blocks to elements of the group, and descend from there if the group is continuous."""
        x = _round_to_group(blocks, group)
        is_discrete = group in ("signs", "permutations")
        return _Point(x, laplacian.misfit(x), has_settled=True) if is_discrete else descend(x)

    best = round_and_refine(eigenvectors[..., :d])
    dual_bound, is_proved = laplacian.bound_dual(best)

    # The descent may have ended at a local minimum. Relax the problem to blocks with more than d columns, which can
    # escape from it. Then round their d principal directions to the group again.
    if not is_proved and steps_taken < steps and not current_stop_reason():
        relaxed_blocks = descend(_orthonormalize(eigenvectors)).x
        _, _, principal_axes = np.linalg.svd(relaxed_blocks.reshape(-1, relaxed_blocks.shape[2]), full_matrices=False)
        candidate = round_and_refine(relaxed_blocks @ _adjoint(principal_axes[:d]))
        if candidate.misfit < best.misfit:
            best = candidate
        dual_bound, is_proved = laplacian.bound_dual(best)

    # The value tr(XᴴCX) is tr D minus the misfit.
    return Estimate(best.x, laplacian.total_degree - best.misfit, dual_bound, steps_taken, best.has_settled, is_proved)


class _Laplacian:
    """The connection Laplacian L = D − C with its factorization, where D has the degrees. `total_degree` is tr D."""

    def __init__(self, matrix: csr_array, d: int):
        blocks = matrix.tobsr((d, d))
        degrees = np.add.reduceat(np.linalg.norm(blocks.data, 2, axis=(1, 2)), blocks.indptr[:-1])
        self.d = d
        self.degrees = np.repeat(degrees, d)
        self.total_degree = float(self.degrees.sum())
        self.matrix = scipy.sparse.diags_array(self.degrees) - matrix
        self.rounding = _RELATIVE_SHIFT * float(degrees.max())
        self.factorization = _factorize(self.matrix, self.rounding)

    def multiply(self, x: Blocks) -> Blocks:
        return (self.matrix @ x.reshape(-1, x.shape[2])).reshape(x.shape)

    def misfit(self, x: Blocks) -> float:
        return float(np.vdot(x, self.multiply(x)).real)

    def lowest_vectors(self, rng: np.random.Generator) -> Blocks:
        """Compute the lowest eigenvectors of L, in the order of their eigenvalues, by inverse subspace iteration."""
        basis = rng.standard_normal((len(self.degrees), self.d + _EXTRA_COLUMNS))
        if np.iscomplexobj(self.matrix):
            basis = basis + 1j * rng.standard_normal(basis.shape)
        for _ in range(_INVERSE_ITERATIONS):
            basis, _ = np.linalg.qr(self.factorization.solve(basis))
        _, ritz_vectors = np.linalg.eigh(_adjoint(basis) @ (self.matrix @ basis))
        return (basis @ ritz_vectors).reshape(-1, self.d, len(ritz_vectors))

    def descend(self, x: Blocks, tolerance: float, max_steps: int) -> tuple[_Point, int]:
        """Take steps from x in the host loop until they settle. Return the last point and the number of steps."""
        loop = run_host_loop(
            "phase_synchronization",
            _Point(x, self.misfit(x), has_settled=False),
            lambda point, _: self.step(point, tolerance),
            max_steps,
            is_done=lambda point: point.has_settled,
            compute_metrics=lambda point: {"value": self.total_degree - point.misfit},
            get_point=lambda point: point.x,
        )
        return loop.state, loop.step

    def step(self, point: _Point, tolerance: float) -> _Point:
        """Take a Riemannian gradient step on tr(XᴴLX), preconditioned by L⁻¹, and halve it until the misfit falls.

        L is the connection Laplacian, and `self.factorization` its factorization. If no step longer than `tolerance` ·
        √n lowers the misfit, for n blocks, return the same point marked as settled.
        """
        x = point.x
        gradient = _project_on_tangents(x, self.multiply(x))
        preconditioned = self.factorization.solve(gradient.reshape(-1, x.shape[2])).reshape(x.shape)
        direction = _project_on_tangents(x, preconditioned)

        for step_size in 0.5 ** np.arange(_MAX_HALVINGS):
            if step_size * np.linalg.norm(direction) <= tolerance * math.sqrt(len(x)):
                break
            trial = _orthonormalize(x - step_size * direction)
            misfit = self.misfit(trial)
            if misfit < point.misfit:
                return _Point(trial, misfit, has_settled=False)
        return point._replace(has_settled=True)

    def bound_dual(self, point: _Point) -> tuple[float, bool]:
        """Bound the least eigenvalue of the dual matrix S = L − Λ from below, and say whether that proves optimality.

        L = `self.matrix` is the N × N connection Laplacian. Λ is block diagonal with the Lagrange multipliers at the
        point X. If S + δI is positive definite, then −δ is such a bound. No other point can then lower the misfit by
        more than δN.
        """
        # Block i of Λ is the Hermitian part of (LX)ᵢ Xᵢᴴ.
        multipliers = _hermitian_part(self.multiply(point.x) @ _adjoint(point.x))

        # Build Λ in the block sparse format. Block row i has exactly one block, which is in block column i.
        row_starts = np.arange(len(point.x) + 1)
        block_columns = row_starts[:-1]
        dual_matrix = self.matrix - scipy.sparse.bsr_array((multipliers, block_columns, row_starts))

        # The objective that is maximized is the total degree minus the misfit. A shift δ is negligible if δN is tiny
        # beside both the misfit and the objective, or if δ is only a rounding error.
        objective = self.total_degree - point.misfit
        matrix_order = len(self.degrees)
        negligible_shift = max(_OPTIMALITY_TOLERANCE * min(point.misfit, objective) / matrix_order, self.rounding)
        if _is_definite(dual_matrix, negligible_shift):
            return -negligible_shift, True

        # Otherwise find the least sufficient shift up to a factor of 2, by bisection of its logarithm.
        low_shift = negligible_shift
        high_shift = 2 * float(self.degrees.max())  # Gershgorin's bound
        while high_shift > 2 * low_shift:
            shift = math.sqrt(low_shift * high_shift)
            if _is_definite(dual_matrix, shift):
                high_shift = shift
            else:
                low_shift = shift
        return -high_shift, False


def _factorize(matrix: csr_array, shift: float) -> SuperLU:
    """Factorize a shifted Hermitian matrix as LU with pivots on its diagonal, so that these are the D of LDLᴴ."""
    shifted = (matrix + shift * scipy.sparse.eye_array(len(matrix.diagonal()))).tocsc()
    return scipy.sparse.linalg.splu(shifted, "MMD_AT_PLUS_A", diag_pivot_thresh=0, options={"SymmetricMode": True})


def _is_definite(matrix: csr_array, shift: float) -> bool:
    try:
        factor = _factorize(matrix, shift)
    except RuntimeError:  # it is singular
        return False
    return np.array_equal(factor.perm_r, factor.perm_c) and bool(np.all(factor.U.diagonal().real > 0))


def _round_to_group(blocks: Blocks, group: str) -> Blocks:
    """Round blocks XQ to elements of the group. The unknown orthogonal Q is read from the best conditioned block."""
    anchor = _orthonormalize(blocks[np.argmax(np.abs(np.linalg.det(blocks)))])
    with jax.enable_x64(True):
        return np.asarray(jax.jit(GROUPS[group])(jnp.asarray(blocks @ _adjoint(anchor))))


def _orthonormalize(blocks: np.ndarray) -> np.ndarray:
    left, _, right = np.linalg.svd(blocks, full_matrices=False)
    return left @ right


def _project_on_tangents(x: Blocks, v: Blocks) -> Blocks:
    return v - _hermitian_part(v @ _adjoint(x)) @ x


def _hermitian_part(a: np.ndarray) -> np.ndarray:
    return (a + _adjoint(a)) / 2


def _adjoint(a: np.ndarray) -> np.ndarray:
    return np.swapaxes(a, -1, -2).conj()
