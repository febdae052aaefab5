"""The global minimum of a tiny ReLU network's loss, by trying every way in which its units can be on and off."""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
from jaxtyping import Bool, Float

from ...core.arrays import trees
from ...core.arrays.inputs import as_float64
from ...core.errors import InputError, check_count, warn_user
from ...core.results.result import Quality, Result
from ...core.results.status import Ending, Status
from ...core.running._host_loop import HostLoop, ProgressView
from ...core.running._job import accepts_run_options
from ...parts.dense import DenseNetwork, dense_network
from ...parts.endings import ended
from ...parts.scaling import column_scales
from .activation_patterns import list_patterns

__all__ = ["ExactFit", "exact_train"]

_MAX_PROGRAMS = 200_000  # each is solved in turn, so more would take too long
_RIDGE = 1e-7  # for standardized columns; it makes weights unique that the data leave open
_LOSS_TOLERANCE = 1e-3  # sums of squares count as equal up to this fraction of that of the mean
_MIN_PIVOT = 1e-12  # below it, a least-distance program counts as infeasible

_PatternAndSign = tuple[Bool[np.ndarray, " n"], float]
"""The activation pattern of one unit, and the sign of its output weight."""


@dataclasses.dataclass(frozen=True, eq=False)
class ExactFit(Result):
    """The best network with so many units, its sum of squares `loss`, and how many convex `programs` were solved.

    It is a `Result` whose `x` is the model; `baseline` is the sum of squares of the mean.

    `success` means that `loss` is the global minimum. So few examples cannot show how well the model predicts new ones.
    """

    model: DenseNetwork
    loss: float
    programs: int
    baseline: float = math.nan
    ending: Ending = Ending.CONVERGED
    warnings: tuple[str, ...] = ()

    @property
    def x(self) -> DenseNetwork:
        return self.model

    @property
    def status(self) -> Status:
        return ended("exact_train", self.ending, self.programs)

    @property
    def quality(self) -> Quality:
        return Quality("sum of squares", self.loss, self.baseline, "the mean")

    def __str__(self) -> str:
        units = len(self.model.weights[0])
        if self.success:
            claim = f"no network with {units} hidden units and no output bias has a smaller sum of squares than"
        else:
            claim = f"the best network with {units} hidden units that was found has the sum of squares"
        return self.summary(f"{claim} {self.loss:.6g} ({self.programs:,} convex programs)")


@accepts_run_options
def exact_train(X: npt.ArrayLike, y: npt.ArrayLike, units: int = 2, *, progress: bool | str = "auto") -> ExactFit:
    """Find the global minimum of Σⱼ (yⱼ − Σᵢ ± max(aᵢᵀxⱼ + bᵢ, 0))² over all networks with `units` hidden units.

    If each unit's sign and the examples on which it is active are fixed, the problem is a convex program. One such
    program is solved for every combination, so only about ten examples are feasible.

    **Arguments:**
    - `X`: a matrix with one example in each row, or a vector of scalar examples.
    - `y`: one target number for each example.
    - `units`: the number of hidden units, from 1 to 3.
    - `progress`: as for `minimize`.

    **Raises:** `InputError` if more than 200,000 convex programs are needed. The message states their number.
    """
    # The decorator `accepts_run_options` handles `progress`.
    x, targets = _read_examples(X, y)
    check_count("units", units, 1)

    # The programs see standardized inputs with a column of ones, and targets of at most 1.
    scales = column_scales(x)
    target_scale = float(np.max(np.abs(targets))) or 1.0
    rows = np.column_stack([scales.standardize(x), np.ones(len(x))])
    search = _search_all_patterns(rows, targets, target_scale, units)

    # The last column of `search.best_weights` has the biases.
    hidden_weights = search.best_weights[:, :-1] / scales.scale
    hidden_biases = search.best_weights[:, -1] - search.best_weights[:, :-1] @ (scales.center / scales.scale)
    model = dense_network([(hidden_weights, hidden_biases), (np.array([search.best_signs]), np.zeros(1))])

    # The tolerance is relative to the loss of the mean. That loss is 0 for constant targets, whose scale then counts.
    loss_of_mean = float(np.sum((targets - targets.mean()) ** 2))
    loss_scale = loss_of_mean or target_scale**2
    tolerance = _LOSS_TOLERANCE * loss_scale

    # Rounding can spoil the proof of optimality in two ways: a convex program may report a lower loss than any network
    # reached, or the model may be worse than the search found once its weights are rounded.
    ending = search.termination
    warnings = []
    if ending is Ending.CONVERGED and search.min_program_loss < search.best_loss - tolerance:
        ending = Ending.UNCERTIFIED
        warnings.append("X, y: at these scales float64 does not solve all programs; center y, and leave out outliers")
    model_loss = _measure_loss(model, search.best_signs, x, targets)
    if model_loss > search.best_loss + tolerance:
        warnings.append(f"X, y: at the precision of its weights the model has a loss of {model_loss:.6g}; center them")

    for message in warnings:
        warn_user(message)
    return ExactFit(model, float(search.best_loss), search.num_programs, loss_of_mean, ending, tuple(warnings))


def _read_examples(X: npt.ArrayLike, y: npt.ArrayLike) -> tuple[np.ndarray, np.ndarray]:
    """Convert the inputs to a matrix of float64 with one example in each row, and the targets to a vector."""
    x = as_float64("X", X, "an array with one example in each row")
    if x.ndim == 1:
        x = x[:, None]
    targets = as_float64("y", y, "a number for each example", ndim=1)
    if x.ndim != 2:
        raise InputError("X", got=trees.describe_array(x), expected="an array with one example in each row")
    if len(targets) != len(x):
        raise InputError(
            "y", got=trees.describe_array(targets), expected=f"one number for each of the {len(x)} examples"
        )
    return x, targets


