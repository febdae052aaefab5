"""Cut a run into chunks of about a third of a second, whatever a step costs."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from ..results.history import History
from .progress import compile_clock

__all__ = ["CHUNK_SECONDS", "MAX_RECORDS_PER_CHUNK", "ChunkPace", "get_chunk_pace", "iterate_chunks"]

CHUNK_SECONDS = 0.35  # short enough for Ctrl-C and a progress bar, and long enough to hide the cost of a call
MAX_RECORDS_PER_CHUNK = 1024  # records that one chunk can hold
_MAX_GROWTH = 100  # from one chunk's length to the next, since the time of a very short chunk is unreliable


class ChunkPace:
    """The speed of a compiled program.

    `seconds_per_step` is the time of one step in its last chunk, or None before the first. `chunk_steps` is the next
    chunk's length.
    """

    seconds_per_step: float | None = None
    chunk_steps: int = 1

    def plan_first_chunk(self) -> None:
        """Set the length of a run's first chunk by what is known of earlier runs."""
        self.chunk_steps = 1 if self.seconds_per_step is None else max(1, int(CHUNK_SECONDS / self.seconds_per_step))


@functools.lru_cache(maxsize=256)
def get_chunk_pace(*program: Any) -> ChunkPace:
    """The `ChunkPace` of a compiled program, known by its static parts and shapes, and shared by all of its runs."""
    return ChunkPace()


def iterate_chunks(
    advance: Callable[[int, int], tuple[int, np.ndarray]],
    step: int,
    steps: int,
    every: int,
    max_rows: int,
    history: History,
    pace: ChunkPace,
) -> Iterator[int]:
    """Continue a run in chunks until it has taken `steps` steps, and yield the step reached after each chunk.

    **Arguments:**
    - `advance(end_step, first_record_number)`: runs the compiled loop up to `end_step`, or until the run ends. It
      returns the step reached, and an array that begins with the chunk's records.
    - `step`: the number of steps taken so far.
    - `every`: the number of steps between two records. Record number k belongs to step k · every.
    - `max_rows`: the number of records that a chunk can hold.
    - `history`: collects the records.
    - `pace`: holds the length of the next chunk, which the caller may change between two chunks.
    """
    while step < steps:
        last_record_number = step // every
        desired_end_step = min(steps, step + pace.chunk_steps)
        end_step = _choose_end_step(step, desired_end_step, every=every, max_records=max_rows)

        # The duration of the chunk excludes the time that JAX spends compiling.
        began = time.perf_counter() - compile_clock.seconds
        reached_step, records = advance(end_step, last_record_number + 1)
        duration = time.perf_counter() - compile_clock.seconds - began

        num_new_records = reached_step // every - last_record_number
        history.extend(records[:num_new_records])
        _update_pace(pace, duration, steps_taken=reached_step - step)
        step = reached_step
        yield step


def _choose_end_step(start_step: int, desired_end_step: int, *, every: int, max_records: int) -> int:
    """Choose the last step of a chunk that can hold `max_records` records. Record k belongs to step k · every."""
    # The chunk must end before the first record that does not fit.
    first_record = start_step // every + 1
    first_excess_record = first_record + max_records
    end_step = min(desired_end_step, first_excess_record * every - 1)

    # If possible, round down to a recorded step, whose point has been evaluated.
    rounded_end_step = end_step // every * every
    return rounded_end_step if rounded_end_step > start_step else end_step


def _update_pace(pace: ChunkPace, duration: float, steps_taken: int) -> None:
    """Size the next chunk to last about `CHUNK_SECONDS`, given the duration of the last chunk in seconds."""
    pace.seconds_per_step = max(duration, 1e-9) / max(1, steps_taken)
    ideal_steps = int(CHUNK_SECONDS / pace.seconds_per_step)

    pace.chunk_steps = max(1, min(_MAX_GROWTH * pace.chunk_steps, ideal_steps))
