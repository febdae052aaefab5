"""Run an online learner on a stream of losses, and measure its regret against the best fixed point in hindsight.

The stream is played in compiled chunks. `_hindsight.py` finds the best fixed point.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Unpack, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial
from jaxtyping import Array, Float, PyTree

from ..core.arrays import inputs, trees
from ..core.compilation.compiling import AdaptiveEffortJit, QuickCompileJit, jit_run_once
from ..core.models.entry import from_jax, takes_modules
from ..core.objectives.binding import trace_problem
from ..core.objectives.problem import EmpiricalRisk, FiniteSum
from ..core.results._references import NOT_RECORDED
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..core.running._host_loop import run_host_loop
from ..core.running._job import accepts_run_options, current_stop_reason, is_stop_requested
from ..core.running.options import WatchOptions, check_options
from ..core.tracing._cpu_rewrites import optimized_for_cpu
from ..parts.column_causes import Causes, causes_in, has_correlated_columns
from ..parts.endings import ended
from ..parts.prox import Ball
from ._hindsight import measure_regret
from ._step_mixture import Mixture, average_expert_points, init_mixture, play_mixture_round
from .learner import FeasibleSet, Learner, as_bounded_set, compute_row_loss_and_gradient
from .online_newton import init_newton_state, play_newton_round
from .optimistic_omd import optimistic_omd

__all__ = ["Played", "play_stream"]

_SHORT_STREAM_ROUNDS = 5000  # so few rounds take less time than compiling them to fast code
_MAX_CHUNKS = 20  # each chunk copies all earlier points
_MAX_NEWTON_SIZE = 100  # coordinates; an online Newton step factorizes a matrix of this size in each round

# Beside the mixture, Newton steps move once in so many rounds. A move costs seven times as much as recording a round.
_NEWTON_INTERVAL = 10
_LEADER_WINDOW = 100  # rounds over which the two are compared; the first losses of Newton steps are soon forgotten

# A success has left at most this fraction of the first point's excess loss, or is this close to the best loss.
_MAX_REMAINING_EXCESS = 0.25
_MAX_RELATIVE_EXCESS = 0.1
_MIN_PRINTED_GAP = 0.01  # a smaller relative uncertainty of the regret is not worth printing

PlayedRounds = tuple[PyTree, PyTree, Float[Array, " rounds"]]
"""The learner's last state, the points that it played (stacked along a leading axis), and their losses."""


