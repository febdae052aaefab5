"""Which release up to 0.6.0 began the run in a folder, so that a driver can keep that release's defaults.

Their checkpoints do not say so. Later changes of an algorithm belong in `core/checkpoints/_revisions.py`.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from ..core.algorithms.solver import Solver
from ..core.checkpoints._revisions import revision_of_run
from ..core.checkpoints.checkpoint import Checkpoint
from ..core.checkpoints.saved_run import STAGED_HEADER_FIELD
from ..core.running._job import current_job

__all__ = ["PHASE_RETRIEVAL_IDENTITY", "first_format", "stored_step_size"]

# Checkpoints of `phase_retrieval` know `method="auto"` by the name that the default had up to 0.6.0.
PHASE_RETRIEVAL_IDENTITY = {"method": "truncated-amplitude"}

_EARLY_FORMATS = (1, 2)  # of the checkpoints of releases whose drivers did not rescale the data


def stored_step_size(checkpoint: Checkpoint | str | Path | None) -> float | None:
    """Read the solver's `step_size` from the newest checkpoint of a folder. Return None if there is no such number."""
    saved = None if checkpoint is None else Checkpoint.of(checkpoint).load()
    if saved is None:
        return None
    for path, text in saved.about.get("settings", {}).items():
        if path.endswith((".step_size", ".server.optimizer.numbers.'learning_rate'")):
            with contextlib.suppress(ValueError):
                return float(text)
    return None


def stored_start_norm(checkpoint: Checkpoint | str | Path | None) -> float:
    """Read the norm of the first array of a stored run's initial point: 0 for a new run, and ∞ if it was not stored."""
    saved = None if checkpoint is None else Checkpoint.of(checkpoint).load()
    if saved is None:
        return 0.0
    return next((norm for _, norm, _ in saved.about.get("summaries", {}).get("x0", ())), float("inf"))


def has_stored_field(checkpoint: Checkpoint | str | Path | None, field: str) -> bool:
    """Tell whether the newest checkpoint of a folder has an array in a field of this name."""
    saved = None if checkpoint is None else Checkpoint.of(checkpoint).load()
    return saved is not None and any(f".{field}" in path for path in saved.arrays)


def has_first_revision(algorithm: str, checkpoint: Checkpoint | str | Path | None) -> bool:
    """Tell whether a folder has a run that began with the algorithm's first revision."""
    saved = None if checkpoint is None else Checkpoint.of(checkpoint).load()
    return revision_of_run(algorithm, saved) == 1


def is_legacy_checkpoint(checkpoint: Checkpoint | str | Path | None) -> bool:
    """Tell whether the run began in a release up to 0.3.0, whose drivers made one attempt in the user's variables."""
    saved = None if checkpoint is None else Checkpoint.of(checkpoint).load()
    return saved is not None and STAGED_HEADER_FIELD not in saved.about


def is_resuming_legacy_run() -> bool:
    """Apply `is_legacy_checkpoint` to the current call's checkpoint, for code that does not see its options."""
    with current_job() as job:
        return is_legacy_checkpoint(job.options.get("checkpoint"))


def with_defaults_of_run(solver: Solver, checkpoint: Checkpoint | str | Path | None) -> Solver:
    """Return the solver with the defaults that the run in a folder began with, where these have changed since."""
    # Reading a large checkpoint is slow, and most solvers have kept their defaults.
    kind = type(solver)
    if kind.as_released is Solver.as_released and kind.with_stored_defaults is Solver.with_stored_defaults:
        return solver

    saved = None if checkpoint is None else Checkpoint.of(checkpoint).load()
    if saved is None:
        return solver
    if STAGED_HEADER_FIELD not in saved.about:
        solver = solver.as_released()
    return solver.with_stored_defaults(saved.about.get("settings", {}))


def first_format(checkpoint: Checkpoint | str | Path | None) -> int | None:
    """Record and return the file format in which a run began, if that is 1 or 2. Return None for any other run.

    A resumed run writes its checkpoints in the current format, so they do not show how the run began. This function
    therefore maintains an empty marker file in the checkpoint's folder, such as "began-in-format-1":
    - It creates the marker when it finds a checkpoint in an early format.
    - It deletes all markers when the folder has no checkpoint.
    """
    if checkpoint is None:
        return None
    checkpoint = Checkpoint.of(checkpoint)
    saved = checkpoint.load()
    markers = {number: Path(checkpoint.folder) / f"began-in-format-{number}" for number in _EARLY_FORMATS}

    # Failing to write is harmless: a read-only folder gets no further checkpoints either.
    if saved is None:
        with contextlib.suppress(OSError):
            for marker in markers.values():
                marker.unlink(missing_ok=True)  # left over from a deleted run
        return None
    if saved.format in markers:
        with contextlib.suppress(OSError):
            markers[saved.format].touch()

    for number, marker in markers.items():
        if saved.format == number or marker.exists():
            return number
    return None
