"""Linear and quadratic programs with bounds, equations and inequalities, and the truth about their points.

The data are small integers, so that ties and degenerate vertices are exact. The truth comes from HiGHS and from an
enumeration of faces, before the program is put into other units.
"""

import itertools
from collections import Counter
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from scipy.linalg import null_space
from scipy.optimize import LinearConstraint, linprog

import fallline as fl

KINDS = ("linear", "convex", "nonconvex")
DECADES = (0, 3, 6)  # by which the units of the variables, the constraints and the value may differ from 1
ZERO = 1e-9  # integer data leave nothing between rounding errors and about 1e-5


class Program(NamedTuple):
    """Minimize costs·x + ½ xᵀ hessian x with equations·x = targets, rows·x ≥ limits, and bounds."""

    hessian: np.ndarray
    costs: np.ndarray
    equations: np.ndarray
    targets: np.ndarray
    rows: np.ndarray
    limits: np.ndarray
    lower: np.ndarray
    upper: np.ndarray

    def value(self, x):
        return self.costs @ x + x @ self.hessian @ x / 2

    def inequalities(self):
        """Return the rows and the bounds together, as normals·x ≥ limits."""
        identity = np.eye(len(self.costs))
        return np.vstack([self.rows, identity, -identity]), np.concatenate([self.limits, self.lower, -self.upper])

    def active_normals(self, x):
        normals, limits = self.inequalities()
        return normals[normals @ x - limits < ZERO]

    def violation(self, x):
        normals, limits = self.inequalities()
        return max(np.max(limits - normals @ x), np.max(np.abs(self.equations @ x - self.targets), initial=0))


def draw_program(random, kind, n, is_degenerate):
    """Return a program and a stationary point of it. If degenerate, the point has spare limits and multipliers of 0."""
    factor = random.integers(-2, 3, (random.integers(1, n + 2), n))
    square = random.integers(-2, 3, (n, n))
    hessian = {"linear": np.zeros((n, n)), "convex": factor.T @ factor, "nonconvex": square + square.T}[kind]

    matrix = random.integers(-3, 4, (n + 1, n))
    matrix[~matrix.any(axis=1), 0] = 1
    equations, rows = np.split(matrix, [int(n > 2)])
    dimension = n - len(equations)
    num_active = dimension if kind == "linear" else random.integers(1, dimension + 1)
    num_active += is_degenerate * random.integers(3)
    is_active = random.permutation(n + len(rows)) < num_active
    slacks = np.where(is_active, 0, random.integers(1, 4, len(is_active)))

    x = random.integers(-2, 3, n) * (random.random(n) < 0.6)
    other_slacks = random.choice([1, 2, 3, np.inf], n)
    is_flipped = random.random(n) < 0.3
    lower = x - np.where(is_flipped, other_slacks, slacks[:n])
    upper = x + np.where(is_flipped, slacks[:n], other_slacks)
    parts = (hessian, np.zeros(n), equations, equations @ x, rows, rows @ x - slacks[n:], lower, upper)
    program = Program(*(part.astype(float) for part in parts))

    normals = program.active_normals(x)
    multipliers = random.integers(0 if is_degenerate else 1, 4, len(normals))
    gradient = multipliers @ normals + random.integers(-2, 3, len(equations)) @ equations
    return program._replace(costs=gradient - hessian @ x), x.astype(float)


def list_vertices(program):
    normals, limits = program.inequalities()
    dimension = len(program.costs) - len(program.equations)
    subsets = np.array(list(itertools.combinations(np.flatnonzero(np.isfinite(limits)), dimension)))
    matrices = np.concatenate([normals[subsets], np.tile(program.equations, (len(subsets), 1, 1))], axis=1)
    right_sides = np.concatenate([limits[subsets], np.tile(program.targets, (len(subsets), 1))], axis=1)
    is_regular = np.abs(np.linalg.det(matrices)) > 0.5
    points = np.linalg.solve(matrices[is_regular], right_sides[is_regular, :, None])[..., 0]
    points = points[np.all(points @ normals.T - limits > -ZERO, axis=1)]
    points = np.where(np.abs(points - points.round()) < ZERO, points.round(), points)
    return points[np.unique(points.round(8), axis=0, return_index=True)[1]]