@dataclasses.dataclass(frozen=True)
class Played(Result):
    """The outcome of `play_stream`, a `Result` whose `x` is the last point. `print` it for a summary.

    It is a success if, in the later half of the stream, the learner gains at least three quarters of what the best
    fixed point gains over the first point, or if its loss is at most a tenth above the best.

    - `points`: the points x_t that were played, with a leading axis of rounds; `losses`: their losses f_t(x_t).
    - `best`: the best fixed point in hindsight; `best_losses`: its loss in each round.
    - `start_losses`: the losses of the first point, which is what not learning would have cost.
    - `regret`: Σ f_t(x_t) − Σ f_t(best), over the rounds where both are finite.
    - `regret_at_most`: for convex losses, an upper bound on the regret against any fixed point. It is infinite if a
      loss is not finite.
    - `skipped`: the number of rounds whose loss or gradient was not finite, from which nothing was learned.
    - `state`: the state after the last round, to resume from: `learner.play(state)` is the next point. After online
      Newton steps it is an initial state of `optimistic_omd`.
    - `is_exact`: whether `best` is known to have the least loss, to within 1% of that loss and of the regret.
    - `causes`: properties of the data's columns that may explain a failure, or an inexact `best`.
    """

    points: PyTree
    losses: Float[np.ndarray, " rounds"]
    best: PyTree
    best_losses: Float[np.ndarray, " rounds"]
    start_losses: Float[np.ndarray, " rounds"]
    regret: float
    regret_at_most: float
    skipped: int
    state: PyTree
    is_exact: bool = True
    causes: tuple[str, ...] = ()
    ending: Ending = Ending.STEP_LIMIT
    algorithm_ids: tuple[str, ...] = NOT_RECORDED

    def _algorithm_ids(self) -> tuple[str, ...]:
        return self.algorithm_ids

    @property
    def x(self) -> PyTree:
        return from_jax(_last_row(self.points))

    @property
    def status(self) -> Status:
        return ended("play_stream", self.ending, len(self.losses))

    @property
    def success(self) -> bool:
        learner_loss, best_loss, initial_loss = self._mean_losses(first_round=len(self.losses) // 2)
        best_loss = min(best_loss, initial_loss)
        allowed_excess = max(_MAX_REMAINING_EXCESS * (initial_loss - best_loss), _MAX_RELATIVE_EXCESS * abs(best_loss))
        return learner_loss - best_loss <= allowed_excess

    @property
    def warnings(self) -> tuple[str, ...]:
        """Say if the best fixed point is inexact or the learner has failed. The last warning lists likely causes."""
        messages = []
        if not self.is_exact:
            causes = self.causes if self.success else ()
            messages.append("; ".join(["the best fixed point is not exact: another may have lower losses", *causes]))
        if not self.success:
            advice = "center and scale the data, or take a smaller set"
            messages.append("; ".join(["much is left to learn", *self.causes, advice]))
        return tuple(messages)

    @property
    def quality(self) -> Quality:
        learner_loss, _, initial_loss = self._mean_losses()
        return Quality("mean loss", learner_loss, initial_loss, "the first point")

    def _mean_losses(self, first_round: int = 0) -> list[float]:
        """Average the losses of the learner, the best point and the first point, over rounds where all are finite."""
        losses = self._stacked_losses[:, first_round:]
        is_finite = np.all(np.isfinite(losses), axis=0)
        if not is_finite.any():
            return [math.nan] * len(losses)
        return [float(np.mean(series[is_finite])) for series in losses]

    @property
    def _stacked_losses(self) -> Float[np.ndarray, "3 rounds"]:
        return np.array([self.losses, self.best_losses, self.start_losses])

    def __str__(self) -> str:
        """Compare the learner's mean loss with those of the best and of the first point, and state the regret."""
        rounds = len(self.losses)
        learner_loss, best_loss, initial_loss = self._mean_losses()

        regret_line = f"  regret {self.regret:.4g}, {self.regret / rounds:.2g} a round"
        if self.regret_at_most == math.inf:
            regret_line += "; the accuracy of the best point is unknown"
        elif self.regret_at_most - self.regret > _MIN_PRINTED_GAP * abs(self.regret):
            regret_line += f"; the best point is not exact, so it may be up to {self.regret_at_most:.4g}"

        lines = [
            f"{rounds} rounds: mean loss {learner_loss:.4g}",
            f"  the best fixed point in hindsight: {best_loss:.4g}",
            f"  the first point, without learning: {initial_loss:.4g}",
            regret_line,
        ]
        if learner_loss >= initial_loss:
            lines.append("  Nothing was gained by learning: the first point is as good.")

        # A round can be missing because the learner skipped it, or because any of the three losses is not finite.
        is_finite = np.all(np.isfinite(self._stacked_losses), axis=0)
        omitted_rounds = max(self.skipped, int(np.sum(~is_finite)))
        if omitted_rounds > 0:
            lines.append(f"  {omitted_rounds} rounds are left out: a loss or a gradient is not finite.")
        return self.summary(*lines)


@takes_modules("x0", functions=["loss"], results=["best"])
@accepts_run_options
def play_stream(
    loss: Callable[[PyTree, PyTree], Array],
    x0: PyTree,
    data: PyTree,
    learner: Learner | FeasibleSet | float,
    **options: Unpack[WatchOptions],
) -> Played:
    """Run an online learner over the rows of the data in their order, one row a round, and measure its regret.

    **Arguments:**
    - `loss`: `loss(x, rows) -> losses`, one for each row, as for `FiniteSum`. Unless it is convex, the result's `best`
      may be only a local minimum.
    - `x0`: the first point, a floating array, a pytree of them, or a model. For a PyTorch module, the result's `x` and
      `best` are modules, and `points.parameters` has the arrays by name.
    - `data`: a pytree of arrays with one leading axis, the rounds.
    - `learner`: a learner such as `optimistic_omd(Ball(2.0))`, or only a feasible set, or the diameter of a ball.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    If only a set is given, the default learner is a weighted mixture of `optimistic_omd` and 13 copies of it with
    shorter steps. The shorter steps help if the set is much larger than necessary.

    Online Newton steps (`fallline.online.online_newton`) replace that mixture if all of the following hold:
    - The set is a ball, and there are at most 100 coordinates.
    - The columns of the data differ in scale, or lie far from 0.
    - The losses are not negative.

    The Newton steps do not depend on the scaling of the data. But they have no bound on the regret, and do not track an
    optimum that drifts. So for columns that are only strongly correlated both learners run, and a round plays the
    Newton point if its recent losses are clearly lower.

    **Returns:** a `Played`, which holds the played points, their losses, and the regret.

    **Raises:** `InputError` where an argument cannot be used.
    """
    check_options(options, WatchOptions)

    if isinstance(learner, Learner):
        uses_default_learner = False
    else:
        uses_default_learner = True
        learner = optimistic_omd(as_bounded_set(learner, "learner"))
    feasible_set = learner.within
    x, rebuild = inputs.split_parameters(x0)
    problem = _trace_row_losses(loss, data, x, rebuild)

    @functools.cache
    def inspect_columns() -> Causes:
        """Find badly scaled or otherwise troublesome columns. This reads the data, so it runs only if needed."""
        return causes_in(parts=[data], convert=inputs.as_unrounded_arrays, dtype=trees.real_dtype(x))

    if uses_default_learner:
        algorithm_ids, (state, points, losses) = _play_default_learner(problem, learner, x, data, inspect_columns)
    else:
        algorithm_ids = (type(learner).__name__,)
        play_round = Partial(_play_round, problem, learner)
        state, points, losses = _play_in_chunks(problem, play_round, _initial_state(learner, x), x)

    # If the run was stopped early, its regret is that of the rounds that it played.
    if len(losses) < problem.size:
        played_rows = jax.tree.map(lambda column: column[: len(losses)], problem.data)
        problem = _trace_row_losses(loss, played_rows, x, rebuild)
    regret = measure_regret(problem, feasible_set, points, losses)

    result = Played(
        points=points,
        losses=np.asarray(losses, np.float64),
        best=regret.best_point,
        best_losses=regret.best_losses,
        start_losses=regret.initial_losses,
        regret=regret.value,
        regret_at_most=regret.upper_bound,
        skipped=int(state.rounds.skipped),
        state=state,
        is_exact=regret.is_exact,
        ending=current_stop_reason() or Ending.STEP_LIMIT,
        algorithm_ids=algorithm_ids,
    )

    # After a failure or an inexact best point, list properties of the data's columns that may be the cause.
    if result.success and result.is_exact:
        return result
    causes = inspect_columns()
    return dataclasses.replace(result, causes=(*causes.not_cured_by_rescaling, *causes.cured_by_rescaling))


def _trace_row_losses(
    loss: Callable[[PyTree, PyTree], Array], data: PyTree, x: PyTree, rebuild: Callable[[PyTree], PyTree]
) -> EmpiricalRisk:
    """Trace the user's loss of single rows as a function of the arrays `x`, from which `rebuild` makes a point."""
    return cast(
        EmpiricalRisk, trace_problem(FiniteSum(loss, data), x, rebuild, required_oracles=frozenset({"per_example"}))
    )


def _play_default_learner(
    problem: EmpiricalRisk, learner: Learner, x: PyTree, data: PyTree, inspect_columns: Callable[[], Causes]
) -> tuple[tuple[str, ...], PlayedRounds]:
    """Play by a mixture of step sizes, by online Newton steps for badly scaled columns, or by both for correlated ones.

    Return the ids of the algorithms with the rounds.
    """
    newton_applies = isinstance(learner.within, Ball) and trees.flat_size(x) <= _MAX_NEWTON_SIZE
    if newton_applies and inspect_columns().cured_by_rescaling:
        outcome = _try_online_newton(problem, learner, x, interval=1)
        if outcome is not None:
            return ("online-newton",), outcome

    play_round = Partial(play_mixture_round, problem, learner)
    mixture, points, losses = _play_in_chunks(problem, play_round, init_mixture(learner, x), x)
    by_mixture = _state_after_mixture(learner, mixture), points, losses

    may_add_newton = newton_applies and not current_stop_reason() and not np.any(np.asarray(losses) < 0)
    if may_add_newton and has_correlated_columns(parts=[data], convert=inputs.as_unrounded_arrays):
        by_newton = _try_online_newton(problem, learner, x, _NEWTON_INTERVAL)
        if by_newton is not None and not current_stop_reason():
            return ("step-size-mixture", "online-newton"), _follow_recent_leader(by_mixture, by_newton)
    return ("step-size-mixture",), by_mixture


def _follow_recent_leader(first: PlayedRounds, second: PlayedRounds) -> PlayedRounds:
    """Play in each round the first learner's point, or the second's if its losses were clearly lower before.

    Each learns from the gradients at its own points, so neither depends on which is played.
    """
    first_state, *first_history = first
    second_state, *second_history = second
    first_losses = np.asarray(first_history[1], np.float64)
    second_losses = np.asarray(second_history[1], np.float64)
    with np.errstate(invalid="ignore"):
        gains = np.nan_to_num(first_losses - second_losses, posinf=0, neginf=0)

    # The lead must exceed its standard error, since only the first learner has a bound on its regret.
    discount = 1 - 1 / _LEADER_WINDOW
    lead = 0.0
    standard_error = 0.0
    is_second_ahead = np.zeros(len(gains) + 1, bool)  # before each round, and after the last one
    for t, gain in enumerate(gains.tolist()):
        lead = discount * lead + gain
        standard_error = math.hypot(discount * standard_error, gain)
        is_second_ahead[t + 1] = lead > standard_error

    def select(of_first: Array, of_second: Array) -> np.ndarray:
        mask = is_second_ahead[:-1].reshape(-1, *[1] * (of_first.ndim - 1))
        return np.where(mask, of_second, of_first)

    points, losses = jax.device_put(jax.tree.map(select, first_history, second_history))
    return second_state if is_second_ahead[-1] else first_state, points, losses


def _try_online_newton(problem: EmpiricalRisk, learner: Learner, x: PyTree, interval: int) -> PlayedRounds | None:
    """Play the stream by online Newton steps within the ball that is the feasible set of `learner`.

    The Newton steps model each loss as a square, so they need losses that are not negative. If a loss is negative,
    return None, so that the caller can start again with another method.

    Otherwise return a state, the played points, and their losses. The state is a fresh state of `learner` that starts
    where the Newton steps have ended, so that the user can continue from there.
    """
    ball = learner.within

    first_point = learner.play(learner.init(x))
    play_round = Partial(play_newton_round, problem, ball, first_point, interval=interval)
    newton_state, points, losses = _play_in_chunks(
        problem, play_round, init_newton_state(first_point), x, is_costly=True
    )

    # After a negative loss, let the caller start again, unless the user has asked to stop.
    has_negative_loss = np.any(np.asarray(losses) < 0)
    if has_negative_loss and not is_stop_requested():
        return None

    last_point, _factor, _model_count, skipped_rounds = newton_state
    fresh_state = learner.init(trees.unflatten(last_point, x))
    state = eqx.tree_at(lambda state: state.rounds.skipped, fresh_state, skipped_rounds)
    return state, points, losses


@jit_run_once
def _state_after_mixture(learner: Learner, mixture: Mixture) -> PyTree:
    """Build a state of `learner` that goes on from a mixture's point, with the step size of its best expert."""
    best_index = jnp.argmin(mixture.losses)
    best_expert = jax.tree.map(lambda stacked: stacked[best_index], mixture.experts)
    mixed_point, _ = average_expert_points(learner, mixture)
    zero_hint = jax.tree.map(jnp.zeros_like, best_expert.center)
    return eqx.tree_at(
        lambda state: (state.center, state.rounds.hint, state.rounds.skipped),
        best_expert,
        (mixed_point, zero_hint, mixture.skipped),
    )


def _play_round(problem: EmpiricalRisk, learner: Learner, state: PyTree, row: PyTree) -> tuple[PyTree, PyTree]:
    """Play a point, observe its loss on one row, and learn. Return the next state, and the point with its loss."""
    x = learner.play(state)
    loss, gradient = compute_row_loss_and_gradient(problem, x, row)
    return learner.update(state, gradient), (x, loss)


def _play_in_chunks(
    problem: EmpiricalRisk, play_round: Partial, state: PyTree, x: PyTree, *, is_costly: bool = False
) -> PlayedRounds:
    """Play the whole stream in compiled chunks of equal length. Return the last state, all points, and their losses.

    `play_round(state, row)` returns the next state and the pair (point, loss), and `x` has the structure of a point.

    Optimizing the compiled code takes time, which pays off only for a long stream. Set `is_costly` if each round is so
    expensive that it pays off for a short stream too.
    """
    rounds = problem.size

    wanted_chunk_count = math.ceil(rounds / _SHORT_STREAM_ROUNDS)
    chunk_count = min(wanted_chunk_count, _MAX_CHUNKS)
    chunk_length = math.ceil(rounds / chunk_count)
    should_optimize = is_costly or rounds > _SHORT_STREAM_ROUNDS
    play_chunk = _play_chunk_optimized if should_optimize else _play_chunk_quick_compile
    data, play_round = jax.device_put((problem.data, play_round))

    # The loop's progress is (the learner's state, history), and the history is (the points so far, their losses).
    no_points = jax.tree.map(lambda _: np.empty(0), x)
    no_losses = np.empty(0)
    initial_progress = (state, (no_points, no_losses))

    def advance(progress: PyTree, end: int) -> PyTree:
        """Play the rounds before `end`, and append their points and losses to the history."""
        state, history = progress
        _, past_losses = history
        start = len(past_losses)
        indices = np.arange(start, start + chunk_length, dtype=np.int32)
        state, records = play_chunk(play_round, data, state, indices)

        # The last chunk runs past the end of the stream, so drop the records of its extra rounds.
        records = jax.tree.map(lambda stacked: np.asarray(stacked)[: end - start], records)
        if start == 0:  # the empty history lacks the shapes and dtypes of the records, so it cannot be concatenated
            return state, records
        return state, jax.tree.map(lambda old, new: np.concatenate([old, new]), history, records)

    def measure(progress: PyTree) -> dict[str, float]:
        _, (_, losses) = progress
        return {"value": float(np.mean(losses)) if len(losses) > 0 else math.nan}

    def last_point(progress: PyTree) -> PyTree:
        _, (points, _) = progress
        return _last_row(points)

    loop = run_host_loop(
        "play_stream",
        initial_progress,
        advance,
        rounds,
        chunk=chunk_length,
        compute_metrics=measure,
        get_point=last_point,
    )

    state, history = loop.state
    points, losses = jax.device_put(history)
    return state, points, losses


@optimized_for_cpu
def _play_chunk(play_round: Partial, data: PyTree, state: PyTree, indices: Array) -> tuple[PyTree, PyTree]:
    """Play the rounds with these indices. Those beyond the end of the stream leave the state as it is."""
    length = len(jax.tree.leaves(data)[0])

    def play(state: PyTree, t: Array) -> tuple[PyTree, PyTree]:
        row = jax.tree.map(lambda column: column[t], data)
        next_state, record = play_round(state, row)
        return jax.tree.map(functools.partial(jnp.where, t < length), next_state, state), record

    return jax.lax.scan(play, state, indices)


def _last_row(stacked: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: leaf[-1], stacked)


_initial_state = QuickCompileJit(lambda learner, x: learner.init(x), static=())
_play_chunk_quick_compile = QuickCompileJit(_play_chunk, static=())  # compiles quickly
_play_chunk_optimized = AdaptiveEffortJit(_play_chunk)  # runs quickly
