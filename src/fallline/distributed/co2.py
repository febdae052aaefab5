"""CO2: local steps whose mean is applied one round late, so that it can be sent while the next ones are computed.

    worker i:   from x_t, τ steps of any optimizer lead to y_i;  Δ_t⁽ⁱ⁾ = (x_t − y_i) / γ_t
    meanwhile:  the workers form the mean Δ_{t−1} of the round before
    all:        m ← clip(β m + Δ_{t−1} / Λ_t, −φ, φ);   x_{t+1} = x_t − α γ_t m

The penalty Λ_t = 1 + ‖x_t − x_{t−1}‖ / C_t weakens a direction that was found far from where it is applied; C_t is a
running mean of these gaps.

With a `codec` there is no outer momentum. Each worker keeps its own model y_i, and sends a compressed difference:

    worker i:   τ steps on y_i, while the workers form the mean q̄ of their last messages q_i
    all:        x ← x + w q̄;   y_i ← y_i + w q̄ − q_i;   q_i ← codec(λ (y_i − x))

What a worker has not sent stays in its model, which is the error feedback. The result is the mean of the y_i. The
weight w is 1 and the gain λ is 1/2, which keeps the late messages stable. A `TopK` of at most an eighth is sent in a
compact form, with w = 1.15 and λ = 1.6: the position and the sign of the largest entry in each of k groups.

| paper | here              |
|-------|-------------------|
| γ     | `step_size`       |
| τ     | `local_steps`     |
| α     | `outer_step_size` |
| β     | `momentum`        |
| Λ     | `penalty`         |
| φ     | `clip`            |

Source: W. Sun, Z. Qin, W. Sun, S. Li, D. Li, X. Shen, Y. Qiao and Y. Zhong, *CO2: Efficient Distributed Training with
Full Communication-Computation Overlap*, ICLR 2024 (arXiv 2401.16265), Algorithm 1. The form with a codec draws on the
abstracts or summaries of four papers: *DiLoCo* (arXiv 2311.08105) for local steps of AdamW; *Streaming DiLoCo*
(2501.18512) for quantized changes that travel during training; *Eager Updates* (2502.12996) for a worker's own change
in the place of the late mean; and *SparseLoCo* (2508.15706) for quantized top-k with error feedback instead of outer
momentum.

Guarantee: for smooth losses, gradients of bounded variance, G workers and no clip, the mean of E‖∇f‖² over T rounds is
O(1/√(GTτ) + Gτ/T).

Departures: by default a worker begins not at x_t but at its estimate of x_{t+1}, the outer step with its own Δ_{t−1}
for the mean, and measures Δ_t from there. This `lookahead` sends nothing more; the guarantee is for runs without it,
and without a codec. The formula for Λ is a reconstruction that was not checked against the paper. The authors' code
divides by a constant, which is a choice here too, and its clip has no effect. Every device keeps the whole outer state;
`compat.ddp.CO2` shards it as the model's optimizer does.

Use it where sending a model takes about as long as the local steps; it saves at most half of the time of a round.
Without the lookahead two rounds find the same correction, which costs stability: where the local steps go the fraction
h of the way to the minimum of a quadratic, it takes α h / Λ < 1 − β. With it, α h / Λ < 1 is enough. The penalty is
about 2. So it keeps the defaults stable, and slows a run that is stable without it, which more momentum makes up for.
Where one round nearly solves the problem, that momentum makes the model oscillate for longer; less is then faster.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Literal, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, ArrayLike, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import (
    InputError,
    check_choice,
    check_count,
    check_flag,
    check_fraction,
    check_positive,
)
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.tracing._cpu_rewrites import optimized_for_cpu
from ..parts._paper import check_paper
from ..parts.tuning.tuned import Default, TunedState, are_defaults
from ._measured_round import tune_network_step_size
from ._numerics.change_encoding import choose_encoding
from .cluster.sharded import Sharded
from .codecs import Codec, Plain
from .protocol.client import check_optimizer, check_step_size, evaluate_schedule, run_optimizer_steps
from .protocol.method import DEFAULT_STEP_SIZE, Answer, Method, choose_tunable_settings
from .serverless.replicas import describe_nonfinite_workers, stack_copies

__all__ = ["CO2", "co2"]


class _RoundInputs(NamedTuple):
    """What all workers need for the local steps of a round."""

    x: PyTree  # the common model
    step_size: PyTree
    steps: int
    key: Array | None


def _map_over_workers(
    problem: Sharded,
    train_worker: Callable[[Array, PyTree, PyTree, PyTree, PyTree], tuple[PyTree, PyTree]],
    worker_inputs: PyTree,
    optimizer_states: PyTree,
    shared: PyTree,
) -> tuple[PyTree, PyTree]:
    """Call `train_worker(number, data, worker_input, optimizer_state, shared)` for each worker, on its own device.

    `worker_inputs` and `optimizer_states` have a row for each worker. Each call returns a result and a new optimizer
    state. Return both of these, stacked by worker.
    """
    workers = problem.workers

    # `map_with_memory` calls this for each worker, and treats the optimizer state as the worker's memory.
    def train_one(worker_arguments: PyTree, optimizer_state: PyTree, shared: PyTree) -> tuple[PyTree, PyTree]:
        number, data, worker_input = worker_arguments
        return train_worker(number, data, worker_input, optimizer_state, shared)

    # `run_on_devices` expects a pair (results by worker, results common to all devices). There are no common ones.
    def train_on_device(inputs_of_device: PyTree, shared: PyTree) -> tuple[PyTree, None]:
        local_data, local_optimizer_states, local_inputs = inputs_of_device
        arguments_by_worker = workers.local_worker_ids(), local_data, local_inputs
        return workers.map_with_memory(train_one, arguments_by_worker, local_optimizer_states, shared), None

    inputs_of_all_workers = problem.data, optimizer_states, worker_inputs
    results_and_states, _ = workers.run_on_devices(train_on_device)(inputs_of_all_workers, shared)
    return results_and_states


class _DefaultPenalty(str):
    """The default penalty, which can be told from the same word given by the user."""


GAP_SMOOTHING = 0.9  # the weight of the past in the running mean C
DEFAULT_MOMENTUM = Default(0.5)  # the authors'; with a penalty of 2, a steady run then moves as far as local SGD
DEFAULT_PENALTY = _DefaultPenalty("norm")
# The adaptive penalty keeps more momentum stable. With 0.8, long steps of AdamW end at a higher loss than with 0.5.
_MOMENTUM_WITH_PENALTY = Default(0.7)
_MOMENTUM_WITHOUT_LOOKAHEAD = 0.3  # more is then often unstable
_UNCOMPRESSED_LOCAL_STEPS = 10  # a tenth of the bytes of an all-reduce in every step

# The trials that choose a step size mix the workers' rows. Local steps on skewed data tolerate less than they find.
_MAX_TUNED_STEP_SIZE = 0.2

_NumberOrSchedule = ArrayLike | Callable[[Array], ArrayLike]
_OptimizerFactory = Callable[..., optax.GradientTransformation]


class Outer(NamedTuple):
    """The state of the outer step: the momentum m, the last gap, and the running mean C of the gaps.

    A gap is the size of an outer step: its norm, or the magnitude of each coordinate.
    """

    momentum: Float[Array, " d"]
    gap: Array
    usual_gap: Array


class CO2State(State):
    """The state after a round. `pending` has the Δ that each worker is about to send."""

    rounds: Int[Array, ""]
    pending: Float[Array, "workers d"]
    optimizer_states: PyTree
    outer: Outer


class _CodecState(State):
    """The state after a round with a codec. `pending` has each worker's y_i − x, and `messages` its payload for q_i."""

    rounds: Int[Array, ""]
    pending: Float[Array, "workers d"]
    optimizer_states: PyTree
    messages: PyTree


