"""The training of a critic, a function that tells two samples apart: alone, or in turns with a generator.

A `Game` has players, the critic first, and a loss for each of them. `train_players` runs it in `minimize`, where the
players take steps of Adam in turn. `Contrast` is the game of a critic alone, on two fixed samples.
"""

from __future__ import annotations

import dataclasses
import itertools
import operator
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike

from ..core.algorithms.solver import Solver, State
from ..core.arrays import inputs, trees
from ..core.arrays._columns import column_names, reorder_columns
from ..core.errors import InputError, RunError, check_count, check_positive, is_traced, warn_user
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.results.result import Quality, Result
from ..core.results.solution import Solution
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running import loop
from ..core.running.options import WatchOptions, check_options

__all__ = [
    "Contrast",
    "CriticDistance",
    "Game",
    "Units",
    "apply_to_rows",
    "check_integer_in_range",
    "draw_row_batches",
    "estimate_mean_difference",
    "issue_warnings",
    "read_sample_matrix",
    "read_two_samples",
    "train_players",
]  # fmt: skip
_ADAM_BETA1 = 0.5  # Adam's β₁. It is small because a player must soon forget what the other one did before.
_STEPS_BETWEEN_VALIDATIONS = 10  # how often the loss is evaluated on the rows that guard against overfitting
_STEPS_BETWEEN_RECORDS = 50  # how often the run records the critic's loss in its history

Players = tuple[PyTree, ...]


class Game(Problem):
    """A problem with one random loss for each of a tuple of players.

    The point `x` of a run holds the arrays of the players, and `rebuild(x)` returns the players themselves.
    `train_players` sets `rebuild`. A run records the loss of the first player, always on the same batch.
    """

    oracles: ClassVar[frozenset[str]] = frozenset({"value", "minibatch"})
    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(value=1)

    rebuild: Callable[[Players], Players] = eqx.field(default=None, kw_only=True)

    def draw(self, key: Array) -> PyTree:
        """Draw all the random quantities that one evaluation of a loss needs.

        This is separate from `loss` because drawing takes long to compile, so it is done once for all turns of a step.
        """
        return key

    def loss(self, player: int, players: Players, drawn: PyTree) -> Float[Array, ""]:
        """Return the loss that the player with this index minimizes, for the random quantities `drawn`."""
        raise NotImplementedError

    def compute_validation_loss(self, players: Players) -> Float[Array, ""] | None:
        """Return a validation loss, scaled so that differences below 1 are chance; or None without validation rows."""
        return None

    def value(self, x: Players) -> Float[Array, ""]:
        """Return the loss of the first player on a fixed batch."""
        return self.loss(0, self.rebuild(x), self.draw(jax.random.key(0)))

    def measure(self, x: Players) -> dict[str, Float[Array, ""]]:
        return {"value": self.value(x)}


class Contrast(Game):
    """The game of a single critic, which maximizes `gain(its values on x, its values on y)`.

    `validation_rows` of both samples guard against overfitting, unless they are None.
    """

    x: Float[np.ndarray, "n d"]
    y: Float[np.ndarray, "m d"]
    gain: Callable[[Array, Array], Array] = eqx.field(static=True)
    batch_size: int = eqx.field(static=True)
    validation_rows: tuple[np.ndarray, ...] | None = None

    def draw(self, key: Array) -> PyTree:
        """Draw a batch of rows from each of the two samples."""
        return draw_row_batches(key, self.batch_size, self.x, self.y)

    def loss(self, player: int, players: Players, drawn: PyTree) -> Float[Array, ""]:
        """Return the negative gain of the critic on the two batches in `drawn`."""
        critic = jax.vmap(players[0])
        x_batch, y_batch = drawn
        return -self.gain(critic(x_batch), critic(y_batch))

    def compute_validation_loss(self, players: Players) -> Float[Array, ""] | None:
        """Return the negative gain on the validation rows, times their number, as in a log likelihood."""
        if self.validation_rows is None:
            return None
        critic = jax.vmap(players[0])
        x_rows, y_rows = self.validation_rows
        return -min(len(x_rows), len(y_rows)) * self.gain(critic(x_rows), critic(y_rows))


class TurnsState(State):
    """The state of `Turns`.

    **Fields:**
    - `moments`: the state of Adam, for each player.
    - `count`: the number of steps so far.
    - `min_validation_loss`: None if the game has no validation rows.
    - `best_players`: the last players whose validation loss was within 1 of `min_validation_loss`, or None likewise.
    """

    moments: tuple[optax.OptState, ...]
    count: Array
    best_players: PyTree
    min_validation_loss: Float[Array, ""] | None