def choose_points(program, stationary_point):
    """Return the stationary point, and the two lowest vertices among those that share most limits with it."""
    normals = program.active_normals(stationary_point)

    def rank(vertex):
        shared = normals[np.abs(normals @ (vertex - stationary_point)) < ZERO]
        return null_space(np.vstack([shared, program.equations, 0 * vertex])).shape[1], program.value(vertex)

    vertices = [vertex for vertex in list_vertices(program) if np.abs(vertex - stationary_point).max() > ZERO]
    return [stationary_point, *sorted(vertices, key=rank)[:2]]


def classify(program, x):
    """Return "slope", "saddle", "minimum" or "strict minimum".

    A point of a quadratic program is a minimum exactly if no feasible direction has a negative slope, and none without
    slope has negative curvature (Contesse 1980). The least curvature in a cone is at an eigenvector of a face.
    """
    gradient = program.costs + program.hessian @ x
    normals = program.active_normals(x)
    steepest = linprog(gradient, -normals, np.zeros(len(normals)), program.equations, 0 * program.targets, (-1, 1))
    if steepest.fun < -ZERO:
        return "slope"

    least_curvature = np.inf
    for face in itertools.product([False, True], repeat=len(normals)):
        basis = null_space(np.vstack([gradient.round(12), program.equations, normals[list(face)]]), ZERO)
        curvatures, vectors = np.linalg.eigh(basis.T @ program.hessian @ basis)
        changes = normals @ basis @ vectors
        is_feasible = np.all(changes > -ZERO, axis=0) | np.all(changes < ZERO, axis=0)
        least_curvature = np.min(curvatures[is_feasible], initial=least_curvature)
    if abs(least_curvature) < ZERO:
        return "minimum"
    return "strict minimum" if least_curvature > 0 else "saddle"


def state_in_other_units(program, random, decades, library):
    """Return the objective, the other arguments of `certify`, and the factors of the variables."""
    units = 10 ** random.uniform(-decades, decades, len(program.costs))
    value_unit = 10 ** random.uniform(-decades, decades)
    row_units = 10 ** random.uniform(-decades, decades, len(program.targets) + len(program.limits))
    hessian = value_unit * program.hessian / np.outer(units, units)
    costs = value_unit * program.costs / units
    matrix = row_units[:, None] * np.vstack([program.equations, program.rows]) / units
    limits = row_units * np.concatenate([program.targets, program.limits])
    is_equation = np.arange(len(limits)) < len(program.targets)
    as_array = jnp.asarray if library == "JAX" else np.asarray

    def objective(x):
        x = as_array(x)
        return x @ costs + x @ hessian @ x / 2

    def as_function(kind, rows):
        return {"type": kind, "fun": lambda x: as_array(x) @ matrix[rows].T - limits[rows]}

    if random.random() < 0.5:
        constraints = [LinearConstraint(matrix, limits, np.where(is_equation, limits, np.inf))]
    else:
        kinds = {"eq": is_equation, "ineq": ~is_equation}
        constraints = [as_function(kind, rows) for kind, rows in kinds.items() if rows.any()]
    arguments = {"lower": units * program.lower, "upper": units * program.upper, "constraints": constraints}
    return objective, arguments, units


def decades_of(seed):
    return DECADES[seed // 3 % 3]


def judge_program(seed, library, sizes=(2, 3, 5)):
    """Certify the points of one program. Return counts of the outcomes, and a description of each false statement."""
    random = np.random.default_rng(seed)
    kind = KINDS[seed % 3]
    program, stationary_point = draw_program(random, kind, random.choice(sizes), is_degenerate=seed // 9 % 2)
    objective, arguments, units = state_in_other_units(program, random, decades_of(seed), library)

    counts = Counter(programs=1)
    false_statements = []
    for x in choose_points(program, stationary_point):
        truth = classify(program, x)
        certificate = fl.certify(objective, units * x, **arguments)
        counts[truth] += 1
        counts[f"{truth}, certified"] += certificate.is_minimum
        counts[f"{truth}, left"] += certificate.step is not None

        is_false = certificate.is_minimum and truth in ("slope", "saddle")
        is_false |= certificate.verdict is fl.Verdict.SECOND_ORDER_STATIONARY and truth == "slope"
        if is_false:
            false_statements.append(f"seed {seed}, {library}, {truth} at {x}: {certificate.verdict}")
    return counts, false_statements
