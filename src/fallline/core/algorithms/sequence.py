"""`sequence`: several solvers one after the other, as one solver.

Examples are Sinkhorn, then Newton, or a global search, then local refinement. Each stage starts at the point where the
one before ended, in the same compiled loop.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Int, PyTree

from ..arrays import trees
from ..errors import InputError, check_count
from ..objectives.problem import Problem
from ..results.calls import Calls
from ..running.chunk import evaluate_metrics, init_rule_state
from ..running.stopping import RunObservation, StoppingRule
from .solver import Solver, State, init_solver_state

__all__ = ["sequence"]

_NEXT_STAGE_SALT = 0x656E74  # folded into a step's key to get the key with which the next stage starts


class _Steps(StoppingRule):
    """Met after `steps` steps."""

    steps: PyTree

    def init(self) -> PyTree:
        return np.int32(0)

    def __call__(self, seen: RunObservation, memory: PyTree) -> tuple[Array, PyTree]:
        return memory + 1 >= self.steps, memory + 1


class SequenceState(State):
    """The state of solvers that run one after the other.

    `stage` is the index of the current stage. `inner` has each stage's own state without `x` and `calls`, and zeros
    for the stages that have not started. `rule_states` has the state of each stage's stopping rule.
    """

    stage: Int[Array, ""]
    inner: tuple[PyTree, ...]
    rule_states: tuple[PyTree, ...]

    @property
    def has_given_up(self) -> Array | bool:
        """Whether the last stage has given up."""
        return self.inner[-1].has_given_up


class Sequence(Solver):
    """The solver that `sequence` returns."""

    stages: tuple[Solver, ...]
    stage_rules: tuple[StoppingRule | None, ...]

    @property
    def needs(self) -> frozenset[str]:  # type: ignore[override]
        return frozenset().union(*(stage.needs for stage in self.stages))

    @property
    def random(self) -> bool:  # type: ignore[override]
        return any(stage.random for stage in self.stages)

    @property
    def name(self) -> str:
        return ", then ".join(stage.name for stage in self.stages)

    def _algorithm_ids(self) -> tuple[str, ...]:
        return tuple(id_ for stage in self.stages for id_ in stage._algorithm_ids())

    def stopping(self) -> StoppingRule | None:
        return self.stages[-1].stopping()

    def check(self, problem: Problem, x: PyTree) -> None:
        self.stages[0].check(problem, x)

    def cause(self, problem: Problem, state: SequenceState, *, key: Array | None) -> str:
        i = int(state.stage)
        return self.stages[i].cause(problem, _stage_state(state, i), key=key)

    def may_pause(self, state: SequenceState) -> bool:
        return any(stage.may_pause(_stage_state(state, i)) for i, stage in enumerate(self.stages))

    def is_paused(self, problem: Problem, state: SequenceState, *, key: Array | None) -> Array:
        def branch_for(i: int) -> Callable[[SequenceState], Array]:
            return lambda state: jnp.asarray(self.stages[i].is_paused(problem, _stage_state(state, i), key=key))

        return jax.lax.switch(state.stage, [branch_for(i) for i in range(len(self.stages))], state)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> SequenceState:
        """Initialize the solver of the first stage, and give the later stages placeholder states.

        The placeholders are filled with zeros. They are needed because a compiled loop requires fixed shapes.
        """

        def placeholder_state(solver: Solver) -> PyTree:
            shapes = jax.eval_shape(lambda x: init_solver_state(solver, problem, x, key), x)
            return jax.tree.map(_zeros_like, shapes)

        first_state = init_solver_state(self.stages[0], problem, x, key)
        later_states = [placeholder_state(solver) for solver in self.stages[1:]]

        # The structure of the call counters is fixed too. So add a counter at 0 for each oracle, such as "hvp", that a
        # later stage will call.
        zero_counts = {oracle: 0 for later in later_states for oracle in later.calls.counts}
        calls = first_state.calls + Calls(**zero_counts)

        # All stages share the point and the counts, so these fields are removed from the stages' own states.
        stage_states = tuple(dataclasses.replace(state, x=None, calls=None) for state in (first_state, *later_states))

        rule_states = tuple(
            () if rule is None else init_rule_state(rule, trees.real_dtype(x)) for rule in self.stage_rules
        )

        state = SequenceState(
            x=first_state.x, calls=calls, stage=jnp.int32(0), inner=stage_states, rule_states=rule_states
        )

        return self._copy_stage_metrics(state, first_state, is_done=False)

    def step(self, problem: Problem, state: SequenceState, *, key: Array | None) -> SequenceState:
        def branch_for(i: int) -> Callable[[SequenceState], SequenceState]:
            return lambda state: trees.cast_like(self._step_stage(problem, state, i, key), state)

        return jax.lax.switch(state.stage, [branch_for(i) for i in range(len(self.stages))], state)

    def _step_stage(self, problem: Problem, state: SequenceState, i: int, key: Array | None) -> SequenceState:
        """Take one step of stage `i`. If the step ends the stage, start the next stage at the point reached."""
        new_stage_state = self.stages[i].step(problem, _stage_state(state, i), key=key)

        new_state, has_stage_ended = self._store_and_test_step(problem, state, i, new_stage_state)

        is_last_stage = i == len(self.stages) - 1
        if is_last_stage:
            return self._copy_stage_metrics(new_state, new_stage_state, is_done=has_stage_ended)

        state_with_metrics = self._copy_stage_metrics(new_state, new_stage_state, is_done=False)
        next_key = None if key is None else jax.random.fold_in(key, _NEXT_STAGE_SALT)

        def start_next_stage(current: SequenceState) -> SequenceState:
            return self._start_stage(problem, current, i + 1, next_key)

        # Both branches of `cond` must return the same types.
        return jax.lax.cond(
            has_stage_ended, start_next_stage, lambda current: current, _without_weak_types(state_with_metrics)
        )

    def _store_and_test_step(
        self, problem: Problem, state: SequenceState, i: int, solver_state: State
    ) -> tuple[SequenceState, Array]:
        """Store the new `solver_state` of stage `i`. Return the sequence's new state, and whether the stage ends."""
        has_ended, new_rule_state, test_calls = self._test_stage(problem, solver_state, i, state.rule_states[i])

        with_new_rule_state = dataclasses.replace(
            state, rule_states=_replace_item(state.rule_states, i, new_rule_state)
        )
        with_test_calls = dataclasses.replace(solver_state, calls=solver_state.calls + test_calls)
        return _with_stage_state(with_new_rule_state, i, with_test_calls), has_ended

    def _start_stage(self, problem: Problem, state: SequenceState, i: int, key: Array | None) -> SequenceState:
        """Initialize the solver of stage `i` at the current point, and make this stage the active stage."""
        initial = init_solver_state(self.stages[i], problem, state.x, key)
        stage_state = dataclasses.replace(initial, calls=state.calls + initial.calls)
        started = dataclasses.replace(_with_stage_state(state, i, stage_state), stage=jnp.int32(i))
        return trees.cast_like(self._copy_stage_metrics(started, initial, is_done=False), state)

    def _test_stage(self, problem: Problem, state: State, i: int, rule_state: PyTree) -> tuple[Array, PyTree, Calls]:
        """Test whether stage `i` has ended, by its solver's flag `done` or by its stopping rule.

        Return the result of the test, the rule's new state, and the oracle calls that the test has made.
        """
        is_done = jnp.bool_(False) if state.done is None else state.done
        rule = self.stage_rules[i]
        if rule is None:
            return is_done, rule_state, Calls()

        # Evaluate the metrics only if the rule reads them, since they may cost oracle calls.
        metrics: dict[str, Array] = {}
        calls = Calls()
        if rule.needs:
            metrics, calls = evaluate_metrics(problem, state, trees.real_dtype(state.x))

        # The rule of a stage cannot use the clock, so the time is a dummy.
        observation = RunObservation(
            measures=metrics,
            lower_bound=problem.lower_bound,
            calls=state.calls,
            solver_calls=state.calls,
            prices=problem.prices,
            seconds=jnp.float32(0),
        )
        is_met, new_rule_state = rule(observation, rule_state)
        return is_done | is_met, trees.cast_like(new_rule_state, rule_state), calls

    def _copy_stage_metrics(self, state: SequenceState, stage_state: State, is_done: Array | bool) -> SequenceState:
        """Copy the current stage's value, gradient norm and minibatch value to the state of the sequence.

        A field that any stage lacks is None, since the structure of the state must not change between stages.
        """
        fields: dict[str, Array | None] = {}
        for name in ("value", "gradient_norm", "batch_value"):
            is_in_all_stages = all(getattr(other, name) is not None for other in state.inner)
            fields[name] = getattr(stage_state, name) if is_in_all_stages else None

        last_stage_can_end = self.stage_rules[-1] is not None or state.inner[-1].done is not None
        fields["done"] = jnp.asarray(is_done) if last_stage_can_end else None
        return dataclasses.replace(state, **fields)