class Turns(Solver):
    """A solver in whose step the players take turns: player i takes `turns[i]` steps of Adam.

    In the second half of the `steps` the learning rate falls linearly to 0.
    """

    needs: ClassVar[frozenset[str]] = frozenset({"minibatch"})
    random: ClassVar[bool] = True

    learning_rate: float
    steps: int
    turns: tuple[int, ...] = eqx.field(static=True)

    def init(self, problem: Problem, x: Players, *, key: Array | None) -> TurnsState:
        """Initialize Adam for each player, such as a critic and a generator. `x` has the weights of each player.

        If the game has validation rows, the initial weights count as the best so far.
        """
        assert isinstance(problem, Game)
        adam_states = tuple(optax.scale_by_adam().init(player) for player in x)
        networks = problem.rebuild(x)  # This turns the arrays of weights back into callable modules.
        best_validation_loss = problem.compute_validation_loss(networks)
        best_weights = None if best_validation_loss is None else x
        return TurnsState(
            x=x,
            calls=Calls(),
            moments=adam_states,
            count=jnp.zeros((), jnp.int32),
            best_players=best_weights,
            min_validation_loss=best_validation_loss,
            batch_value=jnp.zeros((), trees.real_dtype(x)),
        )

    def step(self, problem: Problem, state: TurnsState, *, key: Array | None) -> TurnsState:
        """Train each player (a critic or a generator) in turn by Adam, and validate the result every few steps.

        Player i takes `turns[i]` steps of Adam.
        """
        assert isinstance(problem, Game) and key is not None

        # The learning rate is constant in the first half of the steps, and then falls linearly to 0.
        learning_rate = self.learning_rate * jnp.minimum(1, 2 * (1 - state.count / self.steps))

        weights, adam_moments, batch_loss = self._play_round(problem, state, learning_rate, key)

        count = state.count + 1
        calls = Calls(minibatch=sum(self.turns))

        # Early stopping tracks the least validation loss so far. It keeps the latest weights whose validation loss was
        # nearly that low. Both are None if the game has no validation rows.
        best_players, min_validation_loss = state.best_players, state.min_validation_loss
        if min_validation_loss is not None:
            # Counting from the end makes sure that the last step is validated.
            is_validation_due = (self.steps - count) % _STEPS_BETWEEN_VALIDATIONS == 0
            previous_best = (best_players, min_validation_loss)
            best_players, min_validation_loss = jax.lax.cond(
                is_validation_due, lambda: _validate_and_keep_best(problem, weights, state), lambda: previous_best
            )
            validation_count = is_validation_due.astype(jnp.int32)
            calls += Calls(value=validation_count)

        return TurnsState(
            x=weights,
            calls=state.calls + calls,
            moments=tuple(adam_moments),
            count=count,
            best_players=best_players,
            min_validation_loss=min_validation_loss,
            batch_value=batch_loss,
        )

    def _play_round(
        self, game: Game, state: TurnsState, learning_rate: Array, key: Array
    ) -> tuple[Players, list[optax.OptState], Array]:
        """Let each player i in turn take `turns[i]` steps of Adam, each step on a new random batch.

        Return the weights of all players, their states of Adam, and the sum of their last losses.
        """
        # Draw the batches of all steps at once. Each player gets a consecutive slice of them.
        batches = jax.vmap(game.draw)(jax.random.split(key, sum(self.turns)))
        boundaries = [0, *itertools.accumulate(self.turns)]

        x = state.x
        adam_states = list(state.moments)
        total_loss = 0.0
        for player, (start, end) in enumerate(itertools.pairwise(boundaries)):
            player_batches = jax.tree.map(operator.itemgetter(slice(start, end)), batches)
            x, adam_states[player], loss = _take_turn(
                game, player, x, adam_states[player], learning_rate, player_batches
            )
            total_loss += loss
        return x, adam_states, cast(Array, total_loss)


def _validate_and_keep_best(game: Game, x: Players, state: TurnsState) -> tuple[Players, Array]:
    """Evaluate the validation loss at `x`, and return the players to keep and the lowest validation loss so far.

    The new players are kept unless they are worse than the best ones by more than chance, which is 1.
    """
    loss = game.compute_validation_loss(game.rebuild(x))
    assert loss is not None
    assert state.min_validation_loss is not None
    kept = jax.lax.cond(loss <= state.min_validation_loss + 1, lambda: x, lambda: state.best_players)
    return kept, jnp.fmin(loss, state.min_validation_loss)


