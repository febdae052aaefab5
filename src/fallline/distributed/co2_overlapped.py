"""CO2 in a loop in which a second thread exchanges the workers' changes during their local steps."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from pathlib import Path
from typing import cast

import equinox as eqx
import jax
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, PyTree

from ..core.algorithms.solver import Solver, init_solver_state, numbers_as_arrays
from ..core.arrays import trees
from ..core.checkpoints.array_file import read_arrays
from ..core.checkpoints.changed_runs import restart_solver_if_changed
from ..core.checkpoints.checkpoint import Checkpoint, restore_leaves
from ..core.checkpoints.run_identity import build_identity_header, has_same_settings
from ..core.errors import InputError, RunError, check_count, warn_user
from ..core.models.entry import from_jax, takes_modules
from ..core.objectives import model_state
from ..core.running._host_loop import HostLoop, ProgressView
from ..core.running._job import accepts_run_options
from ..core.running.hosts import ProcessTeam, is_sharded
from ..core.running.placement import constrain_shardings, move_data_to_device, shardings_of
from ..core.running.progress import Progress
from ..core.running.setup import RunSetup, prepare_run
from ..parts.column_causes import causes_in
from ..parts.tuning.tuned import Tuned
from .cluster.sharded import Sharded
from .co2 import CO2, CO2State

__all__ = ["co2_overlapped"]


@takes_modules("x0", functions=["problem"])
@accepts_run_options
def co2_overlapped(
    problem: Sharded,
    x0: PyTree,
    solver: CO2,
    *,
    rounds: int = 100,
    key: Array | int | None = None,
    checkpoint: Checkpoint | str | Path | None = None,
    callback: Callable[[Progress], object] | None = None,
    progress: bool | str = "auto",
    seconds: float | None = None,
) -> PyTree:
    """Run CO2 while a second thread does the exchange, so that a round takes the longer of computing and sending.

    The iterates are those of `minimize` with the same arguments, but there are no records. `checkpoint`, `callback`,
    `progress` and `seconds` are as there; since there is no status, a run that is stopped early warns.

    **Returns:** the model after the last exchange, in the form of `x0`. A PyTorch module runs in evaluation mode.

    **Raises:** `InputError` as `minimize`, and for another solver; `RunError` naming the workers who sent NaN. Without
    a step size it warns of columns whose units do not suit the default, since unlike `train` it does not rescale them.
    """
    if not (isinstance(solver, CO2) and solver.overlap):
        raise InputError("solver", got=trees.describe_array(solver), expected="co2(…) with overlap=True")
    check_count("rounds", rounds, 1)
    setup = prepare_run(problem, x0, solver, (), False, rounds, None, key, None, None)
    setup = restart_solver_if_changed(setup)
    if solver.tunable:
        setup = _with_default_step_size(setup, _read_settings(checkpoint))
    return from_jax(_OverlappedRun(setup).run(rounds, checkpoint))


class _OverlappedRun:
    """A run of CO2 whose rounds are driven from Python. `setup` has the checked problem, start and solver."""

    def __init__(self, setup: RunSetup):
        self._setup = setup
        self._problem = cast(Sharded, move_data_to_device(setup.problem))
        self._solver = cast(CO2, setup.solver)
        self._uses_float64 = jax.config.read("jax_enable_x64")
        self._shardings = shardings_of(setup.x)
        self._state = _begin_with_shardings(self._solver, self._problem, setup.x, self._shardings)

    @property
    def _rounds_taken(self) -> int:
        return int(self._state.rounds)

    def run(self, rounds: int, checkpoint: Checkpoint | str | Path | None) -> PyTree:
        """Take rounds until `rounds` are done, resuming from the checkpoint if it has a state. Return the final model.

        A second thread exchanges the workers' changes while this thread computes. `HostLoop` repeats the rounds, calls
        the user's callbacks, shows the progress and watches the time limit.
        """

        def has_rounds_left() -> bool:
            return self._rounds_taken < rounds

        processes = ProcessTeam((self._problem, self._setup.x))  # all processes that hold a part of these arrays
        with (
            ThreadPoolExecutor(1) as thread,
            HostLoop("co2", rounds, self._make_callback_view, hosts=processes) as loop,
        ):
            self._set_up_checkpoints(loop, checkpoint)
            loop.run(lambda: self._take_round(thread), has_rounds_left)
            loop.report_final_progress()
            if loop.stop_reason:
                warn_user(f"co2_overlapped was stopped after {self._rounds_taken} of {rounds} rounds")

            # The changes of the last round have not been sent yet.
            last_mean_change = self._solver.last_exchange(self._problem, self._state)
            self._advance(self._state, last_mean_change)
        return self._export_model()

    def _set_up_checkpoints(self, loop: HostLoop, checkpoint: Checkpoint | str | Path | None) -> None:
        """Let the loop save the state in checkpoints, and restore the latest saved state if there is one."""

        def save_state() -> None:
            loop.write(self._rounds_taken, self._state)

        manager = loop.enable_checkpoints(self._checkpoint_header, save_state)
        if manager is not None and checkpoint is not None:
            self._state = _resume(Checkpoint.of(checkpoint), manager.run_header, self._state, rounds=self._setup.steps)

    def _take_round(self, thread: Executor) -> None:
        """Take the local steps of a round, while `thread` exchanges the changes of the round before."""
        exchange = thread.submit(self._exchange, self._state)
        run_key = self._setup.settings.key
        round_key = None if run_key is None else jax.random.fold_in(run_key, self._rounds_taken + 1)
        computed = self._solver.compute(self._problem, self._state, round_key)
        self._advance(computed, exchange.result())

    def _exchange(self, state: CO2State) -> Array:
        """Return the mean of the workers' changes, once it has arrived."""
        with jax.enable_x64(self._uses_float64):  # each thread has its own setting
            return jax.block_until_ready(self._solver.exchange(self._problem, state))

    def _advance(self, computed: CO2State, mean: Array) -> None:
        """Replace the current state by `computed`, after applying the mean of the current state's changes to it.

        **Raises:** `RunError` if that mean is not finite. The message names the workers that are at fault.
        """
        if not np.isfinite(mean).all():
            cause = self._solver.cause(self._problem, self._state, key=None)
            raise RunError(f"CO2 diverged in round {self._rounds_taken}: {cause}")
        self._state = jax.block_until_ready(_apply_with_shardings(self._solver, computed, mean, self._shardings))

    def _make_callback_view(self) -> ProgressView:
        """Describe the current state to callbacks, which may read it after later rounds."""
        state = self._state
        rebuild = self._setup.rebuild
        return ProgressView(int(state.rounds), {}, lambda: rebuild(state.x), lambda: state, self._problem, self._solver)

    def _checkpoint_header(self) -> dict[str, PyTree]:
        return {**build_identity_header(self._setup), "kind": "co2_overlapped"}

    def _export_model(self) -> PyTree:
        """Return the common model in the form of the user's start, with its running statistics if it has any."""
        x = self._state.x
        rebuild = self._setup.rebuild
        statistics = self._problem.statistics(x) if model_state.has_running_statistics(rebuild) else None
        return model_state.with_statistics(rebuild(x), statistics)


