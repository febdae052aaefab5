"""The `Status` of an iteration that a method runs itself, and progress and Ctrl-C for one that runs on the host."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from typing import Any

import jax.numpy as jnp
import numpy as np

from ..core.errors import is_traced
from ..core.progress import Bar, interruptible
from ..core.status import OWN_TEST, Ending, Status

__all__ = ["converged_if", "ended", "flag", "in_chunks", "watched"]


def ended(solver: str, ending: Ending, steps: Any, cause: str = "") -> Status:
    """The status of a run that ended so after this many steps."""
    return Status(np.int32(ending), np.int32(steps), np.int32(OWN_TEST), solver=solver, cause=cause)


def converged_if(solver: str, is_met: Any, steps: Any, otherwise: Ending = Ending.STEP_LIMIT) -> Status:
    """The status of a run with a test of its final point. It can be used inside `jit`, and for a batch."""
    if not is_traced((is_met, steps)) and not np.ndim(is_met):
        return ended(solver, Ending.CONVERGED if is_met else otherwise, steps)
    code = jnp.where(is_met, int(Ending.CONVERGED), int(otherwise)).astype(jnp.int32)
    return Status(code, jnp.asarray(steps, jnp.int32), jnp.full_like(code, OWN_TEST), solver=solver)


def flag(value: Any) -> Any:
    """A Python bool, unless the value is traced or a batch."""
    return value if is_traced(value) or np.ndim(value) else bool(value)


@contextmanager
def watched(label: str, steps: int) -> Generator[Callable[[int, str], bool]]:
    """Give `report(step, words)`, which shows progress in a terminal and says whether Ctrl-C was pressed."""
    with interruptible() as interrupted, closing(Bar(label, steps, "auto")) as bar:

        def report(step: int, words: str) -> bool:
            bar.update(step, words)
            return interrupted()

        yield report


def in_chunks(label: str, steps: int, size: int, advance: Callable[[int], tuple[bool, str]]) -> bool:
    """Run a compiled loop `size` steps at a time, with progress in between. Returns whether Ctrl-C ended it.

    `advance(limit)` continues to that step, and returns whether the loop has ended by itself, and words for the
    progress.
    """
    with watched(label, steps) as report:
        for limit in range(size, steps + size, size):
            has_ended, words = advance(min(limit, steps))
            if has_ended or limit >= steps:
                return False
            if report(limit, words):
                return True
    return False