class CO2(Method):
    """The solver that `co2` makes, whose docstring describes the fields.

    A round has three parts: `compute` takes the local steps, `exchange` forms the mean change of the round before, and
    `apply` takes the outer step. The first two are independent, so they can overlap. A `Round` with `Delays` could not
    do that, since its exchange waits for the workers even if the payloads are old.
    """

    step_size: _NumberOrSchedule | None
    local_steps: int
    outer_step_size: float
    momentum: float
    clip: float
    constant_penalty: float  # Λ, where `penalty` is None
    penalty: str | None = eqx.field(static=True)
    overlap: bool = eqx.field(static=True)
    optimizer: _OptimizerFactory = eqx.field(static=True)
    lookahead: bool = eqx.field(static=True, default=True)

    def _algorithm_ids(self) -> tuple[str, ...]:
        if not self.overlap:
            return ("local-sgd",)
        return ("co2-lookahead",) if self.lookahead else ("co2",)

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        """Choose the step size by short trials, if the user gave none and the model is a wide network."""
        return tune_network_step_size(self, problem, x, _MAX_TUNED_STEP_SIZE)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> CO2State:
        """Start all workers at `x`, with a new optimizer each and nothing to send."""
        assert isinstance(problem, Sharded)
        zeros = jnp.zeros_like(trees.flatten(x))
        optimizer_states = self.optimizer(evaluate_schedule(self.step_size, 0)).init(x)
        pending, optimizer_states = _copy_to_workers(problem, (zeros, optimizer_states))
        outer = Outer(momentum=zeros, gap=self._measure_outer_step(zeros), usual_gap=self._measure_outer_step(zeros))
        return CO2State(
            x=x,
            calls=counts_as_int32(Calls()),
            rounds=jnp.int32(0),
            pending=pending,
            optimizer_states=optimizer_states,
            outer=outer,
        )

    def step(self, problem: Problem, state: CO2State, *, key: Array | None) -> CO2State:
        """Take a round of local steps, and apply the mean of the round before, or without overlap that of this one."""
        assert isinstance(problem, Sharded)
        computed = self.compute(problem, state, key)
        mean = self.exchange(problem, state if self.overlap else computed)
        return self.apply(computed, mean)

    @eqx.filter_jit
    @optimized_for_cpu
    def compute(self, problem: Sharded, state: CO2State, key: Array | None) -> CO2State:
        """Let every worker take the local steps of a round, without any communication.

        The common model `x` does not change. In the returned state, `pending` has the workers' changes, which are yet
        to be averaged:

            change = (start − end) / step size.
        """
        previous_round_step_size = evaluate_schedule(self.step_size, jnp.maximum(state.rounds - 1, 0))
        solver_without_schedule = dataclasses.replace(self, step_size=None)  # The devices can receive only arrays.
        step_size = evaluate_schedule(self.step_size, state.rounds)
        inputs = _RoundInputs(x=state.x, step_size=step_size, steps=self.local_steps, key=key)

        # Everything that is equal for all workers is passed as an argument.
        shared = inputs, solver_without_schedule, state.outer, previous_round_step_size

        def train_worker(
            number: Array, data: PyTree, previous_change: Array, optimizer_state: PyTree, shared: PyTree
        ) -> tuple[Array, PyTree]:
            """Return one worker's change and its new optimizer state."""
            inputs, solver, outer_state, previous_round_step_size = shared
            start = inputs.x
            if self.lookahead and self.overlap:
                # With `overlap`, the previous mean change is still in transit. With `lookahead`, the worker predicts
                # the resulting outer step from its own previous change, and starts there.
                expected_move, _ = solver._outer_step(outer_state, previous_change, previous_round_step_size)
                start = trees.unflatten(trees.flatten(inputs.x) - expected_move, inputs.x)

            end, new_optimizer_state, loss = self._take_local_steps(
                problem, number, data, start, optimizer_state, inputs
            )
            displacement = trees.flatten(start) - trees.flatten(end)
            change = displacement / jnp.where(inputs.step_size > 0, inputs.step_size, 1)  # A schedule may reach zero.
            return _mark_failure(change, loss), new_optimizer_state  # The change is NaN if the loss is not finite.

        # Each worker gets its own row of `state.pending` as its previous change.
        changes, optimizer_states = _map_over_workers(
            problem, train_worker, state.pending, state.optimizer_states, shared
        )
        calls = state.calls + self._calls_per_round(problem)
        return dataclasses.replace(
            state, calls=calls, rounds=state.rounds + 1, pending=changes, optimizer_states=optimizer_states
        )

    def _take_local_steps(
        self,
        problem: Sharded,
        number: Array,
        data: PyTree,
        start: PyTree,
        optimizer_state: PyTree,
        inputs: _RoundInputs,
    ) -> tuple[PyTree, PyTree, Array]:
        """Take the local steps of the worker `number`. Return its last model, its optimizer state and its loss."""
        # The batches of all workers in a round are numbered consecutively, so that each batch has its own random key.
        first_batch_number = number * inputs.steps
        gradient = _local_gradient(problem, data, inputs.key, first_draw=first_batch_number)
        optimizer = self.optimizer(inputs.step_size)
        return run_optimizer_steps(gradient, start, optimizer, inputs.steps, optimizer_state)

    def _calls_per_round(self, problem: Sharded) -> Calls:
        oracle = "minibatch" if problem.random else "gradient"
        return Calls(**{oracle: self.local_steps})

    def exchange(self, problem: Sharded, state: CO2State) -> Float[Array, " d"]:
        """Return the mean of what the workers are about to send."""
        return _mean_over_workers(problem, state.pending)

    def last_exchange(self, problem: Sharded, state: CO2State) -> Float[Array, " d"]:
        """Return the mean that `apply` takes after the last round."""
        return self.exchange(problem, state)

    def _measure_outer_step(self, move: Array) -> Array:
        """Measure an outer step for the penalty, by its norm or by the magnitude of each coordinate."""
        return jnp.abs(move) if self.penalty == "coordinates" else trees.norm(move)

    def _outer_step(self, outer: Outer, mean: Float[Array, " d"], step_size: Array) -> tuple[Float[Array, " d"], Outer]:
        """Return what the outer step subtracts from the model for this mean change, and its state afterward.

        The change is a round old. So it is divided by a penalty, which grows with the gap, the length of the last outer
        step, relative to the usual gap.
        """
        running_mean = GAP_SMOOTHING * outer.usual_gap + (1 - GAP_SMOOTHING) * outer.gap
        usual_gap = jnp.where(outer.usual_gap > 0, running_mean, outer.gap)  # the mean begins at the first gap
        relative_gap = outer.gap / jnp.where(usual_gap > 0, usual_gap, 1)
        penalty = self.constant_penalty if self.penalty is None else 1 + relative_gap

        momentum = jnp.clip(self.momentum * outer.momentum + mean / penalty, -self.clip, self.clip)
        move = self.outer_step_size * step_size * momentum
        return move, Outer(momentum=momentum, gap=self._measure_outer_step(move), usual_gap=usual_gap)

    @eqx.filter_jit
    def apply(self, state: CO2State, mean: Float[Array, " d"]) -> CO2State:
        """Take the outer step, with the mean that has arrived."""
        move, outer = self._outer_step(state.outer, mean, evaluate_schedule(self.step_size, state.rounds - 1))
        x = trees.unflatten(trees.flatten(state.x) - move, state.x)
        return dataclasses.replace(state, x=x, outer=outer)

    @eqx.filter_jit
    def drained(self, problem: Sharded, state: CO2State | TunedState) -> PyTree:
        """Apply the exchange that is under way at the end of a run, unless the loss would then not be finite."""
        if isinstance(state, TunedState):
            return cast(CO2, state.tuning.solver(self)).drained(problem, state.method_state)
        if not self.overlap:
            return state.x
        x = self.apply(state, self.last_exchange(problem, state)).x
        return optax.tree.where(jnp.isfinite(problem.value(x)), x, state.x)

    def answer(self, problem: Sharded, state: CO2State, key: Array) -> Answer:
        """Return the model after the last exchange, with a remark if that exchange was not finite."""
        x = self.drained(problem, state)
        failure = self.cause(problem, state, key=key)
        remarks = (f"the last exchange is left out: {failure}",) if failure else ()
        state = dataclasses.replace(state, calls=state.calls + Calls(value=int(self.overlap)))
        return Answer(x, None, state, remarks)

    def cause(self, problem: Problem, state: CO2State, *, key: Array | None) -> str:
        """Name the workers whose last change is not finite. Return an empty text if there are none."""
        assert isinstance(problem, Sharded)
        workers = problem.workers

        def gather_finiteness(changes: Array, _: PyTree) -> tuple[None, Array]:
            return None, workers.gather(jnp.isfinite(changes).all(axis=1))

        _, is_finite = jax.jit(workers.run_on_devices(gather_finiteness))(state.pending, ())
        return describe_nonfinite_workers(is_finite)


