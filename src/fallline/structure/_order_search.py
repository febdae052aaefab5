"""Local searches for the topological order of a DAG's variables that has the lowest loss."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from ..core.running._host_loop import run_host_loop
from .cycles import acyclicity_gradient, admissible_edges, topological_order
from .order import Move, Order, OrderLoss
from .scores import RegressionScore

__all__ = ["MOVE_KINDS", "Score", "search_by_insertions", "search_by_swaps"]

Score = OrderLoss | RegressionScore

MOVE_KINDS = ("swap", "after", "before")


class _Placing(NamedTuple):
    """The state of `search_by_insertions`.

    `unvisited` and `has_moved` refer to the current sweep. `generator` shuffles the variables for each sweep.
    """

    order: Order
    unvisited: Order
    has_moved: bool
    generator: np.random.Generator


def search_by_insertions(score: Score, order: Order, rng: np.random.Generator) -> Order:
    """Improve an order of the variables by moving each in turn to its best position, and return the final order.

    Each sweep visits all variables in a random sequence. The search ends after a sweep that has moved none. A move must
    lower the loss by more than the relative tolerance `score.rounding`.
    """

    def move_next_variable(state: _Placing, _step: int) -> _Placing:
        """Reinsert one variable where the loss is lowest. Begin a new sweep if the last one is complete."""
        if len(state.unvisited) == 0:
            generator = state.generator
            state = state._replace(unvisited=generator.permutation(len(order)), has_moved=False)
        variable = state.unvisited[0]

        loss_by_position = score.places(state.order, variable)
        current_position = state.order.tolist().index(variable)
        current_loss = loss_by_position[current_position]
        best_position = np.argmin(loss_by_position)
        if loss_by_position[best_position] < current_loss - score.rounding * abs(current_loss):
            others = state.order[state.order != variable]
            state = state._replace(order=np.insert(others, best_position, variable), has_moved=True)
        return state._replace(unvisited=state.unvisited[1:])

    def is_done(state: _Placing) -> bool:
        return len(state.unvisited) == 0 and not state.has_moved

    # The initial state looks like the end of a sweep that moved something, so that a first sweep begins.
    no_variables = np.empty(0, order.dtype)
    initial_state = _Placing(order=order, unvisited=no_variables, has_moved=True, generator=rng)

    loop = run_host_loop(
        "notears_topo: initial order",
        initial_state,
        move_next_variable,
        steps=None,
        is_done=is_done,
        get_point=lambda state: state.order,
    )
    return loop.state.order


class _Swapping(NamedTuple):
    """The state of `search_by_swaps`."""

    order: Order
    loss: float
    steps: int
    large_searches_left: int


def search_by_swaps(
    score: Score, order: Order, *, move_kind: str, acyclicity: str, small: int, large: int, large_searches: int
) -> tuple[Order, list[float]]:
    """Run TOPO (Deng et al. 2023): reorder pairs of variables for as long as the loss falls.

    Each step ranks the pairs, and tries three things in turn until one lowers the loss:
    1. a small search among the top-ranked pairs,
    2. a large search among further pairs, if any large searches are left,
    3. a reordering that makes room for one more edge, the one with the largest gradient that closes no cycle.

    **Arguments:**
    - `move_kind`: the name of the rule by which the order is changed, so that a pair of variables is reversed.
    - `acyclicity`: the name of the acyclicity function whose gradient ranks the pairs.
    - `small`: the number of top-ranked pairs that each step tries first.
    - `large`: the number of pairs that a step tries if the first pairs fail.
    - `large_searches`: the number of steps that may try `large` pairs.

    **Returns:** the final order, and the loss at the start and after each step.
    """

    def take_step(state: _Swapping, step: int) -> _Swapping:
        """Return the state with a better order, or the same state if none is found."""
        small_search_size = small
        large_search_size = large
        candidates = _rank_moves(score, state.order, move_kind, acyclicity, count=large_search_size)
        top_candidates = candidates[:small_search_size]
        further_candidates = candidates[small_search_size:]
        large_searches_left = state.large_searches_left

        better_order = _try_moves(score, state.order, top_candidates, state.loss)
        if better_order is None and large_searches_left > 0:
            large_searches_left -= 1
            better_order = _try_moves(score, state.order, further_candidates, state.loss)
        if better_order is None:
            better_order = _try_steepest_edge(score, state.order, state.loss)

        # Returning the same state ends the loop.
        if better_order is None:
            return state
        return _Swapping(
            order=better_order, loss=score.loss(better_order), steps=step, large_searches_left=large_searches_left
        )

    initial_state = _Swapping(order=order, loss=score.loss(order), steps=0, large_searches_left=large_searches)

    # The host loop adds progress, time limits and checkpoints, and records the loss of each step. It stops when `count`
    # has not changed.
    loop = run_host_loop(
        "notears_topo",
        initial_state,
        take_step,
        steps=None,
        count=lambda state: state.steps,
        compute_metrics=lambda state: {"value": state.loss},
        get_point=lambda state: state.order,
    )
    return loop.state.order, loop.history["value"].tolist()


def _rank_moves(score: Score, order: Order, move_kind: str, acyclicity: str, count: int) -> list[Move]:
    """List the moves of the `count` pairs of variables that are joined by the weakest paths, the weakest first.

    The gradient of the acyclicity function at a backward edge measures the forward paths between its two variables.
    """
    magnitudes = np.abs(score.weights(order))[np.ix_(order, order)]
    earlier, later = np.triu_indices(len(order), 1)
    path_strengths = acyclicity_gradient(magnitudes, acyclicity)[later, earlier]
    weakest_pairs = np.argsort(path_strengths, kind="stable")[:count]
    return [_make_move(move_kind, int(earlier[pair]), int(later[pair])) for pair in weakest_pairs]


def _make_move(move_kind: str, earlier: int, later: int) -> Move:
    """Build the move that reverses the order of the variables at the positions `earlier` and `later`."""
    between = range(earlier + 1, later)
    if move_kind == "swap":
        positions = [later, *between, earlier]
    elif move_kind == "after":
        positions = [*between, later, earlier]
    else:
        positions = [later, earlier, *between]
    return Move(first=earlier, old_positions=np.array(positions))


def _try_steepest_edge(score: Score, order: Order, loss: float) -> Order | None:
    """Reorder the variables to admit the edge with the largest gradient, among those that close no cycle.

    Return None if that does not lower `loss`, as at a KKT point.
    """
    adjacency = score.weights(order) != 0
    gradients = np.where(admissible_edges(adjacency, order), score.slopes(order), 0)
    if np.max(gradients) > 0:
        steepest_edge = np.unravel_index(np.argmax(gradients), gradients.shape)
        adjacency[steepest_edge] = True

    new_order = topological_order(adjacency)
    if new_order is not None and score.loss(new_order) < loss - score.rounding * abs(loss):
        return new_order
    return None


def _try_moves(score: Score, order: Order, moves: Sequence[Move], loss: float) -> Order | None:
    """Evaluate the moves in batches, until a batch has some that lower `loss`, and apply those. Else return None."""
    batch_size = score.batch or max(len(moves), 1)
    for start in range(0, len(moves), batch_size):
        batch = moves[start : start + batch_size]
        changes = score.changes(order, batch)
        improving_moves = [batch[k] for k in np.argsort(changes) if changes[k] < -score.rounding * abs(loss)]
        if improving_moves:
            return _apply_disjoint_moves(order, improving_moves)
    return None


def _apply_disjoint_moves(order: Order, moves: Iterable[Move]) -> Order:
    """Apply the moves in turn, but skip each one whose interval overlaps that of a move already applied."""
    new_order = order.copy()
    is_changed = np.zeros(len(order), bool)
    for first, positions in moves:
        interval = slice(first, first + len(positions))
        if not np.any(is_changed[interval]):
            new_order[interval] = order[positions]
            is_changed[interval] = True
    return new_order
