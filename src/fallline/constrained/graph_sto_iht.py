"""GraphStoIHT: recover a signal whose non-zeros lie close together in a graph, from few linear measurements.

Solves min ‖Ax − y‖², or min Σ ℓ(a_iᵀx, y_i), over signals with at most s non-zeros on at most g connected pieces of a
graph, by gradients of blocks B of measurements and two projections that are approximate:

    draw a block B,   b = P_H(2 A_Bᵀ(A_B x − y_B)),   x ← P_T(x − η b)

P_H, the head, keeps about half of the nodes, on g trees with large entries; P_T, the tail, keeps s to 1.1 s nodes on g
trees. Both are Steiner forests for the squares of the entries (`steiner.py`).

| paper    | here                               |
|----------|------------------------------------|
| X, y     | `A`, `y`                           |
| G, s, g  | `edges`, `sparsity`, `components`  |
| η        | `step_size`, see below             |
| b        | `batch_size`                       |

Three older methods are settings of the same loop: GraphIHT with all measurements in one block
(`batch_size=len(y)`, gradient without the factor 2), StoIHT without a graph (`edges=None`: no head, and the tail keeps
the s largest entries), and IHT with both.

Source: B. Zhou, F. Chen and Y. Ying, *Stochastic Iterative Hard Thresholding for Graph-structured Sparsity
Optimization*, ICML 2019 (arXiv 1905.03652), Algorithm 1, with the projections of the authors' experiments.

Guarantee: under restricted strong convexity and smoothness the expected error falls linearly to a level that the noise
determines, for projections with proven approximation factors. Those used here, in the paper's experiments too, have
none.

Departures: η is in units of p/‖A‖², with the Frobenius norm, so that units do not matter; for the paper's matrices this
is 1. A run that diverges is done again with half the step size, unless one is given. Rows are dealt to blocks at
random, and blocks are drawn uniformly. The answer is the point with the smallest misfit among those after each pass,
not the last one. The bisection of a projection starts from its last multiplier. Unless a step size is given, columns
with a large mean or of uneven size are centered and scaled first, which changes no support and no exact solution. Where
the steps no longer lower the misfit, least squares on the support and exchanges of its nodes finish the run; with
a given step size the support stays, and the run has stalled if an exchange would improve it.

Use it where the non-zeros of a signal are connected: a path, a region of an image, a module of a network. It then needs
fewer measurements than methods that only know that the signal is sparse; where they are not connected, it fails. The
columns of A must be nearly orthogonal, apart from their means, as those of a random matrix are. Much of the paper's
lead over the older methods is due to its step size, at which these diverge. With half of it, they too recover 20
nonzeros among 256 from 100 measurements; from 60 this one recovers 6 signals of 10, and they none. Projections run on
the host, a few milliseconds for hundreds of nodes, so that a pass takes tens of times as long as without a graph.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import NamedTuple, Unpack

import jax
import numpy as np
from jaxtyping import Bool, Int, PRNGKeyArray
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_float64
from ..core.errors import InputError, check_count, check_positive, join_first_names
from ..core.results.result import Quality, Result, warn_if_diverged
from ..core.results.status import Ending, Status
from ..core.running._host_loop import run_host_loop
from ..core.running._job import accepts_run_options, current_stop_reason, using_point_transform
from ..core.running.options import WatchOptions, check_options
from ..core.running.setup import as_random_key
from ..parts._ignored import warn_of_ignored_options
from ..parts.endings import ended
from .linear_fits import (
    LeastSquares,
    LinearObjective,
    Matrix,
    RowLoss,
    SmoothLoss,
    Vector,
    as_matrix,
    divide_columns,
    equilibrate_system,
    frobenius_norm,
    norm,
)
from .steiner import Graph, GraphProjection

__all__ = ["GraphSignal", "graph_sto_iht"]

_SUPPORT_SLACK = 1.1  # a projection may keep so many times the nodes that were asked for, as in the paper
_MAX_HALVINGS = 6  # of the default step size; a run that diverges even then has another problem
_NEGLIGIBLE_RESIDUAL = 1e-4  # with such a relative misfit, a run is a success at its step limit too
_PATIENCE = 50  # passes without progress, after which a run has stalled
_PATIENCE_AFTER_SUCCESS = 10  # passes in which a good fit must halve its misfit; otherwise exchanges are faster
_HOPELESS_MISFIT_RATIO = 10  # to the misfit of 0; a default step size that gets there is halved at once
_DEFAULT_PASSES = 500
_DEFAULT_NOISE = 0.1
_MAX_NAMED_COORDINATES = 5  # so that a warning stays short

Projection = Callable[[Vector], Vector]


@dataclasses.dataclass(frozen=True)
class GraphSignal(Result):
    """What `graph_sto_iht` found, a `Result`.

    **Fields:**
    - `x`: the signal, of shape (p,), in float64; `support`: the indices of its non-zeros.
    - `misfit`: ‖Ax − y‖ / ‖y‖. It is 1 for x = 0 and near 0 where the signal explains the data.
    - `status`: how the run ended, and after how many passes over the data.
    - `baseline`: the misfit of the mean of y, or 1 where all data are equal.
    - `is_least_squares`: False with a `loss`; then `misfit` and `baseline` are the mean losses of x and of 0.
    - `undetermined`: the indices of the "coordinates" whose columns of A are 0, if there are any.
    """

    x: Vector
    support: Int[np.ndarray, " k"]
    misfit: float
    status: Status
    baseline: float = 1.0
    warnings: tuple[str, ...] = ()
    is_least_squares: bool = True
    undetermined: dict[str, np.ndarray] = dataclasses.field(default_factory=dict)

    @property
    def success(self) -> bool:
        """Whether the run converged, or ended early with a signal that explains the data."""
        if self.status.converged:
            return True
        was_cut_short = self.status.ending in (Ending.STEP_LIMIT, Ending.INTERRUPTED, Ending.BUDGET)
        return self.is_least_squares and was_cut_short and self.misfit <= _NEGLIGIBLE_RESIDUAL * self.baseline

    @property
    def quality(self) -> Quality:
        if not self.is_least_squares:
            return Quality("mean loss", self.misfit, self.baseline, "x = 0")
        return Quality("relative misfit", self.misfit, self.baseline, "the mean")

    def __str__(self) -> str:
        lines = [str(self.status), f"{len(self.support)} non-zeros"]
        if not self.success and self.status.ending is not Ending.STALLED:
            lines.append(self.status.advice)
        return self.summary(*lines)


class _Outcome(NamedTuple):
    """The best point of a run, how the run ended and why, and its number of passes over the data."""

    x: Vector
    ending: Ending
    passes: int
    cause: str = ""


@accepts_run_options
def graph_sto_iht(
    A: Matrix | ArrayLike,
    y: ArrayLike,
    edges: ArrayLike | None,
    sparsity: int,
    components: int = 1,
    key: PRNGKeyArray | int = 0,
    *,
    loss: RowLoss | None = None,
    costs: ArrayLike | None = None,
    batch_size: int | None = None,
    step_size: float | None = None,
    pruning: str = "gw",
    noise: float = _DEFAULT_NOISE,
    passes: int = _DEFAULT_PASSES,
    **options: Unpack[WatchOptions],
) -> GraphSignal:
    """Recover a signal whose non-zeros are connected in a graph, from y = Ax (Zhou, Chen and Ying 2019).

    **Arguments:**
    - `A`: the measurements, real, of shape (n, p): an array, a SciPy sparse matrix, or a SciPy `LinearOperator` with
      `rmatvec`. A step with an operator costs two whole products, whatever the block. `y`: the results, of shape (n,).
    - `loss`: `loss(predictions, y)`, a differentiable JAX function that gives each row's loss from `A @ x`, such as
      `optax.sigmoid_binary_cross_entropy`. By default the squared error. `noise` applies only to the default.
    - `edges`: pairs of the nodes 0 … p − 1 that are neighbors, integers of shape (edges, 2). None: no graph.
    - `sparsity`: s, the number of non-zeros; the answer has up to a tenth more.
    - `components`: g, the largest number of connected pieces.
    - `key`: a key of `jax.random` or a seed, for the blocks.
    - `costs`: of the edges, at least 0; by default 1. Neighbors over cheap edges are joined first.
    - `batch_size`: the number of measurements in a block, by default s, or all if there are fewer.
    - `step_size`: η in units of p/‖A‖². By default 1, and half as much each time that the run diverges.
    - `pruning`: of the trees, `"gw"` or `"strong"`; see `steiner.py`.
    - `noise`: the largest misfit with which a run counts as converged, as a fraction of that of the mean of y. Above it
      the status is "poor fit".
    - `passes`: the largest number of passes over the data. A run ends after 50 without progress. If `passes` and
      `step_size` are left out, a fit within `noise` ends after 10 that do not halve its misfit.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a `GraphSignal`: `x`, `support`, `misfit`, `status`. All is computed in float64.

    **Raises:** `InputError` where an argument cannot be used.

    **Example:** Recover four adjacent nonzeros on a path of 64 nodes from 40 measurements.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> A = np.random.default_rng(0).normal(size=(40, 64))
    >>> signal = np.zeros(64)
    >>> signal[10:14] = [1, 2, -2, 1]
    >>> edges = [(i, i + 1) for i in range(63)]
    >>> x = fl.constrained.graph_sto_iht(A, A @ signal, edges, sparsity=4).x
    >>> print(np.flatnonzero(abs(x) > 1e-6), x[10:14].round(2))
    [10 11 12 13] [ 1.  2. -2.  1.]
    ```
    """
    check_options(options, WatchOptions)
    matrix = as_matrix(A)
    data = as_float64("y", y, "real numbers in an array with 1 axis", ndim=1)
    n, p = matrix.shape
    if len(data) != n:
        raise InputError("y", got=trees.describe_array(data), expected=f"an entry for each row of A, {n}")
    batch_size = _check_sizes(n, p, sparsity, components, batch_size)
    if step_size is not None:
        check_positive("step_size", step_size)
    check_positive("noise", noise)
    check_count("passes", passes, 1)
    warn_of_ignored_options("with a `loss`", noise=loss is not None and noise != _DEFAULT_NOISE)
    seed = np.asarray(jax.random.key_data(as_random_key(key, "graph_sto_iht"))).tolist()

    if edges is None:
        warn_of_ignored_options(
            "without `edges`", components=components != 1, costs=costs is not None, pruning=pruning != "gw"
        )
    head, tail = _make_projections(edges, costs, p, int(sparsity), components, pruning)

    # The system is preconditioned unless the user has given a step size, which refers to the original system.
    if step_size is None:
        system, targets, column_scales = equilibrate_system(matrix, data, may_center=loss is None)
    else:
        system = matrix
        targets = data
        column_scales = np.ones(p)

    # Scale the matrix so that its columns have a mean squared norm of 1, and least-squares targets to norm 1.
    matrix_scale = frobenius_norm(system) / math.sqrt(p)
    if loss is None:
        data_scale = norm(targets)
        objective = LeastSquares(system / matrix_scale, targets / (data_scale or 1.0))
    else:
        data_scale = 1.0
        objective = SmoothLoss(system / matrix_scale, data, loss)

    def unscale(x: Vector) -> Vector:
        return x * (data_scale / matrix_scale) / column_scales

    def may_end_early(x: Vector) -> bool:
        """Apply the test of success, unless the user has chosen the steps. For a `loss` that test is too weak."""
        if step_size is not None or passes != _DEFAULT_PASSES or loss is not None:
            return False
        return _least_squares_result(matrix, data, _Outcome(unscale(x), Ending.CONVERGED, 0), noise).success

    # Callbacks see the points in the user's units.
    rng = np.random.default_rng(seed)
    with using_point_transform(unscale):
        outcome = _run_with_step_halving(objective, head, tail, batch_size, int(passes), rng, step_size, may_end_early)
    warn_if_diverged(ended("graph_sto_iht", outcome.ending, outcome.passes))
    if outcome.ending is Ending.STALLED:
        outcome = _finish_stalled_run(objective, outcome, tail, may_change_support=step_size is None)

    if loss is not None:
        result = _loss_result(objective, outcome, unscaled_x=outcome.x / matrix_scale / column_scales)
        return _flag_unmeasured(result, matrix)

    x = unscale(outcome.x)
    was_centered = targets is not data
    if outcome.ending is Ending.CONVERGED and was_centered:
        x = _refit_uncentered(matrix, data, column_scales, support=x != 0)
    result = _least_squares_result(matrix, data, outcome._replace(x=x), noise)
    return _flag_unmeasured(result, matrix)


def _refit_uncentered(A: Matrix, y: np.ndarray, column_scales: Vector, support: np.ndarray) -> Vector:
    """Solve Ax = y by least squares on the mask `support`, with the columns scaled but not centered.

    Centering changes the weight of the mean of the equations, and so changes the solution for noisy data.
    """
    scaled_x, _ = LeastSquares(divide_columns(A, column_scales), y).refit_on_support(support)
    return scaled_x / column_scales


def _check_sizes(rows: int, columns: int, sparsity: int, components: int, batch_size: int | None) -> int:
    """Check the counts against the shape of the matrix A. Return the batch size, which by default is the sparsity."""
    check_count("sparsity", sparsity, 1)
    if sparsity > columns:
        raise InputError("sparsity", got=sparsity, expected=f"at most the number of columns of A, {columns}")

    check_count("components", components, 1)
    if components > sparsity:
        raise InputError("components", got=components, expected=f"at most the sparsity, {sparsity}")

    if batch_size is None:
        batch_size = min(sparsity, rows)
    check_count("batch_size", batch_size, 1)
    if batch_size > rows:
        raise InputError("batch_size", got=batch_size, expected=f"at most the number of rows of A, {rows}")
    return int(batch_size)


def _loss_result(objective: LinearObjective, outcome: _Outcome, unscaled_x: Vector) -> GraphSignal:
    """Build the result of a run with the user's loss.

    A run that converged is reported as a poor fit instead if its loss is not below the loss at x = 0.

    `objective` and `outcome.x` belong to the rescaled problem that was solved. `unscaled_x` is the same point in the
    user's units.
    """
    mean_loss = objective.value(outcome.x)
    origin = 0 * outcome.x
    baseline = objective.value(origin)
    beats_baseline = mean_loss < baseline
    if outcome.ending is Ending.CONVERGED and not beats_baseline:
        outcome = outcome._replace(ending=Ending.POOR_FIT, cause="the loss is no lower than at x = 0")

    status = ended(solver="graph_sto_iht", ending=outcome.ending, steps=outcome.passes, cause=outcome.cause)
    return GraphSignal(
        x=unscaled_x,
        support=np.flatnonzero(outcome.x),
        misfit=mean_loss,  # For a user's loss, the misfit is defined as the mean loss.
        status=status,
        baseline=baseline,
        is_least_squares=False,
    )


def _least_squares_result(A: Matrix, y: np.ndarray, outcome: _Outcome, max_misfit_ratio: float) -> GraphSignal:
    """Build the result of a least-squares run, and judge whether its point x explains the data.

    The misfit is ‖Ax − y‖ / ‖y‖, and the baseline is the misfit of predicting the mean of y. The fit is poor in two
    cases:

    - misfit / baseline is above `max_misfit_ratio`, which is the user's argument `noise`.
    - x has so many non-zeros that it could fit any data.
    """
    x, ending, passes, cause = outcome
    support = np.flatnonzero(x)
    misfit = norm(A @ x - y) / (norm(y) or 1.0)
    baseline = norm(y - y.mean()) / norm(y) if np.ptp(y) > 0 else 1.0

    if ending is not Ending.DIVERGED:
        # A run that the user or a time limit has interrupted is not blamed for a large misfit.
        interruption = current_stop_reason()
        was_interrupted = ending == interruption
        if misfit > max_misfit_ratio * baseline and not was_interrupted:
            ending = Ending.POOR_FIT
            cause = f"{misfit / baseline:.2g} of the misfit of the mean, above noise={max_misfit_ratio:g}"
        elif len(support) >= len(y):
            ending = Ending.POOR_FIT
            cause = f"{len(support)} non-zeros can explain any {len(y)} measurements"

    status = ended(solver="graph_sto_iht", ending=ending, steps=passes, cause=cause)
    return GraphSignal(x=x, support=support, misfit=misfit, status=status, baseline=baseline)


def _flag_unmeasured(result: GraphSignal, A: Matrix) -> GraphSignal:
    """Add a warning to the result if some columns of A are 0, since the data say nothing about those coordinates."""
    # Only a column of zeros is orthogonal to a random vector. This test works for operators too.
    probe = np.random.default_rng(0).standard_normal(A.shape[0])
    unmeasured = np.flatnonzero(A.T @ probe == 0)
    if len(unmeasured) == 0:
        return result
    names = join_first_names([str(index) for index in unmeasured], _MAX_NAMED_COORDINATES)
    message = f"the data do not determine {len(unmeasured)} of the coordinates ({names}): no measurement sees them"
    return dataclasses.replace(result, warnings=(*result.warnings, message), undetermined={"coordinates": unmeasured})


def _run_with_step_halving(
    objective: LinearObjective,
    head_projection: Projection,
    tail_projection: Projection,
    batch_size: int,
    passes: int,
    rng: np.random.Generator,
    step_size: float | None,
    may_end_early: Callable[[Vector], bool],
) -> _Outcome:
    """Run iterative hard thresholding with the given step size, or search for a step size that does not diverge.

    If `step_size` is None, the first run has the step size 1, and each divergence starts a new run with half the size.
    """

    def run(step_size: float, max_misfit: float = math.inf) -> _Outcome:
        return _run_hard_thresholding(
            objective, head_projection, tail_projection, batch_size, passes, rng, step_size, may_end_early, max_misfit
        )

    if step_size is not None:
        return run(float(step_size))

    # A `loss` has no known least value, so a multiple of its value at 0 means nothing.
    initial_misfit = objective.value(np.zeros(objective.A.shape[1]))
    max_misfit = _HOPELESS_MISFIT_RATIO * initial_misfit if isinstance(objective, LeastSquares) else math.inf

    outcome = run(1.0, max_misfit)
    for halvings in range(1, _MAX_HALVINGS + 1):
        if outcome.ending is not Ending.DIVERGED:
            break
        outcome = run(0.5**halvings, max_misfit)
    return outcome


class _Pass(NamedTuple):
    """The state after a pass over the data."""

    x: Vector
    best_x: Vector
    best_misfit: float
    misfit_at_last_progress: float
    pass_of_last_progress: int
    rng: np.random.Generator
    ending: Ending = Ending.RUNNING


def _run_hard_thresholding(
    objective: LinearObjective,
    head_projection: Projection,
    tail_projection: Projection,
    batch_size: int,
    passes: int,
    rng: np.random.Generator,
    step_size: float,
    may_end_early: Callable[[Vector], bool],
    max_misfit: float,
) -> _Outcome:
    """Run stochastic iterative hard thresholding from x = 0, for at most `passes` passes over the data.

    Each step takes the gradient of a random block of `batch_size` rows, and applies two approximate projections onto
    sparse supports. The head projection keeps a large part of the gradient. The tail projection finds a sparse vector
    near the new point.

        x ← tail_projection(x − step_size · head_projection(gradient))

    Return the best point, the reason why the run ended, and the number of passes.
    """
    n, p = objective.A.shape
    blocks = np.array_split(rng.permutation(n), n // batch_size)
    block_gradients = [objective.make_block_gradient(rows) for rows in blocks]

    # With several blocks the method descends ‖Ax − y‖². With a single block it is GraphIHT, which descends ½‖Ax − y‖².
    gradient_factor = 1.0 if len(blocks) == 1 else 2.0

    def take_pass(state: _Pass, pass_number: int) -> _Pass:
        """Take as many steps as there are blocks, each on a random block, and stop early if the run diverges."""
        x = state.x
        for _ in blocks:
            block_gradient = block_gradients[state.rng.integers(len(blocks))]
            gradient = gradient_factor * block_gradient(x)
            if not np.isfinite(gradient).all():
                return state._replace(ending=Ending.DIVERGED)
            x = tail_projection(x - step_size * head_projection(gradient))
            if not np.max(np.abs(x)) < objective.divergence_limit:  # an entry this large, or NaN, means divergence
                return state._replace(ending=Ending.DIVERGED)
        if objective.value(x) > max_misfit:
            return state._replace(ending=Ending.DIVERGED)
        return _record_pass(objective, state._replace(x=x), pass_number, may_end_early)

    initial_misfit = objective.value(np.zeros(p))
    initial_state = _Pass(
        x=np.zeros(p),
        best_x=np.zeros(p),
        best_misfit=initial_misfit,
        misfit_at_last_progress=initial_misfit,
        pass_of_last_progress=0,
        rng=rng,
    )
    loop = run_host_loop(
        "graph_sto_iht",
        initial_state,
        take_pass,
        passes,
        is_done=lambda state: state.ending is not Ending.RUNNING,
        compute_metrics=lambda state: {"misfit": state.best_misfit},
        get_point=lambda state: state.best_x,
    )

    if loop.stop_reason:  # the user or a time limit
        ending = loop.stop_reason
    elif loop.state.ending is Ending.RUNNING:  # The passes ran out.
        ending = Ending.STEP_LIMIT
    else:
        ending = loop.state.ending
    return _Outcome(loop.state.best_x, ending, loop.step)


def _record_pass(
    objective: LinearObjective, state: _Pass, pass_number: int, may_end_early: Callable[[Vector], bool]
) -> _Pass:
    """Update the loop's state after a pass over the data, and end the run if it fits exactly or has stalled."""
    best_misfit = state.best_misfit
    misfit_at_last_progress = state.misfit_at_last_progress
    pass_of_last_progress = state.pass_of_last_progress

    misfit = objective.value(state.x)
    if misfit < best_misfit:
        best_misfit = misfit
        state = state._replace(best_x=state.x, best_misfit=best_misfit)

    # Finish an exact fit with the optimum on the support that was found.
    if best_misfit <= objective.exact_fit_level:
        polished, _ = objective.refit_on_support(state.best_x != 0)
        return state._replace(best_x=polished, ending=Ending.CONVERGED)

    # Many passes without clear progress are a stall.
    is_good_fit = may_end_early(state.best_x)
    if is_good_fit:
        has_progressed = best_misfit < misfit_at_last_progress / 2
    else:
        has_progressed = objective.is_progress(best_misfit, misfit_at_last_progress)
    if has_progressed:
        return state._replace(misfit_at_last_progress=best_misfit, pass_of_last_progress=pass_number)
    if pass_number - pass_of_last_progress >= (_PATIENCE_AFTER_SUCCESS if is_good_fit else _PATIENCE):
        return state._replace(ending=Ending.STALLED)
    return state


def _finish_stalled_run(
    objective: LinearObjective, outcome: _Outcome, tail_projection: Projection, *, may_change_support: bool
) -> _Outcome:
    """Polish the point of a stalled run, which then counts as converged, unless that needs a forbidden new support."""
    polished = _exchange_nodes(objective, outcome.x, tail_projection)
    has_same_support = np.array_equal(polished != 0, outcome.x != 0)
    if may_change_support or has_same_support:
        return outcome._replace(x=polished, ending=Ending.CONVERGED)
    return outcome._replace(cause="another support fits better; leave `step_size` out to find it")


def _exchange_nodes(objective: LinearObjective, x: Vector, tail_projection: Projection) -> Vector:
    """Improve the support of x by local search, and return the best point on the final support.

    A move adds the nodes with the largest gradients to the support, and refits. Then `tail_projection` prunes the
    support back to the required sparsity, and the move refits again.
    """
    point, misfit = objective.refit_on_support(x != 0)
    full_gradient = objective.make_block_gradient(np.arange(len(objective.y)))
    while True:
        outside_gradient = np.where(point == 0, full_gradient(point), 0)
        support_size = max(int(np.count_nonzero(point)), 1)

        candidates = []
        for added_count in {1, math.ceil(support_size / 2), support_size}:
            widened_support = (point != 0) | _mark_largest(outside_gradient, added_count)
            widened_point, _ = objective.refit_on_support(widened_support)
            pruned_support = tail_projection(widened_point) != 0
            candidates.append(objective.refit_on_support(pruned_support))

        best_point, best_misfit = min(candidates, key=lambda candidate: candidate[1])
        if not objective.is_progress(best_misfit, misfit):
            return point
        point = best_point
        misfit = best_misfit


def _make_projections(
    edges: ArrayLike | None, costs: ArrayLike | None, nodes: int, sparsity: int, components: int, pruning: str
) -> tuple[Projection, Projection]:
    """Build the head projection, for gradients, and the tail projection, for iterates. Return them in this order.

    Each sets a vector to 0 outside a support on which it is large. The head keeps about half of the nodes and the tail
    about `sparsity`, each on at most `components` trees of the graph. Without `edges` the head keeps everything, and
    the tail keeps the largest entries.
    """
    if edges is None:
        return lambda v: v, lambda v: np.where(_mark_largest(v, sparsity), v, 0)
    graph = Graph(edges, nodes, costs)

    def make_projection(min_nodes: int) -> Projection:
        max_nodes = min(int(_SUPPORT_SLACK * min_nodes), nodes)
        find_support = GraphProjection(graph, min_nodes, max_nodes, components, pruning)
        return lambda v: np.where(find_support(v), v, 0)

    head = make_projection(max(nodes // 2, 1))
    tail = make_projection(sparsity)
    return head, tail


def _mark_largest(v: Vector, count: int) -> Bool[np.ndarray, " p"]:
    """Mark the `count` entries of largest absolute value."""
    mask = np.zeros(len(v), bool)
    mask[np.argpartition(np.abs(v), -count)[-count:]] = True
    return mask