class CompressedCO2(CO2):
    """CO2 with a codec: each worker keeps its own model, and swaps its last message for the mean of all messages."""

    codec: Codec = eqx.field(kw_only=True)

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("delayed-averaging",)

    @property
    def random(self) -> bool:  # type: ignore[override]
        """Whether the codec draws random numbers."""
        return self.codec.random

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> _CodecState:  # type: ignore[override]
        """Start all workers at `x`, with a new optimizer each and the message for a difference of zero."""
        assert isinstance(problem, Sharded)
        zeros = jnp.zeros_like(trees.flatten(x))
        codec = choose_encoding(self.codec, len(zeros)).codec
        message = codec.encode(zeros, key=jax.random.key(0) if codec.random else None)
        optimizer_states = self.optimizer(evaluate_schedule(self.step_size, 0)).init(x)
        pending, optimizer_states, messages = _copy_to_workers(problem, (zeros, optimizer_states, message))
        return _CodecState(
            x=x,
            calls=counts_as_int32(Calls()),
            rounds=jnp.int32(0),
            pending=pending,
            optimizer_states=optimizer_states,
            messages=messages,
        )

    @eqx.filter_jit
    @optimized_for_cpu
    def compute(self, problem: Sharded, state: _CodecState, key: Array | None) -> _CodecState:  # type: ignore[override]
        """Let every worker take the local steps of a round and encode its next message.

        A worker's model is the common model x plus an offset. After the worker has trained this model, it computes

            new offset = trained model − x − decode(last message),
            new message = encode(gain · new offset).

        The gain is a constant factor that suits the codec. The mean of the last messages is still in transit. That mean
        will be added to x and to the worker's model alike, so it does not affect the offset.

        In the state, `pending` has the workers' offsets.
        """
        offsets = state.pending
        _, size = offsets.shape
        codec, gain, _ = choose_encoding(self.codec, size)
        step_size = evaluate_schedule(self.step_size, state.rounds)
        inputs = _RoundInputs(x=state.x, step_size=step_size, steps=self.local_steps, key=key)
        offsets_and_messages = offsets, state.messages

        def train_worker(
            number: Array, data: PyTree, offset_and_message: PyTree, optimizer_state: PyTree, inputs: PyTree
        ) -> tuple[PyTree, PyTree]:
            """Return one worker's pair (new offset, new message), and its new optimizer state."""
            offset, last_message = offset_and_message
            x = inputs.x
            start = trees.unflatten(trees.flatten(x) + offset, x)
            end, new_optimizer_state, loss = self._take_local_steps(
                problem, number, data, start, optimizer_state, inputs
            )

            unchecked_offset = trees.flatten(end) - trees.flatten(x) - codec.decode(last_message, size)
            new_offset = _mark_failure(unchecked_offset, loss)  # The offset is NaN if the loss is not finite.

            codec_key = None
            if codec.random:
                # The numbers below `batch_count` seed the round's batches, so the codecs use the numbers after them.
                batch_count = problem.workers.count * inputs.steps
                codec_key = jax.random.fold_in(inputs.key, batch_count + number)
            return (new_offset, codec.encode(gain * new_offset, key=codec_key)), new_optimizer_state

        results, optimizer_states = _map_over_workers(
            problem, train_worker, offsets_and_messages, state.optimizer_states, inputs
        )
        new_offsets, new_messages = results
        return _CodecState(
            x=state.x,
            calls=state.calls + self._calls_per_round(problem),
            rounds=state.rounds + 1,
            pending=new_offsets,
            optimizer_states=optimizer_states,
            messages=new_messages,
        )

    @eqx.filter_jit
    def exchange(self, problem: Sharded, state: _CodecState) -> Float[Array, " d"]:  # type: ignore[override]
        """Return the weighted mean of the workers' decoded messages. Only the payloads travel between devices."""
        if type(self.codec) is Plain:
            return _mean_over_workers(problem, state.messages)
        workers = problem.workers
        size = state.pending.shape[1]
        codec, _, mean_weight = choose_encoding(self.codec, size)

        def sum_messages(local_messages: PyTree, _: PyTree) -> tuple[None, Array]:
            return None, codec.total(workers.gather(local_messages), size)

        _, total = workers.run_on_devices(sum_messages)(state.messages, ())
        return mean_weight * total / workers.count

    def last_exchange(self, problem: Sharded, state: _CodecState) -> Float[Array, " d"]:  # type: ignore[override]
        """Return the step from the common model to the mean of the workers' models, once the messages arrive."""
        mean_weight = choose_encoding(self.codec, state.pending.shape[1]).mean_weight
        beyond_own_messages = (1 - 1 / mean_weight) * self.exchange(problem, state)
        return _mean_over_workers(problem, state.pending) + beyond_own_messages

    @eqx.filter_jit
    def apply(self, state: _CodecState, mean: Float[Array, " d"]) -> _CodecState:  # type: ignore[override]
        """Add the mean that has arrived to the common model."""
        return dataclasses.replace(state, x=trees.unflatten(trees.flatten(state.x) + mean, state.x))


