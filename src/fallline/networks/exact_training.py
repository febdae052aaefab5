"""The global minimum of a tiny ReLU network's loss, by trying every way in which its units can be on and off."""

from __future__ import annotations

import dataclasses
import itertools
import math
from typing import Any

import numpy as np
from jaxtyping import Float

from ..core import trees
from ..core.errors import InputError, check_count
from ..core.inputs import as_floats
from ..parts.dense import DenseNetwork, dense_network
from .activation_patterns import list_patterns

__all__ = ["ExactFit", "exact_train"]

_MOST = 200_000  # programs
_RIDGE = 1e-7  # relative to the largest singular value; it makes weights unique that the data leave open


@dataclasses.dataclass(frozen=True, eq=False)
class ExactFit:
    """The best network with so many units, its sum of squares `loss`, and how many convex `programs` were solved."""

    model: DenseNetwork
    loss: float
    programs: int

    def __str__(self) -> str:
        units = len(self.model.weights[0])
        words = f"no network with {units} hidden units and no output bias has a smaller sum of squares"
        return f"{words} than {self.loss:.6g} ({self.programs:,} convex programs)"


def exact_train(X: Any, y: Any, units: int = 2) -> ExactFit:
    """Minimize Σ (yⱼ − Σᵢ ± max(aᵢᵀxⱼ + bᵢ, 0))² over all networks with so many hidden units.

    **Arguments:** `X` — at most some ten examples, one a row, or numbers; `y` — a number for each; `units` — 1 to 3.

    **Raises:** `InputError` for more than 200,000 programs; the message has their number.
    """
    x = np.asarray(as_floats("X", X, "an array with one example in each row"), np.float64)
    x = x[:, None] if x.ndim == 1 else x
    targets = np.asarray(as_floats("y", y, "a number for each example", ndim=1), np.float64)
    if x.ndim != 2:
        raise InputError("X", trees.describe(x), "an array with one example in each row")
    if len(targets) != len(x):
        raise InputError("y", trees.describe(targets), f"one number for each of the {len(x)} examples")
    check_count("units", units, 1)
    center, scale = x.mean(0), np.where(np.ptp(x, axis=0) > 0, np.ptp(x, axis=0), 1)
    rows = np.column_stack([(x - center) / scale, np.ones(len(x))])
    patterns = list_patterns(rows, most=_MOST)
    choices = [(pattern, sign) for pattern in patterns if pattern.any() for sign in (1.0, -1.0)]
    if (count := math.comb(len(choices) + units - 1, units)) > _MOST:
        raise InputError("units", f"{units}, which take {count:,} convex programs", f"at most {_MOST:,} programs")
    best, signs, weights = np.inf, (1.0,) * units, np.zeros((units, rows.shape[1]))
    for chosen in itertools.combinations_with_replacement(choices, units):
        found, loss = _solve(rows, targets, chosen)
        if loss < best:
            best, signs, weights = loss, tuple(sign for _, sign in chosen), found
    hidden = weights[:, :-1] / scale, weights[:, -1] - weights[:, :-1] @ (center / scale)
    return ExactFit(dense_network([hidden, (np.array([signs]), np.zeros(1))]), float(best), count)


def _solve(rows: np.ndarray, targets: np.ndarray, chosen: Any) -> tuple[Float[np.ndarray, "units d"], float]:
    """Least squares with the units on and off as chosen: min ‖Mu − y‖ with Gu ≥ 0, by way of the nearest point to 0."""
    from scipy.linalg import block_diag, solve_triangular  # as late as its users
    from scipy.optimize import nnls

    matrix = np.concatenate([sign * rows * pattern[:, None] for pattern, sign in chosen], axis=1)
    sides = block_diag(*(rows * np.where(pattern, 1, -1)[:, None] for pattern, _ in chosen))
    width = matrix.shape[1]
    ridge = _RIDGE * np.linalg.norm(matrix, 2) * np.eye(width)
    q, r = np.linalg.qr(np.concatenate([matrix, ridge]))
    image = q[: len(targets)].T @ targets
    turned = solve_triangular(r.T, sides.T, lower=True).T  # G R⁻¹
    system = np.concatenate([turned.T, -(turned @ image)[None]])
    goal = np.append(np.zeros(width), 1.0)
    pushes, _ = nnls(system, goal)
    rest = system @ pushes - goal
    shift = -rest[:-1] / rest[-1] if abs(rest[-1]) > 1e-12 else np.zeros(width)
    weights = solve_triangular(r, shift + image).reshape(len(chosen), -1)
    units = np.maximum(rows @ weights.T, 0) @ np.array([sign for _, sign in chosen])
    return weights, float(np.sum((units - targets) ** 2))