def _take_turn(
    game: Game, player: int, x: Players, adam_state: optax.OptState, rate: Array, draws: PyTree
) -> tuple[Players, optax.OptState, Array]:
    """Take one step of Adam for the player with this index on each of the `draws`, while the others stay fixed.

    `x` holds the weights of all players, `adam_state` is this player's state of Adam, and `rate` the learning rate.
    `draws` stacks the random batches. Return the weights of all players, the new state of Adam, and the last loss.
    """

    def all_players(weights: PyTree) -> Players:
        """Return the weights of all players, with those of the moving player replaced."""
        return (*x[:player], weights, *x[player + 1 :])

    def loss(weights: PyTree, drawn: PyTree) -> Array:
        return game.loss(player, game.rebuild(all_players(weights)), drawn)

    def adam_step(carry: tuple[PyTree, optax.OptState], drawn: PyTree) -> tuple[tuple[PyTree, optax.OptState], Array]:
        weights, moments = carry
        value, gradient = jax.value_and_grad(loss)(weights, drawn)
        direction, moments = optax.scale_by_adam(_ADAM_BETA1).update(gradient, moments)
        weights = jax.tree.map(lambda leaf, change: (leaf - rate * change).astype(leaf.dtype), weights, direction)
        return (weights, moments), value

    (weights, adam_state), losses = jax.lax.scan(adam_step, (x[player], adam_state), draws)
    return all_players(weights), adam_state, losses[-1]


def train_players(
    game: Game,
    players: Players,
    learning_rate: float,
    steps: int,
    rng: np.random.Generator,
    options: Mapping[str, Any],
    turns: tuple[int, ...] = (1,),
) -> Solution:
    """Train the players of a game, and return a solution whose `x` holds the trained players.

    In each of the `steps`, player i takes `turns[i]` steps of Adam. `options` go to `minimize`. If the game has
    validation rows, the result holds the last players that did well on them. A run that ends early gives a warning.

    **Raises:** `InputError` for numbers and options that cannot be used; `RunError` if the training diverges.
    """
    check_positive("learning_rate", learning_rate)
    check_integer_in_range("steps", steps, 1, 2**31 - 1)
    check_options(options, WatchOptions, "options")

    # The run optimizes only the arrays of the players, from which `rebuild` restores the modules.
    weights, rebuild = inputs.split_parameters(players, name="networks")
    game = dataclasses.replace(game, rebuild=rebuild)
    solver = Turns(float(learning_rate), int(steps), turns)
    seed = int(rng.integers(2**31))
    run = loop.run(game, weights, solver, steps=steps, stop=None, every=_STEPS_BETWEEN_RECORDS, key=seed, **options)

    # A game has no test of convergence, so a complete run ends at its step limit.
    if run.status.ending is Ending.DIVERGED:
        raise RunError(f"the training {run.status}: a loss is not finite. Try a learning_rate below {learning_rate:g}")
    if run.status.ending is not Ending.STEP_LIMIT:
        warn_user(
            f"steps: the training ended after {int(run.steps)} of {steps}: {run.status.name}. {run.status.advice}"
        )

    trained = run.x if run.state.best_players is None else run.state.best_players
    return dataclasses.replace(run, x=rebuild(trained))


def draw_row_batches(key: Array, size: int, *samples: Array | np.ndarray) -> tuple[Array | np.ndarray, ...]:
    """Draw `size` rows of each sample with replacement. A sample with no more rows than that is returned whole."""
    random_integers = jax.random.bits(key, (len(samples), size), jnp.uint32)
    return tuple(
        rows if len(rows) <= size else jnp.asarray(rows)[integers % len(rows)]
        for rows, integers in zip(samples, random_integers, strict=True)
    )


@eqx.filter_jit
def apply_to_rows(function: Callable[..., Array], *rows: Array | np.ndarray) -> Array:
    """Apply a function of one row to every row, in a compiled call."""
    return jax.vmap(function)(*rows)


@dataclasses.dataclass(frozen=True)
class CriticDistance(Result):
    """By how much a critic's mean differs between two samples.

    **Fields:** `value`, on rows that the critic has not seen, and its standard `error`: for equal distributions it is 0
    on average, and so may be negative. `training`: the same on the rows that it was trained on, which overstates. `x`
    is the value too; `status` is that of the training, and `success` is false if there are `warnings`.
    """

    value: float
    error: float
    training: float
    status: Status = dataclasses.field(
        default_factory=lambda: Status(Ending.CONVERGED, 0, NO_STOPPING_RULE, solver="the closed form"),
        repr=False,
        compare=False,
    )
    warnings: tuple[str, ...] = ()

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("gan-generalization",)

    @property
    def x(self) -> float:
        """The distance."""
        return self.value

    @property
    def success(self) -> bool:
        return self.status.ending not in (Ending.INTERRUPTED, Ending.BUDGET) and not self.warnings

    @property
    def quality(self) -> Quality:
        """The distance, compared with what equal distributions seldom exceed."""
        return Quality("distance", self.value, 2 * self.error, "by chance up to", higher_is_better=True)

    def __format__(self, spec: str) -> str:
        return format(
            f"{self.value:.3g} ± {self.error:.2g} on held-out rows ({self.training:.3g} on those trained on)", spec
        )

    def __str__(self) -> str:
        return self.summary(f"{self}")


