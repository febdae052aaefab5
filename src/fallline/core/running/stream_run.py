"""The loop over a `Stream`: the host hands each step its batch. All else is as in `loop`."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import Any, Protocol, cast

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..algorithms.solver import Solver, State
from ..arrays import inputs, trees
from ..checkpoints._identity import checkpoint_mismatch_error, has_arrays, reproduces_values, summarize_arrays
from ..checkpoints.array_file import reporting_damaged_file
from ..checkpoints.checkpoint import CheckpointManager
from ..checkpoints.resume import VerifiedCheckpoint
from ..checkpoints.saved_run import SavedRun
from ..checkpoints.stream_identity import (
    MAX_TESTED_BATCHES,
    fits_no_batch,
    has_other_rows,
    hash_selection,
    summarize_rows,
    unconfirmed_data_error,
)
from ..compilation._bounded_jit import BoundedCacheJit
from ..compilation.compiling import jit_run_once
from ..errors import InputError, warn_user
from ..models._torch_settings import MirroredLoss
from ..models._torch_stream import HostBatches
from ..models.tensors import arrays_by_path, without_tensors
from ..objectives import model_state
from ..objectives._wide_integers import WordSplitter
from ..objectives.batch_reader import BatchReader, from_json, to_json
from ..objectives.binding import trace_problem
from ..objectives.prepared import PreparedProblem
from ..objectives.problem import Problem
from ..objectives.stream import Stream, convert_batch, make_batch_converter
from ..results.solution import Solution
from ..results.status import Ending
from ..tracing.fingerprint import fingerprint
from ..tracing.program import StaticPart
from ._host_loop import HostLoop
from ._programs import select_chunk_program
from .chunk import Carry, encode_status
from .execution import RunExecutor, copy_to_device
from .hosts import ProcessTeam
from .setup import RunSetup

__all__ = ["StreamRun", "make_stream_run", "open_stream"]

_ROUNDING_UNITS = 10  # units of rounding of the initial loss, which a loss near 0 may have as an absolute error


def open_stream(
    prepared: PreparedProblem, solver: Solver, *, tracks_position: bool
) -> tuple[PreparedProblem, Solver, BatchReader]:
    """Start reading the batches of a problem that the user has declared as a `Stream`.

    With `tracks_position`, the reader keeps its position in the stream, which checkpoints need.

    **Returns:** the problem, the solver to run, and the batch reader. The problem holds the first batch, which the loop
    replaces at each step.
    """
    stream = prepared.user_problem
    assert isinstance(stream, Stream)
    stream.check_solver(solver)
    place_on_device = stream.placed
    uses_64_bits = jax.config.read("jax_enable_x64")
    is_in_pytorch = getattr(stream.loss, "is_in_pytorch", False)
    split_into_words = WordSplitter(lambda rows: cast("_LossInPyTorch", stream.loss).choose_precision(rows))
    convert_for_jax = make_batch_converter(stream, prepared.x, prepared.rebuild)

    def convert(batch: PyTree) -> PyTree:
        """Turn a batch from the user's loader into numeric arrays on their devices."""
        # This function may run in another thread, and JAX's precision is set for each thread separately.
        with jax.enable_x64(uses_64_bits):
            if not is_in_pytorch:
                return place_on_device(convert_for_jax(batch))
            rows = inputs.as_unrounded_arrays(without_tensors(dict(batch) if isinstance(batch, Mapping) else batch))
            return place_on_device(convert_batch(split_into_words(rows)))

    # A loader in another thread would draw from PyTorch's generator while a pass has seeded that for its dropout.
    prefetch = 0 if is_in_pytorch else stream.prefetch
    mirrored_loss = _find_mirrored_loss(stream)
    host_batches = mirrored_loss if isinstance(mirrored_loss, HostBatches) else None
    prepare_batch = convert if host_batches is None else host_batches.copy_batch
    reader = BatchReader(stream.source(), prepare_batch, prefetch, tracks_position=tracks_position)
    reader.loaders = stream.list_loaders()
    data = reader.first_batch
    if host_batches is not None:
        host_batches.start(reader.first_batch)
        data = host_batches.placeholder
    batch_problem = trace_problem(stream.problem_of(data), prepared.x, prepared.rebuild)

    # `_Streamed` extends the solver's state by the loss of the last batch and by a network's running statistics.
    tracks_loss_and_statistics = stream.follows_steps
    batch_solver = _Streamed(solver) if tracks_loss_and_statistics else solver
    return dataclasses.replace(prepared, problem=batch_problem), batch_solver, reader