@eqx.filter_jit
def _mean_over_workers(problem: Sharded, vectors: Float[Array, "workers d"]) -> Float[Array, " d"]:
    """Average a vector of each worker, across all devices."""
    workers = problem.workers
    _, mean = workers.run_on_devices(lambda local, _: (None, workers.mean(local)))(vectors, ())
    return mean


def _copy_to_workers(problem: Sharded, tree: PyTree) -> PyTree:
    """Stack a copy of each array for every worker, on that worker's device."""
    workers = problem.workers
    stacked, _ = workers.run_on_devices(lambda _, tree: (stack_copies(tree, workers.workers_per_device), None))(
        (), tree
    )
    return stacked


def _local_gradient(
    problem: Sharded, data: PyTree, key: Array | None, first_draw: Array
) -> Callable[[PyTree, Array], tuple[Array, PyTree]]:
    """Return the function from a point and the number of a local step to one worker's value and gradient.

    The batches of all workers in a round are numbered consecutively, and this worker's begin at `first_draw`.
    """

    def gradient(y: PyTree, step: Array) -> tuple[Array, PyTree]:
        batch_key = jax.random.fold_in(cast(Array, key), first_draw + step) if problem.random else None
        return problem.ask(y, data, batch_key)

    return gradient


def _mark_failure(change: Array, value: Array) -> Array:
    """Write NaN where a change or the loss is not finite. A clip would hide an infinity, but keeps NaN."""
    return jnp.where(jnp.isfinite(value) & jnp.isfinite(change), change, jnp.nan)


