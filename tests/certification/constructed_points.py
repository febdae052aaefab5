"""Stationary points whose kind is known by construction, in disguise.

In its own coordinates y, a problem is to minimize slopes·y + ½ yᵀHy + cubic·y³ + quartic·y⁴ at y = 0, where each
coordinate is free, nonnegative or fixed at 0. So the slopes are the multipliers. Coordinate 0 decides the truth, and
the value rises along all the others. The disguise is a nonlinear change of variables, other units and origins, added
constants and a redundant constraint. All data are captured arrays of few shapes, so JAX compiles few programs.
"""

from collections import Counter
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from scipy.optimize import LinearConstraint, NonlinearConstraint

import fallline as fl

REFUTATIONS = (fl.Verdict.NOT_STATIONARY, fl.Verdict.STRICT_SADDLE)
NUM_LIMITED = 3  # the first coordinates, on which constraints may act; any others can only have bounds


class Polynomial(NamedTuple):
    slopes: np.ndarray
    hessian: np.ndarray
    cubic: np.ndarray
    quartic: np.ndarray


def draw_roles(random, n, has_equation):
    """Return each coordinate's role: free, fixed by an equation, or limited with a multiplier of the named size."""
    roles = random.choice(["free", "positive", "zero"], n, p=[0.4, 0.3, 0.3]).astype(object)
    roles[8:][roles[8:] == "zero"] = "free"
    roles[0] = random.choice(["free", "positive", "zero", "tiny"], p=[0.2, 0.1, 0.55, 0.15])
    if has_equation:
        roles[min(n, NUM_LIMITED) - 1] = "equation"
    return roles


def draw_polynomial(random, roles):
    """Return a polynomial, and the truth about the origin."""
    n = len(roles)
    is_binding = (roles == "positive") | (roles == "equation")
    slopes = is_binding * random.uniform(0.5, 2, n) * np.where(roles == "equation", random.choice([-1, 0, 1]), 1)
    slopes[0] += (roles[0] == "tiny") * 10 ** random.uniform(-14, -6)

    # Curvature across the binding limits does not matter, nor does a positive product of two nonnegative coordinates.
    factor, square = random.normal(size=(2, n, n)) / np.sqrt(n)
    is_across = is_binding | is_binding[:, None]
    hessian = np.where(is_across, random.integers(2) * (square + square.T) / 2, factor @ factor.T + np.eye(n) / 2)
    hessian += random.choice([0, 0, 4]) * np.outer(roles == "zero", roles == "zero") * (1 - np.eye(n))
    cubic, quartic = random.integers(2) * random.uniform(-0.3, 0.3, (2, n))

    curvature = random.choice(["positive", "zero", "negative"], p=[0.35, 0.45, 0.2])
    if curvature == "zero":
        hessian[0] = hessian[:, 0] = hessian[0] * is_binding
        cubic[0], quartic[0] = random.choice([-1, 0, 1]), random.choice([-1, 1])
    elif curvature == "negative" and not is_binding[:2].any() and random.integers(2):
        hessian[0, 1] = hessian[1, 0] = -1.3 * np.sqrt(hessian[0, 0] * hessian[1, 1])
    elif curvature == "negative":
        hessian[0, 0] = -random.uniform(0.1, 1)

    rises_later = quartic[0] > 0 if cubic[0] == 0 else cubic[0] > 0 and roles[0] != "free"
    if roles[0] == "positive" or curvature == "positive":
        truth = "clear minimum"
    elif curvature == "zero" and rises_later:
        truth = "degenerate minimum"
    else:
        truth = "shallow minimum" if roles[0] == "tiny" else "no minimum"
    return Polynomial(slopes, hessian, cubic, quartic), truth