def _stage_state(state: SequenceState, i: int) -> State:
    """Return the state of stage `i` in the form that its solver expects."""
    return dataclasses.replace(state.inner[i], x=state.x, calls=state.calls)


def _with_stage_state(state: SequenceState, i: int, stage_state: State) -> SequenceState:
    """Store the state that stage `i` has returned. Its point and its calls become those of the sequence."""
    inner = _replace_item(state.inner, i, dataclasses.replace(stage_state, x=None, calls=None))
    return dataclasses.replace(state, x=stage_state.x, calls=stage_state.calls, inner=inner)


def _replace_item(items: tuple[PyTree, ...], i: int, item: PyTree) -> tuple[PyTree, ...]:
    return (*items[:i], item, *items[i + 1 :])


def _zeros_like(leaf: jax.ShapeDtypeStruct) -> Array:
    if trees.is_random_key(leaf):
        return jnp.broadcast_to(jax.random.key(0), leaf.shape)
    return jnp.zeros(leaf.shape, leaf.dtype)


def sequence(*stages: Solver | tuple[Solver, int | StoppingRule | None]) -> Sequence:
    """Solvers one after the other, as one solver.

    **Arguments:** `stages` — pairs `(solver, until)`, where `until` is a number of steps or a stopping rule. A stage
    also ends by the solver's own test. The next one starts at its last point. The last stage may be a solver alone.

    A rule on the value or the gradient costs one more oracle call at each step if the solver does not compute them.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for fewer than two stages, for anything but such pairs, and for a time limit.

    **Example:** 200 steps of Adam, then L-BFGS, on Rosenbrock's function.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import optax
    >>> import fallline as fl
    >>> loss = lambda x: 100 * (x[1] - x[0] ** 2) ** 2 + (1 - x[0]) ** 2
    >>> solver = fl.sequence((fl.optimizer(optax.adam, learning_rate=0.01), 200), fl.optimizer(optax.lbfgs))
    >>> print(fl.minimize(loss, jnp.zeros(2), solver).x.round(2))
    [1. 1.]
    ```
    """
    if len(stages) < 2:
        raise InputError("stages", got=f"{len(stages)}", expected="at least two: (solver, until), …, solver")
    parsed = [_parse_stage(stage, is_last=i == len(stages) - 1) for i, stage in enumerate(stages)]
    solvers, rules = zip(*parsed, strict=True)
    return Sequence(solvers, rules)