def list_outer_step_options(
    *, momentum: float | str, outer_step_size: float, penalty: str | float | None, clip: float | None, lookahead: bool
) -> list[str]:
    """Name the options by which a user asks for an outer step that is more than a plain mean."""
    is_requested = {
        "momentum": not are_defaults(momentum) and momentum not in ("auto", 0),
        "outer_step_size": outer_step_size != 1,
        "penalty": penalty not in ("auto", None) and not isinstance(penalty, _DefaultPenalty),
        "clip": clip is not None,
        "lookahead": not lookahead,
    }
    return [name for name in is_requested if is_requested[name]]


def _split_penalty(penalty: str | float | None) -> tuple[str | None, float]:
    """Check the penalty. Return how its gap is measured, or None together with its constant value."""
    if isinstance(penalty, str):
        check_choice("penalty", penalty, ("norm", "coordinates"))
        return str(penalty), 1.0
    if penalty is None:
        return None, 1.0
    check_positive("penalty", penalty)
    return None, penalty


def _check_codec(codec: object, conflicts: list[str]) -> None:
    """Refuse what is no codec, and a codec together with the options of the outer step that `conflicts` names."""
    if not isinstance(codec, Codec):
        got = f"the class {codec.__name__}" if isinstance(codec, type) else type(codec).__name__
        raise InputError("codec", got, expected="a codec such as TopK(density=0.04); CO2 has its own error feedback")
    if conflicts:
        got = f"one together with {' and '.join(conflicts)}"
        raise InputError(
            "codec", got, expected="only one of them: a codec replaces the outer step that these options set"
        )