def _measure_loss(model: DenseNetwork, signs: tuple[float, ...], x: np.ndarray, targets: np.ndarray) -> float:
    """Compute the sum of squares of a model in float64, but with its weights as they were rounded."""
    hidden = np.maximum(x @ np.asarray(model.weights[0], float).T + np.asarray(model.biases[0], float), 0)
    return float(np.sum((hidden @ signs - targets) ** 2))


@dataclasses.dataclass
class _PatternSearchState:
    """The best network so far, and the least value of any program, which is no lower unless a program failed."""

    best_weights: Float[np.ndarray, "units d"]
    best_signs: tuple[float, ...]
    best_loss: float = np.inf
    min_program_loss: float = np.inf
    num_programs: int = 0
    termination: Ending = Ending.CONVERGED


def _search_all_patterns(rows: np.ndarray, targets: np.ndarray, target_scale: float, units: int) -> _PatternSearchState:
    """Solve a convex program for each way to give the `units` activation patterns and output signs; keep the best.

    An activation pattern says on which of the `rows` a ReLU is on. The programs see the targets divided by
    `target_scale`, but the returned record has weights and losses in the original scale.
    """
    patterns = list_patterns(rows, most=_MAX_PROGRAMS)
    choices = [(pattern, sign) for pattern in patterns if pattern.any() for sign in (1.0, -1.0)]

    # The order of the units does not matter, so the programs are the multisets of choices.
    program_count = math.comb(len(choices) + units - 1, units)
    if program_count > _MAX_PROGRAMS:
        got = f"{units}, which take {program_count:,} convex programs"
        raise InputError("units", got, expected=f"at most {_MAX_PROGRAMS:,} programs")

    search = _PatternSearchState(best_weights=np.zeros((units, rows.shape[1])), best_signs=(1.0,) * units)
    with HostLoop(
        "exact_train", program_count, lambda: ProgressView(search.num_programs, {"sum_of_squares": search.best_loss})
    ) as loop:
        for unit_choices in itertools.combinations_with_replacement(choices, units):
            # The loss of the program and that of the resulting network agree, unless rounding spoiled the solve.
            weights, network_loss, program_loss = _solve_fixed_pattern_program(
                rows, targets / target_scale, unit_choices
            )
            search.num_programs += 1
            search.min_program_loss = min(search.min_program_loss, program_loss * target_scale**2)
            if network_loss * target_scale**2 < search.best_loss:
                search.best_loss = network_loss * target_scale**2
                search.best_signs = tuple(sign for _, sign in unit_choices)
                search.best_weights = weights * target_scale

            if loop.report_and_check_stop(is_last=search.num_programs == program_count):
                break

    search.termination = loop.stop_reason or Ending.CONVERGED
    return search


def _solve_fixed_pattern_program(
    rows: np.ndarray, targets: np.ndarray, choices: Sequence[_PatternAndSign]
) -> tuple[Float[np.ndarray, "units d"], float, float]:
    """Fit the weights of units whose activation patterns and output signs are fixed by `choices`.

    Return the weights, the sum of squares of their network, and that of the program. The two agree unless it failed.
    """
    from scipy.linalg import block_diag  # here, to keep the import of the package fast

    # With fixed patterns the network is linear in its weights, which must keep each example on its side of each unit.
    design = np.concatenate([sign * rows * pattern[:, None] for pattern, sign in choices], axis=1)
    constraints = np.asarray(block_diag(*(rows * np.where(pattern, 1, -1)[:, None] for pattern, _ in choices)))
    weights = _solve_least_squares_on_cone(design, targets, constraints).reshape(len(choices), -1)

    predictions = np.maximum(rows @ weights.T, 0) @ np.array([sign for _, sign in choices])
    network_loss = float(np.sum((predictions - targets) ** 2))
    program_loss = float(np.sum((design @ weights.ravel() - targets) ** 2))
    return weights, network_loss, program_loss


def _solve_least_squares_on_cone(M: np.ndarray, y: np.ndarray, G: np.ndarray) -> np.ndarray:
    """Minimize ‖M u − y‖ subject to G u ≥ 0, with a tiny ridge, by a reduction to nonnegative least squares."""
    from scipy.linalg import solve_triangular
    from scipy.optimize import nnls

    # Append the ridge to M and factor it as QR. With z = R u − Qᵀy, the problem is to find the shortest z with G R⁻¹ (z
    # + Qᵀy) ≥ 0. The rows of G R⁻¹ are the normals of these constraints, and are scaled to norm 1.
    unknowns = M.shape[1]
    Q, R = np.linalg.qr(np.concatenate([M, _RIDGE * np.eye(unknowns)]))
    projected_y = Q[: len(y)].T @ y
    constraint_normals = solve_triangular(R.T, G.T, lower=True).T
    constraint_normals /= np.linalg.norm(constraint_normals, axis=1, keepdims=True)

    # Lawson and Hanson's least-distance programming: solve a nonnegative least squares problem, whose residual r gives
    # z = −r[:-1] / r[-1]. If r[-1] vanishes, the constraints are numerically infeasible, and z = 0 is used.
    dual_matrix = np.concatenate([constraint_normals.T, -(constraint_normals @ projected_y)[None]])
    dual_target = np.append(np.zeros(unknowns), 1.0)
    multipliers, _ = nnls(dual_matrix, dual_target)
    residual = dual_matrix @ multipliers - dual_target
    z = -residual[:-1] / residual[-1] if abs(residual[-1]) > _MIN_PIVOT else np.zeros(unknowns)
    return solve_triangular(R, z + projected_y)