def make_stream_run(stream: Stream, setup: RunSetup, reader: BatchReader) -> StreamRun:
    """Return the executor for a stream that `open_stream` has opened."""
    loss = _find_mirrored_loss(stream)
    return TorchStreamRun(setup, reader, loss) if isinstance(loss, HostBatches) else StreamRun(setup, reader, loss)


def _find_mirrored_loss(stream: Stream) -> MirroredLoss | None:
    return getattr(stream.loss, "mirrored_loss", None)


class _LossInPyTorch(Protocol):
    def choose_precision(self, rows: PyTree) -> bool: ...


class StreamState(State):
    """`inner` is the solver's own state without its point; `value` is the loss of the last batch."""

    inner: Any
    statistics: Any


class _Streamed(Solver):
    """A solver, with the running statistics and the loss of each batch beside it."""

    solver: Solver

    needs = property(lambda self: self.solver.needs)  # type: ignore[assignment]
    random = property(lambda self: self.solver.random)  # type: ignore[assignment]

    @property
    def name(self) -> str:
        return self.solver.name

    def _algorithm_ids(self) -> tuple[str, ...]:
        return self.solver._algorithm_ids()

    def stopping(self) -> None:
        return None

    def check(self, problem: Problem, x: PyTree) -> None:
        self.solver.check(problem, x)

    def init(self, problem: Any, x: PyTree, *, key: Array | None) -> StreamState:
        has_statistics = model_state.has_running_statistics(problem.rebuild)
        statistics = trees.copy_tree(model_state.get_running_statistics(problem.rebuild(x))) if has_statistics else None
        return _wrap_state(self.solver.init(problem, x, key=key), statistics, problem.value(x))

    def step(self, problem: Any, state: StreamState, *, key: Array | None) -> StreamState:
        statistics = state.statistics
        if statistics:
            problem, statistics = problem.advance_statistics(state.x, statistics, key)
        inner = self.solver.step(problem, _unwrap_state(state), key=key)
        batch_loss = problem.value(state.x) if inner.batch_value is None else inner.batch_value
        return _wrap_state(inner, statistics, batch_loss)


def _wrap_state(inner: State, statistics: model_state.Statistics | None, value: Array) -> StreamState:
    """Combine the solver's own state with the network's running statistics and the loss of the last batch."""
    return StreamState(
        x=inner.x,
        calls=inner.calls,
        inner=dataclasses.replace(inner, x=None, calls=None),
        statistics=statistics,
        value=value.astype(trees.real_dtype(inner.x)),
        done=jnp.bool_(False),  # a state with this flag is never marked stalled
    )


def _unwrap_state(state: Any) -> Any:
    return dataclasses.replace(state.inner, x=state.x, calls=state.calls) if isinstance(state, StreamState) else state


