"""The second-order model of a problem on the host at one point, along the bounds and constraints that hold it.

Its coordinates make every curvature about 1: those of a sum of squares whiten JᵀJ, so that no digits are lost to its
condition, and all are then equilibrated. One factorization of [[H − σ, Aᵀ], [A, −δ]] with as many negative eigenvalues
as A has rows shows that H − σ is positive definite along the constraints, whether or not these repeat each other.
"""

from __future__ import annotations

import functools
from typing import Any

import numpy as np

from ..parts.host.functions import MOST_DENSE
from ..parts.host.matrices import (
    Factor,
    Matrix,
    dense,
    entries,
    equilibrated,
    plus_diagonal,
    saddle_matrix,
    scaled,
    submatrix,
    summed,
)
from ..parts.host.objectives import Squares
from ..parts.host.problem import HostProblem

__all__ = ["ActiveSet", "largest_row", "polished", "relative_gaps"]

_SOFTNESS = (1e-9, 1e-13)  # δ; the second is for constraints that are nearly dependent, as a long chain is
_FAR = 1e3  # the size up to which a variable counts for the tolerance of constraints; beyond, it may be an origin
_INVERSE_STEPS = 5
_POLISHING_STEPS = 4


def largest_row(a: Matrix) -> float:
    """The largest sum of the magnitudes in a row, which bounds the eigenvalues."""
    return float(abs(a).sum(axis=1).max()) if a.shape[0] else 0.0


def relative_gaps(excess: np.ndarray, jacobian: Matrix, x: np.ndarray) -> np.ndarray:
    """Violations relative to the change of each constraint when every variable moves by its own size, at least 1."""
    lengths = np.maximum(np.clip(np.abs(x), 1, _FAR), 2e-8 * np.abs(x))
    changes = abs(jacobian) @ lengths
    return np.abs(excess) / np.where(changes > 0, np.minimum(changes, 1e300), np.finfo(float).tiny)