class DisguisedProblem:
    """A polynomial in y = Au + (Bu)·tanh(Cu)/2 with u = (x − origin)/units. Where Bᵢ = Aᵢ, yᵢ has the sign of Aᵢu."""

    def __init__(self, seed, n, dtype):
        random = np.random.default_rng(seed)
        self.dtype = dtype
        self.form = random.choice(["bounds", "linear", "nonlinear"])
        self.roles = draw_roles(random, n, has_equation=self.form != "bounds" and random.random() < 0.25)
        polynomial, self.truth = draw_polynomial(random, self.roles)

        decades = random.choice([0, 1, 3])
        self.units = dtype(10 ** random.uniform(-decades, decades, n))
        self.origin = dtype(random.integers(2) * random.integers(-3, 4, n) * self.units)
        value_unit = 10 ** random.uniform(-decades, decades)
        self.constant = np.array([value_unit * random.choice([0, 0, 1, -30])], dtype)
        self.polynomial = Polynomial(*(dtype(value_unit * part) for part in polynomial))

        may_be_row = (self.form != "bounds") & (np.arange(n) < NUM_LIMITED) & (random.random(n) < 0.7)
        is_row = (self.roles == "equation") | ((self.roles != "free") & may_be_row)
        self._draw_coordinates(random, is_row, is_bound=(self.roles != "free") & ~is_row)
        self._draw_constraints(random, is_row, decades)

    def _draw_coordinates(self, random, is_row, is_bound):
        n = len(is_row)
        signs = random.choice([-1.0, 1.0], n)
        a = np.diag(signs)
        if random.random() < 0.7:
            rotation, _ = np.linalg.qr(random.normal(size=(np.sum(~is_bound),) * 2))
            a[~is_bound] = random.normal(size=(len(rotation), n)) / np.sqrt(n)
            a[np.ix_(~is_bound, ~is_bound)] = rotation
        b, c = random.normal(size=(2, n, n)) / np.sqrt(n)
        is_plane = is_bound | (is_row & (self.form == "linear"))
        self.matrices = self.dtype([a, np.where(is_plane[:, None], a, b), c * (random.random() < 0.7)])

        widths = random.choice([2, np.inf]) * self.units
        self.lower = self.dtype(self.origin - np.where(is_bound & (signs > 0), 0, widths))
        self.upper = self.dtype(self.origin + np.where(is_bound & (signs < 0), 0, widths))

    def _draw_constraints(self, random, is_row, decades):
        """Draw rows·y + offsets ≥ min_values. The last row is a sum of other limits, and rows not needed have slack."""
        n = len(is_row)
        weights = (self.roles != "free") * (np.arange(n) < NUM_LIMITED) * random.integers(3, size=n)
        rows = np.vstack([np.eye(n)[:NUM_LIMITED], weights if weights.any() else np.ones(n)])
        is_active = np.append(is_row[:NUM_LIMITED], weights.any() and random.integers(2))
        row_units = 10 ** random.uniform(-decades, decades, len(rows))
        self.rows = self.dtype(row_units[:, None] * rows)
        self.offsets = self.dtype(random.integers(2) * row_units)
        self.min_values = self.dtype(self.offsets - 2 * row_units * (is_active == 0))
        self.is_equation = np.append(self.roles[:NUM_LIMITED] == "equation", False)

    def coordinates(self, x, xp=np):
        a, b, c = xp.asarray(self.matrices) @ ((x - self.origin) / self.units)
        return a + b * xp.tanh(c) / 2

    def value(self, x, xp=np):
        y = self.coordinates(x, xp)
        slopes, hessian, cubic, quartic = self.polynomial
        return (y @ (slopes + y @ hessian / 2 + y**2 * (cubic + y * quartic)) + self.constant)[0]

    def pull_back(self, x, outer):
        """Return outer · dy/dx, for a vector or for rows."""
        a, b, c = self.matrices
        u = self.dtype((x - self.origin) / self.units)
        bend = np.tanh(c @ u)
        return (outer @ a + (outer * bend / 2) @ b + (outer * (b @ u) * (1 - bend**2) / 2) @ c) / self.units

    def gradient(self, x):
        slopes, hessian, cubic, quartic = self.polynomial
        y = self.coordinates(self.dtype(x))
        return self.pull_back(x, slopes + hessian @ y + y**2 * (3 * cubic + 4 * y * quartic))

    def certify(self, library):
        """Certify the origin. A NumPy function of many variables comes with its first derivatives."""
        xp = jnp if library == "JAX" else np
        has_derivatives = library == "NumPy" and len(self.origin) > 50

        def objective(x):
            return self.value(xp.asarray(x, self.dtype), xp)

        def constraint(x):
            return self.coordinates(xp.asarray(x, self.dtype), xp) @ self.rows.T + self.offsets

        constraints = None
        if self.form == "linear":
            matrix = self.rows @ self.matrices[0] / self.units
            limits = matrix @ self.origin + (self.min_values - self.offsets)
            constraints = LinearConstraint(matrix, limits, np.where(self.is_equation, limits, np.inf))
        elif self.form == "nonlinear":
            max_values = np.where(self.is_equation, self.min_values, np.inf)
            jacobian = (lambda x: self.pull_back(x, self.rows)) if has_derivatives else "2-point"
            constraints = NonlinearConstraint(constraint, self.min_values, max_values, jacobian)

        problem = fl.Oracles(objective, self.gradient) if has_derivatives else objective
        with jax.enable_x64(self.dtype is np.float64):
            x = xp.asarray(self.origin)
            return fl.certify(problem, x, lower=self.lower, upper=self.upper, constraints=constraints, key=0)

    def has_witness(self, certificate):
        """Return whether the certificate's step ends at a lower point that is feasible up to its tolerance."""
        if certificate.step is None:
            return False
        x = self.origin + certificate.step * np.asarray(certificate.direction, np.float64)
        y = self.coordinates(x)
        violations = np.select([self.roles == "equation", self.roles != "free"], [np.abs(y), -y])
        is_feasible = violations.max() <= certificate.tolerance * max(np.abs(y).max(), 1)
        return bool(is_feasible and self.value(x) < self.constant[0])


def judge_point(seed, library, dtype, n):
    """Certify one point. Return counts of the outcomes, and a description of the verdict if it is false.

    The rise around a shallow minimum is far below the tolerance, so a lower point behind it is a valid refutation.
    """
    problem = DisguisedProblem(seed, n, dtype)
    certificate = problem.certify(library)
    truth = problem.truth
    is_refuted = certificate.verdict in REFUTATIONS
    may_be_refuted = truth in ("no minimum", "shallow minimum") and problem.has_witness(certificate)

    counts = Counter(["points", truth])
    counts[f"{truth}, certified"] += certificate.is_minimum
    counts[f"{truth}, refuted"] += is_refuted
    counts["false refutation"] += is_refuted and not may_be_refuted
    is_false = counts["no minimum, certified"] or counts["false refutation"]
    description = f"seed {seed}, {library}, {dtype.__name__}, n = {n}, {truth}: {certificate.reason}"
    return counts, [description] if is_false else []