class StreamRun(RunExecutor):
    """A run on a stream. Batches cannot be read twice, so after a divergence the result is the last snapshot."""

    def __init__(self, setup: RunSetup, reader: BatchReader, mirrored_loss: MirroredLoss | None = None):
        super().__init__(setup, lambda x: setup.problem.value(x))
        self._mirrored_loss = mirrored_loss
        self._reader = reader
        self._requested_steps = setup.steps

        # Each step replaces the first batch's arrays among the arguments of the compiled loop.
        problem: Any = self.problem
        batch_arrays, self._batch_structure = jax.tree.flatten(problem.data)
        first = next(i for i, leaf in enumerate(self.leaves_and_static[0]) if leaf is batch_arrays[0])
        self._batch_slice = slice(first, first + len(batch_arrays))

    def run_inside_jit(self) -> Solution:
        raise InputError(
            "problem", got="a Stream", expected="one with all its data inside jit or vmap, which run without the host"
        )

    def run_in_chunks(self, start_time: float) -> Solution:
        solution = super().run_in_chunks(start_time)
        # The losses of two single batches say little about each other, so no warning compares them.
        warnings = ()
        if self.steps < self._requested_steps:
            warnings = (f"the stream ended after {self.steps} of {self._requested_steps} steps",)
        return dataclasses.replace(solution, state=_unwrap_state(solution.state), warnings=warnings)

    def _advance(self, carry: Carry, last_step: int, seconds: float = 0.0) -> Carry:
        """Run up to the step `last_step`, reading one batch for each step, and return the loop's new state.

        If the stream ends first, the step limit `self.steps` is lowered to the last step that had a batch. If the final
        point is not finite, the run is marked as diverged. `seconds` is the run time that the stopping rules see.
        """
        run_until = self._bind_compiled_loop(int(carry.step), seconds)

        position_by_step = {}
        for step in range(int(carry.step) + 1, last_step + 1):
            batch = self._reader.next_batch()
            if batch is None:
                self.steps = step - 1
                break
            position_by_step[step] = self._reader.position
            with self._using_batch(batch, step, is_step=True) as loop_arguments:
                carry = run_until(carry, loop_arguments, step)
                if not self._reader.num_prefetched:  # The loader may change what the loss computes.
                    carry.step.block_until_ready()

        # If the run has ended early, the later calls of `run_until` did nothing, but their batches were still read. A
        # checkpoint needs the reader's position after the last step that was really taken, so go back to that.
        self._reader.position = position_by_step.get(int(carry.step), self._reader.position)

        if _is_finite(carry.state.x):
            return carry

        monitor = dataclasses.replace(carry.monitor, code=jnp.int32(encode_status(Ending.DIVERGED)))
        return dataclasses.replace(carry, monitor=monitor)

    def _bind_compiled_loop(self, start_step: int, seconds: float) -> Callable[[Carry, list[PyTree], int], Carry]:
        """Return the compiled loop with the arguments fixed that stay the same during a chunk of steps.

        The chunk begins after the step `start_step`, at the run time `seconds`.
        """
        compiled_loop = select_chunk_program(self.plan)
        _, static_arguments = self.leaves_and_static
        first_record_number = np.int32(start_step // self._record_interval + 1)
        run_time = np.asarray(seconds, self.dtype)

        options = {"static": static_arguments, "plan": self.plan}
        jitted_by_shapes: dict[tuple[tuple[int, ...], ...], Callable[..., Carry]] = {}

        def run_until(carry: Carry, arrays: list[PyTree], last_step: int) -> Carry:
            arguments = carry, arrays, np.int32(last_step), first_record_number, run_time
            shapes = tuple(array.shape for array in arrays[self._batch_slice])
            if shapes not in jitted_by_shapes:  # Looking it up takes as long as a small step.
                jitted_by_shapes[shapes] = compiled_loop.jitted_for_arguments(*arguments, **options)
            return jitted_by_shapes[shapes](*arguments, **options)

        return run_until

    @contextlib.contextmanager
    def _using_batch(self, batch: PyTree, step: int, *, is_step: bool) -> Generator[list[PyTree]]:
        """Yield the arguments of the compiled loop with this batch, which must have the structure of the first."""
        arrays, structure = jax.tree.flatten(batch)
        if structure != self._batch_structure:
            expected = f"the form of the first: {self._batch_structure}"
            raise InputError("batches", got=f"{structure} at step {step}", expected=expected)
        arguments = list(self._device_leaves)
        arguments[self._batch_slice] = arrays
        with contextlib.nullcontext() if self._mirrored_loss is None else self._mirrored_loss.updating():
            yield arguments

    @functools.cached_property
    def _device_leaves(self) -> list[PyTree]:
        """The arguments of the compiled loop, copied to the device once instead of at every step."""
        return [jnp.asarray(leaf) for leaf in self.leaves_and_static[0]]

    def _export_model(self, state: State) -> PyTree:
        return model_state.with_statistics(self.rebuild(state.x), getattr(state, "statistics", None))

    def _before_loss(self, snapshot: Carry, diverged_step: int) -> tuple[Carry, int]:
        return copy_to_device(snapshot), diverged_step

    def _explain_divergence(self, carry: Carry, diverged_step: int) -> str:
        return f"a loss or an update is not finite; the result is the point after step {int(carry.step)}"

    def _verify_checkpoint(self, saved: SavedRun, run_header: Mapping[str, Any]) -> VerifiedCheckpoint:
        resumed = VerifiedCheckpoint(saved, run_header, self.setup, self._init_carry, advance=None)
        carry, _, _ = resumed.restore_loop_state()
        if differing_part := self._find_other_data_or_loss(saved, run_header, carry.state.x):
            raise checkpoint_mismatch_error(saved.path.parent, differing_part)
        if self._is_finished(saved, carry) and not self._confirms_data(saved):
            raise unconfirmed_data_error(saved.path.parent)
        if not self._reader.seek(saved.about.get("position")):
            warn_user("checkpoint: the loader cannot tell its position, so the run continues with its first batch")
        return resumed

    def _find_other_data_or_loss(self, saved: SavedRun, run_header: Mapping[str, Any], x: PyTree) -> str | None:
        """Name what differs from the run of a checkpoint, whose point is `x`, or return None."""
        with reporting_damaged_file(saved.path):
            stored = dict(saved.about.get("stream", {}))  # Releases up to 0.10.0 stored none of this.
            stored_rows = [np.array(summary, float) for summary in stored.get("rows", ())]
            last_loss = float(stored.get("last_loss", math.nan))
        history = saved.history.get("value", np.zeros(0)).tolist()

        # Each process may have a loader of its own, and the checkpoint describes that of the first one.
        team = ProcessTeam((self.leaves_and_static[0], self.x))
        has_new_rows, has_same_batch = team.max_over_processes(
            team.is_primary and any(map(has_other_rows, stored_rows, self._row_summaries)),
            team.is_primary and self._has_same_first_batch(saved),
        )
        if has_new_rows:
            return "data set"

        are_programs_comparable = (
            saved.about["software"] == run_header["software"] and stored.get("shapes") == self._batch_shapes
        )
        has_same_program = are_programs_comparable and stored.get("program") == self._program_hash
        if has_same_batch:
            return None if has_same_program or self._reproduces_losses(history, last_loss, x) else "loss"
        if are_programs_comparable and not has_same_program:
            return "loss"
        return "data set or loss" if fits_no_batch(self._losses_of_first_batches(x), history, last_loss) else None

    def _is_finished(self, saved: SavedRun, carry: Carry) -> bool:
        """Whether the stored run has done all that this call asks for, or as much of it as its stream allowed."""
        unreached_limit = saved.about.get("stream", {}).get("unreached_limit", 0)
        return max(int(carry.step), unreached_limit) >= self.steps or not carry.monitor.is_running

    def _confirms_data(self, saved: SavedRun) -> bool:
        """Whether a stream that shows no difference from a checkpoint has given evidence of the same data."""
        stored = saved.about.get("stream", {})  # Up to 0.10.0, only the first batch was summarized.
        knows_rows = all(np.size(summary) for summary in (*stored.get("rows", ()), *self._row_summaries))
        has_same_rows = knows_rows and stored.get("selections") == self._selections
        has_same_batch = self._has_same_first_batch(saved)

        team = ProcessTeam((self.leaves_and_static[0], self.x))
        (is_confirmed,) = team.max_over_processes(team.is_primary and (has_same_rows or has_same_batch))
        return bool(is_confirmed)

    def _has_same_first_batch(self, saved: SavedRun) -> bool:
        with reporting_damaged_file(saved.path):
            stored_arrays = saved.about["summaries"]["data"]
        arrays = self._list_first_arrays()
        return bool(arrays) and has_arrays(stored_arrays, arrays)

    def _list_first_arrays(self) -> list[PyTree]:
        return jax.tree.leaves(self._reader.first_batch)

    def _reproduces_losses(self, history: list[float], last_loss: float, x: PyTree) -> bool:
        """Whether the first batch has its losses of the checkpoint, at the start and at the stored point `x`."""
        initial_loss = history[0] if history else math.nan
        rounding = float(jnp.finfo(self.dtype).eps)

        def reproduces(stored_loss: float, point: PyTree) -> bool:
            def evaluate(factor: float) -> float:
                return self._compute_loss(jax.tree.map(lambda leaf: factor * leaf, point))

            error = _ROUNDING_UNITS * rounding * np.nan_to_num(abs(initial_loss))
            return math.isnan(stored_loss) or reproduces_values(stored_loss, evaluate, rounding, error)

        return reproduces(initial_loss, self.x) and reproduces(last_loss, x)

    def _losses_of_first_batches(self, x: PyTree) -> Iterator[float]:
        """Yield the loss at `x` of one batch after the other, and leave them to be read again."""
        for index in range(MAX_TESTED_BATCHES):
            for batch in self._reader.peek(index + 1)[index:]:
                yield self._compute_loss(x, batch, index + 1)

    def _compute_loss(self, x: PyTree, batch: PyTree = None, step: int = 1) -> float:
        """Compute the loss of the batch of a step, by default of the first one."""
        _, static = self.leaves_and_static
        with self._using_batch(self._reader.first_batch if batch is None else batch, step, is_step=False) as arguments:
            return float(_compiled_loss(arguments, x, static=static))

    @functools.cached_property
    def _row_summaries(self) -> list[np.ndarray]:
        return [summarize_rows(loader) for loader in self._reader.loaders]

    @functools.cached_property
    def _selections(self) -> list[int]:
        return [hash_selection(loader) for loader in self._reader.loaders]

    @property
    def _batch_shapes(self) -> str:
        return str([(array.shape, str(array.dtype)) for array in self.leaves_and_static[0][self._batch_slice]])

    @functools.cached_property
    def _program_hash(self) -> str:
        """A hash of the traced loss and of the arrays that it captures. It depends on the shapes of the first batch."""
        problem: Any = self.setup.problem
        arrays, static = StaticPart.split(problem)
        program = jax.make_jaxpr(lambda arrays, x: static.join(arrays).value(x))(arrays, self.x)
        batch_ids = set(map(id, jax.tree.leaves(problem.data)))
        return fingerprint([array for array in arrays if id(array) not in batch_ids], program)

    def _extra_header_fields(self, x: PyTree) -> dict[str, object]:
        stream = {
            "rows": [summary.tolist() for summary in self._row_summaries],
            "unreached_limit": int(self._requested_steps) if self.steps < self._requested_steps else 0,
            "selections": self._selections,
            "shapes": self._batch_shapes,
            "program": self._program_hash,
            "last_loss": self._compute_loss(x),
        }
        return {"position": self._reader.position, "stream": stream}

    def _load_checkpoint(
        self, checkpoint_manager: CheckpointManager | None, loop: HostLoop
    ) -> VerifiedCheckpoint | None:
        if checkpoint_manager is not None:
            _ = self._row_summaries, self._selections, self._program_hash  # Steps may change the user's objects.
        return super()._load_checkpoint(checkpoint_manager, loop)


class TorchStreamRun(StreamRun):
    """A run whose batches stay outside JAX, and so do the module's buffers except for its running statistics."""

    def __init__(self, setup: RunSetup, reader: BatchReader, host_batches: HostBatches):
        super().__init__(setup, reader)
        self._host_batches = host_batches

    @contextlib.contextmanager
    def _using_batch(self, batch: PyTree, step: int, *, is_step: bool) -> Generator[list[PyTree]]:
        with self._host_batches.using_batch(batch, is_step=is_step):
            yield self._device_leaves

    def _list_first_arrays(self) -> list[PyTree]:
        arrays = arrays_by_path(without_tensors(self._reader.first_batch)).values()
        return [array for array in arrays if array.ndim and array.dtype.kind in "biufc"]

    def _extra_header_fields(self, x: PyTree) -> dict[str, object]:
        summaries = {
            "data": summarize_arrays(self._list_first_arrays()),
            "x0": summarize_arrays(jax.tree.leaves(self.x)),
        }
        buffers = to_json(self._host_batches.list_changed_buffers())
        return super()._extra_header_fields(x) | {"summaries": summaries, "buffers": buffers}

    def _verify_checkpoint(self, saved: SavedRun, run_header: Mapping[str, Any]) -> VerifiedCheckpoint:
        resumed = super()._verify_checkpoint(saved, run_header)
        with reporting_damaged_file(saved.path):
            self._host_batches.load_buffers(from_json(saved.about.get("buffers")) or {})
        return resumed


@functools.partial(BoundedCacheJit, static=("static",))
def _compiled_loss(leaves: list[PyTree], x: PyTree, *, static: StaticPart) -> Array:
    problem, _, _ = static.join(leaves)
    return problem.value(x)


_is_finite = jit_run_once(trees.all_finite)