def co2(
    step_size: _NumberOrSchedule | None = None,
    *,
    local_steps: int | None = None,
    optimizer: _OptimizerFactory = optax.sgd,
    momentum: float | Literal["auto"] = "auto",
    outer_step_size: float = 1.0,
    penalty: str | float | None = "auto",
    clip: float | None = None,
    overlap: bool = True,
    lookahead: bool = True,
    codec: Codec | None = None,
    paper: bool = False,
) -> CO2:
    """CO2 (Sun et al. 2024), for `fallline.federated.train` and for `Sharded` problems, simulated or on a mesh.

    `train` waits for the last exchange. After `minimize`, `solver.drained(problem, solution.state)` does.
    Both compile a round as one program, which CPUs run piece by piece: to save time there, use `co2_overlapped`.

    **Arguments:**
    - `step_size`: γ, a number or a schedule `round -> number`, by default as for `fed_avg`. For 10,000 or more
      parameters on one device, `minimize` chooses it by short trials. For fewer, it is cut if SGD blows up with it.
    - `local_steps`: τ, by default 10, or 1 with a codec that compresses.
    - `optimizer`: a function from γ to an Optax optimizer. Each worker keeps its state from round to round.
    - `momentum`: β, in [0, 1), by default 0.7; 0.5 with a constant penalty or none, and 0.3 without `lookahead` or
      `overlap`. `outer_step_size`: α.
    - `penalty`: Λ from the gap's `"norm"` (the default) or each of its `"coordinates"`; a constant; or None for 1.
    - `clip`: φ, the most that a coordinate moves in a round, in units of α γ.
    - `overlap`: with False the mean is applied at once. Without a penalty that is SlowMo, and local SGD for β = 0.
    - `lookahead`: whether a worker begins where the outer step would lead with its own last Δ.
    - `codec`: one of `fallline.distributed`, such as `TopK(density=0.04)`, in the place of the outer step and its
      options. `Plain()` averages the models without compression. With Adam, both train better than the outer step.
    - `paper`: whether to run the paper's algorithm, which has no lookahead and no codec.

    **Returns:** a solver of a `Sharded` problem for `minimize`, and a method for `federated.train`.

    **Raises:** `InputError` for a number out of range, and for a codec together with options of the outer step.

    **Example:** Linear regression on four workers, with local steps that overlap the exchange.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> from fallline import distributed as fd
    >>> X = np.random.default_rng(0).normal(size=(400, 2))
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> problem = fd.Sharded(loss, fd.shard((X, X @ [2.0, -1.0]), workers=4), batch_size=16)
    >>> solver = fd.co2(0.02)
    >>> print(fl.minimize(problem, np.zeros(2), solver, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    reason = "CO2 takes an outer step with the uncompressed mean of the round before"
    check_paper(paper, reason, codec=codec is not None, overlap=overlap is False)
    has_open_step_size = choose_tunable_settings(step_size, clip, is_plain=optimizer is optax.sgd)
    if step_size is None:
        step_size = DEFAULT_STEP_SIZE
    if local_steps is None:
        is_compressed = codec is not None and type(codec) is not Plain
        local_steps = 1 if is_compressed else _UNCOMPRESSED_LOCAL_STEPS

    check_step_size("step_size", step_size)
    check_count("local_steps", local_steps, 1)
    check_optimizer(optimizer)
    if isinstance(momentum, str) and momentum == "auto":
        momentum = DEFAULT_MOMENTUM
    momentum = cast(float, momentum)
    check_fraction("momentum", momentum)
    check_positive("outer_step_size", outer_step_size)
    check_flag("overlap", overlap)
    check_flag("lookahead", lookahead)
    lookahead = lookahead and not paper
    if clip is not None:
        check_positive("clip", clip)
    if isinstance(penalty, str) and penalty == "auto":
        penalty = DEFAULT_PENALTY
    gap_kind, constant_penalty = _split_penalty(penalty)

    make_solver = CO2
    if codec is not None:
        conflicts = list_outer_step_options(
            momentum=momentum, outer_step_size=outer_step_size, penalty=penalty, clip=clip, lookahead=lookahead
        )
        if not overlap:
            conflicts.append("overlap")
        _check_codec(codec, conflicts)
        make_solver = functools.partial(CompressedCO2, codec=codec)
    if not are_defaults(momentum):
        momentum = 1.0 * momentum  # a float, also for an integer
    elif not (lookahead and overlap):
        momentum = _MOMENTUM_WITHOUT_LOOKAHEAD
    elif gap_kind is not None and codec is None:
        momentum = _MOMENTUM_WITH_PENALTY
    else:
        momentum = float(momentum)

    return make_solver(
        step_size=step_size,
        local_steps=int(local_steps),
        outer_step_size=outer_step_size,
        momentum=momentum,
        clip=jnp.inf if clip is None else 1.0 * clip,
        constant_penalty=constant_penalty,
        penalty=gap_kind,
        overlap=overlap,
        optimizer=optimizer,
        lookahead=lookahead,
        tunable=has_open_step_size,
    )