class ActiveSet:
    """The model at `x`. An inequality is active where its multiplier is not 0. Bounds are only where it `holds`.

    `free` marks the variables that no bound holds, and `active` the constraints; `force` is the gradient of the
    Lagrangian. `hessian`, `jacobian`, `slopes` and `violation` are in the model's coordinates, from which `lifted`
    leads to a change of x.
    """

    def __init__(
        self, problem: HostProblem, x: np.ndarray, multipliers: np.ndarray | None = None, *, holds: Any = True
    ):
        self.problem, self.x, rows = problem, x, problem.constraints
        self.value, self.force = problem.objective.first_order(x)
        self.multipliers, self.active, self.off = np.zeros(0), np.zeros(0, bool), np.zeros(0)
        self.rows, self.gap = np.zeros((0, len(x))), 0.0
        if rows is not None:
            assert multipliers is not None
            limits = np.where(multipliers > 0, rows.most, rows.least)
            self.active = (rows.least == rows.most) | ((multipliers != 0) & np.isfinite(limits))
            self.multipliers, self.rows = np.where(self.active, multipliers, 0), rows.function.jacobian(x)
            self.off = (rows.function.values(x) - limits)[self.active]
            self.gaps = relative_gaps(rows.excess(x), self.rows, x)
            self.gap, self.force = float(np.max(self.gaps)), self.force + self.multipliers @ self.rows
        pushed = ((x <= problem.lower) & (self.force > 0)) | ((x >= problem.upper) & (self.force < 0))
        self.free = ~(pushed & holds) & (problem.lower < problem.upper)
        self.root, self.basis, self.condition = None, None, 1.0
        self.blur = 0.0  # the relative error of a Jacobian by differences
        if isinstance(problem.objective, Squares) and len(x) <= MOST_DENSE and self.free.any():
            self.root = problem.objective.triangle(x)[:, :-1][:, self.free]
            self._whiten(self.root)
        self.raw = self.hessian_at(x, self.multipliers)
        jacobian = submatrix(self.rows, self.active, self.free)
        jacobian = jacobian if self.basis is None else jacobian @ self.basis[self.free]
        self.k, self.m = self.raw.shape[0], jacobian.shape[0]
        self.is_finite = bool(
            np.isfinite(entries(self.raw).sum() + entries(jacobian).sum() + self.force[self.free].sum())
        )
        self.units, self.weights = self._units(jacobian) if self.is_finite else (np.ones(self.k), np.ones(self.m))
        self.hessian, self.jacobian = self.scaled(self.raw), scaled(jacobian, self.weights, self.units)
        self.slopes, self.violation = self.lowered(self.force), self.weights * self.off

    def _whiten(self, root: np.ndarray) -> None:
        norms = np.linalg.norm(root, axis=0)
        errors = np.broadcast_to(self.problem.objective.function.jacobian_error(self.x), len(self.x))[self.free]
        self.blur = float(np.linalg.norm(np.minimum(errors / norms, 1e-3)[norms > 0]))
        if not (norms.all() and np.isfinite(norms).all()):
            return
        _, singular, right = np.linalg.svd(root / norms, full_matrices=False)
        if singular[-1] > 100 * len(norms) * self.problem.rounding * singular[0] + 3 * self.blur:
            self.basis = np.zeros((len(self.x), len(norms)))
            self.basis[self.free], self.condition = right.T / singular / norms[:, None], singular[0] / singular[-1]

    def _units(self, jacobian: Matrix) -> tuple[np.ndarray, np.ndarray]:
        if not self.m:
            units, diagonal = equilibrated(self.raw), np.abs(self.raw.diagonal())
            if not diagonal.all():  # a variable without any curvature moves by its own size for the whole value
                sizes = np.maximum(np.abs(self.x[self.free]), 1) / np.sqrt(abs(self.value) or 1)
                units = np.where(np.asarray(abs(self.raw).sum(axis=1)).ravel() > 0, units, sizes)
            return units, np.ones(0)
        # A variable has its own curvature if it can; else it borrows the typical one, relative to its size.
        sizes = np.maximum(np.abs(self.x[self.free]), 1) if self.basis is None else np.ones(self.k)
        rows = np.asarray(abs(scaled(self.raw, sizes, sizes)).sum(axis=1)).ravel()
        # Errors of differences must not pass for curvature. Those of a kink are large beside the objective's slope.
        most = 0.1 * float(np.max(np.abs(self.problem.objective.gradient(self.x)) * np.maximum(np.abs(self.x), 1)))
        for part in self._errors:
            errors = np.asarray(abs(scaled(part, sizes, sizes)).sum(axis=1)).ravel()
            rows = np.maximum(rows, np.minimum(1e3 * errors, most))
        typical = float(np.median(rows[rows > 0])) if rows.any() else abs(self.value) or 1.0
        units = sizes / np.sqrt(np.where(rows > 1e-12 * typical, rows, typical))
        norms = np.asarray(abs(scaled(jacobian, None, units)).sum(axis=1)).ravel()
        return units, 1 / np.where(norms > 0, norms, 1)

    def lagrangian(self, x: np.ndarray) -> float:
        """f + λᵀc at another point."""
        rows = self.problem.constraints
        return self.problem.objective.value(x) + (float(self.multipliers @ rows.function.values(x)) if rows else 0)

    def hessian_at(self, x: np.ndarray, multipliers: np.ndarray) -> Matrix:
        """The Hessian of the Lagrangian on the free variables, before it is equilibrated."""
        rows = self.problem.constraints
        bent = rows and rows.function.curvature(x, multipliers, self.basis)
        return self._restricted(summed([self.problem.objective.hessian(x, self.basis), bent], len(x)))

    def _restricted(self, matrix: Matrix) -> Matrix:
        return submatrix(matrix, self.free, self.free) if self.basis is None else matrix

    def scaled(self, raw: Matrix) -> Matrix:
        """Such a matrix in the model's coordinates."""
        return scaled(raw, self.units, self.units)

    def lifted(self, move: np.ndarray) -> np.ndarray:
        """The change of x for a step in the model's coordinates."""
        if self.basis is not None:
            return self.basis @ (self.units * move)
        change = np.zeros(len(self.x))
        change[self.free] = self.units * move
        return change

    def lowered(self, gradient: np.ndarray) -> np.ndarray:
        """A gradient in the model's coordinates."""
        return self.units * (gradient[self.free] if self.basis is None else gradient[self.free] @ self.basis[self.free])

    @functools.cached_property
    def _errors(self) -> list[Matrix]:
        """Matrices of about the size of the errors that differences have left in `raw`."""
        rows, parts = self.problem.constraints, [self.problem.objective.hessian_error(self.x, self.basis)]
        parts += [rows.function.curvature_error(self.x, self.multipliers, self.basis)] if rows else []
        return [self._restricted(part) for part in parts if part is not None]

    @functools.cached_property
    def error(self) -> float:
        """A bound on the error of the Hessian's eigenvalues, by rounding and by differences."""
        measured = sum(largest_row(self.scaled(part)) for part in self._errors)
        return float(measured + 10 * self.problem.rounding * self.condition * max(largest_row(self.hessian), 1))

    @functools.cached_property
    def _whole(self) -> Matrix:
        return saddle_matrix(self.hessian, self.jacobian)

    def factor(self, shift: float) -> Factor | None:
        """The factorization for H + shift, if that is positive definite along the constraints."""
        for softness in _SOFTNESS[: 1 + bool(self.m)]:
            diagonal = np.concatenate([np.full(self.k, shift), np.full(self.m, -softness)])
            found = Factor(plus_diagonal(self._whole, diagonal), definite=not self.m)
            if found.has_inertia(self.m):
                return found
        return None

    def newton(self, factor: Factor, violation: np.ndarray | None = None) -> tuple[np.ndarray, np.ndarray]:
        """Newton's step in the model's coordinates, and the multipliers after it.

        With a `violation`, the step removes that and ignores the gradient.
        """
        right = [self.slopes, self.violation] if violation is None else [np.zeros(self.k), self.weights * violation]
        found, multipliers = factor.refined(-np.concatenate(right)), self.multipliers.copy()
        multipliers[self.active] += self.weights * found[self.k :]
        return found[: self.k], multipliers

    def along(self, factor: Factor, v: np.ndarray) -> np.ndarray:
        """A unit vector along the constraints, by one step of inverse iteration from `v`."""
        v = factor.solve(np.concatenate([v, np.zeros(self.m)]))[: self.k]
        return v / (np.linalg.norm(v) or 1)

    def softest(self, factor: Factor) -> tuple[np.ndarray, float]:
        """About the direction of the least curvature along the constraints, and that curvature."""
        v = np.sin(1.0 + np.arange(self.k) ** 2)
        for _ in range(_INVERSE_STEPS):
            v = self.along(factor, v)
        return v, float(v @ (self.hessian @ v))

    @functools.cached_property
    def tangents(self) -> np.ndarray:
        """Orthonormal columns along the constraints, in the free variables scaled by `sizes`; dense."""
        jacobian = dense(submatrix(self.rows, self.active, self.free)) * self.sizes
        norms = np.linalg.norm(jacobian, axis=1, keepdims=True)
        _, singular, right = np.linalg.svd(jacobian / np.where(norms > 0, norms, 1))
        return right[np.count_nonzero(singular > 1e-9) :].T

    @functools.cached_property
    def sizes(self) -> np.ndarray:
        """For each free variable, a change that counts about as much as those of the others."""
        if self.root is None:
            return self.units
        norms = np.linalg.norm(self.root, axis=0)
        return 1 / np.where(norms > 0, norms, norms.max() or 1)


def polished(problem: HostProblem, x: np.ndarray, multipliers: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Point and multipliers after Newton's steps on the active constraints, for as long as these get much shorter."""
    assert problem.constraints is not None
    best, shortest = (x, multipliers), np.inf
    for _ in range(_POLISHING_STEPS * (not problem.constraints.kept.any())):
        at = ActiveSet(problem, x, multipliers)
        factor = at.is_finite and at.k and (at.factor(1e-12) or at.factor(1e-6))
        if not factor or at.gap > 1e-4:
            break
        move, after = at.newton(factor)
        change = at.lifted(move)
        length = float(np.max(np.abs(change) / np.maximum(np.abs(x), 1)))
        if not length < 0.5 * shortest or (at.gap > 1e-9 and shortest < np.inf):
            break
        # An inequality whose multiplier changes its sign has not been active.
        after = np.where((problem.constraints.least < problem.constraints.most) & (after * multipliers <= 0), 0, after)
        best, shortest = (x, multipliers), length
        if length <= 1e-13 or length > 1e-2:
            return x, after if length <= 1e-13 else multipliers
        x, multipliers = problem.inside(x + change), after
    return best