def _with_default_step_size(setup: RunSetup, stored_settings: Mapping[str, str]) -> RunSetup:
    """Choose the step size of a run whose user has passed none, and warn of data for which it is not made."""
    _warn_of_column_scales(cast(Sharded, setup.problem), trees.real_dtype(setup.x))
    return dataclasses.replace(setup, solver=_tune_solver(setup, stored_settings))


def _warn_of_column_scales(problem: Sharded, dtype: DTypeLike) -> None:
    """Warn about columns of the data that spoil the default step size, for example by their scale.

    Only the rows on the first device of this process are examined. `dtype` is the precision of the run.
    """
    floating_arrays = [np.asarray(array) for array in _get_local_examples(problem) if trees.is_floating(array)]

    # Each cause is a sentence about columns that may spoil the training. The arrays need no conversion.
    incurable_causes, scaling_causes = causes_in(parts=[floating_arrays], convert=lambda parts: parts, dtype=dtype)
    for cause in incurable_causes:
        warn_user(f"data: {cause}")
    for cause in scaling_causes:
        warn_user(f"data: {cause}: standardize the columns, or use `train`")


def _get_local_examples(problem: Sharded) -> list[PyTree]:
    """Return the data arrays on the first device of this process, with one example in each row."""
    # The subclass `Clients` stores its examples in that form, as `rows`. It cannot be imported in this package.
    is_clients_problem = hasattr(problem, "rows")
    leaves = jax.tree.leaves(getattr(problem, "rows", problem.data))
    arrays = [leaf.addressable_data(0) if isinstance(leaf, jax.Array) else leaf for leaf in leaves]
    if is_clients_problem:
        return arrays

    # Merge the leading axes (workers, examples).
    return [array.reshape(-1, *array.shape[2:]) for array in map(np.asarray, arrays) if array.ndim > 1]


