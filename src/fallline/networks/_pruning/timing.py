"""Time two PyTorch models against each other, also on a machine that has other work."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

import numpy as np

from ...core.models.tensors import import_torch
from ...core.models.torch_random import preserving_random_state
from .network import Model
from .torch_runner import BatchRunner

_MIN_TIMED_SECONDS = 0.03  # seconds; a faster model is called repeatedly, since some clocks tick only every 16 ms

# A fast model gets further rounds, which cost little and make it likely that each batch has an undisturbed one.
_MIN_SECONDS_PER_ROUND = 2.0  # seconds for each round that is asked for
_MAX_ROUNDS = 10


def measure_speedup(runner: BatchRunner, dense: Model, pruned: Model, batches: Sequence[int], min_rounds: int) -> float:
    """Return the running time of the dense model divided by that of the pruned model, on the given batches.

    The models take turns for at least `min_rounds` rounds, and fast models get more rounds. For each model and batch,
    the shortest time counts, since other work on the machine can only add to a time.
    """
    torch = import_torch()
    device = next(dense.parameters()).device

    # With a single thread, the thread's CPU time excludes the moments in which another process uses the core.
    is_one_thread = device.type == "cpu" and torch.get_num_threads() == 1
    clock = time.thread_time if is_one_thread else time.perf_counter

    best_seconds = np.full((2, len(batches)), np.inf)
    min_duration = min_rounds * _MIN_SECONDS_PER_ROUND
    start = clock()
    with torch.no_grad(), preserving_random_state(0):
        for finished_rounds in range(1, max(min_rounds, _MAX_ROUNDS) + 1):
            for batch_index, batch in enumerate(batches):
                for model_index, model in enumerate((dense, pruned)):
                    seconds = _time_forward_pass(runner, model, batch, clock)
                    best_seconds[model_index, batch_index] = min(best_seconds[model_index, batch_index], seconds)
            if finished_rounds >= min_rounds and clock() - start >= min_duration:
                break
    dense_seconds, pruned_seconds = best_seconds.sum(axis=1)
    return float(dense_seconds / pruned_seconds)


def _time_forward_pass(runner: BatchRunner, model: Model, batch: int, clock: Callable[[], float]) -> float:
    """Return the mean seconds of a forward pass on the batch with this number, as read from `clock`.

    The pass is repeated until `_MIN_TIMED_SECONDS` seconds have accumulated, since some clocks tick coarsely.
    """
    device = next(model.parameters()).device
    elapsed = 0.0
    calls = 0
    while elapsed < _MIN_TIMED_SECONDS:
        args, kwargs = runner.make_call_arguments(model, batch)  # anew, since a model may change its inputs

        # An accelerator works asynchronously, so its queue must be empty at both readings of the clock.
        _synchronize_device(device)
        start = clock()
        model(*args, **kwargs)
        _synchronize_device(device)
        elapsed += clock() - start
        calls += 1
    return elapsed / calls


def _synchronize_device(device: Model) -> None:
    """Wait until an accelerator has done the work in its queue."""
    if device.type != "cpu":
        import_torch().accelerator.synchronize(device)