def _parse_stage(stage: object, *, is_last: bool) -> tuple[Solver, StoppingRule | None]:
    """Check one argument of `sequence`, and return its solver and the rule that ends the stage, if there is one.

    A stage is a pair (solver, until), where `until` is a number of steps or a stopping rule, or else a solver alone.
    """
    if isinstance(stage, tuple) and len(stage) == 2:
        solver, until = stage
    else:
        solver, until = stage, None
    if not isinstance(solver, Solver):
        raise InputError(
            "stages", got=repr(stage), expected="pairs (solver, until); wrap Optax optimizers in optimizer(...)"
        )

    if until is None:
        # The last stage needs no `until`, since it ends with the run.
        if not is_last and _needs_stopping_rule(solver):
            expected = "(solver, until), with a number of steps or a stopping rule"
            raise InputError("stages", got=f"{solver.name} without an end", expected=expected)
        return solver, None

    if isinstance(until, StoppingRule):
        is_time_limit = "seconds" in until.needs
        if is_time_limit:
            raise InputError("stages", got=until.describe(), expected="a rule without a clock")
        return solver, until

    check_count("until", until, 1)
    return solver, _Steps(until)


def _needs_stopping_rule(solver: Solver) -> bool:
    """Tell whether a solver relies on a stopping rule. A solver with a built-in test declares no default rule."""
    default_rule = solver.stopping()
    return default_rule is not None


def _without_weak_types(state: SequenceState) -> SequenceState:
    """Cast each leaf to its own dtype, which removes JAX's weak types."""
    return trees.cast_like(state, state)