def issue_warnings(*messages: str) -> tuple[str, ...]:
    """Issue each sentence as a warning, and return the sentences so that a result can keep them."""
    for sentence in messages:
        warn_user(sentence)
    return messages


def estimate_mean_difference(first: ArrayLike, second: ArrayLike) -> tuple[float, float]:
    """Return the difference of the means of two independent samples of numbers, and its standard error."""
    first = np.asarray(first, np.float64)
    second = np.asarray(second, np.float64)
    variance = first.var(ddof=1) / len(first) + second.var(ddof=1) / len(second)
    return float(first.mean() - second.mean()), float(np.sqrt(variance))


class Units(eqx.Module):
    """The standardization (x − center) / spread, which makes a critic's training independent of the user's units."""

    center: np.ndarray
    spread: np.ndarray

    @staticmethod
    def from_rows(rows: np.ndarray, *, by_column: bool = False) -> Units:
        """Return the standardization by the mean and the standard deviation of these rows.

        With `by_column`, each column has its own spread. Otherwise all share the root of their mean variance. A spread
        of 0 is replaced by 1.
        """
        is_varying = np.ptp(rows, axis=0) > 0
        variances = np.where(is_varying, rows.var(axis=0, dtype=np.float64), 0)
        spread = np.sqrt(variances if by_column else variances.mean())
        center = rows.mean(axis=0, dtype=np.float64)
        return Units(center.astype(rows.dtype), np.where(spread > 0, spread, 1).astype(rows.dtype))

    @staticmethod
    def from_rows_with_shared_scale(rows: np.ndarray) -> Units:
        """Return a standardization with one spread for all columns, as suits pixels, except for very narrow columns.

        A column whose range is below twice the common spread would be overlooked, so it gets a spread of its own.
        """
        common = Units.from_rows(rows)
        ranges = np.ptp(rows, axis=0)
        is_narrow = (ranges > 0) & (ranges < 2 * common.spread)
        # A spread of at least a sixth of the range keeps rare values from becoming huge.
        column_spreads = np.maximum(Units.from_rows(rows, by_column=True).spread, ranges / 6)
        return Units(common.center, np.where(is_narrow, column_spreads, common.spread))

    def __call__(self, rows: np.ndarray) -> np.ndarray:
        return (rows - self.center) / self.spread


def read_sample_matrix(
    name: str, sample: ArrayLike, min_rows: int = 1, num_columns: int | None = None, as_float64: bool = False
) -> Float[np.ndarray, "n d"]:
    """Convert an array of shape (n, ...) to a matrix with n flattened rows.

    **Arguments:**
    - `name`: the name of the user's argument, for error messages.
    - `sample`: the array, with one observation for each index of its first axis.
    - `min_rows`: the smallest allowed n.
    - `num_columns`: the required size of each row, or None for any size.
    - `as_float64`: whether to convert the numbers to float64.

    **Raises:** `InputError` if the array is traced, is not finite, or has the wrong shape.
    """
    if is_traced(sample):
        raise InputError(name, got="a traced array", expected="samples outside jit")

    expected = f"an array of at least {min_rows} samples along its first axis"
    if num_columns is not None:
        expected += f", each of {num_columns} numbers"
    convert = inputs.as_float64 if as_float64 else inputs.as_floats
    array = np.asarray(convert(name, sample, expected))
    has_enough_rows = array.ndim > 0 and len(array) >= min_rows
    if not has_enough_rows or (num_columns is not None and array[0].size != num_columns):
        raise InputError(name, got=trees.describe_array(array), expected=expected)

    dtype = float if as_float64 else trees.real_dtype(array)
    return array.reshape(len(array), -1).astype(dtype, copy=False)


def read_two_samples(min_rows: int, as_float64: bool = False, **samples: ArrayLike) -> tuple[np.ndarray, np.ndarray]:
    """Return two samples as matrices with the same columns and dtype, each of at least `min_rows` rows.

    The samples are passed as keywords, whose names appear in the messages. If both are tables, the columns of the
    second are put in the order of the first. With `as_float64` the matrices are of float64.
    """
    (first_name, first), (second_name, second) = samples.items()
    x = read_sample_matrix(first_name, first, min_rows, as_float64=as_float64)
    second = reorder_columns(second_name, second, column_names(first))
    y = read_sample_matrix(second_name, second, min_rows, num_columns=x.shape[1], as_float64=as_float64)
    dtype = np.result_type(x, y)
    return x.astype(dtype, copy=False), y.astype(dtype, copy=False)


def check_integer_in_range(name: str, value: int, minimum: int = 1, maximum: int = 100_000) -> int:
    """Return `value` as an int, or raise an `InputError` unless it is an integer from `minimum` to `maximum`."""
    check_count(name, value, minimum)
    if value > maximum:
        raise InputError(name, got=value, expected=f"at most {maximum:,}")
    return int(value)