def _tune_solver(setup: RunSetup, stored_settings: Mapping[str, str]) -> Solver:
    """Return the solver with the step size that `minimize` would choose by short trials of SGD.

    If a step size is stored, that one is used instead, so that a resumed run continues as it began. Where no
    trials are possible or needed, the solver is returned unchanged.
    """
    solver = cast(CO2, setup.solver)
    has_sharded_arrays = any(map(is_sharded, jax.tree.leaves((setup.problem, setup.x))))
    if jax.process_count() > 1 or has_sharded_arrays:  # the trials run only on one device
        return solver

    # This call runs the trials, and wraps the solver in a `Tuned` object. A stable default needs no wrapper.
    wrapper = solver.tuned(setup.problem, setup.x)
    if not isinstance(wrapper, Tuned):
        return solver

    stored_step_size = stored_settings.get(".step_size")
    if stored_step_size is None:
        apply_trial_step_size = wrapper.tuning.solver
        return apply_trial_step_size(solver)

    # A run holds the solver's numbers as arrays in the model's precision, so the stored number is converted too.
    resumed_solver = solver.with_step_size(float(stored_step_size))
    return numbers_as_arrays(resumed_solver, trees.real_dtype(setup.x))


def _read_settings(checkpoint: Checkpoint | str | Path | None) -> Mapping[str, str]:
    """Return the solver's settings in the newest file of a checkpoint, as texts. A new run has none."""
    files = [] if checkpoint is None else Checkpoint.of(checkpoint).files()
    if not files:
        return {}
    _, header = read_arrays(files[-1])
    return header.get("settings", {})


@eqx.filter_jit
def _begin_with_shardings(solver: CO2, problem: Sharded, x: PyTree, shardings: PyTree) -> CO2State:
    """Return the initial state, with the model divided among the devices as the user's start is."""
    return constrain_shardings(init_solver_state(solver, problem, x, None), shardings)


@eqx.filter_jit
def _apply_with_shardings(solver: CO2, state: CO2State, mean: Array, shardings: PyTree) -> CO2State:
    """Take the outer step, and keep the model divided among the devices as it was."""
    return constrain_shardings(solver.apply(state, mean), shardings)


def _resume(checkpoint: Checkpoint, header: Mapping[str, PyTree], state: CO2State, rounds: int) -> CO2State:
    """Return the state in the newest file of a checkpoint, or the initial `state` if there is no file.

    `header` identifies the current run, and must agree with the header in the file.

    **Raises:** `InputError` for a checkpoint of another run, or of more rounds than `rounds`.
    """
    files = checkpoint.files()
    if not files:
        return state
    arrays, stored_header = read_arrays(files[-1])

    difference = _find_differing_entry(stored_header, header)
    if difference is not None:
        expected = f"a folder of the same run; it differs in: {difference}"
        raise InputError("checkpoint", got=checkpoint.folder, expected=expected)

    stored_state = restore_leaves(arrays, state)
    rounds_taken = int(stored_state.rounds)
    if rounds_taken > rounds:
        expected = f"at least {rounds_taken}, the rounds already taken in the checkpoint"
        raise InputError("rounds", got=rounds, expected=expected)
    return stored_state


def _find_differing_entry(stored_header: Mapping[str, PyTree], header: Mapping[str, PyTree]) -> str | None:
    """Return the name of the first entry in which a checkpoint's header differs from the run's header, or None."""
    # The entry "problem" depends on the versions of the software. Across versions, only the "summaries" of the data
    # can be compared.
    has_same_software = stored_header.get("software") == header["software"]
    problem_entry = "problem" if has_same_software else "summaries"
    for name in ("kind", "start", "key", "settings", problem_entry):
        if name == "settings":
            is_same = has_same_settings(stored_header, header)
        else:
            is_same = stored_header.get(name) == header[name]
        if not is_same:
            return name
    return None
